//! The offline commands: `mkfs`, `print` and `check`. Errors take one line, corruption is reported
//! with its block, and an independent reader agrees on the format.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::needs::skip;
use crate::process::{Process, is_alone, program};
use outrider_core::format::layout::{MARKER_BLKNO, spare_blkno};
use rustix::fs::FlockOperation;
use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const BLOCK: u64 = 4096;
/// The smallest volume.
const BLOCKS: u64 = 16384;

fn outrider(dir: &Path, args: &[&str]) -> Output {
    Command::new(program()).args(args).current_dir(dir).output().unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

/// Runs a command that must succeed. Returns its output.
fn succeed(dir: &Path, args: &[&str]) -> String {
    let output = outrider(dir, args);
    assert_eq!(output.status.code(), Some(0), "{args:?}: {}", text(&output.stderr));
    assert_eq!(text(&output.stderr), "", "{args:?}");
    text(&output.stdout).to_owned()
}

fn report(dir: &Path, args: &[&str]) -> Value {
    serde_json::from_str(&succeed(dir, args)).unwrap()
}

/// Asserts that the command exits with `status` and one line that contains `expected`.
fn refused(dir: &Path, args: &[&str], status: i32, expected: &str) {
    let output = outrider(dir, args);
    let printed = text(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{args:?}: {printed}");
    assert_eq!(printed.lines().count(), 1, "{args:?}: {printed}");
    assert!(printed.starts_with("outrider: ") && printed.contains(expected), "{args:?}: {printed}");
    assert_eq!(text(&output.stdout), "", "{args:?}");
}

/// A directory with a volume in the file `v`.
fn made() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    succeed(dir.path(), &["mkfs", "-s", "64M", "-L", "archive", "v"]);
    dir
}

fn open(dir: &Path, name: &str) -> File {
    OpenOptions::new().read(true).write(true).open(dir.join(name)).unwrap()
}

/// The file's length, and its blocks that aren't zero.
fn content(dir: &Path, name: &str) -> (u64, Vec<(u64, Vec<u8>)>) {
    let bytes = std::fs::read(dir.join(name)).unwrap();
    let blocks = bytes.chunks(BLOCK as usize).enumerate();
    let used = blocks.filter(|(_, block)| block.iter().any(|byte| *byte != 0));
    (bytes.len() as u64, used.map(|(at, block)| (at as u64, block.to_vec())).collect())
}

#[test]
fn new_volume_prints_and_checks_clean() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let uuid = "01234567-89ab-4def-8123-456789abcdef";
    let voters = ["-Q", "0,10.0.0.1,7000", "-Q", "2,fe80::1,7001"];
    let mut args = vec!["mkfs", "-L", "archive", "-U", uuid, "-s", "80M"];
    args.extend(voters);
    args.push("v");
    assert!(succeed(dir, &args).contains(uuid));
    assert_eq!(dir.join("v").metadata().unwrap().len(), 80 << 20);

    assert!(succeed(dir, &["check", "v"]).contains("is clean"));
    let checked = report(dir, &["check", "--json", "v"]);
    assert_eq!((&checked["clean"], &checked["commit"]), (&true.into(), &1.into()));
    assert_eq!(checked["findings"], Value::Array(Vec::new()));

    let all = report(dir, &["print", "--json", "v"]);
    let found = &all["super"];
    assert_eq!((&found["uuid"], &found["label"]), (&uuid.into(), &"archive".into()));
    assert_eq!(found["blocks"], 80 << 8);
    assert_eq!(found["voters"]["0"], "10.0.0.1:7000");
    assert_eq!(found["voters"]["2"], "[fe80::1]:7001");
    assert_eq!(all["quorum"].as_array().unwrap().len(), 7);
    assert!(all["quorum"].as_array().unwrap().iter().all(|slot| slot["state"] == "blank"));
    assert_eq!(all["roots"].as_array().unwrap().len(), 1);
    assert_eq!((&all["roots"][0]["blkno"], &all["roots"][0]["newest"]), (&65.into(), &true.into()));
    assert_eq!(all["manifest"][0]["level"], 1);
    assert_eq!(all["alloc"]["free_blocks"], checked["counts"]["free_blocks"]);
    assert_eq!(all["clients"]["mounted"], Value::Array(Vec::new()));

    let items = report(dir, &["print", "--json", "v", "items"]);
    assert_eq!(items["items"].as_array().unwrap().len(), 2);
    let root = report(dir, &["print", "--json", "v", "items", "3.1.1.0.0.0", "3.1.1.0.0.0"]);
    let root = root["items"].as_array().unwrap();
    assert_eq!(root.len(), 1);
    assert_eq!((&root[0]["mode"], &root[0]["nlink"]), (&"040755".into(), &2.into()));
    assert_eq!(report(dir, &["print", "--json", "v", "segment", "1"])["segment"]["items"], 2);

    let sections = ["super", "quorum", "roots", "manifest", "items", "alloc", "clients"];
    for section in sections {
        assert!(!succeed(dir, &["print", "v", section]).is_empty(), "{section}");
        report(dir, &["print", "--json", "v", section]);
    }
    assert!(succeed(dir, &["print", "v", "segment", "1"]).contains("ino 1"));
    assert!(succeed(dir, &["print", "v"]).contains("label: archive"));
}

