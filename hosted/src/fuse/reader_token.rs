//! The reader token (leader/followers): which thread reads `/dev/fuse`.
//!
//! ```text
//!   follower -- a request arrives, token is free --> holder: reads, dispatches, ...
//!      ^                                               | releases, hands off ^
//!      +---- token is taken ---- replies, or blocks <--+---- token is free --+
//! ```
//!
//! The client handles one request at a time. But writing a reply wakes its caller, which can take
//! as long as the request, so the holder releases the token first. While requests of several
//! threads [queue up](backlog), a second reader stays awake and takes it. Otherwise the same reader
//! takes it back, and no other is woken.
//!
//! # Invariants
//!
//! * One thread holds the token from before it reads a request until the file system has received
//!   it. So requests arrive in the kernel's order: a close before the next lock request, and the
//!   parts of an append in sequence. The reply to that request proves its receipt.
//! * The next request, also of the same caller, can be dispatched while a reply is being written.
//! * At most one reader polls for the token, for at most [`TOKEN_SPIN`] at a time. Progress never
//!   depends on it.
//! * The holder blocks only for the next request. A hand-off leaves a follower, which the next
//!   request wakes. After a release without a wake-up, the token is taken within [`POLL_INTERVAL`].

use backlog::Backlog;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fd::OwnedFd;
use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::thread::{available_parallelism, sleep, yield_now};
use std::time::{Duration, Instant};

mod backlog;

/// How often a follower checks whether the token is free.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };
/// How long a reader polls for the token before it sleeps.
const TOKEN_SPIN: Duration = Duration::from_micros(50);
/// With fewer CPUs, a second reader takes time from the callers.
const CPUS_MIN: usize = 3;
/// The environment variable that gives a debug build another number of CPUs.
const CPUS: &str = "OUTRIDER_TEST_CPUS";
/// Number and interval of polls while waiting for the kernel's queue to empty, or for the holder.
const DRAIN_POLLS_MAX: u32 = 10_000;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_micros(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// A follower, or not a reader thread.
    None,
    Holder,
    Released,
    HandedOff,
}

std::thread_local! {
    static ROLE: Cell<Role> = const { Cell::new(Role::None) };
    /// The request that the thread has read last, and its calling thread.
    static REQUEST: Cell<Option<(u64, u32)>> = const { Cell::new(None) };
}

/// Whether the calling thread holds a token. It, or the next holder, then finds the kernel's queue
/// empty before the readers sleep.
#[must_use]
pub fn holds_reader_token() -> bool {
    ROLE.get() == Role::Holder
}

/// The token shared by the readers of one connection.
#[derive(Debug)]
pub(super) struct ReaderToken {
    is_taken: AtomicBool,
    /// The epoll instance on which followers sleep. After each hand-off, the next request wakes
    /// one.
    epoll: OwnedFd,
    /// How many more readers may hand off and block. Two never do: one reads, and one takes the
    /// token if the first releases it.
    hand_offs_left: AtomicUsize,
    /// Odd while a request is being read and dispatched.
    sequence: AtomicU64,
    /// An eventfd in `epoll` that wakes a follower. `None` if there are too few CPUs.
    summons: Option<OwnedFd>,
    backlog: Backlog,
    /// Readers that are not asleep on `epoll`.
    awake: AtomicUsize,
    is_polled: AtomicBool,
}

impl ReaderToken {
    /// A token for this many readers.
    pub(super) fn new(readers: usize) -> io::Result<ReaderToken> {
        let given = std::env::var(CPUS).ok().filter(|_| cfg!(debug_assertions));
        let cpus = given.and_then(|cpus| cpus.parse().ok());
        let cpus = cpus.unwrap_or_else(|| available_parallelism().map_or(1, usize::from));
        ReaderToken::with_cpus(readers, cpus)
    }

    fn with_cpus(readers: usize, cpus: usize) -> io::Result<ReaderToken> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let mut summons = None;
        if cpus >= CPUS_MIN {
            let fd = summons.insert(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
            // Each write is an edge, so the counter is never read.
            epoll::add(&epoll, fd, EventData::new_u64(0), EventFlags::IN | EventFlags::ET)?;
        }
        Ok(ReaderToken {
            is_taken: false.into(),
            epoll,
            hand_offs_left: readers.saturating_sub(2).into(),
            sequence: 0.into(),
            summons,
            backlog: Backlog::default(),
            awake: readers.into(),
            is_polled: false.into(),
        })
    }

