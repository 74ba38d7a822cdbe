//! Lock revocation: commits dirty items under the lock, then drops cached ones.
//!
//! The lock client decides the phases of a revoke, but knows neither items nor transactions. This
//! part carries out its two actions. See `docs/internals/routes.md`.
//!
//! The lock client requests the drop only after the kernel's caches have been invalidated, or their
//! TTL has expired: see [`kernel_cache`](super::kernel_cache).

use crate::client::fs::marks::{Cleared, Selection};
use crate::client::items::Range;
use crate::client::items::key::key_bytes;
use crate::client::node::commit::Commit;
use crate::client::node::engine::Engine;
use crate::format::key::KeyRange;
use crate::lock::client::Action;
use crate::lock::{LockName, Mode};
use crate::mutant;
use crate::node::{More, Next};
use outrider_hal::Instant;

/// Items dropped per step, in each span of a lock.
const DROPS_PER_STEP: u32 = 256;

/// The part of a mount that gives up locks.
#[derive(Debug, Default)]
pub(crate) struct Revokes {
    /// The lock whose cached items are being dropped, and the mode that it keeps.
    dropping: Option<(LockName, Mode)>,
}

impl Revokes {
    /// Carries out the lock client's actions, dropping one lock's items at a time.
    pub(crate) fn step(
        &mut self,
        now: Instant,
        has_lease: bool,
        commit: &mut Commit,
        engine: &mut Engine<'_>,
    ) -> Next {
        engine.locks.handle_timeout(now);

        loop {
            if let Some((name, to)) = self.dropping {
                // A lock that keeps a mode keeps its items.
                if to == Mode::Null && drop_some_items(&name, engine) == More::Yes {
                    return Next::Again;
                }

                self.dropping = None;
                engine.counters.revokes += 1;
                engine.locks.items_dropped(now, &name);
            }

            match engine.locks.poll_action() {
                None => return Next::Idle,
                Some(Action::MakeDurable { name }) => {
                    if engine.locks.has_marks(&name) {
                        clear_marks(now, name, has_lease, engine);
                    }
                    if engine.locks.needs_commit() || engine.locks.has_marks(&name) {
                        commit.request_for_revoke();
                    }
                }
                Some(Action::DropItems { name, to, pass: _ }) => {
                    self.dropping = Some((name, to));
                }
            }
        }
    }
}

/// Clears the marks under a lock, unless that must wait for a commit. No transaction begins without
/// the lease, so they then become doubts.
fn clear_marks(now: Instant, name: LockName, has_lease: bool, engine: &mut Engine<'_>) {
    let may_clear = has_lease;
    mutant!(MarkOutlivesLock => let may_clear = false);
    if !may_clear {
        engine.fs.abandon_marks_under(name);
    } else if engine.clear_marks(now, Selection::Under(name)) == Cleared::AfterCommit {
        return;
    }
    engine.locks.on_marks_cleared(now, &name);
}

/// Drops a bounded number of the items that are cached under a lock.
fn drop_some_items(name: &LockName, engine: &mut Engine<'_>) -> More {
    for span in engine.locks.spans(name) {
        if engine.items.invalidate(&cache_range(&span), DROPS_PER_STEP) == More::Yes {
            return More::Yes;
        }
    }
    More::No
}

fn cache_range(range: &KeyRange) -> Range {
    Range { first: key_bytes(&range.first()), last: key_bytes(&range.last()) }
}
