//! The search for the spare super block on an enlarged device whose first MiB is lost.
//!
//! Needs root and /dev/fuse.

use crate::faulty_device::{Fault, FaultyDevice, Request};
use crate::loop_device::LoopDevice;
use crate::process::{program, unused_port};
use crate::volume::{Mount, Volume};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
/// A size that no guess finds.
const ODD: u64 = 70 * MIB + 3 * BLOCK;

/// Asserts a command's exit code and that it prints `words`, and returns all that it printed.
#[track_caller]
fn expect(args: &[&str], device: &Path, status: i32, words: &str) -> String {
    let output = Command::new(program()).args(args).arg(device).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(status) && text.contains(words), "{args:?}: {text}");
    text
}

fn open(volume: &Volume) -> File {
    File::options().read(true).write(true).open(volume.device()).unwrap()
}

fn make(volume: &Volume, bytes: u64, options: &[&str]) {
    let (size, voter) = (bytes.to_string(), format!("0,127.0.0.1,{}", unused_port()));
    expect(&[&["mkfs", "-s", &size, "-Q", &voter], options].concat(), &volume.device(), 0, "");
}

fn mounted(volume: &Volume, work: impl FnOnce(&Path)) {
    let mut server = volume.serve();
    let (mount, at) = volume.mount("m");
    work(&at);
    mount.stop();
    server.stop();
}

fn enlarge_and_wipe(volume: &Volume) {
    open(volume).set_len(160 * MIB).unwrap();
    open(volume).write_all_at(&vec![0; MIB as usize], 0).unwrap();
}

fn read_spare(volume: &Volume, bytes: u64) -> Vec<u8> {
    let mut spare = vec![0; BLOCK as usize];
    open(volume).read_exact_at(&mut spare, bytes - BLOCK).unwrap();
    spare
}

/// Repairs the volume, and asserts its size and the contents of its file.
fn assert_repairable(volume: &Volume, bytes: u64, data: &[u8]) {
    expect(&["repair"], &volume.device(), 1, "is repaired");
    expect(&["probe"], &volume.device(), 0, "volume");
    expect(&["print", "--json"], &volume.device(), 0, &format!("\"blocks\": {},", bytes / BLOCK));
    mounted(volume, |at| assert!(fs::read(at.join("file")).unwrap() == data));
    volume.check();
}

#[test]
fn volume_is_found_salvaged_and_repaired() {
    for (bytes, options) in [(96 * MIB, &[][..]), (ODD, &[]), (96 * MIB, &["--no-redundancy"])] {
        let Some(volume) = Volume::empty() else { return };
        make(&volume, bytes, options);
        mounted(&volume, |at| fs::write(at.join("file"), "data").unwrap());
        enlarge_and_wipe(&volume);
        let told = expect(&["check"], &volume.device(), 8, "outrider repair -n searches");
        assert!(told.find("repair -n") < told.find("mkfs"), "{told}");
        if bytes != ODD {
            expect(&["mkfs"], &volume.device(), 1, "outrider repair -n");
        }

        let device = FaultyDevice::over(&volume.device(), &Fault::Outage(150..170));
        expect(&["repair", "-n"], &device.path(), 4, &format!("({bytes} bytes)"));
        let is_beyond = |it: &Request| *it == Request::Read(150 * 256..151 * 256);
        let is_guessed = bytes != ODD && options.is_empty();
        assert_eq!(device.requests().iter().any(is_beyond), !is_guessed);

        let (at, mut salvage) = (volume.at("saved"), Command::new(program()));
        salvage.args(["salvage", "-f"]).arg(volume.device()).arg(&at);
        salvage.stdout(Stdio::null());
        let mount = Mount::start(&mut salvage, &at);
        assert_eq!(fs::read(mount.at.join("file")).unwrap(), b"data");
        mount.stop();
        assert_repairable(&volume, bytes, b"data");
    }
}

#[test]
fn image_in_a_file_is_not_taken_for_the_volume() {
    let (Some(volume), Some(inner)) = (Volume::empty(), Volume::make("64M")) else { return };
    let image = fs::read(inner.device()).unwrap();
    make(&volume, 128 * MIB + BLOCK, &[]);
    mounted(&volume, |at| fs::write(at.join("file"), &image).unwrap());
    enlarge_and_wipe(&volume);
    let spare = read_spare(&volume, 128 * MIB + BLOCK);
    open(&volume).write_all_at(&[0; BLOCK as usize], 128 * MIB).unwrap();
    expect(&["repair"], &volume.device(), 8, "found no super block");
    open(&volume).write_all_at(&spare, 128 * MIB).unwrap();
    assert_repairable(&volume, 128 * MIB + BLOCK, &image);
}

