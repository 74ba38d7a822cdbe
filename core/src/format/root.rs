//! The root block, from which all mutable state is reachable. Each commit writes it last.
//!
//! # Invariants
//!
//! * Election round r writes only pair `r mod 32` of the ring, alternating between the two blocks
//!   by commit number. Readers use the valid root with the highest (term, commit) of all 64, so a
//!   deposed leader's late write can neither outrank nor overwrite a newer root.
//! * With redundancy, each root is also written to the same position of the mirror ring. The two
//!   copies differ only in the address and checksum of their headers.
//! * A root lists *in advance* every block that may be written before the next root: `reserve` for
//!   its own leader's next commit, and `takeover` for the first commit of each of the next 31
//!   rounds.
//! * `free_blocks` is the total length of the extents in the free tree, and changes only together
//!   with that tree.
//! * A root with [settings](super::settings) is verified against its own size. One with unknown
//!   features is valid, so that no reader takes it for torn and continues from an older one.

use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::btree::{HEIGHT_MAX, TreeRoot};
use super::extent::Extent;
use super::features::INCOMPAT_KNOWN;
use super::layout::root_blkno;
use super::settings::{Settings, SettingsRecord};
use super::snapshots::Era;
use super::super_block::Super;
use super::{Block, BlockNo, ClientId, CommitNo, Term};
use crate::error::Corruption;
use crate::mutant;
use crate::record;
use core::cmp::Reverse;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

/// Number of rounds for which a root lists a takeover reserve: all rounds that fit in the ring
/// besides its own.
pub const TAKEOVER_ROUNDS: usize = 31;
/// Size of a takeover reserve, in nodes. `store::takeover` derives the needs of a first commit.
pub const TAKEOVER_NODES: u64 = 48;
/// Maximum number of extents in the commit reserve.
pub const RESERVE_EXTENTS: usize = 64;
/// Number of LSM levels. With a fanout of 8, the target size of the last is 8^9 segments (128 TiB).
pub const LEVELS: usize = 10;

/// Size of a takeover reserve of this volume, in blocks.
#[must_use]
pub const fn takeover_blocks(volume: &Volume) -> u64 {
    TAKEOVER_NODES * volume.node_blocks()
}

record! {
    /// A root.
    pub struct RootBlock [4096] {
        /// `magic` is `ORrt`, `seq` the number of the commit.
        header: BlockHeader,
        /// The term of the leader that wrote it.
        term: U64,
        /// ID of the next new client.
        next_client: U64,
        /// Lowest inode number that was never lent.
        next_ino: U64,
        /// Lowest transaction sequence number that was never assigned.
        next_seq: U64,
        /// Lowest run ID that was never assigned.
        next_run: U64,
        /// ID of the next compaction.
        next_job: U64,
        /// Blocks in the free tree.
        free_blocks: U64,
        /// The block at which the next search for segment space starts.
        cursor: U64,
        /// Free extents by address, see [`records`](super::records).
        free_by_block: TreeRoot,
        /// Free extents by length.
        free_by_length: TreeRoot,
        /// The runs of the LSM tree.
        manifest: TreeRoot,
        /// Mounted clients.
        clients: TreeRoot,
        /// The clients' loans.
        loans: TreeRoot,
        /// The clients' open transactions.
        open_seqs: TreeRoot,
        /// Freed extents that have not yet been moved to the free tree.
        freed: TreeRoot,
        /// Space that an unfenced node may still write.
        quarantine: TreeRoot,
        /// Number of runs in each level.
        level_runs: [U64; LEVELS],
        /// Start of the takeover reserve of round `term.round + 1 + index`; 0: none.
        takeover: [U64; TAKEOVER_ROUNDS],
        /// The commit reserve: ascending extents, then zeroes.
        reserve: [Extent; RESERVE_EXTENTS],
        /// The settings; zero until they are first changed.
        settings: SettingsRecord,
        /// With the feature `clones`: the queue of changes to reference counts.
        references: TreeRoot,
        /// With that feature: the reference counts of shared blocks.
        shared: TreeRoot,
        /// Number of additions and drops in `references`.
        queued_references: U64,
        /// The blocks of all records in `shared`, each times its count minus 1.
        saved_blocks: U64,
        /// With the feature `snapshots`: their records.
        snapshots: TreeRoot,
        /// The manifest of a snapshot, while it is being copied or removed. It owns no runs.
        working: TreeRoot,
        /// The last era that a snapshot or an eviction has begun.
        era: U32,
        /// The era of the newest snapshot that is not being deleted, or 0.
        horizon: U32,
        /// The lowest inode number that no view ever had; 0 before the first snapshot.
        next_view_ino: U64,
        /// The blocks of the records in `shared` whose count is 0.
        held_blocks: U64,
        /// The `run_blocks` of the newest snapshot that is ready or closing, or 0.
        snapshot_run_blocks: U64,
        /// Zero.
        reserved_end: [u8; 2272],
    }
}

