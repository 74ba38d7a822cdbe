//! The incident that names the snapshots which have lost items.
//!
//! A run is listed by consecutive snapshots, so one bad block often affects dozens. The incident's
//! `files` therefore hold up to three ranges: the `first_ino` of the oldest and of the newest
//! snapshot of each. Those numbers rise with the era, and are never reused.
//!
//! # Invariants
//!
//! * Each corrupt snapshot is in a range. A sound one is only if `MORE_FILES` is set.

use super::{Incident, IncidentKind};
use crate::format::snapshots::Snapshot;

const TEXT: &[u8] = b"snapshots have lost items; outrider snapshot list marks them";

impl Incident {
    /// The incident for the corrupt snapshots, if there are any. `all` has each snapshot of the
    /// volume, oldest first, and whether it is corrupt.
    pub fn of_corrupt_snapshots<'s>(
        all: impl IntoIterator<Item = (&'s Snapshot, bool)>,
        time_ms: u64,
    ) -> Option<Incident> {
        let mut incident = Incident::new(IncidentKind::CorruptSnapshots, b"", time_ms, TEXT);
        let (ranges, _) = incident.files.as_chunks_mut::<2>();
        let mut used = 0;
        let mut count = 0;
        let mut follows_corrupt = false;

        for (snapshot, is_corrupt) in all {
            let begins_range = is_corrupt && !follows_corrupt;
            if begins_range && used < ranges.len() {
                ranges[used][0].set(snapshot.first_ino.0);
                used += 1;
            } else if begins_range {
                incident.flags |= Incident::MORE_FILES;
            }
            if is_corrupt {
                ranges[used - 1][1].set(snapshot.first_ino.0);
                count += 1;
            }
            follows_corrupt = is_corrupt;
        }

        incident.count.set(count);
        (count > 0).then_some(incident)
    }

    /// Whether it is such an incident, and this snapshot is in one of its ranges.
    #[must_use]
    pub fn names_snapshot(&self, snapshot: &Snapshot) -> bool {
        let (ranges, _) = self.files.as_chunks::<2>();
        let mut ranges = ranges.iter().map(|[oldest, newest]| oldest.get()..=newest.get());
        self.kind() == Some(IncidentKind::CorruptSnapshots)
            && ranges.any(|range| range.contains(&snapshot.first_ino.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::btree::TreeRoot;
    use crate::format::snapshots::{
        Era, FIRST_VIEW_INO, SnapshotName, SnapshotSpec, SnapshotState, VIEW_ALIGNMENT,
    };
    use crate::format::{Ino, RunId, Seq};

    fn snapshot(index: usize) -> Snapshot {
        Snapshot {
            era: Era(index as u32 + 1),
            state: SnapshotState::Ready,
            manifest: TreeRoot::EMPTY,
            next_seq: Seq(1),
            next_run: RunId(1),
            seq_stable: Seq(0),
            first_ino: Ino(FIRST_VIEW_INO + index as u64 * VIEW_ALIGNMENT),
            view_inos: VIEW_ALIGNMENT,
            run_blocks: 0,
            spec: SnapshotSpec::new(SnapshotName::new("a").unwrap(), 0, 0),
        }
    }

    #[test]
    fn every_corrupt_snapshot_is_named_and_a_sound_one_only_without_room() {
        let all: [Snapshot; 10] = core::array::from_fn(snapshot);
        for corrupt in 0..1u32 << all.len() {
            let is_corrupt = |index: usize| corrupt >> index & 1 == 1;
            let marked = all.iter().zip((0..).map(is_corrupt));
            let found = Incident::of_corrupt_snapshots(marked.clone(), 1);
            assert_eq!(found.map_or(0, |incident| incident.count.get()), corrupt.count_ones());
            let Some(incident) = found else { continue };

            let is_exact = (corrupt & !(corrupt << 1)).count_ones() <= 3;
            assert_eq!(incident.flags == 0, is_exact, "{corrupt:b}");
            for (snapshot, is_corrupt) in marked.filter(|(_, is_corrupt)| *is_corrupt || is_exact) {
                assert_eq!(incident.names_snapshot(snapshot), is_corrupt, "{corrupt:b}");
            }
        }
    }
}
