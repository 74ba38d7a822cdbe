//! The exclusive open of a block device, shared by this host's servers and mounts of one volume.
//!
//! The first process opens the device with `O_EXCL`, as a mounted file system does, so that mkfs,
//! mount(8), pvcreate and wipefs are refused. Later processes receive that same open file:
//!
//! ```text
//!   first                                    next
//!     |  opens the device exclusively          |
//!     |  listens at the claim's name           |  can't open it exclusively, and asks there
//!     |<---------------------------------------|
//!     |   the open file, the listening socket  |
//!     |--------------------------------------->|  has what the first has
//!   ends, however it does                      |  the device stays taken, and the next is answered
//! ```
//!
//! # Invariants
//!
//! * The device stays claimed from the first process to the last: the kernel closes the open file
//!   only when no process has it.
//! * Every process that has the open file also has the listening socket, and answers on it.
//! * Descriptors are exchanged only with processes of the same user, or of root.
//! * The socket has an abstract name, which released programs use too, and which any user can bind.
//!   If another process has it, root listens in the [runtime directory](runtime_dir) instead, and
//!   other users share nothing. The claim itself never depends on the name.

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
use std::time::{Duration, Instant};

/// How long one who has the device may take to hand it on.
const ANSWER: Duration = Duration::from_secs(2);
/// The pause after a connection that the system couldn't give.
const PAUSE: Duration = Duration::from_secs(1);

/// How long an exiting process may keep the name after it has closed the device.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Poll interval for that.
const BIND_DELAY: Duration = Duration::from_millis(20);

/// A part in the device, until the process ends.
#[derive(Debug)]
pub(crate) struct Claim(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    device: File,
    listener: UnixListener,
}

/// What trying to get a part has come to.
#[derive(Debug)]
pub(crate) enum Tried {
    /// It is here.
    Taken(Claim),
    /// Somebody has the device who hands nothing on: another program, another user, or one in
    /// another network namespace, where the name is another.
    Refused,
    /// Somebody has it who would hand it on, and doesn't answer; or somebody is just leaving.
    Again,
}

impl Claim {
    /// Tries to claim a block device, or to join the processes that share it under this name.
    ///
    /// # Errors
    ///
    /// If the device can't be opened, or the system has no sockets to give.
    pub(crate) fn try_take(device: &Path, name: &str) -> io::Result<Tried> {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(OFlags::EXCL.bits().cast_signed());
        let shared = match options.open(device) {
            Ok(device) => Shared { device, listener: listen_at(name)? },
            Err(error) if error.raw_os_error() == Some(Errno::BUSY.raw_os_error()) => {
                let Some(holder) = find_holder(name) else { return Ok(Tried::Refused) };
                let Some(shared) = receive(&holder)? else { return Ok(Tried::Again) };
                shared
            }
            Err(error) => return Err(error),
        };
        let shared = Arc::new(shared);
        let answers = Arc::clone(&shared);
        std::thread::Builder::new().name("claim".to_owned()).spawn(move || answer(&answers))?;
        Ok(Tried::Taken(Claim(shared)))
    }

    /// The device, open for reading.
    #[must_use]
    pub(crate) fn device(&self) -> &File {
        &self.0.device
    }
}

/// The socket on which later processes ask. Only the holder of the exclusive open calls this, so
/// any other socket of this name is stale or foreign.
fn listen_at(name: &str) -> io::Result<UnixListener> {
    let (address, until) = (SocketAddr::from_abstract_name(name)?, Instant::now() + EXIT_TIMEOUT);
    while Instant::now() < until {
        match UnixListener::bind_addr(&address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => std::thread::sleep(BIND_DELAY),
            bound => return bound,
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
        stream.set_write_timeout(Some(ANSWER)).ok()?;
        connect(&stream, &address).ok()?;
        is_trusted(&stream).then_some(stream)
    })
}

/// Hands on what it has to whoever asks, as long as the process lives.
fn answer(shared: &Shared) {
    loop {
        match shared.listener.accept() {
            // Who has gone again needs nothing.
            Ok((asking, _)) => drop(send(shared, &asking)),
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
}

/// Whether the other end belongs to a user who may share the device.
fn is_trusted(other: &UnixStream) -> bool {
    let own = rustix::process::geteuid();
    socket_peercred(other).is_ok_and(|peer| peer.uid == own || peer.uid.is_root())
}

fn send(shared: &Shared, asking: &UnixStream) -> io::Result<()> {
    if !is_trusted(asking) {
        return Ok(());
    }
    let both = [shared.device.as_fd(), shared.listener.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&both));
    sendmsg(asking, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// What somebody who has the device hands on. None if that ends, or takes too long.
fn receive(holder: &UnixStream) -> io::Result<Option<Shared>> {
    holder.set_read_timeout(Some(ANSWER))?;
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
