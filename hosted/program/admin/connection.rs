//! Admin connections: finding the leader through the quorum blocks, and sending it requests.
//!
//! # Invariants
//!
//! * Every call returns within [`LEADER_TIMEOUT`] or the given timeout, whatever the leader does.
//! * Nothing is written to the device.
//! * A connection's memory is freed with it, because some commands connect repeatedly.
//! * Requests go only to a leader that is [seen to write](verify_leader) to this device. The quorum
//!   blocks of a copied volume name the original's leader, which does not serve the copy.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, system_error};
use outrider_core::arena::Arena;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Slot, parse};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{ClientRequest, Outcome, ServerAnswer, Statfs};
use outrider_core::net::{
    BufferLimits, ClientSession, ClientSessionConfig, ClientSessionLimits, Cluster, ClusterKey,
    End, Incoming, SessionLimits, Timing,
};
use outrider_core::quorum::{self, Leader, Slots, Watcher, WatcherBlocks};
use outrider_core::upgrade::{OLDEST_PEER, UPGRADE_ADVICE};
use outrider_hal::{BlockOp, Clock, Completion, Endpoint, Entropy, Instant, IoError, StreamId};
use outrider_hosted::mount::SNAPSHOT_XATTR;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::platform::clock::{BootClock, SystemEntropy};
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::sys::mountinfo::{
    MountEntry, containing_mount, mounts, resolve, status_xattr_name,
};
use outrider_hosted::sys::timed_call::with_timeout;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for connecting to the leader, and for each reply.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a mount to report whether it is a serverless mount.
const MOUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Poll interval for a change of the leader's quorum block.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The id of the only connection.
const STREAM: StreamId = StreamId(1);

/// A volume's device, and its mount point if a path in a mount was given.
pub(crate) struct Target {
    pub(crate) device: PathBuf,
    pub(crate) mounted: Option<PathBuf>,
}

impl Target {
    /// Rejects a serverless mount: the quorum blocks on its device describe the original's servers.
    pub(crate) fn check_served(&self) -> Result<(), Failure> {
        match self.mounted.as_deref().filter(|at| is_serverless(at)) {
            None => Ok(()),
            Some(at) => {
                let (at, device) = (at.display(), self.device.display());
                Err(Failure::new(format!(
                    "{at} is a snapshot mount of {device} and has no server; specify a mount of \
                     the volume itself"
                )))
            }
        }
    }

    /// One mount of each volume on this host, other than serverless mounts, ordered by device.
    pub(crate) fn all_mounted() -> Result<Vec<Target>, Failure> {
        let mut table = mounts()
            .map_err(|error| Failure::new(format!("cannot read the mount table: {error}")))?;
        table.sort_by_key(MountEntry::is_one_snapshot);
        let ours =
            table.into_iter().filter(|mount| mount.is_outrider() && !is_serverless(&mount.path));
        let mut targets: Vec<_> =
            ours.map(|at| Target { device: at.source.into(), mounted: Some(at.path) }).collect();
        targets.sort_by(|a, b| a.device.cmp(&b.device));
        targets.dedup_by(|a, b| a.device == b.device);
        Ok(targets)
    }

    /// Resolves `path`, which is a device or a path in a mount.
    pub(crate) fn find(path: &Path) -> Result<Target, Failure> {
        // Use the mount table: stat blocks on a mount without a server, and fails on a mount whose
        // process has exited.
        let table = mounts().map_err(|error| system_error(path, "find the mount of", &error))?;
        let found = resolve(&table, path).map_err(|error| system_error(path, "access", &error))?;
        if let Some(mount) = containing_mount(&table, &found).filter(|mount| mount.is_outrider()) {
            let (device, at) = (mount.source.clone().into(), mount.path.clone());
            return Ok(Target { device, mounted: Some(at) });
        }
        match found.metadata().map(|found| found.is_dir()) {
            Ok(false) => Ok(Target { device: path.to_owned(), mounted: None }),
            Ok(true) => {
                let path = path.display();
                Err(Failure::new(format!(
                    "{path} is not in a mounted Outrider volume; specify a path in a mount, or the \
                     device"
                )))
            }
            Err(error) => Err(system_error(path, "access", &error)),
        }
    }
}

/// The device, if `path` is a directory in a mount. A file there may be another volume's image.
pub(crate) fn device_of_directory(path: &Path) -> Option<PathBuf> {
    let table = mounts().ok()?;
    let found = resolve(&table, path).ok()?;
    let mount = containing_mount(&table, &found).filter(|mount| mount.is_outrider())?;
    // The root needs no stat, which would block without a server.
    let is_root = mount.path == found && mount.root == Path::new("/");
    (is_root || found.is_dir()).then(|| mount.source.clone().into())
}

