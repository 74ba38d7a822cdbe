//! Tests of the DHCP client, against a server that answers its broadcasts.

extern crate std;

use super::{LIMITS, Node, Port, at, millis};
use crate::net::{LeaseEvent, NetNotice, Stack};
use crate::options::{Mac, Options};
use crate::tests::arena;
use core::assert_matches;
use outrider_hal::Network;
use proptest::prelude::{any, proptest};
use smoltcp::wire::Ipv4Packet;
use std::string::ToString;
use std::vec::Vec;

/// The offsets in a frame of the source address, `secs`, the offered address and the options.
const SOURCE: usize = 26;
const SECS: usize = 42 + 8;
const OFFERED: usize = 42 + 16;
const OPTIONS: usize = 42 + 240;

struct Client {
    stack: Node,
    ms: u64,
}

/// The answer to a request: 10.0.0.5/24 for 20 s, and then these changes to its bytes.
fn answer(request: &[u8], changes: &[(usize, u8)]) -> Option<Vec<u8>> {
    let kind = if *request.get(OPTIONS + 2)? == 1 { 2 } else { 5 };
    let mut frame = request[..OPTIONS].to_vec();
    frame.extend([53, 1, kind, 54, 4, 10, 0, 0, 1, 1, 4, 255, 255, 255, 0]);
    frame.extend([3, 4, 10, 0, 0, 1, 51, 4, 0, 0, 0, 20]);
    frame.extend([0; 40]);
    frame[6..12].fill(4);
    let [high, low] = (frame.len() as u16 - 34).to_be_bytes();
    frame[SOURCE..43]
        .copy_from_slice(&[10, 0, 0, 1, 255, 255, 255, 255, 0, 67, 0, 68, high, low, 0, 0, 2]);
    frame[OFFERED..OFFERED + 4].copy_from_slice(&[10, 0, 0, 5]);
    changes.iter().for_each(|&(at, byte)| frame[at] = byte);
    let bytes = frame.len() as u16 - 14;
    let mut packet = Ipv4Packet::new_unchecked(&mut frame[14..]);
    packet.set_total_len(bytes);
    packet.fill_checksum();
    Some(frame)
}

impl Client {
    fn new() -> Client {
        let (options, mut memory) = (Options::parse("").unwrap(), arena(128 << 10));
        let stack =
            Stack::new(LIMITS, &options, Mac([2; 6]), 1, Port::default(), &mut memory, millis(0));
        let mut stack = stack.unwrap();
        stack.ip().start_dhcp(millis(0));
        Client { stack, ms: 0 }
    }

    /// Runs for 30 s. Without `changes`, the server is down.
    fn run(&mut self, changes: Option<&[(usize, u8)]>) -> Vec<LeaseEvent> {
        let step = |_| {
            self.ms += 250;
            self.stack.poll(millis(self.ms));
            let Port { incoming, outgoing } = self.stack.device_mut();
            incoming.extend(outgoing.drain(..).filter_map(|request| answer(&request, changes?)));
            self.stack.ip().poll_lease()
        };
        (0..120).filter_map(step).collect()
    }
}

#[test]
fn address_is_used_only_while_its_lease_lasts_and_never_changes() {
    let mut client = Client::new();
    assert_eq!(client.run(None), []);
    let [LeaseEvent::Bound(lease)] = client.run(Some(&[]))[..] else { panic!("not renewed") };
    assert_eq!(lease.to_string(), "10.0.0.5/24 with gateway 10.0.0.1");
    assert_eq!(client.run(None), [LeaseEvent::Lost]);
    assert!(client.stack.listen(at("10.0.0.5:7")).is_err());
    assert_eq!(client.run(Some(&[])), [LeaseEvent::Bound(lease)]);
    assert!(client.stack.listen(at("10.0.0.5:7")).is_ok());
    assert_matches!(client.run(Some(&[(OFFERED + 3, 6)]))[..], [LeaseEvent::Moved(_), ..]);
    assert!(client.stack.ip().interface().ip_addrs().is_empty());
}

#[test]
fn loopback_and_broadcast_addresses_are_not_used() {
    for change in [(OFFERED, 127), (OFFERED + 3, 255)] {
        assert_eq!(Client::new().run(Some(&[change]))[0], LeaseEvent::Invalid);
    }
}

