//! A minimal harness for the file operations of several mounts, which share a lock server and an
//! in-memory item store. It replaces the rest of a node.
//!
//! # Invariants
//!
//! * The seed determines the schedule: which task runs, which message is delivered, when a
//!   transaction begins and ends, and where a cache fill stops.
//! * A transaction becomes durable atomically. A task reads from the cache or the newest root.

use crate::sim::rng::{Chance, Rng};
use outrider_core::arena::{Arena, REGION_ALIGN};
use outrider_core::client::fs::{
    self, BlockPool, Context, Fs, HOLDS_MAX, InoPool, ROOT, Step, Synced, Task, Wait, change_needs,
};
use outrider_core::client::items::{self, Generation, ItemCache, Key, Range};
use outrider_core::client::op::{
    Caller, Direction, Op, OpBuffer, OpError, Place, Question, Reply, Request, Statfs, Transfer,
    Verdict,
};
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FileKind, Inode, Protection, Time};
use outrider_core::format::key::{self, NameSecret};
use outrider_core::format::{BlockNo, ClientId, CommitNo, Ino, Seq, Term};
use outrider_core::lock::client::{self, Action, Class, LockClient, OpId};
use outrider_core::lock::server::{self, LockServer};
use outrider_core::lock::{Mode, ToClient, ToServer};
use outrider_hal::Instant;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::MaybeUninit;
use std::ops::RangeInclusive;
use std::time::Duration;
use zerocopy::IntoBytes;

/// Concurrent tasks per mount.
pub const TASKS: usize = 4;

const BLOCK: usize = 4096;
const TERM: Term = Term::new(1, 0);
/// The key for name hashes.
pub const SECRET: NameSecret = NameSecret([7; 16]);
const GROUP: u64 = 1024;

/// A request in progress.
pub struct Running {
    /// Its id.
    pub id: u64,
    /// The caller.
    pub caller: Caller,
    /// The caller's other groups.
    pub groups: Vec<u32>,
    /// The time for timestamps.
    pub now: Time,
    /// The operation.
    pub op: Op,
    /// The request buffer, and the length of its valid data.
    pub op_buffer: Option<(Vec<u8>, usize)>,
    /// The bytes of a write, or those that were read.
    pub data: Vec<u8>,
    task: Task,
    moved: usize,
    wait: Option<Wait>,
    /// The request waits for its entry in [`World::front_end`] to be served.
    parked: bool,
}

/// Work that a request needs from the front end.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "transfers are the usual case")]
pub enum FrontEndWork {
    /// A data transfer.
    Transfer(Transfer),
    /// A query about the caller's credentials.
    Ask(Caller, Question),
}

/// A completed request.
pub struct Completed {
    /// The request.
    pub running: Running,
    /// Its answer.
    pub result: Result<Reply, OpError>,
    /// Whether the task was the deletion of an orphan.
    pub deleted: bool,
}

struct Transaction {
    generation: Generation,
    seq: Seq,
    synced: Synced,
    items: Vec<(Key, Option<Vec<u8>>)>,
    freed: Vec<Extent>,
}

/// A mount.
pub struct Mount<'m> {
    id: ClientId,
    items: ItemCache<'m>,
    locks: LockClient<'m>,
    inos: InoPool<'m>,
    blocks: BlockPool<'m>,
    /// Its file system.
    pub fs: Fs<'m>,
    tasks: [Option<Running>; TASKS],
    seq: Seq,
    synced: Synced,
    transaction: Option<Transaction>,
    wants_durable: bool,
    pending_drops: VecDeque<(outrider_core::lock::LockName, Mode)>,
    up: VecDeque<ToServer>,
    down: VecDeque<ToClient>,
}

/// Harness statistics.
#[derive(Debug, Default, Clone, Copy)]
pub struct Counts {
    /// Requests completed.
    pub requests: u64,
    /// Runs of tasks.
    pub runs: u64,
    /// Runs that ended in a wait, by kind: fill, transaction, batch, lock, busy, numbers,
    /// blocks.
    pub waits: [u64; 7],
    /// Credential queries.
    pub groups: u64,
    /// Transfers.
    pub transfers: u64,
    /// Tails zeroed.
    pub zeroed: u64,
    /// Transactions.
    pub transactions: u64,
    /// Locks revoked.
    pub revokes: u64,
    /// Inodes deleted.
    pub deleted: u64,
}

