//! Mount lifecycle tests against a scripted server, which admits and refuses on demand.

extern crate std;

use super::slots::{Park, Stage};
use super::{Mount, MountConfig, MountLimits, MountState, MountTiming, Refusal, ServerlessVolume};
use crate::arena::Arena;
use crate::arena::tests::region;
use crate::client::items::Edit;
use crate::client::items::key::key_bytes;
use crate::client::op::{
    Answer, Caller, NameBuf, NewMode, NewNode, Op, OpError, Request, RequestId,
};
use crate::file_locks::{ClientOp, LeaderOp, Message};
use crate::format::item::Time;
use crate::format::key::{Key, KeyBytes};
use crate::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use crate::format::quorum::{BootId, HostId, Incarnation, LEASE_MS_MAX, Slot, SlotRecord, State};
use crate::format::records::Pool;
use crate::format::root::{Root, RootBlock};
use crate::format::super_block::tests::identity;
use crate::format::super_block::{LEASE_MS_MIN, Super, recovery_ms_min};
use crate::format::wire::greeting::{Greeting, Machine};
use crate::format::wire::message::{
    ClientRequest, FileLockList, LockNotify, ManifestRoot, Outcome, PoolPart, PoolPartRecord,
    PoolParts, RootNow, ServerAnswer, ServerRequest, Statfs, TransactionDone,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo, Ino, Seq, Term};
use crate::lock::{LockName, Mode, ToClient, ToServer};
use crate::mutant::{Mutant, activate};
use crate::net::{
    BufferLimits, Cluster, ClusterKey, Incoming, ServerSessions, ServerSessionsConfig,
    ServerSessionsEvent, ServerSessionsLimits, SessionLimits, Timing,
};
use crate::node::{Action, Event, More, Node};
use crate::quorum;
use core::net::Ipv6Addr;
use core::time::Duration;
use outrider_hal::{Block, BlockNo, BlockOp, Completion, Endpoint, Instant, StreamId};
use std::vec::Vec;

mod fast_path;
mod waiters;

const CLIENT: ClientId = ClientId(7);
/// The term of the server.
const TERM: Term = Term::new(5, 0);
const STEP: Duration = Duration::from_millis(20);
/// The server, as its quorum block describes it.
pub(super) const LEADER: quorum::Leader = quorum::Leader {
    term: TERM,
    endpoint: Endpoint { addr: Ipv6Addr::LOCALHOST, port: 7000 },
    seq: 1,
    incarnation: Incarnation([1; 16]),
};

/// The scripted server's behaviour.
#[derive(Debug, Clone, Copy, Default)]
struct Script {
    transactions: Option<ErrorCode>,
    loans: Option<ErrorCode>,
    farewells: Option<ErrorCode>,
    /// It refuses all greetings with this error.
    greetings: Option<ErrorCode>,
    /// It has evicted the client.
    evicted: bool,
    /// It doesn't write to the mount's device.
    silent: bool,
    /// The device holds something else.
    replaced: bool,
    /// It has exited, and left this quorum block.
    gone: bool,
    slot_record: Option<SlotRecord>,
    /// It grants locks, when the test says so.
    grants: bool,
    /// It handles no messages for now.
    busy: bool,
}

struct Rig {
    volume: Super,
    mount: Mount<'static>,
    sessions: ServerSessions<'static>,
    script: Script,
    now: Instant,
    streams: u64,
    stream: Option<StreamId>,
    greetings: Vec<Greeting>,
    transactions: u32,
    loans: u32,
    farewells: u32,
    asked: Vec<(LockName, Mode)>,
    /// The locks that it has granted, with their generations.
    held: Vec<(LockName, u64)>,
    generation: u64,
    /// Number of connection attempts by the mount.
    connects: u32,
    /// The answers that the platform has polled, and whether it polls.
    answers: Vec<(RequestId, Result<(), OpError>)>,
    polls_answers: bool,
}

impl Rig {
    fn new() -> Rig {
        Rig::with(&MountLimits::small())
    }

    fn with(limits: &MountLimits) -> Rig {
        Rig::of(limits, false)
    }

