//! `outrider reserve hold`: keeps a hypervisor's paths registered for its guests.
//!
//! # Invariants
//!
//! * The process holds [`Lock::Hold`], so the mounts on its host report that they must not be
//!   preempted: the guests' writes would fail meanwhile.
//! * It follows the volume's setting, and a change of the cluster key.

use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::device::reservation::{device_error, find_volume, open_host};
use outrider_core::format::super_block::Super;
use outrider_core::reservation::{Duty, Host, Lock, Mode, Registrar};
use outrider_hal::Clock;
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::reservation::{Error, LinuxHost};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log::{notice, warn};
use outrider_hosted::sys::{priority, sd_notify};
use std::path::Path;
use std::time::Duration;

/// The interval between two reads of the setting.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until a signal ends the process. The host stays registered.
pub(crate) fn run(path: &Path) -> Result<(), Failure> {
    priority::exempt_from_oom_killer();
    let mut volume = DeviceReader::open(path)?.volume()?;
    loop {
        let failed = |error| device_error(path, "hold", &error);
        let mut host = open_host(path, &volume).map_err(failed)?;
        if let Err(error @ Error::Unsupported(_)) = host.device().state() {
            return Err(failed(error));
        }
        if !host.lock(Lock::Hold) {
            return Err(failed(Error::Failed("another program has locked it".to_owned())));
        }
        sd_notify::ready();
        volume = hold(path, &volume, &mut host);
    }
}

/// Keeps the host registered until the volume's cluster key changes. Returns the volume then.
fn hold(path: &Path, volume: &Super, host: &mut LinuxHost) -> Super {
    let name = plain(path.display());
    let (mut registrar, mut read_at) = (Registrar::new(Duty::Proxy), BootClock.now());
    let mut last_error = None;
    loop {
        let (now, was_registered) = (BootClock.now(), registrar.is_registered());
        if read_at <= now {
            read_at = now.plus(READ_INTERVAL);
            match find_volume(path) {
                Some((found, _)) if found.fields().cluster_key != volume.fields().cluster_key => {
                    return found;
                }
                found => host.set_mode(found.map_or(Mode::Off, |(_, mode)| mode)),
            }
        }
        if let Err(error) = registrar.step(now, host)
            && last_error.replace(error.clone()).as_ref() != Some(&error)
        {
            warn(&format!("{name}: a reservation command failed: {error}"));
        }
        if registrar.is_registered() && !was_registered {
            notice(&format!("{name}: this host is registered with key {}", host.key()));
            last_error = None;
        }
        std::thread::sleep(registrar.poll_interval());
    }
}
