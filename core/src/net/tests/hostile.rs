//! Tests with misbehaving peers: unauthenticated ones, and admitted ones that violate the protocol.

use super::raw::{NOW, Raw, feed_client, feed_server, first_admission, first_greeting};
use super::std::vec;
use super::std::vec::Vec;
use super::world::{WINDOWS, carve_client, carve_server, client_config, cluster, with_arena};
use crate::arena::Arena;
use crate::format::key::KeyBytes;
use crate::format::wire::greeting::GREETING_BYTES_MAX;
use crate::format::wire::message::{
    ClientRequest, LockNotify, LockRecord, Outcome, ServerAnswer, ServerRequest,
};
use crate::format::wire::{
    BODY_BYTES_MAX, ErrorCode, Frame, Kind, Malformed, Message, Part, RECORD_MAGIC, blocks,
};
use crate::format::{ClientId, Term};
use crate::net::{
    BadRecord, ClientSession, ClientSessionEvent, End, Incoming, ProtocolViolation, ServerSessions,
    ServerSessionsEvent, SessionId, Timing,
};
use core::assert_matches;
use outrider_hal::StreamId;
use proptest::prelude::*;
use zerocopy::{FromZeros, IntoBytes};

const STREAM: StreamId = StreamId(1);
const TERM: Term = Term::new(1, 0);

fn with_server<T>(run: impl FnOnce(&mut ServerSessions<'_>) -> T) -> T {
    let mut measure = Arena::measuring();
    carve_server(&mut measure, cluster());
    with_arena(measure.bytes_used(), |arena| {
        let mut server = carve_server(arena, cluster());
        server.begin(TERM);
        run(&mut server)
    })
}

fn with_client<T>(run: impl FnOnce(&mut ClientSession<'_>) -> T) -> T {
    let mut measure = Arena::measuring();
    carve_client(&mut measure, client_config(cluster(), 1));
    with_arena(measure.bytes_used(), |arena| {
        run(&mut carve_client(arena, client_config(cluster(), 1)))
    })
}

/// Returns an admitted client and its session.
fn member(server: &mut ServerSessions<'_>) -> (Raw, SessionId) {
    let raw = Raw::client(server, &cluster(), STREAM, &first_greeting());
    (raw, server.find(ClientId(9)).unwrap())
}

fn request(seq: u64, request: u64, kind: Kind, payload: &[u8]) -> Frame<'_> {
    Frame { ack: 0, message: Some(Message { seq, request, kind, part: Part::Request, payload }) }
}

/// A dummy lock payload.
const LOCK: [u8; 38] = [0; 38];

fn revoke() -> ServerRequest<'static> {
    let lock = LockRecord { kind: LockRecord::REVOKE, ..LockRecord::new_zeroed() };
    ServerRequest::LockNotify(LockNotify { lock, root: None })
}

