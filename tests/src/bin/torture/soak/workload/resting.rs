//! The workers of the resting files, which all hosts read through the page cache while they change.
//!
//! # Invariants
//!
//! * A file has one put at a time, so only a lost write can leave zeros in it.
//! * A zero is excused if a host has been failing since the last synced put.
//! * A read that overlaps a truncation may return zeros for the bytes that it removes, as on ext4.
//!   Those are excused in a round that truncates, which half of the rounds do.
//! * No other wrong byte is ever excused.

use super::{Workload, counts_of, has_any_held, lock, violation};
use crate::request::{Request, TRUNCATING, Verb};
use outrider_cluster::Failure;
use outrider_tests::sim::rng::Rng;
use std::thread;

const READS: &str = "(reads of resting files)";
const PAGED_READS: &str = "(paged reads of resting files)";
const EXCUSED_ZEROS: &str = "(excused zeros in resting files)";
/// The appends, truncations and overwrites of one put, at most.
const CHANGES_MAX: u64 = 12;

/// What the readers and the puts of a round have in common.
struct Round {
    object: u64,
    truncates: bool,
    /// The epochs of `failing` before the last synced put of an earlier round.
    intact_since: Vec<u64>,
}

impl Workload {
    /// Fails if no resting file was read through the page cache.
    pub(in crate::soak) fn require_paged_reads(&self) -> Result<(), Failure> {
        self.require_count(PAGED_READS, "no resting file was read through the page cache")
    }

    /// Has all hosts follow a file during two puts. `intact_since` has the epochs of `failing`
    /// before the last synced put.
    pub(super) fn race(
        &self,
        object: u64,
        intact_since: &mut Vec<u64>,
        rng: &mut Rng,
    ) -> Result<(), Failure> {
        let round = &Round { object, truncates: rng.one_in(2), intact_since: intact_since.clone() };

        thread::scope(|scope| {
            let follow = |host| {
                let request = Request::new(Verb::Follow, object, rng.below(6));
                scope.spawn(move || self.follow(host, &request, round))
            };
            let readers: Vec<_> = (0..self.agents.len()).map(follow).collect();

            let changed = (0..2).try_for_each(|_| self.change(round, intact_since, rng));
            let read = readers.into_iter().map(|reader| reader.join().expect("a panic aborts"));
            read.fold(changed, Result::and)
        })
    }

    /// A get and a put, each on a random host.
    fn change(
        &self,
        &Round { object, truncates, .. }: &Round,
        intact_since: &mut Vec<u64>,
        rng: &mut Rng,
    ) -> Result<(), Failure> {
        let [reader, writer] = [(); 2].map(|()| self.any_host(rng));
        let model = &mut *lock(&self.objects[object as usize]);
        let get = Request::new(Verb::Get, object, rng.below(6));
        if !self.get(reader, &get, model)? || self.absent[writer].holds() {
            return Ok(());
        }

        let epochs = counts_of(&self.failing);
        // A synced put begins with a truncation.
        let syncs = has_any_held(&self.failing, intact_since) || (truncates && rng.one_in(4));
        let verb = if syncs { Verb::PutAndSync } else { Verb::Put };
        let (count, value) = (rng.within(1..=CHANGES_MAX), self.next_value());
        let way = if truncates { TRUNCATING } else { 0 };
        let put = Request { count, value, ..Request::new(verb, object, way) };
        if self.put(writer, &put, &mut model.0)? && syncs {
            *intact_since = epochs;
        }
        Ok(())
    }

    fn follow(&self, host: usize, request: &Request, round: &Round) -> Result<(), Failure> {
        let Some(reply) = self.call(host, request)? else { return Ok(()) };
        let [reads, paged_reads, cut_zeros, other_zeros, foreign] = reply[..] else {
            return Err(violation(host, request, &format!("the reply is {reply:?}")));
        };

        let zeros = cut_zeros + other_zeros;
        let wrong_zeros = if round.truncates { other_zeros } else { zeros };
        let may_have_lost_writes = has_any_held(&self.failing, &round.intact_since);
        if foreign > 0 || (wrong_zeros > 0 && !may_have_lost_writes) {
            let text = format!(
                "{reads} reads, {paged_reads} of them paged, have returned {wrong_zeros} zeros \
                 and {foreign} other bytes that the file never had"
            );
            return Err(violation(host, request, &text));
        }

        self.add(READS, reads);
        self.add(PAGED_READS, paged_reads);
        self.add(EXCUSED_ZEROS, zeros);
        Ok(())
    }
}
