//! Runs script steps on a model: translates system calls into file system operations, as the VFS
//! does.
//!
//! The file system checks permissions. This module makes only the checks that a kernel makes before
//! it sends a request, such as whether a descriptor is open for writing.

use super::script::{
    FileContent, OpenArg, Outcome, Path, SLOTS, Stat, Step, Subject, TimeArg, TreeContent, UMASK,
    Value,
};
use super::{Model, ModelRequest, OpOutput, ROOT, Result, User};
use outrider_core::client::op::{
    Attr, EntryReader, Handle, NameBuf, NewMode, NewNode, Omit, Op, OpError, OpenAccess, OpenHow,
    Reply, SetAttr, SetTime, WriteAt, XattrNameBuf,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Time};
use std::collections::BTreeMap;

/// An executor of operations: a model, or a file system that is compared with one.
pub trait Executor {
    /// Executes a request.
    ///
    /// # Errors
    ///
    /// Those of the operation.
    fn execute(&mut self, asked: &ModelRequest<'_>) -> Result<OpOutput>;
}

impl Executor for Model {
    fn execute(&mut self, asked: &ModelRequest<'_>) -> Result<OpOutput> {
        Model::execute(self, asked)
    }
}

/// A system call interface to a model or another file system.
#[derive(Debug, Clone)]
pub struct Walk<F = Model> {
    /// The executor of the operations.
    pub model: F,
    slots: [Option<Descriptor>; SLOTS],
    clock: i64,
}

#[derive(Debug, Clone, Copy)]
struct Descriptor {
    ino: Ino,
    handle: Handle,
    how: OpenArg,
}

/// A buffer size that fits any reply in these scripts.
const REPLY_BYTES_MAX: usize = 1 << 17;

impl Walk {
    /// An empty file system whose root has these permissions.
    #[must_use]
    pub fn new(permissions: u16) -> Walk {
        Walk::over(Model::new(permissions, Walk::<Model>::START))
    }
}

impl<F: Executor> Walk<F> {
    /// The time before the first call.
    pub const START: Time = Time { sec: 1_000_000, nsec: 0 };

    /// Wraps this file system.
    pub fn over(model: F) -> Walk<F> {
        Walk { model, slots: [None; SLOTS], clock: Self::START.sec }
    }

    fn execute(&mut self, user: &User, op: &Op, data: &[u8]) -> Result<OpOutput> {
        let now = Time { sec: self.clock, nsec: 0 };
        self.model.execute(&ModelRequest {
            user,
            now,
            op,
            data,
            reply_capacity: Some(REPLY_BYTES_MAX),
        })
    }

    fn entry(&mut self, user: &User, op: &Op, data: &[u8]) -> Result<Attr> {
        let attr = match self.execute(user, op, data)?.reply {
            Reply::Entry(attr) => attr,
            other => panic!("not an entry: {other:?}"),
        };
        // The inode keeps its name for as long as this call needs it.
        let forgotten = self.execute(user, &Op::Forget { ino: attr.ino, lookups: 1 }, &[]);
        forgotten.expect("the inode was looked up");
        Ok(attr)
    }

    /// The directory that a path's last component is in, and that component.
    fn parent(&mut self, user: &User, path: &Path) -> Result<(Ino, NameBuf)> {
        let (last, directories) = path.split_last().expect("a path has components");
        let mut dir = ROOT;
        for component in directories {
            let name = NameBuf::parse(component.as_bytes())?;
            let attr = self.entry(user, &Op::Lookup { dir, name }, &[])?;
            if attr.kind != FileKind::Directory {
                return Err(OpError::NotDirectory);
            }
            dir = attr.ino;
        }
        self.execute(user, &Op::Access { ino: dir, mask: 1 }, &[])?;
        Ok((dir, NameBuf::parse(last.as_bytes())?))
    }

    fn find(&mut self, user: &User, path: &Path) -> Result<Attr> {
        if path.is_empty() {
            return match self.execute(user, &Op::Getattr { ino: ROOT }, &[])?.reply {
                Reply::Attr(attr) => Ok(attr),
                other => panic!("not attributes: {other:?}"),
            };
        }
        let (dir, name) = self.parent(user, path)?;
        self.entry(user, &Op::Lookup { dir, name }, &[])
    }

