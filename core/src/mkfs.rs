//! Volume creation: writes the fixed blocks and a first commit with the free space and the root
//! directory.
//!
//! ```text
//!  Disown ----> Wipe ------> Clear -------> Record -------> Commit -----> Spare ----> Publish
//!  zero the     zero the     initialize     add the root    the store's   the spare   the super
//!  spare        super block  the other      directory to    first commit  flush       block
//!  flush        flush        fixed blocks   commit 1                                  flush
//! ```
//!
//! # Invariants
//!
//! * No valid volume is visible between the second flush and the new spare. The old spare and then
//!   the old super block are durably zeroed before anything else is overwritten, and the new ones
//!   are written only when everything they refer to is durable. An old volume is therefore intact
//!   or gone beyond repair, and the new one is complete or absent.
//! * The trees and the root are written by the same [`Store`] that later serves the volume. This
//!   module writes only the root directory's run and the fixed blocks.
//! * Any I/O error ends the operation. Nothing is retried, and no further write is issued.
//!
//! The caller is responsible for checking that the device's contents may be destroyed.

use crate::arena::{Arena, ArenaFull};
use crate::block::{Limits, Pins, RequestId};
use crate::error::{Corruption, Error, Stop};
use crate::format::account::{QuotaKey, Shard};
use crate::format::extent::Extent;
use crate::format::features::INCOMPAT_DEFAULT;
use crate::format::item::{FileKind, Inode, InodeValue, Time};
use crate::format::key::{Key, KeyBytes};
use crate::format::layout::{FIRST_BLKNO, MARKER_BLKNO, QUORUM_BLKNO, SUPER_BLKNO, spare_blkno};
use crate::format::marker;
use crate::format::quorum::{Slot, emit_blank};
use crate::format::quota::{Usage, accounts};
use crate::format::records::{ManifestEntry, ManifestKey};
use crate::format::run::Value;
use crate::format::super_block::{Identity, Super};
use crate::format::{Block, BlockNo, Ino, RunId, Seq};
use crate::lsm::build::{BuildSpace, RunBuilder, Sealed};
use crate::node::{More, OnDevice};
use crate::store::{Store, StoreEvent};
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};
use zerocopy::IntoBytes;

/// The cache limits of the store during mkfs.
const LIMITS: Limits = Limits {
    // The dirty frames plus one plan's pins.
    frames: 352,
    // One plan, the blocks it creates, and those that finalizing the commit may change.
    dirty: 256,
    pins: 96,
    creates: 40,
    // The store's own job, and the root directory.
    requests: 2,
    // The extents of a root's reserve.
    fresh: 64,
    freed: 256,
};
/// Maximum number of fixed-block writes in flight.
const BUFFERS: usize = 16;
/// Blocks of the root directory's run: one of items, one of index, one of filter.
const RUN_BLOCKS: u64 = 3;
/// The level of that run. It is not 0, because no client wrote the run.
const RUN_LEVEL: u8 = 1;
/// The transaction that creates the root directory.
const SEQ: Seq = Seq(1);
const RUN: RunId = RunId(1);
const ROOT_INO: Ino = Ino(1);

const STORE_JOB: RequestId = RequestId { index: 0, generation: 0 };
const RECORD_JOB: RequestId = RequestId { index: 1, generation: 0 };
const TAG_WRITE: Tag = Tag(Store::TAGS);
const TAG_FLUSH: Tag = Tag(Store::TAGS + 1);

/// The parameters of a new volume.
#[derive(Debug, Clone)]
pub struct MkfsParams {
    /// The volume's ID, label, size, voters and secrets.
    pub identity: Identity,
    /// The current time, for the root directory's timestamps.
    pub now: Time,
    /// Whether the volume gets redundant metadata.
    pub is_redundant: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Disown,
    Wipe,
    Clear,
    Record,
    Commit,
    Spare,
    Publish,
    Done,
    Failed,
}

/// The state machine that creates a volume.
pub struct Mkfs<'m> {
    volume: Super,
    now: Time,
    phase: Phase,
    store: Store<'m>,
    pins: Pins<'m>,
    space: Option<BuildSpace<'m>>,
    /// The manifest entry of the root directory's run, once it is built.
    entry: Option<ManifestEntry>,
    buffers: heapless::Vec<&'m mut Block, BUFFERS>,
    /// Blocks of the run that are to be written.
    sealed: heapless::Vec<Sealed<'m>, { RUN_BLOCKS as usize }>,
    /// The index of the phase's next write.
    next: u64,
    in_flight: u32,
    flush: Flush,
    outcome: Option<Result<(), Error>>,
}

