//! Completion of a request, and its reply to the kernel.

use super::pending::{Pending, RequestKind, Signal};
use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::{Caching, Filesystem, Replies, errno, wall_clock};
use crate::mount::buffers::PoolBuf;
use crate::mount::coherence::{Action, Answer, Delay, Kernel, Outcome, Tracked, block_on};
use crate::mount::io::transfer::block_start;
use crate::sync::locked;
use crate::sys::fault::{self, IncidentKind};
use crate::sys::log;
use outrider_core::client::op::{Caller, OpBuffer, OpError, Reply, ReplyTtl, Request, RequestId};
use std::io::IoSlice;

impl<H: ClientHandle> Dispatcher<H> {
    /// Completes a request with an error, which the kernel does not cache.
    pub(super) fn fail(&self, id: RequestId, error: OpError, op_buffer: Option<OpBuffer<PoolBuf>>) {
        self.complete(id, Err(error), op_buffer, ReplyTtl::default());
    }

    /// Completes a request with the client's result.
    pub(super) fn complete(
        &self,
        id: RequestId,
        mut result: Result<Reply, OpError>,
        op_buffer: Option<OpBuffer<PoolBuf>>,
        mut ttl: ReplyTtl,
    ) {
        if result == Err(OpError::Deadlock) && self.reconsider_deadlock(id) {
            return;
        }
        let pending = locked(&self.pending).remove(&id);
        if self.finish_listing(id, result, op_buffer.as_ref()) {
            return op_buffer.into_iter().for_each(|op_buffer| self.release_buffer(op_buffer.buf));
        }
        if self.atimes.finish(id) {
            // An access time update has no caller. As on other file systems, its failure fails no
            // read.
            return;
        }
        if pending.as_ref().is_some_and(|pending| pending.signal == Signal::Received) {
            self.interrupts.remove(id);
        }
        if pending.as_ref().and_then(|it| it.repeat.as_ref()).is_some_and(|it| it.waiting.is_some())
        {
            // This wakes the client's driver, which tells the leader.
            self.client.with(|client, now| client.end_waiter(now, id));
        }
        match pending {
            Some(pending) if !pending.changed.is_empty() => {
                self.after_invalidating(pending.changed, move |this| {
                    pending.changed.fills.into_iter().for_each(|ino| this.waiters.wake_file(ino));
                    this.send_reply(id, pending, result, op_buffer, ttl);
                });
            }
            Some(mut pending) => {
                let delay = self.kernel.get().and_then(|kernel| {
                    let answer = Answer { result: &mut result, ttl: &mut ttl };
                    self.coherence.delay(kernel, (id, &mut pending.tracked), answer)
                });
                match delay.and_then(|delay| Some((delay, self.this.upgrade()?))) {
                    Some((delay, this)) => {
                        // The record stays meanwhile, or the kernel would keep repeating a signal.
                        let tracked = std::mem::take(&mut pending.tracked);
                        locked(&self.pending).insert(id, pending);
                        self.pool.run(move || {
                            let answer = Answer { result: &mut result, ttl: &mut ttl };
                            if let Some(pending) = this.await_delay(id, tracked, delay, answer) {
                                this.send_reply(id, pending, result, op_buffer, ttl);
                            }
                        });
                    }
                    None => self.send_reply(id, pending, result, op_buffer, ttl),
                }
            }
            None => op_buffer.into_iter().for_each(|op_buffer| self.release_buffer(op_buffer.buf)),
        }
    }

    /// Waits for a reply's delay. Returns its record, unless the request was submitted again.
    fn await_delay(
        &self,
        id: RequestId,
        mut tracked: Tracked,
        delay: Delay,
        answer: Answer<'_>,
    ) -> Option<Pending> {
        if delay.discards_data() {
            self.free_read_buffer(id);
        }
        let mut again = None;
        if let Some(kernel) = self.kernel.get() {
            let perform = |action| self.perform(action);
            block_on(async {
                let waiting = (&mut tracked, delay);
                again = self.coherence.await_delay(kernel, waiting, answer, perform).await;
            });
        }

        let mut all = locked(&self.pending);
        let pending = Pending { tracked, ..all.remove(&id).expect("the client no longer has it") };
        let Some(op) = again else {
            drop(all);
            if pending.signal != Signal::None {
                self.interrupts.remove(id);
            }
            return Some(pending);
        };

        let caller = Caller::checked(pending.tracked.user(), 0, pending.pid);
        all.insert(id, pending);
        drop(all);
        self.perform(Action::Submit(id, Request { caller, now: wall_clock(), op, buffer: None }));
        None
    }

    /// Removes the attributes that the kernel must not get from a listing.
    fn withhold_attributes(&self, listing: &mut OpBuffer<PoolBuf>) {
        let Some(kernel) = self.kernel.get() else { return };
        let entries = &mut listing.buf[..listing.len];
        let (len, forgotten) = self.coherence.withhold_attributes(kernel, entries);
        listing.len = len;
        for ino in forgotten {
            self.forget_lookup(ino);
        }
    }

