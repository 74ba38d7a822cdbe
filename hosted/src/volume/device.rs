//! What every offline command does with a device: open it, read its super block, run a node on it.
//!
//! # Invariants
//!
//! * Who only reads opens the device read-only.
//! * All reading is direct where it can be: the page cache would show what stood on a shared device
//!   before another host wrote to it.
//!
//! What this module deliberately doesn't know: what is read and written, and who else does.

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
use outrider_hosted::platform::wait::{Bell, wait};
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

/// A device or file that is read.
pub(crate) struct Image {
    file: File,
    blocks: u64,
    path: PathBuf,
    name: String,
    slowest_read: Cell<Duration>,
}

/// An error that the system gave for a path.
pub(crate) fn system(path: &Path, doing: &str, error: &io::Error) -> Failure {
    let is_denied = error.kind() == ErrorKind::PermissionDenied;
    let as_whom = if is_denied && !geteuid().is_root() { "; run it as root" } else { "" };
    Failure::new(format!("cannot {doing} {}: {error}{as_whom}", path.display()))
}

impl Image {
    /// Opens a device for reading.
    pub(crate) fn open(path: &Path) -> Result<Image, Failure> {
        let file = open_file(path, Access::ReadOnly);
        Image::of(file.map_err(|error| system(path, "open", &error))?, path)
    }

    /// Looks at a device that is open.
    pub(crate) fn of(mut file: File, path: &Path) -> Result<Image, Failure> {
        let kind = file.metadata().map_err(|error| system(path, "look at", &error))?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            let name = path.display();
            let hint = if kind.is_dir() { "; name the device that holds the volume" } else { "" };
            return Err(Failure::new(format!("{name} is neither a block device nor a file{hint}")));
        }
        let name = plain(path.display());
        if kind.is_block_device() {
            let bytes = ioctl_blksszget(&file);
            let bytes = bytes.map_err(|error| system(path, "look at", &error.into()))?;
            if bytes as usize > BLOCK_BYTES {
                return Err(Failure::new(format!(
                    "{name} has blocks of {bytes} bytes, and a volume needs {BLOCK_BYTES} or \
                     fewer; format the device so, or use another"
                )));
            }
        }
        let bytes = file.seek(SeekFrom::End(0)).map_err(|error| system(path, "read", &error))?;
        let blocks = bytes / BLOCK_BYTES as u64;
        Ok(Image { file, blocks, path: path.to_owned(), name, slowest_read: Cell::default() })
    }

    /// Size in whole blocks.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// What to call it.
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

    /// How long the device has taken for a block, at the longest.
    pub(crate) fn slowest_read(&self) -> Duration {
        self.slowest_read.get()
    }

    /// What has put its label on the device, and left the volume's super block alone.
    pub(crate) fn given_to(&self) -> Option<&'static str> {
        HEAD_BLKNOS.into_iter().find_map(|blkno| label(blkno, &self.read(blkno).ok()?.0))
    }

    /// The volume on the device, unless that has been given to something else.
    pub(crate) fn volume_to_use(&self) -> Result<Super, Failure> {
        let (volume, name) = (self.volume()?, &self.name);
        let Some(what) = self.given_to() else { return Ok(volume) };
        Err(Failure::new(format!(
            "{name} holds {what} now, over the rest of a volume; if that is a mistake, outrider \
             check says what is left, and wipefs -a takes the label away"
        )))
    }

    /// What the super block says, or why it can't be gone by.
    pub(crate) fn verify(&self) -> Result<Result<Super, SuperError>, Failure> {
        if self.blocks <= SUPER_BLKNO.0 {
            return Ok(Err(SuperError::NoVolume));
        }
        let block = self.read(SUPER_BLKNO)?;
        Ok(Unverified::new(&block).verify(SUPER_BLKNO, self.blocks))
    }

    /// The volume on the device, by its super block.
    pub(crate) fn volume(&self) -> Result<Super, Failure> {
        self.verify()?.map_err(|error| self.explain(error))
    }

    /// The volume on the device, by its super block, or by the spare if that is damaged.
    pub(crate) fn volume_or_spare(&self) -> Result<Super, Failure> {
        let error = match self.verify()? {
            Ok(volume) => return Ok(volume),
            Err(error) => error,
        };
        let damaged = match error {
            SuperError::Corrupt(_) => true,
            // Zeroes are no damage: mkfs was interrupted, or somebody wiped it.
            SuperError::NoVolume => {
                self.blocks > SUPER_BLKNO.0 && self.read(SUPER_BLKNO)?.0 != [0; BLOCK_BYTES]
            }
            SuperError::UnknownFeatures(_)
            | SuperError::Truncated { .. }
            | SuperError::Times { .. } => false,
        };
        if !damaged {
            return Err(self.explain(error));
        }
        let at = spare_blkno(self.blocks);
        let spare = self.read(at)?;
        Unverified::new(&spare).verify(at, self.blocks).map_err(|_| self.explain(error))
    }

    fn no_volume(&self) -> Failure {
        let name = &self.name;
        // Not around the page cache: what is looked at here isn't shared.
        let bytes = self.blocks.saturating_mul(BLOCK_BYTES as u64);
        let other = File::open(&self.path).and_then(|file| signature::foreign(&file, bytes));
        Failure::new(match other {
            Ok(Some(what)) => format!(
                "{name} holds {what}, and no Outrider volume; name the device or partition with \
                 one"
            ),
            Ok(None) | Err(_) => {
                format!("{name} holds no Outrider volume; outrider mkfs makes one")
            }
        })
    }

    fn explain(&self, error: SuperError) -> Failure {
        let name = &self.name;
        Failure::new(match error {
            SuperError::NoVolume => return self.no_volume(),
            SuperError::Corrupt(what) => format!(
                "the super block of {name} is damaged ({}); outrider check says what is left",
                corruption(what)
            ),
            SuperError::UnknownFeatures(bits) => format!(
                "{name} has features that this program doesn't know (incompat {bits:#x}); \
                 use a newer outrider"
            ),
            SuperError::Truncated { volume, device } => format!(
                "{name} has {device} blocks and its volume {volume}: \
                 give the device back the size it had"
            ),
            SuperError::Times { lease_ms, recovery_ms, io_lifetime_ms } => format!(
                "the super block of {name} has times that contradict each other: a lease of \
                 {lease_ms} ms (it is from {LEASE_MS_MIN} to {LEASE_MS_MAX}), a recovery window of \
                 {recovery_ms} ms (with this lease at least {}), {io_lifetime_ms} ms for late I/O \
                 (at least 1); no outrider writes these",
                recovery_ms_min(lease_ms)
            ),
        })
    }
}

