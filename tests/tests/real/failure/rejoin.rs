//! An evicted mount rejoins: what becomes of paths, open files, mappings and locks.
//!
//! The programs are Python interpreters, so that the test's own process has no file open on a mount
//! that it pauses. Needs root and /dev/fuse.

use crate::needs::Need;
use crate::process::{Process, program, until};
use crate::volume::{Mount, Volume};
use rustix::process::Signal;
use std::fs;
use std::io::{Write, pipe};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs each line of its input, and prints its value or its errno.
const INTERPRETER: &str = r#"
import errno, fcntl, mmap, os, signal, subprocess, sys
from os import O_CREAT, O_RDONLY, O_RDWR, O_WRONLY
def put(path, data):
    with open(path, "wb") as file:
        file.write(data)
def get(path):
    with open(path, "rb") as file:
        return file.read()
def sync(path):
    fd = os.open(path, O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
def sh(script):
    return subprocess.run(script, shell=True, stderr=subprocess.DEVNULL).returncode
def in_child(act):
    if (child := os.fork()) == 0:
        act()
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
for line in sys.stdin:
    try:
        *statements, last = line.strip().split("; ")
        exec("\n".join(statements))
        result = eval(last)
    except OSError as error:
        result = errno.errorcode[error.errno]
    print("=>", result, file=sys.stderr, flush=True)
"#;

/// A program whose working directory is on a mount.
struct Program {
    process: Process,
    input: std::io::PipeWriter,
}

impl Program {
    fn start(dir: &Path) -> Program {
        let (reader, input) = pipe().unwrap();
        let mut python = Command::new("python3");
        python.args(["-I", "-c", INTERPRETER]).stdin(reader).current_dir(dir);
        let mut program = Program { process: Process::start(&mut python), input };
        program.ok("None");
        program
    }

    fn begin(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
    }

    fn result(&mut self) -> String {
        self.process.expect_line("=> ").replace("=> ", "")
    }

    #[track_caller]
    fn expect(&mut self, line: &str, expected: &str) {
        self.begin(line);
        assert_eq!(self.result(), expected, "{line}");
    }

    /// Runs statements that must succeed.
    #[track_caller]
    fn ok(&mut self, statements: &str) {
        self.expect(&format!("{statements}; None"), "None");
    }
}

/// A server, and a mount that it can be made to evict.
struct Rig {
    mount: Mount,
    at: PathBuf,
    server: Process,
    volume: Volume,
}

impl Rig {
    fn start(options: &str) -> Option<Rig> {
        let volume = Volume::make("64M")?;
        let server = volume.serve();
        let (mount, at) = volume.mount_with("at", &format!("nowatchdog,nojournal,{options}"));
        Some(Rig { mount, at, server, volume })
    }

    fn outrider(&self, command: &str, path: &Path, rest: &[&str]) -> String {
        let output = Command::new(program()).arg(command).arg(path).args(rest).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    /// The value of a line of a status attribute.
    fn value(&self, attribute: &str, name: &str) -> u64 {
        let mut text = vec![0; 65536];
        let len = rustix::fs::getxattr(&self.at, attribute, &mut text).unwrap();
        let mut lines = str::from_utf8(&text[..len]).unwrap().lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap()
    }

    fn counter(&self, name: &str) -> u64 {
        self.value("outrider.counters", name)
    }

    /// Evicts the mount, and returns when it has rejoined. `in_outage` runs while it has no server,
    /// and `in_absence` after the eviction, before the mount learns of that.
    fn evict(&mut self, in_outage: impl FnOnce(), in_absence: impl FnOnce(&Volume)) -> String {
        let client = self.value("outrider.statfs", "client").to_string();
        self.server.kill();
        in_outage();
        self.mount.process.signal(Signal::STOP);
        self.server = self.volume.serve();
        until("the client is fenced", || {
            let mut fenced = Command::new(program());
            fenced.arg("fenced").arg(self.volume.device()).arg(&client);
            fenced.output().unwrap().status.success().then_some(())
        });
        in_absence(&self.volume);
        self.mount.process.signal(Signal::CONT);
        let loss = self.mount.process.expect_line("this client was evicted, and rejoins");
        self.mount.process.expect_line("rejoined the volume as client");
        loss
    }

    fn finish(mut self) {
        self.mount.stop();
        self.server.stop();
        self.volume.check();
    }
}

#[test]
fn paths_and_read_only_files_work_after_a_rejoin() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(mut rig) = Rig::start("pagecache") else { return };
    let (mut user, mut waiter) = (Program::start(&rig.at), Program::start(&rig.at));
    user.ok("os.mkdir('dir'); os.chdir('dir')");
    user.ok("[put(name, b'old') for name in ['file', 'gone', 'later', 'unlinked']]");
    user.ok("file, gone, later, unlinked = (os.open(name, O_RDONLY) for name in \
             ['file', 'gone', 'later', 'unlinked'])");
    user.ok("dir = os.open('.', O_RDONLY); os.unlink('unlinked'); sync('.')");
    user.ok("pages = mmap.mmap(file, 3, prot=mmap.PROT_READ)");
    user.expect("pages[:], os.path.exists('new')", "(b'old', False)");
    // A lock that was released is no loss.
    user.ok("fcntl.flock(file, fcntl.LOCK_EX); fcntl.flock(file, fcntl.LOCK_UN)");
    waiter.ok("lock = os.open('dir/later', O_RDONLY)");

    // This lock needs a server, so the call lasts through the eviction.
    let in_outage = || waiter.begin("fcntl.flock(lock, fcntl.LOCK_EX); os.close(lock)");
    rig.evict(in_outage, |volume| {
        let (other, there) = volume.mount("other");
        fs::write(there.join("dir/file"), "new").unwrap();
        fs::rename(there.join("dir/gone"), there.join("dir/new")).unwrap();
        fs::remove_file(there.join("dir/new")).unwrap();
        fs::write(there.join("dir/new"), "").unwrap();
        other.stop();
    });
    assert_eq!(waiter.result(), "None");
    user.expect("pages[:], os.pread(file, 9, 0), get('file')", "(b'new', b'new', b'new')");
    user.expect("os.path.exists('new')", "True");
    user.expect("sorted(os.listdir(dir))", "['file', 'later', 'new']");
    user.expect("os.pread(gone, 9, 0)", "ESTALE");
    user.expect("os.pread(unlinked, 9, 0)", "ESTALE");
    // A file is open again without having been used, and so outlives its name.
    user.expect("os.unlink('later'); os.pread(later, 9, 0)", "b'old'");
    user.ok("put('made', b'here'); sync('made'); os.fsync(dir); fcntl.flock(file, fcntl.LOCK_EX)");
    assert_eq!([rig.counter("mount.rejoins"), rig.counter("mount.files_lost")], [1, 0]);
    drop((user, waiter));
    rig.finish();
}

#[test]
fn clone_after_a_rejoin_needs_two_usable_descriptors() {
    let Some(mut rig) = Need::Python.is_met().then(|| Rig::start("rw")).flatten() else { return };
    rig.volume.succeeds(&["enable", "clones", "at"]);
    let mut user = Program::start(&rig.at);
    user.ok("size = 1 << 20; put('a', b'a' * size); put('b', b'b' * size); sync('a')");
    user.ok("kept, lost = os.open('a', O_RDONLY), os.open('b', O_RDWR)");
    rig.evict(|| (), |_| ());
    user.ok("new = os.open('c', O_WRONLY | O_CREAT)");
    user.expect("os.copy_file_range(kept, lost, size)", "EIO");
    user.expect("os.copy_file_range(lost, new, size)", "EIO");
    user.expect("os.copy_file_range(kept, new, size) == size", "True");
    user.expect("sync('c'); get('b')[-1:], get('c') == get('a')", "(b'b', True)");
    crate::clones::await_saved(&rig.volume, "volume", 1 << 20);
    drop(user);
    rig.finish();
}

#[test]
fn files_of_snapshots_outlast_a_rejoin_unless_those_are_deleted() {
    let Some(mut rig) = Need::Python.is_met().then(|| Rig::start("rw")).flatten() else { return };
    rig.volume.succeeds(&["enable", "snapshots", "at"]);
    let mut user = Program::start(&rig.at);
    user.ok("put('a', b'old')");
    ["1", "2"].into_iter().for_each(|it| rig.volume.succeeds(&["snapshot", "create", "at", it]));
    user.ok("all, kept, gone = (os.open('.snapshots/' + it, 0) for it in ['', '1/a', '2/a'])");
    rig.evict(|| (), |volume| volume.succeeds(&["snapshot", "delete", "volume", "2"]));
    user.ok("os.pwrite(os.open('a', O_WRONLY), b'new', 0); sync('a')");
    user.expect("os.pread(kept, 9, 0), os.listdir(all)", "(b'old', ['1'])");
    user.expect("os.pread(gone, 9, 0)", "ESTALE");
    drop(user);
    rig.finish();
}

#[test]
fn writable_files_fail_until_closed_and_lost_changes_are_reported() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(mut rig) = Rig::start("rw") else { return };
    let mut user = Program::start(&rig.at);
    user.ok("[put(name, bytes(4096)) for name in ['log', 'mapped', 'closed']]");
    user.ok("log = os.open('log', O_WRONLY); mapped = os.open('mapped', O_RDWR); sync('.')");
    // Without shared mappings, this kernel cannot write pages back.
    user.begin("pages = mmap.mmap(mapped, 4096); pages[:3] = b'old'; pages.flush(); os.fsync(log)");
    let maps = user.result() != "ENODEV";

    let in_outage = || {
        user.ok("os.pwrite(log, b'lost', 4096); os.truncate('closed', 1)");
        if maps {
            user.ok("pages[:4] = b'lost'");
        }
    };
    let loss = rig.evict(in_outage, |_| {});
    assert!(loss.contains("until they are closed: 2, of which 0 held locks"), "{loss}");
    for call in ["os.write(log, b'x')", "os.fsync(log)", "os.ftruncate(log, 0)"] {
        user.expect(call, "EIO");
    }
    user.expect("os.pread(mapped, 1, 0)", "EIO");
    user.expect("os.path.getsize('log'), os.path.getsize('closed')", "(4096, 4096)");
    user.expect("sync('closed')", "EIO");
    user.ok("sync('closed'); put('log', b'new')");
    let status = rig.outrider("status", &rig.at, &[]);
    assert!(status.contains("2 open files there fail with EIO"), "{status}");
    assert_eq!(rig.counter("lost_files.open"), 2);

    user.expect("os.open('mapped', O_RDWR)", "EIO");
    if maps {
        user.expect("in_child(lambda: pages[0]) == -signal.SIGBUS", "True");
        // Another mapping reads the page, so the old one can store into it.
        user.ok("other = mmap.mmap(os.open('mapped', O_RDONLY), 4096, prot=mmap.PROT_READ)");
        // A sync(2) of another process may have written the page before the eviction was known.
        user.expect(r"kept = get('mapped')[:4]; kept in [b'old\0', b'lost']", "True");
        user.expect("other[:4] == kept", "True");
        user.expect("pages[:4] = b'late'; pages.flush()", "EIO");
        user.expect("get('mapped')[:4] == kept", "True");
    }
    user.expect("os.close(log)", "EIO");
    drop(user);
    until("the lost files are closed", || (rig.counter("lost_files.open") == 0).then_some(()));
    let mut user = Program::start(&rig.at);
    // The page that could not be written is dropped.
    until("a mapping shows the volume's data", || {
        user.begin("mmap.mmap(os.open('mapped', O_RDONLY), 4096, prot=mmap.PROT_READ)[:4]");
        (user.result() != "b'late'").then_some(())
    });
    user.expect("os.pread(os.open('mapped', O_RDWR), 4, 0) != b'late'", "True");
    drop(user);
    rig.finish();
}

