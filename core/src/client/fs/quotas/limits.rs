//! Enforcing quotas: the admission of operations that add inodes or blocks to an account.
//!
//! # Invariants
//!
//! * Growth is admitted in the attempt that applies it. The exception is a write, which is admitted
//!   before it reserves blocks, and *holds* its amount until its data is on the device.
//! * Nothing else is refused: no change that frees, and no privileged change of owner or project.
//! * A task is refused only after a *recheck*: the views are from the leader's newest root. Without
//!   a leader the known root must do.
//! * Before that it waits for an announcement: the mounts that respond finish their deletions and
//!   commit their counters. Those may need a revoke, so the task first releases its locks. One that
//!   cannot, or that a revoke or a freeze would still wait for, makes no announcement. It waits
//!   only for the deletions of its own mount.
//! * A task that waits for blocks that others hold has no index lock, which those may need.

use super::accounts::{Need, Resource};
use crate::client::fs::data::BLOCK;
use crate::client::fs::{Context, Fs, OpAttempt, Stop, Task, TransferState, Wait};
use crate::client::op::{Capability, IoRange, Op, OpError, Place, Reply, SetAttr, Statfs, WriteAt};
use crate::format::account::Account;
use crate::format::item::{Inode, Mapping};
use crate::format::key::FileBlock;
use crate::format::quota::{Owners, accounts};
use crate::format::{CommitNo, Ino};
use crate::lock::Mode;
use crate::mutant;

/// The progress of a task's recheck.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Recheck {
    #[default]
    None,
    /// The current attempt has found too little room. [`Fs::begin_recheck`] follows.
    Wanted,
    /// It has restarted, to run after the announcement with this ticket.
    Announced(u64),
    /// It waits for the request with this ticket.
    Asked(u64),
    /// It uses views from this root on.
    Done(CommitNo),
}

/// What a task keeps for quotas between attempts.
#[derive(Debug, Default)]
pub(in crate::client::fs) struct QuotaTask {
    /// The accounts and the blocks that its write in flight holds.
    hold: Option<(Owners, u64)>,
    recheck: Recheck,
    /// The ticket of its announcement of new limits.
    pub(super) announcement: Option<u64>,
    /// Its scan has found an inode to count, so it needs the write lock.
    pub(super) is_counting: bool,
}

impl<'m> Fs<'m> {
    /// Whether a task waits for the announcement before its recheck.
    pub(in crate::client) fn is_announcing(&self, task: &Task) -> bool {
        let done = self.accounts.announcements.done;
        matches!(task.quota.recheck, Recheck::Announced(ticket) if done < ticket)
    }

    /// Begins the wait of a task whose attempt has found too little room. Returns whether the task
    /// has restarted for an announcement, and so released its locks and claims.
    pub(in crate::client) fn begin_recheck(
        &mut self,
        cx: &mut Context<'_, 'm>,
        task: &mut Task,
        op: &Op,
        has_leader: bool,
    ) -> bool {
        if task.quota.recheck != Recheck::Wanted {
            return false;
        }
        // A revoke and a freeze wait for write-back, which the kernel blocks during a truncation.
        let delays_pages = matches!(
            op,
            Op::Write { at: WriteAt::Mapped(_), .. }
                | Op::Setattr { set: SetAttr { size: Some(_), .. }, .. }
        );
        mutant!(WriteBackAnnounces => let delays_pages = false);
        let announces = has_leader && !delays_pages && task.can_restart(op);
        mutant!(BegunTaskAnnounces => let announces = has_leader && !delays_pages);
        if !announces {
            let ticket = self.accounts.rechecks.ask();
            self.accounts.recheck_after_deletions = ticket;
            task.quota.recheck = Recheck::Asked(ticket);
            return false;
        }
        let restarts = task.can_restart(op);
        mutant!(RecheckKeepsLocks => let restarts = false);
        if restarts {
            self.end_task(cx, task);
            let released = core::mem::take(&mut task.released);
            task.restart();
            task.released = released;
        }
        task.quota.recheck = Recheck::Announced(self.accounts.announcements.ask());
        restarts
    }

