//! A disk on virtio-blk or virtio-scsi, with many requests in flight.
//!
//! ```text
//!   submit --> waiting --due, and the barrier is open--> sent --> done --> poll
//!                 ^                                       |
//!                 +------ not executed, or a conflict ----+
//! ```
//!
//! # Invariants
//!
//! * Every accepted request is in one of `waiting`, `sent` and `done`, and completes once.
//! * If there is a [write barrier](BarrierState), each attempt of a write or a flush passes it.
//! * The driver completes a flush itself only if the disk was declared write-through.
//! * At most one SCSI command without a block is in progress.

mod blk;
pub mod channel;
mod keeper;
mod scsi;
mod units;

pub use keeper::{Keeper, KeeperEvent};
pub use scsi::Unit;
pub use units::Units;

use channel::{Channel, DEPTH, Payload, Response};
use heapless::{Deque, Vec};
use outrider_core::reservation::scsi::{Attempts, Failure, Verdict};
use outrider_core::reservation::{BarrierState, Passage};
use outrider_core::server::TRANSFERS_MAX;
use outrider_hal::{
    BlockDevice, BlockOp, BlockRequest, BlockResult, Completion, Instant, IoError, Tag,
};
use scsi::{Cdb, Command};

/// Requests in progress at most. Held writes leave room for the reads of a claim check.
const REQUESTS_MAX: usize = TRANSFERS_MAX as usize + 32;

/// The way in which a completed write becomes durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// A flush that the device carries out.
    Flush,
    /// The write itself: the operator has declared the disk write-through.
    WriteThrough,
}

/// A request, without its payload.
#[derive(Debug, Clone, Copy)]
struct Request {
    tag: Tag,
    attempts: Attempts,
    /// When it may be sent, or was.
    at: Instant,
}

/// The SCSI command without a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Control {
    Idle,
    /// The driver's own READ CAPACITY.
    Measuring,
    Busy,
    /// The bytes of data that it has returned.
    Done(Result<u16, Failure>),
}

/// A disk. See the module.
pub struct Disk<C> {
    channel: C,
    /// `None` for virtio-blk.
    unit: Option<Unit>,
    sectors_per_block: u8,
    blocks: u64,
    is_read_only: bool,
    has_flush: bool,
    durability: Durability,
    barrier: Option<BarrierState>,
    /// Only `send_writes` sends a write.
    defers_writes: bool,
    waiting: Deque<(Request, Payload), { REQUESTS_MAX + 1 }>,
    sent: [Option<Request>; DEPTH],
    free: Vec<u8, DEPTH>,
    done: Deque<Completion<'static>, REQUESTS_MAX>,
    control: Control,
    control_cdb: Cdb,
    wants_capacity: bool,
    now: Instant,
}

impl<C: Channel> Disk<C> {
    /// A virtio-blk disk with these features.
    pub fn blk(channel: C, is_read_only: bool, has_flush: bool) -> Disk<C> {
        let mut disk = Disk::scsi(channel);
        (disk.unit, disk.is_read_only, disk.has_flush) = (None, is_read_only, has_flush);
        disk.measure();
        disk
    }

    /// A SCSI controller. It has no blocks until [`Units`] has selected a disk.
    pub fn scsi(channel: C) -> Disk<C> {
        Disk {
            free: (0..channel.depth() as u8).rev().collect(),
            defers_writes: false,
            channel,
            unit: Some(Unit::default()),
            sectors_per_block: 1,
            blocks: 0,
            is_read_only: false,
            has_flush: true,
            durability: Durability::Flush,
            barrier: None,
            waiting: Deque::new(),
            sent: [None; DEPTH],
            done: Deque::new(),
            control: Control::Idle,
            control_cdb: [0; 16],
            wants_capacity: false,
            now: Instant(0),
        }
    }

    /// The request queue.
    pub fn channel_mut(&mut self) -> &mut C {
        &mut self.channel
    }

    /// The address of a SCSI disk.
    pub fn unit(&self) -> Option<Unit> {
        self.unit
    }

    /// Whether writes will be refused.
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// Whether a virtio-blk device offers FLUSH. A SCSI disk shows it only by executing one.
    pub fn has_flush(&self) -> bool {
        self.has_flush
    }

    /// Sets what makes a write durable.
    pub fn set_durability(&mut self, durability: Durability) {
        self.durability = durability;
    }

