//! The test of whether a file of the target has the data of its source.
//!
//! A restore in place keeps such a file, so a wrong match would leave the wrong data. See
//! `docs/reference/clones.md`.
//!
//! # Invariants
//!
//! * Equal sizes and times prove nothing. Data is the same if it is in the same blocks.
//! * Offline data has no blocks, but its file is sealed. So it is the same in the source's *twin*,
//!   the live inode that the snapshot shows, while that has the same data version.

use super::node::{Node, Result};
use crate::admin::snapshots::kind_of;
use outrider_api::owner::versions;
use outrider_api::{Errno, Error, ExtentKind, Ino, Versions, Volume, resolve};
use outrider_core::format::snapshots::InoKind;
use rustix::fs::readlinkat;
use std::os::unix::fs::MetadataExt;

/// What the caller can find out about the files of one source.
pub(super) struct Comparison<'v> {
    pub(super) volume: &'v Volume,
    /// The mount serves this caller's calls by inode number.
    pub(super) is_admin: bool,
    /// What the source's snapshot adds to the numbers of live inodes.
    offset: Option<u64>,
}

impl<'v> Comparison<'v> {
    pub(super) fn new(volume: &'v Volume, source: &Node) -> Result<Comparison<'v>> {
        let is_admin = match volume.stat(source.ino()) {
            Err(Error::NotPermitted | Error::Subdir | Error::Os(Errno::ACCESS)) => false,
            result => source.check(result).map(|_| true)?,
        };
        Ok(Comparison { volume, is_admin, offset: offset(source)? })
    }

    /// The number of the live inode that a source shows, if it is in a snapshot.
    pub(super) fn twin(&self, source: &Node) -> Option<Ino> {
        source.stat.ino().checked_sub(self.offset?).map(Ino)
    }

    pub(super) fn is_twin(&self, source: &Node, target: &Node) -> bool {
        self.twin(source) == Some(target.ino())
    }

    /// Whether two inodes have the same type and contents. The source is no directory.
    pub(super) fn is_unchanged(&self, source: &Node, target: &Node) -> Result<bool> {
        let both = [source, target];
        let [old, new] =
            both.map(|node| (node.stat.file_type(), node.stat.len(), node.stat.rdev()));
        if old != new {
            return Ok(false);
        }
        if source.stat.is_symlink() {
            let [old, new] = both.map(|link| link.check(readlinkat(&link.fd, "", [])));
            return Ok(old? == new?);
        }
        if !source.stat.is_file() {
            return Ok(true);
        }

        let [old, new] = both.map(|file| file.check(versions(&file.fd)));
        let old = old?;
        let new = new?;
        let state = |file: Versions| (file.data_version, file.online_blocks + file.offline_blocks);
        match (old.offline_blocks, new.offline_blocks) {
            (0, 1..) => Ok(false),
            (0, 0) => match self.blocks(source) {
                // The mount is older, and shows no extents to this caller.
                Err(Error::NotPermitted | Error::Subdir) => Ok(false),
                blocks => Ok(source.check(blocks)? == target.check(self.blocks(target))?),
            },
            (1.., _) => Ok(self.is_twin(source, target) && state(old) == state(new)),
        }
    }

    /// The longest ranges of a file's data: their first blocks, ends, and offsets on the device.
    fn blocks(&self, file: &Node) -> outrider_api::Result<Vec<(u64, u64, Option<u64>)>> {
        let mut ranges: Vec<(u64, u64, _)> = Vec::new();
        for extent in self.volume.extents_of(file.open()?)? {
            let shift = extent.device_block.map(|at| at.wrapping_sub(extent.block));
            match ranges.last_mut() {
                _ if extent.kind == ExtentKind::Unwritten => {}
                Some((_, end, last)) if (*end, *last) == (extent.block, shift) => {
                    *end += extent.blocks;
                }
                Some(_) | None => ranges.push((extent.block, extent.block + extent.blocks, shift)),
            }
        }
        Ok(ranges)
    }
}

/// Whether a regular file has offline data.
pub(super) fn is_offline(file: &Node) -> Result<bool> {
    Ok(file.check(versions(&file.fd))?.offline_blocks > 0)
}

/// Finds the top of the source's snapshot, whose `.snapshots` has the live number in its own.
fn offset(source: &Node) -> Result<Option<u64>> {
    if kind_of(&source.stat) != InoKind::InView {
        return Ok(None);
    }
    let path = source.check(resolve::canonical(&source.fd))?;
    let mut below = match path.parent().zip(path.file_name()) {
        Some((dir, name)) if !source.stat.is_dir() => {
            let dir = Node::at(dir)?;
            dir.find_again(&(name.into(), source.ino())).map(|_| dir)?
        }
        Some(_) | None => source.existing(".")?,
    };

    while !below.is_mount_point()? {
        let above = below.existing("..")?;
        match kind_of(&above.stat) {
            InoKind::Views(Ino(live)) => return Ok(below.stat.ino().checked_sub(live)),
            InoKind::InView if above.ino() != below.ino() => below = above,
            InoKind::InView | InoKind::Live => break,
        }
    }
    Ok(None)
}
