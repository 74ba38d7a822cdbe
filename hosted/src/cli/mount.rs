//! `outrider mount`: a volume becomes part of this host's tree.
//!
//! ```text
//!   join -- welcomed --> mount -- usable --> serve -- unmounted --> leave -- durable --> end
//!     |                                        ^
//!     +-- no server in time: an error          +-- SIGTERM: unmount, lazily if it is in use
//! ```
//!
//! # Invariants
//!
//! * Who started it is told of success only when the mount can be used, and of a failure in one
//!   line.
//! * With a quorum slot, a server runs beside it from before its first welcome until it has left
//!   the volume: the mount is a client like any other, of whoever leads.
//! * After an unmount, the process exits only when the client has left the volume, or on a second
//!   signal. A client that has nothing to lose waits only [`PARTING`] for its farewell to be
//!   answered: it was evicted or refused, or it has no server and nothing to commit.
//! * Nothing stays mounted of which whoever started it was not told.
//! * What is mounted as a snapshot needs no server, no witness and no network, and has none.
//! * What was lost it says in its last word, which `outrider umount` hears.
//!
//! What this module deliberately doesn't know: what the mount does.

use super::Failure;
use super::log_options::LogOptions;
use crate::admin::connection::why_no_server;
use crate::admin::metrics::Told;
use crate::admin::remount::remount;
use crate::daemon::embedded_server::{Settings, Stand, Voter};
use crate::daemon::exit_report::LastWord;
use crate::daemon::metrics_exporter::Beside;
use crate::daemon::superblock::Handler;
use crate::daemon::syncfs::SyncQueue;
use crate::daemon::watchdog::{Name, Report, Ward, Witness, mount_grace};
use crate::volume::device::{Image, system};
use crate::volume::exclusive::acquire::{check_writable, hold};
use clap::Args;
use outrider_core::arena::{Arena, ArenaFull};
use outrider_core::client::mount::{
    Mount as Node, MountConfig, MountLimits, MountState, MountTiming, Refusal, StartError,
};
use outrider_core::client::op::{Answer, RequestId};
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::Card;
use outrider_core::lock::client::kernel_cache::{Recall, believed_for};
use outrider_core::pump::PumpLimits;
use outrider_core::{net, quorum};
use outrider_hal::{Clock, Entropy, Instant};
use outrider_hosted::fuse::{self, Fuseblk, Mount};
use outrider_hosted::mount::{
    DataDevice, FrontEnd, Leave, LimitLog, MountOptions, NoServer, Piece,
};
use outrider_hosted::platform::clock::{BootClock, SystemEntropy};
use outrider_hosted::platform::disk::{Access, FileDevice};
use outrider_hosted::platform::memory::{
    keep_resident, measured_region, serve_reclaim, share_heap,
};
use outrider_hosted::platform::net::TcpNetwork;
use outrider_hosted::platform::node::{Handle, HostedPump, Next, Owner, Runner};
use outrider_hosted::platform::pause::watch_or_tell;
use outrider_hosted::platform::wait::Bell;
use outrider_hosted::platform::write_behind::Behind;
use outrider_hosted::sys::host::{clock_ms, machine};
use outrider_hosted::sys::log::{self, control};
use outrider_hosted::sys::mountinfo::enter_namespace;
use outrider_hosted::sys::mountinfo::marker::Marker;
use outrider_hosted::sys::report::{Level, hand_on, tell, tell_at, tell_from, to_system_log, warn};
use outrider_hosted::sys::signals::{Request, Signals};
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// How long the first welcome is waited for, unless an option says so.
const WELCOME: Duration = Duration::from_secs(60);
/// How often servers are told what people call the mount: its host's clock may have been set.
const INTRODUCED: Duration = Duration::from_secs(60);
/// How long a client that has nothing to lose waits for a server to answer its farewell.
const PARTING: Duration = Duration::from_secs(10);
/// How often one without a lease whose transfers don't end shows that it lives.
const BEAT: Duration = Duration::from_secs(5);

/// The part of a lease for which the kernel may go by what it was told. So long, and a little
/// more, others wait for locks if it can't be made to forget.
const VALID_PART: u32 = 3;

