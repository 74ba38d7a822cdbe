//! Payloads for freezing and thawing a volume.
//!
//! A freeze that is not yet reached ends with the connection that requested it.

use super::super::{Malformed, exact, nonzero, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::ClientId;
use crate::record;
use zerocopy::little_endian::{U32, U64};

/// The most clients that a [`FreezeReport`] names.
const NAMED_MAX: usize = 15;

record! {
    /// A request to freeze the volume.
    pub struct FreezeRecord [16] {
        /// Identifies this freeze; not 0.
        token: U64,
        /// The freeze ends by itself this many milliseconds after the request; not 0.
        timeout_ms: U32,
        /// Zero.
        reserved: [u8; 4],
    }

    /// The result of a freeze or a thaw.
    pub struct FreezeReportRecord [128] {
        /// A [`FreezeResult`]: 0 success, 1 already frozen, 2 no such freeze, 3 clients lack the
        /// feature, 4 clients are disconnected, 5 clients are evicted, 6 the timeout has expired, 7
        /// another command has thawed, 8 not confirmed. For a snapshot: 9 the exposed blocks of
        /// evicted clients are still being relocated, 10 their copies do not fit.
        result: u8,
        /// Zero.
        reserved: [u8; 3],
        /// The number of clients that caused a failure.
        count: U32,
        /// The first 15 of those clients; the rest is 0.
        clients: [U64; NAMED_MAX],
    }
}

/// A request to freeze the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreezeRequest {
    /// Identifies this freeze; not 0.
    pub token: u64,
    /// The freeze ends by itself this many milliseconds after the request; not 0.
    pub timeout_ms: u32,
}

impl Content<'_> for FreezeRequest {
    const BYTES: Bytes = Bytes::of::<FreezeRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<FreezeRecord>()];

    fn parse(payload: &[u8]) -> Result<FreezeRequest, Malformed> {
        let record: &FreezeRecord = exact(payload)?;
        reserved(&record.reserved)?;
        match record.timeout_ms.get() {
            0 => Err(Malformed::Zero),
            timeout_ms => Ok(FreezeRequest { token: nonzero(record.token)?, timeout_ms }),
        }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        let (token, timeout_ms) = (self.token.into(), self.timeout_ms.into());
        to.put(&FreezeRecord { token, timeout_ms, reserved: [0; 4] });
    }
}

/// How a freeze or a thaw has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FreezeResult {
    /// The volume is frozen; or it was frozen without interruption until the thaw.
    Done = 0,
    /// Another freeze is in progress.
    AlreadyFrozen = 1,
    /// This leader knows no such freeze.
    NotFrozen = 2,
    /// These clients are silent.
    Silent = 4,
    /// These clients are evicted and not fenced.
    Evicted = 5,
    /// The timeout has expired. These clients, if any, had not yet stopped writing.
    Expired = 6,
    /// Another command has thawed the volume.
    Interrupted = 7,
    /// These clients have not confirmed that they stayed frozen.
    Unconfirmed = 8,
    /// The blocks that these evicted clients have exposed are still being relocated.
    Relocating = 9,
    /// The volume has no room for the copies of those blocks.
    NoRoom = 10,
}

impl FreezeResult {
    const ALL: [FreezeResult; 10] = [
        FreezeResult::Done,
        FreezeResult::AlreadyFrozen,
        FreezeResult::NotFrozen,
        FreezeResult::Silent,
        FreezeResult::Evicted,
        FreezeResult::Expired,
        FreezeResult::Interrupted,
        FreezeResult::Unconfirmed,
        FreezeResult::Relocating,
        FreezeResult::NoRoom,
    ];
}

/// The result of a freeze or a thaw, and the clients that caused a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreezeReport {
    /// The result.
    pub result: FreezeResult,
    /// The number of clients that caused it. Not all may be [named](Self::clients).
    pub count: u32,
    named: [ClientId; NAMED_MAX],
}

impl FreezeReport {
    /// A report with this result, caused by these clients.
    pub fn new(result: FreezeResult, clients: impl IntoIterator<Item = ClientId>) -> FreezeReport {
        let mut report = FreezeReport { result, count: 0, named: [ClientId(0); NAMED_MAX] };
        for client in clients {
            if let Some(place) = report.named.get_mut(report.count as usize) {
                *place = client;
            }
            report.count += 1;
        }
        report
    }

    /// The first of the clients that caused the result.
    pub fn clients(&self) -> impl Iterator<Item = ClientId> + '_ {
        self.named.iter().copied().filter(|client| *client != ClientId(0))
    }
}

impl From<FreezeResult> for FreezeReport {
    fn from(result: FreezeResult) -> FreezeReport {
        FreezeReport::new(result, [])
    }
}

impl Content<'_> for FreezeReport {
    const BYTES: Bytes = Bytes::of::<FreezeReportRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<FreezeReportRecord>()];

    fn parse(payload: &[u8]) -> Result<FreezeReport, Malformed> {
        let record: &FreezeReportRecord = exact(payload)?;
        reserved(&record.reserved)?;
        let result = FreezeResult::ALL.into_iter().find(|result| *result as u8 == record.result);
        Ok(FreezeReport {
            result: result.ok_or(Malformed::Value)?,
            count: record.count.get(),
            named: record.clients.map(ClientId::from),
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&FreezeReportRecord {
            result: self.result as u8,
            reserved: [0; 3],
            count: self.count.into(),
            clients: self.named.map(U64::from),
        });
    }
}
