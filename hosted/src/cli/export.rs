//! `outrider export`: serves files to virtual machines as disks.
//!
//! # Invariants
//!
//! * The file is opened, and the socket created and deleted, with the caller's rights.
//! * Only a socket on which nothing listens is deleted.

use super::output::{self, heading, table};
use super::reload::{Target, all_targets, target_at, target_of};
use super::status::names::plain;
use crate::admin::local_mounts::{LocalMount, MountHealth};
use crate::failure::Failure;
use crate::volume::device::system_error;
use clap::{Args, Subcommand};
use outrider_core::format::Ino;
use outrider_hosted::mount::disks::request::SECTOR;
use outrider_hosted::mount::disks::{Call, Spec};
use outrider_hosted::sys::control::reload::Requester;
use outrider_hosted::sys::log::warn;
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount, mounts};
use outrider_hosted::sys::procfs::Process;
use rustix::fs::{Mode, OFlags};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::{Path, PathBuf};

/// Serve a file to a virtual machine as its disk, by vhost-user-blk.
///
/// The mount moves data between the guest's memory and the device, without FUSE. The file is a raw
/// image. An export outlasts a reload, but not a crash or an eviction of the mount, and it keeps
/// the mount busy. Only root and the owner of the mount's process can use this command.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Export a file on a new socket, to which only the caller has access.
    Add(AddOptions),
    /// End an export, make its writes durable, and delete its socket.
    Remove {
        /// Also if a virtual machine is connected.
        #[arg(short, long)]
        force: bool,
        /// The export's socket.
        socket: PathBuf,
    },
    /// List the exports of this host.
    List {
        /// Report as JSON.
        #[arg(long)]
        json: bool,
        /// Only those of the mount that has this path.
        path: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct AddOptions {
    /// Let the guest only read.
    #[arg(long)]
    read_only: bool,
    /// Do not lock the file against other guests. They must coordinate their writes.
    #[arg(long)]
    shared: bool,
    /// Also if the file begins like a qcow2 image.
    #[arg(short, long)]
    force: bool,
    /// The image, in an Outrider mount.
    file: PathBuf,
    /// The path for the socket.
    socket: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let mounts = mounts().map_err(|error| Failure::new(format!("cannot list mounts: {error}")))?;
    match &options.action {
        Action::Add(options) => add(options, &mounts),
        Action::Remove { force, socket } => remove(socket, *force, &mounts),
        Action::List { json, path: None } => show(&all_targets(&mounts), *json),
        Action::List { json, path: Some(path) } => {
            let target = target_at(&mounts, path)?;
            requester(&target).and_then(|_| show(&[target], *json))
        }
    }
}

fn requester((at, pid): &Target) -> Result<Requester, Failure> {
    let why = match pid.and_then(Requester::open) {
        Some(requester) if requester.takes_calls() => return Ok(requester),
        Some(_) => "runs a version without exports; run outrider reload",
        None => "has no process that this user can see; run this as root, outside containers",
    };
    Err(Failure::new(format!("the mount at {at} {why}")))
}

/// The exports of a mount. One that this user cannot ask has none.
fn list(target: &Target) -> Result<Vec<Value>, Failure> {
    let Ok(requester) = requester(target) else { return Ok(Vec::new()) };
    let listed = requester.call(&Call::List { list: true });
    let listed = listed.map_err(|why| Failure::new(format!("{}: {why}", target.0)))?;
    Ok(listed.as_array().cloned().unwrap_or_default())
}

/// The exports of those of these mounts that respond, for `outrider status`.
pub(super) fn of_mounts(here: &[LocalMount]) -> Vec<Value> {
    let mounts = mounts().unwrap_or_default();
    let exporting =
        here.iter().filter(|it| matches!(it.health, MountHealth::Responsive { exports: 1.., .. }));
    let mut targets: Vec<Target> =
        exporting.filter_map(|it| target_at(&mounts, &it.at).ok()).collect();
    targets.sort_by_key(|(_, pid)| *pid);
    targets.dedup_by_key(|(_, pid)| *pid);
    targets.iter().flat_map(|target| list(target).unwrap_or_default()).collect()
}

/// Appends a table of exports.
pub(super) fn write_table(text: &mut String, exports: &[Value]) {
    let mut rows = vec![heading(["EXPORT", "FILE", "MODE", "STATE", "READS", "WRITES", "ERRORS"])];
    for export in exports {
        let cell = |name| {
            export[name]
                .as_str()
                .map_or_else(|| export[name].to_string(), |it| plain(it.as_bytes()))
        };
        let access = if export["read_only"] == true { "ro" } else { "rw" };
        let mode = format!("{access}{}", if export["shared"] == true { ",shared" } else { "" });
        let mut row = Vec::from(["socket", "file", "state", "reads", "writes", "errors"].map(cell));
        row.insert(2, mode);
        rows.push(row);
    }
    table(text, &rows);
}

/// Prints the exports of all mounts that answer, and fails if one does not.
fn show(targets: &[Target], json: bool) -> Result<(), Failure> {
    let listed: Vec<_> = targets.iter().map(list).collect();
    let exports: Vec<Value> = listed.iter().flatten().flatten().cloned().collect();
    if json {
        output::show(&json!({ "exports": exports }), true)?;
    } else {
        let mut text = String::new();
        write_table(&mut text, &exports);
        output::put(text.as_bytes())?;
    }
    listed.into_iter().try_for_each(|result| result.map(drop))
}

/// The one name of a socket, which need not exist.
fn socket_name(path: &Path) -> Result<String, Failure> {
    let absolute = std::path::absolute(path).map_err(|error| system_error(path, "find", &error))?;
    let canonical = || Some(absolute.parent()?.canonicalize().ok()?.join(absolute.file_name()?));
    let name = canonical().unwrap_or(absolute).into_os_string().into_string();
    name.map_err(|_| Failure::new(format!("{}: a socket's path must be UTF-8", path.display())))
}

/// Deletes a socket on which nothing listens. Returns whether there was one.
fn delete_if_stale(path: &Path) -> Result<bool, Failure> {
    let is_socket = path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket());
    // A listener gives another error for a datagram socket, and does not notice it.
    let probed = UnixDatagram::unbound().and_then(|probe| probe.connect(path));
    match is_socket && probed.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
        true => fs::remove_file(path)
            .map(|()| true)
            .map_err(|error| system_error(path, "delete", &error)),
        false => Ok(false),
    }
}

