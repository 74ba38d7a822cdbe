//! The versions that a path has had in the kept states.
//!
//! The catalogs are read once, from the lowest. Only the lines that have one of the path's names
//! are kept in memory.

use crate::catalog::{self, Catalog, Entry};
use crate::error::{Error, Result};
use crate::history::Horizon;
use crate::names::{CopyKey, Serial, Text};
use crate::rebuild::plan::is_uncopied;
use crate::report::log;
use crate::store::Store;
use crate::volume::{Ino, ROOT, Time};
use indicatif::ProgressBar;
use rustix::fs::FileType;
use serde::Serialize;
use std::collections::HashMap;

/// One content of a file or a symlink, or one time in which a directory has existed.
#[derive(Debug, Serialize)]
pub(crate) struct Version {
    /// `file`, `directory`, `symlink` or `other`.
    pub(crate) kind: &'static str,
    pub(crate) size: u64,
    mtime: Time,
    pub(crate) first_time_ms: u64,
    /// The last state that has it.
    pub(crate) catalog: Serial,
    pub(crate) time_ms: u64,
    /// The newest state has it.
    pub(crate) current: bool,
    #[serde(skip)]
    content: (Option<CopyKey>, Text),
}

/// The versions of a path, given by its components from the root. The oldest comes first.
pub(crate) fn list(store: &dyn Store, path: &[Text], bar: &ProgressBar) -> Result<Vec<Version>> {
    let (oldest, mut versions) = (Horizon::read(store)?.oldest, Vec::<Version>::new());
    let (mut chain, mut parents) = (Chain::default(), HashMap::<Serial, Option<Serial>>::new());
    for (name, _) in catalog::list(store)?.into_iter().filter(|(name, _)| *name >= oldest) {
        let catalog = match Catalog::read(store, name) {
            Err(error @ Error::Object { .. }) => {
                log(&format!("{error}; the states that need it are left out"));
                continue;
            }
            catalog => catalog?,
        };
        bar.inc(catalog.entries.len() as u64);
        let header = catalog.header.clone();
        if header.parent != chain.head {
            let earlier = std::iter::successors(header.parent, |name| *parents.get(name)?);
            let needed =
                earlier.take_while(|it| parents.contains_key(it) && Some(*it) >= header.base);
            chain = Chain::default();
            for name in needed.collect::<Vec<_>>().into_iter().rev() {
                chain.add(path, Catalog::read(store, name)?);
            }
        }
        parents.insert(name, header.parent);
        chain.add(path, catalog);
        let Some(base) = header.base.filter(|base| Some(*base) >= chain.first) else { continue };
        let entry = chain.find(path, base).filter(|entry| !is_uncopied(entry));
        let next = entry.map(|entry| Version::new(entry, name, header.time_ms));
        match (versions.last_mut().filter(|last| last.current), next) {
            // An earlier state gives that content with all its rights.
            (Some(last), Some(next))
                if (last.kind, &last.content) == (next.kind, &next.content) =>
            {
                if entry.is_some_and(|entry| !entry.outdated) {
                    *last = Version { first_time_ms: last.first_time_ms, ..next };
                }
            }
            (last, next) => {
                last.into_iter().for_each(|last| last.current = false);
                versions.extend(next);
            }
        }
    }
    Ok(versions)
}

impl Version {
    fn new(entry: &Entry, catalog: Serial, time_ms: u64) -> Version {
        let kind = match entry.kind() {
            FileType::RegularFile => "file",
            FileType::Directory => "directory",
            FileType::Symlink => "symlink",
            _ => "other",
        };
        let copy = entry.copy.as_ref();
        let (size, mtime) = copy.map_or((0, entry.mtime), |copy| (copy.size, copy.mtime));
        let content = (copy.map(|copy| copy.id.key()), entry.target.clone());
        Version {
            kind,
            size,
            mtime,
            first_time_ms: time_ms,
            catalog,
            time_ms,
            current: true,
            content,
        }
    }
}

/// What the catalogs from `first` to `head` say about the names of a path.
#[derive(Default)]
struct Chain {
    first: Option<Serial>,
    head: Option<Serial>,
    lines: HashMap<Ino, (Serial, Entry)>,
    /// The inode with the newest claim to each name in a directory.
    claims: HashMap<(Ino, Text), Ino>,
}

impl Chain {
    fn add(&mut self, path: &[Text], catalog: Catalog) {
        let name = catalog.header.name;
        (self.first, self.head) = (self.first.or(Some(name)), Some(name));
        catalog.changes.removed.iter().for_each(|ino| drop(self.lines.remove(ino)));
        for mut entry in catalog.entries {
            entry.links.retain(|(_, name)| path.contains(name));
            self.claims.extend(entry.links.iter().map(|link| (link.clone(), entry.ino)));
            match entry.links.is_empty() && entry.ino != ROOT {
                true => self.lines.remove(&entry.ino),
                false => {
                    self.lines.insert(entry.ino, (name, Entry { xattrs: Vec::new(), ..entry }))
                }
            };
        }
    }

    fn find(&self, path: &[Text], base: Serial) -> Option<&Entry> {
        let line = |ino: &Ino| self.lines.get(ino).filter(|it| it.0 >= base).map(|it| &it.1);
        path.iter().try_fold(line(&ROOT)?, |dir, name| {
            let link = (dir.ino, name.clone());
            line(self.claims.get(&link)?).filter(|entry| entry.links.contains(&link))
        })
    }
}
