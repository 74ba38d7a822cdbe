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
use crate::format::wire::message::{Outcome, Pin, PinRequest, ServerAnswer};
use crate::format::{CommitNo, RunId, Term};
use crate::net::{SessionId, Ticket};
use crate::server::Server;
use crate::server::limits::ServerLimits;
use crate::server::timers::Timer;
use crate::store::deferred_frees::PinnedRange;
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

/// A request that waits for its answer.
type Asked = (SessionId, Ticket);

/// The readers.
pub(in crate::server) struct Readers<'m> {
    places: &'m mut [Option<Reader>],
    /// The last pin number assigned.
    numbers: u64,
}

impl<'m> Readers<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
    ) -> Result<Readers<'m>, ArenaFull> {
        Ok(Readers { places: arena.slice(limits.readers_max.into(), |_| None)?, numbers: 0 })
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
}

impl Server<'_> {
    /// Handles a reader's pin request.
    pub(in crate::server) fn on_pin(
        &mut self,
        now: Instant,
        session: SessionId,
        ticket: Ticket,
        request: &PinRequest,
    ) {
        self.step_readers(now);
        let outcome = match *request {
            PinRequest::New => match self.begin_reader(now, (session, ticket)) {
                Ok(()) => return,
                Err(error) => Outcome::Failed(error, None),
            },
            PinRequest::Renew { term, number, commit } => {
                match self.renew_reader(now, term, number, commit) {
                    Ok(pin) => Outcome::Done(ServerAnswer::Pin(pin)),
                    Err(error) => Outcome::Failed(error, None),
                }
            }
            PinRequest::End { term, number } => match self.end_reader(term, number) {
                Ok(pin) => Outcome::Done(ServerAnswer::Pin(pin)),
                Err(error) => Outcome::Failed(error, None),
            },
        };
        // The reader may have disconnected.
        let _ = self.sessions.answer(session, ticket, &outcome);
    }

    fn begin_reader(&mut self, now: Instant, asked: Asked) -> Result<(), ErrorCode> {
        // A new pin needs a commit.
        if self.leader.freeze.holds_requests() {
            return Err(ErrorCode::Busy);
        }
        if self.is_short_of_space() {
            return Err(ErrorCode::NoSpace);
        }
        let until = self.timers.after(now, Timer::Pin);
        self.leader.admin.readers.begin(self.store.current_commit(), until, Some(asked))?;
        self.update_pinned_range();
        if self.store.open_commit().is_some() {
            self.timers.start(now, Timer::GroupCommit);
        }
        Ok(())
    }

    fn renew_reader(
        &mut self,
        now: Instant,
        term: Term,
        number: u64,
        commit: Option<CommitNo>,
    ) -> Result<Pin, ErrorCode> {
        if term != self.store.term() {
            return Err(ErrorCode::NotFound);
        }
        // A reader may choose a root that is durable but not yet confirmed. The ids of all its runs
        // have been assigned by now.
        let newest = self.leader.progress.confirmed.next();
        let chosen = commit.map(|commit| (commit, self.store.trees.next_run));
        let until = self.timers.after(now, Timer::Pin);
        let reader = self.leader.admin.readers.renew(number, chosen, newest, until)?;
        self.update_pinned_range();
        Ok(reader.pin(term, self.timers.duration(Timer::Pin).as_millis()))
    }

    fn end_reader(&mut self, term: Term, number: u64) -> Result<Pin, ErrorCode> {
        if term != self.store.term() {
            return Err(ErrorCode::NotFound);
        }
        let reader = self.leader.admin.readers.end(number)?;
        self.update_pinned_range();
        Ok(reader.pin(term, 0))
    }

    /// Answers the readers that waited for this commit.
    pub(in crate::server) fn answer_readers(&mut self, commit: CommitNo) {
        let (term, lease) = (self.store.term(), self.timers.duration(Timer::Pin).as_millis());
        for reader in self.leader.admin.readers.places.iter_mut().flatten() {
            if reader.since <= commit
                && let Some((session, ticket)) = reader.asked.take()
            {
                let pin = Outcome::Done(ServerAnswer::Pin(reader.pin(term, lease)));
                // A reader that has disconnected is removed when its lease expires.
                let _ = self.sessions.answer(session, ticket, &pin);
            }
        }
    }

    /// Removes the readers whose lease has expired. Removes all readers if the deferred frees were
    /// dropped, or if their space is needed.
    pub(in crate::server) fn step_readers(&mut self, now: Instant) {
        let is_wanted = self.store.deferred.blocks() > 0 && self.is_short_of_space();
        let is_lost = self.store.deferred.take_lost() || is_wanted;
        let mut has_changed = false;
        while let Some(reader) = self.leader.admin.readers.expire(now, is_lost) {
            has_changed = true;
            self.counters.pins_lost += u64::from(is_lost);
            if let Some((session, ticket)) = reader.asked {
                let busy = Outcome::Failed(ErrorCode::Busy, None);
                let _ = self.sessions.answer(session, ticket, &busy);
            }
        }
        if has_changed {
            self.update_pinned_range();
        }
    }

    /// Called when a request has found too little space. Revokes all pins if that frees any.
    pub(in crate::server) fn revoke_pins(&mut self, now: Instant) {
        if self.store.deferred.blocks() > 0 {
            self.store.deferred.drop_pins();
            self.step_readers(now);
            self.drain_released();
        }
    }

    /// Passes the lists that are no longer deferred to the drain.
    pub(in crate::server) fn drain_released(&mut self) {
        if let Some(first) = self.store.deferred.take_released() {
            self.leader.requests.drain.on_released(first, self.store.current_commit());
        }
    }

    fn is_short_of_space(&self) -> bool {
        self.store.trees.free.free_blocks() < self.store.floors().pins()
    }

    fn update_pinned_range(&mut self) {
        self.store.set_pinned(self.leader.admin.readers.pinned_range());
    }
}

impl Reader {
    fn pin(&self, term: Term, lease_ms: u128) -> Pin {
        let lease_ms = u32::try_from(lease_ms).unwrap_or(u32::MAX);
        Pin { term, number: self.number, commit: self.since, lease_ms }
    }
}
