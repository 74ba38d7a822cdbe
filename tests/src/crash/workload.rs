//! Short workloads on a small volume, and the states that are valid after a power cut.
//!
//! # Valid states
//!
//! The files must be as they were after some prefix of the operations, which includes all that a
//! completed fsync covers. Operations are therefore atomic and persist in order.
//!
//! Overwrites happen in place, before their metadata is committed, so each of their sectors may
//! appear early. So may data appended after a truncation that did not persist.
//!
//! # Invariants
//!
//! * Recording is deterministic: two workloads behave identically up to their first differing
//!   operation.

use super::Recording;
use super::recovery::Recovered;
use super::volume::{MountedImage, Tree, empty_volume, read_tree};
use crate::model::script::{OpenArg, Path, Step, Subject, Value};
use crate::model::walk::Walk;
use crate::model::{Model, User};
use crate::sim::disk::SECTOR_BYTES;
use crate::sim::disk_image::DiskImage;
use outrider_core::check::{Finding, Id};
use outrider_core::client::op::{OpError, RenameMode, XattrMode};
use outrider_core::format::super_block::Super;

/// The volume on which all workloads begin.
pub struct BaseVolume {
    image: DiskImage,
    volume: Super,
    /// The model of its content.
    model: Model,
}

/// An operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkloadOp {
    /// Creates a file.
    Create,
    /// Overwrites bytes of the file across a block boundary.
    Write,
    /// Appends to the file, in its last block and beyond.
    Append,
    /// Syncs the file.
    Fsync,
    /// Syncs another, unchanged file. An fsync covers all earlier changes of the mount. This is not
    /// sync(2), which never reaches the mount.
    FsyncOther,
    /// Renames another file over the file.
    RenameOver,
    /// Creates a hard link to the file.
    Link,
    /// Unlinks the file.
    Unlink,
    /// Truncates the file within a block.
    Truncate,
    /// Creates a directory.
    Mkdir,
    /// Removes a directory.
    Rmdir,
    /// Sets an extended attribute of the file.
    Setxattr,
}

impl WorkloadOp {
    /// All of them.
    pub const ALL: [WorkloadOp; 12] = [
        WorkloadOp::Create,
        WorkloadOp::Write,
        WorkloadOp::Append,
        WorkloadOp::Fsync,
        WorkloadOp::FsyncOther,
        WorkloadOp::RenameOver,
        WorkloadOp::Link,
        WorkloadOp::Unlink,
        WorkloadOp::Truncate,
        WorkloadOp::Mkdir,
        WorkloadOp::Rmdir,
        WorkloadOp::Setxattr,
    ];

    /// The system calls of this operation, at index `number` of a workload.
    fn calls(self, number: usize) -> Vec<Step> {
        let file: Path = vec!["dir", "file"];
        let byte = 10 + number as u8;
        let on = |path: Path, how: OpenArg, call: Option<Step>| {
            let mut calls = vec![Step::Open { slot: 0, path, how }];
            calls.extend(call);
            calls.push(Step::Close { slot: 0 });
            calls
        };
        match self {
            WorkloadOp::Create => {
                let how = OpenArg { create: Some(0o644), ..BOTH };
                on(vec![["new-0", "new-1", "new-2", "new-3"][number % 4]], how, None)
            }
            WorkloadOp::Write => {
                let write = Step::Write { slot: 0, at: 3000, len: 2000, byte };
                on(file, BOTH, Some(write))
            }
            WorkloadOp::Append => {
                let write = Step::Write { slot: 0, at: 0, len: 5000, byte };
                on(file, OpenArg { append: true, ..BOTH }, Some(write))
            }
            WorkloadOp::Fsync => on(file, BOTH, Some(Step::Fsync { slot: 0 })),
            WorkloadOp::FsyncOther => on(vec!["other"], BOTH, Some(Step::Fsync { slot: 0 })),
            WorkloadOp::RenameOver => {
                let mode = RenameMode::Replace;
                vec![Step::Rename { path: vec!["rival"], to: file, mode }]
            }
            WorkloadOp::Link => {
                let to = vec![["link-0", "link-1", "link-2", "link-3"][number % 4]];
                vec![Step::Link { path: file, to }]
            }
            WorkloadOp::Unlink => vec![Step::Unlink { path: file }],
            WorkloadOp::Truncate => {
                let cut = Step::Ftruncate { slot: 0, size: 5500 - 2000 * (number as u64 % 3) };
                on(file, BOTH, Some(cut))
            }
            WorkloadOp::Mkdir => {
                let path = vec!["dir", ["sub-0", "sub-1", "sub-2", "sub-3"][number % 4]];
                vec![Step::Mkdir { path, mode: 0o755 }]
            }
            WorkloadOp::Rmdir => vec![Step::Rmdir { path: vec!["empty"] }],
            WorkloadOp::Setxattr => {
                let (name, mode) = ("user.one", XattrMode::Any);
                vec![Step::Setxattr { path: file, name, value: vec![byte; 40], mode }]
            }
        }
    }
}

