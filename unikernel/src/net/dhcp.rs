//! The DHCP client (RFC 2131).
//!
//! ```text
//!   Selecting --offer--> Requesting --ack--> Bound: renews from T1, broadcasts from T2
//!       ^-- refused, or no answer --+          |
//!       ^-------------- refused, or expired ---+
//! ```
//!
//! # Invariants
//!
//! * The stack has an address only while its lease lasts.
//! * It never has another address than its first, which the server has published.
//! * A message is repeated with the same transaction id, so a slow server's answer counts.
//! * A request for an offer has the `secs` of the last discover, by which relays choose servers.

mod lease;

pub use lease::Lease;

use super::random::Random;
use crate::options::Mac;
use core::net::Ipv4Addr;
use core::time::Duration;
use outrider_hal::Instant;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpPacket, DhcpRepr, EthernetAddress,
    IPV4_HEADER_LEN, IpProtocol, Ipv4Cidr, Ipv4Packet, Ipv4Repr, UDP_HEADER_LEN, UdpPacket,
    UdpRepr,
};

/// The first wait for an answer, and how often it doubles. The RFC suggests 4 to 64 s, but a bridge
/// with the spanning tree protocol drops all that a new port sends in 30 s.
const RETRY: Duration = Duration::from_secs(2);
const DOUBLINGS_MAX: u32 = 2;
/// Requests for one offer.
const REQUESTS_MAX: u32 = 4;
/// The lifetime of a lease that has none, and the least that is accepted.
const LIFETIME_DEFAULT_S: u32 = 120;
const LIFETIME_MIN_S: u32 = 4;
/// Some relays drop a shorter message (RFC 1542, 2.1).
const MESSAGE_BYTES: usize = 300;

/// An IP packet with a message.
type Packet = [u8; IPV4_HEADER_LEN + UDP_HEADER_LEN + MESSAGE_BYTES];

/// A change of the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseEvent {
    /// The stack uses this lease.
    Bound(Lease),
    /// The lease has expired or was withdrawn. The client asks for a new one.
    Lost,
    /// This lease has another address than the first, and is not used.
    Moved(Lease),
    /// The lease has an address that no host can have, and is not used.
    Invalid,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Selecting,
    Requesting { addr: Ipv4Addr, server: Ipv4Addr },
    Bound { addr: Ipv4Addr, server: Ipv4Addr, rebind_at: Instant, end: Instant },
}

/// The client of a stack without static addresses.
#[derive(Debug)]
pub(super) struct Dhcp {
    mac: Mac,
    random: Random,
    state: State,
    transaction: u32,
    /// The messages sent in this state, the time of the first, and that of the next.
    sent: u32,
    began: Instant,
    send_at: Instant,
    /// The field `secs` of the last message.
    secs: u16,
    first: Option<Lease>,
    /// The result of the last exchange, and the one that was reported last.
    current: LeaseEvent,
    reported: LeaseEvent,
}

impl Dhcp {
    pub(super) fn new(now: Instant, mac: Mac, mut random: Random) -> Dhcp {
        Dhcp {
            mac,
            transaction: random.number() as u32,
            random,
            state: State::Selecting,
            sent: 0,
            began: now,
            send_at: now,
            secs: 0,
            first: None,
            current: LeaseEvent::Lost,
            reported: LeaseEvent::Lost,
        }
    }

    pub(super) fn poll_event(&mut self) -> Option<LeaseEvent> {
        (self.reported != self.current).then(|| {
            self.reported = self.current;
            self.current
        })
    }

    pub(super) fn poll_timeout(&self) -> Instant {
        self.send_at
    }

    /// Repeats an unanswered message at once, because the link has returned.
    pub(super) fn hasten(&mut self, now: Instant) {
        if self.sent > 0 {
            self.send_at = now;
        }
    }

    /// Begins a new transaction.
    fn enter(&mut self, state: State, send_at: Instant) {
        (self.state, self.sent, self.send_at) = (state, 0, send_at);
        self.transaction = self.random.number() as u32;
        if let State::Selecting = state {
            self.current = LeaseEvent::Lost;
        }
    }

    /// The packet that is due, if any.
    pub(super) fn poll_packet(&mut self, now: Instant, mtu: u16) -> Option<Packet> {
        match self.state {
            _ if now < self.send_at => return None,
            State::Requesting { .. } if self.sent >= REQUESTS_MAX => {
                self.enter(State::Selecting, now);
            }
            State::Bound { end, .. } if end <= now => self.enter(State::Selecting, now),
            State::Selecting | State::Requesting { .. } | State::Bound { .. } => {}
        }
        self.send_at = if let State::Bound { rebind_at, end, .. } = self.state {
            let limit = if now < rebind_at { rebind_at } else { end };
            now.plus((limit.since(now) / 2).max(RETRY)).min(limit)
        } else {
            let jitter = Duration::from_millis(self.random.number() % 1000);
            now.plus(RETRY * (1 << self.sent.min(DOUBLINGS_MAX)) + jitter)
        };
        if self.sent == 0 {
            self.began = now;
        }
        if let State::Selecting | State::Bound { .. } = self.state {
            self.secs = now.since(self.began).as_secs().try_into().unwrap_or(u16::MAX);
        }
        self.sent = self.sent.saturating_add(1);
        Some(self.packet(now, mtu))
    }

