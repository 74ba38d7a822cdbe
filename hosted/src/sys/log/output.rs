//! Log destinations and their formats.
//!
//! | the process | first choice | fallbacks |
//! |---|---|---|
//! | runs in the background | journald's native socket | `/dev/log`, then `/dev/kmsg` |
//! | has the journal as standard error | journald's native socket | standard error with `<N>` |
//! | otherwise | standard error | |
//!
//! # Invariants
//!
//! * A send to a log socket never blocks, except on a thread that has called [`allow_blocking`].
//! * Debug events never go to the kernel's log, whose buffer they would overrun.

use outrider_core::trace::{Level, Topic};
use rustix::fs::FileType;
use std::cell::Cell;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write as _, stderr};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// journald's socket for entries with fields.
const JOURNAL: &str = "/run/systemd/journal/socket";
/// The syslog socket, which takes the format of RFC 3164.
const SYSLOG: &str = "/dev/log";
const KERNEL_LOG: &str = "/dev/kmsg";
/// The syslog facility `daemon`.
const FACILITY: u8 = 3;
/// systemd sets this to `device:inode` of the stream that leads to the journal.
const JOURNAL_STREAM: &str = "JOURNAL_STREAM";
/// How long a send may block where that is allowed.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

static USES_SYSTEM_LOG: AtomicBool = AtomicBool::new(false);

thread_local! {
    static MAY_BLOCK: Cell<bool> = const { Cell::new(false) };
    static LOST: Cell<u64> = const { Cell::new(0) };
}

/// One log event. Its strings have no control characters.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) level: Level,
    pub(super) topic: Option<Topic>,
    /// Since 1970.
    pub(super) time: Duration,
    pub(super) message: String,
    pub(super) fields: Vec<(&'static str, String)>,
}

impl Entry {
    /// The syslog priority, of which 7 is the lowest.
    fn priority(&self) -> u8 {
        self.level.min(Level::Debug) as u8
    }

    /// The text of the line. A debug event begins with its time of day in UTC, level and topic,
    /// because it is written some time after it occurred.
    fn line(&self) -> String {
        let mut line = String::new();
        if self.level >= Level::Debug {
            let (seconds, micros) = (self.time.as_secs(), self.time.subsec_micros());
            let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
            let level = self.level.name().to_uppercase();
            line = format!("{hour:02}:{minute:02}:{second:02}.{micros:06} {level} ");
        }
        if let Some(topic) = self.topic {
            let _ = write!(line, "{}: ", topic.name());
        }
        line.push_str(&self.message);
        for (index, (name, value)) in self.fields.iter().enumerate() {
            let _ = write!(line, "{} {name}={value}", if index == 0 { ":" } else { "" });
        }
        line
    }

    /// The datagram for journald. No value has a newline, so the simple encoding is enough.
    fn journal_fields(&self) -> String {
        let mut text = format!(
            "MESSAGE={}\nPRIORITY={}\nSYSLOG_FACILITY={FACILITY}\nSYSLOG_IDENTIFIER=outrider\n",
            self.line(),
            self.priority()
        );
        if let Some(topic) = self.topic {
            let _ =
                write!(text, "OUTRIDER_TOPIC={}\nOUTRIDER_EVENT={}\n", topic.name(), self.message);
        }
        for (name, value) in &self.fields {
            let _ = writeln!(text, "OUTRIDER_{}={value}", name.to_uppercase());
        }
        text
    }

    fn syslog_line(&self) -> String {
        let priority = FACILITY << 3 | self.priority();
        format!("<{priority}>outrider[{}]: {}", std::process::id(), self.line())
    }
}

/// Sends all further messages to the system log instead of standard error.
pub fn to_system_log() {
    USES_SYSTEM_LOG.store(true, Ordering::SeqCst);
}

pub(super) fn is_system_log() -> bool {
    USES_SYSTEM_LOG.load(Ordering::SeqCst)
}

/// Lets the calling thread wait for a log socket that is full, for a bounded time.
pub(super) fn allow_blocking() {
    MAY_BLOCK.set(true);
}

