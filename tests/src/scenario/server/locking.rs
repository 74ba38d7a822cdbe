//! Locking in the minimal mounts: a few operations each acquire a lock, use it for a while and
//! release it. Any answered request can renew the lease.
//!
//! # Invariants
//!
//! * Everything goes through the core's lock client; this module only carries messages.
//! * The lease counts from when the request was sent, so it expires well before the server may
//!   evict.

use crate::scenario::server::checker::Log;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use outrider_core::arena::{Arena, REGION_ALIGN};
use outrider_core::format::key::{IndexKind, Key};
use outrider_core::format::wire::Kind;
use outrider_core::format::wire::message::{
    ClientAnswer, ClientRequest, HeldLocks, HeldRecord, InoSet, Inos, LockNotify, Outcome,
};
use outrider_core::format::{ClientId, Ino, Term};
use outrider_core::lock::client::{Acquired, Action, Class, Limits, LockClient, OpId, Reply};
use outrider_core::lock::{Held, LockName, Mode, ToClient, ToServer};
use outrider_core::net::{ClientSession, RequestId, Ticket};
use outrider_hal::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::MaybeUninit;
use std::time::Duration;
use zerocopy::little_endian::U64;

const OPS: u32 = 3;
/// Contended locks of each kind.
const NAMES: u64 = 3;
/// Locks in a recovery batch: few, so that there are several batches.
const BATCH: usize = 2;

/// The state of an operation.
#[derive(Debug, Clone, Copy)]
enum OpState {
    Nothing { until: Instant },
    Waiting { name: LockName },
    Using { name: LockName, until: Instant },
}

/// The locks of one client.
pub(super) struct Locking {
    locks: LockClient<'static>,
    /// The lease duration.
    lease: Duration,
    term: Term,
    ops: [OpState; OPS as usize],
    renewal: Option<(RequestId, Instant)>,
    renew_at: Instant,
    lease_until: Instant,
    /// Send time of the request that the lease counts from.
    lease_made: Instant,
    /// Grants so far.
    pub(super) grants: u64,
    /// The last granted mode of each lock.
    modes: BTreeMap<LockName, Mode>,
    question: Option<(RequestId, Vec<U64>)>,
    ask_at: Instant,
    /// Orphan inodes that it uses.
    uses: BTreeSet<u64>,
}

fn lock_client() -> LockClient<'static> {
    let limits = Limits {
        ops: OPS,
        holds_per_op: 1,
        locks: 12,
        idle: 6,
        grace: 50 * MILLI,
        linger: 5 * MILLI,
        brief_lifetime: 8 * MILLI,
        ttl: Duration::ZERO,
        backoff_max: Duration::from_secs(60),
        retry: 100 * MILLI,
        retries: 5,
    };
    let mut measure = Arena::measuring();
    drop(LockClient::carve(&mut measure, &limits));
    let region = vec![MaybeUninit::uninit(); measure.bytes_used() + REGION_ALIGN];
    let region: &'static mut [MaybeUninit<u8>] = region.leak();
    let pad = region.as_ptr().align_offset(REGION_ALIGN);
    let mut arena = Arena::new(&mut region[pad..]).expect("aligned");
    LockClient::carve(&mut arena, &limits).expect("measured")
}

impl Locking {
    /// The lock state of a new client.
    pub(super) fn new(lease: Duration) -> Locking {
        Locking {
            locks: lock_client(),
            lease,
            term: Term::NONE,
            ops: [OpState::Nothing { until: Instant(0) }; OPS as usize],
            renewal: None,
            renew_at: Instant(0),
            lease_until: Instant(0),
            lease_made: Instant(0),
            grants: 0,
            modes: BTreeMap::new(),
            question: None,
            ask_at: Instant(0),
            uses: BTreeSet::new(),
        }
    }

