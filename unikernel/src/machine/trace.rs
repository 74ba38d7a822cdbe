//! The `defmt` logger: a ring in memory, its dump on the console, and its stream on COM2.
//!
//! ```text
//!   drivers --- debug!, trace! ---+                    +--> COM2, with the option trace_stream
//!   core ------ drain() ----------+--> defmt --> ring -+
//!   console lines ----------------+                    +--> console, in hex, after a crash
//! ```
//!
//! # Invariants
//!
//! * Logging only writes to memory. Streaming sends a bounded number of bytes in each turn of the
//!   main loop, and never waits for the port.
//! * The dump and the stream begin with the image's build id, because frames can be decoded only
//!   with the image that wrote them.

use super::serial::{self, say};
use core::fmt;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use defmt::Encoder;
use heapless::Deque;
use outrider_core::trace::{Field, Filter, Level, Topic, TraceEvent, Tracer, Value};
use outrider_unikernel::trace_ring::{FRAME_BYTES_MAX, TraceRing};
use spin::Mutex;

/// About a thousand events. The dump is twice as long, and delays the restart after a crash.
const RING_BYTES: usize = 32 << 10;
/// Bytes that one turn of the main loop streams at most.
const STREAM_BYTES_PER_TURN: usize = 256;
/// Bytes of the ring in one line of a dump.
const DUMP_LINE_BYTES: usize = 64;

static RING: Mutex<TraceRing<RING_BYTES>> = Mutex::new(TraceRing::EMPTY);
static ENCODER: Mutex<Encoder> = Mutex::new(Encoder::new());
static FILTER: Mutex<Filter> = Mutex::new(Filter::new(Level::Debug));
/// The rest of the frame that is being streamed. `None` without a stream.
static STREAM: Mutex<Option<Deque<u8, FRAME_BYTES_MAX>>> = Mutex::new(None);
static MICROS: AtomicU64 = AtomicU64::new(0);

defmt::timestamp!("{=u64:us}", micros());

#[defmt::global_logger]
struct Logger;

// SAFETY: there is one CPU, interrupt handlers do not log, and an exception handler never
// returns. So frames do not nest.
unsafe impl defmt::Logger for Logger {
    fn acquire() {
        ENCODER.lock().start_frame(|bytes| RING.lock().write(bytes));
    }

    unsafe fn write(bytes: &[u8]) {
        ENCODER.lock().write(bytes, |bytes| RING.lock().write(bytes));
    }

    unsafe fn release() {
        ENCODER.lock().end_frame(|bytes| RING.lock().write(bytes));
    }

    unsafe fn flush() {}
}

/// Sets the timestamp of further frames and console lines, in microseconds since boot.
pub(crate) fn set_micros(micros: u64) {
    MICROS.store(micros, Ordering::Relaxed);
}

/// The current timestamp.
pub(crate) fn micros() -> u64 {
    MICROS.load(Ordering::Relaxed)
}

/// Sets the filter for the drivers' events.
pub(crate) fn set_filter(filter: Filter) {
    *FILTER.lock() = filter;
}

/// Whether the filter passes such an event.
pub(crate) fn allows(topic: Topic, level: Level) -> bool {
    FILTER.lock().allows(topic, level)
}

/// Logs a driver event: `event!(Disk, Debug, "format", arguments)`.
macro_rules! event {
    ($topic:ident, $level:ident, $($arg:tt)*) => {{
        use outrider_core::trace::{Level, Topic};
        if $crate::machine::trace::allows(Topic::$topic, Level::$level) {
            $crate::machine::trace::at_level!($level, $($arg)*);
        }
    }};
}

macro_rules! at_level {
    (Debug, $($arg:tt)*) => { defmt::debug!($($arg)*) };
    (Trace, $($arg:tt)*) => { defmt::trace!($($arg)*) };
}

pub(crate) use {at_level, event};

/// Moves the core's events into the ring, each with the time at which it occurred.
pub(crate) fn drain(tracer: &mut Tracer<'_>) {
    let now = micros();
    while let Some(record) = tracer.pop() {
        set_micros(record.at.0 / 1000);
        log_event(&record.event);
    }
    set_micros(now);
    let dropped = tracer.take_dropped();
    if dropped > 0 {
        defmt::warn!("{=u64} events were dropped: the core's buffer was full", dropped);
    }
}

/// A field of a core event.
struct Argument<'a>(Value<'a>);

impl defmt::Format for Argument<'_> {
    fn format(&self, f: defmt::Formatter<'_>) {
        match self.0 {
            Value::Number(number) => match u32::try_from(number) {
                Ok(small) => defmt::write!(f, "{=u32}", small),
                Err(_) => defmt::write!(f, "{=u64}", number),
            },
            Value::Word(word) => defmt::write!(f, "{=str}", word),
            Value::Pair(kind, number) => defmt::write!(f, "{=str}:{=u64}", kind, number),
            Value::Term(term) => defmt::write!(f, "{=u64}.{=u8}", term.round(), term.slot()),
            Value::Debug(_) | Value::Display(_) => {
                defmt::write!(f, "{}", defmt::Display2Format(&self.0));
            }
        }
    }
}

