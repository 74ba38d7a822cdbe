//! What runs beside the server in each turn: its reservation, its DHCP lease, the state of its
//! link, its metrics, and the check before its writes. None of them waits.

use super::restores::Restores;
use crate::event_loop::MachinePump;
use crate::machine::exit::refuse;
use crate::machine::log::{info, warning};
use outrider_core::format::super_block::Super;
use outrider_core::reservation::Registration;
use outrider_core::server::Server;
use outrider_hal::Instant;
use outrider_unikernel::disk::{Keeper, KeeperEvent};
use outrider_unikernel::metrics::{Page, health};
use outrider_unikernel::net::{Exporter, LeaseEvent, NetNotice, Pages};

type Pump = MachinePump<Server<'static>>;

/// The services of a server.
pub(super) struct Services {
    volume: Super,
    keeper: Option<Keeper>,
    /// The registration that the server saw last.
    seen: Option<Registration>,
    restores: Restores,
    exporter: Option<Exporter>,
    has_carrier: bool,
    has_address: bool,
    failure: Option<&'static str>,
}

impl Services {
    pub(super) fn new(
        volume: Super,
        keeper: Option<Keeper>,
        restores: Restores,
        exporter: Option<Exporter>,
    ) -> Services {
        Services {
            volume,
            keeper,
            seen: None,
            restores,
            exporter,
            has_carrier: true,
            has_address: true,
            failure: None,
        }
    }

    /// The reason why a service has stopped the server.
    pub(super) fn failure(&self) -> Option<&'static str> {
        self.failure
    }

    /// Runs them all. Returns when they, or the server, need the next turn.
    pub(super) fn step(&mut self, pump: &mut Pump, now: Instant) -> Option<Instant> {
        let link = self.step_link(pump).then_some(now);
        let keeper = self.step_keeper(pump, now);
        // The keeper may have opened the write barrier.
        let restores = self.restores.step(pump, now).then_some(now);
        [link, keeper, restores, self.step_exporter(pump, now)].into_iter().flatten().min()
    }

    /// Returns whether it has told the server something.
    fn step_link(&mut self, pump: &mut Pump) -> bool {
        let before = (self.has_carrier, self.has_address, self.failure);
        let network = pump.network_mut();
        self.has_carrier = self.restores.has_carrier();
        while let Some(notice) = network.ip().poll_notice() {
            match notice {
                NetNotice::Mtu(_) => info!("net: {notice}"),
                NetNotice::Conflict(..) => warning!("net: {notice}"),
            }
        }
        if network.device_mut().is_broken() {
            self.failure = Some("the network card has violated the virtio protocol");
        }
        if let Some(event) = network.ip().poll_lease() {
            self.has_address = matches!(event, LeaseEvent::Bound(_));
            match event {
                LeaseEvent::Bound(lease) => info!("net: DHCP has leased {lease}"),
                LeaseEvent::Lost => warning!("net: the DHCP lease has ended; asking for a new one"),
                LeaseEvent::Moved(lease) => {
                    warning!("net: DHCP has leased another address: {lease}");
                    self.failure = Some("DHCP has changed the address; reserve one, or give ip=");
                }
                LeaseEvent::Invalid => {
                    self.failure = Some("DHCP has leased an address that no host can have");
                }
            }
        }
        if before == (self.has_carrier, self.has_address, self.failure) {
            return false;
        }
        pump.node_mut().set_link(self.has_carrier && self.has_address);
        if self.failure.is_some() {
            pump.node_mut().stop();
        }
        true
    }

    fn step_keeper(&mut self, pump: &mut Pump, now: Instant) -> Option<Instant> {
        let keeper = self.keeper.as_mut()?;
        if keeper.has_aborted_request(pump.device_mut()) {
            refuse!("the disk has not answered a request for a minute, as after a preempt");
        }
        let event = keeper.step(now, pump.device_mut());
        if let Some(KeeperEvent::Preempted(preempt, result)) = event {
            pump.node_mut().preempted(preempt, result == Ok(true));
        }
        match event {
            // The server logs a proof.
            None | Some(KeeperEvent::Preempted(_, Ok(true))) => {}
            // An earlier leader may have had that server preempted.
            Some(KeeperEvent::Preempted(preempt, Ok(false))) if preempt.client.0 == 0 => {}
            Some(event @ KeeperEvent::Registered(_)) => info!("disk: {event}"),
            Some(event) => warning!("disk: {event}"),
        }
        let registration = pump.device_mut().registration();
        let is_new = core::mem::replace(&mut self.seen, registration) != registration;
        if is_new && registration.is_none() {
            info!("disk: writes wait until this host has registered");
        }
        let server = pump.node_mut();
        let (mode, passage) = (server.reservation_mode(), server.passage(now, registration));
        if let Some(preempt) = server.poll_preempt(now) {
            keeper.request(preempt);
        }
        if pump.device_mut().update_barrier(mode, passage) || is_new || event.is_some() {
            return Some(now);
        }
        keeper.poll_interval(pump.device_mut()).map(|interval| now.plus(interval))
    }

    fn step_exporter(&mut self, pump: &mut Pump, now: Instant) -> Option<Instant> {
        let exporter = self.exporter.as_mut()?;
        if exporter.step(pump.network_mut()) {
            let (metrics, health) =
                (Page::new(now, &self.volume, pump.node()), health(pump.node()));
            exporter.respond(pump.network_mut(), &Pages { metrics: &metrics, health });
        }
        exporter.poll_timeout()
    }
}
