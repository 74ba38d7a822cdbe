//! Asking the leader, as a guest: who that is stands in the voters' blocks.
//!
//! # Invariants
//!
//! * It ends within a few seconds, or as many as it is given, whatever the leader does.
//! * Nothing is written to the device.
//! * What it took of memory is given back: some ask again and again.
//! * Nobody is asked who isn't [seen to write](prove) to the device. What a copy of a volume
//!   says of its leader is true of the original, whose servers have nothing to do with the copy.
//!
//! What this module deliberately doesn't know: what is done with the answer.

use crate::failure::Failure;
use crate::volume::device::{Image, system};
use outrider_core::arena::Arena;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Slot, parse};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{ClientRequest, Outcome, ServerAnswer, Statfs};
use outrider_core::net::{
    ClientSession, ClientSessionConfig, ClientSessionLimits, Cluster, ClusterKey, Incoming,
    LineLimits, SessionLimits, Timing,
};
use outrider_core::quorum::{self, Leader, Slots, Watcher, WatcherBlocks};
use outrider_hal::{BlockOp, Clock, Completion, Entropy, Instant, IoError, StreamId};
use outrider_hosted::mount::SNAPSHOT_XATTR;
use outrider_hosted::platform::clock::{BootClock, SystemEntropy};
use outrider_hosted::platform::memory::Passing;
use outrider_hosted::sys::mountinfo::{mounts, over, resolve, telling_xattr};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// How long the leader may take.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a mount may take to say how it is mounted.
const ANSWER: Duration = Duration::from_millis(500);
/// How often its block is read until it has changed.
const GLANCE: Duration = Duration::from_millis(10);
/// The connection, of which there is one.
const STREAM: StreamId = StreamId(1);

/// A volume, and where it is mounted if that is how it was named.
pub(crate) struct Target {
    pub(crate) device: PathBuf,
    pub(crate) mounted: Option<PathBuf>,
}

impl Target {
    /// Refuses a mount that is read as a snapshot: what its device says of servers is true of the
    /// original's.
    pub(crate) fn check_served(&self) -> Result<(), Failure> {
        match self.mounted.as_deref().filter(|at| is_snapshot(at)) {
            None => Ok(()),
            Some(at) => {
                let (at, device) = (at.display(), self.device.display());
                Err(Failure::new(format!(
                    "{at} shows {device} as a snapshot, which is read without a server; name a \
                     mount of the volume itself"
                )))
            }
        }
    }

    /// The volume that a device is, or in whose mount a path is.
    pub(crate) fn find(path: &Path) -> Result<Target, Failure> {
        // By the table: to look at a mount without a server would take until there is one, and one
        // whose process is gone can't be looked at.
        let table = mounts().map_err(|error| system(path, "find the mount of", &error))?;
        let found = resolve(&table, path).map_err(|error| system(path, "look at", &error))?;
        if let Some(mount) = over(&table, &found).filter(|mount| mount.is_outrider()) {
            let (device, at) = (mount.source.clone().into(), mount.path.clone());
            return Ok(Target { device, mounted: Some(at) });
        }
        match found.metadata().map(|found| found.is_dir()) {
            Ok(false) => Ok(Target { device: path.to_owned(), mounted: None }),
            Ok(true) => {
                let path = path.display();
                Err(Failure::new(format!(
                    "{path} is in no mount of an Outrider volume; name a path in one, or the device"
                )))
            }
            Err(error) => Err(system(path, "look at", &error)),
        }
    }
}

/// Whether the mount at this path is read without a server. One that doesn't answer at once isn't:
/// it would wait for none.
fn is_snapshot(at: &Path) -> bool {
    let (told, answer) = channel();
    let at = at.to_owned();
    thread::spawn(move || {
        let mut value = [0; 1];
        let len = rustix::fs::getxattr(&at, telling_xattr(&at, SNAPSHOT_XATTR), &mut value);
        // Nobody waits any more.
        let _ = told.send(len == Ok(1) && value == *b"1");
    });
    answer.recv_timeout(ANSWER).unwrap_or(false)
}

