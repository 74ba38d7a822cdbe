//! The workers of the growing files, which all hosts append to and map while their modes change.
//!
//! A *round* empties a file, and then has each host follow it. Meanwhile random hosts change its
//! mode, and after each change every host opens it as another user.
//!
//! # Invariants
//!
//! * A file is emptied only while no host follows it. So no size that a host sees is below an
//!   earlier one, and the last byte below each can be read through a mapping. Only a host that is
//!   failing meanwhile is excused.
//! * That byte is a letter. A zero is excused if any host has been failing during the round.
//! * The mode is a cell, so an open follows every `chmod` that had completed.

use super::{Workload, counts_of, has_any_held, lock, violation};
use crate::request::{Request, Verb};
use outrider_cluster::Failure;
use outrider_tests::sim::rng::Rng;
use std::thread;
use std::time::Duration;

const MAPPINGS: &str = "(mappings of growing files)";
const EXCUSED_MAPPINGS: &str = "(excused mappings of growing files)";
const OPENS: &str = "(opens after a chmod)";
/// The changes of the mode in a round.
const CHMODS: u64 = 4;
/// The longest pause before each, during which the appends make the kernels' attributes stale.
const CHMOD_PAUSE_MAX: Duration = Duration::from_millis(60);

impl Workload {
    /// Fails if no growing file was mapped, or opened after a change of its mode.
    pub(in crate::soak) fn require_mappings_and_opens(&self) -> Result<(), Failure> {
        self.require_count(MAPPINGS, "no growing file was mapped")?;
        self.require_count(OPENS, "no growing file was opened after a chmod")
    }

    /// Runs a round.
    pub(super) fn grow(&self, object: u64, rng: &mut Rng) -> Result<(), Failure> {
        let epochs = &counts_of(&self.failing);
        let empty = Request::new(Verb::Empty, object, 0);
        if self.call(self.any_host(rng), &empty)?.is_none() {
            return Ok(());
        }

        thread::scope(|scope| {
            let follow = |host| {
                let request = Request::new(Verb::Follow, object, rng.below(6));
                let request = Request { value: rng.number(), ..request };
                scope.spawn(move || self.follow_growth(host, &request, epochs))
            };
            let followers: Vec<_> = (0..self.agents.len()).map(follow).collect();

            let changed = self.change_modes(object, rng);
            let followed = followers.into_iter().map(|it| it.join().expect("a panic aborts"));
            followed.fold(changed, Result::and)
        })
    }

    /// Lets another user in and out in turn, and checks that on all hosts.
    fn change_modes(&self, object: u64, rng: &mut Rng) -> Result<(), Failure> {
        let model = &mut *lock(&self.objects[object as usize]);
        let get = Request::new(Verb::Get, object, 0);
        if !self.get(self.any_host(rng), &get, model)? {
            return Ok(());
        }

        for change in 1..=CHMODS {
            thread::sleep(rng.span(Duration::ZERO, CHMOD_PAUSE_MAX));
            let verb = if rng.one_in(8) { Verb::PutAndSync } else { Verb::Put };
            let put = Request { count: 1, value: change % 2, ..Request::new(verb, object, 0) };
            if !self.put(self.any_host(rng), &put, &mut model.0)? {
                return Ok(());
            }

            let mut opens = 0;
            for host in 0..self.agents.len() {
                opens += u64::from(self.get(host, &get, model)?);
            }
            self.add(OPENS, opens);
            if opens == 0 {
                return Ok(());
            }
        }
        Ok(())
    }

    /// `epochs` has those of `failing` before the round.
    fn follow_growth(&self, host: usize, request: &Request, epochs: &[u64]) -> Result<(), Failure> {
        let Some(reply) = self.call(host, request)? else { return Ok(()) };
        let [mappings, shrinks, unreadable, zeros, foreign] = reply[..] else {
            return Err(violation(host, request, &format!("the reply is {reply:?}")));
        };

        let has_wrong_size =
            shrinks + unreadable > 0 && !self.failing[host].has_held_since(epochs[host]);
        let has_wrong_byte = foreign > 0 || (zeros > 0 && !has_any_held(&self.failing, epochs));
        if has_wrong_size || has_wrong_byte {
            let text = format!(
                "the size from fstat has shrunk {shrinks} times, and in {mappings} mappings the \
                 last byte below it was unreadable {unreadable} times, a zero {zeros} times, and \
                 another byte that the file never had {foreign} times"
            );
            return Err(violation(host, request, &text));
        }

        self.add(MAPPINGS, mappings);
        self.add(EXCUSED_MAPPINGS, unreadable + zeros);
        Ok(())
    }
}
