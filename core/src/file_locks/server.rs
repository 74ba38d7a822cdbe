//! The leader side of file locks: delegations, the locks of shared files, and their waiters.
//!
//! # Invariants
//!
//! * For a delegated file, the leader knows only the requests that wait for the delegation's
//!   return.
//! * A file is delegated only if no other client holds or waits for a lock on it. After a recall it
//!   is not delegated for a while (`backoff`), so that alternating hosts do not cause a recall each
//!   time.
//! * A request that conflicts with no held lock is granted, whichever requests wait. The leader
//!   cannot know that a waiter does not depend on it, as through a parent that waits for its child.
//! * Bytes that become free are offered to their waiters in order of arrival.
//! * Each request gets one answer, unless its client has left.
//! * The cost of a message is logarithmic in the size of the tables. Bulk work (recovery, a
//!   client's departure, a lock that replaces many) is spread over [steps](FileLockServer::step).
//!   Only the search for a conflict passes over all of the requester's own locks in the range.
//! * While the locks that a grant replaces are being removed, no other request is evaluated, and
//!   that grant cannot be cancelled.

use super::message::{ClientOp, LeaderOp, Message};
use super::table::{Full, LeaderTable};
use super::waiters::{Rank, Verdict, Waiter, Waiters};
use super::{File, FileLock, Kind, Owner, Span, client};
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::message::FILE_LOCKS_MAX;
use crate::format::{ClientId, Ino};
use crate::indexed::{Indexed, Record};
use crate::mutant;
use crate::node::More;
use heapless::{Deque, Vec};

/// The sizes of a leader's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Locks of files that are not delegated.
    pub locks: u32,
    /// Waiting requests.
    pub waits: u32,
    /// Delegations.
    pub files: u32,
}

impl Limits {
    /// The minimum of every leader.
    pub const SMALL: Limits = Limits { locks: 4096, waits: 1024, files: 4096 };

    /// For a leader with enough memory: room for 16 clients at their limits. `files` must not
    /// grow, because clients of any version report their delegations to whichever leader comes
    /// next.
    pub const LARGE: Limits = Limits {
        locks: 16 * client::Limits::LARGE.large.locks.total,
        waits: 16 * client::Limits::LARGE.large.waiters.total,
        files: Limits::SMALL.files,
    };

    /// Whether the tables of a volume for this many clients hold all that [`LARGE`](Self::LARGE)
    /// would. Only then may mounts use their large limits: one whose locks do not fit is evicted.
    #[must_use]
    pub fn is_large(&self, clients: u16) -> bool {
        let (mount, mounts) = (client::Limits::LARGE.large, u32::from(clients.min(16)));
        self.locks >= mounts * mount.locks.total && self.waits >= mounts * mount.waiters.total
    }
}

/// A protocol violation, or a report that does not fit. The client cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    /// The message contradicts the leader's state.
    Protocol,
    /// The client holds locks from an earlier leader that do not fit into this one's table.
    NoRoom,
}

/// The progress of a delegation's recall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recall {
    None,
    Due,
    Sent,
}

/// A file delegated to a client.
#[derive(Debug, Clone, Copy)]
struct Delegation {
    file: File,
    client: ClientId,
    recall: Recall,
    /// The locks that the client reports with its return do not fit.
    has_overflowed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DelegationKey {
    File(File),
    /// Whether a recall is due, and the client.
    Client(bool, ClientId),
}

impl Record for Delegation {
    type Key = DelegationKey;

    fn index_of(key: &DelegationKey) -> usize {
        usize::from(matches!(key, DelegationKey::Client(..)))
    }

