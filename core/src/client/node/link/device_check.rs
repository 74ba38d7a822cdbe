//! Device check: periodic verification that the device still holds the leader's volume. Otherwise
//! the client's in-place writes would destroy whatever has replaced it.
//!
//! ```text
//! Idle --due--> leader's quorum block --foreign--> super block --foreign--> volume replaced
//!  ^                    | ours: has it                  | ours                    ^
//!  |                    v been written?                 |                         |
//!  +------------ each block of the head <---------------+                         |
//!                       +--foreign--> read it again --foreign---------------------+
//! ```
//!
//! For a [verification](super::verification) it first reads the entries of the client's journal.
//!
//! # Invariants
//!
//! * The lease ends at most one lease period after the leader was last seen to write to the
//!   client's device: see [`proven_at`](DeviceCheck::proven_at). So a replacement, even a copy of
//!   the volume, is written to for no longer than that.
//! * A failed read does not suspend the mount: a device that cannot be read cannot be written
//!   either. But failures that last are [reported](DeviceFailures), while a leader serves.
//! * The mount fails only after two reads show that the device holds something else.
//! * A read-only mount does not check the [head](crate::format::head): it may be salvaging what is
//!   left.
//! * A serverless mount that has seen neither block intact was started from the spare super block,
//!   and checks that instead.

use super::Link;
use crate::arena::{Arena, ArenaFull};
use crate::client::journal::Journal;
use crate::client::node::conditions::Conditions;
use crate::client::node::engine::Engine;
use crate::client::node::refusal::Refusal;
use crate::format::block::{Volume, header};
use crate::format::head::{HEAD_BLKNOS, Head};
use crate::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use crate::format::quorum::{Incarnation, Slot, parse};
use crate::format::super_block::is_super_of;
use crate::mutant;
use crate::quorum::{DeviceFailures, Leader};
use core::ops::Range;
use core::time::Duration;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Instant, Tag};

/// Checks per lease period.
const PER_LEASE: u32 = 4;
/// Failed reads that one pass over the journal repeats, within half a period. A path may be stale
/// after a revert, but a bad block must not suspend the mount for ever.
const ENTRY_RETRIES: u32 = 4;

/// State of the device check.
pub(crate) struct DeviceCheck<'m> {
    volume: Volume,
    tag: u64,
    period: Duration,
    /// The super block that confirms a foreign quorum block: the primary, or the spare.
    identity: BlockNo,
    /// The spare super block, while a serverless mount may still turn to it.
    spare: Option<BlockNo>,
    /// Quorum slot of the leader that last admitted the client; `None` before the first.
    slot: Option<Slot>,
    /// The leader's incarnation, and the sequence number last seen in its block.
    leader: Incarnation,
    seq: u64,
    /// Start of the last check that saw that sequence number.
    seen_at: Instant,
    proven_at: Instant,
    /// The start time of the next check.
    due: Instant,
    next: NextRead,
    head: Head,
    /// The entry blocks of the journal that have yet to be read, and whether one is in flight.
    entries: Range<u64>,
    is_reading_entry: bool,
    /// The time of the next such read, and the repetitions that are left.
    entry_due: Instant,
    entry_retries: u32,
    /// The session was up at the last step.
    was_served: bool,
    /// The read buffer; `None` while a read is in flight.
    block: Option<&'m mut Block>,
    /// The start time of the current check.
    began: Instant,
    failures: DeviceFailures,
}

/// The next block to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextRead {
    Quorum,
    /// The quorum block is foreign; the super block must confirm that.
    Super,
    /// This block of the head. `is_second_read` is set if its first read was foreign.
    Head {
        nth: usize,
        is_second_read: bool,
    },
}

/// The result of one read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// Nothing new.
    Nothing,
    /// The leader writes to this device, or the client knows what its journal has.
    Current,
    /// The journal has an entry that the client does not know.
    Reverted,
    /// The device holds something else.
    Replaced,
}

impl<'m> DeviceCheck<'m> {
    /// Number of block request tags.
    pub(crate) const TAGS: u64 = 1;

