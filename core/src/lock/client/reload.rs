//! Saving and restoring the cluster locks, with what the kernel caches under them.
//!
//! # Invariants
//!
//! * The successor holds the same grants, so the server notices nothing.
//! * A revocation in progress starts again from its first phase, with new invalidations.

use super::kernel_cache::CachedState;
use super::{LockClient, Phase, SessionState};
use crate::format::reload::{Record, RestoreError, Sink, narrow};
use crate::format::wire::message::Exclusions;
use crate::lock::{LockName, Mode};
use crate::mutant;
use outrider_hal::Instant;
use zerocopy::little_endian::U64;

fn parse_mode(field: u8) -> Result<Mode, RestoreError> {
    Mode::parse(field).map_err(|_| RestoreError::Invalid)
}

impl LockClient<'_> {
    /// Whether the leader has recovered the locks.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.session_state == SessionState::Live
    }

    /// Saves the locks. They are [live](Self::is_live) and clean, and no operation uses them.
    pub fn save(&self, sink: &mut Sink<'_>) {
        let term = U64::from(self.term).get();
        let LockClient { refresh: epoch, invalidations, cached_until, .. } = *self;
        sink(Record::Locks { term, epoch, invalidations, cached_until });
        for slot in 0..self.table.slots_end() {
            let Some(name) = self.table.name(slot) else { continue };
            let lock = &self.locks[slot as usize];
            let (revoke, cached) = (lock.revoke, lock.cached);
            mutant!(ReloadForgetsRevokes => let revoke = None);
            mutant!(ReloadForgetsKernelCache => let cached = CachedState::NONE);
            sink(Record::Lock {
                key: name.start(),
                mode: lock.mode as u8,
                server_mode: lock.server_mode as u8,
                requested: lock.requested as u8,
                pages: lock.pages.mode() as u8,
                generation: lock.generation,
                revoke: revoke.map(|revoke| revoke.to as u64),
                cached: cached.fields(),
                epoch: lock.refresh,
            });
            self.save_exclusions(&name, sink);
        }
    }

    /// Restores one of those records.
    pub fn restore(&mut self, now: Instant, record: &Record) -> Result<(), RestoreError> {
        match *record {
            Record::Locks { term, epoch, invalidations, cached_until } => {
                (self.term, self.session_state) = (U64::new(term).into(), SessionState::Live);
                (self.refresh, self.invalidations) = (epoch, invalidations);
                self.cached_until = cached_until;
                Ok(())
            }
            Record::Exclusions { first, bits } => self.restore_exclusions(first, &Exclusions(bits)),
            _ => self.restore_lock(now, record),
        }
    }

    fn restore_lock(&mut self, now: Instant, record: &Record) -> Result<(), RestoreError> {
        let Record::Lock {
            key,
            mode,
            server_mode,
            requested,
            pages,
            generation,
            revoke,
            cached,
            epoch,
        } = *record
        else {
            return Err(RestoreError::Unknown);
        };
        let name = LockName::parse(&key);
        let name = name.ok().filter(|name| self.table.find(name).is_none());
        let slot =
            self.table.insert(name.ok_or(RestoreError::Invalid)?).ok_or(RestoreError::Full)?;
        self.grow_locks(slot);
        let lock = &mut self.locks[slot as usize];
        (lock.mode, lock.server_mode) = (parse_mode(mode)?, parse_mode(server_mode)?);
        (lock.requested, lock.generation) = (parse_mode(requested)?, generation);
        (lock.refresh, lock.cached) = (epoch, CachedState::of_fields(cached));
        lock.pages.begin_read(parse_mode(pages)?);
        lock.pages.end_read();
        match revoke.map(narrow).transpose()? {
            Some(to) => self.start_revoke(now, slot, parse_mode(to)?, Phase::Grace { until: now }),
            None => self.relist(slot),
        }
        Ok(())
    }
}
