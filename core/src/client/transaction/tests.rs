//! Transactions and loans against a model server, which checks the loan accounts, each
//! transaction's extent lists and the items in the runs on the device.

extern crate std;

use super::super::budget::Unassigned;
use super::super::fs::pools::admission::{Attempts, Effect};
use super::super::items::{Edit, Needs, Range, Stop, Wait, key};
use super::super::loans::{LoanLimits, Loans};
use super::{BeginError, DirtyBudget, Failure, ItemCache, Transactions, is_definitive, items};
use crate::arena::Arena;
use crate::arena::tests::region;
use crate::format::extent::Extent;
use crate::format::key::{Key, KeyBytes};
use crate::format::parity::{self, UNINDEXED_BLOCKS_MAX};
use crate::format::records::{ManifestEntry, Pool};
use crate::format::run::{
    Filter, Index, Items, RunBlock, VALUE_BYTES_MAX, Value, filter_block, filter_hash,
};
use crate::format::super_block::tests::identity;
use crate::format::super_block::{Identity, Super};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    Loan, LoanPurpose, ManifestRoot, PoolPart, PoolPartRecord, PoolParts, Transaction,
    TransactionDone,
};
use crate::format::{Block, BlockNo, CommitNo, Ino, Seq};
use crate::lock::GROUP_KEYS;
use crate::node::More;
use crate::store::loans::{EXTENTS_HIGH, Loans as Account};
use outrider_hal::{BlockOp, Completion, IoError};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::{BTreeMap, BTreeSet};
use std::vec;
use std::vec::Vec;
use zerocopy::IntoBytes;

mod coverage;
mod run_ids;

const VOLUME_BLOCKS: u64 = 1 << 14;
const DIRTY: DirtyBudget = DirtyBudget { dirty_items: 300, dirty_chunks: 1500 };
const LIMITS: LoanLimits =
    LoanLimits { data_blocks: 200, ino_groups: 6, ino_spare: 3, dirty: DIRTY };
const POOLS: [Pool; 4] = [Pool::Data, Pool::Runs, Pool::Inodes, Pool::RunIds];
/// Blocks that the server never lends.
const FREE_MIN: usize = 30;
/// The first block of the delete reserve. All other free blocks lie before it.
const RESERVE_START: u64 = 4200;

fn volume() -> Super {
    let identity = Identity { blocks: VOLUME_BLOCKS, ..identity() };
    Super::new(&identity).unwrap()
}

type Values = BTreeMap<items::Key, Option<Vec<u8>>>;
type Answer = (u64, Vec<PoolPartRecord>);

fn numbers(extent: &PoolPart) -> std::ops::Range<u64> {
    extent.start..extent.start + u64::from(extent.count)
}

/// The model server: loan accounts and committed state.
#[derive(Default)]
struct Server {
    accounts: [Account; 4],
    free: BTreeSet<u64>,
    /// Free blocks that are lent only for deletes, and for transactions that cannot begin.
    reserve: BTreeSet<u64>,
    next_ino: u64,
    next_id: u64,
    files: BTreeSet<u64>,
    inos: BTreeSet<u64>,
    runs: Vec<ManifestEntry>,
    items: BTreeMap<items::Key, Vec<u8>>,
    open: Seq,
    next_seq: Seq,
    commit: u64,
    transaction: u64,
    loan: u64,
    loan_answer: Vec<PoolPartRecord>,
}

impl Server {
    fn account(&mut self, pool: Pool) -> &mut Account {
        &mut self.accounts[pool as usize - 1]
    }

    fn held(&self, pool: Pool) -> u64 {
        self.accounts[pool as usize - 1].extents().iter().map(Extent::len).sum()
    }

    /// Lends up to `wanted` blocks, in extents of at most `piece` blocks.
    fn take(
        &mut self,
        pool: Pool,
        uses_reserve: bool,
        mut wanted: u32,
        piece: u32,
        lent: &mut Vec<PoolPartRecord>,
    ) {
        for turn in 0..16 {
            let full = self.account(pool).extents().len() >= EXTENTS_HIGH;
            let free = if uses_reserve { &mut self.reserve } else { &mut self.free };
            if wanted == 0 || full || free.len() <= FREE_MIN {
                return;
            }
            // Alternate between the front and the middle of the volume.
            let from = if turn % 2 == 0 { 0 } else { VOLUME_BLOCKS / 3 };
            let found = free.range(from..).next().or(free.first());
            let start = *found.expect("more than FREE_MIN blocks are free");
            let most = wanted.min(piece).min((free.len() - FREE_MIN) as u32);
            let mut count = 0;
            while count < most && free.remove(&(start + u64::from(count))) {
                count += 1;
            }
            self.account(pool).add(Extent::new(BlockNo(start), count.into())).unwrap();
            lent.push(PoolPartRecord::new(PoolPart::new(pool, start, count)));
            wanted -= count;
        }
    }

