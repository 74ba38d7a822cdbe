//! The users and the agents of the scenario `archive`, and the model that judges them.
//!
//! Each write fills whole blocks with a number of its own. The model knows nothing of releases and
//! stages: it keeps for each block the numbers that were written, and which was last synced.

use crate::scenario::session::Session;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange, InodeStatRecord};
use outrider_core::client::op::{
    FallocateMode, Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr,
    WriteAt,
};
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use zerocopy::FromBytes;

const FILES: usize = 3;
const BLOCKS: usize = 4;
const FILE_BYTES: usize = BLOCKS * BLOCK_BYTES;
/// A crash may tear a block at these boundaries.
const SECTOR_BYTES: usize = 512;
const MODE: NewMode = NewMode { permissions: 0o644, umask: 0 };

/// Counters of the scenario.
pub const RELEASED: &str = "blocks released";
/// See [`RELEASED`].
pub const STAGED: &str = "blocks staged";
/// See [`RELEASED`].
pub const WAITED: &str = "requests that met offline data";
const COMPARED: &str = "reads compared";

#[derive(Default)]
struct File {
    ino: Option<Ino>,
    /// Has a second owner while a user changes the file.
    turn: Rc<()>,
    /// The numbers written to each block; 0 for zeros. Those before `synced` are gone.
    written: [Vec<u32>; BLOCKS],
    synced: [usize; BLOCKS],
    /// The archive: the content of each version.
    copies: BTreeMap<u64, Vec<u8>>,
}

/// What all programs share.
#[derive(Default)]
pub(super) struct Model {
    files: [File; FILES],
    writes: u32,
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) violation: Option<String>,
    /// Every user has read all files, after the faults.
    pub(super) is_done: bool,
}

/// A user or an agent.
pub(super) struct Program {
    pub(super) session: Rc<Session>,
    pub(super) model: Rc<RefCell<Model>>,
    pub(super) rng: Rng,
    /// No file is changed or released from this time on.
    pub(super) until: Time,
}

impl Program {
    /// Reads and changes files, and at the end reads all.
    pub(super) async fn user(mut self) {
        while self.session.now.get() < self.until {
            self.session.sleep(self.rng.span(MILLI * 50, SECOND * 2)).await;
            let file = self.rng.below(FILES as u64) as usize;
            let result = match self.rng.below(2) {
                0 => self.change(file).await,
                _ => self.verify(file).await,
            };
            self.tolerate(result);
        }
        for file in 0..FILES {
            while self.verify(file).await.is_err() {
                self.session.sleep(SECOND).await;
            }
        }
    }

    /// Copies, releases and stages files.
    pub(super) async fn agent(mut self) {
        while !self.model.borrow().is_done {
            self.session.sleep(self.rng.span(MILLI * 20, MILLI * 500)).await;
            let file = self.rng.below(FILES as u64) as usize;
            let Some(ino) = self.model.borrow().files[file].ino else { continue };
            let result = self.serve(file, ino).await;
            self.tolerate(result);
        }
    }

    fn require(&self, what: &str, is_so: bool) {
        if !is_so {
            self.model.borrow_mut().violation.get_or_insert_with(|| what.to_owned());
        }
    }

    /// Accepts the errors of faults and races.
    fn tolerate(&self, result: Result<(), OpError>) {
        use OpError::{Again, Busy, Io, Offline, Stale};
        let is_known = matches!(result, Ok(()) | Err(Io | Again | Stale | Busy | Offline(_)));
        self.require(&format!("a call ends with {result:?}"), is_known);
    }

    fn count(&self, name: &'static str, by: u64) {
        *self.model.borrow_mut().counts.entry(name).or_default() += by;
    }

    /// Makes a call, again and again while it meets offline data.
    async fn patiently(&self, op: Op, data: &[u8]) -> Result<(Reply, Vec<u8>), OpError> {
        loop {
            match self.session.call(op.clone(), data).await {
                Err(OpError::Offline(_)) => self.count(WAITED, 1),
                result => return result.map(|done| (done.reply, done.data)),
            }
            self.session.sleep(MILLI * 200).await;
        }
    }

