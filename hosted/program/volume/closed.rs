//! The messages about a [closed](outrider_core::format::super_block::Super::is_closed) volume.

use crate::failure::Failure;
use outrider_util::command;
use std::fmt::Display;

/// Says that the volume on `device` is closed, and what to do.
pub(crate) fn notice(device: impl Display) -> String {
    format!(
        "{device} is closed, so mounts serve only root: its files may show the data of others; \
         restore all files (with rsync, use --ignore-times), unmount, stop the servers, and run \
         `{reopen}`",
        reopen = command!("outrider tune --reopen {}", device.to_string())
    )
}

/// The refusal of a mount without the option `closed`. A mount serves only root, but a service that
/// reads as root would pass the files on, and may start by itself with a mount from fstab.
pub(crate) fn refusal(device: impl Display) -> Failure {
    Failure::new(format!(
        "{device} is closed: its files may show the data of others. Stop the services that read \
         them as root for their users, and mount it with -o closed to restore them"
    ))
}
