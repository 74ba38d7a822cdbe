//! What a mount's process inherits from the previous one, and leaves to the next.
//!
//! A successor is started as `outrider mount --resume`, with the mount's other arguments. Its
//! standard input is a socket with a [`Bundle`], declared in [`saved`], with one of three purposes:
//!
//! | purpose | started by | inherits |
//! |---|---|---|
//! | `trial` | the mount, as a child | a copy of the state, which it only checks |
//! | `reload` | the mount, by execve(2) | the connection and the client |
//! | `restart` | the watchdog, after a crash | the connection, the exports and the [`CrashState`] |
//!
//! # Invariants
//!
//! * The bundle of a reload stays in the socket until the new program
//!   [commits](Inheritance::commit). If it fails before that, it [runs the previous
//!   program](fall_back), which finds it there.
//! * The client is not stepped before that point.

use super::program::{self, FAILURE_VARIABLE, Program};
use super::{Config, old_release, setup};
use crate::failure::Failure;
use outrider_hal::{Clock, Instant};
use outrider_hosted::fuse::Mount;
use outrider_hosted::mount::exports::DiskExports;
use outrider_hosted::mount::{CrashState, MountNode, State};
use outrider_hosted::platform::clock::{BootClock, add_paused_time};
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::bundle::{Bundle, Fd, Slot};
use outrider_hosted::sys::log;
use outrider_hosted::sys::procfs::Process;
use outrider_hosted::sys::saved::{self, Header, Purpose};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::ffi::{CString, OsString};
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::Duration;

/// The line that a successor writes to its socket when it has done what was asked.
pub(super) const READY: &[u8] = b"ready\n";
/// What a trial writes. Without the first line, the release before would unblock shutdown signals
/// for the execve(2).
const DEFERS_AND_READY: &[u8] = b"defers signals\nready\n";

/// The parts of a bundle, whichever its purpose. Each file is taken by the code that continues it.
#[derive(Debug, Default)]
pub(super) struct Inherited {
    volume: Option<u64>,
    nonce: Option<[u8; 16]>,
    records: Option<Records>,
    /// The request to reload, and the start of its pause.
    request: Option<(u64, Instant)>,
    /// The pids of the previous program's watchdog and trial.
    children: [Option<u32>; 2],
    pub(super) sync_fails: bool,
    pub(super) receives_syncfs: bool,
    pub(super) fuse: Option<saved::Fuse>,
    pub(super) held: Option<saved::Held>,
    pub(super) server: saved::Server,
    pub(super) disks: saved::Disks,
    pub(super) crashed_exports: Option<Slot>,
    pub(super) exit_report: Option<Fd>,
    pub(super) reload_channel: Option<Fd>,
}

/// The file with the inherited records.
#[derive(Debug)]
enum Records {
    Saved { epoch: u16, state: Fd },
    CrashState(Fd),
}

impl From<saved::Trial> for Inherited {
    fn from(saved::Trial { header, nonce, .. }: saved::Trial) -> Inherited {
        Inherited { volume: Some(header.volume), nonce: Some(nonce), ..Inherited::default() }
    }
}

impl From<saved::Check> for Inherited {
    fn from(saved::Check { client, state, .. }: saved::Check) -> Inherited {
        Inherited { records: Some(Records::Saved { epoch: client.epoch, state }), ..client.into() }
    }
}

impl From<saved::Reload> for Inherited {
    fn from(reload: saved::Reload) -> Inherited {
        Inherited {
            request: Some((reload.request, Instant(reload.checked.paused_at))),
            children: [reload.watchdog, reload.trial],
            sync_fails: reload.sync_fails,
            receives_syncfs: reload.fuse.receives_syncfs,
            fuse: Some(reload.fuse),
            held: Some(reload.held),
            server: reload.server,
            disks: reload.disks,
            exit_report: Some(reload.exit_report),
            reload_channel: Some(reload.reload_channel),
            ..reload.checked.into()
        }
    }
}

impl From<saved::Restart> for Inherited {
    fn from(saved::Restart { header, fuse, crash_state, exports }: saved::Restart) -> Inherited {
        Inherited {
            volume: Some(header.volume),
            records: Some(Records::CrashState(crash_state)),
            crashed_exports: Some(exports),
            // The crash may have lost changes.
            sync_fails: true,
            receives_syncfs: fuse.receives_syncfs,
            fuse: Some(fuse),
            ..Inherited::default()
        }
    }
}

