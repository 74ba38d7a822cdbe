//! Message handling: the client's requests to the leader, their answers, and the leader's requests.
//!
//! # Invariants
//!
//! * Every message is handled on arrival, even if nothing can be sent: the answers that free send
//!   capacity may be queued after it. The exception is a wait for the device, during a
//!   verification of the journal.
//! * A protocol violation ends the connection. The next greeting resynchronizes the state.

use super::declarations::Declarations;
use super::engine::Engine;
use super::link::Link;
use super::locks::file_locks;
use super::orphans::Orphans;
use super::refusal::Refusal;
use super::scans::Scans;
use super::slots::Park;
use super::space::Space;
use super::{Lifecycle, Mount, Violation, orphans, unsharing};
use crate::client::op::{self, OpError};
use crate::client::transaction::Durable;
use crate::format::exposure::ExposedSet;
use crate::format::file_set::FileSet;
use crate::format::key::Key;
use crate::format::wire::message::{
    ActivityQuery, ClientAnswer, ClientRequest, Exclusions, HELD_LOCKS_MAX, HeldLocks, HeldRecord,
    LockNotify, ManifestRoot, Outcome, PassRecord, Preempt, RelocationRecord, RootNow,
    ServerAnswer, ServerRequest, SettingsNotice, ShardGrant,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{Seq, Term};
use crate::lock::client::Reply;
use crate::lock::{Held, LockName, Mode, ToClient};
use crate::net::{ClientSessionEvent, End, Incoming, Ticket};
use crate::node::Next;
use crate::trace::TraceEvent;
use heapless::Vec;
use outrider_hal::Instant;

/// Messages handled per step.
const MESSAGES_PER_STEP: u32 = 64;

/// The work that remains for a message after the session's buffer is released.
enum Received {
    /// An answer that needs nothing more.
    Handled,
    /// An answer to a loan request.
    Lent,
    Durable(Durable),
    Root(RootNow),
    Shard(ShardGrant),
    Failed(ErrorCode),
    /// An acknowledgement of a compaction message.
    Compaction,
    /// A request that is executed, with its answer.
    Executed(Result<ClientAnswer<'static>, ErrorCode>),
    /// A lock grant, revoke or refusal, and the exclusions of a partial grant.
    Lock(LockNotify, Option<Exclusions>),
    /// A request for the held locks, from this key on.
    Recover(Key),
    Recall,
    /// A client's announcement, with a root that may have new quota limits.
    LimitsChanged(ManifestRoot),
    SnapshotsChanged(ManifestRoot),
    /// The start of a freeze that lasts at most this many milliseconds.
    Quiesce(u64),
    Unfreeze,
    Settings(SettingsNotice),
    Preempt(Preempt),
    Activity(ActivityQuery),
    Relocate(RelocationRecord),
    RelocateAll(PassRecord),
}

impl<'m> Mount<'m> {
    /// Handles session events and incoming messages.
    pub(super) fn step_messages(&mut self, now: Instant) -> Next {
        self.link.note_step(now, self.engine.config.timing.lease);
        self.link.leader.session.step(now);
        self.link.leader.step(now);
        while let Some(end) = self.link.leader.poll_lost(now) {
            self.on_lost(now, end);
        }
        if self.membership.lifecycle() == Lifecycle::Joining
            && let Some(at) = self.link.leader.foreign_leader()
        {
            self.refuse(now, Refusal::OtherDevice(at));
        }
        while let Some(event) = self.link.leader.session.poll_event() {
            match event {
                ClientSessionEvent::Up { term, renewed, .. } => {
                    if renewed && self.is_operating() {
                        self.link.await_verification(now);
                    }
                    if renewed {
                        self.engine.compactor.handle_new_leader();
                        self.freeze.forget(&mut self.engine, &mut self.link);
                        self.snapshots.forget(&mut self.engine);
                        unsharing::on_answer(Err(ErrorCode::Busy), &mut self.engine.slots);
                        self.trimmer.handle_new_leader();
                        self.relocator.on_new_leader(&mut self.engine);
                        self.bad_blocks.on_new_leader();
                        file_locks::on_new_leader(&mut self.engine, &self.link);
                    }
                    self.on_up(now, term, renewed);
                }
                ClientSessionEvent::Message => {}
            }
        }
        self.link.check_leader_writes(now, self.engine.config.timing.lease, self.is_operating());
        if self.is_operating() && self.link.holds_messages(now) {
            return Next::Idle;
        }
        for _ in 0..MESSAGES_PER_STEP {
            match self.take_message(now) {
                Ok(true) => {}
                Ok(false) => return Next::Idle,
                Err(Violation) => self.on_violation(),
            }
        }
        Next::Again
    }

    /// Handles admission by a leader, which will recover the held locks as in every term.
    fn on_up(&mut self, now: Instant, term: Term, is_new_leader: bool) {
        self.engine.counters.greetings += 1;
        self.engine.fs.unchanged.on_notice(false);
        self.engine.emit(now, TraceEvent::SessionUp { client: self.client(), term });
        if self.membership.lifecycle() == Lifecycle::Evicted {
            // An evicted client has no locks, and only sends its farewell.
            return self.link.leader.on_admitted();
        }
        if self.engine.locks.handle_greeting(term, true).is_err() {
            return self.on_violation();
        }
        if is_new_leader {
            self.link.release_after_pause(now, &mut self.engine);
        }
        self.link.on_admitted(now);
        self.waiters.watch.advance(now);
        self.link.extend_lease(now, &mut self.engine);
    }

    /// Disconnects after a protocol violation.
    pub(super) fn on_violation(&mut self) {
        self.engine.counters.violations += 1;
        self.link.leader.session.disconnect();
    }

    fn on_lost(&mut self, now: Instant, end: End) {
        self.engine.emit(now, TraceEvent::SessionLost { reason: end });
        match end {
            End::Refused { error: ErrorCode::Evicted, proven: true } => self.on_evicted(now),
            End::Farewell => self.membership.on_farewell_done(&mut self.link),
            End::Closed
            | End::Record(_)
            | End::Malformed(_)
            | End::Violation(_)
            | End::IdleTimeout
            | End::GreetingTimeout
            | End::Refused { .. }
            | End::Refusing(_)
            | End::OldTerm(_)
            | End::Replaced
            | End::ProbeAnswered
            | End::Dropped => {}
        }
    }

    /// Handles the next message. Returns false if there is none.
    fn take_message(&mut self, now: Instant) -> Result<bool, Violation> {
        let session = &mut self.link.leader.session;
        while session.take_blocks(now, |blocks| self.engine.reader.adopt_packed(blocks)) {}
        let Some(received) = self.read_message(now)? else { return Ok(false) };
        let Some(ticket) = self.link.leader.session.take(now) else { return Ok(false) };
        self.on_received(now, ticket, &received).map(|()| true)
    }

    /// Passes the message in the session's buffer to its part, unless that needs the session.
    fn read_message(&mut self, now: Instant) -> Result<Option<Received>, Violation> {
        let engine = &mut self.engine;
        let answer = match self.link.leader.session.head() {
            None => return Ok(None),
            Some(Incoming::Request(request)) => {
                return read_request(
                    now,
                    &request,
                    &mut self.declarations,
                    &mut self.orphans,
                    engine,
                )
                .map(Some);
            }
            Some(Incoming::Answer(_, Outcome::Failed(error, _))) => {
                return Ok(Some(Received::Failed(error)));
            }
            Some(Incoming::Answer(_, Outcome::Done(answer))) => answer,
        };
        let mut rest = Received::Handled;
        match answer {
            ServerAnswer::Orphans(unused) => self.orphans.on_answered(|at| unused.contains(at)),
            ServerAnswer::Transaction(done) => {
                // A duplicate makes nothing durable.
                let done =
                    engine.transactions.handle_done(&mut engine.items, &mut engine.loans, &done);
                rest = done.map_or(Received::Handled, Received::Durable);
            }
            ServerAnswer::Loan(loan) => {
                engine.loans.handle_loan(&loan);
                rest = Received::Lent;
            }
            ServerAnswer::FileLocks(list) => file_locks::on_messages(&list, engine)?,
            ServerAnswer::ListSnapshots(list) => self.snapshots.on_list(&list, engine)?,
            ServerAnswer::SnapshotsTime(time_ns) => self.snapshots.on_time(time_ns, engine),
            ServerAnswer::Unshare(it) => unsharing::on_answer(Ok(it.blocks), &mut engine.slots),
            ServerAnswer::MountSnapshot => self.snapshots.on_held(),
            ServerAnswer::Declare | ServerAnswer::DeclareMarked => {
                self.declarations.on_recorded(engine);
            }
            ServerAnswer::AskRelocation => self.relocator.on_answered(now, None, engine),
            ServerAnswer::Registered => self.reservation.on_registered(now, true, engine),
            ServerAnswer::Trim(loan) => self.trimmer.handle_loan(now, &loan)?,
            ServerAnswer::ReportWaiters(refused) => self.waiters.on_refused(&refused),
            ServerAnswer::ListWaiters(list) => {
                self.waiters.on_answer(Ok(op::Reply::Bytes), list.bytes(), &mut engine.slots);
            }
            ServerAnswer::RefuseWaiters(count) => {
                self.waiters.on_answer(Ok(op::Reply::Offset(count)), &[], &mut engine.slots);
            }
            ServerAnswer::WatchWaiters(staged) => self.waiters.watch.on_answer(now, &staged),
            ServerAnswer::AnnounceLimits(waiting) => self.quotas.on_announced(now, waiting),
            ServerAnswer::Statfs(numbers) => self.statfs.update(now, &numbers, &mut engine.space),
            ServerAnswer::ReportBadBlock(it) => self.bad_blocks.on_verdict(now, Ok(it), engine),
            ServerAnswer::RecordBadData => {
                self.trouble.on_bad_read(now);
                self.bad_data.on_answer(now, Ok(()), &mut engine.fs);
            }
            ServerAnswer::Shard(grant) => rest = Received::Shard(grant),
            ServerAnswer::Root(root) => rest = Received::Root(root),
            ServerAnswer::CompactReady | ServerAnswer::Compacted => rest = Received::Compaction,
            // A plain acknowledgement, or an answer to a request that clients never send.
            _ => {}
        }
        Ok(Some(rest))
    }

    /// Does the work that remains for a message.
    fn on_received(
        &mut self,
        now: Instant,
        ticket: Ticket,
        received: &Received,
    ) -> Result<(), Violation> {
        let mount = self.conditions();
        let Mount { engine, link, .. } = self;
        match received {
            Received::Handled => {}
            Received::Lent => {
                self.with_space(Space::on_lent);
                self.membership.note_loan_done();
                self.on_loan_answered(now, None);
            }
            Received::Durable(done) => self.on_transaction_done(now, done)?,
            Received::Root(root) => self.on_root(now, root)?,
            Received::Shard(grant) => {
                let had_quotas = self.quotas.on_shard_granted();
                self.note_root(&grant.root)?;
                self.engine
                    .fs
                    .accounts
                    .set_shard(grant.shard, had_quotas.then_some(grant.ino_next));
            }
            Received::Failed(error) => self.on_failed(now, ticket.kind(), *error)?,
            Received::Compaction => {
                self.compaction.on_answered(now, ticket.kind(), None, engine)?;
            }
            Received::Executed(result) => link.answer(ticket, *result),
            Received::Lock(notify, excluded) => {
                self.on_lock_message(now, notify, excluded.as_ref())?;
                let done =
                    excluded.map_or(ClientAnswer::LockNotify, |_| ClientAnswer::PartialGrant);
                self.link.answer(ticket, Ok(done));
            }
            // Its journal may need locks that it does not know of. So the recovery must not end
            // before its farewell or its eviction.
            Received::Recover(_) if self.membership.refusal() == Some(Refusal::Reverted) => {}
            Received::Recover(from) => answer_recover(now, ticket, *from, engine, link)?,
            Received::Recall => {
                self.trimmer.handle_recall();
                let blocks = self.with_space(|space, cx| space.on_recall(now, cx));
                self.link.answer(ticket, Ok(ClientAnswer::Recall(blocks)));
            }
            Received::LimitsChanged(root) => {
                self.quotas.on_notice(now, ticket);
                self.note_root(root)?;
                self.engine.fs.accounts.note_new_limits();
            }
            Received::SnapshotsChanged(root) => {
                self.note_root(root)?;
                self.snapshots.on_notice(ticket, &mut self.commit, &mut self.engine);
            }
            Received::Quiesce(ms) => self.freeze.on_quiesce(now, ticket, *ms, mount, engine, link),
            Received::Unfreeze => self.freeze.on_unfreeze(ticket, engine, link),
            Received::Preempt(it) => self.reservation.on_preempt_request(ticket, *it, link),
            Received::Relocate(blocks) => self.relocator.on_request(ticket, blocks, mount, link),
            Received::RelocateAll(pass) => self.relocator.on_pass(ticket, pass, mount, link),
            Received::Activity(query) => {
                self.profile.on_query(now, ticket, query);
                // Only its answer acknowledges it, so a reload waits for that.
                return Ok(());
            }
            Received::Settings(notice) => {
                if let Err(refusal) =
                    self.notices.on_notice(ticket, notice, &mut self.statfs, engine)
                {
                    self.refuse(now, refusal);
                }
                // Only its answer acknowledges it.
                return Ok(());
            }
        }
        self.link.leader.session.recorded(ticket);
        Ok(())
    }

    /// Handles a lock message. A grant's root is recorded before the grant takes effect.
    fn on_lock_message(
        &mut self,
        now: Instant,
        notify: &LockNotify,
        excluded: Option<&Exclusions>,
    ) -> Result<(), Violation> {
        let message = ToClient::parse(&notify.lock).map_err(|_| Violation)?;
        self.trace_lock_received(now, &message);
        if self.membership.is_quiescing() {
            // The farewell releases all locks.
            return Ok(());
        }
        if let Some(root) = &notify.root {
            self.note_root(root)?;
        }
        let term = self.link.leader.session.term();
        let reply = match excluded {
            Some(excluded) => self.engine.locks.handle_partial_grant(now, term, &message, excluded),
            None => self.engine.locks.handle_message(now, term, &message),
        };
        match reply {
            Ok(Reply::Nothing) => Ok(()),
            Ok(Reply::Batch(_)) | Err(_) => Err(Violation),
        }
    }

    /// Handles the answer to a root request. The first one completes joining.
    fn on_root(&mut self, now: Instant, answer: &RootNow) -> Result<(), Violation> {
        let request = self.link.lease.take_request().ok_or(Violation)?;
        self.note_root(&answer.root)?;
        self.scans.note_stable(answer.seq_stable);
        self.link.on_root(now, request, &answer.root, &mut self.engine)?;
        self.verify_transactions(now, answer.seq_open);
        if self.engine.transactions.seq().is_none() {
            if answer.seq_open == Seq(0) {
                return Err(Violation);
            }
            self.engine.transactions.open(answer.seq_open);
            self.membership.on_joined();
        }
        Ok(())
    }

    /// Handles the server's acknowledgement of a transaction.
    fn on_transaction_done(&mut self, now: Instant, done: &Durable) -> Result<(), Violation> {
        self.commit.on_recorded(now, done, &mut self.engine);
        Scans::on_committed(&mut self.engine, &self.link);
        self.membership.note_transaction_done();
        self.note_root(&done.root)?;
        self.scans.note_stable(done.stable);
        self.commit.on_durable(now, done, &mut self.engine);
        // A leader acknowledges only the client's last transaction, so it knows no later one.
        self.verify_transactions(now, Seq(0));
        Ok(())
    }

    fn verify_transactions(&mut self, now: Instant, recorded: Seq) {
        if let Err(refusal) = self.link.verify_transactions(now, recorded, &mut self.engine) {
            self.refuse(now, refusal);
        }
    }

    fn on_loan_answered(&mut self, now: Instant, error: Option<ErrorCode>) {
        if let Err(refusal) = self.link.on_loan_answered(now, error, &mut self.engine) {
            self.refuse(now, refusal);
        }
    }

    /// Records a durable root.
    pub(super) fn note_root(&mut self, root: &ManifestRoot) -> Result<(), Violation> {
        self.engine.reader.set_root(root).map_err(|_| Violation)?;
        self.engine.items.note_root(root.commit);
        self.engine.root = self.engine.root.max(root.commit);
        self.commit.note_root(root);
        self.note_quota_root();
        Ok(())
    }

    fn on_failed(&mut self, now: Instant, kind: Kind, error: ErrorCode) -> Result<(), Violation> {
        self.engine.emit(now, TraceEvent::ServerRefused { kind, error });
        let later = self.engine.retry_time(now);
        match kind {
            Kind::Orphans => self.orphans.on_refused(now, self.conditions()),
            Kind::Statfs => self.statfs.on_failed(later),
            Kind::Registered => self.reservation.on_registered(now, false, &self.engine),
            Kind::Shard => self.quotas.on_shard_refused(now, error, later, &mut self.engine.fs),
            Kind::AnnounceLimits => self.quotas.on_announced(now, 0),
            Kind::Root => self.link.lease.on_request_failed(later),
            Kind::Loan => {
                self.on_loan_answered(now, Some(error));
                self.with_space(|space, cx| space.on_refused(now, error, cx));
                if let Err(refusal) = self.membership.note_loan_refused(error) {
                    self.refuse(now, refusal);
                }
            }
            Kind::Transaction => {
                self.commit.on_refused(now, error, &mut self.engine);
                if let Err(refusal) = self.membership.note_transaction_refused(error) {
                    self.refuse(now, refusal);
                }
            }
            Kind::ListSnapshots | Kind::SnapshotsTime | Kind::MountSnapshot => {
                let fails = self.snapshots.on_refused(error, later);
                while fails
                    && let Some(at) = self.engine.slots.oldest_parked(|it| *it == Park::Snapshots)
                {
                    self.fail(now, at, OpError::Io);
                }
            }
            Kind::Unshare => unsharing::on_answer(Err(error), &mut self.engine.slots),
            Kind::Declare | Kind::DeclareMarked => self.declarations.on_refused(later),
            Kind::AskRelocation => self.relocator.on_answered(now, Some(error), &mut self.engine),
            Kind::Trim => self.trimmer.on_refused(now, error),
            // These are sent again.
            Kind::ReportWaiters | Kind::WatchWaiters | Kind::ReportTrouble => {}
            Kind::ListWaiters | Kind::RefuseWaiters => {
                self.waiters.on_answer(Err(OpError::Io), &[], &mut self.engine.slots);
            }
            Kind::ReportBadBlock => self.bad_blocks.on_verdict(now, Err(error), &mut self.engine),
            Kind::RecordBadData => self.bad_data.on_answer(now, Err(error), &mut self.engine.fs),
            Kind::Farewell => self.membership.on_farewell_failed(later),
            Kind::CompactReady | Kind::Compacted => {
                self.compaction.on_answered(now, kind, Some(error), &mut self.engine)?;
            }
            // These requests never fail, or clients never send them.
            _ => return Err(Violation),
        }
        Ok(())
    }

    /// Sends the requests that are due. One for which the session has no room waits for an answer.
    pub(super) fn step_requests(&mut self, now: Instant) -> Next {
        let (mount, mut next) =
            (self.conditions(), unsharing::step(&mut self.engine.slots, &mut self.link));
        if !self.link.is_up() {
            return next;
        }
        if !mount.is_quiescing {
            self.send_lock_messages(now);
            let Mount { engine, link, .. } = self;
            file_locks::send_batch(engine, link);
            if mount.lifecycle == Lifecycle::Mounted {
                link.send_client_info(now);
            }
            self.trouble.step(now, mount, engine, link);
            next |= self.reservation.send_registration(now, link);
            next |= link.request_root(now, engine);
            next |= self.statfs.send_request(now, engine, link);
            next |= self.quotas.request_shard(now, mount, &engine.fs, link);
            next |= self.quotas.send_announcement(now, link);
            next |= self.orphans.send_query(now, engine, link);
            next |= self.bad_blocks.send_report(now, mount, link);
            next |= self.waiters.report(now, mount, link);
            self.waiters.send_query(engine, link);
        }
        let request = |range| self.link.send(&ClientRequest::RecordBadData(range));
        next |= self.bad_data.send(now, mount, &self.engine.fs, request);
        self.waiters.send_watch(mount, &self.engine.slots, &mut self.link);
        next | self.snapshots.step(now, mount, &mut self.engine, &mut self.link)
    }

    fn send_lock_messages(&mut self, now: Instant) {
        if self.engine.fs.unchanged.is_report_due() {
            if !self.link.send(&ClientRequest::UnversionedWrite) {
                return;
            }
            self.engine.fs.unchanged.on_reported();
        }
        while self.link.can_send(Kind::LockRequest) {
            let Some(message) = self.engine.locks.poll_message(now) else { return };
            let sent = self.link.send(&ClientRequest::LockRequest(message.emit()));
            assert!(sent, "can_request was checked");
            self.engine.counters.lock_messages += 1;
            self.trace_lock_sent(now, &message);
        }
    }
}

/// Executes a request of the leader, unless that needs the session.
fn read_request(
    now: Instant,
    request: &ServerRequest<'_>,
    declarations: &mut Declarations,
    orphans: &mut Orphans,
    engine: &mut Engine<'_>,
) -> Result<Received, Violation> {
    Ok(match *request {
        ServerRequest::LockNotify(notify) => Received::Lock(notify, None),
        ServerRequest::PartialGrant(grant) => Received::Lock(grant.notice(), Some(grant.excluded)),
        ServerRequest::Recover(from) => Received::Recover(from.into()),
        ServerRequest::Recall => Received::Recall,
        ServerRequest::LimitsChanged(root) => Received::LimitsChanged(root),
        ServerRequest::SnapshotsChanged(root) => Received::SnapshotsChanged(root),
        ServerRequest::Quiesce(ms) | ServerRequest::WriteBack(ms) => Received::Quiesce(ms),
        ServerRequest::Unfreeze => Received::Unfreeze,
        ServerRequest::SettingsNotify(notice) => Received::Settings(notice),
        ServerRequest::Preempt(preempt) => Received::Preempt(preempt),
        ServerRequest::ReportActivity(query) => Received::Activity(query),
        ServerRequest::FileLockNotify(list) => {
            file_locks::on_messages(&list, engine)?;
            Received::Executed(Ok(ClientAnswer::FileLockNotify))
        }
        ServerRequest::RetainedFiles(files) => {
            if declarations.on_retained_files(&FileSet::of(files), engine) {
                orphans.restart_scan(now);
            }
            Received::Executed(Ok(ClientAnswer::RetainedFiles))
        }
        ServerRequest::ExposedFiles(files) => {
            if Declarations::on_exposed_files(ExposedSet::of(files), engine) {
                orphans.restart_scan(now);
            }
            Received::Executed(Ok(ClientAnswer::ExposedFiles))
        }
        ServerRequest::Relocate(blocks) => Received::Relocate(blocks),
        ServerRequest::RelocateAll(pass) => Received::RelocateAll(pass),
        ServerRequest::VersionsNotify(are_reliable) => {
            engine.fs.unchanged.on_notice(are_reliable == 1);
            Received::Executed(Ok(ClientAnswer::VersionsNotify))
        }
        ServerRequest::InUse(inos) => {
            Received::Executed(Ok(ClientAnswer::InUse(orphans::in_use(&inos, engine))))
        }
        ServerRequest::Compact(asked) => {
            let begun = engine.compactor.handle_compact(&asked);
            Received::Executed(begun.map(|()| ClientAnswer::Compact))
        }
    })
}

/// Reports the held locks from this key on to a new leader.
fn answer_recover(
    now: Instant,
    ticket: Ticket,
    from: Key,
    engine: &mut Engine<'_>,
    link: &mut Link<'_>,
) -> Result<(), Violation> {
    let term = link.leader.session.term();
    match engine.locks.handle_message(now, term, &ToClient::Recover { from }) {
        Ok(Reply::Batch(_)) => {}
        Ok(Reply::Nothing) | Err(_) => return Err(Violation),
    }
    let mut batch = [Held { name: LockName::RENAME, mode: Mode::Null }; HELD_LOCKS_MAX];
    let len = engine.locks.recover(from, &mut batch);
    let records: Vec<HeldRecord, HELD_LOCKS_MAX> = batch[..len].iter().map(Held::emit).collect();
    let held = HeldLocks::new(&records).map_err(|_| Violation)?;
    link.answer(ticket, Ok(ClientAnswer::Recover(held)));
    Ok(())
}
