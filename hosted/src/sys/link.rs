//! The state of the network interface that has an address, from `rtnetlink(7)`.

use super::netlink::{attribute, dump, open};
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{RecvFlags, bind, recv};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use zerocopy::FromBytes;

const RTM_GETLINK: u16 = 18;
const RTM_GETADDR: u16 = 22;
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
        let socket = open(None)?;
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
    dump(None, RTM_GETADDR, &[0; ADDRESS_BYTES], |body| {
        // On a point-to-point link, `IFA_ADDRESS` is the peer's.
        let own = [IFA_LOCAL, IFA_ADDRESS]
            .into_iter()
            .find_map(|kind| attribute(body, ADDRESS_BYTES, kind));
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
    dump(None, RTM_GETLINK, &[0; LINK_BYTES], |body| {
        if let Ok(([_, index, flags], _)) = <[u32; 3]>::read_from_prefix(body) {
            is_up |= interfaces.contains(&index) && flags & OPERATIONAL == OPERATIONAL;
        }
    })?;
    Ok(Some(is_up))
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
