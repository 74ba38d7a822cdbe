//! The payload about a mount's trouble: work that makes no progress, and a lack of space.
//!
//! It is only displayed; no decision depends on it. Its names are those of the debug log, padded
//! with zeros, so a reader needs no list of them.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::key::KeyBytes;
use crate::record;
use zerocopy::little_endian::{U32, U64};

record! {
    /// The trouble of one mount. If a count is 0, so are the fields that follow from it.
    pub struct TroubleRecord [143] {
        /// The mount; 0 in its own report.
        client: U64,
        /// The number of stalled requests.
        requests: U32,
        /// The longest time for which one of them has made no progress, in milliseconds.
        request_ms: U32,
        /// The file or directory of that request; 0 if it has none.
        request_ino: U64,
        /// Its thread; 0 if unknown.
        pid: U32,
        /// The name of its operation.
        operation: [u8; 16],
        /// The name of what it waits for.
        awaited: [u8; 24],
        /// The number of stalled revocations.
        revocations: U32,
        /// The longest time for which one of them has made no progress, in milliseconds.
        revocation_ms: U32,
        /// The name of that revocation's phase.
        phase: [u8; 24],
        /// Its lock.
        lock: KeyBytes,
        /// The number of calls in the current series of failures for lack of space.
        refusals: U32,
        /// The time since the last of them, in milliseconds.
        refusal_ms: U32,
        /// The file or directory of that call; 0 if it has none.
        refusal_ino: U64,
    }
}

impl TroubleRecord {
    /// Whether it reports nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.requests == 0 && self.revocations == 0 && self.refusals == 0
    }

    /// A name as a field.
    #[must_use]
    pub fn name<const N: usize>(name: &str) -> [u8; N] {
        core::array::from_fn(|at| name.as_bytes().get(at).copied().unwrap_or(0))
    }
}

impl<'p> Content<'p> for &'p TroubleRecord {
    const BYTES: Bytes = Bytes::of::<TroubleRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<TroubleRecord>()];

    fn parse(payload: &'p [u8]) -> Result<&'p TroubleRecord, Malformed> {
        exact(payload)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(*self);
    }
}
