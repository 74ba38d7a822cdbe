//! What the mount knows of the size that the kernel has cached for one file.
//!
//! That size follows the replies that the mount has written, and each takes effect when its thread
//! next runs. After a truncation it can therefore be too large. Attributes lower it, and so does a
//! *short* reply to a page read. But the kernel ignores either if anything else has touched its
//! attributes since it sent the request.
//!
//! See `docs/internals/mount/file-size.md`.
//!
//! # Invariants
//!
//! * The kernel's size is at most `upper`, also after every reply that has been recorded.
//! * `upper` falls only when the mount has seen a smaller size in the kernel, or a short reply is
//!   known to have been honoured.
//! * A reply stays [`Unapplied`] until it has been written and its thread has given evidence, or
//!   until its [`Deadline`].

use super::request::{Call, Effect};
use super::time::{Deadline, Moment, Tick};
use outrider_core::mutant;
use outrider_hal::Instant;

/// An effect that may not have happened yet.
#[derive(Debug)]
struct Unapplied {
    effect: Effect,
    size: u64,
    /// A notification has no request.
    call: Option<Call>,
    recorded: Tick,
    /// When its reply was written, or the notification returned.
    written: Option<Tick>,
    deadline: Option<Deadline>,
    /// It has happened once it is written.
    has_evidence: bool,
    /// The kernel has taken or discarded these attributes, and can only clear a page for them.
    only_clears: bool,
    /// The kernel may discard these attributes, so it need not have their size after the evidence.
    is_doubtful: bool,
}

impl Unapplied {
    /// Whether it has been written, and is known to have happened.
    fn is_settled(&self) -> bool {
        self.has_evidence && self.written.is_some()
    }

    fn thread(&self) -> Option<u32> {
        self.call.map(|call| call.thread)
    }

    /// Whether it can leave the kernel's size above this end, in spite of a reply that lowers it.
    fn defeats_lowering(&self, end: u64) -> bool {
        match self.effect {
            Effect::Attributes => self.size > end && !self.only_clears,
            Effect::Refusal => false,
            Effect::Truncation
            | Effect::Raise
            | Effect::Resizing
            | Effect::ShortRead
            | Effect::Notification => true,
        }
    }
}

/// The kernel's size of one file.
#[derive(Debug)]
pub(super) struct KernelSize {
    /// `u64::MAX` if nothing is known.
    upper: u64,
    /// A reader needs no check of the kernel's size up to this one.
    checked: u64,
    /// The size in the newest attributes, and when a thread last applied those.
    newest: Option<u64>,
    newest_applied: Tick,
    /// When a thread last applied them, and the kernel had no reason to discard them.
    newest_taken: Tick,
    /// When that size was first sent.
    newest_told: Tick,
    /// When anything else last touched the kernel's attributes.
    touched: Tick,
    unapplied: Vec<Unapplied>,
}

impl KernelSize {
    /// For a file of this size. If that `is_exact`, the kernel has it too.
    pub(super) fn new(size: Option<u64>, is_exact: bool) -> KernelSize {
        let upper = match size {
            Some(size) if is_exact => size,
            Some(_) | None => u64::MAX,
        };
        KernelSize {
            upper,
            checked: size.filter(|_| is_exact).unwrap_or(0),
            newest: size,
            newest_applied: Tick(0),
            newest_taken: Tick(0),
            newest_told: Tick(0),
            touched: Tick(0),
            unapplied: Vec::new(),
        }
    }

    /// The size in the newest attributes.
    pub(super) fn newest(&self) -> Option<u64> {
        self.newest
    }

    /// Whether the kernel's size may exceed this.
    pub(super) fn may_exceed(&self, end: u64) -> bool {
        self.upper > end
    }

    /// Records that it cannot exceed this.
    pub(super) fn lower(&mut self, size: u64) {
        self.upper = self.upper.min(size);
        self.checked = self.checked.min(size);
    }

    /// Whether the kernel was checked for this size, or for a larger one.
    pub(super) fn is_checked(&self, size: u64) -> bool {
        size <= self.checked
    }

    /// Records such a check. Attributes or a short reply may have lowered the size meanwhile.
    pub(super) fn note_checked(&mut self, size: u64) {
        self.checked = size.min(self.newest.unwrap_or(0)).min(self.upper);
    }

    /// Whether a reply may yet raise it above this.
    pub(super) fn may_rise_above(&self, end: u64) -> bool {
        let raises = |reply: &Unapplied| {
            matches!(reply.effect, Effect::Attributes | Effect::Truncation | Effect::Raise)
                && !reply.only_clears
        };
        self.unapplied.iter().any(|reply| raises(reply) && reply.size > end)
    }

