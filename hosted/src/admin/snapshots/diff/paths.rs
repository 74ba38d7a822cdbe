//! The paths in a snapshot. Each begins with `/`, and that of a directory also ends with one.

use super::changes::Link;
use crate::failure::Failure;
use crate::volume::lookups::Lookups;
use outrider_core::client::fs::ROOT;
use outrider_core::error::Corruption;
use outrider_core::format::Ino;
use outrider_core::format::item::{Dirent, FileKind};
use outrider_core::format::key::{ItemKey, Key};
use outrider_repair::read::manifest::Manifest;
use std::collections::{BTreeSet, HashMap};

pub(crate) struct Paths<'a> {
    lookups: &'a Lookups,
    manifest: &'a Manifest,
    /// The names of the directories that were looked up.
    known: HashMap<Ino, Link>,
}

impl<'a> Paths<'a> {
    pub(crate) fn new(lookups: &'a Lookups, manifest: &'a Manifest) -> Paths<'a> {
        let root = Link { dir: Ino(0), name: Vec::new(), is_directory: true };
        Paths { lookups, manifest, known: HashMap::from([(ROOT, root)]) }
    }

    /// All names of an inode, in the order of their directories' numbers and then of their
    /// positions there. That of the root is empty.
    pub(crate) fn links(&self, ino: Ino) -> Result<Vec<Link>, Failure> {
        if let Some(link) = self.known.get(&ino) {
            return Ok(vec![link.clone()]);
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
    pub(crate) fn of(&mut self, link: &Link) -> Result<Vec<u8>, Failure> {
        let mut names = vec![link.name.clone()];
        let mut dir = link.dir;
        while dir != Ino(0) {
            let found = self.links(dir)?.pop();
            // Each directory on the way is known by now, so a longer path has a cycle.
            let has_cycle = names.len() > self.known.len() + 1;
            let parent = match found {
                Some(parent) if !has_cycle => parent,
                _ => return Err(self.lookups.invalid(&Key::inode(dir), Corruption::Mismatch)),
            };

            let parent = self.known.entry(dir).or_insert(parent);
            names.push(parent.name.clone());
            dir = parent.dir;
        }

        names.reverse();
        if link.is_directory {
            // An empty last name gives the final slash.
            names.push(Vec::new());
        }
        Ok(names.join(&b'/'))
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
