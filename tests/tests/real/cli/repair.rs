//! `outrider repair` and `outrider salvage` as an operator uses them, and the recovery page.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::namespace::unshared;
use crate::process::{Process, is_alone, program, unused_port};
use crate::volume::{Mount, Volume};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const PAGE: &str = include_str!("../../../../docs/recover/repair.md");
const BLOCK: usize = 4096;
const FILES: usize = 120;

/// The directory of a volume, in which it is the file `volume`.
fn home(volume: &Volume) -> PathBuf {
    volume.device().parent().unwrap().to_owned()
}

fn command(volume: &Volume, args: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.args(args).current_dir(home(volume)).env("TMPDIR", home(volume));
    command
}

/// Asserts the exit code, and returns all output.
fn exits(command: &mut Command, status: i32) -> String {
    let Output { status: found, stdout, stderr } = command.output().unwrap();
    let printed = String::from_utf8([stdout, stderr].concat()).unwrap();
    assert_eq!(found.code(), Some(status), "{command:?}: {printed}");
    printed
}

fn outrider(volume: &Volume, args: &[&str], status: i32) -> String {
    exits(&mut command(volume, args), status)
}

/// Asserts that the command is refused with this message.
fn refuses(volume: &Volume, args: &[&str], expected: &str) {
    let printed = outrider(volume, args, 8);
    assert!(printed.contains(expected), "{args:?}: {printed}");
}

/// The message of a command that is refused on a host with another machine id and boot id.
fn elsewhere(volume: &Volume, args: &[&str]) -> String {
    let script = r#"cat /proc/sys/kernel/random/uuid > id
        for id in /etc/machine-id /var/lib/dbus/machine-id /proc/sys/kernel/random/boot_id; do
            [ ! -e $id ] || mount --bind id $id || exit
        done; exec "$0" "$@""#;
    exits(
        unshared("sh").args(["-c", script]).arg(program()).args(args).current_dir(home(volume)),
        8,
    )
}

pub(super) fn name(number: usize) -> String {
    format!("d{}/file {number}", number / 40)
}

/// A stopped volume without redundancy, in which each file holds its own name.
pub(super) fn filled() -> Option<Volume> {
    // A commit shortly before file 60 starts a run whose first block has that file's inode, and the
    // directory's entries too. Corrupting that inode would then lose paths as well.
    let shares_block = |volume: &Volume| {
        let names = |block: &[u8]| block.windows(7).filter(|it| *it == b"file 60").count();
        let (key, bytes) = (inode_key(volume, &name(60)), fs::read(volume.device()).unwrap());
        bytes.chunks(BLOCK).any(|block| has_item(block, &key) && names(block) > 1)
    };
    let mut volumes = std::iter::repeat_with(fill).take(10);
    volumes.find(|it| !it.as_ref().is_some_and(shares_block)).expect("one has the usual layout")
}

fn fill() -> Option<Volume> {
    let (volume, voter) = (Volume::empty()?, format!("0,127.0.0.1,{}", unused_port()));
    outrider(&volume, &["mkfs", "-s", "64M", "--no-redundancy", "-Q", &voter, "volume"], 0);
    let mut server = volume.serve();
    let (mount, at) = volume.mount("data");
    for name in (0..FILES).map(name) {
        fs::create_dir_all(at.join(&name).parent().unwrap()).unwrap();
        fs::write(at.join(&name), &name).unwrap();
    }
    mount.stop();
    server.stop();
    Some(volume)
}

/// The names of the files that are not intact below `at`.
pub(super) fn lost(at: &Path) -> Vec<String> {
    let is_lost = |name: &String| fs::read(at.join(name)).ok().as_deref() != Some(name.as_bytes());
    (0..FILES).map(name).filter(is_lost).collect()
}

fn overwrite(volume: &Volume, offset: usize, bytes: &[u8]) {
    let file = File::options().write(true).open(volume.device()).unwrap();
    file.write_all_at(bytes, offset as u64).unwrap();
}

fn inode_key(volume: &Volume, name: &str) -> Vec<u8> {
    let items = outrider(volume, &["print", "--json", "volume", "items"], 0);
    let items: Value = serde_json::from_str(&items).unwrap();
    let name = name.rsplit('/').next().unwrap();
    let entry = items["items"].as_array().unwrap().iter().find(|item| item["name"] == name);
    let ino = entry.unwrap()["ino"].as_u64().unwrap();
    [&[3][..], &ino.to_be_bytes(), &[1], &[0; 17]].concat()
}

fn has_item(block: &[u8], key: &[u8]) -> bool {
    &block[4..8] == b"ORri" && block.windows(key.len()).any(|bytes| bytes == key)
}

/// Corrupts every item block that has this file's inode, and returns the volume's bytes.
pub(super) fn corrupt_inode(volume: &Volume, name: &str) -> Vec<u8> {
    let key = inode_key(volume, name);
    for (blkno, block) in fs::read(volume.device()).unwrap().chunks(BLOCK).enumerate() {
        if has_item(block, &key) {
            overwrite(volume, blkno * BLOCK, &[0x5a; BLOCK]);
        }
    }
    fs::read(volume.device()).unwrap()
}

