//! The leader's part in the [health block](crate::format::health_block).
//!
//! The leader loads the block when its term begins, and lists its lost blocks again. It then stores
//! what nodes report, what it [meets itself](own), and each change of its list of lost blocks.
//!
//! # Invariants
//!
//! * A request succeeds only once its change is durable, and while the leader may act. So the next
//!   leader loads it.
//! * A change that cannot be written stays in memory, where `status` finds it, and is written
//!   again. The device that has lost a write may refuse this block too.
//! * Until the block is loaded, the leader does not claim that it is empty.

mod own;
pub(super) mod paths;

use super::admin_block::{self, AdminBlockWriter};
use super::asked::Asked;
use super::bad_blocks::BadBlocks;
use super::clients::Clients;
use super::clients::client_info::ClientInfoTable;
use super::config::ServerConfig;
use super::slot_copies::Copies;
use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::Term;
use crate::format::health_block::{HealthState, KnownReplica, StoredHealth};
use crate::format::incident::{Incident, IncidentKind, IncidentList};
use crate::format::snapshots::Snapshot;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ScrubRecord, ServerAnswer};
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use heapless::Deque;
use outrider_hal::{BlockOp, Completion, Instant};
use own::OwnIncidents;
use paths::FailingPaths;

/// The requests that can wait, which is more than there are admin connections.
const QUEUED_MAX: usize = 8;
/// The pause after a load or a store has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// What a request does to the block.
#[derive(Debug, Clone, Copy)]
pub(super) enum Change {
    Report(Incident),
    Accept(Incident),
    Replica(KnownReplica),
    Scrub(ScrubRecord),
}

/// The other parts that a step uses.
pub(super) struct Borrowed<'a, 'm> {
    pub(super) term: Term,
    pub(super) is_frozen: bool,
    pub(super) volume_blocks: u64,
    /// `None` until their records have been read.
    pub(super) snapshots: Option<&'a [Snapshot]>,
    pub(super) clients: &'a mut Clients<'m>,
    pub(super) client_info: &'a ClientInfoTable<'m>,
    pub(super) bad_blocks: &'a mut BadBlocks<'m>,
    pub(super) admin_block: &'a mut AdminBlockWriter<'m>,
}

/// The health block, and what waits to be stored in it.
pub(super) struct HealthWriter<'m> {
    copies: Copies<'m, HealthState>,
    queue: Deque<(Asked, Change), QUEUED_MAX>,
    /// The oldest request is applied, and waits for the store in progress.
    is_applied: bool,
    /// The state has changes that are not durable.
    is_dirty: bool,
    /// The lost blocks of the loaded state are in the leader's list.
    is_restored: bool,
    /// The last load or store has failed, and is repeated at this time.
    retry_at: Option<Instant>,
    pub(super) own: OwnIncidents,
    /// The server's own incidents that are in the state, and not durable.
    unsaved: IncidentList,
    pub(super) paths: FailingPaths,
}

