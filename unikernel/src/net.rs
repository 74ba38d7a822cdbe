//! TCP for a node: smoltcp behind `outrider-hal`'s [`Network`], with pools of fixed size.
//!
//! # States of a slot
//!
//! ```text
//!            listen wanted          SYN               ACK              accept()
//!   Free ------------------> Listening ---> HalfOpen -----> Waiting -----------> Open
//!    ^  \                        ^              | too old, or RST                 |  close()
//!    |   \                       +--------------+                                 v
//!    |    +---- connect() -----------------------------------------> Open    Lingering
//!    +----------------------------------------------------------------------------+
//!                     everything sent and acknowledged, or time is up
//! ```
//!
//! # Invariants
//!
//! * Each slot has one socket and one pair of buffers. Their memory is set aside at startup
//!   ([`NetLimits`]), but a slot is made only when all others are in use: a poll visits each.
//! * Inbound connections never use the slots reserved for outbound ones.
//! * A socket listens as long as an inbound slot is free. A half-open connection loses its slot
//!   after [`NetLimits::half_open`], or after [`NetLimits::half_open_least`] if the whole backlog
//!   is half-open. So a port scan or SYN flood delays other peers but does not starve them.
//! * A stream id is never reused.
//! * One call of [`Stack::poll`] does a bounded amount of work.

mod dhcp;
mod http;
mod ip;
mod ip_device;
mod link;
mod mtu;
mod neighbours;
mod random;
mod routes;

pub use dhcp::{Lease, LeaseEvent};
pub use http::{Exporter, Pages};
pub use ip::{Ip, NetNotice};
pub use mtu::MTU_MAX;

use core::net::SocketAddr;
use core::time::Duration;
use embedded_io::{ErrorType, Read, ReadReady, Write, WriteReady};
use link::Link;
use neighbours::Neighbours;
use outrider_core::arena::{Arena, ArenaFull, LazyVec};
use outrider_hal::{Endpoint, Instant, NetError, Network, StreamId};
use random::Random;
use ref_cast::RefCast;
use smoltcp::iface::{SocketHandle, SocketSet, SocketStorage};
use smoltcp::phy::Device;
use smoltcp::socket::tcp::{CongestionControl, ConnectError, Socket, SocketBuffer, State};
use smoltcp::wire::{IpEndpoint, IpListenEndpoint};

use crate::options::{Mac, Options};

/// Capacities and timeouts of the TCP stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetLimits {
    /// Inbound connections: half-open, waiting to be accepted, and open.
    pub accepted: u32,
    /// Outbound connections.
    pub connected: u32,
    /// Slots that listen or are half-open at a time; part of `accepted`.
    pub backlog: u32,
    /// Closed connections that may still be sending. The oldest is aborted when a slot is needed.
    pub lingering: u32,
    /// Bytes received that may wait to be read, for each connection.
    pub receive_bytes: u32,
    /// Bytes written that may wait to be acknowledged, for each connection.
    pub send_bytes: u32,
    /// Frames processed in one poll.
    pub frames_per_poll: u32,
    /// Time for a peer to complete its handshake.
    pub half_open: Duration,
    /// Time for a peer to complete its handshake when others wait.
    pub half_open_least: Duration,
    /// Time for a peer to answer our connect, or to acknowledge what we sent.
    pub unanswered: Duration,
    /// Time for a closed connection to send what is left.
    pub linger: Duration,
}

impl NetLimits {
    /// Limits for a cluster of 16 hosts, with headroom: one connection for each mount and one to
    /// each server, doubled because a peer can reconnect before its old connection has timed out.
    pub const DEFAULT: NetLimits = NetLimits {
        accepted: 40,
        connected: 16,
        backlog: 8,
        lingering: 8,
        receive_bytes: 32 << 10,
        send_bytes: 32 << 10,
        frames_per_poll: 128,
        half_open: Duration::from_secs(5),
        half_open_least: Duration::from_millis(250),
        unanswered: Duration::from_secs(20),
        linger: Duration::from_secs(3),
    };

