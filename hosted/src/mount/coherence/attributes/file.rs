//! The rules for the replies that concern one file in use.
//!
//! | a reply to | is sent when |
//! |---|---|
//! | GETATTR | the kernel has its values. Otherwise it carries those of a [sync](super::sync) |
//! | LOOKUP, a listing | at once. Unless the kernel has its values, it never takes them |
//! | SETATTR without a size, LINK, CREATE | the kernel has its size, likewise after a sync |
//! | a write | no sync holds it, and no thread of a sync can still clear the page |
//! | anything that raises the size past padding | a [grace period](super::grace) has ended |
//! | a page read that ends below the kernel's size | a sync has lowered that, or waits for a thread |
//!
//! An append is *misplaced* if the kernel takes it to begin beyond the file's end, because another
//! host has truncated the file. The kernel's size then rises above the file's. So the reply waits
//! until the reads in progress have ended, and later ones begin with a sync.
//!
//! # Invariants
//!
//! * Only a sync changes the kernel's size by attributes, unless the mount cannot sync.
//! * A resize waits for no sync, and a truncation for no page: the kernel holds write-back during
//!   it.

use super::append_offsets::AppendOffsets;
use super::applied::{Applied, Effect, Unapplied};
use super::grace::{Grace, Padding};
use super::request::{Call, Kind, Writing};
use super::target::{Change, Ended, Outcome, Refresh, Sync};
use super::{Answer, Tick};
use crate::fuse::{Buffer, Details, OwnCall, Values};
use crate::mount::coherence::Kernel;
use crate::mount::coherence::metadata::proves_applied;
use crate::mount::coherence::pages::PageSize;
use outrider_core::client::op::{Attr, Handle, KernelCheck, Op, Reply, Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::mutant;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What keeps a reply from being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount::coherence) enum Obstacle {
    /// Other tasks or requests. It is judged again when they have gone on.
    Others,
    /// It needs this grace period, and is then judged again.
    Grace(Grace),
    /// It is a page read. It waits for the sync, and is then executed again.
    Lowering,
}

/// What becomes of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Send,
    /// The kernel may discard it, and then check permissions by an old mode or owner.
    SendInDoubt(KernelCheck),
    /// The kernel must be made to discard its attributes first.
    SendDiscarded,
    Wait(Obstacle),
}

/// A regular file in use.
#[derive(Debug)]
pub(super) struct File {
    handles: BTreeSet<Handle>,
    /// The handles that read through the page cache, with the threads that have opened them.
    pub(super) paged: BTreeMap<Handle, u32>,
    /// The requests that keep this record.
    pub(super) requests: usize,
    pub(super) applied: Applied,
    pub(super) append_offsets: AppendOffsets,
    pub(super) changes: BTreeMap<RequestId, Change>,
    pub(super) padding: Padding,
    /// The result of a request that arrived before this may be older than what the kernel has.
    pub(super) newest_sent: Tick,
    /// When a reply last had an effect.
    changed: Tick,
    /// When a sync last gave the kernel attributes.
    pub(super) pushed: Tick,
    pub(super) sync: Option<Sync>,
    pub(super) last_sync: Option<Ended>,
    /// The direct reads that the sync keeps from the client.
    pub(super) held_reads: Vec<(RequestId, Request<Buffer>)>,
    /// The calls of the mount's own threads, which can outlast their sync.
    pub(super) refresh: Option<Refresh>,
    pub(super) is_seeking: bool,
}

/// Handles and requests.
impl File {
    pub(super) fn new(tick: Tick, known: Option<Values>) -> File {
        File {
            handles: BTreeSet::new(),
            paged: BTreeMap::new(),
            requests: 0,
            applied: Applied::new(known),
            append_offsets: AppendOffsets::new(known.map(|values| values.size)),
            changes: BTreeMap::new(),
            padding: Padding::default(),
            newest_sent: tick,
            changed: Tick(0),
            pushed: tick,
            sync: None,
            last_sync: None,
            held_reads: Vec::new(),
            refresh: None,
            is_seeking: false,
        }
    }

    pub(super) fn is_unused(&self) -> bool {
        let has_task = self.sync.is_some() || self.refresh.is_some() || self.is_seeking;
        self.handles.is_empty() && self.requests == 0 && !has_task
    }

    pub(super) fn is_paged(&self) -> bool {
        !self.paged.is_empty()
    }

    pub(super) fn holds_reads(&self) -> bool {
        self.sync.as_ref().is_some_and(|sync| sync.holds_reads)
    }

