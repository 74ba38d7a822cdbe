//! A disk image as repair's device, and a view of its contents that does not depend on repair.

use outrider_core::format::btree::{BlockRef, Node, TreeRoot};
use outrider_core::format::item::{FileExtent, Mapping, Time, Written};
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::format::records::{ManifestEntry, ManifestKey};
use outrider_core::format::root::Root;
use outrider_core::format::run::{Items, Value};
use outrider_core::format::{Block, BlockNo};
use outrider_direct::repair::report::Report;
use outrider_direct::{
    Device, Enabled, Error, Memory, Options, Overlay, Undo, enable_redundancy, plan, repair, revert,
};
use outrider_hal::IoError;
use outrider_tests::check::image::check;
use outrider_tests::crash::Recording;
use outrider_tests::sim::cluster::volume::volume;
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use zerocopy::FromBytes;

pub(crate) const OPTIONS: Options = Options {
    cluster_key: [9; 32],
    now: Time { sec: 3_000_000, nsec: 0 },
    accepts_unreadable: false,
    accepts_full: false,
    drops_corrupt_snapshots: false,
};

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Read,
    Write,
    Flush,
}

/// What follows the request that fails first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// This many requests of any kind fail in a row.
    Burst(u64),
    /// The same, but the writes among them take effect.
    Timeouts(u64),
    /// Such requests fail for its first block.
    BadSector,
    /// One in three requests fails, at random.
    Flaky,
}

/// A sector that a write does not heal, although the write succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sector {
    Unreadable,
    /// One read in ten succeeds.
    Weak,
    /// It keeps its old contents.
    DropsWrites,
}

pub(crate) struct Disk {
    pub(crate) image: DiskImage,
    pub(crate) recording: Recording,
    pub(crate) options: Options,
    /// The number of reads that each of these blocks survives. A write makes it good again.
    pub(crate) reads_left: BTreeMap<u64, u32>,
    pub(crate) unwritable: BTreeSet<u64>,
    pub(crate) sectors: BTreeMap<u64, Sector>,
    /// The number of reads that those sectors have failed.
    pub(crate) failed_reads: u64,
    /// Writes of this block take effect, but report an error.
    pub(crate) times_out: Option<u64>,
    /// The fault that begins with the request of this kind and number.
    pub(crate) planned: Option<(Request, u64, Fault)>,
    active: Option<Fault>,
    /// The block that the fault has made unreadable.
    pub(crate) bad_sector: Option<u64>,
    pub(crate) rng: Rng,
    /// The number of requests so far, by kind.
    pub(crate) requests: [u64; 3],
    /// The reports that repairs have shown before they wrote.
    pub(crate) shown: Vec<Report>,
}

impl Disk {
    pub(crate) fn new(image: &DiskImage) -> Disk {
        let (reads_left, unwritable, requests, shown) = Default::default();
        let recording = Recording::new(image.clone());
        Disk {
            image: recording.start().clone(),
            recording,
            options: OPTIONS,
            reads_left,
            unwritable,
            sectors: BTreeMap::new(),
            failed_reads: 0,
            times_out: None,
            planned: None,
            active: None,
            bad_sector: None,
            rng: Rng::new(0),
            requests,
            shown,
        }
    }

    /// A disk with these bad sectors, whose loss the operator accepts.
    pub(crate) fn with_unreadable(image: &DiskImage, blknos: &[u64]) -> Disk {
        let reads_left = blknos.iter().map(|blkno| (*blkno, 0)).collect();
        let options = Options { accepts_unreadable: true, ..OPTIONS };
        Disk { reads_left, options, ..Disk::new(image) }
    }

    pub(crate) fn is_written(&self) -> bool {
        !self.recording.steps().is_empty()
    }

    /// Counts a request, and returns whether a fault of the whole device fails it.
    fn fails(&mut self, request: Request, start: BlockNo) -> bool {
        let number = self.requests[request as usize];
        self.requests[request as usize] += 1;
        match self.planned.take_if(|(kind, nth, _)| (*kind, *nth) == (request, number)) {
            Some((Request::Read, _, Fault::BadSector)) => {
                self.bad_sector = Some(start.0);
                self.reads_left.insert(start.0, 0);
            }
            Some((_, _, Fault::BadSector)) => _ = self.unwritable.insert(start.0),
            Some((_, _, fault)) => (self.active, self.rng) = (Some(fault), Rng::new(number)),
            None => {}
        }
        match &mut self.active {
            Some(Fault::Burst(left @ 1..) | Fault::Timeouts(left @ 1..)) => {
                *left -= 1;
                true
            }
            Some(Fault::Flaky) => request != Request::Flush && self.rng.below(3) == 0,
            Some(_) | None => false,
        }
    }

