//! Shutdown requests that a thread can wait for: SIGTERM, SIGINT, SIGHUP, and the exit of a parent
//! that waits for this process's output.
//!
//! # Invariants
//!
//! * Signals that arrive together are one request: systemd sends SIGHUP right after SIGTERM, and a
//!   sender may signal both a process group and its leader.
//! * A signal that was ignored when the program started stays ignored, so nohup(1) works.
//! * With [`Signals::catch_deferred`], a signal is either returned by [`Signals::wait`] or still
//!   pending in the kernel, where it outlasts execve(2).

use crate::platform::clock::BootClock;
use crate::platform::wait::{Waker, wait};
use crate::sys::procfs::Process;
use nix::libc;
use nix::sys::signal::{SigSet, Signal};
use outrider_hal::{Clock, Instant};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::low_level::pipe;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

const SHUTDOWN: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP];

/// The other signals that end a process, except for the real-time ones and those of faults.
const FATAL: [i32; 14] = [
    libc::SIGABRT,
    libc::SIGALRM,
    libc::SIGIO,
    libc::SIGPROF,
    libc::SIGPWR,
    libc::SIGQUIT,
    libc::SIGSTKFLT,
    libc::SIGSYS,
    libc::SIGTRAP,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGVTALRM,
    libc::SIGXCPU,
    libc::SIGXFSZ,
];

/// A signal within this time after a request is part of that request.
const COALESCE_WINDOW: Duration = Duration::from_secs(1);

/// A request to shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// The first request: shut down cleanly.
    First,
    /// A repeated request: exit now.
    Again,
}

/// The source of shutdown requests.
#[derive(Debug)]
pub struct Signals {
    socket: UnixStream,
    /// A pipe whose reader waits for this process's output.
    awaited: Option<OwnedFd>,
    requests: Requests,
    /// The signals are blocked outside `wait`.
    is_deferred: bool,
}

impl Signals {
    /// Installs the signal handlers, permanently and for the whole process. They also get the
    /// signals that were [deferred](defer) until now.
    ///
    /// # Errors
    ///
    /// If a handler or its socket cannot be set up.
    pub fn catch() -> io::Result<Signals> {
        let signals = Signals::install(false, [])?;
        undefer().map(|()| signals)
    }

    /// The same, and every other signal that would end the process is a request too, unless it
    /// reports a fault of the program or cannot be caught.
    ///
    /// # Errors
    ///
    /// As for [`catch`](Self::catch).
    pub fn catch_all() -> io::Result<Signals> {
        let others = FATAL.into_iter().chain(libc::SIGRTMIN()..=libc::SIGRTMAX());
        let signals = Signals::install(false, others)?;
        undefer().map(|()| signals)
    }

    /// As [`catch`](Self::catch), but the signals stay pending except in [`wait`](Self::wait). Call
    /// it before the process starts a thread.
    ///
    /// # Errors
    ///
    /// As for [`catch`](Self::catch).
    pub fn catch_deferred() -> io::Result<Signals> {
        defer().and_then(|()| Signals::install(true, []))
    }

    fn install(is_deferred: bool, others: impl IntoIterator<Item = i32>) -> io::Result<Signals> {
        let (socket, write) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let ignored = ignored()?;
        for signal in SHUTDOWN.map(|signal| signal as i32).into_iter().chain(others) {
            if ignored & bit(signal) == 0 {
                pipe::register(signal, write.try_clone()?)?;
            }
        }
        Ok(Signals { socket, awaited: None, requests: Requests::default(), is_deferred })
    }

    /// Also treats it as a request when the reader of this pipe closes it.
    pub fn watch_reader(&mut self, pipe: OwnedFd) {
        self.awaited = Some(pipe);
    }

    /// Stops watching the pipe: its reader has the output, and may exit.
    pub fn unwatch_reader(&mut self) {
        self.awaited = None;
    }

    /// Sleeps until a request arrives, `waker` rings, or the time is `until`. Returns the request,
    /// if there was one.
    ///
    /// # Errors
    ///
    /// If polling or reading fails.
    pub fn wait(&mut self, waker: &Waker, until: Option<Instant>) -> io::Result<Option<Request>> {
        let now = BootClock.now();
        self.requests.listen(now);
        let sources = [Some(self.socket.as_fd()), self.awaited.as_ref().map(AsFd::as_fd)];
        let sources: Vec<_> = sources.into_iter().flatten().collect();
        let sleep = || wait(waker, &sources, now, until);
        if self.is_deferred { undeferred(sleep)? } else { sleep() }?;
        let is_signalled = self.take_signals()? | self.take_end_of_reader()?;
        Ok(if is_signalled { self.requests.on_signal(BootClock.now()) } else { None })
    }

