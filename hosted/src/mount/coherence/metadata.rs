//! Invalidation of cached directory entries, attributes and ACLs.
//!
//! The kernel uses an entry or attributes without a request until their TTL ends, and an ACL
//! forever. Another host may change them only after this one has released their lock. So each
//! reply is [recorded](super::records), and an invalidation *takes* the records of a lock and
//! notifies the kernel of each. See `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A reply with a TTL is recorded before an invalidation takes the records of its lock. A reply
//!   that the client made before an invalidation, and that is written after it, gets no TTL.
//! * A thread that the mount cannot identify gets no TTL.
//! * Invalidation follows the [reply barrier](super::barrier).
//! * Attributes that the kernel needs wait for the [resizes](super::resizes) that would make it
//!   discard them.
//! * An ACL is recorded when it is requested. It needs no barrier: the kernel does not cache an ACL
//!   if the inode was invalidated after the request was sent.
//! * Entries are expired, not dropped, so that mounts on or below them stay.
//! * A renamed entry keeps its TTL. So its target is recorded, and no reply about either name gets
//!   a TTL while the rename is in flight.
//! * Entry invalidations of one lock run one after the other, and so do those of attributes. A
//!   second one would find no records, and finish while the first still has some to invalidate.
//! * If a notification fails, the invalidation is complete only when every TTL has expired.

use super::barrier::{Awaited, Barrier, Sent, SentInode};
use super::records::{EntryKey, Records, Taken};
use super::resizes::{Call, Resizes, Step};
use super::turns::Turns;
use super::{Action, Kernel, Observed, Outcome, Work};
use crate::mount::continuity::Record;
use crate::sync::locked;
use outrider_core::client::acl::AclKind;
use outrider_core::client::op::{Attr, EntryReader, Op, OpError, Reply, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

/// How often expired records are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The first and the longest pause between two polls of the barrier.
pub(super) const POLL_MIN: Duration = Duration::from_micros(50);
pub(super) const POLL_MAX: Duration = Duration::from_millis(4);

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
    records: Records,
    barrier: Barrier,
    resizes: Resizes,
    /// The number of the newest invalidation that has taken its records.
    last_invalidation: u64,
    /// The invalidations in progress, by lock and by whether they include entries, and the
    /// invalidation that waits for each.
    expiring: BTreeMap<(LockName, bool), Option<Invalidation>>,
    next_sweep: Instant,
}

