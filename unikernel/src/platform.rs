//! Setup of the disk, network, clock and memory that the server and the self-test run on.
//!
//! Each function exits with a one-line error if the machine lacks what it needs.

use crate::machine::clock::MachineClock;
use crate::machine::entropy::Source;
use crate::machine::exit::refuse;
use crate::machine::log::info;
use crate::virtio::{
    BlockError, Devices, Disk, Durability, NetworkCard, RECEIVE_FRAMES, SEND_FRAMES,
};
use core::mem::MaybeUninit;
use outrider_core::arena::Arena;
use outrider_hal::{BlockDevice, Clock, Entropy};
use outrider_unikernel::net::{NetLimits, Stack, StackError};
use outrider_unikernel::options::Options;

/// The machine's resources after boot.
pub(crate) struct Platform {
    pub(crate) options: Options,
    pub(crate) clock: MachineClock,
    pub(crate) entropy: Source,
    pub(crate) devices: Devices,
    pub(crate) region: &'static mut [MaybeUninit<u8>],
}

/// Initialises the next disk.
pub(crate) fn open_disk(platform: &mut Platform, arena: &mut Arena<'static>) -> Disk {
    let disks = &mut platform.devices.disks;
    if disks.is_empty() {
        match platform.devices.has_scsi {
            true => refuse!(
                "no virtio disk, but a SCSI controller, whose disks can't be used; attach the disk \
                 as virtio-blk (bus virtio, VirtIO Block)"
            ),
            false => refuse!("no virtio disk; attach one as virtio-blk"),
        }
    }
    let transport = disks.remove(0);
    let durability =
        if platform.options.write_through { Durability::WriteThrough } else { Durability::Flush };
    let disk = match Disk::new(transport, durability, arena) {
        Ok(disk) => disk,
        Err(BlockError::NoFlush) => refuse!(
            "the disk has no FLUSH, so writes are not known to be durable; if it is \
             write-through, boot with disk=writethrough"
        ),
        Err(error) => refuse!("the disk can't be used: {error:?}"),
    };
    let how = match disk.durability() {
        Durability::Flush => "flush",
        Durability::WriteThrough => "write-through",
    };
    let access = if disk.read_only() { "read-only" } else { "read-write" };
    info!("disk: {} blocks, {}, {}", disk.blocks(), access, how);
    disk
}

/// Initialises the network card and the TCP stack.
pub(crate) fn open_network(
    platform: &mut Platform,
    limits: NetLimits,
    arena: &mut Arena<'static>,
) -> Stack<'static, NetworkCard> {
    let Some(transport) = platform.devices.card.take() else {
        refuse!("no virtio network card");
    };
    let card = match NetworkCard::new(transport, arena) {
        Ok(card) => card,
        Err(error) => refuse!("the network card can't be used: {error:?}"),
    };
    let mac = card.mac();
    let mut seed = [0; 8];
    platform.entropy.fill(&mut seed);
    let seed = u64::from_le_bytes(seed);
    let now = platform.clock.now();
    let stack = match Stack::new(limits, &platform.options, mac, seed, card, arena, now) {
        Ok(stack) => stack,
        Err(StackError::Memory) => {
            refuse!("not enough memory for the network; give the machine 32 MiB")
        }
        Err(error) => refuse!("the network can't be set up: {error:?}"),
    };
    let (slots, frames) = (limits.slots(), RECEIVE_FRAMES + SEND_FRAMES);
    let addresses = platform.options.addresses.len();
    info!("net: {:02x?}, {} addresses, {} sockets, {} frames", mac, addresses, slots, frames);
    stack
}

/// Finishes the calibration of the clock.
pub(crate) fn settle_clock(mut clock: MachineClock) -> MachineClock {
    let Some(rates) = clock.settle() else {
        refuse!("no clock: repeated measurements of the TSC frequency disagree");
    };
    let (kilohertz, timer) = (rates.counter_hertz / 1000, rates.timer_hertz / 1000);
    info!("clock: {} kHz ({}), timer {} kHz", kilohertz, rates.source, timer);
    clock
}

/// The arena for the node: all remaining memory.
pub(crate) fn take_arena(platform: &mut Platform) -> Arena<'static> {
    match Arena::new(core::mem::take(&mut platform.region)) {
        Ok(arena) => arena,
        Err(_) => refuse!("the memory region is not aligned"),
    }
}