    fn of(limits: &MountLimits, read_only: bool) -> Rig {
        let volume = Super::new(&identity()).unwrap();
        let config = MountConfig {
            volume,
            quorum: quorum::Timing::NORMAL,
            net: Timing::DEFAULT,
            timing: MountTiming::NORMAL,
            nonce: [3; 16],
            machine: Machine::default(),
            secret: [4; 32],
            read_only,
            encrypts: true,
            sync_policy: Default::default(),
            shown_snapshots: Default::default(),
            checksum_policy: Default::default(),
            discard_unit: super::DiscardUnit::BLOCK,
        };
        let sessions_limits = ServerSessionsLimits {
            clients_max: 2,
            admins_max: 1,
            half_open_max: 2,
            session: SessionLimits { own_requests_max: 8, peer_requests_max: 32 },
            buffers: BufferLimits::MIN,
        };
        let carve = |arena: &mut Arena<'static>| {
            let cluster = Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key));
            let sessions = ServerSessionsConfig { cluster, timing: Timing::DEFAULT };
            let sessions = ServerSessions::carve(arena, sessions_limits, sessions).unwrap();
            (Mount::carve(arena, limits, &config).unwrap(), sessions)
        };
        let mut measure = Arena::measuring();
        carve(&mut measure);
        let (mount, mut sessions) = carve(&mut Arena::new(region(measure.bytes_used())).unwrap());
        sessions.begin(TERM);
        Rig {
            volume,
            mount,
            sessions,
            script: Script::default(),
            now: Instant(1),
            streams: 0,
            stream: None,
            greetings: Vec::new(),
            transactions: 0,
            loans: 0,
            farewells: 0,
            asked: Vec::new(),
            held: Vec::new(),
            generation: 0,
            connects: 0,
            answers: Vec::new(),
            polls_answers: true,
        }
    }

    fn run(&mut self, how_long: Duration) {
        let end = self.now.plus(how_long);
        while self.now < end {
            self.now = self.now.plus(STEP);
            self.turn();
        }
    }

    fn turn(&mut self) {
        let _ = self.mount.step(self.now);
        while let Some(action) = self.mount.poll_action() {
            match action {
                Action::Block(mut request) => {
                    if let BlockOp::Read(at, block) = &mut request.op {
                        self.read(*at, block);
                    }
                    let done = Completion { tag: request.tag, op: request.op, result: Ok(()) };
                    self.mount.handle(self.now, Event::Completed(done));
                }
                Action::Close(stream) => {
                    self.sessions.closed(stream);
                    self.stream = None;
                }
                // Reachability probes find no server.
                Action::Connect { attempt, .. } => {
                    self.connects += 1;
                    self.mount.handle(self.now, Event::ConnectFailed { attempt });
                }
                action => panic!("{action:?}"),
            }
        }
        while self.polls_answers
            && let Some((id, answer)) = self.mount.poll_answer()
        {
            let Answer::Done { result, .. } = answer else { panic!("unexpected transfer") };
            self.answers.push((id, result.map(drop)));
        }
        self.connect();
        if let Some(stream) = self.stream {
            self.carry(stream);
        }
        self.sessions.step(self.now);
        while let Some((stream, _)) = self.sessions.poll_close() {
            self.mount.handle(self.now, Event::Closed(stream));
            self.stream = None;
        }
        while let Some(event) = self.sessions.poll_event() {
            match event {
                ServerSessionsEvent::Greeted(stream, greeting) => {
                    self.on_greeted(stream, &greeting);
                }
                ServerSessionsEvent::Up(session) if self.script.grants => {
                    let what = ServerRequest::Recover(KeyBytes::ZERO);
                    self.sessions.request(session, &what).unwrap();
                }
                ServerSessionsEvent::Message(_)
                | ServerSessionsEvent::Up(_)
                | ServerSessionsEvent::Down(..) => {}
            }
        }
        while !self.script.busy
            && let Some(session) = self.sessions.find(CLIENT)
            && self.sessions.head(session).is_some()
        {
            self.on_message(session);
        }
    }

    /// Reads the head, the super block, or a quorum block.
    fn read(&mut self, at: BlockNo, block: &mut Block) {
        // The block has no address.
        let leads = SlotRecord { state: State::Elected, ..stopped(TERM, false) };
        let slot_record = self.script.slot_record.or((!self.script.silent).then_some(leads));
        if at < SUPER_BLKNO {
            *block = Block::ZERO;
        } else if at == SUPER_BLKNO {
            self.volume.seal(block, at);
        } else if let Some(slot_record) = slot_record.filter(|it| at == it.slot.blkno(QUORUM_BLKNO))
        {
            let seq = if slot_record.state == State::Elected {
                self.now.0 >> 20
            } else {
                slot_record.seq
            };
            SlotRecord { seq, ..slot_record }.emit(block, &self.volume.volume(), QUORUM_BLKNO);
        }
        if self.script.replaced {
            *block = Block([0x5a; 4096]);
        }
    }

    /// Connects directly, bypassing leader discovery.
    fn connect(&mut self) {
        let stream = StreamId(self.streams + 1);
        let is_there = !self.script.gone && !self.script.silent;
        if is_there && self.mount.link.leader.greet(self.now, stream) {
            self.streams += 1;
            self.stream = Some(stream);
            assert_eq!(self.sessions.accept(self.now, stream, [self.streams as u8; 16]), Ok(None));
        }
    }

    fn carry(&mut self, stream: StreamId) {
        let bytes = self.mount.send_bytes(stream).to_vec();
        let space = self.sessions.recv_space(stream);
        let len = bytes.len().min(space.len());
        space[..len].copy_from_slice(&bytes[..len]);
        self.sessions.received(self.now, stream, len);
        self.mount.handle(self.now, Event::Sent { stream, len });
        let bytes = self.sessions.send_bytes(stream).to_vec();
        let space = self.mount.recv_space(stream);
        let len = bytes.len().min(space.len());
        space[..len].copy_from_slice(&bytes[..len]);
        self.sessions.sent(stream, len);
        self.mount.handle(self.now, Event::Received { stream, len });
    }

    fn on_greeted(&mut self, stream: StreamId, greeting: &Greeting) {
        self.greetings.push(*greeting);
        if self.script.evicted && !greeting.farewell {
            return self.sessions.refuse(self.now, stream, ErrorCode::Evicted);
        }
        if let Some(error) = self.script.greetings {
            return self.sessions.refuse(self.now, stream, error);
        }
        self.sessions.admit(self.now, stream, CLIENT).unwrap();
    }

    fn on_message(&mut self, session: crate::net::SessionId) {
        let root = root();
        let refused = |error: Option<ErrorCode>, answer| match error {
            Some(error) => Outcome::Failed(error, None),
            None => Outcome::Done(answer),
        };
        let done;
        let answer = match self.sessions.head(session) {
            Some(Incoming::Request(ClientRequest::Root)) => {
                let (seq_stable, seq_open) = (Seq(0), Seq(5));
                Outcome::Done(ServerAnswer::Root(RootNow { root, seq_stable, seq_open }))
            }
            Some(Incoming::Request(ClientRequest::Statfs)) => {
                let (blocks, blocks_free, ino_next) = (1 << 14, 1 << 13, Ino(9));
                let space =
                    Statfs { blocks, blocks_free, ino_next, blocks_saved: 0, blocks_held: 0 };
                Outcome::Done(ServerAnswer::Statfs(space))
            }
            Some(Incoming::Request(ClientRequest::Loan(_))) => {
                self.loans += 1;
                Outcome::Failed(self.script.loans.unwrap_or(ErrorCode::NoSpace), None)
            }
            Some(Incoming::Request(ClientRequest::Transaction(request))) => {
                self.transactions += 1;
                let (number, seq_next, seq_stable) = (request.number, Seq(9), Seq(0));
                let done = TransactionDone { number, seq_next, seq_stable, root };
                refused(self.script.transactions, ServerAnswer::Transaction(done))
            }
            Some(Incoming::Request(ClientRequest::Farewell)) => {
                self.farewells += 1;
                refused(self.script.farewells, ServerAnswer::Farewell)
            }
            Some(Incoming::Request(ClientRequest::CompactReady(_))) => {
                Outcome::Done(ServerAnswer::CompactReady)
            }
            Some(Incoming::Request(ClientRequest::LockRequest(record))) => {
                match ToServer::parse(&record).unwrap() {
                    ToServer::Request { name, mode } => self.asked.push((name, mode)),
                    ToServer::Release { name, generation, .. } => {
                        self.held.retain(|held| *held != (name, generation));
                    }
                }
                Outcome::Done(ServerAnswer::LockRequest)
            }
            Some(Incoming::Request(ClientRequest::FileLocks(list))) => {
                let report = Message::<ClientOp>::parse(&list.records()[0]).unwrap();
                assert_eq!((list.records().len(), report.what), (1, ClientOp::Reported));
                done = [Message { what: LeaderOp::Done, request: 0, lock: report.lock }.emit()];
                Outcome::Done(ServerAnswer::FileLocks(FileLockList::new(&done).unwrap()))
            }
            Some(Incoming::Request(ClientRequest::ReportTrouble(_))) => {
                Outcome::Done(ServerAnswer::ReportTrouble)
            }
            Some(Incoming::Answer(..)) => {
                let ticket = self.sessions.take(self.now, session).unwrap();
                return self.sessions.recorded(session, ticket);
            }
            other => panic!("{other:?}"),
        };
        let ticket = self.sessions.take(self.now, session).unwrap();
        self.sessions.answer(session, ticket, &answer).unwrap();
    }

    /// Grants all requested locks.
    fn grant(&mut self) {
        for (name, mode) in core::mem::take(&mut self.asked) {
            self.generation += 1;
            self.held.push((name, self.generation));
            self.notify(&ToClient::Grant { name, generation: self.generation, mode }, Some(root()));
        }
    }

    /// Revokes all granted locks.
    fn revoke(&mut self) {
        for (name, generation) in self.held.clone() {
            self.notify(&ToClient::Revoke { name, generation, to: Mode::Null }, None);
        }
    }

    fn notify(&mut self, message: &ToClient, root: Option<ManifestRoot>) {
        let session = self.sessions.find(CLIENT).unwrap();
        let tell = LockNotify { lock: message.emit().unwrap(), root };
        self.sessions.request(session, &ServerRequest::LockNotify(tell)).unwrap();
    }

    /// Submits a request that waits for a lock of its own.
    fn ask(&mut self, id: u64) -> bool {
        self.submit(id, Op::Getattr { ino: Ino(id << 10) })
    }

    fn submit(&mut self, id: u64, op: Op) -> bool {
        self.submit_from(1, id, op)
    }

    fn submit_from(&mut self, pid: u32, id: u64, op: Op) -> bool {
        let (caller, now) = (Caller::new(0, 0, pid), Time::default());
        let request = Request { caller, now, op, buffer: None };
        self.mount.submit(self.now, RequestId(id), request).is_ok()
    }

    fn mounted() -> Rig {
        let mut rig = Rig::new();
        rig.run(Duration::from_secs(1));
        assert_eq!(rig.mount.state(), MountState::Mounted);
        assert!(rig.ask(1));
        rig.run(Duration::from_secs(1));
        assert!(rig.answers.is_empty());
        rig
    }

    /// Dirties `count` items, and lends blocks for their runs.
    fn dirty(&mut self, count: u64) {
        let lend = |pool, start, count| PoolPartRecord::new(PoolPart::new(pool, start, count));
        let lent = [lend(Pool::Runs, 1000, 512), lend(Pool::RunIds, 9, 64)];
        self.mount.engine.loans.accept(&PoolParts::new(&lent).unwrap());
        self.run(STEP);
        for ino in 0..count {
            let key = key_bytes(&Key::meta_seq(Seq(1), Ino(ino)));
            let edits = [Edit::CreateBlind { key, value: &[] }];
            let plan = self.mount.engine.items.plan(&edits).unwrap();
            self.mount.engine.items.apply(plan, &edits);
        }
    }

    /// Triggers a transaction although nothing is dirty.
    fn want_durable(&mut self) {
        self.mount.commit.request_for_revoke();
    }

    fn evict(&mut self) {
        self.script.evicted = true;
        let session = self.sessions.find(CLIENT).unwrap();
        self.sessions.dismiss(session);
    }
}

