//! What a reply waits for, between the client's result and its delivery to the kernel.
//!
//! | reply | waits for |
//! |---|---|
//! | an open | the drop of the file's stale pages |
//! | a write | the drop of the pages that were read beside it |
//! | a release to the archive | the drop of the file's pages |
//! | the attributes of a directory | the [check](super::names::checks) of its late names |
//! | one that concerns a file in use | the kernel's [attributes](super::attributes) of that file |
//!
//! `docs/internals/mount/page-cache.md` and `docs/internals/mount/file-size.md` give the reasons.
//!
//! # Invariants
//!
//! * A reply that waits holds no cluster lock, and no place in its file's queue that could keep a
//!   page read waiting. So other hosts do not wait with it.
//! * Stale pages are dropped first, so that a grace period covers their readers.

use super::attributes::{Answer, Obstacle};
use super::kernel::waits::POLL_MAX;
use super::metadata::Subject;
use super::names::checks::Step;
use super::pages::{ALL, InvalidationId, Role};
use super::{Action, Coherence, Kernel, Tracked};
use crate::sync::locked;
use outrider_core::client::op::{EntryReader, EntryWriter, Op, Reply, RequestId};
use outrider_core::format::Ino;
use outrider_core::mutant;

/// What a reply must [wait for](Coherence::await_delay) before it is written.
#[derive(Debug)]
pub struct Delay {
    actions: Vec<Action>,
    wait: Wait,
}

#[derive(Debug)]
enum Wait {
    /// Only the actions precede it.
    Nothing,
    Names(Step),
    /// This drop of pages, if there is one, and then the rules for a file in use.
    File(Option<InvalidationId>),
    /// A sync of this file. Then this page read is submitted instead.
    Lowering(Ino, Box<Op>),
}

impl Delay {
    /// Whether the data that the request has read will not be sent.
    pub(in crate::mount) fn discards_data(&self) -> bool {
        matches!(self.wait, Wait::Lowering(..))
    }
}

impl Coherence {
    /// Takes the client's result, which it may replace. Returns what the reply must wait for.
    /// Otherwise the [reply](Self::reply) must follow at once.
    pub fn delay(
        &self,
        kernel: &impl Kernel,
        (id, tracked): (RequestId, &mut Tracked),
        mut answer: Answer<'_>,
    ) -> Option<Delay> {
        let mut actions = Vec::new();
        if let Subject::Getattr(_) = tracked.subject {
            let check = &mut tracked.name_check;
            match self.check_names(tracked.thread, check, &mut answer, &mut actions) {
                Some(step) => return Some(Delay { actions, wait: Wait::Names(step) }),
                None if !actions.is_empty() => return Some(Delay { actions, wait: Wait::Nothing }),
                None => {}
            }
        }

        let wait = if let Some((page_drop, action)) = self.drop_stale_pages((id, tracked), &answer)
        {
            actions.push(action);
            Wait::File(Some(page_drop))
        } else {
            match self.attributes.admit(kernel, &mut tracked.call, &mut answer, &mut actions) {
                Ok(()) => {
                    assert!(actions.is_empty(), "only a reply that waits starts a task");
                    return None;
                }
                Err((ino, Obstacle::Lowering)) => {
                    let (stores, retries) = locked(&self.pages).restart_read(ino, id);
                    actions.extend(retries);
                    let read = tracked.call.page_read(stores).expect("it reads pages");
                    return Some(Delay { actions, wait: Wait::Lowering(ino, Box::new(read)) });
                }
                Err((_, Obstacle::Others | Obstacle::Grace(_))) => Wait::File(None),
            }
        };

        // The request leaves its queue now, so that no page read waits with its reply.
        if let Role::Queued(ino) = tracked.role {
            actions.extend(locked(&self.pages).dequeue(ino, id, None));
        }
        Some(Delay { actions, wait })
    }

    /// Starts to drop the pages that no program may reach after this reply.
    fn drop_stale_pages(
        &self,
        (id, tracked): (RequestId, &Tracked),
        Answer { result, ttl }: &Answer<'_>,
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

    /// Waits until a delayed [reply](Self::reply) may be written, and may replace it. If this
    /// returns an operation, that must be submitted under the same id instead, and its result
    /// passed to [`delay`](Self::delay).
    pub async fn await_delay(
        &self,
        kernel: &impl Kernel,
        (tracked, delay): (&mut Tracked, Delay),
        mut answer: Answer<'_>,
        perform: impl Fn(Action),
    ) -> Option<Op> {
        for action in delay.actions {
            perform(action);
        }

        match delay.wait {
            Wait::Nothing => {}
            Wait::Names(step) => match step {
                Step::Look(lookup) => return Some(*lookup),
                Step::AwaitDrops(dir) => {
                    self.await_name_drops(kernel, (dir, tracked.thread), &mut answer).await;
                }
            },
            Wait::Lowering(ino, read) => {
                self.attributes.await_lowering(kernel, ino).await;
                return Some(*read);
            }
            Wait::File(page_drop) => {
                mutant!(OpenOvertakesDrop => let page_drop = match tracked.role {
                    Role::Opens(..) => None,
                    _ => page_drop,
                });
                if let Some(id) = page_drop {
                    self.await_drop(kernel, id).await;
                }
                self.await_admission(kernel, tracked, &mut answer, &perform).await;
            }
        }
        None
    }

    /// Waits until the rules for a file in use admit a reply.
    async fn await_admission(
        &self,
        kernel: &impl Kernel,
        tracked: &mut Tracked,
        answer: &mut Answer<'_>,
        perform: &impl Fn(Action),
    ) {
        let call = &mut tracked.call;
        loop {
            let wakeups = kernel.wakeups();
            let mut actions = Vec::new();
            let admitted = self.attributes.admit(kernel, call, answer, &mut actions);
            for action in actions {
                perform(action);
            }

            match admitted {
                Ok(()) => return,
                Err((_, Obstacle::Others)) => kernel.await_wakeup(wakeups, POLL_MAX).await,
                Err((ino, Obstacle::Grace(grace))) => {
                    self.await_grace(kernel, (ino, call), grace, perform).await;
                }
                Err((_, Obstacle::Lowering)) => unreachable!("a page read waits only once"),
            }
        }
    }

    /// Removes from a listing the attributes that it may not give to files in use. Returns its new
    /// length, and the inodes whose lookups the client must forget.
    pub fn withhold_attributes(
        &self,
        kernel: &impl Kernel,
        listing: &mut [u8],
    ) -> (usize, Vec<Ino>) {
        let withheld = self.attributes.unconfirmed_in(kernel, listing);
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
