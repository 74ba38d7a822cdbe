//! Randomized tests of file locks on several clients, with leader changes, against a model.
//!
//! The model records the grants that programs have received; no two may conflict. Message delays,
//! evictions and leader changes are scheduled at random. At the end all programs exit, and no lock
//! or waiter may remain.

extern crate std;

use super::client::{
    CallId, FLOCK_RETRY_DELAY, FairShares, FileLockClient, LockCommand, Outcome, Tables,
};
use super::server::FileLockServer;
use super::{
    ClientOp, Family, File, FileLock, Kind, LeaderOp, Message, Owner, Span, client, server,
};
use crate::arena::tests::carved;
use crate::fair_share::FairShare;
use crate::format::{ClientId, Ino};
use crate::mutant::{Mutant, activate};
use crate::node::More;
use crate::rng::Rng;
use outrider_hal::Instant;
use std::collections::{BTreeMap, VecDeque};
use std::format;
use std::string::String;
use std::vec::Vec;

mod limits;

const MOUNTS: usize = 3;
const OWNERS: u64 = 4;
const FILES: u64 = 3;
const BYTES: u64 = 6;

const SERVER: server::Limits = server::Limits { locks: 24, waits: 9, files: 4 };
const SHARES: FairShares =
    FairShares { locks: FairShare { total: 14 }, waiters: FairShare { total: 14 } };
const CLIENT: client::Limits = client::Limits { large: SHARES, small: SHARES, files: 2 };

fn new_server(limits: &server::Limits) -> FileLockServer<'static> {
    carved(|arena| FileLockServer::carve(arena, limits))
}

fn new_client(limits: &client::Limits) -> FileLockClient<'static> {
    carved(|arena| FileLockClient::carve(arena, limits))
}

/// A message from the leader.
enum Down {
    Answer(Vec<Message<LeaderOp>>),
    Notify(Message<LeaderOp>),
}

/// A program's call in progress.
struct Call {
    id: u64,
    want: LockCommand,
    lock: FileLock,
}

struct Mount {
    id: ClientId,
    locks: FileLockClient<'static>,
    /// The client has a session with the leader.
    is_up: bool,
    owes_report: bool,
    /// A batch or its answer is in flight.
    has_batch: bool,
    up: VecDeque<Vec<Message<ClientOp>>>,
    down: VecDeque<Down>,
    calls: BTreeMap<u64, Call>,
}

struct World {
    rng: Rng,
    now: Instant,
    leader: FileLockServer<'static>,
    mounts: Vec<Mount>,
    /// The granted locks, by client, owner, file and byte.
    has: BTreeMap<(ClientId, u64, File, u64), Kind>,
    ids: u64,
}

/// The first half of the owners use flock, each on one file.
fn file_of(owner: u64, rng: &mut Rng) -> File {
    if owner < OWNERS / 2 {
        File { ino: Ino(1 + owner % FILES), family: Family::Flock }
    } else {
        File { ino: Ino(1 + rng.below(FILES)), family: Family::Fcntl }
    }
}

impl World {
    fn new(seed: u64) -> World {
        let mount = |id| Mount {
            id: ClientId(id),
            locks: new_client(&CLIENT),
            is_up: false,
            owes_report: false,
            has_batch: false,
            up: VecDeque::new(),
            down: VecDeque::new(),
            calls: BTreeMap::new(),
        };
        let mut leader = new_server(&SERVER);
        leader.recovered();
        let mounts = (1..=MOUNTS as u64).map(mount).collect();
        let (rng, has) = (Rng::new(seed), BTreeMap::new());
        World { rng, now: Instant::default(), leader, mounts, has, ids: 0 }
    }

    fn forget(&mut self, client: ClientId, owner: u64, lock: &FileLock) {
        self.has.retain(|(of, by, file, byte), _| {
            (*of, *by, *file) != (client, owner, lock.file)
                || !(lock.span.first..=lock.span.last).contains(byte)
        });
    }

