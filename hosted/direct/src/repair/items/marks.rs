//! Decides which marks stay.
//!
//! # Invariants
//!
//! * A file whose mark is uncertain or invalid is in doubt as a whole. So is one that may have lost
//!   its mark. A smaller doubt could make sound data unreadable.

use super::holes::of_kind;
use super::view::View;
use super::work::Work;
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_core::format::key::{FsKind, Key};
use outrider_core::format::marks::Mark;

/// Whether a lost block may have had the file's mark.
pub(super) fn may_be_lost(view: &View<'_>, ino: Ino) -> bool {
    view.has_marks && view.holes.may_hold(of_kind(ino, FsKind::Mark))
}

pub(super) fn decide(work: &mut Work<'_>) -> Result<(), Error> {
    for ino in work.inos() {
        let item = work.view.live(of_kind(ino, FsKind::Mark))?.pop();
        let file = work.case(ino)?.inode.filter(|inode| inode.kind == FileKind::Regular);
        let is_sound = item.is_none_or(|item| {
            let is_valid = item.version.bytes().is_some_and(|value| Mark::parse(value).is_ok());
            file.is_some() && is_valid && item.version.is_certain
        });
        let has_checksums = file.is_some_and(|inode| inode.checksums.is_on);
        if is_sound && !(has_checksums && may_be_lost(&work.view, ino)) {
            continue;
        }

        let whole = file.map(|inode| Mark::of_whole_file(inode.size).emit());
        work.view.set(Key::mark(ino), whole.as_deref())?;
        if has_checksums {
            work.view.set(Key::marked(ino), Some(&[]))?;
            work.case(ino)?.changes.insert(Change::ChecksumsDoubted);
        }
    }
    Ok(())
}
