//! The identity of the process that has connected to an export.

use super::ownership::Peer;
use crate::sys::procfs::{Process, boot_id};
use blake2::{Blake2s256, Digest};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::os::unix::net::UnixStream;

/// The peer of a socket, unless it is in another pid namespace. `added_at` is in clock ticks.
pub(super) fn identify(socket: &UnixStream, added_at: Option<u64>) -> Option<Peer> {
    let pid = getsockopt(socket, PeerCredentials).ok()?.pid().cast_unsigned();
    let started_at = Process::thread(pid)?.start_ticks()?;
    let hash = Blake2s256::digest(format!("{} {pid} {started_at}", boot_id().ok()?));
    Some(Peer {
        id: u64::from_le_bytes(*hash.first_chunk()?),
        reconnects: Some(started_at) < added_at,
    })
}

/// When the calling thread started, in clock ticks.
pub(super) fn thread_start() -> Option<u64> {
    Process::thread(rustix::thread::gettid().as_raw_pid().cast_unsigned())?.start_ticks()
}
