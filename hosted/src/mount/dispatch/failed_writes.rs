//! Detection of the truncation that the kernel sends after a failed write.
//!
//! When an asynchronous write past EOF fails, Linux truncates the file to its cached size. Another
//! host may have extended the file since, and would lose synced data. The request looks like an
//! ftruncate(2) by the writing thread.
//!
//! See `docs/internals/mount/fuse-requests.md`.
//!
//! # Invariants
//!
//! * A real ftruncate(2) is executed.
//! * A failed write never truncates a file. It has not changed the size, so there is nothing to
//!   undo.

use crate::fuse::is_truncating;
use crate::mount::continuity::Record;
use crate::sync::locked;
use outrider_core::client::op::{Handle, Op, SetAttr, WriteAt};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

/// The handles and threads that have had a write fail. A later write does not clear the record: it
/// may be another part of the same call.
#[derive(Debug, Default)]
pub(super) struct FailedWrites(Mutex<BTreeSet<(Handle, u32)>>);

impl FailedWrites {
    fn threads(&self) -> MutexGuard<'_, BTreeSet<(Handle, u32)>> {
        locked(&self.0)
    }

    /// Records a failed write, before its reply is sent.
    pub(super) fn add(&self, handle: Handle, pid: u32) {
        self.threads().insert((handle, pid));
    }

    pub(super) fn save(&self, records: &mut Vec<Record>) {
        let record = |&(handle, thread): &_| Record::FailedWrite { handle, thread };
        records.extend(self.threads().iter().map(record));
    }

    /// Whether an incoming request is the kernel's truncation after a failed write. Must see every
    /// request, so that a release drops the handle's records.
    pub(super) fn is_rollback(&self, pid: u32, op: &Op) -> bool {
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

/// The handle of a write. `None` for other requests, and for write-back of a mapping.
pub(super) fn write_handle(op: &Op) -> Option<Handle> {
    match op {
        Op::Write { handle, at: WriteAt::Offset(_) | WriteAt::End, .. } => Some(*handle),
        _ => None,
    }
}

/// Whether a SETATTR sets the size, and nothing else but `clear_setid`.
fn is_size_only(set: &SetAttr) -> bool {
    let SetAttr { size, clear_setid, .. } = *set;
    size.is_some() && *set == SetAttr { size, clear_setid, ..SetAttr::default() }
}

#[cfg(test)]
mod tests {
    use super::{FailedWrites, Handle, Op, SetAttr, WriteAt};
    use outrider_core::format::Ino;

    #[test]
    fn rollback_is_detected_after_intervening_writes() {
        let (failed, ino, handle) = (FailedWrites::default(), Ino(2), Handle(3));
        let at = WriteAt::Offset(0);
        let part = Op::Write { ino, handle, at, len: 1, clear_setid: false, sync: None };
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        let truncate = Op::Setattr { ino, handle: Some(handle), set };
        failed.add(handle, 0);
        failed.add(handle, 1);
        assert_eq!(
            [&part, &truncate, &truncate].map(|op| failed.is_rollback(0, op)),
            [false, true, false]
        );
    }
}