proptest! {
    #[test]
    fn fuzz_no_answer_gives_an_unusable_address(
        changes in proptest::collection::vec((0..90usize, any::<u8>(), 0..3usize), 1..6),
    ) {
        let change = |&(at, byte, kind): &(usize, u8, usize)| {
            (if at < 40 { SOURCE + at } else { OPTIONS + at - 40 }, [byte, 0, 255][kind])
        };
        let (mut client, changes) = (Client::new(), changes.iter().map(change).collect::<Vec<_>>());
        client.run(Some(&changes));
        let own = client.stack.ip().interface().ipv4_addr();
        assert!(own.is_none_or(|it| !it.is_loopback() && !it.is_multicast() && !it.is_broadcast()));
        // This uses the gateway.
        assert_eq!(client.stack.connect(at("192.0.2.1:7")).is_ok(), own.is_some());
        client.run(None);
    }
}

#[test]
fn answer_from_the_unspecified_address_does_no_harm() {
    let mut client = Client::new();
    client.run(Some(&[(SOURCE, 0), (SOURCE + 3, 0)]));
    client.run(Some(&[]));
    assert!(client.stack.listen(at("10.0.0.5:7")).is_ok());
}

#[test]
fn server_that_refuses_its_own_offers_is_not_flooded() {
    let (mut client, mut requests) = (Client::new(), 0);
    for ms in 0..1000 {
        client.stack.poll(millis(ms));
        let Port { incoming, outgoing } = client.stack.device_mut();
        for request in outgoing.drain(..) {
            let kind = if request[OPTIONS + 2] == 1 { 2 } else { 6 };
            incoming.extend(answer(&request, &[(OPTIONS + 2, kind)]));
            requests += 1;
        }
    }
    assert_eq!(requests, 2);
}

#[test]
fn lease_has_routes_an_mtu_and_the_first_of_several_routers() {
    let options =
        [3, 4, 10, 0, 0, 9, 26, 2, 5, 120, 121, 13, 12, 172, 16, 10, 0, 0, 7, 8, 11, 0, 0, 0, 0];
    let mut client = Client::new();
    let events = client.run(Some(&(OPTIONS + 27..).zip(options).collect::<Vec<_>>()));
    let [LeaseEvent::Bound(lease)] = events[..] else { panic!("{events:?}") };
    assert_eq!(
        lease.to_string(),
        "10.0.0.5/24 with gateway 10.0.0.1, route 172.16.0.0/12 via 10.0.0.7, route 11.0.0.0/8"
    );
    assert_eq!(client.stack.ip().poll_notice(), Some(NetNotice::Mtu(1400)));
    for (to, hop) in
        [("172.31.0.1", "10.0.0.7"), ("11.2.3.4", "11.2.3.4"), ("172.32.0.1", "10.0.0.1")]
    {
        assert_eq!(lease.routes().next_hop(millis(0), to.parse().unwrap()), hop.parse().ok());
    }
}

#[test]
fn client_backs_off_and_takes_a_late_offer() {
    let mut client = Client::new();
    for ms in (0..30_000).step_by(100) {
        client.stack.poll(millis(ms));
    }
    let Port { incoming, outgoing } = client.stack.device_mut();
    assert_eq!(outgoing.len(), 5);
    incoming.extend(answer(&outgoing[0], &[]));
    outgoing.clear();
    client.stack.poll(millis(29_900));
    assert_eq!(client.stack.device_mut().outgoing[0][OPTIONS + 2], 3, "a request");
}

#[test]
fn request_repeats_the_seconds_of_its_discover_and_a_renewal_counts_its_own() {
    let mut client = Client::new();
    // Returns the type and `secs` of the message that is due.
    let mut message_at = |seconds: u64, is_answered: bool| {
        client.stack.poll(millis(seconds * 1000));
        let Port { incoming, outgoing } = client.stack.device_mut();
        let sent = outgoing.drain(..).rfind(|frame| frame.len() > OPTIONS).unwrap();
        incoming.extend(answer(&sent, &[]).filter(|_| is_answered));
        (sent[OPTIONS + 2], u16::from_be_bytes([sent[SECS], sent[SECS + 1]]))
    };
    assert_eq!([message_at(1, false), message_at(8, true)], [(1, 0), (1, 7)]);
    assert_eq!([message_at(9, false), message_at(13, true)], [(3, 7); 2]);
    // The renewal begins after 10 s, and is broadcast after 18 s. The lease ends after 20 s.
    let mut seconds = Vec::new();
    for ms in (13_000..=33_000).step_by(500) {
        client.stack.poll(millis(ms));
        let sent = client.stack.device_mut().outgoing.drain(..);
        seconds.extend(sent.filter(|frame| frame.len() > OPTIONS).map(|frame| frame[SECS + 1]));
    }
    assert_eq!(seconds, [8, 0]);
}
