//! How the image ends: never by returning.

use super::cpu::{inb, outb, outl, triple_fault};
use super::power;
use super::serial::say;
use core::panic::PanicInfo;

/// I/O port of QEMU's isa-debug-exit device. QEMU exits with twice the value written, plus 1.
pub(crate) const PORT: u16 = 0xf4;
/// Value that says: everything asked for is done. QEMU's status is 33.
const SUCCESS: u32 = 0x10;
/// Value that says: given up. QEMU's status is 35.
pub(crate) const FAILURE: u32 = 0x11;

/// I/O port of QEMU's pvpanic device: what to do when a guest has given up is for the host to say.
const PANIC_PORT: u16 = 0x505;
const PANICKED: u8 = 1;
/// Reads of that port before the reset, in which the host has stopped the machine if it means to.
const PANIC_READS: u32 = 10_000;

/// Ends QEMU with the status for success. Without its exit device, the machine is switched off.
pub(crate) fn success() -> ! {
    outl(PORT, SUCCESS);
    power::off();
    super::cpu::halt()
}

/// Ends QEMU with the status for failure. Without its exit device, the panic device is told, and
/// the machine is reset: a server that has given up must not look like one that is busy.
pub(crate) fn failure() -> ! {
    outl(PORT, FAILURE);
    outb(PANIC_PORT, PANICKED);
    // A reset that overtakes the panic is all that QEMU remembers, and ends it with status 0.
    for _ in 0..PANIC_READS {
        inb(PANIC_PORT);
    }
    triple_fault()
}

/// Says in one line why the image will not run, and ends.
macro_rules! refuse {
    ($($arg:tt)*) => {{
        $crate::machine::serial::say!("outrider: {}", format_args!($($arg)*));
        $crate::machine::exit::failure()
    }};
}
pub(crate) use refuse;

#[panic_handler]
fn panic(info: &PanicInfo<'_>) -> ! {
    say!("outrider: {info}");
    failure()
}
