//! A model-based test of lock clients and servers.
//!
//! Each mount runs operations that read and write values under locks. A value is stored in a cache,
//! in pages that are read without taking a lock (like a kernel's page cache), and on a disk that
//! commits write to. A global reference (`truth`) holds the value that every reader must see. The
//! next event is chosen at random: a message is delivered, a mount crashes, the server fails over,
//! or time advances. Some values are files, which move between their group's lock and their own.

extern crate std;

mod operations;

use super::client::{Action, LockClient, Reply};
use super::server::{self, LockServer};
use super::{Held, LockName, Mode, ToClient, ToServer, client};
use crate::arena::{Arena, REGION_ALIGN};
use crate::format::wire::message::Exclusions;
use crate::format::{ClientId, Seq, Term};
use crate::mutant::{Mutant, activate};
use crate::rng::Rng;
use core::mem::MaybeUninit;
use core::time::Duration;
use operations::{FILES, Object, Operation};
use outrider_hal::Instant;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::vec::Vec;
use std::{println, vec};

/// Returns a leaked region, so that values carved from it can be moved freely.
pub(super) fn region(bytes: usize) -> &'static mut [MaybeUninit<u8>] {
    let memory = vec![MaybeUninit::uninit(); bytes + REGION_ALIGN].leak();
    let skip = memory.as_ptr().align_offset(REGION_ALIGN);
    &mut memory[skip..skip + bytes]
}

pub(super) fn new_server(limits: &server::Limits) -> LockServer<'static> {
    limits.validate().unwrap();
    let mut measure = Arena::measuring();
    let _ = LockServer::carve(&mut measure, limits).unwrap();
    let mut arena = Arena::new(region(measure.bytes_used())).unwrap();
    let server = LockServer::carve(&mut arena, limits).unwrap();
    assert_eq!(arena.bytes_used(), measure.bytes_used());
    server
}

pub(super) fn new_client(limits: &client::Limits) -> LockClient<'static> {
    limits.validate().unwrap();
    let mut measure = Arena::measuring();
    let _ = LockClient::carve(&mut measure, limits).unwrap();
    let mut arena = Arena::new(region(measure.bytes_used())).unwrap();
    let client = LockClient::carve(&mut arena, limits).unwrap();
    assert_eq!(arena.bytes_used(), measure.bytes_used());
    client
}

/// The reference compatibility rule: returns true if two mounts may hold these modes at once.
fn compatible(a: Mode, b: Mode) -> bool {
    use Mode::{Null, Read, WriteOnly};
    a == Null || b == Null || (a == Read && b == Read) || (a == WriteOnly && b == WriteOnly)
}

const SERVER: server::Limits = server::Limits {
    clients: 16,
    entries: 18,
    entries_per_client: 8,
    entries_high: 14,
    reclaims: 2,
};

const CLIENT: client::Limits = client::Limits {
    ops: OPS as u32,
    holds_per_op: 3,
    locks: 15,
    idle: 2,
    grace: Duration::from_millis(4),
    linger: Duration::from_micros(500),
    brief_lifetime: Duration::ZERO,
    ttl: Duration::ZERO,
    backoff_max: Duration::ZERO,
    retry: Duration::from_millis(1),
    retries: 3,
};

const MOUNTS: usize = 4;
const OPS: usize = 4;
const LEASE: Duration = Duration::from_millis(60);

#[derive(Debug)]
enum Up {
    Message(ToServer),
    Batch(Vec<Held>),
}

struct Mount {
    id: ClientId,
    locks: LockClient<'static>,
    dead: bool,
    term: Term,
    up: VecDeque<Up>,
    down: VecDeque<(ToClient, Exclusions)>,
    ops: Vec<Option<Operation>>,
    /// The refresh number and the value of each object that was read.
    cache: BTreeMap<Object, (u64, u64)>,
    /// The lock and the value of each page.
    pages: BTreeMap<Object, (LockName, u64)>,
    /// The dirty objects, each with its lock and the transaction that dirtied it.
    dirty: BTreeMap<Object, (LockName, u64)>,
    open: u64,
    /// The transaction being committed, and the values that it writes.
    commit: Option<(u64, Vec<(Object, u64)>)>,
    want_commit: bool,
    /// The locks whose caches are being invalidated. The flag is true once the pages are dropped.
    dropping: Vec<(LockName, Mode, bool)>,
}

