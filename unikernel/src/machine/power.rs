//! The ACPI power button and power-off, through the fixed registers of QEMU's machine types.
//!
//! | machine | registers |
//! |---|---|
//! | q35, pc | PM1 status, enable and control, at ports given by a PCI function |
//! | microvm | the event and sleep registers of its generic event device |

use super::cpu::{inl, inw, outl, outw};
use super::paging::map_device;
use core::ptr::{read_volatile, write_volatile};
use core::sync::atomic::{AtomicU16, Ordering};

/// The PCI functions whose register 0x40 holds the PM base port: address and vendor/device id.
const FUNCTIONS: [(u32, u32); 2] = [(31 << 11, 0x2918_8086), (1 << 11 | 3 << 8, 0x7113_8086)];
const PORTS_REGISTER: u32 = 0x40;
const PORTS_MASK: u32 = 0xff80;
/// The power button bit in PM1 status and enable.
const BUTTON: u16 = 1 << 8;
/// SLP_EN in PM1 control. Sleep type 0 is power-off.
const SLEEP: u16 = 1 << 13;

/// The event device of a microvm.
const EVENTS: u64 = 0xfea0_0000;
/// The power button bit in the event register.
const BUTTON_EVENT: u32 = 1 << 1;
const SLEEP_CONTROL: u64 = EVENTS + 0x200;
/// Enters sleep state S5, which is power-off.
const OFF: u8 = 1 << 5 | 5 << 2;

/// The PM base port, or 0 if there is none.
static PORTS: AtomicU16 = AtomicU16::new(0);
/// The value of [`PORTS`] on a microvm with an event device.
const MICROVM: u16 = 1;

/// Finds the registers and enables the power button.
pub(crate) fn init(has_pci: bool) {
    if !has_pci {
        // An absent device reads as all ones.
        if map_device(EVENTS, 4096).is_ok() && events() != u32::MAX {
            PORTS.store(MICROVM, Ordering::Relaxed);
        }
        return;
    }
    for (place, name) in FUNCTIONS {
        let read = |register| {
            outl(0xcf8, 1 << 31 | place | register);
            inl(0xcfc)
        };
        if read(0) == name {
            let ports = (read(PORTS_REGISTER) & PORTS_MASK) as u16;
            if ports != 0 {
                outw(ports + 2, BUTTON);
            }
            PORTS.store(ports, Ordering::Relaxed);
        }
    }
}

/// The microvm's events since the last read.
fn events() -> u32 {
    // SAFETY: the register is mapped by `init`, and reading it only clears the events.
    unsafe { read_volatile(EVENTS as *const u32) }
}

/// Whether the button was pressed since the last call.
pub(crate) fn is_pressed() -> bool {
    match PORTS.load(Ordering::Relaxed) {
        0 => false,
        MICROVM => events() & BUTTON_EVENT != 0,
        ports => {
            let pressed = inw(ports) & BUTTON != 0;
            if pressed {
                // Writing the bit clears it.
                outw(ports, BUTTON);
            }
            pressed
        }
    }
}

/// Powers the machine off, if it supports that.
pub(crate) fn off() {
    match PORTS.load(Ordering::Relaxed) {
        0 => {}
        // SAFETY: the register is mapped by `init`, and the write stops the machine.
        MICROVM => unsafe { write_volatile(SLEEP_CONTROL as *mut u8, OFF) },
        ports => outw(ports + 4, SLEEP),
    }
}
