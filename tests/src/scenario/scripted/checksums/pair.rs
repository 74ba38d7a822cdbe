//! Two files with checksums, a model of their bytes, and the steps that change them.

use super::super::calls::{File, call, create_named, fsync, write};
use super::super::journals::stage::WRITER;
use super::super::journals::stage::pair;
use super::super::offline::agent::BLOCK;
use super::super::offline::resize;
use crate::check::Violation;
use crate::check::checksums::scrub;
use crate::check::shared_blocks::census;
use crate::crash::{Bounds, explore};
use crate::fixtures::journals::{content, recovered_items};
use crate::sim::cluster::Cluster;
use crate::sim::disk_image::DiskImage;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange, FileExtentRecord};
use outrider_core::client::op::checksums::{ChecksumAction, ChecksumOp, ChecksumRecord};
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply};
use outrider_core::format::checksums::Unit;
use outrider_core::format::features::{INCOMPAT_DEFAULT, INCOMPAT_REDUNDANCY};
use outrider_core::format::key::FileBlock;
use outrider_core::format::{BlockNo, Ino};
use std::rc::Rc;
use zerocopy::FromBytes;

pub(in super::super) const ADD: ChecksumAction = ChecksumAction::Add { unit: None, includes: true };

pub(in super::super) fn checksum_op(ino: Ino, action: ChecksumAction) -> Op {
    Op::Checksums(ChecksumOp { ino, from: 0, end: u64::MAX, action })
}

/// A step on the first file. The numbers are an offset and a length, in bytes.
#[derive(Debug, Clone, Copy)]
pub(in super::super) enum Step {
    Write(u64, u64),
    Punch(u64, u64),
    Zero(u64, u64),
    Resize(u64),
    /// Moves whole blocks of the second file to this third offset, where the first has a hole.
    Move(u64, u64, u64),
    /// Clones bytes of the second file to this third offset, as far as their ends allow.
    Share(u64, u64, u64),
    Checksums(ChecksumAction),
    Fsync,
    Commit,
    /// Exchanges the roles of the files.
    Swap,
}

pub(in super::super) struct Pair {
    pub(in super::super) stage: Cluster,
    pub(in super::super) files: [File; 2],
    pub(in super::super) contents: [Vec<u8>; 2],
    rng: Rng,
}

impl Pair {
    pub(in super::super) fn new(unit: Unit) -> Result<Pair, Violation> {
        Pair::on(Cluster::on_volume(false)?, unit)
    }

    /// The same on a volume whose overwrites remove their checksums.
    pub(in super::super) fn without_marks(unit: Unit) -> Result<Pair, Violation> {
        let plan = pair(15).features(INCOMPAT_DEFAULT & !INCOMPAT_REDUNDANCY);
        Pair::on(plan.without_marks().clients_max(8).start()?, unit)
    }

    pub(in super::super) fn on(mut stage: Cluster, unit: Unit) -> Result<Pair, Violation> {
        let world = &mut stage.world;
        let action = ChecksumAction::Add { unit: Some(unit), includes: true };
        call(world, WRITER, checksum_op(ROOT, action))?;
        let files = [create_named(world, WRITER, "one")?, create_named(world, WRITER, "two")?];
        Ok(Pair { stage, files, contents: Default::default(), rng: Rng::new(1) })
    }

    pub(in super::super) fn run(&mut self, steps: &[Step]) -> Result<(), Violation> {
        steps.iter().try_for_each(|step| self.step(*step))
    }

    fn step(&mut self, step: Step) -> Result<(), Violation> {
        let ([file @ File { ino, handle, .. }, source], [content, other]) =
            (self.files, &mut self.contents);
        let size = content.len() as u64;
        let mut put = |at: u64, data: &[u8]| {
            content.resize(content.len().max(at as usize + data.len()), 0);
            content[at as usize..][..data.len()].copy_from_slice(data);
        };
        let op = match step {
            Step::Write(at, len) => {
                let mut data = vec![0; len as usize];
                self.rng.fill(&mut data);
                put(at, &data);
                return write(&mut self.stage.world, file, at, &data);
            }
            Step::Punch(at, len) => {
                content.iter_mut().skip(at as usize).take(len as usize).for_each(|byte| *byte = 0);
                Op::Fallocate { ino, handle, at, len, mode: FallocateMode::PunchHole }
            }
            Step::Zero(at, len) => {
                put(at, &vec![0; len as usize]);
                Op::Fallocate { ino, handle, at, len, mode: FallocateMode::Zero }
            }
            Step::Resize(size) => {
                content.resize(size as usize, 0);
                resize(ino, size)
            }
            Step::Move(at, len, to) => {
                let Some(data) = other.get_mut(at as usize..(at + len) as usize) else {
                    return Ok(());
                };
                put(to, data);
                data.fill(0);
                Op::Archive(ArchiveOp::Move {
                    source: source.ino,
                    range: ByteRange { at, len },
                    ino,
                    to,
                })
            }
            Step::Share(from, len, to) => {
                let len = len.min((other.len() as u64).saturating_sub(from));
                let ends_both = from + len == other.len() as u64 && to + len >= size;
                let count = if ends_both { len } else { len - len % BLOCK };
                if count > 0 {
                    put(to, &other[from as usize..][..count as usize]);
                }
                let op = CloneOp {
                    source: source.ino,
                    from,
                    ino,
                    handle,
                    to,
                    len,
                    mode: CloneMode::Step,
                };
                let reply = (count > 0 || len == 0).then_some(Reply::Offset(count));
                return self.stage.answers(WRITER, &Op::Clone(op), reply.ok_or(OpError::Invalid));
            }
            Step::Checksums(action) => checksum_op(ino, action),
            Step::Fsync => fsync(file),
            Step::Commit => return self.stage.wait(SECOND * 2),
            Step::Swap => {
                self.files.reverse();
                self.contents.reverse();
                return Ok(());
            }
        };
        call(&mut self.stage.world, WRITER, op).map(drop)
    }

