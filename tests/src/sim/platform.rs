//! A minimal simulated front end for a mount's core. It provides request buffers, answers
//! credential queries, and performs file data I/O on the simulated disk.
//!
//! # Invariants
//!
//! * Requests are submitted to the mount in arrival order, as buffers become available.
//! * A read-only mount never writes to the device; `poll_action` asserts this.
//! * A partial block write is a read-modify-write. A newly allocated block is zero-filled instead.
//! * A read takes one of a limited number of buffers at its first transfer, and keeps it until it
//!   ends. Any other request has one only while it reads for the sake of sums.
//! * A write of file data begins only under the lease, also that of a read-modify-write.
//! * Half of the writes use write-behind: they are acknowledged before they reach the disk.
//! * Every block that was read or written is cached. The cached copy replaces the disk's for as
//!   long as the mount's epochs allow, also in a read-modify-write.

use crate::model::{OpOutput, User};
use crate::sim::rng::Rng;
use bad_disk::BadDiskPort;
use block_cache::BlockCache;
use outrider_core::arena::{Arena, ArenaFull};
use outrider_core::client::fs::ChecksumPolicy;
use outrider_core::client::node::{
    DiscardUnit, Mount, MountConfig, MountLimits, MountState, MountTiming, StartError,
};
use outrider_core::client::op::quota::QuotaOp;
use outrider_core::client::op::{
    Answer, Caller, KernelCheck, Op, OpBuffer, OpError, Question, Reply, ReplyTtl, Request,
    RequestId, Resume, Verdict, WriteAt,
};
use outrider_core::format::bad_data::BadRanges;
use outrider_core::format::checksums::Unit;
use outrider_core::format::item::Time;
use outrider_core::format::wire::message::{ClientInfo, TrimRequest};
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{Block, BlockOp, BlockRequest, Completion, Instant, IoError, StreamId};
use outrider_hosted::mount::rejoin::{Rejoin, RejoinCounters, RejoinPolicy, Task};
use outrider_hosted::platform::write_behind::RETRY_LIMIT;
use resources::Resources;
use running::Running;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use write_behind::WriteBehind;

mod bad_disk;
pub mod block_cache;
mod marks;
mod readahead;
mod rejoin;
pub mod reload;
pub mod resources;
mod running;
mod transfers;
mod write_behind;

/// Size of a request buffer.
pub const REQUEST_BUFFER_BYTES: usize = 1 << 17;
/// Number of request buffers.
const REQUEST_BUFFERS: u32 = 4;
/// Number of block buffers for file data I/O.
const BUFFERS: u32 = 4;
/// Tags of the platform's own block requests start here.
const TAG_BASE: u64 = 1 << 40;

/// Short timeouts, for quick evictions and frequent orphan scans.
pub const TIMING: MountTiming = MountTiming {
    lease: Duration::from_secs(4),
    renew: Duration::from_secs(1),
    orphan_scan: Duration::from_secs(10),
    mark_period: Duration::from_secs(3),
    ..MountTiming::NORMAL
};

/// A user's request.
#[derive(Debug, Clone)]
pub struct Call {
    /// The caller.
    pub user: User,
    /// The time for timestamps.
    pub now: Time,
    /// The operation.
    pub op: Op,
    /// The payload: a symlink target, an xattr value or the data of a write.
    pub data: Vec<u8>,
}

/// The caller credentials that a mount can see for kernel-checked requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    /// Everything.
    Full,
    /// User and group only: the mount has a pid namespace of its own.
    NoThread,
    /// The thread only, unless it creates an inode: the mount can be ID-mapped.
    Mapped,
}

/// What happens to every write of file data on one host, in a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFault {
    /// It uses write-behind, and fails without an effect.
    Fails,
    /// It uses write-behind, and succeeds without an effect.
    Dropped,
    /// It is synchronous, and its completion is withheld from the core.
    Unanswered,
    /// It is synchronous, and fails after it has taken effect.
    FailsLate,
}

