//! Scheduling of journal [replay](crate::server::request::replay), and its events.
//!
//! # Invariants
//!
//! * An eviction or a farewell releases nothing of a client while `has_journal` is set.
//! * While a journal is unreadable, its client's locks stay held. Only an operator's fence request,
//!   sent after the failure, discards the journal.

use crate::error::{Error, Stop};
use crate::format::wire::ErrorCode;
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use crate::server::events::ServerEvent;
use crate::server::request::replay::Replayed;
use crate::server::request::table::{Slot, Work};
use crate::server::request::{Context, Halt, Progress};
use outrider_hal::Instant;

impl Server<'_> {
    /// Runs the next step of the replay that must precede this request. `None` if none is needed.
    pub(in crate::server) fn replay(
        &mut self,
        now: Instant,
        index: usize,
    ) -> Option<Result<Progress, Halt>> {
        let (slot, scratch) = self.requests.slot_and_scratch(index);
        let Slot { work, replay, pins, payload, client, .. } = slot;
        let is_due = match work {
            Work::Evict(state) => state.marked || is_active(Mutant::ReplayBeforeMark),
            _ => matches!(work, Work::Farewell),
        };
        let members = is_due.then_some(&mut self.clients.members)?;
        let member = members.find(*client).filter(|member| member.has_journal)?;
        let store = &mut self.store;
        let volume_blocks = store.volume().blocks();
        let mut cx = Context { store, pins, scratch, volume_blocks, recent_runs: None };
        let stepped = replay.step(&mut cx, member, payload);
        let client = *client;
        let unreadable = match stepped {
            Ok(Replayed::Unreadable(bad)) => Some(bad.blkno),
            Err(Halt::Stop(Stop::Fail(Error::Io { blkno, .. }))) => Some(blkno),
            Ok(_) | Err(_) => None,
        };
        let was_unreadable = member.is_journal_unreadable;
        if let Some(blkno) = unreadable.filter(|_| !was_unreadable) {
            member.is_journal_unreadable = true;
            self.log.push(ServerEvent::JournalUnreadable(client, blkno));
        }
        match stepped {
            Ok(Replayed::Entries(count)) => {
                self.compactions.planner.on_recorded(now);
                self.log.counters.replayed += 1;
                self.log.push(ServerEvent::Replayed(client, count));
            }
            Ok(Replayed::Refused(bad)) => {
                self.bad_blocks.list_journal_block(now, bad, &mut self.log);
                self.log.push(ServerEvent::JournalEntryLost(client, bad));
            }
            Ok(Replayed::Unreadable(bad)) => {
                self.bad_blocks.list_journal_block(now, bad, &mut self.log);
                return Some(Err(Halt::Refuse(ErrorCode::Io)));
            }
            Ok(Replayed::Finished { is_complete: false }) => {
                self.log.counters.journals_corrupt += 1;
                self.log.push(ServerEvent::JournalCorrupt(client));
            }
            Ok(Replayed::Finished { is_complete: true }) if was_unreadable => {
                self.bad_blocks.recheck(now);
            }
            Ok(Replayed::Nothing | Replayed::Finished { is_complete: true }) | Err(_) => {}
        }
        Some(stepped.map(|_| Progress::More))
    }
}
