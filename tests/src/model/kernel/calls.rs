//! System calls: the locks that each takes and the requests that it sends.
//!
//! # Invariants
//!
//! * Locks are taken in Linux's order: the cross-directory rename lock; parent directories,
//!   ancestor first; then their children, directories before files, by inode number.
//! * An expired dentry is revalidated before use, and its inode is used only if the reply names the
//!   same inode.
//! * After ESTALE, the path is walked once more from the root, revalidating every dentry.
//! * Permissions are checked where Linux checks them. The file that a CREATE returns counts as new,
//!   and is not checked.
//!
//! Symlinks inside a path are not followed.

mod attributes;
mod directories;
mod paged_reads;
mod permissions;

pub use directories::OpenDir;
pub use paged_reads::WriteStep;

use super::cache::{Acl, ReplyCacheInfo};
use super::sema::RwMode;
use super::threads::until;
use super::{Failure, IO_BYTES, Kernel, LockGuard, Pid, Pin, Signal};
use crate::model::{OpOutput, User};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{
    Attr, FallocateMode, Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, RenameMode,
    Reply, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_hosted::fuse::Caching;
use permissions::{READ, SEARCH, WRITE};
use std::cell::RefMut;
use std::time::Duration;

/// A path: its components from the root.
pub type Path = Vec<NameBuf>;

/// Parses a path whose names are separated by slashes.
#[must_use]
pub fn path(text: &str) -> Path {
    text.split('/').map(crate::model::name).collect()
}

type Result<T> = std::result::Result<T, Failure>;

/// Flags of an open call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OpenFlags {
    /// `O_CREAT`.
    pub create: bool,
    /// `O_EXCL`.
    pub exclusive: bool,
    /// `O_TRUNC`.
    pub truncate: bool,
    /// `O_APPEND`.
    pub append: bool,
    /// The access mode, unless it is `O_RDWR`.
    pub access: Option<OpenAccess>,
}

/// An open file.
#[must_use]
pub struct File {
    pin: Pin,
    handle: Handle,
    append: bool,
    is_paged: bool,
}

impl File {
    /// Whether it reads through the page cache.
    #[must_use]
    pub fn is_paged(&self) -> bool {
        self.is_paged
    }

    /// The page at this offset, for a fault.
    #[must_use]
    pub fn page(&self, at: u64) -> (Ino, Handle, u64) {
        (self.pin.ino, self.handle, at)
    }
}

/// A process, or a thread of one: it makes one call at a time.
#[derive(Clone)]
pub struct Process {
    kernel: Kernel,
    pid: Pid,
    user: User,
    /// The mode of new files and directories, if not the default.
    mode: Option<u16>,
}

fn failed<T>(error: OpError) -> Result<T> {
    Err(Failure::Op(error))
}

fn entry(done: &OpOutput) -> Attr {
    match done.reply {
        Reply::Entry(attr) => attr,
        other => panic!("not an entry: {other:?}"),
    }
}

impl Process {
    /// A new process.
    #[must_use]
    pub fn new(kernel: &Kernel, pid: Pid) -> Process {
        kernel.0.borrow_mut().processes.entry(pid).or_default();
        Process { kernel: kernel.clone(), pid, user: User::ROOT, mode: None }
    }

    /// The same thread with other credentials.
    #[must_use]
    pub fn as_user(&self, user: User) -> Process {
        Process { user, ..self.clone() }
    }

    /// The same thread, creating files and directories with this mode.
    #[must_use]
    pub fn with_mode(&self, mode: u16) -> Process {
        Process { mode: Some(mode), ..self.clone() }
    }

    pub(super) fn user(&self) -> &User {
        &self.user
    }

    /// The mount's kernel.
    #[must_use]
    pub fn kernel(&self) -> &Kernel {
        &self.kernel
    }

    /// Its id.
    #[must_use]
    pub fn pid(&self) -> Pid {
        self.pid
    }

