//! Writes that have failed, and truncations that nobody asks for because of them.
//!
//! When an asynchronous write behind the end of a file fails, Linux cuts the file back to the size
//! that it knows, which another host may have changed since: what was written and synced there
//! would be gone. What arrives here looks like an ftruncate(2) by the same thread.
//!
//! # Invariants
//!
//! * What a thread asks for by ftruncate(2) is done.
//! * A file is never cut because a write failed: a write that fails has changed no size.
//!
//! What this module deliberately doesn't know: why a write failed.

use crate::fuse::is_truncating;
use outrider_core::client::op::{Handle, Op, SetAttr, WriteAt};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The threads of which a write through a handle has failed. One that follows clears nobody: it
/// may be another part of the same.
#[derive(Debug, Default)]
pub(in crate::mount) struct FailedWrites(Mutex<BTreeSet<(Handle, u32)>>);

impl FailedWrites {
    fn threads(&self) -> MutexGuard<'_, BTreeSet<(Handle, u32)>> {
        // A thread that panicked here holds no half-made state: each change is one insertion or
        // removal.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A write of this thread has failed, which it has not heard yet.
    pub(in crate::mount) fn add(&self, handle: Handle, pid: u32) {
        self.threads().insert((handle, pid));
    }

    /// Whether a request that comes is a truncation that nobody asks for.
    pub(in crate::mount) fn explain(&self, pid: u32, op: &Op) -> bool {
        match op {
            Op::Setattr { handle: Some(handle), set, .. } if is_size_only(set) => {
                self.threads().remove(&(*handle, pid)) && !is_truncating(pid)
            }
            Op::Release { handle, .. } => {
                self.threads().retain(|(failed, _)| failed != handle);
                false
            }
            _ => false,
        }
    }
}

/// The open file that is written to, unless the kernel writes what it kept of a mapping.
pub(in crate::mount) fn written_through(op: &Op) -> Option<Handle> {
    match op {
        Op::Write { handle, at: WriteAt::Offset(_) | WriteAt::End, .. } => Some(*handle),
        _ => None,
    }
}

fn is_size_only(set: &SetAttr) -> bool {
    let SetAttr { size, clear_setid, .. } = *set;
    size.is_some() && *set == SetAttr { size, clear_setid, ..SetAttr::default() }
}

#[cfg(test)]
mod tests {
    use super::{FailedWrites, Handle, Op, SetAttr, WriteAt};
    use outrider_core::format::Ino;

    #[test]
    fn a_file_is_not_cut_whatever_comes_between_the_failure_and_that() {
        let (failed, ino, handle) = (FailedWrites::default(), Ino(2), Handle(3));
        let at = WriteAt::Offset(0);
        let part = Op::Write { ino, handle, at, len: 1, clear_setid: false, sync: false };
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        let cut = Op::Setattr { ino, handle: Some(handle), set };
        failed.add(handle, 0);
        failed.add(handle, 1);
        assert_eq!([&part, &cut, &cut].map(|op| failed.explain(0, op)), [false, true, false]);
    }
}
