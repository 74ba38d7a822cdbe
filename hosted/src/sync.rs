//! Locking without poison checks.
//!
//! The program aborts on a panic, so it never sees a poisoned lock. Tests unwind, and there a
//! second panic would only hide the first.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Locks a mutex.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    unpoisoned(mutex.lock())
}

/// The guard from a `Condvar` wait or an `RwLock` acquisition.
pub fn unpoisoned<G>(result: LockResult<G>) -> G {
    result.unwrap_or_else(PoisonError::into_inner)
}
