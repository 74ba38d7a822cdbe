//! Cluster locks, which control each client's read and write access to ranges of keys.
//!
//! A lock's name ([`LockName`]) determines its key range: a group of inodes, a single inode, a
//! region of an index, a client's private zone, or the rename lock. The server ([`server`]) tracks
//! grants and waiting requests. A client ([`client`]) caches a grant until the server revokes it,
//! and lets any number of its operations use it.
//!
//! | mode | compatible with | allows |
//! |---|---|---|
//! | null | all modes | nothing |
//! | read | read | reading |
//! | write | no other grant | reading and writing |
//! | write-only | write-only | writing without reading |
//!
//! # Messages for one lock
//!
//! ```text
//!   client                                server
//!     | -- Request(mode) -------------------> |   at most one outstanding per client and lock
//!     | <------------- Grant(mode, gen) ----- |   or Refuse
//!     |                                       |
//!     | <------------- Revoke(to, gen) ------ |   at most one outstanding per client and lock
//!     | -- Release(kept, gen) --------------> |   answers a revoke, or is voluntary
//! ```
//!
//! A session delivers these messages exactly once and in order, per client and term. The server
//! assigns a new generation to each grant, which resolves messages that cross in flight. A Release
//! that crosses the Revoke of the same grant is the only answer to that Revoke. A Release of a
//! grant that has been replaced has no effect.
//!
//! After a failover the new server asks each client which locks it holds. The grants that the
//! client reports have generation 0.
//!
//! # Invariants
//!
//! * If two clients hold the same lock, both grants are read or both are write-only.
//! * While a client holds the lock of a single inode, all grants of its group exclude that inode.
//! * A client is never granted a lock while it has an unanswered revoke for that lock.
//! * Requests for one lock are granted in arrival order.
//! * A release affects only the releasing client's grant.
//!
//! This module does not access items, blocks, sockets, sessions or leases. Its owner reports the
//! relevant events through method calls.

pub mod client;
pub mod server;

mod message;
mod mode;
mod name;
mod table;

pub use message::{Held, Refusal, ToClient, ToServer};
pub use mode::Mode;
pub use name::{GROUP_KEYS, LockName, Scope};

#[cfg(test)]
mod model;
