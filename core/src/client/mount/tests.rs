//! The end of a mount, against a server that a test plays: it greets and refuses as told.

extern crate std;

use super::ops::slots::{Park, Stage};
use super::{Frozen, Mount, MountConfig, MountLimits, MountState, MountTiming, Refusal};
use crate::arena::Arena;
use crate::arena::tests::region;
use crate::client::items::Edit;
use crate::client::items::key::key_bytes;
use crate::client::op::{Answer, Caller, NameBuf, Op, OpError, Request, RequestId};
use crate::format::item::Time;
use crate::format::key::{Key, KeyBytes};
use crate::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use crate::format::quorum::{Ballot, BootId, HostId, Incarnation, LEASE_MS_MAX, Slot, State};
use crate::format::records::Pool;
use crate::format::root::{Root, RootBlock};
use crate::format::super_block::tests::identity;
use crate::format::super_block::{LEASE_MS_MIN, Super, recovery_ms_min};
use crate::format::wire::greeting::{FEATURE_CARDS, FEATURE_ONE_DEVICE};
use crate::format::wire::greeting::{Greeting, Machine};
use crate::format::wire::message::{
    ClientRequest, LockTell, ManifestRoot, Outcome, PoolPart, PoolPartRecord, PoolParts, RootNow,
    ServerAnswer, ServerRequest, Statfs, TransactionDone,
};
use crate::format::wire::message::{LoanPurpose, LoanRequest};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo, Ino, Seq, Term};
use crate::lock::{LockName, Mode, ToClient, ToServer};
use crate::mutant::{Mutant, activate};
use crate::net::{
    Cluster, ClusterKey, Incoming, LineLimits, ServerSessions, ServerSessionsConfig,
    ServerSessionsEvent, ServerSessionsLimits, SessionLimits, Timing,
};
use crate::node::{Action, Event, Node};
use crate::quorum;
use core::net::Ipv6Addr;
use core::time::Duration;
use outrider_hal::{Block, BlockNo, BlockOp, Completion, Endpoint, Instant, StreamId};
use std::vec::Vec;

mod waiters;

const CLIENT: ClientId = ClientId(7);
/// The term of the server.
const TERM: Term = Term::new(5, 0);
const STEP: Duration = Duration::from_millis(20);
/// The server, as its block has it.
pub(super) const LEADER: quorum::Leader = quorum::Leader {
    term: TERM,
    endpoint: Endpoint { addr: Ipv6Addr::LOCALHOST, port: 7000 },
    seq: 1,
    incarnation: Incarnation([1; 16]),
};

/// What the server does.
#[derive(Debug, Clone, Copy, Default)]
struct Manners {
    transactions: Option<ErrorCode>,
    loans: Option<ErrorCode>,
    farewells: Option<ErrorCode>,
    /// It lets nobody in.
    greetings: Option<ErrorCode>,
    /// It has given the client up.
    evicted: bool,
    /// It doesn't write to the mount's device.
    silent: bool,
    /// Something else stands there.
    replaced: bool,
    /// It is gone, and this is what it has left.
    gone: bool,
    ballot: Option<Ballot>,
    /// It grants locks, when the test says so.
    grants: bool,
    /// It takes no messages for now.
    busy: bool,
}