#[test]
fn mkfs_replaces_volume_and_identity() {
    let dir = made();
    let dir = dir.path();
    let identity = |dir| report(dir, &["print", "--json", "v", "super"])["super"].clone();
    let first = identity(dir);
    // Old data after the fixed blocks, and a stale root, must not matter.
    open(dir, "v").write_all_at(&[0x5a; 4096], 300 * BLOCK).unwrap();
    succeed(dir, &["mkfs", "-f", "v"]);
    let second = identity(dir);
    for field in ["fsid", "uuid"] {
        assert_ne!(first[field], second[field], "{field}");
    }
    assert_eq!(second["label"], "");
    assert_eq!(second["voters"]["0"], "127.0.0.1:12345");
    succeed(dir, &["check", "v"]);
}

#[test]
fn mkfs_rejects_occupied_small_or_busy_device() {
    let dir = made();
    let dir = dir.path();
    let holding = |at: u64, bytes: &[u8]| {
        let file = File::create(dir.join("other")).unwrap();
        file.set_len(64 << 20).unwrap();
        file.write_all_at(bytes, at).unwrap();
    };
    let cases: [(u64, &[u8], &str); 7] = [
        (0x438, &[0x53, 0xef], "ext"),
        (0, b"XFSB", "XFS"),
        (0x10040, b"_BHRfS_M", "btrfs"),
        (4086, b"SWAPSPACE2", "swap"),
        (512, b"LABELONE", "LVM"),
        (510, &[0x55, 0xaa], "MBR"),
        (1_000_000, &[1], "data"),
    ];
    for (at, bytes, expected) in cases {
        holding(at, bytes);
        let before = content(dir, "other");
        refused(dir, &["mkfs", "other"], 1, expected);
        assert_eq!(content(dir, "other"), before, "{expected}");
    }
    succeed(dir, &["mkfs", "-f", "other"]);
    succeed(dir, &["check", "other"]);

    let before = content(dir, "v");
    refused(dir, &["mkfs", "v"], 1, "holds an Outrider volume; -f");
    File::create(dir.join("small")).unwrap().set_len((64 << 20) - 4096).unwrap();
    refused(dir, &["mkfs", "small"], 1, "too small");
    refused(dir, &["mkfs", "-f", "small"], 1, "64 MiB are needed");
    refused(dir, &["mkfs", "-s", "1M", "fresh"], 1, "too small");
    refused(dir, &["mkfs", "fresh"], 1, "-s SIZE");
    refused(dir, &["mkfs", "-s", "64M", "--lease-ms", "5", "fresh"], 2, "--lease-ms");
    refused(dir, &["mkfs", "-f", "-s", "80M", "--recovery-ms", "5", "v"], 2, "--recovery-ms");
    refused(dir, &["mkfs", "-f", "/dev/null"], 1, "neither a block device nor a file");
    refused(dir, &["mkfs", "-f", "."], 1, "cannot open");
    let held = open(dir, "v");
    rustix::fs::flock(&held, FlockOperation::LockExclusive).unwrap();
    refused(dir, &["mkfs", "-f", "v"], 1, "in use");
    assert!(!dir.join("fresh").exists(), "mkfs created the file before its checks");
    assert_eq!(content(dir, "v"), before);
    assert!(content(dir, "small").1.is_empty());
}

