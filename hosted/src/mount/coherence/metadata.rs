//! Invalidation of cached directory entries, attributes and ACLs.
//!
//! The kernel uses an entry or attributes without a request until their TTL ends, and an ACL
//! forever. Another host may change them only after this one has released their lock. So each
//! reply is recorded, in [`Names`] and [`Records`]. An invalidation *takes* the records of a lock
//! and notifies the kernel of each. See `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A reply with a TTL is recorded before an invalidation takes the records of its lock. A reply
//!   that the client made before an invalidation, and that is written after it, gets no TTL.
//! * A thread that the mount cannot identify gets no TTL.
//! * Invalidation follows the [reply barrier](barrier).
//! * Every revoke ends with an invalidation without entries. It covers the replies that were or may
//!   yet be applied too late for their records: their attributes, and their [late
//!   names](LateNames).
//! * Entries are expired, not dropped, so that mounts on or below them stay.
//! * Entry invalidations of one lock run one after the other, and so do those of attributes. A
//!   second one would find no records, and finish while the first still has some to invalidate.
//! * If a notification fails, the invalidation is complete only when every TTL has expired.

use super::attributes::records::Records;
use super::kernel::waits::Backoff;
use super::names::late::LateNames;
use super::names::{EntryKey, Names};
use super::{Action, Kernel, Observed, Outcome, Work};
use crate::mount::continuity::Record;
use crate::sync::locked;
use barrier::{Awaited, Barrier, Sent, SentInode};
use outrider_core::client::acl::AclKind;
use outrider_core::client::op::{Attr, EntryReader, Op, OpError, Reply, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::epochs::Epoch;
use outrider_core::lock::client::kernel_cache::{Invalidation, REPLY_DELAY_MAX};
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

mod barrier;

pub(super) use barrier::proves_applied;

/// How often expired records are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// The entries and attributes that the reply to a request can put into the kernel's caches.
#[derive(Debug, Default)]
pub(super) enum Subject {
    #[default]
    None,
    /// GETATTR: attributes of an inode that the calling thread holds a reference to.
    Getattr(Ino),
    /// Attributes, from any other request without a name.
    Attributes,
    Lookup(EntryKey),
    /// A new entry.
    Create(EntryKey),
    /// The entries of this directory, with attributes.
    Listing(Ino),
    /// Source and target; an exchange moves both.
    Rename([EntryKey; 2]),
    /// A file that was open for writing. Closing it frees the blocks that writes have preallocated.
    WriterClosed {
        ino: Ino,
        is_written: bool,
    },
    /// Nothing, but the thread may have sent it while it applied this reply.
    Nested(Awaited),
}

impl Subject {
    pub(super) fn of(op: &Op) -> Subject {
        match op {
            Op::Getattr { ino } => Subject::Getattr(*ino),
            Op::Setattr { .. } | Op::Find { .. } | Op::Tmpfile { .. } => Subject::Attributes,
            Op::Lookup { dir, name } => Subject::Lookup((*dir, name.bytes().into())),
            Op::Create { dir, name, .. }
            | Op::Mkdir { dir, name, .. }
            | Op::Mknod { dir, name, .. }
            | Op::Symlink { dir, name }
            | Op::Link { dir, name, .. } => Subject::Create((*dir, name.bytes().into())),
            Op::Readdir { ino, plus: true, .. } => Subject::Listing(*ino),
            Op::Rename { dir, name, to_dir, to_name, .. } => {
                Subject::Rename([(*dir, name.bytes().into()), (*to_dir, to_name.bytes().into())])
            }
            _ => Subject::None,
        }
    }
}

/// The entries, attributes and ACLs of one kernel.
#[derive(Debug, Default)]
pub(super) struct Metadata(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    names: Names,
    late_names: LateNames,
    records: Records,
    barrier: Barrier,
    longest_ttl: Duration,
    /// When the last TTL that was recorded expires.
    expires_by: Instant,
    /// The number of the newest invalidation that has taken its records.
    last_invalidation: u64,
    /// The invalidations in progress, by lock and by whether they include entries, and the
    /// invalidation that waits for each.
    expiring: BTreeMap<(LockName, bool), Option<Invalidation>>,
    next_sweep: Instant,
}

impl Metadata {
    /// Records a request.
    pub(super) fn begin(&self, now: Instant, thread: u32, op: &Op, subject: &mut Subject) {
        let state = &mut *locked(&self.0);
        state.barrier.on_request(now, thread, op);
        if matches!(op, Op::Getxattr { .. } | Op::Write { .. })
            && let Some(outer) = state.barrier.on_nested_request(thread)
        {
            *subject = Subject::Nested(outer);
        }

        match (&*subject, op) {
            (Subject::Getattr(ino), _) => state.records.on_getattr(*ino, thread),
            (Subject::Rename([one, other]), _) => {
                // An invalidation in progress has taken the records of entries that are still
                // cached.
                let [one_is_cached, other_is_cached] = [one, other].map(|place| {
                    state.names.has(place)
                        || state.expiring.contains_key(&(LockName::inode(place.0), true))
                });
                state.names.begin_rename(other, one_is_cached);
                state.names.begin_rename(one, other_is_cached);
                state.barrier.on_rename(one, other);
                state.barrier.on_rename(other, one);
            }
            (_, Op::Getxattr { ino, name }) if AclKind::of(name.name()).is_some() => {
                state.records.add_acl(*ino, thread);
            }
            (_, _) => {}
        }
    }

    /// Whether the kernel has attributes of an inode that were read under this grant of its lock.
    /// Those with a TTL were, because the last revoke has taken all older records.
    pub(super) fn is_current(&self, ino: Ino, grant: Epoch) -> bool {
        let state = locked(&self.0);
        state.barrier.is_current(ino, grant) || state.records.has_attributes(ino)
    }

    pub(super) fn with_late_names<R>(&self, act: impl FnOnce(&mut LateNames) -> R) -> R {
        act(&mut locked(&self.0).late_names)
    }

    /// Records a reply, and has `write` send it with the TTLs that were recorded.
    pub(super) fn reply(
        &self,
        kernel: &impl Kernel,
        (thread, subject): (u32, &Subject),
        mut outcome: Outcome<'_>,
        write: impl FnOnce(&ReplyTtl),
    ) {
        let no_ttl = ReplyTtl::default();
        match subject {
            Subject::Rename(places) => {
                write(&no_ttl);
                let mut state = locked(&self.0);
                let last_expiry = state.last_expiry(kernel.now());
                for place in places {
                    state.names.end_rename(place, last_expiry);
                }
            }
            Subject::WriterClosed { ino, is_written } => {
                write(&no_ttl);
                if *is_written && locked(&self.0).records.has_attributes(*ino) {
                    // An error means that the connection has ended.
                    let _ = kernel.invalidate_attributes(*ino);
                }
            }
            Subject::Nested(outer) => {
                write(&no_ttl);
                locked(&self.0).barrier.on_written(*outer);
            }
            Subject::None => write(&no_ttl),
            // The barrier could not observe this thread.
            _ if thread == 0 => write(&no_ttl),
            // It was made under no lock, so no invalidation would follow.
            _ if outcome.ttl.invalidations.is_none() => write(&outcome.ttl),
            _ => {
                if !kernel.can_expire_entries() {
                    outcome.ttl.names = Duration::ZERO;
                }

                let mut state = locked(&self.0);
                let ttl = state.record(kernel, thread, subject, outcome);
                let reply = state.barrier.last(thread);
                drop(state);

                write(&ttl);
                if let Some(reply) = reply {
                    locked(&self.0).barrier.on_written(reply);
                }
            }
        }
    }

    /// Whether an invalidation can start now. If not, the invalidation in progress runs it
    /// afterwards.
    pub(super) fn admit(&self, invalidation: Invalidation) -> bool {
        let expiring = &mut locked(&self.0).expiring;
        mutant!(InvalidationOvertakes if !invalidation.includes_entries => return true);

        let key = (invalidation.name, invalidation.includes_entries);
        let is_free = !expiring.contains_key(&key);
        let next = expiring.entry(key).or_default();
        // The client waits only for the newest.
        if !is_free && next.is_none_or(|next| next.number < invalidation.number) {
            *next = Some(invalidation);
        }
        is_free
    }

    /// Carries out an invalidation that was admitted, up to its [end](Self::finish).
    pub(super) async fn invalidate(
        &self,
        kernel: &impl Kernel,
        invalidation: Invalidation,
        perform: &impl Fn(Action),
    ) {
        let (entries, mut inodes, awaited) = {
            let mut state = locked(&self.0);
            state.last_invalidation = invalidation.number.max(state.last_invalidation);
            let entries = state.names.take(kernel.now(), &invalidation);
            let inodes = state.records.take(kernel.now(), &invalidation);
            (entries, inodes, state.barrier.under(&invalidation))
        };
        mutant!(BarrierSkipped => let awaited = Vec::new());

        self.await_replies(kernel, &invalidation.name, awaited, &mut inodes, perform).await;
        if !entries.is_empty() {
            perform(Action::RepliesApplied(invalidation));
        }

        if !invalidation.includes_entries {
            let covers = |ino| invalidation.covers(ino);
            let late = locked(&self.0).barrier.late_threads(kernel.now(), covers);
            self.observe(kernel, &late).await;
            inodes.extend(self.release_late(kernel, covers, perform));
        }

        // What a failed notification has left in the kernel ends only with its TTL.
        if notify(kernel, &entries, inodes).await.is_err() {
            let now = kernel.now();
            let expiry = locked(&self.0).last_expiry(now);
            kernel.sleep(expiry.since(now)).await;
        }
    }

    /// Deals with the late replies about inodes whose lock leaves. Returns those to invalidate.
    fn release_late(
        &self,
        kernel: &impl Kernel,
        covers: impl Fn(Ino) -> bool,
        perform: &impl Fn(Action),
    ) -> Vec<Ino> {
        let (late, expiries) = {
            let state = &mut *locked(&self.0);
            let mut late = state.barrier.take_late(kernel.now(), &covers);
            let names = std::mem::take(&mut late.names);
            (late, state.late_names.release(state.last_invalidation, &covers, names))
        };

        for (place, mark) in expiries {
            perform(Work::ExpireLateName(place, mark).into());
        }
        for (thread, inodes) in late.undiscardable {
            perform(Work::AwaitLateThread(thread, inodes).into());
        }
        mutant!(LateAttributesKept => return Vec::new());
        late.inodes
    }

    /// Ends an invalidation. Returns the one that has waited for it, which is admitted.
    pub(super) fn finish(&self, finished: &Invalidation) -> Option<Invalidation> {
        let expiring = &mut locked(&self.0).expiring;
        let key = (finished.name, finished.includes_entries);
        let next = expiring.get_mut(&key).and_then(Option::take);
        if next.is_none() {
            expiring.remove(&key);
        }
        next
    }

    /// Invalidates all attributes and ACLs, because the lease has expired. The kernel's clock may
    /// have stopped with the host. Without a directory's attributes it uses no entry there either.
    pub(super) fn invalidate_all(&self, kernel: &impl Kernel, perform: &impl Fn(Action)) {
        let mut inodes = self.release_late(kernel, |_| true, perform);
        inodes.extend(locked(&self.0).records.inodes());
        for ino in inodes {
            // An error means that the connection has ended.
            let _ = kernel.invalidate_attributes(ino);
        }
    }

    /// Denies a TTL to replies that were made at an invalidation count below `number`.
    pub(super) fn outdate_replies(&self, number: u64) {
        let mut state = locked(&self.0);
        state.last_invalidation = number.max(state.last_invalidation);
    }

    /// Waits until every TTL has expired by the kernel's clock.
    pub(super) async fn await_expiry(&self, kernel: &impl Kernel) {
        let expiry = locked(&self.0).expires_by;
        kernel.sleep(expiry.since(kernel.now())).await;
    }

    pub(super) fn save(&self, now: Instant, records: &mut Vec<Record>) {
        let State {
            names,
            records: cached,
            barrier,
            longest_ttl,
            expires_by,
            // These concern starved threads and invalidations in progress, or start again.
            late_names: _,
            last_invalidation: _,
            expiring: _,
            next_sweep: _,
        } = &*locked(&self.0);

        let ttl_ns = longest_ttl.as_nanos() as u64;
        records.push(Record::LongestTtl { ttl_ns, expires_by: *expires_by });
        names.save(expiry(now, *longest_ttl), records);
        cached.save(records);
        barrier.save(now, records);
    }

    pub(super) fn restore(&self, record: &Record) {
        let mut state = locked(&self.0);
        if let Record::LongestTtl { ttl_ns, expires_by } = *record {
            state.longest_ttl = Duration::from_nanos(ttl_ns);
            state.expires_by = expires_by;
        }
        state.names.restore(record);
        state.records.restore(record);
        state.barrier.restore(record);
    }

    /// Ends the records of the replies whose threads are seen to have applied them.
    async fn observe(&self, kernel: &impl Kernel, replies: &[Awaited]) {
        for reply in replies {
            if self.has_applied(kernel, *reply).await {
                locked(&self.0).barrier.on_call_left(kernel.now(), *reply);
            }
        }
    }

    /// Whether observing a reply's thread proves that it has applied the reply.
    async fn has_applied(&self, kernel: &impl Kernel, reply: Awaited) -> bool {
        let mark = locked(&self.0).barrier.sleep_mark(reply);
        let has_slept = match kernel.observe(reply.thread).await {
            Observed::LeftCall => return true,
            Observed::Asleep => true,
            Observed::Blocked => locked(&self.0).barrier.accepts_any_sleep(reply),
            Observed::Unknown => false,
        };
        if !has_slept || mark.is_none() {
            return false;
        }

        // It may sleep for a request that the mount has not read yet.
        kernel.drain_requests().await;
        locked(&self.0).barrier.sleep_mark(reply) == mark
    }

    /// The reply barrier. Adds to `inodes` those whose invalidation replaces waiting.
    async fn await_replies(
        &self,
        kernel: &impl Kernel,
        lock: &LockName,
        mut awaited: Vec<Awaited>,
        inodes: &mut Vec<Ino>,
        perform: &impl Fn(Action),
    ) {
        let mut retain = |awaited: &mut Vec<Awaited>| {
            let now = kernel.now();
            let mut state = locked(&self.0);
            awaited.retain(|reply| state.barrier.must_wait(now, lock, *reply, inodes));
        };

        let mut backoff = Backoff::new();
        loop {
            retain(&mut awaited);
            self.observe(kernel, &awaited).await;
            retain(&mut awaited);
            if awaited.is_empty() {
                return;
            }

            if backoff.reaches_longest() {
                // A thread that spins on a cached path never blocks and sends no request. Expiring
                // its entry early is harmless, and makes it send one.
                for reply in &awaited {
                    let entry = locked(&self.0).barrier.entry(*reply);
                    if let Some(entry) = entry {
                        perform(Work::ExpireEntry(entry).into());
                    }
                }
            }
            backoff.pause(kernel).await;
        }
    }
}

impl State {
    /// The time by which everything that has been replied so far will have expired.
    fn last_expiry(&self, now: Instant) -> Instant {
        expiry(now, self.longest_ttl)
    }

    /// Records a TTL of a reply that is written now. Returns its expiry time, unless it is zero.
    fn note_ttl(&mut self, now: Instant, ttl: Duration) -> Option<Instant> {
        if ttl.is_zero() {
            return None;
        }
        self.longest_ttl = self.longest_ttl.max(ttl);
        self.expires_by = self.expires_by.max(expiry(now, ttl));
        Some(expiry(now, ttl))
    }

    fn sweep(&mut self, kernel: &impl Kernel, now: Instant) {
        self.next_sweep = now.plus(SWEEP_INTERVAL);
        self.names.sweep(now);
        self.records.sweep(now);
        self.barrier.sweep(now, |thread| kernel.has_exited(thread));
        self.late_names.sweep(|place| self.barrier.has_name(place));
    }

    /// Records what a reply lets the kernel cache, and returns the TTLs that it may carry.
    fn record(
        &mut self,
        kernel: &impl Kernel,
        thread: u32,
        subject: &Subject,
        outcome: Outcome<'_>,
    ) -> ReplyTtl {
        // The barrier has one record for each thread, and all unidentified ones would share it.
        assert_ne!(thread, 0, "an unidentified thread gets no TTL");

        let now = kernel.now();
        if self.next_sweep <= now {
            self.sweep(kernel, now);
        }

        let mut ttl = outcome.ttl.delivered_at(self.last_invalidation);
        mutant!(LateReplyKeepsTtl => ttl = outcome.ttl);

        let mut sent = Sent::default();
        let attr = match (subject, outcome.result) {
            (Subject::Listing(dir), Ok(Reply::Bytes)) => {
                let entries = || EntryReader::new(outcome.listing).with_attrs();
                self.limit_ttls(&mut ttl, *dir, None, entries().count());
                if !self.late_names.is_empty()
                    && entries().any(|entry| self.late_names.has_doubt(entry.ino))
                {
                    ttl.attributes = Duration::ZERO;
                }
                if !ttl.names.max(ttl.attributes).is_zero() {
                    sent.listing = Some((*dir, outcome.listing.into()));
                }

                for entry in entries() {
                    self.add_name(now, (*dir, entry.name), &ttl);
                    if let Some(attr) = &entry.attr {
                        self.add_attr(now, attr, &ttl, &mut sent);
                    }
                }
                None
            }
            (_, Ok(Reply::Entry(attr) | Reply::Created(attr, _) | Reply::Attr(attr))) => Some(attr),
            (Subject::Lookup(_), Err(OpError::NotFound)) => None,
            (_, _) => return ReplyTtl::default(),
        };

        let is_lookup = matches!(subject, Subject::Lookup(_));
        if let Subject::Lookup(place) | Subject::Create(place) = subject {
            let (dir, name) = place;
            self.limit_ttls(&mut ttl, *dir, Some(name), 1);
            self.add_name(now, (*dir, name), &ttl);
            if !ttl.names.is_zero() {
                sent.entries.push(place.clone());
                sent.may_revalidate = is_lookup && attr.is_some();
            }
        }

        if let Some(attr) = attr {
            if self.late_names.has_doubt(attr.ino) {
                ttl.attributes = Duration::ZERO;
            }
            self.add_attr(now, attr, &ttl, &mut sent);

            // After an invalidation, a LOOKUP reply can still create the inode again.
            let is_getattr = matches!(subject, Subject::Getattr(_));
            let is_discardable = is_getattr || (is_lookup && ttl.for_attr(attr).is_zero());
            let ino = attr.ino;
            let grant = ttl.grant;
            let is_prompt = ttl.is_prompt;
            sent.inode = Some(SentInode { ino, grant, is_prompt, is_discardable, is_getattr });
        }

        if !sent.locks.is_empty() || !sent.entries.is_empty() {
            self.barrier.add(now, thread, sent, ttl.names.max(ttl.attributes));
        }
        ttl
    }

    /// Shortens the TTLs of a reply with `count` entries, if the records are full or a rename is in
    /// flight. A listing has no `name`.
    fn limit_ttls(&self, ttl: &mut ReplyTtl, dir: Ino, name: Option<&[u8]>, count: usize) {
        ttl.names = self.names.limit_ttl(count, ttl.names);
        if self.names.is_renaming(dir, name) {
            ttl.names = Duration::ZERO;
            ttl.attributes = Duration::ZERO;
        }
    }

    fn add_name(&mut self, now: Instant, (dir, name): (Ino, &[u8]), ttl: &ReplyTtl) {
        if let Some(expiry) = self.note_ttl(now, ttl.names) {
            self.names.add(dir, name, expiry);
        }
    }

    fn add_attr(&mut self, now: Instant, attr: &Attr, ttl: &ReplyTtl, sent: &mut Sent) {
        if let Some(expiry) = self.note_ttl(now, ttl.for_attr(attr)) {
            self.records.add(attr.ino, expiry);
        }
        let lock = LockName::inode(attr.ino);
        if !sent.locks.contains(&lock) {
            sent.locks.push(lock);
        }
    }
}

/// The latest expiry time of a reply that is written now, and is not applied late. The TTL starts
/// when the calling thread applies the reply, and the kernel rounds it up to clock ticks.
fn expiry(now: Instant, ttl: Duration) -> Instant {
    now.plus(ttl.max(REPLY_DELAY_MAX) + REPLY_DELAY_MAX)
}

/// Expires the entries, and then invalidates the inodes. Goes on after an error, and returns the
/// first.
async fn notify(
    kernel: &impl Kernel,
    entries: &[EntryKey],
    mut inodes: Vec<Ino>,
) -> io::Result<()> {
    let mut result = Ok(());
    for (dir, name) in entries {
        mutant!(EntriesNotExpired => continue);
        result = result.and(kernel.expire_entry(*dir, name).await.map(drop));
    }

    inodes.sort_unstable();
    inodes.dedup();
    for ino in inodes {
        mutant!(AttributesNotInvalidated => continue);
        result = result.and(kernel.invalidate_attributes(ino).map(drop));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::{Ino, Invalidation, LockName, Metadata};
    use outrider_core::format::wire::message::Exclusions;

    /// One of attributes must not wait for one of entries, which can block.
    fn each_kind_runs_in_turn() -> bool {
        let (metadata, name, excluded) =
            (Metadata::default(), LockName::inode(Ino(1)), Exclusions::NONE);
        let all =
            [(1, true), (2, false), (3, true), (4, false)].map(|(number, includes_entries)| {
                Invalidation { name, number, includes_entries, pages: None, excluded }
            });
        let admitted = all.map(|it| metadata.admit(it));
        let next = all.map(|it| metadata.finish(&it).map(|it| it.number));
        admitted == [true, true, false, false] && next == [Some(3), Some(4), None, None]
    }

    #[test]
    fn invalidation_waits_for_the_earlier_one_of_its_kind() {
        assert!(each_kind_runs_in_turn());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn overtaking_invalidation_is_caught() {
        outrider_core::mutant::activate(Some(outrider_core::mutant::Mutant::InvalidationOvertakes));
        assert!(!each_kind_runs_in_turn());
    }
}
