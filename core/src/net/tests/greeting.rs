//! Tests of authentication, admission and refusal.

use super::raw::{
    NOW, Raw, drain_client, drain_server, feed_client, feed_server, first_admission, first_greeting,
};
use super::std::vec::Vec;
use super::world::{
    LINKS, WINDOWS, carve_client, carve_server, client_config, cluster, with_arena, with_world,
};
use crate::arena::Arena;
use crate::format::key::KeyBytes;
use crate::format::wire::greeting::{Admission, Greeting, Role};
use crate::format::wire::message::{
    ClientAnswer, ClientRequest, LockRecord, Outcome, ServerAnswer, ServerRequest, Status,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo, Term};
use crate::mutant::{self, Mutant};
use crate::net::{
    BadRecord, BufferLimits, ClientSession, ClientSessionConfig, ClientSessionEvent, Cluster,
    ClusterKey, End, Incoming, LimitsError, NotSent, ProtocolViolation, ServerSessions,
    ServerSessionsEvent, ServerSessionsLimits, SessionLimits, Stale, Timing, TooMany,
};
use core::assert_matches;
use core::time::Duration;
use outrider_hal::{Instant, StreamId};
use zerocopy::FromZeros;

const TERM: Term = Term::new(4, 2);

/// Runs `run` with a server that has begun its term, and one client per configuration.
pub(super) fn with_nodes<T, const CLIENTS: usize>(
    server: Cluster,
    clients: [ClientSessionConfig; CLIENTS],
    run: impl FnOnce(&mut ServerSessions<'_>, &mut [ClientSession<'_>; CLIENTS]) -> T,
) -> T {
    let mut measure = Arena::measuring();
    carve_server(&mut measure, server);
    for config in clients {
        carve_client(&mut measure, config);
    }
    with_arena(measure.bytes_used(), |arena| {
        let mut server = carve_server(arena, server);
        server.begin(TERM);
        run(&mut server, &mut clients.map(|config| carve_client(arena, config)))
    })
}

/// Connects and exchanges bytes until both sides are idle. Returns the bytes that each side sent.
pub(super) fn greet(
    server: &mut ServerSessions<'_>,
    client: &mut ClientSession<'_>,
    stream: StreamId,
    admit: impl Fn(&mut ServerSessions<'_>, StreamId, &Greeting),
) -> (Vec<u8>, Vec<u8>) {
    let random = [stream.0 as u8; 16];
    server.accept(NOW, stream, random).unwrap();
    client.connect(NOW, stream, random.map(|byte| !byte));
    let (mut up, mut down) = (Vec::new(), Vec::new());
    let mut output = drain_client(client, stream);
    loop {
        let answered = feed_server(server, stream, &output);
        let next = feed_client(client, stream, &answered);
        let mut greeted = false;
        while let Some(event) = server.poll_event() {
            if let ServerSessionsEvent::Greeted(stream, greeting) = event {
                admit(server, stream, &greeting);
                greeted = true;
            }
        }
        let quiet = next.is_empty() && answered.is_empty() && !greeted;
        up.extend(core::mem::replace(&mut output, next));
        down.extend(answered);
        if quiet {
            return (up, down);
        }
    }
}

pub(super) fn admit_nine(server: &mut ServerSessions<'_>, stream: StreamId, _: &Greeting) {
    let _ = server.admit(NOW, stream, ClientId(9));
}

fn admit_none(_: &mut ServerSessions<'_>, _: StreamId, greeting: &Greeting) {
    panic!("an unauthenticated peer reached admission: {greeting:?}");
}

/// Runs a greeting that must be refused. Returns the end reasons at the client and at the server.
fn refused(server: Cluster, client: Cluster) -> (End, End) {
    with_nodes(server, [client_config(client, 1)], |server, [client]| {
        let stream = StreamId(1);
        greet(server, client, stream, admit_none);
        assert_eq!(server.sessions().count(), 0);
        let (_, at_client) = client.poll_close().unwrap();
        server.closed(stream);
        let (_, at_server) = server.poll_close().unwrap();
        assert_eq!(client.client(), None);
        (at_client, at_server)
    })
}

fn hint(error: ErrorCode) -> End {
    End::Refused { error, proven: false }
}

#[test]
fn a_mount_gets_its_id_and_keeps_it() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        let admit = |server: &mut ServerSessions<'_>, stream, greeting: &Greeting| {
            assert_eq!((greeting.client, greeting.nonce), (None, [1; 16]));
            server.admit(NOW, stream, ClientId(9)).unwrap();
        };
        greet(server, client, StreamId(1), admit);
        let up = ClientSessionEvent::Up { term: TERM, client: ClientId(9), renewed: true };
        assert_eq!(client.poll_event(), Some(up));
        let session = server.find(ClientId(9)).unwrap();
        assert!(server.is_up(session));
        assert_eq!(server.client(session), Some(ClientId(9)));

        client.disconnect();
        assert_eq!(client.poll_close(), Some((StreamId(1), End::Dropped)));
        let again = |server: &mut ServerSessions<'_>, stream, greeting: &Greeting| {
            assert_eq!((greeting.client, greeting.term), (Some(ClientId(9)), TERM));
            assert_eq!(server.admit(NOW, stream, ClientId(9)), Ok(session));
        };
        greet(server, client, StreamId(2), again);
        let up = ClientSessionEvent::Up { term: TERM, client: ClientId(9), renewed: false };
        assert_eq!(client.poll_event(), Some(up));
        assert_eq!(server.poll_close(), Some((StreamId(1), End::Replaced)));
        assert_eq!(server.sessions().count(), 1);
    });
}

