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
//! * The list outlives a term, and is checked again when the next one begins. It is not durable:
//!   mounts report their blocks to each leader.

mod check;
mod list;
mod probe;
mod resign;

use super::Server;
use super::compaction::rewrite::RunRef;
use super::config::ServerConfig;
use super::events::ServerEvent;
use super::request::table::{Stage, Work};
use super::request::{Context, Halt, Progress};
use crate::arena::{Arena, ArenaFull};
use crate::format::bad_block::BadBlock;
use crate::format::block::Magic;
use crate::format::layout::QUORUM_BLKNO;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{BadBlockEntry, BadBlockSummary, ScrubRecord, Verdict};
use crate::format::{ClientId, RunId};
use crate::net::{SessionId, Ticket};
use crate::quorum::SuperEvent;
use check::{Check, Finding};
use core::time::Duration;
use heapless::Deque;
use list::{Inserted, List, is_same};
use outrider_hal::{BlockOp, Completion, Instant};
use probe::Probe;
use resign::Resignations;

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
    Report(SessionId, Ticket),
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
    pub(super) fn step(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Halt> {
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
}

fn verdict(bad: &BadBlock) -> Verdict {
    if bad.is_recovered { Verdict::Recoverable } else { Verdict::Lost }
}

impl<'m> Server<'m> {
    /// The listed bad blocks.
    pub fn bad_blocks(&self) -> impl Iterator<Item = BadBlock> + '_ {
        self.bad_blocks.list.blocks().chain(self.voter.bad_super_block())
    }

    /// Logs what the voter has found out about the super block and its spare.
    pub(super) fn log_super_events(&mut self) {
        while let Some(event) = self.voter.poll_super_event() {
            match event {
                SuperEvent::Bad(bad) => {
                    self.counters.bad_blocks += 1;
                    self.events.push(ServerEvent::BadBlock(bad));
                }
                SuperEvent::Healed(bad) => self.on_healed(bad, true),
                SuperEvent::Cleared(bad) => self.on_cleared(bad),
            }
        }
    }

    /// Handles a report.
    pub(super) fn on_bad_block_report(
        &mut self,
        now: Instant,
        session: SessionId,
        ticket: Ticket,
        bad: BadBlock,
    ) {
        let source = Source::Report(session, ticket);
        let listed = self.bad_blocks.list.on_reported(now, &bad);
        let answer = match listed {
            _ if bad.blkno.0 >= self.config.volume.blocks() => Err(ErrorCode::Invalid),
            _ if bad.kind == Magic::Super => {
                self.voter.check_spare();
                Ok(verdict(&BadBlock { is_recovered: self.config.volume.is_redundant(), ..bad }))
            }
            Some(listed) if bad.is_recovered || !listed.is_recovered => Ok(verdict(&listed)),
            _ if self.bad_blocks.suspects.len() >= REPORTS_MAX => Err(ErrorCode::Busy),
            _ => return self.bad_blocks.suspects.push_back((bad, source)).expect("there is room"),
        };
        self.answer_report(source, answer);
    }

    fn answer_report(&mut self, source: Source, answer: Result<Verdict, ErrorCode>) {
        if let Source::Report(session, ticket) = source {
            self.send_verdict(session, ticket, answer);
        }
    }

    /// Handles the end of a scrub.
    pub(super) fn on_scrub_finished(&mut self, now: Instant, scrub: ScrubRecord) {
        let duration = Duration::from_millis(scrub.duration_ms.get());
        let began = Instant(0).plus(now.since(Instant(0)).saturating_sub(duration));
        while let Some(bad) = self.bad_blocks.list.take_unconfirmed(began) {
            self.on_cleared(bad);
        }
        self.bad_blocks.list.on_scrubbed(now, began);
        self.bad_blocks.scrub = scrub;
    }

    /// The statistics, and the first listed block from this address on.
    pub(super) fn bad_block_entry(&self, from: u64) -> BadBlockEntry {
        let BadBlocks { list, scrub, .. } = &self.bad_blocks;
        let count =
            |state| self.bad_blocks().filter(|bad| bad.is_recovered == state).count() as u32;
        let summary = BadBlockSummary {
            found: self.counters.bad_blocks.into(),
            healed: self.counters.bad_blocks_healed.into(),
            scrub_finished_ms: scrub.finished_ms,
            scrub_findings: scrub.findings,
            lost: count(false).into(),
            recoverable: count(true).into(),
            overflow: list.overflow().into(),
        };
        let block = self.bad_blocks().filter(|bad| bad.blkno.0 >= from).min_by_key(|bad| bad.blkno);
        BadBlockEntry { summary, block }
    }

    /// Lists a block that keeps a journal entry from being replayed. The caller logs it.
    pub(super) fn list_journal_block(&mut self, now: Instant, bad: BadBlock) {
        let list = &mut self.bad_blocks.list;
        self.counters.bad_blocks += u64::from(list.insert(now, bad, true, None) == Inserted::New);
        list.check_at(now.plus(JOURNAL_LISTING), |other| is_same(other, &bad));
    }

    /// Checks all listed blocks at once, because a journal that was unreadable has been read.
    pub(super) fn recheck_bad_blocks(&mut self, now: Instant) {
        self.bad_blocks.list.check_at(now, |_| true);
    }

    /// Takes the blocks that the store has found bad, and begins the next check.
    pub(super) fn begin_block_check(&mut self, now: Instant) {
        while let Some(bad) = self.store.poll_bad_block() {
            self.bad_blocks.list.on_reported(now, &bad);
            self.bad_blocks.suspect_own(bad);
        }
        if self.next_block_check().is_none_or(|at| at > now) {
            return;
        }
        let Ok(index) = self.leader.requests.table.begin(Work::CheckBlock, ClientId(0)) else {
            return;
        };
        let state = &mut self.bad_blocks;
        state.check = Some(match state.list.take_due(now) {
            Some(entry) => (Check::new(entry.bad, !entry.is_verified), Source::Other, index),
            None => {
                let (bad, source) = state.suspects.pop_front().expect("a check is due");
                (Check::new(bad, bad.cause.is_in_contents()), source, index)
            }
        });
    }

    /// The time at which the next check can begin.
    fn next_block_check(&self) -> Option<Instant> {
        let (state, table) = (&self.bad_blocks, &self.leader.requests.table);
        let at = if state.suspects.is_empty() { state.list.next_check()? } else { Instant(0) };
        let is_verifying = table.active().any(|slot| slot.replay.has_entry());
        (state.check.is_none() && !is_verifying && table.has_room()).then_some(at)
    }

    /// The time at which a check or a rewrite is due.
    pub(super) fn bad_block_timeout(&self) -> Option<Instant> {
        self.serving()?;
        self.due_rewrite().map(|_| Instant(0)).or_else(|| self.next_block_check())
    }

    /// Handles the completion of the probe's read.
    pub(super) fn on_probe_read(&mut self, done: Completion<'m>) {
        self.bad_blocks.probe.handle_completion(done);
        let table = &mut self.leader.requests.table;
        if let Some((_, _, index)) = self.bad_blocks.check
            && self.bad_blocks.probe.result().is_some()
            && table.slots[index].stage == Stage::Parked
        {
            table.ready(index);
        }
    }

    /// Called when the result of the check is confirmed.
    pub(super) fn on_block_checked(&mut self, now: Instant) {
        let (check, source, _) = self.bad_blocks.check.take().expect("a check has ended");
        let (bad, list) = (check.bad, &mut self.bad_blocks.list);
        let answer = match check.finding().expect("the check has ended") {
            Finding::Unknown => Err(ErrorCode::Busy),
            Finding::Valid => {
                match list.remove(&bad) {
                    Some(listed) => self.on_cleared(listed),
                    None => self.update_planner(&bad),
                }
                Ok(Verdict::Valid)
            }
            Finding::Unused => {
                match (list.remove(&bad), source) {
                    (Some(listed), _) if listed.is_recovered => self.on_healed(listed, true),
                    (Some(listed), _) => self.on_cleared(listed),
                    (None, Source::Recovery) if check.is_verified => self.on_healed(bad, false),
                    (None, _) => {}
                }
                Ok(Verdict::Unused)
            }
            Finding::Rewritten => {
                let was_listed = list.remove(&bad).is_some();
                self.on_healed(bad, was_listed);
                Ok(Verdict::Recoverable)
            }
            Finding::Bad => {
                let inserted = list.insert(now, bad, check.is_verified, check.run);
                self.counters.bad_blocks += u64::from(inserted == Inserted::New);
                if matches!(inserted, Inserted::New | Inserted::Changed) {
                    self.events.push(ServerEvent::BadBlock(bad));
                }
                match inserted {
                    Inserted::Overflow => Err(ErrorCode::TooMany),
                    Inserted::New | Inserted::Changed | Inserted::Unchanged => {
                        self.update_planner(&bad);
                        Ok(verdict(&bad))
                    }
                }
            }
        };
        self.answer_report(source, answer);
    }

    fn on_healed(&mut self, bad: BadBlock, was_listed: bool) {
        if !was_listed {
            self.counters.bad_blocks += 1;
            self.events.push(ServerEvent::BadBlock(bad));
        }
        self.counters.bad_blocks_healed += 1;
        self.events.push(ServerEvent::BlockHealed(bad));
    }

    fn on_cleared(&mut self, bad: BadBlock) {
        self.events.push(ServerEvent::BlockCleared(bad));
        self.update_planner(&bad);
    }

    /// Tells the planner whether the run of a block that was just judged can be compacted.
    fn update_planner(&mut self, bad: &BadBlock) {
        let Some(run) = bad.run() else { return };
        let planner = &mut self.leader.compactions.planner;
        if self.bad_blocks.list.has_lost(run) {
            planner.on_corrupt(run);
        } else if bad.kind == Magic::RunItems {
            planner.on_readable(run);
        }
    }
}
