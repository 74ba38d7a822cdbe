//! The pacing of a scan, which can rewrite inodes faster than compaction merges them.
//!
//! * The scan waits between two of its steps, so it holds no lock and delays no transaction.
//! * The scan always ends: pacing stops if the device cannot be read, or compaction is stuck.

use crate::admin::connection::device_of_directory;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::reader::Volume;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// The scan waits while level 0 has this many runs.
const RUNS_MAX: u64 = 24;
/// The inodes that are counted between two checks. They fill about four runs.
const INODES_PER_CHECK: u64 = 1 << 14;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Compaction counts as stuck after this many polls without a new minimum of runs.
const POLLS_MAX: u32 = 200;

/// The pacing of one scan.
pub(crate) struct Pacing {
    /// `None` when pacing has stopped.
    volume: Option<Volume>,
    /// The inodes that were counted at the last check.
    checked: u64,
}

impl Pacing {
    /// For a scan through the mount at `at`.
    pub(crate) fn new(at: &Path) -> Pacing {
        let open = || {
            let device = DeviceReader::open(&device_of_directory(at)?).ok()?;
            Some(Volume { super_block: device.volume().ok()?, device })
        };
        Pacing { volume: open(), checked: 0 }
    }

    /// Waits until the scan may go on, after it has counted this many inodes in total.
    pub(crate) fn wait(&mut self, counted: u64) {
        if counted - self.checked < INODES_PER_CHECK {
            return;
        }
        self.checked = counted;
        self.volume.take_if(|volume| {
            let runs = || Some(volume.newest_root().ok()?.fields().level_runs[0].get());
            !await_room(std::iter::from_fn(runs), || thread::sleep(POLL_INTERVAL))
        });
    }
}

/// Polls the number of runs in level 0. Returns whether it has fallen below the limit.
fn await_room(polls: impl Iterator<Item = u64>, mut pause: impl FnMut()) -> bool {
    let (mut least, mut futile) = (u64::MAX, 0);
    for runs in polls {
        (least, futile) = if runs < least { (runs, 0) } else { (least, futile + 1) };
        if runs < RUNS_MAX || futile == POLLS_MAX {
            break;
        }
        pause();
    }
    least < RUNS_MAX
}

#[cfg(test)]
mod tests {
    use super::{POLLS_MAX, await_room};

    fn outcome(polls: impl IntoIterator<Item = u64>) -> (bool, u32) {
        let mut pauses = 0;
        (await_room(polls.into_iter(), || pauses += 1), pauses)
    }

    #[test]
    fn scan_waits_while_level_0_is_full_and_shrinks() {
        assert_eq!(outcome([23]), (true, 0));
        assert_eq!(outcome((0..1024).rev()), (true, 1000));
        assert_eq!(outcome([30, 31].into_iter().cycle()), (false, POLLS_MAX));
        assert_eq!(outcome([30]), (false, 1), "a read has failed");
    }
}
