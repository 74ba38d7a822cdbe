//! New connections, and the file that each gets.
//!
//! An image can be replaced while no guest uses it, and the next guest must get the new file. So
//! the export resolves its path for each *caller*: a connection that it has not accepted yet. See
//! `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * A connection waits in the listener until a resolution of the path that began after its arrival
//!   has ended. So a reload or a crash meanwhile has nothing to save.

use super::super::connection::{SavedConnection, is_open};
use super::super::peer::{LastGuest, identify};
use super::{Peer, RETRY, Worker};
use outrider_hal::Instant;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;

impl Worker {
    /// Accepts a connection. Closes it if there is a peer, or no image at the path.
    pub(super) fn accept(&mut self, now: Instant) {
        if self.peer.is_none() && self.image.follow_path() {
            self.note_change();
        }

        // A peer that has left is dropped first.
        let has_left = |peer: &Peer| peer.is_ending || !is_open(peer.connection.socket());
        if !self.has_caller || self.peer.as_ref().is_some_and(has_left) {
            return;
        }

        let mut found = Ok(self.image.ino());
        if self.peer.is_none() {
            if !self.is_resolving {
                return self.resolve_for_caller();
            }
            match self.image.lookups.settled() {
                None => return,
                Some(Ok(ino)) if ino != self.image.ino() => {
                    // The export has yet to change to that file.
                    return self.due_by(Some(now.plus(RETRY)));
                }
                Some(settled) => found = settled,
            }
        }

        self.is_resolving = false;
        match self.image.export.spec.listener.accept() {
            Ok((socket, _)) if self.peer.is_none() => {
                let found = found.map_err(|why| io::Error::other(why.to_string()));
                if let Err(error) = found.and_then(|_| self.welcome(socket)) {
                    self.image.export.warn(&format!("cannot accept a connection: {error}"));
                }
            }
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.has_caller = false,
            Err(_) => return self.due_by(Some(now.plus(RETRY))),
        }
        self.due_by(Some(now));
    }

    /// Starts to resolve the path, if a connection really waits in the listener.
    fn resolve_for_caller(&mut self) {
        let listener = PollFd::new(&self.image.export.spec.listener, PollFlags::IN);
        self.has_caller = poll(&mut [listener], Some(&Timespec::default())) != Ok(0);
        self.is_resolving = self.has_caller;
        if self.is_resolving {
            self.image.lookups.restart();
        }
    }

    /// Tells the ownership which process has connected, and makes that the peer.
    fn welcome(&mut self, socket: UnixStream) -> io::Result<()> {
        let peer = identify(&socket, self.added_at).unwrap_or_default();
        let ino = self.image.ino();
        let had_other = match &self.last_guest {
            Some(last_guest) => last_guest.had_other_file(peer, ino)?,
            None => false,
        };

        self.image.with_owner(|owner| owner.handle_connect(peer, had_other));
        self.image.measure_again();
        self.connect(SavedConnection::new(socket))
    }

    /// Changes the record of the socket's last guest.
    pub(super) fn with_last_guest(&self, change: impl FnOnce(&LastGuest) -> io::Result<()>) {
        if let Some(Err(error)) = self.last_guest.as_ref().map(change) {
            self.image.export.warn(&format!("cannot record which file its guest has: {error}"));
        }
    }
}
