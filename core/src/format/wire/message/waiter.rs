//! Payloads about the requests that wait for offline data.
//!
//! The leader answers `WatchWaiters` at the first of these events since its last such answer:
//!
//! * The table has gained a waiter since the client's `ListWaiters`. Each listing allows one such
//!   event.
//! * Another client has reported, with the flag `STAGED`, a file for which this client has waiters.
//! * The client has sent an empty `ReportWaiters`.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::{ClientId, Ino};
use crate::record;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, IntoBytes};

/// Maximum number of records in a [`WaiterList`].
pub const WAITERS_MAX: usize = 64;

record! {
    /// The requests of one client that wait for one block, for one purpose.
    pub struct WaiterRecord [32] {
        /// The file.
        ino: U64,
        /// The first offline block that they need.
        block: U64,
        /// The client; 0 in a client's report, and in the answer to it.
        client: U64,
        /// Time spent waiting, in milliseconds.
        waited_ms: U32,
        /// The error number with which they were refused; otherwise 0.
        errno: U16,
        /// A [`WaitKind`]: 1 read, 2 write, 4 change of size.
        kind: u8,
        /// 0, or in a report: 1, [`ENDED`](WaiterRecord::ENDED): no such request waits any more; 2,
        /// [`STAGED`](WaiterRecord::STAGED): the record is no waiter, and the client has staged
        /// blocks of this file.
        flags: u8,
    }

    /// An error for the waiters of a file.
    pub struct RefusalRecord [32] {
        /// The file.
        ino: U64,
        /// The first block whose waiters get it.
        first: U64,
        /// The last such block.
        last: U64,
        /// The error number, as in Linux: 1 to 133, but not 4 (EINTR) or 38 (ENOSYS).
        errno: U16,
        /// The sum of the kinds that get it.
        kinds: u8,
        /// Zero.
        reserved: [u8; 5],
    }
}

/// The purpose for which a request needs offline data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum WaitKind {
    /// To read a range.
    Read = 1,
    /// To write, allocate, or map for stores. It needs the whole file.
    Write = 2,
    /// To change the size. It needs the whole file.
    Resize = 4,
}

impl WaitKind {
    /// All kinds.
    pub const ALL: [WaitKind; 3] = [WaitKind::Read, WaitKind::Write, WaitKind::Resize];

    /// Decodes the wire value.
    #[must_use]
    pub fn parse(number: u8) -> Option<WaitKind> {
        WaitKind::ALL.into_iter().find(|kind| *kind as u8 == number)
    }
}

/// The identity of a waiter, and its position in a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaiterKey {
    /// The file.
    pub ino: Ino,
    /// The first offline block that it needs.
    pub block: u64,
    /// Its purpose.
    pub kind: WaitKind,
    /// Its client.
    pub client: ClientId,
}

impl WaiterKey {
    /// The lowest key.
    pub const FIRST: WaiterKey =
        WaiterKey { ino: Ino(0), block: 0, kind: WaitKind::Read, client: ClientId(0) };

    /// Its record, without a time, an error or flags.
    #[must_use]
    pub const fn record(self) -> WaiterRecord {
        WaiterRecord {
            ino: U64::new(self.ino.0),
            block: U64::new(self.block),
            client: U64::new(self.client.0),
            waited_ms: U32::ZERO,
            errno: U16::ZERO,
            kind: self.kind as u8,
            flags: 0,
        }
    }
}

impl WaiterRecord {
    /// In `flags`, in a client's report: no such request waits any more.
    pub const ENDED: u8 = 1;
    /// In `flags`, in a client's report: the record is no waiter. The client has brought blocks of
    /// this file online.
    pub const STAGED: u8 = 2;

    /// Its key, if the record is valid.
    #[must_use]
    pub fn key(&self) -> Option<WaiterKey> {
        let errno = self.errno.get();
        let is_valid = self.flags <= WaiterRecord::STAGED && (errno == 0 || is_errno(errno));
        let kind = WaitKind::parse(self.kind).filter(|_| is_valid)?;
        let (ino, client) = (Ino(self.ino.get()), ClientId(self.client.get()));
        Some(WaiterKey { ino, block: self.block.get(), kind, client })
    }
}

/// Whether a request may fail with this number. Linux takes ENOSYS for the lack of an operation,
/// and programs repeat a call after EINTR.
fn is_errno(errno: u16) -> bool {
    const EINTR: u16 = 4;
    const ENOSYS: u16 = 38;
    (1..=133).contains(&errno) && errno != EINTR && errno != ENOSYS
}

