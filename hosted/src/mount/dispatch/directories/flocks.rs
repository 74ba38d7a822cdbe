//! The flock(2) locks that a process holds, as its `fdinfo` files show them.
//!
//! `/proc/locks` has them too, but reading it stops all locking on the host for milliseconds.

use crate::sys::procfs::Process;
use outrider_core::file_locks::Kind;
use outrider_core::format::Ino;
use std::fs;

/// A lock that a process holds through one of its descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Flock {
    pub(super) descriptor: u32,
    pub(super) ino: Ino,
    pub(super) kind: Kind,
}

/// The locks of a process on the file system with this major and minor number.
pub(super) fn all(process: &Process, device: (u32, u32)) -> Vec<Flock> {
    let files = fs::read_dir(process.path("fdinfo")).into_iter().flatten().flatten();
    let descriptors = files.filter_map(|file| file.file_name().to_str()?.parse().ok());
    descriptors.filter_map(|descriptor| of_descriptor(process, descriptor, device)).collect()
}

/// The lock of one descriptor.
pub(super) fn of_descriptor(
    process: &Process,
    descriptor: u32,
    device: (u32, u32),
) -> Option<Flock> {
    let info = process.read(&format!("fdinfo/{descriptor}")).ok()?;
    let (ino, kind) = info.lines().find_map(|line| parse(line, device))?;
    Some(Flock { descriptor, ino, kind })
}

fn parse(line: &str, (major, minor): (u32, u32)) -> Option<(Ino, Kind)> {
    let fields: Vec<&str> = line.strip_prefix("lock:")?.split_ascii_whitespace().collect();
    let [_, "FLOCK", _, mode, _pid, file, ..] = fields[..] else { return None };
    let ino = file.strip_prefix(&format!("{major:02x}:{minor:02x}:"))?.parse().ok()?;
    Some((Ino(ino), if mode == "WRITE" { Kind::Exclusive } else { Kind::Shared }))
}

#[cfg(test)]
mod tests {
    use super::{Flock, Ino, Kind, Process, all};
    use rustix::fs::{fstat, major, minor};
    use std::fs::File;
    use std::os::fd::AsRawFd;

    #[test]
    fn lock_of_a_directory_shows_with_its_mode_until_it_is_released() {
        let path = tempfile::tempdir_in("/dev/shm").unwrap();
        let dir = File::open(path.path()).unwrap();
        let stat = fstat(&dir).unwrap();
        let (descriptor, ino) = (dir.as_raw_fd() as u32, Ino(stat.st_ino));
        let found = |major| {
            let locks = all(&Process::current(), (major, minor(stat.st_dev)));
            locks.into_iter().find(|lock| lock.ino == ino)
        };
        let here = major(stat.st_dev);

        dir.lock_shared().unwrap();
        assert_eq!(found(here), Some(Flock { descriptor, ino, kind: Kind::Shared }));
        dir.lock().unwrap();
        assert_eq!(found(here), Some(Flock { descriptor, ino, kind: Kind::Exclusive }));
        assert_eq!(found(here + 1), None);
        dir.unlock().unwrap();
        assert_eq!(found(here), None);
    }
}
