//! The first process of a mount pod: it keeps the volume mounted on its node.
//!
//! The watchdog restarts a mount that has crashed, but only while the container lives. So this
//! process stays when its child exits, and judges the mount by whether the kernel still has its
//! connection.
//!
//! # Invariants
//!
//! * Only a device that holds the recorded volume is mounted.
//! * The read-only mount runs from the first request for it until this process stops.
//! * Neither mount is unmounted while a target of a live one exists, or is being published.
//! * No error ends the process while the mount is alive.

mod connection;
mod crashed_servers;
mod mount;

use crate::error::{Context, ErrorLog, Result, unless};
use crate::process::{POLL_INTERVAL, RETRY_DELAY, Stop, exempt_from_oom_killer};
use crate::state::{PUBLISH_LOCK, SUPERVISOR_LOCK, State};
use crate::volume::device;
use connection::in_use;
use crashed_servers::CrashedServers;
use mount::Mount;
pub(crate) use mount::check_options;
use rustix::fs::{FlockOperation, rmdir};
use rustix::io::Errno;
use std::fs::File;
use std::ops::ControlFlow;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    state: State,
    /// The shared disk.
    #[arg(long)]
    device: PathBuf,
    /// Mount options, which follow nodev,nosuid,noserver=wait.
    #[arg(long, default_value = "")]
    options: String,
    /// Release the slots of servers that were killed on this node, and do not restart here.
    #[arg(long, env = "OUTRIDER_RELEASE_SLOTS")]
    release_slots: bool,
}

struct Supervisor {
    state: State,
    stop: Stop,
    writable: Mount,
    read_only: Mount,
    /// Held from the last target's end, which tells the controller to end its use of the mount.
    publish_lock: Option<File>,
}

pub(crate) fn run(options: Options) -> Result<()> {
    device::verify_machine_id()?;
    // The predecessor of a pod that was deleted by force may still run.
    let _lock = options.state.lock(SUPERVISOR_LOCK, FlockOperation::LockExclusive)?;
    exempt_from_oom_killer();
    let (writable, read_only) = (Mount::writable(&options), Mount::read_only(&options));
    let (state, stop) = (options.state, Stop::catch()?);
    if options.release_slots {
        let servers = CrashedServers { state: state.clone(), device: options.device };
        std::thread::spawn(move || servers.watch());
    }
    let guarded = state.clone();
    std::thread::spawn(move || crate::guards::keep(&guarded));
    let mut supervisor = Supervisor { state, stop, writable, read_only, publish_lock: None };
    let mut errors = ErrorLog::default();
    loop {
        if errors.check(supervisor.step()) == Some(ControlFlow::Break(())) {
            return supervisor.writable.loss.or(supervisor.read_only.loss).map_or(Ok(()), Err);
        }
        match supervisor.stop.is_requested() {
            true => std::thread::sleep(POLL_INTERVAL * 5),
            false if supervisor.writable.is_starting() || supervisor.read_only.is_starting() => {
                supervisor.stop.sleep(POLL_INTERVAL);
            }
            false => supervisor.stop.sleep(RETRY_DELAY),
        }
    }
}

impl Supervisor {
    fn step(&mut self) -> Result<ControlFlow<()>> {
        let (writable, read_only) = (self.writable.observe(), self.read_only.observe());
        if !self.stop.is_requested() {
            let writable = writable.and_then(|()| self.writable.start());
            let read_only = read_only.and_then(|()| self.start_read_only());
            return writable.and(read_only).map(ControlFlow::Continue);
        }
        writable.and(read_only)?;
        // Without this first check, the lock would make publishing fail now and then.
        if let Err(in_use) = self.check_unused() {
            self.publish_lock = None;
            return self.start_read_only().and(Err(in_use));
        }
        if self.publish_lock.is_none() {
            let lock = self.state.lock(PUBLISH_LOCK, FlockOperation::NonBlockingLockExclusive)?;
            let lock = lock.ok_or_else(in_use)?;
            self.check_unused()?;
            self.publish_lock = Some(lock);
        }
        if !(self.read_only.stop()? && self.writable.stop()?) {
            return Ok(ControlFlow::Continue(()));
        }
        let request = self.state.read_only().mount_point();
        ErrorLog::default()
            .check(unless(Errno::NOENT, rmdir(&request)).cannot(format!("remove {request:?}")));
        Ok(ControlFlow::Break(()))
    }

    /// Starts the read-only mount if the node plugin has asked for it.
    fn start_read_only(&mut self) -> Result<()> {
        let state = self.state.read_only();
        // The attributes of a mount's root could wait for a server.
        if state.mount()?.is_none() && !self.read_only.is_starting() && state.mount_point().exists()
        {
            self.read_only.start()?;
        }
        Ok(())
    }

    fn check_unused(&self) -> Result<()> {
        self.writable.check_unused().and_then(|()| self.read_only.check_unused())
    }
}
