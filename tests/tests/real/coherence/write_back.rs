//! Dirty pages of a mapping are written back in large requests when they are invalidated.
//!
//! Needs root, /dev/fuse, Python and Linux 6.16.

use crate::needs::{Need, skip};
use crate::process::is_linux_at_least;
use crate::volume::Volume;
use std::fs;
use std::process::Command;

/// Maps a file of 4,096 pages. `cost` counts the requests of one kind that an action causes.
const PRELUDE: &str = r#"import fcntl, mmap, os, subprocess, sys
here, there = sys.argv[1:]
PAGE, PAGES = mmap.PAGESIZE, 4096
root = os.open(here, os.O_RDONLY)
def count(kind):
    lines = os.getxattr(root, "outrider.counters").decode().splitlines()
    return int(dict(map(str.split, lines)).get("fuse." + kind, 0))
def cost(kind, action):
    before = count(kind)
    action()
    return count(kind) - before
file = os.open(here + "/array", os.O_RDWR | os.O_CREAT)
os.ftruncate(file, PAGES * PAGE)
pages = mmap.mmap(file, 0)
def store(byte, count=PAGES): pages[:count * PAGE] = bytes([byte]) * (count * PAGE)
def verify():
    with open(there + "/array", "rb") as other: found = other.read()
    assert found == pages[:]
"#;

/// Runs a script on a mount with these options, and a second one that shows the same directory.
fn run(options: &str, directory: &str, script: &str) {
    if !is_linux_at_least([6, 16]) {
        return skip("Linux 6.16");
    }
    let Some(volume) = Volume::make("512M").filter(|_| Need::Python.is_met()) else { return };
    let mut server = volume.serve();
    let (two, there) = volume.mount("two");
    fs::create_dir(there.join("dir")).unwrap();
    let (one, here) = volume.mount_with("one", options);

    let mut python = Command::new("timeout");
    python.args(["120", "python3", "-c", &format!("{PRELUDE}{script}")]);
    let output = python.args([here, there.join(directory)]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

#[test]
fn revocation_writes_pages_back_in_bulk() {
    let script = r#"
for byte in 1, 2:
    store(byte)
    writes = cost("write", verify)
    assert writes < PAGES / 8, writes"#;

    run("rw", "", script);
    run("subdir=/dir", "dir", script);
}

#[test]
fn new_mtime_writes_pages_back_in_bulk() {
    let script = r#"
store(1)
writes = cost("write", lambda: (os.utime(file, (1, 1)), os.pwrite(file, b"x", 0), os.fstat(file)))
writes += cost("write", verify)
assert writes < PAGES / 8, writes"#;

    run("rw", "", script);
}

#[test]
fn few_dirty_pages_cause_no_open() {
    let script = r#"
for byte in range(1, 10):
    store(byte, 4)
    assert cost("open", lambda: os.stat(there + "/array")) == 0"#;

    run("rw", "", script);
}

/// After an fcntl(2) lock, other read-only descriptors send a FLUSH.
#[test]
fn bulk_write_back_leaves_errors_to_the_close_of_the_program() {
    let script = r#"
fcntl.lockf(file, fcntl.LOCK_EX)
store(1)
opens, releases = count("open"), count("release")
def revoke():
    verify()
    assert count("open") > opens
    while count("release") - releases < count("open") - opens: pass
assert cost("flush", revoke) == 0"#;

    run("rw", "", script);
}

#[test]
fn covered_mount_writes_pages_back_one_by_one() {
    let script = r#"
subprocess.run(["mount", "-t", "tmpfs", "none", here], check=True)
try:
    store(1, 100)
    assert cost("open", verify) == 0
finally:
    subprocess.run(["umount", here], check=True)"#;

    run("rw", "", script);
}
