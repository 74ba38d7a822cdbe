//! The files that the agent's own threads change while a user waits for a sync.
//!
//! Such a change moves a file to the end of the metadata feed, and with it any change that the user
//! made before the sync. So the agent describes these files without waiting for the feed.
//!
//! # Invariants
//!
//! * A change has either ended before [`OwnChanges::record`], or its file is returned by the first
//!   [`OwnChanges::take`] after its start.

use crate::parallel::lock;
use crate::volume::Ino;
use std::collections::BTreeMap;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct OwnChanges(Mutex<Files>);

#[derive(Debug, Default)]
struct Files {
    is_recording: bool,
    /// The number of changes in progress.
    running: BTreeMap<Ino, usize>,
    begun: Vec<Ino>,
}

impl OwnChanges {
    /// Runs a step that may change a file.
    pub(crate) fn during<T>(&self, ino: Ino, step: impl FnOnce() -> T) -> T {
        let mut files = lock(&self.0);
        *files.running.entry(ino).or_default() += 1;
        if files.is_recording {
            files.begun.push(ino);
        }
        drop(files);
        let result = step();
        let mut files = lock(&self.0);
        if let Some(more @ 2..) = files.running.remove(&ino) {
            files.running.insert(ino, more - 1);
        }
        result
    }

    /// Begins again, with the changes that are in progress.
    pub(crate) fn record(&self) {
        let mut files = lock(&self.0);
        (files.is_recording, files.begun) = (true, files.running.keys().copied().collect());
    }

    pub(crate) fn stop(&self) {
        let mut files = lock(&self.0);
        (files.is_recording, files.begun) = (false, Vec::new());
    }

    /// The files that were recorded since the last call.
    pub(crate) fn take(&self) -> Vec<Ino> {
        std::mem::take(&mut lock(&self.0).begun)
    }
}