/// Whether the mount at `at` is a serverless mount. A mount that does not reply at once is not,
/// because a serverless mount never waits for a server.
fn is_serverless(at: &Path) -> bool {
    let at = at.to_owned();
    let ask = move || {
        let mut value = [0; 1];
        let len = rustix::fs::getxattr(&at, status_xattr_name(&at, SNAPSHOT_XATTR), &mut value);
        len == Ok(1) && value == *b"1"
    };
    with_timeout(MOUNT_TIMEOUT, ask).unwrap_or(false)
}

/// Reads the leader from the quorum blocks.
pub(crate) fn leader(reader: &DeviceReader, volume: &Super) -> Result<Option<Leader>, Failure> {
    let mut memory = ScratchRegion::default();
    let blocks = memory.carve(WatcherBlocks::carve).expect("the memory was sized by measuring");
    let timing = quorum::Timing::of_lease(volume.fields().limits.lease_ms.get());
    let (volume, voters) = (volume.volume(), Slots::of(volume));
    let mut watcher = Watcher::new(volume, QUORUM_BLKNO, voters, timing, 0, blocks)
        .expect("a verified super block has valid times");
    let now = BootClock.now();
    while let Some(mut request) = watcher.poll_request(now) {
        let mut result = Err(IoError::Unsupported);
        if let BlockOp::Read(blkno, block) = &mut request.op {
            block.0 = reader.read(*blkno)?.0;
            result = Ok(());
        }
        watcher.handle_completion(now, Completion { tag: request.tag, op: request.op, result });
    }
    Ok(watcher.leader())
}

/// A leader that serves this device, rather than the original of a copy. Connecting requires one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VerifiedLeader(Leader);

impl VerifiedLeader {
    /// A leader that a node knows. The node has compared the devices itself.
    pub(crate) fn of_session(leader: Leader) -> VerifiedLeader {
        VerifiedLeader(leader)
    }
}

/// Waits until the leader rewrites its quorum block, and fails if that takes longer than its lease.
/// A leader whose renewal interval is too long to wait for is accepted unverified.
pub(crate) fn verify_leader(
    reader: &DeviceReader,
    volume: &Super,
    leader: &Leader,
) -> Result<VerifiedLeader, String> {
    let timing = quorum::Timing::of_lease(volume.fields().limits.lease_ms.get());
    let renewal = Duration::from_millis(timing.renew_ms.into());
    let timeout = Duration::from_millis(timing.observe_ms.into()).min(LEADER_TIMEOUT);
    let Some(slot) = Slot::new(leader.term.slot()).filter(|_| renewal < timeout / 2) else {
        return Ok(VerifiedLeader(*leader));
    };
    let polling = Polling::start(timeout, POLL_INTERVAL);
    loop {
        let block = reader.read(slot.blkno(QUORUM_BLKNO)).map_err(|failure| failure.what)?;
        let record = parse(&block, &volume.volume(), QUORUM_BLKNO, slot).ok().flatten();
        if record.is_some_and(|record| {
            (record.seq, record.incarnation) != (leader.seq, leader.incarnation)
        }) {
            return Ok(VerifiedLeader(*leader));
        }
        if !polling.pause() {
            break;
        }
    }
    Err(format!(
        "it has not written to {} for {} ms: either it is down (start a server with outrider \
         server), or this device is a copy of the volume that it serves",
        reader.name(),
        timeout.as_millis()
    ))
}

/// Sends one request to the leader, and returns what `take` extracts from the reply.
pub(crate) fn request<T>(
    volume: &Super,
    leader: &VerifiedLeader,
    request: &ClientRequest<'_>,
    take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
) -> Result<T, String> {
    let answer = request_with_timeout(LEADER_TIMEOUT, volume, leader, request, take)?;
    answer.map_err(|error| format!("request rejected ({error})"))
}

/// Like [`request_with_timeout`], but with a timeout, and returns the error code of a rejected
/// request.
pub(crate) fn request_with_timeout<T>(
    timeout: Duration,
    volume: &Super,
    leader: &VerifiedLeader,
    request: &ClientRequest<'_>,
    take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
) -> Result<Result<T, ErrorCode>, String> {
    AdminConnection::connect(&mut ScratchRegion::default(), volume, leader)?
        .request_with_timeout(timeout, request, take)
}

fn cluster(volume: &Super) -> Cluster {
    Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key))
}

