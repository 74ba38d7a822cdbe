//! The newest version of each item: a merge of the runs, under the corrections made so far.
//!
//! # Invariants
//!
//! * A scan returns each valid key once, in ascending order, also if its version is a tombstone.
//! * A correction is certain. So is a tombstone whose key is never used again.
//! * A correction exists only where it differs from what the runs hold.

use super::holes::{Holes, between};
use super::input::{ItemBlocks, Source, check_limit};
use crate::read::merge::{Chains, Merge};
use crate::repair::error::Error;
use outrider_core::format::Block;
use outrider_core::format::key::{ItemKey, Key, KeyBytes, KeyRange};
use outrider_core::format::run::{Items, Value};
use outrider_core::mutant;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::rc::Rc;

/// The number of item blocks that are cached.
const CACHE_BLOCKS: usize = 512;

#[derive(Clone)]
enum Stored {
    Absent,
    Tombstone,
    InBlock(Rc<Block>, u16),
    Correction(Vec<u8>),
}

/// The newest readable version of a key.
#[derive(Clone)]
pub(super) struct Version {
    stored: Stored,
    pub(super) is_certain: bool,
}

impl Version {
    /// The value, unless the item is deleted or absent.
    pub(super) fn bytes(&self) -> Option<&[u8]> {
        match &self.stored {
            Stored::Absent | Stored::Tombstone => None,
            Stored::Correction(bytes) => Some(bytes),
            Stored::InBlock(block, index) => match Items::opened(block).get(*index).1 {
                Value::Bytes(bytes) => Some(bytes),
                Value::Tombstone => None,
            },
        }
    }

    pub(super) fn is_live(&self) -> bool {
        matches!(self.stored, Stored::InBlock(..) | Stored::Correction(_))
    }

    pub(super) fn is_tombstone(&self) -> bool {
        matches!(self.stored, Stored::Tombstone)
    }

    fn corrected(value: Option<&Vec<u8>>) -> Version {
        let stored = value.map_or(Stored::Tombstone, |bytes| Stored::Correction(bytes.clone()));
        Version { stored, is_certain: true }
    }
}

/// A key and its version.
#[derive(Clone)]
pub(super) struct Item {
    pub(super) key: Key,
    pub(super) parsed: ItemKey,
    pub(super) version: Version,
}

/// The runs and the corrections.
pub(super) struct View<'a> {
    pub(super) holes: Holes<'a>,
    /// The volume has the feature `overwrite-checksums`.
    pub(super) has_marks: bool,
    reader: &'a mut dyn ItemBlocks,
    sources: &'a [Source],
    /// The sources of each age, in key order. The newest chain is the first.
    chains: Vec<Vec<usize>>,
    cache: HashMap<(usize, usize), Rc<Block>>,
    /// The keys of `cache`, oldest first.
    cached: VecDeque<(usize, usize)>,
    corrections: BTreeMap<Key, Option<Vec<u8>>>,
}

impl<'a> View<'a> {
    pub(super) fn new(
        reader: &'a mut dyn ItemBlocks,
        sources: &'a [Source],
        name_key: [u8; 16],
    ) -> View<'a> {
        let mut order: Vec<usize> = (0..sources.len()).collect();
        order.retain(|at| !sources[*at].blocks.is_empty());
        order.sort_by_key(|at| (sources[*at].age, sources[*at].range.first()));
        let mut chains: Vec<Vec<usize>> = Vec::new();
        for at in order {
            match chains.last_mut().filter(|chain| sources[chain[0]].age == sources[at].age) {
                Some(chain) => chain.push(at),
                None => chains.push(vec![at]),
            }
        }
        View {
            has_marks: false,
            holes: Holes::new(sources, name_key),
            reader,
            sources,
            chains,
            cache: HashMap::new(),
            cached: VecDeque::new(),
            corrections: BTreeMap::new(),
        }
    }

    /// The usable block number `at` of a source.
    fn block(&mut self, source: usize, at: usize) -> Result<Rc<Block>, Error> {
        if let Some(block) = self.cache.get(&(source, at)) {
            return Ok(Rc::clone(block));
        }
        let mut block = Block::ZERO;
        self.reader.read(&self.sources[source], self.sources[source].blocks[at], &mut block)?;
        let block = Rc::new(block);
        if self.cached.len() == CACHE_BLOCKS
            && let Some(oldest) = self.cached.pop_front()
        {
            self.cache.remove(&oldest);
        }
        self.cached.push_back((source, at));
        self.cache.insert((source, at), Rc::clone(&block));
        Ok(block)
    }

    /// Starts a scan. It sees the corrections that are made ahead of it meanwhile.
    pub(super) fn scan(&mut self, range: KeyRange) -> Result<Scan, Error> {
        let (from, last) = (Some(range.first()), range.last());
        let mut merge = Merge::new(range.first()..=last);
        for chain in 0..self.chains.len() {
            if let Some(position) = Position::seek(self, chain, range)? {
                merge.add(position, self)?;
            }
        }
        Ok(Scan { from, last, merge })
    }

    /// The live items in a range that is known to be small.
    pub(super) fn live(&mut self, range: KeyRange) -> Result<Vec<Item>, Error> {
        let (mut scan, mut items) = (self.scan(range)?, Vec::new());
        while let Some(item) = scan.next_live(self)? {
            items.push(item);
            check_limit(items.len())?;
        }
        Ok(items)
    }

    /// Whether the range has a live item.
    pub(super) fn has_live(&mut self, range: KeyRange) -> Result<bool, Error> {
        Ok(self.scan(range)?.next_live(self)?.is_some())
    }

    pub(super) fn get(&mut self, key: Key) -> Result<Version, Error> {
        match self.corrections.get(&key) {
            Some(value) => Ok(Version::corrected(value.as_ref())),
            None => self.uncorrected(key),
        }
    }

    fn uncorrected(&mut self, key: Key) -> Result<Version, Error> {
        let version = self.scan(between(key, key))?.pop(self)?;
        Ok(version.unwrap_or_else(|| Version {
            stored: Stored::Absent,
            is_certain: !self.holes.is_uncertain(&key, None),
        }))
    }

    /// Gives an item this value, or deletes it. Returns whether that takes a correction.
    pub(super) fn set(&mut self, key: Key, value: Option<&[u8]>) -> Result<bool, Error> {
        let old = self.uncorrected(key)?;
        let is_unchanged = old.bytes() == value;
        mutant!(UncertainNotCovered if value.is_none() && !old.is_certain =>
            let is_unchanged = true
        );
        if is_unchanged {
            self.corrections.remove(&key);
            return Ok(false);
        }
        self.corrections.insert(key, value.map(<[u8]>::to_vec));
        check_limit(self.corrections.len())?;
        Ok(true)
    }

    pub(super) fn into_corrections(self) -> BTreeMap<Key, Option<Vec<u8>>> {
        self.corrections
    }
}

