//! `outrider df`: the space usage of a volume, from a mount or from the leader.

use super::each_volume::{self, Report};
use crate::admin::connection::{self, AdminConnection, Target};
use crate::admin::virtual_xattr::query_failure;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::reader;
use crate::{output, size};
use clap::Args;
use outrider_api::Volume;
use outrider_core::format::BLOCK_BYTES;
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::timed_call::with_timeout;
use outrider_hosted::sys::waiting::Waiting;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The rest of the report does not need the device, so it waits no longer for it.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(5);

/// Show a volume's used and free space.
///
/// A block that clones share is used once. The space that this saves is shown too, and so is the
/// part of the used space that only snapshots hold. Users with access to the device also see the
/// part that is quarantined until evicted clients are fenced.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in a mount, or the block device or image file of a volume with a running server.
    /// Default: each volume that is mounted on this host.
    pub(super) path: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    each_volume::run(options.path.as_deref(), options.json, |target| report(options, target))
}

fn report(options: &Options, target: Target) -> Result<Report, Failure> {
    let _waiting = options
        .path
        .is_none()
        .then(|| Waiting::on(format!("the mount of {}", target.device.display())));
    let ((blocks, free), [saved, held]) = match &target.mounted {
        Some(at) => (query_mount(at)?, query_shared(at)?),
        None => query_leader(&target)?,
    };
    let quarantined = read_quarantined(&target.device);
    let bytes = |blocks: u64| blocks.saturating_mul(BLOCK_BYTES as u64);
    let (all, used) = (bytes(blocks), bytes(blocks.saturating_sub(free)));
    if options.json {
        let value = json!({
            "device": target.device.display().to_string(),
            "mounted": target.mounted.map(|path| path.display().to_string()),
            "bytes": all,
            "bytes_used": used,
            "bytes_free": all.saturating_sub(used),
            "bytes_saved": bytes(saved),
            "bytes_held": bytes(held),
            "bytes_quarantined": quarantined.map(bytes),
        });
        return Ok((0, Some(value)));
    }
    let note = |blocks, what| match blocks {
        0 => String::new(),
        _ => format!(", {} {what}", size::show(bytes(blocks))),
    };
    let (saved, held) = (note(saved, "saved by clones"), note(held, "held by snapshots"));
    let quarantined = note(quarantined.unwrap_or(0), "quarantined");
    let line = format!(
        "{}: {} of {} used, {} free{saved}{held}{quarantined}\n",
        plain(target.device.display()),
        size::show(used),
        size::show(all),
        size::show(all.saturating_sub(used)),
    );
    output::put(line.as_bytes()).map(|()| (0, None))
}

/// Queries a mount for the volume's total and free blocks.
pub(super) fn query_mount(at: &Path) -> Result<(u64, u64), Failure> {
    let space = Volume::open(at).and_then(|volume| volume.space()).map_err(query_failure(at))?;
    Ok((space.bytes / BLOCK_BYTES as u64, space.bytes_free / BLOCK_BYTES as u64))
}

/// Queries a mount for the blocks that clones save, and those that snapshots hold.
fn query_shared(at: &Path) -> Result<[u64; 2], Failure> {
    let bytes = Volume::open(at).and_then(|it| Ok([it.bytes_saved()?, it.bytes_held()?]));
    Ok(bytes.map_err(query_failure(at))?.map(|it| it.unwrap_or(0) / BLOCK_BYTES as u64))
}

/// The blocks that are quarantined for evicted clients, if this user can read the device.
fn read_quarantined(device: &Path) -> Option<u64> {
    let device = device.to_owned();
    let count = move || {
        let volume = reader::Volume::open(&device)?;
        // A busy leader may overwrite the blocks being read; the retry uses a newer root.
        let read = || volume.quarantined(&volume.newest_root()?);
        read().or_else(|_| read())
    };
    with_timeout(DEVICE_TIMEOUT, count).ok()?.ok()
}

/// Queries the leader for the volume's total and free blocks, and the saved and the held ones.
fn query_leader(target: &Target) -> Result<((u64, u64), [u64; 2]), Failure> {
    let reader = DeviceReader::open(&target.device)?;
    let volume = reader.volume()?;
    let name = reader.name();
    let leader = connection::leader(&reader, &volume)?.ok_or_else(|| {
        Failure::new(format!("no server is running for {name}; start one with outrider server"))
    })?;
    let mut memory = ScratchRegion::default();
    let asked = connection::verify_leader(&reader, &volume, &leader)
        .and_then(|leader| AdminConnection::connect(&mut memory, &volume, &leader))
        .and_then(|mut admin| admin.space());
    let space = asked.map_err(|why| {
        let at = leader.endpoint;
        Failure::new(format!("cannot query the leader of {name} at {at}: {why}"))
    })?;
    Ok(((space.blocks, space.blocks_free), [space.blocks_saved, space.blocks_held]))
}
