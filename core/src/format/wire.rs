//! The wire format: records, the frames in them, and their payloads.
//!
//! ```text
//!   connection := record*            one direction of a byte stream
//!   record     := RecordHeader body  checked: magic, length, checksum
//!               | CipherHeader body  the same after a greeting that negotiates encryption
//!   body       := greeting           the first two records of either side, see `greeting`
//!               | frame              all later ones
//!   frame      := FrameHeader payload
//!               | block frame        see `blocks`
//!   payload    := that of a request or a reply, see `message`
//! ```
//!
//! # Invariants
//!
//! * A length is checked before any data is buffered for it, the checksum or tag before any field
//!   is interpreted, and every field that has invalid values before it is used.
//! * No payload exceeds [`PAYLOAD_BYTES_MAX`], and each kind has its own bound.
//! * Kind numbers and error codes are never reused. The greeting negotiates the version and
//!   features, so a peer never sends a kind that the receiver does not support, and an unknown kind
//!   is a protocol error. Only error codes may be newer than the receiver, which then sees
//!   [`ErrorCode::Unknown`].
//!
//! # Versions and features
//!
//! | version | contents |
//! |---|---|
//! | 1 | everything described here |
//!
//! The first byte of each greeting record, the order of these records, and the fields of
//! [`greeting::Hello`] and [`greeting::Challenge`] up to the versions are the same in all protocol
//! versions, so any two nodes can report an incompatibility to each other. Changing any other
//! structure requires a new version. An optional addition uses a feature bit; [`greeting`] defines
//! the bits.

pub mod blocks;
pub mod greeting;
pub mod message;

mod code;

pub use code::ErrorCode;
pub use message::{Kind, Party, Window};

use crate::record;
use core::fmt;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

/// The newest supported protocol version, and so far the only one.
pub const PROTOCOL_VERSION: u16 = 1;

/// Maximum payload size of a frame: that of a transaction with all its lists full.
///
/// | part | bytes each | maximum count | bytes |
/// |---|---|---|---|
/// | fixed part | 32 | 1 | 32 |
/// | runs | 256 | 8 | 2048 |
/// | extents used | 16 | 128 | 2048 |
/// | extents freed | 16 | 254 | 4064 |
/// | | | | **8192** |
pub const PAYLOAD_BYTES_MAX: usize = 8192;

/// Maximum size of a record body.
pub const BODY_BYTES_MAX: usize = size_of::<FrameHeader>() + PAYLOAD_BYTES_MAX;

/// Maximum size of a record.
pub const RECORD_BYTES_MAX: usize = size_of::<CipherHeader>() + BODY_BYTES_MAX;

/// First bytes of every record: `ORnw` in a hex dump.
pub const RECORD_MAGIC: u32 = u32::from_le_bytes(*b"ORnw");

record! {
    /// First bytes of an unencrypted record.
    pub struct RecordHeader [12] {
        /// [`RECORD_MAGIC`].
        magic: U32,
        /// Bytes of the body that follows.
        body_bytes: U32,
        /// CRC-32C, seeded with the connection's secret for this direction (0 during the greeting),
        /// of the number of records sent before this one as 8 bytes, the two fields above, and the
        /// body.
        crc: U32,
    }

    /// First bytes of an encrypted record.
    pub struct CipherHeader [24] {
        /// [`RECORD_MAGIC`].
        magic: U32,
        /// Bytes of the encrypted body that follows.
        body_bytes: U32,
        /// The ChaCha20-Poly1305 tag of the body, with the two fields above as associated data.
        tag: [u8; 16],
    }

    /// First bytes of every frame.
    pub struct FrameHeader [32] {
        /// Sequence number of this message, consecutive from 1 in each direction of the session; 0
        /// in an acknowledgement-only frame.
        seq: U64,
        /// The sender has recorded the outcome of every received message up to this number.
        ack: U64,
        /// Request ID, counted from 1 by each sender and echoed in the reply; 0 in an
        /// acknowledgement-only frame.
        request: U64,
        /// The [`Kind`] of the request; 0 in an acknowledgement-only frame.
        kind: U16,
        /// [`FLAG_ANSWER`], [`FLAG_BLOCKS`](blocks::FLAG_BLOCKS).
        flags: u8,
        /// The [`ErrorCode`] of a failed request; 0 in requests and successful replies.
        error: u8,
        /// Zero.
        reserved: [u8; 4],
    }
}

/// In [`FrameHeader::flags`]: the frame is a reply.
pub const FLAG_ANSWER: u8 = 1;

