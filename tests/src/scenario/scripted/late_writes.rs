//! Scripts in which a mount dies in a write on a volume with marks, and is not fenced. The device
//! keeps the write back until the survivors have used the file.
//!
//! # Invariants
//!
//! * Nothing waits for a fence.
//! * The write changes nothing that a survivor has read or written. A
//!   [checker](crate::check::late_writes) also finds the harm that it could do.
//! * After the fence, the quarantine is empty.

pub mod copies;
pub mod failures;
mod scene;
pub mod settling;

use self::scene::{Death, Scene, THIRD, plan};
use super::Script;
use super::calls::{File, call, create_named};
use super::checksums::pair::{ADD, checksum_op};
use super::clones::clone_op;
use super::journals::stage::OTHER;
use super::offline::agent::BLOCK;
use super::offline::resize;
use super::reloads::reload_with;
use super::snapshots;
use crate::check::Violation;
use crate::model::name;
use crate::sim::time::SECOND;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange};
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{FallocateMode, Op};

/// What a survivor does with the block of the late write, or with its file.
#[derive(Debug, Clone, Copy)]
enum Use {
    Read,
    WritePart,
    WriteBlock,
    /// So many blocks that the write would wait for a mark, and stay in place.
    WriteMany,
    Append,
    Extend,
    Shorten,
    Empty,
    PunchPart,
    PunchBlock,
    ZeroBlock,
    Delete,
    Clone,
    Move,
    Release,
    Settle,
    Snapshot,
}

const USES: [Use; 17] = [
    Use::Read,
    Use::WritePart,
    Use::WriteBlock,
    Use::WriteMany,
    Use::Append,
    Use::Extend,
    Use::Shorten,
    Use::Empty,
    Use::PunchPart,
    Use::PunchBlock,
    Use::ZeroBlock,
    Use::Delete,
    Use::Clone,
    Use::Move,
    Use::Release,
    Use::Settle,
    Use::Snapshot,
];

/// What happens between the eviction and that use.
#[derive(Debug, Clone, Copy)]
enum Interlude {
    Nothing,
    NewLeader,
    Reload,
    /// A snapshot comes and goes.
    Snapshot,
    SecondEviction,
}

const INTERLUDES: [Interlude; 5] = [
    Interlude::Nothing,
    Interlude::NewLeader,
    Interlude::Reload,
    Interlude::Snapshot,
    Interlude::SecondEviction,
];

/// The write replaces a block.
pub const OVERWRITE: Script =
    Script { name: "a late write overwrites", run: || meets_each_use(Death::Overwrite) };

/// It adds to the partial block at EOF.
pub const APPEND: Script =
    Script { name: "a late write appends", run: || meets_each_use(Death::Append) };

/// The same, after a truncation that the program has not synced.
pub const AFTER_TRUNCATION: Script =
    Script { name: "a late write follows a truncation", run: || meets_each_use(Death::Truncation) };

/// It is the first write to a preallocated block.
pub const RESERVATION: Script =
    Script { name: "a late write fills a reservation", run: || meets_each_use(Death::Reservation) };

/// Without marks, a file is used in place after the I/O lifetime. The checker finds each harm that
/// a later write can then do.
pub const WITHOUT_MARKS: Script =
    Script { name: "a late write outlasts its lifetime without marks", run: without_marks };

fn without_marks() -> Result<(), Violation> {
    for (usage, harm) in [
        (Use::Read, "may change"),
        (Use::WriteBlock, "may write until its fence"),
        (Use::Delete, "is free"),
    ] {
        let plan = plan().without_marks().each_server(|it| it.timing.is_io_bounded = true);
        let mut scene = Scene::after(plan, Death::Overwrite)?;
        scene.stage.wait(SECOND * 30)?;

        let mut run = || {
            if scene.apply(usage)? {
                scene.compare(scene.file)?;
            }
            scene.stage.wait(SECOND * 30)
        };
        let found = run().err();
        let is_found = found.as_ref().is_some_and(|it| it.what.contains(harm));
        scene.stage.require(&format!("{usage:?} does harm: {found:?}"), is_found)?;
    }
    Ok(())
}

fn meets_each_use(death: Death) -> Result<(), Violation> {
    for interlude in INTERLUDES {
        USES.into_iter().try_for_each(|usage| play(death, interlude, usage))?;
    }
    Ok(())
}

