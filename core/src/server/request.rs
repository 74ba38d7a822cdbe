//! What the functions have in common that carry out requests: they can be run again from the top.
//!
//! * [`greeting`]: a new client.
//! * [`load`]: the clients that are recorded, read at the beginning of a term.
//! * [`loan`]: numbers and space that a client may write to.
//! * [`placement`]: the free extent that a loan is taken from.
//! * [`transaction`]: what a client has written.
//! * [`verify_runs`]: whether that stands on this server's device.
//! * [`farewell`]: the end of a client that writes no more.
//! * [`eviction`]: that of one of which this isn't known.
//! * [`replay`]: what either has left in its journal.
//! * [`compaction`]: what has come of merging that a client was asked for.
//! * [`freed`]: what the server does with freed extents by itself.
//!
//! # Invariants
//!
//! * Each describes all it changes, and makes it at once: once for each [`Progress`].
//! * Where a request takes several such steps, each leaves the trees in a state that is right by
//!   itself.
//! * A numbered request is carried out if its number follows the one in the client's record, and
//!   the same step stores that number and the answer. The stored number is answered again; any
//!   other is refused. One that is refused has changed nothing, and not used its number.
//! * Before its number is compared, such a request is refused only because the client's record
//!   can't be read or says that it was evicted, or for want of a place: clients take any other
//!   refusal for proof that the request was never carried out.
//! * What a request says is checked against what the trees say, never the other way round.
//!
//! What this module deliberately doesn't know: sessions, and when a commit is durable.

pub(super) mod compaction;
pub(super) mod eviction;
pub(super) mod execute;
pub(super) mod farewell;
pub(super) mod freed;
pub(super) mod greeting;
pub(super) mod jobs;
pub(super) mod load;
pub(super) mod loan;
mod placement;
pub(super) mod recall_space;
pub(super) mod replay;
pub(super) mod table;
pub(super) mod throttle;
pub(super) mod transaction;
mod verify_runs;

use crate::block::{Cache, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::btree::VALUE_BYTES_MAX;
use crate::format::extent::Extent;
use crate::format::extents::NotChanged;
use crate::format::records::{
    ClientKey, ClientPart, ClientRecord, ClientState, LIST_MAX, LoanKey, OpenSeqKey, Pool, list,
};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{Emitter, FREED_MAX, Payload, ServerAnswer};
use crate::format::{ClientId, CommitNo, Seq};
use crate::mutant::{Mutant, is_active};
use crate::store::Store;
use crate::store::edits::Edits;
use crate::store::loans::Loans;
use crate::store::reserves::run_zone;
use crate::store::trees::Trees;
use heapless::Vec;
use zerocopy::{FromBytes, IntoBytes};

/// What can be lent, in the order of the sets in [`Scratch`].
const POOLS: [Pool; 4] = [Pool::Data, Pool::Runs, Pool::Inodes, Pool::RunIds];

/// What a function has come to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// A part is done; the rest is for another run.
    More,
    /// All is done. The answer waits for the commit.
    Done,
    /// It was done before, perhaps in the open commit.
    Known,
    /// Whoever it belongs to makes it go on.
    Waits,
    /// A loan has found nothing of what it is to lend: see [`recall`](recall_space).
    Short,
}

/// Why it didn't.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Halt {
    /// It waits, or the volume failed it.
    Stop(Stop),
    /// The request can't be carried out. It has changed nothing.
    Refuse(ErrorCode),
}

/// What a function works on.
pub(super) struct Context<'a, 'm> {
    /// The trees, and the cache that they are in.
    pub(super) store: &'a mut Store<'m>,
    /// The request's blocks.
    pub(super) pins: &'a mut Pins<'m>,
    /// Memory.
    pub(super) scratch: &'a mut Scratch,
    /// Blocks of the volume.
    pub(super) volume_blocks: u64,
}

/// Memory that a run uses and leaves to the next.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// A client's loans, by pool.
    loans: [Loans; 4],
    freed: Vec<Extent, FREED_MAX>,
    answer: Answer,
}

/// An answer as it is kept in the tree of clients.
type Answer = Vec<u8, VALUE_BYTES_MAX>;

/// A list of extents, as trees have it.
type List = Vec<Extent, LIST_MAX>;

impl Context<'_, '_> {
    /// The number of the commit that the request would join. While there is none, nothing it
    /// describes is made either.
    pub(super) fn commit(&self) -> CommitNo {
        self.store.open_commit().unwrap_or(CommitNo(u64::MAX))
    }
}

/// Something in the trees means nothing.
pub(super) fn corrupt(trees: &Trees, what: Corruption) -> Error {
    Error::Corrupt { blkno: trees.clients.root().node.blkno(), what }
}

