//! A user that fills a directory tree until the volume is full, and removes trees.

use super::driver::Port;
use crate::sim::rng::Rng;
use crate::sim::trace::HostId;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{
    FallocateMode, Handle, NameBuf, NewMode, NewNode, Op, OpError, OpenAccess, OpenHow, Reply,
    SetAttr, WriteAt, XattrMode, XattrNameBuf,
};
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::time::Duration;

const MODE: NewMode = NewMode { permissions: 0o755, umask: 0 };
/// Entries in one directory.
const DIR_ENTRIES: usize = 500;
/// Files that grow in turn.
const LOGS: usize = 12;
/// The size of the files that are cloned.
const CLONE_BLOCKS: u64 = 200;

/// The kind of content that fills a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filler {
    /// Files of a few blocks.
    Data,
    /// Open files that are appended to in turn.
    Logs,
    /// Empty files with long names.
    Names,
    /// Empty files with an extended attribute.
    Attributes,
    /// Hard links with long names.
    Links,
    /// Clones that are overwritten.
    Clones,
    /// Clones with ever more holes, so only extents and counts.
    Pieces,
}

/// The reason why a sequence of calls has stopped.
#[derive(Debug)]
pub(super) enum Halt {
    /// A call failed with ENOSPC.
    Full,
    /// A call hung, or failed in another way.
    Violation(String),
}

impl From<Halt> for String {
    fn from(halt: Halt) -> String {
        match halt {
            Halt::Full => "a call that needs no space failed with ENOSPC".to_owned(),
            Halt::Violation(what) => what,
        }
    }
}

/// A directory entry that a user has made.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    dir: Ino,
    name: NameBuf,
    ino: Ino,
}

/// The entries that a user has made, oldest first.
#[derive(Debug, Default)]
pub(super) struct Tree {
    pub(super) files: Vec<Entry>,
    pub(super) dirs: Vec<Entry>,
}

/// A user of one mount.
pub(super) struct User {
    pub(super) port: Port,
    pub(super) host: HostId,
    pub(super) rng: Rng,
    /// Each call must return within this time.
    pub(super) timeout: Duration,
    pub(super) tree: Tree,
    /// Bytes of file data written.
    pub(super) written: u64,
    /// Files that are open.
    pub(super) open: Vec<(Ino, Handle)>,
}