#[test]
fn old_spare_of_a_grown_volume_is_not_taken() {
    for options in [&[][..], &["--no-redundancy"]] {
        let Some(volume) = Volume::empty() else { return };
        make(&volume, 64 * MIB, options);
        let old = read_spare(&volume, 64 * MIB);
        open(&volume).set_len(ODD).unwrap();
        mounted(&volume, |at| {
            expect(&["resize"], &volume.device(), 0, "");
            fs::write(at.join("file"), "data").unwrap();
        });
        enlarge_and_wipe(&volume);
        let new = read_spare(&volume, ODD);
        open(&volume).write_all_at(&old, 64 * MIB - BLOCK).unwrap();
        open(&volume).write_all_at(&[0; BLOCK as usize], ODD - BLOCK).unwrap();
        expect(&["repair"], &volume.device(), 8, "has grown since");
        open(&volume).write_all_at(&new, ODD - BLOCK).unwrap();
        assert_repairable(&volume, ODD, b"data");
    }
}

#[test]
fn grown_volume_that_was_discarded_needs_no_force() {
    for options in [&[][..], &["--no-redundancy"]] {
        let Some(volume) = Volume::empty() else { return };
        make(&volume, 64 * MIB, options);
        open(&volume).set_len(ODD).unwrap();
        mounted(&volume, |_| drop(expect(&["resize"], &volume.device(), 0, "")));
        enlarge_and_wipe(&volume);
        expect(&["mkfs"], &volume.device(), 1, "outrider repair -n");
        open(&volume).write_all_at(&[0; BLOCK as usize], ODD - BLOCK).unwrap();
        expect(&["mkfs"], &volume.device(), 0, "160 MiB");
        assert!(read_spare(&volume, 64 * MIB) == [0; BLOCK as usize]);
    }
}

#[test]
fn earlier_volume_is_not_taken() {
    // The earlier volume is smaller, larger, or fills the enlarged device.
    for earlier in [64 * MIB, 128 * MIB, 160 * MIB] {
        let Some(volume) = Volume::empty() else { return };
        make(&volume, earlier, &["-L", "earlier"]);
        // Its spare, and its mirror ring.
        let (mut tail, at) = (vec![0; 65 * BLOCK as usize], earlier - 65 * BLOCK);
        open(&volume).read_exact_at(&mut tail, at).unwrap();
        make(&volume, ODD, &["-f", "-L", "current"]);
        enlarge_and_wipe(&volume);
        open(&volume).write_all_at(&tail, at).unwrap();
        let told = expect(&["repair"], &volume.device(), 8, "--sizelimit");
        assert!(told.contains("\"earlier\"") && told.contains(&format!("({ODD} bytes)")), "{told}");
        if let Some(part) = LoopDevice::with(&volume.device(), &["--sizelimit", &ODD.to_string()]) {
            expect(&["repair", "-n"], &part.0, 4, "");
        }
        if earlier < 160 * MIB {
            open(&volume).write_all_at(&[0; BLOCK as usize], ODD - BLOCK).unwrap();
            expect(&["repair"], &volume.device(), 8, "is not of that volume");
        }
    }
}

#[test]
fn unreadable_start_is_searched_past() {
    let Some(volume) = Volume::make("64M") else { return };
    open(&volume).set_len(160 * MIB).unwrap();
    let bad = Fault::Unreadable([16].into_iter().chain(32..39).chain(64..66).collect());
    let device = FaultyDevice::over(&volume.device(), &bad);
    expect(&["check"], &device.path(), 8, "outrider repair -n searches");
    expect(&["repair", "-n"], &device.path(), 4, "(67108864 bytes)");
}

#[test]
fn forced_mkfs_erases_the_spare_that_it_finds() {
    let Some(volume) = Volume::make("64M") else { return };
    enlarge_and_wipe(&volume);
    expect(&["mkfs", "-f"], &volume.device(), 0, "160 MiB");
    assert!(read_spare(&volume, 64 * MIB) == [0; BLOCK as usize]);
}

#[test]
fn volume_that_grew_in_a_lost_term_keeps_its_size_on_a_larger_device() {
    let Some(volume) = Volume::empty() else { return };
    make(&volume, 64 * MIB, &["--no-redundancy"]);
    mounted(&volume, |_| ());
    let ring = || (64..128).map(|blkno| (blkno, read_spare(&volume, (blkno + 1) * BLOCK)));
    let older: Vec<_> = ring().collect();
    open(&volume).set_len(ODD).unwrap();
    mounted(&volume, |at| {
        expect(&["resize"], &volume.device(), 0, "");
        fs::write(at.join("file"), "data").unwrap();
    });
    let spare = read_spare(&volume, ODD);
    let roots = ring().filter(|block| !older.contains(block)).map(|(blkno, _)| blkno);
    for blkno in roots.chain([32, ODD / BLOCK - 1]) {
        open(&volume).write_all_at(&[0; BLOCK as usize], blkno * BLOCK).unwrap();
    }
    open(&volume).set_len(160 * MIB).unwrap();
    expect(&["repair"], &volume.device(), 8, "its size is lost");
    open(&volume).write_all_at(&spare, ODD - BLOCK).unwrap();
    expect(&["repair", "-n"], &volume.device(), 4, "the servers are now slot 0 at 127.0.0.1:");
    assert_repairable(&volume, ODD, b"data");
}