#[test]
fn wrong_volume_is_refused() {
    let other = Cluster { fsid: 1, ..cluster() };
    let ends = refused(cluster(), other);
    assert_eq!(ends, (hint(ErrorCode::WrongVolume), End::Refusing(ErrorCode::WrongVolume)));
}

#[test]
fn incompatible_version_is_refused() {
    let newer = Cluster { version_min: 2, version_max: 3, ..cluster() };
    let ends = refused(cluster(), newer);
    assert_eq!(ends, (hint(ErrorCode::BadVersion), End::Refusing(ErrorCode::BadVersion)));
    let ends = refused(newer, cluster());
    assert_eq!(ends, (hint(ErrorCode::BadVersion), End::Refusing(ErrorCode::BadVersion)));
}

#[test]
fn missing_required_feature_is_refused() {
    let needs = Cluster { features: 0b110, features_required: 0b100, ..cluster() };
    let knows = Cluster { features: 0b011, ..cluster() };
    for (server, client) in [(needs, knows), (knows, needs)] {
        let ends = refused(server, client);
        assert_eq!(ends, (hint(ErrorCode::BadFeature), End::Refusing(ErrorCode::BadFeature)));
    }
}

#[test]
fn common_version_and_features_are_negotiated() {
    let server = Cluster { version_max: 3, features: 0b110, features_required: 0b10, ..cluster() };
    let client = Cluster { version_max: 2, features: 0b011, features_required: 0, ..cluster() };
    with_nodes(server, [client_config(client, 1)], |server, [client]| {
        greet(server, client, StreamId(1), admit_nine);
        assert!(client.is_up());
    });
}

#[test]
fn wrong_key_is_refused() {
    let other = Cluster { key: ClusterKey([8; 32]), ..cluster() };
    let ends = refused(cluster(), other);
    assert_eq!(ends, (hint(ErrorCode::BadMac), End::Refusing(ErrorCode::BadMac)));
}

#[test]
fn client_rejects_server_with_wrong_key() {
    let other = Cluster { key: ClusterKey([8; 32]), ..cluster() };
    with_nodes(cluster(), [client_config(cluster(), 1)], |_, [client]| {
        Raw::server(client, &other, StreamId(1), TERM, &first_admission());
        assert_eq!(client.poll_close(), Some((StreamId(1), End::Refusing(ErrorCode::BadMac))));
        assert_eq!((client.client(), client.term()), (None, Term::NONE));
    });
}

#[test]
fn client_rejects_server_of_older_term() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |_, [client]| {
        let newer = Term::new(5, 0);
        Raw::server(client, &cluster(), StreamId(1), newer, &first_admission());
        assert!(client.is_up());
        client.disconnect();
        client.poll_close().unwrap();
        Raw::server(client, &cluster(), StreamId(2), TERM, &first_admission());
        assert_eq!(client.poll_close(), Some((StreamId(2), End::OldTerm(TERM))));
        assert_eq!(client.term(), newer);
    });
}

