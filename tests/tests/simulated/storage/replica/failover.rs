//! The failover, the way back, and the move to another device.

use super::super::repair::disk::{Disk, OPTIONS, root, runs_of, spoiled, zeroed};
use super::site::{Outcome, Site, admin_state, owner, records, require};
use super::source::Source;
use super::updates::rebase;
use outrider_core::format::snapshots::HOLD_FOREVER_S;
use outrider_core::format::{BLOCK_BYTES, Ino};
use outrider_direct::repair::report::Report;
use outrider_direct::replica::{
    Error, Owner, Replica, Served, SourceAdmin, SyncOptions, plan_promotion, promote,
};
use outrider_direct::{Memory, Options, Overlay};
use outrider_tests::scenario::scripted::snapshots::history::History;
use outrider_tests::sim::disk_image::DiskImage;
use std::assert_matches;

pub(super) fn demoted(source: &mut Source, may_discard: bool) -> DiskImage {
    demoted_by(&owner(), source, may_discard)
}

pub(super) fn demoted_by(owner: &Owner, source: &mut Source, may_discard: bool) -> DiskImage {
    let mut disk = Disk::new(&source.image);
    let own = source.list().unwrap();
    let admin = SourceAdmin::default();
    Replica::demote(&mut disk, &own, admin, &source.incidents, owner, may_discard).unwrap();
    disk.image
}

/// The promoted replica as the source of the old volume, and the last inode that the latter made.
pub(super) fn failed_over(seed: u64, may_discard: bool) -> (History, Site, Ino) {
    let (mut history, mut site) = Site::start(seed);
    history.put("large", 200, 1).unwrap();
    site.snapshot(&mut history, "common");
    site.update(&mut history).unwrap();
    let promoted = site.promoted().unwrap();
    // New mounts get inode numbers that the replica has not heard of.
    let mut history = [2, 6, 8].iter().fold(history, |it, more| it.restart(seed + more).unwrap());
    let lost = history.put("lost", 3, 1).unwrap();
    site.snapshot(&mut history, "unsent");
    site.serve(history.image());
    site.replica = demoted(&mut site.source, may_discard);
    site.source = Source::new(promoted.0.clone(), records(&promoted.0));
    let mut history = History::start(seed + 4, Some(promoted)).unwrap();
    history.change(8).unwrap();
    site.publish(&mut history);
    (history, site, lost)
}

#[test]
fn old_site_follows_the_promoted_replica_without_a_full_copy() {
    for seed in 0..2 {
        let (mut history, mut site, _) = failed_over(seed, seed == 0);
        assert_eq!(site.sync(), Err(Error::OtherKey));
        if seed == 1 {
            assert_matches!(site.sync_with(rebase(false)), Err(Error::WouldDiscard { .. }));
        }
        site.sync_with(rebase(seed == 1)).unwrap();
        assert!(site.bytes < 150 * BLOCK_BYTES, "{}", site.bytes);
        site.is_current().unwrap();
        history.change(8).unwrap();
        site.update(&mut history).unwrap();
        assert_eq!(site.state().listed(), site.source.shown);
        site.promoted().unwrap();
    }
}

pub(super) fn no_inode_number_is_used_twice() -> Outcome {
    let (mut history, _, lost) = failed_over(0, true);
    let new = history.put("new", 1, 1).unwrap();
    require(new > lost, format!("the new volume makes inode {new} after the old one made {lost}"))
}

#[test]
fn promotion_skips_the_numbers_that_the_source_may_have_used() {
    no_inode_number_is_used_twice().unwrap();
}

pub(super) fn held_snapshot_is_not_lost_unasked() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    let [held, _] = ["held", "other"].map(|name| site.snapshot(&mut history, name).spec.name);
    site.source.shown[0].spec.hold_until_s = HOLD_FOREVER_S;
    site.update(&mut history)?;
    let mut disk = Disk::new(&site.replica);
    site.promote_on(&mut disk, 1).map_err(|it| it.to_string())?;
    site.is_promoted(&disk.image, &[site.source.shown[0], site.source.shown[2]])?;
    site.source.shown.drain(..2);
    let refused = site.sync_with(rebase(false));
    require(
        matches!(&refused, Err(Error::WouldDiscard { names, .. }) if *names == [held]),
        format!("it gives {refused:?}"),
    )
}

#[test]
fn held_snapshot_outlasts_a_promotion_and_a_rebase() {
    held_snapshot_is_not_lost_unasked().unwrap();
}

/// The promotion keeps only the newest snapshot, and the old site has not changed since.
pub(super) fn named_snapshot_of_the_old_site_needs_consent() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    let named = site.snapshot(&mut history, "auto-before-upgrade").spec.name;
    site.snapshot(&mut history, "auto-2020-01-01-00");
    site.update(&mut history)?;

    let mut disk = Disk::new(&site.replica);
    site.promote_on(&mut disk, 1).map_err(|error| error.to_string())?;
    site.replica = demoted(&mut site.source, false);
    site.source = Source::new(disk.image.clone(), records(&disk.image));
    let refused = site.sync_with(rebase(false));
    require(
        matches!(&refused, Err(Error::WouldDiscard { names, .. }) if *names == [named]),
        format!("it gives {refused:?}"),
    )
}

