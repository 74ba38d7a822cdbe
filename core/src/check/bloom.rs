//! Computes the symmetric difference of two large sets in little memory, with an invertible Bloom
//! lookup table (Goodrich and Mitzenmacher, 2011; Eppstein, Goodrich, Uyeda and Varghese, 2011).
//!
//! The sets are streamed in, each element with the sign of its set. An element hashes to three
//! buckets. Each bucket holds the sum of its elements' signs, their XOR, and the signed sum of
//! their hashes, so elements in both sets cancel out. A bucket with a single element left reveals
//! it, and removing that element from its other buckets (*peeling*) reveals more.
//!
//! # Invariants
//!
//! * Equal sets of any size leave every bucket empty. Different sets leave a non-empty bucket,
//!   except with probability 2^-64.
//! * Differences can be listed as long as they number no more than about half of the buckets.

use core::ops::DerefMut;
use siphasher::sip::SipHasher13;
use zerocopy::IntoBytes;

/// Number of buckets per element, one in each third of the table.
const PROBES: usize = 3;

/// An element. It is added to each side at most once.
pub type Words = [u64; 5];

/// One of the two sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The first set.
    Left,
    /// The second set.
    Right,
}

/// A bucket of a table. The default is empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bucket {
    count: i64,
    check: u64,
    words: Words,
}

/// A table, in buckets that the caller provides.
#[derive(Debug)]
pub struct BloomTable<B> {
    key: [u8; 16],
    buckets: B,
}

impl<B: DerefMut<Target = [Bucket]>> BloomTable<B> {
    /// A table in at least three empty `buckets`, whose hash function has this `key`.
    pub fn new(buckets: B, key: [u8; 16]) -> BloomTable<B> {
        BloomTable { key, buckets }
    }

    /// Removes all elements.
    pub fn clear(&mut self) {
        self.buckets.fill(Bucket::default());
    }

    /// Whether no difference is left.
    pub fn is_empty(&self) -> bool {
        self.buckets.iter().all(|bucket| *bucket == Bucket::default())
    }

    /// The table's keyed hash of these bytes.
    pub fn hash(&self, bytes: &[u8]) -> u64 {
        SipHasher13::new_with_key(&self.key).hash(bytes)
    }

    /// Adds an element to one set.
    pub fn add(&mut self, words: Words, side: Side) {
        self.mix(words, if side == Side::Left { 1 } else { -1 });
    }

    fn mix(&mut self, words: Words, sign: i64) {
        let hash = self.hash(words.as_bytes());
        let third = self.buckets.len() / PROBES;
        for probe in 0..PROBES {
            // 21 bits of the hash for each third.
            let at = (hash >> (21 * probe)) as usize % third;
            let bucket = &mut self.buckets[probe * third + at];
            bucket.count += sign;
            bucket.check = bucket.check.wrapping_add(hash.wrapping_mul(sign.cast_unsigned()));
            for (mixed, word) in bucket.words.iter_mut().zip(words) {
                *mixed ^= word;
            }
        }
    }

    /// Makes one peeling pass over all buckets, and removes the differences that `take` accepts.
    /// Returns false if it removed none.
    pub fn peel(&mut self, mut take: impl FnMut(Words, Side) -> bool) -> bool {
        let mut has_peeled = false;
        for at in 0..self.buckets.len() {
            let Bucket { count, check, words } = self.buckets[at];
            if count.abs() == 1
                && check == self.hash(words.as_bytes()).wrapping_mul(count.cast_unsigned())
                && take(words, if count == 1 { Side::Left } else { Side::Right })
            {
                self.mix(words, -count);
                has_peeled = true;
            }
        }
        has_peeled
    }
}
