//! The load on one mount: small transactions, contended locks, orphans and frequent remounts.
//!
//! One user creates, opens and unlinks files in a directory that all mounts share. The other makes
//! temporary files, and so goes on while a failed mount has that directory locked.
//!
//! # Invariants
//!
//! * Files get blocks, but no data reaches the disk: the writes that make blocks to clone are
//!   dropped. Every write of the mount therefore goes to a loan, and is harmless however late it
//!   lands.

use super::log::Log;
use super::{Compactors, Setting, merging_mount};
use crate::model::{User as Credentials, name};
use crate::sim::faults::Fault;
use crate::sim::node::ScheduledFault;
use crate::sim::platform::{Call, Platform, WriteFault};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{
    FallocateMode, Handle, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, WriteAt, XattrMode,
    XattrNameBuf,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::format::wire::message::HELD_LOCKS_MAX;
use outrider_core::lock::GROUP_KEYS;
use outrider_hal::BLOCK_BYTES;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

/// Transactions before an unmount.
const TRANSACTIONS: u64 = 12;
/// Names in the shared directory.
const NAMES: u64 = 64;
/// Files that a user keeps open.
const OPEN_MAX: usize = 2;
/// The attribute of a shared file is so long that the items soon fill several levels.
const XATTR_BYTES: usize = 2000;
const MODE: NewMode = NewMode { permissions: 0o755, umask: 0 };

#[derive(Default)]
struct User {
    /// The call in flight.
    call: Option<(u64, Op)>,
    next: VecDeque<Op>,
    open: VecDeque<(Ino, Handle)>,
    /// The shared directory, once it is found.
    dir: Option<Ino>,
}

impl User {
    /// Plans the calls that follow from a result.
    fn on_result(&mut self, op: &Op, result: Result<Reply, OpError>, blocks: u64) {
        match (op, result) {
            (Op::Lookup { dir: ROOT, .. }, Ok(Reply::Entry(attr))) => self.dir = Some(attr.ino),
            (Op::Lookup { dir: ROOT, .. }, Err(OpError::NotFound)) => {
                self.next.push_back(Op::Mkdir { dir: ROOT, name: name("shared"), mode: MODE });
            }
            (Op::Lookup { .. }, Ok(Reply::Entry(attr))) => {
                let how = OpenHow::new(OpenAccess::Read);
                self.next.push_back(Op::Open { ino: attr.ino, how });
            }
            (Op::Open { ino, .. }, Ok(Reply::Opened(handle))) => {
                self.open.push_back((*ino, handle));
            }
            (_, Ok(Reply::Created(attr, handle))) => {
                let (ino, len, mode) =
                    (attr.ino, blocks * BLOCK_BYTES as u64, FallocateMode::Allocate);
                self.open.push_back((ino, handle));
                self.next.push_back(Op::Fallocate { ino, handle, at: 0, len, mode });
                if self.dir.is_some() {
                    let name = XattrNameBuf::parse(b"user.filler").expect("a name");
                    self.next.push_back(Op::Setxattr { ino, name, mode: XattrMode::Create });
                }
                self.next.push_back(Op::Fsync { ino, handle, data_only: false });
            }
            (_, _) => {}
        }
    }

    /// Plans to write the first block of a new file, and to clone an older file behind it.
    fn plan_clone(&mut self, ino: Ino, handle: Handle) {
        let (source, to, mode) = (self.open[0].0, BLOCK_BYTES as u64, CloneMode::Step);
        self.next.push_front(Op::Clone(CloneOp {
            source,
            from: 0,
            ino,
            handle,
            to,
            len: 4 * to,
            mode,
        }));
        let (at, clear_setid, sync) = (WriteAt::Offset(0), false, None);
        self.next.push_front(Op::Write { ino, handle, at, len: 1, clear_setid, sync });
    }

    fn next_op(&mut self, shares: bool, rng: &mut Rng) -> Op {
        if let Some(op) = self.next.pop_front() {
            return op;
        }
        if self.open.len() > OPEN_MAX {
            let (ino, handle) = self.open.pop_front().expect("there are some");
            self.next.push_back(Op::Forget { ino, lookups: 1 });
            return Op::Release { ino, handle };
        }
        if !shares {
            return Op::Tmpfile { dir: ROOT, mode: MODE };
        }
        let Some(dir) = self.dir else { return Op::Lookup { dir: ROOT, name: name("shared") } };
        let (name, how) =
            (name(&rng.below(NAMES).to_string()), OpenHow::new(OpenAccess::ReadWrite));
        match rng.below(4) {
            0 => Op::Lookup { dir, name },
            1 => Op::Unlink { dir, name },
            _ => Op::Create { dir, name, mode: MODE, how, exclusive: true },
        }
    }
}

/// The users of one host. They mount again after an unmount or an eviction.
pub(super) struct Users {
    host: HostId,
    setting: Setting,
    log: Rc<RefCell<Log>>,
    rng: Rng,
    /// The nonce of the mount that `users` know.
    nonce: [u8; 16],
    users: [User; 2],
}

impl Users {
    pub(super) fn new(host: HostId, setting: Setting, log: Rc<RefCell<Log>>) -> Users {
        let rng = Rng::new(setting.seed).fork(&format!("users of {host}"));
        Users { host, setting, log, rng, nonce: [0; 16], users: Default::default() }
    }

    fn drive(&mut self, at: &mut Platform, now: Time) {
        let call = |op| Call { user: Credentials::ROOT, now, op, data: vec![7; XATTR_BYTES] };
        if self.nonce != at.mount.config().nonce {
            (self.nonce, self.users) = (at.mount.config().nonce, Default::default());
            // Some mounts hold more locks than one message reports to a new leader.
            let groups = if self.rng.one_in(4) { HELD_LOCKS_MAX } else { 0 };
            for group in 1..=groups as u64 {
                at.call(call(Op::Getattr { ino: Ino(group * GROUP_KEYS - 1) }));
            }
        }
        for (user, shares) in self.users.iter_mut().zip([true, false]) {
            if let Some((id, op)) = user.call.take_if(|(id, _)| at.has_ended(*id)) {
                let result = at.take(id).expect("it has ended").map(|done| done.reply);
                if let (&Op::Fallocate { ino, handle, .. }, Ok(_)) = (&op, result)
                    && at.mount.config().volume.has_clones()
                {
                    at.write_fault = Some(WriteFault::Dropped);
                    user.plan_clone(ino, handle);
                }
                user.on_result(&op, result, self.rng.within(1..=self.setting.data_blocks));
            }
            // Scripts keep one temporary file: the tombstones of more would slow them down.
            let has_file = !shares && !user.open.is_empty() && user.next.is_empty();
            if user.call.is_none() && (!has_file || self.setting.compactors == Compactors::Mixed) {
                let op = user.next_op(shares, &mut self.rng);
                user.call = Some((at.call(call(op.clone())), op));
            }
        }
    }
}

impl Workload for Users {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let (host, rest) = (self.host, Some(self.setting.rest));
        let Some(at) = world.guest::<Platform>(host) else { return rest };
        let (client, is_over) = (at.mount.client(), at.mount.is_farewell_done());
        let waits = |user: &User| user.call.as_ref().is_some_and(|(id, _)| !at.has_ended(*id));
        let is_known = self.nonce == at.mount.config().nonce;
        let may_pause = self.setting.compactors == Compactors::Mixed
            && !world.injector().has_stopped()
            && world.injector().may_impair(host)
            && world.is_running(host);
        // Random crashes seldom meet a write, since a mount writes only to commit or compact.
        let may_crash = may_pause && world.injector().is_on(Fault::DiskLateWrite);
        match at.mount.state() {
            // Its compaction is reassigned, and then ends late or by an eviction.
            _ if may_pause && merging_mount(world) == Some(host) && self.rng.one_in(40) => {
                world.pause(host, self.rng.span(9 * SECOND, 15 * SECOND));
                return rest;
            }
            MountState::Mounted if may_crash && self.rng.one_in(2000) => {
                world.inject_at_write(host, ScheduledFault::Crash(self.rng.span(MILLI, SECOND)));
                return rest;
            }
            MountState::Mounted if at.mount.counters().transactions_durable >= TRANSACTIONS => {
                world.with(host, |at: &mut Platform, now| at.mount.leave(now));
                self.users = Default::default();
            }
            MountState::Mounted if !is_known || !self.users.iter().all(waits) => {
                let now = Time { sec: world.now().0 as i64 / 1_000_000, nsec: 0 };
                world.with(host, |at: &mut Platform, _| self.drive(at, now));
            }
            // Half of the evicted mounts are replaced before their farewell.
            MountState::Evicted if !is_over && self.nonce[0] < 128 => return rest,
            MountState::Left | MountState::Evicted => {
                world.replace_process(host, self.setting.mount(at.mount.config().volume, host));
                return rest;
            }
            _ => return rest,
        }
        if let Some(client) = client.filter(|_| is_known) {
            let open = self.users.iter().flat_map(|user| &user.open).map(|(ino, _)| *ino);
            self.log.borrow_mut().client(client).open = open.collect();
        }
        rest
    }
}
