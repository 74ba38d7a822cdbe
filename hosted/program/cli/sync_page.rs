//! `outrider sync-page`: options of the process that a mount starts beside itself, on a kernel that
//! does not forward sync(2).

use crate::failure::Failure;
use clap::Args;
use outrider_hosted::fuse::keep_sync_page;
use outrider_hosted::platform::memory::keep_resident;

/// Keep a mount's sync page dirty. For internal use.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The mount's loop device, as MAJOR:MINOR.
    loop_device: String,
}

pub(crate) fn run(Options { loop_device }: &Options) -> Result<(), Failure> {
    // The write-back of mappings waits for this process, so it must not need memory.
    keep_resident();
    keep_sync_page(loop_device)
        .map_err(|error| Failure::new(format!("cannot keep the page of {loop_device}: {error}")))
}
