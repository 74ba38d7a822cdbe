//! The status attributes of a mount's root: their names, formats and counters.

use super::latency::Latency;
use crate::mount::rejoin::RejoinCounters;
use outrider_core::client::fs::SyncPolicy;
use outrider_core::client::node::{Counters, MountState};
use outrider_core::client::op::{Op, OpError, Reply};
use outrider_core::file_locks::{Family, FileLock, Kind};
use outrider_core::format::key::IndexKind;
use outrider_core::format::wire::message::TrafficRecord;
use outrider_core::format::{ClientId, CommitNo, Seq};
use outrider_core::lock::client::View;
use outrider_core::lock::{Mode, Scope};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Counters, as lines of `NAME VALUE`. Root only.
pub const COUNTERS_XATTR: &str = "outrider.counters";
/// Request latencies, as lines of an operation, the sum in nanoseconds, and the count of each
/// [bucket](crate::mount::bucket_bound). Root only.
pub const LATENCIES_XATTR: &str = "outrider.latencies";
/// Prefix of the exports' latencies; the number of lines to skip follows it. Each line is a JSON
/// array of a socket, an operation, the sum in nanoseconds, and the counts. Root only.
pub const EXPORT_LATENCIES_XATTR: &str = "outrider.export_latencies.";
pub use outrider_api::xattr::{PID_XATTR, SPACE_XATTR};

/// 1 for a serverless mount, which has no server; otherwise 0.
pub const SNAPSHOT_XATTR: &str = "outrider.snapshot";
/// 1 if the mount's process rejects all changes; otherwise 0.
pub const READ_ONLY_XATTR: &str = "outrider.read_only";
/// 1 for a mount with `dirsync`, 2 for one with `wsync`; otherwise 0.
pub const SYNC_POLICY_XATTR: &str = "outrider.sync_policy";

/// The volume's identity and commit progress, as lines of `NAME VALUE`. Root only.
pub const STATFS_XATTR: &str = "outrider.statfs";
/// Prefix of the list of cluster locks; the number of locks to skip follows it. Each line has the
/// kind, number, held mode, requested mode, mode left by a revoke, the counts of reading, writing
/// and write-only operations, and the count of waiters. Privileged callers only.
pub const LOCKS_XATTR: &str = "outrider.locks.";
/// Prefix of the list of this host's file locks; the number of locks to skip follows it. Each line
/// has the inode, system call, kind, first byte, last byte (`-` for EOF) and process. Privileged
/// callers only.
pub const FILE_LOCKS_XATTR: &str = "outrider.file_locks.";
/// The kernel's limit for an attribute value.
const BYTES_MAX: usize = 65536;

/// A mount's view of its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeStatus {
    /// The volume's id.
    pub fsid: u64,
    /// The client id, once assigned.
    pub client: Option<ClientId>,
    /// Every change that is not yet durable has a higher sequence number.
    pub stable: Seq,
    /// The newest commit that the mount knows of.
    pub root: CommitNo,
    /// The mount rejects all changes.
    pub read_only: bool,
    /// The changes that are durable before their reply.
    pub sync_policy: SyncPolicy,
    /// The volume's total and free blocks.
    pub space: (u64, u64),
}

impl VolumeStatus {
    /// The text of [`STATFS_XATTR`].
    pub(in crate::mount) fn report(&self) -> String {
        let VolumeStatus { fsid, client, stable, root, read_only: _, sync_policy: _, space: _ } =
            *self;
        let client = client.map_or(0, |client| client.0);
        let (stable, root) = (stable.0, root.0);
        format!("fsid {fsid:016x}\nclient {client}\ncommitted_seq {stable}\nroot_commit {root}\n")
    }
}

/// As many lines as fit into an attribute.
fn join_fitting(lines: impl Iterator<Item = String>) -> String {
    let mut text = String::new();
    for line in lines {
        if text.len() + line.len() > BYTES_MAX {
            break;
        }
        text.push_str(&line);
    }
    text
}

