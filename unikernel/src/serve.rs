//! The mode `slot=NR`: finds the volume, creates the server, drives it, logs its events, and shuts
//! it down on request.
//!
//! * Ctrl-D (byte 4) on the console requests a clean shutdown: the term ends, the slot is released,
//!   and the machine exits with success. The console is polled whenever the CPU wakes, which an
//!   idle server does twice a second.
//! * A server that is refused its slot prints the reason, and the machine exits with a failure.
//! * A pause of the machine counts as elapsed time. The clock detects it at its next RTC read;
//!   after a long pause the lease has then expired, and the server is suspended. The supervisor of
//!   QEMU must bound what the server does before that read. Durability does not depend on it.

use crate::event_loop::{MachinePump, advance, sleep};
use crate::machine::clock::MachineClock;
use crate::machine::cpu::wait_for_interrupt;
use crate::machine::exit::{self, refuse};
use crate::machine::log::{self, info};
use crate::machine::serial::{self, say};
use crate::machine::{power, trace};
use crate::platform::{Platform, open_disk, open_network, settle_clock, take_arena};
use crate::virtio::Disk;
use core::net::Ipv6Addr;
use core::time::Duration;
use outrider_core::arena::Arena;
use outrider_core::format::address::Address;
use outrider_core::format::head::{HEAD_BLKNOS, label, remnant};
use outrider_core::format::layout::{
    MARKER_BLKNO, QUORUM_BLKNO, ROOT_BLKNO, ROOT_PAIRS, SUPER_BLKNO, spare_blkno,
};
use outrider_core::format::marker;
use outrider_core::format::quorum::{BootId, HostId, Incarnation, Slot, parse};
use outrider_core::format::super_block::{Super, SuperError, Unverified};
use outrider_core::net;
use outrider_core::pump::{Pump, PumpLimits, Wake};
use outrider_core::quorum::{Exclusion, Identity, ManualFence, Refusal, Timing, slot_address};
use outrider_core::server::{
    Server, ServerConfig, ServerEvent, ServerLimits, ServerTiming, StartError,
};
use outrider_core::trace::Traced;
use outrider_hal::{
    Block, BlockDevice, BlockNo, BlockOp, BlockRequest, Clock, Endpoint, Entropy, IoError, Tag,
};
use outrider_unikernel::net::NetLimits;

/// The console byte that requests a clean shutdown.
const STOP: u8 = 4;
/// Timeout for reading the super block.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Turns of the event loop for sending the last messages before exit.
const LAST_TURNS: u32 = 64;
/// Debug events that the server can record in one turn of the pump.
const TRACE_RECORDS: u32 = 512;
/// Blocks in the server's cache: fewer than on Linux, so that 64 clients fit in 32 MiB.
const CACHE_FRAMES: u32 = 1408;

/// Serves until a shutdown is requested.
pub(crate) fn run(mut platform: Platform, slot: Slot) -> ! {
    let mut arena = take_arena(&mut platform);
    let (mut disk, volume, mut buffer) = find_volume(&mut platform, &mut arena);
    let address = find_address(&mut platform, &mut disk, &mut buffer, &volume, slot);
    if disk.read_only() {
        refuse!("the disk is read-only; a server needs write access");
    }
    let mut limits = ServerLimits::of(&volume.fields().limits);
    limits.cache.frames = CACHE_FRAMES;
    let sessions = limits.sessions;
    let connections = sessions.clients_max + sessions.admins_max + sessions.half_open_max;
    let net_limits = NetLimits::serving(connections.into());
    let network = open_network(&mut platform, net_limits, &mut arena);
    let config = configure(&mut platform, volume, slot, address);
    let before = arena.bytes_used();
    let mut server = match Server::carve(&mut arena, &limits, &config) {
        Ok(server) => server,
        Err(StartError::Memory) => refuse_memory(&limits, &config),
        Err(StartError::Voter(_)) => {
            refuse!("the volume has no server in slot {slot}; address= gives a new one its address")
        }
        Err(StartError::ReadOnly) => refuse!("the volume has features that this server lacks"),
        Err(StartError::Limits(error)) => refuse!("the volume's limits can't be met: {error:?}"),
    };
    let streams = net_limits.slots();
    let pump_limits = PumpLimits { streams, ..PumpLimits::DEFAULT };
    let carved = arena.bytes_used() - before;
    let Ok(records) = arena.slice(TRACE_RECORDS, |_| None) else {
        refuse!("not enough memory for the trace buffer");
    };
    server.tracer().attach(records);
    let mut clock = settle_clock(platform.clock);
    server.set_trace_filter(clock.now(), platform.options.trace_filter());
    let pump = Pump::new(server, disk, network, clock, pump_limits, &mut arena);
    let Ok(pump) = pump else {
        refuse!("not enough memory for the pump");
    };
    info!(
        "memory: the server of {} clients takes {} bytes, {} in total",
        sessions.clients_max,
        carved,
        arena.bytes_used()
    );
    serve(pump)
}

