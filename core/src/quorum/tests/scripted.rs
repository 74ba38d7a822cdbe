//! Scripted scenarios, each covering one failure.

extern crate std;

use super::super::*;
use super::sim::{BASE, MS, Memory, PauseAfter, Reads, SECOND, Sim, VOLUME};
use crate::format::block::{Magic, Volume, seal};
use crate::format::layout::SUPER_BLKNO;
use crate::format::quorum::{ROUND_MAX, Slot, SlotRecord, State, parse};
use crate::format::{CommitNo, Term};
use crate::mutant::{Mutant, activate};
use core::assert_matches;
use outrider_hal::{BLOCK_BYTES, Block};

const LEASE: u64 = 1000 * MS;

fn role(sim: &Sim<'_>, node: usize) -> Role {
    sim.nodes[node].voter.as_ref().unwrap().role()
}

fn state(sim: &Sim<'_>, slot: usize) -> State {
    sim.slot_record(slot).unwrap().state
}

#[test]
fn single_voter_writes_elected_then_listening() {
    let mut memory = Memory::new(1);
    let mut sim = Sim::new(&mut memory, 1, 1);
    sim.start(0);
    assert!(!sim.run_while(5 * SECOND, |sim| sim.term(0).is_none()));
    // `Elected` is on the disk before the owner is notified. `Listening` is written only once the
    // owner accepts connections.
    let elected = sim.slot_record(0).unwrap();
    assert_eq!(elected.state, State::Elected);
    assert_eq!(elected.endpoint, None);
    assert_eq!(sim.run_until_leader(), 0);
    let listening = sim.slot_record(0).unwrap();
    assert_eq!((listening.state, listening.term), (State::Listening, elected.term));
    assert_eq!(listening.seq, elected.seq + 1);
    assert_eq!(listening.endpoint, Some(super::sim::endpoint(0)));
}

#[test]
fn a_killed_leader_is_replaced_well_within_three_seconds() {
    let mut slowest = 0;
    for seed in 0..40 {
        let mut memory = Memory::new(7);
        let mut sim = Sim::new(&mut memory, 3, seed);
        (0..3).for_each(|node| assert!(sim.start(node)));
        let first = sim.run_until_leader();
        let term = sim.term(first).unwrap();
        let after = sim.now + seed * 37 * MS;
        sim.run_until(after);
        sim.crash(first);
        let killed = sim.now;
        let second = sim.run_until_leader();
        assert!(sim.term(second).unwrap() > term);
        slowest = slowest.max(sim.now - killed);
    }
    std::println!("slowest failover: {} ms", slowest / MS);
    assert!(slowest < 2500 * MS);
}

#[test]
fn a_clean_hand_over_does_not_wait_for_the_lease() {
    let mut memory = Memory::new(3);
    let mut sim = Sim::new(&mut memory, 3, 4);
    (0..3).for_each(|node| assert!(sim.start(node)));
    let first = sim.run_until_leader();
    let now = sim.now + 700 * MS;
    sim.run_until(now);
    sim.resign(first);
    let resigned = sim.now;
    let second = sim.run_until_leader();
    assert_ne!(first, second);
    assert!(sim.now - resigned < LEASE, "{} ms", (sim.now - resigned) / MS);
    assert_eq!(state(&sim, first), State::Resigned);
}

#[test]
fn voters_stop_in_any_order_without_waiting_for_each_other() {
    let mut memory = Memory::new(4);
    let mut sim = Sim::new(&mut memory, 3, 5);
    (0..3).for_each(|node| assert!(sim.start(node)));
    let leader = sim.run_until_leader();
    let order = [(leader + 1) % 3, leader, (leader + 2) % 3];
    for node in order {
        sim.stop(node);
        let deadline = sim.now + 500 * MS;
        assert!(!sim.run_while(deadline, |sim| !sim.has_notice(node, Notice::Stopped(Ok(())))));
        assert_eq!(role(&sim, node), Role::Stopped);
        assert_eq!(state(&sim, node), State::Stopped);
    }
    let requests = sim.nodes[leader].requests;
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.nodes[leader].requests, requests, "a stopped voter submits no requests");
    // The next start waits only for its own observation period.
    sim.crash(leader);
    sim.start(leader);
    let started = sim.now;
    sim.run_until_leader();
    assert!(sim.now - started < 2500 * MS);
}

/// A write that was already in flight at shutdown does not count as the attempt to write `Stopped`.
#[test]
fn stopped_record_is_written_after_in_flight_renewal_fails() {
    for seed in 0..20 {
        let mut memory = Memory::new(1);
        let mut sim = Sim::new(&mut memory, 1, seed);
        sim.commit_every_ms = 1_000_000;
        sim.start(0);
        sim.run_until_leader();
        let now = sim.now + SECOND;
        sim.run_until(now);
        sim.fail_io(0, SECOND, 1);
        let (requests, end) = (sim.nodes[0].requests, sim.now + SECOND);
        assert!(!sim.run_while(end, |sim| sim.nodes[0].requests == requests));
        sim.nodes[0].clear_faults();
        sim.stop(0);
        let now = sim.now + 100 * MS;
        sim.run_until(now);
        assert!(sim.has_notice(0, Notice::Stopped(Ok(()))), "seed {seed}");
        assert_eq!(state(&sim, 0), State::Stopped);
    }
}

