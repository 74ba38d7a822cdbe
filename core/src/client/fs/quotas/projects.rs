//! Projects, and the operations that administer quotas.
//!
//! # Invariants
//!
//! * A new inode gets its directory's project. Changing a project needs `CAP_SYS_ADMIN`.
//! * No link or rename brings an inode into the tree of a project that has a limit, or takes a
//!   charge out of such a project. The exception is the top directory of an independent project.
//! * A directory keeps its project, like the inodes below it. So only the top directory of a
//!   project moves to a directory of another one.
//! * Changes of limits that advance the [generation](Account::GENERATION) are totally ordered: each
//!   is made under [`LockName::LIMITS`], which its client keeps until the change is committed.
//! * The mark that every inode is counted follows a scan of all inodes by one client, which began
//!   after the volume got quotas. Its lock requests tell the other clients of that, if nothing has.

use crate::client::fs::locking::{Wanted, want};
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::read::value_buf;
use crate::client::fs::{OpAttempt, ROOT, Stop, Wait};
use crate::client::op::archive::AGENT_FILE_MODE;
use crate::client::op::quota::{
    LIMITS_PER_CHANGE, NewLimitsRecord, ProgressRecord, ProjectRecord, QuotaOp,
};
use crate::client::op::{Capability, OpError, Reply};
use crate::format::Ino;
use crate::format::account::{Account, QuotaKey};
use crate::format::item::{FileKind, Inode};
use crate::format::key::{ItemKey, Key};
use crate::format::quota::{Limits, Owners};
use crate::lock::{GROUP_KEYS, LockName, Mode};
use crate::mutant;
use zerocopy::{FromBytes, Immutable, IntoBytes};

/// Whether a rename from the directory `source` to `target` takes an inode to another project.
fn crosses(inode: &Inode, source: &Inode, target: &Inode) -> bool {
    ![source.project, inode.project].contains(&target.project)
}

