//! Rejoins of a simulated mount, by the real [`Rejoin`].
//!
//! # Invariants
//!
//! * The cores that follow the first are carved at boot, each with an identity of its own.
//! * A core is replaced only while no block request is in flight. The block cache stays.

use super::Platform;
use crate::sim::rng::Rng;
use outrider_core::arena::Arena;
use outrider_core::client::node::{Mount, MountLimits, StartError};
use outrider_core::client::op::{Answer, Request, RequestId};
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_hal::Instant;
use outrider_hosted::mount::rejoin::handles::Handles;
use outrider_hosted::mount::rejoin::{Rejoin, RejoinCounters, RejoinPolicy, Task};

type Buffer = &'static mut [u8];

impl Platform {
    /// Lets the mount rejoin `times` times.
    ///
    /// # Errors
    ///
    /// Those of starting a mount.
    pub fn allow_rejoins(
        &mut self,
        arena: &mut Arena<'static>,
        limits: &MountLimits,
        (policy, times): (RejoinPolicy, usize),
        entropy: &mut Rng,
    ) -> Result<(), StartError> {
        for _ in 0..times {
            let mut config = Platform::config(self.mount.config().volume, entropy);
            config.shown_snapshots = self.mount.config().shown_snapshots;
            self.next_mounts.push(Mount::carve(arena, limits, &config)?);
        }
        self.rejoin = Some(Rejoin::new(policy, Handles::default()));
        self.rejoin_policy = policy;
        Ok(())
    }

    /// The statistics of rejoins since the boot, across reloads.
    #[must_use]
    pub fn rejoin_counters(&self) -> RejoinCounters {
        let own = self.rejoin.as_ref().map(Rejoin::counters).unwrap_or_default();
        let earlier = self.earlier_rejoins;
        RejoinCounters {
            evictions: earlier.evictions + own.evictions,
            rejoins: earlier.rejoins + own.rejoins,
            inodes_lost: earlier.inodes_lost + own.inodes_lost,
            files_lost: earlier.files_lost + own.files_lost,
            locks_lost: earlier.locks_lost + own.locks_lost,
            changes_refused: earlier.changes_refused + own.changes_refused,
            lost_files_open: own.lost_files_open,
        }
    }

    /// Whether the mount rejoins after its next eviction.
    #[must_use]
    pub fn has_rejoins_left(&self) -> bool {
        !self.next_mounts.is_empty()
    }

    /// Whether an invalidation is the current core's.
    #[must_use]
    pub fn is_current(&self, invalidation: &Invalidation) -> bool {
        self.rejoin.as_ref().is_none_or(|rejoin| rejoin.is_current(invalidation))
    }

    #[expect(clippy::result_large_err, reason = "a rejected request is returned whole")]
    pub(super) fn submit_to_core(
        &mut self,
        now: Instant,
        id: RequestId,
        request: Request<Buffer>,
    ) -> Result<(), Request<Buffer>> {
        match &mut self.rejoin {
            Some(rejoin) => rejoin.submit(&mut self.mount, now, id, request),
            None => self.mount.submit(now, id, request),
        }
    }

    pub(super) fn poll_core(&mut self) -> Option<(RequestId, Answer<Buffer>)> {
        match &mut self.rejoin {
            Some(rejoin) => rejoin.poll_answer(&mut self.mount),
            None => self.mount.poll_answer(),
        }
    }

    /// Takes the core's invalidations, and the tasks of a rejoin.
    pub(super) fn take_invalidations(&mut self) {
        let Some(rejoin) = &mut self.rejoin else {
            return self
                .invalidations
                .extend(std::iter::from_fn(|| self.mount.poll_invalidation()));
        };
        self.invalidations.extend(std::iter::from_fn(|| rejoin.poll_invalidation(&mut self.mount)));
        let tasks: Vec<Task> = std::iter::from_fn(|| rejoin.poll_task(&self.mount)).collect();
        self.rejoin_tasks.extend(tasks);
    }

    /// Whether the core is evicted, and the next step replaces it.
    pub(super) fn can_rejoin(&self) -> bool {
        let is_ready = self.rejoin.as_ref().is_some_and(|rejoin| rejoin.is_ready(&self.mount));
        is_ready && self.has_rejoins_left() && self.block_requests == 0 && self.blocked.is_empty()
    }

    /// Replaces an evicted core as soon as that is possible.
    pub(super) fn step_rejoin(&mut self, now: Instant) {
        let can_rejoin = self.can_rejoin();
        let Some(rejoin) = &mut self.rejoin else { return };
        if can_rejoin {
            let new = self.next_mounts.pop().expect("one is left");
            rejoin.replace(&mut self.mount, new, now);
        }
        rejoin.step(&mut self.mount, now);
    }
}