    /// Records a handle. That of a `pager` reads through the page cache.
    pub(super) fn open(&mut self, handle: Handle, pager: Option<u32>) {
        self.handles.insert(handle);
        if let Some(thread) = pager {
            self.paged.insert(handle, thread);
        }
    }

    /// Returns whether no handle is left. The kernel sends a release only after the last read.
    pub(super) fn close(&mut self, handle: Handle) -> bool {
        if self.paged.remove(&handle).is_some() && !self.is_paged() {
            self.padding.forget();
        }
        self.handles.remove(&handle);
        self.handles.is_empty()
    }

    pub(super) fn begin_change(&mut self, call: &Call) {
        let change =
            Change { thread: call.thread, kind: call.kind, result: None, is_paused: false };
        self.changes.insert(call.id, change);
    }

    /// Whether the flags of a write that has just arrived may contradict its descriptor.
    pub(super) fn is_doubtful_write(&mut self, offset: u64, details: Details) -> bool {
        let is_doubtful = self.append_offsets.is_doubtful(offset, details.append_at.is_some());

        // A write with O_DIRECT may be asynchronous, and no longer have the inode lock.
        if !details.is_direct {
            self.narrow_append_offsets();
        }
        is_doubtful
    }

    /// Forgets the kernel's former sizes, while a write has the inode lock.
    pub(super) fn narrow_append_offsets(&mut self) {
        let is_settled = self.refresh.is_none() && !self.applied.is_being_emptied();
        if let Some(values) = self.applied.expected().filter(|_| is_settled) {
            self.append_offsets.narrow(values.size);
        }
    }

    pub(super) fn set_paused(&mut self, id: RequestId, is_paused: bool) {
        self.changes.entry(id).and_modify(|change| change.is_paused = is_paused);
    }

    pub(super) fn on_written(&mut self, call: &Call) {
        assert!(self.requests > 0, "each request that keeps the record is counted");
        self.requests -= 1;
        self.changes.remove(&call.id);

        if let Kind::PageRead { .. } = call.kind {
            self.padding.end_page_read();
        } else if let Some(reply) = self.applied.reply_of(call.thread) {
            reply.is_written = true;
        }
    }
}

/// Effects, and the evidence that they have happened.
impl File {
    /// Records the effect of a reply that is about to be written.
    pub(super) fn apply(&mut self, tick: Tick, call: &Call, effect: Effect) {
        // Another change may have come between the truncation and the reply to its open.
        let is_overtaken =
            effect == Effect::Empty && (call.arrived < self.changed || !self.changes.is_empty());
        let is_copy = matches!(call.kind, Kind::Write { how: Writing::Copy, .. });
        self.applied.add(call.thread, effect, is_copy);
        match effect {
            Effect::Set(values) => self.append_offsets.add(values.size),
            Effect::Empty => self.append_offsets.add(0),
            // That depends on the count of the write.
            Effect::Raise(_) => {}
        }
        if is_overtaken {
            self.applied.add_doubtful(0);
        }

        self.changed = tick;
        self.newest_sent = tick;
        if let Some(ended) = &mut self.last_sync {
            ended.is_current = false;
        }
        if let Some(sync) = &mut self.sync {
            sync.on_effect(effect);
        }
    }

    /// Records that the kernel may or may not take this size.
    fn apply_doubtful(&mut self, size: u64) {
        self.applied.add_doubtful(size);
        self.append_offsets.add(size);
        if let Some(sync) = &mut self.sync {
            sync.disturb();
        }
    }

    /// Records that a thread has applied its reply.
    pub(super) fn on_applied(&mut self, thread: u32) {
        if let Some(effect) = self.applied.end(thread)
            && let Some(sync) = &mut self.sync
        {
            sync.on_applied(effect);
        }
    }

    pub(super) fn reply_of(&mut self, thread: u32) -> Option<Unapplied> {
        self.applied.reply_of(thread).copied()
    }

    /// Records that a thread has slept or run since this reply.
    pub(super) fn on_run(&mut self, thread: u32, awaited: Unapplied) {
        let Some(reply) = self.applied.reply_of(thread) else { return };
        if reply.serial != awaited.serial {
            return;
        }

        reply.has_run = true;
        if let Effect::Set(_) = reply.effect {
            self.on_applied(thread);
        }
    }

