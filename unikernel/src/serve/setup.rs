//! The construction of the server, with the limits that its memory allows.

use super::restores::Restores;
use super::services::Services;
use super::{address, volume};
use crate::event_loop::MachinePump;
use crate::machine::exit::refuse;
use crate::machine::log::info;
use crate::platform::{Platform, open_card, open_network, settle_clock, take_arena};
use crate::virtio::QueueSizes;
use core::net::Ipv6Addr;
use core::time::Duration;
use outrider_core::arena::{Arena, REGION_ALIGN};
use outrider_core::format::features::CONVERSION_ADVICE;
use outrider_core::format::quorum::{BootId, HostId, Incarnation, Slot};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::ReservationKey;
use outrider_core::net;
use outrider_core::pump::{Pump, PumpLimits};
use outrider_core::quorum::{Exclusion, Identity, ManualFence, Timing};
use outrider_core::server::{Server, ServerConfig, ServerTiming, StartError};
use outrider_core::trace::{Record, Traced};
use outrider_hal::{Clock, Endpoint, Entropy};
use outrider_unikernel::disk::Keeper;
use outrider_unikernel::net::Exporter;
use outrider_unikernel::sizing::Sizes;

/// Debug events that the server can record in one turn of the pump.
const TRACE_RECORDS: u32 = 512;

