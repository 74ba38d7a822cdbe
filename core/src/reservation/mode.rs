//! The setting that turns reservations on and off.

use crate::format::settings::{SWITCH_RESERVATIONS, SWITCH_RESERVED, Settings};

/// How a volume uses reservations. It passes through `Register` in both directions, so that no
/// running host is locked out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    /// Nodes send no reservation commands.
    #[default]
    Off,
    /// Hosts register.
    Register,
    /// Hosts register, mounts keep the device reserved, and the leader has dead hosts preempted.
    Enforce,
}

impl Mode {
    /// The mode in these settings.
    #[must_use]
    pub fn of(settings: &Settings) -> Mode {
        let has = |switch| settings.switches & switch != 0;
        match (has(SWITCH_RESERVATIONS), has(SWITCH_RESERVED)) {
            (false, _) => Mode::Off,
            (true, false) => Mode::Register,
            (true, true) => Mode::Enforce,
        }
    }

    /// These switches, with this mode.
    #[must_use]
    pub fn applied_to(self, switches: u32) -> u32 {
        let others = switches & !(SWITCH_RESERVATIONS | SWITCH_RESERVED);
        match self {
            Mode::Off => others,
            Mode::Register => others | SWITCH_RESERVATIONS,
            Mode::Enforce => others | SWITCH_RESERVATIONS | SWITCH_RESERVED,
        }
    }
}
