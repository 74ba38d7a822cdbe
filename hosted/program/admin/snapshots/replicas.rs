//! The replicas of a volume, as its snapshots show them, and the space that they hold there.
//!
//! # Invariants
//!
//! * A replica *holds* the space that would stay held if only its snapshots remained. So other
//!   snapshots of the same blocks do not hide it.
//! * A measurement reads at most [`RECORDS_MAX`] records, because each scrape may need one.

use super::is_ready;
use super::space::{Costs, reserve};
use crate::volume::metadata::reader::Volume;
use outrider_core::error::Corruption;
use outrider_core::format::references::{Hold, SharedExtent};
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use outrider_direct::read::walk::Tree;

/// Of a larger table of shared extents, this many records are taken as a sample.
const RECORDS_MAX: usize = 50_000;

/// What to do about the space that a replica holds, best first.
pub(crate) const SPACE_REMEDY: &str = "update the replica, or else enlarge the device and run \
    `outrider resize`; only as a last resort use `outrider snapshot delete --force`, after which \
    the replica must be rebased or created again";

/// A replica for which the volume keeps a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Replica<'a> {
    pub(crate) name: &'a str,
    /// Its oldest snapshot, which is its base once the first update has ended.
    pub(crate) oldest: &'a Snapshot,
}

impl<'a> Replica<'a> {
    /// The replicas of these snapshots, beginning with the one that is furthest behind.
    pub(crate) fn all(snapshots: &'a [Snapshot]) -> Vec<Replica<'a>> {
        let mut all = Vec::<Replica<'a>>::new();
        for oldest in snapshots.iter().filter(|snapshot| is_ready(snapshot)) {
            if let Some(name) = oldest.spec.replica()
                && all.iter().all(|known| known.name != name)
            {
                all.push(Replica { name, oldest });
            }
        }
        all
    }

    /// The blocks that it holds, apart from the reserve, by the exact costs of `all` snapshots.
    pub(crate) fn held_blocks(&self, costs: &Costs, all: &[Snapshot]) -> u64 {
        let others = all.iter().filter(|snapshot| !snapshot.spec.is_of_replica(self.name));
        let mut costs = costs.without_reserves();
        costs.remove(&Vec::from_iter(others.map(|snapshot| snapshot.era)));

        let eras = Vec::from_iter(all.iter().map(|snapshot| snapshot.era));
        costs.freed_by(&eras).try_into().unwrap_or(0)
    }
}

/// The space that a replica holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HeldSpace {
    pub(crate) replica: String,
    /// An estimate, with the reserve.
    pub(crate) blocks: u64,
}

impl HeldSpace {
    /// The replicas that hold more than `least` blocks, where `all` snapshots together hold `held`.
    pub(crate) fn above(least: u64, volume: &Volume, all: &[Snapshot], held: u64) -> Vec<Self> {
        let replicas = Replica::all(all);
        if held <= least || replicas.is_empty() {
            return Vec::new();
        }

        let is_alone = all.iter().all(|snapshot| snapshot.spec.is_of_replica(replicas[0].name));
        let sample = if is_alone { Vec::new() } else { read_sample(volume) };
        let estimate = |replica: &Replica<'_>| HeldSpace {
            replica: replica.name.to_owned(),
            blocks: estimate(replica, &volume.super_block, all, &sample, held),
        };
        replicas.iter().map(estimate).filter(|space| space.blocks > least).collect()
    }
}

/// The replica's part of the `held` blocks, by its part of the sample. Without one, it has all.
fn estimate(
    replica: &Replica<'_>,
    volume: &Super,
    all: &[Snapshot],
    sample: &[(Hold, u64)],
    held: u64,
) -> u64 {
    let own = Vec::from_iter(
        all.iter().copied().filter(|snapshot| snapshot.spec.is_of_replica(replica.name)),
    );
    let mut part = 0;
    let mut whole = 0;
    for (hold, blocks) in sample {
        whole += u128::from(*blocks);
        if hold.holders(&own).next().is_some() {
            part += u128::from(*blocks);
        }
    }

    let extents = held.saturating_sub(Costs::new(volume, all).reserve().cast_unsigned());
    let share =
        (u128::from(extents) * part).checked_div(whole).and_then(|blocks| blocks.try_into().ok());
    let reserve = reserve(volume, replica.oldest.run_blocks).cast_unsigned();
    share.unwrap_or(extents).saturating_add(reserve).min(held)
}

/// The first held extents, with their lengths.
fn read_sample(volume: &Volume) -> Vec<(Hold, u64)> {
    let mut sample = Vec::new();
    let mut left = RECORDS_MAX;
    let mut each = |key: &[u8], value: &[u8]| {
        // Only an error ends the walk.
        left = left.checked_sub(1).ok_or(Corruption::Bounds)?;
        let record = SharedExtent::parse(key, value, volume.super_block.blocks())?;
        if let Some(hold) = record.hold {
            sample.push((hold, record.held_blocks()));
        }
        Ok(())
    };

    // A busy leader may overwrite the blocks being read, which only shortens the sample. An
    // unreadable tree is reported as a bad block.
    let _ = volume.newest_root().and_then(|root| volume.each(&root, Tree::Shared, &mut each));
    sample
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use outrider_core::format::replica::snapshot_name;
    use outrider_core::format::snapshots::{Era, SnapshotName, SnapshotSpec, SnapshotState};
    use outrider_core::format::{Ino, RunId, Seq};
    use zerocopy::FromZeros;

    /// A snapshot that is ready, for this replica or for none.
    pub(crate) fn snapshot(era: u32, replica: Option<&str>, time_s: i64) -> Snapshot {
        let token = u64::from(era);
        let name = replica.map_or(SnapshotName::new("replica-mine"), |it| snapshot_name(it, token));
        Snapshot {
            era: Era(era),
            state: SnapshotState::Ready,
            manifest: FromZeros::new_zeroed(),
            next_seq: Seq(0),
            next_run: RunId(0),
            seq_stable: Seq(0),
            first_ino: Ino(0),
            view_inos: 0,
            run_blocks: 0,
            spec: SnapshotSpec::new(name.unwrap(), token, time_s),
        }
    }

    #[test]
    fn replica_is_as_old_as_its_oldest_snapshot_that_is_ready() {
        let names = [Some("a"), Some("a-2"), None, Some("a"), Some("a-2"), Some("b")];
        let mut all =
            Vec::from_iter((1..).zip(names).map(|(era, it)| snapshot(era, it, era.into())));
        all[0].state = SnapshotState::Closing;
        let age_s = |replica: Replica<'_>| (5 - replica.oldest.spec.time_s).max(0);
        let found = Replica::all(&all).into_iter().map(|replica| (replica.name, age_s(replica)));
        assert_eq!(Vec::from_iter(found), [("a-2", 3), ("a", 1), ("b", 0)]);
    }

    #[test]
    fn replica_also_holds_the_blocks_that_other_snapshots_have() {
        let all = [snapshot(1, None, 0), snapshot(2, Some("a"), 0), snapshot(3, None, 0)];
        let mut costs = Costs::default();
        all.iter().for_each(|it| costs.push(it.era, 1000));
        for (birth, death, blocks) in [(0, 1, 1), (0, 3, 2), (1, 2, 4), (2, 3, 8)] {
            costs.add_held(Era(birth), Era(death), blocks);
        }
        assert_eq!(Replica::all(&all)[0].held_blocks(&costs, &all), 6);
    }
}
