//! The leader's changes of the [admin block](crate::format::admin_block), one at a time.
//!
//! ```text
//!   Load (once in a term) --> Probe (an unreadable range) --> Store --> Answer
//! ```
//!
//! # Invariants
//!
//! * A range is listed as unreadable only after the leader's own probe. So neither an outage nor
//!   one host's failing path lists a file.
//! * A request succeeds only once the block is durable, and while the leader may act. So the next
//!   leader loads it.

use super::asked::Asked;
use super::bad_blocks::probe::{Probe, Probed};
use super::clients::Clients;
use super::config::ServerConfig;
use super::health::paths::FailingPaths;
use super::slot_copies::Copies;
use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::admin_block::AdminState;
use crate::format::bad_data::{BadRange, BadRanges, Fault};
use crate::format::key::FileBlock;
use crate::format::layout::QUORUM_BLKNO;
use crate::format::snapshots::ScheduleRecord;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ScrubRecord, ServerAnswer};
use crate::format::{Ino, Term};
use crate::mutant;
use heapless::Deque;
use outrider_hal::{BlockOp, Completion, Instant};

/// The requests that can wait. Further ones must be repeated.
const QUEUED_MAX: usize = 8;
/// The blocks of a range that are probed, which is more than one transfer has.
const PROBED_MAX: u32 = 512;

/// What a request does to the block.
#[expect(clippy::large_enum_variant, reason = "the core allocates nothing")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Record(BadRange),
    Forget(BadRange),
    /// A part of a scrub has finished.
    Scrub(ScrubRecord),
    /// Replaces the schedule, if that has the same version.
    Schedule(ScheduleRecord),
    /// The leader's own request: loads `deleted_s`, and stores it if it has risen.
    DeletionTime,
}

impl Change {
    fn answer(self, result: Result<&AdminState, ErrorCode>) -> Result<ServerAnswer<'_>, ErrorCode> {
        match self {
            Change::Record(_) => result.map(|_| ServerAnswer::RecordBadData),
            Change::Forget(_) => result.map(|_| ServerAnswer::ForgetBadData),
            // That request cannot fail. The leader also keeps the time in memory.
            Change::Scrub(_) => Ok(ServerAnswer::ScrubFinished),
            Change::Schedule(_) => result.map(|it| ServerAnswer::StoreSchedule(&it.schedule)),
            Change::DeletionTime => unreachable!("no client requests it"),
        }
    }
}

/// The progress of the oldest request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Begin,
    Load,
    /// This many blocks of the range are readable or listed.
    Probe(BadRange, u32),
    /// The leader can read the blocks of this file that were reported as unreadable.
    Refuted(Ino),
    Store,
    Answer(Result<(), ErrorCode>),
}

/// The admin block, and the requests that change it.
pub(super) struct AdminBlockWriter<'m> {
    queue: Deque<(Option<Asked>, Change), QUEUED_MAX>,
    step: Step,
    copies: Copies<'m, AdminState>,
    /// The time of the last deletion of a snapshot that this leader has begun.
    deleted_s: u32,
    /// Its value at the last [`Change::DeletionTime`].
    queued_s: Option<u32>,
    probe: Probe<'m>,
    /// A read of the probe is in flight.
    is_probing: bool,
}

