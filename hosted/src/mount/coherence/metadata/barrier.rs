//! The reply barrier: which threads may not have applied their last reply yet.
//!
//! Writing a reply only wakes the calling thread, which later copies the entry and attributes into
//! the kernel's caches itself. An invalidation that overtakes the thread does harm in two ways:
//!
//! * The thread caches the reply afterwards, with its full TTL.
//! * Or the kernel discards the reply, and the thread goes on with the inode's previous attributes,
//!   however old they are.
//!
//! So an invalidation first waits until each such thread has applied its reply, for at most the
//! reply's TTL and [`REPLY_DELAY_MAX`]. A reply is *late* if there is no evidence within the
//! latter. Its TTL may then outlast its records, so the end of each revoke deals with it. See "The
//! reply barrier" in `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A thread has one synchronous request at a time, so one record for each thread is enough.
//! * A record ends for one of these reasons only:
//!   1. The thread sends a request that it [cannot send](proves_applied) while it applies a reply.
//!   2. [`Kernel::observe`](crate::mount::coherence::Kernel::observe) shows that the thread has
//!      left the call, or that it sleeps for something other than a request to this mount. That
//!      sleep must be interruptible, except after a GETATTR, whose attributes the thread takes
//!      before any sleep.
//!   3. The kernel is certain to discard the reply, and already has attributes that were read since
//!      the lock was granted.
//! * A late reply stays known for a whole TTL after that.

use crate::mount::coherence::names::EntryKey;
use crate::mount::coherence::names::late::LateName;
use crate::mount::continuity::Record;
use outrider_core::client::acl::AclKind;
use outrider_core::client::op::{EntryReader, NameBuf, Op, WriteAt, XattrNameBuf};
use outrider_core::format::Ino;
use outrider_core::lock::client::epochs::Epoch;
use outrider_core::lock::client::kernel_cache::{Invalidation, REPLY_DELAY_MAX};
use outrider_core::lock::{LockName, Scope};
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// Slots of [`Barrier::current`]. A collision only makes a barrier wait for more evidence.
const CURRENT_SLOTS: u64 = 4093;

/// A reply that carries an entry or attributes.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// The groups of the inodes whose attributes it has.
    pub(super) locks: Vec<LockName>,
    /// Its entry, if that has a TTL, and the names to which that may have been renamed since.
    pub(super) entries: Vec<EntryKey>,
    /// It answers a LOOKUP, and may renew a cached entry. Every other entry is applied under the
    /// directory's inode lock, which the notification takes too.
    pub(super) may_revalidate: bool,
    /// The directory and the entries, if it is a listing with a TTL.
    pub(super) listing: Option<(Ino, Box<[u8]>)>,
    /// Its attributes, unless it is a listing.
    pub(super) inode: Option<SentInode>,
}

impl Sent {
    /// The entries of its listing that have attributes.
    fn listed(&self) -> impl Iterator<Item = (Ino, &[u8], Ino)> {
        self.listing.iter().flat_map(|(dir, entries)| {
            EntryReader::new(entries).with_attrs().map(|entry| (*dir, entry.name, entry.ino))
        })
    }

    /// Its names, each with the directory and the inode. A listing also has `.` and `..`.
    fn names(&self) -> impl Iterator<Item = (Ino, &[u8], Option<Ino>)> {
        let ino = self.inode.map(|inode| inode.ino);
        let entries = self.entries.iter().map(move |(dir, name)| (*dir, &**name, ino));
        let listed = self.listed().filter(|(_, name, _)| NameBuf::parse(name).is_ok());
        entries.chain(listed.map(|(dir, name, ino)| (dir, name, Some(ino))))
    }

    fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.inode.map(|inode| inode.ino).into_iter().chain(self.listed().map(|(.., ino)| ino))
    }

    /// Whether it has a name in one of these directories, or the attributes of one of these inodes.
    fn concerns(&self, covers: impl Fn(Ino) -> bool) -> bool {
        self.inodes().chain(self.names().map(|(dir, ..)| dir)).any(covers)
    }
}

/// The attributes of one inode in a reply.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentInode {
    pub(super) ino: Ino,
    /// Identifies the grant of the lock under which they were read.
    pub(super) grant: Epoch,
    /// The kernel has no known reason to discard them: the request did not wait for a lock, so no
    /// invalidation overtook it in the mount, and they are confirmed if the file is in use.
    pub(super) is_prompt: bool,
    /// Nothing of them stays cached if the inode is invalidated before they are applied.
    pub(super) is_discardable: bool,
    /// They answer a GETATTR.
    pub(super) is_getattr: bool,
}