    pub(super) fn carve(
        arena: &mut Arena<'m>,
        volume: Volume,
        lease: Duration,
        tag: u64,
    ) -> Result<DeviceCheck<'m>, ArenaFull> {
        Ok(DeviceCheck {
            volume,
            tag,
            period: lease / PER_LEASE,
            identity: SUPER_BLKNO,
            spare: None,
            slot: None,
            leader: Incarnation::default(),
            seq: 0,
            seen_at: Instant(0),
            proven_at: Instant(0),
            due: Instant(0),
            next: NextRead::Quorum,
            head: Head::default(),
            entries: 0..0,
            is_reading_entry: false,
            entry_due: Instant(0),
            entry_retries: 0,
            was_served: false,
            block: arena.slice(1, |_| Block::ZERO)?.first_mut(),
            began: Instant(0),
            failures: DeviceFailures::default(),
        })
    }

    /// Starts to check only the volume's identity, without a leader.
    pub(super) fn begin(&mut self, now: Instant, spare: BlockNo) {
        self.spare = Some(spare);
        (self.slot, self.due) = (Some(Slot::ALL[0]), now);
    }

    /// Handles admission by a leader that was seen to write, and was greeted at `greeted_at`.
    pub(super) fn on_admitted(&mut self, leader: Option<Leader>, greeted_at: Instant) {
        self.proven_at = self.proven_at.max(greeted_at);
        self.due = greeted_at.plus(self.period);
        if let Some(leader) = leader {
            self.slot = Slot::new(leader.term.slot());
            (self.leader, self.seq) = (leader.incarnation, leader.seq);
            self.seen_at = greeted_at;
        }
    }

    /// The latest time after which the leader is known to have written to the device.
    pub(super) fn proven_at(&self) -> Instant {
        self.proven_at
    }

    /// Starts to compare the journal's entries with the client's memory.
    pub(super) fn read_journal(&mut self, now: Instant, journal: &Journal<'_>) {
        self.entries = journal.entry_blocks();
        (self.entry_due, self.entry_retries) = (now, ENTRY_RETRIES);
    }

    /// Whether that is in progress.
    pub(super) fn is_reading_journal(&self) -> bool {
        self.is_reading_entry || !self.entries.is_empty()
    }

    /// The time of the next read.
    fn next_time(&self) -> Option<Instant> {
        let due = if self.entries.is_empty() { self.due } else { self.entry_due };
        (self.slot.is_some() && self.block.is_some()).then_some(due)
    }

    fn poll_request(&mut self, now: Instant) -> Option<BlockRequest<'m>> {
        let blkno = match self.next {
            _ if let Some(entry) = self.entries.next() => {
                self.is_reading_entry = true;
                BlockNo(entry)
            }
            NextRead::Quorum => {
                self.began = now;
                self.slot?.blkno(QUORUM_BLKNO)
            }
            NextRead::Super => self.identity,
            NextRead::Head { nth, .. } => HEAD_BLKNOS[nth],
        };
        let block = self.block.take()?;
        Some(BlockRequest { tag: Tag(self.tag), op: BlockOp::Read(blkno, block) })
    }

    /// Notes whether the read in flight has failed through a fault of this host. Only the leader's
    /// quorum block counts, because no leader lasts if that is a bad sector.
    fn count_read(&mut self, now: Instant, has_failed: bool) {
        if self.is_reading_entry || self.next != NextRead::Quorum {
            return;
        }
        if has_failed {
            self.failures.on_failure(now, self.period * PER_LEASE);
        } else {
            self.failures.end();
        }
    }

    fn handle_completion(
        &mut self,
        done: Completion<'m>,
        writes: bool,
        journal: &Journal<'_>,
    ) -> Finding {
        let BlockOp::Read(blkno, block) = done.op else {
            unreachable!("the device check only reads")
        };
        if core::mem::take(&mut self.is_reading_entry) {
            if done.result.is_err() && self.entry_retries > 0 {
                self.entry_retries -= 1;
                self.entries.start = self.entries.start.min(blkno.0);
                self.entry_due = self.entry_due.plus(self.period / (2 * ENTRY_RETRIES));
            }
            let is_behind = done.result.is_ok() && journal.is_behind(block, &self.volume, blkno);
            self.block = Some(block);
            return if is_behind { Finding::Reverted } else { Finding::Current };
        }
        let head = |nth| match writes && nth < HEAD_BLKNOS.len() {
            true => NextRead::Head { nth, is_second_read: false },
            false => NextRead::Quorum,
        };
        let fsid = self.volume.fsid;
        if done.result.is_ok() && header(block).fsid.get() == fsid {
            self.spare = None;
        }
        let (shown, next) = match (self.next, done.result) {
            (NextRead::Quorum | NextRead::Super, Err(_)) => {
                self.proven_at = self.proven_at.max(self.began);
                (Finding::Current, NextRead::Quorum)
            }
            (NextRead::Quorum, Ok(())) if header(block).fsid.get() != fsid => {
                (Finding::Nothing, NextRead::Super)
            }
            (NextRead::Quorum, Ok(())) => (self.check_quorum_block(block), head(0)),
            (NextRead::Super, Ok(())) if is_super_of(block, fsid) => (Finding::Nothing, head(0)),
            (NextRead::Super, Ok(())) if let Some(spare) = self.spare.take() => {
                self.identity = spare;
                (Finding::Nothing, NextRead::Super)
            }
            (NextRead::Super, Ok(())) => (Finding::Replaced, NextRead::Quorum),
            (NextRead::Head { nth, is_second_read }, Ok(()))
                if self.head.shows_reuse(blkno, block) =>
            {
                match is_second_read {
                    true => (Finding::Replaced, NextRead::Quorum),
                    false => (Finding::Nothing, NextRead::Head { nth, is_second_read: true }),
                }
            }
            (NextRead::Head { nth, .. }, _) => (Finding::Nothing, head(nth + 1)),
        };
        self.next = next;
        self.due = if next == NextRead::Quorum { self.began.plus(self.period) } else { self.began };
        self.block = Some(block);
        shown
    }

    /// Examines the quorum block of the leader's slot.
    fn check_quorum_block(&mut self, block: &Block) -> Finding {
        let slot = self.slot.expect("a leader is known");
        let seq = match parse(block, &self.volume, QUORUM_BLKNO, slot) {
            Ok(Some(slot_record)) if slot_record.incarnation == self.leader => slot_record.seq,
            // The leader did not write this block.
            Ok(_) | Err(_) => return Finding::Nothing,
        };
        let is_written = seq != self.seq;
        if is_written {
            self.proven_at = self.proven_at.max(self.seen_at);
        }
        (self.seq, self.seen_at) = (seq, self.began);
        if is_written { Finding::Current } else { Finding::Nothing }
    }
}

