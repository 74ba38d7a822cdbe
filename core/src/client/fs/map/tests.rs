//! Property tests of patches against a per-block model.

extern crate std;

use super::{Change, Eras, Patch, advance};
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Mapping, Written};
use crate::format::key::FileBlock;
use crate::format::snapshots::Era;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::vec::Vec;

type Blocks = BTreeMap<u64, Mapping>;

fn blocks(extents: &[FileExtent]) -> Blocks {
    let each = |extent: &FileExtent| {
        let extent = *extent;
        (0..extent.len).map(move |at| (extent.first().0 + at, advance(extent.mapping, at)))
    };
    extents.iter().flat_map(each).collect()
}

fn mapping(kind: u8, at: BlockNo) -> Mapping {
    match kind {
        0 => Mapping::Data(Written::exclusive(at)),
        1 => Mapping::Reserved(at, Era(0)),
        2 => Mapping::OfflineReserved(at),
        3 => Mapping::Data(Written::cloned(at)),
        _ => Mapping::Offline,
    }
}

/// Sorted extents with a hole of `gap` blocks before each. Some are mergeable.
fn extents() -> impl Strategy<Value = Vec<FileExtent>> {
    let extent = (0u64..3, 1u64..4, 0u8..5, prop_oneof![Just(0u64), 100u64..200]);
    prop::collection::vec(extent, 0..9).prop_map(|parts| {
        let mut next = 0;
        let place = |(gap, len, kind, shift): (u64, u64, u8, u64)| {
            let first = next + gap;
            next = first + len;
            let mapping = mapping(kind, BlockNo(1000 + first + shift));
            FileExtent { last: FileBlock(next - 1), len, mapping }
        };
        parts.into_iter().map(place).collect()
    })
}

/// The expected mapping of a block after a change.
fn changed(change: Change, mapping: Mapping) -> Option<Mapping> {
    match (change, mapping) {
        (Change::Free | Change::Map(_), _) => None,
        (Change::Punch, mapping) => Some(mapping).filter(|mapping| !mapping.is_offline()),
        (Change::Release, Mapping::Data(_)) => Some(Mapping::Offline),
        (Change::Write, Mapping::Reserved(at, _)) => Some(Mapping::Data(Written::exclusive(at))),
        (Change::Unwrite, Mapping::Data(it)) => {
            (!it.is_cloned).then_some(Mapping::Reserved(it.at, Era(0)))
        }
        (Change::Unshare, Mapping::Data(it)) => {
            Some(Mapping::Data(Written { is_cloned: false, ..it }))
        }
        (Change::Share, Mapping::Data(it)) => Some(Mapping::Data(Written::cloned(it.at))),
        (
            Change::Write
            | Change::Unwrite
            | Change::Share
            | Change::Unshare
            | Change::Fill(_)
            | Change::Release,
            mapping,
        ) => Some(mapping),
    }
}

fn count(blocks: &Blocks, which: impl Fn(&Mapping) -> bool) -> i64 {
    blocks.values().filter(|mapping| which(mapping)).count() as i64
}

fn is_offline(mapping: &Mapping) -> bool {
    matches!(mapping, Mapping::Offline | Mapping::OfflineReserved(_))
}

fn place(mapping: &Mapping) -> Option<u64> {
    mapping.blkno().map(|at| at.0)
}

/// Checks a patch against the old and the expected block maps.
fn check(patch: &Patch, old: &Blocks, expected: &Blocks) -> Result<(), TestCaseError> {
    let new = blocks(&patch.new);
    prop_assert_eq!(&new, expected);
    for pair in patch.new.windows(2) {
        prop_assert!(pair[0].last < pair[1].first(), "extents overlap");
        let touch = pair[0].last.0 + 1 == pair[1].first().0;
        let goes_on = advance(pair[0].mapping, pair[0].len) == pair[1].mapping;
        prop_assert!(!(touch && goes_on), "contiguous extents are not merged");
    }
    let is_data = |mapping: &Mapping| matches!(mapping, Mapping::Data(_));
    prop_assert_eq!(patch.online, count(&new, is_data) - count(old, is_data));
    prop_assert_eq!(patch.offline, count(&new, is_offline) - count(old, is_offline));
    for (list, is_shared) in
        [(&patch.freed, false), (&patch.dropped.iter().map(|it| it.0).collect(), true)]
    {
        let listed = list.iter().flat_map(|run| run.start().0..run.end().0);
        let removed = old.iter().filter(|(block, was)| {
            was.is_shared(Era(0)) == is_shared && new.get(block).and_then(place) != place(was)
        });
        let removed: Vec<u64> = removed.filter_map(|(_, mapping)| place(mapping)).collect();
        prop_assert_eq!(listed.collect::<Vec<_>>(), removed);
    }
    Ok(())
}

proptest! {
    #[test]
    fn patch_changes_exactly_the_blocks_in_its_range(
        old in extents(), first in 0u64..30, len in 1u64..20, change in 0usize..7,
    ) {
        let last = first + len - 1;
        let at = Written::cloned(BlockNo(1 << 20));
        use Change::{Free, Punch, Release, Share, Unwrite, Write};
        let changes = [Write, Unwrite, Free, Release, Punch, Share];
        let change = changes.get(change).copied().unwrap_or(Change::Map(at));
        let patch = Patch::plan(&old, FileBlock(first), FileBlock(last), change, &Eras::default());
        let mapped = blocks(&old);
        let expected = mapped.iter().filter_map(|(&block, &mapping)| {
            let inside = (first..=last).contains(&block);
            let after = if inside { changed(change, mapping) } else { Some(mapping) };
            after.map(|after| (block, after))
        });
        let mut expected: Blocks = expected.collect();
        if change == Change::Map(at) {
            expected.extend((0..len).map(|by| (first + by, Mapping::Data(at.plus(by)))));
        }
        check(&patch, &mapped, &expected)?;
    }

    #[test]
    fn filled_hole_merges_with_its_neighbours(
        old in extents(), first in 0u64..30, most in 1u64..6,
        shift in prop_oneof![Just(0u64), 300u64..400],
    ) {
        let mapped = blocks(&old);
        let hole = (first..first + most).take_while(|block| !mapped.contains_key(block));
        let len = hole.count() as u64;
        prop_assume!(len > 0);
        let at = BlockNo(1000 + first + shift);
        let last = FileBlock(first + len - 1);
        let patch = Patch::plan(&old, FileBlock(first), last, Change::Fill(at), &Eras::default());
        let mut expected = mapped.clone();
        let reserved = |by| Mapping::Reserved(BlockNo(at.0 + by), Era(0));
        expected.extend((0..len).map(|by| (first + by, reserved(by))));
        check(&patch, &mapped, &expected)?;
    }
}

#[test]
fn patch_handles_the_highest_file_block() {
    let last = FileBlock::MAX;
    let extent =
        FileExtent { last, len: 4, mapping: Mapping::Data(Written::exclusive(BlockNo(10))) };
    let patch = Patch::plan(&[extent], FileBlock(last.0 - 1), last, Change::Free, &Eras::default());
    let left = FileExtent { last: FileBlock(last.0 - 2), len: 2, ..extent };
    assert_eq!(patch.new, [left]);
    assert_eq!(patch.freed, [Extent::new(BlockNo(12), 2)]);
    assert_eq!((patch.online, patch.offline), (-2, 0));
}
