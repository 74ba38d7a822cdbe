//! The caller of a request, and the questions that the core asks the platform about it.

use crate::lock::client::epochs::Epoch;
use heapless::Vec;

/// Most questions that are asked for one request. Any further one counts as
/// [`Unknown`](Verdict::Unknown).
pub const QUESTIONS_MAX: usize = 12;

/// The credentials of a request that count for files (`fsuid`, `fsgid`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The calling thread, or 0 if the platform cannot identify it.
    pub pid: u32,
    /// The platform's answers so far.
    pub verdicts: Verdicts,
    /// A kernel has checked the call, against the inodes that it saw.
    pub checked: bool,
    /// The caller may see owners through an ID map that only the kernel knows, so `uid` and `gid`
    /// cannot be compared with those of an inode.
    pub mapped: bool,
    /// An agent has named the inode by its number. The call also reaches an unlinked inode that
    /// this mount does not use, as long as that exists. It must not begin a use of it.
    pub by_number: bool,
    /// The kernel has not said whether the caller may keep set-ID bits. If the file has any, the
    /// core asks for [`Capability::Fsetid`] before it clears them.
    pub may_keep_setid: bool,
    /// Whether the kernel has checked the file's current mode and owner.
    pub check: KernelCheck,
    /// It is the kernel's NFS server. That acknowledges a change of metadata as durable, and passes
    /// [`Stale`](super::OpError::Stale) on to its client.
    pub is_nfs_server: bool,
    /// What a write requires of its file.
    pub write_if: WriteCondition,
}

/// What a write requires of its file, under the lock and before it has any effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WriteCondition {
    /// Nothing.
    #[default]
    Always,
    /// It has this size. Otherwise [`NotAtEnd`](super::OpError::NotAtEnd).
    SizeIs(u64),
    /// No other client has changed its data since this [grant](super::ReplyTtl::grant). Otherwise,
    /// or if that is unknown, [`Io`](super::OpError::Io).
    UnchangedSince(Epoch),
}

/// The age of the mode and the owner by which a kernel has checked access to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelCheck {
    /// They are current, so its check stands.
    Current,
    /// They may be old, because the kernel may have discarded the new ones.
    Doubtful,
    /// They are old, and the kernel can take no new ones now.
    Outdated,
}

impl Caller {
    /// A caller that the core alone checks.
    #[must_use]
    pub const fn new(uid: u32, gid: u32, pid: u32) -> Caller {
        Caller {
            uid,
            gid,
            pid,
            verdicts: Verdicts(Vec::new()),
            checked: false,
            mapped: false,
            by_number: false,
            may_keep_setid: false,
            check: KernelCheck::Current,
            is_nfs_server: false,
            write_if: WriteCondition::Always,
        }
    }

    /// A caller that a kernel has checked.
    #[must_use]
    pub const fn checked(uid: u32, gid: u32, pid: u32) -> Caller {
        Caller {
            uid,
            gid,
            pid,
            verdicts: Verdicts(Vec::new()),
            checked: true,
            mapped: false,
            by_number: false,
            may_keep_setid: false,
            check: KernelCheck::Current,
            is_nfs_server: false,
            write_if: WriteCondition::Always,
        }
    }

    /// The answer to a question; [`None`] while the platform must be asked.
    #[must_use]
    pub fn verdict(&self, question: Question) -> Option<Verdict> {
        if question == Question::Member(self.gid) {
            return Some(Verdict::Yes);
        }
        let known = self.verdicts.0.iter().find(|(asked, _)| *asked == question);
        known.map(|(_, verdict)| *verdict).or(self.verdicts.0.is_full().then_some(Verdict::Unknown))
    }
}

/// A Linux capability, with its number in `linux/capability.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// `CAP_CHOWN`.
    Chown = 0,
    /// `CAP_DAC_OVERRIDE`.
    DacOverride = 1,
    /// `CAP_DAC_READ_SEARCH`.
    DacReadSearch = 2,
    /// `CAP_FOWNER`.
    Fowner = 3,
    /// `CAP_FSETID`.
    Fsetid = 4,
    /// `CAP_LINUX_IMMUTABLE`.
    LinuxImmutable = 9,
    /// `CAP_SYS_ADMIN`.
    SysAdmin = 21,
    /// `CAP_SYS_RESOURCE`.
    SysResource = 24,
}

/// A fact that a permission check depends on and that a request does not carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// Whether this is one of the caller's supplementary groups.
    Member(u32),
    /// Whether the caller has the capability in the mount's own user namespace.
    Capable(Capability),
    /// Whether the caller has the capability in a user namespace that maps this user and this
    /// group, the owners of an inode.
    CapableOver(Capability, u32, u32),
    /// Whether the host's `fs.protected_regular` is at least this.
    ProtectedRegular(u8),
    /// Whether the caller is the host's administrator, and not a container's root or an NFS client.
    Administrator,
}

/// A truth value that may be unknown. `min` is conjunction and `max` is disjunction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// False.
    No,
    /// The platform cannot see the caller's credentials.
    Unknown,
    /// True.
    Yes,
}

impl From<bool> for Verdict {
    fn from(holds: bool) -> Verdict {
        if holds { Verdict::Yes } else { Verdict::No }
    }
}

impl core::ops::Not for Verdict {
    type Output = Verdict;

    fn not(self) -> Verdict {
        match self {
            Verdict::No => Verdict::Yes,
            Verdict::Unknown => Verdict::Unknown,
            Verdict::Yes => Verdict::No,
        }
    }
}

/// The answers given for one request. None is ever dropped, so a request that runs again from the
/// top asks each question once and ends.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verdicts(Vec<(Question, Verdict), QUESTIONS_MAX>);

impl Verdicts {
    /// Records the answer to the question that the core has asked.
    pub fn record(&mut self, question: Question, verdict: Verdict) {
        let recorded = self.0.push((question, verdict));
        debug_assert!(recorded.is_ok(), "nothing is asked without room for the answer");
    }

    /// The number of further questions that can be asked.
    #[must_use]
    pub fn room(&self) -> usize {
        QUESTIONS_MAX - self.0.len()
    }
}
