//! Payloads for transactions, runs and loans.

use super::super::{Malformed, exact, nonzero, reserved, take};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::error::Corruption;
use crate::format::extent::Extent;
use crate::format::layout::BLOCKS_MAX;
use crate::format::records::ManifestEntry;
use crate::format::snapshots::Era;
use crate::format::{BlockNo, CommitNo, Seq};
use crate::record;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, KnownLayout};

/// Maximum number of runs in a transaction.
pub const RUNS_MAX: usize = 8;
/// Maximum number of loan extents that a transaction uses.
pub const USED_MAX: usize = 128;
/// Maximum number of extents that a transaction frees.
pub const FREED_MAX: usize = 254;
/// Maximum number of extents lent at once. The reply must fit in a btree value, because the
/// client's record stores it.
pub const LOAN_EXTENTS_MAX: usize = 48;
/// Maximum number of extents that one loan request returns.
pub const RETURNED_MAX: usize = 64;

record! {
    /// The location of the manifest.
    pub struct RootRecord [32] {
        /// The commit that wrote it.
        commit: U64,
        /// Address of its root block; 0 when the manifest is empty.
        blkno: U64,
        /// Version of that block.
        seq: U64,
        /// Levels of the tree; 0 when the manifest is empty.
        height: u8,
        /// With the feature `snapshots`: the horizon of that commit.
        horizon: [u8; 3],
        /// Zero.
        reserved: [u8; 4],
    }

    /// An extent of a pool: blocks or numbers.
    ///
    /// In a loan, the journal's run IDs follow its blocks. The compaction pool never appears in
    /// these records.
    pub struct PoolPartRecord [16] {
        /// The first block or number.
        start: U64,
        /// The length.
        count: U32,
        /// The [`Pool`]: 1 blocks for file data, 2 blocks for runs, 3 inode numbers, 4 run IDs, 6
        /// journal blocks. Among freed extents, with the feature `clones`: 8 blocks that gain a
        /// reference, 9 blocks that lose one. Only in the tree `references`: 10 the blocks of a
        /// run. Among freed extents, with the feature `overwrite-checksums`: 11 exposed blocks.
        pool: u8,
        /// In pools 9 and 10, the birth of the blocks. In pool 11, the era of the oldest eviction
        /// that can have exposed them. Otherwise zero.
        birth: [u8; 3],
    }

    /// A newly written run, to be added to the manifest.
    pub struct RunRecord [256] {
        /// The run's ID from the client's loan, its location and its key ranges.
        entry: ManifestEntry,
        /// Zero.
        reserved: [u8; 8],
    }

    /// The header of a transaction. Three lists follow: runs, used extents and freed extents.
    pub struct TransactionRecord [32] {
        /// The client's transaction number, from 1.
        number: U64,
        /// The cluster-wide sequence number, assigned when the transaction was opened.
        seq: U64,
        /// The commit of the manifest that the transaction is based on.
        root_commit: U64,
        /// Number of runs.
        runs: U16,
        /// Number of extents used from loans.
        used: U16,
        /// Number of extents freed.
        freed: U16,
        /// Number of journal entries that the transaction voids; 0 without a journal.
        entries: U16,
    }

    /// The reply to a transaction.
    pub struct TransactionDoneRecord [56] {
        /// The client's transaction number.
        number: U64,
        /// The sequence number of the client's next transaction, which is now open.
        seq_next: U64,
        /// All changes with this sequence number or a lower one are durable.
        seq_stable: U64,
        /// The manifest that includes the transaction.
        root: RootRecord,
    }

    /// The header of a loan request. The returned extents follow.
    pub struct LoanRequestRecord [32] {
        /// The client's loan request number, from 1.
        number: U64,
        /// Blocks requested for file data.
        data_blocks: U32,
        /// Blocks requested for runs.
        run_blocks: U32,
        /// Inode numbers requested.
        inodes: U32,
        /// Run IDs requested.
        run_ids: U32,
        /// Number of extents returned.
        returned: U16,
        /// Blocks requested for a journal, only together with something else.
        journal_blocks: U16,
        /// A [`LoanPurpose`]: 1 prefetch, 2 growth, 3 writes into preallocated extents and the
        /// archiver's attributes, 4 deletes, 5 overwrites of shared data, 0 any change.
        purpose: u8,
        /// Zero.
        reserved: [u8; 3],
    }

    /// The header of a loan. The lent extents follow.
    pub struct LoanRecord [16] {
        /// The number of the request.
        number: U64,
        /// Number of extents lent.
        extents: U16,
        /// Zero.
        reserved: [u8; 6],
    }

