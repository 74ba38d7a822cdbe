//! Derives the entries and totals of tagged attributes from the attributes that are kept.
//!
//! This takes a pass of its own over the corrected items. The survey's [`Balance`] spares it on a
//! volume without tags, and on one where they are in order and no inode is examined.
//!
//! # Invariants
//!
//! * Afterwards the entries are exactly those that the attributes imply.
//! * Counters that add up to their total stay as they are. Other totals get one counter in the
//!   first shard, as accounts do.

use super::differences::{Differences, Element, Side, mix};
use super::holes::between;
use super::input::{CAPACITIES, LIMIT, check_limit};
use super::view::{Item, View};
use super::work::Work;
use crate::repair::error::Error;
use crate::repair::report::{Note, NoteKind};
use outrider_core::format::account::Shard;
use outrider_core::format::counter::Figure;
use outrider_core::format::key::{ItemKey, Key, KeyRange, Zone};
use outrider_core::format::quota::Usage;
use outrider_core::format::tag_key::{TagKey, TotalName};
use outrider_core::format::tags::{Implied, Total, check_value};
use std::collections::{BTreeMap, BTreeSet};

/// Something that an item stores (left) or implies (right).
enum Fact {
    Entry(Key, Side),
    Part(TotalName, Usage, Side),
    /// An entry or counter with an invalid value.
    Invalid(Key),
}

fn facts(item: &Item, mut take: impl FnMut(Fact)) {
    let Some(value) = item.version.bytes() else { return };
    match item.parsed {
        ItemKey::Tag(key) if check_value(key, value).is_err() => take(Fact::Invalid(item.key)),
        ItemKey::Tag(TagKey::Counter(name, _)) => {
            take(Fact::Part(name, Total::parse(value).unwrap_or_default().into(), Side::Left));
        }
        ItemKey::Tag(_) => take(Fact::Entry(item.key, Side::Left)),
        _ => {
            let Some(Implied { entries, part }) = Implied::by(&item.parsed, value) else { return };
            entries.into_iter().flatten().for_each(|key| take(Fact::Entry(key, Side::Right)));
            if let Some((name, part)) = part {
                take(Fact::Part(name, part.into(), Side::Right));
            }
        }
    }
}

fn element(key: &Key) -> Element {
    [key.first, key.kind.into(), key.second, key.third, key.fourth.into()]
}

/// A checksum of what is stored less what is implied. It is 0 if they agree.
pub(super) struct Balance {
    seed: u64,
    has_tags: bool,
    sum: u64,
}

impl Balance {
    pub(super) fn new(seed: u64) -> Balance {
        Balance { seed, has_tags: false, sum: 0 }
    }

    /// Takes any item.
    pub(super) fn take(&mut self, item: &Item) {
        let seed = self.seed;
        let hash = |words: &[u64]| words.iter().fold(seed, |hash, word| mix(hash ^ word));
        facts(item, |fact| {
            let (term, side) = match fact {
                Fact::Entry(key, side) => (hash(&element(&key)), side),
                Fact::Invalid(key) => (mix(hash(&element(&key))), Side::Left),
                Fact::Part(name, part, side) => {
                    let (weight, Total { sum, count }) = (hash(&name.0), part.into());
                    let count = count.cast_unsigned().wrapping_mul(mix(weight) | 1);
                    (sum.wrapping_mul(weight | 1).wrapping_add(count), side)
                }
            };
            let term = if side == Side::Left { term } else { term.wrapping_neg() };
            (self.has_tags, self.sum) = (true, self.sum.wrapping_add(term));
        });
    }
}

/// What one pass has found.
#[derive(Default)]
struct Found {
    /// Entries that are only stored (left) or only implied (right).
    entries: Vec<(Element, Side)>,
    /// Each total, by its counters and by its attributes.
    totals: BTreeMap<TotalName, [Usage; 2]>,
    invalid: Vec<Key>,
}

fn compare(view: &mut View<'_>, seed: u64) -> Result<Found, Error> {
    for capacity in CAPACITIES {
        let (mut found, mut differences) = (Found::default(), Differences::new(capacity, seed));
        let mut scan = view.scan(KeyRange::ALL)?;
        while let Some(item) = scan.next_live(view)? {
            facts(&item, |fact| match fact {
                Fact::Entry(key, side) => differences.add(element(&key), side),
                Fact::Invalid(key) => found.invalid.push(key),
                Fact::Part(name, part, side) => {
                    let sum = &mut found.totals.entry(name).or_default()[side as usize];
                    *sum = sum.plus(part);
                }
            });
            check_limit(found.invalid.len())?;
        }
        if let Some(entries) = differences.decode() {
            return Ok(Found { entries, ..found });
        }
    }
    Err(Error::TooCorrupt { limit: LIMIT })
}

/// Corrects entries and counters, after all attributes are decided.
pub(super) fn settle(work: &mut Work<'_>, balance: &Balance) -> Result<Option<Note>, Error> {
    if !balance.has_tags || balance.sum == 0 && work.cases.is_empty() {
        return Ok(None);
    }
    let found = compare(&mut work.view, balance.seed)?;
    let mut corrected = BTreeSet::new();
    for key in found.invalid {
        work.view.set(key, None)?;
        corrected.insert(key);
    }
    for ([first, kind, second, third, fourth], side) in found.entries {
        let (zone, kind, fourth) = (Zone::Index as u8, kind as u8, fourth as u8);
        let key = Key { zone, first, kind, second, third, fourth };
        work.view.set(key, (side == Side::Right).then_some(&[]))?;
        corrected.insert(key);
    }
    for (name, [stored, implied]) in found.totals {
        if stored == implied {
            continue;
        }
        let total = Figure::Total(name);
        let (first, last) = total.range();
        work.delete(between(first, last))?;
        if implied != Usage::ZERO {
            work.view.set(total.key(Shard::FIRST), Some(&total.emit(implied)))?;
        }
        corrected.insert(total.key(Shard::FIRST));
    }
    let text =
        format!("entries and totals derived again from tagged attributes: {}", corrected.len());
    let note = Note { kind: NoteKind::Index, blkno: None, text, may_lose_data: false };
    Ok((!corrected.is_empty()).then_some(note))
}
