//! Unit tests of the lock client.

extern crate std;

use super::*;
use crate::format::{ClientId, Ino};
use crate::lock::model::{new_client, new_server};
use crate::lock::server::{self, LockServer};
use crate::lock::{Held, ToClient, ToServer};
use crate::mutant::{Mutant, activate};
use crate::node::More;
use core::assert_matches;
use proptest::prelude::*;
use std::vec::Vec;

mod history;
mod kernel_cache;

const LIMITS: Limits = Limits {
    ops: 4,
    holds_per_op: 3,
    locks: 16,
    idle: 3,
    grace: Duration::from_millis(10),
    linger: Duration::from_micros(500),
    brief_lifetime: Duration::ZERO,
    ttl: Duration::ZERO,
    backoff_max: Duration::from_secs(60),
    retry: Duration::from_millis(50),
    retries: 2,
};

const TERM: Term = Term::new(1, 0);
const START: Instant = Instant(1_000_000_000);
const FOREVER: Instant = Instant(u64::MAX);

fn group(number: u64) -> LockName {
    LockName::inode(Ino(number << 10))
}

fn name() -> LockName {
    group(0)
}

fn at(micros: u64) -> Instant {
    START.plus(Duration::from_micros(micros))
}

fn mounted() -> LockClient<'static> {
    let mut client = new_client(&LIMITS);
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    client
}

fn acquire(
    client: &mut LockClient<'_>,
    op: u32,
    name: LockName,
    mode: Mode,
) -> Result<Acquired, Refused> {
    client.acquire(START, OpId(op), name, mode, Class::Ordinary)
}

fn grant(client: &mut LockClient<'_>, name: LockName, generation: u64, mode: Mode) {
    assert_eq!(client.poll_message(START), Some(ToServer::Request { name, mode }));
    let message = ToClient::Grant { name, generation, mode };
    assert_eq!(client.handle_message(START, TERM, &message), Ok(Reply::Nothing));
}

/// The lock is granted to an operation.
fn hold(client: &mut LockClient<'_>, op: u32, name: LockName, generation: u64, mode: Mode) {
    assert_eq!(acquire(client, op, name, mode), Ok(Acquired::Waiting));
    grant(client, name, generation, mode);
    assert_eq!(client.poll_ready(), Some((OpId(op), Ok(()))));
}

fn revoke(client: &mut LockClient<'_>, now: Instant, generation: u64, to: Mode) {
    let message = ToClient::Revoke { name: name(), generation, to };
    assert_eq!(client.handle_message(now, TERM, &message), Ok(Reply::Nothing));
}

fn released(generation: u64, kept: Mode) -> ToServer {
    ToServer::Release { name: name(), generation, kept }
}

fn drops(to: Mode, pass: u32) -> Option<Action> {
    Some(Action::DropItems { name: name(), to, pass })
}

fn assert_quiet(client: &mut LockClient<'_>, now: Instant) {
    assert_eq!(client.poll_message(now), None);
    assert_eq!(client.poll_action(), None);
    assert_eq!(client.poll_ready(), None);
}

#[test]
fn revoke_goes_through_its_phases() {
    let mut client = mounted();
    hold(&mut client, 0, name(), 5, Mode::Write);
    client.mark_dirty(&name(), Seq(3));
    revoke(&mut client, START, 5, Mode::Null);
    // Grace: while an operation uses it, others join.
    assert_matches!(acquire(&mut client, 1, name(), Mode::Write), Ok(Acquired::Held { .. }));
    assert_quiet(&mut client, START);
    // After grace: no operation is admitted, and the users finish.
    let end = at(10_000);
    assert_eq!(client.poll_timeout(), Some(end));
    client.handle_timeout(end);
    assert_eq!(acquire(&mut client, 2, name(), Mode::Read), Ok(Acquired::Waiting));
    client.release_all(end, OpId(0));
    assert_quiet(&mut client, end);
    client.release_all(end, OpId(1));
    // Dirty items are committed.
    assert_eq!(client.poll_action(), Some(Action::MakeDurable { name: name() }));
    client.on_durable(end, Seq(2));
    assert_eq!(client.poll_action(), Some(Action::MakeDurable { name: name() }));
    assert_quiet(&mut client, end);
    client.on_durable(end, Seq(3));
    // Cached items are dropped; until then the lock is held.
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
    assert_eq!(client.mode(&name()), Mode::Write);
    assert_quiet(&mut client, end);
    client.items_dropped(end, &name());
    // The lock is released, and only then requested again.
    assert_eq!(client.poll_message(end), Some(released(5, Mode::Null)));
    let request = ToServer::Request { name: name(), mode: Mode::Read };
    assert_eq!(client.poll_message(end), Some(request));
    assert_quiet(&mut client, end);
}

