//! The mark: the extended attribute in which an image records its last writer.
//!
//! Its value is 16 bytes: the generation and the flags, as little-endian words. The size never
//! changes, so a full volume still allows a mark to be replaced.

use outrider_core::client::op::XattrNameBuf;

const NAME: &[u8] = b"trusted.outrider.export";
const DIRTY: u64 = 1;
const THIN: u64 = 2;

/// The value of a mark. The default stands for an image without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Mark {
    /// A random number, which each owner replaces before its first write.
    pub(super) generation: u64,
    /// The writer may have acknowledged writes that are not durable.
    pub(super) is_dirty: bool,
    /// If all blocks are allocated, that is from a guest's writes, and not a reservation.
    pub(super) is_thin: bool,
}

impl Mark {
    pub(super) fn name() -> XattrNameBuf {
        XattrNameBuf::parse(NAME).expect("the name is valid")
    }

    /// A value that is too short counts as no mark.
    pub(super) fn parse(bytes: &[u8]) -> Mark {
        let ([generation, flags, ..], _) = bytes.as_chunks() else { return Mark::default() };
        let [generation, flags] = [*generation, *flags].map(u64::from_le_bytes);
        Mark { generation, is_dirty: flags & DIRTY != 0, is_thin: flags & THIN != 0 }
    }

    pub(super) fn emit(self) -> Vec<u8> {
        let flags = u64::from(self.is_dirty) * DIRTY + u64::from(self.is_thin) * THIN;
        [self.generation, flags].map(u64::to_le_bytes).concat()
    }
}
