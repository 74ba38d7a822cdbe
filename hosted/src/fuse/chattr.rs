//! The ioctls of lsattr(1) and chattr(1), which read and set a [`Protection`].
//!
//! # Invariants
//!
//! * An unsupported attribute is rejected, never stored or ignored.
//! * The kernel forwards these attributes without enforcing them. The mount enforces them.

use super::wire::{IoctlIn, IoctlOut};
use outrider_core::client::op::{Op, SetAttr};
use outrider_core::format::Ino;
use outrider_core::format::item::Protection;
use rustix::io::Errno;
use rustix::ioctl::opcode::{read, write};
use std::ffi::c_long;
use zerocopy::{FromBytes, IntoBytes};

/// `struct fsxattr`: flags, then hints and a project, which are 0 here.
type Fsxattr = [u32; 7];

/// One of the two equivalent ioctl pairs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FlagsAbi {
    get: u32,
    set: u32,
    /// Size of the argument. Its first word holds the flag bits below.
    bytes: usize,
    immutable: u32,
    append_only: u32,
}

/// `FS_IOC_GETFLAGS` and `FS_IOC_FSGETXATTR`, with their setters.
#[allow(clippy::unnecessary_cast, reason = "not all systems number ioctls in 32 bits")]
const ABIS: &[FlagsAbi] = &[
    FlagsAbi {
        get: read::<c_long>(b'f', 1) as u32,
        set: write::<c_long>(b'f', 2) as u32,
        bytes: size_of::<u32>(),
        immutable: 0x10,
        append_only: 0x20,
    },
    FlagsAbi {
        get: read::<Fsxattr>(b'X', 31) as u32,
        set: write::<Fsxattr>(b'X', 32) as u32,
        bytes: size_of::<Fsxattr>(),
        immutable: 0x08,
        append_only: 0x10,
    },
];

/// Decodes an ioctl into an operation and, for a getter, the format of its reply.
pub(super) fn decode(
    ino: Ino,
    args: &IoctlIn,
    passed: &[u8],
) -> Result<(Op, Option<&'static FlagsAbi>), Errno> {
    if let Some(abi) = ABIS.iter().find(|abi| abi.get == args.cmd) {
        return Ok((Op::Getattr { ino }, Some(abi)));
    }
    let abi = ABIS.iter().find(|abi| abi.set == args.cmd).ok_or(Errno::NOTTY)?;
    let passed = passed.get(..abi.bytes).ok_or(Errno::INVAL)?;
    let (bits, rest) = u32::read_from_prefix(passed).map_err(|_| Errno::INVAL)?;
    if bits & !(abi.immutable | abi.append_only) != 0 || rest.iter().any(|at| *at != 0) {
        return Err(Errno::OPNOTSUPP);
    }
    let protection = Protection {
        immutable: bits & abi.immutable != 0,
        append_only: bits & abi.append_only != 0,
    };
    let set = SetAttr { protection: Some(protection), ..SetAttr::default() };
    Ok((Op::Setattr { ino, handle: None, set }, None))
}

/// Appends the reply body.
pub(super) fn encode(protection: Protection, getter: Option<&FlagsAbi>, body: &mut Vec<u8>) {
    body.extend(IoctlOut::default().as_bytes());
    let Some(abi) = getter else { return };
    let bit = |set, bit| if set { bit } else { 0 };
    let mut flags = Fsxattr::default();
    flags[0] =
        bit(protection.immutable, abi.immutable) | bit(protection.append_only, abi.append_only);
    body.extend(&flags.as_bytes()[..abi.bytes]);
}
