//! The operations at work: requests of the platform, and deletions of what nobody uses any more.
//!
//! ```text
//!            begin             run: waits             woken
//!    Free ---------> Ready <--------------> Parked ---------> Ready
//!     ^                |
//!     |                | run: over, or the platform's turn
//!     |                v                                 resumed
//!     +----- Said (an answer to be taken) ---> Away -------------------> Ready
//!             over                        moving data, asking
//! ```
//!
//! # Invariants
//!
//! * The oldest that can run runs first, so each gets its turn, and those that wait for one thing
//!   get it in the order in which they came.
//! * What tells slots apart is kept beside them, so that looking for one touches few bytes. Each
//!   step asks for many sorts: where the [`Census`] has none, no slot is looked at.
//!
//! What this module deliberately doesn't know: what an operation does.

use crate::arena::{Arena, ArenaFull};
use crate::client::fs::Task;
use crate::client::items::{Key, Range};
use crate::client::op::{
    self, Caller, Lent, Op, OpError, Reply, Request, Stretch, Transfer, Valid,
};
use crate::file_locks::client::Closing;
use crate::format::Ino;
use crate::format::item::Time;
use outrider_hal::Instant;

/// What a parked operation waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Park {
    /// A fill; and whether the reader has taken it.
    Fill { at: Key, range: Range, asked: bool },
    /// A transaction to become durable.
    Durable,
    /// Its changes to be durable, by the journal or by a transaction.
    Synced { data_only: bool },
    /// The end of the copying for a snapshot.
    Snapshot,
    /// A lock.
    Lock,
    /// The kernel to have forgotten the names in these directories.
    Recall([Option<Ino>; 2]),
    /// The leader to hear that locks of a file have ended with a close.
    Closing(Closing),
    /// The end of another operation.
    Busy,
    /// Numbers for inodes.
    Inos,
    /// Blocks for file data.
    Blocks,
    /// Newer numbers of the volume.
    Statfs,
    /// These to say that so many blocks are free; until this time.
    Space { blocks: u64, until: Instant },
    /// Bytes being set to zero on the device.
    Zeroing,
    /// A server to have so many edits, which only the journal has, and then what follows.
    Recorded { edits: u64 },
    /// The answer to this question for a root, and then part of a feed of changes.
    Feed { question: u64 },
    /// That part, which the reader is at.
    Reading,
    /// This time: then it is tried again.
    Until(Instant),
}

/// Where a slot is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Free,
    Ready,
    Parked(Park),
    /// There is something to say to the platform: [`Body::say`].
    Said,
    /// The platform moves data.
    Moving,
    /// The platform answers a question about the caller.
    Asking,
}

/// What is to be said to the platform.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and transfers are the usual case")]
pub(super) enum Say {
    Done(Result<Reply, OpError>),
    Transfer(Transfer),
    Ask(op::Question),
}

/// Whether somebody still waits for the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Signal {
    /// Nobody has said otherwise.
    None,
    /// A signal has come: it goes on until this time.
    Due(Instant),
    /// That time has come: it ends where it can.
    Over,
}

#[derive(Debug, Clone, Copy)]
struct State {
    stage: Stage,
    /// Which of all operations it is.
    age: u64,
    id: op::RequestId,
}

/// How many slots there are of the sorts that each step asks for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Census {
    ready: usize,
    parked: usize,
    said: usize,
    signalled: usize,
}

impl Census {
    fn of(&mut self, stage: &Stage) -> Option<&mut usize> {
        match stage {
            Stage::Ready => Some(&mut self.ready),
            Stage::Parked(_) => Some(&mut self.parked),
            Stage::Said => Some(&mut self.said),
            Stage::Free | Stage::Moving | Stage::Asking => None,
        }
    }
}

