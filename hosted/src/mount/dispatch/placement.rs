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
use nix::libc::SYS_pwritev2;
use outrider_core::client::op::{Op, OpBuffer, Request, RequestId, WriteAt, WriteCondition};
use outrider_core::format::Ino;
use rustix::io::ReadWriteFlags;
use std::time::Duration;

/// The numbers of pwritev2(2) for 32-bit programs on x86-64 and ARM64.
const PWRITEV2_32: [i64; 2] = [379, 393];
const RWF_NOAPPEND: u64 = 0x20;

/// A write that is in doubt.
#[derive(Debug, Clone, Copy)]
struct Doubtful {
    ino: Ino,
    thread: u32,
    /// The offset that the kernel has sent.
    offset: u64,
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

    /// Takes over such a write, which is not at the file's end and has had no effect.
    pub(super) fn place_by_flags(&self, id: RequestId) {
        let doubtful = locked(&self.pending).get_mut(&id).and_then(Doubtful::take);
        let (Some(write), Some(this)) = (doubtful, self.this.upgrade()) else { return };

        self.pool.run(move || {
            let appends = write.flags().and_then(appends_by_flags).unwrap_or(write.appends);
            if !this.coherence.knows_append_offsets(write.ino) {
                let cached = || this.replies.get()?.cached_attributes(write.ino);
                let size =
                    if appends { Some(write.offset) } else { cached().map(|it| it.values.size) };
                this.coherence.complete_append_offsets(write.ino, size);
            }

            if appends == write.appends {
                this.repeat(id);
            } else {
                this.register_again(id, write.offset, appends);
            }
        });
    }

    /// Begins a write anew, as an append or as one at this offset.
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
        let Op::Write { ino, at, .. } = repeat.op else { return None };
        let WriteCondition::SizeIs(offset) = std::mem::take(&mut repeat.caller.write_if) else {
            return None;
        };
        Some(Doubtful { ino, thread: pending.pid, offset, appends: at == WriteAt::End })
    }

    /// The flags, if the thread is in a pwritev2(2) of this file. A file system that is stacked on
    /// this one has the same inode numbers, and passes the flags on.
    fn flags(&self) -> Option<u64> {
        let call = awaited_call(self.thread, Duration::MAX)?;
        let (descriptor, flags) = pwritev2_arguments(&call)?;
        let info = Process::thread(self.thread)?.read(&format!("fdinfo/{descriptor}"));

        // Another thread may have closed the descriptor.
        let number = info.ok().and_then(|info| procfs::inode_number(&info));
        number.is_none_or(|number| number == self.ino.0).then_some(flags)
    }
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
