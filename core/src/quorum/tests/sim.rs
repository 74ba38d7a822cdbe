//! A simulation of voters and their owners on one shared disk, in virtual time.
//!
//! * A write becomes visible to other nodes at a random time between its submission and the
//!   completion of a flush submitted after it completed. This models worst-case host caches. A node
//!   sees its own completed writes. A read samples the disk at one instant between submission and
//!   completion.
//! * In a crash, each unflushed write is lost, applied, or torn at sector boundaries. A paused node
//!   receives no completions until it resumes, and its requests in flight may stall too.
//! * Clocks run up to 5% fast or slow. A *blind* pause is one that the node's clock does not count.
//! * A voter's owner is modelled as a register of commits: a ring of 32 pairs of roots. A leader
//!   writes only the pair of its round, and readers pick the root with the highest term and commit
//!   number.

extern crate std;

mod changes;

use super::super::*;
use crate::arena::Arena;
use crate::format::block::{Magic, Volume, seal};
use crate::format::layout::SUPER_BLKNO;
use crate::format::quorum::{
    BootId, HostId, Incarnation, SLOTS, Slot, SlotRecord, emit_blank, parse,
};
use crate::format::{CommitNo, Term};
use crate::rng::Rng;
use core::mem::MaybeUninit;
use outrider_hal::{
    BLOCK_BYTES, Block, BlockNo, BlockOp, BlockRequest, Completion, Endpoint, Instant, IoError,
};
use std::boxed::Box;
use std::collections::{BTreeMap, BTreeSet};
use std::string::String;
use std::vec::Vec;
use std::{format, vec};

pub(super) const VOLUME: Volume = Volume { fsid: 7, crc_seed: 0x5eed, is_redundant: false };
pub(super) const BASE: BlockNo = BlockNo(18);
pub(super) const MS: u64 = 1_000_000;
pub(super) const SECOND: u64 = 1000 * MS;
/// Number of rounds after which a pair of the ring is reused.
const RING: u64 = 32;
const REGION_BYTES: usize = (SLOTS + 5) * BLOCK_BYTES;

#[repr(align(4096))]
struct Region([MaybeUninit<u8>; REGION_BYTES]);

/// Memory for the voters of one run. Each start of a voter uses its own region.
pub(super) struct Memory(Vec<Region>);

impl Memory {
    pub(super) fn new(starts: usize) -> Memory {
        Memory((0..starts).map(|_| Region([MaybeUninit::uninit(); REGION_BYTES])).collect())
    }
}

/// Event counts, used to detect a run that exercised nothing.
#[derive(Debug, Default, Clone)]
pub(super) struct Counts {
    pub(super) elections: u64,
    pub(super) answers: u64,
    pub(super) crashes: u64,
    pub(super) restarts: u64,
    pub(super) pauses: u64,
    pub(super) blind_pauses: u64,
    pub(super) late_claims: u64,
    pub(super) late_roots: u64,
    pub(super) torn: u64,
    pub(super) lost_writes: u64,
    pub(super) io_errors: u64,
    pub(super) checks_denied: u64,
    pub(super) resignations: u64,
    pub(super) leases_over: u64,
    pub(super) later_claims: u64,
    pub(super) outranked: u64,
    pub(super) slowest_ms: u64,
}

impl Counts {
    pub(super) fn add(&mut self, other: &Counts) {
        self.elections += other.elections;
        self.answers += other.answers;
        self.crashes += other.crashes;
        self.restarts += other.restarts;
        self.pauses += other.pauses;
        self.blind_pauses += other.blind_pauses;
        self.late_claims += other.late_claims;
        self.late_roots += other.late_roots;
        self.torn += other.torn;
        self.lost_writes += other.lost_writes;
        self.io_errors += other.io_errors;
        self.checks_denied += other.checks_denied;
        self.resignations += other.resignations;
        self.leases_over += other.leases_over;
        self.later_claims += other.later_claims;
        self.outranked += other.outranked;
        self.slowest_ms = self.slowest_ms.max(other.slowest_ms);
    }
}

/// A root: its term, its commit number, and its index in `Sim::parents`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Root {
    term: Term,
    commit: u64,
    id: usize,
}

enum Op<'m> {
    Voter(BlockRequest<'m>),
    ReadRoots(usize),
    WriteRoot(usize, Root),
    Flush,
}

#[derive(Clone)]
enum Data {
    Claim(usize, Box<Block>),
    Root(usize, Option<Root>),
}

impl Data {
    fn place(&self) -> (bool, usize) {
        match self {
            Data::Claim(at, _) => (false, *at),
            Data::Root(at, _) => (true, *at),
        }
    }
}

struct Cached {
    op: u64,
    data: Data,
    completed: bool,
    submitted: u64,
    /// Number of elections before the write was submitted.
    elections: u64,
    answers: u64,
}

struct InFlight<'m> {
    op: Op<'m>,
    fails: bool,
    /// The data that a read sampled.
    saw: Option<Saw>,
    covers: Vec<u64>,
}

enum Saw {
    Block(Box<Block>),
    Roots(Option<Root>),
}

