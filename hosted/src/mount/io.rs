//! File data: the I/O workers, readahead, and transfers between request buffers and the device.

pub(super) mod readahead;
pub(super) mod streams;
pub(super) mod transfer;
pub(super) mod workers;
