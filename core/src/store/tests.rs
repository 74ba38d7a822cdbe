//! Tests of successive leaders on one disk. Each commits changes, and may pause at any point,
//! resume after its successor has started, crash or lose power. After each event the disk must hold
//! the state of the last confirmed commit, or of a later one.

extern crate std;

mod readers;
mod redundancy;

use super::edits::Edits;
use super::fenced::FencedLeaders;
use super::finalize::{FREE_MIN, RESERVE_MIN};
use super::trees::Trees;
use super::{Store, StoreEvent, TakeoverError};
use crate::arena::Arena;
use crate::arena::tests::region;
use crate::block::{Cache, Chaos, Limits, Pins, RequestId};
use crate::error::{Error, Stop, Wait};
use crate::format::block::{BlockHeader, ExpectedHeader, Magic, open};
use crate::format::btree::{Node, TreeRoot};
use crate::format::extent::Extent;
use crate::format::layout::{FIRST_BLKNO, SUPER_BLKNO, root_blkno, spare_blkno};
use crate::format::records::{FreedKey, LoanKey, Pool, QuarantineKey, extent, list};
use crate::format::root::{RESERVE_EXTENTS, Root, RootBlock};
use crate::format::super_block::tests::identity;
use crate::format::super_block::{Identity, Super, Unverified};
use crate::format::{Block, BlockNo, CommitNo, Term};
use crate::mutant::{Mutant, activate};
use crate::node::More;
use crate::rng::Rng;
use crate::tests::trials;
use outrider_hal::{BlockOp, BlockRequest, BlockResult, Completion, IoError};
use std::collections::{BTreeMap, BTreeSet};
use std::vec;
use std::vec::Vec;
use zerocopy::{FromBytes, IntoBytes};

const BLOCKS: u64 = 1 << 14;
const LIMITS: Limits =
    Limits { frames: 352, dirty: 256, pins: 96, creates: 40, requests: 2, fresh: 64, freed: 256 };
const JOB: RequestId = RequestId { index: 0, generation: 0 };
const REQUEST: RequestId = RequestId { index: 1, generation: 0 };

/// The loans that the leaders have recorded, by number.
type Model = BTreeMap<u16, Vec<Extent>>;

/// A device with a volatile cache.
#[derive(Default)]
struct Disk {
    blocks: BTreeMap<u64, Block>,
    /// The previous contents of the blocks written since the last flush, oldest first.
    unflushed: Vec<(u64, Option<Block>)>,
    /// Blocks that a confirmed commit has lent: a client may have data there.
    lent: BTreeSet<u64>,
    /// Blocks that a reader of an older root relies on.
    read: BTreeSet<u64>,
    /// A block whose next reads are corrupted, and the number of those reads.
    misread: Option<(u64, u32)>,
    /// Blocks whose reads fail until they are written.
    unreadable: BTreeSet<u64>,
    /// Blocks whose writes fail.
    unwritable: BTreeSet<u64>,
}

impl Disk {
    /// A disk with only the super block.
    fn new(is_redundant: bool) -> Disk {
        let volume = Super::new(&Identity { blocks: BLOCKS, ..identity() }).unwrap();
        let volume = if is_redundant { volume } else { volume.without_redundancy() };
        let mut block = Block::ZERO;
        volume.seal(&mut block, SUPER_BLKNO);
        Disk { blocks: BTreeMap::from([(SUPER_BLKNO.0, block)]), ..Disk::default() }
    }

    fn volume(&self) -> Super {
        Unverified::new(&self.blocks[&SUPER_BLKNO.0]).verify(SUPER_BLKNO, BLOCKS).unwrap()
    }

    /// Like `transfer`, but bad blocks fail.
    fn execute(&mut self, op: &mut BlockOp<'static>) -> BlockResult {
        match op {
            BlockOp::Read(at, _) if self.unreadable.contains(&at.0) => Err(IoError::Device),
            BlockOp::Write(at, _) if self.unwritable.contains(&at.0) => Err(IoError::Device),
            BlockOp::Read(..) | BlockOp::Write(..) | BlockOp::Flush | BlockOp::Discard(..) => {
                self.transfer(op);
                Ok(())
            }
        }
    }

    fn transfer(&mut self, op: &mut BlockOp<'static>) {
        match op {
            BlockOp::Read(blkno, block) => {
                block.0 = self.blocks.get(&blkno.0).map_or([0; 4096], |block| block.0);
                if let Some((misread, times @ 1..)) = &mut self.misread
                    && *misread == blkno.0
                {
                    *times -= 1;
                    block.0[1000] ^= 1;
                }
            }
            BlockOp::Write(blkno, block) => {
                assert!(!self.lent.contains(&blkno.0), "{blkno} is written though it is lent");
                assert!(!self.read.contains(&blkno.0), "{blkno} is written though it is read");
                let old = self.blocks.insert(blkno.0, (**block).clone());
                self.unflushed.push((blkno.0, old));
                self.unreadable.remove(&blkno.0);
            }
            BlockOp::Flush => self.unflushed.clear(),
            BlockOp::Discard(..) => unreachable!("nothing is discarded"),
        }
    }