#[test]
fn welcome_must_match_session_state() {
    let end = |first: Admission, then: Admission, term| {
        with_nodes(cluster(), [client_config(cluster(), 1)], |_, [client]| {
            Raw::server(client, &cluster(), StreamId(1), TERM, &first);
            if client.is_up() {
                client.disconnect();
                client.poll_close().unwrap();
                Raw::server(client, &cluster(), StreamId(2), term, &then);
            }
            client.poll_close().map(|(_, end)| end)
        })
    };
    let first = first_admission();
    let breach = |breach| Some(End::Violation(breach));
    let resumed = Admission { fresh: false, ..first };
    assert_eq!(end(first, resumed, TERM), None);
    assert_eq!(end(first, first, Term::new(5, 0)), None);
    // The same server has lost the session, or claims to have received messages that were never
    // sent.
    assert_eq!(end(first, first, TERM), breach(ProtocolViolation::Resume));
    assert_eq!(
        end(first, Admission { received: 1, ..resumed }, TERM),
        breach(ProtocolViolation::Resume)
    );
    let ahead = Admission { received: 1, ..first };
    assert_eq!(end(first, ahead, Term::new(5, 0)), breach(ProtocolViolation::Resume));
    // A different id, no id, or a window larger than the client supports.
    let other = Admission { client: ClientId(8), ..resumed };
    assert_eq!(end(first, other, TERM), breach(ProtocolViolation::Identity));
    let none = Admission { client: ClientId(0), ..first };
    assert_eq!(end(none, first, TERM), breach(ProtocolViolation::Identity));
    let wide = Admission { requests_max: WINDOWS.peer_requests_max + 1, ..first };
    assert_eq!(end(wide, first, TERM), breach(ProtocolViolation::Window));
}

#[test]
fn replayed_greeting_is_rejected() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        let (up, down) = greet(server, client, StreamId(1), admit_nine);
        assert!(client.is_up());
        let session = server.find(ClientId(9)).unwrap();

        let stream = StreamId(2);
        server.accept(NOW, stream, [0x77; 16]).unwrap();
        let output = feed_server(server, stream, &up);
        assert_ne!(output, down, "each challenge is unique");
        assert!(!matches!(server.poll_event(), Some(ServerSessionsEvent::Greeted(_, _))));
        server.closed(stream);
        assert_eq!(server.poll_close(), Some((stream, End::Refusing(ErrorCode::BadMac))));
        assert!(server.is_up(session), "the original connection is unaffected");

        client.disconnect();
        client.poll_close().unwrap();
        client.connect(NOW, stream, [0x78; 16]);
        drain_client(client, stream);
        feed_client(client, stream, &down);
        assert_eq!(client.poll_close(), Some((stream, End::Refusing(ErrorCode::BadMac))));
    });
}

#[test]
fn reflected_greeting_is_rejected() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        let stream = StreamId(1);
        client.connect(NOW, stream, [0x78; 16]);
        let hello = drain_client(client, stream);
        feed_client(client, stream, &hello);
        let (_, end) = client.poll_close().unwrap();
        assert_matches!(end, End::Record(_) | End::Malformed(_), "{end:?}");

        // Reflect the server's own challenge back to it as a proof.
        server.accept(NOW, stream, [1; 16]).unwrap();
        let challenge = feed_server(server, stream, &hello);
        feed_server(server, stream, &challenge);
        let (_, end) = server.poll_close().unwrap();
        assert_matches!(end, End::Record(_) | End::Malformed(_), "{end:?}");
    });
}

#[test]
pub(super) fn records_from_another_connection_are_rejected() {
    rejects_foreign_records(cluster(), BadRecord::Tag);
    rejects_foreign_records(cluster().with_encryption(false), BadRecord::Checksum);
}