/// The only root that there is.
fn root() -> ManifestRoot {
    ManifestRoot { commit: CommitNo(1), ..ManifestRoot::default() }
}

/// The answers that free send capacity are queued after the server's earlier messages: here,
/// revokes of locks that the client has just released.
#[test]
fn messages_are_handled_while_the_session_is_full() {
    let mut limits = MountLimits::small();
    limits.locks.idle = 1;
    limits.session.session.own_requests_max = 2;
    let mut rig = Rig::with(&limits);
    rig.script.grants = true;
    rig.run(Duration::from_secs(1));
    assert!((1..=4).all(|id| rig.ask(id)));
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.asked.len(), 4);
    rig.script.busy = true;
    rig.grant();
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.answers.len(), 4);
    assert!(
        rig.mount.link.leader.session.can_request(Kind::LockRequest).is_err(),
        "the session is full"
    );
    rig.revoke();
    rig.run(Duration::from_secs(1));
    rig.script.busy = false;
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.held, []);
    assert!(rig.ask(5));
    rig.run(Duration::from_secs(1));
    rig.grant();
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.answers.len(), 5);
}

#[test]
fn refused_greeting_is_reported() {
    let mut rig = Rig::new();
    rig.script.greetings = Some(ErrorCode::TooMany);
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.mount.state(), MountState::Joining);
    assert_eq!(rig.mount.admission_error(), Some(ErrorCode::TooMany));
    rig.script.greetings = None;
    rig.run(Duration::from_secs(3));
    assert_eq!((rig.mount.state(), rig.mount.admission_error()), (MountState::Mounted, None));
}