    /// Simulates a power failure: any unflushed write may be lost or torn.
    fn lose_power(&mut self, rng: &mut Rng) {
        for (blkno, old) in std::mem::take(&mut self.unflushed).into_iter().rev() {
            let old = old.unwrap_or(Block::ZERO);
            match rng.below(3) {
                0 => {}
                1 => drop(self.blocks.insert(blkno, old)),
                _ => {
                    let sectors = rng.below(8) as usize * 512;
                    let torn = self.blocks.get_mut(&blkno).unwrap();
                    torn.0[sectors..].copy_from_slice(&old.0[sectors..]);
                }
            }
        }
    }
}

struct Leader {
    store: Store<'static>,
    pins: Pins<'static>,
    queue: Vec<BlockRequest<'static>>,
    term: Term,
    /// The state as of the open commit.
    model: Model,
    /// Whether it learns which earlier leaders are fenced, once it has loaded.
    knows_fenced: bool,
    woken: bool,
}

impl Leader {
    fn new(disk: &Disk, term: Term, chaos: Option<Chaos>) -> Leader {
        let make = |arena: &mut Arena<'static>| {
            let store = Store::carve(arena, &LIMITS, &disk.volume(), JOB).unwrap();
            (store, Pins::carve(arena, &LIMITS).unwrap())
        };
        let mut measure = Arena::measuring();
        drop(make(&mut measure));
        let mut arena = Arena::new(region(measure.bytes_used())).unwrap();
        let (mut store, mut pins) = make(&mut arena);
        store.cache.inject(chaos);
        pins.begin(REQUEST);
        Leader {
            store,
            pins,
            queue: Vec::new(),
            term,
            model: Model::new(),
            knows_fenced: false,
            woken: false,
        }
    }

    /// Submits the store's requests, and completes one of those in flight.
    fn turn(&mut self, disk: &mut Disk, rng: &mut Rng) {
        while let Some(request) = self.store.poll_request() {
            self.queue.push(request);
        }
        if !self.queue.is_empty() {
            let at = rng.below(self.queue.len() as u64) as usize;
            let mut request = self.queue.swap_remove(at);
            let result = disk.execute(&mut request.op);
            let BlockRequest { tag, op } = request;
            self.store.handle_completion(Completion { tag, op, result });
        }
        loop {
            while self.store.poll_wake().is_some() {
                self.woken = true;
            }
            if self.store.step() == More::No {
                break;
            }
        }
    }

    /// Runs a request to its end.
    fn run<T>(
        &mut self,
        disk: &mut Disk,
        rng: &mut Rng,
        mut request: impl FnMut(&mut Trees, &mut Cache<'_>, &mut Pins<'_>) -> Result<T, Stop>,
    ) -> Result<T, Error> {
        for _ in 0..100_000 {
            if self.store.open_commit().is_none() {
                return Err(Error::NotFound);
            }
            let (trees, cache) = (&mut self.store.trees, &mut self.store.cache);
            match request(trees, cache, &mut self.pins) {
                Ok(done) => {
                    self.store.cache.release(&mut self.pins);
                    self.pins.begin(REQUEST);
                    return Ok(done);
                }
                Err(Stop::Fail(error)) => {
                    self.store.cache.release(&mut self.pins);
                    self.pins.begin(REQUEST);
                    return Err(error);
                }
                Err(Stop::Wait(Wait::Commit)) => {
                    // The commit is full: the rig closes it and abandons the request.
                    self.store.cache.release(&mut self.pins);
                    self.pins.begin(REQUEST);
                    self.store.commit();
                    return Err(Error::NoSpace);
                }
                Err(Stop::Wait(Wait::Again)) => {}
                Err(Stop::Wait(Wait::Block(_) | Wait::Frame)) => {
                    while !std::mem::take(&mut self.woken) {
                        self.turn(disk, rng);
                    }
                }
            }
        }
        panic!("the request makes no progress");
    }

    /// The number for a list that is freed in this commit.
    fn next_freed_list(&mut self) -> u32 {
        let lists = self.store.finalizer.lists();
        self.store.finalizer.count_lists(lists + 1);
        lists
    }

    /// Lends an extent: out of the free trees, into the tree of loans.
    fn lend(&mut self, number: u16, blocks: u64, disk: &mut Disk, rng: &mut Rng) {
        let lent = self.run(disk, rng, |trees, cache, pins| {
            if trees.free.free_blocks() < blocks + FREE_MIN {
                return Err(Error::NoSpace.into());
            }
            let Some(whole) = trees.free.find(blocks, cache, pins)? else {
                return Err(Error::NoSpace.into());
            };
            let offset = blocks % 3 * whole.len().saturating_sub(blocks) / 3;
            let start = whole.start().plus(offset);
            let part = Extent::new(start, blocks.min(whole.end().0 - start.0));
            let lent = [part];
            let mut edits = Edits::default();
            edits.take(whole, part);
            edits.insert(loan_key(number), lent.as_bytes());
            edits.make(trees, cache, pins)?;
            Ok(part)
        });
        if let Ok(extent) = lent {
            self.model.insert(number, vec![extent]);
        }
    }

    /// Takes a loan back: out of its tree, onto a list of freed extents.
    fn reclaim(&mut self, number: u16, disk: &mut Disk, rng: &mut Rng) {
        let extents = self.model[&number].clone();
        let Some(commit) = self.store.open_commit() else { return };
        let part = self.next_freed_list();
        let done = self.run(disk, rng, |trees, cache, pins| {
            let mut edits = Edits::default();
            edits.delete(loan_key(number));
            edits.insert(
                FreedKey { commit: commit.0.into(), part: part.into() },
                extents.as_bytes(),
            );
            edits.make(trees, cache, pins)
        });
        if done.is_ok() {
            self.model.remove(&number);
        }
    }

    /// Moves one freed extent into the free trees.
    fn enter_freed(&mut self, disk: &mut Disk, rng: &mut Rng) {
        let _ = self.run(disk, rng, |trees, cache, pins| {
            let Some(item) = trees.freed.first(cache, pins)? else { return Ok(()) };
            let key = *FreedKey::ref_from_bytes(item.key).unwrap();
            let extents = list(item.value).unwrap().to_vec();
            let (last, rest) = extents.split_last().unwrap();
            let mut edits = Edits::default();
            edits.give(*last);
            match rest {
                [] => edits.delete(key),
                rest => edits.replace(key, rest.as_bytes()),
            }
            edits.make(trees, cache, pins)
        });
    }

    /// Frees the quarantined space of this round, whose leader is fenced.
    fn release_quarantine(&mut self, round: u64, disk: &mut Disk, rng: &mut Rng) {
        let Some(commit) = self.store.open_commit() else { return };
        let part = self.next_freed_list();
        let _ = self.run(disk, rng, |trees, cache, pins| {
            let from = QuarantineKey { kind: 1, owner: round.into(), part: 0.into() };
            let Some(item) = trees.quarantine.next(from.as_bytes(), cache, pins)? else {
                return Ok(());
            };
            let key = *QuarantineKey::ref_from_bytes(item.key).unwrap();
            if key.owner.get() != round {
                return Ok(());
            }
            let extents = list(item.value).unwrap().to_vec();
            let mut edits = Edits::default();
            edits.delete(key);
            edits.insert(
                FreedKey { commit: commit.0.into(), part: part.into() },
                extents.as_bytes(),
            );
            edits.make(trees, cache, pins)
        });
    }
}

