//! Device access for offline commands: opening a device, reading its super block, running a node.
//!
//! # Invariants
//!
//! * A command that only reads opens the device read-only.
//! * Reads use direct I/O where possible, because the page cache would hide other hosts' writes.
//! * A command that only reads uses the spare super block if the primary is bad, and says so once.
//!   A command that writes needs the primary, unless it is `repair`.
//! * No message suggests a destructive step while a volume could exist. Only the
//!   [search](crate::volume::find::whole_device) rules that out.
//! * A reader [with retries](DeviceReader::open_with_retries) can wait for an outage. Daemons, and
//!   commands that probe devices or show a status, use one without.
//! * A caller that passes over a failed read must end with [`DeviceReader::unless_failing`] or, if
//!   it writes, with [`DeviceReader::check_all_read`].

pub(crate) mod direct;
pub(crate) mod page_cache;
pub(crate) mod reservation;
pub(crate) mod retried_reads;
pub(crate) mod stateful_layers;
pub(crate) mod unreadable_blocks;

use crate::failure::Failure;
use crate::volume::device::retried_reads::{
    Rereads, UNREADABLE_REMEDY, describe_unreadable, failing,
};
use crate::volume::find::existing_data;
use crate::volume::find::spare_super_block;
use outrider_core::arena::{Arena, ArenaFull};
use outrider_core::error::Corruption;
use outrider_core::format::features::INCOMPAT_REPLICA;
use outrider_core::format::find_settings::{Roots, find_settings};
use outrider_core::format::head::{HEAD_BLKNOS, label};
use outrider_core::format::layout::SUPER_BLKNO;
use outrider_core::format::quorum::LEASE_MS_MAX;
use outrider_core::format::settings::Settings;
use outrider_core::format::super_block::{
    LEASE_MS_MIN, Super, SuperError, Unverified, recovery_ms_min,
};
use outrider_core::node::{Action, Event, More, Node};
use outrider_direct::SharedOverlay;
use outrider_hal::{BLOCK_BYTES, Block, BlockDevice, BlockNo, BlockRequest, Clock, Instant};
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::disk::{Access, FileDevice, count_blocks, open_file};
use outrider_hosted::platform::memory::region;
use outrider_hosted::platform::wait::{Waker, wait};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use rustix::fs::ioctl_blksszget;
use rustix::io::preadv;
use rustix::process::geteuid;
use rustix::thread::{CapabilitySet, capabilities};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock};
use std::thread;
use std::time::Duration;
use uuid::Uuid;

/// How to make a host see the new size of a device.
pub(crate) const RESCAN: &str = "SCSI: echo 1 > /sys/block/sdX/device/rescan for each path, then \
                                 multipathd resize map NAME; NVMe: nvme ns-rescan; loop: losetup \
                                 -c; QEMU: block_resize; then for LUKS: cryptsetup resize; for \
                                 LVM: lvchange --refresh";

/// The next step for a device on which no super block is found.
const SEARCH: &str = "outrider repair -n searches the whole device, and changes nothing";

/// The device that this process has searched, and the end of the volume that it found.
static SEARCHED: OnceLock<(PathBuf, u64)> = OnceLock::new();

/// A block device or image file, opened for reading.
pub(crate) struct DeviceReader {
    file: File,
    blocks: u64,
    path: PathBuf,
    name: String,
    slowest_read: Cell<Duration>,
    overlay: Option<Arc<SharedOverlay>>,
    rereads: Option<Rereads>,
    /// The blocks for which a read has failed for good, even if a later one succeeded.
    unreadable: RefCell<BTreeSet<BlockNo>>,
}

/// A volume that was found on a device.
pub(crate) struct Found {
    /// The primary super block if it is valid, otherwise the spare.
    pub(crate) volume: Super,
    /// The settings that amend it, including any that this program or this device cannot follow.
    pub(crate) settings: Option<Settings>,
    /// What is wrong with the primary, if anything: "corrupt (checksum)", "zero" or "unreadable".
    pub(crate) bad_primary: Option<String>,
    /// The quorum blocks and the first ring of roots are gone too, perhaps on purpose.
    pub(crate) is_wiped: bool,
    /// The foreign format that was written over the volume, if any.
    pub(crate) foreign: Option<&'static str>,
}

impl Found {
    /// Whether udev and lookups by label or UUID take the device for this volume. They do not if
    /// only its spare super block is left, or if it was reformatted over the primary.
    pub(crate) fn is_claimed(&self) -> bool {
        !self.is_wiped && (self.bad_primary.is_none() || self.foreign.is_none())
    }
}

