//! What a reply waits for, between the client's result and its delivery to the kernel.
//!
//! | reply | waits for |
//! |---|---|
//! | attributes that the kernel would discard | the [resizes](super::resizes) of other threads |
//! | an open | the drop of the file's stale pages |
//! | a write | the drop of the pages that were read beside it |
//! | a release to the archive | the drop of the file's pages |
//! | one that changes the kernel's size of a paged file | its [turn](super::turns) |
//!
//! `docs/internals/mount/page-cache.md` and `docs/internals/mount/file-size.md` give the reasons.
//!
//! # Invariants
//!
//! * A reply that waits holds no cluster lock, and no place in its file's queue that could keep a
//!   page read waiting. So other hosts do not wait with it.
//! * Pages and attributes can become stale meanwhile. After a turn they are therefore read again.

use super::byte_ranges::ALL;
use super::metadata::{POLL_MAX, POLL_MIN};
use super::pages::{InvalidationId, Role};
use super::turns::{Obstacle, Verdict};
use super::{Action, Coherence, Kernel, Tracked, resizes};
use crate::sync::locked;
use outrider_core::client::op::{
    EntryReader, EntryWriter, Op, OpError, Reply, ReplyTtl, RequestId,
};
use outrider_core::format::Ino;
use outrider_core::lock::client::kernel_cache::REPLY_DELAY_MAX;
use outrider_core::mutant;
use outrider_hal::Instant;

/// What a reply must [wait for](Coherence::await_delay) before it is written.
#[derive(Debug, Default)]
pub struct Delay {
    actions: Vec<Action>,
    resizes: Vec<resizes::Call>,
    page_drop: Option<InvalidationId>,
    /// The page read to submit instead, after the threads that change the file's size.
    page_read: Option<Op>,
}

impl Delay {
    /// Whether the data that the request has read will not be sent.
    pub(in crate::mount) fn discards_data(&self) -> bool {
        self.page_read.is_some()
    }
}

impl Coherence {
    /// Takes the client's result, which it may replace. Returns what the reply must wait for.
    /// Otherwise the [reply](Self::reply) must follow at once.
    pub fn delay(
        &self,
        kernel: &impl Kernel,
        (id, tracked): (RequestId, &mut Tracked),
        result: &mut Result<Reply, OpError>,
        ttl: &mut ReplyTtl,
    ) -> Option<Delay> {
        tracked.turn.take_result(result, ttl);

        if let Some(Op::ReadPages { ino, handle, at, len, .. }) = tracked.turn.page_read() {
            return match self.turns.judge_page_read(|| kernel.now(), &mut tracked.turn, result) {
                Verdict::Send => None,
                Verdict::Refuse => {
                    *result = Err(OpError::Interrupted);
                    None
                }
                Verdict::ReadAgain => {
                    let (stores, actions) = locked(&self.pages).restart_read(ino, id);
                    let page_read = Some(Op::ReadPages { ino, handle, at, len, stores });
                    Some(Delay { actions, page_read, ..Delay::default() })
                }
            };
        }

        let mut delay = Delay::default();
        if result.is_ok() {
            let request = (tracked.thread, &tracked.subject);
            delay.resizes = self.metadata.resizes_before(kernel.now(), request, ttl);
        }
        if let Some((page_drop, action)) = self.drop_stale_pages((id, tracked), result, ttl) {
            delay.page_drop = Some(page_drop);
            delay.actions.push(action);
        }

        let is_ready = delay.resizes.is_empty() && delay.page_drop.is_none();
        if is_ready && self.turns.take(|| kernel.now(), &mut tracked.turn).is_ok() {
            return None;
        }

        // The request leaves its queue now, so that no page read waits with its reply.
        tracked.turn.keep(result);
        if let Role::Queued(ino) = tracked.role {
            delay.actions.extend(locked(&self.pages).dequeue(ino, id, None));
        }
        Some(delay)
    }

    /// Starts to drop the pages that no program may reach after this reply.
    fn drop_stale_pages(
        &self,
        (id, tracked): (RequestId, &Tracked),
        result: &Result<Reply, OpError>,
        ttl: &ReplyTtl,
    ) -> Option<(InvalidationId, Action)> {
        match (tracked.role, result) {
            (Role::Opens(Some(ino), _), Ok(_)) => {
                let are_valid = ttl.file_state.is_some_and(|file| file.keeps_pages);
                locked(&self.pages).cover(ino, are_valid)
            }
            (Role::Opens(None, _), Ok(Reply::Created(attr, _))) => {
                // The name was taken. Its file has not counted as open, so no proof holds.
                let mut pages = locked(&self.pages);
                if pages.has(attr.ino) { Some(pages.drop_range(attr.ino, ALL)) } else { None }
            }
            (Role::Releases(ino), Ok(_)) => locked(&self.pages).drop_released(ino),
            (Role::Queued(ino), _) => {
                let mut pages = locked(&self.pages);
                let stale = pages.stale_after_write(ino, id)?;
                Some(pages.drop_range(ino, stale))
            }
            _ => None,
        }
    }

