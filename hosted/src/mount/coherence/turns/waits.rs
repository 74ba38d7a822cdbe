//! The waits for threads, and the evidence that ends them early.
//!
//! | evidence | shows that the thread |
//! |---|---|
//! | its next request | has applied its reply; and has left its `read`, unless it requests pages |
//! | its count of completed reads has changed | has left the call, even if it computes now |
//! | it is in an unrelated call, or has exited | has left the call |
//! | it sleeps interruptibly, and not for a page | has left the call |
//! | it sleeps in any way | has taken the size in its reply, if that is not for a write |
//!
//! See "The evidence" in `docs/internals/mount/file-size.md`.

use super::Turns;
use super::paged_file::{Lowering, PagedFile};
use super::request::{Effect, Kind, Turn};
use crate::fuse::Buffer;
use crate::mount::coherence::metadata::{POLL_MAX, POLL_MIN};
use crate::mount::coherence::{Kernel, Observed};
use crate::sync::locked;
use outrider_core::client::op::{Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::lock::client::kernel_cache::REPLY_DELAY_MAX;
use outrider_core::mutant;
use outrider_hal::Instant;
use std::time::Duration;

/// The kernel can discard the attributes that it was made to ask for, so that is repeated.
const ASK_INTERVAL: Duration = Duration::from_millis(20);
/// Other readers of a changing file can hold one dropped page after another. A wait for the
/// kernel's size ends after this time in spite of them.
const CATCH_UP_MAX: Duration = REPLY_DELAY_MAX.saturating_mul(4);

impl Turns {
    /// Waits until the read that a held GETATTR announces may begin. Returns that request, unless
    /// it was withdrawn.
    pub(in crate::mount::coherence) async fn admit_reader(
        &self,
        kernel: &impl Kernel,
        id: RequestId,
    ) -> Option<Request<Buffer>> {
        let mut pause = POLL_MIN;
        let (ino, thread) = loop {
            {
                let table = locked(&self.table);
                let Request { op, caller, .. } = table.held.get(&id)?;
                let ino = op.subject()?;
                let file = table.files.get(&ino);
                if file.is_none_or(|file| file.admits_reader(kernel.now(), caller.uid)) {
                    break (ino, caller.pid);
                }
            }
            kernel.sleep(pause).await;
            pause = POLL_MAX.min(2 * pause);
        };

        // Without this count, a thread that reads and then computes would give no evidence.
        let count = kernel.completed_reads(thread).await;
        mutant!(CompletedReadIgnored => let count = None);

        let table = &mut *locked(&self.table);
        if let Some(file) = table.files.get_mut(&ino) {
            file.note_completed_reads(id, count);
        }
        table.held.remove(&id)
    }

    /// Waits until the kernel's size allows the reply to a page read. The time is limited, because
    /// the threads that it waits for may be waiting for its page.
    pub(in crate::mount::coherence) async fn await_size(
        &self,
        kernel: &impl Kernel,
        turn: &mut Turn,
    ) {
        let Kind::PageRead { ino, .. } = turn.kind else { return };
        let deadline = kernel.now().plus(REPLY_DELAY_MAX);
        let mut ask_at = Instant(0);
        let mut pause = POLL_MIN;

        while kernel.now() < deadline {
            match self.with_file(kernel, ino, |file| file.lowering(turn)) {
                None | Some(Lowering::Done) => return,
                Some(Lowering::Awaited) => {}
                Some(Lowering::To(end)) => {
                    let size = kernel.cached_size(ino).await;
                    if size.is_some_and(|size| size <= end) {
                        self.with_file(kernel, ino, |file| file.note_lowered(turn, end));
                        continue;
                    }

                    let is_blocked =
                        self.with_file(kernel, ino, |file| file.blocks_attributes(end));
                    turn.cannot_ask = size.is_none() || is_blocked == Some(true);
                    if !turn.cannot_ask && ask_at <= kernel.now() {
                        ask_at = kernel.now().plus(ASK_INTERVAL);
                        kernel.ask_for_attributes(ino);
                    }
                }
            }
            self.poll(kernel, ino, &mut pause).await;
        }
    }

    /// Sends a notification about a file, once that cannot defeat a short read. It `is_for_lock` if
    /// the file's page reads wait for it.
    pub(in crate::mount::coherence) async fn notify<T>(
        &self,
        kernel: &impl Kernel,
        ino: Ino,
        is_for_lock: bool,
        notification: impl Future<Output = T>,
    ) -> T {
        let mut pause = POLL_MIN;
        if is_for_lock {
            self.prepare_revoke(kernel, ino).await;
        }

        let begun = loop {
            // The check and the record share one hold of the mutex, which ends before the poll.
            {
                let mut table = locked(&self.table);
                let Some((file, moment)) = table.file(ino, || kernel.now()) else { break None };
                if !file.delays_notification(is_for_lock) {
                    file.begin_notification(moment);
                    if is_for_lock {
                        file.begin_revoke();
                    }
                    break Some(moment.tick);
                }
            }
            self.poll(kernel, ino, &mut pause).await;
        };

        let result = notification.await;
        self.end_notification(kernel, ino, begun);

        if is_for_lock && begun.is_some() {
            if self.with_file(kernel, ino, |file| file.is_restless()) == Some(true) {
                kernel.drain_requests().await;
            }
            if let Some((file, moment)) = locked(&self.table).file(ino, || kernel.now()) {
                file.end_revoke(moment.tick);
            }
        }
        result
    }

    /// Lets the kernel take the newest size before a revoke. The reply barrier would wait for that
    /// thread anyway.
    async fn prepare_revoke(&self, kernel: &impl Kernel, ino: Ino) {
        let deadline = kernel.now().plus(REPLY_DELAY_MAX);
        let mut pause = POLL_MIN;

        // After another host's truncation, a writer that is blocked at its next call would look
        // as if it had yet to raise the size.
        if self.with_file(kernel, ino, |file| file.awaits_writer()) == Some(true) {
            self.poll(kernel, ino, &mut pause).await;
        }

        while self.with_file(kernel, ino, |file| file.delays_revoke()) == Some(true)
            && kernel.now() < deadline
        {
            self.poll(kernel, ino, &mut pause).await;
        }
    }

    /// Makes the kernel ask for a file's attributes until it has this size or a newer one, for a
    /// limited time. The time in which those attributes wait for their turn does not count.
    pub(in crate::mount::coherence) async fn catch_up(
        &self,
        kernel: &impl Kernel,
        turn: &mut Turn,
        ino: Ino,
        size: u64,
    ) {
        turn.has_caught_up = true;
        if !kernel.may_stat_own_files() {
            // Later readers need not come here for this size.
            self.with_file(kernel, ino, |file| file.note_checked(size));
            return;
        }

        let newest = || self.with_file(kernel, ino, |file| file.newest_size()).flatten();
        let before = newest();
        let limit = kernel.now().plus(CATCH_UP_MAX);
        let mut deadline = kernel.now().plus(REPLY_DELAY_MAX);
        let mut ask_at = Instant(0);
        let mut pause = POLL_MIN;

        while let Some(cached) = kernel.cached_size(ino).await {
            if cached >= size {
                self.with_file(kernel, ino, |file| file.note_checked(cached));
                return;
            }

            // The attributes that are asked for wait for these readers, as all larger sizes do.
            let is_held_up = self.with_file(kernel, ino, |file| file.is_padding_held());
            mutant!(CatchUpEndsDuringTurn => let is_held_up = None);
            if is_held_up == Some(true) {
                deadline = limit.min(kernel.now().plus(REPLY_DELAY_MAX));
            }

            let is_truncated = newest() != before && newest() == Some(cached);
            if is_truncated || deadline <= kernel.now() {
                return;
            }

            if ask_at <= kernel.now() {
                ask_at = kernel.now().plus(ASK_INTERVAL);
                kernel.ask_for_attributes(ino);
            }
            kernel.sleep(pause).await;
            pause = POLL_MAX.min(2 * pause);
        }
    }

    /// One step in the wait of a reply for its turn, which has lasted `since` then.
    pub(in crate::mount::coherence) async fn await_threads(
        &self,
        kernel: &impl Kernel,
        turn: &Turn,
        since: Instant,
        pause: &mut Duration,
    ) {
        let Some(told) = turn.told else { return };
        if told.effect != Effect::Attributes {
            self.with_file(kernel, told.ino, |file| file.hold_back_awaited(kernel.now(), since));
        }
        self.poll(kernel, told.ino, pause).await;
    }

    /// Calls `act` under the mutex, if the file is paged.
    fn with_file<R>(
        &self,
        kernel: &impl Kernel,
        ino: Ino,
        act: impl FnOnce(&mut PagedFile) -> R,
    ) -> Option<R> {
        locked(&self.table).file(ino, || kernel.now()).map(|(file, _)| act(file))
    }

    /// Pauses, except at the first call of a wait, and then observes the threads of a file.
    async fn poll(&self, kernel: &impl Kernel, ino: Ino, pause: &mut Duration) {
        if *pause > POLL_MIN {
            kernel.sleep(*pause / 2).await;
        }
        *pause = POLL_MAX.min(2 * *pause);

        let awaited = locked(&self.table)
            .file(ino, || kernel.now())
            .map(|(file, at)| (file.awaited(), at.tick));
        let Some((threads, seen)) = awaited else { return };
        let mut observations = Vec::new();
        for (thread, reads_before) in threads {
            observations.push((thread, observe(kernel, thread, reads_before).await));
        }

        // A thread may sleep for a request that the mount has not read yet. And the page reads that
        // were sent before its reply took effect must count as older.
        kernel.drain_requests().await;

        let table = &mut *locked(&self.table);
        let Some((file, at)) = table.file(ino, || kernel.now()) else { return };
        file.on_drained(at.tick, seen);
        for (thread, observed) in observations {
            match observed {
                Observed::LeftCall => file.on_left(at.tick, thread, seen),
                Observed::Asleep => file.on_asleep(at.tick, thread, seen),
                Observed::Blocked => file.on_blocked(at.tick, thread, seen),
                Observed::Unknown => {}
            }
        }
    }
}

/// Observes a thread. One that has completed a read since it had `reads_before` has left its call.
async fn observe(kernel: &impl Kernel, thread: u32, reads_before: Option<u64>) -> Observed {
    if let Some(before) = reads_before
        && kernel.completed_reads(thread).await.is_some_and(|count| count != before)
    {
        return Observed::LeftCall;
    }
    kernel.observe(thread).await
}