/// A verified root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Root {
    fields: RootBlock,
    is_mirrored: bool,
}

impl Root {
    /// Checks a block that was read from `blkno` in the first ring of a volume of `blocks` blocks.
    pub fn open(
        block: &Block,
        volume: &Volume,
        blkno: BlockNo,
        blocks: u64,
    ) -> Result<Root, Corruption> {
        Root::verify(block, volume, blkno, blocks)?.belonging_at(blkno)
    }

    /// Checks a block that was read from `blkno` in either ring.
    pub fn open_copy(block: &Block, volume: &Super, blkno: BlockNo) -> Result<Root, Corruption> {
        let is_mirror = volume.mirror_ring().is_some_and(|ring| ring.contains(blkno));
        let first = volume.other_root_copy(blkno).filter(|_| is_mirror).unwrap_or(blkno);
        Root::verify(block, &volume.volume(), blkno, volume.blocks())?.belonging_at(first)
    }

    /// Like [`open_copy`](Self::open_copy), for a scan of the rings: a blank block has no root.
    pub fn open_or_blank(
        block: &Block,
        volume: &Super,
        blkno: BlockNo,
    ) -> Result<Option<Root>, Corruption> {
        (block.0 != Block::ZERO.0).then(|| Root::open_copy(block, volume, blkno)).transpose()
    }

    fn verify(
        block: &Block,
        volume: &Volume,
        blkno: BlockNo,
        blocks: u64,
    ) -> Result<Root, Corruption> {
        block::open(block, volume, &ExpectedHeader { magic: Magic::Root, blkno, seq: None })?;
        let fields = RootBlock::ref_from_bytes(&block.0).expect("a root has the size of a block");
        fields.check(volume, blocks)?;
        Ok(Root { fields: *fields, is_mirrored: volume.is_redundant })
    }

    /// This root, if `blkno` is its address in the first ring.
    fn belonging_at(self, blkno: BlockNo) -> Result<Root, Corruption> {
        match root_blkno(self.term(), self.commit()) == blkno {
            true => Ok(self),
            false => Err(Corruption::Misdirected),
        }
    }

    /// Seals the root of this commit into `block` and returns the address to write it to.
    pub fn seal(
        fields: &RootBlock,
        volume: &Volume,
        commit: CommitNo,
        block: &mut Block,
    ) -> BlockNo {
        let blkno = root_blkno(fields.term.into(), commit);
        block.0.copy_from_slice(fields.as_bytes());
        block::seal(block, volume, Magic::Root, blkno, commit.0);
        blkno
    }

    /// Like [`seal`](Self::seal), for the mirror ring. `None` if the volume has none.
    pub fn seal_mirror(
        fields: &RootBlock,
        volume: &Super,
        commit: CommitNo,
        block: &mut Block,
    ) -> Option<BlockNo> {
        let blkno = volume.other_root_copy(root_blkno(fields.term.into(), commit))?;
        block.0.copy_from_slice(fields.as_bytes());
        block::seal(block, &volume.volume(), Magic::Root, blkno, commit.0);
        Some(blkno)
    }

    /// The raw on-disk fields.
    #[must_use]
    pub fn fields(&self) -> &RootBlock {
        &self.fields
    }

    /// The settings, if they were ever changed. The caller must check their features.
    #[must_use]
    pub fn settings(&self) -> Option<Settings> {
        self.fields.settings.parse().expect("verified")
    }

    /// Whether it is the root of a volume with redundancy.
    #[must_use]
    pub fn is_mirrored(&self) -> bool {
        self.is_mirrored
    }

    /// The address of the copy that was read.
    #[must_use]
    pub fn blkno(&self) -> BlockNo {
        BlockNo(self.fields.header.blkno.get())
    }

    /// The term of the leader that wrote it.
    #[must_use]
    pub fn term(&self) -> Term {
        self.fields.term.into()
    }

    /// The commit that this root completes.
    #[must_use]
    pub fn commit(&self) -> CommitNo {
        CommitNo(self.fields.header.seq.get())
    }

