//! Querying the leader for the holders and waiters of a file's flock and fcntl locks.
//!
//! # Invariants
//!
//! * The file is not opened, and no lock is granted or released.
//! * A client that manages the file's locks alone is awaited for at most [`TIMEOUT`]. After that it
//!   is listed without its processes.

use crate::admin::connection::{self, AdminConnection};
use crate::admin::leader_status::client_infos;
use crate::volume::device::DeviceReader;
use outrider_core::file_locks::server::Limits;
use outrider_core::file_locks::{ClientOp, Message};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    ClientInfo, ClientRequest, HoldersRecord, ServerAnswer,
};
use outrider_core::quorum::Leader;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::platform::memory::ScratchRegion;
use std::time::Duration;

/// Timeout for the leader's reply, and for a client to report its locks to the leader.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Retry interval while a client has not reported its locks.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum records for one file: its locks, its waiters, and one client each for flock and fcntl.
const HOLDERS_MAX: usize = (Limits::LARGE.locks + Limits::LARGE.waits + 2) as usize;

/// A lock holder, a waiter, or a client that manages the file's locks alone.
pub(crate) type Holder = Message<ClientOp>;

/// Lists the holders and the client information, retrying until every client has reported.
pub(crate) fn query(
    reader: &DeviceReader,
    volume: &Super,
    leader: &Leader,
    ino: u64,
) -> Result<(Vec<Holder>, Vec<ClientInfo>), String> {
    let mut memory = ScratchRegion::default();
    let mut admin = AdminConnection::connect(
        &mut memory,
        volume,
        &connection::verify_leader(reader, volume, leader)?,
    )?;
    let polling = Polling::start(TIMEOUT, RETRY_INTERVAL);
    loop {
        let holders = list(&mut admin, ino)?;
        if holders.iter().all(|holder| holder.what != ClientOp::Delegated) || !polling.pause() {
            return Ok((holders, client_infos(&mut admin)?));
        }
    }
}

/// The leader's current list: locks by file offset, then waiters in queue order.
fn list(admin: &mut AdminConnection<'_>, ino: u64) -> Result<Vec<Holder>, String> {
    let mut holders: Vec<Holder> = Vec::new();
    while holders.len() <= HOLDERS_MAX {
        let asked = HoldersRecord { ino: ino.into(), skip: (holders.len() as u64).into() };
        let more =
            admin.request_with_timeout(TIMEOUT, &ClientRequest::Holders(asked), |answer| {
                let ServerAnswer::Holders(list) = answer else { return None };
                list.records().iter().map(|it| Holder::parse(it).ok()).collect::<Option<Vec<_>>>()
            })?;
        holders.extend(more.map_err(|error| match error {
            ErrorCode::Busy => {
                "it is still recovering clients' locks; see outrider status".to_owned()
            }
            error => format!("request rejected ({error})"),
        })?);
        if holders.pop_if(|last| last.what == ClientOp::Reported).is_some() {
            let held = holders.partition_point(|holder| holder.what != ClientOp::Wait);
            holders[..held].sort_by_key(|it| (it.lock.file, it.lock.span.first, it.lock.owner));
            return Ok(holders);
        }
    }
    Err("its reply is too long".to_owned())
}
