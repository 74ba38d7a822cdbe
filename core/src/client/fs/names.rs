//! Directory operations: lookup, create, link, remove, open and readdir.
//!
//! # Invariants
//!
//! * An entry's three items have the same value, and are created and deleted together. A readdir
//!   position is never reused for another name. An entry that is pointed at another inode keeps its
//!   position, so a concurrent listing still finds it.
//! * A directory's size is the sum of its name lengths. Its link count is 2 plus the number of its
//!   subdirectories.
//! * The change that removes an inode's last link also creates its orphan entry.

use super::access::{Entry, READ, SEARCH, STICKY, WRITE, may_add, may_alter, open_mask};
use super::acls::may_have_acl;
use super::read::{FoundEntry, attr, value_buf};
use super::{OpAttempt, ROOT, Stop, Wait};
use crate::client::op::archive::AGENT_FILE_MODE;
use crate::client::op::archive::WaitKind;
use crate::client::op::{
    Attr, Capability, EntryWriter, FileState, Handle, ListEntry, NewMode, NewNode, Omit, OpError,
    OpenAccess, OpenHow, Reply, SetAttr, TARGET_BYTES_MAX,
};
use crate::format::Ino;
use crate::format::item::{
    Dirent, FileKind, Inode, LINKS_MAX, Name, parse_symlink_part, symlink_part, symlink_parts,
};
use crate::format::key::{FIRST_POS, Key, LAST_POS, name_hash};
use crate::lock::Mode;
use crate::mutant;

