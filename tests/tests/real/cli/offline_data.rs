//! Offline data on real mounts: the commands, the API, and programs that wait.
//!
//! Needs root and /dev/fuse.

use crate::cli::json::compare;
use crate::failure::reload::python;
use crate::needs::Need;
use crate::process::{Process, is_alone, program, until};
use crate::volume::{Mount, Volume};
use outrider_api::{self as api, ByteRange, Errno, Error, Ino, OFlags, Restored, WaitKind};
use rustix::fs::XattrFlags;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const BLOCK: usize = 4096;
/// The contents of an [`Offline`] file.
const DATA: [u8; 2 * BLOCK] = [b'x'; 2 * BLOCK];
pub(super) const READ: &str = "import sys; assert open(sys.argv[1], 'rb').read() == b'x' * 8192";
const MAP: &str = "
import mmap, os, sys
assert mmap.mmap(os.open(sys.argv[1], 0), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)[0] == ord('x')";
const OPEN: &str = "import sys; open(sys.argv[1], 'ab')";
pub(super) const WRITE: &str = "
import os, sys
os.write(os.open(sys.argv[1], os.O_WRONLY | os.O_NONBLOCK), b'x')";

/// Runs a shell command in a directory, with the program as `$O`.
pub(crate) fn try_sh(dir: &Path, script: &str) -> Output {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(dir).env("O", program()).output().unwrap()
}

#[track_caller]
pub(crate) fn sh(dir: &Path, script: &str) -> String {
    let output = try_sh(dir, script);
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub(crate) fn assert_fails(dir: &Path, script: &str, message: &str) {
    let output = try_sh(dir, script);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && error.contains(message), "{script}: {output:?}");
    assert_eq!(error.lines().count(), 1, "{script}: {error}");
}

/// A file whose [`DATA`] is offline, and an agent's mount.
pub(super) struct Offline {
    pub(super) agent: api::Volume,
    pub(super) ino: Ino,
}

impl Offline {
    pub(super) fn new(at: &Path, name: &str) -> Offline {
        let (agent, file) = (api::Volume::open(at).unwrap(), File::create(at.join(name)).unwrap());
        let size = DATA.len() as u64;
        let to =
            Restored { size, version: 7, offline: true, mtime: None, ctime: None, crtime: None };
        agent.restore(&file, &to).unwrap();
        file.sync_all().unwrap();
        Offline { ino: agent.ino_of(&file).unwrap(), agent }
    }

    /// Waits until exactly these kinds of waiters are listed for the file.
    pub(super) fn expect(&self, kinds: &[WaitKind]) {
        until(&format!("the waiters are {kinds:?}"), || {
            let waiters = self.agent.waiters().unwrap().into_iter();
            let listed = waiters.filter(|waiter| waiter.ino == self.ino).map(|waiter| waiter.kind);
            listed.eq(kinds.iter().copied()).then_some(())
        });
    }

    pub(super) fn stage(&self) {
        let mut source = self.agent.stage_file().unwrap();
        source.write_all(&DATA).unwrap();
        assert_eq!(self.agent.stage(&source, 0, self.ino, ByteRange::ALL, 7), Ok(2));
    }
}

pub(super) fn start(script: &str, file: &Path) -> Process {
    Process::start(&mut python(script, file))
}

#[track_caller]
pub(super) fn assert_succeeds(mut process: Process) {
    assert!(process.wait().success(), "{:#?}", process.take_lines());
}

fn counter(at: &Path, name: &str) -> u64 {
    let counters: Value = serde_json::from_str(&sh(at, "$O counters --json .")).unwrap();
    counters[name].as_u64().unwrap()
}

#[test]
fn programs_wait_for_offline_data() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        let script = Path::new(tests_dir!()).join("scripts/offline.py");
        let mut python = Command::new("python3");
        python.arg("-B").arg(script).args([program(), here, there]);
        let output =
            python.args(["--waiters", "150", "--files", "2", "--seconds", "0.05"]).output();
        let output = output.unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
        assert!(printed.contains("150 of 150 listed"), "{printed}");
    });
}