/// Mount a volume at a directory.
///
/// Returns when the mount can be used; a process stays. outrider umount, umount(8) or SIGTERM to
/// that process end it.
///
/// Options: ro, nosuid, noexec, allow_other (the default) or noallow_other;
/// dev or nodev (the default is nodev, but dev through mount(8), as for other file systems);
/// nofuseblk, to use no loop device, or fuseblk, to fail without one, see below;
/// sync_timeout=SECONDS, how long sync, syncfs and umount(2) wait for the mount (default 30);
/// context=, fscontext=, defcontext= and rootcontext= for SELinux; acl and user_xattr, which change
/// nothing;
/// noatime (the default) or relatime, to keep access times; nodiratime, to exempt directories;
/// noserver=wait or noserver=eio:SECONDS, what requests do while no server can be reached;
/// quorum_slot_nr=NR, to run the metadata server of this slot beside the mount, see below;
/// fence=PROGRAM, with a slot, which is --fence of outrider server;
/// metrics=ADDRESS:PORT, to serve what outrider metrics shows at http://ADDRESS:PORT/metrics; a
/// port alone is one of this host that no other reaches;
/// verbose or quiet, to be told more than usual, or only of what goes wrong;
/// log=FILTER, a filter as for outrider log-level, with + in place of each comma;
/// snapshot, to read a copy of a volume that nobody uses, see below;
/// nocache, to have the kernel ask each time, not remember until another host changes something;
/// pagecache, to serve read(2) of all read-only opens from the kernel's page cache. This is faster
/// for data that is read often, but a read that races with a change of the file's size can end
/// early or return zeros. By default only snapshots, immutable files and programs are cached;
/// nopagecache, to cache not even those;
/// idmap, to let containers mount it again with other owners (Linux 6.12);
/// remount, to change ro, nodev, nosuid and noexec of what is mounted there;
/// locallocks, with which locks (flock, fcntl) hold among the processes of this host only;
/// nojournal, with which each fsync waits for the server;
/// nowitness, see below.
///
/// A writable mount by root has the type fuseblk.outrider, on an empty loop device of its own. Then
/// umount(2) waits until all changes are durable, and so do sync and syncfs on kernels that forward
/// them. The mount logs a warning if the kernel does not. Other mounts have the type fuse.outrider.
///
/// Beside the process runs a second one, its witness, which kills it if it is stopped (by SIGSTOP,
/// or a debugger) for so long that others may have its locks. What a process that stays has to tell
/// is in the system's log.
///
/// With snapshot, nobody else uses the device: it holds a copy of a volume, from a snapshot or a
/// backup. It is read as it is, without a server, and nothing is written to it. If somebody does
/// use it, the mount is refused, or fails from then on.
///
/// With quorum_slot_nr=NR this host votes in slot NR of the volume, as outrider server does, and
/// serves all mounts while it is elected. Such a server ends when the mount has left, however
/// that comes about; only if it serves other mounts, and no other server is there, it stays until
/// they have left too, or it gets SIGTERM.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Mount options, with commas between them.
    #[arg(short = 'o', value_name = "OPTS")]
    options: Vec<String>,
    /// Stay in the foreground, as a service does; and take the place of a mount that has died.
    #[arg(short)]
    foreground: bool,
    /// Mount in this mount namespace: a pid, or a file such as /proc/PID/ns/mnt.
    #[arg(short = 'N', long, value_name = "NS")]
    namespace: Option<PathBuf>,
    #[command(flatten)]
    logging: LogOptions,
    /// For mount(8): look whether it could be done.
    #[arg(long, hide = true)]
    fake: bool,
    /// For mount(8): ignore options that are unknown.
    #[arg(long, hide = true)]
    sloppy: bool,
    /// Tell on standard output when the mount can be used, and let go of the terminal then.
    #[arg(long, hide = true)]
    background: bool,
    /// The block device, by its path, LABEL=... or UUID=..., or a file.
    pub(super) device: PathBuf,
    /// Where.
    dir: PathBuf,
}

/// How the kernel is asked for a mount.
const FUSE: &str = "/dev/fuse";
/// What the process in the background tells when the mount can be used.
const READY: &str = "ready";
/// The last word of a mount that has left the volume: nothing is lost.
pub(super) const LEFT: &str = "left";

type Front = FrontEnd<Handle<Node<'static>>>;

/// Mounts; the status.
pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    let list = options.options.join(",");
    let parsed = MountOptions::parse(&list, options.sloppy);
    let parsed = parsed.map_err(|error| Failure::new(error.to_string()))?;
    options.logging.apply();
    if let Some(least) = parsed.tells_from {
        tell_from(least);
    }
    if let Some(directives) = &parsed.log {
        log::apply(directives);
    }
    if let Some(namespace) = &options.namespace {
        // The daemon starts here, where this program's file can be found, and enters by itself.
        if !(options.foreground || options.background || options.fake || parsed.remount) {
            return start(options).map_err(|error| cannot_start(&error));
        }
        let entered = enter_namespace(namespace, &[&options.device, &options.dir]);
        entered.map_err(|error| system(namespace, "enter the mount namespace", &error))?;
    }
    if parsed.remount {
        return if options.fake { Ok(0) } else { remount(&options.dir, &list).map(|()| 0) };
    }
    let open = if parsed.snapshot { Image::volume } else { Image::volume_to_use };
    let volume = open(&Image::open(&options.device)?)?;
    // A service is started again by nobody who could unmount first.
    if options.foreground && !options.fake && fuse::clear_away(&options.dir, &source(options)) {
        warn(&format!("the mount at {} had died; this one takes its place", options.dir.display()));
    }
    fuse::mount_point(&options.dir).map_err(|error| system(&options.dir, "mount at", &error))?;
    if let Some(slot) = parsed.quorum_slot {
        super::server::check_slot(&options.device, &volume, slot)?;
    }
    if !Path::new(FUSE).exists() {
        return Err(Failure::new(format!(
            "this host has no {FUSE}; load the module with modprobe fuse, or give the container \
             that device"
        )));
    }
    if !parsed.read_only {
        check_writable(&options.device, "mount it with -o ro, or ")?;
    }
    if options.fake {
        return Ok(0);
    }
    if options.foreground || options.background {
        return serve(options, &parsed, &volume).map(|()| 0);
    }
    start(options).map_err(|error| cannot_start(&error))
}

