//! Readers of older roots, and their pins.
//!
//! ```text
//!   New             that commit is confirmed: answered           Renew with a root
//!   ----> Asked(the current commit) -------------> Any root ------------------------> That root
//!              |                                      |   ^ Renew                     |   ^ Renew
//!              |                                      |   +---                        |   +---
//!              +------------------+-------------------+---------------+---------------+
//!                                 v                                   v
//!                     its lease expires, or End      all: the store dropped its deferred frees,
//!                                                    space is short, or the term has ended
//! ```
//!
//! A reader is not a client: it has no record and no loans, and nothing waits for it. It reads the
//! device directly. Its pin only prevents the reuse of the blocks that it reads; see the store's
//! `deferred_frees`.
//!
//! # Invariants
//!
//! * A granted pin holds without interruption from the commit named in the answer, for as long as
//!   renewals succeed. It is granted when that commit is confirmed.
//! * A pin expires one lease after the reader's last message. The number of readers is bounded, and
//!   so is the number of lists deferred for them.
//! * No request is refused space because of readers: no pins exist below `Floors::pins`, and all
//!   are revoked when a request finds too little space.
//! * A reader cannot change the root that it has chosen.
//! * Pins belong to one term, and pin numbers are never reused. Another leader answers that the pin
//!   does not exist.
//!
//! Suppose that a reader reads a block, then renews its pin successfully, and then finds no root of
//! a later term in the ring. The block cannot have been reused before the read: this leader
//! guarantees that for its own term, and a later leader overwrites nothing that an older root
//! references before its own root is durable. The argument needs no clock.

use crate::arena::{Arena, ArenaFull};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{Pin, PinRequest, ServerAnswer};
use crate::format::{CommitNo, RunId, Term};
use crate::node::Next;
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use crate::server::commits::Commits;
use crate::server::freeze::Freeze;
use crate::server::limits::ServerLimits;
use crate::server::log::Log;
use crate::store::Store;
use crate::store::deferred_frees::PinnedRange;
use core::time::Duration;
use outrider_hal::Instant;

/// A reader.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct Reader {
    pub(in crate::server) number: u64,
    /// The oldest commit whose root it may read.
    since: CommitNo,
    /// Once it has chosen: the commit of its root, and the lowest run id that is not in that root.
    chosen: Option<(CommitNo, RunId)>,
    until: Instant,
    /// Its first request, until that is answered.
    asked: Option<Asked>,
}

/// The readers.
pub(in crate::server) struct Readers<'m> {
    places: &'m mut [Option<Reader>],
    /// The last pin number assigned.
    numbers: u64,
    lease: Duration,
}

