//! [Clones](crate::client::op::clones): the mapping of one file's blocks into another.
//!
//! A clone claims and locks its files as a [move](super::moves) does, and also walks them a piece
//! at a time.
//!
//! # Invariants
//!
//! * One change marks a piece as cloned in the source, maps it in the target, adds its reference,
//!   and releases what it replaces. So the counts are right after any crash.
//! * The source's lock stays until that change is committed or replayed, so no other client's drop
//!   overtakes the addition. A read lock suffices for a piece that is already cloned.
//! * A piece of a snapshot is first marked in its *twin*, the live file, if that still maps it. So
//!   it stays shared when the snapshot is deleted.
//! * No block becomes shared while an evicted client may write it.
//! * No reply counts a part of a unit that the clone has neither verified nor finished.
//! * The bytes past the end of either file never become part of the target.

use super::access::may_alter;
use super::data::BLOCK;
use super::map::Change;
use super::marks::PassedPiece;
use super::pools::EXTENT_BLOCKS_MAX;
use super::pools::admission::Effect;
use super::{OpAttempt, Stop, Wait};
use crate::client::op::clones::{COPY_BYTES_MIN, CloneMode, CloneOp};
use crate::client::op::{OpError, Reply};
use crate::format::Ino;
use crate::format::checksums::Unit;
use crate::format::extent::Extent;
use crate::format::item::{FILE_BYTES_MAX, Inode, Mapping, Written};
use crate::lock::Mode;
use crate::mutant;

/// The work of changing a piece, where that of comparing one is 1.
const CHANGE_WORK: u32 = 15;
/// The work after which a bounded clone ends: that of 1,024 changed pieces.
const WORK_MAX: u32 = 1024 * (CHANGE_WORK + 1);
/// A multiple of every unit of checksums.
const UNIT_BYTES: u64 = Unit::Large.bytes();

/// The progress of a clone.
#[derive(Debug, Default)]
pub(super) struct CloneTask {
    /// The bytes that the target has.
    done: u64,
    work: u32,
    /// The target is ready for the next piece, since the claims were taken.
    is_prepared: bool,
    /// A piece was not cloned before, so the source needs a write lock.
    writes_source: bool,
    /// The last piece has ended within a unit of the source. The target lacks that checksum so far.
    is_within_unit: bool,
}

/// Blocks over which neither file's mapping changes.
#[derive(Debug, Clone, Copy)]
struct Piece {
    blocks: u64,
    /// The source's data; `None` if it reads as zeros.
    data: Option<Written>,
    /// The target maps that already.
    is_same: bool,
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn clone_range(&mut self, op: &CloneOp) -> Result<Reply, Stop> {
        self.check_handle(op.ino, op.handle)?;
        match op.mode {
            CloneMode::Copy(handle) => self.check_handle(op.source, handle)?,
            CloneMode::Step | CloneMode::Whole if self.is_root() => {}
            CloneMode::Step | CloneMode::Whole => return Err(OpError::NotPermitted.into()),
        }
        if !self.cx.has_clones {
            return Err(OpError::NotSupported.into());
        }
        let result = self.clone_pieces(op);
        let done = self.task.cloning().done;
        if op.mode == CloneMode::Whole {
            // It can begin again at any time, so it gives way to a signal and to a freeze.
            self.task.changed = result.is_ok();
        }
        // A copy has not verified a unit that it leaves unfinished, so its caller copies that.
        let excess = if matches!(op.mode, CloneMode::Copy(_)) { done % UNIT_BYTES } else { 0 };
        let is_within_unit = self.task.cloning().is_within_unit;
        mutant!(StepCountsUnfinishedUnit => let is_within_unit = false);
        match (result, op.mode) {
            (Ok(()), _) => Ok(Reply::Offset(done)),
            (Err(stop), CloneMode::Whole) => Err(stop),
            (Err(stop), CloneMode::Step) if is_within_unit => {
                // These waits may never end. It can begin again, so it gives way during them.
                self.task.changed &= !matches!(stop, Stop::Wait(Wait::Fence | Wait::Relocation));
                Err(stop)
            }
            (Err(Stop::Fail(_) | Stop::Wait(Wait::Fence | Wait::Relocation)), _)
                if done > excess =>
            {
                Ok(Reply::Offset(done - excess))
            }
            (
                Err(
                    Stop::Fail(OpError::Invalid | OpError::NoData | OpError::NoSpace)
                    | Stop::Wait(Wait::Fence),
                ),
                CloneMode::Copy(_),
            ) => Err(OpError::NotSupported.into()),
            (Err(Stop::Fail(_)), _) if excess > 0 => Err(OpError::NotSupported.into()),
            (Err(stop), _) => Err(stop),
        }
    }

