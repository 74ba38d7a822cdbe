//! The quick check, the gate and the nightly run: all tests, and all other checks.

pub(crate) mod checks;
pub(crate) mod gate;
pub(crate) mod nightly;
pub(crate) mod quick;
pub(crate) mod test;
mod timetable;
