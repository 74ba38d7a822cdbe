//! Capacities and timeouts of the lock client.

use core::time::Duration;

/// The lock client's limits.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Concurrent operations.
    pub ops: u32,
    /// Locks that one operation holds, including the one that it waits for.
    pub holds_per_op: u32,
    /// Size of the lock table: locks in use, awaited, idle or being revoked.
    pub locks: u32,
    /// Idle locks kept. Beyond this, the longest idle one is released.
    pub idle: u32,
    /// The time for which local operations may keep using a lock after its revoke arrives.
    /// A busy lock gets up to twice as long if commits are slow.
    pub grace: Duration,
    /// The time, within the grace period, for which an unused lock is kept for the next local
    /// operation. A writer's next write arrives sooner than a lock can move between hosts. The
    /// lock's history may shorten or lengthen it.
    pub linger: Duration,
    /// The time for which the kernel may use a reply with the shortest TTL unless it is
    /// invalidated. The lifetime of a reply with the full TTL applies if that is longer.
    pub brief_lifetime: Duration,
    /// The TTL of dentries: see [`kernel_cache`](super::kernel_cache). Zero disables their caching.
    pub ttl: Duration,
    /// Upper bound on the time for which a lock must be held before dentries are cached under it.
    pub backoff_max: Duration,
    /// Retry delay after a refusal.
    pub retry: Duration,
    /// Retries while the server lacks capacity, before the waiting operations fail. Below 255.
    pub retries: u8,
}

/// An invalid lock client limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// Every number must be at least 1, and a number of slots fits in 31 bits.
    Range,
    /// `locks` must exceed the holds of all operations plus `idle`. Otherwise an operation could
    /// wait for a slot while no lock can be released.
    Locks,
    /// `linger` exceeds `grace`.
    Linger,
}

impl Limits {
    /// Checks that the limits are consistent.
    pub fn validate(&self) -> Result<(), LimitsError> {
        let holds = u64::from(self.ops) * u64::from(self.holds_per_op);
        if self.retries == u8::MAX {
            return Err(LimitsError::Range);
        }
        let numbers = [u64::from(self.ops), u64::from(self.locks), holds, u64::from(self.idle)];
        if !numbers.iter().all(|number| (1..1 << 31).contains(number)) {
            return Err(LimitsError::Range);
        }
        if u64::from(self.locks) <= holds + u64::from(self.idle) {
            return Err(LimitsError::Locks);
        }
        if self.linger > self.grace {
            return Err(LimitsError::Linger);
        }
        Ok(())
    }
}
