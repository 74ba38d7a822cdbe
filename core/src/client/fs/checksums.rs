//! The maintenance and verification of [checksums](crate::format::checksums) of file data.
//!
//! Each write sets the checksums of its data. One in place needs a [mark](super::marks), because a
//! crash can come between the two. On a volume without marks, the checksum is instead durably
//! [removed](removal) before an overwrite, and filled in when the file is at rest.
//!
//! # Invariants
//!
//! * No byte changes on the device while it counts in a checksum that a crash could leave in force,
//!   unless it is marked. For that, whatever takes a checksum out of force and leaves the file one
//!   of its blocks makes the file [pending](super::seals). An item that is not persistent needs no
//!   wait.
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
mod listed;
mod moves;
mod old_sums;
mod overwrites;
mod pieces;
mod reads;
mod removal;
mod settling;
mod singles;
mod splits;
mod writes;

pub(super) use settling::ReadUnits;

use super::{Fs, OpAttempt};
use crate::arena::{Arena, ArenaFull};
use crate::client::op::BlockSums;
use crate::client::op::checksums::{ChecksumRecord, Mismatch, Settled};
use crate::format::Ino;
use crate::format::checksums::{ChecksumState, Unit};
use crate::format::item::{FileKind, Inode};
use core::ops::Range;
use gaps::GapList;
use heapless::{Deque, HistoryBuf};
use listed::ListedOverwrite;
use old_sums::{KnownBlocks, LastBlocks};
use overwrites::{KnownRest, Rests, WrittenHead};
use pieces::{PieceRead, VerifiedUnits};

/// The mismatches that wait for the log, and those that are not logged again.
const MISMATCHES_MAX: usize = 16;

/// How a mount treats checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChecksumPolicy {
    /// Reads return data without verifying it. Only for a read-only mount.
    pub skips_verification: bool,
    /// The unit of new files, in place of the default for the volume's size.
    pub unit: Option<Unit>,
    /// The logarithm of the size with which the regions of a mark begin, in place of the default.
    pub region_shift: Option<u8>,
    /// Small files get single sums too.
    pub prefers_singles: bool,
}

/// A mount's state. It decides only which data is protected, so a reload drops it.
pub(super) struct Checksums<'m> {
    gaps: GapList<'m>,
    last_blocks: LastBlocks<'m>,
    errors: u64,
    recent: HistoryBuf<Mismatch, MISMATCHES_MAX>,
    unlogged: Deque<Mismatch, MISMATCHES_MAX>,
    /// What has been settled, and is yet to be reported.
    settled: Deque<Settled, MISMATCHES_MAX>,
}

impl<'m> Checksums<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, handles: u32) -> Result<Checksums<'m>, ArenaFull> {
        Ok(Checksums {
            gaps: GapList::carve(arena, handles)?,
            last_blocks: LastBlocks::carve(arena)?,
            errors: 0,
            recent: HistoryBuf::new(),
            unlogged: Deque::new(),
            settled: Deque::new(),
        })
    }

    /// Continues the count of an earlier mount.
    pub(super) fn inherit(&mut self, earlier: &Checksums<'_>) {
        self.errors = earlier.errors;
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
    /// The unit to which they were widened.
    summed_unit: Option<Unit>,
    /// The bytes that it has [singled out](crate::client::op::Transfer::singled_out), and their
    /// sum.
    singled_out: Option<Range<u32>>,
    singled_out_sum: u32,
    /// They are being read for the second time.
    is_reread: bool,
    /// The reply of a command so far, and the number of its pieces.
    record: Option<ChecksumRecord>,
    pieces: u32,
    /// The pieces that have a record in its buffer.
    described: u32,
    /// Its last transfer of a piece, and the file of that.
    piece_read: Option<(Ino, PieceRead)>,
    /// The units that have matched last.
    verified: VerifiedUnits,
    /// Whether a write-back leaves out its first and its last unit, because they are bad.
    bad_edges: [bool; 2],
    /// The sums of the blocks that it changes in part.
    known: KnownBlocks,
    /// One of those has had another sum, so its write has failed before it changed anything.
    pub(super) is_refused: bool,
    /// The last reading of the piece that is getting checksums.
    reading: Option<commands::Reading>,
    /// The last two units that it has read in order to change them in part.
    known_rests: HistoryBuf<KnownRest, 2>,
    written_head: Option<WrittenHead>,
    listed: Option<ListedOverwrite>,
    /// What stays of the units of its transfer, if that replaces data under a mark or by a
    /// redirect.
    pub(super) rests: Option<Rests>,
    /// The volume had marks when that transfer began.
    pub(super) has_marks: bool,
}

impl ChecksumTask {
    /// Records the end of a transfer.
    pub(super) fn on_transferred(&mut self, is_ok: bool) {
        if let Some((_, read @ PieceRead::InFlight)) = &mut self.piece_read {
            *read = if is_ok { PieceRead::Succeeded } else { PieceRead::Failed };
        }
    }

    /// Takes the sums of a transfer that has asked for them.
    pub(super) fn on_summed(&mut self, mut sums: BlockSums) {
        if self.singled_out.is_some() {
            // If that is missing, the others are too few.
            self.singled_out_sum = sums.pop().unwrap_or(0);
        }
        self.sums = sums;
    }

    /// Forgets what it has read, because other tasks can now change the files.
    pub(super) fn on_unclaimed(&mut self) {
        self.piece_read = None;
        self.verified = VerifiedUnits::default();
        self.known = KnownBlocks::default();
        self.reading = None;
        self.known_rests.clear();
        self.written_head = None;
        self.listed = None;
        self.rests = None;
    }

    /// Whether its transfer overwrites [`listed`] data in place.
    pub(super) const fn overwrites_listed_data(&self) -> bool {
        self.listed.is_some()
    }

    /// Forgets a transfer whose checksums are stored. Returns whether it has replaced any.
    pub(super) fn on_stored(&mut self) -> bool {
        self.listed = None;
        self.rests.take().is_some()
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
    pub(super) fn inherit_checksums(&self, parent: &Inode, kind: FileKind) -> ChecksumState {
        if kind == FileKind::Regular {
            self.fresh_state(parent.checksums)
        } else if kind == FileKind::Directory {
            parent.checksums
        } else {
            ChecksumState::default()
        }
    }

    /// The state of a file at the end of a truncation, when it has no items past its size.
    pub(super) fn checksums_after_truncation(&self, inode: &Inode) -> ChecksumState {
        if inode.size == 0 { self.fresh_state(inode.checksums) } else { inode.checksums }
    }

    /// The state of a file that gets this size. An empty one that is extended is an image, whose
    /// small writes would each have to read a large unit.
    pub(super) fn checksums_after_extension(&self, inode: &Inode, size: u64) -> ChecksumState {
        let is_image = inode.size == 0 && size > 0 && !inode.truncating;
        let is_default = self.cx.checksum_policy.unit.is_none()
            && inode.checksums.unit == Some(Unit::for_volume(self.cx.volume.blocks));
        match is_image && is_default && self.cx.has_marks {
            true => ChecksumState { unit: Some(Unit::Small), ..inode.checksums },
            false => inode.checksums,
        }
    }

    /// The state of an empty file that has had this one, or inherits it.
    fn fresh_state(&self, old: ChecksumState) -> ChecksumState {
        self.unit_for(old).filter(|_| !old.is_excluded).map_or(old, ChecksumState::on)
    }
}
