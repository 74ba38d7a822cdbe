//! The written blocks of each snapshot, compared with its *twins*, the live files of equal number.
//!
//! A clone out of a snapshot flags only the twin, at the same offset, and only if the snapshot's
//! extent lacks the flag. Any other live extent on those blocks must be flagged already.
//!
//! # Invariants
//!
//! * An extent that a hole may hide does not count for its snapshot.
//! * Memory is two bits per block, and an entry for each extent that only some snapshots have.

use super::block_map::BlockMap;
use super::context::Context;
use super::error::Error;
use super::extent_versions::{self, Listing, Version};
use super::items::{Holes, Source};
use super::reader;
use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{Mapping, Written};
use outrider_core::format::snapshots::Era;
use std::ops::Range;

/// A written extent, with its range of file blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Piece {
    first: u64,
    end: u64,
    data: Written,
}

impl Piece {
    fn of(version: Version) -> Option<Piece> {
        let extent = version?.1?;
        let Mapping::Data(data) = extent.mapping else { return None };
        Some(Piece { first: extent.first().0, end: extent.last.0 + 1, data })
    }

    fn blkno(&self, block: u64) -> BlockNo {
        self.data.at.plus(block - self.first)
    }

    fn blocks(&self) -> Extent {
        Extent::new(self.data.at, self.end - self.first)
    }
}

/// The positions of consecutive snapshots.
type Span = Range<u16>;

/// The extents of one file in which the snapshots and the twin differ, in order.
#[derive(Default)]
struct Differences {
    ino: u64,
    own: Vec<(Piece, Span)>,
    twin: Vec<Piece>,
}

/// The written blocks of a snapshot.
#[derive(Clone)]
pub(crate) struct Mapped {
    pub(crate) all: BlockMap,
    /// Those on which a live extent needs the flag.
    pub(crate) cloned: BlockMap,
}

impl Mapped {
    fn insert(&mut self, blocks: Extent, needs_flag: bool) {
        self.all.insert(blocks);
        if needs_flag {
            self.cloned.insert(blocks);
        }
    }
}

/// The written blocks of all snapshots.
pub(crate) struct SnapshotExtents {
    count: usize,
    /// Those that every snapshot has.
    common: Mapped,
    /// The others, each with whether a live extent on them needs the flag.
    others: Vec<(Extent, bool, Span)>,
}

impl SnapshotExtents {
    /// Reads them. `on_live` gets the blocks and the birth of each written live extent.
    pub(crate) fn read<'r>(
        cx: &mut Context<'_, '_>,
        mut manifests: Vec<Listing<'r>>,
        live: Listing<'r>,
        mut on_live: impl FnMut(Extent, Era),
    ) -> Result<SnapshotExtents, Error> {
        let (count, name_key) = (manifests.len(), cx.volume.fields().name_key);
        let corrupt = Vec::from_iter(manifests.iter().map(sources_with_holes));
        let holes = Vec::from_iter(corrupt.iter().map(|it| Holes::new(it, name_key)));
        let [all, cloned] = [cx.volume.blocks(); 2].map(BlockMap::new);
        let mut found =
            SnapshotExtents { count, common: Mapped { all, cloned }, others: Vec::new() };
        let (mut file, mut pieces) = (Differences::default(), Vec::new());
        manifests.push(live);
        extent_versions::each(cx, &manifests, |key, versions| {
            if file.ino != key.first {
                found.add_differences(std::mem::take(&mut file));
                file.ino = key.first;
            }
            pieces.clear();
            pieces.extend(versions.iter().zip(&holes).map(|(version, holes)| {
                Piece::of(version.filter(|(age, _)| !holes.is_uncertain(key, Some(*age))))
            }));
            let (twin, mut span) = (Piece::of(versions[count]), 0..0);
            twin.inspect(|it| on_live(it.blocks(), it.data.birth));
            file.twin.extend(twin.filter(|_| pieces.iter().any(|it| *it != twin)));
            for equal in pieces.chunk_by(|a, b| a == b) {
                span = span.end..span.end + equal.len() as u16;
                match equal[0] {
                    Some(it) if twin == Some(it) => {
                        found.add(it.blocks(), it.data.is_cloned, &span);
                    }
                    Some(it) => file.own.push((it, span.clone())),
                    None => {}
                }
            }
        })?;
        found.add_differences(file);
        Ok(found)
    }

    /// The blocks of the snapshot at this position.
    pub(crate) fn of(&self, position: usize) -> Mapped {
        let mut mapped = self.common.clone();
        let own = self.others.iter().filter(|(.., span)| span.contains(&(position as u16)));
        own.for_each(|(blocks, needs_flag, _)| mapped.insert(*blocks, *needs_flag));
        mapped
    }

    fn add(&mut self, blocks: Extent, needs_flag: bool, span: &Span) {
        match span.len() == self.count {
            true => self.common.insert(blocks, needs_flag),
            false => self.others.push((blocks, needs_flag, span.clone())),
        }
    }

    fn add_differences(&mut self, Differences { own, twin, .. }: Differences) {
        for (piece, span) in own {
            let mut at = piece.first;
            while at < piece.end {
                let (end, is_in_place) = match twin.get(twin.partition_point(|it| it.end <= at)) {
                    Some(it) if it.first <= at => (it.end, it.blkno(at) == piece.blkno(at)),
                    Some(it) => (it.first, false),
                    None => (piece.end, false),
                };
                let part = Extent::new(piece.blkno(at), end.min(piece.end) - at);
                self.add(part, piece.data.is_cloned || !is_in_place, &span);
                at = end;
            }
        }
    }
}

fn sources_with_holes(listing: &Listing<'_>) -> Vec<Source> {
    let corrupt = listing.iter().filter(|(_, run)| run.has_holes());
    corrupt.map(|&(age, run)| Source { age, ..reader::source(run) }).collect()
}
