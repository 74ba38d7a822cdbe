//! `outrider mount`: options and preliminary checks. The process is [`crate::daemon::mount`].

use super::log_options::LogOptions;
use crate::admin::remount::remount;
use crate::daemon::mount::existing::Existing;
use crate::daemon::mount::follow::{follow, topmost};
use crate::daemon::mount::inheritance::{self, Inheritance};
use crate::daemon::mount::{self, Config, background};
use crate::daemon::server::check_slot;
use crate::daemon::serverless;
use crate::failure::Failure;
use crate::volume::closed;
use crate::volume::device::stateful_layers::{self, Newcomer};
use crate::volume::device::{DeviceReader, system_error};
use crate::volume::exclusive::acquire::check_writable;
use clap::Args;
use outrider_core::format::super_block::Super;
use outrider_hosted::fuse;
use outrider_hosted::mount::MountOptions;
use outrider_hosted::sys::host::MountLock;
use outrider_hosted::sys::log;
use outrider_hosted::sys::mountinfo::{enter_namespace, mounts, resolve};
use outrider_hosted::sys::signals;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

const FUSE_DEVICE: &str = "/dev/fuse";

/// Mount a volume.
///
/// Returns once the mount is usable. A client process stays in the background and logs to the
/// system log. To unmount, run outrider umount or umount(8), or send SIGTERM to that process.
///
/// If the volume is already mounted at DIR, the command fails, as mount(8) does for a disk. But
/// mount(8) repeats a line of fstab that has -o subdir or a device-mapper device. So with the same
/// options and without -f, such a command succeeds and does nothing. Of two commands that root
/// starts at once in one mount namespace, one waits for the other, and fails after 10 s.
///
/// A writable mount by root has the type fuseblk.outrider, on an empty loop device of its own. Then
/// umount(2) waits until all changes are durable, and so do sync and syncfs on kernels that forward
/// them. The mount logs a warning if the kernel does not. Other mounts have the type fuse.outrider.
///
/// A second process, the watchdog, kills the client if it stays paused (by SIGSTOP or a debugger)
/// for so long that its locks could be granted to other clients. If the client dies, the watchdog
/// starts another under the same mount, with the effects of a rejoin.
///
/// With -o snapshot, the device holds a copy of a volume from a snapshot or a backup. It is read
/// without a server and never written. If a server uses the device, the mount is refused, or fails
/// from then on. The device can also be a replica, which cannot be updated while it is mounted.
///
/// With -o quorum_slot_nr=NR, the mount also runs an embedded server, which works like outrider
/// server. That server exits with the mount. If it is the only server and other clients need it, it
/// stays until they have unmounted or it receives SIGTERM.
#[derive(Debug, Args)]
#[command(after_long_help = super::help::mount_options())]
pub(crate) struct Options {
    /// Mount options, separated by commas; --help lists them. Of two that conflict, the last wins.
    #[arg(short = 'o', value_name = "OPTS")]
    options: Vec<String>,
    /// Stay in the foreground and log to standard error, for use as a service. Replaces a dead
    /// mount, and stands in for a process that the watchdog has restarted.
    #[arg(short)]
    foreground: bool,
    /// Mount in this mount namespace: a pid, or a file such as /proc/PID/ns/mnt. Both paths are
    /// resolved there, and its /proc must show this process.
    #[arg(short = 'N', long, value_name = "NS")]
    namespace: Option<PathBuf>,
    #[command(flatten)]
    logging: LogOptions,
    /// For mount(8): run the checks, but do not mount.
    #[arg(long, hide = true)]
    fake: bool,
    /// For mount(8): ignore unknown options.
    #[arg(long, hide = true)]
    sloppy: bool,
    /// Be the background process: report readiness on standard output, then detach.
    #[arg(long, hide = true)]
    background: bool,
    /// Take over a mounted file system from the state on standard input.
    #[arg(long, hide = true)]
    resume: bool,
    /// Block device (path, LABEL=... or UUID=...) or file.
    pub(super) device: PathBuf,
    /// Mount point.
    dir: PathBuf,
}

