//! Dispatch of incoming requests and answers.
//!
//! # Invariants
//!
//! * No message is taken from a client unless `voter.may_act` holds.
//! * A query about in-memory state is answered at once. A message that reads or changes the trees
//!   becomes a request in the [table](crate::server::request::table), and is
//!   [executed](crate::server::dispatch::execute) in order.
//! * A message is removed from its session before it is handled. The client resends it to the next
//!   leader unless it was answered.

use crate::file_locks::Message;
use crate::format::account::Shard;
use crate::format::wire::message::{
    ClientAnswer, ClientRequest, Emitter, EvictionCause, FileLockList, Outcome, Payload,
    PinRequest, RootNow, ServerAnswer, Verdict,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, Ino, Seq};
use crate::net::{Incoming, RequestId, ServerSessionsEvent, SessionId, Ticket};
use crate::server::admin_block::Change;
use crate::server::asked::Asked;
use crate::server::clients::members::Member;
use crate::server::events::ServerEvent;
use crate::server::locks::cluster_locks::ProtocolViolation;
use crate::server::locks::file_locks::Records;
use crate::server::request::eviction::RecordUpdate;
use crate::server::request::recall_space::on_recalled;
use crate::server::request::table::Work;
use crate::server::request::trim::TrimState;
use crate::server::snapshots::{mounts, on_notice_answered};
use crate::server::trace::WorkStep;
use crate::server::{Server, health};
use crate::trace::TraceEvent;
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

    /// Takes the message at the head of a session. A request is answered in this term or never.
    fn on_message(&mut self, now: Instant, session: SessionId) {
        let (inbox, sessions) = (self.inbox.take().expect("carved"), &mut self.clients.sessions);
        let client = sessions.client(session).unwrap_or(ClientId(0));
        if let Some(incoming) = sessions.copy_head(session, inbox)
            && let Some(ticket) = sessions.take(now, session)
        {
            sessions.recorded(session, ticket);
            let taken = (session, ticket);
            let handled = match incoming {
                Incoming::Request(request) => self.on_request(now, taken, client, &request),
                Incoming::Answer(name, answer) => self.on_answer(now, taken, client, name, &answer),
            };
            if handled == Err(ProtocolViolation) {
                self.begin_eviction(now, client, EvictionCause::Other);
            }
        }
        self.inbox = Some(inbox);
    }

    /// Passes a request to its handler, which answers it now or later.
    fn on_request(
        &mut self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        request: &ClientRequest<'_>,
    ) -> Result<(), ProtocolViolation> {
        let Server { config, voter, store, clients, commits, locks, log, .. } = self;
        let (kind, volume, member) = (request.kind(), &config.volume, clients.members.find(client));
        log.tracer.emit(now, TraceEvent::MessageReceived { client, kind });
        let is_mounted = member.as_deref().is_some_and(Member::is_mounted);
        if let Err(error) = kind.check(is_mounted, volume.settings()) {
            clients.answer(asked, Err(error));
            return Ok(());
        }
        let queue =
            |server: &mut Self, work| server.begin_request(now, asked, client, request, work);
        match *request {
            // Requests for the table.
            ClientRequest::Transaction(_) => {
                queue(self, Work::Transaction { seq_next: Seq(0), arrived: now });
            }
            ClientRequest::Loan(_) => queue(self, Work::Loan),
            ClientRequest::Declare(_) => queue(self, Work::Declare { is_marked: false }),
            ClientRequest::DeclareMarked(_) => queue(self, Work::Declare { is_marked: true }),
            ClientRequest::Trim(_) if self.requests.is_trimming(client) => {
                clients.answer(asked, Err(ErrorCode::Busy));
            }
            ClientRequest::Trim(request) => queue(self, Work::Trim(TrimState::new(request))),
            ClientRequest::Shard => queue(self, Work::Shard(Shard::FIRST)),
            ClientRequest::Unshare(request) => {
                let queued = store.current_commit();
                queue(self, Work::Unshare(request, queued));
            }
            ClientRequest::Compacted(_) => queue(self, Work::Compacted { failed: None }),
            ClientRequest::CompactReady(ready) => {
                queue(self, Work::CompactReady { at_once: ready.at_once });
            }
            ClientRequest::Registered(it) => {
                queue(self, Work::UpdateRecord(RecordUpdate::Preemptible(it.is_preemptible)));
            }
            ClientRequest::MountSnapshot(ino) => match self.snapshots.on_mount(Ino(ino), member) {
                Ok(era) => queue(self, Work::UpdateRecord(RecordUpdate::Snapshot(era))),
                Err(error) => clients.answer(asked, Err(error)),
            },
            ClientRequest::Farewell if member.is_some() => queue(self, Work::Farewell),
            ClientRequest::Farewell => clients.answer(asked, Ok(ServerAnswer::Farewell)),

            // Requests for one part.
            ClientRequest::LockRequest(record) => {
                locks.on_lock_request(now, asked, client, &record, clients, log)?;
            }
            ClientRequest::FileLocks(list) => self.on_file_locks(now, asked, client, list)?,
            ClientRequest::Orphans(inos) => {
                self.orphans.on_query(asked, inos, store, locks, clients, &mut self.courtesy);
            }
            ClientRequest::AskRelocation(it) => self.relocations.on_request(asked, it, clients),
            ClientRequest::Pin(request) => self.on_pin(now, asked, &request),
            ClientRequest::Freeze(request) => self.freeze.on_freeze(now, asked, &request, clients),
            ClientRequest::Thaw(token) => self.on_thaw(now, asked, token),
            ClientRequest::CreateSnapshot(it) => {
                self.snapshots.on_create(now, asked, it, store, clients);
            }
            ClientRequest::ChangeSnapshot(it) => {
                self.snapshots.on_change(asked, it, volume, clients);
            }
            ClientRequest::StoreSchedule(it) => {
                self.admin_block.on_request(asked, Change::Schedule(*it), volume.blocks(), clients);
            }
            ClientRequest::SnapshotsTime => {
                let stored_s = self.admin_block.deleted_s();
                let time_ns = stored_s.and_then(|it| self.snapshots.time_ns(store.trees.era, it));
                clients.answer(asked, time_ns.map(ServerAnswer::SnapshotsTime));
            }
            ClientRequest::ListSnapshots(from) => {
                let mut records = heapless::Vec::new();
                let list = self.snapshots.list(from, &mut records);
                clients.answer(asked, list.map(ServerAnswer::ListSnapshots));
            }
            ClientRequest::Fence(request) => {
                if clients.on_fence_request(asked, &request) {
                    self.begin_eviction(now, request.client, EvictionCause::Other);
                }
            }
            ClientRequest::TestPreempt(key) => {
                let begun = self.preempts.on_test(key, voter, &clients.members);
                clients.answer(asked, begun.map(|()| ServerAnswer::TestPreempt));
            }
            ClientRequest::Configure(wanted) => {
                self.settings.on_configure(now, asked, &wanted, volume, voter, clients);
            }
            ClientRequest::ReportBadBlock(bad) => {
                if let Some(verdict) = self.bad_blocks.on_report(now, asked, bad, volume, voter) {
                    self.send_verdict(asked, verdict);
                }
            }
            ClientRequest::ScrubFinished(scrub) => {
                self.bad_blocks.on_scrub_finished(now, scrub, &mut self.compactions.planner, log);
                if scrub.has_metadata() {
                    self.health[0].on_request(asked, health::Change::Scrub(scrub), clients);
                } else {
                    let time = Change::Scrub(scrub);
                    self.admin_block.on_request(asked, time, volume.blocks(), clients);
                }
            }
            ClientRequest::ReportIncident(incident) => {
                self.health[0].on_request(asked, health::Change::Report(*incident), clients);
            }
            ClientRequest::AcceptIncident(incident) => {
                self.health[0].on_request(asked, health::Change::Accept(*incident), clients);
            }
            ClientRequest::NoteReplica(news) => {
                self.health[0].on_request(asked, health::Change::Replica(*news), clients);
            }
            ClientRequest::RecordBadData(range) => {
                self.admin_block.on_request(asked, Change::Record(range), volume.blocks(), clients);
            }
            ClientRequest::ForgetBadData(range) => {
                self.admin_block.on_request(asked, Change::Forget(range), volume.blocks(), clients);
            }
            ClientRequest::AnnounceLimits(is_new) => clients.on_announce_limits(asked, is_new != 0),
            ClientRequest::SetClientInfo(info) => {
                self.client_info.insert(now, client, &info, &clients.members);
                clients.answer(asked, Ok(ServerAnswer::SetClientInfo));
            }
            ClientRequest::UnversionedWrite => {
                locks.versions.note_unversioned_write();
                clients.answer(asked, Ok(ServerAnswer::UnversionedWrite));
            }
            ClientRequest::ReportTrouble(report) => {
                self.client_info.on_trouble(now, client, report);
                clients.answer(asked, Ok(ServerAnswer::ReportTrouble));
            }
            ClientRequest::GetActivity(query) => clients.on_activity_query(asked, query),
            ClientRequest::WatchWaiters => self.waiters.on_watch(asked, client, clients),
            ClientRequest::ReportWaiters(report) => {
                self.waiters.on_report(now, asked, client, &report, clients);
            }
            ClientRequest::ListWaiters(from) => {
                self.waiters.on_list(now, asked, client, from, clients);
            }
            ClientRequest::RefuseWaiters(refusal) => {
                let count = self.waiters.refuse(now, &refusal);
                clients.answer(asked, Ok(ServerAnswer::RefuseWaiters(count)));
            }

            // Queries.
            ClientRequest::Root => {
                let seq_open = clients.members.open_seq(client);
                let root = RootNow { root: commits.root(), seq_stable: commits.stable(), seq_open };
                clients.answer(asked, Ok(ServerAnswer::Root(root)));
            }
            ClientRequest::LongBlocks => {
                let blocks = store.trees.free.long_blocks().unwrap_or(u64::MAX);
                clients.answer(asked, Ok(ServerAnswer::LongBlocks(blocks)));
            }
            ClientRequest::GetSettings => {
                clients.answer(asked, Ok(ServerAnswer::GetSettings(*volume.settings())));
            }
            ClientRequest::GetStoredHealth => {
                clients.answer(asked, self.health[0].stored().map(ServerAnswer::GetStoredHealth));
            }
            ClientRequest::ListBadBlocks(from) => {
                let entry = self.bad_blocks.entry(from, voter, log);
                clients.answer(asked, Ok(ServerAnswer::ListBadBlocks(entry)));
            }
            ClientRequest::ListClientInfo(from) => {
                self.client_info.report(now, asked, from, clients);
            }
            ClientRequest::NextTrouble(from) => {
                let report = self.client_info.next_trouble(now, from);
                clients.answer(asked, Ok(ServerAnswer::NextTrouble(&report)));
            }
            ClientRequest::NextSnapshotMount(from) => mounts::report(asked, from, clients),
            ClientRequest::Holders(query) => locks.report_holders(asked, &query, clients),
            ClientRequest::Clients(from) => self.report_clients(now, asked, from),
            ClientRequest::Waits(skip) => self.report_waits(now, asked, skip),
            ClientRequest::Statfs => {
                self.clients.answer(asked, Ok(ServerAnswer::Statfs(self.statfs())));
            }
            ClientRequest::Health => {
                self.clients.answer(asked, Ok(ServerAnswer::Health(self.health(now))));
            }
            ClientRequest::Status => {
                self.clients.answer(asked, Ok(ServerAnswer::Status(self.status(now))));
            }
        }
        Ok(())
    }

    /// Passes a client's answer to the part that has asked.
    fn on_answer(
        &mut self,
        now: Instant,
        (session, ticket): (SessionId, Ticket),
        client: ClientId,
        name: RequestId,
        outcome: &Outcome<ClientAnswer<'_>>,
    ) -> Result<(), ProtocolViolation> {
        let Server { voter, clients, requests, log, .. } = self;
        let (members, error) = (&mut clients.members, outcome.error());
        match (ticket.kind(), outcome.answer().filter(|_| error.is_none()).copied()) {
            (_, Some(ClientAnswer::Recover(held))) => {
                self.locks.on_held(now, client, &held, members, log)?;
            }
            (_, Some(ClientAnswer::SettingsNotify(readiness))) => {
                if let Some(member) = members.find(client) {
                    member.notices.answer = Some(readiness);
                }
            }
            (_, Some(ClientAnswer::InUse(used))) => {
                self.orphans.on_in_use(session, name, Some(used));
            }
            (Kind::InUse, _) => self.orphans.on_in_use(session, name, None),
            (_, Some(ClientAnswer::Preempt(proof))) => {
                self.preempts.on_answer(client, Some(proof), voter, members, log);
                requests.recheck_quarantine(now);
            }
            (Kind::Preempt, _) => self.preempts.on_answer(client, None, voter, members, log),
            (_, Some(ClientAnswer::Recall(blocks))) => on_recalled(now, client, blocks, members),
            (Kind::Recall, _) => on_recalled(now, client, 0, members),
            (Kind::Compact, _) => self.compactions.on_answer(now, client, name, error, members),
            (Kind::Quiesce | Kind::WriteBack, _) => {
                self.freeze.on_quiesced(client, error, clients, log);
            }
            (Kind::Unfreeze, _) => self.freeze.on_unfrozen(client, error, clients, log),
            (_, Some(ClientAnswer::ReportActivity(it))) => clients.on_activity(client, Some(it)),
            (Kind::ReportActivity, _) => clients.on_activity(client, None),
            (_, Some(ClientAnswer::SnapshotsChanged)) => on_notice_answered(client, members),
            (Kind::Relocate, _) => self.relocations.on_answered(client, error, clients),
            (_, Some(ClientAnswer::RelocateAll(blocks))) => self.on_pass(now, client, Ok(blocks)),
            (Kind::RelocateAll, _) => {
                self.on_pass(now, client, Err(error.unwrap_or(ErrorCode::Io)));
            }
            (Kind::LimitsChanged, _) | (_, Some(_)) => {}
            // A client may refuse no other request.
            (_, None) => return Err(ProtocolViolation),
        }
        Ok(())
    }

    /// Handles a mount's answer to a pass over the exposed files.
    fn on_pass(&mut self, now: Instant, client: ClientId, result: Result<u64, ErrorCode>) {
        let space = self.statfs();
        self.relocations.on_pass_answered(now, (client, result), &space, &mut self.clients.members);
    }

    /// Enters a request in the table.
    fn begin_request(
        &mut self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        request: &ClientRequest<'_>,
        work: Work,
    ) {
        let slot = match self.requests.table.begin(work, client) {
            Ok(index) => &mut self.requests.table.slots[index],
            Err(error) => return self.clients.answer(asked, Err(error)),
        };
        let mut emitter = Emitter::new(slot.payload);
        request.emit(&mut emitter);
        (slot.payload_len, slot.asked) = (emitter.used(), Some(asked));
        slot.number = match request {
            ClientRequest::Transaction(request) => request.number,
            ClientRequest::Loan(request) => request.number,
            _ => 0,
        };
        self.log.trace_work(now, slot, WorkStep::Queued);
        if matches!(slot.work, Work::Farewell | Work::CompactReady { .. }) {
            self.compactions.forget(client, &mut self.clients.members);
        }
        if let (Work::Farewell, Some(member)) = (&slot.work, self.clients.members.find(client)) {
            member.begin_leaving();
        }
    }

    /// Answers the report of a bad block.
    pub(super) fn send_verdict(&mut self, asked: Asked, verdict: Result<Verdict, ErrorCode>) {
        self.clients.answer(asked, verdict.map(ServerAnswer::ReportBadBlock));
    }

    fn on_pin(&mut self, now: Instant, asked: Asked, request: &PinRequest) {
        let Server { readers, freeze, store, clients, commits, log, .. } = self;
        // A pin that has expired must not be renewed.
        self.next |= readers.step(now, store, clients, log);
        if let Some(pin) = readers.on_pin(now, asked, request, freeze, store, commits).transpose() {
            clients.answer(asked, pin.map(ServerAnswer::Pin));
        }
    }

    fn on_thaw(&mut self, now: Instant, asked: Asked, token: u64) {
        // The thaw of a freeze that has expired must fail.
        self.next = self.step_freeze(now) | self.next;
        let check = || self.claims.begin(now, &mut self.voter);
        self.freeze.on_thaw(now, asked, token, check, &mut self.clients, &mut self.log);
    }

    /// Handles a client's batch of file lock messages.
    fn on_file_locks(
        &mut self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        list: FileLockList<'_>,
    ) -> Result<(), ProtocolViolation> {
        let mut answers = Records::new();
        for record in list.records() {
            let message = Message::parse(record).map_err(|_| ProtocolViolation)?;
            self.evict_silent_holders(now, client, &message);
            let members = &mut self.clients.members;
            let answer = self.locks.on_file_lock(client, &message, members, &mut self.log)?;
            answers.push(answer).map_err(|_| ProtocolViolation)?;
        }
        let answers = FileLockList::new(&answers).map_err(|_| ProtocolViolation)?;
        self.clients.answer(asked, Ok(ServerAnswer::FileLocks(answers)));
        Ok(())
    }
}
