//! Dispatch of incoming greetings, requests and answers.
//!
//! # Invariants
//!
//! * No message is taken from a client unless `voter.may_act` holds.
//! * A query about in-memory state is answered at once. A message that reads or changes the trees
//!   becomes a request in the [table](crate::server::request::table), and is
//!   [executed](crate::server::request::execute) in order.
//! * A message is removed from its session once its handling is decided. The client resends it to
//!   the next leader unless it was answered.

use crate::format::account::Shard;
use crate::format::wire::greeting::{Greeting, Role};
use crate::format::wire::message::{
    ClientAnswer, ClientRequest, Emitter, Outcome, Payload, RootNow, ServerAnswer, WaiterList,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, Seq};
use crate::mutant::{Mutant, is_active};
use crate::net::{Incoming, ServerSessionsEvent, SessionId};
use crate::server::Server;
use crate::server::clients::Asked;
use crate::server::clients::members::{Member, MemberState};
use crate::server::events::ServerEvent;
use crate::server::locks::cluster_locks::{ProtocolViolation, parse_held};
use crate::server::request::eviction::RecordUpdate;
use crate::server::request::table::{Stage, Work};
use crate::server::request::trim::TrimState;
use crate::server::trace::WorkStep;
use crate::trace::TraceEvent;
use heapless::Vec;
use outrider_hal::{Instant, StreamId};

