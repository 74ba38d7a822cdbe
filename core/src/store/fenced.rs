//! The set of fenced leaders: those of earlier rounds whose writes can no longer arrive.

use crate::format::quorum::SLOTS;
use heapless::Vec;

/// The leaders of earlier rounds that are known to be fenced: none of their submitted I/O can still
/// reach the device.
///
/// The evidence is a scan of the quorum area made after this server's claim was durable. The leader
/// of any round made its claim durable before it was elected, and had not seen this server's claim
/// by then; a voter that sees it is never elected in an earlier round. Any server that can still
/// write for a round therefore shows that in its slot, which claims or leads that round. A slot
/// that has resigned or claimed a later round has no I/O of the earlier round in flight, whether it
/// holds the same voter or a replacement. Every voter guarantees that when it writes its slot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FencedLeaders {
    known: bool,
    acting: Vec<u64, SLOTS>,
}

impl FencedLeaders {
    /// The empty set, used when the state of the slots is unknown.
    pub const NONE: FencedLeaders = FencedLeaders { known: false, acting: Vec::new() };

    /// All leaders except those of these rounds, of which there is at most one for each slot.
    #[must_use]
    pub fn all_but(rounds: impl IntoIterator<Item = u64>) -> FencedLeaders {
        let mut fenced = FencedLeaders { known: true, acting: Vec::new() };
        for round in rounds {
            fenced.known &= fenced.acting.push(round).is_ok();
        }
        fenced
    }

    /// Whether the leader of this round, if it had one, is fenced.
    #[must_use]
    pub fn contains(&self, round: u64) -> bool {
        self.acting().is_some_and(|acting| !acting.contains(&round))
    }

    /// The rounds whose leaders are not fenced. `None` if the state of the slots is unknown.
    #[must_use]
    pub fn acting(&self) -> Option<&[u64]> {
        self.known.then_some(&self.acting)
    }
}
