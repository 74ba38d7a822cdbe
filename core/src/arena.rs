//! Arena allocation: a node's single memory region, divided into typed pools at startup.
//!
//! Every component has a `carve` function that takes its pools from an [`Arena`]. Run on a
//! *measuring* arena, the same functions compute how many bytes they need, so the reported size and
//! the memory used come from the same code.
//!
//! # Invariants
//!
//! * Two carved slices never overlap, and each is aligned for its type.
//! * A measuring arena returns empty slices and only counts. Its count is exactly what carving uses
//!   in a region aligned to [`REGION_ALIGN`].
//! * Nothing carved is ever dropped: pools hold plain data, or are reset in place.
//! * A [`LazyVec`] is not written before it grows. Those of [`Arena::lazy`] lie at the end of the
//!   region, so a platform with virtual memory pays only for the pages that are used.
#![allow(unsafe_code)]

use core::mem::{MaybeUninit, align_of, size_of, take};
use core::ops::{Deref, DerefMut};

/// Required alignment of a region, which is that of a block. The measured size assumes it.
pub const REGION_ALIGN: usize = align_of::<outrider_hal::Block>();

/// Start and size of each [`LazyVec`] are multiples of this.
const LAZY_ALIGN: usize = 16;

/// A region being carved, or measured.
pub struct Arena<'m> {
    rest: &'m mut [MaybeUninit<u8>],
    /// Bytes taken from the start of the region.
    bytes_eager: usize,
    /// Bytes taken from its end.
    bytes_lazy: usize,
    measuring: bool,
}

/// The region is too small for the configured limits, or is not aligned to [`REGION_ALIGN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArenaFull;

