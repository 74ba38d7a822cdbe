//! Memory that Linux counts as available, and takes back without asking: see `MADV_FREE`.
//!
//! # Invariants
//!
//! * Any page may turn into zeros at any time. So the memory is only copied to and from: it is
//!   never referenced, and never given to a device.
//! * It must not exist during [`keep_resident`](super::keep_resident), which would lock it.

use crate::sys::kernel::Kernel;
use crate::sys::memory_limit;
use rustix::mm::{Advice, madvise};
use rustix::param::page_size;
use rustix::process::{Resource, getrlimit};
use std::ops::Range;
use std::{fs, io};
use vm_memory::{MmapRegion, VolatileMemory, VolatileSlice};

/// The most that one system call frees, since other threads cannot map memory meanwhile.
const PIECE_BYTES: usize = 16 << 20;

/// The reason why such memory could make another allocation fail, if any. That can change.
#[must_use]
pub fn obstacle() -> Option<&'static str> {
    if fs::read("/proc/sys/vm/overcommit_memory").is_ok_and(|mode| mode.starts_with(b"2")) {
        Some("vm.overcommit_memory is 2")
    } else if [Resource::As, Resource::Data].iter().any(|it| getrlimit(*it).current.is_some()) {
        Some("the process has a limit on its virtual memory")
    } else if is_skipped_by_reclaim() && memory_limit::may_apply() {
        Some("this kernel's multi-generational LRU may not reclaim it within a cgroup")
    } else {
        None
    }
}

/// With the multi-generational LRU, Linux 6.12 does not discard such pages for an allocation of an
/// [I/O flusher](super::set_io_flusher). At a cgroup's limit it kills a process instead. Linux 7.3
/// is the first that was seen to discard them.
fn is_skipped_by_reclaim() -> bool {
    let flags = fs::read_to_string("/sys/kernel/mm/lru_gen/enabled").unwrap_or_default();
    let flags = u32::from_str_radix(flags.trim().trim_start_matches("0x"), 16).unwrap_or(0);
    flags & 1 != 0 && Kernel::running().is_before((7, 3))
}

/// A private mapping that reserves no swap.
#[derive(Debug)]
pub(crate) struct ReclaimableMemory(MmapRegion);

impl ReclaimableMemory {
    /// Maps this many bytes. The caller has checked for an [`obstacle`].
    pub(crate) fn new(bytes: usize) -> io::Result<ReclaimableMemory> {
        let region = MmapRegion::new(bytes.next_multiple_of(page_size()));
        let memory = ReclaimableMemory(region.map_err(io::Error::other)?);
        // A kernel without huge pages refuses this, and does not need it.
        let _ = memory.advise(0..bytes, Advice::LinuxNoHugepage);
        // Linux would not free the pages that a child shares.
        for advice in [Advice::LinuxDontFork, Advice::LinuxDontDump, Advice::LinuxFree] {
            memory.advise(0..bytes, advice)?;
        }
        Ok(memory)
    }

    /// Some of its bytes.
    pub(crate) fn slice(&self, at: usize, len: usize) -> VolatileSlice<'_> {
        self.0.get_slice(at, len).expect("the bytes are within the mapping")
    }

    /// Allocates the pages of these bytes, and may change the bytes. The kernel leaves the pages
    /// alone until they are [offered](Self::offer).
    pub(crate) fn allocate(&self, bytes: Range<usize>) {
        // This only saves page faults, and needs Linux 5.14.
        let _ = self.advise(bytes.clone(), Advice::LinuxPopulateWrite);
        let last = bytes.end - 1;
        bytes.step_by(page_size()).chain([last]).for_each(|at| self.slice(at, 1).copy_from(&[0u8]));
    }

    /// Lets the kernel discard the pages of these bytes.
    pub(crate) fn offer(&self, bytes: Range<usize>) -> io::Result<()> {
        self.advise(bytes, Advice::LinuxFree)
    }

    /// Gives advice for the pages that these bytes touch.
    #[expect(unsafe_code, reason = "some advice changes the contents of memory")]
    fn advise(&self, bytes: Range<usize>, advice: Advice) -> io::Result<()> {
        assert!(bytes.start <= bytes.end && bytes.end <= self.0.size());
        let start = bytes.start - bytes.start % page_size();
        // SAFETY: the range is within the mapping, into which there is no reference.
        Ok(unsafe { madvise(self.0.as_ptr().add(start).cast(), bytes.end - start, advice) }?)
    }
}

impl Drop for ReclaimableMemory {
    fn drop(&mut self) {
        let size = self.0.size();
        for start in (0..size).step_by(PIECE_BYTES) {
            // What is left is freed with the mapping.
            let _ = self.advise(start..size.min(start + PIECE_BYTES), Advice::LinuxDontNeed);
        }
    }
}