    /// The current manifest and sequence numbers.
    pub struct RootNowRecord [48] {
        /// The newest durable manifest.
        root: RootRecord,
        /// All changes with this sequence number or a lower one are durable.
        seq_stable: U64,
        /// The requesting client's open transaction.
        seq_open: U64,
    }
}

pub use crate::format::records::Pool;

/// Parses a pool. The space for compactions and trims is invalid here: it has messages of its own.
fn pool(raw: u8) -> Result<Pool, Malformed> {
    match Pool::parse(raw) {
        Ok(Pool::Compaction | Pool::Trim) | Err(_) => Err(Malformed::Value),
        Ok(pool) => Ok(pool),
    }
}

/// The location of the manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ManifestRoot {
    /// The commit that wrote it.
    pub commit: CommitNo,
    /// Address of its root block; 0 when the manifest is empty.
    pub blkno: BlockNo,
    /// Version of that block.
    pub seq: u64,
    /// Levels of the tree; 0 when the manifest is empty.
    pub height: u8,
    /// The newest snapshot that holds blocks, as of that commit; 0 if none does.
    pub horizon: Era,
}

impl ManifestRoot {
    pub(super) fn parse(record: &RootRecord) -> Result<ManifestRoot, Malformed> {
        reserved(&record.reserved)?;
        if (record.height == 0) != (record.blkno.get() == 0) {
            return Err(Malformed::Value);
        }
        Ok(ManifestRoot {
            commit: record.commit.into(),
            blkno: BlockNo(record.blkno.get()),
            seq: record.seq.get(),
            height: record.height,
            horizon: Era::from_bytes(record.horizon),
        })
    }

    pub(super) fn record(&self) -> RootRecord {
        RootRecord {
            commit: self.commit.into(),
            blkno: self.blkno.0.into(),
            seq: self.seq.into(),
            height: self.height,
            horizon: self.horizon.to_bytes(),
            reserved: [0; 4],
        }
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl ManifestRoot {
    pub(in crate::format::wire) fn sample() -> ManifestRoot {
        ManifestRoot {
            commit: CommitNo(0x1122),
            blkno: BlockNo(0x3344),
            seq: 0x5566,
            height: 2,
            horizon: Era(0),
        }
    }
}

/// The current manifest and sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootNow {
    /// The newest durable manifest.
    pub root: ManifestRoot,
    /// No transaction up to this one is open.
    pub seq_stable: Seq,
    /// The requesting client's open transaction, which is how it learns of its first. Not valid
    /// while the reply to a transaction is in flight.
    pub seq_open: Seq,
}

impl Content<'_> for RootNow {
    const BYTES: Bytes = Bytes::of::<RootNowRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<RootNowRecord>()];

    fn parse(payload: &[u8]) -> Result<RootNow, Malformed> {
        let record: &RootNowRecord = exact(payload)?;
        let root = ManifestRoot::parse(&record.root)?;
        let (seq_stable, seq_open) = (record.seq_stable.into(), record.seq_open.into());
        Ok(RootNow { root, seq_stable, seq_open })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&RootNowRecord {
            root: self.root.record(),
            seq_stable: self.seq_stable.into(),
            seq_open: self.seq_open.into(),
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl RootNow {
    pub(in crate::format::wire) fn sample() -> RootNow {
        RootNow { root: ManifestRoot::sample(), seq_stable: Seq(0x98), seq_open: Seq(0xab) }
    }
}

/// An extent of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolPart {
    /// The pool.
    pub pool: Pool,
    /// The first block or number.
    pub start: u64,
    /// The length: at least 1, and the last number does not overflow.
    pub count: u32,
    /// The birth of blocks that are dropped, or the oldest eviction of exposed ones; otherwise 0.
    pub birth: Era,
}

impl PoolPart {
    /// An extent without a birth.
    #[must_use]
    pub const fn new(pool: Pool, start: u64, count: u32) -> PoolPart {
        PoolPart { pool, start, count, birth: Era(0) }
    }

    /// Its blocks or numbers.
    #[must_use]
    pub fn extent(&self) -> Extent {
        Extent::new(BlockNo(self.start), self.count.into())
    }

    /// Whether its blocks lie in the allocatable area of a volume of `blocks` blocks.
    #[must_use]
    pub fn is_inside(&self, blocks: u64) -> bool {
        self.start < blocks && self.extent().is_inside(blocks)
    }
}

impl PoolPartRecord {
    /// Builds the wire form of an extent.
    #[must_use]
    pub fn new(part: PoolPart) -> PoolPartRecord {
        PoolPartRecord {
            start: part.start.into(),
            count: part.count.into(),
            pool: part.pool as u8,
            birth: part.birth.to_bytes(),
        }
    }

    fn parse(&self) -> Result<PoolPart, Malformed> {
        let (pool, birth) = (pool(self.pool)?, Era::from_bytes(self.birth));
        if !matches!(pool, Pool::Drop | Pool::DropRun | Pool::Exposed) {
            reserved(&self.birth)?;
        }
        let part = PoolPart { pool, start: self.start.get(), count: self.count.get(), birth };
        check_extent(part.start, part.count)?;
        Ok(part)
    }
}

/// A list of validated pool extents. They may overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PoolParts<'p>(&'p [PoolPartRecord]);

impl<'p> PoolParts<'p> {
    /// Validates each record.
    pub fn new(parts: &'p [PoolPartRecord]) -> Result<PoolParts<'p>, Malformed> {
        parts.iter().try_for_each(|part| part.parse().map(|_| ()))?;
        Ok(PoolParts(parts))
    }

    /// The extents.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = PoolPart> + use<'p> {
        self.0.iter().map(|part| part.parse().expect("validated by `new`"))
    }

    /// The extents in wire form.
    #[must_use]
    pub fn records(&self) -> &'p [PoolPartRecord] {
        self.0
    }

    /// Number of extents.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Splits off a list of what was lent, which has no additions or drops.
    fn take(
        payload: &'p [u8],
        count: U16,
        max: usize,
    ) -> Result<(PoolParts<'p>, &'p [u8]), Malformed> {
        let (parts, rest) = take_slice(payload, count, max)?;
        let parts = PoolParts::new(parts)?;
        if parts.iter().any(|part| part.pool.is_reference()) {
            return Err(Malformed::Value);
        }
        Ok((parts, rest))
    }
}

