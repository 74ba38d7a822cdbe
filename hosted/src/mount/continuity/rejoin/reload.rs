//! Saving and restoring the kernel's open files.

use super::handles::Handles;
use super::{Phase, Rejoin, RejoinPolicy};
use crate::mount::continuity::{CrashState, Record};
use outrider_core::format::Ino;

impl Rejoin<'_> {
    /// Whether the client has all requests, so that a save is possible.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        matches!(self.phase, Phase::Serving | Phase::Final)
            && self.held.is_empty()
            && self.answers.is_empty()
            && self.tasks.is_empty()
            && self.opening.is_empty()
            && self.reopening.is_empty()
            && self.examining.is_empty()
    }

    /// Whether it matters which processes hold lost locks. A successor could not tell them from
    /// those that have opened the files since.
    #[must_use]
    pub fn tracks_holders(&self) -> bool {
        self.policy == RejoinPolicy::Auto && self.handles.lost_locks().len() > 0
    }

    /// The inodes with lost changes that no fsync has reported.
    pub fn unreported(&self) -> impl Iterator<Item = Ino> + '_ {
        self.unreported.iter().copied()
    }

    /// Saves the state, which is [at rest](Self::is_at_rest).
    pub fn save(&self, records: &mut Vec<Record>) {
        let Rejoin {
            handles,
            unreported,
            locking,
            // Without work at rest.
            phase: _,
            former: _,
            held: _,
            answers: _,
            tasks: _,
            opening: _,
            reopening: _,
            examining: _,
            paused_until: _,
            // These start again in the next program.
            policy: _,
            is_due: _,
            own_requests: _,
            bars: _,
            reopened_to: _,
            first_invalidation: _,
            rejoined_at: _,
            pause: _,
            counters: _,
        } = self;
        handles.save(records);
        records.extend(unreported.iter().map(|&first| Record::Unreported { first, bits: 1 }));
        records
            .extend(locking.iter().map(|(&id, &request)| Record::RepeatableLock { request, id }));
    }

    /// Restores a record, if it is one of those.
    pub fn restore(&mut self, record: &Record) {
        match *record {
            Record::KernelHandles { epoch, serial } => {
                self.handles = Handles::continuing(epoch, serial);
            }
            Record::OpenFile { handle, file } => self.handles.insert(handle, file),
            Record::Unreported { first, bits } => {
                let set = (0..u64::BITS).filter(|at| bits >> at & 1 != 0);
                self.unreported.extend(set.map(|at| Ino(first.0.wrapping_add(at.into()))));
            }
            Record::RepeatableLock { request, id } => _ = self.locking.insert(id, request),
            _ => {}
        }
    }

    /// Keeps what a crash must not lose in this crash state from now on.
    pub fn set_crash_state(&mut self, crash_state: &CrashState) {
        self.unreported().for_each(|ino| crash_state.note_change(ino));
        self.handles.set_crash_state(crash_state.clone());
    }
}
