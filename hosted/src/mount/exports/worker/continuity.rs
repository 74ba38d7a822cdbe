//! The start of an export's thread, and the state with which another process continues it.
//!
//! The state is saved whenever it changes, so a reload and a crash take the same path. The peer
//! notices neither: QEMU cannot reconnect safely while its guest is paused or migrates. See
//! `docs/internals/mount/disks.md`.

use super::super::State;
use super::super::connection::{SavedConnection, Setup};
use super::super::ownership::{Claim, Ownership};
use super::super::peer::thread_start;
use super::Worker;
use crate::platform::clock::BootClock;
use crate::platform::wait::wait;
use crate::sync::locked;
use crate::sys::bundle::{Bundle, Fd};
use outrider_core::client::op::{Caller, Handle};
use outrider_hal::Clock;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::mpsc::Sender;

/// Why an export's thread starts.
pub(in super::super) enum Origin {
    /// This caller has added it, and waits until the file is open.
    Added(Box<Caller>, Sender<Result<(), String>>),
    /// A reload has kept the connection, and the file unless that is lost.
    Reloaded(Option<Handle>),
    /// The previous process has crashed.
    Crashed,
}

/// The saved state. Its keys cross releases.
#[derive(Serialize, Deserialize)]
struct Saved<S = Setup> {
    size: u64,
    /// `None` if the file is lost.
    claim: Option<Claim>,
    connection: Option<SavedConnection<S>>,
    /// A pipe that ends when the process's transfers have.
    transfers: Option<Fd>,
}

impl Worker {
    /// Call this before the connection changes.
    pub(super) fn note_change(&mut self) {
        self.is_unsaved = true;
        self.image.ledger.set_outdated(true);
    }

    /// Saves the state if it has changed.
    pub(super) fn save(&mut self) {
        let claim = self.image.owner().map(Ownership::claim);
        let was_unsaved = std::mem::take(&mut self.is_unsaved);
        if !was_unsaved && claim == self.saved_claim.as_ref() {
            return;
        }

        let user = |claim: Option<&Claim>| claim?.user(self.image.ino());
        if let Some((peer, ino)) = user(claim)
            && user(self.saved_claim.as_ref()) != Some((peer, ino))
        {
            self.with_last_guest(|last| last.record(peer, ino));
        }

        self.saved_claim = claim.cloned();
        self.store();
    }

    /// Replaces the saved state. If that fails, the ledger says that it is outdated.
    pub(super) fn store(&mut self) {
        let stored = self.try_store();
        if let Err(error) = &stored {
            self.image.export.warn(&format!("its guest would not outlast a crash: {error}"));
        }
        self.image.ledger.set_outdated(stored.is_err());
    }

    fn try_store(&mut self) -> io::Result<()> {
        let saved = Saved {
            size: self.image.disk().size,
            claim: self.saved_claim.clone(),
            connection: self.peer.as_mut().map(|peer| peer.connection.save()).transpose()?,
            transfers: self.in_flight.probe().map(Fd::copy).transpose()?,
        };
        self.image.export.store.state.replace(&Bundle::of(&saved)?)
    }

    /// Gets the file and the connection. Returns false if the export is not to be served.
    pub(super) fn begin(&mut self, origin: Origin) -> bool {
        let continued = match origin {
            Origin::Added(caller, adder) => {
                self.added_at = thread_start();
                let opened = self.image.open(*caller, Claim::default());
                self.save();
                // The receiver waits for it.
                let _ = adder.send(opened.clone());
                return opened.is_ok();
            }
            Origin::Reloaded(handle) => {
                // Whatever fails below, the file must be closed in the end.
                self.image.inherit(handle.zip(Some(Claim::default())), 0);
                self.continue_after_reload(handle)
            }
            Origin::Crashed => self.continue_after_crash(),
        };

        if let Err(error) = continued {
            self.image.export.warn(&format!(
                "all requests fail: {error}; stop the guest, and then add the export again"
            ));
            self.image.close().unwrap_or_else(|why| self.image.export.warn(&why));
        }
        self.save();
        true
    }

    /// Records that the previous process may have acknowledged a write that is not synced.
    fn inherit_risk(&mut self, is_unsynced: bool) {
        if is_unsynced {
            self.image.unsynced.note_change(BootClock.now());
            self.image.unsynced.acknowledge();
        }
    }

    fn continue_after_reload(&mut self, handle: Option<Handle>) -> io::Result<()> {
        let Saved { size, claim, connection, .. } =
            self.image.export.store.state.read()?.parse()?;

        self.image.inherit(handle.zip(claim), size);
        self.inherit_risk(self.image.ledger.is_unsynced());
        connection.map_or(Ok(()), |connection| self.connect(connection))
    }

    fn continue_after_crash(&mut self) -> io::Result<()> {
        let Saved::<Setup> { size, mut claim, mut connection, transfers } =
            self.image.export.store.state.read()?.parse()?;
        self.image.inherit(None, size);

        if self.image.ledger.is_outdated() {
            if let Some(connection) = connection.take() {
                // An error means that the peer has left.
                let _ = connection.socket().shutdown(Shutdown::Both);
            }
            self.image.ledger.clear();
            if claim.as_ref().is_some_and(Claim::has_owned) {
                return Err(io::Error::other("the crash has interrupted a change of the queues"));
            }
            claim = claim.map(|_| Claim::default());
        }

        if let Some(connection) = &connection {
            let mut control = locked(&self.image.export.control);
            let socket = connection.socket().try_clone()?;
            control.state = State::Blocked;
            control.peer = Some(socket);
        }
        if let Some(probe) = &transfers {
            self.await_transfers(probe);
        }

        let ledger = &self.image.ledger;
        let claim =
            claim.map(|claim| claim.without_locks(ledger.mtime_max(), ledger.is_unsynced()));
        let opened = claim.map_or(Ok(()), |claim| self.image.open(self.image.caller(), claim));
        locked(&self.image.export.control).peer = None;

        // Even without the file, the connection is needed to fail the guest's requests.
        connection.map_or(Ok(()), |connection| self.connect(connection))?;
        opened.map_err(io::Error::other)
    }

    /// Waits until the device has ended the transfers of the crashed process. A late read would
    /// overwrite guest memory that has another use by then.
    fn await_transfers(&self, Fd(probe): &Fd) {
        let export = &self.image.export;
        while rustix::io::read(probe, &mut [0]) == Err(Errno::AGAIN)
            && !locked(&export.control).is_removed
        {
            // Check again, whatever ended the wait.
            let _ = wait(&export.inbox.waker, &[probe.as_fd()], BootClock.now(), None);
        }
    }
}
