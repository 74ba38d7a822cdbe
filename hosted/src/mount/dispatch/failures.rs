//! The kernel's caches after a call that was to change a file's bytes has failed.
//!
//! The kernel takes a failed call to have had no effect. But the client may have changed a part of
//! the bytes, and with them the mtime, before it ran out of space or met a bad block. This host
//! would then keep showing the old file, while other hosts show the new one.
//!
//! # Invariants
//!
//! * The file's attributes are invalidated before the error is sent.
//! * So are its pages after a zeroing or a punch. Those of a write or a clone are dropped by the
//!   file's queue, whatever the result.
//! * The pages of a truncation are dropped after the reply, because the kernel writes none back
//!   before it. A read cannot use them meanwhile: it first gets the new size.

use super::pending::Changed;
use super::{ClientHandle, Dispatcher};
use crate::mount::buffers::PoolBuf;
use crate::sync::locked;
use outrider_core::client::op::{FallocateMode, Op, OpBuffer, OpError, ReplyTtl, RequestId};
use outrider_core::format::Ino;
use outrider_core::mutant;

/// What the kernel may still cache of a file, although a failed request has changed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stale {
    Attributes(Ino),
    /// Also its pages.
    Pages(Ino),
    /// Also its size, and the pages past the new one.
    Size(Ino),
}

impl Stale {
    fn after(op: &Op, error: OpError) -> Option<Stale> {
        use FallocateMode::{Allocate, AllocateKeepSize, PunchHole, Zero, ZeroKeepSize};
        mutant!(FailedCallKeepsKernelCaches => return None);
        match *op {
            // The client gives this error only to a request that has had no effect.
            _ if error == OpError::Interrupted => None,
            Op::Write { ino, .. } => Some(Stale::Attributes(ino)),
            Op::Fallocate { ino, mode, .. } => Some(match mode {
                Allocate | AllocateKeepSize => Stale::Attributes(ino),
                PunchHole | Zero | ZeroKeepSize => Stale::Pages(ino),
            }),
            Op::Setattr { ino, ref set, .. } if set.size.is_some() => Some(Stale::Size(ino)),
            Op::Open { ino, how } if how.truncate => Some(Stale::Size(ino)),
            _ => None,
        }
    }
}

impl<H: ClientHandle> Dispatcher<H> {
    /// Completes a request that has failed in the client.
    pub(super) fn complete_failed(
        &self,
        id: RequestId,
        error: OpError,
        op_buffer: Option<OpBuffer<PoolBuf>>,
        ttl: ReplyTtl,
    ) {
        let mut all = locked(&self.pending);
        let mut stale = None;
        if let Some(pending) = all.get_mut(&id) {
            stale = pending.repeat.as_ref().and_then(|repeat| Stale::after(&repeat.op, error));
            if let Some(Stale::Pages(ino)) = stale {
                pending.changed = Changed::contents(ino);
            }
        }
        drop(all);

        if let Some(Stale::Attributes(ino) | Stale::Size(ino)) = stale {
            self.invalidate_attributes(ino);
        }
        self.complete(id, Err(error), op_buffer, ttl);
        if let Some(Stale::Size(ino)) = stale {
            self.after_invalidating(Changed::contents(ino), |_| ());
        }
    }

    /// Invalidates the kernel's attributes of a file. Does not block.
    pub(super) fn invalidate_attributes(&self, ino: Ino) {
        if let Some(kernel) = self.kernel.get() {
            self.coherence.invalidate_attributes(kernel, ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FallocateMode, Ino, Op, OpError, Stale};
    use outrider_core::client::op::{Handle, SetAttr};

    const INO: Ino = Ino(2);

    fn punch() -> Op {
        let mode = FallocateMode::PunchHole;
        Op::Fallocate { ino: INO, handle: Handle(3), at: 0, len: 1, mode }
    }

    #[test]
    fn only_failed_changes_of_bytes_leave_stale_caches() {
        let set = |size| Op::Setattr {
            ino: INO,
            handle: None,
            set: SetAttr { size, ..SetAttr::default() },
        };

        assert_eq!(Stale::after(&punch(), OpError::NoSpace), Some(Stale::Pages(INO)));
        assert_eq!(Stale::after(&set(Some(0)), OpError::Io), Some(Stale::Size(INO)));
        assert_eq!(Stale::after(&punch(), OpError::Interrupted), None);
        assert_eq!(Stale::after(&set(None), OpError::Io), None);
    }

    #[cfg(debug_assertions)]
    #[test]
    fn failed_punch_that_keeps_pages_is_caught() {
        use outrider_core::mutant::{Mutant, activate};
        activate(Some(Mutant::FailedCallKeepsKernelCaches));
        assert_ne!(Stale::after(&punch(), OpError::NoSpace), Some(Stale::Pages(INO)));
    }
}
