//! The IP layer: smoltcp's interface on the [`Link`], kept in step with DHCP and the MTU.

use super::dhcp::{Dhcp, LeaseEvent};
use super::ip_device::IpDevice;
use super::link::{Frame, Link, Received};
use super::random::Random;
use super::routes::Routes;
use super::stamp;
use crate::options::Mac;
use core::fmt;
use core::net::IpAddr;
use core::time::Duration;
use outrider_hal::Instant;
use smoltcp::iface::{Config, Interface, PollResult, SocketSet};
use smoltcp::phy::Device;
use smoltcp::wire::{HardwareAddress, IpCidr};

/// The wait for a card without room, which does not interrupt when it has some.
const FULL_CARD_POLL: Duration = Duration::from_millis(1);

/// An event for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetNotice {
    /// Packets now have at most this many bytes.
    Mtu(u16),
    /// Another card has one of the addresses.
    Conflict(IpAddr, Mac),
}

impl fmt::Display for NetNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NetNotice::Mtu(bytes) => write!(f, "the MTU is {bytes}"),
            NetNotice::Conflict(addr, mac) => {
                write!(f, "{mac} also has the address {addr}; give each machine its own")
            }
        }
    }
}

/// The IP layer.
pub struct Ip<'m, D> {
    link: Link<'m, D>,
    interface: Interface,
    /// The MTU of `interface`, and the one that was reported last.
    mtu: u16,
    reported_mtu: u16,
    dhcp: Option<Dhcp>,
    lease_event: Option<LeaseEvent>,
    random: Random,
    incoming: Frame,
    outgoing: Frame,
}

/// smoltcp reads the MTU only here. The interface has no state that connections need.
fn new_interface<D: Device>(now: Instant, link: &mut Link<'_, D>, seed: u64) -> (Interface, u16) {
    let (mut config, mtu) = (Config::new(HardwareAddress::Ip), link.mtu.get(now));
    config.random_seed = seed;
    let own = link.routes().own().into_iter().map(|own| IpCidr::new(own.addr.into(), own.prefix));
    let mut device = IpDevice { link, incoming: None, outgoing: &mut [0; _], mtu };
    let mut interface = Interface::new(config, &mut device, stamp(now));
    interface.update_ip_addrs(|addrs| addrs.extend(own));
    (interface, mtu)
}

impl<'m, D: Device> Ip<'m, D> {
    pub(super) fn new(now: Instant, mut link: Link<'m, D>, mut random: Random) -> Ip<'m, D> {
        let (interface, mtu) = new_interface(now, &mut link, random.number());
        let (dhcp, lease_event, incoming, outgoing) = (None, None, [0; _], [0; _]);
        Ip { link, interface, mtu, reported_mtu: 0, dhcp, lease_event, random, incoming, outgoing }
    }

    pub(super) fn device_mut(&mut self) -> &mut D {
        &mut self.link.device
    }

    pub(super) fn interface(&mut self) -> &mut Interface {
        &mut self.interface
    }

    /// Begins to ask DHCP for a lease.
    pub fn start_dhcp(&mut self, now: Instant) {
        self.dhcp = Some(Dhcp::new(now, self.link.mac(), Random::new(self.random.number())));
    }

    /// Tells the network where the addresses are: the link has returned, or the machine has moved.
    pub fn announce(&mut self, now: Instant) {
        self.link.announce();
        self.dhcp.iter_mut().for_each(|dhcp| dhcp.hasten(now));
    }

    /// The last change of the lease, which is already in effect.
    pub fn poll_lease(&mut self) -> Option<LeaseEvent> {
        self.lease_event.take()
    }

    /// The next event for the log.
    pub fn poll_notice(&mut self) -> Option<NetNotice> {
        if core::mem::replace(&mut self.reported_mtu, self.mtu) != self.mtu {
            return Some(NetNotice::Mtu(self.mtu));
        }
        self.link.poll_conflict().map(|(addr, mac)| NetNotice::Conflict(addr, mac))
    }

    /// Runs the timers, and applies a new lease or MTU.
    pub(super) fn step(&mut self, now: Instant) {
        self.link.step(now);
        if let Some(packet) = self.dhcp.as_mut().and_then(|dhcp| dhcp.poll_packet(now, self.mtu)) {
            self.link.send_packet(&packet);
        }
        let event = self.dhcp.as_mut().and_then(Dhcp::poll_event);
        if let Some(event) = &event {
            let lease = if let LeaseEvent::Bound(lease) = event { Some(lease) } else { None };
            self.link.configure(lease.map_or_else(Routes::default, super::Lease::routes));
            self.link.mtu.set_advertised(lease.and_then(|lease| lease.mtu));
            self.lease_event = Some(*event);
        }
        if event.is_some() || self.link.mtu.get(now) != self.mtu {
            (self.interface, self.mtu) = new_interface(now, &mut self.link, self.random.number());
        }
    }

    /// Handles the next frame, if there is one. Returns whether it may have changed a socket.
    pub(super) fn receive(&mut self, now: Instant, sockets: &mut SocketSet<'m>) -> Option<bool> {
        let Ip { link, outgoing, .. } = self;
        let frame = link.receive(&mut self.incoming)?;
        match link.handle(frame) {
            Some(Received::Packet(packet)) => {
                let mut device = IpDevice { link, incoming: Some(packet), outgoing, mtu: self.mtu };
                self.interface.poll_ingress_single(stamp(now), &mut device, sockets);
                return Some(true);
            }
            Some(Received::Dhcp(message)) => {
                self.dhcp.as_mut().and_then(|dhcp| dhcp.handle(now, message));
            }
            None => {}
        }
        Some(false)
    }

    /// Sends one segment of each socket that has any. Returns false if none has.
    pub(super) fn send(&mut self, now: Instant, sockets: &mut SocketSet<'m>) -> bool {
        let Ip { link, outgoing, .. } = self;
        let mut device = IpDevice { link, incoming: None, outgoing, mtu: self.mtu };
        self.interface.poll_egress(stamp(now), &mut device, sockets) != PollResult::None
    }

    pub(super) fn poll_timeout(
        &mut self,
        now: Instant,
        sockets: &SocketSet<'m>,
    ) -> Option<Instant> {
        if !self.link.can_send() {
            return Some(now.plus(FULL_CARD_POLL));
        }
        let tcp = (self.interface.poll_at(stamp(now), sockets))
            .map(|at| Instant(u64::try_from(at.total_micros()).unwrap_or(0).saturating_mul(1000)));
        let (dhcp, event) =
            (self.dhcp.as_ref().map(Dhcp::poll_timeout), self.lease_event.and(Some(now)));
        [tcp, dhcp, event, self.link.poll_timeout()].into_iter().flatten().min()
    }
}
