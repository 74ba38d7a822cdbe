//! Three voters, one of which is the metadata server, and minimal mounts that speak the wire
//! protocol directly.
//!
//! Each mount greets, borrows space, writes and flushes its runs, and commits them in numbered
//! transactions that also free some of its earlier data. The server compacts a few runs at a time,
//! so that a short simulation has many compactions. After several transactions the mount sends its
//! farewell and returns as a new client. Leadership moves as the servers crash, pause and restart.
//!
//! # Invariants
//!
//! * A request is logged before it is sent, and is resent unchanged. The checker thus knows the
//!   contents of each request number even if the mount crashes.
//!
//! A crashed voter has no late writes, because starting a voter requires that its predecessor's I/O
//! has ended. A paused voter does have them.

pub mod checker;
mod compact;
mod locking;
pub mod merge;
pub mod reading;

pub(in crate::scenario) use compact::CompactionBehaviour;

use crate::check::compaction::{
    BEGUN, COMPLETED, CompactionChecker, DROPPED, EVICTED, LATE, LOST, REFUSED, REJECTED, UNKNOWN,
};
use crate::check::leaders::LeaderChecker;
use crate::cluster::Builder;
use crate::cluster::volume::identity;
use crate::scenario::leader_link::LeaderConnection;
use crate::scenario::server::checker::{Log, ServerChecker};
use crate::scenario::{Scenario, features};
use crate::sim::disk_image::DiskImage;
use crate::sim::faults::{Fault, FaultSet};
use crate::sim::node::{Boot, Guest, Program};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::world::World;
use compact::Compacting;
use locking::Locking;
use merge::{BuiltRun, RUN_BLOCKS, RunMaker};
use outrider_core::arena::{Arena, REGION_ALIGN};
use outrider_core::block::{Limits, RequestId};
use outrider_core::format::features::INCOMPAT_REDUNDANCY;
use outrider_core::format::layout::{QUORUM_BLKNO, SUPER_BLKNO, spare_blkno};
use outrider_core::format::quorum::{BootId, HostId as QuorumHost, Slot, emit_blank};
use outrider_core::format::records::Pool;
use outrider_core::format::super_block::{ClusterLimits, Identity as Volume, Super};
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{
    ClientAnswer, ClientRequest, LoanPurpose, LoanRequest, Outcome, PoolPart, PoolPartRecord,
    PoolParts, RETURNED_MAX, RunRecord, ServerAnswer, ServerRequest, Transaction,
};
use outrider_core::format::wire::{ErrorCode, Kind};
use outrider_core::format::{ClientId, CommitNo, Seq, Term};
use outrider_core::lock::{LockName, Mode};
use outrider_core::net::{
    BufferLimits, ClientSessionEvent, ClientSessionLimits, Incoming, SessionLimits,
};
use outrider_core::node::{Action, Event, More, Node};
use outrider_core::server::{ServerLimits, ServerTiming};
use outrider_core::store::{Store, StoreEvent};
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Instant, StreamId, Tag};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::mem::MaybeUninit;
use std::rc::Rc;
use std::time::Duration;

/// Blocks of the volume.
pub const BLOCKS: u64 = 1 << 14;
/// Servers; the mounts come after them.
pub const SERVERS: u16 = 3;
/// Mounts.
pub const MOUNTS: u16 = 3;
/// The most client records at once. A mount that crashes leaves its record.
const CLIENTS: u16 = 200;
/// Transactions before a farewell.
const TRANSACTIONS: u64 = 12;
/// Farewells that each mount must complete after faults have stopped.
pub const FAREWELLS: u64 = 2;

/// Locks that each must have been granted after it booted last.
pub const GRANTS: u64 = 30;

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "server",
    required_faults,
    required_work: &[BEGUN, COMPLETED, LOST, EVICTED, DROPPED, REFUSED, REJECTED, LATE, UNKNOWN],
    goals: &[
        ("commits confirmed", 100_000),
        ("crashes", 10_000),
        ("evictions begun", 1_000),
        ("wake-ups with queued I/O", 1_000),
    ],
    fault_goal: None,
    world,
    faulty: MINUTE,
    settles_within: MINUTE.saturating_mul(4),
};

fn required_faults() -> FaultSet {
    FaultSet::harmless()
}

/// The volume, as mkfs makes it.
#[must_use]
pub fn volume() -> Super {
    volume_of(ClusterLimits::standard())
}

