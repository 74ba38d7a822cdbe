//! The measurements, in this order:
//!
//! 1. A new volume is filled, and idles until no compaction is due: bytes written, and live bytes.
//! 2. Transactions of 1,000 random inode changes fill level 0 to one run below the compaction
//!    trigger, the worst case for a reader of an idle volume.
//! 3. New mounts idle until their readahead is done. Then each reads the attributes of one random
//!    inode.
//! 4. One mount reads the attributes of many random inodes. Only reads that reach the device count.
//!    Those for which the mount already had the lock are timed separately.
//! 5. It creates files until a compaction starts, and reads as before until none is due. This
//!    repeats until there are as many samples.
//! 6. Directories are filled with files, one after the other.
//! 7. Files are created and synced by one writer, then by sixteen. Due compactions finish before
//!    each of the two.
//!
//! The speed of a shared machine varies, and a large volume takes minutes. The baseline create rate
//! is therefore measured both before and after it: see [`pace`].

use crate::cluster::{Cluster, cpu_time};
use crate::device::{Device, KINDS, Traffic};
use crate::volume::{content, format};
use outrider_core::client::op::{
    NameBuf, NewMode, NewNode, Op, OpenAccess, OpenHow, Reply, SetAttr,
};
use outrider_core::format::Ino;
use outrider_core::format::super_block::Super;
use outrider_core::lsm::picker::Policy;
use outrider_hal::BLOCK_BYTES;
use outrider_tests::model::OpOutput;
use outrider_tests::sim::rng::Rng;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

const ROOT: Ino = Ino(1);
/// Directories that the files are in.
const DIRS: u64 = 32;
/// Creates in flight.
const DEPTH: usize = 64;
/// Progress is reported in this many parts.
const PARTS: u64 = 10;
/// The rate is taken over the last part, or over at least this many creates.
const RATED: u64 = 50_000;
/// Directories that are unpacked, and files of each.
const UNPACKED: u64 = 100;
const UNPACKED_EACH: u64 = 1000;
/// Size of the sample of inodes from which reads and changes are drawn.
const KNOWN: usize = 1 << 17;
/// Inodes changed by one of the transactions that fill level 0.
const CHANGED: usize = 1000;
/// Mounts that read one inode each.
const FRESH: u32 = 16;
/// Time for a new mount's readahead.
const READ_AHEAD: Duration = Duration::from_millis(200);
/// Inodes read to warm up a mount's cache.
const BEFORE: usize = 12_000;
/// Inodes that one mount reads.
const SAMPLES: usize = 4000;
/// Files created between checks for a started compaction. Few enough that most of the compaction is
/// still ahead, even on a large volume.
const BURST: u64 = 500;
/// Synced creates of each writer: enough for compaction to reach a steady state.
const DURABLE: u64 = 1000;
/// Writers at a time.
pub(crate) const WRITERS: u64 = 16;

/// Reads from the device for one inode.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ColdReads {
    /// Samples that read any tree block.
    pub(crate) count: u64,
    /// Blocks read by all of these, of each kind.
    pub(crate) reads: [u64; KINDS.len()],
    /// The most blocks of each kind read by one sample.
    pub(crate) most_of: [u64; KINDS.len()],
    /// The most tree blocks read by one sample.
    pub(crate) most: u64,
    /// Their median time.
    pub(crate) median: Duration,
    /// Their 99th percentile.
    pub(crate) slow: Duration,
}

/// The cost of small synchronous transactions.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Durable {
    /// Files made durable.
    pub(crate) files: u64,
    /// Transactions that it took.
    pub(crate) transactions: u64,
    /// Bytes written, without compaction.
    pub(crate) bytes: u64,
    /// Bytes written by compactions meanwhile, and their number.
    pub(crate) merge_bytes: u64,
    pub(crate) merges: u64,
    /// Flushes.
    pub(crate) flushes: u64,
    /// Requests to the server.
    pub(crate) requests: u64,
    /// Median server CPU time for one file from each writer.
    pub(crate) server: Duration,
}

/// Creates per CPU second, which both nodes share.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CreateRate {
    /// The last ones, in random order.
    pub(crate) random: f64,
    /// One directory after the other.
    pub(crate) unpacked: f64,
}

