//! The shared device as a file or block device.
//!
//! ```text
//!   submit --> [ asked ] -- start_and_await --> reads ----> ring ---------> poll
//!                  |               |                          | failed        ^
//!                  |               '----------> the rest --.  v               |
//!                  '------- start -----------------------> threads -----------'
//! ```
//!
//! # Invariants
//!
//! * Every request that was taken, and started, completes exactly once; its buffer is with the
//!   request, then with one thread or the kernel, then with the completion.
//! * Reads of neighbouring blocks that wait at the same time go in one transfer, and so do writes.
//! * A flush covers every write that had *completed* before the flush was submitted: nothing is
//!   ordered between requests in flight, as the hal promises nothing there. Those that only count
//!   as completed are waited for: see [`behind`](crate::platform::write_behind).
//! * All users of a device on one host transfer the same way, directly or through the page cache:
//!   mixed, they would not see each other's writes. Direct is tried first, and what can't do it
//!   (some file systems) can't for any user.
//! * **A thread waits in each write.** That a process has ended is proof that it writes no more: to
//!   who takes its [slot](crate::sys::host::SlotLock), to its watchdog, to an operator.
//!   A process outlasts the calls of its threads, but not what it has submitted through io_uring.
//!   So only reads go there.
//!
//! What this module deliberately doesn't know: what the blocks hold.

use crate::platform::wait::Bell;
use crate::platform::write_behind::Behind;
use neighbours::{Requests, take_neighbours};
use outrider_hal::{BLOCK_BYTES, BlockDevice, BlockOp, BlockRequest, Completion, IoError};
use ring::Ring;
use rustix::fs::OFlags;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use threads::Threads;

mod neighbours;
mod ring;
mod threads;

pub(crate) use ring::open_ring;

/// Requests that may be queued or running.
const QUEUE: usize = 256;

/// How a device is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Writes are refused.
    ReadOnly,
    /// Reads and writes.
    ReadWrite,
}

/// An open file or block device. What is submitted waits for its neighbours until it is
/// [started](Self::start).
pub struct FileDevice {
    blocks: u64,
    bell: Bell,
    /// What others have still to write.
    behind: Arc<Behind>,
    /// Submitted, and not started.
    asked: Requests,
    ring: Option<Ring>,
    threads: Threads,
    ready: VecDeque<Completion<'static>>,
    /// Requests that were taken and not given back.
    taken: usize,
}

/// Opens a file for block transfers, directly where its file system can.
pub fn open_file(path: &Path, access: Access) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(access == Access::ReadWrite);
    let direct = options.clone().custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path);
    match direct {
        Err(error) if error.kind() == ErrorKind::InvalidInput => options.open(path),
        opened => opened,
    }
}

/// Size of an open file or block device in whole blocks.
pub fn count_blocks(mut file: &File) -> io::Result<u64> {
    Ok(file.seek(SeekFrom::End(0))? / BLOCK_BYTES as u64)
}

impl FileDevice {
    /// Opens the device. The bell rings when there are completions.
    pub fn open(path: &Path, access: Access, bell: Bell) -> io::Result<FileDevice> {
        FileDevice::open_behind(path, access, bell, Arc::default())
    }

    /// The same, for who has file data written by others, of which some may be behind.
    pub fn open_behind(
        path: &Path,
        access: Access,
        bell: Bell,
        behind: Arc<Behind>,
    ) -> io::Result<FileDevice> {
        let file = Arc::new(open_file(path, access)?);
        let blocks = count_blocks(&file)?;
        let ring = Ring::new(Arc::clone(&file), blocks);
        let threads = Threads::new(file, bell.clone(), Arc::clone(&behind))?;
        let (asked, ready) = (Requests::new(), VecDeque::new());
        Ok(FileDevice { blocks, bell, behind, asked, ring, threads, ready, taken: 0 })
    }

    /// Has a thread that has made a transfer call this instead of ringing the bell. What it starts
    /// meanwhile it transfers itself: a row of writes and flushes wakes nobody else.
    pub fn follow_with(&self, follow: impl Fn() + Send + Sync + 'static) {
        self.threads.follow_with(Box::new(follow));
    }

