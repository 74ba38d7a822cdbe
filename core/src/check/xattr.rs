//! Checks that the parts of an inode's extended attributes form complete attributes.
//!
//! # Invariants
//!
//! * A problem with an attribute's parts is reported once, at its first part.

use super::finding::{FindingQueue, Id, Place, Problem};
use super::names::NameCheck;
use crate::error::Corruption;
use crate::format::item::{VALUE_BYTES_MAX, XattrHead};
use crate::format::key::{ItemKey, NameSecret};

/// The attribute whose parts are being checked.
#[derive(Clone, Copy)]
struct Open {
    hash: u64,
    number: u64,
    place: Place,
    /// The next expected part, and the number of bytes still expected.
    part: u8,
    left: usize,
    is_bad: bool,
}

pub(super) struct XattrCheck {
    names: NameCheck,
    open: Option<Open>,
}

impl XattrCheck {
    pub(super) fn new(secret: NameSecret) -> XattrCheck {
        XattrCheck { names: NameCheck::new(secret, Id::XattrHash, Id::XattrName), open: None }
    }

    /// Checks a part. `next` is the inode's `next_xattr_id`, if known.
    pub(super) fn take(
        &mut self,
        item: &ItemKey,
        value: &[u8],
        place: Place,
        next: Option<u64>,
        log: &mut FindingQueue,
    ) {
        let ItemKey::Xattr { hash, id: number, part, .. } = *item else { return };
        let is_same = |open: &Open| (open.hash, open.number) == (hash, number);
        if !self.open.as_ref().is_some_and(is_same) {
            self.end(log);
            self.open = Some(Open { hash, number, place, part: 0, left: 0, is_bad: false });
            if let Some(next) = next.filter(|next| number >= *next) {
                log.put_item(
                    Id::XattrNumber,
                    place,
                    Problem::Count { stored: number, expected: next },
                );
            }
            if part == 0 {
                self.take_head(value, log);
            }
        }
        let Some(open) = &mut self.open else { return };
        let expected = open.left.min(VALUE_BYTES_MAX);
        if part != open.part || value.len() != expected || expected == 0 {
            open.is_bad = true;
        }
        open.left = open.left.saturating_sub(value.len());
        open.part = part.saturating_add(1);
    }

    /// Parses the first part, which gives the total size of all parts.
    fn take_head(&mut self, value: &[u8], log: &mut FindingQueue) {
        let Some(open) = &mut self.open else { return };
        let Ok(head) = XattrHead::parse(value) else {
            open.is_bad = true;
            return;
        };
        open.left = value.len() - head.start.len() + head.value_len;
        self.names.take(open.hash, head.name.bytes(), open.place, log);
    }

    /// Finishes the current attribute.
    pub(super) fn end(&mut self, log: &mut FindingQueue) {
        if let Some(open) = self.open.take()
            && (open.is_bad || open.left > 0)
        {
            log.put_item(Id::XattrParts, open.place, Corruption::Bounds);
        }
    }
}