    /// Executes a loan request, or repeats its answer.
    fn lend(&mut self, loans: &Loans<'_>, piece: u32) -> Result<Answer, ErrorCode> {
        let request = loans.request().unwrap();
        if request.number == self.loan {
            return Ok((self.loan, self.loan_answer.clone()));
        }
        assert_eq!(request.number, self.loan + 1);
        let mut lent = Vec::new();
        for extent in request.returned.iter() {
            let blocks = Extent::new(BlockNo(extent.start), extent.count.into());
            self.account(extent.pool).remove(blocks).expect("returned extents were lent");
            if matches!(extent.pool, Pool::Data | Pool::Runs) {
                self.release(numbers(&extent));
            }
        }
        let first_ino = self.next_ino;
        for (pool, start, count) in [
            (Pool::Inodes, first_ino, request.inodes),
            (Pool::RunIds, self.next_id, request.run_ids),
        ] {
            if count > 0 {
                self.account(pool).add(Extent::new(BlockNo(start), count.into())).unwrap();
                lent.push(PoolPartRecord::new(PoolPart::new(pool, start, count)));
            }
        }
        self.next_ino += u64::from(request.inodes);
        self.next_id += u64::from(request.run_ids);
        let deletes = request.purpose == LoanPurpose::Delete;
        if deletes {
            self.merge();
        }
        self.take(Pool::Data, false, request.data_blocks, piece, &mut lent);
        self.take(Pool::Runs, deletes, request.run_blocks, piece, &mut lent);
        if self.free.len() < FREE_MIN + 20 {
            self.merge();
        }
        if lent.is_empty() && request.returned.is_empty() {
            return Err(ErrorCode::NoSpace);
        }
        self.loan = request.number;
        self.loan_answer = lent.clone();
        Ok((self.loan, lent))
    }

    /// Compacts all runs away, which frees their blocks.
    fn merge(&mut self) {
        for run in core::mem::take(&mut self.runs) {
            self.release(run.extent().start().0..run.extent().end().0);
        }
    }

    /// Frees the blocks of one extent.
    fn release(&mut self, blocks: std::ops::Range<u64>) {
        let free = if blocks.start >= RESERVE_START { &mut self.reserve } else { &mut self.free };
        free.extend(blocks);
    }

    /// Commits a transaction, unless it is a duplicate. It may hold a tombstone for an item that
    /// the server lacks, if an attempt ever copied that item.
    fn commit(
        &mut self,
        request: &Transaction<'_>,
        disk: &BTreeMap<u64, Block>,
        want: &Batch,
        copied: &BTreeSet<items::Key>,
    ) {
        if request.number == self.transaction {
            return;
        }
        assert_eq!(request.number, self.transaction + 1);
        assert_eq!(request.seq, self.open);
        let mut used = [BTreeSet::new(), BTreeSet::new()];
        for extent in request.used.iter() {
            let inode = usize::from(extent.pool == Pool::Inodes);
            assert!(inode == 1 || extent.pool == Pool::Data);
            let blocks = Extent::new(BlockNo(extent.start), extent.count.into());
            self.account(extent.pool).remove(blocks).expect("used extents were lent");
            used[inode].extend(numbers(&extent));
        }
        assert_eq!(used, [want.used.clone(), want.inos.clone()]);
        let mut all = Values::new();
        for run in request.runs() {
            run.check(VOLUME_BLOCKS).unwrap();
            self.account(Pool::Runs).remove(run.extent()).expect("a run lies in lent blocks");
            let id = Extent::new(BlockNo(run.run().0), 1);
            self.account(Pool::RunIds).remove(id).expect("its number is lent");
            read_run(run, disk, &mut all);
            self.runs.push(*run);
        }
        all.retain(|key, value| {
            value.is_some() || want.items.contains_key(key) || !copied.contains(key)
        });
        assert_eq!(all, want.items);
        self.files.extend(&used[0]);
        self.inos.extend(&used[1]);
        let mut freed = BTreeSet::new();
        for extent in request.freed.iter() {
            for block in numbers(&extent) {
                assert!(self.files.remove(&block), "only file blocks are freed");
                freed.insert(block);
            }
        }
        assert_eq!(freed, want.freed);
        self.free.extend(freed);
        for (key, value) in all {
            match value {
                Some(value) => self.items.insert(key, value),
                None => self.items.remove(&key),
            };
        }
        if self.runs.len() > 20 {
            self.merge();
        }
        self.transaction = request.number;
        self.commit += 1;
        self.open = self.next_seq;
        self.next_seq = Seq(self.next_seq.0 + 7);
    }
}

/// Reads the items of a run, and looks each one up as a reader would.
fn read_run(run: &ManifestEntry, disk: &BTreeMap<u64, Block>, to: &mut Values) {
    let (volume, super_block) = (volume().volume(), volume());
    let at = |index: u16| RunBlock {
        blkno: run.extent().start().plus(index.into()),
        run: run.run(),
        index: index.into(),
    };
    let block = |index: u16| &disk[&at(index).blkno.0];
    let (blocks, indices) = (run.item_blocks.get(), run.index_blocks.get());
    let filters = run.filter_blocks.get();
    let firsts = (blocks..blocks + indices)
        .flat_map(|index| Index::open(block(index), &volume, &at(index)).unwrap().keys());
    let firsts: Vec<&KeyBytes> = firsts.collect();
    assert_eq!(firsts.len(), if blocks > UNINDEXED_BLOCKS_MAX { blocks.into() } else { 0 });
    let stripe = run.stripe().unwrap();
    let mut sum = disk[&stripe.parity().blkno.0].clone();
    assert_eq!(parity::verify(&sum, &volume, &stripe), Ok(()));
    let mut count = 0;
    for index in 0..blocks {
        let items = Items::open(block(index), &volume, &at(index)).unwrap();
        assert!(firsts.get(usize::from(index)).is_none_or(|first| *first == items.get(0).0));
        parity::accumulate(&mut sum, block(index));
        for number in 0..items.count() {
            let (key, value) = items.get(number);
            let hash = filter_hash(&super_block.fields().name_key, key);
            let filter = blocks + indices + filter_block(hash, filters.into()) as u16;
            let filter = Filter::open(block(filter), &volume, &at(filter)).unwrap();
            assert!(filter.may_contain(hash));
            let value = match value {
                Value::Bytes(bytes) => Some(bytes.to_vec()),
                Value::Tombstone => None,
            };
            let before = to.insert(key.as_bytes().try_into().unwrap(), value);
            assert!(before.is_none(), "an item is in one run");
            count += 1;
        }
    }
    assert_eq!(run.items.get(), count);
    assert_eq!(run.range().unwrap().0, *Items::opened(block(0)).get(0).0);
    assert!(parity::is_zero(&sum));
}

