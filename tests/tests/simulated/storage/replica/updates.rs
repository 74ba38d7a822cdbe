//! Updates while files and snapshots come and go, and the refusal of wrong sources.

use super::super::repair::disk::{Disk, OPTIONS, root, spoiled, zeroed};
use super::site::{Outcome, Site, require, state};
use super::source::{Link, data};
use outrider_core::format::block::{Magic, seal};
use outrider_core::format::btree::BlockRef;
use outrider_core::format::extent::Extent;
use outrider_core::format::layout::{FIRST_BLKNO, SUPER_BLKNO};
use outrider_core::format::replica::{STATE_BLKNOS, snapshot_name};
use outrider_core::format::super_block::Changes;
use outrider_core::format::{BLOCK_BYTES, Block};
use outrider_direct::Options;
use outrider_direct::replica::{Error, Remote, Replica, Start, SyncOptions};
use outrider_tests::sim::cluster::volume::{formatted, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;
use std::assert_matches;
use std::rc::Rc;

pub(super) const AGAIN: SyncOptions =
    SyncOptions { start: Start::Again, accepts_bad_data: false, accepts_stale_source: false };

pub(super) fn rebase(may_discard: bool) -> SyncOptions {
    SyncOptions { start: Start::Rebase { may_discard }, ..SyncOptions::default() }
}

#[test]
fn replica_follows_a_random_history_and_can_be_promoted_at_each_step() {
    for seed in 0..trials(4) {
        let ((mut history, mut site), mut rng) = (Site::start(seed), Rng::new(seed));
        // No result may depend on blocks that no snapshot reaches.
        site.replica = spoiled(&site.replica, FIRST_BLKNO.0..site.replica.blocks());
        for round in 0..8 {
            for step in 0..rng.below(3) {
                history.change(6).unwrap();
                site.snapshot(&mut history, &format!("{round}.{step}"));
            }
            site.source.shown.retain(|it| it.spec.replica().is_some() || rng.below(4) > 0);
            site.retire(&mut history);
            history.change(6).unwrap();
            site.update(&mut history).unwrap();
            assert_eq!(site.state().listed(), site.source.shown, "seed {seed}");
            assert_eq!(site.source.confirmed, site.state().base().map(|base| base.era));
            assert_eq!(site.verify(Default::default()).unwrap().left, 0);
            site.promoted().unwrap();
        }
    }
}

#[test]
fn update_sends_only_what_has_changed() {
    let (mut history, mut site) = Site::start(0);
    history.put("template", 200, 1).unwrap();
    site.update(&mut history).unwrap();
    assert!(site.bytes > 200 * BLOCK_BYTES);
    site.update(&mut history).unwrap();
    assert!(site.bytes < 8 * BLOCK_BYTES, "{}", site.bytes);
    history.clone_file("template", "clone").unwrap();
    site.update(&mut history).unwrap();
    assert!(site.bytes < 30 * BLOCK_BYTES, "{}", site.bytes);
    site.sync_with(AGAIN).unwrap();
    assert!(site.bytes < 30 * BLOCK_BYTES && site.is_current().is_ok(), "{}", site.bytes);
}

/// Its blocks are older than the base, but only a snapshot of another replica has them.
pub(super) fn restored_file_is_fetched() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    history.put("old", 5, 1).unwrap();
    site.snapshot(&mut history, "other");
    let spec = &mut site.source.shown[0].spec;
    spec.name = snapshot_name("other", spec.token).unwrap();
    history.unlink("old").unwrap();
    site.update(&mut history)?;
    require(site.state().listed().len() == 1, "another replica's snapshot is listed")?;
    history.clone_file(".snapshots/other/old", "restored").unwrap();
    site.update(&mut history)
}

pub(super) fn snapshot_that_expires_meanwhile_is_not_listed() -> Outcome {
    for (is_metadata, writes) in [(false, 2), (false, 1), (true, 1)] {
        let (mut history, mut site) = Site::synced(0);
        let ino = history.put("brief", 5, writes).unwrap();
        let brief = site.snapshot(&mut history, "brief");
        history.unlink("brief").unwrap();
        site.publish(&mut history);
        let mut own = data(&site.source.image, &brief, Some(ino));
        own.extend(
            is_metadata
                .then(|| [0, 1].map(|it| brief.manifest.node.blkno().0 + it))
                .into_iter()
                .flatten(),
        );
        site.source.expiring = Some((brief, own));
        site.follows()?;
        require(
            site.source.expiring.is_none() && site.host.warnings.is_empty(),
            "no silent expiry",
        )?;
    }
    Ok(())
}

#[test]
fn update_whose_own_snapshot_is_deleted_fails_and_can_be_repeated() {
    let (mut history, mut site) = Site::synced(0);
    let (ino, old) = (history.put("new", 5, 2).unwrap(), site.state());
    site.publish(&mut history);
    let (goal, good) = (site.source.spare[0], site.source.image.clone());
    site.source.expiring = Some((goal, data(&good, &goal, Some(ino))));
    assert_eq!(site.sync(), Err(Error::Deleted));
    assert_eq!(site.complete(&site.replica).unwrap().listed(), old.listed());
    site.source.image = good;
    site.follows().unwrap();
}