    /// Limits for a node that serves this many connections and makes none.
    #[must_use]
    pub const fn serving(connections: u32) -> NetLimits {
        // After a failover, all mounts connect at once.
        let accepted = connections + NetLimits::DEFAULT.backlog;
        NetLimits { accepted, backlog: accepted, connected: 1, ..NetLimits::DEFAULT }
    }

    /// The total number of slots.
    #[must_use]
    pub fn slots(&self) -> u32 {
        self.accepted       // inbound
            + self.connected // outbound
            + self.lingering // closed, still sending
    }

    /// Accounts in a measuring arena for the memory of a stack.
    pub fn measure(&self, arena: &mut Arena<'_>) -> Result<(), ArenaFull> {
        Pools::carve(self, arena).map(drop)
    }

    /// Whether a node can run with these limits.
    #[must_use]
    pub fn validate(&self) -> bool {
        // A stream id has 16 bits for its slot.
        self.slots() <= 1 << 16
            // Inbound connections need a listener, and outbound ones a slot.
            && self.backlog > 0 && self.backlog <= self.accepted && self.connected > 0
            // A buffer holds at least one segment. smoltcp scales windows up to 1 GiB.
            && (2048..=1 << 30).contains(&self.receive_bytes)
            && (2048..=1 << 30).contains(&self.send_bytes)
            && self.frames_per_poll > 0
            && self.half_open_least <= self.half_open
    }
}

/// The use of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Slot {
    Free,
    Listening,
    HalfOpen { since: Instant },
    Waiting { order: u64 },
    Open { id: StreamId, ours: bool },
    Lingering { since: Instant },
}

/// The number of slots of each kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SlotCounts {
    /// Listening.
    pub listening: u32,
    /// Handshake not complete.
    pub half_open: u32,
    /// Established, not accepted yet.
    pub waiting: u32,
    /// Accepted and open.
    pub accepted: u32,
    /// Outbound.
    pub connected: u32,
    /// Closed, still sending.
    pub lingering: u32,
}

/// A TCP stack on a network card.
pub struct Stack<'m, D: Device> {
    limits: NetLimits,
    ip: Ip<'m, D>,
    entropy: fn() -> Option<[u8; 16]>,
    sockets: SocketSet<'m>,
    handles: LazyVec<'m, SocketHandle>,
    slots: LazyVec<'m, Slot>,
    /// The memory for the buffers of the slots that are not made yet.
    buffers: Arena<'m>,
    listen_at: Option<IpListenEndpoint>,
    now: Instant,
    serial: u64,
    local_port: u16,
}

/// Why a stack can't be built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StackError {
    /// The arena is too small for the pools.
    Memory,
    /// The limits contradict each other.
    Limits,
    /// The card's address is multicast.
    Addresses,
}

impl From<ArenaFull> for StackError {
    fn from(_: ArenaFull) -> StackError {
        StackError::Memory
    }
}

const PORT_FIRST: u16 = 49152;
/// Sockets that listen at a time. Another is added after each frame that takes one.
const LISTENERS_MAX: u32 = 2;
/// Neighbours beside the peers of the slots: routers, DHCP servers, and monitoring.
const OTHER_NEIGHBOURS: u32 = 32;

/// The memory of a stack.
struct Pools<'m> {
    sockets: SocketSet<'m>,
    handles: LazyVec<'m, SocketHandle>,
    slots: LazyVec<'m, Slot>,
    buffers: Arena<'m>,
    neighbours: Neighbours<'m>,
}

