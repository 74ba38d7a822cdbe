//! The part of the device check that follows a bad super block: it tells corruption from reuse of
//! the device and, on a redundant volume, rewrites the bad copy from the good one.
//!
//! ```text
//! primary bad, or spare due --> Spare --one copy bad--> Evidence --intact, heal due--> Write
//! ```
//!
//! The *evidence* is what a reformatted or wiped device would have lost: a head without a foreign
//! label, the voter's quorum block, another slot's, and the newest confirmed root.
//!
//! # Invariants
//!
//! * A primary that is not this volume's ends the voter, unless the volume is redundant, the spare
//!   is current and the evidence is intact. A foreign super block in its place always does.
//! * A copy is rewritten only from a valid copy of the voter's own generation, and never over a
//!   later one. So all voters write the same bytes, and a late, repeated or torn write is harmless.
//! * The write is part of a device check, so it has completed before the voter writes `Stopped`.
//!   `tune` and `repair` need that record or a fence, so it cannot undo their changes.
//! * The write is submitted within a lease of reading the evidence, as a quorum block's is of its
//!   device check. The flush of the next quorum block covers it.
//! * A copy is reported and rewritten only if it is still bad after [`CONFIRM_LEASES`]. That keeps
//!   transient errors out of the log, and a voter out of the way of `mkfs -ff`.

use crate::error::Corruption;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::{self, ExpectedHeader, Magic, Volume, header};
use crate::format::head::{HEAD_BLKNOS, Head, remnant};
use crate::format::layout::SUPER_BLKNO;
use crate::format::super_block::is_super_of;
use crate::mutant;
use core::time::Duration;
use heapless::Deque;
use outrider_hal::{Block, BlockNo, BlockResult, Instant};

/// Leases between the first sight of a bad copy and its confirmation.
const CONFIRM_LEASES: u32 = 2;
/// Leases between attempts to rewrite a copy.
const RETRY_LEASES: u32 = 30;
/// A leader reads the spare in one of this many checks.
const CHECKS_PER_SPARE: u32 = 64;
/// Offset and magic number of the formats whose super block has the same address: btrfs, GFS2 and
/// ReiserFS.
const FOREIGN: [(usize, &[u8]); 3] =
    [(0x40, b"_BHRfS_M"), (0, &[0x01, 0x16, 0x19, 0x70]), (0x34, b"ReIsEr")];

/// A change in the state of the super block or its spare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuperEvent {
    /// The copy is bad.
    Bad(BadBlock),
    /// This voter has rewritten the copy, and read it back.
    Healed(BadBlock),
    /// The copy is valid again, and this voter did not rewrite it.
    Cleared(BadBlock),
}

/// The volume's parameters.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expected {
    pub(super) volume: Volume,
    pub(super) generation: u64,
    pub(super) spare: BlockNo,
    pub(super) lease: Duration,
}

/// What a check needs to know about its voter.
#[derive(Debug, Clone, Copy)]
pub(super) struct Context {
    pub(super) is_leader: bool,
    /// The quorum blocks and the root that serve as evidence. The own block is the first.
    pub(super) fixed: [BlockNo; 3],
}

/// The next step of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Read the spare.
    Spare,
    /// Read the block of evidence with this index.
    Evidence(usize),
    /// Write the good copy to this address.
    Write(BlockNo),
    /// The check has ended.
    Done { is_gone: bool },
}

/// What a read of a copy shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    Current,
    /// A later generation.
    Newer,
    /// The super block of another volume or file system.
    Foreign,
    Bad(Cause),
}

/// A copy that was found bad.
#[derive(Debug, Clone, Copy)]
struct Suspect {
    bad: BadBlock,
    is_confirmed: bool,
    was_written: bool,
    /// The time of its confirmation, or of the next attempt to rewrite it.
    due: Instant,
}

/// The state of both copies, and of the current check.
pub(super) struct SuperCopies {
    suspect: Option<Suspect>,
    events: Deque<SuperEvent, 2>,
    checks_since_spare: u32,
    is_spare_due: bool,
    primary: Version,
    /// The primary is not this volume's, so the volume is gone unless the evidence is intact.
    needs_evidence: bool,
    /// The copy to rewrite if the evidence is intact.
    target: Option<BlockNo>,
    /// The time before the first read of the evidence.
    evidence_at: Instant,
}