/// Memory for a node, carved by `carve` after it has been measured by it.
pub(crate) fn carved<T>(
    mut carve: impl FnMut(&mut Arena<'static>) -> Result<T, ArenaFull>,
) -> Result<T, Failure> {
    let mut measure = Arena::measuring();
    let full = |ArenaFull| Failure::new("the volume is too large for this machine's memory");
    carve(&mut measure).map_err(full)?;
    let bytes = measure.bytes_used();
    let region = region(bytes).map_err(|_| {
        Failure::new(format!("this takes {} MiB of memory; there is less", bytes >> 20))
    })?;
    let mut arena = Arena::new(region).map_err(full)?;
    carve(&mut arena).map_err(full)
}

/// Runs a node on a device until it has nothing more to do; `each` looks at it now and then.
pub(crate) fn drive<N: Node<'static>>(
    node: &mut N,
    path: &Path,
    access: Access,
    mut each: impl FnMut(&mut N),
) -> Result<(), Failure> {
    let failed = |error: io::Error| system(path, "use", &error);
    let bell = Bell::new().map_err(failed)?;
    let mut device = FileDevice::open(path, access, bell.clone()).map_err(failed)?;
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
        wait(&bell, ring.as_ref().map(AsFd::as_fd).as_slice(), now, Some(far)).map_err(failed)?;
    }
}

fn next_request(node: &mut impl Node<'static>) -> Option<BlockRequest<'static>> {
    match node.poll_action()? {
        Action::Block(request) => Some(request),
        Action::Listen(_) | Action::Unlisten | Action::Connect { .. } | Action::Close(_) => None,
    }
}

/// The name of a kind of corruption. It appears in JSON, so it must not change.
pub(crate) const fn corruption(what: Corruption) -> &'static str {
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
