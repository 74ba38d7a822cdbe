//! The running servers and the mounts of a volume, with the keys of their hosts.

use crate::admin::connection::{self, VerifiedLeader};
use crate::admin::leader_status::LeaderStatus;
use crate::admin::settings::unstopped;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use outrider_core::format::quorum::{HostId, SlotRecord};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::ReservationKey;
use outrider_core::reservation::Mode;
use outrider_hosted::sys::escape::plain;
use std::time::Duration;

/// A server or a mount.
pub(crate) struct Node {
    /// `server N` or `client N`.
    pub(crate) name: String,
    /// The name of its host, if a mount there has reported it.
    pub(crate) host: Option<String>,
    pub(crate) key: Option<ReservationKey>,
    /// An evicted client needs no registration.
    pub(crate) is_evicted: bool,
}

impl Node {
    pub(crate) fn is_listed_in(&self, keys: &[ReservationKey]) -> bool {
        self.key.is_some_and(|key| keys.contains(&key))
    }

    pub(crate) fn describe(&self) -> String {
        let host = self.host.as_ref().map_or(String::new(), |host| format!(" on {host}"));
        format!("{}{host}", self.name)
    }
}

/// The leader, if one runs.
pub(crate) fn leader(
    reader: &DeviceReader,
    volume: &Super,
) -> Result<Option<VerifiedLeader>, Failure> {
    let leader = connection::leader(reader, volume)?;
    Ok(leader.and_then(|leader| connection::verify_leader(reader, volume, &leader).ok()))
}

/// The leader, which must run.
pub(crate) fn running_leader(
    reader: &DeviceReader,
    volume: &Super,
) -> Result<VerifiedLeader, Failure> {
    leader(reader, volume)?.ok_or_else(|| {
        Failure::new(format!("no server is running for {}; start one, then retry", reader.name()))
    })
}

/// The leader, which must run, of a volume that must have reservations on.
pub(crate) fn enforcing_leader(
    reader: &DeviceReader,
    volume: &Super,
) -> Result<VerifiedLeader, Failure> {
    if Mode::of(volume.settings()) != Mode::Enforce {
        let (name, remedy) = (reader.name(), "run outrider reserve on first");
        return Err(Failure::new(format!("reservations are not on for {name}; {remedy}")));
    }
    running_leader(reader, volume)
}

/// The nodes of a volume that this leader serves. Takes one lease, to see which servers run.
pub(crate) fn list(
    reader: &DeviceReader,
    volume: &Super,
    leader: &VerifiedLeader,
) -> Result<Vec<Node>, Failure> {
    let before = unstopped(reader, volume);
    let status = LeaderStatus::query(volume, leader).map_err(|why| {
        Failure::new(format!("cannot query the leader of {}: {why}; retry", reader.name()))
    })?;
    let mut nodes = Vec::new();
    for client in &status.clients {
        let info = status.client_infos.iter().find(|info| info.client == client.client);
        nodes.push(Node {
            name: format!("client {}", client.client),
            host: info.map(|info| plain(String::from_utf8_lossy(info.host()))),
            key: ReservationKey::of(HostId(client.host_id)),
            is_evicted: client.is_evicted(),
        });
    }
    std::thread::sleep(Duration::from_millis(volume.fields().limits.lease_ms.get().into()));
    let has_written = |record: &SlotRecord| !before.contains(record);
    for record in unstopped(reader, volume).into_iter().filter(has_written) {
        let key = ReservationKey::of(record.host);
        let host = nodes.iter().filter(|node| node.key == key).find_map(|node| node.host.clone());
        nodes.push(Node { name: format!("server {}", record.slot), host, key, is_evicted: false });
    }
    Ok(nodes)
}
