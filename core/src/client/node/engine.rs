//! The engine: the operations in progress, and the caches, locks, space and writers that they use.
//!
//! It decides nothing by itself. The mount's parts borrow it, and keep their own state elsewhere: a
//! field belongs here only if operations or several parts work on it.

use super::config::{MountConfig, StartError};
use super::counters::Counters;
use super::limits::MountLimits;
use super::slots::Slots;
use crate::arena::Arena;
use crate::client::compact::Compactor;
use crate::client::fs::marks::{Cleared, Selection};
use crate::client::fs::{Context, Fs, Step, Task, Wait};
use crate::client::items::ItemCache;
use crate::client::journal::Journal;
use crate::client::loans::Loans;
use crate::client::op::{Request, Statfs};
use crate::client::reader::Reader;
use crate::client::transaction::Transactions;
use crate::file_locks::client::FileLockClient;
use crate::format::extent::Extent;
use crate::format::journal::JournalOwner;
use crate::format::key::NameSecret;
use crate::format::{ClientId, CommitNo};
use crate::lock::client::{Class, LockClient, OpId, Revocation};
use crate::mutant;
use crate::node::Next;
use crate::trace::{TraceEvent, Tracer};
use core::ops::Range;
use outrider_hal::Instant;

/// Borrows the [`Context`] of one operation attempt from the engine's fields.
macro_rules! context {
    ($engine:expr, $now:expr, $op:expr) => {
        Context {
            volume_blocks: $engine.loans.volume_blocks(),
            horizon: $engine.reader.horizon(),
            items: &mut $engine.items,
            reader: Some(&mut $engine.reader),
            locks: &mut $engine.locks,
            inos: &mut $engine.loans.inos,
            blocks: &mut $engine.loans.blocks,
            op: OpId($op),
            class: Class::Ordinary,
            now: $now,
            seq: $engine.transactions.seq().unwrap_or_default(),
            synced: $engine.journal.synced(),
            feed_seq: $engine.transactions.feed_seq().unwrap_or_default(),
            write_errors: $engine.counters.flushes_failed,
            volume: $engine.space,
            sync_policy: $engine.config.sync_policy,
            has_checksums: $engine.config.volume.has_checksums(),
            has_marks: $engine.config.volume.has_marks(),
            checksum_policy: $engine.config.checksum_policy,
            shown_snapshots: $engine.config.shown_snapshots,
            has_clones: $engine.config.volume.has_clones(),
            has_snapshots: $engine.config.volume.has_snapshots(),
            has_metadata_quotas: $engine.config.volume.has_metadata_quotas(),
        }
    };
}

/// The state that the mount's parts share.
pub(super) struct Engine<'m> {
    pub(super) config: MountConfig,
    pub(super) slots: Slots<'m>,
    pub(super) fs: Fs<'m>,
    pub(super) items: ItemCache<'m>,
    pub(super) locks: LockClient<'m>,
    pub(super) file_locks: FileLockClient<'m>,
    pub(super) loans: Loans<'m>,
    /// The newest known root.
    pub(super) root: CommitNo,
    /// The volume's size and free space, as of the last step.
    pub(super) space: Statfs,

    // The users of the device.
    pub(super) reader: Reader<'m>,
    pub(super) transactions: Transactions<'m>,
    pub(super) journal: Journal<'m>,
    pub(super) compactor: Compactor<'m>,
    /// The platform has write-behind data in flight.
    pub(super) has_write_behind: bool,

    pub(super) counters: Counters,
    pub(super) tracer: Tracer<'m>,
}

