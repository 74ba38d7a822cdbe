//! One vhost-user connection: what the peer has set up, and the guest's queues.
//!
//! The peer's messages only set things up: features, the guest's memory, and where the queues are
//! in that. The guest then puts requests into a queue's *available ring*, and *kicks* an eventfd.
//! The export returns them in the *used ring*, and interrupts the guest. During a migration, the
//! *log* tells the peer which pages the export has written. See `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * A request is taken only from a queue that is started and enabled, and whose rings are in guest
//!   memory. During a migration, the log must also cover all of that memory.
//! * Every write to guest memory is followed by its entry in the log.
//! * Each request in flight is in the [`Ledger`]. With that, the [`Setup`] and the mappings,
//!   another process can continue the connection.

mod message;
mod protocol;
mod queue;
mod queues;

use super::in_flight::Taken;
use super::ledger::Ledger;
use super::mappings::{Mappings, SavedMappings};
use super::request::{Command, Disk, DiskRequest, Status};
use crate::sys::bundle::{self, Fd};
use message::Message;
use queue::StartedQueue;
use queues::Queues;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use std::io::{self, Error};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use virtio_bindings::virtio_blk::VIRTIO_BLK_F_FLUSH;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;
use virtio_queue::{QueueOwnedT, QueueT};

/// The feature bits of vhost: writes are to be logged, and queues begin disabled.
const LOG_ALL: u32 = 26;
const PROTOCOL_FEATURES: u32 = 30;

/// Whether the peer still has its end of a socket.
pub(super) fn is_open(socket: &UnixStream) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) != Ok(1)
}

/// The socket, and what the peer has set up through it, but for its memory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Setup {
    #[serde(with = "bundle::descriptor")]
    socket: UnixStream,
    /// The next message, which has not been applied.
    message: Message,
    features: u64,
    protocol: u64,
    /// The socket for requests to the peer.
    channel: Option<Fd>,
    /// The disk's size when the peer last read it, or 0: QEMU does not when it connects again.
    known_size: u64,
    queues: Queues,
}

/// A connection for another process. The sender only borrows its [`Setup`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedConnection<S = Setup> {
    setup: S,
    mappings: SavedMappings,
}

impl SavedConnection {
    /// A connection that has just been accepted.
    pub(super) fn new(socket: UnixStream) -> SavedConnection {
        let setup = Setup {
            socket,
            message: Message::default(),
            features: 0,
            protocol: 0,
            channel: None,
            known_size: 0,
            queues: Queues::default(),
        };
        SavedConnection { setup, mappings: SavedMappings::default() }
    }

    pub(super) fn socket(&self) -> &UnixStream {
        &self.setup.socket
    }
}

/// The state of a connection.
pub(super) struct Connection {
    setup: Setup,
    pub(super) mappings: Mappings,
    epoll: Arc<OwnedFd>,
    started: Vec<StartedQueue>,
    /// The started queue to look at first.
    turn: usize,
}

impl Connection {
    /// Continues a connection, with the requests that `ledger` has in flight as the next ones. A
    /// kick wakes the waiter of `epoll`, with the token 0.
    pub(super) fn restore(
        SavedConnection { mut setup, mappings }: SavedConnection,
        ledger: &Ledger,
        epoll: Arc<OwnedFd>,
    ) -> io::Result<Connection> {
        setup.queues.load()?;
        let mut mappings = Mappings::restore(mappings)?;
        mappings.is_logging = setup.features >> LOG_ALL & 1 == 1;

        let mut started = Vec::new();
        for (index, queue_setup) in setup.queues.iter().enumerate() {
            let Some(mut restarted) = StartedQueue::new((index, queue_setup), &mappings, &epoll)?
            else {
                continue;
            };

            // Every request that was taken is in the used ring or in the ledger.
            let next_used = restarted.queue.next_used();
            let heads = ledger.unfinished(index, next_used);
            restarted.queue.set_next_avail(next_used.wrapping_add(heads.len() as u16));
            for head in heads {
                restarted.put_back(head, &mappings)?;
            }

            // A crash may have come between a completion and these.
            queue_setup.log_used_ring(&mappings);
            queue_setup.interrupt();
            started.push(restarted);
        }

        let mut connection = Connection { setup, mappings, epoll, started, turn: 0 };
        connection.revalidate();
        Ok(connection)
    }

    pub(super) fn save(&mut self) -> io::Result<SavedConnection<&Setup>> {
        self.setup.queues.store()?;
        Ok(SavedConnection { setup: &self.setup, mappings: self.mappings.save()? })
    }

    pub(super) fn socket(&self) -> &UnixStream {
        &self.setup.socket
    }

    /// Reads from the socket until a message waits, or the socket is empty.
    pub(super) fn receive(&mut self) -> io::Result<()> {
        self.setup.message.receive(&self.setup.socket)
    }

