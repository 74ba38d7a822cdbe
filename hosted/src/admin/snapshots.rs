//! The list of a volume's snapshots, and the space that each holds alone.

use super::connection::{AdminConnection, LEADER_TIMEOUT};
use super::pin::RootPin;
use crate::failure::Failure;
use crate::volume::reader::Volume;
use outrider_core::format::Ino;
use outrider_core::format::references::{Hold, SharedExtent};
use outrider_core::format::snapshots::{Era, InoKind, SNAPSHOTS_MAX, Snapshot, SnapshotState};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use outrider_repair::walk::Tree;
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::{SystemTime, UNIX_EPOCH};

/// Whether mounts show it.
pub(crate) fn is_ready(snapshot: &Snapshot) -> bool {
    snapshot.state == SnapshotState::Ready
}

/// Whether a file of a mount is live, in a snapshot, or a `.snapshots`.
pub(crate) fn kind_of(file: &Metadata) -> InoKind {
    InoKind::of(Ino(file.ino()))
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
    let mut blocks: BTreeMap<_, u64> = all.iter().map(|it| (it.era, 0)).collect();
    each_hold(volume, |hold, len| {
        let mut holders = hold.holders(all);
        if let (Some(only), None) = (holders.next(), holders.next()) {
            let sum = blocks.entry(only.era).or_default();
            *sum = sum.saturating_add(len);
        }
    })?;
    Ok(blocks)
}

/// The blocks that the deletion of `some` of the snapshots would free. Both lists are in order.
pub(crate) fn blocks_held_only_by(
    volume: &Volume,
    all: &[Snapshot],
    some: &[Snapshot],
) -> Result<u64, Failure> {
    let mut sum = 0_u64;
    each_hold(volume, |hold, len| {
        if hold.holders(all).count() == hold.holders(some).count() {
            sum = sum.saturating_add(len);
        }
    })?;
    Ok(sum)
}

/// Visits each held extent, with its number of blocks.
fn each_hold(volume: &Volume, mut visit: impl FnMut(Hold, u64)) -> Result<(), Failure> {
    let _pin = RootPin::begin(&volume.device, &volume.super_block);
    volume.each(&volume.newest_root()?, Tree::Shared, &mut |key, value| {
        let record = SharedExtent::parse(key, value, volume.super_block.blocks())?;
        record.hold.into_iter().for_each(|hold| visit(hold, record.held_blocks()));
        Ok(())
    })
}
