//! The I/O lifetime: how long a write of an unfenced client may still reach the device.
//!
//! On a volume with marks, it applies only to the locks of a client that was mounted before that
//! feature, and has never declared a file.

use crate::volume::exclusive::holders::device_number;
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::{ClusterLimits, Super};
use outrider_core::server::ServerTiming;
use outrider_hosted::platform::io_timeout::{WriteDelay, max_write_delay};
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
    /// The files that an evicted client has declared wait for its fence, without a time limit. That
    /// is so if a driver is known to restart its timer, and the volume's setting is the default.
    pub(super) awaits_fence: bool,
}

impl IoLifetime {
    pub(crate) fn of(path: &Path, volume: &Super) -> IoLifetime {
        let delay = device_number(path).map(|device| max_write_delay(Path::new("/sys"), device));
        IoLifetime::new(ServerTiming::of(volume).io_lifetime, delay)
    }

    /// `delay` is `None` for a volume in a file.
    fn new(volume: Duration, delay: Option<WriteDelay>) -> IoLifetime {
        let default = Duration::from_millis(ClusterLimits::standard().io_lifetime_ms.get().into());
        let restarts = |delay: WriteDelay| !delay.is_bounded && delay.timeouts.is_some();
        IoLifetime {
            volume,
            awaits_fence: volume == default && delay.is_some_and(restarts),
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
            Some(_) if self.awaits_fence => format!(
                "{name} can hold a write for longer, so with the feature declarations only a fence \
                 ends the wait; configure a fencing program, or set `outrider tune \
                 --io-lifetime-ms`"
            ),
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
             client could still write cannot be changed for that long"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::{IoLifetime, WriteDelay};
    use std::time::Duration;

    #[test]
    fn only_a_restarting_timer_and_the_default_setting_await_a_fence() {
        let delay = |timeout: Option<u64>, is_bounded| {
            Some(WriteDelay { timeouts: timeout.map(Duration::from_secs), is_bounded })
        };
        let awaits =
            |setting, delay| IoLifetime::new(Duration::from_secs(setting), delay).awaits_fence;
        let (virtio_scsi, scsi) = (delay(Some(180), false), delay(Some(180), true));
        assert!(awaits(60, virtio_scsi));
        assert!(!awaits(300, virtio_scsi) && !awaits(60, scsi));
        // virtio-blk, and a file.
        assert!(!awaits(60, delay(None, false)) && !awaits(60, None));
    }
}
