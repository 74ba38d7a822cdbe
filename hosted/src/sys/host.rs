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
//! * Released programs leave the hardware id out. Such names are recognised: [`earlier_name`].
//! * A machine without an id is named after its boot. After a reboot an operator has to confirm
//!   that a server which did not shut down cleanly is gone.

use crate::platform::clock::SystemEntropy;
use blake2::{Blake2s256, Digest};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use outrider_core::format::quorum::{BootId, HostId, Incarnation, Slot};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::Machine;
use outrider_core::quorum::{Exclusion, Identity, Vouched};
use outrider_hal::Entropy;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

mod slot_lock;
mod writers;

pub use slot_lock::{SlotLock, slots_held};

/// Where the machine's id may stand: 32 hexadecimal digits, see machine-id(5).
const MACHINE_ID: [&str; 2] = ["/etc/machine-id", "/var/lib/dbus/machine-id"];
/// The id of the hardware, real or not, for user 0 to read.
const HARDWARE_ID: &str = "/sys/class/dmi/id/product_uuid";

const RUNTIME_DIR: &str = "/run/outrider";

/// Who a voter is that starts here and now.
///
/// # Errors
///
/// If the system doesn't tell its boot's id.
pub fn identity(
    volume: &Super,
    entropy: &mut SystemEntropy,
    vouched: Vouched,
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
        vouched,
        seed: u64::from_le_bytes(seed),
    })
}

/// What this machine is called on a volume, and its boot.
///
/// # Errors
///
/// If the system doesn't tell its boot's id.
pub fn machine(volume: &Super) -> io::Result<Machine> {
    let boot = super::procfs::boot_id()?;
    let boot = parse_id(&boot).ok_or(ErrorKind::InvalidData)?;
    let hardware = fs::read_to_string(HARDWARE_ID).ok().and_then(|id| parse_id(&id));
    let host = name(volume, machine_id().unwrap_or(boot), hardware);
    Ok(Machine { host, boot: BootId(boot) })
}

/// What this host's clock says: milliseconds since 1970, in UTC.
#[must_use]
pub fn clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// What released programs call this machine, if it has an id.
#[must_use]
pub fn earlier_name(volume: &Super) -> Option<HostId> {
    Some(name(volume, machine_id()?, None))
}

fn machine_id() -> Option<[u8; 16]> {
    MACHINE_ID.iter().find_map(|path| parse_id(&fs::read_to_string(path).ok()?))
}

fn name(volume: &Super, machine: [u8; 16], hardware: Option<[u8; 16]>) -> HostId {
    let ids = [Some(machine), hardware];
    let ids: Vec<u8> = ids.into_iter().flatten().flatten().collect();
    HostId(digest(b"outrider host", volume, &ids))
}

/// An id as 32 hexadecimal digits.
#[must_use]
pub fn show_id(id: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}

/// 32 hexadecimal digits, with or without the dashes of a UUID, and not all zero.
fn parse_id(text: &str) -> Option<[u8; 16]> {
    let digits: String = text.trim().chars().filter(|c| *c != '-').collect();
    if digits.len() != 32 || !digits.chars().all(|c| c.is_ascii_hexdigit()) {
        return None;
    }
    let id = u128::from_str_radix(&digits, 16).ok()?;
    (id != 0).then(|| id.to_be_bytes())
}

/// Something that is different on each volume, and that only who can read the volume can make.
fn digest(purpose: &[u8], volume: &Super, what: &[u8]) -> [u8; 16] {
    let mut hash = Blake2s256::new();
    hash.update(purpose);
    hash.update(volume.fsid().to_le_bytes());
    hash.update(volume.fields().cluster_key);
    hash.update(what);
    let digest = hash.finalize();
    std::array::from_fn(|at| digest[at])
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

/// The name under which this host's users of a volume on a block device share their
/// exclusive open to it.
#[must_use]
pub fn claim_name(volume: &Super, device: u64) -> String {
    let name = digest(b"outrider device", volume, &device.to_le_bytes());
    format!("outrider/{:032x}", u128::from_be_bytes(name))
}

/// File systems that no other kernel uses at the same time, so that whoever opens a file meets all
/// locks on it: those of ext, XFS, Btrfs and F2FS, and what is in memory or laid over these.
const LOCAL: [u32; 6] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];
/// Where a volume's file is locked for its slot 0; those of the others follow. Nothing is there.
const SLOT_BYTES: i64 = 1 << 62;

/// What locking a slot in the volume's file has come to.
#[derive(Debug)]
pub enum FileLock {
    /// Nobody who can use the volume has the slot as long as this is open, here or in a process
    /// that it was passed on to. It counts for images that are run from the file too.
    Held(File),
    /// Somebody else has it.
    InUse,
    /// The volume is no file, or other kernels may use it: a lock would prove nothing.
    Unproven,
}

/// Locks a slot in the file that the volume is. As of [`SlotLock`], the system takes the lock back
/// only when the last thread of the last process that holds it has ended.
///
/// # Errors
///
/// If the file can't be opened or locked.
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

fn is_local_file(file: &File) -> io::Result<bool> {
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

fn write_lock(offset: i64) -> libc::flock {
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
    use super::{FileLock, SlotLock, digest, identity, lock_in_file, name, parse_id, slots_held};
    use crate::platform::clock::SystemEntropy;
    use outrider_core::format::quorum::{HostId, Slot};
    use outrider_core::format::super_block::{ClusterLimits, Identity, Super};
    use outrider_core::quorum::{Exclusion, Vouched};
    use outrider_hal::Endpoint;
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
    fn a_host_is_itself_on_one_volume_and_somebody_else_on_another() {
        let mut entropy = SystemEntropy::open().unwrap();
        let mut who = |fsid| {
            identity(&volume(fsid), &mut entropy, Vouched::Nothing, Exclusion::Host).unwrap()
        };
        let (first, second, elsewhere) = (who(1), who(1), who(2));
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
        // As released programs have it.
        assert_eq!(name(None), HostId(digest(b"outrider host", &volume, &[1; 16])));
    }

    #[test]
    fn only_an_id_is_an_id() {
        let id = Some([0xab; 16]);
        assert_eq!(parse_id(&"ab".repeat(16)), id);
        assert_eq!(parse_id("abababab-abab-abab-abab-abababababab\n"), id);
        for wrong in ["", "uninitialized\n", &"0".repeat(32), &"g".repeat(32), &"a".repeat(31)] {
            assert_eq!(parse_id(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_slot_is_held_by_one_at_a_time() {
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
    fn a_slot_of_a_file_is_held_by_one_at_a_time_and_nowhere_else_is_it_said_to_be() {
        let [one, other] = [Slot::new(0).unwrap(), Slot::new(1).unwrap()];
        let file = tempfile::NamedTempFile::new().unwrap();
        let lock = |slot| lock_in_file(file.path(), slot).unwrap();
        let FileLock::Held(held) = lock(one) else { panic!("this is no local file system") };
        assert!(matches!(lock(one), FileLock::InUse));
        assert!(matches!(lock(other), FileLock::Held(_)));
        let passed_on = held.try_clone().unwrap();
        drop(held);
        assert!(matches!(lock(one), FileLock::InUse));
        drop(passed_on);
        assert!(matches!(lock(one), FileLock::Held(_)));
        let device = lock_in_file(std::path::Path::new("/dev/null"), one).unwrap();
        assert!(matches!(device, FileLock::Unproven));
    }
}