/// The first disk with an Outrider super block, valid or not.
fn find_volume(platform: &mut Platform, arena: &mut Arena<'static>) -> (Disk, Super, Buffer) {
    let (mut examined, mut has_remains) = (0, false);
    let mut buffer = arena.slice(1, |_| Block::ZERO).ok().and_then(<[Block]>::first_mut);
    loop {
        let mut disk = open_disk(platform, arena);
        examined += 1;
        if let Some(volume) = read_super(&mut disk, &mut platform.clock, &mut buffer) {
            return (disk, volume, buffer);
        }
        has_remains |= find_remains(&mut disk, &mut platform.clock, &mut buffer);
        match (platform.devices.disks.is_empty(), examined) {
            (false, _) => {}
            (true, _) if has_remains => {
                refuse!("the volume's super block is missing; run outrider repair");
            }
            (true, 1) => refuse!("the disk holds no Outrider volume; see outrider check"),
            (true, disks) => {
                refuse!("none of {disks} disks holds an Outrider volume; see outrider check");
            }
        }
    }
}

/// The slot's address: the given one, or else its last.
fn find_address(
    platform: &mut Platform,
    disk: &mut Disk,
    buffer: &mut Buffer,
    volume: &Super,
    slot: Slot,
) -> Option<Address> {
    let block = read(disk, &mut platform.clock, buffer, slot.blkno(QUORUM_BLKNO)).ok();
    // The voter reports a block that is unreadable or corrupt.
    let record = block.and_then(|block| parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()?);
    let last = slot_address(volume, slot, record.as_ref());
    let Some(given) = platform.options.address.map(Endpoint::from) else { return last };
    if !volume.has_settings() && last.is_none_or(|last| last.endpoint != given) {
        refuse!("address= needs the feature settings; run outrider enable 0.2");
    }
    Some(given.into())
}

/// The buffer for reads at startup; `None` while one is in flight.
type Buffer = Option<&'static mut Block>;

/// Whether the disk has a spare super block, a quorum block, a root, or the marker without a
/// foreign label.
fn find_remains(disk: &mut Disk, clock: &mut MachineClock, buffer: &mut Buffer) -> bool {
    let blocks = disk.blocks();
    let mut has = |blkno: BlockNo, test: &dyn Fn(&Block) -> bool| {
        blkno.0 < blocks && read(disk, clock, buffer, blkno).is_ok_and(test)
    };
    if HEAD_BLKNOS.into_iter().any(|at| has(at, &|block| label(at, &block.0).is_some())) {
        return false;
    }
    let mut fixed = (QUORUM_BLKNO.0..ROOT_BLKNO.0 + 2 * ROOT_PAIRS).map(BlockNo);
    has(MARKER_BLKNO, &|block| block.0.starts_with(&marker::SECTOR))
        || has(spare_blkno(blocks.max(1)), &|block| Unverified::new(block).has_signature())
        || fixed.any(|at| has(at, &|block| remnant(at, block).is_some()))
}

fn read<'b>(
    disk: &mut Disk,
    clock: &mut MachineClock,
    buffer: &'b mut Buffer,
    blkno: BlockNo,
) -> Result<&'b Block, IoError> {
    let Some(block) = buffer.take() else {
        refuse!("not enough memory for a block");
    };
    let request = BlockRequest { tag: Tag(0), op: BlockOp::Read(blkno, block) };
    if disk.submit(request).is_err() {
        refuse!("the disk accepts no requests");
    }
    disk.kick();
    let deadline = clock.now().plus(READ_TIMEOUT);
    let done = loop {
        while disk.acknowledge() {}
        if let Some(done) = disk.poll() {
            break done;
        }
        if clock.now() > deadline {
            refuse!("reading block {blkno} timed out");
        }
        clock.arm(Duration::from_millis(10));
        wait_for_interrupt();
    };
    let BlockOp::Read(_, block) = done.op else {
        refuse!("the disk completed a request that was not submitted");
    };
    let block = buffer.insert(block);
    done.result.map(|()| &**block)
}