impl User {
    async fn call_with(&self, op: Op, data: Vec<u8>) -> Result<Reply, Halt> {
        match self.port.call(self.host, op, data, self.timeout).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(OpError::NoSpace)) => Err(Halt::Full),
            Ok(Err(error)) => Err(Halt::Violation(format!("a call failed with {error:?}"))),
            Err(what) => Err(Halt::Violation(what)),
        }
    }

    async fn call(&self, op: Op) -> Result<Reply, Halt> {
        self.call_with(op, Vec::new()).await
    }

    /// The blocks that statfs(2) reports as available.
    pub(super) async fn available(&self) -> Result<u64, Halt> {
        match self.call(Op::Statfs { ino: ROOT }).await? {
            Reply::Statfs(numbers) => Ok(numbers.blocks_available),
            reply => unreachable!("statfs returned {reply:?}"),
        }
    }

    fn name(&mut self, len: usize) -> NameBuf {
        let name = format!("{:0len$x}", self.rng.number());
        NameBuf::parse(name.as_bytes()).expect("a valid name")
    }

    /// Makes a call that adds an entry, and drops the kernel's reference to the inode.
    async fn add(&self, op: Op) -> Result<(Ino, Option<Handle>), Halt> {
        let (ino, handle) = match self.call(op).await? {
            Reply::Entry(attr) => (attr.ino, None),
            Reply::Created(attr, handle) => (attr.ino, Some(handle)),
            reply => unreachable!("a new entry returned {reply:?}"),
        };
        self.call(Op::Forget { ino, lookups: 1 }).await?;
        Ok((ino, handle))
    }

    /// The directory for the next entry.
    async fn dir(&mut self) -> Result<Ino, Halt> {
        if self.tree.files.len() >= self.tree.dirs.len() * DIR_ENTRIES {
            let name = self.name(16);
            let (ino, _) =
                self.add(Op::Mkdir { dir: ROOT, name: name.clone(), mode: MODE }).await?;
            self.tree.dirs.push(Entry { dir: ROOT, name, ino });
        }
        Ok(self.tree.dirs.last().expect("one was made").ino)
    }

    async fn mknod(&mut self, name_len: usize) -> Result<Ino, Halt> {
        let (dir, name) = (self.dir().await?, self.name(name_len));
        let op = Op::Mknod { dir, name: name.clone(), mode: MODE, node: NewNode::Regular };
        let (ino, _) = self.add(op).await?;
        self.tree.files.push(Entry { dir, name, ino });
        Ok(ino)
    }

    async fn link(&mut self, ino: Ino) -> Result<(), Halt> {
        let (dir, name) = (self.dir().await?, self.name(255));
        self.add(Op::Link { ino, dir, name: name.clone() }).await?;
        self.tree.files.push(Entry { dir, name, ino });
        Ok(())
    }

    /// Creates a file, which stays open until [`close_all`](Self::close_all).
    async fn create(&mut self) -> Result<(Ino, Handle), Halt> {
        let (dir, name) = (self.dir().await?, self.name(16));
        let how = OpenHow::new(OpenAccess::ReadWrite);
        let op = Op::Create { dir, name: name.clone(), mode: MODE, how, exclusive: true };
        let (ino, handle) = self.add(op).await?;
        self.tree.files.push(Entry { dir, name, ino });
        let file = (ino, handle.expect("create opens"));
        self.open.push(file);
        Ok(file)
    }

    pub(super) async fn close_all(&mut self) -> Result<(), Halt> {
        while let Some((ino, handle)) = self.open.pop() {
            self.call(Op::Release { ino, handle }).await?;
        }
        Ok(())
    }

    async fn append(&mut self, (ino, handle): (Ino, Handle), len: u32) -> Result<(), Halt> {
        let op = Op::Write { ino, handle, at: WriteAt::End, len, clear_setid: false, sync: None };
        if let Reply::Count(count) = self.call_with(op, vec![7; len as usize]).await? {
            self.written += u64::from(count);
        }
        Ok(())
    }

    /// Makes a file that occupies this many blocks. Nothing is written to them, which is cheap.
    pub(super) async fn allocate(&mut self, blocks: u64) -> Result<(), Halt> {
        let (ino, handle) = self.create().await?;
        let (len, mode) = (blocks * BLOCK_BYTES as u64, FallocateMode::Allocate);
        let result = self.call(Op::Fallocate { ino, handle, at: 0, len, mode }).await;
        self.close_all().await?;
        result.map(drop)
    }

    /// Adds a little to the volume.
    pub(super) async fn grow(&mut self, filler: Filler) -> Result<(), Halt> {
        match filler {
            Filler::Data => {
                self.close_all().await?;
                let (file, len) = (self.create().await?, self.rng.within(1..=40_000));
                self.append(file, len as u32).await
            }
            Filler::Logs if self.open.len() < LOGS => self.create().await.map(drop),
            Filler::Logs => {
                self.open.rotate_left(1);
                self.append(self.open[0], 4 * BLOCK_BYTES as u32).await
            }
            Filler::Clones | Filler::Pieces => self.grow_clones(filler == Filler::Clones).await,
            Filler::Names => self.mknod(255).await.map(drop),
            Filler::Attributes => {
                let ino = self.mknod(100).await?;
                let name = XattrNameBuf::parse(b"user.a").expect("a valid name");
                let value = vec![7; self.rng.within(1000..=6000) as usize];
                let op = Op::Setxattr { ino, name, mode: XattrMode::Any };
                self.call_with(op, value).await.map(drop)
            }
            Filler::Links => match self.tree.files.len() {
                0..100 => self.mknod(16).await.map(drop),
                _ => {
                    let target = self.rng.below(100) as usize;
                    self.link(self.tree.files[target].ino).await
                }
            },
        }
    }

    /// Clones the newest file, and then overwrites or punches some blocks of the clone.
    async fn grow_clones(&mut self, overwrites: bool) -> Result<(), Halt> {
        let (block, source) = (BLOCK_BYTES as u64, self.open.last().map(|(ino, _)| *ino));
        self.close_all().await?;
        let ((ino, handle), len) = (self.create().await?, CLONE_BLOCKS * block);
        let Some(source) = source else { return self.append((ino, handle), len as u32).await };
        let op = CloneOp { source, from: 0, ino, handle, to: 0, len, mode: CloneMode::Whole };
        self.call(Op::Clone(op)).await?;
        for _ in 0..8 {
            let (at, clear_setid, sync) = (self.rng.below(len - block), false, None);
            let (mode, even) = (FallocateMode::PunchHole, at - at % (2 * block));
            let op = match overwrites {
                true => {
                    Op::Write { ino, handle, at: WriteAt::Offset(at), len: 99, clear_setid, sync }
                }
                false => Op::Fallocate { ino, handle, at: even, len: block, mode },
            };
            self.call_with(op, vec![9; 99]).await?;
        }
        Ok(())
    }

    /// Adds to the volume until a call fails with ENOSPC.
    pub(super) async fn fill(&mut self, filler: Filler) -> Result<(), String> {
        loop {
            match self.grow(filler).await {
                Ok(()) => {}
                Err(Halt::Full) => return Ok(()),
                Err(Halt::Violation(what)) => return Err(what),
            }
        }
    }

    /// Changes the mode of files, which leaves old versions of their inodes in the tree.
    pub(super) async fn chmod(&self, files: &[Entry]) -> Result<(), Halt> {
        for Entry { ino, .. } in files {
            let set = SetAttr { permissions: Some(0o600), ..SetAttr::default() };
            self.call(Op::Setattr { ino: *ino, handle: None, set }).await?;
        }
        Ok(())
    }

    /// Removes the files of a tree, then its directories.
    pub(super) async fn remove(&self, tree: Tree) -> Result<(), Halt> {
        for Entry { dir, name, .. } in tree.files {
            self.call(Op::Unlink { dir, name }).await?;
        }
        for Entry { dir, name, .. } in tree.dirs {
            self.call(Op::Rmdir { dir, name }).await?;
        }
        Ok(())
    }
}
