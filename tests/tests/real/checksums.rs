//! Checksums of file data, on a device that the tests corrupt.
//!
//! Needs root and /dev/fuse.

use crate::cli::json::compare;
use crate::cli::offline_data::{assert_fails, sh};
use crate::exports::read_disk;
use crate::faulty_device::{Fault, FaultyDevice};
use crate::needs::Need;
use crate::process::{Process, build, until};
use crate::volume::{Mount, Volume};
use outrider_api::{self as api, Errno};
use outrider_tests::sim::rng::Rng;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
const UNITS: [u64; 2] = [BLOCK, 16 * BLOCK];
const EIO: &str = "Input/output error";

/// The device block with this offset of a file.
pub(crate) fn locate(volume: &Volume, name: &str, at: u64) -> u64 {
    let path = volume.dir().join(name);
    let volume = api::Volume::open(&path).unwrap();
    let extents = volume.extents_from(volume.ino_at(&path).unwrap(), at / BLOCK);
    extents.unwrap()[0].device_block.unwrap()
}

pub(crate) fn corrupt(volume: &Volume, name: &str, at: u64, change: impl FnOnce(&mut [u8])) {
    let device = File::options().read(true).write(true).open(volume.device()).unwrap();
    let (at, mut block) = (locate(volume, name, at) * BLOCK, [0; BLOCK as usize]);
    device.read_exact_at(&mut block, at).unwrap();
    change(&mut block);
    device.write_all_at(&block, at).unwrap();
}

/// The mounts `one` and `two`, and outside them the file `good` of 2 MiB.
pub(crate) struct Site {
    pub(crate) one: Mount,
    two: Mount,
    server: Process,
    pub(crate) volume: Volume,
}

impl Site {
    pub(crate) fn new(options: &[&str]) -> Option<Site> {
        let volume = Volume::with("256M", 1, options)?;
        sh(volume.dir(), "chmod 755 .; head -c 2M /dev/urandom >good");
        let server = volume.serve();
        Some(Site { one: volume.mount("one").0, two: volume.mount("two").0, server, volume })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.volume.dir().join(name)
    }

    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> String {
        sh(self.volume.dir(), &format!("set -e; {script}"))
    }

    #[track_caller]
    pub(crate) fn fails(&self, script: &str, message: &str) {
        assert_fails(self.volume.dir(), script, message);
    }

    /// A file's state, unit and unprotected bytes.
    pub(crate) fn show(&self, name: &str) -> Value {
        let file = &compare(&["checksums", "show"], &self.path(name), &[])["files"][0];
        json!([file["state"], file["unit_bytes"], file["unprotected_bytes"]])
    }

    pub(crate) fn scrub(&self, name: &str, options: &[&str]) -> Value {
        let report = self
            .volume
            .outrider(&[&["scrub", "--data", "--json", "--rate=1T", name], options].concat());
        let data = serde_json::from_slice::<Value>(&report.stdout).unwrap()["data"].take();
        let code = if data["problems"] == json!([]) { 0 } else { 4 };
        assert_eq!(report.status.code(), Some(code), "{report:?}");
        data
    }

    /// Copies `good` to `bad`, and flips a bit after its first MiB.
    pub(crate) fn make_bad(&self) {
        self.sh("cp good one/bad; sync one/bad");
        corrupt(&self.volume, "one/bad", MIB, |block| block[9] ^= 1);
    }

    pub(crate) fn finish(mut self) -> Volume {
        self.one.stop();
        self.two.stop();
        self.server.stop();
        self.volume.check();
        self.volume
    }
}

