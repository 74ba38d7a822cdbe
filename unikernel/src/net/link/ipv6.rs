//! Neighbour discovery (RFC 4861), multicast listener discovery (RFC 3810), and path MTU reports.
//!
//! A bridge that snoops passes solicitations only to the ports that have reported their group.

use super::{Link, Received};
use crate::net::routes::link_local;
use crate::options::Mac;
use core::net::{IpAddr, Ipv6Addr};
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;
use smoltcp::phy::Device;
use smoltcp::wire::{
    EthernetProtocol, IPV6_HEADER_LEN, IPV6_MIN_MTU, Icmpv6Message, Icmpv6Packet, IpProtocol,
    Ipv6Packet, Ipv6Repr, NdiscNeighborFlags, NdiscRepr, RawHardwareAddress,
};

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
const ALL_MLD_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);
/// The hop limit that proves a message to come from the link.
const ON_LINK: u8 = 255;
/// The hop-by-hop header of an MLD message: the next header, a router alert, and padding.
const ROUTER_ALERT: [u8; 8] = [58, 0, 5, 2, 0, 0, 1, 0];
const MLD_V1_BYTES: usize = 24;
/// The time for which a querier of version 1 is remembered (RFC 3810, 9.12).
const MLD_V1_LIFETIME: Duration = Duration::from_secs(260);
/// The first wait for a router, and how often it doubles. RFC 7559 lets it grow to an hour, in
/// which other networks might not reach the server.
const ROUTER_RETRY: Duration = Duration::from_secs(4);
const ROUTER_DOUBLINGS_MAX: u8 = 4;

/// The backoff of router solicitations, which go on while there is no router (RFC 7559).
#[derive(Debug, Default)]
pub(super) struct RouterSearch {
    not_before: Instant,
    doublings: u8,
}

/// The state of multicast listener discovery.
#[derive(Debug, Default)]
pub(super) struct Listener {
    /// The time of the answer to a query.
    report_at: Option<Instant>,
    version_1_until: Instant,
}

impl Listener {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.report_at
    }
}

/// The hardware address of a group (RFC 2464, 7).
pub(super) fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    Mac([0x33, 0x33, a, b, c, d])
}

/// The group in which an address is solicited (RFC 4291, 2.7.1).
fn solicited_node(addr: Ipv6Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0xff02 << 112 | 0x1_ff00_0000 | addr.to_bits() & 0xff_ffff)
}

