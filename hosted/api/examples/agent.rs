//! A small archive agent, which keeps copies in a directory.
//!
//! ```text
//! agent MOUNT DIR release FILE...    copies the files to DIR, and releases them
//! agent MOUNT DIR serve              stages what programs wait for, until it is killed
//! ```
//!
//! It needs root. Unlike `outrider archive`, it keeps no checksums and no catalog.

use outrider_api::{ByteRange, Errno, Error, Ino, OFlags, Volume, WaitKind, WaiterCursor};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

fn main() -> io::Result<()> {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    match &arguments[..] {
        [mount, dir, verb, files @ ..] if verb == Path::new("release") => {
            let volume = Volume::open(mount)?;
            files.iter().try_for_each(|file| release(&volume, dir, volume.ino_at(file)?))
        }
        [mount, dir, verb] if verb == Path::new("serve") => serve(&Volume::open(mount)?, dir),
        _ => Err(io::Error::other("usage: agent MOUNT DIR release FILE... | serve")),
    }
}

/// The copy of one version of a file. Inode numbers are never reused.
fn copy_path(dir: &Path, ino: Ino, version: u64) -> PathBuf {
    dir.join(format!("{}.{version}", ino.0))
}

fn release(volume: &Volume, dir: &Path, ino: Ino) -> io::Result<()> {
    // From here on, a change of the data raises the version.
    let version = volume.seal(ino)?;
    let path = copy_path(dir, ino, version);
    if !path.exists() {
        let mut copy = File::create(path.with_added_extension("new"))?;
        io::copy(&mut volume.open_inode(ino, OFlags::RDONLY)?, &mut copy)?;
        copy.sync_all()?;
        std::fs::rename(path.with_added_extension("new"), path)?;
    }
    File::open(dir)?.sync_all()?;
    // If the file has changed during the copy, this fails and frees nothing. The kernel reports
    // the close in the background, so the file can count as open for another moment.
    for _ in 0..100 {
        match volume.release(ino, ByteRange::ALL, version) {
            Err(Error::Busy) => std::thread::sleep(Duration::from_millis(10)),
            result => return Ok(result.map(drop)?),
        }
    }
    Err(Error::Busy.into())
}

fn serve(volume: &Volume, dir: &Path) -> io::Result<()> {
    let mut cursor = WaiterCursor::default();
    loop {
        for waiter in volume.await_waiters(&mut cursor, Duration::from_secs(1))? {
            if let Err(error) = stage(volume, dir, waiter.ino) {
                eprintln!("cannot stage inode {}: {error}", waiter.ino.0);
                volume.refuse(waiter.ino, ByteRange::ALL, &WaitKind::ALL, Errno::IO)?;
            }
        }
    }
}

/// Stages a whole file. It never opens the file, which could wait behind the waiter.
fn stage(volume: &Volume, dir: &Path, ino: Ino) -> io::Result<()> {
    let stat = volume.stat(ino)?;
    if stat.offline_blocks == 0 {
        return Ok(());
    }
    let mut copy = File::open(copy_path(dir, ino, stat.data_version))?;
    let (mut source, mut buffer) = (volume.stage_file()?, vec![0; 1 << 20]);
    // The source needs blocks even for zeros, so this copies every byte.
    while let len @ 1.. = copy.read(&mut buffer)? {
        source.write_all(&buffer[..len])?;
    }
    volume.stage(&source, 0, ino, ByteRange::ALL, stat.data_version)?;
    Ok(())
}
