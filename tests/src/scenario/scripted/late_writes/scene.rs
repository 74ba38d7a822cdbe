//! A cluster whose writer dies in a write, and the contents that its file must have.

use super::super::calls::{File, begin_with, call, create_named, fsync, write};
use super::super::checksums::pair::checksum_op;
use super::super::journals::stage::{OTHER, WRITER, pair};
use super::super::offline::agent::{BLOCK, write_op};
use super::super::offline::resize;
use super::super::snapshots::FEATURES;
use crate::check::Violation;
use crate::check::late_writes::LateWriteChecker;
use crate::fixtures::journals::quarantined;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::time::SECOND;
use crate::sim::trace::HostId;
use outrider_core::client::op::archive::{ArchiveOp, FileExtentRecord};
use outrider_core::client::op::checksums::ChecksumAction;
use outrider_core::client::op::{FallocateMode, Op, OpenAccess, OpenHow, Reply, WriteAt};
use outrider_core::format::checksums::Unit;
use outrider_core::format::key::FileBlock;
use outrider_core::format::records::OwnerKind;
use outrider_core::format::{BlockNo, ClientId};
use zerocopy::FromBytes;

pub(super) const THIRD: HostId = HostId(OTHER.0 + 1);
/// The size of a new file.
pub(super) const SIZE: u64 = 20 * BLOCK + 100;
/// The bytes of the first writer, of its late write, and of the survivor.
const OLD: u8 = 0x11;
pub(super) const LATE: u8 = 0xdd;
const NEW: u8 = 0x33;

/// The write in which the writer dies.
#[derive(Debug, Clone, Copy)]
pub(super) enum Death {
    Overwrite,
    Append,
    /// An append after a truncation.
    Truncation,
    Reservation,
}

/// See the module.
pub(super) struct Scene {
    pub(super) stage: Cluster,
    /// The file, open on the mount that uses it.
    pub(super) file: File,
    pub(super) contents: Vec<u8>,
    /// The offset of the late write.
    pub(super) late_at: u64,
    /// The hosts that have died, and their clients.
    dead: Vec<(HostId, ClientId)>,
}

pub(super) fn plan<'c>() -> Builder<'c> {
    pair(44).mounts(3).features(FEATURES).clients_max(8)
}

impl Scene {
    /// The writer has synced a new file.
    pub(super) fn new(plan: Builder<'_>) -> Result<Scene, Violation> {
        let mut stage = plan.start()?;
        stage.world.add_checker(LateWriteChecker::new(stage.volume));
        let file = create_named(&mut stage.world, WRITER, "file")?;
        let mut scene = Scene { stage, file, contents: Vec::new(), late_at: 0, dead: Vec::new() };
        scene.write_synced(0, SIZE)?;
        Ok(scene)
    }

    /// The same with checksums in this unit.
    pub(super) fn with_unit(unit: Unit) -> Result<Scene, Violation> {
        let mut scene = Scene::new(plan())?;
        let action = ChecksumAction::Add { unit: Some(unit), includes: true };
        call(&mut scene.stage.world, WRITER, checksum_op(scene.file.ino, action))?;
        Ok(scene)
    }

    /// It has then died, and the other mount has opened the file.
    pub(super) fn after(plan: Builder<'_>, death: Death) -> Result<Scene, Violation> {
        let mut scene = Scene::new(plan)?;
        scene.die(death)?;
        scene.move_to(OTHER)?;
        Ok(scene)
    }

    fn write_bytes(&mut self, at: u64, len: u64, byte: u8) -> Result<(), Violation> {
        let bytes = at as usize..(at + len) as usize;
        self.contents.resize(self.contents.len().max(bytes.end), 0);
        self.contents[bytes].fill(byte);
        write(&mut self.stage.world, self.file, at, &vec![byte; len as usize])
    }

    /// A write of the survivor.
    pub(super) fn write(&mut self, at: u64, len: u64) -> Result<(), Violation> {
        self.write_bytes(at, len, NEW)
    }

    /// A write of the first writer.
    pub(super) fn write_synced(&mut self, at: u64, len: u64) -> Result<(), Violation> {
        self.write_bytes(at, len, OLD)?;
        call(&mut self.stage.world, self.file.host, fsync(self.file)).map(drop)
    }

    /// Begins a write in place, which the device keeps back.
    pub(super) fn begin_late_write(&mut self, death: Death) -> Result<(), Violation> {
        let File { host, ino, handle } = self.file;
        let (at, len) = match death {
            Death::Overwrite => {
                // An overwrite of this size waits for its mark.
                self.write_synced(0, 16 * BLOCK)?;
                (BLOCK, BLOCK)
            }
            Death::Append => (SIZE, 200),
            Death::Truncation => {
                let size = 5 * BLOCK + 50;
                call(&mut self.stage.world, host, resize(ino, size))?;
                self.contents.truncate(size as usize);
                (size, 200)
            }
            Death::Reservation => {
                let (at, len, mode) = (24 * BLOCK, 8 * BLOCK, FallocateMode::Allocate);
                call(&mut self.stage.world, host, Op::Fallocate { ino, handle, at, len, mode })?;
                call(&mut self.stage.world, host, fsync(self.file))?;
                self.contents.resize((at + len) as usize, 0);
                (at + BLOCK, BLOCK)
            }
        };

        let (blkno, data) = (self.blkno(at)?, vec![LATE; len as usize]);
        let op = write_op(self.file, WriteAt::Offset(at), &data);
        begin_with(&mut self.stage.world, host, op, &data);
        self.stage
            .until("it writes", |world| world.disk().is_writing_anywhere(host, &[LATE; 64]))?;
        self.stage.world.disk_mut().keep_back(host);

        self.late_at = at;
        let is_in_place = self.stage.world.disk().unbounded_writes().any(|it| it.blkno == blkno);
        self.stage.require("the late write is in place", is_in_place)
    }

