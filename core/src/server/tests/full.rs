//! Tests of loans and of draining freed extents on a full volume.

use super::super::request::freed::{COMMITS_MAX, FreedDrain};
use super::super::request::freed_regions::FreedRegions;
use super::super::request::greeting::greet;
use super::super::request::loan::{LoanState, loan};
use super::super::request::transaction::{Opened, transaction};
use super::*;
use crate::format::Seq;
use crate::format::quorum::{BootId, HostId};
use crate::format::records::Pool;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::Machine;
use crate::format::wire::message::{
    LoanPurpose, LoanRequest, PoolPart, PoolPartRecord, PoolParts, Transaction,
};
use crate::server::Counters;
use crate::store::finalize::RESERVE_TARGET;
use core::assert_matches;
use zerocopy::FromBytes;

/// Asks for blocks for data and for runs, and for inode numbers.
pub(super) fn loan_request(number: u64, blocks: [u32; 2], inodes: u32) -> LoanRequest<'static> {
    let [data_blocks, run_blocks] = blocks;
    let returned = PoolParts::default();
    LoanRequest {
        number,
        data_blocks,
        run_blocks,
        inodes,
        run_ids: 0,
        journal_blocks: 0,
        purpose: LoanPurpose::Unstated,
        returned,
    }
}

impl Rig {
    pub(super) fn greet(&mut self) -> (ClientId, Seq) {
        let machine = Machine { host: HostId([1; 16]), boot: BootId([2; 16]) };
        let greeted = self.run(|cx| match greet(cx, [3; 16], machine, false) {
            Ok(greeted) => Ok(greeted),
            Err(Halt::Stop(stop)) => Err(stop),
            Err(Halt::Refuse(error)) => panic!("{error}"),
        });
        greeted.unwrap()
    }

    /// Requests blocks for data and for runs. Returns the loan, or `None` without space.
    pub(super) fn borrow(
        &mut self,
        client: ClientId,
        number: u64,
        wanted: [u32; 2],
    ) -> Option<Vec<PoolPart>> {
        match self.ask_loan(client, &loan_request(number, wanted, 0)) {
            Ok(lent) => Some(lent),
            Err(error) => {
                assert_eq!(error, ErrorCode::NoSpace);
                None
            }
        }
    }

    /// Requests a loan. Returns the extents, or the reason for the refusal.
    pub(super) fn ask_loan(
        &mut self,
        client: ClientId,
        request: &LoanRequest<'_>,
    ) -> Result<Vec<PoolPart>, ErrorCode> {
        let mut state = LoanState::default();
        loop {
            let ran = self.run(|cx| match loan(cx, client, request, &mut state) {
                Ok(progress) => Ok(Ok(progress)),
                Err(Halt::Stop(stop)) => Err(stop),
                Err(Halt::Refuse(error)) => Ok(Err(error)),
            });
            match ran.unwrap()? {
                Progress::More => {}
                Progress::OutOfSpace => state.is_last = true,
                Progress::Done => break,
                other => panic!("{other:?}"),
            }
        }
        Ok(PoolParts::new(&state.lent).unwrap().iter().collect())
    }

    /// A transaction without runs.
    fn record_transaction(
        &mut self,
        client: ClientId,
        number: u64,
        seq: Seq,
        used: &[PoolPart],
        freed: &[PoolPart],
    ) -> Seq {
        let records =
            |of: &[PoolPart]| of.iter().map(|of| PoolPartRecord::new(*of)).collect::<Vec<_>>();
        let (used, freed) = (records(used), records(freed));
        let (used, freed) = (PoolParts::new(&used).unwrap(), PoolParts::new(&freed).unwrap());
        let request = Transaction::new(number, seq, CommitNo(1), &[], used, freed).unwrap();
        let opened = self.run(|cx| match transaction(cx, client, &request) {
            Ok(opened) => Ok(opened),
            Err(Halt::Stop(stop)) => Err(stop),
            Err(Halt::Refuse(error)) => panic!("{error}"),
        });
        match opened.unwrap() {
            Opened::Now { seq_next, .. } => seq_next,
            Opened::Before { .. } => panic!("the transaction is not a duplicate"),
        }
    }