/// A thread's last reply, which it may not have applied yet.
#[derive(Debug)]
struct Unapplied {
    sent: Sent,
    /// The locks that cover its entry: more than one if the entry was renamed since.
    entry_locks: Vec<LockName>,
    serial: u64,
    /// When it becomes late.
    late_at: Instant,
    ttl: Duration,
    /// The thread's requests, this one included, for which it may still sleep.
    unanswered: u32,
    /// Requests that it may have sent while it applied the reply.
    nested: u64,
}

impl Unapplied {
    /// When an invalidation stops waiting for it.
    fn deadline(&self) -> Instant {
        self.late_at.plus(self.ttl)
    }

    /// Whether its TTL may outlast its records.
    fn is_late(&self, now: Instant) -> bool {
        self.late_at <= now && !self.ttl.is_zero()
    }
}

/// A reply that was applied at an unknown time, and may be cached until then.
#[derive(Debug)]
struct AppliedLate {
    sent: Sent,
    until: Instant,
}

/// What the late replies under a lock may have put into the kernel's caches, or yet will.
#[derive(Debug, Default)]
pub(super) struct Late {
    pub(super) inodes: Vec<Ino>,
    pub(super) names: Vec<LateName>,
    /// The threads that may yet cache attributes in spite of an invalidation, with their inodes.
    pub(super) undiscardable: Vec<(u32, Vec<Ino>)>,
}

impl Late {
    fn add(&mut self, sent: &Sent, is_applied: bool, covers: impl Fn(Ino) -> bool) {
        self.inodes.extend(sent.inodes().filter(|ino| covers(*ino)));
        for (dir, name, ino) in sent.names().filter(|(dir, ..)| covers(*dir)) {
            self.names.push(LateName { place: (dir, name.into()), ino, is_applied });
        }
    }
}

/// A reply that an invalidation waits for.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount::coherence) struct Awaited {
    pub(super) thread: u32,
    serial: u64,
}

/// The last reply of each thread, until it is known to be applied.
#[derive(Debug, Default)]
pub(super) struct Barrier {
    threads: BTreeMap<u32, Unapplied>,
    applied_late: Vec<AppliedLate>,
    /// Inodes whose attributes the kernel has applied under a grant, by slot.
    current: BTreeMap<u64, (Ino, Epoch)>,
    serials: u64,
}

impl Barrier {
    /// Records a reply before it is written.
    pub(super) fn add(&mut self, now: Instant, thread: u32, sent: Sent, ttl: Duration) {
        self.serials += 1;
        let renewed = sent.entries.iter().filter(|_| sent.may_revalidate);
        let entry_locks = renewed.map(|(dir, _)| LockName::inode(*dir)).collect();
        let serial = self.serials;
        let late_at = now.plus(REPLY_DELAY_MAX);
        let last = Unapplied { sent, entry_locks, serial, late_at, ttl, unanswered: 1, nested: 0 };
        self.threads.insert(thread, last);
    }

    /// The reply that was last recorded for this thread, to be marked after it is written.
    pub(super) fn last(&self, thread: u32) -> Option<Awaited> {
        self.threads.get(&thread).map(|last| Awaited { thread, serial: last.serial })
    }

    /// The thread has sent a request for which it may sleep while it applies its last reply.
    pub(super) fn on_nested_request(&mut self, thread: u32) -> Option<Awaited> {
        let last = self.threads.get_mut(&thread)?;
        last.unanswered += 1;
        last.nested += 1;
        self.last(thread)
    }

    /// This reply, or that to a request nested in it, has been written and has woken the thread.
    pub(super) fn on_written(&mut self, Awaited { thread, serial }: Awaited) {
        if let Some(last) = self.threads.get_mut(&thread)
            && last.serial == serial
        {
            last.unanswered = last.unanswered.saturating_sub(1);
        }
    }

    /// A mark, if the thread sleeps for no request that the mount has. A sleep proves that the
    /// reply was applied if the mark is the same before and after it was seen. A listing has none:
    /// it is applied while it is copied to the caller's buffer, which can sleep in any way.
    pub(super) fn sleep_mark(&self, awaited: Awaited) -> Option<u64> {
        let last = self.find(awaited)?;
        let is_listing = last.sent.inode.is_none();
        if last.unanswered == 0 && !is_listing { Some(last.nested) } else { None }
    }

    /// Whether an uninterruptible sleep also proves that the reply was applied. A reader that waits
    /// for another thread's page sleeps so, and that page may be waiting for the invalidation.
    pub(super) fn accepts_any_sleep(&self, awaited: Awaited) -> bool {
        self.find(awaited).and_then(|last| last.sent.inode).is_some_and(|inode| inode.is_getattr)
    }

