//! The system call of a thread that waits for a mount, and proof that a thread has returned from
//! its last one on a file system.
//!
//! `/proc/TID/syscall` is a consistent snapshot of the call in which a thread is blocked; see
//! `proc_pid_syscall(5)`. Reading it takes the right to trace the thread.
//!
//! # Invariants
//!
//! * Anything that is unknown, unreadable or ambiguous proves nothing.

use super::procfs::Process;
use super::threads;
use nix::libc;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::time::{Duration, Instant};

/// The first and the longest pause between two looks at a thread that is not asleep yet.
const POLL_MIN: Duration = Duration::from_micros(20);
const POLL_MAX: Duration = Duration::from_millis(1);
/// A thread that has run for this long since its request does not wait for the reply.
const RUN_TIME_MAX: Duration = Duration::from_millis(20);
/// How long to wait for a thread whose run time cannot be read.
const BLIND_WAIT_MAX: Duration = Duration::from_secs(1);

/// Calls that can block, and that neither walk a path nor request a file's attributes.
const UNRELATED: &[libc::c_long] = &[
    libc::SYS_accept,
    libc::SYS_accept4,
    libc::SYS_clock_nanosleep,
    libc::SYS_clone,
    libc::SYS_clone3,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_futex,
    libc::SYS_io_getevents,
    libc::SYS_msgrcv,
    libc::SYS_nanosleep,
    libc::SYS_ppoll,
    libc::SYS_pselect6,
    libc::SYS_recvfrom,
    libc::SYS_recvmmsg,
    libc::SYS_recvmsg,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigsuspend,
    libc::SYS_rt_sigtimedwait,
    libc::SYS_semop,
    libc::SYS_semtimedop,
    libc::SYS_wait4,
    libc::SYS_waitid,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_pause,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_select,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_vfork,
];

/// Calls that request the attributes of an open directory, and walk no path.
const WITHOUT_PATH: &[libc::c_long] = &[
    libc::SYS_fstat,
    libc::SYS_getdents64,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_getdents,
];

/// The numbers of getdents and getdents64 in a program of 32 bits. No call of 64 bits with one of
/// these numbers walks a path, so it does no harm if a program is taken for such a one.
const LISTINGS_32_BIT: [libc::c_long; 2] =
    if cfg!(target_arch = "x86_64") { [141, 220] } else { [141, 217] };

/// Calls that are unrelated if their descriptor is a pipe, a socket or a terminal.
const TRANSFERS: [libc::c_long; 4] =
    [libc::SYS_read, libc::SYS_readv, libc::SYS_write, libc::SYS_writev];
/// Prefixes of those descriptors' links in `/proc/TID/fd`.
const STREAMS: [&str; 5] = ["pipe:[", "socket:[", "/dev/pts/", "/dev/tty", "/dev/console"];

/// The call in which a program's thread is blocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SystemCall {
    /// Its number, or -1 if the thread is in no call.
    pub number: i64,
    /// The registers that carry arguments.
    pub arguments: [u64; 6],
    /// The program has 32 bits, and so numbers its calls differently.
    pub is_32_bit: bool,
}

impl SystemCall {
    /// Whether it is known to use only a descriptor.
    #[must_use]
    pub fn has_no_path(&self) -> bool {
        let known = if self.is_32_bit { &LISTINGS_32_BIT } else { WITHOUT_PATH };
        known.contains(&self.number)
    }

    /// Parses a line of `/proc/TID/syscall`.
    fn parse(line: &str) -> Option<SystemCall> {
        let mut fields = line.split_ascii_whitespace();
        let number = fields.next()?.parse().ok()?;
        let hex = |field: &str| u64::from_str_radix(field.strip_prefix("0x")?, 16).ok();
        let values: Vec<u64> = fields.map(hex).collect::<Option<_>>()?;
        let [arguments @ .., stack, counter] = &values[..] else { return None };

        // Kernel threads and io_uring workers have no program counter, and show a call that they
        // are not in.
        (*counter != 0).then(|| SystemCall {
            number,
            arguments: arguments.try_into().unwrap_or_default(),
            is_32_bit: u32::try_from(stack | counter).is_ok(),
        })
    }
}

/// The call of a thread that has sent a request, once it sleeps. `None` if it cannot be observed,
/// goes on without the reply, or does not sleep within this `timeout`.
#[must_use]
pub fn awaited_call(thread: u32, timeout: Duration) -> Option<SystemCall> {
    let process = Process::thread(thread)?;
    let began = Instant::now();
    let mut first_run_time = None;
    let mut pause = POLL_MIN;
    loop {
        let line = process.read("syscall").ok()?;
        if !line.starts_with("running") {
            return SystemCall::parse(&line);
        }

        // A thread may wait for a processor for any length of time.
        let may_sleep_yet = match threads::run_time(thread) {
            Some(time) => time.saturating_sub(*first_run_time.get_or_insert(time)) < RUN_TIME_MAX,
            None => first_run_time.is_some() || began.elapsed() < BLIND_WAIT_MAX,
        };
        if !may_sleep_yet || began.elapsed() >= timeout {
            return None;
        }
        std::thread::sleep(pause);
        pause = POLL_MAX.min(2 * pause);
    }
}

