//! Scripts for the incidents that the leader stores in the health block.

use super::Script;
use super::bad_data::{admin_state, durable};
use super::checksums::pair::Pair;
use super::checksums::pair::Step::{Checksums, Commit, Swap, Write};
use super::freezes::ask;
use super::journals::stage::{OTHER, WRITER};
use super::offline::agent::{BLOCK, blocks, read_op};
use crate::check::Violation;
use crate::scenario::operator::Operator;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::op::OpError;
use outrider_core::client::op::checksums::ChecksumAction::Off;
use outrider_core::format::Ino;
use outrider_core::format::checksums::Unit;
use outrider_core::format::health_block::HealthState;
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_core::format::quorum::Slot;
use outrider_core::format::slot_copies::SlotCopies;
use outrider_core::format::wire::message::{ClientRequest, ScrubRecord, ScrubScope};
use outrider_core::quorum::DeviceProblem;
use outrider_core::server::Server;

/// Runs until a leader has answered the request. Returns what is durable at that moment.
fn send(stage: &mut Cluster, request: ClientRequest<'static>) -> Result<Vec<Incident>, Violation> {
    let operator = ask(stage, request);
    let is_accepted =
        |world: &World| world.guest(operator).is_some_and(|at: &Operator| at.is_accepted);
    stage.until("the leader has answered", is_accepted)?;
    let durable = stored(stage);

    stage.world.with(operator, |at: &mut Operator, now| at.hang_up(now));
    stage.wait(SECOND)?;
    stage.world.crash(operator);
    Ok(durable)
}

/// The durable incidents.
fn stored(stage: &Cluster) -> Vec<Incident> {
    durable::<HealthState>(stage).stored.incidents.iter().copied().collect()
}

fn replace_leader(stage: &mut Cluster) -> Result<(), Violation> {
    let leader = stage.leader();
    stage.world.crash(leader);
    stage.wait(SECOND * 30)?;
    stage.world.boot(leader);
    stage.wait(SECOND * 10)
}

/// Each leader dies after it has answered a report, and a copy of its block goes bad.
pub const REMEMBERED: Script = Script { name: "losses outlast their leaders", run: remembered };

fn remembered() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Small)?;
    let losses: &'static [Incident] = Vec::leak(Vec::from_iter((1..=3).map(|host| {
        Incident::new(IncidentKind::LostWrite, &[host], 1000, b"").with_files([Ino(7)])
    })));
    for (count, loss) in (1..).zip(losses) {
        let durable = send(&mut pair.stage, ClientRequest::ReportIncident(loss))?;
        pair.stage.require("an answered report is durable", durable == losses[..count])?;

        let slot = Slot::ALL[usize::from(pair.stage.leader().0)];
        pair.flip(HealthState::copies(slot)[count % 2]);
        replace_leader(&mut pair.stage)?;
        // The reporter may have missed the answer.
        send(&mut pair.stage, ClientRequest::ReportIncident(loss))?;
        pair.stage.require("it counts once", stored(&pair.stage) == losses[..count])?;
    }

    // The operator has not seen the first host's second loss.
    let stage = &mut pair.stage;
    let again = Box::leak(Box::new(Incident { last_ms: 2000.into(), ..losses[0] }));
    send(stage, ClientRequest::ReportIncident(again))?;
    losses
        .iter()
        .try_for_each(|loss| send(stage, ClientRequest::AcceptIncident(loss)).map(drop))?;
    let left = stored(stage);
    stage.require("only that entry stays", left.len() == 1 && left[0].count == 2)?;

    for findings in [5, 0] {
        send(stage, ClientRequest::ScrubFinished(ScrubRecord::new(3000, 1, findings)))?;
        replace_leader(stage)?;
        let errors: u32 = stored(stage).iter().skip(1).map(|entry| entry.count.get()).sum();
        stage.require("the last scrub's errors are stored", errors == findings)?;
    }
    Ok(())
}

/// Both copies of the newest health block go bad.
pub const CORRUPT: Script = Script { name: "a corrupt health block is a loss", run: corrupt };

fn corrupt() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Small)?;
    let error = Box::leak(Box::new(Incident::new(IncidentKind::Error, b"a", 1000, b"")));
    send(&mut pair.stage, ClientRequest::ReportIncident(error))?;

    // The server of the last slot never leads, so its copies are never written again.
    let slots = [Slot::ALL[usize::from(pair.stage.leader().0)], Slot::ALL[Slot::ALL.len() - 1]];
    slots.into_iter().flat_map(HealthState::copies).for_each(|blkno| pair.flip(blkno));
    let stage = &mut pair.stage;
    replace_leader(stage)?;

    let found = send(stage, ClientRequest::ReportIncident(error))?;
    let loss = found.into_iter().find(|entry| entry.kind() == Some(IncidentKind::LostIncidents));
    stage.require("the loss of the block is stored", loss.is_some())?;

    let loss = Box::leak(Box::new(loss.expect("it was required")));
    send(stage, ClientRequest::AcceptIncident(loss))?;
    replace_leader(stage)?;
    let found = send(stage, ClientRequest::ReportIncident(error))?;
    stage.require("once it is accepted, it does not return", found == [*error])
}

