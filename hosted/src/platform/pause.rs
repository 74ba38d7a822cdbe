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
//! * Time that passes while the host's clock is read never counts as a pause.

use crate::platform::clock::add_paused_time;
use crate::sys::host::runtime_dir;
use crate::sys::log::notice;
use rustix::time::{ClockId, DynamicClockId, clock_gettime, clock_gettime_dynamic};
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

/// How often the clocks are compared.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest pause that is detected.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The longest time that one reading of both clocks may take. Firmware can be much slower.
const READING_MAX: Duration = Duration::from_millis(500);
/// The `clock_name` of hypervisors' PTP devices.
const HYPERVISORS: [&str; 2] = ["KVM virtual PTP", "hyperv"];
/// Parts of the names that hypervisors give their machines, in a device tree or in DMI.
const VIRTUAL_MACHINES: [&str; 12] = [
    "dummy-virt",
    "xenvm",
    "Alibaba",
    "Amazon EC2",
    "Apple",
    "Google",
    "KVM",
    "KubeVirt",
    "OpenStack",
    "QEMU",
    "Virtual",
    "VMware",
];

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
    if !cfg!(target_arch = "x86_64") {
        return !is_physical(Path::new("/sys"));
    }
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    info.split_whitespace().any(|flag| flag == "hypervisor")
}

/// Whether sysfs shows that this machine is no guest, for processors that have no flag for that.
///
/// Linux offers KVM only if it has the processor's hypervisor mode, which a guest gets only through
/// nested virtualisation. Any other machine counts as a guest, because a missed pause is worse than
/// a needless comparison of clocks.
fn is_physical(sys: &Path) -> bool {
    const NAMES: [&str; 3] = [
        "firmware/devicetree/base/compatible",
        "class/dmi/id/sys_vendor",
        "class/dmi/id/product_name",
    ];
    let mut names = NAMES.iter().filter_map(|it| fs::read_to_string(sys.join(it)).ok());
    sys.join("class/misc/kvm").exists()
        && !names.any(|name| VIRTUAL_MACHINES.iter().any(|it| name.contains(it)))
        && hypervisor_clocks(&sys.join("class")).next().is_none()
}

/// The device names of the hypervisor's clocks that sysfs shows under `class`.
fn hypervisor_clocks(class: &Path) -> impl Iterator<Item = OsString> + use<> {
    let devices = fs::read_dir(class.join("ptp")).into_iter().flatten().flatten();
    devices.filter_map(|device| {
        let name = fs::read_to_string(device.path().join("clock_name")).ok()?;
        HYPERVISORS.contains(&name.trim()).then(|| device.file_name())
    })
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
            if let Some((guest, host)) = read_both(since_boot, || host.now()) {
                let missed = last.map_or(Duration::ZERO, |last| pause_since(last, guest, host));
                add_paused_time(missed);
                last = Some((guest, host));
                if !missed.is_zero() {
                    notice(&format!("this machine was paused for {} s", missed.as_secs()));
                }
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

/// The guest's time and the host's, unless they could not be read at about the same moment.
fn read_both(
    guest: impl Fn() -> Duration,
    host: impl FnOnce() -> Option<Duration>,
) -> Option<(Duration, Duration)> {
    let (before, host) = (guest(), host()?);
    (guest().saturating_sub(before) <= READING_MAX).then_some((before, host))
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
        if let Some(clock) = hypervisor_clocks(class).find_map(|it| File::open(dev.join(it)).ok()) {
            return Some(HostClock::Hypervisor(clock));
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
    use super::{HostClock, is_physical, pause_since, read_both};
    use std::assert_matches;
    use std::cell::Cell;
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
    fn slow_reading_of_the_clocks_is_discarded() {
        let read_in = |ms| {
            let now = Cell::new(Duration::ZERO);
            let host = || {
                now.set(Duration::from_millis(ms));
                Some(now.get())
            };
            read_both(|| now.get(), host)
        };
        assert_eq!(read_in(10), Some((Duration::ZERO, Duration::from_millis(10))));
        assert_eq!(read_in(2000), None);
    }

    #[test]
    fn machine_without_a_hypervisor_flag_is_a_guest_unless_shown_otherwise() {
        let is_physical_with = |files: &[(&str, &str)]| {
            let sys = tempfile::tempdir().unwrap();
            for (path, text) in files {
                fs::create_dir_all(sys.path().join(path).parent().unwrap()).unwrap();
                fs::write(sys.path().join(path), text).unwrap();
            }
            is_physical(sys.path())
        };
        let (kvm, vendor) = (("class/misc/kvm/dev", "10:232\n"), "class/dmi/id/sys_vendor");
        let tree = "firmware/devicetree/base/compatible";
        assert!(!is_physical_with(&[]));
        assert!(!is_physical_with(&[(vendor, "An unknown cloud\n")]));
        assert!(is_physical_with(&[kvm, (vendor, "Supermicro\n")]));
        assert!(is_physical_with(&[kvm, (tree, "raspberrypi,4-model-b\0brcm,bcm2711\0")]));
        assert!(!is_physical_with(&[kvm, (vendor, "QEMU\n")]));
        assert!(!is_physical_with(&[kvm, (tree, "linux,dummy-virt\0")]));
        assert!(!is_physical_with(&[kvm, ("class/dmi/id/product_name", "Virtual Machine\n")]));
        assert!(!is_physical_with(&[kvm, ("class/ptp/ptp0/clock_name", "KVM virtual PTP\n")]));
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
        assert_matches!(found(), Some(HostClock::RealTime(_)));
        fs::write(card.join("clock_name"), "KVM virtual PTP\n").unwrap();
        assert_matches!(found(), Some(HostClock::Hypervisor(_)));
    }
}
