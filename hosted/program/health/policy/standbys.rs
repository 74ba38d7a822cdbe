//! The goal for the servers that can take over from the leader.

use super::Judgement;
use super::goal::Setting;
use crate::admin::leader_status::LeaderStatus;
use crate::health::observations::Observations;
use crate::volume::servers::{ServerSlot, SlotState};
use outrider_util::command;
use outrider_util::plural::plural;

/// A volume with several slots wants one standby.
pub(super) fn judge(seen: &Observations<'_>, leader: &LeaderStatus, setting: Setting) -> Judgement {
    let is_leader = |voter: &ServerSlot| voter.slot.number() == leader.status.term.slot();
    let others = || seen.voters.iter().filter(|voter| !is_leader(voter));
    let is_ready = |voter: &&ServerSlot| {
        voter.state == SlotState::Running && !seen.unreachable.contains(&voter.slot)
    };
    let is_off = |voter: &&ServerSlot| matches!(voter.state, SlotState::New | SlotState::Stopped);

    let ready = others().filter(is_ready).count() as u32;
    let limit = setting.or_default(others().next().map(|_| 1));
    let mut judgement = Judgement::new(limit, plural(ready, "standby"));
    let Some(limit) = limit.filter(|limit| ready < *limit) else { return judgement };

    let remedy = match others().find(is_off) {
        Some(voter) => format!(
            "run `{start}` on the host of {}",
            voter.at,
            start = command!("outrider server --slot {} {}", voter.slot.number(), seen.device)
        ),
        None => "start the other servers, or add one with `outrider servers add`".to_owned(),
    };
    judgement.misses.push(format!(
        "the volume has {}, and the policy wants {limit}; {remedy}",
        judgement.found
    ));
    // Each other server that is not ready has failed, which is a condition of its own.
    judgement.is_explained = others().filter(|voter| !is_off(voter)).count() as u32 >= limit;
    judgement
}
