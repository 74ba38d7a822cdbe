//! The exports in a reload, to which the rules of [`saved`] apply, and after a crash.
//!
//! Each export keeps its own state up to date in its [`Store`]. So the next process needs only the
//! list of the exports. A reload sends that through a socket, with the handles of the open files.
//! For a crash, the watchdog holds it in a slot. See `docs/internals/mount/disks.md`.

use super::calls::Requests;
use super::ledger::Ledger;
use super::start::raise_file_limit;
use super::store::Store;
use super::worker::Origin;
use super::{DiskExports, Spec, Table};
use crate::sync::locked;
use crate::sys::bundle::{Bundle, Fd, Slot};
use crate::sys::fault::{self, IncidentKind};
use crate::sys::{log, saved};
use outrider_core::client::op::Handle;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// All exports, for the process that takes over after a crash.
#[derive(Serialize, Deserialize)]
struct SavedTable<E = (Spec, Store)> {
    exports: Vec<E>,
}

impl Table {
    /// Updates the list that the watchdog keeps. An outdated one would bring removed exports back.
    pub(super) fn save(&self) {
        let Some(slot) = &self.for_restart else { return };
        let exports = self.all.iter().map(|export| (&export.spec, &export.store)).collect();
        let saved = Bundle::of(&SavedTable { exports }).and_then(|bundle| slot.replace(&bundle));
        if let Err(error) = saved {
            let error = slot.clear().err().unwrap_or(error);
            log::warn(&format!("the exports would not outlast a crash: {error}"));
        }
    }
}

/// An export at rest. The sender only borrows its parts.
#[derive(Serialize, Deserialize)]
struct SavedExport<S = Spec, T = Store> {
    #[serde(flatten)]
    spec: S,
    /// The open file, unless it is lost.
    #[serde(deserialize_with = "Option::deserialize")]
    handle: Option<u64>,
    store: T,
}

impl DiskExports {
    /// Saves the exports, which are at rest.
    pub fn save(&self) -> io::Result<saved::Disks> {
        let (ours, theirs) = UnixStream::pair()?;
        let table = locked(&self.0);
        ours.set_nonblocking(true)?;

        for export in &table.all {
            let control = locked(&export.control);
            let handle = control.opened.map(|(handle, _)| handle.0);
            if Ledger::map(&export.store.ledger)?.is_outdated() {
                let socket = &export.spec.socket;
                return Err(io::Error::other(format!("the export {socket} cannot save its state")));
            }

            let saved = SavedExport { spec: &export.spec, handle, store: &export.store };
            Bundle::of(&saved)?.send(&ours)?;
        }
        Ok(saved::Disks { disk_count: Some(table.all.len()), disks: Some(Fd(theirs.into())) })
    }

    /// A slot that has the exports from now on.
    pub fn keep_for_restart(&self) -> io::Result<Slot> {
        let mut table = locked(&self.0);
        let slot = Slot::new()?;
        table.for_restart = Some(slot.try_clone()?);
        table.save();
        Ok(slot)
    }

    /// Continues the exports of a reloaded or a crashed process. One that cannot start is logged.
    pub fn begin(
        requests: &Arc<Requests>,
        is_serverless: bool,
        reloaded: saved::Disks,
        crashed: Option<Slot>,
    ) {
        locked(&requests.disks().0).is_serverless = is_serverless;

        if let Some((count, socket)) = reloaded.disk_count.zip(reloaded.disks) {
            for _ in 0..count {
                report_failure(DiskExports::continue_reloaded(requests, &socket));
            }
        }

        if let Some(slot) = crashed {
            report_failure(DiskExports::continue_crashed(requests, &slot));
        }
    }

    /// Starts the next export that a reloaded process has sent through this socket.
    fn continue_reloaded(requests: &Arc<Requests>, Fd(socket): &Fd) -> io::Result<()> {
        let SavedExport { spec, handle, store } = Bundle::receive(socket)?.parse()?;
        let origin = Origin::Reloaded(handle.map(Handle));
        DiskExports::start(requests, spec, store, origin).map(drop).map_err(io::Error::other)
    }

    /// Starts the exports that a crashed process has left in this slot.
    fn continue_crashed(requests: &Arc<Requests>, slot: &Slot) -> io::Result<()> {
        raise_file_limit()?;
        let SavedTable { exports } = slot.read()?.parse::<SavedTable>()?;

        for (spec, store) in exports {
            let started = DiskExports::start(requests, spec, store, Origin::Crashed);
            report_failure(started.map(drop).map_err(io::Error::other));
        }

        // The old watchdog must not keep the mount busy.
        slot.clear()
    }
}

/// Reports an export that could not be continued.
fn report_failure(result: io::Result<()>) {
    if let Err(error) = result {
        let message = format!("an export has ended: {error}; add it again");
        fault::report(IncidentKind::Error, &[], &message);
    }
}

#[cfg(test)]
mod tests {
    use super::{Bundle, SavedExport};
    use crate::mount::exports::Call;
    use crate::sys::bundle::tests::{assert_compatible, sample};

    /// The sample was captured from the program of c7855479, with the bundle of its reload.
    #[test]
    fn released_export_is_read() {
        let bundle = sample(include_str!("../../sys/saved/0.6-export.json"));
        let SavedExport { spec, handle, .. } = bundle.parse::<SavedExport>().unwrap();
        assert_eq!((spec.socket.as_str(), handle), ("/mnt/a.sock", Some(140_737_488_355_331)));
        assert!(crate::sync::locked(&spec.target).path.is_some());
    }

    /// The samples follow the source of c7855479.
    #[test]
    fn released_calls_are_read_and_written_again_and_need_their_keys() {
        for text in [
            r#"{"list": true, "files": []}"#,
            r#"{"remove": "/run/a", "force": false, "files": []}"#,
            r#"{"ino": 2, "socket": "/run/a", "read_only": true, "shared": false,
                "settings": {"serial": null, "no_space": "fail", "never_waits": false,
                    "discard": "auto", "sync_first_writes": false},
                "files": ["file", "listener"]}"#,
        ] {
            assert_compatible(text, Bundle::parse::<Call>, &[]);
        }
    }
}
