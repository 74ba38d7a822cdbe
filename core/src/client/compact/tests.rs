//! Remote compaction on an in-memory disk with injected errors. The output matches a model or the
//! job fails, and each result is true when it is reported.

extern crate std;

mod merges;
mod transfers;

use super::{CompactLimits, CompactLimitsError, Compactor, Counters, IN_FLIGHT_MAX};
use crate::btree::rig::carve;
use crate::format::extent::Extent;
use crate::format::key::{Key, KeyBytes};
use crate::format::records::ManifestEntry;
use crate::format::run::{SEGMENT_BLOCKS, Value};
use crate::format::super_block::Super;
use crate::format::super_block::tests::identity;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{Compact, CompactRunRecord, CompactSpaceRecord};
use crate::format::{Block, BlockNo, Ino, RunId};
use crate::lsm::build::{BuildSpace, Refused, RunBuilder, filter_blocks};
use crate::node::More;
use crate::rng::Rng;
use outrider_hal::{BlockOp, BlockRequest, Completion, IoError};
use std::boxed::Box;
use std::collections::{BTreeMap, BTreeSet};
use std::vec::Vec;

type Items = BTreeMap<KeyBytes, Option<Vec<u8>>>;

const LIMITS: CompactLimits = CompactLimits { at_once: 2, frames: 32 };
/// First block of the space for output runs.
const SPACE: u64 = 8192;

fn volume() -> Super {
    Super::new(&identity()).unwrap()
}

fn fresh() -> &'static mut Block {
    Box::leak(Box::new(Block::ZERO))
}

fn key(n: u64) -> KeyBytes {
    Key::inode(Ino(n + 1)).into()
}

struct Rig {
    compactor: Compactor<'static>,
    disk: BTreeMap<u64, Block>,
    in_flight: Vec<BlockRequest<'static>>,
    rng: Rng,
    /// One in this many requests fails. 0 disables errors.
    errors: u64,
    next: u64,
    /// Blocks written since the last flush.
    unflushed: BTreeSet<u64>,
    allowed: std::ops::Range<u64>,
}

impl Rig {
    fn new(seed: u64) -> Rig {
        let mut compactor = carve(|arena| Compactor::carve(arena, &LIMITS, &volume()));
        assert_eq!(compactor.ready().unwrap().at_once, 2);
        compactor.handle_ready_sent();
        compactor.handle_ready_answered(None);
        Rig {
            compactor,
            disk: BTreeMap::new(),
            in_flight: Vec::new(),
            rng: Rng::new(seed),
            errors: 0,
            next: 1,
            unflushed: BTreeSet::new(),
            allowed: SPACE..SPACE + 4 * SEGMENT_BLOCKS,
        }
    }

    fn run(&mut self) -> (Items, ManifestEntry) {
        let most = 1 + self.rng.below(200);
        let items = self.items(most);
        let entry = self.build(&items);
        (items, entry)
    }

    fn items(&mut self, most: u64) -> Items {
        let mut items = Items::new();
        for _ in 0..most {
            let bytes = std::vec![self.rng.number() as u8; self.rng.below(200) as usize];
            let is_tombstone = self.rng.one_in(4);
            items.insert(key(self.rng.below(500)), (!is_tombstone).then_some(bytes));
        }
        items
    }

    /// Writes a run of these items to the disk.
    fn build(&mut self, items: &Items) -> ManifestEntry {
        let (of, filter_key) = (volume().volume(), volume().fields().name_key);
        let filter = (0..filter_blocks(items.len() as u64)).map(|_| fresh());
        let extent = Extent::new(BlockNo(300 + self.next * 64), 64);
        let (run, space) = (RunId(self.next), carve(BuildSpace::carve));
        self.next += 1;
        let mut builder = RunBuilder::new(&of, &filter_key, run, extent, space, filter);
        for (key, stored) in items {
            let value = stored.as_deref().map_or(Value::Tombstone, Value::Bytes);
            while let Err(refused) = builder.push(key, &value) {
                assert_eq!(refused, Refused::Block);
                if let Some(sealed) = builder.turn(fresh()) {
                    self.disk.insert(sealed.blkno.0, sealed.block.clone());
                }
            }
        }
        while let (Some(sealed), _) = builder.finish(fresh()) {
            self.disk.insert(sealed.blkno.0, sealed.block.clone());
        }
        builder.entry().0
    }

