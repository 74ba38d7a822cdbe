//! What each message of the peer does to a connection.
//!
//! Some messages would take a queue or memory from a request in flight. So a whole message first
//! *waits*, while the export's thread asks what it would do, and is applied when that is safe. See
//! `docs/internals/mount/disks.md`.

use super::super::mappings::{REGIONS_MAX, Region};
use super::super::request::{SECTOR, ZEROED_SECTORS_MAX};
use super::message::{Message, malformed, send_message};
use super::queue::{StartedQueue, eventfd};
use super::queues::Queues;
use super::{Connection, Disk, LOG_ALL, PROTOCOL_FEATURES, Setup};
use outrider_hal::BLOCK_BYTES;
use std::io::{self, Error};
use std::mem::offset_of;
use vhost::vhost_user::message::{
    BackendReq, FrontendReq as Request, VhostUserProtocolFeatures as Protocol,
};
use virtio_bindings::virtio_blk::{self as blk, virtio_blk_config as Config};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};
use virtio_queue::QueueT;
use zerocopy::IntoBytes;

/// Most queues. QEMU asks for one for each virtual CPU.
const QUEUES_MAX: u16 = 256;
/// Most buffers of a request's data, so that it fits into QEMU's default queue.
const SEGMENTS_MAX: u32 = 126;
/// The features of every disk.
const FEATURES: [u32; 10] = [
    LOG_ALL,
    PROTOCOL_FEATURES,
    VIRTIO_F_VERSION_1,
    VIRTIO_RING_F_EVENT_IDX,
    VIRTIO_RING_F_INDIRECT_DESC,
    blk::VIRTIO_BLK_F_SEG_MAX,
    blk::VIRTIO_BLK_F_BLK_SIZE,
    blk::VIRTIO_BLK_F_TOPOLOGY,
    blk::VIRTIO_BLK_F_FLUSH,
    blk::VIRTIO_BLK_F_MQ,
];
const PROTOCOL: Protocol = Protocol::MQ
    .union(Protocol::REPLY_ACK)
    .union(Protocol::BACKEND_REQ)
    .union(Protocol::CONFIG)
    .union(Protocol::LOG_SHMFD)
    .union(Protocol::CONFIGURE_MEM_SLOTS);

impl Connection {
    /// What the waiting message asks for, if there is one and it is valid.
    fn waiting_request(&self) -> Option<Request> {
        if !self.has_message() {
            return None;
        }
        self.setup.message.request().ok()
    }

    /// Whether the waiting message stops a queue or removes memory, so that no request may be in
    /// flight. QEMU waits for a reply under its global lock, so no other message is delayed.
    pub(in super::super) fn needs_drain(&self) -> bool {
        let message = &self.setup.message;
        match self.waiting_request() {
            Some(
                Request::RESET_OWNER
                | Request::RESET_DEVICE
                | Request::SET_MEM_TABLE
                | Request::REM_MEM_REG,
            ) => true,
            Some(Request::SET_FEATURES) => {
                message.field(0).is_ok_and(|features: u64| features >> LOG_ALL & 1 == 1)
                    && !self.mappings.has_whole_log()
            }
            _ => self.queue_to_stop(message).is_some(),
        }
    }

    /// Whether a queue is started, and still is after the waiting message.
    pub(in super::super) fn keeps_running(&self) -> bool {
        let message = &self.setup.message;
        match self.waiting_request() {
            Some(Request::RESET_OWNER | Request::RESET_DEVICE) => false,
            Some(Request::GET_VRING_BASE) => {
                self.started.len() > usize::from(self.queue_to_stop(message).is_some())
            }
            _ => self.is_running(),
        }
    }

    /// The position in `started` of the queue that a message stops, or starts again with a change.
    fn queue_to_stop(&self, message: &Message) -> Option<usize> {
        if !message.is_whole() {
            return None;
        }
        let request = message.request().ok()?;
        let index = queue_index(request, message).ok()?;
        let at = self.started.iter().position(|started| started.index == index)?;

        let stops = match request {
            // QEMU repeats the addresses when a migration begins.
            Request::SET_VRING_ADDR => self.rings(message).ok() != self.setup.queues[index].rings,
            Request::GET_VRING_BASE
            | Request::SET_VRING_BASE
            | Request::SET_VRING_NUM
            | Request::SET_VRING_KICK => true,
            _ => false,
        };
        stops.then_some(at)
    }

