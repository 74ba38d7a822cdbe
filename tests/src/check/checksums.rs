//! The checker for false alarms of data checksums. It shares no code with a mount's verification.
//!
//! # Invariants
//!
//! * Every checksum in force matches the disk, in every state that a crash can leave, unless an
//!   overwrite under a mark can have changed its unit.
//! * No mount reports a mismatch.
//! * In a run without failures, no mount finds a doubt. That catches a forgotten clearing.

use super::Checker;
use crate::check::image::amended;
use crate::fixtures::journals::recovered_items;
use crate::sim::disk_image::DiskImage;
use crate::sim::platform::Platform;
use crate::sim::time::{SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::checksums::SplitSum;
use outrider_core::format::item::{FileExtent, Inode, Mapping};
use outrider_core::format::key::{FileBlock, ItemKey, Key};
use outrider_core::format::marks::Mark;
use outrider_core::format::super_block::Super;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Verifies all checksums that are in force after a recovery of the image. Returns their number.
pub fn scrub(image: &DiskImage, volume: &Super) -> Result<u64, String> {
    let volume = amended(image, volume);
    if !volume.has_checksums() {
        return Ok(0);
    }
    let (items, mut verified) = (recovered_items(image, &volume)?, 0);
    for (key, sums) in &items {
        let Ok(ItemKey::Checksums { ino, index, single }) = ItemKey::parse(key) else { continue };
        let inode = items.get(&Key::inode(ino)).and_then(|value| Inode::parse(value).ok());
        let inode = inode.ok_or_else(|| format!("{key} has no inode"))?;
        let Some(unit) = inode.checksums.active_unit() else { continue };
        let data_of = |block: u64| {
            let bytes = inode.size.checked_sub(block * BLOCK).filter(|bytes| *bytes > 0)?;
            let keys = Key::extent(ino, FileBlock(block))..=Key::extent(ino, FileBlock::MAX);
            let (key, value) = items.range(keys).next()?;
            let extent = FileExtent::parse(FileBlock(key.second), value).ok()?;
            let Mapping::Data(written) = extent.mapping else { return None };
            let data = image.block(written.at.0 + block.checked_sub(extent.first().0)?);
            Some((&data.0[..bytes.min(BLOCK) as usize], written))
        };
        let mark = items.get(&Key::mark(ino)).map(|value| Mark::parse(value)).transpose();
        let mark = mark
            .map_err(|error| format!("the mark of inode {ino}: {error:?}"))?
            .map(Mark::abandoned);
        let split = SplitSum::parse(sums).filter(|_| single.is_some());
        let of_split = split.map(|split| split.checksum().to_le_bytes());
        let sums = of_split.as_ref().map_or(*sums, |sum| sum);
        let first = index * 128 + u64::from(single.unwrap_or(0));
        for (number, sum) in (first..).zip(sums.chunks(4)).filter(|(_, it)| *it != [255; 4]) {
            if single.is_none() && items.contains_key(&Key::single_sum(ino, number)) {
                continue;
            }
            let (mut bytes, mut has_data) = (vec![0; unit.bytes() as usize], false);
            let mut is_marked = false;
            for (block, room) in (number * unit.blocks()..).zip(bytes.chunks_mut(BLOCK_BYTES)) {
                let Some((data, written)) = data_of(block) else { continue };
                room[..data.len()].copy_from_slice(data);
                has_data = true;
                is_marked |= mark.is_some_and(|mark| mark.excuses(block * BLOCK, written));
            }
            if has_data && !is_marked && (!crc32c::crc32c_append(!0, &bytes)).to_le_bytes() != sum {
                return Err(format!(
                    "unit {number} of inode {ino} has a wrong checksum: {inode:?}"
                ));
            }
            verified += u64::from(has_data);
        }
    }
    Ok(verified)
}

/// Scrubs the disk every few seconds, and at the end.
#[derive(Debug)]
pub struct ChecksumChecker {
    volume: Super,
    due: Time,
    verified: u64,
    has_failures: bool,
}

impl ChecksumChecker {
    /// Checks this volume.
    #[must_use]
    pub fn new(volume: Super) -> ChecksumChecker {
        ChecksumChecker { volume, due: Time(0), verified: 0, has_failures: true }
    }

    /// Says whether hosts can crash or be evicted, and whether writes can fail.
    #[must_use]
    pub fn with_failures(self, has_failures: bool) -> ChecksumChecker {
        ChecksumChecker { has_failures, ..self }
    }
}

impl Checker for ChecksumChecker {
    fn name(&self) -> &'static str {
        "checksums"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        if world.guest(host).is_some_and(|at: &Platform| at.mismatches > 0) {
            return Err(format!("{host} reports a mismatch"));
        }
        if !self.has_failures
            && world.guest(host).is_some_and(|at: &Platform| at.mount.has_found_doubt())
        {
            return Err(format!("{host} finds a doubt, although nothing has failed"));
        }
        if world.now() >= self.due {
            self.due = world.now().plus(SECOND * 4);
            self.at_rest(world)?;
        }
        Ok(())
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        // Unlike a mount, this checker cannot recover a block of metadata from its parity.
        scrub(&world.disk().unspoiled_image(), &self.volume).map(|units| self.verified += units)
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![("checksums verified", self.verified)]
    }
}
