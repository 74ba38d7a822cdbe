//! The file systems under test, each with its own backing file and serving processes.
//!
//! * A backing file is written in full before use, so that no measured write allocates space in it.
//! * Dropping a file system unmounts it and stops its processes.

use super::cpu::CpuUsage;
use super::profile::Profile;
use crate::bench::local_fs::LocalFs;
use crate::interrupt::Interrupt;
use crate::tools::{Failure, mounted_below, succeed};
use crate::wait::until;
use clap::ValueEnum;
use outrider_cluster::machine::Scratch;
use outrider_cluster::process::{Log, Process};
use outrider_cluster::slow_disk::{Counts, HEARTBEAT_BLOCKS, SlowDisk};
use outrider_cluster::volume::Volume;
use outrider_cluster::{Cluster, Node};
use rustix::fs::{FlockOperation, fcntl_lock, syncfs};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::time::Duration;

/// Size of a backing file, in MiB.
const DISK_MIB: usize = 1024;
const MOUNTS: u16 = 4;
/// Timeout for a file system to be mounted or unmounted.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of disk below the file systems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Speed {
    /// A file in the temporary directory.
    Fast,
    /// A device in memory that takes 1 ms for each transfer.
    Slow,
}

impl Speed {
    /// Creates `dir` and a disk. Returns its path, and the device if it is slow.
    fn make(self, dir: &Path, ignored_blocks: u64) -> Result<(PathBuf, Option<SlowDisk>), Failure> {
        if self == Speed::Fast {
            return Ok((fill(dir)?, None));
        }
        fs::create_dir(dir).map_err(|error| fail(dir, &error))?;
        let slow = SlowDisk::new(DISK_MIB as u64, ignored_blocks)?;
        Ok((slow.path().to_owned(), Some(slow)))
    }
}

/// A file system that the user has mounted, as `NAME=DIR,DIR`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Peer {
    name: String,
    /// The same directory, through each of its mounts.
    dirs: Vec<PathBuf>,
}

impl FromStr for Peer {
    type Err = String;

    fn from_str(text: &str) -> Result<Peer, String> {
        let (name, dirs) = text.split_once('=').unwrap_or_default();
        if name.is_empty() || dirs.split(',').any(str::is_empty) {
            return Err("expected NAME=DIR, with a further DIR for each further mount".to_owned());
        }
        Ok(Peer { name: name.to_owned(), dirs: dirs.split(',').map(PathBuf::from).collect() })
    }
}

/// A mounted file system.
pub(super) struct System {
    pub(super) name: String,
    /// Its mount points.
    pub(super) dirs: Vec<PathBuf>,
    /// For a passthrough file system, the underlying directory.
    pub(super) below: Option<PathBuf>,
    kind: Kind,
    /// Dropped after `kind`, which uses it.
    slow: Option<SlowDisk>,
}

enum Kind {
    Outrider(Cluster),
    Passthrough {
        program: PathBuf,
        process: Option<Process>,
        disk: LocalFs,
    },
    Ext4 {
        disk: LocalFs,
    },
    /// Mounted by the user. The benchmark works in a directory of its own, which it removes.
    Peer {
        remount: Option<String>,
    },
}

impl System {
    /// An Outrider volume with one server and four mounts, all run by `program`. The mounts have
    /// these `options`.
    pub(super) fn outrider(
        name: &str,
        program: &Path,
        mkfs_options: &[&str],
        options: &str,
        speed: Speed,
        dir: &Path,
    ) -> Result<System, Failure> {
        let (path, slow) = speed.make(dir, HEARTBEAT_BLOCKS)?;
        let volume = Volume::new(program, Scratch::new("bench").map_err(Failure)?).on(&path);
        volume.format(1, mkfs_options)?;
        let mut cluster = Cluster::new(volume, 1, MOUNTS, Interrupt::default());
        for mount in &mut cluster.mounts {
            mount.name = name.to_owned();
            mount.options.extend(["-o", options].map(str::to_owned));
        }
        cluster.start()?;
        let dirs = cluster.mounts.iter().map(|mount| mount.at.clone()).collect();
        Ok(System { name: name.to_owned(), dirs, below: None, kind: Kind::Outrider(cluster), slow })
    }

    /// ext4 with default mount options.
    pub(super) fn ext4(name: &str, speed: Speed, dir: &Path) -> Result<System, Failure> {
        let (path, slow) = speed.make(dir, 0)?;
        let disk = ext4(&path, dir)?;
        let dirs = vec![disk.dir.clone()];
        Ok(System { name: name.to_owned(), dirs, below: None, kind: Kind::Ext4 { disk }, slow })
    }

