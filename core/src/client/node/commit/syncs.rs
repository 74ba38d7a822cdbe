//! Sync scheduling: when the journal is written for fsync, for syncfs and at idle.
//!
//! # Invariants
//!
//! * A sync waits for the journal if the journal can log. Otherwise it makes a transaction due.
//! * Group commit: all syncs that are waiting when an entry is cut share it. When several threads
//!   sync in turn, the next entry waits for the threads that were just answered, for at most half
//!   the duration of the last entry. A thread that syncs alone never waits for others.
//! * A [whole-mount sync](Syncs::begin) completes only when every earlier change is durable.
//!   It needs no request slot, and no lease if nothing is dirty.
//! * With [idle sync](Syncs::enable_when_idle), a whole-mount sync starts [`IDLE_DELAY`] after the
//!   last change. An unmounting client that has no server does the same.

use crate::client::node::Lifecycle;
use crate::client::node::conditions::Conditions;
use crate::client::node::engine::Engine;
use crate::client::node::link::Link;
use crate::client::node::slots::Park;
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::{Completion, Instant};

/// Upper bound on the group commit delay, however slow the device was.
const GATHER_MAX: Duration = Duration::from_millis(2);

/// Time without a change after which the mount counts as idle.
const IDLE_DELAY: Duration = Duration::from_millis(30);

/// The part of a mount that writes the journal.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Syncs {
    /// The start time of the last entry.
    began: Instant,
    /// Number of syncs that were waiting when it completed.
    count: usize,
    /// The next entry waits for that many syncs until this time.
    until: Instant,
    /// Number of edits that whole-mount syncs need to be durable.
    wanted: u64,
    /// Idle sync is enabled.
    when_idle: bool,
    /// Number of edits at the last step, and when that number last changed.
    edits: u64,
    edited_at: Instant,
}

/// Whether an operation waits for a sync.
pub(super) fn is_sync(park: &Park) -> bool {
    matches!(park, Park::Synced { .. })
}

impl Syncs {
    /// Begins a whole-mount sync, and returns its ticket.
    pub(crate) fn begin(&mut self, engine: &Engine<'_>) -> u64 {
        self.wanted = engine.items.edits();
        self.wanted
    }

    /// Enables idle sync.
    pub(crate) fn enable_when_idle(&mut self) {
        mutant!(IdleNotSynced => return);
        self.when_idle = true;
    }

    /// Takes over the setting of an earlier mount.
    pub(crate) fn inherit(&mut self, earlier: &Syncs) {
        self.when_idle |= earlier.when_idle;
    }

    /// Starts an idle sync or a journal write if one is due. `since_ms` gives the wall-clock time
    /// of the open transaction's oldest change.
    pub(crate) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        since_ms: impl FnOnce() -> u64,
        engine: &mut Engine<'_>,
        link: &Link<'_>,
    ) -> Next {
        if self.edits != engine.items.edits() {
            (self.edits, self.edited_at) = (engine.items.edits(), now);
        }
        let idle = Next::from(self.idle_timeout(mount, engine, link));
        if idle <= Next::At(now) {
            self.begin(engine);
            return Next::Again;
        }
        let write = Next::from(self.log_timeout(engine));
        if write > Next::At(now) {
            return idle | write;
        }
        let wants_all = !engine.is_synced(self.wanted)
            || engine.slots.waits(|park| *park == Park::Synced { data_only: false });
        if wants_all || engine.fs.needed_for_data() > engine.journal.synced().all {
            engine.journal.log(&mut engine.items, &mut engine.loans, since_ms());
        } else {
            engine.journal.flush_data(engine.items.edits());
        }
        self.began = now;
        if engine.journal.is_writing() {
            return idle;
        }
        engine.slots.wake(is_sync);
        Next::Again
    }

    /// The start time of the next idle sync, unless another change comes first.
    fn idle_timeout(
        &self,
        mount: Conditions,
        engine: &Engine<'_>,
        link: &Link<'_>,
    ) -> Option<Instant> {
        let is_stranded = mount.lifecycle == Lifecycle::Leaving && !link.is_up();
        mutant!(UnmountNotLogged => let is_stranded = false);
        let edits = engine.items.edits();
        let is_needed = self.wanted < edits && !engine.is_synced(edits);
        ((self.when_idle || is_stranded) && is_needed).then(|| self.edited_at.plus(IDLE_DELAY))
    }

    /// The time of the next journal write, unless more syncs arrive.
    fn log_timeout(&self, engine: &Engine<'_>) -> Option<Instant> {
        if !engine.journal.can_log() || engine.journal.is_writing() {
            return None;
        }
        match engine.slots.waiting(is_sync) {
            _ if !engine.is_synced(self.wanted) => Some(Instant(0)),
            0 => None,
            count if count < self.count => Some(self.until),
            _ => Some(Instant(0)),
        }
    }

    /// Whether a sync is waiting that the journal cannot serve.
    pub(crate) fn need_server(&self, engine: &Engine<'_>) -> bool {
        !engine.journal.can_log() && (engine.slots.waits(is_sync) || !engine.is_synced(self.wanted))
    }

    /// Handles the completion of a journal request.
    pub(crate) fn on_completed<'m>(
        &mut self,
        now: Instant,
        done: Completion<'m>,
        engine: &mut Engine<'m>,
    ) {
        if !engine.journal.handle_completion(done) {
            return;
        }
        self.count = engine.slots.waiting(is_sync);
        self.until = now.plus((now.since(self.began) / 2).min(GATHER_MAX));
        engine.slots.wake(is_sync);
        mutant!(LoggedFreesLock => {
            engine.locks.on_durable(now, engine.transactions.seq().unwrap_or_default());
        });
    }
}