#[test]
fn umount_reports_a_loss_from_before_a_rejoin_and_a_reload() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(mut rig) = Rig::start("rw") else { return };
    let mut user = Program::start(&rig.at);
    user.ok("put('closed', bytes(9)); sync('.')");
    rig.evict(|| user.ok("os.truncate('closed', 1)"), |_| {});
    drop(user);
    assert!(rig.outrider("reload", &rig.at, &[]).contains("reloaded version"));
    let unmounted = Command::new(program()).arg("umount").arg(&rig.at).output().unwrap();
    assert_eq!(unmounted.status.code(), Some(1), "{unmounted:?}");
    assert!(String::from_utf8(unmounted.stderr).unwrap().contains("may have lost changes"));
    assert!(rig.mount.process.wait().success());
    rig.server.stop();
    rig.volume.check();
}

/// Evicts a mount on which a program holds a flock. Returns it, that program and another.
fn lose_lock(options: &str) -> Option<(Rig, Program, Program)> {
    let mut rig = Rig::start(options)?;
    let (mut holder, other) = (Program::start(&rig.at), Program::start(&rig.at));
    holder.ok("put('lock', b''); put('data', b'old'); sync('.')");
    holder.ok("os.chmod('.', 0o777); os.chmod('data', 0o666); sync('.'); sync('data')");
    holder.ok("lock = os.open('lock', O_RDONLY); fcntl.flock(lock, fcntl.LOCK_EX)");
    let loss = rig.evict(|| {}, |_| {});
    assert!(loss.contains("until they are closed: 1, of which 1 held locks"), "{loss}");
    holder.expect("fcntl.flock(lock, fcntl.LOCK_EX)", "EIO");
    holder.expect("get('data')", "b'old'");
    Some((rig, holder, other))
}

