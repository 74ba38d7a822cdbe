//! A mount's part: what its programs hold, want, and have given up.
//!
//! ```text
//!   begin -> new -- the mount decides alone ------------------------> over -> poll_answer
//!             |                                                        ^
//!             +--> sent --> parked (the leader has it wait) -----------+
//!             ^     |
//!             +-----+ the mount decides alone after all, another leader has come, or a
//!                     refusal is doubted
//! ```
//!
//! # Invariants
//!
//! * What programs hold here the leader knows, or leaves to this mount. It may take some for held
//!   that isn't any more, never the other way round.
//! * What a program gives up it doesn't have any more, whoever can be reached. A new leader never
//!   hears of it.
//! * Nothing is decided here but in [`step`](FileLockClient::step): who calls it has the lease.
//! * There is room for whatever the leader grants: a request that might find none is refused before
//!   it is sent. Giving up all that somebody has of a file always finds room.
//! * A lock of a whole file that isn't waited for is refused only when the leader has refused it
//!   twice, [`DOUBT`] apart. Linux tells a mount that an open file is gone after close(2) has
//!   returned, so the end of what is in the way may still be on its way.
//!
//! What this module deliberately doesn't know: leases, sessions, and what a kernel asks.

use super::message::{Ask, Message, Tell};
use super::queue::Queue;
use super::shelf::{OfInode, Shelf};
use super::table::Table;
use super::{Family, File, FileLock, Kind, Owner, Span};
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::message::FILE_LOCKS_MAX;
use crate::format::{ClientId, Ino};
use crate::mutant::{Mutant, is_active};
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// How long the end of another host's open file is given to reach the leader.
pub const DOUBT: Duration = Duration::from_millis(25);

/// The owner's name for a request, until it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AskId(pub u64);

/// What a close(2) waits for: that the leader hears what was given up of a file until then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Closing {
    ino: Ino,
    /// The last request before it.
    number: u64,
}

/// Messages for the leader.
pub type Batch = Vec<Message<Ask>, FILE_LOCKS_MAX>;

/// How much a mount keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Locks that its programs hold or want.
    pub locks: u32,
    /// Files about which it decides alone.
    pub files: u32,
}

impl Limits {
    /// What a leader has room for, if not all mounts use all of theirs.
    pub const STANDARD: Limits = Limits { locks: 2048, files: 512 };
}

/// Places that are left for what gives something up, and for answers.
const SPARE: u32 = 64;

/// There is no place for the request. Answers that are taken make some.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoPlace;

/// What no leader says that keeps to the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Violation;

/// What a program wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Want {
    /// A lock, at once or not at all.
    Try,
    /// A lock, whenever it can have it.
    Wait,
    /// To know what is in the way of one.
    Test,
    /// To give one up.
    Give,
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// As was wanted.
    Done,
    /// Somebody has what is in its way.
    Refused,
    /// Of a test: nothing is in the way.
    Free,
    /// Of a test: this lock is.
    Held(FileLock),
    /// There is no room for more locks.
    NoLocks,
    /// Who asks would wait for himself.
    Deadlock,
    /// A signal came first.
    Interrupted,
    /// What its owner had may be lost, or shared with others: the mount was evicted, or a leader
    /// has gone without an answer.
    Lost,
}

/// Where a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    New,
    Sent,
    Parked,
    Cancelling,
    /// Refused once; when it is asked again, once the time was looked at.
    Doubted(Option<Instant>),
    Over(Outcome),
}

#[derive(Debug, Clone, Copy)]
struct Asked {
    /// Who waits for the answer.
    id: Option<AskId>,
    number: u64,
    want: Want,
    lock: FileLock,
    stage: Stage,
    is_cancelled: bool,
    /// The leader has refused it before.
    was_refused: bool,
    /// It was tried without waiting, and what its owner had until then is to go.
    lets_go: bool,
    /// The leader has no room for the file's locks.
    is_crowded: bool,
    /// Others may share what its owner had alone, for all that is known. So if it fails, that is no
    /// longer as it was.
    is_weakened: bool,
}

