//! Tests of interrupted reconfiguration and of the slot states that prevent a change.

extern crate std;

use super::{Obstacle, Tune, forget_commits, may_be_reused, stopped_record};
use crate::btree::rig::carve;
use crate::error::{Corruption, Error};
use crate::format::layout::{QUORUM_BLKNO, SUPER_BLKNO, spare_blkno};
use crate::format::quorum::{
    BootId, HostId, Incarnation, SEQ_MAX, SLOTS, Slot, SlotRecord, State, emit_blank, parse,
};
use crate::format::super_block::tests::{BLOCKS, identity};
use crate::format::super_block::{Changes, Super, Unverified};
use crate::format::{Block, CommitNo, Term};
use crate::mutant::{Mutant, activate};
use crate::node::{Action, Event, Node};
use crate::quorum::ManualFence;
use core::assert_matches;
use core::net::Ipv6Addr;
use outrider_hal::{BlockOp, Completion, Endpoint, Instant, IoError};
use std::collections::BTreeMap;
use std::vec::Vec;

const HERE: HostId = HostId([1; 16]);
const ELSEWHERE: HostId = HostId([2; 16]);
const KEY: [u8; 32] = [0x77; 32];

fn slot_record(slot: Slot, state: State, host: HostId) -> SlotRecord {
    let held = Term::new(4, slot.number());
    let term = if state == State::Claiming { Term::new(9, slot.number()) } else { held };
    let at = Endpoint { addr: Ipv6Addr::LOCALHOST, port: 9 };
    SlotRecord {
        slot,
        seq: 17,
        state,
        term,
        held,
        highest_round: 9,
        config_gen: 1,
        confirmed: (held, CommitNo(3)),
        lease_ms: 1000,
        mounts: 0,
        incarnation: Incarnation([slot.number() + 1; 16]),
        host,
        boot: BootId([5; 16]),
        endpoint: (state == State::Listening).then_some(at),
        leaving: false,
        vacant: false,
        published: None,
    }
}

/// A device with a volume whose voter in slot 2 was killed while it was the leader.
fn device() -> (Super, BTreeMap<u64, Block>) {
    let volume = Super::new(&identity()).unwrap();
    let mut disk = BTreeMap::new();
    for blkno in [SUPER_BLKNO, spare_blkno(BLOCKS)] {
        let mut block = Block::ZERO;
        volume.seal(&mut block, blkno);
        disk.insert(blkno.0, block);
    }
    for slot in Slot::ALL {
        let mut block = Block::ZERO;
        match slot.number() {
            2 => {
                let led = slot_record(slot, State::Listening, ELSEWHERE);
                led.emit(&mut block, &volume.volume(), QUORUM_BLKNO);
            }
            _ => emit_blank(&mut block, &volume.volume(), QUORUM_BLKNO, slot),
        }
        disk.insert(slot.blkno(QUORUM_BLKNO).0, block);
    }
    (volume, disk)
}

fn changes() -> Changes {
    let mut voters = [None; SLOTS];
    voters[0] = Some(Endpoint { addr: Ipv6Addr::LOCALHOST, port: 7 });
    Changes { voters: Some(voters), lease_ms: Some(200), ..Changes::default() }
}

fn parsed(disk: &BTreeMap<u64, Block>, volume: &Super, slot: Slot) -> Option<SlotRecord> {
    parse(&disk[&slot.blkno(QUORUM_BLKNO).0], &volume.volume(), QUORUM_BLKNO, slot).unwrap()
}

fn tune(volume: &Super, disk: &BTreeMap<u64, Block>) -> Tune<'static> {
    let slot = Slot::new(2).unwrap();
    let last = Ok(parsed(disk, volume, slot));
    let fenced = [ManualFence::Incarnation(Incarnation([3; 16]))];
    let mut records = [None; SLOTS];
    records[2] = stopped_record(slot, last, HERE, &fenced).unwrap();
    carve(|arena| Tune::carve(arena, volume, &changes(), KEY, records)).unwrap()
}

/// Records the change's writes (`Some`) and flushes (`None`).
fn record(volume: &Super, disk: &BTreeMap<u64, Block>) -> Vec<Option<(u64, Block)>> {
    requests(tune(volume, disk))
}

fn requests(mut tune: Tune<'static>) -> Vec<Option<(u64, Block)>> {
    let mut all = Vec::new();
    while let Some(Action::Block(request)) = tune.poll_action() {
        assert!(tune.poll_action().is_none(), "one at a time");
        all.push(match &request.op {
            BlockOp::Write(blkno, block) => Some((blkno.0, (**block).clone())),
            BlockOp::Flush => None,
            BlockOp::Read(..) | BlockOp::Discard(..) => unreachable!(),
        });
        let done = Completion { tag: request.tag, op: request.op, result: Ok(()) };
        tune.handle(Instant(0), Event::Completed(done));
    }
    assert_eq!(tune.poll_outcome(), Some(Ok(())));
    all
}

