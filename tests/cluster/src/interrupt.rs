//! Signal handling: the first signal requests a clean shutdown, and a later one forces it.

use crate::Failure;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Signals this soon after the start of the shutdown count as the same request.
const ONE_REQUEST: Duration = Duration::from_millis(300);

/// Shutdown requests by SIGINT, SIGTERM or SIGHUP. The default one gets none.
#[derive(Clone, Default)]
pub struct Interrupt {
    /// A signal has arrived and has not been consumed yet.
    signal: Arc<AtomicBool>,
    /// A signal arrived before the shutdown began.
    requested: Arc<AtomicBool>,
    /// The time at which the shutdown began.
    shutdown_began: Arc<OnceLock<Instant>>,
}

impl Interrupt {
    /// Installs the signal handlers.
    pub fn catch() -> Result<Interrupt, Failure> {
        let interrupt = Interrupt::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&interrupt.signal))
                .map_err(|error| Failure(format!("cannot install a signal handler: {error}")))?;
        }
        Ok(interrupt)
    }

    /// Whether a signal has arrived.
    pub fn is_requested(&self) -> bool {
        self.requested.load(Ordering::Relaxed) || self.signal.load(Ordering::Relaxed)
    }

    /// Begins the shutdown. A later signal forces it.
    pub fn begin_shutdown(&self) {
        if self.shutdown_began.set(Instant::now()).is_ok()
            && self.signal.swap(false, Ordering::Relaxed)
        {
            self.requested.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a signal has arrived during the shutdown.
    pub fn is_forced(&self) -> bool {
        let Some(since) = self.shutdown_began.get() else { return false };
        if since.elapsed() < ONE_REQUEST {
            self.signal.store(false, Ordering::Relaxed);
        }
        self.signal.load(Ordering::Relaxed)
    }
}
