//! The export format: the state that a mount's process passes to its successor in a reload.
//!
//! The state is a sequence of records. A record is a [`Tag`] and a list of 64-bit fields. It never
//! reaches the device or another host, but it does cross releases of the program.
//!
//! # Invariants
//!
//! * A tag's number and the meaning of its fields never change.
//! * A later release may add tags, and add fields at the end of a record. A missing field reads as
//!   0, so 0 means what the earlier release did.
//! * A record with an unknown tag, or an unknown field that is not 0, is refused. So a release
//!   takes over from a later one only if no state would be lost.

use super::Ino;
use super::file_set::FileRange;
use super::key::Key;
use core::fmt;

macro_rules! tags {
    ($( $(#[$doc:meta])* $tag:ident = $number:literal, )*) => {
        /// The kind of a record. Each lists its fields in order.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Tag { $( $(#[$doc])* $tag = $number, )* }

        impl Tag {
            /// The tag with this number, if this release knows it.
            #[must_use]
            pub fn parse(number: u64) -> Option<Tag> {
                match number {
                    $( $number => Some(Tag::$tag), )*
                    _ => None,
                }
            }
        }
    };
}

tags! {
    /// The volume's id, the two halves of the nonce, the end of the lease, the number of the last
    /// transaction, failed flushes, and whether the leader knows that the client compacts.
    Client = 1,
    /// The client's id, the term, the last greeting's number, the features, the last message sent
    /// and the last received, and the last request made and the last received.
    Session = 2,
    /// The term, the epoch, the number of invalidations, and the end of the last TTL.
    Locks = 3,
    /// A cluster lock: its [key](key_fields); the mode held, on record, requested and of cached
    /// pages; the generation; 1 plus the mode that a revoke leaves; when it was granted, the ends
    /// of the long and of the brief TTL, and whether ACLs are cached; the epoch of its grant.
    Lock = 4,
    /// The number of the last loan request.
    Loans = 5,
    /// Unused lent space: pool, start, length.
    Lent = 6,
    /// Space to return: pool, start, length, and whether a refused request has listed it.
    Returned = 7,
    /// Unused inode numbers: the directory that takes them, the first, and the end.
    InodeGroup = 8,
    /// The journal's first block and length, and its first run id and their number.
    JournalLoan = 9,
    /// The last entry, the open half, whether the eviction epoch block is known, and its six words.
    Journal = 10,
    /// The number of write errors, and how many of them a handle has reported.
    WriteErrors = 11,
    /// A handle of the core, in ascending order of the low half: the handle, its inode, its user,
    /// blocks reserved, whether speculatively, write errors reported, and the end of its listing.
    Handle = 12,
    /// An inode that the kernel knows: its number, lookups, whether it is unlinked, a temporary
    /// file and found by an orphan scan, and 1 plus the write errors that it has seen.
    Inode = 13,
    /// An inode with speculative preallocation.
    Preallocated = 14,
    /// The number of the last file lock request, whether the leader lacks file locks, and whether
    /// it has large tables.
    FileLocks = 15,
    /// A held file lock: inode, family, owner, kind, first and last byte, pid, handle; then its
    /// user, and whether it is still to be reported.
    FileLock = 16,
    /// A delegation: inode, family, its age, and whether it is being returned.
    Delegation = 17,
    /// A file lock request: the lock as above; its user, number, command and stage; whether a call
    /// waits, and its id; and whether it is cancelled, was refused, unlocks first, found the leader
    /// full, and is a downgrade.
    FileLockRequest = 18,
    /// A thread that has used its retry after ESTALE, and since when.
    StaleRetry = 19,
    /// The leader records declarations, and whether it has one of this client.
    Declarations = 20,
    /// The first and the last of a range of declared files.
    Declared = 21,
    /// Two epochs: files of the set, and of the older set, are retained under later grants. Then
    /// whether the kernel has pages of a retained file.
    Retention = 22,
    /// The first and the last of a range of retained files, and whether it is of the older set,
    /// which only version 0.2 has.
    Retained = 23,
    /// The first and the last of a range of such files under one lock, and an epoch. They are not
    /// retained if the lock has been held since then.
    RetainedExempt = 24,
    /// The first inode of a held group, and a bit for each inode that its grant excludes.
    Exclusions = 40,
    /// An open file of the kernel: its handle, inode, user, whether it has locked, its state
    /// (open, detached, lost, or lost with a lock), the core's handle, and whether fsync fails.
    OpenFile = 64,
    /// A file lock request without a reply: its id, its thread, and whether it is signalled.
    LockCall = 65,
    /// The longest TTL of any reply, and when the last expires.
    LongestTtl = 66,
    /// A cached directory entry: the directory, its expiry, and the name as [bytes](byte_fields).
    Entry = 67,
    /// Cached attributes: the first of 64 inodes, a bit for each, and their expiry.
    Attributes = 68,
    /// Cached ACLs: the first of 64 inodes, and a bit for each.
    Acls = 69,
    /// Cached pages: the first of 64 inodes, a bit for each, and a bit for each that may be dirty.
    Pages = 70,
    /// An open file that may have pages: its inode, its handle, and its access.
    PageUser = 71,
    /// A reply that its thread may not have applied: the thread, the deadline, its inode or 0, the
    /// first inode of one of its locks, and whether that covers its entry. Each lock has a record.
    Unapplied = 72,
    /// A handle and a thread whose write has failed.
    FailedWrite = 73,
    /// The epoch of the kernel's handles, and the last serial number. It precedes the open files.
    KernelHandles = 74,
    /// Lost changes that no fsync has reported: the first of 64 inodes, and a bit for each.
    Unreported = 75,
    /// A file lock request that is repeated after an eviction: the lock, the command, and its id.
    RepeatableLock = 76,
    /// A request that waits for offline data: its id; its kind (a read, a read of pages, or 2 plus
    /// the access of an open); inode, handle, offset and length; user, group, thread, and whether
    /// they are mapped; milliseconds waited; and whether it is signalled, and has O_DIRECT.
    Waiter = 84,
    /// A handle that caches the listing of a directory: the inode, and the handle.
    Listing = 80,
}

/// The receiver of exported records.
pub type Sink<'s> = dyn FnMut(Tag, &[u64]) + 's;

/// The reason why a record cannot be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportError {
    /// It has a tag or a field that this release does not know.
    Unknown,
    /// A field has an invalid value, or contradicts another record.
    Invalid,
    /// This release's tables are too small for it.
    Full,
}

/// The range of files with this first and last inode.
pub fn file_range([first, last]: [u64; 2]) -> Result<FileRange, ImportError> {
    (first <= last).then(|| FileRange::new(Ino(first), Ino(last))).ok_or(ImportError::Invalid)
}

impl fmt::Display for ImportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ImportError::Unknown => "is unknown to this version",
            ImportError::Invalid => "is invalid",
            ImportError::Full => "exceeds this version's limits",
        })
    }
}

