//! Verdicts for healthy and unhealthy volumes.

use super::{Observations, State, Verdict, evaluate};
use crate::admin::bad_blocks::BadBlockList;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::local_mounts::{LocalMount, MountHealth};
use crate::admin::snapshots::replicas::HeldSpace;
use crate::admin::snapshots::replicas::tests::snapshot;
use crate::admin::snapshots::schedule::{Outcome, Rules, Schedule};
use crate::health::bad_data::BadFiles;
use crate::health::names::Names;
use crate::health::servers::why_no_leader;
use crate::volume::servers::{ServerSlot, SlotState};
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::bad_block::{BadBlock, Cause};
use outrider_core::format::block::Magic;
use outrider_core::format::health_block::{KnownReplica, ReplicaProgress, StoredHealth};
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_core::format::quorum::{HostId, Slot};
use outrider_core::format::wire::message::{
    BadBlockSummary, ClientInfo, ClientLifecycle, ClientStatusRecord, EvictionCause, Health,
    LockWaitRecord, RecentEviction, Statfs, Status, TroubleRecord,
};
use outrider_core::format::{BlockNo, CommitNo, Ino, Term};
use outrider_hal::Endpoint;
use std::time::Duration;
use zerocopy::FromZeros;

/// This host's time.
pub(in crate::health) const NOON: u64 = 1_800_000_000_000;
const HERE: [u8; 16] = [7; 16];

/// An active client on this host.
fn client(number: u64) -> ClientStatusRecord {
    let mut client = ClientStatusRecord::new_zeroed();
    client.client = number.into();
    client.host_id = HERE;
    client.standing = ClientLifecycle::Mounted as u8;
    client.flags = ClientStatusRecord::CONNECTED;
    client
}

/// A lock request of client `waiter` that waits for `holder`.
fn wait(waiter: u64, holder: u64, seconds: u32) -> LockWaitRecord {
    let mut wait = LockWaitRecord::new_zeroed();
    (wait.waiter, wait.holder) = (waiter.into(), holder.into());
    (wait.waits_ms, wait.wanted) = ((seconds * 1000).into(), 2);
    wait
}

/// The status of a half-full 1 GiB volume with two clients.
pub(crate) fn answer() -> LeaderStatus {
    let status = Status {
        term: Term::new(3, 0),
        commit: CommitNo(9),
        leading_ms: 60_000,
        clients: 2,
        clients_connected: 2,
        clients_recovering: 0,
        clients_quarantined: 0,
        locks: 5,
        lock_waiters: 0,
        data_waiters: 0,
        data_wait_ms: 0,
        blocks_quarantined: 0,
    };
    let space = Statfs {
        blocks: 1 << 18,
        blocks_free: 1 << 17,
        ino_next: Ino(100),
        blocks_saved: 0,
        blocks_held: 0,
    };
    LeaderStatus {
        status,
        space,
        clients: vec![client(4), client(5)],
        waits: Vec::new(),
        client_infos: Vec::new(),
        bad_blocks: scrubbed_at(NOON, 0),
        health: HEALTH,
        troubles: Vec::new(),
        stored_health: Ok(StoredHealth::default()),
        long_blocks: None,
        snapshots: Ok(Vec::new()),
        is_encrypted: true,
    }
}

pub(in crate::health) fn voter(slot: u8, state: SlotState) -> ServerSlot {
    let at = Endpoint { addr: [0; 16].into(), port: 7000 + u16::from(slot) };
    ServerSlot { slot: Slot::new(slot).unwrap(), at, state, features_known: None }
}

pub(in crate::health) fn observe<'a>(
    leader: Result<&'a LeaderStatus, &'a str>,
) -> Observations<'a> {
    let client_infos = leader.map_or(Vec::new(), |answer| answer.client_infos.clone());
    Observations {
        retained: &[],
        unreachable: &[],
        unservable: None,
        is_closed: false,
        has_checksums: false,
        listening: &[],
        has_snapshots: false,
        device: "/dev/sdb",
        leader,
        voters: &[],
        mounts_here: &[],
        exports: &[],
        bad_files: BadFiles::default(),
        stored: AdminState::default(),
        health: StoredHealth::default(),
        missing: &[],
        mounts_missing: &[],
        shortage: None,
        replica_space: Vec::new(),
        slowest_read: Duration::ZERO,
        names: Names { here: vec![HostId(HERE)], client_infos, ..Names::default() },
        clock_ms: NOON,
    }
}

