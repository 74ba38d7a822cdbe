//! The thread that sends a daemon's reservation commands, and its link to the node.
//!
//! # Invariants
//!
//! * The node's thread sends no command, and waits for none.
//! * When the keeper is dropped, writes fail. The thread keeps the process's locks until the writes
//!   in flight have ended.

use super::command::Error;
use super::host::LinuxHost;
use crate::platform::clock::BootClock;
use crate::platform::wait::Waker;
use crate::platform::write_barrier::WriteBarrier;
use crate::sys::log::{notice, warn};
use outrider_core::client::node::Mount;
use outrider_core::format::wire::message::Preempt;
use outrider_core::reservation::{
    Duty, Host, Lock, Mode, Passage, Registrar, Registration, preempt,
};
use outrider_core::server::Server;
use outrider_hal::{Clock, Instant};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// After this long, the wait for the host's other processes is logged.
const EXCLUDING_WARNING: Duration = Duration::from_secs(5);
const DRAIN_POLL: Duration = Duration::from_millis(10);

enum Request {
    /// The barrier has changed.
    Step,
    /// The device has refused a write.
    Conflict,
    Preempt(Preempt),
    Stop,
}

/// The node's end of the link to the thread.
pub struct Keeper {
    barrier: Arc<WriteBarrier>,
    requests: Sender<Request>,
    preempted: Receiver<(Preempt, bool)>,
    node: Waker,
    /// The registration that the node saw last.
    seen: Option<Registration>,
}

impl Keeper {
    /// Starts the thread, and closes `barrier`, which must have had no write yet. `node` wakes the
    /// node's thread, and `name` is the device's in the log.
    pub fn start(
        host: LinuxHost,
        duty: Duty,
        barrier: Arc<WriteBarrier>,
        node: Waker,
        name: String,
    ) -> io::Result<Keeper> {
        let ((requests, requested), (results, preempted)) = (channel(), channel());
        barrier.set_lock_files(host.locks.0.iter().map(File::try_clone).collect::<Result<_, _>>()?);
        let conflicts = requests.clone();
        // After the thread has stopped, writes fail anyway.
        barrier.manage(move || drop(conflicts.send(Request::Conflict)));
        let thread = Thread {
            host: LinuxHost { barrier: Arc::clone(&barrier), ..host },
            registrar: Registrar::new(duty),
            results,
            node: node.clone(),
            name,
            last_warning: None,
            excluding_since: None,
        };
        let builder = std::thread::Builder::new().name("reservation".to_owned());
        builder.spawn(move || thread.run(&requested))?;
        Ok(Keeper { barrier, requests, preempted, node, seen: None })
    }

    /// Exchanges state with a mount. Called after each turn, under the node's lock.
    pub fn collect_mount(&mut self, mount: &mut Mount<'static>) {
        for (preempt, is_proof) in self.preempted.try_iter() {
            mount.preempted(preempt, is_proof);
            self.node.wake();
        }
        if let Some(preempt) = mount.poll_preempt() {
            self.send(Request::Preempt(preempt));
        }
        self.update(mount.reservation_mode(), |registration| mount.passage(registration));
    }

    /// Exchanges state with a server. Called after each turn, under the node's lock.
    pub fn collect_server(&mut self, now: Instant, server: &mut Server<'static>) {
        for (preempt, is_proof) in self.preempted.try_iter() {
            server.preempted(preempt, is_proof);
            self.node.wake();
        }
        self.update(server.reservation_mode(), |registration| server.passage(now, registration));
        if let Some(preempt) = server.poll_preempt(now) {
            self.send(Request::Preempt(preempt));
        }
    }

    pub(super) fn update(
        &mut self,
        mode: Mode,
        judge: impl FnOnce(Option<Registration>) -> Passage,
    ) {
        let (before, after) = self.barrier.with(|barrier| {
            let before = *barrier;
            barrier.update(mode, judge(barrier.registration()));
            (before, *barrier)
        });
        let is_new = std::mem::replace(&mut self.seen, after.registration()) != self.seen;
        if is_new || before != after {
            // The node may have a request to send.
            self.node.wake();
            self.send(Request::Step);
        }
    }

