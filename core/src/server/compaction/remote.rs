//! A client's remote compaction state, and the output space lent to it.
//!
//! ```text
//!   Each of a client's two job slots:
//!
//!            lent           requested, durable   accepted         result recorded
//!   Free ------------> Asked -------------------------> Out ---------------------------> Free
//!     ^                  | refused                       (identified by the job id, even
//!     |   space freed    v                                after the job is abandoned)
//!     +---------------- Back
//! ```

use crate::format::wire::message::AT_ONCE_MAX;
use crate::net::RequestId;
use crate::server::compaction::delays::COMPACTION_RETRY_DELAY;
use outrider_hal::Instant;

/// The maximum number of times that consecutive failures double the retry delay.
const DOUBLINGS_MAX: u8 = 6;

/// The state of the output space of one job slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::server) enum Space {
    #[default]
    Free,
    /// Lent, or being lent, for this job id. Includes the request once it was sent.
    Asked(u64, Option<RequestId>),
    /// The client is running this job.
    Out(u64),
    /// The client did not start the job. The space is freed from this time on.
    Back(Instant),
}

impl Space {
    /// The job for which the client may be writing to the space.
    pub(in crate::server) fn out(self) -> Option<u64> {
        match self {
            Space::Asked(id, Some(_)) | Space::Out(id) => Some(id),
            Space::Free | Space::Asked(_, None) | Space::Back(_) => None,
        }
    }
}

/// A client's remote compactions and its capacity for them.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct RemoteCompactions {
    /// The maximum number of concurrent jobs; 0 until the client announces it in this term.
    at_once: u8,
    pub(in crate::server) spaces: [Space; AT_ONCE_MAX as usize],
    /// The client gets no request before this time.
    pub(in crate::server) ask_after: Instant,
    /// Consecutive failures.
    pub(in crate::server) failures: u8,
}

impl RemoteCompactions {
    /// The state of a client that accepts `at_once` concurrent jobs.
    pub(in crate::server) fn ready(at_once: u8) -> RemoteCompactions {
        RemoteCompactions { at_once, ..RemoteCompactions::default() }
    }

    /// A free job slot, if the client accepts another job.
    pub(in crate::server) fn vacant(&self) -> Option<u8> {
        let used = self.spaces.iter().filter(|space| **space != Space::Free).count();
        let vacant = self.spaces.iter().position(|space| *space == Space::Free)?;
        (used < usize::from(self.at_once)).then_some(vacant as u8)
    }

    /// Whether the space of this job slot is to be freed.
    pub(in crate::server) fn is_back(&self, place: u8) -> bool {
        matches!(self.spaces[usize::from(place)], Space::Back(_))
    }

    /// Marks this job slot as free.
    pub(in crate::server) fn release(&mut self, place: u8) {
        self.spaces[usize::from(place)] = Space::Free;
    }

    pub(in crate::server) fn is_willing(&self, now: Instant) -> bool {
        self.at_once > 0 && self.ask_after <= now
    }

    pub(in crate::server) fn on_failure(&mut self, now: Instant) {
        self.ask_after =
            now.plus(COMPACTION_RETRY_DELAY.saturating_mul(1 << self.failures.min(DOUBLINGS_MAX)));
        self.failures = self.failures.saturating_add(1);
    }
}
