//! Bad blocks: the leader checks reports, lists the blocks that are bad, and has them healed.
//!
//! ```text
//!   mounts, scrub, own cache --> suspects --> check --> list --> rewrite of the run
//!                                              ^         |
//!                                              +---------+ again, with backoff
//! ```
//!
//! * `check`: decides about one block, and heals a tree node or a root.
//! * `probe`: reads a block past the cache.
//! * `list`: the confirmed blocks.
//! * `resign`: blocks that end a term.
//!
//! The voter checks and heals the super block and its spare; the server only passes that on.
//!
//! # Invariants
//!
//! * A report is a hint. A block is listed after the leader's own check, and after a claim check:
//!   a paused leader sees blocks that its successor has reused as corrupt.
//! * A block counts as healed when the commit that takes it out of use is confirmed.
//! * One block is checked at a time, and none while a journal entry is verified: its runs are not
//!   in the manifest yet.
//! * The list outlives a term, and is checked again when the next one begins. The first lost
//!   blocks are in the [health block](super::health). Mounts report theirs to each leader.

mod check;
mod list;
pub(super) mod probe;
mod resign;

use super::asked::Asked;
use super::compaction::planner::Planner;
use super::compaction::rewrite::RunRef;
use super::config::ServerConfig;
use super::events::ServerEvent;
use super::log::Log;
use super::request::table::{Stage, Table, Work};
use super::request::{Context, Halt, Progress};
use crate::arena::{Arena, ArenaFull};
use crate::format::bad_block::BadBlock;
use crate::format::block::Magic;
use crate::format::health_block::{LOST_BLOCKS_MAX, LostBlock, StoredHealth};
use crate::format::incident::{IncidentKind, IncidentList};
use crate::format::layout::QUORUM_BLKNO;
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    BadBlockEntry, BadBlockRecord, BadBlockSummary, ScrubRecord, Verdict,
};
use crate::format::{ClientId, RunId};
use crate::node::Next;
use crate::quorum::{SuperEvent, Voter};
use crate::store::Store;
use check::{Check, Finding};
use core::time::Duration;
use heapless::Deque;
use list::{Inserted, List, is_same};
use outrider_hal::{BlockOp, Completion, Instant};
use probe::Probe;
use resign::Resignations;
use zerocopy::{FromZeros, transmute};

/// Capacity of the queue of suspects. A block of the leader's own cache that finds it full is
/// queued after its next failed read.
const SUSPECTS_MAX: usize = 24;
/// Reports are refused at this length of the queue, which leaves room for the cache's blocks.
const REPORTS_MAX: usize = 8;
/// The time for which a block that has cost a journal entry stays listed, so that monitoring sees
/// it. The block is free after the replay.
const JOURNAL_LISTING: Duration = Duration::from_secs(60);

/// The origin of a suspicion.
#[derive(Debug, Clone, Copy)]
enum Source {
    /// A report, which waits for the verdict.
    Report(Asked),
    /// The leader has recovered the block while it read its trees or compacted a run. If the block
    /// is no longer in use, that operation has healed it.
    Recovery,
    Other,
}

/// The server's state about bad blocks.
pub(super) struct BadBlocks<'m> {
    suspects: Deque<(BadBlock, Source), SUSPECTS_MAX>,
    /// The check in progress, and its index in the request table.
    check: Option<(Check, Source, usize)>,
    probe: Probe<'m>,
    list: List,
    /// The time of the last complete scrub, and the findings of the last one of the metadata.
    scrub: ScrubRecord,
    resignations: Resignations,
}