impl<'m> Engine<'m> {
    /// Allocates an idle engine.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &MountLimits,
        config: &MountConfig,
    ) -> Result<Engine<'m>, StartError> {
        let volume = &config.volume;
        let (secret, blocks) = (NameSecret(volume.fields().name_key), volume.blocks());
        let mut loans = Loans::carve(arena, &limits.loans(), volume)?;
        let journal_blocks = if config.read_only { 0 } else { limits.journal(volume) };
        loans.want_journal(journal_blocks);
        if config.read_only {
            loans.close();
        }
        Ok(Engine {
            config: *config,
            slots: Slots::carve(arena, limits)?,
            fs: Fs::carve(arena, &limits.fs, limits.locks.locks, secret)?,
            items: ItemCache::carve(arena, &limits.items)?,
            locks: LockClient::carve(arena, &limits.locks)?,
            file_locks: FileLockClient::carve(arena, &limits.file_locks)?,
            loans,
            root: CommitNo(0),
            // The volume has no limit on inodes, and no count of them.
            space: Statfs {
                blocks,
                blocks_free: 0,
                blocks_available: 0,
                inodes: 0,
                inodes_free: 0,
            },
            reader: Reader::carve(arena, &limits.reader, volume)?,
            transactions: Transactions::carve(arena, &limits.dirty(), volume)?,
            journal: Journal::carve(arena, volume, journal_blocks > 0)?,
            compactor: Compactor::carve(arena, &limits.compact(config.read_only), volume)?,
            has_write_behind: false,
            counters: Counters::default(),
            tracer: Tracer::default(),
        })
    }

    /// Runs one attempt of the operation in a slot, and wakes the waiters for the inodes that it
    /// has released.
    pub(super) fn attempt(&mut self, now: Instant, at: usize, has_leader: bool) -> Step {
        let mut cx = context!(self, now, at as u32);
        let body = self.slots.body(at);
        let step = match self.fs.is_announcing(&body.task) {
            true => Step::Wait(Wait::Account),
            false => self.fs.run(&mut cx, &mut body.task, &mut body.request),
        };
        body.has_awaited_lock |=
            self.fs.begin_recheck(&mut cx, &mut body.task, &body.request.op, has_leader);
        // Another request may change the attributes of that reply meanwhile.
        body.has_awaited_lock |= body.task.has_held_reply();
        let blocked_on = match step {
            Step::Wait(Wait::Busy(ino)) if self.fs.is_claimed(ino) => Some(ino),
            _ => None,
        };
        self.slots.wake_busy(at, blocked_on);
        step
    }

    /// Maps blocks of the file of the operation in a slot, for readahead.
    pub(super) fn map_ahead(
        &mut self,
        now: Instant,
        at: usize,
        blocks: Range<u64>,
        on_extent: &mut dyn FnMut(Extent),
    ) -> u64 {
        let mut cx = context!(self, now, at as u32);
        let body = self.slots.body(at);
        self.fs.map_ahead(&mut cx, (&mut body.task, &body.request), blocks, on_extent)
    }

    /// Runs a forget. It never waits, so it needs no slot, and uses a reserved operation id.
    pub(super) fn forget(&mut self, now: Instant, request: &mut Request<&mut [u8]>) {
        let mut cx = context!(self, now, self.slots.count());
        let _ = self.fs.run(&mut cx, &mut Task::for_request(), request);
    }

    /// Clears marks. Like a forget, that never waits.
    pub(super) fn clear_marks(&mut self, now: Instant, selection: Selection) -> Cleared {
        let mut cx = Context { reader: None, ..context!(self, now, self.slots.count()) };
        self.fs.clear_marks(&mut cx, selection)
    }

    /// Releases all that the operation in a slot holds, because it is aborted.
    pub(super) fn end_task(&mut self, now: Instant, at: usize) {
        self.fs.end_task(&mut context!(self, now, at as u32), &mut self.slots.body(at).task);
    }

    /// Releases the locks and claims of an operation that goes on later.
    pub(super) fn pause_task(&mut self, now: Instant, at: usize) {
        let body = self.slots.body(at);
        body.has_awaited_lock = true;
        self.fs.release_locks(&mut context!(self, now, at as u32), &mut body.task);
    }

    /// Passes the journal's loan to the journal, once there is one.
    pub(super) fn lend_journal(&mut self, client: Option<ClientId>) {
        if let (Some(loan), Some(client)) = (self.loans.journal(), client) {
            self.journal.lend(loan, JournalOwner { client, nonce: self.config.nonce });
        }
    }

    /// The earliest timer of an operation or a lock. Any part can set one, so they are read from
    /// their tables. Some run only under the lease.
    pub(super) fn timers(&self, has_lease: bool) -> Next {
        let always = Next::from(self.slots.next_signal()) | self.file_locks.poll_timeout();
        if has_lease { always | self.locks.poll_timeout() | self.slots.next_time() } else { always }
    }

    /// Whether any item is dirty.
    pub(super) fn is_dirty(&self) -> bool {
        self.items.usage().dirty_items > 0
    }

    /// The time at which a request that has failed now is repeated.
    pub(super) fn retry_time(&self, now: Instant) -> Instant {
        now.plus(self.config.timing.retry)
    }

    /// Whether the open transaction has anything to commit.
    pub(super) fn has_uncommitted(&self) -> bool {
        mutant!(ReloadBeforeCommit => return false);
        self.items.usage().dirty_items > 0
            || self.loans.has_uncommitted()
            || self.locks.needs_commit()
            || !self.fs.marks.is_empty()
            || !self.journal.is_void()
    }

    /// Whether any change is not durable.
    pub(super) fn has_unsynced_changes(&self) -> bool {
        !self.is_synced(self.items.edits())
    }

    /// Whether the first `edits` edits are durable.
    pub(super) fn is_synced(&self, edits: u64) -> bool {
        self.journal.synced().all >= edits || self.items.usage().dirty_items == 0
    }

    /// Limits the dirty budget to what the blocks for runs can take. Returns whether it has grown.
    ///
    /// The items of the transaction in flight count against it, since each may be changed again.
    pub(super) fn narrow_dirty_budget(&mut self) -> bool {
        let max = self.loans.fitting();
        mutant!(DirtyWithoutBlocks => {
            return self.items.set_dirty_max(max.dirty_items.max(1024), max.dirty_chunks.max(1024));
        });
        self.items.set_dirty_max(max.dirty_items, max.dirty_chunks)
    }

    /// Records an event, after the phase changes that the lock client has queued before it.
    #[inline]
    pub(super) fn emit(&mut self, now: Instant, event: TraceEvent) {
        if self.tracer.is_enabled() {
            self.fetch_revoke_phases();
            self.tracer.emit(now, event);
        }
    }

    /// Moves those phase changes to the tracer.
    pub(super) fn fetch_revoke_phases(&mut self) {
        let log = &mut self.locks.phase_log;
        while let Some((at, Revocation { lock, to, phase })) = log.changes.pop_front() {
            self.tracer.emit(at, TraceEvent::RevokeAdvanced { lock, to, phase });
        }
        self.tracer.add_dropped(core::mem::take(&mut log.dropped));
    }
}
