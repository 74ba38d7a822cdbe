//! A mounted volume of Outrider or btrfs on the slow disk, and the commands in which they differ.
//!
//! # Invariants
//!
//! * A transfer takes time only inside [`Site::count`], so that ageing is quick.

use super::files::BLOCK;
use crate::bench::local_fs::LocalFs;
use crate::interrupt::Interrupt;
use crate::tools::{Failure, output_or_log};
use outrider_cluster::Cluster;
use outrider_cluster::machine::Scratch;
use outrider_cluster::process::Log;
use outrider_cluster::slow_disk::{Counts, HEARTBEAT_BLOCKS, SlowDisk};
use outrider_cluster::volume::Volume;
use rustix::fs::{statvfs, syncfs};
use serde_json::Value;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{Error, Result};
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

/// The device is idle after this time without a write.
const QUIET: Duration = Duration::from_millis(400);
/// The time that freed blocks get to return, before the device is watched.
const FREEING: Duration = Duration::from_millis(1200);
/// Most pauses of [`QUIET`] in one wait.
const PAUSES_MAX: u32 = 300;

/// A file system under test.
pub(super) enum System {
    /// With its program.
    Outrider(PathBuf),
    Btrfs,
}

enum Mounted {
    Outrider(Box<Cluster>),
    Btrfs(LocalFs),
}

/// The volume of one part. Its fields are dropped in this order.
pub(super) struct Site {
    mounted: Mounted,
    pub(super) disk: SlowDisk,
    dir: Scratch,
    /// `outrider` or `btrfs`.
    program: PathBuf,
    /// The mount point. The files are in its directory `live`, which is a subvolume on btrfs.
    root: PathBuf,
    /// The names of the snapshots that exist.
    snapshots: Range<u64>,
    interrupt: Interrupt,
}

fn error(failure: impl Display) -> Error {
    Error::other(failure.to_string())
}

/// The number that follows `label` in a command's output.
fn number_after(label: &str, text: &str) -> Result<u64> {
    let word = text.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next());
    word.and_then(|it| it.parse().ok()).ok_or_else(|| error(format!("unexpected output: {text}")))
}

impl Site {
    pub(super) fn new(
        system: &System,
        mib: u64,
        has_snapshots: bool,
        interrupt: &Interrupt,
    ) -> std::result::Result<Site, Failure> {
        let ignored_blocks = if let System::Btrfs = system { 0 } else { HEARTBEAT_BLOCKS };
        let (disk, dir) =
            (SlowDisk::named(mib, ignored_blocks)?, Scratch::new("ageing").map_err(Failure)?);
        disk.set_instant(true);
        let (program, root, mounted) = match system {
            System::Outrider(program) => {
                let volume =
                    Volume::new(program, Scratch::new("bench").map_err(Failure)?).on(disk.path());
                let features: &[&str] = if has_snapshots { &["-O", "snapshots"] } else { &[] };
                volume.format(1, &[&["--lease-ms", "4000"], features].concat())?;
                let mut cluster = Box::new(Cluster::new(volume, 1, 0, Interrupt::default()));
                cluster.servers[0].log = Log::File(dir.0.join("log"));
                cluster.servers[0].start()?;
                (program.clone(), add_mount(&mut cluster)?, Mounted::Outrider(cluster))
            }
            System::Btrfs => {
                output_or_log("mkfs.btrfs", Command::new("mkfs.btrfs").arg("-K").arg(disk.path()))?;
                let local = LocalFs::new(disk.path(), &dir.0, "noatime,nodiscard")?;
                ("btrfs".into(), local.dir.clone(), Mounted::Btrfs(local))
            }
        };
        let interrupt = interrupt.clone();
        let site = Site { mounted, disk, dir, program, root, snapshots: 0..0, interrupt };
        let made = site.sh("mkdir live", "btrfs subvolume create live");
        made.map(|_| site).map_err(Failure::new)
    }

    /// The messages of the server and the mounts.
    pub(super) fn log(&self) -> String {
        match self.mounted {
            Mounted::Outrider(_) => {
                fs::read_to_string(self.dir.0.join("log")).unwrap_or_else(|it| it.to_string())
            }
            Mounted::Btrfs(_) => String::new(),
        }
    }

    /// The path of a file.
    pub(super) fn at(&self, name: impl Display) -> PathBuf {
        self.root.join(format!("live/{name}"))
    }

    /// Runs the script for this file system in the mount point. `$DEVICE` is the device.
    pub(super) fn sh(&self, outrider: &str, btrfs: &str) -> Result<String> {
        self.pause(Duration::ZERO)?;
        let script = if let Mounted::Outrider(_) = self.mounted { outrider } else { btrfs };
        let mut sh = Command::new("sh");
        sh.arg("-ec")
            .arg(format!("outrider() {{ \"$0\" \"$@\"; }}; cd \"$1\"; exec 2>&1; {script}"));
        sh.arg(&self.program).arg(&self.root).env("DEVICE", self.disk.path());
        output_or_log(script, &mut sh).map_err(error)
    }

    /// Sleeps, or fails after an interrupt.
    fn pause(&self, time: Duration) -> Result<()> {
        if self.interrupt.is_requested() {
            return Err(error("interrupted"));
        }
        thread::sleep(time);
        Ok(())
    }

    /// The device requests of some work.
    pub(super) fn count<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<Counts> {
        self.disk.set_instant(false);
        self.disk.take_counts();
        let counts = work().map(|_| self.disk.counts());
        self.disk.set_instant(true);
        counts
    }

