//! Loading of the client records at the start of a term: each record with the size of its loans,
//! then the open transactions.

use super::{Context, Halt, Progress, corrupt, declaration};
use crate::error::Corruption;
use crate::format::quorum::{BootId, HostId};
use crate::format::records::{
    ClientKey, ClientPart, ClientRecord, ClientState, OpenSeq, OpenSeqKey, Pool,
};
use crate::format::snapshots::Era;
use crate::format::wire::greeting::Machine;
use crate::format::{ClientId, Seq};
use crate::mutant;
use crate::server::clients::members::{
    Eviction, Member, MemberState, Members, Relocation, Retention,
};
use zerocopy::{FromBytes, IntoBytes};

/// The progress of loading.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) enum Loading {
    /// The clients up to this id are loaded.
    Clients(ClientId),
    /// All clients are loaded, and the open transactions up to this number.
    OpenSeqs(Seq),
}

impl Loading {
    /// The initial state.
    pub(in crate::server) const FIRST: Loading = Loading::Clients(ClientId(0));
}

/// Reads the next recorded client, or the next open transaction.
pub(in crate::server) fn load(
    cx: &mut Context<'_, '_>,
    loading: &mut Loading,
    members: &mut Members<'_>,
) -> Result<Progress, Halt> {
    *loading = match *loading {
        Loading::Clients(after) => match next_client(cx, after)? {
            Some(member) => {
                // An earlier leader may have released its locks, so its files are retained at once.
                let is_replayed = member.is_evicting() && !member.has_journal;
                mutant!(RetainedFilesNotLoaded => let is_replayed = false);
                let files = match is_replayed {
                    true => declaration::read(cx, member.client)?,
                    false => None,
                };
                members.add(member).map_err(Halt::Refuse)?;
                if let Some((files, eviction)) = files.as_ref().zip(member.eviction()) {
                    members.retain_files(member.client, files, eviction.era);
                }
                Loading::Clients(member.client)
            }
            None => Loading::OpenSeqs(Seq(0)),
        },
        Loading::OpenSeqs(after) => {
            let Some((seq, client, floor)) = next_open(cx, after)? else {
                return Ok(Progress::Done);
            };
            if let Some(member) = members.find(client) {
                (member.seq, member.floor) = (seq, floor);
            }
            Loading::OpenSeqs(seq)
        }
    };
    Ok(Progress::More)
}

/// The recorded client that follows this one.
fn next_client(cx: &mut Context<'_, '_>, after: ClientId) -> Result<Option<Member>, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let from = ClientKey::new(after.next(), ClientPart::Client);
    let Some(item) = trees.clients.next(from.as_bytes(), cache, cx.pins)? else { return Ok(None) };
    let key = ClientKey::read_from_bytes(item.key);
    let record = ClientRecord::read_from_bytes(item.value);
    let (Ok(key), Ok(record)) = (key, record) else {
        return Err(corrupt(trees, Corruption::Value).into());
    };
    let client = ClientId(key.client.get());
    let machine = Machine { host: HostId(record.host_id), boot: BootId(record.boot_id) };
    let mut state = MemberState::MOUNTED;
    if record.state == ClientState::Evicted as u8 {
        let mut eviction = Eviction::default();
        eviction.era = record.era();
        if record.flags & ClientRecord::RELOCATED != 0 {
            eviction.relocation = Relocation::Recorded;
        }
        if record.flags & ClientRecord::RETENTION_OVER != 0 {
            eviction.retention = Retention::Over;
        }
        state = MemberState::Evicting(eviction);
    }
    let lent = &mut cx.scratch.loans[Pool::Data as usize - 1];
    lent.read(client, Pool::Trim, trees, cache, cx.pins)?;
    let trimming = lent.count();
    lent.read(client, Pool::Runs, trees, cache, cx.pins)?;
    let runs = lent.count();
    lent.read(client, Pool::Data, trees, cache, cx.pins)?;
    let member = Member::new(client, record.nonce, machine, state);
    Ok(Some(Member {
        is_preemptible: record.flags & ClientRecord::PREEMPTIBLE != 0,
        has_journal: record.has_journal(),
        shard: record.shard.get(),
        snapshot: Era(record.snapshot.get()),
        lent: [lent.count(), runs],
        trimming,
        ..member
    }))
}

/// The next open transaction after `after`, with its client and its floor.
fn next_open(cx: &mut Context<'_, '_>, after: Seq) -> Result<Option<(Seq, ClientId, Seq)>, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let from = OpenSeqKey { seq: after.next().0.into(), client: 0.into() };
    let Some(item) = trees.open_seqs.next(from.as_bytes(), cache, cx.pins)? else {
        return Ok(None);
    };
    let key = OpenSeqKey::read_from_bytes(item.key);
    let value = OpenSeq::read_from_bytes(item.value);
    let (Ok(key), Ok(value)) = (key, value) else {
        return Err(corrupt(trees, Corruption::Bounds).into());
    };
    Ok(Some((Seq(key.seq.get()), ClientId(key.client.get()), Seq(value.floor.get()))))
}
