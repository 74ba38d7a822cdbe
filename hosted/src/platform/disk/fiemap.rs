//! Where a file system keeps a file's data: `FS_IOC_FIEMAP`.
#![expect(unsafe_code, reason = "rustix does not wrap this ioctl")]

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use std::fs::File;
use std::io;
use std::ops::Range;

/// The extents that one call returns.
const BATCH_EXTENTS: usize = 512;
const FS_IOC_FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
/// `FIEMAP_EXTENT_UNKNOWN` and `FIEMAP_EXTENT_DATA_INLINE`: the extent has no blocks of its own.
const WITHOUT_BLOCKS: u32 = 0x2 | 0x200;

/// `struct fiemap`.
#[repr(C)]
#[derive(Default)]
struct Header {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct Request {
    header: Header,
    extents: [Extent; BATCH_EXTENTS],
}

/// Visits the byte ranges of the file system's storage that hold a file's data.
///
/// # Errors
///
/// [`io::ErrorKind::Unsupported`] if the file system does not tell, or the error of a request.
pub fn physical_ranges(file: &File, mut visit: impl FnMut(Range<u64>)) -> io::Result<()> {
    let size = file.metadata()?.len();
    let mut start = 0;
    while start < size {
        let extent_count = BATCH_EXTENTS as u32;
        let header = Header { start, length: size - start, extent_count, ..Header::default() };
        let mut request = Request { header, extents: [Extent::default(); BATCH_EXTENTS] };
        // SAFETY: the kernel writes the header, and at most `extent_count` extents after it.
        unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Request>::new(&mut request)) }?;

        let found = &request.extents[..request.header.mapped_extents as usize];
        let Some(last) = found.last() else { break };
        for extent in found.iter().filter(|extent| extent.flags & WITHOUT_BLOCKS == 0) {
            visit(extent.physical..extent.physical + extent.length);
        }
        start = last.logical + last.length;
    }
    Ok(())
}
