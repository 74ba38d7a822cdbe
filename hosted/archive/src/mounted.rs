//! A real mount as the policy's volume.

mod lock_file;

use crate::error::{During, Error, Result};
use crate::parallel::lock;
use crate::store::Origin;
use crate::volume::{
    BLOCK, Child, Extent, Feed, Ino, LINKS_MAX, Limit, Page, Position, Reader, Space, Stat, Volume,
};
use lock_file::LockFile;
use outrider_api::xattr::IdentityRecord;
use outrider_api::{self as api, ByteRange, ExtentKind, IndexEntry, WaitKind, XattrMode};
use outrider_util::polling::Polling;
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;
use zerocopy::FromBytes;

/// The entries in one page of a search or an index.
const PAGE_ENTRIES: usize = 1000;
const SMALL_STAGE_BYTES: usize = 256 << 10;
const BOUND: &str = "it is in a bind mount of a directory; use a mount of the whole volume";

/// Names the call that an error of the API came from.
pub(crate) trait Call<T> {
    fn call(self, call: &'static str) -> Result<T>;
}

impl<T> Call<T> for api::Result<T> {
    fn call(self, call: &'static str) -> Result<T> {
        self.map_err(|error| Error::Volume { call, errno: error.errno() })
    }
}

pub(crate) struct Mounted {
    pub(crate) api: api::Volume,
    identity: String,
    fsid: String,
    lock: LockFile,
    told: Mutex<api::WaiterCursor>,
    /// Files to stage from, all of whose blocks were moved out.
    sources: Mutex<Vec<File>>,
}

impl Mounted {
    /// Opens the mount that contains `path`, and its lock file, which it creates or takes back if
    /// told to.
    pub(crate) fn open(path: &Path, may_create: bool) -> Result<Mounted> {
        let refused = |what: &dyn std::fmt::Display| {
            Error::Refused(format!("cannot use {}: {what}", path.display()))
        };
        let api = api::Volume::open(path).map_err(|error| refused(&error))?;
        let identity = api.identity().map_err(|error| refused(&error))?;
        if !identity.has_archive {
            return Err(refused(&api::Error::NotSupported));
        }
        // This fails on a mount of a subdirectory, which must not get a lock file.
        api.stat(api::ROOT).map_err(|error| refused(&error))?;
        if api.ino_at(api.path()).map_err(|error| refused(&error))? != api::ROOT {
            return Err(refused(&BOUND));
        }
        let lock = LockFile::open(&api, may_create).map_err(|error| refused(&error))?;
        let fsid = format!("{}-{:016x}", hex::encode(identity.uuid), identity.fsid);
        Ok(Mounted {
            api,
            identity: hash(&identity.uuid, &identity.key_hash),
            fsid,
            lock,
            told: Mutex::default(),
            sources: Mutex::default(),
        })
    }

    /// Takes the agents' lock if it is free, and holds it until this is dropped.
    pub(crate) fn try_lock(&self) -> Result<bool> {
        self.lock.try_lock(&self.api)
    }

    /// The same for an agent, which no other program can keep from working.
    pub(crate) fn acquire(&self) -> Result<bool> {
        self.lock.acquire(&self.api)
    }

    /// What the active agent must do regularly for its lock.
    pub(crate) fn maintain_lock(&self) -> Result<()> {
        self.lock.maintain(&self.api)
    }

    /// Stores the [thresholds](crate::report::THRESHOLDS) that users read.
    pub(crate) fn tell_users(&self, thresholds: &[u8]) -> Result<()> {
        self.lock.tell_users(thresholds)
    }

    /// Whether an agent or a rebuild on any host holds that lock.
    pub(crate) fn is_locked(&self) -> Result<bool> {
        self.lock.is_held(&self.api)
    }

