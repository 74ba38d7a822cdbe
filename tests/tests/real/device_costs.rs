//! The device requests of ordinary reads and writes, and the memory of an idle mount.
//!
//! Where writes are counted in waits, the disk stalls until a call blocks. A slow machine then does
//! not turn independent writes into a chain.
//!
//! Needs root, /dev/fuse and loop devices.

use crate::cli::offline_data::sh;
use crate::needs::Need;
use crate::process::until;
use crate::volume::Volume;
use outrider_cluster::slow_disk::{Counts, HEARTBEAT_BLOCKS, SlowDisk};
use outrider_core::format::layout::SLOTS;
use outrider_tests::sim::rng::Rng;
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
const READ_BYTES: u64 = 128 << 10;
/// A call that takes this long is blocked.
const STALL: Duration = Duration::from_millis(100);

/// A mount on the slow disk.
struct Site {
    disk: SlowDisk,
    volume: Volume,
    at: PathBuf,
}

fn on_slow_disk(work: impl FnOnce(&Site)) {
    let Some(volume) = Volume::empty().filter(|_| Need::LoopDevices.is_met()) else { return };
    let disk = SlowDisk::new(1024, HEARTBEAT_BLOCKS).unwrap();
    let volume = volume.on(disk.path());
    volume.format(1, &["--lease-ms", "4000"]).unwrap();
    let mut server = volume.serve();
    let (mount, at) = volume.mount("one");
    let site = Site { disk, volume, at };
    work(&site);
    mount.stop();
    server.stop();
}

impl Site {
    /// A synced file of this size, open with these flags.
    fn file(&self, name: &str, mib: u64, flags: OFlags) -> File {
        let path = self.at.join(name);
        let file = File::create(&path).unwrap();
        (0..mib).for_each(|nth| write(&file, nth * MIB, MIB));
        file.sync_all().unwrap();
        File::options().read(true).write(true).custom_flags(flags.bits() as i32).open(path).unwrap()
    }

    /// Overwrites a file, and awaits the reading of the list of bad data that follows a mount's
    /// first mark. The next one comes half a minute later.
    fn mark_first_file(&self) {
        let file = self.file("first", 1, OFlags::empty());
        self.disk.take_counts();
        write(&file, 0, MIB);

        let mut reads = 0;
        until("the admin blocks are read", || {
            reads += self.disk.take_counts().reads;
            (reads >= 2 * SLOTS as u64).then_some(())
        });
    }

    fn count(&self, calls: u64, call: impl FnMut(u64)) -> Counts {
        self.disk.take_counts();
        (0..calls).for_each(call);
        let counts = self.disk.take_counts();
        println!("{calls} calls: {counts:?}");
        counts
    }

    /// The waits of these calls, and of an fsync after them.
    fn waits(&self, file: &File, calls: u64, call: impl Fn(u64)) -> u64 {
        let counts = self.count(calls, |nth| {
            self.disk.stall(STALL);
            call(nth);
            if nth + 1 == calls {
                self.disk.stall(Duration::ZERO);
                file.sync_all().unwrap();
            }
        });
        counts.waits
    }

    /// The blocks that a pass over a file reads from the device.
    fn pass(&self, file: &File) -> u64 {
        let calls = file.metadata().unwrap().len() / READ_BYTES;
        self.count(calls, |nth| read(file, nth * READ_BYTES, READ_BYTES)).blocks_read
    }
}

fn write(file: &File, at: u64, bytes: u64) {
    file.write_all_at(&vec![b'x'; bytes as usize], at).unwrap();
}

fn read(file: &File, at: u64, bytes: u64) {
    let mut data = vec![0; bytes as usize];
    file.read_exact_at(&mut data, at).unwrap();
    assert!(data == vec![b'x'; bytes as usize], "wrong data at {at}");
}

fn shuffled(count: u64) -> Vec<u64> {
    let (mut rng, mut numbers) = (Rng::new(1), Vec::from_iter(0..count));
    numbers.sort_by_cached_key(|_| rng.below(1 << 32));
    numbers
}

