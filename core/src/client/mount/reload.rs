//! Reload: a mount passes its state to a new mount, which continues as the same client.
//!
//! ```text
//!   old:  Mounted ---prepare_export---> commits, starts nothing --no obstacle--> export
//!                <---cancel_export----                                             |
//!   new:  carve --> import --> Joining --greeted, root known--> Mounted  <---------+
//! ```
//!
//! To the leader a reload is a lost connection. The client keeps its session, cluster locks,
//! loans, journal and file locks. Only caches are lost.
//!
//! # Invariants
//!
//! * At an export, every change is committed, no write is in flight, and every message is answered
//!   and acknowledged. The only requests in progress are those for file locks.
//! * An export changes nothing. The old mount may go on, as long as the new one has not been
//!   stepped. Once it has, the old one must never be stepped again.
//! * The new mount inherits the lease, and so knows when the kernel's caches lose their cover. It
//!   executes nothing until a leader has admitted it.

use super::{Lifecycle, Mount};
use crate::format::export::{ImportError, Sink, Tag, byte_fields, joined, known};
use crate::node::Next;
use outrider_hal::Instant;

/// The reason why a mount cannot be exported now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// It is a snapshot mount.
    Snapshot,
    /// It is unmounting, or has failed.
    Ended,
    /// It has no leader, or that is still recovering its locks.
    NoLeader,
    /// Requests are in progress.
    Requests,
    /// Changes are not committed yet.
    Commit,
    /// A message or a background task is in progress.
    Background,
}

/// State of a reload.
#[derive(Debug, Default)]
pub(super) struct Reload {
    /// An export is wanted.
    pub(super) is_preparing: bool,
    /// The mount was imported.
    is_successor: bool,
}

