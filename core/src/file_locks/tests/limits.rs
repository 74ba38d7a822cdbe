//! Tests of file locks at scale: user shares, and leaders with small or full tables.

use super::std::vec::Vec;
use super::{RANGES, byte, new_client, new_server};
use crate::fair_share::{Limit, LimitReached};
use crate::file_locks::client::{self, CallId, FileLockClient, LockCommand, Outcome, Tables};
use crate::file_locks::server::{self, FileLockServer};
use crate::file_locks::{ClientOp, File, FileLock, Kind, LeaderOp, Message, Owner, Span};
use crate::format::{ClientId, Ino};
use crate::mutant::{Mutant, activate};
use crate::node::More;

const MOUNT: ClientId = ClientId(1);
const OTHER: ClientId = ClientId(2);
const USER: u32 = 1000;

/// A client with the hosted limits, and its leader.
struct Pair {
    mount: FileLockClient<'static>,
    leader: FileLockServer<'static>,
    calls: u64,
}

impl Pair {
    fn new(tables: Tables) -> Pair {
        let (mount, leader) = (client::Limits::LARGE, server::Limits::SMALL);
        let mut pair = Pair { mount: new_client(&mount), leader: new_server(&leader), calls: 0 };
        pair.elect(tables);
        assert!(pair.settle());
        pair
    }

    fn elect(&mut self, tables: Tables) {
        let large = server::Limits { locks: 1 << 18, waits: 1 << 15, ..server::Limits::LARGE };
        self.leader =
            new_server(if tables == Tables::Large { &large } else { &server::Limits::SMALL });
        self.mount.handle_leader(tables);
    }

    /// Exchanges messages until idle. Returns false on a violation or a livelock.
    fn settle(&mut self) -> bool {
        for _ in 0..5000 {
            self.mount.step();
            let batch = self.mount.poll_batch();
            let mut reply = Vec::new();
            for request in &batch {
                let Ok(answer) = self.leader.handle(MOUNT, request) else { return false };
                reply.push(answer);
                if request.what == ClientOp::Reported {
                    self.leader.recovered();
                }
            }
            while self.leader.step() == More::Yes {}
            reply.extend(core::iter::from_fn(|| self.leader.poll_message(MOUNT)));
            if reply.is_empty() {
                return true;
            }
            reply.iter().for_each(|reply| self.mount.handle(reply).unwrap());
        }
        false
    }

    fn begin(&mut self, user: u32, want: LockCommand, lock: FileLock) {
        self.calls += 1;
        self.mount.begin(CallId(self.calls), user, want, &lock).unwrap();
    }

    fn call(&mut self, user: u32, want: LockCommand, lock: FileLock) -> Option<Outcome> {
        self.begin(user, want, lock);
        assert!(self.settle());
        self.mount.poll_answer(true).map(|(_, outcome)| outcome)
    }

    /// Sends a request as another client and returns the leader's answer.
    fn ask(&mut self, what: ClientOp, lock: FileLock) -> LeaderOp {
        self.calls += 1;
        self.leader.handle(OTHER, &Message { what, request: self.calls, lock }).unwrap().what
    }
}

fn of_file(ino: u64) -> FileLock {
    FileLock { file: File { ino: Ino(ino), ..RANGES }, ..byte(0, 10) }
}

fn owned(id: u64, lock: FileLock) -> FileLock {
    FileLock { owner: Owner { client: ClientId(0), id }, ..lock }
}

#[test]
fn user_at_the_limit_of_locks_is_refused_while_other_users_get_theirs() {
    for (tables, max) in [(Tables::Large, 1 << 17), (Tables::Small, 2048)] {
        let mut pair = Pair::new(tables);
        for at in 0..max {
            let lock = byte(2 * u64::from(at), 10);
            assert_eq!(pair.call(USER, LockCommand::Try, lock), Some(Outcome::Done), "lock {at}");
        }
        assert_eq!(pair.call(USER, LockCommand::Try, of_file(2)), Some(Outcome::NoLocks));
        let reached = LimitReached { limit: Limit::FileLocks, user: Some(USER), max };
        assert_eq!(pair.mount.poll_limit(), Some(reached));
        assert_eq!(pair.call(USER + 1, LockCommand::Try, of_file(2)), Some(Outcome::Done));
        assert_eq!(pair.call(USER, LockCommand::Unlock, byte(0, 10)), Some(Outcome::Done));
        assert_eq!(pair.call(USER, LockCommand::Try, of_file(3)), Some(Outcome::Done));
    }
}