struct Rig {
    volume: Super,
    mount: Mount<'static>,
    sessions: ServerSessions<'static>,
    manners: Manners,
    now: Instant,
    streams: u64,
    stream: Option<StreamId>,
    greetings: Vec<Greeting>,
    transactions: u32,
    loans: u32,
    farewells: u32,
    asked: Vec<(LockName, Mode)>,
    /// What it takes to be held, and of which generation.
    held: Vec<(LockName, u64)>,
    generation: u64,
    /// Times the mount wanted to connect to somebody.
    connects: u32,
    /// What the platform was told, once it has looked.
    answers: Vec<(RequestId, Result<(), OpError>)>,
    looks: bool,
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
        };
        let sessions_limits = ServerSessionsLimits {
            clients_max: 2,
            guests_max: 1,
            half_open_max: 2,
            session: SessionLimits { asks_max: 8, answers_max: 32 },
            line: LineLimits::MIN,
        };
        let carve = |arena: &mut Arena<'static>| {
            let cluster = Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key));
            // It knows no file locks.
            let cluster = Cluster { features: FEATURE_ONE_DEVICE | FEATURE_CARDS, ..cluster };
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
            manners: Manners::default(),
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
            looks: true,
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
                // Nobody is where it knocks.
                Action::Connect { attempt, .. } => {
                    self.connects += 1;
                    self.mount.handle(self.now, Event::ConnectFailed { attempt });
                }
                action => panic!("{action:?}"),
            }
        }
        while self.looks
            && let Some((id, answer)) = self.mount.poll_answer()
        {
            let Answer::Done { result, .. } = answer else { panic!("nothing is moved") };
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
                ServerSessionsEvent::Up(session) if self.manners.grants => {
                    let what = ServerRequest::Recover(KeyBytes::ZERO);
                    self.sessions.request(session, &what).unwrap();
                }
                ServerSessionsEvent::Message(_)
                | ServerSessionsEvent::Up(_)
                | ServerSessionsEvent::Down(..) => {}
            }
        }
        while !self.manners.busy
            && let Some(session) = self.sessions.find(CLIENT)
            && self.sessions.head(session).is_some()
        {
            self.on_message(session);
        }
    }

    /// Reads the head, the super block, or a quorum block.
    fn read(&mut self, at: BlockNo, block: &mut Block) {
        // Where it listens it doesn't say.
        let leads = Ballot { state: State::Elected, ..stopped(TERM, false) };
        let ballot = self.manners.ballot.or((!self.manners.silent).then_some(leads));
        if at < SUPER_BLKNO {
            *block = Block::ZERO;
        } else if at == SUPER_BLKNO {
            self.volume.seal(block, at);
        } else if let Some(ballot) = ballot.filter(|it| at == it.slot.blkno(QUORUM_BLKNO)) {
            let seq = if ballot.state == State::Elected { self.now.0 >> 20 } else { ballot.seq };
            Ballot { seq, ..ballot }.emit(block, &self.volume.volume(), QUORUM_BLKNO);
        }
        if self.manners.replaced {
            *block = Block([0x5a; 4096]);
        }
    }

    /// Where servers are is not asked here.
    fn connect(&mut self) {
        let stream = StreamId(self.streams + 1);
        let is_there = !self.manners.gone && !self.manners.silent;
        if is_there && self.mount.way.greet(self.now, stream) {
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
        if self.manners.evicted && !greeting.farewell {
            return self.sessions.refuse(self.now, stream, ErrorCode::Evicted);
        }
        if let Some(error) = self.manners.greetings {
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
        let answer = match self.sessions.head(session) {
            Some(Incoming::Request(ClientRequest::Root)) => {
                let (seq_stable, seq_open) = (Seq(0), Seq(5));
                Outcome::Done(ServerAnswer::Root(RootNow { root, seq_stable, seq_open }))
            }
            Some(Incoming::Request(ClientRequest::Statfs)) => {
                let (blocks, blocks_free, ino_next) = (1 << 14, 1 << 13, Ino(9));
                Outcome::Done(ServerAnswer::Statfs(Statfs { blocks, blocks_free, ino_next }))
            }
            Some(Incoming::Request(ClientRequest::Loan(request))) => {
                assert_eq!(request.purpose, LoanPurpose::Unstated, "the server lacks the feature");
                self.loans += 1;
                Outcome::Failed(self.manners.loans.unwrap_or(ErrorCode::NoSpace), None)
            }
            Some(Incoming::Request(ClientRequest::Transaction(request))) => {
                self.transactions += 1;
                let (number, seq_next, seq_stable) = (request.number, Seq(9), Seq(0));
                let done = TransactionDone { number, seq_next, seq_stable, root };
                refused(self.manners.transactions, ServerAnswer::Transaction(done))
            }
            Some(Incoming::Request(ClientRequest::Farewell)) => {
                self.farewells += 1;
                refused(self.manners.farewells, ServerAnswer::Farewell)
            }
            Some(Incoming::Request(ClientRequest::CompactReady(_))) => {
                Outcome::Done(ServerAnswer::CompactReady)
            }
            Some(Incoming::Request(ClientRequest::LockAsk(record))) => {
                match ToServer::parse(&record).unwrap() {
                    ToServer::Request { name, mode } => self.asked.push((name, mode)),
                    ToServer::Release { name, generation, .. } => {
                        self.held.retain(|held| *held != (name, generation));
                    }
                }
                Outcome::Done(ServerAnswer::LockAsk)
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

    /// Grants all that was asked for.
    fn grant(&mut self) {
        for (name, mode) in core::mem::take(&mut self.asked) {
            self.generation += 1;
            self.held.push((name, self.generation));
            self.tell(&ToClient::Grant { name, generation: self.generation, mode }, Some(root()));
        }
    }

    /// Revokes all that it takes to be held.
    fn revoke(&mut self) {
        for (name, generation) in self.held.clone() {
            self.tell(&ToClient::Revoke { name, generation, to: Mode::Null }, None);
        }
    }

    fn tell(&mut self, message: &ToClient, root: Option<ManifestRoot>) {
        let session = self.sessions.find(CLIENT).unwrap();
        let tell = LockTell { lock: message.emit().unwrap(), root };
        self.sessions.request(session, &ServerRequest::LockTell(tell)).unwrap();
    }

    /// Asks for something that waits for a lock of its own.
    fn ask(&mut self, id: u64) -> bool {
        self.submit(id, Op::Getattr { ino: Ino(id << 10) })
    }

    fn submit(&mut self, id: u64, op: Op) -> bool {
        self.submit_from(1, id, op)
    }

    fn submit_from(&mut self, pid: u32, id: u64, op: Op) -> bool {
        let (caller, now) = (Caller::new(0, 0, pid), Time::default());
        let request = Request { caller, now, op, lent: None };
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

    /// So many items are dirty, and there are blocks for their runs.
    fn dirty(&mut self, count: u64) {
        let lend = |pool, start, count| PoolPartRecord::new(PoolPart { pool, start, count });
        let lent = [lend(Pool::Runs, 1000, 512), lend(Pool::RunIds, 9, 64)];
        self.mount.loans.accept(&PoolParts::new(&lent).unwrap());
        self.run(STEP);
        for ino in 0..count {
            let key = key_bytes(&Key::meta_seq(Seq(1), Ino(ino)));
            let edits = [Edit::CreateBlind { key, value: &[] }];
            let plan = self.mount.items.plan(&edits).unwrap();
            self.mount.items.apply(plan, &edits);
        }
    }

    /// Somebody waits for a transaction, though nothing is dirty.
    fn want_durable(&mut self) {
        self.mount.due.for_lock = true;
    }

    fn evict(&mut self) {
        self.manners.evicted = true;
        let session = self.sessions.find(CLIENT).unwrap();
        self.sessions.dismiss(session);
    }
}

/// The only root that there is.
fn root() -> ManifestRoot {
    ManifestRoot { commit: CommitNo(1), ..ManifestRoot::default() }
}

/// What makes room to send comes behind what the server has sent before: here revokes of locks that
/// the mount has just given back.
#[test]
fn messages_are_taken_while_there_is_no_room_to_send() {
    let mut limits = MountLimits::small();
    limits.locks.idle = 1;
    limits.session.session.asks_max = 2;
    let mut rig = Rig::with(&limits);
    rig.manners.grants = true;
    rig.run(Duration::from_secs(1));
    assert!((1..=4).all(|id| rig.ask(id)));
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.asked.len(), 4);
    rig.manners.busy = true;
    rig.grant();
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.answers.len(), 4);
    assert!(rig.mount.way.session.can_request(Kind::LockAsk).is_err(), "there is no room");
    rig.revoke();
    rig.run(Duration::from_secs(1));
    rig.manners.busy = false;
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.held, []);
    assert!(rig.ask(5));
    rig.run(Duration::from_secs(1));
    rig.grant();
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.answers.len(), 5);
}

#[test]
fn a_mount_that_no_server_lets_in_knows_why() {
    let mut rig = Rig::new();
    rig.manners.greetings = Some(ErrorCode::TooMany);
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.mount.state(), MountState::Joining);
    assert_eq!(rig.mount.turned_away(), Some(ErrorCode::TooMany));
    rig.manners.greetings = None;
    rig.run(Duration::from_secs(3));
    assert_eq!((rig.mount.state(), rig.mount.turned_away()), (MountState::Mounted, None));
}

