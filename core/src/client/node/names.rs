//! The names of operations and of their waits, for the debug log and for reports.

use super::slots::{Park, Stage};
use crate::client::op::Op;
use crate::format::Ino;

/// What an operation in this stage waits for, if anything but its turn.
pub(super) fn awaited_name(stage: Stage, has_lease: bool) -> Option<&'static str> {
    Some(match stage {
        Stage::Ready | Stage::Answering if !has_lease => "lease",
        Stage::Free | Stage::Ready | Stage::Answering => return None,
        Stage::Transferring => "data-io",
        Stage::CheckingAccess => "permission-check",
        Stage::Parked(park) => park_name(&park),
    })
}

fn park_name(park: &Park) -> &'static str {
    match park {
        Park::Fill { .. } | Park::Reading | Park::BadData => "metadata-read",
        Park::Durable | Park::Committed { .. } => "transaction",
        Park::Synced { .. } => "sync",
        Park::Batch => "transaction-snapshot",
        Park::Lock => "lock",
        Park::Declared => "declaration",
        Park::Snapshots => "snapshots",
        Park::Fence => "fence",
        Park::Relocation => "relocation",
        Park::Copy => "data-io",
        Park::Invalidation(_) => "kernel-invalidation",
        Park::Closing(_) => "file-lock-release",
        Park::Busy => "other-request",
        Park::Inos => "inode-numbers",
        Park::Blocks | Park::Space { .. } => "space",
        Park::Statfs | Park::Unshare | Park::Feed { .. } => "server",
        Park::Frozen => "thaw",
        Park::Account => "quota",
        Park::Waiters | Park::Watch { .. } => "waiter-query",
        Park::Until(_) => "retry-timer",
    }
}

impl Op {
    /// The inode or directory that it works on, for messages.
    #[must_use]
    pub fn subject(&self) -> Option<Ino> {
        describe_op(self).1
    }
}

/// The operation's name, and the inode or directory that it works on.
pub(super) fn describe_op(op: &Op) -> (&'static str, Option<Ino>) {
    let (name, ino) = match op {
        Op::Lookup { dir, .. } => ("lookup", dir),
        Op::Forget { ino, .. } => ("forget", ino),
        Op::Find { ino, .. } => ("find", ino),
        Op::Getattr { ino, .. } => ("getattr", ino),
        Op::Setattr { ino, .. } => ("setattr", ino),
        Op::UpdateAtime { ino, .. } => ("update-atime", ino),
        Op::Access { ino, .. } => ("access", ino),
        Op::Readlink { ino, .. } => ("readlink", ino),
        Op::Symlink { dir, .. } => ("symlink", dir),
        Op::Mknod { dir, .. } => ("mknod", dir),
        Op::Mkdir { dir, .. } => ("mkdir", dir),
        Op::Create { dir, .. } => ("create", dir),
        Op::Tmpfile { dir, .. } => ("tmpfile", dir),
        Op::Unlink { dir, .. } => ("unlink", dir),
        Op::Rmdir { dir, .. } => ("rmdir", dir),
        Op::Rename { dir, .. } => ("rename", dir),
        Op::Link { ino, .. } => ("link", ino),
        Op::Open { ino, .. } => ("open", ino),
        Op::Release { ino, .. } => ("release", ino),
        Op::Opendir { ino, .. } => ("opendir", ino),
        Op::Readdir { ino, .. } => ("readdir", ino),
        Op::Releasedir { ino, .. } => ("releasedir", ino),
        Op::Read { ino, .. } => ("read", ino),
        Op::ReadPages { ino, .. } => ("read-pages", ino),
        Op::Write { ino, .. } => ("write", ino),
        Op::Flush { ino, .. } => ("flush", ino),
        Op::Fsync { ino, .. } => ("fsync", ino),
        Op::Fallocate { ino, .. } => ("fallocate", ino),
        Op::Lseek { ino, .. } => ("lseek", ino),
        Op::Getxattr { ino, .. } => ("getxattr", ino),
        Op::Setxattr { ino, .. } => ("setxattr", ino),
        Op::Listxattr { ino, .. } => ("listxattr", ino),
        Op::Removexattr { ino, .. } => ("removexattr", ino),
        Op::Statfs { .. } => return ("statfs", None),
        Op::Tags { .. } => return ("tags", None),
        Op::Quota(_) => return ("quota", None),
        Op::Clone(op) => return ("clone", Some(op.ino)),
        Op::Checksums(op) => return ("checksums", Some(op.ino)),
        Op::Archive(op) => return ("archive", Some(op.ino())),
        Op::Query(_) => return ("query", None),
    };
    (name, Some(*ino))
}
