//! A mount's status: its state, its counters and its resource usage.

use super::counters::Counters;
use super::refusal::Refusal;
use super::slots::{Park, Stage};
use super::trouble::BAD_READ_TTL;
use super::{Lifecycle, Mount, MountConfig};
use crate::block::Chaos;
use crate::client::items::key::key_bytes;
use crate::client::{items, loans};
use crate::file_locks::FileLock;
use crate::format::item::ValueBuf;
use crate::format::key::Key;
use crate::format::settings::Settings;
use crate::format::wire::ErrorCode;
use crate::format::{ClientId, CommitNo, Ino, Seq};
use crate::lock::Mode;
use crate::lock::client::View;
use crate::quorum::Leader;
use outrider_hal::Instant;

/// The externally visible state of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountState {
    /// No server has admitted it yet. Requests are accepted, and wait.
    Joining,
    /// It serves requests.
    Mounted,
    /// The lease has expired because no server was reachable. Requests are accepted, and wait.
    Suspended,
    /// It is unmounting: committing its changes and returning its resources. No request is
    /// accepted.
    Leaving,
    /// It has left the volume.
    Left,
    /// The leader has evicted it, or it has [withdrawn](Refusal::LostWrite). Changes that were not
    /// durable are lost, and every request fails.
    Evicted,
    /// It has failed for this [reason](Mount::refusal). Changes that were not durable are lost, and
    /// every request fails.
    Refused,
}