impl Expected {
    /// The parameters of a super block's checksum.
    fn unseeded(&self) -> Volume {
        Volume { crc_seed: 0, ..self.volume }
    }

    fn version(&self, blkno: BlockNo, block: &Block, result: BlockResult) -> Version {
        if result.is_err() {
            return Version::Bad(Cause::Unreadable);
        }
        let expected = ExpectedHeader { magic: Magic::Super, blkno, seq: None };
        let generation = header(block).seq.get();
        let is_foreign = || FOREIGN.iter().any(|(at, magic)| block.0[*at..].starts_with(magic));
        match block::open(block, &self.unseeded(), &expected) {
            Ok(()) if generation == self.generation => Version::Current,
            Ok(()) if generation > self.generation => {
                mutant!(NewerSuperRewritten => {
                    return Version::Bad(Cause::Corrupt(Corruption::Stale));
                });
                Version::Newer
            }
            Ok(()) => Version::Bad(Cause::Corrupt(Corruption::Stale)),
            Err(Corruption::Volume) => Version::Foreign,
            Err(_) if !is_super_of(block, self.volume.fsid) && is_foreign() => Version::Foreign,
            Err(what) => Version::Bad(Cause::Corrupt(what)),
        }
    }

    /// Turns the good copy into the one at `blkno`.
    pub(super) fn reseal(&self, block: &mut Block, blkno: BlockNo) {
        block::seal(block, &self.unseeded(), Magic::Super, blkno, self.generation);
    }
}

impl Context {
    /// The address of the block of evidence with this index; `None` after the last.
    pub(super) fn evidence(&self, nth: usize) -> Option<BlockNo> {
        HEAD_BLKNOS.into_iter().chain(self.fixed).nth(nth)
    }
}

impl SuperCopies {
    pub(super) const fn new() -> SuperCopies {
        SuperCopies {
            suspect: None,
            events: Deque::new(),
            checks_since_spare: 0,
            is_spare_due: false,
            primary: Version::Current,
            needs_evidence: false,
            target: None,
            evidence_at: Instant(0),
        }
    }

    /// The copy that is confirmed to be bad, if any.
    pub(super) fn bad(&self) -> Option<BadBlock> {
        self.suspect.filter(|suspect| suspect.is_confirmed).map(|suspect| suspect.bad)
    }

    pub(super) fn poll_event(&mut self) -> Option<SuperEvent> {
        self.events.pop_front()
    }

    /// Makes the next check read the spare.
    pub(super) fn request_spare(&mut self) {
        self.is_spare_due = true;
    }

    /// Whether the evidence is recent enough for a write.
    pub(super) fn is_evidence_fresh(&self, now: Instant, expected: &Expected) -> bool {
        now.since(self.evidence_at) < expected.lease
    }

    /// Begins with the read of the primary.
    pub(super) fn on_primary(
        &mut self,
        now: Instant,
        expected: &Expected,
        context: &Context,
        (block, result): (&Block, BlockResult),
    ) -> Step {
        let is_redundant = expected.volume.is_redundant;
        self.primary = expected.version(SUPER_BLKNO, block, result);
        self.needs_evidence = result.is_ok() && !is_super_of(block, expected.volume.fsid);
        self.target = None;
        self.checks_since_spare += u32::from(is_redundant && context.is_leader);
        match self.primary {
            Version::Foreign => Step::Done { is_gone: true },
            Version::Newer => Step::Done { is_gone: false },
            Version::Bad(_) if is_redundant => Step::Spare,
            Version::Bad(cause) => {
                self.observe(now, expected, SUPER_BLKNO, cause, false);
                Step::Done { is_gone: self.needs_evidence }
            }
            Version::Current => {
                self.resolve(SUPER_BLKNO);
                let is_due = self.is_spare_due
                    || self.checks_since_spare >= CHECKS_PER_SPARE
                    || self.suspect.is_some_and(|suspect| suspect.due <= now);
                if is_due { Step::Spare } else { Step::Done { is_gone: false } }
            }
        }
    }