/// The expected contents of a transaction.
#[derive(Debug, Clone, Default, PartialEq)]
struct Batch {
    items: Values,
    used: BTreeSet<u64>,
    inos: BTreeSet<u64>,
    freed: BTreeSet<u64>,
}

struct World {
    items: ItemCache<'static>,
    loans: Loans<'static>,
    transactions: Transactions<'static>,
    server: Server,
    /// Blocks on the medium, and blocks only in the device's write cache.
    disk: BTreeMap<u64, Block>,
    cached: BTreeMap<u64, Block>,
    /// All items, as tasks see them.
    model: BTreeMap<items::Key, Vec<u8>>,
    /// Changes since the last batch, and the changes in that batch.
    open: Batch,
    sent: Batch,
    /// Blocks allocated to files.
    files: BTreeSet<u64>,
    /// Keys that any attempt has copied.
    copied: BTreeSet<items::Key>,
    /// Copied keys that may exist on the server: no deletion of them has been committed since.
    persistent: BTreeSet<items::Key>,
    last_done: Option<(u64, Seq)>,
    /// The answer to an executed loan request, not yet delivered.
    loan_answer: Option<Result<Answer, ErrorCode>>,
    waits: u32,
    /// The dirty budget is limited to the lent run blocks, as in a mount.
    narrows: bool,
}