    /// Releases the blocks that a task holds.
    pub(in crate::client::fs) fn release_hold(&mut self, task: &mut Task) {
        if let Some((owners, blocks)) = task.quota.hold.take() {
            self.accounts.release(&owners, blocks);
        }
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Waits for current views of these accounts.
    pub(super) fn view(&mut self, owners: &[Account]) -> Result<(), Stop> {
        let (table, recheck) = (&mut self.fs.accounts, &mut self.task.quota.recheck);
        let root_min = match *recheck {
            Recheck::None | Recheck::Wanted | Recheck::Announced(_) => CommitNo(0),
            Recheck::Asked(ticket) if table.rechecks.done < ticket => {
                return Err(Wait::Account.into());
            }
            Recheck::Asked(_) => {
                *recheck = Recheck::Done(table.root());
                table.root()
            }
            Recheck::Done(root) => root,
        };
        Ok(table.require(self.cx.now, owners, Need::Views(root_min))?)
    }

    /// Begins the task's recheck, unless it has had one.
    pub(super) fn recheck(&mut self, after_deletions: bool) -> Result<(), Stop> {
        self.task.quota.recheck = match self.task.quota.recheck {
            Recheck::None | Recheck::Wanted if after_deletions => Recheck::Wanted,
            Recheck::None | Recheck::Wanted | Recheck::Announced(_) => {
                Recheck::Asked(self.fs.accounts.rechecks.ask())
            }
            Recheck::Asked(_) | Recheck::Done(_) => return Ok(()),
        };
        Err(Wait::Account.into())
    }

    /// The least that these accounts have left, if any has a limit.
    fn left(&mut self, owners: &[Account], resource: Resource) -> Result<Option<u64>, Stop> {
        if !self.fs.accounts.is_enabled() {
            return Ok(None);
        }
        self.view(owners)?;
        Ok(owners.iter().filter_map(|it| self.fs.accounts.entry(*it).left(resource)).min())
    }

    /// Whether any of these accounts has a limit.
    pub(super) fn is_limited(&mut self, owners: &[Account]) -> Result<bool, Stop> {
        Ok(self.left(owners, Resource::Blocks)?.or(self.left(owners, Resource::Inodes)?).is_some())
    }

    /// Admits between `least` and `most` of a resource, and returns the amount.
    pub(super) fn admit(
        &mut self,
        owners: &[Account],
        resource: Resource,
        (least, most): (u64, u64),
    ) -> Result<u64, Stop> {
        let Some(left) = self.left(owners, resource)? else { return Ok(most) };
        if left < least {
            self.recheck(true)?;
            return Err(OpError::Quota.into());
        }
        let mut amount = most.min(left);
        for account in owners {
            let entry = self.fs.accounts.entry(*account);
            let Some((whole, unused)) = entry.allowance(resource) else { continue };
            // Waiting for half of the allowance is faster than going on in small pieces.
            if unused < amount.min(whole.div_ceil(2)).max(least.min(whole)) {
                self.fs.accounts.refresh(*account);
                self.release_indices();
                return Err(Wait::Account.into());
            }
            amount = amount.min(unused).max(least);
        }
        Ok(amount)
    }

    /// Admits a new inode.
    pub(in crate::client::fs) fn admit_inode(&mut self, inode: &Inode) -> Result<(), Stop> {
        self.admit(&accounts(inode), Resource::Inodes, (1, 1)).map(drop)
    }

    /// Admits an inode to a new owner and group. No limit applies to a caller that may exceed
    /// limits, or change them.
    pub(in crate::client::fs) fn admit_chown(
        &mut self,
        inode: &Inode,
        set: &SetAttr,
    ) -> Result<(), Stop> {
        let user = set.uid.filter(|uid| *uid != inode.uid).map(Account::user);
        let group = set.gid.filter(|gid| *gid != inode.gid).map(Account::group);
        let owners: Owners = user.into_iter().chain(group).collect();
        if owners.is_empty()
            || !self.is_limited(&owners)?
            || self.is_capable(Capability::SysResource)?
            || self.is_capable(Capability::SysAdmin)?
        {
            return Ok(());
        }
        self.admit(&owners, Resource::Inodes, (1, 1))?;
        match inode.charged_blocks() {
            0 => Ok(()),
            blocks => self.admit(&owners, Resource::Blocks, (blocks, blocks)).map(drop),
        }
    }

    /// Checks that a file's accounts have room for a whole fallocate(2), before it begins.
    pub(in crate::client::fs) fn check_room(&mut self, ino: Ino, blocks: u64) -> Result<(), Stop> {
        let inode = self.file(ino)?;
        if self.left(&accounts(&inode), Resource::Blocks)?.is_some_and(|left| left < blocks) {
            self.recheck(true)?;
            return Err(OpError::Quota.into());
        }
        Ok(())
    }

    /// Admits up to `blocks` blocks of one step of fallocate(2), and returns their number.
    pub(in crate::client::fs) fn admit_unwritten(
        &mut self,
        inode: &Inode,
        blocks: u64,
    ) -> Result<u64, Stop> {
        let is_uncountable = u64::from(inode.unwritten_blocks) + blocks > u32::MAX.into();
        if is_uncountable && self.fs.accounts.is_enabled() {
            return Err(OpError::FileTooBig.into());
        }
        self.admit(&accounts(inode), Resource::Blocks, (1, blocks))
    }

    /// Begins the recheck of a write that will not fit, while the write can still restart.
    pub(in crate::client::fs) fn recheck_write(
        &mut self,
        (ino, inode): (Ino, &Inode),
        from: u64,
        end: u64,
    ) -> Result<(), Stop> {
        let has_begun = self.task.progress > 0 || self.task.transfer_state != TransferState::Idle;
        if has_begun || from >= end || self.task.quota.recheck != Recheck::None {
            return Ok(());
        }
        let blocks = from / BLOCK..end.div_ceil(BLOCK);
        if let Some(left) = self.left(&accounts(inode), Resource::Blocks)?
            && left < blocks.end - blocks.start
            && left < self.growth(ino, inode, blocks, u64::MAX)?.0
        {
            self.recheck(true)?;
        }
        Ok(())
    }

    /// Admits a write of the bytes `from..end`. Returns `None` if no limit applies, and otherwise
    /// the offset up to which it may write now.
    pub(in crate::client::fs) fn admit_write(
        &mut self,
        ino: Ino,
        from: u64,
        end: u64,
    ) -> Result<Option<u64>, Stop> {
        self.fs.release_hold(self.task);
        if !self.fs.accounts.is_enabled() {
            return Ok(None);
        }
        let inode = self.file(ino)?;
        let owners = accounts(&inode);
        if self.left(&owners, Resource::Blocks)?.is_none() {
            return Ok(None);
        }
        let blocks = from / BLOCK..end.div_ceil(BLOCK);
        let (needed, _) = self.growth(ino, &inode, blocks.clone(), u64::MAX)?;
        if needed == 0 {
            return Ok(Some(end));
        }
        let admitted = match self.admit(&owners, Resource::Blocks, (1, needed)) {
            // The write may still begin with blocks that the file has.
            Err(Stop::Fail(OpError::Quota)) => 0,
            result => result?,
        };
        let (_, reached) = self.growth(ino, &inode, blocks, admitted)?;
        match end.min(reached * BLOCK) {
            end if end > from => Ok(Some(end)),
            _ => Err(OpError::Quota.into()),
        }
    }

    /// By how much a write of these blocks raises a file's charge, up to `budget`, and the first
    /// block that it does not reach with that.
    fn growth(
        &mut self,
        ino: Ino,
        inode: &Inode,
        blocks: core::ops::Range<u64>,
        budget: u64,
    ) -> Result<(u64, u64), Stop> {
        let (mut at, mut growth) = (blocks.start, 0);
        let mut charged_unwritten = u64::from(inode.unwritten_blocks);
        while at < blocks.end {
            let (to, mapping) = match self.extent(ino, FileBlock(at))? {
                Some(extent) if extent.first().0 <= at => (extent.last.0 + 1, Some(extent.mapping)),
                Some(extent) => (extent.first().0, None),
                None => (blocks.end, None),
            };
            let len = to.min(blocks.end) - at;
            let charged = match mapping {
                None => 0,
                Some(Mapping::Reserved(..)) => {
                    let charged = len.min(charged_unwritten);
                    charged_unwritten -= charged;
                    charged
                }
                Some(Mapping::Data(_) | Mapping::Offline | Mapping::OfflineReserved(_)) => len,
            };
            let added = (len - charged).min(budget - growth);
            (at, growth) = (at + charged + added, growth + added);
            if charged + added < len {
                break;
            }
        }
        Ok((growth, at))
    }

    /// Holds the blocks by which the admitted transfer of these ranges will raise a file's charge.
    pub(in crate::client::fs) fn hold_blocks(
        &mut self,
        ino: Ino,
        ranges: &[IoRange],
    ) -> Result<(), Stop> {
        let inode = self.file(ino)?;
        let unwritten = ranges.iter().filter(|range| matches!(range.place, Place::Unwritten(_)));
        let blocks = |it: &IoRange| (it.at + u64::from(it.len)).div_ceil(BLOCK) - it.at / BLOCK;
        let blocks =
            unwritten.map(blocks).sum::<u64>().saturating_sub(inode.unwritten_blocks.into());
        if blocks > 0 {
            let owners = accounts(&inode);
            self.fs.accounts.hold(&owners, blocks);
            self.task.quota.hold = Some((owners, blocks));
        }
        Ok(())
    }

    /// The volume's figures, with the limits of the inode's project in place of its size.
    pub(in crate::client::fs) fn statfs(&mut self, ino: Ino) -> Result<Reply, Stop> {
        match self.project_figures(ino) {
            Ok(figures) => Ok(Reply::Statfs(figures)),
            Err(Stop::Fail(_)) => Ok(Reply::Statfs(self.cx.volume)),
            Err(stop) => Err(stop),
        }
    }

    fn project_figures(&mut self, ino: Ino) -> Result<Statfs, Stop> {
        let mut figures = self.cx.volume;
        if !self.fs.accounts.is_enabled() {
            return Ok(figures);
        }
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let project = Account::project(self.inode(ino)?.project);
        if project.id == 0 {
            return Ok(figures);
        }
        self.recheck(false)?;
        self.view(&[project])?;
        let entry = self.fs.accounts.entry(project);
        let limited = |resource| entry.limit(resource).zip(entry.left(resource));
        if let Some((limit, left)) = limited(Resource::Blocks) {
            (figures.blocks, figures.blocks_free) = (limit, left);
            figures.blocks_available = figures.blocks_available.min(left);
        }
        if let Some((limit, left)) = limited(Resource::Inodes) {
            (figures.inodes, figures.inodes_free) = (limit, left);
        }
        Ok(figures)
    }
}
