//! The leader's part of file locks: the locks that several mounts share, and their waiters.
//!
//! # Invariants
//!
//! * Of a file that a mount decides about alone, the leader knows only the requests that wait for
//!   the mount to yield it.
//! * A mount decides alone only where no other mount holds a lock or waits; and for a while not
//!   where it was recalled, so that hosts that take turns do not recall each other each time.
//! * Waiters whose owners hold nothing are served in order of arrival. An owner that holds a lock
//!   passes them, because they may be waiting for it.
//! * Each request gets one answer, unless its mount has gone.
//! * The cost of a message does not grow with the size of the tables, apart from a logarithm. Work
//!   on many entries (recovery, a mount's departure) is spread over [steps](FileLockServer::step).

use super::message::{Ask, Message, Tell};
use super::table::{Full, LeaderTable};
use super::waiters::{Rank, Verdict, Waiter, Waiters};
use super::{File, FileLock, Kind, Owner, Span, client};
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::message::FILE_LOCKS_MAX;
use crate::format::{ClientId, Ino};
use crate::indexed::{Indexed, Record};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use heapless::Deque;

/// The sizes of a leader's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Locks of files about which it decides.
    pub locks: u32,
    /// Requests that wait.
    pub waits: u32,
    /// Files about which mounts decide alone.
    pub files: u32,
}

impl Limits {
    /// What every leader has room for, including the server image and older programs.
    pub const SMALL: Limits = Limits { locks: 4096, waits: 1024, files: 4096 };

    /// For a leader with virtual memory: room for 16 mounts at their limits. `files` must not grow,
    /// because mounts of any age report those files to whichever leader comes next.
    pub const LARGE: Limits = Limits {
        locks: 16 * client::Limits::LARGE.large.locks.total,
        waits: 16 * client::Limits::LARGE.large.waiters.total,
        files: Limits::SMALL.files,
    };
}

/// A message that breaks the protocol, or a report for which there is no room. The mount cannot
/// continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    /// The message contradicts what the leader knows.
    Protocol,
    /// The mount holds locks from an earlier leader that do not fit into this one's table.
    NoRoom,
}

/// How far the recall of a file has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recall {
    None,
    Due,
    Sent,
}

/// A file about which a mount decides alone.
#[derive(Debug, Clone, Copy)]
struct Alone {
    file: File,
    client: ClientId,
    recall: Recall,
    /// The locks that the mount is yielding do not fit.
    is_crowded: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AloneKey {
    File(File),
    /// Whether a recall is due, and the mount.
    Client(bool, ClientId),
}

impl Record for Alone {
    type Key = AloneKey;

    fn index_of(key: &AloneKey) -> usize {
        usize::from(matches!(key, AloneKey::Client(..)))
    }

    fn key(&self, index: usize) -> Option<AloneKey> {
        Some(match index {
            0 => AloneKey::File(self.file),
            _ => AloneKey::Client(self.recall == Recall::Due, self.client),
        })
    }
}

/// Counters, by a hash of the inode, of how many more grants pass before a recalled file may be
/// left to one mount again.
const SHARED_FILES: usize = 256;
const SHARED_TIMES: u8 = 16;

/// A file with more locks stays with the leader: yielding it again would take several messages.
const ALONE_LOCKS_MAX: u32 = FILE_LOCKS_MAX as u32;

/// Entries that are judged or removed after a message, and in a step.
const WORK_PER_MESSAGE: u32 = 16;
const WORK_PER_STEP: u32 = 256;

/// The file locks of one term.
pub struct FileLockServer<'m> {
    /// Some mounts have yet to report their locks.
    is_recovering: bool,
    held: LeaderTable<'m>,
    alone: Indexed<'m, Alone, 2>,
    waiters: Waiters<'m>,
    /// Mounts that have gone, whose entries are being removed.
    departed: Deque<ClientId, 16>,
    shared: [u8; SHARED_FILES],
    judged: u64,
}

