//! Finding and describing the users of a device or image file on this host.
//!
//! # Invariants
//!
//! * Nothing here can block on a file system. Of other processes' open files only the link targets
//!   are read, and under /dev the cached device numbers: anything may be mounted in /dev/shm.

use outrider_hosted::sys::mountinfo::mounts;
use outrider_hosted::sys::procfs::Process;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, makedev, statx};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Maximum number of users to name. The rest are counted.
const NAMED: usize = 3;

/// The kernel's view of block device users, in sysfs and procfs.
pub(crate) struct System {
    /// The mount point of sysfs.
    pub(crate) sys: PathBuf,
    /// The mount point of procfs.
    pub(crate) proc: PathBuf,
}

impl Default for System {
    fn default() -> System {
        System { sys: "/sys".into(), proc: "/proc".into() }
    }
}

/// The prefix of an outrider process's description. The subcommand follows it.
const OURS: &str = "outrider ";

/// Describes all users of `path` that this user can see.
fn all(path: &Path) -> Vec<String> {
    let system = System::default();
    let mut users = device_number(path).map_or_else(Vec::new, |device| system.of_device(device));
    users.extend(system.processes(path));
    users
}

/// Whether anything other than outrider uses `path`.
pub(crate) fn has_foreign_users(path: &Path) -> bool {
    all(path).iter().any(|user| !user.starts_with(OURS))
}

/// Whether a mount process uses `path`.
pub(crate) fn has_mount(path: &Path) -> bool {
    let mount = format!("{OURS}mount ");
    System::default().processes(path).iter().any(|user| user.starts_with(&mount))
}

/// The mount processes that use `path` and are paused, as by SIGSTOP.
pub(crate) fn paused_mounts(path: &Path) -> Vec<u32> {
    let (system, mount) = (System::default(), format!("{OURS}mount"));
    let users = system.users(path).into_iter();
    users.filter(|id| system.command(*id) == mount && system.is_stopped(*id)).collect()
}

/// The server processes that use `path`.
pub(crate) fn servers_of(path: &Path) -> Vec<Process> {
    let users = System::default().users(path).into_iter().map(Process::listed);
    users.filter(|user| user.arguments().get(1).is_some_and(|it| it == "server")).collect()
}

/// The names of the files that this host's servers have open, which include their devices.
pub(super) fn files_of_servers() -> BTreeSet<PathBuf> {
    let all = Process::all(&System::default().proc).map(|(_, process)| process).collect::<Vec<_>>();
    let is_server = |process: &&Process| match &process.arguments()[..] {
        [program, command, ..] => program.contains("outrider") && command == "server",
        _ => false,
    };
    let servers = all.iter().filter(is_server);
    let names = servers.flat_map(Process::open_files).filter_map(|link| fs::read_link(link).ok());
    names.filter(|name| name.is_absolute()).collect()
}

/// Describes the users of `path`, as in "A, B and 2 more".
pub(crate) fn users(path: &Path) -> Option<String> {
    let mut users = all(path);
    let more = users.len().saturating_sub(NAMED);
    users.truncate(NAMED);
    let last = match more {
        0 => users.pop()?,
        more => format!("{more} more"),
    };
    match users.is_empty() {
        true => Some(last),
        false => Some(format!("{} and {last}", users.join(", "))),
    }
}

impl System {
    /// The multipath device that this one is a path of.
    pub(crate) fn multipath(&self, device: u64) -> Option<PathBuf> {
        let maps = self.layers(device).into_iter();
        let mut maps =
            maps.filter(|map| self.dm(map, "uuid").is_some_and(|id| id.starts_with("mpath-")));
        maps.find_map(|map| Some(Path::new("/dev/mapper").join(self.dm(&map, "name")?)))
    }

    /// What the device is stacked on: the disk of a partition, the members of a map or an array, or
    /// the file of a loop device.
    pub(crate) fn below(&self, device: u64) -> Vec<PathBuf> {
        let dir = self.block(device);
        let members = fs::read_dir(dir.join("slaves")).into_iter().flatten().flatten();
        let disk = dir.join("partition").exists().then(|| dir.join(".."));
        let node = |dir: PathBuf| {
            let uevent = text(&dir.join("uevent"))?;
            let name = uevent.lines().find_map(|line| line.strip_prefix("DEVNAME="))?;
            Some(Path::new("/dev").join(name))
        };
        let file = text(&dir.join("loop/backing_file")).map(PathBuf::from);
        members.map(|member| member.path()).chain(disk).filter_map(node).chain(file).collect()
    }