    /// Applies and answers the waiting message.
    pub(in super::super) fn handle_message(&mut self, disk: Disk) -> io::Result<()> {
        let mut message = std::mem::take(&mut self.setup.message);
        let reply = self.apply(&mut message, disk)?;
        self.revalidate();

        let is_acknowledged =
            message.needs_reply() && self.setup.protocol & Protocol::REPLY_ACK.bits() != 0;
        match reply {
            Some(body) => message.reply(&self.setup.socket, &body),
            None if is_acknowledged => message.reply(&self.setup.socket, &[0; 8]),
            None => Ok(()),
        }
    }

    /// Returns the body of the reply, if the request has one.
    fn apply(&mut self, message: &mut Message, disk: Disk) -> io::Result<Option<Vec<u8>>> {
        let number = |number: u64| Ok(Some(number.as_bytes().to_vec()));
        let request = message.request()?;

        // The rings may be in the memory that goes, so the positions are recorded first.
        if matches!(request, Request::SET_MEM_TABLE | Request::REM_MEM_REG) {
            for started in &self.started {
                self.setup.queues.change(started.index).base = started.queue.next_avail();
            }
        }

        match request {
            // No field of the configuration is writable, and no error is signalled.
            Request::SET_OWNER | Request::SET_CONFIG | Request::SET_VRING_ERR => {}
            Request::RESET_OWNER | Request::RESET_DEVICE => {
                self.started = Vec::new();
                self.setup.queues = Queues::default();
            }
            Request::GET_FEATURES => return number(features(disk)),
            Request::GET_PROTOCOL_FEATURES => return number(PROTOCOL.bits()),
            Request::GET_QUEUE_NUM => return number(QUEUES_MAX.into()),
            Request::GET_MAX_MEM_SLOTS => return number(REGIONS_MAX as u64),
            Request::SET_FEATURES => self.setup.features = message.field(0)?,
            Request::SET_PROTOCOL_FEATURES => self.setup.protocol = message.field(0)?,
            Request::SET_BACKEND_REQ_FD => self.setup.channel = Some(message.file()?),
            Request::GET_CONFIG => return self.read_config(message, disk).map(Some),
            Request::SET_MEM_TABLE => {
                self.mappings.clear();
                let count = message.field::<u32>(0)? as usize;
                for nth in 0..count {
                    self.mappings.add(region(message, nth)?, message.file()?)?;
                }
            }
            Request::ADD_MEM_REG => self.mappings.add(region(message, 0)?, message.file()?)?,
            Request::REM_MEM_REG => self.mappings.remove(region(message, 0)?)?,
            Request::SET_LOG_BASE => {
                let [bytes, offset] = message.field(0)?;
                self.mappings.set_log(message.file()?, offset, bytes)?;
                return Ok(Some(message.body().to_vec()));
            }
            request => return self.apply_to_queue(request, message),
        }
        Ok(None)
    }

    /// The reply to a `GET_CONFIG`. Bytes beyond the configuration space are zeros.
    fn read_config(&mut self, message: &Message, disk: Disk) -> io::Result<Vec<u8>> {
        let head @ [offset, size, _]: [u32; 3] = message.field(0)?;
        if message.body().len() != size_of_val(&head) + size as usize {
            return Err(malformed());
        }

        let mut bytes = config(disk).get(offset as usize..).unwrap_or_default().to_vec();
        bytes.resize(size as usize, 0);
        self.setup.known_size = disk.size;
        Ok([head.as_bytes(), &bytes].concat())
    }

    /// Applies a message about one queue. Returns the body of the reply, if the request has one.
    fn apply_to_queue(
        &mut self,
        request: Request,
        message: &mut Message,
    ) -> io::Result<Option<Vec<u8>>> {
        let index = queue_index(request, message)?;
        let rings = self.rings(message);

        // A queue that the message changes is stopped, and starts again below at its position.
        let stopped = self.queue_to_stop(message).map(|at| self.started.swap_remove(at));
        let queue = self.setup.queues.change(index);
        let value = message.field::<u32>(4)?;
        if let Some(stopped) = stopped {
            queue.base = stopped.queue.next_avail();
        }

        match request {
            Request::GET_VRING_BASE => {
                queue.kick = None;
                queue.rings = None;
                return Ok(Some([index as u32, queue.base.into()].as_bytes().to_vec()));
            }
            Request::SET_VRING_NUM => queue.size = value.try_into().map_err(|_| malformed())?,
            Request::SET_VRING_BASE => queue.base = value as u16,
            Request::SET_VRING_ENABLE => queue.is_enabled = Some(value != 0),
            Request::SET_VRING_KICK => queue.kick = Some(eventfd(message.file()?)?),
            Request::SET_VRING_ADDR => {
                let [_, used, _] = *queue.rings.insert(rings?);
                queue.used_log = if value & 1 == 1 { message.field(32)? } else { used };
            }
            Request::SET_VRING_CALL => queue.call = message.files.pop().map(eventfd).transpose()?,
            _ => unreachable!("no other request has a queue"),
        }

        if !self.started.iter().any(|started| started.index == index) {
            self.started.extend(StartedQueue::new((index, queue), &self.mappings, &self.epoll)?);
        }

        // An interrupt through the previous descriptor may be lost. A stopped queue must send none.
        if matches!(request, Request::SET_VRING_CALL | Request::SET_VRING_KICK)
            && self.started.iter().any(|started| started.index == index)
        {
            queue.interrupt();
        }
        Ok(None)
    }