#[test]
fn each_direct_read_is_a_wait() {
    on_slow_disk(|site| {
        let file = site.file("file", 1, OFlags::DIRECT);
        let blocks = shuffled(MIB / BLOCK);
        let counts = site.count(50, |nth| read(&file, blocks[nth as usize] * BLOCK, BLOCK));
        assert!(counts.waits >= 50 && counts.reads >= 50 && counts.blocks_read >= 50);
    });
}

#[test]
fn appends_of_any_size_do_not_wait_for_each_other() {
    on_slow_disk(|site| {
        for (bytes, calls, waits_max) in [(8192, 500, 50), (5000, 500, 50), (100_000, 100, 100)] {
            let file = site.file(&bytes.to_string(), 0, OFlags::empty());
            assert!(site.waits(&file, calls, |nth| write(&file, nth * bytes, bytes)) <= waits_max);
        }
    });
}

#[test]
fn unaligned_appends_without_the_cache_do_not_wait_for_each_other() {
    on_slow_disk(|site| {
        let file = site.file("file", 0, OFlags::DIRECT);
        write(&file, 0, 5000);
        file.sync_all().unwrap();
        assert!(site.waits(&file, 500, |nth| write(&file, (nth + 1) * 5000, 5000)) <= 50);
    });
}

#[test]
fn unaligned_sequential_overwrites_of_a_cold_file_share_their_reads() {
    on_slow_disk(|site| {
        drop(site.file("file", 3, OFlags::empty()));
        assert!(site.volume.outrider(&["checksums", "off", "one/file"]).status.success());
        let (other, there) = site.volume.mount("two");
        let file = File::options().write(true).open(there.join("file")).unwrap();
        let counts = site.count(500, |nth| write(&file, nth * 5000, 5000));
        assert!(counts.blocks_read >= 490 && counts.reads <= 250);
        drop(file);
        other.stop();
    });
}

/// The block that is verified is also the one that the write changes.
#[test]
fn patch_of_a_cold_protected_file_reads_its_block_once() {
    on_slow_disk(|site| {
        let files = Vec::from_iter((0..20).map(|nth| format!("file{nth}")));
        for name in &files {
            // Direct writes leave no cached copy.
            let file = site.file(name, 0, OFlags::DIRECT);
            write(&file, 0, MIB);
            file.sync_all().unwrap();
        }
        site.mark_first_file();

        let open = |name| File::options().write(true).open(site.at.join(name)).unwrap();
        let files = Vec::from_iter(files.iter().map(open));
        let counts = site.count(20, |nth| write(&files[nth as usize], 100 * BLOCK + 8, 16));
        assert!((20..30).contains(&counts.blocks_read));
    });
}

#[test]
fn appends_to_large_units_verify_no_unit_again() {
    on_slow_disk(|site| {
        sh(site.volume.dir(), "$O checksums add --unit 64K one");
        // Without the cache, each verification would read the device.
        let file = site.file("file", 0, OFlags::DIRECT);
        let append = |nth| {
            write(&file, nth * 1000, 1000);
            file.sync_data().unwrap();
        };
        // The append and its sync read a block each. A unit would add eight on average.
        assert!(site.count(200, append).blocks_read < 3 * 200);
    });
}

/// The mount has 16 buffers for large reads. The other readers wait for those.
#[test]
fn parallel_reads_of_a_snapshot_outlast_the_next_snapshot() {
    on_slow_disk(|site| {
        site.file("file", 32, OFlags::empty());
        sh(site.volume.dir(), "$O enable snapshots one && $O snapshot create one first");
        let mut options = File::options();
        options.read(true).custom_flags(OFlags::DIRECT.bits() as i32);
        let old = options.open(site.at.join(".snapshots/first/file")).unwrap();

        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for nth in 0..32 {
                let (old, is_done) = (&old, &is_done);
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) {
                        read(old, nth * MIB, MIB);
                    }
                });
            }
            let changes = ["create one second", "delete --wait one second", "create one third"];
            let results = changes.map(|change| {
                site.disk.stall(STALL);
                let words = Vec::from_iter(["snapshot"].into_iter().chain(change.split(' ')));
                site.volume.outrider(&words).status.success()
            });
            is_done.store(true, Ordering::Relaxed);
            assert_eq!(results, [true; 3]);
        });
    });
}