/// The record of a client.
fn client_record(cx: &mut Context<'_, '_>, client: ClientId) -> Result<ClientRecord, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let key = ClientKey::new(client, ClientPart::Client);
    let value = trees.clients.lookup(key.as_bytes(), cache, cx.pins)?;
    let value = value.ok_or(Halt::Refuse(ErrorCode::Evicted))?;
    let record = ClientRecord::read_from_bytes(value);
    record.map_err(|_| corrupt(trees, Corruption::Bounds).into())
}

/// The record of a client that is mounted.
fn mounted_record(cx: &mut Context<'_, '_>, client: ClientId) -> Result<ClientRecord, Halt> {
    let record = client_record(cx, client)?;
    match record.state == ClientState::Mounted as u8 {
        true => Ok(record),
        false => Err(Halt::Refuse(ErrorCode::Evicted)),
    }
}

/// Whether the request of this number is to be carried out, or was.
fn is_new(number: u64, stored: u64) -> Result<bool, Halt> {
    match number.checked_sub(stored) {
        Some(0) => Ok(is_active(Mutant::NumberedTwice)),
        Some(1) => Ok(true),
        _ => Err(Halt::Refuse(ErrorCode::Invalid)),
    }
}

/// Stores a client's record with the number of a request, and the answer that goes with it.
fn keep_answer<'a>(
    client: ClientId,
    record: &'a ClientRecord,
    (part, answer): (ClientPart, &'a Answer),
    edits: &mut Edits<'a>,
) {
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    edits.put(ClientKey::new(client, part), answer);
}

fn emit(answer: &ServerAnswer<'_>, to: &mut Answer) {
    to.resize_default(to.capacity()).expect("its capacity");
    let mut emitter = Emitter::new(to);
    answer.emit(&mut emitter);
    let used = emitter.used();
    to.truncate(used);
}

/// The key of a client's open transaction.
fn open_seq(client: ClientId, seq: Seq) -> OpenSeqKey {
    OpenSeqKey { seq: seq.0.into(), client: client.0.into() }
}

/// The next list of what a client is lent, of whatever pool, and the extents on it if they are
/// blocks.
fn next_loan(
    cx: &mut Context<'_, '_>,
    client: ClientId,
) -> Result<Option<(LoanKey, Option<List>)>, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let from = LoanKey { client: client.0.into(), pool: 0, part: 0.into() };
    let found = trees.loans.next(from.as_bytes(), cache, cx.pins)?;
    let found = found.and_then(|item| Some((LoanKey::read_from_bytes(item.key).ok()?, item.value)));
    let Some((key, value)) = found.filter(|(key, _)| key.client == from.client) else {
        return Ok(None);
    };
    let extents = copy_list(value, trees)?;
    let are_blocks = matches!(
        Pool::parse(key.pool),
        Ok(Pool::Data | Pool::Runs | Pool::Compaction | Pool::Journal)
    );
    Ok(Some((key, are_blocks.then_some(extents))))
}

/// The extents that this value of a tree is a list of.
pub(super) fn copy_list(value: &[u8], trees: &Trees) -> Result<List, Error> {
    let extents = list(value).map_err(|what| corrupt(trees, what))?;
    Ok(Vec::from_slice(extents).expect("a list is bounded"))
}

/// A free extent for runs: in their zone what is free from the cursor on, or, where that is too
/// short, the shortest of the volume that will do, or the longest.
pub(super) fn find_for_run(
    wanted: u64,
    trees: &Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Extent>, Stop> {
    let mark = pins.mark();
    let zone = run_zone(trees.free.volume_blocks());
    for from in [trees.cursor.max(zone), zone] {
        let found = trees.free.find_at(from, cache, pins)?;
        pins.drop_to(mark);
        if let Some(found) = found
            && found.end().0 - found.start().0.max(from.0) >= wanted
        {
            return Ok(Some(found));
        }
    }
    trees.free.find(wanted, cache, pins)
}

/// The part of such an extent that is taken: from the cursor on, or of what lies in the zone, if
/// there is enough.
pub(super) fn part_for_run(whole: Extent, wanted: u64, trees: &Trees) -> Extent {
    let zone = run_zone(trees.free.volume_blocks());
    let skips = [trees.cursor.max(zone), zone].map(|from| from.0.checked_sub(whole.start().0));
    let enough = |skip: &u64| *skip < whole.len() && whole.len() - skip >= wanted;
    let skip = skips.into_iter().flatten().find(enough).unwrap_or(0);
    Extent::new(whole.start().plus(skip), wanted.min(whole.len() - skip))
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Halt {
        Halt::Stop(stop)
    }
}

impl From<Error> for Halt {
    fn from(error: Error) -> Halt {
        Halt::Stop(error.into())
    }
}

impl From<NotChanged> for Halt {
    fn from(not: NotChanged) -> Halt {
        Halt::Refuse(match not {
            NotChanged::Missing | NotChanged::Overlaps => ErrorCode::Invalid,
            NotChanged::Full => ErrorCode::TooMany,
        })
    }
}
