//! Random operations on the inodes and handles that a mount knows.

use super::{Open, Play};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{
    FallocateMode, NameBuf, NewMode, NewNode, Omit, Op, OpenAccess, OpenHow, RenameMode, SetAttr,
    SetTime, SyncScope, Whence, WriteAt, XattrMode, XattrNameBuf,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Time};
use outrider_tests::sim::rng::Chance;

const NAMES: [&str; 6] = ["a", "b", "cc", "ddd", "a-name-that-is-longer", "e"];
const XATTRS: [&str; 5] = ["user.a", "user.bb", "trusted.c", "other.d", "security.capability"];

impl Play {
    fn name(&mut self) -> NameBuf {
        let name = self.rng.pick(&NAMES).unwrap();
        NameBuf::parse(name.as_bytes()).unwrap()
    }

    fn xattr_name(&mut self) -> XattrNameBuf {
        let name = self.rng.pick(&XATTRS).unwrap();
        XattrNameBuf::parse(name.as_bytes()).unwrap()
    }

    fn inode(&mut self, mount: usize, wanted: impl Fn(FileKind) -> bool) -> Ino {
        let known = self.known[mount].iter().filter(|(_, (kind, _))| wanted(*kind));
        let known: Vec<_> = known.map(|(ino, _)| *ino).collect();
        *self.rng.pick(&known).unwrap_or(&ROOT)
    }

    pub(super) fn any(&mut self, mount: usize) -> Ino {
        self.inode(mount, |_| true)
    }

    fn dir(&mut self, mount: usize) -> Ino {
        if self.rng.chance(Chance(50_000)) {
            return self.any(mount);
        }
        self.inode(mount, |kind| kind == FileKind::Directory)
    }

    pub(super) fn open_of(&mut self, mount: usize, directory: bool) -> Option<Open> {
        let fit = |open: &&Open| open.mount == mount && open.directory == directory;
        let fitting: Vec<_> = self.opens.iter().filter(fit).copied().collect();
        self.rng.pick(&fitting).copied()
    }

    fn mode(&mut self) -> NewMode {
        let all = [0o777, 0o755, 0o640, 0o4755, 0o2755, 0o2775, 0o1777, 0o2644];
        let permissions = *self.rng.pick(&all).unwrap();
        NewMode { permissions, umask: *self.rng.pick(&[0, 0o022]).unwrap() }
    }

    fn how(&mut self, truncate: bool) -> OpenHow {
        let all = [
            OpenAccess::Read,
            OpenAccess::Write,
            OpenAccess::ReadWrite,
            OpenAccess::ReadWrite,
            OpenAccess::Execute,
        ];
        let access = *self.rng.pick(&all).unwrap();
        OpenHow { access, truncate, clear_setid: self.rng.chance(Chance::EVEN), nonblocking: false }
    }

    fn time(&mut self) -> Option<SetTime> {
        match self.rng.below(4) {
            0 => Some(SetTime::Now),
            1 => Some(SetTime::To(Time { sec: self.rng.below(100) as i64 - 50, nsec: 5 })),
            _ => None,
        }
    }

    /// An operation on names or attributes, and its payload.
    pub(super) fn name_op(&mut self, mount: usize) -> (Op, Vec<u8>) {
        let op = match self.rng.below(28) {
            0..=4 => Op::Lookup { dir: self.dir(mount), name: self.name() },
            5 if self.rng.chance(Chance::EVEN) => Op::Getattr { ino: self.any(mount) },
            5 => Op::Find { ino: self.dir(mount), parent: self.rng.chance(Chance::EVEN) },
            6 if self.rng.chance(Chance::EVEN) => Op::UpdateAtime { ino: self.any(mount) },
            6 => Op::Access { ino: self.any(mount), mask: self.rng.below(8) as u8 },
            7 => Op::Readlink { ino: self.any(mount) },
            8 => {
                let len = *self.rng.pick(&[1, 10, 511, 512, 513, 4095, 4096, 0]).unwrap();
                let op = Op::Symlink { dir: self.dir(mount), name: self.name() };
                return (op, vec![b'x'; len]);
            }
            9 => {
                let all =
                    [NewNode::Regular, NewNode::Fifo, NewNode::Socket, NewNode::CharDevice(9)];
                let node = *self.rng.pick(&all).unwrap();
                let dir = self.dir(mount);
                let name = self.name();
                Op::Mknod { dir, name, mode: self.mode(), node }
            }
            10..=12 => Op::Mkdir { dir: self.dir(mount), name: self.name(), mode: self.mode() },
            13 if self.rng.chance(Chance::EVEN) => {
                Op::Tmpfile { dir: self.dir(mount), mode: self.mode() }
            }
            13..=15 => {
                let dir = self.dir(mount);
                let name = self.name();
                let mode = self.mode();
                let exclusive = self.rng.chance(Chance::EVEN);
                let truncate = self.rng.one_in(8);
                Op::Create { dir, name, mode, how: self.how(truncate), exclusive }
            }
            16..=17 => Op::Unlink { dir: self.dir(mount), name: self.name() },
            18 => Op::Rmdir { dir: self.dir(mount), name: self.name() },
            19..=21 => {
                let all = [
                    RenameMode::Replace,
                    RenameMode::Replace,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                ];
                let mode = *self.rng.pick(&all).unwrap();
                let dir = self.dir(mount);
                let name = self.name();
                Op::Rename { dir, name, to_dir: self.dir(mount), to_name: self.name(), mode }
            }
            22 => Op::Link { ino: self.any(mount), dir: self.dir(mount), name: self.name() },
            23 => Op::Opendir { ino: self.dir(mount) },
            24 => {
                let Some(open) = self.open_of(mount, true) else {
                    return (Op::Getattr { ino: ROOT }, Vec::new());
                };
                let from = self.rng.below(8);
                let plus = self.rng.chance(Chance::EVEN);
                Op::Readdir {
                    ino: open.ino,
                    handle: open.handle,
                    from,
                    plus,
                    omit: Omit::Nothing,
                    rewound: false,
                }
            }
            25 => {
                let mut set =
                    SetAttr { atime: self.time(), mtime: self.time(), ..Default::default() };
                match self.rng.below(4) {
                    0 => set.permissions = Some(self.mode().permissions),
                    1 => set.uid = Some(self.rng.below(3) as u32),
                    2 => set.gid = Some(10 * self.rng.below(4) as u32),
                    _ => {}
                }
                Op::Setattr { ino: self.any(mount), handle: None, set }
            }
            26 => return self.xattr_op(mount),
            _ => Op::Open { ino: self.any(mount), how: self.how(false) },
        };
        (op, Vec::new())
    }