    fn packet(&self, now: Instant, mtu: u16) -> Packet {
        let (none, all) = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST);
        let (message_type, from, to, offer) = match self.state {
            State::Selecting => (DhcpMessageType::Discover, none, all, None),
            State::Requesting { addr, server } => {
                (DhcpMessageType::Request, none, all, Some((addr, server)))
            }
            State::Bound { addr, server, rebind_at, .. } => {
                (DhcpMessageType::Request, addr, if now < rebind_at { server } else { all }, None)
            }
        };
        let (requested_ip, server_identifier) = offer.unzip();
        let message = DhcpRepr {
            message_type,
            transaction_id: self.transaction,
            secs: self.secs,
            client_hardware_address: EthernetAddress(self.mac.0),
            client_ip: from,
            your_ip: none,
            server_ip: none,
            router: None,
            subnet_mask: None,
            relay_agent_ip: none,
            broadcast: false,
            requested_ip,
            client_identifier: Some(EthernetAddress(self.mac.0)),
            server_identifier,
            parameter_request_list: Some(&lease::WANTED),
            dns_servers: None,
            max_size: Some(mtu),
            lease_duration: None,
            renew_duration: None,
            rebind_duration: None,
            additional_options: &[],
        };
        wrap(from, to, &message)
    }

    /// Handles a message. `None` if it is not an answer to this client's last.
    pub(super) fn handle(&mut self, now: Instant, bytes: &[u8]) -> Option<()> {
        let packet = DhcpPacket::new_checked(bytes).ok().filter(|_| self.sent > 0)?;
        let message = DhcpRepr::parse(&packet).ok().filter(|it| {
            it.transaction_id == self.transaction && it.client_hardware_address.0 == self.mac.0
        })?;
        let (addr, server) = (message.your_ip, message.server_identifier?);
        match (self.state, message.message_type) {
            // A PXE server's offer has no address.
            (State::Selecting, DhcpMessageType::Offer) if !addr.is_unspecified() => {
                (self.state, self.sent, self.send_at) =
                    (State::Requesting { addr, server }, 0, now);
            }
            (State::Selecting, _) => return None,
            (State::Requesting { server: chosen, .. }, DhcpMessageType::Nak) => {
                (server == chosen).then(|| self.enter(State::Selecting, self.send_at))?;
            }
            (State::Bound { .. }, DhcpMessageType::Nak) => self.enter(State::Selecting, now),
            (_, DhcpMessageType::Ack) => {
                let cidr = Ipv4Cidr::from_netmask(addr, message.subnet_mask?).ok()?;
                self.bind(now, server, &message, Lease::parse(&packet, cidr).as_ref());
            }
            _ => return None,
        }
        Some(())
    }

    fn bind(&mut self, now: Instant, server: Ipv4Addr, ack: &DhcpRepr<'_>, lease: Option<&Lease>) {
        let lifetime = ack.lease_duration.unwrap_or(LIFETIME_DEFAULT_S).max(LIFETIME_MIN_S);
        let below = |given: Option<u32>, most| given.filter(|given| (1..most).contains(given));
        let rebind = below(ack.rebind_duration, lifetime).unwrap_or(lifetime - lifetime / 8);
        let renew = below(ack.renew_duration, rebind).unwrap_or(rebind.min(lifetime / 2));
        let [renew_at, rebind_at, end] =
            [renew, rebind, lifetime].map(|seconds| now.plus(Duration::from_secs(seconds.into())));
        self.enter(State::Bound { addr: ack.your_ip, server, rebind_at, end }, renew_at);
        self.current = match lease {
            None => LeaseEvent::Invalid,
            Some(lease) if self.first.get_or_insert(*lease).address.addr == lease.address.addr => {
                LeaseEvent::Bound(*lease)
            }
            Some(lease) => LeaseEvent::Moved(*lease),
        };
    }
}

/// Adds the headers of UDP and IP.
fn wrap(src_addr: Ipv4Addr, dst_addr: Ipv4Addr, message: &DhcpRepr<'_>) -> Packet {
    let (mut bytes, sums) = ([0; _], ChecksumCapabilities::default());
    let (next_header, payload_len) = (IpProtocol::Udp, UDP_HEADER_LEN + MESSAGE_BYTES);
    let mut ip = Ipv4Packet::new_unchecked(&mut bytes);
    Ipv4Repr { src_addr, dst_addr, next_header, payload_len, hop_limit: 64 }.emit(&mut ip, &sums);
    UdpRepr { src_port: DHCP_CLIENT_PORT, dst_port: DHCP_SERVER_PORT }.emit(
        &mut UdpPacket::new_unchecked(ip.payload_mut()),
        &src_addr.into(),
        &dst_addr.into(),
        MESSAGE_BYTES,
        |payload| message.emit(&mut DhcpPacket::new_unchecked(payload)).expect("its options fit"),
        &sums,
    );
    bytes
}