#[test]
fn clean_unused_lock_is_released_without_waiting() {
    let mut client = mounted();
    hold(&mut client, 0, name(), 5, Mode::Write);
    client.release_all(START, OpId(0));
    let later = at(500);
    revoke(&mut client, later, 5, Mode::Null);
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
    client.items_dropped(later, &name());
    assert_eq!(client.poll_message(later), Some(released(5, Mode::Null)));
    assert_quiet(&mut client, later);
    assert_eq!(client.locks_used(), 0);
}

#[test]
fn downgrade_to_read_keeps_readers_and_cache() {
    let mut client = mounted();
    hold(&mut client, 0, name(), 5, Mode::Write);
    let Ok(Acquired::Held { refresh }) = acquire(&mut client, 0, name(), Mode::Read) else {
        panic!("it is held");
    };
    client.release_all(START, OpId(0));
    assert_matches!(acquire(&mut client, 1, name(), Mode::Read), Ok(Acquired::Held { .. }));
    client.mark_dirty(&name(), Seq(1));
    revoke(&mut client, START, 5, Mode::Read);
    client.handle_timeout(at(500));
    // Existing readers stay, and new ones are admitted.
    assert_eq!(client.poll_action(), Some(Action::MakeDurable { name: name() }));
    assert_matches!(acquire(&mut client, 2, name(), Mode::Read), Ok(Acquired::Held { .. }));
    assert_eq!(acquire(&mut client, 3, name(), Mode::Write), Ok(Acquired::Waiting));
    client.on_durable(at(500), Seq(1));
    assert_eq!(client.poll_action(), drops(Mode::Read, 0));
    client.items_dropped(at(500), &name());
    assert_eq!(client.poll_message(START), Some(released(5, Mode::Read)));
    assert_eq!(client.mode(&name()), Mode::Read);
    // Read access never lapsed, so cached data stays valid after the upgrade.
    grant(&mut client, name(), 6, Mode::Write);
    assert_eq!(client.poll_ready(), Some((OpId(3), Ok(()))));
    let write = acquire(&mut client, 3, name(), Mode::Write);
    assert_eq!(write, Ok(Acquired::Held { refresh }));
}

#[test]
fn regranted_lock_has_new_refresh_number() {
    let mut client = mounted();
    let mut seen = Vec::new();
    for generation in 1..4 {
        hold(&mut client, 0, name(), generation, Mode::Read);
        match acquire(&mut client, 0, name(), Mode::Read) {
            Ok(Acquired::Held { refresh }) => seen.push(refresh),
            other => panic!("{other:?}"),
        }
        client.release_all(START, OpId(0));
        revoke(&mut client, at(500), generation, Mode::Null);
        assert_eq!(client.poll_action(), drops(Mode::Null, 0));
        client.items_dropped(at(500), &name());
        assert!(client.poll_message(START).is_some());
    }
    assert!(seen[0] > 0 && seen[0] < seen[1] && seen[1] < seen[2]);
}

