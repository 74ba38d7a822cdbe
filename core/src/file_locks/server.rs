//! The leader's part: what all must know of file locks, and who waits for them.
//!
//! # Invariants
//!
//! * Of a file that a mount decides about alone, nothing else is known here but who waits for its
//!   yield.
//! * A mount decides alone only where nobody else has a lock or waits; and for a while not where it
//!   was recalled, so that hosts that take turns don't recall each other each time.
//! * Who waits is served in the order of coming, as far as he holds nothing: who holds something
//!   may be waited for by those before him, so he passes them.
//! * Each request gets one answer, unless its mount has gone.
//! * Work is bounded: a message costs a walk over those who wait, and over the locks of their
//!   files.
//!
//! What this module deliberately doesn't know: sessions, and when a mount has gone.

use super::message::{Ask, Message, Tell};
use super::queue::Queue;
use super::shelf::{OfInode, Shelf};
use super::table::Table;
use super::{Family, File, FileLock, Owner};
use crate::arena::{Arena, ArenaFull};
use crate::format::{ClientId, Ino};
use crate::mutant::{Mutant, is_active};

/// How much a leader keeps.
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
    /// What every leader has room for: what one has taken the next takes, too.
    pub const STANDARD: Limits = Limits { locks: 4096, waits: 1024, files: 4096 };
}

/// A message that no mount sends which keeps to the protocol, or that there is no room for: the
/// mount can't go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Violation;

/// A file about which a mount decides alone.
#[derive(Debug, Clone, Copy)]
struct Alone {
    file: File,
    client: ClientId,
    /// It was told to yield.
    is_recalled: bool,
    /// What it holds finds no room here.
    is_crowded: bool,
}

impl OfInode for Alone {
    fn ino(&self) -> Ino {
        self.file.ino
    }
}

/// An answer, and the lock that it names.
type Verdict = (Tell, FileLock);

/// A request that waits, or whose answer does.
#[derive(Debug, Clone, Copy)]
struct Wait {
    what: Ask,
    request: u64,
    lock: FileLock,
    verdict: Option<Verdict>,
    /// In a search for who waits for himself: it is waited for.
    is_marked: bool,
}

/// Files whose mount was recalled lately, by their inodes: how often nobody gets them alone.
const SHARED_FILES: usize = 256;
const SHARED_TIMES: u8 = 16;

/// Whose requests those are that only have a mount yield, for a report. No mount has this number.
const INQUIRER: ClientId = FileLock::NONE.owner.client;

/// The file locks of one term.
pub struct FileLockServer<'m> {
    /// Mounts have still to say what they hold.
    is_recovering: bool,
    held: Table<'m>,
    alone: Shelf<'m, Alone>,
    waits: Queue<'m, Wait>,
    shared: [u8; SHARED_FILES],
}