impl Asked {
    /// Whether the leader is asked again if it refuses.
    fn doubts(&self) -> bool {
        (self.want, self.lock.file.family) == (Want::Try, Family::Whole)
            && !(self.was_refused || self.is_cancelled || is_active(Mutant::FileLockRefusedEarly))
    }

    /// The lock that a program is in a call for, and may still get.
    fn wanted(&self) -> Option<FileLock> {
        let is_open = self.id.is_some() && !matches!(self.stage, Stage::Over(_));
        (is_open && matches!(self.want, Want::Try | Want::Wait)).then_some(self.lock)
    }

    /// How it ends.
    fn ends(&self, outcome: Outcome) -> Stage {
        match (outcome, self.is_weakened) {
            (Outcome::Done, _) | (_, false) => Stage::Over(outcome),
            (_, true) => Stage::Over(Outcome::Lost),
        }
    }
}

/// A file about which the mount decides alone.
#[derive(Debug, Clone, Copy)]
struct Alone {
    file: File,
    is_yielding: bool,
    told: bool,
}

impl OfInode for Alone {
    fn ino(&self) -> Ino {
        self.file.ino
    }
}

/// What a decision means for requests that were passed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Passed {
    Nothing,
    /// Some of them may get on now.
    More,
}

/// What stands between a mount and its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leader {
    /// None has welcomed the mount yet.
    None,
    /// It knows no file locks: the mount decides, for the programs of its host.
    Old,
    /// It has still to hear what is held.
    Hears,
    /// It knows.
    Knows,
}

/// The file locks of a mount.
pub struct FileLockClient<'m> {
    limits: Limits,
    leader: Leader,
    held: Table<'m>,
    alone: Shelf<'m, Alone>,
    /// Files about which it still decides, and is to yield.
    yields: u32,
    asked: Queue<'m, Asked>,
    number: u64,
}