impl World {
    fn new(blocks: usize) -> World {
        let cache = items::Limits {
            items: 2000,
            chunks: 12_000,
            dirty_items: DIRTY.dirty_items,
            dirty_chunks: DIRTY.dirty_chunks,
            ranges: 50,
            evicted_names: 0,
            fills: 1,
            change: Needs { items: 4, value_bytes: 4 * VALUE_BYTES_MAX as u32 },
        };
        let carve = |arena: &mut Arena<'static>| {
            let items = ItemCache::carve(arena, &cache).unwrap();
            let loans = Loans::carve(arena, &LIMITS, &volume()).unwrap();
            (items, loans, Transactions::carve(arena, &DIRTY, &volume()).unwrap())
        };
        let mut measure = Arena::measuring();
        carve(&mut measure);
        let bytes = measure.bytes_used();
        let mut arena = Arena::new(region(bytes)).unwrap();
        let (mut items, loans, mut transactions) = carve(&mut arena);
        assert_eq!(arena.bytes_used(), bytes);
        let all = Range { first: key::FIRST, last: key::LAST };
        let fill = items.fill_begin(&all, &key::FIRST, CommitNo(1)).unwrap();
        items.fill_end(fill, &key::LAST).unwrap();
        transactions.open(Seq(5));
        let free = (300..300 + blocks as u64 * 2).filter(|block| block % 67 < 40).take(blocks);
        let server = Server {
            free: free.collect(),
            // Extents of 10 blocks: the largest transaction needs several.
            reserve: (RESERVE_START..RESERVE_START + 720).filter(|block| block % 12 < 10).collect(),
            next_ino: 2 * GROUP_KEYS,
            next_id: 9,
            open: Seq(5),
            next_seq: Seq(12),
            commit: 1,
            ..Server::default()
        };
        World {
            items,
            loans,
            transactions,
            server,
            disk: BTreeMap::new(),
            cached: BTreeMap::new(),
            model: BTreeMap::new(),
            open: Batch::default(),
            sent: Batch::default(),
            files: BTreeSet::new(),
            copied: BTreeSet::new(),
            persistent: BTreeSet::new(),
            last_done: None,
            loan_answer: None,
            waits: 0,
            narrows: false,
        }
    }

    /// Changes one item.
    fn change(&mut self, number: u64, value: Option<Vec<u8>>) -> bool {
        let name: items::Key =
            KeyBytes::from(Key::inode(Ino(number))).as_bytes().try_into().unwrap();
        if self.narrows {
            let max = self.loans.fitting();
            self.items.set_dirty_max(max.dirty_items, max.dirty_chunks);
        }
        let exists = self.model.contains_key(&name);
        let edit = match &value {
            Some(value) if exists => Edit::Replace { key: name, value },
            Some(value) => Edit::Create { key: name, value },
            None if exists => Edit::Delete { key: name },
            None => return true,
        };
        let plan = match self.items.plan(&[edit]) {
            Ok(plan) => plan,
            Err(Stop::Wait(Wait::Durable | Wait::Batch)) => {
                self.waits += 1;
                return false;
            }
            Err(stop) => panic!("{stop:?}"),
        };
        self.items.apply(plan, &[edit]);
        match value.clone() {
            Some(value) => self.model.insert(name, value),
            None => self.model.remove(&name),
        };
        if value.is_none() && !self.persistent.contains(&name) {
            self.open.items.remove(&name);
        } else {
            self.open.items.insert(name, value);
        }
        true
    }

    /// A file gets blocks: an item and the pool change together.
    fn allocate(&mut self, number: u64, wanted: u64) {
        let Some(run) = self.loans.blocks.peek(wanted) else {
            self.loans.blocks.want(&mut None, false);
            return;
        };
        if self.change(number, Some(run.start().0.to_le_bytes().to_vec())) {
            self.loans.blocks.take(run);
            for block in run.start().0..run.end().0 {
                assert!(self.files.insert(block), "block {block} is taken twice");
                assert!(self.open.used.insert(block));
            }
        }
    }

    fn make(&mut self, dir: u64, directory: bool) {
        let Some(ino) = self.loans.inos.peek(Ino(dir), directory) else { return };
        if self.change(ino.0, Some([1; 90].to_vec())) {
            self.loans.inos.take(Ino(dir), directory);
            assert!(self.open.inos.insert(ino.0) && !self.server.inos.contains(&ino.0));
        }
    }

    fn free(&mut self, number: u64, at: usize, len: u64) {
        let Some(first) = self.files.iter().copied().nth(at % self.files.len().max(1)) else {
            return;
        };
        let len = (1..len).find(|more| !self.files.contains(&(first + more))).unwrap_or(len);
        let room = self.loans.blocks.has_room(1);
        if room && self.change(number, Some([2; 30].to_vec())) {
            self.loans.blocks.free(Extent::new(BlockNo(first), len));
            for block in first..first + len {
                assert!(self.files.remove(&block));
                self.open.freed.insert(block);
            }
        }
    }

    fn begin(&mut self) {
        let root = CommitNo(self.server.commit);
        match self.transactions.begin(&mut self.items, &mut self.loans, root) {
            Ok(generation) => {
                assert!(generation.is_some() || self.open.items.is_empty());
                // An item that is deleted before it was ever copied leaves nothing to write.
                let none = self.open.items.is_empty() && self.copied.is_empty();
                assert!(generation.is_none() || !none);
                self.sent = core::mem::take(&mut self.open);
                assert_eq!(self.transactions.is_copying(), generation.is_some());
            }
            Err(BeginError::Busy | BeginError::Loan) => {}
            Err(BeginError::Closed) => panic!("it is open"),
        }
    }

    fn step(&mut self, budget: u32) {
        let copying = self.transactions.is_copying();
        let more = self.transactions.step(&mut self.items, &mut self.loans, budget);
        // Changes resume once the last item is copied, whether this step or the next detects it.
        if copying && (more == More::No || self.items.peek_batch().is_none()) {
            self.copied.extend(self.sent.items.keys());
            self.persistent.extend(self.sent.items.keys());
        }
        self.note_failure(None);
    }

    /// Returns a failed attempt's changes to the open transaction, unless they were superseded.
    fn note_failure(&mut self, expected: Option<ErrorCode>) {
        let Some(failure) = self.transactions.poll_failure() else {
            assert!(expected.is_none());
            return;
        };
        if let Some(error) = expected {
            assert_eq!(failure, Failure::Refused(error));
        }
        let sent = core::mem::take(&mut self.sent);
        for (key, value) in sent.items {
            self.open.items.entry(key).or_insert(value);
        }
        self.open.used.extend(sent.used);
        self.open.inos.extend(sent.inos);
        self.open.freed.extend(sent.freed);
    }

    /// Completes up to `count` block requests, in order or reversed.
    fn device(&mut self, count: u32, fails: u32) {
        let mut requests: Vec<_> =
            (0..count).map_while(|_| self.transactions.poll_request()).collect();
        assert_eq!(self.transactions.in_flight(), requests.len() as u32);
        if fails.is_multiple_of(2) {
            requests.reverse();
        }
        for (at, request) in requests.into_iter().enumerate() {
            let failed = fails > 0 && (at as u32).is_multiple_of(fails);
            assert!(request.tag.0 < Transactions::TAGS);
            match &request.op {
                // A failed write may have been done, in part.
                BlockOp::Write(blkno, block) => {
                    let mut written = (**block).clone();
                    if failed {
                        written.0[100..].fill(0);
                    }
                    self.cached.insert(blkno.0, written);
                }
                // A failed flush may have lost everything.
                BlockOp::Flush if failed => self.cached.clear(),
                BlockOp::Flush => self.disk.append(&mut self.cached),
                BlockOp::Read(..) | BlockOp::Discard(..) => panic!("not a write"),
            }
            let result = if failed { Err(IoError::Device) } else { Ok(()) };
            let completion = Completion { tag: request.tag, op: request.op, result };
            self.transactions.handle_completion(completion);
        }
        self.note_failure(None);
    }

    fn send(&mut self, refuse: Option<ErrorCode>, lose: bool) {
        let Some(transaction) = self.transactions.message() else { return };
        let known = self.server.transaction == transaction.number;
        // A committed transaction is refused only by a server that fails to look it up.
        let refuse = refuse.filter(|error| !known || !is_definitive(*error));
        // Blocks that are only in the write cache are lost now.
        if refuse.is_none() {
            self.server.commit(&transaction, &self.disk, &self.sent, &self.copied);
        }
        self.transactions.handle_sent();
        assert!(!self.transactions.is_unsent());
        if lose {
            // It will be resent, perhaps to another server.
            return;
        }
        let (items, loans) = (&mut self.items, &mut self.loans);
        if let Some(error) = refuse {
            self.transactions.handle_refused(items, loans, error);
            assert_eq!(self.transactions.is_idle(), is_definitive(error));
            return self.note_failure(Some(error).filter(|error| is_definitive(*error)));
        }
        let seq = self.transactions.seq().unwrap();
        let done = self.done(self.server.transaction, self.server.open);
        let (items, loans) = (&mut self.items, &mut self.loans);
        let durable = self.transactions.handle_done(items, loans, &done).unwrap();
        assert!(durable.seq == self.transactions.durable() && durable.seq < seq);
        assert!(self.transactions.seq().unwrap() >= seq);
        self.last_done = Some((done.number, done.seq_next));
        let sent = core::mem::take(&mut self.sent);
        for (key, _) in sent.items.iter().filter(|(_, value)| value.is_none()) {
            self.persistent.remove(key);
        }
    }

    fn done(&self, number: u64, seq_next: Seq) -> TransactionDone {
        let root = ManifestRoot { commit: CommitNo(self.server.commit), ..ManifestRoot::default() };
        TransactionDone { number, seq_next, seq_stable: Seq(0), root }
    }

    /// Delivers duplicates of earlier answers.
    fn repeat(&mut self) {
        if let Some((number, seq_next)) = self.last_done {
            let done = self.done(number, seq_next);
            let before = (self.transactions.seq(), self.transactions.is_idle());
            let (items, loans) = (&mut self.items, &mut self.loans);
            assert!(self.transactions.handle_done(items, loans, &done).is_none());
            assert_eq!((self.transactions.seq(), self.transactions.is_idle()), before);
        }
        let number = self.server.loan;
        if self.loan_answer.is_none() && self.loans.request().is_none_or(|r| r.number > number) {
            let available = (self.loans.blocks.available(), self.loans.run_blocks());
            let lent = self.server.loan_answer.clone();
            self.loans.handle_loan(&Loan { number, lent: PoolParts::new(&lent).unwrap() });
            assert_eq!((self.loans.blocks.available(), self.loans.run_blocks()), available);
        }
    }

    /// Delivers the loan request to the server, or its answer to the client.
    fn borrow(&mut self, piece: u32, refuse: Option<ErrorCode>) {
        self.loans.step();
        match self.loan_answer.take() {
            Some(Ok((number, lent))) => {
                self.loans.handle_loan(&Loan { number, lent: PoolParts::new(&lent).unwrap() });
            }
            Some(Err(error)) => self.loans.handle_refused(error),
            None if self.loans.request().is_some() => {
                self.loans.handle_sent();
                let known = self.loans.request().unwrap().number == self.server.loan;
                let answer = match refuse.filter(|error| !known || !is_definitive(*error)) {
                    Some(error) => Err(error),
                    None => self.server.lend(&self.loans, piece),
                };
                self.loan_answer = Some(answer);
            }
            None => {}
        }
    }

    /// Drops the loan's answer, so that the request is resent.
    fn lose_loan(&mut self) {
        self.loan_answer = None;
    }

    /// Checks that everything lent is free, used or in a message.
    fn check(&self) {
        let in_transit = |pool| {
            let answered = match &self.loan_answer {
                Some(Ok((_, lent))) => &lent[..],
                Some(Err(_)) | None => &[],
            };
            let known = self.loans.request().is_some_and(|r| r.number == self.server.loan);
            let answered = if known { &self.server.loan_answer[..] } else { answered };
            let count = |records: &[PoolPartRecord]| -> u64 {
                let records = records.iter().filter(|record| record.pool == pool as u8);
                records.map(|record| u64::from(record.count.get())).sum()
            };
            count(answered)
        };
        let used = |open: &BTreeSet<u64>, sent: &BTreeSet<u64>| {
            let committed =
                self.transactions.message().is_some_and(|t| t.number == self.server.transaction);
            (open.len() + if committed { 0 } else { sent.len() }) as u64
        };
        let known = self.loans.request().is_some_and(|r| r.number == self.server.loan);
        for pool in [Pool::Data, Pool::Inodes] {
            let back = self.loans.being_returned(pool, !known);
            let here = match pool {
                Pool::Data => {
                    self.loans.blocks.available() + used(&self.open.used, &self.sent.used)
                }
                _ => self.loans.inos.available() + used(&self.open.inos, &self.sent.inos),
            };
            assert_eq!(self.server.held(pool), here + back + in_transit(pool), "{pool:?}");
        }
        if self.transactions.is_idle() {
            let back = self.loans.being_returned(Pool::Runs, !known);
            let here = self.loans.run_blocks();
            assert_eq!(self.server.held(Pool::Runs), here + back + in_transit(Pool::Runs));
        }
        for pool in POOLS {
            let account = &self.server.accounts[pool as usize - 1];
            assert!(account.extents().len() < crate::store::loans::EXTENTS_MAX);
        }
    }

    /// Stops injecting faults and commits all dirty items.
    fn finish(&mut self) {
        for _ in 0..200 {
            self.loans.retry();
            self.borrow(40, None);
            self.borrow(40, None);
            let dirty = self.items.usage().dirty_items > 0 || !self.open_is_empty();
            if self.transactions.is_idle() && dirty {
                self.begin();
            }
            self.step(1000);
            self.device(500, 0);
            self.device(500, 0);
            self.step(1000);
            self.send(None, false);
            self.check();
        }
        assert!(self.open_is_empty(), "{:?} {}", self.items.usage(), self.loans.run_blocks());
        let all: BTreeMap<_, _> = self.model.clone();
        assert_eq!(self.server.items, all);
        assert_eq!(self.server.files, self.files);
        assert_eq!(self.items.usage().dirty_items, 0);
    }

    fn open_is_empty(&self) -> bool {
        self.open == Batch::default() && self.sent == Batch::default()
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Change(u64, Option<usize>),
    Burst(u64, u64, usize),
    Allocate(u64, u64),
    Make(u64, bool),
    Free(u64, usize, u64),
    Begin,
    Copy(u32),
    Device(u32, u32),
    Send(Option<ErrorCode>, bool),
    Repeat,
    Borrow(u32, Option<ErrorCode>),
    LoseLoan,
    Retry,
    Recall,
}