    /// Stages the start of a file. A new source would cost more than its few blocks do.
    fn stage_small(&self, ino: Ino, version: u64, data: &[u8]) -> Result<()> {
        let used = lock(&self.sources).pop();
        let source = used.map_or_else(|| self.api.stage_file(), Ok).call(CREATE_SOURCE)?;
        let (range, mut blocks) = (ByteRange { at: 0, len: data.len() as u64 }, data.to_vec());
        blocks.resize(data.len().next_multiple_of(BLOCK as usize), 0);
        source.write_all_at(&blocks, 0).during(WRITE_SOURCE)?;
        let moved = self.api.stage(&source, 0, api::Ino(ino), range, version).call("stage")?;
        lock(&self.sources).extend((moved * BLOCK == blocks.len() as u64).then_some(source));
        Ok(())
    }
}

/// The [identity](Volume::identity) of the volume that a directory is in, if that is Outrider's.
pub(crate) fn identity_of(dir: impl AsFd) -> std::io::Result<Option<String>> {
    let path = Path::new(&api::owner::path_of(&dir)).join(".");
    match api::xattr::try_value(&path, api::xattr::IDENTITY_XATTR) {
        Ok(value) => {
            let record = IdentityRecord::read_from_prefix(&value).ok();
            Ok(record.map(|(record, _)| hash(&record.uuid, &record.key_hash)))
        }
        // The ways in which file systems refuse a name that they do not know.
        Err(Errno::OPNOTSUPP | Errno::NODATA | Errno::INVAL | Errno::PERM | Errno::ACCESS) => {
            Ok(None)
        }
        Err(errno) => Err(errno.into()),
    }
}

fn hash(uuid: &[u8], key_hash: &[u8]) -> String {
    blake3::Hasher::new().update(uuid).update(key_hash).finalize().to_hex().to_string()
}

impl Volume for Mounted {
    fn identity(&self) -> String {
        self.identity.clone()
    }

    fn fsid(&self) -> String {
        self.fsid.clone()
    }

    fn lock_file(&self) -> Ino {
        self.lock.ino()
    }

    fn space(&self) -> Result<Space> {
        let space = self.api.space().call("get the free space")?;
        Ok(Space { total: space.bytes, used: space.bytes.saturating_sub(space.bytes_free) })
    }

    fn held_bytes(&self) -> Result<Option<u64>> {
        self.api.bytes_held().call("get the space of snapshots")
    }

    fn limits(&self) -> Result<Vec<Limit>> {
        let limits = self.api.limits().call("read the quota limits")?.into_iter();
        Ok(limits
            .map(|(account, it)| (account.number(), [it.blocks, it.inodes, it.top.0]))
            .collect())
    }

    fn sync(&self) -> Result<()> {
        // Feeds are read by path, which must still lead to this mount.
        self.api.ino_at(self.api.path()).call("find the mount")?;
        // An fsync covers all changes of its mount, and fails after an eviction took the lock.
        self.lock.sync()
    }

    fn changes(&self, feed: Feed, after: Position) -> Result<Page> {
        let feed = match feed {
            Feed::Meta => api::Feed::Meta,
            Feed::Data => api::Feed::Data,
        };
        let mut after = api::Position { seq: api::Seq(after.0), ino: api::Ino(after.1) };
        loop {
            let first = after.next().unwrap_or(api::Position::LAST);
            let page = self.api.changes(feed, first, api::Position::LAST).call("read a feed")?;
            if page.end || !page.entries.is_empty() || page.resume_after() <= after {
                let entries = page.entries.iter().map(|at| Position(at.seq.0, at.ino.0)).collect();
                return Ok(Page { entries, stable: page.stable.0 });
            }
            after = page.resume_after();
        }
    }

    fn changed_after(&self, after: Position) -> Result<Vec<Ino>> {
        let after = api::Position { seq: api::Seq(after.0), ino: api::Ino(after.1) };
        let entries = self.api.unstable_changes(api::Feed::Meta, after.next().unwrap_or(after));
        Ok(entries.call("read a feed")?.iter().map(|at| at.ino.0).collect())
    }

