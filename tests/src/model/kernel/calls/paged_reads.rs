//! The system calls of a kernel that reads through its page cache.
//!
//! Their threads can stall wherever Linux holds no lock: a reader between finding a page and
//! reading the size, and before it copies; a writer before it raises the size.

use super::{File, Process, Result};
use crate::model::OpOutput;
use crate::model::kernel::Pin;
use crate::model::kernel::sema::RwMode;
use outrider_core::client::op::{Op, Reply, WriteAt};
use outrider_hosted::fuse::Details;
use std::time::Duration;

/// The most for which one call is stalled in all. The mount allows for half a second.
const CALL_STALL_MAX: Duration = Duration::from_millis(400);

impl Process {
    async fn request_as(&self, op: Op, details: Details, data: Vec<u8>) -> Result<OpOutput> {
        let id = self.send(op, data)?;
        self.kernel.0.borrow_mut().requests.entry(id).and_modify(|sent| sent.details = details);
        self.answer(id).await
    }

    /// Asks for a file's attributes, even if the cached ones are valid.
    pub async fn refresh(&self, pin: &Pin, details: Details) -> Result<()> {
        let done = self.request_as(Op::Getattr { ino: pin.ino }, details, Vec::new()).await?;
        let Reply::Attr(attr) = done.reply else { panic!("no attributes") };
        self.apply(&self.last_reply(), &attr).await;
        Ok(())
    }

    /// Reads through the page cache.
    pub async fn read_paged(&self, file: &File, at: u64, len: u64) -> Result<Vec<u8>> {
        self.state().stall_left = Some(CALL_STALL_MAX);
        let read = self.copy_pages(file, at, at + len).await;
        let mut state = self.state();
        (state.stall_left, state.completed_reads) = (None, state.completed_reads + 1);
        read
    }

    async fn copy_pages(&self, file: &File, mut at: u64, end: u64) -> Result<Vec<u8>> {
        let (kernel, ino) = (&self.kernel, file.pin.ino);
        if kernel.getattr_cached(None, ino).is_none() {
            self.refresh(&file.pin, Details { file: Some(file.handle), ..Details::default() })
                .await?;
        }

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

    /// Loads the page with this offset, as a mapping does. That asks for no attributes.
    pub async fn fault(&self, file: &File, at: u64) -> Result<()> {
        if at < self.kernel.cached_size(file.pin.ino) {
            self.kernel.find_page(self.pid, file.page(at - at % self.kernel.page_bytes())).await?;
        }
        Ok(())
    }

    /// Writes with one request, and then raises the size. An append begins at the cached size, as
    /// far as the kernel knows.
    pub async fn write_and_raise(&self, file: &File, at: u64, data: &[u8]) -> Result<()> {
        let (kernel, ino, len) = (&self.kernel, file.pin.ino, data.len() as u32);
        let _held = self.lock(&file.pin, RwMode::Exclusive).await;
        let from = if file.append { kernel.cached_size(ino) } else { at };
        let end = from + u64::from(len);
        kernel.drop_pages(self.pid, ino, from..end).await;

        let at = if file.append { WriteAt::End } else { WriteAt::Offset(at) };
        let op = Op::Write { ino, handle: file.handle, at, len, clear_setid: false, sync: None };
        let details = Details { append_at: file.append.then_some(from), ..Details::default() };
        self.request_as(op, details, data.to_vec()).await?;

        // Recent kernels drop the range again first.
        kernel.drop_pages(self.pid, ino, from..end).await;
        kernel.0.borrow_mut().resize(ino, |size| size.max(end));
        Ok(())
    }
}
