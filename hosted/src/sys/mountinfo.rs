//! Mount tables: this process's and those of other mount namespaces.

pub mod marker;

use super::procfs::Process;
use rustix::io::Errno;
use rustix::process::Pid;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

pub use outrider_api::xattr::UNCHECKED_XATTR_PREFIX;

/// The top directory in a mount of one snapshot, as the mount table shows it.
pub const SNAPSHOT_ROOT: &str = "/.outrider-snapshot";

/// The maximum number of symbolic links in one path; see path_resolution(7).
const LINKS_MAX: u32 = 40;

/// An entry of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountEntry {
    /// The mount's id. The kernel reuses it after an unmount.
    pub id: u32,
    /// The `major:minor` of the file system.
    pub device: String,
    /// The directory or file of the file system that is mounted.
    pub root: PathBuf,
    /// The mount point.
    pub path: PathBuf,
    /// The flags of this mount point, such as `rw,nodev`.
    pub flags: String,
    /// For FUSE, the user that mounted it.
    pub owner: Option<u32>,
    /// The file system's type, with its subtype.
    pub kind: String,
    /// The source. For Outrider, that is the device.
    pub source: OsString,
    /// It has `default_permissions`: the kernel checks permissions, and requests the attributes for
    /// that from the mount.
    pub has_default_permissions: bool,
    /// The file system is writable, although this mount point may not be.
    pub is_writable: bool,
    /// It is writable, and not `noatime`.
    pub updates_atime: bool,
}

impl MountEntry {
    /// Whether it is an Outrider mount.
    #[must_use]
    pub fn is_outrider(&self) -> bool {
        matches!(self.kind.as_str(), "fuse.outrider" | "fuseblk.outrider")
    }

    /// Whether it is a mount of one snapshot. Its `st_ino` are those of the live files, so they do
    /// not name its own files in a request.
    #[must_use]
    pub fn is_one_snapshot(&self) -> bool {
        self.is_outrider() && !self.is_writable && self.root.starts_with(SNAPSHOT_ROOT)
    }
}

/// All mounts. A mount is listed after those that it covers.
///
/// # Errors
///
/// If the table cannot be read.
pub fn mounts() -> io::Result<Vec<MountEntry>> {
    table(&Process::current())
}

/// All mounts that another process sees.
///
/// # Errors
///
/// If the process has exited.
pub fn mounts_of(process: Pid) -> io::Result<Vec<MountEntry>> {
    table(&Process::listed(process.as_raw_pid().cast_unsigned()))
}

/// Moves this process, which must have only one thread, into a mount namespace: that of a pid, or
/// the one that a file such as `/proc/PID/ns/mnt` names. If one of `paths` is relative, the working
/// directory must exist there too.
///
/// # Errors
///
/// If `namespace` is none, the process may not enter it, or its `/proc` does not show the process.
pub fn enter_namespace(namespace: &Path, paths: &[&Path]) -> io::Result<()> {
    let is_relative = paths.iter().any(|path| path.is_relative());
    let directory = is_relative.then(std::env::current_dir).transpose()?;
    let file = match namespace.to_str().and_then(|pid| pid.parse::<u32>().ok()) {
        Some(pid) => fs::File::open(Process::listed(pid).path("ns/mnt"))?,
        None => fs::File::open(namespace)?,
    };
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Mount))?;
    if !Process::current().path("mountinfo").exists() {
        let what =
            "its /proc does not show this process; run the command with nsenter --mount --pid";
        return Err(io::Error::other(what));
    }
    directory.map_or(Ok(()), std::env::set_current_dir)
}

/// The mount table of a process.
fn table(process: &Process) -> io::Result<Vec<MountEntry>> {
    let table = fs::read(process.path("mountinfo"))?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// A process in another mount namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignProcess {
    /// Its process id.
    pub pid: u32,
    /// Its name.
    pub name: String,
}

