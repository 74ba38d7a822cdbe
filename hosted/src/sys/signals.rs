//! Requests to end as something to wait for: SIGTERM, SIGINT and SIGHUP, and the end of whoever
//! waits to hear from this process.
//!
//! # Invariants
//!
//! * Signals that come together are one request: systemd sends SIGHUP right after SIGTERM, and who
//!   signals a group may signal its leader as well.
//! * A signal that was ignored when the program was started stays so: nohup(1) has its effect.

use crate::platform::clock::BootClock;
use crate::platform::wait::{Bell, wait};
use crate::sys::procfs::Process;
use outrider_hal::{Clock, Instant};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::low_level::pipe;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// What comes within this time after a request belongs to it.
const TOGETHER: Duration = Duration::from_secs(1);

/// How the process is asked to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// For the first time: in good order.
    First,
    /// Again: now.
    Again,
}

/// Those who ask the process to end, from now on.
#[derive(Debug)]
pub struct Signals {
    came: UnixStream,
    /// A pipe whose reader waits to hear from this process.
    awaited: Option<OwnedFd>,
    requests: Requests,
}

impl Signals {
    /// Catches them, in the whole process and for good.
    ///
    /// # Errors
    ///
    /// If the system doesn't let it.
    pub fn catch() -> io::Result<Signals> {
        let (came, write) = UnixStream::pair()?;
        came.set_nonblocking(true)?;
        let ignored = ignored()?;
        for signal in [SIGTERM, SIGINT, SIGHUP] {
            if ignored & bit(signal) == 0 {
                pipe::register(signal, write.try_clone()?)?;
            }
        }
        Ok(Signals { came, awaited: None, requests: Requests::default() })
    }

    /// Takes the end of whoever reads this pipe for a request as well.
    pub fn watch_reader(&mut self, pipe: OwnedFd) {
        self.awaited = Some(pipe);
    }

    /// The reader has heard what it waited for, and may end.
    pub fn forget_reader(&mut self) {
        self.awaited = None;
    }

    /// Sleeps until the process is asked to end, the bell has rung, or it is `until` (never, if
    /// `None`). How it was asked, if it was.
    ///
    /// # Errors
    ///
    /// Those of the system.
    pub fn wait(&mut self, bell: &Bell, until: Option<Instant>) -> io::Result<Option<Request>> {
        let now = BootClock.now();
        self.requests.listen(now);
        let sources = [Some(self.came.as_fd()), self.awaited.as_ref().map(AsFd::as_fd)];
        let sources: Vec<_> = sources.into_iter().flatten().collect();
        wait(bell, &sources, now, until)?;
        let came = self.take_signals()? | self.take_end_of_reader()?;
        Ok(if came { self.requests.on_signal(BootClock.now()) } else { None })
    }

    /// Whether it was asked again.
    #[must_use]
    pub fn insist(&self) -> bool {
        matches!(self.requests.last, Some((Request::Again, _)))
    }

    fn take_signals(&mut self) -> io::Result<bool> {
        let mut came = [0; 64];
        match self.came.read(&mut came) {
            Ok(count) => Ok(count > 0),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn take_end_of_reader(&mut self) -> io::Result<bool> {
        let Some(pipe) = &self.awaited else { return Ok(false) };
        // An end that is written to tells of nothing else unasked.
        let mut fds = [PollFd::new(pipe, PollFlags::empty())];
        poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        let ended = !fds[0].revents().is_empty();
        if ended {
            self.awaited = None;
        }
        Ok(ended)
    }
}

/// Which signals are one request.
#[derive(Debug, Default)]
struct Requests {
    /// The last one, and when it came, or when what was to be done about it was done.
    last: Option<(Request, Instant)>,
    /// It is being done.
    answering: bool,
}

impl Requests {
    /// Whoever answers requests waits for the next.
    fn listen(&mut self, now: Instant) {
        if std::mem::take(&mut self.answering)
            && let Some((_, since)) = &mut self.last
        {
            // What has come meanwhile may be as old as the request.
            *since = now;
        }
    }

    fn on_signal(&mut self, now: Instant) -> Option<Request> {
        let request = match self.last {
            None => Request::First,
            Some((_, last)) if now.since(last) < TOGETHER => return None,
            Some(_) => Request::Again,
        };
        (self.last, self.answering) = (Some((request, now)), true);
        Some(request)
    }
}

/// The signals that this process ignores, as the system shows them.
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
        // What is done about it takes long, and a signal has come right after the first.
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
    fn what_is_ignored_is_known() {
        // Every program in Rust begins so.
        assert_eq!(ignored().unwrap() & (bit(SIGPIPE) | bit(SIGTERM)), bit(SIGPIPE));
    }
}
