//! The path of each request: to the client with the client's handle, to an answer of this module's,
//! or into the set of held requests.
//!
//! # Invariants
//!
//! * Requests and answers carry the kernel's handles on the platform's side, and the client's on
//!   the other.
//! * A request that page invalidation may wait for is not held between two clients, but for a page
//!   read, which the invalidation skips.
//! * A release is never interrupted, because the kernel does not repeat it.

use super::bars::{Judgement, NO_PROJECT, changed_inodes};
use super::{Inquiry, Rejoin, RejoinPolicy, Task};
use crate::mount::continuity::{FileState, NO_FILE, OpenFile, Usage};
use crate::mount::dispatch::internal::is_internal;
use outrider_core::client::node::{Mount, MountState};
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{
    Answer, Caller, Handle, Op, OpError, OpenAccess, OpenHow, Question, Reply, ReplyTtl, Request,
    RequestId, Resume, Verdict, WriteAt,
};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeSet;

/// Files that are reopened in the background at a time.
const BACKGROUND_REOPENS: usize = 4;
/// The ids of this module's own requests are odd, from here on. The kernel's are even, and those of
/// access time updates are lower.
const OWN_IDS: u64 = 1 << 62 | 1;

/// A request that no client has.
pub(super) struct Held<'m> {
    call: Call<'m>,
    pub(super) clearance: Clearance,
}

#[expect(clippy::large_enum_variant, reason = "most are operations")]
enum Call<'m> {
    Op(Request<&'m mut [u8]>),
    Lock(LockCommand, FileLock),
}

/// Whether a request's thread is known to hold no lost lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clearance {
    Unknown,
    Asked,
    Granted,
    Denied,
}

/// An open in the client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Opening {
    /// The inode, unless the reply names it.
    ino: Option<Ino>,
    usage: Usage,
    user: u32,
}

impl Opening {
    fn of(request: &Request<&mut [u8]>) -> Option<Opening> {
        let (ino, usage) = match &request.op {
            Op::Open { ino, how } => (Some(*ino), how.access.into()),
            Op::Opendir { ino } => (Some(*ino), Usage::List),
            Op::Create { how, .. } => (None, how.access.into()),
            Op::Tmpfile { .. } => (None, Usage::ReadWrite),
            _ => return None,
        };
        Some(Opening { ino, usage, user: request.caller.uid })
    }
}

/// The decision for a request.
#[derive(Clone, Copy)]
enum Route {
    /// Submit it, with this handle of the client's if it has one.
    Client(Option<Handle>),
    Answer(Result<Reply, OpError>),
    Hold,
}

const FAIL: Route = Route::Answer(Err(OpError::Io));
const SUCCEED: Route = Route::Answer(Ok(Reply::Empty));

