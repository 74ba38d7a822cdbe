//! A workload that clones random files in use, so that the other workloads write shared data.
//!
//! Each host keeps a few unnamed clones. It changes them, and clones them into each other. While
//! the volume has no file with data, it writes one.
//!
//! # Invariants
//!
//! * A clone changes only by the calls on it, unless its fsync reports a lost write.
//! * A file of a snapshot, and its clone, read as the device had it, or the call fails.

use super::Setup;
use super::checksums::files_with_blocks;
use crate::check::Checker;
use crate::check::image::amended;
use crate::check::snapshots::records;
use crate::fixtures::journals::{content, merged_items};
use crate::scenario::session::{Process, Session};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{
    FallocateMode, Handle, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, WriteAt,
};
use outrider_core::format::item::Inode;
use outrider_core::format::key::ItemKey;
use outrider_core::format::snapshots::SnapshotState;
use outrider_core::format::super_block::Super;
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// The name of the count of clones with data that were compared with their model.
pub const COMPARED: &str = "clones compared";
/// The name of the count of files that were read in a snapshot, and cloned out of it.
pub const RESTORED: &str = "files restored";
const BLOCK: u64 = BLOCK_BYTES as u64;
/// The most bytes that are cloned at a time.
const BYTES_MAX: u64 = 20 * BLOCK;
/// The clones of one host.
const KEPT_MAX: usize = 3;
/// The turns that a program makes with short pauses, also if the faults have stopped.
const QUICK_TURNS: u32 = 40;

#[derive(Default)]
struct Log {
    sources: Vec<Ino>,
    /// Files of a snapshot, with their first bytes.
    old_files: Vec<(Ino, Vec<u8>)>,
    restored: u64,
    compared: u64,
    violation: Option<String>,
    is_done: bool,
}

struct Judge(Rc<RefCell<Log>>);

impl Checker for Judge {
    fn name(&self) -> &'static str {
        "clones"
    }

    fn after_step(&mut self, _: &World, _: HostId) -> Result<(), String> {
        self.0.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        (!self.0.borrow().is_done).then(|| "a call on a clone has not ended".to_owned())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(COMPARED, self.0.borrow().compared), (RESTORED, self.0.borrow().restored)]
    }
}

/// The workload. It runs one program on each host.
pub(super) struct Cloners {
    volume: Super,
    hosts: Vec<(HostId, Option<Process>)>,
    log: Rc<RefCell<Log>>,
    /// The time at which the sources are listed again.
    list_at: Time,
    /// The time at which the programs end.
    end: Time,
    rng: Rng,
}

impl Cloners {
    pub(super) fn add_to(world: &mut World, setup: &Setup, end: Time) {
        let (volume, log, rng) = (setup.volume, Rc::default(), setup.rng("clones"));
        let hosts = setup.mounts.iter().map(|host| (*host, None)).collect();
        world.add_checker(Judge(Rc::clone(&log)));
        world.add_workload(Cloners { volume, hosts, log, list_at: Time(0), end, rng });
    }
}

/// The files of a random snapshot, with their first bytes.
pub(super) fn old_files(
    world: &World,
    volume: &Super,
    rng: &mut Rng,
) -> Option<Vec<(Ino, Vec<u8>)>> {
    let image = world.disk().durable();
    let volume = amended(image, volume);
    let all = records(image, &volume);
    let snapshot = rng.pick(&all).filter(|it| it.state == SnapshotState::Ready)?;
    let items = merged_items(image, &volume, &snapshot.manifest, []).expect("it is intact");
    // An overwrite that a crash has torn before the snapshot can stay in the device's cache.
    let data = world.disk().durable_and_unflushable();
    let file = |(key, value): (_, &&[u8])| {
        let Ok(ItemKey::Inode(ino)) = ItemKey::parse(key) else { return None };
        let is_plain = |it: &Inode| it.online_blocks > 0 && it.nlink > 0 && !it.is_offline();
        Inode::parse(value).ok().filter(|it| is_plain(it) && it.size < 1 << 23)?;
        let mut bytes = content(&data, &items, ino)?;
        bytes.truncate(BYTES_MAX as usize);
        Some((snapshot.view_of(ROOT)?.shown(ino)?, bytes))
    };
    Some(items.iter().filter_map(file).collect())
}

