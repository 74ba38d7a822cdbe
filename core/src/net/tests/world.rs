//! A test harness: one client, several servers that lead in turn, the byte queues between them, and
//! a model of the messages that each owner must see.

use super::std::collections::{BTreeMap, VecDeque};
use crate::arena::Arena;
use crate::format::key::Key;
use crate::format::wire::blocks::{PackedBlock, pack};
use crate::format::wire::greeting::{Greeting, Machine, Role};
use crate::format::wire::message::{
    ClientAnswer, ClientRequest, HeldLocks, LockNotify, LockRecord, ManifestRoot, Outcome, Pool,
    PoolPart, PoolPartRecord, PoolParts, ServerAnswer, ServerRequest, Transaction, TransactionDone,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo, Seq, Term};
use crate::net::{
    BufferLimits, ClientSession, ClientSessionConfig, ClientSessionEvent, ClientSessionLimits,
    Cluster, ClusterKey, End, Incoming, NotSent, ServerSessions, ServerSessionsConfig,
    ServerSessionsEvent, ServerSessionsLimits, SessionId, SessionLimits, Stale, Ticket, Timing,
};
use core::mem::MaybeUninit;
use core::time::Duration;
use outrider_hal::{Block, BlockNo, Instant, StreamId};
use zerocopy::FromZeros;

use super::std::vec;
use super::std::vec::Vec;

pub(super) const SERVERS: usize = 3;
pub(super) const FSID: u64 = 0x00f5_1d00;
pub(super) const KEY: ClusterKey = ClusterKey([7; 32]);
pub(super) const WINDOWS: SessionLimits =
    SessionLimits { own_requests_max: 3, peer_requests_max: 3 };

pub(super) const LINKS: ServerSessionsLimits = ServerSessionsLimits {
    clients_max: 2,
    admins_max: 1,
    half_open_max: 2,
    session: WINDOWS,
    buffers: BufferLimits::MIN,
};

pub(super) fn cluster() -> Cluster {
    Cluster::new(FSID, KEY)
}

pub(super) fn client_config(cluster: Cluster, nonce: u8) -> ClientSessionConfig {
    ClientSessionConfig {
        cluster,
        timing: Timing::DEFAULT,
        role: Role::Mount,
        nonce: [nonce; 16],
        machine: Machine::default(),
        read_only: false,
    }
}

/// Calls `run` with an arena of exactly `bytes`, the size that `carve` measured.
pub(super) fn with_arena<T>(bytes: usize, run: impl FnOnce(&mut Arena<'_>) -> T) -> T {
    let align = crate::arena::REGION_ALIGN;
    let mut region = vec![MaybeUninit::uninit(); bytes + align];
    let start = region.as_ptr().align_offset(align);
    run(&mut Arena::new(&mut region[start..start + bytes]).unwrap())
}

pub(super) fn carve_server<'m>(arena: &mut Arena<'m>, cluster: Cluster) -> ServerSessions<'m> {
    let config = ServerSessionsConfig { cluster, timing: Timing::DEFAULT };
    ServerSessions::carve(arena, LINKS, config).unwrap()
}

pub(super) fn carve_client<'m>(
    arena: &mut Arena<'m>,
    config: ClientSessionConfig,
) -> ClientSession<'m> {
    let limits = ClientSessionLimits { session: WINDOWS, buffers: BufferLimits::MIN };
    ClientSession::carve(arena, &limits, config).unwrap()
}

