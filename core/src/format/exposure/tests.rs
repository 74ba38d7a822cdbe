//! Property tests against models that look at one file, or one block, at a time.

extern crate std;

use super::{BLOCK, Evictions, ExposedSet, Exposure, Risk};
use crate::format::file_set::{FILE_RANGES_MAX, FileRange, FileSet};
use crate::format::item::{Mapping, Written};
use crate::format::layout::BLOCKS_MAX;
use crate::format::marks::{Mark, Regions};
use crate::format::records::QuarantineKey;
use crate::format::snapshots::Era;
use crate::format::{BlockNo, Ino};
use proptest::collection::vec;
use proptest::prelude::*;
use std::vec::Vec;
use zerocopy::IntoBytes;

const LARGE: u64 = 64 << 10;

fn declaration() -> impl Strategy<Value = FileSet> {
    vec((0u64..300, 0u64..6), 0..24).prop_map(|ranges| {
        let mut files = FileSet::EMPTY;
        for (first, more) in ranges {
            files.add(FileRange::new(Ino(first), Ino(first + more)));
        }
        files
    })
}

proptest! {
    #[test]
    fn union_loses_no_file_and_no_eviction(declarations in vec(declaration(), 0..8)) {
        let eras = (1..).map(|era| Evictions::one(Era(era)));
        let all: Vec<_> = declarations.iter().zip(eras).collect();
        let set = ExposedSet::union(&all.iter().copied());
        let is_exact = set.ranges().records().len() < FILE_RANGES_MAX;
        for ino in (0..310).map(Ino) {
            let own = all.iter().filter(|(files, _)| files.contains(ino));
            let expected = own.map(|(_, evictions)| *evictions).reduce(Evictions::joined);
            let found = set.find(ino);
            if is_exact {
                prop_assert_eq!(found, expected);
            } else if let Some(expected) = expected {
                prop_assert_eq!(found.map(|found| found.joined(expected)), found);
                prop_assert!(found.is_some());
            }
        }
    }

    #[test]
    fn runs_and_candidates_agree_with_single_blocks(
        regions in vec((0u64..6, 0..3u32), 0..6), settled in 0u64..12,
        size in 0u64..14 * LARGE, block in 0u64..230, most in 1u64..230, birth in 0..3u32,
    ) {
        let mut mark = Mark::new(17, Era(0));
        for (number, newest) in regions {
            mark = mark.with_doubts(Regions::of(number..number + 1), Era(newest));
        }
        mark.settled = settled * LARGE;
        let evictions = Evictions::one(Era(3));
        let exposure = Exposure { evictions, horizon: Era(0), size, mark: Some(mark) };
        let data = Written::new(BlockNo(1000), Era(birth));
        let single = |block: u64| match block {
            _ if mark.excuses(block * BLOCK, data) => Risk::Unstable,
            _ if block == size / BLOCK && size % BLOCK > 0 => Risk::Exposed,
            _ => Risk::None,
        };

        let (risk, len) = exposure.run(block, Mapping::Data(data), most);
        prop_assert!((1..=most).contains(&len));
        prop_assert!((block..block + len).all(|block| single(block) == risk));
        let next = (block..300).find(|block| single(*block) != Risk::None);
        let candidate = exposure.next_candidate(block);
        prop_assert!(candidate == next || birth > 0);
        prop_assert!(next.is_none() || (Some(block)..=next).contains(&candidate));
    }

    #[test]
    fn quarantine_keys_sort_by_era(
        eras in [0..Era::NEVER.0, 0..Era::NEVER.0], blocks in [0..BLOCKS_MAX, 0..BLOCKS_MAX],
    ) {
        let [one, other] = [0, 1].map(|at| (Era(eras[at]), BlockNo(blocks[at])));
        let [first, second] = [one, other].map(|it| QuarantineKey::of_exposed(it.0, it.1));
        prop_assert_eq!(first.exposed(), Some(one));
        prop_assert_eq!(first.as_bytes().cmp(second.as_bytes()), one.cmp(&other));
    }
}
