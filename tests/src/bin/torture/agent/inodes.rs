//! The objects with one cell: names, attributes, and whole files.
//!
//! An eviction between two system calls can make a get inconsistent. That is reported as an error,
//! which only a failing host may have.

use super::{decode, encode};
use crate::request::{GARBAGE, Kind, Request, Verb};
use outrider_api::{ByteRange, Ino, Volume};
use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, fchown, symlink};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

/// The directories between which names move.
const PARENTS: [&str; 3] = ["a", "a/b", "c"];
const XATTR: &str = "user.value";
const ACL: &str = "system.posix_acl_access";

/// The bytes of a whole file or attribute. Their number depends on the value.
fn contents(request: &Request, value: u64) -> Vec<u8> {
    let most = if request.kind() == Kind::Xattr { 3000 } else { 100_000 };
    encode(request.object, 0, value, (8 + value.wrapping_mul(7919) % most) as usize)
}

fn value_of(request: &Request, bytes: &[u8]) -> io::Result<u64> {
    match decode(request.object, 0, bytes) {
        value if value == GARBAGE || bytes == contents(request, value) => Ok(value),
        value => Err(io::Error::other(format!("{} bytes of the value {value}", bytes.len()))),
    }
}

/// An access control list that names this user.
fn acl(user: u32) -> Vec<u8> {
    let entry = |tag: u32| [tag | 6 << 16, if tag == 2 { user } else { u32::MAX }];
    let entries = [1, 2, 4, 0x10, 0x20].into_iter().flat_map(entry);
    [2].into_iter().chain(entries).flat_map(u32::to_le_bytes).collect()
}

fn xattr(path: &str, name: &str) -> io::Result<Vec<u8>> {
    let mut buffer = [0; 4096];
    let len = getxattr(path, name, &mut buffer)?;
    Ok(buffer[..len].to_vec())
}

fn or_absent<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|it| if it.kind() == ErrorKind::NotFound { Ok(T::default()) } else { Err(it) })
}

pub(super) fn create(request: &Request) -> io::Result<()> {
    PARENTS.iter().try_for_each(fs::create_dir_all)?;
    match request.kind() {
        Kind::Name => fs::create_dir(format!("c/{}.0", request.name()))?,
        _ => drop(File::create_new(request.name())?),
    }
    put(&Request { verb: Verb::PutAndSync, ..*request })
}

pub(super) fn get(request: &Request) -> io::Result<u64> {
    let name = request.name();
    let number = |text: &std::ffi::OsStr| text.to_string_lossy().parse().unwrap_or(GARBAGE);
    Ok(match request.kind() {
        Kind::Replaced => match or_absent(fs::read(name).map(Some))? {
            Some(bytes) => Some(value_of(request, &bytes)?).filter(|it| *it > 0).unwrap_or(GARBAGE),
            None => 0,
        },
        Kind::Offline => value_of(request, &read_offline(request)?)?,
        Kind::Name => number(find(&name)?.extension().unwrap_or_default()),
        Kind::Symlink => number(fs::read_link(name)?.as_os_str()),
        Kind::Size if request.way.is_multiple_of(2) => fs::metadata(name)?.len(),
        Kind::Size => {
            let bytes = fs::read(name)?;
            if bytes.iter().all(|it| *it == 0) { bytes.len() as u64 } else { GARBAGE }
        }
        Kind::Xattr => value_of(request, &xattr(&name, XATTR)?)?,
        Kind::Acl => {
            let list = xattr(&name, ACL)?;
            let user = list.as_chunks().0.get(4).map_or(0, |it| u32::from_le_bytes(*it));
            if list == acl(user) { user.into() } else { GARBAGE }
        }
        Kind::Owner => fs::metadata(name)?.uid().into(),
        Kind::Mtime => fs::metadata(name)?.mtime().cast_unsigned(),
        other => unreachable!("{other:?} has not one cell"),
    })
}

