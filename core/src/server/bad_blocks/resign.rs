//! Resignation after a failure of the store, and stopping when one block causes it repeatedly.
//!
//! # Invariants
//!
//! * The server stops when the same block has ended [`TERMS_MAX`] of its terms. No election can
//!   get past such a block, and the operator learns of it from the server's exit.
//! * A term counts only if a probe confirms the block while the term ends. Transient errors and
//!   path outages therefore never stop a server.

use super::BadBlocks;
use super::list::is_same;
use super::probe::Probed;
use crate::error::Error;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::store::Store;

/// The number of terms that one block may end.
const TERMS_MAX: u8 = 3;

/// The blocks that have ended terms.
#[derive(Debug, Default)]
pub(super) struct Resignations {
    /// The block that has ended this term, while it is probed.
    suspect: Option<BadBlock>,
    /// The last confirmed block, and the number of terms that it has ended.
    confirmed: Option<(BadBlock, u8)>,
}

impl BadBlocks<'_> {
    /// Begins to probe the block that has ended the term, if there is one.
    pub(in crate::server) fn on_resigned(&mut self, suspect: Option<BadBlock>) {
        if let Some(bad) = &suspect {
            self.probe.begin(bad, None);
        }
        self.resignations.suspect = suspect;
    }

    /// The node or root whose read has caused this error, if any.
    pub(in crate::server) fn block_of(
        &mut self,
        error: Error,
        is_finding_root: bool,
        store: &mut Store<'_>,
    ) -> Option<BadBlock> {
        let (blkno, cause) = Cause::of(&error)?;
        if is_finding_root {
            return Some(BadBlock { blkno, kind: Magic::Root, seq: 0, cause, is_recovered: false });
        }
        store.cache.record_failure(&error);
        let mut lost = None;
        while let Some(bad) = store.poll_bad_block() {
            lost = lost.or((bad.blkno == blkno && !bad.is_recovered).then_some(bad));
            self.suspect_own(bad);
        }
        // The cache's report may have been taken in an earlier step.
        let is_it = |bad: &BadBlock| bad.blkno == blkno && !bad.is_recovered;
        lost.or_else(|| self.known().find(is_it))
    }

    /// Judges the block that has ended the term. Returns false until it has been probed.
    pub(in crate::server) fn has_judged_resignation(&mut self) -> bool {
        let Resignations { suspect, confirmed } = &mut self.resignations;
        let Some(mut bad) = *suspect else { return true };
        let Some(probed) = self.probe.result() else { return false };
        *suspect = None;
        match probed {
            // A blank block of the ring is no root, but only its read error can end a term.
            Probed::Bad(Cause::Corrupt(_)) if bad.cause == Cause::Unreadable => return true,
            Probed::Bad(cause) => bad.cause = cause,
            Probed::Valid if bad.cause.is_in_contents() => {}
            Probed::Valid | Probed::Outage => return true,
        }
        let before = confirmed.filter(|(other, _)| is_same(other, &bad)).map_or(0, |it| it.1);
        *confirmed = Some((bad, before + 1));
        true
    }

    /// The block because of which the server stops, if that is the reason.
    pub(in crate::server) fn fatal_block(&self) -> Option<BadBlock> {
        let (bad, terms) = self.resignations.confirmed?;
        (terms >= TERMS_MAX).then_some(bad)
    }
}