impl Mount {
    /// The locks that its operations use, each in the mode that was acquired.
    fn used_locks(&self) -> impl Iterator<Item = (LockName, Mode)> {
        let holds = self.ops.iter().flatten().flat_map(|operation| &operation.holds);
        holds.filter(|hold| hold.refresh.is_some()).map(|hold| (hold.name, hold.mode))
    }
}

#[derive(Debug, Default, Clone, Copy)]
struct Counts {
    operations: u64,
    interrupted: u64,
    refused: u64,
    grants: u64,
    revokes: u64,
    reclaims: u64,
    stale_releases: u64,
    recovered: u64,
    extra_passes: u64,
    commits: u64,
    failovers: u64,
    deaths: u64,
    unfenced: u64,
    spurious: u64,
    duplicates: u64,
    stale_terms: u64,
    suspensions: u64,
    partial_grants: u64,
    inode_lock_uses: u64,
}

struct World {
    now: Instant,
    round: u64,
    server: LockServer<'static>,
    mounts: Vec<Mount>,
    /// For each crashed mount, the locks under which it may still be writing until it is fenced.
    zombies: BTreeMap<ClientId, BTreeSet<LockName>>,
    /// The recorded clients. The flag is true if the client was evicted.
    recorded: BTreeMap<ClientId, bool>,
    next_id: u64,
    /// For each lock, the requests in the order in which they reached the server.
    queues: BTreeMap<LockName, Vec<ClientId>>,
    disk: BTreeMap<Object, u64>,
    truth: BTreeMap<Object, u64>,
    last_revoke: Option<(usize, Term, ToClient)>,
    last_release: Option<(usize, Term, ToServer)>,
    counts: Counts,
}

impl World {
    fn new() -> World {
        let mut server = new_server(&SERVER);
        server.start();
        let mut world = World {
            now: Instant(0),
            round: 1,
            server,
            mounts: Vec::new(),
            zombies: BTreeMap::new(),
            recorded: BTreeMap::new(),
            next_id: 1,
            queues: BTreeMap::new(),
            disk: BTreeMap::new(),
            truth: BTreeMap::new(),
            last_revoke: None,
            last_release: None,
            counts: Counts::default(),
        };
        for _ in 0..MOUNTS {
            let mount = world.new_mount();
            world.mounts.push(mount);
        }
        world
    }

    fn new_mount(&mut self) -> Mount {
        let id = ClientId(self.next_id);
        self.next_id += 1;
        Mount {
            id,
            locks: new_client(&CLIENT),
            dead: false,
            term: Term::NONE,
            up: VecDeque::new(),
            down: VecDeque::new(),
            ops: vec![None; OPS],
            cache: BTreeMap::new(),
            pages: BTreeMap::new(),
            dirty: BTreeMap::new(),
            open: 1,
            commit: None,
            want_commit: false,
            dropping: Vec::new(),
        }
    }

    fn term(&self) -> Term {
        Term::new(self.round, 0)
    }

    fn greet(&mut self, at: usize) {
        let term = self.term();
        let mount = &mut self.mounts[at];
        if mount.dead || mount.term == term {
            return;
        }
        let recorded = self.recorded.contains_key(&mount.id);
        if self.server.handle_greeting(mount.id).is_err() {
            // All client slots are taken by evicted clients that are not yet fenced.
            return;
        }
        self.recorded.insert(mount.id, false);
        // Undelivered messages of the old session arrive late and must be rejected.
        for (message, _) in core::mem::take(&mut mount.down) {
            mount.locks.handle_greeting(term, recorded).unwrap();
            let refused = mount.locks.handle_message(self.now, mount.term, &message);
            assert_eq!(refused, Err(client::Violation::Term));
            self.counts.stale_terms += 1;
        }
        mount.up.clear();
        mount.locks.handle_greeting(term, recorded).unwrap();
        mount.term = term;
    }

    fn renew(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        if !mount.dead && mount.term == Term::new(self.round, 0) {
            mount.locks.handle_lease(self.now, self.now.plus(LEASE));
        }
    }

    fn server_sends(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        if mount.term != Term::new(self.round, 0) {
            return;
        }
        if let Some(message) = self.server.poll_message(mount.id) {
            let read = message.emit().map(|record| ToClient::parse(&record).unwrap());
            let excluded = match message {
                ToClient::Grant { name, .. } => self.server.exclusions(&name),
                _ => Exclusions::NONE,
            };
            mount.down.push_back((read.unwrap_or(message), excluded));
        }
    }

