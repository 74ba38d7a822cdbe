//! Operator messages about a mount's state, and the reasons for its exit.

use super::status::Status;
use crate::failure::Failure;
use outrider_core::client::node::{MountState, Refusal};
use outrider_core::format::wire::ErrorCode;
use outrider_hosted::fuse::Mount;
use outrider_hosted::sys::mountinfo::{ForeignProcess, foreign_users, mounts};
use outrider_util::command;
use std::net::SocketAddr;
use std::path::Path;

/// Appended to the error of a read-only mount that finds no server.
pub(super) const SNAPSHOT_HINT: &str = "; to read an unused copy without a server, use -o snapshot";

/// The client's state, after the path of its device or mount point.
pub(super) fn state(path: &Path, status: Status) -> String {
    let what = match status.state {
        MountState::Joining => "waiting for a server to accept this client".into(),
        MountState::Mounted => "lease renewed; requests resume".into(),
        MountState::Suspended => "no server can be reached; requests are blocked".into(),
        MountState::Leaving => "leaving the volume".into(),
        MountState::Left => "left the volume".into(),
        MountState::Evicted if status.refusal != Some(Refusal::LostWrite) => {
            "this client was evicted; unsynced changes are lost".into()
        }
        MountState::Evicted | MountState::Refused => {
            status.refusal.map_or_else(String::new, refusal)
        }
    };
    format!("{}: {what}", path.display())
}

/// The reason for [`MountState::Refused`] or for a withdrawal, and the remedy.
fn refusal(refusal: Refusal) -> String {
    match refusal {
        Refusal::Disagreement(error) => format!(
            "the leader rejected this client's changes ({error}); unsynced changes are lost; run \
             outrider check"
        ),
        Refusal::VolumeGone => "the device no longer holds this volume; writes have stopped, and \
                                unsynced changes are lost"
            .to_owned(),
        Refusal::Reverted => {
            "this client's memory is older than the volume, as after a revert to a \
                              memory snapshot; writes have stopped; run outrider check"
                .to_owned()
        }
        Refusal::LostWrite => "the device failed to store file data, so this client withdraws; \
                               unsynced changes are lost; check the device and its free space"
            .to_owned(),
        Refusal::OtherDevice(at) => format!(
            "the server at {} serves this volume on another device, and one of the two is a copy; \
             to read the copy, mount it with -o snapshot; to use both, give one servers of its \
             own: outrider tune -Q 0,ADDR,PORT --fenced any",
            SocketAddr::from(at)
        ),
        Refusal::SmallDevice { volume, device } => format!(
            "the volume has {volume} blocks, but the device has only {device} here; rescan the \
             device on this host, and mount again"
        ),
        Refusal::UnknownFeatures(bits) => format!(
            "the volume has features that this version does not support ({}); upgrade this host",
            crate::volume::features::names(bits).join(", ")
        ),
        Refusal::InUse(slot) => format!(
            "the device is in use by the server of slot {slot}, and -o snapshot needs a device \
             that does not change; mount without that option, or mount another copy"
        ),
    }
}

/// The error for a client that a server has rejected, or `None` if it should keep trying. A
/// rejection that can clear by itself is an error only after the timeout.
pub(super) fn rejection(error: ErrorCode, timed_out: bool) -> Option<String> {
    match error {
        ErrorCode::TooMany => Some(
            "the volume's client limit is reached; unmount a client that outrider status lists, \
             or stop the volume and raise the limit with outrider tune --clients"
                .to_owned(),
        ),
        ErrorCode::NoSpace => Some(
            "no space to record another client; delete files through an existing mount".to_owned(),
        ),
        // Another server may lead, or soon will.
        ErrorCode::NotLeader | ErrorCode::Stale | ErrorCode::Stopping => None,
        ErrorCode::Busy if timed_out => Some(
            "the volume is frozen, or its client limit is reached; outrider status shows which, \
             and outrider fenced removes a client that is permanently dead"
                .to_owned(),
        ),
        error if timed_out => Some(format!("the server rejects this client: {error}")),
        _ => None,
    }
}

/// The error for a signal during start-up.
pub(super) fn interrupted(device: &Path) -> Failure {
    Failure::new(format!("interrupted before {} was mounted", device.display()))
}

/// What keeps the file system `major:minor` alive after a signal has unmounted it from `at`. It
/// follows the words "waiting for".
pub(super) fn last_use(at: &Path, device: &str) -> String {
    let mut uses = Vec::new();
    // Without the table, the message is only less precise.
    let table = mounts().unwrap_or_default();
    if let Some(other) = table.iter().find(|mount| mount.device == device) {
        uses.push(format!("it is still mounted at {}", other.path.display()));
    }

    let foreign = foreign_users(device);
    if !foreign.is_empty() {
        let named = ForeignProcess::list(&foreign);
        uses.push(format!("it is mounted in the mount namespaces of other processes: {named}"));
    }

    if uses.is_empty() {
        uses.push("it is still in use through an open file or a hidden mount".to_owned());
    }
    format!(
        "the last use of {} to end: {}; another signal makes further requests fail, and the client \
         then leaves the volume",
        at.display(),
        uses.join("; ")
    )
}

/// The warning for a mount that sync(2) and syncfs(2) do not reach.
pub(super) fn without_syncfs(at: &Path, why: &std::io::Error) -> String {
    format!(
        "sync, sync -f and syncfs do not wait for {0} ({why}); fsync does, and so does `{sync}`, \
         which makes all changes of the mount durable",
        at.display(),
        sync = command!("sync {}", at)
    )
}

/// This kernel's limitation of shared mappings, if it has one.
pub(super) fn mmap_limitation(mount: &Mount) -> Option<&'static str> {
    (!mount.maps_shared()).then_some(
        "mmap with MAP_SHARED fails on this kernel, and some databases need it: use Linux 6.6 or \
         later, or -o pagecache for read-only mappings of files that have just changed",
    )
}
