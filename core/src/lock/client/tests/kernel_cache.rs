//! What a kernel believes under a lock that others want, case by case.

use super::*;
use crate::lock::client::kernel_cache::{BRIEF, CALM};

const VALID: Duration = Duration::from_millis(1000);

/// A lock that is held for reading, idle, and calm by now.
fn calm() -> (LockClient<'static>, Instant) {
    let mut client = new_client(&Limits { valid: VALID, ..LIMITS });
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    hold(&mut client, 0, name(), 5, Mode::Read);
    client.release_all(START, OpId(0));
    (client, START.plus(CALM))
}

/// Lets time pass until there is something to do, or this time has come.
fn pass(client: &mut LockClient<'_>, until: Instant) -> (Instant, Option<Action>) {
    let mut now = START;
    loop {
        if let Some(action) = client.poll_action() {
            return (now, Some(action));
        }
        match client.poll_timeout().filter(|at| *at <= until) {
            Some(at) => now = at,
            None => return (until, None),
        }
        client.handle_timeout(now);
    }
}

#[test]
fn little_is_believed_under_a_lock_that_is_new_and_nothing_under_one_that_is_lost() {
    let (mut client, now) = calm();
    assert_eq!(client.believe(START, &name()), BRIEF);
    assert_eq!(client.believe(now, &group(7)), Duration::ZERO);
    assert_eq!(client.believe(now, &name()), VALID);
    client.handle_lease(now, now);
    let mut lapsed = new_client(&Limits { valid: VALID, ..LIMITS });
    assert_eq!(lapsed.believe(now, &name()), Duration::ZERO);
}

#[test]
fn a_lock_stays_until_what_was_told_is_forgotten_and_serves_meanwhile() {
    let (mut client, now) = calm();
    assert_eq!(client.believe(now, &name()), VALID);
    revoke(&mut client, now, 5, Mode::Null);
    let recall = client.poll_recall().expect("something is believed");
    assert_eq!((recall.name, client.poll_recall()), (name(), None));
    let soon = now.plus(VALID / 2);
    assert_eq!(pass(&mut client, soon), (soon, None));
    let asked = client.acquire(soon, OpId(1), name(), Mode::Read, Class::Ordinary);
    assert!(matches!(asked, Ok(Acquired::Held { .. })), "the recall may wait for it");
    let believed = client.believe(soon, &name());
    assert_eq!(believed, Duration::ZERO, "the lock is contended");
    client.forgotten(soon, &recall);
    assert_eq!(client.poll_recall(), None, "a user is left");
    client.release_all(soon, OpId(1));
    let last = client.poll_recall().filter(|last| !last.names).expect("attributes were told");
    assert_eq!(pass(&mut client, soon.plus(LIMITS.grace)).1, None);
    client.forgotten(soon, &last);
    assert_eq!(pass(&mut client, soon.plus(LIMITS.grace)).1, drops(Mode::Null, 0));
}

#[test]
fn attributes_that_were_told_under_a_new_lock_are_recalled_and_nobody_is_in_the_way() {
    let (mut client, _) = calm();
    assert_eq!(client.believe(START, &name()), BRIEF);
    revoke(&mut client, START, 5, Mode::Null);
    let now = START.plus(LIMITS.grace);
    client.handle_timeout(now);
    let recall = client.poll_recall().expect("something is believed");
    assert!(!client.is_recalling(now) && !client.is_recalled(now, &name()));
    assert_eq!(pass(&mut client, now).1, None);
    client.forgotten(now, &recall);
    assert_eq!(pass(&mut client, now).1, drops(Mode::Null, 0));
}

#[test]
fn the_more_often_names_are_recalled_the_longer_a_lock_is_held_before_more_are_told() {
    let (mut client, mut now) = calm();
    let mut waited = Vec::new();
    for generation in 5..10 {
        assert_eq!(client.believe(now, &name()), VALID);
        revoke(&mut client, now, generation, Mode::Null);
        while let Some(recall) = client.poll_recall() {
            client.forgotten(now, &recall);
        }
        assert_eq!(pass(&mut client, now).1, drops(Mode::Null, 0));
        client.caches_dropped(now, &name());
        assert_eq!(client.poll_message(now), Some(released(generation, Mode::Null)));
        // It is granted again.
        let asked = client.acquire(now, OpId(0), name(), Mode::Read, Class::Ordinary);
        assert_eq!(asked, Ok(Acquired::Waiting));
        assert!(client.poll_message(now).is_some());
        let (name, generation, mode) = (name(), generation + 1, Mode::Read);
        let message = ToClient::Grant { name, generation, mode };
        assert_eq!(client.handle_message(now, TERM, &message), Ok(Reply::Nothing));
        client.release_all(now, OpId(0));
        let granted = now;
        while client.believe(now, &name) < VALID {
            now = now.plus(CALM);
        }
        waited.push(now.since(granted).as_millis());
    }
    assert_eq!(waited, [400, 1600, 6400, 25_600, 60_000]);
}