/// Sends `frames` from an admitted client, and returns the reason why the connection ended, if it
/// did. No request is answered.
fn end_of(frames: &[Frame<'_>]) -> Option<End> {
    with_server(|server| {
        let (mut raw, session) = member(server);
        for frame in frames {
            feed_server(server, STREAM, &raw.frame(frame));
            if server.head(session).is_some() {
                let _ = server.take(NOW, session).unwrap();
            }
        }
        server.poll_close().map(|(_, end)| end)
    })
}

#[test]
fn protocol_violations_end_the_connection() {
    let lock = |seq, name| request(seq, name, Kind::LockRequest, &LOCK);
    let breach = |breach| Some(End::Violation(breach));
    assert_eq!(end_of(&[lock(1, 1), lock(2, 2)]), None);
    assert_eq!(end_of(&[lock(1, 1), lock(1, 1), lock(2, 2)]), None, "duplicates are dropped");
    assert_eq!(end_of(&[lock(2, 1)]), breach(ProtocolViolation::Gap));
    assert_eq!(end_of(&[lock(1, 1), lock(3, 2)]), breach(ProtocolViolation::Gap));
    assert_eq!(end_of(&[lock(1, 2), lock(2, 2)]), breach(ProtocolViolation::RequestOrder));
    assert_eq!(end_of(&[Frame { ack: 1, message: None }]), breach(ProtocolViolation::Ack));
    assert_eq!(
        end_of(&[request(1, 1, Kind::Recover, &LOCK)]),
        breach(ProtocolViolation::WrongSender)
    );
    let lent = request(1, 1, Kind::Loan, &[0; 31]);
    assert_eq!(end_of(&[lent]), Some(End::Malformed(Malformed::Length)));
    let answer = |kind| {
        let part = Part::Answer(Some(ErrorCode::Io));
        let message = Message { seq: 1, request: 1, kind, part, payload: &[] };
        end_of(&[Frame { ack: 0, message: Some(message) }])
    };
    assert_eq!(answer(Kind::LockNotify), breach(ProtocolViolation::UnexpectedAnswer));
    assert_eq!(answer(Kind::LockRequest), breach(ProtocolViolation::UnexpectedAnswer));
}

#[test]
fn exceeding_the_window_ends_the_connection() {
    let most = u64::from(WINDOWS.peer_requests_max);
    let frames: Vec<_> = (1..=most).map(|n| request(n, n, Kind::LockRequest, &LOCK)).collect();
    assert_eq!(end_of(&frames), None);
    let mut more = frames.clone();
    more.push(request(most + 1, most + 1, Kind::Statfs, &[]));
    assert_eq!(end_of(&more), Some(End::Violation(ProtocolViolation::Window)));
    // A kind with its own window is still accepted, but only once.
    let mut loan = [0; 32];
    loan[0] = 1;
    let mut others = frames.clone();
    others.push(request(most + 1, most + 1, Kind::Loan, &loan));
    assert_eq!(end_of(&others), None);
    others.push(request(most + 2, most + 2, Kind::Loan, &loan));
    assert_eq!(end_of(&others), Some(End::Violation(ProtocolViolation::Window)));
    // A farewell requires an empty window.
    let farewell = request(2, 2, Kind::Farewell, &[]);
    assert_eq!(end_of(&[frames[0], farewell]), Some(End::Violation(ProtocolViolation::Window)));
}

#[test]
fn duplicate_answer_ends_the_connection() {
    with_server(|server| {
        let (mut raw, session) = member(server);
        server.request(session, &revoke()).unwrap();
        let asked = feed_server(server, STREAM, &[]);
        let body = raw.open(&asked);
        let message = Frame::parse(&body).unwrap().message.unwrap();
        let answer = |seq| {
            let part = Part::Answer(None);
            Frame { ack: 1, message: Some(Message { seq, part, payload: &[], ..message }) }
        };
        feed_server(server, STREAM, &raw.frame(&answer(1)));
        assert_matches!(server.head(session), Some(Incoming::Answer(_, Outcome::Done(_))));
        let ticket = server.take(NOW, session).unwrap();
        server.recorded(session, ticket);
        feed_server(server, STREAM, &raw.frame(&answer(2)));
        assert_eq!(server.head(session), None);
        assert_eq!(
            server.poll_close().unwrap().1,
            End::Violation(ProtocolViolation::UnexpectedAnswer)
        );
    });
}

#[test]
fn client_rejects_answer_to_unsent_request() {
    with_client(|client| {
        let mut raw = Raw::server(client, &cluster(), STREAM, TERM, &first_admission());
        // The request is queued but not yet sent on this connection.
        client.request(&ClientRequest::LockRequest(LockRecord::new_zeroed())).unwrap();
        let part = Part::Answer(Some(ErrorCode::Busy));
        let message = Message { seq: 1, request: 1, kind: Kind::LockRequest, part, payload: &[] };
        let frame = raw.frame(&Frame { ack: 0, message: Some(message) });
        let space = client.recv_space(STREAM);
        space[..frame.len()].copy_from_slice(&frame);
        client.received(NOW, STREAM, frame.len());
        assert_eq!(
            client.poll_close(),
            Some((STREAM, End::Violation(ProtocolViolation::UnexpectedAnswer)))
        );
    });
}

#[test]
fn a_body_that_is_too_large_is_refused_by_its_length() {
    let header = |body_bytes: u32| {
        let mut bytes = RECORD_MAGIC.to_le_bytes().to_vec();
        bytes.extend(body_bytes.to_le_bytes());
        bytes.extend([0; 4]);
        bytes
    };
    let end = |server: &mut ServerSessions<'_>, body_bytes| {
        feed_server(server, STREAM, &header(body_bytes));
        server.poll_close().map(|(_, end)| end)
    };
    // The limit is the greeting size before admission, and the frame size afterwards.
    with_server(|server| {
        server.accept(NOW, STREAM, [0; 16]).unwrap();
        assert_eq!(
            end(server, GREETING_BYTES_MAX as u32 + 1),
            Some(End::Record(BadRecord::Length))
        );
    });
    with_server(|server| {
        member(server);
        assert_eq!(end(server, BODY_BYTES_MAX as u32), None);
    });
    for body_bytes in [0, BODY_BYTES_MAX as u32 + 1, u32::MAX] {
        with_server(|server| {
            member(server);
            assert_eq!(end(server, body_bytes), Some(End::Record(BadRecord::Length)));
        });
    }
}

