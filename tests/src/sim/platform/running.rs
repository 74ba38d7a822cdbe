//! A request in progress, and the block I/O of its transfer.

use super::Call;
use crate::check::bad_disk::WrongByte;
use outrider_core::client::op::{
    BlockCopy, Direction, IoRange, Op, OpError, Place, Reply, Resume, Transfer, WriteAt,
};
use outrider_core::lock::client::epochs::Epochs;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, IoError};
use std::collections::VecDeque;
use std::ops::Range;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// I/O to all or part of one block.
#[derive(Debug, Clone)]
pub(super) struct BlockIo {
    /// `None` for a hole.
    pub(super) blkno: Option<BlockNo>,
    /// The offset of the block in its file.
    pub(super) at: u64,
    pub(super) within: Range<usize>,
    /// The block that has its other bytes, if the write is redirected.
    pub(super) from: Option<BlockNo>,
    pub(super) fresh: bool,
    /// It zeroes, or [extends](Transfer::extends) the file.
    pub(super) extends: bool,
    pub(super) direction: Direction,
    pub(super) epochs: Option<Epochs>,
}

impl BlockIo {
    /// The block that it reads.
    pub(super) fn source(&self) -> BlockNo {
        self.from.or(self.blkno).expect("a hole is not read")
    }

    /// Whether it is a write that needs no old contents.
    pub(super) fn replaces_block(&self) -> bool {
        !self.direction.reads() && (self.fresh || self.within.len() == BLOCK_BYTES)
    }
}

/// A request in progress.
pub(super) struct Running {
    pub(super) call: Call,
    /// Bytes written so far.
    moved: usize,
    /// Bytes read so far, from this offset on.
    pub(super) read: Vec<u8>,
    read_from: u64,
    /// The file offsets of those that were read wrong. Only their sums show it.
    pub(super) wrong: Vec<(u64, WrongByte)>,
    /// The transfer in progress or the last one, and the bytes written before it.
    transfer: Option<(Transfer, usize)>,
    pub(super) block_ios: VecDeque<BlockIo>,
    /// The result so far of the transfer in progress, if any.
    pub(super) transfer_result: Option<Result<(), IoError>>,
    /// The blocks that are ready, if that transfer is for write-behind.
    pub(super) deferred: Option<Vec<(BlockIo, Box<Block>)>>,
    /// The old contents of the first block I/O have been refused once.
    pub(super) has_refused: bool,
    /// It has one of the buffers for reads.
    pub(super) has_buffer: bool,
    /// The request has block I/O in flight.
    pub(super) io_in_flight: bool,
    /// It is a page read, and the front end has yet to learn that a transfer has begun.
    pub(super) has_begun_page_read: bool,
}

impl Running {
    pub(super) fn new(call: Call) -> Running {
        Running {
            call,
            moved: 0,
            read: Vec::new(),
            read_from: 0,
            wrong: Vec::new(),
            transfer: None,
            block_ios: VecDeque::new(),
            transfer_result: None,
            deferred: None,
            has_refused: false,
            has_buffer: false,
            io_in_flight: false,
            has_begun_page_read: false,
        }
    }

    /// The transfer in progress, or the last one.
    pub(super) fn transfer(&self) -> Option<&Transfer> {
        self.transfer.as_ref().map(|(transfer, _)| transfer)
    }

    pub(super) fn begin_transfer(&mut self, transfer: Transfer, is_deferred: bool) {
        let first = transfer.ranges[0].at;
        if !matches!(self.call.op, Op::Read { at, .. } | Op::ReadPages { at, .. } if at < first) {
            self.read_from = first;
        }
        // The core may repeat a part of the read.
        self.read.truncate((first - self.read_from) as usize);
        self.wrong.retain(|(at, _)| (self.read_from..first).contains(at));
        // A write-back may leave out its first bytes.
        if let Op::Write { at: WriteAt::Mapped(at), .. } = self.call.op
            && transfer.direction == Direction::Write
        {
            self.moved = (first - at) as usize;
        }

        self.has_begun_page_read = matches!(self.call.op, Op::ReadPages { .. });
        self.block_ios = pieces(&transfer);
        self.transfer_result = Some(Ok(()));
        self.deferred = is_deferred.then(Vec::new);
        self.transfer = Some((transfer, self.moved));
    }

