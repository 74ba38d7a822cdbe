//! Changes of a volume's settings while it is in use.
//!
//! # Invariants
//!
//! * A request names the settings that it replaces. After a lost answer or a change of the leader,
//!   the settings are read and edited again, so nothing is applied twice.
//! * No change is requested during a freeze. The leader would apply it at the thaw, even if the
//!   command had failed or was interrupted by then.

use super::connection::{self, AdminConnection, Target};
use super::leader_status::{client_infos, health};
use super::retries::{Retries, Setback};
use crate::failure::Failure;
use crate::size;
use crate::volume::device::{DeviceReader, RESCAN};
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::features;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Slot, SlotRecord, State, parse};
use outrider_core::format::settings::Settings;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    ClientInfo, ClientRequest, NodeId, OBSTACLES_MAX, Obstacle, Reason, ServerAnswer,
};
use outrider_core::quorum::Leader;
use outrider_hal::BLOCK_BYTES;
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use outrider_hosted::sys::waiting::Waiting;
use std::time::Duration;

/// Timeout for the leader's answer. It waits up to 10 s for the other nodes.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Changed {
    /// The settings that the command found.
    pub(crate) before: Settings,
    /// The values that are now in effect.
    pub(crate) after: Settings,
}

/// Computes the wanted settings from the current ones, or refuses.
type Edit<'a> = dyn FnMut(&Settings) -> Result<Settings, Failure> + 'a;

/// Changes the settings of a served volume to what `edit` makes of them. `edit` may be called
/// again, also on its own result.
pub(crate) fn change(
    target: &Target,
    mut edit: impl FnMut(&Settings) -> Result<Settings, Failure>,
) -> Result<Changed, Failure> {
    target.check_served()?;
    let reader = DeviceReader::open(&target.device)?;
    let volume = reader.volume()?;
    features::require(&target.device, &volume)?;

    let mut change =
        Change { reader: &reader, volume: &volume, before: None, progress: Progress::Nothing };
    let _waiting = Waiting::on(format!("the leader of {} to confirm the change", reader.name()));
    let retries = Retries::begin(&volume);
    loop {
        let why = match change.attempt(&mut edit) {
            Ok(changed) => return Ok(changed),
            Err(Setback::Final(failure)) => return Err(failure),
            Err(Setback::Retry(why)) => why,
        };
        if !retries.pause(change.before.is_some()) {
            let name = reader.name();
            let is_sent = change.progress == Progress::Sent;
            let pending = if is_sent { ", but it may still take effect" } else { "" };
            return Err(Failure::new(format!(
                "the leader of {name} did not confirm the change: {why}{pending}; see outrider \
                 status, then repeat the command"
            )));
        }
    }
}

/// The records of the servers that have not been shut down.
pub(crate) fn unstopped(reader: &DeviceReader, volume: &Super) -> Vec<SlotRecord> {
    let record = |(slot, block)| parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()?;
    let blocks = QuorumBlocks::read_or_zero(reader);
    blocks.iter().filter_map(record).filter(|record| record.state != State::Stopped).collect()
}

/// A size in blocks, for a message.
pub(crate) fn show_blocks(blocks: u64) -> String {
    size::show(blocks.saturating_mul(BLOCK_BYTES as u64))
}

/// A change in progress.
struct Change<'a> {
    reader: &'a DeviceReader,
    volume: &'a Super,
    /// The settings according to the first leader that answered.
    before: Option<Settings>,
    progress: Progress,
}

/// How far the attempts have got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Nothing,
    /// The operator has been told of a freeze.
    AwaitsThaw,
    /// A leader may have received the request.
    Sent,
}