/// The message of a core event.
struct Message<'a>(&'a TraceEvent);

macro_rules! define_message {
    ($(
        $(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),* }
            => $topic:ident $level:ident $format:literal;
    )*) => {
        impl defmt::Format for Message<'_> {
            fn format(&self, f: defmt::Formatter<'_>) {
                match self.0 {
                    $( TraceEvent::$name { $($field),* } => {
                        defmt::write!(f, $format $(, Argument($field.value()))*);
                    } )*
                }
            }
        }
    };
}

outrider_core::trace_events!(define_message);

fn log_event(event: &TraceEvent) {
    let topic = match event.topic() {
        Topic::Request => defmt::intern!("request"),
        Topic::Lock => defmt::intern!("lock"),
        Topic::Transaction => defmt::intern!("transaction"),
        Topic::Election => defmt::intern!("election"),
        Topic::Session => defmt::intern!("session"),
        Topic::Disk => defmt::intern!("disk"),
        Topic::Net => defmt::intern!("net"),
    };
    match event.level() {
        Level::Trace => defmt::trace!("{=istr}: {}", topic, Message(event)),
        _ => defmt::debug!("{=istr}: {}", topic, Message(event)),
    }
}

/// Starts streaming, from the oldest frame in the ring. Returns `false` if there is no COM2.
pub(crate) fn start_stream() -> bool {
    use fmt::Write as _;
    if !serial::TRACE.is_present() {
        return false;
    }
    serial::TRACE.init();
    let mut header = heapless::String::<96>::new();
    // The zero makes the line a frame of its own, which other decoders skip.
    write!(header, "trace: image {}\n\0", hex(build_id())).expect("a build id has 20 bytes");
    let mut pending = Deque::new();
    header.bytes().for_each(|byte| pending.push_back(byte).expect("shorter than a frame"));
    *STREAM.lock() = Some(pending);
    true
}

/// Streams some bytes. Returns `true` if more can be sent at once.
pub(crate) fn stream() -> bool {
    let mut stream = STREAM.lock();
    let Some(pending) = stream.as_mut() else { return false };
    for _ in 0..STREAM_BYTES_PER_TURN {
        if pending.is_empty() {
            let frame = RING.lock().next_frame();
            let Some(frame) = frame else { return report_lost_frames() };
            frame.iter().for_each(|byte| pending.push_back(*byte).expect("sized for a frame"));
        }
        if !pending.front().is_some_and(|byte| serial::TRACE.try_write(*byte)) {
            return false;
        }
        pending.pop_front();
    }
    true
}

/// Called when the stream has caught up, so that the report itself is not overwritten.
fn report_lost_frames() -> bool {
    let lost = RING.lock().take_lost();
    if lost > 0 {
        defmt::warn!("{=u64} earlier frames were not streamed: the port was too slow", lost);
    }
    lost > 0
}

/// Streams what is left, as far as the port takes it. For the last moments before exit.
pub(crate) fn flush_stream() {
    // A crash inside the logger leaves its locks held, so this does not recurse either.
    if !STREAM.is_locked() && !RING.is_locked() && !ENCODER.is_locked() {
        while stream() {}
    }
}

/// Prints the ring on the console, once. The text form survives in any log of the console.
pub(crate) fn dump() {
    static IS_DUMPED: AtomicBool = AtomicBool::new(false);
    if IS_DUMPED.swap(true, Ordering::Relaxed) {
        return;
    }
    let Some(ring) = RING.try_lock() else { return };
    serial::flush();
    say!("trace: image {}", hex(build_id()));
    let mut bytes = ring.contents().peekable();
    while bytes.peek().is_some() {
        let line: heapless::Vec<u8, DUMP_LINE_BYTES> =
            bytes.by_ref().take(DUMP_LINE_BYTES).collect();
        say!("trace: {}", hex(&line));
    }
    say!("trace: end");
}

/// The linker's hash of this image.
fn build_id() -> &'static [u8] {
    /// The ELF note's three words and the name `GNU`.
    const NOTE_HEADER_BYTES: usize = 16;
    unsafe extern "C" {
        static build_id_start: u8;
        static build_id_end: u8;
    }
    let (start, end) = (&raw const build_id_start, &raw const build_id_end);
    // SAFETY: the linker script puts both symbols around the note, in read-only memory.
    let note = unsafe { core::slice::from_raw_parts(start, end.addr() - start.addr()) };
    note.get(NOTE_HEADER_BYTES..).unwrap_or_default()
}

fn hex(bytes: &[u8]) -> impl fmt::Display {
    fmt::from_fn(move |f| bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}")))
}
