//! One vhost-user connection: what the peer has set up, and the guest's queues.
//!
//! # Invariants
//!
//! * A queue runs from when it has its addresses and its kick descriptor until the peer asks for
//!   its position. It is passed over while its rings are not in guest memory.
//! * Every write to guest memory is followed by its entry in the log.

use super::image::Image;
use super::in_flight::Taken;
use super::mappings::{Mappings, REGIONS_MAX};
use super::request::{Command, DESCRIPTORS_MAX, DiskRequest, SECTOR, Status, ZEROED_SECTORS_MAX};
use crate::sys::procfs::Process;
use outrider_hal::BLOCK_BYTES;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use vhost::vhost_user::message::{
    VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags, VhostUserInflight,
    VhostUserLog, VhostUserMemoryRegion, VhostUserProtocolFeatures as Protocol,
    VhostUserShMemConfig, VhostUserSharedMsg, VhostUserSingleMemoryRegion, VhostUserVirtioFeatures,
    VhostUserVringAddrFlags, VhostUserVringState,
};
use vhost::vhost_user::{Error, GpuBackend, Result, VhostUserBackendReqHandlerMut};
use virtio_bindings::virtio_blk::{self as blk, virtio_blk_config as Config};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};
use virtio_queue::{Queue, QueueOwnedT, QueueT};
use vm_memory::GuestAddress;

/// Most queues. QEMU asks for one for each virtual CPU.
const QUEUES_MAX: u16 = 256;
/// Most buffers of a request's data, so that it fits into QEMU's default queue.
const SEGMENTS_MAX: u32 = 126;
/// The features of every disk.
const FEATURES: [u32; 8] = [
    VIRTIO_F_VERSION_1,
    VIRTIO_RING_F_EVENT_IDX,
    VIRTIO_RING_F_INDIRECT_DESC,
    blk::VIRTIO_BLK_F_SEG_MAX,
    blk::VIRTIO_BLK_F_BLK_SIZE,
    blk::VIRTIO_BLK_F_TOPOLOGY,
    blk::VIRTIO_BLK_F_FLUSH,
    blk::VIRTIO_BLK_F_MQ,
];

/// Whether the peer still has its end of a socket.
pub(super) fn is_open(socket: &UnixStream) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) != Ok(1)
}

/// The descriptor that the guest rings, while it is in the thread's epoll set.
struct Kick {
    file: File,
    epoll: Arc<OwnedFd>,
}

impl Drop for Kick {
    fn drop(&mut self) {
        // Closing it would not do: the peer has it open too. This cannot fail.
        let _ = epoll::delete(&self.epoll, &self.file);
    }
}

struct GuestQueue {
    queue: Queue,
    kick: Option<Kick>,
    call: Option<File>,
    is_enabled: bool,
    /// It runs, and its rings are in guest memory.
    is_usable: bool,
    /// The guest has not been told of a request that has ended.
    has_news: bool,
}

impl GuestQueue {
    fn is_running(&self) -> bool {
        self.queue.ready() && self.kick.is_some() && self.is_enabled
    }

    fn interrupt(&self) {
        // A full counter means that an interrupt is pending.
        let _ = self.call.as_ref().map(|call| rustix::io::write(call, &1u64.to_ne_bytes()));
    }

    fn mark_used_ring(&self, mappings: &Mappings) {
        let bytes = 6 + 8 * usize::from(self.queue.size());
        mappings.mark_written(GuestAddress(self.queue.used_ring()), bytes);
    }
}

/// The state of a connection.
pub(super) struct Connection {
    size: u64,
    is_read_only: bool,
    epoll: Arc<OwnedFd>,
    features: u64,
    pub(super) mappings: Mappings,
    queues: Vec<GuestQueue>,
    /// The queue to look at first.
    turn: usize,
}

impl Connection {
    /// A new connection. A kick wakes the waiter of `epoll`, with the token 0.
    pub(super) fn new(image: &Image, epoll: Arc<OwnedFd>) -> Connection {
        let (size, is_read_only) = (image.size(), image.export.spec.is_read_only);
        let (features, mappings, queues, turn) = Default::default();
        Connection { size, is_read_only, epoll, features, mappings, queues, turn }
    }

    /// Whether any queue runs.
    pub(super) fn is_running(&self) -> bool {
        self.queues.iter().any(GuestQueue::is_running)
    }

    /// Applies what a message has changed to the queues.
    pub(super) fn revalidate(&mut self) {
        for it in &mut self.queues {
            it.queue.set_event_idx(self.features >> VIRTIO_RING_F_EVENT_IDX & 1 == 1);
            it.is_usable = it.is_running() && it.queue.is_valid(&**self.mappings.guest());
        }
    }

