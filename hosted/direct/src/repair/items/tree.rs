//! Makes the names form a tree, and names in `lost+found` what has no other place.
//!
//! # Invariants
//!
//! * All entries are complete, lie in directories and refer to inodes that are kept.
//! * Inodes are moved only into a directory that root alone can enter. If `/lost+found` is anything
//!   else, it is left alone, and `/lost+found.1` or a higher number is used.
//! * A directory is moved only if it has no name, or to break a cycle. Its entries stay in it.

use super::holes::{of_hash, of_kind};
use super::input::ROOT;
use super::work::{Entry, Work};
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Inode, NAME_BYTES_MAX, Protection};
use outrider_core::format::key::{FIRST_POS, FsKind, Key, LAST_POS, name_hash};
use std::collections::BTreeSet;

const LOST_AND_FOUND: &[u8] = b"lost+found";

/// Each directory and its parent, or 0, in ascending order.
struct Parents(Vec<(Ino, Ino)>);

impl Parents {
    fn find(&self, ino: Ino) -> Option<usize> {
        self.0.binary_search_by_key(&ino, |(dir, _)| *dir).ok()
    }

    /// The index of the parent of the directory at this index.
    fn above(&self, at: usize) -> Option<usize> {
        self.find(self.0[at].1).filter(|_| self.0[at].0 != ROOT)
    }

    /// Whether `dir` is `ancestor` or lies below it.
    fn is_below(&self, dir: Ino, ancestor: Ino) -> bool {
        let path = std::iter::successors(self.find(dir), |at| self.above(*at));
        path.take(self.0.len()).any(|at| self.0[at].0 == ancestor)
    }

    /// The lowest directory of each cycle.
    fn cycles(&self) -> Vec<Ino> {
        let (mut is_visited, mut cycles) = (vec![false; self.0.len()], Vec::new());
        let mut path = Vec::new();
        for from in 0..self.0.len() {
            path.clear();
            let mut next = Some(from);
            while let Some(at) = next.filter(|at| !is_visited[*at]) {
                is_visited[at] = true;
                path.push(at);
                next = self.above(at);
            }
            let cycle = path.iter().skip_while(|at| Some(**at) != next);
            cycles.extend(cycle.min().map(|at| self.0[*at].0));
        }
        cycles
    }
}

/// Connects all inodes. `next_ino` supplies the number of a new `lost+found`.
pub(super) fn connect(
    work: &mut Work<'_>,
    name_hashes: &BTreeSet<(Ino, u64)>,
    directories: Vec<(Ino, Ino)>,
    next_ino: &mut u64,
) -> Result<(), Error> {
    for (dir, hash) in name_hashes {
        remove_duplicates(work, *dir, *hash)?;
    }
    let mut parents = Parents(directories);
    let mut rebuilt = Vec::new();
    for ino in work.inos() {
        let parent = fit_names(work, ino, &parents)?;
        match parents.find(ino) {
            Some(at) => parents.0[at].1 = parent.unwrap_or_default(),
            None => rebuilt.extend(parent.map(|parent| (ino, parent))),
        }
    }
    parents.0.append(&mut rebuilt);
    parents.0.sort();
    for dir in parents.cycles() {
        for name in work.names(dir)? {
            work.unlink(name, Some(Change::Cycle))?;
        }
        work.case(dir)?.must_move = true;
    }
    let mut moving = work.inos();
    moving.retain(|ino| work.cases[ino].must_move && work.cases[ino].inode.is_some());
    if !moving.is_empty() {
        let dir = lost_and_found(work, next_ino)?;
        for ino in moving {
            move_into(work, ino, dir)?;
        }
    }
    Ok(())
}

/// Leaves each name with this hash to its newest entry.
fn remove_duplicates(work: &mut Work<'_>, dir: Ino, hash: u64) -> Result<(), Error> {
    let mut names = BTreeSet::new();
    for entry in work.entries(of_hash(dir, FsKind::Dirent, hash))?.into_iter().rev() {
        if !names.insert(entry.name.clone()) {
            work.unlink(entry, Some(Change::NameDuplicate))?;
        }
    }
    Ok(())
}