enum Event {
    Effect(usize, u64, u64),
    Complete(usize, u64, u64),
    Timer(usize, u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Reading { left: usize, best: Option<Root> },
    Proof,
    Idle { next: u64 },
    Writing,
    Flushing,
    Checking(CheckToken),
}

/// The fault injected into a node's reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reads {
    Fail,
    Hang,
}

/// The kind of write after which a node is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseAfter {
    Any,
    Root,
    Own,
}

struct Owner {
    term: Term,
    step: Step,
    tip: Root,
    new: Root,
    /// Number of requests in flight.
    out: usize,
    /// Start no new work, and resign once all I/O has completed and been flushed.
    draining: bool,
    flushed: bool,
    declared: bool,
}

pub(super) struct Node<'m> {
    pub(super) voter: Option<Voter<'m>>,
    start: u64,
    paused_until: u64,
    blind: bool,
    stalls_io: bool,
    /// Requests get an extra delay until this time.
    slow_until: u64,
    /// Reads of the quorum blocks suffer this fault until this time.
    reads_until: (u64, Reads),
    /// One in `errors_one_in` requests fails until this time.
    errors_until: u64,
    errors_one_in: u64,
    offset: u64,
    ppm: i64,
    lost: u64,
    timer: u64,
    ops: BTreeMap<u64, InFlight<'m>>,
    cache: Vec<Cached>,
    owner: Option<Owner>,
    pub(super) notices: Vec<(u64, Notice)>,
    pub(super) listening: Option<Term>,
    pub(super) mounts: u32,
    pub(super) host: u8,
    /// Number of reboots of the node's host.
    pub(super) boots: u8,
    stopping: bool,
    /// Number of requests that the node's voter has submitted.
    pub(super) requests: u64,
    pause_after_write: Option<(PauseAfter, u64, bool, bool)>,
}

impl Node<'_> {
    pub(super) fn local(&self, t: u64) -> Instant {
        // The clock is stopped during a blind pause.
        let t = if self.blind { t.max(self.paused_until) } else { t } - self.lost;
        let drift = i128::from(t) * i128::from(self.ppm) / 1_000_000;
        Instant(self.offset + (i128::from(t) + drift) as u64)
    }

    fn real(&self, at: Instant) -> u64 {
        let local = i128::from(at.0.saturating_sub(self.offset));
        (local * 1_000_000 / i128::from(1_000_000 + self.ppm)) as u64 + 2 + self.lost
    }
}

impl Node<'_> {
    /// Stops injecting slow and failing requests.
    pub(super) fn clear_faults(&mut self) {
        self.pause_after_write = None;
        self.slow_until = 0;
        self.reads_until.0 = 0;
        self.errors_until = 0;
    }

    pub(super) fn resumes_at(&self) -> u64 {
        self.paused_until
    }

    /// Returns true if the node was asked to shut down.
    pub(super) fn is_leaving(&self) -> bool {
        self.stopping
    }
}

pub(super) struct Sim<'m> {
    pub(super) now: u64,
    events_run: u64,
    memory: core::slice::IterMut<'m, Region>,
    seq: u64,
    events: BTreeMap<(u64, u64), Event>,
    pub(super) rng: Rng,
    pub(super) blocks: Vec<Block>,
    /// The super block.
    volume: Block,
    head: [Block; 2],
    /// Time at which the volume was overwritten.
    replaced_at: Option<u64>,
    /// Voter writes submitted late enough after `replaced_at` that a device check would have
    /// prevented them.
    pub(super) stray_writes: u64,
    roots: Vec<Option<Root>>,
    parents: Vec<usize>,
    pub(super) nodes: Vec<Node<'m>>,
    voters: Slots,
    pub(super) timing: Timing,
    pub(super) counts: Counts,
    /// True if clocks count all pauses, in which case leases must not overlap.
    pub(super) clocks_count_pauses: bool,
    pub(super) commit_every_ms: u64,
    /// The scope of the lock that keeps a node out of another node's slot.
    pub(super) exclusion: Exclusion,
    /// If true, one request in 500 has a random long delay.
    pub(super) latency_spikes: bool,
    /// Reads of this slot's block fail after half a minute.
    pub(super) stuck: Option<usize>,
    /// If true, owners report confirmed commits and check for lost roots, which must not occur.
    pub(super) confirms: bool,
    elected: BTreeMap<Term, (usize, u64)>,
    /// The root from which each leader started.
    starts: Vec<(Term, usize)>,
    answered: Vec<(Term, usize)>,
    pub(super) violations: Vec<String>,
    pub(super) changes: changes::Changes,
}

