//! Compaction on demand: garbage is removed at once when a loan finds no space.
//!
//! A round runs the picker with an increasing ratio (items rewritten per tombstone),
//! until it finds nothing.
//!
//! | pressure | caused by | highest ratio |
//! |---|---|---|
//! | [`Pressure::Mild`] | a refused loan for growth; a loan from the delete reserve | 8 |
//! | [`Pressure::Urgent`] | a refused loan for deletes | [`EXHAUSTIVE`]: all garbage |
//!
//! # Invariants
//!
//! * A round terminates, as idle compaction does. It is not repeated before another transaction is
//!   durable.
//! * Only waiting deletes cause a compaction of the whole tree, and only until they get space.

use crate::lsm::picker::EXHAUSTIVE;
use crate::mutant;

/// The ratio of each stage of a round.
const STAGES: [u64; 3] = [8, 64, EXHAUSTIVE];

/// The urgency of the need for space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::server) enum Pressure {
    /// Remove the garbage that is cheap to remove.
    Mild,
    /// Deletes are waiting: remove all garbage.
    Urgent,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    pressure: Pressure,
    /// The next transaction number of the durable root when the round began.
    seq: u64,
    stage: usize,
}

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct Reclaim {
    round: Option<Round>,
    /// The last round that ran to its end.
    finished: Option<Round>,
}

impl Reclaim {
    /// Starts a round, or raises its pressure. `seq` is the durable root's next transaction number.
    pub(in crate::server) fn press(&mut self, pressure: Pressure, seq: u64) {
        mutant!(GarbageKept => return);
        let is_repeat = self.finished.is_some_and(|at| at.seq == seq && at.pressure >= pressure);
        if is_repeat {
            return;
        }
        let round = self.round.get_or_insert(Round { pressure, seq, stage: 0 });
        round.pressure = round.pressure.max(pressure);
    }

    /// Called when deletes have got space. The round continues with cheap compactions only.
    pub(in crate::server) fn lower_pressure(&mut self) {
        if let Some(round) = &mut self.round {
            (round.pressure, round.stage) = (Pressure::Mild, 0);
        }
    }

    /// The ratio of the next compaction, during a round.
    pub(in crate::server) fn ratio(&self) -> Option<u64> {
        self.round.map(|round| STAGES[round.stage])
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.round.is_some_and(|round| round.pressure == Pressure::Urgent)
    }

    /// Called when the picker has found nothing at this ratio.
    pub(super) fn on_nothing(&mut self, ratio: u64) {
        let Some(round) = self.round.as_mut().filter(|at| STAGES[at.stage] == ratio) else {
            return;
        };
        if round.pressure == Pressure::Urgent && round.stage + 1 < STAGES.len() {
            round.stage += 1;
        } else {
            self.finished = self.round.take();
        }
    }

    /// A compaction has failed. The next loan that finds no space starts another round.
    pub(super) fn abandon(&mut self) {
        self.round = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(reclaim: &mut Reclaim) -> heapless::Vec<u64, 4> {
        core::iter::from_fn(|| reclaim.ratio().inspect(|at| reclaim.on_nothing(*at))).collect()
    }

    #[test]
    fn only_urgent_pressure_compacts_everything() {
        let mut reclaim = Reclaim::default();
        reclaim.press(Pressure::Mild, 1);
        assert_eq!(finish(&mut reclaim), [8]);
        reclaim.press(Pressure::Urgent, 1);
        assert_eq!(finish(&mut reclaim), STAGES);
        reclaim.press(Pressure::Urgent, 2);
        reclaim.on_nothing(8);
        reclaim.lower_pressure();
        assert_eq!(finish(&mut reclaim), [8]);
    }

    #[test]
    fn round_is_repeated_only_after_another_transaction() {
        let mut reclaim = Reclaim::default();
        reclaim.press(Pressure::Urgent, 1);
        finish(&mut reclaim);
        reclaim.press(Pressure::Mild, 1);
        assert_eq!(reclaim.ratio(), None);
        reclaim.press(Pressure::Mild, 2);
        assert_eq!(reclaim.ratio(), Some(8));
    }
}
