//! A device that fails chosen requests: a [`FuseDisk`], which passes the others to an image.
//!
//! It sees the requests of all threads and of io_uring, and nothing is cached. A process that uses
//! the image itself is like another host, whose path works. Needs root and /dev/fuse.
#![allow(dead_code, reason = "each test uses some of it")]
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

pub(crate) use outrider_cluster::fuse_disk::Request;
use outrider_cluster::fuse_disk::{Behaviour, FuseDisk, Reply};
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;
use rustix::io::Errno;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// The number of failed requests in a burst.
pub(crate) const BURST: usize = 24;
/// How many trials of a [`sweep`] run at once. Most of them wait for an outage to end.
const TRIALS_AT_ONCE: usize = 32;
/// The bytes of a FUSE write that precede its data.
const WRITE_HEADER_BYTES: usize = 40;

/// The requests that fail with EIO. A failed write changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    /// All requests with these numbers, counted from 0.
    Outage(Range<usize>),
    /// The reads of these blocks, until they are written.
    Unreadable(Vec<u64>),
    /// The writes of these blocks.
    Unwritable(Vec<u64>),
    /// All writes.
    NoWrites,
    /// None, but each write takes this long.
    SlowWrites(Duration),
    /// None, but each read of this block takes this long.
    SlowRead(u64, Duration),
    /// One in this many reads, at random.
    Flaky {
        one_in: u64,
        seed: u64,
    },
}

impl Fault {
    /// For each of these requests, an outage of `length` requests that begins with it.
    pub(crate) fn outages(requests: &[Request], length: usize) -> Vec<Fault> {
        let outage = |first: usize| Fault::Outage(first..first.saturating_add(length));
        (0..requests.len()).map(outage).collect()
    }

    /// A bad sector in each block that these requests read, and in each that they write.
    pub(crate) fn bad_sectors(requests: &[Request]) -> Vec<Fault> {
        let mut faults = Vec::new();
        for request in requests {
            let (blocks, fault): (_, fn(_) -> _) = match request.clone() {
                Request::Read(blocks) => (blocks, Fault::Unreadable),
                Request::Write(blocks) => (blocks, Fault::Unwritable),
                Request::Flush => continue,
            };
            for fault in blocks.map(|blkno| fault(vec![blkno])) {
                if !faults.contains(&fault) {
                    faults.push(fault);
                }
            }
        }
        faults
    }

    fn delay(&self, request: &Request) -> Option<Duration> {
        match (self, request) {
            (Fault::SlowWrites(delay), Request::Write(_)) => Some(*delay),
            (Fault::SlowRead(blkno, delay), Request::Read(blocks)) => {
                blocks.contains(blkno).then_some(*delay)
            }
            _ => None,
        }
    }

    fn fails(&mut self, number: usize, request: &Request) -> bool {
        match (self, request) {
            (Fault::Outage(numbers), _) => numbers.contains(&number),
            (Fault::Unreadable(bad), Request::Read(blocks))
            | (Fault::Unwritable(bad), Request::Write(blocks)) => {
                bad.iter().any(|blkno| blocks.contains(blkno))
            }
            (Fault::Unreadable(bad), Request::Write(blocks)) => {
                bad.retain(|blkno| !blocks.contains(blkno));
                false
            }
            (Fault::Flaky { one_in, seed }, Request::Read(_)) => {
                Rng::new(*seed).fork(&number.to_string()).below(*one_in) == 0
            }
            (Fault::NoWrites, Request::Write(_)) => true,
            _ => false,
        }
    }
}

/// Runs `trial` for [`trials`]`(usual)` of the faults, evenly spread from the first to the last.
pub(crate) fn sweep(what: &str, faults: &[Fault], usual: u64, trial: impl Fn(&Fault) + Sync) {
    let count = faults.len().min(trials(usual) as usize);
    let chosen = (0..count).map(|nth| &faults[nth * (faults.len() - 1) / (count - 1).max(1)]);
    let chosen = Mutex::new(chosen);
    let next = || chosen.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..count.min(TRIALS_AT_ONCE) {
            scope.spawn(|| std::iter::from_fn(next).for_each(&trial));
        }
    });
    println!("{what}: {count} of {} faults", faults.len());
}

/// The device, unmounted on drop.
pub(crate) struct FaultyDevice {
    disk: FuseDisk,
    /// Each request so far, and whether it failed.
    log: Arc<Mutex<Vec<(Request, bool)>>>,
    hold: Hold,
    fault: Arc<Mutex<Fault>>,
    kept: Arc<Mutex<Option<Kept>>>,
}

/// The offset and the data of a write that has not landed.
pub(crate) type LateWrite = (u64, Vec<u8>);

