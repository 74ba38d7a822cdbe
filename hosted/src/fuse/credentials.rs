//! Supplementary groups and capabilities of a calling thread, which FUSE requests do not carry.
//!
//! # Invariants
//!
//! * `/proc` is read for each question. A thread that waits for a reply keeps its credentials, but
//!   what they were during an earlier request proves nothing.
//! * The answer is [`Verdict::Unknown`] unless `/proc` shows the thread with the user and group of
//!   the request. They differ when the kernel acts with other credentials (nfsd, overlayfs). A
//!   thread outside the mount's pid namespace has number 0, and is not shown at all.

use super::caller::is_user_thread;
use crate::sys::procfs::{Process, Status};
use outrider_core::client::op::{Caller, Capability, Question, Verdict};
use std::fs;
use std::io::ErrorKind;
use std::sync::OnceLock;

/// Answers a question about the caller of a request that has not been replied to.
#[must_use]
pub fn verdict(caller: &Caller, question: Question) -> Verdict {
    answer(caller, question).map_or(Verdict::Unknown, Verdict::from)
}

fn answer(caller: &Caller, question: Question) -> Option<bool> {
    match question {
        Question::Member(gid) => Some(thread(caller)?.1.groups().any(|group| group == gid)),
        Question::Capable(capability) => {
            let (thread, status) = thread(caller)?;
            Some(has(&status, capability) && shares_user_namespace(&thread)?)
        }
        Question::CapableOver(capability, uid, gid) => {
            let (thread, status) = thread(caller)?;
            let maps = |map, id| is_mapped(&thread.read(map).ok()?, id);
            let covers = || Some(maps("uid_map", uid)? && maps("gid_map", gid)?);
            Some(has(&status, capability) && (shares_user_namespace(&thread)? || covers()?))
        }
        // The user of an unprivileged mount counts, because that user can read the device.
        Question::Administrator => {
            let (own, capable) =
                (rustix::process::geteuid(), Question::Capable(Capability::SysAdmin));
            let is_capable = || is_user_thread(caller.pid) && answer(caller, capable) == Some(true);
            Some(caller.uid == own.as_raw() && (!own.is_root() || is_capable()))
        }
        Question::ProtectedRegular(level) => {
            let setting = fs::read_to_string("/proc/sys/fs/protected_regular").ok()?;
            Some(setting.trim().parse::<u8>().ok()? >= level)
        }
    }
}

/// The calling thread, if its own credentials are those of its request.
fn thread(caller: &Caller) -> Option<(Process, Status)> {
    let thread = Process::thread(caller.pid)?;
    let status = thread.status().ok()?;
    (status.fs_ids()? == (caller.uid, caller.gid)).then_some((thread, status))
}

fn has(status: &Status, capability: Capability) -> bool {
    status.capabilities() >> capability as u32 & 1 != 0
}

fn shares_user_namespace(thread: &Process) -> Option<bool> {
    // A process with several threads cannot change its user namespace.
    static OWN: OnceLock<u64> = OnceLock::new();
    match OWN.get().copied().map_or_else(|| Process::current().namespace("user"), Ok) {
        Ok(own) => Some(*OWN.get_or_init(|| own) == thread.namespace("user").ok()?),
        // A kernel without user namespaces has no such link.
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(true),
    }
}

/// Whether another namespace's `uid_map` or `gid_map` has an ID of this process's namespace.
fn is_mapped(map: &str, id: u32) -> Option<bool> {
    map.lines().try_fold(false, |found, line| {
        let mut fields = line.split_ascii_whitespace().skip(1).map(str::parse::<u32>);
        let (first, count) = (fields.next()?.ok()?, fields.next()?.ok()?);
        Some(found || id.checked_sub(first).is_some_and(|offset| offset < count))
    })
}

#[cfg(test)]
mod tests {
    use super::{Caller, Capability, Question, Verdict, is_mapped, verdict};
    use rustix::process::{getegid, geteuid, getgroups};

    fn this_process() -> Caller {
        Caller::checked(geteuid().as_raw(), getegid().as_raw(), std::process::id())
    }

    #[test]
    fn id_map_covers_its_ranges() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        let ids = [999, 1000, 1001, 99_999, 100_000, 165_535, 165_536];
        let expected = [false, true, false, false, true, true, false];
        assert_eq!(ids.map(|id| is_mapped(map, id)), expected.map(Some));
        assert_eq!(is_mapped("0 x 1", 0), None);
    }

    #[test]
    fn groups_come_from_proc() {
        for group in getgroups().unwrap() {
            assert_eq!(verdict(&this_process(), Question::Member(group.as_raw())), Verdict::Yes);
        }
        assert_eq!(verdict(&this_process(), Question::Member(4_123_456_789)), Verdict::No);
    }

    #[test]
    fn hidden_thread_and_overridden_credentials_are_unknown() {
        let own = this_process();
        let hidden = Caller { pid: 0, ..own.clone() };
        let overridden = Caller { uid: own.uid ^ 1, ..own.clone() };
        for question in [Question::Member(7), Question::Capable(Capability::Fowner)] {
            assert_ne!(verdict(&own, question), Verdict::Unknown);
            assert_eq!(verdict(&hidden, question), Verdict::Unknown);
            assert_eq!(verdict(&overridden, question), Verdict::Unknown);
        }
    }
}
