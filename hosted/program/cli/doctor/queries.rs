//! Other commands, run as child processes with a timeout.
//!
//! A thread that waits for a hung device or mount can keep its process from exiting. A child shares
//! no output with this process, so it can be left behind.

use outrider_hosted::platform::clock::Polling;
use outrider_hosted::sys::procfs::Process;
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Timeout for a command that reads the device and asks the leader, whose own timeouts are shorter.
pub(super) const VOLUME_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for what a mount or the kernel answers from memory.
pub(super) const LOCAL_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A command's report, or the reason why there is none.
pub(super) type Answer = Result<Value, String>;

/// A command in progress, with the files of its output and its errors.
pub(super) struct Query(io::Result<(Child, [File; 2])>, Polling);

impl Query {
    /// Starts `outrider COMMAND --json PATH MORE`.
    pub(super) fn start(command: &[&str], path: &Path, more: &[&str], timeout: Duration) -> Query {
        let mut program = Command::new(Process::current().path("exe"));
        Query::of(program.args(command).args(["--json", "--"]).arg(path).args(more), timeout)
    }

    fn of(command: &mut Command, timeout: Duration) -> Query {
        let file = || memfd_create("output", MemfdFlags::CLOEXEC).map(File::from);
        let mut spawn = || {
            let (output, errors) = (file()?, file()?);
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(errors.try_clone()?);
            Ok((command.spawn()?, [output, errors]))
        };
        Query(spawn(), Polling::start(timeout, POLL_INTERVAL))
    }

    fn texts(self) -> io::Result<[String; 2]> {
        let (mut child, [output, errors]) = self.0?;
        while child.try_wait()?.is_none() {
            if !self.1.pause() {
                child.kill()?;
                return Err(io::Error::other("no answer came in time"));
            }
        }
        let text = |mut file: File| {
            let mut bytes = Vec::new();
            file.rewind().and_then(|()| file.read_to_end(&mut bytes))?;
            io::Result::Ok(String::from_utf8_lossy_owned(bytes))
        };
        Ok([text(output)?, text(errors)?])
    }

    /// Waits for the report.
    pub(super) fn answer(self) -> Answer {
        let [output, errors] = self.texts().map_err(|error| error.to_string())?;
        let last = errors.lines().last().unwrap_or("the command ended without a report");
        serde_json::from_str(&output).map_err(|_| last.trim_start_matches("outrider: ").to_owned())
    }
}

/// The last lines that this program has logged to the journal.
pub(super) fn recent_log() -> Answer {
    let mut command = Command::new("journalctl");
    command.args(["--no-pager", "--output=short-iso", "--lines=1000", "--identifier=outrider"]);
    let texts = Query::of(&mut command, LOCAL_TIMEOUT).texts();
    let texts = texts.map_err(|error| format!("cannot run journalctl: {error}"))?;
    Ok(texts.concat().lines().map(without_keys).collect())
}

/// The table of the loaded units of scrubs, snapshots and replicas; `None` without systemd.
pub(super) fn timer_units() -> Option<Result<String, String>> {
    Path::new("/run/systemd/system").exists().then(|| {
        let mut command = Command::new("systemctl");
        command.args(["list-units", "--all", "--full", "--plain", "--no-legend"]);
        command.args(["outrider-scrub.*", "outrider-snapshot@*", "outrider-replica@*"]);
        let texts = Query::of(&mut command, LOCAL_TIMEOUT).texts();
        let [table, errors] = texts.map_err(|error| error.to_string())?;
        if table.is_empty() && !errors.is_empty() {
            Err(errors.trim().to_owned())
        } else {
            Ok(table)
        }
    })
}

/// A log line without the digits of reservation keys.
pub(super) fn without_keys(line: &str) -> String {
    let mut parts = line.split("key 0x");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |all, it| {
        all + "key ..." + it.trim_start_matches(|c: char| c.is_ascii_hexdigit())
    })
}

/// An answer as it appears in a report's file.
pub(super) fn value(answer: &Answer) -> Value {
    answer.clone().unwrap_or_else(|why| json!({ "error": why }))
}
