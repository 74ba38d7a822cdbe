//! The disk format and the wire format.
//!
//! Structures are declared with `record!`, which makes them padding-free, little-endian and of
//! alignment 1, asserts their size at compile time, and lists their fields so that a test can
//! compare them with the format pages in `docs/internals`.
//!
//! # Invariants
//!
//! * Every byte of a structure belongs to a named field. Fields named `reserved` are written as
//!   zero and checked to be zero when read.
//! * Every metadata block is verified by [`block::open`] and sealed by [`block::seal`]. The
//!   structure's own `parse` checks the rest (counts, order, ranges).
//! * A field for which every value is valid is read as is. Any other field is parsed into a type
//!   that cannot hold an invalid value.

pub mod account;
pub mod address;
pub mod admin_block;
pub mod bad_block;
pub mod bad_data;
pub mod block;
pub mod btree;
pub mod checksums;
pub mod counter;
pub mod exposure;
pub mod extent;
pub mod extents;
pub mod features;
pub mod file_set;
pub mod find_settings;
pub mod head;
pub mod health_block;
pub mod id;
pub mod incident;
pub mod item;
pub mod journal;
pub mod key;
pub mod layout;
pub mod marker;
pub mod marks;
pub mod parity;
pub mod quorum;
pub mod quota;
pub mod records;
pub mod references;
pub mod reload;
pub mod replica;
pub mod root;
pub mod run;
pub mod run_faults;
pub mod settings;
pub mod slot_copies;
pub mod snapshots;
pub mod super_block;
pub mod tag_key;
pub mod tags;
pub mod wire;

pub use id::{ClientId, CommitNo, Ino, RunId, Seq, Term};
pub use outrider_hal::{BLOCK_BYTES, Block, BlockNo};

/// The name and position of a field of a [`Record`], for documents and dumps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Field {
    /// Field name.
    pub name: &'static str,
    /// Byte offset from the start of the structure.
    pub offset: usize,
    /// Size in bytes.
    pub bytes: usize,
}

/// An on-disk or wire structure.
pub trait Record: zerocopy::FromBytes + zerocopy::IntoBytes + zerocopy::Immutable {
    /// The structure's name in the format pages of `docs/internals`.
    const NAME: &'static str;
    /// The fields, in order and without gaps.
    const FIELDS: &'static [Field];
}

/// Declares on-disk or wire structures.
///
/// ```text
/// record! {
///     /// Description of the structure.
///     pub struct Name [size in bytes] {
///         /// Meaning and unit of the field.
///         field: Type,
///     }
/// }
/// ```
#[macro_export]
macro_rules! record {
    ($(
        $(#[$meta:meta])*
        pub struct $name:ident [$bytes:expr] {
            $( $(#[$field_meta:meta])* $field:ident : $type:ty ),* $(,)?
        }
    )*) => { $(
        $(#[$meta])*
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq,
            ::zerocopy::FromBytes, ::zerocopy::IntoBytes, ::zerocopy::Immutable,
            ::zerocopy::KnownLayout, ::zerocopy::Unaligned,
        )]
        #[repr(C)]
        pub struct $name {
            $( $(#[$field_meta])* pub $field: $type, )*
        }

        const _: () = assert!(::core::mem::size_of::<$name>() == $bytes);

        impl $crate::format::Record for $name {
            const NAME: &'static str = stringify!($name);
            const FIELDS: &'static [$crate::format::Field] = &[
                $( $crate::format::Field {
                    name: stringify!($field),
                    offset: ::core::mem::offset_of!($name, $field),
                    bytes: ::core::mem::size_of::<$type>(),
                }, )*
            ];
        }
    )* };
}
