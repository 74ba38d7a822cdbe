//! The owner of an abstract Unix socket name, from `sock_diag(7)`.
//!
//! Unlike `SO_PEERCRED` this works for datagram sockets, and needs no answer from the owner.

use super::netlink::{attribute, dump};
use rustix::io::Errno;
use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{AddressFamily, SocketType};
use std::io::{self, ErrorKind};
use zerocopy::{FromBytes, Immutable, IntoBytes};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `UDIAG_SHOW_NAME | UDIAG_SHOW_UID`.
const SHOW_NAME_AND_UID: u32 = 0x41;
const UNIX_DIAG_NAME: u16 = 0;
const UNIX_DIAG_UID: u16 = 7;
/// Size of `struct unix_diag_msg`, whose second byte is the socket's type.
const RECORD_BYTES: usize = 16;

/// `struct unix_diag_req`.
#[derive(Default, Immutable, IntoBytes)]
#[repr(C)]
struct Request {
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
    let request = Request {
        family: AddressFamily::UNIX.as_raw() as u8,
        states: u32::MAX,
        show: SHOW_NAME_AND_UID,
        ..Request::default()
    };
    let address = [b"\0", name.as_bytes()].concat();
    let mut found = None;
    dump(Some(SOCK_DIAG), SOCK_DIAG_BY_FAMILY, request.as_bytes(), |record| {
        let is_datagram = record.get(1) == Some(&(SocketType::DGRAM.as_raw() as u8));
        if is_datagram && attribute(record, RECORD_BYTES, UNIX_DIAG_NAME) == Some(&address) {
            found = Some(owner(record));
        }
    })?;
    found.transpose()
}

/// The user in a socket's record.
fn owner(record: &[u8]) -> io::Result<u32> {
    let uid = attribute(record, RECORD_BYTES, UNIX_DIAG_UID).ok_or(Errno::NOTSUP)?;
    Ok(u32::read_from_bytes(uid).map_err(|_| ErrorKind::InvalidData)?)
}
