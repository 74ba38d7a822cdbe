//! Crashes, evictions, fencing, shutdowns, and misuse of the device.

pub(crate) mod busy_host;
pub(crate) mod copies;
pub(crate) mod dead_mount;
pub(crate) mod device_reformatted;
pub(crate) mod embedded_server;
pub(crate) mod exclusive_open;
pub(crate) mod fencing;
pub(crate) mod host_locks;
pub(crate) mod journals;
mod late_writes;
pub(crate) mod lease_end;
pub(crate) mod mount_process;
pub(crate) mod no_server;
mod rejoin;
pub(crate) mod reload;
pub(crate) mod restart;
mod retained;
pub(crate) mod shutdown;
mod stalled_log;
mod stranded;
mod watchdog_exit;
mod write_errors;