/// The number of entries of the calling thread that no destination took since the last call.
pub(super) fn take_lost() -> u64 {
    LOST.take()
}

/// Writes the entry to the process's log.
pub(super) fn write(entry: &Entry) {
    let to_stderr = |line: String| stderr().write_all(line.as_bytes());
    let to_journal = || send(Path::new(JOURNAL), &entry.journal_fields());
    let with_priority = || to_stderr(format!("<{}>{}\n", entry.priority(), entry.line()));
    let written = match (is_system_log(), stderr_kind()) {
        (true, _) => to_journal().or_else(|_| to_syslog(entry)),
        (false, Stderr::JournalSocket) => to_journal().or_else(|_| with_priority()),
        (false, Stderr::JournalFile) => with_priority(),
        (false, Stderr::Other) => to_stderr(format!("outrider: {}\n", entry.line())),
    };
    LOST.set(LOST.get() + u64::from(written.is_err()));
}

fn to_syslog(entry: &Entry) -> io::Result<()> {
    let line = entry.syslog_line();
    send(Path::new(SYSLOG), &line).or_else(|error| {
        if entry.level >= Level::Debug {
            return Err(error);
        }
        File::options().write(true).open(KERNEL_LOG)?.write_all(format!("{line}\n").as_bytes())
    })
}

fn send(to: &Path, datagram: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    match MAY_BLOCK.get() {
        true => socket.set_write_timeout(Some(SEND_TIMEOUT))?,
        false => socket.set_nonblocking(true)?,
    }
    socket.send_to(datagram.as_bytes(), to).map(drop)
}

#[derive(Clone, Copy)]
enum Stderr {
    /// journald's stream socket.
    JournalSocket,
    /// `JOURNAL_STREAM` names it, but it is no socket, so something other than journald reads it.
    JournalFile,
    Other,
}

fn stderr_kind() -> Stderr {
    static KIND: OnceLock<Stderr> = OnceLock::new();
    *KIND.get_or_init(|| {
        let Ok(stat) = rustix::fs::fstat(rustix::stdio::stderr()) else { return Stderr::Other };
        let name = format!("{}:{}", stat.st_dev, stat.st_ino);
        match std::env::var(JOURNAL_STREAM).is_ok_and(|journal| journal == name) {
            true if FileType::from_raw_mode(stat.st_mode).is_socket() => Stderr::JournalSocket,
            true => Stderr::JournalFile,
            false => Stderr::Other,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::{Duration, Entry, Level, Topic, UnixDatagram, send};
    use std::io::ErrorKind;

    fn revoke() -> Entry {
        Entry {
            level: Level::Trace,
            topic: Some(Topic::Lock),
            time: Duration::from_micros((86_400 + 3_723) * 1_000_000 + 42),
            message: "revoke sent".to_owned(),
            fields: vec![("client", "2".to_owned()), ("lock", "inodes:0".to_owned())],
        }
    }

    #[test]
    fn debug_event_has_time_topic_and_journal_fields() {
        let line = "01:02:03.000042 TRACE lock: revoke sent: client=2 lock=inodes:0";
        let expected = format!(
            "MESSAGE={line}\nPRIORITY=7\nSYSLOG_FACILITY=3\nSYSLOG_IDENTIFIER=outrider\n\
             OUTRIDER_TOPIC=lock\nOUTRIDER_EVENT=revoke sent\nOUTRIDER_CLIENT=2\n\
             OUTRIDER_LOCK=inodes:0\n"
        );
        assert_eq!(revoke().journal_fields(), expected);
    }

    #[test]
    fn operator_message_has_no_prefix_in_syslog() {
        let entry = Entry { level: Level::Warning, topic: None, fields: Vec::new(), ..revoke() };
        let expected = format!("<28>outrider[{}]: revoke sent", std::process::id());
        assert_eq!(entry.syslog_line(), expected);
    }

    #[test]
    fn send_to_a_stalled_log_socket_fails_instead_of_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let _never_read = UnixDatagram::bind(&path).unwrap();
        let error = (0..100_000).find_map(|_| send(&path, "line").err()).unwrap();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
    }
}