    /// A FUSE process that passes requests through to ext4.
    pub(super) fn passthrough(
        name: &str,
        program: &Path,
        speed: Speed,
        dir: &Path,
    ) -> Result<System, Failure> {
        let (path, slow) = speed.make(dir, 0)?;
        let disk = ext4(&path, dir)?;
        let mut system = System {
            name: name.to_owned(),
            dirs: vec![dir.join("passed")],
            below: Some(disk.dir.clone()),
            kind: Kind::Passthrough { program: program.to_path_buf(), process: None, disk },
            slow,
        };
        fs::create_dir(&system.dirs[0]).map_err(|error| fail(&system.dirs[0], &error))?;
        system.mount()?;
        Ok(system)
    }

    /// Another file system. The shell command `remount` empties its caches.
    pub(super) fn peer(peer: &Peer, remount: Option<&str>) -> Result<System, Failure> {
        let own = format!("outrider-bench-{}", std::process::id());
        let absolute = |dir: &PathBuf| dir.canonicalize().map_err(|error| fail(dir, &error));
        let dirs = peer.dirs.iter().map(|dir| Ok(absolute(dir)?.join(&own)));
        let dirs = dirs.collect::<Result<Vec<PathBuf>, Failure>>()?;
        fs::create_dir(&dirs[0]).map_err(|error| fail(&dirs[0], &error))?;

        let (name, kind) = (peer.name.clone(), Kind::Peer { remount: remount.map(str::to_owned) });
        let system = System { name, dirs, below: None, kind, slow: None };
        match system.dirs.iter().position(|dir| !dir.is_dir()) {
            None => Ok(system),
            Some(other) => Err(Failure(format!(
                "{} does not show what was made in {}: give the same directory on each mount",
                peer.dirs[other].display(),
                peer.dirs[0].display()
            ))),
        }
    }

    /// Takes and releases a file lock on each mount. Some program on a real host has done that, and
    /// Linux then sends a request for every later `close`.
    pub(super) fn lock_once(&self) -> Result<(), Failure> {
        for path in self.dirs.iter().map(|dir| dir.join("lock")) {
            let lock = |file| Ok(fcntl_lock(&file, FlockOperation::LockExclusive)?);
            let file = File::options().append(true).create(true).open(&path);
            file.and_then(lock).map_err(|error| fail(&path, &error))?;
        }
        Ok(())
    }

    /// Whether [`remount`](Self::remount) can empty its caches.
    pub(super) fn can_remount(&self) -> bool {
        !matches!(self.kind, Kind::Peer { remount: None })
    }

    /// Remounts the file system, which empties its caches.
    pub(super) fn remount(&mut self) -> Result<(), Failure> {
        match &mut self.kind {
            Kind::Outrider(cluster) => cluster.stop_mounts()?,
            Kind::Passthrough { process, disk, .. } => {
                end(process);
                disk.unmount()?;
                disk.mount()?;
            }
            Kind::Ext4 { disk } => {
                disk.unmount()?;
                disk.mount()?;
            }
            Kind::Peer { remount } => {
                let script = remount.as_deref().expect("the caller has checked it");
                succeed(script, Command::new("sh").args(["-ec", script, "sh", &self.name]))?;
            }
        }
        self.mount()?;
        self.lock_once()
    }

    /// Mounts its directories.
    fn mount(&mut self) -> Result<(), Failure> {
        match &mut self.kind {
            Kind::Outrider(cluster) => cluster.start_mounts(),
            Kind::Passthrough { program, process, disk } => {
                let dir = &self.dirs[0];
                let mut command = Command::new(program);
                command.arg("--foreground").arg(&disk.dir).arg(dir);
                let started = Process::supervise(&self.name, &command, &Log::Printed)?;
                *process = Some(started);
                until(TIMEOUT, || mounted_below(dir).then_some(()))
                    .ok_or_else(|| Failure(format!("{} was not mounted in time", self.name)))
            }
            Kind::Ext4 { .. } | Kind::Peer { .. } => Ok(()),
        }
    }

    /// The CPU usage of its serving processes so far.
    pub(super) fn cpu(&self) -> io::Result<CpuUsage> {
        let pids: Vec<u32> = match &self.kind {
            Kind::Outrider(Cluster { servers, mounts, .. }) => {
                mounts.iter().chain(servers).filter_map(Node::pid).collect()
            }
            Kind::Passthrough { process, .. } => process.iter().map(Process::id).collect(),
            Kind::Ext4 { .. } | Kind::Peer { .. } => Vec::new(),
        };
        let mut cpu = pids.into_iter().map(CpuUsage::by_process);
        cpu.try_fold(CpuUsage::default(), |sum, cpu| Ok(sum.plus(&cpu?)))
    }

