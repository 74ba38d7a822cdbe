//! Test peers that can authenticate but are free to violate the protocol.

use super::std::vec;
use super::std::vec::Vec;
use super::world::{KEY, WINDOWS};
use crate::format::wire::greeting::{Admission, Greeting, Machine, Role};
use crate::format::wire::{BODY_BYTES_MAX, Frame};
use crate::format::{ClientId, Term};
use crate::net::greeting::{Initiator, Responder};
use crate::net::record::Channel;
use crate::net::{ClientSession, Cluster, ServerSessions, ServerSessionsEvent};
use core::assert_matches;
use outrider_hal::{Instant, StreamId};
use zerocopy::IntoBytes;

pub(super) const NOW: Instant = Instant(1_000_000);

/// Feeds `bytes` to a server and returns its output.
pub(super) fn feed_server(
    server: &mut ServerSessions<'_>,
    stream: StreamId,
    bytes: &[u8],
) -> Vec<u8> {
    let mut rest = bytes;
    while !rest.is_empty() {
        let space = server.recv_space(stream);
        let count = space.len().min(rest.len());
        if count == 0 {
            break;
        }
        space[..count].copy_from_slice(&rest[..count]);
        server.received(NOW, stream, count);
        rest = &rest[count..];
    }
    drain_server(server, stream)
}

pub(super) fn drain_server(server: &mut ServerSessions<'_>, stream: StreamId) -> Vec<u8> {
    server.step(NOW);
    let output = server.send_bytes(stream).to_vec();
    server.sent(stream, output.len());
    output
}

/// Feeds `bytes` to a client and returns its output.
pub(super) fn feed_client(
    client: &mut ClientSession<'_>,
    stream: StreamId,
    bytes: &[u8],
) -> Vec<u8> {
    let mut rest = bytes;
    while !rest.is_empty() {
        let space = client.recv_space(stream);
        let count = space.len().min(rest.len());
        if count == 0 {
            break;
        }
        space[..count].copy_from_slice(&rest[..count]);
        client.received(NOW, stream, count);
        rest = &rest[count..];
    }
    drain_client(client, stream)
}

pub(super) fn drain_client(client: &mut ClientSession<'_>, stream: StreamId) -> Vec<u8> {
    client.step(NOW);
    let output = client.send_bytes(stream).to_vec();
    client.sent(stream, output.len());
    output
}

/// Returns the greeting of a new mount.
pub(super) fn first_greeting() -> Greeting {
    Greeting {
        role: Role::Mount,
        farewell: false,
        read_only: false,
        nonce: [5; 16],
        client: None,
        term: Term::NONE,
        received: 0,
        attempt: 1,
        machine: Machine::default(),
        requests_max: WINDOWS.own_requests_max,
    }
}

/// One end of a connection that can seal arbitrary records.
pub(super) struct Raw {
    outgoing: Channel,
    incoming: Channel,
}

impl Raw {
    pub(super) fn new() -> Raw {
        Raw { outgoing: Channel::NEW, incoming: Channel::NEW }
    }

    pub(super) fn seal(&mut self, body: &[u8]) -> Vec<u8> {
        let mut record = vec![0; self.outgoing.header_bytes()];
        record.extend(body);
        self.outgoing.seal(&mut record);
        record
    }

    pub(super) fn frame(&mut self, frame: &Frame<'_>) -> Vec<u8> {
        let mut body = frame.header().as_bytes().to_vec();
        body.extend(frame.message.map_or(&[][..], |message| message.payload));
        self.seal(&body)
    }

    /// Returns the body of `bytes`, which must be exactly one record.
    pub(super) fn open(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        let body_bytes = self.incoming.open(&mut bytes, BODY_BYTES_MAX).unwrap().unwrap();
        assert_eq!(bytes.len(), self.incoming.header_bytes() + body_bytes);
        bytes[self.incoming.header_bytes()..].to_vec()
    }

    /// Acts as a client and completes the greeting with `server`.
    pub(super) fn client(
        server: &mut ServerSessions<'_>,
        cluster: &Cluster,
        stream: StreamId,
        greeting: &Greeting,
    ) -> Raw {
        let mut raw = Raw::new();
        assert_eq!(server.accept(NOW, stream, [2; 16]), Ok(None));
        let (mut initiator, hello) = Initiator::hello(cluster, greeting, [3; 16]);
        let challenge = feed_server(server, stream, &raw.seal(hello.as_bytes()));
        let proof = initiator.on_challenge(cluster, &raw.open(&challenge)).unwrap();
        feed_server(server, stream, &raw.seal(proof.as_bytes()));
        assert_matches!(server.poll_event(), Some(ServerSessionsEvent::Greeted(_, _)));
        server.admit(NOW, stream, ClientId(9)).unwrap();
        let welcome = drain_server(server, stream);
        let admitted = initiator.on_welcome(cluster, &raw.open(&welcome)).unwrap();
        raw.outgoing.rekey(admitted.keys.to_server);
        raw.incoming.rekey(admitted.keys.to_client);
        raw
    }

    /// Acts as a server and completes the greeting with `client`, sending an arbitrary welcome.
    pub(super) fn server(
        client: &mut ClientSession<'_>,
        cluster: &Cluster,
        stream: StreamId,
        term: Term,
        admission: &Admission,
    ) -> Raw {
        let mut raw = Raw::new();
        client.connect(NOW, stream, [4; 16]);
        let hello = drain_client(client, stream);
        let (challenge, responder) =
            Responder::on_hello(cluster, [5; 16], &raw.open(&hello)).unwrap();
        let proof = feed_client(client, stream, &raw.seal(challenge.as_bytes()));
        let mut responder = responder.unwrap();
        let proven = responder.on_proof(cluster, &raw.open(&proof)).unwrap();
        assert_eq!(proven, cluster.key == KEY);
        let (welcome, keys) = responder.welcome(cluster, term, Ok(admission));
        let welcome = raw.seal(welcome.as_bytes());
        // The client's next records use the keys.
        raw.outgoing.rekey(keys.to_client);
        raw.incoming.rekey(keys.to_server);
        feed_client(client, stream, &welcome);
        raw
    }
}

/// Returns the admission of a new client.
pub(super) fn first_admission() -> Admission {
    Admission {
        client: ClientId(9),
        received: 0,
        fresh: true,
        requests_max: WINDOWS.own_requests_max,
    }
}
