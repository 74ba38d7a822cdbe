//! Runs a node: any thread may call into it and have it work, and one thread turns its pump for
//! what comes from elsewhere.
//!
//! ```text
//!   owner's threads --- Handle::work ---> [ lock: node ] <--- pump thread
//!        act, step, actions, send                             turn, Owner::collect
//!        ring, if it must turn earlier                        unlock, Owner::deliver
//!                                                             sleep: bell, sockets, deadline
//! ```
//!
//! A thread of the device that has made a transfer takes the turn that follows in the pump thread's
//! stead, and then makes the transfer which that has led to.
//!
//! # Invariants
//!
//! * The node is touched only under its lock. Whoever holds it does a bounded amount of work, and
//!   never waits for a transfer or a peer; nobody holds it who sleeps or delivers.
//! * The lock is handed on in order of arrival: a pump with always more to do starves nobody, and
//!   nobody starves it.
//! * What the node wants done is done under the same lock as the step that led to it, by whichever
//!   thread had it step. So requests to the device and bytes to a peer leave in the node's order.
//! * Nothing is left lying. The pump thread promises, under the lock, when its next turn begins at
//!   the latest. Who has had the node work rings the bell if it wants a turn before that, and
//!   lowers the promise, which the bell keeps; who has only called into it rings always.
//!   A completion is followed by a turn or a ring, and the system tells of sockets.
//! * The owner is in one turn at a time, and has delivered before it collects again.
//!
//! # Order of locks
//!
//! The node's lock comes after all locks of its owner: take what you need first, then call
//! [`Handle::with`] or [`Handle::work`], and take nothing inside. What [`Owner::collect`] does
//! happens under the node's lock as well, so it takes no locks but such as are never held while
//! calling into the node. [`Owner::deliver`] is called with nothing held.
//!
//! What this module deliberately doesn't know: any kind of node, and what its owner wants from it.

use crate::platform::clock::BootClock;
use crate::platform::disk::FileDevice;
use crate::platform::net::TcpNetwork;
use crate::platform::wait::{Bell, wait};
use crate::sys::log::Forwarder;
use outrider_core::node::Node;
use outrider_core::pump::{Pump, Wake};
use outrider_core::trace::Traced;
use outrider_hal::{Clock, Instant};
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

/// A node on this system.
pub type HostedPump<N> = Pump<'static, N, FileDevice, TcpNetwork, BootClock>;

/// What the pump does after a turn, as its owner says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Another turn at once: the owner has called into the node.
    Again,
    /// It sleeps, if the node has nothing to do.
    Sleep,
    /// The same, but until then at the latest.
    SleepUntil(Instant),
    /// It ends. The node is not driven any more.
    End,
}

/// Whom a node is driven for.
pub trait Owner<N>: Send + 'static {
    /// Looks at the node after a turn, and takes what it has for its owner. The node is locked: no
    /// waiting, no locks that are ever held around a call into the node.
    fn collect(&mut self, now: Instant, node: &mut N) -> Next;

    /// Passes on what was collected, with the node unlocked. The node waits meanwhile.
    fn deliver(&mut self);
}

struct Shared<N> {
    /// Held only while waiting for `driven`, so that those who wait get it in turn: who has just
    /// let go of the node finds this taken by the one who waits.
    queue: Mutex<()>,
    driven: Mutex<Driven<N>>,
    bell: Bell,
}

struct Driven<N> {
    pump: HostedPump<N>,
    turns_by: TurnsBy,
    forwarder: Forwarder,
}

impl<N: Node<'static> + Traced<'static>> Driven<N> {
    /// Queues the node's debug events for the log.
    fn forward_trace(&mut self) {
        self.forwarder.forward(self.pump.node_mut());
    }
}

/// When the pump thread's next turn begins at the latest, if nothing wakes it. The order is that of
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TurnsBy {
    /// It is on its way.
    Now,
    At(Instant),
    Never,
}

impl From<Wake> for TurnsBy {
    fn from(wake: Wake) -> TurnsBy {
        match wake {
            Wake::Now => TurnsBy::Now,
            Wake::At(at) => TurnsBy::At(at),
            Wake::Event => TurnsBy::Never,
        }
    }
}

