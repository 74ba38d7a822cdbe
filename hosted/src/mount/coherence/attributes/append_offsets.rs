//! The offsets at which the kernel may begin an append to one file: the sizes that it may have had.
//!
//! The kernel reads its size under the inode lock, and then sends the write. A reply without that
//! lock can change the size in between, so the latest one alone would not do.
//!
//! # Invariants
//!
//! * If the offsets are complete, a synchronous append begins at one of them.

/// With more offsets than this, they count as unknown.
const OFFSETS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct AppendOffsets {
    offsets: Vec<u64>,
    is_complete: bool,
}

impl AppendOffsets {
    /// Those of a kernel that has this size, if that is known.
    pub(super) fn new(size: Option<u64>) -> AppendOffsets {
        AppendOffsets { offsets: Vec::from_iter(size), is_complete: size.is_some() }
    }

    /// The kernel may take this size.
    pub(super) fn add(&mut self, size: u64) {
        if self.offsets.contains(&size) {
            return;
        }
        if self.offsets.len() == OFFSETS_MAX {
            self.offsets.remove(0);
            self.is_complete = false;
        }
        self.offsets.push(size);
    }

    /// The kernel raises its size to this end, before it releases the inode lock.
    pub(super) fn raise(&mut self, end: u64) {
        let had_lower = self.offsets.iter().any(|offset| *offset <= end);
        self.offsets.retain(|offset| *offset > end);
        if had_lower || !self.is_complete {
            self.add(end);
        }
    }

    /// A write holds the inode lock, and the kernel will have this size when that is released.
    pub(super) fn narrow(&mut self, size: u64) {
        self.offsets.clear();
        self.offsets.push(size);
        self.is_complete = true;
    }

    /// A write holds the inode lock, and the kernel was seen to have this size, if any.
    pub(super) fn complete(&mut self, size: Option<u64>) {
        if let Some(size) = size {
            self.add(size);
        }
        self.is_complete = true;
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether a write at this offset may have flags that contradict its descriptor, which
    /// `appends` or not.
    pub(super) fn is_doubtful(&self, offset: u64, appends: bool) -> bool {
        let fits_descriptor =
            if appends { self.offsets == [offset] } else { !self.offsets.contains(&offset) };
        !(self.is_complete && fits_descriptor)
    }
}

#[cfg(test)]
mod tests {
    use super::{AppendOffsets, OFFSETS_MAX};

    #[test]
    fn only_a_write_at_a_size_or_an_append_elsewhere_is_doubtful() {
        let mut offsets = AppendOffsets::new(Some(10));
        assert!(offsets.is_doubtful(10, false) && !offsets.is_doubtful(4, false));
        assert!(offsets.is_doubtful(4, true) && !offsets.is_doubtful(10, true));

        offsets.add(30);
        offsets.raise(20);
        assert_eq!([10, 20, 30].map(|at| offsets.is_doubtful(at, false)), [false, true, true]);
        assert!(offsets.is_doubtful(20, true), "it may be a former size");

        offsets.raise(40);
        assert!(!offsets.is_doubtful(40, true) && !offsets.is_doubtful(30, false));
    }

    #[test]
    fn every_write_is_doubtful_until_the_size_is_known() {
        let mut offsets = AppendOffsets::new(None);
        offsets.raise(8);
        assert!(offsets.is_doubtful(3, false) && offsets.is_doubtful(8, true));
        offsets.complete(Some(8));
        assert!(!offsets.is_doubtful(3, false) && !offsets.is_doubtful(8, true));

        (100..).take(OFFSETS_MAX).for_each(|size| offsets.add(size));
        assert!(offsets.is_doubtful(8, false) && offsets.is_doubtful(3, false));
    }
}
