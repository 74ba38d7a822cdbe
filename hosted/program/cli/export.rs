//! `outrider export`: serves files to virtual machines as disks.
//!
//! # Invariants
//!
//! * The file is opened, and the socket created and deleted, with the caller's rights.
//! * Only a socket on which nothing listens is deleted.
//! * `add` never ends an export that has a guest. Repeated, it neither opens nor syncs the image.

mod owner;
mod path;

use super::reload::{Target, all_targets, target_at, target_of};
use crate::admin::local_mounts::{LocalMount, MountHealth};
use crate::failure::Failure;
use crate::health::names::plain;
use crate::output::{self, heading, table};
use crate::volume::device::system_error;
use clap::{Args, Subcommand};
use outrider_api::resolve;
use outrider_core::format::Ino;
use outrider_core::format::item::EXPORT_MARK;
use outrider_hosted::mount::exports::request::SECTOR;
use outrider_hosted::mount::exports::{
    self, Call, Discard, ImagePath, NoSpace, SERIAL_BYTES_MAX, Settings, Spec,
};
use outrider_hosted::sys::control::reload::Requester;
use outrider_hosted::sys::log::warn;
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount, mounts};
use outrider_hosted::sys::procfs::Process;
use owner::Owner;
use rustix::fs::Mode;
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
/// image. An export outlasts a reload and a crash of the mount's process, and it keeps the mount
/// busy. Only root and the owner of the mount's process can use this command.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Export a file on a new socket, to which only its owner has access.
    ///
    /// The export names the path: each virtual machine that connects gets the file that is there.
    ///
    /// The command can be repeated. For the same file, it applies the path, --owner and --no-space.
    /// It replaces an export that is lost or has other settings, unless a virtual machine is
    /// connected.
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
    /// The disk's serial number, of 1 to 20 printable ASCII characters. The default is the inode
    /// number.
    #[arg(long, value_name = "TEXT", value_parser = parse_serial)]
    serial: Option<String>,
    /// Give the socket to this user instead of the caller. A group gets access too.
    #[arg(long, value_name = "USER[:GROUP]", value_parser = Owner::parse)]
    owner: Option<Owner>,
    /// What a write does without space or quota. By default it fails, unless the image is reserved
    /// and needs space only because of a snapshot or a clone.
    #[arg(long, value_enum, value_name = "ACTION")]
    no_space: Option<NoSpace>,
    /// What the guest's discards do to the image's blocks.
    #[arg(long, value_enum, default_value_t, value_name = "ACTION")]
    discard: Discard,
    /// Sync the first write to a block, and each discard, before it is acknowledged. The guest then
    /// outlasts a crash of the mount's process even while it fills a thin image.
    #[arg(long)]
    sync_first_writes: bool,
    /// Also if the file begins like a qcow2 image.
    #[arg(short, long)]
    force: bool,
    /// The image, in an Outrider mount.
    file: PathBuf,
    /// The path for the socket.
    socket: PathBuf,
}

impl AddOptions {
    fn settings(&self) -> Settings {
        let AddOptions { ref serial, no_space, discard, sync_first_writes, .. } = *self;
        Settings { serial: serial.clone(), discard, sync_first_writes, ..Settings::default() }
            .with_no_space(no_space)
    }

    fn refused(&self, why: &str) -> Failure {
        Failure::new(format!("cannot export {}: {why}", self.file.display()))
    }

    /// Whether a reported export has these settings, as far as it cannot change them.
    fn matches(&self, export: &Value) -> bool {
        let serial = self.serial.clone().unwrap_or_else(|| export["ino"].to_string());
        let wanted = Settings { serial: Some(serial), ..self.settings() };
        let fits = |found: Settings| found.with_no_space(self.no_space) == wanted;
        export["read_only"] == self.read_only
            && export["shared"] == self.shared
            && serde_json::from_value(export.clone()).is_ok_and(fits)
    }

