//! Corruption of every on-disk structure: it is reported with its address and kind, and never
//! accepted as valid data.
//!
//! The volume has all file types and all trees, and loses power while in use. It is then read by
//! `check`, and by a server and a mount. The last two need not detect the corruption: they may not
//! read the block, and the super block and quorum blocks are redundant. Without the newest root no
//! server starts, until an operator discards the lost commits. The volume has no redundancy, unless
//! a test says so.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use outrider_cluster::process::{program, until};
use outrider_core::check::{Finding, Id, Problem};
use outrider_core::client::op::{RenameMode, XattrMode};
use outrider_core::error::Corruption;
use outrider_core::format::block::{ExpectedHeader, Magic, header, open, seal};
use outrider_core::format::item::FileKind;
use outrider_core::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use outrider_core::format::quorum::{Slot, SlotRecord, parse};
use outrider_core::format::root::RootBlock;
use outrider_core::format::super_block::{Super, SuperError, Unverified};
use outrider_core::format::{BLOCK_BYTES, Block, CommitNo, Term};
use outrider_core::quorum::{Refusal, Role};
use outrider_core::server::Server;
use outrider_core::tune::{forget_commits, stopped_record};
use outrider_tests::check::image::check;
use outrider_tests::crash::parts::{Part, Place, parts};
use outrider_tests::crash::recovery::tree as files;
use outrider_tests::crash::volume::{LIVELOCK, MountedImage, Tree, empty_volume};
use outrider_tests::model::User;
use outrider_tests::model::script::{OpenArg, Step, Subject};
use outrider_tests::model::walk::Walk;
use outrider_tests::sim::cluster::volume::formatted_without_redundancy;
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::World;
use std::assert_matches;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;
use zerocopy::FromBytes;

/// A volume that lost power while it was in use.
struct Sample {
    image: DiskImage,
    volume: Super,
    places: Vec<Place>,
    /// Its files.
    tree: Tree,
}

/// Files of all types.
fn populate(mount: &mut Walk<MountedImage>, number: usize) {
    let names = ["file", "fifo", "link", "dir", "other"];
    let [file, fifo, link, dir, other] = names.map(|name| vec!["top", name]);
    let how = OpenArg { read: true, write: true, create: None, truncate: false, append: false };
    let create = OpenArg { create: Some(0o644), ..how };
    let name = ["user.one", "user.two"][number % 2];
    let calls = [
        Step::Mkdir { path: vec!["top"], mode: 0o755 },
        Step::Open { slot: 0, path: file.clone(), how: create },
        Step::Write { slot: 0, at: 5000 * number as u64, len: 9000, byte: 7 + number as u8 },
        Step::Close { slot: 0 },
        Step::Mknod { path: fifo, kind: FileKind::Fifo, mode: 0o600 },
        Step::Symlink { target: "somewhere/else", path: link },
        Step::Link { path: file.clone(), to: other.clone() },
        Step::Mkdir { path: dir.clone(), mode: 0o700 },
        Step::Setxattr { path: file.clone(), name, value: vec![9; 900], mode: XattrMode::Any },
        Step::Rename { path: other, to: vec!["top", "dir", "x"], mode: RenameMode::Replace },
        // An open orphan when the power fails.
        Step::Open { slot: 1, path: vec!["gone"], how: create },
        Step::Write { slot: 1, at: 0, len: 100_000, byte: 5 },
        Step::Unlink { path: vec!["gone"] },
    ];
    for call in calls {
        // Errors for existing files are ignored.
        let _ = mount.run(&User::ROOT, &call);
    }
}

/// Whether the newest root is the last confirmed commit according to quorum slot 0.
fn is_confirmed(image: &DiskImage, volume: &Super) -> bool {
    let slot = Slot::new(0).unwrap();
    let block = image.block(slot.blkno(QUORUM_BLKNO).0);
    let parsed = parse(block, &volume.volume(), QUORUM_BLKNO, slot).unwrap().unwrap();
    let places = parts(image, volume);
    let root = places.iter().find(|place| place.part == Part::Root).unwrap();
    parsed.confirmed == rank(image, root)
}

/// The term and the number of a root's commit.
fn rank(image: &DiskImage, root: &Place) -> (Term, CommitNo) {
    let block = image.block(root.blkno.0);
    let term = RootBlock::ref_from_bytes(&block.0).unwrap().term.into();
    (term, CommitNo(header(block).seq.get()))
}

