//! A power cut at every write of an update, a rebase, a promotion and a demotion.

use super::super::repair::disk::{Disk, Fault, Request, contents, differences, spoiled};
use super::super::repair::power_cuts::cut_each_write;
use super::site::{Outcome, Site, owner, require, state};
use super::source::{Source, data, extents};
use super::updates::rebase;
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::format::replica::STATE_BLKNOS;
use outrider_core::format::{Block, BlockNo};
use outrider_direct::Device;
use outrider_direct::replica::{Replica, Served, SourceAdmin, SyncOptions};
use outrider_hal::IoError;
use outrider_tests::check::image::check;
use outrider_tests::scenario::scripted::snapshots::history::History;
use outrider_tests::sim::cluster::volume::volume;
use outrider_tests::trials::trials;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;

/// A disk that tells how many steps it has recorded.
struct Counted<'a>(&'a mut Disk, &'a Cell<usize>);

impl Device for Counted<'_> {
    fn blocks(&self) -> u64 {
        self.0.blocks()
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        self.0.read(start, blocks)
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        self.0.write(start, blocks).inspect(|()| self.1.set(self.0.recording.steps().len()))
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.0.flush().inspect(|()| self.1.set(self.0.recording.steps().len()))
    }
}

/// Cuts each write of a run. The replica must be complete, and the same run must then succeed.
fn run_survives_cuts(site: &Site, options: SyncOptions) -> Outcome {
    let (mut whole, mut disk, steps) = (site.clone(), Disk::new(&site.replica), Cell::new(0));
    let mut sources = vec![(0, site.source.clone())];
    let mut tap =
        |source: &Source, _: Option<&[u8]>, _: &mut _| sources.push((steps.get(), source.clone()));
    whole
        .sync_on(&mut Counted(&mut disk, &steps), options, &mut tap)
        .map_err(|it| it.to_string())?;
    let has_base = |it: &Site| state(&it.replica).unwrap().and_then(|it| it.base().copied());
    let (old, mut cuts) = (has_base(site), 0);
    cut_each_write(&disk.recording, |cut, replica| {
        let (_, source) = sources.iter().rfind(|(steps, _)| *steps <= cut.steps).unwrap();
        let mut site = Site { source: source.clone(), replica, ..whole.clone() };
        if old.is_some() || state(&site.replica) != Ok(None) {
            let base = site.complete(&site.replica)?.base().copied();
            require(base.is_some() || old.is_none(), "the replica has lost its state")?;
            if options.start == Default::default() {
                require(
                    base.map(|it| it.era) >= old.map(|it| it.era),
                    "the replica has gone back",
                )?;
                require(base.is_none_or(|it| source.has(&it)), "the source lacks the base")?;
            }
        }
        cuts += 1;
        site.sync_with(options).map_err(|error| format!("the next run fails: {error}"))?;
        site.is_current()
    })?;
    require(cuts > 30, format!("there are only {cuts} cuts"))?;
    let [one, other] =
        STATE_BLKNOS.map(|it| state(&spoiled(&disk.image, [it.0])).unwrap().unwrap());
    require(one.record() == other.record(), "the copies of the state differ")
}

/// A replica that lists an expired snapshot, whose blocks the source has used again.
fn behind(seed: u64) -> (History, Site) {
    let mut seeds = (seed..).step_by(4).take(10);
    seeds.find_map(behind_if_reused).expect("no block is used again")
}

/// `None` if the leader has happened to lend other blocks.
fn behind_if_reused(seed: u64) -> Option<(History, Site)> {
    let (mut history, mut site) = Site::start(seed);
    // The leader prefers to lend long extents.
    let names = ["a", "b", "c", "d", "e", "f"];
    let inos = names.map(|name| history.put(name, 256, 1).unwrap());
    let expired = site.snapshot(&mut history, "expired");
    names.iter().for_each(|name| history.unlink(name).unwrap());
    history.put("kept", 4, 1).unwrap();
    site.snapshot(&mut history, "kept");
    history.unlink("kept").unwrap();
    site.update(&mut history).unwrap();
    let old = inos.iter().flat_map(|ino| data(&site.source.image, &expired, Some(*ino)));
    let old = BTreeSet::from_iter(old);
    site.source.shown.remove(0);
    site.retire(&mut history);
    let mut history = history.restart(seed + 2).unwrap();
    // Only one file that gets some of those blocks stays.
    let inos = Vec::from_iter((0..150).map(|it| history.put(&it.to_string(), 12, 1).unwrap()));
    let (probe, image) = (history.create("probe").unwrap(), history.image());
    let is_reused = |(_, blocks): &(_, Range<u64>)| old.range(blocks.clone()).next().is_some();
    let (stays, _) = extents(&image, &probe).into_iter().rfind(is_reused)?;
    assert!(inos.contains(&stays), "no block is used again");
    let others = (0..inos.len()).filter(|it| inos[*it] != stays);
    others.for_each(|it| history.unlink(&it.to_string()).unwrap());
    site.snapshot(&mut history, "between");
    history.change(6).unwrap();
    history.put("unchecked", 3, 2).unwrap();
    site.publish(&mut history);
    Some((history, site))
}

