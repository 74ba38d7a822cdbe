//! The pump thread's only sleep: until a socket is ready, a read completes, another thread wakes
//! it, or a deadline passes.
//!
//! # Invariants
//!
//! * A wake-up is never lost. It stays pending until the sleeper consumes it, so a thread can queue
//!   work first and wake the sleeper afterwards.
//! * After a suspend, a sleep with a deadline lasts at most one more second. Deadlines count
//!   suspended time, but poll(2) does not.

use outrider_hal::Instant;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// An eventfd that wakes the pump thread from any thread.
#[derive(Debug, Clone)]
pub struct Waker(Arc<OwnedFd>);

impl Waker {
    /// A waker with no pending wake-up.
    pub fn new() -> io::Result<Waker> {
        Ok(Waker(Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?)))
    }

    /// Ends the current sleep, or else the next one.
    pub fn wake(&self) {
        // A full counter means that 2^64 - 2 wake-ups are already pending.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }

    fn clear(&self) {
        let mut count = [0; 8];
        let _ = rustix::io::read(&self.0, &mut count);
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The longest sleep before a deadline is checked again.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Sleeps until one of `sources` is readable, `waker` is woken, or `until` passes (never, if
/// `None`). May return early.
pub fn wait(
    waker: &Waker,
    sources: &[BorrowedFd<'_>],
    now: Instant,
    until: Option<Instant>,
) -> io::Result<()> {
    let timeout = until.map(|until| {
        let left = until.since(now).min(SLEEP_MAX);
        Timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() }
    });
    let mut fds: Vec<PollFd<'_>> =
        sources.iter().map(|source| PollFd::from_borrowed_fd(*source, PollFlags::IN)).collect();
    fds.push(PollFd::new(waker, PollFlags::IN));
    let result = poll(&mut fds, timeout.as_ref());
    if fds.pop().is_some_and(|waker| !waker.revents().is_empty()) {
        waker.clear();
    }
    match result {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
