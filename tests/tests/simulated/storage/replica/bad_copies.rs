//! A model of a bad day: bad blocks on either side, checksums that are added late, a full disk and
//! losses on the source, at any step and under every command and option. At its end the volume
//! moves there and back.
//!
//! # Invariants
//!
//! * A block of which one good copy existed still has one.
//! * Each file of a promoted replica is right, or listed as bad.
//! * The source lists what a comparison finds bad there, and nothing that is sound.
//! * A block that is corrected on the replica is corrected in each clone that has shared it.
//! * A loss is listed wherever the files go.

use super::super::repair::disk::{Disk, Fault, Request, spoiled};
use super::failover::demoted_by;
use super::site::{Outcome, Site, admin_state, incidents, owner, records, require, state};
use super::source::{Source, data};
use super::updates::rebase;
use outrider_core::format::extent::Extent;
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_core::format::{Block, Ino};
use outrider_direct::replica::{
    Difference, Fix, Owner, Replica, Start, SyncOptions, VerifyOptions,
};
use outrider_tests::scenario::scripted::snapshots::history::History;
use outrider_tests::sim::cluster::volume::volume;
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

struct Model {
    history: History,
    site: Site,
    rng: Rng,
    /// The files, which never change, and whether each has checksums.
    files: Vec<(Ino, bool)>,
    /// The right contents of their blocks, and whether those have checksums.
    truth: BTreeMap<u64, (Rc<Block>, bool)>,
    /// The source's corrupt blocks. Without a checksum, nothing could know of one.
    corrupt: BTreeSet<u64>,
    /// The blocks that the source has ever failed to read.
    unreadable: BTreeSet<u64>,
    /// The blocks that have gone bad on the source before they got their checksums.
    late: BTreeSet<u64>,
    /// The history of the replica.
    clones: Vec<DiskImage>,
}

impl Model {
    fn add_file(&mut self) {
        let name = format!("file{}", self.files.len());
        let original = self.rng.below(2 * self.files.len() as u64 + 1) as usize;
        let file = match self.files.get(original) {
            Some((_, is_checked)) => {
                (self.history.clone_file(&format!("file{original}"), &name).unwrap(), *is_checked)
            }
            None => {
                let writes = 1 + self.rng.below(2) as usize;
                (self.history.put(&name, 3, writes).unwrap(), writes == 1)
            }
        };
        self.files.push(file);
    }

    /// Serves the present state, with the source's bad blocks.
    fn publish(&mut self) {
        self.site.publish(&mut self.history);
        let source = &self.site.source;
        for (ino, is_checked) in &self.files {
            for blkno in data(&source.image, &source.spare[0], Some(*ino)) {
                if !self.late.contains(&blkno) {
                    self.truth.insert(blkno, (Rc::clone(source.image.block(blkno)), *is_checked));
                }
            }
        }
        self.site.source.spoil(self.corrupt.iter().copied());
    }

    fn spoil_a_block(&mut self) {
        let nth = self.rng.below(self.truth.len() as u64) as usize;
        let (&blkno, &(_, is_checked)) = self.truth.iter().nth(nth).unwrap();
        match self.rng.below(3) {
            0 if is_checked => self.spoil_at_second_site(blkno),
            1 if is_checked && self.corrupt.insert(blkno) => self.site.source.spoil([blkno]),
            // A sector can also recover.
            _ if !self.site.source.unreadable.insert(blkno) => {
                self.site.source.unreadable.remove(&blkno);
            }
            _ => _ = self.unreadable.insert(blkno),
        }
    }

    /// Spoils a block of the replica, and of the clones that share it.
    fn spoil_at_second_site(&mut self, blkno: u64) {
        let old = Rc::clone(self.site.replica.block(blkno));
        self.site.replica = spoiled(&self.site.replica, [blkno]);
        for clone in self.clones.iter_mut().filter(|clone| clone.block(blkno).0 == old.0) {
            clone.write(blkno, Rc::clone(self.site.replica.block(blkno)));
        }
    }

    /// Has a block without a checksum differ, and then adds checksums to its file. The simulated
    /// source cannot rot, so the replica's block changes, and counts as the right one.
    fn add_checksums_late(&mut self) {
        let Some(base) = self.site.state().base().copied() else { return };
        let &(ino, is_checked) = self.rng.pick(&self.files).unwrap();
        let Some(blkno) = data(&self.site.replica, &base, Some(ino)).pop_first() else { return };
        if !is_checked && self.is_right(blkno) && self.late.insert(blkno) {
            self.spoil_at_second_site(blkno);
            self.truth.insert(blkno, (Rc::clone(self.site.replica.block(blkno)), false));
            self.history.add_checksums(ino).unwrap();
        }
    }

