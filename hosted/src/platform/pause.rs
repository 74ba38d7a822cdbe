//! Time for which a hypervisor has kept this machine from running.
//!
//! In a guest that was paused all clocks of Linux have stood still, so that a lease that ran out
//! meanwhile seems to last. What goes on is the hypervisor's own clock, which some show as a PTP
//! device, and the real-time clock.
//!
//! # Invariants
//!
//! * What was missed is known within a quarter of a second of running again, and never forgotten.
//! * A difference of less than two seconds is none: the real-time clock is read in whole seconds,
//!   and either clock may be set a little.
//!
//! What this module deliberately doesn't know: who cares.

use crate::sys::report::tell;
use rustix::time::{ClockId, DynamicClockId, clock_gettime, clock_gettime_dynamic};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

/// How often the clocks are compared.
const LOOK: Duration = Duration::from_millis(250);
/// The shortest pause that is noticed.
const LEAST: Duration = Duration::from_secs(2);
/// What hypervisors call their clocks.
const HYPERVISORS: [&str; 2] = ["KVM virtual PTP", "hyperv"];

static MISSED_NANOS: AtomicU64 = AtomicU64::new(0);

/// For how long this machine has been paused, since that is watched.
#[must_use]
pub fn missed() -> Duration {
    Duration::from_nanos(MISSED_NANOS.load(Ordering::Relaxed))
}

/// Takes notice of pauses from now on. Whether that is possible, or nobody can pause this machine.
///
/// # Errors
///
/// If there can't be a thread for it.
fn watch() -> io::Result<bool> {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if !info.split_whitespace().any(|flag| flag == "hypervisor") {
        return Ok(true);
    }
    let Some(outside) = Outside::find(Path::new("/sys/class"), Path::new("/dev")) else {
        return Ok(false);
    };
    let compare = move || {
        let mut last = None;
        loop {
            let inside = since_boot();
            if let Some(outside) = outside.now() {
                let missed =
                    last.map_or(Duration::ZERO, |last| missed_since(last, inside, outside));
                let nanos = u64::try_from(missed.as_nanos()).unwrap_or(u64::MAX);
                MISSED_NANOS.fetch_add(nanos, Ordering::Relaxed);
                last = Some((inside, outside));
            }
            thread::sleep(LOOK);
        }
    };
    thread::Builder::new().name("pause".into()).spawn(compare)?;
    Ok(true)
}

/// The same for a node's process, which says so where pauses can't be noticed.
///
/// # Errors
///
/// If there can't be a thread for it.
pub fn watch_or_tell() -> io::Result<()> {
    if !watch()? {
        tell(
            "this virtual machine has no clock that goes on while it is paused (ptp_kvm, or a \
             real-time clock): don't pause it while it uses a volume",
        );
    }
    Ok(())
}

fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    now.try_into().unwrap_or_default()
}

/// What the inner clock has missed since both were compared last.
fn missed_since((inside, outside): (Duration, Duration), now: Duration, out: Duration) -> Duration {
    let missed = out.saturating_sub(outside).saturating_sub(now.saturating_sub(inside));
    if missed < LEAST { Duration::ZERO } else { missed }
}

/// A clock that goes on while this machine is paused.
#[derive(Debug)]
enum Outside {
    Hypervisor(File),
    /// Its file that tells the seconds.
    RealTime(PathBuf),
}

impl Outside {
    /// The best there is, from what sysfs shows below `class`.
    fn find(class: &Path, dev: &Path) -> Option<Outside> {
        let devices = fs::read_dir(class.join("ptp")).into_iter().flatten().flatten();
        for device in devices {
            let name = fs::read_to_string(device.path().join("clock_name")).unwrap_or_default();
            if HYPERVISORS.contains(&name.trim())
                && let Ok(clock) = File::open(dev.join(device.file_name()))
            {
                return Some(Outside::Hypervisor(clock));
            }
        }
        let clock = Outside::RealTime(class.join("rtc/rtc0/since_epoch"));
        clock.now().is_some().then_some(clock)
    }

    fn now(&self) -> Option<Duration> {
        match self {
            Outside::Hypervisor(clock) => {
                clock_gettime_dynamic(DynamicClockId::Dynamic(clock.as_fd())).ok()?.try_into().ok()
            }
            Outside::RealTime(file) => {
                Some(Duration::from_secs(fs::read_to_string(file).ok()?.trim().parse().ok()?))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Outside, missed_since};
    use std::fs;
    use std::time::Duration;

    #[test]
    fn what_only_the_outer_clock_has_seen_is_missed() {
        let ms = Duration::from_millis;
        let missed = |inside, outside| missed_since((ms(500), ms(90_000)), ms(inside), ms(outside));
        assert_eq!(missed(750, 90_250), ms(0));
        // A clock that shows whole seconds is off by one.
        assert_eq!(missed(750, 91_000), ms(0));
        assert_eq!(missed(750, 150_250), ms(60_000));
        // The inner clock has run on, and the outer one was set back.
        assert_eq!(missed(90_000, 90_250), ms(0));
        assert_eq!(missed(750, 30_000), ms(0));
    }

    #[test]
    fn the_real_time_clock_is_read_where_no_hypervisor_shows_its_own() {
        let class = tempfile::tempdir().unwrap();
        let found = || Outside::find(class.path(), class.path());
        assert!(found().is_none());
        let clock = class.path().join("rtc/rtc0");
        fs::create_dir_all(&clock).unwrap();
        fs::write(clock.join("since_epoch"), "1798113600\n").unwrap();
        assert_eq!(found().unwrap().now(), Some(Duration::from_secs(1_798_113_600)));
        // A network card's clock is set by whom it likes.
        let card = class.path().join("ptp/ptp0");
        fs::create_dir_all(&card).unwrap();
        fs::write(card.join("clock_name"), "ice\n").unwrap();
        fs::write(class.path().join("ptp0"), "").unwrap();
        assert!(matches!(found(), Some(Outside::RealTime(_))));
        fs::write(card.join("clock_name"), "KVM virtual PTP\n").unwrap();
        assert!(matches!(found(), Some(Outside::Hypervisor(_))));
    }
}