#[test]
fn briefly_locked_device_is_waited_for() {
    const MOMENT: Duration = Duration::from_secs(1);
    // A fork by another test would be named as a user of the device.
    if !is_alone() {
        return;
    }
    let dir = made();
    let dir = dir.path();
    let Some(device) = LoopDevice::over(&dir.join("v")) else { return };
    // udev locks a disk like this after a write event.
    let look = |how: FlockOperation| {
        let (began, looked_at) = (Instant::now(), File::open(&device.0).unwrap());
        rustix::fs::flock(&looked_at, how).unwrap();
        thread::spawn(move || {
            thread::sleep(MOMENT);
            rustix::fs::flock(&looked_at, FlockOperation::Unlock).unwrap();
        });
        began
    };
    for args in [["mkfs", "-f"], ["tune", "-Lx"]] {
        let began = look(FlockOperation::LockShared);
        succeed(dir, &[&args[..], &[device.name()]].concat());
        assert!(began.elapsed() >= MOMENT, "{args:?}");
    }
    let began = look(FlockOperation::LockExclusive);
    // The server need not be able to listen.
    let mut server = Command::new(program());
    server.args(["server", "--slot", "0", device.name()]);
    let mut server = Process::start(&mut server);
    server.expect_line("serves in term");
    assert!(began.elapsed() >= MOMENT);
    refused(dir, &["mkfs", "-f", device.name()], 1, "is in use by outrider server");
    server.stop();
}

#[test]
fn usage_errors_have_one_line_and_right_exit_code() {
    let dir = made();
    let dir = dir.path();
    refused(dir, &[], 2, "a command is missing");
    refused(dir, &["mkfs"], 2, "<DEVICE>");
    refused(dir, &["stauts"], 2, "status");
    refused(dir, &["shrink", "v"], 2, "unrecognized subcommand 'shrink'");
    refused(dir, &["mkfs", "-s", "12X", "v"], 2, "not a size");
    refused(dir, &["mkfs", "-U", "12", "v"], 2, "hexadecimal");
    refused(dir, &["mkfs", "-L", &"x".repeat(65), "v"], 2, "the maximum is 64");
    for voter in ["7,1.2.3.4,5", "0,a b,5", "0,1.2.3.4,0", "0,0.0.0.0,5", "0,224.0.0.1,5", "0,1"] {
        refused(dir, &["mkfs", "-Q", voter, "v"], 2, "0,10.0.0.1,12345");
    }
    refused(dir, &["mkfs", "-Q", "1,::1,5", "-Q", "1,::1,6", "v"], 2, "slot 1 is given twice");
    refused(dir, &["print", "v", "locks"], 2, "outrider status PATH shows");
    refused(dir, &["print", "v", "items", "3.1"], 2, "six numbers");
    refused(dir, &["print", "v", "super", "1"], 2, "other sections take no arguments");
    refused(dir, &["print", "v", "segment"], 2, "segment takes NR");
    refused(dir, &["print", "v", "segment", "9"], 1, "no run 9");
    refused(dir, &["check"], 16, "<DEVICE>");
    refused(dir, &["check", "--what", "v"], 16, "--what");
    refused(dir, &["check", "--repair", "v"], 16, "outrider repair");
    refused(dir, &["check", "absent"], 8, "cannot open absent");
    refused(dir, &["print", "absent"], 1, "cannot open absent");
    succeed(dir, &["check", "v"]);
}

#[test]
fn invalid_volume_is_rejected_unchanged() {
    let change = |change: fn(&File), check: i32, expected: &str| {
        let dir = made();
        let dir = dir.path();
        change(&open(dir, "v"));
        let before = content(dir, "v");
        refused(dir, &["print", "v"], 1, expected);
        refused(dir, &["check", "v"], check, expected);
        assert_eq!(content(dir, "v"), before, "{expected}");
    };
    change(|file| file.set_len(0).unwrap(), 8, "holds no Outrider volume");
    change(|file| file.set_len(60_000).unwrap(), 8, "the remains of an Outrider volume");
    change(|file| file.set_len(100_000).unwrap(), 8, "restore the device's size");
    change(|file| change_both_copies(file, 0, &[0; 4096]), 8, "the remains of an Outrider volume");
    change(|file| file.set_len(40 << 20).unwrap(), 8, "restore the device's size");
    change(|file| change_both_copies(file, 64, &[9]), 8, "is corrupt (checksum)");
    change(|file| reseal_super(file, 144), 8, "features that this version does not support");
    // The recovery window: 560 ms.
    change(|file| reseal_super(file, 233), 8, "has inconsistent timeouts");
}

