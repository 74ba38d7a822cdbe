//! The workers of the resting files, which all hosts read through the page cache while they change.
//!
//! # Invariants
//!
//! * A file has one put at a time, so only a lost write can leave zeros in it.
//! * A zero is excused if a host has been failing since the last synced put, or if a host was
//!   absent during the read: a paused reader may outlast the wait of its mount.
//! * No other wrong byte is ever excused.

use super::{OBJECTS, Workload, lock, violation};
use crate::request::{Kind, Request, Verb};
use crate::soak::oracle::Epoch;
use outrider_cluster::Failure;
use outrider_tests::sim::rng::Rng;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

const READS: &str = "(reads of resting files)";
const PAGED_READS: &str = "(paged reads of resting files)";
const EXCUSED_ZEROS: &str = "(excused zeros in resting files)";
/// The appends, truncations and overwrites of one put, at most.
const CHANGES_MAX: u64 = 12;

impl Workload {
    /// Starts a worker for each resting file.
    pub(super) fn start_resting(self: &Arc<Self>, rng: &Rng, pause: Duration) {
        let is_resting = |object: &u64| Request::new(Verb::Get, *object, 0).kind() == Kind::Resting;
        for object in (0..OBJECTS).filter(is_resting) {
            let (this, mut rng) = (Arc::clone(self), rng.fork(&format!("resting {object}")));
            thread::spawn(move || {
                let mut intact_since = counts_of(&this.failing);
                loop {
                    thread::sleep(rng.span(Duration::ZERO, pause));
                    let _gate = this.gate.read();
                    if this.has_ended.load(SeqCst) || this.verdict().is_err() {
                        return;
                    }
                    if let Err(Failure(text)) = this.race(object, &mut intact_since, &mut rng) {
                        this.failure.get_or_init(|| text);
                    }
                }
            });
        }
    }

    /// Fails if no resting file was read through the page cache.
    pub(in crate::soak) fn require_paged_reads(&self) -> Result<(), Failure> {
        match lock(&self.counts).get(PAGED_READS) {
            Some(1..) => Ok(()),
            _ => Err(Failure::new("no resting file was read through the page cache")),
        }
    }

    /// Has all hosts follow a file during two puts. `intact_since` has the epochs of `failing`
    /// before the last synced put.
    fn race(&self, object: u64, intact_since: &mut Vec<u64>, rng: &mut Rng) -> Result<(), Failure> {
        let intact_before = &intact_since.clone();

        thread::scope(|scope| {
            let follow = |host| {
                let request = Request::new(Verb::Follow, object, rng.below(6));
                scope.spawn(move || self.follow(host, &request, intact_before))
            };
            let readers: Vec<_> = (0..self.agents.len()).map(follow).collect();

            let changed = (0..2).try_for_each(|_| self.change(object, intact_since, rng));
            let read = readers.into_iter().map(|reader| reader.join().expect("a panic aborts"));
            read.fold(changed, Result::and)
        })
    }

    /// A get and a put, each on a random host.
    fn change(
        &self,
        object: u64,
        intact_since: &mut Vec<u64>,
        rng: &mut Rng,
    ) -> Result<(), Failure> {
        let [reader, writer] = [(); 2].map(|()| rng.below(self.agents.len() as u64) as usize);
        let model = &mut *lock(&self.objects[object as usize]);
        let get = Request::new(Verb::Get, object, rng.below(6));
        if !self.get(reader, &get, model)? || self.absent[writer].holds() {
            return Ok(());
        }

        let epochs = counts_of(&self.failing);
        let syncs = has_any_held(&self.failing, intact_since) || rng.one_in(8);
        let verb = if syncs { Verb::PutAndSync } else { Verb::Put };
        let (count, value) = (rng.within(1..=CHANGES_MAX), self.next_value());
        let put = Request { count, value, ..Request::new(verb, object, 0) };
        if self.put(writer, &put, &mut model.0)? && syncs {
            *intact_since = epochs;
        }
        Ok(())
    }

    fn follow(&self, host: usize, request: &Request, intact_since: &[u64]) -> Result<(), Failure> {
        let absences = counts_of(&self.absent);
        let Some(reply) = self.call(host, request)? else { return Ok(()) };
        let [reads, paged_reads, zeros, foreign] = reply[..] else {
            return Err(violation(host, request, &format!("the reply is {reply:?}")));
        };

        let excuses_zeros =
            has_any_held(&self.failing, intact_since) || has_any_held(&self.absent, &absences);
        if foreign > 0 || (zeros > 0 && !excuses_zeros) {
            let text = format!(
                "{reads} reads, {paged_reads} of them paged, have returned {zeros} zeros and \
                 {foreign} other bytes that the file never had"
            );
            return Err(violation(host, request, &text));
        }

        self.add(READS, reads);
        self.add(PAGED_READS, paged_reads);
        self.add(EXCUSED_ZEROS, zeros);
        Ok(())
    }
}

fn counts_of(epochs: &[Epoch]) -> Vec<u64> {
    epochs.iter().map(Epoch::now).collect()
}

fn has_any_held(epochs: &[Epoch], since: &[u64]) -> bool {
    epochs.iter().zip(since).any(|(epoch, then)| epoch.has_held_since(*then))
}
