//! Reload: a mount passes its state to a new mount, which continues as the same client.
//!
//! ```text
//!   old:  Mounted ----prepare_save----> commits, starts nothing --no obstacle--> save
//!                <----cancel_save-----                                             |
//!   new:  carve --> restore --> Joining --greeted, root known--> Mounted  <--------+
//! ```
//!
//! To the leader a reload is a lost connection. The client keeps its session, cluster locks,
//! loans, journal and file locks. Only caches are lost.
//!
//! # Invariants
//!
//! * At a save, every change is committed, no write is in flight, and every message is answered
//!   and acknowledged. The only requests in progress are those for file locks.
//! * A save changes nothing. The old mount may go on, as long as the new one has not been
//!   stepped. Once it has, the old one must never be stepped again.
//! * The new mount inherits the lease, and so knows when the kernel's caches lose their cover. It
//!   executes nothing until a leader has admitted it.

use super::engine::Engine;
use super::{Lifecycle, Mount};
use crate::format::reload::{Record, RestoreError, Sink};
use crate::node::Next;
use outrider_hal::Instant;

/// The reason why a mount cannot be saved now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// It is a serverless mount.
    Serverless,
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
    /// A save is wanted.
    pub(super) is_preparing: bool,
    /// The mount was restored.
    is_successor: bool,
}

