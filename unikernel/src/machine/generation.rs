//! The VM generation id, which QEMU writes into memory before a loaded machine runs.

use super::handover::FwCfg;
use super::paging::map_reserved;
use core::ptr::NonNull;
use outrider_unikernel::firmware::fw_cfg::generation_id_address;

/// The id, and its last value.
pub(crate) struct GenerationId {
    id: NonNull<[u64; 2]>,
    last: [u64; 2],
}

impl GenerationId {
    /// `None` if the machine has none.
    pub(crate) fn find() -> Option<GenerationId> {
        let id = map_reserved(generation_id_address(&mut FwCfg)?, 16).ok()?.cast();
        let mut found = GenerationId { id, last: [0; 2] };
        found.poll_change();
        Some(found)
    }

    /// Whether it has changed since the last call.
    pub(crate) fn poll_change(&mut self) -> bool {
        // SAFETY: the id is aligned and stays mapped.
        let id = unsafe { self.id.read_volatile() };
        core::mem::replace(&mut self.last, id) != id
    }
}
