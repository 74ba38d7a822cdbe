//! The identity of the process that has connected to an export, and the file that it has got.
//!
//! The protocol does not say whether a peer has had this disk before, or which file that was. See
//! `docs/internals/mount/disks.md`.

use super::ownership::Peer;
use super::path::hash;
use crate::sys::host::runtime_dir;
use crate::sys::procfs::{Process, boot_id};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use outrider_core::format::Ino;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// The peer of a socket, unless it is in another pid namespace. `added_at` is in clock ticks.
pub(super) fn identify(socket: &UnixStream, added_at: Option<u64>) -> Option<Peer> {
    let pid = getsockopt(socket, PeerCredentials).ok()?.pid().cast_unsigned();
    let started_at = Process::thread(pid)?.start_ticks()?;
    Some(Peer {
        id: hash(format!("{} {pid} {started_at}", boot_id().ok()?).as_bytes()),
        reconnects: Some(started_at) < added_at,
    })
}

/// When the calling thread started, in clock ticks.
pub(super) fn thread_start() -> Option<u64> {
    Process::thread(rustix::thread::gettid().as_raw_pid().cast_unsigned())?.start_ticks()
}

/// The record of a socket's last guest. It outlasts the export and the mount, as a QEMU does that
/// connects again, but not the host's boot. Only root's mounts have a directory for it.
pub(super) struct LastGuest(PathBuf);

impl LastGuest {
    pub(super) fn of(export_id: u64) -> Option<LastGuest> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let dir = runtime_dir().ok()?;
        Some(LastGuest(dir.join(format!("export-{export_id:016x}"))))
    }

    pub(super) fn record(&self, peer: Peer, ino: Ino) -> io::Result<()> {
        fs::write(&self.0, [peer.id, ino.0].map(u64::to_le_bytes).concat())
    }

    /// Whether this peer has had another file than `ino`.
    pub(super) fn had_other_file(&self, peer: Peer, ino: Ino) -> io::Result<bool> {
        let bytes = unless_missing(fs::read(&self.0))?;
        // All peers that could not be identified have this id.
        if peer.id == 0 {
            return Ok(false);
        }

        let had = bytes.strip_prefix(&peer.id.to_le_bytes());
        Ok(had.is_some_and(|had| had != ino.0.to_le_bytes()))
    }

    pub(super) fn delete(&self) -> io::Result<()> {
        unless_missing(fs::remove_file(&self.0))
    }
}

fn unless_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}
