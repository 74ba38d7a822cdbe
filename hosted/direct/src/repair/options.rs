//! What the caller gives to a repair, and hears from it while it runs.

use outrider_core::format::item::Time;

/// The inputs of a repair other than the device. The result depends on nothing else.
#[derive(Debug, Clone)]
pub struct Options {
    /// The volume's new cluster key: random.
    pub cluster_key: [u8; 32],
    /// The time for the inodes that repair creates or changes.
    pub now: Time,
    /// Whether a repair may be written although it loses data and blocks are unreadable.
    pub accepts_unreadable: bool,
    /// Whether a repair may be written although no file can be deleted afterwards.
    pub accepts_full: bool,
    /// Whether to drop the snapshots that have lost items, or cannot be kept.
    pub drops_corrupt_snapshots: bool,
}

/// A part of the work. Phases may be skipped or repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Searching the device, because a root or a part of the manifest is lost.
    Scan,
    /// Verifying every block of every run.
    Runs,
    /// Merging all items and deciding on corrections.
    Items,
    /// Building the new runs and trees in the overlay.
    Build,
    /// Running the checker.
    Check,
    /// Saving the old contents of blocks in the undo file.
    Save,
    /// Comparing the device with the undo file.
    Compare,
    /// Writing the device.
    Write,
    /// Copying nodes and runs to a replica.
    FetchMetadata,
    /// Finding the file data that a replica lacks. It counts snapshots.
    Plan,
    /// Copying that data.
    FetchData,
    /// Verifying it against its checksums.
    Checksums,
    /// Comparing a replica's file data with the source's.
    CompareSource,
}

impl Phase {
    /// A few words for a progress bar.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Phase::Scan => "scanning the device",
            Phase::Runs => "verifying runs",
            Phase::Items => "checking files",
            Phase::Build => "building metadata",
            Phase::Check => "checking the volume",
            Phase::Save => "saving old blocks",
            Phase::Compare => "comparing with the undo file",
            Phase::Write => "writing",
            Phase::FetchMetadata => "fetching metadata",
            Phase::Plan => "finding the changes",
            Phase::FetchData => "fetching file data",
            Phase::Checksums => "verifying checksums",
            Phase::CompareSource => "comparing with the source",
        }
    }
}

/// The state of the work. It is reported about once for each request to the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The current phase.
    pub phase: Phase,
    /// Blocks done in this phase; at most `total`.
    pub done: u64,
    /// An estimate of the blocks in this phase.
    pub total: u64,
}

/// Counts the blocks of the current phase for the caller's callback.
pub(crate) struct Meter<'a> {
    callback: &'a mut dyn FnMut(Progress),
    state: Progress,
}

impl<'a> Meter<'a> {
    pub(crate) fn new(callback: &'a mut dyn FnMut(Progress)) -> Meter<'a> {
        Meter { callback, state: Progress { phase: Phase::Runs, done: 0, total: 0 } }
    }

    pub(crate) fn begin(&mut self, phase: Phase, total: u64) {
        self.state = Progress { phase, done: 0, total };
        (self.callback)(self.state);
    }

    pub(crate) fn advance(&mut self, blocks: u64) {
        self.state.done = self.state.total.min(self.state.done + blocks);
        (self.callback)(self.state);
    }
}
