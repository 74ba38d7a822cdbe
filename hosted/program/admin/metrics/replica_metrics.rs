//! The metrics of a replica, which need no source.

use super::page::Page;
use super::{bytes, float};
use crate::volume::offline::replica::Found;
use crate::volume::offline::replica::last_error::LastError;
use outrider_core::metrics::definitions as m;
use std::path::Path;

/// Renders them.
pub(super) fn render(path: &Path, replica: &Found) -> Vec<u8> {
    let record = replica.state.record();
    let time = |time_s: i64| float(time_s.try_into().unwrap_or(0));
    let state_s = replica.state.base().map_or(0, |base| base.spec.time_s);
    let differing = replica.state.differing_blocks().max(replica.has_bad_super.into());
    let has_failed = LastError::of(path, &replica.volume, &replica.state).is_some();

    let mut page = Page::new(&replica.volume);
    for (definition, value) in [
        (&m::REPLICA_STATE_TIMESTAMP_SECONDS, time(state_s)),
        (&m::REPLICA_VERIFIED_TIMESTAMP_SECONDS, time(record.verify.ended_s.get())),
        (&m::REPLICA_DIFFERING_BLOCKS, float(differing)),
        (&m::REPLICA_UPDATE_FAILED, float(has_failed.into())),
        (&m::REPLICA_LEFT_BYTES, bytes(record.update.blocks_left.get())),
        (&m::REPLICA_EARLY_DELETION_TIMESTAMP_SECONDS, time(replica.state.early_deletion_s())),
    ] {
        page.add(definition, &[(&[], value)]);
    }
    page.text()
}
