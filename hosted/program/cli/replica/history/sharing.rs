//! What the deletion of clones would free.
//!
//! A clone shares most of its blocks with the replica and with other clones, and a block is freed
//! only with the last file that has it. So deleting the oldest clone may free nothing. The files'
//! addresses on their storage tell which deletions help.
//!
//! Copies in other directories, and snapshots of the file system, are not seen.

use outrider_api::Volume;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::mutant;
use outrider_hosted::platform::disk::physical_ranges;
use rangemap::RangeSet;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Some of the candidates for deletion, by their positions.
type Group = BTreeSet<usize>;

/// The bytes that each group of candidates has, and no other file.
pub(super) struct Sharing {
    candidates: usize,
    bytes: BTreeMap<Group, u64>,
}

impl Sharing {
    /// Examines `candidates` beside the files that are `kept`. All are in the mount that has `dir`.
    pub(super) fn measure(
        dir: &Path,
        candidates: &[PathBuf],
        kept: &[PathBuf],
    ) -> io::Result<Sharing> {
        let volume = Volume::open(dir).ok();
        let mut staying = RangeSet::new();
        for path in kept {
            each_range(volume.as_ref(), path, |range| staying.insert(range))?;
        }

        let mut own_ranges = Vec::new();
        for path in candidates {
            let mut own = RangeSet::new();
            each_range(volume.as_ref(), path, |range| own.extend(staying.gaps(&range)))?;
            own_ranges.push(own);
        }
        Ok(Sharing::of(&own_ranges))
    }

    fn of(candidates: &[RangeSet<u64>]) -> Sharing {
        let mut bounds = Vec::new();
        for (candidate, ranges) in candidates.iter().enumerate() {
            for range in ranges.iter() {
                bounds.extend([(range.start, candidate), (range.end, candidate)]);
            }
        }
        bounds.sort_unstable();

        // At each of its bounds, a candidate joins or leaves those that have the following bytes.
        let mut bytes = BTreeMap::new();
        let mut holders = Group::new();
        let mut from = 0;
        for (at, candidate) in bounds {
            if !holders.is_empty() {
                *bytes.entry(holders.clone()).or_default() += at - from;
            }
            if !holders.remove(&candidate) {
                holders.insert(candidate);
            }
            from = at;
        }
        Sharing { candidates: candidates.len(), bytes }
    }

    fn freed_by(&self, deleted: &Group) -> u64 {
        let freed = self.bytes.iter().filter(|(holders, _)| holders.is_subset(deleted));
        freed.map(|(_, bytes)| bytes).sum()
    }

    /// The candidates whose deletion frees this many bytes, or none if that is not possible. Each
    /// of them is needed, and earlier ones are preferred.
    pub(super) fn choose(&self, missing_bytes: u64) -> Group {
        let mut chosen = Group::from_iter(0..self.candidates);
        if self.freed_by(&chosen) < missing_bytes {
            mutant!(HistoryDeletesInVain => return chosen);
            return Group::new();
        }

        for candidate in (0..self.candidates).rev() {
            chosen.remove(&candidate);
            if self.freed_by(&chosen) < missing_bytes {
                chosen.insert(candidate);
            }
        }
        chosen
    }
}

/// Visits the addresses of a file's data. FUSE does not tell them, so a `volume` has its own call.
fn each_range(
    volume: Option<&Volume>,
    path: &Path,
    mut visit: impl FnMut(Range<u64>),
) -> io::Result<()> {
    let file = File::open(path)?;
    let Some(volume) = volume else { return physical_ranges(&file, visit) };

    let block_bytes = BLOCK_BYTES as u64;
    for extent in volume.extents_of(&file).map_err(io::Error::other)? {
        if let Some(first) = extent.device_block {
            visit(first * block_bytes..(first + extent.blocks) * block_bytes);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::expendable;
    use super::{RangeSet, Sharing};
    use outrider_core::mutant::{Mutant, activate};

    const NOW: i64 = 1000 * 24 + 12;

    /// A history of a volume with 20 files, of which each day rewrites some. An update lacks space.
    fn run_out_of_space(seed: u64) -> Result<(), String> {
        let mut state = seed;
        let mut below = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % bound
        };
        let days = 1 + below(14).cast_signed();
        let hours = Vec::from_iter((0..days).map(|day| NOW - 12 - 24 * (days - 1 - day)));
        let hours = [hours, Vec::from_iter(NOW - 3..=NOW)].concat();

        let mut files = Vec::from_iter(0..20);
        let mut clones = Vec::new();
        for next in (100..).step_by(10).take(hours.len()) {
            for block in next..next + below(4) {
                files[below(20) as usize] = block;
            }
            clones.push(files.clone());
        }

        let order = expendable(&hours, NOW, true);
        let blocks_without = |gone: &[i64]| {
            let kept = hours.iter().zip(&clones).filter(|(hour, _)| !gone.contains(hour));
            RangeSet::from_iter(kept.flat_map(|(_, clone)| clone).map(|block| *block..block + 1))
        };
        let count =
            |blocks: RangeSet<u64>| blocks.iter().map(|all| all.end - all.start).sum::<u64>();
        let freed = |gone: &[i64]| count(blocks_without(&[])) - count(blocks_without(gone));

        let staying = blocks_without(&order);
        let own = |hour: &i64| {
            let clone = &clones[hours.binary_search(hour).unwrap()];
            let own = clone.iter().filter(|block| !staying.contains(block));
            RangeSet::from_iter(own.map(|block| *block..block + 1))
        };
        let missing = 1 + below(20);
        let chosen = Sharing::of(&Vec::from_iter(order.iter().map(own))).choose(missing);
        let gone = Vec::from_iter(chosen.into_iter().map(|at| order[at]));

        let is_needed = |hour: &i64| {
            freed(&Vec::from_iter(gone.iter().copied().filter(|other| other != hour))) < missing
        };
        let is_enough =
            if freed(&order) < missing { gone.is_empty() } else { freed(&gone) >= missing };
        let oldest = hours.iter().find(|hour| !gone.contains(hour)).unwrap();
        let is_right = is_enough && gone.iter().all(is_needed) && *oldest <= hours[0].max(NOW - 72);
        is_right.then_some(()).ok_or(format!("seed {seed}: {gone:?} go for {missing} blocks"))
    }

    #[test]
    fn no_clone_goes_in_vain_and_one_from_three_days_ago_stays() {
        (0..300).try_for_each(run_out_of_space).unwrap();

        for mutant in [Mutant::HistoryDeletesInVain, Mutant::HistoryYieldsToUpdate] {
            activate(Some(mutant));
            let result = (0..300).try_for_each(run_out_of_space);
            activate(None);
            assert!(result.is_err() || !cfg!(debug_assertions), "{mutant:?} is not caught");
        }
    }

    #[test]
    fn only_deletions_that_free_what_is_missing_are_chosen() {
        // The second shares with the third and the fourth.
        let ranges = [0..5, 10..110, 10..60, 10..30, 200..260];
        let sharing = Sharing::of(&ranges.map(|range| RangeSet::from_iter([range])));
        let choose = |missing| Vec::from_iter(sharing.choose(missing));

        assert_eq!(choose(5), [0]);
        assert_eq!(choose(50), [1]);
        assert_eq!(choose(55), [0, 1]);
        assert_eq!(choose(56), [1, 2]);
        assert_eq!(choose(100), [1, 2, 3]);
        assert_eq!(choose(110), [1, 4]);
        assert_eq!(choose(165), [0, 1, 2, 3, 4]);
        assert!(choose(166).is_empty());
    }
}
