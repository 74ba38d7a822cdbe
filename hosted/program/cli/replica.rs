//! `outrider replica`: the commands for passive copies of a volume.
//!
//! These modules have the options, the locks and the reports. `outrider_direct::replica` does the
//! work on the device. `docs/protect/replicas.md` is the guide.

mod command;
mod demote;
mod files;
mod full;
mod history;
mod promote;
mod retire;
mod serve;
mod status;
mod sync;
mod terminal;
mod upkeep;
mod verify;

use super::server::parse_manual_fence;
use crate::failure::{FSCK_OPERATIONAL_ERROR, Failure};
use clap::{Args, Subcommand};
use outrider_core::quorum::ManualFence;
use std::path::PathBuf;

/// Keep a copy of a volume on another device, and fail over to it.
///
/// A replica is a passive device or image file that has the snapshots of its source, and pulls
/// their changes through any pipe. After its first update it has one complete state at every
/// moment. It follows deletions too, so it is no backup, unless sync --history keeps its older
/// states. The source needs the feature snapshots.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Sync(sync::Options),
    Serve(serve::Options),
    Status(status::Options),
    Verify(verify::Options),
    Promote(promote::Options),
    Demote(demote::Options),
    Retire(retire::Options),
}

/// A replica that a command writes.
#[derive(Debug, Args)]
struct Owned {
    /// The replica: a block device or an image file.
    replica: PathBuf,
    /// With any: confirm that the host which last updated the replica no longer uses it.
    #[arg(long, value_name = "any", value_parser = parse_any)]
    fenced: Option<ManualFence>,
}

fn parse_any(text: &str) -> Result<ManualFence, &'static str> {
    parse_manual_fence(text).ok().filter(|fence| *fence == ManualFence::All).ok_or("expected any")
}

impl Options {
    /// The argument that names a volume. A replica has no label or UUID of its own.
    pub(super) fn path(&mut self) -> Option<&mut PathBuf> {
        match &mut self.action {
            Action::Demote(options) => Some(&mut options.device),
            Action::Retire(options) => Some(&mut options.path),
            Action::Serve(options) => Some(&mut options.path),
            Action::Sync(_) | Action::Status(_) | Action::Verify(_) | Action::Promote(_) => None,
        }
    }
}

/// Returns the exit code.
pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    match &options.action {
        Action::Sync(options) => sync::run(options),
        Action::Serve(options) => serve::run(options).map(|()| 0),
        Action::Status(options) => status::run(options),
        Action::Verify(options) => verify::run(options)
            .map_err(|failure| Failure { status: FSCK_OPERATIONAL_ERROR, ..failure }),
        Action::Promote(options) => promote::run(options).map(|()| 0),
        Action::Demote(options) => demote::run(options).map(|()| 0),
        Action::Retire(options) => retire::run(options).map(|()| 0),
    }
}