fn rejects_foreign_records(server: Cluster, bad: BadRecord) {
    let configs = [client_config(cluster(), 1), client_config(cluster(), 2)];
    with_nodes(server, configs, |server, [one, two]| {
        greet(server, one, StreamId(1), |server, stream, _| {
            server.admit(NOW, stream, ClientId(1)).unwrap();
        });
        greet(server, two, StreamId(2), |server, stream, _| {
            server.admit(NOW, stream, ClientId(2)).unwrap();
        });
        one.request(&ClientRequest::Statfs).unwrap();
        let output = drain_client(one, StreamId(1));
        feed_server(server, StreamId(2), &output);
        let end = End::Record(bad);
        assert_eq!(server.poll_close(), Some((StreamId(2), end)));
        // The bytes are also rejected in the other direction.
        feed_client(one, StreamId(1), &output);
        assert_eq!(one.poll_close(), Some((StreamId(1), end)));
    });
}

#[test]
fn eviction_refusal_is_authenticated() {
    with_world(|world| {
        world.evicted = true;
        world.connect(0);
        for _ in 0..3 {
            world.client_sends(usize::MAX);
            world.server_receives(0, usize::MAX);
            world.server_sends(0, usize::MAX);
            world.client_receives(usize::MAX);
        }
        assert_eq!(world.ends, [End::Refused { error: ErrorCode::Evicted, proven: true }]);
    });
}

#[test]
fn dismissed_session_is_not_recreated() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        greet(server, client, StreamId(1), admit_nine);
        let session = server.find(ClientId(9)).unwrap();
        server.dismiss(session);
        assert_eq!(server.poll_close(), Some((StreamId(1), End::Dropped)));
        assert_eq!(
            server.request(session, &ServerRequest::Recover(KeyBytes::ZERO)).err(),
            Some(NOT_CONNECTED)
        );
        client.closed(StreamId(1));
        client.poll_close().unwrap();
        greet(server, client, StreamId(2), admit_nine);
        let end = End::Refused { error: ErrorCode::Evicted, proven: true };
        assert_eq!(client.poll_close(), Some((StreamId(2), end)));
    });
}

const NOT_CONNECTED: NotSent = NotSent::NotConnected;

#[test]
fn newer_of_two_connections_wins() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, _| {
        let second = Greeting { attempt: 2, ..first_greeting() };
        Raw::client(server, &cluster(), StreamId(2), &second);
        let session = server.find(ClientId(9)).unwrap();
        let refused = |server: &mut ServerSessions<'_>, stream, greeting: &Greeting| {
            let mut raw = Raw::new();
            server.accept(NOW, stream, [2; 16]).unwrap();
            let initiate = crate::net::greeting::Initiator::hello;
            let (mut initiator, hello) = initiate(&cluster(), greeting, [3; 16]);
            use zerocopy::IntoBytes;
            let challenge = feed_server(server, stream, &raw.seal(hello.as_bytes()));
            let proof = initiator.on_challenge(&cluster(), &raw.open(&challenge)).unwrap();
            feed_server(server, stream, &raw.seal(proof.as_bytes()));
            server.admit(NOW, stream, ClientId(9))
        };
        // An older connection that completes its greeting later.
        let first = refused(server, StreamId(1), &first_greeting());
        assert_eq!(first, Err(ErrorCode::Stale));
        // Another mount with the same id.
        let other = Greeting { nonce: [6; 16], attempt: 3, ..first_greeting() };
        assert_eq!(refused(server, StreamId(3), &other), Err(ErrorCode::Invalid));
        assert!(server.is_up(session));
    });
}

#[test]
fn unauthenticated_connections_do_not_block_clients() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        greet(server, client, StreamId(1), admit_nine);
        let session = server.find(ClientId(9)).unwrap();
        let mut displaced = 0;
        for stream in 100..200 {
            let accepted = server.accept(Instant(NOW.0 + stream), StreamId(stream), [0; 16]);
            displaced += usize::from(accepted.unwrap().is_some());
        }
        // Unauthenticated connections occupy every slot that is not in use.
        let slots = LINKS.slots() as usize;
        assert_eq!(displaced, 100 - (slots - 1));
        assert!(server.is_up(session));
        // New connections are still accepted: first into a free slot, then by displacing the oldest
        // unauthenticated connection.
        server.dismiss(session);
        while server.poll_close().is_some() {}
        client.closed(StreamId(1));
        client.poll_close().unwrap();
        assert_eq!(server.accept(NOW, StreamId(300), [0; 16]), Ok(None));
        assert!(server.accept(NOW, StreamId(301), [0; 16]).unwrap().is_some());
        // All unauthenticated connections eventually time out.
        server.step(NOW.plus(Timing::DEFAULT.greeting + Duration::from_secs(1)));
        let mut late = 0;
        while let Some((_, end)) = server.poll_close() {
            late += usize::from(end == End::GreetingTimeout);
        }
        assert_eq!(late, slots);
    });
}