    fn client_sends(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        if mount.dead {
            return;
        }
        if let Some(message) = mount.locks.poll_message(self.now) {
            if let ToServer::Release { name, kept, .. } = message {
                let is_under = |(lock, _): &(LockName, u64)| *lock == name;
                assert!(!mount.dirty.values().any(is_under), "released before the commit");
                let cached = mount.pages.values().any(is_under) && kept == Mode::Null;
                assert!(!cached, "released before the pages were dropped");
                self.last_release = Some((at, mount.term, message));
            }
            mount.up.push_back(Up::Message(ToServer::parse(&message.emit()).unwrap()));
        }
    }

    fn client_receives(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        if mount.dead {
            return;
        }
        let Some((message, excluded)) = mount.down.pop_front() else { return };
        if matches!(message, ToClient::Revoke { .. }) {
            self.last_revoke = Some((at, mount.term, message));
        }
        let reply = if excluded == Exclusions::NONE {
            mount.locks.handle_message(self.now, mount.term, &message)
        } else {
            self.counts.partial_grants += 1;
            mount.locks.handle_partial_grant(self.now, mount.term, &message, &excluded)
        };
        match reply.unwrap() {
            Reply::Nothing => {}
            Reply::Batch(from) => {
                let mut batch = [Held { name: LockName::RENAME, mode: Mode::Null }; 3];
                let len = mount.locks.recover(from, &mut batch);
                mount.up.push_back(Up::Batch(batch[..len].to_vec()));
            }
        }
    }

    fn server_receives(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        if mount.term != Term::new(self.round, 0) {
            return;
        }
        let Some(message) = mount.up.pop_front() else { return };
        let id = mount.id;
        match message {
            Up::Batch(batch) => self.server.handle_batch(self.now, id, &batch).unwrap(),
            Up::Message(message) => {
                let reply = match self.server.handle_message(self.now, id, &message) {
                    Ok(reply) => reply,
                    Err(server::Violation::Unknown) if self.mounts[at].dead => return,
                    Err(violation) => panic!("{id} {message:?}: {violation:?}"),
                };
                match (message, reply) {
                    (_, Some(reply)) => self.mounts[at].down.push_back((reply, Exclusions::NONE)),
                    (ToServer::Request { name, .. }, None) => {
                        self.queues.entry(name).or_default().push(id);
                    }
                    (ToServer::Release { .. }, None) => {}
                }
            }
        }
    }

    /// Repeats the last revoke with the null mode, if it was for this lock. During a pass of
    /// dropping caches, that forces another pass.
    fn lower_revoke(&mut self, at: usize, lock: LockName) {
        let mount = &mut self.mounts[at];
        if let Some((to, term, ToClient::Revoke { name, generation, .. })) = self.last_revoke
            && (to, term, name) == (at, mount.term, lock)
        {
            let message = ToClient::Revoke { name, generation, to: Mode::Null };
            mount.locks.handle_message(self.now, term, &message).unwrap();
        }
    }

    /// Delivers a message twice. Sessions never do that, but it must be harmless.
    fn duplicate(&mut self) {
        if let Some((at, term, message)) = self.last_revoke.take()
            && !self.mounts[at].dead
            && self.mounts[at].term == term
        {
            let _ = self.mounts[at].locks.handle_message(self.now, term, &message);
            self.counts.duplicates += 1;
        }
        if let Some((at, term, message)) = self.last_release.take() {
            let sent = !self.mounts[at]
                .up
                .iter()
                .any(|up| matches!(up, Up::Message(ToServer::Release { .. })));
            let is_of_this = term == self.term() && self.mounts[at].term == term;
            if sent && is_of_this && !self.mounts[at].dead {
                let id = self.mounts[at].id;
                self.server.handle_message(self.now, id, &message).ok();
                self.counts.duplicates += 1;
            }
        }
    }