    /// Requests a compaction of these level-0 runs, oldest first.
    fn request(&mut self, id: u64, runs: &[ManifestEntry], at: u64) -> Result<(), ErrorCode> {
        let uppers: Vec<_> =
            (5..).zip(runs).map(|(order, entry)| CompactRunRecord::new(order, entry)).collect();
        let spaces: Vec<_> = (0..2)
            .map(|piece| {
                let extent = Extent::new(BlockNo(at + piece * SEGMENT_BLOCKS), SEGMENT_BLOCKS);
                CompactSpaceRecord::new(RunId(1000 + 2 * id + piece), extent)
            })
            .collect();
        let compact = Compact::new(Compact::fixed(id, 1, true, None), &uppers, &[], &spaces);
        self.compactor.handle_compact(&compact.unwrap())
    }

    /// Steps the compactor and completes one block request. Returns whether work remains.
    fn turn(&mut self) -> bool {
        let more = self.compactor.step();
        self.in_flight.extend(std::iter::from_fn(|| self.compactor.poll_request()));
        assert!(self.in_flight.len() as u32 <= IN_FLIGHT_MAX);
        if self.in_flight.is_empty() {
            return more == More::Yes;
        }
        let at = self.rng.below(self.in_flight.len() as u64) as usize;
        let BlockRequest { tag, mut op } = self.in_flight.swap_remove(at);
        let fails = self.errors > 0 && self.rng.one_in(self.errors);
        match &mut op {
            BlockOp::Read(blkno, block) => block.0 = self.disk[&blkno.0].0,
            BlockOp::Write(blkno, block) => {
                assert!(self.allowed.contains(&blkno.0), "{blkno} was not lent");
                self.disk.insert(blkno.0, (**block).clone());
                self.unflushed.insert(blkno.0);
            }
            BlockOp::Flush if fails => {}
            BlockOp::Flush => self.unflushed.clear(),
            BlockOp::Discard(..) => unreachable!("nothing is discarded"),
        }
        let result = if fails { Err(IoError::Device) } else { Ok(()) };
        self.compactor.handle_completion(Completion { tag, op, result });
        true
    }

    /// Runs a compaction to its end and acknowledges it. Returns its error or its output item
    /// count.
    fn result(&mut self, id: u64) -> Result<u64, ErrorCode> {
        while !self.compactor.has_result() {
            assert!(self.turn() || self.compactor.has_result(), "no progress");
        }
        let result = self.compactor.result().unwrap();
        assert_eq!(result.id, id);
        let outcome = match result.error {
            Some(error) => Err(error),
            None => Ok(result.runs().map(|entry| u64::from(entry.items.get())).sum()),
        };
        let writes = |request: &BlockRequest<'_>| matches!(request.op, BlockOp::Write(..));
        assert!(!self.in_flight.iter().any(writes), "a write is still in flight");
        assert!(outcome.is_err() || self.unflushed.is_empty(), "a write was not flushed");
        self.compactor.handle_result_sent();
        assert!(self.compactor.result().is_none(), "one at a time");
        self.compactor.handle_result_answered(Some(ErrorCode::Busy));
        assert!(self.compactor.has_result(), "the result is resent after Busy");
        assert!(self.compactor.result().is_some());
        self.compactor.handle_result_sent();
        self.compactor.handle_result_answered(None);
        outcome
    }
}

#[test]
fn compaction_matches_model_or_reports_io_error() {
    let mut totals = Counters::default();
    for seed in 0..60 {
        let mut rig = Rig::new(seed);
        let (mut runs, mut model) = (Vec::new(), BTreeMap::new());
        for _ in 0..2 + rig.rng.below(6) {
            let (items, entry) = rig.run();
            runs.push(entry);
            for (key, stored) in items {
                match stored {
                    Some(bytes) => drop(model.insert(key, bytes)),
                    None => drop(model.remove(&key)),
                }
            }
        }
        rig.errors = if seed % 3 == 0 { 40 } else { 0 };
        rig.request(seed + 1, &runs, SPACE).unwrap();
        match rig.result(seed + 1) {
            Ok(items) => assert_eq!(items, model.len() as u64),
            Err(error) => assert_eq!((error, seed % 3), (ErrorCode::Io, 0)),
        }
        assert!(rig.compactor.is_idle());
        let Counters { done, failed, .. } = rig.compactor.counters();
        (totals.done, totals.failed) = (totals.done + done, totals.failed + failed);
    }
    assert!(totals.done > 40 && totals.failed > 3, "{totals:?}");
}

