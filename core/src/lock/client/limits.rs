//! How much a lock client holds, and how long it waits for things.

use core::time::Duration;

/// What a lock client may use.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Operations at a time.
    pub ops: u32,
    /// Locks that one operation holds, and one it waits for.
    pub holds_per_op: u32,
    /// Locks: in use, waited for, idle, or being given back.
    pub locks: u32,
    /// Idle locks that are kept. Above, the longest idle is given back.
    pub idle: u32,
    /// How long local operations may go on using a lock from when its revoke has arrived.
    pub grace: Duration,
    /// How long, within the grace, an unused lock is kept for a local operation that follows. One
    /// writer's next write comes sooner than a lock can travel.
    pub linger: Duration,
    /// How long somebody may go by what he was told as briefly as can be said, if he isn't made to
    /// forget it; at least as long as by what holds for `valid`.
    pub believed: Duration,
    /// How long he is told that names hold: see [`beliefs`](super::kernel_cache). Zero for not at all.
    pub valid: Duration,
    /// How long a lock must be held at most before names may be believed under it.
    pub calm_max: Duration,
    /// How long to wait after a refusal before asking again.
    pub retry: Duration,
    /// How often to ask again, when the server has no room, before the waiting operations are
    /// refused. Below 255.
    pub retries: u8,
}

/// Limits under which the client could not go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// Every number must be at least 1, and a number of slots fits in 31 bits.
    Range,
    /// Locks must be more than all operations can hold together and the idle ones: else none could
    /// be given back although an operation waits for a slot.
    Locks,
    /// Lingering is a part of the grace.
    Linger,
}

impl Limits {
    /// Checks that they go together.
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
