//! Message handling: the client's requests to the leader, their answers, and the leader's requests.
//!
//! # Invariants
//!
//! * Every message is handled on arrival, even if nothing can be sent: the answers that free send
//!   capacity may be queued after it.
//! * A protocol violation ends the connection. The next greeting resynchronizes the state.

use super::locks::file_locks;
use super::scans::Scans;
use super::space::Space;
use super::{Lifecycle, Mount, Violation};
use crate::client::op::{self, OpError};
use crate::client::transaction::Durable;
use crate::format::file_set::FileSet;
use crate::format::key::Key;
use crate::format::wire::message::{
    ClientAnswer, ClientRequest, Exclusions, HELD_LOCKS_MAX, HeldLocks, HeldRecord, InoSet,
    LockNotify, ManifestRoot, Outcome, Preempt, RootNow, ServerAnswer, ServerRequest,
    SettingsNotice, ShardGrant, Statfs, Verdict,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{Seq, Term};
use crate::lock::client::Reply;
use crate::lock::{Held, LockName, Mode, ToClient};
use crate::net::{ClientSessionEvent, End, Incoming, Ticket};
use crate::trace::TraceEvent;
use outrider_hal::Instant;

/// Messages handled per step.
const MESSAGES_PER_STEP: u32 = 64;

/// The work that remains for a message after the session's buffer is released.
enum Received {
    /// An answer that needs nothing more.
    Handled,
    /// An answer to a loan request.
    Lent,
    /// An answer to a transaction; `None` for a duplicate.
    Durable(Option<Durable>),
    Root(RootNow),
    Statfs(Statfs),
    Shard(ShardGrant),
    /// The number of clients that have not acknowledged new quota limits.
    Announced(u64),
    /// A client's announcement, with a root that may have new quota limits.
    LimitsChanged(ManifestRoot),
    Verdict(Verdict),
    Failed(ErrorCode),
    /// An acknowledgement of a compaction message.
    Compaction,
    /// A request, and its answer.
    Answer(Answer),
    /// A lock grant, revoke or refusal, and the exclusions of a partial grant.
    Lock(LockNotify, Option<Exclusions>),
    /// The start of a freeze that lasts at most this many milliseconds.
    Quiesce(u64),
    Unfreeze,
    Settings(SettingsNotice),
    Preempt(Preempt),
}

/// The answer to a request from the server.
enum Answer {
    /// The number of blocks that will be returned.
    Recall(u64),
    InUse(InoSet),
    Compact(Result<(), ErrorCode>),
    /// An acknowledgement.
    FileLockNotify,
    /// An acknowledgement.
    RetainedFiles,
    /// The held locks, from this key on.
    Recover(Key),
}

impl<'m> Mount<'m> {
    /// Handles session events and incoming messages.
    pub(super) fn step_messages(&mut self, now: Instant) {
        self.link.leader.session.step(now);
        self.link.leader.step(now);
        while let Some(end) = self.link.leader.poll_lost(now) {
            self.on_lost(now, end);
        }
        self.check_foreign_leader(now);
        self.link.check_leader_writes(now, self.engine.config.timing.lease, self.is_operating());
        while let Some(event) = self.link.leader.session.poll_event() {
            match event {
                ClientSessionEvent::Up { term, renewed, .. } => {
                    if renewed {
                        self.engine.compactor.handle_new_leader();
                        self.forget_freeze();
                        self.trimmer.handle_new_leader();
                        self.bad_blocks.on_new_leader();
                        self.begin_file_locks();
                    }
                    self.on_up(now, term);
                }
                ClientSessionEvent::Message => {}
            }
        }
        for _ in 0..MESSAGES_PER_STEP {
            match self.take_message(now) {
                Ok(true) => {}
                Ok(false) => break,
                Err(Violation) => self.on_violation(),
            }
        }
    }

    /// Handles admission by a leader, which will recover the held locks as in every term.
    fn on_up(&mut self, now: Instant, term: Term) {
        self.engine.counters.greetings += 1;
        self.engine.emit(now, TraceEvent::SessionUp { client: self.client(), term });
        if self.lifecycle == Lifecycle::Evicted {
            // An evicted client has no locks, and only sends its farewell.
            return self.link.leader.on_admitted();
        }
        if self.engine.locks.handle_greeting(term, true).is_err() {
            return self.on_violation();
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
            End::Farewell => self.on_farewell_done(),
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
        while self
            .link
            .leader
            .session
            .take_blocks(now, |blocks| self.engine.reader.adopt_packed(blocks))
        {}
        let taken = match self.link.leader.session.head() {
            None => return Ok(false),
            Some(Incoming::Answer(_, Outcome::Done(answer))) => {
                match answer {
                    ServerAnswer::Orphans(unused) => {
                        self.orphans.on_answered(|at| unused.contains(at));
                        Received::Handled
                    }
                    ServerAnswer::Transaction(done) => {
                        Received::Durable(self.engine.transactions.handle_done(
                            &mut self.engine.items,
                            &mut self.engine.loans,
                            &done,
                        ))
                    }
                    ServerAnswer::Loan(loan) => {
                        self.engine.loans.handle_loan(&loan);
                        Received::Lent
                    }
                    ServerAnswer::FileLocks(list) => {
                        file_locks::on_messages(&mut self.engine.file_locks, &list)
                            .map_err(|_| Violation)?;
                        Received::Handled
                    }
                    ServerAnswer::Declare => {
                        self.declarations.on_recorded(&mut self.engine);
                        Received::Handled
                    }
                    ServerAnswer::Registered => {
                        self.reservation.on_registered(now, true, &self.engine);
                        Received::Handled
                    }
                    ServerAnswer::Trim(loan) => {
                        self.trimmer.handle_loan(now, &loan)?;
                        Received::Handled
                    }
                    ServerAnswer::ReportWaiters(refused) => {
                        self.waiters.on_refused(&refused);
                        Received::Handled
                    }
                    ServerAnswer::ListWaiters(list) => {
                        self.waiters.on_answer(
                            Ok(op::Reply::Bytes),
                            list.bytes(),
                            &mut self.engine.slots,
                        );
                        Received::Handled
                    }
                    ServerAnswer::RefuseWaiters(count) => {
                        self.waiters.on_answer(
                            Ok(op::Reply::Offset(count)),
                            &[],
                            &mut self.engine.slots,
                        );
                        Received::Handled
                    }
                    ServerAnswer::WatchWaiters(staged) => {
                        self.waiters.watch.on_answer(now, &staged);
                        Received::Handled
                    }
                    ServerAnswer::Shard(grant) => Received::Shard(grant),
                    ServerAnswer::AnnounceLimits(waiting) => Received::Announced(waiting),
                    ServerAnswer::Root(now) => Received::Root(now),
                    ServerAnswer::Statfs(numbers) => Received::Statfs(numbers),
                    ServerAnswer::ReportBadBlock(verdict) => Received::Verdict(verdict),
                    ServerAnswer::CompactReady | ServerAnswer::Compacted => Received::Compaction,
                    // A plain acknowledgement, or an answer to a request that clients never send.
                    _ => Received::Handled,
                }
            }
            Some(Incoming::Answer(_, Outcome::Failed(error, _))) => Received::Failed(error),
            Some(Incoming::Request(request)) => match request {
                ServerRequest::LockNotify(notify) => Received::Lock(notify, None),
                ServerRequest::PartialGrant(grant) => {
                    Received::Lock(grant.notice(), Some(grant.excluded))
                }
                ServerRequest::FileLockNotify(list) => {
                    file_locks::on_messages(&mut self.engine.file_locks, &list)
                        .map_err(|_| Violation)?;
                    Received::Answer(Answer::FileLockNotify)
                }
                ServerRequest::RetainedFiles(files) => {
                    if self.declarations.on_retained_files(&FileSet::of(files), &mut self.engine) {
                        self.orphans.restart_scan(now);
                    }
                    Received::Answer(Answer::RetainedFiles)
                }
                ServerRequest::Preempt(preempt) => Received::Preempt(preempt),
                ServerRequest::Recover(from) => Received::Answer(Answer::Recover(from.into())),
                ServerRequest::SettingsNotify(notice) => Received::Settings(notice),
                ServerRequest::LimitsChanged(root) => Received::LimitsChanged(root),
                ServerRequest::Recall => {
                    self.trimmer.handle_recall();
                    let blocks = self.with_space(|space, cx| space.on_recall(now, cx));
                    Received::Answer(Answer::Recall(blocks))
                }
                ServerRequest::Quiesce(ms) => Received::Quiesce(ms),
                ServerRequest::Unfreeze => Received::Unfreeze,
                ServerRequest::InUse(inos) => {
                    let mut used = InoSet::default();
                    for (at, ino) in inos.iter().enumerate() {
                        if self.engine.fs.uses(ino) {
                            used.insert(at);
                            if !self.engine.config.read_only {
                                self.engine.fs.note_orphan_in_use(ino);
                            }
                        }
                    }
                    Received::Answer(Answer::InUse(used))
                }
                ServerRequest::Compact(asked) => {
                    let begun = self.engine.compactor.handle_compact(&asked);
                    Received::Answer(Answer::Compact(begun))
                }
            },
        };
        let Some(ticket) = self.link.leader.session.take(now) else { return Ok(false) };
        match taken {
            Received::Answer(answer) => return self.answer(now, ticket, &answer).map(|()| true),
            Received::Lock(notify, excluded) => {
                self.on_lock_message(now, &notify, excluded.as_ref())?;
                let done =
                    excluded.map_or(ClientAnswer::LockNotify, |_| ClientAnswer::PartialGrant);
                let done = Outcome::Done(done);
                let _ = self.link.leader.session.answer(ticket, &done);
                return Ok(true);
            }
            Received::Settings(notice) => {
                self.on_notice(now, ticket, &notice);
                return Ok(true);
            }
            Received::Preempt(preempt) => {
                self.reservation.on_preempt_request(ticket, preempt, &mut self.link);
                return Ok(true);
            }
            Received::Quiesce(ms) => {
                self.on_quiesce(now, ticket, ms);
                return Ok(true);
            }
            Received::Unfreeze => {
                self.on_unfreeze(ticket);
                return Ok(true);
            }
            Received::Handled => {}
            Received::Lent => {
                self.with_space(Space::on_lent);
                self.note_loan_done();
            }
            Received::Durable(None) => {}
            Received::Durable(Some(done)) => self.on_transaction_done(now, &done)?,
            Received::Shard(grant) => {
                let had_quotas = self.quotas.on_shard_granted();
                self.note_root(&grant.root)?;
                self.engine
                    .fs
                    .accounts
                    .set_shard(grant.shard, had_quotas.then_some(grant.ino_next));
            }
            Received::Announced(waiting) => self.quotas.on_announced(now, waiting),
            Received::LimitsChanged(root) => {
                self.quotas.on_notice(now, ticket);
                self.note_root(&root)?;
                self.engine.fs.accounts.note_new_limits();
            }
            Received::Root(root) => self.on_root(now, &root)?,
            Received::Statfs(numbers) => {
                self.statfs.update(now, &numbers, &mut self.engine.space);
            }
            Received::Verdict(verdict) => {
                self.bad_blocks.on_verdict(now, Ok(verdict), &mut self.engine)
            }
            Received::Failed(error) => self.on_failed(now, ticket.kind(), error)?,
            Received::Compaction => {
                self.compaction.on_answered(now, ticket.kind(), None, &mut self.engine)?
            }
        }
        self.link.leader.session.recorded(ticket);
        Ok(true)
    }

    /// Sends the answer to a request from the server.
    fn answer(&mut self, now: Instant, ticket: Ticket, answer: &Answer) -> Result<(), Violation> {
        let mut records = heapless::Vec::<HeldRecord, HELD_LOCKS_MAX>::new();
        let answer = match answer {
            Answer::Recall(blocks) => ClientAnswer::Recall(*blocks),
            Answer::InUse(used) => ClientAnswer::InUse(*used),
            Answer::Compact(Ok(())) => ClientAnswer::Compact,
            Answer::FileLockNotify => ClientAnswer::FileLockNotify,
            Answer::RetainedFiles => ClientAnswer::RetainedFiles,
            Answer::Compact(Err(error)) => {
                let _ = self.link.leader.session.answer(ticket, &Outcome::Failed(*error, None));
                return Ok(());
            }
            Answer::Recover(from) => {
                let from = ToClient::Recover { from: *from };
                match self.engine.locks.handle_message(now, self.link.leader.session.term(), &from)
                {
                    Ok(Reply::Batch(_)) => {}
                    Ok(Reply::Nothing) | Err(_) => return Err(Violation),
                }
                let ToClient::Recover { from } = from else { return Err(Violation) };
                let none = Held { name: LockName::RENAME, mode: Mode::Null };
                let mut batch = [none; HELD_LOCKS_MAX];
                let len = self.engine.locks.recover(from, &mut batch);
                records.extend(batch[..len].iter().map(Held::emit));
                ClientAnswer::Recover(HeldLocks::new(&records).map_err(|_| Violation)?)
            }
        };
        // This fails only for a stale ticket, whose sender no longer waits.
        let _ = self.link.leader.session.answer(ticket, &Outcome::Done(answer));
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
        if self.shutdown.quiescing {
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
        if self.engine.transactions.seq().is_none() {
            if answer.seq_open == Seq(0) {
                return Err(Violation);
            }
            self.engine.transactions.open(answer.seq_open);
            if self.lifecycle == Lifecycle::Joining {
                self.lifecycle = Lifecycle::Mounted;
            }
        }
        Ok(())
    }

    /// Handles the server's acknowledgement of a transaction.
    fn on_transaction_done(&mut self, now: Instant, done: &Durable) -> Result<(), Violation> {
        self.commit.on_recorded(now, done, &mut self.engine);
        Scans::on_committed(&mut self.engine, &self.link);
        self.note_transaction_done();
        self.note_root(&done.root)?;
        self.scans.note_stable(done.stable);
        self.commit.on_durable(now, done, &mut self.engine);
        Ok(())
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
                self.with_space(|space, cx| space.on_refused(now, error, cx));
                self.note_loan_refused(now, error);
            }
            Kind::Transaction => {
                self.commit.on_refused(now, error, &mut self.engine);
                self.note_transaction_refused(now, error);
            }
            Kind::Declare => self.declarations.on_refused(later),
            Kind::Trim => self.trimmer.on_refused(now, error),
            // The waiters are reported again, and the watch is sent again.
            Kind::ReportWaiters | Kind::WatchWaiters => {}
            Kind::ListWaiters | Kind::RefuseWaiters => {
                self.waiters.on_answer(Err(OpError::Io), &[], &mut self.engine.slots);
            }
            Kind::ReportBadBlock => self.bad_blocks.on_verdict(now, Err(error), &mut self.engine),
            Kind::Farewell => self.on_farewell_failed(later),
            Kind::CompactReady | Kind::Compacted => {
                self.compaction.on_answered(now, kind, Some(error), &mut self.engine)?;
            }
            // These requests never fail, or clients never send them.
            _ => return Err(Violation),
        }
        Ok(())
    }

    /// Sends the requests that are due.
    pub(super) fn step_requests(&mut self, now: Instant) {
        if !self.link.is_up() {
            return;
        }
        if self.shutdown.quiescing {
            return self.waiters.send_watch(self.conditions(), &self.engine.slots, &mut self.link);
        }
        self.send_lock_messages(now);
        self.send_file_locks();
        if self.lifecycle == Lifecycle::Mounted {
            self.link.send_client_info(now);
        }
        self.reservation.send_registration(now, &mut self.link);
        self.link.request_root(now, &mut self.engine);
        self.statfs.send_request(now, &mut self.engine, &mut self.link);
        self.quotas.send_requests(now, self.conditions(), &self.engine.fs, &mut self.link);
        self.engine.counters.orphan_questions +=
            u64::from(self.orphans.send_query(now, &mut self.link));
        self.bad_blocks.send_report(now, self.conditions(), &mut self.link);
        self.waiters.send_requests(now, self.conditions(), &mut self.engine, &mut self.link);
        self.waiters.send_watch(self.conditions(), &self.engine.slots, &mut self.link);
    }

    fn send_lock_messages(&mut self, now: Instant) {
        while self.link.can_send(Kind::LockRequest) {
            let Some(message) = self.engine.locks.poll_message(now) else { return };
            let sent = self.link.send(&ClientRequest::LockRequest(message.emit()));
            assert!(sent, "can_request was checked");
            self.engine.counters.lock_messages += 1;
            self.trace_lock_sent(now, &message);
        }
    }
}
