//! A one-request client on a real network: it greets the server as a mount, requests the volume's
//! usage, and sends its farewell.
//!
//! ```text
//! visit [--wait] VOLUME ADDR:PORT SECONDS
//! ```
//!
//! With `--wait` it connects only after reading a line from standard input. It prints `greeted`
//! when its greeting is answered, and finally one line with the reply.
//!
//! # Invariants
//!
//! * It exits with the reply or at its timeout. Until then it retries failed connections.
//! * All attempts are the same client, with the same nonce and session.

use outrider_core::arena::{Arena, REGION_ALIGN};
use outrider_core::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use outrider_core::format::quorum::{self, Incarnation, Slot};
use outrider_core::format::super_block::{Super, Unverified};
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{
    ClientAnswer, ClientRequest, HeldLocks, InoSet, Outcome, Readiness, ServerAnswer,
    ServerRequest, Statfs,
};
use outrider_core::format::{BLOCK_BYTES, Block, ClientId, Term};
use outrider_core::net::{
    BufferLimits, ClientSession, ClientSessionConfig, ClientSessionEvent, ClientSessionLimits,
    Cluster, ClusterKey, Incoming, SessionLimits, Timing,
};
use outrider_core::server::ServerLimits;
use outrider_hal::{Instant, StreamId};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant as Time};

/// Timeout of one connection attempt.
const TRY: Duration = Duration::from_millis(1500);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a read waits for bytes.
const READ: Duration = Duration::from_millis(1);

