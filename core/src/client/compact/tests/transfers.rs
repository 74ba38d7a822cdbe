//! The device transfers of a compaction, on a platform that merges adjacent requests.

use super::{CompactLimits, Items, Rig, SPACE, Vec, key, std, volume};
use crate::btree::rig::carve;
use crate::client::compact::Compactor;
use crate::client::node::MountLimits;
use crate::node::More;
use outrider_hal::{BlockOp, BlockRequest, Completion};

/// Blocks and transfers.
#[derive(Debug, Default, Clone, Copy)]
struct Count {
    blocks: u64,
    transfers: u64,
}

impl Count {
    fn add(&mut self, mut blknos: Vec<u64>) {
        blknos.sort_unstable();
        self.blocks += blknos.len() as u64;
        self.transfers += blknos.chunk_by(|a, b| a + 1 == *b).count() as u64;
    }
}

/// Merges a run whose keys are spread thinly with three that follow each other. Returns the number
/// of input blocks, and the reads and writes.
fn merge_slow_source_with_fast_ones(frames: u32) -> (u64, [Count; 2]) {
    let mut rig = Rig::new(1);
    let limits = CompactLimits { at_once: 1, frames };
    rig.compactor = carve(|arena| Compactor::carve(arena, &limits, &volume()));
    rig.compactor.handle_ready_sent();
    let runs = [(0..5400).step_by(12), (0..1800).step_by(2), (1800..3600).step_by(2)];
    let runs: Vec<_> = (runs.into_iter().chain([(3600..5400).step_by(2)]))
        .map(|keys| rig.build(&keys.map(|n| (key(n), Some(std::vec![1; 200]))).collect::<Items>()))
        .collect();
    rig.request(1, &runs, SPACE).unwrap();
    let mut counts = [Count::default(); 2];
    while !rig.compactor.has_result() {
        while rig.compactor.step() == More::Yes {
            rig.in_flight.extend(std::iter::from_fn(|| rig.compactor.poll_request()));
            complete_all(&mut rig, &mut counts);
        }
        rig.in_flight.extend(std::iter::from_fn(|| rig.compactor.poll_request()));
        complete_all(&mut rig, &mut counts);
    }
    assert_eq!(rig.result(1), Ok(2700));
    (runs.iter().map(|run| u64::from(run.item_blocks.get())).sum(), counts)
}

fn complete_all(rig: &mut Rig, [reads, writes]: &mut [Count; 2]) {
    let (mut read, mut written) = (Vec::new(), Vec::new());
    for BlockRequest { tag, mut op } in rig.in_flight.drain(..) {
        match &mut op {
            BlockOp::Read(blkno, block) => {
                block.0 = rig.disk[&blkno.0].0;
                read.push(blkno.0);
            }
            BlockOp::Write(blkno, _) => written.push(blkno.0),
            BlockOp::Flush | BlockOp::Discard(..) => {}
        }
        rig.compactor.handle_completion(Completion { tag, op, result: Ok(()) });
    }
    reads.add(read);
    writes.add(written);
}

#[test]
fn compaction_reads_each_block_once_and_transfers_many_at_a_time() {
    let (inputs, [reads, writes]) = merge_slow_source_with_fast_ones(90);
    assert_eq!(reads.blocks, inputs);
    assert!(reads.transfers * 10 <= reads.blocks, "{reads:?}");
    assert!(writes.transfers * 10 <= writes.blocks, "{writes:?}");
}

#[test]
fn compaction_of_a_hosted_mount_has_large_transfers() {
    let frames = MountLimits::DEFAULT.compaction.frames;
    let (inputs, [reads, writes]) = merge_slow_source_with_fast_ones(frames);
    assert_eq!(reads.blocks, inputs);
    assert!(reads.transfers * 32 <= reads.blocks, "{reads:?}");
    assert!(writes.transfers * 50 <= writes.blocks, "{writes:?}");
}
