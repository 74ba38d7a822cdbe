//! The history of requests and replies, divided into rounds. Processes on all mounts run each round
//! in its own directory, and the round is checked for linearizability when it ends.
//!
//! # Invariants
//!
//! * Time is logical. An operation begins before it is passed to a mount and ends when its reply is
//!   collected, so the recorded interval contains the real one.
//! * A mount that dies can lose acknowledged changes that were not durable. Other mounts cannot
//!   observe that before its lease expires. A round is therefore checked only up to the last time
//!   at which every participating mount is known to have had its lease. Later results count as
//!   unknown.
//! * A finished round is checked once every participant has unmounted or is known to have had its
//!   lease at the round's end, or as soon as one has died. A paused mount may not know yet that it
//!   was evicted. A mount whose clock stopped may even reply without a lease, so its replies prove
//!   nothing until it has renewed the lease.

use super::instance::MountInstance;
use super::linearizability::{Operation, Outcome, Verdict, check, is_compared};
use crate::model::{OpOutput, User};
use crate::sim::platform::Call;
use outrider_core::client::op::{Op, OpError};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use std::collections::{BTreeMap, BTreeSet};

/// Operations of a round.
const ROUND_OPERATIONS: usize = 160;

/// The permissions of a round's directory that only root uses.
pub const DIR_PERMISSIONS: u16 = 0o755;

/// Identifies an operation in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    round: u32,
    at: usize,
}

#[derive(Debug, Default)]
struct Round {
    dir: Option<(Ino, Time)>,
    being_made: bool,
    operations: Vec<Operation>,
    in_flight: usize,
    /// The participating mounts that have not unmounted.
    participants: BTreeSet<MountInstance>,
    /// End time of its last operation.
    ended: u64,
}

/// Statistics of the checked rounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CheckStats {
    /// Linearizable rounds with at least one compared operation.
    pub rounds: u64,
    /// Those among `rounds` that were truncated by a mount's death.
    pub truncated: u64,
    /// Rounds whose search exceeded its limit.
    pub undecided: u64,
    /// Operations compared with the model, in linearizable rounds.
    pub operations: u64,
    /// Pairs of concurrent operations.
    pub overlaps: u64,
}

/// All rounds.
#[derive(Debug, Default)]
pub struct History {
    moment: u64,
    clock: i64,
    round: u32,
    rounds: BTreeMap<u32, Round>,
    /// The last logical time at which each mount is known to have had its lease.
    lease_valid_at: BTreeMap<MountInstance, u64>,
    /// No further mount will fail.
    closed: bool,
    /// The rounds' directories are sticky and writable by all.
    shared: bool,
    checked: CheckStats,
    violation: Option<String>,
}

impl History {
    /// Advances the logical time and returns it.
    pub fn moment(&mut self) -> u64 {
        self.moment += 1;
        self.moment
    }

    /// A unique timestamp for a request.
    pub fn time(&mut self) -> Time {
        self.clock += 1;
        Time { sec: 2_000_000 + self.clock, nsec: 0 }
    }

    /// Makes the directories of all rounds like `/tmp`.
    pub fn share_directories(&mut self) {
        self.shared = true;
    }

    /// The permissions of a round's directory.
    #[must_use]
    pub fn dir_permissions(&self) -> u16 {
        if self.shared { 0o1777 } else { DIR_PERMISSIONS }
    }

    /// The current round.
    #[must_use]
    pub fn round(&self) -> u32 {
        self.round
    }

    /// The directory of a round, once it has been created.
    #[must_use]
    pub fn dir(&self, round: u32) -> Option<Ino> {
        self.rounds.get(&round).and_then(|round| round.dir).map(|(ino, _)| ino)
    }

    /// Returns true for the first caller in a round, which must create the round's directory.
    pub fn claim_dir_creation(&mut self, round: u32) -> bool {
        let round = self.rounds.entry(round).or_default();
        !std::mem::replace(&mut round.being_made, true)
    }

    /// Records the directory's inode and creation time. `None` means that creation failed, which
    /// ends the round.
    pub fn dir_created(&mut self, round: u32, instance: MountInstance, dir: Option<(Ino, Time)>) {
        match self.rounds.get_mut(&round).filter(|_| dir.is_some()) {
            Some(at) => {
                at.dir = dir;
                at.participants.insert(instance);
            }
            None => self.end_round(round),
        }
    }

    /// Begins an operation of root. It is not recorded if its round has already been checked.
    pub fn begin(
        &mut self,
        round: u32,
        instance: MountInstance,
        op: &Op,
        data: &[u8],
        now: Time,
        capacity: Option<usize>,
    ) -> Option<Ticket> {
        let call = Call { user: User::ROOT, now, op: op.clone(), data: data.to_vec() };
        self.begin_call(round, instance, &call, capacity)
    }

