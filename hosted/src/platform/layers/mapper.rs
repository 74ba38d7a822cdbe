//! The table of a device-mapper device, by the ioctl `DM_TABLE_STATUS`. It needs root.
//!
//! # Invariants
//!
//! * A table can have a key. It is read only for an offset or for multipath, and its copies are
//!   then overwritten.
#![expect(unsafe_code, reason = "the libraries for this ioctl link libdevmapper or libudev")]

use nix::libc::{Ioctl, ioctl};
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

const CONTROL: &str = "/dev/mapper/control";
const DM_TABLE_STATUS: Ioctl = 0xc138_fd0c_u32 as Ioctl;
const VERSION: u32 = 4;
/// The flags: the table in place of the status; the buffer was too small; a thin pool commits
/// nothing; the kernel overwrites its copy.
const TABLE: u32 = 1 << 4;
const BUFFER_FULL: u32 = 1 << 8;
const NO_FLUSH: u32 = 1 << 11;
const SECURE: u32 = 1 << 15;

/// The places of fields in `struct dm_ioctl` of `<linux/dm-ioctl.h>`.
const DATA_SIZE: usize = 12;
const DATA_START: usize = 16;
const TARGET_COUNT: usize = 20;
const FLAGS: usize = 28;
const NAME: usize = 48;
const NAME_BYTES: usize = 128;
/// Those in `struct dm_target_spec`, which its parameters follow.
const NEXT: usize = 20;
const KIND: usize = 24;
const PARAMETERS: usize = 40;
/// It has room for about 5,000 targets.
const BUFFER_BYTES: usize = 1 << 18;

/// The kind of each target of a map.
pub(in crate::platform) fn kinds(name: &str) -> io::Result<Vec<String>> {
    each_target(name, NO_FLUSH, |kind, _| kind.to_owned())
}

/// Whether a multipath map keeps its requests while it has no path.
pub(in crate::platform) fn queues_without_path(name: &str) -> io::Result<bool> {
    let queues =
        |_: &str, parameters: &str| parameters.split(' ').any(|it| it == "queue_if_no_path");
    Ok(each_target(name, TABLE | SECURE, queues)?.contains(&true))
}

/// The sector at which a dm-crypt map begins on the device below it.
pub(super) fn crypt_offset(name: &str) -> io::Result<u64> {
    // The parameters are the cipher, the key, the first IV, the device and the offset.
    let offset = |kind: &str, parameters: &str| {
        parameters.split(' ').nth(4)?.parse().ok().filter(|_| kind == "crypt")
    };
    match each_target(name, TABLE | SECURE, offset)?[..] {
        [Some(sector)] => Ok(sector),
        _ => Err(io::Error::other("it is not one dm-crypt target")),
    }
}

fn each_target<T>(name: &str, flags: u32, take: impl Fn(&str, &str) -> T) -> io::Result<Vec<T>> {
    let mut buffer = vec![0; BUFFER_BYTES];
    for (at, value) in [(0, VERSION), (DATA_SIZE, BUFFER_BYTES as u32), (FLAGS, flags)] {
        buffer[at..][..4].copy_from_slice(&value.to_ne_bytes());
    }
    buffer[NAME..][..NAME_BYTES - 1].iter_mut().zip(name.bytes()).for_each(|(to, it)| *to = it);
    let control =
        File::open(CONTROL).map_err(|it| io::Error::new(it.kind(), format!("{CONTROL}: {it}")))?;
    // SAFETY: the kernel reads and writes at most `DATA_SIZE` bytes, which the buffer has.
    if unsafe { ioctl(control.as_raw_fd(), DM_TABLE_STATUS, buffer.as_mut_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let targets = parse(&buffer, take);
    buffer.fill(0);
    std::hint::black_box(&buffer);
    targets.ok_or_else(|| io::Error::other("it is too long"))
}

fn parse<T>(reply: &[u8], take: impl Fn(&str, &str) -> T) -> Option<Vec<T>> {
    let number = |at: usize| Some(u32::from_ne_bytes(*reply.get(at..)?.first_chunk()?));
    let text = |at: usize| CStr::from_bytes_until_nul(reply.get(at..)?).ok()?.to_str().ok();
    if number(FLAGS)? & BUFFER_FULL != 0 {
        return None;
    }
    let start = number(DATA_START)? as usize;
    let mut at = start;
    let next = |_| {
        let target = take(text(at + KIND)?, text(at + PARAMETERS)?);
        at = start + number(at + NEXT)? as usize;
        Some(target)
    };
    (0..number(TARGET_COUNT)?).map(next).collect()
}