const BOTH: OpenArg =
    OpenArg { read: true, write: true, create: None, truncate: false, append: false };

/// Runs calls in order, and stops at the first failure.
fn make<F: Subject>(at: &mut F, calls: &[Step]) -> Result<(), OpError> {
    for call in calls {
        if at.run(&User::ROOT, call)? == Value::Skipped {
            return Err(OpError::NotSupported);
        }
    }
    Ok(())
}

/// The calls that populate the initial volume.
fn prelude() -> Vec<Step> {
    let create = OpenArg { create: Some(0o644), ..BOTH };
    let file = |path: Path, len, byte| {
        let open = Step::Open { slot: 0, path, how: create };
        let write = Step::Write { slot: 0, at: 0, len, byte };
        [open, write, Step::Close { slot: 0 }]
    };
    let mut calls = vec![
        Step::Mkdir { path: vec!["dir"], mode: 0o755 },
        Step::Mkdir { path: vec!["empty"], mode: 0o755 },
    ];
    calls.extend(file(vec!["dir", "file"], 7000, 1));
    calls.extend(file(vec!["rival"], 3000, 2));
    calls.extend(file(vec!["other"], 100, 3));
    calls
}

impl BaseVolume {
    /// Creates the volume.
    ///
    /// # Errors
    ///
    /// If the mount fails or hangs.
    pub fn new() -> Result<BaseVolume, String> {
        BaseVolume::on(empty_volume())
    }

    /// As [`new`](Self::new), on this empty volume.
    ///
    /// # Errors
    ///
    /// If the mount fails or hangs.
    pub fn on((image, volume): (DiskImage, Super)) -> Result<BaseVolume, String> {
        let cluster = MountedImage::new(image, volume, 1);
        cluster.mount()?;
        let (mut mount, mut model) = (Walk::over(cluster.clone()), Walk::new(0o755));
        for at in [make(&mut mount, &prelude()), make(&mut model, &prelude())] {
            at.map_err(|error| format!("cannot populate the volume: {error:?}"))?;
        }
        cluster.idle()?;
        cluster.unmount()?;
        let image = cluster.world().borrow().disk().image();
        Ok(BaseVolume { image, volume, model: model.model })
    }

    /// The super block.
    #[must_use]
    pub fn volume(&self) -> &Super {
        &self.volume
    }

    /// The disk image.
    #[must_use]
    pub fn image(&self) -> &DiskImage {
        &self.image
    }

    /// Mounts the volume, records these operations, and computes the expected state after each.
    ///
    /// # Errors
    ///
    /// If the mount fails, hangs or disagrees with the model.
    pub fn record(&self, acts: &[WorkloadOp]) -> Result<Recorded, String> {
        let cluster = MountedImage::new(self.image.clone(), self.volume, 2);
        cluster.mount()?;
        let mut mount = Walk::over(cluster.clone());
        let mut model = Walk::over(self.model.clone());
        // Advance the logical clocks to where they were when the volume was created.
        for _ in prelude() {
            let stat = [Step::Stat { path: Vec::new() }];
            make(&mut mount, &stat).and(make(&mut model, &stat)).map_err(|e| format!("{e:?}"))?;
        }
        // Writes in flight when the recording begins would be missing from all of its images.
        cluster.quiesce()?;
        cluster.world().borrow_mut().disk_mut().record();
        let mut states = vec![state(&model)?];
        for (number, act) in acts.iter().enumerate() {
            let calls = act.calls(number);
            let (made, expected) = (make(&mut mount, &calls), make(&mut model, &calls));
            if made != expected {
                return Err(format!("{act:?} gives {made:?}, not {expected:?}"));
            }
            states.push(state(&model)?);
            if matches!(act, WorkloadOp::Fsync | WorkloadOp::FsyncOther) && made.is_ok() {
                cluster.world().borrow_mut().disk_mut().mark(number as u64 + 1);
            }
        }
        cluster.idle()?;
        let mut world = cluster.world().borrow_mut();
        world.disk_mut().mark(acts.len() as u64);
        let recording = world.disk_mut().take_recording().ok_or("nothing was recorded")?;
        Ok(Recorded { acts: acts.to_vec(), recording, states })
    }
}

