//! One server or mount of a cluster, through all its restarts.
//!
//! * `process` is never one whose exit status has been collected, so its id is safe to signal.
//! * After [`Node::stop`], `at` is not a mount point, even if the process has failed.

use crate::Failure;
use crate::guest::{self, STOP};
use crate::host::Host;
use crate::image::Image;
use crate::interrupt::Interrupt;
use crate::machine::{detach, family, fusermount, mounted_below};
use crate::process::{Log, Process, TIMEOUT};
use crate::volume::Volume;
use crate::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsStr;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

/// Timeout for a busy mount to become unused.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a mount's process to exit after the unmount.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a server to shut down cleanly.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a decoder to read the rest of a trace.
const DECODER_TIMEOUT: Duration = Duration::from_secs(2);
/// QEMU's exit status after a clean shutdown of the image.
const STATUS_STOPPED: i32 = 33;

/// A server or a mount. A change of a field takes effect at the next start.
pub struct Node {
    /// Its name in logs and messages.
    pub name: String,
    /// Its mount point. A server has its own files there.
    pub at: PathBuf,
    /// The `outrider` that it runs.
    pub program: PathBuf,
    /// Further arguments of that program.
    pub options: Vec<String>,
    /// Its path to the volume.
    pub device: PathBuf,
    /// Where a server listens, if not at its slot's address.
    pub listen: Option<SocketAddr>,
    /// Makes a server a guest that runs this image, instead of `program`.
    pub image: Option<Image>,
    /// Its host, unless it uses this machine's network.
    pub host: Option<Host>,
    /// The destination of its output.
    pub log: Log,
    /// A server's quorum slot.
    slot: Option<u8>,
    interrupt: Interrupt,
    process: Option<Process>,
    decoder: Option<Process>,
}

impl Node {
    /// The `number`th server, if it has a slot, or else the `number`th mount.
    pub(crate) fn new(
        volume: &Volume,
        number: usize,
        slot: Option<u8>,
        interrupt: &Interrupt,
    ) -> Node {
        let (role, dir) = if slot.is_some() { ("server", "server") } else { ("mount", "mnt") };
        Node {
            name: format!("{role} {number}"),
            at: volume.dir().join(format!("{dir}{number}")),
            program: volume.program.clone(),
            options: Vec::new(),
            device: volume.device(),
            listen: None,
            image: None,
            host: None,
            log: Log::Printed,
            slot,
            interrupt: interrupt.clone(),
            process: None,
            decoder: None,
        }
    }

    /// Starts its process, without waiting for it. An earlier one is killed.
    pub fn start(&mut self) -> Result<(), Failure> {
        self.kill();
        fs::create_dir_all(&self.at).map_err(|error| Failure::at(&self.at, error))?;
        if let (Some(image), Some(slot)) = (&self.image, self.slot) {
            let (process, decoder) = image.boot(self, slot)?;
            (self.process, self.decoder) = (Some(process), decoder);
            return Ok(());
        }
        let mut command = Command::new(&self.program);
        match self.slot {
            Some(slot) => command.args(["server", "--slot", &slot.to_string()]),
            None => command.args(["mount", "-f"]),
        };
        command.args(self.listen.map(|at| format!("--listen={at}"))).args(&self.options);
        command.arg(&self.device).args(self.slot.is_none().then_some(&self.at));
        self.process = Some(self.spawn(&command)?);
        Ok(())
    }

    pub(crate) fn spawn(&self, command: &Command) -> Result<Process, Failure> {
        let mut on_host = self.command(command.get_program());
        Process::supervise(&self.name, on_host.args(command.get_args()), &self.log)
    }