impl<'m> Sim<'m> {
    pub(super) fn new(memory: &'m mut Memory, voters: usize, seed: u64) -> Sim<'m> {
        let mut blocks = vec![Block::ZERO; SLOTS];
        for slot in Slot::ALL {
            emit_blank(&mut blocks[slot.index()], &VOLUME, BASE, slot);
        }
        let mut rng = Rng::new(seed);
        let nodes = (0..voters)
            .map(|slot| Node {
                voter: None,
                start: 0,
                paused_until: 0,
                blind: false,
                stalls_io: false,
                slow_until: 0,
                reads_until: (0, Reads::Fail),
                errors_until: 0,
                errors_one_in: 1,
                offset: rng.below(1000 * SECOND),
                ppm: rng.below(90_000) as i64 - 45_000,
                lost: 0,
                timer: u64::MAX,
                ops: BTreeMap::new(),
                cache: Vec::new(),
                owner: None,
                notices: Vec::new(),
                listening: None,
                mounts: 1,
                host: slot as u8,
                boots: 0,
                stopping: false,
                requests: 0,
                pause_after_write: None,
            })
            .collect();
        let all = Slot::ALL[..voters].iter().fold(Slots::NONE, |slots, slot| slots.with(*slot));
        Sim {
            now: SECOND,
            events_run: 0,
            memory: memory.0.iter_mut(),
            seq: 0,
            events: BTreeMap::new(),
            rng,
            blocks,
            volume: {
                let mut block = Block::ZERO;
                seal(&mut block, &VOLUME, Magic::Super, SUPER_BLKNO, 1);
                block
            },
            head: [Block::ZERO; 2],
            replaced_at: None,
            stray_writes: 0,
            roots: {
                let mut roots = vec![None; 2 * RING as usize];
                roots[0] = Some(Root { term: Term::NONE, commit: 0, id: 0 });
                roots
            },
            parents: vec![0],
            nodes,
            voters: all,
            timing: Timing::NORMAL,
            counts: Counts::default(),
            clocks_count_pauses: true,
            commit_every_ms: 100,
            exclusion: Exclusion::Host,
            latency_spikes: false,
            stuck: None,
            confirms: false,
            elected: BTreeMap::new(),
            starts: Vec::new(),
            answered: Vec::new(),
            violations: Vec::new(),
            changes: changes::Changes::default(),
        }
    }

    fn violation(&mut self, what: &str) {
        self.violations.push(format!("at {} ms: {what}", self.now / MS));
    }

    /// Starts the node in its own slot.
    pub(super) fn start(&mut self, node: usize) -> bool {
        self.start_in(node, Slot::ALL[node], ManualFence::None)
    }

    /// Starts the node in `slot`. Returns false if no memory region is left.
    pub(super) fn start_in(&mut self, node: usize, slot: Slot, manual_fence: ManualFence) -> bool {
        let Some(region) = self.memory.next() else { return false };
        let config = Config {
            volume: VOLUME,
            base: BASE,
            spare: BlockNo(1 << 20),
            slot,
            voters: self.voters,
            config_gen: 1,
            timing: self.timing,
            tag_base: 100,
        };
        let seed = self.rng.number();
        let mut incarnation = [0; 16];
        incarnation[..8].copy_from_slice(&self.rng.number().to_le_bytes());
        let it = &mut self.nodes[node];
        it.start += 1;
        let mut boot = [it.host; 16];
        boot[0] = it.boots;
        let identity = Identity {
            incarnation: Incarnation(incarnation),
            host: HostId([it.host; 16]),
            boot: BootId(boot),
            exclusion: self.exclusion,
            manual_fence,
            seed,
        };
        let mut arena = Arena::new(&mut region.0).unwrap();
        let blocks = VoterBlocks::carve(&mut arena).unwrap();
        let mut voter = Voter::new(config, identity, blocks).unwrap();
        voter.mounts_reaching(it.mounts);
        self.changes.on_start(&mut voter);
        it.voter = Some(voter);
        it.listening = None;
        it.stopping = false;
        self.counts.restarts += 1;
        self.drive(node);
        true
    }

    pub(super) fn is_up(&self, node: usize) -> bool {
        self.nodes[node].voter.is_some()
    }

    /// Kills the node. Each unflushed write is lost, applied or torn.
    pub(super) fn crash(&mut self, node: usize) {
        let it = &mut self.nodes[node];
        it.voter = None;
        it.owner = None;
        it.listening = None;
        it.ops.clear();
        if it.blind && it.paused_until > self.now {
            it.lost -= it.paused_until - self.now;
        }
        it.blind = false;
        it.paused_until = 0;
        it.slow_until = 0;
        it.reads_until.0 = 0;
        it.errors_until = 0;
        it.pause_after_write = None;
        it.start += 1;
        self.counts.crashes += 1;
        for cached in std::mem::take(&mut self.nodes[node].cache) {
            match self.rng.below(3) {
                0 => self.counts.lost_writes += 1,
                1 => self.apply(&cached),
                _ => self.tear(&cached),
            }
        }
    }

    /// Kills the node and reboots its host.
    pub(super) fn reboot(&mut self, node: usize) {
        self.crash(node);
        self.nodes[node].boots += 1;
    }

    fn tear(&mut self, cached: &Cached) {
        self.counts.torn += 1;
        let torn = match &cached.data {
            Data::Root(at, _) => Data::Root(*at, None),
            Data::Claim(at, new) => {
                let mut block = Box::new(self.blocks[*at].clone());
                for sector in (0..BLOCK_BYTES).step_by(512) {
                    if self.rng.one_in(2) {
                        block.0[sector..sector + 512].copy_from_slice(&new.0[sector..sector + 512]);
                    }
                }
                Data::Claim(*at, block)
            }
        };
        self.apply(&Cached { data: torn, ..*cached });
    }

    /// Pauses the node. If `stalls_io` is set, its requests in flight stall too.
    pub(super) fn pause(&mut self, node: usize, length: u64, blind: bool, stalls_io: bool) {
        let it = &mut self.nodes[node];
        if it.paused_until > self.now {
            return;
        }
        it.paused_until = self.now + length;
        it.blind = blind;
        it.stalls_io = stalls_io;
        self.counts.pauses += 1;
        if blind {
            self.counts.blind_pauses += 1;
            it.lost += length;
        }
    }

    /// Pauses the node right after it submits its next write of the given kind.
    pub(super) fn pause_after_write(
        &mut self,
        node: usize,
        trigger: PauseAfter,
        length: u64,
        blind: bool,
        stalls_io: bool,
    ) {
        self.nodes[node].pause_after_write = Some((trigger, length, blind, stalls_io));
    }

    pub(super) fn slow(&mut self, node: usize, length: u64) {
        self.nodes[node].slow_until = self.now + length;
    }

    /// Injects a fault into the node's reads of the quorum blocks only.
    pub(super) fn fail_reads(&mut self, node: usize, length: u64, how: Reads) {
        self.nodes[node].reads_until = (self.now + length, how);
    }

    pub(super) fn fail_io(&mut self, node: usize, length: u64, one_in: u64) {
        self.nodes[node].errors_until = self.now + length;
        self.nodes[node].errors_one_in = one_in;
    }

    /// Makes the owner resign as soon as its I/O in flight has ended.
    pub(super) fn resign(&mut self, node: usize) {
        if let Some(owner) = &mut self.nodes[node].owner {
            owner.draining = true;
        }
        self.drive(node);
    }

    pub(super) fn stop(&mut self, node: usize) {
        self.nodes[node].stopping = true;
        self.drive(node);
    }

    pub(super) fn migrate(&mut self, node: usize) {
        let now = self.nodes[node].local(self.now);
        self.nodes[node].voter.as_mut().unwrap().on_restored(now);
        self.drive(node);
    }

    pub(super) fn reach(&mut self, node: usize, mounts: u32) {
        self.nodes[node].mounts = mounts;
        if let Some(voter) = &mut self.nodes[node].voter {
            voter.mounts_reaching(mounts);
        }
    }

    fn acts(&self, node: usize) -> bool {
        self.nodes[node].paused_until <= self.now && self.may_act(node)
    }

    /// Returns the running node that may act now according to its own clock.
    pub(super) fn leader(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|node| self.acts(*node))
    }

