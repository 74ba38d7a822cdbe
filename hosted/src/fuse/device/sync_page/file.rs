//! The backing file of the loop device: a FUSE file system whose root is one page of zeros.
//!
//! It appears in no mount table, and ends when the loop device is detached.

use super::SyncPage;
use crate::fuse::device::Device;
use crate::fuse::device::clone::clone_channel;
use crate::fuse::wire::{self, AttrOut, GetattrOut, InHeader, InitIn, InitOut, OpenOut};
use crate::fuse::wire::{OutHeader, ReadIn, WriteIn, WriteOut, opcode};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::{Errno, ioctl_fionbio, read, write};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use rustix::mount::{fsconfig_create, fsconfig_set_string, fsmount, fsopen};
use rustix::param::page_size;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Weak};
use zerocopy::{FromBytes, IntoBytes};

/// The oldest protocol that the mount supports, which is that of Linux 5.11.
const MINOR: u32 = 33;
/// The kernel wants this much room for a request, besides the data of a write.
const REQUEST_BYTES: usize = 8192;

/// Creates the file system. Returns its connection and its mount.
pub(super) fn mount() -> io::Result<(OwnedFd, OwnedFd)> {
    let connection = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;

    let fd = connection.as_raw_fd().to_string();
    for (key, value) in [("fd", &*fd), ("rootmode", "100000"), ("user_id", "0"), ("group_id", "0")]
    {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;

    let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    Ok((connection, mount))
}

/// Starts the thread that serves the file until its connection ends.
pub(super) fn start_server(page: Arc<SyncPage>) -> io::Result<()> {
    let channel = clone_channel(&page.connection)?;
    ioctl_fionbio(&channel, true)?;
    std::thread::Builder::new().name("sync-page".to_owned()).spawn(move || {
        // A successor has yet to attach its mount, and a write may be waiting already.
        if super::locked(&page.writer).is_some() {
            page.mount.wait();
        }
        serve(&page, &channel);
    })?;
    Ok(())
}

fn serve(page: &SyncPage, channel: &OwnedFd) {
    let mut message = vec![0; REQUEST_BYTES + page_size()];
    loop {
        // The read reports any error of the connection.
        let _ = poll(&mut [PollFd::new(channel, PollFlags::IN)], None);

        // A reload waits for the request in hand, and leaves later ones to the next program.
        let mount = page.mount.get().and_then(Weak::upgrade);
        let _busy = mount.as_deref().map(Device::await_reading);

        let len = match read(channel, &mut message) {
            Ok(len) => len,
            Err(Errno::AGAIN | Errno::NOENT | Errno::INTR) => continue,
            Err(_) => return,
        };
        let Ok((header, body)) = InHeader::read_from_prefix(&message[..len]) else { continue };
        if !matches!(header.opcode, opcode::FORGET | opcode::BATCH_FORGET | opcode::INTERRUPT) {
            let sync = || page.on_write(mount.as_ref().ok_or(Errno::IO)?);
            send(channel, header.unique, answer(header.opcode, body, sync));
        }
    }
}

/// The body of the reply to a request. A write succeeds if `sync` does.
fn answer(
    code: u32,
    body: &[u8],
    sync: impl FnOnce() -> Result<(), Errno>,
) -> Result<Vec<u8>, Errno> {
    let size = page_size() as u64;
    match code {
        opcode::INIT => {
            let InitIn { major, .. } = parse(body)?;
            let max_write = size as u32;
            Ok(InitOut { major, minor: MINOR, max_write, ..InitOut::default() }.as_bytes().into())
        }
        opcode::GETATTR => {
            let mode = FileType::RegularFile.as_raw_mode() | (Mode::RUSR | Mode::WUSR).bits();
            let attr = AttrOut { ino: 1, size, mode, nlink: 1, ..AttrOut::default() };
            let attr_valid = u32::MAX.into();
            Ok(GetattrOut { attr_valid, attr, ..GetattrOut::default() }.as_bytes().into())
        }
        opcode::OPEN => {
            let open_flags = wire::FOPEN_KEEP_CACHE | wire::FOPEN_NOFLUSH;
            Ok(OpenOut { open_flags, ..OpenOut::default() }.as_bytes().into())
        }
        // udev reads each new block device.
        opcode::READ => {
            let read: ReadIn = parse(body)?;
            Ok(vec![0; size.saturating_sub(read.offset).min(read.size.into()) as usize])
        }
        opcode::WRITE => {
            let write: WriteIn = parse(body)?;
            sync()?;
            Ok(WriteOut { size: write.size, padding: 0 }.as_bytes().into())
        }
        opcode::RELEASE => Ok(Vec::new()),
        _ => Err(Errno::NOSYS),
    }
}

fn parse<T: FromBytes>(body: &[u8]) -> Result<T, Errno> {
    T::read_from_prefix(body).map(|(record, _)| record).map_err(|_| Errno::INVAL)
}

fn send(channel: &OwnedFd, unique: u64, result: Result<Vec<u8>, Errno>) {
    let error = result.as_ref().err().map_or(0, |errno| -errno.raw_os_error());
    let body = result.unwrap_or_default();
    let header = OutHeader { len: (size_of::<OutHeader>() + body.len()) as u32, error, unique };

    // An error means that the connection has ended.
    let _ = write(channel, &[header.as_bytes(), &body].concat());
}