    async fn open(&self, ino: Ino, how: OpenHow) -> Result<Handle, OpError> {
        match self.patiently(Op::Open { ino, how }, &[]).await?.0 {
            Reply::Opened(handle) => Ok(handle),
            reply => panic!("unexpected reply to open: {reply:?}"),
        }
    }

    async fn close(&self, ino: Ino, handle: Handle) {
        self.tolerate(self.session.call(Op::Release { ino, handle }, &[]).await.map(drop));
    }

    async fn sync(&self, ino: Ino, handle: Handle) -> Result<(), OpError> {
        self.session.call(Op::Fsync { ino, handle, data_only: false }, &[]).await.map(drop)
    }

    async fn create(&self, op: Op) -> Result<(Ino, Handle), OpError> {
        match self.session.call(op, &[]).await?.reply {
            Reply::Created(attr, handle) => Ok((attr.ino, handle)),
            reply => panic!("unexpected reply to create: {reply:?}"),
        }
    }

    /// Creates the file, or changes it unless another user does.
    async fn change(&mut self, file: usize) -> Result<(), OpError> {
        let turn = Rc::clone(&self.model.borrow().files[file].turn);
        if Rc::strong_count(&turn) > 2 {
            return Ok(());
        }
        let how =
            OpenHow { nonblocking: self.rng.below(2) == 0, ..OpenHow::new(OpenAccess::Write) };
        let Some(ino) = self.model.borrow().files[file].ino else {
            let name = NameBuf::parse(file.to_string().as_bytes()).expect("a name");
            let create = Op::Create { dir: ROOT, name, mode: MODE, how, exclusive: false };
            let (ino, handle) = self.create(create).await?;
            let synced = self.sync(ino, handle).await;
            self.close(ino, handle).await;
            let file = &mut self.model.borrow_mut().files[file];
            (file.ino, file.written) = (synced.ok().map(|()| ino), [0; BLOCKS].map(|it| vec![it]));
            return synced;
        };
        let handle = self.open(ino, how).await?;
        let result = self.modify(file, ino, handle).await;
        self.close(ino, handle).await;
        result
    }

    async fn modify(&mut self, file: usize, ino: Ino, handle: Handle) -> Result<(), OpError> {
        let first = self.rng.below(BLOCKS as u64) as usize;
        let mut blocks = first..first + 1 + self.rng.below((BLOCKS - first) as u64) as usize;
        let (at, len) = ((first * BLOCK_BYTES) as u64, blocks.len() * BLOCK_BYTES);
        let (op, number) = match self.rng.below(6) {
            0 => {
                blocks = first..BLOCKS;
                let set = SetAttr { size: Some(at), ..SetAttr::default() };
                (Op::Setattr { ino, handle: Some(handle), set }, 0)
            }
            1 => (Op::Fallocate { ino, handle, at, len: len as u64, mode: FallocateMode::Zero }, 0),
            _ => {
                let (at, len, writes) =
                    (WriteAt::Offset(at), len as u32, &mut self.model.borrow_mut().writes);
                *writes += 1;
                (Op::Write { ino, handle, at, len, clear_setid: false, sync: None }, *writes)
            }
        };
        for block in blocks.clone() {
            self.model.borrow_mut().files[file].written[block].push(number);
        }
        let (reply, _) = self.patiently(op, &number.to_le_bytes().repeat(len / 4)).await?;
        let is_short = matches!(reply, Reply::Count(count) if (count as usize) < len);
        if !is_short && self.rng.below(3) > 0 {
            self.sync(ino, handle).await?;
            let file = &mut self.model.borrow_mut().files[file];
            blocks.for_each(|block| file.synced[block] = file.written[block].len() - 1);
        }
        Ok(())
    }

    /// Reads a file, and compares it with the model.
    async fn verify(&self, file: usize) -> Result<(), OpError> {
        let Some(ino) = self.model.borrow().files[file].ino else { return Ok(()) };
        let synced = self.model.borrow().files[file].synced;
        let handle = self.open(ino, OpenHow::new(OpenAccess::Read)).await?;
        let read =
            self.patiently(Op::Read { ino, handle, at: 0, len: FILE_BYTES as u32 }, &[]).await;
        self.close(ino, handle).await;
        let mut data = read?.1;
        data.resize(FILE_BYTES, 0);
        for (at, sector) in (0..).step_by(SECTOR_BYTES).zip(data.chunks(SECTOR_BYTES)) {
            let block = at / BLOCK_BYTES;
            let allowed = self.model.borrow().files[file].written[block][synced[block]..].to_vec();
            let (found, _) = u32::read_from_prefix(sector).expect("a sector has a number");
            let what = format!("block {block} of {ino} has {found}, not one of {allowed:?}");
            self.require(&what, allowed.contains(&found));
        }
        self.count(COMPARED, 1);
        Ok(())
    }

