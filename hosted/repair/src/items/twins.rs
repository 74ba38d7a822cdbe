//! Compares the extents of a snapshot with those of their *twins*, the live files of equal number.
//!
//! A clone out of a snapshot flags only the twin, at the same offset, and only if the snapshot's
//! extent lacks the flag. Any other live extent on those blocks must be flagged already.

use super::input::{ItemBlocks, Source};
use super::view::{Scan, View};
use crate::error::Error;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FileExtent, Mapping, Written};
use outrider_core::format::key::{ItemKey, KeyRange};
use outrider_core::format::{Block, BlockNo, Ino};
use std::cell::RefCell;

/// A written extent, with its range of file blocks.
#[derive(Clone, Copy)]
struct Piece {
    ino: Ino,
    first: u64,
    end: u64,
    data: Written,
    is_certain: bool,
}

impl Piece {
    fn next(scan: &mut Scan, view: &mut View<'_>) -> Result<Option<Piece>, Error> {
        while let Some(item) = scan.next(view)? {
            if let ItemKey::Extent { ino, last } = item.parsed
                && let Some(value) = item.version.bytes()
                && let Ok(extent) = FileExtent::parse(last, value)
                && let Mapping::Data(data) = extent.mapping
            {
                let (first, is_certain) = (extent.first().0, item.version.is_certain);
                return Ok(Some(Piece { ino, first, end: last.0 + 1, data, is_certain }));
            }
        }
        Ok(None)
    }

    fn blkno(&self, block: u64) -> BlockNo {
        self.data.at.plus(block - self.first)
    }
}

impl<T: ItemBlocks> ItemBlocks for &RefCell<T> {
    fn read(&mut self, source: &Source, index: u16, into: &mut Block) -> Result<(), Error> {
        self.borrow_mut().read(source, index, into)
    }
}

/// Visits the written blocks of a snapshot that no hole may hide, each with whether a live extent
/// on them needs the flag.
pub(crate) fn each_written(
    blocks: impl ItemBlocks,
    snapshot: &[Source],
    live: &[Source],
    name_key: [u8; 16],
    mut visit: impl FnMut(Extent, bool),
) -> Result<(), Error> {
    let blocks = RefCell::new(blocks);
    let (mut one, mut other) = (&blocks, &blocks);
    let mut snapshot = View::new(&mut one, snapshot, name_key);
    let mut live = View::new(&mut other, live, name_key);
    let (mut pieces, mut twins) = (snapshot.scan(KeyRange::ALL)?, live.scan(KeyRange::ALL)?);
    let mut twin = Piece::next(&mut twins, &mut live)?;
    while let Some(piece) = Piece::next(&mut pieces, &mut snapshot)? {
        let mut at = piece.first;
        while piece.is_certain && at < piece.end {
            while twin.is_some_and(|it| (it.ino, it.end) <= (piece.ino, at)) {
                twin = Piece::next(&mut twins, &mut live)?;
            }
            let (end, is_in_place) = match twin.filter(|it| it.ino == piece.ino) {
                Some(it) if it.first <= at => (it.end, it.blkno(at) == piece.blkno(at)),
                Some(it) => (it.first, false),
                None => (piece.end, false),
            };
            let part = Extent::new(piece.blkno(at), end.min(piece.end) - at);
            visit(part, piece.data.is_cloned || !is_in_place);
            at = end;
        }
    }
    Ok(())
}
