//! The lock that lets one server at a time run in a quorum slot on this host.
//!
//! A server takes each of these that it can, and is refused if another process holds any:
//!
//! | lock | excludes |
//! |---|---|
//! | a byte of `slots.lock` in [`runtime_dir`] | root's servers that share `/run` |
//! | a byte of the block device's node | servers of any user that open the same node |
//! | an abstract socket name | containers that share only the network namespace |
//!
//! A volume in a local file is also covered by [`lock_in_file`](super::lock_in_file).
//!
//! # Invariants
//!
//! * The kernel releases each lock only when the holder's last thread has exited, so none of the
//!   holder's I/O is still in flight, even after SIGKILL.
//! * Any user can bind the socket name. Its owner is ignored only if it provably cannot write to
//!   the device, and another lock is held instead. The name is then bound as soon as it is free.
//! * All three locks apply to one network namespace.

use super::writers::may_write;
use super::{is_local_file, lock_byte, runtime_dir, write_lock};
use crate::sys::log::warn;
use crate::sys::procfs::Process;
use crate::sys::unix_diag::datagram_owner;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::Duration;

const LOCK_FILE: &str = "slots.lock";
/// How often binding is tried when the name's owner vanishes before it can be identified.
const BIND_ATTEMPTS: u32 = 100;
/// Poll interval for a name that another user has bound.
const REBIND_DELAY: Duration = Duration::from_millis(100);

/// The right to run a server in one slot of a volume on this host.
#[derive(Debug)]
pub struct SlotLock {
    _files: Vec<File>,
    _name: Arc<OnceLock<UnixDatagram>>,
}

impl SlotLock {
    /// Takes the lock. `None` if another process holds it.
    ///
    /// # Errors
    ///
    /// If the device cannot be opened, or the system is out of sockets or locks.
    pub fn take(device: &Path, volume: &Super, slot: Slot) -> io::Result<Option<SlotLock>> {
        let (node, byte) = (open_for_lock(device)?, slot_byte(volume, slot)?);
        let is_local_file = is_local_file(&node)?;
        // A user other than root, or a container with a read-only /run, has no lock file.
        let mut files = Vec::from_iter(open_lock_file().ok());
        if node.metadata()?.file_type().is_block_device() {
            files.push(node);
        }
        for file in &files {
            if !lock_byte(file, byte)? {
                return Ok(None);
            }
        }
        let has_other_lock = is_local_file || !files.is_empty();
        let (name, socket) = (slot_name(volume, slot), Arc::new(OnceLock::new()));
        let address = SocketAddr::from_abstract_name(&name)?;
        for _ in 0..BIND_ATTEMPTS {
            match UnixDatagram::bind_addr(&address) {
                Ok(bound) => drop(socket.set(bound)),
                Err(error) if error.kind() != ErrorKind::AddrInUse => return Err(error),
                Err(_) => match datagram_owner(&name) {
                    Ok(None) => continue,
                    Ok(Some(uid)) if has_other_lock && !may_write(uid, device) => {
                        let device = device.display();
                        warn(&format!(
                            "ignoring socket @{name} of user {uid}, which cannot write to {device}"
                        ));
                        let socket = Arc::downgrade(&socket);
                        let thread = thread::Builder::new().name("slot-name".to_owned());
                        thread.spawn(move || bind_when_free(&address, &socket))?;
                    }
                    Ok(Some(_)) | Err(_) => return Ok(None),
                },
            }
            return Ok(Some(SlotLock { _files: files, _name: socket }));
        }
        Ok(None)
    }
}

/// Binds the name once it is free, unless the lock is dropped first.
fn bind_when_free(address: &SocketAddr, socket: &Weak<OnceLock<UnixDatagram>>) {
    while let Some(socket) = socket.upgrade() {
        if let Ok(bound) = UnixDatagram::bind_addr(address) {
            return drop(socket.set(bound));
        }
        drop(socket);
        thread::sleep(REBIND_DELAY);
    }
}

/// Those of `slots` that are locked on this host. Takes no lock itself.
///
/// # Errors
///
/// If `/proc` does not list the sockets.
pub fn slots_held(
    device: &Path,
    volume: &Super,
    slots: impl Iterator<Item = Slot>,
) -> io::Result<Vec<Slot>> {
    let sockets = Process::current().read("net/unix")?;
    let paths = [Path::new(super::RUNTIME_DIR).join(LOCK_FILE), device.to_owned()];
    let files: Vec<File> = paths.iter().filter_map(|path| File::open(path).ok()).collect();
    let mut held = Vec::new();
    for slot in slots {
        let (name, byte) = (slot_name(volume, slot), slot_byte(volume, slot)?);
        let is_locked = |file: &File| {
            let mut lock = write_lock(byte);
            fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok()
                && lock.l_type != libc::F_UNLCK as libc::c_short
        };
        let is_bound = sockets.contains(&format!(" @{name}\n"))
            && datagram_owner(&name)
                .map_or(true, |uid| uid.is_some_and(|uid| may_write(uid, device)));
        if is_bound || files.iter().any(is_locked) {
            held.push(slot);
        }
    }
    Ok(held)
}

fn open_for_lock(device: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(device)
}

fn open_lock_file() -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600);
    options.open(runtime_dir()?.join(LOCK_FILE))
}

/// The offset that represents a slot in this network namespace: a hash of 62 bits.
fn slot_byte(volume: &Super, slot: Slot) -> io::Result<i64> {
    // A kernel without network namespaces has no such link.
    let namespace = match Process::current().namespace("net") {
        Err(error) if error.kind() == ErrorKind::NotFound => 0,
        namespace => namespace?,
    };
    let key = [&namespace.to_le_bytes()[..], &[slot.number()]].concat();
    Ok((u128::from_be_bytes(volume.digest(b"outrider slot byte", &key)) >> 66) as i64)
}

/// The abstract socket name, which must be the same in every release.
fn slot_name(volume: &Super, slot: Slot) -> String {
    let name = volume.digest(b"outrider slot", &[slot.number()]);
    format!("outrider/{:032x}", u128::from_be_bytes(name))
}