impl Mount<'_> {
    /// The state as of the last step.
    #[must_use]
    pub fn state(&self) -> MountState {
        match self.membership.lifecycle() {
            Lifecycle::Joining => MountState::Joining,
            Lifecycle::Mounted if self.link.lease.is_expired() => MountState::Suspended,
            Lifecycle::Mounted => MountState::Mounted,
            Lifecycle::Leaving => MountState::Leaving,
            Lifecycle::Left => MountState::Left,
            Lifecycle::Evicted => MountState::Evicted,
            Lifecycle::Refused if self.refusal() == Some(Refusal::LostWrite) => MountState::Evicted,
            Lifecycle::Refused => MountState::Refused,
        }
    }

    /// The reason for [`MountState::Refused`], or for a withdrawal.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        self.membership.refusal()
    }

    /// Whether the mount has just met bad data or metadata. The leader then either lists the
    /// blocks, or blames this host's path to the device. So a call that fails now needs no incident
    /// of its own, which would outlast the remedy.
    #[must_use]
    pub fn is_reporting_bad_read(&self, now: Instant) -> bool {
        let fs = &self.engine.fs;
        let has_withheld = fs.withheld.refused_at.is_some_and(|at| now.since(at) < BAD_READ_TTL);
        has_withheld || fs.bad_data.first().is_some() || self.trouble.has_bad_read(now)
    }

    /// The leader with which the client has a session.
    #[must_use]
    pub fn leader(&self) -> Option<Leader> {
        self.link.leader.greeted().filter(|_| self.link.is_up())
    }

    /// The error from the last server that refused the client, if none has admitted it since.
    #[must_use]
    pub fn admission_error(&self) -> Option<ErrorCode> {
        self.link.leader.admission_error()
    }

    /// Whether the last server that answered lacks a part of the protocol.
    #[must_use]
    pub fn is_leader_too_old(&self) -> bool {
        self.link.leader.is_too_old()
    }

    /// Whether the last connection to a leader was encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.link.leader.session.is_encrypted()
    }

    /// Whether the farewell is complete: the servers keep nothing for the client, and it has no I/O
    /// in flight.
    #[must_use]
    pub fn is_farewell_done(&self) -> bool {
        self.membership.is_farewell_done()
    }

    /// The expiry time of the lease; `None` unless the mount may submit I/O and return read
    /// results, or has just inherited the lease in a reload.
    #[must_use]
    pub fn lease_end(&self) -> Option<Instant> {
        (self.may_submit() || self.has_inherited_lease()).then_some(self.link.lease.until())
    }

    /// Whether neither the mount nor the platform has a transfer in flight.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        let transfers = self.engine.transactions.in_flight() + self.engine.journal.in_flight() > 0
            || self.is_discarding();
        !transfers
            && !self.engine.has_write_behind
            && self.engine.slots.oldest(|stage| *stage == Stage::Transferring).is_none()
    }

    /// Statistics since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        Counters {
            checksum_errors: self.engine.fs.checksum_errors(),
            blocks_read: self.engine.reader.counters().reads,
            block_waits: self.engine.reader.counters().waits,
            compaction: self.engine.compactor.counters(),
            journal: self.engine.journal.counters(),
            awaiting_fence: self
                .engine
                .slots
                .waiting(|park| matches!(park, Park::Fence | Park::Relocation))
                as u64,
            blocks_relocated: self.engine.fs.relocations.blocks,
            ..self.engine.counters
        }
    }

    /// The mount's configuration.
    #[must_use]
    pub fn config(&self) -> &MountConfig {
        &self.engine.config
    }

    /// The client id, once a server has assigned one.
    #[must_use]
    pub fn client(&self) -> Option<ClientId> {
        self.link.leader.session.client()
    }

    /// Number of operations in progress.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.engine.slots.used()
    }

    /// The volume's size and free space, as of the last statfs(2) or later.
    #[must_use]
    pub fn space(&self) -> crate::client::op::Statfs {
        self.engine.space
    }

    /// The blocks that clones save, as of the same time.
    #[must_use]
    pub fn blocks_saved(&self) -> u64 {
        self.statfs.blocks_saved
    }

    /// The blocks that only snapshots hold, as of the same time.
    #[must_use]
    pub fn blocks_held(&self) -> u64 {
        self.statfs.blocks_held
    }

    /// The newest known root.
    #[must_use]
    pub fn root(&self) -> CommitNo {
        self.engine.root
    }

    /// The latest known stable sequence number: no uncommitted change of any client is at or below
    /// it.
    #[must_use]
    pub fn stable(&self) -> Seq {
        self.scans.stable()
    }

    /// The cluster locks that it holds or waits for.
    pub fn locks(&self) -> impl Iterator<Item = View> + '_ {
        self.engine.locks.views()
    }

    /// The mode of the held lock that covers an inode.
    #[must_use]
    pub fn lock_mode(&self, ino: Ino) -> Mode {
        self.engine.locks.mode(&self.engine.locks.lock_of(ino))
    }

    /// The file locks that this host's programs hold.
    pub fn file_locks(&self) -> impl Iterator<Item = &FileLock> {
        self.engine.file_locks.held()
    }

    /// Inodes that are looked up, open, or worked on.
    #[must_use]
    pub fn inodes_used(&self) -> u32 {
        self.engine.fs.inodes_used()
    }

    /// Files and directories that are open.
    #[must_use]
    pub fn handles_open(&self) -> u32 {
        self.engine.fs.handles_open()
    }

    /// Enables fault injection: the item cache evicts items even when it is not full.
    pub fn inject(&mut self, chaos: Chaos) {
        self.engine.items.inject(chaos);
    }

    /// Makes request slots scarce, for tests: see [`MountLimits`](super::MountLimits).
    pub fn restrict_slots(&mut self, requests: u32, active: u32) {
        self.engine.slots.restrict(requests, active);
    }

    /// A cached item, for the checkers of tests. `None` if the cache cannot tell.
    pub fn cached_item<'b>(
        &mut self,
        key: &Key,
        room: &'b mut ValueBuf,
    ) -> Option<Option<&'b [u8]>> {
        let value = self.engine.items.lookup(&key_bytes(key)).ok()?;
        Some(value.map(|value| &*value.copy_to(room)))
    }

    /// Item cache statistics.
    #[must_use]
    pub fn item_counters(&self) -> items::Counters {
        self.engine.items.counters()
    }

    /// The item cache's total and dirty usage.
    #[must_use]
    pub fn usage(&self) -> items::Usage {
        self.engine.items.usage()
    }

    /// Whether a discard is in flight.
    #[must_use]
    pub fn is_discarding(&self) -> bool {
        self.trimmer.is_discarding()
    }

    /// Whether a trim is in progress, or its loan is not yet returned.
    #[must_use]
    pub fn is_trimming(&self) -> bool {
        self.trimmer.is_busy()
    }

    /// Loan statistics.
    #[must_use]
    pub fn loan_counters(&self) -> loans::Counters {
        self.engine.loans.counters()
    }

    /// Whether the volume is frozen, or a freeze is being reached.
    #[must_use]
    pub fn is_freezing(&self) -> bool {
        self.freeze.is_active()
    }

    /// The confirmed settings of the volume, as far as the mount knows them.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        self.engine.config.volume.settings()
    }

    /// Whether the client is unmounting, has no connection to a server, and has nothing to commit
    /// or to write. Only the farewell is missing, so its owner may stop waiting without losing
    /// anything. The servers then treat the client as crashed.
    #[must_use]
    pub fn lacks_only_farewell(&self) -> bool {
        self.membership.lifecycle() == Lifecycle::Leaving
            && !self.link.is_up()
            && !self.engine.is_dirty()
            && self.is_quiet()
    }
}
