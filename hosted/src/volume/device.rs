//! Device access for offline commands: opening a device, reading its super block, running a node.
//!
//! # Invariants
//!
//! * A command that only reads opens the device read-only.
//! * Reads use direct I/O where possible, because the page cache would hide other hosts' writes.

use super::signature;
use crate::failure::Failure;
use outrider_core::arena::{Arena, ArenaFull};
use outrider_core::error::Corruption;
use outrider_core::format::head::{HEAD_BLKNOS, label};
use outrider_core::format::layout::{SUPER_BLKNO, spare_blkno};
use outrider_core::format::quorum::LEASE_MS_MAX;
use outrider_core::format::super_block::{
    LEASE_MS_MIN, Super, SuperError, Unverified, recovery_ms_min,
};
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{BLOCK_BYTES, Block, BlockDevice, BlockNo, BlockRequest, Clock, Instant};
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::disk::{Access, FileDevice, open_file};
use outrider_hosted::platform::memory::region;
use outrider_hosted::platform::wait::{Waker, wait};
use outrider_hosted::sys::escape::plain;
use rustix::fs::ioctl_blksszget;
use rustix::process::geteuid;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use uuid::Uuid;

/// A block device or image file, opened for reading.
pub(crate) struct DeviceReader {
    file: File,
    blocks: u64,
    path: PathBuf,
    name: String,
    slowest_read: Cell<Duration>,
}

/// The failure for a system error on `path`. `doing` is the verb of the message.
pub(crate) fn system_error(path: &Path, doing: &str, error: &io::Error) -> Failure {
    let is_denied = error.kind() == ErrorKind::PermissionDenied;
    let hint = if is_denied && !geteuid().is_root() { "; run it as root" } else { "" };
    Failure::new(format!("cannot {doing} {}: {error}{hint}", path.display()))
}

impl DeviceReader {
    /// Opens a device for reading.
    pub(crate) fn open(path: &Path) -> Result<DeviceReader, Failure> {
        let file = open_file(path, Access::ReadOnly);
        DeviceReader::from_file(file.map_err(|error| system_error(path, "open", &error))?, path)
    }

    /// Wraps an open device.
    pub(crate) fn from_file(mut file: File, path: &Path) -> Result<DeviceReader, Failure> {
        let kind =
            file.metadata().map_err(|error| system_error(path, "access", &error))?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            let name = path.display();
            let hint =
                if kind.is_dir() { "; specify the device that holds the volume" } else { "" };
            return Err(Failure::new(format!("{name} is neither a block device nor a file{hint}")));
        }
        let name = plain(path.display());
        if kind.is_block_device() {
            let bytes = ioctl_blksszget(&file);
            let bytes = bytes.map_err(|error| system_error(path, "access", &error.into()))?;
            if bytes as usize > BLOCK_BYTES {
                return Err(Failure::new(format!(
                    "{name} has a logical block size of {bytes} bytes, but the maximum is \
                     {BLOCK_BYTES}; reformat the device or use another"
                )));
            }
        }
        let bytes =
            file.seek(SeekFrom::End(0)).map_err(|error| system_error(path, "read", &error))?;
        let blocks = bytes / BLOCK_BYTES as u64;
        Ok(DeviceReader {
            file,
            blocks,
            path: path.to_owned(),
            name,
            slowest_read: Cell::default(),
        })
    }

    /// Size in whole blocks.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// The device's path, escaped for messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Reads a block.
    pub(crate) fn read(&self, blkno: BlockNo) -> Result<Box<Block>, Failure> {
        let mut block = Box::new(Block::ZERO);
        if blkno.0 >= self.blocks {
            return Err(Failure::new(format!("{} ends before block {blkno}", self.name)));
        }
        let at = blkno.0 * BLOCK_BYTES as u64;
        let began = BootClock.now();
        let read = self.file.read_exact_at(&mut block.0, at);
        self.slowest_read.set(self.slowest_read().max(BootClock.now().since(began)));
        read.map_err(|error| {
            Failure::new(format!("cannot read block {blkno} of {}: {error}", self.name))
        })?;
        Ok(block)
    }

    /// The latency of the slowest read so far.
    pub(crate) fn slowest_read(&self) -> Duration {
        self.slowest_read.get()
    }

    /// The foreign format whose label is on the device, if one was written over the volume without
    /// touching its super block.
    pub(crate) fn foreign_label(&self) -> Option<&'static str> {
        HEAD_BLKNOS.into_iter().find_map(|blkno| label(blkno, &self.read(blkno).ok()?.0))
    }

    /// The volume on the device. Fails if the device has been reformatted.
    pub(crate) fn volume_to_use(&self) -> Result<Super, Failure> {
        let (volume, name) = (self.volume()?, &self.name);
        let Some(what) = self.foreign_label() else { return Ok(volume) };
        Err(Failure::new(format!(
            "{name} now holds {what}, written over a volume; if that was a mistake, run outrider \
             check, and remove the signature with wipefs -a"
        )))
    }

    /// Reads and verifies the super block.
    pub(crate) fn verify(&self) -> Result<Result<Super, SuperError>, Failure> {
        if self.blocks <= SUPER_BLKNO.0 {
            return Ok(Err(SuperError::NoVolume));
        }
        let block = self.read(SUPER_BLKNO)?;
        Ok(Unverified::new(&block).verify(SUPER_BLKNO, self.blocks))
    }

    /// The volume's verified super block.
    pub(crate) fn volume(&self) -> Result<Super, Failure> {
        self.verify()?.map_err(|error| self.explain(error))
    }

    /// The volume's super block, or the spare if the primary is corrupt.
    pub(crate) fn volume_or_spare(&self) -> Result<Super, Failure> {
        let error = match self.verify()? {
            Ok(volume) => return Ok(volume),
            Err(error) => error,
        };
        let is_corrupt = match error {
            SuperError::Corrupt(_) => true,
            // Zeros are not corruption: mkfs was interrupted, or the device was wiped.
            SuperError::NoVolume => {
                self.blocks > SUPER_BLKNO.0 && self.read(SUPER_BLKNO)?.0 != [0; BLOCK_BYTES]
            }
            SuperError::UnknownFeatures(_)
            | SuperError::Truncated { .. }
            | SuperError::Times { .. } => false,
        };
        if !is_corrupt {
            return Err(self.explain(error));
        }
        let at = spare_blkno(self.blocks);
        let spare = self.read(at)?;
        Unverified::new(&spare).verify(at, self.blocks).map_err(|_| self.explain(error))
    }

    fn no_volume(&self) -> Failure {
        let name = &self.name;
        // Buffered reads will do: a foreign format is not shared with other hosts.
        let bytes = self.blocks.saturating_mul(BLOCK_BYTES as u64);
        let other = File::open(&self.path).and_then(|file| signature::foreign(&file, bytes));
        Failure::new(match other {
            Ok(Some(what)) => format!(
                "{name} holds {what}, not an Outrider volume; specify the device or partition with \
                 the volume"
            ),
            Ok(None) | Err(_) => {
                format!("{name} holds no Outrider volume; outrider mkfs creates one")
            }
        })
    }

    fn explain(&self, error: SuperError) -> Failure {
        let name = &self.name;
        Failure::new(match error {
            SuperError::NoVolume => return self.no_volume(),
            SuperError::Corrupt(what) => format!(
                "the super block of {name} is corrupt ({}); run outrider check",
                corruption_name(what)
            ),
            SuperError::UnknownFeatures(bits) => format!(
                "{name} has features that this version does not support (incompat {bits:#x}); use \
                 a newer outrider"
            ),
            SuperError::Truncated { volume, device } => format!(
                "{name} has {device} blocks, but its volume has {volume}; restore the device's size"
            ),
            SuperError::Times { lease_ms, recovery_ms, io_lifetime_ms } => format!(
                "the super block of {name} has inconsistent timeouts: lease {lease_ms} ms (must be \
                 {LEASE_MS_MIN} to {LEASE_MS_MAX}), recovery window {recovery_ms} ms (at least {} \
                 with this lease), I/O lifetime {io_lifetime_ms} ms (at least 1); no version of \
                 outrider writes these",
                recovery_ms_min(lease_ms)
            ),
        })
    }
}