    /// Begins an operation of any user.
    pub fn begin_call(
        &mut self,
        round: u32,
        instance: MountInstance,
        call: &Call,
        reply_capacity: Option<usize>,
    ) -> Option<Ticket> {
        let Call { user, now, op, data } = call.clone();
        let begun = self.moment();
        let at = self.rounds.get_mut(&round)?;
        at.participants.insert(instance);
        self.checked.overlaps += at.in_flight as u64;
        at.in_flight += 1;
        at.operations.push(Operation {
            mount: instance,
            user,
            op,
            data,
            now,
            reply_capacity,
            begun,
            ended: u64::MAX,
            outcome: Outcome::Unknown,
        });
        let ticket = Ticket { round, at: at.operations.len() - 1 };
        if at.operations.len() >= ROUND_OPERATIONS {
            self.end_round(round);
        }
        Some(ticket)
    }

    /// Records that the mount's front end has changed the flags of an operation.
    pub fn amend(&mut self, ticket: Ticket, op: &Op) {
        if let Some(round) = self.rounds.get_mut(&ticket.round) {
            round.operations[ticket.at].op = op.clone();
        }
    }

    /// Ends an operation, with its result if that is known.
    pub fn end(&mut self, ticket: Ticket, result: Option<&Result<OpOutput, OpError>>) {
        let ended = self.moment();
        let Some(round) = self.rounds.get_mut(&ticket.round) else { return };
        let operation = &mut round.operations[ticket.at];
        (operation.ended, round.ended) = (ended, ended);
        if let Some(result) = result.filter(|result| **result != Err(OpError::Io)) {
            operation.outcome = Outcome::Known(result.clone());
        }
        round.in_flight -= 1;
        self.check_if_over(ticket.round);
    }

    fn end_round(&mut self, round: u32) {
        if self.round == round {
            self.round += 1;
            self.check_if_over(round);
        }
    }

    /// Checks a round if it has finished and no participant can have died before its end.
    fn check_if_over(&mut self, round: u32) {
        let good = |instance: &MountInstance, until| {
            self.lease_valid_at.get(instance).is_some_and(|good| *good >= until)
        };
        let over = |at: &Round| {
            let sure =
                self.closed || at.participants.iter().all(|instance| good(instance, at.ended));
            round < self.round && at.in_flight == 0 && sure
        };
        if self.rounds.get(&round).is_some_and(over) {
            self.check_round(round, u64::MAX);
        }
    }

    fn check_all(&mut self) {
        let rounds: Vec<u32> = self.rounds.keys().copied().collect();
        rounds.into_iter().for_each(|round| self.check_if_over(round));
    }

    /// Ends all rounds. No mount may die after this.
    pub fn close(&mut self) {
        self.closed = true;
        self.end_round(self.round);
        self.check_all();
    }

    /// Records that the mount had its lease at logical time `until`.
    pub fn lease_valid(&mut self, instance: MountInstance, until: u64) {
        if self.lease_valid_at.insert(instance, until) < Some(until) {
            self.check_all();
        }
    }

    /// Records a clean unmount, which made all of the mount's changes durable.
    pub fn unmounted(&mut self, instance: MountInstance) {
        for round in self.rounds.values_mut() {
            round.participants.remove(&instance);
        }
        self.check_all();
    }

    /// Records the death of a mount that last had its lease at `good_until`.
    pub fn died(&mut self, instance: MountInstance, good_until: u64) {
        let played = |(_, round): &(&u32, &Round)| round.participants.contains(&instance);
        let cut: Vec<u32> = self.rounds.iter().filter(played).map(|(round, _)| *round).collect();
        for round in cut {
            let others =
                self.rounds[&round].participants.iter().filter(|other| **other != instance);
            let good =
                others.map(|other| self.lease_valid_at.get(other).copied().unwrap_or_default());
            let until = good.fold(good_until, u64::min);
            self.check_round(round, until);
            if self.round == round {
                self.round += 1;
            }
        }
    }

    /// Checks a round up to logical time `until`, and discards it.
    fn check_round(&mut self, number: u32, until: u64) {
        let Some(mut round) = self.rounds.remove(&number) else { return };
        let Some((dir, made)) = round.dir else { return };
        for operation in round.operations.iter_mut().filter(|of| of.ended > until) {
            operation.outcome = Outcome::Unknown;
        }
        let compared = round.operations.iter().filter(|of| is_compared(of)).count() as u64;
        match check(&round.operations, dir, self.dir_permissions(), made) {
            Verdict::Linearizable => {
                self.checked.rounds += u64::from(compared > 0);
                self.checked.truncated += u64::from(compared > 0 && until < u64::MAX);
                self.checked.operations += compared;
            }
            Verdict::Undecided => self.checked.undecided += 1,
            Verdict::NotLinearizable(why) => {
                self.violation.get_or_insert(format!("round {number} is not linearizable: {why}"));
            }
        }
    }

    /// The statistics.
    #[must_use]
    pub fn checked(&self) -> CheckStats {
        self.checked
    }

