//! Long or random runs: the simulator, coverage over many seeds, fuzzing, the soak, upgrades and
//! stress scripts.

pub(crate) mod boots;
pub(crate) mod fuzz;
pub(crate) mod hashes;
pub(crate) mod prove;
pub(crate) mod scripts;
pub(crate) mod simulate;
pub(crate) mod soak;
pub(crate) mod upgrade;