    /// The guest's addresses of the rings in a `SET_VRING_ADDR`.
    fn rings(&self, message: &Message) -> io::Result<[u64; 3]> {
        match message.field::<[u64; 3]>(8)?.map(|at| self.mappings.translate(at)) {
            [Some(table), Some(used), Some(available)] => Ok([table.0, used.0, available.0]),
            _ => Err(Error::other(
                "a queue is not in shared memory; give the guest's memory share=on",
            )),
        }
    }

    /// Has the peer read the disk's size again, unless it has read this one. QEMU ignores that
    /// while the guest is stopped, so the caller repeats it.
    pub(in super::super) fn announce_size(&self, size: u64) {
        if let Setup { channel: Some(channel), known_size, .. } = &self.setup
            && *known_size != size
            && self.is_running()
        {
            // A peer that does not read this channel keeps the old size.
            let _ = send_message(&channel.0, BackendReq::CONFIG_CHANGE_MSG.into(), 0, &[]);
        }
    }
}

/// The queue that a message is about. Any other message is not one for a disk.
fn queue_index(request: Request, message: &Message) -> io::Result<usize> {
    let index = match request {
        Request::SET_VRING_KICK | Request::SET_VRING_CALL => message.field::<u64>(0)? & 0xff,
        Request::GET_VRING_BASE
        | Request::SET_VRING_BASE
        | Request::SET_VRING_NUM
        | Request::SET_VRING_ADDR
        | Request::SET_VRING_ENABLE => message.field::<u32>(0)?.into(),
        _ => return Err(Error::other(format!("a disk has no use for message {}", request as u32))),
    };
    if index >= QUEUES_MAX.into() {
        return Err(malformed());
    }
    Ok(index as usize)
}

/// A region of guest memory in a message. The regions follow the first 8 bytes of its body.
fn region(message: &Message, nth: usize) -> io::Result<Region> {
    message.field::<[u64; 4]>(8 + 32 * nth).map(Region::from)
}

fn features(disk: Disk) -> u64 {
    let further: &[u32] = if disk.is_read_only {
        &[blk::VIRTIO_BLK_F_RO]
    } else {
        &[blk::VIRTIO_BLK_F_DISCARD, blk::VIRTIO_BLK_F_WRITE_ZEROES]
    };
    FEATURES.iter().chain(further).fold(0, |all, bit| all | 1 << bit)
}

/// The device's configuration space.
fn config(disk: Disk) -> Vec<u8> {
    let mut config = vec![0; size_of::<Config>()];
    let mut set = |at: usize, bytes: &[u8]| config[at..][..bytes.len()].copy_from_slice(bytes);
    let block = BLOCK_BYTES as u16 / SECTOR as u16;

    set(offset_of!(Config, capacity), &(disk.size / SECTOR).to_le_bytes());
    set(offset_of!(Config, physical_block_exp), &[block.ilog2() as u8]);
    set(offset_of!(Config, min_io_size), &block.to_le_bytes());
    set(offset_of!(Config, wce), &[1]);
    set(offset_of!(Config, num_queues), &QUEUES_MAX.to_le_bytes());
    set(offset_of!(Config, write_zeroes_may_unmap), &[1]);

    for (at, value) in [
        (offset_of!(Config, seg_max), SEGMENTS_MAX),
        (offset_of!(Config, blk_size), SECTOR as u32),
        (offset_of!(Config, max_discard_sectors), ZEROED_SECTORS_MAX),
        (offset_of!(Config, max_discard_seg), 1),
        (offset_of!(Config, discard_sector_alignment), block.into()),
        (offset_of!(Config, max_write_zeroes_sectors), ZEROED_SECTORS_MAX),
        (offset_of!(Config, max_write_zeroes_seg), 1),
    ] {
        set(at, &value.to_le_bytes());
    }
    config
}