impl ForeignProcess {
    /// The ids and names of the first few of these processes, for a message.
    #[must_use]
    pub fn list(processes: &[ForeignProcess]) -> String {
        const NAMED_MAX: usize = 4;
        let name = |process: &ForeignProcess| format!("{} ({})", process.pid, process.name);
        let named = processes.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
        match processes.len().saturating_sub(NAMED_MAX) {
            0 => named,
            more => format!("{named} and {more} more"),
        }
    }
}

/// One process of each other mount namespace in which the file system `major:minor` is mounted.
/// Processes that this user may not inspect are left out.
#[must_use]
pub fn foreign_users(device: &str) -> Vec<ForeignProcess> {
    let mut seen = vec![Process::current().namespace("mnt").ok()];
    let mut users = Vec::new();
    for (pid, process) in Process::all(Path::new("/proc")) {
        let own = process.namespace("mnt").ok();
        if own.is_none() || seen.contains(&own) {
            continue;
        }
        seen.push(own);
        let table = table(&process).unwrap_or_default();
        if table.iter().any(|mount| mount.device == device) {
            let name = process.read("comm").unwrap_or_default();
            users.push(ForeignProcess { pid, name: name.trim_end().to_owned() });
        }
    }
    users
}

/// The name under which to read a status xattr of the mount at `at`. It avoids the kernel's
/// permission check, so the mount can answer even while its other requests are blocked.
#[must_use]
pub fn status_xattr_name(at: &Path, name: &str) -> String {
    let table = mounts().unwrap_or_default();
    let checked = table
        .iter()
        .rfind(|mount| mount.path == at)
        .is_some_and(|mount| mount.has_default_permissions);
    if checked { format!("{UNCHECKED_XATTR_PREFIX}{name}") } else { name.to_owned() }
}

/// The mount that contains an absolute path without symbolic links.
#[must_use]
pub fn containing_mount<'t>(table: &'t [MountEntry], path: &Path) -> Option<&'t MountEntry> {
    let over = table.iter().filter(|mount| path.starts_with(&mount.path));
    // Of the mounts with the longest path, the last covers the others.
    over.max_by_key(|mount| mount.path.components().count())
}

/// Makes a path absolute and resolves its symbolic links.
///
/// Inside an Outrider mount, names are taken literally. A lookup there could wait for a server, and
/// fails if the mount's process has died.
///
/// # Errors
///
/// If the links form a loop.
pub fn resolve(table: &[MountEntry], path: &Path) -> io::Result<PathBuf> {
    let parts = |path: &Path| -> Vec<OsString> {
        let parts = path.components().filter(|part| *part != Component::CurDir);
        parts.rev().map(|part| part.as_os_str().to_owned()).collect()
    };
    let (mut at, mut links) = (PathBuf::new(), 0);
    let mut ahead = parts(&std::path::absolute(path)?);
    while let Some(part) = ahead.pop() {
        if part == ".." {
            at.pop();
            continue;
        }
        at.push(part);
        if containing_mount(table, &at).is_some_and(MountEntry::is_outrider) {
            continue;
        }
        if let Ok(target) = fs::read_link(&at) {
            links += 1;
            if links > LINKS_MAX {
                return Err(Errno::LOOP.into());
            }
            at.pop();
            ahead.extend(parts(&target));
        }
    }
    Ok(at)
}

/// See proc_pid_mountinfo(5).
fn parse(line: &[u8]) -> Option<MountEntry> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let device = String::from_utf8_lossy(fields.nth(1)?).into_owned();
    let root = PathBuf::from(unescape(fields.next()?));
    let path = PathBuf::from(unescape(fields.next()?));
    let flags = String::from_utf8_lossy(fields.next()?).into_owned();
    // Any number of optional fields end with a dash.
    fields.find(|field| *field == b"-")?;
    let kind = String::from_utf8_lossy(fields.next()?).into_owned();
    let source = unescape(fields.next()?);
    let options = String::from_utf8_lossy(fields.next().unwrap_or_default());
    let has_default_permissions = options.split(',').any(|option| option == "default_permissions");
    let owner = options.split(',').find_map(|option| option.strip_prefix("user_id=")?.parse().ok());
    let mut all = flags.split(',').chain(options.split(','));
    let updates_atime = !all.any(|option| matches!(option, "ro" | "noatime"));
    Some(MountEntry {
        is_writable: !options.split(',').any(|option| option == "ro"),
        updates_atime,
        id,
        device,
        root,
        path,
        flags,
        owner,
        kind,
        source,
        has_default_permissions,
    })
}

