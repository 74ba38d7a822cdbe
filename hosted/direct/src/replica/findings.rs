//! The part of a replica's state that has the source's losses, and what the source has been told.
//!
//! A file that lacks a write reads well, on the source and on every copy. So a replica keeps the
//! source's list of such losses, and a promoted volume starts with it.
//! `docs/internals/format/replicas.md` has the bytes.

use outrider_core::crc32c::crc32c_seeded;
use outrider_core::format::BlockNo;
use outrider_core::format::block::Volume;
use outrider_core::format::incident::{Incident, IncidentKind, IncidentList};
use outrider_core::format::replica::FindingsRecord;
use outrider_core::mutant;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

const CRC_BYTES: usize = size_of::<u32>();

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Findings {
    pub(super) losses: IncidentList,
    /// The first blocks of the bad ranges that the source has listed, then zeros.
    told: [U64; 16],
}

impl Findings {
    /// Takes those of the source's incidents that concern files. The others concern its device.
    pub(super) fn set_losses(&mut self, incidents: &IncidentList) {
        mutant!(LossesLeftBehind => return);
        let is_of_device = |incident: &Incident| {
            use IncidentKind::{CorruptSnapshots, LostMetadata, ScrubErrors};
            matches!(incident.kind(), Some(LostMetadata | ScrubErrors | CorruptSnapshots))
        };
        self.losses = *incidents;
        self.losses.remove(|incident| !incident.is_loss() || is_of_device(incident));
    }

    /// Whether the source is known not to have been told of the range that begins here.
    pub(super) fn is_untold(&self, first: BlockNo) -> bool {
        !self.told.contains(&first.0.into()) && self.told.contains(&U64::ZERO)
    }

    pub(super) fn note_told(&mut self, first: BlockNo) {
        if self.is_untold(first) {
            self.told.rotate_right(1);
            self.told[0] = first.0.into();
        }
    }

    pub(super) fn emit(&self, volume: &Volume) -> FindingsRecord {
        let mut record = FindingsRecord { crc: 0.into(), told: self.told, losses: self.losses };
        record.crc = crc32c_seeded(volume.crc_seed, &record.as_bytes()[CRC_BYTES..]).into();
        record
    }

    /// The findings at the start of these bytes.
    pub(super) fn parse(bytes: &[u8], volume: &Volume) -> Option<Findings> {
        let (record, _) = FindingsRecord::read_from_prefix(bytes).ok()?;
        let findings = Findings { losses: record.losses, told: record.told };
        (findings.emit(volume) == record).then_some(findings)
    }
}
