//! The [operations on checksums](crate::client::op::checksums), which walk a file piece by piece.
//!
//! # Invariants
//!
//! * A checksum is computed from the device only under the file's exclusive claim and its write
//!   lock, while no evicted client can write it, and after this mount's writes are synced.
//! * It is stored only if two reads in a row have given it.

use super::pieces::Piece;
use crate::client::fs::data::BLOCK;
use crate::client::fs::offline::named;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::client::op::checksums::{
    CHECKSUMS_DIRECTORY, CHECKSUMS_DOUBTED, CHECKSUMS_EXCLUDED, CHECKSUMS_ON, CHECKSUMS_UNFOLDED,
    ChecksumAction, ChecksumOp, ChecksumRecord, PIECE_CLONED, PieceRecord,
};
use crate::client::op::{OpError, Place, Reply};
use crate::crc32c;
use crate::format::Ino;
use crate::format::checksums::{ChecksumState, Unit};
use crate::format::item::{FileKind, Inode, Mapping};
use crate::format::key::FileBlock;
use crate::lock::Mode;
use crate::mutant;
use core::hash::Hasher;
use siphasher::sip128::{Hasher128, SipHasher13};
use zerocopy::{FromZeros, IntoBytes};

/// The pieces that one operation passes without reading them.
pub(super) const PIECES_MAX: u32 = 256;
/// A piece that gets checksums counts as this many. Eight such pieces share one sync.
pub(super) const ADDED_WEIGHT: u32 = PIECES_MAX / 8;
/// A fold counts as this many.
const FOLD_WEIGHT: u32 = PIECES_MAX / 32;
/// A piece gets no checksums if this many reads of it have each differed from the one before.
const READS_MAX: u8 = 4;