    /// Takes a thread's next request. Returns whether no reply is unapplied for it any more.
    pub(super) fn on_request(&mut self, ino: Ino, call: &Call, op: &Op) -> bool {
        let Some(effect) = self.applied.reply_of(call.thread).map(|reply| reply.effect) else {
            return true;
        };
        let may_be_same_call = match (effect, call.kind) {
            // A write can fault on its buffer, and can have several parts.
            (Effect::Raise(_), Kind::PageRead { .. }) => true,
            (Effect::Raise(_), Kind::Write { ino: written, how, .. }) => {
                written == ino && matches!(how, Writing::Plain | Writing::Append)
            }
            // The kernel reads the file's capabilities before it empties it again.
            (Effect::Empty, _) => matches!(op, Op::Getxattr { .. }),
            _ => false,
        };

        let has_left = proves_applied(op, false) && !may_be_same_call;
        if has_left {
            self.on_applied(call.thread);
        }
        has_left
    }

    /// Records that a call holds the inode lock. Returns the threads that have therefore applied
    /// their replies. A `writer` may itself have sent an earlier part of its call.
    pub(super) fn on_inode_locked(&mut self, writer: Option<u32>) -> Vec<u32> {
        let others = self.applied.threads().filter(|thread| Some(*thread) != writer);
        let mut threads = Vec::from_iter(others);
        threads.retain(|thread| {
            self.applied.reply_of(*thread).is_some_and(|reply| reply.effect != Effect::Empty)
        });

        for thread in &threads {
            self.on_applied(*thread);
        }
        threads
    }
}

/// The rules.
impl File {
    /// Decides on a result, which it may replace. A reply that is to be sent is recorded.
    pub(super) fn judge(
        &mut self,
        kernel: &impl Kernel,
        (page_size, tick): (PageSize, Tick),
        call: &mut Call,
        answer: &mut Answer<'_>,
    ) -> Verdict {
        if self.applied.is_being_emptied() || self.padding.delays_readers(kernel) {
            answer.ttl.attributes = Duration::ZERO;
        }

        let attr = answer.attr().copied();
        match (call.kind, attr) {
            (Kind::Getattr { handle }, Some(attr)) => {
                let may_read = handle.is_some_and(|handle| self.paged.contains_key(&handle));
                self.judge_getattr(kernel, tick, call, answer, (attr, may_read))
            }
            (Kind::Lookup, Some(attr)) => self.judge_lookup(kernel, tick, call, &attr),
            (Kind::Change(_), Some(attr)) => self.judge_change(kernel, tick, call, answer, attr),
            (Kind::Truncation(_), Some(attr)) => self.set(tick, call, &attr),
            (Kind::Write { at, how, .. }, _) => self.judge_write(tick, call, answer, (at, how)),
            (Kind::PageRead { at, len, .. }, _) => match *answer.result {
                Ok(Reply::Count(count)) => {
                    let end = at + u64::from(count);
                    let is_padded = count < len || !page_size.is_boundary(end);
                    self.judge_page_read(kernel, tick, call, is_padded.then_some(end))
                }
                _ => Verdict::Send,
            },
            (Kind::Own(_, OwnCall::Refresh), _) => self.judge_refresh(tick, call, answer),
            (Kind::Own(_, OwnCall::Seek), _) => match &self.sync {
                // Its thread has the inode lock, which keeps resizes out until the sync has ended.
                Some(sync) if sync.began < call.arrived => Verdict::Wait(Obstacle::Others),
                Some(_) | None => Verdict::Send,
            },
            // A failure tells the kernel nothing.
            _ => Verdict::Send,
        }
    }

    /// Whether the kernel has these attributes, so that a reply may carry them.
    fn confirms(&mut self, tick: Tick, attr: &Attr) -> bool {
        let is_confirmed = self.sync.is_none() && self.applied.confirmed() == Some(attr.into());
        if is_confirmed {
            self.newest_sent = tick;
        }
        is_confirmed
    }

    /// The last sync, if it has read the attributes late enough for a request that waits.
    fn sync_for(&self, call: &Call) -> Option<Ended> {
        let needed = call.awaits_read?;
        self.last_sync.filter(|ended| needed <= ended.read_after)
    }

