//! Scripts in which hosts write files of their own in one lock group, and in which logs are
//! reopened for each append.

use super::calls::{File, begin_with, call, create_named, end, fsync, open, write};
use super::journals::stage::{OTHER, WRITER};
use super::{Script, partition, run};
use crate::check::Violation;
use crate::model::name;
use crate::scenario::events::reloads::try_reload;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, TIMING};
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{Mount, MountLimits, MountState};
use outrider_core::client::op::archive::{ArchiveOp, FileExtentRecord};
use outrider_core::client::op::{Op, Reply, WriteAt};
use outrider_core::format::Ino;
use outrider_core::format::key::FileBlock;
use outrider_core::lock::{LockName, Mode};
use zerocopy::FromBytes;

const BLOCK: u64 = 4096;
const SERVERS: u16 = WRITER.0;

fn mount(world: &World, host: HostId) -> &Mount<'static> {
    &world.guest::<Platform>(host).expect("it runs").mount
}

/// Two hosts with a file each, between two idle files of the same group, and a third host.
struct Images {
    stage: Cluster,
    files: [File; 2],
    idle: [Ino; 2],
    third: HostId,
    sizes: [u64; 2],
}

impl Images {
    fn new() -> Result<Images, Violation> {
        let mut stage = Cluster::new(&[])?;
        let third = stage.add_mount();
        stage.await_state(third, MountState::Mounted)?;
        let [before, first, second, after] =
            [stage.put("a")?, stage.put("b")?, stage.put("c")?, stage.put("d")?];
        let files = [first, open(&mut stage.world, OTHER, second)?];
        Ok(Images { stage, files, idle: [before.ino, after.ino], third, sizes: [1; 2] })
    }

    /// Extends one file, past a hole.
    fn extend(&mut self, which: usize) -> Result<(), Violation> {
        self.sizes[which] += 2 * BLOCK;
        write(&mut self.stage.world, self.files[which], self.sizes[which] - 1, b"x")
    }

    /// Each host in turn extends, overwrites, reads and syncs its file.
    fn work(&mut self, rounds: u32) -> Result<(), Violation> {
        for which in (0..rounds).flat_map(|_| 0..2) {
            let file @ File { host, ino, handle } = self.files[which];
            self.extend(which)?;
            let world = &mut self.stage.world;
            write(world, file, 0, b"y")?;
            call(world, host, Op::Read { ino, handle, at: 0, len: 1 })?;
            call(world, host, fsync(file))?;
            run(world, 100 * MILLI)?;
        }
        Ok(())
    }

    fn require_no_messages(&mut self) -> Result<(), Violation> {
        let sent =
            |world: &World| [WRITER, OTHER].map(|it| mount(world, it).counters().lock_messages);
        let before = sent(&self.stage.world);
        self.work(8)?;
        let after = sent(&self.stage.world);
        self.stage.require(&format!("no lock message: {before:?}, {after:?}"), before == after)
    }

    fn size_seen(&mut self, host: HostId, ino: Ino) -> Result<u64, Violation> {
        match call(&mut self.stage.world, host, Op::Getattr { ino })?.reply {
            Reply::Attr(attr) => Ok(attr.size),
            reply => panic!("{reply:?} to a getattr"),
        }
    }

    /// A host reads the idle files, which fills its cache with their neighbours if it may.
    fn stat_idle(&mut self, host: HostId) -> Result<(), Violation> {
        self.idle.into_iter().try_for_each(|ino| self.size_seen(host, ino).map(drop))
    }

    fn require_sizes(&mut self, host: HostId) -> Result<(), Violation> {
        for (file, size) in self.files.into_iter().zip(self.sizes) {
            let seen = self.size_seen(host, file.ino)?;
            self.stage.require(&format!("{host} sees size {size}, not {seen}"), seen == size)?;
        }
        Ok(())
    }

    /// The second host has waited once for the group, and the third has taken it for reading.
    fn about_to_narrow() -> Result<Images, Violation> {
        let mut images = Images::new()?;
        images.extend(1)?;
        images.require_sizes(images.third)?;
        Ok(images)
    }

    fn replace_leader(&mut self) {
        let leader = self.stage.leader();
        self.stage.world.crash(leader);
        self.stage.world.boot(leader);
    }
}

/// Hosts that write their own files send no lock message, whatever happens to the rest of the
/// group. A stat or a new leader costs messages once.
pub const OWN_FILES: Script = Script { name: "each host writes its own file", run: own_files };

