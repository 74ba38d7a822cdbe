//! Clones of files: the command, copies that clone, and clones together with other features.
//!
//! Needs root and /dev/fuse. Exports and rejoins have their cases with their other tests.

use crate::checksums::{Site, corrupt, locate};
use crate::cli::closed::close;
use crate::cli::json::compare;
use crate::cli::offline_data::{assert_fails, sh};
use crate::needs::Need;
use crate::process::{Process, build, until};
use crate::volume::{Mount, Volume};
use outrider_api::{self as api, ByteRange, Errno, Error};
use rustix::fs::copy_file_range;
use serde_json::json;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
/// The program, run by an ordinary user.
pub(crate) const AS_USER: &str = "setpriv --reuid 9 --regid 9 --clear-groups /proc/self/fd/3 3<$O";

/// A volume with clones, whose file `a` is a copy of `good`.
fn site() -> Option<Site> {
    Site::new(&["-O", "clones"]).inspect(|site| _ = site.sh("cp good one/a"))
}

/// Whether two files have the same block at an offset.
pub(crate) fn shares(site: &Site, [one, other]: [&str; 2], at: u64) -> bool {
    locate(&site.volume, one, at) == locate(&site.volume, other, at)
}

/// Waits until `outrider df` shows that clones save this much.
pub(crate) fn await_saved(volume: &Volume, path: &str, bytes: u64) {
    until(&format!("{bytes} bytes are saved"), || {
        (compare(&["df"], &volume.dir().join(path), &[])["bytes_saved"] == bytes).then_some(())
    });
}

/// Takes all free space for the file `one/filler`. A little space can come back a second or two
/// later, so this goes on until a pause has brought none.
pub(crate) fn fill(volume: &Volume) {
    const PAUSE: Duration = Duration::from_secs(3);
    let take_space = || {
        let script = "for size in 16M 1M 64K 4K; do sync one two
            while fallocate -o $(stat -c %s one/filler) -l $size one/filler; do :; done; done
            for at in two one one; do sync one two; dd if=/dev/zero bs=4K >>$at/filler || :; done
            stat -c %s one/filler";
        sh(volume.dir(), script)
    };

    sh(volume.dir(), ": >one/filler");
    let mut size = take_space();
    until("the volume stays full", || {
        std::thread::sleep(PAUSE);
        let before = std::mem::replace(&mut size, take_space());
        (size == before).then_some(())
    });
}

#[test]
fn command_clones_once_the_feature_is_enabled_and_explains_its_failures() {
    let Some(site) = Site::new(&[]) else { return };
    site.sh("cp good one/a; chmod 4775 one/a; cp one/a one/copy; mkdir -m 777 one/dir; : >one/0");
    site.sh("$O counters one | grep 'clone:* *0$'");
    site.fails("$O clone one/a one/b", "outrider enable clones");
    site.sh("$O enable clones one; umask 27; $O clone two/a two/b; cmp good one/b");
    assert_eq!(site.sh("$O clone one/0 one/00; stat -c %a one/b; wc -c <two/00"), "750\n0\n");
    ["one", "volume"].into_iter().for_each(|path| await_saved(&site.volume, path, 2 * MIB));
    site.sh("$O df one | grep 'saved by clones'; $O metrics one | grep 'saved_bytes.* 2097152'");
    for (arguments, message) in [
        ("one/a one/copy", "exists already"),
        ("one/a one/dir", "exists already"),
        ("-R one/a one/dir", "specify one/dir/a"),
        ("-r one/a one/none/", "No such file"),
        ("--replace one/a one/copy/", "Not a directory"),
        ("one/dir one/c", "not a regular file"),
        ("one/none one/c", "No such file"),
        ("one/a one/none/c", "No such file"),
        ("one/a two/c", "not in one mount"),
        ("good one/c", "not in one mount"),
        ("one/a c", "not in one mount"),
    ] {
        site.fails(&format!("$O clone {arguments}"), message);
    }
    site.fails(&format!("{AS_USER} clone one/b one/dir/c"), "Permission denied");
    site.fails(&format!("{AS_USER} clone one/a one/c"), "Permission denied");
    site.sh("$O clone one/0 one/dir/; cd one/dir; $O clone ../00 .; rm 0 00");
    let (sub, _) = site.volume.mount_with("sub", "subdir=dir");
    site.sh(&format!("{AS_USER} clone one/a one/dir/c; cd sub; $O clone c d; cmp ../good d"));
    assert!(shares(&site, ["one/a", "one/dir/d"], MIB));
    sub.stop();
    assert_eq!(site.sh("echo $(ls two); rm -r one/*; sync one"), "0 00 a b copy dir\n");
    await_saved(&site.volume, "volume", 0);
    site.finish();
}

