//! copy_file_range(2) inside the mount: runs the [steps](super::copying) of a copy.

use super::copying::{Copying, Next, suits_clone};
use super::pending::{RequestKind, Signal};
use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::{CopyRange, Filesystem, wall_clock};
use crate::mount::io::transfer::block_start;
use outrider_core::client::op::{Caller, OpBuffer, OpError, Reply, Request, RequestId};
use outrider_core::format::super_block::Super;
use std::sync::atomic::Ordering::SeqCst;

/// The first read and write of a copy, up to this size, are followed up on the thread that ends
/// them. Other steps go to a pool thread: they would nest, and could keep a reader for long.
const INLINE_BYTES_MAX: usize = 64 << 10;

impl<H: ClientHandle> Dispatcher<H> {
    /// Sets whether copies may clone.
    pub fn clone_copies(&self, clones: bool) {
        self.clones_copies.store(clones, SeqCst);
    }

    /// Starts a copy.
    pub(super) fn begin_copy(&self, id: RequestId, caller: Caller, range: CopyRange) {
        // Only writes tell the mount whether their caller may keep the set-ID bits.
        let caller = Caller { may_keep_setid: true, ..caller };
        let clones = suits_clone(&range)
            && self.clones_copies.load(SeqCst)
            && self.client.with(|client, _| client.volume().is_some_and(Super::has_clones));
        let mut copying = Box::new(Copying::new(caller, range, clones));
        let next = copying.proceed();
        self.continue_copy(id, copying, next);
    }

    /// Takes the result of a step in place of a reply, and frees the buffer of a read.
    pub(super) fn end_copy_step(
        &self,
        id: RequestId,
        mut copying: Box<Copying>,
        (kind, signal): (RequestKind, Signal),
        result: Result<Reply, OpError>,
    ) {
        let count = if let Ok(Reply::Count(count)) = result { count as usize } else { 0 };
        // A request that waits for a slot may be another copy, whose steps would nest in turn.
        let is_inline =
            copying.is_at_start() && count <= INLINE_BYTES_MAX && !self.has_queued.load(SeqCst);
        let advance = move |this: &Self| {
            copying.has_signal |= signal != Signal::None;
            let (skip, buf) = match kind {
                RequestKind::Read { at, base, buf, .. } => ((at - block_start(base)) as usize, buf),
                _ => (0, None),
            };
            let data = buf.as_deref().and_then(|buf| buf.get(skip..skip + count));
            // A punch drops no pages, and the kernel drops only those that the reply counts.
            let may_punch = !this.coherence.has_pages(copying.range.to.ino);
            let next = copying.advance(result, data.unwrap_or_default(), may_punch);
            buf.into_iter().for_each(|buf| this.release_buffer(buf));
            this.continue_copy(id, copying, next);
        };
        if is_inline {
            advance(self);
        } else if let Some(this) = self.this.upgrade() {
            self.pool.run(move || advance(&this));
        }
    }

    fn continue_copy(&self, id: RequestId, copying: Box<Copying>, next: Next) {
        match next {
            Next::Step(op, data) => {
                let (timer, has_signal) = (self.stats.note_request(&op), copying.has_signal);
                let buffer = data.map(|buf| OpBuffer { len: buf.len(), buf });
                let request =
                    Request { caller: copying.caller.clone(), now: wall_clock(), op, buffer };
                self.register_as(id, request, Some(timer), (Some(copying), None));
                // The kernel reports one signal for the whole copy.
                if has_signal {
                    self.handle_interrupt(id);
                }
            }
            Next::End(result) => {
                // Its steps may have changed the target, which the kernel assumes only on success.
                if result.is_err() {
                    self.invalidate_attributes(copying.range.to.ino);
                }
                self.replies
                    .get()
                    .into_iter()
                    .for_each(|replies| _ = replies.reply(id, result, &[]));
            }
        }
    }
}