    /// The first violation.
    #[must_use]
    pub fn violation(&self) -> Option<&String> {
        self.violation.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::{History, MountInstance};
    use crate::model::OpOutput;
    use crate::sim::trace::HostId;
    use outrider_core::client::op::{NameBuf, Op, OpError, Reply};
    use outrider_core::format::Ino;

    const DIR: Ino = Ino(9);
    const ONE: MountInstance = MountInstance { host: HostId(1), number: 1 };
    const OTHER: MountInstance = MountInstance { host: HostId(2), number: 1 };

    fn begun() -> History {
        let mut history = History::default();
        assert!(history.claim_dir_creation(0) && !history.claim_dir_creation(0));
        let now = history.time();
        history.dir_created(0, ONE, Some((DIR, now)));
        history
    }

    /// Records an operation with this result, and returns a later logical time.
    fn record(
        history: &mut History,
        instance: MountInstance,
        op: &Op,
        result: &Result<OpOutput, OpError>,
    ) -> u64 {
        let now = history.time();
        let ticket = history.begin(0, instance, op, &[], now, None).unwrap();
        history.end(ticket, Some(result));
        history.moment()
    }

    fn rmdir() -> Op {
        Op::Rmdir { dir: DIR, name: NameBuf::parse(b"x").unwrap() }
    }

    const ABSENT: Result<OpOutput, OpError> = Err(OpError::NotFound);
    const REMOVED: Result<OpOutput, OpError> =
        Ok(OpOutput { reply: Reply::Empty, data: Vec::new() });

    #[test]
    fn round_is_checked_when_it_ends() {
        let mut history = begun();
        record(&mut history, ONE, &rmdir(), &ABSENT);
        history.close();
        assert_eq!((history.checked().rounds, history.round()), (1, 1));
        let mut history = begun();
        record(&mut history, ONE, &rmdir(), &REMOVED);
        assert!(history.violation().is_none(), "the round has not ended");
        history.close();
        assert!(history.violation().is_some(), "the directory was never created");
    }

    #[test]
    fn round_waits_for_lease_of_every_participant() {
        let begun = || {
            let mut history = begun();
            let good = record(&mut history, ONE, &rmdir(), &ABSENT);
            // The second mount sees a result that is valid only if the first has died.
            record(&mut history, OTHER, &rmdir(), &REMOVED);
            history.end_round(0);
            assert!(history.violation().is_none() && history.checked().rounds == 0);
            let now = history.moment();
            history.lease_valid(OTHER, now);
            assert!(history.violation().is_none() && history.checked().rounds == 0);
            (history, good)
        };
        let (mut history, good) = begun();
        history.died(ONE, good);
        assert!(history.violation().is_none());
        assert_eq!((history.checked().truncated, history.checked().rounds), (1, 1));
        let (mut history, good) = begun();
        history.lease_valid(ONE, good);
        assert!(history.violation().is_none());
        let now = history.moment();
        history.lease_valid(ONE, now);
        assert!(history.violation().is_some(), "the first mount did not die");
        let (mut history, _) = begun();
        history.unmounted(ONE);
        assert!(history.violation().is_some(), "the first mount unmounted cleanly");
    }

    #[test]
    fn results_after_last_lease_of_dead_mount_are_unknown() {
        let mut history = begun();
        let good = record(&mut history, ONE, &rmdir(), &ABSENT);
        record(&mut history, OTHER, &rmdir(), &REMOVED);
        history.lease_valid(OTHER, good);
        history.died(ONE, good);
        assert!(history.violation().is_none());
        assert_eq!((history.checked().truncated, history.checked().rounds), (1, 1));
        let mut history = begun();
        let good = record(&mut history, OTHER, &rmdir(), &REMOVED);
        history.lease_valid(OTHER, good);
        history.died(ONE, good);
        assert!(history.violation().is_some());
        // Another mount that was paused may also have lost acknowledged changes.
        let mut history = begun();
        record(&mut history, OTHER, &rmdir(), &ABSENT);
        let paused_since = history.moment();
        history.lease_valid(OTHER, paused_since);
        let good = record(&mut history, OTHER, &rmdir(), &REMOVED);
        history.died(ONE, good);
        assert!(history.violation().is_none());
        assert_eq!((history.checked().truncated, history.checked().rounds), (1, 1));
        // A clean unmount loses nothing.
        let mut history = begun();
        record(&mut history, OTHER, &rmdir(), &ABSENT);
        history.unmounted(ONE);
        history.died(ONE, 0);
        assert_eq!(history.checked().truncated, 0);
    }

    #[test]
    fn statistics_count_only_compared_operations() {
        let mut history = begun();
        for result in [ABSENT, Err(OpError::Interrupted), Err(OpError::Io)] {
            record(&mut history, ONE, &rmdir(), &result);
        }
        history.close();
        assert_eq!((history.checked().rounds, history.checked().operations), (1, 1));
        // No result from before the death is certain.
        let mut history = begun();
        record(&mut history, ONE, &rmdir(), &ABSENT);
        history.died(ONE, 0);
        let checked = history.checked();
        assert_eq!((checked.rounds, checked.truncated, checked.operations), (0, 0, 0));
    }
}
