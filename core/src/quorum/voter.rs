//! The voter state machine: observe the slot, join, follow, claim, lead and resign.
//!
//! ```text
//!                  changed, or not proven free
//!     Watching -------------------------------> Ended(Refused)
//!        | unchanged for a lease, or               ^  another writer in the slot,
//!        v no other voter can be in the slot       |  or a newer configuration: from any phase
//!     Joining ---- first write durable --+         |
//!                                        v
//!        +---------------------------> Following <-------------------------------+
//!        |                               | no leader, claim delay elapsed        |
//!        |                               v                                       |
//!        +-- error ------------------- Claiming      CLAIMING: write, flush      |
//!        |   rival claim, live lease,    v                                       |
//!        +-- error, lease expired ---- Verifying     scan                        |
//!        |                               | no rival, no live lease               |
//!        +-- error, lease expired ---- Taking        ELECTED: write, flush       |
//!                                        | durable within both leases            |
//!                                        v                                       |
//!                                      Leading       renews; LISTENING           |
//!        step_down(), lease expired,     |      | resign()                       |
//!        later claim, outnumbered        v      v                       durable  |
//!                                   Draining -> Resigning -----------------------+
//!                                       resign()
//!     stop() goes from any phase through Stopping to Ended(Stopped). A refusal after which the
//!     voter still owns its slot goes through Draining (if leading) and Stopping to Ended(Refused).
//! ```
//!
//! # Invariants
//!
//! * At most one write of the own block is in flight (`writing`), so the block's contents follow
//!   the order of the phases above.
//! * The state and term to write are derived from `phase` and never stored separately.
//! * The voter may act only in `Leading` and before `lease_end`. Only a new claim leads back to
//!   `Leading`.
//! * A device check precedes each write. If the device no longer holds the volume, the voter ends
//!   without writing, even to repair its own block.
//! * Nothing is written in `Draining`. `Resigned` is written only after the owner has reported that
//!   no I/O of the term is in flight, so a reader can take it as proof of that.
//! * A refused voter that still owns its slot writes `Stopped`, as in a clean shutdown: it has no
//!   I/O in flight, and its successor should not need a fence confirmation. A refused voter that
//!   may share its slot never writes again.
//! * Every retry uses exponential backoff.

mod device_check;
mod judge;
mod members;
mod reverts;
mod settings;
mod super_copies;
mod write;

pub use super_copies::SuperEvent;

use self::write::{DEVICE_CHECK, FLUSH, WRITE, Writing};
use super::DeviceFailures;
use super::scan::{Scan, ScanBlocks, SlotView};
use super::timing::{Timing, TimingError, earlier, ms};
use crate::arena::{Arena, ArenaFull};
use crate::format::bad_block::BadBlock;
use crate::format::block::Volume;
use crate::format::quorum::{BootId, HostId, Incarnation, ROUND_MAX, Slot, State};
use crate::format::super_block::Super;
use crate::format::{CommitNo, Term};
use crate::mutant;
use core::fmt;
use device_check::DeviceCheck;
use heapless::Deque;
use outrider_hal::{
    Block, BlockNo, BlockRequest, BlockResult, Completion, Endpoint, Instant, IoError,
};

/// A set of slots, such as those configured in the super block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slots(u8);

impl Slots {
    /// The empty set.
    pub const NONE: Slots = Slots(0);

    /// Returns the voters according to a volume's settings in effect.
    #[must_use]
    pub fn of(volume: &Super) -> Slots {
        Slots(volume.settings().voters)
    }

    /// Returns the slots whose bits are set.
    #[must_use]
    pub const fn from_mask(mask: u8) -> Slots {
        Slots(mask)
    }

    /// Returns one bit for each slot in the set.
    #[must_use]
    pub const fn mask(self) -> u8 {
        self.0
    }

    /// Returns the slots in the set, in order.
    pub fn iter(self) -> impl Iterator<Item = Slot> {
        Slot::ALL.into_iter().filter(move |slot| self.contains(*slot))
    }

