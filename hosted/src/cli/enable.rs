//! `outrider enable`: enables a feature of a volume that is in use.

use super::output;
use crate::admin::connection::Target;
use crate::admin::settings::{self, Changed};
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::features;
use clap::Args;
use outrider_core::format::features::{
    Feature, INCOMPAT_JOURNALS, INCOMPAT_QUOTAS, INCOMPAT_SETTINGS,
};
use outrider_core::format::settings::Settings;
use serde_json::json;
use std::path::PathBuf;

/// Enable a feature of a volume while it is in use.
///
/// Every mount and every running server must support the feature; the command names those that do
/// not, and then changes nothing. A feature cannot be disabled, and versions without it refuse the
/// volume from then on. The feature `settings` must be the first.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The feature. outrider --version lists them.
    #[arg(value_parser = features::parse)]
    feature: Feature,
    /// A path in a mount, or the block device or image file of a volume with a running server.
    pub(super) path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Feature { bit, name: feature, is_online, .. } = options.feature;
    let target = Target::find(&options.path)?;
    let reader = DeviceReader::open(&target.device)?;
    let (volume, name) = (reader.volume()?, reader.name());
    let found = *volume.settings();
    // The leader completes an interrupted change. Without the feature `settings` there is none.
    let is_settled = volume.has_feature(bit) && !(is_online && volume.has_settings());
    let Changed { before, after } = match is_online {
        _ if is_settled => Changed { before: found, after: found },
        true => settings::change(&target, |current| {
            // The super block has the feature `settings` before the leader does.
            let features = current.features | bit | found.features & INCOMPAT_SETTINGS;
            Ok(Settings { features, ..*current })
        })?,
        false => {
            return Err(Failure::new(format!(
                "{feature} cannot be enabled while a volume is in use; unmount it everywhere, stop \
                 its servers, and run outrider tune -O {feature} {name}"
            )));
        }
    };
    let is_new = before.features & bit == 0;
    if options.json {
        let value = json!({
            "device": target.device.display().to_string(),
            "feature": feature,
            "changed": is_new,
            "features": features::names(after.features),
        });
        return output::show(&value, true);
    }
    let line = match bit {
        _ if !is_new => format!("{name}: {feature} is already enabled\n"),
        INCOMPAT_JOURNALS => format!("{name}: enabled {feature}; later mounts use them\n"),
        INCOMPAT_QUOTAS => {
            format!("{name}: enabled {feature}; outrider quota scan counts the existing files\n")
        }
        _ => format!("{name}: enabled {feature}\n"),
    };
    output::put(line.as_bytes())
}
