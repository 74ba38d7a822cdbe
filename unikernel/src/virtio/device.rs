//! What all virtio drivers do with their device: negotiation, queues, notifications and interrupts.

use super::pci::{self, Registers};
use super::{Dma, NO_MEMORY, Transport};
use crate::machine::paging::map_device;
use core::fmt;
use core::ptr::NonNull;
use outrider_core::arena::Arena;
use outrider_unikernel::firmware::PAGE_BYTES;
use outrider_unikernel::ring::{Ring, RingError};
use virtio_drivers::transport::mmio::MmioTransport;
use virtio_drivers::transport::pci::bus::DeviceFunction;
use virtio_drivers::transport::{DeviceStatus, InterruptStatus, Transport as _};

/// Feature bit of devices that follow version 1 of the specification.
pub(super) const VERSION_1: u64 = 1 << 32;
/// The device may be behind an IOMMU. The image enables none, so addresses are not translated.
const ACCESS_PLATFORM: u64 = 1 << 33;

/// The transports of a microvm. QEMU gives its first device the last address.
pub(super) const MMIO_PLACES: u8 = 24;
const MMIO_BASE: u64 = 0xfeb0_0000;
const MMIO_BYTES: u64 = 512;

/// The address of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Pci(DeviceFunction),
    /// The number of a microvm's device.
    Mmio(u8),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Pci(function) => function.fmt(f),
            Place::Mmio(number) => write!(f, "mmio{number}"),
        }
    }
}

/// An open device. It is reset when it is dropped. An error is the reason why it cannot be used.
pub(crate) struct Device {
    pub(crate) transport: Transport,
    pci: Option<Registers>,
}

impl Device {
    /// Opens a device that is not open.
    pub(crate) fn open(place: Place) -> Result<Device, &'static str> {
        let number = match place {
            Place::Pci(function) => {
                let (transport, registers) = pci::open(function)?;
                return Ok(Device { transport: transport.into(), pci: Some(registers) });
            }
            Place::Mmio(number) => number,
        };
        let addr = MMIO_BASE + u64::from(MMIO_PLACES - 1 - number) * MMIO_BYTES;
        map_device(addr, MMIO_BYTES).map_err(|_| NO_MEMORY)?;
        let header = NonNull::new(addr as *mut _).expect("the base is not 0");
        // SAFETY: the registers stay mapped, and have no other user. Without a device, the header
        // has the device id 0 or no magic number.
        let transport = unsafe { MmioTransport::new(header, MMIO_BYTES as usize) };
        Ok(Device { transport: transport.map_err(|_| "it is absent")?.into(), pci: None })
    }

    /// Resets the device, and returns the features that it offers.
    pub(super) fn reset(&mut self) -> u64 {
        self.transport.set_status(DeviceStatus::empty());
        self.transport.set_status(DeviceStatus::ACKNOWLEDGE | DeviceStatus::DRIVER);
        self.transport.read_device_features()
    }

    /// Resets the device, and accepts those of its features that are in `wanted`.
    pub(super) fn negotiate(&mut self, wanted: u64) -> Result<u64, &'static str> {
        let features = self.reset() & (wanted | VERSION_1 | ACCESS_PLATFORM);
        let transport = &mut self.transport;
        transport.write_driver_features(features);
        transport.set_status(transport.get_status() | DeviceStatus::FEATURES_OK);
        // Legacy devices do not know this bit, and accept any subset.
        if features & VERSION_1 != 0 && !transport.get_status().contains(DeviceStatus::FEATURES_OK)
        {
            return Err("it rejects the driver's features");
        }
        transport.set_guest_page_size(PAGE_BYTES as u32);
        self.pci.iter_mut().for_each(Registers::enable_interrupts);
        Ok(features)
    }

    /// Sets up one of the first three queues, with up to `most` descriptors.
    pub(super) fn ring(
        &mut self,
        index: u16,
        most: usize,
        arena: &mut Arena<'static>,
    ) -> Result<Ring<Dma>, &'static str> {
        self.pci.iter_mut().for_each(|pci| pci.prepare_queue(index));
        Ring::new(&mut self.transport, index, most, arena).map_err(|error| match error {
            RingError::Queue => "a queue is missing, or has fewer than 4 descriptors",
            RingError::Memory => NO_MEMORY,
        })
    }

    /// Notifies the device of the chains added to one of its rings since the last call.
    pub(super) fn kick(&mut self, ring: &mut Ring<Dma>) {
        if let Some(index) = ring.poll_notification()
            && !self.pci.as_ref().is_some_and(|pci| pci.notify(index))
        {
            self.transport.notify(index);
        }
    }

    /// Whether it interrupts with messages instead of a pin.
    pub(super) fn has_msix(&self) -> bool {
        self.pci.as_ref().is_some_and(Registers::has_msix)
    }

    /// Acknowledges the interrupt of its pin. Returns `true` if one was pending.
    pub(super) fn acknowledge(&mut self) -> bool {
        !self.has_msix() && self.transport.ack_interrupt() != InterruptStatus::empty()
    }
}
