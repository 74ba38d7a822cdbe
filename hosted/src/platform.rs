//! The traits of `outrider-hal` on Linux, and the loop that drives a node.

pub mod clock;
pub mod disk;
pub mod io_timeout;
pub mod memory;
pub mod net;
pub mod node;
pub mod pause;
pub(crate) mod read_ring;
pub mod reservation;
pub mod wait;
pub mod write_barrier;
pub mod write_behind;
