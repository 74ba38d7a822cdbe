//! Status reports about the server, its clients and lock waits.
//!
//! # Invariants
//!
//! * A report is built at once from memory. It never waits for a client, the device or recovery.
//! * Long reports are paginated. The state may change between pages.

use crate::format::BLOCK_BYTES;
use crate::format::ClientId;
use crate::format::snapshots::Era;
use crate::format::wire::message::{
    ClientLifecycle, ClientList, ClientStatusRecord, Health, LIST_RECORDS_MAX, LockWaitRecord,
    ServerAnswer, Statfs, Status, WaitList,
};
use crate::lock::Mode;
use crate::metrics::{ClientCounts, IncidentSummary, LeaderMetrics, SnapshotSummary};
use crate::server::Server;
use crate::server::asked::Asked;
use crate::server::clients::members::{Member, MemberState, Relocation, Retention};
use crate::server::relocations::may_relocate;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

fn ms(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

impl Server<'_> {
    /// The metrics of the volume, if this server leads it.
    #[must_use]
    pub fn metrics(&self, now: Instant) -> Option<LeaderMetrics> {
        self.serving().filter(|_| self.voter.may_act(now))?;
        let health = self.health(now);
        let clients = self.clients.members.all().iter().map(|it| self.client_status(now, it));
        let oldest = self.locks.cluster().waiting().map(|wait| wait.since).min();
        let stored = self.health[0].stored().ok();
        Some(LeaderMetrics {
            status: self.status(now),
            space: self.statfs(),
            clients: ClientCounts::of(clients, &health),
            lock_wait_ms: oldest.map_or(0, |since| ms(now.since(since))),
            health,
            bad_blocks: self.bad_blocks.entry(0, &self.voter, &self.log).summary,
            snapshots: self.snapshots.all().ok().map(|all| SnapshotSummary::new(all, stored)),
            incidents: stored.map(|stored| IncidentSummary::from(&stored.incidents)),
        })
    }

    pub(in crate::server) fn statfs(&self) -> Statfs {
        let (trees, blocks) = (&self.store.trees, self.store.volume().blocks());
        // Blocks that clients have borrowed ahead can be recalled, so they count as free.
        let lent = self.clients.members.lent_blocks();
        let free = trees.free.free_blocks() + self.store.freed_blocks();
        Statfs {
            blocks,
            blocks_free: (free + lent).saturating_sub(self.store.floors().data()),
            ino_next: trees.next_ino,
            blocks_saved: trees.saved_blocks,
            blocks_held: trees.held_blocks.saturating_add(self.store.floors().snapshots()),
        }
    }

    pub(super) fn status(&self, now: Instant) -> Status {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let leading = now.since(self.serving_since).as_millis();
        let (data_waiters, data_wait_ms) = self.waiters.summary(now);
        Status {
            data_waiters,
            data_wait_ms,
            term: self.store.term(),
            commit: self.commits.confirmed(),
            leading_ms: u64::try_from(leading).unwrap_or(u64::MAX),
            clients: count(self.clients.members.all().len()),
            clients_connected: count(self.clients.connected()),
            clients_recovering: count(self.locks.cluster().unrecovered().count()),
            clients_quarantined: count(
                self.clients.members.all().iter().filter(|m| m.is_evicting_or_evicted()).count(),
            ),
            locks: self.locks.cluster().granted(),
            lock_waiters: count(self.locks.cluster().waiting().count()),
            blocks_quarantined: self
                .clients
                .members
                .all()
                .iter()
                .filter_map(|member| Some(member.eviction()?.quarantined))
                .sum::<u64>()
                + self.requests.exposed.blocks(),
        }
    }

    pub(super) fn health(&self, now: Instant) -> Health {
        Health {
            evictions: self.log.counters.evictions,
            last_eviction: self.courtesy.last_eviction(now),
            recovery_ms: ms(self.config.timing.recovery),
            limit_ms: ms(self.clients.silence_limit()),
            frozen_ms: if self.freeze.is_commanded() { self.freeze.remaining_ms(now) } else { 0 },
            is_link_down: self.link.is_down(),
        }
    }

    /// Answers with the state of the clients whose id is at least `from`.
    pub(super) fn report_clients(&mut self, now: Instant, asked: Asked, from: ClientId) {
        let (mut list, mut from) = (Vec::<_, LIST_RECORDS_MAX>::new(), from);
        while let Some(member) = self.clients.members.first_from(from) {
            let (mut status, sessions) = (self.client_status(now, &member), &self.clients.sessions);
            // A program without encryption rejects the flag.
            if sessions.is_encrypted(asked.0)
                && sessions.find(member.client).is_some_and(|it| sessions.is_encrypted(it))
            {
                status.flags |= ClientStatusRecord::ENCRYPTED;
            }
            if list.push(status).is_err() {
                break;
            }
            from = member.client.next();
        }
        let list = ClientList::new(&list).expect("the server built this list");
        self.clients.answer(asked, Ok(ServerAnswer::Clients(list)));
    }

    fn client_status(&self, now: Instant, member: &Member) -> ClientStatusRecord {
        let client = member.client;
        let up = self.clients.is_connected(client);
        let mounted = member.is_mounted();
        let lost_at = self.clients.eviction_deadline(member).filter(|_| mounted && !up);
        let eviction = member.eviction().copied().unwrap_or_default();
        let exposes = eviction.era > Era(0);
        let locked_ms = match eviction.retention {
            _ if exposes => 0,
            Retention::Until(until) => ms(until.since(now)),
            Retention::UntilFenced => u32::MAX,
            Retention::Inactive | Retention::Over => 0,
        };
        let recovering = self.locks.cluster().unrecovered().any(|other| other == client);
        let connected = if up { ClientStatusRecord::CONNECTED } else { 0 };
        let recovering = if recovering { ClientStatusRecord::RECOVERING } else { 0 };
        let standing = match member.state {
            MemberState::Greeting => ClientLifecycle::Greeting,
            MemberState::Mounted { .. } => ClientLifecycle::Mounted,
            MemberState::Leaving(_) => ClientLifecycle::Leaving,
            MemberState::Evicting(_) => ClientLifecycle::Evicting,
            MemberState::Evicted(_) => ClientLifecycle::Evicted,
        };

        // No exposed block is freed before the newest evicted client is fenced.
        let is_newest = exposes && eviction.era == self.clients.members.newest_eviction();
        let exposed = if is_newest { self.requests.exposed.blocks() } else { 0 };
        let is_in_pass = eviction.relocation == Relocation::Begun;
        let unfit = if is_in_pass { self.relocations.unfit_blocks() } else { 0 };
        let unfit_mib = unfit.div_ceil((1 << 20) / BLOCK_BYTES as u64);
        ClientStatusRecord {
            client: client.into(),
            host_id: member.machine.host.0,
            boot_id: member.machine.boot.0,
            blocks_quarantined: (eviction.quarantined + exposed).into(),
            awaited_ms: lost_at.map_or(0, |at| ms(at.since(now))).into(),
            locked_ms: locked_ms.into(),
            fences_failed: eviction.fence_failures.into(),
            standing: standing as u8,
            flags: connected | recovering | self.exposure_flags(member),
            unfit_mib: u32::try_from(unfit_mib).unwrap_or(u32::MAX).into(),
        }
    }

    fn exposure_flags(&self, member: &Member) -> u8 {
        let all = self.clients.members.all();
        let has_only_readers = || {
            all.iter().any(|it| it.is_mounted() && it.is_read_only) && !all.iter().any(may_relocate)
        };
        let has_failed = member.needs_relocation() && self.relocations.has_failed();
        let exposes = match has_failed {
            true => ClientStatusRecord::EXPOSES | ClientStatusRecord::PASS_FAILED,
            false => ClientStatusRecord::EXPOSES,
        };
        match member.eviction() {
            Some(it) if it.era == Era(0) || it.files_slot.is_none() => 0,
            Some(_) if member.is_harmless() => {
                ClientStatusRecord::EXPOSES | ClientStatusRecord::RELOCATED
            }
            Some(_) if has_only_readers() => exposes | ClientStatusRecord::READ_IN_PLACE,
            Some(_) => exposes,
            None => 0,
        }
    }

    /// Answers with the lock waiters and holders, skipping the first `skip`.
    pub(super) fn report_waits(&mut self, now: Instant, asked: Asked, skip: u64) {
        let locks = &self.locks.cluster();
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        let waits = locks.waiting().skip(skip).take(LIST_RECORDS_MAX).map(|wait| {
            let mut others = locks.holders(&wait.name).filter(|held| held.client != wait.client);
            let holder = others.next();
            let is_retained = holder.is_some_and(|holder| holder.is_evicted);
            LockWaitRecord {
                waiter: wait.client.into(),
                holder: holder.map_or(ClientId(0), |holder| holder.client).into(),
                waits_ms: ms(now.since(wait.since)).into(),
                name: wait.name.start().into(),
                wanted: wait.wanted as u8,
                held: holder.map_or(Mode::Null, |holder| holder.mode) as u8,
                flags: if is_retained { LockWaitRecord::HOLDER_EVICTED } else { 0 },
                reserved: [0; 14],
            }
        });
        let waits: Vec<_, LIST_RECORDS_MAX> = waits.collect();
        let list = WaitList::new(&waits).expect("the server built this list");
        self.clients.answer(asked, Ok(ServerAnswer::Waits(list)));
    }
}