/// Measures the memory that `carve` needs, allocates it, and runs `carve` on it.
pub(crate) fn carved<T>(
    mut carve: impl FnMut(&mut Arena<'static>) -> Result<T, ArenaFull>,
) -> Result<T, Failure> {
    let mut measure = Arena::measuring();
    let full = |ArenaFull| Failure::new("the volume is too large for this machine's memory");
    carve(&mut measure).map_err(full)?;
    let bytes = measure.bytes_used();
    let region = region(bytes)
        .map_err(|_| Failure::new(format!("cannot allocate {} MiB of memory", bytes >> 20)))?;
    let mut arena = Arena::new(region).map_err(full)?;
    carve(&mut arena).map_err(full)
}

/// Runs a node on a device until it is idle. Calls `each` after every step.
pub(crate) fn drive<N: Node<'static>>(
    node: &mut N,
    path: &Path,
    access: Access,
    mut each: impl FnMut(&mut N),
) -> Result<(), Failure> {
    let failed = |error: io::Error| system_error(path, "use", &error);
    let waker = Waker::new().map_err(failed)?;
    let mut device = FileDevice::open(path, access, waker.clone()).map_err(failed)?;
    let ring = device.readiness();
    let mut held: Option<BlockRequest<'static>> = None;
    let mut in_flight = 0u32;
    loop {
        let now = BootClock.now();
        let mut worked = node.step(now) == More::Yes;
        each(node);
        while let Some(request) = held.take().or_else(|| next_request(node)) {
            match device.submit(request) {
                Ok(()) => (in_flight, worked) = (in_flight + 1, true),
                Err(request) => {
                    held = Some(request);
                    break;
                }
            }
        }
        device.start_and_await();
        while let Some(completion) = device.poll() {
            (in_flight, worked) = (in_flight - 1, true);
            node.handle(now, Event::Completed(completion));
        }
        if worked {
            continue;
        }
        if in_flight == 0 {
            return Ok(());
        }
        let far = Instant(now.0 + 60_000_000_000);
        wait(&waker, ring.as_ref().map(AsFd::as_fd).as_slice(), now, Some(far)).map_err(failed)?;
    }
}

fn next_request(node: &mut impl Node<'static>) -> Option<BlockRequest<'static>> {
    match node.poll_action()? {
        Action::Block(request) => Some(request),
        Action::Listen(_) | Action::Unlisten | Action::Connect { .. } | Action::Close(_) => None,
    }
}

/// The name of a kind of corruption. It appears in JSON, so it must not change.
pub(crate) const fn corruption_name(what: Corruption) -> &'static str {
    match what {
        Corruption::Checksum => "checksum",
        Corruption::Kind => "kind",
        Corruption::Volume => "volume",
        Corruption::Misdirected => "misdirected",
        Corruption::Stale => "stale",
        Corruption::Bounds => "bounds",
        Corruption::Order => "order",
        Corruption::Level => "level",
        Corruption::Reserved => "reserved",
        Corruption::Value => "value",
        Corruption::Mismatch => "mismatch",
    }
}

/// The UUID of a volume.
pub(crate) fn uuid(volume: &Super) -> Uuid {
    Uuid::from_bytes(volume.fields().uuid)
}