    /// The next request, from each queue in turn. After `None`, the guest kicks for a new one.
    pub(super) fn take(&mut self) -> io::Result<Option<Taken>> {
        let memory = &**self.mappings.guest();
        for _ in 0..self.queues.len() {
            self.turn = (self.turn + 1) % self.queues.len();
            let it = &mut self.queues[self.turn];
            if !it.is_usable {
                continue;
            }
            let mut next = it.queue.iter(memory).map_err(io::Error::other)?.next();
            if next.is_none() {
                it.queue.enable_notification(memory).map_err(io::Error::other)?;
                it.mark_used_ring(&self.mappings);
                next = it.queue.iter(memory).map_err(io::Error::other)?.next();
            }
            let Some(chain) = next else { continue };
            return Ok(Some(Taken {
                queue: self.turn,
                head: chain.head_index(),
                request: DiskRequest::parse(chain, memory, self.size, self.is_read_only)
                    .map_err(io::Error::other)?,
                memory: Arc::clone(self.mappings.guest()),
                is_write_through: self.features >> blk::VIRTIO_BLK_F_FLUSH & 1 == 0,
            }));
        }
        Ok(None)
    }

    /// Returns requests to the guest.
    pub(super) fn complete(
        &mut self,
        ended: impl Iterator<Item = (Taken, Status)>,
    ) -> io::Result<()> {
        let memory = &**self.mappings.guest();
        for (Taken { queue, head, request, .. }, status) in ended {
            request.status.write(memory, &[status as u8]);
            let has_output = matches!(request.command, Command::Read(_) | Command::Identify);
            let output = if has_output { request.data.parts() } else { &[] };
            let mut written = 0;
            for (at, len) in output.iter().chain(request.status.parts()) {
                self.mappings.mark_written(*at, *len);
                written += len;
            }
            self.queues[queue]
                .queue
                .add_used(memory, head, written as u32)
                .map_err(io::Error::other)?;
            self.queues[queue].has_news = true;
        }
        for it in self.queues.iter_mut().filter(|it| it.has_news) {
            it.has_news = false;
            it.mark_used_ring(&self.mappings);
            if it.queue.needs_notification(memory).map_err(io::Error::other)? {
                it.interrupt();
            }
        }
        Ok(())
    }

    fn queue(&mut self, index: u32) -> Result<&mut GuestQueue> {
        while index < QUEUES_MAX.into() && self.queues.len() <= index as usize {
            let (queue, kick, call) = (Queue::new(DESCRIPTORS_MAX).map_err(refused)?, None, None);
            // QEMU before 7.2 never enables a queue of a disk.
            self.queues.push(GuestQueue {
                queue,
                kick,
                call,
                is_enabled: true,
                is_usable: false,
                has_news: false,
            });
        }
        self.queues.get_mut(index as usize).ok_or(Error::InvalidParam)
    }

    /// The device's configuration space.
    fn config(&self) -> Vec<u8> {
        let mut config = vec![0; size_of::<Config>()];
        let mut set = |at: usize, bytes: &[u8]| config[at..][..bytes.len()].copy_from_slice(bytes);
        let block = BLOCK_BYTES as u16 / SECTOR as u16;
        set(offset_of!(Config, capacity), &(self.size / SECTOR).to_le_bytes());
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
}

fn refused(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::ReqHandlerError(io::Error::other(error))
}

fn unsupported<T>() -> Result<T> {
    Err(Error::InvalidOperation("a disk has no use for this message"))
}

/// Accepts an eventfd, and makes it non-blocking.
fn eventfd(file: File) -> Result<File> {
    let link = Process::current().path(&format!("fd/{}", file.as_raw_fd()));
    if link.read_link().map_err(refused)?.as_os_str() != "anon_inode:[eventfd]" {
        return Err(Error::IncorrectFds);
    }
    rustix::io::ioctl_fionbio(&file, true).map(|()| file).map_err(refused)
}

impl VhostUserBackendReqHandlerMut for Connection {
    fn set_owner(&mut self) -> Result<()> {
        Ok(())
    }

    fn reset_owner(&mut self) -> Result<()> {
        self.reset_device()
    }

    fn reset_device(&mut self) -> Result<()> {
        self.queues.clear();
        Ok(())
    }

    fn get_features(&mut self) -> Result<u64> {
        let further: &[u32] = match self.is_read_only {
            true => &[blk::VIRTIO_BLK_F_RO],
            false => &[blk::VIRTIO_BLK_F_DISCARD, blk::VIRTIO_BLK_F_WRITE_ZEROES],
        };
        let vhost = VhostUserVirtioFeatures::PROTOCOL_FEATURES | VhostUserVirtioFeatures::LOG_ALL;
        Ok(FEATURES.iter().chain(further).fold(vhost.bits(), |all, bit| all | 1 << bit))
    }