/// Why a mount's process runs, and what it has from the previous one.
#[derive(Debug)]
pub(crate) struct Inheritance {
    pub(super) purpose: Purpose,
    pub(super) program: Program,
    /// The command line of a successor.
    pub(super) arguments: Vec<OsString>,
    /// Empty in the first process.
    pub(super) inherited: Inherited,
    /// The inherited records, until they are restored.
    pub(super) state: State,
    pub(super) crash_state: CrashState,
    /// Present if the mount is to be restarted after a crash.
    crash_state_file: Option<File>,
    /// The number of crashes in quick succession, and the time of the last restart.
    crashes: Option<(u32, u64)>,
}

fn invalid(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot take over the mount: {error}"))
}

impl Inheritance {
    /// The inheritance of a mount's first process. Call it before the process enters a namespace.
    pub(crate) fn first(enters_namespace: bool) -> Result<Inheritance, Failure> {
        let program = Program::current(enters_namespace)
            .map_err(|error| Failure::new(format!("cannot find this program: {error}")))?;
        Ok(Inheritance::new(Purpose::Mount, program))
    }

    fn new(purpose: Purpose, program: Program) -> Inheritance {
        let (arguments, inherited, crashes) = Default::default();
        let (state, crash_state, crash_state_file) = Default::default();
        Inheritance {
            purpose,
            program,
            arguments,
            inherited,
            state,
            crash_state,
            crash_state_file,
            crashes,
        }
    }

    /// Sets the command line of successors, in the first process.
    pub(crate) fn set_arguments(&mut self, arguments: Vec<OsString>) {
        self.arguments = arguments;
    }

    /// The inheritance of a successor, from its standard input.
    pub(crate) fn inherit() -> Result<Inheritance, Failure> {
        Bundle::peek(io::stdin()).and_then(|bundle| Inheritance::parse(&bundle)).map_err(invalid)
    }

    fn parse(bundle: &Bundle) -> io::Result<Inheritance> {
        let header = Header::parse(bundle)?;
        // The kernel has named the process after the link in `/proc`.
        if let Some(name) = header.name.and_then(|it| CString::new(it).ok()) {
            let _ = rustix::thread::set_name(&name);
        }
        let inherited = match header.purpose {
            Purpose::Mount => return Err(io::Error::other("its state is not for a successor")),
            Purpose::Trial => bundle.parse::<saved::Trial>()?.into(),
            Purpose::Restart => bundle.parse::<saved::Restart>()?.into(),
            Purpose::Reload => {
                let reload = saved::Reload::parse(bundle)?;
                add_paused_time(Duration::from_nanos(reload.paused_ns.unwrap_or(0)));
                reload.into()
            }
        };
        let directory = header.program_directory.map(|it| it.0);
        Ok(Inheritance {
            arguments: header.arguments,
            inherited,
            crashes: header.crashes.zip(header.restarted_at),
            ..Inheritance::new(header.purpose, Program { path: header.program, directory })
        })
    }

    /// Whether the process only checks that it could take over.
    pub(crate) fn is_trial(&self) -> bool {
        self.purpose == Purpose::Trial
    }

    /// Whether the file system is mounted already.
    pub(super) fn is_successor(&self) -> bool {
        self.purpose != Purpose::Mount
    }

    /// The absolute path of the device. A successor's arguments end with it and the mount point.
    pub(super) fn device(&self) -> &Path {
        self.arguments.iter().nth_back(1).map_or(Path::new(""), Path::new)
    }

    /// The nonce of the client that this process continues.
    pub(super) fn nonce(&self) -> Option<[u8; 16]> {
        self.inherited.nonce
    }

    /// The mount's arguments as one string, if a watchdog has started this process.
    pub(super) fn restarted_with(&self) -> Option<String> {
        self.crashes.map(|_| identify(&self.arguments))
    }

    /// Passes the inherited state to a new node, and starts the crash state.
    pub(super) fn restore(
        &mut self,
        config: &Config<'_>,
        node: &mut MountNode,
    ) -> Result<(), Failure> {
        if self.inherited.volume.is_some_and(|fsid| fsid != config.volume.fsid()) {
            return Err(invalid(format!("{} holds another volume now", config.device.display())));
        }
        let epoch;
        (epoch, self.state) = match self.inherited.records.take() {
            None => (0, State::default()),
            Some(Records::Saved { epoch, state }) => {
                (epoch, State::parse(&state.into_contents().map_err(invalid)?).map_err(invalid)?)
            }
            Some(Records::CrashState(file)) => {
                CrashState::read(&file.into_contents().map_err(invalid)?)
                    .ok_or_else(|| invalid("the record of its open files is incomplete"))?
            }
        };
        if setup::is_restartable(config) {
            let (crash_state, file) = CrashState::new(epoch).map_err(invalid)?;
            (self.crash_state, self.crash_state_file) = (crash_state, Some(file));
        }
        node.restore(BootClock.now(), &self.state, &self.crash_state).map_err(invalid)
    }