fn loan_key(number: u16) -> LoanKey {
    LoanKey { client: 7.into(), pool: Pool::Data as u8, part: number.into() }
}

/// The newest root, as any reader finds it.
fn newest_root(disk: &Disk) -> Root {
    let volume = disk.volume();
    let open = |blkno: BlockNo| Root::open_copy(disk.blocks.get(&blkno.0)?, &volume, blkno).ok();
    volume.root_blknos().filter_map(open).max_by_key(Root::rank).expect("a volume has a root")
}

/// A visitor of each item of a tree.
type Visit<'a> = dyn FnMut(&mut BlockOwners, &[u8], &[u8]) + 'a;

/// The owner of each block, found by a walk over the whole volume.
struct BlockOwners {
    volume: Super,
    owners: Vec<Option<&'static str>>,
    loans: Model,
}

impl BlockOwners {
    fn add(&mut self, extent: Extent, owner: &'static str) {
        assert!(extent.is_inside(BLOCKS), "{owner}: {extent:?}");
        for blkno in extent.start().0..extent.end().0 {
            if let Some(other) = self.owners[blkno as usize].replace(owner) {
                panic!("block {blkno} belongs to {other} and to {owner}");
            }
        }
    }

    fn tree(&mut self, disk: &Disk, at: &TreeRoot, owner: &'static str, each: &mut Visit<'_>) {
        if at.height == 0 {
            return;
        }
        let blkno = at.node.blkno();
        let block = &disk.blocks.get(&blkno.0).expect("a referenced node was written");
        let volume = self.volume.volume();
        for blkno in (0..volume.node_blocks()).map(|copy| blkno.plus(copy)) {
            let copy = disk.blocks.get(&blkno.0).expect("each copy was written");
            let promise = ExpectedHeader { magic: Magic::Btree, blkno, seq: Some(at.node.seq()) };
            open(copy, &volume, &promise).expect("a node");
            assert!(copy.0[size_of::<BlockHeader>()..] == block.0[size_of::<BlockHeader>()..]);
        }
        crate::format::btree::parse(block).expect("a sane node");
        self.add(Extent::new(blkno, volume.node_blocks()), owner);
        let node = Node::new(block);
        assert_eq!(node.level() + 1, at.height);
        for index in 0..node.count() {
            if node.level() > 0 {
                let child =
                    TreeRoot { node: node.child(index), height: at.height - 1, reserved: [0; 7] };
                self.tree(disk, &child, owner, each);
            } else {
                let (key, value) = node.item(index);
                each(self, key, value);
            }
        }
    }
}

