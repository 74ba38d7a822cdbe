//! Background jobs that maintain the free space.
//!
//! # Invariants
//!
//! * Each job is an ordinary request in the table, and they run one at a time.

use super::Requests;
use super::freed::FIRST_OF_LEADERS;
use super::table::Work;
use crate::format::ClientId;
use crate::node::Next;
use crate::store::Store;
use crate::store::fenced::FencedLeaders;
use core::time::Duration;
use outrider_hal::Instant;

/// The interval at which the space quarantined for earlier leaders is checked.
const QUARANTINE_INTERVAL: Duration = Duration::from_secs(10);
/// The delay of a check that could not begin.
const QUARANTINE_RETRY: Duration = Duration::from_millis(200);

impl Requests<'_> {
    /// Has the quarantined space checked at once, because a leader may have been fenced.
    pub(in crate::server) fn recheck_quarantine(&mut self, now: Instant) {
        self.quarantine_at = now;
    }

    /// Begins the job that is due. If the table is full, a later step retries.
    pub(in crate::server) fn step_space_jobs(
        &mut self,
        now: Instant,
        store: &mut Store<'_>,
        fenced_leaders: impl FnOnce() -> FencedLeaders,
    ) -> Next {
        self.drain.take_released(store);
        let is_running = self.table.active().any(|slot| {
            matches!(
                slot.work,
                Work::DrainFreed
                    | Work::DrainReferences
                    | Work::FreeQuarantined { .. }
                    | Work::FreeExposed
            )
        });
        if self.quarantine_at <= now {
            store.set_fenced_leaders(fenced_leaders());
            self.exposed.retry();
            let work = Work::FreeQuarantined { from: FIRST_OF_LEADERS };
            let has_begun = !is_running && self.table.begin(work, ClientId(0)).is_ok();
            self.quarantine_at =
                now.plus(if has_begun { QUARANTINE_INTERVAL } else { QUARANTINE_RETRY });
        } else if self.needs_drain(&store.trees) && !is_running {
            let _ = self.table.begin(Work::DrainFreed, ClientId(0));
        } else if self.references.is_due(&store.trees) && !is_running {
            let _ = self.table.begin(Work::DrainReferences, ClientId(0));
        } else if self.exposed.is_due()
            && store.volume().has_marks()
            && !is_running
            && self.table.begin(Work::FreeExposed, ClientId(0)).is_ok()
        {
            self.exposed.on_begun();
        }
        Next::At(self.quarantine_at)
    }
}
