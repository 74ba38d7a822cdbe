//! Whose late writes need not be feared any more: leaders of earlier rounds that are proven gone.
//!
//! What this module deliberately doesn't know: who reads the quorum area, and what is done with the
//! proof.

use crate::format::quorum::SLOTS;
use heapless::Vec;

/// Which leaders of earlier rounds are proven gone: nothing that one of them has submitted can
/// still reach the disk.
///
/// The proof is the quorum area, as it was read after our own claim was durable. Whoever leads a
/// round has made its claim durable before it was elected, and had read no claim of ours by then;
/// nobody that reads ours is elected in an earlier round. So who could still write for a round says
/// so in its own slot: it claims that round, or leads it. A slot that has resigned, or has claimed
/// a later round since, has nothing of the earlier one in flight, whether it is the same voter or
/// another that was started in its place: that is what a voter answers for when it writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gone {
    known: bool,
    acting: Vec<u64, SLOTS>,
}

impl Gone {
    /// Nothing is known of anybody.
    pub const NOBODY: Gone = Gone { known: false, acting: Vec::new() };

    /// All but the leaders of these rounds: one for each slot at the most.
    #[must_use]
    pub fn all_but(rounds: impl IntoIterator<Item = u64>) -> Gone {
        let mut gone = Gone { known: true, acting: Vec::new() };
        for round in rounds {
            gone.known &= gone.acting.push(round).is_ok();
        }
        gone
    }

    /// Whether the leader of this round, if it had one, is proven gone.
    #[must_use]
    pub fn has(&self, round: u64) -> bool {
        self.acting().is_some_and(|acting| !acting.contains(&round))
    }

    /// The rounds whose leaders are not, if anything is known.
    #[must_use]
    pub fn acting(&self) -> Option<&[u64]> {
        self.known.then_some(&self.acting)
    }
}