fn close_lock(rig: &Rig, holder: &mut Program) {
    holder.begin("os.close(lock)");
    holder.result();
    until("the lost file is closed", || (rig.counter("lost_files.open") == 0).then_some(()));
}

#[test]
fn holder_of_a_lost_lock_its_children_and_its_user_cannot_write() {
    if !Need::Python.is_met() {
        return;
    }
    let Some((mut rig, mut holder, mut other)) = lose_lock("rw") else { return };
    for change in ["put('data', b'x')", "os.rename('data', 'x')", "os.mkdir('x')"] {
        holder.expect(change, "EIO");
    }
    // The child has not inherited the descriptor, and opening the file again does not help.
    holder.expect("sh('echo x > data') != 0, sh('flock lock rm data') != 0", "(True, True)");
    rig.mount.process.expect_line(&format!("process {} ", holder.process.id()));
    other.expect("put('data', b'x')", "EIO");
    rig.mount.process.expect_line("changes by user ");

    // The holder cannot escape as another user, whose own programs go on.
    holder.expect("os.seteuid(1000); os.mkdir('x')", "EIO");
    holder.ok("os.seteuid(0)");
    other.ok("os.setuid(1000)");
    other.expect("get('data'), sh('flock lock sh -c \"echo new > data\"')", "(b'old', 0)");
    other.ok("fcntl.flock(os.open('lock', O_RDONLY), fcntl.LOCK_EX); os.mkdir('dir')");
    assert!(rig.counter("mount.changes_refused") >= 5);
    close_lock(&rig, &mut holder);
    holder.ok("put('data', b'again')");

    // The second eviction takes the other program's lock.
    rig.evict(|| {}, |_| {});
    other.expect("os.mkdir('second')", "EIO");
    holder.ok("os.mkdir('second')");
    drop((holder, other));
    rig.finish();
}