    /// Whether a whole message waits.
    pub(super) fn has_message(&self) -> bool {
        self.setup.message.is_whole()
    }

    /// Whether any queue is started.
    pub(super) fn is_running(&self) -> bool {
        !self.started.is_empty()
    }

    /// Whether requests can be taken from any queue.
    pub(super) fn is_usable(&self) -> bool {
        self.started.iter().any(|started| started.is_usable)
    }

    /// Whether a queue has started after earlier requests.
    pub(super) fn has_history(&self) -> bool {
        self.setup.queues.iter().any(|queue| queue.base != 0)
    }

    fn has_feature(&self, bit: u32) -> bool {
        self.setup.features >> bit & 1 == 1
    }

    /// Applies what a message has changed to the queues.
    fn revalidate(&mut self) {
        let is_logging = self.has_feature(LOG_ALL);
        let begins_disabled = self.has_feature(PROTOCOL_FEATURES);
        let has_event_index = self.has_feature(VIRTIO_RING_F_EVENT_IDX);
        self.mappings.is_logging = is_logging;
        let can_log = !is_logging || self.mappings.has_whole_log();

        for started in &mut self.started {
            let is_enabled =
                self.setup.queues[started.index].is_enabled.unwrap_or(!begins_disabled);
            started.queue.set_event_idx(has_event_index);
            started.is_usable =
                is_enabled && can_log && started.queue.is_valid(&**self.mappings.guest());
        }
    }

    /// The next request, from each queue in turn. After `None`, the guest kicks for a new one.
    pub(super) fn take(&mut self, disk: Disk, ledger: &mut Ledger) -> io::Result<Option<Taken>> {
        let memory = self.mappings.guest();
        let is_write_through = !self.has_feature(VIRTIO_BLK_F_FLUSH);

        for _ in 0..self.started.len() {
            self.turn = (self.turn + 1) % self.started.len();
            let started = &mut self.started[self.turn];
            if !started.is_usable {
                continue;
            }

            let mut next = started.queue.iter(&**memory).map_err(Error::other)?.next();
            if next.is_none() {
                // Ask for a kick, and look again: a request that came in between brings none.
                started.queue.enable_notification(&**memory).map_err(Error::other)?;
                self.setup.queues[started.index].log_used_ring(&self.mappings);
                next = started.queue.iter(&**memory).map_err(Error::other)?.next();
            }
            let Some(chain) = next else { continue };

            let head = chain.head_index();
            let request = DiskRequest::parse(chain, memory, disk.size, disk.is_read_only)
                .map_err(Error::other)?;
            let entry = ledger.add(started.index, head);
            return Ok(Some(Taken::new(entry, request, Arc::clone(memory), is_write_through)));
        }
        Ok(None)
    }

    /// Returns a request that has not ended to its queue, when no other is in progress.
    pub(super) fn put_back(&mut self, taken: &Taken) -> io::Result<()> {
        queue_of(&mut self.started, taken).put_back(taken.entry.head, &self.mappings)
    }

    /// Returns requests to the guest.
    pub(super) fn complete(
        &mut self,
        ended: impl Iterator<Item = (Taken, Status)>,
        ledger: &mut Ledger,
    ) -> io::Result<()> {
        let memory = &**self.mappings.guest();
        for (taken, status) in ended {
            let DiskRequest { command, data, .. } = &taken.request;
            taken.request.status.write(memory, &[status as u8]);

            let has_output = matches!(command, Command::Read(_) | Command::Identify);
            let output = if has_output { data.parts() } else { &[] };
            for (at, len) in output.iter().chain(taken.request.status.parts()) {
                self.mappings.mark_written(*at, *len);
            }

            // The length counts only an initial part that is certainly written.
            let written = match status {
                _ if !has_output => 1,
                Status::Ok => data.bytes() as u32 + 1,
                Status::Error | Status::Unsupported => 0,
            };

            let started = queue_of(&mut self.started, &taken);
            let position = started.queue.next_used();
            let add = || started.queue.add_used(memory, taken.entry.head, written);
            ledger.complete(taken.entry, position, add).map_err(Error::other)?;
            started.has_news = true;
        }

        // One interrupt serves all the requests of a queue.
        for started in self.started.iter_mut().filter(|started| started.has_news) {
            started.has_news = false;
            let queue_setup = &self.setup.queues[started.index];
            queue_setup.log_used_ring(&self.mappings);
            if started.queue.needs_notification(memory).map_err(Error::other)? {
                queue_setup.interrupt();
            }
        }
        Ok(())
    }
}

/// The queue from which a request was taken.
fn queue_of<'q>(started: &'q mut [StartedQueue], taken: &Taken) -> &'q mut StartedQueue {
    let queue = started.iter_mut().find(|queue| queue.index == taken.entry.queue);
    queue.expect("a queue stops only when it has no request in flight")
}