    /// Returns this set with `slot` added.
    #[must_use]
    pub const fn with(self, slot: Slot) -> Slots {
        Slots(self.0 | 1 << slot.number())
    }

    /// Returns this set with `slot` removed.
    #[must_use]
    pub const fn without(self, slot: Slot) -> Slots {
        Slots(self.0 & !(1 << slot.number()))
    }

    /// Returns true if `slot` is in the set.
    #[must_use]
    pub const fn contains(self, slot: Slot) -> bool {
        self.0 >> slot.number() & 1 == 1
    }

    /// Returns the number of slots in the set.
    #[must_use]
    pub const fn count(self) -> u32 {
        self.0.count_ones()
    }
}

/// The configuration of a voter.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// The volume.
    pub volume: Volume,
    /// First block of the quorum area.
    pub base: BlockNo,
    /// The spare super block.
    pub spare: BlockNo,
    /// The voter's slot.
    pub slot: Slot,
    /// All configured slots. If `slot` is not among them, the voter waits to be added.
    pub voters: Slots,
    /// Generation of this configuration.
    pub config_gen: u64,
    /// The timing parameters.
    pub timing: Timing,
    /// First of the [`Voter::TAGS`] tags that the voter's requests use.
    pub tag_base: u64,
}

/// A manual fence: an operator's confirmation that a previous user of the slot is permanently dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManualFence {
    /// No confirmation was given.
    None,
    /// This incarnation is dead.
    Incarnation(Incarnation),
    /// Every previous user of the slot is dead, even if the block cannot identify it. Corruption
    /// may also hide that the slot was elected, so the operator asserts that no leader of an
    /// earlier term is still paused on any host.
    All,
}

/// The scope of the owner's lock on the slot. The lock ensures that one voter runs in the slot at a
/// time, and that it starts only after all I/O of its predecessor has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exclusion {
    /// The lock covers one boot of one host. A misconfigured second host may use the slot too.
    Host,
    /// The lock covers every possible user of the volume.
    Volume,
}

/// The identity of a voter.
#[derive(Debug, Clone, Copy)]
pub struct Identity {
    /// A random id, new for each start.
    pub incarnation: Incarnation,
    /// The host id, stable across reboots.
    pub host: HostId,
    /// The host's boot id. A reboot ends all I/O of earlier boots.
    pub boot: BootId,
    /// The scope of the lock that keeps other voters out of the slot.
    pub exclusion: Exclusion,
    /// The operator's manual fence, if any.
    pub manual_fence: ManualFence,
    /// Seed for the jitter; different for each voter.
    pub seed: u64,
}

/// An invalid voter configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigError {
    /// The voter's slot is not configured and cannot be added, or has no address.
    NotAVoter,
    /// The timing parameters are inconsistent.
    Timing(TimingError),
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ConfigError::NotAVoter => "the slot is not configured, or has no address",
            ConfigError::Timing(_) => "the election's timeouts are inconsistent",
        })
    }
}

/// The reason why a voter cannot take part in the election. A refusal is final, but the owner may
/// start a new voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// Another voter is writing the slot's block.
    SlotInUse,
    /// The slot's last user ran on another host, did not shut down cleanly, and has not been
    /// fenced. Its late writes could overwrite this voter's.
    Unfenced {
        /// The last user.
        incarnation: Incarnation,
        /// Its host.
        host: HostId,
    },
    /// The slot's block is corrupt, so its last user is unknown, and there is no manual fence.
    Corrupt,
    /// Another voter uses this newer configuration generation.
    OutdatedConfig(u64),
    /// The round numbers are exhausted. Only a forged block can cause this.
    RoundsExhausted,
    /// A root that was durable is no longer readable. Continuing from the previous root would roll
    /// back acknowledged commits and treat allocated space as free.
    RootLost {
        /// Term and number of the newest confirmed commit.
        confirmed: (Term, CommitNo),
        /// Term and commit number of the newest readable root.
        newest: (Term, CommitNo),
    },
    /// The device no longer holds the volume.
    VolumeGone,
    /// The own block has a later record of this voter: its memory is older than the device.
    Reverted,
    /// The volume's settings have these features, which this program does not support.
    UnknownFeatures(u64),
    /// The volume [needs a conversion](crate::format::super_block::Super::needs_conversion).
    Unconverted,
    /// This mounted client runs a release that cannot work with this one.
    OldMount(crate::format::ClientId),
}

