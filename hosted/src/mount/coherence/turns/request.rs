//! One request's part in the turns: what its reply does to the kernel's size of a file.
//!
//! The request's [`Kind`] is known when it arrives. Its result then gives a [`Told`]: a size, and
//! the [`Effect`] with which the kernel takes it. See `docs/internals/mount/file-size.md`.

use super::time::Tick;
use crate::fuse::Details;
use outrider_core::client::op::{
    Attr, FallocateMode, Handle, Op, OpError, Reply, ReplyTtl, RequestId, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_core::mutant;
use std::time::Duration;

/// How often attributes are read again. After that they are sent as they are, without a TTL.
const ATTEMPTS_MAX: u32 = 4;

/// A request and its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) id: RequestId,
    pub(super) thread: u32,
    pub(super) user: u32,
    pub(super) arrived: Tick,
}

/// What a request is to the kernel's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    None,
    PageRead {
        ino: Ino,
        handle: Handle,
        at: u64,
        len: u32,
    },
    /// Its reply has attributes. The kernel discards them if it has newer ones, unless the request
    /// `is_change` of them.
    Attributes {
        is_change: bool,
    },
    /// The kernel ignores all other sizes until it has applied the reply.
    Truncation(Ino),
    /// The kernel ignores all other sizes until it has applied the reply, and then raises its size
    /// to this end.
    Allocation {
        ino: Ino,
        end: u64,
    },
    /// An open that truncates.
    Emptying(Ino),
    /// A write or a copy, which the kernel takes to begin at this offset.
    Write {
        ino: Ino,
        at: u64,
    },
}

impl Kind {
    fn of(op: &Op, details: Details) -> Kind {
        match *op {
            _ if details.is_ioctl || details.is_internal => Kind::None,
            Op::ReadPages { ino, handle, at, len, .. } => Kind::PageRead { ino, handle, at, len },
            Op::Setattr { ino, ref set, .. } if set.size.is_some() => Kind::Truncation(ino),
            Op::Setattr { .. } | Op::Link { .. } => Kind::Attributes { is_change: true },
            Op::Getattr { .. } | Op::Lookup { .. } | Op::Find { .. } | Op::Create { .. } => {
                Kind::Attributes { is_change: false }
            }
            Op::Open { ino, how } if how.truncate => Kind::Emptying(ino),
            Op::Fallocate {
                ino,
                at,
                len,
                mode: FallocateMode::Allocate | FallocateMode::Zero,
                ..
            } => Kind::Allocation { ino, end: at.saturating_add(len) },
            Op::Write { ino, at: WriteAt::Offset(at), .. } => Kind::Write { ino, at },
            // The mount appends at the real end, but the kernel adds to the size that it had.
            Op::Write { ino, at: WriteAt::End, .. } => {
                Kind::Write { ino, at: details.append_at.unwrap_or(u64::MAX) }
            }
            Op::Clone(clone) => Kind::Write { ino: clone.ino, at: clone.to },
            _ => Kind::None,
        }
    }
}

/// What happens to the kernel's size and attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// The kernel takes this size, unless it discards the attributes. If that is a change, it then
    /// clears the rest of the last page and drops all pages.
    Attributes,
    /// It takes this size in any case.
    Truncation,
    /// It takes this size if its own is smaller.
    Raise,
    /// It ignores all other sizes until a truncation or an allocation has its reply.
    Resizing,
    /// It takes this size if its own is larger.
    ShortRead,
    /// A page read has failed, and is about to be repeated.
    Refusal,
    /// Its attributes are invalidated.
    Notification,
}

/// A size that a reply tells the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Told {
    pub(super) ino: Ino,
    pub(super) size: u64,
    pub(super) effect: Effect,
    /// The permissions, owner and group that come with it.
    pub(super) access: Option<(u16, u32, u32)>,
}

impl Told {
    fn new(ino: Ino, size: u64, effect: Effect) -> Told {
        Told { ino, size, effect, access: None }
    }

    fn of(attr: &Attr, effect: Effect) -> Option<Told> {
        if attr.kind != FileKind::Regular {
            return None;
        }
        let access = Some((attr.permissions, attr.uid, attr.gid));
        Some(Told { ino: attr.ino, size: attr.size, effect, access })
    }
}

/// The state of one request, from its arrival until its reply.
#[derive(Debug)]
pub(in crate::mount::coherence) struct Turn {
    pub(super) call: Call,
    pub(super) kind: Kind,
    /// What its latest result tells the kernel.
    pub(super) told: Option<Told>,
    /// The file that has a record of it.
    pub(super) recorded_in: Option<Ino>,
    /// When it first had to wait.
    pub(super) waits_since: Option<Tick>,
    /// The results that were not sent.
    pub(super) attempts: u32,
    /// The reply whose attributes may be read again.
    kept: Option<Box<Reply>>,
    is_append: bool,
    /// The end of the file, if it has appended there while the kernel had a larger size.
    pub(super) appends_at: Option<u64>,
    /// It is a GETATTR with which a paged `read` begins.
    pub(super) announces_read: bool,
    /// It is a page read, and the mount cannot lower the kernel's size by attributes.
    pub(super) cannot_ask: bool,
    /// The kernel has a size that was read after it arrived, if the mount could achieve that.
    pub(super) has_caught_up: bool,
    pub(super) may_be_discarded: bool,
    pub(super) finds_restless_file: bool,
    pub(super) forbids_ttl: bool,
    pub(super) is_refused: bool,
}