    pub(super) fn on_spare(
        &mut self,
        now: Instant,
        expected: &Expected,
        (block, result): (&Block, BlockResult),
    ) -> Step {
        (self.is_spare_due, self.checks_since_spare, self.evidence_at) = (false, 0, now);
        let spare = expected.version(expected.spare, block, result);
        let (blkno, cause, can_heal) = match (self.primary, spare) {
            (Version::Bad(cause), _) => (SUPER_BLKNO, cause, spare == Version::Current),
            (_, Version::Bad(cause)) => (expected.spare, cause, expected.volume.is_redundant),
            (_, Version::Current | Version::Newer | Version::Foreign) => {
                self.resolve(expected.spare);
                return Step::Done { is_gone: false };
            }
        };
        let is_due = self.observe(now, expected, blkno, cause, can_heal);
        self.target = (is_due && can_heal).then_some(blkno);
        match can_heal && (is_due || self.needs_evidence) {
            true => Step::Evidence(0),
            false => Step::Done { is_gone: self.needs_evidence },
        }
    }

    pub(super) fn on_evidence(
        &self,
        nth: usize,
        expected: &Expected,
        context: &Context,
        head: &mut Head,
        (blkno, block, result): (BlockNo, &Block, BlockResult),
    ) -> Step {
        let is_head = nth < HEAD_BLKNOS.len();
        if result.is_ok() && is_head && head.shows_reuse(blkno, block) {
            return Step::Done { is_gone: true };
        }
        // Only the header counts: another node may be writing the block.
        let is_ours =
            remnant(blkno, block).is_some() && header(block).fsid.get() == expected.volume.fsid;
        let is_intact = result.is_ok() && (is_head || is_ours);
        mutant!(SpareTrustedAlone => let is_intact = true);
        if !is_intact {
            return Step::Done { is_gone: self.needs_evidence };
        }
        match context.evidence(nth + 1) {
            Some(_) => Step::Evidence(nth + 1),
            None => self.target.map_or(Step::Done { is_gone: false }, Step::Write),
        }
    }

    /// Records the result of the write. The next check reads the copy back; if it is still bad, it
    /// stays reported.
    pub(super) fn on_written(&mut self, result: BlockResult) -> Step {
        if let Some(suspect) = &mut self.suspect {
            suspect.was_written |= result.is_ok();
        }
        self.is_spare_due = true;
        Step::Done { is_gone: false }
    }

    /// Records that a copy is bad. Returns whether an attempt to rewrite it is due.
    fn observe(
        &mut self,
        now: Instant,
        expected: &Expected,
        blkno: BlockNo,
        cause: Cause,
        is_recovered: bool,
    ) -> bool {
        let seq = expected.generation;
        let bad = BadBlock { blkno, kind: Magic::Super, seq, cause, is_recovered };
        let Some(suspect) = self.suspect.as_mut().filter(|it| it.bad.blkno == blkno) else {
            let due = now.plus(expected.lease * CONFIRM_LEASES);
            self.suspect = Some(Suspect { bad, is_confirmed: false, was_written: false, due });
            return false;
        };
        if now < suspect.due {
            return false;
        }
        let is_news = !suspect.is_confirmed || suspect.bad.is_recovered != is_recovered;
        let due = now.plus(expected.lease * RETRY_LEASES);
        *suspect = Suspect { bad, is_confirmed: true, due, ..*suspect };
        if is_news {
            self.notify(SuperEvent::Bad(bad));
        }
        true
    }

    /// Records that the copy at `blkno` is not bad.
    fn resolve(&mut self, blkno: BlockNo) {
        match self.suspect.take_if(|suspect| suspect.bad.blkno == blkno) {
            Some(Suspect { bad, was_written: true, .. }) => self.notify(SuperEvent::Healed(bad)),
            Some(Suspect { bad, is_confirmed: true, .. }) => self.notify(SuperEvent::Cleared(bad)),
            Some(_) | None => {}
        }
    }

    /// Queues an event. A check has at most two; if the owner takes none, the oldest gives way.
    fn notify(&mut self, event: SuperEvent) {
        if self.events.is_full() {
            self.events.pop_front();
        }
        self.events.push_back(event).expect("there is room");
    }
}