fn cannot_start(error: &io::Error) -> Failure {
    Failure::new(format!("cannot start a process: {error}"))
}

/// Starts the process that stays, and waits until it tells that the mount can be used; the status.
fn start(options: &Options) -> io::Result<u8> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("outrider").args(["mount", "--background"]);
    hand_on(&mut command);
    for list in &options.options {
        command.arg("-o").arg(list);
    }
    if options.sloppy {
        command.arg("--sloppy");
    }
    if let Some(namespace) = &options.namespace {
        command.arg("--namespace").arg(namespace);
    }
    command.arg("--").arg(&options.device).arg(&options.dir);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut said = String::new();
    if let Some(stdout) = child.stdout.take() {
        BufReader::new(stdout).read_line(&mut said)?;
    }
    if said.trim_end() == READY {
        return Ok(0);
    }
    // What was wrong it has told itself.
    let status = child.wait()?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).filter(|code| *code > 0).unwrap_or(1))
}

/// Lets go of the terminal and of the directory it was started in.
fn detach() -> io::Result<()> {
    let null = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    writeln!(io::stdout(), "{READY}")?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    to_system_log();
    std::env::set_current_dir("/")
}

/// What the mount's thread tells the one that waits.
#[derive(Debug)]
struct Life {
    now: Mutex<Known>,
    /// The node is not to be driven any more, however far it is.
    given_up: AtomicBool,
    /// That to the kernel, once it is mounted.
    connection: OnceLock<fuse::Connection>,
    over: Bell,
}

/// How the mount stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Known {
    state: MountState,
    /// Why it is refused.
    refusal: Option<Refusal>,
    /// Why the last server that answered has not let it in.
    turned_away: Option<ErrorCode>,
    /// A server has heard its farewell.
    parted: bool,
    /// The last server that welcomed it sees to locks of files.
    has_file_locks: bool,
    /// It is unmounting without a server, and has nothing to commit.
    lacks_only_farewell: bool,
}

impl Known {
    const NEW: Known = Known {
        state: MountState::Joining,
        refusal: None,
        turned_away: None,
        parted: false,
        has_file_locks: false,
        lacks_only_farewell: false,
    };

    fn of(node: &Node<'static>) -> Known {
        Known {
            state: node.state(),
            refusal: node.refusal(),
            turned_away: node.turned_away(),
            parted: node.has_parted(),
            has_file_locks: node.has_file_locks(),
            lacks_only_farewell: node.lacks_only_farewell(),
        }
    }
}

