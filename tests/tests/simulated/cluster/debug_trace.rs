//! The core's debug events in a simulated cluster.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::{NameBuf, NewMode, Op};
use outrider_core::format::item::Time;
use outrider_core::server::Server;
use outrider_core::trace::{Filter, Level, Traced};
use outrider_hal::Instant;
use outrider_tests::model::{ModelRequest, User};
use outrider_tests::sim::cluster::fault_free;
use outrider_tests::sim::cluster::handle::MountHandle;
use outrider_tests::sim::platform::Platform;
use outrider_tests::sim::trace::HostId;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

/// A server on host 0, and mounts on hosts 1 and 2.
struct Tracers([MountHandle; 2]);

impl Tracers {
    fn new() -> Tracers {
        let mut world = fault_free(1, 2, MountLimits::small());
        world.run_until(MINUTE, |world| (0..3).all(|host| world.is_running(HostId(host)))).unwrap();
        let world = Rc::new(RefCell::new(world));
        Tracers([1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) }))
    }

    fn with<R>(&self, host: u16, act: impl FnOnce(&mut dyn Traced<'static>, Instant) -> R) -> R {
        let mut world = self.0[0].world.borrow_mut();
        match host {
            0 => world.with(HostId(0), |server: &mut Server<'static>, now| act(server, now)),
            _ => world.with(HostId(host), |at: &mut Platform, now| act(&mut at.mount, now)),
        }
        .unwrap()
    }

    fn set_level(&self, host: u16, level: Level) {
        self.with(host, |node, now| {
            node.tracer().attach(vec![None; 1 << 14].leak());
            node.set_trace_filter(now, Filter::new(level));
        });
    }

    fn lines(&self, host: u16) -> Vec<String> {
        self.with(host, |node, _| {
            assert_eq!(node.tracer().take_dropped(), 0);
            std::iter::from_fn(|| node.tracer().pop()).map(|at| at.event.to_string()).collect()
        })
    }

    fn begin(&self, host: usize, op: &Op) -> u64 {
        self.0[host - 1].begin(&ModelRequest {
            user: &User::ROOT,
            now: Time::default(),
            op,
            data: &[],
            reply_capacity: None,
        })
    }

    fn call(&self, host: usize, op: &Op) {
        let id = self.begin(host, op);
        self.0[host - 1].ended_within(id, MINUTE).unwrap().unwrap();
    }
}

fn name() -> NameBuf {
    NameBuf::parse(b"d").unwrap()
}

fn mkdir() -> Op {
    Op::Mkdir { dir: ROOT, name: name(), mode: NewMode { permissions: 0o755, umask: 0 } }
}

/// One mount creates a directory, and the other looks it up.
fn revoke(level: Level) -> Tracers {
    let cluster = Tracers::new();
    (0..3).for_each(|host| cluster.set_level(host, level));
    cluster.0.iter().for_each(MountHandle::mount);
    cluster.call(1, &mkdir());
    cluster.call(2, &Op::Lookup { dir: ROOT, name: name() });
    cluster
}

fn assert_in_order(lines: &[String], parts: &[&str]) {
    let mut rest = lines.iter();
    for part in parts {
        assert!(rest.any(|line| line.contains(part)), "no {part:?} in its place: {lines:#?}");
    }
}

#[test]
fn election_request_revocation_and_commit_can_be_followed() {
    let cluster = revoke(Level::Debug);
    let server = [
        "role=candidate",
        "role=leader",
        "phase=first-commit",
        "phase=serving",
        "grant sent",
        "revoke sent",
        "request queued",
        "request joined commit",
        "commit started",
        "commit durable",
        "commit confirmed",
        "request done",
        "release received",
        "grant sent",
    ];
    assert_in_order(&cluster.lines(0), &server);
    let holder = [
        "revoke received: lock=inodes:0 to=read",
        "phase=grace",
        "phase=invalidate-pages",
        "phase=invalidate-entries",
        "phase=drain",
        "phase=flush",
        "trigger=revoke",
        "transaction sent",
        "transaction durable",
        "phase=drop-items",
        "phase=done",
        "release sent: lock=inodes:0 kept=read",
    ];
    assert_in_order(&cluster.lines(1), &holder);
    let waiter =
        ["op=lookup ino=1", "waiting for lock", "lock requested", "grant received", "result=ok"];
    assert_in_order(&cluster.lines(2), &waiter);
}

#[test]
fn tracing_does_not_change_the_run() {
    let [silent, traced] = [Level::Notice, Level::Trace].map(revoke);
    let hash = |cluster: &Tracers| cluster.0[0].world.borrow().trace().hash();
    assert_eq!(hash(&silent), hash(&traced));
    assert!((0..3).all(|host| silent.lines(host).is_empty() && !traced.lines(host).is_empty()));
}

#[test]
fn enabling_the_trace_lists_a_request_that_already_hangs() {
    let cluster = Tracers::new();
    cluster.0.iter().for_each(MountHandle::mount);
    cluster.call(1, &mkdir());
    cluster.0[0].world.borrow_mut().crash(HostId(1));
    let id = cluster.begin(2, &Op::Lookup { dir: ROOT, name: name() });
    assert!(cluster.0[1].ended_within(id, Duration::from_millis(200)).is_none());
    cluster.set_level(2, Level::Debug);
    let parts = ["state=mounted", "request pending", "lock=inodes:0 mode=read"];
    assert_in_order(&cluster.lines(2), &parts);
}