#[test]
fn the_same_slot_on_two_hosts_is_refused_and_nothing_is_written() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 6);
    sim.start(0);
    assert_eq!(sim.run_until_leader(), 0);
    sim.start_in(1, Slot::ALL[0], ManualFence::All);
    let incarnation = sim.slot_record(0).unwrap().incarnation;
    let end = sim.now + 3 * SECOND;
    while sim.now < end {
        assert_eq!(sim.slot_record(0).unwrap().incarnation, incarnation);
        let next = sim.now + 20 * MS;
        sim.run_until(next);
    }
    assert_eq!(role(&sim, 1), Role::Refused(Refusal::SlotInUse));
    assert_eq!(sim.leader(), Some(0));
}

#[test]
fn slot_moves_to_another_host_only_after_last_user_is_fenced() {
    let mut memory = Memory::new(4);
    let mut sim = Sim::new(&mut memory, 2, 7);
    sim.start(0);
    sim.run_until_leader();
    let last = sim.slot_record(0).unwrap();
    // The host is paused with writes in flight that will reach the slot's block a minute later.
    sim.pause(0, 60 * SECOND, false, true);
    sim.start_in(1, Slot::ALL[0], ManualFence::None);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    let SlotRecord { incarnation, host, .. } = last;
    assert_eq!(role(&sim, 1), Role::Refused(Refusal::Unfenced { incarnation, host }));
    assert_eq!(sim.slot_record(0).unwrap().incarnation, incarnation, "nothing was written");
    // The operator powers the host off and confirms that.
    sim.crash(0);
    sim.crash(1);
    sim.start_in(1, Slot::ALL[0], ManualFence::Incarnation(incarnation));
    assert_eq!(sim.run_until_leader(), 1);
    assert!(sim.term(1).unwrap() > last.term);
}

#[test]
fn a_rebooted_host_takes_its_slot_back_by_itself() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 1, 8);
    sim.start(0);
    sim.run_until_leader();
    let term = sim.term(0).unwrap();
    sim.reboot(0);
    sim.start(0);
    assert_eq!(sim.run_until_leader(), 0);
    assert!(sim.term(0).unwrap() > term);
}

#[test]
fn killed_leader_skips_observation_only_in_same_boot() {
    for seed in 0..20 {
        let mut memory = Memory::new(3);
        let mut sim = Sim::new(&mut memory, 1, seed);
        sim.start(0);
        sim.run_until_leader();
        for (reboots, least, most) in [(false, 0, 400), (true, 1200, 2500)] {
            let term = sim.term(0).unwrap();
            if reboots {
                sim.reboot(0);
            } else {
                sim.crash(0);
            }
            let killed = sim.now;
            sim.start(0);
            assert_eq!(sim.run_until_leader(), 0);
            assert!(sim.term(0).unwrap() > term);
            let took = (sim.now - killed) / MS;
            assert!((least..most).contains(&took), "{took} ms");
        }
        assert!(sim.violations.is_empty(), "{:?}", sim.violations);
    }
}

#[test]
fn voter_with_volume_lock_starts_and_restarts_without_waiting() {
    for seed in 0..20 {
        let mut memory = Memory::new(3);
        let mut sim = Sim::new(&mut memory, 2, seed);
        sim.exclusion = Exclusion::Volume;
        let started = sim.now;
        sim.start(0);
        sim.run_until_leader();
        assert!(sim.now - started < 60 * MS, "{} ms", (sim.now - started) / MS);
        sim.stop(0);
        let now = sim.now + 500 * MS;
        sim.run_until(now);
        assert_eq!(state(&sim, 0), State::Stopped);
        sim.reboot(0);
        sim.start(0);
        sim.run_until_leader();
        assert!(sim.now - now < 60 * MS, "{} ms", (sim.now - now) / MS);
        // The voter still waits for the lease of another slot.
        sim.crash(0);
        let killed = sim.now;
        sim.start(1);
        assert_eq!(sim.run_until_leader(), 1);
        assert!(sim.now - killed > LEASE);
        assert!(sim.violations.is_empty(), "{:?}", sim.violations);
    }
}

/// Starts two hosts in one slot, the second after a delay of `later`. Returns the number of terms
/// elected, the number of hosts refused, and whether there were no violations.
fn two_hosts_in_one_slot(later: u64, seed: u64, exclusion: Exclusion) -> (usize, usize, bool) {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, seed);
    sim.exclusion = exclusion;
    sim.start(0);
    let now = sim.now + later;
    sim.run_until(now);
    sim.start_in(1, Slot::ALL[0], ManualFence::None);
    let now = sim.now + 6 * SECOND;
    sim.run_until(now);
    let refused = |node: &&usize| matches!(role(&sim, **node), Role::Refused(_));
    (sim.terms_elected(), [0, 1].iter().filter(refused).count(), sim.violations.is_empty())
}

#[test]
fn one_of_two_hosts_starting_in_same_blank_slot_is_refused() {
    for seed in 0..200 {
        // The delay ranges from zero to long after the first host has become leader.
        let later = seed * seed * MS / 20;
        let outcome = two_hosts_in_one_slot(later, seed, Exclusion::Host);
        assert_eq!(outcome, (1, 1, true), "{} ms later", later / MS);
    }
    let is_violated =
        |seed: u64| !two_hosts_in_one_slot(seed % 500 * MS / 10, seed, Exclusion::Volume).2;
    // The read before each write of the own block leaves only a narrow race.
    assert!((0..20_000).any(is_violated), "an overstated lock scope caused no violation");
}

#[test]
fn cloned_host_is_refused_while_original_runs() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 21);
    sim.start(0);
    sim.run_until_leader();
    sim.nodes[1].host = sim.nodes[0].host;
    sim.nodes[1].boots = 7;
    sim.start_in(1, Slot::ALL[0], ManualFence::None);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    assert_eq!(role(&sim, 1), Role::Refused(Refusal::SlotInUse));
    assert_eq!(sim.leader(), Some(0));
}

