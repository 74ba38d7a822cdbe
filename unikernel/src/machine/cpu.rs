//! Wrappers for x86 instructions, and for memory that the processor uses.

use core::arch::asm;
use core::cell::UnsafeCell;

/// A static that only the boot code and the processor use.
pub(crate) struct Hardware<T>(pub(crate) UnsafeCell<T>);

// SAFETY: there is one CPU and no preemption. Each use states why it is exclusive.
unsafe impl<T> Sync for Hardware<T> {}

/// Reads a byte from an I/O port.
pub(crate) fn inb(port: u16) -> u8 {
    let value: u8;
    // SAFETY: reading a port has no effect on memory.
    unsafe { asm!("in al, dx", in("dx") port, out("al") value, options(nomem, nostack)) };
    value
}

/// Writes a byte to an I/O port. No port that is used here makes a device write to memory.
pub(crate) fn outb(port: u16, value: u8) {
    // SAFETY: see above.
    unsafe { asm!("out dx, al", in("dx") port, in("al") value, options(nomem, nostack)) };
}

/// Reads 16 bits from an I/O port.
pub(crate) fn inw(port: u16) -> u16 {
    let value: u16;
    // SAFETY: as for `inb`.
    unsafe { asm!("in ax, dx", in("dx") port, out("ax") value, options(nomem, nostack)) };
    value
}

/// Writes 16 bits to an I/O port.
pub(crate) fn outw(port: u16, value: u16) {
    // SAFETY: as for `outb`.
    unsafe { asm!("out dx, ax", in("dx") port, in("ax") value, options(nomem, nostack)) };
}

/// Reads 32 bits from an I/O port.
pub(crate) fn inl(port: u16) -> u32 {
    let value: u32;
    // SAFETY: as for `inb`.
    unsafe { asm!("in eax, dx", in("dx") port, out("eax") value, options(nomem, nostack)) };
    value
}

/// Writes 32 bits to an I/O port.
pub(crate) fn outl(port: u16, value: u32) {
    // SAFETY: as for `outb`.
    unsafe { asm!("out dx, eax", in("dx") port, in("eax") value, options(nomem, nostack)) };
}

/// The address of the last page fault (CR2).
pub(crate) fn fault_address() -> u64 {
    let value: u64;
    // SAFETY: reading CR2 has no effect.
    unsafe { asm!("mov {}, cr2", out(reg) value, options(nomem, nostack)) };
    value
}

/// Reads the TSC after all earlier instructions have completed.
pub(crate) fn tsc() -> u64 {
    let (low, high): (u32, u32);
    // SAFETY: every 64-bit CPU has RDTSC, and it is always allowed in ring 0.
    unsafe { asm!("lfence", "rdtsc", out("eax") low, out("edx") high, options(nomem, nostack)) };
    u64::from(high) << 32 | u64::from(low)
}

/// Halts with interrupts enabled until one arrives. An interrupt that is already pending ends the
/// halt at once, because `sti` takes effect after the next instruction.
pub(crate) fn wait_for_interrupt() {
    // SAFETY: the handlers run on their own stacks and touch no Rust memory.
    unsafe { asm!("sti", "hlt", "cli", options(nostack)) };
}

/// Halts permanently.
pub(crate) fn halt() -> ! {
    loop {
        // SAFETY: with interrupts off, nothing else runs.
        unsafe { asm!("cli", "hlt", options(nomem, nostack)) };
    }
}

/// Resets the machine by a triple fault.
pub(crate) fn triple_fault() -> ! {
    let none = [0u8; 10];
    // SAFETY: nothing is expected to work afterwards.
    unsafe {
        asm!("lidt [{}]", "int3", in(reg) &raw const none, options(nostack));
    }
    halt()
}
