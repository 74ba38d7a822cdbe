//! When the mount sends its declaration of the files that it writes, and what it does when the
//! leader reports the files that evicted clients may still write.
//!
//! # Invariants
//!
//! * The mount declares from the leader's first report on. A leader reports only if the volume has
//!   the feature.
//! * A declaration and a transaction are never unanswered at the same time, so every leader
//!   executes them in the order in which they were sent.
//! * A refused declaration is repeated unchanged: an earlier leader may have recorded it.

use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::slots::Park;
use crate::format::exposure::{Evictions, ExposedSet};
use crate::format::file_set::FileSet;
use crate::format::reload::{Record, RestoreError, Sink};
use crate::format::snapshots::Era;
use crate::format::wire::message::ClientRequest;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;

/// A closed file leaves the declaration one to two periods after its last write.
const PERIOD: Duration = Duration::from_secs(2);

/// The part of a mount that sends declarations.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Declarations {
    /// The leader records declarations.
    is_enabled: bool,
    /// The session has the unanswered request.
    is_sent: bool,
    /// The time at which a refused request is repeated.
    retry_at: Option<Instant>,
    /// The end of the current period; `None` while no file is declared.
    period_ends: Option<Instant>,
}

impl Declarations {
    /// Ends a period, and sends a declaration, if they are due. A file stays declared while it has
    /// changes that may not be durable.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        if !self.is_enabled || mount.is_quiescing {
            return Next::Idle;
        }
        if self.period_ends.take_if(|at| *at <= now).is_some() {
            let is_clean = engine.transactions.is_idle() && !engine.is_dirty();
            // A write that failed after its transfer has changed no item, but may be in flight.
            if !(is_clean && engine.has_write_behind) {
                engine.fs.end_period((!is_clean).then(|| engine.transactions.durable()));
            }
        }
        if engine.fs.declared.has_files() {
            self.period_ends.get_or_insert(now.plus(PERIOD));
        }
        self.retry_at.take_if(|at| *at <= now);
        if !self.is_sent && self.retry_at.is_none() && link.is_up() {
            self.send(engine, link);
        }
        Next::from(self.retry_at) | self.period_ends
    }

    fn send(&mut self, engine: &mut Engine<'_>, link: &mut Link<'_>) {
        let has_marks = engine.config.volume.has_marks();
        if engine.fs.declared.is_due(has_marks) && !engine.transactions.is_ready() {
            engine.fs.declared.begin_request(has_marks);
        }
        if let Some(files) = engine.fs.declared.request() {
            self.is_sent = link.send(&match engine.fs.declared.promises_marks() {
                true => ClientRequest::DeclareMarked(files),
                false => ClientRequest::Declare(files),
            });
            engine.counters.declarations += u64::from(self.is_sent);
        }
    }

    /// Handles the answer to a declaration.
    pub(super) fn on_recorded(&mut self, engine: &mut Engine<'_>) {
        self.is_sent = false;
        engine.fs.declared.on_recorded();
        engine.slots.wake(|park| *park == Park::Declared);
    }

    /// Handles the refusal of a declaration.
    pub(super) fn on_refused(&mut self, retry_at: Instant) {
        (self.is_sent, self.retry_at) = (false, Some(retry_at));
    }

    /// Handles the leader's report of the files that evicted clients may still write. Returns
    /// whether it has released any, which may be orphans.
    #[must_use]
    pub(super) fn on_retained_files(&mut self, files: &FileSet, engine: &mut Engine<'_>) -> bool {
        self.is_enabled = true;
        let has_released = engine.fs.retained.replace(files, &mut engine.locks);
        if has_released {
            engine.slots.wake(|park| *park == Park::Fence);
        }
        has_released
    }

    /// The same for the files that may have exposed blocks. Those that it releases may have doubts.
    #[must_use]
    pub(super) fn on_exposed_files(files: ExposedSet, engine: &mut Engine<'_>) -> bool {
        let has_released = engine.fs.exposed.replace(files, &mut engine.locks);
        if has_released {
            engine.fs.retained.drop_pages();
            engine.slots.wake(|park| *park == Park::Relocation);
        }
        has_released
    }

    /// Saves the declaration, and the retained and the exposed files.
    pub(super) fn save(&self, engine: &Engine<'_>, sink: &mut Sink<'_>) {
        if self.is_enabled {
            engine.fs.declared.save(sink);
            engine.fs.retained.save(&engine.locks, sink);
            engine.fs.exposed.save(sink);
        }
    }

    /// Restores one of those records.
    pub(super) fn restore(
        &mut self,
        record: &Record,
        engine: &mut Engine<'_>,
    ) -> Result<(), RestoreError> {
        self.is_enabled = true;
        match *record {
            Record::Declarations { is_recorded } => engine.fs.declared.restore(is_recorded),
            Record::Declared { files } => engine.fs.declared.restore_range(files)?,
            Record::Exposed { files, oldest, newest } => {
                let evictions = Evictions { oldest: Era(oldest), newest: Era(newest) };
                engine.fs.exposed.restore(files, evictions)?;
            }
            _ => engine.fs.retained.restore(&engine.locks, record)?,
        }
        Ok(())
    }
}