    /// Takes over for good: there is no way back to the previous program, or to another restart by
    /// the previous watchdog.
    pub(super) fn commit(&self) -> io::Result<()> {
        if !self.is_successor() {
            return Ok(());
        }
        if self.purpose == Purpose::Restart {
            // If that watchdog has died, this process goes on without it.
            let _ = rustix::io::write(io::stdin(), READY);
        }
        release_standard_input()
    }

    /// Ends the watchdog that this process had before a reload, and the trial.
    pub(super) fn end_previous_children(&self) {
        let children = self.inherited.children.into_iter().flatten();
        for pid in children.filter_map(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            // It is a child that has not been reaped, so the pid is still its own.
            let _ = kill_process(pid, Signal::KILL);
            let _ = waitpid(Some(pid), WaitOptions::empty());
        }
    }

    /// The header of a bundle for a successor.
    pub(super) fn header(&self, config: &Config<'_>, purpose: Purpose) -> io::Result<Header> {
        Ok(Header {
            version: saved::VERSION,
            purpose,
            name: Process::current().name(),
            volume: config.volume.fsid(),
            crashes: self.crashes.map(|(count, _)| count),
            restarted_at: self.crashes.map(|(_, at)| at),
            arguments: self.arguments.clone(),
            program: self.program.path.clone(),
            program_directory: self.program.directory.as_ref().map(Fd::copy).transpose()?,
        })
    }

    /// The bundle that the watchdog needs for a restart. `None` if there is to be none.
    pub(super) fn restart_bundle(
        &self,
        config: &Config<'_>,
        mount: &Mount,
        disks: &DiskExports,
    ) -> io::Result<Option<Bundle>> {
        let file = self.crash_state_file.as_ref().filter(|_| mount.is_restartable());
        let Some(crash_state) = file.map(Fd::copy).transpose()? else { return Ok(None) };
        let header = self.header(config, Purpose::Restart)?;
        Bundle::of(&saved::Restart {
            header,
            fuse: mount.save()?,
            crash_state,
            exports: disks.keep_for_restart()?,
        })
        .map(Some)
    }

    /// The request that this process has yet to answer: the time for which it was paused, or the
    /// reason why the previous program runs again.
    pub(super) fn pending_answer(&self) -> Option<(u64, Result<Duration, String>)> {
        let (request, paused_at) = self.inherited.request?;
        let pause = BootClock.now().since(paused_at);
        Some((request, std::env::var(FAILURE_VARIABLE).map_or(Ok(pause), Err)))
    }
}

/// A string that is the same for two mounts with the same device, mount point and options.
pub(crate) fn identify(arguments: &[OsString]) -> String {
    let essential = arguments.iter().filter(|it| *it != "-f" && *it != "--background");
    essential.map(|it| it.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// Closes the socket on standard input, and with it the files of a bundle in it.
pub(super) fn release_standard_input() -> io::Result<()> {
    Ok(rustix::stdio::dup2_stdin(File::open("/dev/null")?)?)
}

/// Proves to the mount that this program could take over: builds a node, and restores the state.
pub(crate) fn run_trial(config: &Config<'_>, mut inheritance: Inheritance) -> Result<(), Failure> {
    let report = || rustix::io::write(io::stdin(), DEFERS_AND_READY).map(drop).map_err(invalid);
    let bundle = Bundle::receive(io::stdin()).map_err(invalid)?;
    if Header::parse(&bundle).map_err(invalid)?.version < saved::VERSION {
        old_release::refuse(config).map_err(invalid)?;
    }
    drop(bundle);

    let waker = Waker::new().map_err(invalid)?;
    let (mut pump, ..) = setup::build_node(config, &waker, inheritance.nonce())?;
    report()?;
    let check = Bundle::receive(io::stdin()).and_then(|it| it.parse::<saved::Check>());
    inheritance.inherited = check.map_err(invalid)?.into();
    inheritance.restore(config, pump.node_mut())?;
    report()
}

/// Runs the previous program again, if this one has failed in a reload before it committed.
/// Otherwise returns the failure.
pub(crate) fn fall_back(failure: Failure) -> Failure {
    if let Ok(bundle) = Bundle::peek(io::stdin())
        && std::env::var_os(FAILURE_VARIABLE).is_none()
        && let Ok(saved::Fallback { arguments, previous }) = bundle.parse()
    {
        let saved::Previous { previous: Fd(previous) } = previous;
        let reason = format!("the new program has failed: {}", failure.what);
        log::flush();
        let mut command = program::command(&previous, &arguments);
        command.env(FAILURE_VARIABLE, &reason);
        let error = command.exec();
        return Failure::new(format!("{reason}; and so has the previous one: {error}"));
    }
    failure
}
