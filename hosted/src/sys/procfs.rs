//! Parsing of the per-process files in `/proc`; see `proc_pid_status(5)`.
//!
//! `/proc` numbers processes as the pid namespace that mounted it does. System calls and FUSE
//! requests use this process's pid namespace. The two differ after `unshare --pid --fork`, or in a
//! container with the host's `/proc`.
//!
//! # Invariants
//!
//! * A pid of this process's namespace is never looked up in another namespace's `/proc`.
//! * A process chooses its own name, which may hold any bytes. No parser here depends on it.

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Inode numbers that the kernel reserves for the initial namespaces.
const INITIAL_PID_NAMESPACE: u64 = 0xefff_fffc;
const INITIAL_USER_NAMESPACE: u64 = 0xefff_fffd;

/// The size of the first read of a file. A `status` file fits.
const READ_BYTES: usize = 4096;

/// Descriptors searched for a memfd. A daemon has a few dozen; other programs have millions.
pub(crate) const DESCRIPTORS_MAX: usize = 1024;

/// Signals that do not end a process by default: CHLD, CONT, STOP, TSTP, TTIN, TTOU, URG (17 to
/// 23) and WINCH (28). Signal `n` is bit `n - 1`.
const NOT_FATAL: u64 = 0x7f << 16 | 1 << 27;

/// Whether `/proc` belongs to this process's pid namespace.
#[must_use]
pub fn is_own_namespace() -> bool {
    static IS_OWN: OnceLock<bool> = OnceLock::new();
    *IS_OWN.get_or_init(|| Process::current().status().is_ok_and(|own| own.namespace_depth() == 0))
}

/// Whether [`Process::all`] lists every process of the host, with the host's user ids.
#[must_use]
pub fn shows_whole_host() -> bool {
    let own = Process::current();
    own.namespace("pid").ok() == Some(INITIAL_PID_NAMESPACE)
        && own.namespace("user").ok() == Some(INITIAL_USER_NAMESPACE)
        // The mount option `hidepid` hides other users' processes.
        && Process::thread(1).is_some_and(|init| init.status().is_ok())
}

/// This host's name, or nothing if it cannot be read.
#[must_use]
pub fn host_name() -> Vec<u8> {
    fs::read("/proc/sys/kernel/hostname").unwrap_or_default().trim_ascii().to_vec()
}

/// The UUID of this boot, as text.
///
/// # Errors
///
/// If `/proc` is not mounted.
pub fn boot_id() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
}

/// The link target of a descriptor for the memfd with this name.
#[must_use]
pub fn memfd_target(name: &str) -> PathBuf {
    format!("/memfd:{name} (deleted)").into()
}

/// The directory of a process or thread in `/proc`.
#[derive(Debug, Clone)]
pub struct Process(PathBuf);

impl Process {
    /// When it started, in clock ticks since the boot.
    #[must_use]
    pub fn start_ticks(&self) -> Option<u64> {
        self.read("stat").ok()?.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
    }

    /// This process.
    #[must_use]
    pub fn current() -> Process {
        Process::at("/proc/self".into())
    }

    /// The thread or process with this id in this process's pid namespace. `None` for id 0, which
    /// FUSE reports for a thread outside that namespace, and if `/proc` is another namespace's.
    #[must_use]
    pub fn thread(id: u32) -> Option<Process> {
        (id != 0 && is_own_namespace()).then(|| Process::listed(id))
    }

    /// The process that `/proc` lists under this id, whichever pid namespace it belongs to.
    #[must_use]
    pub fn listed(id: u32) -> Process {
        Process::at(format!("/proc/{id}").into())
    }

    /// The process that a pidfd refers to, in any namespace's `/proc`. `None` once it has been
    /// reaped.
    #[must_use]
    pub fn of_pidfd(pidfd: impl AsFd) -> Option<Process> {
        let info =
            Process::current().read(&format!("fdinfo/{}", pidfd.as_fd().as_raw_fd())).ok()?;
        let id: u32 = field(&info, "Pid")?.parse().ok().filter(|id| *id != 0)?;
        Some(Process::listed(id))
    }

    /// The process that has this directory.
    #[must_use]
    pub fn at(dir: PathBuf) -> Process {
        Process(dir)
    }

    /// All processes that a procfs lists, with their ids in that procfs.
    pub fn all(procfs: &Path) -> impl Iterator<Item = (u32, Process)> + use<> {
        fs::read_dir(procfs).into_iter().flatten().flatten().filter_map(|entry| {
            Some((entry.file_name().to_str()?.parse().ok()?, Process::at(entry.path())))
        })
    }

    /// The path of one of its files.
    #[must_use]
    pub fn path(&self, file: &str) -> PathBuf {
        self.0.join(file)
    }

    /// This process's id in a procfs, which may belong to another pid namespace.
    #[must_use]
    pub fn own_id(procfs: &Path) -> Option<u32> {
        fs::read_link(procfs.join("self")).ok()?.to_str()?.parse().ok()
    }

