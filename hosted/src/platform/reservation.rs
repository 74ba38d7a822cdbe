//! [Persistent reservations](outrider_core::reservation) on Linux.
//!
//! | module | job |
//! |---|---|
//! | `paths` | finds a device's paths in sysfs |
//! | `ioctl`, `scsi`, `nvme` | send one command on one path |
//! | `device` | sends commands on all paths, or on one that works |
//! | `locks`, `host` | the locks among a host's processes; the core's view of the host |
//! | `keeper` | the thread that runs a daemon's registrar and its preempts |

mod command;
mod device;
mod host;
mod ioctl;
mod keeper;
mod locks;
mod nvme;
mod paths;
mod scsi;
#[cfg(test)]
mod tests;

pub use command::{Error, Reservation};
pub use device::Device;
pub use host::LinuxHost;
pub use keeper::Keeper;
pub use paths::Protocol;