impl<'m> AdminBlockWriter<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        config: &ServerConfig,
    ) -> Result<AdminBlockWriter<'m>, ArenaFull> {
        Ok(AdminBlockWriter {
            queue: Deque::new(),
            step: Step::Begin,
            copies: Copies::carve(arena)?,
            deleted_s: 0,
            queued_s: None,
            probe: Probe::carve(arena, config.volume.volume(), config.slot.blkno(QUORUM_BLKNO))?,
            is_probing: false,
        })
    }

    /// Drops the requests at the end of a term. The next term begins after all I/O has completed.
    pub(super) fn reset(&mut self) {
        self.queue.clear();
        self.probe.cancel();
        self.copies.reset();
        self.step = Step::Begin;
        (self.deleted_s, self.queued_s) = (0, None);
    }

    /// Called in each step on a volume that has had a snapshot, with the time of this leader's last
    /// deletion or 0.
    pub(super) fn note_deletion(&mut self, time_s: u32, is_frozen: bool) {
        self.deleted_s = time_s;
        if self.queued_s < Some(time_s)
            && !is_frozen
            && self.queue.push_back((None, Change::DeletionTime)).is_ok()
        {
            self.queued_s = Some(time_s);
        }
    }

    /// The stored time of the last deletion of a snapshot, as far as the block is readable.
    pub(super) fn deleted_s(&self) -> Result<u32, ErrorCode> {
        let is_queued = self.queue.iter().any(|(asked, _)| asked.is_none());
        let is_loading = !self.copies.is_loaded() && is_queued;
        if is_loading { Err(ErrorCode::Busy) } else { Ok(self.copies.state().deleted_s) }
    }

    /// Queues a request, or refuses it.
    pub(super) fn on_request(
        &mut self,
        asked: Asked,
        change: Change,
        volume_blocks: u64,
        clients: &mut Clients<'_>,
    ) {
        if let Change::Record(range) = change
            && range.blkno.0 + u64::from(range.blocks) > volume_blocks
        {
            clients.answer(asked, Err(ErrorCode::Invalid));
        } else if self.queue.push_back((Some(asked), change)).is_err() {
            clients.answer(asked, change.answer(Err(ErrorCode::Busy)));
        }
    }

    /// The list of bad data, as far as it is loaded.
    pub(super) fn ranges(&self) -> &BadRanges {
        &self.copies.state().ranges
    }

    /// The file whose blocks are being read.
    pub(super) fn probed_file(&self) -> Option<Ino> {
        if let Step::Probe(range, _) = self.step { Some(range.ino) } else { None }
    }

    /// Does all that needs no I/O. Called only while the leader may act.
    pub(super) fn step(
        &mut self,
        now: Instant,
        term: Term,
        is_frozen: bool,
        clients: &mut Clients<'_>,
        paths: &mut FailingPaths,
    ) {
        while let Some(&(asked, change)) = self.queue.front() {
            self.step = match (self.step, self.copies.poll_result(), self.probe.result()) {
                (Step::Answer(result), ..) => {
                    match asked {
                        Some(asked) => {
                            let state = result.map(|()| self.copies.state());
                            clients.answer(asked, change.answer(state));
                        }
                        None if is_frozen => self.queued_s = None,
                        // After an error, the next change stores the time.
                        None => {}
                    }
                    self.queue.pop_front();
                    Step::Begin
                }
                (Step::Refuted(ino), ..) => {
                    if let Some(client) = asked.and_then(|asked| clients.sessions.client(asked.0)) {
                        paths.on_refuted(now, client, Some(ino));
                    }
                    Step::Answer(Ok(()))
                }
                (Step::Load, Some(Ok(())), _) => Step::Begin,
                (_, Some(result), _) => Step::Answer(result),
                _ if self.is_probing || self.copies.is_in_flight() => return,
                _ if is_frozen => {
                    self.copies.cancel();
                    Step::Answer(Err(ErrorCode::Busy))
                }
                (Step::Begin, ..) => self.begin(term, change),
                (Step::Probe(..), _, Some(Probed::Outage)) => Step::Answer(Err(ErrorCode::Io)),
                (Step::Probe(range, read), _, Some(Probed::Valid)) => {
                    self.probe_from(term, &range, read + 1)
                }
                (Step::Probe(range, read), _, Some(Probed::Bad(_))) => {
                    let first = FileBlock(range.first.0 + u64::from(read));
                    let (blkno, blocks) = (range.blkno.plus(read.into()), range.blocks - read);
                    self.apply(term, Change::Record(BadRange { first, blkno, blocks, ..range }))
                }
                (Step::Probe(..), _, None) | (Step::Load | Step::Store, ..) => return,
            };
        }
    }

    fn begin(&mut self, term: Term, change: Change) -> Step {
        mutant!(BadDataListNotLoaded => self.copies.skip_load());
        if !self.copies.is_loaded() {
            self.copies.begin_load();
            return Step::Load;
        }
        mutant!(UnreadableDataUnconfirmed => return self.apply(term, change));
        let Change::Record(range @ BadRange { fault: Fault::Unreadable, .. }) = change else {
            return self.apply(term, change);
        };
        self.probe_from(term, &range, 0)
    }

    /// Probes the next block that is not listed. A failing device takes long for each read.
    fn probe_from(&mut self, term: Term, range: &BadRange, read: u32) -> Step {
        let listed = |skip: u32| {
            let (first, blkno) =
                (FileBlock(range.first.0 + u64::from(skip)), range.blkno.plus(skip.into()));
            self.copies.state().ranges.all().iter().copied().find(|it| {
                (it.ino, it.fault) == (range.ino, range.fault) && it.is_mapped_by(first, blkno, 1)
            })
        };
        let end = range.blocks.min(PROBED_MAX);
        if let Some(next) = (read..end).find(|skip| listed(*skip).is_none()) {
            self.probe.begin_data(range.blkno.plus(next.into()));
            return Step::Probe(*range, next);
        }
        // That entry may not be durable yet.
        (0..end)
            .find_map(listed)
            .map_or(Step::Refuted(range.ino), |it| self.apply(term, Change::Record(it)))
    }

    fn apply(&mut self, term: Term, change: Change) -> Step {
        if change == Change::DeletionTime && self.deleted_s == 0 {
            return Step::Answer(Ok(()));
        }

        self.copies.change(|state| match change {
            Change::Record(range) => state.ranges.insert(range),
            Change::Forget(range) => state.ranges.remove(&range),
            Change::Scrub(scrub) => note_scrub(state, &scrub),
            Change::Schedule(new) => state.schedule.replace(&new),
            Change::DeletionTime => self.deleted_s > state.deleted_s,
        });
        if self.copies.is_durable() {
            return Step::Answer(Ok(()));
        }

        self.copies.change(|state| {
            state.deleted_s = state.deleted_s.max(self.deleted_s);
            true
        });
        self.copies.begin_store(term);
        Step::Store
    }

    /// The next request for the device.
    pub(super) fn poll_request(&mut self, config: &ServerConfig) -> Option<BlockOp<'m>> {
        match self.step {
            Step::Probe(..) if self.is_probing => None,
            Step::Probe(..) => self.probe.poll_read().inspect(|_| self.is_probing = true),
            Step::Load | Step::Store => self.copies.poll_request(config),
            Step::Begin | Step::Refuted(_) | Step::Answer(_) => None,
        }
    }

    /// Handles the completion of that request. After an error the term must end.
    pub(super) fn handle_completion(
        &mut self,
        done: Completion<'m>,
        config: &ServerConfig,
    ) -> Result<(), Error> {
        if core::mem::take(&mut self.is_probing) {
            self.probe.handle_completion(done);
            return Ok(());
        }
        self.copies.handle_completion(done, config)
    }
}

/// Takes the time of a scrub. Returns whether the state has changed.
fn note_scrub(state: &mut AdminState, scrub: &ScrubRecord) -> bool {
    let before = (state.scrubbed_ms, state.metadata_scrubbed_s);
    let finished_ms = scrub.finished_ms.get();
    if scrub.has_metadata() {
        state.metadata_scrubbed_s = u32::try_from(finished_ms / 1000).unwrap_or(u32::MAX);
    }
    if state.scrub_awaited_s == 0 {
        state.scrub_awaited_s = state.metadata_scrubbed_s;
    }
    if scrub.is_complete() {
        state.scrubbed_ms = finished_ms;
    }
    before != (state.scrubbed_ms, state.metadata_scrubbed_s)
}