    /// Takes a file's real size for the kernel's, if nothing is known of that.
    pub(super) fn assume(&mut self, size: u64) {
        if self.upper == u64::MAX {
            self.upper = size;
        }
    }

    /// Records the size in attributes that are about to be sent.
    pub(super) fn tell(&mut self, tick: Tick, size: u64) {
        if self.newest.replace(size) != Some(size) {
            self.newest_told = tick;
            self.touched = self.touched.max(self.newest_applied);
        }
        self.upper = self.upper.max(size);
        self.checked = self.checked.min(size);
    }

    /// Records that the kernel may discard the attributes in the reply to this request.
    pub(super) fn doubt(&mut self, call: Call) {
        for reply in self.unapplied.iter_mut().filter(|reply| reply.call == Some(call)) {
            reply.is_doubtful = true;
        }
    }

    /// Records the effect of a request, in place of an earlier one. An effect that `is_immediate`
    /// happens while the reply is written.
    pub(super) fn add(
        &mut self,
        tick: Tick,
        call: Call,
        (effect, size): (Effect, u64),
        is_immediate: bool,
    ) {
        self.unapplied.retain(|earlier| earlier.call != Some(call));
        if effect == Effect::Raise {
            self.upper = self.upper.max(size);
        }

        let has_evidence = is_immediate;
        mutant!(RaiseNotAwaited => let has_evidence = has_evidence || effect == Effect::Raise);
        self.unapplied.push(Unapplied {
            effect,
            size,
            call: Some(call),
            recorded: tick,
            written: None,
            deadline: None,
            has_evidence,
            only_clears: false,
            is_doubtful: false,
        });
    }

    /// Records a notification that is about to be sent. It can then hang at a locked page, but has
    /// touched the attributes before that.
    pub(super) fn begin_notification(&mut self, at: Moment) {
        self.unapplied.push(Unapplied {
            effect: Effect::Notification,
            size: 0,
            call: None,
            recorded: at.tick,
            written: None,
            deadline: Some(Deadline::new(at.now)),
            has_evidence: false,
            only_clears: false,
            is_doubtful: false,
        });
    }

    /// The notification that has `begun` then has returned. It stays recorded until the mount has
    /// read the requests that the kernel sent before it.
    pub(super) fn end_notification(&mut self, at: Moment, begun: Option<Tick>) {
        let is_recorded =
            |earlier: &Unapplied| earlier.call.is_none() && Some(earlier.recorded) == begun;
        if begun.is_some() && !self.unapplied.iter().any(is_recorded) {
            // It has hung beyond its deadline.
            return;
        }

        // One record stands for all that have returned.
        self.unapplied.retain(|earlier| {
            let is_other_in_progress = earlier.written.is_none() && !is_recorded(earlier);
            earlier.call.is_some() || is_other_in_progress
        });
        self.begin_notification(at);
        self.unapplied.last_mut().expect("it was just added").written = Some(at.tick);
    }

    /// The reply to a request has been written.
    pub(super) fn on_written(&mut self, at: Moment, call: Call) {
        for reply in self.unapplied.iter_mut().filter(|reply| reply.call == Some(call)) {
            reply.written = Some(at.tick);
            reply.deadline = Some(Deadline::new(at.now));
        }
        self.end(at.tick, Unapplied::is_settled);
    }

    /// A thread has sent another request. The repetition of a refused page read is one.
    pub(super) fn on_request(&mut self, tick: Tick, thread: u32, is_page_read: bool) {
        for reply in self.unapplied.iter_mut().filter(|reply| reply.thread() == Some(thread)) {
            let repeats_refused_read = is_page_read && reply.effect == Effect::Refusal;
            if !repeats_refused_read {
                reply.has_evidence = true;
            }
        }
        self.end(tick, Unapplied::is_settled);
    }

    /// A thread has run since the replies that were written before `seen`. Unless it `has_left` its
    /// call, that only settles the effects that come before its first sleep.
    pub(super) fn on_thread_ran(&mut self, tick: Tick, thread: u32, seen: Tick, has_left: bool) {
        let has_run = |reply: &Unapplied| {
            reply.thread() == Some(thread) && reply.written.is_some_and(|at| at < seen)
        };
        if has_left {
            return self.end(tick, has_run);
        }

        self.end(tick, |reply| {
            has_run(reply) && matches!(reply.effect, Effect::Truncation | Effect::ShortRead)
        });

        // Attributes have been taken or discarded by now, but the last page may yet be cleared.
        let is_new = |reply: &Unapplied| {
            has_run(reply) && reply.effect == Effect::Attributes && !reply.only_clears
        };
        if let Some(at) = self.unapplied.iter().position(is_new) {
            let mut reply = self.unapplied.swap_remove(at);
            self.note_applied(tick, &reply);
            reply.only_clears = true;
            self.unapplied.push(reply);
        }
    }

