//! The seeds that begin with an [aged volume](crate::sim::cluster::aged), and the readers of its
//! fragmented file.
//!
//! # Invariants
//!
//! * No workload writes that file, so every read that succeeds returns its first contents.

use crate::check::Checker;
use crate::model::name;
use crate::scenario::session::{Process, Session};
use crate::sim::cluster::{aged, state};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, OpError, OpenAccess, OpenHow, Reply};
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The counter of verified reads.
pub const COMPARED: &str = "reads of an aged file";
/// A read needs two transfers.
const READ_BLOCKS: u64 = 24;

/// Whether a seed begins with an aged volume.
#[must_use]
pub fn is_aged(seed: u64) -> bool {
    seed % 7 == 6
}

/// Lets each mount read the fragmented file for a minute, if the seed has one.
pub(super) fn add_readers(world: &mut World, seed: u64, mounts: &[HostId]) {
    if is_aged(seed) {
        let (log, rng) = (Rc::<Log>::default(), Rng::new(seed).fork("aged reads"));
        let (hosts, end) =
            (mounts.iter().map(|host| (*host, None)).collect(), world.now().plus(MINUTE));
        world.add_checker(Rc::clone(&log));
        world.add_workload(Readers { hosts, log, rng, end });
    }
}

#[derive(Default)]
struct Log {
    compared: Cell<u64>,
    /// The first block of a read that has returned other data.
    wrong: Cell<Option<u64>>,
    failed: Cell<u64>,
}

impl Checker for Rc<Log> {
    fn name(&self) -> &'static str {
        "aged file"
    }

    fn after_step(&mut self, _: &World, _: HostId) -> Result<(), String> {
        self.wrong.get().map_or(Ok(()), |first| Err(format!("the read at block {first} is wrong")))
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(COMPARED, self.compared.get()), ("failed reads of an aged file", self.failed.get())]
    }
}

struct Readers {
    hosts: Vec<(HostId, Option<Process>)>,
    log: Rc<Log>,
    rng: Rng,
    end: Time,
}

impl Workload for Readers {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for (host, process) in &mut self.hosts {
            let boots = world.boots(*host);
            process.take_if(|it| it.boots != boots || it.program.is_none());
            let is_mounted = state(world, *host) == Some(MountState::Mounted);
            if process.is_none() && is_mounted && world.now() < self.end {
                let session = Rc::<Session>::default();
                let first = self.rng.below(aged::FILE_BLOCKS - READ_BLOCKS);
                let program =
                    Box::pin(read_and_pause(Rc::clone(&session), Rc::clone(&self.log), first));
                *process = Some(Process { boots, session, call: None, program: Some(program) });
            }
            process.iter_mut().for_each(|it| it.poll(world, *host));
        }
        Some(20 * MILLI)
    }
}

async fn read_and_pause(session: Rc<Session>, log: Rc<Log>, first: u64) {
    let expected = Vec::from_iter((first..first + READ_BLOCKS).map(aged::block)).concat();
    match find_and_read(&session, first).await {
        Ok(data) if data == expected => log.compared.update(|it| it + 1),
        Ok(_) | Err(OpError::NotFound) => log.wrong.set(Some(first)),
        Err(_) => log.failed.update(|it| it + 1),
    }
    session.sleep(2 * SECOND).await;
}

async fn find_and_read(session: &Session, first: u64) -> Result<Vec<u8>, OpError> {
    let found = session.call(Op::Lookup { dir: ROOT, name: name(aged::FILE) }, &[]).await?;
    let Reply::Entry(attr) = found.reply else { return Err(OpError::NotFound) };
    let data = read(session, attr.ino, first).await;
    session.call(Op::Forget { ino: attr.ino, lookups: 1 }, &[]).await.and(data)
}

async fn read(session: &Session, ino: Ino, first: u64) -> Result<Vec<u8>, OpError> {
    let opened = session.call(Op::Open { ino, how: OpenHow::new(OpenAccess::Read) }, &[]).await?;
    let Reply::Opened(handle) = opened.reply else { panic!("{:?}", opened.reply) };
    let [at, len] = [first, READ_BLOCKS].map(|blocks| blocks * BLOCK_BYTES as u64);
    let read = session.call(Op::Read { ino, handle, at, len: len as u32 }, &[]).await;
    session.call(Op::Release { ino, handle }, &[]).await.and(read).map(|it| it.data)
}