/// Measurements at one size.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Figures {
    /// Files that were created.
    pub(crate) inodes: u64,
    /// Items that a reader finds then.
    pub(crate) items: u64,
    /// Bytes of their keys and values.
    pub(crate) live_bytes: u64,
    /// Bytes written by the server and by the mount, without compaction.
    pub(crate) written: [u64; 2],
    /// Bytes written by compactions.
    pub(crate) merge_bytes: u64,
    /// Number of compactions.
    pub(crate) merges: u64,
    /// Transactions of the mount until then.
    pub(crate) transactions: u64,
    /// Bytes of all runs.
    pub(crate) run_bytes: u64,
    /// Bytes in use.
    pub(crate) space_bytes: u64,
    /// The create rate.
    pub(crate) pace: CreateRate,
    /// The create rate in a small volume, before and after.
    pub(crate) small: [CreateRate; 2],
    /// How long it took to fill the volume.
    pub(crate) filled_in: Duration,
    /// Runs in the uppermost levels when reads are measured.
    pub(crate) levels: [u64; 5],
    /// Blocks from the manifest's root to a leaf.
    pub(crate) manifest_height: u8,
    /// Readahead of new mounts.
    pub(crate) ahead: ColdReads,
    /// Reads for a new mount's first inode.
    pub(crate) fresh: ColdReads,
    /// Reads by a mount in use.
    pub(crate) used: ColdReads,
    /// Those of them for which it had the lock.
    pub(crate) locked: ColdReads,
    /// Reads during compactions.
    pub(crate) merging: ColdReads,
    /// Server CPU time per lock message.
    pub(crate) grant: Duration,
    /// Durable files of one writer.
    pub(crate) one: Durable,
    /// Durable files of many.
    pub(crate) many: Durable,
    /// Bytes that the server and the mount were carved from.
    pub(crate) memory: [usize; 2],
    /// Peak memory of this process, in KiB.
    pub(crate) peak_kib: u64,
}

/// Makes a volume, fills it, and measures.
pub(crate) fn measure(dir: &Path, inodes: u64, seed: u64) -> io::Result<Figures> {
    Ok(Bench::new(dir, inodes, seed)?.run(inodes))
}

/// Makes a volume, fills it, and measures nothing but creates.
pub(crate) fn pace(dir: &Path, inodes: u64, seed: u64) -> io::Result<CreateRate> {
    let mut bench = Bench::new(dir, inodes, seed)?;
    bench.cluster.run_for(Duration::from_secs(2));
    bench.cluster.mount();
    let dirs = bench.make_dirs();
    let random = bench.fill(&dirs, inodes);
    bench.settle();
    let unpacked = bench.unpack();
    bench.cluster.unmount();
    Ok(CreateRate { random, unpacked })
}

struct Bench {
    cluster: Cluster,
    volume: Super,
    rng: Rng,
    /// A uniform sample of the created inodes.
    known: Vec<Ino>,
    made: u64,
    names: u64,
}

impl Bench {
    fn new(dir: &Path, inodes: u64, seed: u64) -> io::Result<Bench> {
        let mut device = Device::create(dir, (1 << 18) + inodes * 3 / 8)?;
        let volume = format(&mut device);
        // Best effort: without the reset, the peak covers all earlier sizes too.
        let _ = std::fs::write("/proc/self/clear_refs", "5");
        Ok(Bench {
            cluster: Cluster::new(device, volume, seed),
            volume,
            rng: Rng::new(seed).fork("engine"),
            known: Vec::with_capacity(KNOWN),
            made: 0,
            names: 0,
        })
    }

    fn run(mut self, inodes: u64) -> Figures {
        let mut figures = Figures { inodes, ..Figures::default() };
        self.cluster.run_for(Duration::from_secs(2));
        let free = self.free_blocks();
        self.cluster.mount();
        figures.memory = self.cluster.memory();
        let dirs = self.make_dirs();
        let start = Instant::now();
        figures.pace.random = self.fill(&dirs, inodes);
        self.settle();
        figures.filled_in = start.elapsed();
        self.print_progress(inodes, "settled");
        let merged = self.merge_bytes();
        figures.merge_bytes = merged.iter().sum();
        let written = self.cluster.traffic().map(|traffic| traffic.bytes_written());
        figures.written = [written[0] - merged[0], written[1] - merged[1]];
        figures.merges = self.cluster.server().counters().compaction.merges;
        figures.transactions = self.cluster.platform().mount.counters().transactions_durable;
        self.cluster.unmount();
        self.cluster.run_for(Duration::from_secs(3));
        figures.space_bytes = free.saturating_sub(self.free_blocks()) * BLOCK_BYTES as u64;
        let root = *self.cluster.server().store().root().expect("it leads").fields();
        let found = content(&self.cluster.device, &self.volume, &root.manifest);
        figures.items = found.items;
        figures.live_bytes = found.live_bytes;
        figures.run_bytes = found.run_bytes;
        self.fill_level_0();
        figures.levels = self.levels();
        let root = *self.cluster.server().store().root().expect("it leads").fields();
        figures.manifest_height = root.manifest.height;
        self.cluster.set_cold(true);
        [figures.ahead, figures.fresh] = self.read_fresh();
        self.cluster.mount();
        self.cluster.run_for(READ_AHEAD);
        let (server, requests) = (self.cluster.server_time(), self.cluster.requests());
        let _ = self.read_many(BEFORE);
        [figures.used, figures.locked] = self.read_many(SAMPLES);
        let grants = u32::try_from(self.cluster.requests() - requests).unwrap_or(u32::MAX);
        figures.grant = (self.cluster.server_time() - server) / grants.max(1);
        figures.merging = self.read_beside_merges(&dirs);
        self.cluster.set_cold(false);
        figures.pace.unpacked = self.unpack();
        figures.one = self.make_durable(&dirs, 1);
        figures.many = self.make_durable(&dirs, WRITERS);
        self.cluster.unmount();
        figures.peak_kib = peak_kib();
        figures
    }

