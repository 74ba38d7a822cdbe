//! The memory that a peer shares: that of the guest, and the log of the pages written to it.
//!
//! The peer passes both as descriptors, which the mount maps. The peer stays in control of those
//! files, and must not be able to block or kill the mount through them. See
//! `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * Only shared memory is mapped, so a page fault waits for no file system.
//! * The peer can shrink it at any time. The handler of SIGBUS then puts private memory in the
//!   mapping's place, and [`has_faulted`] reports that. A thread has one [`Mappings`] at a time.
//! * It is not locked, dumped or inherited.
#![expect(unsafe_code, reason = "a signal handler replaces mappings")]

use crate::sys::bundle::Fd;
use nix::libc::{c_int, c_void, siginfo_t};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction, signal};
use rustix::fs::{fcntl_get_seals, fstatfs};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munlock};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use vm_memory::{
    FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestRegionMmap, MmapRegion,
    VolatileMemory,
};

/// Most regions of guest memory.
pub(super) const REGIONS_MAX: usize = 256;
/// Most bytes that one peer may have mapped: 8 TiB.
const BYTES_MAX: u64 = 1 << 43;
/// A bit of the log stands for this many bytes.
const LOG_PAGE: u64 = 4096;

thread_local! {
    /// The addresses of the thread's mappings.
    static MAPPED: RefCell<Vec<Range<usize>>> = const { RefCell::new(Vec::new()) };
    static HAS_FAULTED: AtomicBool = const { AtomicBool::new(false) };
}

/// Replaces the mapping of a peer in which an access has faulted. Any other fault is fatal.
extern "C" fn on_bus_error(_: c_int, info: *mut siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid record, which has an address for this signal.
    let at = unsafe { (*info).si_addr() }.addr();

    let find = |all: &RefCell<Vec<Range<usize>>>| {
        all.try_borrow().ok()?.iter().find(|range| range.contains(&at)).cloned()
    };
    let replace = |range: Range<usize>| {
        let start = std::ptr::with_exposed_provenance_mut(range.start);
        let flags = MapFlags::PRIVATE | MapFlags::FIXED | MapFlags::NORESERVE;
        // SAFETY: the range is one whole mapping of this thread, whose bytes may change anyway.
        unsafe { mmap_anonymous(start, range.len(), ProtFlags::READ | ProtFlags::WRITE, flags) }
            .is_ok()
    };

    if MAPPED.try_with(find).ok().flatten().is_some_and(replace) {
        HAS_FAULTED.with(|flag| flag.store(true, Ordering::SeqCst));
    } else {
        // SAFETY: the default action has no handler. The access is repeated, and ends the process.
        let _ = unsafe { signal(Signal::SIGBUS, SigHandler::SigDfl) };
    }
}

/// Whether memory of the thread's [`Mappings`] has vanished.
pub(super) fn has_faulted() -> bool {
    HAS_FAULTED.with(|flag| flag.load(Ordering::SeqCst))
}

/// A region of guest memory, with the fields of vhost-user.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Region {
    guest_phys_addr: u64,
    memory_size: u64,
    user_addr: u64,
    mmap_offset: u64,
}

impl From<[u64; 4]> for Region {
    fn from([guest_phys_addr, memory_size, user_addr, mmap_offset]: [u64; 4]) -> Region {
        Region { guest_phys_addr, memory_size, user_addr, mmap_offset }
    }
}

/// The mappings, for another process.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SavedMappings {
    regions: Vec<(Region, Fd)>,
    /// The log's file, offset and size.
    log: Option<(Fd, u64, u64)>,
}

/// The mappings of one connection.
#[derive(Default)]
pub(super) struct Mappings {
    guest: Arc<GuestMemoryMmap>,
    regions: Vec<Region>,
    log: Option<MmapRegion>,
    /// Writes to guest memory are entered in the log, for a migration.
    pub(super) is_logging: bool,
}

impl Mappings {
    pub(super) fn restore(SavedMappings { regions, log }: SavedMappings) -> io::Result<Mappings> {
        let mut mappings = Mappings::default();
        for (region, file) in regions {
            mappings.add(region, file)?;
        }
        if let Some((file, offset, bytes)) = log {
            mappings.set_log(file, offset, bytes)?;
        }
        Ok(mappings)
    }

    pub(super) fn save(&self) -> io::Result<SavedMappings> {
        let source = |mapping: &MmapRegion| {
            let at = mapping.file_offset().expect("only files are mapped");
            Fd::copy(at.file()).map(|file| (file, at.start(), mapping.size() as u64))
        };
        let save = |region: &Region| {
            let mapping = self.guest.find_region(GuestAddress(region.guest_phys_addr));
            source(mapping.expect("each region is mapped")).map(|(file, ..)| (*region, file))
        };

        let regions = self.regions.iter().map(save).collect::<io::Result<_>>()?;
        Ok(SavedMappings { regions, log: self.log.as_ref().map(source).transpose()? })
    }

    /// Whether there is a log with a bit for each page of guest memory.
    pub(super) fn has_whole_log(&self) -> bool {
        let last_byte = self.guest.last_addr().0 / LOG_PAGE / 8;
        self.log.as_ref().is_some_and(|log| last_byte < log.size() as u64)
    }

