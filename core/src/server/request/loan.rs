//! The loan handler: lends space and ids to a client, and takes back what the client returns.
//!
//! # Invariants
//!
//! * A loan takes several plans. After each, the record holds a complete answer for the part lent
//!   so far. Once `recorded` is set the request cannot be refused: after any failure it ends with
//!   what it has.
//! * A loan uses only the reserves that its purpose allows: see [`placement`](super::placement).
//! * A journal is lent once, together with another loan, and only if the volume has space to spare.

use super::placement::{place_data, place_run};
use super::{
    Answer, Context, Halt, POOLS, Progress, Scratch, corrupt, emit, is_new, mounted_record,
    store_answer,
};
use crate::error::{Corruption, Stop};
use crate::format::extent::Extent;
use crate::format::journal::{JOURNAL_BLOCKS_MIN, JOURNAL_RUN_IDS};
use crate::format::records::{ClientKey, ClientPart, ClientRecord, LIST_MAX, Pool};
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::snapshots::LIVE_INOS;
use crate::format::wire::message::{
    ClientRequest, LOAN_EXTENTS_MAX, Loan, LoanPurpose, LoanRequest, Payload, PoolPart,
    PoolPartRecord, PoolParts, ServerAnswer,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{BlockNo, ClientId, CommitNo, Ino, RunId};
use crate::lock::GROUP_KEYS;
use crate::mutant;
use crate::store::loans::EXTENTS_HIGH;
use crate::store::reserves::{long_floor, run_zone};
use heapless::Vec;
use outrider_hal::Instant;
use zerocopy::IntoBytes;

/// The maximum number of extents that one request allocates for a pool.
const TAKES_MAX: u32 = 16;
/// A journal takes at most the space available to files divided by this.
const JOURNAL_PART: u64 = 8;

/// The progress of a loan request.
#[derive(Debug, Default)]
pub(in crate::server) struct LoanState {
    /// The extents lent so far.
    pub(in crate::server) lent: Vec<PoolPartRecord, LOAN_EXTENTS_MAX>,
    /// The request's number is recorded, so it can no longer be refused.
    recorded: bool,
    /// The client's new totals of lent blocks, for data and for runs, if they have changed.
    pub(in crate::server) totals: [Option<u64>; 2],
    /// Blocks still to be lent, for data and for runs.
    left: Option<[u64; 2]>,
    takes: u32,
    /// The allocation of a journal has been attempted.
    has_sought_journal: bool,
    /// The purpose of the blocks.
    pub(in crate::server) purpose: LoanPurpose,
    /// The pool for which the volume has no space.
    pub(in crate::server) lacks: Option<Pool>,
    /// Set once the request has found no space.
    pub(in crate::server) space_wait: Option<SpaceWait>,
    /// The request waits no longer, and ends with what it has.
    pub(in crate::server) is_last: bool,
    /// The last commit that the request changed.
    pub(in crate::server) commit: CommitNo,
}

impl LoanState {
    /// Whether the client gets a journal.
    pub(in crate::server) fn has_journal(&self) -> bool {
        self.lent.iter().any(|part| part.pool == Pool::Journal as u8)
    }
}

/// The wait of a loan that has found no space.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct SpaceWait {
    /// The deadline of the wait.
    pub(in crate::server) until: Instant,
    /// The number of free blocks at that time, none of which the loan could use.
    pub(in crate::server) free: u64,
}

/// Runs the next step of a loan request.
pub(in crate::server) fn loan(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    request: &LoanRequest<'_>,
    state: &mut LoanState,
) -> Result<Progress, Halt> {
    match lend(cx, client, request, state) {
        Err(Halt::Refuse(_) | Halt::Stop(Stop::Fail(_))) if state.recorded => Ok(Progress::Done),
        lent => lent,
    }
}

/// Lends the next extent, or the ids.
fn lend(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    request: &LoanRequest<'_>,
    state: &mut LoanState,
) -> Result<Progress, Halt> {
    let stored = mounted_record(cx, client)?;
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    if !state.recorded && !is_new(request.number, stored.loan.get())? {
        let key = ClientKey::new(client, ClientPart::LoanAnswer);
        let value = trees.clients.lookup(key.as_bytes(), cache, cx.pins)?.unwrap_or(&[]);
        let answer = ServerAnswer::parse(Kind::Loan, value);
        let Ok(ServerAnswer::Loan(Loan { lent, .. })) = answer else {
            return Err(corrupt(trees, Corruption::Value).into());
        };
        state.lent.clear();
        state.lent.extend(lent.iter().map(PoolPartRecord::new));
        return Ok(Progress::AlreadyDone);
    }
    state.purpose = request.purpose;
    let wanted = [request.data_blocks, request.run_blocks].map(u64::from);
    let numbers = request.inodes > 0 || request.run_ids > 0 || !request.returned.is_empty();
    let left = *state.left.get_or_insert(wanted);
    let wants_journal = request.journal_blocks > 0 && !stored.has_journal();
    if !state.recorded && (numbers || wanted == [0, 0]) {
        exchange(cx, client, request, stored, state)?;
    } else if state.recorded && wants_journal && !state.has_sought_journal {
        take_journal(cx, client, request, stored, state)?;
        state.has_sought_journal = true;
    } else if !take(cx, client, request.number, stored, state, left)? {
        return Ok(Progress::OutOfSpace);
    }
    let left = state.left.unwrap_or_default();
    let over = left == [0, 0] || state.takes >= 2 * TAKES_MAX || state.lent.is_full();
    let over = over && (!wants_journal || state.has_sought_journal);
    Ok(if over { Progress::Done } else { Progress::More })
}

