//! Several blocks are corrupt or unreadable at once, with the manifest among them.
//!
//! A file is then as it was, or the report covers it. No user can read what another wrote, unless
//! the volume is closed.

use super::disk::{Disk, restores, root, runs, spoiled};
use super::power_cuts::cut_each_write;
use crate::storage::every_block::files::{self, File, Files};
use crate::storage::every_block::history::{Sample, mount};
use crate::storage::every_block::verdict::grants_more;
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::{BLOCK_BYTES, Ino};
use outrider_core::lsm::picker::Policy;
use outrider_core::server::ServerLimits;
use outrider_direct::Error;
use outrider_direct::repair::report::{Gap, Outcome, Report};
use outrider_tests::crash::parts::{Part, Place, parts};
use outrider_tests::crash::volume::MountedImage;
use outrider_tests::fixtures::volumes::Tree;
use outrider_tests::model::User;
use outrider_tests::model::script::{OpenArg, Step, Subject};
use outrider_tests::model::walk::Walk;
use outrider_tests::sim::cluster::volume::{formatted, formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;
use std::ops::Range;

/// Mounts an image, takes these steps as root, and unmounts it. Few runs are not compacted.
pub(super) fn served(image: &DiskImage, power: u8, steps: &[Step]) -> DiskImage {
    let compaction = Policy { level_0_runs: 32, ..Policy::STANDARD };
    let limits = ServerLimits { compaction, ..ServerLimits::for_clients(4) };
    let cluster = MountedImage::with_limits(image.clone(), volume(image).unwrap(), power, limits);
    cluster.mount().unwrap();
    let mut walk = Walk::over(cluster.clone());
    steps.iter().for_each(|step| drop(walk.run(&User::ROOT, step).unwrap()));
    cluster.unmount().unwrap();
    let mut image = cluster.world().borrow().disk().image();
    image.merge_overlay();
    image
}

/// Creates a private file of a user. Each of its bytes is the user's ID.
pub(super) fn create(name: &'static str, uid: u8, blocks: u32) -> [Step; 4] {
    let how =
        OpenArg { read: true, write: true, create: Some(0o600), truncate: true, append: false };
    [
        Step::Open { slot: 0, path: vec![name], how },
        Step::Write { slot: 0, at: 0, len: blocks * BLOCK_BYTES as u32, byte: uid },
        Step::Close { slot: 0 },
        Step::Chown { path: vec![name], uid: Some(uid.into()), gid: None },
    ]
}

fn blocks_of(run: &ManifestEntry) -> Range<u64> {
    run.extent().start().0..run.extent().end().0
}

fn read_files(image: &DiskImage) -> Result<Files, String> {
    let mut cluster = mount(image.clone(), volume(image).ok_or("no super block")?, 9)?;
    files::read(&mut cluster).map_err(|error| format!("reading fails: {error:?}"))
}

/// A volume on which the second user has written into the blocks of the first one's deleted files.
pub(super) struct Reused {
    image: DiskImage,
    /// The volume before that deletion.
    before: DiskImage,
}

impl Reused {
    pub(super) fn new(is_redundant: bool) -> Reused {
        let (image, _) = if is_redundant { formatted(1) } else { formatted_without_redundancy(1) };
        let own = [create("kept", 1, 1), create("one", 1, 30), create("two", 1, 30)];
        let before = served(&image, 1, &own.concat());
        let image = served(&before, 2, &["one", "two"].map(|it| Step::Unlink { path: vec![it] }));
        let secrets = ["a", "b", "c", "d"].map(|name| create(name, 2, 30));
        let image = served(&image, 3, &secrets.concat());
        let image = served(&image, 4, &[Step::Unlink { path: vec!["b"] }]);
        let is_reused = |at| before.block(at).0 == [1; BLOCK_BYTES] && image.block(at).0[0] == 2;
        assert!(before.written(0..before.blocks()).any(is_reused), "no block is reused");
        Reused { image, before }
    }

    /// The volume without its manifest, and without the runs that followed the deleted file.
    pub(super) fn without_later_runs(&self) -> DiskImage {
        let (earlier, all) = (runs(&self.before), runs(&self.image));
        assert!(earlier.iter().all(|(_, old)| all.iter().any(|(_, run)| old.run == run.run)));
        let later = all.iter().filter(|(_, run)| earlier.iter().all(|(_, old)| old.run != run.run));
        let top = root(&self.image).fields().manifest.node.blkno().0;
        let nodes = top..top + volume(&self.image).unwrap().volume().node_blocks();
        spoiled(&self.image, later.flat_map(|(_, run)| blocks_of(run)).chain(nodes))
    }
}

/// Fails if an open volume lets a user read a byte that another wrote.
fn shows_only_own_data(image: &DiskImage) -> Result<(), String> {
    let is_foreign = |file: &&File| {
        file.attr.uid != 0 && file.data.iter().any(|it| ![0, file.attr.uid].contains(&(*it).into()))
    };
    match volume(image).ok_or("no super block")?.is_closed() {
        true => Ok(()),
        false => match read_files(image)?.values().find(is_foreign) {
            Some(file) => Err(format!("user {} reads the data of another", file.attr.uid)),
            None => Ok(()),
        },
    }
}

/// Draws blocks: single ones of any kind, whole runs, nodes of the manifest, or all fixed blocks.
fn draw(rng: &mut Rng, image: &DiskImage, places: &[Place]) -> Vec<u64> {
    let copies = volume(image).unwrap().volume().node_blocks();
    let is_manifest = |place: &&Place| place.part == Part::Node(Tree::Manifest as u8);
    let nodes: Vec<&Place> = places.iter().filter(is_manifest).collect();
    let (all_runs, mut blknos) = (runs(image), Vec::new());
    for _ in 0..rng.within(2..=5) {
        let (place, node) = (rng.pick(places).unwrap(), rng.pick(&nodes).unwrap().blkno.0);
        blknos.extend(match rng.below(16) {
            0 => 0..FIRST_BLKNO.0,
            1..=4 => node..node + copies,
            5..=9 => blocks_of(&rng.pick(&all_runs).unwrap().1),
            _ if matches!(place.part, Part::Node(_)) => place.blkno.0..place.blkno.0 + copies,
            _ => place.blkno.0..place.blkno.0 + 1,
        });
    }
    blknos
}

/// Repairs the volume after the draw of each seed, and judges the result.
fn repair_draws(
    (name, image): (&str, &DiskImage),
    seeds: impl IntoIterator<Item = u64>,
    judge: impl Fn(&DiskImage, &Report) -> Result<(), String>,
) -> Result<(), String> {
    let places = parts(image, &volume(image).unwrap());
    let (mut open, mut closed, mut refused) = (0, 0, 0);
    for seed in seeds {
        let blknos = draw(&mut Rng::new(seed), image, &places);
        let failed = |what| format!("{name}, seed {seed}, blocks {blknos:?}: {what}");
        let unreadable = if seed % 2 == 0 { &[] } else { &blknos[..] };
        let mut disk = Disk::with_unreadable(&spoiled(image, blknos.clone()), unreadable);
        match disk.repair() {
            Ok(report) => {
                *if report.is_closed { &mut closed } else { &mut open } += 1;
                judge(&disk.image, &report)
                    .map_err(|what| failed(format!("{what}: {report:?}")))?;
            }
            Err(Error::Super(_) | Error::NoManifest | Error::DeadRuns { .. })
                if !disk.is_written() =>
            {
                refused += 1;
            }
            Err(error) => return Err(failed(error.to_string())),
        }
    }
    println!("{name}: {open} repairs leave it open, {closed} close it, {refused} are refused");
    Ok(())
}

pub(super) fn reused_blocks_stay_private(count: u64) -> Result<(), String> {
    for (name, is_redundant) in [("reused", false), ("reused, redundant", true)] {
        let reused = Reused::new(is_redundant);
        let mut disk = Disk::new(&reused.without_later_runs());
        disk.repair_cleanly()?;
        shows_only_own_data(&disk.image)?;
        repair_draws((name, &reused.image), 0..count, |image, _| shows_only_own_data(image))?;
    }
    Ok(())
}

#[test]
fn no_user_reads_the_data_of_another() {
    reused_blocks_stay_private(trials(20)).unwrap();
}

/// Whether the report names the file, or says that more may be lost where the file was.
fn is_covered(report: &Report, ino: Ino, file: &File) -> bool {
    let in_gap = |gap: &Gap| match gap {
        Gap::Inodes { first, last } => (*first..=*last).contains(&ino),
        Gap::Entries { dir, .. } => file.names.iter().any(|(parent, _)| parent == dir),
    };
    report.files.iter().any(|it| it.ino == ino && it.outcome != Outcome::Corrected)
        || report.gaps.iter().any(in_gap)
        || report.notes.iter().any(|note| note.may_lose_data)
}

#[test]
fn each_file_is_intact_or_reported() {
    for (name, is_redundant) in [("history", false), ("history, redundant", true)] {
        let sample = Sample::new(is_redundant);
        let judge = |image: &DiskImage, report: &Report| {
            let found = read_files(image)?;
            for (ino, old) in sample.files.iter().filter(|(ino, it)| !is_covered(report, **ino, it))
            {
                let seen =
                    |file: &File| (file.names.clone(), file.data.clone(), file.xattrs.clone());
                if found.get(ino).map(seen) != Some(seen(old)) {
                    return Err(format!("{ino} differs unreported"));
                }
            }
            let is_exposed = |(ino, new): &(&Ino, &File)| grants_more(sample.files.get(ino), new);
            let exposed = found.iter().find(is_exposed).filter(|_| !report.is_closed);
            exposed.map_or(Ok(()), |(ino, new)| {
                let old = sample.files.get(ino).map(|old| (old.attr, &old.names));
                Err(format!("{ino} grants more: {old:?} became {:?}", (new.attr, &new.names)))
            })
        };
        // With these seeds a run of unknown order has a hole, a leaf looks like the manifest, and
        // a dead run makes up for a lost one.
        let seeds = (0..trials(8)).chain([280, 762, 1339]);
        repair_draws((name, &sample.image), seeds, judge).unwrap();
    }
}

/// Whether the volume is closed after each interrupted repair is run again.
pub(super) fn closing_survives_power_cuts() -> Result<(), String> {
    let mut whole = Disk::new(&Reused::new(false).without_later_runs());
    whole.repair_cleanly()?;
    cut_each_write(&whole.recording, |_, image| {
        let mut disk = Disk::new(&image);
        let is_closed = disk.repair().map_err(|error| error.to_string())?.is_closed;
        is_closed.ok_or("the volume is open".to_owned())
    })
}

#[test]
fn interrupted_repair_leaves_no_uncertain_volume_open() {
    closing_survives_power_cuts().unwrap();
}

#[test]
fn run_is_found_by_its_parity_block() {
    let image = Reused::new(true).image;
    let top = root(&image).fields().manifest.node.blkno().0;
    let firsts = runs(&image).into_iter().map(|(_, run)| run.blkno.get());
    restores(&spoiled(&image, firsts.chain([top, top + 1])), &image).unwrap();
}

#[test]
fn small_run_that_is_lost_whole_does_not_dissolve_the_tree() {
    let names: Vec<&str> = (0..300).map(|number| &*format!("file-{number}").leak()).collect();
    let steps: Vec<Step> = names.iter().flat_map(|name| create(name, 1, 1)).collect();
    let before = served(&formatted(1).0, 1, &steps);
    let chmod = |name| Step::Chmod { path: vec![name], mode: 0o644 };
    let image = served(&before, 2, &[chmod(names[0]), chmod(names[299])]);
    let mut disk = Disk::new(&spoiled(&image, blocks_of(&runs(&image)[0].1)));
    let report = disk.repair_cleanly().unwrap();
    assert!(report.is_closed && report.to_restore().count() == 1, "{report:?}");
    let (old, new) = (read_files(&before).unwrap(), read_files(&disk.image).unwrap());
    assert!(old.values().skip(1).eq(new.values().skip(1)));
}
