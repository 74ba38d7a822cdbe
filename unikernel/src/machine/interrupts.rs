//! The interrupt controllers. Interrupts serve only to end a HLT.
//!
//! * All devices and the timer share one vector, whose handler only sends EOI to the local APIC. So
//!   the routing of devices to pins need not be known.
//! * Pins are edge-triggered, so an unacknowledged device cannot cause an interrupt storm. In
//!   return the event loop must see every device's interrupt status at zero before it halts.
//!   Otherwise a shared pin stays high and no further edge arrives.
//! * A device with MSI-X uses no pin, and needs no acknowledgement.

use super::cpu::outb;
use super::paging::map_device;
use core::ptr::{read_volatile, write_volatile};

/// The vector of the timer and of all devices.
const INTERRUPT_VECTOR: u8 = 0x30;
/// The local APIC's vector for spurious interrupts.
pub(crate) const SPURIOUS_VECTOR: u8 = 0xff;

const APIC: u64 = 0xfee0_0000;
/// An unmasked entry of an MSI-X table with that vector: the address, the data and the flags.
pub(crate) const MSI_ENTRY: [u32; 4] = [APIC as u32, 0, INTERRUPT_VECTOR as u32, 0];
/// The end-of-interrupt register.
pub(crate) const APIC_EOI: u32 = 0xfee0_00b0;
const APIC_SPURIOUS: u64 = 0xf0;
const APIC_TIMER: u64 = 0x320;
const APIC_TIMER_COUNT: u64 = 0x380;
const APIC_TIMER_NOW: u64 = 0x390;
const APIC_TIMER_DIVIDE: u64 = 0x3e0;
const APIC_MASKED: u32 = 1 << 16;
const APIC_ENABLE: u32 = 1 << 8;
const DIVIDE_BY_16: u32 = 3;

/// I/O APIC addresses. Every machine has the first, and a microvm with ACPI the second.
const IO_APICS: [u64; 2] = [0xfec0_0000, 0xfec1_0000];
const IO_APIC_VERSION: u32 = 1;
/// The PIT (pins 0 and 2) and the keyboard (pin 1) stay masked.
const FIRST_PIN: u32 = 3;

fn apic_read(register: u64) -> u32 {
    // SAFETY: the local APIC's registers are mapped by `init`; reading these has no effect.
    unsafe { read_volatile((APIC + register) as *const u32) }
}

fn apic_write(register: u64, value: u32) {
    // SAFETY: as above; the registers written here affect interrupts only.
    unsafe { write_volatile((APIC + register) as *mut u32, value) };
}

/// Sets the controllers up. `false` when their registers can't be mapped.
pub(crate) fn init() -> bool {
    // Mask the legacy 8259 PICs.
    outb(0x21, 0xff);
    outb(0xa1, 0xff);
    if map_device(APIC, 4096).is_err() {
        return false;
    }
    apic_write(APIC_SPURIOUS, APIC_ENABLE | u32::from(SPURIOUS_VECTOR));
    apic_write(APIC_TIMER_DIVIDE, DIVIDE_BY_16);
    apic_write(APIC_TIMER, u32::from(INTERRUPT_VECTOR));
    IO_APICS.into_iter().all(|base| {
        let mapped = map_device(base, 4096).is_ok();
        if mapped {
            route_pins(base);
        }
        mapped
    })
}

/// Routes each pin of the I/O APIC, if it exists, to this CPU, edge-triggered.
fn route_pins(base: u64) {
    let access = |register: u32, value: Option<u32>| {
        // SAFETY: the two registers of the I/O APIC (or of nothing) are mapped by `init`; they
        // affect interrupts only.
        unsafe {
            write_volatile(base as *mut u32, register);
            match value {
                Some(value) => write_volatile((base + 0x10) as *mut u32, value),
                None => return read_volatile((base + 0x10) as *const u32),
            }
        }
        0
    };
    let version = access(IO_APIC_VERSION, None);
    let last_pin = version >> 16 & 0xff;
    // An absent device reads as all zeros or all ones.
    if version == 0 || version == u32::MAX || last_pin > 239 {
        return;
    }
    for pin in 0..=last_pin {
        let masked = if pin < FIRST_PIN { APIC_MASKED } else { 0 };
        access(0x11 + 2 * pin, Some(0));
        access(0x10 + 2 * pin, Some(u32::from(INTERRUPT_VECTOR) | masked));
    }
}

/// Starts the timer: an interrupt after this many of its ticks.
pub(crate) fn arm_timer(ticks: u32) {
    apic_write(APIC_TIMER_COUNT, ticks.max(1));
}

/// Ticks left until the timer's interrupt.
pub(crate) fn timer_ticks() -> u32 {
    apic_read(APIC_TIMER_NOW)
}