/// Writes `bytes` at this offset of the super block and of its spare.
fn change_both_copies(file: &File, at: u64, bytes: &[u8]) {
    for blkno in [16, spare_blkno(BLOCKS).0] {
        file.write_all_at(bytes, blkno * BLOCK + at).unwrap();
    }
}

/// Sets a byte of the super block and recomputes the checksum.
fn reseal_super(file: &File, at: usize) {
    let mut block = [0; 4096];
    file.read_exact_at(&mut block, 16 * BLOCK).unwrap();
    block[at] = 2;
    let crc = outrider_core::crc32c::crc32c(&block[4..]);
    block[..4].copy_from_slice(&crc.to_le_bytes());
    file.write_all_at(&block, 16 * BLOCK).unwrap();
}

#[test]
fn corruption_is_reported_with_id_and_block() {
    let dir = made();
    let dir = dir.path();
    succeed(dir, &["mkfs", "-f", "--no-redundancy", "v"]);
    let all = report(dir, &["print", "--json", "v"]);
    let number = |value: &Value| value.as_u64().unwrap();
    let trees = all["roots"][0]["trees"].as_object().unwrap();
    let mut targets =
        vec![("E-SUPER", 16), ("E-SPARE", BLOCKS - 1), ("E-RING", 65), ("E-RING", 70)];
    targets.extend((32..39).map(|blkno| ("E-QUORUM", blkno)));
    targets.extend(trees.values().map(|tree| ("E-NODE", number(&tree["blkno"]))));
    let run = number(&all["manifest"][0]["blkno"]);
    let parts = ["E-RUN-ITEMS", "E-RUN-INDEX", "E-RUN-FILTER"];
    targets.extend(parts.into_iter().zip(run..));
    assert_eq!(targets.len(), 4 + 7 + 3 + 3);
    let file = open(dir, "v");
    for (id, blkno) in targets {
        for byte in [100, 3000] {
            let at = blkno * BLOCK + byte;
            let mut old = [0];
            file.read_exact_at(&mut old, at).unwrap();
            file.write_all_at(&[old[0] ^ 4], at).unwrap();
            let output = outrider(dir, &["check", "--json", "v"]);
            assert_eq!(output.status.code(), Some(4), "{id} {blkno}");
            let found: Value = serde_json::from_slice(&output.stdout).unwrap();
            let first = &found["findings"][0];
            let expected = (&id.into(), &blkno.into(), &1.into(), &"checksum".into());
            let reported = (&first["id"], &first["blkno"], &first["blocks"], &first["wrong"]);
            assert_eq!(reported, expected);
            let more = found["findings"].as_array().unwrap().len();
            assert_eq!(more, if blkno == 65 { 2 } else { 1 }, "{found}");
            assert_eq!(outrider(dir, &["check", "v"]).status.code(), Some(4));
            file.write_all_at(&old, at).unwrap();
        }
    }
    succeed(dir, &["check", "v"]);
}

/// Either copy of the root or of a node suffices for `print` and `check`.
#[test]
fn bad_copy_is_reported_and_read_around() {
    let dir = made();
    let dir = dir.path();
    let all = report(dir, &["print", "--json", "v"]);
    let leaf = all["roots"][0]["trees"]["manifest"]["blkno"].as_u64().unwrap();
    let roots = [65, BLOCKS - 64].map(|blkno| ("E-ROOT-COPY", blkno));
    let file = open(dir, "v");
    for (id, blkno) in roots.into_iter().chain([leaf, leaf + 1].map(|at| ("E-NODE-COPY", at))) {
        let mut old = [0; BLOCK as usize];
        file.read_exact_at(&mut old, blkno * BLOCK).unwrap();
        file.write_all_at(&[0x5a; BLOCK as usize], blkno * BLOCK).unwrap();
        assert_eq!(report(dir, &["print", "--json", "v", "manifest"])["manifest"], all["manifest"]);
        let output = outrider(dir, &["check", "--json", "v"]);
        let found: Value = serde_json::from_slice(&output.stdout).unwrap();
        let [finding] = &found["findings"].as_array().unwrap()[..] else { panic!("{found}") };
        assert_eq!((&finding["id"], &finding["blkno"]), (&id.into(), &blkno.into()));
        file.write_all_at(&old, blkno * BLOCK).unwrap();
    }
}

