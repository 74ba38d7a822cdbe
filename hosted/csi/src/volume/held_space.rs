//! The limit on the space that temporary snapshots hold.
//!
//! A temporary snapshot keeps what any claim overwrites, so one tenant's requests could fill the
//! volume under the others. On a nearly full volume, it is therefore deleted before its jobs have
//! ended. Their walks find it missing, and fail them.
//!
//! # Invariants
//!
//! * Snapshots may hold as much space as is free. So a volume that live data nearly fills still
//!   lets a job end, unless claims are overwritten meanwhile.
//! * None is deleted while the space of another is returning.
//! * One with the only copy of a deleted claim stays, because the same shortage empties the trash.
//!   So does one that is mounted.
//! * No job fails for the space that only another kind of snapshot holds.

use super::jobs::{self, Job};
use super::mounted::{Lock, Mounted};
use super::{claims, temporary};
use crate::error::{Context, Result};
use crate::mutant::mutant;
use crate::process::{output, outrider, report};
use crate::reports::{ListedSnapshot, SnapshotList};
use outrider_core::format::snapshots::SnapshotName;
use outrider_hosted::sys::log;
use std::cmp::Reverse;

/// What the deletion of a temporary snapshot costs its users, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    /// No job needs it.
    Nothing,
    /// Its jobs must be requested again.
    Requests,
    /// The source of a job has been deleted, so that job cannot be requested again.
    OnlyCopy,
}

/// A temporary snapshot that can be deleted.
struct Candidate {
    name: String,
    /// The space that deleting it alone would free.
    bytes_exclusive: u64,
    loss: Loss,
}

/// The volume's space.
#[derive(Debug, Clone, Copy)]
struct Figures {
    bytes_free: u64,
    bytes_free_min: u64,
    /// What all snapshots hold or reserve.
    bytes_held: u64,
}

impl Figures {
    fn read(volume: &Mounted) -> Result<Figures> {
        let calls = volume.calls()?;
        let space = calls.space().cannot("read the free space")?;
        let held = calls.bytes_held().cannot("read the space of snapshots")?;
        Ok(Figures {
            bytes_free: space.bytes_free,
            bytes_free_min: temporary::bytes_free_min(space),
            bytes_held: held.unwrap_or(0),
        })
    }

    /// The figures at a later time, at which the snapshots hold this much.
    fn with_held(self, bytes_held: u64) -> Figures {
        let bytes_free = self.bytes_free.saturating_add(self.bytes_held).saturating_sub(bytes_held);
        Figures { bytes_free, bytes_held, ..self }
    }

    /// The figures without held space that no deletion of temporary snapshots frees.
    fn without(self, bytes: u64) -> Figures {
        Figures { bytes_held: self.bytes_held.saturating_sub(bytes), ..self }
    }

    fn is_short(self) -> bool {
        self.bytes_free < self.bytes_free_min && self.bytes_held >= self.bytes_free
    }

    /// It aims beyond the threshold, so that no job fails for a gain that is gone at once.
    fn bytes_to_free(self) -> u64 {
        (2 * self.bytes_free_min).saturating_sub(self.bytes_free).min(self.bytes_held / 2)
    }
}

/// Deletes some temporary snapshots if the volume is short of space. The caller repeats this for
/// as long as any exist.
pub(crate) fn limit(volume: &Mounted) -> Result<()> {
    mutant!(HeldSpaceUnlimited => return Ok(()));
    if temporary::names(volume)?.is_empty() {
        return Ok(());
    }
    let figures = Figures::read(volume)?;
    if !figures.is_short() {
        return Ok(());
    }

    // The list reads the volume's whole table of shared blocks, so it comes second.
    let _lock = volume.lock(Lock::Snapshots)?;
    let SnapshotList { bytes_held, mut snapshots } =
        report(outrider(&["snapshot", "list"])?.arg(volume.root().path()))?;
    let others = snapshots.extract_if(.., |snapshot| !is_temporary(snapshot));
    let bytes_of_others = others.filter_map(|snapshot| snapshot.bytes_exclusive).sum();
    let figures = figures.with_held(bytes_held).without(bytes_of_others);
    if !figures.is_short() || snapshots.iter().any(ListedSnapshot::is_leaving) {
        return Ok(());
    }

    // No claim may be deleted between the choice and the deletion.
    let _claims = volume.lock(Lock::Claims)?;
    let jobs = jobs::building(volume)?.collect::<Result<Vec<Job>>>()?;
    let mut candidates = Vec::new();
    for snapshot in snapshots.into_iter().filter(|snapshot| snapshot.mounts.is_empty()) {
        candidates.push(Candidate {
            loss: loss(volume, &snapshot.name, &jobs)?,
            name: snapshot.name,
            bytes_exclusive: snapshot.bytes_exclusive.unwrap_or(0),
        });
    }

    let chosen = choose(candidates, figures.bytes_to_free());
    if chosen.is_empty() { Ok(()) } else { delete(volume, &chosen, &jobs, figures) }
}

