//! Detection of a voter whose memory is older than the device, because its virtual machine was
//! reverted to a memory snapshot.
//!
//! # Invariants
//!
//! * A voter that reads a record of its own incarnation which it has not issued is refused, and
//!   writes no more. Every write of the own block follows such a read, so it hides no evidence.
//! * After [`Voter::on_restored`] the voter has no term and no claim, and its next write follows a
//!   device check that has begun since. An unchanged own block does not prove that the term has
//!   made no further commit, so the term ends in any case.

use super::write::Writing;
use super::{Loss, Phase, Refusal, Voter};
use crate::format::quorum::{SEQ_MAX, SlotRecord, parse};
use crate::mutant;
use core::time::Duration;
use outrider_hal::Instant;

/// The wait before a claim. A platform can report one restore several times, and each report would
/// end a new term. QEMU leaves up to 350 ms between two, and more on a busy host.
const CLAIM_DELAY: Duration = Duration::from_secs(1);

/// Whether the voter's memory has been compared with the device since it was restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Memory {
    Current,
    /// A device check in progress may have read its blocks before the snapshot.
    Restored,
    /// A device check has begun since.
    Checking,
}

impl Voter<'_> {
    /// Reports that the machine's memory was loaded from a saved state, by a migration or a revert.
    pub fn on_restored(&mut self, now: Instant) {
        (self.memory, self.device_checked_at) = (Memory::Restored, None);
        mutant!(RestoredLeaderContinues => return);
        match self.phase {
            Phase::Leading(_) => self.depose(now, Loss::Restored),
            Phase::Claiming { .. } | Phase::Verifying { .. } | Phase::Taking { .. } => {
                self.withdraw(now);
            }
            Phase::Watching { since: Some(_) } | Phase::Joining { .. } => {
                self.scan.restart_observation(self.config.slot, now);
                self.phase = Phase::Watching { since: Some(now) };
            }
            // A claim that was scheduled after an earlier report would come too soon.
            Phase::Following { .. } => self.phase = Phase::Following { claim_at: None },
            Phase::Watching { since: None }
            | Phase::Draining { .. }
            | Phase::Resigning { .. }
            | Phase::Stopping { .. }
            | Phase::Ended(_) => {}
        }
        // No claim has failed, so there is no backoff.
        (self.claims_failed, self.claim_from) = (0, now.plus(CLAIM_DELAY));
    }

    /// Returns false from [`on_restored`](Self::on_restored) until a later device check has passed.
    /// The platform fails all writes meanwhile: they were made before the snapshot.
    #[must_use]
    pub fn is_memory_current(&self) -> bool {
        self.memory == Memory::Current
    }

    /// Returns true if a write in flight was made before the snapshot.
    pub(super) fn is_just_restored(&self) -> bool {
        self.memory == Memory::Restored
    }

    pub(super) fn begin_device_check(&mut self, now: Instant) {
        if self.is_just_restored() {
            self.memory = Memory::Checking;
        }
        self.writing = Writing::DeviceCheck(now);
        self.known.wants_size = self.settings().is_some();
        self.device_check.begin(self.check_context());
    }

    /// Permits the next write, unless the check may be older than the snapshot.
    pub(super) fn pass_device_check(&mut self, began: Instant) {
        mutant!(CheckOutlastsRestore => self.memory = Memory::Checking);
        if self.is_just_restored() {
            return;
        }
        self.device_checked_at = Some(began);
        // Otherwise the platform fails the write, and another check follows after the backoff.
        if self.device_check.has_read_any() {
            self.memory = Memory::Current;
        }
    }

    /// Returns the reason not to write the own block, if the last device check shows one.
    pub(super) fn own_block_refusal(&self) -> Option<Refusal> {
        mutant!(OwnBlockOverwrittenUnread => return None);
        let (block, config) = (self.device_check.own_block()?, &self.config);
        let record = parse(block, &config.volume, config.base, config.slot).ok()??;
        let is_replaced = self.durable > 0 && !self.wrote(&record);
        self.is_unissued(&record)
            .then_some(Refusal::Reverted)
            .or(is_replaced.then_some(Refusal::SlotInUse))
    }

    /// Returns true for a record of this incarnation that is later than its last. A voter that has
    /// yet to join knows nothing that could be outdated, and takes it for a predecessor's.
    pub(super) fn is_unissued(&self, record: &SlotRecord) -> bool {
        // Sequence numbers wrap. Until a write is durable, they can also go back.
        let is_later = (1..SEQ_MAX / 2).contains(&(record.seq.wrapping_sub(self.seq) % SEQ_MAX));
        self.wrote(record) && self.durable > 0 && is_later
    }
}
