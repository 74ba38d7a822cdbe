//! Readers for Linux interfaces that describe other processes.

pub mod calls;
pub mod procfs;
pub mod unix_diag;
