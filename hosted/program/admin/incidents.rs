//! A volume's [health block](outrider_core::format::health_block), as commands read and change it.
//!
//! The leader is asked first, because it also has what the device has refused to store.

use super::bad_blocks::{send_report, with_leader};
use super::connection::{AdminConnection, LEADER_TIMEOUT, VerifiedLeader};
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::health_block::{
    HealthState, KnownReplica, ReplicaProgress, StoredHealth,
};
use outrider_core::format::incident::Incident;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::platform::memory::ScratchRegion;
use std::time::Duration;

/// Poll interval while a new leader loads the block.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A leader's answer.
pub(crate) type Answer<T> = Result<T, ErrorCode>;

/// Fetches the leader's copy.
pub(crate) fn query(connection: &mut AdminConnection<'_>) -> Result<Answer<StoredHealth>, String> {
    let take = |answer: &ServerAnswer<'_>| match answer {
        ServerAnswer::GetStoredHealth(stored) => Some(**stored),
        _ => None,
    };
    let polling = Polling::start(LEADER_TIMEOUT, POLL_INTERVAL);
    loop {
        match connection.request_with_timeout(
            LEADER_TIMEOUT,
            &ClientRequest::GetStoredHealth,
            take,
        )? {
            Err(ErrorCode::Busy) if polling.pause() => {}
            answer => return Ok(answer),
        }
    }
}

/// The newest contents, given what a leader has answered.
pub(crate) fn newest(
    volume: &Volume,
    answer: Option<&Result<StoredHealth, ErrorCode>>,
) -> Result<StoredHealth, Failure> {
    match answer {
        Some(Ok(stored)) => Ok(*stored),
        // A leader that has not loaded it has changed nothing.
        None | Some(Err(ErrorCode::Busy)) => Ok(volume.newest_copy::<HealthState>()?.stored),
        Some(Err(_)) => Err(Failure::new("the leader cannot read it")),
    }
}

/// The newest contents, with or without a leader.
pub(crate) fn read(volume: &Volume) -> Result<StoredHealth, Failure> {
    let answer = with_leader(&volume.device, &volume.super_block, query).ok();
    newest(volume, answer.as_ref()).map_err(|Failure { what, .. }| {
        Failure::new(format!("cannot read the health block of {}: {what}", volume.device.name()))
    })
}

/// The request that has the leader store an incident.
pub(crate) fn report_request(incident: &Incident) -> ClientRequest<'_> {
    ClientRequest::ReportIncident(incident)
}

/// Sends one change, without repeating it.
pub(crate) fn send(
    volume: &Super,
    leader: &VerifiedLeader,
    request: &ClientRequest<'_>,
) -> Result<Answer<()>, String> {
    let mut memory = ScratchRegion::default();
    let mut connection = AdminConnection::connect(&mut memory, volume, leader)?;
    connection.request_with_timeout(LEADER_TIMEOUT, request, |_| Some(()))
}

/// Makes changes durable.
fn change(
    reader: &DeviceReader,
    volume: &Super,
    requests: &[ClientRequest<'_>],
) -> Result<(), String> {
    with_leader(reader, volume, |connection| {
        for request in requests {
            send_report(connection, request, |_| Some(()))?.map_err(|error| match error {
                ErrorCode::Busy => "the volume is frozen or busy; try again later".to_owned(),
                ErrorCode::TooMany => "it has no room for another replica".to_owned(),
                error => format!("{error}; check the device, and the leader's path to it"),
            })?;
        }
        Ok(())
    })
}

/// Removes these entries, unless they have got further incidents.
pub(crate) fn accept(volume: &Volume, seen: &[Incident]) -> Result<(), Failure> {
    let requests = Vec::from_iter(seen.iter().map(ClientRequest::AcceptIncident));
    change(&volume.device, &volume.super_block, &requests).map_err(|why| {
        Failure::new(format!("cannot accept the incidents of {}: {why}", volume.device.name()))
    })
}

/// Adds an incident.
pub(crate) fn add(volume: &Volume, incident: &Incident) -> Result<(), Failure> {
    let request = report_request(incident);
    change(&volume.device, &volume.super_block, &[request]).map_err(|why| {
        Failure::new(format!("cannot add an incident to {}: {why}", volume.device.name()))
    })
}

/// Has the volume remember the progress of a replica.
pub(crate) fn note_replica(
    reader: &DeviceReader,
    volume: &Super,
    news: &KnownReplica,
) -> Result<(), Failure> {
    change(reader, volume, &[ClientRequest::NoteReplica(news)]).map_err(|why| {
        Failure::new(format!("cannot change the replicas of {}: {why}", reader.name()))
    })
}

/// Has the volume forget a replica that is retired.
pub(crate) fn forget_replica(
    reader: &DeviceReader,
    volume: &Super,
    name: &str,
) -> Result<(), Failure> {
    note_replica(reader, volume, &KnownReplica::new(name, ReplicaProgress::Retired, 0))
}
