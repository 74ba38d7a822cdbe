//! A vhost-user front end with two queues, in the place of QEMU and its guest.

use crate::process::until;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use vhost::vhost_user::message::{VhostUserConfigFlags, VhostUserHeaderFlag};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VhostUserDirtyLogRegion, VhostUserMemoryRegionInfo, VringConfigData};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory};
use vmm_sys_util::eventfd::EventFd;
use zerocopy::IntoBytes;

pub(super) const READ: u64 = 0;
pub(super) const WRITE: u64 = 1;
pub(super) const FLUSH: u64 = 4;
pub(super) const IDENTIFY: u64 = 8;
pub(super) const DISCARD: u64 = 11;
pub(super) const ZERO: u64 = 13;

pub(super) const MEMORY: u64 = 32 << 20;
const QUEUE_SIZE: u64 = 512;
/// The front end's own address of guest memory.
const BASE: u64 = 1 << 40;
/// The address of the first request's header. Its data follows in the next page.
pub(super) const BUFFERS: u64 = 1 << 20;

/// A request's type, its offset, and its data, or as many bytes as it reads.
pub(super) type Request = (u64, u64, Vec<u8>);

/// The addresses of a queue's table, available ring and used ring.
pub(super) fn rings(queue: usize) -> [u64; 3] {
    [1, 2, 3].map(|nth| (4 * queue as u64 + nth) << 14)
}

fn shared_memory(bytes: u64) -> File {
    let file = File::from(memfd_create("guest", MemfdFlags::CLOEXEC).unwrap());
    file.set_len(bytes).unwrap();
    file
}

pub(super) struct Guest {
    pub(super) memory: File,
    /// The log of written pages.
    pub(super) log: File,
    pub(super) capacity: u64,
    /// Buffers begin this many bytes after a page boundary.
    pub(super) skew: u64,
    connection: Option<(Frontend, UnixStream)>,
    kick: EventFd,
    available: [u16; 2],
    /// The header's address and the data's length, for each request in flight.
    sent: Vec<(u64, usize)>,
}

impl Guest {
    pub(super) fn on(socket: &Path) -> Guest {
        let (memory, log, kick) = (
            shared_memory(MEMORY),
            shared_memory(4096),
            EventFd::new(nix::libc::EFD_CLOEXEC).unwrap(),
        );
        let (capacity, skew, connection, available, sent) = Default::default();
        let mut guest = Guest { memory, log, capacity, skew, connection, kick, available, sent };
        guest.connect(socket);
        guest
    }

    /// Starts the queues after their last completed requests, as QEMU does.
    pub(super) fn connect(&mut self, socket: &Path) {
        let socket = UnixStream::connect(socket).unwrap();
        let mut front = Frontend::from_stream(socket.try_clone().unwrap(), 2);
        front.set_owner().unwrap();
        front.set_features(front.get_features().unwrap()).unwrap();
        let protocol = front.get_protocol_features().unwrap();
        front.set_protocol_features(protocol).unwrap();
        front.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
        let (_, sectors) = front.get_config(0, 8, VhostUserConfigFlags::empty(), &[0; 8]).unwrap();
        self.capacity = 512 * u64::from_le_bytes(sectors.try_into().unwrap());
        // Some buffers cross the border between the regions.
        let regions =
            [(0, 2 << 20), (2 << 20, MEMORY)].map(|(at, end)| VhostUserMemoryRegionInfo {
                guest_phys_addr: at,
                memory_size: end - at,
                userspace_addr: BASE + at,
                mmap_offset: at,
                mmap_handle: self.memory.as_raw_fd(),
            });
        front.set_mem_table(&regions).unwrap();
        let log = VhostUserDirtyLogRegion {
            mmap_size: 4096,
            mmap_offset: 0,
            mmap_handle: self.log.as_raw_fd(),
        };
        front.set_log_base(0, Some(log)).unwrap();
        self.connection = Some((front, socket));
        self.start_queues();
    }

    pub(super) fn start_queues(&self) {
        let mut front = self.connection.as_ref().unwrap().0.clone();
        for queue in 0..2 {
            let [desc_table_addr, avail_ring_addr, used_ring_addr] =
                rings(queue).map(|at| BASE + at);
            let config = VringConfigData {
                desc_table_addr,
                avail_ring_addr,
                used_ring_addr,
                ..Default::default()
            };
            front.set_vring_num(queue, QUEUE_SIZE as u16).unwrap();
            front.set_vring_base(queue, self.used(queue)).unwrap();
            front.set_vring_addr(queue, &config).unwrap();
            front.set_vring_kick(queue, &self.kick).unwrap();
            front.set_vring_enable(queue, true).unwrap();
        }
    }

