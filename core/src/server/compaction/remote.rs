//! What a client merges for the server, and the space that it is lent for that.
//!
//! ```text
//!   A client's space, of which it has two:
//!
//!            lent           asked, durable       begun            what came of it is recorded
//!   Free ------------> Asked -------------------------> Out ---------------------------> Free
//!     ^                  | refused                       (known by its number, whether anybody
//!     |   given back     v                                still counts on it or not)
//!     +---------------- Back
//! ```
//!
//! What this module deliberately doesn't know: what is merged.

use crate::format::wire::message::AT_ONCE_MAX;
use crate::net::RequestId;
use crate::server::timers::MERGE_RETRY;
use outrider_hal::Instant;

/// That pause doubles with each failure in a row, so often at the most.
const DOUBLINGS_MAX: u8 = 6;

/// Where the space of one of a client's compactions is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::server) enum Space {
    #[default]
    Free,
    /// Lent, or being lent, for this compaction; and the question, once it was asked.
    Asked(u64, Option<RequestId>),
    /// The client is at work on this compaction.
    Out(u64),
    /// The client has not begun. It is to be given back, from this time on.
    Back(Instant),
}

impl Space {
    /// For which compaction the client may be writing to it.
    pub(in crate::server) fn out(self) -> Option<u64> {
        match self {
            Space::Asked(id, Some(_)) | Space::Out(id) => Some(id),
            Space::Free | Space::Asked(_, None) | Space::Back(_) => None,
        }
    }
}

/// What a client does for the server, and can.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct Helper {
    /// How many at a time; none until it has said so in this term.
    at_once: u8,
    pub(in crate::server) spaces: [Space; AT_ONCE_MAX as usize],
    /// It is asked for nothing until then.
    pub(in crate::server) ask_after: Instant,
    /// Failures in a row.
    pub(in crate::server) failures: u8,
}

impl Helper {
    /// A client that is ready.
    pub(in crate::server) fn ready(at_once: u8) -> Helper {
        Helper { at_once, ..Helper::default() }
    }

    /// A place that nothing is lent for, if it can be asked for one more.
    pub(in crate::server) fn vacant(&self) -> Option<u8> {
        let used = self.spaces.iter().filter(|space| **space != Space::Free).count();
        let vacant = self.spaces.iter().position(|space| *space == Space::Free)?;
        (used < usize::from(self.at_once)).then_some(vacant as u8)
    }

    /// Whether what was lent in this place is to be given back.
    pub(in crate::server) fn is_back(&self, place: u8) -> bool {
        matches!(self.spaces[usize::from(place)], Space::Back(_))
    }

    /// Nothing is lent in this place any more.
    pub(in crate::server) fn release(&mut self, place: u8) {
        self.spaces[usize::from(place)] = Space::Free;
    }

    pub(in crate::server) fn is_willing(&self, now: Instant) -> bool {
        self.at_once > 0 && self.ask_after <= now
    }

    pub(in crate::server) fn on_failure(&mut self, now: Instant) {
        self.ask_after =
            now.plus(MERGE_RETRY.saturating_mul(1 << self.failures.min(DOUBLINGS_MAX)));
        self.failures = self.failures.saturating_add(1);
    }
}
