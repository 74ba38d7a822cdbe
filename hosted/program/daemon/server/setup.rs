//! Locking of the quorum slot on this host, and construction of a server's node.

use super::io_lifetime::IoLifetime;
use super::{Config, Node};
use crate::failure::Failure;
use crate::size;
use crate::volume::device::system_error;
use crate::volume::features;
use crate::volume::random::random;
use outrider_core::arena::{Arena, ArenaFull};
use outrider_core::format::address::Address;
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use outrider_core::net;
use outrider_core::pump::PumpLimits;
use outrider_core::quorum::{Exclusion, Identity, ManualFence, Timing};
use outrider_core::server::{Server, ServerConfig, ServerLimits, ServerTiming, StartError};
use outrider_hal::Endpoint;
use outrider_hosted::platform::clock::{BootClock, Polling, SystemEntropy};
use outrider_hosted::platform::disk::{Access, FileDevice};
use outrider_hosted::platform::memory::measured_region;
use outrider_hosted::platform::net::{TcpNetwork, allow_connections};
use outrider_hosted::platform::node::HostedPump;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::host::{self, FileLock, SlotLock, lock_in_file};
use outrider_hosted::sys::log::{notice, warn};
use std::mem::MaybeUninit;
use std::path::Path;
use std::time::Duration;

/// How long an embedded server waits for its slot. The server of a killed mount exits by itself.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The locks that keep other servers out of the slot, for as long as this exists.
pub(crate) struct SlotLocks {
    file: FileLock,
    _host: SlotLock,
}

impl SlotLocks {
    /// The identity of a voter that holds these locks. `fenced` is the operator's confirmation.
    pub(crate) fn identity(
        &self,
        volume: &Super,
        fenced: Option<ManualFence>,
    ) -> Result<Identity, Failure> {
        let is_held = matches!(self.file, FileLock::Held(_));
        let exclusion = if is_held { Exclusion::Volume } else { Exclusion::Host };
        let fenced = fenced.unwrap_or(ManualFence::None);
        SystemEntropy::open()
            .and_then(|mut entropy| host::identity(volume, &mut entropy, fenced, exclusion))
            .map_err(|error| Failure::new(format!("cannot identify this host: {error}")))
    }
}

/// Takes a slot's locks. `waits` allows for a server that is exiting.
pub(crate) fn lock_slot(
    device: &Path,
    volume: &Super,
    slot: Slot,
    waits: bool,
) -> Result<SlotLocks, Failure> {
    let failed = |error| system_error(device, "serve", &error);
    let in_use = || {
        let name = device.display();
        Failure::new(format!(
            "slot {slot} of {name} is in use on this host; stop that server first"
        ))
    };
    let polling = Polling::start(SLOT_TIMEOUT, SLOT_POLL_INTERVAL);
    let host = loop {
        match SlotLock::take(device, volume, slot).map_err(failed)? {
            Some(lock) => break lock,
            None if waits && polling.pause() => {}
            None => return Err(in_use()),
        }
    };
    match lock_in_file(device, slot).map_err(failed)? {
        FileLock::InUse => Err(in_use()),
        file @ (FileLock::Held(_) | FileLock::Unproven) => Ok(SlotLocks { file, _host: host }),
    }
}

pub(super) fn node_config(
    config: &Config<'_>,
    volume: &Super,
    address: Address,
    identity: Identity,
    lifetime: &IoLifetime,
) -> Result<ServerConfig, Failure> {
    let secret = random()?;
    let courtesy = config.courtesy_ms.map(|ms| Duration::from_millis(ms.into()));
    let courtesy = courtesy.unwrap_or(ServerTiming::NORMAL.courtesy);
    Ok(ServerConfig {
        volume: *volume,
        slot: config.slot,
        address: Some(address),
        listen: config.listen.map(Endpoint::from),
        identity,
        quorum: Timing::of_lease(volume.fields().limits.lease_ms.get()),
        net: net::Timing::DEFAULT,
        timing: ServerTiming {
            courtesy,
            io_lifetime: lifetime.longest(),
            is_io_bounded: !lifetime.awaits_fence,
            ..ServerTiming::of(volume)
        },
        secret,
    })
}

/// Opens the device, allocates all of the node's memory, and builds the node in it.
pub(super) fn build_node(
    path: &Path,
    config: &ServerConfig,
    waker: &Waker,
) -> Result<HostedPump<Node>, Failure> {
    features::require(path, &config.volume)?;

    let name = path.display();
    let device = FileDevice::open(path, Access::ReadWrite, waker.clone());
    let device = device.map_err(|error| system_error(path, "open", &error))?;
    let network = TcpNetwork::new().map_err(|error| system_error(path, "serve", &error))?;
    let limits = ServerLimits::large(&config.volume.fields().limits);
    // A connection that closes or is displaced keeps its stream a little longer.
    let streams = limits.sessions.slots() + 16;
    let pump = PumpLimits { streams, ..PumpLimits::DEFAULT };
    if !allow_connections(streams) {
        warn(&format!(
            "slot {}: the open file limit is too low for {streams} connections; raise it \
             (systemd: LimitNOFILE=)",
            config.slot
        ));
    }
    let refused = |error| {
        Failure::new(match error {
            StartError::Memory => format!("not enough memory to serve {name}"),
            StartError::Limits(what) => {
                format!("{name} exceeds a server's limits ({what}); use the defaults of mkfs")
            }
            StartError::Voter(what) => format!("cannot serve {name} from this slot: {what}"),
            StartError::Unconverted => features::unconverted(path).what,
            StartError::ReadOnly => {
                format!("{name} has features that this program can only read; use a newer outrider")
            }
        })
    };
    let full = |ArenaFull| refused(StartError::Memory);
    let mut measure = Arena::measuring();
    Server::carve(&mut measure, &limits, config).map_err(refused)?;
    let server_bytes = measure.bytes_eager();
    HostedPump::<Node>::measure(&pump, &mut measure).map_err(full)?;
    let bytes = measure.bytes_eager();
    let region = measured_region(&measure).map_err(|_| full(ArenaFull))?;
    // A commit must not wait for a page while the host is short of memory.
    for page in region[..bytes].chunks_mut(rustix::param::page_size()) {
        page[0] = MaybeUninit::new(0);
    }
    let mut arena = Arena::new(region).map_err(full)?;
    let server = Server::carve(&mut arena, &limits, config).map_err(refused)?;
    let pump = HostedPump::new(server, device, network, BootClock, pump, &mut arena);
    notice(&format!(
        "slot {}: memory {}: {} for a server of {} clients, {} for {streams} connections",
        config.slot,
        size::show(bytes as u64),
        size::show(server_bytes as u64),
        limits.sessions.clients_max,
        size::show((bytes - server_bytes) as u64),
    ));
    pump.map_err(|_| full(ArenaFull))
}
