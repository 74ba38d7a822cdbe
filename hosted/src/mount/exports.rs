//! Exported disks: files that the mount serves to virtual machines, by vhost-user-blk.
//!
//! An *export* is a socket on which the mount serves one file, the *image*, as a disk. Its *peer*
//! is the process that has connected, such as QEMU. The peer shares the memory of its *guest*, so
//! the guest's requests reach the mount without passing through FUSE. See
//! `docs/internals/mount/disks.md`.
//!
//! ```text
//!   QEMU --- socket ---> connection: features, memory, queues
//!   guest -- virtqueue -> request --> in_flight --> Dispatcher --> client: locks, blocks
//!                                         |  <------------- transfer --------'
//!                                         '-- io_uring: guest memory <--> device
//! ```
//!
//! Each export has one thread (`worker`), and has its file open (`image`). A guest's request is an
//! ordinary operation of the client. So locks, the lease, declarations, quotas, seals and freezes
//! apply to it as to any other, and an export touches only the blocks of a transfer in progress.
//!
//! # Invariants
//!
//! * Only the export's thread uses guest memory. It trusts nothing there, and nothing from the
//!   socket: an error ends that connection.
//! * A guest's requests run only while its export has the image's [`ownership`].
//! * A connection outlasts a reload, a crash of the process and an eviction. Its guest's requests
//!   fail if an acknowledged write may be lost.
//! * A new connection gets the file that is at the export's `path`, or is closed.

mod calls;
mod connection;
mod image;
mod in_flight;
mod ledger;
mod mappings;
pub mod ownership;
mod part;
mod path;
mod peer;
mod reload;
pub mod request;
mod settings;
mod share;
mod spec;
mod start;
mod store;
mod unsynced;
mod worker;

use crate::mount::control::latency::Latency;
use crate::mount::inbox::Inbox;
use crate::sync::locked;
use crate::sys::bundle::Slot;
use crate::sys::log;
use outrider_core::client::op::{Handle, OpError};
use outrider_core::format::Ino;
use outrider_core::format::wire::message::{ExportRecord, TrafficRecord};
use ownership::Refusal;
pub use path::ImagePath;
use serde_json::{Value, json};
pub use settings::{Discard, NoSpace, SERIAL_BYTES_MAX, Settings};
pub use spec::{Call, Spec, Target};
use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use store::Store;
use zerocopy::FromZeros;

/// Most exports of one mount.
pub const EXPORTS_MAX: usize = 128;

/// What an export is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    Listening,
    Connected,
    Running,
    /// Its queues run, but another user of the file has the lock.
    Blocked,
    Lost,
    /// A request waits for space or quota.
    NoSpace,
    /// Its path does not lead to its file.
    Outdated,
    /// A call of its ownership keeps failing.
    Stuck,
}

/// The names of the states, in their order.
const STATES: [&str; 8] =
    ["listening", "connected", "running", "blocked", "lost", "no_space", "outdated", "stuck"];

/// What is counted.
#[derive(Debug, Clone, Copy)]
enum Event {
    Read,
    Write,
    Flush,
    Discard,
    Error,
    BytesRead,
    BytesWritten,
    Copy,
}

/// The names of the counters, in the order of [`Event`].
const EVENTS: [&str; 8] =
    ["reads", "writes", "flushes", "discards", "errors", "bytes_read", "bytes_written", "copies"];

/// The requests whose latencies are measured: the first of [`Event`].
const TIMED: [&str; 4] = ["read", "write", "flush", "discard"];

/// What an export's thread shares with the others.
#[derive(Debug)]
struct Export {
    spec: Spec,
    store: Store,
    is_serverless: bool,
    inbox: Arc<Inbox>,
    /// The number of the mount's exports with requests in progress.
    busy: Arc<AtomicUsize>,
    control: Mutex<Control>,
    counts: [AtomicU64; EVENTS.len()],
    latencies: [Latency; TIMED.len()],
}

#[derive(Debug, Default)]
struct Control {
    // Set by other threads.
    is_paused: bool,
    is_removed: bool,
    /// The removal does not wait for a thaw.
    is_forced: bool,
    /// The client's state has changed.
    must_check: bool,
    /// The path has changed.
    has_new_path: bool,
    /// Those that await the result of the removal.
    removers: Vec<Sender<Result<(), String>>>,

    // Set by the export's thread.
    /// It does nothing until the pause ends.
    is_at_rest: bool,
    state: State,
    refusal: Option<Refusal>,
    /// Why it is lost, outdated or stuck.
    problem: Option<String>,
    /// Why a request has last failed, and when, in milliseconds since the Unix epoch.
    last_error: Option<(&'static str, u64)>,
    /// A crash of the process would lose an acknowledged write.
    is_unsynced: bool,
    keeps_blocks: bool,
    /// The open file and its size. A lost file is closed.
    opened: Option<(Handle, u64)>,
    peer: Option<UnixStream>,
}

impl Export {
    fn count(&self, event: Event, by: u64) {
        self.counts[event as usize].fetch_add(by, Ordering::Relaxed);
    }