#[test]
fn read_of_a_pending_write_does_not_wait_for_it() {
    on_slow_disk(|site| {
        let file = site.file("file", 1, OFlags::empty());
        let write_and_read = |nth| {
            write(&file, nth * BLOCK, BLOCK);
            read(&file, nth * BLOCK, BLOCK);
        };
        assert!(site.waits(&file, 200, write_and_read) <= 80);
    });
}

#[test]
fn write_past_the_end_does_not_wait_for_the_zeros_of_its_gap() {
    on_slow_disk(|site| {
        let file = site.file("file", 0, OFlags::empty());
        assert!(site.waits(&file, 100, |nth| write(&file, nth * 128, 100)) <= 30);
    });
}

#[test]
fn write_past_the_end_leaves_other_files_cached() {
    on_slow_disk(|site| {
        let gaps = site.file("gaps", 0, OFlags::empty());
        write(&gaps, 0, 100);
        let bystander = site.file("bystander", 3, OFlags::empty());
        site.pass(&bystander);
        // A commit in the background may read metadata during one of them.
        let passes = (1..=3).map(|nth| {
            write(&gaps, nth * 128, 100);
            site.pass(&bystander)
        });
        assert_eq!(passes.min(), Some(0));
    });
}

#[test]
fn clone_leaves_other_files_cached() {
    on_slow_disk(|site| {
        site.volume.succeeds(&["enable", "clones", "one"]);
        site.file("source", 1, OFlags::empty());
        let bystander = site.file("bystander", 3, OFlags::empty());
        site.pass(&bystander);
        // A commit in the background may read metadata during one of them.
        let passes = (1..=3).map(|nth| {
            site.volume.succeeds(&["clone", "one/source", &format!("one/{nth}")]);
            site.pass(&bystander)
        });
        assert_eq!(passes.min(), Some(0));
    });
}

#[test]
fn overwrite_with_o_dsync_writes_only_its_data() {
    on_slow_disk(|site| {
        let file = site.file("file", 1, OFlags::from_bits_retain(nix::libc::O_DSYNC as u32));
        // The median leaves out the commits in the background, whose number depends on the time.
        let ten = |_| site.count(10, |nth| write(&file, nth * BLOCK, BLOCK)).writes;
        let mut writes: [u64; 11] = std::array::from_fn(ten);
        writes.sort_unstable();
        assert!(writes[0] >= 10 && writes[5] <= 12);
    });
}

#[test]
fn file_of_half_the_data_cache_stays_cached() {
    on_slow_disk(|site| {
        let file = site.file("file", 32, OFlags::empty());
        let [_, _, third] = [(); 3].map(|()| site.pass(&file));
        assert!(third <= 32 * MIB / BLOCK / 20);
    });
}

#[test]
fn scattered_hot_blocks_of_a_large_file_stay_cached() {
    on_slow_disk(|site| {
        let file = site.file("file", 256, OFlags::empty());
        let (blocks, mut rng) = (shuffled(256 * MIB / BLOCK), Rng::new(2));
        let probe = |nth: u64| read(&file, blocks[nth as usize] * BLOCK, BLOCK);
        (0..2000).for_each(probe);
        assert!(site.count(500, |_| probe(rng.below(2000))).reads <= 25);
    });
}

#[test]
fn cold_small_files_share_reads_in_any_order() {
    on_slow_disk(|site| {
        let names = shuffled(1000);
        for name in 0..names.len() {
            write(&File::create(site.at.join(name.to_string())).unwrap(), 0, BLOCK);
        }
        site.file("last", 0, OFlags::empty());
        let (other, there) = site.volume.mount_with("two", "metacache=256");
        assert!(fs::read_dir(&there).unwrap().count() > names.len());
        let open = |nth: u64| File::open(there.join(names[nth as usize].to_string())).unwrap();
        assert!(site.count(1000, |nth| read(&open(nth), 0, BLOCK)).waits <= 250);
        other.stop();
    });
}

const PAGE: u64 = 2 * BLOCK;

fn page(number: u64, version: u64) -> Vec<u8> {
    (number << 16 | version).to_le_bytes().repeat(PAGE as usize / 8)
}

