//! A compaction that a client was asked for, until something has come of it.
//!
//! # Invariants
//!
//! * Results are judged, not believed: outputs have the numbers and stand at the start of the
//!   extents that were lent, in the order and between the ends of the inputs, in their levels, and
//!   have no more items. What is in them can't be judged.
//! * Nothing waits for a client for ever: one that isn't connected loses what it was asked for
//!   after [`HELPER_DOWN`], any after [`HELPER_LATE`]; and transactions wait for no compaction that
//!   takes longer than [`MERGE_HOLD`].
//!
//! What this module deliberately doesn't know: who the client is.

use crate::error::Corruption;
use crate::format::extent::Extent;
use crate::format::records::ManifestKey;
use crate::format::wire::message::{Compacted, OUTPUTS_MAX};
use crate::format::{ClientId, RunId};
use crate::lsm::manifest::{CHANGE_MAX, Run};
use crate::lsm::picker::Choice;
use crate::server::timers::{HELPER_DOWN, HELPER_LATE, MERGE_HOLD};
use heapless::Vec;
use outrider_hal::Instant;

/// What a client was asked for.
pub(in crate::server) struct Job {
    pub(in crate::server) client: ClientId,
    pub(in crate::server) id: u64,
    /// None: the entry is free.
    pub(in crate::server) choice: Option<Choice>,
    pub(in crate::server) grants: Vec<(RunId, Extent), CHANGE_MAX>,
    pub(in crate::server) asked_at: Instant,
    /// Since when the client isn't connected.
    pub(in crate::server) down_since: Option<Instant>,
    /// It takes longer than anybody is to wait for it.
    pub(in crate::server) is_slow: bool,
    /// The client couldn't read or write something: the server is to try it.
    pub(in crate::server) is_doubted: bool,
}

impl Job {
    pub(in crate::server) const NONE: Job = Job {
        client: ClientId(0),
        id: 0,
        choice: None,
        grants: Vec::new(),
        asked_at: Instant(0),
        down_since: None,
        is_slow: false,
        is_doubted: false,
    };

    /// When it is given to another.
    pub(in crate::server) fn lost_at(&self) -> Option<Instant> {
        self.choice.as_ref()?;
        let down = self.down_since.map(|since| since.plus(HELPER_DOWN));
        let late = self.asked_at.plus(HELPER_LATE);
        Some(down.map_or(late, |down| down.min(late)))
    }

    /// When it has taken so long that nobody waits for it any more.
    pub(in crate::server) fn slow_at(&self) -> Option<Instant> {
        self.choice.as_ref()?;
        (!self.is_slow).then_some(self.asked_at.plus(MERGE_HOLD))
    }

    /// What the runs that a client says it has made are to be in the manifest, if they can be.
    pub(in crate::server) fn judge(
        &self,
        result: &Compacted<'_>,
        volume_blocks: u64,
    ) -> Result<Outputs, Corruption> {
        let choice = self.choice.as_ref().ok_or(Corruption::Mismatch)?;
        let level = choice.uppers.first().map(|run| run.level).ok_or(Corruption::Mismatch)?;
        let order = choice.uppers.iter().map(|run| run.order).max().unwrap_or(0);
        let mut outputs = Outputs::new();
        for entry in result.runs() {
            let (first, _) = entry.range().ok_or(Corruption::Order)?;
            let in_tail = choice.tail_after.is_some_and(|after| first > after);
            let level = if in_tail { level } else { choice.target };
            let key = ManifestKey { level, first, order: order.into() };
            let run = Run::parse(&key, entry, volume_blocks)?;
            let lent = self.grants.iter().find(|(id, _)| *id == run.id());
            let extent = run.entry.extent();
            let stands = lent.is_some_and(|(_, lent)| {
                lent.start() == extent.start() && lent.len() >= extent.len()
            });
            if !stands || outputs.iter().any(|other| other.id() == run.id()) {
                return Err(Corruption::Bounds);
            }
            outputs.push(run).map_err(|_| Corruption::Bounds)?;
        }
        choice.check_outputs(&outputs)?;
        let items = |runs: &mut dyn Iterator<Item = &Run>| -> u64 {
            runs.map(|run| u64::from(run.entry.items.get())).sum()
        };
        let fits = items(&mut outputs.iter()) <= items(&mut choice.runs());
        match fits && (choice.drop_tombstones || !outputs.is_empty()) {
            true => Ok(outputs),
            false => Err(Corruption::Value),
        }
    }
}

/// Runs that were made.
pub(in crate::server) type Outputs = Vec<Run, OUTPUTS_MAX>;
