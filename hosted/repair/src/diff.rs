//! The items in which two manifests of a volume differ.
//!
//! # Invariants
//!
//! * Runs never change, and two runs with a common key keep their order. So only a key in a run
//!   that one manifest lacks can differ. Each such key is looked up in both.
//! * One block of each run is held.

use crate::manifest::{Blocks, Lost, Manifest};
use crate::merge::Chains;
use crate::run_reader::Read;
use outrider_core::format::Block;
use outrider_core::format::key::{Key, KeyBytes};
use outrider_core::format::run::{Items, Value};
use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::rc::Rc;
use zerocopy::IntoBytes;

/// Takes a key with its old and its new value, of which one may be absent.
pub type Visit<'a> = dyn FnMut(&Key, [Option<&[u8]>; 2]) + 'a;

/// Visits the items with these keys that differ between an old and a new manifest, in order.
pub fn diff<E>(
    both: [&Manifest; 2],
    keys: RangeInclusive<Key>,
    read: &Read<'_, E>,
    visit: &mut Visit<'_>,
) -> Result<(), Lost<E>> {
    let sets = both.map(|it| it.runs.iter().map(IntoBytes::as_bytes).collect::<HashSet<_>>());
    let all = both.iter().flat_map(|it| it.runs.iter().copied());
    let runs = all.filter(|run| sets.iter().any(|set| !set.contains(run.as_bytes()))).collect();
    let mut candidates = Manifest { volume: both[0].volume, runs }.merge(keys, read)?;
    let [mut old, mut new] = both.map(Lookups::new);
    while let Some((key, _)) = candidates.pop(&mut Blocks(read))? {
        let values = [old.get(&key.into(), read)?, new.get(&key.into(), read)?];
        if values[0] != values[1] {
            visit(&key, values);
        }
    }
    Ok(())
}

/// The keys of one run in one zone.
struct Span {
    /// The run's position in the manifest.
    run: usize,
    keys: RangeInclusive<KeyBytes>,
    /// The run's first block that does not end before the last key that was looked up in it.
    block: Option<Rc<Block>>,
}

/// Lookups of ascending keys.
struct Lookups<'m> {
    manifest: &'m Manifest,
    /// The spans that begin after the last key; the first of them is at the end.
    ahead: Vec<Span>,
    /// Those that include it, newest first.
    current: Vec<Span>,
}

impl Lookups<'_> {
    fn new(manifest: &Manifest) -> Lookups<'_> {
        let spans = manifest.runs.iter().enumerate().flat_map(|(run, entry)| {
            entry.zones.map(|zone| Span { run, keys: zone.first..=zone.last, block: None })
        });
        let mut ahead = Vec::from_iter(spans);
        ahead.sort_by(|a, b| b.keys.start().cmp(a.keys.start()));
        Lookups { manifest, ahead, current: Vec::new() }
    }

    fn get<E>(&mut self, key: &KeyBytes, read: &Read<'_, E>) -> Result<Option<&[u8]>, Lost<E>> {
        self.current.retain(|span| key <= span.keys.end());
        while let Some(span) = self.ahead.pop_if(|span| span.keys.start() <= key) {
            if key <= span.keys.end() {
                self.current.insert(self.current.partition_point(|it| it.run < span.run), span);
            }
        }
        let ends_before = |block: &Rc<Block>| {
            let items = Items::opened(block);
            items.get(items.count() - 1).0 < key
        };
        for Span { run, block, .. } in &mut self.current {
            if block.as_ref().is_none_or(ends_before) {
                let mut reader = self.manifest.reader(&self.manifest.runs[*run], key, read);
                *block = Blocks(read).next_block(&mut reader)?;
                while block.as_ref().is_some_and(ends_before) {
                    *block = Blocks(read).next_block(&mut reader)?;
                }
            }
            match block.as_deref().map(Items::opened).map(|it| it.get(it.position(key))) {
                Some((found, Value::Bytes(value))) if found == key => return Ok(Some(value)),
                Some((found, Value::Tombstone)) if found == key => break,
                _ => {}
            }
        }
        Ok(None)
    }
}
