//! Admission of metadata changes: which changes may use the blocks that a mount holds for runs.
//!
//! # Invariants
//!
//! * Blocks that were lent from a reserve serve only the changes that the reserve is for. The pool
//!   is not divided: all of it counts as lent for the purpose of the last loan. A later loan for
//!   growth proves that the reserves are full without the blocks held here.
//! * A change that frees space is never refused. It waits for blocks.

use super::need::{Need, Since};
use crate::format::wire::message::LoanPurpose;
use crate::mutant;

/// Loans after which a change that still does not fit is refused: the free extents are too short.
const LOANS_MAX: u8 = 4;

/// The effect of a change on the space that live metadata takes. A reload saves the number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// It adds metadata.
    Grows = 0,
    /// It splits extents of blocks that a file already has, or adds an attribute of the archiver.
    Converts = 1,
    /// It adds nothing that compaction does not remove again.
    Frees = 2,
}

impl Effect {
    /// The purpose of a loan for such changes.
    #[must_use]
    pub fn purpose(self) -> LoanPurpose {
        match self {
            Effect::Grows => LoanPurpose::Grow,
            Effect::Converts => LoanPurpose::Convert,
            Effect::Frees => LoanPurpose::Delete,
        }
    }
}

/// The loans that one task has waited for since its last change.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attempts {
    /// The number of loans so far, when the task last waited.
    seen: u64,
    count: u8,
}

/// The admission state of the pool of blocks for runs.
#[derive(Debug)]
pub struct Admission {
    /// The pool serves changes of this effect and of later ones.
    serves: Effect,
    loans: u64,
    grow: Need,
    convert: Need,
    frees_wait: bool,
    is_closed: bool,
}

impl Admission {
    pub(super) fn new() -> Admission {
        Admission {
            serves: Effect::Grows,
            loans: 0,
            grow: Need::default(),
            convert: Need::default(),
            frees_wait: false,
            is_closed: false,
        }
    }

    /// Whether changes of this effect may use the pool.
    #[must_use]
    pub fn admits(&self, effect: Effect) -> bool {
        mutant!(ReserveServesGrowth => return true);
        effect >= self.serves
    }

    /// The first effect that the pool serves.
    pub(in crate::client) fn serves(&self) -> Effect {
        self.serves
    }

    /// Takes over what the pool served before a reload.
    pub(in crate::client) fn restore(&mut self, serves: Effect) {
        self.serves = serves;
    }

    /// Registers a change that needs a loan. Returns whether it fails for lack of space.
    pub(in crate::client) fn want(
        &mut self,
        effect: Effect,
        since: &mut Since,
        attempts: &mut Attempts,
    ) -> bool {
        let is_new_loan = core::mem::replace(&mut attempts.seen, self.loans) != self.loans;
        if is_new_loan && self.admits(effect) {
            attempts.count = attempts.count.saturating_add(1);
        }
        match effect {
            _ if self.is_closed => true,
            Effect::Grows | Effect::Converts if attempts.count > LOANS_MAX => true,
            Effect::Grows => self.grow.want(since, false),
            Effect::Converts => self.convert.want(since, false),
            Effect::Frees => {
                self.frees_wait = true;
                false
            }
        }
    }

    /// Whether a change of this effect waits for a request to be made and answered.
    #[must_use]
    pub fn is_wanted(&self, effect: Effect) -> bool {
        match effect {
            Effect::Grows => self.grow.is_unanswered(),
            Effect::Converts => self.convert.is_unanswered(),
            Effect::Frees => self.frees_wait,
        }
    }

    /// Records that a loan request was sent.
    pub fn on_requested(&mut self) {
        self.grow.on_requested();
        self.convert.on_requested();
    }

    /// Blocks were lent for changes of this effect. Changes that still need more register again.
    pub fn on_lent(&mut self, effect: Effect) {
        (self.serves, self.loans, self.frees_wait) = (effect, self.loans + 1, false);
        if effect <= Effect::Converts {
            self.convert.on_lent();
        }
        if effect == Effect::Grows {
            self.grow.on_lent();
        }
    }

    /// The server has no blocks for changes of this effect, and so none for earlier ones.
    pub fn refuse(&mut self, effect: Effect) {
        self.grow.refuse();
        if effect >= Effect::Converts {
            self.convert.refuse();
        }
        self.frees_wait &= effect != Effect::Frees;
    }

    /// Makes every change that needs a loan fail from now on.
    pub fn close(&mut self) {
        self.is_closed = true;
    }
}