fn sample() -> Sample {
    sample_on(formatted_without_redundancy(1))
}

fn sample_on((mut image, volume): (DiskImage, Super)) -> Sample {
    for power in 1..4 {
        let cluster = MountedImage::new(image, volume, power);
        cluster.mount().unwrap();
        let mut mount = Walk::over(cluster.clone());
        // Meanwhile the mount that crashed before is evicted, and its loans are quarantined.
        cluster.world().borrow_mut().run_until(Duration::from_secs(8), |_| false).unwrap();
        for number in 0..4 {
            populate(&mut mount, number + usize::from(power));
            cluster.idle().unwrap();
        }
        image = loop {
            cluster.quiesce().unwrap();
            let image = cluster.world().borrow().disk().image();
            // A commit may just have begun again.
            if is_confirmed(&image, &volume) {
                break image;
            }
        };
    }
    assert_eq!(check(&image, &volume), []);
    let tree = files(image.clone(), &volume, 9).unwrap();
    assert!(tree.len() > 6, "{tree:?}");
    let places = parts(&image, &volume);
    Sample { image, volume, places, tree }
}

/// Marks quorum slot 0 as stopped, with this confirmed commit or none.
fn set_confirmed(image: &mut DiskImage, volume: &Super, confirmed: Option<(Term, CommitNo)>) {
    let (slot, key) = (Slot::new(0).unwrap(), volume.volume());
    let blkno = slot.blkno(QUORUM_BLKNO);
    let parsed = parse(image.block(blkno.0), &key, QUORUM_BLKNO, slot);
    let last = parsed.unwrap().unwrap();
    let stopped = stopped_record(slot, parsed, last.host, &[]).unwrap().unwrap_or(last);
    let record = match confirmed {
        Some(confirmed) => {
            let highest_round = stopped.highest_round.max(confirmed.0.round());
            SlotRecord { confirmed, highest_round, ..stopped }
        }
        None => forget_commits(stopped),
    };
    let mut block = Block::ZERO;
    record.emit(&mut block, &key, QUORUM_BLKNO);
    image.write(blkno.0, Rc::new(block));
}

/// The reason why a server on this image refuses to run, if it does so within a minute.
fn refusal(image: &DiskImage, volume: &Super) -> Option<Refusal> {
    let cluster = MountedImage::new(image.clone(), *volume, 9);
    let mut refusal = None;
    cluster
        .world()
        .borrow_mut()
        .run_until(Duration::from_secs(60), |world| {
            if let Some(Role::Refused(why)) = role(world) {
                refusal = Some(why);
            }
            refusal.is_some()
        })
        .unwrap();
    refusal
}

fn role(world: &World) -> Option<Role> {
    world.guest::<Server<'static>>(HostId(0)).map(|server| server.voter().role())
}

impl Sample {
    /// One place of each part.
    fn one_of_each(&self) -> Vec<Place> {
        let all: BTreeMap<Part, Place> =
            self.places.iter().rev().map(|place| (place.part, *place)).collect();
        all.into_values().collect()
    }

    fn corrupted(&self, place: &Place, change: impl FnOnce(&mut Block)) -> DiskImage {
        let mut image = self.image.clone();
        let mut block = Block(image.block(place.blkno.0).0);
        change(&mut block);
        image.write(place.blkno.0, Rc::new(block));
        image
    }

    /// Whether `check` reports this corruption for the block.
    fn is_found(&self, image: &DiskImage, place: &Place, what: Option<Corruption>) -> bool {
        let is_expected = |finding: &Finding| {
            let Problem::Corrupt(wrong) = finding.wrong else { return false };
            let first = matches!(place.part, Part::Super | Part::Spare);
            finding.blkno == place.blkno && (first || what.is_none_or(|what| what == wrong))
        };
        check(image, &self.volume).iter().any(is_expected)
    }

    /// Whether a server and a mount fail on this image. Otherwise they must see the original files,
    /// and the corrupt block must not be the newest root.
    fn is_refused(&self, image: DiskImage, place: &Place, context: &str) -> bool {
        match files(image, &self.volume, 9) {
            Ok(found) => {
                assert!(place.part != Part::Root, "{context}: it is not missed");
                assert!(found == self.tree, "{context}: {found:?}");
                false
            }
            Err(what) => {
                assert!(!what.starts_with(LIVELOCK), "{context}: {what}");
                true
            }
        }
    }
}

