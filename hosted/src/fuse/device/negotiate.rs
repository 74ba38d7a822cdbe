//! FUSE_INIT: negotiation of the protocol version and flags. [`fuse`](crate::fuse) gives the reason
//! for each flag.

use super::{Delivery, Device};
use crate::fuse::buffer::BUFFER_BYTES;
use crate::fuse::wire::{InHeader, InitIn, InitOut, init, opcode};
use rustix::io::Errno;
use std::io::{self, IoSlice};
use std::sync::atomic::Ordering;
use zerocopy::{FromBytes, IntoBytes};

/// Limits for background requests (readahead, write-back) in flight. Above `CONGESTION` the kernel
/// defers those that it can. Above `BACKGROUND` it would defer all, although those in flight may
/// wait for a lock that waits for the deferred ones.
const BACKGROUND: u16 = u16::MAX;
const CONGESTION: u16 = 384;

/// The protocol version implemented here.
const MAJOR: u32 = 7;
const MINOR: u32 = 41;
/// The version of Linux 6.16, which writes pages back without copying them.
const MINOR_WITHOUT_COPIES: u32 = 44;

const OTHER_PROTOCOL: &str = "the kernel does not use FUSE protocol version 7";

/// Required flags. Linux 5.11 has them all.
const NEEDED: u64 = init::ATOMIC_O_TRUNC
    | init::BIG_WRITES
    | init::DONT_MASK
    | init::PARALLEL_DIROPS
    | init::MAX_PAGES
    | init::HANDLE_KILLPRIV_V2;

/// Flags that are used if the kernel offers them.
pub(super) const WANTED: u64 = NEEDED
    | init::ASYNC_READ
    | init::ASYNC_DIO
    | init::EXPORT_SUPPORT
    | init::DO_READDIRPLUS
    | init::CACHE_SYMLINKS
    | init::ABORT_ERROR
    | init::INIT_EXT
    | init::HAS_EXPIRE_ONLY
    | init::HAS_RESEND
    | init::DIRECT_IO_ALLOW_MMAP;

/// Additional flags for cluster-wide file locks.
pub(super) const LOCKS: u64 = init::POSIX_LOCKS | init::FLOCK_LOCKS;

/// Reads and answers FUSE_INIT. Returns the negotiated flags.
pub(super) fn negotiate_init(device: &Device, wanted: u64) -> io::Result<u64> {
    let mut message = vec![0; 2 * BUFFER_BYTES];
    let len = loop {
        match rustix::io::read(&device.fd, &mut message) {
            Err(Errno::INTR) => {}
            result => break result?,
        }
    };
    let unsupported = |what: &str| io::Error::new(io::ErrorKind::Unsupported, what.to_owned());
    let (header, body) = InHeader::read_from_prefix(&message[..len])
        .map_err(|_| unsupported("the kernel's first FUSE message is too short"))?;
    let reply = match header.opcode {
        opcode::INIT => init_reply(body, rustix::param::page_size(), wanted),
        _ => Err(OTHER_PROTOCOL),
    };
    let reply = reply.map_err(|what| {
        let _ = device.refuse(header.unique, Errno::PROTO);
        unsupported(what)
    })?;
    let copies =
        InitIn::read_from_prefix(body).is_ok_and(|(at, _)| at.minor < MINOR_WITHOUT_COPIES);
    device.writes_back_copies.store(copies, Ordering::Relaxed);
    match device.write_reply(header.unique, 0, &[IoSlice::new(reply.as_bytes())]) {
        Delivery::Done => Ok(u64::from(reply.flags) | u64::from(reply.flags2) << 32),
        Delivery::Gone => Err(unsupported("the kernel ended the connection")),
    }
}

/// The reply to an INIT body, or the reason why the kernel is unsupported.
fn init_reply(offer: &[u8], page_bytes: usize, wanted: u64) -> Result<InitOut, &'static str> {
    let (offer, rest) = InitIn::read_from_prefix(offer).map_err(|_| OTHER_PROTOCOL)?;
    if offer.major != MAJOR {
        return Err(OTHER_PROTOCOL);
    }
    let mut offered = u64::from(offer.flags);
    // Kernels before Linux 5.17 have 32 flags, and send no `flags2`.
    if offered & init::INIT_EXT != 0
        && let Ok((flags2, _)) = u32::read_from_prefix(rest)
    {
        offered |= u64::from(flags2) << 32;
    }
    if offered & NEEDED != NEEDED {
        return Err("the kernel's FUSE is too old: Linux 5.11 or later is needed");
    }
    let agreed = offered & wanted;
    Ok(InitOut {
        major: MAJOR,
        minor: offer.minor.min(MINOR),
        max_readahead: offer.max_readahead,
        flags: agreed as u32,
        flags2: (agreed >> 32) as u32,
        max_background: BACKGROUND,
        congestion_threshold: CONGESTION,
        max_write: BUFFER_BYTES as u32,
        time_gran: 1,
        // The only limit on the size of a read. Pages can be larger than 4 KiB.
        max_pages: (BUFFER_BYTES / page_bytes) as u16,
        ..InitOut::default()
    })
}

#[cfg(test)]
mod tests {
    use super::{InitOut, MAJOR, NEEDED, WANTED, init, init_reply};
    use zerocopy::IntoBytes;

    /// The reply to an INIT with these words after the version.
    fn reply(numbers: &[u32], page_bytes: usize) -> Result<InitOut, &'static str> {
        init_reply([&[MAJOR, 34][..], numbers].concat().as_bytes(), page_bytes, WANTED)
    }

    #[test]
    fn init_reply_has_only_offered_flags() {
        let (readahead, old) = (128 << 10, NEEDED as u32 | 1);
        let agreed = reply(&[readahead, old], 4096).unwrap();
        assert_eq!((agreed.minor, agreed.max_readahead), (34, readahead));
        assert_eq!((agreed.flags, agreed.flags2), (old, 0), "Linux 5.11 to 5.16");

        let new = old | init::INIT_EXT as u32;
        let known =
            ((init::DIRECT_IO_ALLOW_MMAP | init::HAS_EXPIRE_ONLY | init::HAS_RESEND) >> 32) as u32;
        let mut numbers = vec![readahead, new, u32::MAX];
        numbers.extend([0; 11]);
        let agreed = reply(&numbers, 4096).unwrap();
        assert_eq!((agreed.flags, agreed.flags2), (new, known), "Linux 5.17 and later");
        numbers[1] = old;
        assert_eq!(reply(&numbers, 4096).unwrap().flags2, 0, "flags2 is ignored without INIT_EXT");

        assert!(reply(&[readahead, 1], 4096).is_err_and(|why| why.contains("too old")));
        assert!(reply(&[readahead], 4096).is_err());
    }

    #[test]
    fn largest_request_fits_a_buffer_for_any_page_size() {
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            let agreed = reply(&[0, NEEDED as u32], page_bytes).unwrap();
            assert_eq!(usize::from(agreed.max_pages) * page_bytes, 1 << 20);
        }
    }
}
