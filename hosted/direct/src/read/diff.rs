//! The items in which two manifests of a volume differ.
//!
//! # Invariants
//!
//! * Runs never change, and two runs with a common key keep their order. So only a key in a run
//!   that one manifest lacks can differ. Each such key is looked up in both.
//! * One block of each run is held.

use super::manifest::{Blocks, Lost, Manifest};
use super::merge::Chains;
use super::run_reader::Read;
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
    try_diff(both, keys, read, &mut |key, values| {
        visit(key, values);
        Ok(())
    })
}

/// The same for a visitor that can fail.
pub(crate) fn try_diff<E, X: From<Lost<E>>>(
    both: [&Manifest; 2],
    keys: RangeInclusive<Key>,
    read: &Read<'_, E>,
    visit: &mut impl FnMut(&Key, [Option<&[u8]>; 2]) -> Result<(), X>,
) -> Result<(), X> {
    let sets = both.map(|it| it.runs.iter().map(IntoBytes::as_bytes).collect::<HashSet<_>>());
    let all = both.iter().flat_map(|it| it.runs.iter().copied());
    let runs = all.filter(|run| sets.iter().any(|set| !set.contains(run.as_bytes()))).collect();
    let mut candidates = Manifest { volume: both[0].volume, runs }.merge(keys, read)?;
    let [mut old, mut new] = both.map(Lookups::new);
    while let Some((key, _)) = candidates.pop(&mut Blocks(read))? {
        let values = [old.get(&key.into(), read)?, new.get(&key.into(), read)?];
        if values[0] != values[1] {
            visit(&key, values)?;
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
    /// The key for which that block was read.
    sought: KeyBytes,
}

impl Span {
    /// The run's first item from this key on.
    fn first<E>(
        &mut self,
        manifest: &Manifest,
        key: &KeyBytes,
        read: &Read<'_, E>,
    ) -> Result<Option<(&KeyBytes, Value<'_>)>, Lost<E>> {
        let ends_before = |block: &Rc<Block>| {
            let items = Items::opened(block);
            items.get(items.count() - 1).0 < key
        };
        if *key < self.sought || self.block.as_ref().is_none_or(ends_before) {
            self.sought = *key;
            let mut reader = manifest.reader(&manifest.runs[self.run], key, read);
            self.block = Blocks(read).next_block(&mut reader)?;
            while self.block.as_ref().is_some_and(ends_before) {
                self.block = Blocks(read).next_block(&mut reader)?;
            }
        }
        Ok(self.block.as_deref().map(Items::opened).map(|it| it.get(it.position(key))))
    }
}

/// Lookups in a manifest. They begin again if a key is below the previous one.
pub(crate) struct Lookups<'m> {
    manifest: &'m Manifest,
    last: KeyBytes,
    /// The spans that begin after the last keys; the first of them is at the end.
    ahead: Vec<Span>,
    /// Those that include some of them, newest first.
    current: Vec<Span>,
}

impl Lookups<'_> {
    pub(crate) fn new(manifest: &Manifest) -> Lookups<'_> {
        let spans = manifest.runs.iter().enumerate().flat_map(|(run, entry)| {
            entry.zones.map(|zone| Span {
                run,
                keys: zone.first..=zone.last,
                block: None,
                sought: zone.first,
            })
        });
        let mut ahead = Vec::from_iter(spans);
        ahead.sort_by(|a, b| b.keys.start().cmp(a.keys.start()));
        Lookups { manifest, last: KeyBytes::ZERO, ahead, current: Vec::new() }
    }

    /// Makes all spans current that have keys from `from` to `to`.
    fn advance(&mut self, from: &KeyBytes, to: &KeyBytes) {
        if *from < self.last {
            *self = Lookups::new(self.manifest);
        }
        self.last = *from;
        self.current.retain(|span| from <= span.keys.end());
        while let Some(span) = self.ahead.pop_if(|span| span.keys.start() <= to) {
            if from <= span.keys.end() {
                self.current.insert(self.current.partition_point(|it| it.run < span.run), span);
            }
        }
    }

    /// The value of a key.
    pub(crate) fn get<E>(
        &mut self,
        key: &KeyBytes,
        read: &Read<'_, E>,
    ) -> Result<Option<&[u8]>, Lost<E>> {
        self.advance(key, key);
        for span in &mut self.current {
            match span.first(self.manifest, key, read)? {
                Some((found, Value::Bytes(value))) if found == key => return Ok(Some(value)),
                Some((found, Value::Tombstone)) if found == key => break,
                _ => {}
            }
        }
        Ok(None)
    }

    /// Passes the first item with one of these keys to `take`.
    pub(crate) fn first<T, E>(
        &mut self,
        keys: RangeInclusive<Key>,
        read: &Read<'_, E>,
        take: impl FnOnce(&Key, &[u8]) -> T,
    ) -> Result<Option<T>, Lost<E>> {
        let (from, to) = (KeyBytes::from(*keys.start()), KeyBytes::from(*keys.end()));
        self.advance(&from, &to);
        let mut next = Some(from);
        while let Some(key) = next.take() {
            let mut lowest: Option<(&KeyBytes, Value<'_>)> = None;
            for span in self.current.iter_mut().filter(|span| key <= *span.keys.end()) {
                if lowest.is_none_or(|(lowest, _)| span.keys.start() < lowest)
                    && let Some(found) =
                        span.first(self.manifest, &key.max(*span.keys.start()), read)?
                    && lowest.is_none_or(|(lowest, _)| found.0 < lowest)
                {
                    lowest = Some(found);
                }
            }
            match lowest.filter(|(found, _)| **found <= to) {
                Some((found, Value::Bytes(value))) => {
                    return Ok(Some(take(&(*found).into(), value)));
                }
                Some((found, Value::Tombstone)) => {
                    next = Key::from(*found).next().map(KeyBytes::from);
                }
                None => {}
            }
        }
        Ok(None)
    }
}
