//! The bad catalogs that a process has met, and whether its walks go on without them.

use crate::error::{Error, Result};
use crate::names::Serial;
use crate::parallel::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Every read of a catalog reports here, so that no command can overlook a fault that it tolerates.
#[derive(Debug, Default)]
pub(crate) struct BadCatalogs {
    met: Mutex<BTreeMap<Serial, Error>>,
    are_skipped: AtomicBool,
}

impl BadCatalogs {
    /// Notes an error if it is a catalog's fault, and returns it.
    pub(crate) fn note(&self, error: Error) -> Error {
        if let Error::Object { name, .. } = &error {
            lock(&self.met).extend(Serial::of_object(name).map(|name| (name, error.clone())));
        }
        error
    }

    pub(crate) fn met(&self) -> BTreeMap<Serial, Error> {
        lock(&self.met).clone()
    }

    pub(crate) fn forget(&self, name: Serial) {
        lock(&self.met).remove(&name);
    }

    /// From now on, the search for the head and the walk of a chain leave out bad catalogs.
    pub(crate) fn skip(&self) {
        self.are_skipped.store(true, Ordering::Relaxed);
    }

    /// `None` for a catalog that is left out.
    pub(crate) fn unless_skipped<T>(&self, read: Result<T>) -> Result<Option<T>> {
        match read {
            Err(Error::Object { .. }) if self.are_skipped.load(Ordering::Relaxed) => Ok(None),
            read => read.map(Some),
        }
    }
}