/// The volume with the features that the seed draws.
pub(super) fn volume_for(seed: u64) -> Super {
    let features = features::draw(seed);
    let volume = volume().with_features(features);
    if features & INCOMPAT_REDUNDANCY == 0 { volume.without_redundancy() } else { volume }
}

/// The volume with these cluster limits.
pub(super) fn volume_of(limits: ClusterLimits) -> Super {
    Super::new(&Volume { limits, ..identity(SERVERS, BLOCKS) }).expect("a sane volume")
}

fn world(seed: u64) -> World {
    let volume = volume_for(seed);
    let setting = Setting { volume, ..Setting::ordinary(CompactionBehaviour::Any) };
    populate(Builder::new(seed).random_faults(required_faults()), &setting).0
}

/// The same hosts without random faults. The given faults occur at every opportunity, and mounts
/// run every compaction that they are assigned.
#[must_use]
pub fn quiet(seed: u64, faults: &[Fault]) -> World {
    quiet_with(seed, faults, CompactionBehaviour::Good)
}

/// As [`quiet`], with mounts that accept compactions and never report a result.
#[must_use]
pub fn with_silent_compactors(seed: u64) -> World {
    quiet_with(seed, &[], CompactionBehaviour::Silent)
}

/// As [`quiet`], with mounts that accept no compactions, so the servers compact locally.
#[must_use]
pub fn without_remote_compaction(seed: u64) -> World {
    quiet_with(seed, &[], CompactionBehaviour::Idle)
}

fn quiet_with(seed: u64, faults: &[Fault], compaction_behaviour: CompactionBehaviour) -> World {
    populate(Builder::new(seed).certain_faults(faults), &Setting::ordinary(compaction_behaviour)).0
}

/// Parameters of a world with these hosts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting {
    pub(super) volume: Super,
    pub(super) behaviour: CompactionBehaviour,
    pub(super) mounts: u16,
    /// The most client records at once.
    pub(super) clients: u16,
    /// A mount that is unresponsive for this long is evicted.
    pub(super) recovery: Duration,
    /// How long the locks of an evicted client are retained.
    pub(super) io_lifetime: Duration,
    /// Whether mounts send their machine id. They never send a new boot id, because I/O from before
    /// a reboot may land after it.
    pub(super) sends_machine_id: bool,
    /// Delay between a mount's steps.
    pub(super) rest: Duration,
    /// Data blocks of a transaction at the most.
    pub(super) data_blocks: u64,
}

impl Setting {
    fn ordinary(behaviour: CompactionBehaviour) -> Setting {
        Setting {
            volume: volume(),
            behaviour,
            mounts: MOUNTS,
            clients: CLIENTS,
            recovery: SECOND * 12,
            io_lifetime: SECOND * 5,
            sends_machine_id: false,
            rest: MILLI * 20,
            data_blocks: 40,
        }
    }

    /// A mount's lease duration.
    fn lease(&self) -> Duration {
        self.recovery * 7 / 12
    }
}

/// Adds the hosts and the checkers. Also returns the log of the mounts' requests.
pub(super) fn populate(cluster: Builder<'_>, setting: &Setting) -> (World, Rc<RefCell<Log>>) {
    let log = Rc::new(RefCell::new(Log::of_lease(setting.lease())));
    let Setting { volume, recovery, io_lifetime, .. } = *setting;
    let timing =
        ServerTiming { recovery, io_lifetime, courtesy: Duration::ZERO, ..ServerTiming::NORMAL };
    let limits = limits(setting.clients);
    let cluster = cluster.on((formatted(&volume), volume)).servers(SERVERS);
    let mut world =
        cluster.each_server(move |it| (it.limits, it.timing) = (limits, timing)).build().world;
    for _ in 0..setting.mounts {
        world.add_host("mount", ProtocolClientProgram { log: Rc::clone(&log), setting: *setting });
    }
    world.add_checker(ServerChecker::new(volume, Rc::clone(&log)));
    world.add_checker(CompactionChecker::default());
    world.add_checker(LeaderChecker::new(volume));
    (world, log)
}