/// Finds the volume and the slot, and builds the server.
///
/// It lends the result to `serve`, because each move of a pump takes its size from the stack again.
pub(super) fn build(
    mut platform: Platform,
    slot: Option<Slot>,
    serve: fn(&mut MachinePump<Server<'static>>, &mut Services) -> !,
) -> ! {
    const MEASURED: &str = "the memory was measured";
    let mut arena = take_arena(&mut platform);
    let (mut disk, volume, addresses) = volume::open(&mut platform, slot, &mut arena);
    let config = configure(&mut platform, volume);
    let has_metrics = platform.options.metrics.is_some();
    let rest = arena.bytes_free().saturating_sub(QueueSizes::LARGE.bytes());
    let queues = fit(&config, has_metrics, rest).map_or(QueueSizes::SMALL, |_| QueueSizes::LARGE);
    let card = open_card(&mut platform, queues, &mut arena);
    let free = arena.bytes_free();
    let sizes =
        fit(&config, has_metrics, free).unwrap_or_else(|least| refuse_memory(&volume, least, free));
    let mut network = open_network(&mut platform, card, sizes.net, &mut arena);
    let (options, mut clock) = (&platform.options, settle_clock(platform.clock));
    let ask_dhcp = || address::ask_dhcp(options, &mut network, &mut clock);
    let lease = options.addresses.is_empty().then(ask_dhcp);
    let (slot, address) = address::choose(options, slot, lease, &addresses);
    let config = ServerConfig { slot, address: Some(address), ..config };
    let before = arena.bytes_used();
    let mut carved = Server::carve(&mut arena, &sizes.server, &config);
    let server = carved.as_mut().unwrap_or_else(|error| refuse_start(error, config.slot));
    log(&config, &sizes, arena.bytes_used() - before);
    server.tracer().attach(arena.slice(TRACE_RECORDS, |_| None).expect(MEASURED));
    server.set_trace_filter(clock.now(), options.trace_filter());
    let exporter = options
        .metrics
        .map(|port| Exporter::start(&mut network, port, &mut arena).expect(MEASURED));
    let keeper =
        ReservationKey::of(config.identity.host).and_then(|key| Keeper::start(&mut disk, key));
    let restores = Restores::start(network.device_mut(), &mut disk);
    let Ok(server) = carved else { unreachable!("an error was refused") };
    let mut pump = Pump::new(server, disk, network, clock, pump_limits(&sizes), &mut arena);
    serve(pump.as_mut().expect(MEASURED), &mut Services::new(volume, keeper, restores, exporter))
}

fn pump_limits(sizes: &Sizes) -> PumpLimits {
    PumpLimits { streams: sizes.net.slots(), ..PumpLimits::DEFAULT }
}

/// The largest limits that fit into `free` bytes, or the bytes that the least limits take.
fn fit(config: &ServerConfig, has_metrics: bool, free: usize) -> Result<Sizes, usize> {
    // The pools are padded differently, because the arena is not empty.
    let fixed = 2 * REGION_ALIGN
        + TRACE_RECORDS as usize * size_of::<Option<Record>>()
        + usize::from(has_metrics) * Exporter::BYTES as usize;
    let measure = |sizes: &Sizes| {
        let mut arena = Arena::measuring();
        let network = sizes.net.measure(&mut arena);
        if let Err(error) = &Server::carve(&mut arena, &sizes.server, config) {
            refuse_start(error, config.slot);
        }
        let pump = MachinePump::<Server<'static>>::measure(&pump_limits(sizes), &mut arena);
        network.and(pump).map_or(usize::MAX, |()| arena.bytes_used() + fixed)
    };
    Sizes::fit(&config.volume.fields().limits, free, &measure)
}

fn refuse_memory(volume: &Super, least: usize, free: usize) -> ! {
    refuse!(
        "not enough memory: the server alone takes {} KiB for the volume's {} mounts; give the \
         machine {} MiB more",
        least / 1024,
        volume.fields().limits.clients.get(),
        (least - free).div_ceil(1 << 20)
    )
}

fn refuse_start(error: &StartError, slot: Slot) -> ! {
    match error {
        StartError::Memory => refuse!("not enough memory for the volume's limits"),
        StartError::Voter(error) => refuse!("cannot serve in slot {slot}: {error}"),
        StartError::Unconverted => {
            refuse!("the volume {CONVERSION_ADVICE} outrider tune -O 0.2 DEVICE")
        }
        StartError::ReadOnly => refuse!("the volume has features that this server lacks"),
        StartError::Limits(error) => refuse!("the volume's limits can't be met: {error}"),
    }
}

fn log(config: &ServerConfig, Sizes { server, .. }: &Sizes, bytes: usize) {
    info!(
        "volume {:016x}: slot {}, incarnation {:032x}, host {:032x}",
        config.volume.fsid(),
        config.slot,
        u128::from_be_bytes(config.identity.incarnation.0),
        u128::from_be_bytes(config.identity.host.0)
    );
    info!(
        "memory: the server of {} clients takes {bytes} bytes: {} cached blocks, {} file locks",
        server.sessions.clients_max, server.cache.frames, server.file_locks.locks
    );
}

/// Builds the server's configuration, for the first slot of the super block.
fn configure(platform: &mut Platform, volume: Super) -> ServerConfig {
    let slot = Slot::ALL.into_iter().find(|slot| volume.voter(slot.number()).is_some());
    let slot = slot.expect("a valid super block has a server");
    let Platform { options, entropy, uuid, .. } = platform;
    let mut id = || {
        let mut bytes = [0; 16];
        entropy.fill(&mut bytes);
        bytes
    };
    let (incarnation, boot, host) = (Incarnation(id()), BootId(id()), HostId(id()));
    let (mut seed, mut secret) = ([0; 8], [0; 32]);
    entropy.fill(&mut seed);
    entropy.fill(&mut secret);
    // A hypervisor runs a machine once at a time, so its UUID gives the guarantee of host=.
    let host = uuid.map_or(host, |uuid| HostId(volume.digest(b"outrider guest", &uuid)));
    let identity = Identity {
        incarnation,
        host: options.host.unwrap_or(host),
        boot: options.boot.unwrap_or(boot),
        exclusion: options.alone.unwrap_or(Exclusion::Host),
        manual_fence: options.manual_fence.unwrap_or(ManualFence::None),
        seed: u64::from_le_bytes(seed),
    };
    let courtesy = options.courtesy_ms.map(|ms| Duration::from_millis(ms.into()));
    let courtesy = courtesy.unwrap_or(ServerTiming::NORMAL.courtesy);
    let listen = options.listen.map(|port| Endpoint { addr: Ipv6Addr::UNSPECIFIED, port });
    ServerConfig {
        volume,
        slot,
        address: None,
        listen,
        identity,
        quorum: Timing::of_lease(volume.fields().limits.lease_ms.get()),
        net: net::Timing::DEFAULT,
        timing: ServerTiming { courtesy, ..ServerTiming::of(&volume) },
        secret,
    }
}