fn assert_bytes(volume: &Volume, expected: &[u8]) {
    assert!(fs::read(volume.device()).unwrap() == expected, "the device has other bytes");
}

#[test]
fn repair_writes_only_after_its_report_and_can_be_reverted() {
    let Some(volume) = filled() else { return };
    let (home, clean) = (home(&volume), fs::read(volume.device()).unwrap());
    assert!(outrider(&volume, &["repair", "--undo", "undo", "volume"], 0).contains("is clean"));
    assert!(!home.join("undo").exists());
    assert_bytes(&volume, &clean);

    let corrupt = corrupt_inode(&volume, &name(60));
    assert!(outrider(&volume, &["repair", "-n", "volume"], 4).contains(&name(60)));
    let full = File::options().write(true).open("/dev/full").unwrap();
    let printed = exits(command(&volume, &["repair", "volume"]).stdout(full), 8);
    assert!(printed.contains("cannot print the report"), "{printed}");
    refuses(&volume, &["repair", "--undo", "volume", "volume"], "exists already");
    refuses(&volume, &["repair", "--revert", "volume", "volume"], "undo file");
    outrider(&volume, &["repair", "-n", "--undo", "undo", "volume"], 16);
    assert_bytes(&volume, &corrupt);

    let report = outrider(&volume, &["repair", "--json", "--undo", "undo", "volume"], 1);
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!((&report["clean"], &report["may_lose_data"]), (&false.into(), &true.into()));
    let path = format!("/{}", name(60));
    let file = report["files"].as_array().unwrap().iter().find(|file| file["paths"][0] == *path);
    assert_eq!(file.unwrap()["outcome"], "moved");
    assert_eq!(home.join("undo").metadata().unwrap().mode() & 0o777, 0o600);
    volume.check();
    outrider(&volume, &["repair", "volume"], 0);
    outrider(&volume, &["repair", "--revert", "undo", "volume"], 0);
    assert_bytes(&volume, &corrupt);

    symlink(program(), home.join("fsck.outrider")).unwrap();
    for (flags, status) in [("-n", 4), ("-ny", 16), ("-fy", 1), ("-y", 0), ("-n", 0)] {
        let mut fsck = Command::new(home.join("fsck.outrider"));
        let printed = exits(fsck.env("TMPDIR", &home).arg(flags).arg(volume.device()), status);
        // A repair that costs files keeps an undo file, and names it.
        let undo = printed.split(' ').find(|word| word.ends_with(".undo"));
        assert_eq!(undo.is_some_and(|undo| Path::new(undo).exists()), status == 1, "{printed}");
    }
    volume.serve().stop();
    refuses(&volume, &["repair", "--revert", "undo", "volume"], "has changed");
}