    fn state(&self) -> RefMut<'_, super::ProcessState> {
        RefMut::map(self.kernel.0.borrow_mut(), |state| {
            state.processes.entry(self.pid).or_default()
        })
    }

    /// Sets whether `/proc` would show it with a locked file open.
    pub fn set_has_lock_file(&self, has_one: bool) {
        self.state().has_lock_file = has_one;
    }

    /// Lets it get no processor for this long, after its next reply.
    pub fn starve_after_next_reply(&self, duration: Duration) {
        self.state().next_stall = Some(duration);
    }

    /// Waits for something outside the mount, where `/proc` can show that.
    pub async fn idle<T>(&self, wait: impl Future<Output = T>) -> T {
        self.state().is_idle = true;
        let output = wait.await;
        self.state().is_idle = false;
        output
    }

    /// The process ends; its files are closed.
    pub fn exit(&self) {
        self.kernel.0.borrow_mut().processes.remove(&self.pid);
    }

    /// Whether it has ended.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        !self.kernel.0.borrow().processes.contains_key(&self.pid)
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        self.kernel.signal(self.pid, signal);
    }

    /// Sets the round of its next calls, and clears a pending non-fatal signal.
    pub fn set_round(&self, round: Option<u32>) {
        let mut state = self.kernel.0.borrow_mut();
        let process = state.processes.entry(self.pid).or_default();
        process.round = round;
        process.signal.take_if(|signal| *signal == Signal::Handled);
    }

    /// Whether the process was killed or its connection aborted, so that it should exit.
    #[must_use]
    pub fn should_exit(&self) -> bool {
        let state = self.kernel.0.borrow();
        let killed = |at: &super::ProcessState| at.signal == Some(Signal::Kill);
        state.aborted || state.processes.get(&self.pid).is_none_or(killed)
    }

    /// Waits for a while.
    pub async fn sleep(&self, ticks: u64) {
        let end = self.kernel.0.borrow().ticks + ticks;
        self.idle(until(|| {
            let state = self.kernel.0.borrow();
            (state.ticks >= end || state.aborted).then_some(())
        }))
        .await;
    }

    fn round(&self) -> Option<u32> {
        self.kernel.0.borrow().processes.get(&self.pid).and_then(|at| at.round)
    }

    fn send(&self, op: Op, data: Vec<u8>) -> Result<u64> {
        let round = self.round();
        // Operations in the root directory are not part of any round.
        let above = matches!(&op, Op::Lookup { dir: ROOT, .. } | Op::Mkdir { dir: ROOT, .. });
        let round = round.filter(|_| !above);
        self.kernel.send((Some(self.pid), &self.user), round, op, data).ok_or(Failure::NotConnected)
    }

    async fn request(&self, op: Op) -> Result<OpOutput> {
        self.request_with(op, Vec::new()).await
    }

    async fn request_with(&self, op: Op, data: Vec<u8>) -> Result<OpOutput> {
        let id = self.send(op, data)?;
        self.answer(id).await
    }

    /// Requests a removal or a rename, which changes these `children` of its directories.
    async fn request_on(&self, op: Op, children: Vec<Ino>) -> Result<OpOutput> {
        let id = self.send(op, Vec::new())?;
        self.kernel.0.borrow_mut().requests.entry(id).and_modify(|sent| sent.children = children);
        self.answer(id).await
    }

    /// Waits for a reply, and until the thread runs again.
    async fn answer(&self, id: u64) -> Result<OpOutput> {
        let result = self.kernel.answer(self.pid, id).await;
        self.kernel.preempt(self.pid).await;
        result
    }

    fn last_reply(&self) -> ReplyCacheInfo {
        self.state().last_reply
    }

    /// Resolves a name in a directory that is in use.
    pub async fn lookup_in(&self, dir: &Pin, name: &NameBuf) -> Result<Option<Ino>> {
        Ok(self.lookup(dir, name, false).await?.map(|(pin, _)| pin.ino))
    }

    async fn lock(&self, pin: &Pin, hold: RwMode) -> LockGuard {
        self.state().is_locking = true;
        let guard = self.kernel.lock(Some(pin.ino), hold).await;
        self.state().is_locking = false;
        guard
    }

    /// Looks up a name. `locked` is true if the caller holds the directory's lock.
    async fn lookup(&self, dir: &Pin, name: &NameBuf, locked: bool) -> Result<Option<(Pin, Attr)>> {
        let key = (dir.ino, name.clone());
        let op = Op::Lookup { dir: dir.ino, name: name.clone() };
        let mut held = None;
        let is_retrying = self.state().retrying;
        loop {
            if !is_retrying && let Some(found) = self.kernel.lookup_cached(self.round(), &key) {
                return Ok(found.map(|attr| (self.kernel.pin(attr.ino), attr)));
            }
            let known = self.kernel.0.borrow().names.get(&key).copied();
            if let Some(ino) = known {
                let pin = self.kernel.pin(ino);
                let dentry = self.kernel.0.borrow().cache.dentry(&key, known);
                if let Some(attr) = self.revalidate(&pin, op.clone()).await? {
                    let reply = self.last_reply();
                    self.cached(&pin).acl = Acl::NotCached;
                    self.apply(&reply, &attr).await;
                    let until = self.kernel.0.borrow().expiry(&reply, reply.ttl.names);
                    dentry.into_iter().for_each(|dentry| dentry.until.set(until));
                    return Ok(Some((pin, attr)));
                }
                // Drop the dentry only if it still refers to that inode.
                let mut state = self.kernel.0.borrow_mut();
                if state.names.get(&key) == Some(&ino) {
                    state.drop_name(dir.ino, name);
                }
                continue;
            }
            if !locked && held.is_none() {
                held = Some(self.lock(dir, RwMode::Shared).await);
                continue;
            }
            if self.kernel.0.borrow().in_lookup.contains(&key) {
                let over = || !self.kernel.0.borrow().in_lookup.contains(&key);
                until(|| over().then_some(())).await;
                continue;
            }
            self.kernel.0.borrow_mut().in_lookup.insert(key.clone());
            let found = self.request(op).await;
            let reply = self.last_reply();
            let found = match found {
                Ok(done) => self.instantiate(dir, name, &entry(&done), reply).await.map(Some),
                Err(Failure::Op(OpError::NotFound)) => {
                    self.kernel.0.borrow_mut().cache_name(&reply, key.clone(), None);
                    Ok(None)
                }
                Err(failure) => Err(failure),
            };
            let mut state = self.kernel.0.borrow_mut();
            state.in_lookup.remove(&key);
            state.progress.note();
            return found;
        }
    }

    /// Revalidates a dentry with a LOOKUP.
    async fn revalidate(&self, pin: &Pin, op: Op) -> Result<Option<Attr>> {
        match self.request(op).await {
            Ok(done) => {
                let attr = entry(&done);
                let mut state = self.kernel.0.borrow_mut();
                if attr.ino == pin.ino {
                    state.count_lookup(&attr);
                    return Ok(Some(attr));
                }
                state.forgets.push_back((attr.ino, 1));
                Ok(None)
            }
            Err(
                failure @ (Failure::Op(OpError::Interrupted | OpError::NoMemory)
                | Failure::Interrupted
                | Failure::NotConnected),
            ) => Err(failure),
            Err(Failure::Op(_)) => Ok(None),
        }
    }

    /// Instantiates a dentry from a reply, and counts the lookup.
    async fn instantiate(
        &self,
        dir: &Pin,
        name: &NameBuf,
        attr: &Attr,
        reply: ReplyCacheInfo,
    ) -> Result<(Pin, Attr)> {
        let pin = self.kernel.pin(attr.ino);
        self.apply(&reply, attr).await;
        let mut state = self.kernel.0.borrow_mut();
        state.count_lookup(attr);
        if attr.kind == FileKind::Directory {
            state.check_move(dir.ino, attr.ino).map_err(Failure::Op)?;
        }
        if state.names.get(&(dir.ino, name.clone())) != Some(&attr.ino) {
            state.drop_name(dir.ino, name);
            state.add_name(dir.ino, name, attr.ino, attr.kind);
        }
        state.cache_name(&reply, (dir.ino, name.clone()), Some(attr.ino));
        Ok((pin, *attr))
    }

    async fn walk(&self, path: &[NameBuf]) -> Result<(Pin, FileKind)> {
        let mut at = (self.kernel.pin(ROOT), FileKind::Directory);
        for name in path {
            if at.1 != FileKind::Directory {
                return failed(OpError::NotDirectory);
            }
            self.may(&at.0, SEARCH).await?;
            let found = self.lookup(&at.0, name, false).await?;
            let (pin, attr) = found.ok_or(Failure::Op(OpError::NotFound))?;
            at = (pin, attr.kind);
        }
        Ok(at)
    }

    /// The directory of a path's last name, and that name.
    async fn parent<'p>(&self, path: &'p Path) -> Result<(Pin, &'p NameBuf)> {
        let (name, directories) = path.split_last().expect("a path has names");
        match self.walk(directories).await? {
            (dir, FileKind::Directory) => {
                // Linux does this for root too. After ESTALE the mount relies on that.
                if self.state().retrying {
                    self.getattr(&dir).await?;
                }
                self.may(&dir, SEARCH).await.map(|()| (dir, name))
            }
            _ => failed(OpError::NotDirectory),
        }
    }

    async fn retried<T>(&self, call: impl AsyncFn() -> Result<T>) -> Result<T> {
        match call().await {
            Err(Failure::Op(OpError::Stale)) => {
                self.state().retrying = true;
                let result = call().await;
                self.state().retrying = false;
                result
            }
            result => result,
        }
    }

    /// Makes a directory.
    pub async fn mkdir(&self, path: &Path) -> Result<Attr> {
        let mode = NewMode { permissions: self.mode.unwrap_or(0o755), umask: 0 };
        self.retried(async || self.make(path, |dir, name| Op::Mkdir { dir, name, mode }, &[]).await)
            .await
    }

    /// Makes a symlink.
    pub async fn symlink(&self, path: &Path, target: &[u8]) -> Result<Attr> {
        self.retried(async || self.make(path, |dir, name| Op::Symlink { dir, name }, target).await)
            .await
    }

    async fn make(
        &self,
        path: &Path,
        op: impl Fn(Ino, NameBuf) -> Op,
        data: &[u8],
    ) -> Result<Attr> {
        let (dir, name) = self.parent(path).await?;
        let _held = self.lock(&dir, RwMode::Exclusive).await;
        if self.lookup(&dir, name, true).await?.is_some() {
            return failed(OpError::Exists);
        }
        self.may_create(&dir).await?;
        let done = self.request_with(op(dir.ino, name.clone()), data.to_vec()).await?;
        self.instantiate(&dir, name, &entry(&done), self.last_reply()).await.map(|(_, attr)| attr)
    }

    /// Creates a hard link.
    pub async fn link(&self, path: &Path, to: &Path) -> Result<()> {
        self.retried(async || {
            let (pin, kind) = self.walk(path).await?;
            let (dir, name) = self.parent(to).await?;
            let _held = self.lock(&dir, RwMode::Exclusive).await;
            if self.lookup(&dir, name, true).await?.is_some() {
                return failed(OpError::Exists);
            }
            self.may_create(&dir).await?;
            if kind == FileKind::Directory {
                return failed(OpError::NotPermitted);
            }
            let _inode = self.lock(&pin, RwMode::Exclusive).await;
            let op = Op::Link { ino: pin.ino, dir: dir.ino, name: name.clone() };
            let done = self.request(op).await?;
            self.instantiate(&dir, name, &entry(&done), self.last_reply()).await.map(|_| ())
        })
        .await
    }

    /// Opens a file, creating it if `flags.create`.
    pub async fn open(&self, path: &Path, flags: OpenFlags) -> Result<File> {
        self.retried(async || {
            let (dir, name) = self.parent(path).await?;
            let known = self.kernel.0.borrow().names.contains_key(&(dir.ino, name.clone()));
            let exclusive = flags.create && flags.exclusive;
            let found = if (known || !flags.create) && !exclusive {
                self.lookup(&dir, name, false).await?
            } else {
                None
            };
            let found = match found {
                Some(found) => Some(found),
                None if flags.create => {
                    let _held = self.lock(&dir, RwMode::Exclusive).await;
                    match self.lookup(&dir, name, true).await? {
                        Some(_) if flags.exclusive => return failed(OpError::Exists),
                        Some(found) => Some(found),
                        None => return self.create(&dir, name, flags).await,
                    }
                }
                None => None,
            };
            let (pin, attr) = found.ok_or(Failure::Op(OpError::NotFound))?;
            match attr.kind {
                FileKind::Regular => self.open_inode(pin, flags).await,
                FileKind::Symlink => failed(OpError::Loop),
                _ => failed(OpError::IsDirectory),
            }
        })
        .await
    }

    async fn create(&self, dir: &Pin, name: &NameBuf, flags: OpenFlags) -> Result<File> {
        self.may_create(dir).await?;
        let op = Op::Create {
            dir: dir.ino,
            name: name.clone(),
            mode: NewMode { permissions: self.mode.unwrap_or(0o644), umask: 0 },
            how: how(flags),
            exclusive: flags.exclusive,
        };
        let Reply::Created(attr, handle) = self.request(op).await?.reply else {
            panic!("not created");
        };
        let (pin, _) = self.instantiate(dir, name, &attr, self.last_reply()).await?;
        Ok(File { pin, handle, append: flags.append, is_paged: false })
    }

    async fn open_inode(&self, pin: Pin, flags: OpenFlags) -> Result<File> {
        let how = how(flags);
        let mask =
            if how.access == OpenAccess::Read && !how.truncate { READ } else { READ | WRITE };
        self.may_open(&pin, mask).await?;

        let done = self.request(Op::Open { ino: pin.ino, how }).await?;
        let Reply::Opened(handle) = done.reply else { panic!("not opened") };
        self.state().opened.insert(pin.ino);

        let is_paged = self.last_reply().caching == Some(Caching::ReadThrough);
        // Such a file counts as mapped at once, and each mmap(2) of it drops the pages.
        let is_mapped = how.access == OpenAccess::ReadWrite;
        if flags.truncate && self.kernel.0.borrow().behaviour.reads_pages {
            self.empty(&pin).await;
        } else if is_mapped || !keeps_pages(self.last_reply()) {
            self.kernel.drop_pages(self.pid, pin.ino, 0..u64::MAX).await;
        }
        Ok(File { pin, handle, append: flags.append, is_paged })
    }

    /// Closes a file. It is closed even if the flush fails.
    pub async fn close(&self, file: File) -> Result<()> {
        let (ino, handle) = (file.pin.ino, file.handle);
        drop(self.lock(&file.pin, RwMode::Exclusive).await);
        let flushed = self.request(Op::Flush { ino, handle }).await;
        self.release(Op::Release { ino, handle });
        flushed.map(|_| ())
    }

    /// Sends a background request, for which no process waits.
    fn release(&self, op: Op) {
        let round = self.kernel.0.borrow().processes.get(&self.pid).and_then(|at| at.round);
        // Without a connection, there is nothing to release.
        let _ = self.kernel.send((None, &User::ROOT), round, op, Vec::new());
    }

    /// Reads, with concurrent requests of at most [`IO_BYTES`] each.
    pub async fn read(&self, file: &File, at: u64, len: u32) -> Result<Vec<u8>> {
        let (ino, handle) = (file.pin.ino, file.handle);
        let mut pieces = Vec::new();
        for from in (0..len).step_by(IO_BYTES as usize) {
            let len = IO_BYTES.min(len - from);
            let op = Op::Read { ino, handle, at: at + u64::from(from), len };
            pieces.push((len, self.send(op, Vec::new())));
        }
        let (mut bytes, mut whole, mut error) = (Vec::new(), true, None);
        for (len, sent) in pieces {
            let read = match sent {
                Ok(id) => self.kernel.answer(self.pid, id).await,
                Err(failure) => Err(failure),
            };
            match read {
                Ok(done) if whole => {
                    whole = done.data.len() == len as usize;
                    bytes.extend(done.data);
                }
                Ok(_) => {}
                Err(failure) => {
                    whole = false;
                    error = error.or(Some(failure));
                }
            }
        }
        match error {
            Some(failure) if bytes.is_empty() => Err(failure),
            _ => Ok(bytes),
        }
    }

    /// Writes with sequential requests, under the file's lock. The mount chooses the offset of an
    /// append: the front end ignores the offset that the kernel derives from its cached size.
    pub async fn write(&self, file: &File, at: u64, data: &[u8]) -> Result<usize> {
        let (ino, handle) = (file.pin.ino, file.handle);
        let _held = self.lock(&file.pin, RwMode::Exclusive).await;
        self.kernel.drop_pages(self.pid, ino, at..at + data.len() as u64).await;
        self.kernel.preempt(self.pid).await;
        let mut written = 0;
        for piece in data.chunks(IO_BYTES as usize) {
            let at = if file.append { WriteAt::End } else { WriteAt::Offset(at + written as u64) };
            let op = Op::Write {
                ino,
                handle,
                at,
                len: piece.len() as u32,
                clear_setid: false,
                sync: None,
            };
            let done = match self.request_with(op, piece.to_vec()).await {
                Ok(done) => done,
                Err(_) if written > 0 => break,
                Err(failure) => return Err(failure),
            };
            let Reply::Count(count) = done.reply else { panic!("not written") };
            written += count as usize;
            if (count as usize) < piece.len() {
                break;
            }
        }
        Ok(written)
    }

    /// Makes a file durable.
    pub async fn fsync(&self, file: &File) -> Result<()> {
        let _held = self.lock(&file.pin, RwMode::Exclusive).await;
        let (ino, handle) = (file.pin.ino, file.handle);
        self.request(Op::Fsync { ino, handle, data_only: false }).await.map(|_| ())
    }

    /// Preallocates, punches or zeroes a range of an open file.
    pub async fn fallocate(
        &self,
        file: &File,
        at: u64,
        len: u64,
        mode: FallocateMode,
    ) -> Result<()> {
        let _held = self.lock(&file.pin, RwMode::Exclusive).await;
        let (ino, handle) = (file.pin.ino, file.handle);
        self.request(Op::Fallocate { ino, handle, at, len, mode }).await.map(|_| ())
    }

    /// A symlink's target.
    pub async fn readlink(&self, path: &Path) -> Result<Vec<u8>> {
        self.retried(async || {
            let (pin, kind) = self.walk(path).await?;
            if kind != FileKind::Symlink {
                return failed(OpError::Invalid);
            }
            self.request(Op::Readlink { ino: pin.ino }).await.map(|done| done.data)
        })
        .await
    }

    /// Removes a name: rmdir if `directory`, otherwise unlink.
    pub async fn remove(&self, path: &Path, directory: bool) -> Result<()> {
        self.retried(async || {
            let (dir, name) = self.parent(path).await?;
            let _held = self.lock(&dir, RwMode::Exclusive).await;
            let found = self.lookup(&dir, name, true).await?;
            let (pin, attr) = found.ok_or(Failure::Op(OpError::NotFound))?;
            self.may_delete(&dir, &attr).await?;
            match (directory, attr.kind) {
                (true, FileKind::Directory) => {}
                (true, _) => return failed(OpError::NotDirectory),
                (false, FileKind::Directory) => return failed(OpError::IsDirectory),
                (false, _) => {}
            }
            let _inode = self.lock(&pin, RwMode::Exclusive).await;
            let (dir_ino, name) = (dir.ino, name.clone());
            let op = match directory {
                true => Op::Rmdir { dir: dir_ino, name: name.clone() },
                false => Op::Unlink { dir: dir_ino, name: name.clone() },
            };
            self.request_on(op, vec![pin.ino]).await?;
            self.kernel.0.borrow_mut().drop_name(dir_ino, &name);
            Ok(())
        })
        .await
    }

    /// Renames.
    pub async fn rename(&self, path: &Path, to: &Path, mode: RenameMode) -> Result<()> {
        self.retried(async || {
            let (dir, name) = self.parent(path).await?;
            let (to_dir, to_name) = self.parent(to).await?;
            let _directories = self.lock_directories(&dir, &to_dir).await;
            let found = self.lookup(&dir, name, true).await?;
            let replaced = self.lookup(&to_dir, to_name, true).await?;
            let (pin, attr) = found.ok_or(Failure::Op(OpError::NotFound))?;
            self.check_rename(&dir, &pin, &to_dir, replaced.as_ref().map(|(pin, _)| pin), mode)?;
            if replaced.as_ref().is_some_and(|(other, _)| other.ino == pin.ino) {
                return Ok(());
            }
            self.may_delete(&dir, &attr).await?;
            match &replaced {
                Some((_, other)) => self.may_delete(&to_dir, other).await?,
                None => self.may_create(&to_dir).await?,
            }
            let mut held = Vec::new();
            let across = dir.ino != to_dir.ino;
            for ino in rename_locks(across, mode, (&pin, &attr), replaced.as_ref()) {
                held.push(self.kernel.lock(Some(ino), RwMode::Exclusive).await);
            }
            // Linux checks this just before it takes these locks, and so tolerates a chmod on the
            // same host in between. The model leaves that race out.
            if across {
                self.may_reparent(&pin, &attr).await?;
                if let (Some((other, attr)), RenameMode::Exchange) = (&replaced, mode) {
                    self.may_reparent(other, attr).await?;
                }
            }
            let op = Op::Rename {
                dir: dir.ino,
                name: name.clone(),
                to_dir: to_dir.ino,
                to_name: to_name.clone(),
                mode,
            };
            let children = replaced.iter().map(|(other, _)| other.ino).chain([pin.ino]);
            self.request_on(op, children.collect()).await?;
            let mut state = self.kernel.0.borrow_mut();
            state.names.remove(&(dir.ino, name.clone()));
            match (mode, &replaced) {
                (RenameMode::Exchange, Some((other, attr))) => {
                    state.add_name(dir.ino, name, other.ino, attr.kind);
                }
                (_, _) => state.drop_name(to_dir.ino, to_name),
            }
            state.add_name(to_dir.ino, to_name, pin.ino, attr.kind);
            Ok(())
        })
        .await
    }

    fn check_rename(
        &self,
        dir: &Pin,
        pin: &Pin,
        to_dir: &Pin,
        replaced: Option<&Pin>,
        mode: RenameMode,
    ) -> Result<()> {
        let state = self.kernel.0.borrow();
        match (mode, replaced) {
            (RenameMode::NoReplace, Some(_)) => return failed(OpError::Exists),
            (RenameMode::Exchange, None) => return failed(OpError::NotFound),
            (_, _) => {}
        }
        if state.is_within(to_dir.ino, pin.ino) {
            return failed(OpError::Invalid);
        }
        match replaced {
            Some(other) if state.is_within(dir.ino, other.ino) => match mode {
                RenameMode::Exchange => failed(OpError::Invalid),
                RenameMode::Replace | RenameMode::NoReplace | RenameMode::Whiteout { .. } => {
                    failed(OpError::NotEmpty)
                }
            },
            Some(_) | None => Ok(()),
        }
    }

    /// Locks both directories of a rename, after the rename lock if they differ.
    async fn lock_directories(&self, dir: &Pin, to_dir: &Pin) -> Vec<LockGuard> {
        if dir.ino == to_dir.ino {
            return vec![self.lock(dir, RwMode::Exclusive).await];
        }
        let mut held = vec![self.kernel.lock(None, RwMode::Exclusive).await];
        let to_above = self.kernel.0.borrow().is_within(dir.ino, to_dir.ino);
        let order = if to_above { [to_dir, dir] } else { [dir, to_dir] };
        for pin in order {
            held.push(self.lock(pin, RwMode::Exclusive).await);
        }
        held
    }
}