/// The failure for a system error on `path`. `doing` is the verb of the message.
pub(crate) fn system_error(path: &Path, doing: &str, error: &io::Error) -> Failure {
    let is_denied = error.kind() == ErrorKind::PermissionDenied;
    let hint = if is_denied && !geteuid().is_root() { "; run it as root" } else { "" };
    Failure::new(format!("cannot {doing} {}: {error}{hint}", path.display()))
}

/// The same for a change of the mount table, which root too may lack the capability for.
pub(crate) fn mount_error(path: &Path, doing: &str, error: &io::Error) -> Failure {
    let mut failure = system_error(path, doing, error);
    failure.what += capability_hint();
    failure
}

/// The end of a message if root lacks the capability to mount and unmount.
pub(crate) fn capability_hint() -> &'static str {
    let lacks = capabilities(None).is_ok_and(|it| !it.effective.contains(CapabilitySet::SYS_ADMIN));
    match lacks && geteuid().is_root() {
        true => "; this process lacks CAP_SYS_ADMIN (for a container: --cap-add SYS_ADMIN)",
        false => "",
    }
}

impl DeviceReader {
    /// Opens a device for reading.
    pub(crate) fn open(path: &Path) -> Result<DeviceReader, Failure> {
        let file = open_file(path, Access::ReadOnly);
        DeviceReader::from_file(file.map_err(|error| system_error(path, "open", &error))?, path)
    }

    /// Like [`open`](Self::open), but failed reads are repeated, and outages are waited for.
    pub(crate) fn open_with_retries(path: &Path) -> Result<DeviceReader, Failure> {
        let reader = DeviceReader::open(path)?;
        let rereads = reader.file.try_clone().and_then(|file| Rereads::new(file, reader.blocks));
        let rereads = rereads.map_err(|error| system_error(path, "open", &error))?;
        Ok(DeviceReader { rereads: Some(rereads), ..reader })
    }

    /// Wraps an open device.
    pub(crate) fn from_file(file: File, path: &Path) -> Result<DeviceReader, Failure> {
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
        let blocks = count_blocks(&file).map_err(|error| system_error(path, "read", &error))?;
        Ok(DeviceReader {
            file,
            blocks,
            path: path.to_owned(),
            name,
            slowest_read: Cell::default(),
            overlay: None,
            rereads: None,
            unreadable: RefCell::default(),
        })
    }

    /// Reads the overlay's blocks from it.
    pub(crate) fn with_overlay(self, overlay: Option<Arc<SharedOverlay>>) -> DeviceReader {
        DeviceReader { overlay, ..self }
    }

    /// Size in whole blocks.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// The device's path, escaped for messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The path at which it was opened.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads a block.
    pub(crate) fn read(&self, blkno: BlockNo) -> Result<Box<Block>, Failure> {
        let mut block = Box::new(Block::ZERO);
        if blkno.0 >= self.blocks {
            return Err(Failure::new(format!("{} ends before block {blkno}", self.name)));
        }
        self.check_up()?;
        let name = &self.name;
        let failed = |error| Failure::new(format!("cannot read block {blkno} of {name}: {error}"));
        if let Some(read) = self.overlay.as_ref().and_then(|it| it.read_block(blkno, &mut block)) {
            return read.map(|()| block).map_err(failed);
        }
        let began = BootClock.now();
        let read = self.file.read_exact_at(&mut block.0, blkno.0 * BLOCK_BYTES as u64);
        self.slowest_read.set(self.slowest_read().max(BootClock.now().since(began)));
        match read {
            Ok(()) => Ok(block),
            Err(_) if self.reread(blkno, &mut block) => Ok(block),
            Err(error) if self.rereads.is_none() => Err(failed(error)),
            Err(error) => self.unless_failing(Err(Failure::new(format!(
                "block {blkno} of {name} is unreadable: {error}; {UNREADABLE_REMEDY}"
            )))),
        }
    }

    /// Reads blocks concurrently. For each `None`, the caller must use [`read`](Self::read), which
    /// knows the overlay, retries and reports errors.
    pub(super) fn read_ahead(&self, blknos: &[BlockNo]) -> Vec<Option<Box<Block>>> {
        if blknos.len() < 2 || self.overlay.is_some() || self.check_up().is_err() {
            return vec![None; blknos.len()];
        }
        let file = &self.file;
        let read = |blkno: &BlockNo| {
            let (mut block, at) = (Box::new(Block::ZERO), blkno.0.checked_mul(BLOCK_BYTES as u64)?);
            file.read_exact_at(&mut block.0, at).is_ok().then_some(block)
        };
        thread::scope(|scope| {
            let spawn = |blkno| thread::Builder::new().spawn_scoped(scope, move || read(blkno));
            let threads = Vec::from_iter(blknos.iter().map(spawn));
            threads
                .into_iter()
                .map(|it| it.ok()?.join().expect("a panic ends the process"))
                .collect()
        })
    }

