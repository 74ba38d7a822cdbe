//! The record layer, between a session's frames and a connection's byte stream.
//!
//! A record carries one body, which is delivered intact or not at all. Each record has a length and
//! a checksum. The checksum covers the record's number and, after the greeting, is seeded with a
//! secret specific to the connection and direction. It therefore detects bytes from another
//! connection, reflected bytes, and dropped, duplicated or reordered records.
//!
//! This protects against accidents, not against attackers. That would take a cipher (such as Noise)
//! in place of this file. The cipher would also open and seal records in place, with a different
//! [`OVERHEAD_BYTES`], and would be keyed where this layer is seeded.
//!
//! # Invariants
//!
//! * A length above the caller's `body_max` is rejected, so a peer cannot make this end wait for or
//!   buffer more than that.
//! * No record can be opened after an error. The caller closes the connection.

use crate::crc32c::update;
use crate::format::wire::{RECORD_MAGIC, RecordHeader};
use zerocopy::{FromBytes, IntoBytes};

/// Size of a record minus the size of its body.
pub(super) const OVERHEAD_BYTES: usize = size_of::<RecordHeader>();

/// The reason why a record is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadRecord {
    /// The magic number is wrong.
    Magic,
    /// The body length is zero, or above the current limit.
    Length,
    /// The checksum doesn't match.
    Checksum,
}

/// One direction of a connection: its checksum seed and record count.
#[derive(Debug, Clone, Copy)]
pub(super) struct Channel {
    seed: u32,
    count: u64,
}

impl Channel {
    /// The initial state on a new connection.
    pub(super) const NEW: Channel = Channel { seed: 0, count: 0 };

    /// Sets the checksum seed for all further records.
    pub(super) fn rekey(&mut self, seed: u32) {
        self.seed = seed;
    }

    /// Validates the record at the start of `bytes` and returns the length of its body, which
    /// starts at offset [`OVERHEAD_BYTES`]. Returns `None` while the record is incomplete.
    pub(super) fn open(
        &mut self,
        bytes: &mut [u8],
        body_max: usize,
    ) -> Result<Option<usize>, BadRecord> {
        let magic = RECORD_MAGIC.to_le_bytes();
        let got = bytes.len().min(magic.len());
        if bytes[..got] != magic[..got] {
            return Err(BadRecord::Magic);
        }
        let Ok((header, rest)) = RecordHeader::ref_from_prefix(bytes) else {
            return Ok(None);
        };
        let body_bytes = header.body_bytes.get() as usize;
        if body_bytes == 0 || body_bytes > body_max {
            return Err(BadRecord::Length);
        }
        let Some(body) = rest.get(..body_bytes) else {
            return Ok(None);
        };
        if header.crc.get() != self.crc(header, body) {
            return Err(BadRecord::Checksum);
        }
        self.count += 1;
        Ok(Some(body_bytes))
    }

    /// Fills in the header of a record whose body starts at offset [`OVERHEAD_BYTES`].
    pub(super) fn seal(&mut self, record: &mut [u8]) {
        let (header, body) =
            RecordHeader::mut_from_prefix(record).expect("a record has space for its header");
        header.magic = RECORD_MAGIC.into();
        header.body_bytes = (body.len() as u32).into();
        header.crc = self.crc(header, body).into();
        self.count += 1;
    }

    fn crc(&self, header: &RecordHeader, body: &[u8]) -> u32 {
        let crc = update(!self.seed, &self.count.to_le_bytes());
        let crc = update(crc, header.magic.as_bytes());
        let crc = update(crc, header.body_bytes.as_bytes());
        !update(crc, body)
    }
}
