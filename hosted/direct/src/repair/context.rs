//! What every step of a plan works with.

use super::options::Meter;
use super::report::{Note, NoteKind};
use super::retry::Retrying;
use crate::read::device::Device;
use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;
use outrider_core::format::layout::{FIRST_BLKNO, spare_blkno};
use outrider_core::format::super_block::Super;

/// The caller's device, with retries.
pub(crate) type Disk<'d> = Retrying<&'d mut dyn Device>;

/// The device, which is only read, its super block, and what has been found wrong so far.
pub(crate) struct Context<'a, 'm> {
    pub(crate) device: &'a mut Disk<'m>,
    pub(crate) meter: &'a mut Meter<'m>,
    pub(crate) volume: Super,
    /// Empty for a clean volume.
    pub(crate) notes: Vec<Note>,
}

impl Context<'_, '_> {
    /// Notes a defect that costs nothing, or whose cost the report lists by file.
    pub(crate) fn note(&mut self, kind: NoteKind, blkno: Option<BlockNo>, text: impl Into<String>) {
        self.notes.push(Note { kind, blkno, text: text.into(), may_lose_data: false });
    }

    /// Notes a defect through which unknown changes may be lost.
    pub(crate) fn note_loss(
        &mut self,
        kind: NoteKind,
        blkno: Option<BlockNo>,
        text: impl Into<String>,
    ) {
        self.notes.push(Note { kind, blkno, text: text.into(), may_lose_data: true });
    }

    /// Notes that items are missing without a hole, so that any file may be an older version.
    pub(crate) fn note_doubt(&mut self, kind: NoteKind, cause: &str) {
        let risk = "files may be missing, outdated or undeleted, and may show the data of others";
        self.note_loss(kind, None, format!("{cause}: {risk}"));
    }

    /// The word for a block that cannot be used: "unreadable" or "corrupt".
    pub(crate) fn fault(&self, blkno: BlockNo) -> &'static str {
        if self.device.unreadable().contains(&blkno) { "unreadable" } else { "corrupt" }
    }

    /// The blocks that can be allocated.
    pub(crate) fn area(&self) -> Extent {
        Extent::between(FIRST_BLKNO, spare_blkno(self.volume.blocks()))
    }
}
