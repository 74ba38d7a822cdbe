//! The eviction epoch block, from which an evicted but live client learns that its journal is
//! closed.
//!
//! The leader writes the block and then reads the journal. A client writes a journal entry and then
//! reads the block. An entry that the replay missed is therefore never reported as durable.
//!
//! # Invariants
//!
//! * A client's journal is read only after the completion of an epoch write that was submitted in
//!   this term, after the leader stopped serving the client (`is_epoch_written`).
//! * No two epoch blocks have the same contents, so a late write cannot restore the value that a
//!   client compares against.
//! * A write that is repeated could restore it, as when multipath has lost only the response. So a
//!   client compares against the block's copy, which is written after the completion of that write.
//! * While the two differ, no client can sync through its journal. A leader that finds them so at
//!   the start of its term writes a new epoch.

use super::Clients;
use super::members::{Member, MemberState, Members};
use crate::arena::{Arena, ArenaFull};
use crate::format::block::{Magic, seal};
use crate::format::journal::{EvictionEpoch, EvictionEpochBlock};
use crate::format::layout::{EVICTION_EPOCH_BLKNO, EVICTION_EPOCH_COPY_BLKNO};
use crate::format::super_block::Super;
use crate::format::{Block, ClientId, Term};
use crate::mutant;
use outrider_hal::{BlockOp, Completion, Instant};
use zerocopy::FromBytes;

/// The next request of an [`EpochWriter`], or the one in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Read,
    /// Compares the copy with this epoch.
    ReadCopy(EvictionEpoch),
    Idle,
    /// Writes an epoch for the eviction of this client, or for none.
    Write(ClientId),
    WriteCopy(ClientId),
}

/// The writer of the eviction epoch block.
pub(in crate::server) struct EpochWriter<'m> {
    /// The buffer; `None` while a request is in flight.
    block: Option<&'m mut Block>,
    /// The number of epochs submitted.
    count: u64,
    /// The term to which `step` belongs.
    term: Term,
    step: Step,
}

impl<'m> EpochWriter<'m> {
    pub(in crate::server) fn carve(arena: &mut Arena<'m>) -> Result<EpochWriter<'m>, ArenaFull> {
        let block = arena.one(Block::ZERO)?;
        Ok(EpochWriter { block, count: 0, term: Term::NONE, step: Step::Idle })
    }

    /// Returns the next request for the eviction epoch block or its copy.
    pub(in crate::server) fn poll_request(
        &mut self,
        now: Instant,
        serving: Option<Term>,
        volume: &Super,
        members: &Members<'_>,
    ) -> Option<BlockOp<'m>> {
        let term = serving?;
        self.block.as_ref()?;
        if core::mem::replace(&mut self.term, term) != term {
            self.step = Step::Read;
            mutant!(EpochCopyNotHealed => self.step = Step::Idle);
        }
        if self.step == Step::Idle {
            let is_due = |member: &&Member| member.awaits_epoch_write() && member.may_retry(now);
            self.step = Step::Write(members.all().iter().find(is_due)?.client);
        }
        let block = self.block.take()?;
        Some(match self.step {
            Step::Idle => unreachable!("it has just begun a write"),
            Step::Read => BlockOp::Read(EVICTION_EPOCH_BLKNO, block),
            Step::ReadCopy(_) => BlockOp::Read(EVICTION_EPOCH_COPY_BLKNO, block),
            Step::Write(client) => {
                self.count += 1;
                block.0.fill(0);
                let (record, _) =
                    EvictionEpochBlock::mut_from_prefix(&mut block.0).expect("it fits");
                (record.epoch.term, record.epoch.client) = (term.into(), client.into());
                record.has_copy = 1.into();
                mutant!(EpochTrustedInFlight => record.has_copy = 0.into());
                let volume = volume.volume();
                seal(block, &volume, Magic::EvictionEpoch, EVICTION_EPOCH_BLKNO, self.count);
                BlockOp::Write(EVICTION_EPOCH_BLKNO, block)
            }
            Step::WriteCopy(_) => BlockOp::Write(EVICTION_EPOCH_COPY_BLKNO, block),
        })
    }

    /// Handles the completion of that request. No other term can have begun meanwhile.
    pub(in crate::server) fn handle_completion(
        &mut self,
        now: Instant,
        done: Completion<'m>,
        clients: &mut Clients<'_>,
    ) {
        let (BlockOp::Read(_, block) | BlockOp::Write(_, block)) = done.op else {
            unreachable!("the blocks are read and written")
        };
        let (found, _) = EvictionEpochBlock::read_from_prefix(&block.0).expect("it fits");
        let is_ok = done.result.is_ok();
        self.block = Some(block);
        match core::mem::replace(&mut self.step, Step::Idle) {
            Step::Read if is_ok && found.has_copy != 0 => self.step = Step::ReadCopy(found.epoch),
            Step::ReadCopy(epoch) if !is_ok || found.epoch != epoch => {
                self.step = Step::Write(ClientId(0));
            }
            Step::Idle | Step::Read | Step::ReadCopy(_) => {}
            Step::Write(client) if is_ok => self.step = Step::WriteCopy(client),
            Step::Write(client) => clients.on_eviction_failed(now, client),
            // Without the copy, clients sync through transactions. That must not stop an eviction.
            Step::WriteCopy(client) => {
                if let Some(eviction) = clients.members.find(client).and_then(Member::eviction_mut)
                {
                    eviction.is_epoch_written = true;
                }
            }
        }
    }
}

impl Member {
    /// Whether the client's eviction waits for a write of the eviction epoch block.
    pub(super) fn awaits_epoch_write(&self) -> bool {
        mutant!(ReplayWithoutEpochWrite => return false);
        matches!(self.state, MemberState::Evicting(eviction) if !eviction.is_epoch_written)
            && self.has_journal
    }
}
