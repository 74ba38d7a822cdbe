//! The event loop of a node. Any thread can call into the node and step it. The pump thread handles
//! I/O events and timers.
//!
//! ```text
//!   owner's threads --- Handle::work ---> [ lock: node ] <--- pump thread
//!        act, step, actions, send                             turn, Owner::collect
//!        wake, if a turn is due earlier                       unlock, Owner::deliver
//!                                                             sleep: waker, sockets, deadline
//! ```
//!
//! A *turn* is one iteration of the pump. After a transfer, a disk thread runs the next turn
//! inline, instead of the pump thread, and then executes the transfer that results from it.
//!
//! # Invariants
//!
//! * The node is accessed only under its lock. The holder does a bounded amount of work, and never
//!   waits for a transfer or a peer. No thread holds the lock while it sleeps or delivers.
//!   `docs/internals/cluster/lease-threads.md` lists the system calls that a turn may make.
//! * The lock is granted in order of arrival, so a busy pump and its callers cannot starve each
//!   other.
//! * The thread that steps the node executes the resulting actions before it unlocks. So device
//!   requests and network bytes leave in the node's order.
//! * No wake-up is lost. The pump thread records the deadline of its next turn in
//!   `Driven::next_turn`, under the lock. [`Handle::work`] lowers that deadline and wakes the pump
//!   thread if it needs an earlier turn; [`Handle::with`] always wakes it. Every completion is
//!   followed by a turn or a wake-up, and epoll reports socket events.
//! * The owner is in one turn at a time, and delivers before it collects again.
//!
//! # Lock order
//!
//! The node's lock comes after all locks of its owner: acquire those first, then call
//! [`Handle::with`] or [`Handle::work`], and acquire none inside. [`Owner::collect`] also runs
//! under the node's lock, so it may take only locks that are never held around a call into the
//! node. [`Owner::deliver`] is called without the node's lock.

use crate::platform::clock::BootClock;
use crate::platform::disk::FileDevice;
use crate::platform::net::TcpNetwork;
use crate::platform::wait::{Waker, wait};
use crate::sync::locked;
use crate::sys::log::Forwarder;
use outrider_core::node::Node;
use outrider_core::pump::{Pump, Wake};
use outrider_core::trace::Traced;
use outrider_hal::{Clock, Instant};
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

/// The pump of a node on Linux.
pub type HostedPump<N> = Pump<'static, N, FileDevice, TcpNetwork, BootClock>;

/// The owner's instruction to the pump after a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Run another turn at once: the owner has called into the node.
    Again,
    /// Sleep if the node is idle.
    Sleep,
    /// Like `Sleep`, with a deadline.
    SleepUntil(Instant),
    /// Stop driving the node.
    End,
}

/// The consumer of a node's output.
pub trait Owner<N>: Send + 'static {
    /// Inspects the node after a turn, and takes its output. The node is locked, so this must not
    /// block, or take a lock that is ever held around a call into the node.
    fn collect(&mut self, now: Instant, node: &mut N) -> Next;

    /// Passes on what was collected, with the node unlocked. The next turn waits for this to
    /// return.
    fn deliver(&mut self);
}

struct Shared<N> {
    /// Held only while waiting for `driven`, to make that lock fair: a thread that has just
    /// released the node queues here behind the current waiter.
    queue: Mutex<()>,
    driven: Mutex<Driven<N>>,
    waker: Waker,
}

struct Driven<N> {
    pump: HostedPump<N>,
    next_turn: NextTurn,
    forwarder: Forwarder,
}

impl<N: Node<'static> + Traced<'static>> Driven<N> {
    /// Queues the node's debug events for the log.
    fn forward_trace(&mut self) {
        self.forwarder.forward(self.pump.node_mut());
    }
}

/// The latest start of the pump thread's next turn, if nothing wakes it. Ordered by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NextTurn {
    /// The turn is about to start.
    Now,
    At(Instant),
    Never,
}

impl From<Wake> for NextTurn {
    fn from(wake: Wake) -> NextTurn {
        match wake {
            Wake::Now => NextTurn::Now,
            Wake::At(at) => NextTurn::At(at),
            Wake::Event => NextTurn::Never,
        }
    }
}

/// Most steps that a caller runs for one call. The pump thread does the rest, so that a caller does
/// not delay its own reply with long work for others.
const STEPS: u32 = 4;

/// Most calls hold the node's lock for less than this, and sleeping for it would cost more.
const LOCK_SPIN: Duration = Duration::from_micros(10);

impl<N> Shared<N> {
    fn lock(&self) -> MutexGuard<'_, Driven<N>> {
        let queue = locked(&self.queue);
        let driven = self.spin_for_lock().unwrap_or_else(|| locked(&self.driven));
        drop(queue);
        driven
    }

    /// Tries to lock the node for up to [`LOCK_SPIN`].
    fn spin_for_lock(&self) -> Option<MutexGuard<'_, Driven<N>>> {
        let mut until = None;
        loop {
            if let Ok(driven) = self.driven.try_lock() {
                return Some(driven);
            }
            let now = std::time::Instant::now();
            if now >= *until.get_or_insert(now + LOCK_SPIN) {
                return None;
            }
            (0..16).for_each(|_| std::hint::spin_loop());
        }
    }
}

