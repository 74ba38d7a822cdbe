//! What tests need from their machine, and how a test that cannot run says so.
//!
//! Rust's test runner lists a test that returns early as passed, and hides its output. So [`skip`]
//! also writes each reason once to the process's standard error, which the runner does not capture.

use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};

/// The start of the line that a skipped test prints. The reason follows.
pub const SKIPPED: &str = "skipped: needs ";

/// A runner that reports the skipped tests itself sets this variable.
pub const RUNNER_REPORTS: &str = "OUTRIDER_TEST_RUNNER_REPORTS_SKIPS";

/// An ability of the machine. A process probes each once, by trying it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The host's root, with `CAP_SYS_ADMIN`.
    Root,
    /// FUSE mounts as root, and Perl, with which tests enter mount namespaces.
    Mounts,
    /// Loop devices.
    LoopDevices,
    /// Tap devices.
    Taps,
    /// The program `python3`, also at the path where other users find it.
    Python,
    /// An rclone that can serve S3, as `$RCLONE` or in the path.
    S3Server,
}

impl Need {
    /// Whether the machine has it. If not, the calling test counts as skipped, and must return.
    pub fn is_met(self) -> bool {
        self.missing().inspect(|missing| skip(missing)).is_none()
    }

    /// What the machine lacks for it, if anything.
    pub fn missing(self) -> Option<&'static str> {
        static PROBED: [OnceLock<Option<&str>>; 6] = [const { OnceLock::new() }; 6];
        *PROBED[self as usize].get_or_init(|| self.probe())
    }

    fn probe(self) -> Option<&'static str> {
        let unless = |works: bool, missing| (!works).then_some(missing);
        match self {
            Need::Root => unless(rustix::process::geteuid().is_root(), "root")
                .or_else(|| unless(has_sys_admin(), "CAP_SYS_ADMIN")),
            Need::Mounts => Need::Root
                .missing()
                .or_else(|| unless(mounts_fuse(), "/dev/fuse"))
                .or_else(|| unless(runs("perl"), "perl")),
            Need::LoopDevices => {
                Need::Root.missing().or_else(|| unless(attaches_loop_device(), "loop devices"))
            }
            Need::Taps => Need::Root
                .missing()
                .or_else(|| unless(File::open("/dev/net/tun").is_ok(), "/dev/net/tun")),
            Need::Python => ["python3", "/usr/bin/python3"].into_iter().find(|it| !runs(it)),
            Need::S3Server => unless(rclone_serves_s3(), "rclone 1.65 or later"),
        }
    }
}

/// Counts the calling test as skipped, because the machine lacks `missing`.
pub fn skip(missing: &str) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    println!("{SKIPPED}{missing}");
    let is_new = SHOWN.lock().unwrap_or_else(PoisonError::into_inner).insert(missing.into());
    if is_new && std::env::var_os(RUNNER_REPORTS).is_none() {
        let line = format!("note: tests that need {missing} are SKIPPED, but listed as ok\n");
        io::stderr().write_all(line.as_bytes()).expect("the standard error is open");
    }
}

fn runs(program: &str) -> bool {
    Command::new(program).arg("--version").output().is_ok_and(|it| it.status.success())
}

fn rclone_serves_s3() -> bool {
    let mut rclone = Command::new(std::env::var_os("RCLONE").unwrap_or("rclone".into()));
    let help = rclone.args(["serve", "s3", "--help"]).output();
    help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--auth-key"))
}

/// Whether a file system of this type can be mounted, and then passes `check`.
fn try_mount(kind: &str, options: &str, check: impl FnOnce(&Path) -> bool) -> bool {
    let dir = tempfile::tempdir().expect("the temporary directory is writable");
    let options = CString::new(options).expect("options have no NUL");
    if mount("probe", dir.path(), kind, MountFlags::empty(), options.as_c_str()).is_err() {
        return false;
    }
    let passes = check(dir.path());
    unmount(dir.path(), UnmountFlags::DETACH).is_ok() && passes
}

/// The root of a user namespace can mount, but cannot set trusted attributes.
fn has_sys_admin() -> bool {
    let may_set =
        |dir: &Path| setxattr(dir, "trusted.probe", b"", XattrFlags::empty()) != Err(Errno::PERM);
    try_mount("tmpfs", "", may_set)
}

/// Whether this process can mount a FUSE file system without fusermount3.
pub fn mounts_fuse() -> bool {
    File::options().read(true).write(true).open("/dev/fuse").is_ok_and(|fuse| {
        // The kernel then refuses root's requests, so that no other test waits for this mount.
        let options = format!("fd={},rootmode=40000,user_id=1,group_id=1", fuse.as_raw_fd());
        try_mount("fuse", &options, |_| true)
    })
}

fn attaches_loop_device() -> bool {
    let file = tempfile::NamedTempFile::new().expect("the temporary directory is writable");
    let mut sh = Command::new("sh");
    sh.args(["-c", r#"device=$(losetup --find --show "$0") && losetup --detach "$device""#]);
    sh.arg(file.path()).output().is_ok_and(|sh| sh.status.success())
}
