//! Debug events of a mount or a server.
//!
//! The core performs no I/O, so it cannot log. A node records typed [`TraceEvent`]s in its
//! [`Tracer`], and the driver drains them: `hosted` into `tracing`, the image into `defmt`.
//!
//! # Invariants
//!
//! * A node never branches on the state of its tracer except to record events, so a run is the
//!   same with and without tracing.
//! * A tracer has no buffer and records nothing until the driver calls [`Tracer::attach`]. While
//!   tracing is off, an emit point costs one test of a flag.
//! * The buffer is bounded. When it is full, new events are dropped and counted.
//! * Events hold numbers and enums only: no file names, file data or keys.

mod events;
mod filter;
mod value;

pub use events::TraceEvent;
pub use filter::{Directives, Filter, FilterError, Level, Topic};
pub use value::{Field, Value};

use crate::node::{Action, Event};
use outrider_hal::{BlockNo, BlockOp, Instant};

/// An event with the node's time at which it occurred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record {
    /// The time, by the node's monotonic clock.
    pub at: Instant,
    /// The event.
    pub event: TraceEvent,
}

/// A node that records debug events.
pub trait Traced<'m> {
    /// The node's tracer. The driver drains it after each call into the node.
    fn tracer(&mut self) -> &mut Tracer<'m>;

    /// Sets the filter and records the node's current state: its role, pending requests and
    /// revocations in progress. A node that is stuck produces no other events.
    fn set_trace_filter(&mut self, now: Instant, filter: Filter);
}

/// A bounded queue of debug events.
#[derive(Debug, Default)]
pub struct Tracer<'m> {
    buffer: &'m mut [Option<Record>],
    head: usize,
    len: usize,
    dropped: u64,
    filter: Filter,
    /// There is a buffer, and `filter` passes debug events of at least one topic.
    is_enabled: bool,
    /// The latest time that the node was given.
    now: Instant,
}

impl<'m> Tracer<'m> {
    /// Gives the tracer its buffer. Events in an earlier buffer are discarded.
    pub fn attach(&mut self, buffer: &'m mut [Option<Record>]) {
        (self.buffer, self.head, self.len) = (buffer, 0, 0);
        self.set_filter(self.now, self.filter);
    }

    /// Whether the tracer has a buffer.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Whether any event is recorded.
    #[inline]
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Removes the oldest record.
    pub fn pop(&mut self) -> Option<Record> {
        self.len = self.len.checked_sub(1)?;
        let record = self.buffer[self.head].take();
        self.head = (self.head + 1) % self.buffer.len();
        record
    }

    /// The number of events that were dropped since the last call.
    pub fn take_dropped(&mut self) -> u64 {
        core::mem::take(&mut self.dropped)
    }

    /// Sets the filter only. Drivers call [`Traced::set_trace_filter`].
    pub fn set_filter(&mut self, now: Instant, filter: Filter) {
        (self.now, self.filter) = (now, filter);
        self.is_enabled = self.is_attached() && filter.has_debug();
    }

    /// The latest time given to the tracer, for emit points that have no time of their own.
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    pub(crate) fn set_now(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Records the event if the filter passes it.
    #[inline]
    pub(crate) fn emit(&mut self, at: Instant, event: TraceEvent) {
        if self.is_enabled {
            self.record(at, event);
        }
    }

    #[inline(never)]
    fn record(&mut self, at: Instant, event: TraceEvent) {
        self.set_now(at);
        if !self.filter.allows(event.topic(), event.level()) {
            return;
        }
        if self.len == self.buffer.len() {
            self.dropped += 1;
            return;
        }
        self.buffer[(self.head + self.len) % self.buffer.len()] = Some(Record { at, event });
        self.len += 1;
    }

    /// Counts events that were dropped before they reached this buffer.
    pub(crate) fn add_dropped(&mut self, count: u64) {
        self.dropped += count;
    }

    /// Records what the driver reports to the node.
    #[inline]
    pub(crate) fn on_input(&mut self, now: Instant, input: &Event<'_>) {
        if !self.is_enabled {
            return;
        }
        let event = match *input {
            Event::Completed(ref done) => {
                let ((op, block), tag) = (block_op(&done.op), done.tag.0);
                match done.result {
                    Ok(()) => TraceEvent::IoCompleted { op, block, tag },
                    Err(error) => TraceEvent::IoFailed { op, block, tag, error },
                }
            }
            Event::Accepted(stream) => TraceEvent::Accepted { stream },
            Event::Connected { attempt, stream } => TraceEvent::Connected { attempt, stream },
            Event::ConnectFailed { attempt } => TraceEvent::ConnectFailed { attempt },
            Event::ListenFailed => TraceEvent::ListenFailed {},
            Event::Received { stream, len } => TraceEvent::Received { stream, bytes: len as u64 },
            Event::Sent { stream, len } => TraceEvent::Sent { stream, bytes: len as u64 },
            Event::Closed(stream) => TraceEvent::Closed { stream, by: "peer" },
        };
        self.emit(now, event);
    }

    /// Records what the node asks of the driver.
    #[inline]
    pub(crate) fn on_action(&mut self, action: &Action<'_>) {
        if !self.is_enabled {
            return;
        }
        let event = match *action {
            Action::Block(ref request) => {
                let (op, block) = block_op(&request.op);
                TraceEvent::IoSubmitted { op, block, tag: request.tag.0 }
            }
            Action::Listen(address) => TraceEvent::Listening { address },
            Action::Unlisten => TraceEvent::ListenerClosed {},
            Action::Connect { attempt, to } => TraceEvent::Connecting { attempt, address: to },
            Action::Close(stream) => TraceEvent::Closed { stream, by: "self" },
        };
        self.emit(self.now, event);
    }
}

fn block_op(op: &BlockOp<'_>) -> (&'static str, Option<BlockNo>) {
    match op {
        BlockOp::Read(block, _) => ("read", Some(*block)),
        BlockOp::Write(block, _) => ("write", Some(*block)),
        BlockOp::Flush => ("flush", None),
        BlockOp::Discard(block, _) => ("discard", Some(*block)),
    }
}

#[cfg(test)]
mod tests;
