//! Real clusters on one machine: volumes, and the program as their servers and mounts.
//!
//! A test starts each process from a [`Volume`](volume::Volume), and owns it. A longer run has a
//! [`Cluster`], whose [`Node`]s can fail and start again. A node is a process or a guest with the
//! server [`image`], on this machine's network or on a [`host`] of its own. In [`linux`], each
//! host is a guest with a kernel of its own.
//!
//! * Every wait has a timeout.
//! * Dropping a value ends its processes, and removes its mounts and devices.
//! * Functions that return no `Result` are for tests, and fail by panicking. See [`teardown`].

#[cfg(not(target_os = "linux"))]
compile_error!("Outrider's programs, tests and development tasks need Linux");

mod cluster;
pub mod cpu;
pub mod fuse_disk;
pub mod guest;
pub mod host;
pub mod image;
pub mod interrupt;
pub mod isolation;
pub mod linux;
pub mod loop_device;
pub mod machine;
pub mod namespace;
pub mod needs;
mod node;
pub mod process;
pub mod proxy;
pub mod samples;
mod slot_lock;
pub mod slow_disk;
pub mod teardown;
pub mod volume;
pub mod wait;

pub use cluster::Cluster;
pub use node::Node;
use std::fmt::{self, Display};
use std::io::Read;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

/// The reason why a task failed, in one line, with the remedy if there is one.
#[derive(Debug)]
pub struct Failure(pub String);

impl Failure {
    /// A failure with this message.
    pub fn new(message: impl Display) -> Failure {
        Failure(message.to_string())
    }

    /// An error of a file.
    pub fn at(path: &Path, error: impl Display) -> Failure {
        Failure(format!("{}: {error}", path.display()))
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        failure.0
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Runs the command without input, requires success, and returns its output. `what` names it.
pub fn output(what: &str, command: &mut Command) -> Result<String, Failure> {
    let (status, printed) = capture(what, command)?;
    status.success().then_some(printed).ok_or_else(|| Failure(format!("{what} failed: {status}")))
}

/// The same, and a failure includes the output. That is where a cluster prints its logs.
pub fn output_or_log(what: &str, command: &mut Command) -> Result<String, Failure> {
    match capture(what, command)? {
        (status, printed) if status.success() => Ok(printed),
        (status, printed) => Err(Failure(format!("{what} failed: {status}; output:\n{printed}"))),
    }
}

fn capture(what: &str, command: &mut Command) -> Result<(ExitStatus, String), Failure> {
    let fail = |error| Failure(format!("cannot run {what}: {error}"));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let (mut child, mut printed) = (command.spawn().map_err(fail)?, Vec::new());
    let read = child.stdout.take().expect("it is piped").read_to_end(&mut printed);
    let status = read.and(cpu::wait(&mut child)).map_err(fail)?;
    String::from_utf8(printed)
        .map(|printed| (status, printed))
        .map_err(|_| Failure(format!("the output of {what} is not UTF-8")))
}