    /// Performs one step of an action that the lock client requested from its owner.
    fn act(&mut self, at: usize, word: u32) {
        let mount = &mut self.mounts[at];
        if mount.dead {
            return;
        }
        match word & 3 {
            0 => match mount.locks.poll_action() {
                Some(Action::MakeDurable { .. }) => mount.want_commit = true,
                Some(Action::DropItems { name, to, pass }) => {
                    self.counts.extra_passes += u64::from(pass > 0);
                    mount.dropping.push((name, to, false));
                    if to == Mode::Read && word & 4 == 0 {
                        self.lower_revoke(at, name);
                    }
                }
                None => {}
            },
            1 => {
                if let Some(dropping) = mount.dropping.iter_mut().find(|dropping| !dropping.2) {
                    dropping.2 = true;
                    if dropping.1 == Mode::Null {
                        for span in mount.locks.spans(&dropping.0) {
                            mount.pages.retain(|object, _| !span.contains(&object.start()));
                        }
                    }
                } else if let Some((name, _, _)) = mount.dropping.pop() {
                    mount.locks.items_dropped(self.now, &name);
                }
            }
            2 if mount.commit.is_none() && (mount.want_commit || word & 4 != 0) => {
                let value = |name: &LockName| mount.cache.get(name).map_or(0, |cached| cached.1);
                let values = mount.dirty.keys().map(|name| (*name, value(name))).collect();
                mount.commit = Some((mount.open, values));
                mount.open += 1;
                mount.want_commit = false;
            }
            _ => {
                let Some((seq, values)) = mount.commit.take() else { return };
                for (name, value) in values {
                    self.disk.insert(name, value);
                }
                mount.dirty.retain(|_, (_, dirtied)| *dirtied > seq);
                mount.locks.on_durable(self.now, Seq(seq));
                self.counts.commits += 1;
            }
        }
    }

    fn pass_time(&mut self, micros: u64) {
        self.now = self.now.plus(Duration::from_micros(micros));
        for at in 0..self.mounts.len() {
            let mount = &mut self.mounts[at];
            if mount.dead {
                continue;
            }
            self.counts.suspensions += u64::from(mount.locks.is_suspended(self.now));
            if mount.locks.poll_timeout().is_some_and(|due| due <= self.now) {
                mount.locks.handle_timeout(self.now);
                let later = mount.locks.poll_timeout();
                assert!(later.is_none_or(|due| due > self.now), "a timeout was not handled");
            }
        }
    }

    fn kill(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        if mount.dead || mount.term == Term::NONE {
            return;
        }
        mount.dead = true;
        mount.pages.clear();
        let held = mount.used_locks();
        let writing = held.filter(|(_, mode)| *mode == Mode::Write).map(|(name, _)| name);
        let blocks = writing.filter(LockName::covers_file_blocks);
        self.zombies.insert(mount.id, blocks.collect());
        self.counts.deaths += 1;
    }

    /// Evicts a crashed mount whose lease has expired, and replaces it with a new one.
    fn evict(&mut self, at: usize) {
        if !self.mounts[at].dead {
            return;
        }
        let id = self.mounts[at].id;
        let fresh = self.new_mount();
        let old = core::mem::replace(&mut self.mounts[at], fresh);
        self.recorded.insert(id, true);
        self.server.evict(id);
        self.counts.unfenced += 1;
        // Its uncommitted changes are lost.
        for object in old.dirty.keys() {
            self.truth.insert(*object, self.disk.get(object).copied().unwrap_or(0));
        }
    }

    fn fence_one(&mut self) {
        let mut evicted = self.recorded.iter().filter(|(_, evicted)| **evicted);
        if let Some((&id, _)) = evicted.next() {
            self.server.release_retained(id);
            self.recorded.remove(&id);
            self.zombies.remove(&id);
        }
    }

    fn fail_over(&mut self) {
        self.note_counts();
        self.round += 1;
        self.server = new_server(&SERVER);
        for id in self.recorded.keys() {
            self.server.record(*id).unwrap();
        }
        self.server.start();
        for (id, _) in self.recorded.iter().filter(|(_, evicted)| **evicted) {
            self.server.evict(*id);
        }
        self.queues.clear();
        self.counts.failovers += 1;
    }

    fn note_counts(&mut self) {
        let counters = self.server.counters();
        self.counts.grants += counters.grants;
        self.counts.revokes += counters.revokes;
        self.counts.reclaims += counters.reclaims;
        self.counts.stale_releases += counters.stale_releases;
        self.counts.recovered += counters.recovered;
    }