/// The state, and the first reason.
fn first(observations: &Observations<'_>) -> (State, String) {
    let verdict = evaluate(observations);
    (verdict.state, verdict.reasons[0].clone())
}

fn verdict(
    leader: Result<&LeaderStatus, &str>,
    voters: &[ServerSlot],
    slowest_read: Duration,
) -> (State, String) {
    first(&Observations { voters, slowest_read, ..observe(leader) })
}

/// Asserts the state, and that the reason contains these words.
#[track_caller]
fn assert_verdict(found: &(State, String), state: State, words: &[&str]) {
    assert_eq!(found.0, state, "{}", found.1);
    for word in words {
        assert!(found.1.contains(word), "{word:?} is not in {:?}", found.1);
    }
}

fn of(answer: &LeaderStatus) -> (State, String) {
    verdict(Ok(answer), &[voter(0, SlotState::Running)], Duration::ZERO)
}

#[test]
fn volume_without_long_waits_is_healthy() {
    let mut answer = answer();
    // Short lock waits are normal.
    answer.waits.push(wait(4, 5, 1));
    assert_verdict(&of(&answer), State::Healthy, &["2 clients active", "50% of 1 GiB"]);
    let states = [SlotState::Running, SlotState::Running, SlotState::Stopped, SlotState::New];
    let voters = Vec::from_iter((0..).zip(states).map(|(slot, state)| voter(slot, state)));
    let found = verdict(Ok(&answer), &voters, Duration::ZERO);
    assert_verdict(&found, State::Healthy, &["2 clients"]);
}

#[test]
fn volume_without_leader_is_down() {
    let voters = [voter(0, SlotState::Down)];
    let found = verdict(Err("no server is running"), &voters, Duration::ZERO);
    assert_verdict(&found, State::Down, &["no server is running"]);
}

#[test]
fn missing_leader_names_server_to_start() {
    let check = |states: [SlotState; 2], has_led, words: &[&str]| {
        let voters = [voter(0, states[0]), voter(1, states[1])];
        let why = why_no_leader("/dev/sdb", &voters, has_led);
        words.iter().for_each(|word| assert!(why.contains(word), "{word:?} is not in {why:?}"));
        why
    };
    let start = "`outrider server --slot 1 /dev/sdb`";
    let why = check([SlotState::Stopped, SlotState::Down], false, &["no server is running", start]);
    assert!(!why.contains("copy"));
    check([SlotState::New, SlotState::Down], true, &[start, "copy"]);
    check([SlotState::Stopped, SlotState::New], false, &["`outrider server --slot 0 /dev/sdb`"]);
    check(
        [SlotState::Running, SlotState::Down],
        true,
        &["there is no leader", "slot 0 is running"],
    );
    let rewrite = "`outrider server --slot 1 --fenced any /dev/sdb`";
    check([SlotState::Running, SlotState::Corrupt], false, &["can be elected", "slot 1", rewrite]);
    // The leader keeps running, but confirms no commit.
    let voters = [voter(0, SlotState::Running), voter(1, SlotState::Corrupt)];
    let found = verdict(Ok(&answer()), &voters, Duration::ZERO);
    assert_verdict(&found, State::Down, &["cannot become durable", "slot 1", rewrite]);
}

#[test]
fn remedy_asks_for_a_lost_address() {
    let mut voters = [voter(0, SlotState::Running), voter(1, SlotState::Corrupt)];
    voters[1].at.port = 0;
    let found = verdict(Ok(&answer()), &voters, Duration::ZERO);
    assert_verdict(&found, State::Down, &["--slot 1 --address ADDR:PORT --fenced any"]);
}

