//! The ioctls of lsattr(1) and chattr(1), which read and set a [`Protection`] and a project.
//!
//! # Invariants
//!
//! * An unsupported attribute is rejected, never stored or ignored. Directories always pass on
//!   their project, so the flag for that is accepted, and shown on those that have one.
//! * The kernel forwards these attributes without enforcing them. The mount enforces them.

use super::wire::{IoctlIn, IoctlOut};
use outrider_core::client::op::{Attr, Op, SetAttr};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Protection};
use rustix::io::Errno;
use rustix::ioctl::opcode::{read, write};
use std::ffi::c_long;
use zerocopy::IntoBytes;

/// `struct fsxattr`: flags, the project, and hints, which are 0 here.
type Fsxattr = [u32; 7];
/// The index of the project in it.
const PROJECT: usize = 3;

/// One of the two equivalent ioctl pairs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FlagsAbi {
    get: u32,
    set: u32,
    /// Size of the argument. Its first word holds the flag bits below.
    bytes: usize,
    immutable: u32,
    append_only: u32,
    inherits_project: u32,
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
        inherits_project: 0x2000_0000,
    },
    FlagsAbi {
        get: read::<Fsxattr>(b'X', 31) as u32,
        set: write::<Fsxattr>(b'X', 32) as u32,
        bytes: size_of::<Fsxattr>(),
        immutable: 0x08,
        append_only: 0x10,
        inherits_project: 0x200,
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
    let mut words = Fsxattr::default();
    words.as_mut_bytes()[..abi.bytes].copy_from_slice(passed);
    let bits = std::mem::take(&mut words[0]);
    let project = (abi.bytes == size_of::<Fsxattr>()).then(|| std::mem::take(&mut words[PROJECT]));
    if bits & !(abi.immutable | abi.append_only | abi.inherits_project) != 0 || words != [0; 7] {
        return Err(Errno::OPNOTSUPP);
    }
    let protection = Protection {
        immutable: bits & abi.immutable != 0,
        append_only: bits & abi.append_only != 0,
    };
    let set = SetAttr { protection: Some(protection), project, ..SetAttr::default() };
    Ok((Op::Setattr { ino, handle: None, set }, None))
}

/// Appends the reply body.
pub(super) fn encode(attr: &Attr, getter: Option<&FlagsAbi>, body: &mut Vec<u8>) {
    body.extend(IoctlOut::default().as_bytes());
    let Some(abi) = getter else { return };
    let bit = |set, bit| if set { bit } else { 0 };
    let mut flags = Fsxattr::default();
    flags[0] = bit(attr.protection.immutable, abi.immutable)
        | bit(attr.protection.append_only, abi.append_only)
        | bit(attr.kind == FileKind::Directory && attr.project != 0, abi.inherits_project);
    flags[PROJECT] = attr.project;
    body.extend(&flags.as_bytes()[..abi.bytes]);
}