#[test]
fn authenticated_connection_is_not_displaced() {
    let configs = [1, 2, 3, 4, 5].map(|nonce| client_config(cluster(), nonce));
    with_nodes(cluster(), configs, |server, [one, two, three, four, five]| {
        let wait = |_: &mut ServerSessions<'_>, _: StreamId, _: &Greeting| {};
        for (stream, client) in [(1, one), (2, &mut *two), (5, four), (6, five)] {
            greet(server, client, StreamId(stream), wait);
        }
        assert_eq!(server.accept(NOW, StreamId(3), [0; 16]), Ok(None));
        server.closed(StreamId(3));
        greet(server, three, StreamId(4), wait);
        assert_eq!(server.accept(NOW, StreamId(7), [0; 16]), Err(TooMany));
        server.admit(NOW, StreamId(1), ClientId(1)).unwrap();
        server.admit(NOW, StreamId(4), ClientId(3)).unwrap();
        let full = server.admit(NOW, StreamId(2), ClientId(2));
        assert_eq!(full, Err(ErrorCode::TooMany));
        let output = drain_server(server, StreamId(2));
        feed_client(two, StreamId(2), &output);
        let end = End::Refused { error: ErrorCode::TooMany, proven: true };
        assert_eq!(two.poll_close(), Some((StreamId(2), end)));
    });
}

#[test]
fn probe_is_answered_and_opens_no_session() {
    let probe = ClientSessionConfig { role: Role::ReachProbe, ..client_config(cluster(), 1) };
    with_nodes(cluster(), [probe], |server, [client]| {
        let answer_probe = |server: &mut ServerSessions<'_>, stream, greeting: &Greeting| {
            assert_eq!(greeting.role, Role::ReachProbe);
            server.answer_probe(NOW, stream);
        };
        greet(server, client, StreamId(1), answer_probe);
        assert_eq!(client.poll_close(), Some((StreamId(1), End::ProbeAnswered)));
        server.closed(StreamId(1));
        assert_eq!(server.poll_close(), Some((StreamId(1), End::ProbeAnswered)));
        assert_eq!(server.sessions().count(), 0);
    });
}

#[test]
fn admin_connection_may_request_status_but_not_root() {
    let status = ClientSessionConfig { role: Role::Admin, ..client_config(cluster(), 1) };
    let admit = |server: &mut ServerSessions<'_>, stream, greeting: &Greeting| {
        assert_eq!(greeting.role, Role::Admin);
        let _ = server.admit_admin(NOW, stream);
    };
    with_nodes(cluster(), [status, status], |server, [client, other]| {
        greet(server, client, StreamId(1), admit);
        greet(server, other, StreamId(2), admit);
        let end = End::Refused { error: ErrorCode::TooMany, proven: true };
        assert_eq!(other.poll_close(), Some((StreamId(2), end)));

        client.request(&ClientRequest::Status).unwrap();
        let output = drain_client(client, StreamId(1));
        feed_server(server, StreamId(1), &output);
        let Some(ServerSessionsEvent::Message(session)) = server.poll_event() else {
            panic!("expected a message");
        };
        assert_eq!(server.head(session), Some(Incoming::Request(ClientRequest::Status)));
        let ticket = server.take(NOW, session).unwrap();
        let answer = Status {
            term: TERM,
            commit: CommitNo(5),
            leading_ms: 1,
            clients: 0,
            clients_connected: 0,
            clients_recovering: 0,
            clients_quarantined: 0,
            locks: 0,
            lock_waiters: 0,
            blocks_quarantined: 0,
            data_waiters: 0,
            data_wait_ms: 0,
        };
        server.answer(session, ticket, &Outcome::Done(ServerAnswer::Status(answer))).unwrap();
        let output = drain_server(server, StreamId(1));
        feed_client(client, StreamId(1), &output);
        let Some(Incoming::Answer(_, Outcome::Done(got))) = client.head() else {
            panic!("expected an answer");
        };
        assert_eq!(got, ServerAnswer::Status(answer));

        client.request(&ClientRequest::Root).unwrap();
        let output = drain_client(client, StreamId(1));
        feed_server(server, StreamId(1), &output);
        server.closed(StreamId(2));
        assert_eq!(server.poll_close().unwrap().1, End::Violation(ProtocolViolation::NotForAdmin));
        assert_eq!(server.head(session), None);
        assert_eq!(server.client(session), None);
    });
}

