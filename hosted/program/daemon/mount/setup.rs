//! Construction of a mount's node and of its FUSE mount, from the mount options.

use super::{Config, Requests, source};
use crate::daemon::serverless;
use crate::daemon::superblock::Handler;
use crate::daemon::withheld;
use crate::failure::Failure;
use crate::volume::closed;
use crate::volume::device::{DeviceReader, mount_error, system_error};
use crate::volume::features;
use crate::volume::random::random;
use outrider_core::arena::{Arena, ArenaFull};
use outrider_core::client::fs::{ChecksumPolicy, SyncPolicy};
use outrider_core::client::node::{MountConfig, MountLimits, MountTiming, StartError};
use outrider_core::pump::PumpLimits;
use outrider_core::{net, quorum};
use outrider_hal::{BLOCK_BYTES, Clock};
use outrider_hosted::fuse::{self, Fuseblk, Mount, Numbering};
use outrider_hosted::mount::rejoin::handles::Handles;
use outrider_hosted::mount::rejoin::{Rejoin, RejoinPolicy};
use outrider_hosted::mount::{CrashState, DataDevice, MountNode, NewClient, State};
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::disk::{Access, FileDevice, discard_unit};
use outrider_hosted::platform::memory::measured_region;
use outrider_hosted::platform::net::TcpNetwork;
use outrider_hosted::platform::node::HostedPump;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::platform::write_behind::WriteBehind;
use outrider_hosted::sys::host::{machine, mount_id};
use outrider_hosted::sys::log::warn;
use outrider_hosted::sys::mountinfo::marker::Marker;
use outrider_hosted::sys::{memory_limit, saved};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The lease divided by this is the TTL of the kernel's dentries and attributes. If they cannot be
/// invalidated, other clients wait slightly longer than the TTL for the locks.
const TTLS_PER_LEASE: u32 = 3;

type Pump = HostedPump<MountNode>;

/// The mount's timeouts. The client, the cache TTL and the watchdog all take them from here.
pub(super) fn timing(config: &Config<'_>) -> MountTiming {
    let discard = config.options.discard.then_some(MountTiming::DISCARD);
    MountTiming { discard, ..MountTiming::of_recovery(config.volume.fields().limits.recovery()) }
}

/// The TTL of the kernel's dentries and attributes.
pub(super) fn cache_ttl(config: &Config<'_>) -> Duration {
    if config.options.cache { timing(config).lease / TTLS_PER_LEASE } else { Duration::ZERO }
}

/// Whether the watchdog starts another process after a crash.
pub(super) fn is_restartable(config: &Config<'_>) -> bool {
    let options = config.options;
    options.watchdog && !options.serverless && options.rejoin != RejoinPolicy::Never
}

/// Opens the device and builds the node, with a predecessor's `nonce` if it continues that client.
/// Also returns the device handle for file data. The trial of a reload calls this beside the
/// running mount, so it changes nothing outside the process.
pub(super) fn build_node(
    config: &Config<'_>,
    waker: &Waker,
    nonce: Option<[u8; 16]>,
) -> Result<(Pump, DataDevice), Failure> {
    let path = config.device;
    if !config.options.serverless {
        features::require(path, config.volume)?;
    }

    let failed = |error| system_error(path, "mount", &error);
    let access = if config.options.read_only { Access::ReadOnly } else { Access::ReadWrite };
    let write_behind = Arc::<WriteBehind>::default();
    let device =
        FileDevice::open_with_write_behind(path, access, waker.clone(), Arc::clone(&write_behind));
    let device = device.map_err(failed)?.with_overlay(config.overlay.cloned());
    let cache_bytes = super::memory::locked_cache_bytes(config);
    let data = DataDevice::open(path, access, cache_bytes)
        .map_err(failed)?
        .with_write_behind(write_behind);
    let data = data.with_overlay(config.overlay.cloned()).with_barrier(device.barrier());
    let mut pump = allocate_node(config, &node_config(config, nonce)?, device)?;
    if config.options.verify {
        let entries = match config.options.serverless && config.overlay.is_none() {
            true => withheld::of_unserved(path)?,
            false => withheld::of_volume(path).unwrap_or_default(),
        };
        pump.node_mut().withhold(&entries);
    }
    if config.options.serverless {
        let mut snapshot = serverless::read(path, config.volume, config.overlay)?;
        if config.options.verify {
            snapshot = snapshot.refusing_offline_files();
        }
        if !pump.node_mut().mount_serverless(BootClock.now(), &snapshot) {
            return Err(Failure::new(format!(
                "the newest root of {} refers to an invalid manifest; run outrider check",
                path.display()
            )));
        }
    }
    Ok((pump, data))
}