/// The same after an update that has stored some progress, and then failed.
pub(super) fn interrupted(seed: u64) -> (History, Site) {
    let (history, site) = behind(seed);
    let has_progress = |write| {
        let mut site = site.clone();
        site.with_disk(|site, disk| {
            disk.planned = Some((Request::Write, write, Fault::Burst(u64::MAX)));
            site.sync_on(disk, SyncOptions::default(), &mut |_, _, _| ()).unwrap_err();
        });
        (site.state().record().update.checked_era.get() > 0).then_some(site)
    };
    (history, (0..).find_map(has_progress).unwrap())
}

pub(super) fn update_survives_power_cuts() -> Outcome {
    run_survives_cuts(&behind(0).1, SyncOptions::default())
}

#[test]
fn replica_is_complete_after_any_power_cut_in_an_update() {
    update_survives_power_cuts().unwrap();
}

#[test]
fn first_copy_can_be_repeated_after_any_power_cut() {
    let (mut history, mut site) = Site::start(1);
    site.publish(&mut history);
    run_survives_cuts(&site, SyncOptions::default()).unwrap();
}

#[test]
fn way_back_can_be_repeated_after_any_power_cut() {
    run_survives_cuts(&super::failover::failed_over(1, true).1, rebase(false)).unwrap();
}

pub(super) fn promotion_survives_power_cuts() -> Outcome {
    let (_, site) = interrupted(1);
    let (mut whole, kept) = (Disk::new(&site.replica), [*site.state().base().unwrap()]);
    site.promote_on(&mut whole, 1).map_err(|it| it.to_string())?;
    let (mut outcomes, ring) = ([0, 0], volume(&whole.image).unwrap().mirror_ring().unwrap());
    cut_each_write(&whole.recording, |cut, image| {
        outcomes[usize::from(volume(&image).is_some())] += 1;
        let mut disk = Disk::new(&image);
        if volume(&image).is_none() {
            let state = site.complete(&image)?;
            require(state.base() == kept.last(), "the replica has lost its base")?;
            if state.listed() != kept || !state.pending().is_empty() {
                let changed = differences(&image, &site.replica);
                let is_intact = changed.range(FIRST_BLKNO.0..ring.start().0).next().is_none();
                require(is_intact, "blocks of listed or pending snapshots may be overwritten")?;
            }
            // The next runs take long, so they follow only a sample of the reorderings.
            if (!cut.lost.is_empty() || cut.torn.is_some()) && outcomes[0] % 64 >= trials(1) {
                return Ok(());
            }
            Site { replica: image, ..site.clone() }.follows()?;
            site.promote_on(&mut disk, 1)
                .map_err(|error| format!("the next run fails: {error}"))?;
        }
        site.is_promoted(&disk.image, &kept).map(drop)
    })?;
    require(outcomes.iter().all(|count| *count > 1), format!("the outcomes are {outcomes:?}"))
}

#[test]
fn device_is_a_replica_or_a_volume_after_any_power_cut_in_a_promotion() {
    promotion_survives_power_cuts().unwrap();
}

#[test]
fn device_is_a_volume_or_a_replica_after_any_power_cut_in_a_demotion() {
    let (_, mut site) = behind(0);
    let (image, own) = (site.source.image.clone(), site.source.list().unwrap());
    let (mut whole, findings) = (Disk::new(&image), check(&image, &volume(&image).unwrap()));
    Replica::demote(
        &mut whole,
        &own,
        SourceAdmin::default(),
        &site.source.incidents,
        &owner(),
        false,
    )
    .unwrap();
    cut_each_write(&whole.recording, |_, cut| match volume(&cut) {
        Some(volume) => {
            require(check(&cut, &volume) == findings, "check finds something")?;
            require(contents(&cut) == contents(&image), "files have changed")
        }
        None => {
            require(site.complete(&cut)?.listed() == site.source.shown, "snapshots are missing")?;
            Site { replica: cut, ..site.clone() }.promoted().map(drop)
        }
    })
    .unwrap();
}

#[test]
fn failure_of_any_request_to_the_device_leaves_a_complete_replica() {
    let (_, site) = behind(1);
    let mut whole = Disk::new(&site.replica);
    site.clone().sync_on(&mut whole, SyncOptions::default(), &mut |_, _, _| ()).unwrap();
    for request in [Request::Read, Request::Write, Request::Flush] {
        for nth in 0..whole.requests[request as usize] {
            for fault in [Fault::Burst(1), Fault::Timeouts(u64::MAX)] {
                let mut site = site.clone();
                let result = site.with_disk(|site, disk| {
                    disk.planned = Some((request, nth, fault));
                    site.sync_on(disk, SyncOptions::default(), &mut |_, _, _| ())
                });
                assert!(result.is_err() || site.is_current().is_ok(), "{request:?} {nth}");
                assert!(
                    site.complete(&site.replica).unwrap().base().is_some(),
                    "{request:?} {nth} {fault:?}"
                );
                site.follows().unwrap();
            }
        }
    }
}
