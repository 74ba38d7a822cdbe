//! A volume whose files and snapshots a test changes step by step, to use the images in between.

use super::super::calls::{File, call, create_named, write};
use super::super::checksums::pair::Step::{Fsync, Punch, Resize, Share, Swap, Write, Zero};
use super::super::checksums::pair::{ADD, Pair, Step, checksum_op};
use super::super::clones::{LARGE, clone_op};
use super::super::journals::stage::{OTHER, WRITER, pair};
use super::super::offline::agent::BLOCK;
use super::{FEATURES, create, delete, lookup, walk};
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::Builder;
use crate::sim::cluster::volume::volume;
use crate::sim::disk_image::DiskImage;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::SECOND;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::checksums::ChecksumAction;
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{Op, OpenAccess, OpenHow, Reply};
use outrider_core::format::Ino;
use outrider_core::format::checksums::Unit;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;

/// A simulated cluster.
pub struct History {
    pair: Pair,
    rng: Rng,
}

impl History {
    /// Begins with a new volume, or with this one. Odd seeds use large units for checksums.
    pub fn start(seed: u64, device: Option<(DiskImage, Super)>) -> Result<History, Violation> {
        let plan = pair(seed).features(FEATURES).clients_max(8);
        let mut stage = device.into_iter().fold(plan, Builder::on).start()?;
        for old in ["one", "two"] {
            if stage.result(WRITER, &lookup(ROOT, old))?.is_ok() {
                call(&mut stage.world, WRITER, Op::Unlink { dir: ROOT, name: name(old) })?;
            }
        }
        let pair = Pair::on(stage, [Unit::Small, Unit::Large][seed as usize % 2])?;
        Ok(History { pair, rng: Rng::new(seed) })
    }

    /// Stops all hosts cleanly, and begins again with this seed on the same volume.
    pub fn restart(self, seed: u64) -> Result<History, Violation> {
        let mut stage = self.pair.stage;
        for host in [WRITER, OTHER] {
            stage.world.with(host, |at: &mut Platform, now| at.mount.leave(now));
            stage.await_state(host, MountState::Left)?;
        }
        stage.wait(SECOND * 10)?;
        stage.stop_servers();
        stage.wait(SECOND)?;
        let image = stage.world.disk().image();
        let volume = volume(&image).expect("it has a super block");
        History::start(seed, Some((image, volume)))
    }

    /// Makes this many random changes to the files `one` and `two`.
    pub fn change(&mut self, count: usize) -> Result<(), Violation> {
        for _ in 0..count {
            let unit = self.rng.one_of(&[1, BLOCK, LARGE]);
            let [at, len] = [3, 1].map(|it| self.rng.below(it * LARGE).next_multiple_of(unit));
            let (len, from) = (len.max(1), at - at % BLOCK);
            let changes = [Write(at, len), Write(at, len), Punch(at, len), Zero(at, len)];
            let others = [Resize(at), Share(from, len, 0), Swap, Fsync, Step::Checksums(ADD)];
            self.pair.run(&[self.rng.one_of(&[&changes[..], &others].concat())])?;
        }
        Ok(())
    }

    /// Creates a file with random blocks. If it is written twice, its checksums are off.
    pub fn put(&mut self, name: &str, blocks: u64, writes: usize) -> Result<Ino, Violation> {
        let world = &mut self.pair.stage.world;
        let (file, mut data) =
            (create_named(world, WRITER, name)?, vec![0; (blocks * BLOCK) as usize]);
        if writes > 1 {
            call(world, WRITER, checksum_op(file.ino, ChecksumAction::Off))?;
        }
        for _ in 0..writes {
            self.rng.fill(&mut data);
            write(world, file, 0, &data)?;
        }
        self.close(file)
    }

    /// Creates a clone of the file at `path`, which may be in a snapshot.
    pub fn clone_file(&mut self, path: &str, name: &str) -> Result<Ino, Violation> {
        let ino = walk(&mut self.pair.stage, WRITER, path)?;
        let source = self.open(ino, OpenAccess::Read)?;
        let world = &mut self.pair.stage.world;
        let file = create_named(world, WRITER, name)?;
        call(world, WRITER, clone_op(source, file, CloneMode::Whole))?;
        self.close(source).and_then(|_| self.close(file))
    }

    /// Overwrites the last of a file's blocks, of which it has this many.
    pub fn overwrite_end(&mut self, ino: Ino, blocks: u64) -> Result<(), Violation> {
        let file = self.open(ino, OpenAccess::Write)?;
        write(&mut self.pair.stage.world, file, (blocks - 1) * BLOCK, &[7; BLOCK as usize])?;
        self.close(file).map(drop)
    }

    /// Has an overwrite of a file's first block fail after it has changed the device. That leaves a
    /// doubt.
    pub fn fail_overwrite(&mut self, ino: Ino) -> Result<(), Violation> {
        let file = self.open(ino, OpenAccess::Write)?;
        self.pair.fail_write(file, 0, &[7; BLOCK as usize])?;
        self.close(file).map(drop)
    }

    fn open(&mut self, ino: Ino, access: OpenAccess) -> Result<File, Violation> {
        let open = Op::Open { ino, how: OpenHow::new(access) };
        let reply = call(&mut self.pair.stage.world, WRITER, open)?.reply;
        let Reply::Opened(handle) = reply else { panic!("no handle") };
        Ok(File { host: WRITER, ino, handle })
    }

    /// Adds checksums to a file, from what the device has.
    pub fn add_checksums(&mut self, ino: Ino) -> Result<(), Violation> {
        call(&mut self.pair.stage.world, WRITER, checksum_op(ino, ADD)).map(drop)
    }

    fn close(&mut self, File { ino, handle, .. }: File) -> Result<Ino, Violation> {
        call(&mut self.pair.stage.world, WRITER, Op::Release { ino, handle }).map(|_| ino)
    }

    /// Deletes a file, and waits until that is committed.
    pub fn unlink(&mut self, entry: &str) -> Result<(), Violation> {
        let ino = walk(&mut self.pair.stage, WRITER, entry)?;
        let world = &mut self.pair.stage.world;
        call(world, WRITER, Op::Unlink { dir: ROOT, name: name(entry) })?;
        call(world, WRITER, Op::Forget { ino, lookups: u64::MAX })?;
        self.pair.run(&[Step::Commit])
    }

    /// Creates a snapshot.
    pub fn create(&mut self, name: &str) -> Result<Snapshot, Violation> {
        create(&mut self.pair.stage, name)
    }

    /// Deletes a snapshot, and waits until its blocks are freed.
    pub fn delete(&mut self, snapshot: &Snapshot) -> Result<(), Violation> {
        delete(&mut self.pair.stage, snapshot)
    }

    /// What is durable now.
    #[must_use]
    pub fn image(&self) -> DiskImage {
        self.pair.stage.world.disk().durable().clone()
    }
}