#[test]
fn no_way_of_reading_returns_a_corrupt_unit() {
    for unit in UNITS {
        let Some(mut site) = Site::new(&[]).filter(|_| Need::Python.is_met()) else { return };
        site.sh(&format!("$O checksums add --unit {unit} one"));
        site.make_bad();
        assert_eq!(site.show("two/bad"), json!(["on", unit, 0]));
        site.fails("cat two/bad >/dev/null", EIO);
        site.sh(&format!(
            "head -c 1M two/bad | cmp -n 1M good; cmp -i {} good two/bad",
            MIB + unit
        ));
        let python = "python3 -c 'import mmap, os; bad = os.open(\"two/bad\", 0)";
        site.sh(&format!("{python}; mmap.mmap(bad, 0, 2, 1)[{MIB} - 1]'"));
        let mapped = format!("{python}; mmap.mmap(bad, 0, 2, 1)[{MIB}]' || kill -l $?");
        assert_eq!(site.sh(&mapped), "BUS\n");
        let copy = format!("{python}; os.copy_file_range(bad, 1, 99, {MIB})' 2>&1 >two/copy || :");
        assert!(site.sh(&copy).contains(EIO));

        site.sh("$O export add --read-only two/bad socket");
        let sound = fs::read(site.path("good")).unwrap()[4608..][..8192].to_vec();
        let reads = [(4608, 8192), (MIB + unit - 512, 512), (0, 2 << 20)];
        assert!(read_disk(&site.path("socket"), &reads) == [Some(sound), None, None]);
        site.sh("$O export remove -f socket");

        let (ino, blkno) =
            (site.path("two/bad").metadata().unwrap().ino(), locate(&site.volume, "two/bad", MIB));
        site.two.process.expect_line(&format!("{ino} at offset {MIB} (device block {blkno})"));
        site.sh("$O metrics two | grep 'checksum_errors.*} [1-9]'");
        site.sh("$O status two | grep 'checksum errors at .*two'");

        let volume = site.finish();
        let _salvaged = ["verify", "noverify"].map(|option| {
            let mut command = volume.command(&["salvage", "-f", "-o", option, "volume", option]);
            Mount::start(&mut command, &volume.at(option))
        });
        assert_fails(volume.dir(), "cat verify/bad >/dev/null", EIO);
        assert_eq!(sh(volume.dir(), "cmp -l good noverify/bad | wc -l"), "1\n");
    }
}

/// The second mount has read a wrong bit. The device is right again when it changes that block.
#[test]
fn change_after_a_wrong_read_stores_only_its_own_bytes() {
    const SIZE: u64 = MIB + 3000;
    let changes = [
        format!("printf hello | dd of=$f bs=5 seek={} conv=notrunc status=none", SIZE / 5 - 99),
        "printf hello >>$f".to_owned(),
        format!("truncate -s {} $f", SIZE - 1000),
        format!("truncate -s {} $f", SIZE + 500),
        format!("fallocate --punch-hole -o {} -l 5 $f", SIZE - 1000),
    ];
    let Some(site) = Site::new(&[]) else { return };

    for (unit, change) in UNITS.iter().flat_map(|unit| changes.iter().map(move |at| (unit, at))) {
        site.sh(&format!("rm -f one/f; $O checksums add --unit {unit} one"));
        site.sh(&format!("head -c {SIZE} good | tee model >one/f; sync one/f"));
        let flip = || corrupt(&site.volume, "one/f", MIB, |block| block[9] ^= 1);

        flip();
        site.fails("cat two/f >/dev/null", EIO);
        site.fails(&format!("f=two/f; {change}"), "");
        flip();
        site.sh(&format!(
            "for f in two/f model; do {change}; done; cmp model two/f; cmp model one/f"
        ));
    }
    site.finish();
}