#[test]
fn calls_refuse_bad_arguments_and_leave_no_stale_data() {
    let Some(site) = site() else { return };
    let volume = api::Volume::open(site.path("one")).unwrap();
    let source = volume.ino_at(site.path("one/a")).unwrap();
    let target = File::create(site.path("one/b")).unwrap();
    let clone = |at, len, to| volume.clone_range(source, ByteRange { at, len }, &target, to);
    for (at, len, to) in [(1, BLOCK, 0), (0, BLOCK, 1), (0, 9, 0), (BLOCK, u64::MAX, 0)] {
        assert_eq!(clone(at, len, to), Err(Error::Invalid), "{at} {len} {to}");
    }
    assert_eq!([clone(2 * MIB, MIB, 0), clone(MIB, 2 * MIB, 2 * MIB)], [Ok(0), Ok(MIB)]);
    assert_eq!(target.metadata().unwrap().len(), 3 * MIB);
    let into = |name| volume.clone_whole(source, File::open(site.path(name)).unwrap());
    assert_eq!(["one/b", "one"].map(into), [Errno::BADF, Errno::ISDIR].map(|it| Err(it.into())));
    assert_eq!(volume.clone_whole(source, &target), Err(Errno::RANGE.into()));
    assert!(volume.clone_whole(api::ROOT, &target).is_err());
    assert!(volume.clone_whole(api::Ino(u64::MAX), &target).is_err());
    drop((target, volume));
    // This mount has cached blocks that the other overwrites, and keeps the target's lock.
    site.sh("mkdir two/far; cp good two/far/c; : >one/b; cmp good one/far/c; echo 1 1<>two/far/c");
    site.sh("cp one/far/c one/b; cmp one/b two/far/c");
    site.finish();
}

