//! The writes that crashed nodes had in flight. No node can know whether such a write has landed,
//! so its block must not be written while it still could.
//!
//! # Invariants
//!
//! * A write is watched until its host is fenced, or for the I/O lifetime from its submission,
//!   which precedes its node's eviction.
//! * A node that was ever paused is not watched: with a frozen clock it writes after its eviction.

use super::{Disk, Owner};
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use outrider_hal::BlockNo;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Abandoned {
    /// The host and block of each write, and the time until which it could land.
    writes: Vec<(HostId, BlockNo, Time)>,
    paused: Vec<Owner>,
    /// The first write that came too early.
    conflict: Option<String>,
}

impl Abandoned {
    pub(super) fn on_pause(&mut self, owner: Owner) {
        if !self.paused.contains(&owner) {
            self.paused.push(owner);
        }
    }

    pub(super) fn on_crash(&mut self, owner: Owner, blkno: BlockNo, until: Time) {
        if !self.paused.contains(&owner) {
            self.writes.push((owner.host, blkno, until));
        }
    }

    pub(super) fn on_fence(&mut self, host: HostId) {
        self.writes.retain(|(dead, ..)| *dead != host);
    }

    pub(super) fn on_write(&mut self, now: Time, host: HostId, blkno: BlockNo) {
        self.writes.retain(|(.., until)| *until > now);
        if let Some((dead, _, until)) = self.writes.iter().find(|(_, at, _)| *at == blkno) {
            self.conflict.get_or_insert_with(|| {
                format!("{host} writes block {blkno}, which {dead} may write until {until}")
            });
        }
    }
}

impl Disk {
    /// Describes the first write to a block that a crashed, unfenced node could still have written.
    #[must_use]
    pub fn late_write_conflict(&self) -> Option<&str> {
        self.abandoned.conflict.as_deref()
    }
}
