//! The thread of an export: accepts one peer at a time, and moves its guest's requests along.
//!
//! The thread serves the socket, the guest's queues and the orders of other threads, so it works in
//! *turns*: it does what is due, and then sleeps in epoll. Some changes are safe only without
//! requests in flight. For those it *drains*: it takes no new requests, and lets the others end.
//! During the pause of a reload it *rests*. See `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * A queue stops, memory goes, a connection ends and the export rests only when no request is in
//!   flight. Requests that still wait after [`WITHDRAW_AFTER`] go back into their queues for that.
//! * The ledger says that the saved state is outdated before the connection changes. The state is
//!   saved again before the ownership makes a call, and before the thread sleeps.

mod accepting;
mod continuity;

use super::calls::Requests;
use super::connection::{Connection, SavedConnection, is_open};
use super::image::Image;
use super::in_flight::{BATCH, InFlight};
use super::mappings::has_faulted;
use super::ownership::{Claim, Ownership, Refusal};
use super::peer::LastGuest;
use super::{Export, State};
use crate::platform::clock::BootClock;
use crate::platform::wait::wait;
use crate::sync::locked;
pub(super) use continuity::Origin;
use outrider_hal::{Clock, Instant};
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// How long requests may keep a message or a reload waiting.
const WITHDRAW_AFTER: Duration = Duration::from_millis(300);
/// How long a forced removal waits for the image's mark, which a frozen volume does not take.
const REMOVE_AFTER: Duration = Duration::from_secs(3);
/// How long a pause or a reboot waits for its sync, which otherwise follows the reply.
const SYNC_WAIT: Duration = Duration::from_secs(3);
/// The pause before a call for which the kernel lacked resources, or a cancellation, is repeated.
const RETRY: Duration = Duration::from_millis(20);
/// Most messages in one turn.
const MESSAGES_MAX: usize = 64;

/// Tokens of epoll. The other descriptors only wake the thread, and have 0.
const LISTENER: u64 = 1;
const PEER: u64 = 2;
const EDGE: EventFlags = EventFlags::IN.union(EventFlags::ET);

struct Peer {
    connection: Connection,
    /// The socket may have more to read.
    is_readable: bool,
    is_ending: bool,
}

impl Peer {
    /// Starts to end the connection after an error.
    fn end(&mut self, export: &Export, error: &io::Error) {
        let has_left = matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
        let was_ending = std::mem::replace(&mut self.is_ending, true);
        if !was_ending && !has_left {
            export.warn(&format!("the connection is closed: {error}"));
        }
    }
}

/// What other threads want of this one.
#[derive(Clone, Copy)]
struct Orders {
    is_paused: bool,
    is_removed: bool,
    /// The removal does not wait for a thaw.
    is_forced: bool,
    /// The client's state has changed.
    must_check: bool,
}

/// What the state of the image lets the thread do.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Access {
    /// The guest's requests can run or fail.
    takes_requests: bool,
    /// The guest's writes can run or fail.
    takes_writes: bool,
    /// The peer can be answered.
    answers_peer: bool,
}

/// The state of the thread.
pub(super) struct Worker {
    image: Image,
    in_flight: InFlight,
    epoll: Arc<OwnedFd>,
    peer: Option<Peer>,
    /// When the export was added, in clock ticks, if that was in this process.
    added_at: Option<u64>,
    /// The listener has a connection.
    has_caller: bool,
    /// The path is being resolved for that connection, or has been.
    is_resolving: bool,
    last_guest: Option<LastGuest>,
    /// The last connection was ended by its peer.
    has_peer_left: bool,
    /// Since when something waits for the requests in flight.
    drains_since: Option<Instant>,
    /// When the next turn is due without an event.
    due_at: Option<Instant>,
    /// The claim in the saved state, and whether the connection has changed since then.
    saved_claim: Option<Claim>,
    is_unsaved: bool,
}

impl Worker {
    pub(super) fn new(requests: Arc<Requests>, export: Arc<Export>) -> io::Result<Worker> {
        let epoll = Arc::new(epoll::create(CreateFlags::CLOEXEC)?);
        let token = EventData::new_u64;
        export.spec.listener.set_nonblocking(true)?;
        epoll::add(&epoll, &export.spec.listener, token(LISTENER), EDGE)?;
        epoll::add(&epoll, &export.inbox.waker, token(0), EDGE)?;

        let image = Image::new(requests, export)?;
        let in_flight = InFlight::new(&image);
        if let Some(ring) = in_flight.readiness() {
            epoll::add(&epoll, ring, token(0), EventFlags::IN)?;
        }

        Ok(Worker {
            last_guest: LastGuest::of(image.export.spec.id()),
            is_resolving: false,
            has_peer_left: false,
            image,
            in_flight,
            epoll,
            peer: None,
            added_at: None,
            has_caller: false,
            drains_since: None,
            due_at: None,
            saved_claim: None,
            is_unsaved: true,
        })
    }

