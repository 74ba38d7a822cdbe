//! The leader's part in a change of the [settings](crate::format::settings).
//!
//! ```text
//!  Configure --> Asking --all can follow--> Probing --> Committing --> Publishing --> answered
//!                                           if it grows  one commit     quorum block,
//!                                                                       spare super block
//! ```
//!
//! * `rules`: what prevents a change.
//! * `notices`: the messages to the mounts.
//! * `super_writer`: the I/O on the spare super block.
//! * `voters`: changes of the set of voters.
//!
//! # Invariants
//!
//! * `config.volume` has the settings of the last confirmed commit; the store has those of the open
//!   commit.
//! * One change is in progress at a time. It names the sequence number that it replaces, so a
//!   repeated request changes nothing.
//! * At the moment at which the change joins a commit, every recorded client that is neither
//!   evicted nor leaving has accepted the proposal.
//! * A new spare super block is written only after its size is confirmed. Each leader of a volume
//!   that has grown writes it again.
//! * A change is answered when the leader's quorum block durably shows it, and every mount has
//!   answered the notice of it. So the operator's next command finds it in effect on any host. The
//!   wait for a silent mount ends at the timeout. A change of the voters waits for no mount, but a
//!   request that changes nothing does: it may repeat a change whose answer was lost.

mod notices;
mod rules;
mod super_writer;
mod voters;

use super::asked::Asked;
use super::clients::Clients;
use super::clients::members::Members;
use super::events::ServerEvent;
use super::log::Log;
use super::request::table::{Table, Work};
use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::ClientId;
use crate::format::layout::{SLOTS, spare_blkno};
use crate::format::quorum::Slot;
use crate::format::settings::Settings;
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    NodeId, OBSTACLES_MAX, Obstacle, ObstacleList, ObstacleRecord, Reason, ServerAnswer,
};
use crate::mutant;
use crate::node::Next;
use crate::quorum::{Voter, Writes};
use crate::store::Store;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::{BlockOp, Completion, Instant};
use super_writer::{Job, SuperWriter};

/// How long a change waits for the nodes. It is refused if one has not accepted it by then.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between scans of the quorum blocks while a change waits for a voter.
const SCAN_INTERVAL: Duration = Duration::from_millis(25);

/// The leader's state about the settings.
pub(super) struct SettingsState<'m> {
    /// The server's own slot.
    slot: Slot,
    change: Option<Change>,
    /// Counts the versions of the notice to the mounts in this term; 0 while none is needed.
    notice: u64,
    /// The spare super block has yet to be written in this term.
    is_spare_due: bool,
    writer: SuperWriter<'m>,
}

/// A change in progress.
#[derive(Debug, Clone, Copy)]
struct Change {
    asked: Asked,
    proposed: Settings,
    stage: Stage,
    began: Instant,
    /// It is answered only when the mounts know of it.
    concerns_mounts: bool,
    /// The time of the next scan.
    scan_at: Instant,
    /// The sequence numbers of the quorum blocks in the first scan after `began`.
    first_seqs: Option<[u64; SLOTS]>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Asking,
    /// Reading the new last block.
    Probing,
    Committing,
    Publishing(Writes),
}

type Obstacles = Vec<ObstacleRecord, OBSTACLES_MAX>;

