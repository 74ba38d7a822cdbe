//! Tests of a voter whose own block is corrupt.

extern crate std;

use super::sim::{BASE, MS, Memory, SECOND, Sim, VOLUME};
use crate::format::quorum::{LEASE_MS_MAX, SEQ_MAX, Slot, SlotRecord, State, parse};
use crate::quorum::{Exclusion, ManualFence, Refusal, Role};
use outrider_hal::Block;

/// The longest lease that a block can specify.
const LONGEST: u64 = LEASE_MS_MAX as u64 * MS;

fn role(sim: &Sim<'_>, node: usize) -> Role {
    sim.nodes[node].voter.as_ref().unwrap().role()
}

fn corrupt_slot(sim: &mut Sim<'_>, slot: usize) {
    sim.blocks[slot] = Block([0xa5; 4096]);
}

/// Runs until there is a leader, for at most two minutes.
fn run_until_leader(sim: &mut Sim<'_>) -> Option<usize> {
    let end = sim.now + 120 * SECOND;
    sim.run_while(end, |sim| sim.leader().is_none());
    sim.leader()
}

#[test]
fn sole_voter_with_volume_lock_rewrites_corrupt_block() {
    for seed in 0..5 {
        let mut memory = Memory::new(2);
        let mut sim = Sim::new(&mut memory, 1, seed);
        sim.exclusion = Exclusion::Volume;
        sim.start(0);
        sim.run_until_leader();
        let now = sim.now + 2 * SECOND;
        sim.run_until(now);
        let first = sim.term(0);
        sim.crash(0);
        corrupt_slot(&mut sim, 0);
        let started = sim.now;
        sim.start(0);
        assert_eq!(run_until_leader(&mut sim), Some(0));
        assert!(sim.now - started >= LONGEST, "{} ms", (sim.now - started) / MS);
        assert!(parse(&sim.blocks[0], &VOLUME, BASE, Slot::ALL[0]).is_ok());
        // The voter learns the earlier rounds from the roots.
        let now = sim.now + 5 * SECOND;
        sim.run_until(now);
        assert!(sim.term(0) > first && first.is_some());
        // Its first term was reused, and ended once it had read the roots.
        let again = |violation: &std::string::String| {
            violation.ends_with("term 1.0 of node 0 was already held by (0, 1)")
        };
        assert!(sim.violations.iter().all(again), "{:?}", sim.violations);
    }
}

#[test]
fn corrupt_block_with_host_lock_needs_manual_fence() {
    let mut memory = Memory::new(3);
    let mut sim = Sim::new(&mut memory, 1, 5);
    sim.start(0);
    sim.run_until_leader();
    sim.crash(0);
    corrupt_slot(&mut sim, 0);
    sim.start(0);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    assert_eq!(role(&sim, 0), Role::Refused(Refusal::Corrupt));
    assert!(sim.blocks[0].0 == [0xa5; 4096], "nothing was written");
    sim.crash(0);
    let started = sim.now;
    sim.start_in(0, Slot::ALL[0], ManualFence::All);
    assert_eq!(run_until_leader(&mut sim), Some(0));
    assert!(sim.now - started >= LONGEST);
}

#[test]
fn block_repaired_by_another_voter_counts_as_in_use() {
    for exclusion in [Exclusion::Host, Exclusion::Volume] {
        let mut memory = Memory::new(2);
        let mut sim = Sim::new(&mut memory, 2, 6);
        sim.exclusion = exclusion;
        sim.start(0);
        sim.run_until_leader();
        corrupt_slot(&mut sim, 0);
        // The lock's scope is smaller than configured, or the operator's confirmation is wrong.
        sim.start_in(1, Slot::ALL[0], ManualFence::All);
        let now = sim.now + 5 * SECOND;
        sim.run_until(now);
        assert_eq!(role(&sim, 1), Role::Refused(Refusal::SlotInUse));
        assert_eq!(sim.leader(), Some(0));
        assert_eq!(sim.terms_elected(), 1);
    }
}

#[test]
fn transient_bad_read_is_corrected_by_next_scan() {
    // Corrupt the first read, or one in the middle of the observation period.
    for from in [0, 300 * MS] {
        let mut memory = Memory::new(2);
        let mut sim = Sim::new(&mut memory, 1, 10);
        sim.start(0);
        sim.run_until_leader();
        sim.stop(0);
        let now = sim.now + SECOND;
        sim.run_until(now);
        sim.crash(0);
        let valid = sim.blocks[0].clone();
        sim.start(0);
        let now = sim.now + from;
        sim.run_until(now);
        corrupt_slot(&mut sim, 0);
        let now = sim.now + 300 * MS;
        sim.run_until(now);
        sim.blocks[0] = valid;
        assert_eq!(run_until_leader(&mut sim), Some(0), "{:?}", role(&sim, 0));
    }
}

#[test]
fn rewriting_corrupt_block_does_not_depose_leader() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 7);
    sim.exclusion = Exclusion::Volume;
    sim.start(0);
    sim.run_until_leader();
    corrupt_slot(&mut sim, 1);
    sim.start(1);
    let now = sim.now + 2 * LONGEST;
    sim.run_until(now);
    assert_eq!((sim.leader(), sim.terms_elected()), (Some(0), 1));
    let record = parse(&sim.blocks[1], &VOLUME, BASE, Slot::ALL[1]).unwrap().unwrap();
    assert_eq!(record.state, State::Idle);
    assert!(sim.violations.is_empty(), "{:?}", sim.violations);
}

/// Shuts a voter down cleanly, then sets the sequence number in its block to `seq`.
fn stop_with_seq(sim: &mut Sim<'_>, seq: u64) {
    sim.start(0);
    sim.run_until_leader();
    sim.stop(0);
    let now = sim.now + 2 * SECOND;
    sim.run_until(now);
    let last = sim.slot_record(0).unwrap();
    assert_eq!(last.state, State::Stopped);
    sim.crash(0);
    SlotRecord { seq, ..last }.emit(&mut sim.blocks[0], &VOLUME, BASE);
}

#[test]
fn maximum_seq_wraps_to_one_and_voter_leads() {
    let mut memory = Memory::new(3);
    let mut sim = Sim::new(&mut memory, 2, 8);
    stop_with_seq(&mut sim, SEQ_MAX);
    sim.start(0);
    sim.run_until_leader();
    assert_eq!((sim.leader(), sim.terms_elected()), (Some(0), 2));
    // Other voters accept its new records and see that it is live.
    sim.start(1);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!((sim.leader(), sim.terms_elected()), (Some(0), 2));
    assert!((3..100).contains(&sim.slot_record(0).unwrap().seq));
    assert!(sim.violations.is_empty(), "{:?}", sim.violations);
}

#[test]
fn out_of_range_seq_counts_as_corruption() {
    for seq in [SEQ_MAX + 1, u64::MAX] {
        let mut memory = Memory::new(3);
        let mut sim = Sim::new(&mut memory, 1, 9);
        stop_with_seq(&mut sim, seq);
        sim.start(0);
        let now = sim.now + 3 * SECOND;
        sim.run_until(now);
        assert_eq!(role(&sim, 0), Role::Refused(Refusal::Corrupt));
        sim.crash(0);
        sim.start_in(0, Slot::ALL[0], ManualFence::All);
        assert_eq!(run_until_leader(&mut sim), Some(0));
        assert!(sim.slot_record(0).unwrap().seq < 100);
    }
}