#[test]
fn cp_clones_large_files_unless_they_are_reserved_or_the_mount_forbids_it() {
    let Some(site) = site() else { return };
    let (plain, _) = site.volume.mount_with("plain", "noclone");
    site.sh("head -c 1000K good >one/small; head -c 2000001 good >one/odd
        fallocate -l 2M one/reserved; cat good 1<>one/reserved
        cp good one/sparse; dd if=good of=one/sparse bs=128K count=1 seek=40
        truncate -s 7M one/sparse");
    for (name, at, is_cloned) in [
        ("plain/a", 0, false),
        ("one/small", 0, false),
        ("one/reserved", 0, false),
        ("one/odd", 2_000_000, true),
    ] {
        let copy = format!("{name}.copy");
        site.sh(&format!("cp {name} {copy}; cmp {name} {copy}"));
        assert_eq!([0, at].map(|at| shares(&site, [name, &copy], at)), [is_cloned; 2], "{name}");
    }
    plain.stop();
    // Only some versions of cp make these calls for a sparse file.
    let (sparse, parts) =
        (File::open(site.path("one/sparse")), File::create(site.path("one/parts")));
    let files = [sparse.unwrap(), parts.unwrap()];
    for (at, len) in [(0, 3 << 20), (5 * MIB, 128 << 10), (6 * MIB, 1 << 20)] {
        let [from, to] = &mut [at; 2];
        assert_eq!(copy_file_range(&files[0], Some(from), &files[1], Some(to), len), Ok(len));
    }
    drop(files);
    site.sh("cmp one/sparse two/parts; [ $(stat -c %b two/parts) = 4352 ]");
    assert!([0, 5 * MIB].into_iter().all(|at| shares(&site, ["one/sparse", "one/parts"], at)));
    site.sh("for at in . one; do cp one/a $at/b; printf new | dd of=$at/b seek=9 conv=notrunc
        fallocate -p -o 99999 -l 200000 $at/b; truncate -s 1500001 $at/b; echo end >>$at/b
        truncate -s 2M $at/b; done; cmp b one/b; cmp b two/b; cmp good two/a");
    site.finish();
}

#[test]
fn clone_of_a_file_that_is_being_written_is_one_instant() {
    const PIECES: u64 = 1100;
    let Some(site) = site() else { return };
    let (file, ends) = (File::create(site.path("one/busy")).unwrap(), AtomicBool::new(false));
    // With its holes, the file takes several steps.
    let put = |nth, round: u64| file.write_all_at(&round.to_le_bytes(), 2 * BLOCK * nth).unwrap();
    (0..=PIECES).for_each(|nth| put(nth, 0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (1..).take_while(|_| !ends.load(SeqCst)) {
                [0, PIECES].into_iter().for_each(|nth| put(nth, round));
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        });
        site.sh("$O clone one/busy one/near; $O clone two/busy two/far");
        ends.store(true, SeqCst);
    });
    drop(file);
    for data in ["two/near", "one/far"].map(|name| fs::read(site.path(name)).unwrap()) {
        let [first, last] =
            [data.first_chunk(), data.last_chunk()].map(|it| u64::from_le_bytes(*it.unwrap()));
        assert!([last, last + 1].contains(&first), "{first} and {last}");
    }
    site.finish();
}

#[test]
fn copy_that_begins_within_a_block_clones_the_units_that_it_covers() {
    let Some(site) = site() else { return };
    for unit in ["4K", "64K"] {
        site.sh(&format!(
            "$O checksums add --unit {unit} one/a; touch one/b
            $O checksums add --unit {unit} one/b"
        ));
        let source = File::open(site.path("one/a")).unwrap();
        let target = File::options().write(true).open(site.path("one/b")).unwrap();
        let (mut from, mut to) = (0, 0);
        for len in [3584, MIB as usize, 1 << 30] {
            copy_file_range(&source, Some(&mut from), &target, Some(&mut to), len).unwrap();
        }
        assert!(shares(&site, ["one/a", "one/b"], 1 << 16));
        assert_eq!(shares(&site, ["one/a", "one/b"], 4096), unit == "4K");
        site.sh("cmp good two/b; rm one/b");
    }
    site.finish();
}

#[test]
fn clone_of_a_mapping_that_is_being_written_is_one_instant() {
    let Some(site) = Need::Python.is_met().then(site).flatten() else { return };
    site.sh(r#"head -c 1M /dev/zero >one/mapped; python3 -c 'import mmap, os, subprocess
words, count = memoryview(mmap.mmap(os.open("one/mapped", os.O_RDWR), 0)).cast("Q"), 0
for name in map("one/{}".format, range(20)):
    command = subprocess.Popen("$O clone one/mapped " + name, shell=True)
    while command.poll() is None:
        count += 1
        for at in range(0, len(words), 4096):
            words[at] = count
    found = list(memoryview(open(name, "rb").read()).cast("Q")[::4096])
    assert found == sorted(found, reverse=True) and found[0] - found[-1] <= 1, found
'"#);
    site.finish();
}

#[test]
fn mappings_are_coherent_with_clones_and_learn_of_a_full_volume_at_msync() {
    let Some(site) = Need::Python.is_met().then(site).flatten() else { return };
    let python = |script: &str| {
        site.sh(&format!(
            "python3 -c 'import mmap, os\n\
             a, b = (os.open(\"one/\" + name, os.O_RDWR) for name in \"ab\")\n\
             source, target = mmap.mmap(a, 0), mmap.mmap(b, 0)\n{script}'"
        ))
    };
    site.sh("head -c 2M /dev/zero >one/b");
    python(
        r#"source[:3], target[5000], target[-1] = b"one", 1, 2
assert os.system("$O clone one/a one/c") == 0
source[:3] = b"two"
assert os.copy_file_range(a, b, 1500001) == 1500001
assert target[:] == source[:1500001] + bytes(len(target) - 1500002) + bytes([2])
source[:3] = b"six"
source.flush()"#,
    );
    assert_eq!(site.sh("head -qc 3 two/a two/b two/c; cp two/b b"), "sixtwoone");
    assert!(shares(&site, ["one/a", "one/b"], MIB));
    fill(&site.volume);
    let said = python("target[1 << 20] ^= 1\ntry: target.flush()\nexcept OSError as it: print(it)");
    assert!(said.contains("No space"), "{said}");
    site.fails("dd if=good of=one/b bs=1M seek=1 conv=notrunc status=none", "No space");
    site.sh("cmp b two/b; rm one/a one/c one/b one/filler; sync one");
    await_saved(&site.volume, "volume", 0);
    site.finish();
}

#[test]
fn clones_have_the_checksums_of_their_source() {
    let Some(site) = site() else { return };
    site.sh("mkdir one/large; $O checksums add --unit 64K one/large; cp good one/large/a");
    site.sh("cp one/a one/b; $O clone one/a one/large/b; $O clone one/large/a one/c");
    for (name, unit) in [("two/b", BLOCK), ("two/large/b", BLOCK), ("two/c", 16 * BLOCK)] {
        assert_eq!(site.show(name), json!(["on", unit, 0]), "{name}");
    }
    corrupt(&site.volume, "one/a", MIB + BLOCK, |block| block[9] ^= 1);
    // The corrupt neighbour of a write must stay detectable.
    site.sh("dd if=good of=two/b bs=4K seek=256 count=1 conv=notrunc");
    for name in ["a", "b", "large/b"] {
        site.fails(&format!("cat two/{name} >/dev/null"), "Input/output error");
    }
    site.finish();
}

#[test]
fn archiver_releases_and_stages_clones_separately() {
    build("outrider-archive");
    let Some(site) = site() else { return };
    site.sh("$O clone one/a one/b; $O clone one/a one/c; mkdir store");
    let version = compare(&["seal"], &site.path("one/c"), &[])["data_version"].take();
    site.sh(&format!("$O release -V {version} -o 1M two/c"));
    await_saved(&site.volume, "volume", 3 * MIB);
    site.fails("$O clone one/c one/d", "one/c to one/d: the source has offline data");
    site.fails("$O clone -r one/c one/d", "one/c: the source has offline data");
    site.sh(&format!("tail -c 1M good | $O stage -V {version} -o 1M /dev/stdin one/c"));
    assert_eq!([0, MIB].map(|at| shares(&site, ["one/a", "one/c"], at)), [true, false]);

    let words =
        "archive run --settle=0s --poll-interval=100ms --high=0 --low=0 --min-resident=1h two";
    let words: Vec<&str> = words.split(' ').collect();
    let mut agent = Process::start(site.volume.command(&words).arg(site.path("store")));
    let online = |name| api::versions(site.path(name)).unwrap().online_blocks;
    until("all are released", || (["one/a", "one/b", "one/c"].map(online) == [0; 3]).then_some(()));
    await_saved(&site.volume, "volume", 0);
    site.sh("cp one/a one/d; for name in a b c d; do cmp good one/$name; done");
    agent.kill();
    site.finish();
}

#[test]
fn clones_outlast_reload_resize_trim_and_freeze_and_are_read_without_a_server() {
    let Some(site) = site() else { return };
    site.sh("$O clone one/a one/b; $O reload one; cp one/b one/c; rm one/a; sync one
        truncate -s 320M volume; $O resize one; $O trim one");
    await_saved(&site.volume, "volume", 2 * MIB);
    site.sh("$O freeze one -- sh -c '$O clone two/b two/late & cp volume copy'");
    until("the clone follows the thaw", || site.path("one/late").exists().then_some(()));
    let volume = site.finish();
    for (command, name) in [(&["mount", "-o", "snapshot"][..], "snap"), (&["salvage"], "saved")] {
        let mut command = volume.command(command);
        let mount = Mount::start(command.args(["-f", "copy", name]), &volume.at(name));
        assert_eq!(sh(&volume.dir().join(name), "cmp ../good b; cmp ../good c; ls"), "b\nc\n");
        assert_fails(volume.dir(), &format!("$O clone {name}/b {name}/d"), "read-only");
        await_saved(&volume, name, 2 * MIB);
        mount.stop();
    }

    close(&volume);
    let (mut server, (mount, _)) = (volume.serve(), volume.mount_with("one", "closed"));
    let confined = "setpriv --bounding-set -sys_admin $O clone one/b one/d";
    assert_fails(volume.dir(), confined, "Permission denied");
    sh(volume.dir(), "$O clone one/b one/d; cp one/d one/e; cmp good one/e; sync one");
    await_saved(&volume, "volume", 8 * MIB);
    mount.stop();
    server.stop();
}

/// Corrupts so many copies of the only node of the table of shared blocks.
fn corrupt_table(volume: &Volume, copies: u64) {
    let roots = volume.print("roots").unwrap();
    let root = roots.as_array().unwrap().iter().find(|root| root["newest"] == true).unwrap();
    let blkno = root["trees"]["shared"]["blkno"].as_u64().unwrap();
    let device = File::options().write(true).open(volume.device()).unwrap();
    (blkno..blkno + copies).for_each(|at| device.write_all_at(&[0x5a; 512], at * BLOCK).unwrap());
}

#[test]
fn bad_copy_of_the_table_is_healed_and_a_lost_one_asks_for_repair() {
    let Some(site) = site() else { return };
    site.sh("$O clone one/a one/b");
    await_saved(&site.volume, "volume", 2 * MIB);
    let volume = site.finish();
    corrupt_table(&volume, 1);
    let mut server = volume.serve();
    until("it is healed", || volume.outrider(&["scrub", "volume"]).status.success().then_some(()));
    assert_eq!(volume.leader()["bad_blocks"]["healed"], 1);
    server.stop();

    corrupt_table(&volume, 2);
    let (mut server, (mount, _)) = (volume.serve(), volume.mount("one"));
    sh(volume.dir(), "rm one/a; sync one; cmp good one/b");
    until("status asks for a repair", || {
        volume.status().to_string().contains("outrider repair").then_some(())
    });
    mount.stop();
    server.stop();
    sh(volume.dir(), "$O repair --undo undo volume || [ $? = 1 ]");
    volume.check();
}
