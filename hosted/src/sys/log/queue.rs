//! The thread `log`, which writes the log of a daemon, and its queue.
//!
//! A write to the log can block without a limit: on a full pipe, a stopped terminal or a hung disk.
//!
//! # Invariants
//!
//! * Once the thread runs, no other thread writes the log, or waits for it outside [`flush`].
//! * If it falls behind, lines are dropped, and the log reports how many. Debug events take no room
//!   from messages.

use super::output::{self, Entry};
use outrider_core::trace::Record;
use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How long [`flush`] waits for the thread.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time between two warnings about dropped lines.
const DROP_REPORT_INTERVAL: Duration = Duration::from_secs(1);

enum Item {
    /// A debug event of the core, and the function that logs it.
    Record(Record, fn(&Record)),
    Message(Entry),
    /// Acknowledged when all earlier items are written.
    Flush(Sender<()>),
}

/// The room in the queue for one kind of line.
struct Room {
    name: &'static str,
    free: AtomicU64,
    dropped: AtomicU64,
}

static RECORDS: Room = Room::new("debug events", 16_384);
static MESSAGES: Room = Room::new("messages", 1024);
/// `None` if the thread could not be started.
static QUEUE: OnceLock<Option<Sender<Item>>> = OnceLock::new();

thread_local! {
    static IS_LOG_THREAD: Cell<bool> = const { Cell::new(false) };
}

impl Room {
    const fn new(name: &'static str, lines: u64) -> Room {
        Room { name, free: AtomicU64::new(lines), dropped: AtomicU64::new(0) }
    }

    fn push(&self, queue: &Sender<Item>, item: Item) {
        let has_room = self.free.try_update(Relaxed, Relaxed, |free| free.checked_sub(1)).is_ok();
        if !has_room || queue.send(item).is_err() {
            self.dropped.fetch_add(1, Relaxed);
        }
    }

    /// Records that the thread has written a line, or has failed to.
    fn note_written(&self) {
        self.free.fetch_add(1, Relaxed);
        self.dropped.fetch_add(output::take_lost(), Relaxed);
    }

    fn report_dropped(&self) {
        let (name, count) = (self.name, self.dropped.swap(0, Relaxed));
        if count > 0 {
            tracing::warn!("{count} {name} were dropped: the log is too slow, or has no reader");
            // Reporting the loss of this warning would never end.
            output::take_lost();
        }
    }
}

/// Starts the thread, so that logging never blocks from now on. The process must [`flush`] before
/// it exits or changes the log's destination.
pub fn start_thread() {
    QUEUE.get_or_init(|| {
        let (queue, items) = channel();
        let thread = std::thread::Builder::new().name("log".to_owned());
        let warn = |error: &_| {
            tracing::warn!("no thread for the log: {error}; it may block, and has no debug events");
        };
        thread.spawn(move || write_all(&items)).inspect_err(warn).ok().map(|_| queue)
    });
}

fn queue() -> Option<&'static Sender<Item>> {
    QUEUE.get()?.as_ref().filter(|_| !IS_LOG_THREAD.get())
}

/// Queues a line, or writes it if there is no thread.
pub(super) fn push_entry(entry: Entry) {
    match queue() {
        Some(queue) => MESSAGES.push(queue, Item::Message(entry)),
        None => output::write(&entry),
    }
}

/// Queues a debug event of the core. Starts the thread if necessary.
pub(super) fn push_record(record: Record, write: fn(&Record)) {
    start_thread();
    queue().into_iter().for_each(|queue| RECORDS.push(queue, Item::Record(record, write)));
}

/// Counts debug events that the core has dropped.
pub(super) fn note_dropped_records(count: u64) {
    if count > 0 {
        RECORDS.dropped.fetch_add(count, Relaxed);
    }
}

/// Waits until the queued lines are written, but no longer than 5 s.
pub fn flush() {
    let (done, acknowledged) = channel();
    if queue().is_some_and(|queue| queue.send(Item::Flush(done)).is_ok()) {
        // After the timeout the process goes on without them.
        let _ = acknowledged.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn write_all(items: &Receiver<Item>) {
    IS_LOG_THREAD.set(true);
    output::allow_blocking();
    let (rooms, mut reported_at) = ([&MESSAGES, &RECORDS], Instant::now());
    loop {
        let item = match rooms.iter().any(|room| room.dropped.load(Relaxed) > 0) {
            true => items.recv_timeout(DROP_REPORT_INTERVAL).ok(),
            false => items.recv().ok(),
        };
        match item {
            Some(Item::Record(record, write)) => {
                write(&record);
                RECORDS.note_written();
            }
            Some(Item::Message(entry)) => {
                output::write(&entry);
                MESSAGES.note_written();
            }
            Some(Item::Flush(done)) => {
                rooms.into_iter().for_each(Room::report_dropped);
                // The caller may have timed out.
                let _ = done.send(());
            }
            None => {}
        }
        if reported_at.elapsed() >= DROP_REPORT_INTERVAL {
            reported_at = Instant::now();
            rooms.into_iter().for_each(Room::report_dropped);
        }
    }
}