/// Steps that a thread has the node make for one call. What takes more is the pump thread's, so
/// that nobody who waits for an answer does long work for others first.
const STEPS: u32 = 4;

impl<N> Shared<N> {
    fn lock(&self) -> MutexGuard<'_, Driven<N>> {
        // Who panics in a call into the node leaves it as the node was: that is for tests only, the
        // program aborts.
        let queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let driven = self.driven.lock().unwrap_or_else(PoisonError::into_inner);
        drop(queue);
        driven
    }
}

/// Calls into a node that a [`Runner`] drives, from any thread.
pub struct Handle<N>(Arc<Shared<N>>);

impl<N> Clone for Handle<N> {
    fn clone(&self) -> Handle<N> {
        Handle(Arc::clone(&self.0))
    }
}

impl<N: Node<'static> + Traced<'static>> Handle<N> {
    /// Calls into the node, with the time, and sees to it that a turn follows. Short: the node
    /// stands still meanwhile.
    pub fn with<R>(&self, act: impl FnOnce(&mut N, Instant) -> R) -> R {
        let mut driven = self.0.lock();
        let now = driven.pump.clock_mut().now();
        let result = act(driven.pump.node_mut(), now);
        driven.forward_trace();
        drop(driven);
        self.0.bell.ring();
        result
    }

    /// Calls into the node, with the time, and has it do what that leads to: at once and in this
    /// thread, unless that is much. `see` is shown the node after each step, to take what it has
    /// for its owner.
    pub fn work<R>(&self, act: impl FnOnce(&mut N, Instant) -> R, see: impl FnMut(&mut N)) -> R {
        let mut driven = self.0.lock();
        let now = driven.pump.clock_mut().now();
        let result = act(driven.pump.node_mut(), now);
        let wanted = TurnsBy::from(driven.pump.follow_up(STEPS, see));
        driven.pump.device_mut().start();
        driven.forward_trace();
        let rings = wanted < driven.turns_by;
        driven.turns_by = driven.turns_by.min(wanted);
        drop(driven);
        if rings {
            self.0.bell.ring();
        }
        result
    }

    /// Sees to it that a turn follows, for an owner that has something to say in
    /// [`Owner::collect`].
    pub fn wake(&self) {
        self.0.bell.ring();
    }
}

/// A node with the thread that drives it.
pub struct Runner<N> {
    handle: Handle<N>,
    thread: JoinHandle<io::Result<()>>,
}

