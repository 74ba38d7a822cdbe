//! Pseudo-random numbers: xoshiro256** (Blackman and Vigna, 2018), seeded through splitmix64.
//!
//! The generator of the tests, in the core and in the simulator. It is not taken from a crate,
//! because a recorded seed must always produce the same run.
//!
//! # Invariants
//!
//! * Every number is a function of the seed. Probabilities are integers, so results do not depend
//!   on rounding modes or math libraries.
//! * Each component of the world has its own generator, [forked](Rng::fork) by name. An extra draw
//!   in the network does not change the disk's draws.

use core::ops::RangeInclusive;
use core::time::Duration;

/// A probability in millionths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Chance(pub u32);

impl Chance {
    /// Probability 0.
    pub const NEVER: Chance = Chance(0);
    /// Probability 1/2.
    pub const EVEN: Chance = Chance(500_000);
    /// Probability 1.
    pub const ALWAYS: Chance = Chance(1_000_000);
}

/// A generator of pseudo-random numbers.
#[derive(Debug, Clone)]
pub struct Rng {
    state: [u64; 4],
}

impl Rng {
    /// The generator of this seed.
    #[must_use]
    pub fn new(seed: u64) -> Rng {
        let mut x = seed;
        let state = core::array::from_fn(|_| {
            x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = x;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        });
        Rng { state }
    }

    /// A generator for the component of this name, which doesn't depend on how much has been drawn
    /// from this one.
    #[must_use]
    pub fn fork(&self, name: &str) -> Rng {
        let mut seed = 0xcbf2_9ce4_8422_2325u64;
        for byte in name.bytes() {
            seed = (seed ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        Rng::new(seed ^ self.state[0].rotate_left(17) ^ self.state[2])
    }

    /// A uniformly distributed number.
    pub fn number(&mut self) -> u64 {
        let result = self.state[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let t = self.state[1] << 17;
        self.state[2] ^= self.state[0];
        self.state[3] ^= self.state[1];
        self.state[1] ^= self.state[2];
        self.state[0] ^= self.state[3];
        self.state[2] ^= t;
        self.state[3] = self.state[3].rotate_left(45);
        result
    }

    /// A number below `bound`, which is not zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "bound must be positive");
        ((u128::from(self.number()) * u128::from(bound)) >> 64) as u64
    }

    /// A number of this range.
    pub fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        let width = range.end() - range.start();
        if width == u64::MAX { self.number() } else { range.start() + self.below(width + 1) }
    }

    /// Returns true with this probability.
    pub fn chance(&mut self, chance: Chance) -> bool {
        self.below(1_000_000) < u64::from(chance.0)
    }

    /// Returns true once in `count` times on average.
    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Returns true with a probability of this many percent.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// A log-uniform duration between `min` and `max`, so that both short and very long ones occur.
    pub fn span(&mut self, min: Duration, max: Duration) -> Duration {
        let (min, max) = (min.as_nanos() as u64, max.as_nanos() as u64);
        assert!(min <= max, "min must not exceed max");
        let bits = |nanos: u64| u64::from(nanos.bit_width());
        let width = self.within(bits(min)..=bits(max));
        let top = if width == 0 { 0 } else { u64::MAX >> (64 - width) };
        Duration::from_nanos(self.within(top / 2..=top).clamp(min, max))
    }

    /// One of the items.
    pub fn pick<'i, T>(&mut self, items: &'i [T]) -> Option<&'i T> {
        if items.is_empty() {
            return None;
        }
        items.get(self.below(items.len() as u64) as usize)
    }

    /// A copy of one of the items, of which there is at least one.
    pub fn one_of<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }

    /// Puts the items in a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for at in (1..items.len()).rev() {
            items.swap(at, self.below(at as u64 + 1) as usize);
        }
    }

    /// Fills the buffer.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.number().to_le_bytes()[..chunk.len()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Chance, Rng};
    use core::time::Duration;

    const MILLI: Duration = Duration::from_millis(1);
    const MINUTE: Duration = Duration::from_secs(60);

    /// The expected values come from the reference implementation, seeded with splitmix64(0).
    #[test]
    fn output_matches_reference_vector() {
        let mut rng = Rng::new(0);
        let drawn = [(); 3].map(|()| rng.number());
        assert_eq!(drawn, [0x99ec_5f36_cb75_f2b4, 0xbf6e_1f78_4956_452a, 0x1a5f_849d_4933_e6e0]);
    }

    #[test]
    fn forks_depend_on_name_and_seed_only() {
        let root = Rng::new(7);
        assert_eq!(root.fork("disk").number(), root.fork("disk").number());
        assert_ne!(root.fork("disk").number(), root.fork("net").number());
        assert_ne!(root.fork("disk").number(), Rng::new(8).fork("disk").number());
    }

    #[test]
    fn draws_stay_in_range() {
        let mut rng = Rng::new(1);
        let mut long = 0;
        for _ in 0..10_000 {
            assert!(rng.below(3) < 3);
            assert!((5..=6).contains(&rng.within(5..=6)));
            let span = rng.span(MILLI, 10 * MINUTE);
            assert!((MILLI..=10 * MINUTE).contains(&span));
            long += u32::from(span > MINUTE);
            assert!(!rng.chance(Chance::NEVER) && rng.chance(Chance::ALWAYS));
        }
        assert!((500..5000).contains(&long), "{long} of 10000 spans are long");
    }
}