#[test]
fn commands_release_stage_punch_and_move() {
    if !Need::Python.is_met() {
        return;
    }
    // A fork by another test would keep the file open, which `release` refuses.
    if !is_alone() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        let data: Vec<u8> = (0..4 * BLOCK + 9).map(|at| (at % 251) as u8).collect();
        let path = here.join("f");
        fs::write(&path, &data).unwrap();
        fs::write(here.join("copy"), &data).unwrap();
        assert_fails(here, "$O release f -V $($O stat -s data_version f)", "outrider seal");
        let version = compare(&["seal"], &path, &[])["data_version"].to_string();
        assert_eq!(sh(there, "$O seal f").trim(), version);
        let before = sh(there, "stat -c '%s %b %y %z' f");
        assert_fails(here, "$O release f -V 999", "data version");
        assert_fails(here, &format!("$O release f -V {version} -o 5"), "multiple of 4K");
        assert_fails(here, &format!("$O release f -V {version} < f"), "is open");
        assert_fails(here, "$O seal .", "not a regular file");
        assert_fails(here, "$O seal /etc/passwd", "specify a path in a mount");

        let released = compare(&["release"], &path, &["-V", &version, "-o", "8K"]);
        assert_eq!([&released["blocks"], &released["online_blocks"]], [3, 2]);
        let stat = compare(&["stat"], &there.join("f"), &["--extents"]);
        let last = json!({ "block": 2, "blocks": 3, "state": "offline", "device_block": null });
        assert_eq!(stat["files"][0]["extents"].as_array().unwrap().last(), Some(&last));
        assert!(sh(here, "$O stat --extents f").ends_with("extent           2+3 offline\n"));
        assert_fails(there, "$O stage copy f -V 999", "data version");
        assert_fails(there, &format!("$O stage /dev/null f -V {version}"), "shorter");
        sh(there, &format!("tail -c +8193 copy | $O stage /dev/stdin f -V {version} -o 8K"));
        assert_eq!(fs::read(&path).unwrap(), data);
        assert_eq!(sh(here, "stat -c '%s %b %y %z' f"), before);
        let again =
            compare(&["stage"], &here.join("copy"), &[path.to_str().unwrap(), "-V", &version]);
        assert_eq!(again["blocks"], 0);

        // The kernel has the old attributes and pages of these files.
        sh(here, "touch g h; stat g h");
        compare(&["setattr"], &here.join("g"), &["-V", "9", "-s", "8K", "-o", "-t", "5.000000007"]);
        assert_eq!(sh(here, "stat -c '%s %.9Z' g"), "8192 5.000000007\n");
        assert_fails(here, "$O setattr f -V 99 -s 4K", "must be empty");
        assert_fails(here, "$O move-blocks g -f 0 -l 4K h -t 0", "offline data");
        compare(&["punch-offline"], &here.join("g"), &["-V", "9", "-o", "0", "-l", "8K"]);
        assert_eq!(fs::read(here.join("g")).unwrap(), [0; 2 * BLOCK]);
        let first =
            "import mmap, os; print(mmap.mmap(0, 0, mmap.MAP_PRIVATE, mmap.PROT_READ)[4096])";
        let first = format!("python3 -c '{first}' < f");
        assert_eq!(sh(here, &first), format!("{}\n", data[BLOCK]));
        let target = here.join("h");
        let to = [target.to_str().unwrap(), "-f", "4K", "-l", "1M", "-t", "0"];
        assert_eq!(compare(&["move-blocks"], &path, &to)["blocks"], 4);
        assert_eq!(sh(here, &first), "0\n");
        assert_eq!(target.metadata().unwrap().len() as usize, data.len() - BLOCK);
        assert_eq!(fs::read(there.join("h")).unwrap(), data[BLOCK..]);
        assert_fails(here, "$O move-blocks copy -f 0 -l 4K h -t 0", "hole");
    });
}

