//! The event loop that drives a node on a platform: it delivers events and executes actions.
//!
//! This is the only file of the core that is generic over the platform. The simulator has its own
//! driver.
//!
//! # One turn
//!
//! ```text
//! completions -> accepted connections -> received bytes -> step and actions -> bytes to send
//! ```
//!
//! # Invariants
//!
//! * A turn does a bounded amount of work ([`PumpLimits`]) and never blocks. It returns
//!   [`Wake::Now`] if it reached a limit, or if an event was delivered after the last step.
//! * Actions are executed in the node's order. A block request that does not fit in the device's
//!   queue stays in `deferred`, and later actions wait until the device has accepted it.
//! * The node receives events for a connection only between its `Accepted` or `Connected` and
//!   either its `Closed` or the node's own `Close`.
//! * If the connection table is full, no connection is accepted and connection attempts fail.
//! * Data moves directly between the network and the node's buffers. The pump buffers none.
//!
//! The platform does the sleeping between turns.

use crate::arena::{Arena, ArenaFull};
use crate::node::{Action, Event, More, Node};
use embedded_io::{Read, ReadReady, Write, WriteReady};
use outrider_hal::{BlockDevice, Clock, Instant, NetError, Network, StreamId};

#[cfg(test)]
mod tests;

/// The size of a pump's connection table, and the work limits of one turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PumpLimits {
    /// Maximum number of connections, including attempts.
    pub streams: u32,
    /// Completions delivered per turn.
    pub completions: u32,
    /// Connections accepted per turn.
    pub accepts: u32,
    /// Reads, and writes, per connection and turn.
    pub transfers: u32,
    /// Node steps per turn.
    pub steps: u32,
    /// Actions executed after each step.
    pub actions: u32,
}

impl PumpLimits {
    /// Limits for a device with a queue depth of a few dozen.
    pub const DEFAULT: PumpLimits = PumpLimits {
        streams: 64,
        completions: 128,
        accepts: 4,
        transfers: 4,
        steps: 16,
        actions: 128,
    };

    /// Returns true if no limit is zero, so that each turn can make progress on every kind of work.
    #[must_use]
    pub fn validate(&self) -> bool {
        let PumpLimits { streams, completions, accepts, transfers, steps, actions } = *self;
        [streams, completions, accepts, transfers, steps, actions].iter().all(|&limit| limit > 0)
    }
}

/// The condition that the platform should wait for before the next turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Wake {
    /// Do not wait: there is more work.
    Now,
    /// A completion, a network event, or this time.
    At(Instant),
    /// A completion or a network event.
    Event,
}

/// The reason why a pump cannot be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PumpError {
    /// A limit is zero.
    Limits,
    /// The arena is full.
    Memory(ArenaFull),
}

/// An entry of the connection table.
#[derive(Debug, Clone, Copy)]
struct Link {
    stream: StreamId,
    /// The node's number for the attempt, until it has succeeded.
    attempt: Option<u32>,
}

/// The result of polling a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flow {
    /// No more data can be transferred now.
    Idle,
    /// The limit was reached, or an event was delivered.
    More,
    /// The connection has ended.
    Ended,
}

/// A node with the platform it runs on.
pub struct Pump<'m, N, D, W, C> {
    node: N,
    device: D,
    network: W,
    clock: C,
    limits: PumpLimits,
    sessions: &'m mut [Option<Link>],
    /// A block request that did not fit in the device's queue.
    deferred: Option<Action<'m>>,
}