/// Runs a test in a new world.
pub(super) fn with_world<T>(run: impl FnOnce(&mut World<'_>) -> T) -> T {
    with_world_of(true, run)
}

/// The same, with a client that may not offer encryption.
pub(super) fn with_world_of<T>(encrypts: bool, run: impl FnOnce(&mut World<'_>) -> T) -> T {
    let mut measure = Arena::measuring();
    World::carve(&mut measure, encrypts);
    with_arena(measure.bytes_used(), |arena| run(&mut World::carve(arena, encrypts)))
}

/// A connection and its bytes in flight.
pub(super) struct Wire {
    pub(super) server: usize,
    stream: StreamId,
    pub(super) up: VecDeque<u8>,
    pub(super) down: VecDeque<u8>,
    client_open: bool,
    server_open: bool,
}

/// A message that an owner has taken but not finished.
struct Pending {
    server: usize,
    session: Option<SessionId>,
    ticket: Ticket,
    /// `None` for answers, which only need to be recorded.
    serial: Option<u64>,
}

/// The model of a server's owner.
#[derive(Default)]
struct ServerModel {
    session: Option<SessionId>,
    /// Serials of the requests taken, in order.
    taken: Vec<u64>,
    /// For each own request, by serial: true if the answer was taken.
    asked: Vec<bool>,
    /// Maps the id of each own request to its serial.
    names: BTreeMap<u64, u64>,
    /// Number of own requests that the client has taken.
    taken_by_client: u64,
}

pub(super) struct World<'m> {
    pub(super) now: Instant,
    pub(super) client: ClientSession<'m>,
    pub(super) servers: Vec<ServerSessions<'m>>,
    models: Vec<ServerModel>,
    pub(super) wires: Vec<Wire>,
    /// Index of the current leader. All servers up to it have been started.
    pub(super) leader: usize,
    /// For each client request, by serial: true if the answer was taken or will never come.
    pub(super) asked: Vec<bool>,
    names: BTreeMap<u64, u64>,
    /// Serials of the single-term requests that are unanswered and can still be answered.
    of_one_term: Vec<u64>,
    /// Maps the serial of each dropped request to the first server that must not see it.
    dropped: BTreeMap<u64, usize>,
    client_pending: Vec<Pending>,
    server_pending: Vec<Pending>,
    transactions: u64,
    /// Number of extents that a transaction frees.
    pub(super) extents: usize,
    streams: u64,
    /// The reasons why connections ended at the client.
    pub(super) ends: Vec<End>,
    pub(super) server_ends: Vec<End>,
    /// Bytes delivered so far, up and down. `cut_at` is the count at which to cut the connection.
    pub(super) delivered: [usize; 2],
    pub(super) cut_at: [Option<usize>; 2],
    /// If true, the next server takes over after a cut.
    pub(super) fail_over_on_cut: bool,
    pub(super) evicted: bool,
    pub(super) resumed: u32,
    pub(super) renewed: u32,
    /// Block frames that the client has taken.
    pub(super) block_frames: u32,
}

/// Returns a lock record from `server`. The client uses server number 0.
fn lock(server: usize, serial: u64) -> LockRecord {
    let name = Key { first: server as u64, ..Key::MIN }.into();
    LockRecord { kind: 4, name, generation: serial.into(), ..LockRecord::new_zeroed() }
}

fn block_at(blkno: BlockNo) -> Block {
    let mut block = Block::ZERO;
    block.0[blkno.0 as usize % 4096] = 1;
    block
}

/// Two correct nodes never report a protocol violation, whatever happens to the bytes in transit.
fn assert_no_violation(end: End) {
    assert!(!matches!(end, End::Violation(_) | End::Malformed(_)), "{end:?}");
}

impl<'m> World<'m> {
    fn carve(arena: &mut Arena<'m>, encrypts: bool) -> World<'m> {
        let cluster = cluster().with_blocks();
        let client = carve_client(arena, client_config(cluster.with_encryption(encrypts), 1));
        let mut servers: Vec<_> = (0..SERVERS).map(|_| carve_server(arena, cluster)).collect();
        servers[0].begin(Term::new(1, 0));
        World {
            now: Instant(0),
            client,
            servers,
            models: (0..SERVERS).map(|_| ServerModel::default()).collect(),
            wires: Vec::new(),
            leader: 0,
            asked: Vec::new(),
            names: BTreeMap::new(),
            of_one_term: Vec::new(),
            dropped: BTreeMap::new(),
            client_pending: Vec::new(),
            server_pending: Vec::new(),
            transactions: 0,
            extents: 0,
            streams: 0,
            ends: Vec::new(),
            server_ends: Vec::new(),
            delivered: [0, 0],
            cut_at: [None, None],
            fail_over_on_cut: false,
            evicted: false,
            resumed: 0,
            renewed: 0,
            block_frames: 0,
        }
    }

    /// Makes the next server the leader, without notifying the previous one.
    pub(super) fn next_server(&mut self) {
        if self.leader + 1 < SERVERS {
            self.leader += 1;
            self.servers[self.leader].begin(Term::new(self.leader as u64 + 1, 0));
        }
    }

    /// Connects the client, if it has no connection.
    pub(super) fn connect(&mut self, server: usize) {
        self.step();
        if !self.client.is_idle() || self.client.is_farewell_done() {
            return;
        }
        self.streams += 1;
        let stream = StreamId(self.streams);
        let random = [self.streams as u8; 16];
        let displaced = self.servers[server].accept(self.now, stream, random.map(|byte| !byte));
        if let Some(displaced) = displaced.unwrap() {
            for wire in self.wires.iter_mut().filter(|wire| wire.stream == displaced) {
                wire.server_open = false;
            }
        }
        self.client.connect(self.now, stream, random);
        self.wires.push(Wire {
            server,
            stream,
            up: VecDeque::new(),
            down: VecDeque::new(),
            client_open: true,
            server_open: true,
        });
        self.step();
    }

    /// Cuts a connection and drops its bytes in flight. The server notices only if `server_notices`
    /// is set.
    pub(super) fn cut(&mut self, wire: usize, server_notices: bool) {
        let Some(wire) = self.wires.get_mut(wire) else {
            return;
        };
        wire.down.clear();
        wire.client_open = false;
        self.client.closed(wire.stream);
        if server_notices {
            wire.up.clear();
            wire.server_open = false;
            self.servers[wire.server].closed(wire.stream);
        }
        self.step();
    }

    /// Moves up to `count` bytes out of the client.
    pub(super) fn client_sends(&mut self, count: usize) {
        for wire in self.wires.iter_mut().filter(|wire| wire.client_open) {
            let bytes = self.client.send_bytes(wire.stream);
            let count = bytes.len().min(count);
            wire.up.extend(&bytes[..count]);
            self.client.sent(wire.stream, count);
        }
        self.step();
    }

    /// Moves up to `count` bytes out of a server.
    pub(super) fn server_sends(&mut self, wire: usize, count: usize) {
        if let Some(wire) = self.wires.get_mut(wire).filter(|wire| wire.server_open) {
            let bytes = self.servers[wire.server].send_bytes(wire.stream);
            let count = bytes.len().min(count);
            if wire.client_open {
                wire.down.extend(&bytes[..count]);
            }
            self.servers[wire.server].sent(wire.stream, count);
        }
        self.step();
    }

    /// Moves up to `count` bytes into a server.
    pub(super) fn server_receives(&mut self, index: usize, count: usize) {
        if let Some(wire) = self.wires.get_mut(index).filter(|wire| wire.server_open) {
            let left = self.cut_at[0].map_or(usize::MAX, |at| at - self.delivered[0]);
            let space = self.servers[wire.server].recv_space(wire.stream);
            let count = space.len().min(count).min(wire.up.len()).min(left);
            space.iter_mut().zip(wire.up.drain(..count)).for_each(|(to, from)| *to = from);
            if count > 0 {
                self.servers[wire.server].received(self.now, wire.stream, count);
            }
            self.delivered[0] += count;
        }
        self.cut_if_due(0, index);
        self.step();
    }

    /// Moves up to `count` bytes into the client.
    pub(super) fn client_receives(&mut self, count: usize) {
        for index in 0..self.wires.len() {
            let wire = &mut self.wires[index];
            if !wire.client_open {
                continue;
            }
            let left = self.cut_at[1].map_or(usize::MAX, |at| at - self.delivered[1]);
            let space = self.client.recv_space(wire.stream);
            let count = space.len().min(count).min(wire.down.len()).min(left);
            space.iter_mut().zip(wire.down.drain(..count)).for_each(|(to, from)| *to = from);
            if count > 0 {
                self.client.received(self.now, wire.stream, count);
            }
            self.delivered[1] += count;
            self.cut_if_due(1, index);
        }
        self.step();
    }

    fn cut_if_due(&mut self, direction: usize, wire: usize) {
        if self.cut_at[direction] == Some(self.delivered[direction]) {
            self.cut_at[direction] = None;
            self.cut(wire, true);
            if self.fail_over_on_cut {
                self.next_server();
            }
        }
    }

    /// Advances the time and runs all due work.
    pub(super) fn tick(&mut self, after: Duration) {
        self.now = self.now.plus(after);
        self.step();
    }

    /// Sends a client request of `kind`, a lock request or a transaction, with the next serial.
    pub(super) fn client_requests(&mut self, kind: Kind) {
        let serial = self.asked.len() as u64;
        let extent = PoolPartRecord::new(PoolPart::new(Pool::Data, serial, 1));
        let freed = vec![extent; self.extents];
        let sent = match kind {
            Kind::Transaction => self.client.request(&ClientRequest::Transaction(
                Transaction::new(
                    self.transactions + 1,
                    Seq(serial + 1),
                    CommitNo(0),
                    &[],
                    PoolParts::default(),
                    PoolParts::new(&freed).unwrap(),
                )
                .unwrap(),
            )),
            Kind::Farewell => self.client.request(&ClientRequest::Farewell),
            _ => self.client.request(&ClientRequest::LockRequest(lock(0, serial))),
        };
        match sent {
            Ok(name) => {
                self.transactions += u64::from(kind == Kind::Transaction);
                self.names.insert(name.0, serial);
                self.asked.push(false);
                if kind.is_term_scoped() {
                    self.of_one_term.push(serial);
                }
            }
            Err(NotSent::Full | NotSent::Leaving) => {}
            Err(NotSent::NotConnected) => panic!("a client always has a session"),
        }
        self.step();
    }

    /// Sends a server request with the next serial.
    pub(super) fn server_requests(&mut self, server: usize, kind: Kind) {
        let model = &mut self.models[server];
        let Some(session) = model.session else {
            return;
        };
        let lock = lock(server, model.asked.len() as u64);
        let request = match kind {
            Kind::Recover => {
                let from = Key { second: lock.generation.get(), ..lock.name.into() };
                ServerRequest::Recover(from.into())
            }
            _ => ServerRequest::LockNotify(LockNotify { lock, root: None }),
        };
        if kind == Kind::LockNotify {
            let blkno = BlockNo(model.asked.len() as u64);
            let fill = |space: &mut [u8]| pack(blkno, &block_at(blkno), space).unwrap_or(0);
            self.servers[server].send_blocks(self.now, session, fill);
        }
        if let Ok(name) = self.servers[server].request(session, &request) {
            model.names.insert(name.0, model.asked.len() as u64);
            model.asked.push(false);
        }
        self.step();
    }

    /// The client's owner takes a message.
    pub(super) fn client_takes(&mut self) {
        let Some(wire) = self.wires.iter().find(|wire| wire.client_open) else {
            return;
        };
        let server = wire.server;
        let check = |packed: PackedBlock<'_>| {
            let mut block = Block::ZERO;
            packed.unpack(&mut block);
            assert_eq!(block.0, block_at(packed.blkno()).0);
        };
        while self.client.take_blocks(self.now, |blocks| blocks.for_each(check)) {
            self.block_frames += 1;
        }
        let serial = match self.client.head() {
            None => return,
            Some(Incoming::Request(request)) => {
                let (name, serial) = match request {
                    ServerRequest::LockNotify(notify) => {
                        (notify.lock.name, notify.lock.generation.get())
                    }
                    ServerRequest::Recover(from) => (from, from.second.get()),
                    other => panic!("unexpected request: {other:?}"),
                };
                assert_eq!(
                    name.first.get() as usize,
                    server,
                    "messages come only from the greeted server"
                );
                assert_eq!(serial, self.models[server].taken_by_client, "in order, once");
                self.models[server].taken_by_client += 1;
                Some(serial)
            }
            Some(Incoming::Answer(name, outcome)) => {
                let serial = self.names[&name.0];
                let answered = match outcome {
                    Outcome::Done(ServerAnswer::LockRequest) => serial,
                    Outcome::Done(ServerAnswer::Transaction(done)) => done.seq_next.0 - 1,
                    Outcome::Done(ServerAnswer::Farewell) => serial,
                    other => panic!("{other:?}"),
                };
                assert_eq!(answered, serial, "the answer to this request");
                assert!(!self.asked[serial as usize], "answered once");
                self.asked[serial as usize] = true;
                self.of_one_term.retain(|open| *open != serial);
                None
            }
        };
        let ticket = self.client.take(self.now).unwrap();
        self.client_pending.push(Pending { server, session: None, ticket, serial });
        self.step();
    }

    /// A server's owner takes a message.
    pub(super) fn server_takes(&mut self, server: usize) {
        let model = &mut self.models[server];
        let Some(session) = model.session else {
            return;
        };
        let serial = match self.servers[server].head(session) {
            None => return,
            Some(Incoming::Request(request)) => {
                let serial = match request {
                    ClientRequest::LockRequest(lock) => {
                        let serial = lock.generation.get();
                        let dropped = self.dropped.get(&serial).is_some_and(|at| *at <= server);
                        assert!(!dropped, "a request of an older term was resent");
                        serial
                    }
                    ClientRequest::Transaction(transaction) => {
                        let serial = transaction.seq.0 - 1;
                        assert_eq!(transaction.freed.len(), self.extents);
                        assert!(transaction.freed.iter().all(|extent| extent.start == serial));
                        serial
                    }
                    ClientRequest::Farewell => self.asked.len() as u64 - 1,
                    other => panic!("{other:?}"),
                };
                // A farewell is repeated when its answer was lost: the session has ended by then.
                if !matches!(request, ClientRequest::Farewell) {
                    let last = model.taken.last();
                    assert!(last.is_none_or(|last| *last < serial), "in order, once");
                    model.taken.push(serial);
                }
                Some(serial)
            }
            Some(Incoming::Answer(name, outcome)) => {
                let serial = model.names[&name.0];
                match outcome {
                    Outcome::Done(ClientAnswer::LockNotify) => {}
                    Outcome::Failed(ErrorCode::Busy, Some(ClientAnswer::Recover(held))) => {
                        assert!(held.records().is_empty());
                    }
                    other => panic!("{other:?}"),
                }
                let answered = &mut model.asked[serial as usize];
                assert!(!*answered, "answered once");
                *answered = true;
                None
            }
        };
        let ticket = self.servers[server].take(self.now, session).unwrap();
        self.server_pending.push(Pending { server, session: Some(session), ticket, serial });
        self.step();
    }

    /// The client's owner finishes one of the messages it has taken.
    pub(super) fn client_finishes(&mut self, which: usize) {
        if self.client_pending.is_empty() {
            return;
        }
        let pending = self.client_pending.swap_remove(which % self.client_pending.len());
        if pending.serial.is_none() {
            self.client.recorded(pending.ticket);
            return self.step();
        }
        let outcome = match pending.ticket.kind() {
            Kind::Recover => Outcome::Failed(
                ErrorCode::Busy,
                Some(ClientAnswer::Recover(HeldLocks::new(&[]).unwrap())),
            ),
            _ => Outcome::Done(ClientAnswer::LockNotify),
        };
        let answered = self.client.answer(pending.ticket, &outcome);
        let of_newest = self.client.term() == self.servers_term(pending.server);
        assert_eq!(answered, if of_newest { Ok(()) } else { Err(Stale) });
        self.step();
    }

    /// A server's owner finishes one of the messages it has taken, or only records it.
    pub(super) fn server_finishes(&mut self, which: usize, only_recorded: bool) {
        if self.server_pending.is_empty() {
            return;
        }
        let which = which % self.server_pending.len();
        let Pending { server, session, ticket, serial } = self.server_pending[which];
        let (server, session) = (&mut self.servers[server], session.unwrap());
        if serial.is_none() || only_recorded {
            server.recorded(session, ticket);
        }
        if serial.is_some() && only_recorded {
            return self.step();
        }
        self.server_pending.swap_remove(which);
        let root = ManifestRoot::default();
        if let Some(serial) = serial {
            let answer = match ticket.kind() {
                Kind::Transaction => ServerAnswer::Transaction(TransactionDone {
                    number: 1,
                    seq_next: Seq(serial + 1),
                    seq_stable: Seq(0),
                    root,
                }),
                Kind::Farewell => ServerAnswer::Farewell,
                _ => ServerAnswer::LockRequest,
            };
            server.answer(session, ticket, &Outcome::Done(answer)).unwrap();
        }
        self.step();
    }

    fn servers_term(&self, server: usize) -> Term {
        Term::new(server as u64 + 1, 0)
    }

    /// Steps all nodes and closes the connections that have ended.
    pub(super) fn step(&mut self) {
        // The carved capacity: both shared windows, plus one for each kind with its own window.
        let kept_max = usize::from(WINDOWS.own_requests_max + WINDOWS.peer_requests_max) + 5;
        assert!(self.client.resend_queue_len() <= kept_max);
        for (server, model) in self.servers.iter().zip(&self.models) {
            assert!(
                model.session.is_none_or(|session| server.resend_queue_len(session) <= kept_max)
            );
        }
        self.client.step(self.now);
        while let Some(event) = self.client.poll_event() {
            match event {
                ClientSessionEvent::Up { term, client, renewed } => {
                    assert_eq!(client, ClientId(9));
                    if renewed {
                        self.drop_older(term);
                    }
                    self.renewed += u32::from(renewed);
                    self.resumed += u32::from(!renewed);
                }
                ClientSessionEvent::Message => {}
            }
        }
        if let Some((stream, end)) = self.client.poll_close() {
            assert_no_violation(end);
            self.ends.push(end);
            for wire in self.wires.iter_mut().filter(|wire| wire.stream == stream) {
                wire.client_open = false;
                wire.down.clear();
            }
        }
        for server in 0..=self.leader {
            self.step_server(server);
        }
    }

    /// Marks the single-term requests from before `term` as never to be answered.
    fn drop_older(&mut self, term: Term) {
        let server = (0..SERVERS).find(|server| self.servers_term(*server) == term).unwrap();
        for serial in self.of_one_term.drain(..) {
            self.asked[serial as usize] = true;
            self.names.retain(|_, named| *named != serial);
            self.dropped.insert(serial, server);
        }
    }

    fn step_server(&mut self, server: usize) {
        self.servers[server].step(self.now);
        while let Some(event) = self.servers[server].poll_event() {
            match event {
                ServerSessionsEvent::Greeted(stream, greeting) => {
                    self.admit(server, stream, &greeting);
                }
                ServerSessionsEvent::Up(session) => self.models[server].session = Some(session),
                ServerSessionsEvent::Down(_, _) | ServerSessionsEvent::Message(_) => {}
            }
        }
        self.servers[server].step(self.now);
        while let Some((stream, end)) = self.servers[server].poll_close() {
            assert_no_violation(end);
            self.server_ends.push(end);
            for wire in self.wires.iter_mut().filter(|wire| wire.stream == stream) {
                wire.server_open = false;
                if wire.client_open && wire.down.is_empty() {
                    wire.client_open = false;
                    self.client.closed(stream);
                }
            }
        }
    }

    fn admit(&mut self, server: usize, stream: StreamId, greeting: &Greeting) {
        assert!(greeting.client.is_none_or(|client| client == ClientId(9)));
        if self.evicted {
            return self.servers[server].refuse(self.now, stream, ErrorCode::Evicted);
        }
        if let Ok(session) = self.servers[server].admit(self.now, stream, ClientId(9)) {
            self.models[server].session = Some(session);
        }
    }

    /// Runs one round of unrestricted delivery and processing.
    pub(super) fn flow(&mut self) {
        if self.client.is_idle() {
            self.connect(self.leader);
        }
        let all = usize::MAX;
        self.client_sends(all);
        for wire in 0..self.wires.len() {
            self.server_receives(wire, all);
            self.server_sends(wire, all);
        }
        self.client_receives(all);
        for server in 0..=self.leader {
            self.server_takes(server);
            self.server_finishes(0, false);
        }
        self.client_takes();
        self.client_finishes(0);
    }

    /// Removes the connections that both ends have closed.
    pub(super) fn sweep(&mut self) {
        self.wires.retain(|wire| wire.client_open || wire.server_open);
    }

    /// Runs without faults until all requests are answered. Panics after a fixed number of rounds.
    pub(super) fn settle(&mut self) {
        for _ in 0..4000 {
            let leader = self.leader;
            if self.wires.iter().any(|wire| wire.client_open && wire.server != leader) {
                self.client.disconnect();
                self.step();
            }
            self.flow();
            self.sweep();
            if self.is_settled() {
                return;
            }
            self.tick(Duration::from_millis(5));
        }
        panic!(
            "stuck: {:?} {:?} {:?} at {}",
            self.asked, self.ends, self.server_ends, self.models[self.leader].taken_by_client
        );
    }

    fn is_settled(&self) -> bool {
        let leader = &self.models[self.leader];
        let answered = self.asked.iter().chain(&leader.asked).all(|answered| *answered);
        let away = self.client.is_farewell_done() && self.client.is_idle();
        let here = self.client.is_up() && self.client.term() == self.servers_term(self.leader);
        answered && (away || here) && self.client_pending.is_empty()
    }
}
