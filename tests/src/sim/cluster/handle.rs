//! Synchronous calls on one mount of a simulated cluster.

use crate::model::walk::Executor;
use crate::model::{ModelRequest, OpOutput};
use crate::sim::platform::{Call, Platform};
use crate::sim::time::MINUTE;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::MountState;
use outrider_core::client::op::OpError;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// A synchronous handle to one mount: each call runs the world until the call completes.
#[derive(Clone)]
pub struct MountHandle {
    /// The world.
    pub world: Rc<RefCell<World>>,
    /// The machine that makes the calls.
    pub host: HostId,
}

impl MountHandle {
    /// Runs the world until the condition holds.
    ///
    /// # Panics
    ///
    /// If it does not hold within a minute.
    pub fn until(&self, what: &str, mut so: impl FnMut(&Platform) -> bool) {
        let mut world = self.world.borrow_mut();
        let host = self.host;
        let is_so = world.run_until(MINUTE, |world| world.guest(host).is_some_and(&mut so));
        let describe = || world.guest::<Platform>(host).map(Platform::describe);
        assert!(is_so.expect("no violation"), "{what}: {:?}", describe());
    }

    /// Waits until it is mounted.
    pub fn mount(&self) {
        self.until("mounting", |at| at.mount.state() == MountState::Mounted);
    }

    /// Unmounts cleanly.
    pub fn unmount(&self) {
        let left = self.world.borrow_mut().with(self.host, |at: &mut Platform, now| {
            at.mount.leave(now);
        });
        left.expect("it runs");
        self.until("leaving", |at| at.mount.state() == MountState::Left);
    }

    /// Reboots the host.
    pub fn restart(&self) {
        let mut world = self.world.borrow_mut();
        world.crash(self.host);
        world.boot(self.host);
    }

    /// Starts a call without waiting for it.
    ///
    /// # Panics
    ///
    /// If the host is not running.
    pub fn begin(&self, asked: &ModelRequest<'_>) -> u64 {
        let call = Call {
            user: asked.user.clone(),
            now: asked.now,
            op: asked.op.clone(),
            data: asked.data.to_vec(),
        };
        let id = self.world.borrow_mut().with(self.host, |at: &mut Platform, _| at.call(call));
        id.expect("it runs")
    }

    /// Sends a signal to a call.
    pub fn interrupt(&self, id: u64) {
        self.world.borrow_mut().with(self.host, |at: &mut Platform, now| at.interrupt(now, id));
    }

    /// Runs the world for up to `how_long`. Returns the call's result if it has completed.
    ///
    /// # Panics
    ///
    /// If a checker reports a violation.
    pub fn ended_within(&self, id: u64, how_long: Duration) -> Option<Result<OpOutput, OpError>> {
        let mut world = self.world.borrow_mut();
        let host = self.host;
        let ended = |world: &World| world.guest(host).is_some_and(|at: &Platform| at.has_ended(id));
        world.run_until(how_long, ended).expect("no violation");
        world.with(host, |at: &mut Platform, _| at.take(id)).flatten()
    }
}

impl Executor for MountHandle {
    fn execute(&mut self, asked: &ModelRequest<'_>) -> Result<OpOutput, OpError> {
        let id = self.begin(asked);
        self.until(&format!("{:?}", asked.op), |at| at.has_ended(id));
        let ended = self.world.borrow_mut().with(self.host, |at: &mut Platform, _| at.take(id));
        ended.flatten().expect("it has ended")
    }
}