impl<N: Node<'static> + Traced<'static> + Send + 'static> Runner<N> {
    /// Starts to drive a node. The bell is the one its device rings.
    ///
    /// # Errors
    ///
    /// If there is no thread to be had.
    pub fn start(pump: HostedPump<N>, bell: Bell, owner: impl Owner<N>) -> io::Result<Runner<N>> {
        let mut driven = Driven { pump, turns_by: TurnsBy::Now, forwarder: Forwarder::default() };
        driven.forward_trace();
        let driven = Mutex::new(driven);
        let shared = Arc::new(Shared { queue: Mutex::new(()), driven, bell });
        let handle = Handle(Arc::clone(&shared));
        let thread = std::thread::Builder::new()
            .name("node".to_owned())
            .spawn(move || drive(&shared, owner))?;
        Ok(Runner { handle, thread })
    }

    /// To call into the node.
    #[must_use]
    pub fn handle(&self) -> Handle<N> {
        self.handle.clone()
    }

    /// Waits until the owner has ended it.
    ///
    /// # Errors
    ///
    /// When the system could not tell any more what has become ready.
    pub fn join(self) -> io::Result<()> {
        match self.thread.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

/// What it takes to have a turn.
struct Turns<N, O> {
    shared: Arc<Shared<N>>,
    owner: O,
    /// The owner has said so.
    ended: bool,
}

impl<N: Node<'static> + Traced<'static>, O: Owner<N>> Turns<N, O> {
    /// Turns the pump, and says when it must be turned again.
    fn turn(owner: &mut O, driven: &mut Driven<N>) -> Option<TurnsBy> {
        let wake = TurnsBy::from(driven.pump.turn());
        let now = driven.pump.clock_mut().now();
        let next = owner.collect(now, driven.pump.node_mut());
        driven.forward_trace();
        match next {
            Next::End => None,
            Next::Again => Some(TurnsBy::Now),
            Next::Sleep => Some(wake),
            Next::SleepUntil(until) => Some(wake.min(TurnsBy::At(until))),
        }
    }

    /// A turn of the pump thread; when its next one is, if there is one.
    fn take(&mut self) -> io::Result<Option<TurnsBy>> {
        if self.ended {
            return Ok(None);
        }
        let mut driven = self.shared.lock();
        driven.pump.network_mut().refresh()?;
        let turns_by = Self::turn(&mut self.owner, &mut driven);
        self.ended = turns_by.is_none();
        let Some(turns_by) = turns_by else { return Ok(None) };
        driven.pump.device_mut().start_and_await();
        driven.turns_by = turns_by;
        drop(driven);
        self.owner.deliver();
        Ok(Some(turns_by))
    }

    /// A few turns of another thread; whether the pump thread may sleep on.
    fn stand_in(&mut self) -> bool {
        for _ in 0..STAND_IN_TURNS {
            if self.ended {
                break;
            }
            let mut driven = self.shared.lock();
            let wanted = Self::turn(&mut self.owner, &mut driven);
            self.ended = wanted.is_none();
            let Some(wanted) = wanted else { break };
            driven.pump.device_mut().start();
            let is_in_time = driven.turns_by <= wanted;
            drop(driven);
            self.owner.deliver();
            if wanted != TurnsBy::Now {
                return is_in_time;
            }
        }
        false
    }
}

/// Turns that a thread of the device takes in a row: the node hears in a second one that its bytes
/// were sent.
const STAND_IN_TURNS: u32 = 2;

fn drive<N: Node<'static> + Traced<'static> + Send + 'static>(
    shared: &Arc<Shared<N>>,
    owner: impl Owner<N>,
) -> io::Result<()> {
    let turns = Turns { shared: Arc::clone(shared), owner, ended: false };
    let turns = Arc::new(Mutex::new(Some(turns)));
    let (lent, bell) = (Arc::clone(&turns), shared.bell.clone());
    let mut driven = shared.lock();
    driven.pump.device_mut().follow_with(move || {
        if !lent.try_lock().is_ok_and(|mut turns| turns.as_mut().is_some_and(Turns::stand_in)) {
            bell.ring();
        }
    });
    let sockets = driven.pump.network_mut().readiness();
    let ring = driven.pump.device_mut().readiness();
    drop(driven);
    let sources: Vec<_> = ring.iter().chain([&sockets]).map(AsFd::as_fd).collect();
    let turns = || turns.lock().unwrap_or_else(PoisonError::into_inner);
    let run = || loop {
        let until = match turns().as_mut().map_or(Ok(None), Turns::take)? {
            None => return Ok(()),
            Some(TurnsBy::Now) => continue,
            Some(TurnsBy::At(at)) => Some(at),
            Some(TurnsBy::Never) => None,
        };
        wait(&shared.bell, &sources, BootClock.now(), until)?;
    };
    let result = run();
    // The owner ends here, and the device's threads keep nothing of the node.
    *turns() = None;
    result
}