    fn clone_pieces(&mut self, op: &CloneOp) -> Result<(), Stop> {
        if !(op.from | op.to).is_multiple_of(BLOCK) {
            return Err(OpError::Invalid.into());
        }
        if self.task.claim.is_none() {
            let state = self.task.cloning();
            state.is_prepared = false;
            state.done = if op.mode == CloneMode::Whole { 0 } else { state.done };
        }
        let mode = if self.task.cloning().writes_source { Mode::Write } else { Mode::Read };
        let twin = self.twin(op.source)?;
        self.lock_both(op.source, (twin, mode), op.ino)?;
        let (out, mut into) = (self.file(op.source)?, self.end_truncation(op.ino)?);
        let len = length(op, &out, &into)?;
        self.refuse_withheld(op.source, op.from..op.from + len)?;
        // A restore from a snapshot shares at any size, since the blocks are shared already.
        let prefers_copy = match twin == op.source {
            true => out.size < COPY_BYTES_MIN,
            false => self.find_inode(twin)?.is_some_and(|twin| twin.allocated),
        };
        if prefers_copy && matches!(op.mode, CloneMode::Copy(_)) {
            return Err(OpError::NotSupported.into());
        }
        self.await_fence(op.ino)?;
        if twin == op.source {
            self.await_unexposed(op.source, &(op.from..op.from + len))?;
        }
        if op.to > into.size && self.task.is_at_start() {
            self.await_stable_edges(op.ino, &(into.size..op.to))?;
        }
        while let CloneTask { done, work, .. } = *self.task.cloning()
            && done < len
        {
            // The next call begins at a unit of checksums.
            let is_last = work >= WORK_MAX && op.mode != CloneMode::Whole;
            let next_unit = (op.from + done + 1).next_multiple_of(UNIT_BYTES) - op.from;
            mutant!(StepEndsWithinUnit => let next_unit = (done + 1).next_multiple_of(UNIT_BYTES));
            let end = if is_last { len.min(next_unit) } else { len };

            let rest = CloneOp { from: op.from + done, to: op.to + done, len: end - done, ..*op };
            let bytes = self.clone_piece(&rest, op.to + len, &out, &mut into)?;
            let state = self.task.cloning();
            (state.done, state.work) = (done + bytes, state.work.saturating_add(1));
            let unit_bytes = out.checksums.active_unit().map_or(BLOCK, Unit::bytes);
            state.is_within_unit = !(op.from + state.done).is_multiple_of(unit_bytes);
            if state.done == end {
                break;
            }
        }
        Ok(())
    }

    /// Clones the first piece of a range that lies in the source. Returns its bytes. The caller
    /// wants the target replaced up to `replaced_end`, if need be in further calls.
    fn clone_piece(
        &mut self,
        op: &CloneOp,
        replaced_end: u64,
        out: &Inode,
        into: &mut Inode,
    ) -> Result<u64, Stop> {
        let (from, to) = (op.from / BLOCK, op.to / BLOCK);
        let most = op.len.div_ceil(BLOCK).min(EXTENT_BLOCKS_MAX);
        let mut piece = self.compare((op.source, from), (op.ino, to), most)?;
        if let Some(data) = piece.data.filter(|data| !data.is_cloned) {
            match self.twin(op.source)? {
                twin if twin == op.source => self.prepare_source(op, twin)?,
                twin => {
                    piece.blocks = self.mark_twin(op, twin, data, piece.blocks)?;
                    piece.data = Some(Written { is_cloned: true, ..data });
                }
            }
        }
        if !self.task.cloning().is_prepared {
            self.prepare_target(op, out, into)?;
        }
        piece.blocks = self.limit_by_checksums((op.source, out, from), piece.blocks)?;
        piece.blocks = self.limit_by_checksums((op.ino, into, to), piece.blocks)?;
        self.verify_unless_kept([(op.source, out, from), (op.ino, into, to)], piece.blocks)?;
        let end = op.to + op.len.min(piece.blocks * BLOCK);
        self.pass_on_doubts(&PassedPiece {
            source: (op.source, out),
            target: (op.ino, into),
            from: op.from,
            to: op.to,
            len: end - op.to,
            data: piece.data.map(|data| Written { is_cloned: true, ..data }),
            replaced_end,
        })?;
        // A copy sets the times even if it changes no data.
        let sets_times = matches!(op.mode, CloneMode::Copy(_)) && self.task.cloning().work == 0;
        if !piece.is_same || end > into.size || sets_times {
            if piece.data.is_some()
                && let Some(admitted) = self.admit_write(op.ino, op.to, end)?
            {
                piece.blocks = admitted.div_ceil(BLOCK) - to;
            }
            self.share_piece(op, piece, out, into)?;
            self.task.cloning().work = self.task.cloning().work.saturating_add(CHANGE_WORK);
            *into = self.file(op.ino)?;
        } else {
            // An earlier piece may have removed the checksum of a unit that ends here.
            self.fs.changes.clear();
            let (source, target) = ((op.source, out, from), (op.ino, &*into, to));
            self.put_cloned_checksums(source, target, piece.blocks, false)?;
            self.apply_invisible(Effect::Grows)?;
        }
        Ok(op.len.min(piece.blocks * BLOCK))
    }