impl Counts {
    /// Adds the statistics of another world.
    pub fn add(&mut self, other: &Counts) {
        self.requests += other.requests;
        self.runs += other.runs;
        for (sum, more) in self.waits.iter_mut().zip(other.waits) {
            *sum += more;
        }
        self.groups += other.groups;
        self.transfers += other.transfers;
        self.zeroed += other.zeroed;
        self.transactions += other.transactions;
        self.revokes += other.revokes;
        self.deleted += other.deleted;
    }
}

/// All mounts, the lock server and the disk.
pub struct World<'m> {
    /// The source of randomness.
    pub rng: Rng,
    /// The mounts.
    pub mounts: Vec<Mount<'m>>,
    server: LockServer<'m>,
    now: Instant,
    root: CommitNo,
    next_seq: u64,
    next_group: u64,
    next_block: u64,
    next_id: u64,
    /// Items that are durable.
    pub disk: BTreeMap<Key, Vec<u8>>,
    /// File data.
    pub device: BTreeMap<u64, Vec<u8>>,
    /// Blocks lent so far.
    pub lent: BTreeSet<u64>,
    /// Blocks that durable transactions have freed.
    pub freed: BTreeSet<u64>,
    orphans: BTreeSet<Ino>,
    /// No more blocks are lent.
    pub full: bool,
    /// Inode numbers per loan. Each loan is in its own inode group.
    pub inos_lent: u64,
    /// The range of increments between transaction sequence numbers.
    pub seq_steps: RangeInclusive<u64>,
    /// A request that [`step`](World::step) does not run.
    pub stalled: Option<u64>,
    /// If set, transfers and credential queries are queued here, with their mount and request id,
    /// for an external front end.
    pub front_end: Option<VecDeque<(usize, u64, FrontEndWork)>>,
    /// The statistics.
    pub counts: Counts,
}

/// Memory for a world of so many mounts.
#[must_use]
pub fn memory(mounts: usize) -> Vec<MaybeUninit<u8>> {
    let mut bytes = REGION_ALIGN;
    let mut measure = Arena::measuring();
    for _ in 0..mounts {
        let _ = Mount::carve(&mut measure, ClientId(1), 1);
    }
    let _ = LockServer::carve(&mut measure, &server_limits());
    bytes += measure.bytes_used();
    vec![MaybeUninit::uninit(); bytes]
}

fn server_limits() -> server::Limits {
    let (entries, entries_high) = (1000, 900);
    server::Limits { clients: 4, entries, entries_per_client: 800, entries_high, reclaims: 2 }
}

