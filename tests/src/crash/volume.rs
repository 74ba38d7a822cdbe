//! A minimal cluster on an image: one server and one mount with short timeouts, and a snapshot of
//! the files that the mount shows.
//!
//! # Invariants
//!
//! * No faults are injected, and a run is a function of the image and the seed.
//! * A call that does not complete within a minute fails with [`OpError::Interrupted`], which no
//!   operation here returns otherwise.

use crate::model::walk::Executor;
use crate::model::{ModelRequest, OpOutput, User};
use crate::sim::cluster::Builder;
use crate::sim::cluster::volume::{formatted, serverless_volume};
use crate::sim::disk_image::DiskImage;
use crate::sim::platform::{Call, Platform};
use crate::sim::time::MINUTE;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::{MountState, MountTiming};
use outrider_core::client::op::tags::{TagPage, TagQuery};
use outrider_core::client::op::{
    EntryReader, Handle, Omit, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, XattrNameBuf,
};
use outrider_core::format::item::{FileKind, Time};
use outrider_core::format::quorum::BootId;
use outrider_core::format::super_block::Super;
use outrider_core::format::{BLOCK_BYTES, Ino};
use outrider_core::server::{Server, ServerLimits, ServerTiming};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const SERVER: HostId = HostId(0);
/// Client limit: one mount, its crashed predecessors, and a margin.
const CLIENTS: u16 = 4;
/// The root directory.
const ROOT: Ino = Ino(1);
/// A buffer size that fits any reply.
const REPLY_BYTES_MAX: usize = 1 << 17;
/// The timestamp of requests that inspect the image.
const NOW: Time = Time { sec: 2_000_000, nsec: 0 };

/// Maximum number of turns in one wait, which detects livelocks.
const TURNS_MAX: u64 = 1_000_000;
/// The prefix of an error from [`MountedImage::until`] that reports a livelock.
pub const LIVELOCK: &str = "livelock";

/// Short timeouts, so that a crashed client is evicted quickly.
const SERVER_TIMING: ServerTiming = ServerTiming {
    recovery: Duration::from_secs(2),
    courtesy: Duration::ZERO,
    io_lifetime: Duration::from_secs(2),
    ..ServerTiming::NORMAL
};

const MOUNT_TIMING: MountTiming = MountTiming {
    lease: Duration::from_millis(1500),
    renew: Duration::from_millis(500),
    dirty_age: Duration::from_millis(200),
    ..MountTiming::NORMAL
};

/// An empty volume and its super block.
#[must_use]
pub fn empty_volume() -> (DiskImage, Super) {
    formatted(1)
}

/// A server and a mount on an image, or a serverless mount alone.
#[derive(Clone)]
pub struct MountedImage {
    world: Rc<RefCell<World>>,
    mount: HostId,
}

impl MountedImage {
    /// A cluster that boots on this image after `power` power losses.
    #[must_use]
    pub fn new(image: DiskImage, volume: Super, power: u8) -> MountedImage {
        MountedImage::with_clients(image, volume, power, CLIENTS)
    }

    /// As [`new`](Self::new), for a volume with up to `clients` client records.
    #[must_use]
    pub fn with_clients(image: DiskImage, volume: Super, power: u8, clients: u16) -> MountedImage {
        MountedImage::with_limits(image, volume, power, ServerLimits::for_clients(clients))
    }

    /// As [`new`](Self::new), with these limits of the server.
    #[must_use]
    pub fn with_limits(
        image: DiskImage,
        volume: Super,
        power: u8,
        limits: ServerLimits,
    ) -> MountedImage {
        MountedImage::of(Builder::new(power.into()).on((image, volume)).each_server(|it| {
            (it.limits, it.timing, it.boot) = (limits, SERVER_TIMING, Some(BootId([power; 16])));
        }))
    }

    /// A serverless mount of an image. Returns `None` if the image has no root.
    #[must_use]
    pub fn serverless(image: DiskImage, volume: Super) -> Option<MountedImage> {
        let snapshot = serverless_volume(&image, &volume)?;
        let cluster = Builder::new(0).on((image, volume)).servers(0);
        Some(MountedImage::of(cluster.each_mount(|it| it.serverless = Some(snapshot))))
    }

    fn of(cluster: Builder<'_>) -> MountedImage {
        let cluster = cluster.mounts(1).each_mount(|it| it.timing = MOUNT_TIMING).build();
        MountedImage { world: Rc::new(RefCell::new(cluster.world)), mount: cluster.mounts[0] }
    }

    /// The simulated world.
    #[must_use]
    pub fn world(&self) -> &RefCell<World> {
        &self.world
    }

    /// Runs until the predicate holds for the mount.
    ///
    /// # Errors
    ///
    /// The state of the mount and the server, if the predicate does not hold within a minute.
    pub fn until(&self, what: &str, mut done: impl FnMut(&Platform) -> bool) -> Result<(), String> {
        let mut world = self.world.borrow_mut();
        let turns_end = world.stats().turns + TURNS_MAX;
        let is_done = world.run_until(MINUTE, |world| {
            world.stats().turns > turns_end || world.guest(self.mount).is_some_and(&mut done)
        });
        if world.stats().turns > turns_end {
            return Err(format!("{LIVELOCK}: {what}"));
        }
        if is_done.map_err(|violation| violation.to_string())? {
            return Ok(());
        }
        let mount = world.guest(self.mount).map(Platform::describe).unwrap_or_default();
        let server = world.guest(SERVER).map(Server::counters);
        Err(format!("timed out waiting for {what}: {mount}, {server:?}"))
    }