fn refusal() -> impl Strategy<Value = Option<ErrorCode>> {
    prop_oneof![
        8 => Just(None),
        1 => Just(Some(ErrorCode::NoSpace)),
        1 => Just(Some(ErrorCode::Io)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let value = prop::option::weighted(0.7, 0usize..=VALUE_BYTES_MAX);
    let fails = prop_oneof![6 => Just(0u32), 1 => Just(1), 1 => 2u32..9];
    prop_oneof![
        6 => (1u64..60, value).prop_map(|(key, value)| Step::Change(key, value)),
        2 => (1u64..300, 1u64..120, 0usize..300).prop_map(|(a, b, c)| Step::Burst(a, b, c)),
        4 => (1u64..60, 1u64..60).prop_map(|(key, count)| Step::Allocate(key, count)),
        3 => (1u64..9, any::<bool>()).prop_map(|(dir, new)| Step::Make(dir, new)),
        3 => (1u64..60, 0usize..500, 1u64..40).prop_map(|(a, b, c)| Step::Free(a, b, c)),
        3 => Just(Step::Begin),
        5 => (1u32..200).prop_map(Step::Copy),
        8 => (1u32..40, fails).prop_map(|(count, fails)| Step::Device(count, fails)),
        4 => (refusal(), prop::bool::weighted(0.2)).prop_map(|(error, l)| Step::Send(error, l)),
        1 => Just(Step::Repeat),
        6 => (3u32..80, refusal()).prop_map(|(piece, error)| Step::Borrow(piece, error)),
        1 => Just(Step::LoseLoan),
        1 => Just(Step::Retry),
        1 => Just(Step::Recall),
    ]
}

impl World {
    fn take(&mut self, step: Step) {
        match step {
            Step::Change(key, len) => {
                self.change(key, len.map(|len| vec![key as u8; len]));
            }
            Step::Burst(first, count, len) => {
                for key in first..first + count {
                    self.change(1000 + key, Some(vec![key as u8; len]));
                }
            }
            Step::Allocate(key, wanted) => self.allocate(key, wanted),
            Step::Make(dir, directory) => self.make(dir, directory),
            Step::Free(key, at, len) => self.free(key, at, len),
            Step::Begin => self.begin(),
            Step::Copy(budget) => self.step(budget),
            Step::Device(count, fails) => self.device(count, fails),
            Step::Send(refuse, lose) => self.send(refuse, lose),
            Step::Repeat => self.repeat(),
            Step::Borrow(piece, refuse) => self.borrow(piece, refuse),
            Step::LoseLoan => self.lose_loan(),
            Step::Retry => self.loans.retry(),
            Step::Recall => {
                self.loans.handle_recall();
            }
        }
        self.check();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn nothing_is_lost_and_accounts_agree(
        blocks in 150usize..1500,
        narrows in any::<bool>(),
        steps in prop::collection::vec(step(), 0..400),
    ) {
        let mut world = World::new(blocks);
        world.narrows = narrows;
        for _ in 0..4 {
            world.borrow(50, None);
        }
        for step in steps {
            world.take(step);
        }
        world.finish();
    }
}

#[test]
fn full_volume_can_free_its_blocks() {
    let mut world = World::new(260);
    for round in 0..200 {
        for _ in 0..4 {
            world.loans.retry();
            world.borrow(60, None);
        }
        world.allocate(1 + round % 50, 8);
        if round % 3 == 0 {
            world.begin();
            world.step(1000);
            world.device(500, 0);
            world.device(500, 0);
            world.send(None, false);
            world.step(1000);
            world.check();
        }
    }
    // The pool is empty, and a waiting operation fails.
    let mut waits = None;
    assert!(world.loans.blocks.peek(1).is_none() && !world.loans.blocks.want(&mut waits, false));
    (0..4).for_each(|_| world.borrow(60, None));
    assert!(world.loans.blocks.want(&mut waits, false) && world.loans.is_short());
    while !world.files.is_empty() {
        world.free(1, 0, 20);
        world.begin();
        world.step(1000);
        world.device(500, 0);
        world.device(500, 0);
        world.send(None, false);
        world.step(1000);
        world.loans.retry();
        world.borrow(60, None);
        world.borrow(60, None);
        world.check();
    }
    world.finish();
    assert!(world.loans.blocks.peek(1).is_some());
}

#[test]
fn fragments_are_returned_when_they_fill_the_pool() {
    let loans = &mut World::new(1000).loans;
    let answer = |loans: &mut Loans<'_>, lent: &[PoolPartRecord]| {
        loans.retry();
        loans.step();
        let request = loans.request().expect("more is wanted");
        let (number, returned) = (request.number, request.returned.iter().count());
        loans.handle_sent();
        loans.handle_loan(&Loan { number, lent: PoolParts::new(lent).unwrap() });
        returned
    };
    let blocks = |start, count| PoolPartRecord::new(PoolPart::new(Pool::Runs, start, count));
    let fragments: Vec<_> = (0..17).map(|at| blocks(1000 + 2 * at, 1)).collect();
    assert_eq!(answer(loans, &fragments), 0);
    // These are too few blocks for a transaction, and too many extents for another loan.
    let few = loans.run_blocks();
    assert!(few == 17 && loans.fitting() == DirtyBudget::default());
    assert!(answer(loans, &[]) > 0 && loans.run_blocks() < few);
    assert!(loans.request().is_none());
    loans.retry();
    loans.step();
    assert!(loans.request().is_some_and(|request| request.run_blocks > 0));
}

/// If a leader dies in the middle of a loan, its successor answers with the part lent so far.
#[test]
fn partial_loan_does_not_cause_enospc() {
    let loans = &mut World::new(1000).loans;
    let ask = |loans: &mut Loans<'_>| {
        loans.step();
        let request = loans.request().expect("blocks are wanted");
        let (number, blocks) = (request.number, request.run_blocks);
        assert!(blocks > 0 && loans.is_unsent());
        loans.handle_sent();
        number
    };
    let (mut since, mut attempts) = (None, Attempts::default());
    let mut fails =
        |loans: &mut Loans<'_>| loans.blocks.runs.want(Effect::Grows, &mut since, &mut attempts);
    let ids = PoolPartRecord::new(PoolPart::new(Pool::RunIds, 9, 64));
    let number = ask(loans);
    loans.handle_loan(&Loan { number, lent: PoolParts::new(&[ids]).unwrap() });
    assert!(!loans.is_short() && !fails(loans));
    ask(loans);
    loans.handle_refused(ErrorCode::NoSpace);
    assert!(loans.is_short() && fails(loans));
}

/// A transaction has few runs, so short extents cannot hold the full dirty budget. The budget
/// shrinks, and the dirty items always fit, even after a failed attempt.
#[test]
fn transaction_fits_fragmented_loans() {
    for piece in 3..40 {
        let mut world = World::new(1500);
        world.narrows = true;
        let (mut at, mut attempts) = (0, 0);
        for round in 0..40 {
            (0..4).for_each(|_| world.borrow(piece, None));
            let change_all = |world: &mut World, at: &mut u64| {
                let changed = (0..600).take_while(|_| {
                    *at = (*at + 1) % 290;
                    world.change(1000 + *at, Some(vec![round; 300 + (*at % 100) as usize]))
                });
                changed.count()
            };
            let changed = change_all(&mut world, &mut at);
            assert!(changed > 0 && changed < 600, "{piece}: {changed} changed");
            world.begin();
            assert!(!world.transactions.is_idle(), "{piece}: there are not enough pieces");
            attempts += 1;
            world.step(1000);
            // Changes continue while it is in flight, as far as the budget allows.
            change_all(&mut world, &mut at);
            (0..4).for_each(|_| world.device(500, 0));
            world.send((round % 3 == 0).then_some(ErrorCode::NoSpace), false);
            world.step(1000);
            world.begin();
            attempts += u32::from(!world.transactions.is_idle());
            world.step(1000);
            (0..4).for_each(|_| world.device(500, 0));
            world.send(None, false);
            world.step(1000);
        }
        assert_eq!(world.loans.counters().futile, 0, "{piece}");
        assert!(attempts > 60, "{piece}: {attempts}");
        world.finish();
    }
}

/// More items than a few one-block extents can hold.
const MUCH: Unassigned = Unassigned { items: 300, bytes: 100_000 };

#[test]
fn futile_loan_causes_backoff() {
    let mut world = World::new(1000);
    let answer = |loans: &mut Loans<'_>, lent: &[PoolPartRecord]| {
        loans.step();
        let Some(number) = loans.request().map(|request| request.number) else { return false };
        loans.handle_sent();
        loans.handle_loan(&Loan { number, lent: PoolParts::new(lent).unwrap() });
        true
    };
    let lend = |pool, start, count| PoolPartRecord::new(PoolPart::new(pool, start, count));
    let few = [lend(Pool::RunIds, 9, 64), lend(Pool::Inodes, 4096, 3072), lend(Pool::Runs, 300, 1)];
    assert!(answer(&mut world.loans, &few));
    let mut factors = Vec::new();
    for pause in 0..6 {
        // The items do not fit such fragmented blocks.
        assert!(world.loans.reserve(MUCH).is_none());
        let mut requests = 0;
        for turn in 0..40 {
            let at = 1000 + 16 * (40 * pause + turn);
            let fragments: Vec<_> = (0..8).map(|n| lend(Pool::Runs, at + 2 * n, 1)).collect();
            let wants = {
                world.loans.step();
                world.loans.request().is_some_and(|request| request.run_blocks > 0)
            };
            requests += u32::from(answer(&mut world.loans, if wants { &fragments } else { &[] }));
            assert!(world.loans.reserve(MUCH).is_none());
        }
        assert!(requests <= 4, "{requests} requests without a pause");
        assert!(world.loans.is_short());
        factors.push(world.loans.backoff_factor());
        world.loans.retry();
    }
    assert!(factors.is_sorted() && factors.last() == Some(&8), "{factors:?}");
    let whole = [lend(Pool::Runs, 12_000, 256)];
    assert!(answer(&mut world.loans, &whole) && world.loans.reserve(MUCH).is_some());
    assert_eq!(world.loans.backoff_factor(), 1);
}

