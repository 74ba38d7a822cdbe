//! Numbers from a seed, for the ids and timers of the network's protocols.

use siphasher::sip::SipHasher13;

/// A keyed hash of a counter, so that a number that was sent reveals no other.
#[derive(Debug)]
pub(super) struct Random {
    seed: u64,
    drawn: u64,
}

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random { seed, drawn: 0 }
    }

    pub(super) fn number(&mut self) -> u64 {
        self.drawn += 1;
        SipHasher13::new_with_keys(self.seed, 0).hash(&self.drawn.to_le_bytes())
    }
}
