//! The leader's clients: membership, eviction, fencing, and replay of their journals.

mod client_info;
mod courtesy;
mod duplicate_machine_id;
mod eviction_epoch;
mod evictions;
pub(super) mod fence;
mod limits_notice;
pub(super) mod members;
mod preempts;
mod replays;
mod retained_files;

use crate::arena::{Arena, ArenaFull};
use crate::format::ClientId;
use client_info::ClientInfoTable;
use courtesy::Courtesy;
use eviction_epoch::EpochWriter;
use members::Members;
use preempts::Preempts;

/// The leader's state about its clients.
pub(super) struct Clients<'m> {
    /// The clients with a record.
    pub(super) members: Members<'m>,
    pub(super) courtesy: Courtesy,
    info: ClientInfoTable<'m>,
    epoch_writer: EpochWriter<'m>,
    /// The client that the platform is fencing, until the platform reports the result.
    fencing: Option<ClientId>,
    pub(super) preempts: Preempts,
}

impl<'m> Clients<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, clients: u32) -> Result<Clients<'m>, ArenaFull> {
        Ok(Clients {
            members: Members::carve(arena, clients)?,
            courtesy: Courtesy::default(),
            info: ClientInfoTable::carve(arena, clients)?,
            epoch_writer: EpochWriter::carve(arena)?,
            fencing: None,
            preempts: Preempts::default(),
        })
    }

    /// Drops the clients at the end of a term. `epoch_writer` and `fencing` are preserved, because
    /// their operations may still be in flight.
    pub(super) fn reset(&mut self) {
        self.members.clear();
        self.info.reset();
        self.courtesy = Courtesy::default();
        self.preempts = Preempts::default();
    }
}