impl<'m> Link<'m> {
    /// Disconnects from a leader that answers but has not been seen to write to this device for a
    /// whole lease. It is greeted again only once it is.
    pub(crate) fn check_leader_writes(
        &mut self,
        now: Instant,
        lease: Duration,
        is_operating: bool,
    ) {
        let is_served = self.is_up();
        if core::mem::replace(&mut self.device_check.was_served, is_served) && !is_served {
            // Servers check more often, and this one may have exited because its check failed.
            self.device_check.due = self.device_check.due.min(now);
        }
        let is_unseen = self.device_check.proven_at().plus(lease) <= now;
        mutant!(MountWithoutDeviceCheck => let is_unseen = false);
        if is_operating && self.is_up() && is_unseen {
            self.leader.session.disconnect();
        }
    }

    /// Handles the completion of a device check's read. Fails if the mount must.
    pub(crate) fn on_device_check(
        &mut self,
        now: Instant,
        done: Completion<'m>,
        mount: Conditions,
        engine: &mut Engine<'_>,
    ) -> Result<(), Refusal> {
        // Without a leader, the device may be down for all hosts, and the servers report that.
        let has_failed = done.result.is_err() && self.is_up();
        self.device_check.count_read(now, has_failed);

        let finding =
            self.device_check.handle_completion(done, !mount.is_read_only, &engine.journal);
        mutant!(MountWithoutDeviceCheck => let finding = Finding::Nothing);
        match finding {
            _ if mount.has_ended() => {}
            Finding::Nothing => {}
            Finding::Current => self.extend_lease(now, engine),
            Finding::Replaced => return Err(Refusal::VolumeGone),
            Finding::Reverted => return Err(Refusal::Reverted),
        }
        Ok(())
    }

    /// Whether a report of failing device checks is due.
    pub(crate) fn poll_failing_device(&mut self) -> bool {
        self.device_check.failures.poll_report()
    }

    /// The device check's next read, unless the mount has ended.
    pub(crate) fn poll_device_check(
        &mut self,
        now: Instant,
        mount: Conditions,
    ) -> Option<BlockRequest<'m>> {
        self.device_check_time(mount).filter(|at| *at <= now)?;
        self.device_check.poll_request(now)
    }

    /// The time of that read.
    pub(crate) fn device_check_time(&self, mount: Conditions) -> Option<Instant> {
        self.device_check.next_time().filter(|_| !mount.has_ended())
    }
}