impl Refusal {
    /// Returns true if the voter is still the slot's only writer, and may write its block once
    /// more.
    fn still_owns_slot(self) -> bool {
        match self {
            Refusal::RoundsExhausted
            | Refusal::RootLost { .. }
            | Refusal::UnknownFeatures(_)
            | Refusal::Unconverted
            | Refusal::OldMount(_) => true,
            Refusal::SlotInUse
            | Refusal::Unfenced { .. }
            | Refusal::Corrupt
            | Refusal::OutdatedConfig(_)
            | Refusal::Reverted
            | Refusal::VolumeGone => false,
        }
    }
}

/// The reason why a term ended without the owner requesting it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// No renewal became durable in time.
    LeaseExpired,
    /// Another voter claims or holds this term.
    LaterClaim(Term),
    /// More mounts have reached the voter in this slot for two leases.
    Outnumbered(Slot),
    /// Scans have failed or hung for longer than the maximum backoff. This leader cannot
    /// acknowledge commits, but another voter may be able to.
    ScansFailing,
    /// The machine's memory was loaded from a saved state.
    Restored,
    /// The owner found a root of this term, which is not earlier than the leader's own.
    Outranked(Term),
    /// The voter was refused.
    Refused(Refusal),
}

/// An event that the voter reports to its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notice {
    /// The voter was elected. The owner may read the roots and act while [`Voter::may_act`] is
    /// true.
    Elected(Term),
    /// The `Listening` record of this term is durable.
    Listening(Term),
    /// A scan that started after the check was requested found no competing claim.
    ClaimsClear(CheckToken),
    /// The term has ended. The owner must not answer or submit anything more in it, and calls
    /// [`Voter::resign`] once all its I/O in flight has ended.
    Deposed(Term, Loss),
    /// The `Resigned` record of this term is durable. The voter is now a follower.
    Resigned(Term),
    /// The voter will not write again. After an error the block may still hold its previous record.
    Stopped(BlockResult),
    /// The voter was refused and does not take part.
    Refused(Refusal),
}

/// The owner's identifier for a claim check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckToken(pub u64);

/// A count of writes of the voter's block, identifying a requested write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Writes(u64);

/// The externally visible state of a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The voter is checking whether its slot is in use, and has written nothing.
    Starting,
    /// The voter takes part but does not lead. There may be no leader.
    Following,
    /// The voter is a candidate for this term.
    Candidate(Term),
    /// The voter is the leader of this term.
    Leading(Term),
    /// The voter's term has ended, but its I/O may still be in flight.
    Draining(Term),
    /// The voter is releasing its slot.
    Stopping,
    /// The voter has shut down.
    Stopped,
    /// The voter was refused and does not take part.
    Refused(Refusal),
}

/// The most recent device problem, for `status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceProblem {
    /// A write or flush of the own block failed.
    OwnWrite(IoError),
    /// No quorum block can be read, so the fault is in the device or in the path to it.
    Unreadable(IoError),
    /// A configured voter's block is unreadable or corrupt. No voter can be elected and no commit
    /// acknowledged until that voter rewrites it or is removed from the configuration.
    UnreadableSlot(Slot),
}

/// The buffers of a [`Voter`]: one block per slot for scans, the blocks for the device check, and
/// one block for writes.
pub struct VoterBlocks<'m> {
    scan: ScanBlocks<'m>,
    device_check: DeviceCheck<'m>,
    own: Option<&'m mut Block>,
}

