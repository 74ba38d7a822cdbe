//! One test for each decision. Every repair here is followed by a second, which must find nothing.

mod checksums;
mod holes;
mod inconsistent;
mod offline;
mod tags;
mod volume;

use outrider_core::format::Ino;
use volume::Volume;

const ACL: &str = "system.posix_acl_access";

/// An ACL for mode 0755 that denies everything to user 7.
fn acl() -> Vec<u8> {
    let entries = [(0x01, 7, !0), (0x02, 0, 7), (0x04, 5, !0), (0x10, 5, !0), (0x20, 5, !0u32)];
    let entry = |(tag, permissions, id): (u8, u8, u32)| {
        [tag, 0, permissions, 0].into_iter().chain(id.to_le_bytes())
    };
    [2, 0, 0, 0].into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}

/// A volume with `/d/f` and `/d/g` in run 0, and the inode numbers of `d` and `f`.
fn sample() -> (Volume, Ino, Ino) {
    let mut volume = Volume::new();
    let dir = volume.mkdir(super::input::ROOT, "d");
    let file = volume.file(dir, "f", 1000);
    volume.file(dir, "g", 1010);
    volume.commit();
    (volume, dir, file)
}
