//! One mount of the node, from the start of its process to its exit.

use super::Options;
use super::connection::Connection;
use crate::error::{Context, Result};
use crate::process::{output, outrider, outrider_path, terminate};
use crate::state::{INSTALL_LOCK, State};
use crate::volume::device;
use outrider_hosted::fuse::abort_if_stranded;
use outrider_hosted::mount::MountOptions;
use outrider_hosted::sys::fault::{self, Condition};
use outrider_hosted::sys::host::CLIENTS_VARIABLE;
use outrider_hosted::sys::log;
use rustix::fs::FlockOperation;
use rustix::mount::{UnmountFlags, unmount};
use std::path::PathBuf;
use std::process::{Child, Command};
use tonic::Status;

/// The options that only one mount of a node can have, or only a writable one.
const WRITABLE_ONLY: [&str; 6] =
    ["rw", "discard", "metrics", "quorum_slot_nr", "fence", "courtesy_ms"];

/// Fails if a mount pod with these options would never become ready.
pub(crate) fn check_options(list: &str) -> Result<()> {
    let why = match MountOptions::parse(list, false) {
        Ok(options) if !options.remount && options.mounted_directory().is_none() => return Ok(()),
        Ok(_) => "the driver needs a new mount of the whole volume".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Status::invalid_argument(format!("correct the value mount.options: {why}")))
}

pub(super) struct Mount {
    /// Its name in the log.
    name: &'static str,
    state: State,
    device: PathBuf,
    options: String,
    /// The mount's first process, until it has exited.
    child: Option<Child>,
    /// The mount that was last seen alive.
    connection: Option<Connection>,
    /// The failure of the unmount, which becomes that of the process.
    pub(super) loss: Option<Status>,
}

impl Mount {
    pub(super) fn writable(Options { state, device, options, .. }: &Options) -> Mount {
        Mount {
            name: "mount",
            state: state.clone(),
            device: device.clone(),
            options: format!("nodev,nosuid,noserver=wait,{options}").trim_end_matches(',').into(),
            child: None,
            connection: None,
            loss: None,
        }
    }

    pub(super) fn read_only(options: &Options) -> Mount {
        let mount = Mount::writable(options);
        let applies = |it: &&str| !WRITABLE_ONLY.contains(&it.split('=').next().unwrap_or(it));
        let options: Vec<_> = mount.options.split(',').filter(applies).chain(["ro"]).collect();
        let (options, state) = (options.join(","), mount.state.read_only());
        Mount { name: "read-only mount", state, options, ..mount }
    }

    pub(super) fn is_starting(&self) -> bool {
        self.child.is_some() && self.connection.is_none()
    }

    /// Updates `child` and `connection`. Fails while a connection outlives its mount point.
    pub(super) fn observe(&mut self) -> Result<()> {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait().cannot("wait for the mount")?
        {
            log::warn(&format!("the {}'s process has exited: {status}", self.name));
            self.child = None;
        }
        if !self.probe()?
            && let Some(connection) = &self.connection
        {
            connection.end()?;
            self.connection = None;
        }
        Ok(())
    }

    /// Whether the mount point has a live mount. A dead one is detached.
    fn probe(&mut self) -> Result<bool> {
        let Some(mount) = self.state.mount()? else { return Ok(false) };
        if self.connection.is_none() {
            // The previous container's mount would never answer.
            abort_if_stranded(&mount).cannot("end the killed mount")?;
        }
        let known = std::mem::replace(&mut self.connection, Connection::find(&mount)?);
        if self.connection.is_none() {
            fault::report(
                Condition::MountBroken,
                &[],
                &format!("the {} is dead; the containers that use it must restart", self.name),
            );
            unmount(&mount.path, UnmountFlags::DETACH).cannot("detach the dead mount")?;
        } else if known.is_none() {
            log::notice(&format!("the {} is ready", self.name));
        }
        Ok(self.connection.is_some())
    }

    /// Starts the process, unless one runs.
    pub(super) fn start(&mut self) -> Result<()> {
        let Mount { state, device, options, child: None, connection: None, .. } = &*self else {
            return Ok(());
        };
        device::verify(device, state.uuid())?;
        state.create_mount_point()?;
        let lock = state.lock(INSTALL_LOCK, FlockOperation::LockExclusive)?;
        // This pod may be older than the node plugin, and must not undo an upgrade.
        if output(Command::new(state.program()).arg("--version")).is_err() {
            state.install(&outrider_path()?, |_| Ok(()))?;
        }
        drop(lock);
        let mut mount = Command::new(state.program());
        mount.args(["mount", "-f", "-o", options]).arg(device).arg(state.mount_point());
        mount.env(CLIENTS_VARIABLE, state.clients());
        self.child = Some(mount.spawn().cannot("start the mount")?);
        Ok(())
    }

    /// Fails if a target exists.
    pub(super) fn check_unused(&self) -> Result<()> {
        self.connection.iter().try_for_each(Connection::check_unused)
    }

    /// Takes a step towards the end of an unused mount, and returns whether it has ended. The
    /// caller excludes publishing.
    pub(super) fn stop(&mut self) -> Result<bool> {
        if self.connection.is_some() {
            match output(outrider(&["umount"])?.arg(self.state.mount_point())) {
                Err(error) if self.state.mount()?.is_some() => return Err(error),
                result => self.loss = result.err(),
            }
            return Ok(false);
        }
        // A mount that was starting may have become usable since the probe.
        if self.state.mount()?.is_some() {
            return Ok(false);
        }
        self.child.as_mut().map(terminate).transpose().map(|_| true)
    }
}