    /// Repeats a read that the device has failed, and returns whether it has succeeded. Otherwise
    /// the block counts as [unreadable](Self::unreadable).
    pub(crate) fn reread(&self, blkno: BlockNo, block: &mut Block) -> bool {
        let is_read = self.rereads.as_ref().is_some_and(|rereads| rereads.read(blkno, block));
        self.unreadable.borrow_mut().extend((!is_read).then_some(blkno));
        is_read
    }

    /// Reads consecutive blocks of the device itself, in one request if possible.
    /// [Unreadable](Self::unreadable) ones are zero.
    pub(super) fn read_or_zero(&self, start: BlockNo, blocks: &mut [Block]) -> Result<(), Failure> {
        self.check_up()?;
        let mut parts: Vec<_> = blocks.iter_mut().map(|it| IoSliceMut::new(&mut it.0)).collect();
        let bytes = preadv(&self.file, &mut parts, start.0 * BLOCK_BYTES as u64).unwrap_or(0);
        for (block, blkno) in blocks.iter_mut().zip(start.0..).skip(bytes / BLOCK_BYTES) {
            *block = match self.read(BlockNo(blkno)) {
                Ok(read) => *read,
                Err(_) if self.rereads.is_some() && self.is_unreadable(BlockNo(blkno)) => {
                    Block::ZERO
                }
                Err(failure) => return Err(failure),
            };
        }
        self.check_up()
    }

    /// The blocks that could not be read so far.
    pub(crate) fn unreadable(&self) -> Vec<BlockNo> {
        self.unreadable.borrow().iter().copied().collect()
    }

    fn is_unreadable(&self, blkno: BlockNo) -> bool {
        self.unreadable.borrow().contains(&blkno)
    }

    /// Fails if the device is down.
    pub(crate) fn check_up(&self) -> Result<(), Failure> {
        match self.rereads.as_ref().is_some_and(Rereads::is_down) {
            true => Err(failing(&self.name)),
            false => Ok(()),
        }
    }

    /// A result that was drawn from reads. If the device is down, it is void, even as an error.
    pub(crate) fn unless_failing<T>(&self, result: Result<T, Failure>) -> Result<T, Failure> {
        self.check_up().and(result)
    }

    /// Fails if any block could not be read so far, except for those that `volume` does not need:
    /// one copy of a root, and the head, where other formats have their labels.
    pub(crate) fn check_all_read(&self, volume: Option<&Super>) -> Result<(), Failure> {
        self.check_up()?;
        let has_copy = |blkno: &BlockNo| {
            volume
                .and_then(|it| it.other_root_copy(*blkno))
                .is_some_and(|at| !self.is_unreadable(at))
        };
        let mut lost = self.unreadable();
        lost.retain(|blkno| !(has_copy(blkno) || volume.is_some() && HEAD_BLKNOS.contains(blkno)));
        describe_unreadable(&self.name, &lost).map_or(Ok(()), |what| Err(Failure::new(what)))
    }

    /// Warns of the unreadable blocks, for a command that has done without them.
    pub(crate) fn warn_of_unreadable(&self) {
        if let Some(what) = describe_unreadable(&self.name, &self.unreadable()) {
            log::warn(&what);
        }
    }

    /// The latency of the slowest read so far.
    pub(crate) fn slowest_read(&self) -> Duration {
        self.slowest_read.get()
    }