#[test]
fn grace_cannot_be_extended() {
    let mut client = mounted();
    hold(&mut client, 0, name(), 5, Mode::Write);
    revoke(&mut client, START, 5, Mode::Null);
    // Operations overlap without a gap for as long as they are admitted.
    let mut served = 0;
    for step in 1..100 {
        let now = at(step * 400);
        let (old, new) = (OpId(served % 2), OpId((served + 1) % 2));
        client.handle_timeout(now);
        let next = client.acquire(now, new, name(), Mode::Write, Class::Ordinary);
        client.release_all(now, old);
        if next == Ok(Acquired::Waiting) {
            assert!(now >= at(10_000) && now < at(10_400));
            break;
        }
        served += 1;
    }
    assert_eq!(served, 24);
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
}

#[test]
fn a_lock_lingers_for_the_next_operation_of_one_writer() {
    let mut client = mounted();
    hold(&mut client, 0, name(), 5, Mode::Write);
    client.release_all(at(100), OpId(0));
    revoke(&mut client, at(200), 5, Mode::Null);
    assert_eq!(client.poll_timeout(), Some(at(600)));
    let next = client.acquire(at(550), OpId(0), name(), Mode::Write, Class::Ordinary);
    assert_matches!(next, Ok(Acquired::Held { .. }));
    client.release_all(at(580), OpId(0));
    client.handle_timeout(at(600));
    assert_quiet(&mut client, at(600));
    client.handle_timeout(at(1080));
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
}

/// Returns true if a lock is released while the kernel still caches attributes read under it.
fn is_released_before_ttl_expires() -> bool {
    let brief_lifetime = Duration::from_millis(8);
    let mut client = new_client(&Limits { brief_lifetime, ..LIMITS });
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    hold(&mut client, 0, name(), 5, Mode::Read);
    revoke(&mut client, START, 5, Mode::Null);
    client.grant_ttl(at(1_000), &name());
    client.release_all(at(1_000), OpId(0));
    let mut now = at(1_000);
    while client.poll_action().is_none() {
        now = client.poll_timeout().expect("a timer is pending");
        client.handle_timeout(now);
    }
    now < at(9_000)
}

#[test]
fn release_waits_for_attribute_ttl() {
    assert!(!is_released_before_ttl_expires());
}

#[test]
fn release_before_attribute_ttl_caught() {
    activate(Some(Mutant::ReleaseWhileKernelCached));
    let too_early = is_released_before_ttl_expires();
    activate(None);
    assert!(too_early);
}

#[test]
fn downgrade_to_read_does_not_wait_for_ttl() {
    let mut client = new_client(&Limits { brief_lifetime: Duration::from_secs(9), ..LIMITS });
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    hold(&mut client, 0, name(), 5, Mode::Write);
    client.release_all(START, OpId(0));
    client.grant_ttl(START, &name());
    revoke(&mut client, at(500), 5, Mode::Read);
    assert_eq!(client.poll_action(), drops(Mode::Read, 0));
}

/// A lock is requested in one term and again in the next, whose leader grants it to another client.
/// Then a grant arrives from the old leader, which was paused. Returns true if it is accepted.
fn holds_by_a_grant_of_an_older_term() -> bool {
    let mut client = mounted();
    assert_eq!(acquire(&mut client, 0, name(), Mode::Write), Ok(Acquired::Waiting));
    assert!(client.poll_message(START).is_some());
    let newer = Term::new(2, 1);
    client.handle_greeting(newer, false).unwrap();
    let asked = ToServer::Request { name: name(), mode: Mode::Write };
    assert_eq!(client.poll_message(START), Some(asked));
    let late = ToClient::Grant { name: name(), generation: 5, mode: Mode::Write };
    let taken = client.handle_message(START, TERM, &late);
    assert_eq!(taken.is_ok(), client.mode(&name()) == Mode::Write);
    taken.is_ok()
}

#[test]
fn grant_of_older_term_is_rejected() {
    assert!(!holds_by_a_grant_of_an_older_term());
}

