//! The write barrier through which one process writes to the device, and flushes it.
//!
//! # Invariants
//!
//! * The barrier is open only while it has a registration, and the node has passed that one.
//! * A write that the device refuses with a reservation conflict has had no effect. Unless
//!   reservations are off, it closes the barrier, and is repeated or failed later.

use super::mode::Mode;

/// What happens to a write that arrives at the barrier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Passage {
    /// It goes to the device.
    Open,
    /// It waits.
    #[default]
    Hold,
    /// It fails, because its node was evicted or deposed.
    Fail,
}

/// A period in which no process of the host registers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Registration {
    /// Numbers the periods of one process.
    pub serial: u64,
    /// The host's paths are registered, and the host may be preempted.
    pub is_preemptible: bool,
}

/// The state of a barrier. It starts closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BarrierState {
    mode: Mode,
    registration: Option<Registration>,
    passage: Passage,
    in_flight: u32,
}

impl BarrierState {
    /// The mode, as the node last knew it.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// The registration that the node has to judge; `None` while the host may register.
    #[must_use]
    pub fn registration(&self) -> Option<Registration> {
        self.registration
    }

    /// What happens to a write now.
    #[must_use]
    pub fn passage(&self) -> Passage {
        self.passage
    }

    /// Whether no write is in flight.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.in_flight == 0
    }

    /// Applies the node's mode, and its verdict on the [`registration`](Self::registration).
    pub fn update(&mut self, mode: Mode, passage: Passage) {
        let is_unregistered = passage == Passage::Open && self.registration.is_none();
        (self.mode, self.passage) = (mode, if is_unregistered { Passage::Hold } else { passage });
    }

    /// Tries to begin a write. If the barrier is open, [`end`](Self::end) must follow.
    #[must_use]
    pub fn begin(&mut self) -> Passage {
        self.in_flight += u32::from(self.passage == Passage::Open);
        self.passage
    }

    /// Ends a write. Returns whether it must begin again.
    #[must_use]
    pub fn end(&mut self, is_conflict: bool) -> bool {
        self.in_flight -= 1;
        let is_repeated = is_conflict && self.mode != Mode::Off;
        if is_repeated {
            self.close();
        }
        is_repeated
    }

    pub(super) fn close(&mut self) {
        self.registration = None;
        self.update(self.mode, self.passage);
    }

    pub(super) fn admit(&mut self, registration: Registration) {
        self.registration = Some(registration);
    }

    /// Changes the current registration, unless a conflict has ended it.
    pub(super) fn set_preemptible(&mut self, is_preemptible: bool) {
        if let Some(registration) = &mut self.registration {
            registration.is_preemptible = is_preemptible;
        }
    }
}