impl<'m> Mount<'m> {
    /// A mount that keeps so many idle locks.
    fn carve(arena: &mut Arena<'m>, id: ClientId, idle: u32) -> Mount<'m> {
        let item_limits = items::Limits { fills: 2, ..items::Limits::least(change_needs()) };
        item_limits.validate().expect("the minimum limits are valid");
        let (ops, holds_per_op) = (TASKS as u32, HOLDS_MAX as u32);
        let lock_limits = client::Limits {
            ops,
            holds_per_op,
            locks: ops * holds_per_op + 20,
            idle,
            grace: Duration::from_millis(4),
            linger: Duration::from_micros(500),
            brief_lifetime: Duration::ZERO,
            ttl: Duration::ZERO,
            backoff_max: Duration::ZERO,
            retry: Duration::from_millis(1),
            retries: 200,
        };
        lock_limits.validate().expect("the limits are consistent");
        let limits = fs::Limits { inodes: 4096, handles: 4096 };
        Mount {
            id,
            items: ItemCache::carve(arena, &item_limits).expect("measured"),
            locks: LockClient::carve(arena, &lock_limits).expect("measured"),
            inos: InoPool::carve(arena, 8).expect("measured"),
            blocks: BlockPool::carve(arena, 8, 32).expect("measured"),
            fs: Fs::carve(arena, &limits, lock_limits.locks, SECRET, false).expect("measured"),
            tasks: [const { None }; TASKS],
            seq: Seq(0),
            synced: Synced::default(),
            transaction: None,
            wants_durable: false,
            pending_drops: VecDeque::new(),
            up: VecDeque::new(),
            down: VecDeque::new(),
        }
    }

    fn context(&mut self, slot: usize, now: Instant) -> (&mut Fs<'m>, Context<'_, 'm>) {
        // Ample free space, because it limits speculative preallocation.
        let blocks = 1 << 40;
        let volume = Statfs {
            blocks,
            blocks_free: blocks,
            blocks_available: blocks,
            inodes: 1,
            inodes_free: 1,
        };
        let cx = Context {
            items: &mut self.items,
            reader: None,
            locks: &mut self.locks,
            inos: &mut self.inos,
            blocks: &mut self.blocks,
            op: OpId(slot as u32),
            class: Class::Ordinary,
            now,
            seq: self.seq,
            synced: self.synced,
            feed_seq: self.seq,
            write_errors: 0,
            has_inode_locks: false,
            sync_policy: Default::default(),
            shown_snapshots: Default::default(),
            checksum_policy: Default::default(),
            has_archive: true,
            has_metadata_quotas: false,
            has_checksums: false,
            has_clones: false,
            has_snapshots: false,
            horizon: Default::default(),
            volume_blocks: 0,
            volume,
        };
        (&mut self.fs, cx)
    }

    /// Detaches the open transaction's used and freed extents, and returns the freed ones.
    fn cut(&mut self) -> Vec<Extent> {
        let freed = self.blocks.freed.extents().to_vec();
        self.blocks.used.cut();
        self.blocks.freed.cut();
        self.inos.used.cut();
        freed
    }

    /// The requests in progress.
    pub fn running(&self) -> impl Iterator<Item = &Running> {
        self.tasks.iter().flatten()
    }
}

impl<'m> World<'m> {
    /// A world whose disk holds these items. With an odd seed, a mount keeps only one idle lock.
    #[must_use]
    pub fn new(
        memory: &'m mut [MaybeUninit<u8>],
        mounts: usize,
        seed: u64,
        disk: BTreeMap<Key, Vec<u8>>,
    ) -> World<'m> {
        let skip = memory.as_ptr().align_offset(REGION_ALIGN);
        let mut arena = Arena::new(&mut memory[skip..]).expect("aligned");
        let now = Instant(1_000_000_000);
        let mut server = LockServer::carve(&mut arena, &server_limits()).expect("measured");
        server.start();
        let idle = if seed.is_multiple_of(2) { 6 } else { 1 };
        let mounts = (1..=mounts as u64).map(|id| {
            let mut mount = Mount::carve(&mut arena, ClientId(id), idle);
            mount.locks.handle_greeting(TERM, false).expect("the first greeting succeeds");
            mount.locks.handle_lease(now, Instant(u64::MAX));
            mount.seq = Seq(id * 300);
            mount
        });
        let mounts: Vec<_> = mounts.collect();
        for mount in &mounts {
            server.handle_greeting(mount.id).expect("the server has a free client slot");
        }
        World {
            rng: Rng::new(seed),
            next_seq: 300 * mounts.len() as u64,
            mounts,
            server,
            now,
            root: CommitNo(1),
            next_group: GROUP,
            next_block: 1000,
            next_id: 0,
            disk,
            device: BTreeMap::new(),
            lent: BTreeSet::new(),
            freed: BTreeSet::new(),
            orphans: BTreeSet::new(),
            full: false,
            inos_lent: GROUP,
            // Far enough apart that regions of the indices change now and then.
            seq_steps: 1..=300,
            stalled: None,
            front_end: None,
            counts: Counts::default(),
        }
    }

    /// Begins a request, if the mount has a free slot. `data` comes with a write.
    pub fn begin(
        &mut self,
        mount: usize,
        (caller, groups): (Caller, Vec<u32>),
        now: Time,
        op: Op,
        op_buffer: Option<(Vec<u8>, usize)>,
        data: Vec<u8>,
    ) -> Option<u64> {
        let task = Task::for_request();
        let id = self.next_id;
        let (moved, wait, parked) = (0, None, false);
        let running =
            Running { id, caller, groups, now, op, op_buffer, data, task, moved, wait, parked };
        let slot = self.mounts[mount].tasks.iter_mut().find(|slot| slot.is_none())?;
        *slot = Some(running);
        self.next_id += 1;
        Some(id)
    }

