//! Changes of a volume's [settings](crate::format::settings): the leader's notices to the mounts,
//! their answers, and the reasons for a refusal.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::error::Corruption;
use crate::format::ClientId;
use crate::format::quorum::Slot;
use crate::format::settings::{Settings, SettingsRecord};
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

record! {
    /// The leader's notice of the settings.
    pub struct SettingsNoticeRecord [80] {
        /// The confirmed settings.
        current: SettingsRecord,
        /// The settings that the leader wants to commit; zero if none.
        proposed: SettingsRecord,
    }

    /// A mount's answer to a notice.
    pub struct ReadinessRecord [24] {
        /// Size of its device in blocks, measured after the notice arrived.
        device_blocks: U64,
        /// The incompatible features that it supports.
        features_known: U64,
        /// 0, or the [`Reason`] why it cannot follow the proposal.
        objection: u8,
        /// Zero.
        reserved: [u8; 7],
    }

    /// A node that prevents a change.
    pub struct ObstacleRecord [18] {
        /// The client ID, or the voter's slot.
        id: U64,
        /// A number that depends on the reason.
        detail: U64,
        /// 0 for a client, 1 for a voter.
        is_voter: u8,
        /// A [`Reason`]: 1 the node has not answered; 2 it lacks the features in `detail`; 3 its
        /// device has only `detail` blocks; 4 it cannot access block `detail`; 5 its connection
        /// is not encrypted; 6 it is evicted, and not fenced; 16 a voter to be added is not
        /// running; 17 a voter to be removed is running; 18 it was not shut down cleanly. A
        /// receiver accepts any value.
        reason: u8,
    }
}

/// Maximum number of entries in an [`ObstacleList`].
pub const OBSTACLES_MAX: usize = 8;

/// The leader's notice of the settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SettingsNotice {
    /// The confirmed settings.
    pub current: Settings,
    /// The settings that the leader commits once all nodes can follow them.
    pub proposed: Option<Settings>,
}

/// A mount's answer to a [`SettingsNotice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readiness {
    /// Size of its device in blocks, measured after the notice arrived.
    pub device_blocks: u64,
    /// The incompatible features that it supports.
    pub features_known: u64,
    /// Another reason why it cannot follow the proposal.
    pub objection: Option<Reason>,
}

/// The reason why a node prevents a change. A peer may send numbers that are not listed here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reason(pub u8);

impl Reason {
    /// It has not answered.
    pub const NO_ANSWER: Reason = Reason(1);
    /// Its program lacks the features in `detail`.
    pub const TOO_OLD: Reason = Reason(2);
    /// Its device has only `detail` blocks.
    pub const SMALL_DEVICE: Reason = Reason(3);
    /// It cannot read or write block `detail`.
    pub const IO: Reason = Reason(4);
    /// Its connection is not encrypted.
    pub const UNENCRYPTED: Reason = Reason(5);
    /// It is evicted, and not fenced.
    pub const UNFENCED: Reason = Reason(6);
    /// It is to be added, but is not running.
    pub const NOT_RUNNING: Reason = Reason(16);
    /// It is to be removed, but is running.
    pub const RUNNING: Reason = Reason(17);
    /// It is to be removed, but was not shut down cleanly.
    pub const NOT_STOPPED: Reason = Reason(18);
}

/// A node of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeId {
    /// A mount.
    Client(ClientId),
    /// The server in this slot.
    Voter(Slot),
}

/// A node that prevents a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Obstacle {
    /// The node.
    pub node: NodeId,
    /// The reason.
    pub reason: Reason,
    /// A number that depends on the reason.
    pub detail: u64,
}

impl ObstacleRecord {
    /// Encodes an obstacle.
    #[must_use]
    pub fn new(obstacle: &Obstacle) -> ObstacleRecord {
        let (is_voter, id) = match obstacle.node {
            NodeId::Client(client) => (0, client.0),
            NodeId::Voter(slot) => (1, slot.number().into()),
        };
        let (detail, reason) = (obstacle.detail.into(), obstacle.reason.0);
        ObstacleRecord { id: id.into(), detail, is_voter, reason }
    }

