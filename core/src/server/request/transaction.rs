//! The transaction handler: records a client's runs, the loans that it used, and the extents that
//! it freed.
//!
//! # Invariants
//!
//! * A transaction is one plan. The plan also closes the client's open transaction, opens the next,
//!   and voids the journal entries that the transaction covers.
//! * The transaction is validated against the client's loans, never the other way round.
//! * Its runs are on this device: see [`verify_runs`](super::verify_runs).

use super::declaration;
use super::verify_runs::are_on_device;
use super::{
    Context, Halt, POOLS, Scratch, corrupt, emit, is_new, mounted_record, open_seq, store_answer,
};
use crate::error::{Corruption, Error, Stop};
use crate::format::extent::Extent;
use crate::format::key::KeyBytes;
use crate::format::records::{ClientKey, ClientPart, LIST_MAX, ManifestKey, OpenSeq, Pool};
use crate::format::snapshots::Era;
use crate::format::super_block::Super;
use crate::format::wire::message::{
    ClientRequest, FREED_MAX, ManifestRoot, Payload, PoolPartRecord, PoolParts, RUNS_MAX,
    RunRecord, ServerAnswer, Transaction, TransactionDone,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{BlockNo, ClientId, Seq};
use crate::mutant;
use crate::store::edits::Edits;
use crate::store::loans::Loans;
use heapless::Vec;
use zerocopy::IntoBytes;

/// The next transaction of a client, which is opened when the previous one is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Opened {
    /// Opened by this attempt, with this floor. `has` is the client's remaining lent blocks, for
    /// data and for runs.
    Now { seq_next: Seq, floor: Seq, has: [u64; 2] },
    /// Opened earlier, possibly in the open commit.
    Before { seq_next: Seq },
}

/// A client's changes, from a transaction or a journal entry.
pub(super) struct Written<'p> {
    /// Oldest first.
    pub(super) runs: &'p [RunRecord],
    /// The pool that the runs' blocks were lent from.
    pub(super) pool: Pool,
    pub(super) used: PoolParts<'p>,
    pub(super) freed: PoolParts<'p>,
}

impl Written<'_> {
    /// The pools that it uses, in the order of the sets in [`Scratch`].
    fn pools(&self) -> [Pool; 4] {
        POOLS.map(|pool| if pool == Pool::Runs { self.pool } else { pool })
    }
}

/// Parses the payload of a transaction.
pub(in crate::server) fn parse_transaction(payload: &[u8]) -> Result<Transaction<'_>, Halt> {
    let Ok(ClientRequest::Transaction(request)) = ClientRequest::parse(Kind::Transaction, payload)
    else {
        return Err(Halt::Refuse(ErrorCode::Invalid));
    };
    Ok(request)
}

/// Executes a transaction.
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
    validate_changes(cx, client, &written)?;
    let seq_next = cx.store.trees.next_seq;
    let order = seq_next;
    mutant!(RunsInClientsOrder => let order = request.seq);
    // The client's changes since it built this transaction have higher numbers than this one. They
    // may be lower than `seq_next`, which the client does not know yet.
    let floor = request.seq.next();
    mutant!(StableTooEarly => let floor = seq_next);
    let value = OpenSeq { floor: floor.0.into() };
    let done = TransactionDone {
        number: request.number,
        seq_next,
        // This field and the root are filled in from the confirmed commit when the answer is sent.
        seq_stable: Seq(0),
        root: ManifestRoot::default(),
    };
    emit(&ServerAnswer::Transaction(done), &mut cx.scratch.answer);
    let entries = u64::from(request.entries);
    mutant!(ReplayedTwice => let entries = 0);
    stored.entries_void = stored.entries_void.get().saturating_add(entries).into();
    stored.transaction = request.number.into();
    let mut edits = cx.store.edits();
    add_edits(client, &written, order, cx.scratch, &mut edits);
    edits.delete(open_seq(client, request.seq));
    edits.insert(open_seq(client, seq_next), value.as_bytes());
    store_answer(client, &stored, (ClientPart::TransactionAnswer, &cx.scratch.answer), &mut edits);
    match cx.store.apply(&edits, cx.pins) {
        // Only the open transaction can be missing: all other keys were read before.
        Err(Stop::Fail(Error::NotFound)) => return Err(Halt::Refuse(ErrorCode::Stale)),
        made => made?,
    }
    cx.store.trees.next_seq = seq_next.next();
    Ok(Opened::Now { seq_next, floor, has: [0, 1].map(|at| cx.scratch.loans[at].count()) })
}