impl RunRecord {
    /// Builds the wire form of a run.
    #[must_use]
    pub fn new(entry: &ManifestEntry) -> RunRecord {
        RunRecord { entry: *entry, reserved: [0; 8] }
    }

    pub(in crate::format) fn parse(&self) -> Result<&ManifestEntry, Malformed> {
        reserved(&self.reserved)?;
        run_entry(&self.entry)?;
        Ok(&self.entry)
    }
}

/// Validates a manifest entry against the maximum volume size.
pub(super) fn run_entry(entry: &ManifestEntry) -> Result<(), Malformed> {
    entry.check(BLOCKS_MAX).map_err(|what| match what {
        Corruption::Reserved => Malformed::Reserved,
        Corruption::Bounds | Corruption::Order => Malformed::Range,
        Corruption::Checksum
        | Corruption::Kind
        | Corruption::Volume
        | Corruption::Misdirected
        | Corruption::Stale
        | Corruption::Level
        | Corruption::Value
        | Corruption::Mismatch => Malformed::Value,
    })
}

/// A client transaction, which the server records in one commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transaction<'p> {
    /// The client's transaction number, from 1. It is stored durably, so the transaction is
    /// executed once even if it is sent to several servers.
    pub number: u64,
    /// The cluster-wide sequence number.
    pub seq: Seq,
    /// The commit of the manifest that the transaction is based on.
    pub root_commit: CommitNo,
    pub(crate) runs: &'p [RunRecord],
    /// The data blocks and inode numbers used from the client's loans. The blocks and IDs of runs
    /// are given by the runs themselves.
    pub used: PoolParts<'p>,
    /// The freed extents, and the additions and drops of references in their order.
    pub freed: PoolParts<'p>,
    /// Number of journal entries that the transaction voids.
    pub entries: u16,
}

impl<'p> Transaction<'p> {
    /// Builds a transaction, checking the length of its lists and each run.
    pub fn new(
        number: u64,
        seq: Seq,
        root_commit: CommitNo,
        runs: &'p [RunRecord],
        used: PoolParts<'p>,
        freed: PoolParts<'p>,
    ) -> Result<Transaction<'p>, Malformed> {
        if number == 0 || seq == Seq(0) {
            return Err(Malformed::Zero);
        }
        if runs.len() > RUNS_MAX || used.len() > USED_MAX || freed.len() > FREED_MAX {
            return Err(Malformed::Count);
        }
        runs.iter().try_for_each(|run| run.parse().map(|_| ()))?;
        Ok(Transaction { number, seq, root_commit, runs, used, freed, entries: 0 })
    }

    /// The runs. They have been validated only against the maximum volume size.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = &'p ManifestEntry> + Clone + use<'p> {
        self.runs.iter().map(|run| &run.entry)
    }
}

