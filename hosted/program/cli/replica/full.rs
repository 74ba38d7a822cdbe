//! What a run does after its update has failed because the replica's storage is full.
//!
//! The update is abandoned, so that the next one fetches the source's state of that time. Clones of
//! the history are deleted only after that, and only if the update would then have fitted. See
//! `docs/protect/replica-history.md`.

use super::command::{self, Connection};
use super::history::{History, Need};
use super::terminal::Terminal;
use super::upkeep::is_preallocated;
use crate::admin::snapshots::now_s;
use crate::failure::Failure;
use crate::size;
use crate::volume::device::system_error;
use crate::volume::offline::replica::{Locked, explain, no_replica};
use crate::volume::random::random;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::extent::Extent;
use outrider_direct::Retrying;
use outrider_direct::replica::{Remote, Replica};
use outrider_hosted::platform::disk::discard;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

/// The space that an update is taken to need beside its file data: 8 MiB.
const METADATA_BYTES: u64 = 8 << 20;

/// An update that has not fitted.
pub(super) struct Shortage<'a> {
    pub(super) path: &'a Path,
    pub(super) source: &'a command::Options,
    /// The blocks that it had yet to fetch.
    pub(super) blocks_left: u64,
    /// What the run has received.
    pub(super) bytes_received: u64,
    /// An earlier run has begun it, so the source may have given up its files since.
    pub(super) was_resumed: bool,
    pub(super) may_discard: bool,
}

impl Shortage<'_> {
    /// Frees what it can. Returns the failure of the run.
    pub(super) fn recover(&self, locked: &mut Locked, history: Option<&mut History>) -> Failure {
        let left_bytes = self.blocks_left * BLOCK_BYTES as u64 + METADATA_BYTES;
        let total_bytes = left_bytes + self.bytes_received;
        let need = Need { left_bytes, total_bytes, is_planned: self.blocks_left > 0 };
        let has_room = self.free(locked, history, &need).unwrap_or_else(|failure| {
            log::warn(&failure.what);
            false
        });

        let remedy = match has_room {
            true => "old clones were deleted for that, so run the command again",
            false => "add space, or delete large new files on the source",
        };
        Failure::new(format!(
            "{}: its storage is full (ENOSPC), and the update lacks {} or more; {remedy}",
            plain(self.path.display()),
            size::show(left_bytes)
        ))
    }

    /// Returns whether clones were deleted.
    fn free(
        &self,
        locked: &mut Locked,
        history: Option<&mut History>,
        need: &Need,
    ) -> Result<bool, Failure> {
        let mut device = Retrying::new(&mut locked.device);
        let replica = Replica::open(&mut device).map_err(|error| explain(self.path, &error));
        let mut replica = replica?.ok_or_else(|| no_replica(self.path))?;
        // Its last step needs space, which only the history may have.
        self.abandon(&mut replica, &locked.file).unwrap_or_else(|failure| log::warn(&failure.what));

        let Some(history) = history.filter(|_| !self.was_resumed) else { return Ok(false) };
        let made = history.make_room(replica.volume().fsid(), need);
        note_early_deletion(self.path, &mut replica, history);
        made.map(|()| history.has_deleted_early())
    }

    fn abandon(&self, replica: &mut Replica<'_>, file: &File) -> Result<(), Failure> {
        let may_discard = self.may_discard && !is_preallocated(self.path, file)?;
        let mut discarded = Ok(());
        let mut give_back = |unused: Extent| {
            if may_discard && discarded.is_ok() {
                discarded = discard(file, unused.start(), unused.len());
            }
        };

        // The run's own connection may have answers in flight.
        let mut connection = Connection::start(self.source)?;
        let mut remote = Remote::new(&mut connection, random()?);
        let mut terminal = Terminal::new()?;
        let abandoned = remote.list().and_then(|source| {
            replica.abandon_update(&mut remote, &source, &mut terminal, &mut give_back)
        });

        match discarded {
            Err(error) if error.kind() != ErrorKind::Unsupported => {
                Err(system_error(self.path, "trim", &error))
            }
            Ok(()) | Err(_) => abandoned.map_err(|error| explain(self.path, &error)),
        }
    }
}

/// Has the replica remember that this run has cut its history short, if it has.
pub(super) fn note_early_deletion(path: &Path, replica: &mut Replica<'_>, history: &History) {
    if history.has_deleted_early()
        && let Err(error) = replica.note_early_deletion(now_s())
    {
        log::warn(&explain(path, &error).what);
    }
}
