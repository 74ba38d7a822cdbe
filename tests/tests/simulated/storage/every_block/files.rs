//! All that a user can see of a file system, by inode number.

use outrider_core::client::op::{
    Attr, EntryReader, Omit, Op, OpError, OpenAccess, OpenHow, Reply, XattrNameBuf,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Time};
use outrider_tests::model::walk::Executor;
use outrider_tests::model::{ModelRequest, OpOutput, User};
use std::collections::{BTreeMap, BTreeSet, btree_map};

pub(crate) const ROOT: Ino = Ino(1);
pub(crate) const ACL: &str = "system.posix_acl_access";

/// An inode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct File {
    /// Its entries: directory and name.
    pub(crate) names: BTreeSet<(Ino, Vec<u8>)>,
    /// Without the atime.
    pub(crate) attr: Attr,
    /// The contents of a regular file, or the target of a symlink.
    pub(crate) data: Vec<u8>,
    pub(crate) xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

pub(crate) type Files = BTreeMap<Ino, File>;

pub(crate) fn execute(fs: &mut impl Executor, op: &Op) -> Result<OpOutput, OpError> {
    let (now, reply_capacity) = (Time { sec: 4_000_000, nsec: 0 }, Some(1 << 17));
    fs.execute(&ModelRequest { user: &User::ROOT, now, op, data: &[], reply_capacity })
}

/// Reads all files that are reachable from the root.
pub(crate) fn read(fs: &mut impl Executor) -> Result<Files, OpError> {
    let mut files = Files::from([(ROOT, read_file(fs, ROOT)?)]);
    let mut dirs = vec![ROOT];
    while let Some(dir) = dirs.pop() {
        for (name, ino) in entries(fs, dir)? {
            let file = match files.entry(ino) {
                btree_map::Entry::Occupied(file) => file.into_mut(),
                btree_map::Entry::Vacant(vacant) => vacant.insert(read_file(fs, ino)?),
            };
            if file.attr.kind == FileKind::Directory && file.names.is_empty() {
                dirs.push(ino);
            }
            file.names.insert((dir, name));
        }
    }
    Ok(files)
}

/// The paths of an inode. That of the root is empty.
pub(crate) fn paths(files: &Files, ino: Ino) -> BTreeSet<Vec<u8>> {
    if ino == ROOT {
        return BTreeSet::from([Vec::new()]);
    }
    let path = |(dir, name): &(Ino, Vec<u8>)| {
        [paths(files, *dir).pop_first().unwrap(), name.clone()].join(&b'/')
    };
    files[&ino].names.iter().map(path).collect()
}

fn entries(fs: &mut impl Executor, ino: Ino) -> Result<Vec<(Vec<u8>, Ino)>, OpError> {
    let Reply::Opened(handle) = execute(fs, &Op::Opendir { ino })?.reply else {
        return Err(OpError::Invalid);
    };
    let (mut all, mut from) = (Vec::new(), 2);
    loop {
        let part = execute(
            fs,
            &Op::Readdir { ino, handle, from, plus: false, omit: Omit::Nothing, rewound: false },
        )?
        .data;
        let Some(last) = EntryReader::new(&part).last() else { break };
        from = last.next;
        all.extend(EntryReader::new(&part).map(|entry| (entry.name.to_vec(), entry.ino)));
    }
    execute(fs, &Op::Releasedir { ino, handle })?;
    Ok(all)
}

fn read_file(fs: &mut impl Executor, ino: Ino) -> Result<File, OpError> {
    let Reply::Attr(attr) = execute(fs, &Op::Getattr { ino })?.reply else {
        return Err(OpError::Invalid);
    };
    let mut data = Vec::new();
    if attr.kind == FileKind::Symlink {
        data = execute(fs, &Op::Readlink { ino })?.data;
    } else if attr.kind == FileKind::Regular && attr.size > 0 {
        let how = OpenHow::new(OpenAccess::Read);
        let Reply::Opened(handle) = execute(fs, &Op::Open { ino, how })?.reply else {
            return Err(OpError::Invalid);
        };
        data = execute(fs, &Op::Read { ino, handle, at: 0, len: attr.size as u32 })?.data;
        execute(fs, &Op::Release { ino, handle })?;
    }
    let list = execute(fs, &Op::Listxattr { ino })?.data;
    let mut xattrs = BTreeMap::new();
    for name in list.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let parsed = XattrNameBuf::parse(name).map_err(OpError::from)?;
        xattrs.insert(name.to_vec(), execute(fs, &Op::Getxattr { ino, name: parsed })?.data);
    }
    let attr = Attr { atime: Time::default(), ..attr };
    Ok(File { names: BTreeSet::new(), attr, data, xattrs })
}
