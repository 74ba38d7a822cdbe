//! The parts of the benchmark: how each ages its volume, and what it counts then.

use super::files::{
    BLOCK, MIB, PAGE, get, put, put_attribute, replace, reserve, sample, write_pages,
};
use super::site::Site;
use fastrand::Rng;
use rustix::fs::{FallocateFlags, fallocate};
use std::f64::consts::TAU;
use std::fs;
use std::io::{ErrorKind, Result};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

const SEED: u64 = 1;
const SMALL_FILE_BYTES: u64 = 3000;

/// A load, and its rows in the table.
pub(super) struct Part {
    pub(super) name: &'static str,
    /// The size of its volume.
    pub(super) mib: u64,
    /// The volume has the feature `snapshots`, which also allows clones.
    pub(super) has_snapshots: bool,
    pub(super) suits_btrfs: bool,
    /// Returns a cell for each row.
    pub(super) run: fn(&mut Site) -> Result<Vec<String>>,
    pub(super) rows: &'static [&'static str],
}

pub(super) const PARTS: &[Part] = &[
    Part {
        name: "fragments",
        mib: 4096,
        has_snapshots: true,
        // btrfs frees no punched part of an extent.
        suits_btrfs: false,
        run: fragments,
        rows: &["ENOSPC under snapshots, with the free space in fragments"],
    },
    Part {
        name: "database",
        mib: 1024,
        has_snapshots: true,
        suits_btrfs: true,
        run: database,
        rows: &[
            "waits for each MiB read of a new database",
            "waits for each MiB read of an aged database",
            "the same, in reads of 8 KiB",
            "extents for each MiB of that database",
            "bytes written for each byte changed in it",
            "bytes held by snapshots for each byte changed",
            "extents for each MiB of a copy of it",
        ],
    },
    Part {
        name: "holes",
        mib: 16384,
        has_snapshots: false,
        suits_btrfs: true,
        run: holes,
        rows: &[
            "extents for each MiB of a large file, after small ones were deleted",
            "flushes for each MiB written to it",
        ],
    },
    Part {
        name: "full",
        mib: 2048,
        has_snapshots: false,
        suits_btrfs: true,
        run: full,
        rows: &[
            "extents for each MiB of a large file on a nearly full volume",
            "waits for each MiB read of it",
        ],
    },
    Part {
        name: "removal",
        mib: 4096,
        has_snapshots: true,
        suits_btrfs: true,
        run: removal,
        rows: &["waits of another host's neighbouring file, while an aged image is deleted"],
    },
    Part {
        name: "checkpoint",
        mib: 1024,
        has_snapshots: true,
        suits_btrfs: true,
        run: checkpoint,
        rows: &["waits for 512 scattered writes and an fsync after a snapshot"],
    },
    Part {
        name: "overwrites",
        mib: 1024,
        has_snapshots: false,
        suits_btrfs: true,
        run: overwrites,
        rows: &["flushes for a small file's first overwrite"],
    },
    Part {
        name: "garbage",
        mib: 2048,
        has_snapshots: false,
        suits_btrfs: true,
        run: garbage,
        rows: &["growth of metadata under constant turnover"],
    },
    Part {
        name: "scrub",
        mib: 1024,
        has_snapshots: true,
        suits_btrfs: true,
        run: scrub,
        rows: &["blocks that a scrub reads for each stored one, with 20 clones"],
    },
    Part {
        name: "repair",
        mib: 2048,
        has_snapshots: true,
        // Its check is its repair without writes.
        suits_btrfs: false,
        run: repair,
        rows: &["what `repair -n` reads with 38 snapshots, against `check`"],
    },
];

fn ratio(count: u64, per: u64) -> String {
    let value = count as f64 / per as f64;
    format!("{value:.*}", if value < 10.0 { 2 } else { 1 })
}

fn fragments(site: &mut Site) -> Result<Vec<String>> {
    const FILES: u64 = 1000;
    const PIECE: u64 = 32 << 10;
    let rng = &mut Rng::with_seed(SEED);
    (0..FILES).try_for_each(|name| put_attribute(&site.at(name)).map(drop))?;
    site.settle()?;
    let pieces = (site.bytes_free()? - 8 * MIB) / PIECE;
    let filler = reserve(&site.at("../filler"), pieces * PIECE)?;
    let mut punched = sample(rng, pieces, pieces / 5);
    punched.sort_unstable();
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    punched.iter().try_for_each(|piece| fallocate(&filler, punch, piece * PIECE, PIECE))?;
    site.settle()?;
    for _ in 0..30 {
        site.snapshot()?;
        let mut names = sample(rng, FILES, FILES / 5).into_iter();
        match names.try_for_each(|name| replace(&site.at(name), put_attribute)) {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                let (free, used) = (site.bytes_free()?, site.bytes_used()?);
                return Ok(vec![format!("yes, with {} % free", 100 * free / (free + used))]);
            }
            replaced => replaced.and_then(|()| site.sync())?,
        }
    }
    Ok(vec!["no".to_owned()])
}

