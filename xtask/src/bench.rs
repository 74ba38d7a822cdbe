//! Benchmarks that start processes or guests.

pub(crate) mod boot;
pub(crate) mod failover;
pub(crate) mod idle;
pub(crate) mod mount;
