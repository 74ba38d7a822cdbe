//! Programs on several mounts that lock files, under leaders that come and go, against a reference.
//!
//! The reference is what programs were told: two of them never have bytes that exclude each other.
//! Messages take their time, mounts are evicted, leaders are succeeded by others; which of it
//! happens next is drawn at random. In the end everybody goes home, and nothing is left.

extern crate std;

use super::client::{AskId, DOUBT, FileLockClient, Outcome, Quotas, Tables, Want};
use super::server::FileLockServer;
use super::{Ask, Family, File, FileLock, Kind, Message, Owner, Span, Tell, client, server};
use crate::arena::tests::carved;
use crate::format::{ClientId, Ino};
use crate::mutant::{Mutant, activate};
use crate::node::More;
use crate::quota::Quota;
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
const QUOTAS: Quotas = Quotas { locks: Quota { total: 14 }, waiters: Quota { total: 14 } };
const CLIENT: client::Limits = client::Limits { large: QUOTAS, small: QUOTAS, files: 2 };

fn new_server(limits: &server::Limits) -> FileLockServer<'static> {
    carved(|arena| FileLockServer::carve(arena, limits))
}

fn new_client(limits: &client::Limits) -> FileLockClient<'static> {
    carved(|arena| FileLockClient::carve(arena, limits))
}

/// Numbers that follow from a seed.
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.0 >> 33) % end
    }
}

/// What comes down from a leader.
enum Down {
    Answer(Vec<Message<Tell>>),
    Tell(Message<Tell>),
}

/// A call that a program is in.
struct Call {
    id: u64,
    want: Want,
    lock: FileLock,
}

struct Mount {
    id: ClientId,
    locks: FileLockClient<'static>,
    /// The leader has welcomed it.
    is_up: bool,
    owes_report: bool,
    /// What is on its way up, or its answer on the way down.
    asks: bool,
    up: VecDeque<Vec<Message<Ask>>>,
    down: VecDeque<Down>,
    calls: BTreeMap<u64, Call>,
}

struct World {
    dice: Dice,
    now: Instant,
    leader: FileLockServer<'static>,
    mounts: Vec<Mount>,
    /// What programs were told that they have: mount, owner, file and byte.
    has: BTreeMap<(ClientId, u64, File, u64), Kind>,
    ids: u64,
    /// Some leaders know no file locks. What programs are told then holds on one host, if at all.
    mixes: bool,
    /// The present leader is one of them.
    is_old: bool,
}

/// Owners of the first half lock files as a whole, each one file.
fn file_of(owner: u64, dice: &mut Dice) -> File {
    if owner < OWNERS / 2 {
        File { ino: Ino(1 + owner % FILES), family: Family::Whole }
    } else {
        File { ino: Ino(1 + dice.below(FILES)), family: Family::Ranges }
    }
}

impl World {
    fn new(seed: u64, mixes: bool) -> World {
        let mount = |id| Mount {
            id: ClientId(id),
            locks: new_client(&CLIENT),
            is_up: false,
            owes_report: false,
            asks: false,
            up: VecDeque::new(),
            down: VecDeque::new(),
            calls: BTreeMap::new(),
        };
        let mut leader = new_server(&SERVER);
        leader.recovered();
        let mounts = (1..=MOUNTS as u64).map(mount).collect();
        let (dice, has) = (Dice(seed), BTreeMap::new());
        World { dice, now: Instant::default(), leader, mounts, has, ids: 0, mixes, is_old: false }
    }

    fn forget(&mut self, client: ClientId, owner: u64, lock: &FileLock) {
        self.has.retain(|(of, by, file, byte), _| {
            (*of, *by, *file) != (client, owner, lock.file)
                || !(lock.span.first..=lock.span.last).contains(byte)
        });
    }

    /// A program that is in no call begins one.
    fn call(&mut self, at: usize) {
        let owner = self.dice.below(OWNERS);
        if self.mounts[at].calls.contains_key(&owner) {
            return;
        }
        let file = file_of(owner, &mut self.dice);
        let (a, b) = (self.dice.below(BYTES), self.dice.below(BYTES));
        let span = match file.family {
            Family::Whole => Span::ALL,
            Family::Ranges => Span { first: a.min(b), last: a.max(b) },
        };
        let want = [Want::Try, Want::Wait, Want::Wait, Want::Test, Want::Give, Want::Give];
        let want = want[self.dice.below(6) as usize];
        let kind = [Kind::Shared, Kind::Exclusive][self.dice.below(2) as usize];
        let of = Owner { client: ClientId(0), id: owner };
        let lock = FileLock { file, owner: of, kind, span, pid: 1, handle: 10 + owner };
        let client = self.mounts[at].id;
        let lets_go = want == Want::Wait && file.family == Family::Whole;
        if want == Want::Give || lets_go {
            self.forget(client, owner, &lock);
        }
        if kind == Kind::Shared && want != Want::Test {
            // From now on others may share what he had alone.
            for ((of, by, file, byte), has) in &mut self.has {
                let is_his = (*of, *by, *file) == (client, owner, lock.file);
                if is_his && (span.first..=span.last).contains(byte) {
                    *has = Kind::Shared;
                }
            }
        }
        self.ids += 1;
        let mount = &mut self.mounts[at];
        mount.locks.begin(AskId(self.ids), 0, want, &lock).unwrap();
        mount.calls.insert(owner, Call { id: self.ids, want, lock });
    }

