//! The feature `metadata-quotas`, without which a claim's attributes and links can fill the volume.

use super::mounted::Mounted;
use crate::error::{Context, Result};
use crate::metrics::METADATA_UNLIMITED;
use crate::process::{output, outrider};
use outrider_hosted::sys::log;
use outrider_util::command;
use std::sync::Once;

/// Completed when this process has logged a failure to enable the feature.
static WARNED: Once = Once::new();

/// Enables the feature before a claim is created. A failure is only a warning.
pub(super) fn enable(volume: &Mounted) -> Result<()> {
    if is_enabled(volume)? {
        return Ok(());
    }
    let root = volume.root().path();
    match output(outrider(&["enable", "metadata-quotas"])?.arg(root)) {
        Ok(printed) => log::notice(&printed),
        Err(error) => WARNED.call_once(|| {
            log::warn(&format!(
                "the extended attributes and hard links of one claim can fill the volume; run \
                 {enable}. That has failed here: {}",
                error.message(),
                enable = command!("outrider enable metadata-quotas {}", root)
            ));
        }),
    }
    Ok(())
}

/// Updates the metric that shows a volume without the feature.
pub(crate) fn measure(volume: &Mounted) -> Result<()> {
    METADATA_UNLIMITED.set((!is_enabled(volume)?).into());
    Ok(())
}

fn is_enabled(volume: &Mounted) -> Result<bool> {
    Ok(volume.calls()?.identity().cannot("read the volume's features")?.has_metadata_quotas)
}