/// The time for which a mount with a responsive server keeps working on such a device, and its
/// final state.
fn works_on(silent: bool, replaced: bool) -> (Duration, MountState) {
    let mut rig = Rig::mounted();
    (rig.script.silent, rig.script.replaced) = (silent, replaced);
    let since = rig.now;
    while rig.mount.lease_end().is_some() && rig.now.since(since) < Duration::from_secs(60) {
        rig.run(STEP);
    }
    let worked = rig.now.since(since);
    rig.run(Duration::from_secs(20));
    (worked, rig.mount.state())
}

#[test]
fn writes_to_foreign_device_stop_within_a_lease() {
    let lease = MountTiming::NORMAL.lease;
    assert_eq!(works_on(false, false), (Duration::from_secs(60), MountState::Mounted));
    let (worked, state) = works_on(true, false);
    assert!(worked <= lease && state == MountState::Suspended, "{worked:?} {state:?}");
    let (worked, state) = works_on(false, true);
    assert!(worked <= lease / 2 && state == MountState::Refused, "{worked:?} {state:?}");
}

#[test]
fn missing_device_check_caught() {
    activate(Some(Mutant::MountWithoutDeviceCheck));
    let (worked, _) = works_on(false, true);
    activate(None);
    assert_eq!(worked, Duration::from_secs(60));
}