/// How long a mount works that is served, and how it stands then, if its device is like this.
fn works_on(silent: bool, replaced: bool) -> (Duration, MountState) {
    let mut rig = Rig::mounted();
    (rig.manners.silent, rig.manners.replaced) = (silent, replaced);
    let since = rig.now;
    while rig.mount.lease_end().is_some() && rig.now.since(since) < Duration::from_secs(60) {
        rig.run(STEP);
    }
    let worked = rig.now.since(since);
    rig.run(Duration::from_secs(20));
    (worked, rig.mount.state())
}

#[test]
fn a_mount_whose_device_is_not_the_leaders_any_more_writes_no_longer_than_a_lease() {
    let lease = MountTiming::NORMAL.lease;
    assert_eq!(works_on(false, false), (Duration::from_secs(60), MountState::Mounted));
    let (worked, state) = works_on(true, false);
    assert!(worked <= lease && state == MountState::Suspended, "{worked:?} {state:?}");
    let (worked, state) = works_on(false, true);
    assert!(worked <= lease / 2 && state == MountState::Refused, "{worked:?} {state:?}");
}

#[test]
fn a_mount_that_does_not_look_would_write_into_what_has_replaced_the_volume() {
    activate(Some(Mutant::MountWithoutLook));
    let (worked, _) = works_on(false, true);
    activate(None);
    assert_eq!(worked, Duration::from_secs(60));
}