impl Life {
    fn known(&self) -> Known {
        *self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Stands between the node and the front-end.
struct Watch {
    life: Arc<Life>,
    front: Arc<OnceLock<Arc<Front>>>,
    answers: VecDeque<(RequestId, Answer<Piece>)>,
    /// What the kernel is to forget.
    recalls: Vec<Recall>,
    witness: Option<Witness>,
    /// What the witness is to be told.
    report: Report,
    /// How servers know the mount, once one has welcomed it.
    name: Option<Name>,
    ward: Ward,
    leave: Leave,
    /// Nobody sees its standard error.
    logs: bool,
    /// What the witness lets pass after the end of a lease.
    grace: Duration,
    /// How long requests wait while there is no server.
    patience: Option<Duration>,
    /// Since when there is none.
    alone: Option<Instant>,
    failing: bool,
    limits: LimitLog,
    /// Lines about limits, to be logged outside the core's lock.
    warnings: Vec<String>,
    syncs: SyncQueue,
}

impl Owner<Node<'static>> for Watch {
    fn collect(&mut self, now: Instant, node: &mut Node<'static>) -> Next {
        self.answers.extend(std::iter::from_fn(|| node.poll_answer()));
        self.recalls.extend(std::iter::from_fn(|| node.poll_recall()));
        let reached = std::iter::from_fn(|| node.poll_limit());
        self.warnings.extend(reached.filter_map(|reached| self.limits.line(now, reached)));
        let new = Known::of(node);
        let state = new.state;
        self.alone = match state {
            MountState::Joining | MountState::Suspended => self.alone.or(Some(now)),
            MountState::Mounted
            | MountState::Leaving
            | MountState::Left
            | MountState::Evicted
            | MountState::Refused => None,
        };
        let mut known = self.life.now.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != new {
            *known = new;
            self.life.over.ring();
        }
        drop(known);
        self.look(now, node);
        let given_up = self.life.given_up.load(Ordering::SeqCst);
        if state == MountState::Left || given_up {
            return Next::End;
        }
        let beat = match self.report {
            Report::Suspended(since) => Some(since.plus(BEAT)),
            Report::Quiet | Report::Acting(_) => None,
        };
        match [beat, self.syncs.collect(now, node, self.alone)].into_iter().flatten().min() {
            Some(at) if at <= now => Next::Again,
            Some(at) => Next::SleepUntil(at),
            None => Next::Sleep,
        }
    }

    fn deliver(&mut self) {
        self.tell_witness();
        self.syncs.deliver();
        self.warnings.drain(..).for_each(|line| warn(&line));
        let Some(front) = self.front.get() else { return };
        front.allow_transfers(self.leave);
        front.recall(self.recalls.drain(..));
        front.deliver(&mut self.answers);
        let now = BootClock.now();
        let waited = self.alone.map(|since| now.since(since));
        let failing = waited.zip(self.patience).is_some_and(|(waited, patience)| waited > patience);
        if failing != self.failing {
            self.failing = failing;
            front.fail_requests(failing);
        }
    }
}

impl Watch {
    /// What the witness and the movers must know.
    fn look(&mut self, now: Instant, node: &Node<'static>) {
        let nonce = node.config().nonce;
        self.name = node.client().map(|client| Name { client, nonce });
        let lease = node.lease_end();
        self.leave = match (lease, node.state()) {
            (Some(end), _) => Leave::Until(end),
            (None, MountState::Left | MountState::Evicted | MountState::Refused) => Leave::Ended,
            (
                None,
                MountState::Joining
                | MountState::Mounted
                | MountState::Suspended
                | MountState::Leaving,
            ) => Leave::Until(Instant(0)),
        };
        self.report = match (lease, self.report) {
            (Some(end), _) => Report::Acting(end),
            (None, _) if node.is_quiet() => Report::Quiet,
            // Said again and again as long as this lives.
            (None, Report::Suspended(since)) if now.since(since) < BEAT => self.report,
            (None, _) => Report::Suspended(now),
        };
    }