#[test]
fn grant_of_older_term_caught() {
    activate(Some(Mutant::GrantOfOldTerm));
    let holds = holds_by_a_grant_of_an_older_term();
    activate(None);
    assert!(holds);
}

/// The group is granted while a reader waits for the lock of its file. Returns whether the reader
/// is woken, and would then use the group.
fn inode_waiter_takes_the_group() -> bool {
    let (mut client, ino) = (mounted(), Ino(7));
    assert_eq!(acquire(&mut client, 0, name(), Mode::Write), Ok(Acquired::Waiting));
    assert_eq!(acquire(&mut client, 1, LockName::single(ino), Mode::Read), Ok(Acquired::Waiting));
    let other = LockName::single(Ino(2000));
    assert_eq!(acquire(&mut client, 2, other, Mode::Read), Ok(Acquired::Waiting));
    grant(&mut client, name(), 5, Mode::Write);
    let woken: Vec<_> = core::iter::from_fn(|| client.poll_ready()).collect();
    assert!(!woken.contains(&(OpId(2), Ok(()))));
    woken.contains(&(OpId(1), Ok(())))
        && client.lock_for(OpId(1), (ino, Mode::Read), Class::Ordinary, false) == name()
}

#[test]
fn inode_waiter_not_woken_is_caught() {
    assert!(inode_waiter_takes_the_group());
    activate(Some(Mutant::InodeWaiterNotWoken));
    let takes = inode_waiter_takes_the_group();
    activate(None);
    assert!(!takes);
}

#[test]
fn holder_never_waits_for_its_lock() {
    let mut client = mounted();
    hold(&mut client, 0, name(), 5, Mode::Read);
    revoke(&mut client, START, 5, Mode::Null);
    client.handle_timeout(at(10_000));
    assert_matches!(acquire(&mut client, 0, name(), Mode::Read), Ok(Acquired::Held { .. }));
    assert_eq!(acquire(&mut client, 0, name(), Mode::Write), Err(Refused::Upgrade));
    assert_eq!(acquire(&mut client, 0, name(), Mode::WriteOnly), Err(Refused::Upgrade));
    assert_eq!(acquire(&mut client, 1, name(), Mode::Read), Ok(Acquired::Waiting));
    client.release_all(at(10_000), OpId(0));
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
}

#[test]
fn one_operation_holds_a_bounded_number() {
    let mut client = mounted();
    for number in 0..3 {
        hold(&mut client, 0, group(number), number + 1, Mode::Read);
    }
    assert_eq!(acquire(&mut client, 0, group(3), Mode::Read), Err(Refused::Holds));
}

#[test]
fn stale_and_repeated_revokes_need_no_extra_release() {
    let mut client = mounted();
    revoke(&mut client, START, 5, Mode::Null);
    assert_quiet(&mut client, START);
    hold(&mut client, 0, name(), 6, Mode::Write);
    client.release_all(START, OpId(0));
    revoke(&mut client, START, 5, Mode::Null);
    assert_quiet(&mut client, START);
    // A repeated revoke joins the first, and may lower its target mode.
    revoke(&mut client, at(500), 6, Mode::Read);
    assert_eq!(client.poll_action(), drops(Mode::Read, 0));
    revoke(&mut client, at(500), 6, Mode::Read);
    revoke(&mut client, at(500), 6, Mode::Null);
    client.items_dropped(at(500), &name());
    assert_eq!(client.poll_action(), drops(Mode::Null, 1));
    client.items_dropped(at(500), &name());
    // A late completion has no effect.
    client.items_dropped(at(500), &name());
    assert_eq!(client.poll_message(START), Some(released(6, Mode::Null)));
    assert_quiet(&mut client, START);
}

