//! Unit tests of kernel cache TTLs and invalidation under contended locks.

use super::*;
use crate::lock::client::kernel_cache::{BRIEF, HOLD_TIME_MIN};
use core::assert_matches;

const TTL: Duration = Duration::from_millis(1000);

/// A client with an idle read lock, and the time from which dentries may be cached under it.
fn settled_client() -> (LockClient<'static>, Instant) {
    let mut client = new_client(&Limits { ttl: TTL, ..LIMITS });
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    hold(&mut client, 0, name(), 5, Mode::Read);
    client.release_all(START, OpId(0));
    (client, START.plus(HOLD_TIME_MIN))
}

/// Advances time until an action is due, or until `until`.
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
fn ttl_is_brief_under_new_lock_and_zero_without_lock() {
    let (mut client, now) = settled_client();
    assert_eq!(client.grant_ttl(START, &name()), BRIEF);
    assert_eq!(client.grant_ttl(now, &group(7)), Duration::ZERO);
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    client.handle_lease(now, now);
    let mut expired = new_client(&Limits { ttl: TTL, ..LIMITS });
    assert_eq!(expired.grant_ttl(now, &name()), Duration::ZERO);
}

#[test]
fn lock_serves_readers_until_invalidation_completes() {
    let (mut client, now) = settled_client();
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    revoke(&mut client, now, 5, Mode::Null);
    let invalidation = client.poll_invalidation().expect("an invalidation is due");
    assert_eq!((invalidation.name, client.poll_invalidation()), (name(), None));
    let soon = now.plus(TTL / 2);
    assert_eq!(pass(&mut client, soon), (soon, None));
    let asked = client.acquire(soon, OpId(1), name(), Mode::Read, Class::Ordinary);
    assert_matches!(asked, Ok(Acquired::Held { .. }), "the invalidation may wait for it");
    let ttl = client.grant_ttl(soon, &name());
    assert_eq!(ttl, Duration::ZERO, "the lock is contended");
    client.invalidated(soon, &invalidation);
    assert_eq!(client.poll_invalidation(), None, "a user is left");
    client.release_all(soon, OpId(1));
    let last = client
        .poll_invalidation()
        .filter(|last| !last.includes_entries)
        .expect("attributes are cached");
    assert_eq!(pass(&mut client, soon.plus(LIMITS.grace)).1, None);
    client.invalidated(soon, &last);
    assert_eq!(pass(&mut client, soon.plus(LIMITS.grace)).1, drops(Mode::Null, 0));
}

#[test]
fn brief_attributes_are_invalidated_without_estale_retry() {
    let (mut client, _) = settled_client();
    assert_eq!(client.grant_ttl(START, &name()), BRIEF);
    revoke(&mut client, START, 5, Mode::Null);
    let now = START.plus(LIMITS.grace);
    client.handle_timeout(now);
    let invalidation = client.poll_invalidation().expect("an invalidation is due");
    assert!(
        !client.is_invalidating_any_entries(now) && !client.is_invalidating_entries(now, &name())
    );
    assert_eq!(pass(&mut client, now).1, None);
    client.invalidated(now, &invalidation);
    assert_eq!(pass(&mut client, now).1, drops(Mode::Null, 0));
}

#[test]
fn dentry_caching_backs_off_exponentially() {
    let (mut client, mut now) = settled_client();
    let mut waited = Vec::new();
    for generation in 5..10 {
        assert_eq!(client.grant_ttl(now, &name()), TTL);
        revoke(&mut client, now, generation, Mode::Null);
        while let Some(invalidation) = client.poll_invalidation() {
            client.invalidated(now, &invalidation);
        }
        assert_eq!(pass(&mut client, now).1, drops(Mode::Null, 0));
        client.items_dropped(now, &name());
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
        while client.grant_ttl(now, &name) < TTL {
            now = now.plus(HOLD_TIME_MIN);
        }
        waited.push(now.since(granted).as_millis());
    }
    assert_eq!(waited, [400, 1600, 6400, 25_600, 60_000]);
}

#[test]
fn hung_invalidation_sets_maximum_backoff() {
    let (mut client, now) = settled_client();
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    revoke(&mut client, now, 5, Mode::Null);
    assert!(client.poll_invalidation().is_some());
    let (at, _) = pass(&mut client, FOREVER);
    assert_eq!(client.backoff.hold_time(at, &name()), LIMITS.backoff_max);
}

