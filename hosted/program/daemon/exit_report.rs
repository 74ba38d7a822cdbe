//! The exit report: a mount's final status for `outrider umount`. The kernel gives the exit code of
//! a process only to its parent.
//!
//! The report is a memfd. A process that opened it while the mount was running can read it even
//! after the mount was killed, and no file is left behind.

use outrider_hosted::sys::control::open_memfd;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::procfs::{Process, memfd_target};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::Pid;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The name of the memfd. Other versions of `outrider umount` search for it.
const NAME: &str = "outrider-last-word";

/// The report of a client that has left the volume: nothing is lost.
pub(crate) const LEFT: &str = "left";
/// The end of the report of one that has left too, after a loss that no fsync has reported.
pub(crate) const LEFT_AFTER_LOSS: &str = "may have lost changes; see the mount's log";

/// The exit report of this process or of another one.
#[derive(Debug)]
pub(crate) struct ExitReport(File);

impl From<OwnedFd> for ExitReport {
    fn from(inherited: OwnedFd) -> ExitReport {
        ExitReport(inherited.into())
    }
}

impl AsFd for ExitReport {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl ExitReport {
    /// Creates this process's report, which is empty.
    pub(crate) fn new() -> io::Result<ExitReport> {
        Ok(ExitReport(File::from(memfd_create(NAME, MemfdFlags::CLOEXEC)?)))
    }

    /// Writes one line, which supersedes the earlier ones.
    pub(crate) fn write(&mut self, what: &str) -> io::Result<()> {
        self.0.write_all(format!("{}\n", plain(what)).as_bytes())
    }

    /// Opens the report of another process. `None` if it has none, or this user may not read it.
    #[must_use]
    pub(crate) fn of(process: Pid) -> Option<ExitReport> {
        let process = Process::listed(process.as_raw_pid().cast_unsigned());
        let (path, _) = process.descriptors().find(|(_, target)| *target == memfd_target(NAME))?;
        open_memfd(&path, NAME).ok().map(ExitReport)
    }

    /// Reads the last line, if there is one.
    pub(crate) fn read(mut self) -> io::Result<Option<String>> {
        let mut text = String::new();
        self.0.read_to_string(&mut text)?;
        Ok(text.lines().next_back().map(str::to_owned))
    }
}

#[cfg(test)]
mod tests {
    use super::ExitReport;

    #[test]
    fn last_line_is_readable_after_the_writer_closes() {
        let mut report = ExitReport::new().unwrap();
        let own = || ExitReport::of(rustix::process::getpid()).unwrap();
        let (nothing, last) = (own(), own());
        assert_eq!(nothing.read().unwrap(), None);
        report.write("one").unwrap();
        report.write("two").unwrap();
        drop(report);
        assert_eq!(last.read().unwrap().as_deref(), Some("two"));
        assert!(ExitReport::of(rustix::process::getpid()).is_none());
    }
}