/// The state of the flush that ends a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flush {
    Pending,
    InFlight,
    Done,
}

impl<'m> Mkfs<'m> {
    /// Carves the state machine. The inner result is an error if the identity is invalid.
    pub fn carve(
        arena: &mut Arena<'m>,
        recipe: &MkfsParams,
    ) -> Result<Result<Mkfs<'m>, Corruption>, ArenaFull> {
        Mkfs::carve_with_features(arena, recipe, INCOMPAT_DEFAULT)
    }

    /// Like [`carve`](Self::carve), for a volume with these features. The recipe decides on
    /// redundancy.
    pub fn carve_with_features(
        arena: &mut Arena<'m>,
        recipe: &MkfsParams,
        features: u64,
    ) -> Result<Result<Mkfs<'m>, Corruption>, ArenaFull> {
        let volume = match Super::new(&recipe.identity).map(|new| new.with_features(features)) {
            Ok(volume) if recipe.is_redundant => volume,
            Ok(volume) => volume.without_redundancy(),
            Err(what) => return Ok(Err(what)),
        };
        let store = Store::carve(arena, &LIMITS, &volume, STORE_JOB)?;
        let mut pins = Pins::carve(arena, &LIMITS)?;
        pins.begin(RECORD_JOB);
        let space = BuildSpace::carve(arena)?;
        let blocks = arena.slice(BUFFERS as u32, |_| Block::ZERO)?;
        Ok(Ok(Mkfs {
            volume,
            now: recipe.now,
            phase: Phase::Disown,
            store,
            pins,
            space: Some(space),
            entry: None,
            buffers: blocks.iter_mut().collect(),
            sealed: heapless::Vec::new(),
            next: 0,
            in_flight: 0,
            flush: Flush::Pending,
            outcome: None,
        }))
    }

    /// Returns the result once, after the operation has ended.
    pub fn poll_outcome(&mut self) -> Option<Result<(), Error>> {
        self.outcome.take()
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.next, self.flush) = (phase, 0, Flush::Pending);
    }

    fn fail(&mut self, error: Error) {
        if self.phase != Phase::Failed {
            self.enter(Phase::Failed);
            self.outcome = Some(Err(error));
        }
    }

    /// The address of write number `index` of the current phase.
    fn target(&self, index: u64) -> Option<BlockNo> {
        let spare = spare_blkno(self.volume.blocks());
        match self.phase {
            Phase::Wipe | Phase::Publish => (index == 0).then_some(SUPER_BLKNO),
            Phase::Clear if index < FIRST_BLKNO.0 => Some(BlockNo(index)),
            Phase::Clear => {
                let ring = self.volume.mirror_ring()?;
                Some(ring.start().plus(index - FIRST_BLKNO.0)).filter(|at| ring.contains(*at))
            }
            Phase::Disown | Phase::Spare => (index == 0).then_some(spare),
            Phase::Record | Phase::Commit | Phase::Done | Phase::Failed => None,
        }
    }

    fn fill(&self, blkno: BlockNo, block: &mut Block) {
        block.0.fill(0);
        let slot = blkno.0.checked_sub(QUORUM_BLKNO.0).and_then(|slot| u8::try_from(slot).ok());
        match (self.phase, slot.and_then(Slot::new)) {
            (Phase::Spare | Phase::Publish, _) => self.volume.seal(block, blkno),
            (Phase::Clear, Some(slot)) => {
                emit_blank(block, &self.volume.volume(), QUORUM_BLKNO, slot);
            }
            (Phase::Clear, None) if blkno == MARKER_BLKNO => marker::emit(block),
            (Phase::Disown | Phase::Wipe | Phase::Clear, _) => {}
            (Phase::Record | Phase::Commit | Phase::Done | Phase::Failed, _) => {
                unreachable!("a phase without targets")
            }
        }
    }

    /// The next request of a phase that writes fixed blocks.
    fn next_write(&mut self) -> Option<BlockRequest<'m>> {
        if let Some(blkno) = self.target(self.next) {
            let buffer = self.buffers.pop()?;
            self.fill(blkno, buffer);
            self.next += 1;
            self.in_flight += 1;
            return Some(BlockRequest { tag: TAG_WRITE, op: BlockOp::Write(blkno, buffer) });
        }
        let ended = self.in_flight == 0 && self.flush == Flush::Pending;
        if !ended || self.phase == Phase::Clear {
            return None;
        }
        self.flush = Flush::InFlight;
        Some(BlockRequest { tag: TAG_FLUSH, op: BlockOp::Flush })
    }

    /// Adds the root directory to the first commit: allocates its run and records it in the
    /// manifest.
    fn record(&mut self) -> Result<(), Stop> {
        let Store { trees, cache, .. } = &mut self.store;
        let Some(whole) = trees.free.find(RUN_BLOCKS, cache, &mut self.pins)? else {
            return Err(Error::NoSpace.into());
        };
        if whole.len() < RUN_BLOCKS {
            return Err(Error::NoSpace.into());
        }
        let part = Extent::new(whole.start(), RUN_BLOCKS);
        let items = Self::items(self.now, self.volume.has_quotas());
        // A retry after a wait finds the same extent, so the run is built only once.
        let entry = *self.entry.get_or_insert_with(|| {
            let space = self.space.take().expect("built once");
            let mut fresh = || self.buffers.pop().expect("nothing is being written");
            let blocks = core::array::from_fn(|_| fresh());
            let Built { entry, sealed, unused } = build(&self.volume, part, &items, space, blocks);
            self.sealed = sealed.into_iter().collect();
            self.buffers.push(unused).map_err(drop).expect("a buffer was just popped");
            entry
        });
        let mut edits = self.store.edits();
        edits.take(whole, part);
        let key = ManifestKey { level: RUN_LEVEL, first: items[0].0, order: 0.into() };
        edits.insert(key, entry.as_bytes());
        self.store.apply(&edits, &mut self.pins)?;
        let Store { trees, cache, .. } = &mut self.store;
        trees.next_run = RUN.next();
        trees.next_seq = SEQ.next();
        cache.release(&mut self.pins);
        Ok(())
    }

    /// The items of an empty root directory, in key order.
    fn items(now: Time, has_quotas: bool) -> heapless::Vec<RootItem, 5> {
        let empty = Inode::empty(FileKind::Directory, now);
        let inode =
            Inode { permissions: 0o755, meta_seq: SEQ, nlink: 2, counted: has_quotas, ..empty };
        let usage: InodeValue = Usage::of(&inode).emit().as_bytes().iter().copied().collect();
        let counter = |account| (QuotaKey::Usage(account, Shard::FIRST), usage.clone());
        let counters = accounts(&inode).into_iter().map(counter);
        let quotas = [(QuotaKey::Complete, InodeValue::new())].into_iter().chain(counters);
        [(Key::meta_seq(SEQ, ROOT_INO), InodeValue::new())]
            .into_iter()
            .chain(quotas.filter(|_| has_quotas).map(|(key, value)| (Key::quota(key), value)))
            .chain([(Key::inode(ROOT_INO), inode.emit())])
            .map(|(key, value)| (key.into(), value))
            .collect()
    }

    fn step_store(&mut self) -> More {
        let mut woken = false;
        while self.store.poll_wake().is_some() {
            woken = true;
        }
        let more = self.store.step();
        match self.store.poll_event() {
            Some(StoreEvent::Durable(commit)) => {
                self.store.confirm(commit);
                self.enter(Phase::Spare);
                return More::Yes;
            }
            Some(StoreEvent::Failed(error)) => self.fail(error),
            Some(StoreEvent::Loaded | StoreEvent::Refused(_)) => {
                unreachable!("nothing was loaded")
            }
            None => {}
        }
        if woken { More::Yes } else { more }
    }

    fn step_record(&mut self) -> More {
        let more = self.step_store();
        if self.phase != Phase::Record || self.store.open_commit().is_none() {
            return more;
        }
        match self.record() {
            Ok(()) => {
                self.phase = Phase::Commit;
                More::Yes
            }
            Err(Stop::Wait(_)) => more,
            Err(Stop::Fail(error)) => {
                self.fail(error);
                More::No
            }
        }
    }

    fn step_commit(&mut self) -> More {
        // The commit's flush must cover the run and the fixed blocks, so wait for those writes.
        let written = self.sealed.is_empty() && self.in_flight == 0;
        if self.next == 0 && written {
            self.next = 1;
            self.store.commit();
        }
        self.step_store()
    }

    fn step_fixed(&mut self) -> More {
        let written = self.target(self.next).is_none() && self.in_flight == 0;
        let flushed = self.flush == Flush::Done;
        let next = match self.phase {
            Phase::Disown if flushed => Phase::Wipe,
            Phase::Wipe if flushed => Phase::Clear,
            Phase::Clear if written => Phase::Record,
            Phase::Spare if flushed => Phase::Publish,
            Phase::Publish if flushed => Phase::Done,
            Phase::Disown | Phase::Wipe | Phase::Clear | Phase::Spare | Phase::Publish => {
                return More::No;
            }
            Phase::Record | Phase::Commit | Phase::Done | Phase::Failed => return More::No,
        };
        self.enter(next);
        match next {
            Phase::Record => self.store.format(),
            Phase::Done => self.outcome = Some(Ok(())),
            Phase::Disown | Phase::Wipe | Phase::Clear | Phase::Commit => {}
            Phase::Spare | Phase::Publish | Phase::Failed => {}
        }
        More::Yes
    }
}

