//! The bounded resources of a mount.
//!
//! A real mount has enough of each that only a heavy load exhausts one. A scenario has a light
//! load, so it makes them scarce instead. That shows a request that waits for a resource while it
//! holds what the present users need.

use super::{BUFFERS, Platform};
use crate::sim::rng::Rng;
use outrider_hal::Block;

/// How much a mount has of each resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resources {
    /// Buffers for reads of file data.
    pub read_buffers: usize,
    /// The pending blocks from which on a write no longer uses write-behind.
    pub write_behind_blocks: usize,
    /// Blocks of file data that are read or written at a time.
    pub io_depth: usize,
    /// Slots for requests.
    pub requests: u32,
    /// Operations that run or use the device at a time.
    pub active: u32,
}

impl Resources {
    /// As much as the mount was made with.
    pub const AMPLE: Resources = Resources {
        read_buffers: 16,
        write_behind_blocks: usize::MAX,
        io_depth: BUFFERS as usize,
        requests: u32::MAX,
        active: u32::MAX,
    };

    /// Makes each resource scarce in about half of the draws.
    pub fn draw(rng: &mut Rng) -> Resources {
        let ample = Resources::AMPLE;
        Resources {
            read_buffers: rng.one_of(&[1, 1, 2, ample.read_buffers]),
            write_behind_blocks: rng.one_of(&[1, 1, 4, ample.write_behind_blocks]),
            io_depth: rng.one_of(&[1, ample.io_depth]),
            requests: rng.one_of(&[4, 6, ample.requests, ample.requests]),
            active: rng.one_of(&[1, 3, ample.active, ample.active]),
        }
    }
}

impl Platform {
    /// Whether it has exactly these resources.
    #[must_use]
    pub fn is_restricted_to(&self, resources: Resources) -> bool {
        self.resources == resources
    }

    /// Leaves it only these resources, also after a rejoin.
    pub fn restrict(&mut self, resources: Resources) {
        self.resources = resources;
        for mount in self.next_mounts.iter_mut().chain([&mut self.mount]) {
            mount.restrict_slots(resources.requests, resources.active);
        }
    }

    /// A buffer for one block I/O, unless the queue is full.
    pub(super) fn take_io_buffer(&mut self) -> Option<&'static mut Block> {
        if BUFFERS as usize - self.buffers.len() >= self.resources.io_depth {
            self.shortages += 1;
            return None;
        }
        self.buffers.pop()
    }
}
