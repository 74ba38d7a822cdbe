//! The search of the PCI buses, and what virtio-drivers lacks: MSI-X, and notification with one
//! access. Each access to a register leaves the guest.

use super::Dma;
use crate::machine::cpu::{inl, outl};
use crate::machine::interrupts::MSI_ENTRY;
use crate::machine::paging::map_registers;
use core::ptr::NonNull;
use virtio_drivers::transport::DeviceType;
use virtio_drivers::transport::pci::bus::{Command, ConfigurationAccess, DeviceFunction, PciRoot};
use virtio_drivers::transport::pci::{
    PciTransport, VIRTIO_PCI_CAP_COMMON_CFG, VIRTIO_PCI_CAP_NOTIFY_CFG, VirtioPciError,
    virtio_device_type,
};

/// Class and subclass of a host bridge and of a PCI-to-PCI bridge, and the latter's bus numbers.
const HOST_BRIDGE: (u8, u8) = (6, 0);
const BRIDGE: (u8, u8) = (6, 4);
const BRIDGE_BUSES: u8 = 0x18;

const CAPABILITY_VENDOR: u8 = 0x09;
const CAPABILITY_MSIX: u8 = 0x11;
/// Bits in the first word of that capability.
const MSIX_ENABLE: u32 = 1 << 31;
const MSIX_MASK_ALL: u32 = 1 << 30;

/// Offsets in the common configuration (virtio 1.2, 4.1.4.3).
const CONFIG_VECTOR: usize = 0x10;
const QUEUE_SELECT: usize = 0x16;
const QUEUE_VECTOR: usize = 0x1a;
const QUEUE_NOTIFY_OFFSET: usize = 0x1e;
const COMMON_BYTES: u64 = 0x20;

fn has_device(bus: u8, device: u8) -> bool {
    Ports.read_word(DeviceFunction { bus, device, function: 0 }, 0) != u32::MAX
}

/// Whether the machine has a PCI bus.
pub(super) fn is_present() -> bool {
    has_device(0, 0)
}

/// Calls `found` with each virtio device, in ascending order of the firmware's bus numbers.
pub(super) fn scan(found: &mut dyn FnMut(DeviceFunction, DeviceType)) {
    let (mut root, mut last) = (PciRoot::new(Ports), 0);
    for bus in 0..=u8::MAX {
        if bus > last || !(0..32).any(|device| has_device(bus, device)) {
            continue;
        }
        for (function, info) in root.enumerate_bus(bus) {
            // The firmware may have left it interrupting, which would hold a shared pin high.
            let mut command = root.get_status_command(function).1 | Command::INTERRUPT_DISABLE;
            match (info.class, info.subclass) {
                BRIDGE => {
                    last = last.max(Ports.read_word(function, BRIDGE_BUSES).to_le_bytes()[2]);
                    command |= Command::MEMORY_SPACE | Command::BUS_MASTER;
                }
                // Only ACPI has the bus number of an expander bridge.
                HOST_BRIDGE if function.device > 0 => last = u8::MAX,
                _ => {}
            }
            if let Some(kind) = virtio_device_type(&info) {
                // The firmware's queues are in memory that the image reuses.
                command -= Command::BUS_MASTER;
                found(function, kind);
            }
            root.set_command(function, command);
        }
    }
}

/// Enables a virtio device, without interrupts.
pub(super) fn open(function: DeviceFunction) -> Result<(PciTransport, Registers), &'static str> {
    const UNMAPPED: &str = "the firmware has given its registers no usable address";
    let mut root = PciRoot::new(Ports);
    let transport =
        PciTransport::new::<Dma, _>(&mut root, function).map_err(|error| match error {
            VirtioPciError::MissingCommonConfig => {
                "it has only the legacy interface; give it disable-modern=off"
            }
            _ => UNMAPPED,
        })?;
    set_command(function, Command::INTERRUPT_DISABLE);
    Ok((transport, Registers::find(function).ok_or(UNMAPPED)?))
}

fn set_command(function: DeviceFunction, more: Command) {
    PciRoot::new(Ports).set_command(function, Command::MEMORY_SPACE | Command::BUS_MASTER | more);
}

/// The registers that the drivers use beside those of the transport.
pub(super) struct Registers {
    function: DeviceFunction,
    common: NonNull<u8>,
    /// The physical address of the notification area, and the factor of a queue's offset.
    notify_area: (u64, u32),
    notify: [Option<NonNull<u16>>; 3],
    /// The offset of the MSI-X capability, and the table. `None` if the device uses its pin.
    msix: Option<(u8, NonNull<u32>)>,
}

