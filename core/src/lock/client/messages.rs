//! The lock client's protocol: messages from and to the server, and lock recovery.
//!
//! The leader keeps the locks only in memory. A new leader, in its new *term*, therefore asks each
//! client which locks it holds, which is *recovery*. Within a term, each grant of a lock has a
//! higher *generation*, which tells a late revoke from a current one. The argument is in
//! `docs/internals/proofs/locks.md`.

use super::kernel_cache::CachedState;
use super::narrowing::Hint;
use super::{LockClient, Phase, Refused, Reply, SessionState, Violation};
use crate::format::Term;
use crate::format::key::Key;
use crate::format::wire::message::Exclusions;
use crate::lock::{Held, LockName, Mode, Refusal, Scope, ToClient, ToServer};
use crate::mutant;
use outrider_hal::Instant;

impl LockClient<'_> {
    /// Starts a new term; messages of other terms are rejected from now on. If `recorded`, the
    /// server will recover the held locks, as the metadata server does in every term; otherwise it
    /// knows that none are held. During recovery nothing is sent, but held locks stay usable.
    /// Greeting the same term again has no effect.
    pub fn handle_greeting(&mut self, term: Term, recorded: bool) -> Result<(), Violation> {
        if term == self.term {
            return Ok(());
        }

        let is_old = term < self.term;
        mutant!(GrantOfOldTerm => let is_old = false);
        if is_old {
            return Err(Violation::Term);
        }
        if !recorded && !self.holds_nothing() {
            return Err(Violation::UnrecordedLocks);
        }

        // The held modes stay, but the new server has no record of them, or of any request.
        self.term = term;
        self.session_state = SessionState::Recovering;
        for slot in 0..self.table.slots_end() {
            let lock = &mut self.locks[slot as usize];
            lock.server_mode = Mode::Null;
            lock.generation = 0;
            lock.requested = Mode::Null;
            lock.retry_at = None;
            lock.retries = 0;
            if self.table.name(slot).is_some() {
                self.relist(slot);
            }
        }

        if !recorded {
            self.go_live();
        }
        Ok(())
    }

    /// Handles a message from the server of `term`.
    pub fn handle_message(
        &mut self,
        now: Instant,
        term: Term,
        message: &ToClient,
    ) -> Result<Reply, Violation> {
        mutant!(GrantOfOldTerm => let term = term.max(self.term));
        if term != self.term {
            return Err(Violation::Term);
        }

        let reply = match *message {
            ToClient::Grant { name, generation, mode } => {
                self.on_grant(now, name, generation, mode)?;
                Reply::Nothing
            }
            ToClient::Revoke { name, generation, to } => {
                self.on_revoke(now, name, generation, to)?;
                Reply::Nothing
            }
            ToClient::Refuse { name, mode, refusal } => {
                self.on_refuse(now, name, mode, refusal)?;
                Reply::Nothing
            }
            // The server also recovers a new client, which holds nothing yet.
            ToClient::Recover { from }
                if self.session_state == SessionState::Recovering || self.holds_nothing() =>
            {
                Reply::Batch(from)
            }
            ToClient::Recover { .. } => return Err(Violation::Unsolicited),
        };
        self.trim(now);
        Ok(reply)
    }

    /// Fills `batch` with the held locks from key `from` on, in name order, and returns their
    /// number. An empty batch ends recovery. A lock that is being revoked still counts as held.
    pub fn recover(&mut self, from: Key, batch: &mut [Held]) -> usize {
        assert!(!batch.is_empty(), "a batch must be able to hold something");

        // The table has no order. Insert each lock into the sorted batch, whose last may drop out.
        let mut len = 0;
        for slot in 0..self.table.slots_end() {
            let mode = self.locks[slot as usize].mode;
            let Some(name) = self.table.name(slot) else { continue };
            if mode == Mode::Null || name.start() < from {
                continue;
            }

            let at = batch[..len].partition_point(|held| held.name < name);
            if at < batch.len() {
                len = batch.len().min(len + 1);
                batch[at..len].rotate_right(1);
                batch[at] = Held { name, mode };
            }
        }

        for held in &batch[..len] {
            let slot = self.table.find(&held.name).expect("it has just been listed");
            self.locks[slot as usize].server_mode = held.mode;
            self.relist(slot);
        }

        if len == 0 && self.session_state == SessionState::Recovering {
            self.go_live();
        }
        len
    }

    fn holds_nothing(&self) -> bool {
        self.views().all(|view| view.mode == Mode::Null)
    }

    /// The next message for the server. `None` during recovery.
    pub fn poll_message(&mut self, now: Instant) -> Option<ToServer> {
        while let Some(slot) = self.outbox.pop_front(&mut self.in_outbox) {
            let message = self.due(slot);
            let lock = &mut self.locks[slot as usize];
            match message {
                Some(ToServer::Release { kept, .. }) => lock.server_mode = kept,
                Some(ToServer::Request { mode, .. }) => lock.requested = mode,
                None => continue,
            }
            self.relist(slot);
            self.trim(now);
            return message;
        }
        None
    }

    fn on_grant(
        &mut self,
        now: Instant,
        name: LockName,
        generation: u64,
        mode: Mode,
    ) -> Result<(), Violation> {
        let slot = self.table.find(&name).ok_or(Violation::Unsolicited)?;
        let lock = &mut self.locks[slot as usize];
        if lock.requested != mode || mode == Mode::Null {
            return Err(Violation::Unsolicited);
        }
        if generation <= lock.generation {
            return Err(Violation::Generation);
        }
        if lock.revoke.is_some() || !mode.covers(lock.mode) {
            return Err(Violation::Revoking);
        }

        // Without read access, another client may have written. So earlier copies are stale.
        if !lock.mode.reads() {
            self.refresh += 1;
            lock.refresh = self.refresh;
            self.excluded[slot as usize] = Exclusions::NONE;
            lock.cached = CachedState::since(now);
        }

        self.histories.on_grant(now, lock, &self.limits);
        lock.requested = Mode::Null;
        lock.retries = 0;
        lock.generation = generation;
        lock.mode = mode;
        lock.server_mode = mode;

        if let Scope::Inode(ino) = name.scope() {
            self.hints.note(ino, Hint::Separate);
        } else if let Scope::Group(_) = name.scope() {
            self.wake_inode_waiters(&name);
        }
        self.advance(now, slot);
        Ok(())
    }

    /// Handles a revoke. If the lock is already released, the release, sent or due, is the answer.
    fn on_revoke(
        &mut self,
        now: Instant,
        name: LockName,
        generation: u64,
        to: Mode,
    ) -> Result<(), Violation> {
        let Some(slot) = self.table.find(&name) else { return Ok(()) };
        let lock = &self.locks[slot as usize];
        if lock.server_mode == Mode::Null {
            // A lock that is held but not yet recovered cannot have been granted in this term.
            return if lock.mode == Mode::Null { Ok(()) } else { Err(Violation::Generation) };
        }

        // A revoke of an earlier grant has been answered by that grant's release.
        if generation < lock.generation {
            return Ok(());
        }
        if generation > lock.generation {
            return Err(Violation::Generation);
        }
        if !lock.server_mode.covers(to) {
            return Err(Violation::Revoking);
        }

        if !to.covers(lock.mode) {
            let lock = &mut self.locks[slot as usize];
            // A revocation in progress keeps its phase.
            let grace = match lock.revoke {
                None => self.histories.on_revoke(lock, to, &self.limits),
                Some(_) => self.limits.grace,
            };
            self.start_revoke(now, slot, to, Phase::Grace { until: now.plus(grace) });
        }
        Ok(())
    }

    fn on_refuse(
        &mut self,
        now: Instant,
        name: LockName,
        mode: Mode,
        refusal: Refusal,
    ) -> Result<(), Violation> {
        let slot = self.table.find(&name).ok_or(Violation::Unsolicited)?;
        let lock = &mut self.locks[slot as usize];
        if lock.requested != mode || mode == Mode::Null {
            return Err(Violation::Unsolicited);
        }
        lock.requested = Mode::Null;

        let is_final = match refusal {
            Refusal::Full | Refusal::ClientFull => {
                lock.retries += 1;
                lock.retries > self.limits.retries
            }
            Refusal::Recovering => false,
        };
        if !is_final {
            lock.retry_at = Some(now.plus(self.limits.retry));
        } else {
            // All waiters fail.
            lock.retries = 0;
            while let Some(index) = self.locks[slot as usize].waiters.front() {
                let op = index / self.limits.holds_per_op;
                self.unqueue_hold(index);
                self.ops[op as usize].result = Err(Refused::Server(refusal));
                self.ready.include(&mut self.in_ready, op);
            }
        }
        self.relist(slot);

        // The server lacks room for locks, so it gets one back.
        if refusal != Refusal::Recovering {
            self.release_idle(now);
        }
        Ok(())
    }

    /// The message that the lock's state calls for.
    pub(super) fn due(&self, slot: u32) -> Option<ToServer> {
        if self.session_state != SessionState::Live {
            return None;
        }
        let lock = &self.locks[slot as usize];
        let name = self.table.name(slot)?;

        if lock.server_mode != lock.mode {
            return Some(ToServer::Release { name, generation: lock.generation, kept: lock.mode });
        }

        let first = self.holds[lock.waiters.front()? as usize].mode;
        let mode = lock.needs(first);
        let may_ask =
            lock.requested == Mode::Null && lock.revoke.is_none() && lock.retry_at.is_none();
        (may_ask && mode != Mode::Null).then_some(ToServer::Request { name, mode })
    }

    fn go_live(&mut self) {
        self.session_state = SessionState::Live;
        for slot in 0..self.table.slots_end() {
            if self.table.name(slot).is_some() {
                self.relist(slot);
            }
        }
    }
}