#[test]
fn user_at_the_limit_of_waiters_is_refused_while_other_users_wait() {
    let mut pair = Pair::new(Tables::Large);
    assert_eq!(pair.call(USER, LockCommand::Try, byte(0, 10)), Some(Outcome::Done));
    let max = 1 << 14;
    (1..=u64::from(max)).for_each(|id| pair.begin(USER, LockCommand::Wait, owned(id, byte(0, 11))));
    assert_eq!(
        pair.call(USER, LockCommand::Wait, owned(1 << 20, byte(0, 11))),
        Some(Outcome::NoLocks)
    );
    let reached = LimitReached { limit: Limit::FileLockWaiters, user: Some(USER), max };
    assert_eq!(pair.mount.poll_limit(), Some(reached));
    assert_eq!(pair.call(USER + 1, LockCommand::Wait, owned(1 << 21, byte(0, 11))), None);
    assert_eq!(pair.call(USER + 1, LockCommand::Wait, of_file(2)), Some(Outcome::Done));
}

/// Queues waiters for one byte, two readers for each writer, and lets each unlock when it has the
/// lock. Returns whether the readers were served together, and the writers in order, with constant
/// work each.
fn queue_is_served(count: u64) -> bool {
    let mut pair = Pair::new(Tables::Large);
    let lock = |id| {
        let kind = if id % 3 == 0 { Kind::Exclusive } else { Kind::Shared };
        owned(id, FileLock { kind, ..byte(0, 0) })
    };
    // A lock of the first client prevents a delegation to the other.
    pair.call(USER, LockCommand::Try, byte(9, 10));
    assert_eq!(pair.ask(ClientOp::Wait, lock(0)), LeaderOp::Queued);
    assert!(pair.settle());
    (1..count).for_each(|id| assert_eq!(pair.ask(ClientOp::Wait, lock(id)), LeaderOp::Queued));

    let readers: Vec<u64> = (1..count).filter(|id| id % 3 != 0).collect();
    let later_writers = (3..count).step_by(3).map(|id| Vec::from([id]));
    for turn in [Vec::from([0]), readers].into_iter().chain(later_writers) {
        while pair.leader.step() == More::Yes {}
        let granted: Vec<_> = core::iter::from_fn(|| pair.leader.poll_message(OTHER)).collect();
        if !granted.iter().map(|reply| reply.lock.owner.id).eq(turn.iter().copied()) {
            return false;
        }
        for id in turn {
            assert_eq!(pair.ask(ClientOp::Unlock, lock(id)), LeaderOp::Done);
        }
    }
    pair.leader.evaluations() < 8 * count
}

#[test]
fn ten_thousand_waiters_are_served_in_order_with_constant_work_each() {
    assert!(queue_is_served(10_002));
}

/// Whether a second reader gets the lock while a writer waits for the first.
fn reader_passes_waiting_writer() -> bool {
    let mut pair = Pair::new(Tables::Large);
    let shared = FileLock { kind: Kind::Shared, ..byte(0, 10) };
    pair.call(USER, LockCommand::Try, shared);
    assert_eq!(pair.call(USER, LockCommand::Wait, owned(1, byte(0, 11))), None);
    pair.call(USER, LockCommand::Wait, owned(2, shared)) == Some(Outcome::Done)
}

#[test]
fn waiting_writer_delays_no_reader() {
    assert!(reader_passes_waiting_writer());
}

/// Whether all other readers get a lock that has become free, if the next of them is interrupted.
fn cancel_wakes_next() -> bool {
    let mut pair = Pair::new(Tables::Large);
    let reader = |id| owned(id, FileLock { kind: Kind::Shared, ..byte(0, 0) });
    pair.call(USER, LockCommand::Try, byte(9, 10));
    pair.ask(ClientOp::Wait, byte(0, 0));
    assert!(pair.settle());
    let before_readers = pair.calls;
    (1..=100).for_each(|id| assert_eq!(pair.ask(ClientOp::Wait, reader(id)), LeaderOp::Queued));

    // One message grants only a few of them.
    pair.ask(ClientOp::Unlock, byte(0, 0));
    let granted = |pair: &Pair| pair.leader.held().filter(|lock| lock.kind == Kind::Shared).count();
    let next = granted(&pair) as u64 + 1;
    let cancel =
        Message { what: ClientOp::Cancel, request: before_readers + next, lock: reader(next) };
    assert_eq!(pair.leader.handle(OTHER, &cancel).unwrap().what, LeaderOp::Refused);
    pair.settle() && granted(&pair) == 99
}

#[test]
fn interrupted_waiter_unblocks_later_waiters() {
    assert!(cancel_wakes_next());
}

