//! The sync, by which the mount gives the kernel a file's attributes and sees that it has them.
//!
//! No notification can set attributes. So a thread of the mount calls `statx` on the file, which is
//! a *refresh*. Its GETATTR is answered with the *target*: attributes that were read after the
//! waiting requests arrived. That *push* needs no cluster lock, so no other host can prolong a
//! sync.
//!
//! ```text
//!   .--> refresh: the kernel lacks the target --> GETATTR --> push, if nothing is in the way
//!   |       |                                                   |
//!   |       v                                                   v
//!   |    read the kernel's attributes back --- the target --> answer the waiting requests
//!   |       | others
//!   |       v
//!   '--- wait for late threads, or a grace period; take the inode lock
//! ```
//!
//! The kernel discards a push that a write overtakes, so the replies to writes are held meanwhile.
//! It also discards any push during a resize, and holding those would not help. Instead another
//! thread of the mount *seeks* to the file's end, which takes the inode lock, and its GETATTR is
//! held. The lock alone would not do, because its holder may be among the waiting requests.
//!
//! On some kernels the end of an asynchronous read discards a push too. So once the sync seeks, new
//! direct reads wait for it.
//!
//! A resize is *parked* if it waits for a thaw, a fence or offline data. No sync waits for that.
//!
//! # Invariants
//!
//! * The target is at least as new as all attributes that were sent before it is pushed.
//! * A file has one refresh at a time. So the size changes again only after the thread of the last
//!   push has cleared the last page.
//! * A refresh can wait for a page whose read waits for the sync. So the sync does not wait for its
//!   return, but lets another thread read the attributes back.
//! * While a sync waits for a program's thread, it holds no write and no read.

