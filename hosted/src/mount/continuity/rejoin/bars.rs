//! The changes that a lost lock bars, whichever process makes them.
//!
//! A service may rely on a lock that another process holds for it, such as a sidecar or a lock
//! daemon. Nothing links the two processes. Refusing every change would let any user stop a whole
//! host with one idle lock. So a lost lock bars the changes in its file's project, or, if the file
//! has no project, those of the user that opened it.
//!
//! The project of an inode is known only to the client. [`Bars::judge`] therefore names the inode
//! that it needs next, and [`Bars::learn`] takes the answer.
//!
//! # Invariants
//!
//! * No change is judged before `examined_to` has passed all lost locks.
//! * `projects` has only locked files, and the inodes of requests that are still held.

use super::handles::{Handles, LostLock};
use outrider_core::client::op::Op;
use outrider_core::format::Ino;
use outrider_core::mutant;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The project of an inode that has none.
pub(super) const NO_PROJECT: u32 = 0;

/// A set of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// Those of the files in this project.
    Project(u32),
    /// Those that this user makes.
    User(u32),
}

/// The reason why a change is refused. It is displayed as a message for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bar {
    scope: Scope,
    /// A file that has lost its lock.
    locked: Ino,
}

impl fmt::Display for Bar {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scope {
            Scope::Project(project) => write!(out, "changes in project {project}")?,
            Scope::User(user) => write!(out, "changes by user {user}")?,
        }
        write!(
            out,
            " fail with EIO, because they may rely on the lock of inode {}, which was lost in the \
             eviction; restart the program that has that file open",
            self.locked.0
        )
    }
}

/// The decision about a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Judgement {
    Free,
    Barred(Bar),
    /// It depends on the project of this inode.
    Needs(Ino),
}

/// The bars of one mount since its last eviction.
#[derive(Debug, Default)]
pub(super) struct Bars {
    projects: BTreeMap<Ino, u32>,
    /// The [version](Handles::program_locks_version) of the locks that the next two fields follow.
    version: u64,
    /// The last lock that `barred` includes.
    examined_to: Option<LostLock>,
    /// Each barred scope, with one of the files that bar it.
    barred: BTreeMap<Scope, Ino>,
    reported: BTreeSet<Bar>,
}

impl Bars {
    /// Judges a change by this user.
    pub(super) fn judge(&mut self, handles: &Handles, user: u32, op: &Op) -> Judgement {
        if let Some(unknown) = self.examine_locks(handles) {
            return Judgement::Needs(unknown);
        }
        if let Some(bar) = self.bar(Scope::User(user)) {
            return Judgement::Barred(bar);
        }

        // Projects sort before users.
        let bars_a_project = matches!(self.barred.keys().next(), Some(Scope::Project(_)));
        mutant!(LostLockSparesProject => let bars_a_project = false);
        if !bars_a_project {
            return Judgement::Free;
        }
        for ino in changed_inodes(op) {
            let Some(&project) = self.projects.get(&ino) else { return Judgement::Needs(ino) };
            if let Some(bar) = self.bar(Scope::Project(project)) {
                return Judgement::Barred(bar);
            }
        }
        Judgement::Free
    }

    /// Records the project of an inode.
    pub(super) fn learn(&mut self, ino: Ino, project: u32) {
        self.projects.insert(ino, project);
    }

    /// Forgets the projects of the inodes that are no longer needed, since those can change.
    pub(super) fn retain(&mut self, is_needed: impl Fn(Ino) -> bool) {
        self.projects.retain(|ino, _| is_needed(*ino));
    }

    /// Whether this is the first refusal for this reason.
    pub(super) fn is_first_refusal(&mut self, bar: Bar) -> bool {
        self.reported.insert(bar)
    }

    fn bar(&self, scope: Scope) -> Option<Bar> {
        self.barred.get(&scope).map(|&locked| Bar { scope, locked })
    }

