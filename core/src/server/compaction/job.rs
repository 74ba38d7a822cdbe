//! A remote compaction job, from the request until its result.
//!
//! # Invariants
//!
//! * Results are validated. Each output has a granted run id and starts at the granted extent.
//!   Outputs are in key order, within the key range of the inputs and in the right levels, and have
//!   no more items than the inputs. Their contents cannot be validated.
//! * Every wait for a client is bounded. A job is abandoned after [`REMOTE_DISCONNECT_TIMEOUT`]
//!   without a connection, or [`REMOTE_RESULT_TIMEOUT`] in any case. Transactions do not wait for a
//!   job that takes longer than [`THROTTLE_TIMEOUT`].

use super::delays::{REMOTE_DISCONNECT_TIMEOUT, REMOTE_RESULT_TIMEOUT, THROTTLE_TIMEOUT};
use crate::error::Corruption;
use crate::format::extent::Extent;
use crate::format::records::ManifestKey;
use crate::format::wire::message::{Compacted, OUTPUTS_MAX};
use crate::format::{ClientId, RunId};
use crate::lsm::manifest::{CHANGE_MAX, Run};
use crate::lsm::picker::Pick;
use crate::node::Next;
use heapless::Vec;
use outrider_hal::Instant;

/// A compaction that was requested from a client.
pub(in crate::server) struct Job {
    pub(in crate::server) client: ClientId,
    pub(in crate::server) id: u64,
    /// The picked runs; `None` if the entry is free.
    pub(in crate::server) pick: Option<Pick>,
    pub(in crate::server) grants: Vec<(RunId, Extent), CHANGE_MAX>,
    pub(in crate::server) asked_at: Instant,
    /// The time at which the client disconnected.
    pub(in crate::server) down_since: Option<Instant>,
    /// The job has taken too long for transactions to wait for it.
    pub(in crate::server) is_slow: bool,
    /// The client failed to read or write a block, so the server retries the job locally.
    pub(in crate::server) needs_local_retry: bool,
}

impl Job {
    pub(in crate::server) const NONE: Job = Job {
        client: ClientId(0),
        id: 0,
        pick: None,
        grants: Vec::new(),
        asked_at: Instant(0),
        down_since: None,
        is_slow: false,
        needs_local_retry: false,
    };

    /// The deadline at which the job is abandoned.
    pub(in crate::server) fn abandon_at(&self) -> Option<Instant> {
        self.pick.as_ref()?;
        let down = self.down_since.map(|since| since.plus(REMOTE_DISCONNECT_TIMEOUT));
        let late = self.asked_at.plus(REMOTE_RESULT_TIMEOUT);
        Some(down.map_or(late, |down| down.min(late)))
    }

    /// The time at which transactions stop waiting for the job.
    pub(in crate::server) fn slow_at(&self) -> Option<Instant> {
        self.pick.as_ref()?;
        (!self.is_slow).then_some(self.asked_at.plus(THROTTLE_TIMEOUT))
    }

    /// The earlier of those two times.
    pub(in crate::server) fn next(&self) -> Next {
        Next::from(self.slow_at()) | self.abandon_at()
    }

    /// Validates a client's result, and returns the output runs for the manifest.
    pub(in crate::server) fn validate(
        &self,
        result: &Compacted<'_>,
        volume_blocks: u64,
    ) -> Result<Outputs, Corruption> {
        let choice = self.pick.as_ref().ok_or(Corruption::Mismatch)?;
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
            let is_granted = lent.is_some_and(|(_, lent)| {
                lent.start() == extent.start() && lent.len() >= extent.len()
            });
            if !is_granted || outputs.iter().any(|other| other.id() == run.id()) {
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

/// The output runs of a compaction.
pub(in crate::server) type Outputs = Vec<Run, OUTPUTS_MAX>;
