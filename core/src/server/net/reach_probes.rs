//! Which mounts have knocked, so that their number can stand in the voter's quorum block.
//!
//! # Invariants
//!
//! * A mount counts once, by its nonce, however often it knocks, and for a bounded time after its
//!   last knock.
//! * As many are remembered as may be clients. When there are more, the one that was heard least
//!   lately gives way.
//! * A leader answers a knock when its quorum block has been written since. So who knocks, and
//!   reads that block before and afterwards, knows whether the leader uses the same device.
//!
//! What this module deliberately doesn't know: who has a session.

use crate::arena::{Arena, ArenaFull};
use crate::format::Term;
use crate::quorum::Writes;
use core::time::Duration;
use heapless::Deque;
use outrider_hal::{Instant, StreamId};

/// Knocks that wait for a write of the quorum block. One write is enough for all that have come
/// before it.
const WAITING: usize = 64;

/// A mount that has knocked.
#[derive(Debug, Clone, Copy)]
struct Knocker {
    nonce: [u8; 16],
    heard: Instant,
    /// The term whose leader it has lost.
    lost: Term,
}

/// The mounts that have knocked lately.
pub(in crate::server) struct Knocks<'m> {
    knockers: &'m mut [Option<Knocker>],
    lifetime: Duration,
    /// Those to be answered, and when, in order.
    waiting: Deque<(StreamId, Writes), WAITING>,
}

impl<'m> Knocks<'m> {
    /// Room for so many, each of which counts for so long.
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        count: u32,
        lifetime: Duration,
    ) -> Result<Knocks<'m>, ArenaFull> {
        Ok(Knocks { knockers: arena.slice(count, |_| None)?, lifetime, waiting: Deque::new() })
    }

    /// The mount of this nonce has knocked, as it has lost the leader of this term. Whether it has
    /// just begun to: it may have lost another a moment ago.
    pub(in crate::server) fn hear(&mut self, now: Instant, nonce: [u8; 16], lost: Term) -> bool {
        let lifetime = self.lifetime;
        // Its own place, or an empty one, or that of whoever was heard least lately.
        let place = self.knockers.iter_mut().min_by_key(|place| match place {
            Some(at) if at.nonce == nonce => (0, Instant::default()),
            None => (1, Instant::default()),
            Some(at) => (2, at.heard),
        });
        let Some(place) = place else { return true };
        let before = place.replace(Knocker { nonce, heard: now, lost });
        let goes_on =
            |at: Knocker| at.nonce == nonce && at.lost >= lost && at.counts(now, lifetime);
        !before.is_some_and(goes_on)
    }

    /// This one is answered when that is written, if there is room for it.
    pub(in crate::server) fn wait(&mut self, stream: StreamId, until: Writes) -> bool {
        self.waiting.push_back((stream, until)).is_ok()
    }

    /// The next one to be answered.
    pub(in crate::server) fn poll_answer(
        &mut self,
        has_written: impl FnOnce(Writes) -> bool,
    ) -> Option<StreamId> {
        let (_, until) = self.waiting.front()?;
        if !has_written(*until) {
            return None;
        }
        self.waiting.pop_front().map(|(stream, _)| stream)
    }

    /// The nonces of those that have knocked lately.
    pub(in crate::server) fn recent(&self, now: Instant) -> impl Iterator<Item = [u8; 16]> {
        let recent = move |at: &&Knocker| at.counts(now, self.lifetime);
        self.knockers.iter().flatten().filter(recent).map(|at| at.nonce)
    }
}

impl Knocker {
    fn counts(&self, now: Instant, lifetime: Duration) -> bool {
        now < self.heard.plus(lifetime)
    }
}

#[cfg(test)]
mod tests {
    use super::Knocks;
    use crate::btree::rig::carve;
    use crate::format::Term;
    use core::time::Duration;
    use outrider_hal::Instant;

    const LIFETIME: Duration = Duration::from_secs(3);
    const FIRST: Term = Term::new(1, 0);

    fn with_room_for_two() -> Knocks<'static> {
        carve(|arena| Knocks::carve(arena, 2, LIFETIME))
    }

    fn at(seconds: u64) -> Instant {
        Instant::default().plus(Duration::from_secs(seconds))
    }

    #[test]
    fn a_mount_counts_once_and_for_a_while() {
        let mut knocks = with_room_for_two();
        assert_eq!(knocks.recent(at(0)).count(), 0);
        assert!(knocks.hear(at(0), [1; 16], FIRST));
        assert!(!knocks.hear(at(1), [1; 16], FIRST));
        assert!(knocks.hear(at(2), [2; 16], FIRST));
        assert_eq!(knocks.recent(at(2)).count(), 2);
        assert!(knocks.recent(at(4)).eq([[2; 16]]));
        assert_eq!(knocks.recent(at(5)).count(), 0);
        assert!(knocks.hear(at(5), [1; 16], FIRST));
    }

    #[test]
    fn who_has_lost_another_leader_begins_anew() {
        let mut knocks = with_room_for_two();
        assert!(knocks.hear(at(0), [1; 16], FIRST));
        assert!(knocks.hear(at(1), [1; 16], Term::new(2, 1)));
        assert!(!knocks.hear(at(2), [1; 16], Term::new(2, 1)));
        assert_eq!(knocks.recent(at(2)).count(), 1);
    }

    #[test]
    fn whoever_was_heard_least_lately_gives_way() {
        let mut knocks = with_room_for_two();
        knocks.hear(at(0), [1; 16], FIRST);
        knocks.hear(at(1), [2; 16], FIRST);
        knocks.hear(at(2), [1; 16], FIRST);
        knocks.hear(at(2), [3; 16], FIRST);
        assert!(knocks.recent(at(2)).eq([[1; 16], [3; 16]]));
    }
}