/// A device with an empty volume.
pub(super) fn formatted(volume: &Super) -> DiskImage {
    let mut image = DiskImage::new(BLOCKS);
    for blkno in [SUPER_BLKNO, spare_blkno(BLOCKS)] {
        let mut block = Block::ZERO;
        volume.seal(&mut block, blkno);
        image.write(blkno.0, Rc::new(block));
    }
    for slot in Slot::ALL {
        let mut block = Block::ZERO;
        emit_blank(&mut block, &volume.volume(), QUORUM_BLKNO, slot);
        image.write(slot.blkno(QUORUM_BLKNO).0, Rc::new(block));
    }
    let limits = Limits { requests: 1, ..ServerLimits::for_clients(1).cache };
    let job = RequestId { index: 0, generation: 0 };
    let mut measure = Arena::measuring();
    drop(Store::carve(&mut measure, &limits, volume, job));
    let mut region = vec![MaybeUninit::uninit(); measure.bytes_used() + REGION_ALIGN];
    let pad = region.as_ptr().align_offset(REGION_ALIGN);
    let mut arena = Arena::new(&mut region[pad..]).expect("aligned");
    let mut store = Store::carve(&mut arena, &limits, volume, job).expect("measured");
    store.format();
    let mut asked = false;
    loop {
        while store.poll_wake().is_some() {}
        while store.step() == More::Yes {}
        if !asked && store.open_commit().is_some() {
            asked = true;
            store.commit();
            continue;
        }
        if let Some(event) = store.poll_event() {
            assert_eq!(event, StoreEvent::Durable(CommitNo(1)));
            return image;
        }
        while let Some(BlockRequest { tag, mut op }) = store.poll_request() {
            match &mut op {
                BlockOp::Read(blkno, block) => block.0 = image.block(blkno.0).0,
                BlockOp::Write(blkno, block) => image.write(blkno.0, Rc::new((**block).clone())),
                BlockOp::Flush | BlockOp::Discard(..) => {}
            }
            store.handle_completion(Completion { tag, op, result: Ok(()) });
        }
    }
}

fn limits(clients: u16) -> ServerLimits {
    const LOCKS: u32 = 8;
    let all = u32::from(clients) + 4;
    let locks = ClusterLimits {
        locks_per_client: (4 * LOCKS).into(),
        locks: (all * LOCKS).into(),
        ..ClusterLimits::for_clients(clients.into())
    };
    ServerLimits { locks: ServerLimits::of(&locks).locks, ..merge::limits(clients) }
}

/// The program of a minimal mount.
struct ProtocolClientProgram {
    log: Rc<RefCell<Log>>,
    setting: Setting,
}

const LINK: ClientSessionLimits = ClientSessionLimits {
    session: SessionLimits { own_requests_max: 8, peer_requests_max: 16 },
    buffers: BufferLimits::MIN,
};

/// Carves a mount, with its session, quorum watcher and run builder.
fn carve(
    arena: &mut Arena<'static>,
    nonce: [u8; 16],
    machine: Machine,
    setting: &Setting,
) -> Mount {
    let volume = &setting.volume;
    Mount {
        caller: LeaderConnection::carve(arena, &LINK, volume, Role::Mount, nonce, machine),
        buffer: arena.slice(1, |_| Block::ZERO).expect("measured").first_mut(),
        maker: RunMaker::carve(arena, volume).expect("measured"),
        compacting: Compacting::carve(arena, volume, setting.behaviour).expect("measured"),
        log: Rc::default(),
        entropy: Rng::new(0),
        nonce,
        boots: 0,
        state: State::Root,
        waits: false,
        seq: Seq(0),
        transactions: 0,
        loans_number: 0,
        have: Holdings::default(),
        writes: VecDeque::new(),
        farewells: 0,
        stepped: Instant(0),
        evicted: false,
        is_writing: false,
        locking: Locking::new(setting.lease()),
        setting: *setting,
        actions: VecDeque::new(),
        next_at: Instant(0),
    }
}

impl Program for ProtocolClientProgram {
    fn lease(&self) -> Duration {
        self.setting.lease()
    }

    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        drop(carve(&mut arena, [0; 16], Machine::default(), &self.setting));
        arena.bytes_used()
    }

    fn start(&self, mut boot: Boot) -> Box<dyn Guest> {
        let mut arena = Arena::new(boot.region).expect("regions are aligned");
        let mut nonce = [0; 16];
        boot.entropy.fill(&mut nonce);
        let host = match self.setting.sends_machine_id {
            true => QuorumHost(boot.addr.addr.octets()),
            false => QuorumHost::default(),
        };
        let machine = Machine { host, boot: BootId::default() };
        let mut mount = carve(&mut arena, nonce, machine, &self.setting);
        mount.log = Rc::clone(&self.log);
        mount.boots = boot.boots;
        mount.entropy = boot.entropy;
        Box::new(mount)
    }
}