fn verified(disk: &BTreeMap<u64, Block>, blkno: crate::format::BlockNo) -> Super {
    Unverified::new(&disk[&blkno.0]).verify(blkno, BLOCKS).unwrap()
}

/// Asserts that the disk has either the old or the new configuration; returns true for the new.
fn assert_consistent(volume: &Super, new: &Super, disk: &BTreeMap<u64, Block>) -> bool {
    let found = verified(disk, SUPER_BLKNO);
    let spare = verified(disk, spare_blkno(BLOCKS));
    let same = |a: &Super, b: &Super| {
        (a.generation(), a.voter(0), a.voter(2)) == (b.generation(), b.voter(0), b.voter(2))
            && a.fields().cluster_key == b.fields().cluster_key
    };
    assert!(same(&found, volume) || same(&found, new));
    assert!(same(&spare, volume) || same(&spare, new));
    assert!(spare.generation() >= found.generation(), "the spare is older");
    let last = parsed(disk, volume, Slot::new(2).unwrap()).unwrap();
    let is_new = same(&found, new);
    assert!(!is_new || last.state == State::Stopped, "a claim is left behind");
    assert_eq!((last.held, last.highest_round), (Term::new(4, 2), 9));
    is_new
}

#[test]
fn interrupted_change_leaves_old_or_new_configuration() {
    let (volume, before) = device();
    let all = record(&volume, &before);
    let new = volume.changed(&changes(), KEY).unwrap();
    let (mut old_seen, mut new_seen) = (0, 0);
    for cut in 0..=all.len() {
        // Flushed writes are durable; of later writes, any subset of sectors may be.
        let flushed = all[..cut].iter().rposition(Option::is_none).unwrap_or(0);
        let mut disk = before.clone();
        for (blkno, block) in all[..flushed].iter().flatten() {
            disk.insert(*blkno, block.clone());
        }
        let open: Vec<_> = all[flushed..cut].iter().flatten().collect();
        assert!(open.len() <= 1, "one write between two flushes");
        for sectors in 0..=if open.is_empty() { 0 } else { 255 } {
            let mut disk = disk.clone();
            for (blkno, block) in &open {
                let there = disk.get_mut(blkno).unwrap();
                for sector in (0..8).filter(|sector| sectors >> sector & 1 == 1) {
                    let at = sector * 512..(sector + 1) * 512;
                    there.0[at.clone()].copy_from_slice(&block.0[at]);
                }
            }
            match assert_consistent(&volume, &new, &disk) {
                true => new_seen += 1,
                false => old_seen += 1,
            }
            let found = verified(&disk, SUPER_BLKNO);
            for (blkno, block) in record(&found, &disk).into_iter().flatten() {
                disk.insert(blkno, block);
            }
            assert_eq!(verified(&disk, SUPER_BLKNO).generation(), found.generation() + 1);
        }
    }
    assert!(old_seen > 100 && new_seen > 100);
}

/// Whether the closed super block is durable before a commit is forgotten.
fn closes_before_forgetting() -> bool {
    let ((volume, mut disk), slot) = (device(), Slot::new(2).unwrap());
    let mut records = [None; SLOTS];
    records[2] = stopped_record(slot, Ok(parsed(&disk, &volume, slot)), ELSEWHERE, &[]).unwrap();
    let changes = Changes { is_closed: Some(true), ..Changes::default() };
    let mut tune = carve(|arena| Tune::carve(arena, &volume, &changes, KEY, records)).unwrap();
    tune.forget(records);
    let is_forgotten = |disk: &_| parsed(disk, &volume, slot).unwrap().confirmed.1 == CommitNo(0);
    let (mut durable, mut is_ordered) = (disk.clone(), true);
    for request in requests(tune) {
        match request {
            Some((blkno, block)) => drop(disk.insert(blkno, block)),
            None => durable = disk.clone(),
        }
        is_ordered &= !is_forgotten(&disk) || verified(&durable, SUPER_BLKNO).is_closed();
    }
    assert!(is_forgotten(&durable));
    is_ordered
}

#[test]
fn volume_is_closed_before_commits_are_forgotten() {
    assert!(closes_before_forgetting());
    activate(Some(Mutant::ForgetBeforeClosed));
    assert!(!closes_before_forgetting());
    activate(None);
}

