//! Pseudo-random numbers, from the generator that the core's tests use too.

pub use outrider_core::rng::{Chance, Rng};
