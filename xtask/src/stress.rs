//! Long or random runs: the simulator, proofs over many seeds, fuzzing, torture and upgrades.

pub(crate) mod fuzz;
pub(crate) mod prove;
pub(crate) mod simulate;
pub(crate) mod torture;
pub(crate) mod upgrade;
