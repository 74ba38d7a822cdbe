//! What a mount's process inherits from the previous one, and leaves to the next.
//!
//! A successor is started as `outrider mount --resume`, with the mount's other arguments. Its
//! standard input is a socket with a [`Bundle`], which names one of three purposes:
//!
//! | purpose | started by | inherits |
//! |---|---|---|
//! | `trial` | the mount, as a child | a copy of the state, which it only checks |
//! | `reload` | the mount, by execve(2) | the connection and the client |
//! | `restart` | the watchdog, after a crash | the connection and the [`CrashState`] |
//!
//! # Invariants
//!
//! * The bundle of a reload stays in the socket until the new program
//!   [commits](Inheritance::commit). If it fails before that, it [runs the previous
//!   program](fall_back), which finds it there.
//! * The client is not stepped before that point.
//! * Later releases read every [`VERSION`] that an earlier one writes. Values and files can be
//!   added without a new version if ignoring them is harmless.

use super::program::{self, FAILURE_VARIABLE, Program};
use super::{Config, setup};
use crate::failure::Failure;
use outrider_hal::{Clock, Instant};
use outrider_hosted::mount::{CrashState, MountNode, State};
use outrider_hosted::platform::clock::{BootClock, add_paused_time};
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::bundle::Bundle;
use outrider_hosted::sys::log;
use outrider_hosted::sys::procfs::Process;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde_json::json;
use std::ffi::{CString, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

/// The version of the bundle's format.
const VERSION: u64 = 1;
/// The line that a successor writes to its socket when it has done what was asked.
pub(super) const READY: &[u8] = b"ready\n";
/// What a trial writes instead, if its program unblocks the signals that it inherits blocked.
pub(super) const DEFERS_AND_READY: &[u8] = b"defers signals\nready\n";

/// Why a process runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Mount,
    Trial,
    Reload,
    Restart,
}

impl Purpose {
    fn name(self) -> &'static str {
        match self {
            Purpose::Mount => "mount",
            Purpose::Trial => "trial",
            Purpose::Reload => "reload",
            Purpose::Restart => "restart",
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
    pub(super) inherited: Bundle,
    /// The inherited records, until they are restored.
    pub(super) state: State,
    pub(super) crash_state: CrashState,
    /// Present if the mount is to be restarted after a crash.
    crash_state_file: Option<File>,
    /// The number of crashes in quick succession, and the time of the last restart.
    crashes: Option<(u64, u64)>,
}

fn invalid(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot take over the mount: {error}"))
}

impl Inheritance {
    /// The inheritance of a mount's first process. Call it before the process enters a namespace.
    pub(crate) fn first(enters_namespace: bool) -> Result<Inheritance, Failure> {
        let program = Program::current(enters_namespace)
            .map_err(|error| Failure::new(format!("cannot find this program: {error}")))?;
        Ok(Inheritance::new(Purpose::Mount, program, Bundle::new(json!({}))))
    }