impl<'m> SettingsState<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, slot: Slot) -> Result<SettingsState<'m>, ArenaFull> {
        let writer = SuperWriter::carve(arena)?;
        Ok(SettingsState { slot, change: None, notice: 0, is_spare_due: false, writer })
    }

    /// Drops the change at the end of a term.
    pub(super) fn reset(&mut self) {
        (self.change, self.notice, self.is_spare_due) = (None, 0, false);
        self.writer.cancel();
    }

    /// The settings that are proposed and not yet confirmed.
    fn proposed(&self) -> Option<Settings> {
        let is_open = |change: &Change| !matches!(change.stage, Stage::Publishing(_));
        self.change.filter(is_open).map(|change| change.proposed)
    }

    fn set_stage(&mut self, stage: Stage) {
        if let Some(change) = &mut self.change {
            change.stage = stage;
        }
    }

    /// Begins a change to the `wanted` settings, whose sequence number is that of the settings that
    /// they replace.
    pub(super) fn on_configure(
        &mut self,
        now: Instant,
        asked: Asked,
        wanted: &Settings,
        volume: &Super,
        voter: &mut Voter<'_>,
        clients: &mut Clients<'_>,
    ) {
        let current = *volume.settings();
        let is_done = wanted.has_same_values(&current);
        let verdict = match self.change {
            Some(_) => Err(ErrorCode::Busy),
            None if is_done => Ok(()),
            None if wanted.sequence != current.sequence => Err(ErrorCode::Stale),
            None => rules::validate_change(&current, wanted),
        };
        if let Err(error) = verdict {
            return clients.answer(asked, Err(error));
        }
        let stage = match is_done {
            true => Stage::Publishing(voter.write_again()),
            false => Stage::Asking,
        };
        let proposed = Settings { sequence: current.sequence + 1, ..*wanted };
        self.change = Some(Change {
            asked,
            proposed,
            stage,
            began: now,
            concerns_mounts: voters::changed_slot(volume, &proposed).is_none(),
            scan_at: now,
            first_seqs: None,
        });
        self.notice += u64::from(!is_done);
        self.is_spare_due |= is_done && volume.has_grown();
        // The write of the quorum block measures the device.
        voter.write_again();
        mutant!(SpareBeforeCommit if proposed.blocks > current.blocks => {
            self.writer.begin(Job::Spare(spare_blkno(proposed.blocks)));
        });
    }

    /// Advances the change in progress, and sends the notices that are due.
    pub(super) fn step(
        &mut self,
        now: Instant,
        volume: &Super,
        voter: &mut Voter<'_>,
        clients: &mut Clients<'_>,
        table: &mut Table<'_>,
    ) -> Next {
        let before = self.change.map(|change| change.stage);
        if self.is_spare_due && self.writer.is_idle() {
            self.is_spare_due = false;
            self.writer.begin(Job::Spare(spare_blkno(volume.blocks())));
        }
        let is_idle = self.writer.is_idle();
        let mut next = Next::Idle;
        match before {
            Some(Stage::Asking) => next = self.step_asking(now, volume, voter, clients, table),
            Some(Stage::Publishing(writes)) if voter.has_written(writes) && is_idle => {
                next = self.step_published(now, clients);
            }
            Some(Stage::Probing | Stage::Committing | Stage::Publishing(_)) | None => {}
        }
        self.send_notices(volume, clients);
        let after = self.change.map(|change| change.stage);
        next | Next::again_if(after != before)
    }

    fn step_asking(
        &mut self,
        now: Instant,
        volume: &Super,
        voter: &mut Voter<'_>,
        clients: &mut Clients<'_>,
        table: &mut Table<'_>,
    ) -> Next {
        let Some(change) = &mut self.change else { return Next::Idle };
        if change.first_seqs.is_none() && voter.has_scanned_since(change.began) {
            let seq = |slot| voter.view(slot).record().map_or(0, |record| record.seq);
            change.first_seqs = Some(Slot::ALL.map(seq));
        }
        if change.scan_at <= now {
            change.scan_at = now.plus(SCAN_INTERVAL);
            voter.scan_soon();
        }
        let change = *change;
        let (mut obstacles, mut is_final) = (Obstacles::new(), true);
        for obstacle in self.obstacles(&change.proposed, volume, voter, &clients.members) {
            is_final &= self.is_final(&change, &obstacle, voter);
            // The first few are enough for the operator.
            let _ = obstacles.push(ObstacleRecord::new(&obstacle));
        }
        if obstacles.is_empty() {
            self.on_accepted_by_all(&change.proposed, volume, table);
        } else if is_final || change.began.plus(TIMEOUT) <= now {
            self.end_change(Ok(&obstacles), clients);
        }
        Next::At(change.scan_at)
    }

    /// Answers a published change, once the mounts know of it.
    fn step_published(&mut self, now: Instant, clients: &mut Clients<'_>) -> Next {
        let Some(change) = self.change else { return Next::Idle };
        let deadline = change.began.plus(TIMEOUT);
        let waits = change.concerns_mounts && self.has_unanswered_notice(&clients.members);
        mutant!(AnsweredBeforeMountsKnow => let waits = false);
        if waits && now < deadline {
            return Next::At(deadline);
        }
        self.end_change(Ok(&[]), clients);
        Next::Idle
    }

    /// The nodes that cannot follow the proposal, or have not yet shown that they can.
    fn obstacles<'a>(
        &'a self,
        proposed: &'a Settings,
        volume: &'a Super,
        voter: &'a Voter<'_>,
        members: &'a Members<'_>,
    ) -> impl Iterator<Item = Obstacle> + 'a {
        let members = members.all().iter();
        let mounts = members.filter_map(|member| self.mount_obstacle(member, proposed, volume));
        let voters = Slot::ALL
            .into_iter()
            .filter_map(|slot| self.voter_obstacle(slot, proposed, volume, voter));
        mounts.chain(voters)
    }

    /// Whether an obstacle reflects the state of its node after the change began. A voter's second
    /// write after the first scan does.
    fn is_final(&self, change: &Change, obstacle: &Obstacle, voter: &Voter<'_>) -> bool {
        match obstacle.node {
            _ if obstacle.reason == Reason::NO_ANSWER => false,
            NodeId::Client(_) => true,
            NodeId::Voter(slot) => change.first_seqs.is_some_and(|first| {
                let fresh = first[slot.index()] + 2;
                voter.view(slot).record().is_none_or(|record| record.seq >= fresh)
                    || (slot != self.slot && voter.running(slot).is_none())
            }),
        }
    }

    fn on_accepted_by_all(&mut self, proposed: &Settings, volume: &Super, table: &mut Table<'_>) {
        if !self.writer.is_idle() {
            return;
        }
        if proposed.blocks > volume.blocks() {
            self.writer.begin(Job::Probe(spare_blkno(proposed.blocks)));
            self.set_stage(Stage::Probing);
        } else {
            self.begin_configure(table);
        }
    }

    /// Queues the request that commits the change. If the table is full, a later step retries.
    fn begin_configure(&mut self, table: &mut Table<'_>) {
        let begun = table.begin(Work::Configure, ClientId(0));
        let stage = if begun.is_ok() { Stage::Committing } else { Stage::Asking };
        self.set_stage(stage);
    }

    /// Returns the next request for the spare super block.
    pub(super) fn poll_request(&mut self, volume: &Super) -> Option<BlockOp<'m>> {
        self.writer.poll_request(volume)
    }

    /// Handles the completion of that request. After an error the term must end.
    pub(super) fn handle_completion(
        &mut self,
        done: Completion<'m>,
        clients: &mut Clients<'_>,
        table: &mut Table<'_>,
        log: &mut Log<'_>,
    ) -> Result<(), Error> {
        let Some((job, failed_at)) = self.writer.handle_completion(done)? else { return Ok(()) };
        let stage = self.change.map(|change| change.stage);
        match (job, failed_at) {
            (Job::Spare(_), None) => {}
            (Job::Spare(_), Some(blkno)) => {
                log.push(ServerEvent::SpareNotWritten(blkno));
                if let Some(Stage::Publishing(_)) = stage {
                    self.end_change(Err(ErrorCode::Io), clients);
                }
            }
            (Job::Probe(_), None) => self.begin_configure(table),
            (Job::Probe(_), Some(blkno)) => {
                let node = NodeId::Voter(self.slot);
                let obstacle = Obstacle { node, reason: Reason::IO, detail: blkno.0 };
                self.end_change(Ok(&[ObstacleRecord::new(&obstacle)]), clients);
            }
        }
        Ok(())
    }

    /// The settings to commit, if all nodes still accept them.
    pub(super) fn accepted_proposal(
        &self,
        volume: &Super,
        voter: &Voter<'_>,
        members: &Members<'_>,
    ) -> Option<Settings> {
        let proposed = self.proposed()?;
        let generation = volume.generation();
        let is_accepted = self.obstacles(&proposed, volume, voter, members).next().is_none();
        is_accepted.then_some(Settings { generation, ..proposed })
    }

    /// Called when the request that commits the change has ended. [`ErrorCode::Busy`] means that a
    /// node has joined which has yet to accept it.
    pub(super) fn on_configured(
        &mut self,
        result: Result<(), ErrorCode>,
        voter: &mut Voter<'_>,
        clients: &mut Clients<'_>,
    ) {
        match result {
            Ok(()) => self.set_stage(Stage::Publishing(voter.write_again())),
            Err(ErrorCode::Busy) => self.set_stage(Stage::Asking),
            Err(error) => self.end_change(Err(error), clients),
        }
    }

    fn end_change(
        &mut self,
        result: Result<&[ObstacleRecord], ErrorCode>,
        clients: &mut Clients<'_>,
    ) {
        self.notice += u64::from(self.proposed().is_some());
        if let Some(change) = self.change.take() {
            let list = |records| ObstacleList::new(records).expect("the server built this list");
            clients.answer(change.asked, result.map(list).map(ServerAnswer::Configure));
        }
    }

    /// Adopts the settings of the commit that was just confirmed.
    pub(super) fn on_confirmed(
        &mut self,
        is_first: bool,
        store: &Store<'_>,
        volume: &mut Super,
        voter: &mut Voter<'_>,
        log: &mut Log<'_>,
    ) {
        let stored = store.root().and_then(|root| root.settings());
        let old = *volume.settings();
        if !is_first && stored.is_none_or(|stored| stored.sequence == old.sequence) {
            return;
        }
        *volume = volume.with_settings(stored.as_ref());
        let new = *volume.settings();
        voter.learn_settings(&new);
        // A mount may have read other settings from a root that was never confirmed.
        let may_differ = true;
        mutant!(UnconfirmedKept => let may_differ = stored.is_some());
        self.notice += u64::from(may_differ);
        let is_resized = is_first || new.blocks != old.blocks;
        self.is_spare_due |= is_resized && volume.has_grown();
        if !is_first {
            log.push(ServerEvent::Configured(new));
        }
    }
}
