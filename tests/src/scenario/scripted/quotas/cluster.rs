//! The cluster of the scripts about quotas and tags, and the calls that they make on it.

use super::super::calls::{File, begin_with, call, outcome};
use super::super::journals::stage::WRITER;
use super::super::run;
use crate::check::Violation;
use crate::check::image::amended;
use crate::model::{OpOutput, name};
use crate::scenario::configurer::{Configurer, ConfigurerProgram, Wanted};
use crate::scenario::scripted::journals::stage::pair;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::{formatted, formatted_with_quotas};
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::quota::{AccountRecord, NewLimitsRecord, ProgressRecord, QuotaOp};
use outrider_core::client::op::{NewMode, Op, OpError, OpenAccess, OpenHow, Reply, WriteAt};
use outrider_core::format::account::Account;
use outrider_core::format::features::INCOMPAT_QUOTAS;
use outrider_core::format::quota::{Limits, Usage};
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::collections::BTreeMap;
use zerocopy::{FromBytes, IntoBytes};

const SERVERS: u16 = WRITER.0;

/// The operation that creates and opens a file.
pub(in crate::scenario::scripted) fn create_op(dir: Ino, file: &str) -> Op {
    let how = OpenHow::new(OpenAccess::ReadWrite);
    let mode = NewMode { permissions: 0o644, umask: 0 };
    Op::Create { dir, name: name(file), mode, how, exclusive: true }
}

impl Cluster {
    /// Starts all hosts, on a volume that has quotas or does not yet.
    pub(in crate::scenario::scripted) fn for_quotas(
        mounts: u16,
        has_quotas: bool,
    ) -> Result<Cluster, Violation> {
        let device = if has_quotas { formatted_with_quotas } else { formatted }(SERVERS);
        pair(45).on(device).mounts(mounts).clients_max(16).start()
    }

    /// Asks the leader to enable quotas. Returns the host that waits for the answer.
    pub(in crate::scenario::scripted) fn begin_enabling(&mut self) -> HostId {
        self.begin_enabling_feature(INCOMPAT_QUOTAS)
    }

    pub(super) fn begin_enabling_feature(&mut self, features: u64) -> HostId {
        let program = ConfigurerProgram(self.volume);
        let host = self.world.add_host("operator", program);
        self.world.boot(host);
        let wanted = Wanted { blocks: 0, features };
        self.world.with(host, |at: &mut Configurer, _| at.ask(wanted));
        host
    }

    /// Makes a call, which must end.
    pub(in crate::scenario::scripted) fn attempt(
        &mut self,
        host: HostId,
        op: Op,
        data: &[u8],
    ) -> Result<Result<OpOutput, OpError>, Violation> {
        let what = format!("{op:?} ends");
        let id = begin_with(&mut self.world, host, op, data);
        let ended = outcome(&mut self.world, host, id, MINUTE)?;
        self.require(&what, ended.is_some())?;
        Ok(ended.expect("it has ended"))
    }

    pub(in crate::scenario::scripted) fn create(
        &mut self,
        host: HostId,
        dir: Ino,
        file: &str,
    ) -> Result<File, Violation> {
        match call(&mut self.world, host, create_op(dir, file))?.reply {
            Reply::Created(attr, handle) => Ok(File { host, ino: attr.ino, handle }),
            reply => panic!("unexpected reply to create: {reply:?}"),
        }
    }

    /// Closes and forgets a file, so that unlinking deletes it.
    pub(in crate::scenario::scripted) fn close(
        &mut self,
        File { host, ino, handle }: File,
    ) -> Result<(), Violation> {
        call(&mut self.world, host, Op::Release { ino, handle })?;
        begin_with(&mut self.world, host, Op::Forget { ino, lookups: 1 }, &[]);
        Ok(())
    }

    /// Begins to append blocks to a file.
    pub(in crate::scenario::scripted) fn begin_append(
        &mut self,
        File { host, ino, handle }: File,
        blocks: usize,
    ) -> u64 {
        let data = vec![7; blocks * BLOCK_BYTES];
        let (at, len) = (WriteAt::End, data.len() as u32);
        let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
        begin_with(&mut self.world, host, op, &data)
    }

    /// Appends blocks to a file. Returns the error, if any.
    pub(in crate::scenario::scripted) fn append(
        &mut self,
        to: File,
        blocks: usize,
    ) -> Result<Option<OpError>, Violation> {
        let id = self.begin_append(to, blocks);
        let ended = outcome(&mut self.world, to.host, id, MINUTE)?;
        self.require("a write ends", ended.is_some())?;
        Ok(ended.and_then(Result::err))
    }

