//! The shared device, backed by a file or block device.
//!
//! ```text
//!   submit --> [ queued ] -- start --> threads --> poll
//! ```
//!
//! # Invariants
//!
//! * Every accepted and started request completes exactly once. Its buffer is owned by the request,
//!   then by one thread, then by the completion.
//! * Queued reads of adjacent blocks are merged into one transfer, and so are writes.
//! * A flush covers every write that had *completed* before the flush was submitted. Requests in
//!   flight are unordered, as the hal allows. A flush also waits for
//!   [write-behind](crate::platform::write_behind), whose writes count as completed.
//! * All users of a device on one host use the same mode, direct or buffered. With mixed modes they
//!   would not see each other's writes. Direct I/O is tried first, and a file system that lacks it
//!   does so for every user.
//! * **Every write is a blocking call.** A process's exit proves that it writes no more: the next
//!   holder of its [slot](crate::sys::host::SlotLock), its watchdog and the operator rely on that.
//!   A process outlives its threads' calls. File data has [another proof](super::async_writes).
//! * A request may be started or repeated after the node's lease has ended. So it must be harmless
//!   at any later time: a client writes and discards only blocks that stay its own until it is
//!   fenced, and the commit protocol allows for a server's late writes. File data, which is written
//!   in place, does not pass here.

use crate::platform::wait::Waker;
use crate::platform::write_barrier::WriteBarrier;
use crate::platform::write_behind::WriteBehind;
use neighbours::Requests;
use outrider_core::client::node::WRITES_IN_FLIGHT_MAX;
use outrider_direct::SharedOverlay;
use outrider_hal::{BlockDevice, BlockOp, BlockRequest, Completion, IoError};
use rustix::fs::OFlags;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use threads::Threads;

mod discard;
mod fiemap;
mod geometry;
mod neighbours;
mod threads;

pub use discard::discard;
pub use fiemap::physical_ranges;
pub use geometry::{count_blocks, discard_unit};

/// Most requests queued or in flight. The writes that the barrier holds never fill the queue.
const QUEUE_DEPTH: usize = 320;
const _: () = assert!(QUEUE_DEPTH >= outrider_core::server::TRANSFERS_MAX as usize + 32);
const _: () = assert!(QUEUE_DEPTH >= WRITES_IN_FLIGHT_MAX as usize + 32);

/// The access mode of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Writes are refused.
    ReadOnly,
    /// Reads and writes.
    ReadWrite,
}

/// An open file or block device. Submitted requests are queued, so that adjacent ones can be
/// merged, until they are [started](Self::start).
pub struct FileDevice {
    file: Arc<File>,
    blocks: u64,
    waker: Waker,
    /// File data that the mount's I/O workers have yet to write.
    write_behind: Arc<WriteBehind>,
    /// Requests that are submitted but not started.
    queued: Requests,
    threads: Threads,
    ready: VecDeque<Completion<'static>>,
    /// Requests that are accepted and not yet returned by `poll`.
    outstanding: usize,
    overlay: Option<Arc<SharedOverlay>>,
}

/// Opens a file for block I/O, with O_DIRECT if its file system supports that.
pub fn open_file(path: &Path, access: Access) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(access == Access::ReadWrite);
    let direct = options.clone().custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path);
    match direct {
        Err(error) if error.kind() == ErrorKind::InvalidInput => options.open(path),
        opened => opened,
    }
}

impl FileDevice {
    /// Opens the device. `waker` is woken when there are completions.
    pub fn open(path: &Path, access: Access, waker: Waker) -> io::Result<FileDevice> {
        FileDevice::open_with_write_behind(path, access, waker, Arc::default())
    }