/// The parameters of a new inode.
struct NewInode<'a> {
    kind: FileKind,
    /// The requested mode bits, before and after the umask.
    asked: u16,
    masked: u16,
    rdev: u32,
    /// A symlink's target.
    target: &'a [u8],
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Locks the directory and the inode that the entry named in an earlier attempt. The inode's
    /// lock may rank first. Locking the directory alone would then release the lock just waited
    /// for, in this attempt and every later one.
    fn lock_with_last_found(&mut self, dir: Ino, mode: Mode) -> Result<(), Stop> {
        if self
            .task
            .last_found
            .is_some_and(|ino| self.snapshot_view(ino) == Err(OpError::Stale.into()))
        {
            // Its snapshot was deleted meanwhile.
            self.task.last_found = None;
        }
        match self.task.last_found {
            None => self.lock_only(&[(dir, mode)]),
            Some(ino) => self.lock_only(&[(dir, mode), (ino, mode)]),
        }
    }

    /// Locks a directory and the inode that `name` refers to, and returns both.
    fn with_entry(
        &mut self,
        dir: Ino,
        name: Name<'_>,
        mode: Mode,
    ) -> Result<(Inode, Option<(FoundEntry, Inode)>), Stop> {
        loop {
            let guess = self.task.last_found;
            self.lock_with_last_found(dir, mode)?;
            let parent = self.directory(dir)?;
            self.may(&parent, SEARCH)?;
            let Some(found) = self.entry(dir, name)? else { return Ok((parent, None)) };
            // Only now is the inode known. Lock it, then read everything again.
            self.task.last_found = Some(found.ino);
            if guess == self.task.last_found {
                let inode = self.find_inode(found.ino)?.ok_or(OpError::Io)?;
                return Ok((parent, Some((found, inode))));
            }
        }
    }

    pub(super) fn lookup(&mut self, dir: Ino, name: Name<'_>) -> Result<Reply, Stop> {
        let (_, found) = self.with_entry(dir, name, Mode::Read)?;
        let (found, inode) = found.ok_or(OpError::NotFound)?;
        self.fs.table.look_up(found.ino)?;
        self.note_lookup(Entry { dir, ino: found.ino, inode: &inode });
        Ok(Reply::Entry(attr(found.ino, &inode)))
    }

    pub(super) fn find(&mut self, ino: Ino, parent: bool) -> Result<Reply, Stop> {
        self.lock_with_last_found(ino, Mode::Read)?;
        let found = if parent {
            self.directory(ino)?;
            self.parent(ino)?.ok_or(OpError::Stale)?
        } else {
            self.inode(ino)?;
            ino
        };
        let attr = self.list_attr(ino, found)?;
        self.fs.table.look_up(found)?;
        Ok(Reply::Entry(attr))
    }

    pub(super) fn symlink(&mut self, dir: Ino, name: Name<'_>) -> Result<Reply, Stop> {
        let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
        let target = buffer.buf.get(..buffer.len).ok_or(OpError::Invalid)?;
        if target.len() > TARGET_BYTES_MAX {
            return Err(OpError::NameTooLong.into());
        }
        if target.is_empty() {
            return Err(OpError::NotFound.into());
        }
        if target.contains(&0) {
            return Err(OpError::Invalid.into());
        }
        let kind = FileKind::Symlink;
        let spec = NewInode { kind, asked: 0o777, masked: 0o777, rdev: 0, target };
        self.make(dir, Some(name), &spec, false).map(|(attr, _)| Reply::Entry(attr))
    }

    pub(super) fn mknod(
        &mut self,
        dir: Ino,
        name: Name<'_>,
        mode: NewMode,
        node: NewNode,
    ) -> Result<Reply, Stop> {
        let (asked, masked) = (mode.permissions, mode.masked());
        let (kind, rdev) = (node.kind(), node.rdev());
        let spec = NewInode { kind, asked, masked, rdev, target: &[] };
        self.make(dir, Some(name), &spec, false).map(|(attr, _)| Reply::Entry(attr))
    }

    pub(super) fn mkdir(&mut self, dir: Ino, name: Name<'_>, mode: NewMode) -> Result<Reply, Stop> {
        let asked = mode.permissions & (0o777 | STICKY);
        let masked = NewMode { permissions: asked, ..mode }.masked();
        let kind = FileKind::Directory;
        let spec = NewInode { kind, asked, masked, rdev: 0, target: &[] };
        self.make(dir, Some(name), &spec, false).map(|(attr, _)| Reply::Entry(attr))
    }

    pub(super) fn create(
        &mut self,
        dir: Ino,
        name: Name<'_>,
        mode: NewMode,
        how: OpenHow,
        exclusive: bool,
    ) -> Result<Reply, Stop> {
        if let Some(ino) = self.find_existing(dir, name, exclusive)? {
            let needs_recheck = self.caller.checked;
            mutant!(CreateOpensUnchecked => let needs_recheck = false);
            if needs_recheck {
                self.recheck_create(dir, ino, how)?;
            }
            let handle = self.open(ino, OpenHow { nonblocking: true, ..how })?;
            let inode = self.inode(ino)?;
            self.fs.table.look_up(ino)?;
            return Ok(Reply::Created(attr(ino, &inode), handle));
        }
        self.make_open(dir, Some(name), mode)
    }

    /// Makes the checks that the kernel has skipped because it expects a new file.
    fn recheck_create(&mut self, dir: Ino, ino: Ino, how: OpenHow) -> Result<(), Stop> {
        if self.task.resized {
            return Ok(());
        }
        if self.task.opened.is_none() {
            let (parent, inode) = (self.directory(dir)?, self.inode(ino)?);
            self.may_open_in(&parent, Entry { dir, ino, inode: &inode })?;
        } else {
            // The truncation has waited, perhaps without its locks.
            self.lock_inodes(&[(ino, Mode::Write)])?;
        }
        self.may_open_found(ino, how)
    }

    /// Creates a regular file, named or unnamed, and opens it.
    pub(super) fn make_open(
        &mut self,
        dir: Ino,
        name: Option<Name<'_>>,
        mode: NewMode,
    ) -> Result<Reply, Stop> {
        let (asked, masked) = (mode.permissions, mode.masked());
        let spec = NewInode { kind: FileKind::Regular, asked, masked, rdev: 0, target: &[] };
        let (attr, handle) = self.make(dir, name, &spec, true)?;
        Ok(Reply::Created(attr, handle.ok_or(OpError::TooManyOpen)?))
    }

    /// The inode that already has the name to be created, if any.
    fn find_existing(
        &mut self,
        dir: Ino,
        name: Name<'_>,
        exclusive: bool,
    ) -> Result<Option<Ino>, Stop> {
        if let (true, Some(ino)) = (self.task.opened.is_some(), self.task.last_found) {
            // The file may already be truncated, so keep it even if the name now refers to another.
            return Ok(Some(ino));
        }
        if self.task.last_found.is_none() {
            // Usually the name is free, so take the locks needed to create it.
            let Some(ino) = self.cx.inos.peek(dir, false) else {
                let (_, found) = self.with_entry(dir, name, Mode::Read)?;
                return self.existing(found.map(|(found, _)| found), exclusive);
            };
            self.lock_only(&[(dir, Mode::Write), (ino, Mode::Write)])?;
            let parent = self.directory(dir)?;
            self.may(&parent, SEARCH)?;
            if self.entry(dir, name)?.is_none() {
                return Ok(None);
            }
        }
        let (_, found) = self.with_entry(dir, name, Mode::Write)?;
        self.existing(found.map(|(found, _)| found), exclusive)
    }

    fn existing(
        &mut self,
        found: Option<FoundEntry>,
        exclusive: bool,
    ) -> Result<Option<Ino>, Stop> {
        match found {
            None => {
                self.task.last_found = None;
                Ok(None)
            }
            Some(_) if exclusive => Err(OpError::Exists.into()),
            Some(found) => Ok(Some(found.ino)),
        }
    }

    /// Checks that the name is free and that the caller may create an inode, named or not, here.
    fn check_new(&mut self, dir: Ino, parent: &Inode, name: Option<Name<'_>>) -> Result<(), Stop> {
        self.may(parent, SEARCH)?;
        if let Some(name) = name
            && self.entry(dir, name)?.is_some()
        {
            return Err(OpError::Exists.into());
        }
        if parent.nlink == 0 {
            return Err(OpError::NotFound.into());
        }
        may_add(parent)?;
        self.may_in(dir, parent, WRITE | SEARCH)
    }

    /// The number for a new inode. Lack of numbers is reported before any other error of the
    /// request.
    pub(super) fn new_ino(&mut self, dir: Ino, kind: FileKind) -> Result<Ino, Stop> {
        match self.cx.inos.peek(dir, kind == FileKind::Directory) {
            Some(ino) => Ok(ino),
            None if self.cx.inos.want(&mut self.task.needs_since) => Err(OpError::NoSpace.into()),
            None => Err(Wait::Inos(dir).into()),
        }
    }

    /// Creates an inode and its entry (if named), counts a lookup, and opens it if `open` is set.
    fn make(
        &mut self,
        dir: Ino,
        name: Option<Name<'_>>,
        spec: &NewInode<'_>,
        open: bool,
    ) -> Result<(Attr, Option<Handle>), Stop> {
        let kind = spec.kind;
        let is_directory = kind == FileKind::Directory;
        let ino = self.new_ino(dir, kind)?;
        // After each wait the number may be a different one, in another lock group.
        self.lock_only(&[(dir, Mode::Write), (ino, Mode::Write)])?;
        let parent = self.directory(dir)?;
        self.check_new(dir, &parent, name)?;
        if matches!(kind, FileKind::CharDevice | FileKind::BlockDevice) && !self.is_privileged() {
            return Err(OpError::NotPermitted.into());
        }
        if is_directory && parent.nlink >= LINKS_MAX {
            return Err(OpError::TooManyLinks.into());
        }
        let mut acl = None;
        if may_have_acl(&parent) {
            acl = self.inherited_acl(dir, &parent, kind)?;
        }
        let masked = acl.as_ref().map_or(spec.masked, |acl| acl.allow(spec.asked));
        let (permissions, gid) = self.inherit(&parent, kind, spec.asked, masked)?;
        let mut inode = Inode {
            permissions,
            gid,
            project: parent.project,
            checksums: self.inherit_checksums(&parent, kind),
            rdev: spec.rdev,
            size: spec.target.len() as u64,
            nlink: match name {
                Some(_) if is_directory => 2,
                Some(_) => 1,
                None => 0,
            },
            ..self.blank(kind)
        };
        let regular = kind == FileKind::Regular;
        let has_agent_mode = regular && dir == ROOT && spec.asked == AGENT_FILE_MODE;
        if has_agent_mode && self.is_capable(Capability::SysAdmin)? {
            (inode.uid, inode.gid, inode.project) = (0, 0, 0);
        }
        self.admit_inode(&inode)?;
        match name {
            Some(_) => self.lock_indices(&[(Some(&parent), false), (None, regular)])?,
            None => self.lock_with_orphan(&[(None, regular)], ino)?,
        }
        self.fs.table.reserve(ino)?;
        if open {
            self.fs.table.reserve_handle(ino, self.caller.uid)?;
        }
        self.fs.changes.clear();
        if let Some(acl) = &mut acl {
            self.create_acls(ino, &mut inode, acl)?;
        }
        let inode = self.create_inode(ino, inode);
        for part in 0..symlink_parts(inode.size) {
            let value = symlink_part(spec.target, part);
            self.fs.changes.create(Key::symlink(ino, part), value);
        }
        if let Some(name) = name {
            let mut changed = parent;
            self.add_entry(dir, &mut changed, name, ino, kind)?;
            changed.nlink += u32::from(is_directory);
            self.rewrite_inode(dir, &parent, changed, false);
        } else {
            self.fs.changes.create_blind(Key::orphan(ino));
        }
        self.apply()?;
        self.cx.inos.take(dir, is_directory);
        self.fs.table.look_up(ino)?;
        let handle = if open { Some(self.fs.table.open(ino, self.caller.uid)?) } else { None };
        if name.is_none() {
            self.fs.table.note_tmpfile(ino)?;
        }
        Ok((attr(ino, &inode), handle))
    }

    /// A new inode with the caller as owner and the current time.
    pub(super) fn blank(&self, kind: FileKind) -> Inode {
        Inode {
            permissions: 0,
            meta_seq: self.cx.feed_seq,
            data_seq: self.cx.feed_seq,
            nlink: 0,
            uid: self.caller.uid,
            gid: self.caller.gid,
            ..Inode::empty(kind, self.now)
        }
    }

    /// Adds the edits that create an entry, and updates `parent`.
    pub(super) fn add_entry(
        &mut self,
        dir: Ino,
        parent: &mut Inode,
        name: Name<'_>,
        ino: Ino,
        kind: FileKind,
    ) -> Result<(), Stop> {
        let pos = parent.next_readdir_pos;
        if pos > LAST_POS {
            return Err(OpError::NoSpace.into());
        }
        let hash = name_hash(&self.fs.secret, name.bytes());
        self.fs.changes.create_entry(dir, &Dirent { ino, hash, pos, kind, name });
        parent.next_readdir_pos = pos + 1;
        parent.size += name.bytes().len() as u64;
        self.touch(parent);
        Ok(())
    }

    /// Adds the edits that point entry `old` at the inode of `new`, and updates `parent`.
    pub(super) fn repoint_entry(
        &mut self,
        dir: Ino,
        parent: &mut Inode,
        name: Name<'_>,
        old: &FoundEntry,
        new: &FoundEntry,
    ) {
        let (ino, kind) = (new.ino, new.kind);
        let entry = Dirent { ino, hash: old.hash, pos: old.pos, kind, name };
        self.fs.changes.replace_entry(dir, old.ino, &entry);
        self.touch(parent);
    }

    /// Adds the edits that remove an entry, and updates `parent`.
    pub(super) fn drop_entry(
        &mut self,
        dir: Ino,
        parent: &mut Inode,
        name: Name<'_>,
        found: &FoundEntry,
    ) -> Result<(), Stop> {
        self.fs.changes.delete_entry(dir, found);
        let len = name.bytes().len() as u64;
        parent.size = parent.size.checked_sub(len).ok_or(OpError::Io)?;
        self.touch(parent);
        Ok(())
    }

    pub(super) fn touch(&self, inode: &mut Inode) {
        inode.mtime = self.now;
        inode.ctime = self.now;
    }

    /// Decrements the link count of an inode, and of its parent if it is a directory. Returns
    /// whether that was the last link.
    pub(super) fn drop_link(
        &mut self,
        parent: &mut Inode,
        inode: &mut Inode,
    ) -> Result<bool, Stop> {
        inode.ctime = self.now;
        if inode.kind == FileKind::Directory {
            inode.nlink = 0;
            parent.nlink = parent.nlink.checked_sub(1).ok_or(OpError::Io)?;
        } else {
            self.set_links(inode, inode.nlink.checked_sub(1).ok_or(OpError::Io)?)?;
        }
        Ok(inode.nlink == 0)
    }

    pub(super) fn link(&mut self, ino: Ino, dir: Ino, name: Name<'_>) -> Result<Reply, Stop> {
        self.lock_inodes(&[(dir, Mode::Write), (ino, Mode::Write)])?;
        let parent = self.directory(dir)?;
        self.check_new(dir, &parent, Some(name))?;
        let inode = self.inode(ino)?;
        if inode.kind == FileKind::Directory {
            return Err(OpError::NotPermitted.into());
        }
        may_alter(&inode)?;
        self.may_link((ino, &inode), (dir, &parent))?;
        let is_first = inode.nlink == 0;
        let indices = [(Some(&parent), false), (Some(&inode), false)];
        match inode.nlink {
            0 if self.fs.table.is_tmpfile(ino) => self.lock_with_orphan(&indices, ino)?,
            0 => return Err(OpError::NotFound.into()),
            LINKS_MAX.. => return Err(OpError::TooManyLinks.into()),
            1..LINKS_MAX => self.lock_indices(&indices)?,
        }
        self.fs.table.reserve(ino)?;
        self.fs.changes.clear();
        if is_first {
            self.fs.changes.delete_blind(Key::orphan(ino));
        }
        let (mut to, mut linked) = (parent, inode);
        self.add_entry(dir, &mut to, name, ino, inode.kind)?;
        self.set_links(&mut linked, inode.nlink + 1)?;
        linked.project = if is_first { parent.project } else { inode.project };
        linked.ctime = self.now;
        self.rewrite_inode(dir, &parent, to, false);
        self.rewrite_inode(ino, &inode, linked, false);
        self.apply()?;
        if is_first {
            self.fs.table.note_linked(ino);
        }
        self.fs.table.look_up(ino)?;
        Ok(Reply::Entry(attr(ino, &linked)))
    }

    pub(super) fn remove(
        &mut self,
        dir: Ino,
        name: Name<'_>,
        as_directory: bool,
    ) -> Result<Reply, Stop> {
        let (parent, found) = self.with_entry(dir, name, Mode::Write)?;
        let (found, inode) = found.ok_or(OpError::NotFound)?;
        let entry = Entry { dir, ino: found.ino, inode: &inode };
        let allowed = self.may_remove(&parent, entry, as_directory);
        self.note_refusal(allowed, entry);
        allowed?;
        if as_directory && inode.size != 0 {
            return Err(OpError::NotEmpty.into());
        }
        self.fs.changes.clear();
        let (mut from, mut removed) = (parent, inode);
        self.drop_entry(dir, &mut from, name, &found)?;
        let last = self.drop_link(&mut from, &mut removed)?;
        let indices = [(Some(&parent), false), (Some(&inode), false)];
        if last {
            self.lock_with_orphan(&indices, found.ino)?;
            self.fs.changes.create_blind(Key::orphan(found.ino));
        } else {
            self.lock_indices(&indices)?;
        }
        self.rewrite_inode(dir, &parent, from, false);
        self.rewrite_inode(found.ino, &inode, removed, false);
        self.apply()?;
        if last {
            self.fs.table.note_unlinked(found.ino);
        }
        Ok(Reply::Empty)
    }

    pub(super) fn readlink(&mut self, ino: Ino) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let inode = self.inode(ino)?;
        if inode.kind != FileKind::Symlink {
            return Err(OpError::Invalid.into());
        }
        let mut at = 0;
        for part in 0..symlink_parts(inode.size) {
            let mut value = value_buf();
            let value = self.get(Key::symlink(ino, part), &mut value)?.ok_or(OpError::Io)?;
            let bytes = parse_symlink_part(value, part, inode.size)?;
            let buffer = self.buffer.as_mut().ok_or(OpError::Invalid)?;
            let room = buffer.buf.get_mut(at..at + bytes.len()).ok_or(OpError::Range)?;
            room.copy_from_slice(bytes);
            at += bytes.len();
            buffer.len = at;
        }
        Ok(Reply::Bytes)
    }

    /// Opens a file, and truncates it if requested.
    pub(super) fn open(&mut self, ino: Ino, how: OpenHow) -> Result<Handle, Stop> {
        if self.task.resized {
            return self.finish_open(ino);
        }
        let mode = if how.truncate { Mode::Write } else { Mode::Read };
        self.lock_inodes(&[(ino, mode)])?;
        let inode = self.inode(ino)?;
        match inode.kind {
            FileKind::Directory => return Err(OpError::IsDirectory.into()),
            FileKind::Symlink => return Err(OpError::Loop.into()),
            FileKind::Regular
            | FileKind::Fifo
            | FileKind::Socket
            | FileKind::CharDevice
            | FileKind::BlockDevice => {}
        }
        if how.truncate || matches!(how.access, OpenAccess::Write | OpenAccess::ReadWrite) {
            may_alter(&inode)?;
        } else if how.access.writes() {
            may_add(&inode)?;
        }
        self.may(&inode, open_mask(how))?;
        self.recheck_file(ino, &inode, open_mask(how))?;
        // Here the kernel holds no lock yet, as it would during a write.
        if how.access.writes() && !how.truncate && !how.nonblocking {
            self.require_online(ino, &inode, WaitKind::Write)?;
        }
        self.task.file_state = Some(match how.truncate {
            true => FileState::from(&Inode { size: 0, ..inode }),
            false => self.state_for_open(ino, &inode),
        });
        if how.truncate {
            let set = SetAttr { size: Some(0), clear_setid: how.clear_setid, ..SetAttr::default() };
            if self.task.opened.is_none() {
                // Open first, so that the file cannot be deleted during a multi-step truncation.
                self.file(ino)?;
                self.await_fence(ino)?;
                self.task.opened = Some(self.fs.table.open(ino, self.caller.uid)?);
            }
            self.resize(ino, 0, &set)?;
        }
        self.finish_open(ino)
    }

    fn finish_open(&mut self, ino: Ino) -> Result<Handle, Stop> {
        if self.task.resized {
            self.resume_truncation(ino)?;
        }
        match self.task.opened.take() {
            Some(handle) => Ok(handle),
            None => Ok(self.fs.table.open(ino, self.caller.uid)?),
        }
    }

    pub(super) fn opendir(&mut self, ino: Ino) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let inode = self.directory(ino)?;
        self.may(&inode, READ)?;
        let handle = self.fs.table.open(ino, self.caller.uid)?;
        self.fs.table.begin_list(handle, inode.next_readdir_pos);
        Ok(Reply::Opened(handle))
    }

    /// Lists entries. If an entry needs a lock or cannot be read, replies with the entries before
    /// it, if there are any.
    pub(super) fn readdir(
        &mut self,
        dir: Ino,
        handle: Handle,
        from: u64,
        plus: Option<Omit>,
        rewound: bool,
    ) -> Result<Reply, Stop> {
        self.check_handle(dir, handle)?;
        let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
        buffer.len = 0;
        self.load_entries(dir)?;
        self.lock_with_last_found(dir, Mode::Read)?;
        let inode = self.directory(dir)?;
        if inode.nlink == 0 {
            return Ok(Reply::Bytes);
        }
        if from == 0 || rewound {
            self.fs.table.begin_list(handle, inode.next_readdir_pos);
        }
        let mut writer = EntryWriter::new(buffer.buf);
        let mut pos = from;
        let stop = loop {
            match self.list(dir, handle, pos, plus, &mut writer) {
                Ok(Some(next)) => pos = next,
                Ok(None) => break None,
                Err(stop) => break Some(stop),
            }
        };
        let len = writer.len();
        let entries = &buffer.buf[..len];
        let has_attrs = plus.is_some_and(|omit| self.lists_attrs(omit));
        if let Some(stop) = stop
            && (len == 0 || has_attrs && self.restarts_listing(&stop, pos, entries))
        {
            return Err(stop);
        }
        self.fs.walks.on_listed(self.cx.now, dir, from, entries);
        buffer.len = len;
        Ok(Reply::Bytes)
    }

    /// Lists one entry. Returns the next position, or `None` at the end or if the buffer is full.
    fn list(
        &mut self,
        dir: Ino,
        handle: Handle,
        pos: u64,
        plus: Option<Omit>,
        writer: &mut EntryWriter<'_>,
    ) -> Result<Option<u64>, Stop> {
        let (end, mut room) = (self.fs.table.list_end(handle), value_buf());
        let (ino, kind, next, name) = match pos {
            0 => (dir, FileKind::Directory, 1, &b"."[..]),
            1..FIRST_POS => {
                (self.parent(dir)?.unwrap_or(ROOT), FileKind::Directory, pos + 1, &b".."[..])
            }
            FIRST_POS.. => {
                let Some(item) = self.entry_at(dir, pos, end, &mut room)? else { return Ok(None) };
                let entry = Dirent::parse(item.value)?;
                if !entry.agrees(&item.key) {
                    return Err(OpError::Io.into());
                }
                (entry.ino, entry.kind, entry.pos + 1, entry.name.bytes())
            }
        };
        if !writer.fits(name.len(), plus.is_some()) {
            return Ok(None);
        }
        let mut attr = self.attr_unless_omitted(dir, ino, plus.unwrap_or(Omit::All))?;
        if attr.is_some()
            && pos >= FIRST_POS
            && let Err(error) = self.fs.table.look_up(ino)
        {
            if plus == Some(Omit::Nothing) {
                return Err(error.into());
            }
            attr = None;
        }
        let pushed = writer.push(&ListEntry { ino, kind, next, name, attr });
        debug_assert!(pushed, "`fits` was checked");
        if plus.is_some() && attr.is_none() {
            writer.skip_attributes();
        }
        Ok(Some(next))
    }

    /// Whether a listing includes any attributes.
    fn lists_attrs(&self, omit: Omit) -> bool {
        match omit {
            Omit::Nothing | Omit::Unreadable => true,
            Omit::UnlessWalking => self.fs.is_descending(),
            Omit::All => false,
        }
    }

    fn attr_unless_omitted(
        &mut self,
        dir: Ino,
        ino: Ino,
        omit: Omit,
    ) -> Result<Option<Attr>, Stop> {
        let is_locked = || self.cx.locks.is_settled(&self.cx.locks.lock_of(ino));
        if !self.lists_attrs(omit) || omit == Omit::UnlessWalking && !is_locked() {
            return Ok(None);
        }
        match self.list_attr(dir, ino) {
            Err(Stop::Fail(OpError::Io)) if omit != Omit::Nothing => Ok(None),
            attr => attr.map(Some),
        }
    }

    fn list_attr(&mut self, dir: Ino, ino: Ino) -> Result<Attr, Stop> {
        self.task.last_found = Some(ino);
        self.lock_with_last_found(dir, Mode::Read)?;
        let inode = self.find_inode(ino)?.ok_or(OpError::Io)?;
        Ok(attr(ino, &inode))
    }
}
