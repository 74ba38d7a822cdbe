//! A frozen volume: one that nobody changes, such as a copy from a snapshot. It is mounted without
//! a server, to be read.
//!
//! ```text
//!              for a lease no voter is seen to write           one is
//!   Joining -------------------------------------------> Mounted ------> Refused
//!      |                                                                    ^
//!      +------------------------------- one is -----------------------------+
//! ```
//!
//! # Invariants
//!
//! * It connects to nobody, whatever the volume says of its servers, and all that it submits are
//!   reads.
//! * Every lock is granted when it is asked for, and none is taken back: there is nobody to share
//!   it with.
//! * As long as it is mounted, the voters' blocks are read. Servers write theirs before they change
//!   anything else, so who uses the volume after all is noticed about when that begins.
//! * There is no newer root than the one it was given. What can't be read under that is broken.
//!
//! What mounts had made durable is in that root, or in their journals, whose runs are read as if
//! they had been replayed. What they had open or had been lent is of no matter to who only reads.
//!
//! What this module deliberately doesn't know: how it came to be that nobody uses the volume.

use super::shutdown::Refusal;
use super::{Life, Mount};
use crate::format::quorum::Slot;
use crate::format::records::ManifestEntry;
use crate::format::root::Root;
use crate::format::wire::message::{ManifestRoot, RootNow, Statfs};
use crate::format::{Seq, Term};
use crate::lock::{ToClient, ToServer};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use crate::store::reserves::data_floor;
use core::time::Duration;
use outrider_hal::Instant;

/// How long it is looked at most before it counts as frozen. A leader with a lease of up to four
/// times as long is seen to write in that time; another is noticed later.
const PATIENCE: Duration = Duration::from_secs(2);
/// What locks are granted in: any term will do.
const TERM: Term = Term::new(1, 0);
/// It lasts as long as the mount.
const LEASE_END: Instant = Instant(u64::MAX);

/// What there is to know of a frozen volume.
#[derive(Debug, Clone, Copy)]
pub struct Frozen<'m> {
    logged: &'m [ManifestEntry],
    root: RootNow,
    numbers: Statfs,
}

impl<'m> Frozen<'m> {
    /// What the newest root of a volume of so many blocks says. Of the transactions that were open,
    /// `open` is the first number that one might still have used, and `lent` are the blocks for
    /// file data that mounts had and didn't use. `logged` are the runs of the entries that are
    /// [unreplayed](crate::format::journal::unreplayed), oldest first.
    #[must_use]
    pub fn new(
        root: &Root,
        blocks: u64,
        open: Option<Seq>,
        lent: u64,
        logged: &'m [ManifestEntry],
    ) -> Frozen<'m> {
        let fields = root.fields();
        let manifest = ManifestRoot {
            commit: root.commit(),
            blkno: fields.manifest.node.blkno(),
            seq: fields.manifest.node.seq(),
            height: fields.manifest.height,
        };
        let seq_next = Seq(fields.next_seq.get());
        let first_open = open.map_or(seq_next, |open| open.min(seq_next));
        let blocks_free = fields.free_blocks.get().saturating_sub(data_floor(blocks));
        Frozen {
            logged,
            root: RootNow {
                root: manifest,
                seq_stable: Seq(first_open.0.saturating_sub(1)),
                seq_open: seq_next.max(Seq(1)),
            },
            numbers: Statfs {
                blocks,
                blocks_free: blocks_free.saturating_add(lent).min(blocks),
                ino_next: fields.next_ino.into(),
            },
        }
    }
}

/// What stands in for a server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stand {
    root: ManifestRoot,
    /// Locks granted so far.
    grants: u64,
}

impl<'m> Mount<'m> {
    /// Mounts a frozen volume, without a server. To be called on a read-only mount, before anything
    /// else is.
    ///
    /// Says whether there can be such a volume.
    pub fn freeze(&mut self, now: Instant, frozen: &Frozen<'m>) -> bool {
        assert!(self.config.read_only, "what is frozen is only read");
        let RootNow { root, seq_stable, seq_open } = frozen.root;
        if self.note_root(&root).is_err() || self.locks.handle_greeting(TERM, false).is_err() {
            return false;
        }
        if frozen.logged.iter().any(|run| run.check(self.config.volume.blocks()).is_err()) {
            return false;
        }
        if !is_active(Mutant::FrozenWithoutJournals) {
            self.reader.overlay(frozen.logged);
        }
        self.feed.learn(seq_stable);
        self.transactions.open(seq_open);
        self.statfs.learn(now, &frozen.numbers);
        self.way.only_watch();
        self.looks.begin(now);
        self.frozen = Some(Stand { root, grants: 0 });
        true
    }

    /// Sees to what a server would do.
    pub(super) fn step_frozen(&mut self, now: Instant) -> More {
        let Some(mut stand) = self.frozen.filter(|_| !self.has_ended()) else { return More::No };
        let is_written = |slot: &Slot| self.way.watcher.is_written(*slot);
        if let Some(slot) = Slot::ALL.into_iter().find(is_written)
            && !is_active(Mutant::FrozenWithoutLook)
        {
            self.refuse(now, Refusal::InUse(slot));
            return More::Yes;
        }
        if self.life == Life::Joining && self.way.watcher.is_deserted(PATIENCE) {
            self.life = Life::Mounted;
            self.lease_until = LEASE_END;
            self.locks.handle_lease(now, LEASE_END);
            return More::Yes;
        }
        let mut more = More::No;
        while let Some(message) = self.locks.poll_message(now) {
            // What is given back, nobody waits for.
            let ToServer::Request { name, mode } = message else { continue };
            stand.grants += 1;
            let grant = ToClient::Grant { name, generation: stand.grants, mode };
            let taken = self.locks.handle_message(now, TERM, &grant);
            assert!(taken.is_ok(), "it was just asked for");
            more = More::Yes;
        }
        self.frozen = Some(stand);
        if core::mem::take(&mut self.root_wanted) {
            let known = self.reader.answer_root(&stand.root);
            assert!(known.is_ok(), "it was taken before");
            more = More::Yes;
        }
        if self.wants_feed() {
            self.feed.asked();
            self.feed.answered();
            more = More::Yes;
        }
        more
    }
}