    /// Decides on a GETATTR. With a paged handle it `may_read`.
    fn judge_getattr(
        &mut self,
        kernel: &impl Kernel,
        tick: Tick,
        call: &mut Call,
        answer: &mut Answer<'_>,
        (attr, may_read): (Attr, bool),
    ) -> Verdict {
        if may_read && call.awaits_read.is_none() && self.padding.delays(kernel, call.thread) {
            return Verdict::Wait(Obstacle::Others);
        }

        match self.sync_for(call).map(|ended| ended.outcome) {
            Some(Outcome::Synced(synced)) => {
                *answer.result = Ok(Reply::Attr(synced));
                return Verdict::Send;
            }
            // A read would end early. All other calls go on, or a backup would wait for the thaw.
            Some(Outcome::Parked(_)) if may_read => {
                if self.has_resize_in_progress() {
                    return Verdict::Wait(Obstacle::Others);
                }
                call.awaits_read = Some(tick);
            }
            Some(Outcome::Parked(current)) => {
                *answer.result = Ok(Reply::Attr(current));
                return self.send_unsynced(tick, call, &current, KernelCheck::Outdated);
            }
            Some(Outcome::Failed) => {
                return self.send_unsynced(tick, call, &attr, KernelCheck::Doubtful);
            }
            None => {}
        }

        if self.confirms(tick, &attr) {
            return Verdict::Send;
        }
        mutant!(ReplyBeforeSync => return Verdict::Send);
        if !kernel.may_call_own_files() {
            answer.ttl.is_prompt = false;
            return self.send_unsynced(tick, call, &attr, KernelCheck::Doubtful);
        }

        let needed = *call.awaits_read.get_or_insert(call.arrived);
        if self.sync.is_none() {
            let is_usable = needed == call.arrived && self.newest_sent < call.arrived;
            let own_result = is_usable.then_some((attr, call.arrived));
            self.sync = Some(Sync::new(tick, own_result));
        }
        Verdict::Wait(Obstacle::Others)
    }

    /// Lets attributes pass that the kernel may or may not take.
    fn send_unsynced(
        &mut self,
        tick: Tick,
        call: &Call,
        attr: &Attr,
        check: KernelCheck,
    ) -> Verdict {
        if self.needs_grace(call, attr.size) {
            return Verdict::Wait(Obstacle::Grace(Grace::dropping(attr.size)));
        }

        if self.is_paged() && attr.size != self.applied.size_max() {
            self.padding.add_cleared(tick, attr.size);
        }
        self.apply_doubtful(attr.size);
        if self.applied.has_access(attr.into()) {
            Verdict::Send
        } else {
            Verdict::SendInDoubt(check)
        }
    }

    /// A LOOKUP never waits, because its call may hold the directory's inode lock. If the kernel
    /// discards its attributes, a GETATTR follows and waits instead.
    fn judge_lookup(
        &mut self,
        kernel: &impl Kernel,
        tick: Tick,
        call: &Call,
        attr: &Attr,
    ) -> Verdict {
        mutant!(LookupChangesSize => return Verdict::Send);
        if self.confirms(tick, attr) {
            Verdict::Send
        } else if kernel.may_call_own_files() || self.is_paged() {
            Verdict::SendDiscarded
        } else {
            self.send_unsynced(tick, call, attr, KernelCheck::Doubtful)
        }
    }

    /// Whether a listing may give the kernel these attributes.
    pub(super) fn admit_listed(&mut self, kernel: &impl Kernel, tick: Tick, attr: &Attr) -> bool {
        if self.applied.is_being_emptied() || self.padding.delays_readers(kernel) {
            return false;
        }
        if self.confirms(tick, attr) {
            return true;
        }

        // Without a sync, a GETATTR would give the kernel these attributes no more surely.
        let passes = !kernel.may_call_own_files()
            && !self.is_paged()
            && self.applied.has_access(attr.into());
        if passes {
            self.apply_doubtful(attr.size);
        }
        passes
    }

    /// Decides on attributes that the kernel never discards, and that are not meant to resize.
    fn judge_change(
        &mut self,
        kernel: &impl Kernel,
        tick: Tick,
        call: &mut Call,
        answer: &mut Answer<'_>,
        attr: Attr,
    ) -> Verdict {
        match self.sync_for(call) {
            Some(Ended { outcome: Outcome::Synced(synced), is_current: true, .. }) => {
                *answer.attr().expect("it has attributes") = synced;
                self.apply(tick, call, Effect::Set(Values::from(&synced)));
                return Verdict::Send;
            }
            Some(Ended { outcome: Outcome::Parked(_) | Outcome::Failed, .. }) => {
                return self.set(tick, call, &attr);
            }
            Some(_) => call.awaits_read = None,
            None => {}
        }

        // A sync since its arrival may have given the kernel newer attributes than these.
        let is_newest = self.sync.is_none() && self.pushed < call.arrived;
        let keeps_size = self.applied.expected().is_some_and(|values| values.size == attr.size);
        let is_harmless = is_newest && keeps_size;
        mutant!(ChangeSetsOldSize => let is_harmless = true);
        if is_harmless || !kernel.may_call_own_files() {
            return self.set(tick, call, &attr);
        }

        // The sync must read the attributes after this change.
        call.awaits_read.get_or_insert(tick);
        self.sync.get_or_insert_with(|| Sync::new(tick, None));
        Verdict::Wait(Obstacle::Others)
    }

