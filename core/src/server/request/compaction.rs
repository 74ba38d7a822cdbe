//! Handlers for the result of a remote compaction, and for freeing its unused space.
//!
//! # Invariants
//!
//! * A result is applied exactly once. It counts only while the space of its job id is out, and the
//!   step that records it releases that space. A session delivers it once. The next leader knows no
//!   job ids and has not received the client's ready message, so a late result changes nothing
//!   there.
//! * One step removes the inputs from the manifest, adds the outputs, deletes the space's list and
//!   frees the unused space. After an error or an invalid result, the step deletes the list and
//!   frees all the space.
//! * The outputs are on this device: see [`verify_runs`](super::verify_runs).

use super::verify_runs::are_on_device;
use super::{Context, Halt, Progress};
use crate::error::{Error, Stop};
use crate::format::extent::Extent;
use crate::format::records::LIST_MAX;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{AT_ONCE_MAX, Compacted};
use crate::format::{ClientId, RunId};
use crate::lsm::manifest::{CHANGE_MAX, Change, Run};
use crate::lsm::picker::Pick;
use crate::mutant;
use crate::server::clients::members::Member;
use crate::server::compaction::job::Job;
use crate::server::compaction::planner::Planner;
use crate::server::compaction::remote::Space;
use crate::server::compaction::space::{Holder, end_compaction, free_job_space, unused};
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// The delay of the next pick after a client's failure.
const RETRY_ELSEWHERE: Duration = Duration::from_secs(1);

/// Records the result of a compaction. Also returns the error code if the compaction failed.
pub(in crate::server) fn compacted(
    cx: &mut Context<'_, '_>,
    now: Instant,
    planner: &mut Planner<'_>,
    member: Option<&mut Member>,
    result: &Compacted<'_>,
) -> Result<(Progress, Option<ErrorCode>), Halt> {
    let member = member.filter(|member| member.is_mounted());
    let place = member.as_ref().and_then(|member| {
        member.compactions.spaces.iter().position(|space| space.out() == Some(result.id))
    });
    let (Some(member), Some(place)) = (member, place) else {
        // A job of an earlier term, or a duplicate.
        planner.counters.unknown += 1;
        return Ok((Progress::AlreadyDone, None));
    };
    let holder = Holder::Client(member.client, place as u8);
    let job = planner.find(result.id);
    let validated = job.map(|job| match result.error {
        Some(error) => Err(error),
        None => {
            planner.jobs[job].validate(result, cx.volume_blocks).map_err(|_| ErrorCode::Invalid)
        }
    });
    let may_have_parity = cx.store.cache.volume().is_redundant;
    let validated = match validated {
        Some(Ok(outputs))
            if !may_have_parity && outputs.iter().any(|run| run.entry.stripe().is_some()) =>
        {
            Some(Err(ErrorCode::Invalid))
        }
        Some(Ok(outputs)) => {
            let entries = outputs.iter().map(|run| &run.entry);
            let is_here = are_on_device(cx, member.client, entries)?;
            Some(if is_here { Ok(outputs) } else { Err(ErrorCode::NotArrived) })
        }
        validated => validated,
    };
    let remote_state = &mut member.compactions;
    let failed = match (validated, job) {
        (Some(Ok(outputs)), Some(job)) => {
            let Job { pick, grants, .. } = &mut planner.jobs[job];
            let made = record(pick.as_ref().expect("found"), grants, &outputs, holder, cx);
            if made == Err(Stop::Fail(Error::NotFound)) {
                // An input is missing, although only this compaction may remove it.
                planner.counters.contradictions += 1;
                *pick = None;
                return Ok((Progress::More, None));
            }
            made?;
            remote_state.failures = 0;
            planner.counters.by_clients += 1;
            planner.on_changed();
            None
        }
        (validated, _) => {
            free_job_space(member.client, place as u8, cx)?;
            planner.counters.late += u64::from(job.is_none());
            let error = validated.and_then(Result::err);
            if let Some(error) = error {
                remote_state.on_failure(now);
                planner.counters.rejected += u64::from(result.error.is_none());
                planner.on_failed(now, RETRY_ELSEWHERE, error == ErrorCode::NoSpace);
            }
            error
        }
    };
    remote_state.spaces[place] = Space::Free;
    if let Some(job) = job {
        let job = &mut planner.jobs[job];
        if matches!(failed, Some(ErrorCode::Corrupt | ErrorCode::Io | ErrorCode::NotArrived)) {
            (job.needs_local_retry, job.is_slow, job.asked_at) = (true, true, now);
        } else {
            job.pick = None;
        }
    }
    Ok((Progress::Done, failed))
}

/// Replaces the inputs with the client's outputs in the manifest.
fn record(
    pick: &Pick,
    grants: &[(RunId, Extent)],
    outputs: &[Run],
    holder: Holder,
    cx: &mut Context<'_, '_>,
) -> Result<(), Stop> {
    let inputs: Vec<Run, CHANGE_MAX> = pick.runs().copied().collect();
    let freed = inputs.iter().map(|run| run.entry.extent()).chain(unused(grants, outputs));
    let mut left: Vec<Extent, LIST_MAX> = freed.collect();
    left.sort_unstable_by_key(|extent| extent.start());
    let change = Change { remove: &inputs, add: outputs };
    mutant!(InputsFreedEarly => let change = Change { remove: &[], add: &[] });
    end_compaction(&change, holder, &left, cx)
}

/// Frees the space of one job slot of a client, or of all. Returns [`Progress::AlreadyDone`] when
/// none is left.
pub(in crate::server) fn free_unused_space(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    place: Option<u8>,
) -> Result<Progress, Halt> {
    let places = place.map_or(0..AT_ONCE_MAX, |place| place..place + 1);
    for place in places {
        if free_job_space(client, place, cx)? {
            return Ok(Progress::More);
        }
    }
    Ok(Progress::AlreadyDone)
}