    /// Serves the export until it is removed. Then closes the file.
    pub(super) fn run(mut self, origin: Origin) -> Result<(), String> {
        if self.begin(origin) {
            while self.turn() {}
        }

        if self.has_peer_left {
            self.with_last_guest(LastGuest::delete);
        }
        self.image.check_client(false);
        self.image.close()
    }

    /// Does what is due, and waits for more. Returns false if the export is removed.
    fn turn(&mut self) -> bool {
        let requests = Arc::clone(&self.image.requests);
        let now = BootClock.now();
        let orders = self.take_orders();
        let Orders { is_paused, is_removed, is_forced, .. } = orders;

        // The guest's requests.
        let must_drain = self.must_drain(orders);
        let access = self.access();
        requests.batch(|| self.serve(now, must_drain));
        self.drains_since = must_drain.then(|| self.drains_since.unwrap_or(now));
        let waited = self.drains_since.map_or(Duration::ZERO, |since| now.since(since));
        if must_drain {
            self.drain(now, waited, orders);
        }

        // The socket and the path.
        if !is_paused && !is_removed {
            self.serve_socket(now);
        } else if let Some(lookup) = self.image.lookups.calling() {
            requests.cancel(lookup);
        }

        // The ownership. A pause and a forced removal wait for its calls only for a while.
        let stops_calls = if is_removed {
            is_forced && waited >= REMOVE_AFTER
        } else {
            is_paused && waited >= WITHDRAW_AFTER
        };
        self.call(now, stops_calls);
        self.publish(now);

        let is_idle = self.in_flight.is_empty() && !self.image.is_calling();
        if is_idle && is_removed {
            if stops_calls || !self.image.owner().is_some_and(Ownership::is_leaving) {
                return false;
            }
        } else if is_idle && is_paused {
            self.rest();
            return true;
        }

        if is_paused || is_removed {
            self.due_by(Some(now.plus(RETRY)));
        } else if must_drain != self.must_drain(orders) || access != self.access() {
            // The requests were served under conditions that this turn has changed since.
            self.due_by(Some(now));
        } else {
            self.due_by(self.image.poll_timeout(now));
        }
        self.sleep(now);
        true
    }

    /// Reads what other threads want. A change of the path takes effect at once.
    fn take_orders(&mut self) -> Orders {
        let mut control = locked(&self.image.export.control);
        let orders = Orders {
            is_paused: control.is_paused,
            is_removed: control.is_removed,
            is_forced: control.is_forced,
            must_check: control.must_check,
        };
        let has_new_path = std::mem::take(&mut control.has_new_path);
        drop(control);

        if has_new_path {
            self.image.lookups.restart();
            self.image.describe_again();
        }
        orders
    }

    /// Accepts a connection, follows the path, answers the peer, and tells it of a new size.
    fn serve_socket(&mut self, now: Instant) {
        self.accept(now);
        self.image.look_up(now);
        self.handle_messages(now);
        if self.image.measure(now)
            && let Some(peer) = &self.peer
        {
            peer.connection.announce_size(self.image.disk().size);
        }
    }

    /// Makes the next turn begin by this time.
    fn due_by(&mut self, at: Option<Instant>) {
        self.due_at = self.due_at.into_iter().chain(at).min();
    }

    fn must_drain(&self, Orders { is_paused, is_removed, must_check, .. }: Orders) -> bool {
        let waits = |peer: &Peer| peer.is_ending || peer.connection.needs_drain();
        is_paused || is_removed || must_check || self.peer.as_ref().is_some_and(waits)
    }

    fn access(&self) -> Access {
        let refuses = self.image.refuses();
        let owner = self.image.owner();
        Access {
            takes_requests: refuses || owner.is_some_and(Ownership::may_read),
            takes_writes: refuses || owner.is_some_and(Ownership::may_write),
            answers_peer: self.image.is_ready(),
        }
    }

