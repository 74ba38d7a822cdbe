//! Checks of btree records. Each is parsed, compared with the root's counters and with earlier
//! records, and yields the blocks that it owns.
//!
//! # Invariants
//!
//! * Every extent in `claims` lies within the allocatable area of the volume.

use super::TreeName;
use super::clients::Clients;
use super::finding::{Counts, FindingQueue, Holder, Id, Place, Problem};
use super::map::Map;
use super::runs::{Run, Runs, run_entry};
use super::shared::Shared;
use super::snapshots::Snapshots;
use crate::error::Corruption;
use crate::format::extent::Extent;
use crate::format::file_set::FileRanges;
use crate::format::records::{
    BlockKey, ClientKey, ClientPart, ClientRecord, ClientState, FreedKey, LIST_MAX, Length,
    LengthKey, LoanKey, OpenSeq, OpenSeqKey, OwnerKind, Pool, QuarantineKey, extent, list,
};
use crate::format::root::{LEVELS, Root};
use crate::format::snapshots::Era;
use crate::format::wire::message::AT_ONCE_MAX;
use crate::format::{BlockNo, ClientId};
use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

/// The totals of a free tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Sum {
    pub(super) extents: u64,
    pub(super) blocks: u64,
}

/// An extent to be marked as owned in the block map.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) extent: Extent,
    /// The item that owns the extent, if any.
    pub(super) item: Option<Place>,
}

/// Exclusive upper bounds on each kind of number, taken from the root.
#[derive(Clone, Copy, Default)]
struct Counters {
    client: u64,
    ino: u64,
    seq: u64,
    run: u64,
    commit: u64,
    round: u64,
    era: u64,
}

/// The state that records are added to and checked against.
pub(super) struct Context<'a, 'm> {
    pub(super) map: &'a mut Map<'m>,
    pub(super) runs: &'a mut Runs<'m>,
    pub(super) clients: &'a mut Clients<'m>,
    pub(super) shared: &'a mut Shared<'m>,
    pub(super) snapshots: &'a mut Snapshots<'m>,
    pub(super) counts: &'a mut Counts,
    pub(super) log: &'a mut FindingQueue,
}

pub(super) struct Records {
    volume_blocks: u64,
    counters: Counters,
    /// Extents of the last record that are still to be claimed.
    pub(super) claims: heapless::Vec<Claim, LIST_MAX>,
    /// Totals of the free trees by block and by length.
    pub(super) free_sums: [Sum; 2],
    pub(super) level_runs: [u64; LEVELS],
    /// The block after the last extent seen in the free tree by block.
    free_end: u64,
    /// The key of the last loan list, and the end of its last extent.
    last_loan: Option<(LoanKey, u64)>,
    /// One bit for each tree that could not be read completely.
    partial: u16,
}

/// Interprets `bytes` as a structure of exactly that size.
fn whole<T>(bytes: &[u8]) -> Result<&T, Corruption>
where
    T: FromBytes + Immutable + KnownLayout + Unaligned,
{
    T::ref_from_bytes(bytes).map_err(|_| Corruption::Bounds)
}

fn nothing(bytes: &[u8]) -> Result<(), Corruption> {
    if bytes.is_empty() { Ok(()) } else { Err(Corruption::Bounds) }
}

impl Records {
    pub(super) fn new(volume_blocks: u64) -> Records {
        Records {
            volume_blocks,
            counters: Counters::default(),
            claims: heapless::Vec::new(),
            free_sums: [Sum::default(); 2],
            level_runs: [0; LEVELS],
            free_end: 0,
            last_loan: None,
            partial: 0,
        }
    }

    /// Restarts with the counters of this root.
    pub(super) fn begin(&mut self, root: &Root) {
        let fields = root.fields();
        let counters = Counters {
            client: fields.next_client.get(),
            ino: fields.next_ino.get(),
            seq: fields.next_seq.get(),
            run: fields.next_run.get(),
            commit: root.commit().0.saturating_add(1),
            round: root.term().round().saturating_add(1),
            era: u64::from(fields.era.get()) + 1,
        };
        *self = Records { counters, ..Records::new(self.volume_blocks) };
    }

    pub(super) fn begin_tree(&mut self) {
        (self.free_end, self.last_loan) = (0, None);
    }

    pub(super) fn is_partial(&self, name: TreeName) -> bool {
        self.partial & 1 << name as u8 != 0
    }

    /// Whether the counts of all shared blocks are known.
    pub(super) fn has_all_counts(&self) -> bool {
        !self.is_partial(TreeName::References) && !self.is_partial(TreeName::Shared)
    }

    pub(super) fn set_partial(&mut self, name: TreeName) {
        self.partial |= 1 << name as u8;
    }