    /// Waits until the volume is mounted.
    ///
    /// # Errors
    ///
    /// As [`until`](Self::until).
    pub fn mount(&self) -> Result<(), String> {
        self.until("mounting", |at| at.mount.state() == MountState::Mounted)
    }

    /// Waits until the mount has made everything durable.
    ///
    /// # Errors
    ///
    /// As [`until`](Self::until).
    pub fn idle(&self) -> Result<(), String> {
        self.until("commits", |at| at.is_idle() && at.mount.usage().dirty_items == 0)
    }

    /// Waits until the server has not committed for several seconds. No blocks of an unfinished
    /// commit are on the disk then. They could overwrite blocks that the previous root references.
    ///
    /// # Errors
    ///
    /// If commits continue for minutes.
    pub fn quiesce(&self) -> Result<(), String> {
        /// A server with background work begins a commit one second after the last.
        const QUIET: Duration = Duration::from_secs(3);
        for _ in 0..60 {
            let before = self.commits();
            let seconds = self.world.borrow_mut().run_until(QUIET, |_| false);
            seconds.map_err(|violation| violation.to_string())?;
            if self.commits() == before {
                return Ok(());
            }
        }
        Err("the server does not stop committing".to_owned())
    }

    /// The number of compactions that the server has completed, without trivial moves.
    #[must_use]
    pub fn compactions(&self) -> u64 {
        let world = self.world.borrow();
        let counters = world.guest::<Server<'static>>(SERVER).map(|it| it.counters().compaction);
        counters.map_or(0, |counters| counters.merges - counters.moves)
    }

    fn commits(&self) -> Option<u64> {
        let world = self.world.borrow();
        world.guest::<Server<'static>>(SERVER).map(|server| server.counters().commits)
    }

    /// Unmounts the volume and waits for completion.
    ///
    /// # Errors
    ///
    /// As [`until`](Self::until).
    pub fn unmount(&self) -> Result<(), String> {
        let leave = |at: &mut Platform, now| at.mount.leave(now);
        self.world.borrow_mut().with(self.mount, leave);
        self.until("leaving", |at| at.mount.state() == MountState::Left)
    }
}

impl Executor for MountedImage {
    fn execute(&mut self, asked: &ModelRequest<'_>) -> Result<OpOutput, OpError> {
        let (user, op) = (asked.user.clone(), asked.op.clone());
        let call = Call { user, now: asked.now, op, data: asked.data.to_vec() };
        let id = self.world.borrow_mut().with(self.mount, |at: &mut Platform, _| at.call(call));
        let id = id.ok_or(OpError::Interrupted)?;
        self.until("a call", |at| at.has_ended(id)).map_err(|_| OpError::Interrupted)?;
        let ended = self.world.borrow_mut().with(self.mount, |at: &mut Platform, _| at.take(id));
        ended.flatten().ok_or(OpError::Interrupted)?
    }
}

/// A file's state as a user sees it.
#[derive(Clone, PartialEq, Eq)]
pub struct FileState {
    /// The first path that leads to the same inode.
    pub first: String,
    /// Type.
    pub kind: FileKind,
    /// The low 12 bits of the mode.
    pub permissions: u16,
    /// Link count.
    pub nlink: u32,
    /// Size of a regular file.
    pub size: u64,
    /// Time of the last data change.
    pub mtime: Time,
    /// Time of the last inode change.
    pub ctime: Time,
    /// Content of a regular file.
    pub data: Vec<u8>,
    /// Extended attributes.
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl std::fmt::Debug for FileState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let FileState { first, kind, nlink, size, mtime, ctime, xattrs, .. } = self;
        let mut runs: Vec<(u8, usize)> = Vec::new();
        for byte in &self.data {
            match runs.last_mut() {
                Some((last, count)) if last == byte => *count += 1,
                Some(_) | None => runs.push((*byte, 1)),
            }
        }
        let (mtime, ctime, values) = (mtime.sec, ctime.sec, xattrs.len());
        write!(f, "{kind:?} {first} {nlink} links {size} bytes {mtime} {ctime} ")?;
        write!(f, "{values} xattrs (byte, times): {runs:?}")
    }
}

/// All files, by path.
pub type Tree = BTreeMap<String, FileState>;