/// Asserts that every block of the volume has exactly one owner. Returns the loans.
fn check_block_owners(disk: &Disk, root: &RootBlock) -> Model {
    let (volume, owners) = (disk.volume(), vec![None; BLOCKS as usize]);
    let mut block_owners = BlockOwners { volume, owners, loans: Model::new() };
    if let Some(ring) = volume.mirror_ring() {
        block_owners.add(ring, "mirror ring");
    }
    let mut by_length = BTreeSet::new();
    let mut by_block = BTreeSet::new();
    block_owners.tree(disk, &root.free_by_block, "node", &mut |block_owners, key, value| {
        let free = extent(
            crate::format::records::BlockKey::ref_from_bytes(key).unwrap().last,
            crate::format::records::Length::ref_from_bytes(value).unwrap(),
            BLOCKS,
        );
        let free = free.unwrap();
        block_owners.add(free, "free");
        by_block.insert((free.start(), free.len()));
    });
    block_owners.tree(disk, &root.free_by_length, "node", &mut |_, key, _| {
        let key = crate::format::records::LengthKey::ref_from_bytes(key).unwrap();
        let free = key.extent(BLOCKS).unwrap();
        by_length.insert((free.start(), free.len()));
    });
    assert_eq!(by_block, by_length);
    let sum: u64 = by_block.iter().map(|free| free.1).sum();
    assert_eq!(sum, root.free_blocks.get());
    block_owners.tree(disk, &root.clients, "node", &mut |_, _, _| {});
    block_owners.tree(disk, &root.loans, "node", &mut |block_owners, key, value| {
        let key = LoanKey::ref_from_bytes(key).unwrap();
        let extents = list(value).unwrap();
        extents.iter().for_each(|extent| block_owners.add(*extent, "loan"));
        block_owners.loans.insert(key.part.get(), extents.to_vec());
    });
    for tree in [&root.freed, &root.quarantine] {
        block_owners.tree(disk, tree, "node", &mut |block_owners, _, value| {
            let extents = list(value).unwrap();
            extents.iter().for_each(|extent| block_owners.add(*extent, "waiting"));
        });
    }
    for start in root.takeover.iter().filter(|start| start.get() != 0) {
        let blocks = crate::format::root::takeover_blocks(&volume.volume());
        block_owners.add(Extent::new(BlockNo(start.get()), blocks), "takeover reserve");
    }
    for extent in root.reserve.iter().filter(|extent| !extent.is_empty()) {
        block_owners.add(*extent, "commit reserve");
    }
    let mut all = FIRST_BLKNO.0 as usize..spare_blkno(BLOCKS).0 as usize;
    let leaked = all.find(|blkno| block_owners.owners[*blkno].is_none());
    assert_eq!(leaked, None, "a block has leaked");
    block_owners.loans
}

#[derive(Debug, Default)]
struct Counts {
    commits: u64,
    confirmed: u64,
    deposed: u64,
    crashes: u64,
    pauses: u64,
    power_failures: u64,
    late_writes: u64,
    takeovers: u64,
    refused: u64,
}

struct World {
    disk: Disk,
    rng: Rng,
    /// The most recently elected leader.
    leader: Option<Leader>,
    /// Leaders that have a successor, but still run.
    paused: Vec<Leader>,
    /// Requests of crashed nodes that may still reach the disk.
    stray: Vec<(u64, BlockRequest<'static>)>,
    /// Highest round claimed.
    claimed: u64,
    /// The state of each commit, recorded before its root is written.
    states: BTreeMap<(Term, CommitNo), Model>,
    confirmed: (Term, CommitNo),
    counts: Counts,
    mutant: Option<RigMutant>,
}

impl World {
    /// A new volume, which has redundancy if the seed is odd.
    fn new(seed: u64) -> World {
        World::on(Disk::new(seed % 2 == 1), seed)
    }

    fn on(disk: Disk, seed: u64) -> World {
        let mut world = World {
            disk,
            rng: Rng::new(seed),
            leader: None,
            paused: Vec::new(),
            stray: Vec::new(),
            claimed: 0,
            states: BTreeMap::new(),
            confirmed: (Term::NONE, CommitNo(0)),
            counts: Counts::default(),
            mutant: None,
        };
        let mut maker = Leader::new(&world.disk, Term::NONE, None);
        maker.store.format();
        world.states.insert((Term::NONE, CommitNo(1)), Model::new());
        let mut asked = false;
        loop {
            maker.turn(&mut world.disk, &mut world.rng);
            if !asked && maker.store.open_commit() == Some(CommitNo(1)) {
                maker.store.commit();
                asked = true;
            }
            if let Some(event) = maker.store.poll_event() {
                assert_eq!(event, StoreEvent::Durable(CommitNo(1)));
                break;
            }
        }
        world.confirmed = (Term::NONE, CommitNo(1));
        world.check();
        world
    }

    fn check(&self) {
        let root = newest_root(&self.disk);
        assert!(root.rank() >= self.confirmed, "a confirmed commit is lost");
        let loans = check_block_owners(&self.disk, root.fields());
        assert_eq!(Some(&loans), self.states.get(&root.rank()), "at {:?}", root.rank());
    }