/// An operation.
pub(super) struct Body<'m> {
    pub(super) request: Request<&'m mut [u8]>,
    pub(super) task: Task,
    pub(super) say: Option<Say>,
    signal: Signal,
    /// What it says rests on no lease: it was ended for a signal, or tells what is under no lock.
    pub(super) unleased: bool,
    /// What may be believed of what it says.
    pub(super) valid: Valid,
    pub(super) has_awaited_lock: bool,
    /// What is deleted, if it is a deletion.
    pub(super) deletes: Option<Ino>,
    /// What is to be set to zero on the device for it.
    pub(super) zero: Option<Stretch>,
    /// How often something it needs could not be read.
    pub(super) failures: u8,
}

impl Body<'_> {
    fn idle() -> Self {
        let (caller, now) = (Caller::new(0, 0, 0), Time::default());
        let request = Request { caller, now, op: Op::Statfs, lent: None };
        Body {
            request,
            task: Task::answer(),
            say: None,
            signal: Signal::None,
            unleased: false,
            valid: Valid::default(),
            has_awaited_lock: false,
            deletes: None,
            zero: None,
            failures: 0,
        }
    }
}

/// The slots.
pub(super) struct Slots<'m> {
    states: &'m mut [State],
    bodies: &'m mut [Body<'m>],
    /// How many of them are for requests; those behind are for deletions.
    requests: usize,
    ages: u64,
    /// Slots that are not free.
    used: usize,
    census: Census,
    /// Those for requests are free from this one on. The first that is free is taken, so it is
    /// small.
    reach: usize,
}