    /// Requires that no power cut during the steps leaves a wrong checksum or count, or a byte that
    /// its file never had.
    pub(in super::super) fn run_with_cuts(&mut self, steps: &[Step]) -> Result<(), Violation> {
        self.step(Step::Commit)?;
        self.stage.until("the disk rests", |world| world.disk().in_flight() == 0)?;
        self.stage.world.disk_mut().record();
        let mut states = self.states().to_vec();
        for step in steps {
            self.step(*step)?;
            states.extend(self.states());
        }
        self.stage.wait(MILLI * 100)?;
        self.step(Step::Fsync)?;
        self.stage.world.disk_mut().mark(0);
        let recording = self.stage.world.disk_mut().take_recording().expect("it was recording");
        let bounds = Bounds { exhaustive_max: 4, few: 1, torn_max: 3, tears: &[0x0f, 0xf0] };
        let cuts = explore(&recording, &bounds, |cut, image| {
            scrub(&image, &self.stage.volume)?;
            census(&image, &self.stage.volume)?;
            let first = if cut.acknowledged.is_empty() { 0 } else { states.len() - 2 };
            self.compare_image(&image, &states[first..])
        });
        self.stage.require(&format!("{steps:?} survive {cuts:?}"), cuts.is_ok())?;
        self.compare()
    }

    fn states(&self) -> [(Ino, Vec<u8>); 2] {
        [0, 1].map(|at| (self.files[at].ino, self.contents[at].clone()))
    }

    /// Requires that each byte of both files is as in one of these states.
    fn compare_image(&self, image: &DiskImage, states: &[(Ino, Vec<u8>)]) -> Result<(), String> {
        let items = recovered_items(image, &self.stage.volume)?;
        for File { ino, .. } in self.files {
            let found = content(image, &items, ino).ok_or("a file is missing")?;
            let own = || states.iter().filter(|it| it.0 == ino).map(|it| &it.1);
            let is_known = |at: &usize| own().any(|it| it.get(*at) == found.get(*at));
            let is_short = own().all(|it| it.len() > found.len());
            if own().all(|it| *it != found)
                && let Some(at) = (0..found.len() + usize::from(is_short)).find(|at| !is_known(at))
            {
                return Err(format!("inode {ino} never had its byte {at}"));
            }
        }
        Ok(())
    }

    /// Reads both files in odd pieces.
    pub(in super::super) fn compare(&mut self) -> Result<(), Violation> {
        for (File { host, ino, handle }, content) in self.files.into_iter().zip(&self.contents) {
            let len = self.rng.within(20_000..=300_000) as u32;
            for (at, wanted) in (0..).step_by(len as usize).zip(content.chunks(len as usize)) {
                let found = self.stage.result(host, &Op::Read { ino, handle, at, len })?;
                let is_right = found.is_ok_and(|done| done.data == wanted);
                self.stage.require(&format!("inode {ino} has its content at {at}"), is_right)?;
            }
        }
        Ok(())
    }

    pub(in super::super) fn report(
        &mut self,
        action: ChecksumAction,
    ) -> Result<ChecksumRecord, Violation> {
        let done = call(&mut self.stage.world, WRITER, checksum_op(self.files[0].ino, action))?;
        Ok(ChecksumRecord::read_from_prefix(&done.data).expect("a record").0)
    }

    /// Requires that this many bytes of the first file have no checksum.
    pub(in super::super) fn lacks(&mut self, bytes: u64, after: &[Step]) -> Result<(), Violation> {
        let found = self.report(ChecksumAction::Show)?;
        self.stage.require(
            &format!("{after:?} leave {bytes} unprotected: {found:?}"),
            found.unprotected == bytes,
        )
    }

    /// Flips one bit of a device block.
    pub(in super::super) fn flip(&mut self, blkno: BlockNo) {
        let mut block = (**self.stage.world.disk().content(blkno)).clone();
        block.0[3] ^= 4;
        self.stage.world.disk_mut().overwrite(blkno, Rc::new(block));
    }

    /// The device block of a byte of the first file.
    pub(in super::super) fn blkno(&mut self, at: u64) -> Result<BlockNo, Violation> {
        let op = ArchiveOp::Extents { ino: self.files[0].ino, from: FileBlock(at / BLOCK) };
        let data = call(&mut self.stage.world, WRITER, Op::Archive(op))?.data;
        let (extent, _) = FileExtentRecord::read_from_prefix(&data).expect("an extent");
        Ok(BlockNo(extent.blkno.get() + at / BLOCK - extent.first.get()))
    }
}