    /// Lets attributes pass that the kernel takes in any case.
    fn set(&mut self, tick: Tick, call: &Call, attr: &Attr) -> Verdict {
        let keeps_size = self.applied.confirmed().is_some_and(|values| values.size == attr.size);
        if !keeps_size && self.needs_grace(call, attr.size) {
            return Verdict::Wait(Obstacle::Grace(Grace::keeping(attr.size)));
        }

        self.apply(tick, call, Effect::Set(attr.into()));
        Verdict::Send
    }

    fn judge_write(
        &mut self,
        tick: Tick,
        call: &mut Call,
        answer: &Answer<'_>,
        (at, how): (u64, Writing),
    ) -> Verdict {
        let count = match (how, &*answer.result) {
            (Writing::Allocation(len), Ok(_)) => len,
            (_, Ok(Reply::Count(count))) => (*count).into(),
            (_, Ok(Reply::Offset(count))) => *count,
            // Earlier parts of the call still raise the size to here.
            _ => 0,
        };
        let end = at.saturating_add(count);
        if let Some(change) = self.changes.get_mut(&call.id) {
            change.result.get_or_insert((end, tick));
        }

        let is_misplaced = how == Writing::Append
            && self.is_paged()
            && answer.ttl.file_state.is_some_and(|file| file.size < at);
        mutant!(MisplacedAppendPasses => let is_misplaced = false);
        let may_be_cleared = self.refresh.as_ref().is_some_and(|refresh| refresh.may_clear(end));
        mutant!(LateClearingNotAwaited => let may_be_cleared = false);
        if may_be_cleared {
            return Verdict::Wait(Obstacle::Others);
        }
        if is_misplaced && call.grace.is_none() {
            return Verdict::Wait(Obstacle::Grace(Grace::draining(end, call.thread)));
        }
        if self.needs_grace(call, end) {
            return Verdict::Wait(Obstacle::Grace(Grace::for_write(end, call.thread)));
        }

        if let Some(sync) = self.sync.as_ref().filter(|sync| sync.holds_writes)
            && !call.kind.is_resize()
            && !is_misplaced
            && *call.held_by.get_or_insert(sync.began) == sync.began
        {
            return Verdict::Wait(Obstacle::Others);
        }

        // Most overwrites end here. They change nothing that the kernel checks or maps by.
        if self.applied.confirmed().is_some_and(|values| end <= values.size) && self.sync.is_none()
        {
            return Verdict::Send;
        }
        self.apply(tick, call, Effect::Raise(end));
        if count == 0 {
            self.apply_doubtful(end);
        } else {
            self.append_offsets.raise(end);
        }
        Verdict::Send
    }

    /// Decides on a page read, whose last page is `padded` from this offset on.
    fn judge_page_read(
        &mut self,
        kernel: &impl Kernel,
        tick: Tick,
        call: &mut Call,
        padded: Option<u64>,
    ) -> Verdict {
        if let Some(end) = padded.filter(|end| *end < self.applied.size_max()) {
            // A thread that changes the file may need this page before a sync can end.
            let has_change = !self.changes.is_empty();
            let may_wait = self.is_paged() && kernel.may_call_own_files() && !has_change;
            mutant!(ShortReadIgnored => let may_wait = false);
            if may_wait && call.awaits_read.replace(tick).is_none() {
                self.sync.get_or_insert_with(|| Sync::new(tick, None));
                return Verdict::Wait(Obstacle::Lowering);
            }
            self.apply_doubtful(end);
        }

        if self.is_paged() {
            self.padding.add_pages(padded);
        }
        Verdict::Send
    }

    /// Whether a reply must wait for a grace period before it may raise the size to this end.
    fn needs_grace(&self, call: &Call, end: u64) -> bool {
        self.padding.needs_grace(end, call.grace)
    }

    /// Whether the client has a resize of the file.
    pub(super) fn has_resize_in_progress(&self) -> bool {
        self.changes.values().any(|change| change.kind.is_resize() && change.result.is_none())
    }
}
