//! This host's identity on a volume, and the locks that keep a second server out of a slot.
//!
//! A server may follow another in its slot only when all I/O of its predecessor has ended. On the
//! same host [`SlotLock`] proves that, so a killed server can restart at once. If the volume is a
//! local file, [`lock_in_file`] proves it for every process that can use the volume.
//!
//! # Invariants
//!
//! * A host's name on a volume survives a reboot and does not reveal the machine id. It is a hash
//!   of that id, the volume's key, and the hardware id if there is one, which a hypervisor changes
//!   for each copy of a virtual machine. Copies without a hardware id must not share a machine id
//!   (`systemd-machine-id-setup`); containers that share one must share the network namespace.
//! * A machine without an id is named after its boot. After a reboot an operator has to confirm
//!   that a server which did not shut down cleanly can no longer write.

use crate::platform::clock::SystemEntropy;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use outrider_core::format::quorum::{BootId, HostId, Incarnation, Slot};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::Machine;
use outrider_core::quorum::{Exclusion, Identity, ManualFence};
use outrider_hal::Entropy;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

mod mount_lock;
mod slot_lock;
mod writers;

pub use mount_lock::MountLock;
pub use slot_lock::{SlotLock, slots_held};

/// The locations of the machine id: 32 hexadecimal digits, see machine-id(5).
const MACHINE_ID: [&str; 2] = ["etc/machine-id", "var/lib/dbus/machine-id"];
/// The id of the physical or virtual hardware. Only root can read it.
const HARDWARE_ID: &str = "/sys/class/dmi/id/product_uuid";

/// The environment variable with a directory in which mounts record their clients, so that a later
/// mount can report their exit. The Kubernetes driver sets it.
pub const CLIENTS_VARIABLE: &str = "OUTRIDER_CLIENTS_DIR";

const RUNTIME_DIR: &str = "/run/outrider";

/// The identity of a server that starts now on this host.
///
/// # Errors
///
/// If the boot id cannot be read.
pub fn identity(
    volume: &Super,
    entropy: &mut SystemEntropy,
    manual_fence: ManualFence,
    exclusion: Exclusion,
) -> io::Result<Identity> {
    let Machine { host, boot } = machine(volume)?;
    let (mut incarnation, mut seed) = ([0; 16], [0; 8]);
    entropy.fill(&mut incarnation);
    entropy.fill(&mut seed);
    Ok(Identity {
        incarnation: Incarnation(incarnation),
        host,
        boot,
        exclusion,
        manual_fence,
        seed: u64::from_le_bytes(seed),
    })
}

/// This host's name on a volume, and its boot id.
///
/// # Errors
///
/// If the boot id cannot be read.
pub fn machine(volume: &Super) -> io::Result<Machine> {
    let boot = super::procfs::boot_id()?;
    let boot = parse_id(&boot).ok_or(ErrorKind::InvalidData)?;
    let host = name(volume, machine_id().unwrap_or(boot), hardware_id());
    Ok(Machine { host, boot: BootId(boot) })
}

/// Whether this host's name includes a hardware id. If not, a clone may have the same name, and
/// cannot be told from an earlier boot.
#[must_use]
pub fn has_hardware_id() -> bool {
    hardware_id().is_some()
}

fn hardware_id() -> Option<[u8; 16]> {
    parse_id(&fs::read_to_string(HARDWARE_ID).ok()?)
}

/// This host's wall clock: milliseconds since 1970, in UTC.
#[must_use]
pub fn clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn machine_id() -> Option<[u8; 16]> {
    machine_id_in(Path::new("/"))
}

/// The machine id of the system with this root directory.
#[must_use]
pub fn machine_id_in(root: &Path) -> Option<[u8; 16]> {
    MACHINE_ID.iter().find_map(|path| parse_id(&fs::read_to_string(root.join(path)).ok()?))
}