/// The meaning of a line of `/proc/TID/syscall`.
#[derive(Debug, PartialEq, Eq)]
enum Call {
    /// One of [`UNRELATED`], or no call: the thread is stopped or in a page fault.
    Unrelated,
    /// One of [`TRANSFERS`], on this descriptor.
    Transfer(u64),
    Unknown,
}

/// Whether this process's pid namespace no longer has this thread.
#[must_use]
pub fn has_exited(thread: u32) -> bool {
    let pid = i32::try_from(thread).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// Whether a thread is a zombie, or is blocked outside any call that walks a path or requests a
/// file's attributes. Blocks while its process is in execve(2).
#[must_use]
pub fn is_in_unrelated_call(thread: u32) -> bool {
    let Some(thread) = Process::thread(thread) else { return false };
    let is_stream = |fd| {
        let target = thread.descriptor_target(fd).unwrap_or_default();
        STREAMS
            .iter()
            .any(|start| target.as_os_str().as_encoded_bytes().starts_with(start.as_bytes()))
    };
    let is_unrelated = match parse(&thread.read("syscall").unwrap_or_default()) {
        Call::Unrelated => true,
        Call::Transfer(fd) => is_stream(fd),
        Call::Unknown => false,
    };
    // A thread that dumps core walks a path, and still shows the call that the signal interrupted.
    thread
        .status()
        .is_ok_and(|status| status.is_zombie() || is_unrelated && !status.is_dumping_core())
}

/// The state of a thread that was off the run queue: `S` if it sleeps interruptibly, and `D` if it
/// sleeps otherwise. If it had been woken before this call, it has reached a later sleep.
///
/// The state alone would not show that: a thread that is preempted just before it waits has the
/// state of a sleeping one. `/proc/TID/syscall` reports such a thread as running.
#[must_use]
pub fn sleep_state(thread: u32) -> Option<char> {
    let thread = Process::thread(thread)?;
    thread.read("syscall").ok().filter(|line| line.contains("0x")).and_then(|_| thread.state())
}

fn parse(line: &str) -> Call {
    match SystemCall::parse(line).filter(|call| !call.is_32_bit) {
        Some(call) if TRANSFERS.contains(&call.number) => Call::Transfer(call.arguments[0]),
        Some(call) if call.number == -1 || UNRELATED.contains(&call.number) => Call::Unrelated,
        Some(_) | None => Call::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::{Call, SystemCall, has_exited, is_in_unrelated_call, libc, parse};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    #[test]
    fn only_listed_calls_of_64_bit_programs_are_unrelated() {
        let call = |number, tail| parse(&format!("{number} 0x3 0x0 0x0 0x0 0x0 0x0 {tail}\n"));
        let user = "0x7ffc85310238 0x7f8e210ff2ad";
        assert_eq!(call(libc::SYS_wait4, user), Call::Unrelated);
        assert_eq!(call(libc::SYS_read, user), Call::Transfer(3));
        assert_eq!(parse(&format!("-1 {user}\n")), Call::Unrelated);
        for number in [libc::SYS_openat, libc::SYS_statx, libc::SYS_io_uring_enter] {
            assert_eq!(call(number, user), Call::Unknown);
        }
        for tail in ["0x0 0x0", "0xffd01230 0xf7f0a549", "0x7ffc85310238 none"] {
            assert_eq!(call(libc::SYS_wait4, tail), Call::Unknown);
        }
        assert_eq!([parse("running\n"), parse("")], [Call::Unknown, Call::Unknown]);
    }

    #[test]
    fn listings_have_no_path_in_programs_of_either_size() {
        let has_no_path = |number: libc::c_long, tail| {
            let line = format!("{number} 0x3 0x0 0x0 0x0 0x0 0x0 {tail}\n");
            SystemCall::parse(&line).unwrap().has_no_path()
        };
        let wide = "0x7ffc85310238 0x7f8e210ff2ad";
        let narrow = "0xffd01230 0xf7f0a549";
        assert!(has_no_path(libc::SYS_getdents64, wide) && has_no_path(141, narrow));
        assert!(!has_no_path(141, wide) && !has_no_path(libc::SYS_fstat, narrow));
    }

    #[test]
    fn reader_of_a_pipe_and_zombie_are_in_no_related_call() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id();
        let is_proven_soon = || {
            let pause = |_: &u32| std::thread::sleep(Duration::from_millis(10));
            (0..6000).inspect(pause).any(|_| is_in_unrelated_call(pid))
        };
        assert!(is_proven_soon() && !has_exited(pid));
        child.kill().unwrap();
        assert!(is_proven_soon() && !has_exited(pid));
        child.wait().unwrap();
        assert!(has_exited(pid) && !has_exited(0) && !is_in_unrelated_call(0));
    }
}
