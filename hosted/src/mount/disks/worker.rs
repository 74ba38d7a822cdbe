//! The thread of an export: accepts one peer at a time, and moves its guest's requests along.
//!
//! # Invariants
//!
//! * Whatever is not a guest's request waits until none is in flight, and no request is taken
//!   meanwhile.
//! * No request is executed without the file's lock. A guest that has not got it within
//!   [`LOCK_TIMEOUT`] never does on that connection: it must not take over from a paused guest.

use super::connection::{Connection, is_open};
use super::image::{Image, Requests};
use super::in_flight::{BATCH, InFlight};
use super::mappings::has_faulted;
use super::request::Status;
use super::{Export, State};
use crate::platform::clock::BootClock;
use crate::platform::wait::wait;
use crate::sync::locked;
use outrider_hal::Clock;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use vhost::vhost_user::{BackendReqHandler, Error};

/// How long a guest waits for the lock, which the source of a migration is about to release.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the lock, or its refusal, is kept after a reload for a guest that has not come back.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the requests of a closed connection may go on waiting.
const CANCEL_AFTER: Duration = Duration::from_secs(3);
/// The pause before the lock is tried again, or a call for which the kernel lacked resources.
const RETRY: Duration = Duration::from_millis(20);

/// Tokens of epoll. The other descriptors only wake the thread, and have 0.
const LISTENER: u64 = 1;
const PEER: u64 = 2;
/// The peer's socket is reported once, and then not while its message waits.
const ONE_MESSAGE: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);

/// When the next turn is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    Now,
    Retry,
    Event,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lock {
    Unneeded,
    WantedSince(Instant),
    Held,
    Refused,
}

struct Peer {
    socket: UnixStream,
    handler: BackendReqHandler<Mutex<Connection>>,
    connection: Arc<Mutex<Connection>>,
    lock: Lock,
    has_message: bool,
    is_ending: bool,
    /// When the socket was found closed, with requests in flight.
    closed_at: Option<Instant>,
}

impl Peer {
    /// Starts to end the connection.
    fn end(&mut self, export: &Export, why: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.is_ending, true) {
            export.warn(&format!("the connection is closed: {why}"));
        }
    }
}

/// The state of the thread.
pub(super) struct Worker {
    image: Image,
    in_flight: InFlight,
    epoll: Arc<OwnedFd>,
    peer: Option<Peer>,
    /// The listener has a connection.
    has_caller: bool,
    /// The guest from before a reload is expected until this time.
    reconnect_by: Option<Instant>,
}

impl Worker {
    pub(super) fn new(requests: Arc<Requests>, export: Arc<Export>) -> io::Result<Worker> {
        let epoll = Arc::new(epoll::create(CreateFlags::CLOEXEC)?);
        let (edge, token) = (EventFlags::IN | EventFlags::ET, EventData::new_u64);
        export.spec.listener.set_nonblocking(true)?;
        epoll::add(&epoll, &export.spec.listener, token(LISTENER), edge)?;
        epoll::add(&epoll, &export.inbox.waker, token(0), edge)?;
        let image = Image::new(requests, export);
        let in_flight = InFlight::new(&image);
        if let Some(ring) = in_flight.readiness() {
            epoll::add(&epoll, ring, token(0), EventFlags::IN)?;
        }
        let reconnect_by = Some(Instant::now() + RECONNECT_TIMEOUT);
        Ok(Worker { image, in_flight, epoll, peer: None, has_caller: false, reconnect_by })
    }

    /// Serves the export until it is removed, if `open` succeeds. Then closes the file.
    pub(super) fn run(mut self, open: impl FnOnce(&mut Image) -> bool) -> Result<(), String> {
        if open(&mut self.image) {
            while self.turn() {}
        }
        self.disconnect();
        self.image.close_if_lost();
        self.image.close()
    }