impl<'m> FileLockClient<'m> {
    /// Carves one.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<FileLockClient<'m>, ArenaFull> {
        let none = Asked {
            id: None,
            number: 0,
            want: Want::Test,
            lock: FileLock::NONE,
            stage: Stage::New,
            is_cancelled: false,
            was_refused: false,
            lets_go: false,
            is_crowded: false,
            is_weakened: false,
        };
        Ok(FileLockClient {
            limits: *limits,
            leader: Leader::None,
            // Each lock that is granted, and each part that is given up, may cut one in two.
            held: Table::carve(arena, 3 * limits.locks)?,
            alone: Shelf::carve(arena, limits.files + 2 * FILE_LOCKS_MAX as u32)?,
            yields: 0,
            asked: Queue::carve(arena, 2 * limits.locks + SPARE, none)?,
            number: 0,
        })
    }

    /// A program asks. The lock's owner is one of this mount.
    pub fn begin(&mut self, id: AskId, want: Want, lock: &FileLock) -> Result<(), NoPlace> {
        let is_full = self.held.len() + self.asked.len() as u32 >= self.limits.locks;
        let stage = match want {
            Want::Try | Want::Wait if is_full => Stage::Over(Outcome::NoLocks),
            // It would leave more than there was.
            Want::Give if is_full && self.cuts(lock) => Stage::Over(Outcome::NoLocks),
            Want::Give => {
                self.give(lock);
                Stage::New
            }
            Want::Try | Want::Wait | Want::Test => Stage::New,
        };
        self.ask(Some(id), want, lock, stage)
    }

    fn ask(
        &mut self,
        id: Option<AskId>,
        want: Want,
        lock: &FileLock,
        stage: Stage,
    ) -> Result<(), NoPlace> {
        self.number += 1;
        let asked = Asked {
            id,
            number: self.number,
            want,
            lock: FileLock { owner: Owner { client: ClientId(0), ..lock.owner }, ..*lock },
            stage,
            is_cancelled: false,
            was_refused: false,
            lets_go: false,
            is_crowded: false,
            is_weakened: false,
        };
        if self.asked.push(asked) { Ok(()) } else { Err(NoPlace) }
    }

    fn cuts(&self, lock: &FileLock) -> bool {
        let mut owned = self.held.of(lock.file).filter(|held| held.owner == lock.owner);
        owned.any(|held| held.span.first < lock.span.first && held.span.last > lock.span.last)
    }

    fn give(&mut self, lock: &FileLock) {
        let given = self.held.give(lock);
        assert!(given.is_ok(), "there is room for what is cut in two");
    }

    /// A process has closed some descriptor of a file: its locks of ranges of it are gone.
    pub fn close(&mut self, ino: Ino, owner: u64) {
        let owner = Owner { client: ClientId(0), id: owner };
        self.end(File { ino, family: Family::Ranges }, owner);
    }

    /// What a [`close`](Self::close) that has just happened has to wait for. Nothing, where the
    /// mount decides alone.
    #[must_use]
    pub fn closing(&self, ino: Ino) -> Option<Closing> {
        let closing = Closing { ino, number: self.number };
        (!self.is_heard(closing) && !is_active(Mutant::CloseUnheard)).then_some(closing)
    }

    /// Whether it waits no longer: the leader has heard, or can't be reached.
    #[must_use]
    pub fn has_closed(&self, closing: Closing, is_up: bool) -> bool {
        self.is_heard(closing) || !is_up && !is_active(Mutant::CloseAwaitsLostLeader)
    }

    fn is_heard(&self, Closing { ino, number }: Closing) -> bool {
        !self.asked.iter().any(|asked| {
            (asked.want, asked.lock.file) == (Want::Give, File { ino, family: Family::Ranges })
                && asked.number <= number
                && !matches!(asked.stage, Stage::Over(_))
        })
    }

    /// An open file is gone, and what was locked through it.
    pub fn release(&mut self, ino: Ino, handle: u64) {
        if is_active(Mutant::FileLockOutlivesOwner) {
            return;
        }
        for family in [Family::Whole, Family::Ranges] {
            let file = File { ino, family };
            loop {
                let found = self.held.of(file).find(|held| held.handle == handle);
                let Some(held) = found.copied() else { break };
                self.release_lock(&held);
            }
        }
    }

    /// The open file of a lock is gone. That may be said long after its owner has closed it, and
    /// what he has locked through another since stays his.
    fn release_lock(&mut self, lock: &FileLock) {
        let is_later = |other: &FileLock| {
            (other.file, other.owner) == (lock.file, lock.owner)
                && other.handle != lock.handle
                && !is_active(Mutant::ReleaseEndsLaterLocks)
        };
        let wanted = || self.asked.iter().filter_map(Asked::wanted).filter(is_later);
        if let Some(heir) = wanted().find(|wanted| wanted.span.touches(lock.span)) {
            // The leader may have made one lock of the two by now.
            let taken = self.held.take(&FileLock { handle: heir.handle, ..*lock });
            assert!(taken.is_ok(), "it takes its own place");
        } else if wanted().next().is_some() || self.held.of(lock.file).any(is_later) {
            self.give_unasked(lock);
        } else {
            self.end(lock.file, lock.owner);
        }
    }

    /// An owner has no locks of a file any more.
    fn end(&mut self, file: File, owner: Owner) {
        if self.held.has(file, owner, Span::ALL) {
            self.give_unasked(&FileLock { file, owner, span: Span::ALL, ..FileLock::NONE });
        }
    }

    /// Gives up whole locks, at least one, for a program that expects no answer.
    fn give_unasked(&mut self, lock: &FileLock) {
        self.give(lock);
        if !self.decides(lock.file) {
            let asked = self.ask(None, Want::Give, lock, Stage::New);
            assert!(asked.is_ok(), "a lock less makes room for a request more");
        }
    }

    /// Nobody waits any more for this answer, which comes soon all the same. Without a connection
    /// to the leader it comes at once.
    pub fn cancel(&mut self, id: AskId, is_up: bool) {
        let Some(at) = self.asked.iter().position(|asked| asked.id == Some(id)) else { return };
        let asked = &mut self.asked[at];
        // Who is told of a second one is in a hurry.
        let is_urgent = core::mem::replace(&mut asked.is_cancelled, true);
        match asked.stage {
            _ if !is_up || is_urgent => self.excuse(at),
            Stage::New if asked.want != Want::Give => {
                asked.stage = asked.ends(Outcome::Interrupted);
            }
            Stage::Doubted(_) => asked.stage = asked.ends(Outcome::Refused),
            Stage::New | Stage::Sent | Stage::Parked | Stage::Cancelling | Stage::Over(_) => {}
        }
    }

    /// Answers who waits for a request, whatever comes of it.
    fn excuse(&mut self, at: usize) {
        self.weaken(at);
        let Asked { id, want, lock, stage, .. } = self.asked[at];
        let over = self.asked[at].ends(Outcome::Interrupted);
        let is_known = matches!(stage, Stage::Sent | Stage::Parked | Stage::Cancelling);
        if !is_known && want != Want::Give || matches!(stage, Stage::Over(_)) {
            self.asked[at].stage = over;
        } else if id.is_some() && self.ask(id, want, &lock, over).is_ok() {
            // The leader has still to hear of it, or will say something.
            self.asked[at].id = None;
        }
    }

    /// Nobody will say what has come of a request. If it was to share what its owner had alone,
    /// others may have some of it by now.
    fn weaken(&mut self, at: usize) {
        let Asked { want, lock, stage, .. } = self.asked[at];
        let is_open = matches!(stage, Stage::Sent | Stage::Parked | Stage::Cancelling);
        if !is_open || !matches!(want, Want::Try | Want::Wait) || lock.kind != Kind::Shared {
            return;
        }
        loop {
            let is_alone = |held: &&FileLock| {
                held.owner == lock.owner
                    && held.kind == Kind::Exclusive
                    && held.span.meets(lock.span)
            };
            let span = self.held.of(lock.file).find(is_alone).map(|held| held.span);
            let Some(span) = span else { return };
            let (first, last) = (span.first.max(lock.span.first), span.last.min(lock.span.last));
            let taken = self.held.take(&FileLock { span: Span { first, last }, ..lock });
            assert!(taken.is_ok(), "there is room for what was asked for");
            self.asked[at].is_weakened = true;
        }
    }

    /// The connection to the leader has ended: who was interrupted waits no longer.
    pub fn disconnected(&mut self) {
        for at in 0..self.asked.len() {
            if self.asked[at].is_cancelled && self.asked[at].id.is_some() {
                self.excuse(at);
            }
        }
    }

    /// Another leader has welcomed the mount, who knows file locks or doesn't.
    pub fn handle_leader(&mut self, knows: bool) {
        self.leader = if knows { Leader::Hears } else { Leader::Old };
        for at in 0..self.asked.len() {
            self.weaken(at);
            let asked = &mut self.asked[at];
            (asked.lets_go, asked.is_crowded) = (false, false);
            asked.stage = match (asked.stage, asked.want) {
                (Stage::Over(outcome), _) => Stage::Over(outcome),
                // What is held is said without it.
                (_, Want::Give) => Stage::Over(Outcome::Done),
                _ if asked.is_cancelled => asked.ends(Outcome::Interrupted),
                _ => Stage::New,
            };
        }
        self.yields = 0;
        self.alone.each(|alone| (alone.is_yielding, alone.told) = (false, false));
        let alone = &self.alone;
        let decides =
            |lock: &FileLock| alone.of(lock.file.ino).any(|(_, alone)| alone.file == lock.file);
        self.held.tell_those(|lock| !decides(lock));
        if is_active(Mutant::FileLocksUnreported) {
            self.held.tell_those(|_| false);
        }
    }

    /// The mount has been evicted: nobody has anything any more.
    pub fn lose(&mut self) {
        self.held.clear();
        self.alone.clear();
        self.yields = 0;
        for asked in self.asked.iter_mut() {
            // What was granted and not heard of is lost, too.
            if asked.stage != Stage::Over(Outcome::Interrupted) {
                let is_quiet = is_active(Mutant::FileLockLostQuietly);
                asked.stage = Stage::Over(if is_quiet { Outcome::Done } else { Outcome::Lost });
            }
        }
    }

    fn alone_at(&self, file: File) -> Option<u32> {
        self.alone.of(file.ino).find(|(_, alone)| alone.file == file).map(|(at, _)| at)
    }

    /// Whether the mount decides about a file alone, and goes on to.
    fn decides(&self, file: File) -> bool {
        self.alone.of(file.ino).any(|(_, alone)| alone.file == file && !alone.is_yielding)
    }

    /// Whether there is nothing to decide, to say or to answer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.asked.is_empty() && self.yields == 0 && self.leader != Leader::Hears
    }

    /// Has the leader asked again for what it refused long enough ago.
    pub fn handle_time(&mut self, now: Instant) {
        for asked in self.asked.iter_mut() {
            asked.stage = match asked.stage {
                Stage::Doubted(None) => Stage::Doubted(Some(now.plus(DOUBT))),
                Stage::Doubted(Some(due)) if due <= now => Stage::New,
                stage => stage,
            };
        }
    }

    /// When that is due next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let due = |asked: &Asked| if let Stage::Doubted(due) = asked.stage { due } else { None };
        self.asked.iter().filter_map(due).min()
    }

    /// Decides what the mount can decide alone: all, under a leader who knows no file locks. To be
    /// called under the lease only.
    pub fn step(&mut self) {
        let mut is_through = false;
        while !is_through {
            is_through = true;
            for at in 0..self.asked.len() {
                let Asked { stage, lock, .. } = self.asked[at];
                let is_alone = self.leader == Leader::Old || self.decides(lock.file);
                if stage == Stage::New && is_alone && self.decide(at) == Passed::More {
                    is_through = false;
                }
            }
        }
    }

    fn decide(&mut self, at: usize) -> Passed {
        let Asked { want, lock, is_crowded, .. } = self.asked[at];
        let outcome = match (want, self.held.obstacle(&lock).copied()) {
            (Want::Give, _) => {
                self.give(&lock);
                Outcome::Done
            }
            (Want::Test, None) => Outcome::Free,
            (Want::Test, Some(held)) => Outcome::Held(held),
            (Want::Try, Some(_)) => Outcome::Refused,
            (Want::Try | Want::Wait, None) => match self.held.take(&lock) {
                Ok(()) => Outcome::Done,
                Err(_) => Outcome::NoLocks,
            },
            (Want::Wait, Some(_)) if is_crowded => Outcome::NoLocks,
            (Want::Wait, Some(_)) => {
                let lets_go = lock.file.family == Family::Whole
                    && self.held.has(lock.file, lock.owner, lock.span);
                if lets_go {
                    self.give(&lock);
                }
                // Where nobody else could have it wait, it stays as it is until the lock is free.
                if self.leader != Leader::Old {
                    self.begin_yield(lock.file);
                } else if lets_go {
                    return Passed::More;
                }
                return Passed::Nothing;
            }
        };
        self.asked[at].stage = self.asked[at].ends(outcome);
        Passed::Nothing
    }

    fn begin_yield(&mut self, file: File) {
        let alone = self.alone_at(file).and_then(|at| self.alone.at_mut(at));
        if let Some(alone) = alone.filter(|alone| !alone.is_yielding) {
            alone.is_yielding = true;
            self.yields += 1;
            self.held.tell_of(file);
        }
    }

    /// What is to be said to the leader next. To be asked only when all that was said before is
    /// answered.
    pub fn poll_batch(&mut self) -> Batch {
        let mut batch = Batch::new();
        if self.leader == Leader::Hears {
            self.report(&mut batch);
        }
        if self.leader != Leader::Knows {
            return batch;
        }
        self.make_room();
        self.say_yields(&mut batch);
        for at in 0..self.asked.len() {
            // One of them may need two.
            if batch.capacity() - batch.len() < 2 {
                break;
            }
            let asked = self.asked[at];
            match asked.stage {
                Stage::New if self.alone_at(asked.lock.file).is_none() => self.send(at, &mut batch),
                Stage::Parked if asked.is_cancelled => {
                    self.asked[at].stage = Stage::Cancelling;
                    say(&mut batch, Ask::Cancel, asked.number, &asked.lock);
                }
                Stage::New
                | Stage::Sent
                | Stage::Parked
                | Stage::Cancelling
                | Stage::Doubted(_)
                | Stage::Over(_) => {}
            }
        }
        batch
    }

    /// Says what is held, as far as it fits.
    fn report(&mut self, batch: &mut Batch) {
        while !batch.is_full() {
            let next = self.alone.all().find(|(_, alone)| !alone.told).map(|(at, _)| at);
            if let Some(alone) = next.and_then(|at| self.alone.at_mut(at)) {
                alone.told = true;
                say(batch, Ask::Alone, 0, &FileLock { file: alone.file, ..FileLock::NONE });
            } else if let Some(lock) = self.held.untold(None) {
                say(batch, Ask::Held, 0, &lock);
            } else {
                self.leader = Leader::Knows;
                say(batch, Ask::Reported, 0, &FileLock::NONE);
                return;
            }
        }
    }

    /// Yields files, first such as nobody has locked, if there are too many to decide about.
    fn make_room(&mut self) {
        while self.alone.len() - self.yields > self.limits.files {
            let staying = self.alone.all().filter(|(_, alone)| !alone.is_yielding);
            let is_used = |file| self.held.of(file).next().is_some();
            let next = staying.map(|(_, alone)| alone.file).min_by_key(|file| is_used(*file));
            let Some(file) = next else { return };
            self.begin_yield(file);
        }
    }

    fn say_yields(&mut self, batch: &mut Batch) {
        while self.yields > 0 && !batch.is_full() {
            let yielding = self.alone.all().find(|(_, alone)| alone.is_yielding);
            let Some((at, &Alone { file, .. })) = yielding else { return };
            match self.held.untold(Some(file)) {
                Some(_) if is_active(Mutant::FileLocksLostInYield) => {}
                Some(lock) => say(batch, Ask::Held, 0, &lock),
                None => {
                    self.alone.take(at);
                    self.yields -= 1;
                    say(batch, Ask::Yield, 0, &FileLock { file, ..FileLock::NONE });
                }
            }
        }
    }

    fn send(&mut self, at: usize, batch: &mut Batch) {
        let Asked { number, want, lock, lets_go, .. } = self.asked[at];
        let what = match want {
            Want::Try => Ask::Try,
            Want::Test => Ask::Test,
            Want::Give => Ask::Give,
            Want::Wait if lock.file.family == Family::Ranges => Ask::Wait,
            Want::Wait if lets_go => {
                self.give(&lock);
                say(batch, Ask::Give, 0, &lock);
                Ask::Wait
            }
            Want::Wait if self.held.has(lock.file, lock.owner, Span::ALL) => Ask::Try,
            Want::Wait => Ask::Wait,
        };
        // There must be a place for the file, if the mount is to decide.
        if self.alone.room() >= FILE_LOCKS_MAX as u32 || want == Want::Give {
            self.asked[at].stage = Stage::Sent;
            say(batch, what, number, &lock);
        }
    }

    /// The leader has answered, or says something unasked.
    pub fn handle(&mut self, told: &Message<Tell>) -> Result<(), Violation> {
        if told.what == Tell::Recall {
            self.begin_yield(told.lock.file);
            return Ok(());
        }
        if told.request == 0 {
            return match told.what {
                Tell::Decide => self.on_crowded(told.lock.file),
                _ => Ok(()),
            };
        }
        let is_it = |asked: &Asked| {
            asked.number == told.request
                && matches!(asked.stage, Stage::Sent | Stage::Parked | Stage::Cancelling)
        };
        match self.asked.iter().position(is_it) {
            Some(at) if self.asked[at].id.is_none() && told.what == Tell::Granted => {
                self.on_unwanted(at)
            }
            Some(at) => {
                self.asked[at].stage = self.judge(at, told)?;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Where a request is after what the leader has said of it.
    fn judge(&mut self, at: usize, told: &Message<Tell>) -> Result<Stage, Violation> {
        let Asked { want, lock, stage, is_cancelled, .. } = self.asked[at];
        let outcome = match told.what {
            Tell::Granted => {
                // There was room for it when it was asked for.
                self.held.take(&lock).map_err(|_| Violation)?;
                Outcome::Done
            }
            Tell::Refused | Tell::Done if stage == Stage::Cancelling => Outcome::Interrupted,
            Tell::Refused if want == Want::Wait && !is_cancelled => {
                self.asked[at].lets_go = true;
                return Ok(Stage::New);
            }
            Tell::Refused if self.asked[at].doubts() => {
                self.asked[at].was_refused = true;
                return Ok(Stage::Doubted(None));
            }
            Tell::Refused if want == Want::Test => Outcome::Held(told.lock),
            Tell::Refused => Outcome::Refused,
            Tell::Done => {
                // What was granted before and heard of since is given up, too.
                self.held.give(&lock).map_err(|_| Violation)?;
                Outcome::Done
            }
            Tell::Free => Outcome::Free,
            Tell::Waits => return Ok(Stage::Parked),
            Tell::Decide => {
                if self.alone_at(lock.file).is_none() {
                    self.put_alone(lock.file)?;
                }
                if !is_cancelled {
                    return Ok(Stage::New);
                }
                Outcome::Interrupted
            }
            Tell::Full => Outcome::NoLocks,
            Tell::Deadlock => Outcome::Deadlock,
            Tell::Recall => return Err(Violation),
        };
        Ok(self.asked[at].ends(outcome))
    }

    fn put_alone(&mut self, file: File) -> Result<(), Violation> {
        // There is a place for each file that was asked about.
        let put = self.alone.put(Alone { file, is_yielding: false, told: true });
        put.map(drop).ok_or(Violation)
    }

    /// The leader had no room for a file's locks: the mount goes on deciding alone.
    fn on_crowded(&mut self, file: File) -> Result<(), Violation> {
        if self.alone_at(file).is_some() {
            return Err(Violation);
        }
        self.put_alone(file)?;
        for asked in self.asked.iter_mut().filter(|asked| asked.lock.file == file) {
            asked.is_crowded = true;
        }
        Ok(())
    }

    /// What was granted to somebody who has gone goes back, unless the same owner has some of it,
    /// or asks for something: then all goes when he closes the file.
    fn on_unwanted(&mut self, at: usize) -> Result<(), Violation> {
        let Asked { lock, number, .. } = self.asked[at];
        let had = self.held.has(lock.file, lock.owner, lock.span);
        self.held.take(&lock).map_err(|_| Violation)?;
        let asks = |asked: &Asked| {
            asked.lock.file == lock.file
                && asked.lock.owner == lock.owner
                && asked.number != number
                && !matches!(asked.stage, Stage::Over(_))
        };
        if !had && !self.asked.iter().any(asks) {
            self.asked[at].want = Want::Give;
            self.asked[at].stage = Stage::New;
            self.give(&lock);
        } else {
            self.asked[at].stage = Stage::Over(Outcome::Done);
        }
        Ok(())
    }

    /// The next answer for a program; without the lease only what it needs no lease for.
    pub fn poll_answer(&mut self, has_lease: bool) -> Option<(AskId, Outcome)> {
        let mut at = 0;
        while let Some(asked) = self.asked.get(at) {
            match (asked.stage, asked.id) {
                (Stage::Over(_), None) => drop(self.asked.remove(at)),
                (Stage::Over(outcome), Some(id))
                    if has_lease || matches!(outcome, Outcome::Interrupted | Outcome::Lost) =>
                {
                    self.asked.remove(at);
                    return Some((id, outcome));
                }
                _ => at += 1,
            }
        }
        None
    }

    /// What its programs hold.
    pub fn held(&self) -> impl Iterator<Item = &FileLock> {
        self.held.all()
    }
}

fn say(batch: &mut Batch, what: Ask, request: u64, lock: &FileLock) {
    let pushed = batch.push(Message { what, request, lock: *lock });
    assert!(pushed.is_ok(), "room was looked for");
}

impl FileLock {
    /// What stands where there is none.
    pub(super) const NONE: FileLock = FileLock {
        file: File { ino: Ino(0), family: Family::Ranges },
        owner: Owner { client: ClientId(0), id: 0 },
        kind: Kind::Shared,
        span: Span::ALL,
        pid: 0,
        handle: 0,
    };
}
