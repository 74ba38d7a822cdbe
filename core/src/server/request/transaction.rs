//! A transaction: runs that a client has written, what it has used of its loans, and what it frees.
//!
//! # Invariants
//!
//! * It is one plan, which also closes the client's open transaction and opens the next, and makes
//!   the entries of its journal void that it covers.
//! * What the client says is checked against what it was lent, never the other way round.
//! * Its runs have arrived: see [`arrival`](super::verify_runs).
//!
//! What this module deliberately doesn't know: what is in the runs.

use super::verify_runs::have_arrived;
use super::{
    Context, Halt, POOLS, Scratch, corrupt, emit, is_new, keep_answer, mounted_record, open_seq,
};
use crate::error::{Corruption, Error, Stop};
use crate::format::extent::Extent;
use crate::format::key::KeyBytes;
use crate::format::records::{ClientKey, ClientPart, LIST_MAX, ManifestKey, OpenSeq, Pool};
use crate::format::wire::message::{
    FREED_MAX, ManifestRoot, Payload, PoolParts, RUNS_MAX, RunRecord, ServerAnswer, Transaction,
    TransactionDone,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{BlockNo, ClientId, Seq};
use crate::mutant::{Mutant, is_active};
use crate::store::edits::Edits;
use crate::store::loans::Loans;
use heapless::Vec;
use zerocopy::IntoBytes;

/// A client's next transaction, as one that it has sent opens it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Opened {
    /// Now, with this floor. The client has so many blocks for data left that it was lent.
    Now { seq_next: Seq, floor: Seq, has: u64 },
    /// Before, perhaps in the open commit.
    Before { seq_next: Seq },
}

/// What a client has written, as a transaction or an entry of its journal tells it.
pub(super) struct Written<'p> {
    /// Oldest first.
    pub(super) runs: &'p [RunRecord],
    /// What their blocks were lent as.
    pub(super) pool: Pool,
    pub(super) used: PoolParts<'p>,
    pub(super) freed: PoolParts<'p>,
}

impl Written<'_> {
    /// The loans that it takes of, in the order of the sets in [`Scratch`].
    fn pools(&self) -> [Pool; 4] {
        POOLS.map(|pool| if pool == Pool::Runs { self.pool } else { pool })
    }
}

/// Carries out a transaction.
pub(in crate::server) fn transaction(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    request: &Transaction<'_>,
) -> Result<Opened, Halt> {
    let mut stored = mounted_record(cx, client)?;
    let (trees, cache, pins) = (&cx.store.trees, &mut cx.store.cache, &mut *cx.pins);
    if !is_new(request.number, stored.transaction.get())? {
        let key = ClientKey::new(client, ClientPart::TransactionAnswer);
        let value = trees.clients.lookup(key.as_bytes(), cache, pins)?.unwrap_or(&[]);
        let Ok(ServerAnswer::Transaction(done)) = ServerAnswer::parse(Kind::Transaction, value)
        else {
            return Err(corrupt(trees, Corruption::Value).into());
        };
        return Ok(Opened::Before { seq_next: done.seq_next });
    }
    let Transaction { runs, used, freed, .. } = *request;
    let written = Written { runs, pool: Pool::Runs, used, freed };
    take_over(cx, client, &written)?;
    let seq_next = cx.store.trees.next_seq;
    let order = if is_active(Mutant::RunsInClientsOrder) { request.seq } else { seq_next };
    // What the client has changed since it put this together bears a number above this one's. It
    // may be less than the next one's, of which the client has yet to hear.
    let floor = if is_active(Mutant::StableTooEarly) { seq_next } else { request.seq.next() };
    let value = OpenSeq { floor: floor.0.into() };
    let done = TransactionDone {
        number: request.number,
        seq_next,
        // This and the root are told as of the commit that is confirmed when it is answered.
        seq_stable: Seq(0),
        root: ManifestRoot::default(),
    };
    emit(&ServerAnswer::Transaction(done), &mut cx.scratch.answer);
    if !is_active(Mutant::ReplayedTwice) {
        stored.entries_void =
            stored.entries_void.get().saturating_add(request.entries.into()).into();
    }
    stored.transaction = request.number.into();
    let mut edits = cx.store.edits();
    describe(client, &written, order, cx.scratch, &mut edits);
    edits.delete(open_seq(client, request.seq));
    edits.insert(open_seq(client, seq_next), value.as_bytes());
    keep_answer(client, &stored, (ClientPart::TransactionAnswer, &cx.scratch.answer), &mut edits);
    match cx.store.make(&edits, cx.pins) {
        // All else that it changes was read before.
        Err(Stop::Fail(Error::NotFound)) => return Err(Halt::Refuse(ErrorCode::Stale)),
        made => made?,
    }
    cx.store.trees.next_seq = seq_next.next();
    Ok(Opened::Now { seq_next, floor, has: cx.scratch.loans[Pool::Data as usize - 1].count() })
}