impl<'m, N, D, W, C> Pump<'m, N, D, W, C>
where
    N: Node<'m>,
    D: BlockDevice<'m>,
    W: Network,
    C: Clock,
{
    /// Creates a pump for a node and its platform.
    pub fn new(
        node: N,
        device: D,
        network: W,
        clock: C,
        limits: PumpLimits,
        arena: &mut Arena<'m>,
    ) -> Result<Self, PumpError> {
        if !limits.validate() {
            return Err(PumpError::Limits);
        }
        let sessions = arena.slice(limits.streams, |_| None).map_err(PumpError::Memory)?;
        Ok(Pump { node, device, network, clock, limits, sessions, deferred: None })
    }

    /// Accounts in a measuring arena for the memory that [`new`](Self::new) carves.
    pub fn measure(limits: &PumpLimits, arena: &mut Arena<'_>) -> Result<(), ArenaFull> {
        arena.slice::<Option<Link>>(limits.streams, |_| None).map(drop)
    }

    /// Returns the node.
    pub fn node(&self) -> &N {
        &self.node
    }

    /// Returns the node, for calls by its owner between turns.
    pub fn node_mut(&mut self) -> &mut N {
        &mut self.node
    }

    /// Returns the block device, for use by the platform between turns.
    pub fn device_mut(&mut self) -> &mut D {
        &mut self.device
    }

    /// Returns the network, for use by the platform between turns.
    pub fn network_mut(&mut self) -> &mut W {
        &mut self.network
    }

    /// Returns the clock.
    pub fn clock_mut(&mut self) -> &mut C {
        &mut self.clock
    }

    /// Closes all connections and attempts without an event, because the node is being replaced.
    pub fn close_connections(&mut self) {
        for link in self.sessions.iter_mut().filter_map(Option::take) {
            self.network.close(link.stream);
        }
    }

    /// Runs one turn, and returns the condition to wait for before the next.
    pub fn turn(&mut self) -> Wake {
        let mut more = self.take_completions();
        more |= self.accept();
        more |= self.receive();
        more |= self.work();
        more |= self.send();
        if more { Wake::Now } else { self.next_wake() }
    }

    /// Runs the work that a direct call into the node has produced, for at most `steps` steps.
    /// Unlike a turn, this does not poll the platform for input. `see` is called with the node
    /// after each step. Returns the condition to wait for before the next turn.
    pub fn follow_up(&mut self, steps: u32, mut see: impl FnMut(&mut N)) -> Wake {
        for _ in 0..steps {
            let now = self.clock.now();
            let step = self.node.step(now);
            see(&mut self.node);
            if !self.act() && step == More::No && !self.send() {
                return self.next_wake();
            }
        }
        Wake::Now
    }

    /// Returns the condition to wait for when there is no work.
    fn next_wake(&mut self) -> Wake {
        match self.node.poll_timeout() {
            Some(at) if at <= self.clock.now() => Wake::Now,
            Some(at) => Wake::At(at),
            None => Wake::Event,
        }
    }

    /// Delivers completions. Returns true if there may be more.
    fn take_completions(&mut self) -> bool {
        for _ in 0..self.limits.completions {
            let Some(completion) = self.device.poll() else {
                return false;
            };
            let now = self.clock.now();
            self.node.handle(now, Event::Completed(completion));
        }
        true
    }

    /// Accepts connections while the table has room. Returns true if there may be more.
    fn accept(&mut self) -> bool {
        for _ in 0..self.limits.accepts {
            let Some(free) = self.sessions.iter_mut().find(|session| session.is_none()) else {
                return false;
            };
            let Some(stream) = self.network.accept() else {
                return false;
            };
            *free = Some(Link { stream, attempt: None });
            self.announce(Event::Accepted(stream));
        }
        true
    }

    /// Delivers the event of a new connection, after the entropy for its greeting.
    fn announce(&mut self, event: Event<'m>) {
        if let Some(fresh) = self.network.fresh_entropy() {
            self.node.add_entropy(fresh);
        }
        self.node.handle(self.clock.now(), event);
    }

    /// Delivers received bytes to the node. Returns true if there may be more.
    fn receive(&mut self) -> bool {
        let mut more = false;
        for index in 0..self.sessions.len() {
            let Some(session) = self.sessions[index] else {
                continue;
            };
            let flow = match session.attempt {
                Some(attempt) => self.follow_attempt(index, session.stream, attempt),
                None => self.receive_from(session.stream),
            };
            match flow {
                Flow::Idle => {}
                Flow::More => more = true,
                Flow::Ended => self.end(index, session),
            }
        }
        more
    }

    /// Polls a connection attempt.
    fn follow_attempt(&mut self, index: usize, stream: StreamId, attempt: u32) -> Flow {
        let ready = match self.network.stream(stream) {
            Some(connection) => connection.write_ready(),
            None => Err(NetError::Closed),
        };
        match ready {
            Ok(false) => Flow::Idle,
            Ok(true) => {
                self.sessions[index] = Some(Link { stream, attempt: None });
                self.announce(Event::Connected { attempt, stream });
                // Data may have arrived already.
                Flow::More
            }
            Err(_) => Flow::Ended,
        }
    }

    fn receive_from(&mut self, stream: StreamId) -> Flow {
        for _ in 0..self.limits.transfers {
            let Some(connection) = self.network.stream(stream) else {
                return Flow::Ended;
            };
            match connection.read_ready() {
                Ok(true) => {}
                Ok(false) => return Flow::Idle,
                Err(_) => return Flow::Ended,
            }
            let space = self.node.recv_space(stream);
            if space.is_empty() {
                return Flow::Idle;
            }
            match connection.read(space) {
                Ok(0) | Err(_) => return Flow::Ended,
                Ok(len) => {
                    let now = self.clock.now();
                    self.node.handle(now, Event::Received { stream, len });
                }
            }
        }
        Flow::More
    }

    /// Removes a connection that has ended, and notifies the node.
    fn end(&mut self, index: usize, session: Link) {
        self.sessions[index] = None;
        self.network.close(session.stream);
        let event = match session.attempt {
            Some(attempt) => Event::ConnectFailed { attempt },
            None => Event::Closed(session.stream),
        };
        let now = self.clock.now();
        self.node.handle(now, event);
    }

    /// Steps the node and executes its actions. Returns true if it has more work.
    fn work(&mut self) -> bool {
        let mut more = false;
        for _ in 0..self.limits.steps {
            let now = self.clock.now();
            let step = self.node.step(now);
            more = self.act();
            match step {
                More::Yes => more = true,
                More::No => {}
            }
            if !more {
                break;
            }
        }
        more
    }

    /// Executes actions. Returns true if there may be more, or if one immediately produced an
    /// event.
    fn act(&mut self) -> bool {
        let mut answered = self.node.wants_device_size();
        if answered {
            let blocks = self.device.measure();
            self.node.set_device_size(self.clock.now(), blocks);
        }
        for _ in 0..self.limits.actions {
            let Some(action) = self.deferred.take().or_else(|| self.node.poll_action()) else {
                return answered;
            };
            match action {
                Action::Block(request) => {
                    if let Err(request) = self.device.submit(request) {
                        self.deferred = Some(Action::Block(request));
                        return answered;
                    }
                }
                Action::Listen(at) => {
                    if self.network.listen(at).is_err() {
                        answered = true;
                        let now = self.clock.now();
                        self.node.handle(now, Event::ListenFailed);
                    }
                }
                Action::Unlisten => self.network.unlisten(),
                Action::Connect { attempt, to } => {
                    if !self.connect(attempt, to) {
                        answered = true;
                        let now = self.clock.now();
                        self.node.handle(now, Event::ConnectFailed { attempt });
                    }
                }
                Action::Close(stream) => self.close(stream),
            }
        }
        true
    }

    /// Starts a connection attempt. Returns false if it failed immediately.
    fn connect(&mut self, attempt: u32, to: outrider_hal::Endpoint) -> bool {
        let Some(free) = self.sessions.iter_mut().find(|session| session.is_none()) else {
            return false;
        };
        match self.network.connect(to) {
            Ok(stream) => {
                *free = Some(Link { stream, attempt: Some(attempt) });
                true
            }
            Err(_) => false,
        }
    }

    fn close(&mut self, stream: StreamId) {
        let of_stream =
            |session: &&mut Option<Link>| session.is_some_and(|session| session.stream == stream);
        if let Some(session) = self.sessions.iter_mut().find(of_stream) {
            *session = None;
            self.network.close(stream);
        }
    }

    /// Sends the node's pending bytes. Returns true if that delivered an event, so that the node
    /// needs another step.
    fn send(&mut self) -> bool {
        let mut more = false;
        for index in 0..self.sessions.len() {
            let Some(session @ Link { stream, attempt: None }) = self.sessions[index] else {
                continue;
            };
            match self.send_to(stream) {
                Flow::Idle => {}
                Flow::More => more = true,
                Flow::Ended => {
                    more = true;
                    self.end(index, session);
                }
            }
        }
        more
    }

    fn send_to(&mut self, stream: StreamId) -> Flow {
        let mut flow = Flow::Idle;
        for _ in 0..self.limits.transfers {
            let bytes = self.node.send_bytes(stream);
            if bytes.is_empty() {
                break;
            }
            let Some(connection) = self.network.stream(stream) else {
                return Flow::Ended;
            };
            match connection.write_ready() {
                Ok(true) => {}
                Ok(false) => break,
                Err(_) => return Flow::Ended,
            }
            match connection.write(bytes) {
                Ok(0) => break,
                Ok(len) => {
                    let now = self.clock.now();
                    self.node.handle(now, Event::Sent { stream, len });
                    flow = Flow::More;
                }
                Err(_) => return Flow::Ended,
            }
        }
        flow
    }
}
