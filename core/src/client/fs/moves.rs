//! Moving device blocks from one file to another: stage and move.
//!
//! Both walk their range twice, a *piece* at a time: the blocks over which neither file's mapping
//! changes. The first walk only finds what is invalid, and the second moves.
//!
//! # Invariants
//!
//! * A piece leaves the source and enters the target in one change, with both inodes and their
//!   usage. So each block has one owner after any crash.
//! * A task has both claims or neither, and has none while it waits for an inode's lock: a revoke
//!   of one lock may wait for write-back of the other file. When it has lost them it begins again.
//! * Only synced data is staged, and only if no write of it can have failed.
//! * No moved block is overwritten before the move is durable, or a crash would show those bytes in
//!   the source. The target of a stage is sealed, and that of a move is [pending](super::seals).
//! * The bytes past the end of either file never become part of the target.

use super::access::may_alter;
use super::data::BLOCK;
use super::map::{Change, Patch};
use super::marks::PassedPiece;
use super::offline::{bytes_of, check_version, named};
use super::pools::EXTENT_BLOCKS_MAX;
use super::pools::admission::Effect;
use super::{OpAttempt, Stop, TransferState, Wait};
use crate::client::op::archive::ByteRange;
use crate::client::op::{Handle, OpError, Reply};
use crate::format::Ino;
use crate::format::extent::Extent;
use crate::format::item::{FILE_BYTES_MAX, Inode, Mapping, Written};
use crate::format::key::FileBlock;
use crate::lock::Mode;
use crate::mutant;

/// The blocks that a task is to move.
#[derive(Debug, Clone, Copy)]
struct Route {
    source: Ino,
    target: Ino,
    /// The first block in the source and in the target, and the length of the range.
    from: u64,
    to: u64,
    blocks: u64,
    /// For a move, the offset in the target at which the range ends. `None` for a stage.
    end: Option<u64>,
}

