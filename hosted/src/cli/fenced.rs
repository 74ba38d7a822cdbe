//! `outrider fenced`: an operator's confirmation that a client is fenced.
//!
//! # Invariants
//!
//! * The command succeeds only once the release of the client's loans is durable.

use crate::admin::connection::{self, Target};
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use clap::Args;
use outrider_core::format::ClientId;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, FenceConfirmation, ServerAnswer};
use outrider_hosted::sys::waiting::Waiting;
use std::path::PathBuf;
use std::time::Duration;

/// Timeout for the leader's reply. Releasing large loans takes time.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Confirm that a client is fenced, and release its space and locks.
///
/// The preallocated space of a dead client, and the files that it could still write, are
/// quarantined until it is fenced. Run this command only if its host is powered off, has rebooted,
/// or has lost access to the device. If the client can still write, it can corrupt file data.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A path in another mount of the volume, or its block device or image file.
    pub(super) path: PathBuf,
    /// The client ID, as shown by outrider status and the server logs.
    id: u64,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let target = Target::find(&options.path)?;
    target.check_served()?;
    let reader = DeviceReader::open(&target.device)?;
    let (volume, name) = (reader.volume()?, reader.name());
    let leader = connection::leader(&reader, &volume)?.ok_or_else(|| {
        Failure::new(format!(
            "no server is running for {name}; start one with outrider server, then retry"
        ))
    })?;
    let id = options.id;
    let take = |answer: &ServerAnswer<'_>| matches!(answer, ServerAnswer::Fence).then_some(());
    let request = ClientRequest::Fence(FenceConfirmation { client: ClientId(id), nonce: None });
    let _waiting = Waiting::on(format!("the leader of {name} to confirm the request"));
    let answer = connection::verify_leader(&reader, &volume, &leader).and_then(|leader| {
        connection::request_with_timeout(LEADER_TIMEOUT, &volume, &leader, &request, take)
    });
    let answer = answer.map_err(|why| {
        let at = leader.endpoint;
        Failure::new(format!(
            "the leader of {name} at {at} did not confirm the request: {why}; read its log \
             before you retry: if the client's journal is unreadable, a retry discards it"
        ))
    })?;
    answer.map_err(|error| {
        Failure::new(match error {
            ErrorCode::NotFound => {
                format!("{name} has no client {id}; see outrider status")
            }
            ErrorCode::Busy => format!("client {id} of {name} is connected; unmount it instead"),
            error => {
                format!("the leader of {name} rejected the request ({error}); see outrider status")
            }
        })
    })
}