    /// Records a reply with the coherence module, writes it, and frees the request's buffer.
    fn send_reply(
        &self,
        id: RequestId,
        mut pending: Pending,
        result: Result<Reply, OpError>,
        mut op_buffer: Option<OpBuffer<PoolBuf>>,
        ttl: ReplyTtl,
    ) {
        if let Some(timer) = &pending.timer {
            self.stats.note_reply(timer, &result);
        }
        if pending.tracked.lists_attributes() && result.is_ok() {
            op_buffer.iter_mut().for_each(|listing| self.withhold_attributes(listing));
        }
        if let Some((replies, kernel)) = self.replies.get().zip(self.kernel.get()) {
            let is_cancelled = result == Err(OpError::Interrupted);
            let mut result = result.map_err(|error| self.kernel_error(error, &pending));
            // A signal also cancels a request, and can end in EIO, but is no fault.
            let is_fault =
                if is_cancelled { self.is_failing() } else { result == Err(OpError::Io) };
            // An internal request has no caller. Its owner decides whether anything has failed.
            if is_fault && pending.inbox.is_none() {
                self.report_failed_call(pending.subject);
            }

            let tracked = std::mem::take(&mut pending.tracked);
            if self.coherence.closes_with_lost_stores(&tracked) {
                result = result.and(Err(OpError::Io));
            }
            if let (Some(ino), Err(error)) = (tracked.mapped_file(), result) {
                let line = locked(&self.data_log).lost_stores(kernel.now(), ino, errno(error));
                line.inspect(|line| log::warn(line));
                // No fsync or close may follow. But a user's quota must not degrade the volume.
                if matches!(error, OpError::Io | OpError::NoSpace) {
                    let message = "stores to a shared mapping were lost";
                    fault::report_repeated(IncidentKind::LostWrite, &[ino], message);
                }
            }
            if let (RequestKind::Opendir, Ok(Reply::Opened(handle)), Some(dir)) =
                (&pending.kind, result, pending.subject)
            {
                self.note_opendir(handle, dir, pending.pid);
            }
            let bytes =
                op_buffer.as_ref().map_or(&[][..], |op_buffer| &op_buffer.buf[..op_buffer.len]);
            let outcome = Outcome { result: &result, listing: bytes, ttl };
            let (policy, request) = (kernel.page_policy(), (id, &tracked));
            let (mut copy_step, mut accessed) = (None, None);
            let actions = self.coherence.reply(kernel, policy, request, outcome, |ttl, caching| {
                caching.into_iter().for_each(|caching| replies.set_open_caching(id, caching));
                // The reads of a paged descriptor need not reach the mount.
                if caching == Some(Caching::ReadThrough)
                    && matches!(result, Ok(Reply::Opened(_)))
                    && replies.opens_with_atime(id)
                {
                    accessed = pending.subject;
                }
                match (pending.copying, pending.inbox) {
                    (Some(copying), _) => {
                        copy_step = Some((copying, (pending.kind, pending.signal)));
                    }
                    (None, Some(inbox)) => {
                        self.post_result(&inbox, id, pending.kind, result, bytes);
                    }
                    (None, None) => self.write_reply(replies, id, result, bytes, pending.kind, ttl),
                }
            });
            // Performed here, each request of a file's queue would nest the next one's call.
            actions.into_iter().for_each(|action| self.defer(action));
            accessed.into_iter().for_each(|ino| self.handle_access(ino, wall_clock()));
            if let Some((copying, request)) = copy_step {
                self.end_copy_step(id, copying, request, result);
            }
        }
        if let Some(op_buffer) = op_buffer {
            self.release_buffer(op_buffer.buf);
        }
    }

    /// Writes a reply to the kernel, and frees the buffer of a read.
    fn write_reply(
        &self,
        replies: &Replies,
        id: RequestId,
        result: Result<Reply, OpError>,
        bytes: &[u8],
        kind: RequestKind,
        ttl: &ReplyTtl,
    ) {
        // A reply fails only after the connection has ended, when the kernel has dropped its state.
        let _ = match (kind, result) {
            (RequestKind::Read { at, base, buf, .. }, Ok(Reply::Count(count))) => {
                let skip = (at - block_start(base)) as usize;
                let data = buf.as_deref().and_then(|buf| buf.get(skip..skip + count as usize));
                let delivery = replies.reply_data(id, &[IoSlice::new(data.unwrap_or_default())]);
                buf.into_iter().for_each(|buf| self.release_buffer(buf));
                delivery
            }
            (RequestKind::Read { buf, .. }, result) => {
                buf.into_iter().for_each(|buf| self.release_buffer(buf));
                replies.reply(id, result, &[])
            }
            (RequestKind::Sized(max), Ok(Reply::Bytes)) if bytes.len() > max => {
                replies.reply(id, Err(OpError::Range), &[])
            }
            (_, result) => replies.reply_with_ttl(id, result, bytes, ttl),
        };
    }
}