    /// Does what is due, and waits for more. Returns false if the export is removed.
    fn turn(&mut self) -> bool {
        let (export, requests) = (Arc::clone(&self.image.export), Arc::clone(&self.image.requests));
        let mut control = locked(&export.control);
        control.state = self.state();
        let must_drain = control.is_paused
            || control.is_removed
            || control.must_check
            || self.peer.as_ref().is_some_and(|peer| peer.has_message || peer.is_ending);
        if must_drain && self.in_flight.is_empty() {
            if control.is_removed {
                return false;
            }
            let must_check = std::mem::take(&mut control.must_check);
            control.is_at_rest = control.is_paused && !must_check;
            let is_at_rest = control.is_at_rest;
            drop(control);
            if must_check {
                self.check();
            } else if is_at_rest {
                // Check again, whatever ended the wait.
                let _ = wait(&export.inbox.waker, &[], BootClock.now(), None);
            } else {
                self.handle_message();
            }
            return true;
        }
        let is_removed = control.is_removed;
        drop(control);
        let has_left = must_drain && self.peer.as_ref().is_some_and(|it| !is_open(&it.socket));
        if self.reconnect_by.take_if(|at| *at <= Instant::now()).is_some() {
            self.forget_guest();
        }
        let next = if is_removed || has_left {
            self.cancel_overdue()
        } else if must_drain {
            Next::Event
        } else {
            self.accept().min(self.try_lock())
        };
        let next = next.min(requests.batch(|| self.serve(must_drain)));
        self.sleep(next);
        true
    }

    /// Fails the requests that keep a connection from ending.
    fn cancel_overdue(&mut self) -> Next {
        let since = self.peer.as_mut().map(|it| *it.closed_at.get_or_insert_with(Instant::now));
        if since.is_some_and(|at| at.elapsed() >= CANCEL_AFTER) {
            self.in_flight.cancel(&self.image);
        }
        Next::Retry
    }

    fn state(&self) -> State {
        match self.peer.as_ref().map(|peer| peer.lock) {
            _ if self.image.handle().is_none() => State::Lost,
            None => State::Listening,
            Some(Lock::Unneeded) => State::Connected,
            Some(Lock::Held) => State::Running,
            Some(Lock::WantedSince(_) | Lock::Refused) => State::Blocked,
        }
    }

    /// Takes new requests, advances all, and returns those that have ended to the guest.
    fn serve(&mut self, must_drain: bool) -> Next {
        let Worker { image, in_flight, peer: Some(peer), .. } = self else { return Next::Event };
        let mut connection = locked(&peer.connection);
        let (mut takes, mut result) =
            (!must_drain && matches!(peer.lock, Lock::Held | Lock::Refused), Ok(()));
        for _ in 0..BATCH {
            if !takes || !in_flight.has_room() {
                break;
            }
            match connection.take() {
                Ok(Some(taken)) if peer.lock == Lock::Held && !has_faulted() => {
                    in_flight.begin(image, taken, 0);
                }
                Ok(Some(taken)) => in_flight.end(image, taken, Status::Error),
                end => (takes, result) = (false, end.map(drop)),
            }
        }
        let is_submitted = in_flight.advance(image);
        result = result.and(connection.complete(in_flight.ended.drain(..)));
        drop(connection);
        if has_faulted() {
            result = Err(io::Error::other("guest memory has shrunk, or has run out of huge pages"));
        }
        result.unwrap_or_else(|error| peer.end(&image.export, &error));
        if (takes && in_flight.has_room())
            || ((must_drain || peer.is_ending) && in_flight.is_empty())
        {
            Next::Now
        } else if is_submitted {
            Next::Event
        } else {
            Next::Retry
        }
    }

    fn sleep(&mut self, next: Next) {
        let timeout = match next {
            _ if !self.image.export.inbox.may_sleep() => Some(Timespec::default()),
            Next::Now => Some(Timespec::default()),
            Next::Retry => RETRY.try_into().ok(),
            Next::Event => self
                .reconnect_by
                .and_then(|at| at.saturating_duration_since(Instant::now()).try_into().ok()),
        };
        let mut events = [MaybeUninit::uninit(); 16];
        // It fails only if it is interrupted.
        let Ok((events, _)) = epoll::wait(&self.epoll, &mut events, timeout.as_ref()) else {
            return;
        };
        for event in events {
            match ({ event.data }.u64(), &mut self.peer) {
                (LISTENER, _) => self.has_caller = true,
                (PEER, Some(peer)) => peer.has_message = true,
                _ => {}
            }
        }
    }