pub(super) fn replicas_leave_each_other_alone() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    site.name = "main-2";
    site.update(&mut history)?;
    let blank = DiskImage::new(site.replica.blocks());
    let first = std::mem::replace(&mut site.replica, blank.clone());
    let refused = site.sync();
    require(
        matches!(refused, Err(Error::NameInUse(_))),
        format!("the name is shared: {refused:?}"),
    )?;
    require(state(&site.replica) == Ok(None), "the refused device is written")?;
    site.name = "main";
    site.update(&mut history)?;
    (site.name, site.replica) = ("main-2", first);
    site.update(&mut history)
}

/// The request of a killed run arrives after the next run has had its snapshot created.
pub(super) fn late_deletion_spares_the_base() -> Outcome {
    let (mut history, mut site) = Site::synced(0);
    let former = site.source.shown[0];
    site.update(&mut history)?;
    let mut next = site.source.spare.pop_front().unwrap();
    next.spec.name = snapshot_name("main", next.spec.token).unwrap();
    site.source.shown.push(next);
    let ordinary = site.snapshot(&mut history, "ordinary");
    let (before, mut tap) = (site.source.shown.clone(), |_: &_, _: Option<&[u8]>, _: &mut _| ());
    let mut link = Link::new(&mut site.source, "main", &mut tap);
    let mut remote = Remote::new(&mut link, [0; 16]);
    [former, ordinary].iter().for_each(|it| remote.delete(it.era).unwrap());
    require(site.source.shown == before, "another snapshot is deleted")
}

/// The image after an offline change, which gives the volume another key.
fn tuned(image: &DiskImage, changes: &Changes) -> DiskImage {
    let (mut image, mut block) = (image.clone(), Block::ZERO);
    volume(&image).unwrap().changed(changes, [3; 32]).unwrap().seal(&mut block, SUPER_BLKNO);
    image.write(SUPER_BLKNO.0, Rc::new(block));
    image
}

pub(super) fn copy_of_the_source_needs_a_rebase() -> Outcome {
    let (_, mut site) = Site::synced(0);
    site.source.image = tuned(&site.source.image, &Changes::default());
    require(site.sync() == Err(Error::OtherKey), "a copy passes for the source")?;
    require(site.verify(Default::default()) == Err(Error::OtherKey), "a copy is compared")?;
    site.sync_with(rebase(false)).map_err(|it| it.to_string())?;
    site.follows()
}

#[test]
fn wrong_sources_and_devices_are_refused_without_a_write() {
    let (_, site) = Site::synced(0);
    let refusal = |change: &dyn Fn(&mut Site)| {
        let mut site = site.clone();
        change(&mut site);
        let (mut disk, before) = (Disk::new(&site.replica), site.source.shown.clone());
        let error = site.sync_on(&mut disk, rebase(true), &mut |_, _, _| ()).unwrap_err();
        assert!(!disk.is_written() && site.source.shown == before, "{error}");
        error
    };
    let change =
        |changes: Changes| move |it: &mut Site| it.source.image = tuned(&it.source.image, &changes);
    assert_eq!(
        refusal(&change(Changes { uuid: Some([9; 16]), ..Changes::default() })),
        Error::OtherVolume
    );
    assert_eq!(
        refusal(&change(Changes { is_closed: Some(true), ..Changes::default() })),
        Error::Closed
    );
    assert_eq!(refusal(&|it| it.source.shown.clear()), Error::NothingCommon);
    let small =
        |it: &mut Site| (it.source.shown, it.replica) = (Vec::new(), DiskImage::new(20_000));
    assert_eq!(refusal(&small), Error::TooSmall(site.replica.blocks()));
    assert_eq!(refusal(&|it| it.replica = zeroed(&it.replica, [SUPER_BLKNO.0])), Error::BadSuper);
    let far = volume(&site.source.image).unwrap().mirror_ring().unwrap().start();
    let states = [STATE_BLKNOS[0].0, STATE_BLKNOS[1].0, far.0];
    assert_eq!(refusal(&|it| it.replica = spoiled(&it.replica, states)), Error::LostState);
    let mut xfs = Block::ZERO;
    xfs.0[..4].copy_from_slice(b"XFSB");
    assert_matches!(refusal(&|it| it.replica.write(0, Rc::new(xfs.clone()))), Error::Foreign(_));
    assert!(Replica::open(&mut Disk::new(&formatted(1).0)).unwrap().is_none());
    assert!(volume(&site.replica).is_none() && Disk::new(&site.replica).repair().is_err());
}