impl Change<'_> {
    fn attempt(&mut self, edit: &mut Edit<'_>) -> Result<Changed, Setback> {
        let (reader, volume, name) = (self.reader, self.volume, self.reader.name());
        let Some(leader) = connection::leader(reader, volume)? else {
            if self.before.is_none() && unstopped(reader, volume).is_empty() {
                return Err(Setback::Final(Failure::new(format!(
                    "no server is running for {name}; start one with outrider server, then retry"
                ))));
            }
            return Err(Setback::Retry("no server leads".to_owned()));
        };
        let verified =
            connection::verify_leader(reader, volume, &leader).map_err(Setback::Retry)?;
        let mut memory = ScratchRegion::default();
        let connected = AdminConnection::connect(&mut memory, volume, &verified);
        let mut connection = connected.map_err(Setback::Retry)?;
        let current = current_settings(&mut connection).map_err(Setback::Retry)?;
        let before = *self.before.get_or_insert(current);
        let after = edit(&current)?;
        let health = health(&mut connection).map_err(Setback::Retry)?;
        if after != current && health.frozen_ms > 0 {
            if self.progress == Progress::Nothing {
                log::notice(&format!("{name} is frozen; waiting for the thaw"));
                self.progress = Progress::AwaitsThaw;
            }
            return Err(Setback::Retry("the volume is frozen".to_owned()));
        }
        self.progress = Progress::Sent;
        let take = |answer: &ServerAnswer<'_>| match answer {
            ServerAnswer::Configure(list) => Some(list.iter().collect::<Vec<_>>()),
            _ => None,
        };
        let request = ClientRequest::Configure(after);
        let answer = connection.request_with_timeout(ANSWER_TIMEOUT, &request, take);
        match answer.map_err(Setback::Retry)? {
            Ok(obstacles) if obstacles.is_empty() => Ok(Changed { before, after }),
            Ok(obstacles) => {
                // Without host names, the client IDs still identify the mounts.
                let infos = client_infos(&mut connection).unwrap_or_default();
                Err(self.refusal(&obstacles, &infos).into())
            }
            Err(ErrorCode::Busy | ErrorCode::Stale) => {
                Err(Setback::Retry("another change is in progress".to_owned()))
            }
            Err(ErrorCode::BadFeature) => Err(self.too_old(&leader, &after).into()),
            Err(error) => Err(Setback::Final(Failure::new(format!(
                "the leader of {name} could not complete the change ({error}); see its log, then \
                 repeat the command"
            )))),
        }
    }

    /// The failure for a leader that lacks a wanted feature.
    fn too_old(&self, leader: &Leader, wanted: &Settings) -> Failure {
        let known = self.before.map_or(0, |before| before.features);
        let node = NodeId::Voter(leader_slot(leader));
        let detail = wanted.features & !known;
        self.refusal(&[Obstacle { node, reason: Reason::TOO_OLD, detail }], &[])
    }

    fn server(&self, slot: Slot) -> String {
        let at = QuorumBlocks::read_or_zero(self.reader).address(self.volume, slot);
        let at = at.map(|at| format!(" at {at}"));
        format!("the server of slot {slot}{}", at.unwrap_or_default())
    }

    /// The message that names each obstacle, and each remedy once.
    fn refusal(&self, obstacles: &[Obstacle], infos: &[ClientInfo]) -> Failure {
        let (mut problems, mut remedies) = (Vec::new(), Vec::new());
        for obstacle in obstacles {
            let node = match obstacle.node {
                NodeId::Voter(slot) => self.server(slot),
                NodeId::Client(client) => {
                    let info = infos.iter().find(|info| info.client.get() == client.0);
                    let text = |bytes| plain(String::from_utf8_lossy(bytes));
                    let at = info.map(|it| format!(" ({}:{})", text(it.host()), text(it.at())));
                    format!("client {client}{}", at.unwrap_or_default())
                }
            };
            let (problem, remedy) = explain(obstacle);
            problems.push(format!("{node} {problem}"));
            if !remedies.contains(&remedy) {
                remedies.push(remedy);
            }
        }
        let more = if obstacles.len() == OBSTACLES_MAX { ", and perhaps others" } else { "" };
        Failure::new(format!(
            "{} was not changed: {}{more}; {}, then repeat the command",
            self.reader.name(),
            problems.join(", "),
            remedies.join("; ")
        ))
    }
}

fn leader_slot(leader: &Leader) -> Slot {
    Slot::new(leader.term.slot()).expect("the term is that of a verified quorum block")
}

fn current_settings(connection: &mut AdminConnection<'_>) -> Result<Settings, String> {
    connection.request(&ClientRequest::GetSettings, |answer| match answer {
        ServerAnswer::GetSettings(settings) => Some(*settings),
        _ => None,
    })
}

/// What is wrong with the node, and the remedy.
fn explain(obstacle: &Obstacle) -> (String, String) {
    let detail = obstacle.detail;
    match obstacle.reason {
        Reason::NO_ANSWER => (
            "has not answered".to_owned(),
            "wait until outrider status shows it connected or evicted".to_owned(),
        ),
        Reason::TOO_OLD => (
            format!("is too old for {}", features::names(detail).join(" and ")),
            "upgrade and restart what is too old".to_owned(),
        ),
        Reason::SMALL_DEVICE => (
            format!("sees only {} of the device", show_blocks(detail)),
            format!("rescan the device there ({RESCAN})"),
        ),
        Reason::IO => {
            (format!("cannot access block {detail}"), "see the system log of its host".to_owned())
        }
        Reason::UNENCRYPTED => (
            "does not encrypt its connection".to_owned(),
            "unmount it, and omit noencrypt".to_owned(),
        ),
        Reason::UNFENCED => (
            "is evicted but not fenced".to_owned(),
            "reboot its host, or power it off and run outrider fenced".to_owned(),
        ),
        Reason::NOT_RUNNING => ("is not running".to_owned(), "start it".to_owned()),
        Reason::RUNNING => ("is running".to_owned(), "stop it".to_owned()),
        Reason::NOT_STOPPED => (
            "was not shut down cleanly".to_owned(),
            "wait until outrider servers list shows it down".to_owned(),
        ),
        Reason(other) => (format!("objects (reason {other})"), "see its log".to_owned()),
    }
}

/// Enables the `wanted` features.
pub(crate) fn enable(target: &Target, wanted: u64) -> Result<Changed, Failure> {
    change(target, |current| Ok(Settings { features: current.features | wanted, ..*current }))
}

#[cfg(test)]
mod tests {
    use super::{NodeId, Obstacle, Reason, explain};
    use outrider_core::format::ClientId;

    #[test]
    fn unfenced_client_is_explained_with_its_remedy() {
        let node = NodeId::Client(ClientId(4));
        let (problem, remedy) = explain(&Obstacle { node, reason: Reason::UNFENCED, detail: 0 });
        assert_eq!(problem, "is evicted but not fenced");
        assert!(remedy.ends_with("outrider fenced"), "{remedy}");
    }
}