/// The nonce and the secret of a new client.
pub(super) fn draw_identity() -> Result<([u8; 16], [u8; 32]), Failure> {
    Ok((random()?, random()?))
}

fn node_config(config: &Config<'_>, inherited: Option<[u8; 16]>) -> Result<MountConfig, Failure> {
    let volume = config.volume;
    let (nonce, secret) = draw_identity()?;
    let nonce = inherited.unwrap_or(nonce);
    let machine = machine(volume)
        .map_err(|error| Failure::new(format!("cannot identify this host: {error}")))?;
    Ok(MountConfig {
        volume: *volume,
        quorum: quorum::Timing::of_lease(volume.fields().limits.lease_ms.get()),
        net: net::Timing::DEFAULT,
        timing: timing(config),
        nonce,
        machine,
        secret,
        read_only: config.options.read_only,
        sync_policy: config.options.sync_policy,
        checksum_policy: ChecksumPolicy {
            skips_verification: !config.options.verify,
            ..ChecksumPolicy::default()
        },
        shown_snapshots: config.options.snapshots,
        encrypts: config.options.encrypt,
        discard_unit: discard_unit(config.device),
    })
}

/// The error for a client that cannot be built.
pub(super) fn start_failure(path: &Path, error: StartError) -> Failure {
    let name = path.display();
    Failure::new(match error {
        StartError::Memory => format!("not enough memory to mount {name}"),
        StartError::Limits(what) => format!("cannot mount {name}: unsupported limit: {what}"),
        StartError::Timing => format!("cannot mount {name}: its timeouts are inconsistent"),
        StartError::ReadOnly => format!(
            "{name} has features that this program can only read; mount with -o ro, or use a \
                 newer outrider"
        ),
    })
}

/// Chooses the node's limits, allocates all of its memory, and builds the node in it.
fn allocate_node(
    config: &Config<'_>,
    node_config: &MountConfig,
    device: FileDevice,
) -> Result<Pump, Failure> {
    let refused = |error| start_failure(config.device, error);
    let full = |ArenaFull| refused(StartError::Memory);
    let (mut limits, pump) = (MountLimits::DEFAULT, PumpLimits::DEFAULT);
    let memory_mib = memory_limit::bytes() >> 20;
    let wanted_mib =
        config.options.metadata_cache_mib.map_or((memory_mib / 64).clamp(32, 1024), u64::from);
    // A refusal would also fail a reload or a restart after the memory has shrunk.
    let cache_mib = wanted_mib.min((memory_mib / 2).max(32));
    if cache_mib < wanted_mib {
        warn(&format!("metacache is limited to {cache_mib} MiB, half of the memory"));
    }
    limits.reader.frames = ((cache_mib << 20) / BLOCK_BYTES as u64) as u32;
    limits.locks.ttl = cache_ttl(config);
    limits.locks.brief_lifetime = node_config.timing.lease / 10;
    if !config.options.journal {
        limits.journal_blocks = 0;
    }
    let client = NewClient::carve(&limits, node_config).map_err(refused)?;
    let node = MountNode::new(client, Rejoin::new(config.options.rejoin, Handles::default()));
    // The pump outlives the client, so it has a region of its own.
    let mut measure = Arena::measuring();
    Pump::measure(&pump, &mut measure).map_err(full)?;
    let region = measured_region(&measure).map_err(|_| full(ArenaFull))?;
    let mut arena = Arena::new(region).map_err(full)?;
    let network =
        TcpNetwork::new().map_err(|error| system_error(config.device, "mount", &error))?;
    let pump = HostedPump::new(node, device, network, BootClock, pump, &mut arena);
    pump.map_err(|_| full(ArenaFull))
}