/// A handle for calling into a [`Runner`]'s node from any thread.
pub struct Handle<N>(Arc<Shared<N>>);

impl<N> Clone for Handle<N> {
    fn clone(&self) -> Handle<N> {
        Handle(Arc::clone(&self.0))
    }
}

impl<N: Node<'static> + Traced<'static>> Handle<N> {
    /// Calls `act` with the node and the current time, then wakes the pump thread. Keep `act`
    /// short: the node is locked.
    pub fn with<R>(&self, act: impl FnOnce(&mut N, Instant) -> R) -> R {
        let mut driven = self.0.lock();
        let now = driven.pump.clock_mut().now();
        let result = act(driven.pump.node_mut(), now);
        driven.forward_trace();
        drop(driven);
        self.0.waker.wake();
        result
    }

    /// Calls `look` with the node, and wakes no thread.
    pub fn peek<R>(&self, look: impl FnOnce(&N) -> R) -> R {
        look(self.0.lock().pump.node_mut())
    }

    /// Like [`with`](Self::with), with the whole pump. `act` may replace the node.
    pub fn with_pump<R>(&self, act: impl FnOnce(&mut HostedPump<N>) -> R) -> R {
        let mut driven = self.0.lock();
        let result = act(&mut driven.pump);
        // A new node has yet to get the log filter.
        driven.forwarder = Forwarder::default();
        driven.forward_trace();
        drop(driven);
        self.0.waker.wake();
        result
    }

    /// Calls `act` with the node and the current time, then steps the node a few times on this
    /// thread. `collect` is called after each step, to take the node's output.
    pub fn work<R>(
        &self,
        act: impl FnOnce(&mut N, Instant) -> R,
        collect: impl FnMut(&mut N),
    ) -> R {
        self.work_unless(act, |_, _| false, collect).0
    }

    /// Like [`work`](Self::work), but only collects if `is_done` returns true after `act`. Returns
    /// that too. The caller then owes a call of `work`, before it sleeps.
    pub fn work_unless<R>(
        &self,
        act: impl FnOnce(&mut N, Instant) -> R,
        is_done: impl FnOnce(&mut N, Instant) -> bool,
        mut collect: impl FnMut(&mut N),
    ) -> (R, bool) {
        let mut driven = self.0.lock();
        let now = driven.pump.clock_mut().now();
        let result = act(driven.pump.node_mut(), now);
        if is_done(driven.pump.node_mut(), now) {
            collect(driven.pump.node_mut());
            return (result, true);
        }
        let wanted = NextTurn::from(driven.pump.follow_up(STEPS, collect));
        driven.pump.device_mut().start();
        driven.forward_trace();
        let wakes = wanted < driven.next_turn;
        driven.next_turn = driven.next_turn.min(wanted);
        drop(driven);
        if wakes {
            self.0.waker.wake();
        }
        (result, false)
    }

    /// Wakes the pump thread, so that [`Owner::collect`] runs.
    pub fn wake(&self) {
        self.0.waker.wake();
    }
}

/// A node with the thread that drives it.
pub struct Runner<N> {
    handle: Handle<N>,
    thread: JoinHandle<io::Result<()>>,
}