impl<'m> Rejoin<'m> {
    /// As [`Mount::submit`].
    ///
    /// # Errors
    ///
    /// Returns the request if the client has no slot for it, or has ended for good.
    #[expect(clippy::result_large_err, reason = "a rejected request is returned whole")]
    pub fn submit(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        id: RequestId,
        request: Request<&'m mut [u8]>,
    ) -> Result<(), Request<&'m mut [u8]>> {
        if matches!(request.op, Op::Forget { .. }) {
            // A client ignores lookups that it has not counted.
            return mount.submit(now, id, request);
        }
        // Held requests come first.
        self.step(mount, now);
        self.forward(mount, now, id, request, Clearance::Unknown)
    }

    /// As [`Mount::submit_file_lock`]. Without a slot, the answer is [`OpError::NoLocks`].
    pub fn submit_file_lock(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        id: RequestId,
        (want, lock): (LockCommand, FileLock),
    ) {
        self.observe(mount);
        let handle = Handle(lock.handle);
        // The test before a release has no open file.
        if handle == NO_FILE || is_internal(id) && (want, lock.handle) == (LockCommand::Test, 0) {
            let route = if self.is_between_clients() { Route::Hold } else { Route::Client(None) };
            return self.follow_lock_route(mount, id, (want, lock), route);
        }
        let Some(file) = self.handles.find(handle, lock.file.ino, u32::MAX) else {
            return self.answer(id, Call::Lock(want, lock), Err(OpError::BadHandle));
        };
        // The file of an internal request ends with this process, so the crash state omits it. But
        // a directory is a program's. It has one lock at most, which an unlock ends.
        let is_directory = Usage::of(handle) == Usage::List;
        let has_locked = match want {
            LockCommand::Try | LockCommand::Wait if is_directory || !is_internal(id) => true,
            LockCommand::Unlock if is_directory && matches!(file.state, FileState::Open(_)) => {
                false
            }
            _ => file.has_locked,
        };
        if has_locked != file.has_locked {
            self.handles.update(handle, |file| file.has_locked = has_locked);
        }
        let route = match file.state {
            FileState::Detached | FileState::Reopening if want == LockCommand::Unlock => SUCCEED,
            _ => self.route_by_state(mount, now, handle, &file),
        };
        self.follow_lock_route(mount, id, (want, lock), route);
    }

    fn follow_lock_route(
        &mut self,
        mount: &mut Mount<'m>,
        id: RequestId,
        (want, lock): (LockCommand, FileLock),
        route: Route,
    ) {
        let (call, handle) = (Call::Lock(want, lock), Handle(lock.handle));
        match route {
            Route::Answer(result) => self.answer(id, call, result),
            Route::Hold => self.hold(id, call, Clearance::Unknown),
            Route::Client(own) => {
                let translated = FileLock { handle: own.unwrap_or(handle).0, ..lock };
                match mount.submit_file_lock(id, want, &translated) {
                    Ok(()) => drop(self.locking.insert(id, (want, lock))),
                    Err(_) => self.answer(id, call, Err(OpError::NoLocks)),
                }
            }
        }
    }

    /// As [`Mount::resume`].
    pub fn resume(&mut self, mount: &mut Mount<'m>, now: Instant, id: RequestId, resume: Resume) {
        if resume == Resume::Interrupted {
            // An interrupted lock request is not repeated.
            self.locking.remove(&id);
            let may_end = |_: &RequestId, held: &mut Held<'m>| match &held.call {
                Call::Op(request) => !is_release(&request.op),
                Call::Lock(..) => true,
            };
            let interrupted = self.held.extract_if(id..=id, may_end).next();
            if let Some((id, held)) = interrupted {
                return self.answer(id, held.call, Err(OpError::Interrupted));
            }
        }
        mount.resume(now, id, resume);
    }

    /// As [`Mount::poll_answer`].
    pub fn poll_answer(
        &mut self,
        mount: &mut Mount<'m>,
    ) -> Option<(RequestId, Answer<&'m mut [u8]>)> {
        self.observe(mount);
        loop {
            if let Some(answer) = self.answers.pop_front() {
                return Some(answer);
            }
            let repeats_aborted = self.is_between_clients();
            mutant!(AbortedNotRepeated => let repeats_aborted = false);
            if repeats_aborted && let Some((id, request)) = mount.poll_aborted() {
                self.on_aborted(id, request);
                continue;
            }
            let (id, mut answer) = mount.poll_answer()?;
            let Answer::Done { result, .. } = &mut answer else { return Some((id, answer)) };
            // A slot is free now.
            self.is_due |= !self.held.is_empty() || self.reopened_to.is_some();
            if self.on_done(id, result) {
                return Some((id, answer));
            }
        }
    }

    /// Routes the held requests again.
    pub(super) fn retry_held(&mut self, mount: &mut Mount<'m>, now: Instant) {
        for (id, Held { call, clearance }) in std::mem::take(&mut self.held) {
            match call {
                Call::Lock(want, lock) => self.submit_file_lock(mount, now, id, (want, lock)),
                Call::Op(request) => match self.forward(mount, now, id, request, clearance) {
                    Ok(()) => {}
                    Err(request) if accepts_requests(mount) => {
                        self.hold(id, Call::Op(request), clearance);
                    }
                    Err(request) => self.answer(id, Call::Op(request), Err(OpError::Io)),
                },
            }
        }

        let mut needed = BTreeSet::new();
        for held in self.held.values() {
            if let Call::Op(request) = &held.call {
                needed.extend(changed_inodes(&request.op));
            }
        }
        self.bars.retain(|ino| needed.contains(&ino) || self.handles.has_lost_lock(ino));
    }

    /// Opens detached files before their first use, so that they can outlive their names.
    pub(super) fn reopen_in_background(&mut self, mount: &mut Mount<'m>, now: Instant) {
        while self.reopening.len() < BACKGROUND_REOPENS
            && let Some(after) = self.reopened_to
        {
            let next = self.handles.next_detached(after);
            if next.is_some_and(|(handle, file)| !self.reopen(mount, now, handle, &file)) {
                return;
            }
            self.reopened_to = next.map(|(handle, _)| handle);
        }
    }

    /// Routes an operation. Returns it if the client rejects it.
    #[expect(clippy::result_large_err, reason = "a rejected request is returned whole")]
    fn forward(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        id: RequestId,
        mut request: Request<&'m mut [u8]>,
        mut clearance: Clearance,
    ) -> Result<(), Request<&'m mut [u8]>> {
        let file = file_of(&mut request.op).map(|(ino, handle)| (ino, *handle));
        let route = match file {
            Some(file) => self.route_file(mount, now, &request, file),
            None => self.route_path(mount, now, id, &request, &mut clearance),
        };
        mutant!(CloneThroughLostHandle => let route = match (&request.op, route) {
            (Op::Clone(clone), Route::Answer(_)) => {
                Route::Client(self.handles.iter().find_map(|(_, other)| match other.state {
                    FileState::Open(own) if other.ino == clone.ino => Some(own),
                    _ => None,
                }))
            }
            _ => route,
        });
        let source = source_of(&mut request.op).map(|(ino, handle)| (ino, *handle));
        let (route, own_source) = match (route, source) {
            (Route::Client(_), Some(source)) => match self.route_file(mount, now, &request, source)
            {
                Route::Client(own) => (route, own),
                other => (other, None),
            },
            _ => (route, None),
        };
        let released = file.filter(|_| is_release(&request.op));
        match route {
            Route::Hold => {
                self.hold(id, Call::Op(request), clearance);
                return Ok(());
            }
            Route::Answer(result) => self.answer(id, Call::Op(request), result),
            Route::Client(own) => {
                let opening = Opening::of(&request);
                set_handles(&mut request.op, [own, own_source]);
                if let Err(mut request) = mount.submit(now, id, request) {
                    set_handles(&mut request.op, [file, source].map(|it| Some(it?.1)));
                    return Err(request);
                }
                self.opening.extend(opening.map(|opening| (id, opening)));
            }
        }
        released.into_iter().for_each(|(_, handle)| self.handles.remove(handle));
        Ok(())
    }

    /// Routes an operation on an open file.
    fn route_file(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        request: &Request<&mut [u8]>,
        (ino, handle): (Ino, Handle),
    ) -> Route {
        let Some(file) = self.handles.find(handle, ino, request.caller.uid) else {
            return Route::Answer(Err(OpError::BadHandle));
        };
        match (&request.op, file.state) {
            (op, FileState::Detached | FileState::Lost { .. }) if is_release(op) => SUCCEED,
            (Op::Flush { .. }, FileState::Detached | FileState::Reopening) => SUCCEED,
            (Op::Write { at: WriteAt::Mapped(_), .. }, _) if self.handles.has_lost_mapping(ino) => {
                FAIL
            }
            (Op::Fsync { .. }, _) if self.take_error(handle, &file) => FAIL,
            // The source of a stage has lost changes, which the new client does not know.
            (Op::Archive(_), _) if file.has_error || self.unreported.contains(&ino) => FAIL,
            _ => self.route_by_state(mount, now, handle, &file),
        }
    }

    /// Whether an fsync has lost changes to report. Marks them as reported.
    fn take_error(&mut self, handle: Handle, file: &OpenFile) -> bool {
        if file.has_error {
            self.handles.update(handle, |file| file.has_error = false);
        }
        // A lost file fails anyway, which tells its program nothing about an earlier writer's data.
        let is_lost = matches!(file.state, FileState::Lost { .. });
        let is_unreported = !is_lost && self.unreported.remove(&file.ino);
        mutant!(LostChangesSynced => return false);
        file.has_error || is_unreported
    }

    fn route_by_state(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        handle: Handle,
        file: &OpenFile,
    ) -> Route {
        match file.state {
            FileState::Open(own) => Route::Client(Some(own)),
            FileState::Lost { .. } => FAIL,
            FileState::Detached | FileState::Reopening if self.is_between_clients() => Route::Hold,
            FileState::Detached | FileState::Reopening if !accepts_requests(mount) => FAIL,
            FileState::Reopening => Route::Hold,
            FileState::Detached => {
                // Without a slot, this is repeated when a request has ended.
                self.reopen(mount, now, handle, file);
                Route::Hold
            }
        }
    }

    /// Routes an operation that has no handle.
    fn route_path(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        id: RequestId,
        request: &Request<&mut [u8]>,
        clearance: &mut Clearance,
    ) -> Route {
        match &request.op {
            Op::Open { ino, how }
                if Usage::from(how.access) == Usage::ReadWrite
                    && self.handles.has_lost_mapping(*ino) =>
            {
                FAIL
            }
            // The kernel holds back write-backs during a truncation, and invalidation awaits them.
            Op::Setattr { ino, set, .. }
                if set.size.is_some()
                    && self.is_between_clients()
                    && self.handles.has_lost_mapping(*ino) =>
            {
                FAIL
            }
            // The new client does not know of the source's loss, so it cannot pass the error on.
            Op::Archive(ArchiveOp::Move { source, .. }) if self.unreported.contains(source) => FAIL,
            _ if self.is_between_clients() => Route::Hold,
            _ if self.handles.lost_locks().len() == 0 => Route::Client(None),
            _ => {
                mutant!(LockHolderWrites => return Route::Client(None));
                self.route_after_lost_lock(mount, now, id, request, clearance)
            }
        }
    }

    /// Applies the policy. Operations with a handle need no check: a writable one was opened since
    /// the rejoin, and passed it then.
    fn route_after_lost_lock(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        id: RequestId,
        request: &Request<&mut [u8]>,
        clearance: &mut Clearance,
    ) -> Route {
        let op = &request.op;
        let changes = op.writes() && !matches!(op, Op::UpdateAtime { .. });
        // A process is examined before it opens such a file, and so looks like a holder.
        let opens = if let Op::Open { ino, .. } = op { Some(*ino) } else { None };
        let opens = opens.filter(|ino| self.handles.has_lost_lock(*ino));
        match (self.policy, *clearance) {
            (RejoinPolicy::Auto, Clearance::Granted) if changes => {
                self.route_by_bars(mount, now, request)
            }
            (RejoinPolicy::Always, _) | (RejoinPolicy::Auto, Clearance::Granted) => {
                Route::Client(None)
            }
            // An export checks by itself that no other has used its file.
            (RejoinPolicy::Auto, _) if is_internal(id) && request.caller.pid == 0 => {
                Route::Client(None)
            }
            (RejoinPolicy::Auto, Clearance::Unknown) if changes || opens.is_some() => {
                *clearance = Clearance::Asked;
                let (thread, evictions) = (request.caller.pid, self.counters.evictions);
                let locked = self.handles.lost_locks().collect();
                let inquiry = Inquiry { id, thread, locked, opens, evictions };
                self.tasks.push_back(Task::Inquire(inquiry));
                Route::Hold
            }
            (RejoinPolicy::Auto, Clearance::Asked) => Route::Hold,
            _ if changes => {
                self.counters.changes_refused += 1;
                FAIL
            }
            _ => Route::Client(None),
        }
    }

    /// Routes a change by a process that holds no lost lock itself.
    fn route_by_bars(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        request: &Request<&mut [u8]>,
    ) -> Route {
        match self.bars.judge(&self.handles, request.caller.uid, &request.op) {
            Judgement::Free => Route::Client(None),
            Judgement::Barred(bar) => {
                if self.bars.is_first_refusal(bar) {
                    self.tasks.push_back(Task::Explain(bar));
                }
                self.counters.changes_refused += 1;
                FAIL
            }
            Judgement::Needs(_) if !accepts_requests(mount) => FAIL,
            Judgement::Needs(ino) => {
                // Without a slot, this is repeated when a request has ended.
                if !self.examining.values().any(|other| *other == ino)
                    && let Some(id) = self.submit_own(mount, now, 0, Op::Getattr { ino })
                {
                    self.examining.insert(id, ino);
                }
                Route::Hold
            }
        }
    }

    /// Submits a request of this module's, which needs no permission. `None` if it is rejected.
    fn submit_own(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        user: u32,
        op: Op,
    ) -> Option<RequestId> {
        let id = RequestId(OWN_IDS + 2 * self.own_requests);
        let mut caller = Caller::checked(user, 0, 0);
        // The file may be in a private snapshot, and there is no thread to ask about.
        caller.verdicts.record(Question::Administrator, Verdict::Yes);
        mount.submit(now, id, Request { caller, now: Time::default(), op, buffer: None }).ok()?;
        self.own_requests += 1;
        Some(id)
    }

    fn on_examined(&mut self, ino: Ino, result: Result<Reply, OpError>) {
        self.is_due = true;
        match result {
            _ if self.is_between_clients() => {}
            Ok(Reply::Attr(attr)) => self.bars.learn(ino, attr.project),
            // The inode is gone or unreadable, so no change of it can succeed either.
            Ok(_) | Err(_) => self.bars.learn(ino, NO_PROJECT),
        }
    }

    /// Has the client open a detached file. Returns whether it accepted that.
    fn reopen(
        &mut self,
        mount: &mut Mount<'m>,
        now: Instant,
        handle: Handle,
        file: &OpenFile,
    ) -> bool {
        // It may be an offline file of a snapshot.
        let how = OpenHow { nonblocking: true, ..OpenHow::new(OpenAccess::Read) };
        let op = match Usage::of(handle) {
            Usage::List => Op::Opendir { ino: file.ino },
            Usage::Read | Usage::Write | Usage::ReadWrite => Op::Open { ino: file.ino, how },
        };
        // The permission was checked at the first open.
        let Some(id) = self.submit_own(mount, now, file.user, op) else { return false };
        self.reopening.insert(id, handle);
        self.handles.update(handle, |file| file.state = FileState::Reopening);
        true
    }

    /// Takes back a request from the evicted client.
    fn on_aborted(&mut self, id: RequestId, mut request: Request<&'m mut [u8]>) {
        if let Some(handle) = self.reopening.remove(&id) {
            return self.on_reopened(handle, Err(OpError::Io));
        }
        if let Some(ino) = self.examining.remove(&id) {
            return self.on_examined(ino, Err(OpError::Io));
        }
        if is_release(&request.op) {
            return self.answer(id, Call::Op(request), Ok(Reply::Empty));
        }
        self.opening.remove(&id);
        for file in FILES {
            let Some((_, handle)) = file(&mut request.op) else { continue };
            match self.former.get(handle) {
                Some(kernels) => *handle = *kernels,
                None => return self.answer(id, Call::Op(request), Err(OpError::Io)),
            }
        }

        // The evicted client cannot end while one of its reads waits for the buffer of a held one.
        // The platform must also learn that the invalidation of pages cannot wait for this read.
        let may_hold_buffer = matches!(request.op, Op::Read { .. } | Op::ReadPages { .. });
        mutant!(RestartKeepsBuffer => let may_hold_buffer = false);
        if may_hold_buffer {
            return self.answer(id, Call::Op(request), Err(OpError::Restarted));
        }
        self.hold(id, Call::Op(request), Clearance::Unknown);
        self.is_due = true;
    }

    /// Translates a result of the client. Returns whether the platform gets it.
    fn on_done(&mut self, id: RequestId, result: &mut Result<Reply, OpError>) -> bool {
        if let Some(handle) = self.reopening.remove(&id) {
            self.on_reopened(handle, *result);
            return false;
        }
        if let Some(ino) = self.examining.remove(&id) {
            self.on_examined(ino, *result);
            return false;
        }
        if let Some((want, lock)) = self.locking.remove(&id)
            && self.is_between_clients()
            && *result == Err(OpError::Io)
        {
            self.hold(id, Call::Lock(want, lock), Clearance::Unknown);
            self.is_due = true;
            return false;
        }
        match (self.opening.remove(&id), result) {
            (Some(opening @ Opening { ino: Some(ino), .. }), Ok(Reply::Opened(handle))) => {
                *handle = self.on_opened(opening, ino, *handle);
            }
            (Some(opening), Ok(Reply::Created(attr, handle))) => {
                *handle = self.on_opened(opening, attr.ino, *handle);
            }
            _ => {}
        }
        true
    }

    /// Records a file that the client has opened, and returns the kernel's handle for it.
    fn on_opened(&mut self, Opening { usage, user, .. }: Opening, ino: Ino, own: Handle) -> Handle {
        let state = match self.is_between_clients() {
            true => self.detach(usage, false),
            false => FileState::Open(own),
        };
        self.handles.add(usage, OpenFile::new(ino, user, state))
    }

    fn on_reopened(&mut self, handle: Handle, result: Result<Reply, OpError>) {
        self.is_due = true;
        let state = match result {
            _ if self.is_between_clients() => FileState::Detached,
            Ok(Reply::Opened(own)) => FileState::Open(own),
            Ok(_) | Err(_) => {
                self.fail_users_of(handle, result.err().unwrap_or(OpError::Io));
                FileState::Detached
            }
        };
        self.handles.update(handle, |file| file.state = state);
    }

    /// Fails the held requests that need this file.
    fn fail_users_of(&mut self, handle: Handle, error: OpError) {
        let needs_it = |_: &RequestId, held: &mut Held<'m>| match &mut held.call {
            Call::Op(Request { op, .. }) => {
                !is_release(op)
                    && FILES.iter().any(|file| file(op).is_some_and(|it| *it.1 == handle))
            }
            Call::Lock(_, lock) => lock.handle == handle.0,
        };
        for (id, held) in self.held.extract_if(.., needs_it).collect::<Vec<_>>() {
            self.answer(id, held.call, Err(error));
        }
    }

    fn hold(&mut self, id: RequestId, call: Call<'m>, clearance: Clearance) {
        self.held.insert(id, Held { call, clearance });
    }

    fn answer(&mut self, id: RequestId, call: Call<'m>, result: Result<Reply, OpError>) {
        let buffer = match call {
            Call::Op(request) => request.buffer,
            Call::Lock(..) => None,
        };
        self.answers.push_back((id, Answer::Done { result, buffer, ttl: ReplyTtl::default() }));
    }
}