impl<'m> FileLockServer<'m> {
    /// Reserves the tables.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<FileLockServer<'m>, ArenaFull> {
        Ok(FileLockServer {
            is_recovering: true,
            held: LeaderTable::carve(arena, limits.locks)?,
            alone: Indexed::carve(arena, limits.files)?,
            waiters: Waiters::carve(arena, limits.waits)?,
            departed: Deque::new(),
            shared: [0; SHARED_FILES],
            judged: 0,
        })
    }

    /// Begins a term, in which nothing is known yet.
    pub fn reset(&mut self) {
        self.is_recovering = true;
        self.held.clear();
        self.alone.clear();
        self.waiters.clear();
        self.departed.clear();
        self.shared = [0; SHARED_FILES];
    }

    /// Whether some mounts have yet to report their locks.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// All mounts have reported.
    pub fn recovered(&mut self) {
        self.is_recovering = false;
        self.advance(WORK_PER_MESSAGE);
    }

    /// A mount has gone. Its locks are freed, in the following steps if they are many.
    pub fn forget(&mut self, client: ClientId) {
        while self.departed.push_back(client).is_err() {
            self.advance(WORK_PER_STEP);
        }
        self.advance(WORK_PER_STEP);
    }

    /// Does a bounded part of the work that is left over from messages.
    pub fn step(&mut self) -> More {
        self.advance(WORK_PER_STEP);
        let has_work = !self.departed.is_empty() || !self.is_recovering && self.waiters.has_due();
        if has_work { More::Yes } else { More::No }
    }

    /// Takes a message of a mount. The answer goes back at once.
    pub fn handle(
        &mut self,
        client: ClientId,
        asked: &Message<Ask>,
    ) -> Result<Message<Tell>, Violation> {
        let lock = FileLock { owner: Owner { client, id: asked.lock.owner.id }, ..asked.lock };
        let (what, lock) = match asked.what {
            Ask::Try | Ask::Wait | Ask::Test => self.on_request(asked.what, asked.request, lock),
            Ask::Give => (self.on_give(&lock), lock),
            Ask::Cancel => self.on_cancel(asked.request, lock),
            Ask::Held => (self.on_held(&lock)?, lock),
            Ask::Alone => (self.on_alone(lock.file, client)?, lock),
            Ask::Yield => (self.on_yield(lock.file, client)?, lock),
            Ask::Reported => (Tell::Done, lock),
        };
        self.advance(WORK_PER_MESSAGE);
        Ok(Message { what, request: asked.request, lock })
    }

    /// The next message for a mount: a late answer, or a recall.
    pub fn poll_message(&mut self, client: ClientId) -> Option<Message<Tell>> {
        if let Some(slot) = self.waiters.answered(client..=client) {
            let Waiter { request, verdict, .. } = self.waiters.remove(slot);
            return verdict.map(|(what, lock)| Message { what, request, lock });
        }
        let slot = self.alone.find(AloneKey::Client(true, client))?;
        self.alone.update(slot, |alone| alone.recall = Recall::Sent);
        let lock = FileLock { file: self.alone[slot].file, ..FileLock::NONE };
        Some(Message { what: Tell::Recall, request: 0, lock })
    }

    /// Whether [`poll_message`](Self::poll_message) has something for any mount.
    #[must_use]
    pub fn has_messages(&self) -> bool {
        let (first, last) = (ClientId(0), ClientId(u64::MAX));
        let recalls = AloneKey::Client(true, first)..=AloneKey::Client(true, last);
        self.waiters.answered(first..=last).is_some() || self.alone.first(recalls).is_some()
    }

    /// Whether any request waits, or the answer to one.
    #[must_use]
    pub fn has_waits(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// How often a request has been judged, as a measure of work.
    #[must_use]
    pub fn judged(&self) -> u64 {
        self.judged
    }

    /// The locks that it knows to be held.
    pub fn held(&self) -> impl Iterator<Item = &FileLock> {
        self.held.all()
    }

    /// Recalls an inode from a mount that decides about it alone, so that its
    /// [`holders`](Self::holders) become known.
    pub fn inquire(&mut self, ino: Ino) {
        for file in File::both(ino) {
            if self.alone_at(file).is_some() && !is_active(Mutant::HoldersUnasked) {
                // However busy the mount is, it must not get the file back before the next query.
                self.shared[shared_at(file)] = u8::MAX;
                self.recall(file);
            }
        }
    }

    /// What is known of an inode's locks, after the first `skip` entries: which mounts decide
    /// `Alone`, what is `Held`, and which requests `Wait`. `Reported` is the end.
    pub fn holders(&self, ino: Ino, skip: usize) -> impl Iterator<Item = Message<Ask>> {
        let skip = u32::try_from(skip).unwrap_or(u32::MAX);
        (skip..u32::MAX)
            .map_while(move |at| self.holder(ino, at))
            .chain([(Ask::Reported, FileLock::NONE)])
            .map(|(what, lock)| Message { what, request: 0, lock })
    }

    fn holder(&self, ino: Ino, mut at: u32) -> Option<(Ask, FileLock)> {
        let files = File::both(ino);
        for slot in files.into_iter().filter_map(|file| self.alone_at(file)) {
            if at == 0 {
                let Alone { file, client, .. } = self.alone[slot];
                let owner = Owner { client, id: 0 };
                return Some((Ask::Alone, FileLock { file, owner, ..FileLock::NONE }));
            }
            at -= 1;
        }
        for file in files {
            match self.held.nth(file, at) {
                Some(lock) => return Some((Ask::Held, *lock)),
                None => at -= self.held.count(file),
            }
        }
        for file in files {
            match self.waiters.nth_blocked(file, at) {
                Some(lock) => return Some((Ask::Wait, *lock)),
                None => at -= self.waiters.count_blocked(file),
            }
        }
        None
    }

    fn alone_at(&self, file: File) -> Option<u32> {
        self.alone.find(AloneKey::File(file))
    }

    fn let_alone(&mut self, file: File, client: ClientId) -> bool {
        self.alone.insert(Alone { file, client, recall: Recall::None, is_crowded: false }).is_some()
    }

    /// Has the mount that decides about a file yield it, if there is one.
    fn recall(&mut self, file: File) {
        if let Some(slot) = self.alone_at(file)
            && self.alone[slot].recall == Recall::None
        {
            self.alone.update(slot, |alone| alone.recall = Recall::Due);
        }
    }

    /// The leader decides about a file from now on.
    fn end_alone(&mut self, slot: u32) {
        let file = self.alone.remove(slot).file;
        self.waiters.wake_file(file);
    }

    fn on_request(&mut self, what: Ask, request: u64, lock: FileLock) -> Verdict {
        if let Some(slot) = self.alone_at(lock.file) {
            if self.alone[slot].client == lock.owner.client {
                return (Tell::Decide, lock);
            }
            self.shared[shared_at(lock.file)] = SHARED_TIMES;
        }
        let waiter = self.waiters.arrive(what, request, lock, Rank::of(&lock, &self.held));
        match self.judge(&waiter) {
            Some((Tell::Granted, _)) if self.gets_alone(&lock) => (Tell::Decide, lock),
            Some(verdict) => verdict,
            None if self.waiters.push(waiter, self.is_recovering) => {
                self.recall(lock.file);
                (Tell::Waits, lock)
            }
            None => (Tell::Full, lock),
        }
    }

    /// Leaves a file to the mount that has just got this lock, if no other mount uses it.
    fn gets_alone(&mut self, lock: &FileLock) -> bool {
        let (file, client) = (lock.file, lock.owner.client);
        if self.held.count(file) > ALONE_LOCKS_MAX
            || self.waiters.has_file(file)
            || self.held.of(file).any(|held| held.owner.client != client)
        {
            return false;
        }
        let times = &mut self.shared[shared_at(file)];
        if *times > 0 {
            *times -= 1;
            return false;
        }
        let gets = self.let_alone(file, client);
        if gets {
            self.held.drop_file(file);
        }
        gets
    }

    /// The answer to a request, unless it has to wait. A granted lock is entered into the table.
    fn judge(&mut self, waiter: &Waiter) -> Option<Verdict> {
        let (what, lock) = (waiter.what, waiter.lock);
        self.judged += 1;
        if self.is_recovering && !is_active(Mutant::FileLockInRecovery) {
            return None;
        }
        if self.alone_at(lock.file).is_some() {
            return None;
        }
        match (what, self.held.obstacle(&lock).copied()) {
            (Ask::Test, None) => Some((Tell::Free, lock)),
            (Ask::Wait, Some(_)) => {
                self.waiters.is_deadlock(&lock, &self.held).then_some((Tell::Deadlock, lock))
            }
            (_, Some(held)) => Some((Tell::Refused, held)),
            (Ask::Wait, None) if self.waiters.is_queued(waiter) => None,
            (_, None) => match self.acquire(&lock) {
                Ok(()) => Some((Tell::Granted, lock)),
                Err(Full) => Some((Tell::Full, lock)),
            },
        }
    }

    fn acquire(&mut self, lock: &FileLock) -> Result<(), Full> {
        let downgrades =
            lock.kind == Kind::Shared && self.held.has(lock.file, lock.owner, lock.span);
        self.held.take(lock, 0)?;
        self.waiters.note_acquired(lock);
        if downgrades {
            self.waiters.wake(lock.file, lock.span);
        }
        Ok(())
    }

    /// Removes entries of departed mounts, then judges the waiters that are due.
    fn advance(&mut self, work: u32) {
        for _ in 0..work {
            if let Some(&client) = self.departed.front() {
                if !self.remove_one_of(client) {
                    self.departed.pop_front();
                }
                continue;
            }
            let due = if self.is_recovering { None } else { self.waiters.pop_due() };
            let Some(slot) = due else { return };
            let waiter = self.waiters[slot];
            if let Some(verdict) = self.judge(&waiter) {
                self.waiters.answer(slot, verdict);
            }
        }
    }

    /// Removes one entry of a mount; returns whether it had any.
    fn remove_one_of(&mut self, client: ClientId) -> bool {
        let alone = |is_due| self.alone.find(AloneKey::Client(is_due, client));
        if let Some(slot) = self.waiters.of_client(client, 0..=u64::MAX) {
            self.waiters.remove(slot);
        } else if let Some(slot) = alone(true).or_else(|| alone(false)) {
            self.end_alone(slot);
        } else if let Some(lock) = self.held.pop_of_client(client) {
            self.waiters.wake(lock.file, lock.span);
        } else {
            return false;
        }
        true
    }

    fn on_give(&mut self, lock: &FileLock) -> Tell {
        // A mount that decides alone has applied it already.
        if self.alone_at(lock.file).is_some() {
            return Tell::Done;
        }
        // A close unlocks the whole file, but only waiters for the owner's bytes need a look.
        let owned = self.held.owned(lock.file, lock.owner, lock.span).map(|held| held.span);
        let freed = owned.reduce(|all, next| Span { last: next.last, ..all });
        if self.held.give(lock).is_err() {
            return Tell::Full;
        }
        freed.into_iter().for_each(|span| self.waiters.wake(lock.file, span));
        Tell::Done
    }

    fn on_cancel(&mut self, request: u64, lock: FileLock) -> Verdict {
        let Some(slot) = self.waiters.of_client(lock.owner.client, request..=request) else {
            return (Tell::Done, lock);
        };
        let waiter = self.waiters.remove(slot);
        waiter.verdict.unwrap_or((Tell::Refused, waiter.lock))
    }

    /// A mount reports a file that an earlier leader has left to it.
    fn on_alone(&mut self, file: File, client: ClientId) -> Result<Tell, Violation> {
        if !self.is_recovering || self.alone_at(file).is_some() {
            return Err(Violation::Protocol);
        }
        if !self.let_alone(file, client) {
            return Err(Violation::NoRoom);
        }
        // Other mounts' locks of it were taken under a leader without file locks.
        self.held.drop_file(file);
        if self.waiters.has_file(file) {
            self.recall(file);
        }
        Ok(Tell::Done)
    }

    /// A mount reports a lock. Locks that conflict were taken under a leader without file locks;
    /// the one reported first counts.
    fn on_held(&mut self, lock: &FileLock) -> Result<Tell, Violation> {
        let alone = self.alone_at(lock.file);
        let is_own = alone.is_some_and(|slot| self.alone[slot].client == lock.owner.client);
        if !is_own && !self.is_recovering {
            return Err(Violation::Protocol);
        }
        if !is_own && alone.is_some() || self.held.obstacle(lock).is_some() {
            return Ok(Tell::Refused);
        }
        match (self.acquire(lock), alone) {
            (Ok(()), _) => {}
            (Err(Full), Some(slot)) => self.alone.update(slot, |alone| alone.is_crowded = true),
            (Err(Full), None) => return Err(Violation::NoRoom),
        }
        Ok(Tell::Done)
    }

    fn on_yield(&mut self, file: File, client: ClientId) -> Result<Tell, Violation> {
        let slot = self.alone_at(file).filter(|slot| self.alone[*slot].client == client);
        let slot = slot.ok_or(Violation::Protocol)?;
        if self.alone[slot].is_crowded {
            self.alone.update(slot, |it| (it.is_crowded, it.recall) = (false, Recall::None));
            self.held.drop_file(file);
            self.waiters.answer_file(file, Tell::Full);
            return Ok(Tell::Decide);
        }
        self.end_alone(slot);
        Ok(Tell::Done)
    }
}

fn shared_at(file: File) -> usize {
    (file.ino.0 % SHARED_FILES as u64) as usize
}
