//! The reader token (leader/followers): which thread reads `/dev/fuse`.
//!
//! ```text
//!   follower -- a request arrives, token is free --> holder: reads, dispatches, ...
//!      ^                                               | hands off           ^
//!      +---- token is taken ---- blocks on the disk <--+---- token is free --+
//! ```
//!
//! The core handles one request at a time, so a second reading thread would only add wake-ups.
//!
//! # Invariants
//!
//! * One thread holds the token from before it reads a request until the file system has received
//!   it. So requests arrive in the kernel's order: a close before the next lock request, and the
//!   parts of an append in sequence.
//! * The holder blocks only for the next request. A hand-off leaves a follower, which the next
//!   request wakes. After a release without a wake-up, the token is taken within [`POLL_INTERVAL`].

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::thread::sleep;
use std::time::Duration;

/// How often a follower checks whether the token is free.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };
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
}

impl ReaderToken {
    /// A token for this many readers.
    pub(super) fn new(readers: usize) -> io::Result<ReaderToken> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let hand_offs_left = readers.saturating_sub(2).into();
        Ok(ReaderToken { is_taken: false.into(), epoll, hand_offs_left, sequence: 0.into() })
    }

    /// Blocks until the calling thread holds the token.
    pub(super) fn acquire(&self, device: &OwnedFd) {
        let before = ROLE.replace(Role::Holder);
        if before == Role::Holder {
            return;
        }
        self.hand_offs_left.fetch_add(usize::from(before == Role::HandedOff), SeqCst);
        let mut is_armed = before == Role::HandedOff;
        while self.is_taken.swap(true, SeqCst) {
            // Check the token again, whatever ended the wait.
            let _ = epoll::wait(&self.epoll, &mut [MaybeUninit::uninit()], Some(&POLL_INTERVAL));
            is_armed = false;
        }
        if is_armed {
            // A registered device causes wake-ups even while its events are disabled.
            let _ = epoll::delete(&self.epoll, device);
        }
    }

    /// Marks the start of a read.
    pub(super) fn begin(&self) {
        self.sequence.fetch_add(1, SeqCst);
    }

    /// Marks that the request has been dispatched.
    pub(super) fn end(&self) {
        if ROLE.get() == Role::Holder {
            self.sequence.fetch_add(1, SeqCst);
        }
    }

    /// Like [`end`](Self::end), and releases the token before a call that rarely blocks. Wakes no
    /// follower.
    pub(super) fn release(&self) {
        if ROLE.get() == Role::Holder {
            self.end();
            ROLE.set(Role::Released);
            self.is_taken.store(false, SeqCst);
        }
    }

    /// Releases the token before a blocking call, and has the next request wake a follower. Returns
    /// whether the caller may block: it is a reader, and another can take over.
    pub(super) fn hand_off(&self, device: &OwnedFd) -> bool {
        let take = |places: usize| places.checked_sub(1);
        if matches!(ROLE.get(), Role::Holder | Role::Released)
            && self.hand_offs_left.fetch_update(SeqCst, SeqCst, take).is_ok()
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
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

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