/// Spaces, tabs, newlines and backslashes are encoded as a backslash and three octal digits.
#[must_use]
pub fn unescape(field: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        let digits = tail.get(..3).filter(|_| *first == b'\\').and_then(|digits| {
            let digits = std::str::from_utf8(digits).ok()?;
            u8::from_str_radix(digits, 8).ok()
        });
        bytes.push(digits.unwrap_or(*first));
        rest = if digits.is_some() { &tail[3..] } else { tail };
    }
    OsString::from_vec(OsStr::from_bytes(&bytes).as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use super::{MountEntry, containing_mount, foreign_users, mounts, parse, resolve};
    use std::os::unix::fs::symlink;
    use std::path::Path;

    #[test]
    fn mount_table_is_parsed() {
        assert!(mounts().unwrap().iter().any(|mount| mount.path == Path::new("/proc")));
        assert_eq!(foreign_users("no device"), []);
        let line = br"36 35 0:52 / /mnt/a\040b rw,nosuid shared:1 - fuse.outrider /dev/x\134y rw";
        let mount = parse(line).unwrap();
        assert_eq!((mount.device.as_str(), &*mount.path), ("0:52", Path::new("/mnt/a b")));
        assert_eq!(
            (mount.kind.as_str(), mount.source.to_str()),
            ("fuse.outrider", Some(r"/dev/x\y"))
        );
        assert!(!mount.has_default_permissions);
        let line = b"36 35 0:52 / /mnt rw shared:1 - fuse.outrider /dev/x rw,default_permissions";
        assert!(parse(line).unwrap().has_default_permissions);
        let line = b"37 35 7:2 /sub /mnt ro,nodev - fuseblk.outrider /dev/x rw,user_id=5";
        let mount = parse(line).unwrap();
        assert!(mount.is_outrider());
        assert_eq!((mount.id, mount.flags.as_str(), mount.owner), (37, "ro,nodev", Some(5)));
        assert_eq!(parse(b""), None);
    }

    #[test]
    fn links_are_followed_up_to_a_volume() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let mount = |path: &str, kind: &str| MountEntry {
            is_writable: true,
            updates_atime: false,
            id: 1,
            flags: "rw".to_owned(),
            owner: Some(0),
            device: "0:9".to_owned(),
            root: "/".into(),
            path: dir.join(path),
            kind: kind.to_owned(),
            source: "/dev/x".into(),
            has_default_permissions: true,
        };
        let table = [mount("", "ext4"), mount("at", "fuse.outrider"), mount("at/over", "ext4")];
        std::fs::create_dir(dir.join("at")).unwrap();
        for (target, link) in [("./at", "link"), ("/", "at/out"), ("circle", "circle")] {
            symlink(target, dir.join(link)).unwrap();
        }
        for (path, leads_to, is_outrider) in [
            ("at", "at", true),
            ("link", "at", true),
            ("at/../link/a/b", "at/a/b", true),
            ("link/out/etc", "at/out/etc", true),
            ("link/../other", "other", false),
            ("link/over/a", "at/over/a", false),
        ] {
            let found = resolve(&table, &dir.join(path)).unwrap();
            assert_eq!(found, dir.join(leads_to), "{path}");
            assert_eq!(
                containing_mount(&table, &found).unwrap().is_outrider(),
                is_outrider,
                "{path}"
            );
        }
        assert!(resolve(&table, &dir.join("circle")).is_err());
    }
}