    /// Its command line; empty if the process has exited or is hidden from this user.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let line = self.read("cmdline").unwrap_or_default();
        line.split_terminator('\0').map(str::to_owned).collect()
    }

    /// Its name, which may contain any character.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        Some(self.read("comm").ok()?.trim_end().to_owned())
    }

    /// The text of one of its files.
    ///
    /// # Errors
    ///
    /// If the process has exited or is hidden from this user.
    pub fn read(&self, file: &str) -> io::Result<String> {
        // These files report size 0, so `fs::read` would begin with tiny reads.
        let mut bytes = Vec::with_capacity(READ_BYTES);
        fs::File::open(self.0.join(file))?.take(u64::MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy_owned(bytes))
    }

    /// Its credentials and signal masks.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    pub fn status(&self) -> io::Result<Status> {
        self.read("status").map(Status)
    }

    /// Its scheduler state, as the letter that ps(1) shows.
    #[must_use]
    pub fn state(&self) -> Option<char> {
        // The name comes before the state, and may contain parentheses.
        self.read("stat").ok()?.rsplit_once(") ")?.1.chars().next()
    }

    /// The inode number that identifies its namespace of one kind, such as `user` or `net`.
    ///
    /// # Errors
    ///
    /// If the process has exited, or this user may not trace it.
    pub fn namespace(&self, kind: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.0.join("ns").join(kind))?.ino())
    }

    /// The target of a descriptor's link: a path, or a name such as `pipe:[123]`.
    ///
    /// # Errors
    ///
    /// If the descriptor is closed, or this user may not trace the process.
    pub fn descriptor_target(&self, fd: u64) -> io::Result<PathBuf> {
        fs::read_link(self.0.join(format!("fd/{fd}")))
    }

    /// Its descriptors, lowest first: the path of each link, and the link's target.
    pub fn descriptors(&self) -> impl Iterator<Item = (PathBuf, PathBuf)> + use<> {
        let links = fs::read_dir(self.0.join("fd")).into_iter().flatten().flatten();
        links.filter_map(|link| Some((link.path(), fs::read_link(link.path()).ok()?)))
    }

    /// The link of its memfd with this name, if that is among its first descriptors.
    #[must_use]
    pub fn memfd(&self, name: &str) -> Option<PathBuf> {
        let (wanted, mut first) = (memfd_target(name), self.descriptors().take(DESCRIPTORS_MAX));
        first.find(|(_, target)| *target == wanted).map(|(link, _)| link)
    }

    /// Its descriptors that are open for reading or writing, as paths of their links. `O_PATH`
    /// descriptors are left out: any user can have one of any file.
    pub fn open_files(&self) -> impl Iterator<Item = PathBuf> + use<> {
        let links = fs::read_dir(self.0.join("fd")).into_iter().flatten().flatten();
        // The owner's permission bits of a link show the descriptor's access mode.
        let has_access = |link: &fs::DirEntry| link.metadata().is_ok_and(|m| m.mode() & 0o600 != 0);
        links.filter(has_access).map(|link| link.path())
    }
}

/// The contents of `/proc/PID/status`.
#[derive(Debug, Clone)]
pub struct Status(String);

impl Status {
    /// The user and group ids that count for file access.
    #[must_use]
    pub fn fs_ids(&self) -> Option<(u32, u32)> {
        Some((self.numbers("Uid").last()?, self.numbers("Gid").last()?))
    }

    /// The id of the thread's process.
    #[must_use]
    pub fn process(&self) -> Option<u32> {
        self.numbers("Tgid").next()
    }

    /// The id of the parent process.
    #[must_use]
    pub fn parent(&self) -> Option<u32> {
        self.numbers("PPid").next()
    }

    /// Whether the thread has an address space. Kernel threads have none.
    #[must_use]
    pub fn has_address_space(&self) -> bool {
        field(&self.0, "VmSize").is_some()
    }

    /// The supplementary groups.
    pub fn groups(&self) -> impl Iterator<Item = u32> {
        self.numbers("Groups")
    }

    /// The effective capabilities in the thread's own user namespace: bit `n` is capability `n`.
    #[must_use]
    pub fn capabilities(&self) -> u64 {
        self.mask("CapEff").unwrap_or(0)
    }

    /// The ignored signals: signal `n` is bit `n - 1`.
    #[must_use]
    pub fn ignored_signals(&self) -> Option<u64> {
        self.mask("SigIgn")
    }

    /// Whether a signal is pending that ends the thread when it returns from the kernel.
    #[must_use]
    pub fn has_fatal_signal(&self) -> bool {
        let mask = |name| self.mask(name).unwrap_or(0);
        let survived = mask("SigBlk") | mask("SigIgn") | mask("SigCgt") | NOT_FATAL;
        (mask("SigPnd") | mask("ShdPnd")) & !survived != 0
    }

    /// Whether it runs, or waits for a processor.
    #[must_use]
    pub fn is_runnable(&self) -> bool {
        field(&self.0, "State").is_some_and(|state| state.starts_with('R'))
    }