    fn send(&self, request: Request) {
        // The thread runs until this is dropped.
        let _ = self.requests.send(request);
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.barrier.with(|barrier| barrier.update(Mode::Off, Passage::Fail));
        self.send(Request::Stop);
    }
}

struct Thread {
    host: LinuxHost,
    registrar: Registrar,
    results: Sender<(Preempt, bool)>,
    node: Waker,
    name: String,
    /// It is not repeated until the host has registered again.
    last_warning: Option<String>,
    excluding_since: Option<Instant>,
}

impl Thread {
    fn run(mut self, requests: &Receiver<Request>) {
        loop {
            self.step();
            match requests.recv_timeout(self.registrar.poll_interval()) {
                Ok(Request::Step) | Err(_) => {}
                Ok(Request::Conflict) => self.warn(
                    "the device refuses this host's writes, as after a preempt; they wait until it \
                     has registered again"
                        .to_owned(),
                ),
                Ok(Request::Preempt(request)) => self.preempt(request),
                Ok(Request::Stop) => break,
            }
        }
        while !self.host.barrier(|barrier| barrier.is_drained()) {
            std::thread::sleep(DRAIN_POLL);
        }
        // The barrier and the rings keep the files open.
        let all = [Lock::Writer, Lock::Registrar, Lock::Yield, Lock::Hold];
        all.into_iter().for_each(|lock| self.host.unlock(lock));
    }

    fn step(&mut self) {
        let (now, was_registered) = (BootClock.now(), self.registrar.is_registered());
        let before = self.host.barrier(|barrier| barrier.registration());
        if let Err(error) = self.registrar.step(now, &mut self.host) {
            self.warn(match error {
                Error::Unsupported(why) => {
                    format!("no reservations on this host, which cannot be preempted: {why}")
                }
                Error::Conflict | Error::Full | Error::Unavailable | Error::Failed(_) => {
                    format!("a reservation command failed: {error}; see outrider reserve status")
                }
            });
        }
        if self.host.barrier(|barrier| barrier.registration()) != before {
            self.node.wake();
        }
        if self.registrar.is_registered() && !was_registered {
            notice(&format!("{}: this host is registered with key {}", self.name, self.host.key));
            self.last_warning = None;
        }
        if self.registrar.is_registered() && !self.host.has_one_state() {
            let what = "this host cannot be preempted, because its paths do not all show one \
                        reservation state; see outrider reserve status";
            self.warn(what.to_owned());
        }
        self.excluding_since = self.excluding_since.or(Some(now));
        self.excluding_since.take_if(|_| !self.registrar.is_excluding());
        if self.excluding_since.is_some_and(|since| now.since(since) > EXCLUDING_WARNING) {
            let what =
                "cannot register until this host's other servers and mounts end their writes";
            self.warn(what.to_owned());
        }
    }

    fn preempt(&mut self, request: Preempt) {
        let Preempt { key, client, .. } = request;
        let result = preempt(&mut self.host, request);
        match &result {
            Ok(true) => notice(&format!("{}: preempted the host with key {key}", self.name)),
            // An earlier leader may have had the server preempted.
            Ok(false) if client.0 == 0 => {}
            Ok(false) => self.warn(format!(
                "the host of client {client} cannot be preempted: its key {key} is not registered"
            )),
            Err(error) => self.warn(format!("cannot preempt the host with key {key}: {error}")),
        }
        // The node may have stopped.
        let _ = self.results.send((request, result == Ok(true)));
        self.node.wake();
    }

    fn warn(&mut self, what: String) {
        if self.last_warning.as_ref() != Some(&what) {
            warn(&format!("{}: {what}", self.name));
            self.last_warning = Some(what);
        }
    }
}
