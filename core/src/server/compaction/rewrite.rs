//! The reference to a run that must be rewritten because one of its blocks is bad.

use crate::block::{Cache, Pins};
use crate::error::Stop;
use crate::format::RunId;
use crate::format::records::ManifestKey;
use crate::lsm::manifest::{Manifest, Run};

/// A run, and the place in the manifest at which it was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) struct RunRef {
    pub(in crate::server) id: RunId,
    key: ManifestKey,
}

impl RunRef {
    pub(in crate::server) fn to(run: &Run) -> RunRef {
        RunRef { id: run.id(), key: run.key() }
    }

    /// The run, unless it has been compacted or moved to another level.
    pub(in crate::server) fn find(
        &self,
        manifest: &Manifest,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Run>, Stop> {
        Ok(manifest.next(&self.key, cache, pins)?.filter(|run| RunRef::to(run) == *self))
    }
}