    /// Accepts a connection, and closes it if there is a peer.
    fn accept(&mut self) -> Next {
        // A peer that has left is dropped first.
        if !self.has_caller || self.peer.as_ref().is_some_and(|peer| !is_open(&peer.socket)) {
            return Next::Event;
        }
        match self.image.export.spec.listener.accept() {
            Ok((socket, _)) if self.peer.is_none() => {
                if let Err(error) = self.connect(socket) {
                    self.image.export.warn(&format!("cannot accept a connection: {error}"));
                }
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.has_caller = false,
            Err(_) => return Next::Retry,
        }
        Next::Now
    }

    fn connect(&mut self, socket: UnixStream) -> io::Result<()> {
        self.image.measure().map_err(|_| io::Error::other("the file's size cannot be read"))?;
        let connection =
            Arc::new(Mutex::new(Connection::new(&self.image, Arc::clone(&self.epoll))));
        let handler = BackendReqHandler::from_stream(socket.try_clone()?, Arc::clone(&connection));
        let copy = socket.try_clone()?;
        epoll::add(&self.epoll, &socket, EventData::new_u64(PEER), ONE_MESSAGE)?;
        locked(&self.image.export.control).peer = Some(copy);
        let lock = Lock::Unneeded;
        self.peer = Some(Peer {
            socket,
            handler,
            connection,
            lock,
            has_message: false,
            is_ending: false,
            closed_at: None,
        });
        Ok(())
    }

    fn handle_message(&mut self) {
        let Some(peer) = self.peer.as_mut().filter(|peer| !peer.is_ending) else {
            return self.disconnect();
        };
        peer.has_message = false;
        match peer.handler.handle_request() {
            Ok(()) => locked(&peer.connection).revalidate(),
            Err(Error::Disconnected | Error::SocketBroken(_)) => peer.is_ending = true,
            Err(error) => peer.end(&self.image.export, &error),
        }
        let armed = epoll::modify(&self.epoll, &peer.socket, EventData::new_u64(PEER), ONE_MESSAGE);
        armed.unwrap_or_else(|error| peer.end(&self.image.export, &error));
        peer.lock = match (peer.lock, locked(&peer.connection).is_running()) {
            (Lock::Unneeded, true) => Lock::WantedSince(Instant::now()),
            (Lock::Held | Lock::WantedSince(_), false) => {
                self.image.unlock();
                Lock::Unneeded
            }
            (lock, _) => lock,
        };
    }

    fn disconnect(&mut self) {
        if let Some(peer) = self.peer.take() {
            // A child may have a copy for a moment. This cannot fail.
            let _ = epoll::delete(&self.epoll, &peer.socket);
            locked(&self.image.export.control).peer = None;
            self.forget_guest();
        }
    }

    /// Gives up the lock, unless a guest is expected. A refusal lasts as long as its connection.
    fn forget_guest(&self) {
        if self.reconnect_by.is_none() {
            locked(&self.image.export.control).is_refused &= self.peer.is_some();
            self.image.unlock();
        }
    }

    /// Tries to get the lock, if the guest waits for it.
    fn try_lock(&mut self) -> Next {
        let Some(Peer { lock, .. }) = &mut self.peer else { return Next::Event };
        let Lock::WantedSince(since) = *lock else { return Next::Event };
        self.reconnect_by = None;
        if locked(&self.image.export.control).is_refused {
            self.image.export.warn("the guest was refused before the reload; start it again");
            *lock = Lock::Refused;
            return Next::Now;
        }
        *lock = match self.image.try_lock() {
            Ok(()) => Lock::Held,
            Err(_) if self.image.handle().is_none() => Lock::Refused,
            Err(_) if since.elapsed() < LOCK_TIMEOUT => return Next::Retry,
            Err(_) => {
                self.image.export.warn(
                    "the file cannot be locked, so all requests of this guest fail; outrider locks \
                     --holders shows its other user",
                );
                locked(&self.image.export.control).is_refused = true;
                Lock::Refused
            }
        };
        Next::Now
    }

    /// Handles an eviction, or the new client after it.
    fn check(&mut self) {
        self.image.close_if_lost();
        if let Some(Err(error)) =
            self.peer.as_ref().map(|it| locked(&it.connection).mappings.unlock())
        {
            self.image.export.warn(&format!("guest memory stays locked: {error}"));
        }
    }
}