    /// Takes a request as evidence about its thread's last reply.
    pub(super) fn on_request(&mut self, now: Instant, thread: u32, op: &Op) {
        let last = self.threads.get(&thread);
        if last.is_some_and(|last| proves_applied(op, last.sent.inode.is_none())) {
            self.mark_applied(now, thread);
        }
    }

    /// A rename has begun. A reply about the old name would now be applied to the new one.
    pub(super) fn on_rename(&mut self, from: &EntryKey, to: &EntryKey) {
        let old = LockName::inode(from.0);
        let new = LockName::inode(to.0);
        for last in self.threads.values_mut() {
            if last.entry_locks.contains(&old) && !last.entry_locks.contains(&new) {
                last.entry_locks.push(new);
            }
            if last.sent.entries.contains(from) && !last.sent.entries.contains(to) {
                last.sent.entries.push(to.clone());
            }
        }
    }

    /// The replies under an invalidation's lock that may not have been applied. Entries and
    /// listings count for all locks of their group.
    pub(super) fn under(&self, invalidation: &Invalidation) -> Vec<Awaited> {
        let group = &invalidation.name.widened();
        let is_under = |last: &Unapplied| {
            let is_covered = last.sent.inode.is_none_or(|inode| invalidation.covers(inode.ino));
            (is_covered && last.sent.locks.contains(group)) || last.entry_locks.contains(group)
        };

        let replies = self.threads.iter().filter(|(_, last)| is_under(last));
        replies.map(|(thread, last)| Awaited { thread: *thread, serial: last.serial }).collect()
    }

    /// Whether an invalidation of this lock must still wait for a reply. If it need not because the
    /// reply can be discarded, the inode is added to those that the invalidation must `invalidate`.
    pub(super) fn must_wait(
        &mut self,
        now: Instant,
        lock: &LockName,
        awaited: Awaited,
        invalidate: &mut Vec<Ino>,
    ) -> bool {
        let Some(last) = self.find(awaited).filter(|last| now < last.deadline()) else {
            return false;
        };

        // Only the attributes of a single inode can be discarded, not an entry or a listing.
        if last.entry_locks.contains(&lock.widened()) {
            return true;
        }
        let Some(inode) = last.sent.inode else { return true };
        let is_current = self.is_current(inode.ino, inode.grant);
        mutant!(OnlyReplyDiscarded => let is_current = true);
        if !inode.is_discardable || !is_current {
            return true;
        }

        invalidate.push(inode.ino);
        // Under a later grant, the attributes that the kernel keeps would no longer be current.
        if let Some(last) = self.threads.get_mut(&awaited.thread) {
            last.sent.locks.clear();
        }
        false
    }

    /// The entry that an awaited LOOKUP reply carries.
    pub(super) fn entry(&self, awaited: Awaited) -> Option<EntryKey> {
        let sent = &self.find(awaited)?.sent;
        sent.entries.first().filter(|_| sent.may_revalidate).cloned()
    }

    /// Records that the thread has applied this reply.
    pub(super) fn on_call_left(&mut self, now: Instant, awaited: Awaited) {
        if self.find(awaited).is_some() {
            self.mark_applied(now, awaited.thread);
        }
    }

    /// The late replies about these inodes that may not have been applied yet.
    pub(super) fn late_threads(&self, now: Instant, covers: impl Fn(Ino) -> bool) -> Vec<Awaited> {
        let late = self.threads.iter().filter(|(_, last)| last.is_late(now));
        let late = late.filter(|(_, last)| last.sent.concerns(&covers));
        late.map(|(thread, last)| Awaited { thread: *thread, serial: last.serial }).collect()
    }

    /// What late replies may cache of these inodes, and of the entries of these directories.
    pub(super) fn take_late(&mut self, now: Instant, covers: impl Fn(Ino) -> bool) -> Late {
        let mut late = Late::default();
        for Awaited { thread, .. } in self.late_threads(now, &covers) {
            let sent = &self.threads[&thread].sent;
            late.add(sent, false, &covers);
            if !sent.inode.is_some_and(|inode| inode.is_discardable) {
                let inodes = sent.inodes().filter(|ino| covers(*ino));
                late.undiscardable.push((thread, inodes.collect()));
            }
        }

        // A reply that also concerns another lock is kept for that one's revoke.
        self.applied_late.retain(|AppliedLate { sent, until }| {
            if now < *until {
                late.add(sent, true, &covers);
            }
            now < *until && sent.concerns(|ino| !covers(ino))
        });
        late
    }