    /// The foreign format whose label is on the device, if one was written over the volume without
    /// touching its super block.
    fn foreign_label(&self) -> Option<&'static str> {
        HEAD_BLKNOS.into_iter().find_map(|blkno| label(blkno, &self.read(blkno).ok()?.0))
    }

    /// The volume on the device, for a command that writes to it. Fails if the primary super block
    /// is bad, or if the device has been reformatted.
    pub(crate) fn volume_to_use(&self) -> Result<Super, Failure> {
        self.usable(&self.volume_to_repair()?)
    }

    /// Like [`volume_to_use`](Self::volume_to_use), for a server, which stands by while the volume
    /// has outgrown its device.
    pub(crate) fn volume_to_serve(&self) -> Result<Super, Failure> {
        self.usable(&self.found_within(u64::MAX)?)
    }

    fn usable(&self, found: &Found) -> Result<Super, Failure> {
        let name = &self.name;
        match (&found.bad_primary, found.foreign) {
            (None, None) => Ok(found.volume),
            (None, Some(what)) => Err(Failure::new(format!(
                "{name} now holds {what}, written over a volume; if that was a mistake, run \
                 outrider check, and if the volume is clean, remove the signature with wipefs -a"
            ))),
            (Some(_), Some(what)) => Err(self.reformatted(what)),
            (Some(bad), None) => Err(Failure::new(format!(
                "the super block of {name} is {bad}, but its spare is valid; run outrider repair"
            ))),
        }
    }

    /// The volume on the device, for a command that only reads. Warns if the spare is used.
    pub(crate) fn volume(&self) -> Result<Super, Failure> {
        static WARNING: Once = Once::new();
        let found = self.volume_to_repair()?;
        if let Some(what) = found.foreign.filter(|_| found.is_wiped) {
            return Err(self.reformatted(what));
        }
        if let Some(bad) = &found.bad_primary {
            WARNING.call_once(|| {
                log::warn(&format!(
                    "the super block of {} (block {SUPER_BLKNO}) is {bad}; using the spare. \
                     outrider repair restores it",
                    self.name
                ));
            });
        }
        Ok(found.volume)
    }

    /// The volume's super block, or the spare if the primary is bad. Prints nothing.
    pub(crate) fn volume_or_spare(&self) -> Result<Super, Failure> {
        self.volume_to_repair().map(|found| found.volume)
    }

    /// The volume on the device, whatever has been written over it, if either super block is valid.
    /// Prints nothing.
    pub(crate) fn volume_to_repair(&self) -> Result<Found, Failure> {
        self.found_within(self.blocks)
    }

    /// The volume on the device, if its settings have known features and at most `blocks` blocks.
    fn found_within(&self, blocks: u64) -> Result<Found, Failure> {
        let found = self.find()?.map_err(|error| self.explain(error));
        let found = self.unless_failing(found)?;
        match found.volume.check_settings(found.settings.as_ref(), blocks) {
            Ok(_) => Ok(found),
            Err(SuperError::Truncated { volume, device }) => Err(Failure::new(format!(
                "{} has {device} blocks, but its volume has grown to {volume}; rescan the device \
                 on this host ({RESCAN})",
                self.name
            ))),
            Err(error) => Err(self.explain(error)),
        }
    }

    /// Amends a super block with the settings that are found in the device's first `blocks`.
    pub(super) fn amend(&self, volume: &Super, blocks: u64) -> (Super, Option<Settings>) {
        let mut read =
            |blkno, block: &mut Block| self.read(blkno).map(|read| block.0 = read.0).is_ok();
        let mut buffer = Box::new(Block::ZERO);
        let settings = find_settings(volume, blocks, Roots::Recent, &mut buffer, &mut read);
        (volume.with_settings(settings.as_ref()), settings)
    }

    /// Reads and verifies the super block, and the spare if necessary. Without a spare, the error
    /// is that of the primary.
    pub(crate) fn find(&self) -> Result<Result<Found, SuperError>, Failure> {
        self.unless_failing(self.find_either())
    }

    fn find_either(&self) -> Result<Result<Found, SuperError>, Failure> {
        if self.blocks <= SUPER_BLKNO.0 {
            return Ok(Err(SuperError::NoVolume));
        }
        let block = self.read(SUPER_BLKNO);
        let verify = |block: &Block| Unverified::new(block).verify(SUPER_BLKNO, self.blocks);
        let (bad, error) = match block.as_deref().map(|block| (verify(block), block)) {
            Ok((Ok(volume), _)) => {
                let foreign = self.foreign_label();
                let (volume, settings) = self.amend(&volume, self.end());
                return Ok(Ok(Found {
                    volume,
                    settings,
                    bad_primary: None,
                    is_wiped: false,
                    foreign,
                }));
            }
            Ok((Err(error @ SuperError::Corrupt(what)), _)) => {
                (format!("corrupt ({})", corruption_name(what)), error)
            }
            Ok((Err(error @ SuperError::NoVolume), block)) => {
                let bad = if block.0 == [0; BLOCK_BYTES] { "zero" } else { "corrupt (kind)" };
                (bad.to_owned(), error)
            }
            Ok((Err(error), _)) => return Ok(Err(error)),
            Err(_) => ("unreadable".to_owned(), SuperError::NoVolume),
        };
        let remains = self.remains();
        let Some((_, volume)) = remains.spare else {
            // Without retries, nothing tells whether the device as a whole is failing.
            let hint = |failure: Failure| match self.rereads {
                Some(_) => {
                    Failure::new(format!("{}; no spare was found, but {SEARCH}", failure.what))
                }
                None => failure,
            };
            return block.map(|_| Err(error)).map_err(hint);
        };
        let (is_wiped, foreign) = (!remains.has_fixed_blocks, self.foreign_format());
        let (volume, settings) = self.amend(&volume, self.end());
        Ok(Ok(Found { volume, settings, bad_primary: Some(bad), is_wiped, foreign }))
    }

    /// Whether a quorum block or a root of some volume is on the device.
    pub(crate) fn has_remains(&self) -> bool {
        self.remains().has_fixed_blocks
    }

    fn remains(&self) -> spare_super_block::Remains {
        spare_super_block::find(&|blkno| self.read(blkno).ok(), self.end())
    }

    /// Records where a search has found the volume to end, for all readers of this path.
    pub(super) fn remember_end(&self, blocks: u64) {
        SEARCHED.set((self.path.clone(), blocks)).expect("a command searches once");
    }

    /// Where a volume of unknown size ends: with the device, unless a search has found its end.
    fn end(&self) -> u64 {
        let searched = SEARCHED.get().filter(|(path, _)| *path == self.path);
        searched.map_or(self.blocks, |(_, end)| self.blocks.min(*end))
    }

    /// What the signatures in the readable blocks of the device describe.
    pub(super) fn signature(&self) -> Result<Option<&'static str>, Failure> {
        let Some(last) = self.blocks.checked_sub(1) else { return Ok(None) };
        let count = self.blocks.min((existing_data::START_BYTES / BLOCK_BYTES) as u64);
        let (mut start, mut end) = (vec![Block::ZERO; count as usize], vec![Block::ZERO]);
        self.read_or_zero(BlockNo(0), &mut start)?;
        self.read_or_zero(BlockNo(last), &mut end)?;
        let start: Vec<_> = start.iter().map(|block| &block.0[..]).collect();
        Ok(existing_data::find(&start.concat(), &end[0].0))
    }

    /// The foreign format on a device that has no valid primary super block.
    pub(crate) fn foreign_format(&self) -> Option<&'static str> {
        self.foreign_label()
            .or_else(|| self.signature().ok()?.filter(|found| existing_data::is_foreign(found)))
    }

    fn reformatted(&self, what: &str) -> Failure {
        Failure::new(format!(
            "{} holds {what}, not an Outrider volume; specify the device or partition with the \
             volume. If it was written over that volume by mistake, outrider repair -n shows \
             what is left",
            self.name
        ))
    }

    /// The failure for a device without a valid super block. `corrupt` is the primary's fault, if
    /// it has the signature.
    fn no_volume(&self, corrupt: Option<Corruption>) -> Failure {
        let name = &self.name;
        let is_ours = self.has_remains()
            || self.signature().is_ok_and(|found| found.is_some_and(existing_data::is_ours));
        let (foreign, unreadable) = (self.foreign_format(), self.check_all_read(None).err());
        Failure::new(match (unreadable, corrupt, foreign) {
            (_, None, Some(what)) => format!(
                "{name} holds {what}, not an Outrider volume; specify the device or partition with \
                 the volume. If it was written over that volume by mistake, {SEARCH}"
            ),
            (Some(Failure { what, .. }), ..) => {
                format!("no super block was found, and {what}; {SEARCH}")
            }
            (None, Some(what), _) => format!(
                "the super block of {name} is corrupt ({}), and no valid spare was found; restore \
                 the device's size if it has shrunk. Otherwise {SEARCH}",
                corruption_name(what)
            ),
            (None, None, None) if is_ours => format!(
                "{name} holds the remains of an Outrider volume, but no valid super block and no \
                 spare; restore the device's size if it has shrunk. Otherwise {SEARCH}"
            ),
            (None, None, None) => format!(
                "{name} holds no Outrider volume at its start or end. If it held one, {SEARCH}. If \
                 it is meant to be new, outrider mkfs creates one"
            ),
        })
    }

    fn explain(&self, error: SuperError) -> Failure {
        let name = &self.name;
        Failure::new(match error {
            SuperError::NoVolume => return self.no_volume(None),
            SuperError::Corrupt(what) => return self.no_volume(Some(what)),
            SuperError::UnknownFeatures(INCOMPAT_REPLICA) => format!(
                "{name} is a replica, not a volume; see outrider replica status. mount -o \
                 ro,snapshot shows its files, and outrider replica promote makes it a volume"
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
        device.start();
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
        wait(&waker, &[], now, Some(far)).map_err(failed)?;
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
