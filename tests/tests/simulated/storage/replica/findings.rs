//! What the source and the clones of a replica learn from it.

use super::super::repair::disk::{Disk, spoiled};
use super::site::{Outcome, Site, require, state};
use super::source::data;
use outrider_core::format::bad_data::{BadRange, Fault};
use outrider_core::format::key::FileBlock;
use outrider_core::format::snapshots::Era;
use outrider_core::format::{BlockNo, Ino};
use outrider_direct::replica::{
    BadBlock, Difference, Error, Fix, HistorySpan, Replica, Report, Shared, VerifyOptions,
};
use outrider_tests::sim::disk_image::DiskImage;

const TIMER: VerifyOptions = VerifyOptions { fix: Fix::Confirmed, time_s: None };

/// The entry for the first block of a file in the source's newest snapshot.
fn first_block(site: &Site, ino: Ino, fault: Fault) -> BadRange {
    let newest = site.source.spare.back().unwrap();
    let blkno = BlockNo(data(&site.source.image, newest, Some(ino)).pop_first().unwrap());
    BadRange { ino, first: FileBlock(0), blkno, blocks: 1, fault }
}

pub(super) fn source_lists_only_what_it_confirms() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    let files = [("a", 1), ("b", 2), ("c", 1), ("d", 2)];
    let inos = files.map(|(name, writes)| history.put(name, 1, writes).unwrap());
    site.update(&mut history)?;

    let [corrupt, _, sound, unchecked] = inos.map(|ino| first_block(&site, ino, Fault::Corrupt));
    let unreadable = first_block(&site, inos[1], Fault::Unreadable);
    site.source.spoil([corrupt.blkno.0]);
    site.source.unreadable.insert(unreadable.blkno.0);

    let misplaced = BadRange { ino: sound.ino, ..corrupt };
    let outside = BadRange { blkno: BlockNo(1 << 50), first: FileBlock::MAX, blocks: 9, ..sound };
    let named = [corrupt, sound, unchecked, misplaced, outside, unreadable];
    let era = site.state().base().unwrap().era;
    let told = site.with_disk(|site, disk| {
        site.connect(disk, &mut |_, _, _| (), |_, remote, _, _| remote.suspect(era, &named))
    });
    let recorded = &site.source.recorded;
    require(told.is_ok() && *recorded == [corrupt, unreadable], format!("it lists {recorded:?}"))
}

#[test]
fn replica_cannot_have_sound_data_listed() {
    source_lists_only_what_it_confirms().unwrap();
}

#[test]
fn source_lists_the_bad_data_that_fails_an_update() {
    let (mut history, mut site) = Site::synced(0);
    let ino = history.put("new", 1, 1).unwrap();
    site.publish(&mut history);
    let bad = first_block(&site, ino, Fault::Corrupt);
    site.source.spoil([bad.blkno.0]);

    assert!(matches!(site.sync(), Err(Error::BadData(_))));
    assert_eq!(site.source.recorded, [bad]);
}

#[test]
fn bad_block_of_an_older_snapshot_is_told_once_and_fails_no_comparison() {
    let (mut history, mut site) = Site::start(0);
    let ino = history.put("film", 1, 1).unwrap();
    site.snapshot(&mut history, "older");
    site.update(&mut history).unwrap();
    let bad = first_block(&site, ino, Fault::Corrupt);

    history.unlink("film").unwrap();
    site.update(&mut history).unwrap();
    site.source.spoil([bad.blkno.0]);
    for _ in 0..2 {
        let verified = site.verify(TIMER).unwrap();
        assert!(verified.left == 0 && verified.files.keys().eq(&[Difference::SourceBadInOlder]));
        assert_eq!(site.source.recorded, [bad]);
    }
}

fn share(clone: &mut DiskImage, found: &[BadBlock]) -> Shared {
    let mut disk = Disk::new(clone);
    let shared = Replica::open(&mut disk).unwrap().unwrap().share_bad_blocks(found).unwrap();
    *clone = disk.image;
    shared
}

pub(super) fn clone_learns_only_of_its_own_data() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    site.snapshot(&mut history, "first");
    let inos = [("a", 1), ("b", 2)].map(|(name, writes)| history.put(name, 1, writes).unwrap());
    site.update(&mut history)?;
    let [checked, unchecked] = inos.map(|ino| first_block(&site, ino, Fault::Doubtful));

    site.replica = spoiled(&site.replica, [checked.blkno.0, unchecked.blkno.0]);
    let mut clone = site.replica.clone();
    site.verify(VerifyOptions { fix: Fix::Forced, time_s: None }).unwrap();
    let found = site.host.bad_blocks.clone();

    let earlier = found.iter().map(|bad| BadBlock { birth: Era(bad.birth.0 - 1), ..bad.clone() });
    let shared = share(&mut clone, &Vec::from_iter(earlier));
    require(shared == Shared::default(), "other data at the same address is changed")?;

    // Force was given for the replica, so the clone keeps what may be the only good copy.
    let own = clone.block(unchecked.blkno.0).0;
    require(share(&mut clone, &found) == Shared { corrected: 1, doubted: 1 }, "it learns nothing")?;
    let is_corrected = clone.block(checked.blkno.0).0 == site.replica.block(checked.blkno.0).0;
    require(is_corrected && clone.block(unchecked.blkno.0).0 == own, "it has other blocks")?;
    let listed = state(&clone).unwrap().unwrap().admin().bad_data;
    require(listed.all() == [unchecked], format!("it lists {listed:?}"))
}

#[test]
fn clone_gets_confirmed_corrections_and_lists_the_others() {
    clone_learns_only_of_its_own_data().unwrap();
}

#[test]
fn report_is_cut_and_comes_only_from_the_replica_with_that_name() {
    let (_, mut site) = Site::synced(0);
    let history = Some(HistorySpan { wanted_days: 14, oldest_day: 20_000, newest_day: 20_003 });
    let report = |site: &mut Site| {
        site.with_disk(|site, disk| {
            site.connect(disk, &mut |_, _, _| (), |replica, remote, source, _| {
                replica.report(remote, source, Some("\u{20ac}".repeat(40)), history)
            })
        })
    };

    report(&mut site).unwrap();
    let expected = Report { error: Some("\u{20ac}".repeat(32)), differs: false, history };
    assert_eq!(site.source.report.take(), Some(expected));

    site.source.shown[0].spec.token ^= 1 << 40;
    assert!(matches!(report(&mut site), Err(Error::NameInUse(_))));
    assert_eq!(site.source.report, None);
}
