//! The deterministic cluster simulator: machines, a disk and a network in virtual time, everything
//! that can go wrong with them, and the checkers that look for what must not happen.
//!
//! A run is a pure function of its seed. `docs/internals/testing.md` says what each
//! layer of tests proves and how to replay a failure.
//!
//! # Architecture invariants
//!
//! * No wall clock, no thread, no hash map, no float, no address decides anything.
//! * Nodes are driven through [`outrider_core::node::Node`] and nothing else; the simulator knows
//!   no kind of node outside [`scenario`] and [`check`].
//! * What fails is in one module each ([`sim::disk`], [`sim::net`], [`sim::node`]), and knows nothing of the
//!   others; only [`sim::world`] knows them all.

pub mod check;
pub mod crash;
pub mod fixtures;
pub mod model;
pub mod scenario;
pub mod sim;
pub mod tidy;
pub mod trials;