#[test]
fn boot_fsck_is_quick_unless_volume_is_unusable() {
    let dir = made();
    let dir = dir.path();
    symlink(program(), dir.join("fsck.outrider")).unwrap();
    let fsck = |args: &[&str]| {
        let mut command = Command::new(dir.join("fsck.outrider"));
        let output = command.args(args).current_dir(dir).output().unwrap();
        (output.status.code().unwrap(), text(&output.stdout).to_owned())
    };
    let file = open(dir, "v");
    let damage = |blkno: u64| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, blkno * BLOCK + 100).unwrap();
        file.write_all_at(&[byte[0] ^ 4], blkno * BLOCK + 100).unwrap();
    };
    // The spare super block is not needed while the primary is valid.
    damage(spare_blkno(BLOCKS).0);
    let (status, printed) = fsck(&["-a", "v"]);
    assert!(status == 0 && printed.contains("is usable"), "{status} {printed}");
    for whole in [&["-a", "-f", "v"][..], &["-f", "v"], &["v"]] {
        let (status, printed) = fsck(whole);
        assert!(status == 4 && printed.contains("E-SPARE"), "{whole:?}: {status} {printed}");
    }
    // Nor is the root in the first ring, while its mirror is valid.
    damage(65);
    let (status, printed) = fsck(&["-a", "v"]);
    assert!(status == 0 && printed.contains("is usable"), "{status} {printed}");
    damage(BLOCKS - 64);
    let (status, printed) = fsck(&["-a", "v"]);
    assert!(status == 4 && printed.contains("E-ROOT "), "{status} {printed}");
}

#[test]
fn program_aliases_help_and_version_work() {
    let dir = made();
    let dir = dir.path();
    for name in ["mkfs.outrider", "fsck.outrider"] {
        symlink(program(), dir.join(name)).unwrap();
    }
    let by = |name: &str, args: &[&str]| {
        let output = Command::new(dir.join(name)).args(args).current_dir(dir).output().unwrap();
        (output.status.code().unwrap(), text(&output.stderr).to_owned())
    };
    assert_eq!(by("fsck.outrider", &["-a", "v"]), (0, String::new()));
    assert_eq!(by("fsck.outrider", &["-y", "v"]).0, 0);
    assert_eq!(by("mkfs.outrider", &["v"]).0, 1);
    assert_eq!(by("mkfs.outrider", &["-f", "v"]), (0, String::new()));
    for shell in ["bash", "fish", "zsh"] {
        assert!(succeed(dir, &["completions", shell]).contains("mkfs"));
    }
    succeed(dir, &["man", "."]);
    for page in ["outrider.1", "outrider-mkfs.1", "outrider-print.1", "outrider-check.1"] {
        assert!(dir.join(page).exists(), "{page}");
    }
    succeed(dir, &["man", "new/man1"]);
    assert!(dir.join("new/man1/outrider.1").exists());
    refused(dir, &["man", "outrider.1"], 1, "cannot write manual pages");
    assert!(succeed(dir, &["--help"]).contains("Usage"));
    assert!(succeed(dir, &["mkfs", "--help"]).contains("NR,ADDR,PORT"));
    let version = env!("CARGO_PKG_VERSION");
    let features = "redundancy, quotas, wire-encryption, clones, snapshots, checksums, \
                    metadata-quotas, overwrite-checksums";
    let expected = format!("outrider {version}\nvolume features: {features}\n");
    assert_eq!(succeed(dir, &["--version"]), expected);
}

/// As in `outrider --help | head`.
#[test]
fn closed_output_pipe_is_no_error() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = Command::new(program()).arg("--help").stdout(writer).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