impl Workload for Cloners {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        if world.now() >= self.list_at {
            self.list_at = world.now().plus(SECOND / 2);
            let mut sources = files_with_blocks(world, &self.volume);
            sources.dedup();
            self.log.borrow_mut().sources = sources;
            let old_files = old_files(world, &self.volume, &mut self.rng);
            self.log.borrow_mut().old_files = old_files.unwrap_or_default();
        }
        let mut is_done = true;
        for (host, process) in &mut self.hosts {
            let boots = world.boots(*host);
            process.take_if(|it| it.boots != boots);
            let process = process.get_or_insert_with(|| {
                let log = Rc::clone(&self.log);
                let rng = Rng::new(self.rng.number());
                Process::start(boots, |session| {
                    Program { session, log, rng, kept: Vec::new() }.run(self.end)
                })
            });
            process.poll(world, *host);
            is_done &= process.program.is_none();
        }
        self.log.borrow_mut().is_done = is_done;
        (!is_done).then_some(MILLI * 5)
    }
}

/// An open clone, and its content.
struct Kept {
    ino: Ino,
    handle: Handle,
    content: Vec<u8>,
}

struct Program {
    session: Rc<Session>,
    log: Rc<RefCell<Log>>,
    rng: Rng,
    kept: Vec<Kept>,
}

impl Program {
    async fn run(mut self, end: Time) {
        // Some seeds leave a mount only moments between their faults.
        let mut turns = 0;
        while self.session.now.get() < end || turns < QUICK_TURNS {
            let is_quick = turns < QUICK_TURNS && !self.log.borrow().sources.is_empty();
            turns += u32::from(is_quick || self.session.now.get() >= end);
            self.session.sleep(self.rng.span(MILLI, MILLI * if is_quick { 20 } else { 300 })).await;
            let is_new = self.kept.len() < KEPT_MAX;
            let file = if is_new { self.create().await } else { Some(self.kept.remove(0)) };
            let Some(mut file) = file else { continue };
            let result =
                if is_new { self.fill(&mut file).await } else { self.change(&mut file).await };
            // After an error the content is not known.
            if result.is_ok() && self.compare(&file).await.is_ok() && !self.rng.one_in(3) {
                self.kept.push(file);
            } else {
                self.close(&file).await;
            }
        }
        for file in &self.kept {
            self.close(file).await;
        }
    }

    /// Only a mount that has ended fails these calls.
    async fn close(&self, &Kept { ino, handle, .. }: &Kept) {
        _ = self.session.call(Op::Release { ino, handle }, &[]).await;
        _ = self.session.call(Op::Forget { ino, lookups: 1 }, &[]).await;
    }

    async fn create(&self) -> Option<Kept> {
        let op = Op::Tmpfile { dir: ROOT, mode: NewMode { permissions: 0o600, umask: 0 } };
        let reply = self.session.call(op, &[]).await.ok()?.reply;
        let Reply::Created(attr, handle) = reply else { panic!("{reply:?}") };
        Some(Kept { ino: attr.ino, handle, content: Vec::new() })
    }

    async fn read(&self, &Kept { ino, handle, .. }: &Kept) -> Result<Vec<u8>, OpError> {
        let op = Op::Read { ino, handle, at: 0, len: 2 * BYTES_MAX as u32 };
        Ok(self.session.call(op, &[]).await?.data)
    }

    async fn fill(&mut self, file: &mut Kept) -> Result<(), OpError> {
        if !self.log.borrow().old_files.is_empty() && self.rng.one_in(2) {
            return self.restore(file).await;
        }
        let source = self.rng.pick(&self.log.borrow().sources).copied();
        let Some(source) = source else { return self.write_source(file).await };
        let (ino, handle) = (file.ino, file.handle);
        let mode = self.rng.one_of(&[CloneMode::Step, CloneMode::Whole]);
        let op = CloneOp { source, from: 0, ino, handle, to: 0, len: BYTES_MAX, mode };
        self.session.call(Op::Clone(op), &[]).await?;
        file.content = self.read(file).await?;
        Ok(())
    }