/// Takes back the returned extents, and lends inode numbers and run ids.
fn exchange(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    request: &LoanRequest<'_>,
    mut stored: ClientRecord,
    state: &mut LoanState,
) -> Result<(), Halt> {
    let commit = cx.commit();
    let Scratch { loans, freed, answer, .. } = &mut *cx.scratch;
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    freed.clear();
    for (loans, pool) in loans.iter_mut().zip(POOLS) {
        loans.read(client, pool, trees, cache, cx.pins)?;
        for extent in request.returned.iter().filter(|extent| extent.pool == pool) {
            let extent = Extent::new(BlockNo(extent.start), extent.count.into());
            loans.remove(extent)?;
            mutant!(ReturnedStaysLent => loans.add(extent)?);
            if matches!(pool, Pool::Data | Pool::Runs) {
                freed.push(extent).expect("bounded by the message");
            }
        }
    }
    // An unsorted list would be treated as corrupt, and its extents would leak.
    freed.sort_unstable_by_key(Extent::start);
    let mut lent = state.lent.clone();
    // A lock covers a group of inodes, so two clients must not allocate from one group.
    let first_ino = match request.inodes {
        0 => trees.next_ino.0,
        _ => trees.next_ino.0.next_multiple_of(GROUP_KEYS),
    };
    if trees.era.0 > 0 && request.inodes > 0 && first_ino + u64::from(request.inodes) > LIVE_INOS {
        return Err(Halt::Refuse(ErrorCode::NoSpace));
    }
    let first_run = trees.next_run.0;
    for (pool, start, count) in
        [(Pool::Inodes, first_ino, request.inodes), (Pool::RunIds, first_run, request.run_ids)]
    {
        if count > 0 {
            loans[pool as usize - 1].add(Extent::new(BlockNo(start), count.into()))?;
            lent.push(PoolPartRecord::new(PoolPart::new(pool, start, count)))
                .expect("the answer is still empty");
        }
    }
    stored.loan = request.number.into();
    emit_loan(request.number, &lent, answer);
    let mut edits = cx.store.edits();
    for (loans, pool) in loans.iter().zip(POOLS) {
        loans.write(client, pool, &mut edits);
    }
    for list in freed.chunks(LIST_MAX) {
        edits.free(list);
    }
    store_answer(client, &stored, (ClientPart::LoanAnswer, answer), &mut edits);
    cx.store.apply(&edits, cx.pins)?;
    let trees = &mut cx.store.trees;
    trees.next_ino = Ino(first_ino + u64::from(request.inodes));
    trees.next_run = RunId(first_run + u64::from(request.run_ids));
    (state.lent, state.recorded, state.commit) = (lent, true, commit);
    state.totals = [0, 1].map(|at| Some(loans[at].count()));
    Ok(())
}