    /// A program that is in no call ends.
    fn end(&mut self, at: usize, owner: u64) {
        let client = self.mounts[at].id;
        if self.mounts[at].calls.contains_key(&owner) {
            return;
        }
        self.has.retain(|(of, by, ..), _| (*of, *by) != (client, owner));
        for ino in (1..=FILES).map(Ino) {
            // Half of them close a descriptor, the others are open files that are gone.
            if owner.is_multiple_of(2) {
                self.mounts[at].locks.close(ino, owner);
            }
            self.mounts[at].locks.release(ino, 10 + owner);
        }
    }

    fn interrupt(&mut self, at: usize) {
        let owner = self.dice.below(OWNERS);
        let mount = &mut self.mounts[at];
        if let Some(call) = mount.calls.get(&owner) {
            mount.locks.cancel(AskId(call.id), mount.is_up);
        }
    }

    /// Another leader, whom nobody has greeted yet.
    fn succeed(&mut self) {
        self.is_old = self.mixes && !self.is_old;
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
            (mount.is_up, mount.asks) = (true, false);
            mount.locks.handle_leader(if self.is_old { Tables::None } else { Tables::Small });
        }
    }

    /// A mount has lost its lease, and is evicted; another comes in its place.
    fn evict(&mut self, at: usize) -> Result<(), String> {
        self.mounts[at].locks.lose();
        self.poll(at)?;
        if !self.mounts[at].calls.is_empty() {
            return Err("a mount has gone, and somebody waits for it still".into());
        }
        let client = self.mounts[at].id;
        self.has.retain(|(of, ..), _| *of != client);
        self.leader.forget(client);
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

    /// A mount works, and answers its programs.
    fn work(&mut self, at: usize) -> Result<(), String> {
        let mount = &mut self.mounts[at];
        mount.locks.handle_time(self.now);
        mount.locks.step();
        if mount.is_up && !mount.asks {
            let batch = mount.locks.poll_batch();
            if !batch.is_empty() {
                mount.asks = true;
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
                calls.iter().find(|(_, call)| AskId(call.id) == id).map(|(owner, _)| *owner);
            let owner = owner.ok_or("a call was answered twice")?;
            let Some(Call { want, lock, .. }) = calls.remove(&owner) else { continue };
            if outcome != Outcome::Done || !matches!(want, Want::Try | Want::Wait) {
                continue;
            }
            let bytes = lock.span.first..=lock.span.last.min(BYTES - 1);
            for ((of, by, file, byte), kind) in &self.has {
                let excludes = *kind == Kind::Exclusive || lock.kind == Kind::Exclusive;
                let other = (*of, *by) != (client, owner);
                if other && !self.mixes && *file == lock.file && bytes.contains(byte) && excludes {
                    let held = format!("{by} on {of:?} has {file:?}, {byte}");
                    return Err(format!("{owner} on {client:?} got {lock:?}, and {held}"));
                }
            }
            self.has.extend(bytes.map(|byte| ((client, owner, lock.file, byte), lock.kind)));
        }
        Ok(())
    }

    /// The leader takes what has come from a mount, and has it told something.
    fn lead(&mut self, at: usize) -> Result<(), String> {
        let mount = &mut self.mounts[at];
        if let Some(asked) = mount.up.pop_front() {
            let mut told = Vec::new();
            for asked in &asked {
                let answer = self.leader.handle(mount.id, asked);
                let is_lost = |told: &Message<Tell>| told.what == Tell::Refused;
                if asked.what == Ask::Held && answer.is_ok_and(|told| is_lost(&told)) && !self.mixes
                {
                    return Err(format!("{asked:?} was somebody else's"));
                }
                told.push(answer.map_err(|_| format!("{asked:?} is a violation"))?);
                mount.owes_report &= asked.what != Ask::Reported;
            }
            mount.down.push_back(Down::Answer(told));
        }
        self.recover();
        if self.leader.step() == More::No && !self.leader.is_recovering() && self.leader.has_waits()
        {
            (1..=FILES).try_for_each(|ino| self.check_waiters(Ino(ino)))?;
        }
        let mount = &mut self.mounts[at];
        if mount.is_up {
            let told = self.leader.poll_message(mount.id);
            mount.down.extend(told.map(Down::Tell));
        }
        Ok(())
    }

    /// Each waiter is blocked by a lock, by an earlier waiter, or by a mount that has yet to yield.
    fn check_waiters(&self, ino: Ino) -> Result<(), String> {
        let known: Vec<_> = self.leader.holders(ino, 0).collect();
        for (at, waiter) in known.iter().enumerate().filter(|(_, it)| it.what == Ask::Wait) {
            let blocks = |other: &Message<Ask>| match other.what {
                Ask::Alone => other.lock.file == waiter.lock.file,
                _ => other.lock.excludes(&waiter.lock),
            };
            if !known[..at].iter().any(blocks) {
                return Err(format!("{waiter:?} waits for nothing: {known:?}"));
            }
        }
        Ok(())
    }

    fn hear(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        match mount.down.pop_front() {
            Some(Down::Answer(told)) => {
                told.iter().for_each(|told| mount.locks.handle(told).unwrap());
                mount.asks = false;
            }
            Some(Down::Tell(told)) => mount.locks.handle(&told).unwrap(),
            None => {}
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now = self.now.plus(DOUBT / 20);
        let at = self.dice.below(MOUNTS as u64) as usize;
        match self.dice.below(100) {
            0 => self.succeed(),
            1 if self.dice.below(2) == 0 => self.evict(at)?,
            2..6 => self.interrupt(at),
            6..12 => {
                let owner = self.dice.below(OWNERS);
                self.end(at, owner);
            }
            12 if !self.leader.is_recovering() => {
                self.leader.inquire(Ino(1 + self.dice.below(FILES)));
            }
            12..30 => self.call(at),
            30..40 => self.greet(at),
            40..60 => self.work(at)?,
            60..80 => self.lead(at)?,
            _ => self.hear(at),
        }
        Ok(())
    }

    /// The lock's owner begins to try for it.
    fn try_lock(&mut self, at: usize, lock: FileLock) {
        self.ids += 1;
        self.mounts[at].locks.begin(AskId(self.ids), 0, Want::Try, &lock).unwrap();
        self.mounts[at].calls.insert(lock.owner.id, Call { id: self.ids, want: Want::Try, lock });
    }

    /// All that is on its way arrives, and no time goes by.
    fn settle(&mut self) {
        for at in (0..MOUNTS).cycle().take(20 * MOUNTS) {
            self.greet(at);
            self.work(at).and_then(|()| self.lead(at)).unwrap();
            self.hear(at);
        }
    }

    /// Everybody ends as soon as he can, which he must be able to.
    fn go_home(&mut self) -> Result<(), String> {
        if self.is_old {
            self.succeed();
        }
        for _ in 0..400 {
            self.now = self.now.plus(DOUBT);
            for at in 0..MOUNTS {
                (0..OWNERS).for_each(|owner| self.end(at, owner));
                self.greet(at);
                self.work(at)?;
                self.lead(at)?;
                self.hear(at);
            }
        }
        for mount in &self.mounts {
            if let Some((owner, Call { want, lock, .. })) = mount.calls.iter().next() {
                return Err(format!("{owner} on {:?} waits for ever: {want:?} {lock:?}", mount.id));
            }
            if mount.locks.held().next().is_some() {
                return Err(format!("a lock outlives all programs on {:?}", mount.id));
            }
        }
        match self.leader.held().next() {
            Some(lock) => Err(format!("the leader still knows {lock:?}")),
            None if self.leader.has_waits() => Err("the leader has somebody wait".into()),
            None => Ok(()),
        }
    }
}

fn run(seed: u64, mixes: bool) -> Result<(), String> {
    let mut world = World::new(seed, mixes);
    for _ in 0..600 {
        world.step()?;
    }
    world.go_home()
}

#[test]
fn no_two_programs_have_what_excludes_each_other_and_nobody_waits_for_ever() {
    for seed in 0..1000 {
        if let Err(what) = run(seed, false) {
            panic!("seed {seed}: {what}");
        }
    }
}

#[test]
fn nobody_waits_for_ever_although_some_leaders_know_no_file_locks() {
    for seed in 0..1000 {
        if let Err(what) = run(seed, true) {
            panic!("seed {seed}: {what}");
        }
    }
}

/// Whether a flock is had that is tried when another host's holder has ended, which its mount hears
/// a little later; or while he lives.
fn has_flock_after(holder_ended: bool) -> bool {
    let mut world = World::new(0, false);
    let file = file_of(0, &mut world.dice);
    let lock = FileLock { file, kind: Kind::Exclusive, handle: 10, ..FileLock::NONE };
    for at in [0, 1] {
        world.try_lock(at, lock);
        world.settle();
    }
    if holder_ended {
        world.end(0, 0);
        world.settle();
    }
    world.now = world.now.plus(DOUBT);
    world.settle();
    assert!(world.mounts[1].calls.is_empty(), "it is answered");
    world.mounts[1].locks.held().next().is_some()
}

#[test]
fn a_flock_is_refused_for_a_holder_who_lives_and_not_for_one_whose_end_is_on_its_way() {
    assert!(has_flock_after(true));
    assert!(!has_flock_after(false));
}

const RANGES: File = File { ino: Ino(1), family: Family::Ranges };

/// An exclusive lock of one byte, by fcntl through this open file.
fn byte(at: u64, handle: u64) -> FileLock {
    let span = Span { first: at, last: at };
    FileLock { file: RANGES, kind: Kind::Exclusive, span, handle, ..FileLock::NONE }
}

/// So many mounts have locked the byte of their number, each through its open file 10.
fn locked_by(mounts: usize) -> World {
    let mut world = World::new(0, false);
    for at in 0..mounts {
        world.try_lock(at, byte(at as u64, 10));
        world.settle();
    }
    world
}

/// Whether a close waits until the leader has heard of it, as long as there is one.
fn close_awaits_leader() -> bool {
    let mut world = locked_by(2);
    world.mounts[0].locks.close(RANGES.ino, 0);
    let Some(closing) = world.mounts[0].locks.closing(RANGES.ino) else { return false };
    world.work(0).unwrap();
    let locks = &world.mounts[0].locks;
    assert_eq!(locks.closing(Ino(2)), None, "other files are closed at once");
    let waits = !locks.has_closed(closing, true) && locks.has_closed(closing, false);
    world.settle();
    assert_eq!(world.leader.held().count(), 1);
    // What is given up later doesn't keep it.
    world.mounts[0].locks.begin(AskId(9), 0, Want::Give, &byte(5, 11)).unwrap();
    waits && world.mounts[0].locks.has_closed(closing, true)
}

#[test]
fn a_close_waits_for_the_leader_unless_there_is_none_or_the_mount_decides_alone() {
    assert!(close_awaits_leader());
    let alone = &mut locked_by(1).mounts[0].locks;
    alone.close(RANGES.ino, 0);
    assert!(alone.closing(RANGES.ino).is_none() && alone.is_idle());
}

/// Whether a process has just the byte that it locks through a second open file, when the end of
/// its first is told after the answer, or before; and nothing after the end of both.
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
fn the_end_of_an_open_file_leaves_what_was_locked_through_another() {
    assert!(keeps_later_lock());
}

/// Whether the leader gets to know the holder of a file about which a mount has decided alone.
fn learns_holder() -> bool {
    let mut world = locked_by(1);
    let known = |world: &World, skip| -> Vec<_> {
        world.leader.holders(RANGES.ino, skip).map(|it| (it.what, it.lock.owner.client.0)).collect()
    };
    assert_eq!(known(&world, 0), [(Ask::Alone, 1), (Ask::Reported, 0)]);
    assert_eq!(known(&world, usize::MAX), [(Ask::Reported, 0)]);
    world.leader.inquire(RANGES.ino);
    world.settle();
    known(&world, 0) == [(Ask::Held, 1), (Ask::Reported, 0)] && !world.leader.has_waits()
}

#[test]
fn a_leader_that_is_asked_for_holders_asks_the_mount_that_decides_alone() {
    assert!(learns_holder());
}

#[test]
fn each_mistake_with_file_locks_is_noticed() {
    for mutant in [
        Mutant::FileLockInRecovery,
        Mutant::FileLocksUnreported,
        Mutant::FileLocksLostInYield,
        Mutant::FileLockOutlivesOwner,
        Mutant::FileLockLostQuietly,
        Mutant::FileLockRefusedEarly,
        Mutant::HoldersUnasked,
        Mutant::ReleaseEndsLaterLocks,
        Mutant::CloseUnheard,
        Mutant::CloseAwaitsLostLeader,
    ] {
        activate(Some(mutant));
        let noticed = (0..200).any(|seed| run(seed, false).is_err())
            || !has_flock_after(true)
            || !close_awaits_leader()
            || !keeps_later_lock()
            || !learns_holder();
        activate(None);
        assert!(noticed, "{mutant:?}");
    }
}
