//! Pinned root checker: a reader of an older root finds everything reachable from it while its pin
//! holds.
//!
//! # Invariants
//!
//! * While its pin holds, a reader finds exactly what the root referenced when it was committed.
//! * Reads terminate, with or without a pin: once faults have stopped, readers keep finishing them.

use crate::check::Checker;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// Counter of roots read completely while pinned.
pub const COMPLETE: &str = "pinned roots read";
/// Counter of lost pins.
pub const LOST: &str = "pins lost";
/// Counter of reads invalidated by a later term.
const SUPERSEDED: &str = "pinned reads superseded";

/// The results of readers.
#[derive(Debug, Default)]
pub struct Log {
    /// Roots read completely.
    pub complete: u64,
    /// Blocks read.
    pub blocks: u64,
    /// Pins refused.
    pub refused: u64,
    /// Pins lost.
    pub lost: u64,
    /// Reads invalidated by a later term.
    pub superseded: u64,
    violation: Option<String>,
}

impl Log {
    /// Records a violation.
    pub fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    fn ended(&self) -> u64 {
        self.complete + self.refused + self.lost + self.superseded
    }
}

/// The pinned root checker.
pub struct PinChecker {
    log: Rc<RefCell<Log>>,
    /// Number of finished reads when faults stopped.
    baseline: Cell<Option<u64>>,
}

impl PinChecker {
    /// A checker of this log.
    #[must_use]
    pub fn new(log: Rc<RefCell<Log>>) -> PinChecker {
        PinChecker { log, baseline: Cell::new(None) }
    }
}

impl Checker for PinChecker {
    fn name(&self) -> &'static str {
        "readers"
    }

    fn after_step(&mut self, _: &World, _: HostId) -> Result<(), String> {
        self.log.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        let ended = self.log.borrow().ended();
        let baseline = self.baseline.get().unwrap_or(ended);
        self.baseline.set(Some(baseline));
        (ended < baseline + 2).then(|| "readers do not finish".to_owned())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let log = self.log.borrow();
        vec![
            (COMPLETE, log.complete),
            ("pinned blocks read", log.blocks),
            ("pins refused", log.refused),
            (LOST, log.lost),
            (SUPERSEDED, log.superseded),
        ]
    }
}
