//! Runs the core's checker on a synchronous device.

use super::options::{Meter, Phase};
use crate::read::device::{Device, REQUEST_BLOCKS, read_each};
use outrider_core::arena::{Arena, REGION_ALIGN};
use outrider_core::check::{Check, Finding, Limit, Room};
use outrider_core::format::super_block::Super;
use outrider_core::node::{More, OnDevice};
use outrider_hal::{Block, BlockOp, BlockRequest, Completion, IoError};

/// Returns the number of inodes if the volume is clean, and otherwise the first findings.
/// `run_blocks` scales the progress. With `has_corrupt_snapshots`, their bad blocks do not count.
/// With `are_snapshots_protected`, the blocks of their files are not checked again.
pub(crate) fn check(
    device: &mut dyn Device,
    volume: &Super,
    meter: &mut Meter<'_>,
    run_blocks: u64,
    has_corrupt_snapshots: bool,
    are_snapshots_protected: bool,
) -> Result<u64, Vec<Finding>> {
    let mut room = Room::typical(volume.blocks());
    loop {
        // The checker reads runs twice.
        meter.begin(Phase::Check, 2 * run_blocks);
        let (inodes, limit) = check_with(
            device,
            volume,
            meter,
            room,
            has_corrupt_snapshots,
            are_snapshots_protected,
        )?;
        match limit.and_then(|limit| room.enlarged(limit)) {
            Some(more) => room = more,
            None => return Ok(inodes),
        }
    }
}

/// Checks with this room. Also returns the table that has overflowed, if any.
fn check_with(
    device: &mut dyn Device,
    volume: &Super,
    meter: &mut Meter<'_>,
    room: Room,
    has_corrupt_snapshots: bool,
    are_snapshots_protected: bool,
) -> Result<(u64, Option<Limit>), Vec<Finding>> {
    let mut measure = Arena::measuring();
    drop(
        Check::carve_with(&mut measure, volume, room).expect("the block map is in memory already"),
    );
    let mut memory = Box::new_uninit_slice(measure.bytes_used() + REGION_ALIGN);
    let padding = memory.as_ptr().addr().next_multiple_of(REGION_ALIGN) - memory.as_ptr().addr();
    let mut arena = Arena::new(&mut memory[padding..]).expect("the region is aligned");
    let mut check = Check::carve_with(&mut arena, volume, room).expect("the region was measured");
    if !are_snapshots_protected {
        check.include_snapshot_data();
    }
    let mut buffer = Vec::new();
    loop {
        while check.step() == More::Yes {}
        let mut findings: Vec<Finding> = std::iter::from_fn(|| check.poll_finding()).collect();
        findings.retain(|it| !(has_corrupt_snapshots && it.is_confined_to_snapshots()));
        if !findings.is_empty() {
            return Err(findings);
        }
        if check.is_done() {
            return Ok((check.counts().inodes, check.limit()));
        }
        let read = |request| match request {
            BlockRequest { tag, op: BlockOp::Read(blkno, block) } => (blkno, tag, block),
            _ => unreachable!("a check only reads"),
        };
        let mut reads: Vec<_> = std::iter::from_fn(|| check.poll_request()).map(read).collect();
        reads.sort_by_key(|(blkno, ..)| *blkno);
        let mut reads = reads.into_iter();
        while let Some(&(start, ..)) = reads.as_slice().first() {
            let next = (0..REQUEST_BLOCKS).zip(reads.as_slice());
            let count = next.take_while(|(nth, (blkno, ..))| *blkno == start.plus(*nth)).count();
            buffer.resize(buffer.len().max(count), Block::ZERO);
            let unreadable = read_each(device, start, &mut buffer[..count]);
            for (nth, (blkno, tag, block)) in reads.by_ref().take(count).enumerate() {
                block.0 = buffer[nth].0;
                let result = if unreadable.contains(&nth) { Err(IoError::Device) } else { Ok(()) };
                check.on_completed(Completion { tag, op: BlockOp::Read(blkno, block), result });
            }
            meter.advance(count as u64);
        }
    }
}