impl<'m> Readers<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        lease: Duration,
    ) -> Result<Readers<'m>, ArenaFull> {
        Ok(Readers { places: arena.slice(limits.readers_max.into(), |_| None)?, numbers: 0, lease })
    }

    /// Drops all readers.
    pub(in crate::server) fn reset(&mut self) {
        self.places.fill(None);
    }

    fn all(&self) -> impl Iterator<Item = &Reader> {
        self.places.iter().flatten()
    }

    /// Adds a reader of the roots from commit `since` on.
    pub(in crate::server) fn begin(
        &mut self,
        since: CommitNo,
        until: Instant,
        asked: Option<Asked>,
    ) -> Result<(), ErrorCode> {
        let place = self.places.iter_mut().find(|place| place.is_none());
        let place = place.ok_or(ErrorCode::TooMany)?;
        self.numbers += 1;
        let number = self.numbers;
        *place = Some(Reader { number, since, chosen: None, until, asked });
        Ok(())
    }

    /// Renews a reader's pin. The reader may choose a root no newer than `newest`.
    pub(in crate::server) fn renew(
        &mut self,
        number: u64,
        chosen: Option<(CommitNo, RunId)>,
        newest: CommitNo,
        until: Instant,
    ) -> Result<Reader, ErrorCode> {
        let reader = self.places.iter_mut().flatten().find(|reader| reader.number == number);
        let reader = reader.ok_or(ErrorCode::NotFound)?;
        if let Some((commit, _)) = chosen {
            let is_other = reader.chosen.is_some_and(|(before, _)| before != commit);
            if is_other || commit < reader.since || commit > newest {
                return Err(ErrorCode::Invalid);
            }
            reader.chosen = reader.chosen.or(chosen);
        }
        reader.until = until;
        Ok(*reader)
    }

    /// Removes a reader.
    pub(in crate::server) fn end(&mut self, number: u64) -> Result<Reader, ErrorCode> {
        let is_it =
            |place: &&mut Option<Reader>| place.is_some_and(|reader| reader.number == number);
        let place = self.places.iter_mut().find(is_it);
        place.and_then(Option::take).ok_or(ErrorCode::NotFound)
    }

    /// Removes and returns one reader whose lease has expired, or any reader if `all` is set.
    pub(in crate::server) fn expire(&mut self, now: Instant, all: bool) -> Option<Reader> {
        let is_over =
            |place: &&mut Option<Reader>| place.is_some_and(|reader| all || reader.until <= now);
        self.places.iter_mut().find(is_over).and_then(Option::take)
    }

    /// The roots and runs that any reader may reach.
    pub(in crate::server) fn pinned_range(&self) -> Option<PinnedRange> {
        let any = (CommitNo(u64::MAX), RunId(u64::MAX));
        let chosen = || self.all().map(|reader| reader.chosen.unwrap_or(any));
        Some(PinnedRange {
            since: self.all().map(|reader| reader.since).min()?,
            upto: chosen().map(|(commit, _)| commit).max()?,
            runs: chosen().map(|(_, run)| run).max()?,
        })
    }

    /// The earliest expiry time of a lease.
    pub(in crate::server) fn timeout(&self) -> Option<Instant> {
        self.all().map(|reader| reader.until).min()
    }

    /// Handles a reader's pin request. Returns `None` if the answer waits for a commit.
    pub(in crate::server) fn on_pin(
        &mut self,
        now: Instant,
        asked: Asked,
        request: &PinRequest,
        freeze: &Freeze,
        store: &mut Store<'_>,
        commits: &mut Commits,
    ) -> Result<Option<Pin>, ErrorCode> {
        let until = now.plus(self.lease);
        let pin = match *request {
            // A new pin needs a commit.
            PinRequest::New if freeze.holds_requests() => return Err(ErrorCode::Busy),
            PinRequest::New if is_short_of_space(store) => return Err(ErrorCode::NoSpace),
            PinRequest::New => {
                self.begin(store.current_commit(), until, Some(asked))?;
                if store.open_commit().is_some() {
                    commits.close_soon(now);
                }
                None
            }
            PinRequest::Renew { term, .. } | PinRequest::End { term, .. }
                if term != store.term() =>
            {
                return Err(ErrorCode::NotFound);
            }
            PinRequest::Renew { term, number, commit } => {
                // A reader may choose a root that is durable but not yet confirmed. The ids of all
                // its runs have been assigned by now.
                let newest = commits.confirmed().next();
                let chosen = commit.map(|commit| (commit, store.trees.next_run));
                Some(self.renew(number, chosen, newest, until)?.pin(term, self.lease))
            }
            PinRequest::End { term, number } => Some(self.end(number)?.pin(term, Duration::ZERO)),
        };
        store.set_pinned(self.pinned_range());
        Ok(pin)
    }

    /// Answers the readers that waited for this commit.
    pub(in crate::server) fn on_confirmed(
        &mut self,
        term: Term,
        commit: CommitNo,
        clients: &mut Clients<'_>,
    ) {
        for reader in self.places.iter_mut().flatten() {
            if reader.since <= commit
                && let Some(asked) = reader.asked.take()
            {
                // A reader that has disconnected is removed when its lease expires.
                clients.answer(asked, Ok(ServerAnswer::Pin(reader.pin(term, self.lease))));
            }
        }
    }

    /// Removes the readers whose lease has expired. Removes all readers if the deferred frees were
    /// dropped, or if their space is needed.
    pub(in crate::server) fn step(
        &mut self,
        now: Instant,
        store: &mut Store<'_>,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) -> Next {
        let is_wanted = store.deferred.blocks() > 0 && is_short_of_space(store);
        let is_lost = store.deferred.take_lost() || is_wanted;
        let mut has_changed = false;
        while let Some(reader) = self.expire(now, is_lost) {
            has_changed = true;
            log.counters.pins_lost += u64::from(is_lost);
            if let Some(asked) = reader.asked {
                clients.answer(asked, Err(ErrorCode::Busy));
            }
        }
        if has_changed {
            store.set_pinned(self.pinned_range());
        }
        self.timeout().into()
    }
}

fn is_short_of_space(store: &Store<'_>) -> bool {
    store.trees.free.free_blocks() < store.floors().pins()
}

impl Reader {
    fn pin(&self, term: Term, lease: Duration) -> Pin {
        let lease_ms = u32::try_from(lease.as_millis()).unwrap_or(u32::MAX);
        Pin { term, number: self.number, commit: self.since, lease_ms }
    }
}
