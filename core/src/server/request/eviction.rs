//! An eviction: what becomes of what a client has that may still be writing.
//!
//! # Invariants
//!
//! * The mark comes first, in one plan with the end of the open transaction unless a
//!   [replay](super::replay) is to follow. After that, loans go into quarantine list by list; a
//!   leader that dies meanwhile leaves the rest to the next, which finds the mark.
//! * What is quarantined is freed by the client's [farewell](super::farewell), and by nothing else.
//!
//! What this module deliberately doesn't know: who is evicted, and what proves that one is gone.

use super::{Context, Halt, Progress, client_record, copy_list, corrupt, next_loan, open_seq};
use crate::format::extent::Extent;
use crate::format::records::{
    ClientKey, ClientPart, ClientRecord, ClientState, OwnerKind, QuarantineKey, list,
};
use crate::format::{ClientId, CommitNo, Seq};
use crate::mutant::{Mutant, is_active};
use zerocopy::{FromBytes, IntoBytes};

/// How far an eviction is.
#[derive(Debug, Default)]
pub(in crate::server) struct EvictState {
    /// The record says so.
    pub(in crate::server) marked: bool,
    /// The open transaction has ended with that.
    pub(in crate::server) is_closed: bool,
    /// Quarantined lists of the client.
    parts: u16,
    /// Blocks on them.
    pub(in crate::server) blocks: u64,
    /// The last commit that it changed something in.
    pub(in crate::server) commit: CommitNo,
}

/// Carries out the next part of an eviction of a client whose open transaction is `seq`. That it is
/// open no more is said by [`EvictState::is_closed`].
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
    match &lent {
        Some(lent) if is_active(Mutant::EvictionFreesLoans) => drop(edits.free(lent)),
        Some(lent) => edits.insert(quarantine_key(client, state.parts), lent.as_bytes()),
        None => {}
    }
    cx.store.make(&edits, cx.pins)?;
    state.commit = commit;
    Ok(Progress::More)
}

/// Marks the record, and ends the open transaction unless the journal has some of it.
fn mark(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    seq: Seq,
    state: &mut EvictState,
) -> Result<(), Halt> {
    let commit = cx.commit();
    let mut record = client_record(cx, client)?;
    if record.state == ClientState::Evicted as u8 {
        // By an earlier leader, or by an attempt that failed and may not be durable.
        (state.marked, state.commit) = (true, cx.store.changed());
        return Ok(());
    }
    record.state = ClientState::Evicted as u8;
    let mut edits = cx.store.edits();
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    let closes = !record.has_journal() || is_active(Mutant::SeqClosedAtMark);
    if closes && seq != Seq(0) {
        edits.delete(open_seq(client, seq));
    }
    cx.store.make(&edits, cx.pins)?;
    (state.marked, state.is_closed, state.commit) = (true, closes, commit);
    Ok(())
}

/// What has become known of a client, for later leaders to know, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Note {
    /// What it may still write in place, evicted as it is, is not waited for any more.
    GhostOver,
    /// Another machine has the name of its machine.
    Namesake,
}

/// Records it.
pub(in crate::server) fn note(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    what: Note,
) -> Result<Progress, Halt> {
    let mut record = client_record(cx, client)?;
    match what {
        Note::GhostOver => record.flags |= ClientRecord::GHOST_OVER,
        Note::Namesake => (record.host_id, record.boot_id) = ([0; 16], [0; 16]),
    }
    let mut edits = cx.store.edits();
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    cx.store.make(&edits, cx.pins)?;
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

/// Frees the next quarantined list of a client that is proven gone. Whether there was one.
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
    cx.store.make(&edits, cx.pins)?;
    Ok(true)
}

fn quarantine_key(client: ClientId, part: u16) -> QuarantineKey {
    QuarantineKey { kind: OwnerKind::Client as u8, owner: client.0.into(), part: part.into() }
}