    /// Blocks until the calling thread holds the token.
    pub(super) fn acquire(&self, device: &OwnedFd) {
        let before = ROLE.replace(Role::Holder);
        if before == Role::Holder {
            return;
        }
        self.hand_offs_left.fetch_add(usize::from(before == Role::HandedOff), SeqCst);
        let mut is_armed = before == Role::HandedOff;
        while self.is_taken.swap(true, SeqCst) && !self.poll_for_token() {
            self.awake.fetch_sub(1, SeqCst);
            // Check the token again, whatever ended the wait.
            let _ = epoll::wait(&self.epoll, &mut [MaybeUninit::uninit()], Some(&POLL_INTERVAL));
            self.awake.fetch_add(1, SeqCst);
            is_armed = false;
        }
        if is_armed {
            // A registered device causes wake-ups even while its events are disabled.
            let _ = epoll::delete(&self.epoll, device);
        }
    }

    /// Polls for the token while there is a backlog. Returns whether the caller holds it.
    fn poll_for_token(&self) -> bool {
        if !self.backlog.lasts() || self.is_polled.swap(true, SeqCst) {
            return false;
        }
        let (until, mut is_held) = (Instant::now() + TOKEN_SPIN, false);
        while !is_held && self.backlog.lasts() && Instant::now() < until {
            // The holder or a caller may be waiting for this CPU.
            yield_now();
            is_held = !self.is_taken.load(SeqCst) && !self.is_taken.swap(true, SeqCst);
        }
        self.is_polled.store(false, SeqCst);
        is_held
    }

    /// Marks the start of a read.
    pub(super) fn begin(&self) {
        self.sequence.fetch_add(1, SeqCst);
    }

    /// Records the request that the holder has read.
    pub(super) fn note_request(&self, unique: u64, thread: u32) {
        REQUEST.set(Some((unique, thread)));
    }

    /// Records that the holder has found no request.
    pub(super) fn note_empty_queue(&self) {
        self.backlog.note_empty_queue();
    }

    /// Releases the token if the caller holds it for this request, which it is about to answer.
    /// Wakes a follower if a backlog has built up.
    pub(super) fn release_for_reply(&self, unique: u64) {
        let Some(summons) = &self.summons else { return };
        let Some((_, thread)) = REQUEST.get().filter(|(own, _)| *own == unique) else { return };
        REQUEST.set(None);
        let needs_reader = self.backlog.note_reply(thread);
        self.release();
        if needs_reader && self.awake.load(SeqCst) == 1 {
            // If this fails, the caller goes on alone.
            let _ = rustix::io::write(summons, &1u64.to_ne_bytes());
        }
    }

    /// Marks that the request has been dispatched.
    pub(super) fn end(&self) {
        if REQUEST.take().is_some_and(|(_, thread)| thread != 0) {
            self.backlog.note_deferred();
        }
        self.end_dispatch();
    }

    fn end_dispatch(&self) {
        if ROLE.get() == Role::Holder {
            self.sequence.fetch_add(1, SeqCst);
        }
    }

    /// Like [`end`](Self::end), and releases the token before a call that rarely blocks. Wakes no
    /// follower.
    pub(super) fn release(&self) {
        if ROLE.get() == Role::Holder {
            self.end_dispatch();
            ROLE.set(Role::Released);
            self.is_taken.store(false, SeqCst);
        }
    }

    /// Releases the token before a blocking call, and has the next request wake a follower. Returns
    /// whether the caller may block: it is a reader, and another can take over.
    pub(super) fn hand_off(&self, device: &OwnedFd) -> bool {
        let take = |places: usize| places.checked_sub(1);
        if matches!(ROLE.get(), Role::Holder | Role::Released)
            && self.hand_offs_left.try_update(SeqCst, SeqCst, take).is_ok()
        {
            self.release();
            ROLE.set(Role::HandedOff);
            self.arm(device);
        }
        ROLE.get() == Role::HandedOff
    }

