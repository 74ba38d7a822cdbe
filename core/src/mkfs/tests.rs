//! Tests of volume creation on an in-memory device.

extern crate std;

use super::{Mkfs, MkfsParams};
use crate::arena::Arena;
use crate::arena::tests::region;
use crate::error::{Corruption, Error};
use crate::format::item::Time;
use crate::format::layout::{MARKER_BLKNO, SUPER_BLKNO, spare_blkno};
use crate::format::super_block::tests::identity;
use crate::format::super_block::{Identity, Super, Unverified};
use crate::format::{Block, BlockNo};
use crate::node::{Action, Event, More, Node};
use crate::rng::Rng;
use core::assert_matches;
use outrider_hal::{BlockOp, BlockRequest, Completion, Instant, IoError};
use std::boxed::Box;
use std::collections::BTreeMap;
use std::vec::Vec;

pub(crate) const BLOCKS: u64 = 1 << 14;

/// An in-memory device. Blocks that were never written read as zeros.
#[derive(Clone, Default)]
pub(crate) struct Disk {
    pub(crate) blocks: BTreeMap<u64, Block>,
    /// Writes and flushes, in execution order.
    pub(crate) steps: Vec<Step>,
    /// The index of the write or flush that fails.
    pub(crate) fails_at: Option<usize>,
}

#[derive(Clone)]
pub(crate) enum Step {
    Write(u64, Box<Block>),
    Flush,
}

impl Disk {
    pub(crate) fn block(&self, blkno: BlockNo) -> Block {
        self.blocks.get(&blkno.0).cloned().unwrap_or(Block::ZERO)
    }

    fn transfer(&mut self, op: &mut BlockOp<'static>) -> Result<(), IoError> {
        let fails = self.fails_at == Some(self.steps.len());
        match op {
            BlockOp::Read(blkno, block) => block.0 = self.block(*blkno).0,
            BlockOp::Write(..) | BlockOp::Flush if fails => return Err(IoError::Device),
            BlockOp::Write(blkno, block) => {
                assert!(blkno.0 < BLOCKS);
                self.blocks.insert(blkno.0, block.clone());
                self.steps.push(Step::Write(blkno.0, Box::new(block.clone())));
            }
            BlockOp::Flush => self.steps.push(Step::Flush),
            BlockOp::Discard(..) => unreachable!("nothing is discarded"),
        }
        Ok(())
    }

    /// Runs a node until it is idle, completing its requests in random order.
    pub(crate) fn drive(&mut self, node: &mut impl Node<'static>, seed: u64) {
        let mut rng = Rng::new(seed);
        let mut queue: Vec<BlockRequest<'static>> = Vec::new();
        loop {
            while node.step(Instant(0)) == More::Yes {}
            while let Some(action) = node.poll_action() {
                let Action::Block(request) = action else { panic!("expected a block request") };
                queue.push(request);
            }
            if queue.is_empty() {
                return;
            }
            let mut request = queue.swap_remove(rng.below(queue.len() as u64) as usize);
            let result = self.transfer(&mut request.op);
            let BlockRequest { tag, op } = request;
            node.handle(Instant(0), Event::Completed(Completion { tag, op, result }));
        }
    }
}

pub(crate) fn recipe() -> MkfsParams {
    let identity = Identity { blocks: BLOCKS, ..identity() };
    MkfsParams { identity, now: Time { sec: 1_700_000_000, nsec: 5 }, is_redundant: true }
}

fn carve(recipe: &MkfsParams) -> Result<Mkfs<'static>, Corruption> {
    let mut measure = Arena::measuring();
    Mkfs::carve(&mut measure, recipe).unwrap()?;
    let mut arena = Arena::new(region(measure.bytes_used())).unwrap();
    let made = Mkfs::carve(&mut arena, recipe).unwrap();
    assert_eq!(arena.bytes_used(), measure.bytes_used());
    made
}

/// Creates a volume on this disk.
pub(crate) fn make(disk: &mut Disk, recipe: &MkfsParams, seed: u64) -> Result<(), Error> {
    let mut mkfs = carve(recipe).unwrap();
    disk.drive(&mut mkfs, seed);
    mkfs.poll_outcome().expect("mkfs has ended")
}

/// A disk with a new volume.
pub(crate) fn made() -> Disk {
    let mut disk = Disk::default();
    make(&mut disk, &recipe(), 1).unwrap();
    disk
}

/// The volume on this disk, if its super block verifies.
pub(crate) fn found(disk: &Disk) -> Option<Super> {
    Unverified::new(&disk.block(SUPER_BLKNO)).verify(SUPER_BLKNO, BLOCKS).ok()
}

#[test]
fn a_volume_is_made_with_a_spare_super_block() {
    let disk = made();
    let volume = found(&disk).unwrap();
    assert_eq!(volume.label(), "test");
    // The protective MBR: a partition of type 0xee, and the MBR signature.
    let marker = disk.block(MARKER_BLKNO).0;
    assert_eq!((marker[446 + 4], &marker[510..512]), (0xee, &[0x55, 0xaa][..]));
    let spare = disk.block(spare_blkno(BLOCKS));
    let spare = Unverified::new(&spare).verify(spare_blkno(BLOCKS), BLOCKS).unwrap();
    assert_eq!(spare.volume(), volume.volume());
    assert!(matches!(disk.steps.last(), Some(Step::Flush)));
}

#[test]
fn result_is_independent_of_completion_order() {
    let mut other = Disk::default();
    make(&mut other, &recipe(), 99).unwrap();
    let bytes = |disk: &Disk| -> Vec<(u64, [u8; 4096])> {
        disk.blocks.iter().map(|(blkno, block)| (*blkno, block.0)).collect()
    };
    assert!(bytes(&other) == bytes(&made()));
}

#[test]
fn io_error_aborts_mkfs() {
    let steps = made().steps.len();
    for fails_at in 0..steps {
        let mut disk = Disk { fails_at: Some(fails_at), ..Disk::default() };
        let ended = make(&mut disk, &recipe(), 7);
        assert_matches!(ended, Err(Error::Io { error: IoError::Device, .. }), "{fails_at}");
        // Only the very last step, the flush after the super block, leaves a volume if it fails.
        assert_eq!(found(&disk).is_some(), fails_at == steps - 1, "{fails_at}");
    }
}

#[test]
fn invalid_identity_is_rejected() {
    let refused = |change: fn(&mut Identity)| {
        let mut recipe = recipe();
        change(&mut recipe.identity);
        carve(&recipe).err()
    };
    assert_eq!(refused(|identity| identity.blocks = 100), Some(Corruption::Value));
    assert_eq!(refused(|identity| identity.crc_seed = 0), Some(Corruption::Value));
    assert_eq!(refused(|identity| identity.voters = [None; 7]), Some(Corruption::Value));
}

#[test]
fn old_spare_is_durably_erased_before_anything_else_is_written() {
    let mut disk = made();
    disk.steps.clear();
    make(&mut disk, &recipe(), 3).unwrap();
    for (steps, blkno) in disk.steps.chunks(2).zip([spare_blkno(BLOCKS), SUPER_BLKNO]) {
        let [Step::Write(at, block), Step::Flush] = steps else { panic!("a write and a flush") };
        assert!(*at == blkno.0 && block.0 == Block::ZERO.0);
    }
}