    /// The piece that begins at these blocks of a source and a target.
    fn compare(
        &mut self,
        source: (Ino, u64),
        target: (Ino, u64),
        most: u64,
    ) -> Result<Piece, Stop> {
        let (old, blocks) = self.run_at(target.0, target.1, most)?;
        let (new, blocks) = self.run_at(source.0, source.1, blocks)?;
        let data = match new {
            Some(Mapping::Data(data)) => Some(data),
            Some(Mapping::Reserved(..)) | None => None,
            Some(Mapping::Offline | Mapping::OfflineReserved(_)) => {
                return Err(OpError::NoData.into());
            }
        };
        // A snapshot has the flag of its time.
        let cloned = data.map(|data| Mapping::Data(Written { is_cloned: true, ..data }));
        Ok(Piece { blocks, data, is_same: old == data.map(Mapping::Data) || old == cloned })
    }

    /// Whether the target is a clone of the source in this many blocks.
    pub(super) fn has_same_data(
        &mut self,
        (source, from): (Ino, u64),
        (target, to): (Ino, u64),
        blocks: u64,
    ) -> Result<bool, Stop> {
        let mut skip = 0;
        while skip < blocks {
            match self.compare((source, from + skip), (target, to + skip), blocks - skip) {
                Ok(piece) if piece.is_same => skip += piece.blocks,
                Ok(_) | Err(Stop::Fail(OpError::NoData)) => return Ok(false),
                Err(stop) => return Err(stop),
            }
        }
        Ok(true)
    }

    /// Gets the right to mark the extents of the live source, or of its twin.
    fn prepare_source(&mut self, op: &CloneOp, live: Ino) -> Result<(), Stop> {
        if !core::mem::replace(&mut self.task.cloning().writes_source, true) {
            self.lock_both(op.source, (live, Mode::Write), op.ino)?;
        }
        self.prepare_doubts_for_clone(live)?;
        mutant!(RetainedFileCloned => return Ok(()));
        self.await_fence(live)
    }

    /// Marks the first blocks of a piece as cloned if the twin maps them. Returns their number.
    fn mark_twin(
        &mut self,
        op: &CloneOp,
        twin: Ino,
        data: Written,
        most: u64,
    ) -> Result<u64, Stop> {
        mutant!(TwinNotFlagged => return Ok(most));
        let (mapping, blocks) = self.run_at(twin, op.from / BLOCK, most)?;
        if matches!(mapping, Some(Mapping::Data(it)) if it.at == data.at && !it.is_cloned) {
            self.prepare_source(op, twin)?;
            let marked = self.patch_run(twin, op.from / BLOCK, blocks, Change::Share)?;
            self.fs.changes.clear();
            self.put_patch(twin, &marked);
            self.apply_invisible(Effect::Grows)?;
        }
        Ok(blocks)
    }

    /// Does what precedes a write at the target's offset.
    fn prepare_target(&mut self, op: &CloneOp, out: &Inode, into: &mut Inode) -> Result<(), Stop> {
        let sides = [(op.source, out, op.from / BLOCK), (op.ino, &*into, op.to / BLOCK)];
        self.verify_divided_units(sides, op.len.div_ceil(BLOCK), into.size.max(op.to + op.len))?;
        self.drop_capabilities(op.ino)?;
        self.await_writable(op.ino, into)?;
        self.free_skipped(op.ino, into.size, op.to)?;
        self.fs.table.note_moved(op.source, op.ino);
        self.clear_tail(op.ino, into.size, op.to)?;
        *into = self.file(op.ino)?;
        self.adopt_unit(out, op.ino, into)?;
        if let CloneMode::Copy(_) = op.mode {
            self.fill_gaps_later(op.ino, into);
        }
        self.task.cloning().is_prepared = true;
        Ok(())
    }

