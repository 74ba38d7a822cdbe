//! Checks that no late write of a crashed mount can do harm, whether or not it ever lands.
//!
//! It suits worlds in which only the disk's fence confirms that a mount has stopped: no reboot, and
//! no operator that confirms it wrongly.
//!
//! # Invariants
//!
//! * No node writes a block that such a write can still hit.
//! * If only a fence ends the write, its block is not free in the newest durable root.
//! * Nor does a writable mount read a byte for a program that this write would change.

use super::image::amended;
use super::{Checker, root_of};
use crate::fixtures::journals::{items, newest_root};
use crate::sim::platform::Platform;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::extent::Extent;
use outrider_core::format::records::{LengthKey, list};
use outrider_core::format::super_block::Super;
use outrider_core::format::{CommitNo, Term};
use zerocopy::FromBytes;

/// See the module.
#[derive(Debug)]
pub struct LateWriteChecker {
    volume: Super,
    /// The newest root of any server at the last check of the free space.
    rank: (Term, CommitNo),
}

impl LateWriteChecker {
    /// Checks this volume.
    #[must_use]
    pub fn new(volume: Super) -> LateWriteChecker {
        LateWriteChecker { volume, rank: Default::default() }
    }

    fn check_free_space(&self, world: &World) -> Result<(), String> {
        let image = world.disk().durable();
        let volume = amended(image, &self.volume);
        let Some(root) = newest_root(image, &volume) else { return Ok(()) };

        let free = items(image, &volume, &root.fields().free_by_length).into_keys();
        let free =
            free.filter_map(|key| LengthKey::ref_from_bytes(key).ok()?.extent(u64::MAX).ok());
        let freed = items(image, &volume, &root.fields().freed).into_values();
        let all: Vec<Extent> =
            free.chain(freed.flat_map(|value| list(value).unwrap_or_default()).copied()).collect();

        for write in world.disk().unbounded_writes() {
            if all.iter().any(|extent| (extent.start()..extent.end()).contains(&write.blkno)) {
                return Err(format!(
                    "block {} is free, but {} may write it",
                    write.blkno, write.host
                ));
            }
        }
        Ok(())
    }
}

fn check_reads(world: &World, host: HostId) -> Result<(), String> {
    let Some(platform) = world.guest::<Platform>(host).filter(|it| !it.is_read_only) else {
        return Ok(());
    };
    for (blkno, bytes) in platform.bytes_being_read() {
        let stored = &world.disk().content(blkno).0[bytes.clone()];
        let mut writes = world.disk().unbounded_writes().filter(|write| write.blkno == blkno);
        if let Some(write) = writes.find(|write| write.data.0[bytes.clone()] != *stored) {
            return Err(format!("{host} reads block {blkno}, which {} may change", write.host));
        }
    }
    Ok(())
}

impl Checker for LateWriteChecker {
    fn name(&self) -> &'static str {
        "late writes"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        if let Some(what) = world.disk().late_write_conflict() {
            return Err(what.to_owned());
        }
        if world.disk().unbounded_writes().next().is_none() {
            return Ok(());
        }

        if let Some(root) = root_of(world, host).filter(|root| root.rank() > self.rank) {
            self.rank = root.rank();
            self.check_free_space(world)?;
        }
        check_reads(world, host)
    }
}