/// A mount of a copy that somebody listened on when it was taken.
fn frozen() -> Rig {
    let mut rig = Rig::of(&MountLimits::small(), true);
    let listened = Ballot { state: State::Listening, ..stopped(TERM, false) };
    rig.manners.ballot = Some(Ballot { endpoint: Some(LEADER.endpoint), ..listened });
    rig.manners.silent = true;
    let root = RootBlock::empty();
    let mut block = Block::ZERO;
    let at = Root::seal(&root, &rig.volume.volume(), CommitNo(1), &mut block);
    let root = Root::open(&block, &rig.volume.volume(), at, rig.volume.blocks()).unwrap();
    assert!(rig.mount.freeze(rig.now, &Frozen::new(&root, rig.volume.blocks(), None, 0, &[])));
    rig
}

#[test]
fn a_frozen_volume_is_read_without_a_server_until_somebody_uses_it() {
    let mut rig = frozen();
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.mount.state(), MountState::Joining, "whoever leads may still write");
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.mount.state(), MountState::Mounted);
    for id in 1..100 {
        assert!(rig.ask(id));
        rig.run(STEP * 2);
        assert_eq!(rig.answers.pop(), Some((RequestId(id), Err(OpError::Stale))));
    }
    assert!(rig.submit(100, Op::Statfs));
    rig.run(Duration::from_secs(600));
    assert_eq!(rig.answers.pop(), Some((RequestId(100), Ok(()))));
    assert_eq!((rig.mount.state(), rig.connects), (MountState::Mounted, 0));
    // A server starts.
    (rig.manners.silent, rig.manners.ballot) = (false, None);
    rig.run(Duration::from_secs(2));
    assert_eq!(rig.mount.refusal(), Some(Refusal::InUse(Slot::ALL[0])));
    assert!(!rig.ask(101) && rig.mount.has_parted());
    assert_eq!(rig.connects, 0);
}

