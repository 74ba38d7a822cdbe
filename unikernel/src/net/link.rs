//! The Ethernet layer between smoltcp and the card: routes, neighbours and announcements.
//!
//! smoltcp's own has a small neighbour cache with one timer, ignores announcements and gateways
//! outside its prefix, and has a fixed MTU. So it gets only IP packets.
//!
//! # Invariants
//!
//! * smoltcp sees only packets from a unicast address to one of the stack's.
//! * A new address is used at once, as by Linux. But it is announced only if a probe has had no
//!   answer, so that a machine with a mistaken address does not divert a running server's traffic.

mod ipv4;
mod ipv6;

use super::mtu::{MTU_MAX, Mtu};
use super::neighbours::Neighbours;
use super::routes::Routes;
use super::stamp;
use crate::options::{Mac, Options, Prefixed};
use core::net::IpAddr;
use core::time::Duration;
use outrider_hal::Instant;
use smoltcp::phy::{Device, RxToken, TxToken};
use smoltcp::wire::{
    ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame, EthernetProtocol, Ipv4Packet, Ipv6Packet,
};

/// Room for a frame.
pub(super) type Frame = [u8; ETHERNET_HEADER_LEN + MTU_MAX as usize];

const BROADCAST: Mac = Mac([0xff; 6]);
/// The wait for an answer to a probe. RFC 5227 takes seconds, in which peers with an outdated
/// hardware address would not reach the server.
const PROBE_WAIT: Duration = Duration::from_millis(250);
/// The time between two probes while another card has an address.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// The number of announcements, and the time between them (RFC 5227, 2.3).
const ANNOUNCEMENTS: u8 = 2;
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two reports of a conflict.
const CONFLICT_INTERVAL: Duration = Duration::from_secs(60);

/// What a received frame has for the layers above.
pub(super) enum Received<'f> {
    /// A packet for smoltcp.
    Packet(&'f [u8]),
    /// A message for the DHCP client.
    Dhcp(&'f [u8]),
}

/// A card, and what is known about its network.
pub(super) struct Link<'m, D> {
    pub(super) device: D,
    pub(super) mtu: Mtu,
    mac: Mac,
    routes: Routes,
    neighbours: Neighbours<'m>,
    now: Instant,
    /// The time of the next announcement, and its number. Number 0 is the probe.
    announcing: Option<(Instant, u8)>,
    listener: ipv6::Listener,
    router_search: ipv6::RouterSearch,
    conflict: Option<(IpAddr, Mac)>,
    next_conflict_at: Instant,
}

impl<'m, D: Device> Link<'m, D> {
    pub(super) fn new(device: D, mac: Mac, options: &Options, neighbours: Neighbours<'m>) -> Self {
        let card = device.capabilities().ip_mtu().try_into().unwrap_or(MTU_MAX);
        Link {
            device,
            mtu: Mtu::new(card, options.mtu),
            mac,
            routes: Routes::given(options, mac),
            neighbours,
            now: Instant(0),
            announcing: Some((Instant(0), 0)),
            listener: ipv6::Listener::default(),
            router_search: ipv6::RouterSearch::default(),
            conflict: None,
            next_conflict_at: Instant(0),
        }
    }

    pub(super) fn mac(&self) -> Mac {
        self.mac
    }

    pub(super) fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Replaces the addresses and routes.
    pub(super) fn configure(&mut self, routes: Routes) {
        (self.routes, self.announcing) = (routes, Some((self.now, 0)));
    }

    /// Announces the addresses again, unless they have yet to be probed.
    pub(super) fn announce(&mut self) {
        if self.announcing.is_none_or(|(_, number)| number > 1) {
            self.announcing = Some((self.now, 1));
        }
    }

    /// Another host that has one of the addresses.
    pub(super) fn poll_conflict(&mut self) -> Option<(IpAddr, Mac)> {
        self.conflict.take()
    }

    fn on_conflict(&mut self, addr: IpAddr, other: Mac) {
        self.announcing = Some((self.now.plus(PROBE_INTERVAL), 0));
        if self.next_conflict_at <= self.now {
            self.next_conflict_at = self.now.plus(CONFLICT_INTERVAL);
            self.conflict = Some((addr, other));
        }
    }

