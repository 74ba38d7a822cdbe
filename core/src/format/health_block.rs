//! The health block: what a volume must remember so that a new leader does not call it healthy.
//!
//! It has the [incidents](super::incident), the metadata blocks that are lost, and the volume's
//! replicas. It has [two copies for each slot](super::slot_copies). They have the `magic` of the
//! admin block.

use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::incident::{Incident, IncidentKind, IncidentList, padded, unpadded};
use super::layout::HEALTH_BLKNOS;
use super::quorum::SLOTS;
use super::slot_copies::{LostSlots, SlotCopies, Version};
use super::{Block, BlockNo};
use crate::{mutant, record};
use zerocopy::little_endian::{I64, U16, U64};
use zerocopy::{FromBytes, FromZeros};

/// The lost blocks that are stored. One is enough to keep the volume degraded.
pub const LOST_BLOCKS_MAX: usize = 12;
/// The replicas that a volume remembers.
pub const REPLICAS_MAX: usize = 8;
/// The longest name of a replica, in bytes.
pub const REPLICA_NAME_BYTES_MAX: usize = 32;

record! {
    /// One copy of the health block.
    pub struct HealthBlock [4096] {
        /// `magic` is `ORbd`; `seq` counts the versions.
        header: BlockHeader,
        /// The highest term in which it was written.
        term: U64,
        /// Its contents.
        stored: StoredHealth,
        /// For each slot, 1 if both its copies are corrupt, and an incident has said so.
        lost_slots: [u8; SLOTS],
        /// Zero.
        reserved: [u8; 33],
    }

    /// The contents of the health block.
    pub struct StoredHealth [4016] {
        /// The incidents that have not been accepted.
        incidents: IncidentList,
        /// The first lost blocks in the leader's list, then zeros.
        lost_blocks: [LostBlock; LOST_BLOCKS_MAX],
        /// The replicas, with unused entries anywhere.
        replicas: [KnownReplica; REPLICAS_MAX],
    }

    /// A metadata block whose contents are lost.
    pub struct LostBlock [32] {
        /// The block: a `BadBlockRecord`, as in a report to the leader.
        block: [u8; 24],
        /// 1 if a read of that block alone shows the fault.
        is_verified: u8,
        /// Zero.
        reserved: [u8; 7],
    }

    /// A replica that has not been retired. An unused entry is all zeros.
    pub struct KnownReplica [48] {
        /// Its name, padded with zeros.
        name: [u8; REPLICA_NAME_BYTES_MAX],
        /// The time of its state, or else of its first attempt, in seconds since 1970.
        time_s: I64,
        /// 1: no update has succeeded; 2: it has a complete state. In a request, 0 retires it, and
        /// 3 replaces only its `report`.
        progress: u8,
        /// What it has reported.
        report: ReplicaReport,
    }

    /// What a replica has told its source. All zeros if it has told nothing.
    pub struct ReplicaReport [7] {
        /// 1: its last update has failed; 2: a comparison has left differences; 4: it stands for
        /// the volume from which this one was promoted, and has not been updated since.
        flags: u8,
        /// The most days that the rules of its history have ever kept; 0 without a history.
        wanted_days: u8,
        /// The days that its history would cover if no clone had been deleted.
        due_days: u8,
        /// The days from its oldest clone to its newest, including both.
        covered_days: u8,
        /// The day of its newest clone, since 1970.
        newest_day: U16,
        /// Zero.
        reserved: u8,
    }
}

/// What a source has learned about a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ReplicaProgress {
    /// The operator has given it up.
    Retired = 0,
    /// An update has begun.
    Begun = 1,
    /// An update has succeeded.
    Updated = 2,
    /// It has told its state. That says nothing about its age.
    Reported = 3,
}

impl ReplicaReport {
    /// In `flags`: the last update has failed.
    pub const FAILED: u8 = 1;
    /// In `flags`: a comparison with the source has left differences.
    pub const DIFFERS: u8 = 2;
    /// In `flags`: it is the former source of a promoted volume, and no replica yet.
    pub const OLD_SITE: u8 = 4;
}

/// Whether a replica can have this name: letters, digits, `-` and `_`.
#[must_use]
pub fn is_replica_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=REPLICA_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

impl KnownReplica {
    /// An entry, or the request for one.
    #[must_use]
    pub fn new(name: &str, progress: ReplicaProgress, time_s: i64) -> KnownReplica {
        KnownReplica {
            name: padded(name.as_bytes()),
            time_s: time_s.into(),
            progress: progress as u8,
            report: ReplicaReport::new_zeroed(),
        }
    }

    /// Its name, if that is valid.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        str::from_utf8(unpadded(&self.name)).ok().filter(|name| is_replica_name(name))
    }

    /// Whether an update has succeeded.
    #[must_use]
    pub fn has_state(&self) -> bool {
        self.progress == ReplicaProgress::Updated as u8
    }
}

impl Default for StoredHealth {
    fn default() -> StoredHealth {
        StoredHealth::new_zeroed()
    }
}

impl StoredHealth {
    /// The replicas, with their names.
    pub fn replicas(&self) -> impl Iterator<Item = (&str, &KnownReplica)> {
        self.replicas.iter().filter_map(|replica| Some((replica.name()?, replica)))
    }

