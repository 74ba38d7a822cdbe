//! The calls with which a script acts as an archive agent.

use super::super::calls::{File, begin_with, call, create_named, outcome, write};
use crate::check::Violation;
use crate::model::OpOutput;
use crate::sim::cluster::Cluster;
use crate::sim::time::MINUTE;
use crate::sim::trace::HostId;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange, InodeStatRecord};
use outrider_core::client::op::{NewMode, Op, OpError, OpenAccess, OpenHow, Reply, WriteAt};
use outrider_core::format::{BLOCK_BYTES, Ino};
use zerocopy::FromBytes;

pub(in super::super) const BLOCK: u64 = BLOCK_BYTES as u64;
pub(in super::super) const MIB: u64 = 1 << 20;

/// Three and a half blocks, each of other bytes.
pub(in super::super) fn content(first: u8) -> Vec<u8> {
    (0..BLOCK * 7 / 2).map(|at| first + (at / BLOCK) as u8).collect()
}

pub(in super::super) fn blocks(first: u64, count: u64) -> ByteRange {
    ByteRange { at: first * BLOCK, len: count * BLOCK }
}

/// A sealed file that no mount has open.
#[derive(Clone, Copy)]
pub(in super::super) struct Sealed {
    pub(in super::super) ino: Ino,
    pub(in super::super) version: u64,
}

impl Sealed {
    pub(in super::super) fn release(self, range: ByteRange) -> Op {
        Op::Archive(ArchiveOp::Release { ino: self.ino, range, version: self.version })
    }

    /// The stage of a range from a source that holds the whole file.
    pub(in super::super) fn stage(self, source: File, range: ByteRange) -> Op {
        let (Sealed { ino, version }, File { ino: source, handle, .. }) = (self, source);
        Op::Archive(ArchiveOp::Stage { source, handle, from: range.at, ino, range, version })
    }
}

pub(in super::super) fn read_op(File { ino, handle, .. }: File, range: ByteRange) -> Op {
    Op::Read { ino, handle, at: range.at, len: range.len.min(16 * BLOCK) as u32 }
}

pub(in super::super) fn write_op(File { ino, handle, .. }: File, at: WriteAt, data: &[u8]) -> Op {
    Op::Write { ino, handle, at, len: data.len() as u32, clear_setid: false, sync: None }
}

impl Cluster {
    /// Makes a call, which must end. A write writes ones.
    pub(in super::super) fn result(
        &mut self,
        host: HostId,
        op: &Op,
    ) -> Result<Result<OpOutput, OpError>, Violation> {
        let len = if let Op::Write { len, .. } = op { *len as usize } else { 0 };
        let id = begin_with(&mut self.world, host, op.clone(), &vec![1; len]);
        let ended = outcome(&mut self.world, host, id, MINUTE)?;
        self.require(&format!("{op:?} ends"), ended.is_some())?;
        Ok(ended.expect("it has ended"))
    }

    /// Requires this reply or error.
    pub(in super::super) fn answers(
        &mut self,
        host: HostId,
        op: &Op,
        wanted: Result<Reply, OpError>,
    ) -> Result<(), Violation> {
        let found = self.result(host, op)?.map(|done| done.reply);
        self.require(&format!("{op:?} answers {wanted:?}, not {found:?}"), found == wanted)
    }

    /// Requires that an operation changes this many blocks.
    pub(in super::super) fn changes(
        &mut self,
        host: HostId,
        op: &Op,
        blocks: u64,
    ) -> Result<(), Violation> {
        self.answers(host, op, Ok(Reply::Offset(blocks)))
    }

    /// Requires that the whole file reads as `data`.
    pub(in super::super) fn holds(&mut self, file: File, data: &[u8]) -> Result<(), Violation> {
        let found = self.result(file.host, &read_op(file, ByteRange::ALL))?;
        let is_same = found.as_ref().is_ok_and(|done| done.data == data);
        self.require(&format!("the file has its content: {:?}", found.map(|it| it.reply)), is_same)
    }

    pub(in super::super) fn stat(
        &mut self,
        host: HostId,
        ino: Ino,
    ) -> Result<InodeStatRecord, Violation> {
        let data = call(&mut self.world, host, Op::Archive(ArchiveOp::Stat { ino }))?.data;
        Ok(InodeStatRecord::read_from_bytes(&data).expect("a record"))
    }

    pub(in super::super) fn seal(&mut self, host: HostId, ino: Ino) -> Result<Sealed, Violation> {
        match call(&mut self.world, host, Op::Archive(ArchiveOp::Seal { ino }))?.reply {
            Reply::Offset(version) => Ok(Sealed { ino, version }),
            reply => panic!("unexpected reply to a seal: {reply:?}"),
        }
    }

    /// Creates a file with this content, and leaves it open.
    pub(in super::super) fn file_with(
        &mut self,
        host: HostId,
        name: &str,
        data: &[u8],
    ) -> Result<File, Violation> {
        let file = create_named(&mut self.world, host, name)?;
        write(&mut self.world, file, 0, data).map(|()| file)
    }

    /// Creates a file of four blocks, and closes, seals and releases it.
    pub(in super::super) fn released(
        &mut self,
        host: HostId,
        name: &str,
        data: &[u8],
    ) -> Result<Sealed, Violation> {
        let file = self.file_with(host, name, data)?;
        self.close_file(file)?;
        let sealed = self.seal(host, file.ino)?;
        self.changes(host, &sealed.release(ByteRange::ALL), 4).map(|()| sealed)
    }

    /// Creates an unnamed file with this content.
    pub(in super::super) fn source(
        &mut self,
        host: HostId,
        data: &[u8],
    ) -> Result<File, Violation> {
        let op = Op::Tmpfile { dir: ROOT, mode: NewMode { permissions: 0o600, umask: 0 } };
        let Reply::Created(attr, handle) = call(&mut self.world, host, op)?.reply else {
            panic!("unexpected reply to tmpfile");
        };
        let file = File { host, ino: attr.ino, handle };
        write(&mut self.world, file, 0, data).map(|()| file)
    }

    /// Opens a file for reading and writing, even if it is offline.
    pub(in super::super) fn open_at_once(
        &mut self,
        host: HostId,
        ino: Ino,
    ) -> Result<File, Violation> {
        let how = OpenHow { nonblocking: true, ..OpenHow::new(OpenAccess::ReadWrite) };
        match call(&mut self.world, host, Op::Open { ino, how })?.reply {
            Reply::Opened(handle) => Ok(File { host, ino, handle }),
            reply => panic!("unexpected reply to open: {reply:?}"),
        }
    }

    pub(in super::super) fn close_file(&mut self, file: File) -> Result<(), Violation> {
        let File { host, ino, handle } = file;
        call(&mut self.world, host, Op::Release { ino, handle }).map(drop)
    }
}
