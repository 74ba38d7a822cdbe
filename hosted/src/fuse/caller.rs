//! What `/proc` says of the thread that waits for a request.

use super::wire::InHeader;
use nix::libc::SYS_ftruncate;
use outrider_core::client::op::{Caller, Op};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::fs;
use std::thread::sleep;
use std::time::Duration;

/// Signals, as bits, that don't end a process which has said nothing about them: CHLD, CONT, STOP,
/// TSTP, TTIN, TTOU, URG, WINCH.
const HARMLESS: u64 = bits(&[17, 18, 19, 20, 21, 22, 23, 28]);

const fn bits(signals: &[u32]) -> u64 {
    let (mut bits, mut at) = (0, 0);
    while at < signals.len() {
        bits |= 1 << (signals[at] - 1);
        at += 1;
    }
    bits
}

fn status(pid: u32) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/status")).ok()
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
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
    let status = matters.then(|| status(header.pid)).flatten().unwrap_or_default();
    // The last of four is the one that counts for files.
    let id = |name| field(&status, name)?.split_ascii_whitespace().next_back()?.parse().ok();
    let (uid, gid) = (id("Uid").unwrap_or(UNSAID), id("Gid").unwrap_or(UNSAID));
    Caller { mapped: true, ..Caller::checked(uid, gid, header.pid) }
}

/// Whether the thread is in the group, besides its own. Read from `/proc` each time: a thread that
/// waits for an answer stays, and so do its groups, but what it was a moment ago says nothing.
/// Thread 0 (the kernel, or a process this one can't see) is in none.
#[must_use]
pub fn is_member(pid: u32, gid: u32) -> bool {
    let Some(status) = status(pid) else { return false };
    let groups = field(&status, "Groups");
    groups
        .is_some_and(|groups| groups.split_ascii_whitespace().any(|group| group.parse() == Ok(gid)))
}

/// Whether the thread ends as soon as it waits no more. Of one that can't be seen that is believed.
#[must_use]
pub fn is_ending(pid: u32) -> bool {
    status(pid).is_none_or(|status| is_killed(&status))
}

/// The same only of one that can be seen.
#[must_use]
pub fn is_dying(pid: u32) -> bool {
    status(pid).is_some_and(|status| is_killed(&status))
}

/// How long a thread runs at most, of its own time, from when an answer has woken it until it has
/// entered that into the kernel's memory: some 2 us.
const HEARING_NANOS: u64 = 50_000;
/// How often, and for how long each time, one is waited for that gets no time to run.
const HEARINGS: u32 = 10_000;
const HEARING_PAUSE: Duration = Duration::from_micros(100);

/// Whether a thread has taken in the answers that it was given before it was asked about first.
enum Hearing {
    Over,
    /// It has run for so many nanoseconds when it was asked about first.
    UnderWay(u64),
    /// It can't be seen.
    Unknown,
}

/// The letter for what the thread does.
fn state(pid: u32) -> Option<u8> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    stat.get(stat.iter().rposition(|byte| *byte == b')')? + 2).copied()
}

/// Says by the stack of a thread that it is through with an answer.
type Sight = fn(&str) -> bool;

/// Whether a thread that no signal wakes is seen to wait where it has no answer in its hands. That
/// may be behind a request which waits for the very lock. Only user 0 sees it.
fn waits_elsewhere(pid: u32, is_through: Sight) -> bool {
    let ran = time_run(pid);
    let stack = fs::read_to_string(format!("/proc/{pid}/stack")).unwrap_or_default();
    // The stack of one that runs means nothing.
    is_whole(&stack) && is_through(&stack) && state(pid) == Some(b'D') && time_run(pid) == ran
}

/// Whether a stack has all its frames, and their names.
fn is_whole(stack: &str) -> bool {
    /// The kernel tells 64 at most.
    const FRAMES: usize = 60;
    (2..FRAMES).contains(&stack.lines().count()) && stack.lines().all(|at| at.contains("+0x"))
}

fn has_any(frames: &str, names: &[&str]) -> bool {
    names.iter().any(|name| frames.contains(name))
}

/// Whether it has no function of FUSE, but those in which a call begins that waits for a file, or
/// for a page.
fn is_elsewhere(stack: &str) -> bool {
    let begins = |frame| has_any(frame, &["_write_iter+", "_read_iter+", "_splice_read+"]);
    stack.lines().all(|frame| !frame.contains("fuse") || begins(frame))
}

/// That, or it drops pages, which comes after entering attributes, but before entering a name.
fn has_entered(stack: &str) -> bool {
    let drops = has_any(stack, &["invalidate_inode_pages", "truncate_inode_pages"]);
    let names = ["revalidate", "lookup", "iget", "readdir", "atomic_open", "create", "link"];
    is_elsewhere(stack) || (drops && !has_any(stack, &names))
}

/// Whether it neither enters attributes nor drops pages.
fn has_cut(stack: &str) -> bool {
    !has_any(stack, &["iget", "change_attributes", "truncate_pagecache", "_inode_pages"])
}

/// It is on its way while it can run; with a `sight` also while no signal wakes it.
fn hearing(pid: u32, sight: Option<Sight>, ran_before: Option<u64>) -> Hearing {
    let ended = || if has_ended(pid) { Hearing::Over } else { Hearing::Unknown };
    let Some(state) = state(pid) else { return ended() };
    let is_held_up = state == b'D' && sight.is_some_and(|sight| !waits_elsewhere(pid, sight));
    if state != b'R' && !is_held_up {
        return Hearing::Over;
    }
    let Some(ran) = time_run(pid) else { return ended() };
    let ran_before = ran_before.unwrap_or(ran);
    if ran >= ran_before + HEARING_NANOS { Hearing::Over } else { Hearing::UnderWay(ran_before) }
}