    /// Like [`open`](Self::open), for a mount whose I/O workers use write-behind.
    pub fn open_with_write_behind(
        path: &Path,
        access: Access,
        waker: Waker,
        write_behind: Arc<WriteBehind>,
    ) -> io::Result<FileDevice> {
        let file = Arc::new(open_file(path, access)?);
        let blocks = count_blocks(&file)?;
        let threads = Threads::new(Arc::clone(&file), waker.clone(), Arc::clone(&write_behind))?;
        let (queued, ready) = (Requests::new(), VecDeque::new());
        let (outstanding, overlay) = (0, None);
        Ok(FileDevice {
            file,
            blocks,
            waker,
            write_behind,
            queued,
            threads,
            ready,
            outstanding,
            overlay,
        })
    }

    /// Reads the overlay's blocks from it, as they are submitted. That can block, so this is only
    /// for a node without a lease.
    #[must_use]
    pub fn with_overlay(self, overlay: Option<Arc<SharedOverlay>>) -> FileDevice {
        FileDevice { overlay, ..self }
    }

    /// Sets a hook that a disk thread calls after a transfer, instead of using the waker. That
    /// thread then executes the requests that the hook starts, so a chain of writes and flushes
    /// wakes no other thread.
    pub fn set_completion_hook(&self, hook: impl Fn() + Send + Sync + 'static) {
        self.threads.set_completion_hook(Box::new(hook));
    }

    /// The barrier that its writes, discards and flushes pass.
    #[must_use]
    pub fn barrier(&self) -> Arc<WriteBarrier> {
        self.threads.barrier()
    }

    /// Whether it has returned every request, and no file data is waiting to be written.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.outstanding == 0 && !self.write_behind.has_pending()
    }

    /// Starts the submitted requests on the disk threads.
    pub fn start(&mut self) {
        self.threads.start(&mut self.queued);
    }
}

impl BlockDevice<'static> for FileDevice {
    fn blocks(&self) -> u64 {
        self.blocks
    }

    fn measure(&mut self) -> u64 {
        // A device that cannot be measured fails its transfers too, which report the error.
        self.blocks = count_blocks(&self.file).unwrap_or(self.blocks);
        self.blocks
    }

    fn submit(&mut self, request: BlockRequest<'static>) -> Result<(), BlockRequest<'static>> {
        if self.outstanding >= QUEUE_DEPTH {
            return Err(request);
        }
        self.outstanding += 1;
        let BlockRequest { tag, mut op } = request;
        let is_in_range = is_in_range(&op, self.blocks);
        let result = match (&mut op, &self.overlay) {
            _ if !is_in_range => Some(Err(IoError::OutOfRange)),
            (BlockOp::Read(blkno, block), Some(overlay)) => {
                let read = overlay.read_block(*blkno, block);
                read.map(|read| read.map_err(|error| transfer_error(&error)))
            }
            _ => None,
        };
        match result {
            None => self.queued.push_back(BlockRequest { tag, op }),
            Some(result) => {
                self.ready.push_back(Completion { tag, op, result });
                self.waker.wake();
            }
        }
        Ok(())
    }

    fn poll(&mut self) -> Option<Completion<'static>> {
        if self.ready.is_empty() {
            self.threads.take_completed(&mut self.ready);
        }
        let completion = self.ready.pop_front()?;
        self.outstanding -= 1;
        Some(completion)
    }
}

fn is_in_range(op: &BlockOp<'_>, blocks: u64) -> bool {
    match op {
        BlockOp::Read(blkno, _) | BlockOp::Write(blkno, _) => blkno.0 < blocks,
        BlockOp::Flush => true,
        BlockOp::Discard(blkno, count) => blkno.plus(*count).0 <= blocks,
    }
}

