//! The record layer, between a session's frames and a connection's byte stream.
//!
//! A record carries one body, which is delivered intact or not at all. Its [`Protection`] covers
//! the record's number and, after the greeting, depends on a secret of the connection and
//! direction. It therefore detects bytes from another connection, reflected bytes, and dropped,
//! duplicated or reordered records. Records are sealed and opened in place.
//!
//! # Invariants
//!
//! * A length above the caller's `body_max` is rejected, so a peer cannot make this end wait for or
//!   buffer more than that.
//! * No record can be opened after an error. The caller closes the connection.

use super::cipher::RecordKey;
use crate::crc32c::update;
use crate::format::wire::{CipherHeader, RECORD_MAGIC, RecordHeader};
use crate::mutant;
use core::fmt;
use zerocopy::{FromBytes, IntoBytes};

/// The reason why a record is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadRecord {
    /// The magic number is wrong.
    Magic,
    /// The body length is zero, or above the current limit.
    Length,
    /// The checksum doesn't match.
    Checksum,
    /// The tag of an encrypted record does not match.
    Tag,
}

impl fmt::Display for BadRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BadRecord::Magic => "wrong magic number",
            BadRecord::Length => "wrong length",
            BadRecord::Checksum => "wrong checksum",
            BadRecord::Tag => "wrong authentication tag",
        })
    }
}

/// The protection of the records in one direction.
#[derive(Debug, Clone, Copy)]
pub(super) enum Protection {
    /// A checksum with this seed, which detects accidents only.
    Checksum(u32),
    /// Authenticated encryption.
    Cipher(RecordKey),
}

/// One direction of a connection. It cannot be copied, because a copy would repeat nonces.
#[derive(Debug)]
pub(super) struct Channel {
    protection: Protection,
    /// The number of records so far, including those of the greeting.
    count: u64,
}

impl Channel {
    /// The initial state on a new connection.
    pub(super) const NEW: Channel = Channel { protection: Protection::Checksum(0), count: 0 };

    /// Sets the protection of all further records.
    pub(super) fn rekey(&mut self, protection: Protection) {
        self.protection = protection;
    }

    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self.protection, Protection::Cipher(_))
    }

    /// Returns the offset of the body in a record.
    pub(super) fn header_bytes(&self) -> usize {
        if self.is_encrypted() { size_of::<CipherHeader>() } else { size_of::<RecordHeader>() }
    }

    /// Validates and decrypts the record at the start of `bytes`, and returns the length of its
    /// body. Returns `None` while the record is incomplete.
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
        // The length has the same offset in both headers.
        let Ok((header, _)) = RecordHeader::ref_from_prefix(bytes) else {
            return Ok(None);
        };
        let body_bytes = header.body_bytes.get() as usize;
        if body_bytes == 0 || body_bytes > body_max {
            return Err(BadRecord::Length);
        }
        let Some(record) = bytes.get_mut(..self.header_bytes() + body_bytes) else {
            return Ok(None);
        };
        match &self.protection {
            Protection::Checksum(seed) => {
                let (header, body) = RecordHeader::ref_from_prefix(record).expect("it is complete");
                if header.crc.get() != self.crc(*seed, header, body) {
                    return Err(BadRecord::Checksum);
                }
            }
            Protection::Cipher(key) => {
                let (header, body) = CipherHeader::mut_from_prefix(record).expect("it is complete");
                let is_authentic = key.open(self.count, header, body);
                mutant!(CipherTagIgnored => let is_authentic = true);
                if !is_authentic {
                    return Err(BadRecord::Tag);
                }
            }
        }
        self.count += 1;
        Ok(Some(body_bytes))
    }

    /// Fills in the header of a record, and encrypts its body.
    pub(super) fn seal(&mut self, record: &mut [u8]) {
        let body_bytes = (record.len() - self.header_bytes()) as u32;
        match &self.protection {
            Protection::Checksum(seed) => {
                let (header, body) = RecordHeader::mut_from_prefix(record).expect("it has space");
                (header.magic, header.body_bytes) = (RECORD_MAGIC.into(), body_bytes.into());
                header.crc = self.crc(*seed, header, body).into();
            }
            Protection::Cipher(key) => {
                let (header, body) = CipherHeader::mut_from_prefix(record).expect("it has space");
                (header.magic, header.body_bytes) = (RECORD_MAGIC.into(), body_bytes.into());
                key.seal(self.count, header, body);
            }
        }
        self.count += 1;
    }

    fn crc(&self, seed: u32, header: &RecordHeader, body: &[u8]) -> u32 {
        let crc = update(!seed, &self.count.to_le_bytes());
        let crc = update(crc, header.magic.as_bytes());
        let crc = update(crc, header.body_bytes.as_bytes());
        !update(crc, body)
    }
}
