//! The CPU and the standard PC devices.
//!
//! The unsafe code of the image is in this module and in `virtio`.

pub(crate) mod clock;
pub(crate) mod counter;
pub(crate) mod cpu;
pub(crate) mod entropy;
pub(crate) mod exit;
pub(crate) mod generation;
pub(crate) mod handover;
pub(crate) mod interrupts;
pub(crate) mod log;
pub(crate) mod paging;
pub(crate) mod power;
pub(crate) mod screen;
pub(crate) mod serial;
pub(crate) mod trace;
pub(crate) mod traps;
