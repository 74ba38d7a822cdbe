//! Change feeds: the inodes that changed in a range of stable sequence numbers.
//!
//! # Reading a page
//!
//! The server reports the *stable* sequence number: no uncommitted change has that number or a
//! lower one. It comes with a root that contains all such changes. So a page is read from the
//! newest root, bypassing the item cache and taking no locks: a lock could only reveal unstable
//! changes, and would force all other clients to commit. A page is one window of one read, which
//! shares the reader with fills.
//!
//! For each page the client first requests a new root. So a page is never older than one that
//! completed earlier on another client, and an entry that has left a feed because its inode changed
//! again does not reappear. Before that, the client commits any synced changes that are only in its
//! journal.
//!
//! # Advancing the feeds
//!
//! The stable number stays below the first number that any client may still use. So an idle client
//! must advance its number: while the manifest keeps changing, it sends empty transactions, the
//! first after [a base interval](crate::client::mount::MountTiming). While each answer has a new
//! manifest, the interval doubles, up to [`DOUBLINGS_MAX`] times. An idle client should cost the
//! server less than a busy one, and only feed readers wait for stability; they lag by at most two
//! intervals.
//!
//! A client stops after [`SAME_MANIFESTS_MAX`] consecutive answers with the same manifest. The
//! second of them opened a number above every change in that manifest, and the third closed it. An
//! empty transaction does not change the manifest, so all clients stop together.
//!
//! # Invariants
//!
//! * The range that is read ends at a number that was stable before the read began.
//! * At most one read is in progress, and waiting requests are served in arrival order.

use super::Ops;
use super::slots::{Park, Stage};
use crate::client::items::Range;
use crate::client::items::key::key_bytes;
use crate::client::mount::{Lifecycle, Mount};
use crate::client::op::query::{Feed, PageWriter, Position, Query};
use crate::client::op::quota::QuotaOp;
use crate::client::op::{Op, OpError, Reply};
use crate::error::Error;
use crate::format::key::{Key, KeyBytes};
use crate::format::wire::message::ManifestRoot;
use crate::format::{BlockNo, CommitNo, Ino, Seq};
use outrider_hal::Instant;

/// Consecutive answers with the same manifest after which empty transactions stop.
const SAME_MANIFESTS_MAX: u8 = 3;
/// Maximum doublings of the interval between empty transactions.
const DOUBLINGS_MAX: u8 = 2;

/// State of the change feeds.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::client::mount) struct FeedState {
    /// Number of root requests sent, and the last one answered.
    requested: u64,
    answered: u64,
    /// The last root request that quotas wait for.
    wanted: u64,
    /// Changes up to this number are all in the newest root.
    stable: Seq,
    /// The slot of the request that the reader is serving, and the bounds of its page.
    reading: Option<(usize, Reading)>,
    /// The newest root, and its manifest.
    root: CommitNo,
    manifest: (BlockNo, u64),
    /// Consecutive answers with this manifest.
    same_manifests: u8,
    /// The start time of the last transaction, and whether it was empty.
    last: Instant,
    was_empty: bool,
    /// The number of times that the interval has doubled.
    doublings: u8,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    stable: Seq,
    last: Position,
}

impl FeedState {
    /// Records a stable number, whose root is already known.
    pub(in crate::client::mount) fn note_stable(&mut self, stable: Seq) {
        // The order of arrival is irrelevant: a stable number stays stable.
        self.stable = self.stable.max(stable);
    }

    /// The stable sequence number.
    pub(in crate::client::mount) fn stable(&self) -> Seq {
        self.stable
    }

    /// Records that a root request was sent.
    pub(in crate::client::mount) fn on_root_requested(&mut self) {
        self.requested += 1;
    }

    /// Records its answer, after the root has been noted.
    pub(in crate::client::mount) fn answered(&mut self) {
        self.answered = self.requested;
    }