impl<'m> BadBlocks<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        config: &ServerConfig,
    ) -> Result<BadBlocks<'m>, ArenaFull> {
        let own_block = QUORUM_BLKNO.plus(config.slot.number().into());
        Ok(BadBlocks {
            suspects: Deque::new(),
            check: None,
            probe: Probe::carve(arena, config.volume.volume(), own_block)?,
            list: List::default(),
            scrub: ScrubRecord::new(0, 0, 0),
            resignations: Resignations::default(),
        })
    }

    /// Called at the end of a term. The suspects are checked in the next.
    pub(super) fn end_term(&mut self) {
        self.check = None;
        self.probe.cancel();
        self.suspects.iter_mut().for_each(|(_, source)| *source = Source::Other);
        self.list.check_at(Instant(0), |_| true);
    }

    /// The probe's next read.
    pub(super) fn poll_read(&mut self) -> Option<BlockOp<'m>> {
        self.probe.poll_read()
    }

    /// Runs the next step of the check.
    pub(super) fn run(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Halt> {
        let (check, ..) = self.check.as_mut().expect("a check has begun");
        Ok(check.step(cx, &mut self.probe)?)
    }

    /// Whether the check has found a bad block.
    pub(super) fn has_found_bad(&self) -> bool {
        self.check.as_ref().is_some_and(|(check, ..)| check.finding() == Some(Finding::Bad))
    }

    /// A run that waits for a rewrite.
    pub(super) fn next_rewrite(&self) -> Option<RunRef> {
        self.list.next_rewrite()
    }

    /// Called when the planner has been asked to rewrite a run.
    pub(super) fn on_rewrite_begun(&mut self, run: RunId) {
        self.list.on_rewrite_begun(run);
    }

    /// Checks the listed blocks of a run at once, because the run has been replaced.
    pub(super) fn on_compacted(&mut self, now: Instant, run: RunId) {
        self.list.check_at(now, |bad| bad.run() == Some(run));
    }

    /// The blocks that are listed, being checked or waiting for that.
    fn known(&self) -> impl Iterator<Item = BadBlock> + '_ {
        self.unchecked().chain(self.list.blocks())
    }

    fn unchecked(&self) -> impl Iterator<Item = BadBlock> + '_ {
        let checked = self.check.iter().map(|(check, ..)| check.bad);
        checked.chain(self.suspects.iter().map(|(bad, _)| *bad))
    }

    /// Queues a block that the leader's own read has found bad.
    fn suspect_own(&mut self, bad: BadBlock) {
        // The replay judges entry blocks: most of them hold no entry.
        if bad.kind == Magic::JournalEntry || self.known().any(|other| is_same(&other, &bad)) {
            return;
        }
        let has_copy = matches!(bad.kind, Magic::Btree | Magic::Root | Magic::RunItems);
        let source = if has_copy && bad.is_recovered { Source::Recovery } else { Source::Other };
        let _ = self.suspects.push_back((bad, source));
    }

    /// The listed bad blocks.
    pub(super) fn listed(&self, voter: &Voter<'_>) -> impl Iterator<Item = BadBlock> + '_ {
        self.list.blocks().chain(voter.bad_super_block())
    }

    /// The first lost blocks, for the health block.
    pub(super) fn lost_blocks(&self) -> [LostBlock; LOST_BLOCKS_MAX] {
        let mut stored = [LostBlock::new_zeroed(); LOST_BLOCKS_MAX];
        for (record, entry) in stored.iter_mut().zip(self.list.lost()) {
            record.block = transmute!(BadBlockRecord::from(&entry.bad));
            record.is_verified = entry.is_verified.into();
        }
        stored
    }

    /// Lists the lost blocks that an earlier leader has stored, and checks them at once.
    pub(super) fn restore(&mut self, now: Instant, stored: &StoredHealth) {
        for record in &stored.lost_blocks {
            let block: BadBlockRecord = transmute!(record.block);
            let Some(bad) = block.parse() else { continue };
            if !self.list.blocks().any(|listed| is_same(&listed, &bad)) {
                self.list.insert(now, bad, record.is_verified != 0, None);
                self.list.check_at(now, |listed| is_same(listed, &bad));
            }
        }
        self.follow_scrub_errors(&stored.incidents);
    }

    /// Takes the errors of the last scrub from the stored incidents.
    pub(super) fn follow_scrub_errors(&mut self, incidents: &IncidentList) {
        let found = incidents.find(IncidentKind::ScrubErrors);
        self.scrub.findings = found.map_or(0, |found| found.count.get()).into();
    }

    /// Takes the lost blocks off the list, until they are met again.
    pub(super) fn forget_lost(&mut self) {
        self.list.forget_lost();
    }

    /// Logs what the voter has found out about the super block and its spare.
    pub(super) fn log_super_events(
        &mut self,
        voter: &mut Voter<'_>,
        planner: &mut Planner<'_>,
        log: &mut Log<'_>,
    ) {
        while let Some(event) = voter.poll_super_event() {
            match event {
                SuperEvent::Bad(bad) => {
                    log.counters.bad_blocks += 1;
                    log.push(ServerEvent::BadBlock(bad));
                }
                SuperEvent::Healed(bad) => on_healed(bad, true, log),
                SuperEvent::Cleared(bad) => self.on_cleared(bad, planner, log),
            }
        }
    }

    /// Handles a report. Returns the verdict, unless that waits for a check.
    pub(super) fn on_report(
        &mut self,
        now: Instant,
        asked: Asked,
        bad: BadBlock,
        volume: &Super,
        voter: &mut Voter<'_>,
    ) -> Option<Result<Verdict, ErrorCode>> {
        let source = Source::Report(asked);
        let listed = self.list.on_reported(now, &bad);
        let answer = match listed {
            _ if bad.blkno.0 >= volume.blocks() => Err(ErrorCode::Invalid),
            _ if bad.kind == Magic::Super => {
                voter.check_spare();
                Ok(verdict(&BadBlock { is_recovered: volume.is_redundant(), ..bad }))
            }
            Some(listed) if bad.is_recovered || !listed.is_recovered => Ok(verdict(&listed)),
            _ if self.suspects.len() >= REPORTS_MAX => Err(ErrorCode::Busy),
            _ => {
                self.suspects.push_back((bad, source)).expect("there is room");
                return None;
            }
        };
        Some(answer)
    }

    /// Handles the end of a part of a scrub.
    pub(super) fn on_scrub_finished(
        &mut self,
        now: Instant,
        scrub: ScrubRecord,
        planner: &mut Planner<'_>,
        log: &mut Log<'_>,
    ) {
        if scrub.is_complete() {
            self.scrub.finished_ms = scrub.finished_ms;
        }
        if !scrub.has_metadata() {
            return;
        }

        let duration = Duration::from_millis(scrub.duration_ms.get());
        let began = Instant(0).plus(now.since(Instant(0)).saturating_sub(duration));
        while let Some(bad) = self.list.take_unconfirmed(began) {
            self.on_cleared(bad, planner, log);
        }
        self.list.on_scrubbed(now, began);
        self.scrub.findings = scrub.findings;
    }

    /// The statistics, and the first listed block from this address on.
    pub(super) fn entry(&self, from: u64, voter: &Voter<'_>, log: &Log<'_>) -> BadBlockEntry {
        let BadBlocks { list, scrub, .. } = self;
        let count =
            |state| self.listed(voter).filter(|bad| bad.is_recovered == state).count() as u32;
        let summary = BadBlockSummary {
            found: log.counters.bad_blocks.into(),
            healed: log.counters.bad_blocks_healed.into(),
            scrub_finished_ms: scrub.finished_ms,
            scrub_findings: scrub.findings,
            lost: count(false).into(),
            recoverable: count(true).into(),
            overflow: list.overflow().into(),
        };
        let block =
            self.listed(voter).filter(|bad| bad.blkno.0 >= from).min_by_key(|bad| bad.blkno);
        BadBlockEntry { summary, block }
    }

    /// Lists a block that keeps a journal entry from being replayed. The caller logs it.
    pub(super) fn list_journal_block(&mut self, now: Instant, bad: BadBlock, log: &mut Log<'_>) {
        // The replay's read has made it a suspect, whose check would find it unused and unlist it.
        self.suspects
            .retain(|(other, source)| matches!(source, Source::Report(_)) || !is_same(other, &bad));
        let list = &mut self.list;
        log.counters.bad_blocks += u64::from(list.insert(now, bad, true, None) == Inserted::New);
        list.check_at(now.plus(JOURNAL_LISTING), |other| is_same(other, &bad));
    }

    /// Checks all listed blocks at once, because a journal that was unreadable has been read.
    pub(super) fn recheck(&mut self, now: Instant) {
        self.list.check_at(now, |_| true);
    }

    /// Takes the blocks that the store has found bad, and begins the next check.
    pub(super) fn step(
        &mut self,
        now: Instant,
        store: &mut Store<'_>,
        table: &mut Table<'_>,
    ) -> Next {
        while let Some(bad) = store.poll_bad_block() {
            self.list.on_reported(now, &bad);
            self.suspect_own(bad);
        }
        let due = if self.suspects.is_empty() { self.list.next_check() } else { Some(now) };
        if due.is_none_or(|at| at > now) {
            return due.into();
        }
        if self.check.is_some() || table.active().any(|slot| slot.replay.has_entry()) {
            return Next::Idle;
        }
        let Ok(index) = table.begin(Work::CheckBlock, ClientId(0)) else {
            return Next::Idle;
        };
        self.check = Some(match self.list.take_due(now) {
            Some(entry) => (Check::new(entry.bad, !entry.is_verified), Source::Other, index),
            None => {
                let (bad, source) = self.suspects.pop_front().expect("a check is due");
                (Check::new(bad, bad.cause.is_in_contents()), source, index)
            }
        });
        Next::Idle
    }

    /// Handles the completion of the probe's read.
    pub(super) fn on_probe_read(&mut self, done: Completion<'m>, table: &mut Table<'_>) {
        self.probe.handle_completion(done);
        if let Some((_, _, index)) = self.check
            && self.probe.result().is_some()
            && table.slots[index].stage == Stage::Parked
        {
            table.ready(index);
        }
    }

    /// Called when the result of the check is confirmed. Returns the report that waits for it, and
    /// its block.
    pub(super) fn on_checked(
        &mut self,
        now: Instant,
        planner: &mut Planner<'_>,
        log: &mut Log<'_>,
    ) -> Option<(Asked, BadBlock, Result<Verdict, ErrorCode>)> {
        let (check, source, _) = self.check.take().expect("a check has ended");
        let (bad, list) = (check.bad, &mut self.list);
        let answer = match check.finding().expect("the check has ended") {
            Finding::Unknown => Err(ErrorCode::Busy),
            Finding::Valid => {
                match list.remove(&bad) {
                    Some(listed) => self.on_cleared(listed, planner, log),
                    None => self.update_planner(&bad, planner),
                }
                Ok(Verdict::Valid)
            }
            Finding::Unused => {
                match (list.remove(&bad), source) {
                    (Some(listed), _) if listed.is_recovered => on_healed(listed, true, log),
                    (Some(listed), _) => self.on_cleared(listed, planner, log),
                    (None, Source::Recovery) if check.is_verified => on_healed(bad, false, log),
                    (None, _) => {}
                }
                Ok(Verdict::Unused)
            }
            Finding::Rewritten => {
                let was_listed = list.remove(&bad).is_some();
                on_healed(bad, was_listed, log);
                Ok(Verdict::Recoverable)
            }
            Finding::Bad => {
                let inserted = list.insert(now, bad, check.is_verified, check.run);
                log.counters.bad_blocks += u64::from(inserted == Inserted::New);
                if matches!(inserted, Inserted::New | Inserted::Changed) {
                    log.push(ServerEvent::BadBlock(bad));
                }
                match inserted {
                    Inserted::Overflow => Err(ErrorCode::TooMany),
                    Inserted::New | Inserted::Changed | Inserted::Unchanged => {
                        self.update_planner(&bad, planner);
                        Ok(verdict(&bad))
                    }
                }
            }
        };
        let Source::Report(asked) = source else { return None };
        Some((asked, bad, answer))
    }

    fn on_cleared(&self, bad: BadBlock, planner: &mut Planner<'_>, log: &mut Log<'_>) {
        log.push(ServerEvent::BlockCleared(bad));
        self.update_planner(&bad, planner);
    }

    /// Tells the planner whether the run of a block that was just judged can be compacted.
    fn update_planner(&self, bad: &BadBlock, planner: &mut Planner<'_>) {
        let Some(run) = bad.run() else { return };
        if self.list.has_lost(run) {
            planner.on_corrupt(run);
        } else if bad.kind == Magic::RunItems {
            planner.on_readable(run);
        }
    }
}

fn verdict(bad: &BadBlock) -> Verdict {
    if bad.is_recovered { Verdict::Recoverable } else { Verdict::Lost }
}

fn on_healed(bad: BadBlock, was_listed: bool, log: &mut Log<'_>) {
    if !was_listed {
        log.counters.bad_blocks += 1;
        log.push(ServerEvent::BadBlock(bad));
    }
    log.counters.bad_blocks_healed += 1;
    log.push(ServerEvent::BlockHealed(bad));
}
