//! Rename.
//!
//! A directory must not be moved below itself. A task that moves a directory to another parent
//! takes the rename lock, which keeps every directory's parent fixed, and walks up from both
//! directories, locking one inode at a time. Only then does it lock the inodes that it changes, in
//! rank order, and look up the names again.

use super::access::{Entry, SEARCH, WRITE, may_add};
use super::locking::{Wanted, want};
use super::quotas::project_after_move;
use super::read::FoundEntry;
use super::{AncestorWalk, OpAttempt, ROOT, RenamePair, Stop};
use crate::client::op::{OpError, RenameMode, Reply};
use crate::format::Ino;
use crate::format::item::{FileKind, Inode, LINKS_MAX, Name};
use crate::format::key::Key;
use crate::lock::{LockName, Mode};
use crate::mutant;

/// The pseudo-inode that renames claim to exclude each other.
const RENAMES: Ino = Ino(0);

/// The file type of a whiteout.
const WHITEOUT: FileKind = FileKind::CharDevice;

/// The arguments of a rename.
pub(super) struct RenameArgs<'n> {
    pub(super) dir: Ino,
    pub(super) name: Name<'n>,
    pub(super) to_dir: Ino,
    pub(super) to_name: Name<'n>,
    pub(super) mode: RenameMode,
}

/// The inodes of a rename, read under all its locks.
struct Locked {
    source: Inode,
    /// Equal to `source` if the rename stays in one directory.
    target: Inode,
    moved: (FoundEntry, Inode),
    replaced: Option<(FoundEntry, Inode)>,
    /// The inode number of the whiteout to create.
    whiteout: Option<Ino>,
}

impl Locked {
    /// The entry that is moved, and the one that it replaces.
    fn entries<'s>(&'s self, names: &RenameArgs<'_>) -> (Entry<'s>, Option<Entry<'s>>) {
        let entry =
            |dir, (found, inode): &'s (FoundEntry, Inode)| Entry { dir, ino: found.ino, inode };
        (entry(names.dir, &self.moved), self.replaced.as_ref().map(|it| entry(names.to_dir, it)))
    }
}

