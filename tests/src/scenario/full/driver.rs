//! A driver that runs a script, written as a future, against a simulated world.
//!
//! The script never holds the world. It leaves probes, which the driver runs at each tick until
//! they yield a value.

use crate::model::User;
use crate::sim::platform::{Call, Platform};
use crate::sim::time::{MILLI, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::op::{Op, OpError, Reply};
use outrider_core::format::item::Time as FileTime;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The interval between ticks after one that made progress, and the longest interval.
const TICK_MIN: Duration = Duration::from_micros(50);
const TICK_MAX: Duration = MILLI.saturating_mul(20);

/// A script, or a concurrent part of one. The error describes a violation.
pub(super) type Script<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + 'a>>;

/// Returns true once it has delivered its value.
type Probe = Box<dyn FnMut(&mut World) -> bool>;

/// A script's access to the world.
#[derive(Clone, Default)]
pub(super) struct Port {
    probes: Rc<RefCell<Vec<Probe>>>,
}

impl Port {
    /// Runs `probe` at each tick until it returns a value.
    pub(super) async fn until<T: 'static>(
        &self,
        mut probe: impl FnMut(&mut World) -> Option<T> + 'static,
    ) -> T {
        let value = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&value);
        self.probes.borrow_mut().push(Box::new(move |world| {
            slot.replace(probe(world));
            slot.borrow().is_some()
        }));
        poll_fn(|_| value.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Lets virtual time pass.
    pub(super) async fn sleep(&self, duration: Duration) {
        let mut end = None;
        self.until(move |world| {
            (*end.get_or_insert(world.now().plus(duration)) <= world.now()).then_some(())
        })
        .await;
    }

    /// Makes a call as root. Fails if the call has not returned within `timeout`.
    pub(super) async fn call(
        &self,
        host: HostId,
        op: Op,
        data: Vec<u8>,
        timeout: Duration,
    ) -> Result<Result<Reply, OpError>, String> {
        let now = FileTime { sec: 1_000_000, nsec: 0 };
        let mut call = Some(Call { user: User::ROOT, now, op, data });
        let mut started: Option<(u64, Time)> = None;
        self.until(move |world| {
            if let Some(call) = call.take() {
                let id = world.with(host, |at: &mut Platform, _| at.call(call));
                started = Some((id.expect("the host is up"), world.now()));
            }
            let (id, since) = started?;
            let platform = world.guest::<Platform>(host)?;
            if platform.has_ended(id) {
                let result = world.with(host, |at: &mut Platform, _| at.take(id)).flatten()?;
                return Some(Ok(result.map(|done| done.reply)));
            }
            let is_late = world.now().since(since) > timeout;
            is_late.then(|| Err(format!("a call hangs: {}", platform.describe())))
        })
        .await
    }
}

/// Runs scripts concurrently, until all have ended or one has failed.
pub(super) async fn join(mut scripts: Vec<Script<'_>>) -> Result<(), String> {
    poll_fn(|cx| {
        let mut result = Ok(());
        scripts.retain_mut(|script| match script.as_mut().poll(cx) {
            Poll::Ready(ended) => {
                result = result.clone().and(ended);
                false
            }
            Poll::Pending => true,
        });
        if result.is_err() || scripts.is_empty() { Poll::Ready(result) } else { Poll::Pending }
    })
    .await
}

/// The workload that runs one script.
pub(super) struct Driver {
    port: Port,
    script: Script<'static>,
    interval: Duration,
    outcome: Rc<RefCell<Option<Result<(), String>>>>,
}

impl Driver {
    /// A driver for a script that uses `port`. The script's result is put into `outcome`.
    pub(super) fn new(
        port: Port,
        script: Script<'static>,
        outcome: Rc<RefCell<Option<Result<(), String>>>>,
    ) -> Driver {
        Driver { port, script, interval: TICK_MIN, outcome }
    }

    /// Returns whether any probe has delivered its value.
    fn run_probes(&self, world: &mut World) -> bool {
        let mut probes = self.port.probes.borrow_mut();
        let before = probes.len();
        probes.retain_mut(|probe| !probe(world));
        probes.len() < before
    }
}

impl Workload for Driver {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let mut has_advanced = self.run_probes(world);
        if let Poll::Ready(result) =
            self.script.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            self.outcome.replace(Some(result));
            return None;
        }
        has_advanced |= self.run_probes(world);
        self.interval = if has_advanced { TICK_MIN } else { TICK_MAX.min(self.interval * 2) };
        Some(self.interval)
    }
}
