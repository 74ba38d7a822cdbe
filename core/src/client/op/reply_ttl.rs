//! What of an answer may be believed without asking again.

use super::Attr;
use crate::format::item::{FileKind, Inode};
use crate::lock::client::epochs::Epoch;
use crate::lock::client::kernel_cache::BRIEF;
use core::time::Duration;

/// Set-user-ID and set-group-ID.
const SET_ID: u16 = 0o6000;

/// How long an answer holds, for somebody who forgets it when he is told to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Valid {
    /// What name leads to which inode, or that there is none.
    pub names: Duration,
    /// Attributes. Of one inode it is [`of`](Self::of) that counts.
    pub attributes: Duration,
    /// How many recalls there were when it was made: see
    /// [`Recall::number`](crate::lock::client::kernel_cache::Recall). None if it was made under no
    /// lock.
    pub recalled: Option<u64>,
    /// Identifies the grant of the lock under which the attributes of a single inode were read.
    pub grant: Epoch,
    /// The operation did not wait for a lock.
    pub is_prompt: bool,
    /// The file that it has opened or read.
    pub seen: Option<Seen>,
}

/// What a file was like when an answer was made that has no attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Bytes.
    pub size: u64,
    /// It had the immutable flag.
    pub immutable: bool,
}

impl From<&Inode> for Seen {
    fn from(inode: &Inode) -> Seen {
        Seen { size: inode.size, immutable: inode.protection.immutable }
    }
}

impl Valid {
    /// How long these attributes hold. A write takes set-user-ID from a file, of which the writer's
    /// kernel doesn't hear: it would run the file with the rights of old. So they hold as short as
    /// can be said.
    #[must_use]
    pub fn of(&self, attr: &Attr) -> Duration {
        let loses = attr.kind == FileKind::Regular && attr.permissions & SET_ID != 0;
        if loses { self.attributes.min(BRIEF) } else { self.attributes }
    }

    /// The same for who hears it when there were so many recalls: nothing, if one came between.
    #[must_use]
    pub fn heard_at(self, recalled: u64) -> Valid {
        match self.recalled {
            Some(before) if before < recalled => {
                let (names, attributes) = (Duration::ZERO, Duration::ZERO);
                Valid { names, attributes, recalled: Some(recalled), ..self }
            }
            Some(_) | None => self,
        }
    }
}
