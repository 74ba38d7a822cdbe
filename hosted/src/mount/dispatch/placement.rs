//! Writes whose flags of pwritev2(2) contradict their descriptor.
//!
//! FUSE passes on a descriptor's `O_APPEND`, but neither `RWF_APPEND` nor `RWF_NOAPPEND`. With the
//! first, the offset is the size that the kernel has cached, so the write would replace what
//! another host has appended. With the second, the data would be appended.
//!
//! Only two kinds of write are in doubt: one at the kernel's size, and an append elsewhere. Even
//! those have only one meaning if their offset is the file's end, so the client first executes them
//! on that condition. If it fails, the mount reads the flags from the caller's system call.
//!
//! # Invariants
//!
//! * A write that is examined keeps its place among the requests for its file, unless its flags
//!   move it. Then it is synchronous, and has no other part in progress.
//! * A write whose call cannot be read goes where its descriptor says. AIO and io_uring are such.

use super::pending::{Pending, RequestKind};
use super::{ClientHandle, Dispatcher};
use crate::fuse::{Buffer, Details, wall_clock};
use crate::sync::locked;
use crate::sys::calls::{SystemCall, awaited_call};
use crate::sys::procfs::{self, Process};
use nix::libc::{SYS_pwrite64, SYS_pwritev, SYS_pwritev2, SYS_write, SYS_writev};
use outrider_core::client::op::{Op, OpBuffer, Request, RequestId, WriteAt, WriteCondition};
use outrider_core::format::Ino;
use rustix::io::ReadWriteFlags;
use std::time::Duration;

/// The numbers of pwritev2(2) for 32-bit programs on x86-64 and ARM64.
const PWRITEV2_32: [i64; 2] = [379, 393];
const RWF_NOAPPEND: u64 = 0x20;
/// Giving the kernel the right size costs about as much as examining this many writes.
const REFRESH_WRITES_MIN: u64 = 32;

/// A write that is in doubt.
#[derive(Debug, Clone, Copy)]
struct Doubtful {
    ino: Ino,
    thread: u32,
    /// The offset that the kernel has sent.
    offset: u64,
    len: u32,
    /// Its descriptor has `O_APPEND`.
    appends: bool,
}

impl<H: ClientHandle> Dispatcher<H> {
    /// Lets a write of the kernel that is in doubt succeed only at the file's end.
    pub(super) fn confine_doubtful_write(&self, request: &mut Request<Buffer>, details: Details) {
        let (ino, offset) = match (&request.op, details.append_at) {
            (&Op::Write { ino, at: WriteAt::Offset(offset), .. }, _)
            | (&Op::Write { ino, at: WriteAt::End, .. }, Some(offset)) => (ino, offset),
            _ => return,
        };
        let has_call =
            !details.is_internal && details.copies_to.is_none() && request.caller.pid != 0;
        if has_call && self.coherence.is_doubtful_write(ino, offset, details) {
            request.caller.write_if = WriteCondition::SizeIs(offset);
        }
    }

    /// Takes over such a write, which has had no effect on its file of this size.
    pub(super) fn place_by_flags(&self, id: RequestId, size: u64) {
        let doubtful = locked(&self.pending).get_mut(&id).and_then(Doubtful::take);
        let (Some(write), Some(this)) = (doubtful, self.this.upgrade()) else { return };

        self.pool.run(move || {
            let call = awaited_call(write.thread, Duration::MAX);
            let flags = call.and_then(|call| write.flags_in(&call));
            let appends = flags.and_then(appends_by_flags).unwrap_or(write.appends);
            this.learn_append_offsets(write, appends, call.is_some_and(|call| is_write(&call)));

            if appends == write.appends {
                this.repeat(id);
            } else {
                this.register_again(id, write.offset, appends);
            }

            // A program that fills a file in order stays at the kernel's size, until that is right.
            let writes_left = size.saturating_sub(write.offset) / u64::from(write.len.max(1));
            if !appends
                && writes_left >= REFRESH_WRITES_MIN
                && let Some(replies) = this.replies.get()
            {
                replies.stat(write.ino);
            }
        });
    }