/// The leader that the voters' blocks name.
pub(crate) fn leader(image: &Image, volume: &Super) -> Result<Option<Leader>, Failure> {
    let mut memory = Passing::default();
    let blocks = memory.carve(WatcherBlocks::carve).expect("it takes what it measured");
    let timing = quorum::Timing::of_lease(volume.fields().limits.lease_ms.get());
    let (volume, voters) = (volume.volume(), Slots::of(volume));
    let mut watcher = Watcher::new(volume, QUORUM_BLKNO, voters, timing, 0, blocks)
        .expect("what the super block may say holds together");
    let now = BootClock.now();
    while let Some(mut request) = watcher.poll_request(now) {
        let mut result = Err(IoError::Unsupported);
        if let BlockOp::Read(blkno, block) = &mut request.op {
            block.0 = image.read(*blkno)?.0;
            result = Ok(());
        }
        watcher.handle_completion(now, Completion { tag: request.tag, op: request.op, result });
    }
    Ok(watcher.leader())
}

/// A leader that serves the device at hand, and not only one that this is a copy of: nobody else
/// can be asked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Proven(Leader);

/// Waits until the leader is seen to write to the device; says so if that takes longer than its
/// lease. One that needs to write more seldom than anybody waits here is believed.
pub(crate) fn prove(image: &Image, volume: &Super, leader: &Leader) -> Result<Proven, String> {
    let timing = quorum::Timing::of_lease(volume.fields().limits.lease_ms.get());
    let renewal = Duration::from_millis(timing.renew_ms.into());
    let patience = Duration::from_millis(timing.observe_ms.into()).min(PATIENCE);
    let Some(slot) = Slot::new(leader.term.slot()).filter(|_| renewal < patience / 2) else {
        return Ok(Proven(*leader));
    };
    let until = BootClock.now().plus(patience);
    while BootClock.now() < until {
        let block = image.read(slot.blkno(QUORUM_BLKNO)).map_err(|failure| failure.what)?;
        let says = parse(&block, &volume.volume(), QUORUM_BLKNO, slot).ok().flatten();
        if says.is_some_and(|says| (says.seq, says.incarnation) != (leader.seq, leader.incarnation))
        {
            return Ok(Proven(*leader));
        }
        thread::sleep(GLANCE);
    }
    Err(format!(
        "it has written nothing to {} for {} ms: it has ended, so start one with outrider server, \
         or this is a copy of the volume that it serves",
        image.name(),
        patience.as_millis()
    ))
}

/// Asks the leader, and hands over what it answers. Otherwise says why there is no answer.
pub(crate) fn ask<T>(
    volume: &Super,
    leader: &Proven,
    request: &ClientRequest<'_>,
    take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
) -> Result<T, String> {
    let answer = ask_for(PATIENCE, volume, leader, request, take)?;
    answer.map_err(|error| format!("it refuses ({error:?})"))
}

/// The same with as much patience as is given, and with what it refuses for.
pub(crate) fn ask_for<T>(
    patience: Duration,
    volume: &Super,
    leader: &Proven,
    request: &ClientRequest<'_>,
    take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
) -> Result<Result<T, ErrorCode>, String> {
    Asking::connect(&mut Passing::default(), volume, leader)?.ask(patience, request, take)
}

/// Why the leader can't be connected to, and where to look.
fn unheard(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => {
            "nothing accepts connections there; has it ended?".to_owned()
        }
        ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => {
            format!(
                "no answer ({error}); is its host up, and does a firewall let the port through?"
            )
        }
        _ => format!("no connection ({error})"),
    }
}

/// Why a mount is not let in, and what to do: what becomes of looking for the leader, as it does.
pub(crate) fn why_no_server(path: &Path, volume: &Super) -> String {
    let name = path.display();
    let image = match Image::open(path) {
        Ok(image) => image,
        Err(failure) => return failure.what,
    };
    let at = match leader(&image, volume) {
        Err(failure) => return failure.what,
        Ok(None) => {
            return format!(
                "no server of {name} runs; start one with outrider server, or wait for one with \
                 -o noserver=wait"
            );
        }
        Ok(Some(leader)) => leader,
    };
    let take = |answer: &ServerAnswer<'_>| matches!(answer, ServerAnswer::Status(_)).then_some(());
    match prove(&image, volume, &at)
        .and_then(|leader| ask(volume, &leader, &ClientRequest::Status, take))
    {
        Err(why) => format!("the server of {name} at {} can't be asked: {why}", at.endpoint),
        Ok(()) => format!(
            "the server of {name} at {} has not let this mount in yet; outrider status says what \
             it waits for",
            at.endpoint
        ),
    }
}

/// A guest's connection.
pub(crate) struct Asking<'m> {
    session: ClientSession<'m>,
    socket: TcpStream,
}