    /// The key by which roots are compared: the highest is the newest.
    #[must_use]
    pub fn rank(&self) -> (Term, CommitNo) {
        (self.term(), self.commit())
    }

    /// Replaces the newest root of a search, if this one has [precedence](RootBlock::precedence).
    pub fn keep_if_newest(&self, newest: &mut Option<Root>) {
        if newest.as_ref().is_none_or(|it| it.fields.precedence() < self.fields.precedence()) {
            *newest = Some(*self);
        }
    }

    /// ID of the next new client.
    #[must_use]
    pub fn next_client(&self) -> ClientId {
        self.fields.next_client.into()
    }

    /// The takeover reserve for this round, if the root lists one.
    #[must_use]
    pub fn takeover(&self, round: u64) -> Option<Extent> {
        let index = round.checked_sub(self.term().round() + 1)?;
        let start = self.fields.takeover.get(usize::try_from(index).ok()?)?.get();
        let blocks = TAKEOVER_NODES * (1 + u64::from(self.is_mirrored));
        (start != 0).then(|| Extent::new(BlockNo(start), blocks))
    }

    /// The extents of the commit reserve.
    #[must_use]
    pub fn reserve(&self) -> &[Extent] {
        let used = self.fields.reserve.iter().take_while(|extent| !extent.is_empty()).count();
        &self.fields.reserve[..used]
    }
}

impl RootBlock {
    /// The root of an empty volume, which mkfs starts from.
    #[must_use]
    pub fn empty() -> RootBlock {
        RootBlock::new_zeroed()
    }

    /// The key by which every search selects the newest root: the highest [rank](Root::rank), and
    /// of two copies that of the first ring, in whichever order they are read.
    #[must_use]
    pub fn precedence(&self) -> impl Ord + use<> {
        (Term::from(self.term), self.header.seq.get(), Reverse(self.header.blkno.get()))
    }

    fn check(&self, volume: &Volume, blocks: u64) -> Result<(), Corruption> {
        let settings = self.settings.parse()?;
        let blocks = blocks.max(settings.map_or(0, |settings| settings.blocks));
        // An unknown feature may have taken reserved bytes.
        let is_newer = settings.is_some_and(|settings| settings.features & !INCOMPAT_KNOWN != 0);
        mutant!(UnknownRootIsTorn => let is_newer = false);
        if !is_newer && !Block::ZERO.0.starts_with(&self.reserved_end) {
            return Err(Corruption::Reserved);
        }
        let bounded = [self.free_blocks, self.cursor, self.snapshot_run_blocks];
        let has_era = self.horizon <= self.era && self.era.get() < Era::NEVER.0;
        if bounded.iter().any(|value| value.get() > blocks) || !has_era {
            return Err(Corruption::Value);
        }
        let trees = [
            &self.free_by_block,
            &self.free_by_length,
            &self.manifest,
            &self.clients,
            &self.loans,
            &self.open_seqs,
            &self.freed,
            &self.quarantine,
            &self.references,
            &self.shared,
            &self.snapshots,
            &self.working,
        ];
        trees.iter().try_for_each(|tree| check_tree(tree, volume, blocks))?;
        let used = self.reserve.iter().take_while(|extent| !extent.is_empty()).count();
        let (used, unused) = self.reserve.split_at(used);
        if unused.iter().any(|extent| *extent != Extent::NONE) {
            return Err(Corruption::Value);
        }
        let starts = self.takeover.iter().filter(|start| start.get() != 0);
        let length = takeover_blocks(volume);
        let mut takeover = starts.map(|start| Extent::new(BlockNo(start.get()), length));
        if !used.iter().copied().chain(&mut takeover).all(|extent| extent.is_inside(blocks)) {
            return Err(Corruption::Bounds);
        }
        if !used.is_sorted_by(|a, b| a.end() <= b.start()) {
            return Err(Corruption::Order);
        }
        Ok(())
    }
}

fn check_tree(tree: &TreeRoot, volume: &Volume, blocks: u64) -> Result<(), Corruption> {
    if tree.reserved != [0; 7] {
        return Err(Corruption::Reserved);
    }
    let node = Extent::new(tree.node.blkno(), volume.node_blocks());
    match usize::from(tree.height) {
        0 if *tree == TreeRoot::EMPTY => Ok(()),
        0 => Err(Corruption::Value),
        1..=HEIGHT_MAX if node.is_inside(blocks) => Ok(()),
        1..=HEIGHT_MAX => Err(Corruption::Bounds),
        _ => Err(Corruption::Level),
    }
}