#[test]
fn last_answer_is_acknowledged_on_idle_connection() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        let stream = StreamId(1);
        greet(server, client, stream, admit_nine);
        let session = server.find(ClientId(9)).unwrap();
        client.request(&ClientRequest::Farewell).unwrap();
        assert_eq!(client.request(&ClientRequest::Statfs), Err(NotSent::Leaving));
        client.step(NOW);
        assert!(client.resend_queue_len() == 1 && server.resend_queue_len(session) == 0);

        let output = drain_client(client, stream);
        feed_server(server, stream, &output);
        let ticket = server.take(NOW, session).unwrap();
        let failed = Outcome::Failed(ErrorCode::Busy, None);
        server.answer(session, ticket, &failed).unwrap();
        let output = drain_server(server, stream);
        feed_client(client, stream, &output);
        let ticket = client.take(NOW).unwrap();
        assert!(drain_client(client, stream).is_empty(), "nothing is recorded yet");
        client.recorded(ticket);
        assert!(drain_client(client, stream).is_empty(), "the acknowledgement is delayed");
        assert_eq!(server.resend_queue_len(session), 1);
        let due = client.poll_timeout().unwrap();
        assert_eq!(due, NOW.plus(Timing::DEFAULT.ack_delay));
        client.step(due);
        let output = drain_client(client, stream);
        feed_server(server, stream, &output);
        assert_eq!(server.resend_queue_len(session), 0);
        assert!(!client.is_farewell_done(), "the farewell failed");
    });
}

#[test]
fn answered_farewell_counts_even_if_server_closes_first() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        let stream = StreamId(1);
        greet(server, client, stream, admit_nine);
        let session = server.find(ClientId(9)).unwrap();
        client.request(&ClientRequest::Farewell).unwrap();
        client.step(NOW);
        let output = drain_client(client, stream);
        feed_server(server, stream, &output);
        let ticket = server.take(NOW, session).unwrap();
        server.answer(session, ticket, &Outcome::Done(ServerAnswer::Farewell)).unwrap();
        let output = drain_server(server, stream);
        feed_client(client, stream, &output);
        let ticket = client.take(NOW).unwrap();
        client.recorded(ticket);
        // The server has dropped the client and closes the connection before the client's next
        // step. If the client reconnected, it would be refused as evicted.
        client.closed(stream);
        assert_eq!(client.poll_close(), Some((stream, End::Farewell)));
    });
}

#[test]
fn answer_behind_a_deferred_request_leaves_the_window() {
    for (mutant, farewell) in
        [(Some(Mutant::AnswerStaysInWindow), Err(NotSent::Full)), (None, Ok(()))]
    {
        mutant::activate(mutant);
        with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
            let stream = StreamId(1);
            greet(server, client, stream, admit_nine);
            let session = server.find(ClientId(9)).unwrap();
            client.request(&ClientRequest::Statfs).unwrap();
            client.step(NOW);
            feed_server(server, stream, &drain_client(client, stream));
            let ticket = server.take(NOW, session).unwrap();
            server.request(session, &ServerRequest::Recall).unwrap();
            server.answer(session, ticket, &Outcome::Failed(ErrorCode::Busy, None)).unwrap();
            feed_client(client, stream, &drain_server(server, stream));
            let [deferred, answer] = [(); 2].map(|()| client.take(NOW).unwrap());
            client.recorded(answer);
            client.answer(deferred, &Outcome::Done(ClientAnswer::Recall(0))).unwrap();
            assert_eq!(client.can_request(Kind::Farewell), farewell);
        });
    }
}

