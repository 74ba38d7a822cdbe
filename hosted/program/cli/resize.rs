//! `outrider resize`: grows a volume that is in use.

use crate::admin::connection::Target;
use crate::admin::settings::{self, Changed, show_blocks};
use crate::failure::Failure;
use crate::output;
use crate::size::NewSize;
use crate::volume::device::{DeviceReader, RESCAN};
use clap::Args;
use outrider_core::format::layout::BLOCKS_MAX;
use outrider_core::format::settings::Settings;
use outrider_hal::BLOCK_BYTES;
use serde_json::json;
use std::path::PathBuf;

/// Grow a volume while it is in use.
///
/// First grow the device, and rescan it on every host that has a mount or a server. The command
/// names any host that still sees the old size, and then changes nothing. A volume cannot shrink.
///
/// The size is rounded down to whole blocks. If the volume has it already, the command succeeds.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in a mount, or the block device or image file of a volume with a running server.
    pub(super) path: PathBuf,
    /// The new size: bytes, or a number with suffix K, M, G or T. +SIZE adds to the current size.
    /// Default: the size of the device.
    #[arg(value_parser = NewSize::parse)]
    size: Option<NewSize>,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let target = Target::find(&options.path)?;
    let reader = DeviceReader::open(&target.device)?;
    let (volume, name) = (reader.volume()?, reader.name());
    // If only this host has not been rescanned, the leader names it.
    let seen = settings::unstopped(&reader, &volume);
    let seen = seen.iter().filter_map(|record| record.published?.device_blocks);
    let device = seen.fold(reader.blocks(), u64::max).min(BLOCKS_MAX);
    let resolve = |size: NewSize, old: u64| {
        let wanted = size.applied_to(bytes(old)) / BLOCK_BYTES as u64;
        if wanted <= device {
            return Ok(wanted);
        }
        Err(Failure::new(format!(
            "{} ({wanted} blocks) is beyond the end of {name}, which has {} ({device} blocks); \
             grow the device and rescan it ({RESCAN}), or specify a smaller size",
            show_blocks(wanted),
            show_blocks(device)
        )))
    };
    let total = options.size.filter(|size| matches!(size, NewSize::Total(_)));
    let mut wanted = total.map(|size| resolve(size, 0)).transpose()?;
    let changed = settings::change(&target, |current| {
        // A repeated request must not add again.
        if wanted.is_none() {
            wanted = options.size.map(|size| resolve(size, current.blocks)).transpose()?;
        }
        let blocks = wanted.unwrap_or(device.max(current.blocks));
        if blocks < current.blocks {
            return Err(Failure::new(format!(
                "a volume cannot shrink: {name} has {} ({} blocks); specify a larger size, or copy \
                 the files to a new volume",
                show_blocks(current.blocks),
                current.blocks
            )));
        }
        Ok(Settings { blocks, ..*current })
    });
    let Changed { before, after } = changed.map_err(|mut failure| {
        if let (None, Some(blocks)) = (total, wanted) {
            failure.what += &format!(" (to add only once, retry with the size {})", bytes(blocks));
        }
        failure
    })?;
    if options.json {
        let value = json!({
            "device": target.device.display().to_string(),
            "bytes": bytes(after.blocks),
            "bytes_before": bytes(before.blocks),
        });
        return output::show(&value, true);
    }
    let (old, new) = (show_blocks(before.blocks), show_blocks(after.blocks));
    let line = match wanted {
        _ if after.blocks > before.blocks => format!("{name}: grown from {old} to {new}\n"),
        Some(_) => format!("{name}: already has {new}\n"),
        None => format!(
            "{name}: already fills the device's {new}; if the device has grown, rescan it \
             ({RESCAN})\n"
        ),
    };
    output::put(line.as_bytes())
}

fn bytes(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK_BYTES as u64)
}
