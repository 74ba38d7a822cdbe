//! What the reply to one request does to the kernel's attributes of a file.
//!
//! | request | the kernel | under the inode lock |
//! |---|---|---|
//! | GETATTR, LOOKUP | takes the attributes, unless it discards them | no |
//! | SETATTR, LINK | takes them in any case | yes |
//! | CREATE | takes them in any case | no |
//! | a write, an allocation, a copy | raises its size to their end | yes |
//! | an open that truncates | sets its size to 0, twice | the second time |
//! | a page read that is short | lowers its size, unless it would discard attributes | no |
//! | an asynchronous direct read | may discard the attributes that are on their way | no |
//!
//! A thread that has changed the size by attributes then clears the rest of the last page, and
//! drops all pages. It does each of these steps when it next gets a processor.

use super::Tick;
use crate::fuse::{Buffer, Details, OwnCall};
use outrider_core::client::op::{FallocateMode, Handle, Op, Request, RequestId, WriteAt};
use outrider_core::format::Ino;

/// The class of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Kind {
    #[default]
    None,
    /// A GETATTR. A `read` through the page cache names its handle, and so does a seek.
    Getattr {
        handle: Option<Handle>,
    },
    /// The kernel can discard its attributes, and shows them to no program.
    Lookup,
    /// The kernel never discards its attributes. Its call holds the inode lock of this file.
    Change(Option<Ino>),
    Truncation(Ino),
    /// It raises the size. The kernel takes it to begin `at` this offset.
    Write {
        ino: Ino,
        at: u64,
        how: Writing,
    },
    /// A read or a punch of a copy to this file. It raises no size, but prolongs the resize.
    CopyStep(Ino),
    /// An open that truncates.
    Emptying(Ino),
    DirectRead(Ino),
    PageRead {
        ino: Ino,
        handle: Handle,
        at: u64,
        len: u32,
    },
    /// A GETATTR that the mount has caused, for a sync.
    Own(Ino, OwnCall),
    Close(Ino, Handle),
}

/// The way in which a request raises the size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writing {
    Plain,
    /// The mount appends at the file's end, but the kernel adds the count to the size that it had.
    Append,
    /// It is an allocation of this many bytes.
    Allocation(u64),
    /// It is a step of a copy, whose reply follows the last step.
    Copy,
}

impl Kind {
    fn of(op: &Op, details: Details) -> Kind {
        let write = |ino, at, how| Kind::Write { ino, at, how };
        match *op {
            Op::Release { ino, handle } => Kind::Close(ino, handle),
            _ if details.is_ioctl || details.is_internal => Kind::None,

            Op::Getattr { ino } => match (details.own_call, details.file) {
                // The open before a seek or a flush checks the permissions.
                (Some(OwnCall::Seek), None) | (Some(OwnCall::Flush | OwnCall::Parent), _) => {
                    Kind::Lookup
                }
                (Some(own), _) => Kind::Own(ino, own),
                (None, handle) => Kind::Getattr { handle },
            },
            Op::Lookup { .. } | Op::Find { .. } => Kind::Lookup,

            Op::Setattr { ino, ref set, .. } if set.size.is_some() => Kind::Truncation(ino),
            Op::Setattr { ino, .. } | Op::Link { ino, .. } => Kind::Change(Some(ino)),
            Op::Create { .. } => Kind::Change(None),
            Op::Open { ino, how } if how.truncate => Kind::Emptying(ino),

            Op::Clone(clone) => write(clone.ino, clone.to, Writing::Copy),
            Op::Write { ino, at: WriteAt::Offset(at), .. } if details.copies_to.is_some() => {
                write(ino, at, Writing::Copy)
            }
            _ if let Some(target) = details.copies_to => Kind::CopyStep(target),
            Op::Write { ino, at: WriteAt::Offset(at), .. } => write(ino, at, Writing::Plain),
            Op::Write { ino, at: WriteAt::End, .. } => {
                write(ino, details.append_at.unwrap_or(0), Writing::Append)
            }
            Op::Fallocate { ino, at, len, mode, .. } => match mode {
                FallocateMode::Allocate | FallocateMode::Zero => {
                    write(ino, at, Writing::Allocation(len))
                }
                FallocateMode::AllocateKeepSize
                | FallocateMode::PunchHole
                | FallocateMode::ZeroKeepSize => Kind::None,
            },

            Op::Read { ino, .. } => Kind::DirectRead(ino),
            Op::ReadPages { ino, handle, at, len, .. } => Kind::PageRead { ino, handle, at, len },
            _ => Kind::None,
        }
    }

    /// Whether its result must be judged before it is sent.
    pub(super) fn has_effect(self) -> bool {
        !matches!(
            self,
            Kind::None
                | Kind::CopyStep(_)
                | Kind::Emptying(_)
                | Kind::DirectRead(_)
                | Kind::Close(..)
        )
    }

    /// Whether the kernel discards all attributes until its call ends.
    pub(super) fn is_resize(self) -> bool {
        match self {
            Kind::Write { how, .. } => matches!(how, Writing::Allocation(_) | Writing::Copy),
            kind => matches!(kind, Kind::Truncation(_) | Kind::CopyStep(_)),
        }
    }
}

/// The state of one request, from its arrival until its reply.
#[derive(Debug)]
pub(in crate::mount::coherence) struct Call {
    pub(super) id: RequestId,
    pub(super) thread: u32,
    pub(super) kind: Kind,
    pub(super) arrived: Tick,
    /// The file whose record it keeps.
    pub(super) pins: Option<Ino>,
    /// It waits for a sync that reads the attributes after this.
    pub(super) awaits_read: Option<Tick>,
    /// The sync that has held it, by its beginning. No later one does.
    pub(super) held_by: Option<Tick>,
    /// The beginning of the last grace period that it has waited for.
    pub(super) grace: Option<Tick>,
}

impl Default for Call {
    fn default() -> Call {
        Call {
            id: RequestId(0),
            thread: 0,
            kind: Kind::None,
            arrived: Tick(0),
            pins: None,
            awaits_read: None,
            held_by: None,
            grace: None,
        }
    }
}

impl Call {
    pub(super) fn new(
        id: RequestId,
        request: &Request<Buffer>,
        details: Details,
        arrived: Tick,
    ) -> Call {
        let kind = Kind::of(&request.op, details);
        Call { id, thread: request.caller.pid, kind, arrived, ..Call::default() }
    }

    /// Its operation, if it reads pages.
    pub(in crate::mount::coherence) fn page_read(&self, stores: bool) -> Option<Op> {
        let Kind::PageRead { ino, handle, at, len } = self.kind else { return None };
        Some(Op::ReadPages { ino, handle, at, len, stores })
    }
}