/// Pauses a leader and its I/O in flight for a minute, just after it has submitted a root. Its
/// successor commits. Then the old leader resumes and its writes land.
fn minute_long_pause(
    seed: u64,
    blind: bool,
    mutant: Option<Mutant>,
) -> std::vec::Vec<std::string::String> {
    let mut memory = Memory::new(2);
    activate(mutant);
    let mut sim = Sim::new(&mut memory, 2, seed);
    sim.clocks_count_pauses = !blind;
    sim.commit_every_ms = 20;
    sim.start(0);
    sim.run_until_leader();
    sim.start(1);
    let joined = sim.now + 3 * SECOND;
    sim.run_until(joined);
    let old = sim.term(0).unwrap();
    sim.pause_after_write(0, PauseAfter::Root, 60 * SECOND, blind, true);
    let paused = sim.now + 200 * MS;
    sim.run_until(paused);
    let answered = sim.answers_of(old);
    assert_eq!(sim.run_until_leader(), 1);
    let new = sim.term(1).unwrap();
    let woken = sim.now + 63 * SECOND;
    sim.run_until(woken);
    assert!(sim.answers_of(new) > 10);
    assert!(sim.counts.late_roots >= 1, "its root landed after the successor's commits");
    assert_eq!(sim.leader(), Some(1));
    if mutant.is_none() {
        assert_eq!(sim.answers_of(old), answered, "the old leader answered nothing more");
        assert_eq!(role(&sim, 0), Role::Following);
        assert_eq!(sim.term(1), Some(new), "nor did it depose its successor");
    }
    activate(None);
    sim.violations.clone()
}

/// Returns true if the late renewal reached the disk before the voter wrote its block again.
fn renewal_a_minute_late(seed: u64) -> bool {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, seed);
    sim.start(0);
    sim.run_until_leader();
    sim.start(1);
    let joined = sim.now + 3 * SECOND;
    sim.run_until(joined);
    let old = sim.term(0).unwrap();
    sim.pause_after_write(0, PauseAfter::Own, 60 * SECOND, false, true);
    let now = sim.now + 10 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.leader(), Some(1));
    let (new, before) = (sim.term(1), sim.slot_record(0).unwrap());
    let end = sim.now + 60 * SECOND;
    let missing = sim.run_while(end, |sim| {
        assert_ne!(sim.leader(), Some(0));
        sim.slot_record(0).unwrap().seq == before.seq
    });
    assert!(!missing);
    let landed = sim.slot_record(0).unwrap();
    sim.run_until(end);
    assert!(sim.has_notice(0, Notice::Deposed(old, Loss::LeaseExpired)));
    assert_eq!((sim.leader(), sim.term(1)), (Some(1), new), "the successor was not disturbed");
    assert_eq!(state(&sim, 0), State::Resigned);
    (landed.term, landed.state) == (old, State::Listening)
}

#[test]
fn a_renewal_that_lands_a_minute_late_renews_nothing() {
    let landed = (0..10).filter(|seed| renewal_a_minute_late(*seed)).count();
    assert!(landed > 0);
}

#[test]
fn a_leader_paused_for_a_minute_wakes_and_harms_nothing() {
    assert!(minute_long_pause(9, false, None).is_empty());
}

#[test]
fn claim_check_deposes_leader_after_undetected_pause() {
    assert!((0..12).all(|seed| minute_long_pause(seed, true, None).is_empty()));
}

#[test]
fn a_leader_that_answers_before_it_rereads_the_claims_loses_a_commit() {
    // The seed decides whether its commit or its next scan ends first.
    let run = |seed| minute_long_pause(seed, true, Some(Mutant::AnswerBeforeReread));
    assert!((0..12).flat_map(run).any(|what| what.contains("had not read")));
}

#[test]
fn two_candidates_claim_at_once_and_one_leads() {
    let mut collisions = 0;
    for seed in 0..200 {
        let mut memory = Memory::new(4);
        let mut sim = Sim::new(&mut memory, 2, seed);
        sim.start(0);
        sim.start(1);
        let is_candidate = |sim: &Sim<'_>, node| matches!(role(sim, node), Role::Candidate(_));
        let end = sim.now + 4 * SECOND;
        let go_on = |sim: &Sim<'_>| {
            sim.listening().is_none() && !(is_candidate(sim, 0) && is_candidate(sim, 1))
        };
        sim.run_while(end, go_on);
        collisions += u64::from(sim.listening().is_none());
        sim.run_until_leader();
        let now = sim.now + 5 * SECOND;
        sim.run_until(now);
        assert!(sim.violations.is_empty(), "{:?}", sim.violations);
        assert_eq!(sim.terms_elected(), 1, "the losing candidate was not elected later");
    }
    std::println!("claims collided {collisions} times");
    assert!(collisions > 0, "no two claims ever collided");
}

/// Pauses a candidate at each point of its claim, for longer than other voters wait for a dead
/// claim. The candidate then resumes with stale scan results.
fn candidate_paused_in_its_claim(mutant: Option<Mutant>) -> usize {
    activate(mutant);
    let mut violations = 0;
    for offset in 0..24 {
        let mut memory = Memory::new(2);
        let mut sim = Sim::new(&mut memory, 2, 3);
        sim.start(0);
        let claims = |sim: &Sim<'_>| sim.slot_record(0).is_some_and(|b| b.state == State::Claiming);
        assert!(
            !sim.run_while(5 * SECOND, |sim| { !claims(sim) && sim.nodes[0].notices.is_empty() })
        );
        sim.start(1);
        let now = sim.now + offset * MS / 2;
        sim.run_until(now);
        sim.pause(0, 5 * SECOND, false, true);
        let now = sim.now + 15 * SECOND;
        sim.run_until(now);
        assert!(sim.listening().is_some());
        violations += sim.violations.len();
    }
    activate(None);
    violations
}

