//! Tests of the hold times and requested modes that follow from a lock's history.

use super::*;
use crate::lock::client::kernel_cache::BRIEF;

/// Lets an operation use the lock at `now`, after a grant in the mode that the client requests.
/// Returns that mode.
fn take(client: &mut LockClient<'_>, now: Instant, generation: u64, mode: Mode) -> Mode {
    let waits = client.acquire(now, OpId(0), name(), mode, Class::Ordinary);
    assert_eq!(waits, Ok(Acquired::Waiting));
    let Some(ToServer::Request { mode, .. }) = client.poll_message(now) else { panic!() };
    let grant = ToClient::Grant { name: name(), generation, mode };
    assert_eq!(client.handle_message(now, TERM, &grant), Ok(Reply::Nothing));
    assert_eq!(client.poll_ready(), Some((OpId(0), Ok(()))));
    mode
}

/// Completes the revoke of an unused lock. Returns the time of the release.
fn finish(client: &mut LockClient<'_>, now: Instant, generation: u64) -> Instant {
    let now = client.poll_timeout().unwrap_or(now);
    client.handle_timeout(now);
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
    client.items_dropped(now, &name());
    assert_eq!(client.poll_message(now), Some(released(generation, Mode::Null)));
    now
}

/// One use of the lock, which is revoked afterwards. Returns the mode that was requested, and how
/// long the lock lingered.
fn turn(client: &mut LockClient<'_>, now: Instant, number: u64, mode: Mode) -> (Mode, Duration) {
    let requested = take(client, now, number, mode);
    client.release_all(now, OpId(0));
    revoke(client, now, number, Mode::Null);
    (requested, finish(client, now, number).since(now))
}

#[test]
fn lock_that_is_used_in_turns_does_not_linger() {
    let mut client = mounted();
    assert_eq!(turn(&mut client, at(0), 1, Mode::Read).1, LIMITS.linger);
    assert_eq!(turn(&mut client, at(5_000), 2, Mode::Read).1, Duration::ZERO);
    // An operation is running when the revoke arrives.
    take(&mut client, at(10_000), 3, Mode::Read);
    revoke(&mut client, at(10_000), 3, Mode::Null);
    client.release_all(at(10_000), OpId(0));
    assert_eq!(finish(&mut client, at(10_000), 3), at(10_500));
}

#[test]
fn hold_time_of_a_busy_lock_follows_the_commit_time_up_to_a_bound() {
    for (commit, linger, grace) in
        [(100, 500, 10_000), (1_000, 2_000, 16_000), (9_000_000, 10_000, 20_000)]
    {
        let mut client = mounted();
        client.note_commit_time(Duration::from_micros(commit));
        take(&mut client, at(0), 1, Mode::Write);
        revoke(&mut client, at(0), 1, Mode::Null);
        client.release_all(at(0), OpId(0));
        assert_eq!(finish(&mut client, at(0), 1), at(500));
        take(&mut client, at(500), 2, Mode::Write);
        revoke(&mut client, at(500), 2, Mode::Null);
        assert_eq!(client.poll_timeout(), Some(at(500 + grace)));
        client.release_all(at(500), OpId(0));
        assert_eq!(client.poll_timeout(), Some(at(500 + linger)));
    }
}

#[test]
fn reader_requests_write_access_only_after_a_recent_streak_of_writes() {
    let (read, write) = (Mode::Read, Mode::Write);
    let mut client = mounted();
    let uses = [write, write, read, write, write, write, read, read, write, write, write];
    let requests = [write, write, read, write, write, write, write, read, write, write, write];
    for (number, (mode, requested)) in (1..).zip(uses.into_iter().zip(requests)) {
        assert_eq!(turn(&mut client, at(number * 5_000), number, mode).0, requested, "{number}");
    }
    assert_eq!(take(&mut client, at(2_000_000), 20, read), read);
}

#[test]
fn lock_that_was_just_missed_and_stayed_away_is_busy() {
    for (away, linger) in [(3_000, 0), (20_000, 2_000)] {
        let mut client = mounted();
        client.note_commit_time(Duration::from_millis(1));
        turn(&mut client, at(0), 1, Mode::Read);
        client.acquire(at(600), OpId(0), name(), Mode::Read, Class::Ordinary).unwrap();
        let lingered = turn(&mut client, at(away), 2, Mode::Read).1;
        assert_eq!(lingered, Duration::from_micros(linger));
    }
}

#[test]
fn wait_for_an_upgrade_continues_the_streak_of_writes() {
    let mut client = mounted();
    turn(&mut client, at(0), 1, Mode::Write);
    take(&mut client, at(5_000), 2, Mode::Read);
    revoke(&mut client, at(5_000), 2, Mode::Null);
    client.release_all(at(5_000), OpId(0));
    client.acquire(at(5_000), OpId(0), name(), Mode::Write, Class::Ordinary).unwrap();
    let now = finish(&mut client, at(5_000), 2);
    turn(&mut client, now, 3, Mode::Write);
    assert_eq!(take(&mut client, at(10_000), 4, Mode::Read), Mode::Write);
}

/// The TTLs that GETATTR gets from these threads in the grace period of a busy write lock. The lock
/// is not released before they are invalidated.
fn getattr_ttls(threads: &[u32]) -> Vec<Duration> {
    let mut client = new_client(&Limits { brief_lifetime: Duration::from_secs(1), ..LIMITS });
    client.handle_greeting(TERM, false).unwrap();
    client.handle_lease(START, FOREVER);
    take(&mut client, at(0), 1, Mode::Write);
    revoke(&mut client, at(0), 1, Mode::Null);
    client.release_all(at(0), OpId(0));
    let now = finish(&mut client, at(0), 1);
    take(&mut client, now, 2, Mode::Write);
    revoke(&mut client, now, 2, Mode::Null);
    let mut ttl = |thread: &u32| {
        client.note_thread(&name(), *thread);
        client.grant_getattr_ttl(now, &name())
    };
    let ttls = threads.iter().map(&mut ttl).collect();
    let end = now.plus(LIMITS.grace);
    client.handle_timeout(end);
    assert_eq!(client.grant_getattr_ttl(end, &name()), Duration::ZERO, "grace has ended");
    client.release_all(end, OpId(0));
    assert_eq!(client.poll_action(), None);
    let invalidation = client.poll_invalidation().expect("attributes are cached");
    client.invalidated(end, &invalidation);
    assert_eq!(client.poll_action(), drops(Mode::Null, 0));
    ttls
}

#[test]
fn only_a_single_thread_caches_attributes_under_a_busy_lock() {
    assert_eq!(
        getattr_ttls(&[7, 7, 8, 8, 7]),
        [BRIEF, BRIEF, Duration::ZERO, Duration::ZERO, Duration::ZERO]
    );
}
