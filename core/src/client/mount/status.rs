//! What a mount tells of itself: where it is in its life, what it has done, what it has.

use super::ops::slots::Stage;
use super::shutdown::Refusal;
use super::{Life, Mount, MountConfig};
use crate::block::Chaos;
use crate::client::{compact, items, journal};
use crate::file_locks::FileLock;
use crate::format::wire::ErrorCode;
use crate::format::{ClientId, CommitNo, Seq};
use crate::lock::client::View;
use outrider_hal::Instant;

/// Where a mount is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountState {
    /// No server has welcomed it yet. Requests are taken, and wait.
    Joining,
    /// It works.
    Mounted,
    /// The lease is over, because no server was reached. Requests are taken, and wait.
    Suspended,
    /// It makes everything durable and gives back what it has. No request is taken.
    Leaving,
    /// It has left the volume.
    Left,
    /// The server has given it up. What was not durable is lost, every request fails.
    Evicted,
    /// It has given up by itself, for this [reason](Mount::refusal). What was not durable is lost,
    /// every request fails.
    Refused,
}

/// What a mount has done since it started, for status and tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Requests answered.
    pub requests: u64,
    /// Runs of operations; what is above `requests` are repeats after a wait.
    pub runs: u64,
    /// Times a server has welcomed it.
    pub greetings: u64,
    /// Connections ended because a server broke the protocol.
    pub violations: u64,
    /// Messages about locks sent.
    pub lock_messages: u64,
    /// Messages about what programs lock, sent.
    pub file_lock_messages: u64,
    /// Transactions sent.
    pub transactions: u64,
    /// Loan requests sent.
    pub loans: u64,
    /// Roots asked for: renewals of the lease are that.
    pub roots: u64,
    /// Times the volume's numbers were asked for.
    pub statfs: u64,
    /// Questions whether inodes are still in use, sent.
    pub orphan_questions: u64,
    /// Inodes deleted because nobody used them any more.
    pub deleted: u64,
    /// Transactions made durable.
    pub transactions_durable: u64,
    /// Locks given back, or lowered.
    pub revokes: u64,
    /// Keys that could not be read.
    pub reads_failed: u64,
    /// Flushes of the device that failed, each of which may have lost data of any file.
    pub flushes_failed: u64,
    /// Items that were dirty when the mount was evicted, or had to give up.
    pub items_lost: u64,
    /// What was merged for the server.
    pub compaction: compact::Counters,
    /// What was written into the journal.
    pub journal: journal::Counters,
}

impl Mount<'_> {
    /// Where it is in its life, as of the last step.
    #[must_use]
    pub fn state(&self) -> MountState {
        match self.life {
            Life::Joining => MountState::Joining,
            Life::Mounted if self.suspended => MountState::Suspended,
            Life::Mounted => MountState::Mounted,
            Life::Leaving => MountState::Leaving,
            Life::Left => MountState::Left,
            Life::Evicted => MountState::Evicted,
            Life::Refused => MountState::Refused,
        }
    }

    /// Why it is [`MountState::Refused`].
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        self.ending.refusal
    }

    /// Why the last server that answered has not let it in, while none has welcomed it since.
    #[must_use]
    pub fn turned_away(&self) -> Option<ErrorCode> {
        self.way.turned_away()
    }

    /// Whether a server has heard its farewell: nothing is kept for it there any more, and nothing
    /// of it is under way.
    #[must_use]
    pub fn has_parted(&self) -> bool {
        self.ending.parted
    }

    /// When the lease is over, while it may act: submit, and answer what it has read.
    #[must_use]
    pub fn lease_end(&self) -> Option<Instant> {
        self.may_submit().then_some(self.lease_until)
    }

    /// Whether no transfer of it is under way, by itself or by the platform.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        let transfers = self.transactions.in_flight() + self.journal.in_flight() > 0
            || self.zeroing.in_flight() > 0;
        !transfers && !self.behind && self.slots.oldest(|stage| *stage == Stage::Moving).is_none()
    }

    /// What it has done.
    #[must_use]
    pub fn counters(&self) -> Counters {
        Counters {
            compaction: self.compactor.counters(),
            journal: self.journal.counters(),
            ..self.counters
        }
    }

    /// What it was told at its start.
    #[must_use]
    pub fn config(&self) -> &MountConfig {
        &self.config
    }

    /// Its number among the clients, once a server has given it one.
    #[must_use]
    pub fn client(&self) -> Option<ClientId> {
        self.way.session.client()
    }

    /// Requests at work.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.slots.used()
    }

    /// The newest root heard of.
    #[must_use]
    pub fn root(&self) -> CommitNo {
        self.root
    }

    /// No change that is still to become durable, of any mount, bears this number, or an earlier
    /// one, as far as it has heard.
    #[must_use]
    pub fn stable(&self) -> Seq {
        self.feed.stable()
    }

    /// The locks it has, or waits for.
    pub fn locks(&self) -> impl Iterator<Item = View> + '_ {
        self.locks.views()
    }

    /// The locks of files that programs of this host hold.
    pub fn file_locks(&self) -> impl Iterator<Item = &FileLock> {
        self.file_locks.held()
    }

    /// Inodes that are looked up, open, or worked on.
    #[must_use]
    pub fn inodes_used(&self) -> u32 {
        self.fs.inodes_used()
    }

    /// Files and directories that are open.
    #[must_use]
    pub fn handles_open(&self) -> u32 {
        self.fs.handles_open()
    }

    /// Lets the item cache forget things although there is room, from now on.
    pub fn inject(&mut self, chaos: Chaos) {
        self.items.inject(chaos);
    }

    /// What the item cache has been asked, and how it went.
    #[must_use]
    pub fn item_counters(&self) -> items::Counters {
        self.items.counters()
    }

    /// What is cached, and how much of it is dirty.
    #[must_use]
    pub fn usage(&self) -> items::Usage {
        self.items.usage()
    }
}
