//! A reader of all items of a root's runs.
//!
//! # Invariants
//!
//! * Reads go through [`Fill`], as a mount's do, and see the blocks that a reader would see now.

use super::BLOCKS;
use crate::sim::world::World;
use outrider_core::arena::{Arena, ArenaFull, REGION_ALIGN};
use outrider_core::block::{Cache, Limits, Pins, RequestId};
use outrider_core::btree::Tree;
use outrider_core::error::{Stop, Wait};
use outrider_core::format::key::KeyBytes;
use outrider_core::format::root::Root;
use outrider_core::format::run::Value;
use outrider_core::format::super_block::Super;
use outrider_core::lsm::manifest::Manifest;
use outrider_core::lsm::read::{Fill, PINS_PER_FILL, Reach};
use outrider_core::lsm::window::{ITEM_BYTES_MAX, WindowLimits};
use outrider_core::lsm::{KeyRange, range};
use outrider_core::node::More;
use outrider_core::store::trees::MANIFEST;
use outrider_hal::{BlockOp, BlockRequest, Completion};
use std::collections::BTreeMap;
use std::mem::MaybeUninit;

fn region(bytes: usize) -> &'static mut [MaybeUninit<u8>] {
    let region = vec![MaybeUninit::uninit(); bytes + REGION_ALIGN].leak();
    let pad = region.as_ptr().align_offset(REGION_ALIGN);
    &mut region[pad..][..bytes]
}

const LIMITS: Limits = Limits {
    frames: 64,
    dirty: 0,
    pins: PINS_PER_FILL,
    creates: 0,
    requests: 1,
    fresh: 0,
    freed: 0,
};
const WINDOW: WindowLimits = WindowLimits { items: 64, bytes: 16 * ITEM_BYTES_MAX };
const JOB: RequestId = RequestId { index: 0, generation: 0 };

/// A reusable reader of all items.
pub(super) struct Reader {
    cache: Cache<'static>,
    fill: Fill<'static>,
    pins: Pins<'static>,
}

impl Reader {
    /// A reader of this volume.
    pub(super) fn new(volume: &Super) -> Reader {
        let carve = |arena: &mut Arena<'static>| -> Result<_, ArenaFull> {
            let cache = Cache::carve(arena, &LIMITS, volume.volume())?;
            let fill = Fill::carve(arena, &WINDOW, &volume.fields().name_key)?;
            Ok((cache, fill, Pins::carve(arena, &LIMITS)?))
        };
        let mut measure = Arena::measuring();
        drop(carve(&mut measure));
        let mut arena = Arena::new(region(measure.bytes_used())).expect("aligned");
        let (cache, fill, pins) = carve(&mut arena).expect("measured");
        Reader { cache, fill, pins }
    }

    /// All items of a root's runs that are not deleted.
    pub(super) fn read(
        &mut self,
        world: &World,
        root: &Root,
    ) -> Result<BTreeMap<KeyBytes, Vec<u8>>, String> {
        let tree = Tree::open(MANIFEST, &root.fields().manifest);
        let manifest = Manifest::new(tree.map_err(|what| format!("{what:?}"))?, BLOCKS);
        let mut found = BTreeMap::new();
        let mut left = Some(KeyRange::all());
        while let Some(range) = left {
            self.fill.begin(&manifest, &range.first, &range, Reach::Wide);
            self.pins.begin(JOB);
            let filled = self.run(world);
            self.cache.release(&mut self.pins);
            filled?;
            let window = self.fill.window();
            for index in 0..window.len() {
                if let (key, Value::Bytes(bytes)) = window.get(index) {
                    found.insert(*key, bytes.to_vec());
                }
            }
            let next = range::after(&window.range().last);
            let next = next.filter(|next| *next <= range.last);
            left = next.map(|first| KeyRange { first, last: range.last });
        }
        Ok(found)
    }

    fn run(&mut self, world: &World) -> Result<(), String> {
        loop {
            match self.fill.step(64, &mut self.cache, &mut self.pins) {
                Ok(More::No) => return Ok(()),
                Ok(More::Yes) | Err(Stop::Wait(Wait::Again)) => {}
                Err(Stop::Wait(Wait::Block(_) | Wait::Frame)) => {
                    while let Some(BlockRequest { tag, mut op }) = self.cache.poll_transfer() {
                        if let BlockOp::Read(blkno, block) = &mut op {
                            block.0 = world.disk().content(*blkno).0;
                        }
                        self.cache.handle_completion(Completion { tag, op, result: Ok(()) });
                    }
                    while self.cache.poll_wake().is_some() {}
                }
                Err(other) => return Err(format!("the items can't be read: {other:?}")),
            }
        }
    }
}
