//! The kernel's first request, by which both agree on the protocol. [`fuse`](crate::fuse) says why
//! each flag is wanted.

use super::{Delivery, Device};
use crate::fuse::buffer::BUFFER_BYTES;
use crate::fuse::wire::{InHeader, InitIn, InitOut, init, opcode};
use rustix::io::Errno;
use std::io::{self, IoSlice};
use std::sync::atomic::Ordering;
use zerocopy::{FromBytes, IntoBytes};

/// Background requests (readahead, write-back) under way at a time. Beyond the second number the
/// kernel holds back those it can. Beyond the first it would hold back all, though those under way
/// may wait for a lock that waits for the others.
const BACKGROUND: u16 = u16::MAX;
const CONGESTION: u16 = 384;

/// The protocol this was written for.
const MAJOR: u32 = 7;
const MINOR: u32 = 41;
/// That of Linux 6.16, which writes pages back themselves.
const MINOR_WITHOUT_COPIES: u32 = 44;

const OTHER_PROTOCOL: &str = "the kernel speaks another FUSE protocol than 7";

/// What the kernel must offer: Linux 5.11.
const NEEDED: u64 = init::ATOMIC_O_TRUNC
    | init::BIG_WRITES
    | init::DONT_MASK
    | init::PARALLEL_DIROPS
    | init::MAX_PAGES
    | init::HANDLE_KILLPRIV_V2;

/// What is used if the kernel offers it.
pub(super) const WANTED: u64 = NEEDED
    | init::ASYNC_READ
    | init::ASYNC_DIO
    | init::EXPORT_SUPPORT
    | init::DO_READDIRPLUS
    | init::READDIRPLUS_AUTO
    | init::CACHE_SYMLINKS
    | init::ABORT_ERROR
    | init::INIT_EXT
    | init::HAS_EXPIRE_ONLY
    | init::DIRECT_IO_ALLOW_MMAP;

/// What is used besides if locks of files are the mount's, and not the kernel's own.
pub(super) const LOCKS: u64 = init::POSIX_LOCKS | init::FLOCK_LOCKS;

/// Agrees with the kernel on the protocol; the flags that both know.
pub(super) fn greet(device: &Device, wanted: u64) -> io::Result<u64> {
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
    let answer = match header.opcode {
        opcode::INIT => agree(body, rustix::param::page_size(), wanted),
        _ => Err(OTHER_PROTOCOL),
    };
    let answer = answer.map_err(|what| {
        let _ = device.refuse(header.unique, Errno::PROTO);
        unsupported(what)
    })?;
    let copies =
        InitIn::read_from_prefix(body).is_ok_and(|(at, _)| at.minor < MINOR_WITHOUT_COPIES);
    device.writes_copies.store(copies, Ordering::Relaxed);
    match device.write_answer(header.unique, 0, &[IoSlice::new(answer.as_bytes())]) {
        Delivery::Done => Ok(u64::from(answer.flags) | u64::from(answer.flags2) << 32),
        Delivery::Gone => Err(unsupported("the kernel ended the connection")),
    }
}

/// What is answered to the kernel's offer, the body of its INIT, or why there is no agreement.
fn agree(offer: &[u8], page_bytes: usize, wanted: u64) -> Result<InitOut, &'static str> {
    let (offer, rest) = InitIn::read_from_prefix(offer).map_err(|_| OTHER_PROTOCOL)?;
    if offer.major != MAJOR {
        return Err(OTHER_PROTOCOL);
    }
    let mut offered = u64::from(offer.flags);
    // Kernels before Linux 5.17 know 32 flags, and send nothing behind them.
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
        // The only bound on a read. Not all pages have 4 KiB.
        max_pages: (BUFFER_BYTES / page_bytes) as u16,
        ..InitOut::default()
    })
}

#[cfg(test)]
mod tests {
    use super::{InitOut, MAJOR, NEEDED, WANTED, agree, init};
    use zerocopy::IntoBytes;

    /// What is answered to a kernel that sends these numbers behind the protocol's.
    fn answer(numbers: &[u32], page_bytes: usize) -> Result<InitOut, &'static str> {
        agree([&[MAJOR, 34][..], numbers].concat().as_bytes(), page_bytes, WANTED)
    }

    #[test]
    fn a_kernel_is_answered_with_as_many_flags_as_it_knows() {
        let (readahead, old) = (128 << 10, NEEDED as u32 | 1);
        let agreed = answer(&[readahead, old], 4096).unwrap();
        assert_eq!((agreed.minor, agreed.max_readahead), (34, readahead));
        assert_eq!((agreed.flags, agreed.flags2), (old, 0), "Linux 5.11 to 5.16");

        let new = old | init::INIT_EXT as u32;
        let known = ((init::DIRECT_IO_ALLOW_MMAP | init::HAS_EXPIRE_ONLY) >> 32) as u32;
        let mut numbers = vec![readahead, new, u32::MAX];
        numbers.extend([0; 11]);
        let agreed = answer(&numbers, 4096).unwrap();
        assert_eq!((agreed.flags, agreed.flags2), (new, known), "Linux 5.17 and later");
        numbers[1] = old;
        assert_eq!(answer(&numbers, 4096).unwrap().flags2, 0, "these are no flags");

        assert!(answer(&[readahead, 1], 4096).is_err_and(|why| why.contains("too old")));
        assert!(answer(&[readahead], 4096).is_err());
    }

    #[test]
    fn a_request_fits_into_a_buffer_whatever_a_page_is() {
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            let agreed = answer(&[0, NEEDED as u32], page_bytes).unwrap();
            assert_eq!(usize::from(agreed.max_pages) * page_bytes, 1 << 20);
        }
    }
}