    /// Checks a record and adds the extents that it owns to `claims`.
    pub(super) fn take(
        &mut self,
        name: TreeName,
        (leaf, key, value): (BlockNo, &[u8], &[u8]),
        context: &mut Context<'_, '_>,
    ) -> Result<(), Corruption> {
        match name {
            TreeName::FreeByBlock => self.take_free(key, value, context),
            TreeName::FreeByLength => {
                nothing(value)?;
                let free = whole::<LengthKey>(key)?.extent(self.volume_blocks)?;
                self.count_free(1, free, context.map);
                Ok(())
            }
            TreeName::Manifest => self.take_run(leaf, key, value, context),
            TreeName::Clients => self.take_client(leaf, key, value, context),
            TreeName::Loans => self.take_loan(leaf, key, value, context),
            TreeName::OpenSeqs => {
                let open = whole::<OpenSeq>(value)?;
                let key = whole::<OpenSeqKey>(key)?;
                self.check_next(leaf, key.seq.get(), self.counters.seq, context.log);
                if !context.clients.take_open_seq(ClientId(key.client.get())) {
                    context.log.put(Id::Client, Extent::new(leaf, 1), Problem::MISMATCH);
                }
                // The floor of a client's unsynced changes cannot exceed its open transaction.
                if open.floor.get() > key.seq.get() { Err(Corruption::Order) } else { Ok(()) }
            }
            TreeName::Freed => {
                let commit = whole::<FreedKey>(key)?.commit.get();
                self.check_next(leaf, commit, self.counters.commit, context.log);
                self.claim_list(list(value)?, Holder::Freed, context)
            }
            TreeName::Quarantine => self.take_quarantine(leaf, key, value, context),
            TreeName::References => {
                let commit = whole::<FreedKey>(key)?.commit.get();
                self.check_next(leaf, commit, self.counters.commit, context.log);
                context.shared.take_queued(value, context.map)
            }
            TreeName::Shared => {
                let record = context.shared.take_record(key, value, context.map)?;
                if let Some(hold) = record.hold {
                    self.check_next(leaf, hold.death.0.into(), self.counters.era, context.log);
                    if !self.is_partial(TreeName::Snapshots) && !context.snapshots.explain(hold) {
                        context.log.put(Id::Leak, record.extent, Problem::MISMATCH);
                    }
                }
                Ok(())
            }
            TreeName::Snapshots => context.snapshots.take(key, value, self.volume_blocks),
            TreeName::Working => run_entry(key, value, self.volume_blocks).map(drop),
        }
    }

    /// Reports a number that was never assigned.
    fn check_next(&self, leaf: BlockNo, stored: u64, next: u64, log: &mut FindingQueue) {
        if stored >= next {
            log.put(Id::Next, Extent::new(leaf, 1), Problem::Count { stored, expected: next });
        }
    }

    /// Reports an extent from a future era. The next snapshot would not protect its blocks.
    pub(super) fn check_birth(&self, birth: Era, place: Place, log: &mut FindingQueue) {
        let (stored, expected) = (birth.0.into(), self.counters.era);
        if stored >= expected {
            log.put_item(Id::Next, place, Problem::Count { stored, expected });
        }
    }

    fn take_free(
        &mut self,
        key: &[u8],
        value: &[u8],
        context: &mut Context<'_, '_>,
    ) -> Result<(), Corruption> {
        let (key, length) = (whole::<BlockKey>(key)?, whole::<Length>(value)?);
        let free = extent(key.last, length, self.volume_blocks)?;
        // Free extents neither overlap nor touch.
        if free.start().0 <= self.free_end {
            return Err(Corruption::Order);
        }
        self.free_end = free.end().0;
        self.count_free(0, free, context.map);
        self.claim_list(&[free], Holder::Free, context)
    }

    fn count_free(&mut self, tree: usize, free: Extent, map: &mut Map<'_>) {
        let sum = &mut self.free_sums[tree];
        sum.extents += 1;
        sum.blocks = sum.blocks.saturating_add(free.len());
        map.toggle(free);
    }

    fn take_run(
        &mut self,
        leaf: BlockNo,
        key: &[u8],
        value: &[u8],
        context: &mut Context<'_, '_>,
    ) -> Result<(), Corruption> {
        let (key, entry) = run_entry(key, value, self.volume_blocks)?;
        self.level_runs[usize::from(key.level)] += 1;
        let run = entry.run().0;
        self.check_next(leaf, run, self.counters.run, context.log);
        context.runs.push(Run { key: *key, entry: *entry, leaf });
        self.claim_list(&[entry.extent()], Holder::Runs, context)
    }

    fn take_client(
        &mut self,
        leaf: BlockNo,
        key: &[u8],
        value: &[u8],
        context: &mut Context<'_, '_>,
    ) -> Result<(), Corruption> {
        let key = whole::<ClientKey>(key)?;
        let part = ClientPart::parse(key.part)?;
        let record = match part {
            ClientPart::TransactionAnswer | ClientPart::LoanAnswer => None,
            ClientPart::Declaration => FileRanges::parse(value).map(|_| None)?,
            ClientPart::Client => Some(client_record(value)?),
        };
        let number = ClientId(key.client.get());
        self.check_next(leaf, number.0, self.counters.client, context.log);
        if let Some(record) = record {
            self.check_next(leaf, record.era().0.into(), self.counters.era, context.log);
        }
        if !context.clients.take_part(number, part, record, leaf) {
            context.log.put(Id::Client, Extent::new(leaf, 1), Problem::MISMATCH);
        }
        Ok(())
    }

