//! Empty transactions, by which an idle client lets the change feeds advance.
//!
//! The stable number stays below the first number that any client may still use. So an idle client
//! must advance its number: while the manifest keeps changing, it sends empty transactions, the
//! first after [a base interval](crate::client::node::MountTiming). While each answer has a new
//! manifest, the interval doubles, up to [`DOUBLINGS_MAX`] times. An idle client should cost the
//! server less than a busy one, and only feed readers wait for stability; they lag by at most two
//! intervals.
//!
//! A client stops after [`SAME_MANIFESTS_MAX`] consecutive answers with the same manifest. The
//! second of them opened a number above every change in that manifest, and the third closed it. An
//! empty transaction does not change the manifest, so all clients stop together.

use crate::client::node::conditions::{Conditions, Lifecycle};
use crate::client::node::engine::Engine;
use crate::format::wire::message::ManifestRoot;
use crate::format::{BlockNo, CommitNo};
use outrider_hal::Instant;

/// Consecutive answers with the same manifest after which empty transactions stop.
const SAME_MANIFESTS_MAX: u8 = 3;
/// Maximum doublings of the interval between empty transactions.
const DOUBLINGS_MAX: u8 = 2;

/// The schedule of empty transactions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EmptyCommits {
    /// The newest root, and its manifest.
    root: CommitNo,
    manifest: (BlockNo, u64),
    /// Consecutive answers with this manifest.
    same_manifests: u8,
    /// The start time of the last transaction, and whether it was empty.
    last: Instant,
    was_empty: bool,
    /// The number of times that the interval has doubled.
    doublings: u8,
}

impl EmptyCommits {
    /// Records a root.
    pub(super) fn note_root(&mut self, root: &ManifestRoot) {
        if root.commit < self.root {
            return;
        }
        self.root = root.commit;
        let manifest = (root.blkno, root.seq);
        if manifest != self.manifest {
            (self.manifest, self.same_manifests) = (manifest, 0);
        }
    }

    /// Records the start of a transaction.
    pub(super) fn on_transaction_begun(&mut self, now: Instant, is_empty: bool) {
        (self.last, self.was_empty) = (now, is_empty);
    }

    /// Records a commit, after its root has been noted.
    pub(super) fn on_committed(&mut self, root: &ManifestRoot) {
        if (root.blkno, root.seq) == self.manifest {
            self.same_manifests = self.same_manifests.saturating_add(1);
        }
        self.doublings = match self.was_empty && self.same_manifests <= 1 {
            true => (self.doublings + 1).min(DOUBLINGS_MAX),
            false => 0,
        };
    }

    /// The time of the next empty transaction, if this client stays idle.
    pub(super) fn next_time(&self, mount: Conditions, engine: &Engine<'_>) -> Option<Instant> {
        let waits = mount.lifecycle == Lifecycle::Mounted
            && self.same_manifests < SAME_MANIFESTS_MAX
            && !mount.is_freezing
            && !mount.is_serverless;
        let pause = engine.config.timing.empty_commit.saturating_mul(1 << self.doublings);
        (waits && !engine.is_dirty()).then(|| self.last.plus(pause))
    }
}