pub(super) fn put(request: &Request) -> io::Result<()> {
    let (name, value) = (request.name(), request.value);
    let parent = PARENTS[value as usize % PARENTS.len()];
    // It is opened before the change, so that its fsync has to report a loss of that.
    let file = match request.kind() {
        Kind::Name => File::open(parent)?,
        Kind::Replaced | Kind::Offline | Kind::Symlink => File::open(".")?,
        kind => File::options().read(true).write(kind == Kind::Size).open(&name)?,
    };
    match request.kind() {
        Kind::Replaced if value == 0 => or_absent(fs::remove_file(name))?,
        Kind::Replaced | Kind::Offline | Kind::Symlink => replace(request)?,
        Kind::Name => fs::rename(look_up_moved(find(&name)?), format!("{parent}/{name}.{value}"))?,
        Kind::Size => file.set_len(value)?,
        Kind::Xattr => fsetxattr(&file, XATTR, &contents(request, value), XattrFlags::empty())?,
        Kind::Acl => fsetxattr(&file, ACL, &acl(value as u32), XattrFlags::empty())?,
        Kind::Owner => fchown(&file, Some(value as u32), None)?,
        Kind::Mtime => file.set_modified(UNIX_EPOCH + Duration::from_secs(value))?,
        other => unreachable!("{other:?} has not one cell"),
    }
    if request.verb == Verb::PutAndSync { file.sync_all() } else { Ok(()) }
}

/// The one path of a name that moves.
fn find(name: &str) -> io::Result<PathBuf> {
    let mut found = Vec::new();
    for parent in PARENTS {
        for entry in fs::read_dir(parent)? {
            found.extend(Some(entry?.path()).filter(|it| it.file_stem() == Some(name.as_ref())));
        }
    }
    let one = <[PathBuf; 1]>::try_from(found).map(|[path]| path);
    one.map_err(|found| io::Error::other(format!("its names are {found:?}")))
}

/// Lets Linux move its entry of a directory that another host has moved. It cannot do that during a
/// rename between directories, and then reports ESTALE: see `docs/concepts/limitations.md`.
fn look_up_moved(path: PathBuf) -> PathBuf {
    while fs::metadata(&path).is_err_and(|it| it.kind() == ErrorKind::StaleNetworkFileHandle) {
        thread::sleep(Duration::from_millis(20));
    }
    path
}

fn replace(request: &Request) -> io::Result<()> {
    let (name, value) = (request.name(), request.value);
    let (new, link) = (format!("{name}.new"), format!("c/{name}.link"));
    or_absent(fs::remove_file(&new))?;
    if request.kind() == Kind::Symlink {
        return symlink(value.to_string(), &new).and_then(|()| fs::rename(new, name));
    }
    let mut file = File::create_new(&new)?;
    file.write_all(&contents(request, value))?;
    fsetxattr(&file, XATTR, &value.to_le_bytes(), XattrFlags::empty())?;
    // Without it, an eviction could undo the write, and keep the file that is then renamed.
    file.sync_all()?;
    let ino = Ino(file.metadata()?.ino());
    drop(file);
    or_absent(fs::remove_file(&link))?;
    fs::hard_link(&new, link)?;
    fs::rename(new, name)?;
    if request.kind() == Kind::Offline {
        let volume = Volume::open(".")?;
        volume.release_held(ino, ByteRange::ALL, volume.seal(ino)?)?;
    }
    Ok(())
}

/// Reads a file, and is its archiver meanwhile. The file's attribute says what the archive has.
fn read_offline(request: &Request) -> io::Result<Vec<u8>> {
    let (file, volume, mut value) = (File::open(request.name())?, Volume::open(".")?, [0; 8]);
    rustix::fs::fgetxattr(&file, XATTR, &mut value)?;
    let (ino, mut copy, mut bytes) = (Ino(file.metadata()?.ino()), file.try_clone()?, Vec::new());
    let reader = thread::spawn(move || io::copy(&mut copy, &mut bytes).map(|_| bytes));
    while !reader.is_finished() {
        thread::sleep(Duration::from_millis(5));
        let state = volume.stat(ino)?;
        if state.offline_blocks > 0 {
            let mut source = volume.stage_file()?;
            source.write_all(&contents(request, u64::from_le_bytes(value)))?;
            volume.stage(source, 0, ino, ByteRange::ALL, state.data_version)?;
        }
    }
    reader.join().expect("a panic aborts")
}