    /// The blocks that a [script](Self::sh) reads.
    pub(super) fn blocks_read(&self, outrider: &str, btrfs: &str) -> Result<u64> {
        self.disk.take_counts();
        self.sh(outrider, btrfs).map(|_| self.disk.counts().blocks_read)
    }

    pub(super) fn sync(&self) -> Result<()> {
        let root = File::open(&self.root)?;
        match self.mounted {
            Mounted::Outrider(_) => root.sync_all(),
            Mounted::Btrfs(_) => Ok(syncfs(root)?),
        }
    }

    /// Waits until the work in the background has ended.
    pub(super) fn settle(&self) -> Result<()> {
        self.sync()?;
        self.pause(FREEING)?;
        for _ in 0..PAUSES_MAX {
            let before = self.disk.counts().writes;
            self.pause(QUIET)?;
            if self.disk.counts().writes == before {
                return self.sync();
            }
        }
        Err(error("the device does not become idle"))
    }

    /// Empties the caches.
    pub(super) fn remount(&mut self) -> Result<()> {
        let mounted = match &mut self.mounted {
            Mounted::Outrider(cluster) => {
                cluster.stop_mounts().and_then(|()| cluster.start_mounts())
            }
            Mounted::Btrfs(local) => local.unmount().and_then(|()| local.mount()),
        };
        mounted.map_err(error)?;
        self.settle()
    }

    /// Unmounts the volume, and stops its server.
    pub(super) fn stop(&mut self) -> Result<()> {
        match &mut self.mounted {
            Mounted::Outrider(cluster) => cluster.stop().map_err(error),
            Mounted::Btrfs(local) => local.unmount().map_err(error),
        }
    }

    /// The path of a file on a further mount. btrfs has only one.
    pub(super) fn on_other_mount(&mut self, name: &str) -> Result<PathBuf> {
        match &mut self.mounted {
            Mounted::Outrider(cluster) => {
                Ok(add_mount(cluster).map_err(error)?.join("live").join(name))
            }
            Mounted::Btrfs(_) => Ok(self.at(name)),
        }
    }

    pub(super) fn snapshot(&mut self) -> Result<()> {
        let name = self.snapshots.end;
        self.sh(
            &format!("outrider snapshot create --timeout 20 . s{name}"),
            &format!("btrfs subvolume snapshot -r live s{name}"),
        )?;
        self.snapshots.end += 1;
        Ok(())
    }

    /// Deletes all snapshots but the newest, and waits until their space is free.
    pub(super) fn keep_snapshots(&mut self, count: u64) -> Result<()> {
        while self.snapshots.start + count < self.snapshots.end {
            let name = self.snapshots.start;
            self.sh(
                &format!("outrider snapshot delete --wait . s{name}"),
                // Each sync wakes the kernel's cleaner.
                &format!(
                    "btrfs subvolume delete -c s{name}
                    while btrfs subvolume list -d . | grep .; do
                        btrfs filesystem sync .; sleep 0.05
                    done"
                ),
            )?;
            self.snapshots.start += 1;
        }
        Ok(())
    }

    pub(super) fn clone_file(&self, source: &str, target: impl Display) -> Result<()> {
        let files = format!("live/{source} live/{target}");
        self.sh(&format!("outrider clone {files}"), &format!("cp --reflink=always {files}"))
            .map(drop)
    }

    pub(super) fn bytes_free(&self) -> Result<u64> {
        Ok(statvfs(&self.root).map(|it| it.f_bavail * it.f_frsize)?)
    }

    pub(super) fn bytes_used(&self) -> Result<u64> {
        Ok(statvfs(&self.root).map(|it| (it.f_blocks - it.f_bfree) * it.f_frsize)?)
    }

    /// The number of a file's extents.
    pub(super) fn extents(&self, name: &str) -> Result<u64> {
        let text = self.sh(
            &format!("outrider stat --extents --json live/{name}"),
            &format!("filefrag -s live/{name}"),
        )?;
        match self.mounted {
            Mounted::Outrider(_) => {
                Ok(list(&text.parse::<Value>()?["files"][0]["extents"])?.len() as u64)
            }
            Mounted::Btrfs(_) => number_after(":", &text),
        }
    }

    /// The size of Outrider's live runs, or of one copy of btrfs's trees.
    pub(super) fn metadata_bytes(&self) -> Result<u64> {
        let text = self.sh(
            "outrider print --json $DEVICE manifest",
            "btrfs filesystem df -b . | grep Metadata",
        )?;
        if let Mounted::Btrfs(_) = self.mounted {
            return number_after("used=", &text);
        }
        let report = text.parse::<Value>()?;
        let fields = list(&report["manifest"])?.iter().filter_map(Value::as_object).flatten();
        let sizes = fields.filter(|(name, _)| name.ends_with("_blocks"));
        Ok(sizes.filter_map(|(_, blocks)| blocks.as_u64()).sum::<u64>() * BLOCK)
    }
}

fn list(value: &Value) -> Result<&Vec<Value>> {
    value.as_array().ok_or_else(|| error(format!("a report has {value} in place of a list")))
}

/// Starts a mount, and returns its mount point.
fn add_mount(cluster: &mut Cluster) -> std::result::Result<PathBuf, Failure> {
    let log = cluster.servers[0].log.clone();
    let mount = cluster.add(None);
    mount.log = log;
    mount.options.extend(["-o", "noatime,metacache=256"].map(str::to_owned));
    mount.start()?;
    mount.wait_mounted().map(|()| mount.at.clone())
}