/// Writes the pages of `file` in random order, so that each is an extent. Returns its contents.
fn fragment(site: &Site, mib: u64) -> Vec<u8> {
    let file = site.file("file", 0, OFlags::empty());
    file.set_len(mib * MIB).unwrap();
    for number in shuffled(mib * MIB / PAGE) {
        file.write_all_at(&page(number, 0), number * PAGE).unwrap();
    }
    file.sync_all().unwrap();
    Vec::from_iter((0..mib * MIB / PAGE).map(|number| page(number, 0))).concat()
}

fn expect(file: &File, contents: &[u8], at: u64, bytes: u64) {
    let mut data = vec![0; bytes as usize];
    file.read_exact_at(&mut data, at).unwrap();
    assert!(data == contents[at as usize..][..data.len()], "wrong data at {at}");
}

#[test]
fn ranges_of_an_uncached_read_are_in_flight_together() {
    on_slow_disk(|site| {
        let contents = fragment(site, 1);
        let mut options = File::options();
        options.read(true).custom_flags(OFlags::DIRECT.bits() as i32);
        let file = options.open(site.at.join("file")).unwrap();
        let counts = site.count(MIB / READ_BYTES, |nth| {
            site.disk.stall(STALL);
            expect(&file, &contents, nth * READ_BYTES, READ_BYTES);
        });
        assert!(counts.reads >= 80 && counts.waits <= 32);
    });
}

#[test]
fn fragmented_file_is_read_ahead_with_buffers_of_any_size() {
    on_slow_disk(|site| {
        let contents = fragment(site, 24);
        for bytes in [PAGE, READ_BYTES, MIB] {
            let (other, there) = site.volume.mount_with(&bytes.to_string(), "metacache=256");
            let file = File::open(there.join("file")).unwrap();
            let counts = site.count(24 * MIB / bytes, |nth| {
                site.disk.stall(STALL);
                expect(&file, &contents, nth * bytes, bytes);
            });
            assert!(counts.reads >= 24 * 80, "the file is fragmented");
            assert!(counts.waits <= 24 * 4 && counts.blocks_read <= 28 * MIB / BLOCK);
            drop(file);
            other.stop();
        }
    });
}

#[test]
fn random_reads_of_a_fragmented_file_start_no_readahead() {
    on_slow_disk(|site| {
        let contents = fragment(site, 16);
        let (other, there) = site.volume.mount("two");
        let file = File::open(there.join("file")).unwrap();
        let counts = site.count(4, |nth| expect(&file, &contents, (12 - 4 * nth) * MIB, MIB));
        assert!(counts.blocks_read <= 8 * MIB / BLOCK);
        drop(file);
        other.stop();
    });
}

#[test]
fn sequential_reader_sees_changes_within_its_readahead() {
    on_slow_disk(|site| {
        let (mut contents, mut rng) = (fragment(site, 8), Rng::new(3));
        let (other, there) = site.volume.mount_with("two", "datacache=0");
        let open = |at: &PathBuf| File::options().read(true).write(true).open(at.join("file"));
        let [local, remote] = [&there, &site.at].map(|at| open(at).unwrap());
        for nth in 0..7 * MIB / READ_BYTES {
            expect(&local, &contents, nth * READ_BYTES, READ_BYTES);
            let writer = if nth % 16 == 15 { &remote } else { &local };
            let mut ahead = || (nth + 1) * READ_BYTES + rng.below(MIB / PAGE) * PAGE;
            let [punched, moved, overwritten] = [(); 3].map(|()| ahead());
            for at in [punched, moved] {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(writer, punch, at, PAGE).unwrap();
                contents[at as usize..][..PAGE as usize].fill(0);
            }
            for at in [moved, overwritten] {
                let data = page(at / PAGE, nth + 1);
                writer.write_all_at(&data, at).unwrap();
                contents[at as usize..][..data.len()].copy_from_slice(&data);
            }
        }
        drop((local, remote));
        other.stop();
    });
}

#[test]
fn idle_mount_has_little_anonymous_memory() {
    let Some(volume) = Volume::make("64M") else { return };
    let _server = volume.serve();
    let (mount, _) = volume.mount_with("one", "metacache=256");
    let status = fs::read_to_string(format!("/proc/{}/status", mount.process.id())).unwrap();
    let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1).unwrap();
    assert!(kib.parse::<u64>().unwrap() >> 10 <= 30, "{kib} KiB");
    mount.stop();
}
