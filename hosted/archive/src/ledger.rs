//! What the catalogs and the volume say about each copy, and hence whether it is still needed.
//!
//! # Invariants
//!
//! * Every stored catalog is read, from the highest name down. A copy's highest mention counts.
//! * A copy is [expired](Fate::Expired) only on proof: a catalog that is older than the retention
//!   time has retired it, no kept catalog and no file names it, and its last file has no offline
//!   data that lacks a copy.
//! * A copy that no catalog has ever named was never released. It is expired once it can no longer
//!   get a record, unless a catalog that could have named it is missing.

use crate::catalog::{self, Catalog, Header};
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::history::Horizon;
use crate::mutant::Mutant;
use crate::names::{CopyId, CopyKey, Serial};
use crate::objects;
use crate::record::{Attributes, MARKER};
use crate::state::State;
use crate::volume::Ino;
use indicatif::ProgressBar;
use std::collections::{HashMap, HashSet};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    /// A file or a state within the retention time needs it, or it may be in progress.
    Needed,
    /// Its file is gone or has changed, and no catalog says that a user did that.
    Lost {
        /// Its last good line, unless that catalog is missing.
        line: Option<(Serial, Ino)>,
        /// Whether it would be needed even if that loss were accepted.
        is_needed: bool,
    },
    Expired,
}

#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about a copy")]
struct Facts {
    /// The highest line that names it and is not doubtful, or else the highest.
    line: Option<(Serial, Ino)>,
    is_line_doubtful: bool,
    /// Its highest mention retires it.
    is_retired: bool,
    /// A kept catalog names it, a young one retires it, or a file has its record.
    is_needed: bool,
    /// It is the copy of a file's present version, or the agent has yet to see that file change.
    is_current: bool,
}

pub(crate) struct Ledger {
    copies: HashMap<CopyKey, Facts>,
    /// All catalogs, in order.
    pub(crate) stored: Vec<Serial>,
    /// Those that cannot be read.
    pub(crate) unreadable: Vec<Serial>,
    /// The horizon for this retention time.
    pub(crate) horizon: Horizon,
    settled: Serial,
    since_ms: u64,
    /// The inodes that have records which this mount cannot read.
    hidden: HashSet<Ino>,
}

impl Ledger {
    /// Reads all catalogs. Kept are the volume's own chain, and the chain of each catalog that was
    /// the newest at `since_ms` or later.
    pub(crate) fn of_catalogs(
        cx: &Context<'_>,
        state: &State,
        since_ms: u64,
        progress: &ProgressBar,
    ) -> Result<Ledger> {
        progress.set_message("reading catalogs");
        let (horizon, listed) = (Horizon::known(cx.volume, cx.store)?, catalog::list(cx.store)?);
        let stored: Vec<Serial> = listed.iter().map(|(name, _)| *name).collect();
        let (copies, unreadable, hidden) = Default::default();
        let settled = state.settled;
        let mut ledger = Ledger { copies, stored, unreadable, horizon, settled, since_ms, hidden };
        if let Some(head) = state.head.filter(|head| ledger.stored.binary_search(head).is_err()) {
            return Err(objects::missing(cx.store, &head.object()));
        }
        // Without a complete chain of its own, the volume may still need any other.
        let mut oldest = state.base.unwrap_or_default();
        let young = listed.iter().position(|(_, time_ms)| *time_ms > since_ms);
        let young = young.unwrap_or(listed.len()).saturating_sub(1);
        let mut walk = Walk { next_own: state.head, ..Walk::default() };
        for (index, (name, time_ms)) in listed.into_iter().enumerate().rev() {
            // While the newest catalog of that time was incomplete, an older one was current.
            let is_head = index >= young || !walk.has_oldest_head;
            let is_kept = name >= horizon.oldest && (is_head || name >= oldest);
            let catalog = match Catalog::read(cx.store, name) {
                Err(Error::Object { .. }) if !is_kept => {
                    ledger.unreadable.push(name);
                    ledger.horizon.gap = ledger.horizon.gap.max(Some(name));
                    continue;
                }
                catalog => catalog?,
            };
            if is_head {
                oldest = oldest.min(catalog.header.base.unwrap_or(name));
                walk.has_oldest_head = index <= young && catalog.header.base.is_some();
            }
            ledger.note_gap(&catalog.header, horizon);
            ledger.take(&catalog, &mut walk, (is_kept, time_ms > since_ms), state);
            progress.inc(catalog.entries.len() as u64);
        }
        ledger.horizon.oldest = oldest.max(horizon.oldest);
        Ok(ledger)
    }

