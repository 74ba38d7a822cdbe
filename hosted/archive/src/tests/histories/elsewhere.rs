//! A restore of a history's last state into a real directory.

use super::{ATTRIBUTE, Checked, History, Link, Rest, digest, require, shown, tree};
use super::{tree_of_volume, with_limits};
use crate::names::Text;
use crate::parallel::lock;
use crate::rebuild::create::Tree;
use crate::restore::create;
use crate::restore::selection::{Selection, TOP};
use crate::volume::Ino;
use indicatif::ProgressBar;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

impl History<'_> {
    /// This needs root, and a temporary directory that takes attributes.
    pub(super) fn restore_elsewhere(&self) -> Checked {
        let (dir, hidden) = (tempfile::tempdir().unwrap(), ProgressBar::hidden());
        let tagged =
            rustix::fs::setxattr(dir.path(), ATTRIBUTE, &[], rustix::fs::XattrFlags::empty());
        if dir.path().metadata().unwrap().uid() != 0 || tagged.is_err() {
            outrider_cluster::needs::skip(
                "root, and extended attributes in the temporary directory",
            );
            return Ok(());
        }
        let top = (&[][..], Text("top".into()));
        let selection = shown(Selection::of_path(self.process, self.current()?, top, &hidden))?;
        let top = (TOP, File::open(dir.path()).unwrap());
        let mut made = Tree::new(None, self.process, top, selection.displaced_name.clone());
        shown(create(self.cx, &mut made, &selection, &hidden))?;
        let mut inodes = BTreeMap::new();
        read(&dir.path().join("top"), &mut inodes);
        let world = lock(self.world);
        let (found, expected) = (with_limits(tree(&inodes), &world.limits), tree_of_volume(&world));
        require(found == expected, || format!("the restore differs: {found:?}, not {expected:?}"))
    }
}

fn read(dir: &Path, inodes: &mut BTreeMap<Ino, (Vec<Link>, Rest)>) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let (path, found, mut value) = (entry.path(), entry.metadata().unwrap(), [0; 8]);
        let content = if found.is_symlink() {
            fs::read_link(&path).unwrap().into_os_string().into_vec()
        } else if found.is_dir() {
            read(&path, inodes);
            Vec::new()
        } else {
            fs::read(&path).unwrap()
        };
        let len = rustix::fs::lgetxattr(&path, ATTRIBUTE, &mut value[..]).ok();
        let rest = (found.mode(), found.uid(), digest(&content, len.map(|len| &value[..len])));
        let link = (dir.metadata().unwrap().ino(), entry.file_name().into_vec());
        inodes.entry(found.ino()).or_insert((Vec::new(), rest)).0.push(link);
    }
}
