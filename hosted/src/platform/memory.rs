//! The one region of memory a node lives in, bought at start and kept until the process ends; and
//! memory for what is asked again and again by a process that stays.
//!
//! Most of what a node does is to look things up here and there in a large region, so the system is
//! asked for huge pages: with small ones it spends its time finding out where they are.

use memmap2::{Advice, MmapMut, MmapOptions};
use outrider_core::arena::{Arena, ArenaFull, REGION_ALIGN, lend};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::configure_io_flusher_behavior;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;

/// Pages are aligned at least like this.
const PAGE_ALIGN: usize = 4096;
/// A huge page has that many bytes, and begins at a multiple of them.
const HUGE_PAGE: usize = 2 << 20;

/// Buys a region of this many bytes, aligned as an arena wants it.
///
/// # Errors
///
/// If there is not that much memory.
pub fn region(bytes: usize) -> io::Result<&'static mut [MaybeUninit<u8>]> {
    const { assert!(REGION_ALIGN <= PAGE_ALIGN) };
    zeroed(bytes).map(lend)
}

/// Maps the region that a measuring arena has counted. Its lazy part gets small pages and reserves
/// no swap, so it costs only what is used of it.
///
/// # Errors
///
/// If there is not that much memory or address space.
pub fn measured_region(measure: &Arena<'_>) -> io::Result<&'static mut [MaybeUninit<u8>]> {
    let (bytes, eager) = (measure.bytes_used(), measure.bytes_eager());
    let whole = bytes.max(1).checked_next_multiple_of(HUGE_PAGE).ok_or(ErrorKind::OutOfMemory)?;
    let map = MmapOptions::new().len(whole).no_reserve_swap().map_anon()?;
    let huge = eager - eager % HUGE_PAGE;
    // A kernel without huge pages refuses both, and needs neither.
    let _ = map.advise_range(Advice::HugePage, 0, huge);
    let _ = map.advise_range(Advice::NoHugePage, huge, whole - huge);
    Ok(lend(&mut Box::leak(Box::new(map))[..bytes]))
}

/// Buys so many bytes that are zero, aligned to a page.
pub(crate) fn zeroed(bytes: usize) -> io::Result<&'static mut [u8]> {
    // The system aligns what is made of whole huge pages.
    let whole = bytes.max(1).checked_next_multiple_of(HUGE_PAGE).ok_or(ErrorKind::OutOfMemory)?;
    let map = MmapMut::map_anon(whole)?;
    // Where there are none it is only slower. What is left over takes small ones.
    let _ = map.advise_range(Advice::HugePage, 0, bytes - bytes % HUGE_PAGE);
    let map = Box::leak(Box::new(map));
    Ok(&mut map[..bytes])
}

/// Says that the kernel may need this thread, and those that it starts, to free memory: when they
/// want some themselves, they are not made to wait until dirty pages are written.
pub fn serve_reclaim() {
    // Only user 0 may. Of a user's mount the kernel keeps few dirty pages, as of any by FUSE.
    let _ = configure_io_flusher_behavior(true);
}

/// Has all threads allocate from one heap; to be called before there are others. The GNU C library
/// would give several a heap each, and each would keep the most that it ever held.
#[cfg_attr(target_env = "gnu", expect(unsafe_code, reason = "no library wraps mallopt"))]
pub fn share_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes two numbers, and sets a limit under the allocator's own lock.
    unsafe {
        nix::libc::mallopt(nix::libc::M_ARENA_MAX, 1);
    }
}

/// Keeps the program and all that it has bought in memory once they are touched: a lease doesn't
/// wait for them to be read back.
pub fn keep_resident() {
    // A user may lock too little.
    let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT);
}

/// Heap buffers that are borrowed for `'static`, as a core wants them, and freed when they return.
#[derive(Debug, Default)]
pub(crate) struct HeapBuffers {
    /// Address and length of each.
    lent: BTreeSet<(usize, usize)>,
}

impl HeapBuffers {
    /// A zeroed buffer.
    pub(crate) fn lend(&mut self, bytes: usize) -> &'static mut [u8] {
        let buffer = Box::leak(vec![0; bytes].into_boxed_slice());
        self.lent.insert((buffer.as_ptr().addr(), bytes));
        buffer
    }

    /// Frees a buffer, or returns it if it did not come from [`lend`](Self::lend).
    #[expect(unsafe_code, reason = "a leaked box has no safe way back")]
    pub(crate) fn free(&mut self, buffer: &'static mut [u8]) -> Option<&'static mut [u8]> {
        if !self.lent.remove(&(buffer.as_ptr().addr(), buffer.len())) {
            return Some(buffer);
        }
        // SAFETY: `lend` has leaked a box with this address and length, and `buffer` is the only
        // reference to it.
        drop(unsafe { Box::from_raw(buffer) });
        None
    }

    /// Whether all buffers have come back.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.lent.is_empty()
    }
}

/// Memory for what goes before the process does. It is given back with this.
#[derive(Debug, Default)]
pub struct Passing(Box<[MaybeUninit<u8>]>);

impl Passing {
    /// What `carve` carves, after it has been measured by it.
    ///
    /// # Errors
    ///
    /// If more is carved than was measured.
    pub fn carve<'m, T>(
        &'m mut self,
        mut carve: impl FnMut(&mut Arena<'m>) -> Result<T, ArenaFull>,
    ) -> Result<T, ArenaFull> {
        let mut measure: Arena<'m> = Arena::measuring();
        carve(&mut measure)?;
        let bytes = measure.bytes_used();
        self.0 = Box::new_uninit_slice(bytes + REGION_ALIGN);
        let start = self.0.as_ptr().align_offset(REGION_ALIGN);
        let region = self.0.get_mut(start..start + bytes).ok_or(ArenaFull)?;
        carve(&mut Arena::new(region)?)
    }
}

#[cfg(test)]
mod tests {
    use super::Passing;
    use outrider_core::arena::ArenaFull;

    #[test]
    fn what_was_measured_is_there_again_and_again() {
        let mut memory = Passing::default();
        for count in [3, 70_000, 1] {
            let numbers = memory.carve(|arena| arena.slice(count, |at| at)).unwrap();
            assert_eq!(numbers.last(), Some(&(count - 1)));
        }
        assert_eq!(memory.carve(|_| Err::<(), _>(ArenaFull)), Err(ArenaFull));
    }
}
