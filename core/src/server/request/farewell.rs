//! The farewell handler: frees all of a client's space, then deletes its record.
//!
//! # Invariants
//!
//! * A farewell takes several plans. The client's record is deleted last, so that the next leader
//!   finds whatever remains.

use super::eviction::free_quarantined;
use super::{Context, Halt, Progress, next_loan, open_seq};
use crate::format::records::{ClientKey, ClientPart};
use crate::format::{ClientId, Seq};
use zerocopy::IntoBytes;

/// Frees the next list of a leaving client whose open transaction is `seq`. Returns `Done` once its
/// record is deleted and its transaction is closed.
pub(in crate::server) fn farewell(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    seq: Seq,
) -> Result<Progress, Halt> {
    let Some((key, lent)) = next_loan(cx, client)? else {
        return match free_quarantined(cx, client)? {
            true => Ok(Progress::More),
            false => forget(cx, client, seq).map(|()| Progress::Done),
        };
    };
    let mut edits = cx.store.edits();
    edits.delete(key);
    if let Some(lent) = &lent {
        edits.free(lent);
    }
    cx.store.apply(&edits, cx.pins)?;
    Ok(Progress::More)
}

/// Deletes the records of a client that owns no space. An evicted client has no open transaction.
fn forget(cx: &mut Context<'_, '_>, client: ClientId, seq: Seq) -> Result<(), Halt> {
    use ClientPart::{Client, Declaration, LoanAnswer, TransactionAnswer};
    let mut edits = cx.store.edits();
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    for part in [Client, TransactionAnswer, LoanAnswer, Declaration] {
        let key = ClientKey::new(client, part);
        if trees.clients.lookup(key.as_bytes(), cache, cx.pins)?.is_some() {
            edits.delete(key);
        }
    }
    if seq != Seq(0) {
        edits.delete(open_seq(client, seq));
    }
    Ok(cx.store.apply(&edits, cx.pins)?)
}
