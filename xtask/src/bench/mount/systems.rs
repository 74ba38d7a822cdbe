//! The file systems that are measured: each with a disk of its own, a file, and the processes that
//! serve it.
//!
//! * A disk's file is written in full before it is used, so that no write to it has to find room.
//! * What a file system has mounted or started ends with it.

use super::spent::Spent;
use crate::cluster::mount::Mount;
use crate::cluster::process::{Farewell, Process, until};
use crate::cluster::starter::Starter;
use crate::cluster::volume::{self, Volume};
use crate::cluster::{STOP_PATIENCE, seats};
use crate::tools::{Failure, mounted_below, output, succeed};
use rustix::fs::syncfs;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Bytes of a disk, in MiB.
const DISK_MIB: usize = 1024;
const MOUNTS: usize = 4;
/// Time for a file system to be there.
const PATIENCE: Duration = Duration::from_secs(60);

/// A file system that is mounted.
pub(super) struct System {
    pub(super) name: String,
    /// Where, once or more.
    pub(super) dirs: Vec<PathBuf>,
    /// Where the files lie that it passes on.
    pub(super) below: Option<PathBuf>,
    kind: Kind,
}

enum Kind {
    Outrider { program: PathBuf, volume: PathBuf, server: Option<Process>, mounts: Vec<Mount> },
    Passthrough { program: PathBuf, process: Option<Process>, disk: Disk },
    Ext4 { disk: Disk },
}

impl System {
    /// A volume of this program, with one server and four mounts.
    pub(super) fn outrider(name: &str, program: &Path, dir: &Path) -> Result<System, Failure> {
        let path = fill(dir)?;
        volume::make(program, &path, &format!("{DISK_MIB}M"), 1, &[])?;
        let volume = Volume::prepare(program, &path, "", 1)?;
        let (seats, _) = seats(&volume, 1, dir, false)?;
        let server = Starter::Hosted.start(program, &volume, &seats[0])?;
        let dirs = (0..MOUNTS).map(|number| dir.join(format!("mnt{number}"))).collect();
        let mut system = System {
            name: name.to_owned(),
            dirs,
            below: None,
            kind: Kind::Outrider {
                program: program.to_path_buf(),
                volume: volume.path,
                server: Some(server),
                mounts: Vec::new(),
            },
        };
        system.mount()?;
        Ok(system)
    }

    /// The kernel's own, as it comes.
    pub(super) fn ext4(name: &str, dir: &Path) -> Result<System, Failure> {
        let disk = Disk::new(dir)?;
        let dirs = vec![disk.dir.clone()];
        Ok(System { name: name.to_owned(), dirs, below: None, kind: Kind::Ext4 { disk } })
    }

    /// A process that passes on to ext4 what it is asked.
    pub(super) fn passthrough(name: &str, program: &Path, dir: &Path) -> Result<System, Failure> {
        let disk = Disk::new(dir)?;
        let mut system = System {
            name: name.to_owned(),
            dirs: vec![dir.join("passed")],
            below: Some(disk.dir.clone()),
            kind: Kind::Passthrough { program: program.to_path_buf(), process: None, disk },
        };
        fs::create_dir(&system.dirs[0]).map_err(|error| fail(&system.dirs[0], &error))?;
        system.mount()?;
        Ok(system)
    }

    /// Mounts it anew, with nothing remembered.
    pub(super) fn remount(&mut self) -> Result<(), Failure> {
        match &mut self.kind {
            Kind::Outrider { mounts, .. } => end(mounts),
            Kind::Passthrough { process, disk, .. } => {
                process.take().map(|process| process.end(STOP_PATIENCE));
                disk.unmount()?;
                disk.mount()?;
            }
            Kind::Ext4 { disk } => {
                disk.unmount()?;
                disk.mount()?;
            }
        }
        self.mount()
    }