/// Reads the super block. `None` if the disk has none.
fn read_super(disk: &mut Disk, clock: &mut MachineClock, buffer: &mut Buffer) -> Option<Super> {
    let block = match read(disk, clock, buffer, SUPER_BLKNO) {
        Ok(block) => block,
        Err(error) => refuse!("the super block can't be read: {error:?}; run outrider repair"),
    };
    match Unverified::new(block).verify(SUPER_BLKNO, disk.blocks()) {
        Ok(volume) => Some(volume),
        Err(SuperError::NoVolume) => None,
        Err(SuperError::Corrupt(what)) => {
            refuse!("the super block is corrupt ({what:?}); run outrider repair")
        }
        Err(SuperError::UnknownFeatures(bits)) => {
            refuse!("the volume has features that this server doesn't know: {bits:#x}")
        }
        Err(SuperError::Truncated { volume, device }) => {
            refuse!("the volume has {volume} blocks, and the disk only {device}")
        }
        Err(SuperError::Times { lease_ms, recovery_ms, io_lifetime_ms }) => {
            refuse!(
                "the volume's timeouts are inconsistent: a lease of {lease_ms} ms, a recovery \
                 window of {recovery_ms} ms, {io_lifetime_ms} ms for late I/O"
            )
        }
    }
}

/// Builds the server's configuration.
fn configure(
    platform: &mut Platform,
    volume: Super,
    slot: Slot,
    address: Option<Address>,
) -> ServerConfig {
    let Platform { options, entropy, .. } = platform;
    let mut id = || {
        let mut bytes = [0; 16];
        entropy.fill(&mut bytes);
        bytes
    };
    let (incarnation, boot, host) = (Incarnation(id()), BootId(id()), HostId(id()));
    let (mut seed, mut secret) = ([0; 8], [0; 32]);
    entropy.fill(&mut seed);
    entropy.fill(&mut secret);
    let identity = Identity {
        incarnation,
        host: options.host.unwrap_or(host),
        boot: options.boot.unwrap_or(boot),
        exclusion: options.alone.unwrap_or(Exclusion::Host),
        manual_fence: options.manual_fence.unwrap_or(ManualFence::None),
        seed: u64::from_le_bytes(seed),
    };
    info!(
        "volume {:016x}: slot {}, incarnation {:032x}, host {:032x}",
        volume.fsid(),
        slot.number(),
        u128::from_be_bytes(identity.incarnation.0),
        u128::from_be_bytes(identity.host.0)
    );
    let courtesy = options.courtesy_ms.map(|ms| Duration::from_millis(ms.into()));
    let courtesy = courtesy.unwrap_or(ServerTiming::NORMAL.courtesy);
    let listen = options.listen.map(|port| Endpoint { addr: Ipv6Addr::UNSPECIFIED, port });
    ServerConfig {
        volume,
        slot,
        address,
        listen,
        identity,
        quorum: Timing::of_lease(volume.fields().limits.lease_ms.get()),
        net: net::Timing::DEFAULT,
        timing: ServerTiming { courtesy, ..ServerTiming::of(&volume) },
        secret,
    }
}

fn refuse_memory(limits: &ServerLimits, config: &ServerConfig) -> ! {
    let mut measure = Arena::measuring();
    // Only the measured size is needed.
    drop(Server::carve(&mut measure, limits, config));
    refuse!(
        "not enough memory: the server alone takes {} KiB for the volume's {} mounts",
        measure.bytes_used() / 1024,
        limits.sessions.clients_max
    )
}

fn serve(mut pump: MachinePump<Server<'static>>) -> ! {
    let mut last = None;
    loop {
        let wake = advance(&mut pump);
        if let Some(is_up) = pump.network_mut().device_mut().poll_link() {
            pump.node_mut().set_link(is_up);
        }
        trace::drain(pump.node_mut().tracer());
        while let Some(event) = pump.node_mut().poll_event() {
            // A fatal event is printed once, as the last line.
            if !event.is_fatal() {
                log::line(event.level(), format_args!("{event}"));
            }
            last = Some(event);
        }
        if pump.node().is_over() {
            break;
        }
        if serial::CONSOLE.read() == Some(STOP) || power::is_pressed() {
            info!("shutdown requested");
            pump.node_mut().stop();
        } else {
            sleep(&mut pump, wake);
        }
    }
    // Send the last messages.
    for _ in 0..LAST_TURNS {
        if advance(&mut pump) != Wake::Now {
            break;
        }
    }
    match last {
        Some(event @ ServerEvent::Refused(Refusal::Unfenced { incarnation, .. })) => {
            refuse!("{event} and boot with fenced={:032x}", u128::from_be_bytes(incarnation.0))
        }
        Some(event @ ServerEvent::Refused(Refusal::Corrupt)) => {
            refuse!("{event} and boot with fenced=any")
        }
        Some(event) if event.is_fatal() => {
            refuse!("{event}")
        }
        _ => {
            say!("outrider: stopped");
            exit::success()
        }
    }
}
