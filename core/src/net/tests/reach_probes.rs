//! Tests of reachability probes and of invalid responses to them.

use super::raw::{NOW, drain_server, feed_server};
use super::std::vec::Vec;
use super::world::{carve_server, cluster, with_arena};
use crate::arena::Arena;
use crate::format::Term;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::{Greeting, Machine, Role};
use crate::net::{
    Cluster, ClusterKey, End, ReachProbe, ReachProbeConfig, ServerSessions, ServerSessionsEvent,
    Timing,
};
use outrider_hal::{Instant, StreamId};

const STREAM: StreamId = StreamId(1);

fn config() -> ReachProbeConfig {
    ReachProbeConfig {
        cluster: cluster(),
        timing: Timing::DEFAULT,
        nonce: [6; 16],
        machine: Machine::default(),
    }
}

/// Runs `run` with a prober and a server that is not the leader.
fn with_both(server: Cluster, run: impl FnOnce(&mut ReachProbe<'_>, &mut ServerSessions<'_>)) {
    let mut measure = Arena::measuring();
    carve_server(&mut measure, server);
    ReachProbe::carve(&mut measure, config()).unwrap();
    with_arena(measure.bytes_used(), |arena| {
        let mut server = carve_server(arena, server);
        server.begin(Term::NONE);
        run(&mut ReachProbe::carve(arena, config()).unwrap(), &mut server);
    });
}

/// Feeds `bytes` to the prober and returns its output.
fn feed(probe: &mut ReachProbe<'_>, bytes: &[u8]) -> Vec<u8> {
    let mut rest = bytes;
    while !rest.is_empty() {
        let space = probe.recv_space(STREAM);
        let count = space.len().min(rest.len());
        if count == 0 {
            break;
        }
        space[..count].copy_from_slice(&rest[..count]);
        probe.received(NOW, STREAM, count);
        rest = &rest[count..];
    }
    let output = probe.send_bytes(STREAM).to_vec();
    probe.sent(STREAM, output.len());
    output
}

/// Runs a probe until both sides are idle. Returns the greeting that the server received.
fn run_probe(probe: &mut ReachProbe<'_>, server: &mut ServerSessions<'_>) -> Option<Greeting> {
    server.accept(NOW, STREAM, [2; 16]).unwrap();
    probe.start(NOW, STREAM, Term::NONE, [3; 16]);
    let mut output = feed(probe, &[]);
    let mut received = None;
    while !output.is_empty() {
        let mut answered = feed_server(server, STREAM, &output);
        if let Some(ServerSessionsEvent::Greeted(stream, greeting)) = server.poll_event() {
            server.answer_probe(NOW, stream);
            answered.extend(drain_server(server, STREAM));
            received = Some(greeting);
        }
        output = feed(probe, &answered);
    }
    received
}

#[test]
fn probe_is_answered_by_server_that_does_not_lead() {
    with_both(cluster(), |probe, server| {
        for _ in 0..3 {
            let received = run_probe(probe, server).unwrap();
            assert_eq!((received.role, received.nonce), (Role::ReachProbe, [6; 16]));
            assert_eq!(probe.poll_close(), Some((STREAM, End::ProbeAnswered)));
            assert!(probe.is_idle());
            server.closed(STREAM);
            assert_eq!(server.poll_close(), Some((STREAM, End::ProbeAnswered)));
        }
    });
}

#[test]
fn probe_with_wrong_key_is_refused() {
    with_both(Cluster { key: ClusterKey([8; 32]), ..cluster() }, |probe, server| {
        assert_eq!(run_probe(probe, server), None);
        let end = End::Refused { error: ErrorCode::BadMac, proven: false };
        assert_eq!(probe.poll_close(), Some((STREAM, end)));
    });
}

#[test]
fn probe_ends_on_close_or_timeout() {
    with_both(cluster(), |probe, _| {
        probe.start(NOW, STREAM, Term::NONE, [3; 16]);
        probe.closed(StreamId(2));
        assert!(probe.has(STREAM));
        probe.closed(STREAM);
        assert_eq!(probe.poll_close(), Some((STREAM, End::Closed)));
        probe.start(NOW, STREAM, Term::NONE, [3; 16]);
        let deadline = probe.poll_timeout().unwrap();
        probe.step(Instant(deadline.0 - 1));
        assert_eq!(probe.poll_close(), None);
        probe.step(deadline);
        assert_eq!(probe.poll_close(), Some((STREAM, End::GreetingTimeout)));
    });
}

#[test]
fn corrupt_challenge_never_completes_probe() {
    with_both(cluster(), |probe, server| {
        server.accept(NOW, STREAM, [2; 16]).unwrap();
        probe.start(NOW, STREAM, Term::NONE, [3; 16]);
        let hello = feed(probe, &[]);
        let challenge = feed_server(server, STREAM, &hello);
        for at in 0..challenge.len() {
            probe.disconnect();
            probe.poll_close();
            probe.start(NOW, STREAM, Term::NONE, [3; 16]);
            let mut broken = challenge.clone();
            broken[at] ^= 1 << (at % 8);
            // Also send more bytes than the buffer holds.
            broken.extend(challenge.iter().cycle().take(1000));
            feed(probe, &broken);
            assert!(probe.poll_close().is_none_or(|(_, end)| end != End::ProbeAnswered));
        }
    });
}
