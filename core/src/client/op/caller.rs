//! Who asks, and what is known of his groups.

use heapless::Vec;

/// Most groups that one request can depend on: of the directories and inodes it names, and the new
/// group of a change.
pub const MEMBERS_MAX: usize = 6;

/// Who asks: the credentials that count for files (`fsuid`, `fsgid`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Thread, for the platform to find the other groups by. 0 when the kernel itself asks.
    pub pid: u32,
    /// What is known of the supplementary groups.
    pub groups: Groups,
    /// The platform has checked what the caller may do, but for what only an owner may.
    pub checked: bool,
    /// The platform vouches that the caller may do with what belongs to this user and this group
    /// all that user 0 may.
    pub vouched: Option<(u32, u32)>,
    /// The caller may see owners through a map that only the platform knows, which has therefore
    /// checked what only an owner may, too.
    pub mapped: bool,
}

impl Caller {
    /// A caller whom nobody has checked, and of whose other groups nothing is known yet.
    #[must_use]
    pub const fn new(uid: u32, gid: u32, pid: u32) -> Caller {
        Caller {
            uid,
            gid,
            pid,
            groups: Groups { known: Vec::new() },
            checked: false,
            vouched: None,
            mapped: false,
        }
    }

    /// The same of a caller whom the platform has checked.
    #[must_use]
    pub const fn checked(uid: u32, gid: u32, pid: u32) -> Caller {
        Caller {
            uid,
            gid,
            pid,
            groups: Groups { known: Vec::new() },
            checked: true,
            vouched: None,
            mapped: false,
        }
    }

    /// Whether the group is one of the caller's; [`None`] while that must be asked.
    #[must_use]
    pub fn is_member(&self, gid: u32) -> Option<bool> {
        if self.gid == gid { Some(true) } else { self.groups.contain(gid) }
    }
}

/// What is known of a caller's supplementary groups.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Groups {
    known: Vec<(u32, bool), MEMBERS_MAX>,
}

impl Groups {
    /// Whether the caller is in this group, if that was told.
    #[must_use]
    pub fn contain(&self, gid: u32) -> Option<bool> {
        self.known.iter().find(|(known, _)| *known == gid).map(|(_, member)| *member)
    }

    /// Takes note of an answer. The oldest is dropped for it when there are too many, which takes
    /// an inode whose group changes while the request waits; the core then asks again.
    pub fn tell(&mut self, gid: u32, member: bool) {
        self.known.retain(|(known, _)| *known != gid);
        if self.known.is_full() {
            self.known.remove(0);
        }
        let told = self.known.push((gid, member));
        debug_assert!(told.is_ok());
    }
}
