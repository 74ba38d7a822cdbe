//! Scans: the requests that read a range of the newest root, without locks and bypassing the item
//! cache. They are the pages of [change feeds](feed), the listings of [quota accounts](accounts),
//! and the searches, the index and the totals of tags.
//!
//! ```text
//!   Committed --own changes committed--> Feed --new root, reader free--> Reading --> answer
//!                                         ^------- the next window ---------+
//! ```
//!
//! # Invariants
//!
//! * At most one read is in progress, and waiting requests are served in arrival order.

mod accounts;
mod feed;

use super::engine::Engine;
use super::link::Link;
use super::slots::{Park, Stage};
use crate::client::items::Range;
use crate::client::items::key::key_bytes;
use crate::client::op::query::Query;
use crate::client::op::quota::QuotaOp;
use crate::client::op::{Op, OpError, Reply};
use crate::error::Error;
use crate::format::Seq;
use crate::format::key::Key;
use crate::node::{More, Next};

/// The wait for the reader, with no need for a newer root.
pub(super) const AWAITS_READER: Stage = Stage::Parked(Park::Feed { question: 0 });

/// The part of a mount that serves scans.
#[derive(Debug, Default)]
pub(super) struct Scans {
    /// Changes up to this number are all in the newest root.
    stable: Seq,
    /// The slot of the request that the reader is serving, and `stable` when the read began.
    reading: Option<(usize, Seq)>,
}

impl Scans {
    /// Records a stable number, whose root is already known.
    pub(super) fn note_stable(&mut self, stable: Seq) {
        // The order of arrival is irrelevant: a stable number stays stable.
        self.stable = self.stable.max(stable);
    }

    /// The stable sequence number.
    pub(super) fn stable(&self) -> Seq {
        self.stable
    }

    /// Accepts a walk of a feed or a listing of accounts. It waits for a root that contains this
    /// client's synced changes, or its counters.
    pub(super) fn accept(at: usize, engine: &mut Engine<'_>, link: &Link<'_>) {
        let request = &mut engine.slots.body(at).request;
        let edits = match request.op {
            Op::Quota(_) if !engine.fs.accounts.is_enabled() => Err(OpError::NotSupported),
            _ if request.caller.uid != 0 => Err(OpError::NotPermitted),
            Op::Quota(_) => accounts::prepare(request).map(|()| engine.fs.accounts.changed()),
            _ => feed::prepare(request).map(|()| engine.journal.synced().data),
        };
        let park = match edits {
            Ok(edits) if edits > engine.journal.recorded() => Park::Committed { edits },
            Ok(_) => Park::Feed { question: link.lease.next_request() },
            Err(error) => return engine.slots.finish(at, Err(error)),
        };
        engine.slots.set_stage(at, Stage::Parked(park));
    }

    /// Resumes the scans that waited for a commit.
    pub(super) fn on_committed(engine: &mut Engine<'_>, link: &Link<'_>) {
        let (recorded, question) = (engine.journal.recorded(), link.lease.next_request());
        let is_recorded =
            |park: &Park| matches!(park, Park::Committed { edits } if *edits <= recorded);
        while let Some(at) = engine.slots.oldest_parked(is_recorded) {
            engine.slots.set_stage(at, Stage::Parked(Park::Feed { question }));
        }
    }

    /// Starts the next read, unless the reader is busy. The reader then needs a step.
    pub(super) fn step(&mut self, engine: &mut Engine<'_>, link: &Link<'_>) -> Next {
        let has_root =
            |park: &Park| matches!(park, Park::Feed { question } if link.lease.has_root(*question));
        while let Some(at) = engine.slots.oldest_parked(has_root) {
            let request = &mut engine.slots.body(at).request;
            let range = match request.op {
                Op::Quota(QuotaOp::List { first, last }) => Some((first, last)),
                Op::Query(_) => feed::next_range(request, self.stable),
                _ => next_tag_range(at, engine),
            };
            let Some((first, last)) = range else {
                engine.slots.finish(at, Ok(Reply::Bytes));
                continue;
            };
            if engine
                .reader
                .scan(Range { first: key_bytes(&first), last: key_bytes(&last) })
                .is_err()
            {
                break;
            }
            self.reading = Some((at, self.stable));
            engine.slots.set_stage(at, Stage::Parked(Park::Reading));
            return Next::Again;
        }
        Next::Idle
    }

    /// Handles the result of a read, if it was for a request that still waits.
    pub(super) fn on_scanned(&mut self, result: Result<(), Error>, engine: &mut Engine<'_>) {
        let waits =
            |(at, _): &(usize, Seq)| engine.slots.stage(*at) == Stage::Parked(Park::Reading);
        let Some((at, stable)) = self.reading.take().filter(waits) else { return };
        let body = engine.slots.body(at);
        let (Some(buffer), Ok(()), Some(found)) =
            (&mut body.request.buffer, result, engine.reader.scanned())
        else {
            return engine.slots.finish(at, Err(OpError::Io));
        };
        let (items, through) = (found.items(), Key::from(*found.last()));
        let more = match &mut body.request.op {
            Op::Query(Query::Walk { first, last, is_stable, .. }) => {
                let last = feed::page_end(*last, *is_stable, stable);
                Ok(feed::take_keys(first, last, stable, buffer, found.keys(), found.last()))
            }
            Op::Quota(QuotaOp::List { first, last }) => {
                accounts::take_items(first, last, buffer, items, &through)
            }
            Op::Tags { query, .. } => {
                engine.fs.take_tag_items(&mut body.task, query, buffer, items, through)
            }
            _ => unreachable!("only scans wait for a read"),
        };
        match more {
            Ok(More::Yes) => engine.slots.set_stage(at, AWAITS_READER),
            ended => engine.slots.finish(at, ended.map(|_| Reply::Bytes)),
        }
    }
}

/// The keys that a request has yet to read, if it is a prepared scan of tags. Its attempt has made
/// sure that the root is new enough.
pub(super) fn next_tag_range(at: usize, engine: &mut Engine<'_>) -> Option<(Key, Key)> {
    let body = engine.slots.body(at);
    let Op::Tags { query, .. } = &body.request.op else { return None };
    engine.fs.next_tag_scan(&mut body.task, query)
}