/// Reads the whole file system. Also returns the inode number for each inode's first path.
///
/// # Errors
///
/// That of the first operation that fails.
pub fn read_tree(fs: &mut impl Executor) -> Result<(Tree, BTreeMap<String, Ino>), OpError> {
    let mut tree = Tree::new();
    let mut firsts = BTreeMap::from([(ROOT, String::new())]);
    let mut todo = vec![(String::new(), ROOT)];
    while let Some((path, ino)) = todo.pop() {
        let first = firsts.entry(ino).or_insert_with(|| path.clone()).clone();
        let seen = read_file_state(fs, ino, first)?;
        if seen.kind == FileKind::Directory {
            let mut entries = entries(fs, ino)?;
            entries.sort_by(|one, other| other.cmp(one));
            let below = |(name, child)| (format!("{path}/{name}"), child);
            todo.extend(entries.into_iter().map(below));
        }
        tree.insert(path, seen);
    }
    Ok((tree, firsts.into_iter().map(|(ino, path)| (path, ino)).collect()))
}

/// Reads an inode's hidden attributes, which [`read_tree`] omits. The volume must have the feature
/// `archive`.
///
/// # Errors
///
/// That of the first operation that fails.
pub fn hidden_xattrs(
    fs: &mut impl Executor,
    ino: Ino,
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, OpError> {
    let (mut xattrs, mut from) = (BTreeMap::new(), None);
    loop {
        let bytes = execute(fs, &Op::Tags { query: TagQuery::Hidden(ino), from })?.data;
        let page = TagPage::parse(&bytes).ok_or(OpError::Invalid)?;
        for name in page.names() {
            let parsed = XattrNameBuf::parse(name).map_err(OpError::from)?;
            xattrs.insert(name.to_vec(), execute(fs, &Op::Getxattr { ino, name: parsed })?.data);
        }
        from = page.next;
        if from.is_none() {
            return Ok(xattrs);
        }
    }
}

/// Whether each file reads as zeros past its old EOF when extended to a block boundary.
///
/// # Errors
///
/// That of the first operation that fails.
pub fn tails_are_zero(
    fs: &mut impl Executor,
    tree: &Tree,
    inos: &BTreeMap<String, Ino>,
) -> Result<bool, OpError> {
    for (path, &ino) in inos {
        let Some(seen) = tree.get(path) else { continue };
        let end = seen.size.next_multiple_of(BLOCK_BYTES as u64);
        if end > seen.size {
            let set = SetAttr { size: Some(end), ..SetAttr::default() };
            execute(fs, &Op::Setattr { ino, handle: None, set })?;
            let data = read(fs, ino, end)?;
            // The tail is empty if the file's size exceeds what could be read.
            let tail = data.get(seen.size as usize..).unwrap_or_default();
            if tail.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn execute(fs: &mut impl Executor, op: &Op) -> Result<OpOutput, OpError> {
    fs.execute(&ModelRequest {
        user: &User::ROOT,
        now: NOW,
        op,
        data: &[],
        reply_capacity: Some(REPLY_BYTES_MAX),
    })
}

fn opened(fs: &mut impl Executor, op: &Op) -> Result<Handle, OpError> {
    match execute(fs, op)?.reply {
        Reply::Opened(handle) => Ok(handle),
        _ => Err(OpError::Invalid),
    }
}

fn entries(fs: &mut impl Executor, ino: Ino) -> Result<Vec<(String, Ino)>, OpError> {
    let handle = opened(fs, &Op::Opendir { ino })?;
    let (mut all, mut from) = (Vec::new(), 2);
    loop {
        let part = execute(
            fs,
            &Op::Readdir { ino, handle, from, plus: false, omit: Omit::Nothing, rewound: false },
        )?
        .data;
        let before = all.len();
        for entry in EntryReader::new(&part) {
            from = entry.next;
            all.push((String::from_utf8_lossy(entry.name).into_owned(), entry.ino));
        }
        if all.len() == before {
            break;
        }
    }
    execute(fs, &Op::Releasedir { ino, handle })?;
    Ok(all)
}

fn read(fs: &mut impl Executor, ino: Ino, size: u64) -> Result<Vec<u8>, OpError> {
    let how = OpenHow::new(OpenAccess::Read);
    let handle = opened(fs, &Op::Open { ino, how })?;
    let data = execute(fs, &Op::Read { ino, handle, at: 0, len: size as u32 })?.data;
    execute(fs, &Op::Release { ino, handle })?;
    Ok(data)
}

fn read_file_state(fs: &mut impl Executor, ino: Ino, first: String) -> Result<FileState, OpError> {
    let Reply::Attr(attr) = execute(fs, &Op::Getattr { ino })?.reply else {
        return Err(OpError::Invalid);
    };
    let regular = attr.kind == FileKind::Regular;
    let data = if regular { read(fs, ino, attr.size)? } else { Vec::new() };
    let list = execute(fs, &Op::Listxattr { ino })?.data;
    let mut xattrs = BTreeMap::new();
    for name in list.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let parsed = XattrNameBuf::parse(name).map_err(OpError::from)?;
        xattrs.insert(name.to_vec(), execute(fs, &Op::Getxattr { ino, name: parsed })?.data);
    }
    Ok(FileState {
        first,
        kind: attr.kind,
        permissions: attr.permissions,
        nlink: attr.nlink,
        size: if regular { attr.size } else { 0 },
        mtime: attr.mtime,
        ctime: attr.ctime,
        data,
        xattrs,
    })
}
