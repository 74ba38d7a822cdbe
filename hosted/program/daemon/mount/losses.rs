//! The reports of what a mount loses when its client is evicted, withdraws or is refused, or when
//! its process crashes.
//!
//! # Invariants
//!
//! * The end of each client is reported once, whether or not the mount rejoins.

use super::status::Status;
use super::{NodeHandle, messages};
use outrider_core::client::node::{MountState, Refusal};
use outrider_core::format::Ino;
use outrider_hosted::mount::MountNode;
use outrider_hosted::mount::rejoin::RejoinCounters;
use outrider_hosted::sys::fault::{self, IncidentKind};
use outrider_hosted::sys::log;
use std::path::Path;

/// What has been reported.
#[derive(Default)]
pub(super) struct Losses {
    counters: RejoinCounters,
    /// The mount has failed for good.
    has_ended: bool,
}

/// A loss if there are such files, and else an error.
fn kind_of(unsynced: &[Ino]) -> IncidentKind {
    if unsynced.is_empty() { IncidentKind::Error } else { IncidentKind::LostChanges }
}

/// The inodes whose changes the failed client may have lost.
fn unsynced(client: &mut MountNode) -> Vec<Ino> {
    let mut inodes = Vec::from_iter(client.unsynced_inodes());
    inodes.extend(client.inodes_with_write_error());
    inodes
}

/// Reports the crash of the previous process, whose state this client has restored.
pub(super) fn report_crash(dir: &Path, client: &mut MountNode) {
    let lost = Vec::from_iter(client.rejoin().unreported());
    let message = format!("{}: restarted after a crash of its process", dir.display());
    fault::report(kind_of(&lost), &lost, &message);
}

impl Losses {
    /// Reports an eviction or a withdrawal after which the mount rejoins, if there is a new one.
    /// The failed client has not been replaced yet.
    pub(super) fn report_rejoin(&mut self, dir: &Path, node: &NodeHandle) {
        let total = node.with(|client, _| client.rejoin().counters());
        if total.evictions == self.counters.evictions {
            return;
        }
        let before = std::mem::replace(&mut self.counters, total);

        let (refusal, lost) = node.with(|client, _| (client.refusal(), unsynced(client)));
        let has_withdrawn = refusal == Some(Refusal::LostWrite);
        let cause = if has_withdrawn { "has withdrawn after a lost write" } else { "was evicted" };
        let files_lost = total.files_lost - before.files_lost;
        let message = format!(
            "{}: this client {cause}, and rejoins. Inodes that may have lost unsynced changes: \
             {}. Open files that fail with EIO until they are closed: {files_lost}, of which {} \
             held locks",
            dir.display(),
            total.inodes_lost - before.inodes_lost,
            total.locks_lost - before.locks_lost,
        );

        // No program notices an eviction that loses nothing.
        match has_withdrawn || files_lost > 0 || !lost.is_empty() {
            true => fault::report(kind_of(&lost), &lost, &message),
            false => log::warn(&message),
        }
    }

    /// Reports that the mount has failed for good, if it has.
    pub(super) fn report_end(&mut self, dir: &Path, node: &NodeHandle, status: Status) {
        if !matches!(status.state, MountState::Evicted | MountState::Refused) {
            return;
        }

        // An unmount can end a rejoin that has begun.
        self.report_rejoin(dir, node);
        let is_rejoining =
            self.counters.evictions > node.with(|client, _| client.rejoin().counters().rejoins);
        if std::mem::replace(&mut self.has_ended, true) || is_rejoining {
            return;
        }

        let lost = node.with(|client, _| unsynced(client));
        let message = format!("{}; unmount the file system", messages::state(dir, status));
        fault::report(kind_of(&lost), &lost, &message);
    }
}