impl<'m> Pools<'m> {
    fn carve(limits: &NetLimits, arena: &mut Arena<'m>) -> Result<Pools<'m>, ArenaFull> {
        let count = limits.slots();
        let bytes = count.checked_mul(limits.receive_bytes + limits.send_bytes).ok_or(ArenaFull)?;
        // Those of the exporter have no slot.
        let sockets = arena.slice(count + http::PEERS_MAX as u32, |_| SocketStorage::EMPTY)?;
        let (handles, slots) = (arena.lazy(count)?, arena.lazy(count)?);
        let neighbours = Neighbours::carve(arena, count + OTHER_NEIGHBOURS)?;
        let (sockets, buffers) = (SocketSet::new(sockets), arena.split(bytes)?);
        Ok(Pools { sockets, handles, slots, buffers, neighbours })
    }
}

/// A closed socket with buffers of these sizes.
fn carve_socket<'m>(
    arena: &mut Arena<'m>,
    receive_bytes: u32,
    send_bytes: u32,
) -> Result<Socket<'m>, ArenaFull> {
    let receive = SocketBuffer::new(arena.slice(receive_bytes, |_| 0)?);
    let mut socket = Socket::new(receive, SocketBuffer::new(arena.slice(send_bytes, |_| 0)?));
    socket.set_congestion_control(CongestionControl::Reno);
    // Messages are written whole; waiting for more would only delay the last segment.
    socket.set_nagle_enabled(false);
    Ok(socket)
}

