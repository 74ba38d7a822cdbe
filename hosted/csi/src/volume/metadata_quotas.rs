//! The feature `metadata-quotas`, without which a claim's attributes and links can fill the volume.
//!
//! # Invariants
//!
//! * Version 0.3 refuses a volume with the feature. So the driver enables it only on a
//!   [new](Mounted::is_new) one, which stays new until that attempt has ended.

use super::mounted::Mounted;
use crate::error::{Context, Result};
use crate::metrics::METADATA_UNLIMITED;
use crate::process::{output, outrider};
use outrider_api::command;
use outrider_hosted::sys::log;
use std::sync::Once;

/// Completed when this process has logged the state of the feature.
static LOGGED: Once = Once::new();

/// Enables the feature on a new volume. A refusal, as by an old node, is only a warning.
pub(super) fn enable_if_new(volume: &Mounted) -> Result<()> {
    if !volume.is_new()? || is_enabled(volume)? {
        return warn_if_missing(volume);
    }
    match output(outrider(&["enable", "metadata-quotas"])?.arg(volume.root().path())) {
        Ok(printed) => LOGGED.call_once(|| log::notice(&printed)),
        Err(error) => warn(volume, &format!(". That has failed here: {}", error.message())),
    }
    Ok(())
}

/// Warns once if the operator has to enable the feature.
pub(crate) fn warn_if_missing(volume: &Mounted) -> Result<()> {
    let is_missing = !volume.is_new()? && !is_enabled(volume)?;
    METADATA_UNLIMITED.set(is_missing.into());
    if is_missing {
        warn(volume, "");
    }
    Ok(())
}

fn is_enabled(volume: &Mounted) -> Result<bool> {
    Ok(volume.calls()?.identity().cannot("read the volume's features")?.has_metadata_quotas)
}

fn warn(volume: &Mounted, remark: &str) {
    let text = format!(
        "the extended attributes and hard links of one claim can fill the volume; once no node \
         runs version 0.3 or may return to it, run {enable}{remark}",
        enable = command!("outrider enable metadata-quotas {}", volume.root().path())
    );
    LOGGED.call_once(|| log::warn(&text));
}