impl<'m> VoterBlocks<'m> {
    /// Carves the buffers from `arena`. The result from a measuring arena cannot be used to create
    /// a voter.
    pub fn carve(arena: &mut Arena<'m>) -> Result<VoterBlocks<'m>, ArenaFull> {
        let scan = ScanBlocks::carve(arena)?;
        let own = arena.slice(1, |_| Block::ZERO)?.first_mut();
        Ok(VoterBlocks { scan, device_check: DeviceCheck::carve(arena)?, own })
    }
}

#[derive(Debug)]
enum Phase {
    /// Reads the own block until it has been unchanged for a lease, or shows that no other voter
    /// can be in the slot. `since` is the start of the observation if the block was not corrupt.
    Watching { since: Option<Instant> },
    /// Makes the first write durable. `watched` is the start of the last scan that found the slot
    /// free.
    Joining { watched: Instant },
    /// Follows. `claim_at` is set if no leader was seen: the voter claims then if there is still
    /// none.
    Following { claim_at: Option<Instant> },
    /// Makes the claim durable.
    Claiming { term: Term },
    /// Waits for the result of scan number `scan`. A claim is already a lease: other voters treat
    /// it as dead once it has been unchanged for that long, so it is abandoned at `lease_end`.
    Verifying { term: Term, scan: u64, lease_end: Instant },
    /// Makes the `Elected` record durable.
    Taking { term: Term, lease_end: Instant },
    /// Leads.
    Leading(LeaderState),
    /// Waits until the owner has no I/O in flight. The voter then ends if `refusal` is set.
    Draining { term: Term, refusal: Option<Refusal> },
    /// Makes the `Resigned` record durable.
    Resigning { term: Term },
    /// Makes the `Stopped` record durable, then ends. `refusal` is `None` if the owner requested
    /// the shutdown.
    Stopping { refusal: Option<Refusal> },
    /// The final phase. Holds the refusal, or `None` after a requested shutdown.
    Ended(Option<Refusal>),
}

#[derive(Debug)]
struct LeaderState {
    term: Term,
    lease_end: Instant,
    endpoint: Option<Endpoint>,
    listening: bool,
    check: Option<Check>,
    outnumbered_since: Option<Instant>,
    /// Start time of the last scan without a failed read of a configured slot.
    read_at: Instant,
}

/// A claim check requested by the owner.
#[derive(Debug, Clone, Copy)]
enum Check {
    /// Waits for scan number `scan` or a later one, which is due at `at`.
    Waiting { token: CheckToken, scan: u64, at: Instant },
    /// No competing claim was found. The owner has not been notified yet.
    Clear(CheckToken),
}

/// Capacity of the notice queue: enough for a start, a full term and its end.
const NOTICES: usize = 8;

/// The state machine of one voter.
pub struct Voter<'m> {
    config: Config,
    identity: Identity,
    phase: Phase,
    scan: Scan<'m>,
    device_check: DeviceCheck<'m>,
    own: Option<&'m mut Block>,
    writing: Writing,
    /// Start time of the device check that permits the next write.
    device_checked_at: Option<Instant>,
    /// The durable state and term of the own block; `None` after a failed write.
    durable_state: Option<(State, Term)>,
    /// Number of writes of the own block started. `durable` is the last of them that is durable.
    writes: u64,
    durable: u64,
    /// The write that a caller of `write_again` waits for.
    awaited: u64,
    /// Submission time of the last write of the own block.
    written_at: Instant,
    /// Time at which the first write became durable.
    joined_at: Instant,
    /// Earliest time for the next claim.
    claim_from: Instant,
    /// Earliest time for the next write.
    retry_at: Instant,
    /// End of the period of fast polling.
    fast_poll_until: Instant,
    /// Scans started since fast polling began.
    fast_scans: u32,
    /// Sequence number of the last write of the own block.
    seq: u64,
    /// The last term in which this slot was elected.
    held: Term,
    /// The last term known to have ended with no client recorded.
    vacated: Term,
    highest_round: u64,
    mounts: u32,
    /// The `leaving` flag to write.
    leaving: bool,
    /// The durable value of the `leaving` flag.
    leaving_durable: bool,
    /// Number of the first scan that starts after the `leaving` flag became durable.
    leaving_scan: Option<u64>,
    /// The newest commit that any voter has seen confirmed.
    confirmed: (Term, CommitNo),
    /// The value of `confirmed` when the last claim was verified: the newest commit confirmed
    /// before that claim.
    floor: (Term, CommitNo),
    known: settings::Known,
    memory: reverts::Memory,
    membership: members::Membership,
    claims_failed: u32,
    reads_failed: u32,
    writes_failed: u32,
    device_problem: Option<DeviceProblem>,
    device_failures: DeviceFailures,
    jitter: u64,
    notices: Deque<Notice, NOTICES>,
}