    /// Whether it has exited and is not reaped yet.
    #[must_use]
    pub fn is_zombie(&self) -> bool {
        field(&self.0, "State").is_some_and(|state| state.starts_with('Z'))
    }

    /// Whether its exit has got past freeing its memory.
    #[must_use]
    pub fn is_exiting(&self) -> bool {
        field(&self.0, "VmSize").is_none()
    }

    /// Whether its process is writing a core dump.
    #[must_use]
    pub fn is_dumping_core(&self) -> bool {
        field(&self.0, "CoreDumping") == Some("1")
    }

    /// How many levels the thread's pid namespace lies below that of `/proc`.
    fn namespace_depth(&self) -> usize {
        // A kernel without pid namespaces has no such line.
        self.numbers("NSpid").count().saturating_sub(1)
    }

    fn numbers(&self, name: &str) -> impl Iterator<Item = u32> {
        let words = field(&self.0, name).unwrap_or_default().split_ascii_whitespace();
        words.filter_map(|word| word.parse().ok())
    }

    fn mask(&self, name: &str) -> Option<u64> {
        u64::from_str_radix(field(&self.0, name)?, 16).ok()
    }
}

/// The inode number in a descriptor's `fdinfo`, which has it since Linux 5.14.
#[must_use]
pub fn inode_number(fdinfo: &str) -> Option<u64> {
    field(fdinfo, "ino")?.parse().ok()
}

/// The value of the line `name: value`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::{Process, Status};
    use rustix::fs::{Mode, OFlags};
    use rustix::process::{PidfdFlags, getpid, pidfd_open};
    use std::fs;

    #[test]
    fn only_an_unhandled_signal_is_fatal() {
        let is_fatal = |pending: u64, shared: u64, [blocked, ignored, caught]: [u64; 3]| {
            Status(format!(
                "Name:\tSigPnd\nSigPnd:\t{pending:016x}\nShdPnd:\t{shared:016x}\n\
                 SigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n"
            ))
            .has_fatal_signal()
        };
        let [kill, alarm] = [9, 14].map(|signal| 1 << (signal - 1));
        assert!(is_fatal(kill, 0, [0; 3]) && is_fatal(0, alarm, [0; 3]));
        let survived = (1..=31).filter(|signal| !is_fatal(0, 1 << (signal - 1), [0; 3]));
        assert_eq!(survived.collect::<Vec<_>>(), [17, 18, 19, 20, 21, 22, 23, 28]);
        for masks in [[alarm, 0, 0], [0, alarm, 0], [0, 0, alarm]] {
            assert!(!is_fatal(alarm, 0, masks) && is_fatal(kill, alarm, masks));
        }
    }

    #[test]
    fn process_name_does_not_confuse_the_parsers() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("stat"), b"7 (\xff) Z ) S 1 7\n").unwrap();
        let status =
            b"Name:\t\xffUid: 0\nUid:\t1 2 3 4\nGid:\t5 6 7 8\nGroups:\t9 10 \nNSpid:\t7 1\n";
        fs::write(dir.path().join("status"), status).unwrap();
        let process = Process::at(dir.path().to_owned());
        assert_eq!(process.state(), Some('S'));
        let status = process.status().unwrap();
        assert_eq!(status.fs_ids(), Some((4, 8)));
        assert_eq!(status.groups().collect::<Vec<_>>(), [9, 10]);
        assert_eq!(status.namespace_depth(), 1);
    }

    #[test]
    fn pidfd_leads_to_its_process_and_pid_zero_to_none() {
        let own = Process::of_pidfd(pidfd_open(getpid(), PidfdFlags::empty()).unwrap()).unwrap();
        assert_eq!(own.0.canonicalize().unwrap(), Process::current().0.canonicalize().unwrap());
        assert!(Process::thread(0).is_none());
    }

    #[test]
    fn pids_are_not_looked_up_in_another_namespaces_procfs() {
        if std::env::var_os("IN_PID_NAMESPACE").is_some() {
            assert!(Process::thread(std::process::id()).is_none());
            assert!(!super::shows_whole_host());
            return pidfd_leads_to_its_process_and_pid_zero_to_none();
        }
        assert!(Process::thread(std::process::id()).is_some());
        if !outrider_cluster::needs::Need::Root.is_met() {
            return;
        }
        let mut again = std::process::Command::new("unshare");
        again.args(["--pid", "--fork"]).arg(std::env::current_exe().unwrap());
        let output = again.arg("pids_are_not_looked_up").env("IN_PID_NAMESPACE", "1").output();
        let output = output.unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }

    #[test]
    fn o_path_descriptor_is_not_an_open_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let is_open = || {
            let mut links = Process::current().open_files();
            links.any(|link| fs::read_link(link).is_ok_and(|target| target == path))
        };
        let _named = rustix::fs::open(&path, OFlags::PATH, Mode::empty()).unwrap();
        assert!(!is_open());
        let _opened = fs::File::open(&path).unwrap();
        assert!(is_open());
    }
}