    /// What to sleep on beside the bell, if reads go through io_uring.
    #[must_use]
    pub fn readiness(&self) -> Option<Arc<OwnedFd>> {
        self.ring.as_ref().map(Ring::readiness)
    }

    /// Starts what was submitted.
    pub fn start(&mut self) {
        self.threads.start(&mut self.asked);
    }

    /// The same, for the thread that sleeps on [`readiness`](Self::readiness) and waits for nothing
    /// else: the kernel ends a read in the thread that has submitted it, when that can be woken.
    pub fn start_and_await(&mut self) {
        if let Some(ring) = &mut self.ring {
            let is_free = |request: &BlockRequest<'_>| match request.op {
                BlockOp::Read(blkno, _) => !self.behind.has_block(blkno),
                BlockOp::Write(..) | BlockOp::Flush => false,
            };
            let mut reads;
            (reads, self.asked) = self.asked.drain(..).partition(is_free);
            while let Some(neighbours) = take_neighbours(&mut reads, self.threads.joins()) {
                ring.read(neighbours);
            }
            if !ring.submit() {
                self.bell.ring();
            }
        }
        self.start();
    }
}

impl BlockDevice<'static> for FileDevice {
    fn blocks(&self) -> u64 {
        self.blocks
    }

    fn submit(&mut self, request: BlockRequest<'static>) -> Result<(), BlockRequest<'static>> {
        if self.taken >= QUEUE {
            return Err(request);
        }
        self.taken += 1;
        if is_inside(&request.op, self.blocks) {
            self.asked.push_back(request);
        } else {
            let BlockRequest { tag, op } = request;
            self.ready.push_back(Completion { tag, op, result: Err(IoError::OutOfRange) });
            self.bell.ring();
        }
        Ok(())
    }

    fn poll(&mut self) -> Option<Completion<'static>> {
        if self.ready.is_empty() {
            self.threads.take_completed(&mut self.ready);
            while let Some(read) = self.ring.as_mut().and_then(Ring::poll) {
                let done = |BlockRequest { tag, op }| Completion { tag, op, result: Ok(()) };
                match read {
                    Ok(requests) => self.ready.extend(requests.into_iter().map(done)),
                    // They find out whose error it is, if it is the device's at all.
                    Err(mut requests) => self.threads.start(&mut requests),
                }
            }
        }
        let completion = self.ready.pop_front()?;
        self.taken -= 1;
        Some(completion)
    }
}

fn is_inside(op: &BlockOp<'_>, blocks: u64) -> bool {
    match op {
        BlockOp::Read(blkno, _) | BlockOp::Write(blkno, _) => blkno.0 < blocks,
        BlockOp::Flush => true,
    }
}

/// What to call an error of a transfer.
pub(crate) fn transfer_error(error: &io::Error) -> IoError {
    match error.kind() {
        ErrorKind::UnexpectedEof => IoError::OutOfRange,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => IoError::Unsupported,
        _ if error.raw_os_error() == Some(rustix::io::Errno::BADF.raw_os_error()) => {
            IoError::Unsupported
        }
        _ => IoError::Device,
    }
}

#[cfg(test)]
mod tests {
    use super::neighbours::{Requests, TOGETHER, place, take_neighbours};
    use super::{Access, FileDevice};
    use crate::platform::wait::{Bell, wait};
    use outrider_hal::{
        Block, BlockDevice, BlockNo, BlockOp, BlockRequest, Completion, Instant, IoError, Tag,
    };
    use std::os::fd::AsFd;

    const BLOCKS: u64 = 64;

    struct Rig {
        device: FileDevice,
        bell: Bell,
        dir: tempfile::TempDir,
    }

    fn rig(access: Access) -> Rig {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        std::fs::File::create(&path).unwrap().set_len(BLOCKS * 4096 + 100).unwrap();
        let bell = Bell::new().unwrap();
        Rig { device: FileDevice::open(&path, access, bell.clone()).unwrap(), bell, dir }
    }

    impl Rig {
        fn submit(&mut self, tag: u64, op: BlockOp<'static>) {
            self.device.submit(BlockRequest { tag: Tag(tag), op }).unwrap();
        }