    /// Whether no request is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.mounts.iter().all(|mount| mount.tasks.iter().all(Option::is_none))
    }

    /// Whether every request in progress waits for the external front end.
    #[must_use]
    pub fn is_parked(&self) -> bool {
        self.mounts.iter().all(|mount| mount.running().all(|running| running.parked))
    }

    fn unpark(&mut self, mount: usize, id: u64) -> Option<&mut Running> {
        let mut running = self.mounts[mount].tasks.iter_mut().flatten();
        let running = running.find(|running| running.id == id && running.parked)?;
        running.parked = false;
        Some(running)
    }

    /// Reports that the front end has completed a transfer.
    pub fn transferred(&mut self, mount: usize, id: u64, ok: bool) {
        if let Some(running) = self.unpark(mount, id) {
            running.task.transferred(ok);
        }
    }

    /// The front end has answered a question about the caller.
    pub fn answer_question(&mut self, mount: usize, id: u64, question: Question, verdict: Verdict) {
        if let Some(running) = self.unpark(mount, id) {
            running.caller.verdicts.record(question, verdict);
        }
    }

    /// Interrupts a request, if it is at an interruptible point and not waiting for the front end.
    pub fn interrupt(&mut self, at: usize, id: u64) -> Option<Completed> {
        let (slot, result) =
            self.mounts[at].tasks.iter().enumerate().find_map(|(slot, task)| {
                let running =
                    task.as_ref().filter(|running| running.id == id && !running.parked)?;
                Some((slot, running.task.abort_result(&running.op, false)?))
            })?;
        let mut running = self.mounts[at].tasks[slot].take()?;
        let now = self.now;
        let (fs, mut cx) = self.mounts[at].context(slot, now);
        fs.end_task(&mut cx, &mut running.task);
        Some(Completed { running, result, deleted: false })
    }

    /// Number of orphans that await deletion.
    #[must_use]
    pub fn orphans(&self) -> usize {
        self.orphans.len()
    }

    /// Runs one random step. Returns a request if one completed.
    pub fn step(&mut self) -> Option<(usize, Completed)> {
        self.now = self.now.plus(Duration::from_micros(self.rng.below(700)));
        let mount = self.rng.below(self.mounts.len() as u64) as usize;
        match self.rng.below(12) {
            0 => self.end_transaction(mount),
            1 => self.begin_transaction(mount),
            2 => self.drop_caches(mount),
            3 => self.delete_orphan(mount),
            4..=6 => self.exchange_messages(mount),
            _ => {
                let slot = self.rng.below(TASKS as u64) as usize;
                let late = self.mounts[mount].tasks[slot].as_ref().map(|running| running.id);
                if late.is_some() && late == self.stalled {
                    return None;
                }
                return self.run(mount, slot).map(|ended| (mount, ended));
            }
        }
        None
    }

    fn exchange_messages(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        mount.locks.handle_timeout(self.now);
        while let Some(message) = mount.locks.poll_message(self.now) {
            mount.up.push_back(message);
        }
        if let Some(message) = mount.up.pop_front() {
            let reply = self.server.handle_message(self.now, mount.id, &message);
            let reply = reply.expect("the peer follows the protocol");
            mount.down.extend(reply);
        }
        let _ = self.server.step(self.now, 4);
        while let Some(message) = self.server.poll_message(mount.id) {
            mount.down.push_back(message);
        }
        if let Some(message) = mount.down.pop_front() {
            let reply = mount.locks.handle_message(self.now, TERM, &message);
            match reply.expect("the peer follows the protocol") {
                client::Reply::Nothing => {}
                client::Reply::Batch(_) => panic!("no recovery is expected"),
            }
        }
        while let Some(action) = mount.locks.poll_action() {
            match action {
                Action::MakeDurable { .. } => mount.wants_durable = true,
                Action::DropItems { name, to, pass: _ } => {
                    mount.pending_drops.push_back((name, to));
                }
            }
        }
        while let Some((op, result)) = mount.locks.poll_ready() {
            result.expect("the lock table has capacity");
            if let Some(running) = &mut mount.tasks[op.0 as usize] {
                running.wait = None;
            }
        }
    }

    fn drop_caches(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        let Some((name, to)) = mount.pending_drops.pop_front() else { return };
        if to == Mode::Null {
            let range = name.range();
            let range = Range { first: key_bytes(range.first()), last: key_bytes(range.last()) };
            while mount.items.invalidate(&range, 7) == outrider_core::node::More::Yes {}
        }
        mount.locks.items_dropped(self.now, &name);
        self.counts.revokes += 1;
    }

    fn begin_transaction(&mut self, at: usize) {
        let spontaneous = self.rng.chance(Chance(50_000));
        let mount = &mut self.mounts[at];
        if mount.transaction.is_some() || !(mount.wants_durable || spontaneous) {
            return;
        }
        while mount.items.step(5) == outrider_core::node::More::Yes {}
        mount.wants_durable = false;
        let (seq, synced) = (mount.seq, Synced::both(mount.items.edits()));
        let Ok(generation) = mount.items.begin_batch() else {
            mount.synced = synced;
            self.next_seq += 1;
            mount.seq = Seq(self.next_seq);
            mount.locks.on_durable(self.now, seq);
            assert_eq!(mount.cut(), [], "freed without an item changed");
            return;
        };
        let mut items = Vec::new();
        while let Some(item) = mount.items.peek_batch() {
            let value = item.value.map(|value| value.flatten().copied().collect());
            items.push((item.key, value));
            mount.items.advance_batch();
        }
        let freed = mount.cut();
        mount.transaction = Some(Transaction { generation, seq, synced, items, freed });
        self.next_seq += self.rng.within(self.seq_steps.clone());
        mount.seq = Seq(self.next_seq);
    }

    fn end_transaction(&mut self, at: usize) {
        let mount = &mut self.mounts[at];
        let Some(transaction) = mount.transaction.take() else { return };
        self.root = self.root.next();
        for (key, value) in transaction.items {
            match value {
                Some(value) => self.disk.insert(key, value),
                None => self.disk.remove(&key),
            };
        }
        for run in transaction.freed {
            for block in run.start().0..run.end().0 {
                assert!(self.freed.insert(block), "block {block} is freed twice");
            }
        }
        assert!(mount.items.batch_done(transaction.generation, self.root));
        mount.blocks.used.on_durable();
        mount.blocks.freed.on_durable();
        mount.inos.used.on_durable();
        mount.synced = transaction.synced;
        mount.locks.on_durable(self.now, transaction.seq);
        self.counts.transactions += 1;
        for running in mount.tasks.iter_mut().flatten() {
            running.wait =
                running.wait.filter(|wait| !matches!(wait, Wait::Durable | Wait::Synced { .. }));
        }
    }

    /// Deletes an inode that no mount still uses.
    fn delete_orphan(&mut self, at: usize) {
        for mount in &mut self.mounts {
            while let Some(orphan) = mount.fs.poll_orphan() {
                self.orphans.insert(orphan.ino);
            }
        }
        let used = |ino: &Ino| self.mounts.iter().any(|mount| mount.fs.uses(*ino));
        let Some(ino) = self.orphans.iter().copied().find(|ino| !used(ino)) else { return };
        let (id, now) = (u64::MAX, Time::default());
        let Some(slot) = self.mounts[at].tasks.iter_mut().find(|slot| slot.is_none()) else {
            return;
        };
        self.orphans.remove(&ino);
        *slot = Some(Running {
            id,
            caller: Caller::new(0, 0, 0),
            groups: Vec::new(),
            now,
            op: Op::Statfs { ino },
            op_buffer: None,
            data: Vec::new(),
            task: Task::delete(ino),
            moved: 0,
            wait: None,
            parked: false,
        });
    }

    /// Runs a task, if it has nothing to wait for.
    pub fn run(&mut self, at: usize, slot: usize) -> Option<Completed> {
        let spurious = self.rng.chance(Chance(30_000));
        let mut running = self.mounts[at].tasks[slot].take_if(|running| !running.parked)?;
        if let Some(wait) = running.wait
            && !self.is_over(at, wait)
            && !spurious
        {
            self.mounts[at].tasks[slot] = Some(running);
            return None;
        }
        self.counts.runs += 1;
        let mut step = self.run_task(at, slot, &mut running);
        if let Step::Wait(Wait::Space(_)) = step {
            // Report that space is available, although another task may take it first.
            running.task.set_has_space(true);
            step = self.run_task(at, slot, &mut running);
        }
        running.wait = None;
        match step {
            Step::Done(result) => {
                let deleted = running.id == u64::MAX;
                self.counts.deleted += u64::from(deleted);
                self.counts.requests += u64::from(!deleted);
                return Some(Completed { running, result, deleted });
            }
            Step::Wait(wait) => {
                self.note_wait(at, wait);
                running.wait = Some(wait);
            }
            Step::Transfer(transfer) if self.front_end.is_some() => {
                self.park(at, &mut running, FrontEndWork::Transfer(transfer));
            }
            Step::Ask(question) if self.front_end.is_some() => {
                let ask = FrontEndWork::Ask(running.caller.clone(), question);
                self.park(at, &mut running, ask);
            }
            Step::Transfer(transfer) => {
                self.transfer(&transfer, &mut running);
                running.task.transferred(true);
                self.counts.transfers += 1;
            }
            Step::Ask(question) => {
                let member =
                    matches!(question, Question::Member(gid) if running.groups.contains(&gid));
                running.caller.verdicts.record(question, member.into());
                self.counts.groups += 1;
            }
        }
        self.mounts[at].tasks[slot] = Some(running);
        None
    }

    fn park(&mut self, at: usize, running: &mut Running, wants: FrontEndWork) {
        running.parked = true;
        if let Some(outside) = &mut self.front_end {
            outside.push_back((at, running.id, wants));
        }
    }

    fn run_task(&mut self, at: usize, slot: usize, running: &mut Running) -> Step {
        let now = self.now;
        let (fs, mut cx) = self.mounts[at].context(slot, now);
        let op_buffer = running.op_buffer.as_mut();
        let mut request = Request {
            caller: running.caller.clone(),
            now: running.now,
            op: running.op.clone(),
            buffer: op_buffer.map(|(buf, len)| OpBuffer { buf: &mut buf[..], len: *len }),
        };
        let step = fs.run(&mut cx, &mut running.task, &mut request);
        let len = request.buffer.map(|op_buffer| op_buffer.len);
        if let (Some(len), Some(op_buffer), Step::Done(_)) = (len, &mut running.op_buffer, &step) {
            op_buffer.1 = len;
        }
        step
    }

    fn is_over(&self, at: usize, wait: Wait) -> bool {
        match wait {
            Wait::Fill { .. }
            | Wait::Inos(_)
            | Wait::Blocks
            | Wait::Space(_)
            | Wait::Batch
            | Wait::Busy(_) => true,
            Wait::Durable | Wait::Synced { .. } => {
                self.mounts[at].transaction.is_none() && !self.mounts[at].wants_durable
            }
            Wait::Lock(_)
            | Wait::Account
            | Wait::Declared
            | Wait::Fence
            | Wait::Snapshots
            | Wait::Unshare => false,
        }
    }

    fn note_wait(&mut self, at: usize, wait: Wait) {
        let kind = match wait {
            Wait::Fill { at: key, range, asked: _ } => {
                self.fill(at, &key, range);
                0
            }
            Wait::Durable | Wait::Synced { .. } => {
                self.mounts[at].wants_durable = true;
                1
            }
            Wait::Batch => 2,
            Wait::Lock(_) => 3,
            Wait::Busy(_) => 4,
            Wait::Inos(_) => {
                self.mounts[at].wants_durable |= self.mounts[at].inos.used.is_long();
                if self.mounts[at].inos.add_loan(Ino(self.next_group), self.inos_lent) {
                    self.next_group += GROUP;
                }
                5
            }
            Wait::Blocks => {
                self.mounts[at].wants_durable |= self.mounts[at].blocks.used.is_long();
                if self.full {
                    let need = &mut self.mounts[at].blocks.need;
                    need.on_requested();
                    need.refuse();
                    return;
                }
                let len = self.rng.within(1..=40);
                let first = BlockNo(self.next_block);
                if self.mounts[at].blocks.add_loan(Extent::new(first, len)) {
                    self.lent.extend(first.0..first.0 + len);
                    self.next_block += len + self.rng.below(2);
                }
                6
            }
            Wait::Unshare => unreachable!("the volume has no clones"),
            Wait::Snapshots => unreachable!("the volume has no snapshots"),
            Wait::Declared | Wait::Fence => unreachable!("no leader reports retained files"),
            Wait::Account => unreachable!("the volume has no quotas"),
            Wait::Space(_) => unreachable!("space waits are resolved in `run`"),
        };
        self.counts.waits[kind] += 1;
    }

    /// Fills the cache from the disk for a range around the missing key.
    fn fill(&mut self, at: usize, key: &Key, range: Range) {
        let items = &mut self.mounts[at].items;
        items.note_root(self.root);
        let before = self.disk.range(range.first..=*key).rev().nth(self.rng.below(4) as usize);
        let first = before.map_or(range.first, |(key, _)| *key);
        let range = Range { first, last: range.last };
        let id = items.fill_begin(&range, key, self.root).expect("a fill slot is free");
        let stop = self.rng.within(1..=40);
        let mut count = 0;
        for (found, value) in self.disk.range(range.first..=range.last) {
            items.fill_item(id, found, value).expect("the fill is not invalidated");
            count += u64::from(found >= key);
            if count == stop {
                items.fill_abort(id);
                return;
            }
        }
        items.fill_end(id, &range.last).expect("the fill is not invalidated");
    }

    fn transfer(&mut self, transfer: &Transfer, running: &mut Running) {
        for range in &transfer.ranges {
            let (mut at, end) = (range.at, range.at + u64::from(range.len));
            let first = range.at / BLOCK as u64;
            while at < end {
                let from = at as usize % BLOCK;
                let len = (BLOCK - from).min((end - at) as usize);
                let (place, fresh) = match range.place {
                    Place::Hole => (None, false),
                    Place::Blocks(block) => (Some(block), false),
                    Place::Unwritten(block) => (Some(block), true),
                };
                let place = place.map(|block| block.0 + (at / BLOCK as u64 - first));
                match (transfer.direction, place) {
                    (Direction::Read, None) => running.data.resize(running.data.len() + len, 0),
                    (Direction::Read, Some(block)) => {
                        assert!(!self.freed.contains(&block), "a freed block is read");
                        let bytes = &self.device[&block][from..from + len];
                        running.data.extend_from_slice(bytes);
                    }
                    (Direction::Write, Some(block)) => {
                        assert!(self.lent.contains(&block) && !self.freed.contains(&block));
                        if fresh {
                            self.device.insert(block, vec![0; BLOCK]);
                        }
                        let bytes = self.device.get_mut(&block).expect("data were written");
                        let data = &running.data[running.moved..running.moved + len];
                        bytes[from..from + len].copy_from_slice(data);
                        running.moved += len;
                    }
                    (Direction::Zero, Some(block)) => {
                        let bytes = self.device.get_mut(&block).expect("the block was written");
                        bytes[from..from + len].fill(0);
                        self.counts.zeroed += 1;
                    }
                    (Direction::Write | Direction::Zero, None) => panic!("a write to a hole"),
                    (Direction::Sum, _) => panic!("the volume has no checksums"),
                }
                at += len as u64;
            }
        }
    }

    /// Blocks lent and not used yet.
    #[must_use]
    pub fn blocks_available(&self) -> u64 {
        self.mounts.iter().map(|mount| mount.blocks.available()).sum()
    }

    /// Commits all dirty items.
    pub fn sync(&mut self) {
        for at in 0..self.mounts.len() {
            while self.mounts[at].items.usage().dirty_items > 0 {
                self.end_transaction(at);
                self.mounts[at].wants_durable = true;
                self.begin_transaction(at);
                while self.mounts[at].items.step(100) == outrider_core::node::More::Yes {}
            }
        }
    }
}

