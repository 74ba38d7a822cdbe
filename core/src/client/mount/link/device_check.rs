//! Looking whether the device is still the leader's: a mount that writes in place would destroy
//! what has taken the volume's place.
//!
//! ```text
//!   Resting --due--> the leader's quorum block --not--> the super block --not--> gone for good
//!      ^                     | the volume's: has it        | the volume's             ^
//!      |                     v been written?               |                          |
//!      +------------- each block of the head <-------------+                          |
//!                            +--another's--> the same once more --another's-----------+
//! ```
//!
//! # Invariants
//!
//! * The mount's lease ends at the latest a whole lease after a moment at which the leader was seen
//!   to write to the mount's device: see [`proven_at`](Looks::proven_at). So whatever stands there
//!   instead, be it a copy of the volume, is written to no longer than that.
//! * A look that fails is no reason to wait: what can't be read can't be written either.
//! * The mount gives up only when two readings say that the device holds something else.
//! * Who only reads leaves the [head](crate::format::head) alone: he may be saving what is left.
//!
//! What this module deliberately doesn't know: whether the leader can be reached.

use crate::arena::{Arena, ArenaFull};
use crate::client::mount::Mount;
use crate::client::mount::shutdown::Refusal;
use crate::format::block::{Volume, header};
use crate::format::head::{HEAD_BLKNOS, Head};
use crate::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use crate::format::quorum::{Incarnation, Slot, parse};
use crate::format::super_block::is_super_of;
use crate::mutant::{Mutant, is_active};
use crate::quorum::Leader;
use core::time::Duration;
use outrider_hal::{Block, BlockOp, BlockRequest, Completion, Instant, Tag};

/// Looks in a lease.
const PER_LEASE: u32 = 4;

/// The looks.
pub(in crate::client::mount) struct Looks<'m> {
    volume: Volume,
    tag: u64,
    period: Duration,
    /// That of the leader that has welcomed the mount last; none before the first.
    slot: Option<Slot>,
    /// The leader, and the last write of its block that was seen.
    leader: Incarnation,
    seq: u64,
    /// When the last look at it began that has shown that one.
    seen_at: Instant,
    proven_at: Instant,
    /// When the next look begins.
    due: Instant,
    next: Next,
    head: Head,
    /// The mount had a server when it was last judged.
    was_served: bool,
    /// Ours while nothing is read.
    block: Option<&'m mut Block>,
    /// When the look under way began.
    began: Instant,
}

/// What is read next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Quorum,
    /// The quorum block is not the volume's: the super block has to say so too.
    Super,
    /// This block of the head, which has been found another's, or not.
    Head {
        nth: usize,
        is_doubtful: bool,
    },
}

/// What a look has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shown {
    /// Nothing new.
    Nothing,
    /// The leader writes here.
    Written,
    /// The device holds something else.
    Gone,
}

impl<'m> Looks<'m> {
    /// Tags of its requests: this one alone.
    pub(in crate::client::mount) const TAGS: u64 = 1;