/// One transfer of a mount fails for a bad sector, and another although the leader can read it.
pub const PATHS: Script = Script { name: "a failing path is told from a bad sector", run: paths };

fn paths() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Small)?;
    // The file has two extents, and the sector will be in the second.
    pair.run(&[Checksums(Off), Write(0, BLOCK), Commit, Swap, Write(0, 64 * BLOCK), Commit, Swap])?;
    pair.run(&[Write(2 * BLOCK, BLOCK), Commit])?;
    let blkno = pair.blkno(2 * BLOCK)?;
    let file = pair.stage.open_at_once(OTHER, pair.files[0].ino)?;

    for is_sector_bad in [false, true] {
        pair.stage.world.disk_mut().make_unreadable(blkno, true);
        pair.stage.answers(OTHER, &read_op(file, blocks(0, 3)), Err(OpError::Io))?;
        pair.stage.world.disk_mut().make_unreadable(blkno, is_sector_bad);
        pair.stage.wait(SECOND * 10)?;

        let found = stored(&pair.stage);
        let is_first_only = matches!(&found[..], [only] if only.count == 1
            && only.kind() == Some(IncidentKind::FailedIo)
            && only.files().eq([file.ino]));
        pair.stage.require(&format!("only the first blames the host: {found:?}"), is_first_only)?;
    }
    Ok(())
}

/// An idle mount and a standby lose their paths, while the leader keeps its own.
pub const IDLE_PATHS: Script = Script { name: "idle nodes report a lost path", run: idle_paths };

fn idle_paths() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let standby = HostId(1 - stage.leader().0);
    let reports = |stage: &mut Cluster| {
        let mounts = [WRITER, OTHER].map(|host| {
            stage.world.with(host, |at: &mut Platform, _| at.mount.poll_failing_device())
        });
        let incident = stage.world.with(standby, |at: &mut Server<'static>, _| at.poll_incident());
        let kind = incident.flatten().and_then(|incident| incident.kind());
        (mounts.map(|mount| mount == Some(true)), kind)
    };

    stage.wait(SECOND * 10)?;
    stage.world.fail_disk_path(WRITER);
    stage.world.fail_disk_path(standby);
    stage.wait(SECOND * 3)?;
    let early = reports(&mut stage);
    stage.require("a short outage is not reported", early == ([false; 2], None))?;

    for wait in [SECOND * 20, MINUTE] {
        stage.wait(wait)?;
        let found = reports(&mut stage);
        let is_right = found == ([true, false], Some(IncidentKind::FailedIo));
        stage.require(&format!("both report it, and no other node: {found:?}"), is_right)?;
    }

    let problem = stage.server(standby).voter().device_problem();
    let blames_slot = matches!(problem, None | Some(DeviceProblem::UnreadableSlot(_)));
    stage.require(&format!("the standby blames no other server: {problem:?}"), !blames_slot)
}

/// A scrub reports its metadata, and much later its data, each to another leader.
pub const SCRUB_PARTS: Script = Script { name: "a scrub ends with its data", run: scrub_parts };

fn scrub_parts() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    // The part, its time and its findings; then the stored times and errors.
    for (scope, time_s, findings, expected) in [
        (ScrubScope::Whole, 1, 0, (1000, 1, 0)),
        (ScrubScope::Metadata, 2, 3, (1000, 2, 3)),
        (ScrubScope::Data, 9, 0, (9000, 2, 3)),
        (ScrubScope::Metadata, 10, 0, (9000, 10, 0)),
    ] {
        let record = ScrubRecord::new(time_s * 1000, 1, findings).with_scope(scope);
        let incidents = send(&mut stage, ClientRequest::ScrubFinished(record))?;
        let errors: u32 = incidents.iter().map(|entry| entry.count.get()).sum();
        let state = admin_state(&stage);
        let found = (state.scrubbed_ms, state.metadata_scrubbed_s, errors);
        stage.require(&format!("{scope:?} leaves {expected:?}: {found:?}"), found == expected)?;
        replace_leader(&mut stage)?;
    }
    Ok(())
}
