//! Tests with fencing programs that succeed, fail, hang or do not exist.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::{Fence, Program, fencer};
use outrider_core::format::ClientId;
use outrider_core::format::quorum::{BootId, HostId};
use outrider_core::format::super_block::{ClusterLimits, Identity, Super};
use outrider_core::format::wire::greeting::Machine;
use outrider_hal::Endpoint;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const HERE: Machine = Machine { host: HostId([1; 16]), boot: BootId([2; 16]) };
const FENCE: Fence = Fence {
    client: ClientId(7),
    machine: Machine { host: HostId([0xab; 16]), boot: BootId([0xcd; 16]) },
    failures: 3,
};

/// Writes a script into a new temporary directory.
fn script(body: &str) -> (TempDir, PathBuf) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("fence");
    std::fs::write(&path, format!("#!/bin/sh\ncd \"${{0%/*}}\"\n{body}\n")).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    (dir, path)
}

fn program(path: &Path, timeout: Duration) -> Program {
    let device = PathBuf::from("/dev/sd a");
    let uuid = "0123".repeat(8);
    Program { path: path.to_owned(), device, uuid, own: HERE, timeout }
}

fn run(body: &str) -> Result<(), String> {
    let (_dir, path) = script(body);
    program(&path, Duration::from_secs(60)).run(&FENCE, &AtomicBool::new(false))
}

#[test]
fn only_exit_code_zero_confirms_a_fence() {
    assert_eq!(run("exit 0"), Ok(()));
    assert!(run("exit 3").unwrap_err().contains("exit status: 3"));
    assert!(run("kill -9 $$").unwrap_err().contains("signal: 9"));
    let absent = program(Path::new("/nowhere/fence"), Duration::from_secs(60));
    assert!(absent.run(&FENCE, &AtomicBool::new(false)).unwrap_err().contains("cannot be started"));
}

#[test]
fn bare_name_is_not_searched_in_the_path() {
    let bare = program(Path::new("true"), Duration::from_secs(60));
    assert!(bare.run(&FENCE, &AtomicBool::new(false)).unwrap_err().contains("cannot be started"));
}

#[test]
fn program_gets_the_client_in_its_environment() {
    let (dir, path) = script("echo $#:$1; env | grep OUTRIDER_ | sort");
    let mut command = program(&path, Duration::from_secs(60)).command(&FENCE);
    // The program also inherits the variables with which the tests were started.
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("OUTRIDER_")) {
        command.env_remove(name);
    }
    let output = command.output().unwrap();
    let expected = format!(
        "1:7\nOUTRIDER_BOOT_ID={}\nOUTRIDER_CLIENT=7\nOUTRIDER_DEVICE=/dev/sd a\n\
         OUTRIDER_FAILURES=3\nOUTRIDER_HOST_ID={}\nOUTRIDER_OWN_BOOT=0\nOUTRIDER_UUID={}\n",
        "cd".repeat(16),
        "ab".repeat(16),
        "0123".repeat(8)
    );
    assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
    let own = Fence { machine: HERE, ..FENCE };
    let output = program(&path, Duration::from_secs(60)).command(&own).output().unwrap();
    assert!(String::from_utf8(output.stdout).unwrap().contains("OUTRIDER_OWN_BOOT=1\n"));
    drop(dir);
}

#[test]
fn hung_program_is_killed_with_its_children() {
    let (dir, path) = script("sleep 600 & echo $! > pid; sleep 600");
    let began = Instant::now();
    let hanging = program(&path, Duration::from_millis(500));
    assert!(hanging.run(&FENCE, &AtomicBool::new(false)).unwrap_err().contains("killed"));
    assert!(began.elapsed() < Duration::from_secs(30));
    let pid = std::fs::read_to_string(dir.path().join("pid")).unwrap();
    let child = outrider_hosted::sys::procfs::Process::thread(pid.trim().parse().unwrap()).unwrap();
    // It stays a zombie until it is reaped.
    let is_gone = || matches!(child.state(), None | Some('Z'));
    while !is_gone() {
        assert!(began.elapsed() < Duration::from_secs(30), "{}", pid.trim());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn thread_reports_results_and_exits_with_its_queue() {
    let addr = Ipv4Addr::LOCALHOST.to_ipv6_mapped();
    let volume = Super::new(&Identity {
        fsid: 1,
        uuid: [1; 16],
        label: [0; 64],
        blocks: 1 << 20,
        crc_seed: 1,
        name_key: [0; 16],
        cluster_key: [0; 32],
        voters: [Some(Endpoint { addr, port: 1 }); 7],
        limits: ClusterLimits::standard(),
    });
    let (_dir, path) = script("test -e tried && exec sleep 600; touch tried; test $1 = 7");
    let (queue, fencer) = fencer(&path, Path::new("/dev/null"), &volume.unwrap(), HERE);
    let (sender, results) = channel();
    let thread = fencer.start(move |client, is_fenced| sender.send((client, is_fenced)).unwrap());
    queue.push(FENCE);
    assert_eq!(results.recv(), Ok((ClientId(7), true)));
    // This run hangs, and is killed when the queue is dropped.
    queue.push(FENCE);
    drop(queue);
    thread.unwrap().join().unwrap();
    assert_ne!(results.recv(), Ok((ClientId(7), true)));
}
