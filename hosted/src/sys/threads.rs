//! The runnable threads of the host, and the processor time that each has used.
//!
//! # Invariants
//!
//! * Only `status`, `schedstat` and `fdinfo` are read. Other files of a thread block while its
//!   process is in execve(2), which can wait for the mount that asks.

use super::procfs::{self, Process};
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

/// Whether the threads of this pid namespace can be listed, and have a run time.
#[must_use]
pub fn are_observable() -> bool {
    static ARE_OBSERVABLE: OnceLock<bool> = OnceLock::new();
    *ARE_OBSERVABLE.get_or_init(|| {
        // A kernel without the statistics shows three zeros. The last counts this thread's turns.
        let statistics = Process::current().read("schedstat").unwrap_or_default();
        let turns = statistics.split_ascii_whitespace().nth(2);
        procfs::is_own_namespace() && turns.is_some_and(|turns| turns != "0")
    })
}

/// The threads that run or wait for a processor, other than the calling one.
#[must_use]
pub fn runnable() -> Vec<u32> {
    let own = rustix::thread::gettid().as_raw_pid().cast_unsigned();
    let processes = Process::all(Path::new("/proc"));
    let threads = processes.flat_map(|(_, process)| Process::all(&process.path("task")));
    let others = threads.filter(|(id, _)| *id != own && procfs::is_own_namespace());
    others.filter(|(_, thread)| is_runnable(thread)).map(|(id, _)| id).collect()
}

fn is_runnable(thread: &Process) -> bool {
    thread.status().is_ok_and(|status| status.is_runnable())
}

/// The processor time that a thread has used, if it is runnable.
#[must_use]
pub fn run_time(thread: u32) -> Option<Duration> {
    let thread =
        Process::thread(thread).filter(|thread| are_observable() && is_runnable(thread))?;
    let nanos = thread.read("schedstat").ok()?.split_ascii_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}

/// Calls `work`. Returns its result, and the processor time that this thread has spent on it.
pub fn processor_time<R>(work: impl FnOnce() -> R) -> (R, Duration) {
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let before = used();
    let result = work();
    (result, used().saturating_sub(before))
}

/// Whether a thread may use a file with this inode number that one of `openers` has opened. The
/// number alone can be that of another file system's file.
#[must_use]
pub fn may_use_file(thread: u32, number: u64, openers: &[u32]) -> bool {
    let status_of = |thread| Process::thread(thread)?.status().ok();
    let (Some(process), Some(status)) = (Process::thread(thread), status_of(thread)) else {
        return false;
    };

    // The threads of the kernel's NFS server share their files without descriptors.
    let is_opener = openers.iter().filter_map(|opener| status_of(*opener)).any(|opener| {
        let are_kernel_threads = !opener.has_address_space() && !status.has_address_space();
        opener.process() == status.process() || are_kernel_threads
    });
    is_opener || has_descriptor(&process, number)
}

fn has_descriptor(process: &Process, number: u64) -> bool {
    let mut descriptors = Process::all(&process.path("fdinfo"));
    descriptors.any(|(fd, _)| {
        let Ok(info) = process.read(&format!("fdinfo/{fd}")) else { return false };
        // Before Linux 5.14 it has no such line.
        procfs::inode_number(&info).is_none_or(|shown| shown == number)
    })
}

#[cfg(test)]
mod tests {
    use super::{are_observable, may_use_file, run_time, runnable};
    use std::os::unix::fs::MetadataExt;
    use std::process::{Child, Command, Stdio};
    use std::time::Duration;

    fn soon(holds: impl Fn() -> bool) -> bool {
        (0..6000).inspect(|_| std::thread::sleep(Duration::from_millis(10))).any(|_| holds())
    }

    fn end(mut child: Child) {
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn computing_thread_is_listed_and_its_run_time_advances() {
        assert!(are_observable());
        let busy = Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        let idle = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();

        let is_listed = soon(|| runnable().contains(&busy.id()));
        let before = run_time(busy.id());
        let advances = soon(|| run_time(busy.id()) > before.map(|time| time + time / 2));
        let sleeps = soon(|| run_time(idle.id()).is_none() && !runnable().contains(&idle.id()));
        [busy, idle].into_iter().for_each(end);
        assert!(is_listed && advances && sleeps);
    }

    #[test]
    fn only_openers_and_holders_of_a_descriptor_may_use_a_file() {
        let file = tempfile::tempfile().unwrap();
        let number = file.metadata().unwrap().ino();
        let holder = Command::new("sleep").arg("60").stdin(file).spawn().unwrap();
        let stranger = Command::new("sleep").arg("60").stdin(Stdio::null()).spawn().unwrap();

        let verdicts = [
            may_use_file(holder.id(), number, &[]),
            soon(|| !may_use_file(stranger.id(), number, &[holder.id()])),
            may_use_file(stranger.id(), number, &[stranger.id()]),
        ];
        [holder, stranger].into_iter().for_each(end);
        assert_eq!(verdicts, [true; 3]);
    }
}