#[test]
fn hung_invalidation_delays_release_only_until_ttl() {
    let (mut client, now) = settled_client();
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    revoke(&mut client, now, 5, Mode::Null);
    let invalidation = client.poll_invalidation().unwrap();
    let (at, action) = pass(&mut client, FOREVER);
    assert_eq!((at, action), (now.plus(TTL + TTL / 2), drops(Mode::Null, 0)));
    client.items_dropped(at, &name());
    assert_eq!(client.poll_message(at), Some(released(5, Mode::Null)));
    // A late completion of the old invalidation does not complete the new one.
    hold(&mut client, 0, name(), 6, Mode::Read);
    client.release_all(at, OpId(0));
    let now = at.plus(LIMITS.backoff_max);
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    revoke(&mut client, now, 6, Mode::Null);
    assert!(client.poll_invalidation().is_some());
    client.invalidated(now, &invalidation);
    assert_eq!(pass(&mut client, now.plus(TTL)).1, None);
}

#[test]
fn acl_invalidation_has_no_time_limit() {
    let (mut client, now) = settled_client();
    client.require_invalidation(now, &name());
    let now = now.plus(10 * TTL);
    revoke(&mut client, now, 5, Mode::Null);
    assert_eq!(pass(&mut client, FOREVER), (FOREVER, None));
    let invalidation = client
        .poll_invalidation()
        .filter(|invalidation| !invalidation.includes_entries)
        .expect("the ACL is invalidated");
    client.invalidated(now, &invalidation);
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
}

#[test]
fn downgrade_to_read_needs_no_invalidation() {
    let mut client = new_client(&Limits { ttl: TTL, ..LIMITS });
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    hold(&mut client, 0, name(), 5, Mode::Write);
    client.release_all(START, OpId(0));
    let now = START.plus(HOLD_TIME_MIN);
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    revoke(&mut client, now, 5, Mode::Read);
    assert_eq!(client.poll_invalidation(), None);
    assert_eq!(pass(&mut client, now.plus(LIMITS.grace)).1, drops(Mode::Read, 0));
}

/// Renames a dentry during an invalidation. Returns true if a second invalidation follows.
fn rename_during_revoke_is_invalidated() -> bool {
    let (mut client, now) = settled_client();
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    revoke(&mut client, now, 5, Mode::Null);
    let first = client.poll_invalidation().unwrap();
    client.move_ttl(now, &name(), &name());
    client.invalidated(now, &first);
    let Some(second) = client.poll_invalidation() else { return false };
    assert_eq!(pass(&mut client, now.plus(TTL)).1, None);
    client.invalidated(now, &second);
    assert_eq!(pass(&mut client, now.plus(TTL)).1, drops(Mode::Null, 0));
    true
}

#[test]
fn renamed_dentry_keeps_its_ttl() {
    assert!(rename_during_revoke_is_invalidated());
    activate(Some(Mutant::MovedNameKept));
    let is_invalidated = rename_during_revoke_is_invalidated();
    activate(None);
    assert!(!is_invalidated);
}

/// A process reads under a lock during its invalidation. Returns true if the kernel still caches
/// something when the lock is released.
fn is_released_while_cached() -> bool {
    let (mut client, now) = settled_client();
    assert_eq!(client.grant_ttl(now, &name()), TTL);
    revoke(&mut client, now, 5, Mode::Null);
    let mut is_cached = true;
    if let Some(invalidation) = client.poll_invalidation() {
        is_cached = !client.grant_ttl(now, &name()).is_zero();
        client.invalidated(now, &invalidation);
    }
    pass(&mut client, now.plus(TTL / 2)).1.is_some() && is_cached
}

#[test]
fn nothing_is_cached_under_a_revoked_lock() {
    assert!(!is_released_while_cached());
}

#[test]
fn early_release_and_ttl_during_revoke_caught() {
    for mutant in [Mutant::TtlInRevoke, Mutant::ReleaseWhileKernelCached] {
        activate(Some(mutant));
        let is_stale = is_released_while_cached();
        activate(None);
        assert!(is_stale, "{mutant:?}");
    }
}
