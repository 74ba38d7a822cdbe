//! A fuzz test of the used ring, with memory in place of a legacy MMIO device.

extern crate std;

use super::{Ring, Violation};
use crate::tests::arena;
use core::ptr::NonNull;
use outrider_hal::Block;
use proptest::prelude::{any, proptest};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::vec;
use virtio_drivers::transport::mmio::MmioTransport;
use virtio_drivers::{BufferDirection, Hal, PhysAddr};

const SIZE: usize = 16;

std::thread_local! {
    /// The descriptors and the available ring, and in the next page the used ring.
    static PAGES: Cell<*mut u16> = const { Cell::new(core::ptr::null_mut()) };
}

struct Heap;

// SAFETY: the pages are zeroed, aligned and never freed. No device uses the addresses.
unsafe impl Hal for Heap {
    fn dma_alloc(pages: usize, _: BufferDirection) -> (PhysAddr, NonNull<u8>) {
        let pages = NonNull::from(vec![Block::ZERO; pages].leak());
        PAGES.set(pages.as_ptr().cast());
        (4096, pages.cast())
    }

    unsafe fn dma_dealloc(_: PhysAddr, _: NonNull<u8>, _: usize) -> i32 {
        0
    }

    unsafe fn mmio_phys_to_virt(_: PhysAddr, _: usize) -> NonNull<u8> {
        unreachable!("only PCI maps registers")
    }

    unsafe fn share(_: NonNull<[u8]>, _: BufferDirection) -> PhysAddr {
        4096
    }

    unsafe fn unshare(_: PhysAddr, _: NonNull<[u8]>, _: BufferDirection) {}
}

fn ring() -> Ring<Heap> {
    let registers = vec![0u32; 128].leak();
    // The magic number, the version, the type and the size of the queue.
    (registers[0], registers[1], registers[2], registers[13]) = (0x7472_6976, 1, 2, SIZE as u32);
    // SAFETY: the registers are never freed.
    let transport = unsafe { MmioTransport::new(NonNull::from(registers).cast(), 512) };
    Ring::new(&mut transport.unwrap(), 0, 256, &mut arena(4096)).unwrap()
}

/// Adds a chain or returns one in each step. Most ids are those of chains that the device owns.
fn run(steps: &[(u8, u16, u32)]) {
    let (mut ring, mut owned) = (ring(), BTreeMap::new());
    let (mut added, mut used, mut is_broken) = (0, 0, false);
    for &(token, id, bytes) in steps {
        if token < 128 && owned.len() < SIZE / 3 {
            let buffers = [(); 3].map(|()| NonNull::from(vec![0; 8].leak()));
            // SAFETY: the buffers are never freed, and the entry is in the available ring.
            let head = unsafe {
                ring.add(token, &buffers[..2 + usize::from(token % 2)], 1);
                PAGES.get().add(8 * SIZE + 2 + added % SIZE).read()
            };
            assert_eq!(owned.insert(head, token), None);
            added += 1;
            continue;
        }
        let valid = owned.keys().copied().nth(usize::from(id) % owned.len().max(1));
        let id = valid.filter(|_| token < 250).unwrap_or(id % 20);
        // SAFETY: the entry and the index are in the used ring.
        unsafe {
            let ring = PAGES.get().add(2048);
            ring.add(2 + used % SIZE * 4).cast::<[u32; 2]>().write([id.into(), bytes]);
            used += 1;
            ring.add(1).write(used as u16);
        }
        is_broken |= !owned.contains_key(&id);
        if is_broken {
            assert_eq!(ring.take(), Err(Violation));
        } else {
            let token = owned.remove(&id).unwrap();
            assert_eq!(ring.take(), Ok(Some((token, (bytes as usize).min(8 << (token % 2))))));
            assert_eq!(ring.take(), Ok(None));
        }
    }
}

proptest! {
    #[test]
    fn fuzz_only_chains_that_the_device_owns_come_back(
        steps in proptest::collection::vec((any::<u8>(), any::<u16>(), 0..40u32), 0..200),
    ) {
        run(&steps);
    }
}
