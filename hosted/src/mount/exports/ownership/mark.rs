//! The mark: the extended attribute in which an image records its last writer.
//!
//! Its value is the fields of [`Mark`], as five little-endian 64-bit words. The size never changes,
//! so a full volume still allows a mark to be replaced.

use outrider_core::client::op::{Attr, XattrNameBuf};
use outrider_core::format::item::{EXPORT_MARK, Time};

/// A time in nanoseconds, as marks and claims have it.
#[must_use]
pub fn nanoseconds(time: Time) -> i64 {
    time.sec.saturating_mul(1_000_000_000).saturating_add(time.nsec.into())
}

/// The value of a mark. The default stands for an image without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Mark {
    /// A random number, which each owner replaces before its first write.
    pub(super) generation: u64,
    /// The writer may have acknowledged writes that are not durable.
    pub(super) is_dirty: bool,
    /// The writer's QEMU process, or 0.
    pub(super) peer: u64,
    /// The space that the image had reserved, or 0 for a thin one.
    pub(super) reserved_sectors: u64,
    /// The image's modification time when the mark became clean.
    pub(super) mtime: i64,
}

impl Mark {
    pub(super) fn name() -> XattrNameBuf {
        XattrNameBuf::parse(EXPORT_MARK).expect("the name is valid")
    }

    /// A value that is too short counts as no mark.
    pub(super) fn parse(bytes: &[u8]) -> Mark {
        let Some(words) = bytes.as_chunks().0.first_chunk() else { return Mark::default() };
        let [generation, flags, peer, reserved_sectors, mtime] = words.map(u64::from_le_bytes);
        Mark {
            generation,
            is_dirty: flags & 1 == 1,
            peer,
            reserved_sectors,
            mtime: mtime.cast_signed(),
        }
    }

    pub(super) fn emit(self) -> Vec<u8> {
        let Mark { generation, is_dirty, peer, reserved_sectors, mtime } = self;
        let words = [generation, is_dirty.into(), peer, reserved_sectors, mtime.cast_unsigned()];
        words.map(u64::to_le_bytes).concat()
    }

    /// Whether the image's last writer was a guest, or may have been.
    pub(super) fn is_as_left(self, attr: &Attr) -> bool {
        self.is_dirty || self.mtime == nanoseconds(attr.mtime)
    }

    /// The recorded reservation, unless the image has lost blocks since.
    pub(super) fn reserved_sectors_of(self, attr: &Attr) -> u64 {
        if attr.sectors >= self.reserved_sectors { self.reserved_sectors } else { 0 }
    }
}

/// Whether an image has no holes.
pub(super) fn is_full(attr: &Attr) -> bool {
    attr.sectors >= attr.size / 512
}