#[test]
fn names_are_not_told_for_long_after_a_recall_that_hung() {
    let (mut client, now) = calm();
    assert_eq!(client.believe(now, &name()), VALID);
    revoke(&mut client, now, 5, Mode::Null);
    assert!(client.poll_recall().is_some());
    let (at, _) = pass(&mut client, FOREVER);
    assert_eq!(client.unrest.calm(at, &name()), LIMITS.calm_max);
}

#[test]
fn a_recall_that_hangs_delays_a_lock_only_until_its_time_is_over() {
    let (mut client, now) = calm();
    assert_eq!(client.believe(now, &name()), VALID);
    revoke(&mut client, now, 5, Mode::Null);
    let recall = client.poll_recall().unwrap();
    let (at, action) = pass(&mut client, FOREVER);
    assert_eq!((at, action), (now.plus(VALID + VALID / 2), drops(Mode::Null, 0)));
    client.caches_dropped(at, &name());
    assert_eq!(client.poll_message(at), Some(released(5, Mode::Null)));
    // The next one under the lock is not the one that was meant.
    hold(&mut client, 0, name(), 6, Mode::Read);
    client.release_all(at, OpId(0));
    let now = at.plus(LIMITS.calm_max);
    assert_eq!(client.believe(now, &name()), VALID);
    revoke(&mut client, now, 6, Mode::Null);
    assert!(client.poll_recall().is_some());
    client.forgotten(now, &recall);
    assert_eq!(pass(&mut client, now.plus(VALID)).1, None);
}

#[test]
fn lock_waits_for_the_recall_of_an_acl_without_a_time_limit() {
    let (mut client, now) = calm();
    client.cache_acl(now, &name());
    let now = now.plus(10 * VALID);
    revoke(&mut client, now, 5, Mode::Null);
    assert_eq!(pass(&mut client, FOREVER), (FOREVER, None));
    let recall = client.poll_recall().filter(|recall| !recall.names).expect("the ACL is recalled");
    client.forgotten(now, &recall);
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
}

#[test]
fn who_goes_on_reading_need_not_forget_what_he_was_told() {
    let mut client = new_client(&Limits { valid: VALID, ..LIMITS });
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    hold(&mut client, 0, name(), 5, Mode::Write);
    client.release_all(START, OpId(0));
    let now = START.plus(CALM);
    assert_eq!(client.believe(now, &name()), VALID);
    revoke(&mut client, now, 5, Mode::Read);
    assert_eq!(client.poll_recall(), None);
    assert_eq!(pass(&mut client, now.plus(LIMITS.grace)).1, drops(Mode::Read, 0));
}

/// A name comes under a lock while what was told there is being forgotten: whether that is asked
/// for once more.
fn a_name_that_is_moved_during_a_revoke_is_recalled() -> bool {
    let (mut client, now) = calm();
    assert_eq!(client.believe(now, &name()), VALID);
    revoke(&mut client, now, 5, Mode::Null);
    let first = client.poll_recall().unwrap();
    client.believe_moved(now, &name(), &name());
    client.forgotten(now, &first);
    let Some(second) = client.poll_recall() else { return false };
    assert_eq!(pass(&mut client, now.plus(VALID)).1, None);
    client.forgotten(now, &second);
    assert_eq!(pass(&mut client, now.plus(VALID)).1, drops(Mode::Null, 0));
    true
}

#[test]
fn a_name_that_is_moved_takes_its_time_along() {
    assert!(a_name_that_is_moved_during_a_revoke_is_recalled());
    activate(Some(Mutant::MovedNameKept));
    let recalled = a_name_that_is_moved_during_a_revoke_is_recalled();
    activate(None);
    assert!(!recalled);
}

/// A kernel forgets what it was told under a lock, while a process looks at something there again:
/// whether it believes in that when the lock is given back.
fn a_lock_goes_while_something_is_believed() -> bool {
    let (mut client, now) = calm();
    assert_eq!(client.believe(now, &name()), VALID);
    revoke(&mut client, now, 5, Mode::Null);
    let mut believes = true;
    if let Some(recall) = client.poll_recall() {
        believes = !client.believe(now, &name()).is_zero();
        client.forgotten(now, &recall);
    }
    pass(&mut client, now.plus(VALID / 2)).1.is_some() && believes
}

#[test]
fn nothing_is_believed_under_a_lock_that_goes() {
    assert!(!a_lock_goes_while_something_is_believed());
}

#[test]
fn a_lock_that_goes_too_early_or_answers_that_hold_too_long_are_noticed() {
    for mutant in [Mutant::ValidityInRevoke, Mutant::ReleaseWhileBelieved] {
        activate(Some(mutant));
        let believed = a_lock_goes_while_something_is_believed();
        activate(None);
        assert!(believed, "{mutant:?}");
    }
}