    fn apply_owner(&self) -> Result<(), Failure> {
        let applied = self.owner.map_or(Ok(()), |owner| owner.apply(&self.socket));
        applied.map_err(|error| system_error(&self.socket, "change the owner of", &error))
    }
}

fn parse_serial(text: &str) -> Result<String, String> {
    let is_printable = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    match is_printable && (1..=SERIAL_BYTES_MAX).contains(&text.len()) {
        true => Ok(text.to_owned()),
        false => Err(format!("use 1 to {SERIAL_BYTES_MAX} printable ASCII characters")),
    }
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
    pid.and_then(Requester::open).ok_or_else(|| {
        Failure::new(format!(
            "the mount at {at} has no process that this user can see; run this as root, outside \
             containers"
        ))
    })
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

/// Appends a table of exports, and the reasons why their requests fail.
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
    for export in exports {
        for (field, what) in
            [("reason", "all requests fail"), ("problem", "problem"), ("last_error", "last error")]
        {
            if let Some((socket, why)) = export["socket"].as_str().zip(export[field].as_str()) {
                *text += &plain(format!("{socket}: {what}: {why}").as_bytes());
                text.push('\n');
            }
        }
    }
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

fn is_socket(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket())
}

/// Deletes a socket on which nothing listens. Returns whether there was one.
fn delete_if_stale(path: &Path) -> Result<bool, Failure> {
    // A listener gives another error for a datagram socket, and does not notice it.
    let probed = UnixDatagram::unbound().and_then(|probe| probe.connect(path));
    let is_refused = probed.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    match is_refused && is_socket(path) {
        true => fs::remove_file(path)
            .map(|()| true)
            .map_err(|error| system_error(path, "delete", &error)),
        false => Ok(false),
    }
}

fn add(options: &AddOptions, mounts: &[MountEntry]) -> Result<(), Failure> {
    let failed = |error: io::Error| system_error(&options.file, "export", &error);
    let pinned = resolve::open(&options.file).map_err(failed)?;
    let found = pinned.metadata().map_err(failed)?;
    let device = format!("{}:{}", rustix::fs::major(found.dev()), rustix::fs::minor(found.dev()));
    let mount = mounts.iter().find(|mount| mount.is_outrider() && mount.device == device);
    if mount.is_some_and(MountEntry::is_one_snapshot) {
        return Err(options.refused("it is in a mounted snapshot; give its path in .snapshots"));
    }
    let target = target_of(mount.ok_or_else(|| options.refused("it is not in an Outrider mount"))?);
    let requester = requester(&target)?;
    if !found.is_file() {
        return Err(options.refused("it is not a regular file"));
    }
    let (name, ino) = (socket_name(&options.socket)?, Ino(found.ino()));
    // Another host would find no listener, and delete it.
    if containing_mount(mounts, Path::new(&name)).is_some_and(MountEntry::is_outrider) {
        let why = "a socket belongs to one host; put it in a local directory, like /run";
        return Err(options.refused(why));
    }
    let link = Process::current().path(&format!("fd/{}", pinned.as_raw_fd()));
    let path = path::choose(&options.file, (&pinned, ino), mounts, &requester).map_err(failed)?;
    let mut outdated = None;
    if let Some(export) = find(&target, &name)? {
        let canonical = link.read_link().map_err(failed)?;
        outdated = difference(options, &export, ino, (&canonical, path.as_ref()))?;
        if outdated.is_none() {
            let is_same = export["path"] == json!(path.as_ref().map(ImagePath::text))
                && export["problem"].is_null()
                && serde_json::from_value(export.clone())
                    .is_ok_and(|it: Settings| it.given_no_space() == options.no_space);
            if !is_same {
                let change =
                    Call::Change { socket: name, new_path: path, no_space: options.no_space };
                requester.call(&change).map_err(|why| options.refused(&why))?;
            }
            return options.apply_owner();
        }
    }
    let opened = open_image(options, &link, found.len())?;
    if let Some(difference) = outdated
        && let Err(why) = requester.call(&Call::Remove { socket: name.clone(), force: false })
    {
        if find(&target, &name)?.is_some() {
            // The option of that name means something else here.
            let why = why.replace("--force", "outrider export remove --force");
            return Err(options.refused(&format!("the export {name} {difference}, and {why}")));
        }
        warn(&format!("the previous export {name}: {why}"));
    }
    // The first sync after a crash or an eviction reports that. It must not be the new guest's.
    if !options.read_only
        && let Err(error) = opened.sync_data()
    {
        opened.sync_data().map_err(failed)?;
        let file = options.file.display();
        warn(&format!("earlier writes to {file} that were not flushed may be lost: {error}"));
    }
    let spec = Spec {
        target: exports::Target { ino, file: pinned.into(), path, is_successor: false }.into(),
        listener: listen(options, &name)?,
        socket: name,
        is_read_only: options.read_only,
        is_shared: options.shared,
        settings: options.settings().into(),
    };
    start(options, &requester, spec).or_else(|why| delete_if_stale(&options.socket).and(Err(why)))
}