/// Whether the reply to an open lets the kernel keep the inode's pages.
fn keeps_pages(reply: ReplyCacheInfo) -> bool {
    matches!(reply.caching, Some(Caching::Bypass | Caching::ReadThrough))
}

fn how(flags: OpenFlags) -> OpenHow {
    OpenHow {
        access: flags.access.unwrap_or(OpenAccess::ReadWrite),
        truncate: flags.truncate,
        clear_setid: false,
        nonblocking: false,
    }
}

/// The child inodes that a rename locks, in order. Directories come first, because link(2) holds a
/// directory's lock while it waits for a file's. A directory that keeps its parent is not locked.
fn rename_locks(
    across: bool,
    mode: RenameMode,
    (pin, attr): (&Pin, &Attr),
    replaced: Option<&(Pin, Attr)>,
) -> Vec<Ino> {
    let is_file = |attr: &Attr| attr.kind != FileKind::Directory;
    let mut locked = Vec::new();
    if across || is_file(attr) {
        locked.push((is_file(attr), pin.ino));
    }
    if let Some((pin, attr)) = replaced
        && (across || mode != RenameMode::Exchange || is_file(attr))
    {
        locked.push((is_file(attr), pin.ino));
    }
    locked.sort_unstable();
    locked.into_iter().map(|(_, ino)| ino).collect()
}