#[test]
fn commands_list_and_refuse_waiters_of_another_host() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        let file = Offline::new(there, "f");
        let (mut reader, opener) = (start(READ, &here.join("f")), start(OPEN, &here.join("f")));
        file.expect(&[WaitKind::Read, WaitKind::Write]);
        let ino = file.ino.0;
        assert_eq!(sh(there, "$O data-waiting"), format!("ino {ino} iblock 0 ops read,write\n"));
        assert_eq!(sh(there, &format!("$O data-waiting -I {ino} -B 1 -p .")), "");
        assert_eq!(compare(&["data-waiting"], there, &[])["waiters"][1]["op"], "write");
        assert_eq!(compare(&["status"], there, &[])["leader"]["data_waiters"], 2);
        assert!(sh(there, "$O metrics . | grep ^outrider_data_waiters").ends_with(" 2\n"));

        assert_fails(there, &format!("$O data-wait-err -I {ino} -V 8"), "data version");
        let refuse = |more: &[&str]| {
            let arguments = [&["-I", &ino.to_string()][..], more].concat().join(" ");
            compare(&["data-wait-err"], there, &arguments.split(' ').collect::<Vec<_>>())
        };
        assert_eq!(refuse(&["-F", "4K"])["refused"], 0);
        assert_eq!(refuse(&["-V", "7", "-O", "read", "-E", "-28"])["refused"], 1);
        reader.expect_line("No space left");
        assert_eq!(
            file.agent.refuse(file.ino, ByteRange::ALL, &[], Errno::IO),
            Err(Error::Invalid)
        );
        file.expect(&[WaitKind::Write]);
        file.stage();
        assert_succeeds(opener);
    });
}

#[test]
fn api_reads_and_writes_by_inode_number() {
    Volume::on_two_hosts(|here, there| {
        sh(here, "mkdir d; echo text > d/f; ln d/f g; ln -s target link");
        let volume = api::Volume::open(there.join("d")).unwrap();
        assert_eq!(volume.path(), there);
        let identity = volume.identity().unwrap();
        assert!(identity.has_archive && identity.key_hash != [0; 32]);
        assert_eq!(api::Volume::open(here).unwrap().identity(), Ok(identity));
        assert_eq!(api::Volume::open("/").err(), Some(Error::NotOutrider));
        assert!(volume.space().unwrap().bytes_free > 0);

        let number = |name| Ino(here.join(name).symlink_metadata().unwrap().ino());
        let (ino, stat) = (number("g"), volume.stat(number("g")).unwrap());
        assert_eq!(
            (stat.size, stat.nlink, stat.mtime.sec),
            (5, 2, here.join("g").metadata().unwrap().mtime())
        );
        assert_eq!(volume.paths(ino).unwrap(), ["g", "d/f"].map(PathBuf::from));
        assert_eq!(volume.links(ino).unwrap()[1].dir, number("d"));
        assert_eq!(volume.read_link(number("link")).unwrap(), Path::new("target"));
        let opened = volume.open_inode(ino, OFlags::RDONLY).unwrap();
        assert_eq!(std::io::read_to_string(opened).unwrap(), "text\n");

        // A value that takes several replies.
        let value: Vec<u8> = (0..10_000).map(|at| (at % 253) as u8).collect();
        rustix::fs::setxattr(here.join("g"), "user.long", &value, XattrFlags::empty()).unwrap();
        assert_eq!(volume.getxattr(ino, "user.long"), Ok(Some(value)));
        assert_eq!(volume.getxattr(ino, "user.other"), Ok(None));
        assert_eq!(volume.listxattr(ino).unwrap(), ["user.long"]);
        assert_eq!(volume.removexattr(ino, "user.long"), Err(Error::Invalid));

        for gone in [0, 1 << 40, u64::MAX].map(Ino) {
            assert_eq!(volume.stat(gone), Err(Error::Stale));
            assert_eq!(volume.seal(gone), Err(Error::Stale));
            assert_eq!(volume.getxattr(gone, "user.long"), Err(Error::Stale));
            assert_eq!(volume.listxattr(gone), Err(Error::Stale));
            assert_eq!(volume.read_link(gone), Err(Error::Stale));
            assert_eq!(volume.open_inode(gone, OFlags::RDONLY).err(), Some(Error::Stale));
        }
    });
}

#[test]
fn calls_need_the_capability_and_the_whole_volume() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let _server = volume.serve();
    let (_mount, at) = volume.mount("whole");
    sh(&at, "mkdir d; echo text > d/f; touch d/g; chmod 666 d/f d/g");
    let commands = [
        "seal d/f",
        "release d/f -V 1",
        "stage d/f d/f -V 1",
        "setattr d/g -V 1",
        "punch-offline d/f -V 1 -o 0 -l 4K",
        "move-blocks d/f -f 0 -l 4K d/g -t 0",
        "stat --extents d/f",
        "data-waiting",
        "data-wait-err -I 1",
    ];
    let moves = r#"python3 -c 'import fcntl, struct
