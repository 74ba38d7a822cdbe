//! The reload format: the state that a mount's process passes to its successor in a reload.
//!
//! The state is a sequence of records. A record is a number and a list of 64-bit fields. It never
//! reaches the device or another host, but it does cross releases of the program.
//!
//! # Invariants
//!
//! * A record's number and the meaning of its fields never change.
//! * A later release may add records, and add fields at the end of a record. A missing field reads
//!   as 0, so 0 means what the earlier release did.
//! * A record with an unknown number, or an unknown field that is not 0, is refused.

use super::Ino;
use super::extent::Extent;
use super::file_set::FileRange;
use super::key::Key;
use super::wire::message::Exclusions;
use core::fmt;
use outrider_hal::{BlockNo, Instant};

/// Declares an enum of records. Fields are stored in the order of their declaration.
#[macro_export]
macro_rules! reload_records {
    ($(#[$meta:meta])* pub enum $enum:ident {
        $( $(#[$doc:meta])* $number:literal => $name:ident { $($field:ident: $type:ty),* $(,)? } )*
    }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        #[allow(missing_docs, reason = "each record describes its fields")]
        pub enum $enum { $( $(#[$doc])* $name { $($field: $type),* }, )* }

        impl $enum {
            /// Appends its fields, and returns its number.
            pub fn emit(&self, words: &mut impl Extend<u64>) -> u64 {
                match self {
                    $( $enum::$name { $($field),* } => {
                        $( Field::<$enum>::emit($field, words); )*
                        $number
                    } )*
                }
            }

            /// The record with this number and these fields; `None` for another number.
            pub fn parse(number: u64, mut words: &[u64]) -> Result<Option<$enum>, RestoreError> {
                let record = match number {
                    $( $number => $enum::$name {
                        $( $field: Field::<$enum>::parse(&mut words)?, )*
                    }, )*
                    _ => return Ok(None),
                };
                let is_known = words.iter().all(|word| *word == 0);
                is_known.then_some(Some(record)).ok_or(RestoreError::Unknown)
            }
        }
    };
}

reload_records! {
    /// A record of the client. The numbers from 64 on are the platform's.
    pub enum Record {
        /// The client, with the number of its last transaction, and whether the leader knows that
        /// it compacts. It precedes all others.
        1 => Client {
            fsid: u64, nonce: [u64; 2], lease_end: Instant, transaction: u64, flushes_failed: u64,
            compacts: bool,
        }
        /// The session, with its last greeting. The numbers are those of the last message sent and
        /// the last received, and of the last request made and the last received.
        2 => Session { client: u64, term: u64, greeting: u64, features: u64, numbers: [u64; 4] }
        /// The state of all cluster locks, with the end of the last TTL.
        3 => Locks { term: u64, epoch: u64, invalidations: u64, cached_until: Instant }
        /// A cluster lock, with the mode that a revoke leaves. `cached` has the time of its grant,
        /// the ends of the long and of the brief TTL, and whether ACLs are cached.
        4 => Lock {
            key: Key, mode: u8, server_mode: u8, requested: u8, pages: u8, generation: u64,
            revoke: Option<u64>, cached: [u64; 4], epoch: u64,
        }
        /// The number of the last loan request, and the changes that the blocks for runs serve: 0
        /// for all, 1 for those that convert or free, and 2 for those that free.
        5 => Loans { number: u64, serves: u64 }
        /// Unused lent space.
        6 => Lent { pool: u64, extent: Extent }
        /// Space to return, and whether a refused request has listed it.
        7 => Returned { pool: u64, extent: Extent, is_listed: bool }
        /// Unused inode numbers, and the directory that takes them.
        8 => InodeGroup { dir: Ino, first: u64, end: u64 }
        /// The space of the journal.
        9 => JournalLoan { blocks: Extent, run_ids: Extent }
        /// The journal's last entry, its open half, and the eviction epoch block.
        10 => Journal { number: u64, half: u64, has_epoch: bool, epoch: [u64; 6] }
        /// The number of write errors, and how many of them a handle has reported.
        11 => WriteErrors { errors: u64, seen: u64 }
        /// A handle, in ascending order of the low half, with the blocks that it has reserved.
        12 => Handle {
            handle: u64, ino: Ino, user: u32, reserved: u32, speculative: bool, errors_seen: u64,
            list_end: u64,
        }
        /// An inode that the kernel knows. `scanned` is set if an orphan scan has found it.
        13 => Inode {
            ino: Ino, lookups: u64, unlinked: bool, tmpfile: bool, scanned: bool,
            errors_seen: Option<u64>,
        }
        /// An inode with speculative preallocation.
        14 => Preallocated { ino: Ino }
        /// The number of the last file lock request, and the leader's tables of file locks.
        15 => FileLocks { number: u64, reserved: u64, is_large: bool }
        /// A held file lock: inode, family, owner, kind, first and last byte, pid and handle.
        16 => FileLock { lock: [u64; 8], user: u32, is_unreported: bool }
        /// A delegation.
        17 => Delegation { ino: Ino, family: u64, since: u64, is_returning: bool }
        /// A file lock request, and the call that waits for it.
        18 => FileLockRequest {
            lock: [u64; 8], user: u32, number: u64, want: u64, stage: u64, has_call: bool, id: u64,
            is_cancelled: bool, was_refused: bool, unlocks_first: bool, is_leader_full: bool,
            is_downgraded: bool,
        }
        /// A thread that has used its retry after ESTALE.
        19 => StaleRetry { pid: u32, at: Instant }
        /// The leader records declarations, and whether it has one of this client.
        20 => Declarations { is_recorded: bool }
        /// Declared files.
        21 => Declared { files: FileRange }
        /// `has_pages` is set if the kernel has pages of a retained file.
        22 => Retention { reserved: [u64; 2], has_pages: bool }
        /// Retained files.
        23 => Retained { files: FileRange }
        /// Such files under one lock. They are not retained if it has been held since the epoch.
        24 => RetainedExempt { files: FileRange, epoch: u64 }
        /// A write error may concern a file that has no [`Inode`](Self::Inode) record. It follows
        /// [`WriteErrors`](Self::WriteErrors).
        25 => ForgottenWriteError {}
        /// Files that may have exposed blocks, in ascending order, and the eras of their evictions.
        26 => Exposed { files: FileRange, oldest: u32, newest: u32 }
        /// The first inode of a held group, and a bit for each inode that its grant excludes.
        40 => Exclusions { first: Ino, bits: [u64; Exclusions::WORDS] }
    }
}

/// The receiver of saved records.
pub type Sink<'s> = dyn FnMut(Record) + 's;

/// The reason why a record cannot be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreError {
    /// It has a number or a field that this release does not know.
    Unknown,
    /// A field has an invalid value, or contradicts another record.
    Invalid,
    /// This release's tables are too small for it.
    Full,
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RestoreError::Unknown => "is unknown to this version",
            RestoreError::Invalid => "is invalid",
            RestoreError::Full => "exceeds this version's limits",
        })
    }
}

/// A value that takes one or more words in a record of the enum `R`.
pub trait Field<R>: Sized {
    /// Appends its words.
    fn emit(&self, words: &mut impl Extend<u64>);

    /// Removes its words from the front.
    fn parse(words: &mut &[u64]) -> Result<Self, RestoreError>;
}

/// Removes the next words. Missing ones read as 0.
pub fn take<const N: usize>(words: &mut &[u64]) -> [u64; N] {
    core::array::from_fn(|_| words.split_off_first().copied().unwrap_or(0))
}

impl<R, const N: usize> Field<R> for [u64; N] {
    fn emit(&self, words: &mut impl Extend<u64>) {
        words.extend(*self);
    }

    fn parse(words: &mut &[u64]) -> Result<Self, RestoreError> {
        Ok(take(words))
    }
}

macro_rules! fields {
    ($( $type:ty: |$it:ident| $emit:expr, |$words:pat_param| $parse:expr; )*) => { $(
        impl<R> Field<R> for $type {
            fn emit(&self, words: &mut impl Extend<u64>) {
                let $it = *self;
                words.extend($emit);
            }

            fn parse(words: &mut &[u64]) -> Result<Self, RestoreError> {
                let $words = take(words);
                $parse
            }
        }
    )* };
}

fields! {
    u64: |it| [it], |[it]| Ok(it);
    u32: |it| [it.into()], |[it]| narrow(it);
    u16: |it| [it.into()], |[it]| narrow(it);
    u8: |it| [it.into()], |[it]| narrow(it);
    bool: |it| [it.into()], |[it]| Ok(it != 0);
    Option<u64>: |it| [it.map_or(0, |it| it + 1)], |[it]| Ok(it.checked_sub(1));
    Ino: |it| [it.0], |[it]| Ok(Ino(it));
    Instant: |it| [it.0], |[it]| Ok(Instant(it));
    FileRange: |it| [it.first.get(), it.last.get()], |[first, last]| {
        (first <= last).then(|| FileRange::new(Ino(first), Ino(last))).ok_or(RestoreError::Invalid)
    };
    Extent: |it| [it.start().0, it.len()], |[start, len]| {
        let extent = Extent::new(BlockNo(start), narrow::<u32>(len)?.into());
        (len > 0 && extent.checked_end().is_some()).then_some(extent).ok_or(RestoreError::Invalid)
    };
    // The first key of a lock, whose other components are 0.
    Key: |it| [it.zone.into(), it.first, it.kind.into(), it.second], |[zone, first, kind, second]| {
        Ok(Key { zone: narrow(zone)?, first, kind: narrow(kind)?, second, third: 0, fourth: 0 })
    };
}

/// A field as a narrower number.
pub fn narrow<T: TryFrom<u64>>(field: u64) -> Result<T, RestoreError> {
    T::try_from(field).map_err(|_| RestoreError::Invalid)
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

#[cfg(test)]
mod tests {
    use super::{Record, RestoreError};
    use heapless::Vec;

    #[test]
    fn records_keep_their_released_lengths() {
        let lengths = [7, 8, 4, 15, 2, 3, 4, 3, 4, 9, 2, 7, 6, 1, 3, 10, 4, 19, 2, 1, 2, 3, 2, 3];
        for (number, len) in (1..).zip(lengths).chain([(25, 0), (40, 17)]) {
            let (ones, mut words) = ([1; 20], Vec::<u64, 20>::new());
            let record = Record::parse(number, &ones[..len]).unwrap().unwrap();
            assert_eq!((record.emit(&mut words), &words[..]), (number, &ones[..len]));
            assert_eq!(Record::parse(number, &ones[..=len]), Err(RestoreError::Unknown));
        }
    }

    #[test]
    fn missing_fields_read_as_zero_and_invalid_ones_are_refused() {
        assert_eq!(Record::parse(11, &[5]), Ok(Some(Record::WriteErrors { errors: 5, seen: 0 })));
        for (number, words) in
            [(6, [1, 9, 0]), (6, [1, u64::MAX, 2]), (19, [1 << 32, 0, 0]), (21, [2, 1, 0])]
        {
            assert_eq!(Record::parse(number, &words), Err(RestoreError::Invalid), "{number}");
        }
    }
}
