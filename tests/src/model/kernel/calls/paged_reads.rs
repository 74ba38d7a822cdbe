//! The system calls of a kernel that reads through its page cache.
//!
//! Their threads can stall wherever Linux holds no lock: a reader between finding a page and
//! reading the size, and before it copies; a writer before it raises the size.

use super::{File, Process, Result};
use crate::model::kernel::Pin;
use crate::model::kernel::sema::RwMode;
use outrider_core::client::op::{FallocateMode, Op, Reply, WriteAt};
use outrider_hosted::fuse::Details;

impl Process {
    fn send_as(&self, op: Op, details: Details, data: Vec<u8>) -> Result<u64> {
        let id = self.send(op, data)?;
        self.kernel.0.borrow_mut().requests.entry(id).and_modify(|sent| sent.details = details);
        Ok(id)
    }

    /// Asks for a file's attributes, even if the cached ones are valid.
    pub async fn refresh(&self, pin: &Pin, details: Details) -> Result<()> {
        let id = self.send_as(Op::Getattr { ino: pin.ino }, details, Vec::new())?;
        let done = self.answer(id).await?;
        let Reply::Attr(attr) = done.reply else { panic!("no attributes") };
        self.apply(&self.last_reply(), &attr).await;
        Ok(())
    }

    /// Seeks to the end of a file, which takes the inode's lock and then needs valid attributes.
    pub async fn seek_end(&self, pin: &Pin, details: Details) -> Result<()> {
        let _held = self.lock(pin, RwMode::Exclusive).await;
        if self.kernel.getattr_cached(None, pin.ino).is_some() {
            return Ok(());
        }
        self.refresh(pin, details).await
    }

    /// Seeks to the end of an open file.
    pub async fn lseek(&self, file: &File) -> Result<()> {
        self.seek_end(&file.pin, Details { file: Some(file.handle), ..Details::default() }).await
    }

    /// Reads through the page cache.
    pub async fn read_paged(&self, file: &File, at: u64, len: u64) -> Result<Vec<u8>> {
        if self.kernel.getattr_cached(None, file.pin.ino).is_none() {
            self.refresh(&file.pin, Details { file: Some(file.handle), ..Details::default() })
                .await?;
        }
        self.splice(file, at, len).await
    }

    /// Reads through the page cache, up to the size that the kernel has, however old that is.
    pub async fn splice(&self, file: &File, mut at: u64, len: u64) -> Result<Vec<u8>> {
        let kernel = &self.kernel;
        let ino = file.pin.ino;
        let end = at + len;
        let mut bytes = Vec::new();
        while at < end.min(kernel.cached_size(ino)) {
            let start = at - at % kernel.page_bytes();
            let page = match kernel.find_page(self.pid, file.page(start)).await {
                Err(_) if !bytes.is_empty() => break,
                found => found?,
            };
            kernel.preempt(self.pid).await;
            let to = end.min(kernel.cached_size(ino)).min(start + kernel.page_bytes());
            kernel.preempt(self.pid).await;

            let page = page.borrow();
            bytes.extend(
                (at..to).map(|offset| page.get((offset - start) as usize).copied().unwrap_or(0)),
            );
            at = at.max(to);
        }
        Ok(bytes)
    }

    /// Loads the page with this offset, as a mapping does. That asks for no attributes. Returns
    /// false for a SIGBUS.
    pub async fn fault(&self, file: &File, at: u64) -> Result<bool> {
        if at >= self.kernel.cached_size(file.pin.ino) {
            return Ok(false);
        }
        self.kernel.find_page(self.pid, file.page(at - at % self.kernel.page_bytes())).await?;
        Ok(true)
    }

    /// Writes with one request, and then raises the size. An append begins at the cached size, as
    /// far as the kernel knows.
    pub async fn write_and_raise(&self, file: &File, at: u64, data: &[u8]) -> Result<()> {
        self.write_in_steps(file, at, data, |_| {}).await
    }

    /// The same, and reports each step to `watch`.
    pub async fn write_in_steps(
        &self,
        file: &File,
        at: u64,
        data: &[u8],
        watch: impl Fn(WriteStep),
    ) -> Result<()> {
        let (kernel, ino, len) = (&self.kernel, file.pin.ino, data.len() as u32);
        let _held = self.lock(&file.pin, RwMode::Exclusive).await;
        let from = if file.append { kernel.cached_size(ino) } else { at };
        let end = from + u64::from(len);
        watch(WriteStep::Placed(from));
        kernel.drop_pages(self.pid, ino, from..end).await;

        let at = if file.append { WriteAt::End } else { WriteAt::Offset(at) };
        let op = Op::Write { ino, handle: file.handle, at, len, clear_setid: false, sync: None };
        let details = Details { append_at: file.append.then_some(from), ..Details::default() };
        let id = self.send_as(op, details, data.to_vec())?;
        kernel.answer(self.pid, id).await?;
        watch(WriteStep::Answered);
        kernel.preempt(self.pid).await;

        // Recent kernels drop the range again first.
        kernel.drop_pages(self.pid, ino, from..end).await;
        kernel.0.borrow_mut().resize(ino, |size| size.max(end));
        Ok(())
    }

    /// Allocates the first bytes of a file. The kernel discards all attributes meanwhile.
    pub async fn allocate(&self, file: &File, len: u64) -> Result<()> {
        let ino = file.pin.ino;
        let handle = file.handle;
        let _held = self.lock(&file.pin, RwMode::Exclusive).await;

        self.cached(&file.pin).resizing_to = Some(len);
        let op = Op::Fallocate { ino, handle, at: 0, len, mode: FallocateMode::Allocate };
        let done = self.request(op).await;
        if done.is_ok() {
            self.kernel.0.borrow_mut().resize(ino, |size| size.max(len));
        }
        self.cached(&file.pin).resizing_to = None;
        done.map(drop)
    }

    /// The end of an open that truncates. Linux sets the size to 0 twice, and the second time it
    /// leaves the attributes valid.
    pub(super) async fn empty(&self, pin: &Pin) {
        self.kernel.0.borrow_mut().resize(pin.ino, |_| 0);
        self.kernel.truncate_pages(self.pid, pin.ino, 0).await;

        let _held = self.lock(pin, RwMode::Exclusive).await;
        self.cached(pin).size = 0;
        self.kernel.truncate_pages(self.pid, pin.ino, 0).await;
    }
}

/// A step of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteStep {
    /// The kernel takes it to begin at this offset.
    Placed(u64),
    /// The mount has written its reply.
    Answered,
}
