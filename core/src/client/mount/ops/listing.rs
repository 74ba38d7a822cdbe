//! Listings of quota accounts. Like a page of a change feed, a listing is read from the leader's
//! newest root without locks, after this client has committed its own counters.

use super::slots::{Park, Stage};
use crate::client::items::Range;
use crate::client::items::key::key_bytes;
use crate::client::mount::Mount;
use crate::client::op::query::QUERY_BYTES_MAX;
use crate::client::op::quota::{AccountRecord, QuotaOp};
use crate::client::op::{Op, OpBuffer, OpError, Reply};
use crate::error::{Corruption, Error};
use crate::format::key::{ItemKey, Key};
use crate::format::quota::{QuotaValue, Usage};
use zerocopy::{FromBytes, FromZeros};

const RECORD_BYTES: usize = size_of::<AccountRecord>();

impl Mount<'_> {
    /// Begins a listing.
    pub(super) fn run_listing(&mut self, at: usize) {
        let park = self.ops.walk_waits_for(self.fs.accounts.changed(), self.journal.recorded());
        let request = &mut self.ops.slots.body(at).request;
        let is_valid = matches!(request.op, Op::Quota(QuotaOp::List { first, last })
            if first <= last && first.is_quota() && last.is_quota());
        let error = match &mut request.buffer {
            _ if !self.fs.accounts.is_enabled() => OpError::NotSupported,
            _ if request.caller.uid != 0 => OpError::NotPermitted,
            Some(buffer) if buffer.buf.len() < RECORD_BYTES => OpError::Range,
            Some(buffer) if is_valid => {
                buffer.len = 0;
                return self.ops.slots.set_stage(at, Stage::Parked(park));
            }
            Some(_) | None => OpError::Invalid,
        };
        self.finish(at, Err(error));
    }

    /// Starts the next scan of a listing, unless the reader is busy.
    pub(super) fn read_listing(&mut self, at: usize, first: &Key, last: &Key) {
        if self.reader.scan(Range { first: key_bytes(first), last: key_bytes(last) }).is_err() {
            return;
        }
        self.ops.listing = Some(at);
        self.quotas.note_scan();
        self.ops.slots.set_stage(at, Stage::Parked(Park::Reading));
    }

    /// Handles the result of a scan, if it was for a listing.
    pub(super) fn on_listing_scanned(&mut self, result: Result<(), Error>) {
        let waits = |at: &usize| self.ops.slots.stage(*at) == Stage::Parked(Park::Reading);
        let Some(at) = self.ops.listing.take().filter(waits) else { return };
        if let Op::Tags { .. } = self.ops.slots.body(at).request.op {
            return self.on_tags_scanned(at, result);
        }
        let request = &mut self.ops.slots.body(at).request;
        let (Op::Quota(QuotaOp::List { first, last }), Some(buffer), Ok(()), Some(found)) =
            (&mut request.op, &mut request.buffer, result, self.reader.scanned())
        else {
            return self.finish(at, Err(OpError::Io));
        };
        let has_room = found
            .items()
            .try_fold(true, |fits, item| Ok(fits && add_item(buffer, &item.0, item.1)?));
        match (has_room, Key::from(*found.last()).next().filter(|next| *next <= *last)) {
            (Ok::<_, Corruption>(true), Some(next)) => {
                *first = next;
                self.ops.slots.set_stage(at, Stage::Parked(Park::Feed { question: 0 }));
            }
            (Ok(_), _) => self.finish(at, Ok(Reply::Bytes)),
            (Err(_), _) => self.finish(at, Err(OpError::Io)),
        }
    }
}

/// Adds an item to its account's record, which is the last one or a new one. Returns false if a new
/// one does not fit.
fn add_item(buffer: &mut OpBuffer<&mut [u8]>, key: &Key, value: &[u8]) -> Result<bool, Corruption> {
    let ItemKey::Quota(quota_key) = ItemKey::parse(key)? else { return Err(Corruption::Value) };
    let value = QuotaValue::parse(quota_key, value)?;
    let (count, room) =
        (buffer.len / RECORD_BYTES, buffer.buf.len().min(QUERY_BYTES_MAX) / RECORD_BYTES);
    let (records, _) = <[AccountRecord]>::mut_from_prefix_with_elems(buffer.buf, room)
        .map_err(|_| Corruption::Bounds)?;
    let at = count.checked_sub(1).filter(|at| records[*at].account.get() == key.second);
    let Some(record) = records.get_mut(at.unwrap_or(count)) else { return Ok(false) };
    if at.is_none() {
        *record = AccountRecord { account: key.second.into(), ..AccountRecord::new_zeroed() };
        buffer.len += RECORD_BYTES;
    }
    match value {
        QuotaValue::Complete => {}
        QuotaValue::Limits(limits) => record.limits = limits.emit(),
        QuotaValue::Usage(usage) => record.usage = Usage::from(&record.usage).plus(usage).emit(),
    }
    Ok(true)
}
