//! The bulletin: how a mount that is evicted, and may be alive, learns that its journal is closed.
//!
//! A leader writes it and then reads the journal; a mount writes an entry and then reads it. So an
//! entry that the replay has missed is never said to be durable.
//!
//! # Invariants
//!
//! * A client's journal is read after a bulletin was written that was submitted in this term, when
//!   the client wasn't served any more.
//! * No two bulletins are the same. So one that lands late can't bring back what a mount goes by.
//!
//! What this module deliberately doesn't know: what mounts do about it.

use super::members::{Member, Standing};
use crate::arena::{Arena, ArenaFull};
use crate::format::block::{Magic, seal};
use crate::format::journal::Bulletin;
use crate::format::layout::BULLETIN_BLKNO;
use crate::format::{Block, ClientId};
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use outrider_hal::{BlockOp, Completion, Instant};
use zerocopy::FromBytes;

/// The server's bulletins.
pub(in crate::server) struct Bulletins<'m> {
    /// None while the device has it.
    block: Option<&'m mut Block>,
    /// How many were submitted, and for whom the last one.
    count: u64,
    client: ClientId,
}

impl<'m> Bulletins<'m> {
    pub(in crate::server) fn carve(arena: &mut Arena<'m>) -> Result<Bulletins<'m>, ArenaFull> {
        Ok(Bulletins { block: arena.one(Block::ZERO)?, count: 0, client: ClientId(0) })
    }
}

impl Member {
    /// Whether its eviction waits for a bulletin.
    pub(in crate::server) fn awaits_bulletin(&self) -> bool {
        let awaits = self.standing == Standing::Evicting && self.has_journal && !self.is_announced;
        awaits && !is_active(Mutant::ReplayWithoutBulletin)
    }
}

impl<'m> Server<'m> {
    /// The next one to write.
    pub(in crate::server) fn poll_bulletin(&mut self, now: Instant) -> Option<BlockOp<'m>> {
        let term = self.serving()?;
        let mut members = self.office.members.all_mut().iter_mut();
        let member = members.find(|member| member.awaits_bulletin() && member.retry_at <= now)?;
        member.retry_at = Instant(0);
        let bulletins = &mut self.bulletins;
        let block = bulletins.block.take()?;
        (bulletins.count, bulletins.client) = (bulletins.count + 1, member.client);
        let (bulletin, _) = Bulletin::mut_from_prefix(&mut block.0).expect("a block is larger");
        (bulletin.term, bulletin.client) = (term.into(), member.client.into());
        seal(block, &self.config.volume.volume(), Magic::Bulletin, BULLETIN_BLKNO, bulletins.count);
        Some(BlockOp::Write(BULLETIN_BLKNO, block))
    }

    /// It is written, or can't be. No other term has begun meanwhile.
    pub(in crate::server) fn on_bulletin(&mut self, now: Instant, done: Completion<'m>) {
        let BlockOp::Write(_, block) = done.op else { unreachable!("it is only written") };
        self.bulletins.block = Some(block);
        let client = self.bulletins.client;
        if done.result.is_err() {
            self.on_eviction_failed(now, client);
        } else if let Some(member) = self.office.members.find(client) {
            member.is_announced = true;
        }
    }
}