/// The reads so far of a piece that is to get checksums.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    /// The offset of the piece.
    at: u64,
    reads: u8,
    /// A checksum of all sums of the last one.
    digest: u32,
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(in crate::client::fs) fn checksum_op(&mut self, op: &ChecksumOp) -> Result<Reply, Stop> {
        let ino = named(op.ino)?;
        if op.action != ChecksumAction::Show && !self.is_root() {
            return Err(OpError::NotPermitted.into());
        }
        if op.writes() && !self.cx.has_checksums {
            return Err(OpError::NotSupported.into());
        }
        if self.buffer.as_ref().is_none_or(|it| it.buf.len() < size_of::<ChecksumRecord>()) {
            return Err(OpError::Range.into());
        }
        match op.action {
            ChecksumAction::Verify => self.claim_to_read_all(ino)?,
            _ => self.claim(ino, op.writes())?,
        }
        self.lock_inodes(&[(ino, if op.writes() { Mode::Write } else { Mode::Read })])?;
        let mut inode = self.find_inode(ino)?.ok_or(OpError::Stale)?;
        if !matches!(inode.kind, FileKind::Regular | FileKind::Directory) {
            return Err(OpError::Invalid.into());
        }
        let is_file = inode.kind == FileKind::Regular;
        let settles = is_file && matches!(op.action, ChecksumAction::Add { .. });
        let is_settled = !settles || self.settle(ino, &mut inode)?;

        let walks = match op.action {
            _ if !is_settled => false,
            ChecksumAction::Show | ChecksumAction::Verify => true,
            ChecksumAction::Add { includes: false, .. } if inode.checksums.is_excluded => false,
            ChecksumAction::Add { unit, .. } => {
                self.turn_on(op, &mut inode, unit).map(|()| true)?
            }
            ChecksumAction::Off => self.turn_off(ino, &mut inode).map(|()| false)?,
        };
        let next = match walks && is_file {
            true => self.walk_pieces(op, &mut inode)?,
            false => (!is_settled).then_some(op.from),
        };
        let has_doubts = is_file && self.doubts(ino)?.is_some();
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        let flags = self.checksum_record().flags.get()
            | flag(inode.checksums.is_on, CHECKSUMS_ON)
            | flag(inode.checksums.is_excluded, CHECKSUMS_EXCLUDED)
            | flag(!is_file, CHECKSUMS_DIRECTORY)
            | flag(has_doubts, CHECKSUMS_DOUBTED);
        let record = ChecksumRecord {
            next: next.unwrap_or(u64::MAX).into(),
            size: inode.size.into(),
            unit_bytes: inode.checksums.unit.map_or(0, |unit| unit.bytes() as u32).into(),
            flags: flags.into(),
            ..*self.checksum_record()
        };
        let len = self.checksum_reply_bytes();
        let buffer = self.buffer.as_mut().ok_or(OpError::Range)?;
        record.write_to_prefix(buffer.buf).map_err(|_| OpError::Range)?;
        buffer.len = len;
        Ok(Reply::Bytes)
    }

    fn checksum_record(&mut self) -> &mut ChecksumRecord {
        self.task.checksums.record.get_or_insert_with(ChecksumRecord::new_zeroed)
    }

    /// The length of the reply so far.
    fn checksum_reply_bytes(&self) -> usize {
        size_of::<ChecksumRecord>()
            + self.task.checksums.described as usize * size_of::<PieceRecord>()
    }

    /// The place of the reply's next piece, unless the buffer is full.
    fn next_piece_record(&mut self) -> Option<&mut [u8]> {
        let at = self.checksum_reply_bytes();
        self.buffer.as_mut()?.buf.get_mut(at..at + size_of::<PieceRecord>())
    }

    /// The record of a piece, if the reply is to have one. A digest tells of the file's content,
    /// which other callers than root may not be allowed to read.
    fn describe_piece(
        &mut self,
        op: &ChecksumOp,
        piece: &Piece,
        is_cloned: bool,
    ) -> Result<Option<PieceRecord>, Stop> {
        if op.writes()
            || piece.protected == 0
            || !self.is_root()
            || self.next_piece_record().is_none()
        {
            return Ok(None);
        }
        let units = piece.unit.touched(&piece.bytes);
        let loaded = self.load_checksums(op.ino, &units)?;
        let mut hasher = SipHasher13::new();
        hasher.write_u64(piece.unit.bytes());
        hasher.write_usize(piece.ranges.len());
        for range in &piece.ranges {
            hasher.write_u32(range.len);
            hasher.write_u64(match range.place {
                Place::Blocks(blkno) => blkno.0,
                Place::Hole | Place::Unwritten(_) => 0,
            });
        }

        // A unit in doubt can pass with a mismatch, so it vouches for no clone outside the doubt.
        let has_doubts = self.doubts(op.ino)?.is_some();
        mutant!(DoubtedPieceVouches => let has_doubts = false);
        for number in units {
            let bytes = piece.unit.span(number..number + 1);
            let is_in_doubt = has_doubts && self.is_in_doubt(op.ino, &bytes)?;
            hasher.write_u64(loaded.get(number).map_or(u64::MAX, u64::from));
            hasher.write_u8(is_in_doubt.into());
        }

        Ok(Some(PieceRecord {
            at: piece.bytes.start.into(),
            len: ((piece.bytes.end - piece.bytes.start) as u32).into(),
            flags: if is_cloned { PIECE_CLONED } else { 0 }.into(),
            digest: hasher.finish128().as_bytes(),
        }))
    }

    fn turn_on(
        &mut self,
        op: &ChecksumOp,
        inode: &mut Inode,
        unit: Option<Unit>,
    ) -> Result<(), Stop> {
        let (ino, old) = (op.ino, inode.checksums);
        let new = if inode.kind == FileKind::Directory {
            ChecksumState { unit: unit.or(old.unit), ..ChecksumState::default() }
        } else {
            let is_retained = self.is_retained(ino)?;
            mutant!(RetainedFileSummed => let is_retained = false);
            if is_retained {
                return Err(OpError::Busy.into());
            }
            ChecksumState::on(unit.or(self.unit_for(old)).ok_or(OpError::NotSupported)?)
        };
        match (op.from, old.active_unit() == new.active_unit()) {
            (0, false) => {
                if old.is_on {
                    // A full volume must refuse the new unit before the old checksums are gone.
                    self.fs.changes.clear();
                    self.put_checksum_state(ino, inode, old);
                    self.apply_invisible(Effect::Grows)?;
                }
                self.reset_checksums(ino, inode, new)
            }
            (0, true) if old != new => self.change_checksum_state(ino, inode, new),
            (_, true) => Ok(()),
            (_, false) => Err(OpError::Busy.into()),
        }
    }

    fn turn_off(&mut self, ino: Ino, inode: &mut Inode) -> Result<(), Stop> {
        let new = ChecksumState { is_on: false, is_excluded: true, ..inode.checksums };
        if new != inode.checksums {
            self.change_checksum_state(ino, inode, new)?;
        }
        mutant!(OffNotPending => self.fs.pending.forget(ino));
        self.discard_checksums(ino, inode, &(0..u64::MAX))
    }

    /// Returns the offset at which the next operation goes on, unless the range is finished.
    fn walk_pieces(&mut self, op: &ChecksumOp, inode: &mut Inode) -> Result<Option<u64>, Stop> {
        let unit = inode.checksums.active_unit().unwrap_or(Unit::Small);
        let end = op.end.min(inode.size).next_multiple_of(unit.bytes()).min(inode.size);
        loop {
            let at = *self.task.at.get_or_insert(op.from);
            if at >= end {
                return Ok(None);
            }
            let Some(extent) = self.extent(op.ino, FileBlock(at / BLOCK))? else { return Ok(None) };
            let is_full = self.task.checksums.described > 0 && self.next_piece_record().is_none();
            if is_full || self.task.checksums.pieces >= PIECES_MAX {
                return Ok(Some(at));
            }
            let (next, weight) = match extent.mapping {
                Mapping::Data(_) if extent.first().0 * BLOCK > at => (extent.first().0 * BLOCK, 0),
                Mapping::Data(data) => {
                    let bytes = at - at % unit.bytes()..end;
                    let piece = self.map_piece((op.ino, inode), unit, bytes)?;
                    let record = self.describe_piece(op, &piece, data.is_cloned)?;
                    let weight = self.pass_piece(op, inode, &piece)?;
                    if let Some((record, place)) = record.zip(self.next_piece_record()) {
                        place.copy_from_slice(record.as_bytes());
                        self.task.checksums.described += 1;
                    }
                    (piece.bytes.end, weight)
                }
                Mapping::Reserved(..) | Mapping::Offline | Mapping::OfflineReserved(_) => {
                    ((extent.last.0 + 1) * BLOCK, 1)
                }
            };
            self.task.at = Some(next);
            self.task.checksums.pieces += weight;
        }
    }

    /// Does the operation's work on a piece, and counts it. Returns its weight.
    fn pass_piece(
        &mut self,
        op: &ChecksumOp,
        inode: &mut Inode,
        piece: &Piece,
    ) -> Result<u32, Stop> {
        if let Some((index, item)) = self.item_to_fold(op.ino, piece)? {
            if op.writes() {
                let folded = self.fold(op.ino, index, item);
                if matches!(folded, Err(Stop::Wait(Wait::Again))) {
                    self.task.checksums.pieces += FOLD_WEIGHT;
                }
                folded?;
            }
            self.checksum_record().flags |= CHECKSUMS_UNFOLDED;
        }

        let (added, weight) = if op.action == ChecksumAction::Verify && piece.protected > 0 {
            let corrupt = self.verify_piece((op.ino, inode), piece)?;
            let record = self.checksum_record();
            (record.corrupt_from, record.corrupt) = (piece.bytes.start.into(), corrupt);
            (0, PIECES_MAX)
        } else if op.writes() && piece.unprotected > 0 {
            self.fill_piece(op.ino, inode, piece)?;
            (piece.unprotected, ADDED_WEIGHT)
        } else {
            (0, 1)
        };
        let record = self.checksum_record();
        record.protected += piece.protected + added;
        record.unprotected += piece.unprotected - added;
        record.added += added;
        Ok(weight)
    }

    /// Waits until what the mount has written to the file is on the device.
    pub(super) fn await_own_writes(&mut self, ino: Ino, inode: &mut Inode) -> Result<(), Stop> {
        mutant!(AddedBeforeSync => self.task.sync = Some(0));
        if self.task.sync.is_none() {
            // An aborted write can be in write-behind although no item is dirty.
            self.change_checksum_state(ino, inode, inode.checksums)?;
        }
        self.await_sync()
    }

    fn fill_piece(&mut self, ino: Ino, inode: &mut Inode, piece: &Piece) -> Result<(), Stop> {
        self.await_own_writes(ino, inode)?;
        self.read_until_confirmed((ino, inode), piece)?;
        let (first, sums) =
            (FileBlock(piece.bytes.start / BLOCK), self.task.checksums.sums.clone());
        self.fs.changes.clear();
        self.put_checksums(ino, &piece.unit.touched(&piece.bytes), true, |number, stored| {
            stored.or_else(|| {
                (piece.data_bytes(number) > 0).then(|| piece.unit.combine(number, first, &sums))
            })
        })?;
        self.apply_invisible(Effect::Grows)
    }

    /// Reads a piece until two reads in a row agree. Nothing else can tell a wrong read here.
    pub(super) fn read_until_confirmed(
        &mut self,
        file: (Ino, &Inode),
        piece: &Piece,
    ) -> Result<(), Stop> {
        loop {
            self.read_piece(file, piece)?;
            mutant!(AddedFromOneRead => return Ok(()));
            if self.is_read_confirmed(piece)? {
                return Ok(());
            }
        }
    }

    /// Whether the last read of a piece agrees with the one before. If not, the task forgets it.
    pub(super) fn is_read_confirmed(&mut self, piece: &Piece) -> Result<bool, Stop> {
        let state = &mut self.task.checksums;
        let digest = crc32c::update(0, state.sums.as_bytes());
        let before = state.reading.filter(|reading| reading.at == piece.bytes.start);
        if before.is_some_and(|reading| reading.digest == digest) {
            return Ok(true);
        }

        let reads = before.map_or(1, |reading| reading.reads + 1);
        if reads == READS_MAX {
            return Err(OpError::Io.into());
        }
        state.reading = Some(Reading { at: piece.bytes.start, reads, digest });
        state.piece_read = None;
        Ok(false)
    }
}
