//! The claims or targets for which a call is in progress.
//!
//! An entry stays until the work ends, even if the caller has timed out. So its retries during an
//! outage add no threads.

use crate::error::Result;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};
use tonic::Status;

#[derive(Clone, Default)]
pub(crate) struct InProgress(Arc<Mutex<HashSet<String>>>);

/// An entry, which is removed when this is dropped.
pub(crate) struct Entry {
    set: InProgress,
    key: String,
}

impl InProgress {
    /// Adds an entry, or fails with ABORTED.
    pub(crate) fn begin(&self, key: &str) -> Result<Entry> {
        if !self.keys().insert(key.to_owned()) {
            return Err(Status::aborted(format!("a call for {key:?} is in progress")));
        }
        Ok(Entry { set: self.clone(), key: key.to_owned() })
    }

    fn keys(&self) -> MutexGuard<'_, HashSet<String>> {
        self.0.lock().expect("a panic ends the process")
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.set.keys().remove(&self.key);
    }
}
