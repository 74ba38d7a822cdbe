//! Exit paths of the image, and the panic handler.

use super::cpu::{inb, outb, outl, triple_fault};
use super::serial::{self, say};
use super::{clock, power, screen, trace};
use core::panic::PanicInfo;

/// I/O port of QEMU's isa-debug-exit device. QEMU exits with twice the value written, plus 1.
pub(crate) const PORT: u16 = 0xf4;
/// The value for success. QEMU's exit status is 33.
const SUCCESS: u32 = 0x10;
/// The value for failure. QEMU's exit status is 35.
pub(crate) const FAILURE: u32 = 0x11;

/// I/O port of QEMU's pvpanic device. The host decides what to do about a panic.
const PANIC_PORT: u16 = 0x505;
const PANICKED: u8 = 1;
/// Reads of that port before the reset, which give the host time to stop the machine.
const PANIC_READS: u32 = 10_000;
/// The time to read the cause of a failure on the screen, which the reset clears.
const READING_SECONDS: u64 = 5;

/// Ends QEMU with the status for success. Without its exit device, the machine is switched off.
pub(crate) fn success() -> ! {
    serial::flush();
    trace::flush_stream();
    outl(PORT, SUCCESS);
    power::off();
    super::cpu::halt()
}

/// Ends QEMU with the status for failure. Without the exit device, signals pvpanic and resets the
/// machine, so that a failed server does not look like a busy one.
pub(crate) fn failure() -> ! {
    serial::flush();
    trace::flush_stream();
    outl(PORT, FAILURE);
    outb(PANIC_PORT, PANICKED);
    // If the reset overtakes the panic event, QEMU sees only the reset and exits with status 0.
    for _ in 0..PANIC_READS {
        inb(PANIC_PORT);
    }
    if screen::memory().is_some() {
        clock::wait_seconds(READING_SECONDS);
    }
    triple_fault()
}

/// Prints a one-line error and exits with a failure.
macro_rules! refuse {
    ($($arg:tt)*) => {{
        $crate::machine::serial::say!("outrider: {}", format_args!($($arg)*));
        $crate::machine::exit::failure()
    }};
}
pub(crate) use refuse;

#[panic_handler]
fn panic(info: &PanicInfo<'_>) -> ! {
    // The dump comes first, so that the cause is the last thing on the console.
    trace::dump();
    say!("outrider: {info}");
    failure()
}
