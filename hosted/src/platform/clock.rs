//! Time and entropy from Linux.

use outrider_hal::{Clock, Entropy, Instant};
use rustix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use outrider_util::polling::Polling;

static PAUSED_NANOS: AtomicU64 = AtomicU64::new(0);

/// The total time for which this machine has been paused since detection started.
#[must_use]
pub fn paused_time() -> Duration {
    Duration::from_nanos(PAUSED_NANOS.load(Ordering::Relaxed))
}

/// Advances [`BootClock`] by the length of a pause.
pub fn add_paused_time(pause: Duration) {
    let nanos = u64::try_from(pause.as_nanos()).unwrap_or(u64::MAX);
    PAUSED_NANOS.fetch_add(nanos, Ordering::Relaxed);
}

/// `CLOCK_BOOTTIME`, which advances during suspend, so a lease that expired meanwhile is seen as
/// expired. Time lost to a hypervisor pause is added once it is [detected](crate::platform::pause).
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&mut self) -> Instant {
        let now = clock_gettime(ClockId::Boottime);
        let seconds = now.tv_sec.cast_unsigned();
        Instant(seconds * 1_000_000_000 + now.tv_nsec.cast_unsigned()).plus(paused_time())
    }
}

/// `/dev/urandom`, which never blocks once the system has booted.
#[derive(Debug)]
pub struct SystemEntropy(File);

impl SystemEntropy {
    /// Opens and reads it once, so that a system without it fails at startup.
    pub fn open() -> io::Result<SystemEntropy> {
        let mut entropy = SystemEntropy(File::open("/dev/urandom")?);
        entropy.0.read_exact(&mut [0; 1])?;
        Ok(entropy)
    }
}

impl Entropy for SystemEntropy {
    fn fill(&mut self, bytes: &mut [u8]) {
        self.0.read_exact(bytes).expect("/dev/urandom was readable at startup");
    }
}