    /// The guest's memory.
    pub(super) fn guest(&self) -> &Arc<GuestMemoryMmap> {
        &self.guest
    }

    /// The guest's address for one of the peer's own.
    pub(super) fn translate(&self, address: u64) -> Option<GuestAddress> {
        self.regions.iter().find_map(|region| {
            let offset =
                address.checked_sub(region.user_addr).filter(|at| *at < region.memory_size)?;
            Some(GuestAddress(region.guest_phys_addr + offset))
        })
    }

    fn all(&self) -> impl Iterator<Item = &MmapRegion> {
        self.guest.iter().map(|region| &**region).chain(&self.log)
    }

    /// Maps a part of a file, if that is shared memory and within the limits.
    fn map(&self, file: Fd, offset: u64, bytes: u64) -> io::Result<MmapRegion> {
        let file = File::from(file.0);
        // Only the files of shared memory have seals.
        if fcntl_get_seals(&file).is_err() {
            return Err(io::Error::other(
                "guest memory must be a memfd, or a file of tmpfs or hugetlbfs",
            ));
        }

        // A mapping of huge pages can only be replaced as whole pages.
        let page = u64::try_from(fstatfs(&file)?.f_bsize).map_err(io::Error::other)?;
        let is_whole = page <= rustix::param::page_size() as u64 || bytes.is_multiple_of(page);
        let mapped: u64 = self.all().map(|mapping| mapping.size() as u64).sum();
        if !is_whole || bytes > BYTES_MAX - mapped {
            return Err(io::Error::other("guest memory has an unsupported size"));
        }

        let region = MmapRegion::from_file(FileOffset::new(file, offset), bytes as usize)
            .map_err(io::Error::other)?;
        let action = SigAction::new(
            SigHandler::SigAction(on_bus_error),
            SaFlags::SA_ONSTACK,
            SigSet::empty(),
        );
        // SAFETY: the handler only reads this thread's list and makes system calls. The advice
        // concerns the new mapping, and changes none of its bytes.
        unsafe {
            sigaction(Signal::SIGBUS, &action)?;
            madvise(region.as_ptr().cast(), region.size(), Advice::LinuxDontDump)?;
            madvise(region.as_ptr().cast(), region.size(), Advice::LinuxDontFork)?;
        }
        Ok(region)
    }

    /// Gives the handler the present mappings.
    fn publish(&self) {
        let range = |mapping: &MmapRegion| {
            let start = mapping.as_ptr().expose_provenance();
            start..start + mapping.size()
        };
        MAPPED.set(self.all().map(range).collect());
    }

    /// Adds a region of guest memory.
    pub(super) fn add(&mut self, region: Region, file: Fd) -> io::Result<()> {
        let mapping = self.map(file, region.mmap_offset, region.memory_size)?;
        let placed = GuestRegionMmap::new(mapping, GuestAddress(region.guest_phys_addr));
        let placed = placed.ok_or(io::ErrorKind::InvalidInput)?;
        if self.regions.len() >= REGIONS_MAX {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        self.guest =
            Arc::new(self.guest.insert_region(Arc::new(placed)).map_err(io::Error::other)?);
        self.regions.push(region);
        self.publish();
        Ok(())
    }

    /// Removes a region of guest memory.
    pub(super) fn remove(&mut self, region: Region) -> io::Result<()> {
        let start = region.guest_phys_addr;
        let rest = self.guest.remove_region(GuestAddress(start), region.memory_size);
        self.guest = Arc::new(rest.map_err(io::Error::other)?.0);
        self.regions.retain(|other| start != other.guest_phys_addr);
        self.publish();
        Ok(())
    }

    /// Removes all regions of guest memory.
    pub(super) fn clear(&mut self) {
        self.guest = Arc::default();
        self.regions = Vec::new();
        self.publish();
    }

    /// Replaces the log.
    pub(super) fn set_log(&mut self, file: Fd, offset: u64, bytes: u64) -> io::Result<()> {
        self.log = Some(self.map(file, offset, bytes)?);
        self.publish();
        Ok(())
    }

    /// Records that these bytes of guest memory have been written, as far as the log reaches.
    pub(super) fn mark_written(&self, start: GuestAddress, bytes: usize) {
        if !self.is_logging {
            return;
        }
        let Some(log) = &self.log else { return };

        for page in start.0 / LOG_PAGE..start.0.saturating_add(bytes as u64).div_ceil(LOG_PAGE) {
            if let Ok(bits) = log.get_atomic_ref::<AtomicU8>((page / 8) as usize) {
                bits.fetch_or(1 << (page % 8), Ordering::SeqCst);
            }
        }
    }

    /// Undoes the effect of mlockall(2), which the mount repeats for each new client.
    pub(super) fn unlock(&self) -> io::Result<()> {
        for mapping in self.all() {
            // SAFETY: the range is one whole mapping, and none of its bytes changes.
            unsafe { munlock(mapping.as_ptr().cast(), mapping.size()) }?;
        }
        Ok(())
    }
}

impl Drop for Mappings {
    fn drop(&mut self) {
        MAPPED.take();
        HAS_FAULTED.with(|flag| flag.store(false, Ordering::SeqCst));
    }
}
