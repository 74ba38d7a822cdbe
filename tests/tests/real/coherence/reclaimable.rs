//! The data cache in free memory, with a file that is larger than its locked areas.
//!
//! Needs root, /dev/fuse, and a host that does not take that memory back at once.

use crate::process::{program, until};
use crate::volume::{Mount, Volume};
use outrider_hosted::platform::memory::reclaimable::obstacle;
use rustix::process::Signal;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const MIB: u64 = 1 << 20;
const PIECE_BYTES: usize = 256 << 10;
const FILE_BYTES: u64 = 96 * MIB;
const LOCKED_BYTES: u64 = 72 * MIB;
/// The least of the cached file that is in the reclaimable area, with a margin for the estimate.
const BEYOND_BYTES: u64 = FILE_BYTES - LOCKED_BYTES - 4 * MIB;
/// The copying thread leaves blocks out while it lags.
const PASSES_MAX: usize = 30;

/// The first number on the line that begins with `name`.
fn number(text: &str, name: &str) -> u64 {
    let rest = text.lines().find_map(|line| line.strip_prefix(name));
    let number = rest.and_then(|it| it.split_whitespace().find_map(|word| word.parse().ok()));
    number.unwrap_or_else(|| panic!("no {name} in {text}"))
}

fn attribute(mount: &Mount, name: &str) -> String {
    let mut text = vec![0; 65536];
    let len = rustix::fs::getxattr(&mount.at, name, &mut text).unwrap();
    str::from_utf8(&text[..len]).unwrap().to_owned()
}

fn reclaimable_bytes(mount: &Mount) -> u64 {
    number(&attribute(mount, "outrider.counters"), "cache_bytes.reclaimable")
}

fn proc_file(mount: &Mount, name: &str) -> String {
    fs::read_to_string(format!("/proc/{}/{name}", mount.process.id())).unwrap()
}

fn is_possible(_: &Volume) -> bool {
    obstacle().inspect(|why| eprintln!("skipped: {why}")).is_none()
}

/// The expected contents of the large file.
struct LargeFile(Vec<Vec<u8>>);

impl LargeFile {
    fn create(volume: &Volume, mount: &Mount) -> LargeFile {
        let path = mount.at.join("large");
        let file = File::create(&path).unwrap();
        // A checksum would hide a wrong cached block.
        volume.succeeds(&["checksums", "off", path.to_str().unwrap()]);
        let pieces = (0..FILE_BYTES).step_by(PIECE_BYTES).map(|at| {
            let piece = (!at).to_le_bytes().repeat(PIECE_BYTES / 8);
            file.write_all_at(&piece, at).unwrap();
            piece
        });
        let large = LargeFile(pieces.collect());
        file.sync_all().unwrap();
        large
    }

    /// Changes whole and partial blocks throughout the file, and so in each area of the cache.
    fn overwrite(&mut self, mount: &Mount, byte: u8) {
        let file = File::options().write(true).open(mount.at.join("large")).unwrap();
        for (nth, piece) in self.0.iter_mut().enumerate().step_by(8) {
            // The main area does not keep the larger writes, where they would hide a stale copy.
            let part = &mut piece[100..if nth % 16 == 0 { 10_000 } else { 200_000 }];
            part.fill(byte);
            file.write_all_at(part, (nth * PIECE_BYTES + 100) as u64).unwrap();
        }
        file.sync_all().unwrap();
    }

    /// Verifies the file. Returns the bytes that the mount has read meanwhile: from the device,
    /// and the few of the requests.
    fn read(&self, mount: &Mount) -> u64 {
        let before = number(&proc_file(mount, "io"), "rchar:");
        let (file, mut found) = (File::open(mount.at.join("large")).unwrap(), vec![0; PIECE_BYTES]);
        for (nth, piece) in self.0.iter().enumerate() {
            file.read_exact_at(&mut found, (nth * PIECE_BYTES) as u64).unwrap();
            assert!(found == *piece, "piece {nth} is wrong");
        }
        number(&proc_file(mount, "io"), "rchar:") - before
    }

