//! The memory of a simulated node: lent to one incarnation, and reclaimed once that is dropped.
//!
//! A node is a `Node<'static>`, because requests that hold its buffers pass through queues that
//! outlive any borrow. A real host leaks one region and runs until it exits. A simulated host
//! restarts a hundred thousand times, so each incarnation must reuse the same memory.
//!
//! # Invariants
//!
//! * A region is lent to one incarnation at a time.
//! * Every value that may reference the region is wrapped in a [`Leased`] or dropped before one,
//!   and each `Leased` holds a [`Lease`]. The region is lent again or freed only when no lease is
//!   left. Otherwise lending panics and dropping leaks.
#![allow(unsafe_code)]

use outrider_hal::{BLOCK_BYTES, Block};
use rustix::mm::{Advice, madvise};
use std::cell::RefCell;
use std::mem::MaybeUninit;
use std::rc::Rc;

type Memory = Vec<MaybeUninit<Block>>;

/// Maximum number of allocations in a thread's pool.
const POOL_MAX: usize = 16;

std::thread_local! {
    /// Allocations of dropped hosts, reused by the next world because the kernel has to zero fresh
    /// memory.
    static POOL: RefCell<Vec<Memory>> = const { RefCell::new(Vec::new()) };
}

/// Memory of one host.
pub struct Region {
    // A Vec, not a Box: moving a Box would assert that nothing else points into it.
    memory: Vec<MaybeUninit<Block>>,
    lease: Rc<()>,
}

/// A counted reference to a lent region. The memory is not reclaimed while one exists.
#[derive(Debug, Clone)]
pub struct Lease {
    _count: Rc<()>,
}

/// A value that may hold references into a lent region.
#[derive(Debug)]
pub struct Leased<T> {
    value: T,
    lease: Lease,
}

impl Region {
    /// Allocates at least `bytes` bytes.
    #[must_use]
    pub fn new(bytes: usize) -> Region {
        let blocks = bytes.div_ceil(BLOCK_BYTES);
        let fits = |memory: &Memory| memory.len() == blocks;
        let kept =
            POOL.with_borrow_mut(|kept| kept.iter().position(fits).map(|at| kept.swap_remove(at)));
        let memory = kept.unwrap_or_else(|| {
            let mut memory = Vec::with_capacity(blocks);
            memory.resize_with(blocks, MaybeUninit::uninit);
            advise_huge_pages(&mut memory);
            memory
        });
        Region { memory, lease: Rc::new(()) }
    }

    /// Whether a lease on the region still exists.
    #[must_use]
    pub fn is_lent(&self) -> bool {
        Rc::strong_count(&self.lease) > 1
    }

    /// Lends the memory to a new incarnation.
    ///
    /// The borrower must keep references to the memory only in values that are dropped before the
    /// last clone of the lease: not in a static, not leaked, and not in another host.
    ///
    /// # Panics
    ///
    /// If the memory is already lent.
    pub fn lend(&mut self) -> (&'static mut [MaybeUninit<u8>], Lease) {
        assert!(!self.is_lent(), "an earlier incarnation still holds memory of this region");
        let bytes = self.memory.len() * BLOCK_BYTES;
        let start = self.memory.as_mut_ptr().cast::<MaybeUninit<u8>>();
        let lease = Lease { _count: self.lease.clone() };
        // SAFETY: the pointer comes from the Vec's own allocation, is valid for `bytes` bytes, and
        // any bytes are valid `MaybeUninit<u8>`s. The Vec is not touched while a lease is counted:
        // its field is private, `lend` asserts that there is none, and `drop` leaks the allocation
        // when there is one. So the reference is exclusive, and stays valid as long as the borrower
        // keeps it next to a lease, which is what this function asks of it.
        let memory = unsafe { std::slice::from_raw_parts_mut(start, bytes) };
        (memory, lease)
    }
}

/// Requests huge pages. Failure only costs speed.
fn advise_huge_pages(memory: &mut Memory) {
    let bytes = memory.len() * BLOCK_BYTES;
    // SAFETY: this range is the Vec's own, and the advice changes nothing that is in it.
    let _ = unsafe { madvise(memory.as_mut_ptr().cast(), bytes, Advice::LinuxHugepage) };
}

impl Drop for Region {
    fn drop(&mut self) {
        let memory = std::mem::take(&mut self.memory);
        if self.is_lent() {
            std::mem::forget(memory);
            return;
        }
        POOL.with_borrow_mut(|kept| {
            if kept.len() < POOL_MAX {
                kept.push(memory);
            }
        });
    }
}

impl<T> Leased<T> {
    /// Ties a value to the incarnation that holds `lease`.
    pub fn new(value: T, lease: &Lease) -> Leased<T> {
        Leased { value, lease: lease.clone() }
    }

    /// Passes the value to a function, which must keep it within the same incarnation.
    pub fn transfer<R>(self, to: impl FnOnce(T, &Lease) -> R) -> R {
        to(self.value, &self.lease)
    }

    /// The value.
    pub fn value(&self) -> &T {
        &self.value
    }

    /// The value, mutably.
    pub fn value_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

#[cfg(test)]
mod tests {
    use super::{Leased, Region};
    use outrider_core::arena::Arena;

    #[test]
    fn region_is_reused_by_each_incarnation() {
        let mut region = Region::new(3 * 4096);
        let mut first_at = None;
        for incarnation in 0..100_000u32 {
            let (memory, lease) = region.lend();
            let at = memory.as_ptr().addr();
            assert_eq!(*first_at.get_or_insert(at), at);
            let carved =
                Arena::new(memory).unwrap().slice(16, |index| index ^ incarnation).unwrap();
            let lent = Leased::new(carved, &lease);
            drop(lease);
            assert!(region.is_lent());
            assert_eq!(lent.value()[3], 3 ^ incarnation);
            drop(lent);
            assert!(!region.is_lent());
        }
    }

    #[test]
    #[should_panic = "an earlier incarnation still holds memory"]
    fn lending_twice_panics() {
        let mut region = Region::new(1);
        let _first = region.lend();
        let _second = region.lend();
    }
}