#[test]
fn invalid_server_messages_are_violations() {
    let mut client = mounted();
    let mut violation = |message| client.handle_message(START, TERM, &message).unwrap_err();
    let grant_of = |mode| ToClient::Grant { name: name(), generation: 5, mode };
    let refusal = Refusal::Full;
    let refuse = ToClient::Refuse { name: name(), mode: Mode::Read, refusal };
    assert_eq!(violation(grant_of(Mode::Read)), Violation::Unsolicited);
    assert_eq!(violation(refuse), Violation::Unsolicited);
    let recover = ToClient::Recover { from: Key::MIN };
    let asked_first = client.handle_message(START, TERM, &recover);
    assert_eq!(asked_first, Ok(Reply::Batch(Key::MIN)));
    hold(&mut client, 0, name(), 5, Mode::Read);
    let mut violation = |message| client.handle_message(START, TERM, &message).unwrap_err();
    assert_eq!(violation(recover), Violation::Unsolicited);
    assert_eq!(violation(grant_of(Mode::Read)), Violation::Unsolicited);
    let early = ToClient::Revoke { name: name(), generation: 6, to: Mode::Null };
    assert_eq!(violation(early), Violation::Generation);
    assert_eq!(acquire(&mut client, 1, name(), Mode::Write), Ok(Acquired::Waiting));
    assert!(client.poll_message(START).is_some());
    let mut violation = |message| client.handle_message(START, TERM, &message).unwrap_err();
    assert_eq!(violation(grant_of(Mode::WriteOnly)), Violation::Unsolicited);
    assert_eq!(violation(grant_of(Mode::Write)), Violation::Generation);
    revoke(&mut client, START, 5, Mode::Null);
    let during = ToClient::Grant { name: name(), generation: 7, mode: Mode::Write };
    assert_eq!(client.handle_message(START, TERM, &during), Err(Violation::Revoking));
}

#[test]
fn one_request_covers_reader_and_writer() {
    let mut client = mounted();
    assert_eq!(acquire(&mut client, 0, name(), Mode::Read), Ok(Acquired::Waiting));
    assert_eq!(acquire(&mut client, 1, name(), Mode::Write), Ok(Acquired::Waiting));
    grant(&mut client, name(), 1, Mode::Write);
    assert_eq!(client.poll_ready(), Some((OpId(0), Ok(()))));
    assert_eq!(client.poll_ready(), Some((OpId(1), Ok(()))));
}

#[test]
fn refused_request_has_bounded_retries() {
    let mut client = mounted();
    assert_eq!(acquire(&mut client, 0, name(), Mode::Read), Ok(Acquired::Waiting));
    let request = ToServer::Request { name: name(), mode: Mode::Read };
    let mut now = START;
    let mut refuse = |client: &mut LockClient<'_>, refusal| {
        assert_eq!(client.poll_message(now), Some(request));
        let message = ToClient::Refuse { name: name(), mode: Mode::Read, refusal };
        client.handle_message(now, TERM, &message).unwrap();
        if let Some(due) = client.poll_timeout() {
            assert_eq!(due, now.plus(LIMITS.retry));
            assert_eq!(client.poll_message(now), None);
            now = due;
            client.handle_timeout(now);
        }
    };
    for _ in 0..5 {
        refuse(&mut client, Refusal::Recovering);
    }
    for _ in 0..3 {
        refuse(&mut client, Refusal::Full);
    }
    let refused = Err(Refused::Server(Refusal::Full));
    assert_eq!(client.poll_ready(), Some((OpId(0), refused)));
    assert_eq!(client.locks_used(), 0);
    assert_eq!(client.poll_timeout(), None);
}

#[test]
fn expired_lease_blocks_operations_and_keeps_locks() {
    let mut client = new_client(&LIMITS);
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, at(100));
    hold(&mut client, 0, name(), 5, Mode::Write);
    client.release_all(START, OpId(0));
    let late = at(100);
    assert!(client.is_suspended(late));
    let waits = client.acquire(late, OpId(1), name(), Mode::Read, Class::Ordinary);
    assert_eq!(waits, Ok(Acquired::Waiting));
    assert_quiet(&mut client, late);
    assert_eq!(client.mode(&name()), Mode::Write);
    client.handle_lease(late, at(200));
    assert_eq!(client.poll_ready(), Some((OpId(1), Ok(()))));
}

