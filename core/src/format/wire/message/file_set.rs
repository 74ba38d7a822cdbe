//! Payloads for the files that a client writes, and those that evicted clients may still write.

use super::super::Malformed;
use super::content::{Bytes, Content, Emitter, Structure};
use super::space::{Pool, PoolParts};
use crate::format::Ino;
use crate::format::file_set::{FILE_RANGES_MAX, FileRange, FileRanges};

impl<'p> Content<'p> for FileRanges<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<FileRange>(0, FILE_RANGES_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<FileRange>()];

    fn parse(payload: &'p [u8]) -> Result<FileRanges<'p>, Malformed> {
        if !payload.len().is_multiple_of(size_of::<FileRange>()) {
            return Err(Malformed::Length);
        }
        FileRanges::parse(payload).map_err(|_| Malformed::Range)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.records());
    }
}

impl<'p> PoolParts<'p> {
    /// The inode numbers among these extents.
    pub fn inodes(&self) -> impl Iterator<Item = FileRange> + use<'p> {
        let parts = self.iter().filter(|part| part.pool == Pool::Inodes);
        parts.map(|part| {
            FileRange::new(Ino(part.start), Ino(part.start + u64::from(part.count - 1)))
        })
    }
}
