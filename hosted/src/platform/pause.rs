//! Detection of hypervisor pauses.
//!
//! All Linux clocks stop in a paused guest, so a lease that expired meanwhile still seems valid.
//! Two clocks keep running: the hypervisor's, which some expose as a PTP device, and the real-time
//! clock.
//!
//! # Invariants
//!
//! * A pause is detected within 250 ms of resuming, and the total never decreases.
//! * A difference below 2 s is ignored: the real-time clock has a resolution of one
//!   second, and either clock may be adjusted slightly.

use crate::platform::clock::add_paused_time;
use crate::sys::host::runtime_dir;
use crate::sys::log::notice;
use rustix::time::{ClockId, DynamicClockId, clock_gettime, clock_gettime_dynamic};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

/// How often the clocks are compared.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest pause that is detected.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The `clock_name` of hypervisors' PTP devices.
const HYPERVISORS: [&str; 2] = ["KVM virtual PTP", "hyperv"];

/// The warning for a host that cannot detect pauses, with the remedy.
pub const UNDETECTABLE: &str = "this virtual machine cannot notice that it was paused; give it a \
    real-time clock or load the module ptp_kvm, or do not pause it while it uses a volume";

/// Whether this host is a virtual machine without a suitable clock.
#[must_use]
pub fn is_undetectable() -> bool {
    is_guest() && host_clock().is_none()
}

/// Logs [`UNDETECTABLE`] if it applies, and no process has logged it since the host has booted.
pub fn warn_if_undetectable() {
    let mark = || File::create_new(runtime_dir()?.join("warned-of-pauses"));
    if is_undetectable() && !mark().is_err_and(|it| it.kind() == io::ErrorKind::AlreadyExists) {
        notice(UNDETECTABLE);
    }
}

fn is_guest() -> bool {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    info.split_whitespace().any(|flag| flag == "hypervisor")
}

fn host_clock() -> Option<HostClock> {
    HostClock::find(Path::new("/sys/class"), Path::new("/dev"))
}

/// Starts pause detection, in a virtual machine with a suitable clock.
///
/// # Errors
///
/// If the thread cannot be started.
pub fn start_detection() -> io::Result<()> {
    let Some(host) = is_guest().then(host_clock).flatten() else { return Ok(()) };
    let compare = move || {
        let mut last = None;
        loop {
            let guest = since_boot();
            if let Some(host) = host.now() {
                let missed = last.map_or(Duration::ZERO, |last| pause_since(last, guest, host));
                add_paused_time(missed);
                last = Some((guest, host));
            }
            thread::sleep(POLL_INTERVAL);
        }
    };
    thread::Builder::new().name("pause".into()).spawn(compare).map(drop)
}

fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    now.try_into().unwrap_or_default()
}

/// The time that the guest's clock has lost since the last comparison.
fn pause_since((guest, host): (Duration, Duration), now: Duration, host_now: Duration) -> Duration {
    let missed = host_now.saturating_sub(host).saturating_sub(now.saturating_sub(guest));
    if missed < PAUSE_MIN { Duration::ZERO } else { missed }
}

/// A clock that keeps running while this machine is paused.
#[derive(Debug)]
enum HostClock {
    Hypervisor(File),
    /// The sysfs file with its value in seconds.
    RealTime(PathBuf),
}

impl HostClock {
    /// The best clock that sysfs shows under `class`.
    fn find(class: &Path, dev: &Path) -> Option<HostClock> {
        let devices = fs::read_dir(class.join("ptp")).into_iter().flatten().flatten();
        for device in devices {
            let name = fs::read_to_string(device.path().join("clock_name")).unwrap_or_default();
            if HYPERVISORS.contains(&name.trim())
                && let Ok(clock) = File::open(dev.join(device.file_name()))
            {
                return Some(HostClock::Hypervisor(clock));
            }
        }
        let clock = HostClock::RealTime(class.join("rtc/rtc0/since_epoch"));
        clock.now().is_some().then_some(clock)
    }

    fn now(&self) -> Option<Duration> {
        match self {
            HostClock::Hypervisor(clock) => {
                clock_gettime_dynamic(DynamicClockId::Dynamic(clock.as_fd())).ok()?.try_into().ok()
            }
            HostClock::RealTime(file) => {
                Some(Duration::from_secs(fs::read_to_string(file).ok()?.trim().parse().ok()?))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{HostClock, pause_since};
    use std::fs;
    use std::time::Duration;

    #[test]
    fn time_seen_only_by_host_clock_is_a_pause() {
        let ms = Duration::from_millis;
        let missed = |guest, host| pause_since((ms(500), ms(90_000)), ms(guest), ms(host));
        assert_eq!(missed(750, 90_250), ms(0));
        // A clock with a resolution of one second can be off by one.
        assert_eq!(missed(750, 91_000), ms(0));
        assert_eq!(missed(750, 150_250), ms(60_000));
        // The guest's clock has advanced, and the host's was set back.
        assert_eq!(missed(90_000, 90_250), ms(0));
        assert_eq!(missed(750, 30_000), ms(0));
    }

    #[test]
    fn rtc_is_the_fallback_without_hypervisor_clock() {
        let class = tempfile::tempdir().unwrap();
        let found = || HostClock::find(class.path(), class.path());
        assert!(found().is_none());
        let clock = class.path().join("rtc/rtc0");
        fs::create_dir_all(&clock).unwrap();
        fs::write(clock.join("since_epoch"), "1798113600\n").unwrap();
        assert_eq!(found().unwrap().now(), Some(Duration::from_secs(1_798_113_600)));
        // A network card's clock is not trusted: any PTP daemon can set it.
        let card = class.path().join("ptp/ptp0");
        fs::create_dir_all(&card).unwrap();
        fs::write(card.join("clock_name"), "ice\n").unwrap();
        fs::write(class.path().join("ptp0"), "").unwrap();
        assert!(matches!(found(), Some(HostClock::RealTime(_))));
        fs::write(card.join("clock_name"), "KVM virtual PTP\n").unwrap();
        assert!(matches!(found(), Some(HostClock::Hypervisor(_))));
    }
}
