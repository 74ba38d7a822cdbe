//! Dispatch of incoming requests and answers.
//!
//! # Invariants
//!
//! * No message is taken from a client unless `voter.may_act` holds.
//! * A query about in-memory state is answered at once. A message that reads or changes the trees
//!   becomes a request in the [table](crate::server::request::table), and is
//!   [executed](crate::server::dispatch::execute) in order.
//! * A message is removed from its session once its handling is decided. The client resends it to
//!   the next leader unless it was answered.

use crate::file_locks::Message;
use crate::format::account::Shard;
use crate::format::wire::message::{
    ClientAnswer, ClientRequest, Emitter, EvictionCause, FileLockList, Outcome, Payload, RootNow,
    ServerAnswer, WaiterList,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, Seq};
use crate::net::{Incoming, ServerSessionsEvent, SessionId};
use crate::server::Server;
use crate::server::clients::Asked;
use crate::server::clients::members::Member;
use crate::server::events::ServerEvent;
use crate::server::locks::cluster_locks::{ProtocolViolation, parse_held};
use crate::server::locks::file_locks::Records;
use crate::server::request::eviction::RecordUpdate;
use crate::server::request::table::Work;
use crate::server::request::trim::TrimState;
use crate::server::trace::WorkStep;
use crate::trace::TraceEvent;
use heapless::Vec;
use outrider_hal::Instant;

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

    /// Dispatches the message at the head of a session.
    fn on_message(&mut self, now: Instant, session: SessionId) {
        let client = self.clients.sessions.client(session).unwrap_or(ClientId(0));
        let known = self.clients.members.find(client).copied();
        let is_mounted = known.is_some_and(|known| known.is_mounted());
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
                if self.locks.on_lock_request(
                    now,
                    asked,
                    client,
                    &record,
                    &mut self.clients,
                    &mut self.log,
                ) == Err(ProtocolViolation)
                {
                    self.begin_eviction(now, client, EvictionCause::Other);
                }
                return;
            }
            ClientRequest::FileLocks(list) => {
                let list = Vec::from_slice(list.records()).expect("bounded by the message");
                let Some(asked) = self.take(now, session) else { return };
                if self.on_file_locks(now, asked, client, &list) == Err(ProtocolViolation) {
                    self.begin_eviction(now, client, EvictionCause::Other);
                }
                return;
            }
            ClientRequest::Orphans(inos) => {
                let inos = Vec::from_slice(inos.records()).expect("bounded by the message");
                let Some(asked) = self.take(now, session) else { return };
                return self.orphans.on_query(
                    asked,
                    &inos,
                    &self.store,
                    &self.locks,
                    &mut self.clients,
                    &mut self.courtesy,
                );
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
                if self.clients.on_fence_request(asked, &request) {
                    self.begin_eviction(now, request.client, EvictionCause::Other);
                }
                return;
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
                return self.client_info.report(now, asked, from, &mut self.clients);
            }
            ClientRequest::Waits(skip) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.report_waits(now, asked, skip);
            }
            ClientRequest::Holders(query) => {
                let Some(asked) = self.take(now, session) else { return };
                return self.locks.report_holders(asked, &query, &mut self.clients);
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
                self.client_info.insert(now, client, &client_info, &self.clients.members);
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
            ClientRequest::TestPreempt(key) => {
                match self.preempts.on_test(key, &self.voter, &self.clients.members) {
                    Ok(()) => Outcome::Done(ServerAnswer::TestPreempt),
                    Err(error) => Outcome::Failed(error, None),
                }
            }
            ClientRequest::AnnounceLimits(is_new) => {
                Outcome::Done(self.clients.on_announce_limits(is_new != 0))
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
            member.begin_leaving();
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
            Kind::Recover => held.and_then(|held| {
                self.locks.on_held(now, client, &held, &mut self.clients.members, &mut self.log)
            }),
            Kind::LockNotify | Kind::FileLockNotify if error.is_some() => Err(ProtocolViolation),
            Kind::RetainedFiles => error.map_or(Ok(()), |_| Err(ProtocolViolation)),
            Kind::PartialGrant => error.map_or(Ok(()), |_| Err(ProtocolViolation)),
            Kind::InUse => {
                self.orphans.on_in_use(session, name, used);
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
                self.preempts.on_answer(
                    client,
                    proof,
                    &self.voter,
                    &mut self.clients.members,
                    &mut self.log,
                );
                if proof.is_some() {
                    self.requests.recheck_quarantine(now);
                }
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
                if let Some(member) = self.clients.members.find(client) {
                    member.on_recalled(now, returned);
                }
                Ok(())
            }
            Kind::LockNotify | Kind::FileLockNotify => Ok(()),
            Kind::LimitsChanged => Ok(()),
            // The server sends no other requests.
            _ => Err(ProtocolViolation),
        };
        if result == Err(ProtocolViolation) {
            self.begin_eviction(now, client, EvictionCause::Other);
        }
    }

    /// Handles a client's batch of file lock messages.
    fn on_file_locks(
        &mut self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        records: &Records,
    ) -> Result<(), ProtocolViolation> {
        let mut answers = Records::new();
        for record in records {
            let message = Message::parse(record).map_err(|_| ProtocolViolation)?;
            self.evict_silent_holders(now, client, &message);
            let answer = self.locks.on_file_lock(
                client,
                &message,
                &mut self.clients.members,
                &mut self.log,
            )?;
            answers.push(answer).map_err(|_| ProtocolViolation)?;
        }
        let answers = FileLockList::new(&answers).map_err(|_| ProtocolViolation)?;
        self.clients.answer(asked, Ok(ServerAnswer::FileLocks(answers)));
        Ok(())
    }
}