fn is_directory(inode: &Inode) -> bool {
    inode.kind == FileKind::Directory
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn rename(&mut self, names: &RenameArgs<'_>) -> Result<Reply, Stop> {
        loop {
            if self.task.rename().walk.is_some() {
                self.claim(RENAMES, true)?;
                let mut wanted = Wanted::new();
                want(&mut wanted, LockName::RENAME, Mode::Write);
                self.lock(wanted)?;
            }
            let searched = match self.task.rename().walk {
                Some(AncestorWalk::Done(pair, result)) => Some((pair, result)),
                Some(walk @ (AncestorWalk::Target(..) | AncestorWalk::Source(..))) => {
                    self.task.rename().walk = Some(self.climb(names, walk)?);
                    continue;
                }
                None => None,
            };
            let leaves = matches!(names.mode, RenameMode::Whiteout { .. });
            let whiteout = leaves.then(|| self.new_ino(names.dir, WHITEOUT)).transpose()?;
            let known = self.task.rename().pair;
            let moved = known.into_iter().flat_map(|pair| [Some(pair.ino), pair.other]).flatten();
            let inodes = [names.dir, names.to_dir].into_iter().chain(moved).chain(whiteout);
            let inodes: heapless::Vec<_, 5> = inodes.map(|ino| (ino, Mode::Write)).collect();
            self.lock_only(&inodes)?;
            let Some((found, replaced)) = self.find_both(names)? else {
                mutant!(SameFileRenameMovesNoTtl => return Ok(Reply::Empty));
                // Another host has made both names lead to one file since the kernel's lookups.
                self.move_ttls(names);
                return Ok(Reply::Empty);
            };
            let pair = RenamePair { ino: found.ino, other: replaced.map(|found| found.ino) };
            if known != Some(pair) {
                self.task.rename().pair = Some(pair);
                continue;
            }
            let kinds = [Some(found.kind), replaced.map(|found| found.kind)];
            if names.dir != names.to_dir && kinds.contains(&Some(FileKind::Directory)) {
                match searched {
                    Some((searched, result)) if searched == pair => result?,
                    Some(_) | None => {
                        self.task.rename().walk = Some(AncestorWalk::Target(pair, names.to_dir));
                        continue;
                    }
                }
            }
            return self.rename_found(names, found, replaced, whiteout);
        }
    }

    /// Advances the ancestor check by one directory.
    fn climb(&mut self, names: &RenameArgs<'_>, walk: AncestorWalk) -> Result<AncestorWalk, Stop> {
        let (pair, at, top) = match walk {
            AncestorWalk::Target(pair, at) if at == pair.ino => {
                return Ok(AncestorWalk::Done(pair, Err(OpError::Invalid)));
            }
            AncestorWalk::Source(pair, at) if Some(at) == pair.other => {
                let exchange = names.mode == RenameMode::Exchange;
                let error = if exchange { OpError::Invalid } else { OpError::NotEmpty };
                return Ok(AncestorWalk::Done(pair, Err(error)));
            }
            AncestorWalk::Target(pair, at) => (pair, at, AncestorWalk::Source(pair, names.dir)),
            AncestorWalk::Source(pair, at) => (pair, at, AncestorWalk::Done(pair, Ok(()))),
            AncestorWalk::Done(..) => return Ok(walk),
        };
        if at == ROOT {
            return Ok(top);
        }
        self.lock_only(&[(at, Mode::Read)])?;
        Ok(match (self.parent(at)?, walk) {
            (Some(parent), AncestorWalk::Target(..)) => AncestorWalk::Target(pair, parent),
            (Some(parent), AncestorWalk::Source(..) | AncestorWalk::Done(..)) => {
                AncestorWalk::Source(pair, parent)
            }
            // The directory is removed, so nothing can be moved into it.
            (None, _) => top,
        })
    }

    /// The source and target entries, or `None` if both name the same inode.
    fn find_both(
        &mut self,
        names: &RenameArgs<'_>,
    ) -> Result<Option<(FoundEntry, Option<FoundEntry>)>, Stop> {
        let source = self.directory(names.dir)?;
        self.may(&source, SEARCH)?;
        let found = self.entry(names.dir, names.name)?;
        let target = self.directory(names.to_dir)?;
        self.may(&target, SEARCH)?;
        let replaced = self.entry(names.to_dir, names.to_name)?;
        let found = found.ok_or(OpError::NotFound)?;
        names.mode.check(replaced.is_some())?;
        let same = replaced.is_some_and(|replaced| replaced.ino == found.ino);
        if same {
            self.may_in(names.dir, &source, SEARCH)?;
            self.may_in(names.to_dir, &target, SEARCH)?;
        }
        Ok((!same).then_some((found, replaced)))
    }

    fn rename_found(
        &mut self,
        names: &RenameArgs<'_>,
        found: FoundEntry,
        replaced: Option<FoundEntry>,
        whiteout: Option<Ino>,
    ) -> Result<Reply, Stop> {
        let source = self.directory(names.dir)?;
        let target = self.directory(names.to_dir)?;
        let moved = self.find_inode(found.ino)?.ok_or(OpError::Io)?;
        let replaced = match replaced {
            Some(other) => Some((other, self.find_inode(other.ino)?.ok_or(OpError::Io)?)),
            None => None,
        };
        let locked = Locked { source, target, moved: (found, moved), replaced, whiteout };
        let allowed = self.check_rename(names, &locked);
        let (moved, replaced) = locked.entries(names);
        for entry in [Some(moved), replaced].into_iter().flatten() {
            self.note_refusal(allowed, entry);
        }
        allowed?;
        self.apply_rename(names, &locked)
    }

    fn check_rename(&mut self, names: &RenameArgs<'_>, locked: &Locked) -> Result<(), Stop> {
        let (moved, replaced) = locked.entries(names);
        let moves_directory = is_directory(moved.inode);
        let exchange = names.mode == RenameMode::Exchange;
        self.may_remove(&locked.source, moved, moves_directory)?;
        may_add(&locked.target)?;
        match replaced {
            None if locked.target.nlink == 0 => return Err(OpError::NotFound.into()),
            None => self.may_in(names.to_dir, &locked.target, WRITE | SEARCH)?,
            Some(other) => {
                let as_directory =
                    if exchange { is_directory(other.inode) } else { moves_directory };
                self.may_remove(&locked.target, other, as_directory)?;
            }
        }
        if names.dir != names.to_dir {
            self.may_move(moved.inode, &locked.source, &locked.target)?;
            if let Some(other) = replaced.filter(|_| exchange) {
                self.may_move(other.inode, &locked.target, &locked.source)?;
            }
            if moves_directory {
                self.may_reparent(moved)?;
            }
            if let Some(other) = replaced
                && exchange
                && is_directory(other.inode)
            {
                self.may_reparent(other)?;
                if locked.source.nlink >= LINKS_MAX {
                    return Err(OpError::TooManyLinks.into());
                }
            }
            if moves_directory && locked.target.nlink >= LINKS_MAX {
                return Err(OpError::TooManyLinks.into());
            }
        }
        match &locked.replaced {
            Some((_, other)) if !exchange && moves_directory && other.size != 0 => {
                Err(OpError::NotEmpty.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Locks the index regions that a rename writes. `last` is the inode that loses its last link.
    fn lock_renamed(&mut self, locked: &Locked, last: Option<Ino>) -> Result<(), Stop> {
        let replaced = locked.replaced.as_ref().map(|(_, inode)| inode);
        let old = [&locked.target, &locked.moved.1, &locked.source].into_iter().chain(replaced);
        let all = old.map(Some).chain(locked.whiteout.map(|_| None));
        let all: heapless::Vec<_, 5> = all.map(|inode| (inode, false)).collect();
        match last {
            Some(last) => self.lock_with_orphan(&all, last),
            None => self.lock_indices(&all),
        }
    }

    fn apply_rename(&mut self, names: &RenameArgs<'_>, locked: &Locked) -> Result<Reply, Stop> {
        let (found, inode) = &locked.moved;
        let one = names.dir == names.to_dir;
        let exchange = names.mode == RenameMode::Exchange;
        self.fs.changes.clear();
        // Within one directory, all updates go to `target`.
        let (mut source, mut target) = (locked.source, locked.target);
        let mut moved = *inode;
        moved.ctime = self.now;
        moved.project = project_after_move(inode, &source, &target);
        let mut other = locked.replaced;
        let mut last = None;
        if let Some((victim, inode)) = &mut other {
            self.repoint_entry(names.to_dir, &mut target, names.to_name, victim, found);
            if exchange {
                inode.ctime = self.now;
                inode.project = project_after_move(inode, &target, &source);
            } else if self.drop_link(&mut target, inode)? {
                last = Some(victim.ino);
            }
        } else {
            self.add_entry(names.to_dir, &mut target, names.to_name, found.ino, found.kind)?;
        }
        if !one && is_directory(&moved) {
            source.nlink = source.nlink.checked_sub(1).ok_or(OpError::Io)?;
            target.nlink += 1;
        }
        let from = if one { &mut target } else { &mut source };
        if let (Some((back, inode)), true) = (&other, exchange) {
            self.repoint_entry(names.dir, from, names.name, found, back);
            if !one && is_directory(inode) {
                target.nlink = target.nlink.checked_sub(1).ok_or(OpError::Io)?;
                source.nlink += 1;
            }
        } else if let Some(ino) = locked.whiteout {
            let (_, gid) = self.inherit(from, WHITEOUT, 0, 0)?;
            let inode = Inode { nlink: 1, gid, project: from.project, ..self.blank(WHITEOUT) };
            self.admit_inode(&inode)?;
            self.create_inode(ino, inode);
            let whiteout = FoundEntry { ino, kind: WHITEOUT, ..*found };
            self.repoint_entry(names.dir, from, names.name, found, &whiteout);
        } else {
            self.drop_entry(names.dir, from, names.name, found)?;
        }
        self.lock_renamed(locked, last)?;
        if let Some(last) = last {
            self.fs.changes.create_blind(Key::orphan(last));
        }
        self.rewrite_inode(names.to_dir, &locked.target, target, false);
        if !one {
            self.rewrite_inode(names.dir, &locked.source, source, false);
        }
        self.rewrite_inode(found.ino, inode, moved, false);
        if let (Some((victim, old)), Some((_, new))) = (&locked.replaced, &other) {
            self.rewrite_inode(victim.ino, old, *new, false);
        }
        self.apply()?;
        if locked.whiteout.is_some() {
            self.cx.inos.take(names.dir, false);
            self.task.needs_since = None;
        }
        self.move_ttls(names);
        if let Some(last) = last {
            self.fs.table.note_unlinked(last);
        }
        Ok(Reply::Empty)
    }

    /// The kernel moves its cached dentries after every rename that succeeds.
    fn move_ttls(&mut self, names: &RenameArgs<'_>) {
        let [from, to] = [names.dir, names.to_dir].map(|dir| self.cx.locks.lock_of(dir));
        self.cx.locks.move_ttl(self.cx.now, &from, &to);
        if names.mode == RenameMode::Exchange {
            self.cx.locks.move_ttl(self.cx.now, &to, &from);
        }
    }
}
