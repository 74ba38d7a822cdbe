//! Permission checks that the core repeats for requests that name a directory entry.
//!
//! A kernel checks the inodes that it saw, and then sends only names. On one host the directory's
//! inode lock keeps that check true. Another host can meanwhile create or replace the entry, or
//! change the directory's mode. So the core checks again, under the cluster locks under which it
//! makes the change. `docs/internals/mount/permissions.md` has the table of all requests.
//!
//! # Invariants
//!
//! * A CREATE that finds its name taken opens the file only if the core has proved the caller's
//!   access to it. The kernel takes every CREATE reply for a new file and checks nothing.
//! * An entry leaves a sticky directory, and a directory gets another parent, only if the core has
//!   proved that the caller may do so, or that the kernel checked this same inode in this same
//!   state.
//! * A directory's entries do not change if the core can prove that the caller lacks access to it.
//! * A file is not opened or truncated by path on a check that the platform doubts, if the core can
//!   prove that the caller lacks access to it.
//! * What the core cannot decide fails with [`OpError::Stale`], on which Linux repeats the call
//!   once with fresh lookups.
//!
//! # Proofs that the kernel's check is current
//!
//! The kernel holds a directory's inode lock from its check until the reply. So when one request
//! that changes the directory ends, the check for the next has not begun. There are two proofs:
//!
//! * A [`Barrier`]: the inode's cluster lock has been held here since such a request ended. This is
//!   the usual case, and costs no question to the platform. It does not cover the sticky bit, for
//!   which Linux uses a cached owner without refreshing it.
//! * A [`Sighting`]: the inode has not changed since a moment before the kernel's check. Creating,
//!   moving or removing a name changes the inode that it leads to.

use super::access::{Entry, READ, SEARCH, STICKY, WRITE, open_mask};
use super::{OpAttempt, Stop};
use crate::arena::{Arena, ArenaFull};
use crate::client::acl::AclKind;
use crate::client::op::{Capability, KernelCheck, OpError, OpenHow, Question, Verdict};
use crate::format::item::{FileKind, Inode, Time};
use crate::format::{Ino, Seq};
use crate::lock::client::epochs::Epoch;
use crate::mutant;

/// Barriers and sightings that are kept. Losing one costs a check or a retry, never safety.
const BARRIERS: u32 = 251;
const SIGHTINGS: u32 = 128;

/// Questions that the groups of a long ACL leave for capabilities.
const QUESTIONS_RESERVED: usize = 4;

/// The end of the last request that changed, or tried to change, a directory's entries.
#[derive(Debug, Clone, Copy)]
struct Barrier {
    dir: Ino,
    epoch: Epoch,
}

/// The state of an inode, seen under a name in `dir` before the next call of thread `pid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sighting {
    pid: u32,
    dir: Ino,
    ino: Ino,
    version: (Seq, Time),
    permissions: (u16, u32, u32),
}

/// The evidence of what the kernel has checked.
pub(super) struct Evidence<'m> {
    /// Indexed by a hash of the directory.
    barriers: &'m mut [Option<Barrier>],
    /// A ring; `next` is overwritten next.
    sightings: &'m mut [Option<Sighting>],
    next: usize,
}

impl<'m> Evidence<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Evidence<'m>, ArenaFull> {
        let barriers = arena.slice(BARRIERS, |_| None)?;
        Ok(Evidence { barriers, sightings: arena.slice(SIGHTINGS, |_| None)?, next: 0 })
    }

    /// Records that a request that changes this directory has ended.
    pub(super) fn set_barrier(&mut self, dir: Ino, epoch: Epoch) {
        self.barriers[barrier_index(dir)] = Some(Barrier { dir, epoch });
    }

    fn barrier(&self, dir: Ino) -> Option<Epoch> {
        let barrier = self.barriers[barrier_index(dir)]?;
        (barrier.dir == dir).then_some(barrier.epoch)
    }

    fn add(&mut self, sighting: Sighting) {
        self.sightings[self.next] = Some(sighting);
        self.next = (self.next + 1) % self.sightings.len();
    }
}

