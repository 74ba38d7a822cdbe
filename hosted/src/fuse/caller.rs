//! The identity and state of the thread that waits for a request.
//!
//! A request carries the thread's id in the mount's pid namespace, or 0 if the thread is outside
//! it. Nothing can be learned about such a thread beyond the user and group in the request.

use super::wire::InHeader;
use crate::sys::procfs::{self, Process, Status};
use nix::libc::SYS_ftruncate;
use outrider_core::client::op::{Caller, Op};
use std::thread::sleep;
use std::time::Duration;

/// The id under which the requesting thread appears in `/proc`, or 0 if it does not.
pub(super) fn visible_pid(header: &InHeader) -> u32 {
    if procfs::is_own_namespace() { header.pid } else { 0 }
}

fn status(pid: u32) -> Option<Status> {
    Process::thread(pid)?.status().ok()
}

/// User and group in requests to a mount that can be id-mapped, but for those that make something.
const UNSAID: u32 = u32::MAX;

/// Who asks. Where the kernel doesn't say and it matters, it is who the thread is on this host.
pub(super) fn identify(header: &InHeader, op: &Op) -> Caller {
    if header.uid != UNSAID {
        return Caller::checked(header.uid, header.gid, header.pid);
    }
    let matters = match op {
        Op::Setattr { .. } | Op::Setxattr { .. } | Op::Listxattr { .. } | Op::Fallocate { .. } => {
            true
        }
        Op::Getxattr { name, .. } => {
            str::from_utf8(name.bytes()).is_ok_and(|name| name.contains("outrider."))
        }
        _ => false,
    };
    let status = matters.then(|| status(header.pid)).flatten();
    let (uid, gid) = status.and_then(|status| status.fs_ids()).unwrap_or((UNSAID, UNSAID));
    Caller { mapped: true, ..Caller::checked(uid, gid, header.pid) }
}

/// Whether the thread is in the group, besides its own. Read from `/proc` each time: a thread that
/// waits for an answer stays, and so do its groups, but what it was a moment ago says nothing.
/// Thread 0 (the kernel, or a process this one can't see) is in none.
#[must_use]
pub fn is_member(pid: u32, gid: u32) -> bool {
    status(pid).is_some_and(|status| status.groups().any(|group| group == gid))
}

/// Whether a signal will end the thread once its request is answered. `None` if the thread is not
/// visible in `/proc`.
#[must_use]
pub fn has_fatal_signal(pid: u32) -> Option<bool> {
    status(pid).map(|status| status.has_fatal_signal())
}

/// Whether the thread is known to have a fatal signal pending.
#[must_use]
pub fn is_dying(pid: u32) -> bool {
    has_fatal_signal(pid) == Some(true)
}

/// Numbers of ftruncate(2): this program's, and that of 32-bit programs on x86-64 and ARM64, where
/// those calls of 64-bit programs that bear them change no file's size.
const FTRUNCATE: [i64; 3] = [SYS_ftruncate, 93, 194];

/// How often, and for how long each time, a thread is waited for that has not come to rest yet
/// after its request was sent.
const LOOKS: u32 = 20;
const REST: Duration = Duration::from_micros(100);

/// Whether the thread, which waits for an answer, is in ftruncate(2). Of one that can't be seen
/// that is not believed.
#[must_use]
pub fn is_truncating(pid: u32) -> bool {
    let Some(thread) = Process::thread(pid) else { return false };
    for _ in 0..LOOKS {
        match thread.read("syscall") {
            Ok(call) if call.starts_with("running") => sleep(REST),
            Ok(call) => {
                let number = call.split_ascii_whitespace().next();
                return number.is_some_and(|number| {
                    number.parse().is_ok_and(|number| FTRUNCATE.contains(&number))
                });
            }
            Err(_) => return false,
        }
    }
    false
}

/// Capabilities, as bits, to give a file to others, and to do with it what its owner may.
const CHOWN: u64 = 1 << 0;
const FOWNER: u64 = 1 << 3;
/// That to change its protection.
const LINUX_IMMUTABLE: u64 = 1 << 9;

/// Whose files a thread may change by its capabilities, as if they were its user's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// None.
    Nobodys,
    /// All.
    Everybodys,
    /// Those that belong to a user and a group of its user namespace.
    Namespace {
        /// The users it has.
        users: Ids,
        /// The groups it has.
        groups: Ids,
    },
}

/// Users or groups: the first of each range, and how many there are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ids(Vec<(u32, u32)>);

impl Ids {
    /// Reads uid_map or gid_map of a thread, which tells them as this process knows them.
    fn parse(map: &str) -> Option<Ids> {
        let range = |line: &str| {
            let mut fields = line.split_ascii_whitespace().skip(1).map(str::parse);
            Some((fields.next()?.ok()?, fields.next()?.ok()?))
        };
        map.lines().map(range).collect::<Option<_>>().map(Ids)
    }

    /// Whether this one is among them.
    #[must_use]
    pub fn have(&self, id: u32) -> bool {
        self.0.iter().any(|(first, count)| id.checked_sub(*first).is_some_and(|at| at < *count))
    }
}

/// Whose files the thread may change by this operation.
#[must_use]
pub fn reach(pid: u32, op: &Op) -> Reach {
    look_at_reach(pid, op).unwrap_or(Reach::Nobodys)
}

fn look_at_reach(pid: u32, op: &Op) -> Option<Reach> {
    let (owner, others) = match op {
        Op::Setattr { set, .. } => (
            set.uid.is_some() || set.gid.is_some(),
            set.permissions.is_some() || set.atime.is_some() || set.mtime.is_some(),
        ),
        Op::Setxattr { .. } | Op::Removexattr { .. } => (false, true),
        _ => return None,
    };
    let needed = if owner { CHOWN } else { 0 } | if others { FOWNER } else { 0 };
    let protects = matches!(op, Op::Setattr { set, .. } if set.protection.is_some());
    let needed = needed | if protects { LINUX_IMMUTABLE } else { 0 };
    let thread = Process::thread(pid)?;
    if thread.status().ok()?.capabilities() & needed != needed {
        return None;
    }
    if Process::current().namespace("user").ok()? == thread.namespace("user").ok()? {
        return Some(Reach::Everybodys);
    }
    let ids = |map| Ids::parse(&thread.read(map).ok()?);
    Some(Reach::Namespace { users: ids("uid_map")?, groups: ids("gid_map")? })
}

#[cfg(test)]
mod tests {
    use super::{Ids, has_fatal_signal, is_member, is_truncating};

    #[test]
    fn a_namespace_has_the_users_that_it_maps() {
        let ids =
            Ids::parse("         0       1000          1\n         1     100000      65536\n");
        let ids = ids.unwrap();
        let among = [999, 1000, 1001, 99_999, 100_000, 165_535, 165_536].map(|id| ids.have(id));
        assert_eq!(among, [false, true, false, false, true, true, false]);
        assert_eq!(Ids::parse("0 x 1"), None);
    }

    #[test]
    fn nobody_is_in_no_group() {
        assert!(!is_member(0, 0));
    }

    #[test]
    fn what_the_process_says_of_itself_is_found() {
        for group in rustix::process::getgroups().unwrap() {
            assert!(is_member(std::process::id(), group.as_raw()));
        }
        assert!(!is_member(std::process::id(), 4_123_456_789));
        assert_eq!([std::process::id(), 0].map(has_fatal_signal), [Some(false), None]);
        assert!(!is_truncating(std::process::id()) && !is_truncating(0));
    }
}