    /// Notes the progress of a replica. Returns false if there is no room for it.
    pub fn note_replica(&mut self, news: &KnownReplica) -> bool {
        let known = self.replicas.iter().position(|known| known.name == news.name);
        if news.progress == ReplicaProgress::Retired as u8 {
            if let Some(at) = known {
                self.replicas[at].zero();
            }
            return true;
        }

        if news.progress == ReplicaProgress::Reported as u8 {
            if let Some(at) = known {
                self.replicas[at].report = news.report;
            }
            return true;
        }

        // Only a success renews the age.
        let renews = news.has_state();
        mutant!(AttemptRenewsReplica => let renews = true);
        if known.is_some() && !renews {
            return true;
        }

        let unused = self.replicas.iter().position(|known| known.name().is_none());
        let Some(at) = known.or(unused) else { return false };
        let mut report = self.replicas[at].report;
        report.flags &= !(ReplicaReport::FAILED | ReplicaReport::OLD_SITE);
        self.replicas[at] = KnownReplica { report, ..*news };
        true
    }

    /// Forgets the losses that a repair ends.
    pub fn forget_repaired(&mut self) {
        self.incidents.remove_kind(IncidentKind::LostMetadata);
        self.incidents.remove_kind(IncidentKind::ScrubErrors);
        // The repair lists those that it keeps again.
        self.incidents.remove_kind(IncidentKind::CorruptSnapshots);
        self.lost_blocks.zero();
    }
}

/// A version of the health block.
#[derive(Debug, Clone, Default)]
pub struct HealthState {
    /// Its contents.
    pub stored: StoredHealth,
    lost_slots: LostSlots,
    version: Version,
}

impl SlotCopies for HealthState {
    const BLKNOS: [BlockNo; 2] = HEALTH_BLKNOS;

    fn version_mut(&mut self) -> &mut Version {
        &mut self.version
    }

    fn keep_if_newer(&mut self, block: &Block, volume: &Volume, blkno: BlockNo) {
        let expected = ExpectedHeader { magic: Magic::Admin, blkno, seq: None };
        let fields = HealthBlock::ref_from_bytes(&block.0).expect("it has the size of a block");
        let version = Version { term: fields.term.get(), seq: fields.header.seq.get() };

        if version > self.version && block::open(block, volume, &expected).is_ok() {
            self.version = version;
            self.stored = fields.stored;
            self.lost_slots = fields.lost_slots.map(|flag| flag != 0);
        }
    }

    fn note_lost_slots(&mut self, lost: LostSlots) {
        // Only a slot's own server writes its copies, so they may stay corrupt for good.
        let is_news =
            lost.iter().zip(self.lost_slots).any(|(is_lost, was_lost)| *is_lost && !was_lost);
        mutant!(CorruptHealthBlockIsEmpty => let is_news = false);
        if is_news {
            let text = b"the health block was corrupt, so incidents and replicas may be missing";
            self.stored.incidents.add(&Incident::new(IncidentKind::LostIncidents, b"", 0, text));
        }
        self.lost_slots = lost;
    }

    fn seal(&self, block: &mut Block, volume: &Volume, blkno: BlockNo) {
        block.0.fill(0);
        let fields = HealthBlock::mut_from_bytes(&mut block.0).expect("it has the size of a block");
        fields.term = self.version.term.into();
        fields.stored = self.stored;
        fields.lost_slots = self.lost_slots.map(u8::from);
        block::seal(block, volume, Magic::Admin, blkno, self.version.seq);
    }
}

#[cfg(test)]
mod tests {
    use super::ReplicaProgress::{Begun, Reported, Retired, Updated};
    use super::*;
    use crate::mutant::{Mutant, activate};

    /// The time and the state of the replica after each of these steps, which take a second each.
    fn course(steps: [ReplicaProgress; 5]) -> [Option<(i64, bool)>; 5] {
        let (mut stored, mut time_s) = (StoredHealth::default(), 0);
        steps.map(|progress| {
            time_s += 1;
            assert!(stored.note_replica(&KnownReplica::new("a", progress, time_s)));
            stored.replicas().next().map(|(_, known)| (known.time_s.get(), known.has_state()))
        })
    }

    #[test]
    fn only_a_success_renews_a_replica() {
        let steps = [Begun, Begun, Updated, Begun, Retired];
        let expected = [Some((1, false)), Some((1, false)), Some((3, true)), Some((3, true)), None];
        assert_eq!(course(steps), expected);

        activate(Some(Mutant::AttemptRenewsReplica));
        let wrong = course(steps);
        activate(None);
        assert_ne!(wrong, expected);
    }

    #[test]
    fn report_neither_creates_nor_renews_a_replica() {
        let steps = [Reported, Begun, Reported, Updated, Reported];
        let expected = [None, Some((2, false)), Some((2, false)), Some((4, true)), Some((4, true))];
        assert_eq!(course(steps), expected);
    }

    #[test]
    fn replica_without_room_is_refused() {
        let mut stored = StoredHealth::default();
        let mut note = |name, progress| stored.note_replica(&KnownReplica::new(name, progress, 1));
        assert!(["a", "b", "c", "d", "e", "f", "g", "h"].iter().all(|name| note(name, Begun)));
        assert!(!note("i", Begun) && note("a", Updated) && note("b", Retired) && note("i", Begun));
    }
}
