//! Where each inode of a chain of catalogs goes in a rebuilt volume.
//!
//! The lines were read at different times, so they can contradict each other: two inodes claim a
//! name, a directory is missing, or directories form a cycle.
//!
//! # Invariants
//!
//! * An inode's newest line or removal counts, and the newest claim to a name wins.
//! * A removed file comes back only in place of one that has taken its name and was never copied.
//! * Content that is older than its line is open only to its last owner.
//! * No inode is dropped for that. One that is left without a place is *displaced*: it goes into
//!   a directory of its own in the root, named by its old number.
//! * The directories form a tree, and each comes after its parent.
//! * The plan depends only on the catalogs, so a resumed rebuild makes the same.

use crate::catalog::{self, Catalog, Entry, Header};
use crate::error::{Error, Result};
use crate::mutant::mutant;
use crate::names::{Hash, Serial, Text};
use crate::record::{ACCESS_ACL, CAPABILITY};
use crate::store::Store;
use crate::volume::{Ino, Limit, ROOT};
use indicatif::ProgressBar;
use rustix::fs::FileType;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::iter::successors;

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
    pub(crate) limits: Option<Vec<Limit>>,
    /// Some inode is in a quota project.
    pub(crate) has_projects: bool,
    is_directory: HashSet<Ino>,
    /// The links that lost their name, by inode and index.
    lost: HashSet<(Ino, usize)>,
    /// The removed files that come back, each with the indices of its catalog and its link.
    predecessors: HashMap<Ino, (usize, usize)>,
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
        // The names of files without a copy, and the removed inodes whose last line is yet to come.
        let (mut vacant, mut removed) = (HashSet::new(), HashSet::new());
        catalog::walk_chain(store, head, |catalog| {
            progress.inc(catalog.entries.len() as u64);
            for entry in catalog.entries.into_iter().rev() {
                let names = entry.links.iter().map(|(parent, name)| claim(*parent, &name.0));
                if removed.remove(&entry.ino) && entry.copy.is_some() {
                    let link =
                        names.into_iter().position(|it| vacant.contains(&it) && claims.insert(it));
                    plan.predecessors
                        .extend(link.map(|link| (entry.ino, (plan.catalogs.len(), link))));
                    continue;
                }
                if !plan.seen.insert(entry.ino) {
                    continue;
                }
                plan.inodes += 1;
                plan.has_projects |= entry.project != 0;
                if is_uncopied(&entry) {
                    vacant.extend(names);
                    continue;
                }
                let lost = names.enumerate().filter(|(_, name)| !claims.insert(*name));
                plan.lost.extend(lost.map(|(index, _)| (entry.ino, index)));
                if entry.kind() == FileType::Directory {
                    directories.insert(entry.ino, entry);
                }
            }
            removed
                .extend(catalog.changes.removed.into_iter().filter(|ino| plan.seen.insert(*ino)));
            plan.limits = plan.limits.take().or(catalog.changes.limits);
            plan.catalogs.push((catalog.header.name, catalog.hash));
            Ok(())
        })?;
        plan.inodes += plan.predecessors.len() as u64;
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
        let Catalog { mut entries, changes, hash: found, .. } = Catalog::read(store, name)?;
        if found != hash {
            return Err(Error::object(&name.object(), "has changed during the rebuild"));
        }
        entries.retain_mut(|entry| match self.predecessors.get(&entry.ino) {
            Some((catalog, link)) if *catalog == index => {
                entry.links = vec![entry.links.swap_remove(*link)];
                entry.outdate(entry.owner_of_copy());
                true
            }
            _ => self.seen.insert(entry.ino),
        });
        self.seen.extend(changes.removed);
        entries.retain(|entry| entry.kind() != FileType::Directory);
        for entry in &mut entries {
            self.place(entry);
            restrict(entry);
        }
        Ok(entries)
    }
}

/// A function that gives an entry's first path in a tree of these directories, for messages.
pub(crate) fn paths(directories: &[Entry], displaced: String) -> impl Fn(&Entry) -> String + Sync {
    let links: HashMap<Ino, &(Ino, Text)> =
        directories.iter().map(|dir| (dir.ino, &dir.links[0])).collect();
    move |entry| {
        let mut names = Vec::new();
        let above = successors(entry.links.first(), |link| links.get(&link.0).copied());
        // The bound ends a cycle.
        for (parent, name) in above.take(links.len() + 1) {
            names.push(name.to_string());
            names.extend((*parent == DISPLACED).then(|| displaced.clone()));
        }
        names.reverse();
        if names.is_empty() { ".".into() } else { names.join("/") }
    }
}

/// Whether it is a file whose data the archive never got.
pub(crate) fn is_uncopied(entry: &Entry) -> bool {
    entry.kind() == FileType::RegularFile && entry.size > 0 && entry.copy.is_none()
}

/// Gives an outdated file the size and time of its copy. Only the last owner of that content may
/// use it, since the directories that have kept others from it may have changed too.
pub(crate) fn restrict(entry: &mut Entry) {
    let Some(copy) = entry.copy.as_ref().filter(|_| entry.outdated) else { return };
    (entry.size, entry.mtime) = (copy.size, copy.mtime);
    mutant!(OldContentGetsNewRights => return);
    (entry.uid, entry.gid) = entry.owner_of_copy().unwrap_or((0, 0));
    entry.mode &= copy.access.map_or(0o600, |old| old.mode & 0o700) | !0o7777;
    let rights = [ACCESS_ACL, CAPABILITY].map(str::as_bytes);
    entry.xattrs.retain(|(name, _)| !rights.contains(&&name.0[..]));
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