#[test]
fn snapshot_that_a_promotion_has_dropped_outlasts_a_rebase() {
    named_snapshot_of_the_old_site_needs_consent().unwrap();
}

#[test]
fn move_from_a_demoted_source_skips_no_numbers() {
    let (_, mut site) = Site::synced(0);
    let next_ino = root(&site.source.image).fields().next_ino;
    site.source.image = demoted(&mut site.source, false);
    site.follows().unwrap();
    assert_eq!(root(&site.promoted().unwrap().0).fields().next_ino, next_ino);
}

pub(super) fn demoted_source_ends_a_move_only_once() -> Outcome {
    let (_, mut site) = Site::synced(0);
    site.source.image = demoted(&mut site.source, false);
    site.follows()?;

    for _ in 0..2 {
        let again = site.sync();
        require(again == Err(Error::NothingNewer), format!("a further update gives {again:?}"))?;
    }
    let expected = SyncOptions { accepts_stale_source: true, ..SyncOptions::default() };
    site.sync_with(expected).map_err(|error| error.to_string())?;

    // The volume has gone on elsewhere.
    let next_ino = root(&site.promoted()?.0).fields().next_ino.get();
    require(next_ino > 1 << 32, "inode numbers are used twice")
}

#[test]
fn source_that_is_not_in_use_is_no_success_for_ever() {
    demoted_source_ends_a_move_only_once().unwrap();
}

#[test]
fn promotion_names_the_whole_snapshot_that_it_uses() {
    let (mut history, mut site) = Site::start(0);
    let older = site.snapshot(&mut history, "older");
    history.change(4).unwrap();
    site.update(&mut history).unwrap();

    let node = site.state().base().unwrap().manifest.node.blkno().0;
    let mut disk = Disk::new(&spoiled(&site.replica, [node, node + 1]));
    let options = Options { drops_corrupt_snapshots: true, ..OPTIONS };
    let report = site.promote_with(&mut disk, 1, &options).unwrap();
    assert!(report.has_loss() && report.live == Some(older), "{report:?}");
    site.is_promoted(&disk.image, &[older]).unwrap();
}

#[test]
fn replica_outlasts_the_loss_of_its_first_mib_with_its_schedule() {
    let (mut history, mut site) = Site::start(0);
    site.source.admin.schedule.daily = 90;
    site.update(&mut history).unwrap();

    site.replica = zeroed(&site.replica, 0..256);
    let (image, volume) = site.promoted().unwrap();
    assert_eq!(admin_state(&image, &volume).schedule.daily, 90);
}

#[test]
fn replica_is_restored_to_a_new_device_which_then_follows_the_source() {
    let (mut history, mut site) = Site::start(0);
    site.snapshot(&mut history, "older");
    site.update(&mut history).unwrap();
    let (source, blank) = (site.source.clone(), DiskImage::new(site.replica.blocks()));
    site.source.image = std::mem::replace(&mut site.replica, blank);
    site.follows().unwrap();
    assert_eq!(site.state().listed(), source.shown);
    assert!(root(&site.promoted().unwrap().0).fields().next_ino.get() > 1 << 32);
    site.source = source;
    history.change(4).unwrap();
    site.update(&mut history).unwrap();
}

#[test]
fn corrupt_replica_is_promoted_only_with_consent_and_a_plan_writes_nothing() {
    let (_, site) = Site::synced(0);
    let (_, run) = runs_of(&site.replica, &site.source.shown[0].manifest)[0];
    let (options, promotion) =
        (Options { drops_corrupt_snapshots: true, ..OPTIONS }, site.promotion(1));
    for (lost, has_loss) in
        [(vec![run.blkno.get()], false), (vec![run.blkno.get(), run.extent().last().0], true)]
    {
        let (mut disk, mut store) = (Disk::new(&spoiled(&site.replica, lost)), Memory::default());
        let (mut overlay, how) = (Overlay::new(&mut store), (&promotion, &options));
        let planned = plan_promotion(&mut disk, &mut overlay, how, &mut |_| ()).unwrap();
        assert!(!planned.is_empty() && planned.has_loss() == has_loss, "{planned:?}");
        let mut decline = |report: &Report| *report != planned;
        assert!(promote(&mut disk, &mut overlay, how, &mut decline, &mut |_| ()).is_err());
        assert!(!disk.is_written());
        promote(&mut disk, &mut overlay, how, &mut |_| true, &mut |_| ()).unwrap();
        assert!(disk.repair_cleanly().unwrap().is_empty());
        assert!(has_loss || site.is_promoted(&disk.image, &site.source.shown).is_ok());
    }
}
