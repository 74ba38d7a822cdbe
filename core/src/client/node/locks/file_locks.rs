//! File locks: connects the file lock client to the platform, the lease and the leader.
//!
//! # Invariants
//!
//! * A lock is granted to a program only under the lease. Without it a request waits, or is
//!   cancelled.
//! * A lock request takes no slot, so a blocked one delays no other request.
//! * A close completes when its process's locks are released on all hosts, or earlier if the
//!   connection or the lease ends.
//! * If the client loses its file locks, the mount has ended: all pending and later requests fail.

use crate::client::node::Violation;
use crate::client::node::conditions::Conditions;
use crate::client::node::engine::Engine;
use crate::client::node::link::Link;
use crate::client::node::slots::{Park, PendingAnswer, Stage};
use crate::client::op::{OpError, Reply, RequestId};
use crate::file_locks::client::{CallId, Outcome, Tables};
use crate::file_locks::{FileLock, Message};
use crate::format::ClientId;
use crate::format::wire::Kind;
use crate::format::wire::greeting::FEATURE_LARGE_LOCK_TABLES;
use crate::format::wire::message::{ClientRequest, FILE_LOCKS_MAX, FileLockList, FileLockRecord};
use heapless::Vec;
use outrider_hal::Instant;

/// Applies the leader's file lock messages.
pub(crate) fn on_messages(
    list: &FileLockList<'_>,
    engine: &mut Engine<'_>,
) -> Result<(), Violation> {
    for record in list.records() {
        let message = Message::parse(record).map_err(|_| Violation)?;
        engine.file_locks.handle(&message).map_err(|_| Violation)?;
    }
    Ok(())
}

/// The next answer to a lock request.
pub(crate) fn poll_answer(
    has_lease: bool,
    engine: &mut Engine<'_>,
    link: &Link<'_>,
) -> Option<(RequestId, Result<Reply, OpError>)> {
    let (CallId(id), outcome) = engine.file_locks.poll_answer(has_lease)?;
    let result = match outcome {
        Outcome::Done => Ok(Reply::Empty),
        Outcome::Free => Ok(Reply::FileLock(None)),
        Outcome::Held(held) => {
            let client = held.owner.client;
            let is_here = client == ClientId(0) || Some(client) == link.leader.session.client();
            let pid = if is_here { held.pid } else { 0 };
            Ok(Reply::FileLock(Some(FileLock { pid, ..held })))
        }
        Outcome::Refused => Err(OpError::Again),
        Outcome::NoLocks => Err(OpError::NoLocks),
        Outcome::Deadlock => Err(OpError::Deadlock),
        Outcome::Interrupted => Err(OpError::Interrupted),
        Outcome::Lost => Err(OpError::Io),
    };
    Some((RequestId(id), result))
}

/// Starts file lock recovery with a new leader.
pub(crate) fn on_new_leader(engine: &mut Engine<'_>, link: &Link<'_>) {
    let is_large = link.has_features(FEATURE_LARGE_LOCK_TABLES);
    let tables = if is_large { Tables::Large } else { Tables::Small };
    engine.file_locks.handle_leader(tables);
}

/// Makes the decisions that need no leader, and completes closes.
pub(crate) fn step(now: Instant, mount: Conditions, engine: &mut Engine<'_>, link: &Link<'_>) {
    if !engine.file_locks.is_idle() {
        engine.file_locks.handle_time(now);
        if !link.is_up() {
            engine.file_locks.disconnected();
        }
        if mount.may_submit {
            engine.file_locks.step();
        }
    }
    step_closes(mount, engine, link);
}

fn step_closes(mount: Conditions, engine: &mut Engine<'_>, link: &Link<'_>) {
    while let Some(at) = engine.slots.oldest_parked(|park| {
        matches!(park, Park::Closing(closing)
                if engine.file_locks.has_closed(*closing, link.reaches_leader()))
    }) {
        if link.lease.is_expired() && !mount.has_ended() {
            // Do not wait for the next lease: this reply does not depend on one.
            engine.slots.body(at).unleased = true;
            engine.slots.set_answer(at, PendingAnswer::Done(Ok(Reply::Empty)));
        } else {
            engine.slots.set_stage(at, Stage::Ready);
        }
    }
}

/// Sends the next batch of file lock messages, once the previous one is answered.
pub(crate) fn send_batch(engine: &mut Engine<'_>, link: &mut Link<'_>) {
    if engine.file_locks.is_idle() || !link.can_send(Kind::FileLocks) {
        return;
    }
    let batch = engine.file_locks.poll_batch();
    let records: Vec<FileLockRecord, FILE_LOCKS_MAX> = batch.iter().map(Message::emit).collect();
    if let Ok(list) = FileLockList::new(&records) {
        let sent = link.leader.session.request(&ClientRequest::FileLocks(list));
        assert!(sent.is_ok(), "can_request was checked");
        engine.counters.file_lock_messages += 1;
    }
}