#[test]
fn claim_is_abandoned_when_its_lease_expires() {
    assert_eq!(candidate_paused_in_its_claim(None), 0);
    assert!(candidate_paused_in_its_claim(Some(Mutant::ClaimWithoutLease)) > 0);
}

#[test]
fn a_disk_error_on_a_renewal_is_survived_and_a_dead_disk_ends_the_term() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 11);
    sim.start(0);
    sim.run_until_leader();
    sim.start(1);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    sim.commit_every_ms = 100_000;
    let now = sim.now + SECOND;
    sim.run_until(now);
    let term = sim.term(0).unwrap();
    // All I/O fails for less than a lease. The next renewal succeeds in time.
    sim.fail_io(0, 300 * MS, 1);
    let now = sim.now + 200 * MS;
    sim.run_until(now);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.term(0), Some(term));
    // All I/O fails permanently.
    sim.fail_io(0, 1000 * SECOND, 1);
    let failed = sim.now;
    let requests = sim.nodes[0].requests;
    let end = sim.now + 2 * SECOND;
    assert!(!sim.run_while(end, |sim| sim.leader().is_some()));
    assert!(sim.now - failed <= LEASE * 11 / 10);
    assert!(sim.has_notice(0, Notice::Deposed(term, Loss::LeaseExpired)));
    assert_eq!(sim.run_until_leader(), 1);
    let now = sim.now + 20 * SECOND;
    sim.run_until(now);
    let spent = sim.nodes[0].requests - requests;
    assert!(spent < 300, "{spent} requests to a dead disk");
    let problem = sim.nodes[0].voter.as_ref().unwrap().device_problem();
    assert!(problem.is_some());
}

/// A leader's renewals succeed but its scans fail. Other voters never depose a leader that renews,
/// so unless it steps down it would lead forever without acknowledging a commit.
#[test]
fn leader_steps_down_when_its_scans_keep_failing() {
    for how in [Reads::Fail, Reads::Hang] {
        let mut memory = Memory::new(2);
        let mut sim = Sim::new(&mut memory, 2, 14);
        sim.start(0);
        assert_eq!(sim.run_until_leader(), 0);
        sim.start(1);
        let now = sim.now + 5 * SECOND;
        sim.run_until(now);
        let term = sim.term(0).unwrap();
        sim.fail_reads(0, 2 * SECOND, how);
        let now = sim.now + 4 * SECOND;
        sim.run_until(now);
        assert_eq!(sim.term(0), Some(term), "a transient fault does not end the term");
        sim.fail_reads(0, 100 * SECOND, how);
        let end = sim.now + 10 * SECOND;
        assert!(!sim.run_while(end, |sim| sim.listening() != Some(1)), "{how:?}");
        assert!(sim.has_notice(0, Notice::Deposed(term, Loss::ScansFailing)));
        let later = sim.term(1).unwrap();
        let answers = sim.answers_of(later);
        let now = sim.now + 3 * SECOND;
        sim.run_until(now);
        assert!(sim.answers_of(later) > answers, "commits are answered again");
    }
}

/// The term has ended because one I/O failed, and another I/O never completes.
#[test]
fn leader_with_hung_io_is_replaced() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 15);
    (0..2).for_each(|node| assert!(sim.start(node)));
    let first = sim.run_until_leader();
    let term = sim.term(first).unwrap();
    sim.hang(first);
    let ended = sim.now;
    assert_eq!(sim.run_until_leader(), 1 - first);
    assert!(sim.now - ended < 3 * LEASE, "{} ms", (sim.now - ended) / MS);
    assert_eq!(
        role(&sim, first),
        Role::Draining(term),
        "it never reports that its I/O has drained"
    );
    assert_eq!(state(&sim, first), State::Listening);
}

/// Every read of an unconfigured slot takes longer than a lease to fail, and no voter rewrites the
/// block.
#[test]
fn slow_unconfigured_slot_does_not_block_election() {
    let mut memory = Memory::new(3);
    let mut sim = Sim::new(&mut memory, 2, 31);
    sim.stuck = Some(5);
    sim.start(0);
    assert_eq!(sim.run_until_leader(), 0);
    sim.start(1);
    let term = sim.term(0).unwrap();
    for _ in 0..50 {
        let answers = sim.answers_of(term);
        let now = sim.now + 2 * SECOND;
        sim.run_until(now);
        assert!(sim.answers_of(term) > answers, "commits are answered all the time");
    }
    sim.crash(0);
    assert_eq!(sim.run_until_leader(), 1);
    assert!(sim.violations.is_empty(), "{:?}", sim.violations);
}

#[test]
fn rejoining_never_deposes_a_leader_that_renews() {
    let mut memory = Memory::new(50);
    let mut sim = Sim::new(&mut memory, 3, 12);
    sim.start(0);
    assert_eq!(sim.run_until_leader(), 0);
    let term = sim.term(0).unwrap();
    sim.start(1);
    sim.start(2);
    for round in 0..40 {
        let node = 1 + round % 2;
        let next = sim.now + (97 * round as u64 % 2900) * MS;
        sim.run_until(next);
        sim.crash(node);
        sim.start(node);
    }
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.term(0), Some(term));
    assert_eq!(sim.terms_elected(), 1);
    let highest = (0..3).map(|slot| sim.slot_record(slot).unwrap().highest_round).max();
    assert_eq!(highest, Some(term.round()));
}