#[test]
fn broken_local_mounts_are_reported() {
    let (answer, voters) = (answer(), [voter(0, SlotState::Running)]);
    let check = |health, words: &[&str]| {
        let mounts_here = &[LocalMount { at: "/data".into(), health }];
        let seen = Observations { voters: &voters, mounts_here, ..observe(Ok(&answer)) };
        assert_verdict(&first(&seen), State::Degraded, words);
    };
    check(MountHealth::Dead, &["/data is dead", "`umount -l /data`"]);
    check(MountHealth::Evicted, &["/data was evicted", "unmount it"]);
    check(MountHealth::Hung(Vec::new()), &["/data is hung", "`umount -f /data`"]);
    check(MountHealth::Hung(vec![7, 9]), &["/data is hung", "`kill -CONT 7 9`"]);
}

#[test]
fn local_mount_is_reported_until_it_has_rejoined() {
    let answer = answer();
    let voters = [voter(0, SlotState::Running)];
    let verdict_of = |counters| {
        let mounts_here = &[LocalMount { at: "/data".into(), health: MountHealth::of(counters) }];
        first(&Observations { voters: &voters, mounts_here, ..observe(Ok(&answer)) })
    };

    let waiting = verdict_of("state.joining 1\nmount.evictions 1\n");
    assert_verdict(&waiting, State::Degraded, &["/data was evicted and has not rejoined"]);
    assert_verdict(&verdict_of("state.mounted 1\nmount.evictions 1\n"), State::Healthy, &[]);
}

#[test]
fn lock_recovery_is_down() {
    let mut answer = answer();
    answer.clients[1].flags = ClientStatusRecord::RECOVERING;
    answer.clients[1].awaited_ms = 12_000.into();
    answer.health.limit_ms = answer.health.recovery_ms;
    let words = ["client 5 on this host", "unresponsive", "evicted in 12 s"];
    assert_verdict(&of(&answer), State::Down, &words);
}

#[test]
fn blocking_client_is_reported() {
    let mut answer = answer();
    answer.clients[1].host_id = [0xab; 16];
    answer.waits = vec![wait(4, 5, 9), wait(6, 5, 34), wait(7, 5, 1), wait(5, 0, 40)];
    let words = ["client 5 on host abababab", "2 requests", "34 s", "its host"];
    assert_verdict(&of(&answer), State::Degraded, &words);
    answer.waits[0].flags = LockWaitRecord::HOLDER_EVICTED;
    assert_verdict(&of(&answer), State::Degraded, &["is evicted", "until it is fenced"]);
}

#[test]
fn unresponsive_and_evicted_clients_are_reported() {
    let mut answer = answer();
    answer.clients[0].flags = 0;
    answer.clients[0].awaited_ms = 25_000.into();
    assert_verdict(&of(&answer), State::Degraded, &["client 4", "unresponsive", "25 s"]);
    answer.clients[0].standing = ClientLifecycle::Evicted as u8;
    answer.clients[0].blocks_quarantined = 256.into();
    answer.clients[0].fences_failed = 2.into();
    let words = ["1 MiB", "`outrider fenced /dev/sdb 4`", "program has failed 2 times"];
    assert_verdict(&of(&answer), State::Degraded, &words);
}

#[test]
fn client_with_exposed_blocks_is_reported_without_a_risk() {
    let reason = |flags, unfit_mib: u32| {
        let mut answer = answer();
        let client = &mut answer.clients[0];
        client.standing = ClientLifecycle::Evicted as u8;
        (client.flags, client.unfit_mib) = (ClientStatusRecord::EXPOSES | flags, unfit_mib.into());
        of(&answer)
    };

    let plain = reason(0, 0);
    assert_verdict(&plain, State::Degraded, &["not fenced", "quarantined", "files are usable"]);
    assert!(plain.1.ends_with("`outrider fenced /dev/sdb 4`"), "{}", plain.1);
    assert_eq!(reason(ClientStatusRecord::RELOCATED, 0), plain);

    let words = ["`outrider fenced /dev/sdb 4`", "room for a copy of 2 GiB"];
    assert_verdict(&reason(0, 2048), State::Degraded, &words);
    assert_verdict(&reason(ClientStatusRecord::READ_IN_PLACE, 0), State::Degraded, &["in place"]);
}