    /// Waits until a delayed [reply](Self::reply) may be written. If it returns an operation, that
    /// must be submitted under the same id instead, and its result passed to
    /// [`delay`](Self::delay).
    pub async fn await_delay(
        &self,
        kernel: &impl Kernel,
        tracked: &mut Tracked,
        delay: Delay,
        perform: impl Fn(Action),
    ) -> Option<Op> {
        for action in delay.actions {
            perform(action);
        }
        if delay.page_read.is_some() {
            self.turns.await_size(kernel, &mut tracked.turn).await;
            return delay.page_read;
        }

        self.metadata.await_resizes(kernel, delay.resizes).await;

        let page_drop = delay.page_drop;
        mutant!(OpenOvertakesDrop => let page_drop = match tracked.role {
            Role::Opens(..) => None,
            _ => page_drop,
        });
        if let Some(id) = page_drop {
            self.await_drop(kernel, id, Instant(u64::MAX)).await;
        }
        self.await_turn(kernel, tracked, &perform).await
    }

    /// Waits until a reply may change the kernel's size. Returns the operation that reads its
    /// attributes again, if it has waited.
    async fn await_turn(
        &self,
        kernel: &impl Kernel,
        tracked: &mut Tracked,
        perform: &impl Fn(Action),
    ) -> Option<Op> {
        let turn = &mut tracked.turn;
        let Err((ino, mut obstacle)) = self.turns.take(|| kernel.now(), turn) else { return None };
        let mut is_fresh = !turn.is_first_attempt();

        // The kernel writes no page back before the reply to a truncation.
        let is_truncation = matches!(tracked.role, Role::WritesBack(_));
        let mut since = kernel.now();
        let drop_by = if is_truncation { since.plus(REPLY_DELAY_MAX) } else { Instant(u64::MAX) };
        let mut pause = POLL_MIN;
        loop {
            match obstacle {
                // The attributes may be older than the pages, and a drop would make the kernel
                // discard those of other threads.
                Obstacle::Pages if !is_fresh && turn.can_read_again() => {
                    return Some(turn.read_again(ino));
                }
                Obstacle::Pages => {
                    let (id, action) = locked(&self.pages).drop_range(ino, ALL);
                    perform(action);
                    if !self.await_drop(kernel, id, drop_by).await {
                        self.turns.give_up_drop(kernel.now(), ino);
                    }
                    // The readers are not to blame for the time of the drop.
                    since = kernel.now();
                }
                Obstacle::Lag(size) => self.turns.catch_up(kernel, turn, ino, size).await,
                Obstacle::Threads => {
                    self.turns.await_threads(kernel, turn, since, &mut pause).await;
                }
            }

            // Attributes that are to be read again are not sent, so their turn is not recorded.
            let next = if turn.can_read_again() {
                self.turns.check(kernel.now(), turn).map(|()| Some(turn.read_again(ino)))
            } else {
                self.turns.take(|| kernel.now(), turn).map(|()| None)
            };
            match next {
                Ok(op) => return op,
                Err((_, next_obstacle)) => {
                    obstacle = next_obstacle;
                    is_fresh = false;
                }
            }
        }
    }

    /// Waits for an invalidation of pages. Returns whether it has finished by the deadline.
    async fn await_drop(
        &self,
        kernel: &impl Kernel,
        id: InvalidationId,
        deadline: Instant,
    ) -> bool {
        let mut pause = POLL_MIN;
        while locked(&self.pages).is_running(id) {
            if deadline <= kernel.now() {
                return false;
            }
            kernel.sleep(pause).await;
            pause = POLL_MAX.min(2 * pause);
        }
        true
    }

    /// Removes from a listing the attributes that could change the size of a paged file, so that it
    /// needs no turn. Returns its new length, and the inodes whose lookups the client must forget.
    pub fn withhold_attributes(&self, listing: &mut [u8]) -> (usize, Vec<Ino>) {
        let withheld = self.turns.changed_in(listing);
        if withheld.is_empty() {
            return (listing.len(), withheld);
        }

        let entries = listing.to_vec();
        let mut writer = EntryWriter::new(listing);
        let mut forgotten = Vec::new();
        for mut entry in EntryReader::new(&entries) {
            if entry.attr.take_if(|attr| withheld.contains(&attr.ino)).is_some() {
                forgotten.push(entry.ino);
            }
            let has_room = writer.push(&entry);
            assert!(has_room, "the listing only gets shorter");
        }
        (writer.len(), forgotten)
    }
}