    /// Brings `barred` up to date. Stops at a file whose project is unknown, and returns that.
    fn examine_locks(&mut self, handles: &Handles) -> Option<Ino> {
        if self.version != handles.program_locks_version() {
            self.version = handles.program_locks_version();
            self.examined_to = None;
            self.barred.clear();
        }
        while let Some(lock) = handles.next_program_lock(self.examined_to) {
            let scope = match self.projects.get(&lock.ino) {
                None => return Some(lock.ino),
                Some(&NO_PROJECT) => Scope::User(lock.user),
                Some(&project) => Scope::Project(project),
            };
            self.examined_to = Some(lock);
            mutant!(LostLockSparesUser if scope == Scope::User(lock.user) => continue);
            self.barred.insert(scope, lock.ino);
        }
        None
    }
}

/// The files and directories that an operation without an open file changes.
pub(super) fn changed_inodes(op: &Op) -> impl Iterator<Item = Ino> + use<> {
    let inodes = match op {
        Op::Open { ino, .. }
        | Op::Setattr { ino, .. }
        | Op::Setxattr { ino, .. }
        | Op::Removexattr { ino, .. }
        | Op::Tmpfile { dir: ino, .. } => [Some(*ino), None],
        Op::Link { ino, dir, .. } => [Some(*ino), Some(*dir)],
        Op::Archive(op) => op.changed_files(),
        _ => op.changed_dirs(),
    };
    inodes.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::{Bars, Handles, Ino, Judgement, NO_PROJECT, Op};
    use crate::mount::continuity::{FileState, OpenFile, Usage};
    use outrider_core::client::op::{Handle, NameBuf, RenameMode};
    use outrider_core::mutant::{Mutant, activate};

    const HOLDER: u32 = 1000;
    const OTHER: u32 = 1001;

    /// The hundreds of an inode's number are its project.
    const OUTSIDE: Ino = Ino(5);
    const IN_FIRST: Ino = Ino(105);
    const IN_SECOND: Ino = Ino(205);

    #[derive(Default)]
    struct Host {
        handles: Handles,
        bars: Bars,
    }

    impl Host {
        fn lose_lock(&mut self, ino: Ino, has_locked: bool) -> Handle {
            let lost = OpenFile::new(ino, HOLDER, FileState::Lost { held_lock: true });
            self.handles.add(Usage::Read, OpenFile { has_locked, ..lost })
        }

        fn may_rename(&mut self, user: u32, dir: Ino, to_dir: Ino) -> bool {
            let name = NameBuf::parse(b"name").unwrap();
            let mode = RenameMode::Exchange;
            let op = Op::Rename { dir, name: name.clone(), to_dir, to_name: name, mode };
            loop {
                match self.bars.judge(&self.handles, user, &op) {
                    Judgement::Needs(OUTSIDE) => self.bars.learn(OUTSIDE, NO_PROJECT),
                    Judgement::Needs(ino) => self.bars.learn(ino, ino.0 as u32 / 100),
                    judgement => return judgement == Judgement::Free,
                }
            }
        }
    }

    #[test]
    fn lock_in_a_project_bars_only_that_project_until_it_is_closed() {
        let mut host = Host::default();
        let lock = host.lose_lock(Ino(101), true);
        assert!(!host.may_rename(OTHER, IN_FIRST, OUTSIDE));
        assert!(!host.may_rename(OTHER, OUTSIDE, IN_FIRST));
        assert!(host.may_rename(HOLDER, OUTSIDE, IN_SECOND));
        host.handles.remove(lock);
        assert!(host.may_rename(OTHER, IN_FIRST, IN_FIRST));
    }

    #[test]
    fn lock_outside_a_project_bars_only_its_user() {
        let mut host = Host::default();
        host.lose_lock(Ino(1), true);
        assert!(!host.may_rename(HOLDER, IN_FIRST, IN_FIRST));
        assert!(host.may_rename(OTHER, OUTSIDE, OUTSIDE));
    }

    #[test]
    fn lock_of_an_export_bars_nothing() {
        let mut host = Host::default();
        host.lose_lock(Ino(1), false);
        host.lose_lock(Ino(101), false);
        assert!(host.may_rename(HOLDER, OUTSIDE, IN_FIRST));
    }

    #[test]
    fn spared_project_is_caught() {
        let mut host = Host::default();
        host.lose_lock(Ino(101), true);
        activate(Some(Mutant::LostLockSparesProject));
        let may_rename = host.may_rename(OTHER, IN_FIRST, IN_FIRST);
        activate(None);
        assert!(may_rename);
    }
}
