//! The list of a volume's snapshots, and the space that each holds alone.

use super::connection::{AdminConnection, LEADER_TIMEOUT};
use super::pin::RootPin;
use crate::failure::Failure;
use crate::volume::reader::Volume;
use outrider_core::format::references::SharedExtent;
use outrider_core::format::snapshots::{Era, SNAPSHOTS_MAX, Snapshot, SnapshotState};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use outrider_repair::walk::Tree;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// Whether mounts show it.
pub(crate) fn is_ready(snapshot: &Snapshot) -> bool {
    snapshot.state == SnapshotState::Ready
}

/// This host's time, as a snapshot records it.
pub(crate) fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs().cast_signed())
}

/// The leader's snapshots in all states, oldest first.
pub(crate) fn list(
    connection: &mut AdminConnection<'_>,
) -> Result<Result<Vec<Snapshot>, ErrorCode>, String> {
    let take = |answer: &ServerAnswer<'_>| match answer {
        ServerAnswer::ListSnapshots(list) => Some((Vec::from_iter(list.iter()), list.next())),
        _ => None,
    };
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next.filter(|_| all.len() <= SNAPSHOTS_MAX) {
        let request = ClientRequest::ListSnapshots(from);
        match connection.request_with_timeout(LEADER_TIMEOUT, &request, take)? {
            Ok((more, after)) => {
                all.extend(more);
                next = after;
            }
            Err(error) => return Ok(Err(error)),
        }
    }
    Ok(Ok(all))
}

/// For each of these snapshots, the blocks that nothing else keeps from being free.
pub(crate) fn blocks_held_alone(
    volume: &Volume,
    all: &[Snapshot],
) -> Result<BTreeMap<Era, u64>, Failure> {
    let _pin = RootPin::begin(&volume.device, &volume.super_block);
    let mut blocks: BTreeMap<_, _> = all.iter().map(|it| (it.era, 0)).collect();
    volume.each(&volume.newest_root()?, Tree::Shared, &mut |key, value| {
        let record = SharedExtent::parse(key, value, volume.super_block.blocks())?;
        let mut holders = record.hold.into_iter().flat_map(|hold| hold.holders(all));
        if let (Some(only), None) = (holders.next(), holders.next()) {
            let sum = blocks.entry(only.era).or_default();
            *sum = record.held_blocks().saturating_add(*sum);
        }
        Ok(())
    })?;
    Ok(blocks)
}
