//! A cluster's volume: creation, configuration from the super block, and slot locks for guests.

use crate::tools::{Failure, free_ports, output, succeed};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, OFlags, flock, fstatfs};
use std::fs::{File, OpenOptions};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The locks of a guest's process, held for as long as it has these files open.
pub(crate) struct SlotLock {
    pub(crate) files: [File; 2],
    /// Any user of the slot, on any host, would need the same lock.
    pub(crate) everywhere: bool,
}

/// A volume that servers can use.
pub(crate) struct Volume {
    pub(crate) path: PathBuf,
    fsid: String,
    /// The addresses of slots 0, 1, ...
    pub(crate) voters: Vec<SocketAddr>,
}

impl Volume {
    /// Creates the volume if it is missing, and reads the addresses of its first `slots` slots.
    pub(crate) fn prepare(
        outrider: &Path,
        path: &Path,
        size: &str,
        slots: u8,
    ) -> Result<Volume, Failure> {
        if !path.exists() {
            make(outrider, path, size, slots, &[])?;
        }
        let path = path.canonicalize().map_err(|error| fail(path, &error))?;
        let mut print = Command::new(outrider);
        print.args(["print", "--json"]).arg(&path).arg("super");
        let text = output("outrider print", &mut print)?;
        let wrong = || Failure::new("unexpected output from outrider print");
        let json: serde_json::Value = serde_json::from_str(&text).map_err(|_| wrong())?;
        let fsid = json["super"]["fsid"].as_str().ok_or_else(wrong)?.to_owned();
        let voter = |slot: u8| {
            let at = json["super"]["voters"][slot.to_string()].as_str();
            let at = at.and_then(|at| at.parse::<SocketAddr>().ok());
            at.filter(|at| is_here(at.ip())).ok_or_else(|| {
                Failure(format!(
                    "{} has no local address in quorum slot {slot}; use fewer --slots, or create \
                     it with outrider mkfs -Q {slot},ADDR,PORT",
                    path.display()
                ))
            })
        };
        let voters = (0..slots).map(voter).collect::<Result<_, _>>()?;
        Ok(Volume { path, fsid, voters })
    }

    /// Whether the volume supports direct I/O. If so, every user on this machine uses it.
    pub(crate) fn is_direct(&self) -> bool {
        let mut options = OpenOptions::new();
        options.read(true).write(true).custom_flags(OFlags::DIRECT.bits().cast_signed());
        options.open(&self.path).is_ok()
    }

    /// Locks a slot for a guest on this machine, and locks the volume against mkfs. The guest's
    /// process inherits the files, so the locks last until it has exited with all its I/O, even if
    /// xtask is killed first.
    pub(crate) fn lock_slot(&self, slot: u8) -> Result<SlotLock, Failure> {
        let volume = File::options().read(true).write(true).open(&self.path);
        let volume = volume.map_err(|error| fail(&self.path, &error))?;
        flock(&volume, FlockOperation::NonBlockingLockShared).map_err(|_| {
            Failure(format!("{} is in use; stop its users first", self.path.display()))
        })?;
        let dir = Path::new("/run/lock");
        let dir = if dir.is_dir() { dir.to_path_buf() } else { std::env::temp_dir() };
        let path = dir.join(format!("outrider-guest-{}-{slot}", self.fsid));
        let mut options = OpenOptions::new();
        let file = options.create(true).write(true).truncate(false).open(&path);
        let file = file.map_err(|error| fail(&path, &error))?;
        let in_use = || {
            Failure(format!(
                "slot {slot} of {} is in use on this machine; stop that server first",
                self.path.display()
            ))
        };
        flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|_| in_use())?;
        let everywhere = self.lock_in_file(&volume, slot).ok_or_else(in_use)?;
        Ok(SlotLock { files: [volume, file], everywhere })
    }

    /// Locks the slot in the volume's file, as `outrider server` does. Returns whether the lock
    /// proves that no host uses the slot, or `None` if the slot is in use.
    fn lock_in_file(&self, volume: &File, slot: u8) -> Option<bool> {
        // The magic numbers of ext, XFS, Btrfs, F2FS, tmpfs and overlayfs.
        const LOCAL: [u32; 6] =
            [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];
        let local = fstatfs(volume).ok().and_then(|found| u32::try_from(found.f_type).ok());
        if !local.is_some_and(|local| LOCAL.contains(&local)) || !self.path.is_file() {
            return Some(false);
        }
        let lock = libc::flock {
            l_type: libc::F_WRLCK as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: (1 << 62) + i64::from(slot),
            l_len: 1,
            l_pid: 0,
        };
        match fcntl(volume, FcntlArg::F_OFD_SETLK(&lock)) {
            Ok(_) => Some(true),
            Err(Errno::EAGAIN | Errno::EACCES) => None,
            Err(_) => Some(false),
        }
    }
}

/// Whether the address is local, so that a server can listen on it.
fn is_here(addr: IpAddr) -> bool {
    TcpListener::bind((addr, 0)).is_ok()
}

/// Creates a volume. `more` has further options for mkfs.
pub(crate) fn make(
    outrider: &Path,
    path: &Path,
    size: &str,
    slots: u8,
    more: &[&str],
) -> Result<(), Failure> {
    let mut mkfs = Command::new(outrider);
    mkfs.args(["mkfs", "-s", size]).args(more);
    for (slot, port) in free_ports(slots.into())?.into_iter().enumerate() {
        mkfs.arg("-Q").arg(format!("{slot},127.0.0.1,{port}"));
    }
    succeed("outrider mkfs", mkfs.arg(path))
}

fn fail(path: &Path, error: &std::io::Error) -> Failure {
    Failure(format!("{}: {error}", path.display()))
}