fn barrier_index(dir: Ino) -> usize {
    (dir.0 % u64::from(BARRIERS)) as usize
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Checks access to a directory whose entries the request changes. If the caller's credentials
    /// are unknown, the kernel's check of this same inode stands.
    pub(super) fn may_in(&mut self, dir: Ino, parent: &Inode, mask: u8) -> Result<(), Stop> {
        if !self.caller.checked {
            return self.may(parent, mask);
        }
        mutant!(DirectoryLeftToKernel => return Ok(()));
        if self.is_held_since_barrier(dir, dir) {
            return Ok(());
        }
        match self.access_verdict(dir, parent, mask)? {
            Verdict::Yes | Verdict::Unknown => Ok(()),
            Verdict::No => Err(self.denial()),
        }
    }

    /// Checks the sticky bit for an entry that is removed, moved or replaced.
    pub(super) fn check_sticky(&self, parent: &Inode, entry: Entry<'_>) -> Result<(), Stop> {
        let Entry { inode, .. } = entry;
        mutant!(StickyLeftToKernel if self.caller.checked => return Ok(()));
        if parent.permissions & STICKY == 0 {
            return Ok(());
        }
        let verdict = if self.caller.mapped {
            Verdict::Unknown
        } else if [parent.uid, inode.uid].contains(&self.caller.uid) {
            Verdict::Yes
        } else {
            self.capable_over(Capability::Fowner, inode)?
        };
        match verdict {
            Verdict::Yes => Ok(()),
            Verdict::Unknown => self.require_sighting(entry),
            Verdict::No => Err(OpError::NotPermitted.into()),
        }
    }

    /// Checks write access to a directory that gets another parent.
    pub(super) fn may_reparent(&mut self, entry: Entry<'_>) -> Result<(), Stop> {
        let Entry { dir, ino, inode } = entry;
        if !self.caller.checked {
            return self.may(inode, WRITE);
        }
        mutant!(ReparentLeftToKernel => return Ok(()));
        if self.is_held_since_barrier(dir, dir) && self.is_held_since_barrier(dir, ino) {
            return Ok(());
        }
        match self.access_verdict(ino, inode, WRITE)? {
            Verdict::Yes => Ok(()),
            Verdict::Unknown => self.require_sighting(entry),
            Verdict::No => Err(self.denial()),
        }
    }

    /// Checks a CREATE that has found its name taken, as far as the directory matters. The kernel
    /// gets the first chance: it can follow a symlink, open a FIFO and ask a security module.
    pub(super) fn may_open_in(&mut self, parent: &Inode, entry: Entry<'_>) -> Result<(), Stop> {
        let Entry { dir, inode, .. } = entry;
        if self.task.is_first_call {
            return Err(OpError::Stale.into());
        }
        self.may_in(dir, parent, SEARCH)?;
        match inode.kind {
            FileKind::Regular => {}
            FileKind::Directory => return Err(OpError::IsDirectory.into()),
            FileKind::Symlink
            | FileKind::Fifo
            | FileKind::Socket
            | FileKind::CharDevice
            | FileKind::BlockDevice => return Err(OpError::Stale.into()),
        }
        let is_foreign = ![parent.uid, self.caller.uid].contains(&inode.uid);
        let level = match (parent.permissions & 0o002 != 0, parent.permissions & 0o020 != 0) {
            _ if parent.permissions & STICKY == 0 || !is_foreign => return Ok(()),
            (true, _) => 1,
            (false, true) => 2,
            (false, false) => return Ok(()),
        };
        self.require(!self.ask(Question::ProtectedRegular(level))?)
    }

    /// Checks access to the file that a CREATE has found under its name.
    pub(super) fn may_open_found(&mut self, ino: Ino, how: OpenHow) -> Result<(), Stop> {
        mutant!(CreateRetryUnchecked => return Ok(()));
        let inode = self.inode(ino)?;
        let verdict = self.access_verdict(ino, &inode, open_mask(how))?;
        self.require(verdict)
    }

    /// Checks access to a file again, if the kernel may have used an old mode or owner.
    pub(super) fn recheck_file(&mut self, ino: Ino, inode: &Inode, mask: u8) -> Result<(), Stop> {
        if self.caller.check == KernelCheck::Current {
            return Ok(());
        }

        // A repeated call has asked for the attributes again, and the kernel can take them.
        let is_refreshed = self.caller.check == KernelCheck::Doubtful && !self.task.is_first_call;
        match self.access_verdict(ino, inode, mask)? {
            Verdict::Unknown if is_refreshed => Ok(()),
            verdict => self.require(verdict),
        }
    }

    /// Records the result of a lookup by a thread that may be repeating a call.
    pub(super) fn note_lookup(&mut self, entry: Entry<'_>) {
        if self.caller.checked && self.caller.pid != 0 && !self.task.is_first_call {
            self.fs.evidence.add(self.sighting(entry));
        }
    }

    /// Records an entry of a request that ends with this result. The lookups of an unidentified
    /// thread cannot be distinguished from others, but every later call in the directory comes
    /// after this.
    pub(super) fn note_refusal(&mut self, result: Result<(), Stop>, entry: Entry<'_>) {
        if self.caller.pid == 0 && result == Err(OpError::Stale.into()) {
            self.fs.evidence.add(self.sighting(entry));
        }
    }

    fn sighting(&self, Entry { dir, ino, inode }: Entry<'_>) -> Sighting {
        let version = (inode.meta_seq, inode.ctime);
        let permissions = (inode.permissions, inode.uid, inode.gid);
        Sighting { pid: self.caller.pid, dir, ino, version, permissions }
    }

    fn require_sighting(&self, entry: Entry<'_>) -> Result<(), Stop> {
        mutant!(UnknownCallerTrusted => return Ok(()));
        let is_sighted = self.fs.evidence.sightings.contains(&Some(self.sighting(entry)));
        if is_sighted { Ok(()) } else { Err(OpError::Stale.into()) }
    }

    fn is_held_since_barrier(&self, dir: Ino, ino: Ino) -> bool {
        mutant!(BarrierOutlivesLock => return self.fs.evidence.barrier(dir).is_some());
        let is_held = |epoch| self.cx.locks.is_held_since(&self.cx.locks.lock_of(ino), epoch);
        self.fs.evidence.barrier(dir).is_some_and(is_held)
    }

    fn require(&self, access: Verdict) -> Result<(), Stop> {
        match access {
            Verdict::Yes => Ok(()),
            Verdict::Unknown => Err(OpError::Stale.into()),
            Verdict::No => Err(self.denial()),
        }
    }

    /// The error for missing access. The kernel decides while it can still repeat the call: it may
    /// act with other credentials than the thread's, as it does for overlayfs.
    fn denial(&self) -> Stop {
        if self.task.is_first_call { OpError::Stale } else { OpError::AccessDenied }.into()
    }

    /// Whether Linux grants this access, by mode, ACL and capabilities. `mask` has [`SEARCH`] only
    /// for a directory.
    fn access_verdict(&mut self, ino: Ino, inode: &Inode, mask: u8) -> Result<Verdict, Stop> {
        if self.caller.mapped {
            return Ok(Verdict::Unknown);
        }
        let mut verdict = self.dac_verdict(ino, inode, mask)?;
        if verdict != Verdict::Yes {
            verdict = verdict.max(self.capable_over(Capability::DacOverride, inode)?);
        }
        if verdict != Verdict::Yes && [READ, SEARCH].contains(&mask) {
            verdict = verdict.max(self.capable_over(Capability::DacReadSearch, inode)?);
        }
        Ok(verdict)
    }

    fn dac_verdict(&mut self, ino: Ino, inode: &Inode, mask: u8) -> Result<Verdict, Stop> {
        let grants = |shift: u32| (inode.permissions >> shift) as u8 & mask == mask;
        if self.caller.uid == inode.uid {
            return Ok(grants(6).into());
        }
        // Linux ignores the ACL of an inode whose group bits, the ACL's mask, are all clear.
        if inode.permissions & 0o070 != 0
            && let Some((_, acl)) = self.acl(ino, inode, AclKind::Access)?
        {
            return acl.grants(self.caller.uid, inode.gid, mask, |gid| {
                let question = Question::Member(gid);
                match self.caller.verdicts.room() > QUESTIONS_RESERVED {
                    true => self.ask(question),
                    false => Ok(self.caller.verdict(question).unwrap_or(Verdict::Unknown)),
                }
            });
        }
        Ok(match (grants(3), grants(0)) {
            (true, true) => Verdict::Yes,
            (false, false) => Verdict::No,
            (true, false) => self.ask(Question::Member(inode.gid))?,
            (false, true) => !self.ask(Question::Member(inode.gid))?,
        })
    }
}