#[test]
fn cycle_that_a_grant_closes_is_detected() {
    let mut pair = Pair::new(Tables::Large);
    let mut call = |id, want, at| pair.call(USER, want, owned(id, byte(at, 10)));
    assert_eq!(
        [call(1, LockCommand::Try, 10), call(2, LockCommand::Try, 20)],
        [Some(Outcome::Done); 2]
    );
    // Owner 3 holds something too, so it comes before owner 2 for byte 10.
    assert_eq!(call(3, LockCommand::Try, 30), Some(Outcome::Done));
    let waits = [
        call(3, LockCommand::Wait, 10),
        call(2, LockCommand::Wait, 10),
        call(3, LockCommand::Wait, 20),
    ];
    assert_eq!(waits, [None; 3]);
    let first = call(1, LockCommand::Unlock, 10);
    let rest = core::iter::from_fn(|| pair.mount.poll_answer(true).map(|(_, outcome)| outcome));
    let outcomes: Vec<_> = first.into_iter().chain(rest).collect();
    assert_eq!(outcomes, [Outcome::Done, Outcome::Deadlock, Outcome::Done]);
}

#[test]
fn locks_of_a_departed_mount_are_freed_in_bounded_steps() {
    let mut pair = Pair::new(Tables::Large);
    (1..=3000).for_each(|ino| pair.begin(USER, LockCommand::Try, of_file(ino)));
    assert!(pair.settle());
    assert_eq!(pair.ask(ClientOp::Wait, of_file(2000)), LeaderOp::Queued);
    pair.leader.remove_client(MOUNT);
    assert!(pair.leader.held().count() > 2000);
    while pair.leader.step() == More::Yes {}
    assert_eq!(pair.leader.poll_message(OTHER).map(|reply| reply.what), Some(LeaderOp::Granted));
    assert_eq!(pair.leader.held().count(), 1);
}

/// Whether a client with more locks than the next leader has room for keeps them exclusive without
/// being evicted, and reports them once enough are released.
fn outlives_small_leader() -> bool {
    let mut pair = Pair::new(Tables::Large);
    (1..=5000).for_each(|ino| pair.begin(USER, LockCommand::Try, of_file(ino)));
    assert!(pair.settle());
    assert_eq!(core::iter::from_fn(|| pair.mount.poll_answer(true)).count(), 5000);
    pair.elect(Tables::Small);
    if !pair.settle() {
        return false;
    }
    assert_eq!(pair.mount.poll_limit().map(|it| it.limit), Some(Limit::ReportedFileLocks));
    assert_eq!(pair.ask(ClientOp::Try, of_file(1)), LeaderOp::Queued);
    assert_eq!(pair.call(USER + 1, LockCommand::Try, of_file(9000)), Some(Outcome::NoLocks));
    for ino in 101..=5000 {
        let all = FileLock { span: Span::ALL, ..of_file(ino) };
        assert_eq!(pair.call(USER, LockCommand::Unlock, all), Some(Outcome::Done));
    }
    assert_eq!(pair.leader.poll_message(OTHER).map(|reply| reply.what), Some(LeaderOp::Refused));
    pair.call(USER + 1, LockCommand::Try, of_file(9000)) == Some(Outcome::Done)
}

#[test]
fn mount_with_many_locks_is_not_evicted_by_a_leader_with_small_tables() {
    assert!(outlives_small_leader());
}

/// Whether a client stops returning delegations to a leader whose table is full, refuses new locks
/// quickly, and gets locks again when there is room.
fn survives_full_leader() -> bool {
    let mut pair = Pair::new(Tables::Small);
    // Another client fills all but one entry, in a file on which this client also has a lock.
    pair.call(USER, LockCommand::Try, owned(1, byte(1, 10)));
    pair.ask(ClientOp::Try, byte(4, 0));
    assert!(pair.settle());
    (3..4096)
        .for_each(|at| assert_eq!(pair.ask(ClientOp::Try, byte(2 * at, 0)), LeaderOp::Granted));
    // Even inodes do not share the recalled file's backoff counter, so each is delegated.
    (2..700).for_each(|at| pair.begin(USER, LockCommand::Try, of_file(2 * at)));
    if !pair.settle() {
        return false;
    }
    let outcomes: Vec<_> = core::iter::from_fn(|| pair.mount.poll_answer(true)).collect();
    assert_eq!(outcomes.len(), 698, "each call is answered");
    assert!(outcomes.iter().any(|(_, outcome)| *outcome == Outcome::NoLocks));
    assert_eq!(pair.mount.poll_limit().map(|it| it.limit), Some(Limit::LeaderFileLocks));
    pair.ask(ClientOp::Unlock, FileLock { span: Span::ALL, ..byte(0, 0) });
    pair.call(USER, LockCommand::Try, of_file(9000)) == Some(Outcome::Done)
}

#[test]
fn full_leader_causes_quick_refusals_until_it_has_room() {
    assert!(survives_full_leader());
}