    /// Repairs the disk, and leaves the undo file in `store`.
    pub(crate) fn repair_with(&mut self, store: &mut dyn Device) -> Result<Report, Error> {
        let (options, mut shown) = (self.options.clone(), Vec::new());
        let mut confirm = |report: &Report, _| {
            shown.push(report.clone());
            Some(Undo::Save)
        };
        let result = repair(self, &mut Overlay::new(store), &options, &mut confirm, &mut |_| {});
        self.shown.append(&mut shown);
        result
    }

    pub(crate) fn repair(&mut self) -> Result<Report, Error> {
        self.repair_with(&mut Memory::default())
    }

    pub(crate) fn revert(&mut self, file: &Memory) -> Result<Vec<BlockNo>, Error> {
        revert(self, &mut Overlay::open(&mut file.clone())?, &mut |_| {})
    }

    pub(crate) fn enable_redundancy(&mut self) -> Result<Enabled, Error> {
        let options = self.options.clone();
        enable_redundancy(self, &mut Overlay::new(&mut Memory::default()), &options, &mut |_| {})
    }

    /// Repairs the disk, and verifies that it is clean and that a second repair would not write.
    pub(crate) fn repair_cleanly(&mut self) -> Result<Report, String> {
        let report = self.repair().map_err(|error| format!("repair fails: {error}"))?;
        let findings = check(&self.image, &volume(&self.image).ok_or("no super block")?);
        let mut store = Memory::default();
        let mut overlay = Overlay::new(&mut store);
        match plan(self, &mut overlay, &OPTIONS, &mut |_| {}) {
            Ok(again) if findings.is_empty() && again.is_empty() && overlay.is_empty() => {
                Ok(report)
            }
            again => Err(format!("check finds {findings:?}, and a second repair {again:?}")),
        }
    }
}

impl Device for Disk {
    fn blocks(&self) -> u64 {
        self.image.blocks()
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        if self.fails(Request::Read, start) {
            return Err(IoError::Device);
        }
        for (blkno, block) in (start.0..).zip(blocks) {
            if blkno >= self.image.blocks() {
                return Err(IoError::OutOfRange);
            }
            if let Some(left) = self.reads_left.get_mut(&blkno) {
                *left = left.checked_sub(1).ok_or(IoError::Device)?;
            }
            let fails = match self.sectors.get(&blkno) {
                Some(Sector::Unreadable) => true,
                Some(Sector::Weak) => self.rng.below(10) > 0,
                Some(Sector::DropsWrites) | None => false,
            };
            if fails {
                self.failed_reads += 1;
                return Err(IoError::Device);
            }
            block.0 = self.image.block(blkno).0;
        }
        Ok(())
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        let fails = self.fails(Request::Write, start);
        if fails && !matches!(self.active, Some(Fault::Timeouts(_)))
            || self.unwritable.range(start.0..start.0 + blocks.len() as u64).next().is_some()
        {
            return Err(IoError::Device);
        }
        for (blkno, block) in (start.0..).zip(blocks) {
            if self.sectors.get(&blkno) == Some(&Sector::DropsWrites) {
                continue;
            }
            self.reads_left.remove(&blkno);
            self.recording.write(blkno, block.clone());
            self.image.write(blkno, Rc::new(block.clone()));
        }
        if fails || self.times_out == Some(start.0) { Err(IoError::Device) } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), IoError> {
        if self.fails(Request::Flush, BlockNo(0)) {
            return Err(IoError::Device);
        }
        self.recording.flush();
        Ok(())
    }

    fn pause(&mut self, _: Duration) {}
}

/// The image with noise in these blocks.
pub(crate) fn spoiled(image: &DiskImage, blknos: impl IntoIterator<Item = u64>) -> DiskImage {
    let (mut image, mut noise) = (image.clone(), Block::ZERO);
    Rng::new(7).fill(&mut noise.0);
    let noise = Rc::new(noise);
    blknos.into_iter().for_each(|blkno| image.write(blkno, Rc::clone(&noise)));
    image
}

