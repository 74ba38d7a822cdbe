//! What the kernel may believe of an answer, and what it is to forget.
//!
//! # Invariants
//!
//! * What may be believed was read in the run that made the answer, under locks that are held when
//!   that run ends: a name under the lock of its directory, attributes under that of their inode.
//! * An answer that was made before a recall, or before the lease was over, and is heard after it,
//!   is believed in nothing.
//! * Attributes for which a lock was waited for hold for no time. They may have been asked for
//!   before the last recall: then the kernel leaves those that it has, and another recall before it
//!   has asked again would have it leave them once more, when they are out of date.
//! * The kernel forgets a name when nobody changes names in its directory; and who is about to may
//!   wait for a lock that another mount gives back only when its kernel has forgotten something,
//!   for which it waits in the same way. So who would change names in a directory, waits for a lock
//!   and has changed nothing is turned back while names there are recalled. Linux then walks the
//!   path again and repeats the call, once: so no thread is turned back again before a call of its
//!   that changes names has ended. Its walk, which has no directory locked yet, waits for the end
//!   of the recall: the kernel forgets one name at a time, and would let it in between two.
//! * What the forgetting of pages waits for finds a slot, though all others wait for their lock.
//!
//! What this module deliberately doesn't know: how the kernel is made to forget.

use crate::client::acl::AclKind;
use crate::client::fs::Context;
use crate::client::mount::ops::slots::{Body, Park, Stage};
use crate::client::mount::{Mount, context};
use crate::client::op::{EntryReader, Op, OpError, Reply, Valid, WriteAt};
use crate::format::Ino;
use crate::lock::LockName;
use crate::lock::client::kernel_cache::{BRIEF, Recall};
use crate::lock::client::{Class, LockClient, OpId};
use crate::mutant::{Mutant, is_active};
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

/// Whoever hasn't repeated his call by then won't.
const REPEATED_IN: Duration = Duration::from_secs(60);

/// The directories in which an operation changes names.
type Dirs = [Option<Ino>; 2];

/// Threads that were turned back.
#[derive(Debug, Default)]
pub(in crate::client::mount) struct TurnedBack(Deque<Turned, 64>);

#[derive(Debug)]
struct Turned {
    pid: u32,
    at: Instant,
    /// From where, until it has asked for something again.
    from: Option<Dirs>,
}

impl TurnedBack {
    fn has(&self, pid: u32) -> bool {
        self.0.iter().any(|turned| turned.pid == pid)
    }

    fn forget_old(&mut self, now: Instant) {
        while self.0.front().is_some_and(|turned| turned.at.plus(REPEATED_IN) <= now) {
            self.0.pop_front();
        }
    }
}

fn is_recalled(locks: &LockClient<'_>, now: Instant, dirs: &Dirs) -> bool {
    dirs.iter().flatten().any(|dir| locks.is_recalled(now, &LockName::inode(*dir)))
}

