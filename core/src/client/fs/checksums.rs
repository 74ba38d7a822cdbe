//! The maintenance and verification of [checksums](crate::format::checksums) of file data.
//!
//! Data gets a checksum when it is first written. Data is overwritten in place, so its checksum is
//! durably removed before that. The gaps are filled in when the file is at rest.
//!
//! # Invariants
//!
//! * No byte changes on the device while it counts in a checksum that a crash could leave in force.
//!   For that, whatever takes a checksum out of force and leaves the file one of its blocks makes
//!   the file [pending](super::seals). An item that is not persistent needs no wait.
//! * A change of the bytes that count updates the checksum in the same change, or follows its
//!   removal. The first data block of a unit replaces whatever checksum the unit had.
//! * A checksum is durable only after its data: its write is initializing, or was synced before the
//!   data was read.
//! * No byte under a checksum in force is returned unverified, even from a cache.
//! * Unless an operator turns a file's checksums off, a byte that stays in the file loses its
//!   checksum only after it has matched. So corrupt data does not become readable.
//! * The bytes that are verified are the bytes that are used. No unverified copy of a block
//!   outlasts its checksum in a cache ([`pieces`]), or is merged into a write ([`old_sums`]).
//! * One wrong read does not become a checksum, which would make sound data unreadable.

mod clones;
mod commands;
mod gaps;
mod items;
mod moves;
mod old_sums;
mod pieces;
mod reads;
mod removal;
mod sync_costs;
mod writes;

pub(super) use gaps::GapState;

use super::{Fs, OpAttempt};
use crate::arena::{Arena, ArenaFull};
use crate::client::op::BlockSums;
use crate::client::op::checksums::{ChecksumRecord, Mismatch};
use crate::format::Ino;
use crate::format::checksums::{ChecksumState, Unit};
use crate::format::item::{FileKind, Inode, Name};
use crate::format::key::name_hash;
use core::ops::Range;
use core::time::Duration;
use gaps::GapList;
use heapless::{Deque, HistoryBuf};
use old_sums::{KnownBlocks, LastBlocks};
use outrider_hal::Instant;
use pieces::PieceRead;
use sync_costs::SyncCosts;

/// The overwritten files that a mount remembers, and for how long.
const OVERWRITTEN_MAX: usize = 64;
const OVERWRITTEN_FOR: Duration = Duration::from_secs(60);
/// From this many such files on, their overwrites share syncs.
const OVERWRITTEN_MANY: usize = 4;
/// The mismatches that wait for the log, and those that are not logged again.
const MISMATCHES_MAX: usize = 16;

/// How a mount treats checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChecksumPolicy {
    /// Reads return data without verifying it. Only for a read-only mount.
    pub skips_verification: bool,
    /// The unit of new files, in place of the default for the volume's size.
    pub unit: Option<Unit>,
}

/// A file that has needed a sync for the removal of a checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Overwritten {
    ino: Ino,
    /// Its directory, and the hash of its name.
    name: Option<(Ino, u64)>,
}

/// A mount's state. It decides only which data is protected, so a reload drops it.
pub(super) struct Checksums<'m> {
    /// A database's journal is created, synced and overwritten in each transaction. So these files
    /// get no checksums when they are emptied or created again.
    overwritten: HistoryBuf<(Overwritten, Instant), OVERWRITTEN_MAX>,
    pub(super) sync_costs: SyncCosts,
    gaps: GapList<'m>,
    last_blocks: LastBlocks<'m>,
    /// The file and the number of the last MiBs in which a margin was unreadable. A failing device
    /// takes long for each read, so later margins leave them out.
    unreadable: HistoryBuf<(Ino, u64), MISMATCHES_MAX>,
    errors: u64,
    recent: HistoryBuf<Mismatch, MISMATCHES_MAX>,
    unlogged: Deque<Mismatch, MISMATCHES_MAX>,
}

impl<'m> Checksums<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, handles: u32) -> Result<Checksums<'m>, ArenaFull> {
        let (overwritten, errors, recent, unlogged) = Default::default();
        Ok(Checksums {
            overwritten,
            sync_costs: SyncCosts::default(),
            gaps: GapList::carve(arena, handles)?,
            last_blocks: LastBlocks::carve(arena)?,
            unreadable: HistoryBuf::new(),
            errors,
            recent,
            unlogged,
        })
    }

    /// Continues the count of an earlier mount.
    pub(super) fn inherit(&mut self, earlier: &Checksums<'_>) {
        self.errors = earlier.errors;
    }

    fn overwritten(&self, now: Instant) -> impl Iterator<Item = &Overwritten> {
        let recent = self.overwritten.iter().filter(move |(_, at)| now < at.plus(OVERWRITTEN_FOR));
        recent.map(|(file, _)| file)
    }

    /// Whether many files have lost checksums lately, as under a tag editor.
    pub(super) fn are_many_overwritten(&self, now: Instant) -> bool {
        self.overwritten(now).count() >= OVERWRITTEN_MANY
    }

    fn note_mismatch(&mut self, mismatch: Mismatch) {
        self.errors += 1;
        if !self.recent.contains(&mismatch) && self.unlogged.push_back(mismatch).is_ok() {
            self.recent.write(mismatch);
        }
    }
}

