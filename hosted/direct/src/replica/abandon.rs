//! The end of an update for which the replica's storage has no space.
//!
//! A run resumes an interrupted update. After a lack of space that would fail for good, even once
//! the source has lost the file that was too large. So the update is abandoned, and what it has
//! fetched is discarded.
//!
//! The state counts those blocks as fetched, and cannot be changed first: on btrfs, or beside a
//! clone, even an overwrite needs space. But no update is resumed once the source has deleted its
//! snapshot, and that needs no space here.
//!
//! # Invariants
//!
//! * No block is discarded while any copy of the state lists it, or could resume with it.
//! * Nothing is discarded during a new start. The old blocks may be the only good copies.

use super::error::Error;
use super::host::Host;
use super::message::Listing;
use super::remote::Remote;
use super::state::State;
use super::storage::Replica;
use outrider_core::format::extent::Extent;
use outrider_core::format::snapshots::Era;
use outrider_core::mutant;

impl Replica<'_> {
    /// Has the source delete the snapshot of a failed update, and passes each extent that no listed
    /// snapshot reaches to `discard`. The replica must have been opened after that failure.
    pub fn abandon_update(
        &mut self,
        remote: &mut Remote<'_>,
        source: &Listing,
        host: &mut dyn Host,
        discard: &mut dyn FnMut(Extent),
    ) -> Result<(), Error> {
        self.check_source(source)?;
        self.check_key(source)?;

        let copies = State::load_copies(&self.disk, &self.volume);
        let is_changing = copies.iter().any(|copy| copy.listed != self.state.listed);
        mutant!(AbandonIgnoresOlderCopy => let is_changing = false);
        if is_changing || source.is_replica {
            return Ok(());
        }

        mutant!(AbandonedUpdateResumes => self.each_unused(discard)?);
        mutant!(AbandonedUpdateResumes => return Ok(()));
        self.delete_older(remote, source, host)?;
        let source = self.list(remote)?;
        let mut goals = copies.iter().filter_map(|copy| copy.pending.last());
        if goals.any(|goal| source.find(goal).is_some()) {
            return Ok(());
        }

        let is_new_start = self.state.base().is_none() && self.state.annex.known_era != Era(0);
        if !is_new_start {
            self.each_unused(discard)?;
        }
        self.state.set_pending(Vec::new());
        self.store()
    }

    fn each_unused(&self, visit: &mut dyn FnMut(Extent)) -> Result<(), Error> {
        self.used_blocks()?.clear_extents(self.area()).for_each(visit);
        Ok(())
    }
}
