//! The shard handler: gives a client the usage counters that it may write.
//!
//! # Invariants
//!
//! * No two client records have the same shard, and a record's shard never changes.
//! * A shard is free again when its record is deleted, which follows the replay of that client's
//!   journal. The answer waits for a confirmed commit, so its root contains that replay.

use super::{Context, Halt, Progress, mounted_record};
use crate::format::ClientId;
use crate::format::account::Shard;
use crate::format::records::{ClientKey, ClientPart};
use crate::format::super_block::CLIENTS_MAX;
use crate::format::wire::ErrorCode;
use crate::mutant;
use crate::server::clients::members::{Member, Members};
use zerocopy::IntoBytes;

/// Records the lowest free shard for a client that has none. `shard` gets the client's shard.
pub(in crate::server) fn assign(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    members: &mut Members<'_>,
    shard: &mut Shard,
) -> Result<Progress, Halt> {
    let mut record = mounted_record(cx, client)?;
    if record.shard.get() != 0 {
        *shard = Shard(record.shard.get());
        return Ok(Progress::AlreadyDone);
    }
    *shard = lowest_free(members.all()).ok_or(Halt::Refuse(ErrorCode::TooMany))?;
    record.shard = shard.0.into();
    let mut edits = cx.store.edits();
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    cx.store.apply(&edits, cx.pins)?;
    if let Some(member) = members.find(client) {
        member.shard = shard.0;
    }
    Ok(Progress::Done)
}

fn lowest_free(members: &[Member]) -> Option<Shard> {
    let mut taken = [0u64; CLIENTS_MAX as usize / 64 + 1];
    for member in members {
        mutant!(ShardBeforeReplay if member.has_journal => continue);
        if let Some(word) = taken.get_mut(usize::from(member.shard / 64)) {
            *word |= 1 << (member.shard % 64);
        }
    }
    let is_free = |shard: &u16| taken[usize::from(shard / 64)] & 1 << (shard % 64) == 0;
    (Shard::FIRST.0..=CLIENTS_MAX as u16).find(is_free).map(Shard)
}