    pub(in crate::client::mount) fn carve(
        arena: &mut Arena<'m>,
        volume: Volume,
        lease: Duration,
        tag: u64,
    ) -> Result<Looks<'m>, ArenaFull> {
        Ok(Looks {
            volume,
            tag,
            period: lease / PER_LEASE,
            slot: None,
            leader: Incarnation::default(),
            seq: 0,
            seen_at: Instant(0),
            proven_at: Instant(0),
            due: Instant(0),
            next: Next::Quorum,
            head: Head::default(),
            was_served: false,
            block: arena.slice(1, |_| Block::ZERO)?.first_mut(),
            began: Instant(0),
        })
    }

    /// Looks for the volume only, whoever leads it.
    pub(in crate::client::mount) fn begin(&mut self, now: Instant) {
        (self.slot, self.due) = (Some(Slot::ALL[0]), now);
    }

    /// A leader has welcomed the mount that was greeted at this time, and had been seen to write.
    pub(in crate::client::mount) fn welcomed(
        &mut self,
        leader: Option<Leader>,
        greeted_at: Instant,
    ) {
        self.proven_at = self.proven_at.max(greeted_at);
        self.due = greeted_at.plus(self.period);
        if let Some(leader) = leader {
            self.slot = Slot::new(leader.term.slot());
            (self.leader, self.seq) = (leader.incarnation, leader.seq);
            self.seen_at = greeted_at;
        }
    }

    /// The last time of which it is known that the leader has written to the device since.
    pub(in crate::client::mount) fn proven_at(&self) -> Instant {
        self.proven_at
    }

    /// When something is due.
    pub(in crate::client::mount) fn poll_timeout(&self) -> Option<Instant> {
        (self.slot.is_some() && self.block.is_some()).then_some(self.due)
    }

    pub(in crate::client::mount) fn poll_request(
        &mut self,
        now: Instant,
    ) -> Option<BlockRequest<'m>> {
        self.poll_timeout().filter(|due| *due <= now)?;
        let blkno = match self.next {
            Next::Quorum => {
                self.began = now;
                self.slot?.blkno(QUORUM_BLKNO)
            }
            Next::Super => SUPER_BLKNO,
            Next::Head { nth, .. } => HEAD_BLKNOS[nth],
        };
        let block = self.block.take()?;
        Some(BlockRequest { tag: Tag(self.tag), op: BlockOp::Read(blkno, block) })
    }

    fn handle_completion(&mut self, done: Completion<'m>, writes: bool) -> Shown {
        let BlockOp::Read(blkno, block) = done.op else { unreachable!("it only reads") };
        let head = |nth| match writes && nth < HEAD_BLKNOS.len() {
            true => Next::Head { nth, is_doubtful: false },
            false => Next::Quorum,
        };
        let fsid = self.volume.fsid;
        let (shown, next) = match (self.next, done.result) {
            (Next::Quorum | Next::Super, Err(_)) => {
                self.proven_at = self.proven_at.max(self.began);
                (Shown::Written, Next::Quorum)
            }
            (Next::Quorum, Ok(())) if header(block).fsid.get() != fsid => {
                (Shown::Nothing, Next::Super)
            }
            (Next::Quorum, Ok(())) => (self.look_at(block), head(0)),
            (Next::Super, Ok(())) if is_super_of(block, fsid) => (Shown::Nothing, head(0)),
            (Next::Super, Ok(())) => (Shown::Gone, Next::Quorum),
            (Next::Head { nth, is_doubtful }, Ok(())) if self.head.shows_taken(blkno, block) => {
                match is_doubtful {
                    true => (Shown::Gone, Next::Quorum),
                    false => (Shown::Nothing, Next::Head { nth, is_doubtful: true }),
                }
            }
            (Next::Head { nth, .. }, _) => (Shown::Nothing, head(nth + 1)),
        };
        self.next = next;
        self.due = if next == Next::Quorum { self.began.plus(self.period) } else { self.began };
        self.block = Some(block);
        shown
    }

    /// Looks at the quorum block of the leader's slot.
    fn look_at(&mut self, block: &Block) -> Shown {
        let slot = self.slot.expect("a leader is known");
        let seq = match parse(block, &self.volume, QUORUM_BLKNO, slot) {
            Ok(Some(ballot)) if ballot.incarnation == self.leader => ballot.seq,
            // Whoever writes there, it isn't the leader.
            Ok(_) | Err(_) => return Shown::Nothing,
        };
        let is_written = seq != self.seq;
        if is_written {
            self.proven_at = self.proven_at.max(self.seen_at);
        }
        (self.seq, self.seen_at) = (seq, self.began);
        if is_written { Shown::Written } else { Shown::Nothing }
    }
}

impl<'m> Mount<'m> {
    /// Takes what a look has brought.
    pub(in crate::client::mount) fn on_look(&mut self, now: Instant, done: Completion<'m>) {
        match self.looks.handle_completion(done, !self.config.read_only) {
            _ if self.has_ended() || is_active(Mutant::MountWithoutLook) => {}
            Shown::Nothing => {}
            Shown::Written => self.extend_lease(now),
            Shown::Gone => self.refuse(now, Refusal::VolumeGone),
        }
    }

    /// The next look, as long as there is something to look for.
    pub(in crate::client::mount) fn poll_look(&mut self, now: Instant) -> Option<BlockRequest<'m>> {
        if self.has_ended() { None } else { self.looks.poll_request(now) }
    }

    /// When the device is looked at next.
    pub(in crate::client::mount) fn look_timeout(&self) -> Option<Instant> {
        if self.has_ended() { None } else { self.looks.poll_timeout() }
    }

    /// Leaves a server that answers, and hasn't been seen to write here for a whole lease: it is
    /// greeted again only when it is.
    pub(in crate::client::mount) fn judge_leader(&mut self, now: Instant) {
        let is_served = self.way.session.is_up();
        if core::mem::replace(&mut self.looks.was_served, is_served) && !is_served {
            // Servers look more often, and this one may have ended for what it saw.
            self.looks.due = self.looks.due.min(now);
        }
        let lease = self.config.timing.lease;
        let is_unseen = self.looks.proven_at().plus(lease) <= now;
        let is_unseen = is_unseen && !is_active(Mutant::MountWithoutLook);
        if self.works() && self.way.session.is_up() && is_unseen {
            self.way.session.disconnect();
        }
    }
}