#[test]
fn either_of_two_voters_can_lead_alone() {
    let mut memory = Memory::new(4);
    let mut sim = Sim::new(&mut memory, 2, 13);
    sim.start(0);
    sim.start(1);
    let first = sim.run_until_leader();
    sim.crash(first);
    assert_eq!(sim.run_until_leader(), 1 - first);
    sim.crash(1 - first);
    sim.start(first);
    assert_eq!(sim.run_until_leader(), first);
}

#[test]
fn leader_reached_by_fewer_mounts_hands_over_unless_tied() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 14);
    sim.reach(0, 2);
    sim.reach(1, 2);
    sim.start(0);
    sim.run_until_leader();
    sim.start(1);
    let now = sim.now + 10 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.leader(), Some(0));
    assert_eq!(sim.terms_elected(), 1);
    // A mount that lost the leader probes the other voter, and soon reconnects.
    sim.reach(1, 3);
    let now = sim.now + SECOND;
    sim.run_until(now);
    sim.reach(1, 2);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.terms_elected(), 1);
    // This time the imbalance persists.
    sim.reach(1, 3);
    let term = sim.term(0).unwrap();
    let now = sim.now + 8 * SECOND;
    sim.run_until(now);
    assert!(sim.has_notice(0, Notice::Deposed(term, Loss::Outnumbered(Slot::ALL[1]))));
    assert_eq!(sim.leader(), Some(1));
    let now = sim.now + 10 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.terms_elected(), 2, "leadership does not move again");
}

#[test]
fn corrupt_configured_block_prevents_election_until_repaired() {
    // A zeroed block is corrupt too, because a blank block has a checksum.
    for byte in [0xa5, 0] {
        check_election_with_corrupt_block(&Block([byte; 4096]));
    }
}

fn check_election_with_corrupt_block(corrupt: &Block) {
    let mut memory = Memory::new(4);
    let mut sim = Sim::new(&mut memory, 2, 15);
    sim.blocks[1] = corrupt.clone();
    // Corruption in an unconfigured slot is ignored.
    sim.blocks[5] = Block([0xa5; 4096]);
    sim.start(0);
    let now = sim.now + 20 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.terms_elected(), 0);
    let voter = sim.nodes[0].voter.as_ref().unwrap();
    assert_eq!(voter.device_problem(), Some(DeviceProblem::UnreadableSlot(Slot::ALL[1])));
    // The slot's own voter cannot identify the last user, and requires a manual fence.
    sim.start(1);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    assert_eq!(role(&sim, 1), Role::Refused(Refusal::Corrupt));
    sim.crash(1);
    sim.start_in(1, Slot::ALL[1], ManualFence::All);
    // The lease in the corrupt block is unknown, so the voter waits for the maximum.
    let now = sim.now + 80 * SECOND;
    sim.run_until(now);
    sim.run_until_leader();
    assert!(parse(&sim.blocks[1], &VOLUME, BASE, Slot::ALL[1]).is_ok());
    // The other voter's scans have backed off after many failures.
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.nodes[0].voter.as_ref().unwrap().device_problem(), None);
}

#[test]
fn leader_that_finds_later_root_claims_later_round() {
    let mut memory = Memory::new(1);
    let mut sim = Sim::new(&mut memory, 1, 17);
    // The quorum area was reinitialized, but the ring of roots was not.
    sim.inject_root(Term::new(50, 0));
    sim.start(0);
    sim.run_until_leader();
    assert_eq!(sim.term(0), Some(Term::new(51, 0)));
    let first = Term::new(1, 0);
    assert!(sim.has_notice(0, Notice::Deposed(first, Loss::Outranked(Term::new(50, 0)))));
}

#[test]
fn newer_configuration_deposes_leader() {
    let mut memory = Memory::new(1);
    let mut sim = Sim::new(&mut memory, 1, 18);
    sim.start(0);
    sim.run_until_leader();
    let term = sim.term(0).unwrap();
    let newer = SlotRecord {
        slot: Slot::ALL[4],
        state: State::Idle,
        term: Term::NONE,
        held: Term::NONE,
        config_gen: 2,
        endpoint: None,
        ..sim.slot_record(0).unwrap()
    };
    newer.emit(&mut sim.blocks[4], &VOLUME, BASE);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    let refusal = Refusal::OutdatedConfig(2);
    assert!(sim.has_notice(0, Notice::Deposed(term, Loss::Refused(refusal))));
    assert_eq!(role(&sim, 0), Role::Refused(refusal));
    let left = sim.slot_record(0).unwrap();
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.slot_record(0), Some(left), "it writes nothing more");
}

#[test]
fn voter_stopped_during_observation_writes_nothing() {
    let mut memory = Memory::new(1);
    let mut sim = Sim::new(&mut memory, 1, 20);
    sim.start(0);
    let now = sim.now + 500 * MS;
    sim.run_until(now);
    sim.stop(0);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert!(sim.has_notice(0, Notice::Stopped(Ok(()))));
    assert_eq!(sim.slot_record(0), None);
}

#[test]
fn voter_that_is_migrated_in_any_phase_leads() {
    for after in (0..40).map(|step| step * step * 10 * MS) {
        let mut memory = Memory::new(1);
        let mut sim = Sim::new(&mut memory, 1, 20);
        sim.start(0);
        sim.run_until(sim.now + after);
        sim.migrate(0);
        sim.run_until(sim.now + 20 * SECOND);
        assert_eq!(sim.leader(), Some(0), "after {after}");
    }
}

