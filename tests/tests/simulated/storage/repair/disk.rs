//! A disk image as repair's device, and a view of its contents that does not depend on repair.

use outrider_core::format::btree::{BlockRef, Node};
use outrider_core::format::item::{FileExtent, Mapping, Time};
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::records::{ManifestEntry, ManifestKey};
use outrider_core::format::root::Root;
use outrider_core::format::run::{Items, Value};
use outrider_core::format::{Block, BlockNo};
use outrider_hal::IoError;
use outrider_repair::report::Report;
use outrider_repair::{Device, Error, Memory, Options, Overlay, Undo, plan, repair};
use outrider_tests::check::image::check;
use outrider_tests::crash::Recording;
use outrider_tests::scenario::mount::volume;
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use zerocopy::FromBytes;

pub(crate) const OPTIONS: Options =
    Options { cluster_key: [9; 32], now: Time { sec: 3_000_000, nsec: 0 } };

pub(crate) struct Disk {
    pub(crate) image: DiskImage,
    pub(crate) recording: Recording,
    /// The number of reads that each of these blocks survives. A write makes it good again.
    pub(crate) reads_left: BTreeMap<u64, u32>,
    pub(crate) unwritable: BTreeSet<u64>,
    /// Writes of this block take effect, but report an error.
    pub(crate) times_out: Option<u64>,
}

impl Disk {
    pub(crate) fn new(image: &DiskImage) -> Disk {
        let (reads_left, unwritable) = Default::default();
        let recording = Recording::new(image.clone());
        Disk {
            image: recording.start().clone(),
            recording,
            reads_left,
            unwritable,
            times_out: None,
        }
    }

    pub(crate) fn is_written(&self) -> bool {
        !self.recording.steps().is_empty()
    }

    /// Repairs the disk, and leaves the undo file in `store`.
    pub(crate) fn repair_with(&mut self, store: &mut dyn Device) -> Result<Report, Error> {
        repair(self, &mut Overlay::new(store), &OPTIONS, Undo::Save, &mut |_, _| true, &mut |_| {})
    }

    pub(crate) fn repair(&mut self) -> Result<Report, Error> {
        self.repair_with(&mut Memory::default())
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
        for (blkno, block) in (start.0..).zip(blocks) {
            if blkno >= self.image.blocks() {
                return Err(IoError::OutOfRange);
            }
            if let Some(left) = self.reads_left.get_mut(&blkno) {
                *left = left.checked_sub(1).ok_or(IoError::Device)?;
            }
            block.0 = self.image.block(blkno).0;
        }
        Ok(())
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        if self.unwritable.range(start.0..start.0 + blocks.len() as u64).next().is_some() {
            return Err(IoError::Device);
        }
        for (blkno, block) in (start.0..).zip(blocks) {
            self.reads_left.remove(&blkno);
            self.recording.write(blkno, block.clone());
            self.image.write(blkno, Rc::new(block.clone()));
        }
        if self.times_out == Some(start.0) { Err(IoError::Device) } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.recording.flush();
        Ok(())
    }
}

/// The image with noise in these blocks.
pub(crate) fn spoiled(image: &DiskImage, blknos: impl IntoIterator<Item = u64>) -> DiskImage {
    let (mut image, mut noise) = (image.clone(), Block::ZERO);
    Rng::new(7).fill(&mut noise.0);
    let noise = Rc::new(noise);
    blknos.into_iter().for_each(|blkno| image.write(blkno, Rc::clone(&noise)));
    image
}

/// The newest root of a volume with a valid super block.
pub(crate) fn root(image: &DiskImage) -> Root {
    let volume = volume(image).unwrap();
    let open = |blkno: BlockNo| Root::open_copy(image.block(blkno.0), &volume, blkno).ok();
    volume.root_blknos().filter_map(open).min_by_key(|root| Reverse(root.rank())).unwrap()
}

/// The records of the newest manifest, newest first.
pub(crate) fn runs(image: &DiskImage) -> Vec<(ManifestKey, ManifestEntry)> {
    let (mut pending, mut runs): (Vec<BlockRef>, Vec<(ManifestKey, _)>) =
        (vec![root(image).fields().manifest.node], Vec::new());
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
    let mut live = BTreeMap::new();
    for (_, run) in runs(image).iter().rev() {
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
            && let Ok(FileExtent { len, mapping: Mapping::Data(at), .. }) =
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
