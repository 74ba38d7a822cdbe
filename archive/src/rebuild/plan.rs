//! Where each inode of a chain of catalogs goes in a rebuilt volume.
//!
//! The lines were read at different times, so they can contradict each other: two inodes claim a
//! name, a directory is missing, or directories form a cycle.
//!
//! # Invariants
//!
//! * An inode's newest line counts, and the newest claim to a name wins.
//! * No inode is dropped for that. One that is left without a place is *displaced*: it goes into
//!   a directory of its own in the root, named by its old number.
//! * The directories form a tree, and each comes after its parent.
//! * The plan depends only on the catalogs, so a resumed rebuild makes the same.

use crate::catalog::{self, Catalog, Entry, Header};
use crate::error::{Error, Result};
use crate::names::{Hash, Serial, Text};
use crate::store::Store;
use crate::volume::{Ino, ROOT};
use indicatif::ProgressBar;
use rustix::fs::FileType;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Stands for the directory of displaced inodes. No inode has this number.
pub(crate) const DISPLACED: Ino = 0;

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Newest first.
    pub(crate) catalogs: Vec<(Serial, Hash)>,
    pub(crate) root: Option<Entry>,
    /// Each with the link that it gets.
    pub(crate) directories: Vec<Entry>,
    /// All inodes.
    pub(crate) inodes: u64,
    is_directory: HashSet<Ino>,
    /// The links that lost their name, by inode and index.
    lost: HashSet<(Ino, usize)>,
    /// The inodes that [`Plan::files`] has returned or skipped.
    seen: HashSet<Ino>,
}

/// The name of the directory of displaced inodes.
pub(crate) fn displaced_name(head: &Header) -> String {
    format!("displaced-{}", head.name)
}

impl Plan {
    /// Reads and checks the whole chain.
    pub(crate) fn new(store: &dyn Store, head: &Header, progress: &ProgressBar) -> Result<Plan> {
        let (mut plan, mut directories) = (Plan::default(), BTreeMap::new());
        let mut claims = HashSet::from([claim(ROOT, displaced_name(head).as_bytes())]);
        catalog::walk_chain(store, head, |catalog| {
            plan.catalogs.push((catalog.header.name, catalog.hash));
            progress.inc(catalog.entries.len() as u64);
            for entry in catalog.entries.into_iter().rev() {
                if !plan.seen.insert(entry.ino) {
                    continue;
                }
                // A file without a copy is not created, so its predecessor keeps the name.
                let links = if is_uncopied(&entry) { &[][..] } else { &entry.links };
                for (index, (parent, name)) in links.iter().enumerate() {
                    if !claims.insert(claim(*parent, &name.0)) {
                        plan.lost.insert((entry.ino, index));
                    }
                }
                if entry.kind() == FileType::Directory {
                    directories.insert(entry.ino, entry);
                }
            }
            Ok(())
        })?;
        plan.inodes = plan.seen.len() as u64;
        plan.seen.clear();
        plan.root = directories.remove(&ROOT);
        plan.is_directory = directories.keys().copied().chain([ROOT]).collect();
        plan.order(directories);
        Ok(plan)
    }

    fn order(&mut self, mut directories: BTreeMap<Ino, Entry>) {
        while let Some((_, first)) = directories.pop_first() {
            // It and its ancestors that have no place yet, from the bottom.
            let (mut path, mut on_path) = (Vec::new(), HashSet::new());
            let mut next = Some(first);
            while let Some(mut entry) = next {
                on_path.insert(entry.ino);
                self.place(&mut entry);
                if on_path.contains(&entry.links[0].0) {
                    entry.links = displaced(entry.ino);
                }
                next = directories.remove(&entry.links[0].0);
                path.push(entry);
            }
            self.directories.extend(path.into_iter().rev());
        }
    }

    /// Leaves an entry the links that it gets: at least one.
    fn place(&self, entry: &mut Entry) {
        let (ino, mut indices) = (entry.ino, 0..);
        entry.links.retain(|(parent, _)| {
            indices.next().is_some_and(|index| !self.lost.contains(&(ino, index)))
                && self.is_directory.contains(parent)
        });
        if entry.links.is_empty() {
            entry.links = displaced(ino);
        }
    }

    /// The inodes other than directories whose newest line is in a catalog. It must be called for
    /// each catalog in order.
    pub(crate) fn files(&mut self, store: &dyn Store, index: usize) -> Result<Vec<Entry>> {
        let (name, hash) = self.catalogs[index];
        let Catalog { mut entries, hash: found, .. } = Catalog::read(store, name)?;
        if found != hash {
            return Err(Error::object(&name.object(), "has changed during the rebuild"));
        }
        entries.retain(|entry| self.seen.insert(entry.ino));
        entries.retain(|entry| entry.kind() != FileType::Directory);
        entries.iter_mut().for_each(|entry| self.place(entry));
        Ok(entries)
    }

    /// The index of each directory in [`Plan::directories`].
    pub(crate) fn indices(&self) -> HashMap<Ino, usize> {
        self.directories.iter().enumerate().map(|(index, entry)| (entry.ino, index)).collect()
    }
}

/// Whether it is a file whose data the archive never got.
pub(crate) fn is_uncopied(entry: &Entry) -> bool {
    entry.kind() == FileType::RegularFile && entry.size > 0 && entry.copy.is_none()
}

fn displaced(ino: Ino) -> Vec<(Ino, Text)> {
    vec![(DISPLACED, Text(ino.to_string().into_bytes()))]
}

/// Stands for a name in a directory, in less memory.
fn claim(parent: Ino, name: &[u8]) -> [u8; 16] {
    let mut bytes = [0; 16];
    blake3::Hasher::new()
        .update(&parent.to_le_bytes())
        .update(name)
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}