/// The machine's node.
pub struct Platform {
    /// The mount.
    pub mount: Mount<'static>,
    /// Whether it is read-only.
    pub is_read_only: bool,
    /// Its size.
    pub limits: MountLimits,
    request_buffers: Vec<&'static mut [u8]>,
    buffers: Vec<&'static mut Block>,
    waiting: VecDeque<(u64, Call)>,
    running: BTreeMap<u64, Running>,
    /// Results of completed calls, until taken.
    done: BTreeMap<u64, Result<OpOutput, OpError>>,
    /// The TTLs of those results.
    reply_ttl: BTreeMap<u64, ReplyTtl>,
    /// The page reads that have started again. The front end takes them.
    pub restarted_page_reads: Vec<u64>,
    /// Pending kernel cache invalidations.
    pub invalidations: VecDeque<Invalidation>,
    /// The kernel must drop its clean pages. The front end resets this.
    pub has_stale_pages: bool,
    /// The mount has taken over from another process. The front end resets this.
    pub is_reloaded: bool,
    actions: VecDeque<Action<'static>>,
    write_behind: WriteBehind,
    /// The scripted fault of file data writes.
    pub write_fault: Option<WriteFault>,
    /// How long failed write-behind writes are retried.
    pub retry_limit: Duration,
    /// An acknowledged overwrite was lost. The workload resets this.
    pub has_lost_overwrite: bool,
    /// The checksum mismatches that its mounts have logged, and that no bad read explains.
    pub mismatches: u32,
    /// What a reading of the list of bad data returns. `None` if it fails.
    pub bad_data_list: Option<BadRanges>,
    /// No such reading begins.
    pub delays_bad_data_list: bool,
    /// Block requests of the mount that wait for the write-behind queue.
    blocked: VecDeque<BlockRequest<'static>>,
    /// The limits of its buffers and queues.
    resources: Resources,
    /// How often a request has met one of those limits.
    pub shortages: u64,
    /// The disk's faults in file data, if it has any.
    bad_disk: Option<BadDiskPort>,
    /// The data cache.
    pub block_cache: BlockCache,
    /// Writes to part of a block are cached, but leave the disk as it was.
    pub loses_writes: bool,
    ids: u64,
    /// New calls are held back, as during a reload.
    pub holds_calls: bool,
    /// The state that outlives the mount, if it [rejoins](Self::allow_rejoins).
    pub rejoin: Option<Rejoin<'static>>,
    /// Pending tasks of a rejoin.
    pub rejoin_tasks: VecDeque<Task>,
    next_mounts: Vec<Mount<'static>>,
    rejoin_policy: RejoinPolicy,
    /// The counters of the processes before the last reload.
    earlier_rejoins: RejoinCounters,
    /// Number of block requests in flight.
    block_requests: u32,
    /// Number of upcoming flushes that fail.
    pub flushes_to_fail: u32,
    /// The calling thread of each kernel-checked call, and the age of that check.
    threads: BTreeMap<u64, (u32, KernelCheck)>,
    /// The credentials that the mount can see for those threads.
    pub visibility: Visibility,
    /// The host's `fs.protected_regular`.
    pub protected_regular: u8,
    /// The caller of the calls without a thread, apart from their user and group.
    pub plain_caller: Caller,
}

impl Platform {
    /// Carves a mount and its buffers.
    ///
    /// # Errors
    ///
    /// Those of starting the mount.
    pub fn carve(
        arena: &mut Arena<'static>,
        limits: &MountLimits,
        config: &MountConfig,
    ) -> Result<Platform, StartError> {
        let mut mount = Mount::carve(arena, limits, config)?;
        mount.set_client_info(Instant(0), &ClientInfo::new(b"host", b"/mnt", 1));
        let pieces = |arena: &mut Arena<'static>| -> Result<Vec<&'static mut [u8]>, ArenaFull> {
            (0..REQUEST_BUFFERS).map(|_| arena.slice(REQUEST_BUFFER_BYTES as u32, |_| 0)).collect()
        };
        let request_buffers = pieces(arena)?;
        let buffers = arena.slice(BUFFERS, |_| Block::ZERO)?.iter_mut().collect();
        Ok(Platform {
            mount,
            is_read_only: config.read_only,
            limits: *limits,
            request_buffers,
            buffers,
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            done: BTreeMap::new(),
            reply_ttl: BTreeMap::new(),
            restarted_page_reads: Vec::new(),
            invalidations: VecDeque::new(),
            has_stale_pages: false,
            is_reloaded: false,
            actions: VecDeque::new(),
            write_behind: WriteBehind::default(),
            write_fault: None,
            retry_limit: RETRY_LIMIT,
            has_lost_overwrite: false,
            mismatches: 0,
            bad_data_list: Some(BadRanges::default()),
            delays_bad_data_list: false,
            blocked: VecDeque::new(),
            resources: Resources::AMPLE,
            shortages: 0,
            bad_disk: None,
            block_cache: BlockCache::default(),
            loses_writes: false,
            ids: 0,
            holds_calls: false,
            rejoin: None,
            rejoin_tasks: VecDeque::new(),
            next_mounts: Vec::new(),
            rejoin_policy: RejoinPolicy::Never,
            earlier_rejoins: RejoinCounters::default(),
            block_requests: 0,
            flushes_to_fail: 0,
            threads: BTreeMap::new(),
            plain_caller: Caller::new(0, 0, 1),
            visibility: Visibility::Full,
            protected_regular: 0,
        })
    }

