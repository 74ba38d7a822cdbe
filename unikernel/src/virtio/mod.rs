//! The virtio devices of the machine, over MMIO (microvm) or PCI (q35).
//!
//! * Devices are probed once at startup. One that is dropped is reset, and no longer interrupts.
//! * Memory is identity-mapped, so a virtual address is also the DMA address.
//! * The driver does not access a buffer while the device owns it.

mod device;
mod net;
mod pci;
mod requests;

pub(crate) use device::{Device, Place};
pub(crate) use net::{NetworkCard, QueueSizes};
pub(crate) use requests::{Disk, open as open_disk};

use crate::machine::exit::refuse;
use crate::machine::log::warning;
use crate::machine::paging::{map_registers, ring_pages};
use crate::machine::trace::event;
use core::ptr::NonNull;
use heapless::Vec;
use virtio_drivers::transport::{DeviceType, SomeTransport, Transport as _};
use virtio_drivers::{BufferDirection, Hal, PhysAddr};

/// The transport of a device.
pub(crate) type Transport = SomeTransport<'static>;

/// The reason why a device cannot be set up in a full arena.
const NO_MEMORY: &str = "not enough memory; give the machine 32 MiB";

/// The DMA interface for virtio-drivers.
pub(crate) struct Dma;

// SAFETY: the pool returns zeroed pages and hands each out once. All memory is identity-mapped.
unsafe impl Hal for Dma {
    fn dma_alloc(pages: usize, _: BufferDirection) -> (PhysAddr, NonNull<u8>) {
        match ring_pages(pages) {
            Ok(addr) => (addr, NonNull::new(addr as *mut u8).expect("page 0 is not in the pool")),
            Err(_) => (0, NonNull::dangling()),
        }
    }

    unsafe fn dma_dealloc(_: PhysAddr, _: NonNull<u8>, _: usize) -> i32 {
        // The pool has room for the rings of all disks.
        0
    }

    unsafe fn mmio_phys_to_virt(addr: PhysAddr, size: usize) -> NonNull<u8> {
        map_registers(addr, size as u64).unwrap_or_else(|_| {
            refuse!("the registers at {addr:#x} can't be mapped; remove the unused virtio devices")
        })
    }

    unsafe fn share(buffer: NonNull<[u8]>, _: BufferDirection) -> PhysAddr {
        buffer.addr().get() as PhysAddr
    }

    unsafe fn unshare(_: PhysAddr, _: NonNull<[u8]>, _: BufferDirection) {}
}

/// The most devices of one type. Each disk that is examined takes memory for good.
const DEVICES_MAX: usize = 8;

/// The devices that a node can use, in the order of their addresses.
#[derive(Default)]
pub(crate) struct Devices {
    /// Disks and SCSI controllers. One of them holds the volume.
    pub(crate) disks: Vec<Place, DEVICES_MAX>,
    /// Network cards.
    pub(crate) cards: Vec<Place, DEVICES_MAX>,
    /// The first entropy device.
    pub(crate) entropy: Option<Place>,
    /// Whether there is a PCI bus.
    pub(crate) has_pci: bool,
}

impl Devices {
    /// Probes the PCI buses or, without PCI, the MMIO addresses of a microvm.
    pub(crate) fn find() -> Devices {
        let mut devices = Devices { has_pci: pci::is_present(), ..Devices::default() };
        if devices.has_pci {
            pci::scan(&mut |function, kind| devices.add(Place::Pci(function), kind));
            return devices;
        }
        for place in (0..device::MMIO_PLACES).map(Place::Mmio) {
            if let Ok(device) = Device::open(place) {
                devices.add(place, device.transport.device_type());
            }
        }
        devices
    }

    fn add(&mut self, place: Place, kind: DeviceType) {
        event!(Disk, Debug, "virtio: found device: type={}", defmt::Debug2Format(&kind));
        let (list, what) = match kind {
            DeviceType::Block | DeviceType::ScsiHost => (&mut self.disks, "disk"),
            DeviceType::Network => (&mut self.cards, "net"),
            DeviceType::EntropySource => return self.entropy = self.entropy.or(Some(place)),
            _ => return,
        };
        if list.push(place).is_err() {
            warning!("{what}: skipping {place}: only the first {DEVICES_MAX} are examined");
        }
    }
}