    /// Sets the time, and sends the solicitations and announcements that are due.
    pub(super) fn step(&mut self, now: Instant) {
        self.now = now;
        while self.can_send()
            && let Some(target) = self.neighbours.poll_solicitation(now)
        {
            match (self.routes.source_for(target), target) {
                (Some(IpAddr::V4(own)), IpAddr::V4(target)) => self.request_arp(own, target),
                (Some(IpAddr::V6(own)), IpAddr::V6(target)) => self.solicit(own, target),
                _ => {}
            }
        }
        if self.routes.router(now).is_some_and(|router| self.neighbours.take_failure(router)) {
            self.routes.try_next_router(now);
        }
        let announcing = self.announcing.take_if(|(at, _)| *at <= now);
        self.step_listener(announcing.is_some());
        self.step_router_search(announcing.is_some());
        let Some((_, number)) = announcing else { return };
        for own in self.routes.own() {
            match own.addr {
                IpAddr::V4(own) if number == 0 => self.request_arp(0.into(), own),
                IpAddr::V4(own) => self.request_arp(own, own),
                IpAddr::V6(own) if number == 0 => self.solicit(0.into(), own),
                IpAddr::V6(own) => self.advertise(own, None),
            }
        }
        let wait = if number == 0 { PROBE_WAIT } else { ANNOUNCE_INTERVAL };
        self.announcing = (number < ANNOUNCEMENTS).then_some((now.plus(wait), number + 1));
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let announcing = self.announcing.map(|(at, _)| at);
        let times = [announcing, self.neighbours.poll_timeout(), self.listener.poll_timeout()];
        times.into_iter().flatten().chain(self.router_solicitation_at()).min()
    }

    /// Copies the next frame from the card.
    pub(super) fn receive<'f>(&mut self, buffer: &'f mut Frame) -> Option<&'f [u8]> {
        let (token, _) = self.device.receive(stamp(self.now))?;
        let len = token.consume(|frame| {
            let len = frame.len().min(buffer.len());
            buffer[..len].copy_from_slice(&frame[..len]);
            len
        });
        Some(&buffer[..len])
    }

    /// Handles a frame, drops it, or returns its contents.
    pub(super) fn handle<'f>(&mut self, frame: &'f [u8]) -> Option<Received<'f>> {
        let frame = EthernetFrame::new_checked(frame).ok()?;
        let (sender, to) = (Mac(frame.src_addr().0), Mac(frame.dst_addr().0));
        // A bridge in hairpin mode returns the card's own broadcasts.
        if sender == self.mac || to.is_unicast() && to != self.mac {
            return None;
        }
        match frame.ethertype() {
            EthernetProtocol::Arp => self.handle_arp(frame.payload()).and(None),
            EthernetProtocol::Ipv4 => self.handle_ipv4(sender, frame.payload()),
            EthernetProtocol::Ipv6 => self.handle_ipv6(sender, frame.payload()),
            EthernetProtocol::Unknown(_) => None,
        }
    }

    /// Whether smoltcp gets a packet with these addresses.
    fn accept(&mut self, sender: Mac, from: IpAddr, to: IpAddr) -> bool {
        let is_valid = self.routes.is_own(to) && Prefixed::new(from, 1).is_some();
        if is_valid && let Some(hop) = self.routes.next_hop(self.now, from) {
            self.neighbours.on_packet(self.now, hop, sender);
        }
        is_valid
    }

    /// Updates a known neighbour, and sends what has waited for it.
    fn merge(&mut self, addr: IpAddr, mac: Mac, overrides: bool) {
        if mac.is_unicast()
            && let Some(held) = self.neighbours.merge(self.now, addr, mac, overrides)
        {
            self.send_packet(&held);
        }
    }

    /// Whether the card has room for a frame.
    pub(super) fn can_send(&mut self) -> bool {
        self.device.transmit(stamp(self.now)).is_some()
    }

    /// Sends a well-formed IP packet. One without a route is dropped.
    pub(super) fn send_packet(&mut self, packet: &[u8]) {
        let (protocol, to) = match packet[0] >> 4 {
            4 => (EthernetProtocol::Ipv4, Ipv4Packet::new_unchecked(packet).dst_addr().into()),
            _ => (EthernetProtocol::Ipv6, Ipv6Packet::new_unchecked(packet).dst_addr().into()),
        };
        let mac = match to {
            IpAddr::V4(to) if to.is_broadcast() => Some(BROADCAST),
            IpAddr::V6(to) if to.is_multicast() => Some(ipv6::multicast_mac(to)),
            to => (self.routes.next_hop(self.now, to))
                .and_then(|hop| self.neighbours.resolve(self.now, hop, packet)),
        };
        if let Some(mac) = mac {
            self.send_frame(mac, protocol, packet);
        }
    }

    /// Sends a frame. It is lost if the card has no room.
    fn send_frame(&mut self, to: Mac, protocol: EthernetProtocol, payload: &[u8]) {
        let Some(token) = self.device.transmit(stamp(self.now)) else { return };
        token.consume(ETHERNET_HEADER_LEN + payload.len(), |bytes| {
            let mut frame = EthernetFrame::new_unchecked(bytes);
            frame.set_src_addr(EthernetAddress(self.mac.0));
            frame.set_dst_addr(EthernetAddress(to.0));
            frame.set_ethertype(protocol);
            frame.payload_mut().copy_from_slice(payload);
        });
    }
}
