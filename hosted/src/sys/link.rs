//! The state of the network interface that has an address, from `rtnetlink(7)`.

use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::net::{bind, recv, send, socket_with};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use zerocopy::{FromBytes, Immutable, IntoBytes};

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const RTM_GETLINK: u16 = 18;
const RTM_GETADDR: u16 = 22;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
/// `RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR`.
const CHANGES: u32 = 0x111;
/// `IFF_UP | IFF_RUNNING`: enabled, and operational with a carrier.
const OPERATIONAL: u32 = 0x41;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
/// Size of `struct ifaddrmsg`.
const ADDRESS_BYTES: usize = 8;
/// Size of `struct ifinfomsg`.
const LINK_BYTES: usize = 16;
/// The kernel puts at most this much into one datagram of a dump.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;

/// `struct nlmsghdr`.
#[derive(Default, FromBytes, Immutable, IntoBytes)]
#[repr(C)]
struct Header {
    len: u32,
    kind: u16,
    flags: u16,
    seq: u32,
    port: u32,
}

fn open() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?)
}

/// Notifications of changes to interfaces and their addresses.
#[derive(Debug)]
pub struct Changes(OwnedFd);

impl Changes {
    /// Subscribes to the changes in this network namespace.
    ///
    /// # Errors
    ///
    /// If a sandbox forbids netlink sockets.
    pub fn subscribe() -> io::Result<Changes> {
        let socket = open()?;
        bind(&socket, &SocketAddrNetlink::new(0, CHANGES))?;
        Ok(Changes(socket))
    }

    /// Waits for a change, and discards all notifications so far.
    ///
    /// # Errors
    ///
    /// If the socket cannot be read.
    pub fn wait(&self) -> io::Result<()> {
        let mut flags = RecvFlags::empty();
        loop {
            match recv(&self.0, &mut [0; 1][..], flags) {
                // NOBUFS: notifications were lost.
                Ok(_) | Err(Errno::NOBUFS) => flags = RecvFlags::DONTWAIT,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Whether an interface with this address is operational. `None` if no interface has it.
///
/// # Errors
///
/// If a sandbox forbids netlink sockets.
pub fn is_up(address: IpAddr) -> io::Result<Option<bool>> {
    let octets = match address.to_canonical() {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let mut interfaces = Vec::new();
    dump(RTM_GETADDR, ADDRESS_BYTES, |body| {
        // On a point-to-point link, `IFA_ADDRESS` is the peer's.
        let own = attribute(body, IFA_LOCAL).or_else(|| attribute(body, IFA_ADDRESS));
        if let Ok(([_, index], _)) = <[u32; 2]>::read_from_prefix(body)
            && own == Some(&octets[..])
        {
            interfaces.push(index);
        }
    })?;
    if interfaces.is_empty() {
        return Ok(None);
    }
    let mut is_up = false;
    dump(RTM_GETLINK, LINK_BYTES, |body| {
        if let Ok(([_, index, flags], _)) = <[u32; 3]>::read_from_prefix(body) {
            is_up |= interfaces.contains(&index) && flags & OPERATIONAL == OPERATIONAL;
        }
    })?;
    Ok(Some(is_up))
}

/// Requests all records of a kind, whose fixed part has `bytes`, and passes each to `visit`.
fn dump(kind: u16, bytes: usize, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let socket = open()?;
    let len = size_of::<Header>() + bytes;
    let header = Header { len: len as u32, kind, flags: DUMP, ..Header::default() };
    let mut request = header.as_bytes().to_vec();
    request.resize(len, 0);
    send(&socket, &request, SendFlags::empty())?;
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let (len, _) = recv(&socket, &mut datagram[..], RecvFlags::empty())?;
        let mut rest = &datagram[..len];
        while let Ok((header, _)) = Header::read_from_prefix(rest) {
            let len = header.len as usize;
            let body = rest.get(size_of::<Header>()..len).ok_or(ErrorKind::InvalidData)?;
            if matches!(header.kind, NLMSG_DONE | NLMSG_ERROR) {
                return match i32::read_from_prefix(body) {
                    Ok((0, _)) => Ok(()),
                    Ok((error, _)) => Err(io::Error::from_raw_os_error(error.saturating_neg())),
                    Err(_) => Err(ErrorKind::InvalidData.into()),
                };
            }
            visit(body);
            rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// The value of one of the attributes that follow an address record.
fn attribute(body: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut rest = body.get(ADDRESS_BYTES..)?;
    loop {
        let ([len, kind], _) = <[u16; 2]>::read_from_prefix(rest).ok()?;
        let value = rest.get(4..usize::from(len))?;
        if kind == wanted {
            return Some(value);
        }
        rest = rest.get(usize::from(len).next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::is_up;
    use std::net::Ipv4Addr;

    #[test]
    fn loopback_is_up_and_a_foreign_address_is_unknown() {
        assert_eq!(is_up(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into()).unwrap(), Some(true));
        assert_eq!(is_up(Ipv4Addr::BROADCAST.into()).unwrap(), None);
    }
}
