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
use super::link::Link;
use super::ops::slots::{Park, Slots};
use crate::client::fs::Fs;
use crate::client::items::ItemCache;
use crate::client::transaction::Transactions;
use crate::format::file_set::FileSet;
use crate::format::handover::{ImportError, Sink, Tag};
use crate::format::wire::message::ClientRequest;
use crate::lock::client::LockClient;
use core::time::Duration;
use outrider_hal::Instant;

/// A closed file leaves the declaration one to two periods after its last write.
const PERIOD: Duration = Duration::from_secs(2);

/// The mount's changes that may not be durable. A file stays declared while it has any.
pub(super) struct Uncommitted<'a, 'm> {
    pub(super) items: &'a ItemCache<'m>,
    pub(super) transactions: &'a Transactions<'m>,
    /// File data is in flight to the device.
    pub(super) has_write_behind: bool,
}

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
    /// Ends a period, and sends a declaration, if they are due. Returns whether it has sent one.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        work: &Uncommitted<'_, '_>,
        fs: &mut Fs<'_>,
        link: &mut Link<'_>,
    ) -> bool {
        if !self.is_enabled || mount.is_quiescing {
            return false;
        }
        if self.period_ends.take_if(|at| *at <= now).is_some() {
            let is_clean = work.transactions.is_idle() && work.items.usage().dirty_items == 0;
            // A write that failed after its transfer has changed no item, but may be in flight.
            if !(is_clean && work.has_write_behind) {
                fs.end_period((!is_clean).then(|| work.transactions.durable()));
            }
        }
        if fs.declared.has_files() {
            self.period_ends.get_or_insert(now.plus(PERIOD));
        }
        self.retry_at.take_if(|at| *at <= now);
        if self.is_sent || self.retry_at.is_some() || !link.is_up() {
            return false;
        }
        if fs.declared.is_due() && !work.transactions.is_ready() {
            fs.declared.begin_request();
        }
        if let Some(files) = fs.declared.request() {
            self.is_sent = link.send(&ClientRequest::Declare(files));
        }
        self.is_sent
    }

    /// The next deadline of [`step`](Self::step).
    pub(super) fn poll_timeout(&self, mount: Conditions) -> Option<Instant> {
        let at = [self.retry_at, self.period_ends].into_iter().flatten().min();
        at.filter(|_| mount.may_submit && !mount.is_quiescing)
    }

    /// Handles the answer to a declaration.
    pub(super) fn on_recorded(&mut self, fs: &mut Fs<'_>, slots: &mut Slots<'_>) {
        self.is_sent = false;
        fs.declared.on_recorded();
        slots.wake(|park| *park == Park::Declared);
    }

    /// Handles the refusal of a declaration.
    pub(super) fn on_refused(&mut self, retry_at: Instant) {
        (self.is_sent, self.retry_at) = (false, Some(retry_at));
    }

    /// Handles the leader's report of the files that evicted clients may still write. Returns
    /// whether it has released any, which may be orphans.
    #[must_use]
    pub(super) fn on_retained_files<'m>(
        &mut self,
        files: &FileSet,
        fs: &mut Fs<'m>,
        locks: &mut LockClient<'m>,
        slots: &mut Slots<'m>,
    ) -> bool {
        self.is_enabled = true;
        let has_released = fs.retained.replace(files, locks);
        if has_released {
            slots.wake(|park| *park == Park::Fence);
        }
        has_released
    }

    /// Exports the declaration and the retained files.
    pub(super) fn export(&self, fs: &Fs<'_>, locks: &LockClient<'_>, sink: &mut Sink<'_>) {
        if self.is_enabled {
            fs.declared.export(sink);
            fs.retained.export(locks, sink);
        }
    }

    /// Imports one of those records.
    pub(super) fn import(
        &mut self,
        tag: Tag,
        fields: &[u64],
        fs: &mut Fs<'_>,
        locks: &LockClient<'_>,
    ) -> Result<(), ImportError> {
        self.is_enabled = true;
        match tag {
            Tag::Declarations => fs.declared.import(fields),
            Tag::Declared => fs.declared.import_range(fields),
            _ => fs.retained.import(locks, tag, fields),
        }
    }
}