fn add(options: &AddOptions, mounts: &[MountEntry]) -> Result<(), Failure> {
    let AddOptions { read_only, shared, force, ref file, ref socket } = *options;
    let failed = |error: io::Error| system_error(file, "export", &error);
    let refused = |why: &str| Failure::new(format!("cannot export {}: {why}", file.display()));
    let pinned = rustix::fs::open(file, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let pinned = File::from(pinned.map_err(|error| failed(error.into()))?);
    let found = pinned.metadata().map_err(failed)?;
    let device = format!("{}:{}", rustix::fs::major(found.dev()), rustix::fs::minor(found.dev()));
    let mount = mounts.iter().find(|mount| mount.is_outrider() && mount.device == device);
    let requester =
        requester(&target_of(mount.ok_or_else(|| refused("it is not in an Outrider mount"))?))?;
    if !found.is_file() {
        return Err(refused("it is not a regular file"));
    }
    if found.len() == 0 || !found.len().is_multiple_of(SECTOR) {
        return Err(refused("its size must be a multiple of 512 bytes; set it with truncate -s"));
    }
    let (link, mut magic) =
        (Process::current().path(&format!("fd/{}", pinned.as_raw_fd())), [0; 4]);
    let opened = File::options().read(true).write(!read_only).open(link).map_err(failed)?;
    opened.read_exact_at(&mut magic, 0).map_err(failed)?;
    if magic == *b"QFI\xfb" && !force {
        return Err(refused("it is a qcow2 image; convert it with qemu-img convert -O raw"));
    }
    // The first sync after a crash or an eviction reports that. It must not be the new guest's.
    if !read_only && let Err(error) = opened.sync_data() {
        opened.sync_data().map_err(failed)?;
        warn(&format!(
            "earlier writes to {} that were not flushed may be lost: {error}",
            file.display()
        ));
    }
    let name = socket_name(socket)?;
    // Another host would find no listener, and delete it.
    if containing_mount(mounts, Path::new(&name)).is_some_and(MountEntry::is_outrider) {
        return Err(refused(
            "a socket belongs to one host; put it in a local directory, like /run",
        ));
    }
    delete_if_stale(socket)?;
    rustix::process::umask(Mode::from_raw_mode(0o177));
    let listener = UnixListener::bind(socket).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => {
            refused(&format!("{name} exists already; see outrider export list"))
        }
        _ => system_error(socket, "create", &error),
    })?;
    let (ino, file) = (Ino(found.ino()), pinned.into());
    let spec =
        Spec { ino, file, socket: name, listener, is_read_only: read_only, is_shared: shared };
    let added = requester.call(&Call::Add(spec));
    added.map(drop).or_else(|why| delete_if_stale(socket).and(Err(refused(&why))))
}

fn remove(socket: &Path, force: bool, mounts: &[MountEntry]) -> Result<(), Failure> {
    let name = socket_name(socket)?;
    let mut failure =
        Failure::new(format!("{name} is not the socket of an export; see outrider export list"));
    for target in all_targets(mounts) {
        match list(&target) {
            Ok(exports) if exports.iter().any(|export| export["socket"] == name) => {
                let request = Call::Remove { socket: name.clone(), force };
                let removed = requester(&target)?.call(&request);
                delete_if_stale(socket)?;
                return removed.map(drop).map_err(|why| Failure::new(format!("{name}: {why}")));
            }
            Ok(_) => {}
            Err(unanswered) => failure = unanswered,
        }
    }
    // A mount that has crashed or ended leaves its sockets behind.
    if delete_if_stale(socket)? { Ok(()) } else { Err(failure) }
}