    /// The free extents.
    fn free(&mut self) -> Vec<Extent> {
        let (mut found, mut from) = (Vec::new(), BlockNo(1));
        while let Some(next) = self
            .run(|cx| {
                let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
                trees.free.find_at(from, cache, cx.pins)
            })
            .unwrap()
        {
            from = next.end();
            found.push(next);
        }
        found
    }

    /// Drains as much as one commit allows, and begins the next. Returns whether a list is left.
    pub(super) fn drain_one_commit(&mut self, entering: &mut FreedDrain) -> bool {
        let (mut counters, mut regions) = (Counters::default(), FreedRegions::NEW);
        entering.on_confirmed();
        loop {
            let ran = self.run(|cx| match entering.step(cx, &mut counters, &mut regions) {
                Ok(progress) => Ok(progress),
                Err(Halt::Stop(stop)) => Err(stop),
                Err(Halt::Refuse(error)) => panic!("{error}"),
            });
            match ran.unwrap() {
                Progress::More => {}
                Progress::Done => break,
                other => panic!("{other:?}"),
            }
        }
        let commit = self.store.open_commit();
        self.store.commit();
        while commit.is_some() && self.store.open_commit() == commit {
            self.turn();
        }
        !self.store.trees.freed.is_empty()
    }

    /// The age of the oldest freed list, in commits.
    fn age(&mut self) -> u64 {
        let first = self.run(|cx| {
            let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
            let first = trees.freed.next(FIRST_FREED.as_bytes(), cache, cx.pins)?;
            Ok(first.map(|item| FreedKey::read_from_bytes(item.key).unwrap().commit.get()))
        });
        let commit = self.store.open_commit().map_or(0, |commit| commit.0);
        first.unwrap().map_or(0, |first| commit.saturating_sub(first))
    }
}

/// However much small files fragment a full volume, the reserve stays in a few long extents: level
/// 0 can be compacted, and a client gets space for its runs.
#[test]
fn reserve_of_full_volume_stays_unfragmented() {
    let mut rig = Rig::new(5);
    let (client, mut seq) = rig.greet();
    let (mut files, mut number, mut transactions) = (Vec::<PoolPart>::new(), 0, 0);
    for round in 0..150 {
        // Files take all available space.
        while let Some(lent) = rig.borrow(client, number + 1, [2000, 0]) {
            (number, transactions) = (number + 1, transactions + 1);
            seq = rig.record_transaction(client, transactions, seq, &lent, &[]);
            files.extend(lent);
        }
        if round == 149 {
            break;
        }
        // Then a few blocks in the middle of them are freed.
        let mut freed = Vec::new();
        while freed.len() < 100 {
            let at = rig.rng.below(files.len() as u64) as usize;
            let PoolPart { pool, start, count, .. } = files.swap_remove(at);
            let len = count.min(1 + rig.rng.below(5) as u32);
            let skip = rig.rng.below(u64::from(count - len) + 1) as u32;
            let piece = |from, count| PoolPart::new(pool, start + u64::from(from), count);
            let rests = [piece(0, skip), piece(skip + len, count - skip - len)];
            files.extend(rests.into_iter().filter(|rest| rest.count > 0));
            freed.push(piece(skip, len));
        }
        transactions += 1;
        seq = rig.record_transaction(client, transactions, seq, &[], &freed);
        rig.drain_freed();
    }
    // The whole reserve, except what commits have used meanwhile.
    let long: u64 = rig.free().iter().map(Extent::len).filter(|len| *len >= 64).sum();
    let floor = rig.store.floors().data();
    assert!(long + 2 * RESERVE_TARGET > floor, "{long} of {floor}");
    // A client gets the space for a run in one extent.
    let lent = rig.borrow(client, number + 1, [0, 64]).unwrap();
    assert_matches!(lent[..], [PoolPart { pool: Pool::Runs, count: 64, .. }], "{lent:?}");
    for _ in 0..12 {
        rig.record();
    }
    rig.compact_all();
    assert!(rig.store.trees.level_runs[0] < 4 && rig.read() == rig.model);
    assert!(rig.store.trees.free.free_blocks() + 200 > rig.store.floors().lend());
}