    fn key(&self, index: usize) -> Option<DelegationKey> {
        Some(match index {
            0 => DelegationKey::File(self.file),
            _ => DelegationKey::Client(self.recall == Recall::Due, self.client),
        })
    }
}

/// Backoff counters, by a hash of the inode: the number of grants before a recalled file may be
/// delegated again.
const BACKOFF_SLOTS: usize = 256;
const BACKOFF_GRANTS: u8 = 16;

/// A file with more locks is not delegated: returning it would take several messages.
const DELEGATION_LOCKS_MAX: u32 = FILE_LOCKS_MAX as u32;

/// Entries evaluated or removed after a message, and in a step.
const WORK_PER_MESSAGE: u32 = 16;
const WORK_PER_STEP: u32 = 256;

/// The most locks that a grant replaces at once.
const REPLACED_MAX: usize = 16;

/// The file locks of one term.
pub struct FileLockServer<'m> {
    /// Some clients have yet to report their locks.
    is_recovering: bool,
    held: LeaderTable<'m>,
    delegations: Indexed<'m, Delegation, 2>,
    waiters: Waiters<'m>,
    /// Clients that have left, whose entries are being removed.
    departed: Deque<ClientId, 16>,
    /// Clients that are about to leave, so that their locks are no reason to refuse a request.
    departing: Vec<ClientId, 16>,
    /// The waiter that will be granted once the locks that it replaces are removed.
    replacing: Option<u32>,
    backoff: [u8; BACKOFF_SLOTS],
    evaluations: u64,
}