/// Mounts the volume, and returns the exit code.
pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    if options.resume {
        return resume(options).map(|()| 0).map_err(inheritance::fall_back);
    }
    let Options { device, dir, .. } = options;
    let list = options.options.join(",");
    let parsed = MountOptions::parse(&list, options.sloppy);
    let parsed = parsed.map_err(|error| Failure::new(error.to_string()))?;
    options.logging.apply();
    if let Some(level) = parsed.log_level {
        log::set_level(level);
    }
    if let Some(directives) = &parsed.log {
        log::apply(directives);
    }
    let is_daemon = options.foreground || options.background;
    let inheritance =
        is_daemon.then(|| Inheritance::first(options.namespace.is_some())).transpose()?;
    if let Some(namespace) = &options.namespace {
        // The daemon starts here, where this program's file can be found, and enters by itself.
        if !(is_daemon || options.fake || parsed.remount) {
            return background::spawn(&daemon_arguments(options));
        }
        let entered = enter_namespace(namespace, &[device, dir]);
        entered.map_err(|error| system_error(namespace, "enter the mount namespace", &error))?;
    }
    if parsed.remount {
        return if options.fake { Ok(0) } else { remount(dir, &list).map(|()| 0) };
    }
    let open = match parsed.serverless {
        false => DeviceReader::volume_to_use,
        true if is_daemon || options.fake => DeviceReader::volume,
        // The background process warns if the spare is used.
        true => DeviceReader::volume_or_spare,
    };
    let volume = match parsed.serverless.then(|| serverless::replica(device)) {
        Some(Ok(Some(replica))) => replica,
        Some(Err(failure)) => return Err(failure),
        Some(Ok(None)) | None => open(&DeviceReader::open(device)?)?,
    };
    if parsed.snapshots.top().is_some() && !parsed.serverless && !volume.has_snapshot_holds() {
        let what = "-o snaproot needs a volume that has had a hold; use outrider snapshot mount";
        return Err(Failure::new(what.to_owned()));
    }
    let failed = |error| system_error(dir, "mount at", &error);
    if !options.fake
        && let Some(old) = topmost(device, dir)
        && fuse::abort_if_stranded(&old).map_err(failed)?
    {
        log::warn(&format!("aborted the connection of the killed mount at {}", dir.display()));
    }
    let arguments = successor_arguments(options).map_err(failed)?;
    // A service manager restarts the process without unmounting first.
    if options.foreground && !options.fake {
        if follow(device, dir, &arguments)? {
            return Ok(0);
        }
        // This waits for a restart that is in progress.
        if fuse::remove_dead_mount(dir, &mount::source(device)) {
            log::warn(&format!("replacing the dead mount at {}", dir.display()));
        } else if follow(device, dir, &arguments)? {
            return Ok(0);
        }
    }
    let at = fuse::mount_point(dir).map_err(failed)?;
    let lock = if is_daemon { MountLock::take(&volume, &at) } else { Ok(MountLock::default()) };
    let lock = lock.map_err(failed)?;
    if !options.fake
        && let Some(existing) = Existing::find(device, parsed.mounted_directory().as_deref(), &at)
    {
        return already_mounted(options, &parsed, &existing);
    }
    check_safe(device, &volume, &parsed)?;
    check_fuse()?;
    if !parsed.read_only {
        check_writable(device, "mount it with -o ro, or ")?;
    }
    if options.fake {
        return Ok(0);
    }
    let Some(mut inheritance) = inheritance else {
        return background::spawn(&daemon_arguments(options));
    };
    inheritance.set_arguments(arguments);
    let background = options.background;
    let (volume, overlay) = (&volume, None);
    let config = Config { device, dir, options: &parsed, volume, overlay, background };
    mount::run(&config, inheritance, lock).map(|()| 0)
}

/// Refuses a new mount that could corrupt the volume or show wrong data, unless an option says that
/// it does not. A successor is not checked: its refusal would only end a mount that exists.
fn check_safe(device: &Path, volume: &Super, options: &MountOptions) -> Result<(), Failure> {
    if volume.is_closed() && !options.admits_closed {
        return Err(closed::refusal(device.display()));
    }
    if options.serverless && !options.admits_any_owner {
        serverless::check_replica_owner(device)?;
    }
    if !options.serverless && !options.has_shared_layers {
        stateful_layers::check_alone(device, volume, Newcomer::Mount)?;
    }
    if let Some(slot) = options.quorum_slot {
        check_slot(device, volume, slot)?;
    }
    Ok(())
}

