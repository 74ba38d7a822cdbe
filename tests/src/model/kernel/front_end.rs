//! The mount's side of the FUSE connection. As the dispatcher of `outrider mount` does, it passes
//! requests and replies through the real [`Coherence`], and performs that module's actions.

use super::threads::Threads;
use super::{Kernel, Pid, Stage};
use crate::model::{OpOutput, User};
use crate::sim::platform::{Call, Platform, Visibility};
use crate::sim::rng::Chance;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Caller, Op, OpError, Reply, ReplyTtl, Request, RequestId};
use outrider_hal::Instant;
use outrider_hosted::fuse::Caching;
use outrider_hosted::mount::coherence::{
    Action, Answer, Coherence, Outcome, PagePolicy, PageSize, Tracked,
};
use outrider_hosted::mount::rejoin::Task;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

const POLICY: PagePolicy = PagePolicy {
    most: Caching::ReadThrough,
    caches_mutable_files: false,
    caches_resting_files: true,
};

/// A request that the mount has read.
struct InFlight {
    call: Call,
    tracked: Tracked,
    is_interrupted: bool,
    /// Its number in the platform, while the client has it.
    submitted: Option<u64>,
    /// The client's reply, and when the mount gets round to writing it.
    finished: Option<(Result<OpOutput, OpError>, ReplyTtl, Instant)>,
    /// While a task of the coherence code holds the reply back: where it will leave its state.
    delay: Option<Rc<Cell<Option<AfterDelay>>>>,
}

struct AfterDelay {
    tracked: Tracked,
    result: Result<Reply, OpError>,
    ttl: ReplyTtl,
    /// The operation that replaces the reply.
    again: Option<Op>,
}

impl InFlight {
    /// Replaces the reply and the TTLs of its result.
    fn set_result(&mut self, result: Result<Reply, OpError>, new_ttl: ReplyTtl) {
        let (done, ttl, _) = self.finished.as_mut().expect("it has finished");
        let data = done.as_mut().map(|done| std::mem::take(&mut done.data)).unwrap_or_default();
        *done = result.map(|reply| OpOutput { data, ..reply.into() });
        *ttl = new_ttl;
    }

    fn is_due(&self, now: Instant) -> bool {
        self.finished.as_ref().is_some_and(|(.., at)| *at <= now) && self.delay.is_none()
    }
}

pub(super) struct FrontEnd {
    kernel: Kernel,
    coherence: Rc<Coherence>,
    in_flight: BTreeMap<u64, InFlight>,
    /// The platform's numbers of the FORGETs in flight.
    forgets: Vec<u64>,
    actions: Rc<RefCell<VecDeque<Action>>>,
    /// The mount's threads that can block in the kernel.
    tasks: Threads,
    /// The client's state at the last exchange.
    state: MountState,
    /// A delay has ended since the last exchange.
    delays_ended: Rc<Cell<bool>>,
    is_reload_due: bool,
}

fn new_coherence(kernel: &Kernel) -> Rc<Coherence> {
    Rc::new(Coherence::new(PageSize::new(kernel.page_bytes())))
}

impl FrontEnd {
    pub(super) fn new(kernel: Kernel) -> FrontEnd {
        let (in_flight, forgets, actions, tasks) = Default::default();
        let coherence = new_coherence(&kernel);
        FrontEnd {
            kernel,
            coherence,
            in_flight,
            forgets,
            actions,
            tasks,
            state: MountState::Joining,
            delays_ended: Rc::default(),
            is_reload_due: false,
        }
    }