    /// Runs an update until the replica's storage is full, and abandons it.
    fn fill_the_disk(&mut self) -> String {
        let write = self.rng.below(40);
        let synced = self.site.with_disk(|site, disk| {
            disk.planned = Some((Request::Write, write, Fault::Burst(u64::MAX)));
            site.sync_on(disk, SyncOptions::default(), &mut |_, _, _| ())
        });

        let (discarded, _) = self.site.with_disk(|site, disk| site.abandon_on(disk));
        let known = |extent: &_| self.truth.keys().copied().filter(is_in(*extent));
        self.site.replica = spoiled(&self.site.replica, discarded.iter().flat_map(known));
        format!("a disk that is full at write {write}: {:?}", synced.is_ok())
    }

    /// Compares the replica, and requires that the source and the clones learn what it finds.
    fn compare(&mut self, fix: Fix) -> Outcome {
        let before = self.site.replica.clone();
        self.site.source.recorded.clear();
        let Ok(verified) = self.site.verify(VerifyOptions { fix, time_s: None }) else {
            return Ok(());
        };

        let recorded = &self.site.source.recorded;
        let blamed = verified.files.get(&Difference::SourceBad).map_or(&[][..], |all| all.first());
        for file in blamed {
            let blocks = data(&self.site.replica, &file.snapshot, Some(file.ino));
            let is_listed = recorded.iter().any(|range| blocks.contains(&range.blkno.0));
            require(is_listed, format!("the source does not list inode {}", file.ino))?;
        }

        let found = std::mem::take(&mut self.site.host.bad_blocks);
        for clone in &mut self.clones {
            let mut disk = Disk::new(clone);
            Replica::open(&mut disk).unwrap().unwrap().share_bad_blocks(&found).unwrap();

            let listed = state(clone).unwrap().unwrap().listed().to_vec();
            for blkno in listed.iter().flat_map(|snapshot| data(clone, snapshot, None)) {
                let is_right = |image: &DiskImage| {
                    self.truth.get(&blkno).is_none_or(|(right, _)| image.block(blkno).0 == right.0)
                };
                let is_shared = clone.block(blkno).0 == before.block(blkno).0;
                let is_due = is_right(clone)
                    || is_shared && fix == Fix::Confirmed && is_right(&self.site.replica);
                require(!is_due || is_right(&disk.image), format!("a clone lacks block {blkno}"))?;
            }
            *clone = disk.image;
        }
        Ok(())
    }

    /// Runs a command, which may refuse. Returns its description, and the late blocks that it may
    /// replace: all by force, and by a new start those that no command has named.
    fn run_a_command(&mut self) -> Result<(String, BTreeSet<u64>), String> {
        match self.rng.below(8) {
            0 => return Ok((self.fill_the_disk(), BTreeSet::new())),
            1 | 2 => {
                let fix = [Fix::No, Fix::Confirmed, Fix::Forced][self.rng.below(3) as usize];
                self.compare(fix)?;
                let replaceable = self.late.iter().copied().filter(|_| fix == Fix::Forced);
                return Ok((format!("verify with {fix:?}"), replaceable.collect()));
            }
            _ => {}
        }

        let starts = [Start::Continue, Start::Rebase { may_discard: true }, Start::Again];
        let options = SyncOptions {
            start: starts[self.rng.below(3) as usize],
            accepts_bad_data: self.rng.below(3) > 0,
            accepts_stale_source: false,
        };
        let named = self.site.state().admin().bad_data;
        let is_unnamed = |blkno: &u64| named.all().iter().all(|entry| entry.blkno.0 != *blkno);
        let unnamed = self.late.iter().copied().filter(is_unnamed);
        let replaceable = unnamed.filter(|_| options.start != Start::Continue).collect();

        let result = self.site.sync_with(options).map(drop).map_err(|error| error.to_string());
        if result.is_ok() {
            self.clones.push(self.site.replica.clone());
            let losses = *self.site.state().losses();
            require(losses == self.site.source.incidents, "the replica lacks a loss")?;
        }
        Ok((format!("{options:?}: {result:?}"), replaceable))
    }

    /// Requires that the source has listed only files with bad blocks.
    fn check_source_list(&self) -> Outcome {
        let source = &self.site.source;
        let newest = source.spare.back().or(source.shown.last()).unwrap();
        let is_bad = |blkno: &u64| self.corrupt.contains(blkno) || self.unreadable.contains(blkno);
        let is_sound = |ino| !data(&source.image, newest, Some(ino)).iter().any(is_bad);
        let sound = source.recorded.iter().find(|range| is_sound(range.ino));
        require(sound.is_none(), format!("the source lists {sound:?}"))
    }

    /// Moves the volume to the replica and back. Neither needs force, and the losses go along.
    fn move_there_and_back(&mut self) -> Outcome {
        let losses = self.site.source.incidents;
        let accepting = SyncOptions { accepts_bad_data: true, ..rebase(false) };
        self.publish();
        let again = SyncOptions { start: Start::Again, ..accepting };
        self.site.sync_with(again).map_err(|error| format!("the last update: {error}"))?;

        let site = &mut self.site;
        for (way, key) in [("there", [0xa1; 32]), ("back", [0xa2; 32])] {
            // Each demotion draws a key, by which the two devices are told apart.
            site.source.image = demoted_by(&Owner { key, ..owner() }, &mut site.source, false);
            site.sync_with(accepting).map_err(|error| format!("the move {way}: {error}"))?;
            let mut disk = Disk::new(&site.replica);
            site.promote_on(&mut disk, usize::MAX).map_err(|error| error.to_string())?;
            let listed = incidents(&disk.image);
            require(listed == losses, format!("the move {way} forgets a loss"))?;

            site.replica = site.source.image.clone();
            site.source = Source::new(disk.image.clone(), records(&disk.image));
            site.source.incidents = listed;
        }
        Ok(())
    }

