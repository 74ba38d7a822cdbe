//! Outrider's core: the file system logic, without any I/O.
//!
//! A node (a server, a mount or a voter) is a state machine that consumes events, does bounded work
//! and produces actions; see [`node`]. In `docs/internals`, `README.md` gives the design rationale,
//! and the pages in `format/` specify the on-disk and wire formats.
//!
//! # Architecture invariants
//!
//! * No allocation: all memory is carved from one region at startup ([`arena`]).
//! * No clocks, threads, sockets or files: a run is a pure function of its events.
//! * No interior mutability, callbacks or `async`.
//! * Input from a disk, the network or a user is parsed once into a validated type. It is never
//!   checked by assertions.
#![no_std]

pub mod alloc;
pub mod arena;
pub mod block;
pub mod btree;
pub mod check;
pub mod client;
mod client_index;
pub mod crc32c;
pub mod error;
pub mod fair_share;
pub mod file_locks;
pub mod format;
mod indexed;
mod list;
pub mod lock;
pub mod lsm;
pub mod metrics;
pub mod mkfs;
pub mod mutant;
pub mod net;
pub mod node;
pub mod pump;
pub mod quorum;
pub mod reservation;
pub mod rng;
pub mod server;
pub mod store;
#[cfg(test)]
mod tests;
pub mod trace;
pub mod tune;
pub mod upgrade;
pub mod word_sum;