    fn tell_witness(&mut self) {
        let Some(witness) = &mut self.witness else { return };
        let named = self.name.map_or(Ok(()), |name| witness.name(name));
        let shared = self.life.connection.get().map_or(Ok(()), |at| witness.share(*at));
        if named.and(shared).and_then(|()| witness.report(self.report)).is_ok() {
            return;
        }
        // To end would harm its users more than to go on for a moment without one.
        self.witness.take().into_iter().for_each(Witness::bury);
        match Witness::start(self.grace, self.logs, Some(&self.ward)) {
            Ok(mut witness) => {
                warn("its witness is gone; here is another");
                // If that is gone already, it is found out with the next report.
                let _ = self.name.map_or(Ok(()), |name| witness.name(name));
                let _ = witness.report(self.report);
                self.witness = Some(witness);
            }
            Err(error) => warn(&format!("its witness is gone, and no other starts: {error}")),
        }
    }
}

impl Drop for Watch {
    /// The node has ended. What has not left is told of by the witness, when the process has ended
    /// too.
    fn drop(&mut self) {
        let known = self.life.known();
        if (known.parted || known.state == MountState::Left)
            && let Some(witness) = &mut self.witness
        {
            // Without it nobody tells anything.
            let _ = witness.left();
        }
    }
}

fn serve(options: &Options, parsed: &MountOptions, volume: &Super) -> Result<(), Failure> {
    let path = &options.device;
    let failed = |error| system(path, "mount", &error);
    if options.background {
        // Fails if it leads a group already, which a child doesn't.
        let _ = rustix::process::setsid();
    }
    serve_reclaim();
    share_heap();
    let metrics = parsed.metrics.map(Beside::listen).transpose()?;
    let _held = hold(path, volume)?;
    let mut signals = Signals::catch().map_err(failed)?;
    if options.background {
        let pipe = io::stdout().as_fd().try_clone_to_owned();
        signals.watch_reader(pipe.map_err(failed)?);
    }
    let dir = options.dir.canonicalize().map_err(failed)?.display().to_string();
    control::serve(path, &control::Role::Mount(dir)).map_err(failed)?;
    let mut word = LastWord::new().map_err(failed)?;
    let (bell, over) = (Bell::new().map_err(failed)?, Bell::new().map_err(failed)?);
    let access = if parsed.read_only { Access::ReadOnly } else { Access::ReadWrite };
    let behind = Arc::<Behind>::default();
    let device = FileDevice::open_behind(path, access, bell.clone(), Arc::clone(&behind));
    let device = device.map_err(failed)?;
    let data = DataDevice::open(path, access).map_err(failed)?.with_behind(behind);
    let config = config(parsed, volume)?;
    let valid = if parsed.cache { config.timing.lease / VALID_PART } else { Duration::ZERO };
    let mut pump = carve(path, &config, valid, parsed.journal, device)?;
    if parsed.snapshot {
        let frozen = crate::daemon::snapshot::look(path, volume)?;
        if !pump.node_mut().freeze(BootClock.now(), &frozen) {
            let what = "names a manifest that can't be; outrider check says what is left";
            return Err(Failure::new(format!("the newest root of {} {what}", path.display())));
        }
    }
    let now = Mutex::new(Known::NEW);
    let life =
        Arc::new(Life { now, given_up: AtomicBool::new(false), connection: OnceLock::new(), over });
    let front = Arc::new(OnceLock::new());
    let grace = mount_grace(config.timing.lease, volume.fields().limits.recovery());
    let ward =
        Ward { device: std::path::absolute(path).map_err(failed)?, believed: believed_for(valid) };
    let witness = || Witness::start(grace, options.background, Some(&ward));
    let witness = (parsed.witness && !parsed.snapshot).then(witness).transpose();
    let witness = witness.map_err(|error| {
        Failure::new(format!("cannot start a witness: {error}; -o nowitness does without"))
    })?;
    let voter = match parsed.quorum_slot {
        Some(slot) => Some(vote(options, parsed, slot, &life.over, &mut signals)?),
        None => None,
    };
    let patience = match parsed.no_server {
        Some(NoServer::Fail(patience)) if !parsed.snapshot => Some(patience),
        Some(_) | None => None,
    };
    let (sync_sender, syncs) = channel();
    let handler = Handler::new(sync_sender, bell.clone(), life.over.clone(), parsed.sync_timeout);
    let handler = Arc::new(handler);
    let watch = Watch {
        life: Arc::clone(&life),
        witness,
        report: Report::Quiet,
        name: None,
        ward,
        leave: Leave::Until(Instant(0)),
        logs: options.background,
        grace,
        front: Arc::clone(&front),
        answers: VecDeque::new(),
        recalls: Vec::new(),
        patience,
        syncs: SyncQueue::new(syncs, parsed.sync_timeout),
        alone: None,
        failing: false,
        limits: LimitLog::default(),
        warnings: Vec::new(),
    };
    let runner = Runner::start(pump, bell, watch).map_err(failed)?;
    let handle = runner.handle();
    let front_end = FrontEnd::new(handle.clone(), data).map_err(failed)?;
    keep_resident();
    let _ = front.set(Arc::clone(&front_end));
    if let Some(metrics) = metrics {
        let front = Arc::downgrade(&front_end);
        let told = move || {
            let front = front.upgrade()?;
            Some(Told { counters: front.counters(), latencies: front.latencies() })
        };
        metrics.serve(std::path::absolute(path).map_err(failed)?, told).map_err(failed)?;
    }
    // Looked up while nothing is mounted there that could have to be waited for.
    let at = options.dir.canonicalize().unwrap_or_else(|_| options.dir.clone());
    let mounted = join(path, volume, parsed, &life, &mut signals)
        .and_then(|()| attach(options, parsed, volume, &front_end, &handler))
        .and_then(|mount| {
            let _ = life.connection.set(mount.connection());
            handle.wake();
            if !parsed.read_only && !mount.receives_syncfs() {
                handle.with(|node, _| node.sync_when_idle());
                warn(&without_syncfs(&at, &mount));
            }
            if !parsed.snapshot {
                watch_or_tell().map_err(failed)?;
            }
            let introduce = || handle.with(|node, now| node.introduce(now, &card(&at)));
            let forgotten = || handle.with(|node, now| node.all_forgotten(now));
            let kernel = Kernel { introduce, forgotten };
            attend(options, mount, &life, &mut signals, &mut word, &kernel).map_err(failed)
        });
    *handler.marker() = None;
    handle.with(|node, now| node.leave(now));
    let left = leave(path, &life, &mut signals);
    // Who can't be told learns that the process has ended.
    let _ = word.say(left.as_ref().map_or_else(|failure| &*failure.what, |()| LEFT));
    life.given_up.store(true, Ordering::SeqCst);
    handle.wake();
    runner.join().map_err(failed)?;
    front_end.close();
    if let Some(voter) = voter {
        let gone = mounted.is_ok();
        voter.let_go(gone);
        part(&voter, &life.over, &mut signals);
    }
    mounted.and(left)
}

/// The warning for a mount that sync(2) and syncfs(2) do not reach.
fn without_syncfs(at: &Path, mount: &Mount) -> String {
    let why = match mount.fallback_reason() {
        Some(reason) => format!("a fuseblk mount failed: {reason}"),
        None => "the kernel does not forward them".to_owned(),
    };
    format!(
        "sync, sync -f and syncfs do not wait for {0} ({why}); fsync does, and so does `sync {0}`, \
         which makes all changes of the mount durable",
        at.display()
    )
}

/// Starts the server beside the mount, and waits until it takes part.
fn vote(
    options: &Options,
    parsed: &MountOptions,
    slot: Slot,
    over: &Bell,
    signals: &mut Signals,
) -> Result<Voter, Failure> {
    let path = &options.device;
    let (witness, logs, fence) = (parsed.witness, options.background, parsed.fence.clone());
    let voter = Voter::start(path, Settings { slot, witness, logs, fence }, over.clone());
    let voter = voter.map_err(|error| system(path, "start a server of", &error))?;
    loop {
        match voter.stand() {
            Stand::Failed(why) => return Err(Failure::new(why)),
            Stand::Ready | Stand::Stays | Stand::Over => return Ok(voter),
            Stand::Starting => {}
        }
        if signals.wait(over, None).map_err(|error| system(path, "mount", &error))?.is_some() {
            return Err(unheard(path));
        }
    }
}

/// Waits until the server has ended, or stays for others. Asked to end a second time, the mount
/// leaves it to itself.
fn part(voter: &Voter, over: &Bell, signals: &mut Signals) {
    while !signals.insist() && !matches!(voter.stand(), Stand::Over | Stand::Stays) {
        if signals.wait(over, None).is_err() {
            return;
        }
    }
}

/// It was asked to end before it could be used.
fn unheard(path: &Path) -> Failure {
    Failure::new(format!("asked to end before {} was mounted", path.display()))
}

fn config(parsed: &MountOptions, volume: &Super) -> Result<MountConfig, Failure> {
    let entropy = SystemEntropy::open();
    let mut entropy =
        entropy.map_err(|error| Failure::new(format!("cannot read /dev/urandom: {error}")))?;
    let (mut nonce, mut secret) = ([0; 16], [0; 32]);
    entropy.fill(&mut nonce);
    entropy.fill(&mut secret);
    let machine = machine(volume)
        .map_err(|error| Failure::new(format!("cannot tell who this host is: {error}")))?;
    Ok(MountConfig {
        volume: *volume,
        quorum: quorum::Timing::of_lease(volume.fields().limits.lease_ms.get()),
        net: net::Timing::DEFAULT,
        timing: MountTiming::of_recovery(volume.fields().limits.recovery()),
        nonce,
        machine,
        secret,
        read_only: parsed.read_only,
    })
}

/// Buys the memory, and makes the mount in it.
fn carve(
    path: &Path,
    config: &MountConfig,
    valid: Duration,
    has_journal: bool,
    device: FileDevice,
) -> Result<HostedPump<Node<'static>>, Failure> {
    let name = path.display();
    let refused = |error| {
        Failure::new(match error {
            StartError::Memory => format!("a mount of {name} needs more memory than there is"),
            StartError::Limits(what) => format!("{name} can't be mounted: {what:?}"),
            StartError::Timing => format!("{name} can't be mounted: its times don't fit together"),
            StartError::ReadOnly => format!(
                "{name} has features that this program can only read; mount with -o ro, or use a \
                 newer outrider"
            ),
        })
    };
    let full = |ArenaFull| refused(StartError::Memory);
    let (mut limits, pump) = (MountLimits::DEFAULT, PumpLimits::DEFAULT);
    limits.locks.valid = valid;
    limits.locks.believed = config.timing.lease / 10;
    if !has_journal {
        limits.journal_blocks = 0;
    }
    let mut measure = Arena::measuring();
    Node::carve(&mut measure, &limits, config).map_err(refused)?;
    HostedPump::<Node<'static>>::measure(&pump, &mut measure).map_err(full)?;
    let region = measured_region(&measure).map_err(|_| full(ArenaFull))?;
    let mut arena = Arena::new(region).map_err(full)?;
    let node = Node::carve(&mut arena, &limits, config).map_err(refused)?;
    let network = TcpNetwork::new().map_err(|error| system(path, "mount", &error))?;
    let pump = HostedPump::new(node, device, network, BootClock, pump, &mut arena);
    pump.map_err(|_| full(ArenaFull))
}

