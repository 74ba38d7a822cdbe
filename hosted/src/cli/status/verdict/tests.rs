//! What is said of volumes that are well, and of some that are not.

use super::{Picture, State, judge, unserved};
use crate::admin::leader_status::Answer;
use crate::admin::local_mounts::{Answers, Here};
use crate::cli::status::names::Names;
use crate::volume::servers::{Standing, Voter};
use outrider_core::format::quorum::{HostId, Slot};
use outrider_core::format::wire::message::{
    Card, ClientStanding, ClientStatusRecord, LockWaitRecord, Statfs, Status,
};
use outrider_core::format::{CommitNo, Ino, Term};
use outrider_hal::Endpoint;
use std::time::Duration;
use zerocopy::FromZeros;

/// What this host's clock says.
const NOON: u64 = 1_800_000_000_000;
const HERE: [u8; 16] = [7; 16];

/// A mount that works, on this host.
fn client(number: u64) -> ClientStatusRecord {
    let mut client = ClientStatusRecord::new_zeroed();
    client.client = number.into();
    client.host_id = HERE;
    client.standing = ClientStanding::Mounted as u8;
    client.flags = ClientStatusRecord::CONNECTED;
    client
}

/// Mount `waiter` waits for `holder`.
fn wait(waiter: u64, holder: u64, seconds: u32) -> LockWaitRecord {
    let mut wait = LockWaitRecord::new_zeroed();
    (wait.waiter, wait.holder) = (waiter.into(), holder.into());
    (wait.waits_ms, wait.wanted) = ((seconds * 1000).into(), 2);
    wait
}

/// Two mounts of a volume of 1 GiB that is half full.
fn answer() -> Answer {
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
        blocks_quarantined: 0,
    };
    let space = Statfs { blocks: 1 << 18, blocks_free: 1 << 17, ino_next: Ino(100) };
    Answer {
        status,
        space,
        clients: vec![client(4), client(5)],
        waits: Vec::new(),
        cards: Vec::new(),
    }
}

fn voter(slot: u8, standing: Standing) -> Voter {
    let at = Endpoint { addr: [0; 16].into(), port: 7000 + u16::from(slot) };
    Voter { slot: Slot::new(slot).unwrap(), at, standing }
}

/// The state, and the first reason.
fn verdict(
    leader: Result<&Answer, &str>,
    voters: &[Voter],
    slowest_read: Duration,
) -> (State, String) {
    let cards = leader.map_or(Vec::new(), |answer| answer.cards.clone());
    let names = Names { here: vec![HostId(HERE)], cards };
    let (device, clock_ms) = ("/dev/sdb", NOON);
    let mounts_here = &[];
    let picture = Picture { device, leader, voters, mounts_here, slowest_read, names, clock_ms };
    let verdict = judge(&picture);
    (verdict.state, verdict.reasons[0].clone())
}

/// That state, for a reason with these words in it.
#[track_caller]
fn assert_says(found: &(State, String), state: State, words: &[&str]) {
    assert_eq!(found.0, state, "{}", found.1);
    for word in words {
        assert!(found.1.contains(word), "{word:?} is not in {:?}", found.1);
    }
}

fn of(answer: &Answer) -> (State, String) {
    verdict(Ok(answer), &[voter(0, Standing::Runs)], Duration::ZERO)
}

#[test]
fn a_volume_on_which_nobody_waits_is_healthy() {
    let mut answer = answer();
    // Locks change hands all the time.
    answer.waits.push(wait(4, 5, 1));
    assert_says(&of(&answer), State::Healthy, &["2 mounts work", "50% of 1 GiB"]);
    let voters = [voter(0, Standing::Runs), voter(1, Standing::Stopped), voter(2, Standing::New)];
    let found = verdict(Ok(&answer), &voters, Duration::ZERO);
    assert_says(&found, State::Healthy, &["2 mounts"]);
}

#[test]
fn a_volume_that_nobody_serves_is_down() {
    let voters = [voter(0, Standing::Silent)];
    let found = verdict(Err("no server listens"), &voters, Duration::ZERO);
    assert_says(&found, State::Down, &["no server listens"]);
}

#[test]
fn why_nobody_leads_says_what_to_start_and_where() {
    let says = |standings: [Standing; 2], has_led, words: &[&str]| {
        let voters = [voter(0, standings[0]), voter(1, standings[1])];
        let why = unserved("/dev/sdb", &voters, has_led);
        words.iter().for_each(|word| assert!(why.contains(word), "{word:?} is not in {why:?}"));
        why
    };
    let start = "`outrider server --slot 1 /dev/sdb`";
    let why = says([Standing::Stopped, Standing::Silent], false, &["no server listens", start]);
    assert!(!why.contains("copy"));
    says([Standing::New, Standing::Silent], true, &[start, "copy"]);
    says([Standing::Stopped, Standing::New], false, &["`outrider server --slot 0 /dev/sdb`"]);
    says([Standing::Runs, Standing::Silent], true, &["no server leads", "slot 0 runs"]);
    let anew = "`outrider server --slot 1 --fenced any /dev/sdb`";
    says([Standing::Runs, Standing::Damaged], false, &["can be elected", "slot 1", anew]);
    // Who leads goes on, and promises nothing.
    let voters = [voter(0, Standing::Runs), voter(1, Standing::Damaged)];
    let found = verdict(Ok(&answer()), &voters, Duration::ZERO);
    assert_says(&found, State::Down, &["nothing becomes durable", "slot 1", anew]);
}