    fn share_piece(
        &mut self,
        op: &CloneOp,
        piece: Piece,
        out: &Inode,
        into: &Inode,
    ) -> Result<(), Stop> {
        let (from, to, Piece { blocks, data, .. }) = (op.from / BLOCK, op.to / BLOCK, piece);
        let added = data.map(|data| Extent::new(data.at, blocks));
        if added.is_some_and(|added| !added.is_inside(self.cx.volume_blocks)) {
            // The leader would refuse the whole transaction.
            return Err(OpError::Io.into());
        }
        let change =
            data.map_or(Change::Free, |data| Change::Map(Written { is_cloned: true, ..data }));
        let patch = self.patch_run(op.ino, to, blocks, change)?;
        if !self.cx.blocks.has_room(patch.released() + 1) {
            return Err(Wait::Durable.into());
        }
        let size = into.size.max(op.to + op.len.min(blocks * BLOCK));
        let mut new = self.with_new_data(Inode { size, ..*into });
        self.clear_setid(&mut new)?;
        self.plan_patch(op.ino, into, new, &patch, true)?;
        let is_new = data.is_some_and(|data| !data.is_cloned);
        mutant!(SourceNotFlagged => let is_new = false);
        if is_new {
            let marked = self.patch_run(op.source, from, blocks, Change::Share)?;
            self.put_patch(op.source, &marked);
        }
        self.put_cloned_checksums((op.source, out, from), (op.ino, &new, to), blocks, true)?;
        self.apply_as(Some(Effect::Grows))?;

        if let Some(added) = added {
            let continues = patch.new.iter().any(|it| it.first().0 < to && to <= it.last.0);
            self.cx.blocks.references.add(added, continues);
        }
        self.cx.blocks.release(&patch);
        // A copy of these blocks may be older than the source's lock, yet newer than the target's.
        if data.is_some() {
            self.invalidate_copies_of(op.ino);
        }
        mutant!(SourceLockClean => return Ok(()));
        self.cx.locks.keep_until_durable(&self.cx.locks.lock_of(op.source), self.cx.seq);
        Ok(())
    }
}

/// Checks a clone against its files, and returns the bytes that it can have.
fn length(op: &CloneOp, out: &Inode, into: &Inode) -> Result<u64, Stop> {
    may_alter(into)?;
    let len = op.len.min(out.size.saturating_sub(op.from));
    let end = op.to.checked_add(len).filter(|end| *end <= FILE_BYTES_MAX);
    let end = end.ok_or(OpError::FileTooBig)?;
    // The rest of the source's last block is undefined.
    let ends_both = op.from + len == out.size && end >= into.size;
    mutant!(ClonedTailShown => let ends_both = true);
    let unit = out.checksums.active_unit().filter(|_| matches!(op.mode, CloneMode::Copy(_)));
    let excess = if ends_both { 0 } else { len % unit.map_or(BLOCK, Unit::bytes) };
    match op.mode {
        _ if into.is_offline() => Err(OpError::NoData.into()),
        CloneMode::Copy(_) if !suits_copy(op, out, into) => Err(OpError::NotSupported.into()),
        CloneMode::Whole if into.size > end => Err(OpError::Range.into()),
        mode if excess > 0 && (len == excess || mode == CloneMode::Whole) => {
            Err(OpError::Invalid.into())
        }
        CloneMode::Copy(_) | CloneMode::Step | CloneMode::Whole => Ok(len - excess),
    }
}

/// Whether a copy may share the blocks. It must not void a reservation. Nor does it verify the
/// data, so the target must get every checksum.
fn suits_copy(op: &CloneOp, out: &Inode, into: &Inode) -> bool {
    let adopts_unit = into.online_blocks == 0 && !into.checksums.is_excluded;
    let keeps_checksums = out.checksums.active_unit().is_none_or(|unit| {
        (adopts_unit || into.checksums.active_unit() == Some(unit))
            && (op.from | op.to).is_multiple_of(unit.bytes())
    });
    mutant!(CopyLosesChecksums => let keeps_checksums = true);
    !out.allocated && !into.allocated && keeps_checksums
}