/// Waits for the first welcome.
fn join(
    path: &Path,
    volume: &Super,
    parsed: &MountOptions,
    life: &Life,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let until = match parsed.no_server {
        Some(NoServer::Wait) => None,
        Some(NoServer::Fail(patience)) if !parsed.snapshot => Some(BootClock.now().plus(patience)),
        Some(_) | None => Some(BootClock.now().plus(WELCOME)),
    };
    loop {
        let name = path.display();
        let known = life.known();
        match known.state {
            MountState::Mounted => return Ok(()),
            MountState::Joining | MountState::Suspended => {}
            MountState::Leaving | MountState::Left | MountState::Evicted | MountState::Refused => {
                return Err(Failure::new(format!("{name}: {}", describe(known))));
            }
        }
        let is_over = until.is_some_and(|until| until <= BootClock.now());
        if let Some(why) = turned_away(known.turned_away, is_over) {
            return Err(Failure::new(format!("{name}: {why}")));
        }
        if is_over && parsed.snapshot {
            let what = "doesn't answer; see the system's log";
            return Err(Failure::new(format!("the device of {name} {what}")));
        }
        if is_over {
            let hint = if parsed.read_only { NO_SERVER_NEEDED } else { "" };
            return Err(Failure::new(why_no_server(path, volume) + hint));
        }
        let asked = signals.wait(&life.over, until);
        if asked.map_err(|error| system(path, "mount", &error))?.is_some() {
            return Err(unheard(path));
        }
    }
}