impl<N: Node<'static> + Traced<'static> + Send + 'static> Runner<N> {
    /// Starts the pump thread. `waker` must be the one that the node's device wakes.
    ///
    /// # Errors
    ///
    /// If the thread cannot be started.
    pub fn start(pump: HostedPump<N>, waker: Waker, owner: impl Owner<N>) -> io::Result<Runner<N>> {
        let mut driven = Driven { pump, next_turn: NextTurn::Now, forwarder: Forwarder::default() };
        driven.forward_trace();
        let driven = Mutex::new(driven);
        let shared = Arc::new(Shared { queue: Mutex::new(()), driven, waker });
        let handle = Handle(Arc::clone(&shared));
        let thread = std::thread::Builder::new()
            .name("node".to_owned())
            .spawn(move || drive(&shared, owner))?;
        Ok(Runner { handle, thread })
    }

    /// A handle for calling into the node.
    #[must_use]
    pub fn handle(&self) -> Handle<N> {
        self.handle.clone()
    }

    /// Waits until the owner has stopped the node.
    ///
    /// # Errors
    ///
    /// If polling for readiness has failed.
    pub fn join(self) -> io::Result<()> {
        match self.thread.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

/// The state that a thread needs to run a turn.
struct Turns<N, O> {
    shared: Arc<Shared<N>>,
    owner: O,
    /// The owner has returned [`Next::End`].
    ended: bool,
}

impl<N: Node<'static> + Traced<'static>, O: Owner<N>> Turns<N, O> {
    /// Runs one turn. Returns when the next is due, or `None` to stop.
    fn turn(owner: &mut O, driven: &mut Driven<N>) -> Option<NextTurn> {
        let wake = NextTurn::from(driven.pump.turn());
        let now = driven.pump.clock_mut().now();
        let next = owner.collect(now, driven.pump.node_mut());
        driven.forward_trace();
        match next {
            Next::End => None,
            Next::Again => Some(NextTurn::Now),
            Next::Sleep => Some(wake),
            Next::SleepUntil(until) => Some(wake.min(NextTurn::At(until))),
        }
    }

    /// Runs a turn on the pump thread. Returns when the next is due, or `None` to stop.
    fn run_on_pump_thread(&mut self) -> io::Result<Option<NextTurn>> {
        if self.ended {
            return Ok(None);
        }
        let mut driven = self.shared.lock();
        driven.pump.network_mut().refresh()?;
        let next_turn = Self::turn(&mut self.owner, &mut driven);
        self.ended = next_turn.is_none();
        let Some(next_turn) = next_turn else { return Ok(None) };
        driven.pump.device_mut().start();
        driven.next_turn = next_turn;
        drop(driven);
        self.owner.deliver();
        Ok(Some(next_turn))
    }

    /// Runs a few turns on a disk thread. Returns whether the pump thread can stay asleep.
    fn run_inline(&mut self) -> bool {
        for _ in 0..INLINE_TURNS {
            if self.ended {
                break;
            }
            let mut driven = self.shared.lock();
            let wanted = Self::turn(&mut self.owner, &mut driven);
            self.ended = wanted.is_none();
            let Some(wanted) = wanted else { break };
            driven.pump.device_mut().start();
            let is_in_time = driven.next_turn <= wanted;
            drop(driven);
            self.owner.deliver();
            if wanted != NextTurn::Now {
                return is_in_time;
            }
        }
        false
    }
}

/// Most consecutive turns on a disk thread. The second reports to the node that its bytes were
/// sent.
const INLINE_TURNS: u32 = 2;

fn drive<N: Node<'static> + Traced<'static> + Send + 'static>(
    shared: &Arc<Shared<N>>,
    owner: impl Owner<N>,
) -> io::Result<()> {
    let turns = Turns { shared: Arc::clone(shared), owner, ended: false };
    let turns = Arc::new(Mutex::new(Some(turns)));
    let (shared_turns, waker) = (Arc::clone(&turns), shared.waker.clone());
    let mut driven = shared.lock();
    driven.pump.device_mut().set_completion_hook(move || {
        if !shared_turns
            .try_lock()
            .is_ok_and(|mut turns| turns.as_mut().is_some_and(Turns::run_inline))
        {
            waker.wake();
        }
    });
    let sockets = driven.pump.network_mut().readiness();
    drop(driven);
    let turns = || locked(&turns);
    let run = || loop {
        let until = match turns().as_mut().map_or(Ok(None), Turns::run_on_pump_thread)? {
            None => return Ok(()),
            Some(NextTurn::Now) => continue,
            Some(NextTurn::At(at)) => Some(at),
            Some(NextTurn::Never) => None,
        };
        wait(&shared.waker, &[sockets.as_fd()], BootClock.now(), until)?;
    };
    let result = run();
    // Drop the owner here, and with it the disk threads' reference to the node.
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
    use crate::platform::wait::Waker;
    use outrider_core::arena::Arena;
    use outrider_core::node::{Action, Event, More, Node};
    use outrider_core::pump::{Pump, PumpLimits};
    use outrider_core::trace::{Filter, Traced, Tracer};
    use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Instant, StreamId, Tag};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    /// A node that sets a timer or reads a block on request.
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

    /// An owner that counts turns, and stops the node on request.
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

    fn eventually(what: &str, mut is_done: impl FnMut() -> bool) {
        for _ in 0..10_000 {
            if is_done() {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        panic!("timed out waiting for {what}");
    }

    #[test]
    fn pump_thread_is_woken_only_for_an_earlier_deadline() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let waker = Waker::new().unwrap();
        let device = FileDevice::open(file.path(), Access::ReadWrite, waker.clone()).unwrap();
        let mut arena = Arena::new(region(1 << 16).unwrap()).unwrap();
        let (node, network) = (Sleeper::default(), TcpNetwork::new().unwrap());
        let limits = PumpLimits::DEFAULT;
        let pump = Pump::new(node, device, network, BootClock, limits, &mut arena);
        let pump: HostedPump<Sleeper> = pump.unwrap_or_else(|error| panic!("{error:?}"));
        let owner = Counting::default();
        let runner = Runner::start(pump, waker, owner.clone()).unwrap();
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
        // The pump thread rechecks its deadline once a second.
        assert!(turns() < before + 10, "the pump thread was woken for later deadlines");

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
