//! What the catalogs and the volume say about each copy, and hence whether it is still needed.
//!
//! A copy has a *holder* for each file that has named it: its original, and each file of a
//! `restore --at`, which [`RESTORED`] tells apart. A file of a rebuild or of `restore --lost` is
//! the same holder as the file that it replaces.
//!
//! # Invariants
//!
//! * Every stored catalog is read, from the highest name down. A holder's highest line counts.
//! * A copy is [expired](Fate::Expired) only on proof: catalogs that are older than the retention
//!   time have retired all its holders, no kept catalog and no file names it, and none of its files
//!   has offline data that lacks a copy.
//! * A catalog is that old only if the [`Retention`] holds by two independent measures, and no
//!   [snapshot](crate::snapshots) is older than the catalog.
//! * A copy that no catalog has ever named was never released. It is expired once it can no longer
//!   get a record, unless a catalog that could have named it is missing.

use crate::catalog::{self, Catalog, Header};
use crate::clock;
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::history::Horizon;
use crate::mutant::mutant;
use crate::names::{CopyId, CopyKey, Serial};
use crate::objects;
use crate::record::{Attributes, MARKER, RESTORED};
use crate::state::{self, AGE, State};
use crate::volume::Ino;
use indicatif::ProgressBar;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// The states to keep: those that any field asks for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retention {
    /// Those of this recent time, as the agents have measured it.
    pub(crate) keep_ms: u64,
    /// Those whose objects the target dates after this time.
    pub(crate) since_ms: u64,
    /// Those from this catalog on, which was the newest when a snapshot was created.
    pub(crate) snapshot_head: Option<Serial>,
}

impl Retention {
    pub(crate) const NONE: Retention =
        Retention { keep_ms: 0, since_ms: u64::MAX, snapshot_head: None };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fate {
    /// A file or a state within the retention time needs it, or it may be in progress.
    Needed,
    /// One of its files is gone or has changed, and no catalog says that a user did that.
    Lost {
        /// The last good line of each such file, unless that catalog is missing.
        lines: Vec<(Serial, Ino)>,
        /// Whether it would be needed even if that loss were accepted.
        is_needed: bool,
    },
    Expired,
}

#[derive(Debug, Clone, Copy, Default)]
struct Facts {
    /// The highest catalog that calls it lost.
    lost: Option<Serial>,
    is_retired: bool,
    /// A kept catalog names it, a young one retires it, or a file has its record.
    is_needed: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Holder {
    /// Its highest line that is not doubtful, or else the highest.
    line: Option<(Serial, Ino)>,
    is_line_doubtful: bool,
    /// The catalogs of its highest line, and of the retirement that follows that.
    retired: Option<[Serial; 2]>,
    /// It is a file's present version, or the agent has yet to see that file change.
    is_current: bool,
}

/// Stands for the holder with this value of [`RESTORED`].
fn holder_number(restored: Option<&[u8]>) -> u64 {
    mutant!(RestoredFileRetiresOriginal => return 0);
    restored.map_or(0, |value| BuildHasherDefault::<DefaultHasher>::new().hash_one(value))
}

pub(crate) struct Ledger {
    copies: HashMap<CopyKey, Facts>,
    holders: BTreeMap<(CopyKey, u64), Holder>,
    /// The time of the oldest state that is kept.
    pub(crate) oldest_ms: Option<u64>,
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
    /// the newest at some point of the retention time.
    pub(crate) fn of_catalogs(
        cx: &Context<'_>,
        state: &State,
        Retention { keep_ms, since_ms, snapshot_head }: Retention,
        progress: &ProgressBar,
    ) -> Result<Ledger> {
        progress.set_message("reading catalogs");
        let (horizon, listed) = (Horizon::known(cx.volume, cx.store)?, catalog::list(cx.store)?);
        let stored: Vec<Serial> = listed.iter().map(|(name, _)| *name).collect();
        let (copies, holders, oldest_ms, unreadable, hidden) = Default::default();
        let settled = state.settled;
        let mut ledger = Ledger {
            copies,
            holders,
            oldest_ms,
            stored,
            unreadable,
            horizon,
            settled,
            since_ms,
            hidden,
        };
        if let Some(head) = state.head.filter(|head| ledger.stored.binary_search(head).is_err()) {
            return Err(cx.store.bad_catalogs().note(objects::missing(cx.store, &head.object())));
        }
        // Without a complete chain of its own, the volume may still need any other.
        let mut oldest = state.base.unwrap_or_default();
        let young = listed.iter().position(|(_, time_ms)| *time_ms > since_ms);
        let published = state::read(cx.volume, AGE)?;
        let mut walk = Walk { next_own: state.head, published, ..Walk::default() };
        for (index, (name, _)) in listed.into_iter().enumerate().rev() {
            let catalog = Catalog::read(cx.store, name);
            catalog.iter().for_each(|catalog| walk.go_back_to(&catalog.header));
            let is_young = young.is_some_and(|young| index >= young) || walk.age_ms < keep_ms;
            mutant!(PruneTrustsItsClock =>
                let is_young = young.is_some_and(|young| index >= young)
            );
            let follows_snapshot = snapshot_head.is_some_and(|head| name > head);
            mutant!(PruneIgnoresSnapshots => let follows_snapshot = false);
            let is_young = is_young || follows_snapshot;
            // While the newest catalog of that time was incomplete, an older one was current.
            let is_head = is_young || !walk.has_oldest_head;
            let is_kept = name >= horizon.oldest && (is_head || name >= oldest);
            let catalog = match catalog {
                Err(Error::Object { .. }) if !is_kept => {
                    ledger.unreadable.push(name);
                    ledger.horizon.gap = ledger.horizon.gap.max(Some(name));
                    continue;
                }
                catalog => catalog?,
            };
            if is_head {
                oldest = oldest.min(catalog.header.base.unwrap_or(name));
                walk.has_oldest_head = !is_young && catalog.header.base.is_some();
                if catalog.header.base >= Some(horizon.oldest) {
                    ledger.oldest_ms = Some(catalog.header.time_ms);
                }
            }
            if let Some(gap) = ledger.note_gap(&catalog.header, horizon) {
                cx.store.bad_catalogs().note(Error::object(&gap.object(), "is missing"));
            }
            ledger.take(&catalog, &mut walk, (is_kept, is_young), state);
            progress.inc(catalog.entries.len() as u64);
        }
        ledger.horizon.oldest = oldest.max(horizon.oldest);
        Ok(ledger)
    }

