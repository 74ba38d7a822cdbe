//! Whole programs on a source tree, which is that of this workspace.

use super::operations::{Result, Worker};
use crate::tools::{Failure, Tool, Tools, root, succeed};
use rustix::io::Errno;
use std::path::Path;
use std::process::{Command, Stdio};

pub(super) const UNPACK: &str = "mkdir tree; tar -x -C tree -f \"$SOURCES\"";
pub(super) const FIND: &str = "find tree -ls";
pub(super) const GREP: &str = "grep -r 'in no [f]ile at all' tree || [ $? = 1 ]";
pub(super) const COPY: &str = "cp -a tree copy";
pub(super) const RSYNC: &str = "rsync -a tree/ copy";
pub(super) const COMMIT: &str = "cd copy; git init; git add .
    git -c user.name=bench -c user.email=bench@localhost -c gc.auto=0 commit -m all";
pub(super) const STATUS: &str = "git -C copy status";
pub(super) const REMOVE: &str = "rm -rf copy";

const PROGRAMS: [Tool; 2] =
    [Tool { program: "git", package: "git" }, Tool { program: "rsync", package: "rsync" }];
const DIRECTORIES: [&str; 6] = ["core", "docs", "hosted", "tests", "unikernel", "xtask"];

/// Installs the programs, and packs the source tree into a tar file.
pub(super) fn prepare(tools: &Tools, sources: &Path) -> std::result::Result<(), Failure> {
    tools.need_all(&PROGRAMS)?;
    let mut tar = Command::new("tar");
    tar.args(["-c", "--owner=0", "--group=0", "-f"]).arg(sources).args(DIRECTORIES);
    succeed("packing the sources", tar.current_dir(root()))
}

/// Runs a script in the worker's directory. It counts as one operation.
pub(super) fn sh(worker: &Worker, script: &str) -> Result<u64> {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(&worker.place.dir).stdin(Stdio::null());
    shell.env("SOURCES", &worker.place.sources).env("LC_ALL", "C");
    shell.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_SYSTEM", "/dev/null");
    let output =
        shell.output().map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    if !output.status.success() {
        eprintln!("xtask: {script}: {}", String::from_utf8_lossy(&output.stderr));
        return Err(Errno::IO);
    }
    Ok(1)
}