/// The text of [`FILE_LOCKS_XATTR`].
pub(in crate::mount) fn report_file_locks(locks: &[FileLock], skip: usize) -> String {
    join_fitting(locks.iter().skip(skip).map(|lock| {
        let (ino, pid, first) = (lock.file.ino.0, lock.pid, lock.span.first);
        let call = match lock.file.family {
            Family::Flock => "flock",
            Family::Fcntl => "fcntl",
        };
        let kind = match lock.kind {
            Kind::Shared => "shared",
            Kind::Exclusive => "exclusive",
        };
        match lock.span.last {
            // fcntl(2) uses the largest offset to mean EOF.
            last if last >= i64::MAX as u64 => format!("{ino} {call} {kind} {first} - {pid}\n"),
            last => format!("{ino} {call} {kind} {first} {last} {pid}\n"),
        }
    }))
}

/// The text of [`LOCKS_XATTR`].
pub(in crate::mount) fn report_locks(locks: &[View], skip: usize) -> String {
    join_fitting(locks.iter().skip(skip).map(|lock| {
        let (kind, number) = match lock.name.scope() {
            Scope::Group(ino) => ("inodes", ino.0),
            Scope::Inode(ino) => ("inode", ino.0),
            Scope::Index(IndexKind::MetaSeq, number) => ("meta_seq", number),
            Scope::Index(IndexKind::DataSeq, number) => ("data_seq", number),
            Scope::Index(IndexKind::Orphan, number) => ("orphans", number),
            Scope::Index(IndexKind::Marked, number) => ("marks", number),
            Scope::Private(client) => ("private", client.0),
            Scope::Tags => ("tags", 0),
            Scope::Rename => ("rename", 0),
        };
        let (mode, requested) = (mode_name(lock.mode), mode_name(lock.asked));
        let revoke = lock.revoke.map_or("-", mode_name);
        let ([read, write, write_only], waiters) = (lock.users, lock.waiters);
        format!(
            "{kind} {number} {mode} {requested} {revoke} {read} {write} {write_only} {waiters}\n"
        )
    }))
}

const fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Null => "null",
        Mode::Read => "read",
        Mode::Write => "write",
        Mode::WriteOnly => "write-only",
    }
}

/// Operation names, in the order of [`index`]. The last is for file lock requests.
const NAMES: [&str; 35] = [
    "lookup",
    "forget",
    "getattr",
    "setattr",
    "access",
    "readlink",
    "symlink",
    "mknod",
    "mkdir",
    "create",
    "unlink",
    "rmdir",
    "rename",
    "link",
    "open",
    "release",
    "opendir",
    "readdir",
    "releasedir",
    "read",
    "write",
    "flush",
    "fsync",
    "fallocate",
    "lseek",
    "getxattr",
    "setxattr",
    "listxattr",
    "removexattr",
    "statfs",
    "query",
    "find",
    "tmpfile",
    "clone",
    "lock",
];
const READ: usize = 19;
const WRITE: usize = 20;

const fn index(op: &Op) -> usize {
    match op {
        Op::Lookup { .. } => 0,
        Op::Forget { .. } => 1,
        Op::Getattr { .. } => 2,
        Op::Setattr { .. } | Op::UpdateAtime { .. } => 3,
        Op::Access { .. } => 4,
        Op::Readlink { .. } => 5,
        Op::Symlink { .. } => 6,
        Op::Mknod { .. } => 7,
        Op::Mkdir { .. } => 8,
        Op::Create { .. } => 9,
        Op::Unlink { .. } => 10,
        Op::Rmdir { .. } => 11,
        Op::Rename { .. } => 12,
        Op::Link { .. } => 13,
        Op::Open { .. } => 14,
        Op::Release { .. } => 15,
        Op::Opendir { .. } => 16,
        Op::Readdir { .. } => 17,
        Op::Releasedir { .. } => 18,
        Op::Read { .. } | Op::ReadPages { .. } => READ,
        Op::Write { .. } => WRITE,
        Op::Flush { .. } => 21,
        Op::Fsync { .. } => 22,
        Op::Fallocate { .. } => 23,
        Op::Lseek { .. } => 24,
        Op::Getxattr { .. } => 25,
        Op::Setxattr { .. } => 26,
        Op::Listxattr { .. } => 27,
        Op::Removexattr { .. } => 28,
        Op::Statfs { .. } => 29,
        Op::Query(_) | Op::Quota(_) | Op::Tags { .. } | Op::Archive(_) | Op::Checksums(_) => 30,
        Op::Find { .. } => 31,
        Op::Tmpfile { .. } => 32,
        Op::Clone(_) => 33,
    }
}