/// Lends one extent of the first pool that still needs blocks. Returns false if none is free and
/// the request has received nothing from that pool.
fn take(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    number: u64,
    mut stored: ClientRecord,
    state: &mut LoanState,
    mut left: [u64; 2],
) -> Result<bool, Halt> {
    let at = usize::from(left[0] == 0);
    let pool = POOLS[at];
    let commit = cx.commit();
    let Scratch { loans, answer, .. } = &mut *cx.scratch;
    let floors = cx.store.floors();
    let (trees, cache, pins) = (&mut cx.store.trees, &mut cx.store.cache, &mut *cx.pins);
    let loans = &mut loans[at];
    loans.read(client, pool, trees, cache, pins)?;
    // On a fragmented volume, the request moves on to the next pool after `TAKES_MAX` extents.
    let served = state.takes >= TAKES_MAX * (at as u32 + 1);
    let full = loans.extents().len() >= EXTENTS_HIGH;
    let wanted = left[at].min(if at == 0 { u32::MAX.into() } else { SEGMENT_BLOCKS });
    let found = match served || full {
        true => None,
        false if pool == Pool::Data => {
            let lent = state.lent.iter().filter(|it| it.pool == pool as u8);
            let lent = lent.map(|it| u64::from(it.count.get())).sum();
            place_data(state.purpose, (wanted, lent), loans.extents(), floors, trees, cache, pins)?
        }
        false => place_run(state.purpose, wanted, floors, trees, cache, pins)?,
    };
    let Some((whole, part)) = found else {
        let has_some = state.lent.iter().any(|extent| extent.pool == pool as u8);
        if !served && !full && !has_some && !state.is_last {
            state.lacks = Some(pool);
            return Ok(false);
        }
        left[at] = 0;
        state.left = Some(left);
        let nothing = left == [0, 0] && !state.recorded;
        return match (nothing, full) {
            (false, _) => Ok(true),
            (true, false) => Err(Halt::Refuse(ErrorCode::NoSpace)),
            (true, true) => Err(Halt::Refuse(ErrorCode::TooMany)),
        };
    };
    loans.add(part)?;
    let mut lent = state.lent.clone();
    let count = u32::try_from(part.len()).expect("at most as many as wanted");
    let fits = lent.push(PoolPartRecord::new(PoolPart::new(pool, part.start().0, count)));
    fits.expect("a loan ends when its answer is full");
    stored.loan = number.into();
    emit_loan(number, &lent, answer);
    let mut edits = cx.store.edits();
    edits.take(whole, part);
    loans.write(client, pool, &mut edits);
    store_answer(client, &stored, (ClientPart::LoanAnswer, answer), &mut edits);
    cx.store.apply(&edits, cx.pins)?;
    if at == 1 {
        cx.store.trees.cursor = part.end();
    }
    state.totals[at] = Some(loans.count());
    left[at] -= part.len();
    (state.lent, state.recorded, state.left) = (lent, true, Some(left));
    (state.takes, state.commit) = (state.takes + 1, commit);
    Ok(true)
}

/// Lends a journal and its run ids, if there is enough space.
fn take_journal(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    request: &LoanRequest<'_>,
    mut stored: ClientRecord,
    state: &mut LoanState,
) -> Result<(), Halt> {
    let commit = cx.commit();
    let Scratch { loans, answer, .. } = &mut *cx.scratch;
    let floors = cx.store.floors();
    let floor = floors.for_long_extents().data();
    let (trees, cache, pins) = (&mut cx.store.trees, &mut cx.store.cache, &mut *cx.pins);
    let enough = long_floor(floor) + u64::from(request.journal_blocks);
    let long = trees.free.count_long(enough, cache, pins)?;
    let spare = trees.free.free_blocks().saturating_sub(floors.data());
    let wanted = u64::from(request.journal_blocks).min(spare / JOURNAL_PART);
    let wanted = wanted.min(long.saturating_sub(long_floor(floor)));
    // The best fit may lie between runs; the longest extent is used then.
    let is_clear = |best: &Extent| best.start().plus(wanted) <= run_zone(cx.volume_blocks);
    let best = trees.free.find(wanted, cache, pins)?.filter(is_clear);
    let longest = trees.free.find(cx.volume_blocks, cache, pins)?;
    let Some(whole) = best.or(longest) else { return Ok(()) };
    let (blocks, _) = whole.split(wanted);
    if blocks.len() < JOURNAL_BLOCKS_MIN.into() {
        return Ok(());
    }
    let ids = Extent::new(BlockNo(trees.next_run.0), JOURNAL_RUN_IDS.into());
    let parts = [(Pool::Journal, blocks), (Pool::RunIds, ids)];
    let mut lent = state.lent.clone();
    for (loans, (pool, extent)) in loans.iter_mut().zip(parts) {
        loans.read(client, pool, trees, cache, pins)?;
        loans.add(extent)?;
        let part = PoolPart::new(pool, extent.start().0, extent.len() as u32);
        lent.push(PoolPartRecord::new(part)).expect("the answer has room in the second plan");
    }
    stored.journal_blocks = (blocks.len() as u16).into();
    emit_loan(request.number, &lent, answer);
    let mut edits = cx.store.edits();
    edits.take(whole, blocks);
    for (loans, (pool, _)) in loans.iter().zip(parts) {
        loans.write(client, pool, &mut edits);
    }
    store_answer(client, &stored, (ClientPart::LoanAnswer, answer), &mut edits);
    cx.store.apply(&edits, cx.pins)?;
    cx.store.trees.next_run = RunId(ids.end().0);
    (state.lent, state.commit) = (lent, commit);
    Ok(())
}

fn emit_loan(number: u64, lent: &[PoolPartRecord], to: &mut Answer) {
    emit(&loan_answer(number, lent), to);
}

/// Builds the answer to the loan request with this number.
pub(in crate::server) fn loan_answer(number: u64, lent: &[PoolPartRecord]) -> ServerAnswer<'_> {
    let lent = PoolParts::new(lent).expect("the server built this list");
    ServerAnswer::Loan(Loan { number, lent })
}

/// Parses the payload of a loan request.
pub(in crate::server) fn parse_loan_request(payload: &[u8]) -> Result<LoanRequest<'_>, Halt> {
    let Ok(ClientRequest::Loan(request)) = ClientRequest::parse(Kind::Loan, payload) else {
        return Err(Halt::Refuse(ErrorCode::Invalid));
    };
    Ok(request)
}
