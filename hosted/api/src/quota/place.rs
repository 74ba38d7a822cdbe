//! The *place* of a project: the project that it is nested in, in the lower half, and flags.
//!
//! It is stored in [`top`](Limits::top) of the group with the same ID, unless it is the
//! [`usual`] one.

use outrider_core::format::Ino;
use outrider_core::format::account::{Account, AccountKind};
use outrider_core::format::quota::Limits;
use std::collections::BTreeMap;

pub use outrider_core::format::quota::{IS_PLACE, SEPARATE};

/// Its limits outlast its inodes.
pub const KEPT: u64 = 1 << 33;
/// Not all inodes of its tree may have its ID yet.
pub const UNFINISHED: u64 = 1 << 34;
/// Its own limit of one block, or of one inode, stands for 0, which would mean none.
pub const NOTHING_LEFT: [u64; 2] = [1 << 35, 1 << 36];
/// Its own limit is not yet taken out of its parent's, which still pays for some of its inodes.
pub const OVERLAPS: u64 = 1 << 37;

/// The ID that a directory gets unless it is in use.
#[must_use]
pub fn usual_id(top: Ino) -> u32 {
    top.0 as u32 ^ (top.0 >> 32) as u32
}

/// The place of a project for which none is stored.
#[must_use]
pub fn usual(id: u32, top: Ino) -> u64 {
    IS_PLACE | if usual_id(top) == id { 0 } else { KEPT }
}

/// The same limits for a volume in which the top directories have other numbers.
pub fn renumber(
    limits: &[(Account, Limits)],
    number: impl Fn(Ino) -> Ino,
) -> Vec<(Account, Limits)> {
    let mut all: BTreeMap<Account, Limits> = limits.iter().copied().collect();
    for (account, old) in limits.iter().filter(|it| it.0.kind == AccountKind::Project) {
        let (id, top) = (account.id, number(old.top));
        all.insert(*account, Limits { top, ..*old });
        if usual(id, top) != usual(id, old.top) {
            let place = &mut all.entry(Account::group(id)).or_default().top;
            if place.0 & IS_PLACE == 0 {
                *place = Ino(usual(id, old.top));
            }
        }
    }
    all.into_iter().collect()
}