#[test]
fn repeated_reports_of_one_migration_end_one_term() {
    // QEMU's intervals, and those of a busy host.
    for (voters, late_ms) in [(1, 0), (1, 200), (1, 600), (3, 0), (3, 600)] {
        let mut memory = Memory::new(1);
        let mut sim = Sim::new(&mut memory, voters, 20);
        sim.start(0);
        sim.run_until_leader();
        for interval_ms in [50, 150, 250, 350, 20_000] {
            sim.migrate(0);
            sim.run_until(sim.now + (interval_ms + late_ms) * MS);
        }
        let outcome = (sim.leader(), sim.terms_elected());
        assert_eq!(outcome, (Some(0), 2), "{voters} voters, {late_ms} ms late");
    }
}

#[test]
fn idle_request_rate_matches_estimate() {
    let mut memory = Memory::new(3);
    let mut sim = Sim::new(&mut memory, 3, 16);
    sim.commit_every_ms = 1_000_000;
    sim.start(0);
    sim.run_until_leader();
    sim.start(1);
    sim.start(2);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    let before: std::vec::Vec<u64> = sim.nodes.iter().map(|node| node.requests).collect();
    let now = sim.now + 100 * SECOND;
    sim.run_until(now);
    for (node, before) in before.iter().enumerate() {
        let spent = (sim.nodes[node].requests - before) as f64 / 100.0;
        let most = sim.timing.idle_requests_per_second(node == 0);
        std::println!("voter {node}: {spent} requests per second, at most {most}");
        assert!(most <= 31 && spent <= f64::from(most) * 1.06);
    }
}

/// A leader publishes its newest confirmed commit, another voter reads it, and the leader is
/// killed. A successor that finds only older roots must not lead.
#[test]
fn successor_is_refused_if_newest_root_predates_confirmed_commit() {
    let (first, earlier) = (Term::new(1, 0), Term::NONE);
    for (newest, lost) in [
        ((first, CommitNo(6)), true),
        ((first, CommitNo(7)), false),
        ((first, CommitNo(8)), false),
        // Roots of an earlier, deposed leader.
        ((earlier, CommitNo(7)), true),
        ((earlier, CommitNo(8)), true),
    ] {
        let mut memory = Memory::new(2);
        let mut sim = Sim::new(&mut memory, 2, 19);
        sim.start(0);
        sim.run_until_leader();
        sim.start(1);
        let now = sim.now + 3 * SECOND;
        sim.run_until(now);
        sim.nodes[0].voter.as_mut().unwrap().commit_confirmed(CommitNo(7));
        let now = sim.now + 2 * SECOND;
        sim.run_until(now);
        assert_eq!(sim.term(0), Some(first));
        assert_eq!(sim.slot_record(0).unwrap().confirmed, (first, CommitNo(7)));
        assert_eq!(sim.slot_record(1).unwrap().confirmed, (first, CommitNo(7)));
        // The leader's own record of the commit is lost too.
        sim.crash(0);
        let last = sim.slot_record(0).unwrap();
        let confirmed = (Term::NONE, CommitNo(0));
        let stopped = SlotRecord { state: State::Stopped, confirmed, endpoint: None, ..last };
        stopped.emit(&mut sim.blocks[0], &VOLUME, BASE);
        assert_eq!(sim.run_until_leader(), 1);
        let now = sim.nodes[1].local(sim.now);
        assert_eq!(sim.nodes[1].voter.as_mut().unwrap().check_root_lost(now, newest), lost);
        let now = sim.now + 5 * SECOND;
        sim.run_until(now);
        let refused = Refusal::RootLost { confirmed: (first, CommitNo(7)), newest };
        assert_eq!(role(&sim, 1) == Role::Refused(refused), lost, "{:?}", role(&sim, 1));
    }
}

/// Runs two voters. The first leads, confirms `commit` and immediately shuts down cleanly. The
/// second takes over.
fn hand_over_after(sim: &mut Sim<'_>, commit: CommitNo) {
    sim.start(0);
    sim.run_until_leader();
    sim.start(1);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    sim.nodes[0].voter.as_mut().unwrap().commit_confirmed(commit);
    sim.stop(0);
    assert_eq!(sim.run_until_leader(), 1);
    assert_eq!(sim.slot_record(0).unwrap().confirmed, (FIRST, commit));
}

/// The term of the first leader in slot 0.
const FIRST: Term = Term::new(1, 0);

/// Returns true if `node` reports a lost root when the newest root is commit `newest` of the first
/// leader.
fn has_lost(sim: &mut Sim<'_>, node: usize, newest: CommitNo) -> bool {
    let now = sim.nodes[node].local(sim.now);
    let newest = (FIRST, newest);
    sim.nodes[node].voter.as_mut().unwrap().check_root_lost(now, newest)
}

/// Writes a `Stopped` record with the given confirmed commit into `slot`.
fn stopped(sim: &mut Sim<'_>, slot: u8, confirmed: (Term, CommitNo)) {
    let blkno = usize::from(slot);
    let record = sim.slot_record(1).unwrap();
    let slot = Slot::new(slot).unwrap();
    let (term, held, state) = (Term::NONE, Term::NONE, State::Stopped);
    let record = SlotRecord { slot, term, held, state, confirmed, endpoint: None, ..record };
    record.emit(&mut sim.blocks[blkno], &VOLUME, BASE);
}

#[test]
fn clean_shutdown_publishes_last_confirmed_commit() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 23);
    hand_over_after(&mut sim, CommitNo(7));
    assert!(!has_lost(&mut sim, 1, CommitNo(7)));
    assert!(has_lost(&mut sim, 1, CommitNo(6)));
}