#[test]
fn lost_lock_in_a_project_stops_the_changes_in_that_project_alone() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(mut rig) = Rig::start("rw") else { return };
    let (mut sidecar, mut service) = (Program::start(&rig.at), Program::start(&rig.at));
    service.ok("os.makedirs('app/sub'); put('app/lock', b''); put('app/state', b'old')");
    let enabled = Command::new(program()).args(["enable", "quotas"]).arg(&rig.at).output().unwrap();
    assert!(enabled.status.success(), "{enabled:?}");
    let mut limit = Command::new(program());
    let limited = limit.args(["quota", "set", "--bytes=8M"]).arg(rig.at.join("app")).output();
    assert!(limited.as_ref().unwrap().status.success(), "{limited:?}");
    service.ok("sync('app/state'); sync('app'); sync('.')");
    sidecar.ok("lock = os.open('app/lock', O_RDONLY); fcntl.flock(lock, fcntl.LOCK_EX)");

    rig.evict(|| {}, |_| {});
    for change in ["put('app/state', b'x')", "os.mkdir('app/sub/x')", "os.unlink('app/state')"] {
        service.expect(change, "EIO");
    }
    rig.mount.process.expect_line("changes in project ");
    service.ok("put('elsewhere', b'new')");
    close_lock(&rig, &mut sidecar);
    service.ok("put('app/state', b'new')");
    drop((sidecar, service));
    rig.finish();
}

#[test]
fn rejoin_strict_refuses_all_changes_until_the_locked_file_is_closed() {
    if !Need::Python.is_met() {
        return;
    }
    let Some((rig, mut holder, mut other)) = lose_lock("rejoin=strict") else { return };
    other.expect("os.setuid(1000); put('data', b'new')", "EIO");
    close_lock(&rig, &mut holder);
    other.ok("put('data', b'new')");
    drop((holder, other));
    rig.finish();
}

#[test]
fn rejoin_always_fails_only_the_locked_file() {
    if !Need::Python.is_met() {
        return;
    }
    let Some((rig, mut holder, other)) = lose_lock("rejoin=always") else { return };
    holder.ok("put('data', b'new')");
    drop((holder, other));
    rig.finish();
}