    /// Whether no request or task is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
            && self.forgets.is_empty()
            && self.tasks.count() == 0
            && self.actions.borrow().is_empty()
    }

    pub(super) fn run_tasks(&mut self) {
        self.tasks.run(&self.kernel.progress());
    }

    /// Whether [`exchange`](Self::exchange) has work.
    pub(super) fn has_work(&self, platform: &Platform) -> bool {
        let kernel = self.kernel.0.borrow();
        let submitted = self.in_flight.values().filter_map(|request| request.submitted);
        !kernel.queue.is_empty()
            || !kernel.forgets.is_empty()
            || !kernel.interrupts.is_empty()
            || !platform.invalidations.is_empty()
            || !platform.rejoin_tasks.is_empty()
            || platform.has_stale_pages
            || platform.is_reloaded
            || self.delays_ended.get()
            || platform.has_begun_page_reads()
            || !platform.restarted_page_reads.is_empty()
            || platform.mount.state() != self.state
            || !self.actions.borrow().is_empty()
            || self.in_flight.values().any(|request| request.is_due(kernel.now))
            || submitted.chain(self.forgets.iter().copied()).any(|call| platform.has_ended(call))
    }

    /// Writes the client's replies, starts invalidations, and reads some of the queued requests.
    pub(super) fn exchange(&mut self, platform: &mut Platform, now: Instant) {
        self.collect_replies(platform, now);
        self.follow_client(platform);
        self.end_delays();
        self.write_replies(now);
        self.follow_rejoin(platform);
        self.follow_reload(std::mem::take(&mut platform.is_reloaded), now);
        self.read_interrupts(platform, now);
        if !platform.holds_calls {
            while self.read_request(platform).is_some() {}
            self.read_forgets(platform);
        }
        self.actions.take().into_iter().for_each(|action| self.perform(platform, now, action));
    }

    fn defer(&self, actions: impl IntoIterator<Item = Action>) {
        self.actions.borrow_mut().extend(actions);
    }

    fn collect_replies(&mut self, platform: &mut Platform, now: Instant) {
        self.forgets.retain(|call| platform.take(*call).is_none());
        let (begun, mut finished) = (platform.take_begun_page_reads(), Vec::new());
        let restarted = std::mem::take(&mut platform.restarted_page_reads);
        for (id, request) in &mut self.in_flight {
            if request.submitted.is_some_and(|call| restarted.contains(&call)) {
                let retries = self.coherence.abandon_transfer(RequestId(*id), &request.tracked);
                self.actions.borrow_mut().extend(retries);
            }
            if request.submitted.is_some_and(|call| begun.contains(&call)) {
                self.coherence.begin_transfer(RequestId(*id), &request.tracked);
            }
            let Some(call) = request.submitted.take_if(|call| platform.has_ended(*call)) else {
                continue;
            };
            let (ttl, result) =
                (platform.reply_ttl(call), platform.take(call).expect("it has ended"));
            if !matches!(result, Err(OpError::Io | OpError::Interrupted)) {
                self.kernel.0.borrow_mut().prove_lease();
            }
            if result.is_ok() {
                // The transfer may have begun and ended since the last exchange.
                self.coherence.begin_transfer(RequestId(*id), &request.tracked);
            }
            let is_slow = self.kernel.0.borrow().behaviour.is_mount_slow;
            let stall = if is_slow { self.kernel.draw_stall() } else { None };
            request.finished = Some((result, ttl, now.plus(stall.unwrap_or_default())));
            finished.push(*id);
        }
        finished.into_iter().for_each(|id| self.begin_delay(id));
    }

    /// Passes a result to the coherence code, which may change it, or hold it back.
    fn begin_delay(&mut self, id: u64) {
        let request = self.in_flight.get_mut(&id).expect("it is in flight");
        let (done, ttl, _) = request.finished.as_ref().expect("it has finished");
        let mut result = done.as_ref().map(|done| done.reply).map_err(|error| *error);
        let mut ttl = *ttl;
        let answer = Answer { result: &mut result, ttl: &mut ttl };
        let delay =
            self.coherence.delay(&self.kernel, (RequestId(id), &mut request.tracked), answer);
        request.set_result(result, ttl);
        let Some(delay) = delay else { return };

        let (coherence, kernel) = (Rc::clone(&self.coherence), self.kernel.clone());
        let (actions, delays_ended) = (Rc::clone(&self.actions), Rc::clone(&self.delays_ended));
        let (mut tracked, after) =
            (std::mem::take(&mut request.tracked), Rc::clone(request.delay.insert(Rc::default())));
        self.tasks.spawn(async move {
            let perform = |action| actions.borrow_mut().push_back(action);
            let answer = Answer { result: &mut result, ttl: &mut ttl };
            let again =
                coherence.await_delay(&kernel, (&mut tracked, delay), answer, perform).await;
            after.set(Some(AfterDelay { tracked, result, ttl, again }));
            delays_ended.set(true);
        });
    }

    /// Lets the replies whose delays have ended be written, or submits what replaces them.
    fn end_delays(&mut self) {
        self.delays_ended.set(false);
        for (id, request) in &mut self.in_flight {
            let Some(after) = request.delay.as_ref().and_then(|after| after.take()) else {
                continue;
            };
            let AfterDelay { tracked, result, ttl, again } = after;
            (request.tracked, request.delay) = (tracked, None);
            request.set_result(result, ttl);
            if let Some(op) = again {
                request.finished = None;
                let (caller, now) = (Caller::checked(0, 0, 0), request.call.now);
                let request = Request { caller, now, op, buffer: None };
                self.actions.borrow_mut().push_back(Action::Submit(RequestId(*id), request));
            }
        }
    }

    /// Reloads the coherence code with the client, and by chance, as soon as it can be saved.
    fn follow_reload(&mut self, is_client_reloaded: bool, now: Instant) {
        let chance = self.kernel.0.borrow().behaviour.reloads;
        self.is_reload_due |=
            chance != Chance::default() && self.kernel.0.borrow_mut().rng.chance(chance);
        if self.is_reload_due && self.coherence.has_uncovered_pages() {
            self.defer(self.coherence.drop_uncovered_pages());
        }

        let can_save = || self.is_idle() && !self.coherence.has_uncovered_pages();
        if (is_client_reloaded || self.is_reload_due) && can_save() {
            self.is_reload_due = false;
            self.reload(now);
        }
    }

    /// Starts the invalidations that the client asks for, or that the end of its lease requires.
    fn follow_client(&mut self, platform: &mut Platform) {
        let (state, kernel) = (platform.mount.state(), self.kernel.0.borrow());
        if std::mem::replace(&mut self.state, state) != state
            && matches!(state, MountState::Suspended | MountState::Evicted)
            && !kernel.behaviour.ignores_lease
        {
            self.defer(self.coherence.lose_lease(state == MountState::Evicted));
        }
        for invalidation in platform.invalidations.drain(..) {
            kernel.counts.borrow_mut().invalidations += 1;
            self.defer(self.coherence.start_invalidation(invalidation));
        }
        if std::mem::take(&mut platform.has_stale_pages) {
            self.defer(self.coherence.drop_clean_pages());
        }
    }

    fn follow_rejoin(&self, platform: &mut Platform) {
        while let Some(task) = platform.rejoin_tasks.pop_front() {
            match task {
                Task::InvalidateAll { held, number } => {
                    let is_held = |call| held.contains(&RequestId(call));
                    let held =
                        self.in_flight.iter().filter(|(_, it)| it.submitted.is_some_and(is_held));
                    let held: Vec<RequestId> = held.map(|(id, _)| RequestId(*id)).collect();
                    self.defer([self.coherence.invalidate_all(&held, number)]);
                }
                Task::DropSnapshotPages { .. } => unreachable!("no process reads a snapshot"),
                Task::Retry(_) => unreachable!("no request waits for offline data"),
                Task::Explain(_) => {}
                Task::Inquire(inquiry) => {
                    let processes = &self.kernel.0.borrow().processes;
                    let is_holder =
                        processes.get(&Pid(inquiry.thread)).is_some_and(|it| it.has_lock_file);
                    platform.rejoin.as_mut().expect("it rejoins").resolve(&inquiry, is_holder);
                }
            }
        }
    }

    /// Replaces the coherence code by one that has only the saved records.
    fn reload(&mut self, now: Instant) {
        let mut records = Vec::new();
        std::mem::replace(&mut self.coherence, new_coherence(&self.kernel)).save(now, &mut records);
        records.iter().for_each(|record| self.coherence.restore(record));
        self.kernel.0.borrow().counts.borrow_mut().reloads += 1;
    }

    fn write_replies(&mut self, now: Instant) {
        for (id, request) in self.in_flight.extract_if(.., |_, request| request.is_due(now)) {
            let (mut done, ttl, _) = request.finished.expect("it has finished");
            if let Some(listing) = done.as_mut().ok().filter(|_| request.tracked.lists_attributes())
            {
                let (len, forgotten) =
                    self.coherence.withhold_attributes(&self.kernel, &mut listing.data);
                listing.data.truncate(len);
                self.kernel
                    .0
                    .borrow_mut()
                    .forgets
                    .extend(forgotten.into_iter().map(|ino| (ino, 1)));
            }
            let result = done.as_ref().map(|done| done.reply).map_err(|error| *error);
            let listing = done.as_ref().map_or(&[][..], |done| &done.data);
            let write = |ttl: &ReplyTtl, caching| {
                let kernel = &mut *self.kernel.0.borrow_mut();
                if let Some(sent) = kernel.requests.get_mut(&id).filter(|_| !kernel.aborted) {
                    (sent.cache_info.ttl, sent.cache_info.caching) = (*ttl, caching);
                    kernel.complete(id, done.clone());
                }
            };
            let (request, outcome) =
                ((RequestId(id), &request.tracked), Outcome { result: &result, listing, ttl });
            let actions = self.coherence.reply(&self.kernel, POLICY, request, outcome, write);
            self.actions.borrow_mut().extend(actions);
        }
    }

    fn read_interrupts(&mut self, platform: &mut Platform, now: Instant) {
        let kernel = &mut *self.kernel.0.borrow_mut();
        for id in kernel.interrupts.drain(..) {
            let Some(request) = self.in_flight.get_mut(&id).filter(|it| it.finished.is_none())
            else {
                continue;
            };
            kernel.counts.borrow_mut().interrupts += 1;
            match request.submitted {
                Some(call) => platform.interrupt(now, call),
                None if self.coherence.withdraw(RequestId(id), &request.tracked) => {
                    request.finished = Some((Err(OpError::Interrupted), ReplyTtl::default(), now));
                }
                None => request.is_interrupted = true,
            }
        }
    }

    /// Reads the next request, most of the time.
    fn read_request(&mut self, platform: &Platform) -> Option<()> {
        let (id, call, pid, details) = {
            let kernel = &mut *self.kernel.0.borrow_mut();
            let id = kernel.queue.pop_front_if(|_| kernel.rng.chance(Chance(800_000)))?;
            let sent = kernel.requests.get_mut(&id)?;
            sent.stage = Stage::InFlight;
            kernel.interrupts.extend(sent.interrupted.then_some(id));
            (id, sent.call.clone(), sent.pid, sent.details)
        };
        let thread =
            pid.filter(|_| platform.visibility != Visibility::NoThread).map_or(0, |it| it.0);
        let caller = Caller::checked(call.user.uid, call.user.gid, thread);
        let request = Request { caller, now: call.now, op: call.op.clone(), buffer: None };
        let tracked = self.coherence.begin(self.kernel.now(), (RequestId(id), &request), details);
        let (is_interrupted, submitted, finished, delay) = Default::default();
        self.in_flight
            .insert(id, InFlight { call, tracked, is_interrupted, submitted, finished, delay });
        self.defer(self.coherence.enqueue(&self.kernel, RequestId(id), request));
        Some(())
    }

    fn read_forgets(&mut self, platform: &mut Platform) {
        let kernel = &mut *self.kernel.0.borrow_mut();
        while let Some((ino, lookups)) =
            kernel.forgets.pop_front_if(|_| kernel.rng.chance(Chance::EVEN))
        {
            kernel.counts.borrow_mut().forgotten += lookups;
            let (now, op) = (kernel.history.borrow_mut().time(), Op::Forget { ino, lookups });
            self.forgets.push(platform.call(Call { user: User::ROOT, now, op, data: Vec::new() }));
        }
    }

    fn perform(&mut self, platform: &mut Platform, now: Instant, action: Action) {
        match action {
            Action::Submit(RequestId(id), Request { caller, op, .. }) => {
                let kernel = &mut *self.kernel.0.borrow_mut();
                let request = self.in_flight.get_mut(&id).expect("it is in flight");
                // The check of a late name only borrows the id.
                let is_check =
                    matches!((&request.call.op, &op), (Op::Getattr { .. }, Op::Lookup { .. }));
                if let Some(ticket) = kernel.requests.get(&id).and_then(|sent| sent.ticket)
                    && !is_check
                {
                    kernel.history.borrow_mut().amend(ticket, &op);
                }

                let call = platform.call_checked(Call { op, ..request.call.clone() }, caller.pid);
                platform.set_kernel_check(call, caller.check);
                request.submitted = Some(call);
                kernel.interrupts.extend(request.is_interrupted.then_some(id));
            }
            Action::Fail(RequestId(id), error) => {
                let request = self.in_flight.get_mut(&id).expect("it is in flight");
                request.finished = Some((Err(error), ReplyTtl::default(), now));
                self.begin_delay(id);
            }
            Action::Forget(ino) => self.kernel.0.borrow_mut().forgets.push_back((ino, 1)),
            Action::Run(task) => {
                let (coherence, kernel) = (Rc::clone(&self.coherence), self.kernel.clone());
                let actions = Rc::clone(&self.actions);
                self.tasks.spawn(async move {
                    coherence
                        .run(&kernel, task, |action| actions.borrow_mut().push_back(action))
                        .await;
                });
            }
            Action::RepliesApplied(it) | Action::Invalidated(it) if !platform.is_current(&it) => {}
            Action::RepliesApplied(it) => platform.mount.replies_applied(now, &it),
            Action::Invalidated(it) => platform.mount.invalidated(now, &it),
            Action::SnapshotPagesDropped(_) => unreachable!("no process reads a snapshot"),
            Action::AllInvalidated => {
                platform.rejoin.as_mut().expect("it rejoins").all_invalidated();
            }
        }
    }
}