source, target = open("d/f", "r+"), open("d/g", "r+")
fcntl.ioctl(target, 0x4030e80d, struct.pack("6Q", source.fileno(), 0, 5, 0, 0, 0))'"#;
    // Root without the capability, and root with all capabilities of another user namespace.
    let callers = ["setpriv --bounding-set -sys_admin", "unshare --user --map-root-user"];
    for caller in callers {
        for command in commands {
            assert_fails(&at, &format!("{caller} $O {command}"), "not permitted");
        }
        let output = try_sh(&at, &format!("{caller} {moves}"));
        assert!(String::from_utf8_lossy(&output.stderr).contains("PermissionError"), "{output:?}");
    }

    let (_subdir, inside) = volume.mount_with("subdir", "subdir=d");
    assert_fails(&inside, "$O seal f", "-o subdir");
    assert_eq!(api::Volume::open(&inside).unwrap().stat(api::ROOT), Err(Error::Subdir));
    sh(&inside, &moves.replace("d/", ""));
    assert_eq!(sh(&at, "cat d/g"), "text\n");

    // This mount cannot see its callers.
    let hidden = volume.at("hidden");
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--kill-child"]).arg(program());
    command.args(["mount", "-f"]).arg(volume.device()).arg(&hidden);
    let _mount = Mount::start(&mut command, &hidden);
    sh(&hidden, "$O seal d/f");
    for caller in callers {
        assert_fails(&hidden, &format!("{caller} $O seal d/f"), "not permitted");
    }
}

#[test]
fn waiters_outlast_a_freeze_a_reload_and_an_eviction() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let ((mut mount, here), (agent, there)) = (volume.mount("one"), volume.mount("two"));
    let files = ["read", "map", "open", "write"].map(|name| Offline::new(&there, name));
    let waiters = [(READ, "read"), (MAP, "map"), (OPEN, "open")];
    let waiters = waiters.map(|(script, name)| start(script, &here.join(name)));
    let mut writer = start(WRITE, &here.join("write"));
    let kinds = [WaitKind::Read, WaitKind::Read, WaitKind::Write, WaitKind::Write];
    files.iter().zip(kinds).for_each(|(file, kind)| file.expect(&[kind]));
    sh(&there, "$O freeze . -- $O data-waiting");
    writer.kill();
    files[3].expect(&[]);

    sh(&there, &format!("$O reload {}", here.display()));
    until("the new program has them", || (counter(&here, "offline.waiting") == 3).then_some(()));

    let client = sh(&here, "$O statfs -s client .");
    server.kill();
    mount.process.signal(Signal::STOP);
    let mut server = volume.serve();
    let fence = format!("$O fenced {} {client}", volume.device().display());
    until("it is fenced", || try_sh(Path::new("/"), &fence).status.success().then_some(()));
    mount.process.signal(Signal::CONT);
    mount.process.expect_line("rejoined the volume as client");

    for ((file, kind), waiter) in files.iter().zip(kinds).zip(waiters) {
        file.expect(&[kind]);
        file.stage();
        assert_succeeds(waiter);
    }
    drop(files);
    [mount, agent].into_iter().for_each(Mount::stop);
    server.stop();
    volume.check();
}

#[test]
fn mounts_that_cannot_wait_fail_their_requests() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let (failing, there) = volume.mount_with("failing", "offline=error");
    let file = Offline::new(&there, "f");
    let errno = |at: &Path| Errno::from_io_error(&fs::read(at.join("f")).unwrap_err());
    assert_eq!(errno(&there), Some(Errno::NODATA));

    // A read-only mount waits, until it is unmounted by force.
    let (mut mount, here) = volume.mount_with("read-only", "ro");
    let mut reader = start(READ, &here.join("f"));
    file.expect(&[WaitKind::Read]);
    assert_fails(&here, "$O seal f", "read-only");
    sh(&there, &format!("$O umount -f {}", here.display()));
    assert!(!reader.wait().success());
    mount.process.wait();
    file.expect(&[]);

    drop(file);
    failing.stop();
    server.stop();
    let (_snapshot, here) = volume.mount_with("snapshot", "snapshot");
    assert_eq!(errno(&here), Some(Errno::NODATA));
    assert_fails(&here, "$O data-waiting", "snapshot");

    // tar would store zeros for a file that it has opened.
    sh(&here, "tar -cf /dev/zero . 2>&1 | grep 'Cannot open: No data'");
    let (_rescue, here) = volume.mount_with("rescue", "snapshot,noverify");
    sh(&here, "for name in *; do : <$name; done");
}