    pub(super) fn listening(&self) -> Option<usize> {
        let leads = |node: &usize| self.acts(*node) && self.nodes[*node].listening.is_some();
        (0..self.nodes.len()).find(leads)
    }

    pub(super) fn term(&self, node: usize) -> Option<Term> {
        match self.nodes[node].voter.as_ref()?.role() {
            Role::Leading(term) => Some(term),
            _ => None,
        }
    }

    pub(super) fn terms_elected(&self) -> usize {
        self.elected.len()
    }

    pub(super) fn answers_of(&self, term: Term) -> usize {
        self.answered.iter().filter(|(by, _)| *by == term).count()
    }

    /// Returns the record in the slot's block on the disk.
    pub(super) fn slot_record(&self, slot: usize) -> Option<SlotRecord> {
        parse(&self.blocks[slot], &VOLUME, BASE, Slot::ALL[slot]).unwrap()
    }

    pub(super) fn has_notice(&self, node: usize, notice: Notice) -> bool {
        self.nodes[node].notices.iter().any(|(_, seen)| *seen == notice)
    }

    /// Writes a root of `term` to the disk, as if from a leader that the quorum blocks do not
    /// record.
    pub(super) fn inject_root(&mut self, term: Term) {
        let id = self.parents.len();
        self.parents.push(0);
        self.roots[2 * (term.round() % RING) as usize] = Some(Root { term, commit: 1, id });
    }

    /// Overwrites the super block and the quorum area with copies of `by`, as if the device had
    /// been reformatted.
    pub(super) fn replace_volume(&mut self, by: &Block) {
        self.blocks.fill(by.clone());
        self.volume = by.clone();
        self.replaced_at = Some(self.now);
    }

    /// Writes a foreign label into head block `at` and changes nothing else.
    pub(super) fn label(&mut self, at: usize) {
        self.head[at] = Block([0x5a; BLOCK_BYTES]);
        self.replaced_at = Some(self.now);
    }

    /// Destroys the roots of `term`.
    pub(super) fn lose_roots(&mut self, term: Term) {
        let pair = (term.round() % RING) as usize;
        self.roots[2 * pair..2 * pair + 2].fill(None);
    }

    /// Runs until a leader listens.
    pub(super) fn run_until_leader(&mut self) -> usize {
        let end = self.now + 10 * SECOND;
        assert!(!self.run_while(end, |sim| sim.listening().is_none()), "no leader was elected");
        self.listening().unwrap()
    }

    fn may_act(&self, node: usize) -> bool {
        let it = &self.nodes[node];
        it.voter.as_ref().is_some_and(|voter| voter.may_act(it.local(self.now)))
    }

    /// Runs until time `end`.
    pub(super) fn run_until(&mut self, end: u64) {
        while self.run_event(end) {}
        self.now = end;
    }