/// A mount's next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Fetches the sequence number of its first transaction.
    Root,
    Loan,
    /// Writes the blocks of its next transaction.
    Writing,
    Flushing,
    Transaction,
    Farewell,
}

/// A mount's borrowed and used space.
#[derive(Debug, Default)]
struct Holdings {
    data: Vec<(u64, u64)>,
    runs: Vec<(u64, u64)>,
    run_ids: Vec<(u64, u64)>,
    used: Vec<(u64, u64)>,
    /// It has promised to return its data blocks.
    recalled: bool,
    /// The transaction in flight.
    next: Option<Planned>,
}

/// A transaction as it was logged.
#[derive(Debug, Clone)]
struct Planned {
    seq: Seq,
    runs: Vec<BuiltRun>,
    used: Vec<(u64, u64)>,
    freed: Vec<(u64, u64)>,
}

impl Planned {
    /// The blocks to be written.
    fn blocks(&self) -> VecDeque<u64> {
        let runs = self.runs.iter().flat_map(|run| run.blocks.keys().copied());
        runs.chain(self.used.iter().flat_map(|&(start, len)| start..start + len)).collect()
    }

    /// The contents of a block, if it belongs to a run.
    fn block(&self, blkno: u64) -> Option<&Block> {
        self.runs.iter().find_map(|run| run.blocks.get(&blkno))
    }
}

/// A mount.
pub struct Mount {
    caller: LeaderConnection,
    buffer: Option<&'static mut Block>,
    maker: RunMaker,
    compacting: Compacting,
    log: Rc<RefCell<Log>>,
    entropy: Rng,
    nonce: [u8; 16],
    boots: u32,
    state: State,
    /// Whether a request or I/O is in flight.
    waits: bool,
    seq: Seq,
    transactions: u64,
    loans_number: u64,
    have: Holdings,
    writes: VecDeque<u64>,
    farewells: u64,
    locking: Locking,
    setting: Setting,
    stepped: Instant,
    /// Whether a server has reported it as evicted.
    evicted: bool,
    /// Whether I/O is in flight.
    is_writing: bool,
    actions: VecDeque<Action<'static>>,
    next_at: Instant,
}

const TAG_DATA: Tag = Tag(1000);

/// Takes up to `count` numbers from the first extent.
fn cut(from: &mut Vec<(u64, u64)>, count: u64) -> Option<(u64, u64)> {
    let (start, len) = from.first_mut()?;
    let taken = (*start, count.min(*len));
    (*start, *len) = (*start + taken.1, *len - taken.1);
    if *len == 0 {
        from.remove(0);
    }
    Some(taken)
}

fn sum(of: &[(u64, u64)]) -> u64 {
    of.iter().map(|extent| extent.1).sum()
}

fn records(pool: Pool, of: &[(u64, u64)]) -> Vec<PoolPartRecord> {
    let record = |&(start, count): &(u64, u64)| {
        PoolPartRecord::new(PoolPart { pool, start, count: count as u32 })
    };
    of.iter().map(record).collect()
}

impl Mount {
    /// Whether its first greeting is in progress.
    #[must_use]
    pub fn is_greeting(&self) -> bool {
        self.caller.is_greeting()
    }

    /// The newest term whose leader has welcomed it.
    #[must_use]
    pub fn term(&self) -> Term {
        self.caller.session.term()
    }

    /// Whether it is merging something.
    #[must_use]
    pub fn is_merging(&self) -> bool {
        !self.compacting.is_idle()
    }

    /// Farewells since it booted.
    #[must_use]
    pub fn farewells(&self) -> u64 {
        self.farewells
    }

