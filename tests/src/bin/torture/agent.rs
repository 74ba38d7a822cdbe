//! The soak's process on a host: carries out [requests](crate::request), and judges nothing.
//!
//! # Invariants
//!
//! * It reaches the volume through its working directory, so a lost mount never looks empty.
//! * Bytes that no put has written read as [`GARBAGE`], never as an error.
//! * It exits after an error, which closes its files.

mod backup;
mod blocks;
mod disk;
mod growing;
mod inodes;
mod programs;
mod resting;

use crate::request::{GARBAGE, Kind, QUOTA_BLOCKS, Reply, Request, Verb};
use blocks::{BLOCK, Blocks};
use resting::Readers;
use rustix::fs::{FlockOperation, fcntl_lock, flock};
use serde_json::json;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

/// Answers the requests on standard input. The sockets of exports go into `sockets`.
pub(crate) fn run(dir: &Path, sockets: &Path) -> io::Result<()> {
    std::env::set_current_dir(dir)?;
    let (mut blocks, mut readers) = (Blocks::new(sockets), Readers::default());
    for line in io::stdin().lines() {
        let request = Request::parse(&line?).ok_or(ErrorKind::InvalidInput)?;
        let reply: Reply = execute(&mut blocks, &mut readers, &request)
            .map_err(|error| format!("{:?}: {error}", error.kind()));
        io::stdout().write_all(
            format!("{}\n", reply.as_ref().map_or_else(|it| json!(it), |it| json!(it))).as_bytes(),
        )?;
        if reply.is_err() {
            break;
        }
    }
    Ok(())
}

fn execute(blocks: &mut Blocks, readers: &mut Readers, request: &Request) -> io::Result<Vec<u64>> {
    let name = request.name();
    match (request.kind(), request.verb) {
        (_, Verb::Backup) => backup::read(request.way).map(|()| Vec::new()),
        (Kind::Fsx, Verb::Create | Verb::Get) => Ok(Vec::new()),
        (Kind::Fsx, _) => programs::fsx(request).map(|()| Vec::new()),
        (Kind::Sqlite, _) => programs::sqlite(request),
        (_, Verb::Create) => create(request).map(|()| Vec::new()),
        (Kind::Data | Kind::Mapping | Kind::Disk, Verb::Get) => blocks.get(request),
        (Kind::Data | Kind::Mapping | Kind::Disk, _) => blocks.put(request).map(|()| Vec::new()),
        (Kind::Resting, Verb::Get | Verb::Follow) => readers.read(request),
        (Kind::Resting, _) => resting::put(request).map(|()| Vec::new()),
        (Kind::Growing, _) => growing::execute(request),
        (Kind::Quota, Verb::Get) => Ok(Vec::new()),
        (Kind::Quota, _) => fill_quota(&name).map(|blocks| vec![blocks]),
        (Kind::Locked, Verb::Get) => Ok(words(&fs::read(name)?).collect()),
        (Kind::Locked, _) => append(request).map(|index| vec![index]),
        (_, Verb::Get) => inodes::get(request).map(|value| vec![value]),
        (_, _) => inodes::put(request).map(|()| Vec::new()),
    }
}

fn create(request: &Request) -> io::Result<()> {
    let name = request.name();
    match request.kind() {
        Kind::Data | Kind::Mapping | Kind::Disk => blocks::create(request)?,
        Kind::Quota => {
            fs::create_dir(&name)?;
            let bytes = (QUOTA_BLOCKS * BLOCK as u64).to_string();
            outrider(&["quota", "set", &name, "--bytes", &bytes])?;
        }
        Kind::Resting => resting::create(request)?,
        Kind::Growing => growing::create(request)?,
        Kind::Locked => File::create_new(name)?.sync_all()?,
        _ => inodes::create(request)?,
    }
    File::open(".")?.sync_all()
}

fn fill_quota(dir: &str) -> io::Result<u64> {
    let mut file = File::create(Path::new(dir).join("file"))?;
    for written in 0..16 * QUOTA_BLOCKS {
        match file.write_all(&[1; BLOCK]) {
            Err(error) if error.kind() == ErrorKind::QuotaExceeded => return Ok(written),
            result => result?,
        }
    }
    Ok(GARBAGE)
}

/// Without `O_APPEND`, so that only the lock keeps two writers from taking one index.
fn append(request: &Request) -> io::Result<u64> {
    let file = File::options().write(true).open(request.name())?;
    let lock = if request.is_first_of_kind() { flock } else { fcntl_lock };
    lock(&file, FlockOperation::LockExclusive)?;
    let end = file.metadata()?.len();
    file.write_all_at(&request.value.to_le_bytes(), end)?;
    file.sync_data()?;
    Ok(end / 8)
}

fn outrider(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("outrider").args(arguments).output()?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into()),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr))),
    }
}

fn words(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.chunks(8).map(|word| word.try_into().map_or(GARBAGE, u64::from_le_bytes))
}

/// The bytes that stand for a value in this cell, and in no other. Those of 0 are zeros.
fn encode(object: u64, cell: u64, value: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len.next_multiple_of(8)];
    if value != 0 {
        for (word, index) in bytes.as_chunks_mut().0.iter_mut().zip(0..) {
            *word = (object << 56 | cell << 48 | index << 32 | value).to_le_bytes();
        }
    }
    bytes.truncate(len);
    bytes
}

fn decode(object: u64, cell: u64, bytes: &[u8]) -> u64 {
    let value = bytes.first_chunk().map_or(0, |low| u32::from_le_bytes(*low).into());
    if bytes == encode(object, cell, value, bytes.len()) { value } else { GARBAGE }
}