    /// Takes new requests, advances all, and returns those that have ended to the guest.
    fn serve(&mut self, now: Instant, must_drain: bool) {
        let may_begin = !must_drain && self.access().takes_requests;
        let Worker { image, in_flight, peer, .. } = self;
        if may_begin {
            in_flight.retry(image, now);
        }

        // Take a batch, unless the queues run empty or are malformed.
        let mut takes = may_begin;
        let mut result = Ok(());
        for _ in 0..BATCH {
            let Some(peer) = peer else { break };
            if !takes || !in_flight.has_room(image) {
                break;
            }
            match peer.connection.take(image.disk(), &mut image.ledger) {
                Ok(Some(taken)) => in_flight.begin(image, taken),
                Ok(None) => takes = false,
                Err(error) => {
                    takes = false;
                    result = Err(error);
                }
            }
        }

        // The ledger records that a write could be lost before the guest sees it acknowledged.
        let is_submitted = in_flight.advance(image, now);
        image.ledger.set_unsynced(image.unsynced.is_at_risk());

        let Some(peer) = peer else { return };
        let completed = peer.connection.complete(in_flight.ended.drain(..), &mut image.ledger);
        result = result.and(completed);
        if has_faulted() {
            result = Err(io::Error::other("guest memory has shrunk, or has run out of huge pages"));
        }
        if let Err(error) = result {
            peer.end(&image.export, &error);
        }

        let has_more = takes && in_flight.has_room(image);
        let retry_at = in_flight.retry_at();
        if has_more {
            self.due_by(Some(now));
        } else if may_begin {
            self.due_by(retry_at);
        }
        if !is_submitted {
            self.due_by(Some(now.plus(RETRY)));
        }
    }

    /// Ends or withdraws the requests in flight, and then does what has waited for that.
    fn drain(&mut self, now: Instant, waited: Duration, orders: Orders) {
        if self.in_flight.is_running() {
            if waited >= WITHDRAW_AFTER {
                self.in_flight.withdraw(&self.image);
            }
            return self.due_by(Some(now.plus(RETRY)));
        }

        if !self.in_flight.is_empty() {
            self.put_back_waiting();
        }

        if orders.must_check {
            locked(&self.image.export.control).must_check = false;
            self.save();
            self.check();
            self.due_by(Some(now));
        }

        if orders.is_removed || self.peer.as_ref().is_some_and(|peer| peer.is_ending) {
            self.disconnect();
        }
    }

    /// Returns the requests without an operation to their queues, the newest first.
    fn put_back_waiting(&mut self) {
        self.note_change();
        let peer = self.peer.as_mut().expect("requests have a connection");
        for taken in self.in_flight.take_waiting().iter().rev() {
            if let Err(error) = peer.connection.put_back(taken) {
                peer.end(&self.image.export, &error);
                break;
            }
        }
        self.image.ledger.clear();
    }

    /// Saves the state if it has changed, and starts the ownership's next call.
    fn call(&mut self, now: Instant, stops_calls: bool) {
        let call = if stops_calls { None } else { self.image.poll_call(now) };
        self.save();

        if let Some(call) = call {
            self.image.begin(call);
        }
        if stops_calls {
            self.image.cancel_calls();
        }
    }

    /// Tells other threads what the export is doing.
    fn publish(&self, now: Instant) {
        let owner = self.image.owner();
        let peer = self.peer.as_ref().map(|peer| &peer.connection);
        let refusal = owner.and_then(|owner| owner.claim().refusal());
        let state = match (owner, peer, refusal) {
            (None, ..) | (_, Some(_), Some(Refusal::LostWrites)) => State::Lost,
            (_, None, _) => State::Listening,
            (_, Some(peer), None) if !peer.is_usable() => State::Connected,
            (Some(owner), ..) if !owner.may_read() => State::Blocked,
            _ if self.in_flight.lacks_space() => State::NoSpace,
            _ => State::Running,
        };

        // A problem of the image replaces the state, unless that says more about the guest.
        let (worse, problem) = self.image.problem(now, peer.is_some()).unzip();
        let state = match (state, worse) {
            (State::Blocked, Some(State::Stuck)) => State::Stuck,
            (State::Lost | State::Blocked | State::NoSpace, _) | (_, None) => state,
            (_, Some(worse)) => worse,
        };
        let keeps_blocks = self.image.keeps_blocks();

        let mut control = locked(&self.image.export.control);
        let new_problem = if control.problem == problem { None } else { problem.clone() };
        let new_refusal = if control.refusal == refusal { None } else { refusal };
        control.state = state;
        control.keeps_blocks = keeps_blocks;
        control.problem = problem;
        control.is_unsynced = self.image.unsynced.is_at_risk();
        control.opened = self.image.handle().map(|handle| (handle, self.image.disk().size));
        control.refusal = refusal;
        drop(control);

        if let Some(problem) = new_problem {
            self.image.export.warn(&problem);
        }
        if let Some(refusal) = new_refusal {
            self.image.export.warn(&format!("all requests of this guest fail: {refusal}"));
        }
    }