#[test]
fn changes_after_the_batch_are_not_durable_with_it() {
    let mut world = World::new(1000);
    world.borrow(100, None);
    world.borrow(100, None);
    world.change(1, Some(vec![1; 10]));
    let first = world.transactions.seq().unwrap();
    world.begin();
    assert!(!world.change(2, Some(vec![2; 10])), "changes wait for the copy");
    world.step(1000);
    let second = world.transactions.seq().unwrap();
    assert!(second > first && world.change(2, Some(vec![2; 10])));
    world.device(100, 0);
    world.device(100, 0);
    world.send(None, false);
    assert!(world.transactions.durable() >= first && world.transactions.durable() < second);
    world.step(1000);
    world.begin();
    world.step(1000);
    world.device(100, 0);
    world.device(100, 0);
    world.send(None, false);
    assert!(world.transactions.durable() >= second);
    world.finish();
}

impl World {
    /// Commits all dirty items. Returns the transaction's item for an inode: none, a tombstone or a
    /// value.
    fn transact(&mut self, number: u64) -> Option<Option<Vec<u8>>> {
        self.step(1000);
        self.begin();
        self.step(1000);
        self.device(100, 0);
        self.device(100, 0);
        let mut sent = Values::new();
        if let Some(transaction) = self.transactions.message() {
            transaction.runs().for_each(|run| read_run(run, &self.disk, &mut sent));
        }
        self.send(None, false);
        self.step(1000);
        let key = KeyBytes::from(Key::inode(Ino(number)));
        sent.remove(key.as_bytes())
    }
}