    fn apply_event(&mut self, word: u32) {
        let at = (word >> 8) as usize % MOUNTS;
        let slot = (word >> 10) as usize % OPS;
        let rest = word.rotate_left(16) ^ word.wrapping_mul(0x9e37_79b9);
        match word % 64 {
            0..8 => (0..=rest % 4).for_each(|_| self.server_receives(at)),
            8..16 => (0..=rest % 4).for_each(|_| self.client_receives(at)),
            16..24 => (0..=rest % 4).for_each(|_| self.server_sends(at)),
            24..31 => (0..=rest % 4).for_each(|_| self.client_sends(at)),
            31..39 => self.start_operation(at, slot, rest),
            39..44 => (0..OPS).for_each(|slot| self.finish(at, slot)),
            44..54 => (0..=rest % 8).for_each(|index| self.act(at, rest >> (3 + 3 * index))),
            54..57 => self.pass_time(u64::from(rest % 1500)),
            57 => self.renew(at),
            58 | 59 => self.greet(at),
            60 => {
                let _ = self.server.step(self.now, rest % 20);
            }
            61 => match rest % 64 {
                0 => self.kill(at),
                1..16 => (0..MOUNTS).for_each(|at| self.evict(at)),
                16..24 => self.fence_one(),
                24 => self.fail_over(),
                25..32 => self.interrupt(at, slot),
                _ => self.duplicate(),
            },
            _ => {
                self.counts.spurious += 1;
                self.run(at, slot);
            }
        }
        self.check();
    }

    fn check(&mut self) {
        for at in 0..MOUNTS {
            self.drain_ready(at);
        }
        self.check_files();
        let mut held: BTreeMap<LockName, Vec<(ClientId, Mode)>> = BTreeMap::new();
        for mount in &self.mounts {
            let used: Vec<_> = mount.used_locks().collect();
            for view in mount.locks.views() {
                held.entry(view.name).or_default().push((mount.id, view.mode));
                for mode in Mode::USED {
                    let users = view.users[mode.index()] as usize;
                    let known = used.iter().filter(|held| **held == (view.name, mode));
                    assert!(users == known.count(), "{} {view:?}", mount.id);
                    assert!(
                        users == 0 || view.mode.covers(mode),
                        "a lock is used in a mode that is not held"
                    );
                }
            }
            if !mount.locks.is_suspended(self.now) {
                for (name, (_, value)) in &mount.pages {
                    assert_eq!(
                        self.truth.get(name).copied().unwrap_or(0),
                        *value,
                        "page of {name}"
                    );
                }
            }
        }
        for (id, names) in &self.zombies {
            if self.mounts.iter().all(|mount| mount.id != *id) {
                for name in names {
                    held.entry(*name).or_default().push((*id, Mode::Write));
                }
            }
        }
        for (name, holders) in &held {
            for (index, a) in holders.iter().enumerate() {
                for b in &holders[index + 1..] {
                    assert!(compatible(a.1, b.1), "{name} is held by {a:?} and {b:?}");
                }
            }
        }
        let mut waiting: BTreeMap<LockName, Vec<ClientId>> = BTreeMap::new();
        for wait in self.server.waiting() {
            waiting.entry(wait.name).or_default().push(wait.client);
        }
        self.queues.retain(|name, queue| {
            let waits = waiting.remove(name).unwrap_or_default();
            queue
                .retain(|id| !self.recorded.get(id).copied().unwrap_or(true) || waits.contains(id));
            assert!(queue.ends_with(&waits), "{name}: {waits:?} is not the rest of {queue:?}");
            *queue = waits;
            !queue.is_empty()
        });
        assert!(waiting.is_empty(), "waiting requests that were never sent: {waiting:?}");
    }

    /// Checks that no other grant covers a file while a mount has the file's own lock.
    fn check_files(&self) {
        for ino in FILES {
            let has = |mount: &&Mount, name| mount.locks.mode(&name) != Mode::Null;
            let (group, own) = (LockName::inode(ino), LockName::single(ino));
            let Some(holder) = self.mounts.iter().find(|mount| has(mount, own)) else { continue };
            for other in self.mounts.iter().filter(|mount| has(mount, group)) {
                assert!(
                    other.locks.exclusions(&group).contains(ino),
                    "two locks cover {own}: its own at {}, and its group's at {}",
                    holder.id,
                    other.id
                );
            }
        }
    }

