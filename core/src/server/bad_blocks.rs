//! The leader's list of bad blocks.

use super::Server;
use super::events::ServerEvent;
use crate::format::bad_block::BadBlock;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    BadBlockEntry, BadBlockSummary, Outcome, ScrubRecord, ServerAnswer, Verdict,
};
use crate::net::{SessionId, Ticket};
use heapless::Vec;

/// The listed blocks, and the last scrub.
#[derive(Default)]
pub(super) struct BadBlocks {
    listed: Vec<BadBlock, 32>,
    overflow: u32,
    scrub: Option<ScrubRecord>,
}

impl Server<'_> {
    /// Handles a report.
    pub(super) fn on_bad_block_report(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        bad: BadBlock,
    ) {
        let table = &mut self.bad_blocks;
        let verdict = if bad.is_recovered { Verdict::Recoverable } else { Verdict::Lost };
        let mut answer = Outcome::Done(ServerAnswer::ReportBadBlock(verdict));
        if table.listed.iter().all(|listed| listed.blkno != bad.blkno) {
            if table.listed.push(bad).is_ok() {
                self.counters.bad_blocks += 1;
                self.events.push(ServerEvent::BadBlock(bad));
            } else {
                table.overflow = table.overflow.saturating_add(1);
                answer = Outcome::Failed(ErrorCode::TooMany, None);
            }
        }
        let _ = self.sessions.answer(session, ticket, &answer);
    }

    /// Records the end of a scrub.
    pub(super) fn on_scrub_finished(&mut self, scrub: ScrubRecord) {
        self.bad_blocks.scrub = Some(scrub);
    }

    /// The first listed block from this address on.
    pub(super) fn bad_block_entry(&self, from: u64) -> BadBlockEntry {
        let BadBlocks { listed, overflow, scrub } = &self.bad_blocks;
        let recoverable = listed.iter().filter(|bad| bad.is_recovered).count() as u32;
        let scrub = scrub.unwrap_or(ScrubRecord::new(0, 0, 0));
        let summary = BadBlockSummary {
            found: self.counters.bad_blocks.into(),
            healed: self.counters.bad_blocks_healed.into(),
            scrub_finished_ms: scrub.finished_ms,
            scrub_findings: scrub.findings,
            lost: (listed.len() as u32 - recoverable).into(),
            recoverable: recoverable.into(),
            overflow: (*overflow).into(),
        };
        let block = listed.iter().filter(|bad| bad.blkno.0 >= from).min_by_key(|bad| bad.blkno);
        BadBlockEntry { summary, block: block.copied() }
    }
}