#[test]
fn new_leader_recovers_held_locks() {
    let mut client = mounted();
    for number in [7, 2, 9, 4] {
        hold(&mut client, 0, group(number), number, Mode::Write);
        client.release_all(START, OpId(0));
    }
    // One lock is awaited. One is being released as surplus and one is being revoked; both are
    // still held.
    assert_eq!(acquire(&mut client, 1, group(5), Mode::Read), Ok(Acquired::Waiting));
    assert!(client.poll_message(START).is_some());
    let name = group(2);
    let message = ToClient::Revoke { name, generation: 2, to: Mode::Read };
    client.handle_message(at(500), TERM, &message).unwrap();
    let dropped = [client.poll_action(), client.poll_action()];
    let drops = |name, to| Some(Action::DropItems { name, to, pass: 0 });
    assert_eq!(dropped, [drops(group(7), Mode::Null), drops(name, Mode::Read)]);

    let next = Term::new(2, 1);
    client.handle_greeting(next, true).unwrap();
    let stale = ToClient::Grant { name: group(5), generation: 10, mode: Mode::Read };
    assert_eq!(client.handle_message(START, TERM, &stale), Err(Violation::Term));
    assert_eq!(client.handle_message(START, Term::new(3, 0), &stale), Err(Violation::Term));
    assert_eq!(client.handle_greeting(TERM, true), Err(Violation::Term));
    assert_eq!(client.poll_message(START), None);
    // Held locks stay usable during recovery.
    assert_matches!(acquire(&mut client, 0, group(4), Mode::Write), Ok(Acquired::Held { .. }));

    let mut batch = [Held { name: LockName::RENAME, mode: Mode::Null }; 2];
    let held = |number| Held { name: group(number), mode: Mode::Write };
    assert_eq!(client.recover(Key::MIN, &mut batch), 2);
    assert_eq!(batch, [held(2), held(4)]);
    client.items_dropped(at(500), &name);
    assert_eq!(client.poll_message(START), None);
    assert_eq!(client.recover(group(4).start().next().unwrap(), &mut batch), 2);
    assert_eq!(batch, [held(7), held(9)]);
    assert_eq!(client.recover(Key::MAX, &mut batch), 0);
    let mut sent = Vec::new();
    while let Some(message) = client.poll_message(START) {
        sent.push(message);
    }
    let answer = ToServer::Release { name, generation: 0, kept: Mode::Read };
    assert!(sent.contains(&answer));
    assert!(sent.contains(&ToServer::Request { name: group(5), mode: Mode::Read }));
    assert_eq!(client.handle_greeting(Term::new(3, 0), false), Err(Violation::UnrecordedLocks));
}

#[test]
fn idle_locks_beyond_the_limit_are_released() {
    let mut client = mounted();
    for number in 0..4 {
        hold(&mut client, 0, group(number), number + 1, Mode::Read);
        client.release_all(START, OpId(0));
    }
    let oldest = group(0);
    let expected = Action::DropItems { name: oldest, to: Mode::Null, pass: 0 };
    assert_eq!(client.poll_action(), Some(expected));
    assert_eq!(client.poll_action(), None);
    client.items_dropped(START, &oldest);
    let message = ToServer::Release { name: oldest, generation: 1, kept: Mode::Null };
    assert_eq!(client.poll_message(START), Some(message));
    assert_eq!(client.locks_used(), 3);
}

