//! Listings of quota accounts. Like a page of a change feed, a listing is read from the leader's
//! newest root without locks, after this client has committed its own counters.

use crate::client::op::query::QUERY_BYTES_MAX;
use crate::client::op::quota::{AccountRecord, QuotaOp};
use crate::client::op::{Op, OpBuffer, OpError, Request};
use crate::error::Corruption;
use crate::format::key::{ItemKey, Key};
use crate::format::quota::{QuotaValue, Usage};
use crate::node::More;
use zerocopy::{FromBytes, FromZeros};

const RECORD_BYTES: usize = size_of::<AccountRecord>();

/// Checks a listing, and empties its buffer.
pub(super) fn prepare(request: &mut Request<&mut [u8]>) -> Result<(), OpError> {
    let is_valid = matches!(request.op, Op::Quota(QuotaOp::List { first, last })
        if first <= last && first.is_quota() && last.is_quota());
    match &mut request.buffer {
        Some(buffer) if buffer.buf.len() < RECORD_BYTES => Err(OpError::Range),
        Some(buffer) if is_valid => {
            buffer.len = 0;
            Ok(())
        }
        Some(_) | None => Err(OpError::Invalid),
    }
}

/// Adds the items of a window, which ends at `through`. Returns whether the listing continues.
pub(super) fn take_items<'v>(
    first: &mut Key,
    last: &Key,
    buffer: &mut OpBuffer<&mut [u8]>,
    items: impl Iterator<Item = (Key, &'v [u8])>,
    through: &Key,
) -> Result<More, OpError> {
    for (key, value) in items {
        if !add_item(buffer, &key, value).map_err(|_| OpError::Io)? {
            return Ok(More::No);
        }
    }
    let Some(next) = through.next().filter(|next| next <= last) else { return Ok(More::No) };
    *first = next;
    Ok(More::Yes)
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
