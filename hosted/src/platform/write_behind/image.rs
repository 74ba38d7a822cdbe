//! Block images: the contents that writes have given to blocks, in memory that suits direct I/O.
//!
//! # Invariants
//!
//! * An image has all bytes of its block, so writing it needs no read.
//! * A clone of an image never changes. An image that has one is copied before it is patched.
//! * A buffer is charged to its [`Memory`] for as long as any image uses a part of it.

use crate::platform::buffer::{BUFFER_BYTES, Buffer, Pool};
use outrider_core::client::op::{IoRange, Place};
use outrider_core::mutant;
use outrider_hal::{BLOCK_BYTES, IoError};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A pooled buffer with at most this many bytes is copied, which frees it for the next request.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// The account and the allocator of the buffers of images.
#[derive(Debug, Default, Clone)]
pub struct Memory {
    bytes: Arc<AtomicUsize>,
    pool: Arc<Pool>,
}

impl Memory {
    /// The bytes in use.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn charge(&self, buffer: Buffer) -> Arc<Source> {
        let bytes = if buffer.is_pooled() { BUFFER_BYTES } else { buffer.len() };
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Arc::new(Source { buffer, _charge: Charge(Arc::clone(&self.bytes), bytes) })
    }

    fn copy(&self, bytes: &[u8]) -> Arc<Source> {
        if !(BUFFER_BYTES / 2..=BUFFER_BYTES).contains(&bytes.len()) {
            return self.charge(Buffer::copy(bytes));
        }
        let mut buffer = self.pool.take().truncate(bytes.len());
        buffer.copy_from_slice(bytes);
        self.charge(buffer)
    }
}

#[derive(Debug)]
struct Charge(Arc<AtomicUsize>, usize);

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct Source {
    buffer: Buffer,
    _charge: Charge,
}

/// The new contents of one block.
#[derive(Debug, Clone)]
pub struct Image {
    source: Arc<Source>,
    /// The offset of the block in `source`.
    at: usize,
}

impl Image {
    fn of(block: Buffer, memory: &Memory) -> Image {
        Image { source: memory.charge(block), at: 0 }
    }

    /// The contents.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.source.buffer[self.at..][..BLOCK_BYTES]
    }

    /// Adds a later write.
    fn patch(&mut self, start: usize, bytes: &[u8], memory: &Memory) {
        if Arc::get_mut(&mut self.source).is_none() {
            (self.source, self.at) = (memory.copy(self.bytes()), 0);
        }
        let source = Arc::get_mut(&mut self.source).expect("a shared buffer was copied");
        source.buffer[self.at + start..][..bytes.len()].copy_from_slice(bytes);
    }
}

/// The bytes of consecutive images, in as few slices as possible.
pub fn slices(images: &[Image]) -> impl Iterator<Item = &[u8]> {
    let follows = |one: &Image, next: &Image| {
        Arc::ptr_eq(&one.source, &next.source) && one.at + BLOCK_BYTES == next.at
    };
    images
        .chunk_by(follows)
        .map(|run| &run[0].source.buffer[run[0].at..][..run.len() * BLOCK_BYTES])
}

/// What a write does to one block.
#[derive(Debug)]
pub enum Change<'d> {
    /// It replaces the block.
    Whole(Image),
    /// It writes these bytes at this offset, and keeps the others.
    Part(usize, &'d [u8]),
}