    /// Starts what serves its directories.
    fn mount(&mut self) -> Result<(), Failure> {
        match &mut self.kind {
            Kind::Outrider { program, volume, mounts, .. } => {
                for dir in &self.dirs {
                    // The mount makes it.
                    let _ = fs::remove_dir(dir);
                    mounts.push(Mount::start(&self.name, program, volume, dir.clone(), None)?);
                }
                mounts.iter_mut().try_for_each(|mount| mount.wait(|| false))
            }
            Kind::Passthrough { program, process, disk } => {
                let dir = &self.dirs[0];
                let mut command = Command::new(program);
                command.arg("--foreground").arg(&disk.dir).arg(dir);
                let started = Process::start(&self.name, &command, Farewell::Signal)?;
                *process = Some(started);
                until(PATIENCE, || mounted_below(dir).then_some(()))
                    .ok_or_else(|| Failure(format!("{} does not mount", self.name)))
            }
            Kind::Ext4 { .. } => Ok(()),
        }
    }

    /// What its processes have taken so far.
    pub(super) fn spent(&self) -> io::Result<Spent> {
        let pids: Vec<u32> = match &self.kind {
            Kind::Outrider { server, mounts, .. } => {
                let server = server.as_ref().map(Process::pid);
                mounts.iter().filter_map(Mount::pid).chain(server).collect()
            }
            Kind::Passthrough { process, .. } => process.iter().map(Process::pid).collect(),
            Kind::Ext4 { .. } => Vec::new(),
        };
        let mut spent = pids.into_iter().map(Spent::by_process);
        spent.try_fold(Spent::default(), |sum, spent| Ok(sum.plus(&spent?)))
    }

    /// Has everything written.
    pub(super) fn sync(&self) -> io::Result<()> {
        let Some(below) = &self.below else {
            return self.dirs.iter().try_for_each(|dir| Ok(syncfs(File::open(dir)?)?));
        };
        // Times of files that are gone can't be passed on any more, and that counts as a failure.
        let _ = syncfs(File::open(&self.dirs[0])?);
        Ok(syncfs(File::open(below)?)?)
    }
}

impl Drop for System {
    fn drop(&mut self) {
        match &mut self.kind {
            Kind::Outrider { server, mounts, .. } => {
                end(mounts);
                server.take().map(|server| server.end(STOP_PATIENCE));
            }
            Kind::Passthrough { process, .. } => {
                process.take().map(|process| process.end(STOP_PATIENCE));
            }
            // Its disk has a drop of its own.
            Kind::Ext4 { .. } => {}
        }
    }
}

fn end(mounts: &mut Vec<Mount>) {
    for mount in mounts.drain(..) {
        if !mount.end() {
            eprintln!("xtask: a mount did not end in order");
        }
    }
}

/// An ext4 file system on a loop device.
struct Disk {
    device: String,
    dir: PathBuf,
    mounted: bool,
}

impl Disk {
    fn new(dir: &Path) -> Result<Disk, Failure> {
        let file = fill(dir)?;
        succeed("mkfs.ext4", Command::new("mkfs.ext4").arg("-q").arg(&file))?;
        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--direct-io=on"]).arg(&file);
        let device = output("losetup", &mut attach)?.trim().to_owned();
        let mut disk = Disk { device, dir: dir.join("mnt"), mounted: false };
        fs::create_dir(&disk.dir).map_err(|error| fail(&disk.dir, &error))?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&mut self) -> Result<(), Failure> {
        succeed("mount", Command::new("mount").arg(&self.device).arg(&self.dir))?;
        self.mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> Result<(), Failure> {
        if self.mounted {
            succeed("umount", Command::new("umount").arg(&self.dir))?;
            self.mounted = false;
        }
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let unmounted = self.unmount();
        let detached =
            succeed("losetup --detach", Command::new("losetup").arg("--detach").arg(&self.device));
        if let Err(Failure(what)) = unmounted.and(detached) {
            eprintln!("xtask: {} is left: {what}", self.device);
        }
    }
}

/// Makes a directory with the file that is a disk.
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