impl<'p> Content<'p> for Transaction<'p> {
    const BYTES: Bytes = Bytes::of::<TransactionRecord>()
        .and::<RunRecord>(0, RUNS_MAX)
        .and::<PoolPartRecord>(0, USED_MAX + FREED_MAX);
    const RECORDS: &'static [Structure] = &[
        Structure::of::<TransactionRecord>(),
        Structure::of::<RunRecord>(),
        Structure::of::<PoolPartRecord>(),
    ];

    fn parse(payload: &'p [u8]) -> Result<Transaction<'p>, Malformed> {
        let (record, rest) = take::<TransactionRecord>(payload)?;
        let (runs, rest) = take_slice(rest, record.runs, RUNS_MAX)?;
        let (used, rest) = PoolParts::take(rest, record.used, USED_MAX)?;
        let (freed, rest) = take_slice(rest, record.freed, FREED_MAX)?;
        let freed = PoolParts::new(freed)?;
        check_end(rest)?;
        let (seq, root_commit) = (record.seq.into(), record.root_commit.into());
        let made = Transaction::new(record.number.get(), seq, root_commit, runs, used, freed)?;
        Ok(Transaction { entries: record.entries.get(), ..made })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&TransactionRecord {
            number: self.number.into(),
            seq: self.seq.into(),
            root_commit: self.root_commit.into(),
            runs: (self.runs.len() as u16).into(),
            used: (self.used.len() as u16).into(),
            freed: (self.freed.len() as u16).into(),
            entries: self.entries.into(),
        });
        to.put(self.runs);
        to.put(self.used.0);
        to.put(self.freed.0);
    }
}

/// The reply to a transaction, sent once it is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionDone {
    /// The transaction.
    pub number: u64,
    /// The client's next transaction.
    pub seq_next: Seq,
    /// No transaction up to this one is open.
    pub seq_stable: Seq,
    /// The manifest that includes the transaction.
    pub root: ManifestRoot,
}

