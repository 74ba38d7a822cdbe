//! A mounted volume, and the transport of calls to its mount.

use crate::call::{Call, IOCTL_BYTES, PAGE_BYTES, ReplyRecord, Token};
use crate::error::{Error, Result};
use crate::sys;
use crate::xattr::{
    self, HELD_XATTR, IDENTITY_XATTR, IdentityRecord, PID_XATTR, SAVED_XATTR, SPACE_XATTR,
    TOKEN_XATTR, UNCHECKED_XATTR_PREFIX,
};
use outrider_core::crc32c::crc32c;
use outrider_core::format::features::{
    INCOMPAT_ARCHIVE, INCOMPAT_CHECKSUMS, INCOMPAT_CLONES, INCOMPAT_CLOSED,
    INCOMPAT_METADATA_QUOTAS, INCOMPAT_QUOTAS,
};
use outrider_core::format::{BLOCK_BYTES, Ino};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Statx, StatxAttributes, StatxFlags, statx};
use rustix::io::Errno;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use zerocopy::FromBytes;

/// The most attempts to read something that changes meanwhile.
pub(crate) const TRIES: u32 = 10;

/// A mount of an Outrider volume.
///
/// The first call by inode number opens the mount point, which keeps the mount busy until the
/// `Volume` is dropped. Feeds, paths, identity and space do not.
#[derive(Debug)]
pub struct Volume {
    root: PathBuf,
    /// The device number of its files.
    device: (u32, u32),
    fd: OnceLock<OwnedFd>,
}

/// The identity of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The UUID, as blkid(8) shows it.
    pub uuid: [u8; 16],
    /// The file system ID, as `outrider statfs` shows it.
    pub fsid: u64,
    /// A hash of the cluster key, which does not reveal the key. A copy of the device that has got
    /// a key of its own has another.
    pub key_hash: [u8; 32],
    /// The volume has the feature `archive`.
    pub has_archive: bool,
    /// The volume has the feature `quotas`.
    pub has_quotas: bool,
    /// The volume has the feature `metadata-quotas`.
    pub has_metadata_quotas: bool,
    /// The volume has the feature `checksums`.
    pub has_checksums: bool,
    /// The volume has the feature `clones`.
    pub has_clones: bool,
    /// The volume is closed: any file may show the data of another, and must not replace a copy.
    pub is_closed: bool,
}

/// The space of a volume, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Its size.
    pub bytes: u64,
    /// The part that files can still take.
    pub bytes_free: u64,
}

/// What the kernel knows of a file without asking its file system.
fn cached_stat(dir: BorrowedFd<'_>, path: &Path) -> Result<Statx> {
    Ok(statx(dir, path, AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH, StatxFlags::INO)?)
}

