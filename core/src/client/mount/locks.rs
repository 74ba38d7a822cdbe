//! The mount's side of locking: revocation of cluster locks, the kernel's caches under them, and
//! file locks.

mod file_locks;
mod kernel_cache;
mod revoke;

use crate::arena::{Arena, ArenaFull};
use crate::file_locks::client::{FileLockClient, Limits};
use crate::lock::{LockName, Mode};
use kernel_cache::StaleRetries;

/// The mount's locking state, beside the cluster lock client that operations use.
pub(super) struct Locking<'m> {
    pub(super) file_locks: FileLockClient<'m>,
    retries: StaleRetries,
    /// The lock whose cached items are being dropped, and the mode that it keeps.
    dropping: Option<(LockName, Mode)>,
}

impl<'m> Locking<'m> {
    /// Allocates empty state with these file lock limits.
    pub(super) fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<Locking<'m>, ArenaFull> {
        let file_locks = FileLockClient::carve(arena, limits)?;
        Ok(Locking { file_locks, retries: StaleRetries::default(), dropping: None })
    }
}