#[test]
fn an_operation_waits_for_a_slot() {
    let limits = Limits { ops: 2, holds_per_op: 1, locks: 4, idle: 1, ..LIMITS };
    let mut client = new_client(&limits);
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    for number in 0..4 {
        hold(&mut client, 0, group(number), number + 1, Mode::Read);
        client.release_all(START, OpId(0));
    }
    assert_eq!(client.locks_used(), 4);
    assert_eq!(acquire(&mut client, 0, group(4), Mode::Read), Ok(Acquired::Waiting));
    assert_eq!(acquire(&mut client, 1, group(5), Mode::Read), Ok(Acquired::Waiting));
    let mut asked = Vec::new();
    while asked.len() < 2 {
        if let Some(Action::DropItems { name, .. }) = client.poll_action() {
            client.items_dropped(START, &name);
        }
        match client.poll_message(START) {
            Some(ToServer::Request { name, .. }) => asked.push(name),
            Some(ToServer::Release { .. }) => {}
            None => panic!("stuck"),
        }
    }
    assert_eq!(asked, [group(4), group(5)]);
}

#[test]
fn an_interrupted_wait_leaves_nothing_behind() {
    let mut client = mounted();
    assert_eq!(acquire(&mut client, 0, name(), Mode::Read), Ok(Acquired::Waiting));
    client.release_all(START, OpId(0));
    assert_quiet(&mut client, START);
    assert_eq!(client.locks_used(), 0);
    // The request was already sent. Its grant finds no waiter, and is kept for the next operation.
    assert_eq!(acquire(&mut client, 0, name(), Mode::Read), Ok(Acquired::Waiting));
    assert!(client.poll_message(START).is_some());
    client.release_all(START, OpId(0));
    let message = ToClient::Grant { name: name(), generation: 1, mode: Mode::Read };
    client.handle_message(START, TERM, &message).unwrap();
    assert_matches!(acquire(&mut client, 1, name(), Mode::Read), Ok(Acquired::Held { .. }));
}

/// Two clients whose operations write to the same file continuously.
struct Contention {
    now: Instant,
    server: LockServer<'static>,
    clients: [LockClient<'static>; 2],
    /// Operations completed in each period of ownership.
    batches: Vec<u32>,
    owner: usize,
}

impl Contention {
    fn new() -> Contention {
        let mut server = new_server(&server::Limits {
            clients: 2,
            entries: 8,
            entries_per_client: 4,
            entries_high: 6,
            reclaims: 1,
        });
        server.start();
        let clients = [mounted(), mounted()];
        (0..2).for_each(|at| server.handle_greeting(ClientId(at)).unwrap());
        Contention { now: START, server, clients, batches: Vec::new(), owner: 2 }
    }

    /// Delivers all messages, and carries out all actions.
    fn settle(&mut self) {
        for at in [0, 1, 0, 1] {
            let client = &mut self.clients[at];
            client.handle_timeout(self.now);
            while let Some(Action::DropItems { name, .. }) = client.poll_action() {
                client.items_dropped(self.now, &name);
            }
            let id = ClientId(at as u64);
            while let Some(message) = client.poll_message(self.now) {
                assert_eq!(self.server.handle_message(self.now, id, &message), Ok(None));
            }
            while let Some(message) = self.server.poll_message(id) {
                client.handle_message(self.now, TERM, &message).unwrap();
            }
            while client.poll_ready().is_some() {}
        }
        assert_eq!(self.server.step(self.now, 9), More::No);
    }

