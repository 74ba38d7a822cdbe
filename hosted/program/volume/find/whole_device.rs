//! The search of a whole device for a volume's spare super block, for `repair` and `salvage`.
//!
//! It is needed if the device has been enlarged, and the blocks that lead to the spare are
//! lost. Only blocks that hold their own address count, which excludes images in files.
//!
//! # Invariants
//!
//! * Nothing is written.
//! * A spare is taken only if the first metadata on the device is of its volume, and verifies with
//!   its secret seed. mkfs writes there, so that metadata is not of an earlier volume.
//! * Quorum blocks and roots decide between the spares of several volumes. If none is left, the
//!   search fails and lists the spares.
//! * A volume only grows, so its last spare counts. Even that one is refused if the metadata shows
//!   a larger size: a size that is too small would make a repair drop files.
//! * A guess ends the search early only if the first [`BLOCKS_MIN`] blocks and the other guesses
//!   show no other volume, and a root confirms the size.

use crate::failure::Failure;
use crate::size;
use crate::volume::device::{DeviceReader, uuid};
use crate::volume::find::spare_super_block::{self, Metadata};
use outrider_core::format::block::{Magic, header};
use outrider_core::format::layout::{BLOCKS_MIN, QUORUM_BLKNO, SUPER_BLKNO};
use outrider_core::format::quorum::{self, Slot};
use outrider_core::format::super_block::{Super, SuperError, Unverified};
use outrider_direct::{Phase, Progress, REQUEST_BLOCKS};
use outrider_hal::{BLOCK_BYTES, Block, BlockNo};
use outrider_hosted::sys::log;
use outrider_util::command;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

/// Blocks in a MiB.
const MIB: u64 = (1 << 20) / BLOCK_BYTES as u64;
/// A size in MiB is round if it has at most this many significant bits.
const ROUND_BITS: u32 = 8;
/// How many of the first metadata blocks are kept. Some of them may be corrupt.
const FIRST_MAX: usize = 16;
/// How many volumes are listed.
const VOLUMES_MAX: usize = 8;

/// A spare super block.
#[derive(Clone, Copy)]
pub(in crate::volume) struct Spare {
    pub(in crate::volume) blkno: BlockNo,
    volume: Super,
}

impl Spare {
    fn of(blkno: BlockNo, block: &Block, device_blocks: u64) -> Option<Spare> {
        let volume = Unverified::new(block).verify(blkno, device_blocks).ok()?;
        (blkno != SUPER_BLKNO).then_some(Spare { blkno, volume })
    }

    /// The size of its volume in blocks. The field of a grown volume's spare is outdated.
    fn end(&self) -> u64 {
        self.blkno.0 + 1
    }

    fn describe(&self) -> String {
        let (uuid, label, bytes) =
            (uuid(&self.volume), self.volume.label(), self.end() * BLOCK_BYTES as u64);
        format!("volume {uuid} {label:?} of {} ({bytes} bytes)", size::show(bytes))
    }
}

/// The last blocks of round sizes, in ascending order: 128 for each doubling of the device's size.
fn round_ends(reader: &DeviceReader) -> impl Iterator<Item = BlockNo> {
    let next = |mib: &u64| Some(mib + (1 << (mib.ilog2() + 1).saturating_sub(ROUND_BITS)));
    let ends = std::iter::successors(Some(BLOCKS_MIN / MIB), next).map(|mib| mib * MIB);
    ends.take_while(|end| *end <= reader.blocks()).map(|end| BlockNo(end - 1))
}

/// The spares at the ends of round sizes, in ascending order.
pub(in crate::volume) fn at_round_sizes(reader: &DeviceReader) -> Vec<Spare> {
    let spare = |at| Spare::of(at, &*reader.read(at).ok()?, reader.blocks());
    round_ends(reader).filter_map(spare).collect()
}

/// The largest round size, in bytes, at whose end a replica has left its spare.
pub(in crate::volume) fn replica_bytes(reader: &DeviceReader) -> Option<u64> {
    let is_spare = |at: &BlockNo| {
        let verify = |block: &Block| Unverified::new(block).verify_replica(*at, reader.blocks());
        reader.read(*at).is_ok_and(|block| matches!(verify(&block), Ok(Some(_))))
    };
    round_ends(reader).filter(is_spare).last().map(|at| (at.0 + 1) * BLOCK_BYTES as u64)
}