impl<'m> Voter<'m> {
    /// Number of tags that the voter uses, starting at [`Config::tag_base`].
    pub const TAGS: u64 = DEVICE_CHECK + device_check::READS as u64;

    /// Creates a voter, which starts by observing its slot.
    pub fn new(
        config: Config,
        identity: Identity,
        blocks: VoterBlocks<'m>,
    ) -> Result<Voter<'m>, ConfigError> {
        config.timing.validate().map_err(ConfigError::Timing)?;
        let Config { volume, base, timing, tag_base, .. } = config;
        let voters = config.voters.with(config.slot);
        Ok(Voter {
            config,
            identity,
            phase: Phase::Watching { since: None },
            scan: Scan::new(volume, base, voters, &timing, tag_base, blocks.scan),
            device_check: blocks.device_check,
            own: blocks.own,
            writing: Writing::Idle,
            device_checked_at: None,
            durable_state: None,
            writes: 0,
            durable: 0,
            awaited: 0,
            written_at: Instant::default(),
            joined_at: Instant::default(),
            claim_from: Instant::default(),
            retry_at: Instant::default(),
            fast_poll_until: Instant::default(),
            fast_scans: 0,
            seq: 0,
            held: Term::NONE,
            vacated: Term::NONE,
            highest_round: 0,
            mounts: 0,
            leaving: false,
            leaving_durable: false,
            leaving_scan: None,
            confirmed: (Term::NONE, CommitNo(0)),
            floor: (Term::NONE, CommitNo(0)),
            known: settings::Known::default(),
            memory: reverts::Memory::Current,
            membership: members::Membership::NEW,
            claims_failed: 0,
            reads_failed: 0,
            writes_failed: 0,
            device_problem: None,
            device_failures: DeviceFailures::default(),
            jitter: identity.seed,
            notices: Deque::new(),
        })
    }

    /// Returns the voter's role. Any call that takes `now` may change it.
    #[must_use]
    pub fn role(&self) -> Role {
        match &self.phase {
            Phase::Watching { .. } | Phase::Joining { .. } => Role::Starting,
            Phase::Following { .. } => Role::Following,
            Phase::Claiming { term }
            | Phase::Verifying { term, .. }
            | Phase::Taking { term, .. } => Role::Candidate(*term),
            Phase::Leading(leader) => Role::Leading(leader.term),
            Phase::Draining { term, .. } | Phase::Resigning { term } => Role::Draining(*term),
            Phase::Stopping { .. } => Role::Stopping,
            Phase::Ended(None) => Role::Stopped,
            Phase::Ended(Some(refusal)) => Role::Refused(*refusal),
        }
    }

    /// Returns true if the owner may act as leader at `now`: submit I/O, answer requests, and use
    /// data it has read. Call this before each submission and after each completion.
    #[must_use]
    pub fn may_act(&self, now: Instant) -> bool {
        self.leader_state().is_some_and(|leader| now < leader.lease_end)
    }

    /// Returns the lease expiry that [`may_act`](Self::may_act) checks, or `None` if the voter is
    /// not leading.
    #[must_use]
    pub fn lease_end(&self) -> Option<Instant> {
        self.leader_state().map(|leader| leader.lease_end)
    }

    /// Returns the most recent device problem, unless it has cleared.
    #[must_use]
    pub fn device_problem(&self) -> Option<DeviceProblem> {
        self.device_problem
    }

    /// Returns true if the voter has kept failing to use the device. While that lasts, it does so
    /// again each minute.
    pub fn poll_failing_device(&mut self) -> bool {
        self.device_failures.poll_report()
    }

    /// Returns the super block or its spare, if the device checks have found one bad.
    #[must_use]
    pub fn bad_super_block(&self) -> Option<BadBlock> {
        self.device_check.copies.bad()
    }

    /// Returns the next change of [`bad_super_block`](Self::bad_super_block). Any completion may
    /// cause one.
    pub fn poll_super_event(&mut self) -> Option<SuperEvent> {
        self.device_check.copies.poll_event()
    }

    /// Makes the next device check read the spare super block too.
    pub fn check_spare(&mut self) {
        self.device_check.copies.request_spare();
    }

    /// Returns the result of the last read of `slot`.
    #[must_use]
    pub fn view(&self, slot: Slot) -> &SlotView {
        self.scan.view(slot)
    }

    /// Returns true if the last scan found another configured voter that is live and not leaving,
    /// and so could take over from this one.
    #[must_use]
    pub fn has_successor(&self) -> bool {
        self.others()
            .any(|record| self.is_live(record) && !record.leaving && self.may_succeed(record))
    }

    /// Returns true if there is a [successor](Self::has_successor) that a mount can reach.
    #[must_use]
    pub fn has_reached_successor(&self) -> bool {
        let mut reached = self.others().filter(|record| record.mounts > 0);
        reached.any(|record| self.is_live(record) && !record.leaving && self.may_succeed(record))
    }

    /// Sets or clears the flag that announces that this voter is about to release its slot. See
    /// [`has_scanned_since_leaving`](Self::has_scanned_since_leaving).
    pub fn announce_leaving(&mut self, leaving: bool) {
        if self.leaving != leaving {
            (self.leaving, self.leaving_scan) = (leaving, None);
        }
    }

    /// Returns true if a scan has finished that started after this voter's `leaving` flag became
    /// durable. If two voters both wait for this, at least one sees the other's flag. Two voters
    /// that leave at the same time therefore cannot each take the other for its successor.
    #[must_use]
    pub fn has_scanned_since_leaving(&self) -> bool {
        let ended = if self.scan.is_idle() { self.scan.number() + 1 } else { self.scan.number() };
        self.leaving_scan.is_some_and(|scan| scan < ended)
    }

    /// Records how many mounts can reach this voter, including its local mount.
    pub fn mounts_reaching(&mut self, mounts: u32) {
        self.mounts = mounts;
    }

    /// Reports that a client has lost the leader. For a short time a follower then scans at the
    /// `retry_ms` interval, and faster for the first few scans. It thus promptly sees a killed
    /// leader's last renewal, or the `Stopped` record of a leader that shut down.
    pub fn start_fast_polling(&mut self, now: Instant) {
        if self.fast_poll_until <= now {
            self.fast_scans = 0;
        }
        self.fast_poll_until = now.plus(ms(self.config.timing.renew_ms) * 2);
    }

    /// Requests an early rewrite of the leader's block even if its state is unchanged, so that a
    /// peer can verify that the leader writes to the same device. Pass the result to
    /// [`has_written`](Self::has_written).
    pub fn write_again(&mut self) -> Writes {
        self.awaited = self.writes + 1;
        Writes(self.awaited)
    }

    /// Returns true if a write of the own block that started after the request is durable.
    #[must_use]
    pub fn has_written(&self, writes: Writes) -> bool {
        writes.0 <= self.durable
    }

    /// Records a confirmed commit of the current term, to be published by the next write. Ignored
    /// unless the voter is leading.
    pub fn commit_confirmed(&mut self, commit: CommitNo) {
        if let Phase::Leading(LeaderState { term, .. }) = self.phase {
            self.confirmed = self.confirmed.max((term, commit));
        }
    }

    /// Records that the owner is ending `term` and that a confirmed commit lists no clients. The
    /// voter's `Stopped` record then has the `vacant` flag, unless the voter holds a later term
    /// first.
    pub fn vacated(&mut self, term: Term) {
        self.vacated = term;
    }

    /// Records the endpoint at which the leader now accepts connections. Ignored unless the voter
    /// is leading.
    pub fn accepting(&mut self, at: Endpoint) {
        if let Phase::Leading(leader) = &mut self.phase {
            leader.endpoint = Some(at);
        }
    }

    /// Starts a check for competing claims as of `now`. The result is [`Notice::ClaimsClear`] or
    /// [`Notice::Deposed`]; there is none unless the voter is leading. A newer token replaces an
    /// older one, and its result covers both.
    pub fn check_claims(&mut self, now: Instant, token: CheckToken) {
        let scan = self.scan.number() + 1;
        if let Phase::Leading(leader) = &mut self.phase {
            leader.check = Some(Check::Waiting { token, scan, at: now });
            mutant!(AnswerBeforeReread => leader.check = Some(Check::Clear(token)));
        }
    }

    /// Reports that the owner read a root of term `by`. If `by` is not earlier than the voter's
    /// term, the quorum blocks did not record all rounds: the current term ends, and the next will
    /// be later than `by`.
    pub fn outranked(&mut self, now: Instant, by: Term) {
        self.highest_round = self.highest_round.max(by.round().min(ROUND_MAX));
        if let Phase::Leading(leader) = &self.phase
            && by >= leader.term
        {
            self.depose(now, Loss::Outranked(by));
        }
    }

    /// Checks for a lost root, given the rank of the newest root that the owner found in the ring.
    /// If a later commit was confirmed before this term began, its root was durable and has been
    /// lost. In that case the voter is refused and releases its slot cleanly, and this returns
    /// true.
    pub fn check_root_lost(&mut self, now: Instant, newest: (Term, CommitNo)) -> bool {
        mutant!(LostRootIgnored => return false);
        let leads = matches!(self.phase, Phase::Leading(_));
        let has_lost = leads && newest < self.floor;
        if has_lost {
            self.refuse(now, Refusal::RootLost { confirmed: self.floor, newest });
        }
        has_lost
    }

    /// Ends the term while the owner may still have I/O in flight. The lease is no longer renewed,
    /// so other voters need not wait for an I/O that never completes. Does nothing unless the voter
    /// is leading.
    pub fn step_down(&mut self, now: Instant) {
        if let Phase::Leading(LeaderState { term, .. }) = self.phase {
            self.withdraw(now);
            self.phase = Phase::Draining { term, refusal: None };
        }
    }

    /// Reports that the owner has ended its term and has nothing in flight: every write has
    /// completed and been flushed, and no answer is pending. A leading voter hands over
    /// immediately. After [`Notice::Deposed`], this call ends the draining. Otherwise it does
    /// nothing.
    pub fn resign(&mut self, now: Instant) {
        match self.phase {
            Phase::Leading(LeaderState { term, .. }) | Phase::Draining { term, refusal: None } => {
                self.phase = Phase::Resigning { term };
            }
            Phase::Draining { refusal: Some(refusal), .. } => self.release_slot(refusal),
            Phase::Watching { .. }
            | Phase::Joining { .. }
            | Phase::Following { .. }
            | Phase::Claiming { .. }
            | Phase::Verifying { .. }
            | Phase::Taking { .. }
            | Phase::Resigning { .. }
            | Phase::Stopping { .. }
            | Phase::Ended(_) => return,
        }
        // Let the other voters claim first.
        if self.config.voters.count() > 1 {
            let wait = self.config.timing.observe() + self.draw(ms(self.config.timing.renew_ms));
            self.claim_from = self.claim_from.max(now.plus(wait));
        }
    }

    /// Releases the slot. As for [`resign`](Self::resign), the owner must have nothing in flight.
    /// [`Notice::Stopped`] follows after one attempt to make the `Stopped` record durable, or
    /// without an attempt if the voter never wrote its block.
    pub fn stop(&mut self) {
        match self.phase {
            Phase::Ended(_) | Phase::Stopping { .. } => {}
            Phase::Draining { refusal: Some(refusal), .. } => self.release_slot(refusal),
            Phase::Watching { .. } => self.stopped(Ok(())),
            Phase::Joining { .. } if self.writes_failed == 0 && self.is_not_writing() => {
                self.stopped(Ok(()));
            }
            Phase::Joining { .. }
            | Phase::Following { .. }
            | Phase::Claiming { .. }
            | Phase::Verifying { .. }
            | Phase::Taking { .. }
            | Phase::Leading(_)
            | Phase::Draining { refusal: None, .. }
            | Phase::Resigning { .. } => {
                self.phase = Phase::Stopping { refusal: None };
                self.retry_at = Instant::default();
            }
        }
    }

    /// Returns true if the voter has no request in flight. Its memory must stay valid until then.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.scan.is_quiescent() && self.is_not_writing()
    }

    /// Returns the next notice. Call this until it returns `None` after each of the calls above.
    pub fn poll_notice(&mut self, now: Instant) -> Option<Notice> {
        self.expire(now);
        self.expire_scan(now);
        if let Some(notice) = self.notices.pop_front() {
            return Some(notice);
        }
        if let Phase::Leading(leader) = &mut self.phase
            && let Some(Check::Clear(token)) = leader.check
        {
            leader.check = None;
            return Some(Notice::ClaimsClear(token));
        }
        None
    }

    /// Returns the next request to submit. Leases count from this call, so the request counts as in
    /// flight and should be submitted immediately. At most one device check, write or flush, and
    /// one read per slot, is in flight at a time.
    pub fn poll_request(&mut self, now: Instant) -> Option<BlockRequest<'m>> {
        self.expire(now);
        self.expire_scan(now);
        if let Some(request) = self.poll_write(now) {
            return Some(request);
        }
        if self.scan.is_idle() && self.scan_due().is_some_and(|due| due <= now) {
            self.scan.begin(now);
            self.known.wants_scan = false;
            self.fast_scans = self.fast_scans.saturating_add(1);
        }
        self.scan.poll_request()
    }

    /// Returns the time at which [`poll_request`](Self::poll_request) or
    /// [`poll_notice`](Self::poll_notice) must be called even if no event occurs.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let lease_end = self.leader_state().map(|leader| leader.lease_end);
        let write = match self.writing {
            Writing::Idle => self.write_due(),
            Writing::FlushDue(_) => Some(Instant::default()),
            Writing::DeviceCheck(_) if self.device_check.has_requests() => Some(Instant::default()),
            Writing::DeviceCheck(_) | Writing::Write(_) | Writing::Flush(_) => None,
        };
        let scan = if self.scan.is_idle() { self.scan_due() } else { self.scan.deadline() };
        earlier(lease_end, earlier(write, scan))
    }

    /// Handles the completion of one of the voter's requests.
    pub fn handle_completion(&mut self, now: Instant, done: Completion<'m>) {
        self.expire(now);
        match done.tag.0 - self.config.tag_base {
            WRITE | FLUSH => self.on_write_step(now, done),
            tag @ DEVICE_CHECK.. => self.on_device_check(now, tag - DEVICE_CHECK, done),
            _ => {
                if self.scan.handle_completion(now, done) {
                    self.on_scan(now);
                }
            }
        }
    }

    /// Processes the partial result of a scan that has timed out.
    fn expire_scan(&mut self, now: Instant) {
        if self.scan.expire(now) {
            self.on_scan(now);
        }
    }

    fn leader_state(&self) -> Option<&LeaderState> {
        if let Phase::Leading(leader) = &self.phase { Some(leader) } else { None }
    }
}