#[test]
fn a_frozen_volume_that_is_used_from_the_start_is_never_read() {
    let mut rig = frozen();
    (rig.manners.silent, rig.manners.ballot) = (false, None);
    assert!(rig.ask(1));
    rig.run(Duration::from_secs(2));
    assert_eq!(rig.mount.refusal(), Some(Refusal::InUse(Slot::ALL[0])));
    assert_eq!(rig.answers, [(RequestId(1), Err(OpError::Io))]);
}

#[test]
fn a_frozen_volume_that_is_replaced_is_gone() {
    let mut rig = frozen();
    rig.run(Duration::from_secs(2));
    rig.manners.replaced = true;
    rig.run(Duration::from_secs(4));
    assert_eq!(rig.mount.refusal(), Some(Refusal::VolumeGone));
}

#[test]
fn a_mount_of_a_frozen_volume_leaves_at_once() {
    let mut rig = frozen();
    rig.run(Duration::from_secs(2));
    assert!(rig.ask(1));
    rig.run(Duration::from_secs(1));
    rig.mount.leave(rig.now);
    rig.run(STEP);
    assert_eq!((rig.mount.state(), rig.connects), (MountState::Left, 0));
}

/// umount(8) asks for them before it unmounts.
#[test]
fn the_volumes_numbers_are_told_when_there_is_no_server_any_more() {
    let mut rig = Rig::mounted();
    rig.manners.gone = true;
    rig.mount.way.session.disconnect();
    assert!(rig.submit(2, Op::Statfs));
    rig.run(STEP);
    assert_eq!(rig.answers, [(RequestId(2), Ok(()))]);
    rig.run(Duration::from_secs(60));
    assert_eq!(rig.mount.state(), MountState::Suspended);
    assert!(rig.submit(3, Op::Statfs));
    rig.run(STEP);
    assert_eq!(rig.answers[1..], [(RequestId(3), Ok(()))]);
}

#[test]
fn a_mount_that_is_refused_for_good_gives_up_and_says_so() {
    for error in [ErrorCode::Invalid, ErrorCode::Stale, ErrorCode::TooMany] {
        let mut rig = Rig::mounted();
        let before = rig.transactions;
        rig.manners.transactions = Some(error);
        for _ in 0..20 {
            rig.want_durable();
            rig.run(Duration::from_secs(1));
        }
        assert_eq!(rig.transactions - before, 4, "it has tried a few times");
        assert_eq!(
            (rig.mount.state(), rig.mount.refusal()),
            (MountState::Refused, Some(Refusal::Disagreement(error)))
        );
        assert_eq!(rig.answers, [(RequestId(1), Err(OpError::Io))], "who waited was told");
        assert!(!rig.ask(2), "and nothing more is taken");
        // What it was lent is not kept for it, and it looks for no server any more.
        assert!(rig.mount.has_parted());
        assert_eq!((rig.farewells, rig.greetings.len()), (1, 1));
        rig.mount.leave(rig.now);
        rig.run(Duration::from_secs(1));
        assert_eq!(rig.mount.state(), MountState::Refused);
    }
}

#[test]
fn trouble_that_passes_is_waited_for() {
    for error in [ErrorCode::Busy, ErrorCode::Io, ErrorCode::NoSpace] {
        let mut rig = Rig::mounted();
        rig.manners.transactions = Some(error);
        rig.manners.loans = Some(error);
        // An answer may be on its way.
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
        rig.manners = Manners::default();
        rig.want_durable();
        rig.run(Duration::from_secs(1));
        assert!(rig.mount.counters().transactions_durable > before);
    }
}

#[test]
fn a_transaction_that_fails_is_followed_by_a_pause() {
    let mut rig = Rig::mounted();
    rig.manners.transactions = Some(ErrorCode::NoSpace);
    // Enough to make a transaction due at any time.
    rig.dirty(900);
    let before = rig.transactions;
    rig.run(Duration::from_secs(5));
    let tried = rig.transactions - before;
    assert!((5..=10).contains(&tried), "{tried} times");
}