const HEALTH: Health = Health {
    evictions: 0,
    last_eviction: None,
    recovery_ms: 30_000,
    limit_ms: 600_000,
    frozen_ms: 0,
    is_link_down: false,
};

#[test]
fn courtesy_client_is_reported() {
    let mut answer = answer();
    answer.clients[0].flags = 0;
    answer.clients[0].awaited_ms = 590_000.into();
    assert_verdict(&of(&answer), State::Degraded, &["in 20 s if another", "otherwise in 9 min"]);
    answer.clients[0].flags = ClientStatusRecord::RECOVERING;
    assert_verdict(&of(&answer), State::Down, &["waiting to recover", "in 20 s if another"]);
    answer.clients[0].awaited_ms = 555_000.into();
    assert_verdict(&of(&answer), State::Degraded, &["client 4", "for 45 s", "courtesy client"]);
}

#[test]
fn leaders_health_is_reported() {
    let with = |health| of(&LeaderStatus { health, ..answer() });
    let evicted = |age_ms| {
        let client = outrider_core::format::ClientId(3);
        let last = RecentEviction { client, age_ms, cause: EvictionCause::Lock };
        with(Health { last_eviction: Some(last), ..HEALTH })
    };
    assert_verdict(&evicted(59_000), State::Degraded, &["client 3", "59 s ago", "its lock"]);
    assert_verdict(&evicted(60_000), State::Healthy, &[]);
    let frozen = with(Health { frozen_ms: 5000, ..HEALTH });
    assert_verdict(&frozen, State::Degraded, &["frozen", "5 s", "`outrider thaw /dev/sdb`"]);
    let cut = with(Health { is_link_down: true, ..HEALTH });
    assert_verdict(&cut, State::Degraded, &["link is down"]);
}

#[test]
fn full_volume_is_reported() {
    let mut answer = answer();
    answer.space.blocks_free = 1 << 13;
    assert_verdict(&of(&answer), State::Degraded, &["nearly full", "32 MiB"]);
    answer.space.blocks_free = 0;
    assert_verdict(&of(&answer), State::Degraded, &["is full: delete files"]);
    // A full volume is reported first, together with the quarantined space.
    answer.clients[0].flags = 0;
    answer.status.blocks_quarantined = 256;
    assert_verdict(&of(&answer), State::Degraded, &["is full", "1 MiB quarantined"]);
}

#[test]
fn host_names_are_escaped_and_clock_skew_is_reported() {
    let mut answer = answer();
    let client_info = |client: u64, clock_ms| ClientInfo {
        client: client.into(),
        ..ClientInfo::new(b"web1\x1b[2J", b"/data", clock_ms)
    };
    answer.client_infos = vec![client_info(4, NOON + 4000), client_info(5, NOON - 7_200_000)];
    let words = ["web1\\u001b[2J is 2 h 0 min behind this host's", "NTP"];
    assert_verdict(&of(&answer), State::Degraded, &words);
    answer.waits.push(wait(5, 4, 9));
    assert_verdict(&of(&answer), State::Degraded, &["client 4 on web1\\u001b[2J:/data blocks"]);
}

#[test]
fn dead_server_and_slow_device_are_reported() {
    let voters = [voter(0, SlotState::Running), voter(1, SlotState::Down)];
    let found = verdict(Ok(&answer()), &voters, Duration::ZERO);
    assert_verdict(&found, State::Degraded, &["slot 1", "`outrider server --slot 1 /dev/sdb`"]);
    let found = verdict(Ok(&answer()), &voters[..1], Duration::from_secs(3));
    assert_verdict(&found, State::Degraded, &["/dev/sdb took 3 s"]);
    // A slow device is reported before the missing leader that it causes.
    let found = verdict(Err("there is no leader"), &voters[..1], Duration::from_secs(3));
    assert_verdict(&found, State::Down, &["/dev/sdb took 3 s"]);
}