#[test]
fn new_start_keeps_the_state_until_the_source_has_a_snapshot() {
    let (mut history, mut site) = Site::synced(0);
    let (before, source) = (site.state(), site.source.image.clone());
    let changes = Changes { uuid: Some([9; 16]), ..Changes::default() };
    site.source.image = site.replica.clone();
    assert_eq!(site.sync_with(AGAIN), Err(Error::Itself));
    site.source.image = tuned(&source, &changes);
    site.source.spare.clear();
    assert_matches!(site.sync_with(AGAIN), Err(Error::Refused(_)));
    let after = site.complete(&site.replica).unwrap();
    assert_eq!(after.listed(), before.listed());
    assert_eq!(after.record().source_key, before.record().source_key);
    site.publish(&mut history);
    site.source.image = tuned(&site.source.image, &changes);
    site.sync_with(AGAIN).unwrap();
    site.follows().unwrap();
}

#[test]
fn spare_super_block_is_found_on_a_larger_device() {
    let (mut history, mut site) = Site::start(0);
    site.replica = DiskImage::new(site.replica.blocks() + 1000);
    site.update(&mut history).unwrap();
    site.replica = spoiled(&site.replica, [SUPER_BLKNO.0]);
    assert_eq!(site.state().listed(), site.source.shown);
    site.promoted().unwrap();
}

/// Repairs the source without a loss. It keeps its key, so only the manifests show the repair.
fn repair(site: &mut Site) {
    let leaf = root(&site.source.image).fields().free_by_block.node.blkno().0;
    let mut disk = Disk::new(&spoiled(&site.source.image, [leaf, leaf + 1]));
    disk.options =
        Options { cluster_key: volume(&disk.image).unwrap().fields().cluster_key, ..OPTIONS };
    assert!(!disk.repair_cleanly().unwrap().has_loss());
    site.serve(disk.image);
}

pub(super) fn repair_of_the_source_needs_a_rebase() -> Outcome {
    let (_, mut site) = Site::synced(0);
    repair(&mut site);
    let refused = site.clone().sync();
    require(matches!(refused, Err(Error::NoBase(_))), format!("it is not noticed: {refused:?}"))?;
    site.sync_with(rebase(false)).map_err(|it| it.to_string())?;
    site.is_current()?;
    site.promoted().map(drop)
}

#[test]
fn rebase_does_not_overwrite_the_nodes_that_a_repair_has_reused() {
    let (_, mut site) = Site::synced(0);
    let old = site.source.shown[0].manifest.node.blkno();
    repair(&mut site);
    let (image, new) = (&mut site.source.image, &mut site.source.shown[0].manifest.node);
    let mut node = Block::clone(image.block(new.blkno().0));
    seal(&mut node, &volume(image).unwrap().volume(), Magic::Btree, old, new.seq());
    image.write(old.0, Rc::new(node));
    *new = BlockRef::new(old, new.seq());
    assert_eq!(site.sync_with(rebase(false)), Err(Error::InTheWay(old)));
    assert!(site.complete(&site.replica).unwrap().base().is_some());
}

/// The source is restored from an older copy of its device.
pub(super) fn rebase_needs_consent_to_go_back() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    site.snapshot(&mut history, "common");
    site.publish(&mut history);
    let restored = site.source.clone();
    history.put("today", 3, 1).unwrap();
    site.update(&mut history)?;
    let (base, before) = (site.source.shown[1].spec.name, site.state());
    site.source = restored;
    require(site.sync() == Err(Error::NoBase(base)), "the missing base is not noticed")?;
    let refused = site.sync_with(rebase(false));
    require(
        matches!(&refused, Err(Error::WouldDiscard { names, .. }) if *names == [base]),
        format!("a rebase gives {refused:?}"),
    )?;
    require(site.state().listed() == before.listed(), "a refused rebase has an effect")?;
    site.sync_with(rebase(true)).map_err(|it| it.to_string())?;
    require(site.host.warnings.iter().any(|it| it.contains(base.as_str())), "it is not named")?;
    site.is_current()
}

pub(super) fn trim_keeps_what_the_state_claims() -> Outcome {
    let (_, mut site) = super::power_cuts::interrupted(0);
    let mut unused = Vec::new();
    site.with_disk(|_, disk| {
        let mut discard = |extent: Extent| {
            unused.extend(extent.start().0..extent.end().0);
            Ok::<(), ()>(())
        };
        Replica::open(disk).unwrap().unwrap().trim(&mut discard).unwrap().unwrap();
    });
    require(unused.len() as u64 > site.replica.blocks() * 9 / 10, "little is discarded")?;
    site.replica = spoiled(&site.replica, unused);
    site.complete(&site.replica)?;
    site.follows()
}

#[test]
fn rules_of_updates_hold() {
    restored_file_is_fetched().unwrap();
    snapshot_that_expires_meanwhile_is_not_listed().unwrap();
    replicas_leave_each_other_alone().unwrap();
    late_deletion_spares_the_base().unwrap();
    trim_keeps_what_the_state_claims().unwrap();
}

#[test]
fn rules_of_rebases_hold() {
    copy_of_the_source_needs_a_rebase().unwrap();
    repair_of_the_source_needs_a_rebase().unwrap();
    rebase_needs_consent_to_go_back().unwrap();
}