impl Registers {
    fn find(function: DeviceFunction) -> Option<Registers> {
        let word = |capability: u8, at: u8| Ports.read_word(function, capability.wrapping_add(at));
        let address = |bar: u32, offset: u32| {
            let bar = PciRoot::new(Ports).bar_info(function, bar as u8).ok()??;
            let (start, _) = bar.memory_address_size().filter(|(start, _)| *start != 0)?;
            start.checked_add(offset.into())
        };
        let root = PciRoot::new(Ports);
        let structure = |kind: u8| {
            let mut vendor = root.capabilities(function).filter(|it| it.id == CAPABILITY_VENDOR);
            let at = vendor.find(|it| it.private_header >> 8 == u16::from(kind))?.offset;
            Some((address(word(at, 4), word(at, 8))?, word(at, 16)))
        };
        let msix = root.capabilities(function).find(|it| it.id == CAPABILITY_MSIX).and_then(|it| {
            let table = address(word(it.offset, 4) & 7, word(it.offset, 4) & !7)?;
            Some((it.offset, map_registers(table, size_of_val(&MSI_ENTRY) as u64).ok()?.cast()))
        });
        let common = map_registers(structure(VIRTIO_PCI_CAP_COMMON_CFG)?.0, COMMON_BYTES).ok()?;
        let notify_area = structure(VIRTIO_PCI_CAP_NOTIFY_CFG)?;
        Some(Registers { function, common, notify_area, notify: [None; 3], msix })
    }

    fn read(&self, offset: usize) -> u16 {
        // SAFETY: the offset is that of a mapped register, and reading it has no effect.
        unsafe { self.common.add(offset).cast().read_volatile() }
    }

    fn write(&mut self, offset: usize, value: u16) {
        // SAFETY: the register is mapped. The transport selects its queue before each access.
        unsafe { self.common.add(offset).cast().write_volatile(value) }
    }

    pub(super) fn has_msix(&self) -> bool {
        self.msix.is_some()
    }

    /// Lets a device that has been reset interrupt, with the first entry of its table if possible.
    pub(super) fn enable_interrupts(&mut self) {
        if let Some((_, table)) = self.msix {
            for (index, word) in MSI_ENTRY.into_iter().enumerate() {
                // SAFETY: the entry is mapped, and its address is that of the local APIC.
                unsafe { table.add(index).write_volatile(word) };
            }
        }
        self.set_msix_control(MSIX_ENABLE);
        self.assign_vector(CONFIG_VECTOR);
    }

    fn set_msix_control(&mut self, bits: u32) {
        if let Some((at, _)) = self.msix {
            let word = Ports.read_word(self.function, at) & !(MSIX_ENABLE | MSIX_MASK_ALL);
            Ports.write_word(self.function, at, word | bits);
        }
    }

    /// Falls back to the pin if the device does not keep the vector (virtio 1.2, 4.1.5.1.2).
    fn assign_vector(&mut self, register: usize) {
        if self.has_msix() {
            self.write(register, 0);
            if self.read(register) == 0 {
                return;
            }
        }
        self.set_msix_control(0);
        self.msix = None;
        set_command(self.function, Command::empty());
    }

    /// Gives a queue its vector, and finds its notification register.
    pub(super) fn prepare_queue(&mut self, index: u16) {
        self.write(QUEUE_SELECT, index);
        self.assign_vector(QUEUE_VECTOR);
        let (area, factor) = self.notify_area;
        let addr = area + u64::from(self.read(QUEUE_NOTIFY_OFFSET)) * u64::from(factor);
        self.notify[usize::from(index)] = map_registers(addr, 2).ok().map(NonNull::cast);
    }

    /// Notifies the device. Returns false if the register could not be mapped.
    pub(super) fn notify(&self, index: u16) -> bool {
        let Some(register) = self.notify[usize::from(index)] else { return false };
        // SAFETY: it is mapped, and the write only makes the device look at the queue.
        unsafe { register.write_volatile(index) };
        true
    }
}

/// PCI configuration through the ports 0xcf8 and 0xcfc.
struct Ports;

impl Ports {
    fn select(function: DeviceFunction, register: u8) {
        let DeviceFunction { bus, device, function } = function;
        let place = u32::from(bus) << 16 | u32::from(device) << 11 | u32::from(function) << 8;
        outl(0xcf8, 1 << 31 | place | u32::from(register & !3));
    }
}

impl ConfigurationAccess for Ports {
    fn read_word(&self, function: DeviceFunction, register: u8) -> u32 {
        Ports::select(function, register);
        inl(0xcfc)
    }

    fn write_word(&mut self, function: DeviceFunction, register: u8, data: u32) {
        Ports::select(function, register);
        outl(0xcfc, data);
    }

    unsafe fn unsafe_clone(&self) -> Ports {
        Ports
    }
}
