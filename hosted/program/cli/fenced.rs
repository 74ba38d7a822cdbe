//! `outrider fenced`: an operator's confirmation that a client is fenced.
//!
//! # Invariants
//!
//! * The command succeeds only once the release of the client's loans is durable.
//! * Only `--discard-journal` sends a request without the client's nonce. So no leader discards
//!   a journal otherwise.

use crate::admin::connection::{self, Target};
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::reader::{Volume, whole};
use clap::Args;
use outrider_core::format::ClientId;
use outrider_core::format::records::{ClientKey, ClientPart, ClientRecord};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, FenceConfirmation, ServerAnswer};
use outrider_direct::read::walk::Tree;
use outrider_hosted::sys::log;
use outrider_hosted::sys::waiting::Waiting;
use std::path::PathBuf;
use std::time::Duration;

/// Timeout for the leader's reply. Releasing large loans takes time.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const READ_ATTEMPTS: u32 = 50;

/// Confirm that a client is fenced, and release its space and locks.
///
/// The preallocated space of a dead client, and the blocks that it could still write, are
/// quarantined until it is fenced. Run this command only if its host is powered off, has rebooted,
/// or has lost access to the device. If the client can still write, it can corrupt the volume.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A path in another mount of the volume, or its block device or image file.
    pub(super) path: PathBuf,
    /// The client ID, as shown by outrider status and the server logs.
    id: u64,
    /// If the leader cannot read the client's journal, give up the synced changes in it.
    #[arg(long)]
    discard_journal: bool,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let target = Target::find(&options.path)?;
    target.check_served()?;
    let device = DeviceReader::open(&target.device)?;
    let volume = Volume { super_block: device.volume()?, device };
    let (Volume { device, super_block }, name, id) = (&volume, volume.device.name(), options.id);
    let leader = connection::leader(device, super_block)?.ok_or_else(|| {
        Failure::new(format!(
            "no server is running for {name}; start one with outrider server, then retry"
        ))
    })?;
    let unconfirmed = |why| {
        let at = leader.endpoint;
        Failure::new(format!(
            "the leader of {name} at {at} did not confirm the request: {why}; see its log, and \
             retry. Only --discard-journal gives up a journal that is unreadable"
        ))
    };
    let _waiting = Waiting::on(format!("the leader of {name} to confirm the request"));
    let verified = connection::verify_leader(device, super_block, &leader).map_err(unconfirmed)?;
    let send = |nonce| {
        let take = |answer: &ServerAnswer<'_>| matches!(answer, ServerAnswer::Fence).then_some(());
        let request = ClientRequest::Fence(FenceConfirmation { client: ClientId(id), nonce });
        connection::request_with_timeout(LEADER_TIMEOUT, super_block, &verified, &request, take)
    };
    // The leader may reuse a node of the tree while it is read.
    let read = || recorded_nonce(&volume, id);
    let nonce = (1..READ_ATTEMPTS).find_map(|_| read().ok()).map_or_else(read, Ok)?;
    let mut answer = nonce.map_or(Ok(Err(ErrorCode::NotFound)), |nonce| send(Some(nonce)));
    if options.discard_journal && matches!(answer, Ok(Err(ErrorCode::Io))) {
        log::warn(&format!(
            "discarding any part of the journal of client {id} that the leader cannot read, with \
             the changes that were synced there"
        ));
        answer = send(None);
    }
    answer.map_err(unconfirmed)?.map_err(|error| {
        Failure::new(match error {
            ErrorCode::NotFound => format!("{name} has no client {id}; see outrider status"),
            ErrorCode::Busy => format!("client {id} of {name} is connected; unmount it instead"),
            ErrorCode::Io => format!(
                "client {id} of {name} is fenced, but keeps its locks until the leader can read \
                 its journal; repair the leader's path to the device, or give up the client's \
                 last synced changes with --discard-journal"
            ),
            error => {
                format!("the leader of {name} rejected the request ({error}); see outrider status")
            }
        })
    })
}

/// The nonce in a client's record, if it has one.
fn recorded_nonce(volume: &Volume, id: u64) -> Result<Option<[u8; 16]>, Failure> {
    let mut nonce = None;
    volume.each(&volume.newest_root()?, Tree::Clients, &mut |key, value| {
        let key = whole::<ClientKey>(key)?;
        if key.part == ClientPart::Client as u8 && key.client.get() == id {
            nonce = Some(whole::<ClientRecord>(value)?.nonce);
        }
        Ok(())
    })?;
    Ok(nonce)
}