    /// Starts a call for an idle program.
    fn call(&mut self, at: usize) {
        let owner = self.rng.below(OWNERS);
        if self.mounts[at].calls.contains_key(&owner) {
            return;
        }
        let file = file_of(owner, &mut self.rng);
        let (a, b) = (self.rng.below(BYTES), self.rng.below(BYTES));
        let span = match file.family {
            Family::Flock => Span::ALL,
            Family::Fcntl => Span { first: a.min(b), last: a.max(b) },
        };
        let want = [
            LockCommand::Try,
            LockCommand::Wait,
            LockCommand::Wait,
            LockCommand::Test,
            LockCommand::Unlock,
            LockCommand::Unlock,
        ];
        let want = want[self.rng.below(6) as usize];
        let kind = [Kind::Shared, Kind::Exclusive][self.rng.below(2) as usize];
        let of = Owner { client: ClientId(0), id: owner };
        let lock = FileLock { file, owner: of, kind, span, pid: 1, handle: 10 + owner };
        let client = self.mounts[at].id;
        let lets_go = want != LockCommand::Test && file.family == Family::Flock;
        if want == LockCommand::Unlock || lets_go {
            self.forget(client, owner, &lock);
        }
        if kind == Kind::Shared && want != LockCommand::Test {
            // After a downgrade is requested, other owners may share the bytes.
            for ((of, by, file, byte), has) in &mut self.has {
                let is_own = (*of, *by, *file) == (client, owner, lock.file);
                if is_own && (span.first..=span.last).contains(byte) {
                    *has = Kind::Shared;
                }
            }
        }
        self.ids += 1;
        let mount = &mut self.mounts[at];
        mount.locks.begin(CallId(self.ids), 0, want, &lock).unwrap();
        mount.calls.insert(owner, Call { id: self.ids, want, lock });
    }

    /// Exits a program, if it is idle.
    fn end(&mut self, at: usize, owner: u64) {
        let client = self.mounts[at].id;
        if self.mounts[at].calls.contains_key(&owner) {
            return;
        }
        self.has.retain(|(of, by, ..), _| (*of, *by) != (client, owner));
        for ino in (1..=FILES).map(Ino) {
            // Half of the owners are processes that close a descriptor; the others are open files.
            if owner.is_multiple_of(2) {
                self.mounts[at].locks.close(ino, owner);
            }
            self.mounts[at].locks.release(ino, 10 + owner);
        }
    }

    fn interrupt(&mut self, at: usize) {
        let owner = self.rng.below(OWNERS);
        let mount = &mut self.mounts[at];
        if let Some(call) = mount.calls.get(&owner) {
            mount.locks.cancel(CallId(call.id), mount.is_up);
        }
    }

    /// Starts a new leader, with no client connected yet.
    fn replace_leader(&mut self) {
        self.leader.reset();
        for mount in &mut self.mounts {
            (mount.is_up, mount.owes_report) = (false, true);
            mount.up.clear();
            mount.down.clear();
            mount.locks.disconnected();
        }
    }

    fn greet(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        if !mount.is_up {
            (mount.is_up, mount.has_batch) = (true, false);
            mount.locks.handle_leader(Tables::Small);
        }
    }

    /// Evicts a client whose lease has expired, and replaces it with a new one.
    fn evict(&mut self, at: usize) -> Result<(), String> {
        self.mounts[at].locks.handle_eviction();
        self.poll(at)?;
        if !self.mounts[at].calls.is_empty() {
            return Err("a call still waits on an evicted client".into());
        }
        let client = self.mounts[at].id;
        self.has.retain(|(of, ..), _| *of != client);
        self.leader.remove_client(client);
        self.ids += 1;
        let mount = &mut self.mounts[at];
        mount.id = ClientId(100 + self.ids);
        mount.locks = new_client(&CLIENT);
        (mount.is_up, mount.owes_report) = (false, false);
        mount.up.clear();
        mount.down.clear();
        self.recover();
        Ok(())
    }

    fn recover(&mut self) {
        if self.leader.is_recovering() && !self.mounts.iter().any(|mount| mount.owes_report) {
            self.leader.recovered();
        }
    }

    /// Steps a client and delivers its answers.
    fn work(&mut self, at: usize) -> Result<(), String> {
        let mount = &mut self.mounts[at];
        mount.locks.handle_time(self.now);
        mount.locks.step();
        if mount.is_up && !mount.has_batch {
            let batch = mount.locks.poll_batch();
            if !batch.is_empty() {
                mount.has_batch = true;
                mount.up.push_back(batch.iter().copied().collect());
            }
        }
        self.poll(at)
    }