#[test]
fn failed_flush_of_another_component_fails_compaction() {
    let mut rig = Rig::new(1);
    let runs = [rig.run().1, rig.run().1];
    rig.request(1, &runs, SPACE).unwrap();
    while rig.unflushed.is_empty() {
        assert!(rig.turn());
    }
    rig.compactor.handle_failed_flush();
    assert_eq!(rig.result(1), Err(ErrorCode::Io));
    rig.request(2, &runs, SPACE).unwrap();
    assert!(rig.result(2).is_ok());
}

#[test]
fn ready_is_sent_to_new_leader_after_jobs_are_cancelled() {
    for turns in 0..40 {
        let mut rig = Rig::new(turns);
        let runs: Vec<_> = (0..4).map(|_| rig.run().1).collect();
        rig.request(1, &runs[..2], SPACE).unwrap();
        rig.request(2, &runs[2..], SPACE + 2 * SEGMENT_BLOCKS).unwrap();
        assert_eq!(rig.request(3, &runs, SPACE), Err(ErrorCode::Busy), "two at a time");
        for _ in 0..turns {
            rig.turn();
        }
        rig.compactor.handle_new_leader();
        assert_eq!(rig.request(4, &runs, SPACE), Err(ErrorCode::Busy), "it is not ready");
        while rig.compactor.ready().is_none() {
            assert!(!rig.compactor.has_result());
            assert!(rig.turn() || rig.compactor.ready().is_some(), "no progress");
        }
        let touches = |request: &BlockRequest<'_>| !matches!(request.op, BlockOp::Read(..));
        assert!(!rig.in_flight.iter().any(touches), "a write or flush is still in flight");
        rig.compactor.handle_ready_sent();
        assert!(rig.compactor.ready().is_none());
        rig.compactor.handle_ready_answered(None);
        rig.request(5, &runs, SPACE).unwrap();
        assert!(rig.result(5).is_ok());
        rig.compactor.close();
        assert_eq!(rig.request(6, &runs, SPACE), Err(ErrorCode::Stopping));
    }
}

#[test]
fn invalid_compaction_request_is_refused() {
    let mut rig = Rig::new(1);
    let runs: Vec<_> = (0..3).map(|_| rig.run().1).collect();
    let upper = [CompactRunRecord::new(7, &runs[0])];
    let two = [upper[0], CompactRunRecord::new(8, &runs[1])];
    let space =
        |run, start, len| [CompactSpaceRecord::new(RunId(run), Extent::new(BlockNo(start), len))];
    let good = space(1000, SPACE, 100);
    let inside = runs[0].extent().start().0;
    for (target, uppers, lowers, spaces) in [
        // The target level does not exist.
        (10, &upper[..], &[][..], &good),
        // Two upper runs from a level other than 0.
        (2, &two[..], &[][..], &good),
        // Lower runs in an intra-L0 compaction.
        (0, &two[..], &upper[..], &good),
        // Output space: longer than a segment, outside the volume, over an input, with an input's
        // id.
        (1, &upper[..], &[][..], &space(1000, SPACE, SEGMENT_BLOCKS + 1)),
        (1, &upper[..], &[][..], &space(1000, u64::MAX / 2, 100)),
        (1, &upper[..], &[][..], &space(1000, inside, 1)),
        (1, &upper[..], &[][..], &space(runs[0].run().0, SPACE, 100)),
    ] {
        let fixed = Compact::fixed(1, target, false, None);
        match Compact::new(fixed, uppers, lowers, spaces) {
            Ok(asked) => {
                assert_eq!(rig.compactor.handle_compact(&asked), Err(ErrorCode::Invalid));
            }
            Err(_) => assert_eq!(target, 10),
        }
    }
    assert!(rig.compactor.is_idle());
    // An input block has been overwritten, and so has the parity block that would restore it.
    rig.disk.insert(inside, Block::ZERO);
    rig.disk.insert(runs[0].stripe().unwrap().parity().blkno.0, Block::ZERO);
    rig.request(9, &runs, SPACE).unwrap();
    assert_eq!(rig.result(9), Err(ErrorCode::Corrupt));
}

#[test]
fn limits_are_checked() {
    assert_eq!(LIMITS.validate(), Ok(()));
    assert_eq!(CompactLimits { at_once: 3, ..LIMITS }.validate(), Err(CompactLimitsError::AtOnce));
    assert_eq!(CompactLimits { frames: 3, ..LIMITS }.validate(), Err(CompactLimitsError::Frames));
    let none =
        carve(|arena| Compactor::carve(arena, &CompactLimits { at_once: 0, ..LIMITS }, &volume()));
    assert!(none.ready().is_none());
}