    /// A mount configuration with a random nonce and secret.
    #[must_use]
    pub fn config(
        volume: outrider_core::format::super_block::Super,
        entropy: &mut Rng,
    ) -> MountConfig {
        let (mut nonce, mut secret) = ([0; 16], [0; 32]);
        entropy.fill(&mut nonce);
        entropy.fill(&mut secret);
        MountConfig {
            volume,
            quorum: outrider_core::quorum::Timing::NORMAL,
            net: outrider_core::net::Timing::DEFAULT,
            timing: TIMING,
            nonce,
            machine: outrider_core::format::wire::greeting::Machine::default(),
            secret,
            read_only: false,
            encrypts: true,
            sync_policy: Default::default(),
            shown_snapshots: Default::default(),
            checksum_policy: ChecksumPolicy {
                skips_verification: false,
                unit: (nonce[0] % 2 == 1).then_some(Unit::Large),
                prefers_singles: nonce[1] % 4 != 0,
                region_shift: Some(Unit::Large as u8),
            },
            discard_unit: DiscardUnit::BLOCK,
        }
    }

    /// Queues a call and returns its id.
    pub fn call(&mut self, call: Call) -> u64 {
        self.ids += 1;
        self.waiting.push_back((self.ids, call));
        self.ids
    }

    /// Queues a kernel-checked call from thread `pid` and returns its id.
    pub fn call_checked(&mut self, call: Call, pid: u32) -> u64 {
        let id = self.call(call);
        self.threads.insert(id, (pid, KernelCheck::Current));
        id
    }

    /// Sets the age of the kernel's check of such a call.
    pub fn set_kernel_check(&mut self, id: u64, check: KernelCheck) {
        self.threads.entry(id).and_modify(|(_, known)| *known = check);
    }

    /// Begins a trim, and returns its call id.
    pub fn trim(&mut self, now: Instant, range: TrimRequest) -> u64 {
        self.ids += 1;
        if let Err(error) = self.mount.submit_trim(now, RequestId(self.ids), range) {
            self.done.insert(self.ids, Err(error));
        }
        self.ids
    }