/// A write-back spans two large units, of which the first is read wrong for a while.
#[test]
fn stores_to_a_corrupt_unit_fail_and_those_beside_it_stay() {
    let Some(site) = Site::new(&[]).filter(|_| Need::Python.is_met()) else { return };
    site.sh("$O checksums add --unit 64K one; cp good one/f; sync one/f");
    let at = locate(&site.volume, "one/f", 0) * BLOCK + 9;
    let program = format!(
        r#"import errno, mmap, os, sys
device = os.open(sys.argv[1], os.O_RDWR)
def flip():
    os.pwrite(device, bytes([os.pread(device, 1, {at})[0] ^ 1]), {at})
    os.fsync(device)
pages = mmap.mmap(os.open("two/f", os.O_RDWR), 0)
pages[61440:69632] = bytes(range(256)) * 16 + b"x" * 4096
flip()
try:
    pages.flush()
except OSError as error:
    print(errno.errorcode[error.errno])
flip()"#
    );
    let device = site.volume.device().display().to_string();
    assert_eq!(site.sh(&format!("python3 -c '{program}' {device}")), "EIO\n");

    let mut wanted = fs::read(site.path("good")).unwrap();
    wanted[65536..69632].fill(b'x');
    assert!(fs::read(site.path("one/f")).unwrap() == wanted);
    site.finish();
}

#[test]
fn corrupt_file_is_named_read_and_replaced() {
    let Some(site) = Site::new(&[]) else { return };
    site.make_bad();
    corrupt(&site.volume, "one/bad", MIB + BLOCK, |block| block[0] ^= 1);
    site.sh("ln one/bad one/link");
    let ino = site.path("one/bad").metadata().unwrap().ino();
    let problem = json!({
        "ino": ino, "paths": ["bad", "link"], "error": null, "unreadable": [],
        "corrupt": [{ "offset": MIB, "bytes": 2 * BLOCK }],
    });
    assert_eq!(site.scrub("volume", &[])["problems"], json!([problem]));
    assert_eq!(site.scrub("one", &[&format!("--from={}", ino + 1)])["files"], 0);
    let refused = compare(&["checksums", "add", "--unit=64K"], &site.path("one/bad"), &[]);
    assert_eq!(refused["problems"], json!([problem]));

    site.volume.at("raw");
    site.fails("$O mount -o noverify volume raw", "starts with ro");
    site.fails("$O mount -o remount,noverify volume one", "starts with ro");
    let (raw, _) = site.volume.mount_with("raw", "ro,noverify");
    assert_eq!(site.sh("cmp -l good raw/bad | wc -l"), "2\n");
    assert_eq!(site.scrub("raw", &[])["problems"], json!([problem]));
    site.fails("$O mount -o remount,rw volume raw", "cannot become writable");
    site.fails("$O checksums off raw/bad", "read-only");
    raw.stop();

    assert_eq!(site.sh("$O checksums off one/bad >&2; cmp -l good two/bad | wc -l"), "2\n");
    site.sh("cp good one/bad; $O checksums add --idle 0 one/bad");
    assert_eq!(site.show("two/bad"), json!(["off", BLOCK, 2 * MIB]));
    site.sh("$O checksums add one/bad; $O checksums add --unit 64K two/bad; cmp good one/bad");
    assert_eq!(site.show("two/bad"), json!(["on", UNITS[1], 0]));
    site.make_bad();
    let said = site.sh("exec 3<one/bad; rm one/bad one/link; $O scrub --data one || echo $?");
    assert!(said.contains(&format!("inode {ino}\n  corrupt: 65536")) && said.ends_with("4\n"));
    site.finish();
}

#[test]
fn scrub_goes_on_after_unreadable_blocks() {
    let Some(site) = Site::new(&[]) else { return };
    site.sh("for at in 0 70 9000000; do dd if=good of=one/sparse bs=1M seek=$at; done");
    site.make_bad();
    let starts = [70 * MIB, 9_000_001 * MIB];
    let fault =
        Fault::Unreadable(starts.map(|at| locate(&site.volume, "one/sparse", at + BLOCK)).into());
    let device = FaultyDevice::over(&site.volume.device(), &fault);
    let mut command = site.volume.command(&["mount", "-f", "-o", "ro"]);
    let mount = Mount::start(command.arg(device.path()).arg("weak"), &site.volume.at("weak"));
    let data = until("both files are committed", || {
        Some(site.scrub("weak", &[])).filter(|it| it["files"] == 2)
    });
    let mut problems = data["problems"].as_array().unwrap().clone();
    problems.sort_by_key(|problem| problem["ino"].as_u64());
    assert_eq!(
        problems[0]["unreadable"],
        json!(starts.map(|at| json!({ "offset": at, "bytes": MIB })))
    );
    assert_eq!((problems.len(), &data["protected_bytes"]), (2, &json!(8 * MIB)));
    mount.stop();
    drop(device);
    site.finish();
}

