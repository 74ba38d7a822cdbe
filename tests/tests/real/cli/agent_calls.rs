//! The calls of an agent in hard cases: blocking, deleted files, deep trees and used-up quotas.
//!
//! Needs root and /dev/fuse.

use super::offline_data::{Offline, READ, WRITE, assert_succeeds, sh, start, try_sh};
use super::quota::report;
use crate::needs::Need;
use crate::process::until;
use crate::volume::Volume;
use outrider_api::call::{Call, IOCTL, Token};
use outrider_api::{self as api, ByteRange, Errno, Error, Ino, OFlags, WaitKind};
use outrider_api::{Waiter, WaiterCursor, XattrMode};
use rustix::fs::{Mode, XattrFlags};
use rustix::process::Signal;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

/// Longer than any test runs.
const DAY: Duration = Duration::from_hours(24);

/// An agent that makes blocking calls until one fails, or lists `count` waiters.
fn watch(at: &Path, count: usize) -> mpsc::Receiver<api::Result<Vec<Waiter>>> {
    let (volume, mut cursor) = (api::Volume::open(at).unwrap(), WaiterCursor::default());
    volume.await_waiters(&mut cursor, DAY).unwrap();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let last = std::iter::repeat_with(|| volume.await_waiters(&mut cursor, DAY))
            .find(|it| it.as_ref().map_or(true, |it| it.len() == count));
        drop(volume);
        sender.send(last.unwrap())
    });
    receiver
}

#[test]
fn blocked_call_outlasts_a_reload_a_freeze_and_a_leader_and_ends_with_its_mount() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let ((reader, here), (mut agent, there)) = (volume.mount("one"), volume.mount("two"));
    let files = ["0", "1", "2", "3"].map(|name| Offline::new(&there, name));
    let mut cursor = WaiterCursor::default();
    for timeout in [DAY, Duration::ZERO, Duration::from_millis(50)] {
        assert_eq!(files[0].agent.await_waiters(&mut cursor, timeout), Ok(Vec::new()));
    }
    let mut readers = Vec::new();
    for (round, file) in files.iter().enumerate() {
        let watching = watch(&there, round + 1);
        match round {
            0 => {}
            1 => drop(sh(&here, &format!("$O reload {}", there.display()))),
            2 => drop(sh(&here, "$O freeze . -- true")),
            _ => {
                server.kill();
                server = volume.serve();
            }
        }
        readers.push(start(READ, &here.join(round.to_string())));
        let waiters = until("the call ends", || watching.try_recv().ok()).unwrap();
        assert!(waiters.iter().any(|waiter| waiter.ino == file.ino));
    }
    files.iter().for_each(Offline::stage);
    readers.into_iter().for_each(assert_succeeds);
    drop(files);

    let watching = watch(&there, usize::MAX);
    sh(&here, &format!("$O umount -f {}", there.display()));
    assert!(until("the call fails", || watching.try_recv().ok()).is_err());
    agent.process.wait();
    reader.stop();
    server.stop();
    volume.check();
}

#[test]
fn blocked_call_does_not_keep_an_evicted_mount_from_rejoining() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("one");
    drop(Offline::new(&at, "f"));
    let watching = watch(&at, 1);
    let client = sh(&at, "sync .; $O statfs -s client .");
    server.kill();
    mount.process.signal(Signal::STOP);
    let _server = volume.serve();
    let fence = format!("$O fenced {} {client}", volume.device().display());
    until("it is fenced", || try_sh(Path::new("/"), &fence).status.success().then_some(()));
    mount.process.signal(Signal::CONT);
    mount.process.expect_line("rejoined the volume as client");
    let mut reader = start(READ, &at.join("f"));
    // The first call may have failed with the eviction.
    let waiters = until("the call ends", || watching.try_recv().ok()).or_else(|_| {
        let (agent, mut cursor) = (api::Volume::open(&at)?, WaiterCursor::default());
        let mut calls = std::iter::repeat_with(|| agent.await_waiters(&mut cursor, DAY));
        calls.find(|it| !it.as_ref().is_ok_and(Vec::is_empty)).unwrap()
    });
    assert_eq!(waiters.map(|waiters| waiters.len()), Ok(1));
    reader.kill();
}