    fn note_latency(&self, event: Event, elapsed: Duration) {
        if let Some(latency) = self.latencies.get(event as usize) {
            latency.record(elapsed);
        }
    }

    fn log_wait(&self, error: OpError) {
        self.warn(&format!("requests of the guest wait: {}", explain(Some(error))));
    }

    fn warn(&self, what: &str) {
        log::warn(&format!("export {}: {what}", self.spec.socket));
    }

    /// Logs why a request has failed, ever more rarely.
    fn log_failure(&self, error: Option<OpError>) {
        let number = self.counts[Event::Error as usize].load(Ordering::Relaxed) + 1;
        let why = explain(error);
        locked(&self.control).last_error = Some((why, crate::sys::host::clock_ms()));
        if number.is_power_of_two() {
            self.warn(&format!("a request of the guest has failed ({number} so far): {why}"));
        }
    }

    /// Changes what the thread is asked to do, and wakes it.
    fn ask<R>(&self, change: impl FnOnce(&mut Control) -> R) -> R {
        let result = change(&mut locked(&self.control));
        self.inbox.waker.wake();
        result
    }

    fn report(&self) -> Value {
        let serial = self.spec.serial();
        let settings = locked(&self.spec.settings).clone();
        let control = locked(&self.control);
        let target = locked(&self.spec.target);

        let mut report = json!({
            "socket": self.spec.socket,
            "path": target.path.as_ref().map(ImagePath::text),
            "file": target.name(),
            "ino": target.ino.0,
            "size": control.opened.map(|(_, size)| size),
            "read_only": self.spec.is_read_only,
            "shared": self.spec.is_shared,
            "state": STATES[control.state as usize],
            "reason": control.refusal.map(|refusal| refusal.to_string()),
            "last_error": control.last_error.map(|(why, _)| why),
            "last_error_ms": control.last_error.map(|(_, at_ms)| at_ms),
            "problem": control.problem,
            "serial": serial,
            "never_waits": settings.never_waits,
            "no_space": settings.no_space,
            "discard": settings.discard,
            "sync_first_writes": settings.sync_first_writes,
            "reserved": control.keeps_blocks,
            "unsynced": control.is_unsynced,
        });

        for (name, count) in EVENTS.iter().zip(&self.counts) {
            report[name] = count.load(Ordering::Relaxed).into();
        }
        report
    }
}

/// The cause of a request's error. `None` is a read past the end of the file.
fn explain(error: Option<OpError>) -> &'static str {
    match error {
        None | Some(OpError::Invalid) => "the file has been truncated",
        Some(OpError::NoSpace) => "the volume is full",
        Some(OpError::Quota) => "a quota is exceeded",
        Some(OpError::NotPermitted) => "the file is immutable or append-only",
        Some(OpError::Offline(_) | OpError::NoData) => "its data is offline",
        Some(OpError::Interrupted) => "the volume has no server",
        Some(OpError::Stale) => "its snapshot has been deleted",
        Some(_) => "see outrider status",
    }
}

impl Control {
    fn remove(&mut self, force: bool) {
        self.is_removed = true;
        self.is_forced |= force;
    }
}

/// The exported disks of a mount.
#[derive(Debug, Default)]
pub struct DiskExports(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    all: Vec<Arc<Export>>,
    is_paused: bool,
    is_closed: bool,
    is_serverless: bool,
    busy: Arc<AtomicUsize>,
    /// Where the watchdog keeps the exports, if it can restart the mount.
    for_restart: Option<Slot>,
    /// The counts of removed exports.
    earlier: [u64; EVENTS.len()],
}

impl Table {
    fn find(&self, socket: &str) -> Result<&Arc<Export>, &'static str> {
        self.all.iter().find(|export| export.spec.socket == socket).ok_or("it is not exported")
    }
}

const RELOADING: &str = "the mount is being reloaded; try again";

impl DiskExports {
    /// Drops an export whose thread ends, and then reports that.
    fn forget(requests: &calls::Requests, export: Arc<Export>, result: &Result<(), String>) {
        let mut table = locked(&requests.disks().0);
        table.all.retain(|other| !Arc::ptr_eq(other, &export));
        table.save();
        for (sum, count) in table.earlier.iter_mut().zip(&export.counts) {
            *sum += count.load(Ordering::Relaxed);
        }
        let is_closed = table.is_closed;
        drop(table);

        // A mount that ends commits all writes, and reports a failure itself.
        if !is_closed && let Err(why) = result {
            export.warn(why);
        }

        let removers = std::mem::take(&mut locked(&export.control).removers);
        requests.drop_reference(export);
        for remover in &removers {
            // Each receiver waits for it.
            let _ = remover.send(result.clone());
        }
    }

