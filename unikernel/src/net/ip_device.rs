//! The link as smoltcp sees it: a device that carries IP packets.

use super::link::{Frame, Link};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant;

/// A device for one call into smoltcp.
pub(super) struct IpDevice<'a, 'm, D> {
    pub(super) link: &'a mut Link<'m, D>,
    /// The packet that it receives.
    pub(super) incoming: Option<&'a [u8]>,
    /// Room for a packet that it sends.
    pub(super) outgoing: &'a mut Frame,
    pub(super) mtu: u16,
}

impl<D: Device> Device for IpDevice<'_, '_, D> {
    type RxToken<'t>
        = Packet<'t>
    where
        Self: 't;
    type TxToken<'t>
        = &'t mut Self
    where
        Self: 't;

    fn receive(&mut self, _: Instant) -> Option<(Packet<'_>, &mut Self)> {
        Some((Packet(self.incoming.take()?), self))
    }

    fn transmit(&mut self, _: Instant) -> Option<&mut Self> {
        self.link.can_send().then_some(self)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = self.link.device.capabilities();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = self.mtu.into();
        capabilities
    }
}

/// A received packet.
pub(super) struct Packet<'a>(&'a [u8]);

impl RxToken for Packet<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, consumer: F) -> R {
        consumer(self.0)
    }
}

impl<D: Device> TxToken for &mut IpDevice<'_, '_, D> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, fill: F) -> R {
        let packet = &mut self.outgoing[..len];
        let result = fill(packet);
        self.link.send_packet(packet);
        result
    }
}
