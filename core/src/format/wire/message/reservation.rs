//! Persistent reservations: a client's registration, and the preempt of a host's key.
//!
//! These messages need no feature bit: the volume's settings enable them.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::ClientId;
use crate::format::quorum::HostId;
use crate::record;
use core::fmt;
use core::num::NonZeroU64;
use zerocopy::little_endian::U64;

record! {
    /// A client's report that its host has registered, or has tried to.
    pub struct RegisteredRecord [8] {
        /// 1 if a preempt of its host's key may be used to fence the client; else 0.
        preemptible: u8,
        /// Zero.
        reserved: [u8; 7],
    }

    /// The preempt of a host's key, and the nodes that it fences.
    pub struct PreemptRecord [24] {
        /// The host's reservation key: the first 8 bytes of its ID, read as a big-endian number;
        /// not 0.
        key: U64,
        /// The host's newest evicted client; 0 if none.
        client: U64,
        /// The newest earlier round in which a server on the host claims or leads; 0 if none.
        round: U64,
    }
}

/// The key with which a host registers its paths to the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationKey(NonZeroU64);

impl ReservationKey {
    /// The key with this number. Devices give 0 a special meaning, so it is no key.
    #[must_use]
    pub fn new(number: u64) -> Option<ReservationKey> {
        NonZeroU64::new(number).map(ReservationKey)
    }

    /// A host's key: the first half of its id.
    #[must_use]
    pub fn of(host: HostId) -> Option<ReservationKey> {
        ReservationKey::new((u128::from_be_bytes(host.0) >> 64) as u64)
    }

    /// The number that the device stores.
    #[must_use]
    pub fn number(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for ReservationKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#018x}", self.0)
    }
}

/// A client's report that its host has registered, or has tried to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Registered {
    /// Whether a preempt of its host's key may be used to fence the client.
    pub is_preemptible: bool,
}

/// The preempt of a host's key. As an answer, it proves that the host's clients up to `client` and
/// its leaders up to `round` are fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preempt {
    /// The host's key.
    pub key: ReservationKey,
    /// The host's newest evicted client; 0 if none.
    pub client: ClientId,
    /// The newest earlier round in which a server on the host claims or leads; 0 if none.
    pub round: u64,
}

impl Preempt {
    /// A preempt that fences no node, and only tests the device.
    #[must_use]
    pub fn test(key: ReservationKey) -> Preempt {
        Preempt { key, client: ClientId(0), round: 0 }
    }

    /// Whether this completed preempt proves all that `other` is meant to. A test is never covered.
    #[must_use]
    pub fn covers(&self, other: &Preempt) -> bool {
        let is_later = self.client >= other.client && self.round >= other.round;
        self.key == other.key && is_later && *other != Preempt::test(other.key)
    }
}

impl Content<'_> for ReservationKey {
    const BYTES: Bytes = u64::BYTES;

    fn parse(payload: &[u8]) -> Result<ReservationKey, Malformed> {
        ReservationKey::new(u64::parse(payload)?).ok_or(Malformed::Zero)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        self.number().emit(to);
    }
}

impl Content<'_> for Registered {
    const BYTES: Bytes = Bytes::of::<RegisteredRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<RegisteredRecord>()];

    fn parse(payload: &[u8]) -> Result<Registered, Malformed> {
        let record: &RegisteredRecord = exact(payload)?;
        match record.preemptible {
            _ if record.reserved != [0; 7] => Err(Malformed::Reserved),
            flag @ (0 | 1) => Ok(Registered { is_preemptible: flag == 1 }),
            _ => Err(Malformed::Value),
        }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&RegisteredRecord { preemptible: self.is_preemptible.into(), reserved: [0; 7] });
    }
}

impl Content<'_> for Preempt {
    const BYTES: Bytes = Bytes::of::<PreemptRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<PreemptRecord>()];

    fn parse(payload: &[u8]) -> Result<Preempt, Malformed> {
        let record: &PreemptRecord = exact(payload)?;
        let key = ReservationKey::new(record.key.get()).ok_or(Malformed::Zero)?;
        Ok(Preempt { key, client: record.client.into(), round: record.round.get() })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        let (key, round) = (self.key.number().into(), self.round.into());
        to.put(&PreemptRecord { key, client: self.client.into(), round });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl Preempt {
    pub(in crate::format::wire) fn sample() -> Preempt {
        let key = ReservationKey::new(0x1122_3344_5566_7788).expect("not 0");
        Preempt { key, client: ClientId(0x1234), round: 5 }
    }
}
