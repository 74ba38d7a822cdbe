//! The ReadWriteOnce claims that this node writes, from their first target to their last.
//!
//! [`writers`](crate::volume::writers) has the rules. An unpublish must work without the mount, so
//! a thread releases each claim that has no writable target. After an eviction, that thread also
//! stores the new client in the claims that no other node has taken.
//!
//! # Invariants
//!
//! * `guards` is locked from the acquisition of a claim until its target exists, so the thread
//!   never releases it in between.

use crate::error::{Context, ErrorLog, Result};
use crate::guards::{Guards, INTERVAL};
use crate::process::POLL_INTERVAL;
use crate::state::State;
use crate::volume::Mounted;
use crate::volume::id::{Name, Source};
use crate::volume::writers::{Client, Restricted, Writer};
use outrider_hosted::sys::mountinfo::{MountEntry, mounts};
use outrider_util::polling::Polling;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// How long an unpublish waits for the release, which spares the next node a refusal.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Written {
    state: State,
    node: String,
    guards: Mutex<Guards>,
}

impl Written {
    pub(super) fn new(state: State, node: String) -> Written {
        Written { state, node, guards: Mutex::default() }
    }

    /// Makes this node the writer of a claim, if that is restricted, and then calls `attach`.
    pub(super) fn acquire(
        &self,
        volume: &Mounted,
        name: &Name,
        attach: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let Some(claim) = Restricted::find(volume, name)? else { return attach() };
        let mut guards = self.guards();
        let client = Client::of(volume)?;
        self.state.list_written(name)?;
        claim.acquire(&Writer { node: self.node.clone(), client })?;
        guards.renew(volume, name, client)?;
        attach()
    }

    /// Waits a moment for the release of a claim, if its last writable target is gone.
    pub(super) fn await_release(&self, name: &Name) -> Result<()> {
        let polling = Polling::start(RELEASE_TIMEOUT, POLL_INTERVAL / 4);
        while self.state.written_claims()?.contains(name)
            && !WritableTargets::read(&self.state)?.has(name)
            && polling.pause()
        {}
        Ok(())
    }

    /// Follows the targets and the mount, and never returns.
    pub(super) fn watch(&self) {
        let mut errors = ErrorLog::default();
        loop {
            errors.check(self.step());
            std::thread::sleep(INTERVAL);
        }
    }

    fn step(&self) -> Result<()> {
        let mut guards = self.guards();
        let Some((listed, _publishing)) = guards.prune(&self.state)? else { return Ok(()) };
        let volume = self.state.volume()?;
        let own = Writer { node: self.node.clone(), client: Client::of(&volume)? };
        let targets = WritableTargets::read(&self.state)?;
        let follow = |name| {
            if !targets.has(name) {
                self.replace_own(&volume, name, None)?;
                guards.remove(name);
                return self.state.unlist_written(name);
            }
            if !guards.is_current(name, own.client) {
                self.replace_own(&volume, name, Some(&own))?;
                guards.renew(&volume, name, own.client)?;
            }
            Ok(())
        };
        listed.iter().map(follow).fold(Ok(()), Result::and)
    }

    fn replace_own(&self, volume: &Mounted, name: &Name, new: Option<&Writer>) -> Result<()> {
        Restricted::find(volume, name)?.map_or(Ok(()), |claim| claim.replace_own(&self.node, new))
    }

    fn guards(&self) -> MutexGuard<'_, Guards> {
        self.guards.lock().expect("a panic ends the process")
    }
}

/// The directories of the volume that have a live, writable target on this node.
struct WritableTargets(Vec<PathBuf>);

impl WritableTargets {
    fn read(state: &State) -> Result<WritableTargets> {
        let device = state.mount()?.map(|own| own.device);
        let is_writable = |mount: &MountEntry| {
            Some(&mount.device) == device.as_ref()
                && !mount.flags.split(',').any(|flag| flag == "ro")
        };
        let table = mounts().cannot("read the mount table")?;
        Ok(WritableTargets(table.into_iter().filter(is_writable).map(|mount| mount.root).collect()))
    }

    /// Whether a claim or a part of it is one of them.
    fn has(&self, name: &Name) -> bool {
        let data = Path::new("/").join(Source::Claim(name.clone()).path());
        self.0.iter().any(|root| root.starts_with(&data))
    }
}