    /// Runs without faults, and checks that every wait ends.
    fn quiesce(&mut self) {
        for round in 0..3000 {
            for at in 0..MOUNTS {
                self.evict(at);
                self.greet(at);
                self.renew(at);
                for word in 0..8 {
                    self.act(at, word);
                }
                for slot in 0..OPS {
                    self.finish(at, slot);
                }
                self.client_sends(at);
                self.server_receives(at);
                self.server_sends(at);
                self.client_receives(at);
            }
            self.fence_one();
            let _ = self.server.step(self.now, 20);
            self.pass_time(100);
            self.check();
            let busy = self.mounts.iter().any(|mount| mount.ops.iter().any(Option::is_some));
            if !busy && round > 40 && self.is_quiet() {
                return;
            }
        }
        let waits: Vec<_> = self.server.waiting().collect();
        let views: Vec<_> =
            self.mounts.iter().map(|m| m.locks.views().collect::<Vec<_>>()).collect();
        panic!("stuck: {waits:#?} {views:#?}");
    }

    fn is_quiet(&self) -> bool {
        let settled = |view: client::View| {
            view.revoke.is_none() && view.asked == Mode::Null && view.users == [0; 3]
        };
        self.server.waiting().next().is_none()
            && self.server.unfenced().next().is_none()
            && self.server.entries_used() <= SERVER.entries_high
            && self.mounts.iter().all(|mount| mount.locks.views().all(settled))
    }
}

fn run_events(words: impl Iterator<Item = u32>) -> Counts {
    let mut world = World::new();
    for word in words {
        world.apply_event(word);
    }
    world.quiesce();
    world.note_counts();
    world.counts
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
    #[test]
    fn short_runs_match_model(words in proptest::collection::vec(any::<u32>(), 0..1500)) {
        run_events(words.into_iter());
    }
}

fn long_run(seed: u64) -> Counts {
    let mut rng = Rng::new(seed);
    let words = core::iter::repeat_with(|| rng.number() as u32);
    run_events(words.take(60_000))
}

const SEEDS: core::ops::RangeInclusive<u64> = 1..=24;

#[test]
fn long_runs_match_model() {
    let mut total = Counts::default();
    for counts in SEEDS.map(long_run) {
        let Counts { operations, interrupted, refused, grants, revokes, reclaims, .. } = counts;
        total.operations += operations;
        total.interrupted += interrupted;
        total.refused += refused;
        total.grants += grants;
        total.revokes += revokes;
        total.reclaims += reclaims;
        total.stale_releases += counts.stale_releases;
        total.recovered += counts.recovered;
        total.extra_passes += counts.extra_passes;
        total.commits += counts.commits;
        total.failovers += counts.failovers;
        total.deaths += counts.deaths;
        total.unfenced += counts.unfenced;
        total.spurious += counts.spurious;
        total.duplicates += counts.duplicates;
        total.stale_terms += counts.stale_terms;
        total.suspensions += counts.suspensions;
        total.partial_grants += counts.partial_grants;
        total.inode_lock_uses += counts.inode_lock_uses;
    }
    println!("{total:#?}");
    let Counts { operations, grants, revokes, reclaims, recovered, extra_passes, .. } = total;
    for count in [operations, grants, revokes, reclaims, recovered, extra_passes] {
        assert!(count > 0, "the runs never produced one kind of event");
    }
    let Counts { refused, stale_releases, failovers, unfenced, duplicates, stale_terms, .. } =
        total;
    for count in [refused, stale_releases, failovers, unfenced, duplicates, stale_terms] {
        assert!(count > 0, "the runs never produced one kind of event");
    }
    assert!(total.partial_grants > 0 && total.inode_lock_uses > 0, "no file got its own lock");
}

fn run_mutant(mutant: Mutant) {
    activate(Some(mutant));
    SEEDS.map(long_run).for_each(drop);
}

#[test]
#[should_panic = "two locks cover"]
fn group_kept_at_narrowing_is_caught() {
    run_mutant(Mutant::GroupKeptAtNarrowing);
}

#[test]
#[should_panic = "two locks cover"]
fn exclusions_ignored_is_caught() {
    run_mutant(Mutant::ExclusionsIgnored);
}

#[test]
#[should_panic = "two locks cover"]
fn narrowed_in_recovery_is_caught() {
    run_mutant(Mutant::NarrowedInRecovery);
}
