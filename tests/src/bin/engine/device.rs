//! The benchmark's device: a sparse file that counts requests.
//!
//! # Invariants
//!
//! * No request fails, and a flush does nothing: the benchmark measures a node's I/O, not a device.
//! * In warm mode all I/O uses the page cache and completes on submission.
//! * In cold mode all I/O bypasses the page cache, which would favour small volumes. Several
//!   threads issue it, so a read does not queue behind earlier requests.
//! * Buffers outlive their requests: the cluster drains the device before it drops a member, and so
//!   does the device's `drop`.

use outrider_core::format::block::Magic;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, BlockOp, BlockRequest, Completion};
use rustix::fs::OFlags;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Sub;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Queue depth in cold mode.
const QUEUE: usize = 16;

/// Kinds of blocks read, by their headers. The last covers everything outside the trees, such as
/// the quorum blocks that a mount reads to find a server.
pub(crate) const KINDS: [(&str, Option<Magic>); 5] = [
    ("manifest", Some(Magic::Btree)),
    ("filter", Some(Magic::RunFilter)),
    ("index", Some(Magic::RunIndex)),
    ("items", Some(Magic::RunItems)),
    ("other", None),
];

/// Request counts.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    /// Blocks read, of each kind.
    pub(crate) reads: [u64; KINDS.len()],
    /// Blocks written.
    pub(crate) writes: u64,
    /// Flushes.
    pub(crate) flushes: u64,
}

impl Traffic {
    /// Blocks read from the trees.
    pub(crate) fn read(&self) -> u64 {
        self.reads[..KINDS.len() - 1].iter().sum()
    }

    /// Counts a completed request.
    pub(crate) fn count(&mut self, op: &BlockOp<'_>) {
        match op {
            BlockOp::Read(_, block) => self.reads[kind(block)] += 1,
            BlockOp::Write(..) => self.writes += 1,
            BlockOp::Flush => self.flushes += 1,
            BlockOp::Discard(..) => {}
        }
    }

    /// Bytes written.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.writes * BLOCK_BYTES as u64
    }
}

impl Sub for Traffic {
    type Output = Traffic;

    fn sub(self, before: Traffic) -> Traffic {
        Traffic {
            reads: std::array::from_fn(|kind| self.reads[kind] - before.reads[kind]),
            writes: self.writes - before.writes,
            flushes: self.flushes - before.flushes,
        }
    }
}

/// The index of the member that submitted a request.
type Submitter = usize;
type Submission = (Submitter, BlockRequest<'static>);
type Done = (Submitter, Completion<'static>);

/// The device. Dropping it removes its file.
pub(crate) struct Device {
    file: File,
    /// The same file, opened with `O_DIRECT`.
    disk: Arc<File>,
    is_cold: bool,
    queue: Sender<Submission>,
    done: Receiver<Done>,
    /// Requests that the threads have.
    in_flight: usize,
    path: PathBuf,
    blocks: u64,
}

impl Device {
    /// A device of zeros in a new file of this directory.
    pub(crate) fn create(dir: &Path, blocks: u64) -> io::Result<Device> {
        let path = dir.join(format!("outrider-engine-{}", std::process::id()));
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        let direct = OFlags::DIRECT.bits().cast_signed();
        let disk = OpenOptions::new().read(true).write(true).custom_flags(direct).open(&path);
        let disk = Arc::new(disk.inspect_err(|_| drop(std::fs::remove_file(&path)))?);
        let (queue, done) = start_threads(&disk);
        let device = Device { file, disk, is_cold: false, queue, done, in_flight: 0, path, blocks };
        device.file.set_len(blocks * BLOCK_BYTES as u64)?;
        Ok(device)
    }

    /// Its size.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Switches between direct I/O (cold) and the page cache. No request may be in flight.
    pub(crate) fn set_cold(&mut self, is_cold: bool) {
        assert!(!self.is_busy(), "requests are in flight");
        self.file.sync_data().expect("there is room for the volume");
        self.is_cold = is_cold;
    }

    /// Executes a request synchronously, and counts it.
    pub(crate) fn execute(&self, op: &mut BlockOp<'_>, traffic: &mut Traffic) {
        perform(self.active_file(), op);
        traffic.count(op);
    }

    /// Submits a request. Returns its completion if it completes at once.
    pub(crate) fn submit(
        &mut self,
        submitter: Submitter,
        request: BlockRequest<'static>,
    ) -> Option<Completion<'static>> {
        if !self.is_cold {
            return Some(complete(&self.file, request));
        }
        self.in_flight += 1;
        self.queue.send((submitter, request)).expect("the threads are there as long as the device");
        None
    }

    /// Waits up to `how_long` for the next completion.
    pub(crate) fn wait(&mut self, how_long: Duration) -> Option<Done> {
        if !self.is_busy() {
            std::thread::sleep(how_long);
            return None;
        }
        let done = self.done.recv_timeout(how_long).ok()?;
        self.in_flight -= 1;
        Some(done)
    }

    /// Whether a completion is still to come.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight > 0
    }

    /// Reads a block without counting it.
    pub(crate) fn read(&self, blkno: BlockNo, block: &mut Block) {
        perform(self.active_file(), &mut BlockOp::Read(blkno, block));
    }

    fn active_file(&self) -> &File {
        if self.is_cold { &self.disk } else { &self.file }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // The threads may still use the submitters' buffers.
        while self.is_busy() {
            let _ = self.wait(Duration::from_secs(1));
        }
        // A leftover file is harmless.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Starts the I/O threads, which exit when the device is dropped.
fn start_threads(disk: &Arc<File>) -> (Sender<Submission>, Receiver<Done>) {
    let ((queue, asked), (finished, done)) = (channel(), channel());
    let asked = Arc::new(Mutex::new(asked));
    for _ in 0..QUEUE {
        let (disk, asked, finished) = (disk.clone(), asked.clone(), finished.clone());
        std::thread::spawn(move || {
            let next = || asked.lock().expect("no thread panics in between").recv();
            while let Ok((submitter, request)) = next() {
                if finished.send((submitter, complete(&disk, request))).is_err() {
                    break;
                }
            }
        });
    }
    (queue, done)
}

fn complete(file: &File, request: BlockRequest<'static>) -> Completion<'static> {
    let BlockRequest { tag, mut op } = request;
    perform(file, &mut op);
    Completion { tag, op, result: Ok(()) }
}

fn perform(file: &File, op: &mut BlockOp<'_>) {
    match op {
        BlockOp::Read(blkno, block) => {
            let read = file.read_exact_at(&mut block.0, at(*blkno));
            read.expect("the device is as large as it says");
        }
        BlockOp::Write(blkno, block) => {
            let written = file.write_all_at(&block.0, at(*blkno));
            written.expect("there is room for the volume");
        }
        BlockOp::Flush | BlockOp::Discard(..) => {}
    }
}

fn at(blkno: BlockNo) -> u64 {
    blkno.0 * BLOCK_BYTES as u64
}

fn kind(block: &Block) -> usize {
    let found = u32::from_le_bytes([block.0[4], block.0[5], block.0[6], block.0[7]]);
    let is = |magic: Option<Magic>| magic.is_none_or(|magic| found == magic as u32);
    KINDS.iter().position(|(_, magic)| is(*magic)).expect("the last kind is all others")
}