/// An item of a new volume: its key, and its value, which is no longer than an inode's.
type RootItem = (KeyBytes, InodeValue);

/// The root directory's run: its manifest entry, the blocks to write, and the unused buffer.
struct Built<'m> {
    entry: ManifestEntry,
    sealed: [Sealed<'m>; RUN_BLOCKS as usize],
    unused: &'m mut Block,
}

/// Builds the run of these items in an extent of [`RUN_BLOCKS`] blocks.
fn build<'m>(
    volume: &Super,
    extent: Extent,
    items: &[RootItem],
    space: BuildSpace<'m>,
    blocks: [&'m mut Block; RUN_BLOCKS as usize + 1],
) -> Built<'m> {
    let [first, third, unused, filter] = blocks;
    let key = &volume.fields().name_key;
    let mut run = RunBuilder::new(&volume.volume(), key, RUN, extent, space, [filter]);
    assert!(run.turn(first).is_none(), "the first block");
    for (key, value) in items {
        assert!(run.push(key, &Value::Bytes(value)).is_ok(), "the items fit a block");
    }
    // The items, the filter, and either an index or a parity block, which consumes a buffer.
    let mut spare = heapless::Vec::<_, 2>::from_array([unused, third]);
    let sealed = core::array::from_fn(|_| {
        let (sealed, unused) = run.finish(spare.pop().expect("only one buffer is consumed"));
        spare.extend(unused);
        sealed.expect("the run has three blocks")
    });
    Built { entry: run.entry().0, sealed, unused: spare.pop().expect("one buffer is left") }
}

