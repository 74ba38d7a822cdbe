//! Whether all that the kernel had asked by some moment has reached the file system.
//!
//! What this module deliberately doesn't know: what was asked.

use super::caller::is_asleep;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

/// How often, and for how long each time, a queue that is never empty is waited for, or a reader.
const LOOKS: u32 = 10_000;
const PAUSE: Duration = Duration::from_micros(100);

/// How far one reader is.
#[derive(Debug, Default)]
pub(super) struct Intake {
    thread: AtomicU32,
    /// Odd while it reads, even while it hands over.
    steps: AtomicU64,
}

impl Intake {
    /// This thread is that reader.
    pub(super) fn begin(&self) {
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        self.thread.store(thread.cast_unsigned(), Ordering::SeqCst);
    }

    /// It begins to read, or has read.
    pub(super) fn step(&self) {
        self.steps.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn is_reading(&self) -> bool {
        self.steps.load(Ordering::SeqCst) % 2 == 1
    }

    /// Waits until it has handed over what it has.
    fn catch_up(&self) {
        let steps = || self.steps.load(Ordering::SeqCst);
        let (before, thread) = (steps(), self.thread.load(Ordering::SeqCst));
        let has_nothing = || before % 2 == 1 && is_asleep(thread) && steps() == before;
        wait_until(|| steps() >= (before + 1) | 1 || has_nothing());
    }
}

/// Waits until these readers have handed over what the device has now.
pub(super) fn catch_up(device: &OwnedFd, readers: &[Intake]) {
    let mut asked = [PollFd::new(device, PollFlags::IN)];
    let at_once = Some(&Timespec { tv_sec: 0, tv_nsec: 0 });
    wait_until(|| poll(&mut asked, at_once).is_ok() && asked[0].revents() != PollFlags::IN);
    // Else the connection has ended.
    if !asked[0].revents().contains(PollFlags::ERR) {
        readers.iter().for_each(Intake::catch_up);
    }
}

fn wait_until(mut is_so: impl FnMut() -> bool) {
    (0..LOOKS).take_while(|_| !is_so()).for_each(|_| sleep(PAUSE));
}