/// A parse error, with one variant per check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Malformed {
    /// The length does not match the structure and its counts.
    Length,
    /// A count is above its bound.
    Count,
    /// A reserved or unused byte is not zero.
    Reserved,
    /// A field has an invalid value.
    Value,
    /// An identifier is 0.
    Zero,
    /// A range is empty, reversed, or overflows.
    Range,
    /// The kind is unknown, or this party does not send such requests.
    Kind,
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Malformed::Length => "wrong length",
            Malformed::Count => "count too high",
            Malformed::Reserved => "reserved byte in use",
            Malformed::Value => "invalid value",
            Malformed::Zero => "identifier is 0",
            Malformed::Range => "invalid range",
            Malformed::Kind => "unexpected kind",
        })
    }
}

/// A frame with a verified header and an unparsed payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'b> {
    /// The sender has recorded the outcome of every message up to this number.
    pub ack: u64,
    /// The message, unless the frame only acknowledges.
    pub message: Option<Message<'b>>,
}

/// A message within a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'b> {
    /// Sequence number in this direction of the session; never 0.
    pub seq: u64,
    /// ID of the request that the message is or replies to; never 0.
    pub request: u64,
    /// Kind of that request.
    pub kind: Kind,
    /// Whether the message is a request or a reply.
    pub part: Part,
    /// At most [`PAYLOAD_BYTES_MAX`].
    pub payload: &'b [u8],
}

/// The role of a message in an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// A request.
    Request,
    /// A reply, with the error code if the request failed.
    Answer(Option<ErrorCode>),
}

impl<'b> Frame<'b> {
    /// Checks the header of a frame.
    pub fn parse(body: &'b [u8]) -> Result<Frame<'b>, Malformed> {
        let (header, payload) = take::<FrameHeader>(body)?;
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(Malformed::Length);
        }
        reserved(&header.reserved)?;
        if header.flags & !FLAG_ANSWER != 0 {
            return Err(Malformed::Value);
        }
        let ack = header.ack.get();
        if header.seq.get() == 0 {
            let idle = FrameHeader { ack: header.ack, ..FrameHeader::IDLE };
            return match *header == idle && payload.is_empty() {
                true => Ok(Frame { ack, message: None }),
                false => Err(Malformed::Zero),
            };
        }
        let answer = header.flags & FLAG_ANSWER != 0;
        let part = match (answer, ErrorCode::from_wire(header.error)) {
            (true, error) => Part::Answer(error),
            (false, None) => Part::Request,
            (false, Some(_)) => return Err(Malformed::Value),
        };
        if header.request.get() == 0 {
            return Err(Malformed::Zero);
        }
        let kind = Kind::from_wire(header.kind.get()).ok_or(Malformed::Kind)?;
        let (seq, request) = (header.seq.get(), header.request.get());
        Ok(Frame { ack, message: Some(Message { seq, request, kind, part, payload }) })
    }

    /// The header of this frame; its payload follows it.
    #[must_use]
    pub fn header(&self) -> FrameHeader {
        let ack = self.ack.into();
        let Some(message) = &self.message else {
            return FrameHeader { ack, ..FrameHeader::IDLE };
        };
        let (flags, error) = match message.part {
            Part::Request => (0, 0),
            Part::Answer(error) => (FLAG_ANSWER, error.map_or(0, ErrorCode::to_wire)),
        };
        FrameHeader {
            seq: message.seq.into(),
            ack,
            request: message.request.into(),
            kind: (message.kind as u16).into(),
            flags,
            error,
            reserved: [0; 4],
        }
    }
}

impl FrameHeader {
    /// A frame with no message and no acknowledgement.
    const IDLE: FrameHeader = FrameHeader {
        seq: U64::ZERO,
        ack: U64::ZERO,
        request: U64::ZERO,
        kind: U16::ZERO,
        flags: 0,
        error: 0,
        reserved: [0; 4],
    };
}

/// Splits `bytes` into a leading structure and the rest.
fn take<T: FromBytes + KnownLayout + Immutable + Unaligned>(
    bytes: &[u8],
) -> Result<(&T, &[u8]), Malformed> {
    T::ref_from_prefix(bytes).map_err(|_| Malformed::Length)
}

/// Interprets `bytes` as a structure of exactly that size.
fn exact<T: FromBytes + KnownLayout + Immutable + Unaligned>(
    bytes: &[u8],
) -> Result<&T, Malformed> {
    T::ref_from_bytes(bytes).map_err(|_| Malformed::Length)
}

/// Checks that these bytes are zero.
fn reserved(bytes: &[u8]) -> Result<(), Malformed> {
    if bytes.iter().all(|&byte| byte == 0) { Ok(()) } else { Err(Malformed::Reserved) }
}

/// Checks that an identifier is not 0.
fn nonzero(number: U64) -> Result<u64, Malformed> {
    if number.get() == 0 { Err(Malformed::Zero) } else { Ok(number.get()) }
}

#[cfg(test)]
mod tests;