impl Default for Turn {
    fn default() -> Turn {
        Turn {
            call: Call { id: RequestId(0), thread: 0, user: 0, arrived: Tick(0) },
            kind: Kind::None,
            told: None,
            recorded_in: None,
            waits_since: None,
            attempts: 0,
            kept: None,
            is_append: false,
            appends_at: None,
            announces_read: false,
            cannot_ask: false,
            has_caught_up: false,
            may_be_discarded: false,
            finds_restless_file: false,
            forbids_ttl: false,
            is_refused: false,
        }
    }
}

impl Turn {
    pub(super) fn new(call: Call, op: &Op, details: Details) -> Turn {
        Turn {
            call,
            kind: Kind::of(op, details),
            is_append: details.append_at.is_some(),
            ..Turn::default()
        }
    }

    /// Takes a result of the client. Attributes that were read again replace those of the reply.
    pub(in crate::mount::coherence) fn take_result(
        &mut self,
        result: &mut Result<Reply, OpError>,
        ttl: &mut ReplyTtl,
    ) {
        if let Some(kept) = self.kept.take() {
            *result = Ok(match (*kept, *result) {
                (Reply::Attr(_), Ok(Reply::Attr(attr))) => Reply::Attr(attr),
                (Reply::Entry(_), Ok(Reply::Attr(attr))) => Reply::Entry(attr),
                (Reply::Created(_, handle), Ok(Reply::Attr(attr))) => Reply::Created(attr, handle),
                // The request itself has succeeded, so it must not fail now.
                (kept, _) => {
                    self.attempts = ATTEMPTS_MAX;
                    kept
                }
            });
            ttl.names = Duration::ZERO;
            ttl.attributes = Duration::ZERO;
        }

        self.told = self.told_by(result);
        if let Kind::Write { at, .. } = self.kind
            && let Some(file) = ttl.file_state
        {
            let ends_below_kernel_size = self.is_append && file.size < at;
            self.appends_at = if ends_below_kernel_size { Some(file.size) } else { None };
        }
    }

    fn told_by(&self, result: &Result<Reply, OpError>) -> Option<Told> {
        match (self.kind, result) {
            (
                Kind::Attributes { .. },
                Ok(Reply::Attr(attr) | Reply::Entry(attr) | Reply::Created(attr, _)),
            ) => Told::of(attr, Effect::Attributes),
            (Kind::Truncation(_), Ok(Reply::Attr(attr))) => Told::of(attr, Effect::Truncation),
            (Kind::Emptying(ino), Ok(_)) => Some(Told::new(ino, 0, Effect::Truncation)),
            (Kind::Allocation { ino, end }, Ok(_)) => Some(Told::new(ino, end, Effect::Raise)),
            (Kind::Truncation(ino) | Kind::Allocation { ino, .. }, _) => {
                Some(Told::new(ino, 0, Effect::Raise))
            }
            (Kind::Write { ino, at }, _) => {
                let written = match *result {
                    Ok(Reply::Count(count)) => count.into(),
                    Ok(Reply::Offset(count)) => count,
                    // Earlier parts of the call still raise the size to here.
                    _ => 0,
                };
                Some(Told::new(ino, at.saturating_add(written), Effect::Raise))
            }
            _ => None,
        }
    }

    /// Keeps a reply that is delayed, in case its attributes are read again.
    pub(in crate::mount::coherence) fn keep(&mut self, result: &Result<Reply, OpError>) {
        self.kept = result.ok().map(Box::new);
    }

    /// Whether its result has attributes that may be read again.
    pub(in crate::mount::coherence) fn can_read_again(&self) -> bool {
        mutant!(DelayedAttributesSent => return false);
        self.told.is_some_and(|told| told.effect == Effect::Attributes)
            && self.attempts < ATTEMPTS_MAX
    }

    /// Counts an attempt, and returns the operation that reads the attributes again.
    pub(in crate::mount::coherence) fn read_again(&mut self, ino: Ino) -> Op {
        self.attempts += 1;
        Op::Getattr { ino }
    }

    pub(in crate::mount::coherence) fn is_first_attempt(&self) -> bool {
        self.attempts == 0
    }

    /// Its operation, if it reads pages.
    pub(in crate::mount::coherence) fn page_read(&self) -> Option<Op> {
        let Kind::PageRead { ino, handle, at, len } = self.kind else { return None };
        Some(Op::ReadPages { ino, handle, at, len, stores: false })
    }

    pub(in crate::mount::coherence) fn user(&self) -> u32 {
        self.call.user
    }

    /// Whether the kernel may discard its attributes, because it has waited or was overtaken.
    pub(in crate::mount::coherence) fn may_be_discarded(&self) -> bool {
        self.may_be_discarded
    }

    /// Whether it opens a file whose size has changed under paged descriptors.
    pub(in crate::mount::coherence) fn finds_restless_file(&self) -> bool {
        self.finds_restless_file
    }

    /// Whether its attributes must get no TTL, so that each `read` announces itself.
    pub(in crate::mount::coherence) fn forbids_ttl(&self) -> bool {
        self.forbids_ttl
    }

    /// Whether it is a page read that fails only to make the kernel repeat it.
    pub(in crate::mount::coherence) fn is_refused(&self) -> bool {
        self.is_refused
    }
}