    /// A new name. Names have a fixed length and random order.
    fn name(&mut self) -> NameBuf {
        self.names += 1;
        // Odd multipliers and shifts keep different numbers different.
        let mixed = self.names.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ mixed >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        NameBuf::parse(format!("{mixed:016x}").as_bytes()).expect("a sane name")
    }

    fn make_dir(&mut self) -> Ino {
        let name = self.name();
        let op = Op::Mkdir { dir: ROOT, name, mode: MODE };
        entry(&self.cluster.call(op).expect("nothing fails"))
    }

    fn make_dirs(&mut self) -> Vec<Ino> {
        (0..DIRS).map(|_| self.make_dir()).collect()
    }

    /// Creates files in random directories. Returns the final rate, per CPU second.
    fn fill(&mut self, dirs: &[Ino], inodes: u64) -> f64 {
        let part = inodes.div_ceil(PARTS);
        let (mut rated, mut time) = (0, Duration::ZERO);
        while self.made < inodes {
            let (count, start) = (part.min(inodes - self.made), cpu_time());
            self.create(dirs, count);
            let took = cpu_time() - start;
            self.print_progress(self.made, &format!("{:.0}/s", count as f64 / took.as_secs_f64()));
            if self.made > inodes.saturating_sub(part.max(RATED)) {
                (rated, time) = (rated + count, time + took);
            }
        }
        rated as f64 / time.as_secs_f64()
    }

    /// Fills one directory after the other, like unpacking an archive. Returns creates per CPU
    /// second.
    fn unpack(&mut self) -> f64 {
        let start = cpu_time();
        for _ in 0..UNPACKED {
            let dir = self.make_dir();
            self.create(&[dir], UNPACKED_EACH);
        }
        (UNPACKED * UNPACKED_EACH) as f64 / (cpu_time() - start).as_secs_f64()
    }

    /// Creates this many files, each in a random one of these directories.
    fn create(&mut self, dirs: &[Ino], count: u64) {
        let (mut begun, mut in_flight) = (0, VecDeque::new());
        while begun < count || !in_flight.is_empty() {
            while begun < count && in_flight.len() < DEPTH {
                begun += 1;
                let dir = *self.rng.pick(dirs).expect("there are some");
                let (name, node) = (self.name(), NewNode::Regular);
                let op = Op::Mknod { dir, name, mode: MODE, node };
                in_flight.push_back(self.cluster.begin(op));
            }
            let Some(first) = in_flight.pop_front() else { break };
            self.cluster.until("a create", |cluster| cluster.platform().has_ended(first));
            let done = self.cluster.platform().take(first).expect("it has ended");
            let ino = entry(&done.expect("nothing fails"));
            self.add_to_sample(ino);
            self.forget(ino);
        }
    }

    /// Prints progress.
    fn print_progress(&self, made: u64, what: &str) {
        let written: u64 = self.cluster.traffic().iter().map(Traffic::bytes_written).sum();
        eprintln!(
            "engine: {made} inodes, {what}: {} bytes written for each; runs {:?}",
            written / made.max(1),
            self.levels()
        );
    }

    /// Adds an inode to the sample (reservoir sampling: Vitter, 1985).
    fn add_to_sample(&mut self, ino: Ino) {
        self.made += 1;
        if self.known.len() < KNOWN {
            return self.known.push(ino);
        }
        let at = self.rng.below(self.made) as usize;
        if let Some(place) = self.known.get_mut(at) {
            *place = ino;
        }
    }

