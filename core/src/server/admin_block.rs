//! The leader's changes of the [admin block](crate::format::admin_block), one at a time.
//!
//! ```text
//!   Load (once in a term) --> Probe (an unreadable range) --> Write, Flush (each copy) --> Answer
//! ```
//!
//! # Invariants
//!
//! * A range is listed as unreadable only after the leader's own probe. So neither an outage nor
//!   one host's failing path lists a file.
//! * A request succeeds only once the block is durable, and while the leader may act. So the next
//!   leader loads it.
//! * The second copy is written after the flush of the first, so a crash tears at most one.
//! * A failed flush ends the term: it may have reported the loss of a commit's write.

use super::bad_blocks::probe::{Probe, Probed};
use super::clients::{Asked, Clients};
use super::config::ServerConfig;
use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::Term;
use crate::format::admin_block::{AdminState, copies};
use crate::format::bad_data::{BadRange, Fault};
use crate::format::key::FileBlock;
use crate::format::layout::QUORUM_BLKNO;
use crate::format::quorum::Slot;
use crate::format::snapshots::ScheduleRecord;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::ServerAnswer;
use crate::mutant;
use heapless::Deque;
use outrider_hal::{Block, BlockNo, BlockOp, Completion};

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
    /// A scrub has finished at this time.
    Scrub(u64),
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

/// The progress of the oldest request. `copy` is 0 or 1, and `has_other` says that the first copy
/// was read or written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Begin,
    Load {
        slot: usize,
        copy: usize,
        has_other: bool,
    },
    /// This many blocks of the range are readable or listed.
    Probe(BadRange, u32),
    Write {
        copy: usize,
        has_other: bool,
    },
    Flush {
        copy: usize,
    },
    Answer(Result<(), ErrorCode>),
}

/// The admin block, and the requests that change it.
pub(super) struct AdminBlockWriter<'m> {
    queue: Deque<(Option<Asked>, Change), QUEUED_MAX>,
    step: Step,
    state: &'m mut [AdminState],
    is_loaded: bool,
    /// This leader has flushed the state as it is. What it has only read may not be durable.
    is_durable: bool,
    /// The time of the last deletion of a snapshot that this leader has begun.
    deleted_s: u32,
    /// Its value at the last [`Change::DeletionTime`].
    queued_s: Option<u32>,
    probe: Probe<'m>,
    block: Option<&'m mut Block>,
    /// The step whose I/O is in flight.
    in_flight: Option<Step>,
}