    fn elect(&mut self) {
        self.claimed += 1;
        let term = Term::new(self.claimed, self.rng.below(7) as u8);
        let chaos = self.rng.one_in(2).then(|| Chaos::new(self.rng.number(), 6));
        let mut leader = Leader::new(&self.disk, term, chaos);
        // Two leaders in three learn which earlier leaders are fenced.
        leader.store.load();
        leader.knows_fenced = !self.rng.one_in(3);
        self.leader = Some(leader);
        self.counts.takeovers += 1;
    }

    fn is_fenced(&self, round: u64) -> bool {
        !self.paused.iter().chain(&self.leader).any(|leader| leader.term.round() == round)
            && !self.stray.iter().any(|(owner, _)| *owner == round)
    }

    /// The fenced leaders according to the quorum area, which has seven slots.
    fn fenced(&self) -> FencedLeaders {
        let leaders = self.paused.iter().chain(&self.leader).map(|leader| leader.term.round());
        let acting: BTreeSet<u64> =
            leaders.chain(self.stray.iter().map(|(owner, _)| *owner)).collect();
        FencedLeaders::all_but(acting)
    }

    /// Steps a leader. Returns false if it no longer leads.
    fn act(&mut self, leader: &mut Leader) -> bool {
        leader.turn(&mut self.disk, &mut self.rng);
        match leader.store.poll_event() {
            Some(StoreEvent::Loaded) => {
                let root = leader.store.root().unwrap();
                leader.model = self.states[&root.rank()].clone();
                let fenced = if leader.knows_fenced { self.fenced() } else { FencedLeaders::NONE };
                let next = (leader.term, root.commit().next());
                match leader.store.take_over(leader.term, &fenced) {
                    Ok(()) => drop(self.states.insert(next, leader.model.clone())),
                    Err(TakeoverError::Round | TakeoverError::Late) => {
                        self.counts.refused += 1;
                        return false;
                    }
                }
            }
            Some(StoreEvent::Durable(commit)) => {
                self.counts.commits += 1;
                let checks_claims = self.mutant != Some(RigMutant::AnswerBeforeClaimCheck);
                if checks_claims && self.claimed > leader.term.round() {
                    self.counts.deposed += 1;
                    return false;
                }
                self.counts.confirmed += 1;
                self.confirmed = self.confirmed.max((leader.term, commit));
                leader.store.confirm(commit);
                self.disk.lent.clear();
                for extent in self.states[&(leader.term, commit)].values().flatten() {
                    self.disk.lent.extend(extent.start().0..extent.end().0);
                }
                self.check();
            }
            Some(StoreEvent::Refused(_)) => {
                self.counts.refused += 1;
                return false;
            }
            Some(StoreEvent::Failed(error)) => {
                // A leader's blocks may change unexpectedly only if it has a successor.
                assert!(
                    self.claimed > leader.term.round(),
                    "{}: {error:?} {:?}",
                    leader.term,
                    leader.store,
                );
                self.counts.deposed += 1;
                return false;
            }
            None => {}
        }
        self.request(leader);
        true
    }

    fn request(&mut self, leader: &mut Leader) {
        let Some(commit) = leader.store.open_commit() else { return };
        let (disk, rng) = (&mut self.disk, &mut self.rng);
        let number = rng.below(400) as u16;
        match rng.below(8) {
            0..=2 if leader.model.contains_key(&number) => leader.reclaim(number, disk, rng),
            0..=2 => {
                let blocks = 1 + rng.below(90);
                leader.lend(number, blocks, disk, rng);
            }
            3 | 6 => leader.enter_freed(disk, rng),
            4 if self.claimed > 1 => {
                let round = 1 + self.rng.below(self.claimed - 1);
                let later = round > leader.term.round();
                let unproven = self.mutant == Some(RigMutant::QuarantineEndsUnfenced);
                let proven = unproven || self.is_fenced(round);
                if !later && proven && round != leader.term.round() {
                    leader.release_quarantine(round, &mut self.disk, &mut self.rng);
                }
            }
            5 => leader.store.commit(),
            _ => {}
        }
        if leader.store.is_commit_wanted() {
            leader.store.commit();
        }
        if leader.store.open_commit() == Some(commit) {
            self.states.insert((leader.term, commit), leader.model.clone());
        }
    }

    fn step(&mut self) {
        match self.leader.take() {
            None => self.elect(),
            Some(mut leader) => {
                if self.act(&mut leader) {
                    self.leader = Some(leader);
                } else {
                    self.crash(leader);
                }
            }
        }
        if !self.paused.is_empty() && self.rng.one_in(32) {
            let at = self.rng.below(self.paused.len() as u64) as usize;
            let mut leader = self.paused.swap_remove(at);
            if self.act(&mut leader) {
                self.paused.push(leader);
            } else {
                self.crash(leader);
            }
        }
        if !self.stray.is_empty() && self.rng.one_in(200) {
            let at = self.rng.below(self.stray.len() as u64) as usize;
            let (_, mut request) = self.stray.swap_remove(at);
            self.disk.transfer(&mut request.op);
            self.counts.late_writes += 1;
        }
        match self.rng.below(2000) {
            0 | 1 if self.paused.len() < 3 => {
                self.paused.extend(self.leader.take());
                self.counts.pauses += 1;
            }
            2 | 3 => {
                if let Some(leader) = self.leader.take() {
                    self.crash(leader);
                }
                self.check();
            }
            4 => {
                // A power failure of the device also ends the leaders that are paused on other
                // hosts.
                self.leader = None;
                self.paused.clear();
                self.stray.clear();
                self.disk.lose_power(&mut self.rng);
                self.counts.power_failures += 1;
                self.check();
            }
            _ => {}
        }
    }