    /// Whether [`poll`](BlockDevice::poll) has a completion that needs no device.
    pub fn has_completion(&self) -> bool {
        !self.done.is_empty()
    }

    /// Sends the waiting requests that are due.
    pub fn step(&mut self, now: Instant) {
        self.now = now;
        self.send_waiting();
        if self.wants_capacity && self.begin(Command::ReadCapacity) {
            (self.control, self.wants_capacity) = (Control::Measuring, false);
        }
    }

    /// Whether a write waits to be sent.
    pub fn has_writes(&self) -> bool {
        self.waiting.iter().any(|(_, payload)| is_write(payload))
    }

    /// Sends the writes that are due. From the first call on, every write waits for the next, so
    /// that the caller can check the machine at the last moment.
    pub fn send_writes(&mut self) {
        self.defers_writes = false;
        self.send_waiting();
        self.defers_writes = true;
    }

    /// Fails the writes that wait to be sent.
    pub fn fail_writes(&mut self) {
        for _ in 0..self.waiting.len() {
            match self.waiting.pop_front().expect("counted") {
                (request, Payload::Block(op @ BlockOp::Write(..))) => {
                    self.complete(request.tag, op, Err(IoError::Device));
                }
                (request, payload) => self.wait(request, payload),
            }
        }
    }

    /// The time at which a waiting request becomes due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.waiting.iter().map(|(request, _)| request.at).filter(|at| *at > self.now).min()
    }

    /// Begins a command, unless another is in progress.
    fn begin(&mut self, command: Command) -> bool {
        if self.control != Control::Idle {
            return false;
        }
        let (cdb, payload) = command.encode();
        (self.control, self.control_cdb) = (Control::Busy, cdb);
        self.send(Request { tag: Tag(0), attempts: Attempts::default(), at: self.now }, payload);
        true
    }

    /// The result of that command, with its data, once it has ended.
    fn take_answer(&mut self) -> Option<Result<&[u8], Failure>> {
        let Control::Done(result) = self.control else { return None };
        self.control = Control::Idle;
        Some(result.map(|bytes| &self.channel.data()[..bytes.into()]))
    }

    /// The result of an operation that is completed without the device.
    fn refusal(&self, op: &BlockOp<'static>) -> Option<BlockResult> {
        match op {
            BlockOp::Read(at, _) | BlockOp::Write(at, _) if at.0 >= self.blocks => {
                Some(Err(IoError::OutOfRange))
            }
            BlockOp::Write(..) if self.is_read_only => Some(Err(IoError::Unsupported)),
            BlockOp::Discard(..) => Some(Err(IoError::Unsupported)),
            BlockOp::Flush if self.durability == Durability::WriteThrough => Some(Ok(())),
            BlockOp::Flush if !self.has_flush => Some(Err(IoError::Unsupported)),
            BlockOp::Read(..) | BlockOp::Write(..) | BlockOp::Flush => None,
        }
    }

    /// The barrier, if this payload has to pass it.
    fn barrier_for(&mut self, payload: &Payload) -> Option<&mut BarrierState> {
        let is_write = matches!(payload, Payload::Block(BlockOp::Write(..) | BlockOp::Flush));
        self.barrier.as_mut().filter(|_| is_write)
    }

    fn send_waiting(&mut self) {
        for _ in 0..self.waiting.len() {
            let (request, payload) = self.waiting.pop_front().expect("counted");
            self.send(request, payload);
        }
    }

    /// Sends a request, fails it, or lets it wait.
    fn send(&mut self, request: Request, payload: Payload) {
        let is_deferred = self.defers_writes && is_write(&payload);
        let passage = match request.at > self.now || self.free.is_empty() || is_deferred {
            true => Passage::Hold,
            false => self.barrier_for(&payload).map_or(Passage::Open, BarrierState::begin),
        };
        match passage {
            Passage::Open => {}
            Passage::Hold => return self.wait(request, payload),
            Passage::Fail => return self.finish_scsi(request, payload, Err(Failure::Conflict)),
        }
        let id = self.free.pop().expect("checked above");
        self.sent[usize::from(id)] = Some(Request { at: self.now, ..request });
        let cdb = match (&payload, self.unit) {
            (Payload::Block(op), None) => return self.channel.send(id, &blk::header(op), payload),
            (Payload::Block(op), Some(_)) => scsi::encode_op(op, self.sectors_per_block),
            (Payload::In(_) | Payload::Out(_), _) => self.control_cdb,
        };
        let unit = self.unit.expect("only a SCSI disk gets commands");
        self.channel.send(id, &scsi::header(unit, id, &cdb), payload);
    }

    fn wait(&mut self, request: Request, payload: Payload) {
        assert!(self.waiting.push_back((request, payload)).is_ok(), "`submit` counts requests");
    }

    fn complete(&mut self, tag: Tag, op: BlockOp<'static>, result: BlockResult) {
        assert!(
            self.done.push_back(Completion { tag, op, result }).is_ok(),
            "`submit` counts them"
        );
    }

    /// Handles all responses of the device.
    fn receive(&mut self) {
        while let Some((id, payload, response)) = self.channel.receive() {
            let request = self.sent[usize::from(id)].take().expect("the channel returns it once");
            self.free.push(id).expect("the list has room for all");
            match (payload, self.unit) {
                (Payload::Block(op), None) => {
                    self.complete(request.tag, op, blk::result(&response));
                }
                (payload, _) => self.on_scsi_response(request, payload, &response),
            }
        }
        self.send_waiting();
    }

    fn on_scsi_response(&mut self, mut request: Request, payload: Payload, response: &Response) {
        let (status, residue) = scsi::parse_response(response);
        let verdict = request.attempts.judge(status);
        let is_conflict = verdict == Verdict::Done(Err(Failure::Conflict));
        let is_held = self.barrier_for(&payload).is_some_and(|barrier| barrier.end(is_conflict));
        // It may be the news of another capacity.
        self.wants_capacity |= status.is_unit_attention() && self.barrier.is_some();
        match verdict {
            Verdict::Repeat(pause) => {
                self.wait(Request { at: self.now.plus(pause), ..request }, payload);
            }
            Verdict::Done(_) if is_held => self.wait(request, payload),
            Verdict::Done(result) => self.finish_scsi(request, payload, result.map(|()| residue)),
        }
    }

    /// Ends a request. A success has the bytes that were not transferred.
    fn finish_scsi(&mut self, request: Request, payload: Payload, result: Result<u32, Failure>) {
        let asked = match payload {
            Payload::Block(op) => {
                let result = match result {
                    Ok(0) => Ok(()),
                    Err(Failure::Rejected(_)) => Err(IoError::Unsupported),
                    Ok(_) | Err(_) => Err(IoError::Device),
                };
                return self.complete(request.tag, op, result);
            }
            Payload::In(bytes) => u32::from(bytes),
            Payload::Out(_) => 0,
        };
        let done = Control::Done(result.map(|residue| asked.saturating_sub(residue) as u16));
        if core::mem::replace(&mut self.control, done) == Control::Measuring {
            // After a failure the last size stands. The server measures at each heartbeat.
            let capacity = self.take_answer().and_then(|data| scsi::parse_capacity(data.ok()?));
            let capacity = capacity.filter(|(_, sectors)| *sectors == self.sectors_per_block);
            self.blocks = capacity.map_or(self.blocks, |(blocks, _)| blocks);
        }
    }
}

