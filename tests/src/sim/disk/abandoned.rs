//! The writes that crashed nodes had in flight. No node can know whether such a write has landed,
//! so its block must not be written while it still could.
//!
//! # Invariants
//!
//! * A write is watched until its host is fenced, or for the I/O lifetime from its submission,
//!   which precedes its node's eviction.
//! * A lifetime does not bind a node that was ever paused: with a frozen clock it writes after its
//!   eviction. So its writes are watched only if they have none.

use super::{Command, Disk, InFlight, Owner, RequestId};
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use outrider_hal::{Block, BlockNo};
use std::rc::Rc;
use std::time::Duration;

/// The I/O lifetime of a node whose writes can land at any time before its fence.
pub const UNTIL_FENCED: Duration = Duration::MAX;
/// Such a write lands within this time, unless a script [keeps it back](Disk::keep_back). That is
/// longer than any timeout of a simulated cluster, and shorter than most runs.
pub(super) const LANDING_MAX: Duration = Duration::from_secs(90);

/// A write that could still land.
#[derive(Debug)]
pub struct AbandonedWrite {
    id: RequestId,
    /// The host that has submitted it.
    pub host: HostId,
    /// Its block.
    pub blkno: BlockNo,
    /// Its contents.
    pub data: Rc<Block>,
    /// `None` until the fence.
    until: Option<Time>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Abandoned {
    writes: Vec<AbandonedWrite>,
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

    pub(super) fn watch(&mut self, id: RequestId, flying: &InFlight, lifetime: Duration) {
        let Command::Write(blkno, data) = &flying.command else { return };
        let until = (lifetime != UNTIL_FENCED).then(|| flying.submitted_at.plus(lifetime));
        if until.is_none() || !self.paused.contains(&flying.owner) {
            let (host, blkno, data) = (flying.owner.host, *blkno, Rc::clone(data));
            self.writes.push(AbandonedWrite { id, host, blkno, data, until });
        }
    }

    pub(super) fn on_fence(&mut self, host: HostId) {
        self.writes.retain(|write| write.host != host);
    }

    pub(super) fn on_write(&mut self, now: Time, host: HostId, blkno: BlockNo) {
        self.writes.retain(|write| write.until.is_none_or(|until| until > now));
        if let Some(write) = self.writes.iter().find(|write| write.blkno == blkno) {
            self.conflict.get_or_insert_with(|| {
                let until = write.until.map_or("its fence".to_owned(), |until| until.to_string());
                format!("{host} writes block {blkno}, which {} may write until {until}", write.host)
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

    /// The writes that can land at any time before their hosts are fenced.
    pub fn unbounded_writes(&self) -> impl Iterator<Item = &AbandonedWrite> {
        self.abandoned.writes.iter().filter(|write| write.until.is_none())
    }

    /// Makes unbounded writes of those that the host has in flight. They do not complete, and land
    /// only [on demand](Self::land_unbounded_writes).
    pub fn keep_back(&mut self, host: HostId) {
        let owner = self.owner(host);
        let is_kept = |_: &RequestId, flying: &mut InFlight| {
            let is_write = matches!(flying.command, Command::Write(..));
            is_write && flying.owner == owner && !flying.landed
        };
        for (id, flying) in self.requests.extract_if(.., is_kept) {
            self.abandoned.watch(id, &flying, UNTIL_FENCED);
        }
    }

    /// Lets all unbounded writes land. They stay watched, because a path can repeat a write.
    pub fn land_unbounded_writes(&mut self) {
        let writes = self.unbounded_writes().map(|it| (it.id, it.blkno, Rc::clone(&it.data)));
        for (id, blkno, data) in writes.collect::<Vec<_>>() {
            self.store(id, blkno.0, data, false);
        }
    }
}
