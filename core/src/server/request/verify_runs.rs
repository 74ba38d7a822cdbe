//! Whether the runs that a client names stand on the device of this server.
//!
//! A mount whose device is exchanged for a copy of it, by a path that leads to a snapshot for one,
//! notices that within a lease. Until then it writes to the copy, and hands over what it has
//! written.
//!
//! # Invariants
//!
//! * A run of a client enters the manifest only after its last block was read here. Clients write
//!   the blocks of a run in their order, and devices are exchanged between two writes: what comes
//!   before it has arrived too.
//!
//! What this module deliberately doesn't know: what is in the runs.

use crate::block::{Cache, Pins};
use crate::error::{Error, Stop};
use crate::format::records::ManifestEntry;
use crate::lsm::manifest::Run;
use crate::mutant::{Mutant, is_active};

/// Whether all these runs have arrived. They have been checked against the volume's size.
pub(super) fn have_arrived<'e>(
    entries: impl Iterator<Item = &'e ManifestEntry> + Clone,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<bool, Stop> {
    if is_active(Mutant::ArrivalNotSeen) {
        return Ok(true);
    }
    let blocks = entries.map(|entry| Run::new(0, 0, *entry).place().last_block());
    for (at, magic) in blocks.clone() {
        cache.hint_run(&at, magic);
    }
    let mark = pins.mark();
    for (at, magic) in blocks {
        match cache.get_run(&at, magic, pins) {
            Err(Stop::Fail(Error::Corrupt { .. })) => return Ok(false),
            got => got?,
        };
        pins.drop_to(mark);
    }
    Ok(true)
}