/// Whether a spare at a round size may be the current one of its volume, or leads to that. Growth
/// leaves the previous spare in place, and no volume can be repaired from it.
pub(in crate::volume) fn has_current_spare(reader: &DeviceReader) -> Result<bool, Failure> {
    let spares = at_round_sizes(reader);
    if spares.is_empty() {
        return Ok(false);
    }
    let mut search = Search::new(reader);
    search.scan(0..BLOCKS_MIN.min(reader.blocks()), &mut |_| ())?;
    for spare in spares {
        let last = reader.amend(&spare.volume, spare.end()).0.blocks() - 1;
        let last = last.max(search.furthest.as_ref().map_or(0, Metadata::reach));
        search.add(spare);
        search.scan(last..last.saturating_add(BLOCKS_MIN).min(reader.blocks()), &mut |_| ())?;
    }
    Ok(search.spares.values().any(|spare| !search.has_outgrown(spare)))
}

/// Searches the device, unless its volume is found without that. Every [`DeviceReader`] that this
/// process opens for `path` then finds the volume.
pub(crate) fn locate_volume(
    path: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), Failure> {
    let reader = DeviceReader::open_with_retries(path)?;
    // The spare in the device's last block, if no quorum block or root vouches for it.
    let unproven = match reader.find() {
        Ok(Ok(found)) if found.is_wiped => Some(found.volume.fsid()),
        Ok(Err(SuperError::NoVolume | SuperError::Corrupt(_))) | Err(_) => None,
        Ok(Ok(found)) => return find_growth(&reader, &found.volume, progress),
        Ok(Err(_)) => return Ok(()),
    };
    let (mut search, start) = (Search::new(&reader), BLOCKS_MIN.min(reader.blocks()));
    search.scan(0..start, progress)?;
    if unproven.is_some_and(|fsid| search.fsid.is_none_or(|first| first == fsid)) {
        return Ok(());
    }
    let spare = match search.guess() {
        Some(spare) => Ok(spare),
        None => {
            log::notice(&format!("searching all of {} for a spare super block", reader.name()));
            search.scan(start..reader.blocks(), progress)?;
            if unproven.is_some() && search.spares.len() == 1 {
                return Ok(());
            }
            search.conclude()
        }
    };
    let spare = reader.unless_failing(spare)?;
    log::notice(&format!("found {} at the start of {}", spare.describe(), reader.name()));
    reader.remember_end(spare.end());
    Ok(())
}

/// Searches for a later spare, if the record of the volume's growth may have been lost with a
/// quorum block and its roots.
fn find_growth(
    reader: &DeviceReader,
    volume: &Super,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), Failure> {
    let is_valid = |slot: Slot| {
        let block = reader.read(slot.blkno(QUORUM_BLKNO));
        block.is_ok_and(|it| quorum::parse(&it, &volume.volume(), QUORUM_BLKNO, slot).is_ok())
    };
    let (name, known) = (reader.name(), volume.blocks());
    if !volume.has_settings() || known >= reader.blocks() || Slot::ALL.into_iter().all(is_valid) {
        return Ok(());
    }
    log::notice(&format!("a quorum block is lost; searching {name} for the volume's end"));
    let mut search = Search { fsid: Some(volume.fsid()), ..Search::new(reader) };
    // Without a second ring, the repair reads all of the volume anyway.
    search.scan(if volume.is_redundant() { known } else { 0 }..reader.blocks(), progress)?;
    let spare = search.spares.get(&volume.fsid()).filter(|spare| spare.end() > known);
    let end = spare.map_or(known, Spare::end);
    if search.furthest.as_ref().is_some_and(|it| it.reach() >= end && it.verifies(volume)) {
        let bytes = end * BLOCK_BYTES as u64;
        return Err(Failure::new(format!(
            "the volume on {name} has grown beyond {}, and its size is lost; keep an image of the \
             device, and restore a backup. For the files below that size, use a loop device: \
             {attach}",
            size::show(bytes),
            attach = command!("losetup --find --show --sizelimit {} {}", bytes, reader.path())
        )));
    }
    if let Some(spare) = spare {
        log::notice(&format!("found {} at the start of {name}", spare.describe()));
        reader.remember_end(end);
    }
    Ok(())
}

/// What the blocks so far have shown.
struct Search<'a> {
    reader: &'a DeviceReader,
    /// The quorum blocks and roots of the first MiB.
    fixed: Vec<Metadata>,
    /// The last spare of each volume, by fsid.
    spares: BTreeMap<u64, Spare>,
    /// The volume of the first metadata block.
    fsid: Option<u64>,
    /// Whether there is metadata of another volume too.
    is_mixed: bool,
    /// The first metadata blocks of `fsid`.
    first: Vec<Metadata>,
    /// Its block with the greatest [reach](Metadata::reach).
    furthest: Option<Metadata>,
}

