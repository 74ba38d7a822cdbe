//! Hosts whose path to the device fails.
//!
//! A mount reports each block that it cannot read. If the leader can read that block, the fault is
//! on the mount's host. That host may be unable to use the device at all, so the leader records the
//! incident for it.
//!
//! # Invariants
//!
//! * A file with a bad sector blames no host. A failed transfer makes all its ranges suspects, and
//!   the readable ones may be reported first. So a refutation waits for the file's other reports.

use crate::format::bad_data::{BadRange, BadRanges, Fault};
use crate::format::{ClientId, Ino};
use crate::mutant;
use crate::node::Next;
use crate::server::events::ServerEvent;
use crate::server::log::Log;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// The time for which a refutation waits. It is also the least time between two events of a client.
const DELAY: Duration = Duration::from_secs(2);
/// The clients whose refutations can wait together. A path that keeps failing is reported later.
const CLIENTS_MAX: usize = 16;

#[derive(Debug, Clone, Copy)]
struct Refutation {
    client: ClientId,
    /// `None` for metadata.
    file: Option<Ino>,
    due: Instant,
}

/// The refutations that wait.
#[derive(Default)]
pub(in crate::server) struct FailingPaths(Vec<Refutation, CLIENTS_MAX>);

impl FailingPaths {
    /// Notes that the leader can read what this client cannot.
    pub(in crate::server) fn on_refuted(
        &mut self,
        now: Instant,
        client: ClientId,
        file: Option<Ino>,
    ) {
        // A command has no client ID, and tells its own user.
        let is_new = client.0 != 0 && self.0.iter().all(|known| known.client != client);
        if is_new && !self.0.is_full() {
            self.0.extend([Refutation { client, file, due: now.plus(DELAY) }]);
        }
    }

    /// Logs the refutations that are due. `probed` is the file whose blocks the leader is reading.
    pub(in crate::server) fn step(
        &mut self,
        now: Instant,
        listed: &BadRanges,
        probed: Option<Ino>,
        log: &mut Log<'_>,
    ) -> Next {
        let mut next = Next::Idle;
        self.0.retain(|&Refutation { client, file, due }| {
            let may_be_unreadable = |range: &BadRange| {
                matches!(range.fault, Fault::Unreadable | Fault::More)
                    && (Some(range.ino) == file || *range == BadRange::MORE_FILES)
            };
            let has_bad_sector = file.is_some() && listed.all().iter().any(may_be_unreadable);
            mutant!(BadSectorBlamesHost => let has_bad_sector = false);
            if has_bad_sector {
                return false;
            }
            if now < due {
                next |= Next::At(due);
                return true;
            }

            // A step follows the end of the probe.
            let is_undecided = file.is_some() && probed == file;
            if !is_undecided {
                log.push(ServerEvent::PathFails(client, file));
            }
            is_undecided
        });
        next
    }
}