/// A request's counter index and arrival time.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct RequestTimer {
    index: usize,
    arrived: Instant,
}

/// The numbers of file locks that a mount's programs hold and wait for.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct FileLockCounts {
    pub(in crate::mount) held: usize,
    pub(in crate::mount) awaited: usize,
}

/// Request counters and latencies.
#[derive(Debug)]
pub(in crate::mount) struct RequestStats {
    counts: [AtomicU64; NAMES.len()],
    latencies: [Latency; NAMES.len()],
    transfers: AtomicU64,
    queued: AtomicU64,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
}

impl Default for RequestStats {
    fn default() -> RequestStats {
        RequestStats {
            counts: std::array::from_fn(|_| AtomicU64::default()),
            latencies: std::array::from_fn(|_| Latency::default()),
            transfers: AtomicU64::default(),
            queued: AtomicU64::default(),
            bytes_read: AtomicU64::default(),
            bytes_written: AtomicU64::default(),
        }
    }
}

impl RequestStats {
    /// Counts a request.
    pub(in crate::mount) fn note_request(&self, op: &Op) -> RequestTimer {
        self.note(index(op))
    }

    /// Counts a file lock request.
    pub(in crate::mount) fn note_lock(&self) -> RequestTimer {
        self.note(NAMES.len() - 1)
    }

    fn note(&self, index: usize) -> RequestTimer {
        self.counts[index].fetch_add(1, Ordering::Relaxed);
        RequestTimer { index, arrived: Instant::now() }
    }

    /// Records a request's latency, and the bytes that it has read or written.
    pub(in crate::mount) fn note_reply(
        &self,
        counted: &RequestTimer,
        result: &Result<Reply, OpError>,
    ) {
        self.latencies[counted.index].record(counted.arrived.elapsed());
        let (total, bytes) = match (counted.index, result) {
            (READ, Ok(Reply::Count(bytes))) => (&self.bytes_read, *bytes),
            (WRITE, Ok(Reply::Count(bytes))) => (&self.bytes_written, *bytes),
            _ => return,
        };
        total.fetch_add(bytes.into(), Ordering::Relaxed);
    }

    /// The completed requests, except those for file locks, which wait for other programs.
    pub(in crate::mount) fn traffic(&self) -> TrafficRecord {
        let mut traffic = TrafficRecord {
            operations: 0.into(),
            latency_ns: 0.into(),
            bytes_read: self.bytes_read.load(Ordering::Relaxed).into(),
            bytes_written: self.bytes_written.load(Ordering::Relaxed).into(),
        };
        self.latencies[..NAMES.len() - 1].iter().for_each(|it| it.add_to(&mut traffic));
        traffic
    }

