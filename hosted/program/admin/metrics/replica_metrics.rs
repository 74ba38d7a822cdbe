//! The metrics of a replica, which are read from its device alone.

use super::page::Page;
use super::{bytes, float};
use crate::volume::offline::replica::Found;
use outrider_core::metrics::definitions as m;

/// Renders them.
pub(super) fn render(replica: &Found) -> Vec<u8> {
    let record = replica.state.record();
    let time = |time_s: i64| float(time_s.try_into().unwrap_or(0));
    let state_s = replica.state.base().map_or(0, |base| base.spec.time_s);
    let differing = replica.state.differing_blocks().max(replica.has_bad_super.into());

    let mut page = Page::new(&replica.volume);
    for (definition, value) in [
        (&m::REPLICA_STATE_TIMESTAMP_SECONDS, time(state_s)),
        (&m::REPLICA_VERIFIED_TIMESTAMP_SECONDS, time(record.verify.ended_s.get())),
        (&m::REPLICA_DIFFERING_BLOCKS, float(differing)),
        (&m::REPLICA_UPDATE_FAILED, float(replica.state.last_error().is_some().into())),
        (&m::REPLICA_LEFT_BYTES, bytes(record.update.blocks_left.get())),
    ] {
        page.add(definition, &[(&[], value)]);
    }
    page.text()
}
