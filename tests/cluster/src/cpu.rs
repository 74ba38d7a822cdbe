//! The CPU time of child processes, counted for the thread that waits for them. The kernel keeps
//! only one sum for all threads of a process.
//!
//! A child's time includes that of the descendants that it has waited for, and so no daemon's.

use crate::machine::process_file;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use std::cell::Cell;
use std::fmt::Display;
use std::io;
use std::process::{Child, ExitStatus};
use std::time::Duration;

thread_local! {
    static COUNTED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The time of the children that this thread has collected with [`wait`] or [`try_wait`].
pub fn of_thread() -> Duration {
    COUNTED.get()
}

/// The time of this process, and of all children that it has waited for.
pub fn total() -> Duration {
    of_process("self")
}

/// [`Child::wait`], which also counts the child's time.
pub fn wait(child: &mut Child) -> io::Result<ExitStatus> {
    count(child, WaitIdOptions::empty());
    child.wait()
}

/// [`Child::try_wait`], which also counts the child's time.
pub fn try_wait(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    if count(child, WaitIdOptions::NOHANG) { child.try_wait() } else { Ok(None) }
}

/// Counts the time of a child that has exited, but is still in `/proc`. False if it is running.
fn count(child: &Child, options: WaitIdOptions) -> bool {
    let options = options | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    match retry_on_intr(|| waitid(WaitId::Pid(Pid::from_child(child)), options)) {
        Ok(None) => return false,
        Ok(Some(_)) => COUNTED.set(COUNTED.get() + of_process(child.id())),
        // It has been collected before, and `Child` remembers its status.
        Err(_) => {}
    }
    true
}

fn of_process(pid: impl Display) -> Duration {
    /// The unit of times in `/proc`.
    const TICK_MS: u64 = 10;
    let stat = process_file(pid, "stat");
    // The command name may contain anything. Field 3 follows it, and 14 to 17 are the times.
    let times = stat.rsplit_once(") ").unwrap_or_default().1.split(' ').skip(11).take(4);
    Duration::from_millis(times.filter_map(|it| it.parse::<u64>().ok()).sum::<u64>() * TICK_MS)
}

#[cfg(test)]
mod tests {
    use super::{of_thread, wait};
    use std::process::Command;
    use std::thread;

    #[test]
    fn grandchild_counts_once_and_only_for_the_waiting_thread() {
        let script = "(ulimit -t 1; while :; do :; done) & wait";
        let mut child = Command::new("sh").args(["-c", script]).spawn().unwrap();
        wait(&mut child).unwrap();
        let counted = of_thread();
        wait(&mut child).unwrap();
        assert!(counted.as_millis() > 500 && of_thread() == counted, "{counted:?}");
        assert!(thread::spawn(of_thread).join().unwrap().is_zero());
    }
}
