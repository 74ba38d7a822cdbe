//! Turns the cases into the report: the affected files with their paths, and the gaps.
//!
//! # Invariants
//!
//! * An entry can vanish without a trace only if holes hide both of its items in the directory. A
//!   certain directory inode shows by its size whether that happened.
//! * A file can vanish without a trace only if its name and its index entry do too.

use super::holes::{of_index, of_kind};
use super::input::ROOT;
use super::work::{Entry, Work};
use crate::repair::error::Error;
use crate::repair::report::{AffectedFile, Change, Gap, Outcome};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_core::format::key::{FsKind, IndexKind, Key};
use std::collections::{BTreeMap, BTreeSet};

/// The most directories in a reported path. No program can open a longer one in one call.
const DEPTH_MAX: usize = 2048;

/// The inodes that, if they are directories, may have lost entries without a trace. Call this when
/// the entries are resolved, and before any is moved.
pub(super) fn gaps(work: &mut Work<'_>) -> Result<Vec<Ino>, Error> {
    let mut dirs = Vec::new();
    for dir in work.inos() {
        let holes = &work.view.holes;
        if holes.may_hold(of_kind(dir, FsKind::Readdir))
            && holes.overlaps(of_kind(dir, FsKind::Dirent))
        {
            let (name_bytes, _) = work.directory_totals(dir)?;
            if work.case(dir)?.inode.is_none_or(|inode| inode.size > name_bytes) {
                dirs.push(dir);
            }
        }
    }
    Ok(dirs)
}

/// Whether a path is the one before the repair or after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum When {
    Before,
    After,
}

/// A cache of the directories' names.
#[derive(Default)]
struct Paths(BTreeMap<(Ino, When), Option<Entry>>);

impl Paths {
    fn of_directory(
        &mut self,
        work: &mut Work<'_>,
        dir: Ino,
        when: When,
    ) -> Result<Vec<u8>, Error> {
        let (mut at, mut names, mut seen) = (dir, Vec::new(), BTreeSet::new());
        while at != ROOT && names.len() < DEPTH_MAX && seen.insert(at) {
            let entry = match self.0.get(&(at, when)) {
                Some(entry) => entry.clone(),
                None => names_of(work, at, when)?.into_iter().next(),
            };
            self.0.insert((at, when), entry.clone());
            let Some(entry) = entry else { break };
            names.push(entry.name);
            at = entry.dir;
        }
        names.push(if at == ROOT { Vec::new() } else { format!("<{at}>").into_bytes() });
        names.reverse();
        Ok(names.join(&b'/'))
    }

    fn of(&mut self, work: &mut Work<'_>, ino: Ino, when: When) -> Result<Vec<Vec<u8>>, Error> {
        let mut paths = Vec::from_iter((ino == ROOT).then(|| b"/".to_vec()));
        for entry in names_of(work, ino, when)? {
            paths.push([self.of_directory(work, entry.dir, when)?, entry.name].join(&b'/'));
        }
        Ok(paths)
    }
}

fn names_of(work: &mut Work<'_>, ino: Ino, when: When) -> Result<Vec<Entry>, Error> {
    let mut names = work.names(ino)?;
    if let Some(case) = work.cases.get(&ino).filter(|_| when == When::Before) {
        names.retain(|_| !case.is_moved);
        names.extend(case.old_names.iter().cloned());
    }
    Ok(names)
}

/// The inode to which a path leads after the repair.
fn follow(work: &mut Work<'_>, path: &[u8]) -> Result<Option<Ino>, Error> {
    let mut at = path.starts_with(b"/").then_some(ROOT);
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        let Some(dir) = at else { break };
        at = work.lookup(dir, name)?.map(|entry| entry.ino);
    }
    Ok(at)
}

/// The affected files and the gaps. `dirs` is the result of [`gaps`].
pub(super) fn report(
    work: &mut Work<'_>,
    dirs: Vec<Ino>,
    next_ino: u64,
) -> Result<(Vec<AffectedFile>, Vec<Gap>), Error> {
    let (mut paths, mut files, mut gaps) = (Paths::default(), Vec::new(), Vec::new());
    for dir in dirs {
        let case = work.case(dir)?;
        let is_deleted = case.inode.is_none() && !case.changes.contains(&Change::InodeLost);
        if case.kind == Some(FileKind::Directory) && !is_deleted {
            case.changes.insert(Change::EntriesLost);
            let path = paths.of(work, dir, When::Before)?.into_iter().next();
            gaps.push(Gap::Entries { dir, path: path.unwrap_or(format!("<{dir}>").into_bytes()) });
        }
    }
    if !gaps.is_empty() && work.view.holes.may_hold(of_index(IndexKind::MetaSeq)) {
        gaps.extend(inode_gaps(work, next_ino));
    }
    for ino in work.inos() {
        let case = work.case(ino)?;
        let is_lossless = case.changes.iter().all(|change| change.is_lossless());
        // Neither an inode that was deleted before nor a new `lost+found` is affected.
        if case.changes.is_empty() || is_lossless && (case.inode.is_none() || case.old.is_none()) {
            continue;
        }
        let outcome = match case.inode {
            None => Outcome::Removed,
            Some(_) if case.is_moved => Outcome::Moved,
            Some(_) if is_lossless => Outcome::Corrected,
            Some(_) => Outcome::Changed,
        };
        if outcome >= Outcome::Moved {
            case.changes.retain(|change| !change.is_lossless());
        }
        let (kind, changes) = (case.kind, case.changes.iter().copied().collect());
        let old_paths = paths.of(work, ino, When::Before)?;
        let new_path = paths.of(work, ino, When::After)?.into_iter().next();
        let mut reused_paths = Vec::new();
        for path in &old_paths {
            if follow(work, path)?.is_some_and(|found| found != ino) {
                reused_paths.push(path.clone());
            }
        }
        files.push(AffectedFile { ino, kind, old_paths, reused_paths, new_path, outcome, changes });
    }
    Ok((files, gaps))
}

/// The ranges of inode numbers whose inode items lie in holes.
fn inode_gaps(work: &Work<'_>, next_ino: u64) -> Vec<Gap> {
    let (lowest, highest) = (Key::inode(ROOT), Key::inode(Ino(next_ino - 1)));
    let mut ranges = Vec::new();
    for hole in work.input.sources.iter().flat_map(|source| &source.holes) {
        let (first, last) = (hole.first().max(lowest), hole.last().min(highest));
        if first <= last {
            let skips_first = first > Key::inode(Ino(first.first));
            let skips_last = last < Key::inode(Ino(last.first));
            ranges.push((first.first + u64::from(skips_first), last.first - u64::from(skips_last)));
        }
    }
    ranges.retain(|(first, last)| first <= last);
    ranges.sort_unstable();
    ranges.dedup_by(|next, kept| {
        let is_joined = next.0 <= kept.1 + 1;
        if is_joined {
            kept.1 = kept.1.max(next.1);
        }
        is_joined
    });
    ranges
        .into_iter()
        .map(|(first, last)| Gap::Inodes { first: Ino(first), last: Ino(last) })
        .collect()
}