/// The writes that a device keeps back.
#[derive(Default)]
struct Kept {
    writes: Vec<LateWrite>,
    /// The replies that it withholds. `None` once they may be sent.
    replies: Option<Vec<Reply>>,
    /// The latest request is a write or a discard.
    is_due: bool,
}

/// The data of the next write to hold, and the taker of its reply.
type Hold = Arc<Mutex<Option<(Vec<u8>, Sender<Reply>)>>>;

impl FaultyDevice {
    pub(crate) fn over(image: &Path, fault: &Fault) -> FaultyDevice {
        FaultyDevice::new(image, fault.clone(), false)
    }

    /// A device for a long run: it takes discards, and keeps no list of its requests.
    pub(crate) fn thin(image: &Path) -> FaultyDevice {
        FaultyDevice::new(image, Fault::None, true)
    }

    fn new(image: &Path, fault: Fault, is_thin: bool) -> FaultyDevice {
        let image = File::options().read(true).write(true).open(image).unwrap();
        let (log, hold, kept) = Default::default();
        let fault = Arc::new(Mutex::new(fault));
        let server = Server {
            is_thin,
            fault: Arc::clone(&fault),
            log: Arc::clone(&log),
            hold: Arc::clone(&hold),
            kept: Arc::clone(&kept),
        };
        FaultyDevice { disk: FuseDisk::mount(image, server).unwrap(), log, hold, fault, kept }
    }

    pub(crate) fn set_fault(&self, fault: Fault) {
        *self.fault.lock().unwrap() = fault;
    }

    /// Keeps the next write of this data in flight, while other asynchronous requests go on.
    pub(crate) fn hold_write_of(&self, data: &[u8]) -> Receiver<Reply> {
        let (sender, held) = channel();
        *self.hold.lock().unwrap() = Some((data.to_vec(), sender));
        held
    }

    /// From now on, writes neither land nor complete.
    pub(crate) fn keep_writes(&self) {
        *self.kept.lock().unwrap() = Some(Kept { replies: Some(Vec::new()), ..Kept::default() });
    }

    /// Lets those writes fail, and further ones too. Their process must not go on.
    pub(crate) fn fail_kept_writes(&self) {
        self.kept.lock().unwrap().as_mut().unwrap().replies = None;
    }

    /// Returns all of those writes, and lets further ones land.
    pub(crate) fn take_kept_writes(&self) -> Vec<LateWrite> {
        self.kept.lock().unwrap().take().unwrap().writes
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.disk.path().to_owned()
    }

    /// The requests so far.
    pub(crate) fn requests(&self) -> Vec<Request> {
        self.log.lock().unwrap().iter().map(|(request, _)| request.clone()).collect()
    }

    /// Those of them that have failed.
    pub(crate) fn failed(&self) -> Vec<Request> {
        let log = self.log.lock().unwrap();
        log.iter().filter(|(_, fails)| *fails).map(|(request, _)| request.clone()).collect()
    }
}

struct Server {
    is_thin: bool,
    fault: Arc<Mutex<Fault>>,
    hold: Hold,
    kept: Arc<Mutex<Option<Kept>>>,
    log: Arc<Mutex<Vec<(Request, bool)>>>,
}

impl Behaviour for Server {
    fn takes_discards(&self) -> bool {
        self.is_thin
    }

    fn deliver(&mut self, body: &[u8], reply: Reply) {
        if let Some(kept) = self.kept.lock().unwrap().as_mut()
            && std::mem::take(&mut kept.is_due)
        {
            // A discard has no data.
            let at = u64::from_le_bytes(body.as_chunks().0[1]);
            kept.writes.extend(body.get(WRITE_HEADER_BYTES..).map(|data| (at, data.to_vec())));
            if let Some(replies) = &mut kept.replies {
                replies.push(reply);
            }
            return;
        }
        if let Some((_, taker)) = self.hold.lock().unwrap().take_if(|it| body.ends_with(&it.0)) {
            drop(taker.send(reply));
        }
    }

    fn admit(&mut self, request: Request) -> Result<(), Errno> {
        if let (Some(kept), Request::Write(_)) = (self.kept.lock().unwrap().as_mut(), &request) {
            kept.is_due = true;
            return Err(Errno::IO);
        }

        let (mut log, mut fault) = (self.log.lock().unwrap(), self.fault.lock().unwrap());
        let fails = fault.fails(log.len(), &request);
        if let Some(delay) = fault.delay(&request) {
            drop(fault);
            thread::sleep(delay);
        }
        log.extend((!self.is_thin).then_some((request, fails)));
        if fails { Err(Errno::IO) } else { Ok(()) }
    }
}