impl<'m> OnDevice<'m> for Mkfs<'m> {
    fn step(&mut self) -> More {
        match self.phase {
            Phase::Disown | Phase::Wipe | Phase::Clear | Phase::Spare | Phase::Publish => {
                self.step_fixed()
            }
            Phase::Record => self.step_record(),
            Phase::Commit => self.step_commit(),
            Phase::Done | Phase::Failed => More::No,
        }
    }

    fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        match self.phase {
            Phase::Disown | Phase::Wipe | Phase::Clear | Phase::Spare | Phase::Publish => {
                self.next_write()
            }
            Phase::Record | Phase::Commit => match self.sealed.pop() {
                Some(Sealed { blkno, block }) => {
                    self.in_flight += 1;
                    Some(BlockRequest { tag: TAG_WRITE, op: BlockOp::Write(blkno, block) })
                }
                None => self.store.poll_request(),
            },
            Phase::Done | Phase::Failed => None,
        }
    }

    fn on_completed(&mut self, completion: Completion<'m>) {
        if completion.tag.0 < Store::TAGS {
            self.store.handle_completion(completion);
            return;
        }
        let blkno = match completion.op {
            BlockOp::Read(blkno, buffer) | BlockOp::Write(blkno, buffer) => {
                self.in_flight -= 1;
                self.buffers.push(buffer).map_err(drop).expect("no more than were carved");
                blkno
            }
            BlockOp::Flush => {
                self.flush = Flush::Done;
                SUPER_BLKNO
            }
            BlockOp::Discard(..) => unreachable!("mkfs issues no discards"),
        };
        if let Err(error) = completion.result {
            self.fail(Error::Io { blkno, error });
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