/// A serverless mount of a copy that was taken while a leader was listening.
fn serverless_rig() -> Rig {
    let mut rig = Rig::of(&MountLimits::small(), true);
    let listened = SlotRecord { state: State::Listening, ..stopped(TERM, false) };
    rig.script.slot_record = Some(SlotRecord { endpoint: Some(LEADER.endpoint), ..listened });
    rig.script.silent = true;
    let root = RootBlock::empty();
    let mut block = Block::ZERO;
    let at = Root::seal(&root, &rig.volume.volume(), CommitNo(1), &mut block);
    let root = Root::open(&block, &rig.volume.volume(), at, rig.volume.blocks()).unwrap();
    assert!(
        rig.mount
            .mount_serverless(rig.now, &ServerlessVolume::new(&root, &rig.volume, None, 0, &[]))
    );
    rig
}

#[test]
fn snapshot_mount_works_until_a_server_starts() {
    let mut rig = serverless_rig();
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.mount.state(), MountState::Joining, "a leader may still write");
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.mount.state(), MountState::Mounted);
    for id in 1..100 {
        assert!(rig.ask(id));
        rig.run(STEP * 2);
        assert_eq!(rig.answers.pop(), Some((RequestId(id), Err(OpError::Stale))));
    }
    assert!(rig.submit(100, Op::Statfs { ino: crate::client::fs::ROOT }));
    rig.run(Duration::from_secs(600));
    assert_eq!(rig.answers.pop(), Some((RequestId(100), Ok(()))));
    assert_eq!((rig.mount.state(), rig.connects), (MountState::Mounted, 0));
    // A server starts.
    (rig.script.silent, rig.script.slot_record) = (false, None);
    rig.run(Duration::from_secs(2));
    assert_eq!(rig.mount.refusal(), Some(Refusal::InUse(Slot::ALL[0])));
    assert!(!rig.ask(101) && rig.mount.is_farewell_done());
    assert_eq!(rig.connects, 0);
}

#[test]
fn snapshot_mount_of_live_volume_is_refused() {
    let mut rig = serverless_rig();
    (rig.script.silent, rig.script.slot_record) = (false, None);
    assert!(rig.ask(1));
    rig.run(Duration::from_secs(2));
    assert_eq!(rig.mount.refusal(), Some(Refusal::InUse(Slot::ALL[0])));
    assert_eq!(rig.answers, [(RequestId(1), Err(OpError::Io))]);
}

#[test]
fn snapshot_mount_detects_replaced_volume() {
    let mut rig = serverless_rig();
    rig.run(Duration::from_secs(2));
    rig.script.replaced = true;
    rig.run(Duration::from_secs(4));
    assert_eq!(rig.mount.refusal(), Some(Refusal::VolumeGone));
}

#[test]
fn snapshot_mount_unmounts_at_once() {
    let mut rig = serverless_rig();
    rig.run(Duration::from_secs(2));
    assert!(rig.ask(1));
    rig.run(Duration::from_secs(1));
    rig.mount.leave(rig.now);
    rig.run(STEP);
    assert_eq!((rig.mount.state(), rig.connects), (MountState::Left, 0));
}

/// umount(8) calls statfs(2) before it unmounts.
#[test]
fn statfs_is_answered_without_a_server() {
    let mut rig = Rig::mounted();
    rig.script.gone = true;
    rig.mount.link.leader.session.disconnect();
    assert!(rig.submit(2, Op::Statfs { ino: crate::client::fs::ROOT }));
    rig.run(STEP);
    assert_eq!(rig.answers, [(RequestId(2), Ok(()))]);
    rig.run(Duration::from_secs(60));
    assert_eq!(rig.mount.state(), MountState::Suspended);
    assert!(rig.submit(3, Op::Statfs { ino: crate::client::fs::ROOT }));
    rig.run(STEP);
    assert_eq!(rig.answers[1..], [(RequestId(3), Ok(()))]);
}

#[test]
fn permanently_refused_transactions_fail_the_mount() {
    for error in [ErrorCode::Invalid, ErrorCode::Stale, ErrorCode::TooMany] {
        let mut rig = Rig::mounted();
        let before = rig.transactions;
        rig.script.transactions = Some(error);
        for _ in 0..20 {
            rig.want_durable();
            rig.run(Duration::from_secs(1));
        }
        assert_eq!(rig.transactions - before, 4, "bounded retries");
        assert_eq!(
            (rig.mount.state(), rig.mount.refusal()),
            (MountState::Refused, Some(Refusal::Disagreement(error)))
        );
        assert_eq!(rig.answers, [(RequestId(1), Err(OpError::Io))], "the waiter failed");
        assert!(!rig.ask(2), "new requests are rejected");
        // The farewell has returned its loans, and it does not reconnect.
        assert!(rig.mount.is_farewell_done());
        assert_eq!((rig.farewells, rig.greetings.len()), (1, 1));
        rig.mount.leave(rig.now);
        rig.run(Duration::from_secs(1));
        assert_eq!(rig.mount.state(), MountState::Refused);
    }
}

