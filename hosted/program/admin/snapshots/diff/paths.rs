//! The paths in a snapshot. Each begins with `/`, and that of a directory also ends with one.

use super::changes::Link;
use super::tree::{PathId, PathTree};
use crate::failure::Failure;
use crate::volume::metadata::lookups::Lookups;
use outrider_core::client::fs::ROOT;
use outrider_core::error::Corruption;
use outrider_core::format::Ino;
use outrider_core::format::item::{Dirent, FileKind};
use outrider_core::format::key::{ItemKey, Key};
use outrider_direct::read::manifest::Manifest;
use std::collections::{BTreeSet, HashMap, HashSet};

pub(crate) struct Paths<'a> {
    lookups: &'a Lookups,
    manifest: &'a Manifest,
    /// The directories that were looked up.
    known: HashMap<Ino, PathId>,
}

impl<'a> Paths<'a> {
    pub(crate) fn new(lookups: &'a Lookups, manifest: &'a Manifest) -> Paths<'a> {
        Paths { lookups, manifest, known: HashMap::from([(Ino(0), PathId::EMPTY)]) }
    }

    /// All names of an inode, in the order of their directories' numbers and then of their
    /// positions there. That of the root is empty.
    pub(crate) fn links(&self, ino: Ino) -> Result<Vec<Link>, Failure> {
        if ino == ROOT {
            return Ok(vec![Link { dir: Ino(0), name: Vec::new(), is_directory: true }]);
        }

        let keys = Key::backref(ino, Ino(0), 0)..=Key::backref(ino, Ino(u64::MAX), u64::MAX);
        let mut links = Vec::new();
        self.lookups.find(self.manifest, keys, |key, value| {
            if let ItemKey::Backref { dir, .. } = key {
                links.push(Link::new(dir, &Dirent::parse(value)?));
            }
            Ok(None::<()>)
        })?;
        Ok(links)
    }

    /// The path of a name, from the back references of the directories above it.
    pub(crate) fn of(&mut self, tree: &mut PathTree, link: &Link) -> Result<PathId, Failure> {
        let mut unknown = Vec::new();
        let mut seen = HashSet::new();
        let mut dir = link.dir;
        while !self.known.contains_key(&dir) {
            let has_cycle = !seen.insert(dir);
            let Some(above) = self.links(dir)?.pop().filter(|_| !has_cycle) else {
                return Err(self.lookups.invalid(&Key::inode(dir), Corruption::Mismatch));
            };
            unknown.push((dir, above.name));
            dir = above.dir;
        }

        let mut path = self.known[&dir];
        for (dir, name) in unknown.into_iter().rev() {
            path = tree.join(path, &name, true);
            self.known.insert(dir, path);
        }
        Ok(tree.join(path, &link.name, link.is_directory))
    }

    /// The inodes below these directories.
    pub(crate) fn below(&self, mut dirs: Vec<Ino>) -> Result<BTreeSet<Ino>, Failure> {
        let mut found = BTreeSet::from_iter(dirs.clone());
        while let Some(dir) = dirs.pop() {
            let keys = Key::readdir(dir, 0)..=Key::readdir(dir, u64::MAX);
            self.lookups.find(self.manifest, keys, |_, value| {
                let Dirent { ino, kind, .. } = Dirent::parse(value)?;
                if found.insert(ino) && kind == FileKind::Directory {
                    dirs.push(ino);
                }
                Ok(None::<()>)
            })?;
        }
        Ok(found)
    }
}