/// Waits until threads have taken in the answers that they were given before this call. Says
/// whether that is certain.
#[must_use]
pub fn have_heard(pids: impl IntoIterator<Item = u32>) -> bool {
    // An answer makes it runnable. If it isn't any more, it has run; and on the way it may wait for
    // nothing but pages, which no signal disturbs.
    await_threads(pids, Some(has_entered))
}

/// The same, and until they have dropped the pages that don't fit what they have heard.
pub fn have_cut(pids: impl IntoIterator<Item = u32>) {
    await_threads(pids, Some(has_cut));
}

/// Whether the thread waits where no signal wakes it.
#[must_use]
pub fn is_stuck(pid: u32) -> bool {
    state(pid) == Some(b'D')
}

/// Whether it may do so for such a page.
#[must_use]
pub fn is_cutting(pid: u32) -> bool {
    is_stuck(pid) && !waits_elsewhere(pid, has_cut)
}

/// Waits until threads have slept, or run for a while, as far as that can be seen.
pub fn have_run(pids: impl IntoIterator<Item = u32>) {
    await_threads(pids, None);
}

fn await_threads(pids: impl IntoIterator<Item = u32>, sight: Option<Sight>) -> bool {
    let mut waited: Vec<(u32, Option<u64>)> = pids.into_iter().map(|pid| (pid, None)).collect();
    for _ in 0..HEARINGS {
        let mut hidden = false;
        waited.retain_mut(|(pid, ran_before)| match hearing(*pid, sight, *ran_before) {
            Hearing::Over => false,
            Hearing::UnderWay(ran) => {
                *ran_before = Some(ran);
                true
            }
            Hearing::Unknown => {
                hidden = true;
                true
            }
        });
        if waited.is_empty() || hidden {
            return !hidden;
        }
        sleep(HEARING_PAUSE);
    }
    false
}

/// Whether there is no such thread any more, also where others' are hidden.
fn has_ended(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// How long the thread has run, in nanoseconds.
fn time_run(pid: u32) -> Option<u64> {
    let times = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    times.split_ascii_whitespace().next()?.parse().ok()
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
    for _ in 0..LOOKS {
        match fs::read_to_string(format!("/proc/{pid}/syscall")) {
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
    if mask(&status(pid)?, "CapEff") & needed != needed {
        return None;
    }
    let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/user")).ok();
    if namespace("self")? == namespace(&pid.to_string())? {
        return Some(Reach::Everybodys);
    }
    let ids = |map| Ids::parse(&fs::read_to_string(format!("/proc/{pid}/{map}")).ok()?);
    Some(Reach::Namespace { users: ids("uid_map")?, groups: ids("gid_map")? })
}

/// A field that is a set of bits.
fn mask(status: &str, name: &str) -> u64 {
    field(status, name).and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0)
}

/// Whether a signal waits for the thread that it neither blocks, nor ignores, nor handles.
fn is_killed(status: &str) -> bool {
    let mask = |name| mask(status, name);
    let spared = mask("SigBlk") | mask("SigIgn") | mask("SigCgt") | HARMLESS;
    (mask("SigPnd") | mask("ShdPnd")) & !spared != 0
}

#[cfg(test)]
mod tests {
    use super::{
        Ids, has_cut, has_entered, is_elsewhere, is_ending, is_killed, is_member, is_truncating,
        is_whole,
    };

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
    fn who_waits_for_a_directory_has_no_answer_in_his_hands() {
        let waits =
            |at: &str| is_elsewhere(&format!("[<0>] {at}\n[<0>] do_syscall_64+0x55/0xb0\n"));
        assert!(waits("iterate_dir+0x1/0x2") && waits("fuse_file_write_iter+0x1/0x2 [fuse]"));
        assert!(waits("fuse_file_read_iter+0x1/0x2") && !waits("fuse_change_attributes+0x1/0x2"));
        assert!(!waits("fuse_iget+0x1/0x2") && !is_whole("0xffff\n0xffff") && !is_whole(""));
    }

    #[test]
    fn who_waits_to_drop_a_page_has_entered_all_but_a_name() {
        let drops = |at: &str| has_entered(&format!("invalidate_inode_pages2+0x1\n{at}+0x1\n"));
        assert!(drops("fuse_do_getattr") && drops("fuse_open") && drops("fuse_direct_io"));
        assert!(!drops("fuse_dentry_revalidate") && !drops("fuse_iget") && !drops("fuse_readdir"));
        assert!(!has_entered("fuse_do_getattr+0x1\n"));
        assert!(has_cut("fuse_flush+0x1\n") && !has_cut("invalidate_inode_pages2+0x1\n"));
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
        assert!(!is_ending(std::process::id()) && is_ending(0));
        assert!(!is_truncating(std::process::id()) && !is_truncating(0));
    }

    #[test]
    fn only_a_signal_that_nobody_handles_ends_a_thread() {
        let ends = |pending: u64, shared: u64, [blocked, ignored, caught]: [u64; 3]| {
            is_killed(&format!(
                "Name:\tSigPnd\nSigPnd:\t{pending:016x}\nShdPnd:\t{shared:016x}\n\
                 SigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n"
            ))
        };
        let [kill, alarm, child] = [9, 14, 17].map(|signal| 1 << (signal - 1));
        assert!(ends(kill, 0, [0; 3]) && ends(0, alarm, [0; 3]));
        assert!(!ends(0, 0, [0; 3]) && !ends(0, child, [0; 3]));
        for spared in [[alarm, 0, 0], [0, alarm, 0], [0, 0, alarm]] {
            assert!(!ends(alarm, 0, spared) && ends(kill, alarm, spared));
        }
    }
}