    /// Does nothing until the pause ends, or the client has changed.
    fn rest(&mut self) {
        self.store();
        let export = &self.image.export;
        loop {
            let mut control = locked(&export.control);
            control.is_at_rest = control.is_paused && !control.must_check && !control.is_removed;
            if !control.is_at_rest {
                return;
            }
            drop(control);
            // Check again, whatever ended the wait.
            let _ = wait(&export.inbox.waker, &[], BootClock.now(), None);
        }
    }

    /// Waits for an event, or until the next turn is due.
    fn sleep(&mut self, now: Instant) {
        if !self.image.export.inbox.may_sleep() {
            self.due_by(Some(now));
        }
        let timeout = self.due_at.take().and_then(|at| at.since(now).try_into().ok());

        let mut events = [MaybeUninit::uninit(); 16];
        // It fails only if it is interrupted.
        let Ok((events, _)) = epoll::wait(&self.epoll, &mut events, timeout.as_ref()) else {
            return;
        };

        for event in events {
            match ({ event.data }.u64(), &mut self.peer) {
                (LISTENER, _) => self.has_caller = true,
                (PEER, Some(peer)) => {
                    peer.is_readable = true;
                    peer.is_ending |= { event.flags }.contains(EventFlags::RDHUP);
                }
                _ => {}
            }
        }
    }

    /// Makes a new or a continued connection the peer.
    fn connect(&mut self, saved: SavedConnection) -> io::Result<()> {
        self.note_change();
        let copy = saved.socket().try_clone()?;
        let connection = Connection::restore(saved, &self.image.ledger, Arc::clone(&self.epoll))?;
        self.image.ledger.clear();

        let token = EventData::new_u64(PEER);
        let flags = EDGE | EventFlags::RDHUP;
        epoll::add(&self.epoll, connection.socket(), token, flags)?;

        locked(&self.image.export.control).peer = Some(copy);
        self.peer = Some(Peer { connection, is_readable: true, is_ending: false });
        Ok(())
    }

    /// Reads and answers messages, up to one that must wait.
    fn handle_messages(&mut self, now: Instant) {
        for _ in 0..MESSAGES_MAX {
            match self.handle_message(now) {
                Ok(true) => self.due_by(Some(now)),
                Ok(false) => return,
                Err(error) => {
                    if let Some(peer) = &mut self.peer {
                        peer.end(&self.image.export, &error);
                    }
                    return;
                }
            }
        }
    }

    /// Reads a message, or answers the one that waits. Returns whether it has done either.
    fn handle_message(&mut self, now: Instant) -> io::Result<bool> {
        let Some(Peer { connection, is_readable: true, is_ending: false }) = &self.peer else {
            return Ok(false);
        };
        if !self.image.is_ready() || (connection.needs_drain() && !self.in_flight.is_empty()) {
            return Ok(false);
        }

        if connection.is_running() && !connection.keeps_running() {
            self.image.with_owner(|owner| owner.handle_stop(connection.mappings.is_logging));

            // A migration, which has a log, waits for the sync however long that takes.
            let is_overdue = self.drains_since.is_some_and(|since| now.since(since) >= SYNC_WAIT);
            let waits = connection.mappings.is_logging || !is_overdue;
            if waits && !self.image.owner().is_none_or(Ownership::may_stop) {
                self.due_by(Some(now.plus(RETRY)));
                return Ok(false);
            }
        }

        self.note_change();
        let Peer { connection, is_readable, .. } = self.peer.as_mut().expect("it was there");
        if !connection.has_message() {
            connection.receive()?;
            *is_readable = connection.has_message();
            return Ok(true);
        }

        connection.handle_message(self.image.disk())?;
        if connection.is_usable() {
            self.image.with_owner(|owner| owner.handle_start(connection.has_history()));
        }
        Ok(true)
    }

    /// Ends the connection, if there is one.
    fn disconnect(&mut self) {
        let Some(peer) = self.peer.take() else { return };
        self.note_change();
        self.has_peer_left = !is_open(peer.connection.socket());

        // The saved state has a copy of the socket. These fail only if the peer has left.
        let _ = epoll::delete(&self.epoll, peer.connection.socket());
        let _ = peer.connection.socket().shutdown(Shutdown::Both);
        locked(&self.image.export.control).peer = None;

        self.image.ledger.clear();
        if self.image.with_owner(Ownership::handle_disconnect).is_none() {
            self.image.unlock_path();
        }
    }

    /// Handles an eviction, or the new client after it.
    fn check(&mut self) {
        self.image.check_client(true);
        if self.peer.is_none() && self.image.owner().is_none() {
            self.image.unlock_path();
        }

        if let Some(peer) = &self.peer
            && let Err(error) = peer.connection.mappings.unlock()
        {
            self.image.export.warn(&format!("guest memory stays locked: {error}"));
        }
    }
}
