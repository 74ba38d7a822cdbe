//! The truncations and allocations that threads of this host are in, and that replies wait for.
//!
//! From before it sends such a request until it has applied the reply, the kernel discards all
//! other attributes of the file. The request may wait for the lock while another host changes the
//! file, so a call that asks for the attributes meanwhile would go on with those from before that
//! change. Every kernel checks permissions by them, and some report no larger size than theirs.
//!
//! See "Attributes beside a truncation" in `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A record begins with the read of the file's capabilities, which the kernel sends first, or
//!   else with the request itself.
//! * It ends as a record of the [reply barrier](super::barrier) does, when the thread is known to
//!   have left the call.
//! * Replies wait for one record for at most [`REPLY_DELAY_MAX`] in all, because a truncation can
//!   wait for a thaw or for offline data.

use super::barrier::{is_capability, proves_applied};
use outrider_core::client::op::Op;
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::format::Ino;
use outrider_core::lock::client::kernel_cache::REPLY_DELAY_MAX;
use outrider_hal::Instant;
use std::collections::BTreeMap;

/// One call of one thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) thread: u32,
    serial: u64,
}

/// One request of a call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    call: Call,
    is_announcement: bool,
}

/// How far a call has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Progress {
    /// It has only read the capabilities, and may not resize the file at all.
    is_announced: bool,
    /// When the reply to its last request was written.
    answered: Option<Instant>,
}

#[derive(Debug)]
struct Resize {
    ino: Ino,
    serial: u64,
    progress: Progress,
    /// When replies stop waiting for it. The first one that waits sets this.
    deadline: Option<Instant>,
}

impl Resize {
    fn has_ended(&self, now: Instant) -> bool {
        self.progress.answered.is_some_and(|at| at.plus(REPLY_DELAY_MAX) <= now)
    }
}

/// The last resize of each thread, until it is known to have ended.
#[derive(Debug, Default)]
pub(super) struct Resizes {
    threads: BTreeMap<u32, Resize>,
    serials: u64,
}

impl Resizes {
    /// Records a request. Returns it as a step, if its call may resize a file.
    pub(super) fn on_request(&mut self, thread: u32, op: &Op) -> Option<Step> {
        let (ino, is_announced) = match op {
            _ if thread == 0 => return None,
            Op::Getxattr { ino, name } if is_capability(name) => (*ino, true),
            Op::Setattr { ino, set, .. } if set.size.is_some() => (*ino, false),
            Op::Fallocate { ino, .. }
            | Op::Clone(CloneOp { ino, mode: CloneMode::Copy(_), .. }) => (*ino, false),
            _ => {
                if proves_applied(op, false) {
                    self.threads.remove(&thread);
                }
                return None;
            }
        };

        let progress = Progress { is_announced, answered: None };
        let serial = match self.threads.get_mut(&thread) {
            // The call that has read the capabilities goes on to resize the file.
            Some(last) if last.ino == ino && last.progress.is_announced && !is_announced => {
                last.progress = progress;
                last.serial
            }
            Some(_) | None => {
                self.serials += 1;
                let serial = self.serials;
                self.threads.insert(thread, Resize { ino, serial, progress, deadline: None });
                serial
            }
        };
        Some(Step { call: Call { thread, serial }, is_announcement: is_announced })
    }

    /// The reply to a step has been written. The thread may have sent its next request already.
    pub(super) fn on_written(&mut self, now: Instant, Step { call, is_announcement }: Step) {
        if let Some(resize) = self.threads.get_mut(&call.thread)
            && resize.serial == call.serial
            && resize.progress.is_announced == is_announcement
        {
            resize.progress.answered = Some(now);
        }
        self.threads.retain(|_, resize| !resize.has_ended(now));
    }

    /// The calls in which threads other than `except` may resize this file.
    pub(super) fn of(&self, now: Instant, ino: Ino, except: u32) -> impl Iterator<Item = Call> {
        let others = self.threads.iter().filter(move |(thread, _)| **thread != except);
        others
            .filter(move |(_, resize)| resize.ino == ino && !resize.has_ended(now))
            .map(|(thread, resize)| Call { thread: *thread, serial: resize.serial })
    }

    /// The progress of a call, if a reply must still wait for it.
    pub(super) fn awaited(&mut self, now: Instant, call: Call) -> Option<Progress> {
        let resize = self.threads.get_mut(&call.thread)?;
        if resize.serial != call.serial {
            return None;
        }

        let deadline = *resize.deadline.get_or_insert(now.plus(REPLY_DELAY_MAX));
        if now < deadline && !resize.has_ended(now) { Some(resize.progress) } else { None }
    }

    /// The thread was seen outside any request. That ends its call, unless the call has advanced
    /// from `seen` meanwhile.
    pub(super) fn on_left(&mut self, call: Call, seen: Progress) {
        let is_same = |resize: &Resize| resize.serial == call.serial && resize.progress == seen;
        if self.threads.get(&call.thread).is_some_and(is_same) {
            self.threads.remove(&call.thread);
        }
    }
}

impl Progress {
    /// Whether the thread waits for no request of the call.
    pub(super) fn is_answered(self) -> bool {
        self.answered.is_some()
    }
}
