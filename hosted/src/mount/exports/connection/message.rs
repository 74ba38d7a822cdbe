//! The messages of vhost-user, as QEMU's `docs/interop/vhost-user.rst` specifies them.
//!
//! The handler of the crate `vhost` is not used. It blocks on half a message, answers each message
//! as it reads it, and has state that cannot pass to another process.
//!
//! # Invariants
//!
//! * No call blocks. A peer that does not read its replies loses the connection.

use crate::sys::bundle::Fd;
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendFlags, recvmsg, send,
};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use vhost::vhost_user::message::{FrontendReq, VhostUserHeaderFlag as Flag};
use zerocopy::{FromBytes, IntoBytes};

/// The header has three 32-bit words: the request, the flags and the size of the body.
const HEADER_BYTES: usize = 12;
const BODY_BYTES_MAX: usize = 4096;
const FILES_MAX: usize = 32;
const VERSION: u32 = 1;

/// A message of the peer, as far as it has arrived.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Message {
    bytes: Vec<u8>,
    pub(super) files: Vec<Fd>,
}

/// The error for a message that breaks the protocol.
pub(super) fn malformed() -> io::Error {
    io::Error::other("a message is malformed")
}

impl Message {
    /// The header, or zeros until all of it has arrived.
    fn header(&self) -> [u32; 3] {
        FromBytes::read_from_prefix(&self.bytes).map_or([0; 3], |(header, _)| header)
    }

    fn bytes_missing(&self) -> usize {
        HEADER_BYTES + self.header()[2] as usize - self.bytes.len()
    }

    pub(super) fn is_whole(&self) -> bool {
        self.bytes_missing() == 0
    }

    /// Reads until it is whole, or the socket is empty.
    pub(super) fn receive(&mut self, socket: impl AsFd) -> io::Result<()> {
        while !self.is_whole() {
            // Only this message is read, so that the descriptors that arrive are its own.
            let mut bytes = [0; BODY_BYTES_MAX];
            let room = bytes.get_mut(..self.bytes_missing()).ok_or_else(malformed)?;
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
            let got = match recvmsg(&socket, &mut [IoSliceMut::new(room)], &mut control, flags) {
                Err(Errno::AGAIN) => break,
                Ok(got) if got.bytes == 0 => return Err(ErrorKind::ConnectionReset.into()),
                got => got?,
            };

            self.bytes.extend_from_slice(&room[..got.bytes]);
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(files) = message {
                    self.files.extend(files.map(Fd));
                }
            }
            if got.flags.contains(ReturnFlags::CTRUNC) || self.files.len() > FILES_MAX {
                return Err(io::Error::other("a message has too many descriptors"));
            }
        }
        Ok(())
    }

    /// What a whole message asks for.
    pub(super) fn request(&self) -> io::Result<FrontendReq> {
        let [code, flags, _] = self.header();
        let is_valid = self.is_whole() && flags & !Flag::NEED_REPLY.bits() == VERSION;
        if !is_valid {
            return Err(malformed());
        }
        FrontendReq::try_from(code).map_err(|_| malformed())
    }

    /// The field of the body at this offset.
    pub(super) fn field<T: FromBytes>(&self, at: usize) -> io::Result<T> {
        let rest = self.bytes.get(HEADER_BYTES + at..).ok_or_else(malformed)?;
        T::read_from_prefix(rest).map(|(field, _)| field).map_err(|_| malformed())
    }

    pub(super) fn body(&self) -> &[u8] {
        &self.bytes[HEADER_BYTES..]
    }

    /// Takes the next descriptor.
    pub(super) fn file(&mut self) -> io::Result<Fd> {
        if self.files.is_empty() {
            return Err(malformed());
        }
        Ok(self.files.remove(0))
    }

    /// Whether the peer wants an acknowledgement, if the request has no reply of its own.
    pub(super) fn needs_reply(&self) -> bool {
        self.header()[1] & Flag::NEED_REPLY.bits() != 0
    }

    pub(super) fn reply(&self, socket: impl AsFd, body: &[u8]) -> io::Result<()> {
        send_message(socket, self.header()[0], Flag::REPLY.bits(), body)
    }
}

/// Sends a message whole, or fails.
pub(super) fn send_message(to: impl AsFd, code: u32, flags: u32, body: &[u8]) -> io::Result<()> {
    let header = [code, VERSION | flags, body.len() as u32];
    let bytes = [header.as_bytes(), body].concat();

    let sent = send(to, &bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?;
    if sent != bytes.len() {
        return Err(ErrorKind::WriteZero.into());
    }
    Ok(())
}