fn main() -> ExitCode {
    outrider_util::panics::abort_on_panic();
    let mut words: Vec<String> = std::env::args().skip(1).collect();
    let wait = words.first().is_some_and(|word| word == "--wait");
    if wait {
        words.remove(0);
    }
    match run(&words, wait) {
        Ok(line) => {
            println!("{line}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("visit: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(words: &[String], wait: bool) -> Result<String, String> {
    let usage = || "usage: visit [--wait] VOLUME ADDR:PORT SECONDS".to_owned();
    let [volume, at, seconds] = words else { return Err(usage()) };
    let at: SocketAddr = at.parse().map_err(|_| usage())?;
    let timeout = Duration::from_secs(seconds.parse().map_err(|_| usage())?);
    let mut visitor = Visitor::new(Path::new(volume))?;
    if wait {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map_err(|error| error.to_string())?;
    }
    let (term, client, statfs) = visitor.visit(at, timeout)?;
    let Statfs { blocks, blocks_free, .. } = statfs;
    let (round, id) = (term.round(), client.0);
    Ok(format!("round {round}, client {id}, {blocks} blocks, {blocks_free} free"))
}

/// Reads the super block of a volume.
fn read_volume(path: &Path) -> Result<Super, String> {
    let fail = |error: std::io::Error| format!("{}: {error}", path.display());
    let file = File::open(path).map_err(fail)?;
    let blocks = file.metadata().map_err(fail)?.len() / BLOCK_BYTES as u64;
    let mut block = Box::new(Block::ZERO);
    file.read_exact_at(&mut block.0, SUPER_BLKNO.0 * BLOCK_BYTES as u64).map_err(fail)?;
    let verified = Unverified::new(&block).verify(SUPER_BLKNO, blocks);
    verified.map_err(|error| format!("{}: {error:?}", path.display()))
}

/// Random bytes.
fn draw<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    let random = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    random.map(|()| bytes).map_err(|error| format!("/dev/urandom: {error}"))
}

struct Visitor {
    device: File,
    volume: Super,
    link: ClientSession<'static>,
    start: Time,
    streams: u64,
    greeted: Option<(Term, ClientId)>,
    statfs: Option<Statfs>,
}

impl Visitor {
    fn new(path: &Path) -> Result<Visitor, String> {
        let volume = read_volume(path)?;
        let key = ClusterKey(volume.fields().cluster_key);
        let config = ClientSessionConfig {
            cluster: Cluster::new(volume.fsid(), key).with_encryption(true),
            timing: Timing::DEFAULT,
            role: Role::Mount,
            nonce: draw()?,
            machine: Machine::default(),
            read_only: false,
        };
        let asks = ServerLimits::for_clients(1).sessions.session.own_requests_max;
        let limits = ClientSessionLimits {
            session: SessionLimits { own_requests_max: 1, peer_requests_max: asks },
            buffers: BufferLimits::MIN,
        };
        let mut measure = Arena::measuring();
        let full = |_| "the session's arena is too small".to_owned();
        let _ = ClientSession::carve(&mut measure, &limits, config).map_err(full)?;
        let bytes = measure.bytes_used();
        // The process ends with the visit.
        let region = vec![MaybeUninit::uninit(); bytes + REGION_ALIGN].leak();
        let pad = region.as_ptr().align_offset(REGION_ALIGN);
        let mut arena = Arena::new(&mut region[pad..][..bytes]).map_err(full)?;
        let link = ClientSession::carve(&mut arena, &limits, config).map_err(full)?;
        let device = File::open(path).map_err(|error| error.to_string())?;
        let start = Time::now();
        Ok(Visitor { device, volume, link, start, streams: 0, greeted: None, statfs: None })
    }

    /// The incarnation of the server with the latest term, which a greeting must know.
    fn leader(&self) -> Option<Incarnation> {
        let read = |slot: Slot| {
            let mut block = Box::new(Block::ZERO);
            let offset = slot.blkno(QUORUM_BLKNO).0 * BLOCK_BYTES as u64;
            self.device.read_exact_at(&mut block.0, offset).ok()?;
            quorum::parse(&block, &self.volume.volume(), QUORUM_BLKNO, slot).ok()?
        };
        let latest = Slot::ALL.into_iter().filter_map(read).max_by_key(|record| record.held);
        latest.map(|record| record.incarnation)
    }

    fn now(&self) -> Instant {
        Instant(u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    fn visit(
        &mut self,
        at: SocketAddr,
        timeout: Duration,
    ) -> Result<(Term, ClientId, Statfs), String> {
        let deadline = Time::now() + timeout;
        let mut last = "no time".to_owned();
        while Time::now() < deadline {
            match self.try_once(at, deadline) {
                Ok(reply) => return Ok(reply),
                Err(error) => last = error,
            }
            std::thread::sleep(PAUSE);
        }
        Err(format!("{at}: {last}"))
    }

    /// Makes one connection, and uses it until the exchange is complete or the connection fails.
    fn try_once(
        &mut self,
        at: SocketAddr,
        deadline: Time,
    ) -> Result<(Term, ClientId, Statfs), String> {
        let fail = |error: std::io::Error| error.to_string();
        let mut tcp = TcpStream::connect_timeout(&at, TRY).map_err(fail)?;
        tcp.set_nodelay(true).map_err(fail)?;
        tcp.set_read_timeout(Some(READ)).map_err(fail)?;
        tcp.set_write_timeout(Some(TRY)).map_err(fail)?;
        self.link.set_server_incarnation(self.leader().ok_or("no server has started")?);
        self.streams += 1;
        let stream = StreamId(self.streams);
        self.link.connect(self.now(), stream, draw()?);
        let timeout = deadline.min(Time::now() + TRY);
        let mut outcome = Ok(None);
        while matches!(outcome, Ok(None)) {
            outcome = self.turn(&mut tcp, stream);
            if matches!(outcome, Ok(None)) && Time::now() >= timeout && !self.link.is_up() {
                outcome = Err("no answer".into());
            }
        }
        self.link.disconnect();
        while self.link.poll_close().is_some() {}
        outcome.map(|reply| reply.expect("the loop has ended"))
    }

    fn turn(
        &mut self,
        tcp: &mut TcpStream,
        stream: StreamId,
    ) -> Result<Option<(Term, ClientId, Statfs)>, String> {
        self.link.step(self.now());
        while let Some(event) = self.link.poll_event() {
            match event {
                ClientSessionEvent::Up { term, client, .. } => {
                    if self.greeted.replace((term, client)).is_none() {
                        println!("greeted");
                    }
                    // If this fails, the request is already in flight and the session resends it.
                    let _ = self.link.request(&ClientRequest::Statfs);
                }
                ClientSessionEvent::Message => self.on_message()?,
            }
        }
        self.link.step(self.now());
        let bytes = self.link.send_bytes(stream);
        if !bytes.is_empty() {
            let len = tcp.write(bytes).map_err(|error| error.to_string())?;
            self.link.sent(stream, len);
        }
        if self.link.is_farewell_done()
            && let (Some((term, client)), Some(statfs)) = (self.greeted, self.statfs)
        {
            return Ok(Some((term, client, statfs)));
        }
        if let Some((_, end)) = self.link.poll_close() {
            return Err(format!("{end:?}"));
        }
        match tcp.read(self.link.recv_space(stream)) {
            Ok(0) => Err("the connection was closed".into()),
            Ok(len) => {
                self.link.received(self.now(), stream, len);
                Ok(None)
            }
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => Ok(None),
                _ => Err(error.to_string()),
            },
        }
    }

    /// Handles the next message. This client reports no locks and no inodes in use.
    fn on_message(&mut self) -> Result<(), String> {
        let (mut answer, mut leave) = (None, false);
        match self.link.head() {
            Some(Incoming::Request(request)) => {
                answer = Some(match request {
                    ServerRequest::LockNotify(_) => ClientAnswer::LockNotify,
                    ServerRequest::Recover(_) => {
                        ClientAnswer::Recover(HeldLocks::new(&[]).expect("none are in order"))
                    }
                    ServerRequest::RetainedFiles(_) => ClientAnswer::RetainedFiles,
                    ServerRequest::ExposedFiles(_) => ClientAnswer::ExposedFiles,
                    ServerRequest::LimitsChanged(_) => ClientAnswer::LimitsChanged,
                    ServerRequest::SnapshotsChanged(_) => ClientAnswer::SnapshotsChanged,
                    // It never accesses the device.
                    ServerRequest::SettingsNotify(_) => ClientAnswer::SettingsNotify(Readiness {
                        device_blocks: u64::MAX,
                        features_known: u64::MAX,
                        objection: None,
                    }),
                    ServerRequest::Recall => ClientAnswer::Recall(0),
                    ServerRequest::PartialGrant(_) => ClientAnswer::PartialGrant,
                    ServerRequest::FileLockNotify(_) => ClientAnswer::FileLockNotify,
                    ServerRequest::InUse(_) => ClientAnswer::InUse(InoSet(0)),
                    ServerRequest::Quiesce(_) => ClientAnswer::Quiesce,
                    ServerRequest::VersionsNotify(_) => ClientAnswer::VersionsNotify,
                    ServerRequest::WriteBack(_) => ClientAnswer::WriteBack,
                    ServerRequest::Unfreeze => ClientAnswer::Unfreeze,
                    ServerRequest::Compact(_) => return Err("unexpected compaction request".into()),
                    ServerRequest::ReportActivity(_) => return Err("unexpected query".into()),
                    ServerRequest::Relocate(_) | ServerRequest::RelocateAll(_) => {
                        return Err("unexpected relocation request".into());
                    }
                    ServerRequest::Preempt(_) => return Err("unexpected preempt request".into()),
                });
            }
            Some(Incoming::Answer(_, Outcome::Done(ServerAnswer::Statfs(statfs)))) => {
                self.statfs = Some(statfs);
                leave = true;
            }
            Some(Incoming::Answer(_, Outcome::Done(ServerAnswer::Farewell))) => {}
            other => return Err(format!("an unexpected message: {other:?}")),
        }
        let Some(ticket) = self.link.take(self.now()) else { return Ok(()) };
        match answer {
            // After a session renewal the server repeats its request.
            Some(answer) => drop(self.link.answer(ticket, &Outcome::Done(answer))),
            None => self.link.recorded(ticket),
        }
        if leave {
            let farewell = self.link.request(&ClientRequest::Farewell);
            farewell.map(drop).map_err(|error| format!("no farewell: {error:?}"))?;
        }
        Ok(())
    }
}