/// What is durable is dirty until it has been gone through, which takes some steps.
#[test]
fn who_waits_for_the_dirty_budget_needs_no_second_transaction() {
    let mut rig = Rig::mounted();
    rig.dirty(900);
    let before = rig.mount.counters().transactions_durable;
    while rig.mount.counters().transactions_durable == before {
        rig.run(STEP);
    }
    assert!(rig.mount.usage().dirty_items > 0);
    let (at, transactions) = (rig.mount.slots.oldest(|_| true).unwrap(), rig.transactions);
    rig.mount.slots.stand(at, Stage::Parked(Park::Durable));
    rig.run(STEP * 10);
    assert_eq!(rig.mount.usage().dirty_items, 0);
    assert_eq!(rig.transactions, transactions);
    assert!(!rig.mount.slots.waits(|park| *park == Park::Durable));
}

#[test]
fn refusals_with_a_success_between_them_are_forgotten() {
    let mut rig = Rig::mounted();
    for round in 0..20 {
        rig.manners.transactions = (round % 3 > 0).then_some(ErrorCode::Invalid);
        rig.want_durable();
        // Not as long as a pause and a half: one try in each round.
        rig.run(Duration::from_millis(700));
    }
    assert_eq!(rig.mount.state(), MountState::Mounted);
}

/// The session still holds a request that was encoded for a leader with the feature.
#[test]
fn loan_purpose_is_not_resent_to_a_server_without_the_feature() {
    let mut rig = Rig::new();
    let request = LoanRequest {
        number: 1,
        data_blocks: 0,
        run_blocks: 128,
        inodes: 0,
        run_ids: 0,
        journal_blocks: 0,
        purpose: LoanPurpose::Delete,
        returned: PoolParts::default(),
    };
    rig.mount.loans.close();
    rig.mount.way.session.request(&ClientRequest::Loan(request)).unwrap();
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.loans, 1);
}

#[test]
fn a_mount_whose_loans_are_refused_for_good_gives_up_too() {
    let mut rig = Rig::mounted();
    rig.manners.loans = Some(ErrorCode::TooMany);
    rig.run(Duration::from_secs(20));
    assert_eq!(rig.mount.state(), MountState::Mounted, "that passes when some are used");
    rig.manners.loans = Some(ErrorCode::Invalid);
    rig.run(Duration::from_secs(20));
    assert_eq!(rig.mount.refusal(), Some(Refusal::Disagreement(ErrorCode::Invalid)));
    assert!(rig.mount.has_parted());
}

#[test]
fn who_is_evicted_says_farewell_when_nothing_of_it_is_under_way() {
    let mut rig = Rig::mounted();
    rig.looks = false;
    rig.evict();
    rig.run(Duration::from_secs(10));
    assert_eq!(rig.mount.state(), MountState::Evicted);
    assert_eq!(rig.farewells, 0, "the platform has something of it still");
    let greeted = rig.greetings.len();
    rig.looks = true;
    rig.run(Duration::from_secs(1));
    assert_eq!(rig.answers, [(RequestId(1), Err(OpError::Io))]);
    let [farewell] = rig.greetings[greeted..] else { panic!("{:?}", rig.greetings) };
    assert!(farewell.farewell && farewell.client == Some(CLIENT));
    assert!(rig.mount.has_parted() && rig.farewells == 1);
    assert_eq!(rig.mount.state(), MountState::Evicted, "for its users nothing has changed");
    rig.run(Duration::from_secs(60));
    assert_eq!(rig.greetings.len(), greeted + 1, "and it asks for nothing more");
}

/// What the voter of slot 0 shows that has stopped, and held this term last.
fn stopped(held: Term, vacant: bool) -> Ballot {
    Ballot {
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
    }
}