/// Converts static memory into a region for carving. Its contents are discarded.
#[must_use]
pub fn as_region(memory: &'static mut [u8]) -> &'static mut [MaybeUninit<u8>] {
    let lent = core::ptr::from_mut(memory) as *mut [MaybeUninit<u8>];
    // SAFETY: a `MaybeUninit<u8>` has the layout of a `u8`. Bytes that become uninitialised are
    // never read as `u8`, because the borrow passed in lasts forever.
    unsafe { &mut *lent }
}

impl<'m> Arena<'m> {
    /// An arena that carves this region, which must be aligned to [`REGION_ALIGN`].
    pub fn new(region: &'m mut [MaybeUninit<u8>]) -> Result<Arena<'m>, ArenaFull> {
        if !region.as_ptr().addr().is_multiple_of(REGION_ALIGN) {
            return Err(ArenaFull);
        }
        Ok(Arena { rest: region, bytes_eager: 0, bytes_lazy: 0, measuring: false })
    }

    /// An arena without memory that only counts.
    #[must_use]
    pub fn measuring() -> Arena<'static> {
        Arena { rest: &mut [], bytes_eager: 0, bytes_lazy: 0, measuring: true }
    }

    /// Bytes carved, or counted, so far, with the padding between pools.
    #[must_use]
    pub fn bytes_used(&self) -> usize {
        match self.bytes_lazy {
            0 => self.bytes_eager,
            lazy => self.bytes_eager.next_multiple_of(LAZY_ALIGN).saturating_add(lazy),
        }
    }

    /// The part of [`bytes_used`](Self::bytes_used) at the region's start.
    #[must_use]
    pub fn bytes_eager(&self) -> usize {
        self.bytes_eager
    }

    /// Carves room for `len` values without writing to it.
    pub fn reserve<T>(&mut self, len: u32) -> Result<&'m mut [MaybeUninit<T>], ArenaFull> {
        const { assert!(align_of::<T>() <= REGION_ALIGN) };
        let pad = self.bytes_eager.next_multiple_of(align_of::<T>()) - self.bytes_eager;
        let bytes = size_of::<T>().checked_mul(len as usize).ok_or(ArenaFull)?;
        let want = pad.checked_add(bytes).ok_or(ArenaFull)?;
        if self.measuring {
            self.bytes_eager = self.bytes_eager.checked_add(want).ok_or(ArenaFull)?;
            return Ok(&mut []);
        }
        let rest = take(&mut self.rest);
        if rest.len() < want {
            self.rest = rest;
            return Err(ArenaFull);
        }
        let (head, tail) = rest.split_at_mut(want);
        self.rest = tail;
        self.bytes_eager += want;
        // SAFETY: the region starts aligned to REGION_ALIGN and `bytes_eager` counts from its
        // start, so `head[pad..]` is aligned for T. It has room for `len` values, and is borrowed
        // exclusively for 'm. `MaybeUninit` needs no contents.
        Ok(unsafe {
            core::slice::from_raw_parts_mut(head[pad..].as_mut_ptr().cast(), len as usize)
        })
    }

    /// Carves `len` values, each made in place by `init` from its index.
    pub fn slice<T>(
        &mut self,
        len: u32,
        mut init: impl FnMut(u32) -> T,
    ) -> Result<&'m mut [T], ArenaFull> {
        let items = self.reserve(len)?;
        for (index, item) in (0..len).zip(&mut *items) {
            item.write(init(index));
        }
        // SAFETY: all values have been initialised.
        Ok(unsafe { core::slice::from_raw_parts_mut(items.as_mut_ptr().cast(), items.len()) })
    }

    /// Reserves room for `capacity` values without writing to it.
    pub fn lazy<T>(&mut self, capacity: u32) -> Result<LazyVec<'m, T>, ArenaFull> {
        const { assert!(align_of::<T>() <= LAZY_ALIGN && size_of::<T>() > 0) };
        let bytes = size_of::<T>().checked_mul(capacity as usize).ok_or(ArenaFull)?;
        let bytes = bytes.checked_next_multiple_of(LAZY_ALIGN).ok_or(ArenaFull)?;
        let total = self.bytes_lazy.checked_add(bytes).ok_or(ArenaFull)?;
        if self.measuring || bytes == 0 {
            self.bytes_lazy = total;
            return Ok(LazyVec { items: &mut [], len: 0 });
        }
        let excess = self.rest.as_ptr_range().end.addr() % LAZY_ALIGN;
        let start = self.rest.len().checked_sub(excess).and_then(|end| end.checked_sub(bytes));
        let start = start.ok_or(ArenaFull)?;
        let (head, tail) = take(&mut self.rest).split_at_mut(start);
        (self.rest, self.bytes_lazy) = (head, total);
        // SAFETY: `tail` starts at a multiple of LAZY_ALIGN, which suffices for T, has room for
        // `capacity` values, and is borrowed exclusively for 'm. `MaybeUninit` needs no contents.
        let items =
            unsafe { core::slice::from_raw_parts_mut(tail.as_mut_ptr().cast(), capacity as usize) };
        Ok(LazyVec { items, len: 0 })
    }

    /// Like [`lazy`](Self::lazy), in the part of the region that a platform keeps resident.
    pub fn vec<T>(&mut self, capacity: u32) -> Result<LazyVec<'m, T>, ArenaFull> {
        Ok(LazyVec { items: self.reserve(capacity)?, len: 0 })
    }

    /// Sets `bytes` aside without writing to them, as an arena for pools that are carved on demand.
    pub fn split(&mut self, bytes: u32) -> Result<Arena<'m>, ArenaFull> {
        self.reserve::<outrider_hal::Block>(0)?;
        let (rest, measuring) = (self.reserve(bytes)?, self.measuring);
        Ok(Arena { rest, bytes_eager: 0, bytes_lazy: 0, measuring })
    }

    /// The bytes that are left to carve.
    #[must_use]
    pub fn bytes_free(&self) -> usize {
        self.rest.len()
    }

    /// Carves one value.
    pub fn one<T>(&mut self, value: T) -> Result<Option<&'m mut T>, ArenaFull> {
        let mut value = Some(value);
        let slice = self.slice(1, |_| value.take().expect("called once"))?;
        Ok(slice.first_mut())
    }
}

/// A vector of fixed capacity whose memory is first written when it grows.
pub struct LazyVec<'m, T> {
    items: &'m mut [MaybeUninit<T>],
    /// The first `len` items are initialised.
    len: usize,
}

impl<T> LazyVec<'_, T> {
    /// The most values that it can hold.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.items.len()
    }

    /// Appends values made by `init` until there are at least `len`.
    ///
    /// # Panics
    ///
    /// If `len` exceeds the capacity.
    pub fn grow_to(&mut self, len: usize, mut init: impl FnMut() -> T) {
        while self.len < len {
            self.items[self.len].write(init());
            self.len += 1;
        }
    }

    /// Keeps at most the first `len` values. The others are not dropped.
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Removes all values without dropping them.
    pub fn clear(&mut self) {
        self.len = 0;
    }
}

