//! Kernel cache coherence: the TTLs of replies, and the requests that an invalidation waits for.
//!
//! # Invariants
//!
//! * Data with a TTL was read in the attempt that built the reply, under locks that are held when
//!   the attempt ends: a dentry under its directory's lock, attributes under their inode's.
//! * A reply that is built before an invalidation or a lease expiry, and delivered after it, has no
//!   TTL.
//! * Attributes get no TTL if their request waited for a lock. The request may predate the last
//!   invalidation; the kernel then keeps its existing attributes. After a second invalidation
//!   before its next request it would keep them again, when they are stale.
//! * No revoke covers a `.snapshots`, so its name, absence, attributes and entries get no TTL.
//! * A request that a page invalidation waits for gets a slot, even if all others wait for their
//!   locks.

use crate::client::acl::AclKind;
use crate::client::node::engine::Engine;
use crate::client::op::{EntryReader, Op, OpError, Reply, ReplyTtl, WriteAt, entry_bytes};
use crate::format::Ino;
use crate::format::item::NAME_BYTES_MAX;
use crate::format::snapshots::{DIRECTORY_NAME, InoKind};
use crate::lock::client::kernel_cache::BRIEF;
use crate::mutant;
use core::time::Duration;
use outrider_hal::Instant;

/// Whether a page invalidation may wait for this operation: it writes pages back, or the kernel
/// blocks write-back during it. It never waits for its inode's lock.
pub(crate) fn blocks_page_invalidation(op: &Op, engine: &Engine<'_>) -> bool {
    let ino = match op {
        Op::Write { ino, at: WriteAt::Mapped(_), .. } => ino,
        Op::Setattr { ino, set, .. } if set.size.is_some() => ino,
        _ => return false,
    };
    mutant!(NoSlotForPages => return false);
    engine.locks.may_have_dirty_pages(&engine.locks.lock_of(*ino))
}

/// The TTLs for the result of the attempt that has just ended.
pub(crate) fn reply_ttl(
    now: Instant,
    at: usize,
    result: &Result<Reply, OpError>,
    engine: &mut Engine<'_>,
) -> ReplyTtl {
    let invalidations = Some(engine.locks.invalidations());
    let (locks, body) = (&mut engine.locks, engine.slots.body(at));
    let mut last = None;
    let mut may = |ino: Ino| {
        if let InoKind::Views(_) = InoKind::of(ino) {
            return Duration::ZERO;
        }
        let name = locks.lock_of(ino);
        // The entries of a listing mostly have the lock of the one before.
        if let Some((_, ttl)) = last.filter(|(lock, _)| *lock == name) {
            return ttl;
        }
        locks.note_thread(&name, body.request.caller.pid);
        let ttl = match body.request.op {
            Op::Readdir { .. } if engine.fs.is_descending() => locks.grant_listing_ttl(now, &name),
            Op::Getattr { .. } => locks.grant_getattr_ttl(now, &name),
            _ => locks.grant_ttl(now, &name),
        };
        // A starved thread can apply the reply at any time, so its TTL does not bound it.
        if body.request.caller.checked {
            locks.require_invalidation(now, &name);
        }
        last = Some((name, ttl));
        ttl
    };
    let mut is_listing_full = false;
    let (names, attributes) = match (&body.request.op, result) {
        (
            Op::Lookup { dir, .. }
            | Op::Mkdir { dir, .. }
            | Op::Mknod { dir, .. }
            | Op::Symlink { dir, .. }
            | Op::Link { dir, .. },
            Ok(Reply::Entry(attr)),
        ) => (may(*dir), may(attr.ino)),
        (Op::Lookup { dir, .. }, Err(OpError::NotFound)) => (may(*dir), Duration::ZERO),
        // The file that it has truncated may have been unlinked meanwhile.
        (Op::Create { .. }, Ok(Reply::Created(attr, _))) if body.task.has_resized() => {
            (Duration::ZERO, may(attr.ino))
        }
        (Op::Create { dir, .. }, Ok(Reply::Created(attr, _))) => (may(*dir), may(attr.ino)),
        (Op::Getattr { .. } | Op::Setattr { .. }, Ok(Reply::Attr(attr))) => {
            (Duration::ZERO, may(attr.ino))
        }
        (Op::Readdir { ino, plus: true, .. }, Ok(Reply::Bytes)) => {
            let op_buffer = body.request.buffer.as_ref();
            let list = op_buffer.map_or(&[][..], |op_buffer| &op_buffer.buf[..op_buffer.len]);
            let longest = entry_bytes(NAME_BYTES_MAX, true);
            is_listing_full = op_buffer.is_some_and(|it| it.buf.len() < it.len + longest);
            let (names, entries) = (may(*ino), EntryReader::new(list).with_attrs());
            (names, entries.fold(names, |all, entry| all.min(may(entry.ino))))
        }
        (_, _) => (Duration::ZERO, Duration::ZERO),
    };
    let attributes = if body.has_awaited_lock { Duration::ZERO } else { attributes };
    let is_views = matches!(&body.request.op,
        Op::Lookup { name, .. } if name.name().bytes() == DIRECTORY_NAME.as_bytes());
    let names = if names > BRIEF && !is_views { names } else { Duration::ZERO };
    if let Op::Getxattr { ino, name } = &body.request.op
        && body.request.caller.checked
        && AclKind::of(name.name()).is_some()
    {
        engine.locks.require_invalidation(now, &engine.locks.lock_of(*ino));
    }
    let is_cached = body.request.caller.checked;
    mutant!(ListingNotInvalidated => let is_cached = false);
    if let Op::Readdir { ino, .. } = body.request.op
        && is_cached
    {
        engine.locks.require_invalidation(now, &engine.locks.lock_of(ino));
    }
    let epochs = match (&body.request.op, result) {
        (_, Ok(Reply::Entry(attr) | Reply::Created(attr, _) | Reply::Attr(attr))) => {
            engine.locks.epochs(attr.ino)
        }
        (Op::Open { ino, .. } | Op::ReadPages { ino, .. }, Ok(_)) => engine.locks.epochs(*ino),
        _ => None,
    };
    let grant = epochs.map(|epochs| epochs.since).unwrap_or_default();
    let is_open = matches!(result, Ok(Reply::Opened(_)));
    let is_prompt = (epochs.is_some() || is_open) && !body.has_awaited_lock;

    let file_state = body.task.file_state();
    let renamed = body.task.renamed();
    let has_parked = matches!(body.request.op, Op::Getattr { .. }) && engine.slots.has_suspended();
    ReplyTtl {
        names,
        attributes,
        invalidations,
        grant,
        is_prompt,
        has_parked,
        file_state,
        renamed,
        is_listing_full,
    }
}
