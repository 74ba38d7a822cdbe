//! The node interface: events in, bounded work, actions out.
//!
//! ```text
//!            handle(now, Event)                  poll_action() -> Action
//!   driver ----------------------->   node   -----------------------------> driver
//!            step(now) -> More?                  poll_timeout() -> Instant
//!            recv_space / Received               send_bytes / Sent
//! ```
//!
//! The driver (the pump on a real platform, or the simulator) delivers events, steps the node, and
//! executes its actions until there are none. Any call of [`handle`](Node::handle) or
//! [`step`](Node::step) may change the results of the `poll_` functions.
//!
//! Events do not carry connection data. The driver reads directly into
//! [`recv_space`](Node::recv_space) and writes directly from [`send_bytes`](Node::send_bytes). A
//! node that cannot accept more input returns an empty buffer, which applies backpressure to the
//! peer through TCP.

use core::ops::{BitOr, BitOrAssign};
use heapless::Deque;
use outrider_hal::{BlockRequest, Completion, Endpoint, Instant, StreamId};

/// An input to a node.
#[derive(Debug)]
pub enum Event<'m> {
    /// A block request completed. The node owns its buffer again.
    Completed(Completion<'m>),
    /// A peer connected to the endpoint the node listens at.
    Accepted(StreamId),
    /// A connection attempt succeeded.
    Connected {
        /// The number given in [`Action::Connect`].
        attempt: u32,
        /// The new connection.
        stream: StreamId,
    },
    /// A connection attempt failed.
    ConnectFailed {
        /// The number given in [`Action::Connect`].
        attempt: u32,
    },
    /// Listening at the requested endpoint failed. The node decides when to retry.
    ListenFailed,
    /// Bytes were written to the start of [`Node::recv_space`].
    Received {
        /// The connection they came from.
        stream: StreamId,
        /// The number of bytes; at least one.
        len: usize,
    },
    /// Bytes from the start of [`Node::send_bytes`] were sent.
    Sent {
        /// The connection they went to.
        stream: StreamId,
        /// The number of bytes; at least one.
        len: usize,
    },
    /// The connection has ended. No further event refers to it.
    Closed(StreamId),
}

/// An output of a node, for the driver to execute.
#[derive(Debug)]
pub enum Action<'m> {
    /// Submit this request to the block device.
    Block(BlockRequest<'m>),
    /// Accept connections at this endpoint.
    Listen(Endpoint),
    /// Stop accepting connections.
    Unlisten,
    /// Connect; answered by [`Event::Connected`] or [`Event::ConnectFailed`].
    Connect {
        /// Identifies the attempt.
        attempt: u32,
        /// The endpoint to connect to.
        to: Endpoint,
    },
    /// Close the connection. No event follows.
    Close(StreamId),
}

/// Indicates whether a node has more work to do immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum More {
    /// The work budget ran out. Call `step` again soon.
    Yes,
    /// There is no work until the next event or timeout.
    No,
}

/// When a part of a node next needs a step. The part's step returns it from the code that has
/// decided not to act, so a deadline and its conditions are stated once.
///
/// The more urgent value is the lesser, and `a | b` is the more urgent of the two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub enum Next {
    /// At once: work is left, or another part has been given some.
    Again,
    /// At this time, or after an earlier event.
    At(Instant),
    /// After the next event.
    Idle,
}

impl Next {
    /// [`Again`](Next::Again) if the condition holds, and otherwise [`Idle`](Next::Idle).
    pub fn again_if(condition: bool) -> Next {
        if condition { Next::Again } else { Next::Idle }
    }

    /// The result for [`Node::step`].
    pub fn more(self) -> More {
        if self == Next::Again { More::Yes } else { More::No }
    }

    /// The result for [`Node::poll_timeout`]. A step that is due at once has a time in the past.
    #[must_use]
    pub fn deadline(self) -> Option<Instant> {
        match self {
            Next::Again => Some(Instant(0)),
            Next::At(at) => Some(at),
            Next::Idle => None,
        }
    }
}

impl From<More> for Next {
    fn from(more: More) -> Next {
        Next::again_if(more == More::Yes)
    }
}