    /// The mount has read all requests that the kernel had sent at the tick `seen`.
    pub(super) fn on_drained(&mut self, tick: Tick, seen: Tick) {
        self.end(tick, |reply| reply.call.is_none() && reply.written.is_some_and(|at| at < seen));
    }

    /// A page read has got a padded page, so no refused one is awaited any more.
    pub(super) fn end_refusals(&mut self) {
        self.unapplied.retain(|reply| reply.effect != Effect::Refusal);
    }

    /// A page read fails. The threads that have waited for its page may have to wait for it again.
    pub(super) fn restart_deadlines(&mut self, now: Instant) {
        for deadline in self.reply_deadlines() {
            *deadline = Deadline::new(now);
        }
    }

    /// A page read that `began` then has ended.
    pub(super) fn end_page_read(&mut self, now: Instant, began: Instant) {
        for deadline in self.reply_deadlines() {
            deadline.extend(now, began);
        }
    }

    /// The deadlines of the replies that have been written, without those of notifications.
    fn reply_deadlines(&mut self) -> impl Iterator<Item = &mut Deadline> {
        let replies = self.unapplied.iter_mut().filter(|reply| reply.call.is_some());
        replies.filter_map(|reply| reply.deadline.as_mut())
    }

    /// Ends the records whose time has passed.
    pub(super) fn expire(&mut self, at: Moment, oldest_page_read: Option<Instant>) {
        self.end(at.tick, |reply| {
            let is_blockable = matches!(reply.effect, Effect::Attributes | Effect::Raise);
            let oldest = if is_blockable { oldest_page_read } else { None };
            reply.deadline.is_some_and(|deadline| deadline.has_passed(at.now, oldest))
        });
    }

    /// Removes the records of the effects that have happened, and notes each as applied.
    fn end(&mut self, tick: Tick, has_happened: impl Fn(&Unapplied) -> bool) {
        while let Some(at) = self.unapplied.iter().position(&has_happened) {
            let reply = self.unapplied.swap_remove(at);
            if !reply.only_clears {
                self.note_applied(tick, &reply);
            }
        }
    }

    fn note_applied(&mut self, tick: Tick, reply: &Unapplied) {
        if reply.effect == Effect::ShortRead {
            self.lower(reply.size);
        }
        match reply.effect {
            Effect::Attributes if Some(reply.size) == self.newest => {
                self.newest_applied = tick;
                if !reply.is_doubtful {
                    self.newest_taken = tick;
                }
            }
            Effect::Refusal => {}
            _ => self.touched = tick,
        }
    }

    /// Whether a short reply with this size leaves the kernel's size at or below it, if its request
    /// has `arrived` then.
    pub(super) fn honours(&self, arrived: Tick, size: u64) -> bool {
        let is_newest_harmless =
            self.newest.is_some_and(|newest| newest <= size) || self.newest_applied < arrived;
        self.touched < arrived && is_newest_harmless && !self.is_unsettled_for(size)
    }

    /// Whether even a short reply to a request that is sent now may fail to lower the size to this
    /// end.
    pub(super) fn is_unsettled_for(&self, end: u64) -> bool {
        self.unapplied.iter().any(|reply| reply.defeats_lowering(end))
    }

    /// Whether the newest size has been sent, but the kernel is not known to have taken it.
    pub(super) fn awaits_newest(&self) -> bool {
        let has_newest = |reply: &Unapplied| {
            reply.effect == Effect::Attributes && Some(reply.size) == self.newest
        };
        self.newest_taken < self.newest_told && self.unapplied.iter().any(has_newest)
    }

    /// Whether a thread is blocked that may yet clear a page for a smaller size than this.
    pub(super) fn is_blocked_clearing_below(&self, size: u64) -> bool {
        self.unapplied.iter().any(|reply| reply.only_clears && reply.size < size)
    }

    /// The sizes of the replies with this effect that were recorded before a tick.
    pub(super) fn sizes(&self, effect: Effect, before: Tick) -> impl Iterator<Item = u64> {
        let replies = self.unapplied.iter().filter(move |reply| reply.recorded < before);
        replies.filter(move |reply| reply.effect == effect).map(|reply| reply.size)
    }

    pub(super) fn has(&self, effect: Effect) -> bool {
        self.unapplied.iter().any(|reply| reply.effect == effect)
    }

    /// The threads that have a reply and have given no evidence yet.
    pub(super) fn awaited(&self) -> impl Iterator<Item = u32> {
        self.unapplied.iter().filter(|reply| reply.written.is_some()).filter_map(Unapplied::thread)
    }

    pub(super) fn knows(&self, thread: u32) -> bool {
        self.unapplied.iter().any(|reply| reply.thread() == Some(thread))
    }
}