impl Volume {
    /// The mount that contains `path`.
    pub fn open(path: impl AsRef<Path>) -> Result<Volume> {
        let path = path.as_ref().canonicalize()?;
        for root in path.ancestors() {
            let stat = cached_stat(CWD, root)?;
            if !stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
                continue;
            }
            return match xattr::try_value(root, &format!("{UNCHECKED_XATTR_PREFIX}{PID_XATTR}")) {
                Ok(_) => {
                    let device = (stat.stx_dev_major, stat.stx_dev_minor);
                    Ok(Volume { root: root.to_owned(), device, fd: OnceLock::new() })
                }
                Err(Errno::OPNOTSUPP | Errno::NODATA) => Err(Error::NotOutrider),
                Err(errno) => Err(errno.into()),
            };
        }
        Err(Error::NotOutrider)
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.root
    }

    /// The volume's identity. Only root may read it.
    pub fn identity(&self) -> Result<Identity> {
        let bytes = xattr::value(&self.root, IDENTITY_XATTR)?;
        let (record, _) = IdentityRecord::read_from_prefix(&bytes).map_err(|_| Error::Malformed)?;
        let IdentityRecord { uuid, fsid, features, key_hash } = record;
        let [has_archive, has_quotas, has_metadata_quotas, is_closed] =
            [INCOMPAT_ARCHIVE, INCOMPAT_QUOTAS, INCOMPAT_METADATA_QUOTAS, INCOMPAT_CLOSED]
                .map(|bit| features.get() & bit != 0);
        Ok(Identity {
            uuid,
            fsid: fsid.get(),
            key_hash,
            has_archive,
            has_quotas,
            has_metadata_quotas,
            has_checksums: features.get() & INCOMPAT_CHECKSUMS != 0,
            has_clones: features.get() & INCOMPAT_CLONES != 0,
            is_closed,
        })
    }

    /// The volume's size and free space, whatever quota limits the mount point has.
    pub fn space(&self) -> Result<Space> {
        // This updates the figures, but shows those of the project if the mount point is in one.
        rustix::fs::statvfs(&self.root)?;
        let parse = |value: &[u8]| -> Option<(u64, u64)> {
            let (all, free) = str::from_utf8(value).ok()?.split_once(' ')?;
            all.parse().ok().zip(free.parse().ok())
        };
        let name = format!("{UNCHECKED_XATTR_PREFIX}{SPACE_XATTR}");
        let (all, free) = parse(&xattr::try_value(&self.root, &name)?).ok_or(Error::Malformed)?;
        let unit = BLOCK_BYTES as u64;
        Ok(Space { bytes: all.saturating_mul(unit), bytes_free: free.saturating_mul(unit) })
    }

    /// The bytes that clones save, as of the last [`space`](Self::space) or later. `None` if the
    /// volume lacks the feature `clones`.
    pub fn bytes_saved(&self) -> Result<Option<u64>> {
        self.optional_bytes(SAVED_XATTR)
    }

    /// The bytes that snapshots hold or reserve, likewise. `None` without the feature `snapshots`.
    pub fn bytes_held(&self) -> Result<Option<u64>> {
        self.optional_bytes(HELD_XATTR)
    }

    /// Whether a mount option keeps some snapshots out of `.snapshots`, even for root.
    pub fn hides_snapshots(&self) -> Result<bool> {
        let name = format!("{UNCHECKED_XATTR_PREFIX}{}", xattr::HIDES_SNAPSHOTS_XATTR);
        match xattr::try_value(&self.root, &name) {
            Err(Errno::OPNOTSUPP | Errno::NODATA) => Ok(false),
            value => Ok(value? == b"1"),
        }
    }

    /// Reports that an archive agent cannot do its work, so that `outrider status` shows it on all
    /// hosts. The volume is degraded for ten minutes after each call. The message is cut after 96
    /// bytes. Needs root.
    pub fn report_archiver_fault(&self, message: &str) -> Result<()> {
        let (name, flags) = (xattr::ARCHIVER_FAULT_XATTR, rustix::fs::XattrFlags::empty());
        Ok(rustix::fs::setxattr(&self.root, name, message.as_bytes(), flags)?)
    }

    /// Reads an attribute with a number of blocks, which a volume has only with its feature.
    fn optional_bytes(&self, name: &str) -> Result<Option<u64>> {
        let name = format!("{UNCHECKED_XATTR_PREFIX}{name}");
        let value = match xattr::try_value(&self.root, &name) {
            Err(Errno::NODATA) => return Ok(None),
            value => value?,
        };
        let blocks = str::from_utf8(&value).ok().and_then(|text| text.parse::<u64>().ok());
        Ok(Some(blocks.ok_or(Error::Malformed)?.saturating_mul(BLOCK_BYTES as u64)))
    }

    /// The inode number of a file, which must be in this mount. Follows symlinks. Unlike stat(2),
    /// this does not fetch the file's attributes.
    pub fn ino_at(&self, path: impl AsRef<Path>) -> Result<Ino> {
        self.own_ino(&cached_stat(CWD, path.as_ref())?)
    }

    /// The same for an open file.
    pub fn ino_of(&self, file: impl AsFd) -> Result<Ino> {
        self.own_ino(&cached_stat(file.as_fd(), Path::new(""))?)
    }

    fn own_ino(&self, stat: &Statx) -> Result<Ino> {
        let is_own = (stat.stx_dev_major, stat.stx_dev_minor) == self.device;
        is_own.then_some(Ino(stat.stx_ino)).ok_or(Error::NotOutrider)
    }

    /// A descriptor of the mount point.
    pub(crate) fn fd(&self) -> Result<BorrowedFd<'_>> {
        if let Some(fd) = self.fd.get() {
            return Ok(fd.as_fd());
        }
        let fd = rustix::fs::open(&self.root, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        self.ino_of(&fd)?;
        Ok(self.fd.get_or_init(|| fd).as_fd())
    }

    /// Makes a call on the mount point, and returns its result.
    pub(crate) fn call(&self, call: &Call<'_>) -> Result<Vec<u8>> {
        self.exchange(self.fd()?, call)
    }

    /// Makes a call on an open file of the mount.
    pub(crate) fn call_on(&self, file: impl AsFd, call: &Call<'_>) -> Result<Vec<u8>> {
        self.ino_of(&file)?;
        self.exchange(file.as_fd(), call)
    }

    /// Makes a call once for each part of its result.
    fn exchange(&self, fd: BorrowedFd<'_>, call: &Call<'_>) -> Result<Vec<u8>> {
        let part = |skip| self.part(fd, skip, |token| call.emit(skip, token));
        for _ in 0..TRIES {
            let (whole, mut bytes) = part(0)?;
            while bytes.len() < whole.len.get() as usize {
                match part(bytes.len() as u32)? {
                    (again, part) if again == whole => bytes.extend(part),
                    _ => break,
                }
            }
            if bytes.len() == whole.len.get() as usize && crc32c(&bytes) == whole.crc.get() {
                return Ok(bytes);
            }
        }
        Err(Error::Again)
    }

    /// Makes the call that `emit` encodes, and returns its result after `skip` bytes.
    pub(crate) fn part(
        &self,
        fd: BorrowedFd<'_>,
        skip: u32,
        emit: impl Fn(Token) -> rustix::io::Result<[u8; IOCTL_BYTES]>,
    ) -> Result<(ReplyRecord, Vec<u8>)> {
        let attempt = |token| {
            let mut argument = emit(token)?;
            sys::call(fd, &mut argument).map(|()| argument)
        };
        let argument = match attempt(Token::default()) {
            // The mount cannot see this process's capabilities. The kernel can.
            Err(Errno::NOKEY) => attempt(self.token()?),
            result => result,
        };
        let argument = argument.map_err(|errno| match errno {
            Errno::NOKEY => Error::NotPermitted,
            Errno::NOSYS => Error::OldMount,
            errno => errno.into(),
        })?;
        let (whole, rest) =
            ReplyRecord::read_from_prefix(&argument).map_err(|_| Error::Malformed)?;
        let len = (whole.len.get().saturating_sub(skip) as usize).min(PAGE_BYTES);
        Ok((whole, rest[..len].to_vec()))
    }

    fn token(&self) -> Result<Token> {
        let mut token = Token::default();
        match rustix::fs::fgetxattr(self.fd()?, TOKEN_XATTR, &mut token[..]) {
            Ok(_) => Ok(token),
            Err(Errno::NODATA) => Err(Error::NotPermitted),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Parses a result that is one number.
pub(crate) fn number(bytes: &[u8]) -> Result<u64> {
    bytes.try_into().map(u64::from_le_bytes).map_err(|_| Error::Malformed)
}