impl Server<'_> {
    /// Processes received messages, unless the leader's lease has expired.
    pub(in crate::server) fn step_sessions(&mut self, now: Instant) {
        self.clients.sessions.step(now);
        if self.serving().is_some() && !self.voter.may_act(now) {
            return;
        }
        while let Some(event) = self.clients.sessions.poll_event() {
            match event {
                ServerSessionsEvent::Greeted(stream, greeting) => {
                    self.on_greeted(now, stream, &greeting);
                }
                ServerSessionsEvent::Message(session) => self.on_message(now, session),
                ServerSessionsEvent::Up(session) => {
                    if let Some(client) = self.clients.sessions.client(session) {
                        self.log.push(ServerEvent::Up(client));
                    }
                }
                ServerSessionsEvent::Down(session, end) => {
                    if let Some(client) = self.clients.sessions.client(session) {
                        self.log.push(ServerEvent::Down(client, end));
                    }
                }
            }
        }
        while let Some(stream) = self.probes.poll_answer(|writes| self.voter.has_written(writes)) {
            self.clients.sessions.answer_probe(now, stream);
        }
        let mounts = self.probes.reaching(now, &self.clients);
        self.voter.mounts_reaching(self.link.mounts_to_publish(now, mounts, &self.voter));
    }

    fn on_greeted(&mut self, now: Instant, stream: StreamId, greeting: &Greeting) {
        match greeting.role {
            Role::Mount | Role::Admin if self.serving().is_none() => {
                self.clients.sessions.refuse(now, stream, ErrorCode::NotLeader);
            }
            Role::Mount => {
                if let Err(error) = self.greet(now, stream, greeting) {
                    self.log.counters.refused += 1;
                    self.clients.sessions.refuse(now, stream, error);
                }
            }
            Role::ReachProbe => {
                self.log.counters.reach_probes += 1;
                if self.probes.record(now, greeting.nonce, greeting.term) {
                    self.voter.start_fast_polling(now);
                }
                match self.serving() {
                    None => self.clients.sessions.answer_probe(now, stream),
                    Some(_) => {
                        if !self.probes.wait(stream, self.voter.write_again()) {
                            self.clients.sessions.refuse(now, stream, ErrorCode::Busy);
                        }
                    }
                }
            }
            Role::Admin => {
                // If the limit is reached, the connection has been refused with a reason.
                let _ = self.clients.sessions.admit_admin(now, stream);
            }
        }
    }

    /// Handles a client's greeting. A known client is admitted; a new one gets a record first.
    fn greet(
        &mut self,
        now: Instant,
        stream: StreamId,
        greeting: &Greeting,
    ) -> Result<(), ErrorCode> {
        // A later leader has welcomed the client, so this leader's record of it is stale.
        if self.serving().is_none_or(|term| greeting.term > term) {
            return Err(ErrorCode::Stale);
        }
        let is_it = |known: &&Member| match greeting.client {
            Some(client) => known.client == client,
            None => known.nonce == greeting.nonce && !is_active(Mutant::GreetingWithoutNonce),
        };
        let known = self.clients.members.all().iter().find(is_it).copied();
        let Some(Member { client, nonce, state, .. }) = known else {
            return match greeting.client {
                // Its farewell was executed, but the answer was lost.
                Some(client) if greeting.farewell => {
                    let _ = self.clients.sessions.admit(now, stream, client);
                    Ok(())
                }
                Some(_) => Err(ErrorCode::Evicted),
                None if self.settings.is_too_old(stream, &self.config.volume, &self.clients) => {
                    Err(ErrorCode::BadFeature)
                }
                None => self.begin_greeting(stream, greeting),
            };
        };
        if nonce != greeting.nonce {
            return Err(ErrorCode::Invalid);
        }
        match state {
            MemberState::Greeting | MemberState::Leaving | MemberState::Evicting => {
                Err(ErrorCode::Busy)
            }
            MemberState::Evicted if greeting.farewell => {
                // The client reports that it has stopped, which ends its quarantine.
                let _ = self.clients.sessions.admit(now, stream, client);
                Ok(())
            }
            MemberState::Evicted => Err(ErrorCode::Evicted),
            MemberState::Mounted => {
                self.admit(now, stream, client);
                Ok(())
            }
        }
    }

    /// Begins to create the record of a new client, unless that is already in progress.
    fn begin_greeting(&mut self, stream: StreamId, greeting: &Greeting) -> Result<(), ErrorCode> {
        let is_pending = self.requests.table.slots.iter().any(|slot| {
            slot.stage != Stage::Free
                && matches!(slot.work, Work::Greet { nonce, .. } if nonce == greeting.nonce)
        });
        if is_pending || self.freeze.is_active() {
            return Err(ErrorCode::Busy);
        }
        if self.clients.members.is_full() {
            self.clients.courtesy.on_record_needed();
        }
        let (nonce, machine, client) = (greeting.nonce, greeting.machine, ClientId(0));
        let work = Work::Greet { stream, nonce, machine, client };
        self.requests.table.begin(work, client).map(drop)
    }

    /// Dispatches the message at the head of a session.
    fn on_message(&mut self, now: Instant, session: SessionId) {
        let client = self.clients.sessions.client(session).unwrap_or(ClientId(0));
        let known = self.clients.members.find(client).copied();
        let is_mounted = known.is_some_and(|known| known.state == MemberState::Mounted);
        let Some(incoming) = self.clients.sessions.head(session) else { return };
        let Incoming::Request(request) = incoming else {
            return self.on_answer(now, session, client);
        };
        let kind = request.kind();
        self.log.tracer.emit(now, TraceEvent::MessageReceived { client, kind });
        let waiters;
        let list = |page| WaiterList::new(page).expect("the server built this list");
        let answer = match request {
            ClientRequest::Transaction(_)
            | ClientRequest::Declare(_)
            | ClientRequest::Registered(_)
            | ClientRequest::Loan(_)
            | ClientRequest::Trim(_)
            | ClientRequest::LockRequest(_)
            | ClientRequest::Orphans(_)
            | ClientRequest::FileLocks(_)
            | ClientRequest::CompactReady(_)
            | ClientRequest::Shard
            | ClientRequest::ReportWaiters(_)
            | ClientRequest::WatchWaiters
            | ClientRequest::AnnounceLimits(_)
            | ClientRequest::Compacted(_)
                if !is_mounted =>
            {
                Outcome::Failed(ErrorCode::Evicted, None)
            }
            // These become requests in the table.
            ClientRequest::Transaction(request) => {
                let (work, number) = (Work::Transaction { seq_next: Seq(0) }, request.number);
                return self.begin_request(now, session, work, number);
            }
            ClientRequest::Loan(request) => {
                let number = request.number;
                return self.begin_request(now, session, Work::Loan, number);
            }
            ClientRequest::Declare(_) if self.config.volume.has_declarations() => {
                return self.begin_request(now, session, Work::Declare, 0);
            }
            ClientRequest::Declare(_) => Outcome::Failed(ErrorCode::Invalid, None),
            ClientRequest::Trim(_) if self.requests.is_trimming(client) => {
                Outcome::Failed(ErrorCode::Busy, None)
            }
            ClientRequest::Trim(request) => {
                return self.begin_request(now, session, Work::Trim(TrimState::new(request)), 0);
            }
            ClientRequest::Shard
                if self.config.volume.has_quotas() || self.config.volume.has_archive() =>
            {
                return self.begin_request(now, session, Work::Shard(Shard::FIRST), 0);
            }
            ClientRequest::Shard => Outcome::Failed(ErrorCode::BadFeature, None),
            ClientRequest::Compacted(_) => {
                return self.begin_request(now, session, Work::Compacted { failed: None }, 0);
            }
            ClientRequest::CompactReady(ready) => {
                let work = Work::CompactReady { at_once: ready.at_once };
                return self.begin_request(now, session, work, 0);
            }
            ClientRequest::Registered(registered) => {
                let update = RecordUpdate::Preemptible(registered.is_preemptible);
                return self.begin_request(now, session, Work::UpdateRecord(update), 0);
            }
            ClientRequest::Farewell if known.is_some() => {
                return self.begin_request(now, session, Work::Farewell, 0);
            }
            // These are answered by their handlers, possibly later.
            ClientRequest::LockRequest(record) => {
                let Some(asked) = self.take(now, session) else { return };
                if self.on_lock_request(now, asked, client, &record) == Err(ProtocolViolation) {
                    self.begin_eviction(client);
                }
                return;
            }
            ClientRequest::FileLocks(list) => {
                let list = Vec::from_slice(list.records()).expect("bounded by the message");
                let Some(asked) = self.take(now, session) else { return };
                if self.on_file_locks(asked, client, &list) == Err(ProtocolViolation) {
                    self.begin_eviction(client);
                }
                return;
            }
            ClientRequest::Orphans(inos) => {
                let inos = Vec::from_slice(inos.records()).expect("bounded by the message");
                let Some(asked) = self.take(now, session) else { return };
                return self.on_orphans(asked, &inos);
            }
            ClientRequest::Pin(request) => {
                let Some(asked) = self.take(now, session) else { return };
                self.readers.step(now, &mut self.store, &mut self.clients, &mut self.log);
                let pin = self.readers.on_pin(
                    now,
                    asked,
                    &request,
                    &self.freeze,
                    &mut self.store,
                    &mut self.commits,
                );
                let Some(pin) = pin.transpose() else { return };
                return self.clients.answer(asked, pin.map(ServerAnswer::Pin));
            }
            ClientRequest::Freeze(request) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.freeze.on_freeze(now, asked, &request, &mut self.clients);
            }
            ClientRequest::Thaw(token) => {
                let Some(asked) = self.take(now, session) else { return };
                self.step_freeze(now);
                let check = || self.claims.begin(now, &mut self.voter);
                return self.freeze.on_thaw(
                    now,
                    asked,
                    token,
                    check,
                    &mut self.clients,
                    &mut self.log,
                );
            }
            ClientRequest::Fence(request) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.on_fence_request(asked, &request);
            }
            ClientRequest::Configure(wanted) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.settings.on_configure(
                    now,
                    asked,
                    &wanted,
                    &self.config.volume,
                    &mut self.voter,
                    &mut self.clients,
                );
            }
            ClientRequest::ReportBadBlock(bad) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.bad_blocks.on_report(
                    now,
                    asked,
                    bad,
                    &self.config.volume,
                    &mut self.voter,
                    &mut self.clients,
                );
            }
            ClientRequest::Clients(from) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.report_clients(now, asked, from);
            }
            ClientRequest::ListClientInfo(from) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.report_client_info(now, asked, from);
            }
            ClientRequest::Waits(skip) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.report_waits(now, asked, skip);
            }
            ClientRequest::Holders(query) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.report_holders(asked, &query);
            }
            ClientRequest::WatchWaiters => {
                let Some(asked) = self.take(now, session) else { return };
                if let Some(member) = self.clients.members.find(client) {
                    member.watch.on_request(asked);
                }
                return self.waiters.answer_watches(&mut self.clients, None);
            }
            // These are answered at once.
            ClientRequest::ReportWaiters(_) if !self.config.volume.has_archive() => {
                Outcome::Failed(ErrorCode::BadFeature, None)
            }
            ClientRequest::ReportWaiters(report) => {
                waiters = self.waiters.report(now, client, &report);
                let ending = report.bytes().is_empty().then_some(client);
                self.waiters.answer_watches(&mut self.clients, ending);
                Outcome::Done(ServerAnswer::ReportWaiters(list(&waiters)))
            }
            ClientRequest::ListWaiters(from) => {
                if let Some(member) = self.clients.members.find(client) {
                    member.watch.on_listed();
                }
                waiters = self.waiters.page(now, from);
                Outcome::Done(ServerAnswer::ListWaiters(list(&waiters)))
            }
            ClientRequest::RefuseWaiters(refusal) => {
                let count = self.waiters.refuse(now, &refusal);
                Outcome::Done(ServerAnswer::RefuseWaiters(count))
            }
            ClientRequest::SetClientInfo(client_info) => {
                self.clients.set_info(now, client, &client_info);
                Outcome::Done(ServerAnswer::SetClientInfo)
            }
            ClientRequest::ListBadBlocks(from) => Outcome::Done(ServerAnswer::ListBadBlocks(
                self.bad_blocks.entry(from, &self.voter, &self.log),
            )),
            ClientRequest::ScrubFinished(scrub) => {
                self.bad_blocks.on_scrub_finished(
                    now,
                    scrub,
                    &mut self.compactions.planner,
                    &mut self.log,
                );
                Outcome::Done(ServerAnswer::ScrubFinished)
            }
            ClientRequest::GetSettings => {
                Outcome::Done(ServerAnswer::GetSettings(*self.config.volume.settings()))
            }
            ClientRequest::TestPreempt(key) => match self.on_preempt_test(key) {
                Ok(()) => Outcome::Done(ServerAnswer::TestPreempt),
                Err(error) => Outcome::Failed(error, None),
            },
            ClientRequest::AnnounceLimits(is_new) => {
                Outcome::Done(self.on_announce_limits(is_new != 0))
            }
            ClientRequest::Farewell => Outcome::Done(ServerAnswer::Farewell),
            ClientRequest::Root => Outcome::Done(self.root_now(known)),
            ClientRequest::Statfs => Outcome::Done(self.statfs()),
            ClientRequest::Health => Outcome::Done(self.health(now)),
            ClientRequest::Status => Outcome::Done(self.status(now)),
        };
        self.answer_head(now, session, &answer);
    }

    /// Removes the message at the head of a session. It is answered in this term or never.
    fn take(&mut self, now: Instant, session: SessionId) -> Option<Asked> {
        let ticket = self.clients.sessions.take(now, session)?;
        self.clients.sessions.recorded(session, ticket);
        Some((session, ticket))
    }

    /// Answers the message at the head of a session, which needs no further work.
    fn answer_head(
        &mut self,
        now: Instant,
        session: SessionId,
        answer: &Outcome<ServerAnswer<'_>>,
    ) {
        let Some(ticket) = self.clients.sessions.take(now, session) else { return };
        // The session exists: its message was just received.
        let _ = self.clients.sessions.answer(session, ticket, answer);
    }

    /// Turns the message at the head of a session into a request. `number` is the client's number
    /// for it.
    fn begin_request(&mut self, now: Instant, session: SessionId, work: Work, number: u64) {
        let client = self.clients.sessions.client(session).unwrap_or(ClientId(0));
        let leaves = matches!(work, Work::Farewell);
        let compacts_nothing = leaves || matches!(work, Work::CompactReady { .. });
        let index = match self.requests.table.begin(work, client) {
            Ok(index) => index,
            Err(error) => {
                return self.answer_head(now, session, &Outcome::Failed(error, None));
            }
        };
        let slot = &mut self.requests.table.slots[index];
        if let Some(Incoming::Request(request)) = self.clients.sessions.head(session) {
            let mut emitter = Emitter::new(slot.payload);
            request.emit(&mut emitter);
            (slot.payload_len, slot.number) = (emitter.used(), number);
        }
        let Some(ticket) = self.clients.sessions.take(now, session) else { return };
        // The client resends it to the next leader, and need not resend it to this one.
        self.clients.sessions.recorded(session, ticket);
        slot.asked = Some((session, ticket));
        self.log.trace_work(now, &self.requests.table.slots[index], WorkStep::Queued);
        if compacts_nothing {
            self.compactions.forget(client, &mut self.clients.members);
        }
        if let Some(member) = self.clients.members.find(client).filter(|_| leaves) {
            member.state = MemberState::Leaving;
        }
    }

    fn root_now(&self, requester: Option<Member>) -> ServerAnswer<'static> {
        ServerAnswer::Root(RootNow {
            root: self.commits.root(),
            seq_stable: self.commits.stable(),
            seq_open: requester.map_or(Seq(0), |member| member.seq),
        })
    }

    /// Handles a client's answer at the head of a session.
    fn on_answer(&mut self, now: Instant, session: SessionId, client: ClientId) {
        let Some(Incoming::Answer(name, outcome)) = self.clients.sessions.head(session) else {
            return;
        };
        let (error, held) = (outcome.error(), parse_held(&outcome));
        let (mut used, mut returned) = (None, 0);
        let mut readiness = None;
        let mut proof = None;
        match outcome {
            Outcome::Done(ClientAnswer::InUse(inos)) => used = Some(inos),
            Outcome::Done(ClientAnswer::SettingsNotify(answer)) => readiness = Some(answer),
            Outcome::Done(ClientAnswer::Preempt(preempt)) => proof = Some(preempt),
            Outcome::Done(ClientAnswer::Recall(blocks)) => returned = blocks,
            Outcome::Done(_) | Outcome::Failed(..) => {}
        }
        let Some(asked) = self.take(now, session) else { return };
        let result = match asked.1.kind() {
            Kind::Recover => held.and_then(|held| self.on_held(now, client, &held)),
            Kind::LockNotify | Kind::FileLockNotify if error.is_some() => Err(ProtocolViolation),
            Kind::RetainedFiles => error.map_or(Ok(()), |_| Err(ProtocolViolation)),
            Kind::PartialGrant => error.map_or(Ok(()), |_| Err(ProtocolViolation)),
            Kind::InUse => {
                self.locks.on_in_use(session, name, used);
                Ok(())
            }
            Kind::Compact => {
                self.compactions.on_answer(now, client, name, error, &mut self.clients.members);
                Ok(())
            }
            Kind::SettingsNotify => {
                if let (Some(member), Some(_)) = (self.clients.members.find(client), readiness) {
                    member.notices.answer = readiness;
                }
                readiness.map(drop).ok_or(ProtocolViolation)
            }
            Kind::Preempt => {
                self.on_preempted(now, client, proof);
                Ok(())
            }
            Kind::Quiesce => {
                self.freeze.on_quiesced(client, error, &mut self.clients, &mut self.log);
                Ok(())
            }
            Kind::Unfreeze => {
                self.freeze.on_unfrozen(client, error, &mut self.clients, &mut self.log);
                Ok(())
            }
            Kind::Recall => {
                self.on_recalled(now, client, returned);
                Ok(())
            }
            Kind::LockNotify | Kind::FileLockNotify => Ok(()),
            Kind::LimitsChanged => Ok(()),
            // The server sends no other requests.
            _ => Err(ProtocolViolation),
        };
        if result == Err(ProtocolViolation) {
            self.begin_eviction(client);
        }
    }
}
