//! The file operations of which the loads consist.

use fastrand::Rng;
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fsetxattr};
use std::fs::{self, File};
use std::io::{Read, Result, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) const BLOCK: u64 = 4096;
/// A page of a database.
pub(super) const PAGE: u64 = 2 * BLOCK;
pub(super) const MIB: u64 = 1 << 20;

/// `count` different numbers below `end`, in random order.
pub(super) fn sample(rng: &mut Rng, end: u64, count: u64) -> Vec<u64> {
    let mut numbers = Vec::from_iter(0..end);
    rng.shuffle(&mut numbers);
    numbers.truncate(count as usize);
    numbers
}

/// Creates a file of this size.
pub(super) fn put(path: &Path, bytes: u64) -> Result<File> {
    let (mut file, data) = (File::create(path)?, vec![b'x'; bytes.min(MIB) as usize]);
    for at in (0..bytes).step_by(MIB as usize) {
        file.write_all(&data[..(bytes - at).min(MIB) as usize])?;
    }
    Ok(file)
}

/// Creates a file of this size, without writing its blocks.
pub(super) fn reserve(path: &Path, bytes: u64) -> Result<File> {
    let file = File::create(path)?;
    fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    Ok(file)
}

/// Creates a file whose attribute takes as much metadata as 25 ordinary files.
pub(super) fn put_attribute(path: &Path) -> Result<File> {
    let file = File::create(path)?;
    fsetxattr(&file, "user.a", &[b'x'; 12_000], XattrFlags::empty())?;
    Ok(file)
}

/// Renames a new file over this one.
pub(super) fn replace(path: &Path, create: impl Fn(&Path) -> Result<File>) -> Result<()> {
    let new = path.with_extension("new");
    create(&new)?;
    fs::rename(new, path)
}

/// Reads a whole file, in calls of this size.
pub(super) fn get(path: &Path, bytes: u64) -> Result<()> {
    let (mut file, mut buffer) = (File::open(path)?, vec![0; bytes as usize]);
    while file.read(&mut buffer)? > 0 {}
    Ok(())
}

/// Writes this many bytes at the start of each of these pages.
pub(super) fn write_pages(path: &Path, pages: &[u64], bytes: u64) -> Result<File> {
    let (file, data) = (File::options().write(true).open(path)?, vec![b'y'; bytes as usize]);
    pages.iter().try_for_each(|page| file.write_all_at(&data, page * PAGE))?;
    Ok(file)
}