/// Outcomes of the corruptions, by part.
#[derive(Default)]
struct Outcomes(BTreeMap<Part, [u64; 4]>);

impl Outcomes {
    fn add(&mut self, part: Part, counts: [u64; 4]) {
        let outcomes = self.0.entry(part).or_default();
        outcomes.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
    }

    fn print(&self, what: &str) {
        let sum = |at: usize| self.0.values().map(|counts| counts[at]).sum::<u64>();
        println!("counted: {what}: {}, found by the check {}", sum(0), sum(1));
        println!("{what}: corruptions, found by the check, starts refused, starts unharmed");
        for (part, counts) in &self.0 {
            println!("  {:<10} {counts:?}", format!("{part:?}"));
        }
    }
}

#[test]
fn all_trees_and_all_kinds_of_blocks_are_there() {
    let sample = sample();
    let there: Vec<Part> = sample.one_of_each().iter().map(|place| place.part).collect();
    println!("{} blocks: {there:?}", sample.places.len());
    for kind in [1, 2, 3, 4, 5, 6, 8] {
        assert!(there.contains(&Part::Node(kind)), "no tree of kind {kind}");
    }
    assert!(there.contains(&Part::Items) && there.contains(&Part::Filter));
}

#[test]
fn every_flipped_byte_fails_block_verification() {
    let sample = sample();
    let mut flips = 0;
    for place in sample.one_of_each() {
        let block = sample.image.block(place.blkno.0);
        let (part, blkno) = (place.part, place.blkno);
        let seq = part.has_version().then(|| header(block).seq.get());
        let promise = ExpectedHeader { magic: part.magic(), blkno, seq };
        let volume = part.volume(&sample.volume);
        assert_eq!(open(block, &volume, &promise), Ok(()), "{place:?}");
        for byte in 0..BLOCK_BYTES {
            let mut corrupted = Block(block.0);
            corrupted.0[byte] ^= 1 << (byte % 8);
            let found = open(&corrupted, &volume, &promise);
            assert_eq!(found, Err(Corruption::Checksum), "byte {byte} of {place:?}");
            flips += 1;
        }
    }
    println!("counted: {flips} flipped bytes found");
}

#[test]
fn flipped_bytes_are_detected_by_readers() {
    let sample = sample();
    let mut outcomes = Outcomes::default();
    for place in sample.one_of_each() {
        let near = (0..64).chain((64..BLOCK_BYTES).step_by(199));
        for byte in near.chain([BLOCK_BYTES - 1]) {
            let image = sample.corrupted(&place, |block| block.0[byte] ^= 1 << (byte % 8));
            let context = format!("byte {byte} of {place:?}");
            assert!(sample.is_found(&image, &place, Some(Corruption::Checksum)), "{context}");
            outcomes.add(place.part, [1, 1, 0, 0]);
            if [0, 20, 50, 4095].contains(&byte) {
                let refused = sample.is_refused(image, &place, &context);
                outcomes.add(place.part, [0, 0, refused.into(), (!refused).into()]);
            }
        }
    }
    outcomes.print("flipped bytes");
    let refused = |part| outcomes.0.get(&part).is_some_and(|counts| counts[2] > 0);
    // A server needs its trees, and a mount needs items.
    for part in [Part::Node(1), Part::Node(3), Part::Node(4), Part::Items] {
        assert!(refused(part), "{part:?} is not read");
    }
}