impl<'m> FileLockServer<'m> {
    /// Carves one.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<FileLockServer<'m>, ArenaFull> {
        let none = Wait {
            what: Ask::Test,
            request: 0,
            lock: FileLock::NONE,
            verdict: None,
            is_marked: false,
        };
        Ok(FileLockServer {
            is_recovering: true,
            held: Table::carve(arena, limits.locks)?,
            alone: Shelf::carve(arena, limits.files)?,
            waits: Queue::carve(arena, limits.waits, none)?,
            shared: [0; SHARED_FILES],
        })
    }

    /// A term begins: nothing is known.
    pub fn reset(&mut self) {
        self.is_recovering = true;
        self.held.clear();
        self.alone.clear();
        self.waits.clear();
        self.shared = [0; SHARED_FILES];
    }

    /// Whether mounts have still to say what they hold.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// All that anybody holds has been said.
    pub fn recovered(&mut self) {
        self.is_recovering = false;
        self.advance();
    }

    /// A mount has gone, and so have the locks of its programs.
    pub fn forget(&mut self, client: ClientId) {
        self.held.drop_client(client);
        self.alone.take_all(|alone| alone.client == client);
        self.waits.retain(|wait| wait.lock.owner.client != client);
        self.advance();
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
            Ask::Alone => {
                let is_known = self.alone_at(lock.file).is_some();
                if !self.is_recovering || is_known || !self.let_alone(lock.file, client) {
                    return Err(Violation);
                }
                // Whoever has some of it got it from a leader who knows no file locks.
                self.held.drop_file(lock.file);
                (Tell::Done, lock)
            }
            Ask::Yield => (self.on_yield(lock.file, client)?, lock),
            Ask::Reported => (Tell::Done, lock),
        };
        Ok(Message { what, request: asked.request, lock })
    }

    /// The next thing to tell a mount unasked.
    pub fn poll_message(&mut self, client: ClientId) -> Option<Message<Tell>> {
        self.waits.retain(|wait| wait.verdict.is_none() || wait.lock.owner.client != INQUIRER);
        for at in 0..self.waits.len() {
            let Wait { request, lock, verdict, .. } = self.waits[at];
            match verdict {
                Some((what, lock)) if self.waits[at].lock.owner.client == client => {
                    self.waits.remove(at);
                    return Some(Message { what, request, lock });
                }
                Some(_) => {}
                None => {
                    let alone = self.alone_at(lock.file).and_then(|at| self.alone.at_mut(at));
                    let due = alone.filter(|alone| alone.client == client && !alone.is_recalled);
                    if let Some(alone) = due {
                        alone.is_recalled = true;
                        return Some(Message { what: Tell::Recall, request: 0, lock });
                    }
                }
            }
        }
        None
    }

    /// Whether anybody may have to be told something.
    #[must_use]
    pub fn has_waits(&self) -> bool {
        !self.waits.is_empty()
    }

    /// What it knows to be held.
    pub fn held(&self) -> impl Iterator<Item = &FileLock> {
        self.held.all()
    }

    /// Somebody wants to know all [`holders`](Self::holders) of an inode: a mount that decides
    /// about it alone is to yield.
    pub fn inquire(&mut self, ino: Ino) {
        for file in [Family::Whole, Family::Ranges].map(|family| File { ino, family }) {
            let is_awaited = self.waits.iter().any(|wait| wait.lock.file == file);
            if self.alone_at(file).is_none() || is_awaited || is_active(Mutant::HoldersUnasked) {
                continue;
            }
            // However busy the mount is, it shall not have the file back before the next question.
            self.shared[shared_at(file)] = u8::MAX;
            let lock = FileLock { file, ..FileLock::NONE };
            let wait = Wait { what: Ask::Test, request: 0, lock, verdict: None, is_marked: false };
            // Without room, the mount is all that can be told.
            let _ = self.waits.push(wait);
        }
    }

    /// What is known of an inode's locks, but for the first so many: which mounts decide `Alone`,
    /// what is `Held`, and who has asked to `Wait`, in the order of coming. `Reported` is the end.
    pub fn holders(&self, ino: Ino, skip: usize) -> impl Iterator<Item = Message<Ask>> {
        let alone = self.alone.of(ino).map(|(_, &Alone { file, client, .. })| {
            (Ask::Alone, FileLock { file, owner: Owner { client, id: 0 }, ..FileLock::NONE })
        });
        let files = [Family::Whole, Family::Ranges].map(|family| File { ino, family });
        let held = files.into_iter().flat_map(|file| self.held.of(file));
        let waits = self.waits.iter().filter(move |wait| {
            wait.lock.file.ino == ino && wait.what == Ask::Wait && wait.verdict.is_none()
        });
        alone
            .chain(held.map(|lock| (Ask::Held, *lock)))
            .chain(waits.map(|wait| (Ask::Wait, wait.lock)))
            .skip(skip)
            .chain([(Ask::Reported, FileLock::NONE)])
            .map(|(what, lock)| Message { what, request: 0, lock })
    }

    fn alone_at(&self, file: File) -> Option<u32> {
        self.alone.of(file.ino).find(|(_, alone)| alone.file == file).map(|(at, _)| at)
    }

    fn let_alone(&mut self, file: File, client: ClientId) -> bool {
        let alone = Alone { file, client, is_recalled: false, is_crowded: false };
        self.alone.put(alone).is_some()
    }

    fn on_request(&mut self, what: Ask, request: u64, lock: FileLock) -> Verdict {
        let alone = self.alone_at(lock.file).and_then(|at| self.alone.at_mut(at)).copied();
        if let Some(alone) = alone {
            if alone.client == lock.owner.client {
                return (Tell::Decide, lock);
            }
            self.shared[shared_at(lock.file)] = SHARED_TIMES;
        }
        let wait = Wait { what, request, lock, verdict: None, is_marked: false };
        match self.judge(self.waits.len(), &wait) {
            Some((Tell::Granted, _)) if self.gets_alone(&lock) => (Tell::Decide, lock),
            Some(verdict) => verdict,
            None if self.waits.push(wait) => (Tell::Waits, lock),
            None => (Tell::Full, lock),
        }
    }

    /// Lets the mount that has just got this lock decide about the file alone, if nobody else wants
    /// anything of it.
    fn gets_alone(&mut self, lock: &FileLock) -> bool {
        let (file, client) = (lock.file, lock.owner.client);
        let others = self.held.of(file).any(|held| held.owner.client != client);
        if others || self.waits.iter().any(|wait| wait.lock.file == file) {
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

    /// The answer to a request before which so many others wait, if it need not wait. A lock that
    /// is granted is there.
    fn judge(&mut self, before: usize, wait: &Wait) -> Option<Verdict> {
        let (what, lock) = (wait.what, wait.lock);
        if self.is_recovering && !is_active(Mutant::FileLockInRecovery) {
            return None;
        }
        if self.alone_at(lock.file).is_some() {
            return None;
        }
        match (what, self.held.obstacle(&lock).copied()) {
            (Ask::Test, None) => Some((Tell::Free, lock)),
            (Ask::Wait, Some(_)) if self.waits_for_itself(&lock) => Some((Tell::Deadlock, lock)),
            (Ask::Wait, Some(_)) => None,
            (_, Some(held)) => Some((Tell::Refused, held)),
            (Ask::Wait, None) if self.is_behind(before, &lock) => None,
            (_, None) => match self.held.take(&lock) {
                Ok(()) => Some((Tell::Granted, lock)),
                Err(_) => Some((Tell::Full, lock)),
            },
        }
    }

    /// Whether one of those before it waits for what this request would get.
    fn is_behind(&self, before: usize, lock: &FileLock) -> bool {
        let waits = |wait: &Wait| wait.verdict.is_none() && wait.what == Ask::Wait;
        self.waits[..before].iter().any(|wait| waits(wait) && wait.lock.excludes(lock))
            && !self.held.all().any(|held| held.owner == lock.owner)
    }

    /// Whether those who are in the way wait, by way of others, for the one who wants this lock.
    fn waits_for_itself(&mut self, lock: &FileLock) -> bool {
        if lock.file.family == Family::Whole {
            return false;
        }
        self.waits.iter_mut().for_each(|wait| wait.is_marked = false);
        let mut marked = 0;
        loop {
            let before = marked;
            for at in 0..self.waits.len() {
                let wait = self.waits[at];
                let waits = wait.verdict.is_none() && wait.what == Ask::Wait && !wait.is_marked;
                let blocks = |lock: &FileLock| {
                    self.held.obstacles(lock).any(|held| held.owner == wait.lock.owner)
                };
                let mut others = self.waits.iter().filter(|other| other.is_marked);
                if !waits
                    || !(blocks(lock) || marked > 0 && others.any(|other| blocks(&other.lock)))
                {
                    continue;
                }
                if self.held.obstacles(&wait.lock).any(|held| held.owner == lock.owner) {
                    return true;
                }
                self.waits[at].is_marked = true;
                marked += 1;
            }
            if marked == before {
                return false;
            }
        }
    }

    /// Answers those who need not wait any more.
    fn advance(&mut self) {
        loop {
            let mut granted = false;
            for at in 0..self.waits.len() {
                let wait = self.waits[at];
                if wait.verdict.is_none() {
                    let verdict = self.judge(at, &wait);
                    granted |= matches!(verdict, Some((Tell::Granted, _)));
                    self.waits[at].verdict = verdict;
                }
            }
            // Who has got something passes those before him.
            if !granted {
                return;
            }
        }
    }

    fn on_give(&mut self, lock: &FileLock) -> Tell {
        // Where the mount decides alone, it knows.
        if self.alone_at(lock.file).is_none() && self.held.give(lock).is_err() {
            return Tell::Full;
        }
        self.advance();
        Tell::Done
    }

    fn on_cancel(&mut self, request: u64, lock: FileLock) -> Verdict {
        let client = lock.owner.client;
        let is_it = |wait: &Wait| wait.lock.owner.client == client && wait.request == request;
        let Some(at) = self.waits.iter().position(is_it) else { return (Tell::Done, lock) };
        let wait = self.waits.remove(at);
        self.advance();
        wait.verdict.unwrap_or((Tell::Refused, wait.lock))
    }

    /// A mount says what its programs hold. What is in another's way both have got under a leader
    /// who knows no file locks: who is first has it.
    fn on_held(&mut self, lock: &FileLock) -> Result<Tell, Violation> {
        let alone = self.alone_at(lock.file).and_then(|at| self.alone.at_mut(at));
        let is_his = alone.as_ref().is_some_and(|alone| alone.client == lock.owner.client);
        if !is_his && !self.is_recovering {
            return Err(Violation);
        }
        if !is_his && alone.is_some() || self.held.obstacle(lock).is_some() {
            return Ok(Tell::Refused);
        }
        match (self.held.take(lock), alone) {
            (Ok(()), _) => Ok(Tell::Done),
            (Err(_), Some(alone)) => {
                alone.is_crowded = true;
                Ok(Tell::Done)
            }
            (Err(_), None) => Err(Violation),
        }
    }

    fn on_yield(&mut self, file: File, client: ClientId) -> Result<Tell, Violation> {
        let at = self.alone_at(file).ok_or(Violation)?;
        let alone = self.alone.at_mut(at).filter(|alone| alone.client == client);
        let alone = alone.ok_or(Violation)?;
        if alone.is_crowded {
            (alone.is_crowded, alone.is_recalled) = (false, false);
            self.held.drop_file(file);
            for wait in self.waits.iter_mut() {
                if wait.lock.file == file && wait.verdict.is_none() {
                    wait.verdict = Some((Tell::Full, wait.lock));
                }
            }
            return Ok(Tell::Decide);
        }
        self.alone.take(at);
        self.advance();
        Ok(Tell::Done)
    }
}

fn shared_at(file: File) -> usize {
    (file.ino.0 % SHARED_FILES as u64) as usize
}
