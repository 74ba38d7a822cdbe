//! Small reads that come many at a time, as those of a virtual machine or a database do: one thread
//! has them all under way through io_uring.
//!
//! # Invariants
//!
//! * The room of a read stays here, untouched, until the kernel says that it is through with it.
//! * Each read that was taken comes back, also when the ring is closed.
//! * Nothing is written this way: a write could outlive a process that was killed.
//!
//! What this module deliberately doesn't know: whether a read may begin, and why one has failed.
#![expect(unsafe_code, reason = "the kernel is lent memory for longer than a call")]

use super::{Data, Job};
use crate::mount::io::transfer::DataDevice;
use crate::platform::clock::BootClock;
use crate::platform::disk::open_ring;
use crate::platform::wait::{Bell, wait};
use io_uring::{opcode, types};
use outrider_hal::Clock;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Reads under way at a time.
const DEPTH: usize = 128;
/// After so long the kernel is offered again what it had no memory for.
const RETRY: Duration = Duration::from_millis(1);

/// So many bytes from this place of the device, to the start of a job's room.
#[derive(Debug)]
struct Read {
    job: Job,
    at: u64,
    len: usize,
}

#[derive(Debug, Default)]
struct Line {
    waiting: Vec<Read>,
    /// Wakes the thread, while there is one.
    bell: Option<Bell>,
    is_asleep: bool,
    is_closed: bool,
}

/// The reads, for the thread that [runs](Ring::run).
#[derive(Debug, Default)]
pub(super) struct Ring(Mutex<Line>);

impl Ring {
    fn line(&self) -> MutexGuard<'_, Line> {
        // The program aborts when a thread panics.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a read of so many bytes from this place; gives it back if there is no ring.
    pub(super) fn offer(&self, job: Job, at: u64, len: usize) -> Option<Job> {
        let mut line = self.line();
        let Some(bell) = line.bell.clone().filter(|_| !line.is_closed) else { return Some(job) };
        line.waiting.push(Read { job, at, len });
        if std::mem::take(&mut line.is_asleep) {
            drop(line);
            bell.ring();
        }
        None
    }

    /// Lets the thread end when no reads are left.
    pub(super) fn close(&self) {
        let mut line = self.line();
        line.is_closed = true;
        line.bell.iter().for_each(Bell::ring);
    }

    /// What the thread does. `ended` is told of each read, and whether all of it is there.
    pub(super) fn run(&self, device: &DataDevice, ended: impl Fn(Job, bool)) {
        let opened = open_ring(&device.file, device.blocks, DEPTH as u32).zip(Bell::new().ok());
        let Some(((mut ring, readiness), bell)) = opened else { return };
        self.line().bell = Some(bell.clone());
        let mut under_way = BTreeMap::new();
        loop {
            let mut line = self.line();
            let count = line.waiting.len().min(DEPTH - under_way.len());
            for mut read in line.waiting.drain(..count) {
                let Data::Room(room) = &mut read.job.data else { unreachable!("it is a read") };
                let (file, room) = (types::Fd(device.file.as_raw_fd()), &mut room[..read.len]);
                let entry = opcode::Read::new(file, room.as_mut_ptr(), room.len() as u32);
                let entry = entry.offset(read.at).build().user_data(read.job.id.0);
                // SAFETY: rooms live for ever, and nobody has this one until its completion.
                unsafe { ring.submission().push(&entry) }.expect("there is an entry for each");
                under_way.insert(read.job.id.0, read);
            }
            if line.is_closed && under_way.is_empty() {
                return;
            }
            let sleeps = count == 0 && ring.completion().is_empty();
            line.is_asleep = sleeps;
            drop(line);
            let offered = ring.submission().len();
            let is_taken = offered == 0 || ring.submit().is_ok_and(|taken| taken == offered);
            if sleeps {
                let now = BootClock.now();
                // Whatever has ended the sleep, it looks.
                let _ =
                    wait(&bell, &[readiness.as_fd()], now, (!is_taken).then(|| now.plus(RETRY)));
                self.line().is_asleep = false;
            }
            for done in ring.completion() {
                let Read { job, len, .. } =
                    under_way.remove(&done.user_data()).expect("it is ours");
                ended(job, usize::try_from(done.result()) == Ok(len));
            }
        }
    }
}