fn accepts_requests(mount: &Mount<'_>) -> bool {
    matches!(mount.state(), MountState::Joining | MountState::Mounted | MountState::Suspended)
}

fn is_release(op: &Op) -> bool {
    matches!(op, Op::Release { .. } | Op::Releasedir { .. })
}

/// A function that finds one of an operation's open files.
type FileOf = fn(&mut Op) -> Option<(Ino, &mut Handle)>;

const FILES: [FileOf; 2] = [file_of, source_of];

fn set_handles(op: &mut Op, handles: [Option<Handle>; 2]) {
    for (file, to) in FILES.into_iter().zip(handles) {
        if let Some(((_, handle), to)) = file(op).zip(to) {
            *handle = to;
        }
    }
}

/// The second open file of an operation that has two.
fn source_of(op: &mut Op) -> Option<(Ino, &mut Handle)> {
    match op {
        Op::Clone(CloneOp { source, mode: CloneMode::Copy(handle), .. }) => Some((*source, handle)),
        _ => None,
    }
}

/// The open file that an operation uses.
fn file_of(op: &mut Op) -> Option<(Ino, &mut Handle)> {
    match op {
        Op::Setattr { ino, handle: Some(handle), .. }
        | Op::Release { ino, handle }
        | Op::Readdir { ino, handle, .. }
        | Op::Releasedir { ino, handle }
        | Op::Read { ino, handle, .. }
        | Op::ReadPages { ino, handle, .. }
        | Op::Write { ino, handle, .. }
        | Op::Flush { ino, handle }
        | Op::Fsync { ino, handle, .. }
        | Op::Fallocate { ino, handle, .. }
        | Op::Clone(CloneOp { ino, handle, .. })
        | Op::Archive(ArchiveOp::Stage { source: ino, handle, .. })
        | Op::Lseek { ino, handle, .. } => Some((*ino, handle)),
        _ => None,
    }
}