/// The number of the mount's locks at the leader.
fn held(pair: &Pair) -> usize {
    pair.leader.held().filter(|lock| lock.owner.client == MOUNT).count()
}

/// A mount with 1000 locks of one owner, which the leader holds.
fn with_many_locks() -> Pair {
    let mut pair = Pair::new(Tables::Large);
    for at in 0..1000 {
        assert_eq!(pair.call(USER, LockCommand::Try, byte(2 * at, 10)), Some(Outcome::Done));
    }
    pair.ask(ClientOp::Try, byte(1, 0));
    assert!(pair.settle());
    assert_eq!(held(&pair), 1000);
    assert_eq!(pair.leader.poll_message(OTHER).unwrap().what, LeaderOp::Granted);
    pair
}

/// Sends a lock that replaces those, and disturbs its grant. Returns whether that took steps.
fn replaces_in_parts(disturb: fn(&mut Pair)) -> bool {
    let mut pair = with_many_locks();
    let all = FileLock { span: Span { first: 2, last: 9999 }, ..byte(0, 10) };
    pair.begin(USER, LockCommand::Wait, all);
    pair.mount.step();
    for message in &pair.mount.poll_batch() {
        let answer = pair.leader.handle(MOUNT, message).unwrap();
        pair.mount.handle(&answer).unwrap();
    }
    let is_partial = (900..1000).contains(&held(&pair));
    disturb(&mut pair);
    assert!(pair.settle());
    let at_leader = pair.leader.held().filter(|lock| lock.owner.client == MOUNT);
    assert!(at_leader.map(|lock| lock.span).eq(pair.mount.held().map(|lock| lock.span)));
    is_partial
}

#[test]
fn lock_that_replaces_many_is_granted_over_several_steps() {
    assert!(replaces_in_parts(|pair| {
        // This lock has been removed already.
        assert_eq!(pair.ask(ClientOp::Try, byte(4, 0)), LeaderOp::Queued);
        assert!(pair.settle());
        assert_eq!(pair.leader.poll_message(OTHER).unwrap().what, LeaderOp::Refused);
        assert_eq!(pair.mount.poll_answer(true).unwrap().1, Outcome::Done);
        assert_eq!(held(pair), 2);
    }));
    assert!(replaces_in_parts(|pair| pair.mount.cancel(CallId(pair.calls), true)));
    assert!(replaces_in_parts(|pair| pair.mount.close(RANGES.ino, 0)));
}

#[test]
fn client_leaves_while_its_locks_are_replaced() {
    let mut pair = with_many_locks();
    let (what, lock) =
        (ClientOp::Try, FileLock { span: Span { first: 2, last: 9999 }, ..byte(0, 10) });
    let answer = pair.leader.handle(MOUNT, &Message { what, request: u64::MAX, lock });
    assert_eq!(answer.unwrap().what, LeaderOp::Queued);
    pair.leader.remove_client(MOUNT);
    while pair.leader.step() == More::Yes {}
    assert_eq!((held(&pair), pair.leader.has_waits()), (0, false));
}

/// Releases 1000 locks that the leader holds. Returns whether each message released few of them.
fn releases_in_parts(release: fn(&mut Pair)) -> bool {
    let mut pair = with_many_locks();
    release(&mut pair);
    pair.mount.step();
    let mut most = 0;
    for message in &pair.mount.poll_batch() {
        let before = held(&pair);
        pair.leader.handle(MOUNT, message).unwrap();
        most = most.max(before - held(&pair));
    }
    assert_eq!(held(&pair), 0);
    most <= client::UNLOCKS_PER_MESSAGE
}

#[test]
fn many_locks_are_released_in_several_messages() {
    assert!(releases_in_parts(|pair| pair.mount.close(RANGES.ino, 0)));
    assert!(releases_in_parts(|pair| pair.mount.release(RANGES.ino, 10)));
    assert!(releases_in_parts(|pair| {
        pair.begin(USER, LockCommand::Unlock, FileLock { span: Span::ALL, ..byte(0, 10) });
    }));
}

#[test]
fn mutants_of_file_lock_limits_are_caught() {
    let checks: [(Mutant, fn() -> bool); 5] = [
        (Mutant::WaiterHoldsReadersBack, reader_passes_waiting_writer),
        (Mutant::GrantWakesNoWaiter, || queue_is_served(30)),
        (Mutant::CancelWakesNoWaiter, cancel_wakes_next),
        (Mutant::SmallLeaderOverfilled, outlives_small_leader),
        (Mutant::FullLeaderRetried, survives_full_leader),
    ];
    for (mutant, check) in checks {
        activate(Some(mutant));
        let passes = check();
        activate(None);
        assert!(!passes, "{mutant:?}");
    }
}
