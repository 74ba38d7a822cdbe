//! Tests of a leader whose super block or spare goes bad, on a device without latency.

extern crate std;

use crate::arena::Arena;
use crate::arena::tests::region;
use crate::format::block::{Magic, Volume, seal};
use crate::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use crate::format::quorum::{BootId, HostId, Incarnation, Slot};
use crate::format::super_block::{Changes, Super};
use crate::mkfs::tests::{BLOCKS, Disk, found, made};
use crate::mutant::{Mutant, activate};
use crate::quorum::{
    Config, Exclusion, Identity, ManualFence, Notice, Refusal, Role, Slots, SuperEvent, Timing,
    Voter, VoterBlocks,
};
use core::time::Duration;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, BlockOp, Completion, Instant, IoError};
use std::vec::Vec;

const SPARE: BlockNo = BlockNo(BLOCKS - 1);
const NOISE: Block = Block([0x5a; BLOCK_BYTES]);
const GONE: Role = Role::Refused(Refusal::VolumeGone);

struct Rig {
    voter: Voter<'static>,
    disk: Disk,
    volume: Super,
    now: Instant,
    /// A block that cannot be read until it is written.
    unreadable: Option<BlockNo>,
    /// The voter is paused for this long after it has read a root.
    pause: Duration,
    /// The settings are enabled when the voter reads a root, once a copy is confirmed to be bad.
    written: Vec<BlockNo>,
    events: Vec<SuperEvent>,
}

impl Rig {
    fn leading(is_redundant: bool) -> Rig {
        let disk = made();
        let volume = found(&disk).unwrap();
        let config = Config {
            volume: Volume { is_redundant, ..volume.volume() },
            base: QUORUM_BLKNO,
            spare: SPARE,
            slot: Slot::ALL[2],
            voters: Slots::of(&volume),
            config_gen: volume.generation(),
            timing: Timing::NORMAL,
            tag_base: 0,
        };
        let identity = Identity {
            incarnation: Incarnation([1; 16]),
            host: HostId([2; 16]),
            boot: BootId([3; 16]),
            exclusion: Exclusion::Volume,
            manual_fence: ManualFence::None,
            seed: 1,
        };
        let blocks = VoterBlocks::carve(&mut Arena::new(region(1 << 17)).unwrap()).unwrap();
        let voter = Voter::new(config, identity, blocks).unwrap();
        let (written, events, pause) = (Vec::new(), Vec::new(), Duration::ZERO);
        let now = Instant(1);
        let mut rig = Rig { voter, disk, volume, now, unreadable: None, pause, written, events };
        rig.run(5);
        assert!(rig.leads());
        rig.written.clear();
        rig
    }

    fn leads(&self) -> bool {
        self.voter.may_act(self.now)
    }

    fn put(&mut self, blkno: BlockNo, block: Block) {
        self.disk.blocks.insert(blkno.0, block);
    }

    fn wrote_a_copy(&self) -> bool {
        self.written.contains(&SUPER_BLKNO) || self.written.contains(&SPARE)
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds * 100 {
            self.now = self.now.plus(Duration::from_millis(10));
            while let Some(mut request) = self.voter.poll_request(self.now) {
                let result = self.transfer(&mut request.op);
                let is_root = matches!(request.op, BlockOp::Read(BlockNo(64..128), _));
                let done = Completion { tag: request.tag, op: request.op, result };
                self.voter.handle_completion(self.now, done);
                if is_root {
                    self.now = self.now.plus(self.pause);
                }
            }
            while let Some(notice) = self.voter.poll_notice(self.now) {
                if let Notice::Deposed(..) = notice {
                    self.voter.resign(self.now);
                }
            }
            self.events.extend(core::iter::from_fn(|| self.voter.poll_super_event()));
        }
    }

    fn transfer(&mut self, op: &mut BlockOp<'static>) -> Result<(), IoError> {
        match op {
            BlockOp::Read(at, _) if self.unreadable == Some(*at) => return Err(IoError::Device),
            BlockOp::Read(at, block) => **block = self.disk.block(*at),
            BlockOp::Write(at, block) => {
                self.unreadable.take_if(|bad| bad == at);
                self.written.push(*at);
                self.put(*at, block.clone());
            }
            BlockOp::Flush => {}
            BlockOp::Discard(..) => unreachable!("nothing is discarded"),
        }
        Ok(())
    }
}