impl<'m> FileLockServer<'m> {
    /// Reserves the tables.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<FileLockServer<'m>, ArenaFull> {
        Ok(FileLockServer {
            is_recovering: true,
            held: LeaderTable::carve(arena, limits.locks)?,
            delegations: Indexed::carve(arena, limits.files)?,
            waiters: Waiters::carve(arena, limits.waits)?,
            departed: Deque::new(),
            departing: Vec::new(),
            replacing: None,
            backoff: [0; BACKOFF_SLOTS],
            evaluations: 0,
        })
    }

    /// Starts a term with empty tables.
    pub fn reset(&mut self) {
        self.is_recovering = true;
        self.held.clear();
        self.delegations.clear();
        self.waiters.clear();
        self.departed.clear();
        self.departing.clear();
        self.replacing = None;
        self.backoff = [0; BACKOFF_SLOTS];
    }

    /// Whether some clients have yet to report their locks.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Ends recovery: all clients have reported.
    pub fn recovered(&mut self) {
        self.is_recovering = false;
        self.advance(WORK_PER_MESSAGE);
    }

    /// Frees the locks of a client that has left, over the following steps if there are many.
    pub fn remove_client(&mut self, client: ClientId) {
        while self.departed.push_back(client).is_err() {
            self.advance(WORK_PER_STEP);
        }
        self.advance(WORK_PER_STEP);
    }

    /// Announces that a client will be [removed](Self::remove_client). A request that would be
    /// refused only for the locks of such clients waits for that instead.
    pub fn expect_departure(&mut self, client: ClientId) {
        // If too many leave at once, such a request is refused.
        let _ = self.departing.push(client);
    }

    /// The clients whose known locks conflict with a request of `client` for this lock.
    pub fn conflicting_clients(
        &self,
        client: ClientId,
        lock: &FileLock,
    ) -> impl Iterator<Item = ClientId> {
        let wanted = FileLock { owner: Owner { client, id: lock.owner.id }, ..*lock };
        self.held.conflicts(wanted).map(|held| held.owner.client)
    }

    /// Whether a client for which `counts` holds has a request without an answer.
    pub fn has_waiter(&self, counts: impl Fn(ClientId) -> bool) -> bool {
        self.waiters.unanswered().any(|waiter| counts(waiter.lock.owner.client))
    }

    /// Whether a client for which `counts` holds waits for a lock or a delegation of `client`.
    pub fn is_blocking(&self, client: ClientId, counts: impl Fn(ClientId) -> bool) -> bool {
        self.waiters.unanswered().any(|Waiter { lock, .. }| {
            let delegate = self.delegation_of(lock.file).map(|slot| self.delegations[slot].client);
            let mut holders = self.held.conflicts(*lock).map(|held| held.owner.client);
            (delegate == Some(client) || holders.any(|holder| holder == client))
                && counts(lock.owner.client)
        })
    }

    /// Does a bounded part of the work that is left over from messages.
    pub fn step(&mut self) -> More {
        self.advance(WORK_PER_STEP);
        let has_work = !self.departed.is_empty()
            || self.replacing.is_some()
            || !self.is_recovering && self.waiters.has_due();
        if has_work { More::Yes } else { More::No }
    }

    /// Handles a client's message and returns the immediate answer.
    pub fn handle(
        &mut self,
        client: ClientId,
        message: &Message<ClientOp>,
    ) -> Result<Message<LeaderOp>, Violation> {
        let lock = FileLock { owner: Owner { client, id: message.lock.owner.id }, ..message.lock };
        let (what, lock) = match message.what {
            ClientOp::Try | ClientOp::Wait | ClientOp::Test => {
                self.on_request(message.what, message.request, lock)
            }
            ClientOp::Unlock => (self.on_unlock(&lock), lock),
            ClientOp::Cancel => self.on_cancel(message.request, lock),
            ClientOp::Held => (self.on_held(&lock)?, lock),
            ClientOp::Delegated => (self.on_delegated(lock.file, client)?, lock),
            ClientOp::Return => (self.on_return(lock.file, client)?, lock),
            ClientOp::Reported => (LeaderOp::Done, lock),
        };
        self.advance(WORK_PER_MESSAGE);
        Ok(Message { what, request: message.request, lock })
    }

    /// The next message for a client: a deferred answer or a recall.
    pub fn poll_message(&mut self, client: ClientId) -> Option<Message<LeaderOp>> {
        if let Some(slot) = self.waiters.answered(client..=client) {
            let Waiter { request, verdict, .. } = self.waiters.remove(slot);
            return verdict.map(|(what, lock)| Message { what, request, lock });
        }
        let slot = self.delegations.find(DelegationKey::Client(true, client))?;
        self.delegations.update(slot, |it| it.recall = Recall::Sent);
        let lock = FileLock { file: self.delegations[slot].file, ..FileLock::NONE };
        Some(Message { what: LeaderOp::Recall, request: 0, lock })
    }

    /// Whether [`poll_message`](Self::poll_message) has a message for any client.
    #[must_use]
    pub fn has_messages(&self) -> bool {
        let (first, last) = (ClientId(0), ClientId(u64::MAX));
        let recalls = DelegationKey::Client(true, first)..=DelegationKey::Client(true, last);
        self.waiters.answered(first..=last).is_some() || self.delegations.first(recalls).is_some()
    }

    /// Whether any request is waiting or has an undelivered answer.
    #[must_use]
    pub fn has_waits(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Number of request evaluations, as a measure of work.
    #[must_use]
    pub fn evaluations(&self) -> u64 {
        self.evaluations
    }

    /// The held locks that the leader knows.
    pub fn held(&self) -> impl Iterator<Item = &FileLock> {
        self.held.all()
    }

    /// Recalls an inode's delegations, so that its [`holders`](Self::holders) become known.
    pub fn recall_inode(&mut self, ino: Ino) {
        mutant!(HoldersNotRecalled => return);
        for file in File::both(ino) {
            if self.delegation_of(file).is_some() {
                // However busy the client is, it must not get the delegation back before the next
                // query.
                self.backoff[backoff_index(file)] = u8::MAX;
                self.recall(file);
            }
        }
    }

    /// The known state of an inode's locks, after the first `skip` entries: `Delegated` files,
    /// `Held` locks, and requests that `Wait`. `Reported` marks the end.
    pub fn holders(&self, ino: Ino, skip: usize) -> impl Iterator<Item = Message<ClientOp>> {
        let skip = u32::try_from(skip).unwrap_or(u32::MAX);
        (skip..u32::MAX)
            .map_while(move |at| self.holder(ino, at))
            .chain([(ClientOp::Reported, FileLock::NONE)])
            .map(|(what, lock)| Message { what, request: 0, lock })
    }

    fn holder(&self, ino: Ino, mut at: u32) -> Option<(ClientOp, FileLock)> {
        let files = File::both(ino);
        for slot in files.into_iter().filter_map(|file| self.delegation_of(file)) {
            if at == 0 {
                let Delegation { file, client, .. } = self.delegations[slot];
                let owner = Owner { client, id: 0 };
                return Some((ClientOp::Delegated, FileLock { file, owner, ..FileLock::NONE }));
            }
            at -= 1;
        }
        for file in files {
            match self.held.nth(file, at) {
                Some(lock) => return Some((ClientOp::Held, *lock)),
                None => at -= self.held.count(file),
            }
        }
        for file in files {
            match self.waiters.nth_blocked(file, at) {
                Some(lock) => return Some((ClientOp::Wait, *lock)),
                None => at -= self.waiters.count_blocked(file),
            }
        }
        None
    }

    fn delegation_of(&self, file: File) -> Option<u32> {
        self.delegations.find(DelegationKey::File(file))
    }

    fn add_delegation(&mut self, file: File, client: ClientId) -> bool {
        self.delegations
            .insert(Delegation { file, client, recall: Recall::None, has_overflowed: false })
            .is_some()
    }

    /// Recalls a file's delegation, if there is one.
    fn recall(&mut self, file: File) {
        if let Some(slot) = self.delegation_of(file)
            && self.delegations[slot].recall == Recall::None
        {
            self.delegations.update(slot, |it| it.recall = Recall::Due);
        }
    }

    /// Ends a delegation: the leader manages the file from now on.
    fn end_delegation(&mut self, slot: u32) {
        let file = self.delegations.remove(slot).file;
        self.waiters.wake_file(file);
    }

    fn on_request(&mut self, what: ClientOp, request: u64, lock: FileLock) -> Verdict {
        if let Some(slot) = self.delegation_of(lock.file) {
            if self.delegations[slot].client == lock.owner.client {
                return (LeaderOp::Delegate, lock);
            }
            self.backoff[backoff_index(lock.file)] = BACKOFF_GRANTS;
        }
        let waiter = self.waiters.arrive(what, request, lock, Rank::of(&lock, &self.held));
        let is_postponed = self.replacing.is_some() || self.replaces_many(&waiter);
        match if is_postponed { None } else { self.evaluate(&waiter) } {
            Some((LeaderOp::Granted, _)) if self.try_delegate(&lock) => (LeaderOp::Delegate, lock),
            Some(verdict) => verdict,
            None if self.waiters.push(waiter, self.is_recovering || is_postponed) => {
                self.recall(lock.file);
                (LeaderOp::Queued, lock)
            }
            None => (LeaderOp::Full, lock),
        }
    }

    /// Delegates a file to the client that has just got this lock, if no other client uses it.
    fn try_delegate(&mut self, lock: &FileLock) -> bool {
        let (file, client) = (lock.file, lock.owner.client);
        if self.held.count(file) > DELEGATION_LOCKS_MAX
            || self.waiters.has_file(file)
            || self.held.of(file).any(|held| held.owner.client != client)
        {
            return false;
        }
        let times = &mut self.backoff[backoff_index(file)];
        if *times > 0 {
            *times -= 1;
            return false;
        }
        let is_delegated = self.add_delegation(file, client);
        if is_delegated {
            self.held.drop_file(file);
        }
        is_delegated
    }

    /// The answer to a request, unless it has to wait. A granted lock is entered into the table.
    fn evaluate(&mut self, waiter: &Waiter) -> Option<Verdict> {
        self.decide(waiter).map(|verdict| self.enter(verdict))
    }

    /// Enters the lock of a grant into the table, if there is room.
    fn enter(&mut self, (what, lock): Verdict) -> Verdict {
        match what == LeaderOp::Granted && self.acquire(&lock).is_err() {
            true => (LeaderOp::Full, lock),
            false => (what, lock),
        }
    }

    /// As [`evaluate`](Self::evaluate), without a change of the table.
    fn decide(&mut self, waiter: &Waiter) -> Option<Verdict> {
        let (what, lock) = (waiter.what, waiter.lock);
        self.evaluations += 1;
        let is_recovering = self.is_recovering;
        mutant!(FileLockInRecovery => let is_recovering = false);
        if is_recovering {
            return None;
        }
        if self.delegation_of(lock.file).is_some() {
            return None;
        }
        mutant!(WaiterHoldsReadersBack if what == ClientOp::Wait && lock.kind == Kind::Shared => {
            let first = self.waiters.nth_blocked(lock.file, 0);
            if first.is_some_and(|waiter| waiter.conflicts_with(&lock)) {
                return None;
            }
        });
        match (what, self.held.first_conflict(&lock).copied()) {
            (ClientOp::Test, None) => Some((LeaderOp::Free, lock)),
            (ClientOp::Wait, Some(_)) => {
                self.waiters.is_deadlock(&lock, &self.held).then_some((LeaderOp::Deadlock, lock))
            }
            (_, Some(_)) if self.conflicts_only_with_departing(lock) => None,
            (_, Some(held)) => Some((LeaderOp::Refused, held)),
            (_, None) => Some((LeaderOp::Granted, lock)),
        }
    }

    fn replaces_many(&self, Waiter { what, lock, .. }: &Waiter) -> bool {
        *what != ClientOp::Test
            && self.held.owned(lock.file, lock.owner, lock.span).nth(REPLACED_MAX).is_some()
    }

    /// Removes one of the locks that a waiter replaces, or grants it if few are left.
    fn continue_replacing(&mut self, slot: u32) {
        let waiter @ Waiter { lock, .. } = self.waiters[slot];
        if self.replaces_many(&waiter) {
            // Only the first and the last can extend past the new lock.
            let inner = self.held.owned(lock.file, lock.owner, lock.span).nth(1).copied();
            self.held.unlock(&inner.expect("it has many")).expect("a whole lock needs no room");
        } else {
            // There is room: the lock replaces several, or its owner has just released them.
            let verdict = self.enter((LeaderOp::Granted, lock));
            self.waiters.answer(slot, verdict);
            self.waiters.wake(lock.file, lock.span);
            self.replacing = None;
        }
    }

    fn conflicts_only_with_departing(&self, lock: FileLock) -> bool {
        self.held.conflicts(lock).all(|held| self.departing.contains(&held.owner.client))
    }

    fn acquire(&mut self, lock: &FileLock) -> Result<(), Full> {
        let downgrades =
            lock.kind == Kind::Shared && self.held.has(lock.file, lock.owner, lock.span);
        self.held.lock(lock, 0)?;
        self.waiters.note_acquired(lock);
        if downgrades {
            self.waiters.wake(lock.file, lock.span);
        }
        Ok(())
    }

    /// Removes replaced locks and entries of departed clients, then evaluates the due waiters.
    fn advance(&mut self, work: u32) {
        for _ in 0..work {
            if let Some(slot) = self.replacing {
                self.continue_replacing(slot);
                continue;
            }
            if let Some(&client) = self.departed.front() {
                if !self.remove_one_of(client) {
                    self.departed.pop_front();
                    self.departing.retain(|other| *other != client);
                }
                continue;
            }
            let due = if self.is_recovering { None } else { self.waiters.pop_due() };
            let Some(slot) = due else { return };
            let waiter = self.waiters[slot];
            match self.decide(&waiter) {
                Some((LeaderOp::Granted, _)) if self.replaces_many(&waiter) => {
                    self.replacing = Some(slot);
                }
                Some(verdict) => {
                    let verdict = self.enter(verdict);
                    self.waiters.answer(slot, verdict);
                }
                None => {}
            }
        }
    }

    /// Removes one entry of a client; returns whether it had any.
    fn remove_one_of(&mut self, client: ClientId) -> bool {
        let delegation = |is_due| self.delegations.find(DelegationKey::Client(is_due, client));
        if let Some(slot) = self.waiters.of_client(client, 0..=u64::MAX) {
            self.waiters.remove(slot);
        } else if let Some(slot) = delegation(true).or_else(|| delegation(false)) {
            self.end_delegation(slot);
        } else if let Some(lock) = self.held.pop_of_client(client) {
            match self.departing.contains(&client) {
                true => self.waiters.wake_file(lock.file),
                false => self.waiters.wake(lock.file, lock.span),
            }
        } else {
            return false;
        }
        true
    }

    fn on_unlock(&mut self, lock: &FileLock) -> LeaderOp {
        // The holder of the delegation has already applied the unlock.
        if self.delegation_of(lock.file).is_some() {
            return LeaderOp::Done;
        }
        // A close unlocks the whole file, but only waiters for the owner's bytes need waking.
        let owned = self.held.owned(lock.file, lock.owner, lock.span).map(|held| held.span);
        let freed = owned.reduce(|all, next| Span { last: next.last, ..all });
        if self.held.unlock(lock).is_err() {
            return LeaderOp::Full;
        }
        freed.into_iter().for_each(|span| self.waiters.wake(lock.file, span));
        LeaderOp::Done
    }

    fn on_cancel(&mut self, request: u64, lock: FileLock) -> Verdict {
        let Some(slot) = self.waiters.of_client(lock.owner.client, request..=request) else {
            return (LeaderOp::Done, lock);
        };
        if self.replacing == Some(slot) {
            // The client cancels again, until it is granted.
            return (LeaderOp::Queued, lock);
        }
        let waiter = self.waiters.remove(slot);
        waiter.verdict.unwrap_or((LeaderOp::Refused, waiter.lock))
    }

    /// Handles the report of a delegation from an earlier leader.
    fn on_delegated(&mut self, file: File, client: ClientId) -> Result<LeaderOp, Violation> {
        if !self.is_recovering || self.delegation_of(file).is_some() {
            return Err(Violation::Protocol);
        }
        if !self.add_delegation(file, client) {
            return Err(Violation::NoRoom);
        }
        // Other clients' locks on it were taken under a leader without file locks.
        self.held.drop_file(file);
        if self.waiters.has_file(file) {
            self.recall(file);
        }
        Ok(LeaderOp::Done)
    }

    /// Handles the report of a lock. Conflicting locks were taken under a leader without file
    /// locks; the one reported first wins.
    fn on_held(&mut self, lock: &FileLock) -> Result<LeaderOp, Violation> {
        let delegation = self.delegation_of(lock.file);
        let is_own =
            delegation.is_some_and(|slot| self.delegations[slot].client == lock.owner.client);
        if !is_own && !self.is_recovering {
            return Err(Violation::Protocol);
        }
        if !is_own && delegation.is_some() || self.held.first_conflict(lock).is_some() {
            return Ok(LeaderOp::Refused);
        }
        match (self.acquire(lock), delegation) {
            (Ok(()), _) => {}
            (Err(Full), Some(slot)) => self.delegations.update(slot, |it| it.has_overflowed = true),
            (Err(Full), None) => return Err(Violation::NoRoom),
        }
        Ok(LeaderOp::Done)
    }

    fn on_return(&mut self, file: File, client: ClientId) -> Result<LeaderOp, Violation> {
        let slot = self.delegation_of(file).filter(|slot| self.delegations[*slot].client == client);
        let slot = slot.ok_or(Violation::Protocol)?;
        if self.delegations[slot].has_overflowed {
            self.delegations
                .update(slot, |it| (it.has_overflowed, it.recall) = (false, Recall::None));
            self.held.drop_file(file);
            self.waiters.answer_file(file, LeaderOp::Full);
            return Ok(LeaderOp::Delegate);
        }
        self.end_delegation(slot);
        Ok(LeaderOp::Done)
    }
}

fn backoff_index(file: File) -> usize {
    (file.ino.0 % BACKOFF_SLOTS as u64) as usize
}
