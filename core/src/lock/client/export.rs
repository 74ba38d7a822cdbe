//! Export and import of the cluster locks, with what the kernel caches under them.
//!
//! # Invariants
//!
//! * The successor holds the same grants, so the server notices nothing.
//! * A revocation in progress starts again from its first phase, with new invalidations.

use super::kernel_cache::CachedState;
use super::{LockClient, Phase, SessionState};
use crate::format::export::{ImportError, Sink, Tag, joined, key_fields, known, narrow, parse_key};
use crate::lock::{LockName, Mode};
use crate::mutant::{Mutant, is_active};
use outrider_hal::Instant;
use zerocopy::little_endian::U64;

fn parse_mode(field: u64) -> Result<Mode, ImportError> {
    Mode::parse(narrow(field)?).map_err(|_| ImportError::Invalid)
}

impl LockClient<'_> {
    /// Whether the leader has recovered the locks.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.session_state == SessionState::Live
    }

    /// Exports the locks. They are [live](Self::is_live) and clean, and no operation uses them.
    pub fn export(&self, sink: &mut Sink<'_>) {
        let term = U64::from(self.term).get();
        sink(Tag::Locks, &[term, self.refresh, self.invalidations, self.cached_until.0]);
        for slot in 0..self.table.slots_end() {
            let Some(name) = self.table.name(slot) else { continue };
            let lock = &self.locks[slot as usize];
            let modes = [lock.mode, lock.server_mode, lock.requested, lock.pages.mode()];
            let revoke = lock.revoke.filter(|_| !is_active(Mutant::ReloadForgetsRevokes));
            let cached = match is_active(Mutant::ReloadForgetsKernelCache) {
                true => CachedState::NONE,
                false => lock.cached,
            };
            let fields = joined::<15>(&[
                &key_fields(&name.start()),
                &modes.map(|mode| mode as u64),
                &[lock.generation, revoke.map_or(0, |revoke| 1 + revoke.to as u64)],
                &cached.fields(),
                &[lock.refresh],
            ]);
            sink(Tag::Lock, &fields);
            self.export_exclusions(&name, sink);
        }
    }

    /// Imports a [`Tag::Locks`] record.
    pub fn import_term(&mut self, fields: &[u64]) -> Result<(), ImportError> {
        let [term, epoch, invalidations, cached_until] = known(fields)?;
        (self.term, self.session_state) = (U64::new(term).into(), SessionState::Live);
        (self.refresh, self.invalidations) = (epoch, invalidations);
        self.cached_until = Instant(cached_until);
        Ok(())
    }

    /// Imports a [`Tag::Lock`] record.
    pub fn import_lock(&mut self, now: Instant, fields: &[u64]) -> Result<(), ImportError> {
        let [zone, first, kind, second, rest @ .., epoch] = known::<15>(fields)?;
        let [mode, server_mode, requested, pages, generation, revoke, cached @ ..] = rest;
        let name = LockName::parse(&parse_key([zone, first, kind, second])?);
        let name = name.ok().filter(|name| self.table.find(name).is_none());
        let slot = self.table.insert(name.ok_or(ImportError::Invalid)?).ok_or(ImportError::Full)?;
        self.grow_locks(slot);
        let lock = &mut self.locks[slot as usize];
        (lock.mode, lock.server_mode) = (parse_mode(mode)?, parse_mode(server_mode)?);
        (lock.requested, lock.generation) = (parse_mode(requested)?, generation);
        (lock.refresh, lock.cached) = (epoch, CachedState::of_fields(cached));
        lock.pages.begin_read(parse_mode(pages)?);
        lock.pages.end_read();
        match revoke.checked_sub(1) {
            Some(to) => self.start_revoke(now, slot, parse_mode(to)?, Phase::Grace { until: now }),
            None => self.relist(slot),
        }
        Ok(())
    }
}