    fn poll(&mut self, at: usize) -> Result<(), String> {
        while let Some((id, outcome)) = self.mounts[at].locks.poll_answer(true) {
            let client = self.mounts[at].id;
            let calls = &mut self.mounts[at].calls;
            let owner =
                calls.iter().find(|(_, call)| CallId(call.id) == id).map(|(owner, _)| *owner);
            let owner = owner.ok_or("a call was answered twice")?;
            let Some(Call { want, lock, .. }) = calls.remove(&owner) else { continue };
            if outcome != Outcome::Done || !matches!(want, LockCommand::Try | LockCommand::Wait) {
                continue;
            }
            let bytes = lock.span.first..=lock.span.last.min(BYTES - 1);
            for ((of, by, file, byte), kind) in &self.has {
                let excludes = *kind == Kind::Exclusive || lock.kind == Kind::Exclusive;
                let other = (*of, *by) != (client, owner);
                if other && *file == lock.file && bytes.contains(byte) && excludes {
                    let held = format!("{by} on {of:?} has {file:?}, {byte}");
                    return Err(format!("{owner} on {client:?} got {lock:?}, and {held}"));
                }
            }
            self.has.extend(bytes.map(|byte| ((client, owner, lock.file, byte), lock.kind)));
        }
        Ok(())
    }

    /// Lets the leader handle a client's batch and send it one message.
    fn lead(&mut self, at: usize) -> Result<(), String> {
        let mount = &mut self.mounts[at];
        if let Some(request) = mount.up.pop_front() {
            let mut reply = Vec::new();
            for request in &request {
                let answer = self.leader.handle(mount.id, request);
                let is_lost = |reply: &Message<LeaderOp>| reply.what == LeaderOp::Refused;
                if request.what == ClientOp::Held && answer.is_ok_and(|reply| is_lost(&reply)) {
                    return Err(format!("{request:?} conflicts with another report"));
                }
                reply.push(answer.map_err(|_| format!("{request:?} is a violation"))?);
                mount.owes_report &= request.what != ClientOp::Reported;
            }
            mount.down.push_back(Down::Answer(reply));
        }
        self.recover();
        if self.leader.step() == More::No && !self.leader.is_recovering() && self.leader.has_waits()
        {
            (1..=FILES).try_for_each(|ino| self.check_waiters(Ino(ino)))?;
        }
        let mount = &mut self.mounts[at];
        if mount.is_up {
            let reply = self.leader.poll_message(mount.id);
            mount.down.extend(reply.map(Down::Notify));
        }
        Ok(())
    }

    /// Each waiter is blocked by a lock or by a delegation.
    fn check_waiters(&self, ino: Ino) -> Result<(), String> {
        let known: Vec<_> = self.leader.holders(ino, 0).collect();
        for (at, waiter) in known.iter().enumerate().filter(|(_, it)| it.what == ClientOp::Wait) {
            let blocks = |other: &Message<ClientOp>| match other.what {
                ClientOp::Delegated => other.lock.file == waiter.lock.file,
                ClientOp::Held => other.lock.conflicts_with(&waiter.lock),
                _ => false,
            };
            if !known[..at].iter().any(blocks) {
                return Err(format!("{waiter:?} waits for nothing: {known:?}"));
            }
        }
        Ok(())
    }