    /// Removes an export, and waits until its writes are durable. One with a peer needs `force`.
    fn remove(&self, socket: &str, force: bool) -> Result<(), String> {
        let table = locked(&self.0);
        let (sender, removed) = channel();
        table.find(socket)?.ask(|control| {
            if table.is_paused {
                return Err(RELOADING);
            }
            if !force && control.peer.as_ref().is_some_and(connection::is_open) {
                return Err("a virtual machine is connected; stop it, or use --force");
            }
            control.remove(force);
            control.removers.push(sender);
            Ok(())
        })?;

        // The export's thread needs the table before it answers.
        drop(table);
        removed.recv().map_err(|error| error.to_string())?
    }

    /// Changes what can change while a guest runs.
    fn change(
        &self,
        socket: &str,
        path: Option<ImagePath>,
        no_space: Option<NoSpace>,
    ) -> Result<(), String> {
        let table = locked(&self.0);
        if table.is_paused {
            return Err(RELOADING.to_owned());
        }
        let export = table.find(socket)?;

        let settings = locked(&export.spec.settings).with_no_space(no_space);
        *locked(&export.spec.settings) = settings;
        if path.is_some() {
            locked(&export.spec.target).path = path;
            export.ask(|control| control.has_new_path = true);
        }
        table.save();
        Ok(())
    }

    /// Records that an export has changed to the file that is now at its path.
    fn note_file(&self, export: &Export, ino: Ino) {
        let mut target = locked(&export.spec.target);
        target.ino = ino;
        target.is_successor = true;
        match target.path.as_ref().expect("the file was found by a path").top() {
            Ok(top) => target.file = top.0,
            Err(error) => export.warn(&format!("its former file keeps its space: {error}")),
        }
        let name = target.name();
        drop(target);

        let socket = &export.spec.socket;
        log::notice(&format!("export {socket}: changed to the file that is now at {name}"));
        locked(&self.0).save();
    }

    /// Starts to remove all exports, and refuses new ones.
    pub fn close(&self) {
        let mut table = locked(&self.0);
        table.is_closed = true;
        for export in &table.all {
            export.ask(|control| control.remove(true));
        }
    }

    /// Reports that the client has been evicted or replaced.
    pub fn note_client_change(&self) {
        for export in &locked(&self.0).all {
            export.ask(|control| control.must_check = true);
        }
    }

    /// Sets whether the exports take no requests. Returns whether all have come to rest.
    pub fn pause(&self, is_paused: bool) -> bool {
        let mut table = locked(&self.0);
        table.is_paused = is_paused;

        let mut are_at_rest = true;
        for export in &table.all {
            are_at_rest &= export.ask(|control| {
                control.is_paused = is_paused;
                control.is_at_rest &= is_paused;
                control.is_at_rest
            });
        }
        are_at_rest
    }

    /// The latencies of each export: its socket, the kind of request, the sum in nanoseconds, and
    /// the count of each bucket.
    pub fn latencies(&self) -> Vec<(String, &'static str, u64, Vec<u64>)> {
        let mut all = Vec::new();
        for export in &locked(&self.0).all {
            for (kind, (sum_ns, counts)) in
                TIMED.into_iter().zip(export.latencies.iter().map(Latency::read))
            {
                all.push((export.spec.socket.clone(), kind, sum_ns, counts.into()));
            }
        }
        all
    }

    /// The completed requests on each exported file, by inode number.
    pub(in crate::mount) fn traffic(&self) -> Vec<ExportRecord> {
        let mut files = BTreeMap::new();
        for export in &locked(&self.0).all {
            let traffic = files
                .entry(locked(&export.spec.target).ino.0)
                .or_insert_with(TrafficRecord::new_zeroed);
            let count = |event: Event| export.counts[event as usize].load(Ordering::Relaxed);
            traffic.bytes_read += count(Event::BytesRead);
            traffic.bytes_written += count(Event::BytesWritten);
            for latency in &export.latencies {
                latency.add_to(traffic);
            }
        }
        files.into_iter().map(|(ino, traffic)| ExportRecord { ino: ino.into(), traffic }).collect()
    }

    /// Lines for the mount's counters: the exports in each state, and the events of all.
    pub(in crate::mount) fn counters(&self) -> String {
        let table = locked(&self.0);
        let states = STATES.iter().enumerate().map(|(at, name)| {
            let is_in = |export: &&Arc<Export>| locked(&export.control).state as usize == at;
            format!("exports.{name} {}\n", table.all.iter().filter(is_in).count())
        });
        let events = EVENTS.iter().enumerate().map(|(at, name)| {
            let sum: u64 =
                table.all.iter().map(|export| export.counts[at].load(Ordering::Relaxed)).sum();
            format!("export_io.{name} {}\n", table.earlier[at] + sum)
        });
        states.chain(events).collect()
    }
}
