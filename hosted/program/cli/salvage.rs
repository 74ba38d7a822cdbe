//! `outrider salvage`: mounts a corrupt volume read-only, as a repair would leave it.
//!
//! # Invariants
//!
//! * The device is only opened read-only. What a repair would write is in a scratch file.
//!   So is the metadata that the device delivered only after a failure.
//! * The quorum blocks are read from the device, so that a server that starts is detected as by any
//!   serverless mount. Once the mount watches them, they are compared with those from before the
//!   plan.
//! * The process that mounts also plans, so the plan ends with the mount.

use super::log_options::LogOptions;
use super::repair::report::Plan;
use crate::daemon::mount::{self, Config, background};
use crate::failure::Failure;
use crate::output;
use crate::progress::Progress;
use crate::volume::device::system_error;
use crate::volume::exclusive::acquire::hold;
use crate::volume::find::whole_device::locate_volume;
use crate::volume::offline::repair::{self, Target, explain, scratch_file};
use clap::Args;
use outrider_direct::{Overlay, SharedOverlay};
use outrider_hosted::fuse;
use outrider_hosted::mount::MountOptions;
use outrider_hosted::sys::host::MountLock;
use outrider_hosted::sys::log;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

/// Mount what is intact of a corrupt volume, without writing to it.
///
/// Plans a repair in a temporary file in TMPDIR, by default /var/tmp, prints its report, and mounts
/// the result as -o snapshot would. No server may be running, and the device may be read-only.
/// Owners and permissions apply as on any mount. Reading file data that the device cannot read
/// fails with EIO. So does data that does not match its checksum, except with -o noverify.
/// Unmount with outrider umount or umount(8).
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Mount options, as for outrider mount. snapshot is implied.
    #[arg(short = 'o', value_name = "OPTS")]
    options: Vec<String>,
    /// Stay in the foreground.
    #[arg(short)]
    foreground: bool,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    logging: LogOptions,
    /// Be the background process: report readiness on standard output, then detach.
    #[arg(long, hide = true)]
    background: bool,
    /// The block device (path, LABEL=... or UUID=...) or image file.
    pub(super) device: PathBuf,
    /// Mount point.
    dir: PathBuf,
}

/// Mounts the volume, and returns the exit code.
pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    let Options { device, dir, .. } = options;
    let list = [&options.options[..], &["snapshot".to_owned()]].concat().join(",");
    let parsed = MountOptions::parse(&list, false);
    let parsed = parsed.map_err(|error| Failure::new(error.to_string()))?;
    if parsed.remount {
        return Err(Failure::new("salvage cannot remount; use outrider mount -o remount"));
    }
    options.logging.apply();
    parsed.log_level.into_iter().for_each(log::set_level);
    parsed.log.iter().for_each(log::apply);
    fuse::mount_point(dir).map_err(|error| system_error(dir, "mount at", &error))?;
    super::mount::check_fuse()?;
    if !options.foreground && !options.background {
        return background::spawn(&daemon_arguments(options));
    }
    Progress::during(|progress| locate_volume(device, progress))?;
    let mut target = Target::open_for_reading(device)?;
    // No repair on this host may change the device between the plan and the mount.
    let _held = hold(device, &target.volume)?;
    let overlay = Arc::new(plan(options, &mut target)?);
    let (volume, overlay, background) = (&target.volume, Some(&overlay), options.background);
    let config = Config { device, dir, options: &parsed, volume, overlay, background };
    let (inheritance, lock) =
        (mount::inheritance::Inheritance::first(false)?, MountLock::default());
    mount::run_checked(&config, inheritance, lock, || target.device.check_unused(device))
        .map(|()| 0)
}

/// Plans the repair, prints its report, and returns the blocks that it would write, with those
/// of weak sectors.
fn plan(options: &Options, target: &mut Target) -> Result<SharedOverlay, Failure> {
    let failed = |error| explain(&options.device, &error);
    let (mut store, inputs) = (scratch_file()?, repair::options()?);
    let shared = store
        .try_clone()
        .map_err(|error| Failure::new(format!("cannot use a temporary file: {error}")))?;
    let mut planned = Overlay::new(&mut store);
    let done = Progress::during(|progress| {
        outrider_direct::salvage(&mut target.device, &mut planned, &inputs, progress)
    });
    let (report, kept) = &done.map_err(failed)?;
    let blocks = planned.len();
    let plan = Plan { device: &options.device, report, blocks, is_dry_run: true, undo: None };
    output::put(plan.render(options.json).as_bytes())?;
    planned.share(shared, kept).map_err(failed)
}

/// The command line of the background process. The log filter is passed in the environment.
fn daemon_arguments(options: &Options) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["salvage".into(), "--background".into()];
    arguments.extend(options.options.iter().flat_map(|list| ["-o".into(), list.into()]));
    arguments.extend(options.json.then(|| "--json".into()));
    arguments.extend(["--".into(), (&options.device).into(), (&options.dir).into()]);
    arguments
}