#[test]
fn bad_copy_is_reported_once_and_rewritten() {
    for (blkno, other) in [(SUPER_BLKNO, SPARE), (SPARE, SUPER_BLKNO)] {
        for how in ["noise", "zero", "bit", "older", "misdirected", "unreadable"] {
            let mut rig = Rig::leading(true);
            let good = rig.disk.block(blkno);
            let mut bad = good.clone();
            let unseeded = Volume { crc_seed: 0, ..rig.volume.volume() };
            match how {
                "noise" => bad = NOISE,
                "zero" => bad = Block::ZERO,
                "bit" => bad.0[100] ^= 1,
                "older" => seal(&mut bad, &unseeded, Magic::Super, blkno, 0),
                "misdirected" => bad = rig.disk.block(other),
                _ => rig.unreadable = Some(blkno),
            }
            rig.put(blkno, bad);
            rig.run(40);
            assert!(rig.leads() && rig.disk.block(blkno).0 == good.0, "{blkno} {how}");
            let [SuperEvent::Bad(bad), SuperEvent::Healed(_)] = rig.events[..] else {
                panic!("{blkno} {how}: {:?}", rig.events);
            };
            assert!(bad.blkno == blkno && bad.is_recovered && !rig.written.contains(&other));
            assert_eq!(rig.voter.bad_super_block(), None);
        }
    }
}

#[test]
fn without_redundancy_a_bad_copy_is_only_reported() {
    for blkno in [SUPER_BLKNO, SPARE] {
        let mut rig = Rig::leading(false);
        let mut bad = rig.disk.block(blkno);
        bad.0[100] ^= 1;
        rig.put(blkno, bad);
        rig.voter.check_spare();
        rig.run(40);
        assert!(rig.leads() && !rig.wrote_a_copy() && rig.events.len() == 1);
        assert!(rig.voter.bad_super_block().is_some_and(|bad| !bad.is_recovered));
        rig.put(SUPER_BLKNO, NOISE);
        rig.run(1);
        assert_eq!(rig.voter.role(), GONE);
    }
}

/// Zeroes the primary, applies `change`, and returns whether the voter ends without a write.
fn ends_after(change: impl FnOnce(&mut Rig)) -> bool {
    let mut rig = Rig::leading(true);
    rig.put(SUPER_BLKNO, Block::ZERO);
    change(&mut rig);
    rig.run(5);
    rig.voter.role() == GONE && rig.written.is_empty()
}

#[test]
fn any_sign_of_reuse_ends_the_voter_despite_the_spare() {
    assert!(!ends_after(|_| {}));
    for blkno in [0, 1, 32 + 2, 32 + 6, 65, SPARE.0] {
        assert!(ends_after(|rig| rig.put(BlockNo(blkno), NOISE)), "{blkno}");
    }
    let (mut btrfs, mut other) = (Block::ZERO, Block::ZERO);
    btrfs.0[0x40..0x48].copy_from_slice(b"_BHRfS_M");
    let volume = Volume { fsid: 1, crc_seed: 0, is_redundant: true };
    seal(&mut other, &volume, Magic::Super, SUPER_BLKNO, 1);
    for foreign in [btrfs, other] {
        assert!(ends_after(|rig| rig.put(SUPER_BLKNO, foreign)));
    }
}

#[test]
fn spare_trusted_alone_caught() {
    let wipe = |rig: &mut Rig| (0..256).for_each(|at| rig.put(BlockNo(at), Block::ZERO));
    assert!(ends_after(wipe));
    activate(Some(Mutant::SpareTrustedAlone));
    assert!(!ends_after(wipe));
    activate(None);
}

#[test]
fn newer_super_rewritten_caught() {
    // An interrupted `tune` leaves a spare of the next generation.
    let is_rewritten = || {
        let (mut rig, mut newer) = (Rig::leading(true), Block::ZERO);
        rig.volume.changed(&Changes::default(), [1; 32]).unwrap().seal(&mut newer, SPARE);
        rig.put(SPARE, newer);
        rig.voter.check_spare();
        rig.run(5);
        rig.wrote_a_copy()
    };
    assert!(!is_rewritten());
    activate(Some(Mutant::NewerSuperRewritten));
    assert!(is_rewritten());
    activate(None);
}

#[test]
fn voter_paused_after_the_evidence_does_not_write_a_copy() {
    let mut rig = Rig::leading(true);
    rig.put(SPARE, NOISE);
    rig.voter.check_spare();
    rig.pause = Duration::from_secs(2);
    rig.run(5);
    assert!(rig.voter.bad_super_block().is_some() && !rig.wrote_a_copy());
}

#[test]
fn corrupt_own_quorum_block_is_rewritten_in_the_same_term() {
    let mut rig = Rig::leading(true);
    let (own, role) = (QUORUM_BLKNO.plus(2), rig.voter.role());
    for bad in [NOISE, Block::ZERO] {
        rig.put(own, bad);
        rig.run(2);
        assert_eq!(rig.voter.role(), role);
        assert!(rig.leads() && rig.voter.view(Slot::ALL[2]).is_known());
    }
}