    /// Its state, for failure messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let client = self.caller.session.client();
        let waiting = self.locking.waiting();
        let (state, up) = (self.state, self.caller.session.is_up());
        let grants = self.grants();
        format!("{client:?} {state:?} waits {} up {up} {grants} locks, {waiting:?}", self.waits)
    }

    /// Locks granted since it booted.
    #[must_use]
    pub fn grants(&self) -> u64 {
        self.locking.grants
    }

    /// Whether it has sent its farewell, and so holds nothing.
    fn is_leaving(&self) -> bool {
        self.caller.session.is_farewell_done() || self.state == State::Farewell && self.waits
    }

    /// Whether it has stopped sending new requests.
    fn is_going(&self) -> bool {
        self.state == State::Farewell || self.caller.session.is_farewell_done()
    }

    /// The locks that it holds, even if its lease has expired.
    pub fn held(&self) -> impl Iterator<Item = (LockName, Mode)> + '_ {
        self.locking.held().filter(|_| !self.is_leaving())
    }

    /// Whether it uses this orphan inode.
    #[must_use]
    pub fn uses(&self, ino: u64) -> bool {
        !self.is_leaving() && self.locking.uses().contains(&ino)
    }

    /// Send times of the renewal that its lease counts from, and the one in flight, on its own
    /// clock.
    #[must_use]
    pub fn renewals(&self) -> (Instant, Option<Instant>) {
        self.locking.renewals()
    }

    fn client(&self) -> ClientId {
        self.caller.session.client().expect("greeted")
    }

    /// Decides on the next transaction, and logs it.
    fn plan_transaction(&mut self) -> bool {
        let have = &mut self.have;
        let lacks = sum(&have.runs) < 8 || sum(&have.run_ids) < 2 || have.data.is_empty();
        if lacks || have.recalled {
            return false;
        }
        let mut runs = Vec::new();
        for _ in 0..self.entropy.within(1..=2) {
            let Some((start, blocks)) = cut(&mut have.runs, RUN_BLOCKS) else { break };
            if blocks < RUN_BLOCKS {
                continue;
            }
            let (run, _) = cut(&mut have.run_ids, 1).expect("two are there");
            runs.push(self.maker.make(run, start, &mut self.entropy));
        }
        let most = self.setting.data_blocks;
        let used = cut(&mut have.data, self.entropy.within(1..=most));
        let used: Vec<_> = used.into_iter().collect();
        let mut freed = Vec::new();
        while have.used.len() > 3 {
            let at = self.entropy.below(have.used.len() as u64) as usize;
            freed.push(have.used.swap_remove(at));
        }
        have.used.extend(&used);
        let planned = Planned { seq: self.seq, runs, used, freed };
        self.writes = planned.blocks();
        let client = self.client();
        let number = self.transactions + 1;
        let runs = planned.runs.clone();
        self.log.borrow_mut().plan(client, number, runs, &planned.used, &planned.freed);
        self.have.next = Some(planned);
        self.note_lent(&mut self.log.borrow_mut());
        true
    }

    /// Starts the request or I/O of the current state.
    fn start(&mut self) {
        match self.state {
            State::Root => self.waits = self.caller.session.request(&ClientRequest::Root).is_ok(),
            State::Loan => {
                let number = self.loans_number + 1;
                let recalled = core::mem::take(&mut self.have.recalled);
                let mut returned: Vec<(u64, u64)> = match self.entropy.below(4) {
                    _ if recalled => {
                        let count = self.have.data.len().min(RETURNED_MAX);
                        self.have.data.drain(..count).collect()
                    }
                    0 => (0..2).filter_map(|_| cut(&mut self.have.data, 4)).collect(),
                    _ => Vec::new(),
                };
                // No order is promised.
                returned.reverse();
                let returned = records(Pool::Data, &returned);
                let returned = PoolParts::new(&returned).expect("sane");
                let (data_blocks, run_blocks) = (self.entropy.within(40..=120) as u32, 32);
                let (inodes, run_ids) = (10_240, 8);
                let request = LoanRequest {
                    number,
                    data_blocks,
                    run_blocks,
                    inodes,
                    run_ids,
                    journal_blocks: 0,
                    purpose: LoanPurpose::Unstated,
                    returned,
                };
                self.caller.session.request(&ClientRequest::Loan(request)).expect("one at a time");
                self.note_lent(&mut self.log.borrow_mut());
                self.waits = true;
            }
            State::Writing => self.write_next(),
            State::Flushing => {
                let request = BlockRequest { tag: TAG_DATA, op: BlockOp::Flush };
                self.is_writing = true;
                self.actions.push_back(Action::Block(request));
                self.waits = true;
            }
            State::Transaction => {
                let planned = self.have.next.clone().expect("planned");
                let runs: Vec<_> =
                    planned.runs.iter().map(|run| RunRecord::new(&run.entry)).collect();
                let (used, freed) =
                    (records(Pool::Data, &planned.used), records(Pool::Data, &planned.freed));
                let transaction = Transaction::new(
                    self.transactions + 1,
                    planned.seq,
                    CommitNo(1),
                    &runs,
                    PoolParts::new(&used).expect("sane"),
                    PoolParts::new(&freed).expect("sane"),
                );
                let request = ClientRequest::Transaction(transaction.expect("sane"));
                self.caller.session.request(&request).expect("one at a time");
                self.waits = true;
            }
            State::Farewell => {
                // A farewell requires that all received messages are acknowledged and nothing is in
                // flight.
                self.compacting.close();
                self.waits = self.compacting.is_idle()
                    && self.caller.session.request(&ClientRequest::Farewell).is_ok();
                if self.waits {
                    self.log.borrow_mut().fenced(self.client());
                }
            }
        }
    }

    /// Writes the next block: a run's block, or a data block filled with its owner's stamp.
    fn write_next(&mut self) {
        let Some(&blkno) = self.writes.front() else {
            self.state = State::Flushing;
            return;
        };
        let stamp = Log::stamp(self.client(), self.transactions + 1);
        let buffer = self.buffer.take().expect("one at a time");
        match self.have.next.as_ref().and_then(|planned| planned.block(blkno)) {
            Some(block) => buffer.0 = block.0,
            None => buffer.0.chunks_mut(16).for_each(|chunk| chunk.copy_from_slice(&stamp)),
        }
        let op = BlockOp::Write(BlockNo(blkno), buffer);
        self.is_writing = true;
        self.actions.push_back(Action::Block(BlockRequest { tag: TAG_DATA, op }));
        self.waits = true;
    }

    fn on_data(&mut self, done: Completion<'static>) {
        (self.waits, self.is_writing) = (false, false);
        match done.op {
            BlockOp::Write(_, buffer) => {
                self.buffer = Some(buffer);
                if done.result.is_ok() {
                    self.writes.pop_front();
                }
            }
            BlockOp::Flush if done.result.is_ok() => self.state = State::Transaction,
            BlockOp::Flush => self.restart_writes(),
            BlockOp::Read(..) | BlockOp::Discard(..) => unreachable!("it only writes"),
        }
    }

    /// Rewrites everything: after a failed flush, earlier writes may be lost.
    fn restart_writes(&mut self) {
        let planned = self.have.next.as_ref().expect("planned");
        self.writes = planned.blocks();
        self.state = State::Writing;
    }

    /// Records the unused loans for the checker.
    fn note_lent(&self, log: &mut Log) {
        if let Some(client) = self.caller.session.client() {
            log.set_unused_loans(client, self.have.data.iter().chain(&self.have.runs));
        }
    }

    /// Handles the next message if it is about locks or orphans. Returns whether it was.
    fn on_lock_message(&mut self, now: Instant) -> bool {
        let client = self.caller.session.client().unwrap_or_default();
        let log = Rc::clone(&self.log);
        let mut log = log.borrow_mut();
        match self.caller.session.head() {
            Some(Incoming::Request(ServerRequest::LockNotify(notify))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                let _ =
                    self.caller.session.answer(ticket, &Outcome::Done(ClientAnswer::LockNotify));
                self.locking.on_lock_notify(now, &notify, &mut log);
            }
            Some(Incoming::Request(ServerRequest::Recover(from))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                self.locking.on_recover(
                    now,
                    &mut self.caller.session,
                    ticket,
                    from.into(),
                    &mut log,
                );
            }
            Some(Incoming::Request(ServerRequest::Recall)) => {
                self.have.recalled = !self.is_going() && !self.have.data.is_empty();
                let blocks = if self.have.recalled { sum(&self.have.data) } else { 0 };
                let ticket = self.caller.session.take(now).expect("it was there");
                let answer = Outcome::Done(ClientAnswer::Recall(blocks));
                let _ = self.caller.session.answer(ticket, &answer);
            }
            Some(Incoming::Request(ServerRequest::SettingsNotify(_))) => {
                self.caller.answer_notice(now, BLOCKS);
            }
            // It writes no files and declares none, so its locks are retained if it is evicted.
            Some(Incoming::Request(ServerRequest::RetainedFiles(_))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                let answer = Outcome::Done(ClientAnswer::RetainedFiles);
                let _ = self.caller.session.answer(ticket, &answer);
            }
            Some(Incoming::Request(ServerRequest::InUse(inos))) => {
                let answer = Outcome::Done(ClientAnswer::InUse(self.locking.in_use(&inos)));
                let ticket = self.caller.session.take(now).expect("it was there");
                let _ = self.caller.session.answer(ticket, &answer);
            }
            Some(Incoming::Answer(name, Outcome::Done(ServerAnswer::Statfs(_)))) => {
                self.locking.on_answer(now, name);
                let ticket = self.caller.session.take(now).expect("it was there");
                self.caller.session.recorded(ticket);
            }
            Some(Incoming::Answer(_, outcome)) => {
                let unused = match outcome {
                    Outcome::Done(ServerAnswer::Orphans(unused)) => Some(unused),
                    Outcome::Done(ServerAnswer::LockRequest) => None,
                    Outcome::Failed(ErrorCode::Busy, None) => None,
                    Outcome::Done(_) | Outcome::Failed(..) => return false,
                };
                let ticket = self.caller.session.take(now).expect("it was there");
                self.caller.session.recorded(ticket);
                if ticket.kind() == Kind::Orphans {
                    self.locking.on_orphans(unused, client, &mut log);
                }
            }
            Some(Incoming::Request(_)) | None => return false,
        }
        true
    }

    fn on_message(&mut self, now: Instant) {
        if self.compacting.on_message(now, &mut self.caller.session, &mut self.entropy)
            || self.on_lock_message(now)
        {
            return;
        }
        let client = self.caller.session.client().unwrap_or_default();
        let mut log = self.log.borrow_mut();
        match self.caller.session.head() {
            Some(Incoming::Answer(_, Outcome::Done(answer))) => match answer {
                ServerAnswer::Root(root) => {
                    (self.seq, self.state) = (root.seq_open, State::Loan);
                }
                ServerAnswer::Loan(loan) => {
                    self.loans_number += 1;
                    log.answered_loan(client, loan.number, self.loans_number);
                    for extent in loan.lent.iter() {
                        let extent_of = (extent.start, u64::from(extent.count));
                        match extent.pool {
                            Pool::Data => self.have.data.push(extent_of),
                            Pool::Runs => self.have.runs.push(extent_of),
                            Pool::RunIds => {
                                log.lent_ids(extent_of);
                                self.have.run_ids.push(extent_of);
                            }
                            Pool::Inodes => log.lent_inodes(extent_of),
                            Pool::Compaction | Pool::Journal | Pool::Trim => {
                                unreachable!("it isn't asked for")
                            }
                        }
                    }
                    self.state = State::Writing;
                }
                ServerAnswer::Transaction(done) => {
                    self.transactions += 1;
                    log.answered(client, done.number, self.transactions);
                    log.opened(self.seq, done.seq_next, done.seq_stable);
                    log.recorded(client, done.number, done.seq_next);
                    log.manifest_announced(self.caller.session.term(), done.root.commit);
                    self.seq = done.seq_next;
                    self.have.next = None;
                    self.state = match self.transactions >= TRANSACTIONS {
                        true => State::Farewell,
                        false => State::Writing,
                    };
                }
                ServerAnswer::Farewell => {
                    self.farewells += 1;
                    log.parted(client);
                }
                ServerAnswer::LockRequest
                | ServerAnswer::Orphans(_)
                | ServerAnswer::Statfs(_)
                | ServerAnswer::Status(_)
                | ServerAnswer::CompactReady
                | ServerAnswer::Compacted
                | ServerAnswer::Fence
                | ServerAnswer::Clients(_)
                | ServerAnswer::Waits(_)
                | ServerAnswer::SetClientInfo
                | ServerAnswer::ListClientInfo(_)
                | ServerAnswer::FileLocks(_)
                | ServerAnswer::Holders(_)
                | ServerAnswer::Trim(_)
                | ServerAnswer::ReportWaiters(_)
                | ServerAnswer::ListWaiters(_)
                | ServerAnswer::RefuseWaiters(_)
                | ServerAnswer::WatchWaiters(_)
                | ServerAnswer::ReportBadBlock(_)
                | ServerAnswer::ListBadBlocks(_)
                | ServerAnswer::Configure(_)
                | ServerAnswer::GetSettings(_)
                | ServerAnswer::Registered
                | ServerAnswer::TestPreempt
                | ServerAnswer::Health(_)
                | ServerAnswer::Freeze(_)
                | ServerAnswer::Thaw(_)
                | ServerAnswer::ScrubFinished
                | ServerAnswer::Declare
                | ServerAnswer::Shard(_)
                | ServerAnswer::AnnounceLimits(_)
                | ServerAnswer::Pin(_) => {}
            },
            Some(Incoming::Answer(_, Outcome::Failed(error, _))) => {
                log.refused(client, error);
                // The volume is full of what crashed mounts have left, so this mount leaves.
                if self.state == State::Loan {
                    self.state = State::Farewell;
                }
                self.next_at = now.plus(SECOND);
            }
            Some(Incoming::Request(_)) | None => return,
        }
        self.note_lent(&mut log);
        drop(log);
        self.waits = false;
        let ticket = self.caller.session.take(now).expect("it was there");
        self.caller.session.recorded(ticket);
    }

    /// Comes back as another client.
    fn start_over(&mut self) {
        self.entropy.fill(&mut self.nonce);
        self.caller.session.restart(self.nonce);
        self.state = State::Root;
        (self.waits, self.transactions, self.loans_number) = (false, 0, 0);
        self.have = Holdings::default();
        self.writes.clear();
        self.compacting.drop_all();
        let grants = self.locking.grants;
        self.locking = Locking::new(self.setting.lease());
        self.locking.grants = grants;
    }

    fn step_work(&mut self, now: Instant) {
        if !self.caller.session.is_up()
            || self.waits
            || self.next_at > now
            || self.caller.session.is_farewell_done()
        {
            return;
        }
        self.next_at = now.plus(self.setting.rest);
        if self.state == State::Writing && self.have.next.is_none() && !self.plan_transaction() {
            self.state = State::Loan;
        }
        self.start();
    }

    fn step_connection(&mut self, now: Instant) {
        self.evicted |= self.caller.step(now, &mut self.actions);
        if self.evicted && !self.is_writing {
            self.evicted = false;
            self.log.borrow_mut().evicted(self.caller.session.client().unwrap_or_default());
            self.start_over();
        }
        if !self.caller.is_dialing()
            && self.caller.session.is_farewell_done()
            && self.caller.session.is_idle()
        {
            self.start_over();
        }
        match self.evicted {
            true => self.caller.postpone_dial(now),
            false => self.caller.dial(now, &mut self.actions),
        }
    }
}