    /// Each operation takes 100 microseconds, and the next of its thread follows after a pause.
    fn run(&mut self, threads: usize, pause: u64) {
        // When each thread's operation ends, or its next begins.
        let mut times = [[(false, 0u64); 3]; 2];
        for micros in (0..150_000).step_by(50) {
            self.now = at(micros);
            for (index, client) in self.clients.iter_mut().enumerate() {
                for (thread, (works, due)) in times[index][..threads].iter_mut().enumerate() {
                    let op = OpId(thread as u32);
                    if *due > micros {
                        continue;
                    }
                    if *works {
                        client.release_all(self.now, op);
                        (*works, *due) = (false, micros + pause);
                        if pause > 0 {
                            continue;
                        }
                    }
                    let held = client.acquire(self.now, op, name(), Mode::Write, Class::Ordinary);
                    if !matches!(held, Ok(Acquired::Held { .. })) {
                        continue;
                    }
                    (*works, *due) = (true, micros + 100);
                    if self.owner != index {
                        self.owner = index;
                        self.batches.push(0);
                    }
                    *self.batches.last_mut().unwrap() += 1;
                }
            }
            self.settle();
        }
    }
}

/// Two competing writers complete many operations per lock transfer, and neither starves. This
/// holds for several threads without a gap, and for one thread with a short gap.
#[test]
fn ownership_comes_in_batches() {
    for (threads, pause) in [(3, 0), (1, 200)] {
        let mut duel = Contention::new();
        duel.run(threads, pause);
        let (ownerships, operations) =
            (duel.batches.len() as u32, duel.batches.iter().sum::<u32>());
        std::println!("{threads} threads: {operations} operations in {ownerships} ownerships");
        assert!(ownerships > 8, "one of them starves: {:?}", duel.batches);
        assert!(operations / ownerships >= 5, "too few operations per grant: {:?}", duel.batches);
    }
}

#[test]
fn inconsistent_limits_are_rejected() {
    assert_eq!(LIMITS.validate(), Ok(()));
    assert_eq!(Limits { ops: 0, ..LIMITS }.validate(), Err(LimitsError::Range));
    assert_eq!(Limits { retries: 255, ..LIMITS }.validate(), Err(LimitsError::Range));
    assert_eq!(Limits { locks: 15, ..LIMITS }.validate(), Err(LimitsError::Locks));
    let linger = Duration::from_secs(1);
    assert_eq!(Limits { linger, ..LIMITS }.validate(), Err(LimitsError::Linger));
}

fn any_mode() -> impl Strategy<Value = Mode> {
    (0u8..4).prop_map(|number| Mode::parse(number).unwrap())
}

proptest! {
    /// Any sequence of server messages is either accepted or a violation, and never panics. No lock
    /// is used in a mode that is not held.
    #[test]
    fn arbitrary_messages_never_panic_the_client(
        events in proptest::collection::vec(
            (0u8..16, 0u64..4, any_mode(), 0u64..6, 0u32..3), 0..200
        ),
    ) {
        let mut client = mounted();
        let mut now = START;
        let mut round = 1;
        for (kind, number, mode, generation, op) in events {
            let name = group(number);
            let to = if mode == Mode::Read { Mode::Read } else { Mode::Null };
            let message = match kind {
                0..3 => Some(ToClient::Grant { name, generation, mode }),
                3 => Some(ToClient::Revoke { name, generation, to }),
                4 => Some(ToClient::Refuse { name, mode, refusal: Refusal::Full }),
                5 => Some(ToClient::Recover { from: name.start() }),
                _ => None,
            };
            if let Some(message) = message {
                let _ = client.handle_message(now, Term::new(round, 0), &message);
            }
            match kind {
                6..9 if mode != Mode::Null => {
                    let _ = client.acquire(now, OpId(op), name, mode, Class::Ordinary);
                }
                9 => client.release_all(now, OpId(op)),
                10 | 11 => {
 let _ = client.poll_message(now); }
                12 => {
 let _ = client.poll_action(); }
                13 => client.items_dropped(now, &name),
                14 => {
                    now = now.plus(Duration::from_millis(generation * 3));
                    client.handle_timeout(now);
                }
                15 if generation == 0 => {
                    round += 1;
                    let _ = client.handle_greeting(Term::new(round, 0), op > 0);
                }
                _ => {
                    let mut batch = [Held { name: LockName::RENAME, mode: Mode::Null }; 2];
                    client.recover(Key::MIN, &mut batch);
                }
            }
            for view in client.views() {
                for used in Mode::USED {
                    prop_assert!(view.users[used.index()] == 0 || view.mode.covers(used));
                }
            }
            prop_assert!(client.poll_timeout().is_none_or(|due| due > START));
        }
    }
}
