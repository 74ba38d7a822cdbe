//! The fence confirmation for a mount that was killed together with its watchdog, as the processes
//! of a container are.
//!
//! With [`CLIENTS_VARIABLE`], a mount records its client in that directory, and reports the exit of
//! the others there as their watchdogs would have.
//!
//! # Invariants
//!
//! * A client is reported only if its process has exited, the device has no asynchronous writer
//!   but this mount's, and `cache_expiry` has passed since. A record cannot name the client's own
//!   writer, because a reload replaces that.
//! * Those tests count only within the recorded [`Scope`].
//! * A record that is missing or torn, or whose pid is in use again, leaves its client unfenced.

use super::setup::cache_ttl;
use super::{Config, NodeHandle};
use crate::daemon::watchdog::{ClientName, send_report};
use outrider_core::format::ClientId;
use outrider_core::lock::client::kernel_cache::cache_lifetime;
use outrider_hosted::platform::async_writes::{OtherWriters, WriteProbe};
use outrider_hosted::sys::host::{CLIENTS_VARIABLE, show_id};
use outrider_hosted::sys::log::{notice, warn};
use outrider_hosted::sys::procfs::{Process, boot_id};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, thread};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What gives a pid and the locks of writers their meaning.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Scope {
    boot: String,
    pid_namespace: u64,
    device_inode: (u64, u64),
}

#[derive(Serialize, Deserialize)]
struct Record {
    scope: Scope,
    pid: u32,
    client: u64,
    nonce: [u8; 16],
    /// Time after the exit by which the kernel's dentries and attributes have expired.
    cache_expiry: Duration,
}

pub(super) struct Predecessors {
    dir: PathBuf,
    device: PathBuf,
    scope: Scope,
    cache_expiry: Duration,
    /// `None` for a read-only mount, which leaves the reports to the writable one.
    writers: Option<OtherWriters>,
}

impl Predecessors {
    /// `None` without the variable.
    pub(super) fn open(config: &Config<'_>, own: Option<&WriteProbe>) -> io::Result<Option<Self>> {
        let Some(dir) = env::var_os(CLIENTS_VARIABLE) else { return Ok(None) };
        let writers = OtherWriters::open(config.device, own)?;
        let pid_namespace = Process::current().namespace("pid")?;
        Ok(Some(Predecessors {
            dir: dir.into(),
            device: std::path::absolute(config.device)?,
            scope: Scope { boot: boot_id()?, pid_namespace, device_inode: writers.inode()? },
            cache_expiry: cache_lifetime(cache_ttl(config)),
            writers: (!config.options.read_only).then_some(writers),
        }))
    }

    /// Starts the thread that records and reports, until the process exits.
    pub(super) fn start(self, node: NodeHandle) -> io::Result<()> {
        let mut logged = None;
        let run = move || loop {
            let error = self.step(&node).err().map(|error| error.to_string());
            if error != logged {
                error.iter().for_each(|why| warn(&format!("{}: {why}", self.dir.display())));
                logged = error;
            }
            thread::sleep(POLL_INTERVAL);
        };
        thread::Builder::new().name("predecessors".to_owned()).spawn::<_, ()>(run).map(drop)
    }

    fn step(&self, node: &NodeHandle) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let (client, nonce) = node.with(|node, _| (node.client(), node.config().nonce));
        let mut result = client.map_or(Ok(()), |client| self.record(ClientName { client, nonce }));
        if let Some(writers) = &self.writers {
            for entry in fs::read_dir(&self.dir)? {
                result = result.and(self.report(&entry?.path(), writers));
            }
        }
        result
    }

    fn record(&self, ClientName { client, nonce }: ClientName) -> io::Result<()> {
        let path = self.dir.join(format!("{client}-{}", show_id(nonce)));
        if read(&path)?.is_some() {
            return Ok(());
        }
        let (scope, cache_expiry) = (self.scope.clone(), self.cache_expiry);
        let record =
            Record { scope, pid: std::process::id(), client: client.0, nonce, cache_expiry };
        fs::write(path, serde_json::to_vec(&record)?)
    }

    /// Reports a record's client if it has exited, and then removes the record.
    fn report(&self, path: &Path, writers: &OtherWriters) -> io::Result<()> {
        let Some(Record { scope, pid, client, nonce, cache_expiry }) = read(path)? else {
            return Ok(());
        };
        if scope.boot != self.scope.boot {
            // The leader learns of a reboot from the greeting.
            return fs::remove_file(path);
        }
        if scope != self.scope || !has_exited(pid)? {
            return Ok(());
        }
        let failed = |why: &str| {
            io::Error::other(format!("cannot report the exit of client {client}: {why}"))
        };
        if !writers.are_drained()? {
            return Err(failed("its writes have not ended, or this host has another mount"));
        }
        thread::sleep(cache_expiry);
        let name = ClientName { client: ClientId(client), nonce };
        send_report(&self.device, name).map_err(|why| failed(&why))?;
        notice(&format!("reported the exit of the earlier client {client} to the leader"));
        fs::remove_file(path)
    }
}

/// `None` if the record is missing or incomplete.
fn read(path: &Path) -> io::Result<Option<Record>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => Ok(serde_json::from_slice(&bytes?).ok()),
    }
}

/// Whether all threads of a process have exited.
fn has_exited(pid: u32) -> io::Result<bool> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(ErrorKind::InvalidData)?;
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(true),
        process => process?,
    };
    Ok(poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&Timespec::default()))? > 0)
}