    /// The file's host dies in a write.
    pub(super) fn die(&mut self, death: Death) -> Result<(), Violation> {
        self.begin_late_write(death)?;
        self.crash(self.file.host);
        Ok(())
    }

    pub(super) fn crash(&mut self, host: HostId) {
        self.dead.push((host, self.stage.mount(host).client().expect("it is mounted")));
        self.stage.world.crash(host);
    }

    /// Crashes a host, and waits for its eviction.
    pub(super) fn evict(&mut self, host: HostId) -> Result<(), Violation> {
        self.crash(host);
        self.stage.wait(SECOND * 12)
    }

    /// Opens the file on another mount, which waits for the eviction of the last.
    pub(super) fn move_to(&mut self, host: HostId) -> Result<(), Violation> {
        self.file = self.stage.open_at_once(host, self.file.ino)?;
        Ok(())
    }

    /// Opens the file for reading.
    pub(super) fn open_on(&mut self, host: HostId) -> Result<File, Violation> {
        let (ino, how) = (self.file.ino, OpenHow::new(OpenAccess::Read));
        match call(&mut self.stage.world, host, Op::Open { ino, how })?.reply {
            Reply::Opened(handle) => Ok(File { host, ino, handle }),
            reply => panic!("unexpected reply to open: {reply:?}"),
        }
    }

    /// The device block of a byte of the file.
    pub(super) fn blkno(&mut self, at: u64) -> Result<BlockNo, Violation> {
        let op = ArchiveOp::Extents { ino: self.file.ino, from: FileBlock(at / BLOCK) };
        let data = call(&mut self.stage.world, self.file.host, Op::Archive(op))?.data;
        let (extent, _) = FileExtentRecord::read_from_prefix(&data).expect("an extent");
        Ok(BlockNo(extent.blkno.get() + at / BLOCK - extent.first.get()))
    }

    /// Requires that the file has its contents.
    pub(super) fn compare(&mut self, File { host, ino, handle }: File) -> Result<(), Violation> {
        let mut found = Vec::new();
        loop {
            let read = Op::Read { ino, handle, at: found.len() as u64, len: 1 << 20 };
            let result = self.stage.result(host, &read)?;
            self.stage
                .require(&format!("{host} reads: {:?}", result.as_ref().err()), result.is_ok())?;
            match result.map(|done| done.data).unwrap_or_default() {
                data if data.is_empty() => break,
                data => found.extend(data),
            }
        }

        let wrong = found.iter().zip(&self.contents).position(|(found, wanted)| found != wanted);
        let what = format!("{host} reads {} right bytes, not one at {wrong:?}", found.len());
        self.stage.require(&what, found == self.contents)
    }

    /// The blocks that a mount has relocated.
    pub(super) fn relocated(&self, host: HostId) -> u64 {
        self.stage.mount(host).counters().blocks_relocated
    }

    /// The exposed blocks in the quarantine, when the mounts have committed.
    pub(super) fn quarantined(&mut self) -> Result<u64, Violation> {
        self.stage.wait(SECOND * 6)?;
        Ok(quarantined(self.stage.world.disk().durable(), &self.stage.volume, OwnerKind::Exposed))
    }

    /// Fences the host that has died last, and confirms that.
    pub(super) fn fence_last(&mut self) -> Result<(), Violation> {
        let (host, client) = self.dead.pop().expect("one has died");
        self.stage.world.fence_former(host);
        self.stage.fence_manually(client)
    }

    /// Reads the file, lets the late write land, and reads it again on a mount without copies.
    pub(super) fn land_and_finish(mut self) -> Result<(), Violation> {
        self.compare(self.file)?;
        self.stage.world.disk_mut().land_unbounded_writes();
        let elsewhere = self.open_on(THIRD)?;
        self.compare(elsewhere)?;
        self.finish()
    }

    /// Checks the volume with the late write, and again after the fences.
    pub(super) fn finish(mut self) -> Result<(), Violation> {
        self.quarantined()?;
        self.stage.world.disk_mut().land_unbounded_writes();
        self.stage.audit_volume()?;

        while !self.dead.is_empty() {
            self.fence_last()?;
        }
        let left = self.quarantined()?;
        self.stage.require(&format!("the quarantine is empty: {left} blocks"), left == 0)?;
        self.stage.audit_volume()
    }
}