fn own_files() -> Result<(), Violation> {
    let mut images = Images::new()?;
    images.work(3)?;
    images.require_no_messages()?;
    for _ in 0..2 {
        images.stat_idle(images.third)?;
        call(&mut images.stage.world, images.third, Op::Lookup { dir: ROOT, name: name("c") })?;
        images.require_sizes(images.third)?;
        images.work(1)?;
        images.require_no_messages()?;
    }
    call(&mut images.stage.world, images.third, Op::Unlink { dir: ROOT, name: name("a") })?;
    images.require_no_messages()?;
    images.replace_leader();
    images.require_sizes(images.third)?;
    images.work(1)?;
    images.require_no_messages()?;
    images.require_sizes(images.third)?;
    images.stage.audit_volume()
}

/// A host that holds a group sees the changes of the files that leave it, and have left it.
pub const GROUP_READ: Script =
    Script { name: "a host reads a group whose files have their own locks", run: group_read };

fn group_read() -> Result<(), Violation> {
    let mut images = Images::about_to_narrow()?;
    images.extend(1)?;
    images.require_sizes(images.third)?;
    images.work(3)?;
    images.stat_idle(images.third)?;
    images.work(1)?;
    images.require_sizes(images.third)
}

/// A file's lock is first requested while the holder of its group has yet to report that.
pub const IN_RECOVERY: Script =
    Script { name: "a file gets its own lock during recovery", run: in_recovery };

fn in_recovery() -> Result<(), Violation> {
    let mut images = Images::about_to_narrow()?;
    let (File { ino, handle, .. }, third) = (images.files[1], images.third);
    let greetings = mount(&images.stage.world, third).counters().greetings;
    partition(&mut images.stage.world, third, SERVERS, 2 * TIMING.lease);
    images.replace_leader();
    images.sizes[1] += 1;
    let op = Op::Write { ino, handle, at: WriteAt::End, len: 1, clear_setid: false, sync: None };
    let append = begin_with(&mut images.stage.world, OTHER, op, b"z");
    images.stage.until("the new leader is asked for the file's lock", |world| {
        let mut locks = mount(world, OTHER).locks();
        mount(world, OTHER).counters().greetings > 1
            && locks.any(|lock| lock.name == LockName::single(ino) && lock.asked == Mode::Write)
    })?;
    let is_away = mount(&images.stage.world, third).counters().greetings == greetings;
    images.stage.require("the third host has not reported its locks", is_away)?;
    end(&mut images.stage.world, OTHER, append)?;
    images.require_sizes(third)
}

/// A reloaded mount still knows which files its group excludes.
pub const RELOADED: Script =
    Script { name: "a reloaded mount keeps its exclusions", run: reloaded };

fn reloaded() -> Result<(), Violation> {
    let mut images = Images::new()?;
    images.work(3)?;
    images.stat_idle(images.third)?;
    let mut is_reloaded = false;
    for _ in 0..1000 {
        is_reloaded = try_reload(&mut images.stage.world, images.third, MountLimits::small(), true);
        if is_reloaded {
            break;
        }
        run(&mut images.stage.world, MILLI)?;
    }
    images.stage.require("it is reloaded within a second", is_reloaded)?;
    images.work(1)?;
    images.require_sizes(images.third)
}

/// Logs that are reopened for each append, in turn, get few extents. Their preallocation ends
/// with the mount.
pub const LOGS: Script = Script { name: "logs are reopened for each append", run: logs };

fn logs() -> Result<(), Violation> {
    const APPENDS: u64 = 40;
    let mut stage = Cluster::new(&[])?;
    let close = |world: &mut World, File { host, ino, handle }| {
        call(world, host, Op::Release { ino, handle }).map(drop)
    };
    let mut logs = Vec::new();
    for name in ["a", "b", "c"] {
        let log = create_named(&mut stage.world, WRITER, name)?;
        close(&mut stage.world, log)?;
        logs.push(log);
    }
    for block in 0..APPENDS {
        for log in &logs {
            let log = open(&mut stage.world, WRITER, *log)?;
            write(&mut stage.world, log, block * BLOCK, &[1; BLOCK as usize])?;
            close(&mut stage.world, log)?;
        }
    }
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(WRITER, MountState::Left)?;
    for log in logs {
        let list = ArchiveOp::Extents { ino: log.ino, from: FileBlock(0) };
        let bytes = call(&mut stage.world, OTHER, Op::Archive(list))?.data;
        let extents = <[FileExtentRecord]>::ref_from_bytes(&bytes).expect("whole records");
        let blocks: u64 = extents.iter().map(|extent| extent.blocks.get()).sum();
        stage.require(&format!("few extents: {}", extents.len()), extents.len() <= 10)?;
        stage.require(&format!("no blocks past the end: {blocks}"), blocks == APPENDS)?;
    }
    run(&mut stage.world, SECOND)?;
    stage.audit_volume()
}
