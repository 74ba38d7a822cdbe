//! Requests that meet offline data: they are kept, and submitted again until the data is back.
//!
//! # Invariants
//!
//! * Between its attempts a request holds no thread, slot, lock or pooled buffer. A page read and a
//!   write keep their places in their file's queue, so that invalidation skips the locked page.
//! * A request ends only by an attempt or a refusal. A cancellation or a failing mount makes the
//!   next attempt fail.

use super::pending::{Pending, Repeat, Signal};
use super::{Answers, Client, ClientHandle, Dispatcher};
use crate::fuse::{Filesystem, is_dying, wall_clock};
use crate::mount::coherence::Action;
use crate::mount::continuity::{Record, WaitingOp};
use crate::sync::locked;
use crate::sys::calls::has_exited;
use outrider_core::client::op::archive::Awaited;
use outrider_core::client::op::{Op, OpError, Request, RequestId};
use rustix::io::Errno;
use rustix::param::page_size;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The interval at which a reader without O_DIRECT is checked for a fatal signal. The kernel
/// reports that by itself, except for asynchronous reads.
const SIGNAL_CHECK: Duration = Duration::from_secs(8);

impl<H: ClientHandle> Dispatcher<H> {
    /// Sets whether requests that meet offline data fail with ENODATA instead of waiting.
    pub fn fail_offline(&self, fails: bool) {
        self.fails_offline.store(fails, Ordering::Relaxed);
    }

    /// Keeps a request whose attempt has met offline data, or fails it. Returns the client's
    /// answers.
    #[must_use]
    pub(super) fn await_data(&self, id: RequestId, awaited: Awaited) -> Answers {
        let waits = !self.fails_offline.load(Ordering::Relaxed);
        let Some((waited, is_page)) = waits.then(|| self.pause(id)).flatten() else {
            self.fail(id, OpError::Offline(awaited), None);
            return Answers::new();
        };
        let (mut refusal, answers) =
            self.call_client(|client, now| client.note_waiter(now, id, awaited, waited));
        if is_page {
            refusal = self.waiters.page_refusal((awaited.ino, awaited.block), refusal);
        }
        if let Some((errno, replies)) = refusal.zip(self.replies.get()) {
            let errno = Errno::from_raw_os_error(errno.into());
            replies.set_errno(id, errno);
            // Only EIO makes an incident.
            let error = if errno == Errno::IO { OpError::Io } else { OpError::Offline(awaited) };
            self.fail(id, error, None);
            return answers;
        }
        self.waiters.park(id, awaited.ino, waited);
        // A cancellation that has arrived during the attempt has had no effect.
        let signal = locked(&self.pending).get(&id).map(|pending| pending.signal);
        if signal == Some(Signal::Fatal) {
            self.waiters.wake(id);
        }
        answers
    }

    /// Frees what a request holds. Returns how long it has waited, and whether it reads a page.
    /// `None` if it may not wait.
    fn pause(&self, id: RequestId) -> Option<(Duration, bool)> {
        let mut all = locked(&self.pending);
        let pending = all.get_mut(&id).filter(|pending| pending.copying.is_none())?;
        let (repeat, now) = (pending.repeat.as_mut()?, Instant::now());
        // The kernel then asks for the one page that it needs, so readahead starts no stage.
        if matches!(repeat.op, Op::ReadPages { len, .. } if len as usize > page_size()) {
            return None;
        }
        let (since, _) = *repeat.waiting.get_or_insert((now, now));
        let is_page = matches!(repeat.op, Op::ReadPages { .. });
        // Each attempt checks that instead, which costs less for many waiters.
        pending.is_direct_read = false;
        self.coherence.set_paused(id, &pending.tracked, true);
        drop(all);
        self.abandon_transfer(id);
        Some((now.saturating_duration_since(since), is_page))
    }

    /// Makes the next attempt of a request.
    pub(super) fn repeat(&self, id: RequestId) {
        let is_direct = self.replies.get().is_some_and(|replies| replies.is_direct(id));
        let mut all = locked(&self.pending);
        let Some(Pending { repeat: Some(repeat), tracked, pid, .. }) = all.get_mut(&id) else {
            return;
        };
        self.coherence.set_paused(id, tracked, false);
        let checked_at = repeat.waiting.as_mut().map(|(_, checked_at)| checked_at);
        let checked_at = checked_at.filter(|at| is_direct || at.elapsed() >= SIGNAL_CHECK);
        let is_due = checked_at.map(|at| *at = Instant::now()).is_some();
        let (caller, op, thread) = (repeat.caller.clone(), repeat.op.clone(), *pid);
        drop(all);
        let is_abandoned = match op {
            // Readahead outlives its thread.
            Op::ReadPages { .. } => has_exited(thread),
            Op::Read { .. } | Op::Write { .. } => is_due && is_dying(thread),
            _ => false,
        };
        if is_abandoned {
            self.cancel(id);
        }
        self.perform(Action::Submit(id, Request { caller, now: wall_clock(), op, buffer: None }));
    }

    /// The record of a waiting request. `None` if it cannot be passed on.
    pub(super) fn save_waiter(&self, id: RequestId) -> Option<Record> {
        let is_direct = self.replies.get()?.is_direct(id);
        let all = locked(&self.pending);
        let pending = all.get(&id)?;
        let Repeat { caller, op, waiting } = pending.repeat.as_deref()?;
        Some(Record::Waiter {
            id,
            op: WaitingOp::new(op)?,
            caller: Box::new(caller.clone()),
            waited_ms: waiting.map_or(0, |(since, _)| since.elapsed().as_millis() as u64),
            has_signal: pending.signal != Signal::None,
            is_direct,
        })
    }

    /// Takes over a request that has waited in the previous program.
    pub(super) fn restore_waiter(&self, record: &Record) {
        let Record::Waiter { id, op, caller, waited_ms, has_signal, is_direct } = record.clone()
        else {
            return;
        };
        let (op, caller, waited) = (op.op(), *caller, Duration::from_millis(waited_ms));
        self.replies
            .get()
            .into_iter()
            .for_each(|replies| replies.expect_waiter(id, &op, is_direct));
        self.handle_request(id, Request { caller, now: wall_clock(), op, buffer: None });
        let (now, mut all) = (Instant::now(), locked(&self.pending));
        if let Some(repeat) = all.get_mut(&id).and_then(|pending| pending.repeat.as_mut()) {
            repeat.waiting = Some((now.checked_sub(waited).unwrap_or(now), now));
        }
        drop(all);
        if has_signal {
            self.handle_interrupt(id);
        }
    }
}