impl<'m> Slots<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        requests: u32,
        deletions: u32,
    ) -> Result<Slots<'m>, ArenaFull> {
        let count = requests + deletions;
        let free = State { stage: Stage::Free, age: 0, id: op::RequestId(0) };
        Ok(Slots {
            states: arena.slice(count, |_| free)?,
            bodies: arena.slice(count, |_| Body::idle())?,
            requests: requests as usize,
            ages: 0,
            used: 0,
            census: Census::default(),
            reach: 0,
        })
    }

    /// How many are at work.
    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// How many there are.
    pub(super) fn count(&self) -> u32 {
        self.states.len() as u32
    }

    /// Takes a request, if there is a free slot. The last is kept for what is urgent.
    #[expect(clippy::result_large_err, reason = "there is no heap, and its owner gets it back")]
    pub(super) fn begin(
        &mut self,
        id: op::RequestId,
        is_urgent: bool,
        request: Request<&'m mut [u8]>,
    ) -> Result<usize, Request<&'m mut [u8]>> {
        let usable = self.requests - usize::from(!is_urgent);
        let free = self.states[..usable].iter().position(|at| at.stage == Stage::Free);
        let Some(at) = free else { return Err(request) };
        self.enter(at, id);
        self.reach = self.reach.max(at + 1);
        self.bodies[at].request = request;
        Ok(at)
    }

    /// Begins a deletion; says whether there was a free slot.
    pub(super) fn begin_deletion(&mut self, ino: Ino) -> bool {
        self.begin_background(ino, Task::delete(ino))
    }

    /// Begins a task that frees space of an inode, in a slot for deletions, if one is free.
    pub(super) fn begin_background(&mut self, ino: Ino, task: Task) -> bool {
        let mut states = self.states.iter().enumerate().skip(self.requests);
        let Some((at, _)) = states.find(|(_, state)| state.stage == Stage::Free) else {
            return false;
        };
        self.enter(at, op::RequestId(0));
        self.bodies[at].task = task;
        self.bodies[at].deletes = Some(ino);
        true
    }

    /// Whether a deletion could begin.
    pub(super) fn has_room_for_deletion(&self) -> bool {
        self.states.iter().skip(self.requests).any(|state| state.stage == Stage::Free)
    }

    /// Inodes that are being deleted.
    pub(super) fn deleting(&self) -> impl Iterator<Item = Ino> + '_ {
        self.bodies[self.requests.min(self.bodies.len())..].iter().filter_map(|body| body.deletes)
    }

    fn enter(&mut self, at: usize, id: op::RequestId) {
        self.ages += 1;
        self.used += 1;
        (self.states[at].age, self.states[at].id) = (self.ages, id);
        self.bodies[at] = Body::idle();
        self.stand(at, Stage::Ready);
    }

    /// Frees a slot; what it was lent is given back.
    pub(super) fn end(&mut self, at: usize) -> Option<Lent<&'m mut [u8]>> {
        self.used -= 1;
        self.census.signalled -= usize::from(self.bodies[at].signal != Signal::None);
        self.stand(at, Stage::Free);
        debug_assert!(self.used > 0 || self.census == Census::default());
        let last = self.states[..self.reach].iter().rposition(|at| at.stage != Stage::Free);
        self.reach = last.map_or(0, |last| last + 1);
        let body = &mut self.bodies[at];
        (body.signal, body.deletes) = (Signal::None, None);
        body.request.lent.take()
    }

    /// A signal has come for it: it is to end by then, unless one has come before.
    pub(super) fn signal(&mut self, at: usize, due: Instant) {
        if self.bodies[at].signal == Signal::None {
            self.bodies[at].signal = Signal::Due(due);
            self.census.signalled += 1;
        }
    }

    /// The first operation that waits for a lock and of which this is true.
    pub(super) fn waits_for_lock(&self, is_meant: impl Fn(&Body<'m>) -> bool) -> Option<usize> {
        let mut waiting = self.parked().filter(|(_, _, park)| **park == Park::Lock);
        waiting.find(|(at, _, _)| is_meant(&self.bodies[*at])).map(|(at, _, _)| at)
    }

    pub(super) fn body(&mut self, at: usize) -> &mut Body<'m> {
        &mut self.bodies[at]
    }

    pub(super) fn stage(&self, at: usize) -> Stage {
        self.states[at].stage
    }

    pub(super) fn stand(&mut self, at: usize, stage: Stage) {
        self.census.of(&self.states[at].stage).into_iter().for_each(|count| *count -= 1);
        self.census.of(&stage).into_iter().for_each(|count| *count += 1);
        self.states[at].stage = stage;
    }

    pub(super) fn id(&self, at: usize) -> op::RequestId {
        self.states[at].id
    }

    /// Slots that may be at work.
    fn places(&self) -> impl Iterator<Item = usize> + use<> {
        (0..self.reach).chain(self.requests..self.states.len())
    }

    /// Those that are not free.
    fn at_work(&self) -> impl Iterator<Item = (usize, &State)> {
        let states = self.places().map(|at| (at, &self.states[at]));
        states.filter(|(_, at)| !matches!(at.stage, Stage::Free))
    }

    /// Those that are parked, with their ages.
    fn parked(&self) -> impl Iterator<Item = (usize, u64, &Park)> {
        let parked = self.at_work().filter_map(|(at, state)| match &state.stage {
            Stage::Parked(park) => Some((at, state.age, park)),
            Stage::Free | Stage::Ready | Stage::Said | Stage::Moving | Stage::Asking => None,
        });
        parked.take(self.census.parked)
    }

    /// The slot of a request at work.
    pub(super) fn find(&self, id: op::RequestId) -> Option<usize> {
        let mut requests = self.at_work().filter(|(at, _)| *at < self.requests);
        requests.find(|(_, state)| state.id == id).map(|(at, _)| at)
    }

    /// The oldest of those whose stage is of this sort.
    pub(super) fn oldest(&self, sort: impl Fn(&Stage) -> bool) -> Option<usize> {
        let of_sort = self.at_work().filter(|(_, at)| sort(&at.stage));
        of_sort.min_by_key(|(_, at)| at.age).map(|(at, _)| at)
    }

    /// The oldest that can run.
    pub(super) fn oldest_ready(&self) -> Option<usize> {
        (self.census.ready > 0).then(|| self.oldest(|stage| matches!(stage, Stage::Ready)))?
    }

    /// The oldest that has something to say.
    pub(super) fn oldest_said(&self) -> Option<usize> {
        (self.census.said > 0).then(|| self.oldest(|stage| matches!(stage, Stage::Said)))?
    }

    /// The oldest that waits for something of this sort.
    pub(super) fn oldest_parked(&self, sort: impl Fn(&Park) -> bool) -> Option<usize> {
        let of_sort = self.parked().filter(|(_, _, park)| sort(park));
        of_sort.min_by_key(|(_, age, _)| *age).map(|(at, _, _)| at)
    }

    /// The oldest that has something to say for which no lease is needed.
    pub(super) fn oldest_unleased(&self) -> Option<usize> {
        let unleased = self
            .at_work()
            .filter(|(at, state)| state.stage == Stage::Said && self.bodies[*at].unleased);
        unleased.min_by_key(|(_, at)| at.age).map(|(at, _)| at)
    }

    /// Looks which of those that a signal has met should have ended by now. One of them that can
    /// end: neither the platform nor the device has a part in it at the moment.
    pub(super) fn overdue(
        &mut self,
        now: Instant,
        ends: impl Fn(&Body<'_>) -> bool,
    ) -> Option<usize> {
        if self.census.signalled == 0 {
            return None;
        }
        for at in 0..self.reach {
            let body = &mut self.bodies[at];
            match body.signal {
                Signal::Due(due) if due <= now => body.signal = Signal::Over,
                Signal::None | Signal::Due(_) | Signal::Over => {}
            }
            let rests = match self.states[at].stage {
                Stage::Ready => true,
                Stage::Parked(park) => park != Park::Zeroing,
                Stage::Said => !matches!(body.say, Some(Say::Done(_))),
                Stage::Free | Stage::Moving | Stage::Asking => false,
            };
            if rests && body.signal == Signal::Over && ends(body) {
                return Some(at);
            }
        }
        None
    }

    /// When the next of those that a signal has met is to end.
    pub(super) fn next_signal(&self) -> Option<Instant> {
        let signals = self.at_work().map(|(at, _)| self.bodies[at].signal);
        let signals = signals.filter(|signal| *signal != Signal::None).take(self.census.signalled);
        let due = signals.filter_map(|signal| match signal {
            Signal::None | Signal::Over => None,
            Signal::Due(due) => Some(due),
        });
        due.min()
    }

    /// The oldest that waits for bytes to be set to zero, which has not begun.
    pub(super) fn next_to_zero(&self) -> Option<usize> {
        let waiting = self
            .parked()
            .filter(|(at, _, park)| **park == Park::Zeroing && self.bodies[*at].zero.is_some());
        waiting.min_by_key(|(_, age, _)| *age).map(|(at, _, _)| at)
    }

    /// Lets those run that wait for something of this sort.
    pub(super) fn wake(&mut self, sort: impl Fn(&Park) -> bool) {
        if self.census.parked == 0 {
            return;
        }
        for at in self.places() {
            if matches!(&self.states[at].stage, Stage::Parked(park) if sort(park)) {
                self.stand(at, Stage::Ready);
            }
        }
    }

    /// Whether any waits for something of this sort.
    pub(super) fn waits(&self, sort: impl Fn(&Park) -> bool) -> bool {
        self.parked().any(|(_, _, park)| sort(park))
    }

    /// How many do.
    pub(super) fn waiting(&self, sort: impl Fn(&Park) -> bool) -> usize {
        self.parked().filter(|(_, _, park)| sort(park)).count()
    }

    /// The first time that one waits for.
    pub(super) fn next_time(&self) -> Option<Instant> {
        let time = |park: &Park| if let Park::Until(at) = park { Some(*at) } else { None };
        self.parked().filter_map(|(_, _, park)| time(park)).min()
    }
}