    fn caller(&self, id: u64, call: &Call) -> Caller {
        let User { uid, gid, .. } = call.user;
        let Some(&(pid, check)) = self.threads.get(&id) else {
            return Caller { uid, gid, ..self.plain_caller.clone() };
        };
        let removes = matches!(call.op, Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. });
        let caller = match self.visibility {
            Visibility::NoThread => Caller::checked(uid, gid, 0),
            Visibility::Mapped if removes => {
                Caller { mapped: true, ..Caller::checked(u32::MAX, u32::MAX, pid) }
            }
            Visibility::Full | Visibility::Mapped => Caller::checked(uid, gid, pid),
        };
        Caller { check, ..caller }
    }

    /// Interrupts a call. It completes soon, either normally or as interrupted.
    pub fn interrupt(&mut self, now: Instant, id: u64) {
        match self.waiting.iter().position(|(waiting, _)| *waiting == id) {
            Some(at) => {
                self.waiting.remove(at);
                self.done.insert(id, Err(OpError::Interrupted));
            }
            None => self.mount.resume(now, RequestId(id), Resume::Interrupted),
        }
    }

    /// Whether a call has completed.
    #[must_use]
    pub fn has_ended(&self, id: u64) -> bool {
        self.done.contains_key(&id)
    }

    /// Whether [`take_begun_page_reads`](Self::take_begun_page_reads) would return any.
    #[must_use]
    pub fn has_begun_page_reads(&self) -> bool {
        self.running.values().any(|running| running.has_begun_page_read)
    }

    /// The page reads in progress that have begun a transfer since the last call.
    pub fn take_begun_page_reads(&mut self) -> Vec<u64> {
        let all = self.running.iter_mut();
        all.filter_map(|(id, it)| std::mem::take(&mut it.has_begun_page_read).then_some(*id))
            .collect()
    }

    /// Removes and returns the result of a completed call.
    pub fn take(&mut self, id: u64) -> Option<Result<OpOutput, OpError>> {
        self.reply_ttl.remove(&id);
        self.done.remove(&id).inspect(|_| {
            self.threads.remove(&id);
        })
    }

    /// The TTLs of a completed call's result that has not been taken.
    #[must_use]
    pub fn reply_ttl(&self, id: u64) -> ReplyTtl {
        self.reply_ttl.get(&id).copied().unwrap_or_default()
    }

    /// Whether no call or write-behind write is pending.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty() && self.write_behind.is_empty()
    }

    /// The number of calls whose transfer has not been reported to the core.
    #[must_use]
    pub fn transfers(&self) -> usize {
        self.running.values().filter(|running| running.transfer_result.is_some()).count()
    }

    /// A summary of the state, for failure messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let ops: Vec<_> =
            self.running.values().map(|at| (&at.call.op, at.transfer_result)).collect();
        let (state, counters) = (self.mount.state(), self.mount.counters());
        format!("{state:?} {ops:?} {} wait, {counters:?}", self.waiting.len())
    }

    fn submit_waiting(&mut self, now: Instant) {
        // After a refusal, only the requests for which the mount keeps a slot are offered.
        let mut refused = 0;
        while let Some((_, call)) = self.waiting.get(refused) {
            if self.request_buffers.is_empty() || self.holds_calls {
                return;
            }
            if refused > 0 && !may_block_invalidation(&call.op) {
                refused += 1;
                continue;
            }
            let (id, call) = self.waiting.remove(refused).expect("it was just found");
            let forget = matches!(call.op, Op::Forget { .. });
            let has_input = matches!(
                call.op,
                Op::Symlink { .. } | Op::Setxattr { .. } | Op::Quota(QuotaOp::SetLimits)
            );
            let has_output = matches!(
                call.op,
                Op::Readlink { .. }
                    | Op::Readdir { .. }
                    | Op::Quota(_)
                    | Op::Tags { .. }
                    | Op::Archive(_)
                    | Op::Checksums(_)
                    | Op::Getxattr { .. }
                    | Op::Listxattr { .. }
                    | Op::Query(_)
            );
            let op_buffer = if has_input || has_output { self.request_buffers.pop() } else { None };
            let buffer = op_buffer.map(|buf| {
                let len = if has_input { call.data.len() } else { 0 };
                buf[..len].copy_from_slice(&call.data[..len]);
                OpBuffer { buf, len }
            });
            let caller = self.caller(id, &call);
            let request = Request { caller, now: call.now, op: call.op.clone(), buffer };
            if let Err(request) = self.submit_to_core(now, RequestId(id), request) {
                self.request_buffers.extend(request.buffer.map(|op_buffer| op_buffer.buf));
                match self.mount.state() {
                    MountState::Joining | MountState::Mounted | MountState::Suspended => {
                        self.shortages += 1;
                        self.waiting.insert(refused, (id, call));
                        refused += 1;
                        continue;
                    }
                    MountState::Leaving
                    | MountState::Left
                    | MountState::Evicted
                    | MountState::Refused => {
                        self.done.insert(id, Err(OpError::Io));
                        continue;
                    }
                }
            }
            if forget {
                self.done.insert(id, Ok(Reply::Empty.into()));
                continue;
            }
            self.note_call_begun(id, &call.op);
            self.running.insert(id, Running::new(call));
        }
    }

    fn take_answers(&mut self, now: Instant) -> bool {
        let mut any = false;
        let mut ended = Vec::new();
        while let Some((RequestId(id), answer)) = self.poll_core() {
            any = true;
            let Some(running) = self.running.get_mut(&id) else {
                let Answer::Done { result, .. } = answer else { panic!("only a trim is unlisted") };
                assert!(self.done.insert(id, result.map(Into::into)).is_none(), "answered twice");
                continue;
            };
            match answer {
                Answer::Done { result: Err(OpError::Restarted), .. } => {
                    let running = self.running.remove(&id).expect("it was just found");
                    self.note_call_ended(id, &running, &Err(OpError::Restarted));
                    if matches!(running.call.op, Op::ReadPages { .. }) {
                        self.restarted_page_reads.push(id);
                    }
                    self.waiting.push_front((id, running.call));
                }
                Answer::Done { result, buffer, ttl } => {
                    self.reply_ttl.insert(id, ttl);
                    let mut data = running.data_read(&result);
                    if let Some(op_buffer) = buffer {
                        if matches!(result, Ok(Reply::Bytes)) {
                            data = op_buffer.buf[..op_buffer.len].to_vec();
                        }
                        self.request_buffers.push(op_buffer.buf);
                    }
                    let running = self.running.remove(&id).expect("it was just found");
                    self.note_call_ended(id, &running, &result);
                    ended.push(running.call.now);
                    self.done.insert(id, result.map(|reply| OpOutput { reply, data }));
                }
                Answer::Transfer(transfer) => {
                    self.assert_marked(&transfer, &ended);
                    readahead::map_ahead(&mut self.mount, now, RequestId(id), &transfer);
                    self.begin_transfer(id, transfer);
                }
                Answer::Ask(caller, question) => {
                    let user = &running.call.user;
                    let verdict = match question {
                        Question::ProtectedRegular(level) => {
                            (self.protected_regular >= level).into()
                        }
                        _ if caller.pid == 0 || caller.mapped => Verdict::Unknown,
                        Question::Administrator => (caller.uid == 0).into(),
                        Question::Member(gid) => user.groups.contains(&gid).into(),
                        Question::Capable(_) | Question::CapableOver(..) => (user.uid == 0).into(),
                    };
                    self.mount.resume(now, RequestId(id), Resume::Verdict(question, verdict));
                }
            }
        }
        self.take_invalidations();
        if let Some(mismatch) = self.mount.poll_mismatch() {
            self.mismatches += u32::from(!self.is_explained(&mismatch));
        }
        if !self.delays_bad_data_list
            && let Some(number) = self.mount.poll_bad_data_reading()
        {
            self.mount.handle_bad_data_list(number, self.bad_data_list.as_ref());
            any = true;
        }
        self.has_stale_pages |= self.mount.poll_stale_pages();
        any
    }

    fn has_lease(&self, now: Instant) -> bool {
        self.mount.lease_end().is_some_and(|end| now < end)
    }

    fn has_lost_lease(&self) -> bool {
        matches!(self.mount.state(), MountState::Evicted | MountState::Refused | MountState::Left)
    }
}