impl Change<'_> {
    /// Applies it to the block's image.
    pub(super) fn apply(self, image: &mut Image, memory: &Memory) {
        mutant!(PatchForgetsPendingBytes => *image = Image::of(Buffer::new(BLOCK_BYTES), memory));
        match self {
            Change::Whole(whole) => *image = whole,
            Change::Part(start, bytes) => image.patch(start, bytes, memory),
        }
    }

    /// Makes it whole, with the block's `old` contents. Returns false if it lacks those.
    pub fn complete(&mut self, old: impl FnOnce() -> Option<Buffer>, memory: &Memory) -> bool {
        let Change::Part(start, bytes) = *self else { return true };
        let Some(mut block) = old() else {
            mutant!(PartAcceptedUnread => {
                *self = Change::Whole(Image::of(Buffer::new(BLOCK_BYTES), memory));
                return true;
            });
            return false;
        };
        block[start..][..bytes.len()].copy_from_slice(bytes);
        *self = Change::Whole(Image::of(block, memory));
        true
    }

    /// Its image, if it is whole.
    #[must_use]
    pub fn into_image(self) -> Option<Image> {
        match self {
            Change::Whole(whole) => Some(whole),
            Change::Part(..) => None,
        }
    }
}

/// The data of a write request, which images may share.
#[derive(Debug)]
pub struct WriteData {
    source: Arc<Source>,
    /// The file offset of its first byte.
    base: u64,
    /// Aligned blocks are not copied.
    is_shared: bool,
}

impl WriteData {
    /// For images that are dropped before the request continues.
    #[must_use]
    pub fn lend(buffer: Buffer, base: u64, memory: &Memory) -> WriteData {
        WriteData { source: memory.charge(buffer), base, is_shared: true }
    }

    /// For lasting images of these ranges. They keep the buffer if they use all of it, unless it is
    /// mostly empty.
    #[must_use]
    pub fn give(buffer: Buffer, base: u64, ranges: &[IoRange], memory: &Memory) -> WriteData {
        let is_all = ranges.iter().map(|range| range.len as usize).sum::<usize>() == buffer.len();
        let is_shared = is_all && (!buffer.is_pooled() || buffer.len() > COPIED_BYTES_MAX);
        WriteData { source: memory.charge(buffer), base, is_shared }
    }

    /// The buffer, unless an image keeps it.
    #[must_use]
    pub fn into_buffer(self) -> Option<Buffer> {
        Arc::into_inner(self.source).map(|source| source.buffer)
    }

    /// The first block of a range, and the change of each of its blocks.
    ///
    /// # Errors
    ///
    /// If the range is a hole, is outside the data, or has impossible blocks.
    pub fn changes(
        &self,
        range: &IoRange,
        memory: &Memory,
    ) -> Result<(u64, Vec<Change<'_>>), IoError> {
        let (Place::Blocks(first) | Place::Unwritten(first)) = range.place else {
            return Err(IoError::OutOfRange);
        };
        first.0.checked_add(range.blocks() + 1).ok_or(IoError::OutOfRange)?;
        let from = range.at.checked_sub(self.base).ok_or(IoError::OutOfRange)? as usize;
        let data = self.source.buffer.get(from..from + range.len as usize);
        let data = data.ok_or(IoError::OutOfRange)?;
        let start = (range.at % BLOCK_BYTES as u64) as usize;
        let (head, rest) = data.split_at(data.len().min((BLOCK_BYTES - start) % BLOCK_BYTES));
        let (whole, tail) = rest.split_at(rest.len() - rest.len() % BLOCK_BYTES);
        let part = |start, bytes| {
            let mut part = Change::Part(start, bytes);
            if let Place::Unwritten(_) = range.place {
                // The rest of an unwritten block becomes zeros.
                part.complete(|| Some(Buffer::new(BLOCK_BYTES)), memory);
            }
            part
        };
        let mut changes = Vec::with_capacity(range.blocks() as usize);
        changes.extend((!head.is_empty()).then(|| part(start, head)));
        if !whole.is_empty() {
            let (source, at) = match from + head.len() {
                at if self.is_shared && at.is_multiple_of(BLOCK_BYTES) => {
                    (Arc::clone(&self.source), at)
                }
                _ => (memory.copy(whole), 0),
            };
            let image = |at| Image { source: Arc::clone(&source), at };
            changes
                .extend((at..at + whole.len()).step_by(BLOCK_BYTES).map(image).map(Change::Whole));
        }
        changes.extend((!tail.is_empty()).then(|| part(0, tail)));
        Ok((first.0, changes))
    }
}