/// A mount whose server is gone for ever, and has left this, says farewell: whether it waits.
fn waits(life: MountState, held: Term, vacant: bool) -> bool {
    let mut rig = Rig::new();
    rig.run(Duration::from_secs(1));
    rig.manners.farewells = Some(ErrorCode::Busy);
    if life == MountState::Evicted {
        rig.evict();
    } else if life == MountState::Refused {
        rig.manners.transactions = Some(ErrorCode::Invalid);
    } else {
        rig.mount.leave(rig.now);
    }
    for _ in 0..10 {
        // Only a mount that goes on working has anything to make durable.
        if life == MountState::Refused {
            rig.want_durable();
        }
        rig.run(Duration::from_secs(1));
    }
    assert!(rig.farewells > 0);
    assert_eq!(rig.mount.state(), life);
    let ballot = Some(stopped(held, vacant));
    rig.manners = Manners { gone: true, ballot, ..rig.manners };
    rig.mount.way.session.disconnect();
    rig.run(Duration::from_secs(60));
    let ended = rig.mount.has_parted();
    let end = if life == MountState::Leaving && ended { MountState::Left } else { life };
    assert_eq!(rig.mount.state(), end);
    // It looks for nobody any more.
    assert_eq!(rig.mount.way.watcher.is_looking(), !ended);
    !ended
}

#[test]
fn a_farewell_is_over_when_a_leader_since_the_welcome_has_left_nobody_recorded() {
    for life in [MountState::Leaving, MountState::Evicted, MountState::Refused] {
        for later in [TERM, Term::new(7, 0)] {
            assert!(!waits(life, later, true), "{life:?} {later:?}");
            assert!(waits(life, later, false), "{life:?} {later:?}");
        }
    }
}

#[test]
fn who_believes_an_earlier_vacancy_would_leave_its_record_behind() {
    let earlier = Term::new(4, 0);
    assert!(waits(MountState::Leaving, earlier, true));
    activate(Some(Mutant::VacancyBeforeWelcome));
    assert!(!waits(MountState::Leaving, earlier, true));
    activate(None);
}

#[test]
fn a_farewell_is_said_until_it_is_heard() {
    for evicted in [true, false] {
        let mut rig = Rig::mounted();
        rig.manners.farewells = Some(ErrorCode::Busy);
        rig.manners.transactions = Some(ErrorCode::Invalid);
        if evicted {
            rig.evict();
        }
        for _ in 0..10 {
            rig.want_durable();
            rig.run(Duration::from_secs(1));
        }
        assert!(rig.farewells > 3 && rig.farewells < 30, "{}", rig.farewells);
        // Connections break meanwhile.
        rig.mount.way.session.disconnect();
        rig.run(Duration::from_secs(3));
        rig.manners.farewells = None;
        rig.run(Duration::from_secs(3));
        assert!(rig.mount.has_parted());
    }
}

#[test]
fn who_is_refused_and_then_evicted_parts_too() {
    let mut rig = Rig::mounted();
    rig.looks = false;
    rig.manners.transactions = Some(ErrorCode::Stale);
    for _ in 0..4 {
        rig.want_durable();
        rig.run(Duration::from_secs(1));
    }
    assert_eq!(rig.mount.state(), MountState::Refused);
    rig.evict();
    rig.run(Duration::from_secs(5));
    assert_eq!(rig.mount.state(), MountState::Evicted);
    rig.looks = true;
    rig.run(Duration::from_secs(5));
    assert!(rig.mount.has_parted());
}

/// Inequality I8 of `docs/internals/proofs-leases.md`: a leader that did not notice its pause
/// renews the lease of a mount for the last time when it has read the claims, which it does once
/// per lease, and only while that mount has not given up the connection. By then no successor has
/// evicted the mount.
#[test]
fn a_lease_that_a_stopped_leader_renews_is_over_before_its_successor_evicts_the_mount() {
    let ms = |count: u32| Duration::from_millis(count.into());
    let (slow, fast) = (100 + quorum::DRIFT_PERCENT, 100 - quorum::DRIFT_PERCENT);
    for lease_ms in (LEASE_MS_MIN..=LEASE_MS_MAX).step_by(50) {
        let election = quorum::Timing::of_lease(lease_ms);
        let recovery = ms(recovery_ms_min(lease_ms));
        let mount = MountTiming::of_recovery(recovery);
        assert!(mount.is_valid());
        let answers = Timing::DEFAULT.silence + 2 * ms(election.lease_ms) + mount.lease;
        let evicted = ms(election.observe_ms) + recovery;
        assert!(answers * slow < evicted * fast, "a lease of {lease_ms} ms");
    }
}

