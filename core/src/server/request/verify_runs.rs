//! Verification that a client's runs are on this server's device.
//!
//! If a client's device is replaced by a copy, for example by a path that leads to a snapshot, the
//! client detects that within a lease. Until then it writes to the copy and submits those runs.
//!
//! # Invariants
//!
//! * A client's run enters the manifest only after the server has read its last block. Clients
//!   write a run's blocks in order, and a device is replaced between two writes, so the earlier
//!   blocks are present too.

use super::Context;
use crate::error::{Error, Stop};
use crate::format::ClientId;
use crate::format::records::ManifestEntry;
use crate::lsm::manifest::Run;
use crate::mutant;

/// Whether all these runs are on the device. The caller has checked them against the volume's size.
pub(super) fn are_on_device<'e>(
    cx: &mut Context<'_, '_>,
    writer: ClientId,
    entries: impl Iterator<Item = &'e ManifestEntry> + Clone,
) -> Result<bool, Stop> {
    mutant!(RunsNotVerified => return Ok(true));
    let (cache, pins) = (&mut cx.store.cache, &mut *cx.pins);
    let runs = entries.map(|entry| Run::new(0, 0, *entry).place());
    if let Some(recent) = &mut cx.recent_runs {
        runs.clone().for_each(|run| recent.add(run, writer, cache));
    }
    let blocks = runs.map(|run| run.last_block());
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