#[test]
fn misdirected_stale_and_foreign_blocks_are_detected() {
    let sample = sample();
    let mut outcomes = Outcomes::default();
    let mut found = |place: &Place, image: DiskImage, what: Option<Corruption>, context: &str| {
        let context = format!("{context}: {place:?}");
        assert!(sample.is_found(&image, place, what), "{context}: {what:?}");
        let refused = sample.is_refused(image, place, &context);
        outcomes.add(place.part, [1, 1, refused.into(), (!refused).into()]);
    };
    for place in sample.one_of_each() {
        let (part, blkno) = (place.part, place.blkno);
        let volume = part.volume(&sample.volume);
        let seq = header(sample.image.block(blkno.0)).seq.get();
        let sealed = |magic: Magic, blkno, seq| {
            sample.corrupted(&place, |block| seal(block, &volume, magic, blkno, seq))
        };
        let other = if part.magic() == Magic::Btree { Magic::Root } else { Magic::Btree };
        found(&place, sealed(other, blkno, seq), Some(Corruption::Kind), "another kind");
        let misdirected = sealed(part.magic(), blkno.plus(1), seq);
        found(&place, misdirected, Some(Corruption::Misdirected), "another address");
        if part.has_version() {
            let stale = sealed(part.magic(), blkno, seq - 1);
            found(&place, stale, Some(Corruption::Stale), "an older version");
        }
        if !matches!(part, Part::Super | Part::Spare) {
            let mut volume = volume;
            volume.fsid ^= 1;
            let foreign =
                sample.corrupted(&place, |block| seal(block, &volume, part.magic(), blkno, seq));
            found(&place, foreign, Some(Corruption::Volume), "another volume");
        }
        // A root that is all zero has never been written.
        if !matches!(part, Part::Root | Part::OldRoot) {
            found(&place, sample.corrupted(&place, |block| block.0.fill(0)), None, "zeros");
        }
        // The same kind of block from elsewhere. Without two roots there is an older one.
        let is_twin = |twin: &&Place| twin.blkno != blkno && twin.part.magic() == part.magic();
        if part.magic() != Magic::Root
            && let Some(twin) = sample.places.iter().find(is_twin)
        {
            let mut image = sample.image.clone();
            let (one, two) = (image.block(blkno.0).clone(), image.block(twin.blkno.0).clone());
            image.write(blkno.0, two);
            image.write(twin.blkno.0, one);
            found(&place, image, Some(Corruption::Misdirected), "two blocks changed places");
        }
    }
    outcomes.print("other blocks");
}

/// With redundancy, `check` names the bad copy, and a server and a mount see all files.
#[test]
fn bad_copy_of_any_node_or_root_loses_nothing() {
    let sample = sample_on(empty_volume());
    let mut tried = 0;
    for first in &sample.places {
        let (id, mirror) = match first.part {
            Part::Node(_) => (Id::NodeCopy, first.blkno.plus(1)),
            Part::Root => (Id::RootCopy, sample.volume.other_root_copy(first.blkno).unwrap()),
            _ => continue,
        };
        for blkno in [first.blkno, mirror] {
            let image = sample.corrupted(&Place { blkno, ..*first }, |block| block.0.fill(0));
            let findings = check(&image, &sample.volume);
            let found: Vec<_> = findings.iter().map(|found| (found.id, found.blkno)).collect();
            assert_eq!(found, [(id, blkno)]);
            assert_eq!(files(image, &sample.volume, 9).as_ref(), Ok(&sample.tree), "{blkno}");
            tried += 1;
        }
    }
    assert!(tried >= 16, "{tried}");
}

#[test]
fn truncated_device_is_refused() {
    let sample = sample();
    let block = sample.image.block(SUPER_BLKNO.0);
    let blocks = sample.volume.blocks();
    for short in [0, 1, 17, blocks / 2, blocks - 1] {
        let verified = Unverified::new(block).verify(SUPER_BLKNO, short);
        assert_matches!(verified, Err(SuperError::Truncated { .. }), "{short}: {verified:?}");
    }
}

/// Changes meaningful bytes and fixes the checksum, as a hostile writer or a bug would. Any finding
/// is acceptable, but nothing may panic or hang.
#[test]
fn forged_blocks_cause_no_panic_or_hang() {
    let sample = sample();
    let mut outcomes = Outcomes::default();
    for place in sample.one_of_each() {
        let block = sample.image.block(place.blkno.0).clone();
        let means = |byte: &usize| *byte < 128 || block.0[*byte] != 0;
        let bytes: Vec<usize> = (32..BLOCK_BYTES).filter(means).collect();
        let stride = (bytes.len() / 100).max(1);
        for (turn, &byte) in bytes.iter().step_by(stride).enumerate() {
            let mut image = sample.image.clone();
            place.forge(&mut image, &sample.volume, |block| forge(block, byte, turn));
            let context = format!("byte {byte} of {place:?}, change {turn}");
            let found =
                survives(&context, || read_image(&image, &sample.volume, turn.is_multiple_of(8)));
            outcomes.add(place.part, found);
        }
    }
    outcomes.print("forged blocks");
}

