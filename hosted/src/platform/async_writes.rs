//! The proof that a process has no asynchronous write in flight.
//!
//! An io_uring write can outlive its process. But it holds a reference to its open file
//! description, and Linux releases a description's locks only with the last reference.
//!
//! # Invariants
//!
//! * Every asynchronous write goes through an [`AsyncWriter`], whose description has a lock for as
//!   long as it exists. So if a [`WriteProbe`] finds no lock, no such write is in flight.
//! * The description also has the flock(2) lock that keeps `mkfs`, `tune` and `repair` away.
//! * A descriptor that leaks to a child makes that result late, never early.

use crate::platform::write_barrier::WriteBarrier;
use crate::sys::bundle;
use crate::sys::host::write_lock;
use crate::sys::procfs::Process;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_getfl, flock};
use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

/// The first byte that may be locked. The locks of slots and of reservations lie below it.
const FIRST_BYTE: i64 = (1 << 62) + (1 << 32);
const END_BYTE: i64 = FIRST_BYTE + (1 << 32);

/// The device, opened for asynchronous writes only.
#[derive(Debug)]
pub struct AsyncWriter {
    pub(super) file: File,
    pub(super) barrier: Arc<WriteBarrier>,
}

/// Another description of the same inode, through which any process can test the writer's lock.
#[derive(Debug, Serialize, Deserialize)]
pub struct WriteProbe {
    #[serde(rename = "device", with = "bundle::descriptor")]
    file: File,
    byte: i64,
}

impl AsyncWriter {
    /// Opens a device again, and locks a random byte. Its writes pass through `barrier`.
    pub fn open(device: &File, barrier: Arc<WriteBarrier>) -> io::Result<(Self, WriteProbe)> {
        let path = Process::current().path(&format!("fd/{}", device.as_raw_fd()));
        let flags = fcntl_getfl(device)? & OFlags::DIRECT | OFlags::RDWR | OFlags::CLOEXEC;
        let (file, mut random) =
            (File::from(rustix::fs::open(&path, flags, Mode::empty())?), [0; 4]);
        getrandom(&mut random, GetRandomFlags::empty())?;
        let byte = FIRST_BYTE + i64::from(u32::from_ne_bytes(random));
        fcntl(&file, FcntlArg::F_OFD_SETLK(&write_lock(byte)))?;
        flock(&file, FlockOperation::NonBlockingLockShared)?;
        let probe = WriteProbe { file: File::open(path)?, byte };
        match probe.is_drained()? {
            true => Err(io::Error::other("the device's file system ignores locks")),
            false => Ok((AsyncWriter { file, barrier }, probe)),
        }
    }
}

impl WriteProbe {
    /// Whether the writer is closed, and all its writes have ended.
    pub fn is_drained(&self) -> io::Result<bool> {
        is_unlocked(&self.file, self.byte..self.byte + 1)
    }
}

/// A test of all writers that have opened one inode, except for the caller's own.
#[derive(Debug)]
pub struct OtherWriters {
    file: File,
    own_byte: i64,
}

impl OtherWriters {
    /// `own` is the probe of the caller's writer on this device, if it has one.
    pub fn open(device: &Path, own: Option<&WriteProbe>) -> io::Result<OtherWriters> {
        let file = own.map_or_else(|| File::open(device), |own| own.file.try_clone())?;
        Ok(OtherWriters { file, own_byte: own.map_or(END_BYTE, |own| own.byte) })
    }

    /// The inode's file system and number. Another node of the same device has other locks.
    pub fn inode(&self) -> io::Result<(u64, u64)> {
        self.file.metadata().map(|found| (found.dev(), found.ino()))
    }

    /// Whether they are all closed, and all their writes have ended.
    pub fn are_drained(&self) -> io::Result<bool> {
        Ok(is_unlocked(&self.file, FIRST_BYTE..self.own_byte)?
            && is_unlocked(&self.file, self.own_byte + 1..END_BYTE)?)
    }
}

fn is_unlocked(file: &File, bytes: Range<i64>) -> io::Result<bool> {
    if bytes.is_empty() {
        return Ok(true);
    }
    let mut lock = write_lock(bytes.start);
    (lock.l_type, lock.l_len) = (libc::F_RDLCK as libc::c_short, bytes.end - bytes.start);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
    Ok(lock.l_type == libc::F_UNLCK as libc::c_short)
}
