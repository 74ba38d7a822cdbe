//! What the server tells its operator: events, statistics and debug events. No decision depends on
//! them.
//!
//! # Invariants
//!
//! * Each error that needs an incident becomes one, whether or not the driver polls it.
//! * At most [`EVENTS`] events are queued. If the driver does not poll, the oldest are dropped.

use super::counters::Counters;
use super::events::ServerEvent;
use crate::format::incident::Condition;
use crate::format::quorum::Slot;
use crate::quorum::{Role, Voter};
use crate::trace::Tracer;
use heapless::Deque;

/// Capacity of the queue.
const EVENTS: usize = 32;
/// The errors of one step that become incidents.
const ERRORS: usize = 16;

/// The output of all parts for the operator.
#[derive(Default)]
pub(super) struct Log<'m> {
    pub(super) counters: Counters,
    pub(super) tracer: Tracer<'m>,
    /// The most recent events that the driver has not polled.
    events: Deque<ServerEvent, EVENTS>,
    /// The errors that have not become incidents yet. Each step takes them.
    errors: Deque<ServerEvent, ERRORS>,
    /// The device was last reported to be smaller than the volume.
    has_small_device: bool,
    /// The slot was last reported to be outside the set of voters.
    is_outside: bool,
}

impl Log<'_> {
    pub(super) fn push(&mut self, event: ServerEvent) {
        // A step that has more errors than this has repeated some.
        if matches!(event.condition(), Some(Condition::Incident(_))) && !self.errors.is_full() {
            self.errors.extend([event]);
        }

        if self.events.is_full() {
            self.events.pop_front();
        }
        assert!(self.events.push_back(event).is_ok(), "an event was dropped");
    }

    pub(super) fn pop(&mut self) -> Option<ServerEvent> {
        self.events.pop_front()
    }

    pub(super) fn pop_error(&mut self) -> Option<ServerEvent> {
        self.errors.pop_front()
    }

    /// Reports that the device keeps failing or has become too small or large enough, and that the
    /// server's `slot` has entered or left the set of voters.
    pub(super) fn report_voter(&mut self, slot: Slot, voter: &mut Voter<'_>) {
        if voter.poll_failing_device() {
            self.push(ServerEvent::DeviceFails);
        }
        let small = voter.small_device();
        if core::mem::replace(&mut self.has_small_device, small.is_some()) != small.is_some() {
            self.push(match small {
                Some((volume, device)) => ServerEvent::SmallDevice { volume, device },
                None => ServerEvent::DeviceGrown,
            });
        }
        let is_outside = !voter.is_member();
        if is_outside != self.is_outside && voter.role() != Role::Starting {
            self.is_outside = is_outside;
            self.push(if is_outside { ServerEvent::Outside(slot) } else { ServerEvent::Added });
        }
    }
}
