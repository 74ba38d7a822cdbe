//! Side effects that Linux derives from a mount's errors. They must not detach submounts or discard
//! another host's writes.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::skip;
use crate::process::{Process, program, until};
use crate::volume::Volume;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::Duration;

/// A tmpfs mounted inside a volume's mount, unmounted on drop.
struct Below(PathBuf);

impl Below {
    fn mount(at: PathBuf) -> Below {
        fs::create_dir_all(&at).unwrap();
        let mounted = Command::new("mount").args(["-t", "tmpfs", "below"]).arg(&at).status();
        assert!(mounted.unwrap().success());
        Below(at)
    }

    /// Whether it is in the mount table. This does not access the path.
    fn is_there(&self) -> bool {
        let table = fs::read_to_string("/proc/self/mounts").unwrap();
        table.lines().any(|line| line.split(' ').nth(1) == self.0.to_str())
    }
}

impl Drop for Below {
    fn drop(&mut self) {
        let mut umount = Command::new("umount");
        let _ = umount.arg("-l").arg(&self.0).stderr(Stdio::null()).status();
    }
}

#[test]
fn permission_error_detaches_no_submount() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    fs::set_permissions(at.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
    let private = at.join("private");
    fs::create_dir(&private).unwrap();
    let below = Below::mount(private.join("below"));
    fs::set_permissions(&private, fs::Permissions::from_mode(0o700)).unwrap();
    for path in [below.0.clone(), below.0.join("file"), private.join("other")] {
        let stat = Command::new("stat").arg(path).uid(1234).gid(1234).output().unwrap();
        assert!(String::from_utf8_lossy(&stat.stderr).contains("Permission denied"), "{stat:?}");
        assert!(below.is_there());
    }
    drop(below);
    mount.stop();
    server.stop();
}

/// Runs a shell as a user, with this capability.
fn with_capability(capability: &str, command: &str, at: &Path) -> bool {
    let mut setpriv = Command::new("setpriv");
    setpriv.args(["--reuid", "1234", "--regid", "1234", "--clear-groups", "--inh-caps"]);
    setpriv.arg(capability).args(["--ambient-caps", capability, "sh", "-c", command]);
    let silent = setpriv.current_dir(at).stdout(Stdio::null()).stderr(Stdio::null());
    silent.status().unwrap().success()
}

/// The kernel checks capabilities, against the owner that it has cached. The mount checks the
/// current owner.
#[test]
fn changes_need_ownership_or_a_capability() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fs::set_permissions(here.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(here.join("file"), "private").unwrap();
    fs::set_permissions(here.join("file"), fs::Permissions::from_mode(0o600)).unwrap();
    for (capability, command) in [
        ("+dac_read_search", "cat file"),
        ("+fowner", "chmod 640 file"),
        ("+fowner", "touch -d 2001-02-03 file"),
        ("+chown", "chown 1 file"),
    ] {
        assert!(!with_capability("+kill", command, &here), "{command}");
        assert!(with_capability(capability, command, &here), "{command}");
    }
    // The owner opens the file, and then loses ownership.
    chown(here.join("file"), Some(1234), None).unwrap();
    let mut owner = Command::new("perl");
    owner.uid(1234).gid(1234).arg("-e").arg(
        "open(my $file, '+<', $ARGV[0]) or die; print STDERR qq(open\n); <STDIN>;
         print STDERR chmod(0777, $file) ? qq(changed\n) : qq(refused\n);",
    );
    let mut owner = Process::start(owner.arg(here.join("file")).stdin(Stdio::piped()));
    owner.expect_line("open");
    chown(there.join("file"), Some(1), None).unwrap();
    owner.close_stdin();
    owner.expect_line("refused");
    one.stop();
    two.stop();
    server.stop();
}

#[test]
fn server_outage_detaches_no_submount() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount_with("at", "noserver=eio:5");
    let below = Below::mount(at.join("dir/below"));
    fs::write(below.0.join("file"), "it").unwrap();
    server.kill();
    // A request that is waiting at the timeout gets EINTR. After that, no lookup is sent.
    until("requests fail", || {
        let error = fs::metadata(below.0.join("file")).err()?.raw_os_error();
        assert!([Errno::IO, Errno::INTR].map(|errno| Some(errno.raw_os_error())).contains(&error));
        (error == Some(Errno::IO.raw_os_error())).then_some(())
    });
    assert!(below.is_there());
    // The status attributes still work.
    let counters = Command::new(program()).arg("counters").arg(&at).output().unwrap();
    let counters = String::from_utf8(counters.stdout).unwrap();
    assert!(counters.contains("state.suspended"), "{counters}");
    let mut server = volume.serve();
    until("it works again", || fs::read_to_string(below.0.join("file")).ok());
    drop(below);
    mount.stop();
    server.stop();
}

/// The same happens when a directory is removed in another mount namespace.
#[test]
fn remote_rmdir_detaches_the_submount() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    let below = Below::mount(here.join("dir"));
    fs::remove_dir(there.join("dir")).unwrap();
    assert!(fs::metadata(&below.0).is_err());
    assert!(!below.is_there());
    one.stop();
    two.stop();
    server.stop();
}