/// Whether a server, which need not lead, can work with this program. The first two records of a
/// greeting show that.
pub(crate) fn is_compatible(volume: &Super, server: Endpoint) -> Result<bool, String> {
    let mut memory = ScratchRegion::default();
    let mut connection = AdminConnection::open(&mut memory, cluster(volume), server)?;
    let until = BootClock.now().plus(LEADER_TIMEOUT);
    while !connection.session.is_up() {
        match connection.session.poll_close() {
            Some((_, end @ (End::Refused { .. } | End::Refusing(_)))) => {
                return Ok(!end.is_server_too_old());
            }
            Some((_, end)) => return Err(describe_end(end)),
            None if BootClock.now() >= until => return Err("request timed out".to_owned()),
            None => connection.step(BootClock.now()).and_then(|()| connection.receive())?,
        }
    }
    Ok(true)
}

/// Why this program refuses an old server, with the remedy.
pub(crate) fn server_too_old() -> String {
    format!("the server runs a release before {OLDEST_PEER}. {UPGRADE_ADVICE}")
}

/// Describes the end of a connection to a server.
fn describe_end(end: End) -> String {
    let other_port = "give this volume's server a free port with outrider server --address";
    match end {
        _ if end.is_server_too_old() => server_too_old(),
        End::Refused { error, .. } | End::Refusing(error) => match error {
            ErrorCode::WrongVolume => {
                format!("a server of another volume has that port; {other_port}")
            }
            error => format!("connection rejected ({error})"),
        },
        End::Record(what) => {
            format!("invalid reply ({what}); if another program has that port, {other_port}")
        }
        End::Malformed(what) => format!("malformed reply ({what})"),
        End::Violation(what) => format!("protocol violation ({what})"),
        End::IdleTimeout | End::GreetingTimeout => "connection timed out".to_owned(),
        End::OldTerm(term) => format!("its term {term} is outdated"),
        End::Closed | End::Replaced | End::Farewell | End::ProbeAnswered | End::Dropped => {
            "connection closed".to_owned()
        }
    }
}

/// Describes a failure to connect to the leader, with a hint.
fn connect_error(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => "connection refused; is the server running?".to_owned(),
        ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => {
            format!("no response ({error}); is its host up, and is the port open in the firewall?")
        }
        _ => format!("cannot connect ({error})"),
    }
}

/// Diagnoses why a mount has not been admitted, by contacting the leader as the mount does. `hint`
/// follows the advice to start a server.
pub(crate) fn diagnose_no_server(path: &Path, volume: &Super, hint: &str) -> String {
    let name = path.display();
    match DeviceReader::open(path).and_then(|reader| reach_leader(&reader, volume, hint)) {
        Err(failure) => failure.what,
        Ok(at) => format!(
            "the server of {name} at {at} has not admitted this client yet; see outrider status"
        ),
    }
}

/// The reason why the mount that contains `path` has no leader, if this user can find one.
pub(crate) fn diagnose_mount(path: &Path) -> Option<String> {
    let target = Target::find(path).ok().filter(|target| target.mounted.is_some())?;
    let reader = target.check_served().and_then(|()| DeviceReader::open(&target.device)).ok()?;
    Some(reach_leader(&reader, &reader.volume().ok()?, "").err()?.what)
}

/// The leader's address, if it answers a request.
fn reach_leader(reader: &DeviceReader, volume: &Super, hint: &str) -> Result<Endpoint, Failure> {
    let name = reader.name();
    let Some(leader) = leader(reader, volume)? else {
        let what = format!("no server of {name} is running; start one with outrider server{hint}");
        return Err(Failure::new(what));
    };
    let at = leader.endpoint;
    let take = |answer: &ServerAnswer<'_>| matches!(answer, ServerAnswer::Status(_)).then_some(at);
    verify_leader(reader, volume, &leader)
        .and_then(|leader| request(volume, &leader, &ClientRequest::Status, take))
        .map_err(|why| Failure::new(format!("cannot query the server of {name} at {at}: {why}")))
}

/// An admin connection to the leader.
pub(crate) struct AdminConnection<'m> {
    session: ClientSession<'m>,
    socket: TcpStream,
}

impl<'m> AdminConnection<'m> {
    /// Sends a request, and returns what `take` extracts from the reply, or the error code.
    pub(crate) fn request_with_timeout<T>(
        &mut self,
        timeout: Duration,
        request: &ClientRequest<'_>,
        take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
    ) -> Result<Result<T, ErrorCode>, String> {
        self.request_while(|| Ok(()), timeout, request, take)
    }