fn state(model: &Walk) -> Result<Tree, String> {
    Ok(read_tree(&mut model.model.clone()).map_err(|error| format!("{error:?}"))?.0)
}

/// A workload that was recorded.
pub struct Recorded {
    acts: Vec<WorkloadOp>,
    recording: Recording,
    /// The files before the first operation and after each.
    states: Vec<Tree>,
}

impl Recorded {
    /// Its writes and flushes.
    #[must_use]
    pub fn recording(&self) -> &Recording {
        &self.recording
    }

    /// Validates a recovery, given that the first `least` operations must be durable and that block
    /// `torn` may be torn. Returns the number of operations that persisted.
    ///
    /// # Errors
    ///
    /// A description of the invalid state.
    pub fn validate(
        &self,
        least: usize,
        torn: Option<u64>,
        recovered: &Recovered,
    ) -> Result<usize, String> {
        let may_be_torn = |finding: &Finding| match finding.id {
            Id::Ring | Id::RootCopy | Id::Quorum => Some(finding.blkno.0) == torn,
            _ => false,
        };
        let found = recovered.findings.iter().find(|finding| !may_be_torn(finding));
        if let Some(finding) = found {
            return Err(format!("{:?}: check finds {finding:?}", self.acts));
        }
        let tree = recovered.tree.as_ref().map_err(|what| format!("{:?}: {what}", self.acts))?;
        let may_be = |state: &usize| self.matches_state(*state, tree);
        if let Some(found) = (least..self.states.len()).rev().find(may_be) {
            return Ok(found);
        }
        let mut what = format!("{:?}: no prefix of at least {least} operations gives\n", self.acts);
        for (path, seen) in tree {
            what += &format!("  {path}: {seen:?}\n");
        }
        Err(what)
    }

    /// Whether `tree` is the state after `done` operations, apart from later in-place writes.
    fn matches_state(&self, done: usize, tree: &Tree) -> bool {
        let state = &self.states[done];
        let later: Vec<&Tree> = (self.acts.iter().zip(&self.states[1..]).skip(done))
            .filter(|(act, _)| matches!(act, WorkloadOp::Write | WorkloadOp::Append))
            .map(|(_, state)| state)
            .collect();
        state.len() == tree.len()
            && state.iter().all(|(path, expected)| {
                let Some(seen) = tree.get(path) else { return false };
                if seen == expected {
                    return true;
                }
                let data = expected.data.clone();
                let same = super::volume::FileState { data, ..seen.clone() } == *expected;
                same && seen.data.len() == expected.data.len()
                    && sectors_are(&seen.data, &expected.data, &later, path)
            })
    }
}

/// Whether each sector is as expected, or as one of the later states has it.
fn sectors_are(seen: &[u8], expected: &[u8], later: &[&Tree], path: &str) -> bool {
    let sector = |data: &[u8], at: usize| -> Vec<u8> {
        data.iter().skip(at).take(SECTOR_BYTES.min(seen.len() - at)).copied().collect()
    };
    (0..seen.len()).step_by(SECTOR_BYTES).all(|at| {
        let found = sector(seen, at);
        let is = |tree: &&Tree| tree.get(path).is_some_and(|file| sector(&file.data, at) == found);
        found == sector(expected, at) || later.iter().any(is)
    })
}

/// All workloads of one, two or three operations.
#[must_use]
pub fn all(operations: u32) -> Vec<Vec<WorkloadOp>> {
    (0..operations).fold(vec![Vec::new()], |shorter, _| {
        let longer =
            |acts: &Vec<WorkloadOp>| WorkloadOp::ALL.map(|act| [acts.as_slice(), &[act]].concat());
        shorter.iter().flat_map(longer).collect()
    })
}