/// Whether the resolution of `path` enters the directory whose canonical path is `dir`.
fn leads_through(path: &Path, dir: &Path) -> std::io::Result<bool> {
    let is_inside = |part: &Path| part.canonicalize().is_ok_and(|part| part.starts_with(dir));
    Ok(std::path::absolute(path)?.ancestors().any(is_inside))
}

/// The result of a mount that is already there.
fn already_mounted(
    options: &Options,
    parsed: &MountOptions,
    existing: &Existing,
) -> Result<u8, Failure> {
    let (device, dir) = (options.device.display(), options.dir.display());
    // `mount -a` does not recognize the fstab line of a subdirectory or of a mapped device, and
    // repeats it.
    let is_mapped = mount::source(&options.device).starts_with("/dev/dm-");
    let is_repeated = (parsed.subdir.is_some() || is_mapped) && existing.has_options(parsed);
    if !is_repeated || options.foreground {
        return Err(Failure::new(format!(
            "{device} is already mounted at {dir}; unmount it first, or use -o remount"
        )));
    }
    log::notice(&format!("{dir} is already mounted"));
    if options.background {
        background::detach().map_err(|error| system_error(&options.dir, "mount at", &error))?;
    }
    Ok(0)
}

/// Runs as the successor of a mount's process. Its mount point is not examined: that could wait for
/// this process. Its log filter is in the environment.
fn resume(options: &Options) -> Result<(), Failure> {
    let Options { device, dir, background, .. } = options;
    // A watchdog that restarts the mount has not done this.
    signals::defer().map_err(|error| system_error(dir, "mount at", &error))?;
    let inheritance = Inheritance::inherit()?;
    if *background && !inheritance.is_trial() {
        log::to_system_log();
    }
    let parsed = MountOptions::parse(&options.options.join(","), options.sloppy);
    let parsed = parsed.map_err(|error| Failure::new(error.to_string()))?;
    if device.starts_with(dir) {
        return Err(Failure::new(format!(
            "the mount hides its device {}; unmount it, and mount it again",
            device.display()
        )));
    }
    let volume = match parsed.serverless.then(|| serverless::replica(device)) {
        Some(Ok(Some(replica))) => replica,
        Some(Ok(None) | Err(_)) | None => DeviceReader::open(device)?.volume_to_use()?,
    };
    let (volume, overlay, background) = (&volume, None, *background);
    let config = Config { device, dir, options: &parsed, volume, overlay, background };
    if inheritance.is_trial() {
        inheritance::run_trial(&config, inheritance)
    } else {
        mount::run(&config, inheritance, MountLock::default())
    }
}

/// The command line of a successor. Later releases accept it too.
fn successor_arguments(options: &Options) -> std::io::Result<Vec<OsString>> {
    let mode = if options.background { "--background" } else { "-f" };
    let mut arguments: Vec<OsString> = vec!["mount".into(), "--resume".into(), mode.into()];
    arguments.extend(options.options.iter().flat_map(|list| ["-o".into(), list.into()]));
    arguments.extend(options.sloppy.then(|| "--sloppy".into()));
    let at = resolve(&mounts()?, &options.dir)?;
    // A successor opens the device while no process serves the mount point.
    let (device, dir) = match leads_through(&options.device, &at)? {
        true => (options.device.canonicalize()?, at),
        false => (std::path::absolute(&options.device)?, std::path::absolute(&options.dir)?),
    };
    arguments.extend(["--".into(), device.into(), dir.into()]);
    Ok(arguments)
}

/// Fails if this host cannot mount FUSE file systems.
pub(super) fn check_fuse() -> Result<(), Failure> {
    match Path::new(FUSE_DEVICE).exists() {
        true => Ok(()),
        false => Err(Failure::new(format!(
            "this host has no {FUSE_DEVICE}; load the module with modprobe fuse, or give the \
             container that device"
        ))),
    }
}

/// The command line of the background process. The log filter is passed in the environment.
fn daemon_arguments(options: &Options) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["mount".into(), "--background".into()];
    for list in &options.options {
        arguments.extend(["-o".into(), list.into()]);
    }
    if options.sloppy {
        arguments.push("--sloppy".into());
    }
    if let Some(namespace) = &options.namespace {
        arguments.extend(["--namespace".into(), namespace.into()]);
    }
    arguments.extend(["--".into(), (&options.device).into(), (&options.dir).into()]);
    arguments
}