    /// The same, but stops waiting as soon as `check` fails.
    pub(crate) fn request_while<T>(
        &mut self,
        mut check: impl FnMut() -> Result<(), String>,
        timeout: Duration,
        request: &ClientRequest<'_>,
        take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
    ) -> Result<Result<T, ErrorCode>, String> {
        let until = BootClock.now().plus(timeout);
        let mut asked = false;
        loop {
            let now = BootClock.now();
            if now >= until {
                return Err("request timed out".to_owned());
            }
            check()?;
            self.step(now)?;
            if self.session.is_up() && !asked {
                asked = self.session.request(request).is_ok();
                continue;
            }
            let answer = match self.session.head() {
                Some(Incoming::Answer(_, Outcome::Done(answer))) => {
                    let taken = take(&answer).map(Ok);
                    Some(taken.ok_or_else(|| "unexpected reply".to_owned()))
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

    /// Keeps an idle connection alive. Must be called several times a second.
    pub(crate) fn keep_alive(&mut self) -> Result<(), String> {
        self.step(BootClock.now())?;
        self.receive()?;
        self.step(BootClock.now())
    }

    /// Sends a request with the default timeout.
    pub(crate) fn request<T>(
        &mut self,
        request: &ClientRequest<'_>,
        take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
    ) -> Result<T, String> {
        let answer = self.request_with_timeout(LEADER_TIMEOUT, request, take)?;
        answer.map_err(|error| format!("request rejected ({error})"))
    }

    /// Whether the connection is encrypted, once it has completed a request.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.session.is_encrypted()
    }

    /// Whether the leader has these features of the protocol, once it has completed a request.
    pub(crate) fn has_features(&self, features: u64) -> bool {
        self.session.has_features(features)
    }

    /// Requests the volume's space usage.
    pub(crate) fn space(&mut self) -> Result<Statfs, String> {
        self.request(&ClientRequest::Statfs, |answer| match answer {
            ServerAnswer::Statfs(space) => Some(*space),
            _ => None,
        })
    }

    /// Connects to the leader, with the session's buffers in `memory`.
    pub(crate) fn connect(
        memory: &'m mut ScratchRegion,
        volume: &Super,
        leader: &VerifiedLeader,
    ) -> Result<AdminConnection<'m>, String> {
        let VerifiedLeader(leader) = leader;
        let cluster = Cluster { server: leader.incarnation, ..cluster(volume) };
        AdminConnection::open(memory, cluster, leader.endpoint)
    }

    fn open(
        memory: &'m mut ScratchRegion,
        cluster: Cluster,
        server: Endpoint,
    ) -> Result<AdminConnection<'m>, String> {
        let failed = |error: std::io::Error| format!("cannot set up the connection: {error}");
        let mut entropy = SystemEntropy::open().map_err(failed)?;
        let (mut nonce, mut random) = ([0; 16], [0; 16]);
        entropy.fill(&mut nonce);
        entropy.fill(&mut random);
        let config = ClientSessionConfig {
            cluster,
            timing: Timing::DEFAULT,
            role: Role::Admin,
            nonce,
            machine: Machine::default(),
            read_only: true,
        };
        let limits = ClientSessionLimits {
            session: SessionLimits { own_requests_max: 1, peer_requests_max: 64 },
            buffers: BufferLimits::MIN,
        };
        let to = SocketAddr::from(server);
        let socket = TcpStream::connect_timeout(&to, LEADER_TIMEOUT)
            .map_err(|error| connect_error(&error))?;
        let carve = |arena: &mut Arena<'m>| ClientSession::carve(arena, &limits, config);
        let mut session = memory.carve(carve).expect("the memory was sized by measuring");
        socket.set_read_timeout(Some(Duration::from_millis(20))).map_err(failed)?;
        socket.set_nodelay(true).map_err(failed)?;
        socket.set_write_timeout(Some(LEADER_TIMEOUT)).map_err(failed)?;
        session.set_server_incarnation(cluster.server);
        session.connect(BootClock.now(), STREAM, random);
        Ok(AdminConnection { session, socket })
    }

    /// Steps the session and sends its pending bytes.
    fn step(&mut self, now: Instant) -> Result<(), String> {
        self.session.step(now);
        if let Some((_, end)) = self.session.poll_close() {
            return Err(describe_end(end));
        }
        loop {
            let bytes = self.session.send_bytes(STREAM);
            if bytes.is_empty() {
                return Ok(());
            }
            let sent =
                self.socket.write(bytes).map_err(|error| format!("connection lost: {error}"))?;
            self.session.sent(STREAM, sent);
        }
    }

    /// Waits briefly for bytes, and passes them to the session.
    fn receive(&mut self) -> Result<(), String> {
        let space = self.session.recv_space(STREAM);
        if space.is_empty() {
            return Ok(());
        }
        match self.socket.read(space) {
            Ok(0) => Err("connection closed by the server".to_owned()),
            Ok(len) => {
                self.session.received(BootClock.now(), STREAM, len);
                Ok(())
            }
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => Ok(()),
                _ => Err(format!("connection lost: {error}")),
            },
        }
    }
}
