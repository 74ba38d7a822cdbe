//! Readers for Linux interfaces that describe other processes.

pub mod calls;
pub mod escape;
pub mod host;
pub mod log;
pub mod mountinfo;
pub mod procfs;
pub mod report;
pub mod sd_notify;
pub mod signals;
pub mod unix_diag;