    /// Crashes a node. Its submitted writes may still arrive, in any order, or never.
    fn crash(&mut self, leader: Leader) {
        self.counts.crashes += 1;
        let round = leader.term.round();
        for request in leader.queue {
            if matches!(request.op, BlockOp::Write(..)) && self.rng.one_in(2) {
                self.stray.push((round, request));
            }
        }
    }
}

/// Mutants of the store's caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RigMutant {
    /// Commits are confirmed without a claim check.
    AnswerBeforeClaimCheck,
    /// Quarantined space is used although its owner may still write.
    QuarantineEndsUnfenced,
}

fn run(seed: u64, steps: u32, mutant: Option<RigMutant>, total: &mut Counts) {
    let mut world = World::new(seed);
    world.mutant = mutant;
    for _ in 0..steps {
        world.step();
    }
    let counts = &world.counts;
    total.commits += counts.commits;
    total.confirmed += counts.confirmed;
    total.deposed += counts.deposed;
    total.crashes += counts.crashes;
    total.pauses += counts.pauses;
    total.power_failures += counts.power_failures;
    total.late_writes += counts.late_writes;
    total.takeovers += counts.takeovers;
    total.refused += counts.refused;
}

#[test]
fn no_confirmed_commit_is_lost_and_no_block_has_two_owners() {
    let mut total = Counts::default();
    for seed in 0..u64::from(trials(12)) {
        run(seed, 6000, None, &mut total);
    }
    std::println!("{total:?}");
    assert!(total.confirmed > 1000 && total.deposed > 10 && total.power_failures > 10);
    assert!(total.late_writes > 10);
}

/// A leader of this round, which has loaded the newest root.
fn loaded(round: u64, disk: &mut Disk, rng: &mut Rng) -> Leader {
    let mut leader = Leader::new(disk, Term::new(round, 0), None);
    leader.store.load();
    while leader.store.poll_event() != Some(StoreEvent::Loaded) {
        leader.turn(disk, rng);
    }
    leader
}

/// Drives a takeover to the end of its first commit.
fn first_commit(leader: &mut Leader, disk: &mut Disk, rng: &mut Rng) -> CommitNo {
    loop {
        leader.turn(disk, rng);
        match leader.store.poll_event() {
            Some(StoreEvent::Durable(commit)) => return commit,
            Some(event) => panic!("{event:?}"),
            None => {}
        }
    }
}

/// A read may corrupt a block that is valid on the disk. A block that is always invalid is a torn
/// root.
#[test]
fn newest_root_is_found_despite_transient_read_corruption() {
    let mut world = World::new(8);
    let (disk, rng) = (&mut world.disk, &mut world.rng);
    let mut first = loaded(1, disk, rng);
    first.store.take_over(Term::new(1, 0), &FencedLeaders::NONE).unwrap();
    first_commit(&mut first, disk, rng);
    let newest = newest_root(disk).rank();
    for (times, is_found) in [(0, true), (1, true), (2, true), (3, false)] {
        disk.misread = Some((root_blkno(newest.0, newest.1).0, times));
        let second = loaded(2, disk, rng);
        assert_eq!(second.store.root().unwrap().rank() == newest, is_found, "{times}");
        assert_eq!(disk.misread.unwrap().1, 0);
    }
}

#[test]
fn takeover_succeeds_after_any_number_of_failed_rounds() {
    let mut world = World::new(5);
    let (disk, rng) = (&mut world.disk, &mut world.rng);
    let mut first = loaded(1, disk, rng);
    first.store.take_over(Term::new(1, 0), &FencedLeaders::NONE).unwrap();
    first_commit(&mut first, disk, rng);
    // Each of these ends before its first commit is durable.
    for round in 2..=60 {
        let mut leader = loaded(round, disk, rng);
        let taken = leader.store.take_over(Term::new(round, 0), &FencedLeaders::NONE);
        assert_eq!(taken.is_ok(), round <= 32, "round {round}");
        (0..3).for_each(|_| leader.turn(disk, rng));
    }
    // Round 40 had no reserve of its own, so it may have written that of any fenced round. Round 29
    // shares our pair of the ring, and round 1 wrote the root.
    let term = Term::new(61, 0);
    for (acting, expected) in
        [(&[40][..], Err(TakeoverError::Round)), (&[1, 7, 13], Ok(())), (&[], Ok(()))]
    {
        let mut disk = Disk { blocks: disk.blocks.clone(), ..Disk::default() };
        let mut leader = loaded(61, &mut disk, rng);
        let fenced = FencedLeaders::all_but(acting.iter().copied());
        assert_eq!(leader.store.take_over(term, &fenced), expected, "{acting:?}");
        if expected.is_ok() {
            let commit = first_commit(&mut leader, &mut disk, rng);
            let root = newest_root(&disk);
            assert_eq!(root.rank(), (term, commit));
            assert!((62..62 + 31).all(|round| root.takeover(round).is_some()));
            check_block_owners(&disk, root.fields());
        }
    }
    let mut leader = loaded(61, disk, rng);
    leader.store.take_over(term, &FencedLeaders::all_but([29])).unwrap();
    let refused = std::iter::repeat_with(|| {
        leader.turn(disk, rng);
        leader.store.poll_event()
    });
    let refused = refused.take(1000).flatten().next();
    assert_eq!(refused, Some(StoreEvent::Refused(TakeoverError::Round)));
}