    /// Sets up a further queue with this index, which stays stopped.
    pub(super) fn add_queue(&self, index: usize) {
        let mut front = self.connection.as_ref().unwrap().0.clone();
        front.get_queue_num().unwrap();
        front.set_vring_num(index, 1).unwrap();
    }

    pub(super) fn interrupts_through_new_descriptor(&self) -> bool {
        let call = EventFd::new(nix::libc::EFD_CLOEXEC | nix::libc::EFD_NONBLOCK).unwrap();
        self.connection.as_ref().unwrap().0.set_vring_call(0, &call).unwrap();
        call.read().is_ok()
    }

    /// Stops the queues, which must have no request in flight afterwards.
    pub(super) fn stop(&self) {
        for queue in 0..2 {
            let next = self.connection.as_ref().unwrap().0.get_vring_base(queue).unwrap();
            assert_eq!(next, u32::from(self.used(queue)));
        }
    }

    pub(super) fn is_disconnected(&self) -> bool {
        let socket = PollFd::new(&self.connection.as_ref().unwrap().1, PollFlags::RDHUP);
        poll(&mut [socket], Some(&Timespec::default())) == Ok(1)
    }

    fn get(&self, at: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.memory.read_exact_at(&mut bytes, at).unwrap();
        bytes
    }

    pub(super) fn put(&self, at: u64, bytes: &[u8]) {
        self.memory.write_all_at(bytes, at).unwrap();
    }

    fn used(&self, queue: usize) -> u16 {
        u16::from_le_bytes(self.get(rings(queue)[2] + 2, 2).try_into().unwrap())
    }

    /// Writes the descriptors of requests, for the queues in turn.
    pub(super) fn prepare(&mut self, requests: &[Request]) {
        let mut header = BUFFERS;
        for (number, (kind, at, data)) in requests.iter().enumerate() {
            let (queue, head, buffer) =
                (number % 2, number as u64 / 2 * 3, header + 4096 + self.skew);
            self.put(header, [*kind, at / 512, 0xff].as_bytes());
            self.put(buffer, data);
            let flags = if [READ, IDENTIFY].contains(kind) { 3 } else { 1 };
            let chain =
                [(header, 16, 1, 1), (buffer, data.len() as u64, flags, 2), (header + 16, 1, 2, 0)];
            let chain =
                chain.map(|(at, len, flags, next)| [at, len | flags << 32 | (head + next) << 48]);
            self.put(rings(queue)[0] + 16 * head, chain.as_bytes());
            let slot = u64::from(self.available[queue]) % QUEUE_SIZE;
            self.put(rings(queue)[1] + 4 + 2 * slot, &(head as u16).to_le_bytes());
            self.available[queue] += 1;
            self.sent.push((header, data.len()));
            header = (buffer + data.len() as u64).next_multiple_of(4096);
        }
    }

    /// Makes the prepared requests available.
    pub(super) fn publish(&self) {
        let file = FileOffset::new(self.memory.try_clone().unwrap(), 0);
        let mapped: MmapRegion = MmapRegion::from_file(file, BUFFERS as usize).unwrap();
        for (queue, available) in self.available.into_iter().enumerate() {
            let index: &AtomicU16 = mapped.get_atomic_ref(rings(queue)[1] as usize + 2).unwrap();
            index.store(available, Ordering::SeqCst);
        }
        self.kick();
    }

    pub(super) fn kick(&self) {
        self.kick.write(1).unwrap();
    }

    pub(super) fn is_idle(&self) -> bool {
        [0, 1].map(|queue| self.used(queue)) == self.available
    }

    /// Waits for all requests. Returns the data of each, or its status.
    pub(super) fn finish(&mut self) -> Vec<Result<Vec<u8>, u8>> {
        until("the requests end", || self.is_idle().then_some(()));
        let sent = std::mem::take(&mut self.sent);
        let result = |(header, len)| match self.get(header + 16, 1)[0] {
            0 => Ok(self.get(header + 4096 + self.skew, len)),
            status => Err(status),
        };
        sent.into_iter().map(result).collect()
    }

    pub(super) fn send(&mut self, requests: &[Request]) {
        self.prepare(requests);
        self.publish();
    }

    pub(super) fn run(&mut self, kind: u64, at: u64, data: &[u8]) -> Result<Vec<u8>, u8> {
        self.send(&[(kind, at, data.to_vec())]);
        self.finish().remove(0)
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // A fork of another test may have the socket too.
        let _ = self.connection.as_ref().map(|(_, socket)| socket.shutdown(Shutdown::Both));
    }
}