#[test]
fn transient_refusals_are_retried() {
    for error in [ErrorCode::Busy, ErrorCode::Io, ErrorCode::NoSpace] {
        let mut rig = Rig::mounted();
        rig.script.transactions = Some(error);
        rig.script.loans = Some(error);
        // An answer may be in flight.
        rig.run(STEP * 5);
        let before = rig.mount.counters().transactions_durable;
        for _ in 0..20 {
            rig.want_durable();
            rig.run(Duration::from_secs(1));
        }
        assert!((10..60).contains(&rig.transactions) && rig.loans > 10);
        assert_eq!(
            (rig.mount.state(), rig.mount.counters().transactions_durable),
            (MountState::Mounted, before)
        );
        rig.script = Script::default();
        rig.want_durable();
        rig.run(Duration::from_secs(1));
        assert!(rig.mount.counters().transactions_durable > before);
    }
}

#[test]
fn failed_transaction_is_retried_after_a_delay() {
    let mut rig = Rig::mounted();
    rig.script.transactions = Some(ErrorCode::NoSpace);
    // Enough to make a transaction due at any time.
    rig.dirty(900);
    let before = rig.transactions;
    rig.run(Duration::from_secs(5));
    let tried = rig.transactions - before;
    assert!((5..=10).contains(&tried), "{tried} times");
}

#[test]
fn full_action_queue_asks_for_a_step_only_when_it_has_room() {
    let mut rig = Rig::mounted();
    while !rig.mount.actions.is_full() {
        rig.mount.actions.push(Action::Unlisten);
    }
    assert!((0..4).any(|_| rig.mount.step(rig.now) == More::No));
    assert!(rig.mount.poll_timeout() > Some(rig.now));
    assert!(rig.mount.poll_action().is_some());
    assert!(rig.mount.poll_timeout().is_some_and(|at| at <= rig.now));
}

/// Committed items stay dirty until they are cleaned, which takes several steps.
#[test]
fn dirty_budget_waiter_needs_no_second_transaction() {
    let mut rig = Rig::mounted();
    rig.dirty(900);
    let before = rig.mount.counters().transactions_durable;
    while rig.mount.counters().transactions_durable == before {
        rig.run(STEP);
    }
    assert!(rig.mount.usage().dirty_items > 0);
    let (at, transactions) = (rig.mount.engine.slots.oldest(|_| true).unwrap(), rig.transactions);
    rig.mount.engine.slots.set_stage(at, Stage::Parked(Park::Durable));
    rig.run(STEP * 10);
    assert_eq!(rig.mount.usage().dirty_items, 0);
    assert_eq!(rig.transactions, transactions);
    assert!(!rig.mount.engine.slots.waits(|park| *park == Park::Durable));
}

#[test]
fn success_resets_the_refusal_count() {
    let mut rig = Rig::mounted();
    for round in 0..20 {
        rig.script.transactions = (round % 3 > 0).then_some(ErrorCode::Invalid);
        rig.want_durable();
        // Shorter than one and a half retry delays: one attempt per round.
        rig.run(Duration::from_millis(700));
    }
    assert_eq!(rig.mount.state(), MountState::Mounted);
}

#[test]
fn permanently_refused_loans_fail_the_mount() {
    let mut rig = Rig::mounted();
    rig.script.loans = Some(ErrorCode::TooMany);
    rig.run(Duration::from_secs(20));
    assert_eq!(rig.mount.state(), MountState::Mounted, "TooMany is transient for loans");
    rig.script.loans = Some(ErrorCode::Invalid);
    rig.run(Duration::from_secs(20));
    assert_eq!(rig.mount.refusal(), Some(Refusal::Disagreement(ErrorCode::Invalid)));
    assert!(rig.mount.is_farewell_done());
}

#[test]
fn evicted_client_sends_farewell_once_drained() {
    let mut rig = Rig::mounted();
    rig.polls_answers = false;
    rig.evict();
    rig.run(Duration::from_secs(10));
    assert_eq!(rig.mount.state(), MountState::Evicted);
    assert_eq!(rig.farewells, 0, "an answer has not been polled");
    let greeted = rig.greetings.len();
    rig.polls_answers = true;
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.answers, [(RequestId(1), Err(OpError::Io))]);
    let [farewell] = rig.greetings[greeted..] else { panic!("{:?}", rig.greetings) };
    assert!(farewell.farewell && farewell.client == Some(CLIENT));
    assert!(rig.mount.is_farewell_done() && rig.farewells == 1);
    assert_eq!(rig.mount.state(), MountState::Evicted, "the state is unchanged");
    rig.run(Duration::from_secs(60));
    assert_eq!(rig.greetings.len(), greeted + 1, "no further greeting");
}

/// The quorum block of slot 0 after a clean shutdown, whose last term was `held`.
fn stopped(held: Term, vacant: bool) -> SlotRecord {
    SlotRecord {
        slot: Slot::ALL[0],
        seq: 9,
        state: State::Stopped,
        term: held,
        held,
        highest_round: 9,
        config_gen: 1,
        confirmed: (TERM, CommitNo(1)),
        lease_ms: 1000,
        mounts: 0,
        incarnation: Incarnation([1; 16]),
        host: HostId([2; 16]),
        boot: BootId([3; 16]),
        endpoint: None,
        leaving: false,
        vacant,
        published: None,
    }
}