/// Two loop devices are two paths to one disk, so no lock on one excludes the other's users.
#[test]
fn repair_needs_proof_that_servers_and_clients_are_gone() {
    let Some(volume) = Volume::make("64M") else { return };
    let path = || LoopDevice::with(&volume.device(), &["--direct-io=on"]);
    let Some((one, other)) = path().zip(path()) else { return };
    let start = |args: &[&str], ready| {
        let mut process = Process::start(&mut command(&volume, args));
        process.expect_line(ready);
        process
    };
    let at = volume.at("data");
    let mut server = start(&["server", "--slot", "0", one.name()], "listens at");
    let process = start(&["mount", "-f", "-o", "nowatchdog", one.name(), "data"], "is mounted at");
    let mount = Mount { process, at: at.clone() };
    fs::write(at.join("synced"), "synced").unwrap();
    File::open(at.join("synced")).unwrap().sync_all().unwrap();
    refuses(&volume, &["repair", "--fenced", "any", other.name()], "in use on this host");
    server.kill();
    refuses(&volume, &["repair", other.name()], "is mounted at");
    mount.kill();
    let printed = elsewhere(&volume, &["repair", other.name()]);
    let (_, id) = printed.trim_end().split_once("confirm with --fenced ").unwrap();
    let printed = elsewhere(&volume, &["repair", "--fenced", id, other.name()]);
    assert!(printed.contains("has not left the volume"), "{printed}");

    let write = |offset, bytes: &[u8]| {
        let device = File::options().write(true).open(&other.0).unwrap();
        device.write_all_at(bytes, offset).and_then(|()| device.sync_all()).unwrap();
    };
    // The crash was on this host.
    write(16 * BLOCK as u64, &[0x5a; BLOCK]);
    outrider(&volume, &["repair", other.name()], 1);
    // Now nothing tells where the servers ran.
    write(0, &vec![0; 1 << 20]);
    write(0, b"XFSB");
    refuses(&volume, &["repair", other.name()], "--force");
    refuses(&volume, &["repair", "--force", other.name()], "confirm with --fenced any");
    outrider(&volume, &["repair", "--force", "--fenced", "any", other.name()], 1);
    let mut server = volume.serve();
    let (mount, at) = volume.mount("data");
    assert_eq!(fs::read(at.join("synced")).unwrap(), b"synced");
    refuses(&volume, &["repair", "--fenced", "any", "volume"], "is in use");
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn salvage_reads_a_read_only_device_and_reports_what_it_lacks() {
    let Some(volume) = filled() else { return };
    corrupt_inode(&volume, &name(60));
    overwrite(&volume, 16 * BLOCK, &[0x5a; BLOCK]);
    let before = fs::read(volume.device()).unwrap();
    let Some(device) = LoopDevice::with(&volume.device(), &["--read-only"]) else { return };
    let (at, report) = (volume.at("mnt"), home(&volume).join("report"));
    let mut salvage = command(&volume, &["salvage", "-f", device.name(), "mnt"]);
    let process = Process::start(salvage.stdout(File::create(&report).unwrap()));
    let mut mount = Mount { process, at: at.clone() };
    mount.process.expect_line("is mounted at");
    let (lost, report) = (lost(&at), fs::read_to_string(report).unwrap());
    assert!(lost.contains(&name(60)) && lost.len() <= 20, "{lost:?}");
    assert!(lost.iter().all(|name| report.contains(&format!("/{name} "))), "{lost:?}: {report}");
    let found = at.join("lost+found");
    assert_eq!(found.metadata().unwrap().mode() & 0o777, 0o700);
    let is_moved = |file: fs::DirEntry| file.file_name().to_str().unwrap().ends_with("-file 60");
    assert!(fs::read_dir(found).unwrap().map(Result::unwrap).any(is_moved));
    assert!(fs::write(at.join("new"), "").is_err());
    mount.stop();
    assert_bytes(&volume, &before);
}

/// Unmounts whatever the page's commands have left mounted.
struct Mounts([PathBuf; 2]);

impl Drop for Mounts {
    fn drop(&mut self) {
        for at in &self.0 {
            let _ = Command::new(program()).args(["umount", "-f"]).arg(at).output();
        }
    }
}

/// Runs the commands of a section of the page, and asserts their exit codes. `systemctl` is left to
/// the caller.
fn follow(volume: &Volume, heading: &str, statuses: &[i32]) {
    let (_, section) = PAGE.split_once(&format!("\n## {heading}\n")).unwrap();
    let (language, block) = section.split("```").nth(1).unwrap().split_once('\n').unwrap();
    let mut block = block.replace("\\\n", "");
    if language == "console" {
        // `manual.py` compares the output.
        let commands = block.lines().filter_map(|line| line.strip_prefix("# "));
        block = commands.collect::<Vec<_>>().join("\n");
    }
    for (theirs, ours) in
        [("/dev/sdb", "volume"), ("/data", "data"), ("/mnt", "mnt"), ("/root/", ""), ("/srv/", "")]
    {
        block =
            block.replace(&format!(" {theirs}"), &format!(" {}/{ours}", home(volume).display()));
    }
    let lines: Vec<&str> = block.lines().filter(|line| !line.starts_with("systemctl")).collect();
    assert_eq!(lines.len(), statuses.len(), "{lines:?}");
    for (line, status) in lines.into_iter().zip(statuses) {
        let line = format!("outrider() {{ \"$0\" \"$@\"; }}; {line}");
        exits(Command::new("sh").arg("-c").arg(line).arg(program()), *status);
    }
}

#[test]
fn recovery_page_leads_from_eio_to_a_complete_volume() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = filled() else { return };
    let (home, data) = (home(&volume), volume.at("data"));
    let _mounts = Mounts([data.clone(), volume.at("mnt")]);
    outrider(&volume, &["mount", "-o", "snapshot", "volume", "mnt"], 0);
    exits(Command::new("tar").args(["-C", "mnt", "-cf", "backup.tar", "."]).current_dir(&home), 0);
    outrider(&volume, &["umount", "mnt"], 0);
    corrupt_inode(&volume, &name(60));

    let mut server = volume.serve();
    outrider(&volume, &["mount", "volume", "data"], 0);
    let error = fs::read(data.join(name(60))).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
    // `status --brief` exits with 1 for a degraded volume.
    follow(&volume, "Find the cause", &[1, 4]);
    follow(&volume, "Stop the volume", &[0]);
    server.stop();
    let corrupt = fs::read(volume.device()).unwrap();
    follow(&volume, "Copy out what is intact", &[0, 0, 0]);
    assert_bytes(&volume, &corrupt);
    follow(&volume, "Repair", &[4, 1, 0]);
    follow(&volume, "Revert a repair", &[0]);
    assert_bytes(&volume, &corrupt);
    ["sdb.undo", "sdb.lost"].iter().for_each(|name| fs::remove_file(home.join(name)).unwrap());
    follow(&volume, "Repair", &[4, 1, 0]);
    let mut server = volume.serve();
    follow(&volume, "Restore what was lost", &[0, 0, 0]);
    assert_eq!(lost(&data), [""; 0]);
    fs::remove_dir_all(data.join("lost+found")).unwrap();
    outrider(&volume, &["umount", "data"], 0);
    server.stop();
    volume.check();
}