impl<'m> Asking<'m> {
    /// Asks, and hands over what is answered, or what it is refused for.
    pub(crate) fn ask<T>(
        &mut self,
        patience: Duration,
        request: &ClientRequest<'_>,
        take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
    ) -> Result<Result<T, ErrorCode>, String> {
        let until = BootClock.now().plus(patience);
        let mut asked = false;
        loop {
            let now = BootClock.now();
            if now >= until {
                return Err("it doesn't answer".to_owned());
            }
            self.turn(now)?;
            if self.session.is_up() && !asked {
                asked = self.session.request(request).is_ok();
                continue;
            }
            let answer = match self.session.head() {
                Some(Incoming::Answer(_, Outcome::Done(answer))) => {
                    let taken = take(&answer).map(Ok);
                    Some(taken.ok_or_else(|| "it answers something else".to_owned()))
                }
                Some(Incoming::Answer(_, Outcome::Failed(error, _))) => Some(Ok(Err(error))),
                Some(Incoming::Request(_)) | None => None,
            };
            if let Some(answer) = answer {
                if let Some(ticket) = self.session.take(now) {
                    self.session.recorded(ticket);
                }
                return answer;
            }
            self.receive()?;
        }
    }

    /// Keeps the connection while nothing is asked: to be called several times a second.
    pub(crate) fn rest(&mut self) -> Result<(), String> {
        self.turn(BootClock.now())?;
        self.receive()?;
        self.turn(BootClock.now())
    }

    /// Asks and waits as long as is usual.
    pub(crate) fn question<T>(
        &mut self,
        request: &ClientRequest<'_>,
        take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
    ) -> Result<T, String> {
        let answer = self.ask(PATIENCE, request, take)?;
        answer.map_err(|error| format!("it refuses ({error:?})"))
    }

    /// Whether the leader has these features too.
    pub(crate) fn has(&self, features: u64) -> bool {
        self.session.has(features)
    }

    /// How full the volume is.
    pub(crate) fn space(&mut self) -> Result<Statfs, String> {
        self.question(&ClientRequest::Statfs, |answer| match answer {
            ServerAnswer::Statfs(space) => Some(*space),
            _ => None,
        })
    }

    /// Connects, in this memory.
    pub(crate) fn connect(
        memory: &'m mut Passing,
        volume: &Super,
        leader: &Proven,
    ) -> Result<Asking<'m>, String> {
        let Proven(leader) = leader;
        let failed = |error: std::io::Error| format!("it can't be reached: {error}");
        let mut entropy = SystemEntropy::open().map_err(failed)?;
        let (mut nonce, mut random) = ([0; 16], [0; 16]);
        entropy.fill(&mut nonce);
        entropy.fill(&mut random);
        let config = ClientSessionConfig {
            cluster: Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key)),
            timing: Timing::DEFAULT,
            role: Role::Status,
            nonce,
            machine: Machine::default(),
            read_only: true,
        };
        let limits = ClientSessionLimits {
            session: SessionLimits { asks_max: 1, answers_max: 64 },
            line: LineLimits::MIN,
        };
        let to = SocketAddr::from(leader.endpoint);
        let socket = TcpStream::connect_timeout(&to, PATIENCE).map_err(|error| unheard(&error))?;
        let carve = |arena: &mut Arena<'m>| ClientSession::carve(arena, &limits, config);
        let mut session = memory.carve(carve).expect("it takes what it measured");
        socket.set_read_timeout(Some(Duration::from_millis(20))).map_err(failed)?;
        socket.set_write_timeout(Some(PATIENCE)).map_err(failed)?;
        session.has_read(leader.incarnation);
        session.connect(BootClock.now(), STREAM, random);
        Ok(Asking { session, socket })
    }

    /// Lets the session work, and sends what it has to send.
    fn turn(&mut self, now: Instant) -> Result<(), String> {
        self.session.step(now);
        if let Some((_, end)) = self.session.poll_close() {
            return Err(format!("it ends the connection ({end:?})"));
        }
        loop {
            let bytes = self.session.send_bytes(STREAM);
            if bytes.is_empty() {
                return Ok(());
            }
            let sent = self.socket.write(bytes).map_err(|error| format!("it is gone: {error}"))?;
            self.session.sent(STREAM, sent);
        }
    }

    /// Waits a little for bytes, and takes them.
    fn receive(&mut self) -> Result<(), String> {
        let space = self.session.recv_space(STREAM);
        if space.is_empty() {
            return Ok(());
        }
        match self.socket.read(space) {
            Ok(0) => Err("it has closed the connection".to_owned()),
            Ok(len) => {
                self.session.received(BootClock.now(), STREAM, len);
                Ok(())
            }
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => Ok(()),
                _ => Err(format!("it is gone: {error}")),
            },
        }
    }
}