    /// Puts the next bytes of a write into a block.
    pub(super) fn fill(&self, block: &mut Block) {
        let block_io = self.block_ios.front().expect("a block I/O is pending");
        let target = &mut block.0[block_io.within.clone()];
        match block_io.direction {
            Direction::Zero => target.fill(0),
            _ => target.copy_from_slice(&self.call.data[self.moved..][..target.len()]),
        }
    }

    /// Ends the first block I/O, and returns it.
    pub(super) fn advance(&mut self) -> BlockIo {
        let block_io = self.block_ios.pop_front().expect("a block I/O is pending");
        if block_io.direction == Direction::Write {
            self.moved += block_io.within.len();
        }
        if let Some((transfer, _)) = self.transfer.as_mut().filter(|_| self.deferred.is_none()) {
            transfer.may_have_begun = true;
        }
        self.has_refused = false;
        block_io
    }

    pub(super) fn end_transfer(&mut self, result: Result<(), IoError>) -> Resume {
        let (transfer, moved) = self.transfer.as_ref().expect("it has begun");
        self.block_ios.clear();
        self.transfer_result = None;
        self.has_buffer &= transfer.direction == Direction::Read;
        if result.is_err() {
            // The core may repeat it.
            self.moved = *moved;
        }
        if result.is_err() || transfer.sums.is_none() {
            return Resume::Transferred(result);
        }

        let sums = if transfer.direction.reads() {
            let mut seen = self.read.clone();
            self.wrong.iter().for_each(|(at, _)| seen[(at - self.read_from) as usize] ^= 1);
            transfer.sum(self.read_from, &seen)
        } else {
            transfer.sum(self.read_from, &self.call.data[*moved..])
        };
        Resume::Summed(sums.expect("all data was transferred"))
    }

    /// The bytes of device blocks that a read has yet to fetch, without the margins of its units.
    pub(super) fn bytes_being_read(&self) -> impl Iterator<Item = (BlockNo, Range<usize>)> {
        let wanted = match (&self.call.op, self.transfer()) {
            (Op::Read { at, len, .. } | Op::ReadPages { at, len, .. }, Some(transfer)) => {
                *at..transfer.file_bytes.min(at.saturating_add(u64::from(*len)))
            }
            _ => 0..0,
        };
        self.block_ios.iter().filter_map(move |block_io| {
            let offset = |at: u64| at.saturating_sub(block_io.at).min(BLOCK) as usize;
            let bytes = offset(wanted.start)..offset(wanted.end);
            block_io.blkno.filter(|_| !block_io.fresh && !bytes.is_empty()).zip(Some(bytes))
        })
    }

    /// The bytes that a read returns, without the margins of its units.
    pub(super) fn data_read(&self, result: &Result<Reply, OpError>) -> Vec<u8> {
        match (&self.call.op, result) {
            (Op::Read { at, .. } | Op::ReadPages { at, .. }, Ok(Reply::Count(count @ 1..))) => {
                self.read[(at - self.read_from) as usize..][..*count as usize].to_vec()
            }
            _ => Vec::new(),
        }
    }
}

/// Splits a transfer into per-block I/Os.
fn pieces(transfer: &Transfer) -> VecDeque<BlockIo> {
    let mut pieces = VecDeque::new();
    for &IoRange { at, len, place } in &transfer.ranges {
        let end = at + u64::from(len);
        let mut from = at;
        while from < end {
            let start = (from % BLOCK) as usize;
            let count = (BLOCK_BYTES - start).min((end - from) as usize);
            let index = from / BLOCK - at / BLOCK;
            let blkno = match place {
                Place::Hole => None,
                Place::Blocks(first) | Place::Unwritten(first) => Some(first.plus(index)),
            };
            pieces.push_back(BlockIo {
                blkno,
                at: from - start as u64,
                within: start..start + count,
                from: transfer.copy.map(|BlockCopy { from, .. }| from.plus(index)),
                fresh: matches!(place, Place::Unwritten(_)),
                extends: transfer.extends || transfer.direction == Direction::Zero,
                direction: transfer.direction,
                epochs: transfer.epochs,
            });
            from += count as u64;
        }
    }
    pieces
}