#[test]
fn existing_volume_gets_checksums_in_use() {
    let Some(site) = Site::new(&["-O", "^checksums"]) else { return };
    site.sh("mkdir one/dir; cp good one/dir/old; cp good one/locked; ln -s dir one/symlink");
    assert_eq!(site.show("two/dir/old"), json!(["none", null, 2 * MIB]));
    site.fails("$O checksums add -r one", "outrider enable checksums");
    assert_eq!(site.volume.fails(&["scrub", "--data", "one"], "outrider enable checksums"), 8);
    site.sh("$O enable checksums one; cp good two/new; $O checksums add -r --idle 7d one");
    assert_eq!(site.show("one/new"), json!(["on", BLOCK, 0]));
    assert_eq!(site.scrub("two", &["--add-idle=7d"])["unprotected_bytes"], 4 * MIB);
    site.sh("flock two/locked $O checksums add one/locked");
    assert_eq!(site.show("two/locked"), json!(["on", BLOCK, 0]));

    // Only the timer's own scrub makes another host skip the data.
    let timer = |at| site.sh(&format!("$O scrub --min-age 20 --data {at}"));
    assert!(timer("one").contains("3 files"));
    assert_eq!(timer("two").matches("skipped").count(), 2);
    // An interrupted one is continued.
    let inos =
        ["one/dir/old", "one/locked", "one/new"].map(|it| site.path(it).metadata().unwrap().ino());
    let record = format!("1 {}", inos.iter().max().unwrap());
    let name = "scoutfs.hide.outrider.data_scrub";
    api::Volume::open(site.path("one"))
        .unwrap()
        .setxattr(api::ROOT, name, record.as_bytes(), api::XattrMode::Any)
        .unwrap();
    assert!(timer("two").contains("\n1 file:"));
    assert_eq!(site.scrub("two", &[])["protected_bytes"], 6 * MIB);

    let (sub, _) = site.volume.mount_with("sub", "subdir=dir");
    let user = "setpriv --reuid 9 --regid 9 --clear-groups /proc/self/fd/3 3<$O checksums";
    assert_eq!(site.sh(&format!("{user} show sub/old one/new | grep -c ^on")), "2\n");
    site.fails(&format!("{user} off one/new"), "as root");
    site.fails("$O checksums off sub/old", "subdir");
    site.sh("$O checksums off -r one/dir; cp good sub/later");
    assert_eq!(["sub/old", "sub/later"].map(|name| site.show(name)[0].take()), ["off"; 2]);
    sub.stop();
    site.finish();
}

#[test]
fn overwrites_keep_checksums_once_the_feature_is_enabled() {
    const OVERWRITE: &str = "dd if=good of=one/file bs=1M count=1 conv=notrunc,fsync status=none";
    let Some(site) = Site::new(&["-O", "^overwrite-checksums"]) else { return };
    site.sh(&format!("cp good one/file; sync one; {OVERWRITE}"));
    assert_eq!(site.show("two/file"), json!(["on", BLOCK, MIB]));

    let status = site.sh("$O status one");
    let step = status.lines().find_map(|line| line.split_once("until you run ")).unwrap().1;
    site.sh(&step.trim_matches('`').replacen("outrider", "$O", 1));
    assert!(!site.sh("$O status one").contains("until you run"));

    let blkno = locate(&site.volume, "one/file", 0);
    site.sh(OVERWRITE);
    assert_eq!(locate(&site.volume, "one/file", 0), blkno);
    assert_eq!(site.show("two/file"), json!(["on", BLOCK, 0]));
    corrupt(&site.volume, "one/file", 0, |block| block[9] ^= 1);
    site.fails("cat two/file >/dev/null", EIO);
    site.finish();
}