    fn is_symlink(&mut self, path: &Path) -> bool {
        self.find(&User::ROOT, path).is_ok_and(|attr| attr.kind == FileKind::Symlink)
    }

    fn call(&mut self, user: &User, step: &Step) -> Outcome {
        match step {
            Step::Mkdir { .. }
            | Step::Rmdir { .. }
            | Step::Mknod { .. }
            | Step::Symlink { .. }
            | Step::Link { .. }
            | Step::Unlink { .. }
            | Step::Rename { .. } => self.change_tree(user, step),
            Step::Readlink { path } => {
                let ino = self.find(user, path)?.ino;
                Ok(Value::Bytes(self.execute(user, &Op::Readlink { ino }, &[])?.data))
            }
            Step::Stat { path } => Ok(Value::Stat(stat(&self.find(user, path)?))),
            Step::List { path } => self.list(user, path),
            Step::Access { .. } | Step::Chmod { .. } | Step::Chown { .. } | Step::Utimes { .. } => {
                self.change_attributes(user, step)
            }
            Step::Setxattr { .. }
            | Step::Getxattr { .. }
            | Step::Listxattr { .. }
            | Step::Removexattr { .. } => self.use_xattr(user, step),
            Step::Open { slot, path, how } => self.open(user, *slot, path, *how),
            Step::Close { slot } => {
                if let Some(Descriptor { ino, handle, .. }) = self.slots[*slot].take() {
                    self.execute(user, &Op::Release { ino, handle }, &[])?;
                }
                Ok(Value::Unit)
            }
            Step::Fstat { slot }
            | Step::Read { slot, .. }
            | Step::Write { slot, .. }
            | Step::Ftruncate { slot, .. }
            | Step::Fallocate { slot, .. }
            | Step::Seek { slot, .. }
            | Step::Fsync { slot } => match self.slots[*slot] {
                None => Ok(Value::Skipped),
                Some(descriptor) => self.use_file(user, descriptor, step),
            },
        }
    }

    fn change_tree(&mut self, user: &User, step: &Step) -> Outcome {
        match step {
            Step::Mkdir { path, mode } => {
                let (dir, name) = self.parent(user, path)?;
                self.entry(user, &Op::Mkdir { dir, name, mode: new_mode(*mode) }, &[])?;
            }
            Step::Mknod { path, kind, mode } => {
                let (dir, name) = self.parent(user, path)?;
                let node = match kind {
                    FileKind::Fifo => NewNode::Fifo,
                    FileKind::Socket => NewNode::Socket,
                    FileKind::CharDevice => NewNode::CharDevice(0x103),
                    _ => NewNode::Regular,
                };
                self.entry(user, &Op::Mknod { dir, name, mode: new_mode(*mode), node }, &[])?;
            }
            Step::Symlink { target, path } => {
                let (dir, name) = self.parent(user, path)?;
                self.entry(user, &Op::Symlink { dir, name }, target.as_bytes())?;
            }
            Step::Link { path, to } => {
                let ino = self.find(user, path)?.ino;
                let (dir, name) = self.parent(user, to)?;
                self.entry(user, &Op::Link { ino, dir, name }, &[])?;
            }
            Step::Unlink { path } => {
                let (dir, name) = self.parent(user, path)?;
                self.execute(user, &Op::Unlink { dir, name }, &[])?;
            }
            Step::Rmdir { path } => {
                let (dir, name) = self.parent(user, path)?;
                self.execute(user, &Op::Rmdir { dir, name }, &[])?;
            }
            Step::Rename { path, to, mode } => {
                let (dir, name) = self.parent(user, path)?;
                let (to_dir, to_name) = self.parent(user, to)?;
                self.execute(user, &Op::Rename { dir, name, to_dir, to_name, mode: *mode }, &[])?;
            }
            _ => return Ok(Value::Skipped),
        }
        Ok(Value::Unit)
    }

