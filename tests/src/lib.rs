//! The deterministic cluster simulator: machines, a disk and a network in virtual time, fault
//! injection for each, and invariant checkers.
//!
//! A run is a pure function of its seed. `docs/internals/testing/README.md` describes what each
//! layer of tests proves and how to replay a failure.
//!
//! # Architecture invariants
//!
//! * No result depends on a wall clock, a thread, a hash map, a float or an address.
//! * Nodes are driven only through [`outrider_core::node::Node`]. Concrete node types appear only
//!   in [`sim::cluster`], [`scenario`] and [`check`].
//! * Each component that can fail has its own module ([`sim::disk`], [`sim::net`], [`sim::node`]),
//!   independent of the others. Only [`sim::world`] combines them.

pub mod check;
pub mod crash;
pub mod fixtures;
pub mod model;
pub mod scenario;
pub mod sim;
pub mod trials;
