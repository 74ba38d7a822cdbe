//! Reading a file of the target from its device.

use bytes::Bytes;
use rustix::fs::{self, Mode, OFlags};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Enough for O_DIRECT on any file system of Linux.
const ALIGNMENT: usize = 64 << 10;

/// `None` if the file has more than `bytes_max`. Where a file system refuses O_DIRECT, this drops
/// the file's cached pages first.
pub(super) fn read(path: &Path, bytes_max: u64) -> io::Result<Option<Bytes>> {
    let open =
        |flags| io::Result::Ok(File::from(fs::open(path, flags | OFlags::CLOEXEC, Mode::empty())?));
    match open(OFlags::DIRECT).and_then(|file| read_aligned(file, bytes_max)) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            let file = open(OFlags::RDONLY)?;
            fs::fadvise(&file, 0, None, fs::Advice::DontNeed)?;
            read_aligned(file, bytes_max)
        }
        result => result,
    }
}

fn read_aligned(mut file: File, bytes_max: u64) -> io::Result<Option<Bytes>> {
    let size = file.metadata()?.len();
    if size > bytes_max {
        return Ok(None);
    }
    let room = (size as usize).next_multiple_of(ALIGNMENT);
    let mut buffer = vec![0; room + ALIGNMENT];
    let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    let mut end = start;
    while end < start + size as usize {
        match file.read(&mut buffer[end..start + room]) {
            Ok(0) => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            count => end += count?,
        }
    }
    Ok(Some(Bytes::from(buffer).slice(start..end)))
}
