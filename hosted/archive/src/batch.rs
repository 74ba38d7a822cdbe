//! The contents of the next catalog, as read from the volume.
//!
//! Deleted inodes are found through their directories: an inode that the [`Inventory`] has in a
//! directory, and that is no longer there, is read again.
//!
//! # Invariants
//!
//! * An inode has one line or is removed, and a later reading replaces an earlier one.
//! * An inode is removed only if the volume has shown it without a name. A directory is removed
//!   after all that was in it, so a batch that is cut short can be continued.
//! * The directories above each inode are in the batch too, or in `unreadable`, unless it is full
//!   or the chain has their present lines. Those are repeated only for the paths of lost files, and
//!   only as far up as they are few and short.
//! * A copy is retired only if a user has deleted or changed its file: not across an adoption, and
//!   not while the file has offline data without a copy.
//! * No inode and no tree makes a batch much larger than its limit.

mod describe;

use crate::catalog::{Changes, Entry};
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::inventory::{Inventory, Known, Links};
use crate::mutant::mutant;
use crate::names::Serial;
use crate::record::Mark;
use crate::report::INCOMPLETE;
use crate::volume::{Ino, Position};
use describe::Describer;
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// A batch is large with this many bytes for each of the policy's `catalog_inodes`.
const BYTES_PER_INODE: usize = 3200;
/// It is full with this many times as much.
const FULL_FACTOR: usize = 4;
/// What a line counts for besides its names and attributes, and what a removal does.
const LINE_BYTES: usize = 800;
/// What a name counts for besides its bytes.
const LINK_BYTES: usize = 16;
/// The unchanged directories that are repeated above an inode, and the longest line of one.
const REPEATED_LEVELS_MAX: usize = 32;
const REPEATED_BYTES_MAX: usize = 5000;

#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) entry: Entry,
    /// If its copied version is online but has no mark: the marks of other versions.
    pub(crate) unmarked: Option<Vec<Mark>>,
    /// If it has data without a copy, and no retry is scheduled: its place in the data feed.
    pub(crate) uncopied: Option<Position>,
    /// Some of its data is neither online nor in a copy that it names.
    is_stranded: bool,
    meta_seq: u64,
    order: usize,
}

impl Line {
    fn bytes(&self) -> usize {
        let Entry { links, xattrs, target, .. } = &self.entry;
        LINE_BYTES
            + target.0.len()
            + links.iter().map(|(_, name)| name.0.len() + LINK_BYTES).sum::<usize>()
            + xattrs.iter().map(|(name, value)| name.0.len() + value.0.len()).sum::<usize>()
    }
}

/// What a batch is read from, and compared with.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) cx: &'a Context<'a>,
    pub(crate) inventory: &'a Inventory,
    pub(crate) now_ms: u64,
    /// The lines of lower catalogs are from before the last adoption.
    pub(crate) adopted: Serial,
}