    fn new(purpose: Purpose, program: Program, inherited: Bundle) -> Inheritance {
        let (state, crash_state, crash_state_file) = Default::default();
        let arguments = inherited.strings("arguments").unwrap_or_default();
        let crashes = inherited.number("crashes").ok().zip(inherited.number("restarted_at").ok());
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
        let mut bundle = Bundle::peek(io::stdin()).map_err(invalid)?;
        let version: u64 = bundle.number("version").map_err(invalid)?;
        let purposes = [Purpose::Trial, Purpose::Reload, Purpose::Restart];
        let purpose = purposes.into_iter().find(|it| bundle.values["purpose"] == it.name());
        let purpose = purpose.filter(|_| version == VERSION).ok_or_else(|| {
            invalid(format!("its state has format {version}, which this version cannot read"))
        })?;
        // The kernel has named the process after the link in `/proc`.
        if let Some(name) = bundle.values["name"].as_str().and_then(|it| CString::new(it).ok()) {
            let _ = rustix::thread::set_name(&name);
        }
        add_paused_time(Duration::from_nanos(bundle.number("paused_ns").unwrap_or(0)));
        Ok(Inheritance::new(purpose, Program::unpack(&mut bundle).map_err(invalid)?, bundle))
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
        serde_json::from_value(self.inherited.values["nonce"].clone()).ok()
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
        if self.is_successor() && self.inherited.values["volume"] != config.volume.fsid() {
            return Err(invalid(format!("{} holds another volume now", config.device.display())));
        }
        let epoch;
        (epoch, self.state) = match self.purpose {
            Purpose::Mount => (0, State::default()),
            Purpose::Trial | Purpose::Reload => {
                let bytes = self.inherited.bytes("state").map_err(invalid)?;
                let state = State::parse(&bytes).map_err(invalid)?;
                (self.inherited.number("epoch").map_err(invalid)?, state)
            }
            Purpose::Restart => {
                CrashState::read(&self.inherited.bytes("crash_state").map_err(invalid)?)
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
        let pid = |name| self.inherited.number(name).ok().and_then(Pid::from_raw);
        for pid in ["watchdog", "trial"].into_iter().filter_map(pid) {
            // It is a child that has not been reaped, so the pid is still its own.
            let _ = kill_process(pid, Signal::KILL);
            let _ = waitpid(Some(pid), WaitOptions::empty());
        }
    }

    /// The bundle for a successor, with the values that all purposes share.
    pub(super) fn bundle(&self, config: &Config<'_>, purpose: Purpose) -> io::Result<Bundle> {
        let mut bundle = Bundle::new(json!({
            "version": VERSION,
            "purpose": purpose.name(),
            "name": Process::current().name(),
            "volume": config.volume.fsid(),
            "crashes": self.crashes.map(|(count, _)| count),
            "restarted_at": self.crashes.map(|(_, at)| at),
        }));
        bundle.set_strings("arguments", &self.arguments);
        self.program.pack(&mut bundle).map(|()| bundle)
    }

    /// The bundle that the watchdog needs for a restart, but for the connection. `None` if there is
    /// to be none.
    pub(super) fn restart_bundle(&self, config: &Config<'_>) -> io::Result<Option<Bundle>> {
        let Some(crash_state) = &self.crash_state_file else { return Ok(None) };
        let mut bundle = self.bundle(config, Purpose::Restart)?;
        bundle.add("crash_state", crash_state).map(|()| Some(bundle))
    }

    /// The request that this process has yet to answer: the time for which it was paused, or the
    /// reason why the previous program runs again.
    pub(super) fn pending_answer(&self) -> Option<(u64, Result<Duration, String>)> {
        let request = self.inherited.number("request").ok()?;
        let pause = BootClock.now().since(Instant(self.inherited.number("paused_at").ok()?));
        Some((request, std::env::var(FAILURE_VARIABLE).map_or(Ok(pause), Err)))
    }

    /// Removes and returns an inherited file.
    pub(super) fn take(&mut self, name: &str) -> Option<OwnedFd> {
        self.inherited.take(name)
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
    drop(Bundle::receive(io::stdin()).map_err(invalid)?);
    let waker = Waker::new().map_err(invalid)?;
    let (mut pump, ..) = setup::build_node(config, &waker, inheritance.nonce())?;
    report()?;
    inheritance.inherited = Bundle::receive(io::stdin()).map_err(invalid)?;
    inheritance.restore(config, pump.node_mut())?;
    report()
}

/// Runs the previous program again, if this one has failed in a reload before it committed.
/// Otherwise returns the failure.
pub(crate) fn fall_back(failure: Failure) -> Failure {
    if let Ok(bundle) = Bundle::peek(io::stdin())
        && std::env::var_os(FAILURE_VARIABLE).is_none()
        && let (Ok(previous), Ok(arguments)) =
            (bundle.file("previous"), bundle.strings("arguments"))
    {
        let reason = format!("the new program has failed: {}", failure.what);
        log::flush();
        let mut command = program::command(&previous, &arguments);
        command.env(FAILURE_VARIABLE, &reason);
        let error = program::execute(&mut command, bundle.flag("previous_defers_signals"));
        return Failure::new(format!("{reason}; and so has the previous one: {error}"));
    }
    failure
}