/// The `N` fields that this release knows of a record.
pub fn known<const N: usize>(fields: &[u64]) -> Result<[u64; N], ImportError> {
    if fields.iter().skip(N).any(|field| *field != 0) {
        return Err(ImportError::Unknown);
    }
    Ok(core::array::from_fn(|at| fields.get(at).copied().unwrap_or(0)))
}

/// A field as a narrower number.
pub fn narrow<T: TryFrom<u64>>(field: u64) -> Result<T, ImportError> {
    T::try_from(field).map_err(|_| ImportError::Invalid)
}

/// The fields of a lock's first key: zone, `first`, kind and `second`.
#[must_use]
pub fn key_fields(key: &Key) -> [u64; 4] {
    [key.zone.into(), key.first, key.kind.into(), key.second]
}

/// The inverse of [`key_fields`].
pub fn parse_key([zone, first, kind, second]: [u64; 4]) -> Result<Key, ImportError> {
    Ok(Key { zone: narrow(zone)?, first, kind: narrow(kind)?, second, third: 0, fourth: 0 })
}

/// Bytes as fields: eight in each, little-endian, and the last padded with zeros.
pub fn byte_fields(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.chunks(8).map(|chunk| {
        u64::from_le_bytes(core::array::from_fn(|at| chunk.get(at).copied().unwrap_or(0)))
    })
}

/// The inverse of [`byte_fields`], with the padding.
pub fn field_bytes(fields: &[u64]) -> impl Iterator<Item = u8> {
    fields.iter().flat_map(|field| field.to_le_bytes())
}

/// `N` fields from several lists, padded with zeros.
#[must_use]
pub fn joined<const N: usize>(parts: &[&[u64]]) -> [u64; N] {
    let mut fields = parts.iter().flat_map(|part| part.iter().copied());
    core::array::from_fn(|_| fields.next().unwrap_or(0))
}