fn database(site: &mut Site) -> Result<Vec<String>> {
    const SIZE_MIB: u64 = 128;
    const ROUNDS: u64 = 27;
    const PAGES: u64 = 256;
    const KEPT: u64 = 8;
    let (rng, path) = (&mut Rng::with_seed(SEED), site.at("database"));
    let read_waits = |site: &mut Site, bytes| {
        site.remount()?;
        site.count(|| get(&path, bytes)).map(|counts| ratio(counts.waits, SIZE_MIB))
    };
    put(&path, SIZE_MIB * MIB)?.sync_all()?;
    let (fresh, used) = (read_waits(site, MIB)?, site.bytes_used()?);
    site.disk.take_counts();
    for _ in 0..ROUNDS {
        site.snapshot()?;
        site.keep_snapshots(KEPT)?;
        for pages in sample(rng, SIZE_MIB * MIB / PAGE, PAGES).chunks(32) {
            write_pages(&path, pages, PAGE)?.sync_data()?;
        }
    }
    let written = ratio(site.disk.counts().blocks_written * BLOCK, ROUNDS * PAGES * PAGE);
    site.remount()?;
    let held = ratio(site.bytes_used()?.saturating_sub(used), KEPT * PAGES * PAGE);
    site.keep_snapshots(0)?;
    let (aged, in_pages) = (read_waits(site, MIB)?, read_waits(site, PAGE)?);
    let copy = "cp --reflink=never live/database live/copy; sync live/copy";
    site.sh(copy, copy)?;
    let extents = |name| site.extents(name).map(|count| ratio(count, SIZE_MIB));
    Ok(vec![fresh, aged, in_pages, extents("database")?, written, held, extents("copy")?])
}

/// The name of a file in a tree with 100 in each directory.
fn in_tree(number: u64) -> String {
    format!("{}/file-{number:08}", number / 100)
}

fn put_tree(site: &Site, files: u64, bytes: u64) -> Result<()> {
    (0..files.div_ceil(100)).try_for_each(|dir| fs::create_dir(site.at(dir)))?;
    (0..files).try_for_each(|number| put(&site.at(in_tree(number)), bytes).map(drop))?;
    site.sync()
}

fn holes(site: &mut Site) -> Result<Vec<String>> {
    const FILES: u64 = 12_000;
    const SIZE_MIB: u64 = 16;
    put_tree(site, FILES, SMALL_FILE_BYTES)?;
    for number in sample(&mut Rng::with_seed(SEED), FILES, FILES / 2) {
        fs::remove_file(site.at(in_tree(number)))?;
    }
    site.settle()?;
    site.remount()?;
    let counts = site.count(|| put(&site.at("large"), SIZE_MIB * MIB)?.sync_all())?;
    Ok(vec![ratio(site.extents("large")?, SIZE_MIB), ratio(counts.flushes, SIZE_MIB)])
}

/// A file size from a log-normal distribution with a median of 32 KiB, up to 16 MiB.
fn mixed_size(rng: &mut Rng) -> u64 {
    let normal = (-2.0 * (1.0 - rng.f64()).ln()).sqrt() * (TAU * rng.f64()).cos();
    (1 + (2.0 + 2.2 * normal).exp() as u64).min(4096) * BLOCK
}

fn full(site: &mut Site) -> Result<Vec<String>> {
    const DIRS: u64 = 16;
    const SIZE_MIB: u64 = 64;
    let (rng, goal) = (&mut Rng::with_seed(SEED), site.bytes_free()? / 10 * 9);
    let (mut files, mut made, mut used) = (Vec::new(), 0, 0);
    (0..DIRS).try_for_each(|dir| fs::create_dir(site.at(dir)))?;
    for deleted_percent in [20, 20, 20, 20, 20, 5] {
        while used < goal {
            let (path, bytes) = (site.at(format!("{}/{made}", made % DIRS)), mixed_size(rng));
            reserve(&path, bytes)?;
            files.push((path, bytes));
            (made, used) = (made + 1, used + bytes);
        }
        rng.shuffle(&mut files);
        for (path, bytes) in files.drain(..files.len() * deleted_percent / 100) {
            fs::remove_file(path)?;
            used -= bytes;
        }
        site.settle()?;
    }
    site.remount()?;
    put(&site.at("large"), SIZE_MIB * MIB)?.sync_all()?;
    site.remount()?;
    let counts = site.count(|| get(&site.at("large"), MIB))?;
    Ok(vec![ratio(site.extents("large")?, SIZE_MIB), ratio(counts.waits, SIZE_MIB)])
}

