//! A guest's claim on its image: the part of the ownership that outlasts a reload and a crash.
//!
//! Whether a guest may have the image depends on what it remembers of the contents. A *booting*
//! guest remembers nothing. An *arriving* one has used the image through another connection, as
//! after a migration. A former owner has used it through this one. See
//! `docs/internals/mount/disks.md`.

use super::mark::nanoseconds;
use outrider_core::client::op::Attr;
use outrider_core::format::Ino;
use outrider_core::mutant;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

/// What the guest's queues show of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum Guest {
    /// It has not started a queue yet.
    #[default]
    New,
    Running,
    /// It is paused, or reboots.
    Stopped,
    /// It has stopped during a migration, and probably continues on another host.
    Departed,
}

/// The reason why all requests of a guest fail until it disconnects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The image could not be locked. A guest that boots tries again when its queues restart.
    Locked,
    /// The image was changed while this guest did not have its locks.
    Changed,
    /// The image has no name any more, or the guest may have had another file.
    Deleted,
    /// Writes that were acknowledged to this guest may be lost.
    LostWrites,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Locked => {
                "the file cannot be locked; outrider locks --holders shows its other user"
            }
            Refusal::Changed => {
                "another user has changed the file since this guest had it; stop this guest"
            }
            Refusal::Deleted => {
                "the file has been deleted or replaced since the guest began; start QEMU again"
            }
            Refusal::LostWrites => {
                "a crash or an eviction may have lost unflushed writes; start QEMU again"
            }
        })
    }
}

/// The process at the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Peer {
    /// A hash of its host's boot, its pid and its start time, or 0 if it is not visible.
    pub id: u64,
    /// It is older than the export, so it may have used an earlier one.
    pub reconnects: bool,
}

/// A claim. The default is that of an export without a guest.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Claim {
    pub(super) peer: Peer,
    pub(super) guest: Guest,
    /// Its queues did not start at 0, so it has used the image through another connection.
    pub(super) has_history: bool,
    pub(super) is_connected: bool,
    /// It has connected, and the locks of other exports are still to be tested.
    pub(super) must_probe: bool,
    /// It, or a guest that it cannot be told from, has got another file for the image's path.
    pub(super) may_have_had_other: bool,
    /// The connection has ended. The fields above are then about the next one.
    pub(super) has_left: bool,
    /// It owns the image, or did when the locks were lost.
    pub(super) is_owner: bool,
    /// The generation that it found when it last got the image, and its own.
    pub(super) generations: Option<[u64; 2]>,
    /// Without the locks: the modification times, in nanoseconds, that show no other writer.
    pub(super) mtimes: Option<RangeInclusive<i64>>,
    /// It has the lock that keeps the image for a migration's destination.
    pub(super) is_handing_over: bool,
    /// A sync has failed, and no flush of the guest has reported that.
    pub(super) has_sync_error: bool,
    pub(super) refusal: Option<Refusal>,
    /// The path whose lock the export may hold, and the byte.
    pub(super) path_lock: Option<[u64; 2]>,
}

impl Claim {
    /// The claim after a crash or an eviction has ended its locks. The image's times were at most
    /// `mtime_max` then. `was_unsynced` means that acknowledged writes may be lost.
    #[must_use]
    pub fn without_locks(mut self, mtime_max: i64, was_unsynced: bool) -> Claim {
        mutant!(GuestOutlastsLostWrites => let was_unsynced = false);
        self.is_handing_over = false;
        self.path_lock = None;

        if self.is_owner && was_unsynced {
            self.is_owner = false;
            self.refusal = Some(Refusal::LostWrites);
        } else if self.is_owner {
            self.mtimes.get_or_insert(i64::MIN..=mtime_max);
        }
        self
    }

    /// The claim once all is done for a guest that has left.
    pub(super) fn for_next_guest(&self) -> Claim {
        Claim {
            peer: self.peer,
            guest: self.guest,
            has_history: self.has_history,
            must_probe: self.must_probe,
            may_have_had_other: self.may_have_had_other,
            has_sync_error: self.has_sync_error,
            is_connected: self.is_connected,
            path_lock: self.path_lock,
            ..Claim::default()
        }
    }

    /// The connected peer, and the file whose contents its guest remembers: the image `ino`, or 0
    /// if that may be another. Such a guest is refused wherever it goes next.
    #[must_use]
    pub fn user(&self, ino: Ino) -> Option<(Peer, Ino)> {
        let has_owned = self.has_owned() && !self.has_left;
        let may_have_history = self.guest == Guest::New || self.has_history;
        let is_foreign = self.may_have_had_other && may_have_history && !has_owned;

        self.is_connected.then_some((self.peer, if is_foreign { Ino(0) } else { ino }))
    }

    /// Whether the image's times show a writer while the guest was without the locks.
    pub(super) fn has_foreign_times(&self, attr: &Attr) -> bool {
        let Some(known) = &self.mtimes else { return false };
        let is_foreign = |time| !known.contains(&nanoseconds(time));

        // Without a lower bound, a copy that keeps its times shows only in the change time.
        let has_lower_bound = *known.start() != i64::MIN;
        is_foreign(attr.mtime) || (!has_lower_bound && is_foreign(attr.ctime))
    }

    /// Whether the guest remembers contents from a connection that this export does not know.
    pub(super) fn is_arriving(&self) -> bool {
        self.has_history && !self.has_owned()
    }

    /// Whether the guest has ever had the image.
    #[must_use]
    pub fn has_owned(&self) -> bool {
        self.generations.is_some()
    }

    /// Why the guest's requests fail, if they do.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        if self.has_left { None } else { self.refusal }
    }

    /// Whether the guest remembers nothing of the image's contents.
    pub(super) fn is_booting(&self) -> bool {
        !self.has_history && !self.has_owned()
    }
}