/// Whether a mount that is asked to leave, and for blocks, gives anything back while data are on
/// their way to the device.
fn gives_back_unwritten() -> (bool, bool) {
    let mut rig = Rig::new();
    rig.run(Duration::from_secs(1));
    let lent = [PoolPartRecord::new(PoolPart { pool: Pool::Data, start: 2000, count: 64 })];
    rig.mount.loans.accept(&PoolParts::new(&lent).unwrap());
    rig.mount.note_behind(true);
    rig.mount.on_recall(rig.now);
    let returned = |rig: &Rig| rig.mount.loans.counters().blocks_returned;
    rig.run(Duration::from_secs(5));
    let before = returned(&rig) > 0;
    rig.mount.note_behind(false);
    rig.run(Duration::from_secs(5));
    assert!(returned(&rig) >= 64, "they go back then");
    rig.mount.note_behind(true);
    rig.mount.leave(rig.now);
    rig.run(Duration::from_secs(5));
    let left = rig.farewells > 0;
    rig.mount.note_behind(false);
    rig.run(Duration::from_secs(5));
    assert_eq!(rig.mount.state(), MountState::Left);
    (before, left)
}

#[test]
fn nothing_goes_back_while_data_are_written_to_it() {
    assert_eq!(gives_back_unwritten(), (false, false));
    activate(Some(Mutant::GivenBackUnwritten));
    assert_eq!(gives_back_unwritten(), (true, true));
    activate(None);
}

/// The kernel believes in something in a directory, and a process is about to take a name away
/// there, for which the mount waits for more than reading. Another mount came first: whether the
/// process is sent away, so that the kernel can forget.
fn is_turned_back(pid: u32) -> bool {
    let mut limits = MountLimits::small();
    limits.locks.valid = Duration::from_secs(1);
    let mut rig = Rig::with(&limits);
    rig.manners.grants = true;
    rig.run(Duration::from_secs(1));
    assert!(rig.ask(1));
    rig.run(STEP);
    rig.run(STEP);
    rig.grant();
    rig.run(Duration::from_secs(1));
    let dir = Ino(1 << 10);
    assert_eq!(rig.mount.locks.believe(rig.now, &LockName::inode(dir)), limits.locks.valid);
    assert!(rig.submit_from(pid, 2, Op::Unlink { dir, name: NameBuf::parse(b"x").unwrap() }));
    rig.run(3 * STEP);
    assert_eq!(rig.asked, [(LockName::inode(dir), Mode::Write)]);
    rig.revoke();
    rig.run(5 * STEP);
    if pid == 0 {
        return rig.answers.contains(&(RequestId(2), Err(OpError::Stale)));
    }
    let runs = rig.mount.counters().runs;
    assert!(rig.submit_from(pid, 3, Op::Getattr { ino: dir }));
    rig.run(STEP);
    let stays_away = rig.mount.counters().runs == runs;
    let recall = rig.mount.poll_recall().unwrap();
    rig.mount.forgotten(rig.now, &recall);
    rig.run(STEP);
    assert!(rig.mount.counters().runs > runs, "its walk goes on after the recall");
    stays_away && rig.answers.contains(&(RequestId(2), Err(OpError::Stale)))
}

#[test]
fn unidentified_thread_gets_no_estale_retry() {
    assert!(!is_turned_back(0));
}

#[test]
fn who_is_in_the_way_of_a_recall_is_turned_back() {
    assert!(is_turned_back(1));
    for mutant in [Mutant::StaleNotAnswered, Mutant::RepeatedInRecall] {
        activate(Some(mutant));
        let turned_back = is_turned_back(1);
        activate(None);
        assert!(!turned_back, "{mutant:?}");
    }
}