/// Validates a client's changes. Leaves its remaining loans, its freed extents and its declaration
/// in the scratch memory.
pub(super) fn validate_changes(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    written: &Written<'_>,
) -> Result<(), Halt> {
    cx.scratch.declaration = declaration::with_created(cx, client, written.used)?;
    let Scratch { loans, freed, references, .. } = &mut *cx.scratch;
    check_references(written, (cx.store.volume(), cx.store.trees.era), references)?;
    let (trees, cache, pins) = (&cx.store.trees, &mut cx.store.cache, &mut *cx.pins);
    check_freed(written, cx.volume_blocks, freed)?;
    for (loans, pool) in loans.iter_mut().zip(written.pools()) {
        loans.read(client, pool, trees, cache, pins)?;
    }
    let has_parity = written.runs.iter().any(|run| run.entry.parity_blocks.get() > 0);
    if has_parity && !cache.volume().is_redundant {
        return Err(Halt::Refuse(ErrorCode::Invalid));
    }
    use_loans(written, cx.volume_blocks, loans)?;
    // A replay has read all blocks of its runs, and accepts a bad last one.
    if written.pool == Pool::Journal {
        return Ok(());
    }
    match are_on_device(cx, client, written.runs.iter().map(|run| &run.entry))? {
        true => Ok(()),
        false => Err(Halt::Refuse(ErrorCode::NotArrived)),
    }
}

/// Adds the edits for a client's changes. `order` is the sequence number allocated for them.
pub(super) fn add_edits<'a>(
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
    if let Some(files) = &scratch.declaration {
        edits.put(declaration::key(client), files.ranges().bytes());
    }
    for list in scratch.freed.chunks(LIST_MAX) {
        edits.free(list);
    }
    for list in scratch.references.chunks(LIST_MAX) {
        edits.queue(list);
    }
}

/// The key of a run in level 0. `opened`, the number of the transaction opened when the run was
/// recorded, increases with each recorded transaction.
fn run_key(first: KeyBytes, opened: Seq, index: usize) -> ManifestKey {
    let order = opened.0 * RUNS_MAX as u64 + index as u64;
    ManifestKey { level: 0, first, order: order.into() }
}

/// Collects the extents that a transaction frees. They must be file data, and disjoint.
fn check_freed(
    written: &Written<'_>,
    volume_blocks: u64,
    freed: &mut Vec<Extent, FREED_MAX>,
) -> Result<(), Halt> {
    freed.clear();
    for extent in written.freed.iter().filter(|part| !part.pool.is_reference()) {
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

/// Collects the additions and drops of a transaction, in their order.
fn check_references(
    written: &Written<'_>,
    (volume, era): (&Super, Era),
    references: &mut Vec<PoolPartRecord, FREED_MAX>,
) -> Result<(), Halt> {
    references.clear();
    for part in written.freed.iter().filter(|part| part.pool.is_reference()) {
        let is_allowed = match part.pool {
            Pool::Exposed => volume.has_marks() && (Era(1)..=era).contains(&part.birth),
            pool => volume.has_clones() && pool != Pool::DropRun,
        };
        if !is_allowed || !part.is_inside(volume.blocks()) {
            return Err(Halt::Refuse(ErrorCode::Invalid));
        }
        references.push(PoolPartRecord::new(part)).expect("bounded by the message");
    }
    mutant!(AddPostponed => references.sort_unstable_by_key(|it| it.pool == Pool::Add as u8));
    Ok(())
}

/// Removes from a client's loans what a transaction has used.
fn use_loans(
    written: &Written<'_>,
    volume_blocks: u64,
    loans: &mut [Loans; 4],
) -> Result<(), Halt> {
    mutant!(LoansNotShrunk => return Ok(()));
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