    fn forget(&mut self, ino: Ino) {
        let id = self.cluster.begin(Op::Forget { ino, lookups: 1 });
        self.cluster.until("a forget", |cluster| cluster.platform().has_ended(id));
        // FORGET has no reply.
        let _ = self.cluster.platform().take(id);
    }

    /// Waits until everything is durable and no compaction is due.
    fn settle(&mut self) {
        loop {
            self.cluster.until("rest", |cluster| {
                let dirty = cluster.platform().mount.usage().dirty_items;
                dirty == 0 && !Policy::STANDARD.is_due(&level_runs(cluster))
            });
            let merges = self.cluster.server().counters().compaction.merges;
            self.cluster.run_for(Duration::from_millis(1500));
            if self.cluster.server().counters().compaction.merges == merges {
                return;
            }
        }
    }

    /// Fills level 0 to one run below the compaction trigger, with runs that span all inodes.
    fn fill_level_0(&mut self) {
        self.cluster.mount();
        while self.levels()[0] + 1 < Policy::STANDARD.level_0_runs {
            for _ in 0..CHANGED {
                let ino = self.random_ino();
                let permissions = Some(0o600 + (self.rng.below(0o100)) as u16);
                let set = SetAttr { permissions, ..SAME };
                let op = Op::Setattr { ino, handle: None, set };
                self.cluster.call(op).expect("nothing fails");
            }
            let commits = self.cluster.platform().mount.counters().transactions_durable;
            self.cluster.until("a commit", |cluster| {
                let mount = &cluster.platform().mount;
                mount.counters().transactions_durable > commits && mount.usage().dirty_items == 0
            });
            self.cluster.run_for(Duration::from_millis(50));
        }
        self.cluster.unmount();
        self.cluster.run_for(Duration::from_secs(2));
    }

    fn random_ino(&mut self) -> Ino {
        *self.rng.pick(&self.known).expect("there are some")
    }

    /// The readahead of new mounts, and their reads for a first inode.
    fn read_fresh(&mut self) -> [ColdReads; 2] {
        let (mut ahead, mut reads) = (Vec::new(), Vec::new());
        for _ in 0..FRESH {
            self.cluster.mount();
            self.cluster.run_for(READ_AHEAD);
            let [_, traffic] = self.cluster.traffic();
            ahead.push((traffic, READ_AHEAD));
            reads.push(self.read_one());
            self.cluster.unmount();
        }
        [cold(ahead), cold(reads)]
    }

