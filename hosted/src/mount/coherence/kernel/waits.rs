//! Waits for a condition, and for threads to go on.
//!
//! A thread that has been woken, or preempted, may get no processor for any length of time. So no
//! clock proves that it has passed a stretch of the kernel's code. But if that stretch neither
//! sleeps nor loops, the thread's own run time does, and so does any sleep.
//!
//! See "The grace period" in `docs/internals/mount/file-size.md`.

use super::Kernel;
use outrider_core::mutant;
use std::time::Duration;

/// The first and the longest pause between two polls.
const POLL_MIN: Duration = Duration::from_micros(50);
pub(in crate::mount::coherence) const POLL_MAX: Duration = Duration::from_millis(4);

/// A thread has gone on when its run time has advanced this often, by this much each. One advance
/// could be time from before the wait, or a pause of the hypervisor that was charged to the thread.
const ADVANCES: u8 = 2;
const ADVANCE_MIN: Duration = Duration::from_micros(500);

/// Pauses that double, up to [`POLL_MAX`].
#[derive(Debug)]
pub(in crate::mount::coherence) struct Backoff(Duration);

impl Backoff {
    pub(in crate::mount::coherence) fn new() -> Backoff {
        Backoff(POLL_MIN)
    }

    /// Whether the next pause is the last one below the longest.
    pub(in crate::mount::coherence) fn reaches_longest(&self) -> bool {
        self.0 < POLL_MAX && 2 * self.0 >= POLL_MAX
    }

    pub(in crate::mount::coherence) async fn pause(&mut self, kernel: &impl Kernel) {
        kernel.sleep(self.0).await;
        self.0 = POLL_MAX.min(2 * self.0);
    }
}

/// Waits until `ready` returns a value. It is asked at each [wakeup](Kernel::wake), and after
/// [`POLL_MAX`] without one.
pub(in crate::mount::coherence) async fn until<T>(
    kernel: &impl Kernel,
    mut ready: impl FnMut() -> Option<T>,
) -> T {
    loop {
        let seen = kernel.wakeups();
        if let Some(value) = ready() {
            return value;
        }
        kernel.await_wakeup(seen, POLL_MAX).await;
    }
}

/// Threads, until each has slept or run.
#[derive(Debug)]
pub(in crate::mount::coherence) struct Progress(Vec<Watched>);

#[derive(Debug)]
struct Watched {
    thread: u32,
    /// Its run time when it was first seen, or at its last advance.
    run_time: Option<Duration>,
    advances: u8,
}

impl Progress {
    pub(in crate::mount::coherence) fn of(threads: impl IntoIterator<Item = u32>) -> Progress {
        let watch = |thread| Watched { thread, run_time: None, advances: 0 };
        Progress(threads.into_iter().map(watch).collect())
    }

    /// Looks at each thread once. Returns whether all have slept or run.
    pub(in crate::mount::coherence) async fn poll(&mut self, kernel: &impl Kernel) -> bool {
        for mut watched in std::mem::take(&mut self.0) {
            let Some(run_time) = kernel.run_time(watched.thread).await else { continue };
            mutant!(RunnableThreadPasses => continue);

            let has_advanced = *watched.run_time.get_or_insert(run_time) + ADVANCE_MIN <= run_time;
            mutant!(RunTimeIgnored => let has_advanced = false);
            if has_advanced {
                watched.run_time = Some(run_time);
                watched.advances += 1;
            }
            if watched.advances < ADVANCES {
                self.0.push(watched);
            }
        }
        self.0.is_empty()
    }

    /// Stops waiting for the threads that do not `matter`.
    pub(in crate::mount::coherence) async fn retain(&mut self, matter: impl AsyncFn(u32) -> bool) {
        for watched in std::mem::take(&mut self.0) {
            if matter(watched.thread).await {
                self.0.push(watched);
            }
        }
    }

    /// Waits, without a limit, until all threads have slept or run.
    pub(in crate::mount::coherence) async fn finish(mut self, kernel: &impl Kernel) {
        let mut backoff = Backoff::new();
        while !self.poll(kernel).await {
            backoff.pause(kernel).await;
        }
    }
}