impl Mount<'_> {
    /// Whether pages may not be forgotten before this has ended: it writes some, or the kernel
    /// writes none meanwhile. It doesn't wait for its inode's lock.
    pub(in crate::client::mount) fn frees_pages(&self, op: &Op) -> bool {
        let ino = match op {
            Op::Write { ino, at: WriteAt::Mapped(_), .. } => ino,
            Op::Setattr { ino, set, .. } if set.size.is_some() => ino,
            _ => return false,
        };
        self.locks.has_stores(&LockName::inode(*ino)) && !is_active(Mutant::NoSlotForPages)
    }

    /// Turns back whom a recall would wait for, though he may be waiting for it.
    pub(in crate::client::mount) fn turn_back(&mut self, now: Instant) {
        self.turned_back.forget_old(now);
        let locks = &self.locks;
        self.slots
            .wake(|park| matches!(park, Park::Recall(dirs) if !is_recalled(locks, now, dirs)));
        if is_active(Mutant::StaleNotAnswered) || !self.locks.is_recalling(now) {
            return;
        }
        while !self.turned_back.0.is_full()
            && let Some(at) = self.slots.waits_for_lock(|body| self.is_in_way(now, body))
        {
            let request = &self.slots.body(at).request;
            let turned =
                Turned { pid: request.caller.pid, at: now, from: Some(request.op.changed_dirs()) };
            let mut cx = context!(self, now, at as u32);
            self.fs.give_up(&mut cx, &mut self.slots.body(at).task);
            self.finish(at, Err(OpError::Stale));
            self.turned_back.0.push_back(turned).expect("there is room");
        }
    }

    /// A request has come. It waits if it begins the walk of a thread that was turned back.
    pub(in crate::client::mount) fn hold_back(&mut self, at: usize) {
        let Body { request, task, .. } = self.slots.body(at);
        let pid = request.caller.pid;
        if pid != 0 && !self.turned_back.has(pid) && !self.turned_back.0.is_full() {
            task.mark_first_attempt();
        }
        let walks = matches!(request.op, Op::Getattr { .. } | Op::Lookup { .. });
        let turned = self.turned_back.0.iter_mut().find(|at| at.pid == request.caller.pid);
        if let Some(dirs) = turned.and_then(|turned| turned.from.take())
            && walks
            && !is_active(Mutant::RepeatedInRecall)
        {
            self.slots.stand(at, Stage::Parked(Park::Recall(dirs)));
        }
    }

    /// The thread whose kernel repeats a call that changes names, after this result.
    pub(in crate::client::mount) fn retrier(
        &mut self,
        at: usize,
        result: &Result<Reply, OpError>,
    ) -> Option<u32> {
        let request = &self.slots.body(at).request;
        let is_repeated = *result == Err(OpError::Stale) && request.op.changed_dirs() != [None; 2];
        (is_repeated && request.caller.pid != 0).then_some(request.caller.pid)
    }

    /// Records that the thread's call has used its one retry.
    pub(in crate::client::mount) fn expect_retry(&mut self, now: Instant, pid: u32) {
        // While the list is full, every request counts as a possible retry.
        let _ = self.turned_back.0.push_back(Turned { pid, at: now, from: None });
    }

    /// This operation is over. If it was repeated, its thread may be turned back again.
    pub(in crate::client::mount) fn note_repeated(&mut self, at: usize) {
        let Mount { turned_back, slots, .. } = self;
        if turned_back.0.is_empty() {
            return;
        }
        let request = &slots.body(at).request;
        // A repeated CREATE whose name exists by now arrives as OPEN.
        if request.op.changed_dirs() != [None; 2] || matches!(request.op, Op::Open { .. }) {
            turned_back.0.retain(|turned| turned.pid != request.caller.pid);
        }
    }

    fn is_in_way(&self, now: Instant, body: &Body<'_>) -> bool {
        body.deletes.is_none()
            && is_recalled(&self.locks, now, &body.request.op.changed_dirs())
            && body.task.ending(&body.request.op, false) == Some(Err(OpError::Interrupted))
            // Threads that the platform cannot identify share pid 0, so one of them could be
            // refused twice. The recall then waits for the TTL instead.
            && body.request.caller.pid != 0
            && !self.turned_back.has(body.request.caller.pid)
    }

    /// What the kernel is to forget, all that it was told under a lock. To be asked for whenever
    /// [`poll_answer`](Self::poll_answer) is, and after it.
    pub fn poll_recall(&mut self) -> Option<Recall> {
        self.locks.poll_recall().inspect(|recall| self.trace_invalidation_started(recall))
    }

    /// Every thread that was told something of that has heard it.
    pub fn heard(&mut self, now: Instant, recall: &Recall) {
        self.locks.heard(now, recall);
    }

    /// The kernel has forgotten that.
    pub fn forgotten(&mut self, now: Instant, recall: &Recall) {
        self.trace_invalidation_finished(now, recall);
        self.locks.forgotten(now, recall);
    }

    /// The kernel has forgotten everything, since nothing is mounted any more.
    pub fn all_forgotten(&mut self, now: Instant) {
        self.locks.all_forgotten(now);
    }

    /// What may be believed of this result of a run that has just ended.
    pub(in crate::client::mount) fn valid(
        &mut self,
        now: Instant,
        at: usize,
        result: &Result<Reply, OpError>,
    ) -> Valid {
        let recalled = Some(self.locks.recalled());
        let locks = &mut self.locks;
        let mut may = |ino: Ino| locks.believe(now, &LockName::inode(ino));
        let body = self.slots.body(at);
        let (names, attributes) = match (&body.request.op, result) {
            (
                Op::Lookup { dir, .. }
                | Op::Mkdir { dir, .. }
                | Op::Mknod { dir, .. }
                | Op::Symlink { dir, .. }
                | Op::Link { dir, .. },
                Ok(Reply::Entry(attr)),
            ) => (may(*dir), may(attr.ino)),
            (Op::Lookup { dir, .. }, Err(OpError::NotFound)) => (may(*dir), Duration::ZERO),
            // What it has truncated may have lost its name meanwhile.
            (Op::Create { .. }, Ok(Reply::Created(attr, _))) if body.task.has_resized() => {
                (Duration::ZERO, may(attr.ino))
            }
            (Op::Create { dir, .. }, Ok(Reply::Created(attr, _))) => (may(*dir), may(attr.ino)),
            (Op::Getattr { .. } | Op::Setattr { .. }, Ok(Reply::Attr(attr))) => {
                (Duration::ZERO, may(attr.ino))
            }
            (Op::Readdir { ino, plus: true, .. }, Ok(Reply::Bytes)) => {
                let lent = body.request.lent.as_ref();
                let list = lent.map_or(&[][..], |lent| &lent.buf[..lent.len]);
                let (mut group, mut all) = (None, may(*ino));
                for entry in EntryReader::new(list) {
                    let name = LockName::inode(entry.ino);
                    if group.replace(name) != Some(name) {
                        all = all.min(may(entry.ino));
                    }
                }
                (may(*ino), all)
            }
            (_, _) => (Duration::ZERO, Duration::ZERO),
        };
        let attributes = if body.has_awaited_lock { Duration::ZERO } else { attributes };
        let names = if names > BRIEF { names } else { Duration::ZERO };
        if let Op::Getxattr { ino, name } = &body.request.op
            && body.request.caller.checked
            && AclKind::of(name.name()).is_some()
        {
            self.locks.cache_acl(now, &LockName::inode(*ino));
        }
        let epochs = match result {
            Ok(Reply::Entry(attr) | Reply::Created(attr, _) | Reply::Attr(attr)) => {
                self.locks.epochs(&LockName::inode(attr.ino))
            }
            _ => None,
        };
        let grant = epochs.map(|epochs| epochs.since).unwrap_or_default();
        let is_prompt = epochs.is_some() && !body.has_awaited_lock;
        Valid { names, attributes, recalled, grant, is_prompt, seen: body.task.seen() }
    }
}
