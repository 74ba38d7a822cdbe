//! Identification of the processes that may rely on a file lock that was lost in an eviction.
//!
//! A lock belongs to an open file, which children inherit, and `flock FILE COMMAND` has a child do
//! the work. So a process is a *holder* if it or an ancestor has the locked inode open or mapped.
//! `/proc` does not tell a lost descriptor from a new one of the same inode. So a process is
//! examined before it opens the inode, and remembered.
//!
//! # Invariants
//!
//! * A thread that cannot be examined is a holder. So is an ancestor, unless it [`is_exempt`].
//! * A process that was no holder once is none until the next eviction: it can gain a lost
//!   descriptor only through a socket.
//! * A descriptor counts as new only in a process that started after an ancestor, which was no
//!   holder, had asked to open the inode.

use super::rejoin::Inquiry;
use crate::sync::locked;
use crate::sys::log::warn;
use crate::sys::procfs::{self, Process};
use outrider_core::format::Ino;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::{Mutex, OnceLock};

/// Processes that are remembered. Beyond that, those that have exited are dropped.
const REMEMBERED_MAX: usize = 4096;
/// Attempts to follow a line of ancestors, any of which may exit meanwhile.
const ATTEMPTS: usize = 4;

/// A thread's id and its start time in clock ticks, which together are never reused.
type Identity = (u32, u64);

/// The examiner of one mount's callers.
#[derive(Debug, Default)]
pub(super) struct LockHolders {
    /// The mount's major and minor device number. Without them, the inode number alone decides.
    device: OnceLock<(u32, u32)>,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    evictions: u64,
    /// Processes that are no holders, with the locked inodes that each has opened since, and when.
    cleared: BTreeMap<Identity, BTreeMap<Ino, u64>>,
    logged: BTreeSet<Identity>,
}

impl LockHolders {
    /// Sets the mount's `major:minor`.
    pub(super) fn set_device(&self, number: &str) {
        if let Some(device) = parse_device(number, 10) {
            // A mount's number never changes.
            let _ = self.device.set(device);
        }
    }

    /// The mount's major and minor device number, once it has them.
    pub(super) fn device(&self) -> Option<(u32, u32)> {
        self.device.get().copied()
    }

    /// Answers an inquiry. Blocks while a process that it examines is in execve(2).
    pub(super) fn is_holder(&self, inquiry: &Inquiry) -> bool {
        let Some(line) = (0..ATTEMPTS).find_map(|_| ancestry(inquiry.thread)) else { return true };
        for (depth, (identity, process)) in line.iter().enumerate() {
            if self.with_known(inquiry, |known| known.cleared.contains_key(identity)) == Some(true)
            {
                continue;
            }
            let open = match self.open_inodes(process, &inquiry.locked) {
                Ok(open) => open,
                Err(error) if depth > 0 && is_exempt(identity.0, process, &error) => continue,
                Err(_) => return true,
            };
            let is_new = |known: &Known, ino: &Ino| {
                let opened = |(ancestor, _): &(Identity, _)| known.cleared.get(ancestor)?.get(ino);
                line[depth + 1..].iter().filter_map(opened).any(|at| *at <= identity.1)
            };
            let old = |known: &mut Known| open.into_iter().find(|ino| !is_new(known, ino));
            match self.with_known(inquiry, old) {
                Some(None) => {}
                Some(Some(ino)) => {
                    self.log(inquiry, *identity, process, ino);
                    return true;
                }
                None => return true,
            }
        }
        self.with_known(inquiry, |known| known.clear(&line, inquiry.opens)).is_none()
    }

    /// Calls `act` with what is known, unless the inquiry predates the last eviction.
    fn with_known<R>(&self, inquiry: &Inquiry, act: impl FnOnce(&mut Known) -> R) -> Option<R> {
        let mut known = locked(&self.known);
        if known.evictions < inquiry.evictions {
            *known = Known { evictions: inquiry.evictions, ..Known::default() };
        }
        (known.evictions == inquiry.evictions).then(|| act(&mut known))
    }

    fn log(&self, inquiry: &Inquiry, identity: Identity, process: &Process, ino: Ino) {
        let is_first = |known: &mut Known| {
            known.logged.len() < REMEMBERED_MAX && known.logged.insert(identity)
        };
        if self.with_known(inquiry, is_first) == Some(true) {
            warn(&format!(
                "process {} ({}) has inode {} open, whose lock was lost in the eviction; it and \
                 its children get EIO for every change until it closes that file",
                identity.0,
                process.name().unwrap_or_default().escape_default(),
                ino.0
            ));
        }
    }