        fn next(&mut self) -> Completion<'static> {
            let ring = self.device.readiness();
            self.device.start_and_await();
            loop {
                if let Some(completion) = self.device.poll() {
                    return completion;
                }
                let until = Instant(10_000_000_000);
                wait(
                    &self.bell,
                    ring.as_ref().map(AsFd::as_fd).as_slice(),
                    Instant(0),
                    Some(until),
                )
                .unwrap();
            }
        }
    }

    fn block(byte: u8) -> &'static mut Block {
        Box::leak(Box::new(Block([byte; 4096])))
    }

    #[test]
    fn what_was_written_is_read_with_many_in_flight() {
        write_and_read(rig(Access::ReadWrite));
    }

    #[test]
    fn so_it_is_where_there_is_no_ring() {
        let mut rig = rig(Access::ReadWrite);
        rig.device.ring = None;
        write_and_read(rig);
    }

    fn write_and_read(mut rig: Rig) {
        assert_eq!(rig.device.blocks(), BLOCKS);
        for index in 0..BLOCKS {
            rig.submit(index, BlockOp::Write(BlockNo(index), block(index as u8)));
        }
        for _ in 0..BLOCKS {
            assert_eq!(rig.next().result, Ok(()));
        }
        rig.submit(0, BlockOp::Flush);
        assert_eq!(rig.next().result, Ok(()));
        for index in 0..BLOCKS {
            rig.submit(index, BlockOp::Read(BlockNo(index), block(0xff)));
        }
        for _ in 0..BLOCKS {
            let Completion { tag, op: BlockOp::Read(blkno, block), result } = rig.next() else {
                panic!("not a read");
            };
            assert_eq!((blkno.0, result), (tag.0, Ok(())));
            assert_eq!(block.0, [tag.0 as u8; 4096]);
        }
    }

    #[test]
    fn neighbours_are_moved_together_and_nothing_else() {
        let read = |blkno| BlockOp::Read(BlockNo(blkno), block(0));
        let write = |blkno| BlockOp::Write(BlockNo(blkno), block(0));
        let mut waiting = Requests::new();
        let ops = [read(5), write(7), read(4), BlockOp::Flush, read(6), read(9), write(8)];
        let requests = ops.into_iter().map(|op| BlockRequest { tag: Tag(0), op });
        waiting.extend(requests);
        waiting.extend(
            (0..TOGETHER as u64 + 1).map(|at| BlockRequest { tag: Tag(0), op: read(100 + at) }),
        );
        let mut next = |joined| {
            let taken = take_neighbours(&mut waiting, joined)?;
            Some(taken.iter().map(|request| place(&request.op)).collect::<Vec<_>>())
        };
        let reads = |from, to| (from..to).map(|at| Some((false, at))).collect::<Vec<_>>();
        assert_eq!(next(true).unwrap(), reads(4, 7));
        assert_eq!(next(true).unwrap(), [Some((true, 7)), Some((true, 8))]);
        assert_eq!(next(true).unwrap(), [None]);
        assert_eq!(next(true).unwrap(), reads(9, 10));
        assert_eq!(next(false).unwrap(), reads(100, 101));
        assert_eq!(next(true).unwrap(), reads(101, 101 + TOGETHER as u64));
        assert!(next(true).is_none());
    }

    #[test]
    fn an_error_is_that_of_its_block() {
        let mut rig = rig(Access::ReadWrite);
        // Somebody cuts the volume.
        std::fs::write(rig.dir.path().join("volume"), [0; 4 * 4096]).unwrap();
        for round in 0..10 {
            for index in 0..8 {
                rig.submit(index, BlockOp::Read(BlockNo(index), block(0)));
            }
            for _ in 0..8 {
                let Completion { tag, result, .. } = rig.next();
                let wanted = if tag.0 < 4 { Ok(()) } else { Err(IoError::OutOfRange) };
                assert_eq!(result, wanted, "block {}, round {round}", tag.0);
            }
        }
    }

    #[test]
    fn errors_come_back_with_the_buffer() {
        let mut rig = rig(Access::ReadOnly);
        rig.submit(1, BlockOp::Read(BlockNo(BLOCKS), block(0)));
        assert_eq!(rig.next().result, Err(IoError::OutOfRange));
        rig.submit(2, BlockOp::Write(BlockNo(0), block(0)));
        assert_eq!(rig.next().result, Err(IoError::Unsupported));
    }
}