fn find(target: &Target, socket: &str) -> Result<Option<Value>, Failure> {
    Ok(list(target)?.into_iter().find(|export| export["socket"] == socket))
}

/// Why the socket's export must be replaced to serve this file, if so. Fails if it must not be.
fn difference(
    options: &AddOptions,
    export: &Value,
    ino: Ino,
    (canonical, path): (&Path, Option<&ImagePath>),
) -> Result<Option<&'static str>, Failure> {
    let file = export["file"].as_str().unwrap_or_default();
    if export["ino"] != ino.0 {
        let had_name = file.trim_suffix(" (deleted)") == canonical.to_string_lossy();
        // An export whose path gives no image may get another.
        let is_unusable = !export["problem"].is_null();
        match had_name || is_unusable || path.is_some_and(|path| export["path"] == path.text()) {
            true => Ok(Some("has the image that was at this path before")),
            false => Err(options.refused(&format!(
                "{} exists already, and exports {file}; remove that export, or use another socket",
                options.socket.display()
            ))),
        }
    } else if export["state"] == "lost" {
        Ok(Some("is lost"))
    } else if !options.matches(export) {
        Ok(Some("has other settings"))
    } else {
        Ok((!is_socket(&options.socket)).then_some("has lost its socket"))
    }
}

/// Opens the image with the caller's rights, and checks that it is a raw one.
fn open_image(options: &AddOptions, link: &Path, bytes: u64) -> Result<File, Failure> {
    let failed = |error: io::Error| system_error(&options.file, "export", &error);
    if bytes == 0 || !bytes.is_multiple_of(SECTOR) {
        let why = "its size must be a multiple of 512 bytes; set it with truncate -s";
        return Err(options.refused(why));
    }
    let opened = File::options().read(true).write(!options.read_only).open(link).map_err(failed)?;
    let mut magic = [0; 4];
    opened.read_exact_at(&mut magic, 0).map_err(failed)?;
    // A guest can write these bytes to its raw disk.
    let has_had_guest = || rustix::fs::fgetxattr(&opened, EXPORT_MARK, &mut [0u8; 0]).is_ok();
    if magic == *b"QFI\xfb" && !options.force && !has_had_guest() {
        return Err(options.refused("it is a qcow2 image; convert it with qemu-img convert -O raw"));
    }
    Ok(opened)
}

fn listen(options: &AddOptions, name: &str) -> Result<UnixListener, Failure> {
    delete_if_stale(&options.socket)?;
    rustix::process::umask(Mode::from_raw_mode(0o177));
    UnixListener::bind(&options.socket).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => {
            options.refused(&format!("{name} exists already; see outrider export list"))
        }
        _ => system_error(&options.socket, "create", &error),
    })
}

/// Passes an export to the mount. Only the answer shows whether the mount knows its settings.
fn start(options: &AddOptions, requester: &Requester, spec: Spec) -> Result<(), Failure> {
    options.apply_owner()?;
    requester.call(&Call::Add(spec)).map(drop).map_err(|why| options.refused(&why))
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