/// The image with zeroes in these blocks.
pub(crate) fn zeroed(image: &DiskImage, blknos: impl IntoIterator<Item = u64>) -> DiskImage {
    let (mut image, zeroes) = (image.clone(), Rc::new(Block::ZERO));
    blknos.into_iter().for_each(|blkno| image.write(blkno, Rc::clone(&zeroes)));
    image
}

/// The image with zeroes in the first MiB.
pub(crate) fn wiped(image: &DiskImage) -> DiskImage {
    zeroed(image, 0..FIRST_BLKNO.0)
}

/// The blocks in which two images differ.
pub(crate) fn differences(one: &DiskImage, other: &DiskImage) -> BTreeSet<u64> {
    let written = one.written(0..one.blocks()).chain(other.written(0..other.blocks()));
    written.filter(|blkno| one.block(*blkno).0 != other.block(*blkno).0).collect()
}

/// The newest root of a volume with a valid super block.
pub(crate) fn root(image: &DiskImage) -> Root {
    let volume = volume(image).unwrap();
    let open = |blkno: BlockNo| Root::open_copy(image.block(blkno.0), &volume, blkno).ok();
    volume.root_blknos().filter_map(open).min_by_key(|root| Reverse(root.rank())).unwrap()
}

/// The records of the newest manifest, newest first.
pub(crate) fn runs(image: &DiskImage) -> Vec<(ManifestKey, ManifestEntry)> {
    runs_of(image, &root(image).fields().manifest)
}

pub(crate) fn runs_of(image: &DiskImage, manifest: &TreeRoot) -> Vec<(ManifestKey, ManifestEntry)> {
    let (mut pending, mut runs): (Vec<BlockRef>, Vec<(ManifestKey, _)>) =
        (vec![manifest.node], Vec::new());
    while let Some(at) = pending.pop() {
        let node = Node::new(image.block(at.blkno().0));
        for slot in 0..node.count() {
            let (key, value) = node.item(slot);
            match node.level() {
                0 => runs.push((
                    ManifestKey::read_from_bytes(key).unwrap(),
                    ManifestEntry::read_from_bytes(value).unwrap(),
                )),
                _ => pending.push(node.child(slot)),
            }
        }
    }
    runs.sort_by_key(|(key, _)| (key.level, Reverse(key.order.get())));
    runs
}

/// The live items of a consistent volume. An extent's value is followed by the file's data.
pub(crate) fn contents(image: &DiskImage) -> BTreeMap<Key, Vec<u8>> {
    contents_of(image, &root(image).fields().manifest)
}

/// The same for any manifest.
pub(crate) fn contents_of(image: &DiskImage, manifest: &TreeRoot) -> BTreeMap<Key, Vec<u8>> {
    let mut live = BTreeMap::new();
    for (_, run) in runs_of(image, manifest).iter().rev() {
        for blkno in (run.blkno.get()..).take(run.item_blocks.get().into()) {
            let items = Items::opened(image.block(blkno));
            for (key, value) in (0..items.count()).map(|nth| items.get(nth)) {
                match value {
                    Value::Bytes(bytes) => live.insert(Key::from(*key), bytes.to_vec()),
                    Value::Tombstone => live.remove(&Key::from(*key)),
                };
            }
        }
    }
    for (key, value) in &mut live {
        if let Ok(ItemKey::Extent { last, .. }) = ItemKey::parse(key)
            && let Ok(FileExtent { len, mapping: Mapping::Data(Written { at, .. }), .. }) =
                FileExtent::parse(last, value)
        {
            (at.0..at.0 + len).for_each(|blkno| value.extend_from_slice(&image.block(blkno).0));
        }
    }
    live
}

/// Repairs `bad`, and verifies that it then has the contents of `good`, and the report no loss.
pub(crate) fn restores(bad: &DiskImage, good: &DiskImage) -> Result<DiskImage, String> {
    let mut disk = Disk::new(bad);
    let report = disk.repair_cleanly()?;
    match contents(&disk.image) == contents(good) && !report.has_loss() && disk.is_written() {
        true => Ok(disk.image),
        false => Err(format!("the contents differ, or the report is wrong: {report:?}")),
    }
}
