//! Polled 16550 UARTs: COM1 is the console, and COM2 carries the trace stream.
//!
//! * While the server runs, console text only goes into a ring. The event loop sends what the port
//!   takes without waiting, so a terminal that does not read stalls nothing.
//! * At boot and at the exit, text waits for the port, until the port has stalled once.

use super::cpu::{inb, outb};
use core::fmt;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use outrider_unikernel::console_ring::ConsoleRing;
use spin::Mutex;

const LINE_STATUS: u16 = 5;
const SCRATCH: u16 = 7;
const TRANSMITTER_EMPTY: u8 = 1 << 5;
const RECEIVED: u8 = 1;
/// Polls of the console before it counts as stalled.
const SPINS: u32 = 1_000_000;
/// Bytes that one turn of the event loop sends at most.
const BYTES_PER_TURN: usize = 128;

/// About 300 lines.
static RING: Mutex<ConsoleRing<{ 16 << 10 }>> = Mutex::new(ConsoleRing::EMPTY);
static WAITS: AtomicBool = AtomicBool::new(true);

/// A UART, by its first I/O port.
pub(crate) struct Uart(u16);

/// COM1.
pub(crate) const CONSOLE: Uart = Uart(0x3f8);
/// COM2.
pub(crate) const TRACE: Uart = Uart(0x2f8);

impl Uart {
    /// Programs the port: 115200 8N1, FIFOs on, no interrupts.
    pub(crate) fn init(&self) {
        for (offset, value) in [(1, 0), (3, 0x80), (0, 1), (1, 0), (3, 3), (2, 7), (4, 3)] {
            outb(self.0 + offset, value);
        }
    }

    /// Whether the port exists: its scratch register keeps a value.
    pub(crate) fn is_present(&self) -> bool {
        outb(self.0 + SCRATCH, 0x5a);
        inb(self.0 + SCRATCH) == 0x5a
    }

    /// Sends a byte, unless the transmitter is busy.
    pub(crate) fn try_write(&self, byte: u8) -> bool {
        let is_ready = inb(self.0 + LINE_STATUS) & TRANSMITTER_EMPTY != 0;
        if is_ready {
            outb(self.0, byte);
        }
        is_ready
    }

    /// The next received byte, if there is one.
    pub(crate) fn read(&self) -> Option<u8> {
        (inb(self.0 + LINE_STATUS) & RECEIVED != 0).then(|| inb(self.0))
    }
}

fn put(byte: u8) {
    // Only a fault inside this module finds the lock held.
    RING.try_lock().iter_mut().for_each(|ring| ring.push(byte));
    if WAITS.load(Relaxed) {
        flush();
    }
}

/// Sends all text, and lets further text wait for the port, unless that stalls.
pub(crate) fn flush() {
    let Some(mut ring) = RING.try_lock() else { return };
    while ring.send(|byte| (0..SPINS).any(|_| CONSOLE.try_write(byte))) {}
    WAITS.store(ring.is_empty(), Relaxed);
}

/// Leaves further text to [`drain`].
pub(crate) fn stop_waiting() {
    WAITS.store(false, Relaxed);
}

/// Sends some text without waiting. Returns `true` if more can be sent at once.
pub(crate) fn drain() -> bool {
    let mut ring = RING.lock();
    (0..BYTES_PER_TURN).all(|_| ring.send(|byte| CONSOLE.try_write(byte)))
}

/// Whether text waits for the port.
pub(crate) fn has_backlog() -> bool {
    !RING.lock().is_empty()
}

/// The number of lines that were dropped, once the port has caught up.
pub(crate) fn poll_dropped() -> Option<u32> {
    RING.lock().poll_dropped()
}

/// The console as a text sink. Lines end with CR LF.
pub(crate) struct Text;

impl fmt::Write for Text {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            if byte == b'\n' {
                put(b'\r');
            }
            put(byte);
        }
        super::screen::write(text);
        Ok(())
    }
}

/// Prints a line on the console.
macro_rules! say {
    ($($arg:tt)*) => {{
        use core::fmt::Write as _;
        // `Text` never returns an error.
        let _ = writeln!($crate::machine::serial::Text, $($arg)*);
    }};
}
pub(crate) use say;