impl<'m, D: Device> Stack<'m, D> {
    /// Builds a stack with these addresses. `seed` must be unpredictable: sequence numbers and
    /// ports come from it.
    pub fn new(
        limits: NetLimits,
        options: &Options,
        mac: Mac,
        seed: u64,
        device: D,
        arena: &mut Arena<'m>,
        now: Instant,
    ) -> Result<Stack<'m, D>, StackError> {
        if !limits.validate() {
            return Err(StackError::Limits);
        }
        if !mac.is_unicast() {
            return Err(StackError::Addresses);
        }
        let Pools { sockets, handles, slots, buffers, neighbours } = Pools::carve(&limits, arena)?;
        let local_port = PORT_FIRST + (seed >> 48) as u16 % (u16::MAX - PORT_FIRST);
        Ok(Stack {
            limits,
            ip: Ip::new(now, Link::new(device, mac, options, neighbours), Random::new(seed)),
            entropy: || None,
            sockets,
            handles,
            slots,
            buffers,
            listen_at: None,
            now,
            serial: 0,
            local_port,
        })
    }

    /// The network card.
    pub fn device_mut(&mut self) -> &mut D {
        self.ip.device_mut()
    }

    /// The layer below TCP.
    pub fn ip(&mut self) -> &mut Ip<'m, D> {
        &mut self.ip
    }

    /// Sets the source of [`Network::fresh_entropy`].
    pub fn set_entropy(&mut self, source: fn() -> Option<[u8; 16]>) {
        self.entropy = source;
    }

    /// Receives and sends a bounded number of frames. Returns `true` if the bound was reached, so
    /// that more work may be ready.
    pub fn poll(&mut self, now: Instant) -> bool {
        /// Rounds of one segment for each socket.
        const ROUNDS: u32 = 16;
        self.now = self.now.max(now);
        self.ip.step(self.now);
        let mut frames = 0;
        while frames < self.limits.frames_per_poll
            && let Some(has_changed) = self.ip.receive(self.now, &mut self.sockets)
        {
            frames += 1;
            if has_changed {
                // The next SYN of a burst finds a listener.
                self.review();
            }
        }
        self.review();
        let has_more = (0..ROUNDS).all(|_| self.ip.send(self.now, &mut self.sockets));
        self.ip.step(self.now);
        frames == self.limits.frames_per_poll || has_more
    }

    /// The time at which [`poll`](Self::poll) has work even if nothing arrives.
    pub fn poll_timeout(&mut self) -> Option<Instant> {
        let ip = self.ip.poll_timeout(self.now, &self.sockets);
        let slots = self.slots.iter().filter_map(|slot| match *slot {
            Slot::HalfOpen { since } => Some(since.plus(self.limits.half_open)),
            Slot::Lingering { since } => Some(since.plus(self.limits.linger)),
            Slot::Free | Slot::Listening | Slot::Waiting { .. } | Slot::Open { .. } => None,
        });
        ip.into_iter().chain(slots).min()
    }

    /// The number of slots in each state.
    #[must_use]
    pub fn slot_counts(&self) -> SlotCounts {
        let mut counts = SlotCounts::default();
        for slot in self.slots.iter() {
            match slot {
                Slot::Free => {}
                Slot::Listening => counts.listening += 1,
                Slot::HalfOpen { .. } => counts.half_open += 1,
                Slot::Waiting { .. } => counts.waiting += 1,
                Slot::Open { ours: false, .. } => counts.accepted += 1,
                Slot::Open { ours: true, .. } => counts.connected += 1,
                Slot::Lingering { .. } => counts.lingering += 1,
            }
        }
        counts
    }

    fn socket(&mut self, index: usize) -> &mut Socket<'m> {
        self.sockets.get_mut(self.handles[index])
    }

    /// Updates the slots from their sockets' states, ends overdue connections, and refills the
    /// backlog.
    fn review(&mut self) {
        for index in 0..self.slots.len() {
            if self.slots[index] == Slot::Free {
                continue;
            }
            let state = self.socket(index).state();
            let next = self.followed(self.slots[index], state);
            if next == Slot::Free && state != State::Closed {
                self.socket(index).abort();
            }
            self.slots[index] = next;
        }
        self.keep_listening();
    }

    /// The next state of a slot whose socket is in this state.
    fn followed(&mut self, slot: Slot, state: State) -> Slot {
        let overdue = |since: Instant, after: Duration| self.now >= since.plus(after);
        match slot {
            Slot::Free => Slot::Free,
            Slot::Listening | Slot::HalfOpen { .. } => match (state, slot) {
                (State::Closed, _) => Slot::Free,
                (State::Listen, _) => Slot::Listening,
                (State::SynReceived, Slot::HalfOpen { since }) => {
                    if overdue(since, self.limits.half_open) { Slot::Free } else { slot }
                }
                (State::SynReceived, _) => Slot::HalfOpen { since: self.now },
                _ => {
                    self.serial += 1;
                    Slot::Waiting { order: self.serial }
                }
            },
            Slot::Waiting { .. } => {
                if state == State::Closed {
                    Slot::Free
                } else {
                    slot
                }
            }
            Slot::Open { .. } => slot,
            Slot::Lingering { since } => {
                let is_closed = matches!(state, State::Closed | State::TimeWait);
                if is_closed || overdue(since, self.limits.linger) { Slot::Free } else { slot }
            }
        }
    }

    fn keep_listening(&mut self) {
        let Some(at) = self.listen_at else {
            return;
        };
        let counts = self.slot_counts();
        let outside = counts.listening + counts.half_open + counts.waiting + counts.accepted;
        let mut room = self.limits.accepted.saturating_sub(outside);
        let mut backlog = self.limits.backlog.saturating_sub(counts.listening + counts.half_open);
        if counts.listening == 0 && (room == 0 || backlog == 0) {
            let freed = u32::from(self.drop_oldest_half_open());
            room += freed;
            backlog += freed;
        }
        for _ in 0..room.min(backlog).min(LISTENERS_MAX.saturating_sub(counts.listening)) {
            let Some(index) = self.free_slot() else {
                return;
            };
            // An aborted socket sends its RST before it is reused.
            if self.socket(index).listen(at).is_err() {
                return;
            }
            self.slots[index] = Slot::Listening;
        }
    }

    fn drop_oldest_half_open(&mut self) -> bool {
        let oldest = (0..self.slots.len())
            .filter_map(|index| match self.slots[index] {
                Slot::HalfOpen { since } => Some((since, index)),
                Slot::Free
                | Slot::Listening
                | Slot::Waiting { .. }
                | Slot::Open { .. }
                | Slot::Lingering { .. } => None,
            })
            .min();
        let Some((since, index)) = oldest else {
            return false;
        };
        if self.now < since.plus(self.limits.half_open_least) {
            return false;
        }
        self.socket(index).abort();
        self.slots[index] = Slot::Free;
        true
    }

    /// A free slot, or else that of the oldest lingering connection. Among free slots, one whose
    /// socket still has to send its RST is taken last.
    fn free_slot(&mut self) -> Option<usize> {
        let quiet = (0..self.slots.len()).find(|&index| {
            self.slots[index] == Slot::Free && self.socket(index).remote_endpoint().is_none()
        });
        let quiet = quiet.or_else(|| self.make_slot());
        let free = || self.slots.iter().position(|slot| *slot == Slot::Free);
        if let Some(index) = quiet.or_else(free) {
            return Some(index);
        }
        let (_, index) = (0..self.slots.len())
            .filter_map(|index| match self.slots[index] {
                Slot::Lingering { since } => Some((since, index)),
                Slot::Free
                | Slot::Listening
                | Slot::HalfOpen { .. }
                | Slot::Waiting { .. }
                | Slot::Open { .. } => None,
            })
            .min()?;
        self.socket(index).abort();
        self.slots[index] = Slot::Free;
        Some(index)
    }

    /// Makes a further slot, if the limits allow one.
    fn make_slot(&mut self) -> Option<usize> {
        let NetLimits { receive_bytes, send_bytes, unanswered, .. } = self.limits;
        let mut socket = carve_socket(&mut self.buffers, receive_bytes, send_bytes).ok()?;
        socket.set_timeout(Some(span(unanswered)));
        let (index, handle) = (self.slots.len(), self.sockets.add(socket));
        self.handles.grow_to(index + 1, || handle);
        self.slots.grow_to(index + 1, || Slot::Free);
        Some(index)
    }

    fn name(&mut self, index: usize) -> StreamId {
        self.serial += 1;
        StreamId(self.serial << 16 | index as u64)
    }

    fn index_of(&self, id: StreamId) -> Option<usize> {
        let index = (id.0 & 0xffff) as usize;
        match self.slots.get(index) {
            Some(Slot::Open { id: open, .. }) if *open == id => Some(index),
            _ => None,
        }
    }

    /// A local port that no connection to this peer uses.
    fn unused_port(&mut self, to: IpEndpoint) -> Option<u16> {
        for _ in 0..=self.slots.len() {
            self.local_port = self.local_port.checked_add(1).unwrap_or(PORT_FIRST);
            let port = self.local_port;
            let used = self.handles.iter().any(|&handle| {
                let socket = self.sockets.get::<Socket<'m>>(handle);
                socket.remote_endpoint() == Some(to)
                    && socket.local_endpoint().is_some_and(|local| local.port == port)
            });
            if !used {
                return Some(port);
            }
        }
        None
    }
}

