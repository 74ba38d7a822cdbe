//! Daemonising: the command starts the client as a child, and returns once the mount is usable.

use crate::failure::Failure;
use outrider_hosted::sys::log;
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// The line that the child writes to its standard output when the mount is usable.
const READY: &str = "ready";

/// Runs this program with `arguments`, and waits until it is ready or has failed. Passes on what
/// it prints until then. Returns the exit code for the command.
pub(crate) fn spawn(arguments: &[OsString]) -> Result<u8, Failure> {
    spawn_and_wait(arguments)
        .map_err(|error| Failure::new(format!("cannot start the background process: {error}")))
}

fn spawn_and_wait(arguments: &[OsString]) -> io::Result<u8> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("outrider").args(arguments);
    log::pass_filter_to(&mut command);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let lines = child.stdout.take().into_iter().flat_map(|stdout| BufReader::new(stdout).lines());
    for line in lines {
        let line = line?;
        if line == READY {
            return Ok(0);
        }
        match writeln!(io::stdout(), "{line}") {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    // The child has printed its own error.
    let status = child.wait()?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).filter(|code| *code > 0).unwrap_or(1))
}

/// In the child: reports readiness, then releases the terminal and the working directory.
pub(crate) fn detach() -> io::Result<()> {
    let null = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    log::flush();
    writeln!(io::stdout(), "{READY}")?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    log::to_system_log();
    std::env::set_current_dir("/")
}