/// With the mutant, the leader would roll back an acknowledged commit.
#[test]
fn mutant_that_ignores_lost_root_continues_from_older_root() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 23);
    hand_over_after(&mut sim, CommitNo(7));
    activate(Some(Mutant::LostRootIgnored));
    let goes_on = !has_lost(&mut sim, 1, CommitNo(6));
    activate(None);
    assert!(goes_on);
    assert!(has_lost(&mut sim, 1, CommitNo(6)));
}

/// An old leader publishes a confirmed commit late, after the scan that verified its successor's
/// claim. The successor propagates it but does not report its root as lost.
#[test]
fn commit_published_after_election_is_propagated_but_not_reported_lost() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 23);
    hand_over_after(&mut sim, CommitNo(7));
    let late = SlotRecord { confirmed: (FIRST, CommitNo(9)), ..sim.slot_record(0).unwrap() };
    let late = SlotRecord { seq: late.seq + 1, ..late };
    late.emit(&mut sim.blocks[0], &VOLUME, BASE);
    let now = sim.now + 3 * SECOND;
    sim.run_until(now);
    assert_eq!(sim.slot_record(1).unwrap().confirmed, (FIRST, CommitNo(9)));
    assert!(!has_lost(&mut sim, 1, CommitNo(7)));
}

/// A commit stays confirmed when its slot is removed from the configuration. Any value is safe,
/// because it is only compared.
#[test]
fn confirmed_commit_in_unconfigured_slot_counts() {
    for (confirmed, lost) in [(5, false), (6, false), (7, true), (u64::MAX, true)] {
        let mut memory = Memory::new(2);
        let mut sim = Sim::new(&mut memory, 2, 23);
        sim.start(1);
        sim.run_until_leader();
        stopped(&mut sim, 5, (FIRST, CommitNo(confirmed)));
        sim.start(0);
        let now = sim.now + 3 * SECOND;
        sim.run_until(now);
        sim.stop(1);
        assert_eq!(sim.run_until_leader(), 0);
        assert_eq!(has_lost(&mut sim, 0, CommitNo(6)), lost, "{confirmed}");
    }
}

fn root_lost(confirmed: u64, newest: u64) -> Refusal {
    Refusal::RootLost { confirmed: (FIRST, CommitNo(confirmed)), newest: (FIRST, CommitNo(newest)) }
}

/// A new leader that finds a root lost has no I/O in flight. It writes `Stopped`, so any host may
/// take over its slot without a fence confirmation.
#[test]
fn voter_that_finds_root_lost_releases_slot_cleanly() {
    let mut memory = Memory::new(3);
    let mut sim = Sim::new(&mut memory, 2, 23);
    hand_over_after(&mut sim, CommitNo(7));
    let term = sim.term(1).unwrap();
    assert!(has_lost(&mut sim, 1, CommitNo(6)));
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(role(&sim, 1), Role::Refused(root_lost(7, 6)));
    assert!(sim.has_notice(1, Notice::Refused(root_lost(7, 6))));
    assert!(!sim.has_notice(1, Notice::Stopped(Ok(()))));
    let left = sim.slot_record(1).unwrap();
    assert_eq!((left.state, left.term, left.held), (State::Stopped, term, term));
    assert_eq!(left.confirmed, (FIRST, CommitNo(7)));
    sim.crash(0);
    sim.crash(1);
    sim.start_in(0, Slot::ALL[1], ManualFence::None);
    assert_eq!(sim.run_until_leader(), 0);
    assert!(has_lost(&mut sim, 0, CommitNo(6)));
}

/// If it is killed before `Stopped` is durable, it is treated like any killed leader: its own host
/// may restart it, and another host needs a fence confirmation.
#[test]
fn voter_killed_while_releasing_slot_counts_as_crashed() {
    let mut memory = Memory::new(4);
    let mut sim = Sim::new(&mut memory, 2, 23);
    hand_over_after(&mut sim, CommitNo(7));
    assert!(has_lost(&mut sim, 1, CommitNo(6)));
    sim.crash(1);
    assert!(state(&sim, 1).is_active());
    sim.crash(0);
    sim.start_in(0, Slot::ALL[1], ManualFence::None);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_matches!(role(&sim, 0), Role::Refused(Refusal::Unfenced { .. }));
    sim.start(1);
    assert_eq!(sim.run_until_leader(), 1);
    assert!(has_lost(&mut sim, 1, CommitNo(6)));
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(state(&sim, 1), State::Stopped);
}

/// The write of `Stopped` fails. The voter still ends, and the block keeps its previous record.
#[test]
fn voter_is_refused_even_if_stopped_record_cannot_be_written() {
    // The seed decides whether a failed write reaches the disk.
    assert!((0..12).filter(|seed| keeps_record_after_refusal(*seed)).count() > 0);
}

fn keeps_record_after_refusal(seed: u64) -> bool {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, seed);
    sim.commit_every_ms = 1_000_000;
    hand_over_after(&mut sim, CommitNo(7));
    let now = sim.now + SECOND;
    sim.run_until(now);
    assert!(has_lost(&mut sim, 1, CommitNo(6)));
    sim.fail_io(1, 5 * SECOND, 1);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(role(&sim, 1), Role::Refused(root_lost(7, 6)));
    state(&sim, 1).is_active()
}

