//! Readers for Linux interfaces that describe other processes.

pub mod procfs;
pub mod unix_diag;
