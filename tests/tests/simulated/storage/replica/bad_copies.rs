//! A model of bad blocks on either side, at any step, under every command and option.
//!
//! # Invariants
//!
//! * A block of which one good copy existed still has one.
//! * Each file of a promoted replica is right, or listed as bad.

use super::super::repair::disk::{Disk, spoiled};
use super::site::{Outcome, Site, admin_state, require};
use super::source::data;
use outrider_core::format::{Block, Ino};
use outrider_direct::replica::{Fix, Start, SyncOptions, VerifyOptions};
use outrider_tests::scenario::scripted::snapshots::history::History;
use outrider_tests::sim::cluster::volume::volume;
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
                self.truth.insert(blkno, (Rc::clone(source.image.block(blkno)), *is_checked));
            }
        }
        self.site.source.spoil(self.corrupt.iter().copied());
    }

    fn spoil_a_block(&mut self) {
        let nth = self.rng.below(self.truth.len() as u64) as usize;
        let (&blkno, &(_, is_checked)) = self.truth.iter().nth(nth).unwrap();
        match self.rng.below(3) {
            0 if is_checked => self.site.replica = spoiled(&self.site.replica, [blkno]),
            1 if is_checked && self.corrupt.insert(blkno) => self.site.source.spoil([blkno]),
            // A sector can also recover.
            _ if !self.site.source.unreadable.insert(blkno) => {
                self.site.source.unreadable.remove(&blkno);
            }
            _ => {}
        }
    }

    /// Runs a command. It may refuse.
    fn run_a_command(&mut self) -> String {
        if self.rng.below(4) == 0 {
            let fix = [Fix::No, Fix::Confirmed, Fix::Forced][self.rng.below(3) as usize];
            let result = self.site.verify(VerifyOptions { fix, time_s: None });
            return format!("verify with {fix:?}: {:?}", result.map(|verified| verified.left));
        }

        let starts = [Start::Continue, Start::Rebase { may_discard: true }, Start::Again];
        let options = SyncOptions {
            start: starts[self.rng.below(3) as usize],
            accepts_bad_data: self.rng.below(3) > 0,
            accepts_stale_source: false,
        };
        let result = self.site.sync_with(options).map(drop).map_err(|error| error.to_string());
        format!("{options:?}: {result:?}")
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
        match self.rng.below(6) {
            0 => _ = self.site.snapshot(&mut self.history, &format!("step{number}")),
            // An operator needs the space.
            1 => self.site.source.shown.retain(|snapshot| snapshot.spec.replica().is_none()),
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

        let command = self.run_a_command();
        let lost = good.iter().find(|blkno| !self.is_right(**blkno));
        require(lost.is_none(), format!("{command} has overwritten the good block {lost:?}"))?;
        self.check_promotion().map_err(|why| format!("after {command}, {why}"))
    }
}

fn run(seed: u64) -> Outcome {
    let (mut history, mut site) = Site::start(seed);
    site.snapshot(&mut history, "first");
    site.update(&mut history)?;

    let (files, truth, corrupt) = Default::default();
    let mut model = Model { history, site, rng: Rng::new(seed), files, truth, corrupt };
    (0..12).try_for_each(|step| model.step(step).map_err(|why| format!("seed {seed}: {why}")))
}

pub(super) fn better_copy_wins() -> Outcome {
    (0..trials(12)).try_for_each(run)
}

#[test]
fn no_command_loses_the_last_good_copy_or_takes_a_bad_one_for_good() {
    better_copy_wins().unwrap();
}
