//! File data: the I/O workers, the cache, and transfers between request buffers and the device.

pub(super) mod cache;
pub(super) mod streams;
pub(super) mod transfer;
pub(super) mod workers;
