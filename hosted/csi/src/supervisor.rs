//! The first process of a mount pod: it keeps the volume mounted on its node.
//!
//! The watchdog restarts a mount that has crashed, but only while the container lives. So this
//! process stays when its child exits, and judges the mount by whether the kernel still has its
//! connection.
//!
//! # Invariants
//!
//! * Only a device that holds the recorded volume is mounted.
//! * A live mount is not unmounted while a target of it exists, or is being published.
//! * No error ends the process while the mount is alive.

mod connection;

use crate::error::{Context, ErrorLog, Result};
use crate::process::{
    POLL_INTERVAL, RETRY_DELAY, Stop, exempt_from_oom_killer, output, outrider, outrider_path,
    terminate,
};
use crate::state::{INSTALL_LOCK, PUBLISH_LOCK, SUPERVISOR_LOCK, State};
use crate::volume::device;
use connection::{Connection, in_use};
use outrider_hosted::sys::log;
use rustix::fs::FlockOperation;
use rustix::mount::{UnmountFlags, unmount};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::{Child, Command};
use tonic::Status;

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
}

struct Supervisor {
    options: Options,
    stop: Stop,
    /// The mount's first process, until it has exited.
    child: Option<Child>,
    /// The mount that was last seen alive.
    connection: Option<Connection>,
    /// The failure of the unmount, which becomes that of the process.
    loss: Option<Status>,
}

pub(crate) fn run(options: Options) -> Result<()> {
    device::verify_machine_id()?;
    // The predecessor of a pod that was deleted by force may still run.
    let _lock = options.state.lock(SUPERVISOR_LOCK, FlockOperation::LockExclusive)?;
    exempt_from_oom_killer();
    let mut supervisor =
        Supervisor { options, stop: Stop::catch()?, child: None, connection: None, loss: None };
    let mut errors = ErrorLog::default();
    loop {
        if errors.check(supervisor.step()) == Some(ControlFlow::Break(())) {
            return supervisor.loss.map_or(Ok(()), Err);
        }
        match supervisor.stop.is_requested() {
            true => std::thread::sleep(POLL_INTERVAL * 5),
            false if supervisor.child.is_some() && supervisor.connection.is_none() => {
                supervisor.stop.sleep(POLL_INTERVAL);
            }
            false => supervisor.stop.sleep(RETRY_DELAY),
        }
    }
}

impl Supervisor {
    fn step(&mut self) -> Result<ControlFlow<()>> {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait().cannot("wait for the mount")?
        {
            log::warn(&format!("the mount's process has exited: {status}"));
            self.child = None;
        }
        let is_mounted = self.probe()?;
        if !is_mounted && let Some(connection) = &self.connection {
            connection.end()?;
            self.connection = None;
        }
        match (is_mounted, self.stop.is_requested()) {
            (false, false) if self.child.is_none() => self.child = Some(self.mount()?),
            (_, false) => {}
            (true, true) => self.unmount()?,
            (false, true) => {
                // A mount that was starting may have become usable since the probe.
                let _lock = self.exclude_publishing()?;
                if self.options.state.mount()?.is_none() {
                    self.child.as_mut().map(terminate).transpose()?;
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Whether the mount point has a live mount. A dead one is detached.
    fn probe(&mut self) -> Result<bool> {
        let Some(mount) = self.options.state.mount()? else { return Ok(false) };
        let known = std::mem::replace(&mut self.connection, Connection::find(&mount)?);
        if self.connection.is_none() {
            log::error("the mount is dead; delete the pods that use its claims on this node");
            unmount(&mount.path, UnmountFlags::DETACH).cannot("detach the dead mount")?;
        } else if known.is_none() {
            log::notice("the mount is ready");
        }
        Ok(self.connection.is_some())
    }

    fn mount(&self) -> Result<Child> {
        let Options { state, device, options } = &self.options;
        device::verify(device, state.uuid())?;
        state.create_mount_point()?;
        let lock = state.lock(INSTALL_LOCK, FlockOperation::LockExclusive)?;
        // This pod may be older than the node plugin, and must not undo an upgrade.
        if output(Command::new(state.program()).arg("--version")).is_err() {
            state.install(&outrider_path()?, |_| Ok(()))?;
        }
        drop(lock);
        let options = format!("nodev,nosuid,noserver=wait,{options}");
        let mut mount = Command::new(state.program());
        mount.args(["mount", "-f", "-o", options.trim_end_matches(',')]);
        mount.arg(device).arg(state.mount_point()).spawn().cannot("start the mount")
    }

    /// Fails if the volume stays mounted.
    fn unmount(&mut self) -> Result<()> {
        let check_unused = || self.connection.iter().try_for_each(Connection::check_unused);
        // Without this first check, the lock would make publishing fail now and then.
        check_unused()?;
        let _lock = self.exclude_publishing()?;
        check_unused()?;
        let state = &self.options.state;
        match output(outrider(&["umount"])?.arg(state.mount_point())) {
            Err(error) if state.mount()?.is_some() => return Err(error),
            result => self.loss = result.err(),
        }
        Ok(())
    }

    fn exclude_publishing(&self) -> Result<std::fs::File> {
        let lock =
            self.options.state.lock(PUBLISH_LOCK, FlockOperation::NonBlockingLockExclusive)?;
        lock.ok_or_else(in_use)
    }
}