impl Source<'_> {
    /// Whether a change since this line is a user's.
    fn trusts(&self, known: Known) -> bool {
        known.catalog >= self.adopted && !known.is_doubtful
    }

    /// Whether a directory this far above an inode is unchanged, and too costly to repeat.
    fn may_omit(&self, dir: Ino, level: usize) -> bool {
        self.inventory.directory(dir).is_some_and(|(meta_seq, bytes)| {
            (level > REPEATED_LEVELS_MAX || bytes > REPEATED_BYTES_MAX)
                && self.cx.volume.stat(dir).is_ok_and(|stat| stat.meta_seq == meta_seq)
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Batch {
    lines: BTreeMap<Ino, Line>,
    /// The inodes that have no name, and those of them that the inventory has.
    nameless: HashSet<Ino>,
    removed: BTreeSet<Ino>,
    pub(crate) unreadable: BTreeSet<Ino>,
    /// Those of all readings.
    links: Links,
    /// The pairs of a directory and an inode that has left it.
    unlinked: BTreeSet<(Ino, Ino)>,
    /// The inodes for which [`Batch::add`] has come to its end.
    added: HashSet<Ino>,
    describer: Describer,
    readings: usize,
    bytes: usize,
}

/// A step of the search for deleted inodes.
enum Step {
    Read(Ino),
    Remove(Ino),
    Unlink(Ino, Ino),
}

impl Batch {
    /// Whether the feeds should stop adding to it.
    pub(crate) fn is_large(&self, cx: &Context<'_>) -> bool {
        self.bytes >= cx.policy.catalog_inodes * BYTES_PER_INODE
    }

    /// Whether nothing more should be added.
    pub(crate) fn is_full(&self, cx: &Context<'_>) -> bool {
        self.bytes >= cx.policy.catalog_inodes * BYTES_PER_INODE * FULL_FACTOR
    }

    pub(crate) fn has_read(&self, ino: Ino) -> bool {
        self.nameless.contains(&ino)
            || self.lines.contains_key(&ino)
            || self.unreadable.contains(&ino)
    }

    /// Whether it has read an inode, and all that has left it if it is a directory.
    pub(crate) fn has_added(&self, ino: Ino) -> bool {
        let is_other = |line: &Line| line.entry.kind() != FileType::Directory;
        self.added.contains(&ino) || self.lines.get(&ino).is_some_and(is_other)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lines.is_empty() && self.removed.is_empty()
    }

    /// In the order of reading.
    pub(crate) fn lines(&self) -> Vec<&Line> {
        let mut lines: Vec<&Line> = self.lines.values().collect();
        lines.sort_by_key(|line| line.order);
        lines
    }

    /// Its directories whose last change lies after a place in the metadata feed.
    pub(crate) fn directories_after(&self, at: Position) -> Vec<Ino> {
        let directories = self.lines.values().filter(|it| it.entry.kind() == FileType::Directory);
        let later = directories.filter(|line| Position(line.meta_seq, line.entry.ino) > at);
        later.map(|line| line.entry.ino).collect()
    }

    /// Reads an inode, what has left it if it is a directory, and the ancestors that the batch
    /// lacks. Returns false if the batch has become full before all that has left it was read.
    pub(crate) fn add(&mut self, from: Source<'_>, top: Ino) -> Result<bool> {
        let (mut steps, mut ancestors) = (vec![Step::Read(top)], Vec::new());
        let (mut searched, mut has_advanced) = (HashSet::new(), false);
        let mut level = 0;
        loop {
            let step = match steps.pop() {
                Some(Step::Read(_)) if has_advanced && self.is_full(from.cx) => return Ok(false),
                Some(step) => step,
                None => match ancestors.pop().filter(|_| !self.is_full(from.cx)) {
                    Some((dir, at)) if self.has_read(dir) || from.may_omit(dir, at) => continue,
                    Some((dir, at)) => {
                        level = at;
                        Step::Read(dir)
                    }
                    None => break,
                },
            };
            match step {
                Step::Read(ino) => {
                    let must_list = ino == top && searched.is_empty();
                    let Some(left) = self.read(from, ino, must_list)? else { continue };
                    match self.lines.get(&ino) {
                        Some(line) => {
                            ancestors.extend(line.entry.links.iter().map(|it| (it.0, level + 1)));
                        }
                        None => steps.push(Step::Remove(ino)),
                    }
                    if !left.is_empty() && searched.insert(ino) {
                        let visit = |child| [Step::Unlink(ino, child), Step::Read(child)];
                        steps.extend(left.into_iter().flat_map(visit));
                    }
                }
                // It has got a name meanwhile.
                Step::Remove(ino) if self.lines.contains_key(&ino) => {}
                Step::Remove(ino) => {
                    self.nameless.insert(ino);
                    if from.inventory.get(ino).is_some() && self.removed.insert(ino) {
                        self.bytes += LINE_BYTES;
                    }
                }
                Step::Unlink(_, child) if self.unreadable.contains(&child) => {}
                Step::Unlink(dir, child) => {
                    self.unlinked.insert((dir, child));
                    has_advanced = true;
                }
            }
        }
        self.added.insert(top);
        Ok(true)
    }

    /// Reads one inode. Returns the inodes that have left it: all if it is gone, and otherwise none
    /// unless it `must_list`. `None` if it is unreadable.
    fn read(&mut self, from: Source<'_>, ino: Ino, must_list: bool) -> Result<Option<Vec<Ino>>> {
        let (cx, describer) = (from.cx, &mut self.describer);
        self.readings += 1;
        let known = || from.inventory.links().children(ino).chain(self.links.children(ino));
        let mut attempt = || {
            let Some(line) = describer.describe(from, ino, self.readings)? else { return Ok(None) };
            let mut left = Vec::new();
            mutant!(DeletionUnnoticed => let must_list = false);
            if must_list && known().next().is_some() {
                let present: HashSet<Ino> =
                    cx.volume.children(ino)?.iter().map(|child| child.ino).collect();
                left.extend(known().filter(|child| !present.contains(child)));
            }
            Ok(Some((line, left)))
        };
        match unless_stale(attempt()).map(Option::flatten) {
            Ok(Some((line, left))) => {
                self.bytes += line.bytes();
                if line.entry.incomplete {
                    cx.add_problem(from.now_ms, ino, &Error::Refused(INCOMPLETE.into()));
                }
                self.links.add(&line.entry);
                self.removed.remove(&ino);
                self.lines.insert(ino, line);
                Ok(Some(left))
            }
            Ok(None) => {
                let left = known().collect();
                self.lines.remove(&ino);
                Ok(Some(left))
            }
            Err(error) if error.is_transient() => Err(error),
            Err(error) => {
                // The fault is the inode's only if the mount works.
                cx.volume.sync()?;
                cx.add_problem(from.now_ms, ino, &error);
                self.unreadable.insert(ino);
                Ok(None)
            }
        }
    }

    /// The inodes that are gone, and the copies that their inodes no longer name.
    pub(crate) fn changes(&self, from: Source<'_>) -> Changes {
        let mut changes =
            Changes { removed: self.removed.iter().copied().collect(), ..Changes::default() };
        for ino in self.lines.keys().chain(&self.removed) {
            let (line, Some(known)) = (self.lines.get(ino), from.inventory.get(*ino)) else {
                continue;
            };
            let new = line.and_then(|line| line.entry.copy.as_ref()).map(|copy| copy.id.key());
            match from.trusts(known) && line.is_none_or(|line| !line.is_stranded) {
                true => &mut changes.retired,
                false => &mut changes.lost,
            }
            .extend(known.copy.filter(|old| Some(*old) != new));
        }
        changes
    }

    /// Enters it in the inventory, once it is committed as this catalog.
    pub(crate) fn apply(&self, catalog: Serial, inventory: &mut Inventory) {
        self.unlinked.iter().for_each(|(dir, child)| inventory.unlink(*dir, *child));
        self.removed.iter().for_each(|ino| inventory.remove(*ino));
        for line in self.lines.values() {
            inventory.add(catalog, &line.entry);
            if line.entry.kind() == FileType::Directory {
                inventory.note_directory(line.entry.ino, line.meta_seq, line.bytes());
            }
        }
    }
}