fn play(death: Death, interlude: Interlude, usage: Use) -> Result<(), Violation> {
    let run = || {
        let mut scene = Scene::after(plan(), death)?;
        scene.pass(interlude)?;

        let from = scene.stage.world.now();
        let has_contents = scene.apply(usage)?;
        let took = scene.stage.world.now().since(from);
        scene.stage.require(&format!("the use does not wait: {took:?}"), took < SECOND * 5)?;

        if has_contents { scene.land_and_finish() } else { scene.finish() }
    };
    run().map_err(|violation| Violation {
        what: format!("{interlude:?}, {usage:?}: {}", violation.what),
        ..violation
    })
}

impl Scene {
    fn pass(&mut self, interlude: Interlude) -> Result<(), Violation> {
        let stage = &mut self.stage;
        match interlude {
            Interlude::Nothing => Ok(()),
            Interlude::NewLeader => {
                let leader = stage.leader();
                stage.world.crash(leader);
                stage.world.boot(leader);
                // The lock of the file goes elsewhere, and comes back from the new leader.
                let file = stage.open_at_once(THIRD, self.file.ino)?;
                super::calls::change(&mut stage.world, file, 5)?;
                stage.close_file(file)
            }
            Interlude::Reload => reload_with(&mut stage.world, OTHER, MountLimits::small()),
            Interlude::Snapshot => {
                let snapshot = snapshots::create(stage, "passing")?;
                snapshots::delete(stage, &snapshot)
            }
            Interlude::SecondEviction => {
                stage.file_with(THIRD, "second", b"second")?;
                self.evict(THIRD)?;
                self.stage.boot()
            }
        }
    }

    /// Returns whether the file can still be read.
    fn apply(&mut self, usage: Use) -> Result<bool, Violation> {
        let (block, size) = (self.late_at - self.late_at % BLOCK, self.contents.len() as u64);
        let ino = self.file.ino;
        match usage {
            Use::Read => {}
            Use::WritePart => self.write(block + 20, 10)?,
            Use::WriteBlock => self.write(block, BLOCK)?,
            Use::WriteMany => self.write(block - block % (16 * BLOCK), 16 * BLOCK)?,
            Use::Append => self.write(size, 300)?,
            Use::Extend => self.resize(size + 2 * BLOCK)?,
            Use::Shorten => self.resize(block + 10)?,
            Use::Empty => self.resize(0)?,
            Use::PunchPart => self.clear(block + 20, 10, FallocateMode::PunchHole)?,
            Use::PunchBlock => self.clear(block, BLOCK, FallocateMode::PunchHole)?,
            Use::ZeroBlock => self.clear(block, BLOCK, FallocateMode::Zero)?,
            Use::Delete => {
                self.stage.close_file(self.file)?;
                call(&mut self.stage.world, OTHER, Op::Unlink { dir: ROOT, name: name("file") })?;
                return Ok(false);
            }
            Use::Clone => {
                let clone = create_named(&mut self.stage.world, OTHER, "clone")?;
                self.stage.changes(OTHER, &clone_op(self.file, clone, CloneMode::Whole), size)?;
                self.file = clone;
            }
            Use::Move => {
                let target = create_named(&mut self.stage.world, OTHER, "target")?;
                let range = ByteRange { at: 0, len: size };
                let op = ArchiveOp::Move { source: ino, range, ino: target.ino, to: 0 };
                call(&mut self.stage.world, OTHER, Op::Archive(op))?;
                self.file = target;
            }
            Use::Release => {
                self.stage.close_file(self.file)?;
                let sealed = self.stage.seal(OTHER, ino)?;
                call(&mut self.stage.world, OTHER, sealed.release(ByteRange::ALL))?;
                return Ok(false);
            }
            Use::Settle => {
                call(&mut self.stage.world, OTHER, checksum_op(ino, ADD))?;
            }
            Use::Snapshot => {
                snapshots::create(&mut self.stage, "s")?;
                self.file = snapshots::open_old(&mut self.stage, OTHER, "s/file")?;
            }
        }
        Ok(true)
    }

    fn resize(&mut self, size: u64) -> Result<(), Violation> {
        self.contents.resize(size as usize, 0);
        call(&mut self.stage.world, OTHER, resize(self.file.ino, size)).map(drop)
    }

    fn clear(&mut self, at: u64, len: u64, mode: FallocateMode) -> Result<(), Violation> {
        let File { ino, handle, .. } = self.file;
        let mut end = (at + len) as usize;
        if mode == FallocateMode::PunchHole {
            end = end.min(self.contents.len());
        }
        self.contents.resize(self.contents.len().max(end), 0);
        self.contents[at as usize..end].fill(0);
        call(&mut self.stage.world, OTHER, Op::Fallocate { ino, handle, at, len, mode }).map(drop)
    }
}
