//! A parallel backup of a snapshot.
//!
//! A mount has fewer large buffers than a backup can have requests in flight, so some reads wait
//! for the buffers of others. All of them must end when a snapshot is created or deleted meanwhile.
//! The readers use the aged file, whose contents are known, and which takes no further space.

use super::blocks::{DIRECT, aligned};
use crate::request::BACKUP;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::thread;

/// The requests in flight, each of a thread of its own.
const READERS: usize = 32;
const REQUEST_BYTES: usize = 1 << 20;
/// The aged file has this many requests' worth of pages, each filled with lines of its number.
const FILE_REQUESTS: usize = 4;
const PAGE_BYTES: usize = 8192;

/// Has each reader read and verify the whole file. One `way` in four allows the caches, where
/// requests end too soon to pile up.
pub(super) fn read(way: u64) -> io::Result<()> {
    let path = format!("../.snapshots/{BACKUP}/aged/file");
    let flags = if way % 4 == 3 { 0 } else { DIRECT };
    let open = |_| File::options().read(true).custom_flags(flags).open(&path);
    let files = (0..READERS).map(open).collect::<io::Result<Vec<File>>>()?;
    let expected = contents();

    thread::scope(|scope| {
        let expected = &expected;
        let start = |(nth, file)| scope.spawn(move || read_from(file, nth, expected));
        let readers: Vec<_> = files.iter().enumerate().map(start).collect();
        readers.into_iter().try_for_each(|reader| reader.join().expect("a panic aborts"))
    })
}

/// The bytes of the aged file.
fn contents() -> Vec<u8> {
    let page = |number| format!("{number:07}\n").repeat(PAGE_BYTES / 8);
    (0..FILE_REQUESTS * REQUEST_BYTES / PAGE_BYTES).map(page).collect::<String>().into_bytes()
}

/// Reads all of the file, starting with the request `first`, and compares it.
fn read_from(file: &File, first: usize, expected: &[u8]) -> io::Result<()> {
    let mut bytes = vec![0; REQUEST_BYTES];
    for nth in first..first + FILE_REQUESTS {
        let at = nth % FILE_REQUESTS * REQUEST_BYTES;
        aligned(&mut bytes, |buffer| file.read_exact_at(buffer, at as u64))?;
        if bytes != expected[at..][..REQUEST_BYTES] {
            return Err(io::Error::other(format!("the read at byte {at} has wrong contents")));
        }
    }
    Ok(())
}
