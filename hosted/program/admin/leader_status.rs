//! The leader's status report: its state, its clients and the waiting lock requests.
//!
//! # Invariants
//!
//! * Every request has a timeout, so a query ends within seconds whatever the leader does.

use crate::admin::bad_blocks::BadBlockList;
use crate::admin::connection::{AdminConnection, VerifiedLeader};
use crate::admin::snapshots::replicas::{HeldSpace, Replica};
use crate::admin::{incidents, long_extents, snapshots};
use crate::failure::Failure;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::ClientId;
use outrider_core::format::health_block::StoredHealth;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    ClientInfo, ClientRequest, ClientStatusRecord, Health, LockWaitRecord, ServerAnswer, Statfs,
    Status, TroubleRecord,
};
use outrider_hosted::platform::memory::ScratchRegion;

/// Maximum number of waiting lock requests to fetch.
const WAITS_MAX: usize = 256;

/// The leader's full status.
#[derive(Debug, Clone)]
pub(crate) struct LeaderStatus {
    pub(crate) status: Status,
    pub(crate) space: Statfs,
    /// Ordered by client ID.
    pub(crate) clients: Vec<ClientStatusRecord>,
    pub(crate) waits: Vec<LockWaitRecord>,
    /// The client information that the leader has received. Client ID 0 is the leader itself.
    pub(crate) client_infos: Vec<ClientInfo>,
    pub(crate) bad_blocks: BadBlockList,
    pub(crate) health: Health,
    /// The reports of the clients that are in trouble, by client ID.
    pub(crate) troubles: Vec<TroubleRecord>,
    /// The leader's copy of the health block.
    pub(crate) stored_health: incidents::Answer<StoredHealth>,
    /// The free blocks in long extents, unless the volume is full.
    pub(crate) long_blocks: Option<u64>,
    /// Oldest first, or why the leader cannot list them.
    pub(crate) snapshots: Result<Vec<Snapshot>, ErrorCode>,
    /// The connection over which this status came was encrypted.
    pub(crate) is_encrypted: bool,
}

impl LeaderStatus {
    /// The shortage of long extents.
    pub(crate) fn shortage(
        &self,
        volume: &Volume,
    ) -> Result<Option<long_extents::Shortage>, Failure> {
        let are_failing = self.troubles.iter().any(|it| it.refusals != 0);
        // A busy leader may overwrite the blocks being read; the retry uses a newer root.
        let measure = || long_extents::Shortage::measure(volume, self.long_blocks, are_failing);
        measure().or_else(|_| measure()).or_else(|_| measure())
    }