    /// Returns the parent of a catalog, if that is missing.
    fn note_gap(&mut self, header: &Header, before: Horizon) -> Option<Serial> {
        // Catalogs of format 1 were pruned without a horizon.
        let is_pruned = |parent: &Serial| {
            *parent < before.oldest || header.outrider_catalog == 1 && *parent < self.stored[0]
        };
        let is_missing = |parent: &Serial| self.stored.binary_search(parent).is_err();
        let gap = header.parent.filter(|parent| is_missing(parent) && !is_pruned(parent));
        self.horizon.gap = self.horizon.gap.max(gap);
        gap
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
            let (key, number) = (copy.id.key(), holder_number(entry.restored()));
            let facts = self.copies.entry(key).or_default();
            let end = match catalog.header.outrider_catalog == 1 && swept > Some(name) {
                true => swept,
                false => walk.retirement(entry.ino, key),
            };
            // After a return to an older state, a higher catalog overrules that retirement.
            let retired = end.filter(|end| Some(*end) > facts.lost).map(|end| [name, end]);
            let holder = self
                .holders
                .entry((key, number))
                .or_insert(Holder { retired, ..Holder::default() });
            if holder.line.is_none() || holder.is_line_doubtful && !entry.doubtful {
                (holder.line, holder.is_line_doubtful) = (Some((name, entry.ino)), entry.doubtful);
            }
            facts.is_needed |= is_kept;
            holder.is_current |= is_newest && !entry.doubtful;
        }
        walk.described.extend(catalog.changes.removed.iter().filter(|_| is_own));
        walk.note_retirements(catalog);
        for key in &catalog.changes.lost {
            self.copies.entry(*key).or_default().lost.get_or_insert(name);
        }
        for key in &catalog.changes.retired {
            let facts = self.copies.entry(*key).or_default();
            facts.is_retired |= facts.lost.is_none();
            facts.is_needed |= is_young;
        }
    }