    fn change_attributes(&mut self, user: &User, step: &Step) -> Outcome {
        let (path, set) = match step {
            Step::Access { path, .. } | Step::Chmod { path, .. } if self.is_symlink(path) => {
                return Ok(Value::Skipped);
            }
            Step::Access { path, mask } => {
                let ino = self.find(user, path)?.ino;
                self.execute(user, &Op::Access { ino, mask: *mask }, &[])?;
                return Ok(Value::Unit);
            }
            Step::Chmod { path, mode } => {
                (path, SetAttr { permissions: Some(*mode), ..SetAttr::default() })
            }
            Step::Chown { path, uid, gid } => {
                (path, SetAttr { uid: *uid, gid: *gid, ..SetAttr::default() })
            }
            Step::Utimes { path, atime, mtime } => {
                let (atime, mtime) = (set_time(*atime), set_time(*mtime));
                (path, SetAttr { atime, mtime, ..SetAttr::default() })
            }
            _ => return Ok(Value::Skipped),
        };
        let ino = self.find(user, path)?.ino;
        self.execute(user, &Op::Setattr { ino, handle: None, set }, &[])?;
        Ok(Value::Unit)
    }

    fn use_xattr(&mut self, user: &User, step: &Step) -> Outcome {
        let name_of = |name: &str| XattrNameBuf::parse(name.as_bytes()).map_err(OpError::from);
        match step {
            Step::Setxattr { path, name, value, mode } => {
                let (ino, name) = (self.find(user, path)?.ino, name_of(name)?);
                self.execute(user, &Op::Setxattr { ino, name, mode: *mode }, value)?;
                Ok(Value::Unit)
            }
            Step::Getxattr { path, name } => {
                let (ino, name) = (self.find(user, path)?.ino, name_of(name)?);
                Ok(Value::Bytes(self.execute(user, &Op::Getxattr { ino, name }, &[])?.data))
            }
            Step::Listxattr { path } => {
                let ino = self.find(user, path)?.ino;
                let list = self.execute(user, &Op::Listxattr { ino }, &[])?.data;
                let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty());
                Ok(Value::Names(names.map(|name| (name.to_vec(), None)).collect()))
            }
            Step::Removexattr { path, name } => {
                let (ino, name) = (self.find(user, path)?.ino, name_of(name)?);
                self.execute(user, &Op::Removexattr { ino, name }, &[])?;
                Ok(Value::Unit)
            }
            _ => Ok(Value::Skipped),
        }
    }

    fn list(&mut self, user: &User, path: &Path) -> Outcome {
        let attr = self.find(user, path)?;
        if attr.kind != FileKind::Directory {
            return Err(OpError::NotDirectory);
        }
        let ino = attr.ino;
        let Reply::Opened(handle) = self.execute(user, &Op::Opendir { ino }, &[])?.reply else {
            panic!("not open");
        };
        let list = self.entries(user, ino, handle, 0, false)?;
        self.execute(user, &Op::Releasedir { ino, handle }, &[])?;
        let names = EntryReader::new(&list).map(|entry| (entry.name.to_vec(), Some(entry.kind)));
        Ok(Value::Names(names.collect()))
    }

    /// All entries of an open directory from position `from`. One READDIR may return only some.
    fn entries(
        &mut self,
        user: &User,
        ino: Ino,
        handle: Handle,
        mut from: u64,
        plus: bool,
    ) -> Result<Vec<u8>> {
        let mut all = Vec::new();
        loop {
            let part = self
                .execute(
                    user,
                    &Op::Readdir { ino, handle, from, plus, omit: Omit::Nothing, rewound: false },
                    &[],
                )?
                .data;
            let Some(last) = EntryReader::new(&part).last() else { return Ok(all) };
            from = last.next;
            all.extend_from_slice(&part);
        }
    }