    fn xattr_op(&mut self, mount: usize) -> (Op, Vec<u8>) {
        let ino = self.any(mount);
        let name = self.xattr_name();
        match self.rng.below(4) {
            0 => (Op::Removexattr { ino, name }, Vec::new()),
            1 => (Op::Getxattr { ino, name }, Vec::new()),
            _ => {
                let all = [XattrMode::Any, XattrMode::Any, XattrMode::Create, XattrMode::Replace];
                let mode = *self.rng.pick(&all).unwrap();
                let len = *self.rng.pick(&[0, 1, 500, 505, 1500, 9000, 65535]).unwrap();
                let mut value = vec![0; len];
                self.rng.fill(&mut value);
                (Op::Setxattr { ino, name, mode }, value)
            }
        }
    }

    fn offset(&mut self) -> u64 {
        let far = self.rng.chance(Chance(50_000));
        let block = self.rng.below(if far { 2000 } else { 20 });
        let within = if self.rng.chance(Chance::EVEN) { 0 } else { self.rng.below(4096) };
        block * 4096 + within
    }

    /// An operation that involves only one inode, and its payload.
    pub(super) fn data_op(&mut self, mount: usize) -> Option<(Op, Vec<u8>)> {
        if self.rng.chance(Chance(80_000)) {
            let op = match self.rng.below(3) {
                0 => Op::Open { ino: self.any(mount), how: self.how(true) },
                1 => Op::Listxattr { ino: self.any(mount) },
                _ => {
                    let set = SetAttr {
                        size: Some(self.offset()),
                        clear_setid: true,
                        ..Default::default()
                    };
                    Op::Setattr { ino: self.any(mount), handle: None, set }
                }
            };
            return Some((op, Vec::new()));
        }
        let Open { handle, ino, .. } = self.open_of(mount, false)?;
        let at = self.offset();
        let len = *self.rng.pick(&[1, 100, 4096, 5000, 20_000, 100_000]).unwrap();
        let op = match self.rng.below(16) {
            0..=6 => {
                let mut data = vec![0; len as usize];
                self.rng.fill(&mut data);
                let at = match self.rng.below(10) {
                    0..3 => WriteAt::End,
                    3 => WriteAt::Mapped(at),
                    _ => WriteAt::Offset(at),
                };
                let clear_setid = self.rng.chance(Chance::EVEN);
                let sync = self.rng.chance(Chance(200_000));
                let sync = sync.then_some(SyncScope::All);
                return Some((Op::Write { ino, handle, at, len, clear_setid, sync }, data));
            }
            7..=9 => Op::Read { ino, handle, at, len: len * 2 },
            10 => {
                let set = SetAttr { size: Some(at), ..Default::default() };
                Op::Setattr { ino, handle: Some(handle), set }
            }
            11..=12 => {
                let all = [
                    FallocateMode::Allocate,
                    FallocateMode::AllocateKeepSize,
                    FallocateMode::PunchHole,
                    FallocateMode::Zero,
                    FallocateMode::ZeroKeepSize,
                ];
                let mode = *self.rng.pick(&all).unwrap();
                Op::Fallocate { ino, handle, at, len: len.into(), mode }
            }
            13 => Op::Lseek { ino, handle, at, whence: Whence::Data },
            14 => Op::Lseek { ino, handle, at, whence: Whence::Hole },
            _ => Op::Fsync { ino, handle, data_only: false },
        };
        Some((op, Vec::new()))
    }
}
