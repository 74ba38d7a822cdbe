//! The blocks that the removal of a tree does not free, because other files share them.

use super::mounted::Mounted;
use crate::error::{Context, Result};
use crate::process::{outrider, report};
use crate::reports::{PrintedAlloc, SharedRange};
use outrider_api::{BLOCK_BYTES, FileKind, Ino, Volume};
use std::collections::HashSet;

/// The volume's reference counts, as they would be after the removals so far.
pub(super) struct Clones {
    calls: Volume,
    /// Each range that several extents map, and the sum of the references to its blocks.
    ranges: Vec<(SharedRange, u64)>,
}

impl Clones {
    pub(super) fn read(volume: &Mounted) -> Result<Clones> {
        let printed: PrintedAlloc =
            report(outrider(&["print"])?.arg(volume.root().path()).arg("alloc"))?;
        let with_references = |range: SharedRange| {
            let references = range.blocks.saturating_mul(range.count);
            (range.count > 1).then_some((range, references))
        };
        let ranges = printed.alloc.shared.into_iter().filter_map(with_references).collect();
        Ok(Clones { calls: volume.calls()?, ranges })
    }

    /// Drops the references of a tree whose quota counts `bytes`. Returns the bytes it frees.
    pub(super) fn drop_tree(&mut self, top: Ino, mut bytes: u64) -> Result<u64> {
        const ACTION: &str = "find the clones in the trash";
        let (mut dirs, mut files) = (vec![top], HashSet::new());
        while let Some(dir) = dirs.pop() {
            for (ino, _, kind) in self.calls.children(dir).cannot(ACTION)? {
                if kind == FileKind::Directory {
                    dirs.push(ino);
                } else if kind == FileKind::Regular && files.insert(ino.0) {
                    for extent in self.calls.extents(ino).cannot(ACTION)? {
                        let Some(start) = extent.device_block else { continue };
                        bytes = self.drop_extent(start, start + extent.blocks, bytes);
                    }
                }
            }
        }
        Ok(bytes)
    }

    /// Takes an extent's shared blocks out of `bytes`, and adds the ranges that become free.
    fn drop_extent(&mut self, start: u64, end: u64, mut bytes: u64) -> u64 {
        let first = self.ranges.partition_point(|(it, _)| it.blkno + it.blocks <= start);
        let overlapping = self.ranges[first..].iter_mut().take_while(|(it, _)| it.blkno < end);
        for (range, references) in overlapping {
            let dropped = end.min(range.blkno + range.blocks) - start.max(range.blkno);
            let freed = if *references == dropped { range.blocks } else { 0 };
            *references = references.saturating_sub(dropped);
            bytes = bytes.saturating_add(freed * BLOCK_BYTES).saturating_sub(dropped * BLOCK_BYTES);
        }
        bytes
    }
}
