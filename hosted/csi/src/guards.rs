//! The locks that stop a node's changes of its ReadWriteOnce claims after an eviction.
//!
//! While a file whose lock was lost stays open, the mount refuses changes in its project: see
//! [`writers`](crate::volume::writers). It also refuses every change by the process that has the
//! file open. So each lock is held by a *guard*, a child process that does nothing else.
//!
//! The node plugin has a guard before it creates a target. But it restarts while pods go on, so the
//! supervisor, which lives as long as the mount, has guards too. Both follow the directory
//! `written` of the [state](crate::state), in which the plugin lists the claims.
//!
//! # Invariants
//!
//! * A claim is listed before this node becomes its writer, and until it has released it.
//! * A guard from before an eviction is replaced only when the claim names the new client. If
//!   another node has taken the claim, it stays until the last target is gone.
//! * No guard outlives its parent, or delays the unmount.

use crate::error::{Context, ErrorLog, Result};
use crate::mutant::mutant;
use crate::state::State;
use crate::volume::Mounted;
use crate::volume::id::Name;
use crate::volume::writers::{Client, Restricted};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The interval at which the guards follow the list and the mount.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);

/// The guards of one process, by claim.
#[derive(Default)]
pub(crate) struct Guards(BTreeMap<Name, Guard>);

impl Guards {
    /// Whether a claim has a guard whose lock this client holds.
    pub(crate) fn is_current(&self, name: &Name, client: Client) -> bool {
        self.0.get(name).is_some_and(|guard| guard.client == client)
    }

    /// Gives a claim a current guard, if this client is its writer.
    pub(crate) fn renew(&mut self, volume: &Mounted, name: &Name, client: Client) -> Result<()> {
        mutant!(FormerWriterUnguarded => return Ok(()));
        if !self.is_current(name, client)
            && let Some(claim) = Restricted::find(volume, name)?
            && claim.writer()?.is_some_and(|writer| writer.client == client)
        {
            let mut command = Command::new("/proc/self/exe");
            command.arg("guard").stdin(Stdio::piped()).stderr(Stdio::null());
            let child = command.stdout(claim.lock(client)?).spawn().cannot("start a guard")?;
            self.0.insert(name.clone(), Guard { client, child });
        }
        Ok(())
    }

    /// Ends the guard of a claim.
    pub(crate) fn remove(&mut self, name: &Name) {
        self.0.remove(name);
    }

    /// Ends the guards that are not needed. If any are, returns the listed claims, and a lock that
    /// delays the unmount.
    pub(crate) fn prune(&mut self, state: &State) -> Result<Option<(Vec<Name>, File)>> {
        let listed = state.written_claims()?;
        self.0.retain(|name, guard| listed.contains(name) && guard.is_running());
        if listed.is_empty() {
            return Ok(None);
        }

        // The supervisor excludes publishing only when no target is left.
        let publishing = state.try_lock_publishing()?;
        if publishing.is_none() {
            self.0.clear();
        }
        Ok(publishing.map(|lock| (listed, lock)))
    }
}

/// Keeps the supervisor's guards, and never returns.
pub(crate) fn keep(state: &State) {
    let (mut guards, mut errors) = (Guards::default(), ErrorLog::default());
    let mut step = || {
        let Some((listed, _publishing)) = guards.prune(state)? else { return Ok(()) };
        let volume = state.volume()?;
        let client = Client::of(&volume)?;
        listed.iter().map(|name| guards.renew(&volume, name, client)).fold(Ok(()), Result::and)
    };
    loop {
        errors.check(step());
        std::thread::sleep(INTERVAL);
    }
}

/// The life of a guard. Its standard output is the locked file, and its input ends with its parent.
pub(crate) fn run() -> Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop).cannot("wait for the parent")
}

struct Guard {
    client: Client,
    child: Child,
}

impl Guard {
    fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // This closes the child's input first.
        ErrorLog::default().check(self.child.wait().cannot("end a guard"));
    }
}
