//! The search for the disks behind a SCSI controller, at boot.

use super::Disk;
use super::channel::Channel;
use super::scsi::{Command, LUNS_MAX, Unit, parse_capacity, parse_luns};
use core::ops::RangeInclusive;
use heapless::Deque;
use outrider_core::reservation::scsi::Failure;

/// The first byte of the INQUIRY data of a disk that is connected.
const DIRECT_ACCESS: u8 = 0;
/// The bit in the mode parameter header.
const WRITE_PROTECTED: u8 = 0x80;

/// The logical units that are left to examine.
#[derive(Debug)]
pub struct Units {
    targets: RangeInclusive<u8>,
    /// Those of the last target.
    listed: Deque<Unit, LUNS_MAX>,
}

impl Default for Units {
    fn default() -> Units {
        Units { targets: 0..=u8::MAX, listed: Deque::new() }
    }
}

impl Units {
    /// A search that begins with this unit.
    #[must_use]
    pub fn starting_at(unit: Unit) -> Units {
        let mut units = Units::default();
        units.listed.extend([unit]);
        units
    }

    /// Points `disk`, which has no request in progress, at the next unit that is a disk. An error
    /// is that of a unit that cannot be used. `wait` lets the device work, and steps the disk.
    pub fn select_next<C: Channel>(
        &mut self,
        disk: &mut Disk<C>,
        wait: &mut dyn FnMut(&mut Disk<C>),
    ) -> Option<Result<(), Failure>> {
        disk.blocks = 0;
        loop {
            let Some(unit) = self.listed.pop_front() else {
                let target = self.targets.next()?;
                disk.unit = Some(Unit { target, lun: 0 });
                // A target that does not exist fails the command.
                let luns = parse_luns(run(disk, Command::ReportLuns, wait).unwrap_or_default());
                self.listed.extend(luns.map(|lun| Unit { target, lun }));
                continue;
            };
            disk.unit = Some(unit);
            match run(disk, Command::Inquiry, wait) {
                Ok([DIRECT_ACCESS, ..]) => return Some(open(disk, wait)),
                Ok(_) => {}
                Err(failure) => return Some(Err(failure)),
            }
        }
    }
}

fn open<C: Channel>(disk: &mut Disk<C>, wait: &mut dyn FnMut(&mut Disk<C>)) -> Result<(), Failure> {
    let capacity = parse_capacity(run(disk, Command::ReadCapacity, wait)?);
    (disk.blocks, disk.sectors_per_block) = capacity.ok_or(Failure::Malformed)?;
    // A reserved disk may refuse this command. If it is read-only, its first write then fails.
    let header = run(disk, Command::ModeSense, wait).unwrap_or_default();
    disk.is_read_only = header.get(2).is_some_and(|flags| flags & WRITE_PROTECTED != 0);
    Ok(())
}

fn run<'d, C: Channel>(
    disk: &'d mut Disk<C>,
    command: Command,
    wait: &mut dyn FnMut(&mut Disk<C>),
) -> Result<&'d [u8], Failure> {
    assert!(disk.begin(command), "no request is in progress");
    while disk.control == super::Control::Busy {
        wait(disk);
        disk.receive();
    }
    disk.take_answer().expect("the command has ended")
}
