//! `outrider enable`: enables a feature of a volume that is in use.

use crate::admin::connection::Target;
use crate::admin::settings::{self, Changed};
use crate::failure::Failure;
use crate::output;
use crate::volume::device::DeviceReader;
use crate::volume::features;
use clap::Args;
use outrider_core::format::features::{
    Feature, INCOMPAT_CHECKSUMS, INCOMPAT_OVERWRITE_CHECKSUMS, INCOMPAT_QUOTAS,
};
use outrider_util::command;
use serde_json::json;
use std::path::PathBuf;

/// Enable a feature while the volume is in use.
///
/// Every mount and every running server must support the feature; the command names those that do
/// not, and then changes nothing. A feature cannot be disabled, and versions without it refuse the
/// volume from then on. If the volume has the feature already, the command succeeds.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The feature: quotas, clones, snapshots, wire-encryption, checksums, overwrite-checksums or
    /// metadata-quotas.
    #[arg(value_parser = features::parse)]
    feature: Feature,
    /// A path in a mount, or the block device or image file of a volume with a running server.
    pub(super) path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Feature { bit: wanted, name: feature, is_online, .. } = options.feature;
    let target = Target::find(&options.path)?;
    let reader = DeviceReader::open(&target.device)?;
    let (volume, name) = (reader.volume()?, reader.name());
    features::require(&target.device, &volume)?;
    let found = *volume.settings();
    let wanted = features::with_implied(wanted, found.features);
    let Changed { before, after } = match is_online {
        // The leader completes an interrupted change.
        true => settings::enable(&target, wanted)?,
        false if found.features & wanted == wanted => Changed { before: found, after: found },
        false => {
            return Err(Failure::new(format!(
                "{feature} cannot be enabled while a volume is in use; unmount it everywhere, stop \
                 its servers, and run {tune}",
                tune = command!("outrider tune -O {} {}", feature, reader.path())
            )));
        }
    };

    let new = wanted & after.features & !before.features;
    if options.json {
        let value = json!({
            "device": target.device.display().to_string(),
            "feature": feature,
            "changed": new != 0,
            "features": features::names(after.features),
            "missing": features::names(wanted & !after.features),
        });
        return output::show(&value, true);
    }
    let note = match new {
        _ if new & INCOMPAT_QUOTAS != 0 => "; outrider quota scan counts the existing files",
        _ if new & INCOMPAT_CHECKSUMS != 0 => {
            "; outrider checksums add -r protects the existing files"
        }
        _ if new & INCOMPAT_OVERWRITE_CHECKSUMS != 0 => {
            "; the next outrider scrub --data protects the data that was overwritten before"
        }
        _ => "",
    };
    let text = match new {
        0 => format!("{name}: {feature} is already enabled\n"),
        _ => format!("{name}: enabled {feature}{note}\n"),
    };
    output::put(text.as_bytes())
}
