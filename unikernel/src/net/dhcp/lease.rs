//! What a DHCP server grants (RFC 2132, and RFC 3442 for routes).

use crate::net::routes::{ROUTES_MAX, Route, Routes};
use crate::options::Prefixed;
use core::fmt;
use core::net::Ipv4Addr;
use smoltcp::wire::{DhcpPacket, Ipv4Cidr};

const SUBNET_MASK: u8 = 1;
const ROUTERS: u8 = 3;
const MTU: u8 = 26;
const ROUTES: u8 = 121;
/// The options to ask for. The routes must precede the routers.
pub(super) const WANTED: [u8; 4] = [SUBNET_MASK, ROUTES, ROUTERS, MTU];

/// The configuration of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The address.
    pub address: Prefixed,
    gateway: Option<Ipv4Addr>,
    routes: [Option<Route>; ROUTES_MAX],
    /// The routes for which there was no room.
    routes_ignored: u16,
    pub(in crate::net) mtu: Option<u16>,
}

impl Lease {
    /// `None` if no host can have the address.
    pub(super) fn parse(packet: &DhcpPacket<&[u8]>, cidr: Ipv4Cidr) -> Option<Lease> {
        // A long option comes in parts (RFC 3396).
        let option = |kind| {
            packet.options().filter(move |it| it.kind == kind).flat_map(|it| it.data).copied()
        };
        let is_host = |addr: &Ipv4Addr| {
            Prefixed::new((*addr).into(), 32).is_some() && Some(*addr) != cidr.broadcast()
        };
        let mut lease = Lease {
            address: Prefixed::new(
                Some(cidr.address()).filter(is_host)?.into(),
                cidr.prefix_len(),
            )?,
            gateway: None,
            routes: [None; ROUTES_MAX],
            routes_ignored: 0,
            mtu: take(&mut option(MTU), 2).map(u16::from_be_bytes).filter(|mtu| *mtu >= 68),
        };
        let mut routes = option(ROUTES);
        while let Some(route) = take_route(&mut routes) {
            match (route.gateway, lease.routes.iter_mut().find(|it| it.is_none())) {
                (Some(gateway), _) if !is_host(&gateway) => {}
                (Some(gateway), _) if route.prefix == 0 => {
                    lease.gateway = lease.gateway.or(Some(gateway));
                }
                (_, Some(free)) => *free = Some(route),
                (_, None) => lease.routes_ignored += 1,
            }
        }
        // RFC 3442 ignores the routers beside routes. But real networks offer routes that lack a
        // default one, and a server must stay reachable in those.
        let mut routers = option(ROUTERS);
        let mut routers = core::iter::from_fn(|| take(&mut routers, 4).map(Ipv4Addr::from_octets));
        lease.gateway = lease.gateway.or_else(|| routers.find(is_host));
        Some(lease)
    }

    pub(in crate::net) fn routes(&self) -> Routes {
        Routes::leased(self.address, self.gateway, self.routes)
    }
}

/// The next `count` bytes, padded with zeros.
fn take<const N: usize>(bytes: &mut impl Iterator<Item = u8>, count: usize) -> Option<[u8; N]> {
    let mut taken = [0; N];
    for byte in taken.get_mut(..count)? {
        *byte = bytes.next()?;
    }
    Some(taken)
}

fn take_route(bytes: &mut impl Iterator<Item = u8>) -> Option<Route> {
    let prefix = bytes.next()?;
    let network = Ipv4Addr::from_octets(take(bytes, prefix.div_ceil(8).into())?);
    let gateway = Ipv4Addr::from_octets(take(bytes, 4)?);
    Some(Route { network, prefix, gateway: (!gateway.is_unspecified()).then_some(gateway) })
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address.addr, self.address.prefix)?;
        self.gateway.map_or(Ok(()), |gateway| write!(f, " with gateway {gateway}"))?;
        for Route { network, prefix, gateway } in self.routes.iter().flatten() {
            write!(f, ", route {network}/{prefix}")?;
            gateway.map_or(Ok(()), |gateway| write!(f, " via {gateway}"))?;
        }
        match self.routes_ignored {
            0 => Ok(()),
            count => write!(f, "; further routes are ignored: {count}"),
        }
    }
}