#[test]
fn uncopied_item_is_deleted_without_tombstone() {
    let mut world = World::new(1000);
    world.borrow(100, None);
    world.borrow(100, None);
    let some = Some([1; 10].to_vec());
    world.change(1, some.clone());
    assert_eq!(world.transact(1), Some(some.clone()));
    world.change(1, None);
    assert_eq!(world.transact(1), Some(None), "the server has it");
    // The tombstone is committed and out of memory. The next item of this key is never copied.
    world.change(1, some);
    world.change(1, None);
    assert_eq!(world.items.usage().dirty_items, 0);
    assert_eq!(world.transact(1), None);
    world.finish();
}

#[test]
fn item_of_failed_attempt_is_deleted_with_tombstone() {
    let mut world = World::new(1000);
    world.borrow(100, None);
    world.borrow(100, None);
    world.change(1, Some([1; 10].to_vec()));
    world.begin();
    world.step(1000);
    for _ in 0..3 * super::TRIES {
        world.device(100, 1);
        world.step(1000);
    }
    assert_eq!(world.transactions.counters().failures, 1);
    // The fate of the copy is unknown.
    world.change(1, None);
    assert_eq!(world.transact(1), Some(None));
    world.finish();
}

/// The next leader fails to read the client's record. A different transaction with the same number
/// would overwrite the first one's runs and be mistaken for it.
#[test]
fn possibly_committed_transaction_is_resent_unchanged() {
    for error in [ErrorCode::Io, ErrorCode::Corrupt, ErrorCode::Busy, ErrorCode::Evicted] {
        let mut world = World::new(1000);
        world.borrow(100, None);
        world.borrow(100, None);
        world.change(1, Some([1; 10].to_vec()));
        world.begin();
        world.step(1000);
        world.device(100, 0);
        world.device(100, 0);
        world.send(None, true);
        world.change(2, Some([2; 10].to_vec()));
        world.send(Some(error), false);
        world.begin();
        assert!(world.transactions.is_unsent(), "{error:?}");
        world.send(None, false);
        assert_eq!(world.transact(2), Some(Some([2; 10].to_vec())));
        world.finish();
    }
}

