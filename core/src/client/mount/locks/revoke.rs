//! Lock revocation: commits dirty items under the lock, then drops cached ones.
//!
//! The lock client requests the drop only after the kernel's caches have been invalidated, or their
//! TTL has expired: see [`kernel_cache`](super::kernel_cache).

use crate::client::items::Range;
use crate::client::items::key::key_bytes;
use crate::client::mount::Mount;
use crate::format::key::KeyRange;
use crate::lock::Mode;
use crate::lock::client::Action;
use crate::node::More;
use outrider_hal::Instant;

/// Items dropped per step, in each span of a lock.
const DROPS_PER_STEP: u32 = 256;

impl Mount<'_> {
    /// Carries out the lock client's actions, dropping one lock's items at a time.
    pub(crate) fn step_revokes(&mut self, now: Instant) -> More {
        self.engine.locks.handle_timeout(now);
        loop {
            if let Some((name, to)) = self.locking.dropping {
                let mut spans = self.engine.locks.spans(&name).map(|span| cache_range(&span));
                if to == Mode::Null
                    && spans.any(|span| {
                        self.engine.items.invalidate(&span, DROPS_PER_STEP) == More::Yes
                    })
                {
                    return More::Yes;
                }
                self.locking.dropping = None;
                self.engine.counters.revokes += 1;
                self.engine.locks.items_dropped(now, &name);
            }
            match self.engine.locks.poll_action() {
                None => return More::No,
                Some(Action::MakeDurable { name: _ }) => self.commit.request_for_revoke(),
                Some(Action::DropItems { name, to, pass: _ }) => {
                    self.locking.dropping = Some((name, to));
                }
            }
        }
    }
}

fn cache_range(range: &KeyRange) -> Range {
    Range { first: key_bytes(&range.first()), last: key_bytes(&range.last()) }
}