#[test]
fn evicted_client_reconnects_with_new_id() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        greet(server, client, StreamId(1), admit_nine);
        client.request(&ClientRequest::Statfs).unwrap();
        server.dismiss(server.find(ClientId(9)).unwrap());
        while server.poll_close().is_some() {}
        client.closed(StreamId(1));
        client.poll_close().unwrap();

        client.restart([2; 16]);
        assert_eq!((client.resend_queue_len(), client.client(), client.term()), (0, None, TERM));
        greet(server, client, StreamId(2), |server, stream, greeting| {
            assert_eq!((greeting.client, greeting.nonce), (None, [2; 16]));
            server.admit(NOW, stream, ClientId(10)).unwrap();
        });
        let up = ClientSessionEvent::Up { term: TERM, client: ClientId(10), renewed: true };
        assert_eq!(client.poll_event(), Some(up));
    });
}

#[test]
fn term_change_with_requests_in_flight_in_both_directions() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        let stream = StreamId(1);
        greet(server, client, stream, admit_nine);
        let session = server.find(ClientId(9)).unwrap();
        server.request(session, &ServerRequest::Recover(KeyBytes::ZERO)).unwrap();
        client.request(&ClientRequest::Statfs).unwrap();
        let (up, down) = (drain_client(client, stream), drain_server(server, stream));
        feed_server(server, stream, &up);
        feed_client(client, stream, &down);
        let at_server = server.take(NOW, session).unwrap();
        let at_client = client.take(NOW).unwrap();

        let next = Term::new(5, 2);
        server.begin(next);
        assert_eq!(server.poll_close(), Some((stream, End::Dropped)));
        assert_eq!(server.find(ClientId(9)), None);
        let failed = Outcome::Failed(ErrorCode::Stopping, None);
        assert_eq!(server.answer(session, at_server, &failed), Err(Stale));

        client.closed(stream);
        client.poll_close().unwrap();
        greet(server, client, StreamId(2), admit_nine);
        let again = server.find(ClientId(9)).unwrap();
        assert_ne!(again, session);
        // The client's request is resent. The server's request is dropped on both sides.
        assert_eq!(server.head(again), Some(Incoming::Request(ClientRequest::Statfs)));
        assert_eq!(client.head(), None);
        let failed = Outcome::Failed(ErrorCode::Stopping, None);
        assert_eq!(client.answer(at_client, &failed), Err(Stale));
        assert_eq!(server.resend_queue_len(again), 0);
    });
}

#[test]
fn invalid_limits_are_rejected_with_reason() {
    assert_eq!(LINKS.validate(), Ok(()));
    let limits = ServerSessionsLimits { half_open_max: 0, ..LINKS };
    assert_eq!(limits.validate(), Err(LimitsError::NoHalfOpen));
    let short = BufferLimits { recv_bytes: 8000, ..BufferLimits::MIN };
    assert_eq!(
        ServerSessionsLimits { buffers: short, ..LINKS }.validate(),
        Err(LimitsError::Buffers)
    );
    let narrow = SessionLimits { own_requests_max: 0, ..WINDOWS };
    assert_eq!(
        ServerSessionsLimits { session: narrow, ..LINKS }.validate(),
        Err(LimitsError::Windows)
    );
    assert!(Timing::DEFAULT.is_valid());
    assert!(!Timing { keepalive: Timing::DEFAULT.idle_timeout, ..Timing::DEFAULT }.is_valid());
}

#[test]
fn single_term_requests_are_not_resent_to_next_term() {
    with_nodes(cluster(), [client_config(cluster(), 1)], |server, [client]| {
        greet(server, client, StreamId(1), admit_nine);
        let initiate = ClientRequest::LockRequest(LockRecord::new_zeroed());
        for request in [initiate, ClientRequest::Statfs, initiate] {
            client.request(&request).unwrap();
        }
        assert_eq!(client.can_request(Kind::LockRequest), Err(NotSent::Full));
        // A reconnect within the term drops no request.
        client.disconnect();
        client.poll_close().unwrap();
        greet(server, client, StreamId(2), admit_nine);
        assert_eq!(client.resend_queue_len(), 3);

        server.begin(Term::new(5, 2));
        client.disconnect();
        client.poll_close().unwrap();
        while server.poll_close().is_some() {}
        greet(server, client, StreamId(3), admit_nine);
        assert_eq!(client.resend_queue_len(), 1);
        let session = server.find(ClientId(9)).unwrap();
        feed_server(server, StreamId(3), &drain_client(client, StreamId(3)));
        assert_eq!(server.head(session), Some(Incoming::Request(ClientRequest::Statfs)));
    });
}
