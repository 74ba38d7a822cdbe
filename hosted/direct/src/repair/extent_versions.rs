//! The extents of many manifests, from one merge of all their runs.
//!
//! # Invariants
//!
//! * A run is read once, however many manifests list it, and only where it has extents.
//! * Only a run whose range includes the current key has items in memory.

use super::context::Context;
use super::error::Error;
use super::options::Phase;
use super::run::Run;
use outrider_core::format::item::FileExtent;
use outrider_core::format::key::Key;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The blocks of a run that are read at a time.
const BATCH_BLOCKS: usize = 32;

/// The place of a run in a manifest. The smaller is newer.
pub(crate) type Age = (u8, u64);

/// The runs of a manifest.
pub(crate) type Listing<'r> = Vec<(Age, &'r Run)>;

/// The newest item that a manifest has for a key. It has no extent if it is a tombstone.
pub(crate) type Version = Option<(Age, Option<FileExtent>)>;

struct Cursor<'r> {
    run: &'r Run,
    /// The manifests that list it.
    places: Vec<(usize, Age)>,
    unread: &'r [u16],
    items: std::vec::IntoIter<(Key, Option<FileExtent>)>,
}

impl Cursor<'_> {
    fn peek(&mut self, cx: &mut Context<'_, '_>) -> Result<Option<Key>, Error> {
        while self.items.as_slice().is_empty() {
            let (batch, rest) = self.unread.split_at(self.unread.len().min(BATCH_BLOCKS));
            (self.items, self.unread) = (self.run.extents(cx, batch)?.into_iter(), rest);
            if batch.is_empty() {
                break;
            }
        }
        Ok(self.items.as_slice().first().map(|(key, _)| *key))
    }
}

fn cursors<'r>(manifests: &[Listing<'r>]) -> Vec<Cursor<'r>> {
    let mut all = BTreeMap::new();
    for (manifest, listing) in manifests.iter().enumerate() {
        for &(age, run) in listing.iter().filter(|(_, run)| !run.extent_blocks.is_empty()) {
            // Manifests that describe a run differently may have read different parts of it.
            let holes = Vec::from_iter(run.holes.iter().map(|it| (it.first(), it.last())));
            let identity = (run.entry.extent().start(), run.entry.run(), &run.blocks, holes);
            let (places, items) = Default::default();
            let new = Cursor { run, places, unread: &run.extent_blocks, items };
            all.entry(identity).or_insert(new).places.push((manifest, age));
        }
    }
    all.into_values().collect()
}

/// Visits the keys of extents in order, each with its version in every manifest.
pub(crate) fn each(
    cx: &mut Context<'_, '_>,
    manifests: &[Listing<'_>],
    mut visit: impl FnMut(&Key, &[Version]),
) -> Result<(), Error> {
    let mut cursors = cursors(manifests);
    cx.meter.begin(Phase::Items, cursors.iter().map(|it| it.unread.len() as u64).sum());
    // A lower bound on the next key of each cursor.
    let firsts = cursors.iter().enumerate().map(|(at, it)| Reverse((it.run.range.first(), at)));
    let mut heads = BinaryHeap::from_iter(firsts);
    let mut versions: Vec<Version> = vec![None; manifests.len()];
    while let Some(Reverse((key, at))) = heads.pop() {
        let cursor = &mut cursors[at];
        if cursor.peek(cx)? == Some(key)
            && let Some((_, extent)) = cursor.items.next()
        {
            for &(manifest, age) in &cursor.places {
                if versions[manifest].is_none_or(|(newest, _)| age < newest) {
                    versions[manifest] = Some((age, extent));
                }
            }
        }
        heads.extend(cursor.peek(cx)?.map(|next| Reverse((next, at))));
        let is_complete = heads.peek().is_none_or(|Reverse((next, _))| *next != key);
        if is_complete && versions.iter().any(Option::is_some) {
            visit(&key, &versions);
            versions.fill(None);
        }
    }
    Ok(())
}
