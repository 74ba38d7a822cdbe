//! What a process that stays tells about itself: lines on standard error, or, when nobody is there
//! any more, in the system's log.
//!
//! # Invariants
//!
//! * Each line is one event, and says how much it matters to whoever understands that: the system's
//!   log, and the journal, which reads it in front of a line, see sd-daemon(3).
//! * Who asks for less still hears of what goes wrong.

use crate::text::plain;
use std::fmt;
use std::fs::File;
use std::io::{self, Write, stderr};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

/// Where the system's log is written to, in the format of RFC 3164.
const LOG: &str = "/dev/log";
/// The kernel's log, which is there where nobody keeps another.
const KERNEL_LOG: &str = "/dev/kmsg";
/// What a daemon says there.
const DAEMON: u8 = 3 << 3;
/// Where systemd says which file is the journal, if that hears a process: `device:inode`.
const JOURNAL: &str = "JOURNAL_STREAM";
/// Where a process says to those that it starts how much is told.
const TOLD: &str = "OUTRIDER_TOLD";

/// How much something matters, with the numbers of syslog(3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// What was asked for has failed, or has ended.
    Error = 3,
    /// Somebody should look.
    Warning = 4,
    /// It goes on in another way than before.
    Notice = 5,
    /// This happens where all is well.
    Info = 6,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", *self as u8)
    }
}

static LOGS: AtomicBool = AtomicBool::new(false);
/// The least that is told.
static LEAST: AtomicU8 = AtomicU8::new(Level::Notice as u8);

/// From now on lines go to the system's log.
pub fn to_system_log() {
    LOGS.store(true, Ordering::SeqCst);
}

/// From now on nothing is told that matters less.
pub fn tell_from(least: Level) {
    LEAST.store(least as u8, Ordering::SeqCst);
}

/// Goes by what the process that started this one tells, if it says so.
pub fn tell_as_told() {
    let least = std::env::var(TOLD).ok().and_then(|told| told.parse().ok());
    if let Some(least) = least.filter(|least| (3..=6).contains(least)) {
        LEAST.store(least, Ordering::SeqCst);
    }
}

/// Has a process that is about to be started tell as much as this one.
pub fn hand_on(command: &mut Command) {
    command.env(TOLD, LEAST.load(Ordering::SeqCst).to_string());
}

/// Tells in one line what has changed. Nobody may be there to read it: that is no error.
pub fn tell(what: &str) {
    tell_at(Level::Notice, what);
}

/// Tells in one line what somebody should look at.
pub fn warn(what: &str) {
    tell_at(Level::Warning, what);
}

/// Tells it in one line, if it matters enough.
pub fn tell_at(level: Level, what: &str) {
    if level as u8 > LEAST.load(Ordering::SeqCst) {
        return;
    }
    let what = &plain(what);
    let _ = match (LOGS.load(Ordering::SeqCst), is_journal()) {
        (true, _) => log(level, what),
        // It knows who speaks.
        (false, true) => stderr().write_all(format!("<{level}>{what}\n").as_bytes()),
        (false, false) => stderr().write_all(format!("outrider: {what}\n").as_bytes()),
    };
}

/// Whether the journal hears what is said on standard error.
fn is_journal() -> bool {
    static IS_IT: OnceLock<bool> = OnceLock::new();
    *IS_IT.get_or_init(|| {
        let stat = rustix::fs::fstat(rustix::stdio::stderr());
        let name = stat.map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
        std::env::var(JOURNAL).is_ok_and(|journal| name == Ok(journal))
    })
}

fn log(level: Level, what: &str) -> io::Result<()> {
    let priority = DAEMON | level as u8;
    let line = format!("<{priority}>outrider[{}]: {what}", std::process::id());
    let socket = UnixDatagram::unbound()?;
    // Who keeps the log may stand still; this must not.
    socket.set_nonblocking(true)?;
    match socket.send_to(line.as_bytes(), LOG) {
        Ok(_) => Ok(()),
        Err(_) => {
            let mut kernel = File::options().write(true).open(KERNEL_LOG)?;
            kernel.write_all(format!("{line}\n").as_bytes())
        }
    }
}
