//! This machine's ports, programs, processes, mounts and temporary directories.

use crate::Failure;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use rustix::net::{Shutdown, shutdown};
use rustix::process::Pid;
use std::env;
use std::fmt::Display;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use tempfile::TempDir;

/// The variable with the position in the sequence of ports at which a process starts.
const FIRST_PORT: &str = "OUTRIDER_TEST_FIRST_PORT";

/// Takes `count` positions in the sequence of ports, and returns the first.
fn take_port_positions(count: u32) -> u32 {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let given = env::var(FIRST_PORT).ok().and_then(|first| first.parse().ok());
    // Unrelated processes start at different ports.
    let first: u32 = given.unwrap_or(std::process::id().wrapping_mul(61));
    first.wrapping_add(TAKEN.fetch_add(count, Ordering::Relaxed))
}

/// Gives a child that runs one test a range of ports that this process does not use.
pub fn reserve_ports_for(child: &mut Command) {
    child.env(FIRST_PORT, take_port_positions(32).to_string());
}

/// Ports of 127.0.0.1 that were free a moment ago. They are below the ephemeral range, so outgoing
/// connections do not take them.
pub fn free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    const PORTS: Range<u16> = 10_000..32_000;
    let port = |nth: u32| PORTS.start + (nth % u32::from(PORTS.end - PORTS.start)) as u16;
    // After a mere close, a child that another thread has forked would go on listening.
    let stop = |probe: TcpListener| shutdown(probe, Shutdown::Both);
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).map(stop).is_ok();
    let free: Vec<u16> =
        PORTS.map(|_| port(take_port_positions(1))).filter(is_free).take(count).collect();
    if free.len() < count {
        return Err(Failure::new("no free port"));
    }
    Ok(free)
}

/// Addresses with [`free_ports`].
pub fn free_addresses(count: u8) -> Result<Vec<SocketAddr>, Failure> {
    let ports = free_ports(count.into())?.into_iter();
    Ok(ports.map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect())
}

/// Searches `PATH` for the program.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path).map(|dir| dir.join(program)).find(|path| path.is_file())
}

/// All processes.
pub(crate) fn processes() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}

/// A file of `/proc/PID`. It is empty once the process is gone.
pub(crate) fn process_file(pid: impl Display, name: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default()).into()
}

/// The children of a process.
pub(crate) fn children(parent: Pid) -> impl Iterator<Item = Pid> {
    let line = format!("\nPPid:\t{parent}\n");
    processes().filter(move |pid| process_file(*pid, "status").contains(&line))
}

/// A process's descendants, followed by the process.
pub(crate) fn family(pid: Pid) -> Vec<Pid> {
    children(pid).flat_map(family).chain([pid]).collect()
}

/// A line of a mount table.
pub(crate) struct MountEntry {
    /// The device number, as `MAJOR:MINOR`.
    pub(crate) device: String,
    pub(crate) path: PathBuf,
    /// The type of the file system.
    pub(crate) kind: String,
}

/// The mount table of a process, or of `self`.
pub(crate) fn mounts_of(pid: impl Display) -> Vec<MountEntry> {
    const ESCAPES: [(&str, &str); 4] =
        [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
    let entry = |line: &str| {
        let mut fields = line.split(' ').map(str::to_owned);
        let (device, path) = (fields.nth(2)?, fields.nth(1)?);
        let path = ESCAPES.iter().fold(path, |path, (from, to)| path.replace(from, to));
        let kind = fields.skip_while(|field| field != "-").nth(1)?;
        Some(MountEntry { device, path: path.into(), kind })
    };
    process_file(pid, "mountinfo").lines().filter_map(entry).collect()
}

/// Whether something is mounted at or below `dir`. Reads the mount table, because the mount itself
/// may not respond.
pub fn mounted_below(dir: &Path) -> bool {
    mounts_of("self").iter().any(|mount| mount.path.starts_with(dir))
}

/// Detaches the mount at `dir`, if there is one.
pub(crate) fn detach(dir: &Path) {
    if unmount(dir, UnmountFlags::DETACH) == Err(Errno::PERM) {
        fusermount(dir, "-uz");
    }
}

/// Unmounts without privileges. Returns whether that succeeded.
pub(crate) fn fusermount(dir: &Path, option: &str) -> bool {
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", "30", "fusermount3", option]).arg(dir);
    command.stdin(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|it| it.success())
}

/// A temporary directory. It is removed on drop, unless something is mounted below it.
pub struct Scratch(pub PathBuf, TempDir);

impl Scratch {
    /// A directory in `$TMPDIR`.
    pub fn new(name: &str) -> Result<Scratch, String> {
        Scratch::below(&std::env::temp_dir(), name)
    }

    /// A directory in `/dev/shm`, or an ordinary one if that does not exist.
    pub fn in_memory(name: &str) -> Result<Scratch, String> {
        let memory = Path::new("/dev/shm");
        if memory.is_dir() { Scratch::below(memory, name) } else { Scratch::new(name) }
    }

    fn below(parent: &Path, name: &str) -> Result<Scratch, String> {
        let dir = TempDir::with_prefix_in(format!("outrider-{name}-"), parent)
            .map_err(|error| format!("cannot create a temporary directory: {error}"))?;
        Ok(dir.into())
    }

    /// An empty disk of 64 MiB.
    pub fn disk(&self) -> Result<PathBuf, String> {
        let path = self.0.join("disk");
        let sized = File::create(&path).and_then(|file| file.set_len(64 << 20));
        sized.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(path)
    }
}

impl From<TempDir> for Scratch {
    fn from(dir: TempDir) -> Scratch {
        Scratch(dir.path().to_path_buf(), dir)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Removal would descend into the mounted file system.
        if mounted_below(&self.0) {
            eprintln!("cluster: {} still has a mount; not removing it", self.0.display());
            self.1.disable_cleanup(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::mounted_below;
    use std::path::Path;

    #[test]
    fn mount_points_are_detected() {
        assert!(mounted_below(Path::new("/proc")));
        assert!(!mounted_below(Path::new("/proc/self")));
        assert!(!mounted_below(Path::new("/pro")));
    }
}