impl Content<'_> for WaiterKey {
    const BYTES: Bytes = Bytes::of::<WaiterRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<WaiterRecord>()];

    fn parse(payload: &[u8]) -> Result<WaiterKey, Malformed> {
        let record: &WaiterRecord = exact(payload)?;
        record.key().filter(|key| key.record() == *record).ok_or(Malformed::Value)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&self.record());
    }
}

/// At most [`WAITERS_MAX`] valid records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaiterList<'p>(&'p [WaiterRecord]);

impl<'p> WaiterList<'p> {
    /// Returns [`None`] if the records are too many or invalid.
    #[must_use]
    pub fn new(records: &'p [WaiterRecord]) -> Option<WaiterList<'p>> {
        let is_valid = records.iter().all(|record| record.key().is_some());
        (is_valid && records.len() <= WAITERS_MAX).then_some(WaiterList(records))
    }

    /// The same for their bytes.
    #[must_use]
    pub fn of_bytes(bytes: &'p [u8]) -> Option<WaiterList<'p>> {
        WaiterList::new(<[WaiterRecord]>::ref_from_bytes(bytes).ok()?)
    }

    /// The bytes of the records.
    #[must_use]
    pub fn bytes(&self) -> &'p [u8] {
        self.0.as_bytes()
    }

    /// The records, each with its key.
    pub fn iter(&self) -> impl Iterator<Item = (WaiterKey, &'p WaiterRecord)> + use<'p> {
        self.0.iter().filter_map(|record| Some((record.key()?, record)))
    }

    /// The key at which a listing continues after this page. [`None`] after the last page.
    #[must_use]
    pub fn next_from(&self) -> Option<WaiterKey> {
        let last = self.0.get(WAITERS_MAX - 1)?.key()?;
        Some(WaiterKey { client: ClientId(last.client.0.checked_add(1)?), ..last })
    }
}

impl<'p> Content<'p> for WaiterList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<WaiterRecord>(0, WAITERS_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<WaiterRecord>()];

    fn parse(payload: &'p [u8]) -> Result<WaiterList<'p>, Malformed> {
        let records = <[WaiterRecord]>::ref_from_bytes(payload).map_err(|_| Malformed::Length)?;
        WaiterList::new(records).ok_or(Malformed::Range)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

/// An error for the waiters of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    /// The file.
    pub ino: Ino,
    /// The first block whose waiters get it.
    pub first: u64,
    /// The last such block.
    pub last: u64,
    /// The sum of the [kinds](WaitKind) that get it.
    pub kinds: u8,
    /// The error number.
    pub errno: u16,
}

impl Refusal {
    /// Whether it has blocks, known kinds, and an error that a request may fail with.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.first <= self.last && (1..=7).contains(&self.kinds) && is_errno(self.errno)
    }

    /// Whether this waiter gets it.
    #[must_use]
    pub fn covers(&self, key: &WaiterKey) -> bool {
        key.ino == self.ino
            && (self.first..=self.last).contains(&key.block)
            && self.kinds & key.kind as u8 != 0
    }
}

impl Content<'_> for Refusal {
    const BYTES: Bytes = Bytes::of::<RefusalRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<RefusalRecord>()];

    fn parse(payload: &[u8]) -> Result<Refusal, Malformed> {
        let record: &RefusalRecord = exact(payload)?;
        reserved(&record.reserved)?;
        let refusal = Refusal {
            ino: Ino(record.ino.get()),
            first: record.first.get(),
            last: record.last.get(),
            kinds: record.kinds,
            errno: record.errno.get(),
        };
        Some(refusal).filter(Refusal::is_valid).ok_or(Malformed::Value)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&RefusalRecord {
            ino: self.ino.0.into(),
            first: self.first.into(),
            last: self.last.into(),
            errno: self.errno.into(),
            kinds: self.kinds,
            reserved: [0; 5],
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
pub(in crate::format::wire) mod samples {
    use super::*;

    pub(in crate::format::wire) const KEY: WaiterKey =
        WaiterKey { ino: Ino(0x401), block: 0x20, kind: WaitKind::Write, client: ClientId(7) };
    pub(in crate::format::wire) const LIST: WaiterList<'static> = WaiterList(&[WaiterRecord {
        waited_ms: U32::new(1500),
        errno: U16::new(5),
        ..KEY.record()
    }]);
    pub(in crate::format::wire) const REFUSAL: Refusal =
        Refusal { ino: Ino(0x401), first: 0x10, last: 0x30, kinds: 3, errno: 5 };
}