#[test]
fn failed_attempts_consume_no_feed_sequence_number() {
    let mut world = World::new(1000);
    world.borrow(100, None);
    world.borrow(100, None);
    for round in 0..20 {
        let open = world.server.open;
        world.change(1, Some([round; 10].to_vec()));
        for refuse in [Some(ErrorCode::NoSpace), Some(ErrorCode::NoSpace), None] {
            assert_eq!(world.transactions.feed_seq(), Some(open));
            world.begin();
            world.step(1000);
            assert_eq!(world.transactions.feed_seq(), Some(open.next()));
            world.device(100, 0);
            world.device(100, 0);
            world.send(refuse, false);
            world.step(1000);
        }
    }
    world.finish();
}

#[test]
fn failed_flush_of_another_component_rewrites_runs() {
    let mut world = World::new(1000);
    world.borrow(100, None);
    world.borrow(100, None);
    world.change(1, Some([1; 10].to_vec()));
    world.begin();
    world.step(1000);
    world.device(100, 0);
    assert!(!world.cached.is_empty());
    world.cached.clear();
    world.transactions.handle_failed_flush();
    for _ in 0..3 {
        assert!(world.transactions.message().is_none());
        world.device(100, 0);
    }
    world.send(None, false);
    assert_eq!(world.server.items.len(), 1);
    world.finish();
}

#[test]
fn item_deleted_during_its_commit_stays_deleted() {
    let mut world = World::new(1000);
    world.borrow(100, None);
    world.borrow(100, None);
    world.change(1, Some([1; 10].to_vec()));
    world.begin();
    world.step(1000);
    // The item is copied but not committed. Delete, recreate and delete it.
    world.change(1, None);
    world.change(1, Some([2; 10].to_vec()));
    world.change(1, None);
    world.device(100, 0);
    world.device(100, 0);
    world.send(None, false);
    assert_eq!(world.server.items.len(), 1);
    assert_eq!(world.transact(1), Some(None));
    assert!(world.server.items.is_empty());
    world.finish();
}

#[test]
fn limits_reject_budget_larger_than_a_transaction() {
    let fits = |dirty_items, dirty_chunks| {
        let dirty = DirtyBudget { dirty_items, dirty_chunks };
        let limits = LoanLimits { dirty, ..LIMITS };
        assert_eq!(limits.validate().is_ok(), dirty.run_blocks().is_some());
        dirty.run_blocks()
    };
    assert_eq!(fits(0, 0), None);
    assert_eq!(fits(1, 9), Some(3));
    assert!(fits(20_000, 80_000).is_some_and(|blocks| blocks < 8 * 256));
    assert_eq!(fits(20_000, 120_000), None);
    let groups = LoanLimits { ino_groups: 65, ..LIMITS };
    assert!(groups.validate().is_err());
}
