//! Payloads for orphans: inodes whose last link was removed.

use super::super::Malformed;
use super::content::{Bytes, Content, Emitter};
use crate::format::Ino;
use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

/// Maximum number of inodes in one query.
pub const INOS_MAX: usize = 64;

/// The non-empty list of inodes in a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inos<'p>(&'p [U64]);

impl<'p> Inos<'p> {
    /// Fails unless there are 1 to [`INOS_MAX`] inodes and none is 0.
    pub fn new(inos: &'p [U64]) -> Result<Inos<'p>, Malformed> {
        if inos.is_empty() || inos.len() > INOS_MAX {
            return Err(Malformed::Count);
        }
        if inos.contains(&U64::ZERO) {
            return Err(Malformed::Zero);
        }
        Ok(Inos(inos))
    }

    /// The inodes.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Ino> + use<'p> {
        self.0.iter().map(|ino| Ino(ino.get()))
    }

    /// The inodes in wire form.
    #[must_use]
    pub fn records(&self) -> &'p [U64] {
        self.0
    }

    /// The set of all inodes in the query.
    #[must_use]
    pub fn all(&self) -> InoSet {
        InoSet(u64::MAX >> (INOS_MAX - self.0.len()))
    }
}

impl<'p> Content<'p> for Inos<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<U64>(1, INOS_MAX);

    fn parse(payload: &'p [u8]) -> Result<Inos<'p>, Malformed> {
        Inos::new(<[U64]>::ref_from_bytes(payload).map_err(|_| Malformed::Length)?)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

/// A subset of a query's inodes: bit n represents the n-th inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct InoSet(pub u64);

impl InoSet {
    /// Whether the set contains the query's n-th inode.
    #[must_use]
    pub const fn contains(self, n: usize) -> bool {
        n < INOS_MAX && self.0 >> n & 1 == 1
    }

    /// Adds the query's n-th inode.
    ///
    /// # Panics
    ///
    /// If `n` is not below [`INOS_MAX`].
    pub const fn insert(&mut self, n: usize) {
        assert!(n < INOS_MAX, "a query has at most 64 inodes");
        self.0 |= 1 << n;
    }

    /// The union of both sets.
    #[must_use]
    pub const fn union(self, other: InoSet) -> InoSet {
        InoSet(self.0 | other.0)
    }

    /// The set difference `self - other`.
    #[must_use]
    pub const fn without(self, other: InoSet) -> InoSet {
        InoSet(self.0 & !other.0)
    }
}

impl Content<'_> for InoSet {
    const BYTES: Bytes = u64::BYTES;

    fn parse(payload: &[u8]) -> Result<InoSet, Malformed> {
        u64::parse(payload).map(InoSet)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        self.0.emit(to);
    }
}
