//! A scriptable node: performs the actions that a test requests, and records its events.
//!
//! # Invariants
//!
//! * Apart from listening at boot, the node acts only on request.
//! * Events are in [`FakeNode::events`], in order. Received bytes are in [`FakeNode::received`].

use crate::sim::node::{Boot, Guest, Program};
use outrider_core::arena::Arena;
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{
    Block, BlockNo, BlockOp, BlockRequest, BlockResult, Endpoint, Instant, StreamId, Tag,
};
use std::collections::{BTreeMap, VecDeque};

const RECV_BYTES: usize = 4096;

/// The program that boots fake nodes.
#[derive(Debug, Clone, Copy)]
pub struct FakeNodeProgram {
    /// Block buffers per node, which limits its reads and writes in flight.
    pub blocks: u32,
    /// The port on which the node listens from boot.
    pub port: u16,
}

/// An event that a fake node has recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FakeEvent {
    /// A request completed; includes the first byte of its block.
    Completed(Tag, BlockResult, Option<u8>),
    /// A peer connected.
    Accepted(StreamId),
    /// A connection attempt succeeded.
    Connected(u32, StreamId),
    /// A connection attempt failed.
    ConnectFailed(u32),
    /// Listening failed.
    ListenFailed,
    /// A stream has ended.
    Closed(StreamId),
    /// The timer expired.
    Timer,
}

#[derive(Debug, Default)]
struct StreamState {
    to_send: Vec<u8>,
    received: Vec<u8>,
    recv_blocked: bool,
}

/// The scriptable node.
#[derive(Debug)]
pub struct FakeNode {
    /// Recorded events, with the time on the node's clock.
    pub events: Vec<(Instant, FakeEvent)>,
    free: Vec<&'static mut Block>,
    actions: VecDeque<Action<'static>>,
    streams: BTreeMap<StreamId, StreamState>,
    space: Box<[u8]>,
    timer: Option<Instant>,
}

impl Program for FakeNodeProgram {
    fn region_bytes(&self) -> usize {
        self.blocks as usize * size_of::<Block>()
    }

    fn start(&self, boot: Boot) -> Box<dyn Guest> {
        let mut arena = Arena::new(boot.region).expect("regions are aligned");
        let blocks = arena.slice(self.blocks, |_| Block::ZERO).expect("the region is large enough");
        let listen = Action::Listen(Endpoint { port: self.port, ..boot.addr });
        Box::new(FakeNode {
            events: Vec::new(),
            free: blocks.iter_mut().collect(),
            actions: VecDeque::from([listen]),
            streams: BTreeMap::new(),
            space: vec![0; RECV_BYTES].into_boxed_slice(),
            timer: None,
        })
    }
}

impl FakeNode {
    /// Reads a block.
    ///
    /// # Panics
    ///
    /// If all block buffers are in flight. So does [`write`](Self::write).
    pub fn read(&mut self, tag: u64, blkno: u64) {
        let to = self.free.pop().expect("a block buffer is free");
        let op = BlockOp::Read(BlockNo(blkno), to);
        self.actions.push_back(Action::Block(BlockRequest { tag: Tag(tag), op }));
    }

    /// Fills a block with this byte.
    pub fn write(&mut self, tag: u64, blkno: u64, fill: u8) {
        let from = self.free.pop().expect("a block buffer is free");
        from.0.fill(fill);
        let op = BlockOp::Write(BlockNo(blkno), from);
        self.actions.push_back(Action::Block(BlockRequest { tag: Tag(tag), op }));
    }

    /// Flushes.
    pub fn flush(&mut self, tag: u64) {
        let op = BlockOp::Flush;
        self.actions.push_back(Action::Block(BlockRequest { tag: Tag(tag), op }));
    }

    /// Queues an action.
    pub fn act(&mut self, action: Action<'static>) {
        if let Action::Close(stream) = &action {
            self.streams.remove(stream);
        }
        self.actions.push_back(action);
    }

    /// Appends bytes to the stream's send queue.
    pub fn send(&mut self, stream: StreamId, bytes: &[u8]) {
        self.streams.entry(stream).or_default().to_send.extend_from_slice(bytes);
    }

    /// Number of bytes in the stream's send queue.
    #[must_use]
    pub fn unsent(&self, stream: StreamId) -> usize {
        self.streams.get(&stream).map_or(0, |state| state.to_send.len())
    }

    /// All bytes received on the stream so far. Remains available after the peer closes it.
    #[must_use]
    pub fn received(&self, stream: StreamId) -> &[u8] {
        self.streams.get(&stream).map_or(&[], |state| &state.received)
    }

    /// Stops or resumes receiving from the stream.
    pub fn block_recv(&mut self, stream: StreamId, recv_blocked: bool) {
        self.streams.entry(stream).or_default().recv_blocked = recv_blocked;
    }

    /// Sets the timer.
    pub fn set_timer(&mut self, at: Instant) {
        self.timer = Some(at);
    }

    /// Whether this event was recorded.
    #[must_use]
    pub fn has_event(&self, what: FakeEvent) -> bool {
        self.events.iter().any(|(_, seen)| *seen == what)
    }

    /// The result of the request with this tag, if it has completed.
    #[must_use]
    pub fn result(&self, tag: u64) -> Option<BlockResult> {
        self.events.iter().find_map(|(_, seen)| match seen {
            FakeEvent::Completed(done, result, _) if *done == Tag(tag) => Some(*result),
            _ => None,
        })
    }

    /// The first stream that was connected or accepted.
    #[must_use]
    pub fn stream(&self) -> Option<StreamId> {
        self.events.iter().find_map(|(_, seen)| match seen {
            FakeEvent::Accepted(stream) | FakeEvent::Connected(_, stream) => Some(*stream),
            _ => None,
        })
    }
}

impl Node<'static> for FakeNode {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        let seen = match event {
            Event::Completed(done) => {
                let (block, byte) = match done.op {
                    BlockOp::Read(_, block) | BlockOp::Write(_, block) => {
                        let byte = block.0[0];
                        (Some(block), Some(byte))
                    }
                    BlockOp::Flush | BlockOp::Discard(..) => (None, None),
                };
                self.free.extend(block);
                FakeEvent::Completed(done.tag, done.result, byte)
            }
            Event::Accepted(stream) => FakeEvent::Accepted(stream),
            Event::Connected { attempt, stream } => FakeEvent::Connected(attempt, stream),
            Event::ConnectFailed { attempt } => FakeEvent::ConnectFailed(attempt),
            Event::ListenFailed => FakeEvent::ListenFailed,
            Event::Received { stream, len } => {
                let state = self.streams.entry(stream).or_default();
                state.received.extend_from_slice(&self.space[..len]);
                return;
            }
            Event::Sent { stream, len } => {
                self.streams.entry(stream).or_default().to_send.drain(..len);
                return;
            }
            Event::Closed(stream) => FakeEvent::Closed(stream),
        };
        self.events.push((now, seen));
    }

    fn step(&mut self, now: Instant) -> More {
        if self.timer.is_some_and(|at| at <= now) {
            self.timer = None;
            self.events.push((now, FakeEvent::Timer));
        }
        More::No
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        self.actions.pop_front()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.timer
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        let recv_blocked = self.streams.get(&stream).is_some_and(|state| state.recv_blocked);
        if recv_blocked { &mut [] } else { &mut self.space }
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.streams.get(&stream).map_or(&[], |state| &state.to_send)
    }
}