    /// The locks held, even if the lease has expired.
    pub(super) fn held(&self) -> impl Iterator<Item = (LockName, Mode)> + '_ {
        let views = self.locks.views().map(|view| (view.name, view.mode));
        views.filter(|(_, mode)| *mode != Mode::Null)
    }

    /// Send times of the renewal that the lease counts from, and of the one in flight.
    pub(super) fn renewals(&self) -> (Instant, Option<Instant>) {
        (self.lease_made, self.renewal.map(|(_, made)| made))
    }

    /// The orphan inodes that this client uses.
    pub(super) fn uses(&self) -> &BTreeSet<u64> {
        &self.uses
    }

    /// The locks that its operations wait for.
    pub(super) fn waiting(&self) -> Vec<LockName> {
        let waits = |doing: &OpState| match doing {
            OpState::Waiting { name } => Some(*name),
            OpState::Nothing { .. } | OpState::Using { .. } => None,
        };
        self.ops.iter().filter_map(waits).collect()
    }

    pub(super) fn on_up(&mut self, term: Term, log: &mut Log) {
        self.term = term;
        let greeted = self.locks.handle_greeting(term, true);
        log.require(greeted.is_ok(), || format!("greeting {term}: {greeted:?}"));
    }

    pub(super) fn on_lock_notify(&mut self, now: Instant, notify: &LockNotify, log: &mut Log) {
        let message = ToClient::parse(&notify.lock);
        log.require(message.is_ok(), || format!("invalid lock message: {notify:?}"));
        let Ok(message) = message else { return };
        if let (ToClient::Grant { name, mode, .. }, Some(root)) = (&message, &notify.root) {
            log.granted(*name, self.term, root.commit);
            self.modes.insert(*name, *mode);
            self.grants += 1;
        }
        match self.locks.handle_message(now, self.term, &message) {
            Ok(Reply::Nothing) => {}
            Ok(Reply::Batch(_)) => unreachable!("not a message of this kind"),
            Err(violation) => log.require(false, || format!("{message:?}: {violation:?}")),
        }
    }

    pub(super) fn on_recover(
        &mut self,
        now: Instant,
        session: &mut ClientSession<'static>,
        ticket: Ticket,
        from: Key,
        log: &mut Log,
    ) {
        let reply = self.locks.handle_message(now, self.term, &ToClient::Recover { from });
        log.require(reply == Ok(Reply::Batch(from)), || format!("asked from {from}: {reply:?}"));
        let mut batch = [Held { name: LockName::RENAME, mode: Mode::Read }; BATCH];
        let len = self.locks.recover(from, &mut batch);
        let records: Vec<HeldRecord> = batch[..len].iter().map(Held::emit).collect();
        let held = HeldLocks::new(&records).expect("in order");
        let _ = session.answer(ticket, &Outcome::Done(ClientAnswer::Recover(held)));
        log.reported += len as u64;
    }

    pub(super) fn in_use(&self, inos: &Inos<'_>) -> InoSet {
        let mut used = InoSet::default();
        for (n, ino) in inos.iter().enumerate() {
            if self.uses.contains(&ino.0) {
                used.insert(n);
            }
        }
        used
    }

    /// Renews the lease if this is the reply to the renewal. Returns whether it is.
    pub(super) fn on_answer(&mut self, now: Instant, name: RequestId) -> bool {
        let Some((_, made)) = self.renewal.filter(|(asked, _)| *asked == name) else {
            return false;
        };
        self.renewal = None;
        self.lease_made = self.lease_made.max(made);
        self.lease_until = self.lease_made.plus(self.lease);
        self.locks.handle_lease(now, self.lease_until);
        true
    }

    /// Handles the reply to an orphan query.
    pub(super) fn on_orphans(&mut self, unused: Option<InoSet>, me: ClientId, log: &mut Log) {
        let Some((_, inos)) = self.question.take() else { return };
        let Some(unused) = unused else { return };
        for (_, ino) in inos.iter().enumerate().filter(|(n, _)| unused.contains(*n)) {
            log.unused(me, ino.get());
        }
    }

    /// Advances the operations and, unless the mount is leaving, sends pending messages.
    pub(super) fn step(
        &mut self,
        now: Instant,
        session: &mut ClientSession<'static>,
        leaving: bool,
        entropy: &mut Rng,
        log: &mut Log,
    ) {
        self.locks.handle_timeout(now);
        if !self.locks.is_suspended(now) {
            self.step_ops(now, leaving, entropy);
        }
        while let Some(action) = self.locks.poll_action() {
            match action {
                Action::MakeDurable { .. } => {}
                Action::DropItems { name, .. } => self.locks.items_dropped(now, &name),
            }
        }
        if session.is_up() && session.term() == self.term && !leaving {
            self.send(now, session, entropy, log);
        }
    }

    fn step_ops(&mut self, now: Instant, leaving: bool, entropy: &mut Rng) {
        for at in 0..OPS {
            let op = OpId(at);
            let doing = &mut self.ops[at as usize];
            match *doing {
                OpState::Nothing { until } if until <= now && !leaving => {
                    let (name, mode) = choose(entropy);
                    *doing = match self.locks.acquire(now, op, name, mode, Class::Ordinary) {
                        Ok(Acquired::Held { .. }) => using(now, name, entropy),
                        Ok(Acquired::Waiting) => OpState::Waiting { name },
                        Err(_) => OpState::Nothing { until: now.plus(SECOND) },
                    };
                }
                OpState::Using { name, until } if until <= now => {
                    self.locks.release(now, op, &name);
                    let pause = entropy.within(1..=200) as u32;
                    *doing = OpState::Nothing { until: now.plus(MILLI * pause) };
                }
                OpState::Nothing { .. } | OpState::Waiting { .. } | OpState::Using { .. } => {}
            }
        }
        while let Some((OpId(at), result)) = self.locks.poll_ready() {
            let doing = &mut self.ops[at as usize];
            if let OpState::Waiting { name } = *doing {
                *doing = match result {
                    Ok(()) => using(now, name, entropy),
                    Err(_) => {
                        self.locks.release_all(now, OpId(at));
                        OpState::Nothing { until: now.plus(SECOND) }
                    }
                };
            }
        }
    }

    fn send(
        &mut self,
        now: Instant,
        session: &mut ClientSession<'static>,
        entropy: &mut Rng,
        log: &mut Log,
    ) {
        while session.can_request(Kind::LockRequest).is_ok() {
            let Some(message) = self.locks.poll_message(now) else { break };
            if let ToServer::Release { name, kept, .. } = message
                && self.modes.insert(name, kept) == Some(Mode::Write)
            {
                log.released(name, self.term);
            }
            session.request(&ClientRequest::LockRequest(message.emit())).expect("there was room");
        }
        if self.renewal.is_none() && self.renew_at <= now {
            self.renew_at = now.plus(SECOND / 2);
            let name = session.request(&ClientRequest::Statfs).ok();
            self.renewal = name.map(|name| (name, now));
        }
        if self.question.is_none() && self.ask_at <= now {
            self.ask_at = now.plus(SECOND * 2);
            if entropy.below(2) == 0 {
                self.uses.insert(log.new_orphan(self.term));
            } else {
                self.uses.pop_first();
            }
            let inos = log.some_inos(self.term, entropy);
            let inos: Vec<U64> = inos.into_iter().map(U64::new).collect();
            if let Ok(asked) = Inos::new(&inos) {
                let name = session.request(&ClientRequest::Orphans(asked)).ok();
                self.question = name.map(|name| (name, inos));
            }
        }
    }

    /// The next deadline.
    pub(super) fn timeout(&self, now: Instant) -> Option<Instant> {
        let due = self.ops.iter().filter_map(|doing| match doing {
            OpState::Nothing { until } | OpState::Using { until, .. } => Some(*until),
            OpState::Waiting { .. } => None,
        });
        let due = due.chain([self.renew_at, self.ask_at]).chain(self.locks.poll_timeout());
        due.min().map(|at| at.max(now.plus(Duration::from_millis(5))))
    }
}

fn using(now: Instant, name: LockName, entropy: &mut Rng) -> OpState {
    OpState::Using { name, until: now.plus(MILLI * entropy.within(1..=60) as u32) }
}

fn choose(entropy: &mut Rng) -> (LockName, Mode) {
    let number = entropy.below(NAMES) * 1024;
    match entropy.below(8) {
        0..4 => (LockName::inode(Ino(number)), Mode::Read),
        4..6 => (LockName::inode(Ino(number)), Mode::Write),
        6 => (LockName::index(IndexKind::MetaSeq, number), Mode::WriteOnly),
        _ => (LockName::index(IndexKind::MetaSeq, number), Mode::Read),
    }
}
