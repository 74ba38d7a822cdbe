//! What the programs of [`exact_reads`](super) know about their file, and so may require of a call.
//!
//! Events get a *moment* in the order in which the programs see them. A *cut* is a truncation, or
//! an open that truncates. An append is *misplaced* if its kernel may have taken it to begin beyond
//! the file's end, because the kernel had yet to learn of a cut.
//!
//! # Invariants
//!
//! * The file has at least `least_size` bytes.
//! * Only one cut, and only one change of the mode, is in progress at a time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// The place of an event in the order of all.
pub(super) type Moment = u64;

/// The end of something that is in progress.
const UNENDED: Moment = Moment::MAX;

/// What is known about the file.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    moments: Cell<Moment>,
    least_size: Cell<u64>,
    /// The end of the last cut.
    cut_end: Cell<Moment>,
    /// The appends of the readers' host that have no reply yet: whether each thread's is misplaced.
    unanswered: RefCell<BTreeMap<u32, bool>>,
    /// When the last misplaced append got its reply.
    misplaced_end: Cell<Moment>,
    is_private: Cell<bool>,
    /// The end of the last change of the mode.
    chmod_end: Cell<Moment>,
}

impl Oracle {
    pub(super) fn moment(&self) -> Moment {
        self.moments.update(|last| last + 1);
        self.moments.get()
    }

    pub(super) fn least_size(&self) -> u64 {
        self.least_size.get()
    }

    /// Whether a cut was in progress at any time since this moment.
    pub(super) fn was_cut_since(&self, began: Moment) -> bool {
        self.cut_end.get() > began
    }

    /// Whether a read that began then may return zeros. Beside a cut, ext4 does that too. Beside a
    /// misplaced append Linux forces it, because it raises its size beyond the file's end.
    pub(super) fn allows_zeros_since(&self, began: Moment) -> bool {
        self.was_cut_since(began)
            || self.misplaced_end.get() > began
            || self.unanswered.borrow().values().any(|is_misplaced| *is_misplaced)
    }

    pub(super) fn begin_cut(&self, size: u64) {
        assert!(size <= self.least_size(), "a cut adds no zeros");
        self.least_size.set(size);
        self.cut_end.set(UNENDED);
        self.unanswered.borrow_mut().values_mut().for_each(|is_misplaced| *is_misplaced = true);
    }

    pub(super) fn end_cut(&self) {
        self.cut_end.set(self.moment());
    }

    /// Records the offset at which the readers' kernel takes an append to begin.
    pub(super) fn place_append(&self, thread: u32, at: u64) {
        let has_been_cut = self.cut_end.get() != 0;
        let is_misplaced = self.cut_end.get() == UNENDED || has_been_cut && at > self.least_size();
        self.unanswered.borrow_mut().insert(thread, is_misplaced);
    }

    pub(super) fn answer_append(&self, thread: u32) {
        if self.unanswered.borrow_mut().remove(&thread) == Some(true) {
            self.misplaced_end.set(self.moment());
        }
    }

    /// Records an append on any host. A cut beside it may have removed its bytes.
    pub(super) fn end_append(&self, began: Moment, len: usize) {
        if !self.was_cut_since(began) {
            self.least_size.update(|size| size + len as u64);
        }
    }

    /// Returns whether the new mode keeps other users out.
    pub(super) fn begin_chmod(&self) -> bool {
        self.chmod_end.set(UNENDED);
        self.is_private.update(|is_private| !is_private);
        self.is_private.get()
    }

    pub(super) fn end_chmod(&self) {
        self.chmod_end.set(self.moment());
    }

    /// Whether the mode has kept other users out since this moment. `None` if it was changed.
    pub(super) fn is_private_since(&self, began: Moment) -> Option<bool> {
        (self.chmod_end.get() < began).then(|| self.is_private.get())
    }
}