/// Each restart uses one round and a few requests, and then ends.
#[test]
fn refusals_for_more_rounds_than_ring_size_each_end_cleanly() {
    let mut memory = Memory::new(50);
    let mut sim = Sim::new(&mut memory, 2, 23);
    sim.exclusion = Exclusion::Volume;
    hand_over_after(&mut sim, CommitNo(7));
    let mut before = sim.term(1).unwrap().round() - 1;
    for _ in 0..40 {
        assert!(has_lost(&mut sim, 1, CommitNo(6)));
        let now = sim.now + 2 * SECOND;
        sim.run_until(now);
        assert_eq!(role(&sim, 1), Role::Refused(root_lost(7, 6)));
        let left = sim.slot_record(1).unwrap();
        assert_eq!((left.state, left.held.round()), (State::Stopped, before + 1));
        assert_eq!(left.highest_round, before + 1);
        before = left.highest_round;
        let requests = sim.nodes[1].requests;
        let now = sim.now + 10 * SECOND;
        sim.run_until(now);
        assert_eq!(sim.nodes[1].requests, requests);
        sim.crash(1);
        sim.start(1);
        assert_eq!(sim.run_until_leader(), 1);
        assert!(sim.nodes[1].requests - requests < 200);
    }
    assert!(sim.violations.is_empty(), "{:?}", sim.violations);
}

/// A forged block exhausts the rounds. The voter can no longer claim, and releases its slot.
#[test]
fn voter_releases_slot_cleanly_when_rounds_are_exhausted() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 1, 23);
    sim.start(0);
    sim.run_until_leader();
    sim.stop(0);
    let now = sim.now + SECOND;
    sim.run_until(now);
    let forged = SlotRecord { highest_round: ROUND_MAX, ..sim.slot_record(0).unwrap() };
    sim.crash(0);
    forged.emit(&mut sim.blocks[0], &VOLUME, BASE);
    sim.start(0);
    let now = sim.now + 5 * SECOND;
    sim.run_until(now);
    assert_eq!(role(&sim, 0), Role::Refused(Refusal::RoundsExhausted));
    let left = sim.slot_record(0).unwrap();
    assert_eq!((left.state, left.highest_round), (State::Stopped, ROUND_MAX));
    assert!(left.seq > forged.seq);
}

/// A leader is paused with its first root in flight. Its successor writes a commit with the same
/// number, acknowledges it and shuts down cleanly. The first leader's unacknowledged root lands,
/// and the successor's root is destroyed. The remaining root has the confirmed commit number but is
/// a different commit.
#[test]
fn deposed_leaders_root_with_same_number_does_not_hide_lost_root() {
    let mut memory = Memory::new(2);
    let mut sim = Sim::new(&mut memory, 2, 24);
    (sim.confirms, sim.commit_every_ms) = (true, 1_000_000);
    sim.start(0);
    let end = sim.now + 10 * SECOND;
    assert!(!sim.run_while(end, |sim| sim.term(0).is_none()));
    let deposed = sim.term(0).unwrap();
    sim.pause_after_write(0, PauseAfter::Root, 60 * SECOND, false, true);
    let now = sim.now + SECOND;
    sim.run_until(now);
    sim.start(1);
    assert_eq!(sim.run_until_leader(), 1);
    let lost = sim.term(1).unwrap();
    let now = sim.now + 70 * SECOND;
    sim.run_until(now);
    assert_eq!((sim.answers_of(deposed), sim.answers_of(lost)), (0, 1));
    assert!(sim.violations.is_empty(), "{:?}", sim.violations);
    sim.stop(1);
    sim.lose_roots(lost);
    let end = sim.now + 10 * SECOND;
    sim.run_while(end, |sim| !matches!(role(sim, 0), Role::Refused(_)));
    let (confirmed, newest) = ((lost, CommitNo(1)), (deposed, CommitNo(1)));
    assert_eq!(role(&sim, 0), Role::Refused(Refusal::RootLost { confirmed, newest }));
}

/// Overwrites the device under three running voters. Returns the number of writes that a device
/// check should have prevented, and whether all voters ended.
fn volume_replaced(
    seed: u64,
    overwrite: impl Fn(&mut Sim<'_>),
    mutant: Option<Mutant>,
) -> (u64, bool) {
    activate(mutant);
    let mut memory = Memory::new(3);
    let mut sim = Sim::new(&mut memory, 3, seed);
    (0..3).for_each(|node| assert!(sim.start(node)));
    sim.run_until_leader();
    sim.run_until(sim.now + seed * 77 * MS);
    overwrite(&mut sim);
    sim.run_until(sim.now + 10 * SECOND);
    let volume_gone = Role::Refused(Refusal::VolumeGone);
    let ended = (0..3).all(|node| role(&sim, node) == volume_gone);
    activate(None);
    (sim.stray_writes, ended)
}

#[test]
fn voters_do_not_write_to_reformatted_device() {
    let mut other = Block::ZERO;
    let volume = Volume { fsid: VOLUME.fsid + 1, ..VOLUME };
    seal(&mut other, &volume, Magic::Super, SUPER_BLKNO, 1);
    for by in [Block([0x5a; BLOCK_BYTES]), Block::ZERO, other] {
        for seed in 0..20 {
            assert_eq!(
                volume_replaced(seed, |sim| sim.replace_volume(&by), None),
                (0, true),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn mutant_without_device_check_writes_to_reformatted_device() {
    let by = Block([0x5a; BLOCK_BYTES]);
    assert!(
        volume_replaced(1, |sim| sim.replace_volume(&by), Some(Mutant::WriteWithoutDeviceCheck)).0
            > 0
    );
}

#[test]
fn voters_do_not_write_to_device_with_foreign_label() {
    for seed in 0..20 {
        let label = |sim: &mut Sim<'_>| sim.label(seed as usize % 2);
        assert_eq!(volume_replaced(seed, label, None), (0, true), "seed {seed}");
        assert!(volume_replaced(seed, label, Some(Mutant::HeadIgnored)).0 > 0, "seed {seed}");
    }
}