impl<'m> HealthWriter<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<&'m mut [HealthWriter<'m>], ArenaFull> {
        let mut copies = Some(Copies::carve(arena)?);
        arena.slice(1, |_| HealthWriter {
            copies: copies.take().expect("it is called once"),
            queue: Deque::new(),
            is_applied: false,
            is_dirty: false,
            is_restored: false,
            retry_at: None,
            own: OwnIncidents::default(),
            unsaved: IncidentList::default(),
            paths: FailingPaths::default(),
        })
    }

    /// Called at the end of a term. Reporters repeat their requests, and so does this server.
    pub(super) fn reset(&mut self) {
        self.copies.reset();
        self.queue.clear();
        self.is_applied = false;
        self.is_dirty = false;
        self.is_restored = false;
        self.retry_at = None;
        self.paths = FailingPaths::default();
        while let Some(incident) = self.unsaved.pop() {
            self.own.waiting.add(&incident);
        }
    }

    /// The newest contents.
    pub(super) fn stored(&self) -> Result<&StoredHealth, ErrorCode> {
        match (self.is_restored, self.retry_at) {
            (true, _) => Ok(&self.copies.state().stored),
            (false, Some(_)) => Err(ErrorCode::Io),
            (false, None) => Err(ErrorCode::Busy),
        }
    }

    /// Queues a request, or refuses it.
    pub(super) fn on_request(&mut self, asked: Asked, change: Change, clients: &mut Clients<'_>) {
        // When a device fails, all hosts report at once, and each write may take long. They must
        // not take the few admin connections from `status`.
        let is_report = |change: &Change| matches!(change, Change::Report(_));
        let is_crowded = is_report(&change) && self.queue.iter().any(|(_, other)| is_report(other));

        if is_crowded || self.queue.push_back((asked, change)).is_err() {
            clients.answer(asked, Err(ErrorCode::Busy));
        }
    }

    /// Does all that needs no I/O. Called only while the leader may act.
    pub(super) fn step(&mut self, now: Instant, cx: &mut Borrowed<'_, 'm>) -> Next {
        let ended = self.copies.poll_result();
        if let Some(result) = ended {
            self.on_ended(now, result, cx);
        }

        // A restored block needs a check, and a scrub's time needs a step of the admin block.
        let queued = self.queue.len();
        let next = self.advance(now, cx);
        next | Next::again_if(ended.is_some() || self.queue.len() < queued)
    }

    /// Begins the next load or store.
    fn advance(&mut self, now: Instant, cx: &mut Borrowed<'_, 'm>) -> Next {
        if cx.is_frozen {
            // A store in progress goes on after the thaw.
            while self.answer_oldest(Err(ErrorCode::Busy), cx) {}
            return Next::Idle;
        }
        if !self.copies.is_idle() {
            return Next::Idle;
        }

        let is_paused = self.retry_at.is_some_and(|at| now < at) && self.queue.is_empty();
        if !self.copies.is_loaded() {
            if is_paused {
                return self.retry_at.into();
            }
            self.copies.begin_load();
            return Next::Idle;
        }

        self.apply_own(now, cx);
        self.forget_deleted_snapshots(cx);
        self.apply_requests(cx);
        if self.is_dirty && is_paused {
            return self.retry_at.into();
        }
        if self.is_dirty {
            self.copies.begin_store(cx.term);
        }
        Next::Idle
    }

    /// Handles the end of a load or a store.
    fn on_ended(&mut self, now: Instant, result: Result<(), ErrorCode>, cx: &mut Borrowed<'_, 'm>) {
        self.retry_at = result.is_err().then(|| now.plus(RETRY_DELAY));
        if result.is_err() {
            self.answer_oldest(result, cx);
        } else if !self.is_restored {
            mutant!(HealthBlockNotLoaded => self.edit(|stored| *stored = StoredHealth::default()));
            self.is_restored = true;
            cx.bad_blocks.restore(now, &self.copies.state().stored);
        } else {
            self.is_dirty = false;
            self.unsaved = IncidentList::default();
            if self.is_applied {
                self.answer_oldest(Ok(()), cx);
            }
        }
    }

    /// Changes the state, and notes whether it differs.
    fn edit(&mut self, edit: impl FnOnce(&mut StoredHealth)) {
        self.copies.change(|state| {
            let before = state.stored;
            edit(&mut state.stored);
            self.is_dirty |= state.stored != before;
            self.is_dirty
        });
    }

    /// Adds the server's own incidents, and follows its list of lost blocks.
    fn apply_own(&mut self, now: Instant, cx: &mut Borrowed<'_, 'm>) {
        while let Some(incident) = self.own.pop() {
            self.edit(|stored| stored.incidents.add_report(&incident));
            self.unsaved.add(&incident);
        }

        mutant!(LostBlocksNotStored => return);
        let lost = cx.bad_blocks.lost_blocks();
        if lost == self.copies.state().stored.lost_blocks {
            return;
        }
        let clock_ms = self.own.clock_ms(now, cx.client_info);
        self.edit(|stored| {
            let first_ms =
                stored.incidents.find(IncidentKind::LostMetadata).map(|old| old.first_ms);
            stored.incidents.remove_kind(IncidentKind::LostMetadata);
            stored.lost_blocks = lost;

            let count = lost.iter().filter(|entry| entry.block != [0; 24]).count() as u32;
            if count > 0 {
                let new = Incident::new(IncidentKind::LostMetadata, b"", clock_ms, b"");
                let first_ms = first_ms.unwrap_or(new.first_ms);
                stored.incidents.add(&Incident { first_ms, count: count.into(), ..new });
            }
        });
    }

    /// Ends the incident about corrupt snapshots once the last of them is gone.
    fn forget_deleted_snapshots(&mut self, cx: &Borrowed<'_, 'm>) {
        let kind = IncidentKind::CorruptSnapshots;
        if let Some(incident) = self.copies.state().stored.incidents.find(kind)
            && let Some(all) = cx.snapshots
            && !all.iter().any(|snapshot| incident.names_snapshot(snapshot))
        {
            self.edit(|stored| stored.incidents.remove_kind(kind));
        }
    }

    /// Applies requests, until one must wait for a store.
    fn apply_requests(&mut self, cx: &mut Borrowed<'_, 'm>) {
        while let Some(&(_, change)) = self.queue.front() {
            let result = self.apply(&change, cx.bad_blocks);

            // What this leader has only read may not be durable. But most scrubs change nothing,
            // and need no write for that.
            let is_scrub = matches!(change, Change::Scrub(scrub) if scrub.findings == 0);
            self.is_dirty |= !self.copies.is_durable() && !is_scrub;
            let must_wait = self.is_dirty && result.is_ok();
            mutant!(IncidentAnsweredEarly => let must_wait = false);
            if must_wait {
                self.is_applied = true;
                return;
            }
            self.answer_oldest(result, cx);
        }
    }

    fn apply(&mut self, change: &Change, bad_blocks: &mut BadBlocks<'_>) -> Result<(), ErrorCode> {
        let mut has_room = true;
        self.edit(|stored| {
            match change {
                Change::Report(incident) => stored.incidents.add_report(incident),
                // An entry that differs has incidents which the operator has not seen.
                Change::Accept(seen) if stored.incidents.iter().all(|entry| entry != seen) => {}
                Change::Accept(seen) => {
                    stored.incidents.remove(|entry| entry == seen);
                    if seen.kind() == Some(IncidentKind::LostMetadata) {
                        bad_blocks.forget_lost();
                        stored.lost_blocks = bad_blocks.lost_blocks();
                    }
                }
                Change::Replica(news) => has_room = stored.note_replica(news),
                Change::Scrub(ScrubRecord { finished_ms, findings, .. }) => {
                    stored.incidents.remove_kind(IncidentKind::ScrubErrors);
                    let new = Incident::new(IncidentKind::ScrubErrors, b"", finished_ms.get(), b"");
                    if *findings > 0 {
                        stored.incidents.add(&Incident { count: *findings, ..new });
                    }
                }
            }
            bad_blocks.follow_scrub_errors(&stored.incidents);
        });
        if has_room { Ok(()) } else { Err(ErrorCode::TooMany) }
    }

    /// Answers the oldest request. Returns false if there is none.
    fn answer_oldest(&mut self, result: Result<(), ErrorCode>, cx: &mut Borrowed<'_, 'm>) -> bool {
        let Some((asked, change)) = self.queue.pop_front() else { return false };
        self.is_applied = false;
        let answer = match change {
            Change::Report(_) => ServerAnswer::ReportIncident,
            Change::Accept(_) => ServerAnswer::AcceptIncident,
            Change::Replica(_) => ServerAnswer::NoteReplica,
            Change::Scrub(scrub) => {
                // Its time is stored last, so that no crash leaves a recent scrub without errors.
                let time = admin_block::Change::Scrub(scrub);
                match result {
                    Err(error) if scrub.findings > 0 => cx.clients.answer(asked, Err(error)),
                    Ok(()) | Err(_) => {
                        cx.admin_block.on_request(asked, time, cx.volume_blocks, cx.clients);
                    }
                }
                return true;
            }
        };
        cx.clients.answer(asked, result.map(|()| answer));
        true
    }

    /// The next request for the device.
    pub(super) fn poll_request(&mut self, config: &ServerConfig) -> Option<BlockOp<'m>> {
        self.copies.poll_request(config)
    }

    /// Handles the completion of that request. After an error the term must end.
    pub(super) fn handle_completion(
        &mut self,
        done: Completion<'m>,
        config: &ServerConfig,
    ) -> Result<(), Error> {
        self.copies.handle_completion(done, config)
    }
}