/// What else there is for who only reads.
const NO_SERVER_NEEDED: &str = "; a copy that nobody uses needs none with -o snapshot";

/// Why a mount that no server has let in ends: at once if its turn won't come by itself, else when
/// it has waited long enough.
fn turned_away(why: Option<ErrorCode>, is_over: bool) -> Option<String> {
    match why? {
        ErrorCode::TooMany => Some(
            "no room for one more mount; unmount one of those that outrider status lists, or make \
             a volume for more with mkfs --clients"
                .to_owned(),
        ),
        ErrorCode::NoSpace => Some(
            "no space to record one more mount; delete something at one of those that it has"
                .to_owned(),
        ),
        // These say that another server may lead, or soon will.
        ErrorCode::NotLeader | ErrorCode::Stale | ErrorCode::Stopping => None,
        ErrorCode::Busy if is_over => Some(
            "no room for one more mount; outrider status lists those that there are, and outrider \
             fenced is for one that is gone for good"
                .to_owned(),
        ),
        error if is_over => Some(format!("its server doesn't let this mount in: {error}")),
        _ => None,
    }
}

/// What the table of mounts calls the device.
fn source(options: &Options) -> String {
    options.device.canonicalize().unwrap_or_else(|_| options.device.clone()).display().to_string()
}

fn attach(
    options: &Options,
    parsed: &MountOptions,
    volume: &Super,
    front_end: &Arc<Front>,
    handler: &Arc<Handler>,
) -> Result<Mount, Failure> {
    if parsed.acl && !volume.has_acls() {
        warn("-o acl has no effect: this volume was made without access control lists");
    }
    let fuse_options = fuse::Options {
        source: source(options),
        read_only: parsed.read_only,
        allow_other: parsed.allow_other,
        nodev: parsed.nodev,
        nosuid: parsed.nosuid,
        noexec: parsed.noexec,
        relatime: parsed.relatime,
        nodiratime: parsed.nodiratime,
        fuseblk: match parsed.fuseblk {
            Some(true) => Fuseblk::Required,
            None if !parsed.read_only => Fuseblk::Preferred,
            Some(false) | None => Fuseblk::Never,
        },
        contexts: parsed.contexts.clone(),
        // What nobody changes has no server, who could see to that.
        file_locks: parsed.cluster_locks && !parsed.snapshot,
        acls: volume.has_acls(),
        idmap: parsed.idmap,
        caches_mutable_files: parsed.page_cache == Some(true) || parsed.snapshot,
        caching: match (parsed.cache, parsed.page_cache.unwrap_or(true)) {
            (false, _) => fuse::Caching::Drops,
            (true, false) => fuse::Caching::Keeps,
            (true, true) => fuse::Caching::Reads,
        },
    };
    let mount = Mount::new(&options.dir, &fuse_options, |replies| {
        replies.handle_superblock_with(Arc::<Handler>::clone(handler));
        front_end.attach(replies);
        Arc::clone(front_end)
    });
    let marked = mount.and_then(|mount| {
        *handler.marker() = Some(Marker::new(mount.device_number())?);
        Ok(mount)
    });
    marked.map_err(|error| system(&options.dir, "mount at", &error))
}

/// What follows from a server of an older program.
const OLD_SERVER: &str = "the server is older than this mount: what programs lock by flock and \
                          fcntl is locked on this host only, until a newer server leads";

/// What the core hears while it is mounted, and after.
struct Kernel<I, F> {
    /// What people call the mount.
    introduce: I,
    /// The kernel has forgotten what it was told.
    forgotten: F,
}