    /// Makes a new root request due, and returns its number.
    pub(in crate::client::mount) fn ask_for_root(&mut self) -> u64 {
        self.wanted = self.requested + 1;
        self.wanted
    }

    /// Whether the root request with this number, or a later one, was answered.
    pub(in crate::client::mount) fn has_root(&self, request: u64) -> bool {
        self.answered >= request
    }

    /// Records a root.
    pub(in crate::client::mount) fn note_root(&mut self, root: &ManifestRoot) {
        if root.commit < self.root {
            return;
        }
        self.root = root.commit;
        let manifest = (root.blkno, root.seq);
        if manifest != self.manifest {
            (self.manifest, self.same_manifests) = (manifest, 0);
        }
    }

    /// Records the start of a transaction.
    pub(in crate::client::mount) fn on_transaction_begun(&mut self, now: Instant, is_empty: bool) {
        (self.last, self.was_empty) = (now, is_empty);
    }

    /// Records a commit, after its root has been noted.
    pub(in crate::client::mount) fn on_committed(&mut self, root: &ManifestRoot) {
        if (root.blkno, root.seq) == self.manifest {
            self.same_manifests = self.same_manifests.saturating_add(1);
        }
        self.doublings = match self.was_empty && self.same_manifests <= 1 {
            true => (self.doublings + 1).min(DOUBLINGS_MAX),
            false => 0,
        };
    }
}

impl Ops<'_> {
    /// The wait of a walk that must show the first `edits` edits of this client, of which
    /// `committed` are committed.
    pub(super) fn walk_waits_for(&self, edits: u64, committed: u64) -> Park {
        match edits > committed {
            true => Park::Committed { edits },
            false => Park::Feed { question: self.feed.requested + 1 },
        }
    }

    /// Resumes the walks that waited for the commit of at most `recorded` edits.
    pub(in crate::client::mount) fn resume_walks(&mut self, recorded: u64) {
        let is_recorded =
            |park: &Park| matches!(park, Park::Committed { edits } if *edits <= recorded);
        while let Some(at) = self.slots.oldest_parked(is_recorded) {
            self.slots.set_stage(at, Stage::Parked(self.walk_waits_for(recorded, recorded)));
        }
    }

    /// Whether a walk or a quota waits for a root that has not been requested yet.
    pub(in crate::client::mount) fn wants_feed(&self) -> bool {
        let asked = self.feed.requested;
        self.feed.wanted > asked
            || self.slots.waits(|park| matches!(park, Park::Feed { question } if *question > asked))
    }
}

