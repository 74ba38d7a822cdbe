//! The request queue of a virtio-blk device or a virtio-scsi controller.
//!
//! # Invariants
//!
//! * The device transfers directly to and from the submitter's block, without a copy.
//! * While the device may use a block, it is held as a pointer. It becomes a reference again when
//!   the request ends.
//! * A device that violates the protocol is reset, so that it no longer accesses memory. All its
//!   pending and later requests end without a response.
//!
//! The driver handles no interrupts. The event loop polls it.

use super::{Device, Dma, NO_MEMORY, Place};
use crate::machine::log::warning;
use crate::machine::trace::event;
use core::ptr::NonNull;
use heapless::Vec;
use outrider_core::arena::Arena;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, BlockOp};
use outrider_unikernel::disk::channel::{
    Channel, DATA_BYTES, DEPTH, HEADER_BYTES, NO_RESPONSE, Payload, RESPONSE_BYTES, Response,
};
use outrider_unikernel::ring::{BUFFERS_MAX, Ring, Violation};
use virtio_drivers::transport::{DeviceStatus, DeviceType, Transport as _};

/// A disk of this machine.
pub(crate) type Disk = outrider_unikernel::disk::Disk<RequestQueue>;

const DESCRIPTORS: usize = (DEPTH * BUFFERS_MAX).next_power_of_two();

const BLK_QUEUE: u16 = 0;
const BLK_READ_ONLY: u64 = 1 << 5;
const BLK_FLUSH: u64 = 1 << 9;
/// The control queue and the event queue before it are not used.
const SCSI_QUEUE: u16 = 2;

/// The memory that the device accesses, apart from blocks.
struct Buffers {
    headers: [[u8; HEADER_BYTES]; DEPTH],
    responses: [Response; DEPTH],
    data: [u8; DATA_BYTES as usize],
}

/// The payload of a request in flight.
enum Lent {
    Read(BlockNo, NonNull<Block>),
    Write(BlockNo, NonNull<Block>),
    Other(Payload),
}

/// A request queue. See the module.
pub(crate) struct RequestQueue {
    device: Device,
    is_scsi: bool,
    ring: Ring<Dma>,
    buffers: *mut Buffers,
    lent: [Option<Lent>; DEPTH],
}

