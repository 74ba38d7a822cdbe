//! The eviction handler: marks the record and quarantines the loans of a client that may still
//! write.
//!
//! # Invariants
//!
//! * The mark comes first. The same plan closes the open transaction, unless a
//!   [replay](super::replay) follows. Loans are then quarantined one list at a time. If the leader
//!   crashes meanwhile, its successor finds the mark and continues.
//! * If the client has marked its overwrites, that plan also begins an era. The client has never
//!   learned of it, so all blocks that it may write are older.
//! * Only the client's [farewell](super::farewell) frees its quarantined space.

use super::{Context, Halt, Progress, client_record, copy_list, corrupt, next_loan, open_seq};
use crate::format::extent::Extent;
use crate::format::records::{
    ClientKey, ClientPart, ClientRecord, ClientState, OwnerKind, Pool, QuarantineKey, list,
};
use crate::format::snapshots::Era;
use crate::format::{ClientId, CommitNo, Seq};
use crate::mutant;
use zerocopy::{FromBytes, IntoBytes};

/// The progress of an eviction.
#[derive(Debug, Default)]
pub(in crate::server) struct EvictState {
    /// The record is marked as evicted.
    pub(in crate::server) marked: bool,
    /// The same step closed the open transaction.
    pub(in crate::server) is_closed: bool,
    /// The era that the eviction has begun, or 0.
    pub(in crate::server) era: Era,
    /// The number of the client's quarantined lists.
    parts: u16,
    /// The blocks in those lists.
    pub(in crate::server) blocks: u64,
    /// The last commit that the eviction changed.
    pub(in crate::server) commit: CommitNo,
}

/// Runs the next step of the eviction of a client whose open transaction is `seq`. Sets
/// [`EvictState::is_closed`] when it closes that transaction.
pub(in crate::server) fn evict(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    seq: Seq,
    state: &mut EvictState,
) -> Result<Progress, Halt> {
    if !state.marked {
        return mark(cx, client, seq, state).map(|()| Progress::More);
    }
    count_lists(cx, client, state)?;
    let commit = cx.commit();
    let Some((key, lent)) = next_loan(cx, client)? else { return Ok(Progress::Done) };
    let mut edits = cx.store.edits();
    edits.delete(key);
    let lent = lent.as_ref();
    mutant!(EvictionFreesLoans => let lent = lent.inspect(|&it| _ = edits.free(it)).and(None));
    mutant!(EvictionFreesTrim if key.pool == Pool::Trim as u8 =>
        let lent = lent.inspect(|&it| _ = edits.free(it)).and(None)
    );
    if let Some(lent) = lent {
        edits.insert(quarantine_key(client, state.parts), lent.as_bytes());
    }
    cx.store.apply(&edits, cx.pins)?;
    state.commit = commit;
    Ok(Progress::More)
}

/// Marks the record, and closes the open transaction unless the client has a journal.
fn mark(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    seq: Seq,
    state: &mut EvictState,
) -> Result<(), Halt> {
    let commit = cx.commit();
    let mut record = client_record(cx, client)?;
    if record.state == ClientState::Evicted as u8 {
        // Marked by an earlier leader, or by a failed attempt whose commit may not be durable.
        (state.marked, state.commit) = (true, cx.store.last_changed_commit());
        state.era = record.era();
        mutant!(EvictionEraNotLoaded => state.era = Era(0));
        return Ok(());
    }
    record.state = ClientState::Evicted as u8;
    let era = Era(cx.store.trees.era.0 + 1);
    if record.flags & ClientRecord::MARKS != 0 && era < Era::NEVER {
        record.eviction_era = era.0.into();
    }

    let mut edits = cx.store.edits();
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    let closes = !record.has_journal();
    mutant!(SeqClosedAtMark => let closes = true);
    if closes && seq != Seq(0) {
        edits.delete(open_seq(client, seq));
    }
    cx.store.apply(&edits, cx.pins)?;

    (state.marked, state.is_closed, state.commit) = (true, closes, commit);
    state.era = record.era();
    cx.store.trees.era = cx.store.trees.era.max(state.era);
    Ok(())
}

/// An update of a client's record, for the benefit of later leaders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum RecordUpdate {
    /// The retained locks of the evicted client have expired.
    RetentionOver,
    /// No file has a written block that the evicted client has exposed.
    Relocated,
    /// Another host has the same machine-id.
    DuplicateMachineId,
    /// Whether a preempt of its host's key fences the client. Its commit confirms a registration.
    Preemptible(bool),
    /// The client has mounted this snapshot.
    Snapshot(Era),
}

/// Applies the update to the client's record.
pub(in crate::server) fn update_record(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    what: RecordUpdate,
) -> Result<Progress, Halt> {
    let mut record = client_record(cx, client)?;
    match what {
        RecordUpdate::RetentionOver => record.flags |= ClientRecord::RETENTION_OVER,
        RecordUpdate::Relocated => record.flags |= ClientRecord::RELOCATED,
        RecordUpdate::Preemptible(true) => record.flags |= ClientRecord::PREEMPTIBLE,
        RecordUpdate::Preemptible(false) => record.flags &= !ClientRecord::PREEMPTIBLE,
        RecordUpdate::Snapshot(era) => {
            mutant!(SnapshotMountNotRecorded => let era = Era(0));
            record.snapshot = era.0.into();
        }
        RecordUpdate::DuplicateMachineId => (record.host_id, record.boot_id) = ([0; 16], [0; 16]),
    }
    let mut edits = cx.store.edits();
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    cx.store.apply(&edits, cx.pins)?;
    Ok(Progress::Done)
}

/// Counts the client's lists that are in quarantine already.
fn count_lists(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    state: &mut EvictState,
) -> Result<(), Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let mark = cx.pins.mark();
    loop {
        let key = quarantine_key(client, state.parts);
        let found = trees.quarantine.lookup(key.as_bytes(), cache, cx.pins)?;
        let Some(value) = found else { break };
        let extents = list(value).map_err(|what| corrupt(trees, what))?;
        state.blocks += extents.iter().map(Extent::len).sum::<u64>();
        state.parts += 1;
        cx.pins.drop_to(mark);
    }
    cx.pins.drop_to(mark);
    Ok(())
}

/// Frees the next quarantined list of a fenced client. Returns whether there was one.
pub(super) fn free_quarantined(cx: &mut Context<'_, '_>, client: ClientId) -> Result<bool, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let from = quarantine_key(client, 0);
    let found = trees.quarantine.next(from.as_bytes(), cache, cx.pins)?;
    let found =
        found.and_then(|item| Some((QuarantineKey::read_from_bytes(item.key).ok()?, item.value)));
    let ours = |key: &QuarantineKey| key.kind == from.kind && key.owner == from.owner;
    let Some((key, value)) = found.filter(|(key, _)| ours(key)) else { return Ok(false) };
    let waits = copy_list(value, trees)?;
    let mut edits = cx.store.edits();
    edits.delete(key);
    edits.free(&waits);
    cx.store.apply(&edits, cx.pins)?;
    Ok(true)
}

fn quarantine_key(client: ClientId, part: u16) -> QuarantineKey {
    QuarantineKey { kind: OwnerKind::Client as u8, owner: client.0.into(), part: part.into() }
}