    fn open(&mut self, user: &User, slot: usize, path: &Path, how: OpenArg) -> Outcome {
        let access = match (how.read, how.write) {
            (true, false) => OpenAccess::Read,
            (false, true) => OpenAccess::Write,
            (_, _) => OpenAccess::ReadWrite,
        };
        let open_how = OpenHow {
            access,
            truncate: how.truncate,
            clear_setid: user.uid != 0,
            nonblocking: false,
        };
        if let Some(mode) = how.create {
            let (dir, name) = self.parent(user, path)?;
            let mode = new_mode(mode);
            let op = Op::Create { dir, name, mode, how: open_how, exclusive: true };
            let Reply::Created(attr, handle) = self.execute(user, &op, &[])?.reply else {
                panic!("not created");
            };
            self.execute(user, &Op::Forget { ino: attr.ino, lookups: 1 }, &[])?;
            self.put(user, slot, Descriptor { ino: attr.ino, handle, how });
            return Ok(Value::Unit);
        }
        let existing = self.find(&User::ROOT, path).map(|attr| attr.kind);
        if !matches!(
            existing,
            Err(_) | Ok(FileKind::Regular | FileKind::Directory | FileKind::Symlink)
        ) {
            return Ok(Value::Skipped);
        }
        let attr = self.find(user, path)?;
        let ino = attr.ino;
        let directory = attr.kind == FileKind::Directory;
        if directory && !how.write && !how.truncate {
            let Reply::Opened(handle) = self.execute(user, &Op::Opendir { ino }, &[])?.reply else {
                panic!("not open");
            };
            self.execute(user, &Op::Releasedir { ino, handle }, &[])?;
            return Ok(Value::Unit);
        }
        let Reply::Opened(handle) =
            self.execute(user, &Op::Open { ino, how: open_how }, &[])?.reply
        else {
            panic!("not open");
        };
        self.put(user, slot, Descriptor { ino, handle, how });
        Ok(Value::Unit)
    }

    fn put(&mut self, user: &User, slot: usize, descriptor: Descriptor) {
        if let Some(Descriptor { ino, handle, .. }) = self.slots[slot].replace(descriptor) {
            self.execute(user, &Op::Release { ino, handle }, &[]).expect("the handle is open");
        }
    }

    fn use_file(&mut self, user: &User, descriptor: Descriptor, step: &Step) -> Outcome {
        let Descriptor { ino, handle, how } = descriptor;
        let clear_setid = user.uid != 0;
        let refuse = |refused: bool, error| if refused { Err(error) } else { Ok(()) };
        let op = match *step {
            Step::Fstat { .. } => Op::Getattr { ino },
            Step::Read { at, len, .. } => {
                refuse(!how.read, OpError::BadHandle)?;
                Op::Read { ino, handle, at, len }
            }
            Step::Write { at, len, .. } => {
                refuse(!how.write, OpError::BadHandle)?;
                let at = if how.append { WriteAt::End } else { WriteAt::Offset(at) };
                Op::Write { ino, handle, at, len, clear_setid, sync: None }
            }
            Step::Ftruncate { size, .. } => {
                refuse(!how.write, OpError::Invalid)?;
                let set = SetAttr { size: Some(size), clear_setid, ..SetAttr::default() };
                Op::Setattr { ino, handle: Some(handle), set }
            }
            Step::Fallocate { at, len, mode, .. } => {
                refuse(!how.write, OpError::BadHandle)?;
                Op::Fallocate { ino, handle, at, len, mode }
            }
            Step::Seek { at, whence, .. } => Op::Lseek { ino, handle, at, whence },
            Step::Fsync { .. } => Op::Fsync { ino, handle, data_only: false },
            _ => return Ok(Value::Skipped),
        };
        let data = match *step {
            Step::Write { len, byte, .. } => vec![byte; len as usize],
            _ => Vec::new(),
        };
        let done = self.execute(user, &op, &data)?;
        Ok(match (step, done.reply) {
            (Step::Read { .. }, _) => Value::Bytes(done.data),
            (Step::Fstat { .. }, Reply::Attr(attr)) => Value::Stat(stat(&attr)),
            (_, Reply::Count(count)) => Value::Number(count.into()),
            (_, Reply::Offset(offset)) => Value::Number(offset),
            (_, _) => Value::Unit,
        })
    }