    /// Whether the device is read-only.
    pub(crate) fn is_read_only(&self, device: u64) -> bool {
        text(&self.block(device).join("ro")).is_some_and(|ro| ro != "0")
    }

    /// Describes the kernel's uses of the device: file systems and stacked devices.
    fn of_device(&self, device: u64) -> Vec<String> {
        let numbers = self.with_partitions(device);
        let mounted = mounts().unwrap_or_default().into_iter();
        let mounted = mounted.filter(|mount| numbers.contains(&mount.device));
        let mut users: Vec<String> = mounted
            .map(|mount| format!("the {} file system at {}", mount.kind, mount.path.display()))
            .collect();
        users.extend(self.layers(device).into_iter().map(|layer| match self.dm(&layer, "name") {
            Some(name) => format!("/dev/mapper/{name}"),
            None => format!("/dev/{layer}"),
        }));
        users
    }

    fn block(&self, device: u64) -> PathBuf {
        self.sys.join("dev/block").join(shown(device))
    }

    /// `major:minor` of the device, and of its partitions.
    fn with_partitions(&self, device: u64) -> Vec<String> {
        let mut numbers = vec![shown(device)];
        let parts = fs::read_dir(self.block(device)).into_iter().flatten().flatten();
        let parts = parts.map(|entry| entry.path()).filter(|part| part.join("partition").exists());
        numbers.extend(parts.filter_map(|part| text(&part.join("dev"))));
        numbers
    }

    /// Devices stacked on this one: RAID, LVM, multipath, encryption.
    fn layers(&self, device: u64) -> Vec<String> {
        let holders = fs::read_dir(self.block(device).join("holders")).into_iter().flatten();
        holders.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    }

    /// Reads an attribute of a device-mapper device.
    fn dm(&self, layer: &str, what: &str) -> Option<String> {
        text(&self.sys.join("block").join(layer).join("dm").join(what))
    }

    /// Describes the other processes that have `path` open.
    fn processes(&self, path: &Path) -> Vec<String> {
        let users = self.users(path).into_iter();
        users.map(|id| format!("{} (process {id})", self.command(id))).collect()
    }

    /// Whether a process is stopped by a signal or a debugger.
    fn is_stopped(&self, id: u32) -> bool {
        matches!(Process::at(self.proc.join(id.to_string())).state(), Some('T' | 't'))
    }

    /// The other processes that have `path` open.
    fn users(&self, path: &Path) -> Vec<u32> {
        let Ok(path) = path.canonicalize() else { return Vec::new() };
        let device = device_number(&path);
        let is_it = |descriptor: &Path| {
            fs::read_link(descriptor).is_ok_and(|name| match device {
                None => name == path,
                // Another device node may have the same number.
                Some(_) => name.starts_with("/dev") && known_number(descriptor) == device,
            })
        };
        // This process may have another id in this procfs than in its own pid namespace.
        let own = Process::own_id(&self.proc);
        let others = Process::all(&self.proc).filter(|(id, _)| Some(*id) != own);
        let users = others.filter(|(_, process)| process.open_files().any(|link| is_it(&link)));
        users.map(|(id, _)| id).collect()
    }

    /// A process's name, with the subcommand for outrider. A process chooses its own name, so the
    /// name is truncated and its control characters are replaced.
    fn command(&self, id: u32) -> String {
        let process = Process::at(self.proc.join(id.to_string()));
        let mut words = process.arguments().into_iter();
        let name = match (words.next(), words.next()) {
            (Some(program), Some(command))
                if Path::new(&program).file_name() == Some(OsStr::new("outrider")) =>
            {
                format!("{OURS}{command}")
            }
            _ => process.name().unwrap_or_default(),
        };
        name.chars().take(40).map(|c| if c.is_control() { '?' } else { c }).collect()
    }
}

