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

use super::members::{Member, MemberState};
use crate::arena::{Arena, ArenaFull};
use crate::format::block::{Magic, seal};
use crate::format::journal::EvictionEpoch;
use crate::format::layout::EVICTION_EPOCH_BLKNO;
use crate::format::{Block, ClientId};
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use outrider_hal::{BlockOp, Completion, Instant};
use zerocopy::FromBytes;

/// The writer of the eviction epoch block.
pub(super) struct EpochWriter<'m> {
    /// The buffer; `None` while a write is in flight.
    block: Option<&'m mut Block>,
    /// The number of writes submitted. The last one was for `client`.
    count: u64,
    client: ClientId,
}

impl<'m> EpochWriter<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<EpochWriter<'m>, ArenaFull> {
        Ok(EpochWriter { block: arena.one(Block::ZERO)?, count: 0, client: ClientId(0) })
    }
}

impl Member {
    /// Whether the client's eviction waits for a write of the eviction epoch block.
    pub(super) fn awaits_epoch_write(&self) -> bool {
        let awaits =
            self.state == MemberState::Evicting && self.has_journal && !self.is_epoch_written;
        awaits && !is_active(Mutant::ReplayWithoutEpochWrite)
    }
}

impl<'m> Server<'m> {
    /// Returns the next write of the eviction epoch block, if an eviction needs one.
    pub(in crate::server) fn poll_epoch_write(&mut self, now: Instant) -> Option<BlockOp<'m>> {
        let term = self.serving()?;
        let mut members = self.leader.clients.members.all_mut().iter_mut();
        let member =
            members.find(|member| member.awaits_epoch_write() && member.retry_at <= now)?;
        member.retry_at = Instant(0);
        let writer = &mut self.leader.clients.epoch_writer;
        let block = writer.block.take()?;
        (writer.count, writer.client) = (writer.count + 1, member.client);
        let (epoch, _) = EvictionEpoch::mut_from_prefix(&mut block.0).expect("fits in a block");
        (epoch.term, epoch.client) = (term.into(), member.client.into());
        seal(
            block,
            &self.config.volume.volume(),
            Magic::EvictionEpoch,
            EVICTION_EPOCH_BLKNO,
            writer.count,
        );
        Some(BlockOp::Write(EVICTION_EPOCH_BLKNO, block))
    }

    /// Handles the completion of that write. No other term can have begun meanwhile.
    pub(in crate::server) fn on_epoch_written(&mut self, now: Instant, done: Completion<'m>) {
        let BlockOp::Write(_, block) = done.op else { unreachable!("the block is only written") };
        self.leader.clients.epoch_writer.block = Some(block);
        let client = self.leader.clients.epoch_writer.client;
        if done.result.is_err() {
            self.on_eviction_failed(now, client);
        } else if let Some(member) = self.leader.clients.members.find(client) {
            member.is_epoch_written = true;
        }
    }
}
