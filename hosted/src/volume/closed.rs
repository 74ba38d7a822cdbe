//! The message about a [closed](outrider_core::format::super_block::Super::is_closed) volume.

use std::fmt::Display;

/// Says that the volume on `device` is closed, and what to do.
pub(crate) fn notice(device: impl Display) -> String {
    format!(
        "{device} is closed, so mounts serve only root: its files may show the data of others; \
         restore all files (with rsync, use --ignore-times), unmount, stop the servers, and run \
         `outrider tune --reopen {device}`"
    )
}
