//! Evictions and farewells: what each part does when a client goes. The rules are in
//! `clients::evictions`.

use crate::file_locks::{ClientOp, Message};
use crate::format::ClientId;
use crate::format::wire::message::{EvictionCause, ServerAnswer};
use crate::node::Next;
use crate::server::Server;
use crate::server::clients::fence;
use crate::server::clients::members::{Eviction, MemberState};
use crate::server::events::ServerEvent;
use outrider_hal::Instant;

impl Server<'_> {
    /// Begins the evictions that are due, and advances those in progress.
    pub(in crate::server) fn step_departures(&mut self, now: Instant) -> Next {
        let next = self.courtesy.step(now, &mut self.clients, &mut self.log);
        if self.courtesy.is_check_due(now) {
            for at in 0..self.clients.members.all().len() {
                let Server { courtesy, clients, locks, voter, .. } = &*self;
                let member = &clients.members.all()[at];
                if member.is_courtesy()
                    && let Some(cause) = courtesy.eviction_cause(now, member, clients, locks, voter)
                {
                    self.begin_eviction(now, member.client, cause);
                }
            }
            self.courtesy.on_checked(now);
        }
        let is_creating = self.snapshots.has_unfinished();
        next | self.clients.step_evictions(
            now,
            is_creating,
            &mut self.locks,
            &mut self.requests.table,
        ) | fence::next_retry(now, &self.clients.members)
    }

    /// Evicts the courtesy clients for whose locks alone a request would be refused. The request
    /// then waits for their eviction.
    pub(super) fn evict_silent_holders(
        &mut self,
        now: Instant,
        client: ClientId,
        message: &Message<ClientOp>,
    ) {
        if !self.locks.is_blocked_only_by_silent(client, message, &self.clients) {
            return;
        }
        while let Some(holder) = self.locks.take_silent_holder(client, message, &self.clients) {
            self.begin_eviction(now, holder, EvictionCause::FileLock);
        }
    }

    /// Stops serving the client.
    pub(super) fn begin_eviction(&mut self, now: Instant, client: ClientId, cause: EvictionCause) {
        if let Some(session) = self.clients.sessions.find(client) {
            self.clients.sessions.dismiss(session);
            // Drops the refusals that were queued for it.
            self.locks.send_refusals(&self.commits, &mut self.clients, &mut self.log);
        }
        if let Some(member) = self.clients.members.find(client)
            && member.is_mounted()
        {
            member.state = MemberState::Evicting(Eviction::default());
            self.courtesy.on_eviction(now, client, cause, &self.clients, &mut self.log);
        }
        let dropped = self.compactions.forget(client, &mut self.clients.members);
        self.compactions.planner.on_evicted(dropped);
    }

    /// Called when an eviction is durable. `blocks` is the amount of the quarantined space.
    pub(super) fn on_evicted(&mut self, now: Instant, client: ClientId, blocks: u64) {
        self.log.push(ServerEvent::Evicted(client));
        if let Some(member) = self.clients.members.find(client) {
            self.locks.on_evicted(now, member, self.store.volume());
            if let MemberState::Evicting(mut eviction) = member.state {
                eviction.quarantined = blocks;
                member.state = MemberState::Evicted(eviction);
            }
        }
    }

    /// Called when a farewell is durable. Removes all state of the client.
    pub(super) fn on_left(&mut self, client: ClientId) {
        let member = self.clients.members.remove(client);
        let waiter = member.and_then(|member| member.fence_waiter);
        self.locks.on_left(client, member.is_none_or(|member| member.is_writer));
        self.log.push(ServerEvent::Left(client));
        if let Some(asked) = waiter {
            self.clients.answer(asked, Ok(ServerAnswer::Fence));
        }
    }
}