/// The project of an inode after a rename from the directory `source` to `target`.
pub(in crate::client::fs) fn project_after_move(
    inode: &Inode,
    source: &Inode,
    target: &Inode,
) -> u32 {
    let is_only_name = inode.kind != FileKind::Directory && inode.nlink == 1;
    if is_only_name && crosses(inode, source, target) { target.project } else { inode.project }
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(in crate::client::fs) fn quota(&mut self, op: &QuotaOp) -> Result<Reply, Stop> {
        if !self.fs.accounts.is_enabled() {
            return Err(OpError::NotSupported.into());
        }
        if op.writes() && !self.is_root() {
            return Err(OpError::NotPermitted.into());
        }
        match op {
            // The mount handles listings, which need no lock.
            QuotaOp::List { .. } => Err(OpError::NotSupported.into()),
            QuotaOp::Project { ino } => self.project(*ino),
            QuotaOp::SetLimits => self.set_limits(),
            QuotaOp::Assign { ino, dir, project } => self.assign(*ino, *dir, *project),
            QuotaOp::Count => self.count(),
        }
    }

    /// Checks that the caller may give an inode this project.
    pub(in crate::client::fs) fn check_project(
        &self,
        inode: &Inode,
        project: Option<u32>,
    ) -> Result<(), Stop> {
        match project {
            None => Ok(()),
            Some(project) if project == inode.project => Ok(()),
            Some(_) if !self.fs.accounts.is_enabled() => Err(OpError::NotSupported.into()),
            Some(_) if !self.is_capable(Capability::SysAdmin)? => Err(OpError::NotPermitted.into()),
            Some(_) => Ok(()),
        }
    }

    /// Checks that a rename may take an inode from the directory `source` to `target`.
    pub(in crate::client::fs) fn may_move(
        &mut self,
        inode: &Inode,
        source: &Inode,
        target: &Inode,
    ) -> Result<(), Stop> {
        match inode.kind == FileKind::Directory {
            _ if !crosses(inode, source, target) => Ok(()),
            false => self.may_cross(&[inode.project, target.project]),
            true if inode.project == source.project => Err(OpError::CrossDevice.into()),
            true => {
                mutant!(ProjectMovesIntoLimit => return Ok(()));
                match self.is_independent(inode.project)? {
                    true => Ok(()),
                    false => self.may_cross(&[target.project]),
                }
            }
        }
    }

    /// Whether a project's limits apply instead of those of the tree that it is in.
    fn is_independent(&mut self, id: u32) -> Result<bool, Stop> {
        if id == 0 || !self.fs.accounts.is_enabled() {
            return Ok(false);
        }
        let accounts = [Account::project(id), Account::group(id)];
        self.view(&accounts)?;
        let [project, group] = accounts.map(|account| self.fs.accounts.entry(account).limits);
        Ok(project.is_independent(&group))
    }

    /// Checks that an inode may get a further name in `parent`, whose number is `dir`.
    pub(in crate::client::fs) fn may_link(
        &mut self,
        (ino, inode): (Ino, &Inode),
        (dir, parent): (Ino, &Inode),
    ) -> Result<(), Stop> {
        // A link that is older than the projects can leave a file in the tree of another.
        match inode.project == parent.project || self.has_name_in(ino, dir)? {
            true => Ok(()),
            false => self.may_cross(&[inode.project, parent.project]),
        }
    }

    /// Checks that none of these projects has a limit.
    fn may_cross(&mut self, projects: &[u32]) -> Result<(), Stop> {
        let projects = projects.iter().filter(|id| **id != 0);
        let projects: Owners = projects.map(|id| Account::project(*id)).collect();
        if self.is_limited(&projects)? { Err(OpError::CrossDevice.into()) } else { Ok(()) }
    }

    fn has_name_in(&mut self, ino: Ino, dir: Ino) -> Result<bool, Stop> {
        let (first, last) = (Key::backref(ino, dir, 0), Key::backref(ino, dir, u64::MAX));
        Ok(self.next(first, last, &mut value_buf())?.is_some())
    }

    fn reply_with(&mut self, record: &(impl IntoBytes + Immutable)) -> Result<Reply, Stop> {
        let buffer = self.buffer.as_mut().ok_or(OpError::Invalid)?;
        record.write_to_prefix(buffer.buf).map_err(|_| OpError::Range)?;
        buffer.len = record.as_bytes().len();
        Ok(Reply::Bytes)
    }

    fn reply_progress(&mut self, next: u64, end: u64) -> Result<Reply, Stop> {
        let changed = u64::from(self.task.progress).into();
        self.reply_with(&ProgressRecord { changed, next: next.into(), end: end.into() })
    }

    fn project(&mut self, ino: Ino) -> Result<Reply, Stop> {
        loop {
            let guess = self.task.last_found.unwrap_or(ino);
            self.lock_only(&[(ino, Mode::Read), (guess, Mode::Read)])?;
            let inode = self.inode(ino)?;
            let has_parent = inode.kind == FileKind::Directory && ino != ROOT;
            let parent_project = match if has_parent { self.parent(ino)? } else { None } {
                None => 0,
                Some(parent) if parent == guess => self.inode(parent)?.project,
                Some(parent) => {
                    self.task.last_found = Some(parent);
                    continue;
                }
            };
            let (project, parent_project) = (inode.project.into(), parent_project.into());
            return self.reply_with(&ProjectRecord { project, parent_project });
        }
    }

    fn assign(&mut self, ino: Ino, dir: Ino, project: u32) -> Result<Reply, Stop> {
        // A buffer that is too small fails the operation before its change.
        self.reply_progress(0, 0)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        let inode = self.inode(ino)?;
        let is_agents = (dir, inode.kind, inode.permissions)
            == (ROOT, FileKind::Regular, AGENT_FILE_MODE)
            && [inode.uid, inode.gid, inode.project] == [0; 3];
        if inode.project != project
            && !is_agents
            && (dir == Ino(0) || self.has_name_in(ino, dir)?)
        {
            self.lock_indices(&[(Some(&inode), false)])?;
            self.fs.changes.clear();
            self.rewrite_inode(ino, &inode, Inode { project, ..inode }, false);
            self.apply()?;
            self.task.progress = 1;
        }
        self.reply_progress(0, 0)
    }

    fn set_limits(&mut self) -> Result<Reply, Stop> {
        if self.task.sync.is_none() {
            let generation = self.put_limits()?;
            generation.map_or(Ok(()), |new| self.check_generation(new))?;
            self.apply_quota_items()?;
            self.fs.accounts.note_limits_changed();
            mutant!(LimitsUnlockedEarly => let generation = None);
            if generation.is_some() {
                self.cx.locks.mark_dirty(&LockName::LIMITS, self.cx.seq);
            }
            self.fs.release_locks(self.cx, self.task);
        }
        self.await_commit()?;
        let table = &mut self.fs.accounts;
        let ticket = *self.task.quota.announcement.get_or_insert_with(|| table.announcements.ask());
        if table.announcements.done < ticket { Err(Wait::Account.into()) } else { Ok(Reply::Empty) }
    }

    /// Checks that `new` follows the current generation, and keeps other clients from changing it.
    fn check_generation(&mut self, new: u64) -> Result<(), Stop> {
        let mut wanted = Wanted::new();
        want(&mut wanted, LockName::LIMITS, Mode::Write);
        self.lock(wanted)?;
        if !self.fs.accounts.commit_limits() {
            return Err(Wait::Account.into());
        }
        self.recheck(false)?;
        self.view(&[Account::GENERATION])?;
        let Ino(current) = self.fs.accounts.entry(Account::GENERATION).limits.top;
        if new - 1 == current { Ok(()) } else { Err(OpError::Again.into()) }
    }

    /// Adds the edits of the limits in the buffer. Returns the new generation, if there is one.
    fn put_limits(&mut self) -> Result<Option<u64>, Stop> {
        let buffer = self.buffer.as_ref().ok_or(OpError::Invalid)?;
        let bytes = buffer.buf.get(..buffer.len).ok_or(OpError::Invalid)?;
        let records = <[NewLimitsRecord]>::ref_from_bytes(bytes).map_err(|_| OpError::Invalid)?;
        if !(1..=LIMITS_PER_CHANGE).contains(&records.len()) {
            return Err(OpError::Invalid.into());
        }
        self.fs.changes.clear();
        for (at, record) in records.iter().enumerate() {
            let account = Account::parse(record.account.get()).map_err(|_| OpError::Invalid)?;
            let limits = Limits::parse(record.limits.as_bytes()).map_err(|_| OpError::Invalid)?;
            if account.id == 0 || records[..at].iter().any(|it| it.account == record.account) {
                return Err(OpError::Invalid.into());
            }
            let key = Key::quota(QuotaKey::Limits(account));
            match limits == Limits::default() {
                true => self.fs.changes.delete_blind(key),
                false => self.fs.changes.put_blind(key, record.limits.as_bytes()),
            }
        }
        let generation = records.iter().find(|it| it.account.get() == Account::GENERATION.number());
        Ok(generation.map(|it| it.limits.top.get()).filter(|new| *new > 0))
    }

    /// Applies a change of limits or of the mark, which is possible even on a full volume.
    fn apply_quota_items(&mut self) -> Result<(), Stop> {
        self.apply_as(Some(Effect::Frees))?;
        let edits = self.cx.items.edits();
        self.fs.accounts.note_changed(edits);
        // The change is whole and can be repeated, so the wait for its commit may be interrupted.
        (self.task.sync, self.task.changed) = (Some(edits), false);
        Ok(())
    }

    fn await_commit(&mut self) -> Result<(), Stop> {
        match self.fs.accounts.commit(self.task.sync.unwrap_or(0)) {
            true => Ok(()),
            false => Err(Wait::Account.into()),
        }
    }

    fn count(&mut self) -> Result<Reply, Stop> {
        let Ino(end) = self.fs.accounts.scan_end().ok_or(Wait::Account)?;
        let from = *self.task.at.get_or_insert(self.fs.accounts.counted_below.max(ROOT.0));
        self.reply_progress(from, end)?;
        if self.task.sync.is_none() {
            if from < end {
                self.count_group(Ino(from))?;
            }
            let next = self.fs.accounts.counted_below.max((from | (GROUP_KEYS - 1)) + 1);
            self.fs.accounts.counted_below = next.min(end);
            if next < end {
                return self.reply_progress(next, end);
            }
            self.fs.release_locks(self.cx, self.task);
            self.fs.changes.clear();
            self.fs.changes.create_blind(Key::quota(QuotaKey::Complete));
            self.apply_quota_items()?;
        }
        self.await_commit()?;
        self.reply_progress(end, end)
    }

    /// Counts the inodes from this one to the end of its lock group. They keep their place in the
    /// change feeds.
    fn count_group(&mut self, from: Ino) -> Result<(), Stop> {
        loop {
            let (first, mut room) = (self.task.cursor().unwrap_or(Key::inode(from)), value_buf());
            if first.first > from.0 | (GROUP_KEYS - 1) {
                return Ok(());
            }
            let mode = if self.task.quota.is_counting { Mode::Write } else { Mode::Read };
            self.lock_only(&[(Ino(first.first), mode)])?;
            let last = self.cx.locks.span(Ino(first.first)).last();
            let Some(item) = self.next(first, last, &mut room)? else {
                *self.task.cursor() = Some(Key::inode(Ino(last.first + 1)));
                continue;
            };
            if let ItemKey::Inode(ino) = item.key
                && let inode @ Inode { counted: false, .. } = Inode::parse(item.value)?
            {
                if !core::mem::replace(&mut self.task.quota.is_counting, true) {
                    continue;
                }
                self.fs.changes.clear();
                let new = self.charge(Some(&inode), Inode { counted: true, ..inode });
                self.fs.changes.replace(Key::inode(ino), &new.emit());
                self.apply()?;
                // Each inode is counted whole, so the scan may be interrupted.
                (self.task.progress, self.task.changed) = (self.task.progress + 1, false);
            }
            *self.task.cursor() = Some(Key::inode(Ino(item.key.key().first + 1)));
        }
    }
}