/// The state of a task whose transfers have sums.
#[derive(Debug, Default)]
pub(super) struct ChecksumTask {
    /// The sums of its last transfer.
    pub(super) sums: BlockSums,
    /// The bytes of that transfer, if it is a read with sums.
    summed: Option<Range<u64>>,
    /// They are being read for the second time.
    is_reread: bool,
    /// The reply of a command so far, and the number of its pieces.
    record: Option<ChecksumRecord>,
    pieces: u32,
    /// The pieces that have a record in its buffer.
    described: u32,
    /// Its last transfer of a piece, and the file of that.
    piece_read: Option<(Ino, PieceRead)>,
    /// The units that have matched last. A step needs at most a range, and its ends in two files.
    verified: HistoryBuf<(Ino, Range<u64>), 5>,
    /// The units before and after a change that are still to lose their checksums.
    margins: [Range<u64>; 2],
    /// Whether a write-back leaves out its first and its last unit, because they are bad.
    bad_edges: [bool; 2],
    /// The sums of the blocks that it changes in part.
    known: KnownBlocks,
    /// The last reading of the piece that is getting checksums.
    reading: Option<commands::Reading>,
}

impl ChecksumTask {
    /// Records the end of a transfer.
    pub(super) fn on_transferred(&mut self, is_ok: bool) {
        if let Some((_, read @ PieceRead::InFlight)) = &mut self.piece_read {
            *read = if is_ok { PieceRead::Succeeded } else { PieceRead::Failed };
        }
    }

    /// Forgets what it has read, because other tasks can now change the files.
    pub(super) fn on_unclaimed(&mut self) {
        self.piece_read = None;
        self.verified.clear();
        self.known = KnownBlocks::default();
        self.reading = None;
    }
}

impl Fs<'_> {
    /// The number of reads and verifications that have met corrupt data.
    #[must_use]
    pub fn checksum_errors(&self) -> u64 {
        self.checksums.errors
    }

    /// A mismatch for the log. Recent ones are not repeated.
    pub fn poll_mismatch(&mut self) -> Option<Mismatch> {
        self.checksums.unlogged.pop_front()
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The unit for an inode that has or inherits this state. `None` without the feature.
    fn unit_for(&self, state: ChecksumState) -> Option<Unit> {
        let default =
            self.cx.checksum_policy.unit.unwrap_or(Unit::for_volume(self.cx.volume.blocks));
        state.unit.or(self.cx.has_checksums.then_some(default))
    }

    /// The state of a new inode.
    pub(super) fn inherit_checksums(
        &self,
        (dir, parent): (Ino, &Inode),
        name: Option<Name<'_>>,
        kind: FileKind,
    ) -> ChecksumState {
        if kind != FileKind::Regular {
            return if kind == FileKind::Directory {
                parent.checksums
            } else {
                ChecksumState::default()
            };
        }
        let has_same_name = |file: &Overwritten| {
            file.name.zip(name).is_some_and(|((old_dir, hash), name)| {
                old_dir == dir && hash == name_hash(&self.fs.secret, name.bytes())
            })
        };
        self.fresh_state(parent.checksums, has_same_name)
    }

    /// The state of a file at the end of a truncation, when it has no items past its size.
    pub(super) fn checksums_after_truncation(&self, ino: Ino, inode: &Inode) -> ChecksumState {
        match inode.size {
            0 => self.fresh_state(inode.checksums, |file| file.ino == ino),
            _ => inode.checksums,
        }
    }

    fn fresh_state(
        &self,
        old: ChecksumState,
        is_same: impl Fn(&Overwritten) -> bool,
    ) -> ChecksumState {
        let Some(unit) = self.unit_for(old).filter(|_| !old.is_excluded) else { return old };
        ChecksumState {
            is_on: !self.fs.checksums.overwritten(self.cx.now).any(is_same),
            ..ChecksumState::on(unit)
        }
    }
}