    pub(in crate::mount) fn note_transfer(&self) {
        self.transfers.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a request that had to wait for a slot in the client.
    pub(in crate::mount) fn note_queued(&self) {
        self.queued.fetch_add(1, Ordering::Relaxed);
    }

    /// The text of [`LATENCIES_XATTR`].
    pub(in crate::mount) fn report_latencies(&self) -> String {
        let mut text = String::new();
        for (name, took) in NAMES.iter().zip(&self.latencies) {
            let (sum_ns, counts) = took.read();
            if counts.iter().any(|count| *count > 0) {
                let counts = counts.map(|count| count.to_string()).join(" ");
                writeln!(text, "{name} {sum_ns} {counts}")
                    .expect("writing to a String cannot fail");
            }
        }
        text
    }

    /// The text of [`COUNTERS_XATTR`].
    pub(in crate::mount) fn report(
        &self,
        state: MountState,
        client: &Counters,
        rejoin: &RejoinCounters,
        locks: FileLockCounts,
    ) -> String {
        let mut text = format!("state.{} 1\n", name(state));
        let mut line = |group: &str, name: &str, value: u64| {
            writeln!(text, "{group}.{name} {value}").expect("writing to a String cannot fail");
        };
        for (name, count) in NAMES.iter().zip(&self.counts) {
            line("fuse", name, count.load(Ordering::Relaxed));
        }
        line("io_bytes", "read", self.bytes_read.load(Ordering::Relaxed));
        line("io_bytes", "write", self.bytes_written.load(Ordering::Relaxed));
        line("file_locks", "held", locks.held as u64);
        line("file_locks", "awaited", locks.awaited as u64);
        line("lost_files", "open", rejoin.lost_files_open);
        line("sink", "transfers", self.transfers.load(Ordering::Relaxed));
        line("sink", "queued", self.queued.load(Ordering::Relaxed));
        let Counters {
            requests,
            runs,
            greetings,
            violations,
            lock_messages,
            file_lock_messages,
            transactions,
            loans,
            declarations,
            awaiting_fence,
            blocks_relocated,
            roots,
            statfs,
            orphan_questions,
            deleted,
            prefetches,
            transactions_durable,
            revokes,
            reads_failed,
            blocks_read,
            block_waits,
            bad_blocks,
            checksum_errors,
            flushes_failed,
            items_lost,
            blocks_discarded,
            discards_failed,
            compaction,
            journal,
        } = *client;
        line("retained", "waiting", awaiting_fence);
        for (name, value) in [
            ("greetings", greetings),
            ("lock_messages", lock_messages),
            ("file_lock_messages", file_lock_messages),
            ("transactions", transactions),
            ("loans", loans),
            ("declarations", declarations),
            ("roots", roots),
            ("statfs", statfs),
            ("orphan_questions", orphan_questions),
        ] {
            line("sent", name, value);
        }
        for (name, value) in [
            ("requests", requests),
            ("runs", runs),
            ("violations", violations),
            ("deleted", deleted),
            ("prefetches", prefetches),
            ("commits", transactions_durable),
            ("revokes", revokes),
            ("reads_failed", reads_failed),
            ("blocks_read", blocks_read),
            ("block_waits", block_waits),
            ("bad_blocks", bad_blocks),
            ("checksum_errors", checksum_errors),
            ("flushes_failed", flushes_failed),
            ("items_lost", items_lost),
            ("evictions", rejoin.evictions),
            ("rejoins", rejoin.rejoins),
            ("inodes_lost", rejoin.inodes_lost),
            ("files_lost", rejoin.files_lost),
            ("locks_lost", rejoin.locks_lost),
            ("changes_refused", rejoin.changes_refused),
            ("blocks_relocated", blocks_relocated),
            ("blocks_discarded", blocks_discarded),
            ("discards_failed", discards_failed),
        ] {
            line("mount", name, value);
        }
        for (name, value) in [
            ("entries", journal.entries),
            ("blocks", journal.blocks),
            ("flushes", journal.flushes),
            ("failures", journal.failures),
        ] {
            line("journal", name, value);
        }
        for (name, value) in [
            ("begun", compaction.begun),
            ("done", compaction.done),
            ("failed", compaction.failed),
            ("dropped", compaction.dropped),
            ("refused", compaction.refused),
            ("blocks", compaction.blocks),
        ] {
            line("compaction", name, value);
        }
        text
    }
}

/// The name of a state in reports.
pub(in crate::mount) const fn name(state: MountState) -> &'static str {
    match state {
        MountState::Joining => "joining",
        MountState::Mounted => "mounted",
        MountState::Suspended => "suspended",
        MountState::Leaving => "leaving",
        MountState::Left => "left",
        MountState::Evicted => "evicted",
        MountState::Refused => "refused",
    }
}