/// `print` shows what is readable of a corrupt volume, or reports an error.
#[test]
fn corrupt_volume_can_be_printed() {
    // For each kind of block. Each change and section starts a process.
    const CHANGES: usize = 3;
    let mut sample = sample();
    // With the slot stopped, `print` does not look for a server to pin the root.
    set_confirmed(&mut sample.image, &sample.volume, None);
    let (dir, path) = (tempfile::tempdir().unwrap(), "volume");
    let file = File::create(dir.path().join(path)).unwrap();
    file.set_len(sample.volume.blocks() * BLOCK_BYTES as u64).unwrap();
    let write = |image: &DiskImage, blkno: u64| {
        file.write_all_at(&image.block(blkno).0, blkno * BLOCK_BYTES as u64).unwrap();
    };
    sample.places.iter().for_each(|place| write(&sample.image, place.blkno.0));
    let print = |section: &[&str], context: &str| {
        let mut command = Command::new(program());
        command.arg("print").arg(path).args(section).current_dir(dir.path());
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let ended = until(&format!("{context}: print ends"), || child.try_wait().unwrap());
        assert_matches!(ended.code(), Some(0 | 1), "{context}: {section:?} {ended}");
        ended.success()
    };
    let sections: [&[&str]; 3] = [&[], &["manifest"], &["items"]];
    assert!(sections.iter().all(|section| print(section, "nothing is corrupted")));
    let mut shown = [0, 0];
    for place in sample.one_of_each() {
        let block = sample.image.block(place.blkno.0);
        let bytes: Vec<usize> = (32..BLOCK_BYTES).filter(|byte| block.0[*byte] != 0).collect();
        let stride = (bytes.len() / CHANGES).max(1);
        for (turn, &byte) in bytes.iter().step_by(stride).enumerate() {
            let mut image = sample.image.clone();
            place.forge(&mut image, &sample.volume, |block| forge(block, byte, turn));
            write(&image, place.blkno.0);
            let context = format!("byte {byte} of {place:?}, change {turn}");
            for section in sections {
                shown[usize::from(print(section, &context))] += 1;
            }
        }
        write(&sample.image, place.blkno.0);
    }
    println!(
        "corrupted volumes printed: {} in part or not at all, {} as a whole",
        shown[0], shown[1]
    );
}

/// The numbers of runs only decide when to merge.
#[test]
fn a_root_may_be_wrong_about_its_numbers_of_runs() {
    let sample = sample();
    let root = sample.places.iter().find(|place| place.part == Part::Root).unwrap();
    for claimed in [0, 1 << 32, 1 << 63, u64::MAX] {
        let mut image = sample.image.clone();
        root.forge(&mut image, &sample.volume, |block| {
            RootBlock::mut_from_bytes(&mut block.0).unwrap().level_runs.fill(claimed.into());
        });
        let context = format!("{claimed} runs in each level");
        assert!(!check(&image, &sample.volume).is_empty(), "{context}");
        let seen = survives(&context, || files(image, &sample.volume, 9));
        assert_eq!(seen.as_ref(), Ok(&sample.tree), "{context}");
    }
}

/// An impossible count stops the server before it is written again.
#[test]
fn wrong_free_block_count_causes_no_panic() {
    let sample = sample();
    let root = sample.places.iter().find(|place| place.part == Part::Root).unwrap();
    let mut outcomes = Outcomes::default();
    for claimed in [0, 1, 63, 255, 1000, sample.volume.blocks() - 1, sample.volume.blocks()] {
        let mut image = sample.image.clone();
        root.forge(&mut image, &sample.volume, |block| {
            RootBlock::mut_from_bytes(&mut block.0).unwrap().free_blocks = claimed.into();
        });
        let context = format!("{claimed} free blocks");
        let seen = survives(&context, || read_image(&image, &sample.volume, true));
        assert_eq!(seen[1], 1, "{context}: the check finds it");
        outcomes.add(root.part, seen);
    }
    outcomes.print("wrong counts of free blocks");
}