/// Stays until it is unmounted, by whomever.
fn attend(
    options: &Options,
    mount: Mount,
    life: &Arc<Life>,
    signals: &mut Signals,
    word: &mut LastWord,
    kernel: &Kernel<impl Fn(), impl Fn()>,
) -> io::Result<()> {
    if !mount.maps_shared() {
        tell(
            "mmap with MAP_SHARED fails on this kernel, and some databases need it: use Linux 6.16 \
             or later, or -o pagecache for read-only mappings",
        );
    } else if mount.replies().writes_copies() {
        tell(
            "before Linux 6.16, late write-back of a shared writable mapping can overwrite another \
             host's change to the same page: do not write to a file that another host maps \
             writable",
        );
    }
    let mount = Arc::new(mount);
    let ended = Arc::new(AtomicBool::new(false));
    // After DESTROY this thread keeps the connection open until the process exits.
    let waiter = {
        let (mount, life, ended) = (Arc::clone(&mount), Arc::clone(life), Arc::clone(&ended));
        std::thread::Builder::new().name("unmounted".to_owned()).spawn(move || {
            mount.wait();
            ended.store(true, Ordering::SeqCst);
            life.over.ring();
        })?
    };
    let heard = if options.background {
        detach()
    } else {
        tell(&format!("{} is mounted at {}", options.device.display(), options.dir.display()));
        Ok(())
    };
    signals.forget_reader();
    // What nobody knows of is taken away again.
    let mut asked = heard.is_err().then_some(Request::First);
    let (mut told, mut has_file_locks) = (MountState::Mounted, true);
    let mut introduce_at = BootClock.now();
    while !ended.load(Ordering::SeqCst) && !mount.is_destroyed() {
        if introduce_at <= BootClock.now() {
            (kernel.introduce)();
            introduce_at = BootClock.now().plus(INTRODUCED);
        }
        match asked {
            Some(Request::First) if mount.unmount().is_err() => mount.detach()?,
            Some(Request::Again) => mount.abort()?,
            Some(Request::First) | None => {}
        }
        let known = life.known();
        if known.has_file_locks != has_file_locks && mount.has_locks() {
            has_file_locks = known.has_file_locks;
            tell(match has_file_locks {
                true => "what programs lock by flock and fcntl is locked on all hosts",
                false => OLD_SERVER,
            });
        }
        if known.state != told {
            told = known.state;
            let what = format!("{}: {}", options.dir.display(), describe(known));
            if matches!(told, MountState::Evicted | MountState::Refused) {
                // Who detaches it lazily hears no later word.
                let _ = word.say(&what);
                tell_at(Level::Error, &format!("{what}; unmount it"));
            } else {
                let level = match told {
                    MountState::Suspended => Level::Warning,
                    MountState::Leaving | MountState::Left => Level::Info,
                    _ => Level::Notice,
                };
                tell_at(level, &what);
            }
        }
        asked = signals.wait(&life.over, Some(introduce_at))?;
    }
    if !mount.is_destroyed() {
        // It has nothing left to wait for.
        let _ = waiter.join();
    }
    if !mount.was_aborted() {
        (kernel.forgotten)();
    }
    heard
}

/// What people call a mount at this place.
fn card(at: &Path) -> Card {
    let host = std::fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    Card::new(host.trim_ascii(), at.as_os_str().as_encoded_bytes(), clock_ms())
}

fn describe(known: Known) -> String {
    let what = match known.state {
        MountState::Joining => "waits for a server to welcome it",
        MountState::Mounted => "works again",
        MountState::Suspended => "no server can be reached; everything waits",
        MountState::Leaving => "leaves the volume",
        MountState::Left => "has left the volume",
        MountState::Evicted => "the servers have given this mount up: what was not durable is lost",
        MountState::Refused => return known.refusal.map_or_else(String::new, refused),
    };
    what.to_owned()
}

/// Why it has given up, and what to do.
fn refused(why: Refusal) -> String {
    match why {
        Refusal::Disagreement(error) => format!(
            "the servers refuse what this mount has changed ({error}): what was not durable is \
             lost, and outrider check may say more"
        ),
        Refusal::VolumeGone => "its device doesn't hold the volume any more: nothing more is \
                                written there, and what was not durable is lost"
            .to_owned(),
        Refusal::OtherDevice(at) => format!(
            "the server at {} serves this volume on another device, and one of the two is a copy; \
             to read the copy, mount it with -o snapshot; to use both, give one servers of its \
             own: outrider tune -Q 0,ADDR,PORT --fenced any",
            SocketAddr::from(at)
        ),
        Refusal::InUse(slot) => format!(
            "its device is in use, as the server of slot {slot} writes there, and what -o snapshot \
             reads must not change; mount it without that, or another copy"
        ),
    }
}

/// Waits until the mount has left the volume.
fn leave(path: &Path, life: &Life, signals: &mut Signals) -> Result<(), Failure> {
    let failed = |error| system(path, "leave", &error);
    let patient_until = BootClock.now().plus(PARTING);
    loop {
        let (known, now) = (life.known(), BootClock.now());
        let until = match known.state {
            MountState::Left => return Ok(()),
            MountState::Evicted | MountState::Refused => {
                if known.parted || patient_until <= now {
                    let what = format!("{}: {}", path.display(), describe(known));
                    return Err(Failure::new(what));
                }
                Some(patient_until)
            }
            MountState::Leaving if known.lacks_only_farewell => {
                if patient_until <= now {
                    warn(&format!(
                        "{}: no server can be reached; all changes are durable, so this client \
                         exits, and the servers will treat it as crashed",
                        path.display()
                    ));
                    return Ok(());
                }
                Some(patient_until)
            }
            MountState::Joining
            | MountState::Mounted
            | MountState::Suspended
            | MountState::Leaving => None,
        };
        if signals.wait(&life.over, until).map_err(failed)? == Some(Request::Again) {
            return Err(Failure::new(format!(
                "{}: ended before all was durable; the servers give the mount up in a while",
                path.display()
            )));
        }
    }
}