#[test]
fn lost_and_recoverable_blocks_have_different_remedies() {
    let with = |recovered: &[bool], scrub_errors: u32| {
        let bad = |(at, is_recovered): (u64, &bool)| BadBlock {
            blkno: BlockNo(at),
            kind: Magic::RunItems,
            seq: 7,
            cause: Cause::Unreadable,
            is_recovered: *is_recovered,
        };
        let mut summary = BadBlockSummary::new_zeroed();
        summary.scrub_findings = scrub_errors.into();
        let blocks = (300..).zip(recovered).map(bad).collect();
        let bad_blocks = BadBlockList { summary, blocks };
        verdict(Ok(&LeaderStatus { bad_blocks, ..answer() }), &[], Duration::ZERO)
    };
    assert_verdict(&with(&[], 0), State::Healthy, &[]);
    assert_verdict(&with(&[true], 0), State::Degraded, &["block 300", "Nothing is lost"]);
    let lost = ["block 301", "run 7", "and 1 more", "EIO", "`outrider repair /dev/sdb`"];
    assert_verdict(&with(&[true, false, false], 2), State::Degraded, &lost);
    assert_verdict(&with(&[], 3), State::Degraded, &["scrub found 3 errors", "outrider repair"]);
}

#[test]
fn waiter_for_offline_data_is_reported_after_a_minute() {
    let reason = |data_wait_ms| {
        let status = Status { data_waiters: 2, data_wait_ms, ..answer().status };
        crate::health::clients::data_waits(&LeaderStatus { status, ..answer() })
    };
    assert_eq!(reason(59_999), None);
    assert!(reason(60_000).unwrap().starts_with("2 requests wait for offline data"));
}

#[test]
fn trouble_of_a_mount_names_its_host_and_file() {
    let check = |report: TroubleRecord, state, words: &[&str]| {
        let info = ClientInfo { client: 5.into(), ..ClientInfo::new(b"web1", b"/data", NOON) };
        let (troubles, waits) = (vec![report], vec![wait(5, 5, 1)]);
        let answer = LeaderStatus { troubles, waits, client_infos: vec![info], ..answer() };
        let mut seen = observe(Ok(&answer));
        seen.names.paths.insert(9, "/db\n".to_owned());
        assert_verdict(&first(&seen), state, words);
    };
    let none = TroubleRecord { client: 5.into(), ..TroubleRecord::new_zeroed() };
    let stalled = TroubleRecord {
        requests: 2.into(),
        request_ms: 61_000.into(),
        request_ino: 9.into(),
        operation: TroubleRecord::name("read-pages"),
        awaited: TroubleRecord::name("lock"),
        ..none
    };
    check(stalled, State::Degraded, &["web1:/data", "1 min", "read-pages on /db\\", "umount -f"]);
    // That client has left.
    check(TroubleRecord { client: 6.into(), ..stalled }, State::Healthy, &[]);
    let lock = outrider_core::lock::LockName::single(Ino(9)).start().into();
    let revoking = TroubleRecord { revocations: 1.into(), lock, ..none };
    check(revoking, State::Degraded, &["web1:/data", "the lock of /db"]);
    let refused = TroubleRecord { refusals: 7.into(), refusal_ino: 8.into(), ..none };
    check(refused, State::Degraded, &["web1:/data", "7 calls for lack of space", "inode 8"]);
}

fn scrubbed_at(finished_ms: u64, errors: u32) -> BadBlockList {
    let mut summary = BadBlockSummary::new_zeroed();
    (summary.scrub_finished_ms, summary.scrub_findings) = (finished_ms.into(), errors.into());
    BadBlockList { summary, blocks: Vec::new() }
}

pub(in crate::health) fn scrubbed(finished_ms: u64, errors: u32) -> LeaderStatus {
    LeaderStatus { bad_blocks: scrubbed_at(finished_ms, errors), ..answer() }
}

#[test]
fn scrub_is_overdue_only_if_the_leader_would_know_of_it() {
    const DAY: u64 = 86_400_000;
    for (finished_ms, leading_days, is_overdue) in [
        (0, 0, false),
        (0, 44, false),
        (0, 45, true),
        (NOON - 44 * DAY, 100, false),
        (NOON - 45 * DAY, 100, true),
        // Another server has led meanwhile.
        (NOON - 100 * DAY, 1, false),
        (NOON + 60_000, 100, false),
        (NOON + DAY, 1, true),
    ] {
        let mut answer = scrubbed(finished_ms, 0);
        answer.status.leading_ms = leading_days * DAY;
        let Verdict { state, reasons, findings } = evaluate(&observe(Ok(&answer)));
        let expected = if is_overdue { State::Degraded } else { State::Healthy };
        assert_eq!((state, reasons.len(), findings.len()), (expected, 1, is_overdue.into()));
    }
}

