//! Bad metadata blocks as an operator sees them: in logs, `status`, metrics and `scrub`, and the
//! use of the spare super block.
//!
//! Needs root and /dev/fuse.

use crate::process::{program, until, unused_port};
use crate::volume::Volume;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

const BLOCK: u64 = 4096;
const BLOCKS: u64 = 16384;
const NOISE: [u8; BLOCK as usize] = [0x5a; BLOCK as usize];

/// The exit code of a command on the device, and its standard output followed by standard error.
fn run(volume: &Volume, args: &[&str]) -> (i32, String) {
    let output = Command::new(program()).args(args).arg(volume.device()).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

/// Asserts a command's exit code, and that it prints each of `words` once.
#[track_caller]
fn expect(volume: &Volume, args: &[&str], status: i32, words: &[&str]) {
    let (ended, text) = run(volume, args);
    assert_eq!(ended, status, "{args:?}: {text}");
    for word in words {
        assert_eq!(text.matches(word).count(), 1, "{args:?}: {word:?} in {text}");
    }
    assert!(!text.contains("mkfs"), "{args:?}: {text}");
}

fn json(volume: &Volume, command: &str) -> Value {
    let (_, text) = run(volume, &[command, "--json"]);
    serde_json::Deserializer::from_str(&text).into_iter().next().unwrap().unwrap()
}

fn metric(volume: &Volume, begins: &str) -> u64 {
    let (_, text) = run(volume, &["metrics"]);
    let line = text.lines().find(|line| line.starts_with(begins)).unwrap();
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

fn make(options: &[&str]) -> Option<Volume> {
    let volume = Volume::empty()?;
    let voter = format!("0,127.0.0.1,{}", unused_port());
    let args = [&["mkfs", "-s", "64M", "-L", "data", "-Q", &voter], options].concat();
    assert_eq!(run(&volume, &args).0, 0);
    Some(volume)
}

fn open(volume: &Volume) -> File {
    File::options().read(true).write(true).open(volume.device()).unwrap()
}

fn overwrite(volume: &Volume, blkno: u64, bytes: &[u8]) {
    open(volume).write_all_at(bytes, blkno * BLOCK).unwrap();
}

/// Corrupts the middle item block of the largest run, and returns its address.
fn corrupt_items(volume: &Volume) -> u64 {
    let all = json(volume, "print");
    let size = |run: &&Value| run["item_blocks"].as_u64().unwrap();
    let run = all["manifest"].as_array().unwrap().iter().max_by_key(size).unwrap();
    let blkno = run["blkno"].as_u64().unwrap() + size(&run) / 2;
    overwrite(volume, blkno, &NOISE);
    blkno
}

fn await_healed(volume: &Volume, blocks: u64) {
    until("the blocks are healed", || {
        let status = json(volume, "status");
        let is_healed = status["leader"]["bad_blocks"]["healed"] == blocks;
        (is_healed && status["state"] == "healthy").then_some(())
    });
}

#[test]
fn files_in_a_corrupt_item_block_stay_readable() {
    let Some(volume) = make(&[]) else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("m");
    let names = || (0..200).map(|number| format!("file{number}"));
    names().for_each(|name| fs::write(at.join(&name), &name).unwrap());
    mount.stop();
    // With a server, a compaction could replace the run before it is corrupted.
    server.stop();
    corrupt_items(&volume);
    expect(&volume, &["check"], 4, &["heals by itself"]);
    let mut server = volume.serve();
    let (mount, at) = volume.mount("m");
    names().for_each(|name| assert_eq!(fs::read_to_string(at.join(&name)).unwrap(), name));
    // The reads may have led to the healing already.
    assert!(run(&volume, &["scrub"]).0 <= 1);
    until("the volume is clean", || (run(&volume, &["scrub"]).0 == 0).then_some(()));
    until("status is healthy", || (json(&volume, "status")["state"] == "healthy").then_some(()));
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn scrub_has_bad_blocks_healed_in_use() {
    let Some(volume) = make(&[]) else { return };
    let mut server = volume.serve();
    expect(&volume, &["status"], 0, &["Last scrub: none"]);
    let blkno = corrupt_items(&volume);
    let (block, rate) = (format!("block {blkno}"), ["scrub", "--rate", "8M"]);
    expect(&volume, &rate, 1, &[&block, "the leader is rewriting"]);
    server.expect_line(&format!("{block} (item block of run 1) is corrupt"));
    await_healed(&volume, 1);
    // The leader finds a bad super block by itself.
    overwrite(&volume, 16, &NOISE);
    server.expect_line("block 16 (super block) is corrupt");
    await_healed(&volume, 2);
    assert_eq!(metric(&volume, "outrider_bad_blocks_healed_total"), 2);
    expect(&volume, &["scrub", "--min-age", "1"], 0, &["skipped"]);
    expect(&volume, &["status"], 0, &["ago, 0 errors to repair"]);
    let scrub = json(&volume, "scrub");
    assert!(scrub["clean"] == true && scrub["reported"] == true, "{scrub}");
    server.stop();
    volume.check();
}

#[test]
fn lost_block_degrades_the_volume() {
    let Some(volume) = make(&["--no-redundancy"]) else { return };
    let mut server = volume.serve();
    let block = format!("block {}", corrupt_items(&volume));
    expect(&volume, &["scrub"], 4, &[&block, "run outrider repair"]);
    expect(&volume, &["status", "--brief"], 1, &[&block, "EIO", "outrider repair"]);
    assert_eq!(metric(&volume, "outrider_bad_blocks{state=\"lost\""), 1);
    assert_eq!(metric(&volume, "outrider_scrub_errors"), 1);
    let listed = &json(&volume, "status")["leader"]["bad_blocks"]["listed"][0];
    assert!(listed["kind"] == "items" && listed["recoverable"] == false, "{listed}");
    server.stop();
}

#[test]
fn status_names_the_node_that_keeps_servers_from_serving() {
    let Some(volume) = make(&["--no-redundancy"]) else { return };
    let node = json(&volume, "print")["roots"][0]["trees"]["free_by_block"]["blkno"].as_u64();
    overwrite(&volume, node.unwrap(), &NOISE);
    let block = format!("down: block {}", node.unwrap());
    expect(&volume, &["status", "--brief"], 2, &[&block, "outrider repair"]);
}

#[test]
fn readers_use_the_spare_and_writers_name_repair() {
    for (bytes, size) in [(NOISE, BLOCKS), ([0; BLOCK as usize], BLOCKS + 777)] {
        let Some(volume) = make(&[]) else { return };
        open(&volume).set_len(size * BLOCK).unwrap();
        overwrite(&volume, 16, &bytes);
        for (command, status) in [("print", 0), ("probe", 0), ("status", 3), ("check", 4)] {
            expect(&volume, &[command], status, &["using the spare"]);
        }
        expect(&volume, &["check", "-a"], 4, &["E-SUPER", "run outrider repair"]);
        expect(&volume, &["probe", "--udev"], 0, &["ID_FS_LABEL=data"]);
        for args in [&["server", "--slot", "0"][..], &["tune", "-L", "x"]] {
            expect(&volume, args, 1, &["run outrider repair"]);
        }
        expect(&volume, &["mkfs"], 1, &["Outrider volume; outrider repair -n", "-f overwrites"]);
        // A new volume leaves no old spare to be found.
        assert_eq!(run(&volume, &["mkfs", "-f"]).0, 0);
        let mut old = NOISE;
        open(&volume).read_exact_at(&mut old, (BLOCKS - 1) * BLOCK).unwrap();
        assert!(size == BLOCKS || old == [0; BLOCK as usize]);
    }
}

#[test]
fn wiped_or_reformatted_device_is_not_claimed() {
    let Some(volume) = make(&[]) else { return };
    let is_claimed = || !run(&volume, &["probe", "--udev"]).1.is_empty();
    overwrite(&volume, 0, &vec![0; 1 << 20]);
    assert!(!is_claimed());
    expect(&volume, &["probe"], 1, &["run outrider repair"]);
    expect(&volume, &["mkfs"], 1, &["Outrider volume; outrider repair -n", "-f overwrites"]);
    // The second ring of roots is left.
    let (mount, at) = volume.mount_with("saved", "snapshot");
    assert_eq!(fs::read_dir(at).unwrap().count(), 0);
    mount.stop();
    overwrite(&volume, 0, b"XFSB");
    assert!(!is_claimed());
    expect(&volume, &["print"], 1, &["holds an XFS file system", "outrider repair -n"]);
}

#[test]
fn remains_without_any_super_block_are_recognized() {
    let Some(volume) = make(&[]) else { return };
    for blkno in [0, 16, BLOCKS - 1] {
        overwrite(&volume, blkno, &[0; BLOCK as usize]);
    }
    expect(&volume, &["check"], 8, &["the remains of an Outrider volume"]);
    expect(&volume, &["mkfs"], 1, &["-f overwrites it"]);
}
