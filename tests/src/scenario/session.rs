//! Sequential programs on a simulated mount, as futures that a workload polls.

use crate::model::{OpOutput, User};
use crate::sim::platform::{Call, Platform};
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::op::{Op, OpError};
use outrider_core::format::item::Time as FileTime;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// A program's view of its mount and of the time.
#[derive(Default)]
pub(super) struct Session {
    pub(super) now: Cell<Time>,
    request: RefCell<Option<Call>>,
    answer: RefCell<Option<Result<OpOutput, OpError>>>,
}

impl Session {
    pub(super) async fn call(&self, op: Op, data: &[u8]) -> Result<OpOutput, OpError> {
        let (user, now) = (User::ROOT, FileTime::default());
        self.request.replace(Some(Call { user, now, op, data: data.to_vec() }));
        poll_fn(|_| self.answer.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    pub(super) async fn sleep(&self, how_long: Duration) {
        let until = self.now.get().plus(how_long);
        poll_fn(|_| if self.now.get() < until { Poll::Pending } else { Poll::Ready(()) }).await;
    }
}

/// A program, which ends with the boot of its host.
pub(super) struct Process {
    pub(super) boots: u32,
    pub(super) session: Rc<Session>,
    pub(super) call: Option<u64>,
    /// `None` when it has ended.
    pub(super) program: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

impl Process {
    /// Starts a program on a host that has booted this often.
    pub(super) fn start<F: Future<Output = ()> + 'static>(
        boots: u32,
        program: impl FnOnce(Rc<Session>) -> F,
    ) -> Process {
        let session = Rc::<Session>::default();
        let program = Box::pin(program(Rc::clone(&session)));
        Process { boots, session, call: None, program: Some(program) }
    }

    /// Runs the program until it waits, if its host runs.
    pub(super) fn poll(&mut self, world: &mut World, host: HostId) {
        let has_ended = |id| world.guest(host).is_some_and(|at: &Platform| at.has_ended(id));
        let Some(program) = &mut self.program else { return };
        if !world.is_running(host) || self.call.is_some_and(|id| !has_ended(id)) {
            return;
        }
        if let Some(id) = self.call.take() {
            self.session
                .answer
                .replace(world.with(host, |at: &mut Platform, _| at.take(id)).flatten());
        }
        self.session.now.set(world.now());
        if program.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            self.program = None;
        }
        if let Some(call) = self.session.request.take() {
            self.call = world.with(host, |at: &mut Platform, _| at.call(call));
        }
    }
}