    fn parse(&self) -> Option<Obstacle> {
        let node = match self.is_voter {
            0 => NodeId::Client(self.id.into()),
            1 => NodeId::Voter(Slot::new(u8::try_from(self.id.get()).ok()?)?),
            _ => return None,
        };
        Some(Obstacle { node, reason: Reason(self.reason), detail: self.detail.get() })
    }
}

/// The first nodes that prevent a change. It is empty if the change was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObstacleList<'p>(&'p [ObstacleRecord]);

impl<'p> ObstacleList<'p> {
    /// Checks the number and the contents of the records.
    pub fn new(records: &'p [ObstacleRecord]) -> Result<ObstacleList<'p>, Malformed> {
        if records.len() > OBSTACLES_MAX {
            return Err(Malformed::Count);
        }
        let is_valid = records.iter().all(|record| record.parse().is_some());
        if is_valid { Ok(ObstacleList(records)) } else { Err(Malformed::Value) }
    }

    /// The obstacles.
    pub fn iter(&self) -> impl Iterator<Item = Obstacle> + use<'p> {
        self.0.iter().filter_map(ObstacleRecord::parse)
    }
}

impl<'p> Content<'p> for ObstacleList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<ObstacleRecord>(0, OBSTACLES_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<ObstacleRecord>()];

    fn parse(payload: &'p [u8]) -> Result<ObstacleList<'p>, Malformed> {
        let records = <[ObstacleRecord]>::ref_from_bytes(payload);
        ObstacleList::new(records.map_err(|_| Malformed::Length)?)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

fn parse_settings(record: &SettingsRecord) -> Result<Option<Settings>, Malformed> {
    record.parse().map_err(|what| match what {
        Corruption::Reserved => Malformed::Reserved,
        _ => Malformed::Value,
    })
}

impl Content<'_> for Settings {
    const BYTES: Bytes = Bytes::of::<SettingsRecord>();

    fn parse(payload: &[u8]) -> Result<Settings, Malformed> {
        parse_settings(exact(payload)?)?.ok_or(Malformed::Zero)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&SettingsRecord::new(Some(self)));
    }
}

impl Content<'_> for SettingsNotice {
    const BYTES: Bytes = Bytes::of::<SettingsNoticeRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<SettingsNoticeRecord>()];

    fn parse(payload: &[u8]) -> Result<SettingsNotice, Malformed> {
        let record: &SettingsNoticeRecord = exact(payload)?;
        let current = parse_settings(&record.current)?.ok_or(Malformed::Zero)?;
        Ok(SettingsNotice { current, proposed: parse_settings(&record.proposed)? })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&SettingsNoticeRecord {
            current: SettingsRecord::new(Some(&self.current)),
            proposed: SettingsRecord::new(self.proposed.as_ref()),
        });
    }
}

impl Content<'_> for Readiness {
    const BYTES: Bytes = Bytes::of::<ReadinessRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<ReadinessRecord>()];

    fn parse(payload: &[u8]) -> Result<Readiness, Malformed> {
        let record: &ReadinessRecord = exact(payload)?;
        reserved(&record.reserved)?;
        Ok(Readiness {
            device_blocks: record.device_blocks.get(),
            features_known: record.features_known.get(),
            objection: (record.objection != 0).then_some(Reason(record.objection)),
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&ReadinessRecord {
            device_blocks: self.device_blocks.into(),
            features_known: self.features_known.into(),
            objection: self.objection.map_or(0, |reason| reason.0),
            reserved: [0; 7],
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
pub(in crate::format::wire) mod samples {
    use super::{ObstacleRecord, Readiness, Reason, Settings, SettingsNotice, U64};

    pub(in crate::format::wire) const SETTINGS: Settings = Settings {
        sequence: 2,
        generation: 3,
        blocks: 0x10000,
        features: 0x71,
        switches: 1,
        voters: 5,
    };
    pub(in crate::format::wire) const NOTICE: SettingsNotice =
        SettingsNotice { current: SETTINGS, proposed: Some(SETTINGS) };
    pub(in crate::format::wire) const READINESS: Readiness =
        Readiness { device_blocks: 0x20000, features_known: 0x71, objection: Some(Reason::IO) };
    pub(in crate::format::wire) const OBSTACLES: &[ObstacleRecord] =
        &[ObstacleRecord { id: U64::new(2), detail: U64::new(0x8000), is_voter: 1, reason: 3 }];
}
