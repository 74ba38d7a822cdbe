//! What has come of a compaction that a client was asked for, and space that it gives back.
//!
//! # Invariants
//!
//! * Exactly once: a result counts while the space of its number is out, and the step that records
//!   it ends that. In one session it is delivered once. The next server knows of no number, and has
//!   not been told by the client that it is ready: a late result changes nothing there.
//! * One step takes the inputs out of the manifest, puts the outputs in, ends the list of the
//!   space, and frees what is left. An error, or a result that can't be, ends the list, and frees
//!   all of it.
//! * Its outputs have arrived: see [`arrival`](super::verify_runs).
//!
//! What this module deliberately doesn't know: what is merged next.

use super::verify_runs::have_arrived;
use super::{Context, Halt, Progress};
use crate::error::{Error, Stop};
use crate::format::extent::Extent;
use crate::format::records::LIST_MAX;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{AT_ONCE_MAX, Compacted};
use crate::format::{ClientId, RunId};
use crate::lsm::manifest::{CHANGE_MAX, Change, Run};
use crate::lsm::picker::Choice;
use crate::mutant::{Mutant, is_active};
use crate::server::clients::members::{Member, Standing};
use crate::server::compaction::job::Job;
use crate::server::compaction::planner::Planner;
use crate::server::compaction::remote::Space;
use crate::server::compaction::space::{Holder, end_merge, give_back, unused};
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// After a client's failure nothing is chosen for so long.
const RETRY_ELSEWHERE: Duration = Duration::from_secs(1);

/// Records what has come of a compaction. With an error, that was why it was given up.
pub(in crate::server) fn compacted(
    cx: &mut Context<'_, '_>,
    now: Instant,
    planner: &mut Planner<'_>,
    member: Option<&mut Member>,
    result: &Compacted<'_>,
) -> Result<(Progress, Option<ErrorCode>), Halt> {
    let member = member.filter(|member| member.standing == Standing::Mounted);
    let place = member.as_ref().and_then(|member| {
        member.helper.spaces.iter().position(|space| space.out() == Some(result.id))
    });
    let (Some(member), Some(place)) = (member, place) else {
        // Of another server's time, or said twice.
        planner.counters.unknown += 1;
        return Ok((Progress::Known, None));
    };
    let holder = Holder::Client(member.client, place as u8);
    let job = planner.find(result.id);
    let judged = job.map(|job| match result.error {
        Some(error) => Err(error),
        None => planner.jobs[job].judge(result, cx.volume_blocks).map_err(|_| ErrorCode::Invalid),
    });
    let judged = match judged {
        Some(Ok(outputs)) => {
            let entries = outputs.iter().map(|run| &run.entry);
            let is_here = have_arrived(entries, &mut cx.store.cache, cx.pins)?;
            Some(if is_here { Ok(outputs) } else { Err(ErrorCode::NotArrived) })
        }
        judged => judged,
    };
    let helper = &mut member.helper;
    let failed = match (judged, job) {
        (Some(Ok(outputs)), Some(job)) => {
            let Job { choice, grants, .. } = &mut planner.jobs[job];
            let made = record(choice.as_ref().expect("found"), grants, &outputs, holder, cx);
            if made == Err(Stop::Fail(Error::NotFound)) {
                // An input has gone, which only its own merge may take out.
                planner.counters.contradictions += 1;
                *choice = None;
                return Ok((Progress::More, None));
            }
            made?;
            helper.failures = 0;
            planner.counters.by_clients += 1;
            planner.on_changed();
            None
        }
        (judged, _) => {
            give_back(member.client, place as u8, cx)?;
            planner.counters.late += u64::from(job.is_none());
            let error = judged.and_then(Result::err);
            if let Some(error) = error {
                helper.on_failure(now);
                planner.counters.rejected += u64::from(result.error.is_none());
                planner.on_failed(now, RETRY_ELSEWHERE, error == ErrorCode::NoSpace);
            }
            error
        }
    };
    helper.spaces[place] = Space::Free;
    if let Some(job) = job {
        let job = &mut planner.jobs[job];
        if matches!(failed, Some(ErrorCode::Corrupt | ErrorCode::Io | ErrorCode::NotArrived)) {
            (job.is_doubted, job.is_slow, job.asked_at) = (true, true, now);
        } else {
            job.choice = None;
        }
    }
    Ok((Progress::Done, failed))
}

/// Puts what a client has made in the place of what it was made of.
fn record(
    choice: &Choice,
    grants: &[(RunId, Extent)],
    outputs: &[Run],
    holder: Holder,
    cx: &mut Context<'_, '_>,
) -> Result<(), Stop> {
    let inputs: Vec<Run, CHANGE_MAX> = choice.runs().copied().collect();
    let freed = inputs.iter().map(|run| run.entry.extent()).chain(unused(grants, outputs));
    let mut left: Vec<Extent, LIST_MAX> = freed.collect();
    left.sort_unstable_by_key(|extent| extent.start());
    let change = match is_active(Mutant::InputsFreedEarly) {
        true => Change { remove: &[], add: &[] },
        false => Change { remove: &inputs, add: outputs },
    };
    end_merge(&change, holder, &left, cx)
}

/// Gives back what a client has not used, in this place or in all. [`Progress::Known`] if that is
/// nothing any more.
pub(in crate::server) fn give_back_all(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    place: Option<u8>,
) -> Result<Progress, Halt> {
    let places = place.map_or(0..AT_ONCE_MAX, |place| place..place + 1);
    for place in places {
        if give_back(client, place, cx)? {
            return Ok(Progress::More);
        }
    }
    Ok(Progress::Known)
}