/// The nodes that the commit reserve has room for.
fn reserved(leader: &Leader) -> u64 {
    let blocks: u64 = leader.store.root().unwrap().reserve().iter().map(Extent::len).sum();
    blocks / leader.store.volume.volume().node_blocks()
}

/// Leaders crash in succession until their quarantined reserves use up all space. Once they are
/// known to be fenced, the last leader recovers that space without running a request.
#[test]
fn quarantine_of_fenced_leaders_refills_reserve() {
    refill_from_quarantine(World::new(6));
    refill_from_quarantine(World::new(7));
}

fn refill_from_quarantine(mut world: World) {
    let (disk, rng) = (&mut world.disk, &mut world.rng);
    let mut round = 0;
    let mut leader = loop {
        round += 1;
        let mut leader = loaded(round, disk, rng);
        leader.store.take_over(Term::new(round, 0), &FencedLeaders::NONE).unwrap();
        let commit = first_commit(&mut leader, disk, rng);
        leader.store.confirm(commit);
        if reserved(&leader) < RESERVE_MIN {
            break leader;
        }
    };
    assert!(!leader.store.is_commit_wanted(), "nothing is free");
    leader.store.set_fenced_leaders(FencedLeaders::NONE);
    assert!(!leader.store.is_commit_wanted(), "nothing is known");
    leader.store.set_fenced_leaders(FencedLeaders::all_but([round - 1]));
    while reserved(&leader) < RESERVE_MIN {
        assert!(leader.store.is_commit_wanted(), "{} blocks", reserved(&leader));
        leader.store.commit();
        let commit = first_commit(&mut leader, disk, rng);
        leader.store.confirm(commit);
    }
    check_block_owners(disk, newest_root(disk).fields());
}

/// Nodes that are created and deleted within a commit leave more single blocks than a root can
/// name, with live nodes between them.
#[test]
fn nodes_freed_within_commit_are_spilled() {
    spill_returned_nodes(World::new(8));
    spill_returned_nodes(World::new(9));
}

fn spill_returned_nodes(mut world: World) {
    let (disk, rng) = (&mut world.disk, &mut world.rng);
    let mut leader = loaded(1, disk, rng);
    leader.store.take_over(Term::new(1, 0), &FencedLeaders::NONE).unwrap();
    let commit = first_commit(&mut leader, disk, rng);
    leader.store.confirm(commit);
    let value = [0; 896];
    let mut count = 0;
    let full = loop {
        let put = leader.run(disk, rng, |trees, cache, pins| {
            let key = loan_key(count);
            let mut plan = cache.plan();
            for tree in [&trees.loans, &trees.clients] {
                tree.plan_insert(key.as_bytes(), value.len(), &mut plan, cache, pins)?;
            }
            let mut update = cache.reserve(&plan, pins)?;
            for tree in [&mut trees.loans, &mut trees.clients] {
                tree.put(key.as_bytes(), &value, &mut update, cache);
            }
            Ok(())
        });
        match put {
            Ok(()) => count += 1,
            Err(full) => break full,
        }
    };
    assert_eq!(full, Error::NoSpace);
    for number in 0..count {
        let deleted = leader.run(disk, rng, |trees, cache, pins| {
            let key = loan_key(number);
            let mut plan = cache.plan();
            trees.loans.plan_delete(key.as_bytes(), &mut plan, cache, pins)?;
            let mut update = cache.reserve(&plan, pins)?;
            trees.loans.delete(key.as_bytes(), &mut update, cache);
            Ok(())
        });
        deleted.unwrap();
    }
    assert!(leader.store.cache.space().returned() > RESERVE_EXTENTS);
    leader.store.commit();
    first_commit(&mut leader, disk, rng);
    check_block_owners(disk, newest_root(disk).fields());
}

/// Runs until the root of the next commit is submitted. Returns that write without executing it.
fn root_write(leader: &mut Leader, disk: &mut Disk, rng: &mut Rng) -> (BlockNo, Block) {
    leader.store.commit();
    loop {
        while let Some(request) = leader.store.poll_request() {
            match request.op {
                BlockOp::Write(blkno, block) if blkno < FIRST_BLKNO => {
                    return (blkno, block.clone());
                }
                BlockOp::Read(..) | BlockOp::Write(..) | BlockOp::Flush | BlockOp::Discard(..) => {
                    leader.queue.push(request);
                }
            }
        }
        leader.turn(disk, rng);
    }
}