#[test]
fn only_the_next_commit_leaves_a_root_intact() {
    let rank = |round, commit| (Term::new(round, 0), CommitNo(commit));
    let confirmed = [(3, 9), (4, 7), (4, 8), (5, 8), (4, 9), (5, 7), (5, 6)];
    let reused = confirmed.map(|(round, commit)| may_be_reused(rank(4, 7), rank(round, commit)));
    assert_eq!(reused, [false, false, false, false, true, true, true]);
}

#[test]
fn io_error_aborts_change() {
    let (volume, disk) = device();
    let requests = record(&volume, &disk).len();
    for failing in 0..requests {
        let (mut tune, mut count) = (tune(&volume, &disk), 0);
        while let Some(Action::Block(request)) = tune.poll_action() {
            let result = if count == failing { Err(IoError::Device) } else { Ok(()) };
            count += 1;
            let done = Completion { tag: request.tag, op: request.op, result };
            tune.handle(Instant(0), Event::Completed(done));
        }
        assert_eq!(count, failing + 1);
        assert_matches!(tune.poll_outcome(), Some(Err(Error::Io { .. })));
    }
}

#[test]
fn voter_without_clean_shutdown_must_be_fenced() {
    let slot = Slot::new(3).unwrap();
    let fenced = [ManualFence::Incarnation(Incarnation([4; 16]))];
    let other = [ManualFence::Incarnation(Incarnation([9; 16]))];
    assert_eq!(stopped_record(slot, Ok(None), HERE, &[]), Ok(None));
    for state in [State::Idle, State::Claiming, State::Elected, State::Listening, State::Resigned] {
        let idle = state == State::Idle;
        let mut last = slot_record(slot, state, ELSEWHERE);
        if idle {
            (last.term, last.held) = (Term::NONE, Term::NONE);
        }
        let incarnation = last.incarnation;
        let unproven = Err(Obstacle::Unfenced { slot, incarnation, state });
        assert_eq!(stopped_record(slot, Ok(Some(last)), HERE, &[]), unproven);
        assert_eq!(stopped_record(slot, Ok(Some(last)), HERE, &other), unproven);
        for (here, fences) in [(ELSEWHERE, &[][..]), (HERE, &fenced), (HERE, &[ManualFence::All])] {
            let new = stopped_record(slot, Ok(Some(last)), here, fences).unwrap().unwrap();
            assert_eq!((new.state, new.seq), (State::Stopped, 18));
            let (mut block, volume) = (Block::ZERO, Super::new(&identity()).unwrap().volume());
            new.emit(&mut block, &volume, QUORUM_BLKNO);
            assert_eq!(parse(&block, &volume, QUORUM_BLKNO, slot), Ok(Some(new)));
        }
    }
    let stopped = slot_record(slot, State::Stopped, ELSEWHERE);
    assert_eq!(stopped_record(slot, Ok(Some(stopped)), HERE, &[]), Ok(None));
    let corrupt = Err(Corruption::Checksum);
    let obstacle = Err(Obstacle::Corrupt(slot, Corruption::Checksum));
    assert_eq!(stopped_record(slot, corrupt, ELSEWHERE, &fenced), obstacle);
    assert_eq!(stopped_record(slot, corrupt, HERE, &[ManualFence::All]), Ok(None));
}

/// A record that follows one with the maximum sequence number is still valid.
#[test]
fn rewritten_slot_wraps_its_sequence_number() {
    let slot = Slot::new(3).unwrap();
    let last = SlotRecord { seq: SEQ_MAX, ..slot_record(slot, State::Elected, HERE) };
    let new = stopped_record(slot, Ok(Some(last)), HERE, &[]).unwrap().unwrap();
    assert_eq!(new.seq, 1);
    let forgot = forget_commits(SlotRecord { seq: SEQ_MAX, ..new });
    let (mut block, volume) = (Block::ZERO, Super::new(&identity()).unwrap().volume());
    forgot.emit(&mut block, &volume, QUORUM_BLKNO);
    assert_eq!(parse(&block, &volume, QUORUM_BLKNO, slot), Ok(Some(forgot)));
}

#[test]
fn invalid_changes_are_rejected() {
    let volume = Super::new(&identity()).unwrap();
    let none = Changes { voters: Some([None; SLOTS]), ..Changes::default() };
    assert_eq!(
        volume.changed(&none, KEY),
        Err(Corruption::Value),
        "at least one voter is required"
    );
    let longer = Changes { lease_ms: Some(60_001), ..Changes::default() };
    assert_eq!(volume.changed(&longer, KEY), Err(Corruption::Value));
    let same = volume.changed(&Changes::default(), KEY).unwrap();
    assert_eq!((same.generation(), same.label()), (2, "test"));
    assert_eq!(same.fields().limits, volume.fields().limits);
}