#[test]
fn handled_signal_ends_a_blocked_call() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let _server = volume.serve();
    let (_mount, at) = volume.mount("one");
    let call = Call::AwaitWaiters { seen: 0, timeout_ms: u32::MAX };
    fs::write(at.join("call"), call.emit(0, Token::default()).unwrap()).unwrap();
    let script = format!(
        "
import fcntl, signal, sys
file = open(sys.argv[1], 'rb')
call = bytearray(file.read())
class Stop(Exception): pass
def stop(*_): raise Stop
signal.signal(signal.SIGALRM, stop)
try:
    signal.alarm(1)
    while True:
        reply = call[:]
        fcntl.ioctl(file, {IOCTL}, reply)
        call[32:40] = reply[8:16]
except Stop: pass"
    );
    assert_succeeds(start(&script, &at.join("call")));
}

#[test]
fn calls_reach_a_deleted_file_until_another_host_closes_it() {
    Volume::on_two_hosts(|here, there| {
        for removal in ["rm f", "echo new > g; mv g f"] {
            let file = Offline::new(there, "f");
            let (agent, ino, hidden) = (&file.agent, file.ino, "scoutfs.hide.copy");
            rustix::fs::setxattr(here.join("f"), "user.a", b"1", XattrFlags::empty()).unwrap();
            let mut opened = File::open(here.join("f")).unwrap();
            sh(here, removal);
            // The agent's kernel forgets the inode when it finds the name changed.
            try_sh(there, "stat f");
            until("the agent's mount no longer uses it", || {
                (agent.open_inode(ino, OFlags::PATH).err() == Some(Error::Stale)).then_some(())
            });

            assert_eq!(agent.stat(ino).map(|stat| (stat.nlink, stat.offline_blocks)), Ok((0, 2)));
            assert_eq!((agent.names(ino), agent.links(ino)), (Ok(Vec::new()), Ok(Vec::new())));
            assert_eq!(agent.extents(ino).map(|extents| extents.len()), Ok(1));
            assert_eq!(agent.getxattr(ino, "user.a"), Ok(Some(b"1".to_vec())));
            assert_eq!(agent.listxattr(ino).unwrap(), ["user.a"]);
            assert_eq!(agent.setxattr(ino, hidden, b"2", XattrMode::Create), Ok(()));
            assert_eq!(agent.hidden_xattrs(ino).collect::<Vec<_>>(), [Ok(OsString::from(hidden))]);
            assert_eq!(agent.removexattr(ino, hidden), Ok(true));
            assert_eq!(agent.seal(ino), Ok(7));
            std::thread::scope(|scope| {
                let reader = scope.spawn(|| (&opened).read(&mut [0; 1]));
                file.expect(&[WaitKind::Read]);
                assert_eq!(agent.refuse(ino, ByteRange::ALL, &WaitKind::ALL, Errno::IO), Ok(1));
                assert!(reader.join().unwrap().is_err());
            });
            file.stage();
            assert_eq!(agent.release(ino, ByteRange { at: 4096, len: 4096 }, 7), Ok(1));
            assert_eq!(agent.punch(ino, ByteRange::ALL, 7), Ok(1));
            let mut data = Vec::new();
            opened.read_to_end(&mut data).unwrap();
            assert_eq!(data, [[b'x'; 4096], [0; 4096]].concat());

            drop(opened);
            until("it is deleted", || (agent.stat(ino) == Err(Error::Stale)).then_some(()));
            assert_eq!(agent.getxattr(ino, "user.a"), Err(Error::Stale));
            assert_eq!(agent.setxattr(ino, hidden, b"", XattrMode::Any), Err(Error::Stale));
        }
    });
}