    /// The totals for a profile. They are zero unless it is an Outrider volume.
    pub(super) fn profile(&self) -> io::Result<Profile> {
        let Kind::Outrider(Cluster { servers, mounts, .. }) = &self.kind else {
            return Ok(Profile::default());
        };
        let running = mounts.iter().filter_map(|mount| Some((mount.at.as_path(), mount.pid()?)));
        Profile::read(&running.collect::<Vec<_>>(), servers[0].pid())
    }

    pub(super) fn is_outrider(&self) -> bool {
        matches!(self.kind, Kind::Outrider(_))
    }

    /// Whether it may lack an operation that a phase needs.
    pub(super) fn may_lack_operations(&self) -> bool {
        matches!(self.kind, Kind::Passthrough { .. } | Kind::Peer { .. })
    }

    /// The device requests since the last call. Only the slow disk counts them.
    pub(super) fn take_counts(&self) -> Counts {
        self.slow.as_ref().map(SlowDisk::take_counts).unwrap_or_default()
    }

    /// Turns the slow disk's latency off, or on again.
    pub(super) fn set_instant(&self, is_instant: bool) {
        self.slow.iter().for_each(|slow| slow.set_instant(is_instant));
    }

    /// Writes back all dirty data.
    pub(super) fn sync(&self) -> io::Result<()> {
        let Some(below) = &self.below else {
            return self.dirs.iter().try_for_each(|dir| Ok(syncfs(File::open(dir)?)?));
        };
        // This fails if it has to write back the timestamps of a removed file.
        let _ = syncfs(File::open(&self.dirs[0])?);
        Ok(syncfs(File::open(below)?)?)
    }
}

impl Drop for System {
    fn drop(&mut self) {
        match &mut self.kind {
            Kind::Passthrough { process, .. } => end(process),
            Kind::Peer { .. } => {
                if let Err(error) = fs::remove_dir_all(&self.dirs[0]) {
                    eprintln!("xtask: {} is left: {error}", self.dirs[0].display());
                }
            }
            Kind::Outrider(_) | Kind::Ext4 { .. } => {}
        }
    }
}

/// Makes a passthrough file system unmount itself.
fn end(process: &mut Option<Process>) {
    if let Some(process) = process.take() {
        process.signal(Signal::TERM);
        process.wait_or_kill(TIMEOUT, || false);
    }
}

/// Makes and mounts ext4.
fn ext4(path: &Path, dir: &Path) -> Result<LocalFs, Failure> {
    // Enough inodes for the tree, which are not initialized during the measurements.
    let options = ["-q", "-N", "400000", "-E", "nodiscard,lazy_itable_init=0"];
    succeed("mkfs.ext4", Command::new("mkfs.ext4").args(options).arg(path))?;
    LocalFs::new(path, dir, "defaults")
}

/// Creates a directory with a backing file, and returns the file's path.
fn fill(dir: &Path) -> Result<PathBuf, Failure> {
    let path = dir.join("disk");
    let filled = fs::create_dir(dir).and_then(|()| {
        let mut file = File::create(&path)?;
        let zeros = vec![0; 1 << 20];
        (0..DISK_MIB).try_for_each(|_| file.write_all(&zeros))?;
        file.sync_all()
    });
    filled.map_err(|error| fail(&path, &error))?;
    Ok(path)
}

fn fail(path: &Path, error: &io::Error) -> Failure {
    Failure(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::{Peer, System};
    use outrider_cluster::machine::Scratch;
    use std::fs;

    #[test]
    fn peer_needs_a_name_and_directories() {
        assert_eq!("nfs=/a,/b".parse::<Peer>().unwrap().dirs.len(), 2);
        for wrong in ["/a", "=/a", "nfs=", "nfs=/a,"] {
            assert!(wrong.parse::<Peer>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn peer_must_show_one_directory_and_is_left_as_it_was() {
        let [one, other] = ["one", "other"].map(|name| Scratch::new(name).unwrap());
        fs::write(one.0.join("kept"), "").unwrap();
        let peer = |second: &Scratch| {
            let dirs = vec![one.0.clone(), second.0.clone()];
            System::peer(&Peer { name: "peer".to_owned(), dirs }, None)
        };

        peer(&one).unwrap().lock_once().unwrap();
        assert!(peer(&other).is_err());
        assert_eq!(fs::read_dir(&one.0).unwrap().count(), 1);
    }
}
