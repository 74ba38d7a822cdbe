//! The traits of `outrider-hal` on Linux, and the loop that drives a node.

pub mod async_writes;
pub mod buffer;
pub mod clock;
pub mod disk;
pub mod generation;
pub(crate) mod io_ring;
pub mod io_timeout;
pub mod layers;
pub mod memory;
pub mod net;
pub mod node;
pub mod pause;
pub mod requirements;
pub mod reservation;
mod sysfs;
pub mod wait;
pub mod write_barrier;
pub mod write_behind;