fn removal(site: &mut Site) -> Result<Vec<String>> {
    const EXTENTS: u64 = 20_000;
    put(&site.at("neighbour"), BLOCK)?;
    put(&site.at("image"), 0)?.set_len(EXTENTS * PAGE)?;
    let pages = sample(&mut Rng::with_seed(SEED), EXTENTS, EXTENTS);
    write_pages(&site.at("image"), &pages, BLOCK)?.sync_all()?;
    site.clone_file("image", "clone")?;
    site.settle()?;
    let (neighbour, mut worst) = (site.on_other_mount("neighbour")?, 0);
    get(&neighbour, BLOCK)?;
    let (disk, is_removed) = (&site.disk, AtomicBool::new(false));
    let probe = || {
        while !is_removed.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(100));
            let before = disk.counts().waits;
            get(&neighbour, BLOCK)?;
            worst = worst.max(disk.counts().waits - before);
        }
        Ok(())
    };
    site.count(|| {
        thread::scope(|scope| {
            let probe = scope.spawn(probe);
            let removed = fs::remove_file(site.at("clone")).and_then(|()| site.settle());
            is_removed.store(true, Ordering::Relaxed);
            removed.and(probe.join().expect("the probe does not panic"))
        })
    })?;
    Ok(vec![worst.to_string()])
}

fn checkpoint(site: &mut Site) -> Result<Vec<String>> {
    let (path, pages) = (site.at("database"), Vec::from_iter((0..512).map(|nth| nth * 32)));
    put(&path, 128 * MIB)?.sync_all()?;
    site.snapshot()?;
    Ok(vec![site.count(|| write_pages(&path, &pages, PAGE)?.sync_all())?.waits.to_string()])
}

fn overwrites(site: &mut Site) -> Result<Vec<String>> {
    const FILES: u64 = 300;
    put_tree(site, FILES, PAGE)?;
    site.remount()?;
    let overwrite = |number| write_pages(&site.at(in_tree(number)), &[0], BLOCK).map(drop);
    let counts = site.count(|| (0..FILES).try_for_each(overwrite).and_then(|()| site.sync()))?;
    Ok(vec![ratio(counts.flushes, FILES)])
}

fn garbage(site: &mut Site) -> Result<Vec<String>> {
    const FILES: u64 = 4000;
    (0..FILES).try_for_each(|name| put_attribute(&site.at(name)).map(drop))?;
    site.settle()?;
    let (mut rng, fresh) = (Rng::with_seed(SEED), site.metadata_bytes()?);
    (0..4 * FILES).try_for_each(|_| replace(&site.at(rng.u64(..FILES)), put_attribute))?;
    site.sync()?;
    Ok(vec![ratio(site.metadata_bytes()?, fresh)])
}

fn scrub(site: &mut Site) -> Result<Vec<String>> {
    const BYTES: u64 = 64 * MIB;
    put(&site.at("template"), BYTES)?.sync_all()?;
    (0..20).try_for_each(|name| site.clone_file("template", name))?;
    site.settle()?;
    let read = site.blocks_read("outrider scrub --data --rate 100G .", "btrfs scrub start -B .")?;
    Ok(vec![ratio(read, BYTES / BLOCK)])
}

fn repair(site: &mut Site) -> Result<Vec<String>> {
    const FILES: u64 = 40_000;
    let rng = &mut Rng::with_seed(SEED);
    put_tree(site, FILES, SMALL_FILE_BYTES)?;
    for _ in 0..38 {
        site.snapshot()?;
        for number in sample(rng, FILES, FILES / 100) {
            replace(&site.at(in_tree(number)), |path| put(path, SMALL_FILE_BYTES))?;
        }
    }
    site.settle()?;
    site.stop()?;
    let read = |command| site.blocks_read(&format!("outrider {command} $DEVICE"), "false");
    Ok(vec![ratio(read("repair -n")?, read("check")?)])
}
