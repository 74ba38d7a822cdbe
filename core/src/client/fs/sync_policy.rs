//! Changes of metadata that are durable before their reply, as with `dirsync`.
//!
//! # Invariants
//!
//! * A request that the policy covers succeeds only when its changes are [synced](super::Synced).
//!   For the kernel's NFS server, the policy is always [`SyncPolicy::Metadata`].
//! * It keeps its locks meanwhile, so no other client has changed what its reply describes.

use super::{Fs, OpAttempt, Stop, Task, Wait};
use crate::client::op::{Op, Reply};
use crate::mutant;

/// The changes that a mount syncs without being asked. Each value includes those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncPolicy {
    /// No change.
    #[default]
    None,
    /// The changes of directories.
    Directories,
    /// Also those of attributes, extended attributes and sizes, clones and fallocate(2).
    /// Not writes.
    Metadata,
}

impl SyncPolicy {
    fn covers(self, op: &Op) -> bool {
        match op {
            _ if self == SyncPolicy::None => false,
            Op::Setattr { .. }
            | Op::Setxattr { .. }
            | Op::Removexattr { .. }
            | Op::Clone(_)
            | Op::Fallocate { .. } => self == SyncPolicy::Metadata,
            Op::Open { how, .. } => self == SyncPolicy::Metadata && how.truncate,
            _ => op.changed_dirs()[0].is_some(),
        }
    }
}

/// A reply that waits for a sync.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeldReply {
    reply: Reply,
    /// The edit count that must become durable.
    edits: u64,
}

impl Fs<'_> {
    /// Takes back the handle and the lookup of a reply that will not be sent.
    pub(super) fn drop_held_reply(&mut self, task: &mut Task) {
        let Some(HeldReply { reply, .. }) = task.held_reply.take() else { return };
        if let Reply::Opened(handle) | Reply::Created(_, handle) = reply {
            self.table.close(handle);
        }
        if let Reply::Entry(attr) | Reply::Created(attr, _) = reply {
            self.table.forget(attr.ino, 1);
        }
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Executes a request, and waits for a sync if the policy asks for that.
    pub(super) fn execute_and_sync(&mut self, op: &Op) -> Result<Reply, Stop> {
        let is_nfs_server = self.caller.is_nfs_server;
        mutant!(NfsServerAnsweredBeforeSync => let is_nfs_server = false);
        let policy = if is_nfs_server { SyncPolicy::Metadata } else { self.cx.sync_policy };

        let held = match self.task.held_reply.take() {
            Some(held) => held,
            None if !policy.covers(op) => return self.execute(op),
            None => HeldReply { reply: self.execute(op)?, edits: self.cx.items.edits() },
        };
        mutant!(ReplyBeforeDirsync => return Ok(held.reply));
        if !self.task.changed || self.edits_synced() >= held.edits {
            return Ok(held.reply);
        }
        self.task.held_reply = Some(held);
        Err(Wait::Synced { data_only: false }.into())
    }
}