use super::applied::Effect;
use super::file::{File, Verdict};
use super::grace::Grace;
use super::request::Call;
use super::target::{Change, Ended, Outcome, Refresh, Sync, Target};
use super::{Answer, Tick};
use crate::fuse::{Buffer, CachedAttributes, OwnCall, Values};
use crate::mount::coherence::kernel::waits::{Backoff, Progress, until};
use crate::mount::coherence::{Action, Coherence, Kernel, Observed, Work};
use crate::sync::locked;
use outrider_core::client::op::{OpError, Reply, Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::mutant;
use std::time::Duration;

/// A refresh that has not returned this long after its start may be waiting for a page.
const RETURN_DELAY: Duration = Duration::from_millis(2);
/// The rounds after which a sync takes the inode lock. A reply from before it can discard one push.
const ROUNDS_WITHOUT_LOCK: u32 = 2;

/// What keeps a target from the kernel.
#[derive(Debug)]
enum Hindrance {
    /// These threads may yet apply replies that would undo it.
    Threads(Vec<u32>),
    /// A write in progress would raise the size beyond the file's end afterwards.
    Write,
    Padding(u64),
}

/// The steps of a sync that need the table's mutex.
impl File {
    /// Records a GETATTR of the mount's own. Returns whether the client must execute it.
    pub(super) fn begin_own(&mut self, own: OwnCall) -> bool {
        let Some(sync) = self.sync.as_mut().filter(|_| own == OwnCall::Refresh) else {
            return false;
        };
        sync.holds_writes = true;
        mutant!(WriteOvertakesSync => sync.holds_writes = false);
        sync.target.is_none()
    }

    /// Decides on the GETATTR of a refresh. It pushes the target, or else fails.
    pub(super) fn judge_refresh(
        &mut self,
        tick: Tick,
        call: &Call,
        answer: &mut Answer<'_>,
    ) -> Verdict {
        let result = std::mem::replace(answer.result, Err(OpError::Again));
        let ttl = std::mem::take(answer.ttl);
        let Some(sync) = &mut self.sync else { return Verdict::Send };
        match result {
            Ok(Reply::Attr(attr)) if self.newest_sent < call.arrived => {
                sync.target = Some(Target::new(attr, call.arrived, ttl.has_parked));
            }
            Ok(_) | Err(OpError::Again) => {}
            Err(_) => sync.has_failed = true,
        }

        if self.hindrance().is_none()
            && let Some(Sync { target: Some(target), .. }) = &mut self.sync
            && let Some(refresh) = &mut self.refresh
        {
            target.was_pushed = true;
            refresh.pushed = Some(target.attr.size);
            self.applied.add_doubtful(target.attr.size);
            self.append_offsets.add(target.attr.size);
            self.newest_sent = tick;
            self.pushed = tick;
            if let Some(ended) = &mut self.last_sync {
                ended.is_current = false;
            }
            *answer.result = Ok(Reply::Attr(target.attr));
        }
        Verdict::Send
    }

    /// The first thing that keeps the target from the kernel.
    fn hindrance(&self) -> Option<Hindrance> {
        let target = self.sync.as_ref()?.target?;
        let size = target.attr.size;
        if let Some(hindrance) = self.late_change(&target) {
            return Some(hindrance);
        }
        self.padding.needs_grace(size, target.grace).then_some(Hindrance::Padding(size))
    }

    /// What could undo the target after the kernel has it. A size that is too large harms only
    /// reads through the page cache.
    fn late_change(&self, target: &Target) -> Option<Hindrance> {
        let is_paged = self.is_paged();
        mutant!(ReadBeginsBeyondEnd => let is_paged = false);
        let late = self.applied.changing(target.values()).filter(|(_, reply)| match reply.effect {
            Effect::Set(_) => {
                mutant!(LateChangeNotAwaited => return false);
                true
            }
            Effect::Raise(_) => is_paged && !reply.has_run,
            // The calls beside it overlap a truncation.
            Effect::Empty => false,
        });

        let threads: Vec<u32> = late.map(|(thread, _)| thread).collect();
        if !threads.is_empty() {
            return Some(Hindrance::Threads(threads));
        }
        let has_write = is_paged && self.changes.values().any(|write| target.is_exceeded_by(write));
        has_write.then_some(Hindrance::Write)
    }

    fn running_sync(&mut self) -> &mut Sync {
        self.sync.as_mut().expect("only its task ends a sync")
    }

    /// Ends the sync if it can, given what the kernel has. Returns whether it did.
    fn conclude(&mut self, tick: Tick, cached: Option<CachedAttributes>) -> bool {
        let Sync { target, has_failed, .. } = *self.running_sync();
        let (outcome, read_after) = match (cached.filter(|_| !has_failed), target) {
            (None, _) => (Outcome::Failed, tick),
            (Some(_), None) => return false,
            (Some(cached), Some(target)) => {
                let is_parked =
                    |change: &Change| change.kind.is_resize() && target.is_parked(change);
                let is_parked = self.changes.values().any(is_parked);
                mutant!(SyncAwaitsThaw => let is_parked = false);

                if target.is_shown_by(&cached) && self.late_change(&target).is_none() {
                    self.applied.confirm(target.values());
                    (Outcome::Synced(target.attr), target.read_after)
                } else if is_parked {
                    (Outcome::Parked(target.attr), target.read_after)
                } else {
                    return false;
                }
            }
        };

        self.sync = None;
        self.last_sync = Some(Ended { outcome, read_after, is_current: true });
        true
    }

    /// Prepares the round after this one. Returns what it must wait for first.
    fn prepare_round(&mut self, round: u32) -> Option<Hindrance> {
        let hindrance = self.hindrance();
        let has_unanswered = self.changes.values().any(|change| change.result.is_none());
        let sync = self.running_sync();

        sync.holds_reads = hindrance.is_none() && round >= ROUNDS_WITHOUT_LOCK;
        mutant!(ReadsStarveSync => sync.holds_reads = false);
        if let Some(Hindrance::Threads(_) | Hindrance::Write) = hindrance {
            sync.holds_writes = false;
            sync.is_blocked = true;
        }
        // Only a new result tells whether the client has parked that change meanwhile.
        if has_unanswered && matches!(hindrance, None | Some(Hindrance::Write)) {
            sync.target = None;
        }
        hindrance
    }

    /// The direct reads that no sync holds any longer.
    fn take_released_reads(&mut self) -> Vec<(RequestId, Request<Buffer>)> {
        if self.holds_reads() { Vec::new() } else { std::mem::take(&mut self.held_reads) }
    }
}

impl Coherence {
    /// Runs the sync of a file to its end.
    pub(in crate::mount::coherence) async fn sync(
        &self,
        kernel: &impl Kernel,
        ino: Ino,
        perform: &impl Fn(Action),
    ) {
        let attributes = &self.attributes;
        let mut backoff = Backoff::new();
        for round in 1.. {
            let cached = self.refresh(kernel, ino, perform).await;
            let (has_ended, hindrance, reads) = attributes.with_file(ino, |file, tick| {
                let has_ended = file.conclude(tick, cached);
                let hindrance = if has_ended { None } else { file.prepare_round(round) };
                (has_ended, hindrance, file.take_released_reads())
            });
            kernel.wake();
            for (id, read) in reads {
                self.enqueue(kernel, id, read).into_iter().for_each(perform);
            }
            if has_ended {
                break;
            }

            if round >= ROUNDS_WITHOUT_LOCK || matches!(hindrance, Some(Hindrance::Write)) {
                self.start_seek(kernel, ino, perform);
            }

            match hindrance {
                Some(Hindrance::Threads(threads)) => self.await_late(kernel, ino, threads).await,
                Some(Hindrance::Padding(size)) => {
                    let began =
                        self.grace_period(kernel, ino, Grace::dropping(size), perform).await;
                    attributes.with_file(ino, |file, _| {
                        if let Some(target) = &mut file.running_sync().target {
                            target.grace = Some(began);
                        }
                    });
                }
                Some(Hindrance::Write) => backoff.pause(kernel).await,
                None if round >= ROUNDS_WITHOUT_LOCK => backoff.pause(kernel).await,
                None => {}
            }
        }

        self.observe_unapplied(kernel, ino).await;
    }

    /// Starts a refresh, and returns the attributes that the kernel has afterwards.
    async fn refresh(
        &self,
        kernel: &impl Kernel,
        ino: Ino,
        perform: &impl Fn(Action),
    ) -> Option<CachedAttributes> {
        let has_pages = self.has_pages(ino);
        let work = self.attributes.with_file(ino, |file, _| {
            let page_reads = (!has_pages).then(|| file.padding.page_reads());
            let is_free = file.refresh.is_none();
            let sync = file.running_sync();
            sync.read_back = None;
            sync.is_blocked |= !is_free;
            if let Some(target) = &mut sync.target {
                target.is_disturbed = false;
            }

            let unless = sync.target.map(|target| target.values());
            let refresh = Refresh { sync: sync.began, pushed: None, page_reads };
            file.refresh.get_or_insert(refresh);
            is_free.then_some(Work::Refresh(ino, unless))
        });
        match work {
            Some(work) => perform(work.into()),
            None => kernel.wake(),
        }

        let overdue = kernel.now().plus(RETURN_DELAY);
        let returned = until(kernel, || {
            self.attributes.with_file(ino, |file, _| {
                if let Some(cached) = file.running_sync().read_back {
                    return Some(Some(cached));
                }
                let has_pushed = file.refresh.as_ref().is_none_or(|call| call.pushed.is_some());
                mutant!(SyncAwaitsRefresh => let has_pushed = file.refresh.is_none());
                (has_pushed && overdue <= kernel.now()).then_some(None)
            })
        });
        match returned.await {
            Some(cached) => cached,
            None => kernel.cached_attributes(ino).await,
        }
    }

    /// Makes the call of a refresh.
    pub(in crate::mount::coherence) async fn run_refresh(
        &self,
        kernel: &impl Kernel,
        ino: Ino,
        unless: Option<Values>,
    ) {
        let cached = kernel.refresh_attributes(ino, unless).await;

        self.attributes.with_file(ino, |file, tick| {
            let refresh = file.refresh.take().expect("only its task ends a refresh");
            let had_pages = refresh.page_reads != Some(file.padding.page_reads());
            if let Some(size) = refresh.pushed.filter(|_| had_pages && file.is_paged()) {
                file.padding.add_cleared(tick, size);
            }
            if let Some(sync) = file.sync.as_mut().filter(|sync| sync.began == refresh.sync) {
                sync.read_back = Some(cached);
            }
        });
        self.end_task(kernel, ino);
    }

    /// Lets another thread take the inode lock, unless one is trying to.
    fn start_seek(&self, kernel: &impl Kernel, ino: Ino, perform: &impl Fn(Action)) {
        mutant!(SyncWithoutInodeLock => return);
        let was_seeking = self.attributes.with_file(ino, |file, _| {
            file.running_sync().is_blocked = true;
            std::mem::replace(&mut file.is_seeking, true)
        });
        if !was_seeking {
            kernel.wake();
            perform(Work::Seek(ino).into());
        }
    }

    /// Makes the call of a seek.
    pub(in crate::mount::coherence) async fn run_seek(&self, kernel: &impl Kernel, ino: Ino) {
        // With valid attributes it would send no GETATTR. An error means that the connection has
        // ended.
        let _ = kernel.invalidate_attributes(ino);
        kernel.seek_end(ino).await;

        self.attributes.with_file(ino, |file, _| file.is_seeking = false);
        self.end_task(kernel, ino);
    }

    fn end_task(&self, kernel: &impl Kernel, ino: Ino) {
        locked(&self.attributes.table).remove_if_unused(ino);
        kernel.wake();
    }

    /// Waits until these threads have slept or run since their replies. A thread sets attributes
    /// before it can sleep. A writer can sleep before it raises the size, so its record stays.
    async fn await_late(&self, kernel: &impl Kernel, ino: Ino, threads: Vec<u32>) {
        for thread in threads {
            let reply = || self.attributes.with_file(ino, |file, _| file.reply_of(thread));
            let written = until(kernel, || match reply() {
                Some(reply) if !reply.is_written => None,
                reply => Some(reply),
            });
            let Some(awaited) = written.await else { continue };

            Progress::of([thread]).finish(kernel).await;
            self.attributes.with_file(ino, |file, _| file.on_run(thread, awaited));
        }
    }

    /// Ends a sync's task. If a thread's reply keeps the values unconfirmed, looks whether it has
    /// left its call, so that the next request needs no further sync.
    async fn observe_unapplied(&self, kernel: &impl Kernel, ino: Ino) {
        let replies = {
            let table = &mut *locked(&self.attributes.table);
            let Some(file) = table.files.get(&ino) else { return };
            let Some(Ended { outcome: Outcome::Synced(attr), .. }) = file.last_sync else {
                return table.remove_if_unused(ino);
            };
            let replies = Vec::from_iter(file.applied.changing(Values::from(&attr)));
            table.doubts.remove(&ino);
            table.remove_if_unused(ino);
            replies
        };

        for (thread, reply) in replies.into_iter().filter(|(_, reply)| reply.is_written) {
            let has_left = match kernel.observe(thread).await {
                Observed::LeftCall => true,
                // An open sleeps so for the file's capabilities, and a copy between its steps.
                Observed::Asleep => reply.effect != Effect::Empty && !reply.is_copy,
                Observed::Blocked | Observed::Unknown => false,
            };
            if has_left {
                // It may sleep for a part of its write that the mount has not read yet.
                kernel.drain_requests().await;
                if let Some(file) = locked(&self.attributes.table).files.get_mut(&ino)
                    && file.reply_of(thread).is_some_and(|last| last.serial == reply.serial)
                    && file.changes.values().all(|change| change.thread != thread)
                {
                    file.on_applied(thread);
                }
            }
        }
    }
}
