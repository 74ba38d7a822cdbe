//! Blocks that were read before anybody asked for them, in *tracks* of neighbours.
//!
//! # Invariants
//!
//! * A track is read without regard to whose blocks it has. It serves a read if its
//!   [epoch](outrider_core::lock::client::epochs) says that nobody else has changed that file.
//! * A block is struck out when a write of this host to it has ended, also in a track that is still
//!   being read. Whoever reads that block comes after the write anyway.
//! * A track is waited for only while some thread reads it. One that could not be read serves
//!   nothing, and is nobody's error.
//! * The memory is bought at start.
//!
//! What this module deliberately doesn't know: which tracks are worth it, and the device.

use crate::mount::buffers::{Piece, pieces};
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// Blocks of a track, which begins at a multiple of them.
pub(in crate::mount) const TRACK: u64 = u32::BITS as u64;
/// 8 MiB.
pub(in crate::mount) const TRACKS: usize = 64;

#[derive(Debug)]
struct Track {
    number: u64,
    epoch: Epoch,
    /// A bit for each block that is not struck out.
    good: u32,
    /// Who reads the track has them meanwhile.
    bytes: Option<Piece>,
    /// Which of all readings has brought it.
    age: u64,
}

impl Track {
    fn serves(&self, number: u64, blocks: u32, since: Epoch) -> bool {
        self.number == number && self.good & blocks == blocks && self.epoch >= since
    }
}

/// The tracks of one mount.
#[derive(Debug)]
pub(in crate::mount) struct Ahead {
    tracks: Mutex<Vec<Track>>,
    arrived: Condvar,
}

/// Some blocks, track by track: its number, and their bits.
fn by_track(first: BlockNo, bytes: usize) -> impl Iterator<Item = (u64, u32)> {
    let end = first.0 + bytes.div_ceil(BLOCK_BYTES) as u64;
    (first.0 / TRACK..end.div_ceil(TRACK)).map(move |number| {
        let below = |block: u64| (1u64 << block.saturating_sub(number * TRACK).min(TRACK)) - 1;
        (number, (below(end) - below(first.0)) as u32)
    })
}

impl Ahead {
    pub(in crate::mount) fn new() -> io::Result<Ahead> {
        let track = |at| Track { number: 0, epoch: Epoch(0), good: 0, bytes: Some(at), age: 0 };
        let tracks = pieces(TRACK as usize * BLOCK_BYTES, TRACKS)?.into_iter().map(track).collect();
        Ok(Ahead { tracks: Mutex::new(tracks), arrived: Condvar::new() })
    }

    fn tracks(&self) -> MutexGuard<'_, Vec<Track>> {
        // The program aborts when a thread panics.
        self.tracks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has these tracks read, from the first that isn't there, in place of the oldest. `read` says
    /// whether it has filled all parts.
    pub(in crate::mount) fn fetch(
        &self,
        numbers: Range<u64>,
        epochs: Epochs,
        read: impl FnOnce(BlockNo, &mut [IoSliceMut<'_>]) -> bool,
    ) {
        let mut tracks = self.tracks();
        let is_there = |at: &u64| tracks.iter().any(|it| it.serves(*at, u32::MAX, epochs.since));
        let Some(first) = numbers.clone().find(|number| !is_there(number)) else { return };
        let age = 1 + tracks.iter().map(|track| track.age).max().unwrap_or(0);
        let take = |number| {
            let idle = tracks.iter_mut().enumerate().filter(|(_, at)| at.bytes.is_some());
            let (at, track) = idle.min_by_key(|(_, at)| (at.number != number, at.age))?;
            let new = Track { number, epoch: epochs.now, good: u32::MAX, bytes: None, age };
            Some((at, std::mem::replace(track, new).bytes?))
        };
        let mut taken: Vec<_> = (first..numbers.end).map_while(take).collect();
        drop(tracks);
        let mut parts: Vec<_> = taken.iter_mut().map(|(_, at)| IoSliceMut::new(at)).collect();
        let good = if read(BlockNo(first * TRACK), &mut parts) { u32::MAX } else { 0 };
        let mut tracks = self.tracks();
        for (at, bytes) in taken {
            tracks[at].bytes = Some(bytes);
            tracks[at].good &= good;
        }
        drop(tracks);
        self.arrived.notify_all();
    }

    /// Copies whole blocks up to the first that isn't there; says how many bytes.
    pub(in crate::mount) fn copy(
        &self,
        first: BlockNo,
        room: &mut [u8],
        since: Epoch,
        waits: bool,
    ) -> usize {
        let mut done = 0;
        for (number, blocks) in by_track(first, room.len()) {
            let mut tracks = self.tracks();
            let bytes = loop {
                match tracks.iter().find(|track| track.serves(number, blocks, since)) {
                    Some(Track { bytes: Some(bytes), .. }) => break bytes,
                    Some(_) if waits => {}
                    Some(_) | None => return done,
                }
                tracks = self.arrived.wait(tracks).unwrap_or_else(PoisonError::into_inner);
            };
            let [skip, len] =
                [blocks.trailing_zeros(), blocks.count_ones()].map(|at| at as usize * BLOCK_BYTES);
            room[done..][..len].copy_from_slice(&bytes[skip..][..len]);
            done += len;
        }
        done
    }

    /// A write to these blocks has ended, in whichever way.
    pub(in crate::mount) fn strike_out(&self, first: BlockNo, bytes: usize) {
        let mut tracks = self.tracks();
        for (number, blocks) in by_track(first, bytes) {
            tracks.iter_mut().filter(|at| at.number == number).for_each(|at| at.good &= !blocks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Ahead, BLOCK_BYTES, BlockNo, Epoch, Epochs};

    #[test]
    fn a_block_serves_unless_it_may_have_changed_since_its_reading_began() {
        let (ahead, epochs) = (Ahead::new().unwrap(), Epochs { since: Epoch(1), now: Epoch(2) });
        let copy = |first, since| {
            let mut room = [0; 4 * BLOCK_BYTES];
            let done = ahead.copy(BlockNo(first), &mut room, Epoch(since), false);
            room[..done].iter().step_by(BLOCK_BYTES).copied().collect::<Vec<u8>>()
        };
        ahead.fetch(1..3, epochs, |first, parts| {
            let blocks = parts.iter_mut().flat_map(|part| part.chunks_mut(BLOCK_BYTES));
            blocks.zip(first.0..).for_each(|(block, number)| block.fill(number as u8));
            assert!(copy(62, 1).is_empty(), "it is under way");
            ahead.strike_out(BlockNo(40), BLOCK_BYTES);
            true
        });
        ahead.fetch(2..3, epochs, |_, _| panic!("it is there"));
        ahead.fetch(3..4, epochs, |_, _| false);
        assert_eq!([copy(62, 2), copy(41, 2)], [[62, 63, 64, 65], [41, 42, 43, 44]]);
        assert_eq!(copy(94, 2), [94, 95]);
        assert!(copy(62, 3).is_empty() && copy(40, 2).is_empty());
    }
}