    async fn stat(&self, ino: Ino) -> Result<InodeStatRecord, OpError> {
        let done = self.session.call(Op::Archive(ArchiveOp::Stat { ino }), &[]).await?;
        Ok(InodeStatRecord::read_from_bytes(&done.data).expect("a record"))
    }

    async fn number(&self, op: ArchiveOp) -> Result<u64, OpError> {
        match self.session.call(Op::Archive(op), &[]).await?.reply {
            Reply::Offset(number) => Ok(number),
            reply => panic!("unexpected reply to {op:?}: {reply:?}"),
        }
    }

    fn range(&mut self) -> ByteRange {
        let mut bytes = |most: usize| self.rng.below(most as u64) * BLOCK_BYTES as u64;
        let (at, len) = (bytes(BLOCKS), bytes(BLOCKS));
        if len == 0 { ByteRange::ALL } else { ByteRange { at, len } }
    }

    /// Stages the file if it is offline. Otherwise copies it, or releases its last copy.
    async fn serve(&mut self, file: usize, ino: Ino) -> Result<(), OpError> {
        let stat = self.stat(ino).await?;
        if stat.offline_blocks.get() > 0 && stat.size.get() > 0 {
            return self.stage(file, ino, stat.data_version.get()).await;
        }
        if self.session.now.get() >= self.until {
            return Ok(());
        }
        if self.rng.below(3) > 0 {
            self.copy(file, ino).await?;
        }
        let last = self.model.borrow().files[file].copies.keys().next_back().copied();
        if let Some(version) = last.filter(|_| self.rng.below(3) > 0) {
            let range = self.range();
            self.count(RELEASED, self.number(ArchiveOp::Release { ino, range, version }).await?);
        }
        Ok(())
    }

    async fn copy(&self, file: usize, ino: Ino) -> Result<(), OpError> {
        let version = self.number(ArchiveOp::Seal { ino }).await?;
        let handle = self.open(ino, OpenHow::new(OpenAccess::Read)).await?;
        let read = Op::Read { ino, handle, at: 0, len: FILE_BYTES as u32 };
        let read = self.session.call(read, &[]).await;
        self.close(ino, handle).await;
        let data = read?.data;
        if self.stat(ino).await?.data_version.get() == version {
            let known = self.model.borrow_mut().files[file].copies.insert(version, data.clone());
            let is_same = known.is_none_or(|known| known == data);
            self.require(&format!("version {version} of {ino} has two contents"), is_same);
        }
        Ok(())
    }

    async fn stage(&mut self, file: usize, ino: Ino, version: u64) -> Result<(), OpError> {
        let copy = self.model.borrow().files[file].copies.get(&version).cloned();
        self.require(
            &format!("version {version} of {ino} is offline without a copy"),
            copy.is_some(),
        );
        let (data, range) = (copy.unwrap_or_default(), self.range());
        if range.at >= data.len() as u64 {
            return Ok(());
        }
        let (source, handle) = self.create(Op::Tmpfile { dir: ROOT, mode: MODE }).await?;
        let staged = async {
            let (at, len) = (WriteAt::Offset(0), data.len() as u32);
            let write = Op::Write { ino: source, handle, at, len, clear_setid: false, sync: None };
            if self.session.call(write, &data).await?.reply != Reply::Count(len) {
                return Err(OpError::Io);
            }
            self.number(ArchiveOp::Stage { source, handle, from: range.at, ino, range, version })
                .await
        };
        let staged = staged.await;
        self.close(source, handle).await;
        self.session.call(Op::Forget { ino: source, lookups: 1 }, &[]).await?;
        self.count(STAGED, staged?);
        Ok(())
    }
}
