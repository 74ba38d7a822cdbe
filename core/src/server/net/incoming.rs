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
    ClientAnswer, ClientRequest, Emitter, Outcome, Payload, RootNow, ServerAnswer, Verdict,
    WaiterList,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, Seq};
use crate::mutant::{Mutant, is_active};
use crate::net::{Incoming, ServerSessionsEvent, SessionId, Ticket};
use crate::server::Server;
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
        self.sessions.step(now);
        if self.serving().is_some() && !self.voter.may_act(now) {
            return;
        }
        while let Some(event) = self.sessions.poll_event() {
            match event {
                ServerSessionsEvent::Greeted(stream, greeting) => {
                    self.on_greeted(now, stream, &greeting);
                }
                ServerSessionsEvent::Message(session) => self.on_message(now, session),
                ServerSessionsEvent::Up(session) => {
                    if let Some(client) = self.sessions.client(session) {
                        self.events.push(ServerEvent::Up(client));
                    }
                }
                ServerSessionsEvent::Down(session, end) => {
                    if let Some(client) = self.sessions.client(session) {
                        self.events.push(ServerEvent::Down(client, end));
                    }
                }
            }
        }
        while let Some(stream) =
            self.net.probes.poll_answer(|writes| self.voter.has_written(writes))
        {
            self.sessions.answer_probe(now, stream);
        }
        let mounts = self.connected() + self.probing_clients(now);
        self.voter.mounts_reaching(self.mounts_to_publish(now, mounts));
    }

    fn on_greeted(&mut self, now: Instant, stream: StreamId, greeting: &Greeting) {
        match greeting.role {
            Role::Mount | Role::Admin if self.serving().is_none() => {
                self.sessions.refuse(now, stream, ErrorCode::NotLeader);
            }
            Role::Mount => {
                if let Err(error) = self.greet(now, stream, greeting) {
                    self.counters.refused += 1;
                    self.sessions.refuse(now, stream, error);
                }
            }
            Role::ReachProbe => {
                self.counters.reach_probes += 1;
                if self.net.probes.record(now, greeting.nonce, greeting.term) {
                    self.voter.start_fast_polling(now);
                }
                match self.serving() {
                    None => self.sessions.answer_probe(now, stream),
                    Some(_) => {
                        if !self.net.probes.wait(stream, self.voter.write_again()) {
                            self.sessions.refuse(now, stream, ErrorCode::Busy);
                        }
                    }
                }
            }
            Role::Admin => {
                // If the limit is reached, the connection has been refused with a reason.
                let _ = self.sessions.admit_admin(now, stream);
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
        let known = self.leader.clients.members.all().iter().find(is_it).copied();
        let Some(Member { client, nonce, state, .. }) = known else {
            return match greeting.client {
                // Its farewell was executed, but the answer was lost.
                Some(client) if greeting.farewell => {
                    let _ = self.sessions.admit(now, stream, client);
                    Ok(())
                }
                Some(_) => Err(ErrorCode::Evicted),
                None if self.lacks_settings(stream) => Err(ErrorCode::BadFeature),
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
                let _ = self.sessions.admit(now, stream, client);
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
        let is_pending = self.leader.requests.table.slots.iter().any(|slot| {
            slot.stage != Stage::Free
                && matches!(slot.work, Work::Greet { nonce, .. } if nonce == greeting.nonce)
        });
        if is_pending || self.leader.freeze.is_active() {
            return Err(ErrorCode::Busy);
        }
        if self.leader.clients.members.is_full() {
            self.leader.clients.courtesy.on_record_needed();
        }
        let (nonce, machine, client) = (greeting.nonce, greeting.machine, ClientId(0));
        let work = Work::Greet { stream, nonce, machine, client };
        self.leader.requests.table.begin(work, client).map(drop)
    }

    /// Dispatches the message at the head of a session.
    fn on_message(&mut self, now: Instant, session: SessionId) {
        let client = self.sessions.client(session).unwrap_or(ClientId(0));
        let known = self.leader.clients.members.find(client).copied();
        let is_mounted = known.is_some_and(|known| known.state == MemberState::Mounted);
        let Some(incoming) = self.sessions.head(session) else { return };
        let Incoming::Request(request) = incoming else {
            return self.on_answer(now, session, client);
        };
        let kind = request.kind();
        self.trace.tracer.emit(now, TraceEvent::MessageReceived { client, kind });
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
            ClientRequest::Trim(_) if self.leader.requests.is_trimming(client) => {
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
                let Some(ticket) = self.take(now, session) else { return };
                if self.on_lock_request(now, session, ticket, client, &record)
                    == Err(ProtocolViolation)
                {
                    self.begin_eviction(client);
                }
                return;
            }
            ClientRequest::FileLocks(asked) => {
                let asked = Vec::from_slice(asked.records()).expect("bounded by the message");
                let Some(ticket) = self.take(now, session) else { return };
                if self.on_file_locks(session, ticket, client, &asked) == Err(ProtocolViolation) {
                    self.begin_eviction(client);
                }
                return;
            }
            ClientRequest::Orphans(inos) => {
                let inos = Vec::from_slice(inos.records()).expect("bounded by the message");
                let Some(ticket) = self.take(now, session) else { return };
                return self.on_orphans(session, ticket, &inos);
            }
            ClientRequest::Pin(request) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.on_pin(now, session, ticket, &request);
            }
            ClientRequest::Freeze(request) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.on_freeze(now, (session, ticket), &request);
            }
            ClientRequest::Thaw(token) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.on_thaw(now, (session, ticket), token);
            }
            ClientRequest::Fence(request) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.on_fence_request(session, ticket, &request);
            }
            ClientRequest::Configure(wanted) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.on_configure(now, (session, ticket), &wanted);
            }
            ClientRequest::ReportBadBlock(bad) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.on_bad_block_report(now, session, ticket, bad);
            }
            ClientRequest::Clients(from) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.report_clients(now, session, ticket, from);
            }
            ClientRequest::ListClientInfo(from) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.report_client_info(now, session, ticket, from);
            }
            ClientRequest::Waits(skip) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.report_waits(now, session, ticket, skip);
            }
            ClientRequest::Holders(asked) => {
                let Some(ticket) = self.take(now, session) else { return };
                return self.report_holders(session, ticket, &asked);
            }
            ClientRequest::WatchWaiters => {
                let Some(ticket) = self.take(now, session) else { return };
                if let Some(member) = self.leader.clients.members.find(client) {
                    member.watch.on_request(session, ticket);
                }
                return self.answer_watches(None);
            }
            // These are answered at once.
            ClientRequest::ReportWaiters(_) if !self.config.volume.has_archive() => {
                Outcome::Failed(ErrorCode::BadFeature, None)
            }
            ClientRequest::ReportWaiters(report) => {
                waiters = self.leader.admin.waiters.report(now, client, &report);
                self.answer_watches(report.bytes().is_empty().then_some(client));
                Outcome::Done(ServerAnswer::ReportWaiters(list(&waiters)))
            }
            ClientRequest::ListWaiters(from) => {
                if let Some(member) = self.leader.clients.members.find(client) {
                    member.watch.on_listed();
                }
                waiters = self.leader.admin.waiters.page(now, from);
                Outcome::Done(ServerAnswer::ListWaiters(list(&waiters)))
            }
            ClientRequest::RefuseWaiters(refusal) => {
                let count = self.leader.admin.waiters.refuse(now, &refusal);
                Outcome::Done(ServerAnswer::RefuseWaiters(count))
            }
            ClientRequest::SetClientInfo(client_info) => {
                self.leader.clients.set_info(now, client, &client_info);
                Outcome::Done(ServerAnswer::SetClientInfo)
            }
            ClientRequest::ListBadBlocks(from) => {
                Outcome::Done(ServerAnswer::ListBadBlocks(self.bad_block_entry(from)))
            }
            ClientRequest::ScrubFinished(scrub) => {
                self.on_scrub_finished(now, scrub);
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
    fn take(&mut self, now: Instant, session: SessionId) -> Option<Ticket> {
        let ticket = self.sessions.take(now, session)?;
        self.sessions.recorded(session, ticket);
        Some(ticket)
    }

    /// Answers the message at the head of a session, which needs no further work.
    fn answer_head(
        &mut self,
        now: Instant,
        session: SessionId,
        answer: &Outcome<ServerAnswer<'_>>,
    ) {
        let Some(ticket) = self.sessions.take(now, session) else { return };
        // The session exists: its message was just received.
        let _ = self.sessions.answer(session, ticket, answer);
    }

    fn answer_watches(&mut self, ending: Option<ClientId>) {
        let members = self.leader.clients.members.all_mut();
        self.leader.admin.waiters.answer_watches(members, &mut self.sessions, ending);
    }

    /// Answers the report of a bad block.
    pub(in crate::server) fn send_verdict(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        verdict: Result<Verdict, ErrorCode>,
    ) {
        let outcome = match verdict {
            Ok(verdict) => Outcome::Done(ServerAnswer::ReportBadBlock(verdict)),
            Err(error) => Outcome::Failed(error, None),
        };
        // The session may have ended.
        let _ = self.sessions.answer(session, ticket, &outcome);
    }

    /// Turns the message at the head of a session into a request. `number` is the client's number
    /// for it.
    fn begin_request(&mut self, now: Instant, session: SessionId, work: Work, number: u64) {
        let client = self.sessions.client(session).unwrap_or(ClientId(0));
        let leaves = matches!(work, Work::Farewell);
        let compacts_nothing = leaves || matches!(work, Work::CompactReady { .. });
        let index = match self.leader.requests.table.begin(work, client) {
            Ok(index) => index,
            Err(error) => {
                return self.answer_head(now, session, &Outcome::Failed(error, None));
            }
        };
        let slot = &mut self.leader.requests.table.slots[index];
        if let Some(Incoming::Request(request)) = self.sessions.head(session) {
            let mut emitter = Emitter::new(slot.payload);
            request.emit(&mut emitter);
            (slot.payload_len, slot.number) = (emitter.used(), number);
        }
        let Some(ticket) = self.sessions.take(now, session) else { return };
        // The client resends it to the next leader, and need not resend it to this one.
        self.sessions.recorded(session, ticket);
        slot.asked = Some((session, ticket));
        self.trace_work(now, index, WorkStep::Queued);
        if compacts_nothing {
            self.forget_compactions(client);
        }
        if let Some(member) = self.leader.clients.members.find(client).filter(|_| leaves) {
            member.state = MemberState::Leaving;
        }
    }

    fn root_now(&self, requester: Option<Member>) -> ServerAnswer<'static> {
        ServerAnswer::Root(RootNow {
            root: self.leader.progress.root,
            seq_stable: self.leader.progress.stable,
            seq_open: requester.map_or(Seq(0), |member| member.seq),
        })
    }

    /// Handles a client's answer at the head of a session.
    fn on_answer(&mut self, now: Instant, session: SessionId, client: ClientId) {
        let Some(Incoming::Answer(name, outcome)) = self.sessions.head(session) else { return };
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
        let Some(ticket) = self.take(now, session) else { return };
        let result = match ticket.kind() {
            Kind::Recover => held.and_then(|held| self.on_held(now, client, &held)),
            Kind::LockNotify | Kind::FileLockNotify if error.is_some() => Err(ProtocolViolation),
            Kind::RetainedFiles => error.map_or(Ok(()), |_| Err(ProtocolViolation)),
            Kind::PartialGrant => error.map_or(Ok(()), |_| Err(ProtocolViolation)),
            Kind::InUse => {
                self.leader.locks.on_in_use(session, name, used);
                Ok(())
            }
            Kind::Compact => {
                self.on_compact_answer(now, client, name, error);
                Ok(())
            }
            Kind::SettingsNotify => {
                readiness.map(|answer| self.on_readiness(client, answer)).ok_or(ProtocolViolation)
            }
            Kind::Preempt => {
                self.on_preempted(now, client, proof);
                Ok(())
            }
            Kind::Quiesce => {
                self.on_quiesced(client, error);
                Ok(())
            }
            Kind::Unfreeze => {
                self.on_unfrozen(client, error);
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