#[test]
fn untaken_message_applies_backpressure_without_timeout() {
    with_server(|server| {
        let (mut raw, session) = member(server);
        let frame = raw.frame(&request(1, 1, Kind::Statfs, &[]));
        feed_server(server, STREAM, &frame);
        let mut idle = 0;
        while !server.recv_space(STREAM).is_empty() {
            idle += 1;
            let frame = raw.frame(&Frame { ack: 0, message: None });
            let space = server.recv_space(STREAM);
            let count = space.len().min(frame.len());
            space[..count].copy_from_slice(&frame[..count]);
            server.received(NOW, STREAM, count);
        }
        assert!(idle > 100);
        assert_eq!(server.head(session), Some(Incoming::Request(ClientRequest::Statfs)));
        // The idle timeout does not run while a message waits for the owner.
        for seconds in 1..60 {
            server.step(NOW.plus(core::time::Duration::from_secs(seconds)));
        }
        let later = NOW.plus(core::time::Duration::from_secs(60));
        let ticket = server.take(later, session).unwrap();
        server.step(later);
        assert_eq!(server.poll_close(), None);
        assert!(!server.recv_space(STREAM).is_empty());
        let failed = Outcome::<ServerAnswer<'_>>::Failed(ErrorCode::Io, None);
        assert_eq!(server.answer(session, ticket, &failed), Ok(()));
    });
}

#[test]
fn keepalives_without_progress_do_not_advance_last_seen() {
    with_server(|server| {
        let (mut raw, session) = member(server);
        let mut now = NOW;
        let mut live = |server: &mut ServerSessions<'_>, seconds: u32, ack| {
            for _ in 0..seconds {
                now = now.plus(core::time::Duration::from_secs(1));
                let idle = raw.frame(&Frame { ack, message: None });
                server.recv_space(STREAM)[..idle.len()].copy_from_slice(&idle);
                server.received(now, STREAM, idle.len());
                server.step(now);
            }
            now
        };
        let asked = live(server, 60, 0);
        assert_eq!(server.last_seen(session), Some(asked));
        server.request(session, &ServerRequest::Recover(KeyBytes::ZERO)).unwrap();
        server.step(asked);
        live(server, 60, 0);
        assert!(server.is_up(session));
        assert_eq!(server.last_seen(session), Some(asked));
        let taken = live(server, 1, 1);
        assert_eq!(server.last_seen(session), Some(taken));
    });
}

#[test]
fn corrupt_length_ends_connection_after_one_idle_timeout() {
    with_server(|server| {
        let (mut raw, session) = member(server);
        let mut record = raw.frame(&request(1, 1, Kind::Statfs, &[]));
        // The corrupt length is 4 KiB too large.
        record[5] ^= 0x10;
        feed_server(server, STREAM, &record);
        let mut now = NOW;
        while server.is_up(session) {
            now = now.plus(Timing::DEFAULT.keepalive);
            let idle = raw.frame(&Frame { ack: 0, message: None });
            let space = server.recv_space(STREAM);
            space[..idle.len()].copy_from_slice(&idle);
            server.received(now, STREAM, idle.len());
            server.step(now);
        }
        assert_eq!(server.poll_close(), Some((STREAM, End::IdleTimeout)));
        assert_eq!(now, NOW.plus(Timing::DEFAULT.idle_timeout));
        assert_eq!(server.last_seen(session), Some(NOW));
    });
}