impl<T: core::fmt::Debug> core::fmt::Debug for LazyVec<'_, T> {
    fn fmt(&self, formatter: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

impl<T> Deref for LazyVec<'_, T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        // SAFETY: `grow_to` has initialised the first `len` items.
        unsafe { core::slice::from_raw_parts(self.items.as_ptr().cast(), self.len) }
    }
}

impl<T> DerefMut for LazyVec<'_, T> {
    fn deref_mut(&mut self) -> &mut [T] {
        // SAFETY: as in `deref`.
        unsafe { core::slice::from_raw_parts_mut(self.items.as_mut_ptr().cast(), self.len) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    extern crate std;

    use super::{Arena, ArenaFull, REGION_ALIGN};
    use core::mem::MaybeUninit;
    use outrider_hal::Block;
    use std::boxed::Box;
    use std::vec;

    /// A region of this many bytes that lives as long as the test.
    pub(crate) fn region(bytes: usize) -> &'static mut [MaybeUninit<u8>] {
        let raw = Box::leak(vec![MaybeUninit::uninit(); bytes + REGION_ALIGN].into_boxed_slice());
        let pad = raw.as_ptr().align_offset(REGION_ALIGN);
        &mut raw[pad..][..bytes]
    }

    /// Measures what `carve` needs, and runs it over a region of that size.
    pub(crate) fn carved<T>(carve: impl Fn(&mut Arena<'static>) -> Result<T, ArenaFull>) -> T {
        let mut measure = Arena::measuring();
        carve(&mut measure).unwrap();
        carve(&mut Arena::new(region(measure.bytes_used())).unwrap()).unwrap()
    }

    fn carve<'m>(arena: &mut Arena<'m>) -> Result<(&'m mut [u8], &'m mut [Block]), ArenaFull> {
        let bytes = arena.slice(5, |index| index as u8)?;
        arena.slice(3, u64::from)?;
        let blocks = arena.slice(2, |_| Block::ZERO)?;
        Ok((bytes, blocks))
    }

    #[test]
    fn measure_is_what_carving_uses() {
        let mut measure = Arena::measuring();
        carve(&mut measure).unwrap();
        let mut arena = Arena::new(region(measure.bytes_used())).unwrap();
        let (bytes, blocks) = carve(&mut arena).unwrap();
        assert_eq!(bytes, [0, 1, 2, 3, 4]);
        assert_eq!(blocks.len(), 2);
        assert_eq!(arena.bytes_used(), measure.bytes_used());
        assert!(arena.slice(1, |_| 0u8).is_err());
    }

    #[test]
    fn lazy_vectors_are_measured_exactly_and_written_only_as_they_grow() {
        let carve = |arena: &mut Arena<'static>| {
            let first = arena.lazy::<u64>(101)?;
            let eager = arena.slice(5, |_| 1u8)?;
            Ok::<_, ArenaFull>((first, eager, arena.lazy::<u8>(3)?))
        };
        let mut measure = Arena::measuring();
        carve(&mut measure).unwrap();
        assert_eq!((measure.bytes_eager(), measure.bytes_used()), (5, 16 + 816 + 16));
        assert!(carve(&mut Arena::new(region(measure.bytes_used() - 1)).unwrap()).is_err());
        for extra in 0..20 {
            let mut arena = Arena::new(region(measure.bytes_used() + extra)).unwrap();
            let (mut first, eager, mut second) = carve(&mut arena).unwrap();
            assert!(first.is_empty() && first.as_ptr().is_aligned());
            first.grow_to(first.capacity(), || u64::MAX);
            second.grow_to(3, || 2);
            assert_eq!((&*first, &*eager), (&[u64::MAX; 101][..], &[1; 5][..]));
            assert_eq!(*second, [2; 3]);
        }
    }

    #[test]
    fn small_or_misaligned_region_is_refused() {
        let mut measure = Arena::measuring();
        carve(&mut measure).unwrap();
        let mut arena = Arena::new(region(measure.bytes_used() - 1)).unwrap();
        assert_eq!(carve(&mut arena).err(), Some(ArenaFull));
        assert!(Arena::new(&mut region(8)[1..]).is_err());
    }
}
