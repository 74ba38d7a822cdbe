//! Whole programs. Their source tree is that of this workspace.

use super::operations::{Result, Worker};
use crate::tools::{Failure, PYTHON, SQLITE, Tool, Tools, root, succeed};
use rustix::io::Errno;
use std::path::Path;
use std::process::{Command, Stdio};

/// The name of the group that runs whole programs.
pub(super) const APPLICATIONS: &str = "applications";
/// The group that runs SQLite and the linker.
pub(super) const PROGRAMS: &str = "programs";
/// The group that runs `writers.c`.
pub(super) const WRITERS: &str = "four writers of a file";
/// The group in which Python maps a file.
pub(super) const REUSED_FILE: &str = "reused file";

pub(super) const UNPACK: &str = "mkdir tree; tar -x -C tree -f \"$INPUTS/sources.tar\"";
pub(super) const FIND: &str = "find tree -ls";
pub(super) const GREP: &str = "grep -r 'in no [f]ile at all' tree || [ $? = 1 ]";
pub(super) const COPY: &str = "cp -a tree copy";
pub(super) const RSYNC: &str = "rsync -a tree/ copy";
pub(super) const COMMIT: &str = "cd copy; git init; git add .
    git -c user.name=bench -c user.email=bench@localhost -c gc.auto=0 commit -m all";
pub(super) const STATUS: &str = "git -C copy status";
pub(super) const REMOVE: &str = "rm -rf copy";
pub(super) const LINK: &str = "cc -static -pthread -o program \"$INPUTS/writers.o\"";

/// Transactions in one run of SQLite.
const INSERTS: usize = 50;
/// The processes or threads of `writers.c`, and the writes of each.
const WRITER_COUNT: u64 = 4;
const WRITES: u64 = 500;

const CC: Tool = Tool { program: "cc", package: "gcc" };
const TREE_TOOLS: [Tool; 2] =
    [Tool { program: "git", package: "git" }, Tool { program: "rsync", package: "rsync" }];
const DIRECTORIES: [&str; 6] = ["core", "docs", "hosted", "tests", "unikernel", "xtask"];

/// Installs the programs that a group needs, and puts its inputs into a directory.
pub(super) fn prepare(
    tools: &Tools,
    group: &str,
    inputs: &Path,
) -> std::result::Result<(), Failure> {
    let compile = |options: &[&str]| {
        let mut cc = Command::new("cc");
        cc.args(["-O2", "-pthread"]).args(options).current_dir(inputs);
        succeed("cc", cc.arg(root().join("xtask/src/bench/mount/writers.c")))
    };
    match group {
        APPLICATIONS => {
            tools.need_all(&TREE_TOOLS)?;
            let mut tar = Command::new("tar");
            tar.args(["-c", "--owner=0", "--group=0", "-f"]).arg(inputs.join("sources.tar"));
            succeed("packing the sources", tar.args(DIRECTORIES).current_dir(root()))
        }
        PROGRAMS => tools.need_all(&[CC, SQLITE]).and_then(|()| compile(&["-c"])),
        WRITERS => tools.need(&CC).and_then(|()| compile(&["-o", "writers"])),
        REUSED_FILE => tools.need(&PYTHON),
        _ => Ok(()),
    }
}

/// Inserts rows into a database with this journal mode, each in its own transaction.
pub(super) fn sqlite(worker: &Worker, mode: &str) -> Result<u64> {
    let start = format!("pragma journal_mode = {mode}; create table if not exists t(a);");
    let inserts = "insert into t values (randomblob(200));".repeat(INSERTS);
    sh(worker, &format!("sqlite3 -bail {mode}.db '{start}{inserts}'")).map(|_| INSERTS as u64)
}

/// Runs a mode of `writers.c`, and counts its writes.
pub(super) fn writers(worker: &Worker, mode: &str) -> Result<u64> {
    sh(worker, &format!("\"$INPUTS/writers\" {mode} {WRITER_COUNT} {WRITES}"))?;
    Ok(WRITER_COUNT * WRITES)
}

/// Examines the attributes of each file of the tree.
pub(super) fn find_in_tree(worker: &mut Worker, _: u64) -> Result<u64> {
    let files = worker.place.tree_files;
    sh(worker, &format!("[ $(find . -type f -size 0 | wc -l) = {files} ]")).map(|_| files)
}

/// Runs a script in the worker's directory. It counts as one operation.
pub(super) fn sh(worker: &Worker, script: &str) -> Result<u64> {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(&worker.place.dir).stdin(Stdio::null());
    shell.env("INPUTS", &worker.place.inputs).env("HOME", &worker.place.inputs).env("LC_ALL", "C");
    shell.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_SYSTEM", "/dev/null");
    let output =
        shell.output().map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    if !output.status.success() {
        eprintln!("xtask: {script}: {}", String::from_utf8_lossy(&output.stderr));
        return Err(Errno::IO);
    }
    Ok(1)
}