    fn set_features(&mut self, features: u64) -> Result<()> {
        self.features = features;
        self.mappings.is_logging = features & VhostUserVirtioFeatures::LOG_ALL.bits() != 0;
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<Protocol> {
        Ok(Protocol::MQ | Protocol::CONFIG | Protocol::LOG_SHMFD | Protocol::CONFIGURE_MEM_SLOTS)
    }

    fn set_protocol_features(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn get_config(&mut self, offset: u32, size: u32, _: VhostUserConfigFlags) -> Result<Vec<u8>> {
        let bytes = self.config().into_iter().skip(offset as usize).chain(std::iter::repeat(0));
        Ok(bytes.take(size as usize).collect())
    }

    /// No field is writable, and a write has no effect.
    fn set_config(&mut self, _: u32, _: &[u8], _: VhostUserConfigFlags) -> Result<()> {
        Ok(())
    }

    fn get_max_mem_slots(&mut self) -> Result<u64> {
        Ok(REGIONS_MAX as u64)
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _: Option<bool>,
    ) -> Result<Option<Vec<u64>>> {
        self.mappings.clear();
        let added =
            regions.iter().zip(files).try_for_each(|(it, file)| self.mappings.add(it, file));
        added.map(|()| None).map_err(refused)
    }

    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _: Option<bool>,
    ) -> Result<Option<u64>> {
        self.mappings.add(region, file).map(|()| None).map_err(refused)
    }

    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        self.mappings.remove(region).map_err(refused)
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        self.mappings.set_log(file, log.mmap_offset, log.mmap_size).map_err(refused)
    }

    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(QUEUES_MAX.into())
    }

    fn set_vring_num(&mut self, index: u32, size: u32) -> Result<()> {
        self.queue(index)?.queue.try_set_size(size.try_into().map_err(refused)?).map_err(refused)
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        _: VhostUserVringAddrFlags,
        table: u64,
        used: u64,
        available: u64,
        _: u64,
    ) -> Result<()> {
        let [Some(table), Some(used), Some(available)] =
            [table, used, available].map(|at| self.mappings.translate(at))
        else {
            return Err(refused(
                "a queue is not in shared memory; give the guest's memory share=on",
            ));
        };
        let memory = Arc::clone(self.mappings.guest());
        let queue = &mut self.queue(index)?.queue;
        queue.try_set_desc_table_address(table).map_err(refused)?;
        queue.try_set_used_ring_address(used).map_err(refused)?;
        queue.try_set_avail_ring_address(available).map_err(refused)?;
        queue.set_next_used(queue.used_idx(&*memory, Ordering::Acquire).map_err(refused)?.0);
        queue.set_ready(true);
        Ok(())
    }

    fn set_vring_base(&mut self, index: u32, base: u32) -> Result<()> {
        self.queue(index).map(|it| it.queue.set_next_avail(base as u16))
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        let it = self.queue(index)?;
        it.kick = None;
        it.queue.set_ready(false);
        Ok(VhostUserVringState::new(index, it.queue.next_avail().into()))
    }

    fn set_vring_kick(&mut self, index: u8, file: Option<File>) -> Result<()> {
        let (file, epoll) = (eventfd(file.ok_or(Error::IncorrectFds)?)?, Arc::clone(&self.epoll));
        // Each write is an edge, so the counter is never read.
        let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&epoll, &file, epoll::EventData::new_u64(0), flags).map_err(refused)?;
        self.queue(index.into())?.kick = Some(Kick { file, epoll });
        Ok(())
    }

    fn set_vring_call(&mut self, index: u8, file: Option<File>) -> Result<()> {
        let it = self.queue(index.into())?;
        it.call = file.map(eventfd).transpose()?;
        // An interrupt through the previous descriptor may be lost.
        it.interrupt();
        Ok(())
    }

    fn set_vring_err(&mut self, _: u8, _: Option<File>) -> Result<()> {
        Ok(())
    }

    fn set_vring_enable(&mut self, index: u32, is_enabled: bool) -> Result<()> {
        self.queue(index).map(|it| it.is_enabled = is_enabled)
    }

    fn set_gpu_socket(&mut self, _: GpuBackend) -> Result<()> {
        unsupported()
    }

    fn get_shared_object(&mut self, _: VhostUserSharedMsg) -> Result<File> {
        unsupported()
    }

    fn get_inflight_fd(&mut self, _: &VhostUserInflight) -> Result<(VhostUserInflight, File)> {
        unsupported()
    }

    fn set_inflight_fd(&mut self, _: &VhostUserInflight, _: File) -> Result<()> {
        unsupported()
    }

    fn set_device_state_fd(
        &mut self,
        _: VhostTransferStateDirection,
        _: VhostTransferStatePhase,
        _: File,
    ) -> Result<Option<File>> {
        unsupported()
    }

    fn check_device_state(&mut self) -> Result<()> {
        unsupported()
    }

    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        unsupported()
    }
}