    /// Whether a repeated request has arrived.
    #[must_use]
    pub fn is_repeated(&self) -> bool {
        matches!(self.requests.last, Some((Request::Again, _)))
    }

    /// Whether a signal has arrived since the last call or wait. Does not block.
    ///
    /// # Errors
    ///
    /// If reading fails.
    pub fn take_signals(&mut self) -> io::Result<bool> {
        let mut bytes = [0; 64];
        match self.socket.read(&mut bytes) {
            Ok(count) => Ok(count > 0),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn take_end_of_reader(&mut self) -> io::Result<bool> {
        let Some(pipe) = &self.awaited else { return Ok(false) };
        // With no events requested, the write end of a pipe reports only that its reader is gone.
        let mut fds = [PollFd::new(pipe, PollFlags::empty())];
        poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        let ended = !fds[0].revents().is_empty();
        if ended {
            self.awaited = None;
        }
        Ok(ended)
    }
}

/// Blocks the signals in the calling thread. The threads and programs that it starts inherit that.
///
/// # Errors
///
/// If the system refuses.
pub fn defer() -> io::Result<()> {
    Ok(SigSet::from_iter(SHUTDOWN).thread_block()?)
}

fn undefer() -> io::Result<()> {
    Ok(SigSet::from_iter(SHUTDOWN).thread_unblock()?)
}

/// Runs `act` with the signals blocked. One that arrives meanwhile takes effect afterwards.
///
/// # Errors
///
/// If the system refuses.
pub fn deferred<T>(act: impl FnOnce() -> T) -> io::Result<T> {
    defer()?;
    let result = act();
    undefer().map(|()| result)
}

/// Runs `act` with the signals unblocked, on a thread that [defers](defer) them.
///
/// # Errors
///
/// If the system refuses.
fn undeferred<T>(act: impl FnOnce() -> T) -> io::Result<T> {
    undefer()?;
    let result = act();
    defer().map(|()| result)
}

/// The grouping of signals into requests.
#[derive(Debug, Default)]
struct Requests {
    /// The last request, and when it arrived or when its handling ended.
    last: Option<(Request, Instant)>,
    /// The last request is being handled.
    is_handling: bool,
}

impl Requests {
    /// Called when the thread starts to wait for the next request.
    fn listen(&mut self, now: Instant) {
        if std::mem::take(&mut self.is_handling)
            && let Some((_, since)) = &mut self.last
        {
            // A signal that arrived during the handling may be as old as the request.
            *since = now;
        }
    }

    fn on_signal(&mut self, now: Instant) -> Option<Request> {
        let request = match self.last {
            None => Request::First,
            Some((_, last)) if now.since(last) < COALESCE_WINDOW => return None,
            Some(_) => Request::Again,
        };
        (self.last, self.is_handling) = (Some((request, now)), true);
        Some(request)
    }
}

/// The mask of the signals that this process ignores.
fn ignored() -> io::Result<u64> {
    Process::current().status()?.ignored_signals().ok_or_else(|| ErrorKind::InvalidData.into())
}

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

#[cfg(test)]
mod tests {
    use super::{Request, Requests, bit, ignored};
    use outrider_hal::Instant;
    use signal_hook::consts::{SIGPIPE, SIGTERM};
    use std::time::Duration;

    fn at(ms: u64) -> Instant {
        Instant(0).plus(Duration::from_millis(ms))
    }

    #[test]
    fn signals_that_come_together_are_one_request() {
        let mut requests = Requests::default();
        requests.listen(at(0));
        assert_eq!(requests.on_signal(at(10)), Some(Request::First));
        // Handling the request is slow, and a second signal arrived right after the first.
        requests.listen(at(3000));
        assert_eq!(requests.on_signal(at(3001)), None);
        requests.listen(at(3002));
        assert_eq!(requests.on_signal(at(3999)), None);
        requests.listen(at(4000));
        assert_eq!(requests.on_signal(at(4001)), Some(Request::Again));
        requests.listen(at(4002));
        assert_eq!(requests.on_signal(at(4003)), None);
        assert_eq!(requests.on_signal(at(9000)), Some(Request::Again));
    }

    #[test]
    fn ignored_signals_are_detected() {
        // Every Rust program starts with SIGPIPE ignored.
        assert_eq!(ignored().unwrap() & (bit(SIGPIPE) | bit(SIGTERM)), bit(SIGPIPE));
    }
}