#[test]
fn scrub_is_complete_only_once_it_has_verified_all_data() {
    let Some(site) = Site::new(&[]) else { return };
    site.sh("for name in a b c d; do cp good one/$name; done; sync one");
    let timestamp = || site.sh("$O metrics two | grep ^outrider_scrub_timestamp_seconds || :");
    let last = site.path("one/d").metadata().unwrap().ino();

    for partial in [
        "$O scrub one",
        &format!("$O scrub --data --from {last} one"),
        "timeout 3 $O scrub --data --min-age 30 --rate 64K one || [ $? = 124 ]",
    ] {
        site.sh(partial);
        assert_eq!(timestamp(), "", "{partial}");
        site.sh("$O status two | grep 'Last complete scrub, with the data: none'");
    }

    // The timer continues at the last file, long after the interruption.
    let (name, record) = ("scoutfs.hide.outrider.data_scrub", format!("1 {last}"));
    let volume = api::Volume::open(site.path("one")).unwrap();
    volume.setxattr(api::ROOT, name, record.as_bytes(), api::XattrMode::Any).unwrap();
    drop(volume);
    site.sh("$O scrub --data --min-age 30 one; $O status two | grep 'Last scrub: .* ago'");
    let complete = timestamp();
    assert_ne!(complete, "");

    site.sh("$O scrub one");
    assert_eq!(timestamp(), complete);
    site.finish();
}

#[test]
fn answers_say_what_they_did_not_examine() {
    let Some(site) = Site::new(&["-O", "^checksums"]) else { return };
    site.sh("mkdir one/dir; cp good one/dir/old; ln one/dir/old one/twin; ln -s .. one/up");
    site.sh("$O scrub one | grep 'not examined.*enable checksums'");
    site.sh("$O enable checksums one; head -c 1M good >one/new; mkfifo one/fifo");
    site.sh("$O scrub one | grep 'not examined; use --data'");
    for action in ["show", "off", "add"] {
        site.sh(&format!("$O checksums {action} one 2>&1 | grep 'not examined; use -r'"));
        let report = compare(&["checksums", action], &site.path("one"), &[]);
        assert_eq!(report["directories_skipped"], 1);
    }
    let all = site.sh("$O checksums show -r two 2>&1");
    assert!(all.ends_with(" two/twin\n2 files: 1 MiB protected, 2 MiB unprotected\n"), "{all}");
    let all = compare(&["checksums", "show", "-r"], &site.path("two"), &[]);
    assert!(all["files"].as_array().unwrap().len() == 5 && all["unprotected_bytes"] == 2 * MIB);
    let user = "setpriv --reuid 9 --regid 9 --clear-groups /proc/self/fd/3 3<$O";
    site.fails(&format!("chmod 700 one/dir; {user} checksums show -r one >/dev/null"), "one/dir");
    for command in ["checksums show one/new", "checksums add -r one", "scrub --data one"] {
        assert!(!site.sh(&format!("$O {command} 2>&1")).contains("not examined"), "{command}");
    }
    site.finish();
}

#[test]
fn gaps_are_filled_in_unless_the_mount_is_read_only() {
    let Some(site) = Site::new(&["-O", "^overwrite-checksums"]) else { return };
    for file in ["two/first", "one/second"] {
        site.sh(&format!("exec 3>{file}; cat good good good good good >&3; echo 1<>{file}"));
        assert_eq!(site.show(file)[2], BLOCK);
    }
    site.sh("$O mount -o remount,ro volume two; sleep 30");
    until("the gap is filled", || (site.show("one/second")[2] == 0).then_some(()));
    assert_eq!(site.show("one/first")[2], BLOCK);
    site.sh("$O freeze one -- sh -c \"$O mount -o remount,rw volume two; sleep 4; cksum */first\"");
    until("the other is filled", || (site.show("one/first")[2] == 0).then_some(()));
    assert_eq!(site.scrub("one", &[])["problems"], json!([]));
    site.finish();
}