impl<'a> Search<'a> {
    fn new(reader: &'a DeviceReader) -> Search<'a> {
        let fixed = spare_super_block::fixed_blocks(&|blkno| reader.read(blkno).ok());
        let (spares, first) = Default::default();
        Search { reader, fixed, spares, fsid: None, is_mixed: false, first, furthest: None }
    }

    fn scan(
        &mut self,
        blknos: Range<u64>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), Failure> {
        let mut buffer = vec![Block::ZERO; REQUEST_BLOCKS as usize];
        for start in blknos.clone().step_by(buffer.len()) {
            progress(Progress { phase: Phase::Scan, done: start, total: self.reader.blocks() });
            let blocks = &mut buffer[..REQUEST_BLOCKS.min(blknos.end - start) as usize];
            self.reader.read_or_zero(BlockNo(start), blocks)?;
            blocks.iter().zip(start..).for_each(|(block, at)| self.examine(BlockNo(at), block));
        }
        Ok(())
    }

    fn examine(&mut self, blkno: BlockNo, block: &Block) {
        if let Some(spare) = Spare::of(blkno, block, self.reader.blocks()) {
            self.add(spare);
        }
        let Some(metadata) = Metadata::of(blkno, block) else { return };
        let fsid = header(block).fsid.get();
        if *self.fsid.get_or_insert(fsid) != fsid {
            self.is_mixed = true;
            return;
        }
        if self.first.len() < FIRST_MAX {
            self.first.push(metadata.clone());
        }
        if self.furthest.as_ref().is_none_or(|known| known.reach() < metadata.reach()) {
            self.furthest = Some(metadata);
        }
    }

    fn add(&mut self, spare: Spare) {
        let (fsid, spares) = (spare.volume.fsid(), &mut self.spares);
        let has_room = spares.len() < VOLUMES_MAX;
        if spare_super_block::fits(&self.fixed, &spare.volume)
            && spares.get(&fsid).map_or(has_room, |known| known.blkno < spare.blkno)
        {
            spares.insert(fsid, spare);
        }
    }

    /// The spare at a round size, if the rest of the device need not be read.
    fn guess(&mut self) -> Option<Spare> {
        at_round_sizes(self.reader).into_iter().for_each(|spare| self.add(spare));
        let spare = self.conclude().ok().filter(|_| !self.is_mixed)?;
        let read = |blkno| self.reader.read(blkno).ok();
        let root = |blkno| Metadata::of(blkno, &*read(blkno)?);
        let roots = spare.volume.root_blknos().filter_map(root);
        let is_valid = |it: &Metadata| it.magic() == Magic::Root && it.verifies(&spare.volume);
        let last_free =
            spare_super_block::last_free_block(&read, &roots.filter(is_valid).collect::<Vec<_>>())?;
        (last_free < spare.blkno.0).then_some(spare)
    }

    /// The only spare, if it is that of the device's volume.
    fn conclude(&self) -> Result<Spare, Failure> {
        let name = self.reader.name();
        let spares: Vec<_> = self.spares.values().copied().collect();
        let list = spares.iter().map(Spare::describe).collect::<Vec<_>>().join(", ");
        let problem = match spares[..] {
            [] => return Err(self.nothing_found()),
            [spare] if !self.first.iter().any(|block| block.verifies(&spare.volume)) => {
                "but its first metadata is not of that volume"
            }
            [spare] if self.has_outgrown(&spare) => {
                return Err(Failure::new(format!(
                    "{name} has a spare super block of {list}, but that volume has grown since, \
                     and its newer spare is lost; keep an image of the device, and restore a backup"
                )));
            }
            [spare] => return Ok(spare),
            _ => "and nothing shows which is the current one",
        };
        Err(Failure::new(format!(
            "{name} has the spare super block of {list}, {problem}; to see what is left of a \
             volume, run outrider salvage on a read-only loop device of its size: {attach}",
            attach = command!(
                "losetup --find --show --read-only --sizelimit BYTES {}",
                self.reader.path()
            )
        )))
    }

    fn has_outgrown(&self, spare: &Spare) -> bool {
        let is_beyond = |it: &Metadata| it.reach() >= spare.end() && it.verifies(&spare.volume);
        self.furthest.as_ref().is_some_and(is_beyond)
            || self.reader.amend(&spare.volume, spare.end()).0.blocks() > spare.end()
    }

    fn nothing_found(&self) -> Failure {
        let name = self.reader.name();
        if let Err(failure) = self.reader.check_all_read(None) {
            return Failure::new(format!("no super block was found, and {}", failure.what));
        }
        Failure::new(match (self.reader.foreign_format(), self.fsid) {
            (Some(what), _) => format!(
                "{name} holds {what}, not an Outrider volume; specify the device or partition with \
                 the volume"
            ),
            (None, Some(_)) => format!(
                "{name} holds the remains of an Outrider volume, but a search of the whole device \
                 found no super block; restore the device's size if it has shrunk, or else restore \
                 a backup"
            ),
            (None, None) => format!(
                "{name} holds no Outrider volume: a search of the whole device found no trace of \
                 one; specify the device or partition with the volume"
            ),
        })
    }
}
