//! One vhost-user connection: what the peer has set up, and the guest's queues.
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
pub(super) use queues::Layout;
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
        let (message, features, protocol, channel, known_size, queues) = Default::default();
        let setup = Setup { socket, message, features, protocol, channel, known_size, queues };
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
        let (mut mappings, mut started) = (Mappings::restore(mappings)?, Vec::new());
        mappings.is_logging = setup.features >> LOG_ALL & 1 == 1;
        for (index, queue) in setup.queues.iter().enumerate() {
            let Some(mut it) = StartedQueue::new((index, queue), &mappings, &epoll)? else {
                continue;
            };
            let heads = ledger.unfinished(index, it.queue.next_used());
            it.queue.set_next_avail(it.queue.next_used().wrapping_add(heads.len() as u16));
            heads.into_iter().try_for_each(|head| it.put_back(head, &mappings))?;
            // A crash may have come between a completion and these.
            queue.log_used_ring(&mappings);
            queue.interrupt();
            started.push(it);
        }
        let mut connection = Connection { setup, mappings, epoll, started, turn: 0 };
        connection.revalidate();
        Ok(connection)
    }

    pub(super) fn save(&mut self, layout: Layout) -> io::Result<SavedConnection<&Setup>> {
        self.setup.queues.store(layout)?;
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
        self.started.iter().any(|it| it.is_usable)
    }

    /// Whether a queue has started after earlier requests.
    pub(super) fn has_history(&self) -> bool {
        self.setup.queues.iter().any(|it| it.base != 0)
    }

    fn has_feature(&self, bit: u32) -> bool {
        self.setup.features >> bit & 1 == 1
    }

    /// Applies what a message has changed to the queues.
    fn revalidate(&mut self) {
        let [is_logging, begins_disabled, has_event_index] =
            [LOG_ALL, PROTOCOL_FEATURES, VIRTIO_RING_F_EVENT_IDX].map(|bit| self.has_feature(bit));
        self.mappings.is_logging = is_logging;
        let can_log = !is_logging || self.mappings.has_whole_log();
        for it in &mut self.started {
            let is_enabled = self.setup.queues[it.index].is_enabled.unwrap_or(!begins_disabled);
            it.queue.set_event_idx(has_event_index);
            it.is_usable = is_enabled && can_log && it.queue.is_valid(&**self.mappings.guest());
        }
    }

    /// The next request, from each queue in turn. After `None`, the guest kicks for a new one.
    pub(super) fn take(&mut self, disk: Disk, ledger: &mut Ledger) -> io::Result<Option<Taken>> {
        let (memory, has_flush) = (self.mappings.guest(), self.has_feature(VIRTIO_BLK_F_FLUSH));
        for _ in 0..self.started.len() {
            self.turn = (self.turn + 1) % self.started.len();
            let it = &mut self.started[self.turn];
            if !it.is_usable {
                continue;
            }
            let mut next = it.queue.iter(&**memory).map_err(Error::other)?.next();
            if next.is_none() {
                it.queue.enable_notification(&**memory).map_err(Error::other)?;
                self.setup.queues[it.index].log_used_ring(&self.mappings);
                next = it.queue.iter(&**memory).map_err(Error::other)?.next();
            }
            let Some(chain) = next else { continue };
            let head = chain.head_index();
            let request = DiskRequest::parse(chain, memory, disk.size, disk.is_read_only);
            let (request, entry) = (request.map_err(Error::other)?, ledger.add(it.index, head));
            return Ok(Some(Taken::new(entry, request, Arc::clone(memory), !has_flush)));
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
            let it = queue_of(&mut self.started, &taken);
            let (head, position) = (taken.entry.head, it.queue.next_used());
            let add = || it.queue.add_used(memory, head, written);
            ledger.complete(taken.entry, position, add).map_err(Error::other)?;
            it.has_news = true;
        }
        for it in self.started.iter_mut().filter(|it| it.has_news) {
            it.has_news = false;
            self.setup.queues[it.index].log_used_ring(&self.mappings);
            if it.queue.needs_notification(memory).map_err(Error::other)? {
                self.setup.queues[it.index].interrupt();
            }
        }
        Ok(())
    }
}

fn queue_of<'q>(started: &'q mut [StartedQueue], taken: &Taken) -> &'q mut StartedQueue {
    let queue = started.iter_mut().find(|it| it.index == taken.entry.queue);
    queue.expect("a queue stops only when it has no request in flight")
}
