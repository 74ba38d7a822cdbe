//! The mount's side of locking: revocation of cluster locks, the kernel's caches under them, and
//! file locks.

pub(super) mod file_locks;
pub(super) mod kernel_cache;
pub(super) mod revoke;
pub(super) mod stale_retries;