impl Mount<'_> {
    /// Starts to remove the [obstacles](Self::save_obstacle) to a save. Requests are still
    /// executed, so the platform must hold back new ones for a while.
    pub fn prepare_save(&mut self) {
        self.next = Next::Again;
        self.reload.is_preparing = true;
        self.engine.compactor.set_paused(true);
    }

    /// Undoes [`prepare_save`](Self::prepare_save).
    pub fn cancel_save(&mut self) {
        self.next = Next::Again;
        self.reload.is_preparing = false;
        self.engine.compactor.set_paused(false);
    }

    /// What prevents a save now, if anything.
    #[must_use]
    pub fn save_obstacle(&self) -> Option<Obstacle> {
        let is_served = self.link.reaches_leader() && self.engine.locks.is_live();
        let is_idle = self.is_drained()
            && self.actions.is_empty()
            && self.engine.journal.is_ready()
            && !self.engine.loans.is_requesting()
            && !self.is_trimming()
            && self.engine.fs.declared.request().is_none()
            && !self.engine.fs.unchanged.is_report_due()
            && !self.notices.wants_device_size()
            && !self.snapshots.has_notice()
            && !self.is_freezing()
            && !self.engine.locks.is_releasing_after_pause()
            && self.engine.file_locks.is_at_rest()
            && self.link.leader.session.is_at_rest();
        match self.membership.lifecycle() {
            _ if self.serverless.is_some() => Some(Obstacle::Serverless),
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

    /// The number of file lock requests that await their answer. A save includes them.
    #[must_use]
    pub fn file_lock_calls(&self) -> usize {
        self.engine.file_locks.calls()
    }

    /// Passes the state to `sink`, or nothing if there is an obstacle.
    pub fn save(&self, sink: &mut Sink<'_>) -> Result<(), Obstacle> {
        self.save_obstacle().map_or(Ok(()), Err)?;
        // A new part does not compile until it is saved or left out here.
        let Mount {
            engine,
            link,
            declarations,
            retries,
            // These start again in the new mount.
            membership: _,
            commit: _,
            syncs: _,
            revokes: _,
            space: _,
            statfs: _,
            scans: _,
            quotas: _,
            relocator: _,
            compaction: _,
            freeze: _,
            snapshots: _,
            notices: _,
            reservation: _,
            bad_blocks: _,
            bad_data: _,
            orphans: _,
            profile: _,
            trouble: _,
            trimmer: _,
            waiters: _,
            serverless: _,
            actions: _,
            flushes: _,
            initializing: _,
            mark_periods: _,
            reload: _,
            trace: _,
            fast_streak: _,
            next: _,
        } = self;
        let Engine {
            config,
            fs,
            locks,
            file_locks,
            loans,
            transactions,
            journal,
            compactor,
            counters,
            // So do these.
            slots: _,
            items: _,
            root: _,
            space: _,
            reader: _,
            has_write_behind: _,
            tracer: _,
        } = engine;
        sink(Record::Client {
            fsid: config.volume.fsid(),
            nonce: self.nonce_words(),
            lease_end: link.lease.until(),
            transaction: transactions.number(),
            flushes_failed: counters.flushes_failed,
            compacts: compactor.is_announced(),
        });
        link.leader.session.save(sink);
        locks.save(sink);
        loans.save(sink);
        journal.save(sink);
        fs.save(sink);
        declarations.save(engine, sink);
        file_locks.save(sink);
        retries.save(sink);
        Ok(())
    }

    /// Restores the next record of a saved state. The mount has the predecessor's nonce, and has
    /// never been stepped. After an error it must be discarded.
    pub fn restore(&mut self, now: Instant, record: &Record) -> Result<(), RestoreError> {
        let identity = (self.engine.config.volume.fsid(), self.nonce_words());
        let Mount { engine, link, .. } = self;
        match *record {
            Record::Client { fsid, nonce, lease_end, transaction, flushes_failed, compacts } => {
                if (fsid, nonce) != identity || self.reload.is_successor {
                    return Err(RestoreError::Invalid);
                }
                self.reload.is_successor = true;
                link.lease.grant_locally(lease_end);
                engine.locks.handle_lease(now, lease_end);
                link.lease.set_expired(engine.locks.is_suspended(now));
                engine.transactions.continue_from(transaction);
                engine.counters.flushes_failed = flushes_failed;
                if compacts {
                    engine.compactor.assume_announced();
                }
            }
            _ if !self.reload.is_successor => return Err(RestoreError::Invalid),
            Record::Session { .. } => link.leader.session.restore(record)?,
            Record::Locks { .. } | Record::Lock { .. } | Record::Exclusions { .. } => {
                engine.locks.restore(now, record)?;
            }
            Record::Loans { .. }
            | Record::Lent { .. }
            | Record::Returned { .. }
            | Record::InodeGroup { .. }
            | Record::JournalLoan { .. } => engine.loans.restore(record)?,
            Record::Journal { .. } => {
                engine.journal.restore(record)?;
                engine.lend_journal(link.leader.session.client());
            }
            Record::WriteErrors { .. }
            | Record::ForgottenWriteError {}
            | Record::Handle { .. }
            | Record::Inode { .. }
            | Record::Preallocated { .. } => engine.fs.restore(record)?,
            Record::FileLocks { .. }
            | Record::FileLock { .. }
            | Record::Delegation { .. }
            | Record::FileLockRequest { .. } => engine.file_locks.restore(record)?,
            Record::Declarations { .. }
            | Record::Declared { .. }
            | Record::Retention { .. }
            | Record::Retained { .. }
            | Record::Exposed { .. }
            | Record::RetainedExempt { .. } => self.declarations.restore(record, engine)?,
            Record::StaleRetry { pid, at } => self.retries.expect_retry(at, pid),
        }
        Ok(())
    }

    fn nonce_words(&self) -> [u64; 2] {
        let nonce = u128::from_le_bytes(self.engine.config.nonce);
        [nonce as u64, (nonce >> 64) as u64]
    }

    /// Whether the mount waits for a leader under its predecessor's lease.
    pub(super) fn has_inherited_lease(&self) -> bool {
        self.reload.is_successor
            && self.membership.lifecycle() == Lifecycle::Joining
            && !self.link.lease.is_expired()
    }

    /// Whether a save is wanted and no operation is left. Then the mount commits, and starts no
    /// invalidation: that could wait for a request which the platform holds back.
    pub(super) fn is_saving(&self) -> bool {
        self.reload.is_preparing && self.engine.slots.used() == 0
    }
}
