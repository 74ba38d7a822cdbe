//! Whether threads have taken in their answers, as far as `/proc` tells. To write an answer only
//! wakes its thread, which then enters it into the kernel's memory itself.
//!
//! What this module deliberately doesn't know: what they were told.

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::fs;
use std::thread::sleep;
use std::time::Duration;

/// How long a thread runs at most, of its own time, from when an answer has woken it until it has
/// entered that into the kernel's memory. It takes some 2 us; but interrupts count as its time, and
/// an emulated processor is up to a hundred times slower.
const HEARING_NANOS: u64 = 1_000_000;
/// How often, and for how long each time, one is waited for that gets no time to run.
const HEARINGS: u32 = 10_000;
const HEARING_PAUSE: Duration = Duration::from_micros(100);

/// Whether a thread has taken in the answers that it was given before it was asked about first.
enum Hearing {
    Over,
    /// It waits where no signal wakes it, and nobody has looked for what.
    Stuck,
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

/// It is on its way while it can run; with a `sight` also while no signal wakes it.
fn hearing(pid: u32, sight: Option<Sight>, ran_before: Option<u64>) -> Hearing {
    let ended = || if has_ended(pid) { Hearing::Over } else { Hearing::Unknown };
    let Some(state) = state(pid) else { return ended() };
    match (state, sight) {
        (b'R', _) => {}
        (b'D', None) => return Hearing::Stuck,
        (b'D', Some(sight)) if !waits_elsewhere(pid, sight) => {}
        _ => return Hearing::Over,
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
    await_threads(pids, Some(has_entered), drop)
}

/// Waits until threads have slept, or run for a while, as far as that can be seen.
pub fn have_run(pids: impl IntoIterator<Item = u32>) {
    await_threads(pids, None, drop);
}

fn await_threads(
    pids: impl IntoIterator<Item = u32>,
    sight: Option<Sight>,
    mut stuck: impl FnMut(u32),
) -> bool {
    let mut waited: Vec<(u32, Option<u64>)> = pids.into_iter().map(|pid| (pid, None)).collect();
    for _ in 0..HEARINGS {
        let mut hidden = false;
        waited.retain_mut(|(pid, ran_before)| match hearing(*pid, sight, *ran_before) {
            Hearing::Over => false,
            Hearing::Stuck => {
                stuck(*pid);
                false
            }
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

#[cfg(test)]
mod tests {
    use super::{has_entered, is_elsewhere, is_whole};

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
    }
}
