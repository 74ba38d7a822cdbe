//! The search through the machine's disks at boot, with requests that are awaited.

use crate::event_loop::pause;
use crate::machine::clock::MachineClock;
use crate::machine::exit::refuse;
use crate::machine::log::{info, warning};
use crate::platform::Platform;
use crate::virtio::{Disk, Place, open_disk};
use core::fmt;
use core::time::Duration;
use outrider_core::arena::Arena;
use outrider_hal::{
    Block, BlockDevice, BlockNo, BlockOp, BlockRequest, Clock, Completion, Instant, IoError, Tag,
};
use outrider_unikernel::disk::{Durability, Unit, Units};

/// Timeout for a request, and for the search of a SCSI controller's next disk.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The name of a disk in the log and in `volume=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskName(Place, Option<Unit>);

impl fmt::Display for DiskName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)?;
        self.1.map_or(Ok(()), |Unit { target, lun }| write!(f, "/{target}:{lun}"))
    }
}

/// A cursor on the disks.
pub(crate) struct DiskSearch {
    disk: Option<Disk>,
    /// The address of that device.
    place: Place,
    units: Units,
    /// `None` while a read is in flight.
    buffer: Option<&'static mut Block>,
    /// The reason why a disk was skipped.
    skipped: Option<&'static str>,
}

impl DiskSearch {
    /// A cursor before the first disk.
    pub(crate) fn new(arena: &mut Arena<'static>) -> DiskSearch {
        let Ok(buffer) = arena.one(Block::ZERO) else {
            refuse!("not enough memory for a block; give the machine 32 MiB");
        };
        DiskSearch {
            disk: None,
            place: Place::Mmio(0),
            units: Units::default(),
            buffer,
            skipped: None,
        }
    }

    /// Moves to the next disk that can be used. Returns false if there is none.
    pub(crate) fn select_next(
        &mut self,
        platform: &mut Platform,
        arena: &mut Arena<'static>,
    ) -> bool {
        while !self.select_unit(&mut platform.clock) {
            if platform.devices.disks.is_empty() {
                return false;
            }
            (self.disk, self.units) = (None, Units::default());
            self.place = platform.devices.disks.remove(0);
            match open_disk(self.place, arena) {
                Ok(disk) => {
                    if self.disk.insert(disk).unit().is_none() {
                        break;
                    }
                }
                Err(why) => {
                    warning!("disk: skipping {}: {why}", self.place);
                    self.skipped = Some(why);
                }
            }
        }
        true
    }

    /// The name of the current disk.
    pub(crate) fn name(&self) -> DiskName {
        DiskName(self.place, self.disk.as_ref().and_then(Disk::unit))
    }

    /// Returns to an earlier disk.
    pub(crate) fn select(
        &mut self,
        name: DiskName,
        clock: &mut MachineClock,
        arena: &mut Arena<'static>,
    ) {
        let DiskName(place, unit) = name;
        if place != self.place {
            let disk = open_disk(place, arena).unwrap_or_else(|why| refuse!("disk {name}: {why}"));
            (self.disk, self.place) = (Some(disk), place);
        }
        if let Some(unit) = unit {
            self.units = Units::starting_at(unit);
            if !self.select_unit(clock) || self.name() != name {
                refuse!("the disk {name} has disappeared");
            }
        }
    }

    /// Moves to the next disk of the current SCSI controller, if there is one.
    fn select_unit(&mut self, clock: &mut MachineClock) -> bool {
        let Some(disk) = self.disk.as_mut().filter(|disk| disk.unit().is_some()) else {
            return false;
        };
        loop {
            let deadline = clock.now().plus(TIMEOUT);
            match self.units.select_next(disk, &mut |disk| wait(disk, clock, deadline)) {
                None => return false,
                Some(Ok(())) => return true,
                Some(Err(why)) => {
                    let Unit { target, lun } = disk.unit().unwrap_or_default();
                    warning!("disk: skipping SCSI unit {target}:{lun}: {why}");
                    self.skipped = Some("it fails SCSI commands, or has sectors above 4 KiB");
                }
            }
        }
    }

    /// Whether a disk was skipped.
    pub(crate) fn has_skipped(&self) -> bool {
        self.skipped.is_some()
    }

    /// Exits, because a disk was skipped or there is none.
    pub(crate) fn refuse(&self) -> ! {
        match self.skipped {
            Some(why) => refuse!("a disk can't be used: {why}"),
            None => refuse!("no virtio disk; attach one as virtio-blk or virtio-scsi"),
        }
    }

    /// The size of the current disk.
    pub(crate) fn blocks(&self) -> u64 {
        self.disk.as_ref().map_or(0, Disk::blocks)
    }

    /// Reads a block of the current disk.
    pub(crate) fn read(
        &mut self,
        clock: &mut MachineClock,
        blkno: BlockNo,
    ) -> Result<&Block, IoError> {
        let disk = self.disk.as_mut().expect("a disk is selected");
        let done = execute(
            disk,
            clock,
            BlockOp::Read(blkno, self.buffer.take().expect("each read is awaited")),
        );
        let BlockOp::Read(_, block) = done.op else { unreachable!("it is the only request") };
        let block = self.buffer.insert(block);
        done.result.map(|()| &**block)
    }

    /// Returns the current disk, if its writes can be made durable.
    pub(crate) fn finish(self, platform: &mut Platform) -> Disk {
        let name = self.name();
        let mut disk = self.disk.expect("a disk is selected");
        let mut has_flush = disk.has_flush();
        if let Some(Unit { target, lun }) = disk.unit() {
            info!("disk: SCSI unit {target}:{lun}");
            // A reserved disk refuses the command, and the server handles any other failure.
            has_flush = execute(&mut disk, &mut platform.clock, BlockOp::Flush).result
                != Err(IoError::Unsupported);
        }
        let (durability, how) = match (has_flush, platform.options.write_through) {
            (true, _) => (Durability::Flush, "flush"),
            (false, true) => (Durability::WriteThrough, "write-through"),
            (false, false) => refuse!(
                "the disk has no FLUSH, so writes are not known to be durable; if it is \
                 write-through, boot with disk=writethrough"
            ),
        };
        disk.set_durability(durability);
        let access = if disk.is_read_only() { "read-only" } else { "read-write" };
        info!("disk: {} blocks, {access}, {how}, at {name}", disk.blocks());
        disk
    }
}

fn execute(disk: &mut Disk, clock: &mut MachineClock, op: BlockOp<'static>) -> Completion<'static> {
    assert!(disk.submit(BlockRequest { tag: Tag(0), op }).is_ok(), "it is the only request");
    let deadline = clock.now().plus(TIMEOUT);
    loop {
        if let Some(done) = disk.poll() {
            return done;
        }
        wait(disk, clock, deadline);
    }
}

/// Lets the device work on the disk's requests.
fn wait(disk: &mut Disk, clock: &mut MachineClock, deadline: Instant) {
    let now = clock.now();
    disk.step(now);
    let queue = disk.channel_mut();
    queue.kick();
    while queue.acknowledge() {}
    if queue.ready() {
        return;
    }
    if now > deadline {
        refuse!(
            "the disk has not answered for {} s; if that is another than the volume's, detach it, \
             or choose with volume=DISK",
            TIMEOUT.as_secs()
        );
    }
    pause(clock);
}