impl<D: Device> Network for Stack<'static, D> {
    type Stream = TcpStream;

    fn listen(&mut self, at: Endpoint) -> Result<(), NetError> {
        let at = socket_endpoint(at);
        let any = at.addr.is_unspecified();
        if at.port == 0 || !(any || self.ip.interface().has_ip_addr(at.addr)) {
            return Err(NetError::Unavailable);
        }
        self.unlisten();
        self.listen_at = Some(IpListenEndpoint { addr: (!any).then_some(at.addr), port: at.port });
        self.keep_listening();
        Ok(())
    }

    fn unlisten(&mut self) {
        self.listen_at = None;
        for index in 0..self.slots.len() {
            match self.slots[index] {
                Slot::Listening | Slot::HalfOpen { .. } | Slot::Waiting { .. } => {
                    self.socket(index).abort();
                    self.slots[index] = Slot::Free;
                }
                Slot::Free | Slot::Open { .. } | Slot::Lingering { .. } => {}
            }
        }
    }

    fn accept(&mut self) -> Option<StreamId> {
        let (_, index) = (0..self.slots.len())
            .filter_map(|index| match self.slots[index] {
                Slot::Waiting { order } => Some((order, index)),
                Slot::Free
                | Slot::Listening
                | Slot::HalfOpen { .. }
                | Slot::Open { .. }
                | Slot::Lingering { .. } => None,
            })
            .min()?;
        let id = self.name(index);
        self.slots[index] = Slot::Open { id, ours: false };
        Some(id)
    }

    fn connect(&mut self, to: Endpoint) -> Result<StreamId, NetError> {
        if self.slot_counts().connected >= self.limits.connected {
            return Err(NetError::TooMany);
        }
        let to = socket_endpoint(to);
        let index = self.free_slot().ok_or(NetError::TooMany)?;
        let port = self.unused_port(to).ok_or(NetError::TooMany)?;
        let socket = self.sockets.get_mut::<Socket<'static>>(self.handles[index]);
        socket.connect(self.ip.interface().context(), to, port).map_err(|error| match error {
            ConnectError::InvalidState => NetError::TooMany,
            ConnectError::Unaddressable => NetError::Closed,
        })?;
        let id = self.name(index);
        self.slots[index] = Slot::Open { id, ours: true };
        Ok(id)
    }

    fn fresh_entropy(&mut self) -> Option<[u8; 16]> {
        (self.entropy)()
    }

    fn stream(&mut self, id: StreamId) -> Option<&mut TcpStream> {
        let index = self.index_of(id)?;
        Some(TcpStream::ref_cast_mut(self.sockets.get_mut(self.handles[index])))
    }

    /// Data already written is still sent, for at most [`NetLimits::linger`].
    fn close(&mut self, id: StreamId) {
        if let Some(index) = self.index_of(id) {
            self.socket(index).close();
            self.slots[index] = Slot::Lingering { since: self.now };
        }
    }
}