    /// Those of these inodes that a process has open or mapped.
    fn open_inodes(&self, process: &Process, inodes: &[Ino]) -> io::Result<Vec<Ino>> {
        let is_listed = |ino: u64| inodes.binary_search(&Ino(ino)).is_ok();
        let is_here = |device| self.device.get().is_none_or(|own| *own == device);
        let mut open = Vec::new();
        for entry in std::fs::read_dir(process.path("fd"))? {
            let entry = entry?;
            let info = process.read(&format!("fdinfo/{}", entry.file_name().display()));
            let Some(info) = unless_closed(info)? else { continue };
            // Since Linux 5.14 this spares other file systems, which may hang, the call below.
            if procfs::inode_number(&info).is_some_and(|ino| !is_listed(ino)) {
                continue;
            }
            // With these flags the kernel sends no request to a FUSE mount.
            let found = statx(CWD, entry.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
            let Some(found) = unless_closed(found.map_err(io::Error::from))? else { continue };
            if is_listed(found.stx_ino) && is_here((found.stx_dev_major, found.stx_dev_minor)) {
                open.push(Ino(found.stx_ino));
            }
        }
        let maps = process.read("maps")?;
        let mapped = maps.lines().filter_map(|line| {
            let mut fields = line.split_ascii_whitespace().skip(3);
            Some((parse_device(fields.next()?, 16)?, fields.next()?.parse().ok()?))
        });
        let mapped = mapped.filter(|(device, ino)| is_listed(*ino) && is_here(*device));
        open.extend(mapped.map(|(_, ino)| Ino(ino)));
        Ok(open)
    }
}

impl Known {
    /// Records that a process and its ancestors are no holders, and that it opens an inode.
    fn clear(&mut self, line: &[(Identity, Process)], opens: Option<Ino>) {
        if self.cleared.len() >= REMEMBERED_MAX {
            self.cleared.retain(|(id, _), _| Process::listed(*id).path("").exists());
        }
        for (depth, (identity, _)) in line.iter().enumerate() {
            let opened = self.cleared.entry(*identity).or_default();
            if let Some(ino) = opens.filter(|_| depth == 0) {
                opened.entry(ino).or_insert_with(ticks_since_boot);
            }
        }
    }
}

/// A thread's process, as seen through that thread, and then its ancestors.
pub(super) fn ancestry(thread: u32) -> Option<Vec<(Identity, Process)>> {
    let mut seen = Process::thread(thread)?;
    let mut id = seen.status().ok()?.process()?;
    let mut line = Vec::new();
    loop {
        let stat = match Process::listed(id).read("stat") {
            Ok(stat) => stat,
            // With `hidepid`, the line ends at the first process of another user.
            Err(_) if line.last().is_some_and(|(_, child)| has_parent(child, id)) => {
                return Some(line);
            }
            Err(_) => return None,
        };
        // The name may contain spaces and parentheses. The parent and the start time follow it.
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let (parent, started) = (fields.nth(1)?.parse().ok()?, fields.nth(17)?.parse().ok()?);
        line.push(((id, started), seen));
        if parent == 0 {
            return Some(line);
        }
        (id, seen) = (parent, Process::listed(parent));
    }
}

fn has_parent(process: &Process, id: u32) -> bool {
    process.status().is_ok_and(|status| status.parent() == Some(id))
}

/// Whether an ancestor that cannot be examined is passed over: it has exited, or it is hidden and
/// is init or belongs to a user other than this unprivileged mount's. Every process has those.
fn is_exempt(id: u32, process: &Process, error: &io::Error) -> bool {
    let Ok(status) = process.status() else { return true };
    let own = rustix::process::geteuid();
    let is_other = !own.is_root() && status.fs_ids().is_some_and(|(uid, _)| uid != own.as_raw());
    status.is_zombie() || error.kind() == ErrorKind::PermissionDenied && (id == 1 || is_other)
}

/// `None` if the descriptor has been closed meanwhile.
fn unless_closed<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn parse_device(number: &str, radix: u32) -> Option<(u32, u32)> {
    let (major, minor) = number.split_once(':')?;
    Some((u32::from_str_radix(major, radix).ok()?, u32::from_str_radix(minor, radix).ok()?))
}

/// The clock of the start times in `/proc`.
fn ticks_since_boot() -> u64 {
    let (now, rate) = (clock_gettime(ClockId::Boottime), rustix::param::clock_ticks_per_second());
    now.tv_sec.cast_unsigned() * rate + now.tv_nsec.cast_unsigned() * rate / 1_000_000_000
}