impl Route {
    /// The size of a target that had this size, once this many blocks of the route are done.
    fn size_after(&self, size: u64, blocks: u64) -> u64 {
        self.end.map_or(size, |end| size.max(end.min((self.to + blocks) * BLOCK)))
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn stage(
        &mut self,
        (source, handle, from): (Ino, Handle, u64),
        target: Ino,
        range: ByteRange,
        version: u64,
    ) -> Result<Reply, Stop> {
        self.check_handle(source, handle)?;
        // The target is sealed, so no evicted client can write it.
        let (out, into) = self.lock_pair(source, target)?;
        check_version(&into, version)?;
        let bytes = bytes_of(range, into.size)?;
        let len = bytes.end - bytes.start;
        let is_short = from.checked_add(len).is_none_or(|end| end > out.size);
        if !from.is_multiple_of(BLOCK) || is_short || out.is_offline() {
            return Err(OpError::Invalid.into());
        }
        may_alter(&out)?;
        self.await_fence(source)?;
        self.await_unexposed(source, &(from..from + len))?;
        let (from, to, blocks) = (from / BLOCK, bytes.start / BLOCK, len.div_ceil(BLOCK));
        let route = Route { source, target, from, to, blocks, end: None };
        self.check_route(&route)?;
        if self.task.archive().has_pieces {
            self.await_writable(source, &out)?;
            self.sync_source(handle)?;
            self.follow_route(&route)?;
        }
        Ok(Reply::Offset(self.task.archive().answer))
    }

    pub(super) fn move_blocks(
        &mut self,
        source: Ino,
        range: ByteRange,
        target: Ino,
        to: u64,
    ) -> Result<Reply, Stop> {
        let (out, into) = self.lock_pair(source, target)?;
        let bytes = bytes_of(range, out.size)?;
        let len = bytes.end - bytes.start;
        let end = to.checked_add(len).filter(|end| *end <= FILE_BYTES_MAX);
        let end = end.ok_or(OpError::FileTooBig)?;
        // The rest of the source's last block is undefined.
        if !to.is_multiple_of(BLOCK) || !len.is_multiple_of(BLOCK) && end < into.size {
            return Err(OpError::Invalid.into());
        }
        if out.is_offline() || into.is_offline() {
            return Err(OpError::NoData.into());
        }
        may_alter(&out)?;
        may_alter(&into)?;
        if len == 0 {
            return Ok(Reply::Offset(0));
        }
        self.await_fence(source)?;
        self.await_fence(target)?;
        self.await_unexposed(source, &bytes)?;
        if !self.task.archive().is_moving && self.task.is_at_start() && end > into.size {
            self.await_stable_edges(target, &(into.size..end))?;
        }
        let (from, to, blocks) = (bytes.start / BLOCK, to / BLOCK, len.div_ceil(BLOCK));
        let route = Route { source, target, from, to, blocks, end: Some(end) };
        self.check_route(&route)?;
        if self.task.archive().has_pieces || into.size < end {
            if !self.task.archive().is_moving {
                for (ino, inode) in [(source, &out), (target, &into)] {
                    self.drop_capabilities(ino)?;
                    self.await_writable(ino, inode)?;
                }
                self.fs.table.note_moved(source, target);
                let old_size = into.size;
                mutant!(MovedTailShown => let old_size = old_size.next_multiple_of(BLOCK));
                self.clear_tail(target, old_size, end)?;
                self.task.archive().is_moving = true;
            }
            self.follow_route(&route)?;
            self.extend(target, end)?;
        }
        Ok(Reply::Offset(self.task.archive().answer))
    }

    /// Claims two regular files, locks them for writing, and ends their truncations.
    fn lock_pair(&mut self, source: Ino, target: Ino) -> Result<(Inode, Inode), Stop> {
        if self.task.claim.is_none() {
            self.task.archive().rewind();
        }
        self.lock_both(source, (source, Mode::Write), target)?;
        Ok((self.end_truncation(source)?, self.end_truncation(target)?))
    }

    /// Claims and locks a target for writing, and a different source in this mode. A source in a
    /// snapshot is only read, and its twin takes its place.
    pub(super) fn lock_both(
        &mut self,
        source: Ino,
        twin: (Ino, Mode),
        target: Ino,
    ) -> Result<(), Stop> {
        if named(source)? == named(target)? {
            return Err(OpError::Invalid.into());
        }
        if self.task.claim.is_none() {
            let task = &mut *self.task;
            (task.sync, task.zeroed, task.transfer_state) = (None, None, TransferState::Idle);
        }
        let all = [twin, (target, Mode::Write), (source, Mode::Read)];
        self.claim_both(twin.0, target)
            .and_then(|()| self.lock_inodes(&all[..2 + usize::from(source != twin.0)]))
            .inspect_err(|_| self.fs.release_claims(self.cx, self.task))
    }

    fn claim_both(&mut self, one: Ino, other: Ino) -> Result<(), Stop> {
        if self.task.claim.is_some() {
            return Ok(());
        }
        if one == other {
            return self.claim(one, true);
        }
        // Begin with the one that was busy: giving up its turn would wake the next waiter, which
        // may be such a task too.
        let (first, second) =
            if self.task.pending_claim == Some(other) { (other, one) } else { (one, other) };
        self.claim(first, true)?;
        (self.task.claim, self.task.other_claim) = (None, Some(first));
        self.claim(second, true)?;
        (self.task.claim, self.task.other_claim) = (Some((other, true)), Some(one));
        Ok(())
    }

    /// Waits until the source of a stage is durable, and fails if one of its writes has failed.
    fn sync_source(&mut self, handle: Handle) -> Result<(), Stop> {
        mutant!(StageUnsynced => return Ok(()));
        self.await_sync()?;
        // The error stays, so that the stage fails again if it is repeated.
        if self.fs.table.has_write_error(handle) { Err(OpError::Io.into()) } else { Ok(()) }
    }

    /// The mapping of a block, and the number of blocks from it on, up to `most`, that continue it.
    pub(super) fn run_at(
        &mut self,
        ino: Ino,
        block: u64,
        most: u64,
    ) -> Result<(Option<Mapping>, u64), Stop> {
        Ok(match self.extent(ino, FileBlock(block))? {
            None => (None, most),
            Some(extent) if extent.first().0 > block => (None, most.min(extent.first().0 - block)),
            Some(extent) => {
                let mapping = match extent.mapping {
                    Mapping::Data(at) => Mapping::Data(at.plus(block - extent.first().0)),
                    other => other,
                };
                (Some(mapping), most.min(extent.last.0 + 1 - block))
            }
        })
    }

    /// The piece that begins `skip` blocks into a route: its device blocks if they are to move, and
    /// its length.
    fn piece(&mut self, route: &Route, skip: u64) -> Result<(Option<Written>, u64), Stop> {
        let (into, len) = self.run_at(route.target, route.to + skip, route.blocks - skip)?;
        let (out, len) = self.run_at(route.source, route.from + skip, len)?;
        let data = |mapping| if let Some(Mapping::Data(at)) = mapping { Some(at) } else { None };
        match (route.end, data(out)) {
            (None, _) if !into.is_some_and(Mapping::is_offline) => Ok((None, len)),
            (None, None) => Err(OpError::Invalid.into()),
            (Some(_), Some(_)) if data(into).is_some() => Err(OpError::Invalid.into()),
            (_, at) => Ok((at, len)),
        }
    }

    fn check_route(&mut self, route: &Route) -> Result<(), Stop> {
        let bytes = route.from * BLOCK..(route.from + route.blocks).saturating_mul(BLOCK);
        self.refuse_withheld(route.source, bytes)?;

        while self.task.archive().checked < route.blocks {
            let checked = self.task.archive().checked;
            let (at, len) = self.piece(route, checked)?;
            self.task.archive().has_pieces |= at.is_some();
            self.task.archive().checked += len;
        }
        Ok(())
    }

    fn follow_route(&mut self, route: &Route) -> Result<(), Stop> {
        while self.task.archive().done < route.blocks {
            let skip = self.task.archive().done;
            let (at, mut len) = self.piece(route, skip)?;
            if let Some(at) = at {
                let (source, target) =
                    ((route.source, route.from + skip), (route.target, route.to + skip));
                len = self.prepare_moved_checksums(source, target, len.min(EXTENT_BLOCKS_MAX))?;
                self.verify_piece_of_route(route, skip, len)?;
                self.move_piece(route, skip, at, len)?;
                self.task.archive().answer += len;
            }
            self.task.archive().done += len;
        }
        Ok(())
    }

    /// Verifies the units that lose their checksums when this piece moves.
    fn verify_piece_of_route(&mut self, route: &Route, skip: u64, len: u64) -> Result<(), Stop> {
        mutant!(StageUnverified if route.end.is_none() => return Ok(()));
        let out = self.archived_file(route.source)?;
        let into = self.archived_file(route.target)?;
        let sides =
            [(route.source, &out, route.from + skip), (route.target, &into, route.to + skip)];

        self.verify_unless_kept(sides, len)?;
        self.verify_divided_units(sides, len, route.size_after(into.size, skip + len))
    }

    /// Plans a change of blocks that lie in one extent or one hole.
    pub(super) fn patch_run(
        &mut self,
        ino: Ino,
        first: u64,
        len: u64,
        change: Change,
    ) -> Result<Patch, Stop> {
        let (first, last) = (FileBlock(first), FileBlock(first + len - 1));
        let (old, _) = self.extents_near(ino, first, last)?;
        self.plan((ino, &old), first, last, change)
    }

    fn move_piece(&mut self, route: &Route, skip: u64, at: Written, len: u64) -> Result<(), Stop> {
        let Route { source, target, .. } = *route;
        let (out, into) = (self.archived_file(source)?, self.archived_file(target)?);

        // A snapshot maps them in another file, so a clone out of it would not find this extent.
        let moved = Written { is_cloned: at.is_shared(self.cx.horizon), ..at };
        mutant!(MoveNotFlagged => let moved = at);
        mutant!(MoveResetsBirth => let moved = Written { birth: self.cx.horizon, ..moved });

        self.pass_on_doubts(&PassedPiece {
            source: (source, &out),
            target: (target, &into),
            from: (route.from + skip) * BLOCK,
            to: (route.to + skip) * BLOCK,
            len: len * BLOCK,
            data: Some(moved),
            replaced_end: (route.to + skip + len) * BLOCK,
        })?;

        let taken = self.patch_run(source, route.from + skip, len, Change::Free)?;
        mutant!(MovedBlocksStayInSource =>
            let taken = self.patch_run(source, route.from + skip, len, Change::Map(at))?
        );
        let given = self.patch_run(target, route.to + skip, len, Change::Map(moved))?;
        let new_out = self.with_new_data(self.patched(&out, out, &taken)?);
        let mut new_into = self.patched(&into, into, &given)?;
        if route.end.is_some() {
            new_into = self.with_new_data(new_into);
            new_into.size = route.size_after(into.size, skip + len);
        }
        if !self.cx.blocks.has_room(given.released() + 2 * usize::from(taken.cuts_shared)) {
            return Err(Wait::Durable.into());
        }
        self.lock_indices(&[(Some(&out), true), (Some(&into), route.end.is_some())])?;
        self.fs.changes.clear();
        self.put_patch(source, &taken);
        self.put_patch(target, &given);
        self.rewrite_inode(source, &out, new_out, true);
        self.rewrite_inode(target, &into, new_into, route.end.is_some());
        let is_move = route.end.is_some();
        mutant!(MovedBlockWrittenEarly => let is_move = false);
        if is_move {
            self.fs.changes.make_pending(target);
        }
        let (from, to) = (route.from + skip, route.to + skip);
        self.put_moved_checksums((source, &out, from), (target, &new_into, to), len)?;
        let splits = taken.cuts_shared
            || taken.new.len() + given.new.len() > taken.old.len() + given.old.len();
        self.apply_as(Some(if splits { Effect::Converts } else { Effect::Frees }))?;
        self.cx.blocks.release(&given);
        if taken.cuts_shared {
            // The counts stay, but the leader's records now end where the extents do.
            self.cx.blocks.references.add(Extent::new(at.at, len), false);
            self.cx.blocks.release(&taken);
        }
        mutant!(AheadOutlivesMove => return Ok(()));
        // A copy of these blocks may be older than the source's lock, yet newer than the target's.
        self.invalidate_copies_of(target);
        Ok(())
    }

    /// Grows the target of a move over a hole at the end of the range.
    fn extend(&mut self, ino: Ino, size: u64) -> Result<(), Stop> {
        let inode = self.archived_file(ino)?;
        if inode.size >= size {
            return Ok(());
        }
        self.lock_indices(&[(Some(&inode), true)])?;
        self.fs.changes.clear();
        self.rewrite_inode(ino, &inode, self.with_new_data(Inode { size, ..inode }), true);
        self.apply()
    }
}
