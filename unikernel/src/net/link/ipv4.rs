//! ARP (RFC 826), and the IPv4 packets that smoltcp does not handle: DHCP and path MTU reports.

use super::{BROADCAST, Link, Received};
use crate::options::Mac;
use core::net::Ipv4Addr;
use smoltcp::phy::{ChecksumCapabilities, Device};
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, DHCP_CLIENT_PORT, EthernetAddress, EthernetProtocol,
    Icmpv4Packet, IpProtocol, Ipv4Packet, Ipv4Repr, UdpPacket, UdpRepr,
};

const ARP_BYTES: usize = 28;

impl<D: Device> Link<'_, D> {
    pub(super) fn handle_arp(&mut self, bytes: &[u8]) -> Option<()> {
        let ArpRepr::EthernetIpv4 {
            operation,
            source_hardware_addr: EthernetAddress(mac),
            source_protocol_addr: from,
            target_protocol_addr: target,
            ..
        } = ArpRepr::parse(&ArpPacket::new_checked(bytes).ok()?).ok()?
        else {
            return None;
        };
        let mac = Some(Mac(mac)).filter(|mac| mac.is_unicast() && *mac != self.mac)?;
        if self.routes.is_own(from.into()) {
            self.on_conflict(from.into(), mac);
            return None;
        }
        if operation == ArpOperation::Request && self.routes.is_own(target.into()) {
            self.send_arp(ArpOperation::Reply, target, from, Some(mac));
            if !from.is_unspecified() {
                self.neighbours.add(self.now, from.into());
            }
        }
        self.merge(from.into(), mac, true);
        Some(())
    }

    /// Broadcasts a request. From no address it is a probe, and from its target an announcement.
    pub(super) fn request_arp(&mut self, from: Ipv4Addr, target: Ipv4Addr) {
        self.send_arp(ArpOperation::Request, from, target, None);
    }

    fn send_arp(
        &mut self,
        operation: ArpOperation,
        from: Ipv4Addr,
        to: Ipv4Addr,
        mac: Option<Mac>,
    ) {
        let mut bytes = [0; ARP_BYTES];
        let message = ArpRepr::EthernetIpv4 {
            operation,
            source_hardware_addr: EthernetAddress(self.mac.0),
            source_protocol_addr: from,
            target_hardware_addr: EthernetAddress(mac.map_or([0; 6], |mac| mac.0)),
            target_protocol_addr: to,
        };
        message.emit(&mut ArpPacket::new_unchecked(&mut bytes));
        self.send_frame(mac.unwrap_or(BROADCAST), EthernetProtocol::Arp, &bytes);
    }

    pub(super) fn handle_ipv4<'f>(&mut self, sender: Mac, bytes: &'f [u8]) -> Option<Received<'f>> {
        let (packet, sums) =
            (Ipv4Packet::new_checked(bytes).ok()?, ChecksumCapabilities::default());
        let Ipv4Repr { src_addr: from, dst_addr: to, next_header, .. } =
            Ipv4Repr::parse(&packet, &sums).ok()?;
        if next_header == IpProtocol::Udp {
            let udp = UdpPacket::new_checked(packet.payload()).ok()?;
            let is_dhcp = udp.dst_port() == DHCP_CLIENT_PORT
                && UdpRepr::parse(&udp, &from.into(), &to.into(), &sums).is_ok();
            return is_dhcp.then(|| Received::Dhcp(udp.payload()));
        }
        if !self.accept(sender, from.into(), to.into()) {
            return None;
        }
        // "Fragmentation needed" quotes the header of the packet (RFC 1191, 4).
        if next_header == IpProtocol::Icmp
            && let [3, 4, _, _, _, _, high, low, quoted @ ..] = packet.payload()
            && quoted.get(12..16) == Some(&to.octets())
            && Icmpv4Packet::new_unchecked(packet.payload()).verify_checksum()
        {
            self.mtu.on_too_big(self.now, u16::from_be_bytes([*high, *low]).into());
        }
        Some(Received::Packet(bytes))
    }
}