/// Mounts the file system in the kernel, or takes over the one in a predecessor's bundle. Publishes
/// the marker for `outrider umount`. `at` is the canonical mount point.
pub(super) fn mount_fuse(
    config: &Config<'_>,
    at: &Path,
    requests: &Arc<Requests>,
    handler: &Arc<Handler>,
    inherited: Option<saved::Fuse>,
    (state, crash_state): (&State, &CrashState),
) -> Result<Mount, Failure> {
    let options = fuse_options(config, at, is_closed(config)?);
    if options.is_closed {
        warn(&closed_notice(config));
    }
    let filesystem = |replies: fuse::Replies| {
        replies.handle_superblock_with(Arc::<Handler>::clone(handler));
        requests.attach(replies);
        requests.restore(state, crash_state);
        Arc::clone(requests)
    };
    let publish = |device_number: &str| -> io::Result<()> {
        requests.set_device_number(device_number);
        *handler.marker() = Some(Marker::new(device_number)?);
        Ok(())
    };
    let mount = match inherited {
        // Requests are waiting, and the first may depend on what is published.
        Some(saved) => publish(&saved.point.device_number.to_string_lossy())
            .and_then(|()| Mount::adopt(saved, &options, filesystem)),
        None => Mount::new(config.dir, &options, filesystem)
            .and_then(|mount| publish(mount.device_number()).map(|()| mount)),
    };
    mount.map_err(|error| mount_error(config.dir, "mount at", &error))
}

/// Whether the volume is closed, or would be after the planned repair.
fn is_closed(config: &Config<'_>) -> Result<bool, Failure> {
    let Some(overlay) = config.overlay else { return Ok(config.volume.is_closed()) };
    let planned = DeviceReader::open(config.device)?.with_overlay(Some(Arc::clone(overlay)));
    Ok(planned.volume_or_spare()?.is_closed())
}

fn closed_notice(config: &Config<'_>) -> String {
    let name = config.device.display();
    match config.overlay {
        None => closed::notice(name),
        Some(_) => format!("files of {name} may show the data of others, so only root is served"),
    }
}

fn fuse_options(config: &Config<'_>, at: &Path, is_closed: bool) -> fuse::Options {
    let (options, top) = (config.options, config.options.snapshots.top());
    fuse::Options {
        source: source(config.device),
        subdir: options.mounted_directory(),
        numbering: top.map_or_else(Numbering::default, Numbering::of_snapshot),
        read_only: options.read_only,
        allow_other: options.allow_other,
        is_closed,
        nodev: options.nodev,
        nosuid: options.nosuid,
        noexec: options.noexec,
        relatime: options.relatime,
        nodiratime: options.nodiratime,
        dirsync: options.sync_policy != SyncPolicy::None,
        fuseblk: match options.fuseblk {
            Some(true) => Fuseblk::Required,
            // Backup programs need the same device number each time.
            None if !options.read_only || top.is_some() => Fuseblk::Preferred,
            Some(false) | None => Fuseblk::Never,
        },
        mount_id: mount_id(config.volume, at),
        contexts: options.contexts.clone(),
        // A serverless mount has no server to arbitrate file locks.
        file_locks: options.cluster_locks && !options.serverless && top.is_none(),
        idmap: options.idmap,
        is_restartable: is_restartable(config),
        caches_mutable_files: options.page_cache == Some(true) || options.serverless,
        caching: match (options.cache, options.page_cache.unwrap_or(true)) {
            (false, _) => fuse::Caching::DropAndBypass,
            (true, false) => fuse::Caching::Bypass,
            (true, true) => fuse::Caching::ReadThrough,
        },
    }
}
