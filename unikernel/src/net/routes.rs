//! The addresses of a stack, and the choice of the next hop.

use crate::options::{ADDRESSES_MAX, Mac, Options, Prefixed};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use heapless::Vec;
use outrider_hal::Instant;
use smoltcp::wire::IpCidr;

/// The most routes of a lease, apart from the default route.
pub(super) const ROUTES_MAX: usize = 16;

/// A route to an IPv4 network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) network: Ipv4Addr,
    pub(super) prefix: u8,
    /// `None` for a network on the link.
    pub(super) gateway: Option<Ipv4Addr>,
}

/// The routing table. A gateway is on the link, whether or not it is within a prefix.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// With IPv6, the last is link-local.
    own: Vec<Prefixed, { ADDRESSES_MAX + 1 }>,
    gateways: Vec<IpAddr, 2>,
    routes: [Option<Route>; ROUTES_MAX],
    /// The IPv6 routers that have advertised themselves, and the ends of their lifetimes.
    routers: Vec<(Ipv6Addr, Instant), 4>,
}

impl Routes {
    pub(super) fn given(options: &Options, mac: Mac) -> Routes {
        let has_v6 = options.addresses.iter().any(|own| own.addr.is_ipv6());
        let link_local = has_v6.then(|| Prefixed { addr: link_local(mac).into(), prefix: 64 });
        let own = options.addresses.iter().copied().chain(link_local).collect();
        Routes { own, gateways: options.gateways.clone(), ..Routes::default() }
    }

    pub(super) fn leased(
        address: Prefixed,
        gateway: Option<Ipv4Addr>,
        routes: [Option<Route>; ROUTES_MAX],
    ) -> Routes {
        let gateways = gateway.into_iter().map(IpAddr::V4).collect();
        Routes { own: Vec::from_array([address]), gateways, routes, routers: Vec::new() }
    }

    pub(super) fn own(&self) -> Vec<Prefixed, { ADDRESSES_MAX + 1 }> {
        self.own.clone()
    }

    pub(super) fn is_own(&self, addr: IpAddr) -> bool {
        self.own.iter().any(|own| own.addr == addr)
    }

    pub(super) fn has_ipv6(&self) -> bool {
        self.own.iter().any(|own| own.addr.is_ipv6())
    }

    /// The own address from which to solicit a neighbour.
    pub(super) fn source_for(&self, neighbour: IpAddr) -> Option<IpAddr> {
        let near = self.own.iter().find(|own| contains(own.addr, own.prefix, neighbour));
        let any = self.own.iter().find(|own| own.addr.is_ipv4() == neighbour.is_ipv4());
        near.or(any).map(|own| own.addr)
    }

    /// The neighbour that takes packets for this destination, by the longest prefix.
    pub(super) fn next_hop(&self, now: Instant, to: IpAddr) -> Option<IpAddr> {
        let direct = self.own.iter().map(|own| (own.addr, own.prefix, to));
        let routed = (self.routes.iter().flatten())
            .map(|it| (it.network.into(), it.prefix, it.gateway.map_or(to, IpAddr::V4)));
        let router = self.router(now);
        let defaults = router.into_iter().chain(self.gateways.clone()).map(|it| (it, 0, it));
        // Of equal prefixes the last one wins.
        let all = defaults.chain(routed).chain(direct);
        let matching = all.filter(|(network, prefix, _)| contains(*network, *prefix, to));
        matching.max_by_key(|(_, prefix, _)| *prefix).map(|(.., hop)| hop)
    }

    /// The advertised router in use. It stays until it ends or fails (RFC 4861, 6.3.6).
    pub(super) fn router(&self, now: Instant) -> Option<IpAddr> {
        self.routers.iter().find(|(_, end)| now < *end).map(|(addr, _)| (*addr).into())
    }

    /// The time from which there is no advertised router.
    pub(super) fn routers_end(&self) -> Instant {
        self.routers.iter().map(|(_, end)| *end).max().unwrap_or_default()
    }

    /// Makes the router in use the last choice.
    pub(super) fn try_next_router(&mut self, now: Instant) {
        self.routers.retain(|(_, end)| now < *end);
        let count = self.routers.len().min(1);
        self.routers.rotate_left(count);
    }

    /// Records a router's advertisement. In a full list, it replaces the last choice.
    pub(super) fn on_router(&mut self, now: Instant, router: Ipv6Addr, end: Instant) {
        self.routers.retain(|(_, end)| now < *end);
        if let Some(known) = self.routers.iter_mut().find(|(known, _)| *known == router) {
            known.1 = end;
        } else if now < end {
            self.routers.truncate(self.routers.capacity() - 1);
            self.routers.extend([(router, end)]);
        }
    }
}

fn contains(network: IpAddr, prefix: u8, addr: IpAddr) -> bool {
    IpCidr::new(network.into(), prefix).contains_addr(&addr.into())
}

/// The link-local address of an Ethernet address (RFC 4291, appendix A).
pub(super) fn link_local(Mac([a, b, c, d, e, f]): Mac) -> Ipv6Addr {
    let id = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(id))
}

#[cfg(test)]
mod tests {
    use super::Routes;
    use core::net::Ipv6Addr;
    use outrider_hal::Instant;

    #[test]
    fn router_stays_until_it_fails_or_withdraws() {
        let (mut routes, now, end) = (Routes::default(), Instant(1), Instant(9));
        let [first, second] = [1, 2].map(Ipv6Addr::from_bits);
        routes.on_router(now, first, end);
        routes.on_router(now, second, end);
        assert_eq!(routes.router(now), Some(first.into()));
        routes.try_next_router(now);
        assert_eq!(routes.router(now), Some(second.into()));
        routes.on_router(now, second, now);
        assert_eq!((routes.router(now), routes.router(end)), (Some(first.into()), None));
    }
}