fn name(volume: &Super, machine: [u8; 16], hardware: Option<[u8; 16]>) -> HostId {
    let ids = [Some(machine), hardware];
    let ids: Vec<u8> = ids.into_iter().flatten().flatten().collect();
    HostId(volume.digest(b"outrider host", &ids))
}

/// An id as 32 hexadecimal digits.
#[must_use]
pub fn show_id(id: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}

/// Parses 32 hexadecimal digits, with or without the dashes of a UUID. Rejects zero.
fn parse_id(text: &str) -> Option<[u8; 16]> {
    let digits: String = text.trim().chars().filter(|c| *c != '-').collect();
    if digits.len() != 32 || !digits.chars().all(|c| c.is_ascii_hexdigit()) {
        return None;
    }
    let id = u128::from_str_radix(&digits, 16).ok()?;
    (id != 0).then(|| id.to_be_bytes())
}

/// The directory for locks and sockets that only root can use. Created if it is missing.
///
/// # Errors
///
/// If it cannot be created, or another user can write to it.
pub fn runtime_dir() -> io::Result<&'static Path> {
    let dir = Path::new(RUNTIME_DIR);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let found = dir.metadata()?;
    if found.uid() != 0 || found.mode() & 0o022 != 0 {
        return Err(ErrorKind::PermissionDenied.into());
    }
    Ok(dir)
}

/// The socket name through which this host's users of a block device share its exclusive open.
#[must_use]
pub fn exclusive_open_name(volume: &Super, device: u64) -> String {
    let name = volume.digest(b"outrider device", &device.to_le_bytes());
    format!("outrider/{:032x}", u128::from_be_bytes(name))
}

/// A number for the mount of a volume at a canonical path. Every release computes the same one.
#[must_use]
pub fn mount_id(volume: &Super, at: &Path) -> u32 {
    let [a, b, c, d, ..] = volume.digest(b"outrider mount", at.as_os_str().as_encoded_bytes());
    u32::from_le_bytes([a, b, c, d])
}

/// File systems that only one kernel uses at a time, so that every opener of a file sees all its
/// locks: ext, XFS, Btrfs, F2FS, tmpfs and overlayfs.
const LOCAL: [u32; 6] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];
/// The offset of slot 0's lock in a volume's file, far past its data. The other slots follow.
const SLOT_BYTES: i64 = 1 << 62;

/// The result of locking a slot in the volume's file.
#[derive(Debug)]
pub enum FileLock {
    /// No other user of the volume can take the slot while this file is open, here or in a process
    /// that inherited it. This also covers server images that run from the file.
    Held(File),
    /// Another process holds the lock.
    InUse,
    /// The volume is not a file, or other kernels may use it, so a lock would prove nothing.
    Unproven,
}

/// Locks a slot in the volume's file. As with [`SlotLock`], the kernel releases the lock only when
/// the last thread of the last holder has exited.
///
/// # Errors
///
/// If the file cannot be opened or locked.
pub fn lock_in_file(path: &Path, slot: Slot) -> io::Result<FileLock> {
    let file = File::options().read(true).write(true).open(path)?;
    if !is_local_file(&file)? {
        return Ok(FileLock::Unproven);
    }
    match lock_byte(&file, SLOT_BYTES + i64::from(slot.number()))? {
        true => Ok(FileLock::Held(file)),
        false => Ok(FileLock::InUse),
    }
}

/// Whether it is a regular file in a file system of this host alone.
///
/// # Errors
///
/// If the file cannot be examined.
pub fn is_local_file(file: &File) -> io::Result<bool> {
    let local = u32::try_from(rustix::fs::fstatfs(file)?.f_type).is_ok_and(|t| LOCAL.contains(&t));
    Ok(local && file.metadata()?.is_file())
}

