//! Tests of neighbours, routers, announcements and the MTU.

extern crate std;

use super::{LIMITS, Node, at, connected, millis, node, node_of, node_with, syn, talk};
use crate::net::{NetLimits, NetNotice};
use crate::options::Mac;
use core::net::Ipv6Addr;
use core::ops::Range;
use embedded_io::Write;
use outrider_hal::Network;
use proptest::prelude::{any, proptest};
use smoltcp::wire::{Icmpv6Packet, Ipv4Packet, Ipv6Packet};
use std::vec::Vec;

/// An ARP request of the card with this number, between two addresses of 10.0.0.0/24.
fn arp(card: u8, from: u8, target: u8) -> Vec<u8> {
    let (mac, header) = ([2, 0, 0, 0, 0, card], [8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
    [&[255; 6][..], &mac, &header, &mac, &[10, 0, 0, from], &[0; 6], &[10, 0, 0, target]].concat()
}

/// Delivers frames, and returns those that the stack sends.
fn exchange(node: &mut Node, ms: u64, frames: impl IntoIterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    node.device_mut().incoming.extend(frames);
    while node.poll(millis(ms)) {}
    node.device_mut().outgoing.drain(..).collect()
}

/// The cards to which the IPv4 packets among these frames go.
fn cards(frames: &[Vec<u8>]) -> Vec<u8> {
    frames.iter().filter(|frame| frame[12..14] == [8, 0]).map(|frame| frame[5]).collect()
}

#[test]
fn burst_of_unknown_peers_is_answered_without_a_timer() {
    let limits = NetLimits { receive_bytes: 2048, send_bytes: 2048, ..NetLimits::serving(200) };
    let (mut server, hosts) = (node_with(2, limits).unwrap(), 10..210);
    server.listen(at("10.0.0.2:7")).unwrap();
    let asked = exchange(&mut server, 0, hosts.clone().map(|host| syn(host, 1000)));
    assert!(hosts.clone().all(|host| asked.contains(&arp(2, 2, host))));
    let sent = exchange(&mut server, 0, hosts.clone().map(|host| arp(host, host, host)));
    assert_eq!(cards(&sent), hosts.collect::<Vec<_>>());
    assert_eq!(server.slot_counts().half_open, 200);
}

#[test]
fn gateway_outside_the_prefix_is_followed_to_its_new_card() {
    let mut server = node_of(2, LIMITS, "ip=10.0.0.2/32 gw=10.0.0.1").unwrap();
    assert_eq!(cards(&exchange(&mut server, 0, [arp(7, 1, 2), syn(50, 1)])), [7]);
    assert_eq!(cards(&exchange(&mut server, 1, [arp(8, 1, 1), syn(50, 1)])), [8]);
    // Without an announcement, packets from another card raise the question.
    let sent = exchange(&mut server, 6000, [syn(50, 1)]);
    assert!(cards(&sent) == [8] && sent.contains(&arp(2, 2, 1)));
}

#[test]
fn address_is_announced_unless_another_card_has_it() {
    let announcements = |node: &mut Node, from: u64| {
        let sent = (from..from + 3500).step_by(50).flat_map(|ms| exchange(node, ms, []));
        sent.filter(|frame| frame[12..14] == [8, 6] && frame[28..32] == frame[38..42]).count()
    };
    let mut first = node(2);
    assert_eq!(announcements(&mut first, 0), 2);
    first.ip().announce(millis(9000));
    assert_eq!(announcements(&mut first, 9000), 2);
    for (line, addr) in [("ip=10.0.0.2/24", "10.0.0.2"), ("ip=10.0.0.3/8 ip=fd00::2/64", "fd00::2")]
    {
        let mut second = node_of(3, LIMITS, line).unwrap();
        talk(&mut first, &mut second, 20_000, 20_010);
        second.ip().announce(millis(20_010));
        assert_eq!(announcements(&mut second, 20_010), 0);
        assert_eq!(announcements(&mut second, 24_000), 2, "the other card has gone");
        let last = core::iter::from_fn(|| second.ip().poll_notice()).last();
        assert_eq!(last, Some(NetNotice::Conflict(addr.parse().unwrap(), Mac([2, 0, 0, 0, 0, 2]))));
    }
}

#[test]
fn segments_follow_the_given_mtu() {
    let (mut a, mut b) = (node(1), node_of(2, LIMITS, "ip=10.0.0.2/24 mtu=1400").unwrap());
    b.listen(at("10.0.0.2:7")).unwrap();
    let (ours, theirs) = connected(&mut a, &mut b, "10.0.0.2:7", 0);
    for (node, stream) in [(&mut a, ours), (&mut b, theirs)] {
        node.stream(stream).unwrap().write(&[1; 4000]).unwrap();
        assert_eq!(exchange(node, 50, []).iter().map(Vec::len).max(), Some(1414));
    }
}

/// A router's advertisement to all nodes.
fn advertisement(lifetime_s: u8) -> Vec<u8> {
    let ethernet = [0x33, 0x33, 0, 0, 0, 1, 2, 0, 0, 0, 0, 7, 0x86, 0xdd];
    let [from, to] = ["fe80::7", "ff02::1"].map(|it| it.parse::<Ipv6Addr>().unwrap().octets());
    let (ip, icmp) = ([0x60, 0, 0, 0, 0, 16, 58, 255], [134, 0, 0, 0, 64, 0, 0, lifetime_s]);
    let mut frame = [&ethernet[..], &ip, &from, &to, &icmp, &[0; 8]].concat();
    seal(&mut frame);
    frame
}

/// The seconds in which the stack solicits routers, if only its own timer wakes it.
fn solicitations(node: &mut Node, seconds: Range<u64>, mut frame: Option<Vec<u8>>) -> Vec<u64> {
    let (mut times, mut ms) = (Vec::new(), seconds.start * 1000);
    while ms < seconds.end * 1000 {
        let sent = exchange(node, ms, frame.take());
        times.extend(sent.iter().filter(|it| it.get(54) == Some(&133)).map(|_| ms / 1000));
        let next = node.poll_timeout().map_or(u64::MAX, |at| at.0.div_ceil(1_000_000));
        assert!(ms < next, "the timer is still due");
        ms = next;
    }
    times
}

#[test]
fn routers_are_solicited_with_a_backoff_that_restarts_with_the_link() {
    let mut server = node(2);
    assert_eq!(solicitations(&mut server, 0..200, None), [0, 0, 2, 6, 14, 30, 62, 126, 190]);
    server.ip().announce(millis(200_000));
    assert_eq!(solicitations(&mut server, 200..220, None), [200, 202, 206, 214]);
    let mut only_ipv4 = node_of(2, LIMITS, "ip=10.0.0.2/24").unwrap();
    assert_eq!(solicitations(&mut only_ipv4, 0..200, None), []);
}

#[test]
fn routers_are_solicited_again_when_the_last_expires_or_withdraws() {
    let mut server = node(2);
    solicitations(&mut server, 0..70, None);
    let mut after =
        |lifetime_s, seconds| solicitations(&mut server, seconds, Some(advertisement(lifetime_s)));
    assert_eq!(after(30, 70..120), [100, 104, 112]);
    assert_eq!(after(200, 120..300), []);
    assert_eq!(after(0, 300..305), [300, 304]);
    // A router that offers no route neither ends nor restarts the backoff.
    assert_eq!(after(0, 305..330), [312, 328]);
}

/// Gives a changed frame valid checksums, so that it reaches the parsers.
fn seal(frame: &mut [u8]) {
    let (header, payload) = frame.split_at_mut(14);
    if header[12] == 8 {
        Ipv4Packet::new_checked(payload).iter_mut().for_each(Ipv4Packet::fill_checksum);
    } else if let Ok(mut ip) = Ipv6Packet::new_checked(payload) {
        let (from, to) = (ip.src_addr(), ip.dst_addr());
        let start = if u8::from(ip.next_header()) == 0 { 8 } else { 0 };
        if let Some(icmp) = ip.payload_mut().get_mut(start..).filter(|it| it.len() >= 4) {
            Icmpv6Packet::new_unchecked(icmp).fill_checksum(&from, &to);
        }
    }
}

proptest! {
    #[test]
    fn fuzz_no_frame_keeps_a_peer_out(
        changes in proptest::collection::vec((12..90usize, any::<u8>(), 0..3usize), 1..30),
    ) {
        let (mut other, mut server) = (node(9), node(2));
        other.connect(at("[fd00::2]:7")).unwrap();
        let mut frames = [exchange(&mut other, 0, []), exchange(&mut other, 300, [])].concat();
        frames.extend([syn(9, 1), arp(9, 9, 2)]);
        for changes in changes.chunks(2) {
            let changed = frames.iter().cloned().map(|mut frame| {
                for &(at, byte, kind) in changes {
                    let at = at % frame.len();
                    frame[at] = [byte, byte % 8, 128 + byte % 16][kind];
                }
                seal(&mut frame);
                frame
            });
            exchange(&mut server, 0, changed);
        }
        server.listen(at("[::]:7")).unwrap();
        connected(&mut node(1), &mut server, "10.0.0.2:7", 0);
        connected(&mut node(1), &mut server, "[fd00::2]:7", 100);
    }
}