    fn stat(&self, ino: Ino) -> Result<Stat> {
        let stat = self.api.stat(api::Ino(ino)).call("get attributes")?;
        let time = |time: api::Time| (time.sec, time.nsec);
        Ok(Stat {
            mode: stat.kind.mode() | u32::from(stat.permissions),
            nlink: stat.nlink,
            uid: stat.uid,
            gid: stat.gid,
            project: stat.project,
            rdev: (rustix::fs::major(stat.rdev.into()), rustix::fs::minor(stat.rdev.into())),
            immutable: stat.protection.immutable,
            append_only: stat.protection.append_only,
            size: stat.size,
            atime: time(stat.atime),
            mtime: time(stat.mtime),
            crtime: time(stat.crtime),
            meta_seq: stat.meta_seq.0,
            data_seq: stat.data_seq.0,
            version: stat.data_version,
            online_blocks: stat.online_blocks,
            offline_blocks: stat.offline_blocks,
        })
    }

    fn links(&self, ino: Ino) -> Result<Vec<(Ino, Vec<u8>)>> {
        let names = self.api.first_names(api::Ino(ino), LINKS_MAX).call("find names")?;
        Ok(names.into_iter().map(|(dir, name)| (dir.0, name.into_vec())).collect())
    }

    fn children(&self, dir: Ino) -> Result<Vec<Child>> {
        let children = self.api.children(api::Ino(dir)).call("list a directory")?;
        let child = |(ino, name, kind): (api::Ino, OsString, _)| Child {
            ino: ino.0,
            name: name.into_vec(),
            is_dir: kind == api::FileKind::Directory,
        };
        Ok(children.into_iter().map(child).collect())
    }

    fn read_link(&self, ino: Ino) -> Result<Vec<u8>> {
        Ok(self.api.read_link(api::Ino(ino)).call("read a symlink")?.into_os_string().into_vec())
    }

    fn xattr_names(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        let listed = self.api.listxattr(api::Ino(ino)).call("list extended attributes")?;
        Ok(listed.into_iter().map(OsStringExt::into_vec).collect())
    }

    fn hidden_xattr_names(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        let names = self.api.hidden_xattrs(api::Ino(ino));
        names.map(|name| name.map(OsStringExt::into_vec).call("list extended attributes")).collect()
    }

    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>> {
        match self
            .api
            .getxattr(api::Ino(ino), OsStr::from_bytes(name))
            .call("get an extended attribute")
        {
            // A volume without access control lists.
            Err(error) if error.is(Errno::OPNOTSUPP) && name.starts_with(b"system.") => Ok(None),
            result => result,
        }
    }

    fn set_xattr(&self, ino: Ino, name: &str, value: &[u8]) -> Result<()> {
        self.api.setxattr(api::Ino(ino), name, value, XattrMode::Any).call(SET_XATTR)
    }

    fn create_xattr(&self, ino: Ino, name: &str, value: &[u8]) -> Result<bool> {
        match self.api.setxattr(api::Ino(ino), name, value, XattrMode::Create).call(SET_XATTR) {
            Err(error) if error.is(Errno::EXIST) => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn remove_xattr(&self, ino: Ino, name: &str) -> Result<()> {
        self.api.removexattr(api::Ino(ino), name).map(drop).call("remove an extended attribute")
    }

    fn search(&self, name: &str, after: Ino) -> Result<Vec<Ino>> {
        let found = self.api.search_xattrs_from(name, api::Ino(after.saturating_add(1)));
        found.take(PAGE_ENTRIES).map(|ino| Ok(ino.call("search attributes")?.0)).collect()
    }

    fn index(&self, major: u8, after: (u64, Ino)) -> Result<Vec<(u64, Ino)>> {
        let entry = |minor, ino| IndexEntry { major, minor, ino: api::Ino(ino) };
        let range = entry(after.0, after.1.saturating_add(1))..=entry(u64::MAX, u64::MAX);
        let found = self.api.xattr_index(range).take(PAGE_ENTRIES);
        found.map(|entry| entry.map(|it| (it.minor, it.ino.0)).call("read an index")).collect()
    }

    fn extents(&self, ino: Ino, from: u64) -> Result<Vec<Extent>> {
        let mut block = from / BLOCK;
        loop {
            let page = self.api.extents_from(api::Ino(ino), block).call("list extents")?;
            let data = page.iter().filter(|extent| extent.kind != ExtentKind::Unwritten);
            let in_bytes = |extent: &api::Extent| Extent {
                range: extent.block * BLOCK..(extent.block + extent.blocks) * BLOCK,
                offline: extent.kind == ExtentKind::Offline,
            };
            let extents: Vec<Extent> = data.map(in_bytes).collect();
            match page.last() {
                Some(last) if extents.is_empty() => block = last.block + last.blocks,
                _ => return Ok(extents),
            }
        }
    }

    fn open(&self, ino: Ino, origin: Origin) -> Result<Reader<'_>> {
        // This tells the holder of a lease to give it up, but does not wait for that.
        let mut flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
        flags.set(OFlags::DIRECT, origin == Origin::Device);
        let file = self.api.open_inode(api::Ino(ino), flags).call("open a file")?;
        Ok(Box::new(move |at, buffer| match file.read_exact_at(buffer, at) {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                Err(Errno::STALE).during("read a file")
            }
            result => result.during("read a file"),
        }))
    }