/// Opens a file and, for each input line, writes once by native AIO at the offset on that line. An
/// optional second number is a size to truncate the file to afterwards.
const WRITER: &str = r#"
import ctypes, mmap, os, platform, sys
SETUP, SUBMIT, EVENTS = {'x86_64': (206, 209, 208), 'aarch64': (0, 2, 4)}[platform.machine()]
libc = ctypes.CDLL(None, use_errno=True)
file = os.open(sys.argv[1], os.O_RDWR | os.O_DIRECT)
data = mmap.mmap(-1, 4096)
address = ctypes.addressof(ctypes.c_char.from_buffer(data))
context = ctypes.c_ulong(0)
assert libc.syscall(SETUP, 1, ctypes.byref(context)) == 0
print('open', flush=True)
for line in sys.stdin:
    at, *cut = map(int, line.split())
    block = (ctypes.c_uint64 * 8)(0, 0, 1 | file << 32, address, 4096, at)
    blocks = (ctypes.c_void_p * 1)(ctypes.addressof(block))
    if libc.syscall(SUBMIT, context, ctypes.c_long(1), blocks) != 1:
        print(-ctypes.get_errno(), flush=True)
        continue
    event = (ctypes.c_int64 * 4)()
    libc.syscall(EVENTS, context, ctypes.c_long(1), ctypes.c_long(1), event, None)
    if cut:
        os.ftruncate(file, cut[0])
    print(event[2], flush=True)
"#;

/// The result of a write to a full volume: -ENOSPC.
const NO_SPACE: i64 = -28;

struct Writer {
    process: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Writer {
    /// None without Python.
    fn open(path: &Path) -> Option<Writer> {
        let mut python = Command::new("python3");
        let python = python.args(["-c", WRITER]).arg(path);
        let Ok(mut process) = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn() else {
            skip("python3");
            return None;
        };
        let (stdin, stdout) = (process.stdin.take().unwrap(), process.stdout.take().unwrap());
        let mut writer = Writer { process, stdin, stdout: BufReader::new(stdout) };
        assert_eq!(writer.read_line(), "open");
        Some(writer)
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    /// Writes 4096 bytes, and returns the result.
    fn write(&mut self, order: &str) -> i64 {
        writeln!(self.stdin, "{order}").unwrap();
        self.read_line().parse().unwrap()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Opens the file that a mount fills. Each has its own: truncating another's would free space.
fn filler(at: &Path) -> fs::File {
    let name = format!("all of {}", at.file_name().unwrap().display());
    fs::OpenOptions::new().create(true).append(true).open(at.join(name)).unwrap()
}

/// Uses all the space that a mount can get, including what compaction and other mounts free a
/// little later.
fn fill(at: &Path) {
    const REFUSALS: u32 = 4;
    let mut file = filler(at);
    let mut end = file.metadata().unwrap().len();
    // Each ENOSPC takes a second, so only two lengths are tried.
    for len in [1 << 20, 4096] {
        loop {
            match fallocate(&file, FallocateFlags::empty(), end, len) {
                Ok(()) => end += len,
                Err(Errno::NOSPC) => break,
                Err(error) => panic!("{error}"),
            }
        }
    }
    let mut refused = 0;
    while refused < REFUSALS {
        match file.write_all(&[0; 4096]) {
            Ok(()) => refused = 0,
            Err(_) => {
                refused += 1;
                thread::sleep(Duration::from_millis(500));
            }
        }
    }
}

#[test]
fn a_write_that_fails_changes_no_size_that_another_host_has_set() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    let elsewhere = fs::File::create(there.join("file")).unwrap();
    let Some(mut writer) = Writer::open(&here.join("file")) else { return };
    let size = || fs::metadata(there.join("file")).unwrap().len();

    // This host's kernel has cached the size at open: zero.
    elsewhere.write_all_at(&[b'x'; 10_001], 0).unwrap();
    elsewhere.sync_all().unwrap();
    // A full volume refuses new files.
    drop((filler(&there), filler(&here)));
    [&there, &here].into_iter().for_each(|at| fill(at));
    assert_eq!(writer.write("1048576"), NO_SPACE);
    assert_eq!(size(), 10_001);
    assert!(fs::read(there.join("file")).unwrap() == [b'x'; 10_001]);

    // Now the cached size is too large. The truncation frees no block.
    assert_eq!(fs::metadata(here.join("file")).unwrap().len(), 10_001);
    elsewhere.set_len(8_193).unwrap();
    fill(&here);
    assert_eq!(writer.write("1048576"), NO_SPACE);
    assert_eq!(size(), 8_193);

    // An explicit truncation after the failed write does take effect.
    fill(&here);
    assert_eq!(writer.write("1048576 3"), NO_SPACE);
    assert_eq!(size(), 3);
    drop((writer, elsewhere));
    one.stop();
    two.stop();
    server.stop();
}
