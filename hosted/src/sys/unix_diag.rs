//! The owner of an abstract Unix socket name, from `sock_diag(7)`.
//!
//! Unlike `SO_PEERCRED` this works for datagram sockets, and needs no answer from the owner.

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use rustix::net::{recv, send, socket_with};
use std::io::{self, ErrorKind};
use zerocopy::{FromBytes, Immutable, IntoBytes};

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
/// `UDIAG_SHOW_NAME | UDIAG_SHOW_UID`.
const SHOW_NAME_AND_UID: u32 = 0x41;
const UNIX_DIAG_NAME: u16 = 0;
const UNIX_DIAG_UID: u16 = 7;
/// Size of `struct unix_diag_msg`, whose second byte is the socket's type.
const RECORD_BYTES: usize = 16;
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

/// A header and `struct unix_diag_req`.
#[derive(Default, Immutable, IntoBytes)]
#[repr(C)]
struct Request {
    header: Header,
    family: u8,
    protocol: u8,
    padding: u16,
    states: u32,
    ino: u32,
    show: u32,
    cookie: [u32; 2],
}

/// The user whose datagram socket has this abstract name in this network namespace, if any.
///
/// # Errors
///
/// If the kernel lacks `CONFIG_UNIX_DIAG`, or a sandbox forbids netlink sockets.
pub fn datagram_owner(name: &str) -> io::Result<Option<u32>> {
    let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::SOCK_DIAG));
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    let len = size_of::<Request>() as u32;
    let request = Request {
        header: Header { len, kind: SOCK_DIAG_BY_FAMILY, flags: DUMP, ..Header::default() },
        family: AddressFamily::UNIX.as_raw() as u8,
        states: u32::MAX,
        show: SHOW_NAME_AND_UID,
        ..Request::default()
    };
    send(&socket, request.as_bytes(), SendFlags::empty())?;
    let address = [b"\0", name.as_bytes()].concat();
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let (len, _) = recv(&socket, &mut datagram[..], RecvFlags::empty())?;
        let mut rest = &datagram[..len];
        while let Ok((header, _)) = Header::read_from_prefix(rest) {
            let len = header.len as usize;
            let body = rest.get(size_of::<Header>()..len).ok_or(ErrorKind::InvalidData)?;
            if matches!(header.kind, NLMSG_DONE | NLMSG_ERROR) {
                return match i32::read_from_prefix(body) {
                    Ok((0, _)) => Ok(None),
                    Ok((error, _)) => Err(io::Error::from_raw_os_error(error.saturating_neg())),
                    Err(_) => Err(ErrorKind::InvalidData.into()),
                };
            }
            let is_datagram = body.get(1) == Some(&(SocketType::DGRAM.as_raw() as u8));
            if is_datagram && attribute(body, UNIX_DIAG_NAME) == Some(&address) {
                let uid = attribute(body, UNIX_DIAG_UID).ok_or(Errno::NOTSUP)?;
                return Ok(Some(u32::read_from_bytes(uid).map_err(|_| ErrorKind::InvalidData)?));
            }
            rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// The value of one of the netlink attributes that follow a socket's record.
fn attribute(body: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut rest = body.get(RECORD_BYTES..)?;
    loop {
        let ([len, kind], _) = <[u16; 2]>::read_from_prefix(rest).ok()?;
        let value = rest.get(4..usize::from(len))?;
        if kind == wanted {
            return Some(value);
        }
        rest = rest.get(usize::from(len).next_multiple_of(4)..)?;
    }
}
