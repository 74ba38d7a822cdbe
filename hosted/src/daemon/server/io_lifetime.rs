//! The I/O lifetime: how long a write of an unfenced client may still reach the device.

use crate::volume::exclusive::holders::device_number;
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use outrider_core::server::ServerTiming;
use outrider_hosted::platform::io_timeout::max_write_delay;
use outrider_hosted::sys::log::notice;
use std::path::Path;
use std::time::Duration;

/// The two sources of the I/O lifetime.
pub(crate) struct IoLifetime {
    /// The volume's setting.
    volume: Duration,
    /// The longest I/O timeout of the block device's drivers on this host.
    pub(crate) device: Option<Duration>,
    /// It is a block device whose drivers may hold a write for longer than any timeout.
    is_unbounded: bool,
}

impl IoLifetime {
    pub(crate) fn of(path: &Path, volume: &Super) -> IoLifetime {
        let delay = device_number(path).map(|device| max_write_delay(Path::new("/sys"), device));
        IoLifetime {
            volume: ServerTiming::of(volume).io_lifetime,
            device: delay.and_then(|delay| delay.timeouts),
            is_unbounded: delay.is_some_and(|delay| !delay.is_bounded),
        }
    }

    /// The value that a server on this host uses.
    pub(crate) fn longest(&self) -> Duration {
        self.device.map_or(self.volume, |device| device.max(self.volume))
    }

    /// Logs the value if the device's timeout exceeds the volume's setting, or bounds nothing.
    pub(super) fn log(&self, path: &Path, slot: Slot) {
        let (name, seconds) = (path.display(), self.longest().as_secs());
        let source = match self.device {
            Some(_) if self.is_unbounded => {
                format!("{name} can hold a write for longer; configure a fencing program")
            }
            Some(device) if device > self.volume => format!("the I/O timeout of {name}"),
            None if self.is_unbounded => {
                format!("the volume's setting; {name} reports no I/O timeout")
            }
            Some(_) | None => return,
        };
        notice(&format!(
            "slot {slot}: I/O lifetime: {seconds} s ({source}); files that an unfenced \
             client could still write stay locked for that long"
        ));
    }
}