/// Checks what a client has written. Leaves what remains of its loans, and what it frees, in the
/// scratch.
pub(super) fn take_over(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    written: &Written<'_>,
) -> Result<(), Halt> {
    let Scratch { loans, freed, .. } = &mut *cx.scratch;
    let (trees, cache, pins) = (&cx.store.trees, &mut cx.store.cache, &mut *cx.pins);
    check_freed(written, cx.volume_blocks, freed)?;
    for (loans, pool) in loans.iter_mut().zip(written.pools()) {
        loans.read(client, pool, trees, cache, pins)?;
    }
    use_loans(written, cx.volume_blocks, loans)?;
    match have_arrived(written.runs.iter().map(|run| &run.entry), cache, pins)? {
        true => Ok(()),
        false => Err(Halt::Refuse(ErrorCode::NotArrived)),
    }
}

/// Describes what that changes in the trees. `order` is a number that is drawn for it.
pub(super) fn describe<'a>(
    client: ClientId,
    written: &Written<'a>,
    order: Seq,
    scratch: &'a Scratch,
    edits: &mut Edits<'a>,
) {
    for (index, RunRecord { entry: run, .. }) in written.runs.iter().enumerate() {
        edits.insert(run_key(run.range().expect("checked").0, order, index), run.as_bytes());
    }
    for (loans, pool) in scratch.loans.iter().zip(written.pools()) {
        loans.write(client, pool, edits);
    }
    for list in scratch.freed.chunks(LIST_MAX) {
        edits.free(list);
    }
}

/// Where a run stands in level 0. The number of the transaction that was opened when it was
/// recorded counts up with each that is.
fn run_key(first: KeyBytes, opened: Seq, index: usize) -> ManifestKey {
    let order = opened.0 * RUNS_MAX as u64 + index as u64;
    ManifestKey { level: 0, first, order: order.into() }
}

/// Collects what a transaction frees: extents of files, none twice.
fn check_freed(
    written: &Written<'_>,
    volume_blocks: u64,
    freed: &mut Vec<Extent, FREED_MAX>,
) -> Result<(), Halt> {
    freed.clear();
    for extent in written.freed.iter() {
        let at = Extent::new(BlockNo(extent.start), extent.count.into());
        if extent.pool != Pool::Data || !at.is_inside(volume_blocks) {
            return Err(Halt::Refuse(ErrorCode::Invalid));
        }
        freed.push(at).expect("bounded by the message");
    }
    freed.sort_unstable_by_key(|extent| extent.start());
    match freed.is_sorted_by(|a, b| a.end() <= b.start()) {
        true => Ok(()),
        false => Err(Halt::Refuse(ErrorCode::Invalid)),
    }
}

/// Takes out of a client's loans what a transaction has used of them.
fn use_loans(
    written: &Written<'_>,
    volume_blocks: u64,
    loans: &mut [Loans; 4],
) -> Result<(), Halt> {
    if is_active(Mutant::LoansNotShrunk) {
        return Ok(());
    }
    for RunRecord { entry: run, .. } in written.runs {
        run.check(volume_blocks).map_err(|_| Halt::Refuse(ErrorCode::Invalid))?;
        loans[Pool::Runs as usize - 1].remove(run.extent())?;
        loans[Pool::RunIds as usize - 1].remove(Extent::new(BlockNo(run.run().0), 1))?;
    }
    for extent in written.used.iter() {
        if !matches!(extent.pool, Pool::Data | Pool::Inodes) {
            return Err(Halt::Refuse(ErrorCode::Invalid));
        }
        let at = Extent::new(BlockNo(extent.start), extent.count.into());
        loans[extent.pool as usize - 1].remove(at)?;
    }
    Ok(())
}
