//! The helpers of simulated tests that also run the program.

pub(crate) use outrider_cluster::process::{program, until};