    /// The calling reader exits: releases the token if it holds it, and wakes a follower.
    pub(super) fn exit(&self, device: &OwnedFd) {
        if ROLE.replace(Role::None) == Role::Holder {
            self.sequence.fetch_add(self.sequence.load(SeqCst) % 2, SeqCst);
            self.is_taken.store(false, SeqCst);
        }
        self.arm(device);
    }

    fn arm(&self, device: &OwnedFd) {
        let (data, once) = (EventData::new_u64(0), EventFlags::IN | EventFlags::ONESHOT);
        // If both fail, a follower finds the token at its next poll.
        let _ = epoll::modify(&self.epoll, device, data, once)
            .or_else(|_| epoll::add(&self.epoll, device, data, once));
    }

    /// Waits until the requests that are queued now have been dispatched.
    pub(super) fn drain_requests(&self, device: &OwnedFd) {
        let mut fds = [PollFd::new(device, PollFlags::IN)];
        let at_once = Some(&Timespec { tv_sec: 0, tv_nsec: 0 });
        wait_until(|| poll(&mut fds, at_once).is_ok() && fds[0].revents() != PollFlags::IN);
        let dispatched = self.sequence.load(SeqCst).next_multiple_of(2);
        wait_until(|| self.sequence.load(SeqCst) >= dispatched);
    }
}

fn wait_until(mut is_done: impl FnMut() -> bool) {
    (0..DRAIN_POLLS_MAX).take_while(|_| !is_done()).for_each(|_| sleep(DRAIN_POLL_INTERVAL));
}

#[cfg(test)]
mod tests {
    use super::ReaderToken;
    use rustix::event::{EventfdFlags, eventfd};
    use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    #[test]
    fn only_the_reply_to_the_holders_own_request_releases_the_token() {
        let device = eventfd(1, EventfdFlags::empty()).unwrap();
        let token = ReaderToken::with_cpus(2, 4).unwrap();
        token.acquire(&device);
        token.begin();
        token.note_request(8, 1);
        token.release_for_reply(6);
        thread::scope(|scope| scope.spawn(|| token.release_for_reply(8)).join().unwrap());
        assert!(token.is_taken.load(SeqCst));
        token.release_for_reply(8);
        assert!(!token.is_taken.load(SeqCst));
        token.end();
        assert_eq!(token.sequence.load(SeqCst), 2);
    }

    #[test]
    fn requests_are_dispatched_one_at_a_time_while_replies_overlap() {
        const REQUESTS: u64 = 2000;
        let device = eventfd(1, EventfdFlags::empty()).unwrap();
        let token = ReaderToken::with_cpus(4, 4).unwrap();
        let (read, dispatched, replied) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
        let reader = || {
            loop {
                token.acquire(&device);
                token.begin();
                let unique = read.fetch_add(1, SeqCst);
                if unique >= REQUESTS {
                    return token.exit(&device);
                }
                token.note_request(unique, 1 + unique as u32 % 4);
                std::hint::spin_loop();
                assert_eq!(dispatched.fetch_add(1, SeqCst), unique);
                token.release_for_reply(unique);
                // This reply ends only when another reader has dispatched the next request.
                while unique == REQUESTS / 2 && dispatched.load(SeqCst) == unique + 1 {
                    thread::sleep(Duration::from_millis(1));
                }
                replied.fetch_add(1, SeqCst);
                token.end();
            }
        };
        thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(reader))));
        assert_eq!(replied.into_inner(), REQUESTS);
    }

    #[test]
    fn token_is_exclusive_and_last_readers_cannot_hand_off() {
        // Always readable.
        let device = eventfd(1, EventfdFlags::empty()).unwrap();
        let token = ReaderToken::new(3).unwrap();
        assert!(!token.hand_off(&device), "the thread is not a reader yet");
        token.acquire(&device);
        let (sender, receiver) = channel();
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    token.acquire(&device);
                    sender.send(token.hand_off(&device)).unwrap();
                    token.release();
                });
            }
            assert!(receiver.recv_timeout(Duration::from_millis(50)).is_err());
            assert!(token.hand_off(&device));
            assert_eq!([receiver.recv(), receiver.recv()], [Ok(false); 2]);
        });
    }
}
