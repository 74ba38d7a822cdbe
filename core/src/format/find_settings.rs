//! The search for a volume's [settings](super::settings) on its device, without a server.
//!
//! # Invariants
//!
//! * The newest root has the settings, unless the quorum blocks show later ones: then roots are
//!   lost.
//! * A size that is too small would make a repair drop files. So if a quorum block is bad, a spare
//!   super block at the end of the device proves that size. If nothing at all is left to tell the
//!   size, it is that of the device.

use super::layout::{BLOCKS_MAX, QUORUM_BLKNO, ROOT_PAIRS, root_blkno, spare_blkno};
use super::quorum::{self, Slot};
use super::root::Root;
use super::settings::Settings;
use super::super_block::{Super, Unverified};
use super::{Block, BlockNo, CommitNo, Term};
use core::ops::Range;

/// Reads a block into the buffer. Returns false if it is unreadable.
pub type Read<'a> = dyn FnMut(BlockNo, &mut Block) -> bool + 'a;

/// The roots to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Roots {
    /// Those of the rounds that the quorum blocks leave open: usually two.
    Recent,
    /// All of them.
    All,
}

/// Finds the settings that amend `volume` on a device of `device_blocks` blocks, if any do. The
/// caller must [check](Super::check_settings) them.
pub fn find_settings(
    volume: &Super,
    device_blocks: u64,
    roots: Roots,
    block: &mut Block,
    read: &mut Read<'_>,
) -> Option<Settings> {
    if !volume.has_settings() {
        return None;
    }
    let mut published: Option<Settings> = None;
    let (mut confirmed, mut round_max, mut has_bad_slot) = ((Term::NONE, CommitNo(0)), 0, false);
    for slot in Slot::ALL {
        let is_read = read(slot.blkno(QUORUM_BLKNO), block);
        match quorum::parse(block, &volume.volume(), QUORUM_BLKNO, slot) {
            Ok(None) if is_read => {}
            Ok(Some(record)) if is_read => {
                confirmed = confirmed.max(record.confirmed);
                round_max = round_max.max(record.highest_round);
                let own = record.published.map(|published| published.settings);
                let own = own.filter(|own| own.generation == volume.generation());
                published = published.into_iter().chain(own).max_by_key(Settings::rank);
            }
            Ok(_) | Err(_) => has_bad_slot = true,
        }
    }
    let first = confirmed.0.round();
    let recent = first..(round_max + 1).min(first + ROOT_PAIRS);
    let is_enough = roots == Roots::Recent && !has_bad_slot;
    let root = is_enough.then(|| newest_root(volume, recent, block, read)).flatten();
    let root = root.filter(|(rank, _)| *rank >= confirmed);
    let root = root.or_else(|| newest_root(volume, 0..ROOT_PAIRS, block, read));
    let is_later = |published: &Settings| {
        published.sequence > root.and_then(|(_, stored)| stored).map_or(0, |it| it.sequence)
    };
    let found = published.filter(is_later).or(root.and_then(|(_, stored)| stored));
    let known = *volume.with_settings(found.as_ref()).settings();
    let blocks = device_blocks.min(BLOCKS_MAX);
    let fills_device = has_bad_slot
        && blocks > known.blocks
        && (root.is_none() && published.is_none() || has_spare(volume, blocks, block, read));
    if fills_device { Some(Settings { blocks, ..found.unwrap_or(known) }) } else { found }
}

/// The rank and the settings of the newest valid root in the pairs of these rounds.
fn newest_root(
    volume: &Super,
    rounds: Range<u64>,
    block: &mut Block,
    read: &mut Read<'_>,
) -> Option<((Term, CommitNo), Option<Settings>)> {
    let pair = |round| [0, 1].map(|commit| root_blkno(Term::new(round, 0), CommitNo(commit)));
    let copies = |blkno| [Some(blkno), volume.other_root_copy(blkno)];
    let roots = rounds.flat_map(pair).flat_map(copies).flatten().filter_map(|blkno| {
        let root = read(blkno, block).then(|| Root::open_copy(block, volume, blkno))?.ok()?;
        Some((root.fields().precedence(), (root.rank(), root.settings())))
    });
    roots.max_by(|a, b| a.0.cmp(&b.0)).map(|(_, found)| found)
}

/// Whether the last of `blocks` blocks is a spare super block of this volume.
fn has_spare(volume: &Super, blocks: u64, block: &mut Block, read: &mut Read<'_>) -> bool {
    let last = spare_blkno(blocks);
    read(last, block)
        && Unverified::new(block).verify(last, blocks).is_ok_and(|it| it.fsid() == volume.fsid())
}