    fn note_gap(&mut self, header: &Header, before: Horizon) {
        // Version 0.2 has pruned without a horizon.
        let is_pruned = |parent: &Serial| {
            *parent < before.oldest || header.outrider_catalog == 1 && *parent < self.stored[0]
        };
        let is_missing = |parent: &Serial| self.stored.binary_search(parent).is_err();
        let gap = header.parent.filter(|parent| is_missing(parent) && !is_pruned(parent));
        self.horizon.gap = self.horizon.gap.max(gap);
    }

    fn take(&mut self, catalog: &Catalog, walk: &mut Walk, ages: (bool, bool), state: &State) {
        let Header { name, parent, base, .. } = catalog.header;
        let (is_kept, is_young) = ages;
        let is_own = walk.next_own == Some(name);
        if is_own {
            walk.next_own = parent.filter(|parent| state.base.is_none_or(|base| base <= *parent));
        }
        // Format 1 retires a copy by leaving it out of a later sweep.
        let swept = walk.later_bases.remove(&name).flatten().max(base);
        if let Some(parent) = parent {
            let inherited = walk.later_bases.entry(parent).or_default();
            *inherited = swept.max(*inherited);
        }
        for entry in &catalog.entries {
            let is_newest = is_own && walk.described.insert(entry.ino);
            let Some(copy) = &entry.copy else { continue };
            let is_retired = catalog.header.outrider_catalog == 1 && swept > Some(name);
            let facts = self
                .copies
                .entry(copy.id.key())
                .or_insert(Facts { is_retired, ..Facts::default() });
            if facts.line.is_none() || facts.is_line_doubtful && !entry.doubtful {
                (facts.line, facts.is_line_doubtful) = (Some((name, entry.ino)), entry.doubtful);
            }
            facts.is_needed |= is_kept;
            facts.is_current |= is_newest && !entry.doubtful;
        }
        walk.described.extend(catalog.changes.removed.iter().filter(|_| is_own));
        for key in &catalog.changes.lost {
            self.copies.entry(*key).or_default();
        }
        for key in &catalog.changes.retired {
            let facts = Facts { is_retired: true, is_needed: is_young, ..Facts::default() };
            self.copies.entry(*key).or_insert(facts);
        }
    }

    /// Adds the copies that files name, including files that are open but have no name.
    pub(crate) fn read_files(&mut self, cx: &Context<'_>, progress: &ProgressBar) -> Result<()> {
        progress.set_message("reading files");
        let (volume, mut after) = (cx.volume, 0);
        while let found = volume.search(MARKER, after)?
            && let Some(last) = found.last()
            && !Mutant::PruneLive.is_active()
        {
            after = *last;
            for ino in found {
                let read = || Ok((volume.stat(ino)?.version, Attributes::copies(volume, ino)?));
                let Some((present, copies)) = unless_stale(read())? else {
                    if volume.search(MARKER, ino - 1)?.first() == Some(&ino) {
                        self.hidden.insert(ino);
                    }
                    continue;
                };
                for (version, id) in copies {
                    let facts = self.copies.entry(id.key()).or_default();
                    facts.is_needed = true;
                    facts.is_current |= version >= present;
                }
                progress.inc(1);
            }
        }
        Ok(())
    }

    /// The fate of a copy that has an object of this age.
    pub(crate) fn fate(&self, cx: &Context<'_>, id: CopyId, time_ms: u64) -> Result<Fate> {
        let Some(facts) = self.copies.get(&id.key()) else {
            let is_settled = id.begun < self.settled || Mutant::PruneLive.is_active();
            return Ok(match is_settled && time_ms <= self.since_ms && self.hidden.is_empty() {
                false => Fate::Needed,
                true if Some(id.begun) <= self.horizon.gap => {
                    Fate::Lost { line: None, is_needed: false }
                }
                true => Fate::Expired,
            });
        };
        let Facts { line, is_needed, .. } = *facts;
        let is_retired = facts.is_retired || Mutant::PruneWithoutProof.is_active();
        Ok(match line {
            Some((_, ino)) if self.hidden.contains(&ino) => Fate::Needed,
            Some(_) if !is_retired && !facts.is_current => Fate::Lost { line, is_needed },
            _ if is_needed || !is_retired => Fate::Needed,
            Some((_, ino)) if Attributes::is_stranded(cx.volume, ino)? => {
                Fate::Lost { line, is_needed }
            }
            _ => Fate::Expired,
        })
    }
}

/// What the higher catalogs have shown.
#[derive(Default)]
struct Walk {
    /// The catalog that was current at the start of the retention time has been read.
    has_oldest_head: bool,
    /// The next catalog of the volume's own chain.
    next_own: Option<Serial>,
    /// The inodes that this chain has mentioned so far.
    described: HashSet<Ino>,
    /// For catalogs that are still to come, the highest base of their descendants.
    later_bases: HashMap<Serial, Option<Serial>>,
}
