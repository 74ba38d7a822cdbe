//! The node of a mount: the current client, and the [`Rejoin`] state that outlives it.
//!
//! # Invariants
//!
//! * A client is replaced only while the device holds none of its buffers. Its connections are
//!   closed at the same time, so the next client receives no event of its predecessor's.
//! * Each client has a memory region of its own, which is unmapped with it.

use super::buffers::PoolBuf;
use super::rejoin::{Rejoin, Task};
use crate::platform::memory::{Mapping, measured_region};
use crate::platform::node::Handle;
use outrider_core::arena::Arena;
use outrider_core::client::node::{Mount, MountConfig, MountLimits, StartError};
use outrider_core::client::op::{Answer, RequestId};
use outrider_core::format::ClientId;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::node::{Action, Event, More, Node};
use outrider_core::trace::{Filter, Traced, Tracer};
use outrider_hal::{Clock, Instant, StreamId};
use std::ops::{Deref, DerefMut};

/// A client that has not run yet, with its memory.
pub struct NewClient {
    mount: Mount<'static>,
    memory: Mapping,
    limits: MountLimits,
}

impl NewClient {
    /// Allocates all memory of a client, and builds the client in it.
    ///
    /// # Errors
    ///
    /// Those of [`Mount::carve`].
    pub fn carve(limits: &MountLimits, config: &MountConfig) -> Result<NewClient, StartError> {
        let mut measure = Arena::measuring();
        Mount::carve(&mut measure, limits, config)?;
        let region = measured_region(&measure).map_err(|_| StartError::Memory)?;
        let memory = Mapping::of(region);
        let mut mount = Mount::carve(&mut Arena::new(region)?, limits, config)?;
        mount.follow_snapshot_pages();
        Ok(NewClient { mount, memory, limits: *limits })
    }
}

/// A mount's node. It dereferences to the current client, which must not be given requests or asked
/// for answers directly: its handles are not the kernel's.
pub struct MountNode {
    pub(super) mount: Mount<'static>,
    pub(super) rejoin: Rejoin<'static>,
    /// The id of the last client that was replaced.
    pub(super) former_id: Option<ClientId>,
    memory: Mapping,
    limits: MountLimits,
}

impl MountNode {
    /// A node with its first client.
    #[must_use]
    pub fn new(
        NewClient { mount, memory, limits }: NewClient,
        rejoin: Rejoin<'static>,
    ) -> MountNode {
        MountNode { mount, rejoin, former_id: None, memory, limits }
    }

    /// The state that outlives a client.
    #[must_use]
    pub fn rejoin(&self) -> &Rejoin<'static> {
        &self.rejoin
    }

    /// The limits of its clients.
    #[must_use]
    pub fn limits(&self) -> &MountLimits {
        &self.limits
    }

    /// [`Rejoin::poll_answer`].
    pub fn poll_answer(&mut self) -> Option<(RequestId, Answer<PoolBuf>)> {
        self.rejoin.poll_answer(&mut self.mount)
    }

    /// [`Rejoin::poll_invalidation`].
    pub fn poll_invalidation(&mut self) -> Option<Invalidation> {
        self.rejoin.poll_invalidation(&mut self.mount)
    }

    /// [`Rejoin::poll_task`], and the client's own tasks.
    pub fn poll_task(&mut self) -> Option<Task> {
        if let Some((number, kept)) = self.mount.poll_snapshot_pages() {
            return Some(Task::DropSnapshotPages { kept: kept.to_vec(), number });
        }
        self.rejoin.poll_task(&self.mount).or_else(|| self.mount.poll_staged().map(Task::Retry))
    }

    /// [`Mount::leave`], after which there is no rejoin.
    pub fn leave(&mut self, now: Instant) {
        self.rejoin.stop();
        self.mount.leave(now);
    }

    /// Replaces the evicted client of a node with `new`, which it takes, if that is possible now.
    #[expect(unsafe_code, reason = "a client's region is `'static`, and has no safe way back")]
    pub fn try_rejoin(node: &Handle<MountNode>, new: &mut Option<NewClient>) {
        let replaced = node.with_pump(|pump| {
            let client = pump.node();
            let is_ready = client.rejoin.is_ready(&client.mount) && pump.device_mut().is_idle();
            let NewClient { mount, memory, .. } = new.take_if(|_| is_ready)?;
            pump.close_connections();
            let now = pump.clock_mut().now();
            let client = pump.node_mut();
            client.former_id = client.mount.client().or(client.former_id);
            let mut evicted = client.rejoin.replace(&mut client.mount, mount, now);
            std::mem::swap(evicted.tracer(), client.mount.tracer());
            Some(std::mem::replace(&mut client.memory, memory))
        });
        if let Some(memory) = replaced {
            // SAFETY: the client that was carved from it is gone. A client lends its memory only in
            // block requests, of which the device had none. The tracer's records are on the heap.
            unsafe { memory.unmap() };
        }
    }
}

impl Deref for MountNode {
    type Target = Mount<'static>;

    fn deref(&self) -> &Mount<'static> {
        &self.mount
    }
}

impl DerefMut for MountNode {
    fn deref_mut(&mut self) -> &mut Mount<'static> {
        &mut self.mount
    }
}

impl Node<'static> for MountNode {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        self.mount.handle(now, event);
    }

    fn step(&mut self, now: Instant) -> More {
        self.rejoin.step(&mut self.mount, now);
        self.mount.step(now)
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        self.mount.poll_action()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        [self.rejoin.poll_timeout(), self.mount.poll_timeout()].into_iter().flatten().min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.mount.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.mount.send_bytes(stream)
    }

    fn add_entropy(&mut self, fresh: [u8; 16]) {
        self.mount.add_entropy(fresh);
    }

    fn wants_device_size(&self) -> bool {
        self.mount.wants_device_size()
    }

    fn set_device_size(&mut self, now: Instant, blocks: u64) {
        self.mount.set_device_size(now, blocks);
    }
}

impl Traced<'static> for MountNode {
    fn tracer(&mut self) -> &mut Tracer<'static> {
        self.mount.tracer()
    }

    fn set_trace_filter(&mut self, now: Instant, filter: Filter) {
        self.mount.set_trace_filter(now, filter);
    }
}