#[cfg(test)]
mod tests {
    use super::{Extent, Root, RootBlock};
    use crate::crc32c::crc32c_seeded;
    use crate::error::Corruption;
    use crate::format::block::Volume;
    use crate::format::layout::{FIRST_BLKNO, ROOT_BLKNO, root_blkno};
    use crate::format::{Block, BlockNo, CommitNo, Term};
    use zerocopy::FromBytes;

    const VOLUME: Volume = Volume { fsid: 3, crc_seed: 4, is_redundant: false };
    const BLOCKS: u64 = 1 << 16;
    const TERM: Term = Term::new(70, 2);

    fn sealed() -> (Block, BlockNo) {
        let mut fields = RootBlock::empty();
        fields.term = TERM.into();
        fields.takeover[0] = 1000.into();
        fields.reserve[0] = Extent::new(FIRST_BLKNO, 64);
        fields.reserve[1] = Extent::new(BlockNo(500), 1);
        let mut block = Block::ZERO;
        let blkno = Root::seal(&fields, &VOLUME, CommitNo(9), &mut block);
        (block, blkno)
    }

    fn altered(change: impl FnOnce(&mut RootBlock)) -> Result<Root, Corruption> {
        let (mut block, blkno) = sealed();
        change(RootBlock::mut_from_bytes(&mut block.0).unwrap());
        let crc = crc32c_seeded(VOLUME.crc_seed, &block.0[4..]);
        block.0[..4].copy_from_slice(&crc.to_le_bytes());
        Root::open(&block, &VOLUME, blkno, BLOCKS)
    }

    #[test]
    fn root_is_stored_in_the_pair_of_its_round() {
        let (block, blkno) = sealed();
        assert_eq!(blkno, ROOT_BLKNO.plus(2 * (70 % 32) + 1));
        let root = Root::open(&block, &VOLUME, blkno, BLOCKS).unwrap();
        assert_eq!(root.rank(), (TERM, CommitNo(9)));
        assert_eq!(root.reserve().len(), 2);
        assert_eq!(root.takeover(70), None);
        assert_eq!(root.takeover(71).unwrap().start(), BlockNo(1000));
        assert_eq!(root.takeover(72), None);
        assert_eq!(root.takeover(71 + 31), None);
        let other = root_blkno(TERM, CommitNo(10));
        assert_eq!(Root::open(&block, &VOLUME, other, BLOCKS), Err(Corruption::Misdirected));
    }

    #[test]
    fn terms_rank_before_commits() {
        assert!((Term::new(2, 0), CommitNo(1)) > (Term::new(1, 6), CommitNo(99)));
        assert!((Term::new(2, 1), CommitNo(1)) > (Term::new(2, 0), CommitNo(2)));
    }

    #[test]
    fn newest_root_does_not_depend_on_the_order_of_reads() {
        let root = |(round, commit, blkno): (u64, u64, u64)| {
            let mut fields = RootBlock::empty();
            fields.term = Term::new(round, 0).into();
            (fields.header.seq, fields.header.blkno) = (commit.into(), blkno.into());
            Root { fields, is_mirrored: true }
        };
        let expected = root((2, 5, 40));
        for other in [(1, 9, 38), (2, 4, 39), (2, 5, 900)].map(root) {
            for roots in [[&expected, &other], [&other, &expected]] {
                let mut newest = None;
                roots.iter().for_each(|root| root.keep_if_newest(&mut newest));
                assert_eq!(newest, Some(expected));
            }
        }
    }

    #[test]
    fn invalid_fields_are_rejected() {
        assert!(altered(|_| ()).is_ok());
        let far = Extent::new(BlockNo(BLOCKS - 2), 2);
        let overlapping = Extent::new(BlockNo(499), 2);
        assert_eq!(altered(|r| r.reserved_end[0] = 1), Err(Corruption::Reserved));
        assert_eq!(altered(|r| r.free_blocks = (BLOCKS + 1).into()), Err(Corruption::Value));
        assert_eq!(altered(|r| r.reserve[2] = far), Err(Corruption::Bounds));
        assert_eq!(altered(|r| r.reserve[2] = overlapping), Err(Corruption::Order));
        assert_eq!(altered(|r| r.reserve[3] = far), Err(Corruption::Value));
        assert_eq!(altered(|r| r.takeover[30] = 7.into()), Err(Corruption::Bounds));
        assert_eq!(altered(|r| r.term = Term::new(71, 2).into()), Err(Corruption::Misdirected));
    }
}