/// The number of the block device that a descriptor link in /proc refers to, from cached
/// attributes.
fn known_number(descriptor: &Path) -> Option<u64> {
    let known = statx(CWD, descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    let is_block = FileType::from_raw_mode(known.stx_mode.into()) == FileType::BlockDevice;
    is_block.then(|| makedev(known.stx_rdev_major, known.stx_rdev_minor))
}

/// The device number of a block device; `None` for any other file.
pub(crate) fn device_number(path: &Path) -> Option<u64> {
    path.metadata().ok().filter(|found| found.file_type().is_block_device()).map(|at| at.rdev())
}

fn shown(device: u64) -> String {
    format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device))
}

fn text(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::System;
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::{Path, PathBuf};

    /// A fake sysfs and procfs with these files and contents.
    fn system(root: &Path, files: &[(&str, &str)]) -> System {
        for (name, contents) in files {
            let file = root.join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, contents).unwrap();
        }
        System { sys: root.join("sys"), proc: root.join("proc") }
    }

    #[test]
    fn stacked_devices_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let system = system(
            dir.path(),
            &[
                ("sys/dev/block/300:16/holders/dm-3", ""),
                ("sys/dev/block/300:16/sdb1/partition", "1\n"),
                ("sys/dev/block/300:16/sdb1/dev", "300:17\n"),
                ("sys/block/dm-3/dm/name", "mpatha\n"),
                ("sys/block/dm-3/dm/uuid", "mpath-3600a\n"),
                ("sys/dev/block/300:32/holders/md0", ""),
                ("sys/dev/block/300:48/holders/dm-4", ""),
                ("sys/block/dm-4/dm/name", "vg-data\n"),
                ("sys/block/dm-4/dm/uuid", "LVM-x\n"),
            ],
        );
        let device = |minor| rustix::fs::makedev(300, minor);
        assert_eq!(system.multipath(device(16)), Some(PathBuf::from("/dev/mapper/mpatha")));
        assert_eq!(system.with_partitions(device(16)), ["300:16", "300:17"]);
        assert_eq!(system.of_device(device(32)), ["/dev/md0"]);
        assert_eq!(system.of_device(device(48)), ["/dev/mapper/vg-data"]);
        for minor in [32, 48, 64] {
            assert_eq!(system.multipath(device(minor)), None);
        }
        assert!(system.of_device(device(64)).is_empty());
    }

    #[test]
    fn layers_below_a_device_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let system = system(
            dir.path(),
            &[
                ("sys/block/sdb/uevent", "MAJOR=300\nDEVNAME=sdb\n"),
                ("sys/block/sdb/sdb1/partition", "1\n"),
                ("sys/dev/block/300:2/slaves/sdc/uevent", "DEVNAME=sdc\n"),
                ("sys/dev/block/300:3/loop/backing_file", "/images/volume\n"),
            ],
        );
        symlink("../../block/sdb/sdb1", system.sys.join("dev/block/300:1")).unwrap();
        let below = |minor| system.below(rustix::fs::makedev(300, minor));
        for (minor, name) in [(1, "/dev/sdb"), (2, "/dev/sdc"), (3, "/images/volume")] {
            assert_eq!(below(minor), [Path::new(name)]);
        }
        assert!(below(4).is_empty());
    }

    #[test]
    fn processes_are_named_by_command_line() {
        let dir = tempfile::tempdir().unwrap();
        let system = system(
            dir.path(),
            &[
                ("volume", ""),
                ("proc/7/comm", "exe\n"),
                ("proc/7/stat", "7 (exe) R) T 1 7 7 0 -1\n"),
                ("proc/7/cmdline", "/usr/bin/outrider\0mount\0--background\0"),
                ("proc/8/comm", "qe\nmu\n"),
                ("proc/8/stat", "8 (qe) T) S 1 8 8 0 -1\n"),
                ("proc/8/cmdline", "qemu\0-m\x00032\0"),
                ("proc/9/comm", "idle\n"),
                ("proc/self/comm", "idle\n"),
            ],
        );
        let volume = dir.path().join("volume").canonicalize().unwrap();
        for process in ["7", "8"] {
            let open = dir.path().join("proc").join(process).join("fd");
            fs::create_dir(&open).unwrap();
            symlink("/dev/null", open.join("0")).unwrap();
            symlink(&volume, open.join("5")).unwrap();
        }
        assert!(system.is_stopped(7) && !system.is_stopped(8) && !system.is_stopped(9));
        let mut found = system.processes(&volume);
        found.sort();
        assert_eq!(found, ["outrider mount (process 7)", "qe?mu (process 8)"]);
    }
}
