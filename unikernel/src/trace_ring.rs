//! A fixed ring of encoded `defmt` frames, with one reader for streaming.
//!
//! A frame is a sequence of nonzero bytes that ends with a zero (the rzCOBS encoding).
//!
//! # Invariants
//!
//! * `start <= cursor <= complete <= end`, and `end - start <= N`. All four count bytes since boot.
//! * `start`, `cursor` and `complete` are frame boundaries: a reader never gets part of a frame.
//! * Writing never fails or waits. It overwrites the oldest frames, and counts those that the
//!   stream had not taken yet.

use heapless::Vec;

/// The longest frame, with its terminator. Longer frames are dropped.
pub const FRAME_BYTES_MAX: usize = 512;

/// A ring of `N` bytes.
pub struct TraceRing<const N: usize> {
    bytes: [u8; N],
    /// The oldest frame.
    start: u64,
    /// The next frame for the stream.
    cursor: u64,
    /// The end of the last complete frame.
    complete: u64,
    /// The end of the frame that is being written.
    end: u64,
    /// The frame that is being written is too long.
    is_oversized: bool,
    lost: u64,
}

impl<const N: usize> TraceRing<N> {
    /// An empty ring. It is all zeros, so a static one takes no space in the image file.
    pub const EMPTY: TraceRing<N> = {
        assert!(N > FRAME_BYTES_MAX);
        let bytes = [0; N];
        TraceRing { bytes, start: 0, cursor: 0, complete: 0, end: 0, is_oversized: false, lost: 0 }
    };

    /// Appends output of the encoder.
    pub fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.push(*byte));
    }

    fn push(&mut self, byte: u8) {
        let len = self.end - self.complete;
        self.is_oversized |= len == FRAME_BYTES_MAX as u64;
        if self.is_oversized {
            if byte == 0 {
                (self.end, self.is_oversized) = (self.complete, false);
                self.lost += 1;
            }
            return;
        }
        // The encoder writes a separator before its first frame.
        if byte == 0 && len == 0 {
            return;
        }
        if self.end - self.start == N as u64 {
            self.start = self.frame_end(self.start);
            self.lost += u64::from(self.cursor < self.start);
            self.cursor = self.cursor.max(self.start);
        }
        self.bytes[(self.end % N as u64) as usize] = byte;
        self.end += 1;
        if byte == 0 {
            self.complete = self.end;
        }
    }

    fn byte(&self, at: u64) -> u8 {
        self.bytes[(at % N as u64) as usize]
    }

    fn frame_end(&self, start: u64) -> u64 {
        (start..self.complete).find(|at| self.byte(*at) == 0).map_or(self.complete, |at| at + 1)
    }

    /// The next frame for the stream. It also stays in the ring.
    pub fn next_frame(&mut self) -> Option<Vec<u8, FRAME_BYTES_MAX>> {
        let frame = self.cursor..self.frame_end(self.cursor);
        self.cursor = frame.end;
        (!frame.is_empty()).then(|| frame.map(|at| self.byte(at)).collect())
    }

    /// The number of frames that the stream has missed since the last call.
    pub fn take_lost(&mut self) -> u64 {
        core::mem::take(&mut self.lost)
    }

    /// The bytes of all complete frames, oldest first.
    pub fn contents(&self) -> impl Iterator<Item = u8> + '_ {
        (self.start..self.complete).map(|at| self.byte(at))
    }
}

#[cfg(test)]
mod tests {
    use super::{FRAME_BYTES_MAX, TraceRing};

    type Ring = TraceRing<1000>;

    /// Writes a frame of `len` bytes, the terminator included.
    fn write(ring: &mut Ring, fill: u8, len: usize) {
        (1..len).for_each(|_| ring.write(&[fill]));
        ring.write(&[0]);
    }

    fn next(ring: &mut Ring) -> Option<(u8, usize)> {
        ring.next_frame().map(|frame| (frame[0], frame.len()))
    }

    #[test]
    fn incomplete_frame_is_not_readable() {
        let mut ring = Ring::EMPTY;
        ring.write(&[0, 1, 2, 0, 3]);
        assert!(ring.contents().eq([1, 2, 0]));
        assert_eq!((next(&mut ring), next(&mut ring)), (Some((1, 3)), None));
        ring.write(&[0]);
        assert_eq!(next(&mut ring), Some((3, 2)));
        assert!(ring.contents().eq([1, 2, 0, 3, 0]));
    }

    #[test]
    fn overwriting_evicts_whole_frames_and_counts_only_unread_ones() {
        let mut ring = Ring::EMPTY;
        write(&mut ring, 1, 300);
        assert_eq!(next(&mut ring), Some((1, 300)));
        (2..=6).for_each(|fill| write(&mut ring, fill, 300));
        assert_eq!((ring.contents().next(), ring.contents().count()), (Some(4), 900));
        assert_eq!(ring.take_lost(), 2);
        (4..=6).for_each(|fill| assert_eq!(next(&mut ring), Some((fill, 300))));
        assert_eq!((next(&mut ring), ring.take_lost()), (None, 0));
    }

    #[test]
    fn oversized_frame_is_dropped() {
        let mut ring = Ring::EMPTY;
        write(&mut ring, 1, FRAME_BYTES_MAX + 1);
        write(&mut ring, 2, 5000);
        write(&mut ring, 3, FRAME_BYTES_MAX);
        assert_eq!((next(&mut ring), ring.take_lost()), (Some((3, FRAME_BYTES_MAX)), 2));
    }
}