/// Maps an I/O error to the hal's.
#[must_use]
pub fn transfer_error(error: &io::Error) -> IoError {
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
    use super::neighbours::{MERGED_MAX, Requests, take_adjacent, target};
    use super::{Access, FileDevice};
    use crate::platform::wait::{Waker, wait};
    use outrider_hal::{
        Block, BlockDevice, BlockNo, BlockOp, BlockRequest, Completion, Instant, IoError, Tag,
    };

    const BLOCKS: u64 = 64;

    struct Rig {
        device: FileDevice,
        waker: Waker,
        dir: tempfile::TempDir,
    }

    fn rig(access: Access) -> Rig {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        std::fs::File::create(&path).unwrap().set_len(BLOCKS * 4096 + 100).unwrap();
        let waker = Waker::new().unwrap();
        Rig { device: FileDevice::open(&path, access, waker.clone()).unwrap(), waker, dir }
    }

    impl Rig {
        fn submit(&mut self, tag: u64, op: BlockOp<'static>) {
            self.device.submit(BlockRequest { tag: Tag(tag), op }).unwrap();
        }

        fn next(&mut self) -> Completion<'static> {
            self.device.start();
            loop {
                if let Some(completion) = self.device.poll() {
                    return completion;
                }
                let until = Instant(10_000_000_000);
                wait(&self.waker, &[], Instant(0), Some(until)).unwrap();
            }
        }
    }

    fn block(byte: u8) -> &'static mut Block {
        Box::leak(Box::new(Block([byte; 4096])))
    }

    #[test]
    fn concurrent_writes_are_read_back() {
        let mut rig = rig(Access::ReadWrite);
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
    fn discard_frees_exactly_its_blocks() {
        let mut rig = rig(Access::ReadWrite);
        let path = rig.dir.path().join("volume");
        std::fs::write(&path, [7; BLOCKS as usize * 4096]).unwrap();
        rig.submit(0, BlockOp::Discard(BlockNo(3), 5));
        assert_eq!(rig.next().result, Ok(()));
        rig.submit(1, BlockOp::Discard(BlockNo(BLOCKS - 1), 2));
        assert_eq!(rig.next().result, Err(IoError::OutOfRange));
        for (blkno, block) in std::fs::read(&path).unwrap().chunks(4096).enumerate() {
            assert_eq!(block, [if (3..8).contains(&blkno) { 0 } else { 7 }; 4096], "{blkno}");
        }
    }

    #[test]
    fn only_adjacent_requests_are_merged() {
        let read = |blkno| BlockOp::Read(BlockNo(blkno), block(0));
        let write = |blkno| BlockOp::Write(BlockNo(blkno), block(0));
        let mut waiting = Requests::new();
        let ops = [read(5), write(7), read(4), BlockOp::Flush, read(6), read(9), write(8)];
        let requests = ops.into_iter().map(|op| BlockRequest { tag: Tag(0), op });
        waiting.extend(requests);
        waiting.extend(
            (0..MERGED_MAX as u64 + 1).map(|at| BlockRequest { tag: Tag(0), op: read(100 + at) }),
        );
        let mut next = |merge| {
            let outstanding = take_adjacent(&mut waiting, merge)?;
            Some(outstanding.iter().map(|request| target(&request.op)).collect::<Vec<_>>())
        };
        let reads = |from, to| (from..to).map(|at| Some((false, at))).collect::<Vec<_>>();
        assert_eq!(next(true).unwrap(), reads(4, 7));
        assert_eq!(next(true).unwrap(), [Some((true, 7)), Some((true, 8))]);
        assert_eq!(next(true).unwrap(), [None]);
        assert_eq!(next(true).unwrap(), reads(9, 10));
        assert_eq!(next(false).unwrap(), reads(100, 101));
        assert_eq!(next(true).unwrap(), reads(101, 101 + MERGED_MAX as u64));
        assert!(next(true).is_none());
    }

    #[test]
    fn merged_read_error_affects_only_its_block() {
        let mut rig = rig(Access::ReadWrite);
        // Truncate the volume under the open device.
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
    fn out_of_range_and_read_only_errors_complete() {
        let mut rig = rig(Access::ReadOnly);
        rig.submit(1, BlockOp::Read(BlockNo(BLOCKS), block(0)));
        assert_eq!(rig.next().result, Err(IoError::OutOfRange));
        rig.submit(2, BlockOp::Write(BlockNo(0), block(0)));
        assert_eq!(rig.next().result, Err(IoError::Unsupported));
    }
}