    fn collect(&mut self, attr: &Attr, path: &str, seen: &mut TreeContent) {
        let entry = FileContent {
            stat: stat(attr),
            id: (attr.ino.0, 0, 0),
            mtime: (attr.mtime.sec, attr.mtime.nsec),
            ctime: (attr.ctime.sec, attr.ctime.nsec),
        };
        seen.insert(path.to_owned(), entry);
        if attr.kind == FileKind::Directory {
            for (name, child) in self.children(attr.ino) {
                self.collect(&child, &format!("{path}/{name}"), seen);
            }
        }
    }

    fn children(&mut self, ino: Ino) -> Vec<(String, Attr)> {
        let user = User::ROOT;
        let opened =
            self.execute(&user, &Op::Opendir { ino }, &[]).expect("the inode is a directory");
        let Reply::Opened(handle) = opened.reply else { panic!("not open") };
        let list = self.entries(&user, ino, handle, 2, true).expect("the handle is open");
        self.execute(&user, &Op::Releasedir { ino, handle }, &[]).expect("the handle is open");
        let children: Vec<_> = EntryReader::new(&list)
            .map(|entry| {
                let name = String::from_utf8_lossy(entry.name).into_owned();
                (name, entry.attr.expect("readdirplus returns attributes"))
            })
            .collect();
        for (_, attr) in &children {
            let forget = Op::Forget { ino: attr.ino, lookups: 1 };
            self.execute(&user, &forget, &[]).expect("the lookup was counted");
        }
        children
    }
}

impl<F: Executor> Subject for Walk<F> {
    fn run(&mut self, user: &User, step: &Step) -> Outcome {
        self.clock += 1;
        self.call(user, step)
    }

    fn tree_content(&mut self) -> TreeContent {
        let mut seen = TreeContent::new();
        let root = self.find(&User::ROOT, &Vec::new()).expect("there is a root");
        self.collect(&root, "", &mut seen);
        seen
    }

    fn contents(&mut self) -> BTreeMap<String, Vec<Vec<u8>>> {
        let user = User::ROOT;
        let snapshot = self.tree_content();
        let mut contents = BTreeMap::new();
        for (path, seen) in snapshot {
            let ino = Ino(seen.id.0);
            let mut all = Vec::new();
            if seen.stat.kind == FileKind::Regular {
                let how = OpenHow::new(OpenAccess::Read);
                let opened = self
                    .execute(&user, &Op::Open { ino, how }, &[])
                    .expect("root may open any file");
                let Reply::Opened(handle) = opened.reply else { panic!("not open") };
                let read = Op::Read { ino, handle, at: 0, len: seen.stat.size as u32 };
                all.push(self.execute(&user, &read, &[]).expect("the handle is open").data);
                self.execute(&user, &Op::Release { ino, handle }, &[]).expect("the handle is open");
            }
            let list =
                self.execute(&user, &Op::Listxattr { ino }, &[]).expect("the inode exists").data;
            for name in list.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
                let parsed = XattrNameBuf::parse(name).expect("the xattr is listed");
                let value = self.execute(&user, &Op::Getxattr { ino, name: parsed }, &[]);
                all.push([name, b"=", &value.expect("the xattr is listed").data].concat());
            }
            contents.insert(path, all);
        }
        contents
    }
}

fn new_mode(mode: u16) -> NewMode {
    NewMode { permissions: mode, umask: UMASK }
}

fn set_time(time: TimeArg) -> Option<SetTime> {
    match time {
        TimeArg::Omit => None,
        TimeArg::Now => Some(SetTime::Now),
        TimeArg::To(sec) => Some(SetTime::To(Time { sec, nsec: 0 })),
    }
}

fn stat(attr: &Attr) -> Stat {
    let rdev = u64::from(attr.rdev);
    Stat {
        kind: attr.kind,
        permissions: attr.permissions,
        nlink: attr.nlink.into(),
        uid: attr.uid,
        gid: attr.gid,
        size: if attr.kind == FileKind::Directory { 0 } else { attr.size },
        rdev,
    }
}
