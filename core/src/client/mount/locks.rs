//! The mount's side of locking: revocation of cluster locks, the kernel's caches under them, and
//! file locks.

pub(super) mod file_locks;
mod kernel_cache;
mod revoke;

use crate::lock::{LockName, Mode};
use kernel_cache::StaleRetries;

/// The mount's locking state, beside the cluster lock client that operations use.
#[derive(Default)]
pub(super) struct Locking {
    retries: StaleRetries,
    /// The lock whose cached items are being dropped, and the mode that it keeps.
    dropping: Option<(LockName, Mode)>,
}