impl Content<'_> for TransactionDone {
    const BYTES: Bytes = Bytes::of::<TransactionDoneRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<TransactionDoneRecord>()];

    fn parse(payload: &[u8]) -> Result<TransactionDone, Malformed> {
        let record: &TransactionDoneRecord = exact(payload)?;
        Ok(TransactionDone {
            number: nonzero(record.number)?,
            seq_next: Seq(nonzero(record.seq_next)?),
            seq_stable: record.seq_stable.into(),
            root: ManifestRoot::parse(&record.root)?,
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&TransactionDoneRecord {
            number: self.number.into(),
            seq_next: self.seq_next.into(),
            seq_stable: self.seq_stable.into(),
            root: self.root.record(),
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl TransactionDone {
    pub(in crate::format::wire) fn sample() -> TransactionDone {
        let (seq_next, seq_stable) = (Seq(0xaa), Seq(0x98));
        TransactionDone { number: 12, seq_next, seq_stable, root: ManifestRoot::sample() }
    }
}

/// The purpose of a loan. It decides which [reserves](crate::store::reserves) the loan may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(u8)]
pub enum LoanPurpose {
    /// The blocks for runs may serve any change.
    #[default]
    Unstated = 0,
    /// As [`Grow`](Self::Grow), but no request waits for the loan.
    Prefetch = 1,
    /// File data, and changes that add metadata.
    Grow = 2,
    /// Writes into blocks that a file already has.
    Convert = 3,
    /// Changes that add no metadata.
    Delete = 4,
    /// File data that replaces shared blocks.
    Overwrite = 5,
}

impl LoanPurpose {
    fn parse(byte: u8) -> Result<LoanPurpose, Malformed> {
        use LoanPurpose::{Convert, Delete, Grow, Overwrite, Prefetch, Unstated};
        let all = [Unstated, Prefetch, Grow, Convert, Delete, Overwrite];
        all.get(usize::from(byte)).copied().ok_or(Malformed::Value)
    }
}

/// A request to borrow space and numbers, and to return unused ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoanRequest<'p> {
    /// The client's loan request number, from 1. It is stored durably, so the request is executed
    /// once even if it is sent to several servers.
    pub number: u64,
    /// Blocks requested for file data.
    pub data_blocks: u32,
    /// Blocks requested for runs.
    pub run_blocks: u32,
    /// Inode numbers requested.
    pub inodes: u32,
    /// Run IDs requested.
    pub run_ids: u32,
    /// Blocks requested for a journal. They are lent only together with something else, as one
    /// extent, and the journal's run IDs follow them in the reply.
    pub journal_blocks: u16,
    /// The purpose of the blocks.
    pub purpose: LoanPurpose,
    /// The returned extents.
    pub returned: PoolParts<'p>,
}

impl<'p> Content<'p> for LoanRequest<'p> {
    const BYTES: Bytes = Bytes::of::<LoanRequestRecord>().and::<PoolPartRecord>(0, RETURNED_MAX);
    const RECORDS: &'static [Structure] =
        &[Structure::of::<LoanRequestRecord>(), Structure::of::<PoolPartRecord>()];

    fn parse(payload: &'p [u8]) -> Result<LoanRequest<'p>, Malformed> {
        let (record, rest) = take::<LoanRequestRecord>(payload)?;
        reserved(&record.reserved)?;
        let (returned, rest) = PoolParts::take(rest, record.returned, RETURNED_MAX)?;
        check_end(rest)?;
        Ok(LoanRequest {
            number: nonzero(record.number)?,
            data_blocks: record.data_blocks.get(),
            run_blocks: record.run_blocks.get(),
            inodes: record.inodes.get(),
            run_ids: record.run_ids.get(),
            journal_blocks: record.journal_blocks.get(),
            purpose: LoanPurpose::parse(record.purpose)?,
            returned,
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&LoanRequestRecord {
            number: self.number.into(),
            data_blocks: self.data_blocks.into(),
            run_blocks: self.run_blocks.into(),
            inodes: self.inodes.into(),
            run_ids: self.run_ids.into(),
            returned: (self.returned.len() as u16).into(),
            journal_blocks: self.journal_blocks.into(),
            purpose: self.purpose as u8,
            reserved: [0; 3],
        });
        to.put(self.returned.0);
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl<'p> LoanRequest<'p> {
    pub(in crate::format::wire) fn sample(returned: PoolParts<'p>) -> LoanRequest<'p> {
        LoanRequest {
            number: 4,
            data_blocks: 16384,
            run_blocks: 1024,
            inodes: 10240,
            run_ids: 100,
            journal_blocks: 0,
            purpose: LoanPurpose::Unstated,
            returned,
        }
    }
}

/// The reply to a loan request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loan<'p> {
    /// The number of the request.
    pub number: u64,
    /// The extents added to the client's loans.
    pub lent: PoolParts<'p>,
}

impl<'p> Content<'p> for Loan<'p> {
    const BYTES: Bytes = Bytes::of::<LoanRecord>().and::<PoolPartRecord>(0, LOAN_EXTENTS_MAX);
    const RECORDS: &'static [Structure] =
        &[Structure::of::<LoanRecord>(), Structure::of::<PoolPartRecord>()];

    fn parse(payload: &'p [u8]) -> Result<Loan<'p>, Malformed> {
        let (record, rest) = take::<LoanRecord>(payload)?;
        reserved(&record.reserved)?;
        let (lent, rest) = PoolParts::take(rest, record.extents, LOAN_EXTENTS_MAX)?;
        check_end(rest)?;
        Ok(Loan { number: nonzero(record.number)?, lent })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&LoanRecord {
            number: self.number.into(),
            extents: (self.lent.len() as u16).into(),
            reserved: [0; 6],
        });
        to.put(self.lent.0);
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl<'p> Loan<'p> {
    pub(in crate::format::wire) fn sample(lent: PoolParts<'p>) -> Loan<'p> {
        Loan { number: 4, lent }
    }
}

/// Splits `bytes` into `count` structures and the rest. Fails if `count` exceeds `max`.
pub(super) fn take_slice<T: FromBytes + KnownLayout + Immutable>(
    bytes: &[u8],
    count: U16,
    max: usize,
) -> Result<(&[T], &[u8]), Malformed> {
    let count = usize::from(count.get());
    if count > max {
        return Err(Malformed::Count);
    }
    <[T]>::ref_from_prefix_with_elems(bytes, count).map_err(|_| Malformed::Length)
}

/// Checks that nothing follows.
pub(super) fn check_end(rest: &[u8]) -> Result<(), Malformed> {
    if rest.is_empty() { Ok(()) } else { Err(Malformed::Length) }
}

/// Checks that an extent is not empty and that its last number does not overflow.
pub(super) fn check_extent(start: u64, count: u32) -> Result<(), Malformed> {
    match count.checked_sub(1).and_then(|more| start.checked_add(more.into())) {
        Some(_) => Ok(()),
        None => Err(Malformed::Range),
    }
}