impl Mount<'_> {
    /// Starts to remove the [obstacles](Self::export_obstacle) to an export. Requests are still
    /// executed, so the platform must hold back new ones for a while.
    pub fn prepare_export(&mut self) {
        self.next = Next::Again;
        self.reload.is_preparing = true;
        self.engine.compactor.set_paused(true);
    }

    /// Undoes [`prepare_export`](Self::prepare_export).
    pub fn cancel_export(&mut self) {
        self.next = Next::Again;
        self.reload.is_preparing = false;
        self.engine.compactor.set_paused(false);
    }

    /// What prevents an export now, if anything.
    #[must_use]
    pub fn export_obstacle(&self) -> Option<Obstacle> {
        let is_served = self.link.reaches_leader() && self.engine.locks.is_live();
        let is_idle = self.is_drained()
            && self.actions.is_empty()
            && self.engine.journal.is_ready()
            && !self.engine.loans.is_requesting()
            && !self.is_trimming()
            && self.engine.fs.declared.request().is_none()
            && !self.notices.wants_device_size()
            && !self.is_freezing()
            && self.engine.file_locks.is_at_rest()
            && self.link.leader.session.is_at_rest();
        match self.membership.lifecycle() {
            _ if self.snapshot.is_some() => Some(Obstacle::Snapshot),
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                Some(Obstacle::Ended)
            }
            Lifecycle::Joining => Some(Obstacle::NoLeader),
            Lifecycle::Mounted if !is_served => Some(Obstacle::NoLeader),
            Lifecycle::Mounted if self.engine.slots.used() > 0 => Some(Obstacle::Requests),
            Lifecycle::Mounted
                if self.engine.has_uncommitted() || !self.engine.transactions.is_idle() =>
            {
                Some(Obstacle::Commit)
            }
            Lifecycle::Mounted => (!is_idle).then_some(Obstacle::Background),
        }
    }

    /// The number of file lock requests that await their answer. An export includes them.
    #[must_use]
    pub fn file_lock_calls(&self) -> usize {
        self.engine.file_locks.calls()
    }

    /// Passes the state to `sink`, or nothing if there is an obstacle.
    pub fn export(&self, sink: &mut Sink<'_>) -> Result<(), Obstacle> {
        self.export_obstacle().map_or(Ok(()), Err)?;
        let client = joined::<7>(&[
            &self.identity(),
            &[self.link.lease.until().0, self.engine.transactions.number()],
            &[self.engine.counters.flushes_failed, self.engine.compactor.is_announced().into()],
        ]);
        sink(Tag::Client, &client);
        self.link.leader.session.export(sink);
        self.engine.locks.export(sink);
        self.engine.loans.export(sink);
        self.engine.journal.export(sink);
        self.engine.fs.export(sink);
        self.declarations.export(&self.engine, sink);
        self.engine.file_locks.export(sink);
        self.retries.export(sink);
        Ok(())
    }

    /// Imports the next record of an export. The mount has the exporter's nonce, and has never been
    /// stepped. After an error it must be discarded.
    pub fn import(&mut self, now: Instant, tag: Tag, fields: &[u64]) -> Result<(), ImportError> {
        match tag {
            Tag::Client => self.import_client(now, known(fields)?),
            _ if !self.reload.is_successor => Err(ImportError::Invalid),
            Tag::Session => self.link.leader.session.import(fields),
            Tag::Locks => self.engine.locks.import_term(fields),
            Tag::Lock => self.engine.locks.import_lock(now, fields),
            Tag::Exclusions => self.engine.locks.import_exclusions(fields),
            Tag::Loans | Tag::Lent | Tag::Returned | Tag::InodeGroup | Tag::JournalLoan => {
                self.engine.loans.import(tag, fields)
            }
            Tag::Journal => {
                self.engine.journal.import(fields).map(|()| self.engine.lend_journal(self.client()))
            }
            Tag::WriteErrors | Tag::Handle | Tag::Inode | Tag::Preallocated => {
                self.engine.fs.import(tag, fields)
            }
            Tag::FileLocks | Tag::FileLock | Tag::Delegation | Tag::FileLockRequest => {
                self.engine.file_locks.import(tag, fields)
            }
            Tag::Declarations
            | Tag::Declared
            | Tag::Retention
            | Tag::Retained
            | Tag::RetainedExempt => self.declarations.import(tag, fields, &mut self.engine),
            Tag::StaleRetry => self.retries.import(fields),
            // These are the platform's.
            _ => Err(ImportError::Unknown),
        }
    }

    fn import_client(&mut self, now: Instant, fields: [u64; 7]) -> Result<(), ImportError> {
        let [identity @ .., lease_end, transaction, flushes_failed, is_announced] = fields;
        if identity != self.identity() || self.reload.is_successor {
            return Err(ImportError::Invalid);
        }
        self.reload.is_successor = true;
        self.link.lease.grant_locally(Instant(lease_end));
        self.engine.locks.handle_lease(now, Instant(lease_end));
        self.link.lease.set_expired(self.engine.locks.is_suspended(now));
        self.engine.transactions.continue_from(transaction);
        self.engine.counters.flushes_failed = flushes_failed;
        if is_announced != 0 {
            self.engine.compactor.assume_announced();
        }
        Ok(())
    }

    /// The volume's id and the client's nonce.
    fn identity(&self) -> [u64; 3] {
        let mut nonce = byte_fields(&self.engine.config.nonce);
        [Some(self.engine.config.volume.fsid()), nonce.next(), nonce.next()]
            .map(|it| it.unwrap_or(0))
    }

    /// Whether the mount waits for a leader under its predecessor's lease.
    pub(super) fn has_inherited_lease(&self) -> bool {
        self.reload.is_successor
            && self.membership.lifecycle() == Lifecycle::Joining
            && !self.link.lease.is_expired()
    }

    /// Whether an export is wanted and no operation is left. Then the mount commits, and starts no
    /// invalidation: that could wait for a request which the platform holds back.
    pub(super) fn is_exporting(&self) -> bool {
        self.reload.is_preparing && self.engine.slots.used() == 0
    }
}