#[test]
fn stored_scrub_is_overdue_under_a_new_leader() {
    let answer = scrubbed(0, 0);
    for (days, count) in [(44, 0), (45, 1)] {
        let mut seen = observe(Ok(&answer));
        seen.stored.scrubbed_ms = NOON - days * 86_400_000;
        assert_eq!(evaluate(&seen).findings.len(), count);
    }
}

#[test]
fn errors_that_may_be_in_snapshots_demand_no_repair() {
    let found = first(&Observations { has_snapshots: true, ..observe(Ok(&scrubbed(NOON, 2))) });
    assert_verdict(&found, State::Degraded, &["snapshot delete", "`outrider scrub /dev/sdb`"]);
    assert!(!found.1.contains("unmount"), "{}", found.1);
}

#[test]
fn schedule_reports_missed_hours_failures_and_early_deletions() {
    let (mut answer, now_s) = (scrubbed(NOON, 0), (NOON / 1000).cast_signed());
    let mut found = |leading_ms, age_s: i64, edit: &dyn Fn(&mut Schedule)| {
        answer.status.leading_ms = leading_ms;
        let (mut schedule, mut seen) = (Schedule::default(), observe(Ok(&answer)));
        schedule.replace(Rules::DEFAULT, &[], now_s - age_s);
        edit(&mut schedule);
        seen.stored.schedule = schedule.0;
        let verdict = evaluate(&seen);
        (verdict.state, verdict.findings.len())
    };
    let (quiet, advice, degraded) =
        ((State::Healthy, 0), (State::Healthy, 1), (State::Degraded, 1));
    assert_eq!([3600, 7200].map(|age_s| found(1 << 30, age_s, &|_| ())), [quiet, degraded]);
    assert_eq!(found(1 << 30, -86_400, &|_| ()), degraded);
    assert_eq!([found(1000, 7200, &|_| ()), found(1 << 30, 7200, &Schedule::clear)], [quiet; 2]);
    assert_eq!(found(1 << 30, 7200, &|it| it.note_outcome(Outcome::NoSpace, now_s)), degraded);
    let early = [86_399, 86_400].map(|age_s| found(0, 0, &|it| it.note_early(&[9], now_s - age_s)));
    assert_eq!(early, [advice, quiet]);
}

/// The names of the conditions that hold, and their texts.
fn findings(seen: &Observations<'_>) -> (Vec<&'static str>, String) {
    evaluate(seen).findings.into_iter().map(|it| (it.condition.name, it.text)).unzip()
}

#[test]
fn replica_that_is_behind_degrades_the_volume() {
    let (mut answer, now_s) = (answer(), (NOON / 1000).cast_signed());
    for (age_s, count) in [(-60, 0), (7199, 0), (7200, 1), (86_400, 1)] {
        let old = snapshot(2, Some("main"), now_s - age_s);
        answer.snapshots = Ok(vec![snapshot(1, None, 0), old, snapshot(3, Some("main"), now_s)]);
        let seen = observe(Ok(&answer));
        let (names, text) = findings(&seen);
        assert_eq!(evaluate(&seen).state == State::Degraded, count > 0);
        assert_eq!(names, vec!["replica-behind"; count]);
        assert_eq!(text.matches("replica retire /dev/sdb main`").count(), count, "{text}");
    }
}

#[test]
fn replica_that_is_dated_in_the_future_has_no_age() {
    let mut answer = answer();
    answer.snapshots = Ok(vec![snapshot(1, Some("main"), (NOON / 1000).cast_signed() + 3600)]);
    let seen = observe(Ok(&answer));

    let (names, text) = findings(&seen);
    assert!(names == ["replica-behind"] && text.contains("in the future"), "{text}");
    assert!(crate::health::replicas::value(&seen)[0]["behind_seconds"].is_null());
}