    /// The replicas; `None` if the leader cannot list the snapshots.
    pub(crate) fn replicas(&self) -> Option<Vec<Replica<'_>>> {
        self.snapshots.as_deref().ok().map(Replica::all)
    }

    /// The replicas that hold more than half as much as is free.
    pub(crate) fn replica_space(&self, volume: &Volume) -> Vec<HeldSpace> {
        let all = self.snapshots.as_deref().unwrap_or_default();
        HeldSpace::above(self.space.blocks_free / 2, volume, all, self.space.blocks_held)
    }

    pub(crate) fn query(volume: &Super, leader: &VerifiedLeader) -> Result<LeaderStatus, String> {
        let mut memory = ScratchRegion::default();
        let mut connection = AdminConnection::connect(&mut memory, volume, leader)?;
        let status = connection.request(&ClientRequest::Status, |answer| match answer {
            ServerAnswer::Status(status) => Some(*status),
            _ => None,
        })?;
        let space = connection.space()?;
        let (mut clients, mut waits) = (Vec::<ClientStatusRecord>::new(), Vec::new());
        loop {
            let from = clients.last().map_or(0, |last| last.client.get().saturating_add(1));
            let request = ClientRequest::Clients(ClientId(from));
            let more = connection.request(&request, |answer| match answer {
                ServerAnswer::Clients(list) => Some(list.records().to_vec()),
                _ => None,
            })?;
            if more.is_empty() || more[0].client.get() < from {
                break;
            }
            clients.extend(more);
        }
        while waits.len() < WAITS_MAX {
            let request = ClientRequest::Waits(waits.len() as u64);
            let more = connection.request(&request, |answer| match answer {
                ServerAnswer::Waits(list) => Some(list.records().to_vec()),
                _ => None,
            })?;
            if more.is_empty() {
                break;
            }
            waits.extend(more);
        }
        let client_infos = client_infos(&mut connection)?;
        // A new leader lists the stored lost blocks once it has loaded this.
        let stored_health = incidents::query(&mut connection)?;
        let bad_blocks = BadBlockList::query(&mut connection)?;
        let health = health(&mut connection)?;
        let troubles = troubles(&mut connection, clients.len())?;
        let long_blocks = long_extents::query(&mut connection)?;
        let snapshots = match volume.has_snapshots() {
            true => snapshots::list(&mut connection)?,
            false => Ok(Vec::new()),
        };
        Ok(LeaderStatus {
            status,
            space,
            clients,
            waits,
            client_infos,
            bad_blocks,
            health,
            troubles,
            stored_health,
            long_blocks,
            snapshots,
            is_encrypted: connection.is_encrypted(),
        })
    }

    /// How long the leader has waited for an unresponsive client.
    pub(crate) fn silent_ms(&self, client: &ClientStatusRecord) -> Option<u32> {
        let left = Some(client.awaited_ms.get()).filter(|left| *left > 0)?;
        Some(self.health.limit_ms.saturating_sub(left))
    }

    /// The time until a conflict evicts an unresponsive client.
    pub(crate) fn evictable_in_ms(&self, client: &ClientStatusRecord) -> u32 {
        let courtesy = self.health.limit_ms.saturating_sub(self.health.recovery_ms);
        client.awaited_ms.get().saturating_sub(courtesy)
    }

    /// Whether the client's recovery window has passed, and it is kept for lack of a conflict.
    pub(crate) fn is_courtesy(&self, client: &ClientStatusRecord) -> bool {
        client.awaited_ms.get() > 0 && self.evictable_in_ms(client) == 0
    }
}

/// Fetches all client information.
pub(crate) fn client_infos(
    connection: &mut AdminConnection<'_>,
) -> Result<Vec<ClientInfo>, String> {
    let mut client_infos = Vec::<ClientInfo>::new();
    loop {
        let from = client_infos.last().map_or(0, |last| last.client.get().saturating_add(1));
        let request = ClientRequest::ListClientInfo(ClientId(from));
        let more = connection.request(&request, |answer| match answer {
            ServerAnswer::ListClientInfo(list) => Some(list.entries().to_vec()),
            _ => None,
        })?;
        if more.is_empty() || more[0].client.get() < from {
            break;
        }
        client_infos.extend(more);
    }
    Ok(client_infos)
}

/// Fetches at most `count` reports of trouble.
pub(crate) fn troubles(
    connection: &mut AdminConnection<'_>,
    count: usize,
) -> Result<Vec<TroubleRecord>, String> {
    let mut all = Vec::<TroubleRecord>::new();
    while all.len() < count {
        let from = ClientId(all.last().map_or(0, |last| last.client.get().saturating_add(1)));
        let next =
            connection.request(&ClientRequest::NextTrouble(from), |answer| match answer {
                ServerAnswer::NextTrouble(report) => Some(**report),
                _ => None,
            })?;
        if next.is_empty() {
            break;
        }
        all.push(next);
    }
    Ok(all)
}

/// The leader's health report.
pub(crate) fn health(connection: &mut AdminConnection<'_>) -> Result<Health, String> {
    connection.request(&ClientRequest::Health, |answer| match answer {
        ServerAnswer::Health(health) => Some(*health),
        _ => None,
    })
}
