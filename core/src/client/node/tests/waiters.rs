//! Many requests that wait for locks which the server does not grant, beside one that needs none.

use super::{Rig, STEP};
use crate::client::node::MountLimits;
use crate::client::op::{Caller, Op, Request, RequestId, Resume, SetAttr};
use crate::fair_share::{Limit, LimitReached};
use crate::format::Ino;
use crate::format::item::Time;
use crate::mutant::{Mutant, activate};
use core::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// The mount holds the lock of this inode.
const CACHED: Ino = Ino(1 << 10);

/// A mount with 800 slots for requests, of which 4 may be active.
fn rig() -> Rig {
    let mut limits = MountLimits { requests: 801, active: 4, ..MountLimits::small() };
    limits.locks.ops = limits.requests + limits.deletions + limits.prefetches + 2;
    limits.locks.locks = limits.locks.ops * limits.locks.holds_per_op + limits.locks.idle + 1;
    limits.fs.inodes = 6 * limits.locks.ops;
    let mut rig = Rig::with(&limits);
    rig.script.grants = true;
    rig.run(SECOND);
    assert!(rig.submit(1, Op::Getattr { ino: CACHED }));
    rig.run(SECOND);
    rig.grant();
    rig.run(SECOND);
    assert_eq!(rig.answers.drain(..).count(), 1);
    rig
}

/// Whether a request for a cached inode is answered with a single run while 600 others wait, and
/// whether those end with a few runs each once their locks come.
fn waiters_stall_nothing() -> bool {
    let mut rig = rig();
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    for id in 100..400 {
        assert!(rig.submit(id, Op::Getattr { ino: Ino((2 + id % 4) << 10) }));
        // The first claims the inode and waits for its lock, the others wait for the first.
        assert!(rig.submit(1000 + id, Op::Setattr { ino: Ino(9 << 10), handle: None, set }));
    }
    rig.run(SECOND);
    let runs = rig.mount.counters().runs;
    assert!(rig.submit(2, Op::Getattr { ino: CACHED }));
    rig.run(STEP);
    if rig.answers.len() != 1 || rig.mount.counters().runs != runs + 1 {
        return false;
    }
    rig.grant();
    rig.run(SECOND);
    rig.answers.len() == 601 && rig.mount.counters().runs <= runs + 3 * 600
}

#[test]
fn requests_that_wait_for_locks_delay_no_other_request() {
    assert!(waiters_stall_nothing());
}

/// Whether the requests that wait for an inode all end if the first two are killed. The second has
/// then been woken for the inode, and as a reader it has neither a claim nor a turn to release.
fn killed_waiter_wakes_next() -> bool {
    let mut rig = rig();
    let (ino, set) = (Ino(9 << 10), SetAttr { size: Some(0), ..SetAttr::default() });
    for id in 100..104 {
        let op = match id {
            101 => Op::Listxattr { ino },
            _ => Op::Setattr { ino, handle: None, set },
        };
        assert!(rig.submit(id, op));
    }
    rig.run(SECOND);
    for id in [100, 101] {
        rig.mount.resume(rig.now, RequestId(id), Resume::Interrupted);
    }
    rig.run(2 * SECOND);
    rig.grant();
    rig.run(SECOND);
    rig.answers.len() == 4
}

#[test]
fn killed_waiter_for_an_inode_wakes_the_next() {
    assert!(killed_waiter_wakes_next());
}

#[test]
fn mutants_of_waiting_requests_caught() {
    let checks: [(Mutant, fn() -> bool); 2] = [
        (Mutant::WaiterStaysActive, waiters_stall_nothing),
        (Mutant::WakeupNotPassedOn, killed_waiter_wakes_next),
    ];
    for (mutant, check) in checks {
        activate(Some(mutant));
        let passes = check();
        activate(None);
        assert!(!passes, "{mutant:?}");
    }
}

#[test]
fn user_whose_requests_all_wait_leaves_slots_for_other_users() {
    let mut rig = rig();
    let mut submit = |id, user, ino| {
        let (caller, op) = (Caller::new(user, 0, 0), Op::Getattr { ino });
        let request = Request { caller, now: Time::default(), op, buffer: None };
        rig.mount.submit(rig.now, RequestId(id), request).is_ok()
    };
    assert_eq!((100..1000).filter(|id| submit(*id, 7, Ino(2 << 10))).count(), 640);
    assert!(submit(2, 8, CACHED));
    let reached = LimitReached { limit: Limit::Requests, user: Some(7), max: 640 };
    assert_eq!(rig.mount.poll_limit(), Some(reached));
    rig.run(SECOND);
    assert_eq!(rig.answers.iter().map(|(id, _)| id.0).collect::<super::Vec<_>>(), [2]);
}