/// Whether a mount keeps waiting for its farewell's answer after the server has exited and left
/// this quorum block.
fn waits(expected: MountState, held: Term, vacant: bool) -> bool {
    let mut rig = Rig::new();
    rig.run(Duration::from_secs(1));
    rig.script.farewells = Some(ErrorCode::Busy);
    if expected == MountState::Evicted {
        rig.evict();
    } else if expected == MountState::Refused {
        rig.script.transactions = Some(ErrorCode::Invalid);
    } else {
        rig.mount.leave(rig.now);
    }
    for _ in 0..10 {
        // Only a mount that keeps working has anything to commit.
        if expected == MountState::Refused {
            rig.want_durable();
        }
        rig.run(Duration::from_secs(1));
    }
    assert!(rig.farewells > 0);
    assert_eq!(rig.mount.state(), expected);
    let slot_record = Some(stopped(held, vacant));
    rig.script = Script { gone: true, slot_record, ..rig.script };
    rig.mount.link.leader.session.disconnect();
    rig.run(Duration::from_secs(60));
    let ended = rig.mount.is_farewell_done();
    let end = if expected == MountState::Leaving && ended { MountState::Left } else { expected };
    assert_eq!(rig.mount.state(), end);
    // The search for a leader stops when the farewell is complete.
    assert_eq!(rig.mount.link.leader.watcher.is_polling(), !ended);
    !ended
}

#[test]
fn farewell_completes_when_later_leader_left_no_clients() {
    for expected in [MountState::Leaving, MountState::Evicted, MountState::Refused] {
        for later in [TERM, Term::new(7, 0)] {
            assert!(!waits(expected, later, true), "{expected:?} {later:?}");
            assert!(waits(expected, later, false), "{expected:?} {later:?}");
        }
    }
}

#[test]
fn trusting_an_earlier_vacancy_caught() {
    let earlier = Term::new(4, 0);
    assert!(waits(MountState::Leaving, earlier, true));
    activate(Some(Mutant::VacancyBeforeWelcome));
    assert!(!waits(MountState::Leaving, earlier, true));
    activate(None);
}

#[test]
fn farewell_is_retried_until_acknowledged() {
    for evicted in [true, false] {
        let mut rig = Rig::mounted();
        rig.script.farewells = Some(ErrorCode::Busy);
        rig.script.transactions = Some(ErrorCode::Invalid);
        if evicted {
            rig.evict();
        }
        for _ in 0..10 {
            rig.want_durable();
            rig.run(Duration::from_secs(1));
        }
        assert!(rig.farewells > 3 && rig.farewells < 30, "{}", rig.farewells);
        // Connections break meanwhile.
        rig.mount.link.leader.session.disconnect();
        rig.run(Duration::from_secs(3));
        rig.script.farewells = None;
        rig.run(Duration::from_secs(3));
        assert!(rig.mount.is_farewell_done());
    }
}

#[test]
fn refused_then_evicted_client_completes_farewell() {
    let mut rig = Rig::mounted();
    rig.polls_answers = false;
    rig.script.transactions = Some(ErrorCode::Stale);
    for _ in 0..4 {
        rig.want_durable();
        rig.run(Duration::from_secs(1));
    }
    assert_eq!(rig.mount.state(), MountState::Refused);
    rig.evict();
    rig.run(Duration::from_secs(5));
    assert_eq!(rig.mount.state(), MountState::Evicted);
    rig.polls_answers = true;
    rig.run(Duration::from_secs(5));
    assert!(rig.mount.is_farewell_done());
}

/// Inequality I8 of `docs/internals/proofs/leases.md`. A leader that is unaware of its pause renews
/// a client's lease only until it next reads the claims, which it does once per lease, and only
/// while the client keeps the connection. By then no successor has evicted the client.
#[test]
fn lease_from_paused_leader_expires_before_eviction() {
    let ms = |count: u32| Duration::from_millis(count.into());
    let (slow, fast) = (100 + quorum::DRIFT_PERCENT, 100 - quorum::DRIFT_PERCENT);
    for lease_ms in (LEASE_MS_MIN..=LEASE_MS_MAX).step_by(50) {
        let election = quorum::Timing::of_lease(lease_ms);
        let recovery = ms(recovery_ms_min(lease_ms));
        let mount = MountTiming::of_recovery(recovery);
        assert!(mount.is_valid());
        let answers = Timing::DEFAULT.idle_timeout + 2 * ms(election.lease_ms) + mount.lease;
        let evicted = ms(election.observe_ms) + recovery;
        assert!(answers * slow < evicted * fast, "a lease of {lease_ms} ms");
    }
}