fn is_temporary(snapshot: &ListedSnapshot) -> bool {
    SnapshotName::new(&snapshot.name).is_some_and(|name| name.is_temporary())
}

fn loss(volume: &Mounted, snapshot: &str, jobs: &[Job]) -> Result<Loss> {
    let mut loss = Loss::Nothing;
    for job in jobs.iter().filter(|job| job.snapshot() == Some(snapshot)) {
        loss = Loss::Requests;
        mutant!(OnlyCopyNotSpared => break);
        if claims::record(volume, &job.request.source.name)?.is_none() {
            return Ok(Loss::OnlyCopy);
        }
    }
    Ok(loss)
}

/// The names of the snapshots to delete next. The candidates are ordered by age, oldest first.
fn choose(mut candidates: Vec<Candidate>, bytes_to_free: u64) -> Vec<String> {
    candidates.retain(|candidate| candidate.loss != Loss::OnlyCopy);
    let least = candidates.iter().map(|candidate| candidate.loss).min();
    candidates.retain(|candidate| Some(candidate.loss) == least);

    let mut by_size = Vec::from_iter(&candidates);
    by_size.sort_by_key(|candidate| Reverse(candidate.bytes_exclusive));
    let (mut chosen, mut bytes_freed) = (Vec::new(), 0_u64);
    for candidate in by_size {
        chosen.push(candidate.name.clone());
        bytes_freed = bytes_freed.saturating_add(candidate.bytes_exclusive);
        if bytes_freed >= bytes_to_free {
            return chosen;
        }
    }

    // Blocks that several snapshots hold count for none of them. Halving ends that in few steps.
    candidates.truncate(candidates.len().div_ceil(2));
    candidates.into_iter().map(|candidate| candidate.name).collect()
}

fn delete(volume: &Mounted, names: &[String], jobs: &[Job], figures: Figures) -> Result<()> {
    log::warn(&format!(
        "the volume is nearly full, so the jobs of {} fail; free: {} MiB, held: {} MiB",
        names.join(", "),
        figures.bytes_free >> 20,
        figures.bytes_held >> 20
    ));

    // A job that misses its note fails too, with a less helpful reason.
    let is_affected = |job: &&Job| names.iter().any(|name| job.snapshot() == Some(name));
    let noted = jobs.iter().filter(is_affected).try_for_each(Job::note_shortage);
    if let Err(error) = noted {
        log::warn(error.message());
    }

    // The only holds that a temporary snapshot can have are the driver's own.
    output(outrider(&["snapshot", "delete", "--force"])?.arg(volume.root().path()).args(names))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Loss::{Nothing, OnlyCopy, Requests};
    use super::{Candidate, Figures, Loss, choose};

    /// The positions of the snapshots that are chosen to free 50 bytes.
    fn chosen(snapshots: &[(u64, Loss)]) -> String {
        let candidates =
            snapshots.iter().enumerate().map(|(position, &(bytes_exclusive, loss))| Candidate {
                name: position.to_string(),
                bytes_exclusive,
                loss,
            });
        choose(candidates.collect(), 50).concat()
    }

    #[test]
    fn snapshots_that_hold_the_most_are_chosen() {
        assert_eq!(chosen(&[10, 90, 60].map(|bytes| (bytes, Requests))), "1");
        assert_eq!(chosen(&[20, 5, 40].map(|bytes| (bytes, Requests))), "20");
        assert_eq!(chosen(&[]), "");
    }

    #[test]
    fn older_half_is_chosen_if_they_hold_their_blocks_together() {
        assert_eq!(chosen(&[0, 1, 0, 2, 3].map(|bytes| (bytes, Requests))), "012");
        assert_eq!(chosen(&[(0, Requests)]), "0");
    }

    #[test]
    fn smaller_loss_comes_before_more_space() {
        assert_eq!(chosen(&[(90, OnlyCopy), (60, Requests), (0, Nothing)]), "2");
        assert_eq!(chosen(&[(90, OnlyCopy), (60, Requests)]), "1");
        assert_eq!(chosen(&[(90, OnlyCopy)]), "");
    }

    #[test]
    fn snapshots_may_hold_as_much_as_is_free() {
        let figures =
            |bytes_free, bytes_held| Figures { bytes_free, bytes_free_min: 50, bytes_held };
        assert!(!figures(50, 900).is_short() && figures(49, 900).is_short());
        assert!(!figures(40, 39).is_short() && figures(40, 40).is_short());
        assert!(!figures(10, 900).with_held(800).is_short(), "space has returned meanwhile");
        assert!(!figures(10, 900).without(891).is_short(), "other snapshots hold it");
    }
}