    async fn write_source(&mut self, file: &mut Kept) -> Result<(), OpError> {
        let (ino, handle, at, len) = (file.ino, file.handle, WriteAt::Offset(0), BLOCK as u32);
        let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
        file.content = vec![self.rng.number() as u8; BLOCK_BYTES];
        self.session.call(op, &file.content).await?;
        self.sync(file).await
    }

    async fn restore(&mut self, file: &mut Kept) -> Result<(), OpError> {
        let (source, content) = self.rng.pick(&self.log.borrow().old_files).expect("one").clone();
        let op = Op::Open { ino: source, how: OpenHow::new(OpenAccess::Read) };
        let Reply::Opened(handle) = self.session.call(op, &[]).await?.reply else { panic!() };
        let old = Kept { ino: source, handle, content };
        let found = self.read(&old).await;
        _ = self.session.call(Op::Release { ino: source, handle }, &[]).await;
        if !found?.starts_with(&old.content) {
            self.log.borrow_mut().violation = Some(format!("file {source} of a snapshot differs"));
        }
        let (ino, handle, mode) = (file.ino, file.handle, CloneMode::Whole);
        let op = CloneOp { source, from: 0, ino, handle, to: 0, len: BYTES_MAX, mode };
        self.session.call(Op::Clone(op), &[]).await?;
        file.content = old.content;
        self.log.borrow_mut().restored += 1;
        Ok(())
    }

    async fn change(&mut self, file: &mut Kept) -> Result<(), OpError> {
        let (&mut Kept { ino, handle, ref mut content }, rng) = (file, &mut self.rng);
        let (at, len) =
            (rng.below(BYTES_MAX.min(content.len() as u64 + BLOCK)), rng.within(1..=9000));
        let (op, at, data) = match rng.below(6) {
            0 => {
                content.resize(at as usize, 0);
                let set = SetAttr { size: Some(at), ..SetAttr::default() };
                (Op::Setattr { ino, handle: Some(handle), set }, 0, Vec::new())
            }
            1 => {
                content.iter_mut().skip(at as usize).take(len as usize).for_each(|it| *it = 0);
                let mode = rng.one_of(&[FallocateMode::PunchHole, FallocateMode::ZeroKeepSize]);
                (Op::Fallocate { ino, handle, at, len, mode }, 0, Vec::new())
            }
            2 => {
                let (from, to, source) = (len - len % BLOCK, at - at % BLOCK, self.kept[0].ino);
                let op = CloneOp {
                    source,
                    from,
                    ino,
                    handle,
                    to,
                    len: BYTES_MAX,
                    mode: CloneMode::Step,
                };
                (
                    Op::Clone(op),
                    to,
                    self.kept[0].content.iter().skip(from as usize).copied().collect(),
                )
            }
            3 => (Op::Fsync { ino, handle, data_only: true }, 0, Vec::new()),
            _ => {
                let (len, data) = (len as u32, vec![rng.number() as u8; len as usize]);
                let (clear_setid, sync) = (false, None);
                (
                    Op::Write { ino, handle, at: WriteAt::Offset(at), len, clear_setid, sync },
                    at,
                    data,
                )
            }
        };
        let count = match self.session.call(op, &data).await?.reply {
            Reply::Count(count) if (count as usize) < data.len() => return Err(OpError::Io),
            Reply::Count(count) => count as usize,
            Reply::Offset(count @ 1..) => count as usize,
            _ => return Ok(()),
        };
        content.resize(content.len().max(at as usize + count), 0);
        content[at as usize..][..count].copy_from_slice(&data[..count]);
        Ok(())
    }

    async fn sync(&self, &Kept { ino, handle, .. }: &Kept) -> Result<(), OpError> {
        self.session.call(Op::Fsync { ino, handle, data_only: false }, &[]).await.map(drop)
    }

    async fn compare(&self, file: &Kept) -> Result<(), OpError> {
        let found = self.read(file).await?;
        if found != file.content {
            self.sync(file).await?;
            let at = found.iter().zip(&file.content).position(|(one, other)| one != other);
            let what = format!("clone {} of {} bytes differs at {at:?}", file.ino, found.len());
            self.log.borrow_mut().violation = Some(what);
        }
        self.log.borrow_mut().compared += u64::from(!found.is_empty());
        Ok(())
    }
}