    /// Reads `count` inodes. Returns all samples, and those that needed no lock request.
    fn read_many(&mut self, count: usize) -> [ColdReads; 2] {
        let (mut all, mut locked) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let requests = self.cluster.requests();
            let read = self.read_one();
            all.push(read);
            if self.cluster.requests() == requests {
                locked.push(read);
            }
        }
        [cold(all), cold(locked)]
    }

    /// Reads during compactions.
    fn read_beside_merges(&mut self, dirs: &[Ino]) -> ColdReads {
        let mut reads = Vec::new();
        while reads.len() < SAMPLES {
            self.create(dirs, BURST);
            while self.is_merging() {
                reads.push(self.read_one());
            }
        }
        cold(reads)
    }

    /// Whether a compaction is running or due.
    fn is_merging(&mut self) -> bool {
        let done = self.cluster.platform().mount.counters().compaction;
        let in_flight = done.begun > done.done + done.failed + done.dropped;
        in_flight || Policy::STANDARD.is_due(&level_runs(&self.cluster))
    }

    /// Reads the attributes of a random inode. Returns the mount's I/O and the latency.
    fn read_one(&mut self) -> (Traffic, Duration) {
        let ino = self.random_ino();
        let [_, before] = self.cluster.traffic();
        let start = Instant::now();
        self.cluster.call(Op::Getattr { ino }).expect("nothing fails");
        let took = start.elapsed();
        let [_, after] = self.cluster.traffic();
        (after - before, took)
    }

    /// Creates files and makes each durable, with this many writers at a time.
    fn make_durable(&mut self, dirs: &[Ino], writers: u64) -> Durable {
        self.settle();
        // Warms up, to exclude the requests made once for each directory.
        for _ in 0..3 {
            self.durable_round(dirs, writers);
        }
        let traffic = self.cluster.traffic();
        let (merged, requests) = (self.merge_bytes(), self.cluster.requests());
        let commits = self.cluster.platform().mount.counters().transactions_durable;
        let merges = self.cluster.server().counters().compaction.merges;
        let mut times = Vec::new();
        for _ in 0..DURABLE {
            let server = self.cluster.server_time();
            self.durable_round(dirs, writers);
            times.push(self.cluster.server_time() - server);
        }
        times.sort_unstable();
        let [server, mount] = self.cluster.traffic();
        let (server, mount) = (server - traffic[0], mount - traffic[1]);
        let merge_bytes = self.merge_bytes().iter().sum::<u64>() - merged.iter().sum::<u64>();
        Durable {
            files: DURABLE * writers,
            transactions: self.cluster.platform().mount.counters().transactions_durable - commits,
            bytes: server.bytes_written() + mount.bytes_written() - merge_bytes,
            merge_bytes,
            merges: self.cluster.server().counters().compaction.merges - merges,
            flushes: server.flushes + mount.flushes,
            requests: self.cluster.requests() - requests,
            server: times[times.len() / 2],
        }
    }

    fn durable_round(&mut self, dirs: &[Ino], writers: u64) {
        let how = OpenHow::new(OpenAccess::Write);
        let mut made = Vec::new();
        for writer in 0..writers {
            let (dir, name) = (dirs[writer as usize % dirs.len()], self.name());
            let op = Op::Create { dir, name, mode: MODE, how, exclusive: true };
            made.push(self.cluster.begin(op));
        }
        let made = self.all(made).into_iter().map(|done| match done.reply {
            Reply::Created(attr, handle) => (attr.ino, handle),
            other => panic!("a file was wanted, not {other:?}"),
        });
        let made: Vec<_> = made.collect();
        let fsync = |cluster: &mut Cluster, (ino, handle)| {
            cluster.begin(Op::Fsync { ino, handle, data_only: false })
        };
        let synced = made.iter().map(|made| fsync(&mut self.cluster, *made)).collect();
        self.all(synced);
        for (ino, handle) in made {
            self.cluster.call(Op::Release { ino, handle }).expect("nothing fails");
            self.forget(ino);
        }
    }

    /// Waits for all of these calls.
    fn all(&mut self, calls: Vec<u64>) -> Vec<OpOutput> {
        let cluster = &mut self.cluster;
        cluster
            .until("calls", |cluster| calls.iter().all(|call| cluster.platform().has_ended(*call)));
        let taken = calls.into_iter().map(|call| cluster.platform().take(call));
        taken.map(|done| done.expect("it has ended").expect("nothing fails")).collect()
    }

    /// Bytes written by local and by remote compactions.
    fn merge_bytes(&mut self) -> [u64; 2] {
        let server = self.cluster.server().counters().compaction.blocks;
        let mount = self.cluster.platform().mount.counters().compaction.blocks;
        [server, mount].map(|blocks| blocks * BLOCK_BYTES as u64)
    }

    fn free_blocks(&self) -> u64 {
        self.cluster.server().store().root().expect("it leads").fields().free_blocks.get()
    }

    fn levels(&self) -> [u64; 5] {
        let runs = level_runs(&self.cluster);
        std::array::from_fn(|level| runs[level])
    }
}

const MODE: NewMode = NewMode { permissions: 0o644, umask: 0 };
const SAME: SetAttr = SetAttr {
    permissions: None,
    uid: None,
    gid: None,
    size: None,
    atime: None,
    mtime: None,
    protection: None,
    project: None,
    clear_setid: false,
};

fn entry(done: &OpOutput) -> Ino {
    match done.reply {
        Reply::Entry(attr) => attr.ino,
        other => panic!("an inode was wanted, not {other:?}"),
    }
}

fn level_runs(cluster: &Cluster) -> [u64; outrider_core::format::root::LEVELS] {
    let root = cluster.server().store().root().expect("it leads");
    root.fields().level_runs.map(|runs| runs.get())
}

/// Summarizes the samples that read any tree block.
pub(crate) fn cold(all: Vec<(Traffic, Duration)>) -> ColdReads {
    let read: Vec<_> = all.into_iter().filter(|(traffic, _)| traffic.read() > 0).collect();
    let mut times: Vec<Duration> = read.iter().map(|(_, took)| *took).collect();
    times.sort_unstable();
    let of = |kind: usize| read.iter().map(move |(traffic, _)| traffic.reads[kind]);
    ColdReads {
        count: read.len() as u64,
        reads: std::array::from_fn(|kind| of(kind).sum()),
        most_of: std::array::from_fn(|kind| of(kind).max().unwrap_or(0)),
        most: read.iter().map(|(traffic, _)| traffic.read()).max().unwrap_or(0),
        median: times.get(times.len() / 2).copied().unwrap_or_default(),
        slow: times.get(times.len() * 99 / 100).copied().unwrap_or_default(),
    }
}

/// Peak memory of this process.
fn peak_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse().ok()).unwrap_or(0)
}