/// A position in a chain of sources.
struct Position {
    chain: usize,
    /// The source's position in the chain.
    link: usize,
    /// The next block's position among the source's usable blocks.
    at: usize,
    /// The last key of the scan.
    last: Key,
}

impl Position {
    /// A position before the chain's first item in the range, unless the chain lies outside of it.
    fn seek(view: &mut View<'_>, chain: usize, range: KeyRange) -> Result<Option<Self>, Error> {
        let (sources, links) = (view.sources, &view.chains[chain]);
        let link = links.partition_point(|at| sources[*at].range.last() < range.first());
        let source = links.get(link).filter(|at| sources[**at].range.overlaps(&range));
        let Some(&source) = source else { return Ok(None) };
        let first = KeyBytes::from(range.first());
        let is_inside = sources[source].range.first() < range.first();
        let (mut at, mut end) = (0, if is_inside { sources[source].blocks.len() } else { 1 });
        while end - at > 1 {
            let middle = usize::midpoint(at, end);
            match *Items::opened(&*view.block(source, middle)?).get(0).0 <= first {
                true => at = middle,
                false => end = middle,
            }
        }
        Ok(Some(Position { chain, link, at, last: range.last() }))
    }
}

impl Chains<Position> for View<'_> {
    type Error = Error;

    fn next_block(&mut self, position: &mut Position) -> Result<Option<Rc<Block>>, Error> {
        let Position { chain, link, at, last } = position;
        let mut source = self.chains[*chain][*link];
        if *at == self.sources[source].blocks.len() {
            match self.chains[*chain].get(*link + 1) {
                Some(next) if self.sources[*next].range.first() <= *last => source = *next,
                Some(_) | None => return Ok(None),
            }
            (*link, *at) = (*link + 1, 0);
        }
        let block = self.block(source, *at)?;
        *at += 1;
        Ok(Some(block))
    }

    fn is_ignored(&self, position: &Position, key: &Key) -> bool {
        self.holes.is_in(self.chains[position.chain][position.link], key)
    }
}

/// A scan of a key range.
pub(super) struct Scan {
    /// The lowest key that has not been passed.
    from: Option<Key>,
    last: Key,
    merge: Merge<Position>,
}

impl Scan {
    /// The next item, which may be a tombstone.
    pub(super) fn next(&mut self, view: &mut View<'_>) -> Result<Option<Item>, Error> {
        while let Some(from) = self.from {
            let in_runs = self.merge.peek(view)?;
            let correction = view.corrections.range(from..=self.last).next();
            let correction = correction
                .filter(|(key, _)| in_runs.is_none_or(|in_runs| **key <= in_runs))
                .map(|(key, value)| (*key, Version::corrected(value.as_ref())));
            let Some(key) = correction.as_ref().map(|(key, _)| *key).or(in_runs) else { break };
            let stored = if in_runs == Some(key) { self.pop(view)? } else { None };
            self.from = key.next().filter(|next| *next <= self.last);
            if let Some(version) = correction.map(|(_, version)| version).or(stored)
                && let Ok(parsed) = ItemKey::parse(&key)
            {
                return Ok(Some(Item { key, parsed, version }));
            }
        }
        Ok(None)
    }

    /// The next item that has a value.
    pub(super) fn next_live(&mut self, view: &mut View<'_>) -> Result<Option<Item>, Error> {
        loop {
            match self.next(view)? {
                Some(item) if !item.version.is_live() => {}
                item => return Ok(item),
            }
        }
    }

    /// Passes all versions of the runs' next key, and returns the newest.
    fn pop(&mut self, view: &mut View<'_>) -> Result<Option<Version>, Error> {
        let Some((key, newest)) = self.merge.pop(view)? else { return Ok(None) };
        let stored = match newest.value() {
            Value::Bytes(_) => Stored::InBlock(Rc::clone(&newest.block), newest.item),
            Value::Tombstone => Stored::Tombstone,
        };
        let Position { chain, link, .. } = newest.chain;
        let age = view.sources[view.chains[chain][link]].age;
        let is_certain = !view.holes.is_uncertain(&key, Some(age))
            || matches!(stored, Stored::Tombstone) && is_never_reused(&key);
        Ok(Some(Version { stored, is_certain }))
    }
}

/// Whether no item can follow a tombstone: inode numbers and positions are not used again.
fn is_never_reused(key: &Key) -> bool {
    matches!(
        ItemKey::parse(key),
        Ok(ItemKey::Inode(_) | ItemKey::Dirent { .. } | ItemKey::Readdir { .. })
    )
}