    /// Spares later writes the doubt, while this one is held.
    fn learn_append_offsets(&self, write: Doubtful, appends: bool, is_synchronous: bool) {
        if is_synchronous {
            self.coherence.narrow_append_offsets(write.ino);
        }
        if !self.coherence.knows_append_offsets(write.ino) {
            let cached = || Some(self.replies.get()?.cached_attributes(write.ino)?.values.size);
            let size = if appends { Some(write.offset) } else { cached() };
            self.coherence.complete_append_offsets(write.ino, size);
        }
    }

    /// Begins a write again, as an append or as one at this offset.
    fn register_again(&self, id: RequestId, offset: u64, appends: bool) {
        let Some(pending) = locked(&self.pending).remove(&id) else { return };
        let Pending { kind, repeat, tracked, timer, .. } = pending;
        let (RequestKind::Write { data: Some(data), .. }, Some(repeat)) = (kind, repeat) else {
            unreachable!("a write that has had no transfer has its data and its copy");
        };
        self.coherence.retract(id, &tracked).into_iter().for_each(|action| self.defer(action));

        let mut op = repeat.op;
        if let Op::Write { at, .. } = &mut op {
            *at = if appends { WriteAt::End } else { WriteAt::Offset(offset) };
        }
        if let Some(replies) = self.replies.get() {
            replies.set_append_at(id, appends.then_some(offset));
        }

        let buffer = Some(OpBuffer { len: data.len(), buf: data });
        let request = Request { caller: repeat.caller, now: wall_clock(), op, buffer };
        self.register_as(id, request, timer, (None, None));
    }
}

impl Doubtful {
    /// Lifts the condition of a write for its next attempt.
    fn take(pending: &mut Pending) -> Option<Doubtful> {
        let repeat = pending.repeat.as_mut()?;
        let Op::Write { ino, at, len, .. } = repeat.op else { return None };
        let WriteCondition::SizeIs(offset) = std::mem::take(&mut repeat.caller.write_if) else {
            return None;
        };
        Some(Doubtful { ino, thread: pending.pid, offset, len, appends: at == WriteAt::End })
    }

    /// The flags, if the thread is in a pwritev2(2) of this file. A file system that is stacked on
    /// this one has the same inode numbers, and passes the flags on.
    fn flags_in(&self, call: &SystemCall) -> Option<u64> {
        let (descriptor, flags) = pwritev2_arguments(call)?;
        let info = Process::thread(self.thread)?.read(&format!("fdinfo/{descriptor}"));

        // Another thread may have closed the descriptor.
        let number = info.ok().and_then(|info| procfs::inode_number(&info));
        number.is_none_or(|number| number == self.ino.0).then_some(flags)
    }
}

fn is_write(call: &SystemCall) -> bool {
    let writes = [SYS_write, SYS_writev, SYS_pwrite64, SYS_pwritev, SYS_pwritev2];
    !call.is_32_bit && writes.contains(&call.number)
}

/// The descriptor and the flags, if it is a call of pwritev2(2).
fn pwritev2_arguments(call: &SystemCall) -> Option<(u64, u64)> {
    let numbers: &[i64] = if call.is_32_bit { &PWRITEV2_32 } else { &[SYS_pwritev2] };
    let [descriptor, .., flags] = call.arguments;
    numbers.contains(&call.number).then_some((descriptor, flags))
}

/// Whether a write with these flags appends, if they decide that.
fn appends_by_flags(flags: u64) -> Option<bool> {
    if flags & u64::from(ReadWriteFlags::APPEND.bits()) != 0 {
        Some(true)
    } else {
        (flags & RWF_NOAPPEND != 0).then_some(false)
    }
}