    fn is_right(&self, blkno: u64) -> bool {
        self.site.replica.block(blkno).0 == self.truth[&blkno].0.0
    }

    /// Requires that each wrong file of the promoted replica is listed. A comparison has to find
    /// what has gone bad on the replica.
    fn check_promotion(&self) -> Outcome {
        let mut site = self.site.clone();
        let Some(base) = site.state().base().copied() else { return Ok(()) };
        let is_compared = site.verify(VerifyOptions::default()).is_ok();

        let mut disk = Disk::new(&site.replica);
        site.promote_on(&mut disk, usize::MAX).map_err(|error| error.to_string())?;
        let listed = admin_state(&disk.image, &volume(&disk.image).unwrap()).ranges;
        for (ino, is_checked) in &self.files {
            let is_wrong =
                !data(&site.replica, &base, Some(*ino)).iter().all(|at| self.is_right(*at));
            let is_listed = listed.all().iter().any(|entry| entry.ino == *ino);
            let gives_error = *is_checked && !is_compared;
            require(!is_wrong || is_listed || gives_error, format!("inode {ino} is wrong"))?;
        }

        // The list must not depend on that comparison.
        let known = self.site.state().admin().bad_data;
        for (ino, _) in self.files.iter().filter(|(_, is_checked)| !is_checked) {
            let is_wrong =
                !data(&site.replica, &base, Some(*ino)).iter().all(|at| self.is_right(*at));
            let is_listed = known.all().iter().any(|entry| entry.ino == *ino);
            require(!is_wrong || is_listed, format!("the zeros of inode {ino} pass for data"))?;
        }
        Ok(())
    }

    fn step(&mut self, number: usize) -> Outcome {
        self.add_file();
        match self.rng.below(7) {
            0 => _ = self.site.snapshot(&mut self.history, &format!("step{number}")),
            // An operator needs the space.
            1 => self.site.source.shown.retain(|snapshot| snapshot.spec.replica().is_none()),
            2 => self.add_checksums_late(),
            3 => {
                let loss = Incident::new(IncidentKind::LostWrite, b"host", 1, b"");
                self.site.source.incidents.add(&loss.with_files([self.files[number].0]));
            }
            _ => {}
        }
        self.publish();
        (0..self.rng.below(3)).for_each(|_| self.spoil_a_block());

        // Blocks that a refused update has left behind are no copy.
        let listed = self.site.state().listed().to_vec();
        let reached = listed.iter().flat_map(|snapshot| data(&self.site.replica, snapshot, None));
        let good = BTreeSet::from_iter(
            reached.filter(|at| self.truth.contains_key(at) && self.is_right(*at)),
        );

        let (command, replaceable) = self.run_a_command()?;
        let lost = good.difference(&replaceable).find(|blkno| !self.is_right(**blkno));
        require(lost.is_none(), format!("{command} has overwritten the good block {lost:?}"))?;

        // Once the replica's copy of such a block is gone, the source's is all that there is.
        for blkno in self.late.clone() {
            if !self.is_right(blkno) {
                self.late.remove(&blkno);
                self.truth.insert(blkno, (Rc::clone(self.site.source.image.block(blkno)), false));
            }
        }
        self.check_source_list().map_err(|why| format!("after {command}, {why}"))?;
        self.check_promotion().map_err(|why| format!("after {command}, {why}"))
    }
}

fn run(seed: u64) -> Outcome {
    let (mut history, mut site) = Site::start(seed);
    site.snapshot(&mut history, "first");
    site.update(&mut history)?;

    let mut model = Model {
        history,
        site,
        rng: Rng::new(seed),
        files: Vec::new(),
        truth: BTreeMap::new(),
        corrupt: BTreeSet::new(),
        unreadable: BTreeSet::new(),
        late: BTreeSet::new(),
        clones: Vec::new(),
    };
    let result = (0..12).try_for_each(|step| model.step(step));
    result.and_then(|()| model.move_there_and_back()).map_err(|why| format!("seed {seed}: {why}"))
}

fn is_in(extent: Extent) -> impl Fn(&u64) -> bool {
    move |blkno| (extent.start().0..extent.end().0).contains(blkno)
}

pub(super) fn better_copy_wins() -> Outcome {
    (0..trials(12)).try_for_each(run)
}

#[test]
fn no_command_loses_the_last_good_copy_or_takes_a_bad_one_for_good() {
    better_copy_wins().unwrap();
}