/// Whether a recall, and an unmount, return blocks while write-behind data is in flight.
fn returns_unwritten_blocks() -> (bool, bool) {
    let mut rig = Rig::new();
    rig.run(Duration::from_secs(1));
    let lent = [PoolPartRecord::new(PoolPart::new(Pool::Data, 2000, 64))];
    rig.mount.engine.loans.accept(&PoolParts::new(&lent).unwrap());
    rig.mount.set_write_behind(true);
    rig.mount.with_space(|space, cx| space.on_recall(rig.now, cx));
    let returned = |rig: &Rig| rig.mount.engine.loans.counters().blocks_returned;
    rig.run(Duration::from_secs(5));
    let before = returned(&rig) > 0;
    rig.mount.set_write_behind(false);
    rig.run(Duration::from_secs(5));
    assert!(returned(&rig) >= 64, "blocks are returned after the write");
    rig.mount.set_write_behind(true);
    rig.mount.leave(rig.now);
    rig.run(Duration::from_secs(5));
    let left = rig.farewells > 0;
    rig.mount.set_write_behind(false);
    rig.run(Duration::from_secs(5));
    assert_eq!(rig.mount.state(), MountState::Left);
    (before, left)
}

#[test]
fn blocks_are_not_returned_during_write_behind() {
    assert_eq!(returns_unwritten_blocks(), (false, false));
    activate(Some(Mutant::ReturnedUnwritten));
    assert_eq!(returns_unwritten_blocks(), (true, true));
    activate(None);
}

const CACHED_DIR: Ino = Ino(1 << 10);

/// The kernel caches dentries of a directory. A change there, request 2, waits for a write lock
/// while another client's revoke arrives.
fn change_beside_invalidation(caller: Caller, op: Op) -> Rig {
    let mut limits = MountLimits::small();
    limits.locks.ttl = Duration::from_secs(1);
    let mut rig = Rig::with(&limits);
    rig.script.grants = true;
    rig.run(Duration::from_secs(1));
    assert!(rig.ask(1));
    rig.run(STEP);
    rig.run(STEP);
    rig.grant();
    rig.run(Duration::from_secs(1));

    let lock = LockName::inode(CACHED_DIR);
    assert_eq!(rig.mount.engine.locks.grant_ttl(rig.now, &lock), limits.locks.ttl);
    let request = Request { caller, now: Time::default(), op, buffer: None };
    assert!(rig.mount.submit(rig.now, RequestId(2), request).is_ok());
    rig.run(3 * STEP);
    assert_eq!(rig.asked, [(lock, Mode::Write)]);

    rig.revoke();
    rig.run(5 * STEP);
    rig
}

#[test]
fn call_that_linux_does_not_repeat_gets_no_estale() {
    let name = || NameBuf::parse(b"x").unwrap();
    let is_stale = |is_nfs_server| {
        let caller = Caller { is_nfs_server, ..Caller::new(0, 0, 1) };
        let rig = change_beside_invalidation(caller, Op::Unlink { dir: CACHED_DIR, name: name() });
        rig.answers.contains(&(RequestId(2), Err(OpError::Stale)))
    };
    let is_repeatable = |node| {
        let mode = NewMode { permissions: 0o600, umask: 0 };
        let caller = Caller::new(0, 0, 1);
        let op = Op::Mknod { dir: CACHED_DIR, name: name(), mode, node };
        Request::<()> { caller, now: Time::default(), op, buffer: None }.is_repeatable()
    };
    assert!(is_stale(false) && !is_stale(true));
    assert!(is_repeatable(NewNode::Fifo) && !is_repeatable(NewNode::Socket));

    activate(Some(Mutant::BindTakenForRepeatable));
    assert!(is_stale(true));
    activate(None);
}

/// Whether an unlink fails with ESTALE, so that the dentries can be invalidated.
fn gets_estale_retry(pid: u32) -> bool {
    let dir = CACHED_DIR;
    let unlink = Op::Unlink { dir, name: NameBuf::parse(b"x").unwrap() };
    let mut rig = change_beside_invalidation(Caller::new(0, 0, pid), unlink);
    if pid == 0 {
        return rig.answers.contains(&(RequestId(2), Err(OpError::Stale)));
    }
    let runs = rig.mount.counters().runs;
    assert!(rig.submit_from(pid, 3, Op::Getattr { ino: dir }));
    rig.run(STEP);
    let is_delayed = rig.mount.counters().runs == runs;
    let invalidation = rig.mount.poll_invalidation().unwrap();
    rig.mount.invalidated(rig.now, &invalidation);
    rig.run(STEP);
    assert!(rig.mount.counters().runs > runs, "the walk resumes after the invalidation");
    is_delayed && rig.answers.contains(&(RequestId(2), Err(OpError::Stale)))
}

#[test]
fn unidentified_thread_gets_no_estale_retry() {
    assert!(!gets_estale_retry(0));
}

#[test]
fn operation_blocking_an_invalidation_gets_estale() {
    assert!(gets_estale_retry(1));
    for mutant in [Mutant::StaleNotAnswered, Mutant::RetriedInInvalidation] {
        activate(Some(mutant));
        let is_retried = gets_estale_retry(1);
        activate(None);
        assert!(!is_retried, "{mutant:?}");
    }
}
