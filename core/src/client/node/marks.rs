//! When the mount clears its [marks](crate::client::fs::marks), apart from a revoke.

use super::commit::Commit;
use super::conditions::{Conditions, Lifecycle};
use super::engine::Engine;
use crate::client::fs::marks::{Cleared, Selection};
use crate::format::Ino;
use crate::mutant;
use crate::node::Next;
use outrider_hal::Instant;

/// The part of a mount that ends the periods of its marks.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MarkPeriods {
    /// The end of the current period; `None` while no file is marked.
    ends_at: Option<Instant>,
    /// The time from which a new period reads the list of bad data again.
    read_list_at: Option<Instant>,
}

impl MarkPeriods {
    /// Clears the regions that are no longer written, or all if the mount is about to be quiet.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        commit: &mut Commit,
        engine: &mut Engine<'_>,
    ) -> Next {
        let is_ending = mount.lifecycle == Lifecycle::Leaving || mount.is_preparing_reload;
        if !is_ending
            && engine.slots.has_room_for_deletion()
            && let Some(task) = engine.fs.poll_index_task()
        {
            engine.slots.begin_background(Ino(0), task);
            return Next::Again;
        }

        if engine.fs.marks.is_empty() {
            self.ends_at = None;
            return Next::Idle;
        }
        let has_rested = self.ends_at.is_none();
        if self.ends_at.take_if(|at| *at <= now).is_some() {
            engine.fs.marks.end_period();
        }
        if self.ends_at.is_none() && self.read_list_at.is_none_or(|at| at <= now) {
            match has_rested {
                true => engine.fs.known_bad_data.expire(),
                false => engine.fs.known_bad_data.refresh(),
            }
            self.read_list_at = Some(now.plus(engine.config.timing.mark_period));
        }

        let is_draining = mount.is_draining;
        mutant!(MarkOutlivesFreeze => let is_draining = false);
        let selection = if is_draining || is_ending { Selection::All } else { Selection::Unused };

        // The dirty budget is used up, unless a transaction is in flight.
        if engine.clear_marks(now, selection) == Cleared::AfterCommit
            && engine.transactions.is_idle()
        {
            commit.request_for_revoke();
        }
        Next::At(*self.ends_at.get_or_insert(now.plus(engine.config.timing.mark_period)))
    }
}