/// Initialises a disk or a controller. An error is the reason why it cannot be used.
pub(crate) fn open(place: Place, arena: &mut Arena<'static>) -> Result<Disk, &'static str> {
    let mut device = Device::open(place)?;
    let is_scsi = device.transport.device_type() == DeviceType::ScsiHost;
    let (wanted, index) =
        if is_scsi { (0, SCSI_QUEUE) } else { (BLK_READ_ONLY | BLK_FLUSH, BLK_QUEUE) };
    let features = device.negotiate(wanted)?;
    let ring = device.ring(index, DESCRIPTORS, arena)?;
    let zeroed = |_| Buffers { headers: [[0; _]; _], responses: [[0; _]; _], data: [0; _] };
    let buffers = arena.slice(1, zeroed).map_err(|_| NO_MEMORY)?.as_mut_ptr();
    device.transport.finish_init();
    event!(Disk, Debug, "virtio: disk ready: scsi={=bool} features={=u64:#x}", is_scsi, features);
    let queue = RequestQueue { device, is_scsi, ring, buffers, lent: [const { None }; DEPTH] };
    Ok(match is_scsi {
        true => Disk::scsi(queue),
        false => Disk::blk(queue, features & BLK_READ_ONLY != 0, features & BLK_FLUSH != 0),
    })
}

impl RequestQueue {
    /// Notifies the device of the requests sent since the last call.
    pub(crate) fn kick(&mut self) {
        self.device.kick(&mut self.ring);
    }

    /// Whether a request has ended. No interrupt may follow for it.
    pub(crate) fn ready(&self) -> bool {
        self.ring.has_used() || self.ring.is_broken() && self.lent.iter().any(Option::is_some)
    }

    /// Acknowledges the device's interrupt. Returns `true` if one was pending.
    pub(crate) fn acknowledge(&mut self) -> bool {
        self.device.acknowledge()
    }

    /// Prepares a payload. Returns the buffer that the device reads, and the one that it writes.
    fn lend(&mut self, id: u8, payload: Payload) -> [Option<NonNull<[u8]>>; 2] {
        let bytes =
            |block: &NonNull<Block>| NonNull::slice_from_raw_parts(block.cast(), BLOCK_BYTES);
        // SAFETY: only one request at a time uses these bytes, and it calls this before it is sent.
        let data = |bytes: usize| unsafe { &mut (&mut (*self.buffers).data)[..bytes] };
        let lent = self.lent[usize::from(id)].insert(match payload {
            Payload::Block(BlockOp::Read(at, block)) => Lent::Read(at, block.into()),
            Payload::Block(BlockOp::Write(at, block)) => Lent::Write(at, block.into()),
            other => Lent::Other(other),
        });
        match &*lent {
            Lent::Read(_, block) => [None, Some(bytes(block))],
            Lent::Write(_, block) => [Some(bytes(block)), None],
            Lent::Other(Payload::Block(_)) => [None, None],
            Lent::Other(Payload::In(bytes)) => {
                let data = data((*bytes).into());
                data.fill(0);
                [None, Some(data.into())]
            }
            Lent::Other(Payload::Out(parameters)) => {
                let data = data(parameters.len());
                data.copy_from_slice(parameters);
                [Some(data.into()), None]
            }
        }
    }

    /// Resets a device that has violated the protocol. After that it accesses no guest memory
    /// (virtio 1.2, 2.4.2).
    fn reset(&mut self) {
        warning!("disk: the device has violated the virtio protocol, and is no longer used");
        self.device.transport.set_status(DeviceStatus::empty());
        while self.device.transport.get_status() != DeviceStatus::empty() {
            core::hint::spin_loop();
        }
    }
}

impl Channel for RequestQueue {
    fn depth(&self) -> usize {
        self.ring.size() / BUFFERS_MAX
    }

    fn send(&mut self, id: u8, header: &[u8], payload: Payload) {
        let ([data_out, data_in], index) = (self.lend(id, payload), usize::from(id));
        if self.ring.is_broken() {
            return;
        }
        // SAFETY: this request is not in flight, so the driver owns its header and its response.
        let (copy, response) =
            unsafe { (&mut (*self.buffers).headers[index], &mut (*self.buffers).responses[index]) };
        let copy = &mut copy[..header.len()];
        copy.copy_from_slice(header);
        *response = NO_RESPONSE;
        let chain = match self.is_scsi {
            true => [
                Some(copy.into()),
                data_out,
                Some((&mut response[..RESPONSE_BYTES]).into()),
                data_in,
            ],
            false => [Some(copy.into()), data_out, data_in, Some((&mut response[..1]).into())],
        };
        let chain: Vec<_, BUFFERS_MAX> = chain.into_iter().flatten().collect();
        // SAFETY: the buffers belong to the request, and are not accessed until it has ended.
        unsafe { self.ring.add(id, &chain, 1 + u8::from(data_out.is_some())) };
        event!(Disk, Trace, "virtio: disk request queued: id={=u8}", id);
    }

    fn receive(&mut self) -> Option<(u8, Payload, Response)> {
        let was_broken = self.ring.is_broken();
        let (index, response) = match self.ring.take() {
            Ok(used) => {
                let index = usize::from(used?.0);
                // SAFETY: the device has finished with the response.
                (index, unsafe { (*self.buffers).responses[index] })
            }
            Err(Violation) => {
                if !was_broken {
                    self.reset();
                }
                (self.lent.iter().position(Option::is_some)?, NO_RESPONSE)
            }
        };
        // The status of virtio-blk; or that of SCSI, the controller's, and the sense data.
        let (status, shown) = if self.is_scsi { (10..12, 10..26) } else { (0..1, 0..1) };
        match response[status].iter().all(|byte| *byte == 0) {
            true => event!(Disk, Trace, "virtio: disk request used: id={=usize}", index),
            false => event!(Disk, Debug, "virtio: disk error: {=[u8]:#x}", response[shown]),
        }
        // SAFETY: the block came as an exclusive reference, which was not used since, and the
        // device is done with it.
        let block = |block: NonNull<Block>| unsafe { &mut *block.as_ptr() };
        let payload = match self.lent[index].take().expect("the ring returns each token once") {
            Lent::Read(at, addr) => Payload::Block(BlockOp::Read(at, block(addr))),
            Lent::Write(at, addr) => Payload::Block(BlockOp::Write(at, block(addr))),
            Lent::Other(payload) => payload,
        };
        Some((index as u8, payload, response))
    }

    fn data(&self) -> &[u8] {
        // SAFETY: the request that used these bytes has ended.
        unsafe { &(*self.buffers).data }
    }

    fn sectors(&self) -> Option<u64> {
        let read = || self.device.transport.read_config_space::<[u32; 2]>(0);
        let [low, high] = self.device.transport.read_consistent(read).ok()?;
        Some(u64::from(high) << 32 | u64::from(low))
    }
}
