//! Power cuts during workloads, and during recovery from them.

use super::recovery::{RecoveryCache, record};
use super::workload::{BaseVolume, Recorded, WorkloadOp};
use super::{Bounds, Counts, Cut, Recording, explore};
use crate::sim::disk_image::DiskImage;
use std::fmt;

/// Number of power losses before the first recovery, and before the second.
const FIRST: u8 = 3;
const SECOND: u8 = 4;

/// Exploration statistics.
#[derive(Debug, Clone, Copy, Default)]
pub struct Totals {
    /// Workloads.
    pub workloads: u64,
    /// Power cuts in them.
    pub cuts: Counts,
    /// Recoveries in which power was cut again.
    pub recoveries: u64,
    /// Power cuts in those.
    pub cuts_in_recovery: Counts,
    /// Recoveries actually run, because they read data that no earlier one had.
    pub recoveries_run: u64,
}

impl Counts {
    /// Adds those of another recording.
    pub fn add(&mut self, other: &Counts) {
        self.cuts += other.cuts;
        self.subsets += other.subsets;
        self.torn += other.torn;
        self.cuts_sampled += other.cuts_sampled;
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Totals { workloads, cuts, recoveries, cuts_in_recovery, recoveries_run: made } = self;
        writeln!(f, "{workloads} workloads: {cuts}")?;
        writeln!(f, "{recoveries} recoveries interrupted: {cuts_in_recovery}")?;
        write!(f, "{made} distinct recoveries run")
    }
}

/// Interrupts workloads with power cuts, and checks recovery.
pub struct CrashTester {
    beginning: BaseVolume,
    first: RecoveryCache,
    second: RecoveryCache,
    totals: Totals,
}

impl CrashTester {
    /// Creates the volume on which workloads begin.
    ///
    /// # Errors
    ///
    /// If the volume cannot be created.
    pub fn new() -> Result<CrashTester, String> {
        Ok(CrashTester::on(BaseVolume::new()?))
    }

    /// A tester whose workloads begin on this volume.
    #[must_use]
    pub fn on(beginning: BaseVolume) -> CrashTester {
        let [first, second] = [FIRST, SECOND].map(|at| RecoveryCache::new(*beginning.volume(), at));
        CrashTester { beginning, first, second, totals: Totals::default() }
    }

    /// The statistics so far.
    #[must_use]
    pub fn totals(&self) -> Totals {
        Totals { recoveries_run: self.first.runs() + self.second.runs(), ..self.totals }
    }

    /// Records a workload, and recovers from every power cut in it.
    ///
    /// # Errors
    ///
    /// The smallest cut after which recovery is incorrect.
    pub fn of_workload(&mut self, acts: &[WorkloadOp], bounds: &Bounds) -> Result<(), String> {
        let recorded = self.beginning.record(acts)?;
        let counts = explore(recorded.recording(), bounds, |cut, image| {
            let torn = torn(cut, recorded.recording());
            recorded.validate(least(cut), torn, &self.first.of(&image)).map(drop)
        });
        self.totals.cuts.add(&counts.map_err(|failure| format!("{acts:?}: {failure}"))?);
        self.totals.workloads += 1;
        Ok(())
    }

    /// Records a workload, then the recovery from each distinct power cut without torn blocks, and
    /// recovers from every power cut in those recoveries. The state that the first recovery found
    /// must survive even if it was not acknowledged, because a user may have seen it.
    ///
    /// # Errors
    ///
    /// The smallest cut after which recovery is incorrect.
    pub fn of_recoveries(&mut self, acts: &[WorkloadOp], bounds: &Bounds) -> Result<(), String> {
        let recorded = self.beginning.record(acts)?;
        let whole = Bounds { tears: &[], ..*bounds };
        let mut left: Vec<(usize, DiskImage)> = Vec::new();
        let mut first = RecoveryCache::new(*self.beginning.volume(), FIRST);
        let counts = explore(recorded.recording(), &whole, |cut, image| {
            let made = first.runs();
            let recovered = first.of(&image);
            let found = recorded.validate(least(cut), None, &recovered)?;
            if first.runs() > made {
                left.push((found, image));
            }
            Ok(())
        });
        counts.map_err(|failure| format!("{acts:?}: {failure}"))?;
        for (found, image) in left {
            self.of_recovery(&recorded, found, image, bounds)
                .map_err(|what| format!("{acts:?}, in a recovery: {what}"))?;
        }
        Ok(())
    }

    fn of_recovery(
        &mut self,
        recorded: &Recorded,
        least: usize,
        image: DiskImage,
        bounds: &Bounds,
    ) -> Result<(), String> {
        let recovery = record(image, self.beginning.volume(), FIRST)?;
        let counts = explore(&recovery, bounds, |cut, image| {
            recorded.validate(least, torn(cut, &recovery), &self.second.of(&image)).map(drop)
        });
        let counts = counts.map_err(|failure| failure.to_string())?;
        self.totals.cuts_in_recovery.add(&counts);
        self.totals.recoveries += 1;
        Ok(())
    }
}

fn torn(cut: &Cut, recording: &Recording) -> Option<u64> {
    cut.torn.and_then(|(step, _)| recording.blkno(step))
}

/// Number of operations that must be durable at this cut.
fn least(cut: &Cut) -> usize {
    cut.acknowledged.last().map_or(0, |acts| *acts as usize)
}
