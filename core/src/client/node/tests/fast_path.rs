//! Requests that are answered without a step.

use super::Rig;
use crate::client::node::MountTiming;
use crate::client::op::{Handle, Op};
use crate::format::Ino;
use crate::mutant::{Mutant, activate};
use core::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// The mount holds the lock of this inode.
const CACHED: Op = Op::Getattr { ino: Ino(1 << 10) };

fn rig() -> Rig {
    let mut rig = Rig::new();
    rig.script.grants = true;
    rig.run(SECOND);
    assert!(rig.submit(1, CACHED));
    rig.run(SECOND);
    rig.grant();
    rig.run(SECOND);
    assert_eq!(rig.answers.drain(..).count(), 1);
    rig
}

/// Submits a request, and returns whether the fast path has answered it.
fn is_fast(rig: &mut Rig, id: u64, op: Op) -> bool {
    assert!(rig.submit(id, op));
    let is_fast = rig.mount.try_fast_path(rig.now);
    assert_eq!(rig.mount.poll_answer().is_some(), is_fast);
    is_fast
}

#[test]
fn request_that_must_wait_makes_a_step_due() {
    let mut rig = rig();
    assert!(is_fast(&mut rig, 2, CACHED));
    assert!(!is_fast(&mut rig, 3, Op::Getattr { ino: Ino(2 << 10) }));
    rig.run(SECOND);
    rig.grant();
    rig.run(SECOND);
    assert_eq!(rig.answers.len(), 1);
}

fn streaks_are_bounded() -> bool {
    let mut rig = rig();
    [0, 100].into_iter().all(|first| {
        let streak = (first..first + 50).take_while(|id| is_fast(&mut rig, *id, CACHED)).count();
        rig.run(SECOND);
        streak == 16
    })
}

/// Whether a request that needs no lock is answered after a pause that has outlasted the lease.
fn answers_after_pause() -> bool {
    let mut rig = rig();
    let read = || Op::Read { ino: Ino(1 << 10), handle: Handle(99), at: 0, len: 1 };
    assert!(is_fast(&mut rig, 2, read()));
    rig.now = rig.now.plus(2 * MountTiming::NORMAL.lease);
    is_fast(&mut rig, 3, read())
}

#[test]
fn fast_path_needs_the_lease_and_regular_steps() {
    assert!(streaks_are_bounded() && !answers_after_pause());
}

#[test]
fn fast_path_mutants_are_caught() {
    activate(Some(Mutant::FastPathUnbounded));
    let is_bounded = streaks_are_bounded();
    activate(Some(Mutant::FastPathIgnoresLease));
    let answers = answers_after_pause();
    activate(None);
    assert!(!is_bounded && answers);
}
