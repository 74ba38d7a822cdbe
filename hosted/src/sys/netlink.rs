//! Dump requests and attributes of `netlink(7)`.

use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::net::{recv, send, socket_with};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use zerocopy::{FromBytes, Immutable, IntoBytes};

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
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

/// Opens a socket for a netlink protocol; `None` is `NETLINK_ROUTE`.
pub(super) fn open(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?)
}

/// Requests all records of a kind, and passes each to `visit` without its header.
pub(super) fn dump(
    protocol: Option<Protocol>,
    kind: u16,
    request: &[u8],
    mut visit: impl FnMut(&[u8]),
) -> io::Result<()> {
    let socket = open(protocol)?;
    let len = (size_of::<Header>() + request.len()) as u32;
    let header = Header { len, kind, flags: DUMP, ..Header::default() };
    send(&socket, &[header.as_bytes(), request].concat(), SendFlags::empty())?;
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

/// The value of one of the attributes that follow the first `fixed_bytes` of a record.
pub(super) fn attribute(record: &[u8], fixed_bytes: usize, wanted: u16) -> Option<&[u8]> {
    let mut rest = record.get(fixed_bytes..)?;
    loop {
        let ([len, kind], _) = <[u16; 2]>::read_from_prefix(rest).ok()?;
        let value = rest.get(4..usize::from(len))?;
        if kind == wanted {
            return Some(value);
        }
        rest = rest.get(usize::from(len).next_multiple_of(4)..)?;
    }
}
