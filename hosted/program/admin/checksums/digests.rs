//! The data that a scrub has found sound, so that clones and snapshots do not read it again.
//!
//! A *span* is the pieces of one reply to `Show`, and its digest is the sum of theirs. Spans
//! recognize a file's unchanged data at little cost in memory. Single pieces are remembered only if
//! they are cloned.
//!
//! # Invariants
//!
//! * A digest is stored only as the verification itself has returned it, and only without a
//!   mismatch. So a concurrent change cannot vouch for unread blocks, and bad data is read and
//!   reported for every file that has it.
//! * At most `DIGESTS_MAX` are stored. Data that finds no room is read each time.

use super::{Files, Found, STREAM_BYTES_MIN, in_streams};
use outrider_api::checksums::ChecksumAction::{Show, Verify};
use outrider_api::checksums::{Checksums, Piece};
use outrider_api::{Ino, Result};
use outrider_hosted::sync::locked;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Mutex;

/// The digests that fit in a table of 68 MiB.
const DIGESTS_MAX: usize = 3_500_000;
/// Spans with fewer pieces leave half of the table to the others.
const LONG_SPAN_PIECES: usize = 8;
const TURNS: usize = 1024;

/// The digests of sound data.
pub(crate) struct Digests {
    sound: Mutex<HashSet<u128>>,
    /// Threads that meet the same piece take turns, so that only the first reads it.
    turns: [Mutex<()>; TURNS],
}

impl Digests {
    pub(crate) fn new() -> Digests {
        Digests { sound: Mutex::default(), turns: [const { Mutex::new(()) }; TURNS] }
    }

    fn contains(&self, digest: u128) -> bool {
        locked(&self.sound).contains(&digest)
    }

    fn insert(&self, digest: u128, is_preferred: bool) {
        let mut sound = locked(&self.sound);
        if sound.len() < if is_preferred { DIGESTS_MAX } else { DIGESTS_MAX / 2 } {
            sound.insert(digest);
        }
    }
}

pub(super) fn sum(pieces: &[Piece]) -> u128 {
    pieces.iter().map(|it| it.digest).fold(0, u128::wrapping_add)
}

impl Files {
    /// Like [`verify`](Self::verify), but known data is only counted.
    pub(crate) fn scrub(&self, ino: Ino, known: &Digests, found: &mut Found) -> Result<()> {
        let shown = self.volume.checksums(ino, 0..STREAM_BYTES_MIN, Show)?;
        if shown.size <= STREAM_BYTES_MIN && shown.next.is_none() {
            return self.scrub_span(ino, 0..shown.size, &shown, known, found);
        }
        in_streams(shown.size, found, |bytes, part| self.scrub_range(ino, bytes, known, part))
    }

    /// The same for a part of a file.
    pub(crate) fn scrub_range(
        &self,
        ino: Ino,
        bytes: Range<u64>,
        known: &Digests,
        found: &mut Found,
    ) -> Result<()> {
        let mut next = Some(bytes.start);
        while let Some(from) = next {
            let shown = self.volume.checksums(ino, from..bytes.end, Show)?;
            next = shown.next;
            self.scrub_span(ino, from..next.unwrap_or(bytes.end), &shown, known, found)?;
        }
        Ok(())
    }

    fn scrub_span(
        &self,
        ino: Ino,
        bytes: Range<u64>,
        shown: &Checksums,
        known: &Digests,
        found: &mut Found,
    ) -> Result<()> {
        let Checksums { protected, unprotected, ref pieces, .. } = *shown;
        found.has_doubts |= shown.has_doubts;
        found.is_unfolded |= shown.is_unfolded;
        if pieces.is_empty() && protected > 0 {
            // The mount has no digests.
            return self.verify_range(ino, bytes, found);
        }
        if !pieces.is_empty() && !known.contains(sum(pieces)) {
            let mut is_sound = true;
            for piece in pieces {
                is_sound &= self.scrub_piece(ino, piece, known, found)?;
            }
            if is_sound {
                known.insert(sum(pieces), pieces.len() >= LONG_SPAN_PIECES);
            }
        }
        found.add_counts(&Found { protected, unprotected, ..Found::default() });
        Ok(())
    }

    /// Returns whether the piece is sound, and still as it was shown.
    fn scrub_piece(
        &self,
        ino: Ino,
        piece: &Piece,
        known: &Digests,
        found: &mut Found,
    ) -> Result<bool> {
        let _turn = locked(&known.turns[piece.digest as usize % TURNS]);
        if known.contains(piece.digest) {
            return Ok(true);
        }
        let mut part = Found::default();
        let result = self.walk(ino, piece.bytes.clone(), Verify, &mut part);
        let is_sound = result.is_ok() && part.is_sound() && part.digest == piece.digest;
        if is_sound && piece.is_cloned {
            known.insert(piece.digest, true);
        }
        found.append(Found { protected: 0, unprotected: 0, ..part });
        result.map(|()| is_sound)
    }
}