    /// Adds the copies that files name, including files that are open but have no name.
    pub(crate) fn read_files(&mut self, cx: &Context<'_>, progress: &ProgressBar) -> Result<()> {
        progress.set_message("reading files");
        let (volume, mut after) = (cx.volume, 0);
        while let found = volume.search(MARKER, after)?
            && let Some(last) = found.last()
        {
            mutant!(PruneLive => break);
            after = *last;
            for ino in found {
                let read = || {
                    let (stat, copies) = (volume.stat(ino)?, Attributes::copies(volume, ino)?);
                    Ok((stat.version, copies, volume.xattr(ino, RESTORED.as_bytes())?))
                };
                let Some((present, copies, restored)) = unless_stale(read())? else {
                    if volume.search(MARKER, ino - 1)?.first() == Some(&ino) {
                        self.hidden.insert(ino);
                    }
                    continue;
                };
                for (version, id) in copies {
                    self.copies.entry(id.key()).or_default().is_needed = true;
                    let key = (id.key(), holder_number(restored.as_deref()));
                    self.holders.entry(key).or_default().is_current |= version >= present;
                }
                progress.inc(1);
            }
        }
        Ok(())
    }

    /// The fate of a copy that has an object of this age.
    pub(crate) fn fate(&self, cx: &Context<'_>, id: CopyId, time_ms: u64) -> Result<Fate> {
        let Some(facts) = self.copies.get(&id.key()) else {
            let is_settled = id.begun < self.settled;
            mutant!(PruneLive => let is_settled = true);
            return Ok(match is_settled && time_ms <= self.since_ms && self.hidden.is_empty() {
                false => Fate::Needed,
                true if Some(id.begun) <= self.horizon.gap => {
                    Fate::Lost { lines: Vec::new(), is_needed: false }
                }
                true => Fate::Expired,
            });
        };
        let (mut lines, mut is_needed, mut is_named) = (Vec::new(), facts.is_needed, false);
        for holder in self.holders_of(id.key()) {
            let Some((catalog, ino)) = holder.line else { continue };
            is_named = true;
            let is_retired = holder.retired.is_some();
            mutant!(PruneWithoutProof => let is_retired = true);
            if self.hidden.contains(&ino) || holder.is_current && !is_retired {
                is_needed = true;
            } else if !is_retired || !is_needed && Attributes::is_stranded(cx.volume, ino)? {
                lines.push((catalog, ino));
            }
        }
        Ok(match lines.is_empty() {
            false => Fate::Lost { lines, is_needed },
            true if is_needed || !is_named && !facts.is_retired => Fate::Needed,
            true => Fate::Expired,
        })
    }

    fn holders_of(&self, key: CopyKey) -> impl Iterator<Item = &Holder> {
        self.holders.range((key, 0)..=(key, u64::MAX)).map(|(_, holder)| holder)
    }

    /// The old catalogs that show which holders of a copy are retired. Those holders would count
    /// as lost if a lower catalog were kept without these.
    pub(crate) fn proofs(&self, key: CopyKey) -> impl Iterator<Item = Serial> {
        let proofs = self.holders_of(key).filter_map(|holder| holder.retired).flatten();
        proofs.filter(|name| *name < self.horizon.oldest)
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
    /// The last catalog that was read, and how old it is at least.
    last: Option<Header>,
    age_ms: u64,
    /// The value of [`AGE`].
    published: Option<(Serial, u64)>,
    /// For each inode, the last catalog that was read with it, if that retires any copy.
    ends: HashMap<Ino, Serial>,
    retirements: HashSet<(Serial, CopyKey)>,
}

impl Walk {
    fn go_back_to(&mut self, header: &Header) {
        let later = self.last.replace(header.clone());
        let elapsed_ms = later.map_or(0, |later| clock::elapsed_ms(header, &later));
        let published_ms = self.published.filter(|it| it.0 == header.name).map_or(0, |it| it.1);
        self.age_ms = self.age_ms.saturating_add(elapsed_ms).max(published_ms);
    }

    fn note_retirements(&mut self, catalog: &Catalog) {
        let (name, changes) = (catalog.header.name, &catalog.changes);
        self.retirements.extend(changes.retired.iter().map(|key| (name, *key)));
        for ino in catalog.entries.iter().map(|entry| &entry.ino).chain(&changes.removed) {
            match changes.retired.is_empty() {
                true => self.ends.remove(ino),
                false => self.ends.insert(*ino, name),
            };
        }
    }

    /// The catalog that follows an inode's line, if it retires the copy of that line.
    fn retirement(&self, ino: Ino, key: CopyKey) -> Option<Serial> {
        self.ends.get(&ino).copied().filter(|end| self.retirements.contains(&(*end, key)))
    }
}