    fn receive(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        match mount.down.pop_front() {
            Some(Down::Answer(reply)) => {
                reply.iter().for_each(|reply| mount.locks.handle(reply).unwrap());
                mount.has_batch = false;
            }
            Some(Down::Notify(reply)) => mount.locks.handle(&reply).unwrap(),
            None => {}
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now = self.now.plus(FLOCK_RETRY_DELAY / 20);
        let at = self.rng.below(MOUNTS as u64) as usize;
        match self.rng.below(100) {
            0 => self.replace_leader(),
            1 if self.rng.below(2) == 0 => self.evict(at)?,
            2..6 => self.interrupt(at),
            6..12 => {
                let owner = self.rng.below(OWNERS);
                self.end(at, owner);
            }
            12 if !self.leader.is_recovering() => {
                self.leader.recall_inode(Ino(1 + self.rng.below(FILES)));
            }
            12..30 => self.call(at),
            30..40 => self.greet(at),
            40..60 => self.work(at)?,
            60..80 => self.lead(at)?,
            _ => self.receive(at),
        }
        Ok(())
    }

    /// Starts a non-blocking request by the lock's owner.
    fn try_lock(&mut self, at: usize, lock: FileLock) {
        self.ids += 1;
        self.mounts[at].locks.begin(CallId(self.ids), 0, LockCommand::Try, &lock).unwrap();
        self.mounts[at]
            .calls
            .insert(lock.owner.id, Call { id: self.ids, want: LockCommand::Try, lock });
    }

    /// Delivers all messages in flight, without advancing time.
    fn settle(&mut self) {
        for at in (0..MOUNTS).cycle().take(20 * MOUNTS) {
            self.greet(at);
            self.work(at).and_then(|()| self.lead(at)).unwrap();
            self.receive(at);
        }
    }

    /// Exits each program as soon as it is idle; all must get there.
    fn drain(&mut self) -> Result<(), String> {
        for _ in 0..400 {
            self.now = self.now.plus(FLOCK_RETRY_DELAY);
            for at in 0..MOUNTS {
                (0..OWNERS).for_each(|owner| self.end(at, owner));
                self.greet(at);
                self.work(at)?;
                self.lead(at)?;
                self.receive(at);
            }
        }
        for mount in &self.mounts {
            if let Some((owner, Call { want, lock, .. })) = mount.calls.iter().next() {
                return Err(format!("{owner} on {:?} waits forever: {want:?} {lock:?}", mount.id));
            }
            if mount.locks.held().next().is_some() {
                return Err(format!("a lock outlives all programs on {:?}", mount.id));
            }
        }
        match self.leader.held().next() {
            Some(lock) => Err(format!("the leader still knows {lock:?}")),
            None if self.leader.has_waits() => Err("the leader still has a waiter".into()),
            None => Ok(()),
        }
    }
}

fn run(seed: u64) -> Result<(), String> {
    let mut world = World::new(seed);
    for _ in 0..600 {
        world.step()?;
    }
    world.drain()
}

#[test]
fn grants_never_conflict_and_all_waits_end() {
    for seed in 0..1000 {
        if let Err(what) = run(seed) {
            panic!("seed {seed}: {what}");
        }
    }
}

/// Whether a non-blocking flock succeeds against a holder on another host. With `holder_ended` the
/// holder has exited, but its client learns that slightly later.
fn has_flock_after(holder_ended: bool) -> bool {
    let mut world = World::new(0);
    let file = file_of(0, &mut world.rng);
    let lock = FileLock { file, kind: Kind::Exclusive, handle: 10, ..FileLock::NONE };
    for at in [0, 1] {
        world.try_lock(at, lock);
        world.settle();
    }
    if holder_ended {
        world.end(0, 0);
        world.settle();
    }
    world.now = world.now.plus(FLOCK_RETRY_DELAY);
    world.settle();
    assert!(world.mounts[1].calls.is_empty(), "the call is answered");
    world.mounts[1].locks.held().next().is_some()
}

#[test]
fn flock_retry_waits_for_release_in_flight() {
    assert!(has_flock_after(true));
    assert!(!has_flock_after(false));
}

/// Whether one of two readers gets the lock if both upgrade without blocking, the second on the
/// client at this index.
fn one_reader_upgrades(second_at: usize) -> bool {
    let mut world = World::new(0);
    let file = file_of(0, &mut world.rng);
    for kind in [Kind::Shared, Kind::Exclusive] {
        for (id, at) in [(0, 0), (1, second_at)] {
            let owner = Owner { client: ClientId(0), id };
            let lock = FileLock { file, owner, kind, handle: 10 + id, ..FileLock::NONE };
            world.forget(world.mounts[at].id, id, &lock);
            world.try_lock(at, lock);
            world.settle();
            world.now = world.now.plus(FLOCK_RETRY_DELAY);
            world.settle();
        }
    }
    world.mounts[second_at].locks.held().map(|lock| lock.kind).eq([Kind::Exclusive])
}

#[test]
fn refused_flock_conversion_gives_up_its_lock() {
    assert!(one_reader_upgrades(0));
    assert!(one_reader_upgrades(1));
}

const RANGES: File = File { ino: Ino(1), family: Family::Fcntl };

/// An exclusive lock of one byte, by fcntl through this open file.
fn byte(at: u64, handle: u64) -> FileLock {
    let span = Span { first: at, last: at };
    FileLock { file: RANGES, kind: Kind::Exclusive, span, handle, ..FileLock::NONE }
}

/// A world in which each of the first `mounts` clients has locked the byte at its index, through
/// open file 10.
fn locked_by(mounts: usize) -> World {
    let mut world = World::new(0);
    for at in 0..mounts {
        world.try_lock(at, byte(at as u64, 10));
        world.settle();
    }
    world
}

/// Whether a close waits for the leader's acknowledgement while the leader is reachable.
fn close_awaits_leader() -> bool {
    let mut world = locked_by(2);
    world.mounts[0].locks.close(RANGES.ino, 0);
    let Some(closing) = world.mounts[0].locks.close_barrier(RANGES.ino) else { return false };
    world.work(0).unwrap();
    let locks = &world.mounts[0].locks;
    assert_eq!(locks.close_barrier(Ino(2)), None, "other files are closed at once");
    let waits = !locks.has_closed(closing, true) && locks.has_closed(closing, false);
    world.settle();
    assert_eq!(world.leader.held().count(), 1);
    // A later unlock does not delay the close.
    world.mounts[0].locks.begin(CallId(9), 0, LockCommand::Unlock, &byte(5, 11)).unwrap();
    waits && world.mounts[0].locks.has_closed(closing, true)
}

#[test]
fn close_waits_for_leader_unless_unreachable_or_delegated() {
    assert!(close_awaits_leader());
    let alone = &mut locked_by(1).mounts[0].locks;
    alone.close(RANGES.ino, 0);
    assert!(alone.close_barrier(RANGES.ino).is_none() && alone.is_idle());
}

/// Whether a process keeps exactly the byte that it locks through a second open file, when the
/// release of its first arrives before or after the grant; and nothing after both releases.
fn keeps_later_lock() -> bool {
    let cases = [(0, false), (0, true), (4, false), (4, true)];
    let keeps = |mounts: usize, (at, is_answered): (u64, bool)| {
        let mut world = locked_by(mounts);
        world.try_lock(0, byte(at, 11));
        if is_answered {
            world.settle();
        }
        world.mounts[0].locks.release(RANGES.ino, 10);
        world.settle();
        let keeps = world.mounts[0].locks.held().eq([&byte(at, 11)])
            && world.leader.held().count() == 2 * (mounts - 1);
        world.mounts[0].locks.release(RANGES.ino, 11);
        world.settle();
        keeps && world.leader.held().count() == mounts - 1
    };
    cases.into_iter().all(|case| keeps(1, case) && keeps(2, case))
}

#[test]
fn release_keeps_locks_of_another_open_file() {
    assert!(keeps_later_lock());
}

/// Whether the leader learns the holder of a lock on a delegated file.
fn learns_holder() -> bool {
    let mut world = locked_by(1);
    let known = |world: &World, skip| -> Vec<_> {
        world.leader.holders(RANGES.ino, skip).map(|it| (it.what, it.lock.owner.client.0)).collect()
    };
    assert_eq!(known(&world, 0), [(ClientOp::Delegated, 1), (ClientOp::Reported, 0)]);
    assert_eq!(known(&world, usize::MAX), [(ClientOp::Reported, 0)]);
    world.leader.recall_inode(RANGES.ino);
    world.settle();
    known(&world, 0) == [(ClientOp::Held, 1), (ClientOp::Reported, 0)] && !world.leader.has_waits()
}

#[test]
fn holder_query_recalls_delegation() {
    assert!(learns_holder());
}

#[test]
fn file_lock_mutants_caught() {
    for mutant in [
        Mutant::FileLockInRecovery,
        Mutant::FileLocksUnreported,
        Mutant::FileLocksLostInYield,
        Mutant::FileLockOutlivesOwner,
        Mutant::FileLockLostQuietly,
        Mutant::FileLockRefusedEarly,
        Mutant::RefusedConversionKeepsLock,
        Mutant::HoldersNotRecalled,
        Mutant::ReleaseEndsLaterLocks,
        Mutant::CloseBeforeUnlockAck,
        Mutant::CloseAwaitsLostLeader,
    ] {
        activate(Some(mutant));
        let is_caught = (0..200).any(|seed| run(seed).is_err())
            || !has_flock_after(true)
            || !one_reader_upgrades(1)
            || !close_awaits_leader()
            || !keeps_later_lock()
            || !learns_holder();
        activate(None);
        assert!(is_caught, "{mutant:?}");
    }
}