#[test]
fn names_and_children_work_at_any_depth_and_in_any_number() {
    Volume::on_two_hosts(|here, there| {
        let (agent, long) = (api::Volume::open(there).unwrap(), "d".repeat(255));
        let mut dir = File::open(here).unwrap();
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        for _ in 0..260 {
            rustix::fs::mkdirat(&dir, &long, Mode::RWXU).unwrap();
            dir = rustix::fs::openat(&dir, &long, flags, Mode::empty()).unwrap().into();
        }
        fs::write(here.join("f"), "").unwrap();
        let names: Vec<OsString> = (0..500).map(|at| format!("{at:0100}").into()).collect();
        for name in &names {
            let (cwd, flags) = (rustix::fs::CWD, rustix::fs::AtFlags::empty());
            rustix::fs::linkat(cwd, here.join("f"), &dir, name, flags).unwrap();
        }
        let [deep, file] =
            [dir.metadata(), here.join("f").metadata()].map(|it| Ino(it.unwrap().ino()));
        let each = |ino: Ino| names.iter().map(move |name| (ino, name.clone()));
        let links: Vec<_> = [(api::ROOT, "f".into())].into_iter().chain(each(deep)).collect();
        assert_eq!(agent.names(file), Ok(links));
        let children = each(file).map(|(ino, name)| (ino, name, api::FileKind::Regular));
        assert_eq!(agent.children(deep), Ok(children.collect()));
        assert_eq!(agent.names(api::ROOT), Ok(Vec::new()));
        assert_eq!(agent.children(file), Err(Error::Os(Errno::NOTDIR)));
        for gone in [0, 1 << 40, u64::MAX].map(Ino) {
            assert_eq!(agent.children(gone), Err(Error::Stale));
        }
    });
}

#[test]
fn children_are_listed_while_a_waiter_blocks_their_directory() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let _server = volume.serve();
    let (_mount, at) = volume.mount("one");
    let file = Offline::new(&at, "f");
    let writer = start(WRITE, &at.join("f"));
    file.expect(&[WaitKind::Write]);
    // It takes the kernel's lock on the directory, and waits for the writer's on the file.
    let unlink = "import os, sys; print('unlinking', file=sys.stderr); os.unlink(sys.argv[1])";
    let mut remover = start(unlink, &at.join("f"));
    remover.expect_line("unlinking");
    let stat = format!("/proc/{}/stat", remover.id());
    until("it waits", || fs::read_to_string(&stat).unwrap().contains(") D ").then_some(()));
    let child = (file.ino, "f".into(), api::FileKind::Regular);
    assert_eq!(file.agent.children(api::ROOT), Ok(vec![child]));
    assert_eq!(file.agent.names(file.ino), Ok(vec![(api::ROOT, "f".into())]));
    file.stage();
    [writer, remover].into_iter().for_each(assert_succeeds);
}

#[test]
fn used_up_quotas_refuse_no_file_of_an_agent() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("one");
    sh(&at, "$O enable quotas .; $O quota scan .; chgrp 7 .; chmod 2777 .");
    let file = Offline::new(&at, "f");
    sh(&at, "chown 7 f");
    let mode = api::AGENT_FILE_MODE.into();
    File::options().write(true).create_new(true).mode(mode).open(at.join("early")).unwrap();
    for account in ["--user 7 .", "--group 7 .", "."] {
        sh(&at, &format!("$O quota set --force --bytes 4K --inodes 1 {account}"));
    }
    let create = |caller: &str, mode: u16| {
        let script = format!("import os; os.open(\"lock\", os.O_CREAT, {mode})");
        try_sh(&at, &format!("{caller} python3 -c '{script}'"))
    };
    let (incapable, own) = ("setpriv --bounding-set -sys_admin", api::AGENT_FILE_MODE);
    for refused in [create("", 0o600), create(incapable, own)] {
        assert!(String::from_utf8_lossy(&refused.stderr).contains("quota"), "{refused:?}");
    }
    let usage = sh(&at, "$O quota du .");
    assert_eq!(report(&at, "du")["inodes"], 2);
    assert!(create("", own).status.success());
    file.stage();
    assert_succeeds(start(READ, &at.join("f")));
    assert_eq!(sh(&at, "$O quota du ."), usage);
    drop(file);
    mount.stop();
    server.stop();
    volume.check();
}
