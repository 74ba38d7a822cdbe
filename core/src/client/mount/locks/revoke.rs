//! Gives locks back: what is dirty under them is made durable, and what is cached is dropped.
//!
//! What the kernel believes it has forgotten before: the lock client waits for that, or until its
//! time is over (`beliefs`).
//!
//! What this module deliberately doesn't know: when a lock is to be given back.

use crate::client::items::Range;
use crate::client::items::key::key_bytes;
use crate::client::mount::Mount;
use crate::lock::client::Action;
use crate::lock::{LockName, Mode};
use crate::node::More;
use outrider_hal::Instant;

/// Items dropped in a step.
const DROPS_PER_STEP: u32 = 256;

impl Mount<'_> {
    /// Goes on giving locks back, one dropping at a time.
    pub(in crate::client::mount) fn step_locks(&mut self, now: Instant) -> More {
        self.locks.handle_timeout(now);
        loop {
            if let Some((name, to)) = self.dropping {
                if to == Mode::Null
                    && self.items.invalidate(&lock_range(&name), DROPS_PER_STEP) == More::Yes
                {
                    return More::Yes;
                }
                self.dropping = None;
                self.counters.revokes += 1;
                self.locks.caches_dropped(now, &name);
            }
            match self.locks.poll_action() {
                None => return More::No,
                Some(Action::MakeDurable { name: _ }) => self.due.for_lock = true,
                Some(Action::DropCaches { name, to, pass: _ }) => self.dropping = Some((name, to)),
            }
        }
    }
}

/// The keys that a lock covers.
fn lock_range(name: &LockName) -> Range {
    let range = name.range();
    Range { first: key_bytes(&range.first()), last: key_bytes(&range.last()) }
}
