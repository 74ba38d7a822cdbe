//! Forwarding of the core's debug events to `tracing`.
//!
//! A [`Forwarder`] moves records from a node's tracer into a bounded queue, under the node's lock.
//! The thread `log` formats and writes them. If it falls behind, events are dropped and the log
//! reports how many; the node never waits.

use super::{filter, output, subscriber};
use crate::platform::clock::BootClock;
use outrider_core::trace::{Field, Level, Record, Topic, TraceEvent, Traced};
use outrider_hal::{Clock, Instant};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Records that a node can produce between two drains. Enough to list all pending requests.
const TRACER_RECORDS: usize = 4096;
/// Records that can wait for the log thread.
const QUEUE_RECORDS: usize = 16_384;
/// How long [`flush`] waits for the log thread.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time between two warnings about dropped events.
const DROP_REPORT_INTERVAL: Duration = Duration::from_secs(1);

enum Message {
    Record(Record),
    /// Acknowledged when all earlier records are written.
    Flush(SyncSender<()>),
}

/// Created with the thread, when debug events are first enabled.
static QUEUE: OnceLock<SyncSender<Message>> = OnceLock::new();
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Keeps one node's tracer in step with the process's filter, and drains it.
#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    /// The version of the filter that the node has.
    version: u64,
}

impl Forwarder {
    /// Call after each call into the node. Never blocks.
    pub(crate) fn forward(&mut self, node: &mut impl Traced<'static>) {
        drain(node);
        let version = filter::version();
        if version != self.version {
            self.version = version;
            let filter = filter::current();
            if filter.has_debug() && !node.tracer().is_attached() {
                node.tracer().attach(vec![None; TRACER_RECORDS].leak());
            }
            node.set_trace_filter(BootClock.now(), filter);
            drain(node);
        }
    }
}

fn drain(node: &mut impl Traced<'static>) {
    let tracer = node.tracer();
    let mut dropped = tracer.take_dropped();
    while let Some(record) = tracer.pop() {
        let queue = QUEUE.get_or_init(start_thread);
        dropped += u64::from(queue.try_send(Message::Record(record)).is_err());
    }
    if dropped > 0 {
        DROPPED.fetch_add(dropped, Ordering::Relaxed);
    }
}

/// Waits until the queued debug events are written, but no longer than a second.
pub fn flush() {
    let Some(queue) = QUEUE.get() else { return };
    let (done, acknowledged) = sync_channel(1);
    let deadline = std::time::Instant::now() + FLUSH_TIMEOUT;
    let left = || deadline.saturating_duration_since(std::time::Instant::now());
    while queue.try_send(Message::Flush(done.clone())).is_err() && !left().is_zero() {
        std::thread::sleep(Duration::from_millis(5));
    }
    // After the timeout the process exits without the remaining events.
    let _ = acknowledged.recv_timeout(left());
}

fn start_thread() -> SyncSender<Message> {
    subscriber::install();
    let (queue, messages) = sync_channel(QUEUE_RECORDS);
    let thread = std::thread::Builder::new().name("log".to_owned());
    if let Err(error) = thread.spawn(move || write_all(&messages)) {
        tracing::warn!("debug events are discarded: cannot start a thread: {error}");
    }
    queue
}

fn write_all(messages: &Receiver<Message>) {
    output::allow_blocking();
    let mut reported_at = BootClock.now();
    loop {
        match messages.recv_timeout(DROP_REPORT_INTERVAL) {
            Ok(Message::Record(record)) => emit(&record.event, wall_clock_micros(record.at)),
            Ok(Message::Flush(done)) => {
                report_dropped();
                // The caller may have timed out.
                let _ = done.try_send(());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if BootClock.now().since(reported_at) >= DROP_REPORT_INTERVAL {
            reported_at = BootClock.now();
            report_dropped();
        }
    }
}

fn report_dropped() {
    let count = DROPPED.swap(0, Ordering::Relaxed) + output::take_lost();
    if count > 0 {
        tracing::warn!("{count} debug events were dropped: the log is too slow, or has no reader");
    }
}

fn wall_clock_micros(at: Instant) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(BootClock.now().since(at)).as_micros() as u64
}

const fn tracing_level(level: Level) -> tracing::Level {
    if matches!(level, Level::Trace) { tracing::Level::TRACE } else { tracing::Level::DEBUG }
}

macro_rules! define_emit {
    ($(
        $(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),* }
            => $topic:ident $level:ident $format:literal;
    )*) => {
        /// Logs the event with its topic as the target, and its fields as `tracing` fields.
        fn emit(event: &TraceEvent, time_us: u64) {
            let title = event.title();
            match event {
                $( TraceEvent::$name { $($field),* } => tracing::event!(
                    target: Topic::$topic.name(),
                    tracing_level(Level::$level),
                    time_us,
                    $( $field = %$field.value(), )*
                    "{title}"
                ), )*
            }
        }
    };
}

outrider_core::trace_events!(define_emit);