impl<'m> AdminBlockWriter<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        config: &ServerConfig,
    ) -> Result<AdminBlockWriter<'m>, ArenaFull> {
        Ok(AdminBlockWriter {
            queue: Deque::new(),
            step: Step::Begin,
            state: arena.slice(1, |_| AdminState::default())?,
            is_loaded: false,
            is_durable: false,
            deleted_s: 0,
            queued_s: None,
            probe: Probe::carve(arena, config.volume.volume(), config.slot.blkno(QUORUM_BLKNO))?,
            block: arena.one(Block::ZERO)?,
            in_flight: None,
        })
    }

    /// Drops the requests at the end of a term. The next term begins after all I/O has completed.
    pub(super) fn reset(&mut self) {
        self.queue.clear();
        self.probe.cancel();
        (self.step, self.is_loaded, self.is_durable) = (Step::Begin, false, false);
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
        let is_loading = !self.is_loaded && self.queue.iter().any(|(asked, _)| asked.is_none());
        if is_loading { Err(ErrorCode::Busy) } else { Ok(self.state[0].deleted_s) }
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

    /// Does all that needs no I/O. Called only while the leader may act.
    pub(super) fn step(&mut self, term: Term, is_frozen: bool, clients: &mut Clients<'_>) {
        while let Some(&(asked, change)) = self.queue.front() {
            self.step = match (self.step, self.probe.result()) {
                (Step::Answer(result), _) => {
                    match asked {
                        Some(asked) => {
                            clients.answer(asked, change.answer(result.map(|()| &self.state[0])));
                        }
                        None if is_frozen => self.queued_s = None,
                        // After an error, the next change stores the time.
                        None => {}
                    }
                    self.queue.pop_front();
                    Step::Begin
                }
                _ if self.in_flight.is_some() => return,
                _ if is_frozen => Step::Answer(Err(ErrorCode::Busy)),
                (Step::Begin, _) => self.begin(term, change),
                (Step::Probe(..), Some(Probed::Outage)) => Step::Answer(Err(ErrorCode::Io)),
                (Step::Probe(range, read), Some(Probed::Valid)) => {
                    self.probe_from(term, &range, read + 1)
                }
                (Step::Probe(range, read), Some(Probed::Bad(_))) => {
                    let first = FileBlock(range.first.0 + u64::from(read));
                    let (blkno, blocks) = (range.blkno.plus(read.into()), range.blocks - read);
                    self.apply(term, Change::Record(BadRange { first, blkno, blocks, ..range }))
                }
                (Step::Probe(..), None)
                | (Step::Load { .. } | Step::Write { .. } | Step::Flush { .. }, _) => return,
            };
        }
    }

    fn begin(&mut self, term: Term, change: Change) -> Step {
        mutant!(BadDataListNotLoaded => self.is_loaded = true);
        if !self.is_loaded {
            self.state[0] = AdminState::default();
            return Step::Load { slot: 0, copy: 0, has_other: false };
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
            self.state[0].ranges.all().iter().copied().find(|it| {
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
            .map_or(Step::Answer(Ok(())), |it| self.apply(term, Change::Record(it)))
    }

    fn apply(&mut self, term: Term, change: Change) -> Step {
        let state = &mut self.state[0];
        self.is_durable &= !match change {
            Change::Record(range) => state.ranges.insert(range),
            Change::Forget(range) => state.ranges.remove(&range),
            Change::Scrub(ms) => core::mem::replace(&mut state.scrubbed_ms, ms) != ms,
            Change::Schedule(new) => state.schedule.replace(&new),
            Change::DeletionTime if self.deleted_s == 0 => return Step::Answer(Ok(())),
            Change::DeletionTime => self.deleted_s > state.deleted_s,
        };
        if self.is_durable {
            return Step::Answer(Ok(()));
        }
        state.deleted_s = state.deleted_s.max(self.deleted_s);
        state.advance(term);
        Step::Write { copy: 0, has_other: false }
    }

    /// The next request for the device.
    pub(super) fn poll_request(&mut self, config: &ServerConfig) -> Option<BlockOp<'m>> {
        let op = match self.step {
            _ if self.in_flight.is_some() => return None,
            Step::Begin | Step::Answer(_) => return None,
            Step::Probe(..) => self.probe.poll_read()?,
            Step::Load { slot, copy, .. } => {
                BlockOp::Read(copies(Slot::ALL[slot])[copy], self.block.take()?)
            }
            Step::Write { copy, .. } => {
                let (blkno, block) = (copies(config.slot)[copy], self.block.take()?);
                self.state[0].seal(block, &config.volume.volume(), blkno);
                BlockOp::Write(blkno, block)
            }
            Step::Flush { .. } => BlockOp::Flush,
        };
        self.in_flight = Some(self.step);
        Some(op)
    }

    /// Handles the completion of that request. After an error the term must end.
    pub(super) fn handle_completion(
        &mut self,
        done: Completion<'m>,
        config: &ServerConfig,
    ) -> Result<(), Error> {
        let (step, result) = (self.in_flight.take().expect("a request is in flight"), done.result);
        if let Step::Probe(..) = step {
            self.probe.handle_completion(done);
            return Ok(());
        }
        if let BlockOp::Read(blkno, block) | BlockOp::Write(blkno, block) = done.op {
            if matches!(step, Step::Load { .. }) && result.is_ok() {
                self.state[0].keep_if_newer(block, &config.volume.volume(), blkno);
            }
            self.block = Some(block);
        }
        self.step = match (self.step, result) {
            // The term has ended.
            (Step::Begin | Step::Probe(..) | Step::Answer(_), _) => self.step,
            (Step::Flush { .. }, Err(error)) => return Err(Error::Io { blkno: BlockNo(0), error }),
            (Step::Load { slot, copy: 0, .. }, _) => {
                Step::Load { slot, copy: 1, has_other: result.is_ok() }
            }
            (Step::Write { copy: 0, .. }, Err(_)) => Step::Write { copy: 1, has_other: false },
            (
                Step::Load { has_other: false, .. } | Step::Write { has_other: false, .. },
                Err(_),
            ) => Step::Answer(Err(ErrorCode::Io)),
            (Step::Load { slot, .. }, _) if slot + 1 < Slot::ALL.len() => {
                Step::Load { slot: slot + 1, copy: 0, has_other: false }
            }
            (Step::Load { .. }, _) => {
                self.is_loaded = true;
                Step::Begin
            }
            (Step::Write { copy, .. }, Ok(())) => Step::Flush { copy },
            (Step::Flush { copy: 0 }, Ok(())) => Step::Write { copy: 1, has_other: true },
            (Step::Flush { .. }, Ok(())) | (Step::Write { .. }, Err(_)) => {
                self.is_durable = true;
                Step::Answer(Ok(()))
            }
        };
        Ok(())
    }
}