#[test]
fn root_write_delayed_by_ring_turns_destroys_nothing() {
    let mut world = World::new(6);
    let (disk, rng) = (&mut world.disk, &mut world.rng);
    let mut first = loaded(1, disk, rng);
    first.store.take_over(Term::new(1, 0), &FencedLeaders::NONE).unwrap();
    let commit = first_commit(&mut first, disk, rng);
    first.store.confirm(commit);
    let (blkno, late) = root_write(&mut first, disk, rng);
    // The first leader stays paused during all these rounds. One of them cannot read a quorum
    // block.
    for round in 2..=98 {
        let term = Term::new(round, 0);
        let fenced = if round == 65 { FencedLeaders::NONE } else { FencedLeaders::all_but([1]) };
        let mut leader = loaded(round, disk, rng);
        leader.store.take_over(term, &fenced).unwrap();
        let mut commits = 0;
        while commits < 2 {
            leader.turn(disk, rng);
            match leader.store.poll_event() {
                Some(StoreEvent::Durable(commit)) => {
                    let mut later = Disk { blocks: disk.blocks.clone(), ..Disk::default() };
                    later.blocks.insert(blkno.0, late.clone());
                    assert_eq!(newest_root(&later).rank(), (term, commit), "a root is lost");
                    leader.store.confirm(commit);
                    (0..40).for_each(|_| leader.enter_freed(disk, rng));
                    leader.store.commit();
                    commits += 1;
                }
                Some(StoreEvent::Refused(TakeoverError::Round)) => break,
                Some(event) => panic!("{round}: {event:?}"),
                None => {}
            }
        }
        assert_eq!(commits == 0, round % 32 == 1, "round {round}");
    }
}

#[test]
fn allocator_finds_best_fit_or_longest_extent() {
    let mut world = World::new(7);
    let (disk, rng) = (&mut world.disk, &mut world.rng);
    let mut leader = loaded(1, disk, rng);
    leader.store.take_over(Term::new(1, 0), &FencedLeaders::NONE).unwrap();
    let (mut shorter, mut longer) = (0, 0);
    for number in 0..300 {
        let blocks = 1 + rng.below(300);
        leader.lend(number, blocks, disk, rng);
        leader.turn(disk, rng);
        if let Some(StoreEvent::Durable(commit)) = leader.store.poll_event() {
            leader.store.confirm(commit);
        }
        let wanted = 1 + rng.below(6000);
        let seen = leader.run(disk, rng, |trees, cache, pins| {
            let (mut all, mut from) = (Vec::new(), FIRST_BLKNO);
            while let Some(free) = trees.free.find_at(from, cache, pins)? {
                all.push(free);
                from = free.end();
            }
            Ok((all, trees.free.find(wanted, cache, pins)?))
        });
        let Ok((all, found)) = seen else { continue };
        let lens = || all.iter().map(Extent::len);
        let expected = lens().filter(|len| *len >= wanted).min().or(lens().max());
        assert_eq!(found.map(|found| found.len()), expected, "{wanted} of {all:?}");
        assert!(found.is_none_or(|found| all.contains(&found)));
        let short = found.is_some_and(|found| found.len() < wanted);
        (shorter, longer) = (shorter + u32::from(short), longer + u32::from(!short));
    }
    assert!(shorter > 20 && longer > 20, "{shorter} {longer}");
}

/// Asserts that the random test catches a mutant of the store or of its caller. The search begins
/// shortly before a seed that is known to catch it.
fn caught(name: &str, core: Option<Mutant>, rig: Option<RigMutant>, from: u64) {
    for seed in from..from + 60 {
        let outcome = std::panic::catch_unwind(|| {
            activate(core);
            run(seed, 6000, rig, &mut Counts::default());
        });
        activate(None);
        if outcome.is_err() {
            std::println!("{name}: caught by seed {seed}");
            return;
        }
    }
    panic!("{name} was not caught");
}

#[test]
fn shared_roots_caught() {
    caught("shared roots", Some(Mutant::SharedRoots), None, 18);
}

#[test]
fn root_before_flush_caught() {
    caught("root before flush", Some(Mutant::RootBeforeFlush), None, 7);
}

#[test]
fn takeover_outside_reserve_caught() {
    caught("takeover outside its reserve", Some(Mutant::TakeoverOutsideReserve), None, 0);
}

#[test]
fn unquarantined_reserve_caught() {
    caught("reserve not quarantined", Some(Mutant::ReserveNotQuarantined), None, 0);
}

#[test]
fn missing_commit_reserve_caught() {
    caught("no commit reserve", Some(Mutant::NoCommitReserve), None, 0);
}

#[test]
fn answer_before_claim_check_caught() {
    caught("answer before the claim check", None, Some(RigMutant::AnswerBeforeClaimCheck), 0);
}

#[test]
fn quarantine_ending_unfenced_caught() {
    caught("quarantine ends unfenced", None, Some(RigMutant::QuarantineEndsUnfenced), 0);
}
