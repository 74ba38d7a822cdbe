//! The device layout: addresses and sizes of the fixed structures.
//!
//! ```text
//! block  0        protective MBR, for programs that do not recognize Outrider volumes
//!        1..16    never written; a foreign label in block 0 or 1 marks the device as reused
//!        16       super block
//!        32..39   quorum blocks, one for each of 7 slots
//!        40..47   the health block, once for each slot
//!        48       eviction epoch block: changes whenever a client with a journal is evicted
//!        49       a copy of it, written when the write of block 48 has completed
//!        56..63   the admin block, once for each slot
//!        64..128  ring of 32 pairs of roots
//!        128..240 unused, except by a replica for its state
//!        240..247 copies of blocks 56..63
//!        248..255 copies of blocks 40..47
//!        256..    everything else: metadata blocks, runs, file data
//!        last-64  mirror ring: a copy of each root, on a volume with redundancy
//!        last     spare copy of the super block
//! ```
//!
//! The super block has the address of the mirror ring, which is elsewhere if it was added later.

use super::block::Volume;
use super::{BlockNo, CommitNo, Term};
use crate::mutant;

/// The [protective MBR](super::marker).
pub const MARKER_BLKNO: BlockNo = BlockNo(0);
/// The super block.
pub const SUPER_BLKNO: BlockNo = BlockNo(16);
/// The quorum block of slot 0; the others follow.
pub const QUORUM_BLKNO: BlockNo = BlockNo(32);
/// Number of quorum slots, and thus the maximum number of voters.
pub const SLOTS: usize = 7;
/// The [eviction epoch block](super::journal::EvictionEpoch).
pub const EVICTION_EPOCH_BLKNO: BlockNo = BlockNo(48);
/// Its copy, which shows that its write has completed.
pub const EVICTION_EPOCH_COPY_BLKNO: BlockNo = BlockNo(49);
/// The two copies of the [admin block](super::admin_block) of slot 0; the other slots' follow.
pub const ADMIN_BLKNOS: [BlockNo; 2] = [BlockNo(56), BlockNo(240)];
/// The same for the [health block](super::health_block).
pub const HEALTH_BLKNOS: [BlockNo; 2] = [BlockNo(40), BlockNo(248)];
/// The first block of the first pair of roots.
pub const ROOT_BLKNO: BlockNo = BlockNo(64);
/// Number of root pairs in the ring. Round `r` writes pair `r % ROOT_PAIRS`.
pub const ROOT_PAIRS: u64 = 32;
/// Number of blocks in a ring.
pub const RING_BLOCKS: u64 = 2 * ROOT_PAIRS;
/// The first allocatable block.
pub const FIRST_BLKNO: BlockNo = BlockNo(256);
/// Minimum volume size: about twice the space of the reserves in [`super::root`].
pub const BLOCKS_MIN: u64 = (64 << 20) / super::BLOCK_BYTES as u64;
/// Maximum volume size, and thus the highest address plus one: 2^52 blocks (16 EiB).
pub const BLOCKS_MAX: u64 = 1 << 52;

impl Volume {
    /// The blocks of a btree node: the node and, with redundancy, its mirror in the next block.
    #[must_use]
    pub const fn node_blocks(&self) -> u64 {
        if self.is_redundant { 2 } else { 1 }
    }
}

/// The address of this commit's root. Commits alternate between the two blocks of the round's pair.
#[must_use]
pub fn root_blkno(term: Term, commit: CommitNo) -> BlockNo {
    let pair = term.round() % ROOT_PAIRS;
    mutant!(SharedRoots => let pair = 0);
    let which = commit.0 % 2;
    mutant!(RootInPlace => let which = 0);
    ROOT_BLKNO.plus(2 * pair + which)
}

/// The first block of the mirror ring on a new volume of this many blocks.
#[must_use]
pub fn default_mirror_ring(blocks: u64) -> BlockNo {
    BlockNo(blocks.saturating_sub(1 + RING_BLOCKS))
}

/// The spare super block of a device of this many blocks.
#[must_use]
pub fn spare_blkno(blocks: u64) -> BlockNo {
    BlockNo(blocks - 1)
}
