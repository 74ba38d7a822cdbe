//! The exclusive open of a block device, shared by this host's servers and mounts of one volume.
//!
//! The first process opens the device with `O_EXCL`, as a mounted file system does, so that mkfs,
//! mount(8), pvcreate and wipefs are refused. Later processes receive that same open file:
//!
//! ```text
//!   first                                    next
//!     |  opens the device exclusively          |
//!     |  listens at the claim's name           |  gets EBUSY, and connects to that name
//!     |<---------------------------------------|
//!     |   the open file, the listening socket  |
//!     |--------------------------------------->|  now shares both
//!   exits, cleanly or not                      |  keeps the device, and serves later processes
//! ```
//!
//! # Invariants
//!
//! * The device stays claimed from the first process to the last: the kernel closes the open file
//!   only when no process has it.
//! * Every process that has the open file also has the listening socket, and served on it.
//! * Descriptors are exchanged only with processes of the same user, or of root.
//! * The socket has an abstract name, which any user can bind. If
//!   another process has it, root listens in the [runtime directory](runtime_dir) instead, and
//!   other users share nothing. The claim itself never depends on the name.

use outrider_hosted::platform::clock::Polling;
use outrider_hosted::sys::host::runtime_dir;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType, bind, connect,
    listen, recvmsg, sendmsg, socket_with, sockopt::socket_peercred,
};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a holder to pass the descriptors.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a failed accept.
const ACCEPT_DELAY: Duration = Duration::from_secs(1);

/// How long an exiting process may keep the name after it has closed the device.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Poll interval for that.
const BIND_DELAY: Duration = Duration::from_millis(20);

/// A share in the exclusive open, held until the process exits.
#[derive(Debug)]
pub(crate) struct Claim(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    device: File,
    listener: UnixListener,
}

/// The result of an attempt to claim a device.
#[derive(Debug)]
pub(crate) enum ClaimResult {
    /// The device is claimed.
    Taken(Claim),
    /// The holder does not share the device: it is another program, belongs to another user, or is
    /// in another network namespace, which has its own socket names.
    Refused,
    /// A holder that would share the device does not respond, or is exiting.
    Retry,
}

impl Claim {
    /// Tries to claim a block device, or to join the processes that share it under this name.
    ///
    /// # Errors
    ///
    /// If the device cannot be opened, or a socket cannot be created.
    pub(crate) fn try_take(device: &Path, name: &str) -> io::Result<ClaimResult> {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(OFlags::EXCL.bits().cast_signed());
        let shared = match options.open(device) {
            Ok(device) => Shared { device, listener: listen_at(name)? },
            Err(error) if error.raw_os_error() == Some(Errno::BUSY.raw_os_error()) => {
                let Some(holder) = find_holder(name) else { return Ok(ClaimResult::Refused) };
                let Some(shared) = receive(&holder)? else { return Ok(ClaimResult::Retry) };
                shared
            }
            Err(error) => return Err(error),
        };
        Claim::of(shared.device, shared.listener).map(ClaimResult::Taken)
    }

    /// The share of a process that has both descriptors.
    ///
    /// # Errors
    ///
    /// If no thread can be started.
    pub(crate) fn of(device: File, listener: UnixListener) -> io::Result<Claim> {
        let shared = Arc::new(Shared { device, listener });
        let served = Arc::clone(&shared);
        std::thread::Builder::new().name("claim".to_owned()).spawn(move || serve(&served))?;
        Ok(Claim(shared))
    }

    /// The socket on which later processes get their shares.
    #[must_use]
    pub(crate) fn listener(&self) -> &UnixListener {
        &self.0.listener
    }

    /// The device, open for reading.
    #[must_use]
    pub(crate) fn device(&self) -> &File {
        &self.0.device
    }
}

/// Creates the socket to which later processes connect. Only the holder of the exclusive open calls
/// this, so any other socket of this name is stale or foreign.
fn listen_at(name: &str) -> io::Result<UnixListener> {
    let address = SocketAddr::from_abstract_name(name)?;
    let polling = Polling::start(EXIT_TIMEOUT, BIND_DELAY);
    loop {
        match UnixListener::bind_addr(&address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => return bound,
        }
        if !polling.pause() {
            break;
        }
    }
    let private = private_path(name).and_then(|path| {
        // If a stale socket cannot be removed, binding fails.
        let _ = std::fs::remove_file(&path);
        UnixListener::bind(path)
    });
    private.or_else(|_| {
        let socket = stream_socket()?;
        bind(&socket, &SocketAddrUnix::new_unnamed())?;
        listen(&socket, 0)?;
        Ok(socket.into())
    })
}

fn private_path(name: &str) -> io::Result<PathBuf> {
    Ok(runtime_dir()?.join(name.replace('/', "-")))
}

fn stream_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?)
}

/// A connection to a trusted process that shares the device, if there is one.
fn find_holder(name: &str) -> Option<UnixStream> {
    let private = private_path(name).ok().and_then(|path| SocketAddrUnix::new(path).ok());
    let public = SocketAddrUnix::new_abstract_name(name.as_bytes()).ok();
    [private, public].into_iter().flatten().find_map(|address| {
        let stream = UnixStream::from(stream_socket().ok()?);
        // This also limits the wait for a listener whose backlog is full.
        stream.set_write_timeout(Some(HOLDER_TIMEOUT)).ok()?;
        connect(&stream, &address).ok()?;
        is_trusted(&stream).then_some(stream)
    })
}

/// Passes the descriptors to each process that connects, until this process exits.
fn serve(shared: &Shared) {
    loop {
        match shared.listener.accept() {
            // A send fails only if the peer has disconnected.
            Ok((peer, _)) => drop(send(shared, &peer)),
            Err(_) => std::thread::sleep(ACCEPT_DELAY),
        }
    }
}

/// Whether the other end belongs to a user that may share the device.
fn is_trusted(other: &UnixStream) -> bool {
    let own = rustix::process::geteuid();
    socket_peercred(other).is_ok_and(|peer| peer.uid == own || peer.uid.is_root())
}

fn send(shared: &Shared, peer: &UnixStream) -> io::Result<()> {
    if !is_trusted(peer) {
        return Ok(());
    }
    let both = [shared.device.as_fd(), shared.listener.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&both));
    sendmsg(peer, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives the descriptors from a holder. Returns `None` if it exits or times out.
fn receive(holder: &UnixStream) -> io::Result<Option<Shared>> {
    holder.set_read_timeout(Some(HOLDER_TIMEOUT))?;
    let mut byte = [0; 1];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut slices = [IoSliceMut::new(&mut byte)];
    if recvmsg(holder, &mut slices, &mut control, RecvFlags::CMSG_CLOEXEC).is_err() {
        return Ok(None);
    }
    let mut both = control.drain().flat_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => files.collect::<Vec<OwnedFd>>(),
        _ => Vec::new(),
    });
    let (device, listener) = (both.next(), both.next());
    Ok(device.zip(listener).map(|(device, listener)| Shared {
        device: File::from(device),
        listener: UnixListener::from(listener),
    }))
}