/// A key in the encoding of the cache and the disk.
#[must_use]
pub fn key_bytes(key: key::Key) -> Key {
    let bytes = key::KeyBytes::from(key);
    bytes.as_bytes().try_into().expect("keys are that long")
}

/// The items of a volume that holds only a world-writable root directory.
#[must_use]
pub fn root_items() -> BTreeMap<Key, Vec<u8>> {
    let inode = Inode {
        kind: FileKind::Directory,
        permissions: 0o777,
        truncating: false,
        preallocated: false,
        allocated: false,
        protection: Protection::NONE,
        sealed: false,
        counted: false,
        checksums: Default::default(),
        metadata_sectors: 0,
        project: 0,
        unwritten_blocks: 0,
        size: 0,
        meta_seq: Seq(0),
        data_seq: Seq(0),
        data_version: 0,
        online_blocks: 0,
        offline_blocks: 0,
        next_readdir_pos: 2,
        next_xattr_id: 0,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        atime: Time::default(),
        ctime: Time::default(),
        mtime: Time::default(),
        crtime: Time::default(),
    };
    let mut items = BTreeMap::new();
    items.insert(key_bytes(key::Key::inode(ROOT)), inode.emit().as_bytes().to_vec());
    items.insert(key_bytes(key::Key::meta_seq(Seq(0), ROOT)), Vec::new());
    items
}
