//! Tests of when a request is answered, with a serving leader over a manually driven store.

use super::super::request::eviction::{EvictState, evict};
use super::super::request::freed::{COMMITS_MAX, FreedDrain};
use super::super::{Phase, Server, ServerConfig, ServerTiming};
use super::full::loan_request;
use super::*;
use crate::format::Term;
use crate::format::quorum::{BootId, HostId, Incarnation, Slot};
use crate::format::records::Pool;
use crate::format::wire::message::{ClientRequest, Emitter, LoanRequest, Payload};
use crate::node::{Action, Next, Node};
use crate::server::request::table::{Stage, Work};
use crate::{net, quorum};
use core::assert_matches;

/// A serving leader with this store.
fn serving(store: Store<'static>) -> Server<'static> {
    let config = ServerConfig {
        volume: volume(),
        slot: Slot::new(2).unwrap(),
        address: None,
        listen: None,
        identity: quorum::Identity {
            incarnation: Incarnation([1; 16]),
            host: HostId([1; 16]),
            boot: BootId([1; 16]),
            exclusion: quorum::Exclusion::Host,
            manual_fence: quorum::ManualFence::None,
            seed: 1,
        },
        quorum: quorum::Timing::NORMAL,
        net: net::Timing::DEFAULT,
        timing: ServerTiming::NORMAL,
        secret: [1; 32],
    };
    let mut server = carve(|arena| match Server::carve(arena, &limits(), &config) {
        Ok(server) => Ok(server),
        Err(error) => panic!("{error:?}"),
    });
    (server.store, server.phase) = (store, Phase::Serving(Term::new(1, 2)));
    server
}

/// Runs a loan request until it waits or ends.
fn ask(server: &mut Server<'_>, client: ClientId, request: &LoanRequest<'_>) -> Stage {
    let index = server.requests.table.begin(Work::Loan, client).unwrap();
    let slot = &mut server.requests.table.slots[index];
    let mut emitter = Emitter::new(slot.payload);
    ClientRequest::Loan(*request).emit(&mut emitter);
    slot.payload_len = emitter.used();
    while let Some(next) = server.requests.table.next() {
        server.run(Instant(1), next);
    }
    server.requests.table.slots[index].stage
}

#[test]
fn duplicate_request_is_answered_once_durable() {
    let mut rig = Rig::new(9);
    let (client, _) = rig.greet();
    rig.borrow(client, 1, [10, 0]).unwrap();
    let commit = rig.store.open_commit().unwrap();
    let mut server = serving(rig.store);
    let again = loan_request(1, [10, 0], 0);
    assert_eq!(ask(&mut server, client, &again), Stage::Joined(commit));
    assert!(
        server.commits.step(Instant(1), &mut server.store)
            == Next::At(Instant(1).plus(server.config.timing.group_commit)),
        "the duplicate must start the commit timer"
    );
}

#[test]
fn loan_that_fails_halfway_returns_partial_result() {
    let mut rig = Rig::new(8);
    let (client, _) = rig.greet();
    let lent = rig.borrow(client, 1, [10, 0]).unwrap();
    // Another client has freed the same blocks. They are found first, and cannot be lent twice.
    let twice: Vec<Extent> =
        lent.iter().map(|lent| Extent::new(BlockNo(lent.start), lent.count.into())).collect();
    rig.put_freed(&twice);
    rig.drain_freed();
    let request = loan_request(2, [10, 0], 64);
    let lent = rig.ask_loan(client, &request).unwrap();
    assert_matches!(lent[..], [lent] if lent.pool == Pool::Inodes, "{lent:?}");
}

#[test]
fn retried_eviction_waits_for_durable_mark() {
    let mut rig = Rig::new(10);
    let (client, seq) = rig.greet();
    for _ in 0..2 {
        let mut state = EvictState::default();
        while rig.run(|cx| Ok(evict(cx, client, seq, &mut state).unwrap())) != Ok(Progress::Done) {}
        assert_eq!(Some(state.commit), rig.store.open_commit());
    }
}

/// The last overdue extent is also the last one that the commit has room for.
#[test]
fn drained_lists_do_not_throttle_requests() {
    let mut rig = Rig::new(11);
    let (client, _) = rig.greet();
    let whole = rig.take(4096).unwrap();
    let every_other: Vec<Extent> =
        (0..2048).map(|at| Extent::new(whole.start().plus(2 * at), 1)).collect();
    every_other.chunks(LIST_MAX).for_each(|list| rig.put_freed(list));
    let old = rig.store.current_commit().0 + COMMITS_MAX + 1;
    while rig.store.open_commit().is_none_or(|commit| commit.0 < old) {
        rig.store.commit();
        rig.turn();
    }
    let mut entering = FreedDrain::NEW;
    assert!(!rig.drain_one_commit(&mut entering), "one commit drains all lists");
    while rig.store.open_commit().is_none() {
        rig.turn();
    }
    let mut server = serving(rig.store);
    server.requests.drain = entering;
    let request = loan_request(1, [10, 0], 0);
    assert_matches!(ask(&mut server, client, &request), Stage::Joined(_));
}

#[test]
fn full_action_queue_asks_for_a_step_only_when_it_has_room() {
    let mut server = serving(Rig::new(9).store);
    while !server.actions.is_full() {
        server.actions.push(Action::Unlisten);
    }
    assert_eq!((server.step_actions(Instant(1)), server.next), (Next::Idle, Next::Idle));
    assert!(server.poll_action().is_some());
    assert_eq!(server.next, Next::Again);
}