    /// Runs while `go_on` holds, at most until time `end`. Returns true if it still holds then.
    pub(super) fn run_while(&mut self, end: u64, go_on: impl Fn(&Sim<'m>) -> bool) -> bool {
        while go_on(self) {
            if !self.run_event(end) {
                self.now = end;
                return go_on(self);
            }
        }
        false
    }

    fn run_event(&mut self, end: u64) -> bool {
        let Some(((at, _), event)) = self.events.pop_first() else { return false };
        if at > end {
            self.schedule(at, event);
            return false;
        }
        self.now = self.now.max(at);
        self.events_run += 1;
        assert!(self.events_run < 1_000_000, "event limit exceeded: busy loop");
        match event {
            Event::Timer(node, start) => {
                let it = &self.nodes[node];
                if it.start == start && it.timer == at {
                    if it.paused_until > self.now {
                        self.nodes[node].timer = it.paused_until;
                        self.schedule(self.nodes[node].timer, Event::Timer(node, start));
                    } else {
                        self.nodes[node].timer = u64::MAX;
                        self.drive(node);
                    }
                }
            }
            Event::Effect(node, start, op) => self.on_effect(node, start, op),
            Event::Complete(node, start, op) => self.on_complete(node, start, op),
        }
        true
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.seq += 1;
        self.events.insert((at.max(self.now), self.seq), event);
    }

    fn submit(&mut self, node: usize, op: Op<'m>) {
        self.seq += 1;
        let id = self.seq;
        let it = &mut self.nodes[node];
        it.requests += u64::from(matches!(op, Op::Voter(_)));
        let read = match &op {
            // The super block is not a quorum block.
            Op::Voter(BlockRequest { op: BlockOp::Read(at, _), .. }) => at.0.checked_sub(BASE.0),
            _ => None,
        };
        let is_read = read.is_some();
        let is_stuck = is_read && read == self.stuck.map(|slot| slot as u64);
        let (is_faulty, how) = (is_read && it.reads_until.0 > self.now, it.reads_until.1);
        let fails = it.errors_until > self.now && self.rng.one_in(it.errors_one_in)
            || is_faulty && how == Reads::Fail
            || read.is_some_and(|slot| self.changes.is_unreadable(node, slot, self.now))
            || is_stuck;
        // A renewal reads the own block too. A scan waits for the other blocks.
        let is_own = read == Some(node as u64);
        let hangs = if is_faulty && how == Reads::Hang && !is_own {
            it.reads_until.0 - self.now
        } else {
            0
        };
        let hangs = if is_stuck { 30 * SECOND } else { hangs };
        let slow = it.slow_until > self.now;
        let mut delay = self.rng.within(MS / 5..=3 * MS);
        if slow || self.latency_spikes && self.rng.one_in(500) {
            delay += self.rng.below(1200 * MS);
        }
        let complete = self.now + delay + hangs;
        let mut effect = self.now + self.rng.below(delay);
        let mut covers = Vec::new();
        let write = match &op {
            Op::Voter(BlockRequest { op: BlockOp::Write(at, block), .. }) => {
                Some(Data::Claim((at.0 - BASE.0) as usize, Box::new(Block::clone(block))))
            }
            Op::WriteRoot(at, root) => Some(Data::Root(*at, Some(*root))),
            Op::Voter(BlockRequest { op: BlockOp::Flush, .. }) | Op::Flush => {
                covers = it.cache.iter().filter(|c| c.completed).map(|c| c.op).collect();
                None
            }
            Op::Voter(BlockRequest { op: BlockOp::Read(..), .. }) | Op::ReadRoots(_) => None,
            Op::Voter(BlockRequest { op: BlockOp::Discard(..), .. }) => unreachable!(),
        };
        let is_own = matches!(write, Some(Data::Claim(..)));
        let is_root = matches!(write, Some(Data::Root(..)));
        // A device check takes a few milliseconds and may have read the old contents.
        let could_know = self.replaced_at.is_some_and(|at| self.now > at + 5 * MS);
        self.stray_writes += u64::from(is_own && could_know);
        if let Some(data) = write {
            let dropped = fails && self.rng.one_in(2);
            if !dropped {
                let elections = self.counts.elections;
                let answers = self.counts.answers;
                let submitted = self.now;
                let cached =
                    Cached { op: id, data, completed: false, submitted, elections, answers };
                self.nodes[node].cache.push(cached);
            }
            if self.rng.one_in(4) && !fails {
                effect = complete + self.rng.below(SECOND);
            }
        }
        let flight = InFlight { op, fails, saw: None, covers };
        let start = self.nodes[node].start;
        self.nodes[node].ops.insert(id, flight);
        self.schedule(effect, Event::Effect(node, start, id));
        self.schedule(complete, Event::Complete(node, start, id));
        if let Some((trigger, length, blind, stalls_io)) = self.nodes[node].pause_after_write
            && (is_root && trigger != PauseAfter::Own || is_own && trigger != PauseAfter::Root)
        {
            self.nodes[node].pause_after_write = None;
            self.pause(node, length, blind, stalls_io);
        }
    }

    /// Applies a write to the disk, or samples the disk for a read.
    fn on_effect(&mut self, node: usize, start: u64, op: u64) {
        let it = &self.nodes[node];
        if it.start != start {
            return;
        }
        if it.paused_until > self.now && it.stalls_io {
            let at = it.paused_until + self.rng.below(300 * MS);
            self.schedule(at, Event::Effect(node, start, op));
            return;
        }
        self.land(node, op);
        self.sample(node, op);
    }

    fn sample(&mut self, node: usize, op: u64) {
        let Some(flight) = self.nodes[node].ops.get(&op) else { return };
        if flight.saw.is_some() {
            return;
        }
        let saw = match &flight.op {
            Op::Voter(BlockRequest { op: BlockOp::Read(SUPER_BLKNO, _), .. }) => {
                Saw::Block(Box::new(self.volume.clone()))
            }
            Op::Voter(BlockRequest { op: BlockOp::Read(at, _), .. }) => {
                let place = (at.0 - BASE.0) as usize;
                let mut block = Box::new(self.blocks[place].clone());
                for cached in &self.nodes[node].cache {
                    if let (Data::Claim(at, data), true) = (&cached.data, cached.completed)
                        && *at == place
                    {
                        block = data.clone();
                    }
                }
                Saw::Block(block)
            }
            Op::ReadRoots(part) => {
                let part = &self.roots[part * 16..part * 16 + 16];
                Saw::Roots(part.iter().flatten().max().copied())
            }
            Op::Voter(_) | Op::WriteRoot(..) | Op::Flush => return,
        };
        self.nodes[node].ops.get_mut(&op).unwrap().saw = Some(saw);
    }

    /// Applies a cached write to the disk. It supersedes earlier cached writes to the same block.
    fn land(&mut self, node: usize, op: u64) {
        let cache = &mut self.nodes[node].cache;
        let Some(index) = cache.iter().position(|cached| cached.op == op) else { return };
        let cached = cache.remove(index);
        cache.retain(|other| other.op > op || other.data.place() != cached.data.place());
        self.apply(&cached);
    }

    fn apply(&mut self, cached: &Cached) {
        match &cached.data {
            Data::Claim(at, block) => {
                if self.counts.elections > cached.elections
                    && self.now > cached.submitted + u64::from(self.timing.lease_ms) * MS
                {
                    self.counts.late_claims += 1;
                }
                self.blocks[*at] = Block::clone(block);
            }
            Data::Root(at, root) => {
                if let Some(root) = root
                    && self.counts.answers > cached.answers
                    && self.answered.last().is_some_and(|(term, _)| *term > root.term)
                {
                    self.counts.late_roots += 1;
                }
                self.roots[*at] = *root;
            }
        }
    }

    fn on_complete(&mut self, node: usize, start: u64, op: u64) {
        let it = &self.nodes[node];
        if it.start != start {
            return;
        }
        if it.paused_until > self.now {
            let mut at = it.paused_until + self.rng.below(20 * MS);
            if it.stalls_io {
                at += self.rng.below(300 * MS);
            }
            self.schedule(at, Event::Complete(node, start, op));
            return;
        }
        self.sample(node, op);
        let it = &mut self.nodes[node];
        let flight = it.ops.remove(&op).unwrap();
        if !flight.fails {
            for covered in flight.covers {
                self.land(node, covered);
            }
        }
        if let Some(cached) = self.nodes[node].cache.iter_mut().find(|cached| cached.op == op) {
            cached.completed = true;
            if flight.fails {
                // A failed request has no later effect.
                self.land(node, op);
            }
        }
        if flight.fails {
            self.counts.io_errors += 1;
        }
        let result = if flight.fails { Err(IoError::Device) } else { Ok(()) };
        let now = self.nodes[node].local(self.now);
        match flight.op {
            Op::Voter(BlockRequest { tag, mut op }) => {
                if let (BlockOp::Read(_, block), Some(Saw::Block(saw))) = (&mut op, flight.saw) {
                    **block = *saw;
                }
                let voter = self.nodes[node].voter.as_mut().unwrap();
                voter.handle_completion(now, Completion { tag, op, result });
            }
            Op::ReadRoots(_) => {
                let Some(Saw::Roots(best)) = flight.saw else { unreachable!() };
                self.on_owner_io(node, result, best);
            }
            Op::WriteRoot(..) | Op::Flush => self.on_owner_io(node, result, None),
        }
        self.drive(node);
    }

    /// Runs the node until it has no more work, then schedules its timer.
    fn drive(&mut self, node: usize) {
        while self.nodes[node].paused_until <= self.now {
            let now = self.nodes[node].local(self.now);
            let Some(voter) = self.nodes[node].voter.as_mut() else { return };
            if voter.wants_device_size() {
                voter.set_device_size(changes::BLOCKS);
            }
            if let Some(notice) = voter.poll_notice(now) {
                self.on_notice(node, notice);
                continue;
            }
            if self.step_owner(node) {
                continue;
            }
            let voter = self.nodes[node].voter.as_mut().unwrap();
            match voter.poll_request(now) {
                // Only the super block read of a device check gets a random latency and errors.
                Some(BlockRequest { tag, op: BlockOp::Read(at @ BlockNo(0..2), block) }) => {
                    block.clone_from(&self.head[at.0 as usize]);
                    let op = BlockOp::Read(at, block);
                    voter.handle_completion(now, Completion { tag, op, result: Ok(()) });
                    self.nodes[node].requests += 1;
                }
                Some(request) => self.submit(node, Op::Voter(request)),
                None => break,
            }
        }
        let it = &mut self.nodes[node];
        let Some(voter) = &it.voter else { return };
        let mut at = voter.poll_timeout().map(|at| it.real(at));
        let owner_at = match &it.owner {
            Some(Owner { step: Step::Idle { next }, draining: false, .. }) => Some(*next),
            Some(Owner { step: Step::Proof, draining: false, .. }) => Some(self.now + 50 * MS),
            _ => None,
        };
        if let Some(owner_at) = owner_at {
            at = Some(at.map_or(owner_at, |at| at.min(owner_at)));
        }
        if let Some(at) = at {
            let at = at.max(self.now + 1);
            if it.timer != at {
                it.timer = at;
                let event = Event::Timer(node, it.start);
                self.schedule(at, event);
            }
        }
    }

    fn on_notice(&mut self, node: usize, notice: Notice) {
        let now = self.now;
        self.nodes[node].notices.push((now, notice));
        match notice {
            Notice::Elected(term) => self.on_elected(node, term),
            Notice::Listening(term) => self.nodes[node].listening = Some(term),
            Notice::ClaimsClear(token) => self.on_clear(node, token),
            Notice::Deposed(_, loss) => {
                match loss {
                    Loss::LeaseExpired => self.counts.leases_over += 1,
                    Loss::LaterClaim(_) => self.counts.later_claims += 1,
                    Loss::Outranked(_) => self.counts.outranked += 1,
                    Loss::Outnumbered(_)
                    | Loss::Refused(_)
                    | Loss::ScansFailing
                    | Loss::Restored => {}
                }
                self.nodes[node].listening = None;
                let owner = self.nodes[node].owner.as_mut().unwrap();
                if matches!(owner.step, Step::Checking(_)) {
                    self.counts.checks_denied += 1;
                }
                owner.draining = true;
            }
            Notice::Resigned(_) => {
                self.counts.resignations += 1;
                self.nodes[node].owner = None;
                self.nodes[node].listening = None;
            }
            Notice::Stopped(_) | Notice::Refused(_) => {
                self.nodes[node].owner = None;
                self.nodes[node].listening = None;
            }
        }
    }

    fn on_elected(&mut self, node: usize, term: Term) {
        self.counts.elections += 1;
        let start = self.nodes[node].start;
        if let Some(before) = self.elected.insert(term, (node, start)) {
            self.violation(&format!("term {term} of node {node} was already held by {before:?}"));
        }
        self.check_elected(node);
        if self.clocks_count_pauses && !self.changes.is_enabled() {
            for other in 0..self.nodes.len() {
                if other != node && self.may_act(other) {
                    let theirs = self.term(other);
                    self.violation(&format!(
                        "{node} elected in {term}, {other} acts in {theirs:?}"
                    ));
                }
            }
        }
        let nothing = Root { term: Term::NONE, commit: 0, id: 0 };
        self.nodes[node].owner = Some(Owner {
            term,
            step: Step::Reading { left: 4, best: None },
            tip: nothing,
            new: nothing,
            out: 0,
            draining: false,
            flushed: true,
            declared: false,
        });
        for part in 0..4 {
            self.submit_owned(node, Op::ReadRoots(part));
        }
    }

    fn submit_owned(&mut self, node: usize, op: Op<'m>) {
        self.nodes[node].owner.as_mut().unwrap().out += 1;
        self.submit(node, op);
    }

    fn on_owner_io(&mut self, node: usize, result: Result<(), IoError>, root: Option<Root>) {
        let may_act = self.may_act(node);
        let now = self.nodes[node].local(self.now);
        let owner = self.nodes[node].owner.as_mut().unwrap();
        owner.out -= 1;
        if owner.draining {
            owner.flushed |= owner.step == Step::Flushing && result.is_ok();
            return;
        }
        if result.is_err() {
            owner.draining = true;
            return;
        }
        match &mut owner.step {
            Step::Reading { left, best } => {
                *best = (*best).max(root);
                *left -= 1;
                if *left == 0 {
                    let best = best.unwrap();
                    self.on_roots_read(node, best);
                }
            }
            Step::Writing if may_act => {
                owner.step = Step::Flushing;
                self.submit_owned(node, Op::Flush);
            }
            Step::Flushing if may_act => {
                owner.flushed = true;
                let owner_root = owner.new.id;
                let token = CheckToken(owner_root as u64);
                owner.step = Step::Checking(token);
                let voter = self.nodes[node].voter.as_mut().unwrap();
                self.changes.on_durable(voter, now, owner_root);
                voter.check_claims(now, token);
            }
            Step::Writing | Step::Flushing => {}
            Step::Proof | Step::Idle { .. } | Step::Checking(_) => unreachable!(),
        }
    }

    fn on_roots_read(&mut self, node: usize, best: Root) {
        let now = self.nodes[node].local(self.now);
        let term = self.nodes[node].owner.as_ref().unwrap().term;
        if best.term >= term {
            self.nodes[node].voter.as_mut().unwrap().outranked(now, best.term);
            return;
        }
        if !self.may_lead_from(node, best) {
            return;
        }
        let history = self.history(best.id);
        let lost = |(by, id): &&(Term, usize)| *by < term && !history.contains(id);
        if let Some((by, id)) = self.answered.iter().find(lost).copied() {
            self.violation(&format!("{term} read roots without answered commit {id} of {by}"));
        }
        let voter = self.nodes[node].voter.as_mut().unwrap();
        if self.confirms && voter.check_root_lost(now, (best.term, CommitNo(best.commit))) {
            self.violation(&format!("{term} misses a commit later than {}", best.commit));
            return;
        }
        self.starts.push((term, best.id));
        let owner = self.nodes[node].owner.as_mut().unwrap();
        owner.tip = best;
        owner.step = Step::Proof;
    }

    fn history(&self, tip: usize) -> BTreeSet<usize> {
        let mut all = BTreeSet::from([tip, 0]);
        let mut id = tip;
        while id != 0 {
            id = self.parents[id];
            all.insert(id);
        }
        all
    }

    fn on_clear(&mut self, node: usize, token: CheckToken) {
        let may_act = self.may_act(node);
        let owner = self.nodes[node].owner.as_mut().unwrap();
        if owner.step != Step::Checking(token) || owner.draining || !may_act {
            return;
        }
        owner.tip = owner.new;
        let (term, id, commit) = (owner.term, owner.new.id, CommitNo(owner.new.commit));
        owner.step = Step::Idle { next: self.now + self.rng.below(self.commit_every_ms * MS * 2) };
        if self.confirms {
            self.nodes[node].voter.as_mut().unwrap().commit_confirmed(commit);
        }
        self.confirm_settings(node, id);
        self.counts.answers += 1;
        if self.clocks_count_pauses
            && let Some((later, _)) = self.answered.iter().find(|(by, _)| *by > term).copied()
        {
            self.violation(&format!("{term} answered after {later} had"));
        }
        for (later, start) in self.starts.clone() {
            if later > term && !self.history(start).contains(&id) {
                self.violation(&format!("{term} answered commit {id}, which {later} had not read"));
            }
        }
        self.answered.push((term, id));
    }

    /// Returns true if no root of an earlier term that shares this term's pair can still land.
    fn is_ring_proven(&self, term: Term) -> bool {
        let early = |cached: &Cached| match &cached.data {
            Data::Root(_, Some(root)) => root.term.round() + RING <= term.round(),
            Data::Root(_, None) | Data::Claim(..) => false,
        };
        !self.nodes.iter().any(|node| node.cache.iter().any(early))
    }

    /// Makes the owner end its term and wait for an I/O that never completes.
    pub(super) fn hang(&mut self, node: usize) {
        self.nodes[node].listening = None;
        let owner = self.nodes[node].owner.as_mut().unwrap();
        (owner.draining, owner.out) = (true, owner.out + 1);
    }

    /// Performs the owner's next action. Returns true if there may be another.
    fn step_owner(&mut self, node: usize) -> bool {
        let may_act = self.may_act(node);
        let it = &mut self.nodes[node];
        let (now, stopping) = (it.local(self.now), it.stopping);
        let Some(owner) = &mut it.owner else {
            if stopping {
                let voter = it.voter.as_mut().unwrap();
                let before = voter.role();
                voter.stop();
                return voter.role() != before;
            }
            return false;
        };
        owner.draining |= stopping;
        if owner.draining {
            let voter = it.voter.as_mut().unwrap();
            voter.step_down(now);
            if owner.out > 0 || owner.declared {
                return false;
            }
            if !owner.flushed {
                owner.step = Step::Flushing;
                self.submit_owned(node, Op::Flush);
                return false;
            }
            owner.declared = true;
            if stopping {
                voter.stop();
            } else {
                voter.resign(now);
            }
            return true;
        }
        if !may_act {
            return false;
        }
        match owner.step {
            Step::Proof => {
                let term = owner.term;
                if self.is_ring_proven(term) {
                    let owner = self.nodes[node].owner.as_mut().unwrap();
                    owner.step = Step::Idle { next: self.now };
                    self.nodes[node].voter.as_mut().unwrap().accepting(endpoint(node));
                    return true;
                }
            }
            Step::Idle { next } if next <= self.now => {
                let id = self.parents.len();
                self.parents.push(owner.tip.id);
                owner.new = Root { term: owner.term, commit: owner.tip.commit + 1, id };
                let pair = (owner.term.round() % RING) as usize;
                let at = 2 * pair + (owner.new.commit % 2) as usize;
                let write = Op::WriteRoot(at, owner.new);
                owner.step = Step::Writing;
                owner.flushed = false;
                self.submit_owned(node, write);
                self.choose_settings(node, id);
            }
            Step::Reading { .. }
            | Step::Idle { .. }
            | Step::Writing
            | Step::Flushing
            | Step::Checking(_) => {}
        }
        false
    }
}

pub(super) fn endpoint(node: usize) -> Endpoint {
    std::net::SocketAddr::from(([127, 0, 0, 1], 9000 + node as u16)).into()
}