    /// Whether a reply that is or was unapplied has this name.
    pub(super) fn has_name(&self, (dir, name): &EntryKey) -> bool {
        let unapplied = self.threads.values().map(|last| &last.sent);
        let all = unapplied.chain(self.applied_late.iter().map(|late| &late.sent));
        all.flat_map(Sent::names).any(|(parent, sent, _)| parent == *dir && sent == &**name)
    }

    /// Ends the records of the threads that have exited, and of the replies that have expired.
    pub(super) fn sweep(&mut self, now: Instant, has_exited: impl Fn(u32) -> bool) {
        // A reply without a TTL leaves nothing in the caches.
        self.threads.retain(|_, last| now < last.deadline() || !last.ttl.is_zero());
        self.applied_late.retain(|late| now < late.until);

        let exited = self.threads.keys().copied().filter(|thread| has_exited(*thread));
        for thread in Vec::from_iter(exited) {
            self.mark_applied(now, thread);
        }
    }

    /// Saves the records. All their replies have been written.
    pub(super) fn save(&self, now: Instant, records: &mut Vec<Record>) {
        let Barrier { threads, applied_late: _, current: _, serials: _ } = self;
        for (&thread, last) in threads.iter().filter(|(_, last)| now < last.deadline()) {
            let ino = last.sent.inode.map_or(Ino(0), |inode| inode.ino);
            let deadline = last.deadline();
            for (is_entry, locks) in [(false, &last.sent.locks), (true, &last.entry_locks)] {
                for lock in locks {
                    let Scope::Group(first) = lock.scope() else { continue };
                    records.push(Record::Unapplied { thread, deadline, ino, first, is_entry });
                }
            }
        }
    }

    /// Restores a saved record. Its reply is never taken to be discardable.
    pub(super) fn restore(&mut self, record: &Record) {
        let Record::Unapplied { thread, deadline, ino, first, is_entry } = *record else { return };
        let inode = SentInode {
            ino,
            grant: Epoch(0),
            is_prompt: false,
            is_discardable: false,
            is_getattr: false,
        };
        let sent = Sent { inode: (ino != Ino(0)).then_some(inode), ..Sent::default() };
        let new = Unapplied {
            sent,
            entry_locks: Vec::new(),
            serial: 0,
            late_at: deadline,
            ttl: Duration::ZERO,
            unanswered: 0,
            nested: 0,
        };

        // A reply was saved as one record for each of its locks.
        let last = self.threads.entry(thread).or_insert(new);
        let locks = if is_entry { &mut last.entry_locks } else { &mut last.sent.locks };
        locks.push(LockName::inode(first));
    }

    /// Whether the kernel is known to have attributes that were read under this grant.
    pub(super) fn is_current(&self, ino: Ino, grant: Epoch) -> bool {
        self.current.get(&(ino.0 % CURRENT_SLOTS)) == Some(&(ino, grant))
    }

    fn find(&self, Awaited { thread, serial }: Awaited) -> Option<&Unapplied> {
        self.threads.get(&thread).filter(|last| last.serial == serial)
    }

    /// Ends a thread's record. Attributes that were prompt are now current in the kernel.
    fn mark_applied(&mut self, now: Instant, thread: u32) {
        let Some(last) = self.threads.remove(&thread) else { return };
        if let Some(SentInode { ino, grant, is_prompt: true, .. }) = last.sent.inode {
            self.current.insert(ino.0 % CURRENT_SLOTS, (ino, grant));
        }

        if last.is_late(now) {
            let until = now.plus(last.ttl + REPLY_DELAY_MAX);
            self.applied_late.push(AppliedLate { sent: last.sent, until });
        }
    }
}

/// Whether this is the attribute that the kernel reads before it changes a file's size or owner.
fn is_capability(name: &XattrNameBuf) -> bool {
    name.bytes() == b"security.capability"
}

/// Whether a thread can send this request only after it has applied its previous reply.
pub(in crate::mount::coherence) fn proves_applied(op: &Op, after_listing: bool) -> bool {
    match op {
        // Applying attributes can drop pages, which writes dirty ones back.
        Op::Write { at: WriteAt::Mapped(_), .. } => false,
        // These are sent in the background, from whichever thread drops the last reference.
        Op::Forget { .. } | Op::Release { .. } | Op::Releasedir { .. } => false,
        // Security modules read labels while an entry is being instantiated.
        Op::Getxattr { name, .. } => AclKind::of(name.name()).is_some() || is_capability(name),
        // Entries are applied while they are copied to the caller's buffer, which can fault.
        Op::ReadPages { .. } => !after_listing,
        _ => true,
    }
}