    fn seal(&self, ino: Ino) -> Result<u64> {
        self.api.seal(api::Ino(ino)).call("seal a file")
    }

    fn check_release(&self, ino: Ino, version: u64) -> Result<()> {
        let nothing = ByteRange { at: 0, len: 0 };
        self.api.release(api::Ino(ino), nothing, version).map(drop).call("release a file")
    }

    fn release(&self, ino: Ino, version: u64) -> Result<()> {
        // The mount can learn late that this process has closed the file.
        let polling = Polling::start(Duration::from_secs(1), Duration::from_millis(10));
        loop {
            match self.api.release_held(api::Ino(ino), ByteRange::ALL, version) {
                Err(api::Error::Busy) if polling.pause() => {}
                result => return result.map(drop).call("release a file"),
            }
        }
    }

    fn stage(&self, ino: Ino, version: u64, pieces: &[(u64, &[u8])]) -> Result<()> {
        if let [(0, data)] = pieces
            && data.len() <= SMALL_STAGE_BYTES
        {
            return self.stage_small(ino, version, data);
        }
        let source = self.api.stage_file().call(CREATE_SOURCE)?;
        // At the target's offsets, so that both files end in the same place of their last block.
        for (at, data) in pieces {
            source.write_all_at(data, *at).during(WRITE_SOURCE)?;
        }
        pieces.iter().try_for_each(|(at, data)| {
            let range = ByteRange { at: *at, len: data.len() as u64 };
            self.api.stage(&source, *at, api::Ino(ino), range, version).map(drop).call("stage")
        })
    }

    fn punch(&self, ino: Ino, version: u64, range: Range<u64>) -> Result<()> {
        let range = ByteRange { at: range.start, len: range.end - range.start };
        self.api.punch(api::Ino(ino), range, version).map(drop).call("punch a hole")
    }

    fn waiters(&self) -> Result<Vec<(Ino, u64)>> {
        self.api.waiters().map(awaited).call("list waiters")
    }

    fn await_waiters(&self, timeout: Duration) -> Result<Vec<(Ino, u64)>> {
        match self.api.await_waiters(&mut lock(&self.told), timeout) {
            Err(api::Error::Os(Errno::INTR)) => self.waiters(),
            result => result.map(awaited).call("wait for waiters"),
        }
    }

    fn refuse(&self, ino: Ino, offset: u64, errno: Errno) -> Result<()> {
        let range = ByteRange { at: offset, len: BLOCK };
        self.api.refuse(api::Ino(ino), range, &WaitKind::ALL, errno).map(drop).call("refuse")
    }
}

fn awaited(waiters: Vec<api::Waiter>) -> Vec<(Ino, u64)> {
    waiters.into_iter().map(|each| (each.ino.0, each.block.saturating_mul(BLOCK))).collect()
}

const SET_XATTR: &str = "set an extended attribute";
const CREATE_SOURCE: &str = "create a file to stage from";
const WRITE_SOURCE: &str = "write data to stage";