    /// Reads the file until it comes from memory, which the kernel must be free to take.
    #[track_caller]
    fn warm(&self, mount: &Mount) {
        let passes = (0..PASSES_MAX).map(|_| self.read(mount));
        let missed: Vec<_> = passes.take_while(|bytes| *bytes >= MIB).collect();
        assert!(missed.len() < PASSES_MAX, "bytes from the device: {missed:?}");
        assert!(reclaimable_bytes(mount) >= BEYOND_BYTES);
        let mappings = proc_file(mount, "smaps");
        let mut areas = mappings.split("\nSize:").skip(1).filter(|it| number(it, "LazyFree:") > 0);
        let area = areas.next().unwrap();
        assert!(number(area, "LazyFree:") << 10 >= BEYOND_BYTES, "{area}");
        assert_eq!((number(area, "Locked:"), areas.next()), (0, None));
    }
}

fn assert_both_parts_are_shown(volume: &Volume, mount: &Mount) {
    let at = mount.at.to_str().unwrap();
    let output = |command| String::from_utf8(volume.outrider(&[command, at]).stdout).unwrap();
    let (metrics, status) = (output("metrics"), output("status"));
    let (_, table) = status.split_once("DATA CACHE AT").unwrap();
    let row = table.lines().find_map(|line| line.strip_prefix(at)).unwrap();
    let shown_mib: Vec<f64> = row.split("MiB").filter_map(|it| it.trim().parse().ok()).collect();
    assert_eq!(shown_mib.len(), 2, "{status}");
    let parts = [("locked", 32 * MIB..=LOCKED_BYTES), ("reclaimable", BEYOND_BYTES..=FILE_BYTES)];
    for ((part, range), mib) in parts.into_iter().zip(shown_mib) {
        let line = metrics.lines().find(|it| it.contains(&format!("part=\"{part}\""))).unwrap();
        assert!(range.contains(&number(line, "outrider_mount_data_cache_bytes")), "{line}");
        assert!(range.contains(&(mib as u64 * MIB)), "{status}");
    }
}

#[test]
fn large_file_stays_in_free_memory_until_it_is_overwritten() {
    // A change of leader would invalidate the cache.
    let Some(volume) = Volume::with("256M", 1, &["--lease-ms", "4000"]).filter(is_possible) else {
        return;
    };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (
        volume.mount_with("one", "nopagecache"),
        volume.mount_with("two", "datacache=64,nopagecache"),
    );
    fs::write(here.join("edited"), "old").unwrap();
    let mut large = LargeFile::create(&volume, &one);
    (0..3).for_each(|_| assert!(large.read(&two) >= FILE_BYTES - LOCKED_BYTES));
    assert_eq!(reclaimable_bytes(&two), 0, "an explicit size is the whole cache");
    large.warm(&one);
    assert_both_parts_are_shown(&volume, &one);

    for neighbour in ["added", "edited"] {
        // The host may discard some pages at any time, but a moved lock would cost all.
        fs::write(there.join(neighbour), "new").unwrap();
        let missed = large.read(&one);
        assert!(missed < FILE_BYTES / 4, "{missed} bytes after a neighbour was {neighbour}");
        assert_eq!(fs::read(here.join(neighbour)).unwrap(), b"new");
    }
    for (writer, byte) in [(&one, 1), (&two, 2)] {
        large.overwrite(writer, byte);
        large.warm(&one);
    }
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

#[test]
fn free_memory_is_used_again_after_a_reload_a_refused_reload_and_a_rejoin() {
    let Some(volume) = Volume::make("256M").filter(is_possible) else { return };
    let mut server = volume.serve();
    let (mut mount, _) = volume.mount_with("one", "nowatchdog,nojournal,nopagecache");
    let large = LargeFile::create(&volume, &mount);
    large.warm(&mount);
    volume.succeeds(&["reload", "one"]);
    large.warm(&mount);

    let reload = ["freeze", "one", "--", program().to_str().unwrap(), "reload", "one"];
    assert!(!volume.outrider(&reload).status.success());
    mount.process.expect_line("not reloaded: the volume is frozen");
    large.warm(&mount);

    let client = number(&attribute(&mount, "outrider.statfs"), "client ").to_string();
    server.kill();
    mount.process.signal(Signal::STOP);
    server = volume.serve();
    until("the client is fenced", || {
        volume.outrider(&["fenced", "volume", &client]).status.success().then_some(())
    });
    mount.process.signal(Signal::CONT);
    mount.process.expect_line("rejoined the volume as client");
    large.warm(&mount);
    mount.stop();
    server.stop();
    volume.check();
}