/// Whether the invalidation of the kernel's pages may wait for this request.
fn may_block_invalidation(op: &Op) -> bool {
    match op {
        Op::Write { at, .. } => matches!(at, WriteAt::Mapped(_)),
        Op::Setattr { set, .. } => set.size.is_some(),
        _ => false,
    }
}

impl Node<'static> for Platform {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        self.block_requests -= u32::from(matches!(event, Event::Completed(_)));
        match event {
            Event::Completed(done) if done.tag == write_behind::TAG => {
                self.on_write_behind(now, done);
            }
            Event::Completed(done) if done.tag.0 >= TAG_BASE => self.on_data(now, done),
            Event::Completed(done)
                if matches!(done.op, BlockOp::Flush) && self.flushes_to_fail > 0 =>
            {
                self.flushes_to_fail -= 1;
                let done = Completion { result: Err(IoError::Device), ..done };
                self.mount.handle(now, Event::Completed(done));
            }
            event => self.mount.handle(now, event),
        }
    }

    fn step(&mut self, now: Instant) -> More {
        self.step_rejoin(now);
        self.submit_waiting(now);
        // The next call steps the core, unless a request takes the fast path again.
        let mut more = if self.mount.try_fast_path(now) { More::Yes } else { self.mount.step(now) };
        if self.take_answers(now) | self.drive_transfers(now) {
            more = More::Yes;
        }
        self.drive_write_behind(now);
        // After its farewell a core has no timer.
        if self.can_rejoin() { More::Yes } else { more }
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        let mut action = self.mount.poll_action();
        while let Some(Action::Block(request)) = action.take_if(
            |action| matches!(action, Action::Block(request) if self.write_behind.delays(request)),
        ) {
            self.blocked.push_back(request);
            action = self.mount.poll_action();
        }
        let action = action.or_else(|| self.actions.pop_front());
        if let Some(Action::Block(BlockRequest { op, .. })) = &action {
            self.block_requests += 1;
            let writes = !matches!(op, BlockOp::Read(..));
            assert!(!writes || !self.mount.config().read_only, "a read-only mount writes");
        }
        action
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let rejoin = self.rejoin.as_ref().and_then(Rejoin::poll_timeout);
        [rejoin, self.write_behind.retry_at, self.mount.poll_timeout()].into_iter().flatten().min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.mount.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.mount.send_bytes(stream)
    }

    fn wants_device_size(&self) -> bool {
        self.mount.wants_device_size()
    }

    fn set_device_size(&mut self, now: Instant, blocks: u64) {
        self.mount.set_device_size(now, blocks);
    }
}
