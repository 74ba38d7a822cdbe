//! The objects of programs from other projects. Each request is one run of fsx or of SQLite.
//!
//! # Invariants
//!
//! * A failure has the kind `StorageFull` only if a lack of space can explain it. Wrong data never
//!   has that kind.

use crate::request::{GARBAGE, Request, Verb};
use rustix::process::Signal;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output};

/// Reads and writes, with and without a mapping, and truncations have the weight 10 by default.
const FSX_CONFIG: &str = "flen = 1048576
[weights]
mapread = 30
close_open = 1
invalidate = 1
fsync = 1
fdatasync = 1
posix_fallocate = 1
punch_hole = 1
sendfile = 1
posix_fadvise = 1
copy_file_range = 1";
const FSX_WITHOUT_SPACE: [&str; 3] = ["No space left", "ENOSPC", "short write"];

const SETTINGS: &str = "pragma mmap_size = 16777216; pragma synchronous = extra;";
/// `state` has the value, and a digest of the other table.
const SCHEMA: &str = "create table state(value, digest);
    create table blobs(id integer primary key, size, data);
    create index sizes on blobs(size);
    insert into state values (0, null);";
const DIGEST: &str = "sha3_query('select * from blobs')";
/// SQLite reports ENOSPC as such only for a write.
const SQLITE_WITHOUT_SPACE: [&str; 3] = ["disk is full", "disk I/O error", "unable to open"];
/// The lines of a program's errors that a reply has. fsx goes on to list all its operations.
const LINES_MAX: usize = 8;

/// Runs fsx, with the request's value as its seed.
pub(super) fn fsx(request: &Request) -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("fsx.toml");
    fs::write(&config, FSX_CONFIG)?;
    let mut fsx = Command::new("fsx");
    fsx.arg("-f").arg(config).arg("-P").arg(dir.path());
    fsx.args([format!("-N{}", request.count), format!("-S{}", request.value), request.name()]);
    run(&mut fsx, &FSX_WITHOUT_SPACE).map(drop)
}

/// Runs SQLite. One database has a rollback journal, and the other a write-ahead log.
pub(super) fn sqlite(request: &Request) -> io::Result<Vec<u64>> {
    let statements = match request.verb {
        Verb::Create => {
            let mode = if request.is_first_of_kind() { "delete" } else { "wal" };
            format!(
                "pragma auto_vacuum = full; pragma journal_mode = {mode};
                begin; {SCHEMA} update state set digest = {DIGEST}; commit;"
            )
        }
        Verb::Get => {
            format!("pragma integrity_check; select value from state where digest = {DIGEST}")
        }
        Verb::Put | Verb::PutAndSync => {
            (0..request.count).map(|turn| transaction(request.value, turn)).collect()
        }
        Verb::Backup => unreachable!("a backup concerns no object"),
        Verb::Follow | Verb::Empty => unreachable!("no database is followed or emptied"),
    };
    let mut sqlite = Command::new("sqlite3");
    sqlite.args(["-bail", "-init", "/dev/null", &request.name(), SETTINGS, &statements]);
    let printed = run(&mut sqlite, &SQLITE_WITHOUT_SPACE)?;
    match (request.verb, &printed.lines().collect::<Vec<_>>()[..]) {
        (_, ["0", ..]) => Err(io::Error::other("this build of SQLite maps no files")),
        (Verb::Get, [_, "ok", value]) => Ok(vec![value.parse().unwrap_or(GARBAGE)]),
        (Verb::Get, _) => Ok(vec![GARBAGE]),
        (_, _) => Ok(Vec::new()),
    }
}

/// Replaces a row, which grows or shrinks the file. A wrong digest leaves `state` empty for good.
fn transaction(value: u64, turn: u64) -> String {
    let (id, size) = ((value + turn) % 32, (value * 7919 + turn * 4099) % 16384);
    format!(
        "begin; delete from state where digest != {DIGEST};
        replace into blobs values ({id}, {size}, randomblob({size}));
        update state set value = {value}, digest = {DIGEST}; commit;"
    )
}

/// The output of a program. `without_space` has its messages on a full volume.
fn run(program: &mut Command, without_space: &[&str]) -> io::Result<String> {
    let Output { status, stdout, stderr } = program.output()?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into());
    }
    let errors = String::from_utf8_lossy(&stderr);
    let errors = errors.lines().take(LINES_MAX).collect::<Vec<_>>().join("; ");
    let lacks_space = status.signal() == Some(Signal::BUS.as_raw())
        || without_space.iter().any(|message| errors.contains(message));
    let kind = if lacks_space { ErrorKind::StorageFull } else { ErrorKind::Other };
    Err(io::Error::new(kind, format!("{status}: {errors}")))
}