    /// A command that runs on its host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.host.as_ref().map_or_else(|| Command::new(&program), |host| host.command(&program))
    }

    /// Waits until a mount is usable.
    pub fn wait_mounted(&mut self) -> Result<(), Failure> {
        let outcome = until(TIMEOUT, || match mounted_below(&self.at) {
            true => Some(Ok(())),
            false => self.trouble().map(Err),
        });
        outcome
            .ok_or_else(|| Failure(format!("{} was not mounted after {TIMEOUT:?}", self.name)))?
    }

    /// The reason to stop waiting for it: its exit, or an interrupt.
    pub(crate) fn trouble(&mut self) -> Option<Failure> {
        let exit = self.reap().map(|status| Failure(format!("{} exited: {status}", self.name)));
        exit.or_else(|| self.interrupt.is_requested().then(|| Failure::new("interrupted")))
    }

    /// Its process, until that is stopped or [reaped](Node::reap).
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    /// The id of that process.
    pub fn pid(&self) -> Option<u32> {
        self.process().map(Process::id)
    }

    /// All its processes, the watchdog first.
    pub fn pids(&self) -> Vec<Pid> {
        self.pid().and_then(|pid| Pid::from_raw(pid.cast_signed())).map(family).unwrap_or_default()
    }

    /// See [`Process::listening`].
    pub fn listening(&self) -> u64 {
        self.process().map_or(0, Process::listening)
    }

    /// Whether it is a mount that embeds a server.
    pub fn has_server(&self) -> bool {
        self.options.iter().any(|option| option.contains("quorum_slot_nr="))
    }

    /// The status of its process if that has exited. Returned only once.
    pub fn reap(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.ended().inspect(|_| self.process = None)
    }

    /// Signals its process, but not its watchdog.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            // Fails only if the process has already exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// The socket of a guest's QEMU monitor.
    pub fn monitor(&self) -> PathBuf {
        self.at.join("monitor")
    }

    /// Pauses or resumes its process, or its guest's processor.
    pub fn set_paused(&self, pauses: bool) -> Result<(), Failure> {
        let (command, signal) =
            if pauses { ("stop", Signal::STOP) } else { ("cont", Signal::CONT) };
        if self.image.is_some() {
            return guest::control(&self.monitor(), &[command]).map_err(Failure);
        }
        self.signal(signal);
        Ok(())
    }

    /// Kills its process for good, and detaches its mount. Its watchdog reports the exit.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
        if mounted_below(&self.at) {
            detach(&self.at);
        }
    }

    /// Kills all its processes at once, so that the exit is not reported.
    pub fn lose_power(&mut self) {
        let pids = self.pids();
        for signal in [Signal::STOP, Signal::KILL] {
            for pid in &pids {
                // Fails only if the process has already exited.
                let _ = kill_process(*pid, signal);
            }
        }
        self.kill();
    }

    /// Requests a clean shutdown, without waiting for it.
    pub fn request_stop(&mut self) {
        match (&self.image, &mut self.process) {
            (Some(_), Some(process)) => process.type_in(STOP),
            _ => self.signal(Signal::TERM),
        }
    }

    /// Unmounts it or shuts it down. Fails if that is not clean, or if it has failed unnoticed.
    pub fn stop(&mut self) -> Result<(), Failure> {
        if self.slot.is_some() {
            self.request_stop();
            return self.wait_exit(STOP_TIMEOUT);
        }
        let is_done =
            || self.interrupt.is_forced() || !mounted_below(&self.at) || fusermount(&self.at, "-u");
        let unmounted = until(BUSY_TIMEOUT, || is_done().then_some(())).ok_or_else(|| {
            detach(&self.at);
            Failure::at(&self.at, "busy, and therefore detached")
        });
        unmounted.and(self.detach_copies()).and(self.wait_exit(UNMOUNT_TIMEOUT))
    }

    /// Detaches the mount from all other mount namespaces, by replacing its mount point. Any
    /// namespace that was created while it was mounted has a copy, which keeps its process running.
    fn detach_copies(&self) -> Result<(), Failure> {
        match fs::remove_dir(&self.at) {
            Ok(()) => fs::create_dir(&self.at).map_err(|error| Failure::at(&self.at, error)),
            // It is missing, has files, or is still mounted. The wait reports a process that stays.
            Err(_) => Ok(()),
        }
    }

    /// Waits for its process to exit cleanly. Kills it after the timeout, or at a second interrupt.
    pub fn wait_exit(&mut self, timeout: Duration) -> Result<(), Failure> {
        let is_forced = || self.interrupt.is_forced();
        let status = self.process.take().map(|process| process.wait_or_kill(timeout, is_forced));
        self.decoder.take().map(|decoder| decoder.wait_or_kill(DECODER_TIMEOUT, is_forced));
        self.kill();
        let clean = if self.image.is_some() { STATUS_STOPPED } else { 0 };
        match status {
            Some(None) => Err(Failure(format!("{} did not exit, and was killed", self.name))),
            Some(Some(status)) if status.code() != Some(clean) => {
                Err(Failure(format!("{} did not shut down cleanly: {status}", self.name)))
            }
            Some(Some(_)) | None => Ok(()),
        }
    }
}