fn is_write(payload: &Payload) -> bool {
    matches!(payload, Payload::Block(BlockOp::Write(..)))
}

impl<C: Channel> BlockDevice<'static> for Disk<C> {
    fn blocks(&self) -> u64 {
        self.blocks
    }

    /// A SCSI disk's answer is not awaited, so it shows in the next call.
    fn measure(&mut self) -> u64 {
        if self.unit.is_some() {
            self.wants_capacity = true;
        } else if let Some(sectors) = self.channel.sectors() {
            self.blocks = sectors / blk::SECTORS_PER_BLOCK;
        }
        self.blocks
    }

    fn submit(&mut self, request: BlockRequest<'static>) -> Result<(), BlockRequest<'static>> {
        let in_progress =
            self.waiting.len() + self.channel.depth() - self.free.len() + self.done.len();
        if self.free.is_empty() || in_progress >= REQUESTS_MAX {
            return Err(request);
        }
        let BlockRequest { tag, op } = request;
        let request = Request { tag, attempts: Attempts::default(), at: self.now };
        match self.refusal(&op) {
            Some(result) => self.complete(tag, op, result),
            None => self.send(request, Payload::Block(op)),
        }
        Ok(())
    }

    fn poll(&mut self) -> Option<Completion<'static>> {
        if self.done.is_empty() {
            self.receive();
        }
        self.done.pop_front()
    }
}

#[cfg(test)]
mod tests;