/// Makes an inode's names fit it, and decides whether it needs a new one. Returns the parent of a
/// directory that has one.
fn fit_names(work: &mut Work<'_>, ino: Ino, parents: &Parents) -> Result<Option<Ino>, Error> {
    let Some(inode) = work.case(ino)?.inode else { return Ok(None) };
    let is_directory = inode.kind == FileKind::Directory;
    let mut names = work.names(ino)?;
    if is_directory && (names.len() > 1 || ino == ROOT) {
        names.sort_by_cached_key(|name| parents.is_below(name.dir, ino));
        for extra in names.split_off(usize::from(ino != ROOT)) {
            work.unlink(extra, Some(Change::NameLost))?;
        }
    }
    for name in names.iter().filter(|name| name.kind != inode.kind) {
        work.link(&Entry { kind: inode.kind, ..name.clone() })?;
        work.case(ino)?.changes.insert(Change::EntryRebuilt);
    }
    if ino == ROOT {
        return Ok(None);
    }
    let has_hole = work.view.holes.may_hold(of_kind(ino, FsKind::Backref));
    let is_orphan = inode.nlink == 0
        && names.is_empty()
        && !work.view.has_live(of_kind(ino, FsKind::Readdir))?;
    let case = work.case(ino)?;
    if is_orphan {
        // It only waits to be deleted, so what it has lost does not matter.
        case.must_move = false;
        case.changes.clear();
        return Ok(None);
    }
    let has_uncertain = !case.uncertain_names.is_empty();
    let lacks_name = match case.is_certain {
        true => {
            names.len() + case.old_names.len() < inode.nlink as usize && (has_hole || has_uncertain)
        }
        false => has_uncertain,
    };
    if names.is_empty() && case.old_names.is_empty() || lacks_name && !is_directory {
        case.lose_uncertain_names();
        case.changes.insert(Change::NameLost);
    }
    case.must_move |= names.is_empty();
    Ok(names.first().filter(|_| is_directory).map(|name| name.dir))
}

/// `name`, then the same with `.1`, `.2` and so on, each shortened to fit.
fn variants(name: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (0u64..).map(move |number| {
        let suffix = if number == 0 { String::new() } else { format!(".{number}") };
        [&name[..name.len().min(NAME_BYTES_MAX - suffix.len())], suffix.as_bytes()].concat()
    })
}

/// Finds or creates the directory for moved inodes.
fn lost_and_found(work: &mut Work<'_>, next_ino: &mut u64) -> Result<Ino, Error> {
    for name in variants(LOST_AND_FOUND) {
        let Some(entry) = work.lookup(ROOT, &name)? else {
            let ino = Ino(*next_ino);
            *next_ino = next_ino.checked_add(1).ok_or(Error::NoNumbers)?;
            let inode = Inode::empty(FileKind::Directory, work.input.now);
            work.case(ino)?.inode = Some(inode);
            add_entry(work, ROOT, name, ino, FileKind::Directory)?;
            return Ok(ino);
        };
        // Without group bits, the mask of an ACL grants nothing either.
        if work.case(entry.ino)?.inode.is_some_and(|inode| {
            (inode.kind, inode.uid, inode.protection) == (FileKind::Directory, 0, Protection::NONE)
                && inode.permissions & 0o077 == 0
        }) {
            return Ok(entry.ino);
        }
    }
    Err(Error::NoNumbers)
}

/// Replaces an inode's names with `INO-oldname` in `dir`.
fn move_into(work: &mut Work<'_>, ino: Ino, dir: Ino) -> Result<(), Error> {
    for name in work.names(ino)? {
        work.unlink(name, None)?;
    }
    let case = work.case(ino)?;
    let Some(inode) = case.inode else { return Ok(()) };
    case.is_moved = true;
    let prefix = format!("{ino}-");
    let wanted = match case.old_names.first() {
        Some(old) if old.name.starts_with(prefix.as_bytes()) => old.name.clone(),
        Some(old) => [prefix.as_bytes(), &old.name].concat(),
        None => ino.to_string().into_bytes(),
    };
    for name in variants(&wanted) {
        if work.lookup(dir, &name)?.is_none() {
            return add_entry(work, dir, name, ino, inode.kind);
        }
    }
    Err(Error::NoNumbers)
}

fn add_entry(
    work: &mut Work<'_>,
    dir: Ino,
    name: Vec<u8>,
    ino: Ino,
    kind: FileKind,
) -> Result<(), Error> {
    let parent = work.case(dir)?.inode.as_mut().expect("the directory is kept");
    let mut pos = parent.next_readdir_pos;
    parent.next_readdir_pos = pos.saturating_add(1);
    if pos > LAST_POS {
        // Only a corrupt counter gets this far. Any free position serves then.
        pos = FIRST_POS;
        while work.view.get(Key::readdir(dir, pos))?.is_live() {
            pos += 1;
        }
    }
    let hash = name_hash(&work.secret, &name);
    work.link(&Entry { dir, pos, hash, ino, kind, name })
}