impl Mount<'_> {
    /// The time of the next empty transaction, if this client stays idle.
    pub(in crate::client::mount) fn empty_commit_time(&self) -> Option<Instant> {
        let waits = self.lifecycle == Lifecycle::Mounted
            && self.ops.feed.same_manifests < SAME_MANIFESTS_MAX
            && !self.is_freezing()
            && self.snapshot.is_none();
        let pause = self.config.timing.empty_commit.saturating_mul(1 << self.ops.feed.doublings);
        (waits && self.items.usage().dirty_items == 0).then(|| self.ops.feed.last.plus(pause))
    }

    /// Begins a feed walk. It waits for a root that contains all of this client's synced changes.
    pub(in crate::client::mount) fn run_walk(&mut self, at: usize) {
        let park = self.ops.walk_waits_for(self.journal.synced().data, self.journal.recorded());
        let request = &mut self.ops.slots.body(at).request;
        let room =
            request.buffer.as_mut().map(|op_buffer| PageWriter::new(op_buffer.buf).is_some());
        match (request.caller.uid, room) {
            (0, Some(true)) => self.ops.slots.set_stage(at, Stage::Parked(park)),
            (0, Some(false)) => self.finish(at, Err(OpError::Range)),
            (0, None) => self.finish(at, Err(OpError::Invalid)),
            (1.., _) => self.finish(at, Err(OpError::NotPermitted)),
        }
    }

    /// Starts the read of the next awaited page.
    pub(in crate::client::mount) fn step_feed(&mut self) {
        let FeedState { answered, stable, .. } = self.ops.feed;
        let is_answered =
            |park: &Park| matches!(park, Park::Feed { question } if *question <= answered);
        while let Some(at) = self.ops.slots.oldest_parked(is_answered) {
            if let Op::Quota(QuotaOp::List { first, last }) = self.ops.slots.body(at).request.op {
                return self.read_listing(at, &first, &last);
            }
            if let Some((first, last)) = self.next_tag_scan(at) {
                return self.read_listing(at, &first, &last);
            }
            let request = &mut self.ops.slots.body(at).request;
            let (Op::Query(Query::Walk { feed, first, last, is_stable }), Some(op_buffer)) =
                (&request.op, &mut request.buffer)
            else {
                return;
            };
            let (feed, first) = (*feed, *first);
            let last = if *is_stable { (*last).min(end(stable)) } else { *last };
            if first > last {
                let writer = PageWriter::new(op_buffer.buf).expect("run_walk checked the buffer");
                op_buffer.len = writer.finish(stable, last, true);
                self.finish(at, Ok(Reply::Bytes));
                continue;
            }
            let (from, to) = (key_bytes(&key(feed, first)), key_bytes(&key(feed, last)));
            if self.reader.scan(Range { first: from, last: to }).is_err() {
                return;
            }
            self.ops.feed.reading = Some((at, Reading { stable, last }));
            self.ops.slots.set_stage(at, Stage::Parked(Park::Reading));
        }
    }

    /// Handles the result of a feed read.
    pub(in crate::client::mount) fn on_scanned(&mut self, result: Result<(), Error>) {
        let reading = self.ops.feed.reading.take();
        let waits = |at: &usize| self.ops.slots.stage(*at) == Stage::Parked(Park::Reading);
        if let Some((at, reading)) = reading.filter(|(at, _)| waits(at)) {
            match result {
                Ok(()) => self.fill_page(at, &reading),
                Err(_) => self.finish(at, Err(OpError::Io)),
            }
        }
        self.reader.end_scan();
        self.step_feed();
    }

    /// Copies the entries that were read into the request's page.
    fn fill_page(&mut self, at: usize, reading: &Reading) {
        let request = &mut self.ops.slots.body(at).request;
        let (Op::Query(Query::Walk { first, .. }), Some(op_buffer)) =
            (&mut request.op, &mut request.buffer)
        else {
            return;
        };
        let (Some(found), Some(mut writer)) =
            (self.reader.scanned(), PageWriter::new(op_buffer.buf))
        else {
            return;
        };
        let mut through = position(found.last());
        for key in found.keys() {
            let at = position(key);
            if !writer.push(at) {
                break;
            }
            through = if writer.is_full() { at } else { through };
        }
        let is_end = through >= reading.last;
        if let (true, false, Some(next)) = (writer.is_empty(), is_end, through.next()) {
            *first = next;
            let known = Park::Feed { question: self.ops.feed.answered };
            return self.ops.slots.set_stage(at, Stage::Parked(known));
        }
        op_buffer.len = writer.finish(reading.stable, through, is_end);
        self.finish(at, Ok(Reply::Bytes));
    }
}

/// The last position with this number.
fn end(seq: Seq) -> Position {
    Position { seq, ..Position::LAST }
}

fn key(feed: Feed, at: Position) -> Key {
    match feed {
        Feed::Meta => Key::meta_seq(at.seq, at.ino),
        Feed::Data => Key::data_seq(at.seq, at.ino),
    }
}

/// The position of a key within a feed's range. The key need not be an entry's: a scan that is
/// complete up to the key is also complete up to its position.
fn position(key: &KeyBytes) -> Position {
    let Key { second, third, .. } = Key::from(*key);
    Position { seq: Seq(second), ino: Ino(third) }
}
