//! One queue of a guest.
//!
//! The peer describes a queue in several messages, which a [`QueueSetup`] collects. That is what is
//! saved. A [`StartedQueue`] is built from it, and has the positions in the rings.
//!
//! # Invariants
//!
//! * It is started from when it has its addresses and its kick descriptor until the peer asks for
//!   its position.
//! * Its next available position is its used position plus the number of its requests in flight.

use super::super::mappings::Mappings;
use super::super::request::DESCRIPTORS_MAX;
use crate::sys::bundle::Fd;
use crate::sys::procfs::Process;
use rustix::event::epoll::{self, EventData, EventFlags};
use serde::{Deserialize, Serialize};
use std::io::{self, Error};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};

/// What the peer has set.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct QueueSetup {
    pub(super) size: u16,
    /// The available position at which it starts, or at which memory was last removed.
    pub(super) base: u16,
    /// The guest's addresses of the table, the used ring and the available ring.
    pub(super) rings: Option<[u64; 3]>,
    /// The address under which writes to the used ring are logged.
    pub(super) used_log: u64,
    /// `None` until the peer has said so.
    pub(super) is_enabled: Option<bool>,
    pub(super) kick: Option<Fd>,
    pub(super) call: Option<Fd>,
}

impl QueueSetup {
    pub(super) fn interrupt(&self) {
        if let Some(call) = &self.call {
            // A full counter means that an interrupt is pending.
            let _ = rustix::io::write(&call.0, &1u64.to_ne_bytes());
        }
    }

    /// Logs the whole used ring as written: three 16-bit fields, and 8 bytes for each entry.
    pub(super) fn log_used_ring(&self, mappings: &Mappings) {
        mappings.mark_written(GuestAddress(self.used_log), 6 + 8 * usize::from(self.size));
    }
}

/// Accepts an eventfd, and makes it non-blocking.
pub(super) fn eventfd(file: Fd) -> io::Result<Fd> {
    let link = Process::current().path(&format!("fd/{}", file.0.as_raw_fd()));
    if link.read_link()?.as_os_str() != "anon_inode:[eventfd]" {
        return Err(Error::other("a queue's descriptor is no eventfd"));
    }
    rustix::io::ioctl_fionbio(&file.0, true)?;
    Ok(file)
}

/// A queue that is started.
pub(super) struct StartedQueue {
    pub(super) index: usize,
    pub(super) queue: Queue,
    /// It is enabled, and its rings are in guest memory.
    pub(super) is_usable: bool,
    /// The guest has not been told of a request that has ended.
    pub(super) has_news: bool,
    kick: OwnedFd,
    epoll: Arc<OwnedFd>,
}

impl StartedQueue {
    /// Starts a queue if its setup is complete. A kick wakes the waiter of `epoll` with the token
    /// 0.
    pub(super) fn new(
        (index, setup): (usize, &QueueSetup),
        mappings: &Mappings,
        epoll: &Arc<OwnedFd>,
    ) -> io::Result<Option<StartedQueue>> {
        let Some(rings) = setup.rings else { return Ok(None) };
        let Some(kick) = &setup.kick else { return Ok(None) };

        let [table, used, available] = rings.map(GuestAddress);
        let build = || -> Result<Queue, virtio_queue::Error> {
            let mut queue = Queue::new(DESCRIPTORS_MAX)?;
            queue.try_set_size(setup.size)?;
            queue.try_set_desc_table_address(table)?;
            queue.try_set_used_ring_address(used)?;
            queue.try_set_avail_ring_address(available)?;

            // The peer may be about to map the ring again.
            let used = queue.used_idx(&**mappings.guest(), Ordering::Acquire);
            queue.set_next_used(used.map_or(setup.base, |used| used.0));
            queue.set_next_avail(setup.base);
            queue.set_ready(true);
            Ok(queue)
        };
        let queue = build().map_err(Error::other)?;

        let kick = kick.0.try_clone()?;
        // Each write is an edge, so the counter is never read.
        epoll::add(epoll, &kick, EventData::new_u64(0), EventFlags::IN | EventFlags::ET)?;
        let epoll = Arc::clone(epoll);
        Ok(Some(StartedQueue { index, queue, is_usable: false, has_news: false, kick, epoll }))
    }

    /// Makes a request that was taken the next available one again.
    ///
    /// Requests end out of order, but a queue's state must be one position. So this may overwrite
    /// an entry of the available ring, which virtio leaves to the driver. The entry has been
    /// consumed, and the driver cannot reuse it while the request is outstanding.
    pub(super) fn put_back(&mut self, head: u16, mappings: &Mappings) -> io::Result<()> {
        let position = self.queue.next_avail().wrapping_sub(1);
        // The ring has its flags and its index, and then the entries, 16 bits each.
        let offset = 4 + 2 * u64::from(position % self.queue.size());
        let entry = GuestAddress(self.queue.avail_ring().saturating_add(offset));

        mappings.guest().store(head.to_le(), entry, Ordering::Release).map_err(Error::other)?;
        mappings.mark_written(entry, 2);
        self.queue.set_next_avail(position);
        Ok(())
    }
}

impl Drop for StartedQueue {
    fn drop(&mut self) {
        // Closing it would not do: the peer has it open too. This cannot fail.
        let _ = epoll::delete(&self.epoll, &self.kick);
    }
}