    fn take_loan(
        &mut self,
        leaf: BlockNo,
        key: &[u8],
        value: &[u8],
        context: &mut Context<'_, '_>,
    ) -> Result<(), Corruption> {
        let (key, extents) = (*whole::<LoanKey>(key)?, list(value)?);
        let pool = Pool::parse(key.pool)?;
        let at = Extent::new(leaf, 1);
        let end = extents.last().map_or(0, |extent| extent.end().0);
        let before = self.last_loan.replace((key, end));
        let before =
            before.filter(|(before, _)| (before.client, before.pool) == (key.client, key.pool));
        let (part, low) = before.map_or((0, 0), |(key, end)| (u32::from(key.part.get()) + 1, end));
        let ordered = match pool {
            Pool::Add | Pool::Drop | Pool::DropRun | Pool::Exposed => false,
            // The two lists are independent, and either may be absent.
            Pool::Compaction => key.part.get() < u16::from(AT_ONCE_MAX),
            Pool::Data | Pool::Runs | Pool::Inodes | Pool::RunIds | Pool::Journal | Pool::Trim => {
                u32::from(key.part.get()) == part && extents[0].start().0 >= low
            }
        };
        if !ordered {
            context.log.put(Id::Lists, at, Corruption::Order);
        }
        if !context.clients.has(ClientId(key.client.get())) {
            context.log.put(Id::Client, at, Problem::MISMATCH);
        }
        let next = match pool {
            Pool::Data | Pool::Runs | Pool::Compaction | Pool::Journal | Pool::Trim => {
                return self.claim_list(extents, Holder::Lent, context);
            }
            Pool::Add | Pool::Drop | Pool::DropRun | Pool::Exposed => {
                return Err(Corruption::Value);
            }
            Pool::Inodes => self.counters.ino,
            Pool::RunIds => self.counters.run,
        };
        self.check_next(leaf, end.saturating_sub(1), next, context.log);
        context.clients.take_numbers(pool, extents, leaf);
        Ok(())
    }

    fn take_quarantine(
        &mut self,
        leaf: BlockNo,
        key: &[u8],
        value: &[u8],
        context: &mut Context<'_, '_>,
    ) -> Result<(), Corruption> {
        let key = whole::<QuarantineKey>(key)?;
        let owner = key.owner.get();
        match OwnerKind::parse(key.kind)? {
            OwnerKind::Round => {
                self.check_next(leaf, owner, self.counters.round, context.log);
            }
            OwnerKind::Spare if *list(value)? == [Extent::new(BlockNo(owner), 1)] => {}
            OwnerKind::Spare => return Err(Corruption::Mismatch),
            OwnerKind::Exposed => {
                let first = list(value)?[0].start();
                let names_list = |(_, named): &(_, BlockNo)| *named == first;
                let (era, _) = key.exposed().filter(names_list).ok_or(Corruption::Mismatch)?;
                self.check_next(leaf, era.0.into(), self.counters.era, context.log);
            }
            OwnerKind::Client => {
                if !context.clients.has(ClientId(owner)) {
                    context.log.put(Id::Client, Extent::new(leaf, 1), Problem::MISMATCH);
                }
            }
        }
        self.claim_list(list(value)?, Holder::Quarantine, context)
    }

    fn claim_list(
        &mut self,
        extents: &[Extent],
        holder: Holder,
        context: &mut Context<'_, '_>,
    ) -> Result<(), Corruption> {
        if !extents.iter().all(|extent| extent.is_inside(self.volume_blocks)) {
            return Err(Corruption::Bounds);
        }
        for extent in extents {
            self.claim(*extent, holder, None, context.counts);
        }
        Ok(())
    }

    /// Queues a claim for an extent inside the volume, and counts its blocks for `holder`.
    pub(super) fn claim(
        &mut self,
        extent: Extent,
        holder: Holder,
        item: Option<Place>,
        counts: &mut Counts,
    ) {
        let blocks = &mut counts.blocks[holder as usize];
        *blocks = blocks.saturating_add(extent.len());
        let claim = Claim { extent, item };
        self.claims.push(claim).map_err(drop).expect("earlier claims are processed first");
    }
}

fn client_record(value: &[u8]) -> Result<&ClientRecord, Corruption> {
    let record = whole::<ClientRecord>(value)?;
    ClientState::parse(record.state)?;
    if record.reserved != [0; 2] {
        return Err(Corruption::Reserved);
    }
    if record.flags >= 2 * ClientRecord::RELOCATED { Err(Corruption::Value) } else { Ok(record) }
}