impl Metadata {
    /// Records a request. Returns it as a step, if its call may resize a file.
    pub(super) fn begin(&self, thread: u32, op: &Op, subject: &mut Subject) -> Option<Step> {
        let state = &mut *locked(&self.0);
        state.barrier.on_request(thread, op);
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
                    state.records.has_entry(place)
                        || state.expiring.contains_key(&(LockName::inode(place.0), true))
                });
                state.records.begin_rename(other, one_is_cached);
                state.records.begin_rename(one, other_is_cached);
                state.barrier.on_rename(one, other);
                state.barrier.on_rename(other, one);
            }
            (_, Op::Getxattr { ino, name }) if AclKind::of(name.name()).is_some() => {
                state.records.add_acl(*ino, thread);
            }
            (_, _) => {}
        }

        state.resizes.on_request(thread, op)
    }

    /// The reply to a step of a resize has been written.
    pub(super) fn end_step(&self, now: Instant, step: Step) {
        locked(&self.0).resizes.on_written(now, step);
    }

    /// The resizes that this reply must wait for.
    pub(super) fn resizes_before(
        &self,
        now: Instant,
        (thread, subject): (u32, &Subject),
        ttl: &ReplyTtl,
    ) -> Vec<Call> {
        mutant!(ReplyOvertakesResize => return Vec::new());
        let Subject::Getattr(ino) = *subject else { return Vec::new() };
        let state = locked(&self.0);
        if state.barrier.is_current(ino, ttl.grant) {
            return Vec::new();
        }
        state.resizes.of(now, ino, thread).collect()
    }

    /// Waits until these resizes have ended, or have been waited for long enough.
    pub(super) async fn await_resizes(&self, kernel: &impl Kernel, mut calls: Vec<Call>) {
        let mut pause = POLL_MIN;
        loop {
            let awaited = |call: &Call| locked(&self.0).resizes.awaited(kernel.now(), *call);
            for call in &calls {
                let Some(seen) = awaited(call) else { continue };
                if !seen.is_answered() {
                    continue;
                }

                if let Observed::LeftCall | Observed::Asleep = kernel.observe(call.thread).await {
                    // It may sleep for a request that the mount has not read yet.
                    kernel.drain_requests().await;
                    locked(&self.0).resizes.on_left(*call, seen);
                }
            }

            calls.retain(|call| awaited(call).is_some());
            if calls.is_empty() {
                return;
            }
            kernel.sleep(pause).await;
            pause = POLL_MAX.min(2 * pause);
        }
    }

    /// Records a reply, and has `write` send it with the TTLs that were recorded.
    pub(super) fn reply(
        &self,
        kernel: &impl Kernel,
        turns: &Turns,
        (thread, subject): (u32, &Subject),
        mut outcome: Outcome<'_>,
        write: impl FnOnce(&ReplyTtl),
    ) {
        let no_ttl = ReplyTtl::default();
        match subject {
            Subject::Rename(places) => {
                write(&no_ttl);
                let now = kernel.now();
                let mut state = locked(&self.0);
                for place in places {
                    state.records.end_rename(now, place);
                }
            }
            Subject::WriterClosed { ino, is_written } => {
                write(&no_ttl);
                if *is_written && locked(&self.0).records.has_attributes(*ino) {
                    turns.invalidate_attributes(kernel, *ino);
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
                let ttl = state.record(kernel.now(), thread, subject, outcome);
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
        turns: &Turns,
        perform: &impl Fn(Action),
    ) {
        let (mut taken, awaited) = {
            let mut state = locked(&self.0);
            state.last_invalidation = invalidation.number.max(state.last_invalidation);
            let taken = state.records.take(kernel.now(), &invalidation);
            (taken, state.barrier.under(&invalidation))
        };
        mutant!(BarrierSkipped => let awaited = Vec::new());

        self.await_replies(kernel, &invalidation.name, awaited, &mut taken.inodes, perform).await;
        if !taken.entries.is_empty() {
            perform(Action::RepliesApplied(invalidation));
        }

        // What a failed notification has left in the kernel ends only with its TTL.
        if notify(kernel, turns, taken).await.is_err() {
            let now = kernel.now();
            let expiry = locked(&self.0).records.last_expiry(now);
            kernel.sleep(expiry.since(now)).await;
        }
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
    pub(super) fn invalidate_all(&self, kernel: &impl Kernel, turns: &Turns) {
        let inodes = locked(&self.0).records.inodes();
        for ino in inodes {
            turns.invalidate_attributes(kernel, ino);
        }
    }

    /// Denies a TTL to replies that were made at an invalidation count below `number`.
    pub(super) fn outdate_replies(&self, number: u64) {
        let mut state = locked(&self.0);
        state.last_invalidation = number.max(state.last_invalidation);
    }

    /// Waits until every TTL has expired by the kernel's clock.
    pub(super) async fn await_expiry(&self, kernel: &impl Kernel) {
        let expiry = locked(&self.0).records.expires_by();
        kernel.sleep(expiry.since(kernel.now())).await;
    }

    pub(super) fn save(&self, now: Instant, records: &mut Vec<Record>) {
        let State {
            records: cached,
            barrier,
            // These concern calls and invalidations in progress, or start again.
            resizes: _,
            last_invalidation: _,
            expiring: _,
            next_sweep: _,
        } = &*locked(&self.0);
        cached.save(now, records);
        barrier.save(now, records);
    }

    pub(super) fn restore(&self, record: &Record) {
        let mut state = locked(&self.0);
        state.records.restore(record);
        state.barrier.restore(record);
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

        let mut pause = POLL_MIN;
        loop {
            retain(&mut awaited);
            for reply in &awaited {
                if self.has_applied(kernel, *reply).await {
                    locked(&self.0).barrier.on_call_left(*reply);
                }
            }
            retain(&mut awaited);
            if awaited.is_empty() {
                return;
            }

            let reaches_longest_pause = pause < POLL_MAX && 2 * pause >= POLL_MAX;
            if reaches_longest_pause {
                // A thread that spins on a cached path never blocks and sends no request. Expiring
                // its entry early is harmless, and makes it send one.
                for reply in &awaited {
                    let entry = locked(&self.0).barrier.entry(*reply);
                    if let Some(entry) = entry {
                        perform(Work::ExpireEntry(entry).into());
                    }
                }
            }
            kernel.sleep(pause).await;
            pause = POLL_MAX.min(2 * pause);
        }
    }
}

impl State {
    /// Records what a reply lets the kernel cache, and returns the TTLs that it may carry.
    fn record(
        &mut self,
        now: Instant,
        thread: u32,
        subject: &Subject,
        outcome: Outcome<'_>,
    ) -> ReplyTtl {
        // The barrier has one record for each thread, and all unidentified ones would share it.
        assert_ne!(thread, 0, "an unidentified thread gets no TTL");

        if self.next_sweep <= now {
            self.next_sweep = now.plus(SWEEP_INTERVAL);
            self.records.sweep(now);
            self.barrier.sweep(now);
        }

        let mut ttl = outcome.ttl.delivered_at(self.last_invalidation);
        mutant!(LateReplyKeepsTtl => ttl = outcome.ttl);

        let mut sent = Sent::default();
        let attr = match (subject, outcome.result) {
            (Subject::Listing(dir), Ok(Reply::Bytes)) => {
                let entries = || EntryReader::new(outcome.listing).with_attrs();
                self.limit_ttls(&mut ttl, *dir, None, entries().count());
                for entry in entries() {
                    self.records.add_entry(now, *dir, entry.name, ttl.names);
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
            self.records.add_entry(now, *dir, name, ttl.names);

            let may_revalidate = is_lookup && attr.is_some();
            if may_revalidate && !ttl.names.is_zero() {
                sent.entry = Some(place.clone());
            }
        }

        if let Some(attr) = attr {
            self.add_attr(now, attr, &ttl, &mut sent);

            // After an invalidation, a LOOKUP reply can still create the inode again.
            let is_getattr = matches!(subject, Subject::Getattr(_));
            let is_discardable = is_getattr || (is_lookup && ttl.for_attr(attr).is_zero());
            let ino = attr.ino;
            let grant = ttl.grant;
            let is_prompt = ttl.is_prompt && self.resizes.of(now, ino, thread).next().is_none();
            sent.inode = Some(SentInode { ino, grant, is_prompt, is_discardable, is_getattr });
        }

        if !sent.locks.is_empty() {
            self.barrier.add(now, thread, sent, ttl.names.max(ttl.attributes));
        }
        ttl
    }

    /// Shortens the TTLs of a reply with `count` entries, if the records are full or a rename is in
    /// flight. A listing has no `name`.
    fn limit_ttls(&self, ttl: &mut ReplyTtl, dir: Ino, name: Option<&[u8]>, count: usize) {
        ttl.names = self.records.limit_entry_ttl(count, ttl.names);
        if self.records.is_renaming(dir, name) {
            ttl.names = Duration::ZERO;
            ttl.attributes = Duration::ZERO;
        }
    }

    fn add_attr(&mut self, now: Instant, attr: &Attr, ttl: &ReplyTtl, sent: &mut Sent) {
        self.records.add_attributes(now, attr.ino, ttl.for_attr(attr));
        let lock = LockName::inode(attr.ino);
        if !sent.locks.contains(&lock) {
            sent.locks.push(lock);
        }
    }
}

/// Expires the entries, and then invalidates the inodes. Goes on after an error, and returns the
/// first.
async fn notify(
    kernel: &impl Kernel,
    turns: &Turns,
    Taken { entries, mut inodes }: Taken,
) -> io::Result<()> {
    let mut result = Ok(());
    for (dir, name) in &entries {
        mutant!(EntriesNotExpired => continue);
        result = result.and(kernel.expire_entry(*dir, name).await.map(drop));
    }

    inodes.sort_unstable();
    inodes.dedup();
    for ino in inodes {
        mutant!(AttributesNotInvalidated => continue);
        let notification = async { kernel.invalidate_attributes(ino).map(drop) };
        result = result.and(turns.notify(kernel, ino, true, notification).await);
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