#[cfg(test)]
mod tests {
    use super::{HostedPump, Next, Owner, Runner};
    use crate::platform::clock::BootClock;
    use crate::platform::disk::{Access, FileDevice};
    use crate::platform::memory::region;
    use crate::platform::net::TcpNetwork;
    use crate::platform::wait::Bell;
    use outrider_core::arena::Arena;
    use outrider_core::node::{Action, Event, More, Node};
    use outrider_core::pump::{Pump, PumpLimits};
    use outrider_core::trace::{Filter, Traced, Tracer};
    use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Instant, StreamId, Tag};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    /// Wakes when it is told to, and reads a block when it is told to.
    #[derive(Default)]
    struct Sleeper {
        wakes_at: Option<Instant>,
        woke: bool,
        reads: Option<&'static mut Block>,
        read: bool,
        tracer: Tracer<'static>,
    }

    impl Traced<'static> for Sleeper {
        fn tracer(&mut self) -> &mut Tracer<'static> {
            &mut self.tracer
        }

        fn set_trace_filter(&mut self, now: Instant, filter: Filter) {
            self.tracer.set_filter(now, filter);
        }
    }

    impl Node<'static> for Sleeper {
        fn handle(&mut self, _: Instant, event: Event<'static>) {
            self.read |= matches!(event, Event::Completed(_));
        }

        fn step(&mut self, now: Instant) -> More {
            if self.wakes_at.is_some_and(|at| at <= now) {
                (self.wakes_at, self.woke) = (None, true);
            }
            More::No
        }

        fn poll_action(&mut self) -> Option<Action<'static>> {
            let op = BlockOp::Read(BlockNo(0), self.reads.take()?);
            Some(Action::Block(BlockRequest { tag: Tag(0), op }))
        }

        fn poll_timeout(&self) -> Option<Instant> {
            self.wakes_at
        }

        fn recv_space(&mut self, _: StreamId) -> &mut [u8] {
            &mut []
        }

        fn send_bytes(&self, _: StreamId) -> &[u8] {
            &[]
        }
    }

    /// Counts turns, and ends it when it is told to.
    #[derive(Clone, Default)]
    struct Counting {
        turns: Arc<AtomicU32>,
        ends: Arc<AtomicU32>,
    }

    impl Owner<Sleeper> for Counting {
        fn collect(&mut self, _: Instant, _: &mut Sleeper) -> Next {
            self.turns.fetch_add(1, Ordering::SeqCst);
            if self.ends.load(Ordering::SeqCst) > 0 { Next::End } else { Next::Sleep }
        }

        fn deliver(&mut self) {}
    }

    fn eventually(what: &str, mut is_so: impl FnMut() -> bool) {
        for _ in 0..10_000 {
            if is_so() {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        panic!("{what}: never");
    }

    #[test]
    fn the_pump_thread_is_woken_for_an_earlier_deadline_and_not_for_every_call() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let bell = Bell::new().unwrap();
        let device = FileDevice::open(file.path(), Access::ReadWrite, bell.clone()).unwrap();
        let mut arena = Arena::new(region(1 << 16).unwrap()).unwrap();
        let (node, network) = (Sleeper::default(), TcpNetwork::new().unwrap());
        let limits = PumpLimits::DEFAULT;
        let pump = Pump::new(node, device, network, BootClock, limits, &mut arena);
        let pump: HostedPump<Sleeper> = pump.unwrap_or_else(|error| panic!("{error:?}"));
        let owner = Counting::default();
        let runner = Runner::start(pump, bell, owner.clone()).unwrap();
        let handle = runner.handle();
        let turns = || owner.turns.load(Ordering::SeqCst);
        let wakes_after = |time| {
            let act = |node: &mut Sleeper, now: Instant| node.wakes_at = Some(now.plus(time));
            handle.work(act, |_| {});
        };

        eventually("the first turn", || turns() > 0);
        wakes_after(Duration::from_secs(1000));
        eventually("a turn for the first deadline", || turns() > 1);
        let before = turns();
        for later in 1001..1101 {
            wakes_after(Duration::from_secs(later));
            std::thread::sleep(Duration::from_millis(1));
        }
        // It looks at its deadline once in a second.
        assert!(turns() < before + 10, "it was woken for later deadlines");

        wakes_after(Duration::from_millis(20));
        eventually("the earlier deadline", || handle.work(|node, _| node.woke, |_| {}));

        let block = Box::leak(Box::new(Block([0; 4096])));
        handle.work(|node, _| node.reads = Some(block), |_| {});
        eventually("the block", || handle.work(|node, _| node.read, |_| {}));

        owner.ends.store(1, Ordering::SeqCst);
        handle.wake();
        runner.join().unwrap();
    }
}