impl<D: Device> Link<'_, D> {
    pub(super) fn handle_ipv6<'f>(&mut self, sender: Mac, bytes: &'f [u8]) -> Option<Received<'f>> {
        let packet = Ipv6Packet::new_checked(bytes).ok().filter(|_| self.routes.has_ipv6())?;
        let ip = Ipv6Repr::parse(&packet).ok()?;
        let (protocol, payload) = match (ip.next_header, packet.payload()) {
            (IpProtocol::HopByHop, all @ [next, len, ..]) => {
                ((*next).into(), all.get(8 * (usize::from(*len) + 1)..)?)
            }
            other => other,
        };
        if protocol == IpProtocol::Icmpv6 {
            let icmp = Icmpv6Packet::new_unchecked(payload);
            if payload.len() < 8 || !icmp.verify_checksum(&ip.src_addr, &ip.dst_addr) {
                return None;
            }
            if icmp.msg_type() != Icmpv6Message::EchoRequest {
                return self.handle_icmp(sender, &ip, payload).and(None);
            }
        }
        self.accept(sender, ip.src_addr.into(), ip.dst_addr.into())
            .then_some(Received::Packet(bytes))
    }

    fn handle_icmp(&mut self, sender: Mac, ip: &Ipv6Repr, bytes: &[u8]) -> Option<()> {
        let icmp = Icmpv6Packet::new_unchecked(bytes);
        match icmp.msg_type() {
            Icmpv6Message::PktTooBig => {
                let quoted_source = IpAddr::from(*bytes.get(16..)?.first_chunk::<16>()?);
                let mtu = icmp.pkt_too_big_mtu();
                if self.routes.is_own(quoted_source) && mtu as usize >= IPV6_MIN_MTU {
                    self.mtu.on_too_big(self.now, mtu);
                }
            }
            Icmpv6Message::MldQuery if ip.hop_limit == 1 => self.handle_query(bytes)?,
            kind if kind.is_ndisc() && ip.hop_limit == ON_LINK && icmp.msg_code() == 0 => {
                self.handle_discovery(sender, ip.src_addr, &NdiscRepr::parse(&icmp).ok()?);
            }
            _ => {}
        }
        Some(())
    }

    fn handle_discovery(&mut self, sender: Mac, from: Ipv6Addr, message: &NdiscRepr<'_>) {
        let mac = |given: Option<RawHardwareAddress>| {
            given.and_then(|it| it.as_bytes().first_chunk().copied()).map_or(sender, Mac)
        };
        match *message {
            NdiscRepr::NeighborSolicit { target_addr: own, lladdr }
                if self.routes.is_own(own.into()) =>
            {
                // A probe has no source, and its answer goes to all nodes.
                let asker = (!from.is_unspecified()).then_some((from, mac(lladdr)));
                self.advertise(own, asker);
                if asker.is_some() && lladdr.is_some() {
                    self.neighbours.add(self.now, from.into());
                    self.merge(from.into(), mac(lladdr), true);
                }
            }
            NdiscRepr::NeighborAdvert { target_addr, lladdr, flags } if mac(lladdr) != self.mac => {
                let overrides = flags.contains(NdiscNeighborFlags::OVERRIDE) && lladdr.is_some();
                match self.routes.is_own(target_addr.into()) {
                    true => self.on_conflict(target_addr.into(), mac(lladdr)),
                    false => self.merge(target_addr.into(), mac(lladdr), overrides),
                }
            }
            NdiscRepr::RouterAdvert { router_lifetime, lladdr, mtu, .. }
                if from.is_unicast_link_local() =>
            {
                self.routes.on_router(self.now, from, self.now.plus(router_lifetime.into()));
                if self.routes.router(self.now).is_some() {
                    let not_before = self.now.plus(ROUTER_RETRY);
                    self.router_search = RouterSearch { not_before, doublings: 0 };
                }
                self.merge(from.into(), mac(lladdr), lladdr.is_some());
                if let Some(mtu) = mtu.filter(|mtu| *mtu as usize >= IPV6_MIN_MTU) {
                    self.mtu.set_advertised(mtu.try_into().ok());
                }
            }
            // A router that redirects still forwards.
            _ => {}
        }
    }

    /// Asks for a neighbour's hardware address. From no address it is a probe.
    pub(super) fn solicit(&mut self, from: Ipv6Addr, target_addr: Ipv6Addr) {
        let lladdr = self.lladdr().filter(|_| !from.is_unspecified());
        let message = NdiscRepr::NeighborSolicit { target_addr, lladdr };
        self.send_discovery(from, to_group(solicited_node(target_addr)), &message);
    }

    /// Tells the asker, or all nodes, that the card has this address.
    pub(super) fn advertise(&mut self, own: Ipv6Addr, asker: Option<(Ipv6Addr, Mac)>) {
        let mut flags = NdiscNeighborFlags::OVERRIDE;
        flags.set(NdiscNeighborFlags::SOLICITED, asker.is_some());
        let message = NdiscRepr::NeighborAdvert { flags, target_addr: own, lladdr: self.lladdr() };
        self.send_discovery(own, asker.unwrap_or(to_group(ALL_NODES)), &message);
    }

    fn lladdr(&self) -> Option<RawHardwareAddress> {
        RawHardwareAddress::from_bytes(&self.mac.0).into()
    }

    fn groups(&self) -> impl Iterator<Item = Ipv6Addr> + use<D> {
        self.routes.own().into_iter().filter_map(|own| match own.addr {
            IpAddr::V6(addr) => Some(solicited_node(addr)),
            IpAddr::V4(_) => None,
        })
    }

    fn handle_query(&mut self, query: &[u8]) -> Option<()> {
        let group = Ipv6Addr::from(*query.get(8..)?.first_chunk::<16>()?);
        if query.len() == MLD_V1_BYTES {
            self.listener.version_1_until = self.now.plus(MLD_V1_LIFETIME);
        }
        if group.is_unspecified() || self.groups().any(|own| own == group) {
            // The hardware address spreads the answers of several hosts.
            let most_ms = u16::from_be_bytes([query[4], query[5]]).min(1000);
            let delay = Duration::from_millis(most_ms.into()) * self.mac.0[5].into() / 512;
            self.listener.report_at.get_or_insert(self.now.plus(delay));
        }
        Some(())
    }

    /// Answers a query when that is due. With `joins`, reports the groups.
    pub(super) fn step_listener(&mut self, joins: bool) {
        let is_asked = self.listener.report_at.take_if(|at| *at <= self.now).is_some();
        if !(joins || is_asked) || !self.routes.has_ipv6() {
            return;
        }
        let from = link_local(self.mac);
        // One record that excludes no source, as a change or as the current state.
        let version_2 = [143, 0, 0, 0, 0, 0, 0, 1, if joins { 4 } else { 2 }, 0, 0, 0];
        for group in self.groups() {
            let (to, head): (_, &[u8]) = match self.now < self.listener.version_1_until {
                true => (group, &[131, 0, 0, 0, 0, 0, 0, 0]),
                false => (ALL_MLD_ROUTERS, &version_2),
            };
            let report: Vec<u8, 28> = head.iter().copied().chain(group.octets()).collect();
            self.send_icmp(from, to_group(to), &ROUTER_ALERT, &report);
        }
    }

    pub(super) fn router_solicitation_at(&self) -> Option<Instant> {
        self.routes.has_ipv6().then(|| self.router_search.not_before.max(self.routes.routers_end()))
    }

    /// Asks for routers when that is due. With `joins`, asks at once and restarts the backoff.
    pub(super) fn step_router_search(&mut self, joins: bool) {
        if !self.router_solicitation_at().is_some_and(|at| joins || at <= self.now) {
            return;
        }
        let doublings = if joins { 0 } else { self.router_search.doublings };
        // The hardware address spreads the solicitations of several hosts.
        let wait = (ROUTER_RETRY + Duration::from_millis(self.mac.0[5].into())) * (1 << doublings);
        let doublings = ROUTER_DOUBLINGS_MAX.min(doublings + 1);
        self.router_search = RouterSearch { not_before: self.now.plus(wait), doublings };
        let message = NdiscRepr::RouterSolicit { lladdr: self.lladdr() };
        self.send_discovery(link_local(self.mac), to_group(ALL_ROUTERS), &message);
    }

    fn send_discovery(&mut self, from: Ipv6Addr, to: (Ipv6Addr, Mac), message: &NdiscRepr<'_>) {
        let bytes = &mut [0; 32][..message.buffer_len()];
        message.emit(&mut Icmpv6Packet::new_unchecked(&mut *bytes));
        self.send_icmp(from, to, &[], bytes);
    }

    fn send_icmp(
        &mut self,
        src_addr: Ipv6Addr,
        to: (Ipv6Addr, Mac),
        hop_by_hop: &[u8],
        icmp: &[u8],
    ) {
        let ((dst_addr, mac), payload_len) = (to, hop_by_hop.len() + icmp.len());
        let (next_header, hop_limit) = match hop_by_hop {
            [] => (IpProtocol::Icmpv6, ON_LINK),
            _ => (IpProtocol::HopByHop, 1),
        };
        let parts = [&[0; IPV6_HEADER_LEN], hop_by_hop, icmp];
        let mut bytes: Vec<u8, 80> = parts.into_iter().flatten().copied().collect();
        let mut packet = Ipv6Packet::new_unchecked(&mut bytes[..]);
        Ipv6Repr { src_addr, dst_addr, next_header, payload_len, hop_limit }.emit(&mut packet);
        let icmp = &mut packet.payload_mut()[hop_by_hop.len()..];
        Icmpv6Packet::new_unchecked(icmp).fill_checksum(&src_addr, &dst_addr);
        self.send_frame(mac, EthernetProtocol::Ipv6, &bytes);
    }
}

fn to_group(group: Ipv6Addr) -> (Ipv6Addr, Mac) {
    (group, multicast_mac(group))
}
