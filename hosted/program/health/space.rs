//! The problems of space and of snapshots.
//!
//! Deleting files is the usual remedy for a lack of space, but it frees nothing that a snapshot
//! holds. So each such text ends with [`held`], which says what else to delete. See
//! `docs/recover/failures.md`.

use super::observations::Observations;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::replicas::SPACE_REMEDY;
use crate::admin::snapshots::space::FULL_BLOCKS;
use crate::size;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::snapshots::SnapshotState;
use outrider_core::format::wire::ErrorCode;
use outrider_util::command;

/// The usage, in percent, from which a volume is nearly full.
const NEARLY_FULL: u64 = 95;

/// The volume's usage in percent.
pub(super) fn used(answer: &LeaderStatus) -> u64 {
    let all = answer.space.blocks.max(1);
    let free = answer.space.blocks_free;
    u64::try_from(u128::from(all.saturating_sub(free)) * 100 / u128::from(all)).unwrap_or(100)
}

/// Reports a full volume.
pub(super) fn full(answer: &LeaderStatus) -> Option<String> {
    let quarantined = answer.status.blocks_quarantined.saturating_mul(BLOCK_BYTES as u64);
    let quarantined = match quarantined {
        0 => String::new(),
        bytes => {
            format!("; {} quarantined for evicted clients", size::show(bytes))
        }
    };
    let is_full = answer.space.blocks_free < FULL_BLOCKS;
    let remedy = "delete files, or enlarge the device and run `outrider resize`";
    is_full.then(|| format!("the volume is full: {remedy}{quarantined}{}", held(answer)))
}

/// Reports a nearly full volume.
pub(super) fn nearly_full(answer: &LeaderStatus) -> Option<String> {
    let left = size::show(answer.space.blocks_free.saturating_mul(BLOCK_BYTES as u64));
    let is_near = used(answer) >= NEARLY_FULL && answer.space.blocks_free >= FULL_BLOCKS;
    is_near
        .then(|| format!("the volume is nearly full ({left} free): delete files{}", held(answer)))
}

/// Reports a shortage of long free extents.
pub(super) fn fragmented(seen: &Observations<'_>, answer: &LeaderStatus) -> Option<String> {
    let missing = size::show(seen.shortage?.blocks.saturating_mul(BLOCK_BYTES as u64));
    Some(format!(
        "the free space is too fragmented for metadata, so creating files can fail: delete at \
         least {missing} of large files, or enlarge the device and run `outrider resize`{}",
        held(answer)
    ))
}

/// The further remedy for a lack of space, if there are snapshots.
pub(super) fn held(answer: &LeaderStatus) -> String {
    if answer.snapshots.as_ref().is_ok_and(Vec::is_empty) {
        return String::new();
    }
    let names =
        answer.replicas().into_iter().flatten().map(|replica| format!("{:?}", replica.name));
    let exception = names.reduce(|all, next| format!("{all} or {next}")).map(|names| {
        format!(
            " that is not for the replica {names}; if a replica holds the space, {SPACE_REMEDY}"
        )
    });
    format!(
        "; snapshots hold {}, and deleting their files frees nothing and may wait: see `outrider \
         snapshot list`, and delete the oldest{}",
        size::show(answer.space.blocks_held.saturating_mul(BLOCK_BYTES as u64)),
        exception.unwrap_or_default()
    )
}

/// Reports unreadable records of snapshots, or a deletion that waits for a client.
pub(super) fn snapshots(observations: &Observations<'_>, answer: &LeaderStatus) -> Option<String> {
    let closing = match &answer.snapshots {
        Ok(all) => all.iter().find(|snapshot| snapshot.state == SnapshotState::Closing)?,
        Err(ErrorCode::Busy) => return None,
        Err(error) => {
            return Some(format!(
                "the list of snapshots cannot be read ({error}), so deleted data may keep its \
                 space; run `{check}`, and then repair the volume",
                check = command!("outrider check {}", observations.device)
            ));
        }
    };

    let silent =
        answer.clients.iter().find(|client| !client.is_connected() && !client.is_evicted())?;
    Some(format!(
        "the deletion of the snapshot {:?} waits until {} answers or is evicted",
        closing.spec.name,
        observations.names.client(silent)
    ))
}