/// Locks one byte for as long as the file stays open. Returns false if it is locked already.
fn lock_byte(file: &File, offset: i64) -> io::Result<bool> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&write_lock(offset))) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn write_lock(offset: i64) -> libc::flock {
    libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: offset,
        l_len: 1,
        l_pid: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::{FileLock, SlotLock, identity, lock_in_file, name, parse_id, slots_held};
    use crate::platform::clock::SystemEntropy;
    use outrider_core::format::quorum::{HostId, Slot};
    use outrider_core::format::super_block::{ClusterLimits, Identity, Super};
    use outrider_core::quorum::{Exclusion, ManualFence};
    use outrider_hal::Endpoint;
    use std::assert_matches;
    use std::net::Ipv4Addr;

    fn volume(fsid: u64) -> Super {
        let addr = Ipv4Addr::LOCALHOST.to_ipv6_mapped();
        Super::new(&Identity {
            fsid,
            uuid: [1; 16],
            label: [0; 64],
            blocks: 1 << 20,
            crc_seed: 1,
            name_key: [0; 16],
            cluster_key: std::array::from_fn(|at| at as u8),
            voters: [Some(Endpoint { addr, port: 1 }); 7],
            limits: ClusterLimits::standard(),
        })
        .unwrap()
    }

    #[test]
    fn host_id_is_stable_on_a_volume_and_differs_between_volumes() {
        let mut entropy = SystemEntropy::open().unwrap();
        let mut identify = |fsid| {
            identity(&volume(fsid), &mut entropy, ManualFence::None, Exclusion::Host).unwrap()
        };
        let (first, second, elsewhere) = (identify(1), identify(1), identify(2));
        assert_eq!((first.host, first.boot), (second.host, second.boot));
        assert_ne!(first.incarnation, second.incarnation);
        assert_ne!(first.host, elsewhere.host);
    }

    #[test]
    fn copies_of_a_machine_on_other_hardware_have_other_names() {
        let volume = volume(1);
        let name = |hardware| name(&volume, [1; 16], hardware);
        assert_ne!(name(Some([2; 16])), name(Some([3; 16])));
        assert_ne!(name(Some([2; 16])), name(None));
        // Stored volumes have such names of machines without a hardware id.
        assert_eq!(name(None), HostId(volume.digest(b"outrider host", &[1; 16])));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        let id = Some([0xab; 16]);
        assert_eq!(parse_id(&"ab".repeat(16)), id);
        assert_eq!(parse_id("abababab-abab-abab-abab-abababababab\n"), id);
        for wrong in ["", "uninitialized\n", &"0".repeat(32), &"g".repeat(32), &"a".repeat(31)] {
            assert_eq!(parse_id(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn slot_lock_is_exclusive() {
        let [one, other] = [Slot::new(0).unwrap(), Slot::new(1).unwrap()];
        let volume = volume(u64::from(std::process::id()));
        let file = tempfile::NamedTempFile::new().unwrap();
        let take = |slot| SlotLock::take(file.path(), &volume, slot).unwrap();
        let held = take(one);
        assert!(held.is_some());
        assert_eq!(slots_held(file.path(), &volume, [one, other].into_iter()).unwrap(), [one]);
        assert!(take(one).is_none());
        assert!(take(other).is_some());
        drop(held);
        assert!(take(one).is_some());
    }

    #[test]
    fn slot_lock_in_a_file_is_exclusive_and_unproven_on_a_device() {
        let [one, other] = [Slot::new(0).unwrap(), Slot::new(1).unwrap()];
        let file = tempfile::NamedTempFile::new().unwrap();
        let lock = |slot| lock_in_file(file.path(), slot).unwrap();
        let FileLock::Held(held) = lock(one) else { panic!("not a local file system") };
        assert_matches!(lock(one), FileLock::InUse);
        assert_matches!(lock(other), FileLock::Held(_));
        let passed_on = held.try_clone().unwrap();
        drop(held);
        assert_matches!(lock(one), FileLock::InUse);
        drop(passed_on);
        assert_matches!(lock(one), FileLock::Held(_));
        let device = lock_in_file(std::path::Path::new("/dev/null"), one).unwrap();
        assert_matches!(device, FileLock::Unproven);
    }
}