fn arbitrary_message() -> impl Strategy<Value = (u64, u64, u64, u16, u8, u8, Vec<u8>)> {
    let number = || prop_oneof![0..5u64, any::<u64>()];
    let kind = prop_oneof![0..12u16, 129..134u16, any::<u16>()];
    let payload = prop_oneof![
        Just(Vec::new()),
        Just(vec![0; 8]),
        Just(vec![0; 32]),
        prop::collection::vec(any::<u8>(), 0..300),
    ];
    (number(), number(), number(), kind, 0..3u8, prop_oneof![Just(0), any::<u8>()], payload)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    /// Arbitrary bytes from an unauthenticated peer never complete the greeting.
    #[test]
    fn arbitrary_unauthenticated_bytes_open_no_session(
        chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..200), 1..10),
        proper in any::<bool>(),
    ) {
        with_server(|server| {
            server.accept(NOW, STREAM, [0; 16]).unwrap();
            let mut raw = Raw::new();
            for chunk in &chunks {
                let bytes = if proper { raw.seal(chunk) } else { chunk.clone() };
                feed_server(server, STREAM, &bytes);
                assert_eq!(server.poll_event(), None);
            }
            assert_eq!(server.sessions().count(), 0);
        });
        with_client(|client| {
            client.connect(NOW, STREAM, [0; 16]);
            let mut raw = Raw::new();
            for chunk in &chunks {
                let bytes = if proper { raw.seal(chunk) } else { chunk.clone() };
                feed_client(client, STREAM, &bytes);
                assert_eq!(client.poll_event(), None);
            }
        });
    }

    /// Arbitrary frames from an admitted peer either yield messages in order or end the connection.
    #[test]
    fn arbitrary_frames_yield_messages_or_end_the_connection(
        frames in prop::collection::vec(arbitrary_message(), 1..20),
        answer in any::<bool>(),
    ) {
        let sealed = |raw: &mut Raw| -> Vec<Vec<u8>> {
            let seal = |(seq, ack, request, kind, flags, error, payload): &_| {
                let mut body = Vec::new();
                for number in [seq, ack, request] {
                    body.extend(u64::to_le_bytes(*number));
                }
                body.extend(u16::to_le_bytes(*kind));
                body.extend([*flags, *error, 0, 0, 0, 0]);
                body.extend::<&Vec<u8>>(payload);
                raw.seal(&body)
            };
            frames.iter().map(seal).collect()
        };
        with_server(|server| {
            let (mut raw, session) = member(server);
            server.request(session, &revoke()).unwrap();
            let mut taken = 0;
            for record in sealed(&mut raw) {
                feed_server(server, STREAM, &record);
                while let Some(event) = server.poll_event() {
                    assert!(!matches!(event, ServerSessionsEvent::Greeted(_, _)));
                }
                while let Some(ticket) = server.take(NOW, session) {
                    taken += 1;
                    let failed = Outcome::Failed(ErrorCode::Busy, None);
                    match answer && ticket.kind().sender() == crate::format::wire::Party::Client {
                        true => server.answer(session, ticket, &failed).unwrap(),
                        false => server.recorded(session, ticket),
                    }
                }
            }
            assert!(taken <= frames.len());
        });
        with_client(|client| {
            let mut raw = Raw::server(client, &cluster(), STREAM, TERM, &first_admission());
            client.request(&ClientRequest::Root).unwrap();
            for record in sealed(&mut raw) {
                feed_client(client, STREAM, &record);
                while let Some(event) = client.poll_event() {
                    use ClientSessionEvent::{Message, Up};
                    assert_matches!(event, Up { .. } | Message);
                }
                while let Some(ticket) = client.take(NOW) {
                    client.recorded(ticket);
                }
            }
        });
    }
}

#[test]
fn block_frame_is_neither_sent_to_a_peer_without_the_feature_nor_taken_from_a_client() {
    let mut body = blocks::HEADER.as_bytes().to_vec();
    body.resize(body.len() + size_of::<blocks::PackedHeader>(), 0);
    for features in [cluster(), cluster().with_blocks()] {
        let mut measure = Arena::measuring();
        carve_server(&mut measure, cluster());
        with_arena(measure.bytes_used(), |arena| {
            let server = &mut carve_server(arena, cluster().with_blocks());
            server.begin(TERM);
            let mut raw = Raw::client(server, &features, STREAM, &first_greeting());
            server.send_blocks(NOW, server.find(ClientId(9)).unwrap(), |_| 72);
            assert_eq!(server.send_bytes(STREAM).is_empty(), features == cluster());
            feed_server(server, STREAM, &raw.seal(&body));
            assert_eq!(server.poll_close(), Some((STREAM, End::Malformed(Malformed::Value))));
        });
    }
}