/// One TCP connection.
#[derive(RefCast)]
#[repr(transparent)]
pub struct TcpStream(Socket<'static>);

impl ErrorType for TcpStream {
    type Error = NetError;
}

impl ReadReady for TcpStream {
    fn read_ready(&mut self) -> Result<bool, NetError> {
        if self.0.can_recv() {
            return Ok(true);
        }
        match self.0.state() {
            State::Closed => Err(NetError::Closed),
            // The peer has finished.
            State::CloseWait | State::LastAck | State::Closing | State::TimeWait => Ok(true),
            State::Listen
            | State::SynSent
            | State::SynReceived
            | State::Established
            | State::FinWait1
            | State::FinWait2 => Ok(false),
        }
    }
}

impl Read for TcpStream {
    fn read(&mut self, bytes: &mut [u8]) -> Result<usize, NetError> {
        if self.0.can_recv() {
            return self.0.recv_slice(bytes).map_err(|_| NetError::Closed);
        }
        if self.0.state() == State::Closed { Err(NetError::Closed) } else { Ok(0) }
    }
}

impl WriteReady for TcpStream {
    fn write_ready(&mut self) -> Result<bool, NetError> {
        match self.0.state() {
            State::SynSent | State::SynReceived | State::Listen => Ok(false),
            State::Established | State::CloseWait => Ok(self.0.can_send()),
            State::Closed
            | State::FinWait1
            | State::FinWait2
            | State::Closing
            | State::LastAck
            | State::TimeWait => Err(NetError::Closed),
        }
    }
}

impl Write for TcpStream {
    fn write(&mut self, bytes: &[u8]) -> Result<usize, NetError> {
        self.0.send_slice(bytes).map_err(|_| NetError::Closed)
    }

    /// Does nothing: written data is sent without a flush.
    fn flush(&mut self) -> Result<(), NetError> {
        Ok(())
    }
}

fn socket_endpoint(endpoint: Endpoint) -> IpEndpoint {
    let addr = SocketAddr::from(endpoint);
    IpEndpoint { addr: addr.ip().into(), port: addr.port() }
}

fn stamp(now: Instant) -> smoltcp::time::Instant {
    smoltcp::time::Instant::from_micros(i64::try_from(now.0 / 1000).unwrap_or(i64::MAX))
}

fn span(duration: Duration) -> smoltcp::time::Duration {
    smoltcp::time::Duration::from_micros(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests;
