//! Decides which entry a position of a directory holds, from the entry's three items.
//!
//! # Invariants
//!
//! * An entry is kept only if one of its items is certain. An uncertain item follows a certain
//!   twin, whether that is a value or an absence.
//! * Certain items differ only on an inconsistent volume. The majority then decides, and a
//!   tombstone counts against the entry.

use super::survey::Positions;
use super::view::Version;
use super::work::{Entry, Work};
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::Ino;
use outrider_core::format::key::{ItemKey, Key, name_hash};
use std::collections::{BTreeMap, BTreeSet};

/// An entry that some item describes, with the hash of its name corrected.
struct Candidate {
    entry: Entry,
    /// The certain items that describe it, and those of them that have the right hash.
    votes: usize,
    exact_votes: usize,
}

/// Resolves the entries, and adds the hashes of rebuilt ones to `name_hashes`.
pub(super) fn resolve(
    work: &mut Work<'_>,
    positions: &Positions,
    name_hashes: &mut BTreeSet<(Ino, u64)>,
) -> Result<(), Error> {
    for (&(dir, pos), keys) in positions {
        work.case(dir)?;
        let keys = keys.iter().copied().chain([Key::readdir(dir, pos)]).collect();
        if let Some(rebuilt) = resolve_position(work, keys)? {
            name_hashes.insert((dir, rebuilt.hash));
            work.case(rebuilt.ino)?.changes.insert(Change::EntryRebuilt);
        }
    }
    Ok(())
}

/// Leaves one complete entry at a position, or none. Returns the entry if items were missing.
fn resolve_position(work: &mut Work<'_>, keys: Vec<Key>) -> Result<Option<Entry>, Error> {
    let (items, candidates) = gather(work, keys)?;
    let count_certain = |entry: &Entry, is_counted: &dyn Fn(&Version) -> bool| {
        let versions = entry.keys().map(|key| &items[&key]);
        versions.into_iter().filter(|version| version.is_certain && is_counted(version)).count()
    };
    let winner = candidates
        .iter()
        .filter(|it| it.votes >= count_certain(&it.entry, &Version::is_tombstone).max(1))
        .max_by_key(|it| (it.exact_votes, it.votes))
        .map(|it| &it.entry);
    for Candidate { entry, votes, .. } in &candidates {
        let is_refuted = *votes == 0 && count_certain(entry, &|_| true) > 0;
        let case = work.case(entry.ino)?;
        if !is_refuted && winner.is_none_or(|winner| winner.ino != entry.ino) {
            case.uncertain_names.push(entry.clone());
        }
    }
    let (value, mut is_rebuilt) = (winner.map(Entry::value), false);
    for key in items.keys() {
        if winner.is_some_and(|winner| winner.keys().contains(key)) {
            is_rebuilt |= work.view.set(*key, value.as_deref())?;
        } else {
            work.view.set(*key, None)?;
        }
    }
    Ok(winner.filter(|_| is_rebuilt).cloned())
}

/// Reads the items at these keys, and the twins of all that it finds.
fn gather(
    work: &mut Work<'_>,
    mut keys: Vec<Key>,
) -> Result<(BTreeMap<Key, Version>, Vec<Candidate>), Error> {
    let mut items = BTreeMap::new();
    let mut candidates: Vec<Candidate> = Vec::new();
    while let Some(key) = keys.pop() {
        if items.contains_key(&key) {
            continue;
        }
        let version = work.view.get(key)?;
        if let (Ok(parsed), Some(value)) = (ItemKey::parse(&key), version.bytes())
            && let Some(stored) = Entry::parse(&parsed, value)
        {
            let entry = Entry { hash: name_hash(&work.secret, &stored.name), ..stored.clone() };
            keys.extend(stored.keys().into_iter().chain(entry.keys()));
            let votes = usize::from(version.is_certain);
            let exact_votes = usize::from(version.is_certain && entry == stored);
            match candidates.iter_mut().find(|known| known.entry == entry) {
                Some(known) => {
                    known.votes += votes;
                    known.exact_votes += exact_votes;
                }
                None => candidates.push(Candidate { entry, votes, exact_votes }),
            }
        }
        items.insert(key, version);
    }
    Ok((items, candidates))
}
