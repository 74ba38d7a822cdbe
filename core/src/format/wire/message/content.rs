//! The interface of payload types: size bounds, structure descriptions, parsing and encoding.

use super::super::{Malformed, exact};
use crate::format::key::KeyBytes;
use crate::format::{ClientId, Field, Record};
use zerocopy::little_endian::U64;
use zerocopy::{Immutable, IntoBytes};

/// The parsed payload of a request or reply.
pub(super) trait Content<'p>: Sized {
    /// The size bounds of the payload.
    const BYTES: Bytes;

    /// The structures that make up the payload.
    const RECORDS: &'static [Structure] = &[];

    /// Parses a payload, whose length must match its contents exactly.
    fn parse(payload: &'p [u8]) -> Result<Self, Malformed>;

    /// Encodes the payload in at most `BYTES.max` bytes.
    fn emit(&self, to: &mut Emitter<'_>);
}

/// The size bounds of a payload, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bytes {
    /// The minimum.
    pub min: usize,
    /// The maximum.
    pub max: usize,
}

impl Bytes {
    /// An empty payload.
    pub(super) const NONE: Bytes = Bytes { min: 0, max: 0 };

    /// Exactly one `T`.
    pub(super) const fn of<T>() -> Bytes {
        Bytes::NONE.and::<T>(1, 1)
    }

    /// Appends `min` to `max` values of `T`.
    pub(super) const fn and<T>(self, min: usize, max: usize) -> Bytes {
        let each = size_of::<T>();
        Bytes { min: self.min + min * each, max: self.max + max * each }
    }
}

/// The description of a [`Record`], for comparison with the protocol document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Structure {
    /// The record's name.
    pub name: &'static str,
    /// The record's size in bytes.
    pub bytes: usize,
    /// The record's fields, in order.
    pub fields: &'static [Field],
}

impl Structure {
    /// Describes the record `R`.
    #[must_use]
    pub const fn of<R: Record>() -> Structure {
        Structure { name: R::NAME, bytes: size_of::<R>(), fields: R::FIELDS }
    }
}

/// Appends structures to a buffer.
#[derive(Debug)]
pub struct Emitter<'b> {
    space: &'b mut [u8],
    used: usize,
}

impl<'b> Emitter<'b> {
    /// Writes from the start of `space`.
    pub fn new(space: &'b mut [u8]) -> Emitter<'b> {
        Emitter { space, used: 0 }
    }

    /// Appends a structure, or an array of them.
    ///
    /// # Panics
    ///
    /// If it does not fit. Payloads are bounded, and callers size the buffer for the bound.
    pub fn put<T: IntoBytes + Immutable + ?Sized>(&mut self, what: &T) {
        let bytes = what.as_bytes();
        self.space[self.used..][..bytes.len()].copy_from_slice(bytes);
        self.used += bytes.len();
    }

    /// Bytes written.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used
    }
}

impl Content<'_> for () {
    const BYTES: Bytes = Bytes::NONE;

    fn parse(payload: &[u8]) -> Result<(), Malformed> {
        if payload.is_empty() { Ok(()) } else { Err(Malformed::Length) }
    }

    fn emit(&self, _: &mut Emitter<'_>) {}
}

impl Content<'_> for u64 {
    const BYTES: Bytes = Bytes::of::<U64>();

    fn parse(payload: &[u8]) -> Result<u64, Malformed> {
        Ok(exact::<U64>(payload)?.get())
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&U64::new(*self));
    }
}

impl Content<'_> for ClientId {
    const BYTES: Bytes = u64::BYTES;

    fn parse(payload: &[u8]) -> Result<ClientId, Malformed> {
        u64::parse(payload).map(ClientId)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        self.0.emit(to);
    }
}

impl Content<'_> for KeyBytes {
    const BYTES: Bytes = Bytes::of::<KeyBytes>();

    fn parse(payload: &[u8]) -> Result<KeyBytes, Malformed> {
        exact(payload).copied()
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}
