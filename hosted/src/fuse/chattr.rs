//! The ioctls of lsattr(1) and chattr(1), which read and set a [`Protection`].
//!
//! # Invariants
//!
//! * An attribute that would mean nothing here is refused, never kept or ignored.
//! * The kernel passes these on and goes by none of them: it is the mount that refuses changes.
//!
//! What this module deliberately doesn't know: what is forbidden by them.

use super::wire::{IoctlIn, IoctlOut};
use outrider_core::client::op::{Op, SetAttr};
use outrider_core::format::Ino;
use outrider_core::format::item::Protection;
use rustix::io::Errno;
use rustix::ioctl::opcode::{read, write};
use std::ffi::c_long;
use zerocopy::{FromBytes, IntoBytes};

/// `struct fsxattr`: flags, then hints and a project, which are 0 here.
type Extended = [u32; 7];

/// One of the two ways to say the same.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Dialect {
    get: u32,
    set: u32,
    /// What is passed has so many bytes, and begins with a word of these bits.
    bytes: usize,
    immutable: u32,
    append_only: u32,
}

/// `FS_IOC_GETFLAGS` and `FS_IOC_FSGETXATTR`, with their setters.
#[allow(clippy::unnecessary_cast, reason = "not all systems number ioctls in 32 bits")]
const DIALECTS: &[Dialect] = &[
    Dialect {
        get: read::<c_long>(b'f', 1) as u32,
        set: write::<c_long>(b'f', 2) as u32,
        bytes: size_of::<u32>(),
        immutable: 0x10,
        append_only: 0x20,
    },
    Dialect {
        get: read::<Extended>(b'X', 31) as u32,
        set: write::<Extended>(b'X', 32) as u32,
        bytes: size_of::<Extended>(),
        immutable: 0x08,
        append_only: 0x10,
    },
];

/// The operation that an ioctl stands for, and how the protection is told, if it is asked for.
pub(super) fn decode(
    ino: Ino,
    args: &IoctlIn,
    passed: &[u8],
) -> Result<(Op, Option<&'static Dialect>), Errno> {
    if let Some(dialect) = DIALECTS.iter().find(|dialect| dialect.get == args.cmd) {
        return Ok((Op::Getattr { ino }, Some(dialect)));
    }
    let dialect = DIALECTS.iter().find(|dialect| dialect.set == args.cmd).ok_or(Errno::NOTTY)?;
    let passed = passed.get(..dialect.bytes).ok_or(Errno::INVAL)?;
    let (bits, rest) = u32::read_from_prefix(passed).map_err(|_| Errno::INVAL)?;
    if bits & !(dialect.immutable | dialect.append_only) != 0 || rest.iter().any(|at| *at != 0) {
        return Err(Errno::OPNOTSUPP);
    }
    let protection = Protection {
        immutable: bits & dialect.immutable != 0,
        append_only: bits & dialect.append_only != 0,
    };
    let set = SetAttr { protection: Some(protection), ..SetAttr::default() };
    Ok((Op::Setattr { ino, handle: None, set }, None))
}

/// Appends the answer's body.
pub(super) fn encode(protection: Protection, asked: Option<&Dialect>, body: &mut Vec<u8>) {
    body.extend(IoctlOut::default().as_bytes());
    let Some(dialect) = asked else { return };
    let bit = |set, bit| if set { bit } else { 0 };
    let mut told = Extended::default();
    told[0] = bit(protection.immutable, dialect.immutable)
        | bit(protection.append_only, dialect.append_only);
    body.extend(&told.as_bytes()[..dialect.bytes]);
}