#[test]
fn loan_is_long_among_holes_and_long_extents_stay_counted() {
    let mut rig = Rig::new(7);
    let (client, _) = rig.greet();
    let files = rig.take(1000).unwrap();
    for first in (0..1000).step_by(100) {
        let hole = |at: u64| Extent::new(files.start().plus(first + 4 * at + 1), 2);
        rig.put_freed(&Vec::from_iter((0..25).map(hole)));
    }
    rig.drain_freed();
    for number in 1..4 {
        let lent = rig.borrow(client, number, [1000, 0]).unwrap();
        assert!(lent.iter().any(|it| it.count > 900), "{lent:?}");
        // The client keeps the hole that it gets for small files.
        assert_eq!(lent.iter().filter(|it| it.count < 4).count(), usize::from(number == 1));
        rig.run(|cx| cx.store.trees.free.count_long(u64::MAX, &mut cx.store.cache, cx.pins))
            .unwrap();
        let long = rig.free().iter().map(Extent::len).filter(|len| *len >= 32).sum();
        assert_eq!(rig.store.trees.free.long_blocks(), Some(long));
    }
}

/// Held blocks stand in for the reserve for deletes, but not for the room that compactions need.
#[test]
fn fragments_serve_new_metadata_while_held_blocks_can_refill_the_reserve() {
    let floors = Rig::new(8).store.floors();
    let [least, reserve] = [LoanPurpose::Delete, LoanPurpose::Convert].map(|it| floors.long(it));
    for (long, held, is_lent) in [
        (reserve, 0, true),
        (reserve - 1, 0, false),
        (least, reserve - least, true),
        (least, reserve - least - 1, false),
        (least - 1, reserve, false),
    ] {
        let mut rig = Rig::new(8);
        let (client, _) = rig.greet();
        let files = rig.take(4000).unwrap();
        for first in (0..4000).step_by(500) {
            let hole = |at: u64| Extent::new(files.start().plus(first + 20 * at + 1), 16);
            rig.put_freed(&Vec::from_iter((0..25).map(hole)));
        }
        rig.drain_freed();
        let found: u64 = rig.free().iter().map(Extent::len).filter(|len| *len >= 32).sum();
        rig.take(found - long).unwrap();
        rig.store.trees.held_blocks = held;
        let request = LoanRequest { purpose: LoanPurpose::Grow, ..loan_request(1, [0, 16], 0) };
        let lent = rig.ask_loan(client, &request).map(|it| it[0].count);
        assert_eq!(lent, is_lent.then_some(16).ok_or(ErrorCode::NoSpace), "{long}, {held}");
        assert_eq!(rig.store.trees.free.long_blocks(), Some(long));
    }
}

/// With several lists of scattered extents per commit, each is free a few commits later.
#[test]
fn draining_keeps_up_with_freed_extents() {
    let mut rig = Rig::new(6);
    let whole = rig.take(12_000).unwrap();
    let free = rig.store.trees.free.free_blocks();
    // Every other block first, so that no extents merge until half of them are free.
    let mut singles: Vec<Extent> =
        (0..whole.len()).map(|at| Extent::new(whole.start().plus(at), 1)).collect();
    singles.sort_by_key(|extent| (extent.start().0 % 2, extent.start().0.wrapping_mul(0x9e3779b9)));
    let mut entering = FreedDrain::NEW;
    let (mut left, mut oldest) = (&singles[..], 0);
    while !left.is_empty() {
        if !entering.is_behind(&rig.store.trees.freed) {
            for _ in 0..6 {
                let (list, rest) = left.split_at(LIST_MAX.min(left.len()));
                let mut list = list.to_vec();
                list.sort_by_key(|extent| extent.start().0);
                rig.put_freed(&list);
                left = rest;
                if left.is_empty() {
                    break;
                }
            }
        }
        rig.drain_one_commit(&mut entering);
        oldest = oldest.max(rig.age());
    }
    assert!(oldest <= COMMITS_MAX + 4, "{oldest}");
    let commits = (0..200).take_while(|_| rig.drain_one_commit(&mut entering)).count();
    assert!(commits < 40, "{commits}");
    assert!(rig.store.trees.free.free_blocks() + 1500 > free + whole.len());
}