/// Runs the independent reader. Prints a skip note and returns `None` without Python.
fn independent(dir: &Path, name: &str) -> Option<Output> {
    let reader = concat!(tests_dir!(), "/independent/read_volume.py");
    match Command::new("python3").arg(reader).arg(name).current_dir(dir).output() {
        Ok(output) => Some(output),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            skip("python3");
            None
        }
        Err(error) => panic!("python3: {error}"),
    }
}

#[test]
fn independent_reader_agrees() {
    for size in ["64M", "65M", "1G", "3T"] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        succeed(dir, &["mkfs", "-s", size, "-L", size, "v"]);
        if size == "3T" {
            // Too many blocks for the Python reader, so only `check` runs.
            succeed(dir, &["check", "v"]);
            continue;
        }
        let Some(output) = independent(dir, "v") else { return };
        assert!(output.status.success(), "{}", text(&output.stderr));
        let theirs: Value = serde_json::from_slice(&output.stdout).unwrap();
        let ours = report(dir, &["print", "--json", "v"]);
        let checked = report(dir, &["check", "--json", "v"]);
        for field in ["fsid", "blocks", "label"] {
            assert_eq!(theirs[field], ours["super"][field], "{field}");
        }
        let uuid = ours["super"]["uuid"].as_str().unwrap().replace('-', "");
        assert_eq!(theirs["uuid"], uuid);
        let root = &ours["roots"][0];
        assert_eq!((&theirs["commit"], &theirs["term"]), (&root["commit"], &0.into()));
        assert_eq!(theirs["free_blocks"], root["free_blocks"]);
        assert_eq!(theirs["quorum_blank"], 7);
        let trees = theirs["trees"].as_object().unwrap();
        let records: u64 = trees.values().map(|count| count.as_u64().unwrap()).sum();
        assert_eq!(checked["counts"]["records"], records);
        assert_eq!(checked["counts"]["items"], theirs["items"]);
        let items = report(dir, &["print", "--json", "v", "items", "3.1.0.0.0.0"]);
        let (inode, reported) = (&theirs["root"]["inode"], &items["items"][0]);
        for field in ["nlink", "uid", "gid", "size", "meta_seq", "next_readdir_pos"] {
            assert_eq!(inode[field], reported[field], "{field}");
        }
        let mode = u64::from_str_radix(reported["mode"].as_str().unwrap(), 8).unwrap();
        assert_eq!(inode["mode"], mode);
        assert_eq!(theirs["root"]["entries"], Value::Array(Vec::new()));
    }
}

#[test]
fn tune_adds_the_boot_code_only_to_the_marker() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    succeed(dir, &["mkfs", "-s", "64M", "v"]);
    let (file, new) = (open(dir, "v"), content(dir, "v"));
    assert_eq!(new.1.first().unwrap().1[..2], [0xcd, 0x18]);
    file.write_all_at(&[0, 0], 0).unwrap();
    succeed(dir, &["repair", "-n", "v"]);
    for _ in 0..2 {
        succeed(dir, &["tune", "--boot-sector", "v"]);
        assert!(content(dir, "v") == new);
    }
    assert_eq!(outrider(dir, &["tune", "--boot-sector", "-L", "x", "v"]).status.code(), Some(2));
    file.write_all_at(b"a loader", 0).unwrap();
    let foreign = content(dir, "v");
    assert_eq!(outrider(dir, &["tune", "--boot-sector", "v"]).status.code(), Some(1));
    assert!(content(dir, "v") == foreign);
}

#[test]
fn independent_reader_detects_corruption() {
    // On a redundant volume the reader would use the second copy of a block.
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    succeed(dir, &["mkfs", "-s", "64M", "--no-redundancy", "v"]);
    let (_, blocks) = content(dir, "v");
    let file = open(dir, "v");
    // Only foreign programs read the marker block.
    for (blkno, block) in blocks.into_iter().filter(|(blkno, _)| *blkno != MARKER_BLKNO.0) {
        let at = blkno * BLOCK + 2000;
        file.write_all_at(&[block[2000] ^ 0x80], at).unwrap();
        let Some(output) = independent(dir, "v") else { return };
        assert_eq!(output.status.code(), Some(1), "block {blkno}");
        assert_eq!(outrider(dir, &["check", "v"]).status.code(), Some(4), "block {blkno}");
        file.write_all_at(&block[2000..2001], at).unwrap();
    }
    succeed(dir, &["check", "v"]);
}
