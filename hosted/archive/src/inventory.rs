//! What the committed catalogs say about each inode, as far as the agent needs it to notice that an
//! inode is deleted, or that its copy is replaced. No feed reports either.
//!
//! # Invariants
//!
//! * It has exactly the inodes whose newest mention in the chain is a line.
//! * It has the links of those lines. It may have older ones, until their directory is next read.

use crate::catalog::{self, Catalog, Changes, Entry, Header};
use crate::error::Result;
use crate::names::{CopyKey, Serial};
use crate::store::Store;
use crate::volume::{Ino, Limit};
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// An inode's newest line.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Known {
    pub(crate) catalog: Serial,
    pub(crate) copy: Option<CopyKey>,
    /// See [`Entry::owner_of_copy`].
    pub(crate) owner: Option<(u32, u32)>,
    /// See [`Entry::doubtful`].
    pub(crate) is_doubtful: bool,
}

/// Pairs of a directory and an inode in it.
#[derive(Debug, Default)]
pub(crate) struct Links(BTreeSet<(Ino, Ino)>);

impl Links {
    pub(crate) fn add(&mut self, entry: &Entry) {
        self.0.extend(entry.links.iter().map(|(parent, _)| (*parent, entry.ino)));
    }

    pub(crate) fn children(&self, dir: Ino) -> impl Iterator<Item = Ino> {
        self.0.range((dir, 0)..=(dir, Ino::MAX)).map(|(_, child)| *child)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Inventory {
    inodes: BTreeMap<Ino, Known>,
    links: Links,
    /// For the directories that this agent has described: their `meta_seq` then, and what their
    /// lines count for.
    directories: BTreeMap<Ino, (u64, usize)>,
    /// The newest quota limits, and their catalog.
    limits: Option<(Serial, Vec<Limit>)>,
    /// The highest catalog of format 1, which records no deletions and no projects.
    last_of_format_1: Option<Serial>,
}

impl Inventory {
    /// Reads the catalogs from `head` back to `first`, and shows each to the caller too.
    pub(crate) fn read(
        store: &dyn Store,
        (head, first): (Serial, Serial),
        mut each: impl FnMut(&Catalog) -> Result<()>,
    ) -> Result<Inventory> {
        let (mut inventory, mut removed) = (Inventory::default(), HashSet::new());
        catalog::walk(store, head, first, |catalog| {
            for entry in &catalog.entries {
                if !removed.contains(&entry.ino) && !inventory.inodes.contains_key(&entry.ino) {
                    inventory.add(catalog.header.name, entry);
                }
            }
            let Header { name, outrider_catalog, .. } = catalog.header;
            if inventory.limits.is_none() {
                inventory.note_limits(name, &catalog.changes);
            }
            if outrider_catalog == 1 {
                inventory.last_of_format_1.get_or_insert(name);
            }
            removed.extend(catalog.changes.removed.iter().copied());
            each(&catalog)
        })?;
        Ok(inventory)
    }

    pub(crate) fn get(&self, ino: Ino) -> Option<Known> {
        self.inodes.get(&ino).copied()
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    /// The inodes after `after` whose newest line is in a catalog below `first`, in order.
    pub(crate) fn older_than(&self, first: Serial, after: Ino) -> impl Iterator<Item = Ino> {
        let later = self.inodes.range(after.saturating_add(1)..);
        later.filter(move |(_, known)| known.catalog < first).map(|(ino, _)| *ino)
    }

    /// Whether the chain from this base on says all that the present format does.
    pub(crate) fn is_exact(&self, base: Option<Serial>) -> bool {
        base > self.last_of_format_1
    }

    /// Whether the catalogs from `first` on give these limits.
    pub(crate) fn has_limits(&self, first: Option<Serial>, limits: &[Limit]) -> bool {
        self.limits.as_ref().map_or(limits.is_empty(), |(catalog, known)| {
            known == limits && (limits.is_empty() || Some(*catalog) >= first)
        })
    }

    pub(crate) fn note_limits(&mut self, catalog: Serial, changes: &Changes) {
        if let Some(limits) = &changes.limits {
            self.limits = Some((catalog, limits.clone()));
        }
    }

    pub(crate) fn add(&mut self, catalog: Serial, entry: &Entry) {
        let copy = entry.copy.as_ref().map(|copy| copy.id.key());
        let (owner, is_doubtful) = (entry.owner_of_copy(), entry.doubtful);
        self.inodes.insert(entry.ino, Known { catalog, copy, owner, is_doubtful });
        self.links.add(entry);
    }

    pub(crate) fn remove(&mut self, ino: Ino) {
        self.inodes.remove(&ino);
        self.directories.remove(&ino);
    }

    pub(crate) fn directory(&self, ino: Ino) -> Option<(u64, usize)> {
        self.directories.get(&ino).copied()
    }

    pub(crate) fn note_directory(&mut self, ino: Ino, meta_seq: u64, bytes: usize) {
        self.directories.insert(ino, (meta_seq, bytes));
    }

    pub(crate) fn unlink(&mut self, dir: Ino, child: Ino) {
        self.links.0.remove(&(dir, child));
    }
}