impl From<Option<Instant>> for Next {
    fn from(deadline: Option<Instant>) -> Next {
        deadline.map_or(Next::Idle, Next::At)
    }
}

impl<T: Into<Next>> BitOr<T> for Next {
    type Output = Next;

    fn bitor(self, other: T) -> Next {
        self.min(other.into())
    }
}

impl<T: Into<Next>> BitOrAssign<T> for Next {
    fn bitor_assign(&mut self, other: T) {
        *self = *self | other;
    }
}

/// The actions of a node that its driver has not taken yet.
///
/// A node whose queue is full may have more. It needs a step when the driver has made room, and not
/// before: a driver that waits for a busy device would never sleep.
#[derive(Default)]
pub(crate) struct ActionQueue<'m>(Deque<Action<'m>, 64>);

impl<'m> ActionQueue<'m> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.is_full()
    }

    /// Adds an action to a queue that is not full.
    pub(crate) fn push(&mut self, action: Action<'m>) {
        assert!(self.0.push_back(action).is_ok(), "the queue is not full");
    }

    /// Takes the oldest action, and makes the node's `next` step due if the queue was full.
    pub(crate) fn pop(&mut self, next: &mut Next) -> Option<Action<'m>> {
        *next |= Next::again_if(self.is_full());
        self.0.pop_front()
    }
}

/// A server, a mount or a voter, as its driver sees it.
pub trait Node<'m> {
    /// Records an event. This is cheap: [`step`](Self::step) does the resulting work.
    fn handle(&mut self, now: Instant, event: Event<'m>);

    /// Does a bounded amount of work, including what has become due by `now`.
    fn step(&mut self, now: Instant) -> More;

    /// Returns the next action. The driver executes actions in this order, and calls
    /// [`poll_timeout`](Self::poll_timeout) afterwards.
    fn poll_action(&mut self) -> Option<Action<'m>>;

    /// Returns the time at which `step` must be called even if no event occurs.
    fn poll_timeout(&self) -> Option<Instant>;

    /// Returns the buffer for the next bytes received on this connection. It is empty while the
    /// node cannot accept input, and for unknown connections.
    fn recv_space(&mut self, stream: StreamId) -> &mut [u8];

    /// Returns the next bytes to send on this connection, which may be empty.
    fn send_bytes(&self, stream: StreamId) -> &[u8];

    /// Takes fresh entropy, just before a new connection. Without it, a node that is resumed twice
    /// from one memory snapshot would repeat its greetings.
    fn add_entropy(&mut self, _fresh: [u8; 16]) {}

    /// Returns true if the driver must measure the device and call
    /// [`set_device_size`](Self::set_device_size). Any step may change this.
    fn wants_device_size(&self) -> bool {
        false
    }

    /// Records the size of the device in blocks, as measured just now. A step must follow.
    fn set_device_size(&mut self, _now: Instant, _blocks: u64) {}
}

/// A node that uses only a block device, and neither the network nor a clock.
pub trait OnDevice<'m> {
    /// Does a bounded amount of work.
    fn step(&mut self) -> More;

    /// Returns the next block request.
    fn poll_request(&mut self) -> Option<BlockRequest<'m>>;

    /// Handles a completed request. The node owns its buffer again.
    fn on_completed(&mut self, completion: Completion<'m>);
}

impl<'m, N: OnDevice<'m>> Node<'m> for N {
    fn handle(&mut self, _: Instant, event: Event<'m>) {
        match event {
            Event::Completed(completion) => self.on_completed(completion),
            Event::Accepted(_)
            | Event::Connected { .. }
            | Event::ConnectFailed { .. }
            | Event::ListenFailed
            | Event::Received { .. }
            | Event::Sent { .. }
            | Event::Closed(_) => {}
        }
    }

    fn step(&mut self, _: Instant) -> More {
        OnDevice::step(self)
    }

    fn poll_action(&mut self) -> Option<Action<'m>> {
        self.poll_request().map(Action::Block)
    }

    fn poll_timeout(&self) -> Option<Instant> {
        None
    }

    fn recv_space(&mut self, _: StreamId) -> &mut [u8] {
        &mut []
    }

    fn send_bytes(&self, _: StreamId) -> &[u8] {
        &[]
    }
}