#[test]
fn remembered_replica_is_as_old_as_its_last_update_whatever_its_snapshots() {
    let (mut answer, now_s) = (answer(), (NOON / 1000).cast_signed());
    answer.snapshots = Ok(vec![snapshot(1, Some("main"), now_s)]);
    let mut seen = observe(Ok(&answer));

    for (progress, age_s, words) in [
        (ReplicaProgress::Begun, 7200, "has finished no update in 2 h"),
        (ReplicaProgress::Updated, 7200, "is 2 h 0 min behind"),
    ] {
        seen.health.note_replica(&KnownReplica::new("main", progress, now_s - age_s));
        let (names, text) = findings(&seen);
        assert!(names == ["replica-behind"] && text.contains(words), "{text}");
        let behind = crate::health::replicas::value(&seen)[0]["behind_seconds"].as_i64();
        assert_eq!(behind, (progress == ReplicaProgress::Updated).then_some(age_s));
    }
}

#[test]
fn only_time_that_is_known_to_have_passed_ends_an_incident_and_never_a_loss() {
    let answer = answer();
    let state = |kind: u8, time_ms| {
        let mut seen = observe(Ok(&answer));
        let incident = Incident::new(IncidentKind::Error, b"web1", time_ms, b"why");
        seen.health.incidents.add(&Incident { kind, ..incident });
        evaluate(&seen).state
    };

    // The leader's lists report three, and the policy one. Kind 200 is unknown.
    let listed = [
        IncidentKind::ReplicaError,
        IncidentKind::LostMetadata,
        IncidentKind::ScrubErrors,
        IncidentKind::CorruptSnapshots,
    ];
    let kinds = IncidentKind::ALL.into_iter().filter(|kind| !listed.contains(kind));
    for (kind, is_loss) in kinds.map(|kind| (kind as u8, kind.is_loss())).chain([(200, true)]) {
        for time_ms in [NOON - 599_000, 0, NOON + 3_600_000] {
            assert_eq!(state(kind, time_ms), State::Degraded, "{kind} at {time_ms}");
        }
        assert_eq!(state(kind, NOON - 600_000) == State::Degraded, is_loss, "{kind}");
    }
}

#[test]
fn incident_is_accepted_by_the_name_of_the_condition_that_shows_it() {
    let answer = answer();
    for kind in IncidentKind::ALL {
        let mut seen = observe(Ok(&answer));
        seen.health.incidents.add(&Incident::new(kind, b"web1", NOON, b"why"));

        let name = crate::health::incidents::condition_name(Some(kind));
        assert!(super::CONDITIONS.iter().any(|condition| condition.name == name), "{name}");
        assert!(findings(&seen).0.iter().all(|shown| *shown == name), "{name}");
    }
}

#[test]
fn replica_does_not_hide_a_missed_snapshot() {
    let (mut answer, now_s) = (answer(), (NOON / 1000).cast_signed());
    answer.status.leading_ms = 1 << 30;
    answer.snapshots = Ok(vec![snapshot(1, Some("main"), now_s)]);
    let (mut schedule, mut seen) = (Schedule::default(), observe(Ok(&answer)));
    schedule.replace(Rules::DEFAULT, &[], now_s - 7200);
    seen.stored.schedule = schedule.0;
    assert_eq!(findings(&seen).0, ["snapshot-missed"]);
}

#[test]
fn remedies_for_space_name_the_replica_and_delete_its_base_last() {
    let mut answer = answer();
    answer.snapshots = Ok(vec![snapshot(1, Some("main"), (NOON / 1000).cast_signed())]);
    let replica_space = vec![HeldSpace { replica: "main".to_owned(), blocks: 1 << 17 }];
    let early = findings(&Observations { replica_space, ..observe(Ok(&answer)) });
    answer.space.blocks_free = 0;
    let full = findings(&observe(Ok(&answer)));
    assert_eq!([early.0, full.0], [["replica-holds-space"], ["full"]]);
    for text in [early.1, full.1] {
        let words = ["replica \"main\"", "update the", "outrider resize", "delete --force"];
        assert!(words.map(|it| text.rfind(it).expect(it)).is_sorted(), "{text}");
    }
}