fn is_stale(finding: &Finding) -> bool {
    (finding.id, finding.wrong) == (Id::Root, Problem::Corrupt(Corruption::Stale))
}

/// `check` and the server report a lost newest root. The server continues from the previous root
/// once the confirmed commit is forgotten.
#[test]
fn lost_root_blocks_service_until_commits_are_forgotten() {
    let sample = sample();
    let root = sample.places.iter().find(|place| place.part == Part::Root).unwrap();
    let confirmed = rank(&sample.image, root);
    let mut lost = sample.corrupted(root, |block| *block = Block::ZERO);
    let newest = match refusal(&lost, &sample.volume) {
        Some(Refusal::RootLost { confirmed: parsed, newest }) if parsed == confirmed => newest,
        other => panic!("{confirmed:?} is confirmed: {other:?}"),
    };
    assert!(newest < confirmed, "{newest:?} {confirmed:?}");
    assert!(check(&lost, &sample.volume).iter().any(is_stale));
    set_confirmed(&mut lost, &sample.volume, None);
    assert!(!check(&lost, &sample.volume).iter().any(is_stale));
    let found = files(lost, &sample.volume, 9).unwrap();
    assert!(found.len() > 6, "{found:?}");
}

/// No forged confirmation causes a panic, and forgetting it makes the volume usable.
#[test]
fn forged_confirmation_blocks_service_until_forgotten() {
    let sample = sample();
    let newest = sample.places.iter().find(|place| place.part == Part::Root).unwrap();
    let block = sample.image.block(newest.blkno.0);
    let term: Term = RootBlock::ref_from_bytes(&block.0).unwrap().term.into();
    let later = Term::new(term.round() + 1, 3);
    // An impossible commit number, and an old number in a later term.
    for forged in [(term, CommitNo(u64::MAX)), (later, CommitNo(1))] {
        let mut image = sample.image.clone();
        set_confirmed(&mut image, &sample.volume, Some(forged));
        let refused = refusal(&image, &sample.volume);
        assert_matches!(
            refused,
            Some(Refusal::RootLost { confirmed, .. }) if confirmed == forged,
            "{refused:?}"
        );
        assert!(check(&image, &sample.volume).iter().any(is_stale));
        set_confirmed(&mut image, &sample.volume, None);
        assert_eq!(files(image, &sample.volume, 9).as_ref(), Ok(&sample.tree));
    }
}

/// Changes a byte, or eight from there on.
fn forge(block: &mut Block, byte: usize, turn: usize) {
    let end = (byte + 8).min(BLOCK_BYTES);
    match turn % 4 {
        0 => block.0[byte] ^= 0x01,
        1 => block.0[byte] ^= 0x80,
        2 => block.0[byte..end].fill(0xff),
        _ => block.0[byte] = block.0[byte].wrapping_add(1),
    }
}

/// Runs `check` on an image and, if `start`, a server and a mount. Returns the outcome counts.
fn read_image(image: &DiskImage, volume: &Super, start: bool) -> [u64; 4] {
    let read = Unverified::new(image.block(SUPER_BLKNO.0)).verify(SUPER_BLKNO, volume.blocks());
    let volume = read.as_ref().unwrap_or(volume);
    let found = !check(image, volume).is_empty() || read.is_err();
    if !start || !volume.is_writable() || volume.needs_conversion() {
        return [1, found.into(), 0, 0];
    }
    let refused = match files(image.clone(), volume, 9) {
        Ok(_) => false,
        Err(what) => {
            assert!(!what.starts_with(LIVELOCK), "{what}");
            true
        }
    };
    [1, found.into(), refused.into(), (!refused).into()]
}

fn survives<T>(context: &str, act: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|_| panic!("{context}: a panic"))
}

#[cfg(debug_assertions)]
#[test]
fn skipped_checksum_is_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let sample = sample();
    activate(Some(Mutant::ChecksumSkipped));
    let missed = sample.one_of_each().into_iter().filter(|place| {
        let image = sample.corrupted(place, |block| block.0[0] ^= 1);
        !sample.is_found(&image, place, Some(Corruption::Checksum))
    });
    let missed: Vec<Part> = missed.map(|place| place.part).collect();
    activate(None);
    println!("not found: {missed:?}");
    assert!(missed.len() > 8);
}