#[test]
fn mounts_of_this_host_that_do_not_answer_are_named() {
    let (answer, voters) = (answer(), [voter(0, Standing::Runs)]);
    let says = |answers, words: &[&str]| {
        let mounts_here = &[Here { at: "/data".into(), answers }];
        let names = Names { here: vec![HostId(HERE)], cards: Vec::new() };
        let verdict = judge(&Picture {
            device: "/dev/sdb",
            leader: Ok(&answer),
            voters: &voters,
            mounts_here,
            slowest_read: Duration::ZERO,
            names,
            clock_ms: NOON,
        });
        assert_says(&(verdict.state, verdict.reasons[0].clone()), State::Degraded, words);
    };
    says(Answers::Dead, &["/data has died", "`umount -l /data`"]);
    says(Answers::Errors, &["/data was given up", "unmount it"]);
    says(Answers::Late(Vec::new()), &["/data hangs", "`umount -f /data`"]);
    says(Answers::Late(vec![7, 9]), &["/data hangs", "`kill -CONT 7 9`"]);
}

#[test]
fn a_new_server_waits_for_what_is_locked() {
    let mut answer = answer();
    answer.clients[1].flags = ClientStatusRecord::RECOVERING;
    answer.clients[1].awaited_ms = 12_000.into();
    let words = ["mount 5 on this host", "silent", "cut off in 12 s"];
    assert_says(&of(&answer), State::Down, &words);
}

#[test]
fn who_holds_others_up_is_named() {
    let mut answer = answer();
    answer.clients[1].host_id = [0xab; 16];
    answer.waits = vec![wait(4, 5, 9), wait(6, 5, 34), wait(7, 5, 1), wait(5, 0, 40)];
    let words = ["mount 5 on host abababab", "2 requests", "34 s", "its host"];
    assert_says(&of(&answer), State::Degraded, &words);
    answer.waits[0].flags = LockWaitRecord::GHOST;
    assert_says(&of(&answer), State::Degraded, &["was cut off", "known to be gone"]);
}

#[test]
fn a_silent_mount_and_one_that_was_cut_off_are_named() {
    let mut answer = answer();
    answer.clients[0].flags = 0;
    answer.clients[0].awaited_ms = 25_000.into();
    assert_says(&of(&answer), State::Degraded, &["mount 4", "silent", "25 s"]);
    answer.clients[0].standing = ClientStanding::Evicted as u8;
    answer.clients[0].blocks_quarantined = 256.into();
    answer.clients[0].fences_failed = 2.into();
    let words = ["1 MiB", "`outrider fenced /dev/sdb 4`", "program has failed 2 times"];
    assert_says(&of(&answer), State::Degraded, &words);
}

#[test]
fn a_volume_without_room_says_so() {
    let mut answer = answer();
    answer.space.blocks_free = 1 << 13;
    assert_says(&of(&answer), State::Degraded, &["nearly full", "32 MiB"]);
    answer.space.blocks_free = 0;
    assert_says(&of(&answer), State::Degraded, &["is full: delete files"]);
    // It comes before what is less urgent, and says what else there is to gain.
    answer.clients[0].flags = 0;
    answer.status.blocks_quarantined = 256;
    assert_says(&of(&answer), State::Degraded, &["is full", "1 MiB are kept back"]);
}

#[test]
fn mounts_are_called_by_what_they_say_and_clocks_compared() {
    let mut answer = answer();
    let card = |client: u64, clock_ms| Card {
        client: client.into(),
        ..Card::new(b"web1\x1b[2J", b"/data", clock_ms)
    };
    answer.cards = vec![card(4, NOON + 4000), card(5, NOON - 7_200_000)];
    let words = ["web1\\u001b[2J is 2 h 0 min behind this host's", "NTP"];
    assert_says(&of(&answer), State::Degraded, &words);
    answer.waits.push(wait(5, 4, 9));
    assert_says(&of(&answer), State::Degraded, &["mount 4 on web1\\u001b[2J:/data holds up"]);
}

#[test]
fn a_server_that_has_died_and_a_slow_device_are_named() {
    let voters = [voter(0, Standing::Runs), voter(1, Standing::Silent)];
    let found = verdict(Ok(&answer()), &voters, Duration::ZERO);
    assert_says(&found, State::Degraded, &["slot 1", "`outrider server --slot 1 /dev/sdb`"]);
    let found = verdict(Ok(&answer()), &voters[..1], Duration::from_secs(3));
    assert_says(&found, State::Degraded, &["/dev/sdb took 3 s"]);
    // It is why nobody leads.
    let found = verdict(Err("no server leads"), &voters[..1], Duration::from_secs(3));
    assert_says(&found, State::Down, &["/dev/sdb took 3 s"]);
}