    /// Makes a directory in the root.
    pub(in crate::scenario::scripted) fn mkdir(
        &mut self,
        host: HostId,
        dir: &str,
    ) -> Result<Ino, Violation> {
        let (name, mode) = (name(dir), NewMode { permissions: 0o777, umask: 0 });
        match call(&mut self.world, host, Op::Mkdir { dir: ROOT, name, mode })?.reply {
            Reply::Entry(attr) => Ok(attr.ino),
            reply => panic!("unexpected reply to mkdir: {reply:?}"),
        }
    }

    /// Makes a directory in the root that is the top of this project.
    pub(in crate::scenario::scripted) fn project(
        &mut self,
        account: Account,
    ) -> Result<Ino, Violation> {
        let ino = self.mkdir(WRITER, &account.id.to_string())?;
        let assign = QuotaOp::Assign { ino, dir: ROOT, project: account.id };
        call(&mut self.world, WRITER, Op::Quota(assign))?;
        Ok(ino)
    }

    pub(in crate::scenario::scripted) fn limit(
        &mut self,
        of: Account,
        blocks: u64,
        inodes: u64,
    ) -> Result<(), Violation> {
        self.set_limits(of, &Limits { blocks, inodes, top: Ino(0) })
    }

    pub(super) fn set_limits(&mut self, of: Account, limits: &Limits) -> Result<(), Violation> {
        let record = NewLimitsRecord::new(of, limits);
        let set = self.attempt(WRITER, Op::Quota(QuotaOp::SetLimits), record.as_bytes())?;
        self.require("the limits are set", set.is_ok())
    }

    /// The usage of an account, after all mounts have had time to commit.
    pub(in crate::scenario::scripted) fn usage(
        &mut self,
        account: Account,
    ) -> Result<Usage, Violation> {
        run(&mut self.world, 3 * SECOND)?;
        let list = Op::Quota(QuotaOp::list(account.number(), account.number()));
        let listed = call(&mut self.world, WRITER, list)?.data;
        let record = AccountRecord::read_from_prefix(&listed).ok();
        Ok(record.and_then(|(it, _)| Usage::parse(it.usage.as_bytes()).ok()).unwrap_or(Usage::ZERO))
    }

    /// Requires these inodes and blocks of an account.
    pub(in crate::scenario::scripted) fn expect(
        &mut self,
        of: Account,
        inodes: i64,
        blocks: i64,
    ) -> Result<(), Violation> {
        let (found, wanted) = (self.usage(of)?, Usage { inodes, blocks, offline_blocks: 0 });
        self.require(&format!("{of:?} uses {wanted:?}, not {found:?}"), found == wanted)
    }

    /// Counts one more lock group. Returns whether every inode is counted.
    pub(in crate::scenario::scripted) fn scan(&mut self, host: HostId) -> Result<bool, Violation> {
        let done = call(&mut self.world, host, Op::Quota(QuotaOp::Count))?.data;
        let (progress, _) = ProgressRecord::read_from_prefix(&done).expect("a record");
        Ok(progress.next.get() >= progress.end.get())
    }

    /// Keeps a call in flight for each host in `hosts`, until each was refused for its quota.
    /// `begin` gets the index in `hosts`. `fault` runs after each success, with their number.
    pub(in crate::scenario::scripted) fn race(
        &mut self,
        hosts: &[HostId],
        mut begin: impl FnMut(&mut Cluster, usize) -> u64,
        mut fault: impl FnMut(&mut Cluster, u64),
    ) -> Result<(), Violation> {
        let mut calls: BTreeMap<_, _> = (0..hosts.len()).map(|at| (at, begin(self, at))).collect();
        let mut successes = 0;
        while !calls.is_empty() {
            let ended = |world: &World| {
                let has_ended = |(at, id): &(usize, u64)| {
                    let is_running = world.paused_for(hosts[*at]).is_none();
                    is_running
                        && world.guest(hosts[*at]).is_some_and(|it: &Platform| it.has_ended(*id))
                };
                calls.iter().map(|(at, id)| (*at, *id)).find(has_ended)
            };
            self.until("a call ends", |world| ended(world).is_some())?;
            let (at, id) = ended(&self.world).expect("it has ended");
            match self.world.with(hosts[at], |it: &mut Platform, _| it.take(id)).flatten() {
                Some(Ok(_)) => {
                    successes += 1;
                    self.require("a limit stops the calls", successes < 5000)?;
                    calls.insert(at, begin(self, at));
                    fault(self, successes);
                }
                Some(Err(OpError::Quota)) => _ = calls.remove(&at),
                other => self.require(&format!("no call ends with {other:?}"), false)?,
            }
        }
        Ok(())
    }

    /// Requires that the counters are the sums of the inodes.
    pub(in crate::scenario::scripted) fn verify(&mut self) -> Result<(), Violation> {
        run(&mut self.world, 3 * SECOND)?;
        self.volume = amended(&self.world.disk().image(), &self.volume);
        self.audit_volume()
    }
}