impl Node<'static> for Mount {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        match event {
            Event::Completed(done) if done.tag == TAG_DATA => self.on_data(done),
            Event::Completed(done) if done.tag.0 >= compact::TAG_BASE => {
                self.compacting.handle_completion(done);
            }
            event => self.caller.handle(now, event, &mut self.entropy, &mut self.actions),
        }
    }

    fn step(&mut self, now: Instant) -> More {
        self.step_connection(now);
        while let Some(event) = self.caller.session.poll_event() {
            match event {
                ClientSessionEvent::Up { term, client, renewed } => {
                    if renewed {
                        self.compacting.drop_all();
                    }
                    let mut log = self.log.borrow_mut();
                    log.greeted(client, self.nonce, self.boots);
                    self.locking.on_up(term, &mut log);
                }
                ClientSessionEvent::Message => self.on_message(now),
            }
        }
        self.step_work(now);
        let leaving = self.is_going();
        if !self.evicted {
            let mut log = self.log.borrow_mut();
            self.locking.step(now, &mut self.caller.session, leaving, &mut self.entropy, &mut log);
        }
        self.stepped = now;
        let mut more = More::No;
        if !self.evicted {
            more = self.compacting.step(now, &mut self.caller.session, leaving);
        }
        self.caller.session.step(now);
        while let Some(request) = self.compacting.poll_request() {
            self.actions.push_back(Action::Block(request));
        }
        self.caller.poll_requests(now, &mut self.actions);
        more
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        self.actions.pop_front()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let works =
            self.caller.session.is_up() && !self.waits && !self.caller.session.is_farewell_done();
        let work = works.then_some(self.next_at);
        let up = self.caller.session.is_up() && !self.caller.session.is_farewell_done();
        let locks = up.then(|| self.locking.timeout(self.stepped)).flatten();
        let compacting = up.then(|| self.compacting.timeout(&self.caller.session, self.is_going()));
        let times = [work, locks, compacting.flatten(), self.caller.poll_timeout()];
        times.into_iter().flatten().min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.caller.session.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.caller.session.send_bytes(stream)
    }
}
