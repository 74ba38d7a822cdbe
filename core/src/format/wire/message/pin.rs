//! Payloads for pins, which keep the blocks reachable from a root from being reused.
//!
//! ```text
//!          reply to New                 replies to repeated Renew
//!   reader -----------> reads the ring, ----------------------------------> End
//!                       picks a root
//! ```
//!
//! The reader uses an admin connection, and the pin outlives that connection. An all-zero
//! `PinRequestRecord` requests a new pin. While the pin holds, neither the leader nor a client
//! overwrites the tree nodes and runs reachable from the root of the reply's `commit`, or of a
//! later commit in the same term. File data is not preserved. The reader then reads the ring and
//! takes the newest root, which must be of that term and not older than that commit. It renews the
//! pin with that root's commit, after which the pin covers only that root.
//!
//! A pin ends `lease_ms` after its last renewal, when it is released, when the leader is short of
//! space or cannot track the preserved blocks, and with the term. The next renewal then fails with
//! `NotFound`. Pin numbers are unique within a term, so a successful renewal shows that the pin has
//! held since its creation. Everything read before that renewal was sent is therefore valid,
//! provided that the ring, read afterwards, has no root of a later term.

use super::super::{Malformed, exact, nonzero, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::{CommitNo, Term};
use crate::record;
use zerocopy::little_endian::{U32, U64};

record! {
    /// A request to create, renew or release a pin.
    pub struct PinRequestRecord [32] {
        /// The term of the leader that issued the pin; 0 to request a new pin.
        term: U64,
        /// The pin number; 0 to request a new pin.
        number: U64,
        /// The commit of the root being read, not older than the pin's commit; 0 if none is chosen
        /// yet, or it was reported before. Once set, it never changes.
        commit: U64,
        /// 1, [`END`](PinRequestRecord::END): the reader has finished, and `commit` is 0.
        flags: u8,
        /// Zero.
        reserved: [u8; 7],
    }

    /// A pin.
    pub struct PinRecord [32] {
        /// The term of the issuing leader. The pin is valid only in that term.
        term: U64,
        /// The pin number, unique within the term.
        number: U64,
        /// The oldest commit whose root the pin may be used for. This commit is durable.
        commit: U64,
        /// The pin expires after this many milliseconds unless it is renewed or ends earlier; 0 if
        /// it was released.
        lease_ms: U32,
        /// Zero.
        reserved: [u8; 4],
    }
}

impl PinRequestRecord {
    /// In `flags`: the reader has finished.
    pub const END: u8 = 1;
}

/// A reader's request about its pin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinRequest {
    /// Creates a pin.
    New,
    /// Renews a pin.
    Renew {
        /// The term of the leader that issued the pin.
        term: Term,
        /// The pin number.
        number: u64,
        /// The commit of the root being read, if one is chosen. Once set, it never changes.
        commit: Option<CommitNo>,
    },
    /// Releases a pin.
    End {
        /// The term of the leader that issued the pin.
        term: Term,
        /// The pin number.
        number: u64,
    },
}

impl Content<'_> for PinRequest {
    const BYTES: Bytes = Bytes::of::<PinRequestRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<PinRequestRecord>()];

    fn parse(payload: &[u8]) -> Result<PinRequest, Malformed> {
        let record: &PinRequestRecord = exact(payload)?;
        reserved(&record.reserved)?;
        let commit = Some(CommitNo(record.commit.get())).filter(|commit| commit.0 != 0);
        if record.number == U64::ZERO {
            let is_new = record.term == U64::ZERO && commit.is_none() && record.flags == 0;
            return if is_new { Ok(PinRequest::New) } else { Err(Malformed::Zero) };
        }
        let (term, number) = (term(record.term)?, record.number.get());
        match record.flags {
            0 => Ok(PinRequest::Renew { term, number, commit }),
            PinRequestRecord::END if commit.is_none() => Ok(PinRequest::End { term, number }),
            _ => Err(Malformed::Value),
        }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        let (term, number, commit, flags) = match *self {
            PinRequest::New => (Term::NONE, 0, None, 0),
            PinRequest::Renew { term, number, commit } => (term, number, commit, 0),
            PinRequest::End { term, number } => (term, number, None, PinRequestRecord::END),
        };
        to.put(&PinRequestRecord {
            term: term.into(),
            number: number.into(),
            commit: commit.map_or(0, |commit| commit.0).into(),
            flags,
            reserved: [0; 7],
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl PinRequest {
    pub(in crate::format::wire) fn samples() -> [PinRequest; 3] {
        let (term, number) = (Term::new(5, 1), 0x77);
        let renew = PinRequest::Renew { term, number, commit: Some(CommitNo(0x1124)) };
        [PinRequest::New, renew, PinRequest::End { term, number }]
    }
}

/// A pin. For the duration of its lease it preserves the blocks reachable from the root of `commit`
/// or of a later commit in this term. The reader reports which root once it has chosen one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pin {
    /// The term of the issuing leader.
    pub term: Term,
    /// The pin number.
    pub number: u64,
    /// The oldest commit whose root the pin may be used for.
    pub commit: CommitNo,
    /// Duration of the pin's lease, in milliseconds.
    pub lease_ms: u32,
}

impl Content<'_> for Pin {
    const BYTES: Bytes = Bytes::of::<PinRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<PinRecord>()];

    fn parse(payload: &[u8]) -> Result<Pin, Malformed> {
        let record: &PinRecord = exact(payload)?;
        reserved(&record.reserved)?;
        Ok(Pin {
            term: term(record.term)?,
            number: nonzero(record.number)?,
            commit: CommitNo(nonzero(record.commit)?),
            lease_ms: record.lease_ms.get(),
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&PinRecord {
            term: self.term.into(),
            number: self.number.into(),
            commit: self.commit.into(),
            lease_ms: self.lease_ms.into(),
            reserved: [0; 4],
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl Pin {
    pub(in crate::format::wire) fn sample() -> Pin {
        Pin { term: Term::new(5, 1), number: 0x77, commit: CommitNo(0x1123), lease_ms: 15_000 }
    }
}

fn term(number: U64) -> Result<Term, Malformed> {
    nonzero(number)?;
    Ok(number.into())
}