#[test]
fn archiver_leaves_a_corrupt_file_and_stages_others_with_checksums() {
    build("outrider-archive");
    let Some(site) = Site::new(&[]) else { return };
    site.make_bad();
    site.sh("mkdir store; head -c 2000001 good >one/sound; sync one");
    let words =
        "archive run --settle=0s --poll-interval=100ms --high=0 --low=0 --min-resident=1h two";
    let words: Vec<&str> = words.split(' ').collect();
    let mut agent = Process::start(site.volume.command(&words).arg(site.path("store")));
    agent.expect_line(EIO);
    let offline = |name| api::versions(site.path(name)).unwrap().offline_blocks;
    until("the other file is released", || (offline("one/sound") > 0).then_some(()));
    site.sh("cmp -n 2000001 good one/sound");
    agent.kill();
    assert_eq!(["one/bad", "one/sound"].map(offline), [0, 0]);
    assert_eq!(site.sh("$O archive ls one/bad one/sound | grep -cw copied"), "1\n");
    assert_eq!(site.show("one/sound"), json!(["on", BLOCK, 0]));
    site.finish();
}

/// Writes a file, and corrupts one block of it. Returns the range that a scrub must list.
fn inject(volume: &Volume, name: &str, unit: u64, seed: u64) -> Value {
    let (mut rng, path) = (Rng::new(seed), format!("one/{name}"));
    let mut data = vec![0; rng.within(BLOCK..=90_000) as usize];
    rng.fill(&mut data);
    let (file, at) =
        (File::create(volume.dir().join(&path)).unwrap(), rng.below(data.len() as u64));
    file.write_all_at(&data, 0).and_then(|()| file.sync_all()).unwrap();
    corrupt(volume, &path, at, |block| match seed % 3 {
        0 => block[(at % BLOCK) as usize] ^= 1 << rng.below(8),
        // A lost write leaves what a new device has, and a misdirected one another file's block.
        1 => block.fill(0),
        _ => File::open(volume.dir().join("good")).unwrap().read_exact_at(block, 0).unwrap(),
    });
    let offset = at - at % unit;
    json!([{ "offset": offset, "bytes": unit.min(data.len() as u64 - offset) }])
}

/// The results for the numbers below 1,000. On a busy machine, one thread would mostly wait.
fn thousand<T: Send>(work: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let part = |first| (first..1000).step_by(20).map(&work).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..20).map(|first| scope.spawn(move || part(first))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn thousand_faults_are_never_returned_and_scrub_names_each_file() {
    let Some(site) = Site::new(&[]) else { return };
    site.sh("mkdir one/0 one/1; $O checksums add --unit 64K one/1; cp good one/0; cp good one/1");
    let name = |seed| format!("{}/{seed}", seed % 2);
    let inject =
        |seed| (name(seed), inject(&site.volume, &name(seed), UNITS[seed as usize % 2], seed));
    let expected = BTreeMap::from_iter(thousand(inject));
    let read = |seed| {
        Errno::from_io_error(&fs::read(site.volume.dir().join("two").join(name(seed))).err()?)
    };
    assert_eq!(thousand(read), [Some(Errno::IO); 1000]);
    let data = site.scrub("one", &[]);
    let problems = data["problems"].as_array().unwrap().iter();
    let named = problems.map(|it| (it["paths"][0].as_str().unwrap().into(), it["corrupt"].clone()));
    assert_eq!(named.collect::<BTreeMap<String, _>>(), expected);
    site.finish();
}
