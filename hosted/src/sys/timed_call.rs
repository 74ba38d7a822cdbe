//! Timeouts for calls that have none, such as those to the resolver or on a hung mount.
//!
//! The call runs on a thread of its own, which remains until the call returns.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// Returns the result of `call`.
///
/// # Errors
///
/// [`io::ErrorKind::TimedOut`] after `timeout`, or the reason why no thread can be started.
pub fn with_timeout<T: Send + 'static>(
    timeout: Duration,
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = channel();
    // After a timeout the receiver is gone.
    thread::Builder::new()
        .name("timed call".to_owned())
        .spawn(move || drop(sender.send(call())))?;
    result.recv_timeout(timeout).map_err(|_| io::ErrorKind::TimedOut.into())
}

/// A call that is repeated, and may block at most one thread.
#[derive(Debug, Default)]
pub struct RepeatedCall {
    is_running: AtomicBool,
}

impl RepeatedCall {
    /// A call that is not running.
    #[must_use]
    pub const fn new() -> RepeatedCall {
        RepeatedCall { is_running: AtomicBool::new(false) }
    }

    /// Like [`with_timeout`].
    ///
    /// # Errors
    ///
    /// Also [`io::ErrorKind::TimedOut`], at once, if the previous call has not returned.
    pub fn with_timeout<T: Send + 'static>(
        &'static self,
        timeout: Duration,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        if self.is_running.swap(true, Ordering::SeqCst) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let running = Running(self);
        with_timeout(timeout, move || {
            let _running = running;
            call()
        })
    }
}

/// Allows the next call when it is dropped, also if the thread could not be started.
struct Running(&'static RepeatedCall);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.is_running.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::RepeatedCall;
    use std::io::ErrorKind;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    #[test]
    fn blocked_call_times_out_and_is_not_repeated_until_it_returns() {
        static CALL: RepeatedCall = RepeatedCall::new();
        let long = Duration::from_secs(120);
        let (unblock, blocked) = channel::<()>();
        let first = CALL.with_timeout(Duration::from_millis(1), move || blocked.recv());
        assert_eq!(first.unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(CALL.with_timeout(long, || 2).unwrap_err().kind(), ErrorKind::TimedOut);
        drop(unblock);
        while CALL.with_timeout(long, || 3).is_err() {
            std::thread::yield_now();
        }
        assert_eq!(CALL.with_timeout(long, || 4).unwrap(), 4);
    }
}
