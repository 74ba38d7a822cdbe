//! Declarations: the files to which a client may have writes in flight, in the clients tree.
//!
//! # Invariants
//!
//! * A client's request replaces its declaration, and is refused after the eviction mark.
//! * The plan that records a transaction or a journal entry adds the files that it creates. Their
//!   blocks leave the client's loan in that plan, and writes to them may be in flight.
//! * A client without a declaration has promised nothing. Its locks are retained instead.
//! * A client that has promised to mark its overwrites has a declaration. On a volume with marks, a
//!   new client has promised that, and has declared no file.

use super::{Context, Halt, Progress, corrupt, mounted_record};
use crate::format::ClientId;
use crate::format::file_set::{FileRanges, FileSet};
use crate::format::records::{ClientKey, ClientPart, ClientRecord};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::PoolParts;
use crate::mutant;
use zerocopy::IntoBytes;

/// The key of a client's declaration.
pub(in crate::server) fn key(client: ClientId) -> ClientKey {
    ClientKey::new(client, ClientPart::Declaration)
}

/// Replaces a client's declaration with the ranges in `payload`.
pub(in crate::server) fn declare(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    payload: &[u8],
    is_marked: bool,
) -> Result<Progress, Halt> {
    let files = FileRanges::parse(payload).map_err(|_| Halt::Refuse(ErrorCode::Invalid))?;
    let mut record = mounted_record(cx, client)?;
    let mut edits = cx.store.edits();
    if is_marked && record.flags & ClientRecord::MARKS == 0 {
        record.flags |= ClientRecord::MARKS;
        record.eviction_era = 0.into();
        edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    }
    edits.put(key(client), files.bytes());
    cx.store.apply(&edits, cx.pins)?;
    Ok(Progress::Done)
}

/// A client's declaration, if it has one.
pub(in crate::server) fn read(
    cx: &mut Context<'_, '_>,
    client: ClientId,
) -> Result<Option<FileSet>, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let Some(value) = trees.clients.lookup(key(client).as_bytes(), cache, cx.pins)? else {
        return Ok(None);
    };
    let files = FileRanges::parse(value).map_err(|what| corrupt(trees, what))?;
    Ok(Some(FileSet::of(files)))
}

/// A client's declaration with the inodes among `used`; `None` if there is nothing to update.
pub(in crate::server) fn with_created(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    used: PoolParts<'_>,
) -> Result<Option<FileSet>, Halt> {
    mutant!(CreatedNotDeclared => return Ok(None));
    if used.inodes().next().is_none() {
        return Ok(None);
    }
    let Some(mut files) = read(cx, client)? else { return Ok(None) };
    used.inodes().for_each(|range| files.add(range));
    Ok(Some(files))
}
